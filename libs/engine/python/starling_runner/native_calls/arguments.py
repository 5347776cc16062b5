"""Decides which arguments and results a native call can have, and converts an argument to the inputs of its plan."""

from typing import Any, NamedTuple

import numpy

from ..compiler.plan_file import Prevented
from ..serving.forms import is_of_pandas
from ..serving.wire import LENGTH, MISSING_TEXT, join_texts

# As in libs/engine/src/native/calls.rs.
ROWS_MAX = 1024
BYTES_MAX = 16 << 20
NUMBERS = {bool, int, float}
OTHER_CELLS = "its argument has cells that are neither plain numbers nor strings"


class Form(NamedTuple):
    # "table", "objects" for a matrix of them, "strings", "matrix", or "lists" with the numbers of each row.
    container: str
    # The type of each column; for numbers in a matrix or in lists, their one type and the width.
    types: tuple[Any, ...] = ()
    labels: tuple[Any, ...] = ()

    def sample_of(self, arguments: list[Any]) -> Any:
        """Joins arguments of this form to a matrix or a table."""
        if self.container in ("matrix", "lists"):
            return numpy.concatenate(arguments)
        import pandas

        table = pandas.concat(map(pandas.DataFrame, arguments), ignore_index=True)
        return table.infer_objects() if self.container == "objects" else table

    def argument_for(self, rows: Any) -> Any:
        """The reverse of `sample_of`."""
        if self.container == "table":
            return rows.astype(dict(zip(self.labels, self.types, strict=True)))
        if self.container == "objects":
            return rows.to_numpy(object)
        if self.container == "strings":
            return rows[0].tolist()
        return rows.tolist() if self.container == "lists" else rows


def encoded(arguments: tuple[Any, ...], keywords: dict[str, Any]) -> tuple[Form, bytes]:
    """The form of a call's argument, and the raw contents of each input after their length."""
    if len(arguments) != 1 or keywords:
        raise Prevented("it gets other arguments than one positional one")
    try:
        form, inputs = split(arguments[0])
    except (ValueError, OverflowError, MemoryError):
        # Uneven lists, huge integers, or half a surrogate pair.
        raise Prevented(OTHER_CELLS) from None
    if sum(map(len, inputs)) > BYTES_MAX:
        raise Prevented(f"its argument has more than {BYTES_MAX >> 20} MiB")
    return form, b"".join([LENGTH.pack(len(raw)) + raw for raw in inputs])


def split(argument: Any) -> tuple[Form, list[bytes]]:
    kind = type(argument)
    is_table = kind.__name__ == "DataFrame" and is_of_pandas(argument)
    if not (is_table or kind is list or kind is numpy.ndarray and argument.ndim == 2):
        raise Prevented("its argument is neither a DataFrame, a matrix nor a list")
    if not 0 < len(argument) <= ROWS_MAX:
        raise Prevented(f"its argument has no rows, or more than {ROWS_MAX:,}")

    if is_table:
        if not argument.index.is_unique:
            raise Prevented("its argument repeats a value in its index")
        # Public indexing would take longer than the whole call.
        has_arrays = hasattr(argument, "_iter_column_arrays")
        columns = list(argument._iter_column_arrays()) if has_arrays else [cells for _, cells in argument.items()]
        labels = tuple(argument.columns.tolist())
        return Form("table", tuple([cells.dtype for cells in columns]), labels), list(map(raw_contents, columns))
    if kind is list and type(argument[0]) is not list:
        # The engine would take a NaN for an empty string, which a vectorizer does not.
        if set(map(type, argument)) != {str}:
            raise Prevented(OTHER_CELLS)
        return Form("strings"), [raw_strings(argument)]
    if kind is list:
        if not all(type(row) is list and NUMBERS.issuperset(map(type, row)) for row in argument):
            raise Prevented(OTHER_CELLS)
        argument = numpy.array(argument)
    elif argument.dtype.kind == "O":
        columns = list(map(typed_column, argument.T))
        return Form("objects", tuple([cells.dtype for cells in columns])), list(map(raw_contents, columns))
    return Form("lists" if kind is list else "matrix", (argument.dtype, argument.shape[1])), [raw_contents(argument)]


def typed_column(cells: Any) -> Any:
    kinds = set(map(type, cells))
    return cells.astype(kinds.pop()) if len(kinds) == 1 and kinds <= NUMBERS else cells


def raw_contents(cells: Any) -> bytes:
    if isinstance(cells.dtype, numpy.dtype) and cells.dtype.kind in "biuf" and cells.dtype.isnative:
        return bytes(numpy.asarray(cells).tobytes())
    if cells.dtype.name not in ("object", "str", "string"):
        raise Prevented(OTHER_CELLS)
    return raw_strings(cells.tolist())


def raw_strings(cells: list[Any]) -> bytes:
    if not all(type(cell) is str or type(cell) is float and numpy.isnan(cell) for cell in cells):
        raise Prevented(OTHER_CELLS)
    return bytes(join_texts(cells, MISSING_TEXT))


def result_form(result: Any, argument: Any) -> tuple[Any, tuple[int, ...]]:
    """The dtype, and the shape of a row."""
    if type(result) is not numpy.ndarray or result.dtype.kind == "O" and set(map(type, result.flat)) - {str}:
        raise Prevented("its result is no array of numbers or of strings")
    if numpy.may_share_memory(result, argument):
        raise Prevented("its result shares memory with its argument")
    return result.dtype, result.shape[1:]
