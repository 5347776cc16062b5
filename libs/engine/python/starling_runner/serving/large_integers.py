"""Finds the columns whose integers must not pass through a float, which would make neighbouring ids equal."""

import decimal
import numbers
from collections.abc import Collection
from typing import Any

from .. import versions
from ..loaded import Version
from .json_values import is_missing

# From here on, a float may be the rounded form of another integer.
LARGE = 2**53


def is_integer(value: Any) -> bool:
    is_decimal = isinstance(value, decimal.Decimal) and value.is_finite()
    return (is_decimal or isinstance(value, numbers.Integral)) and value == int(value) and -(2**63) <= value < 2**64


def is_large(value: Any) -> bool:
    return is_integer(value) and abs(int(value)) >= LARGE


def exact_type(name: object, values: Collection[Any]) -> str | None:
    """`Int64` or `UInt64` if the values of an input are integers, and one is large. None for a stored version that
    has the input as FP64."""
    given = [value for value in values if not is_missing(value)] if any(map(is_large, values)) else []
    if not given or not all(map(is_integer, given)):
        return None
    if any((spec["name"], spec["data_type"]) == (str(name), "FP64") for spec in Version.read().inputs):
        versions.fault(f"The input '{name}' is FP64, which rounds its integers beyond 2^53. Push the model again.")
        return None
    return "Int64" if max(given) < 2**63 else "UInt64" if min(given) >= 0 else None
