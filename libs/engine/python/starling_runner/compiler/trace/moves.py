"""Selects, assigns, joins and reshapes columns. No operation here can reorder or filter the rows."""

import keyword
import math
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import numpy
import pandas

from . import paths
from .cells import (
    COUNT,
    INDEX,
    POSITION,
    Cell,
    Each,
    Special,
    Table,
    as_column,
    as_scalar,
    cell_of,
    is_plain,
    is_scalar,
    kind_of,
    require,
)
from .elementwise import PANDAS, TABLES, WIDE, mask_of, pandas_choice
from .listed import attribute, function, method
from .paths import OTHER_ROWS, made, really
from .row_loops import iterate, per_row, row_of, stream
from .scalars import concrete
from .tables import (
    array,
    column_for,
    columns_of,
    dtypes_of,
    for_pandas,
    frame,
    in_one_array,
    labels_of,
    new_frame,
    overwrite,
    record_of,
    rows_for,
    series,
    unanimous,
)


def is_everything(key: Any) -> bool:
    return type(key) is slice and key.start is None and key.stop is None and key.step is None


def is_own_row(table: Table, key: Any) -> bool:
    return key is POSITION if table.rows == "all" else table.rows == "one" and type(key) is int and key == 0


def index_of(table: Table, label: Any) -> int:
    return really({own: index for index, own in enumerate(table.labels)}.__getitem__, labels_of([concrete(label)])[0])


def take(table: Table, indexes: Any) -> Table:
    """A view of one column, or of a list of them."""
    require(table.rows != "none" or table.kind == "array")
    ndim = table.ndim if type(indexes) is list else 1
    indexes = indexes if type(indexes) is list else [indexes]
    labels = labels_of([table.labels[index] for index in indexes]) if table.kind == "frame" else []
    kind = "series" if labels and ndim == 1 else table.kind
    view = Table(kind, list(map(table.cell, indexes)), labels, table.rows, ndim)
    # pandas 2 writes a changed series back into its frame, even if that has replaced the column.
    return view if kind == "series" else made(view)


def by_label(table: Table, key: Any) -> Table:
    require(not isinstance(key, Table | Each | slice), "filters or slices the rows")
    require(type(key) not in (tuple, dict, set))
    return take(table, index_of(table, key) if is_scalar(key) else [index_of(table, one) for one in iterate(key)])


def by_position(table: Table, key: Any) -> Table:
    require(is_plain(key) and key is not None and type(key) not in (bool, tuple))
    return take(table, really(numpy.arange(len(table.columns)).__getitem__, key).tolist())


@method("frame", "__getitem__")
def frame_item(table: Table, key: Any) -> Table:
    return by_label(table, key) if is_scalar(key) else copy(by_label(table, key))


@method("frame", "get")
def frame_get(table: Table, key: Any, default: Any = None) -> Any:
    return by_label(table, key) if labels_of([key])[0] in table.labels else default


@method("series array loc iloc", "__getitem__")
def item(subject: Any, key: Any) -> Any:
    table = subject if isinstance(subject, Table) else subject.of
    if table.rows == "none":
        chosen = by_position(table, concrete(key))
        return as_scalar(chosen.cell(), False) if is_scalar(key) else chosen
    if type(key) is tuple:
        key, columns = key
        if columns is None and table.kind == "array" and table.ndim == 1 and is_everything(key):
            return reshape(table, -1, 1)
        require(table.ndim == 2)
        table = by_label(table, columns) if subject.kind == "loc" else by_position(table, concrete(columns))
    if is_everything(key):
        return made(replace(table)) if table.kind == "frame" else replace(table)
    require(not isinstance(key, Table | slice), "filters or slices the rows")
    require(is_own_row(table, key), OTHER_ROWS)
    if table.kind != "frame":
        return row_of(table)
    # Unlike `apply`, this keeps the numbers of numpy among objects.
    cells = table.cells if any(cell.types == {str} for cell in table.cells) else in_one_array(table.cells, True)
    pairs = zip(table.labels, cells, strict=True)
    return Special("row", {label: as_scalar(for_pandas(cell), False) for label, cell in pairs})


def set_columns(table: Table, columns: dict[Any, Cell]) -> None:
    paths.change(table)
    table.labels = labels_of(columns)
    table.columns = list(columns.values())


@method("frame", "__setitem__")
def assign_item(table: Table, key: Any, value: Any) -> None:
    paths.change(table)
    if table.rows == "none":
        table.rows = rows_for(None, [value])
    require(type(key) is not tuple)
    labels = labels_of([concrete(key)] if is_scalar(key) else key)
    if is_scalar(key) or is_scalar(value):
        values = [value] * len(labels)
    else:
        require(kind_of(value) in ("frame", "array") and value.ndim == 2)
        values = [take(value, index) for index in range(len(value.columns))]
    new = {label: column_for(one, table.rows) for label, one in zip(labels, values, strict=True)}
    set_columns(table, dict(zip(table.labels, table.columns, strict=True)) | new)


@method("loc", "__setitem__")
def assign_where(indexer: Special, key: Any, value: Any) -> None:
    table = indexer.of
    require(table.kind == "frame" and type(key) is tuple and is_scalar(key[1]))
    mask, label = key
    if is_everything(mask) and label not in table.labels:
        return assign_item(table, label, value)
    require(isinstance(mask, Table) and mask.ndim == 1 and (kind_of(value) == "series" or is_scalar(value)))
    new = cell_of(value) if is_scalar(value) else column_for(value, table.rows)
    if label not in table.labels:
        require(not new.is_text and not new.is_column and new.types <= {int, float})
        assign_item(table, label, math.nan)
    index = index_of(table, label)
    return overwrite(table, {index: pandas_choice(mask_of(column_for(mask, table.rows)), new, table.cell(index), True)})


def with_columns(table: Table, columns: dict[Any, Cell], inplace: bool = False) -> Any:
    if not inplace:
        return copy(frame(columns, table.rows))
    set_columns(table, columns)
    return None


@method(TABLES, "copy")
def copy(table: Table, deep: bool = True) -> Table:
    require(deep is True)
    return made(replace(table, columns=[cell.copy() for cell in table.cells]))


@method("frame", "assign")
def assign(table: Table, /, **columns: Any) -> Table:
    table = copy(table)
    for label, value in columns.items():
        is_function = callable(value) or kind_of(value) == "function"
        assign_item(table, label, paths.current().call(value, table) if is_function else value)
    return table


@method(PANDAS, "pipe")
def pipe(table: Table, func: Any, /, *arguments: Any, **options: Any) -> Any:
    """With copy-on-write, as in pandas 3, the function gets a copy, so the caller does not see its changes."""
    probe = pandas.DataFrame()
    is_copied = probe.pipe(lambda given: given is not probe)
    return paths.current().call(func, copy(table) if is_copied else table, *arguments, **options)


def for_columns(labels: Any, axis: Any, columns: Any) -> Any:
    require((labels is None) != (columns is None) and (labels is None or axis in (1, "columns")), OTHER_ROWS)
    return columns if labels is None else labels


@method("frame", "drop")
def drop(
    table: Table,
    labels: Any = None,
    *,
    axis: Any = 0,
    columns: Any = None,
    inplace: bool = False,
    errors: str = "raise",
) -> Any:
    names = for_columns(labels, axis, columns)
    require(is_plain(names) and type(names) is not tuple)
    kept = really(pandas.Index(table.labels).drop, [names] if is_scalar(names) else list(names), errors=errors)
    return with_columns(table, {label: cell for label, cell in columns_of(table).items() if label in kept}, inplace)


@method("frame", "pop", "__delitem__")
def pop(table: Table, item: Any) -> Table:
    column = take(table, index_of(table, item))
    drop(table, columns=item, inplace=True)
    return column


@method("frame", "rename")
def rename(table: Table, mapper: Any = None, *, axis: Any = 0, columns: Any = None, inplace: bool = False) -> Any:
    names = for_columns(mapper, axis, columns)
    labels = [names.get(one, one) if type(names) is dict else paths.current().call(names, one) for one in table.labels]
    return with_columns(table, dict(zip(labels_of(labels), table.cells, strict=True)), inplace)


@method("frame", "reindex")
def reindex(table: Table, labels: Any = None, *, axis: Any = 0, columns: Any = None, fill_value: Any = math.nan) -> Any:
    require(type(fill_value) in (int, float))
    own = columns_of(table)
    names = labels_of(for_columns(labels, axis, columns))
    # If all columns have one type, pandas 3 may give it to the new ones.
    common = frozenset.intersection(*(cell.types for cell in own.values())) if own else frozenset()
    require(own.keys() >= set(names) or common <= WIDE | {str, float}, "adds columns to a table of one narrow type")
    return with_columns(table, {label: own.get(label, as_column(fill_value)) for label in names})


@method(PANDAS, "reset_index")
def reset_index(table: Table, *, drop: bool, inplace: bool = False) -> Table | None:
    require(drop)
    return None if inplace else copy(table)


@method("frame", "select_dtypes")
def select_dtypes(table: Table, include: Any = None, exclude: Any = None) -> Table:
    def is_chosen(dtype: Any) -> bool:
        return bool(pandas.Series([], dtype=dtype).to_frame().select_dtypes(include, exclude).shape[1])

    return take(table, [index for index, cell in enumerate(table.cells) if unanimous(map(is_chosen, dtypes_of(cell)))])


@function(pandas.concat)
def concat(objs: Any, *, axis: Any = 0) -> Table:
    require(axis in (1, "columns"), OTHER_ROWS)
    parts = list(iterate(objs))
    require(all(kind_of(part) in ("series", "frame") for part in parts))
    labels = labels_of([label for part in parts for label in part.labels])
    cells = [cell.copy() for part in parts for cell in part.cells]
    return frame(dict(zip(labels, cells, strict=True)), rows_for(None, parts))


@function(numpy.column_stack)
def column_stack(tup: Any) -> Table:
    parts = list(map(array, iterate(tup)))
    cells = in_one_array([cell.copy() for part in parts for cell in part.cells], False)
    return made(Table("array", cells, [], rows_for(None, parts), 2))


@function(numpy.concatenate)
def concatenate(arrays: Any, /, axis: int = 0) -> Table:
    parts = list(map(array, iterate(arrays)))
    require(axis in (1, -1) and all(part.ndim == 2 for part in parts), OTHER_ROWS)
    return column_stack(parts)


@method("array", "reshape")
def reshape(table: Table, *shape: Any) -> Table:
    first, *others = shape[0] if type(shape[0]) in (tuple, list) else shape
    width = len(table.columns)
    if table.rows == "all":
        require(first is COUNT or first == -1, OTHER_ROWS)
        first = 1 if first is COUNT else first
    found = numpy.empty(width).reshape(first, *others).shape
    if table.rows != "all" and found == (width,):
        return made(replace(table, rows="none", ndim=1))
    require(found in ((1,), (1, width)), OTHER_ROWS)
    return made(replace(table, rows="all" if table.rows == "all" else "one", ndim=len(found)))


@attribute(TABLES + " sparse", "shape")
def shape_of(table: Table) -> tuple[Any, ...]:
    if table.rows == "none":
        return (len(table.columns),) * table.ndim
    return (COUNT if table.rows == "all" else 1, len(table.columns))[: table.ndim]


@method("series array", "tolist")
@method("series", "to_list")
def tolist(table: Table) -> Any:
    values = made([as_scalar(cell, True) for cell in table.cells])
    return values if table.rows == "none" else per_row(table, lambda: values if table.ndim == 2 else values[0])


@method("series array", "item")
def only_element(table: Table) -> Cell:
    require(table.rows != "all" and len(table.columns) == 1, OTHER_ROWS)
    return as_scalar(table.cell(), True)


def python_values(table: Table) -> dict[Any, Any]:
    require(table.columns)
    return {label: as_scalar(cell, True) for label, cell in columns_of(table).items()}


@method("frame", "to_dict")
def to_dict(table: Table, orient: str) -> Any:
    if orient == "list":
        return made({label: tolist(by_label(table, label)) for label in table.labels})
    require(orient == "records")
    record = python_values(table)
    return Each(lambda: record, is_fresh=True) if table.rows == "all" else made([made(record)])


def named_columns(table: Table) -> Iterator[tuple[Any, Table]]:
    """pandas 2 finds each column by its name, and pandas 3 by its position."""
    for index, label in enumerate(table.labels):
        require(table.labels[index : index + 1] == [label], "removes or renames columns while it iterates over them")
        yield label, take(table, index)


def row_iterator(table: Table, item: Any) -> Any:
    columns = table.columns

    def unchanged() -> Any:
        require(table.columns is columns and table.cells, "changes a table while it iterates over its rows")
        return item

    return per_row(table, unchanged, "iterator")


@method("frame", "iterrows")
def iterrows(table: Table) -> Any:
    return row_iterator(table, (POSITION if table.rows == "all" else 0, record_of(table)))


@method("frame", "itertuples")
def itertuples(table: Table, index: bool = True) -> Any:
    fields = [("Index", POSITION if table.rows == "all" else 0)] if index else []
    named: dict[str, Any] = {}
    for label, value in [*fields, *python_values(table).items()]:
        is_name = str(label).isidentifier() and not (keyword.iskeyword(label) or label[0] == "_" or label in named)
        named[label if is_name else f"_{len(named)}"] = value
    return row_iterator(table, Special("tuple", named))


@method("row", "__getitem__")
def field_of(row: Special, key: Any) -> Any:
    key = concrete(key)
    require(isinstance(key, str))
    return really(row.of.__getitem__, key)


@method("row", "get")
def field_or_default(row: Special, key: Any, default: Any = None) -> Any:
    require(isinstance(key, str))
    return row.of.get(key, default)


@method("row", "to_dict")
def row_as_dict(row: Special) -> dict[Any, Cell]:
    return made({key: cell if cell.is_text else as_scalar(as_column(cell), True) for key, cell in row.of.items()})


attribute("frame", "columns")(lambda table: pandas.Index(table.labels))
attribute("series", "name")(lambda table: table.labels[0])
attribute("series", "dtype")(lambda table: Special("dtype", dtypes_of(table.cell())))
attribute(PANDAS, "index")(lambda table: INDEX if table.rows == "all" else pandas.RangeIndex(shape_of(table)[0]))
attribute(PANDAS, "empty")(lambda table: not table.columns)
attribute(PANDAS, "loc")(lambda table: Special("loc", table))
attribute(PANDAS, "iloc")(lambda table: Special("iloc", table))
attribute(TABLES, "ndim")(lambda table: table.ndim)
function(numpy.hstack)(lambda tup: concatenate(tup, 1))
method("array", "ravel", "flatten")(lambda table: reshape(table, -1))
method("frame", "items")(lambda table: stream(named_columns(table)))
method("series", "to_frame")(
    lambda table, name=None: new_frame(table if name is None else series(table.cell(), name, table.rows))
)
method("sparse", "toarray")(lambda table: made(replace(table, kind="array")))
method("tuple", "__getitem__")(lambda row, key: really(tuple(row.of.values()).__getitem__, key))
method("tuple", "_asdict")(lambda row: made(dict(row.of)))
