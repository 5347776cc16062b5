"""Looks up a value of the row in a dict, a list, a table or a list of bins."""

import itertools
import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy
import pandas

from . import graph, paths, scalars
from .across import apply_to_elements
from .cells import (
    BOOLEANS,
    INTEGERS,
    SCALARS,
    Cell,
    Table,
    as_column,
    cell_of,
    is_plain,
    is_scalar,
    kind_of,
    one_of,
    require,
)
from .elementwise import PANDAS, by_column, each_cell, holds, pandas_choice
from .graph import Node, compute, constant, negation, where
from .listed import function, method
from .scalars import is_among
from .tables import array, columns_of, frame


def looked_up(key: Cell, table: dict[Any, Any], default: Any) -> Cell:
    """All values must be constants."""
    keys = scalars.keys_for(key, table)
    require(all(type(value) in SCALARS for value in (*table.values(), default)))
    node = graph.select(key.node, keys, lambda value: constant(table.get(value, default)))
    distinct = {(type(value), value): value for value in (*table.values(), default)}
    return one_of(node, map(cell_of, distinct.values()))


def known_entry(key: Cell, table: dict[Any, Any]) -> Any:
    """The entry for a key that the table is known to have."""
    require(table)
    values = list(table.values())
    if all(type(value) in SCALARS and value is not None for value in values):
        return looked_up(key, table, values[0])
    return next((table[one] for one in list(table)[:-1] if paths.decide(is_among(key, [one]))), values[-1])


def entry(key: Cell, table: dict[Any, Any], error: Exception) -> Any:
    paths.fail_if(negation(is_among(key, table)), error)
    return known_entry(key, table)


def get(table: dict[Any, Any], key: Any, default: Any = None, /) -> Any:
    if not isinstance(key, Cell):
        require(is_plain(key))
        return table.get(key, default)
    return paths.at_once(lambda: known_entry(key, table) if paths.decide(is_among(key, table)) else default)


def element(values: Any, index: Any) -> Any:
    """A subscript of a list, a tuple or an array."""
    is_array = type(values) is numpy.ndarray
    table = {place: values[place] for place in range(-len(values), len(values))}

    def at(cell: Cell) -> Any:
        require(cell.types <= (INTEGERS if is_array else INTEGERS | {bool}), "has an index that may not be an integer")
        return entry(cell, table, IndexError())

    if isinstance(index, Cell):
        return at(index)
    require(is_array and values.ndim == 1 and (values.dtype != object or all(type(one) is str for one in values)))
    return each_cell(at, array(index))


def mapped(key: Cell, table: Any) -> Cell:
    """`table` is a Series. A row with an unknown key turns integers into floats, and booleans into objects."""
    require(table.index.is_unique and key.categories is None and len(table))
    require(isinstance(table.dtype, numpy.dtype) or table.dtype == "str")
    entries = dict(zip(table.index, table.to_numpy(), strict=True))
    is_complete = is_among(key, entries) is graph.TRUE
    cell = as_column(looked_up(key, entries, table.iloc[0] if is_complete else math.nan))
    require(cell.is_text or table.dtype in ("int64", "float64", "bool"))
    return replace(cell, types=frozenset([str])) if cell.is_text else cell


@method("series", "map")
def series_map(table: Table, arg: Any, /) -> Any:
    if type(arg) not in (dict, pandas.Series):
        return apply_to_elements(table, arg)
    require(is_plain(arg))
    return each_cell(lambda cell: mapped(cell, pandas.Series(arg)), table)


@method(PANDAS, "replace")
def replace_values(table: Table, to_replace: Any, value: Any = None, *, inplace: bool = False) -> Any:
    def replaced(cell: Cell, pairs: Sequence[tuple[Any, Any]]) -> Cell:
        original = cell
        for old, new in pairs:
            require(old is not None and type(old) in SCALARS - BOOLEANS and type(new) in SCALARS)
            if graph.is_gap_value(old):
                require(None not in graph.values_of(original.node))
                matches = scalars.is_missing(original)
            elif isinstance(old, str) != original.is_text:
                continue
            else:
                require(numpy.float32 not in original.types or holds(numpy.float32, float(old)))
                require(not (original.types & BOOLEANS and old in (0, 1)))
                if original.types <= BOOLEANS | {object} or original.types <= INTEGERS and not math.isfinite(old):
                    continue
                matches = scalars.compare("equal", original, cell_of(old)).node
            cell = pandas_choice(matches, cell_of(new), cell)
        # pandas 2 infers the type of every column of objects again.
        return as_column(cell) if cell.categories is None else cell

    setting: Any
    if type(to_replace) is not dict:
        olds = [to_replace] if is_scalar(to_replace) else to_replace
        require(type(olds) in (list, tuple) and value is not None)
        setting = list(zip(olds, value if type(value) in (list, tuple) else [value] * len(olds), strict=True))
    elif table.kind == "frame" and all(type(inner) is dict for inner in to_replace.values()):
        setting = {label: list(inner.items()) for label, inner in to_replace.items()}
    else:
        setting = list(to_replace.items())
    require(type(to_replace) is not dict or value is None)
    return by_column(table, setting, replaced, inplace)


def edges_below(cell: Cell, bins: Any, op: str) -> Node:
    """The number of edges for which the comparison holds."""
    require(is_plain(bins) and numpy.ndim(bins) == 1, "takes the edges of its bins from the rows of a request")
    require(all(low < high for low, high in itertools.pairwise(bins)) and not scalars.numeric(cell).types & BOOLEANS)
    count = constant(0)
    for index, edge in enumerate(bins, 1):
        count = where(compute(op, cell.node, cell_of(edge).node), constant(index), count)
    return count


@function(pandas.cut)
def cut(x: Any, bins: Any, right: bool = True, labels: Any = None, *, include_lowest: bool = False) -> Any:
    def binned(cell: Cell) -> Cell:
        count = edges_below(cell, bins, "greater" if right else "greater_equal")
        if include_lowest:
            count = where(compute("equal", cell.node, next(iter(bins))), constant(1), count)
        require(labels is not None and is_plain(labels), "calls `cut` without `labels`")
        dtype = pandas.cut([0.0], bins, labels=labels).dtype
        names = range(len(bins) - 1) if labels is False else list(labels)
        found = mapped(Cell(count, frozenset([int])), pandas.Series(names, range(1, len(bins))))
        return found if labels is False else replace(found, categories=dtype)

    require(kind_of(x) == "series" or kind_of(x) == "array" and x.ndim == 1 and x.rows != "none")
    # For an array, the result is a Categorical, which has other methods.
    result = each_cell(binned, x)
    return result if x.kind == "series" or labels is False else replace(result, kind="categorical")


@function(numpy.digitize)
def digitize(x: Any, bins: Any, right: bool = False) -> Any:
    def binned(cell: Cell) -> Cell:
        count = edges_below(cell, bins, "greater" if right else "greater_equal")
        return Cell(where(scalars.is_missing(cell), constant(len(bins)), count), frozenset([numpy.int64]), len(bins))

    return each_cell(binned, x if is_scalar(x) else array(x))


@function(pandas.merge)
@method("frame", "merge")
def merge(left: Table, right: Any, how: str = "inner", on: Any = None) -> Table:
    require(how == "left", "merges tables in a way that may drop or reorder rows")
    require(kind_of(left) == "frame" and type(right) is pandas.DataFrame and is_plain(right))
    [label] = [on] if is_scalar(on) else on
    require(right[label].is_unique, "merges on a key that is not unique")
    columns = columns_of(left)
    key = columns[label]
    require(set(right.columns) & set(columns) == {label} and right.columns.is_unique)
    if key.is_text:
        require(float not in key.types and all(type(one) is str for one in right[label]))
        require(None not in graph.values_of(key.node) and right[label].dtype != "category")
    else:
        require(key.types <= {numpy.int64, numpy.float64} and right[label].dtype in ("int64", "float64"))
    added = {name: mapped(key, values) for name, values in right.set_index(label).items()}
    return frame({name: cell.copy() for name, cell in (columns | added).items()}, left.rows)
