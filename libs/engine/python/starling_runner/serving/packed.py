"""Unpacks the columns that no tensor can hold: lists of different lengths, and large integers with gaps. See
libs/tensors/src/packed.rs."""

from typing import Any

import numpy

from . import arrays
from .wire import MISSING_TEXT, split_texts


class Unpacked:
    """The values of a column, in the form in which the model gets them."""

    def __init__(self, values: Any) -> None:
        self.values = values


def unpack(elements: Any, packing: str, column: Any) -> Unpacked:
    """`elements` has the raw contents of each row, and `column` describes the column of the table."""
    datatype = packing.removesuffix("[]")

    def tensor(raw: bytes) -> Any:
        if datatype == "BYTES":
            return arrays.of_objects(split_texts(raw, False))
        return numpy.frombuffer(raw, arrays.TYPES[datatype]).copy()

    rows = [None if raw == MISSING_TEXT else tensor(raw) for raw in elements.flat]
    if packing.endswith("[]"):
        return Unpacked(arrays.of_objects([row if row is None else column.from_tensor(row[None])[0] for row in rows]))
    import pandas

    values = [row if row is None else int(row[0]) for row in rows]
    nullable = pandas.array(values, dtype="UInt64" if datatype == "UINT64" else "Int64")
    return Unpacked(column.from_tensor(nullable) if isinstance(column.dtype, pandas.CategoricalDtype) else nullable)
