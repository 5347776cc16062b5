"""Tensors as nested lists, for an interpreter without numpy."""

import math
import struct

from .json_values import as_text, is_object
from .wire import join_texts, split_texts

TYPES = {"BOOL": "?", "INT64": "q", "FP64": "d"}
NAMES = {bool: "BOOL", int: "INT64", float: "FP64", str: "BYTES", bytes: "BYTES"}


def tensor(values):
    if isinstance(values, (list, tuple)) and any(map(is_object, values)):
        return [as_text(cell) for cell in values]
    return values


def of_objects(cells):
    return cells


def shape(values):
    if not isinstance(values, (list, tuple)):
        return ()
    inner = [shape(value) for value in values]
    if any(other != inner[0] for other in inner):
        raise ValueError("its rows have different lengths")
    return (len(values), *(inner[0] if inner else ()))


def elements(values):
    if not isinstance(values, (list, tuple)):
        return [values]
    return [element for value in values for element in elements(value)]


def datatype(values):
    """Name in the protocol; None if it has no such type, or there are several."""
    found = {type(element) for element in elements(values)}
    found = {float} if float in found and found <= {int, float, type(None)} else found
    found = {str} if found == {str, type(None)} else found
    return NAMES.get(found.pop()) if len(found) == 1 else None


def raw(values, datatype, missing=b""):
    values = elements(values)
    if datatype == "FP64":
        values = [math.nan if value is None else value for value in values]
    if datatype == "INT64" and not all(isinstance(value, int) for value in values):
        raise TypeError("its type is INT64 because the answers to the sample were whole; return floats for those too")
    if datatype == "BYTES":
        return join_texts(values, missing)
    return struct.pack(f"<{len(values)}{TYPES[datatype]}", *values)


def read(memory, datatype, as_text, offset, size, shape):
    joined = memory[offset : offset + size]
    if datatype == "BYTES":
        values = split_texts(joined, as_text)
    else:
        values = [value for (value,) in struct.iter_unpack(f"<{TYPES[datatype]}", joined)]
    for length in reversed(shape[1:]):
        values = [values[begin : begin + length] for begin in range(0, len(values), length or 1)]
    return values
