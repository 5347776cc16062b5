"""Relates the categories that an encoder has learned to the values of a request, which are only texts and numbers."""

import contextlib
import datetime
import decimal
import enum
import math
import numbers
from collections.abc import Iterable
from typing import Any

import numpy

from ..serving.json_values import is_missing
from ..serving.large_integers import is_large


def is_plain(category: Any) -> bool:
    """Whether a request can hold the category itself."""
    return is_missing(category) or isinstance(category, (str, int, float, numpy.number, numpy.bool_))


def request_values(category: Any) -> list[Any]:
    """The values that stand for a category, the usual one first. Empty if there is none, and for a missing value."""
    if is_missing(category):
        return []
    if is_plain(category):
        return [category]
    if isinstance(category, (decimal.Decimal, numbers.Real)):
        return [math.floor(category) if is_large(category) else float(category)]
    if isinstance(category, bytes):
        with contextlib.suppress(UnicodeDecodeError):
            return [category.decode()]
        return []
    if isinstance(category, enum.Enum):
        return [str(category), category.name]
    if isinstance(category, datetime.datetime):
        is_day = category.tzinfo is None and category.time() == datetime.time()
        return [category.isoformat(), str(category), *([category.date().isoformat()] if is_day else [])]
    return list(
        dict.fromkeys([category.isoformat() if hasattr(category, "isoformat") else str(category), str(category)])
    )


def all_request_values(categories: Iterable[Any]) -> list[Any]:
    return [value for category in categories for value in request_values(category)]


def translation(categories: Iterable[Any]) -> dict[Any, Any]:
    """The category for each request value that is not that category itself."""
    return {value: one for one in categories if not is_plain(one) for value in request_values(one)}


def translated(cells: Iterable[Any], learned: dict[Any, Any]) -> list[Any]:
    """A cell may also be a date or bytes, if the sample has given its column that type."""
    return [next((learned[value] for value in request_values(cell) if value in learned), cell) for cell in cells]
