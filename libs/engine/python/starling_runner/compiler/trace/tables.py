"""Makes arrays and tables of cells, with the types that numpy and pandas would give them."""

from dataclasses import replace
from types import NoneType
from typing import Any

import numpy
import pandas

from . import graph, paths
from .cells import (
    COUNT,
    INDEX,
    Cell,
    Each,
    Special,
    Table,
    as_column,
    as_scalar,
    cell_of,
    is_scalar,
    kind_of,
    require,
    resolved,
    with_inferred_gaps,
)
from .listed import attribute, function
from .row_loops import for_each, iterate


def require_own_row(table: Table) -> None:
    """Inside a loop over the rows, an operation on all rows could fail because of another one."""
    require(table.rows != "all" or paths.current().row is None, paths.OTHER_ROWS)


def labels_of(names: Any) -> list[Any]:
    labels = list(iterate(names))
    require(type(names) is not str and all(type(one) in (str, numpy.str_, int, numpy.int64) for one in labels))
    require(len(set(labels)) == len(labels), "has two columns of one name")
    return labels


def frame(columns: dict[Any, Cell], rows: str) -> Table:
    paths.count_work(len(columns))
    return paths.made(Table("frame", list(columns.values()), labels_of(columns), rows, 2))


def series(cell: Cell, name: Any, rows: str) -> Table:
    return paths.made(Table("series", [cell], [name], rows, 1))


def columns_of(table: Table) -> dict[Any, Cell]:
    return dict(zip(table.labels, table.cells, strict=True))


def overwrite(table: Table, cells: dict[int, Cell]) -> None:
    """Writes into the memory of some columns."""
    paths.change(table)
    for index in cells:
        table.columns[index].memory.is_overwritten = True
    table.columns = [cells[index].copy() if index in cells else old for index, old in enumerate(table.columns)]


def in_one_array(cells: list[Cell], is_of_pandas: bool) -> list[Cell]:
    """Gives columns their common type. pandas makes objects of booleans that are beside numbers."""
    require(cells and all(cell.categories is None or cell.is_text for cell in cells))
    cells = [replace(cell, categories=None) for cell in cells]
    if len({cell.types for cell in cells}) == 1:
        return cells
    require(not any(numpy.str_ in cell.types for cell in cells), "mixes texts and numbers")
    if any(cell.is_text or object in cell.types or is_of_pandas and numpy.bool_ in cell.types for cell in cells):
        require(not any(numpy.float32 in cell.types for cell in cells), "turns float32 into objects")
        return [cell if cell.is_text else replace(cell, types=cell.types | {object, numpy.float64}) for cell in cells]
    types = cells[0].types
    for cell in cells:
        types = frozenset(numpy.promote_types(one, other).type for one in types for other in cell.types)
    return [replace(cell, types=types) for cell in cells]


def as_array(table: Table) -> Table:
    require(table.kind != "sparse")
    for cell in table.cells:
        cell.memory.is_of_pandas |= table.kind != "array"
    cells = table.cells if table.kind == "array" else in_one_array(table.cells, True)
    return paths.made(Table("array", cells, [], table.rows, table.ndim))


@attribute("series frame", "values")
def values_of(table: Table) -> Table:
    require(table.kind == "frame" or table.cell().categories is None)
    return as_array(table)


def record_of(table: Table) -> Special:
    """A row as a Series. It has numbers of Python if it holds objects."""
    cells = table.cells
    is_flag = [cell.types - {object} == {numpy.bool_} for cell in cells]
    has_objects = (
        any(cell.types == {str} for cell in cells)
        or any(is_flag)
        and any(numpy.bool_ not in cell.types for cell in cells)
    )
    cells = cells if has_objects else in_one_array(cells, True)
    values = [with_inferred_gaps(as_scalar(cell, has_objects)) for cell in cells]
    return Special("row", dict(zip(table.labels, values, strict=True)))


def only_item(values: Any) -> tuple[Any, str]:
    """The item of a list that has one for each row, and the `rows` of a table that is made from it."""
    values = resolved(values)
    if isinstance(values, Each):
        require(values.kind != "iterator")
        return for_each(values), "all"
    require(type(values) in (list, tuple) and len(values) == 1 and paths.current().row is not None)
    return values[0], "one"


def array(values: Any) -> Table:
    if isinstance(values, Table):
        return as_array(values)
    if type(values) in (list, tuple) and all(map(is_scalar, values)):
        return paths.made(Table("array", array_cells(values), [], "none", 1))
    item, rows = only_item(values)
    require(is_scalar(item) or type(item) in (list, tuple) or kind_of(item) == "array")
    cells = array_cells([item] if is_scalar(item) else list(iterate(item)))
    return paths.made(Table("array", cells, [], rows, 1 if is_scalar(item) else 2))


def array_cells(values: Any) -> list[Cell]:
    def converted(cell: Cell) -> Cell:
        require(NoneType not in cell.types and (not cell.is_text or graph.is_gap(cell.node) is graph.FALSE))
        return cell.copy(types=frozenset(numpy.dtype(kind).type for kind in cell.types), is_column=True)

    return in_one_array([converted(cell_of(value)) for value in values], False)


def for_pandas(cell: Cell) -> Cell:
    """The column that pandas makes of an array."""
    return with_inferred_gaps(replace(cell, types=frozenset([str])) if numpy.str_ in cell.types else cell)


def column_for(value: Any, rows: str) -> Cell:
    """The column that a table with these rows gets for an assigned value."""
    value = resolved(value)
    if isinstance(value, Table):
        require(value.rows == rows and len(value.columns) == 1 and value.kind != "sparse", paths.OTHER_ROWS)
        return (for_pandas(value.cell()) if value.kind == "array" else value.cell()).copy()
    if isinstance(value, Each) or type(value) is list:
        value, own_rows = only_item(value)
        require(own_rows == rows, paths.OTHER_ROWS)
    elif rows == "all":
        require(paths.current().row is None, paths.OTHER_ROWS)
    return as_column(value)


def rows_for(index: Any, values: list[Any]) -> str:
    """The `rows` of a new table with this index and these columns."""
    found = {
        one.rows if isinstance(one, Table) else "all" if isinstance(one, Each) else "one"
        for one in map(resolved, values)
        if not is_scalar(one)
    }
    if index is not None:
        require(index is INDEX or labels_of(index) == [0])
        found.add("all" if index is INDEX else "one")
    require(len(found) == 1 and "none" not in found, paths.OTHER_ROWS)
    return found.pop()


@function(pandas.Series)
def new_series(data: Any, index: Any = None, *, name: Any = None) -> Any:
    rows = rows_for(index, [data])
    require(not isinstance(data, Table) or data.ndim == 1)
    cell = column_for(data, rows)
    if isinstance(data, Table):
        cell = replace(cell, memory=data.cell().memory)
    return series(cell, data.labels[0] if name is None and kind_of(data) == "series" else name, rows)


@function(pandas.DataFrame)
def new_frame(data: Any = None, index: Any = None, columns: Any = None) -> Table:
    data = {} if data is None else data
    if type(data) is dict and not data and index is None and columns is None:
        return paths.made(Table("frame", [], [], "none", 2))
    rows = rows_for(index, list(data.values()) if type(data) is dict else [data])
    cells: Any
    if type(data) is dict:
        require(all(one.ndim == 1 for one in data.values() if isinstance(one, Table)))
        cells = {label: column_for(value, rows) for label, value in data.items()}
    elif kind_of(data) == "array":
        cells = list(map(for_pandas, data.cells))
    elif isinstance(data, Table):
        cells = data.cells if data.labels == [None] else columns_of(data)
    elif type(item := only_item(data)[0]) is dict:
        cells = {label: as_column(value) for label, value in item.items()}
    else:
        require(is_scalar(item) or type(item) in (list, tuple))
        cells = list(map(as_column, [item] if is_scalar(item) else item))
    if type(cells) is list:
        return frame(dict(zip(range(len(cells)) if columns is None else labels_of(columns), cells, strict=True)), rows)
    return frame(cells if columns is None else {label: cells[label] for label in labels_of(columns)}, rows)


@function(numpy.full)
def full(shape: Any, fill_value: Any) -> Table:
    require(shape is COUNT and paths.current().row is None)
    return paths.made(Table("array", array_cells([fill_value]), [], "all", 1))


function(numpy.zeros)(lambda shape: full(shape, 0.0))
function(numpy.ones)(lambda shape: full(shape, 1.0))


def dtypes_of(cell: Cell) -> list[Any]:
    """Every type that pandas may give a column."""
    if cell.categories is not None:
        return [cell.categories]
    of_texts = [pandas.Series(["a"]).dtype] if cell.is_text else []
    return of_texts + sorted(
        (numpy.dtype(object if kind is str else kind) for kind in cell.types - {NoneType}), key=str
    )


def unanimous(answers: Any) -> bool:
    found = set(answers)
    require(len(found) == 1, "tests a type that a missing value or another row can change")
    return bool(found.pop())
