"""The one writer of JSON for outputs that fit no tensor. It needs neither numpy nor pandas.

The runner and the Python client each have a copy of this file, and a test requires them to be equal.
"""

import base64
import dataclasses
import datetime
import enum
import json
import math
import uuid
from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from typing import Any

# numpy converts times in these units to integers.
FINE_UNITS = ("[ns]", "[ps]", "[fs]", "[as]")
# Methods that convert an object to a simpler one.
CONVERSIONS = ("isoformat", "tolist", "model_dump", "__float__")


def is_missing(element: Any) -> bool:
    """Whether a table has nothing there: None, NaN, or the NA and NaT of pandas."""
    is_of_pandas = type(element).__name__ in ("NAType", "NaTType")
    return element is None or is_of_pandas or isinstance(element, float) and math.isnan(element)


def is_object(cell: Any) -> bool:
    """Whether a cell is written as JSON whatever the other rows have. A list may be the row of a tensor instead."""
    return isinstance(cell, Mapping | AbstractSet) or hasattr(cell, "model_dump") or is_data_class(cell)


def is_data_class(value: Any) -> bool:
    return dataclasses.is_dataclass(value) and not isinstance(value, type)


def as_text(cell: Any) -> Any:
    """Converts a cell of an output of texts. Strings, bytes and numbers stay as they are."""
    if is_missing(cell):
        return None
    if is_object(cell) or isinstance(cell, list | tuple) or getattr(cell, "ndim", 0) > 0:
        return json.dumps(plain(cell))
    return cell.isoformat() if hasattr(cell, "isoformat") else cell


def plain(value: Any) -> Any:
    """A value in the types of JSON, which has no NaN and no infinity."""
    if is_missing(value) or isinstance(value, float) and math.isinf(value):
        return None
    if isinstance(value, str | int | float):
        return value
    if isinstance(value, Mapping):
        return {key_of(key): plain(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [plain(inner) for inner in value]
    if isinstance(value, AbstractSet):
        return in_order([plain(inner) for inner in value])
    return plain(simpler(value))


def in_order(elements: list[Any]) -> list[Any]:
    """The order of a set differs between processes."""
    try:
        return sorted(elements)
    except TypeError:
        return sorted(elements, key=json.dumps)


def key_of(key: Any) -> str:
    if isinstance(key, float):
        return json.dumps(key)
    try:
        written = plain(key)
    except TypeError:
        # For example an interval of pandas.
        return str(key)
    return written if isinstance(written, str) else json.dumps(written)


def simpler(value: Any) -> Any:
    if isinstance(value, bytes | bytearray):
        return base64.b64encode(value).decode()
    if isinstance(value, enum.Enum):
        return value.value
    if isinstance(value, uuid.UUID):
        return str(value)
    if isinstance(value, datetime.timedelta) and not hasattr(value, "isoformat"):
        return duration(value)
    if hasattr(value, "columns") and hasattr(value, "iloc"):
        return value.to_dict("records")
    if type(value).__module__ == "numpy" and hasattr(value, "astype"):
        if value.dtype.name.endswith(FINE_UNITS):
            value = value.astype(f"{value.dtype.kind}8[us]")
        elif value.dtype.kind == "f":
            # `tolist` does not convert a long double.
            value = value.astype(float)
    for method in CONVERSIONS:
        if hasattr(value, method):
            return getattr(value, method)()
    if is_data_class(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    raise TypeError(f"{type(value).__name__} cannot be written as JSON")


def duration(value: datetime.timedelta) -> str:
    """ISO 8601, as pandas writes it."""
    minutes, seconds = divmod(value.seconds, 60)
    fraction = f".{value.microseconds:06}".rstrip("0").rstrip(".")
    return f"P{value.days}DT{minutes // 60}H{minutes % 60}M{seconds}{fraction}S"
