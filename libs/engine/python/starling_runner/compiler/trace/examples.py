"""Converts between tables of cells and the real tables that fitted objects take and give."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy
import pandas

from . import graph
from .cells import INTEGERS, NUMBERS, Cell, Table, bound_of, require
from .graph import Leaf, Node
from .tables import labels_of

KINDS = {pandas.DataFrame: "frame", pandas.Series: "series", numpy.ndarray: "array"}


def columns_in(real: Any) -> list[Any]:
    if type(real) is pandas.DataFrame:
        return [real.iloc[:, index] for index in range(real.shape[1])]
    real = real.toarray() if hasattr(real, "toarray") else real
    return [real] if real.ndim == 1 else list(real.T)


def first_row(real: Any) -> list[Any]:
    return [next(iter(column)) for column in columns_in(real)]


def shaped_like(real: Any, cells: list[Cell], rows: str) -> Table:
    kind = "sparse" if hasattr(real, "toarray") else KINDS.get(type(real), "")
    require(kind and real.ndim in (1, 2), "passes something other than a DataFrame or a matrix between its steps")
    labels = labels_of(real.columns) if kind == "frame" else [real.name] if kind == "series" else []
    return Table(kind, cells, labels, rows, real.ndim)


def leaf_cell(leaf: Leaf, is_text: bool, dtypes: Sequence[Any]) -> Cell:
    """`dtypes` are those that the column was seen with. A missing value in another row turns integers into floats."""
    for dtype in dtypes:
        is_known = isinstance(dtype, numpy.dtype) and dtype.type in {*NUMBERS, numpy.object_} or dtype.name == "str"
        require(is_known, f"gives own code a column of the type {dtype.name}")
    if is_text:
        return Cell(graph.node_of("text", data=leaf), frozenset([str]), is_column=True)
    types = {object if dtype.kind == "O" else dtype.type for dtype in dtypes}
    if types == {object}:
        types |= {numpy.bool_, numpy.int64}
    if types & INTEGERS and not leaf.is_score:
        types.add(numpy.float64)
    bound = max(bound_of(numpy.dtype(kind)) for kind in types)
    return Cell(graph.node_of("number", data=leaf), frozenset(types), bound, is_column=True)


def is_plain_flag(cell: Cell) -> bool:
    """Whether it is a column of booleans that holds objects exactly if one is missing."""
    return cell.types == {numpy.bool_, object} and cell.node.op == "number"


def number_type(cell: Cell) -> Any:
    types = cell.types & NUMBERS
    require(numpy.float32 not in types or len(cell.types) == 1, "has a column that is float32 for only some rows")
    return numpy.result_type(*(types & INTEGERS or types))


def gaps_of(node: Node) -> list[Any]:
    """The forms that a missing text may have."""
    gaps = [value for value in graph.values_of(node) if graph.is_gap_value(value)]
    return [math.nan, None] if graph.ANY_GAP in gaps else gaps


def real_column(cell: Cell, values: Sequence[Any]) -> Any:
    if cell.is_text:
        gap = [*gaps_of(cell.node), math.nan][0]
        return numpy.array([value if isinstance(value, str) else gap for value in values], object)
    numbers = numpy.array(values, float)
    narrow = numbers.astype(number_type(cell))
    if narrow.dtype.kind == "b" and numpy.isnan(numbers).any():
        return numpy.where(numpy.isnan(numbers), math.nan, narrow.astype(object))
    column = narrow if narrow.dtype.kind == "f" or (narrow == numbers).all() else numbers
    return column.astype(object) if object in cell.types and not is_plain_flag(cell) else column


def real_table(table: Table, columns: Sequence[Any]) -> Any:
    if table.kind in ("frame", "series"):
        parts = {}
        for label, cell, column in zip(table.labels, table.columns, columns, strict=True):
            part = pandas.Series(column, dtype=column.dtype, name=label)
            parts[label] = (
                part
                if cell.categories is None
                else part.where(part.isin(cell.categories.categories)).astype(cell.categories)
            )
        return pandas.DataFrame(parts) if table.kind == "frame" else part
    matrix = numpy.column_stack(columns) if table.ndim == 2 else columns[0].copy()
    if table.kind == "sparse":
        import scipy.sparse

        return scipy.sparse.csr_matrix(matrix)
    return matrix


def example_columns(table: Table, example: Mapping[Node, Node]) -> list[Any]:
    evaluate = graph.substitution(example)
    return [real_column(cell, [evaluate(cell.node).data]) for cell in table.cells]
