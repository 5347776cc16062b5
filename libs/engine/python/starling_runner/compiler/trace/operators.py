"""Python's operators, truth values and subscripts, for any mix of plain and symbolic values."""

import operator
from collections.abc import Callable
from typing import Any

import numpy
import pandas

from . import elementwise, graph, lookups, moves, paths, scalars, tables
from .cells import (
    CONTAINERS,
    COUNT,
    POSITION,
    QUOTATION,
    SCALARS,
    VIEWS,
    Cell,
    Each,
    Symbolic,
    Table,
    flag,
    is_plain,
    is_scalar,
    kind_of,
    parts_of,
    require,
    resolved,
)
from .listed import METHODS
from .paths import made, really
from .row_loops import item_of, list_of

BINARY: dict[str, Callable[..., Any]] = scalars.ARITHMETIC | scalars.LOGIC | graph.COMPARISONS
ROW_COUNT = "depends on the number or the order of the rows"


def truth(value: Any) -> bool:
    """A request has at least one row."""
    value = resolved(value)
    if isinstance(value, Cell):
        return paths.decide(scalars.is_true(value))
    if kind_of(value) == "any_row":
        return bool(paths.decide(value.of[0], is_of_any_row=True) == value.of[1])
    if kind_of(value) == "array" and value.rows != "all":
        return truth(moves.only_element(value))
    if value is COUNT or kind_of(value) in ("list", "function"):
        return True
    require(value is not POSITION, ROW_COUNT)
    has_own_truth = hasattr(type(value), "__bool__") or hasattr(type(value), "__len__")
    require(type(value) in (list, tuple, dict) or not has_own_truth or is_plain(value))
    return really(bool, value)


def negation(value: Any) -> Any:
    return flag(graph.negation(scalars.is_true(value))) if isinstance(value, Cell) else not truth(value)


def unary(real: Callable[[Any], Any], value: Any) -> Any:
    if is_plain(value):
        return really(real, value)
    return elementwise.each_cell(scalars.negative if real is operator.neg else scalars.invert, value)


def binary(op: str, left: Any, right: Any) -> Any:
    is_joining = type(left) is type(right) and (op, type(left)) in (("add", list), ("add", tuple), ("or", dict))
    if is_joining or is_plain(left) and is_plain(right):
        require(type(left) is not str or op != "mod" or not has_set(right), "depends on the order of a set")
        return made(really(BINARY[op], left, right))
    if right is COUNT and op == "multiply" and type(left) is list and len(left) == 1 and type(left[0]) in SCALARS:
        return list_of(left[0])
    if left is COUNT and op in graph.COMPARISONS:
        is_about_zero = type(right) is int and right == (1 if op in ("less", "greater_equal") else 0)
        require(is_about_zero or right is COUNT, ROW_COUNT)
        return BINARY[op](1, 1 if right is COUNT else right)
    if kind_of(left) == "dtype" and op in ("equal", "not_equal") and is_plain(right):
        return tables.unanimous(BINARY[op](dtype, right) for dtype in left.of)
    if op == "add" and all(one is QUOTATION or type(one) is str for one in (left, right)):
        return QUOTATION
    if op == "mod" and type(left) is str:
        return quoted(left.__mod__, right)
    return elementwise.operate(op, left, right)


def in_place(op: str, left: Any, right: Any) -> Any:
    if type(left) is list and op == "add":
        require(type(right) in (list, tuple))
        paths.change(left)
        left.extend(right)
        return left
    result = binary(op, left, right)
    if not isinstance(left, Table):
        require(is_scalar(left) or type(left) is tuple)
        return result
    require(result.kind == left.kind and len(result.columns) == len(left.columns))
    if left.kind == "array":
        require(
            all(
                old.types == new.types and old.types in ({numpy.float32}, {numpy.float64})
                for old, new in zip(left.cells, result.cells, strict=True)
            )
        )
        require(not any(cell.memory.is_of_pandas for cell in left.cells), "writes into the `values` of a table")
    tables.overwrite(left, dict(enumerate(result.cells)))
    return left


def is_same(left: Any, right: Any) -> Any:
    if isinstance(left, Cell) and right is None:
        return flag(graph.select(left.node, (), lambda value: graph.constant(value is None)))
    require(right is None or isinstance(right, bool | type) and not isinstance(left, Symbolic))
    return left is right


def contains(item: Any, container: Any) -> Any:
    if kind_of(container) in ("frame", "row"):
        container = container.labels if container.kind == "frame" else container.of
    if kind_of(item) == "dtype":
        require(is_plain(container))
        return tables.unanimous(dtype in container for dtype in item.of)
    require(not isinstance(container, Cell), "searches in a text")
    require(type(container) is dict or is_plain(container))
    if not isinstance(item, Cell):
        require(is_plain(item) and not graph.is_gap_value(item))
        return really(operator.contains, container, item)
    is_array = type(container) in (numpy.ndarray, pandas.Index) and item.is_text and container.dtype == object
    require(is_array or type(container) in (list, tuple, set, frozenset, dict, range, *VIEWS))
    paths.count_work(len(container))
    keys = sorted((key for key in container if key is not None), key=repr)
    is_none = is_same(item, None).node if len(keys) < len(container) else graph.FALSE
    return flag(graph.either(is_none, scalars.is_among(item, keys)))


def subscript(container: Any, key: Any) -> Any:
    if container is numpy.c_:
        require(type(key) is tuple)
        return moves.column_stack(key)
    if isinstance(container, Each):
        require(key is POSITION and container.kind != "iterator", paths.OTHER_ROWS)
        return item_of(container)
    if isinstance(container, Symbolic):
        return METHODS[container.kind, "__getitem__"](container, key)
    require(key is not POSITION, ROW_COUNT)
    if isinstance(key, Cell) and type(container) is dict:
        return lookups.entry(key, container, KeyError())
    if isinstance(key, Cell | Table) and type(container) in (list, tuple, numpy.ndarray):
        return lookups.element(container, key)
    require(type(container) in (str, *CONTAINERS) and is_plain(key))
    found = really(operator.getitem, container, key)
    return made(found) if type(container) is list and type(key) is slice else found


def change_item(name: str, container: Any, key: Any, *value: Any) -> None:
    """`name` is `__setitem__` or `__delitem__`."""
    if isinstance(container, Symbolic):
        METHODS[container.kind, name](container, key, *value)
        return
    paths.change(container)
    key = scalars.concrete(key)
    require(type(container) in (list, dict) and is_plain(key) and type(key) is not slice)
    really(getattr(container, name), key, *value)


def has_set(value: Any) -> bool:
    """The order of a set differs between processes."""
    return any(type(part) in (set, frozenset) and len(part) > 1 for part in parts_of(value))


def require_inert(value: Any, takes_functions: bool = False) -> None:
    """Printing or comparing any other object could run own code."""
    for part in parts_of(value):
        is_known = type(part) in CONTAINERS or isinstance(part, Symbolic | Exception) or is_plain(part)
        require(is_known or takes_functions and callable(part))


def quoted(write: Callable[..., str], *values: Any) -> Any:
    """A text that is made from values. If it quotes the request, it can only go to a log or an error."""
    if all(is_plain(value) or scalars.has_few_values(value) for value in values) and not has_set(values):
        return really(write, *map(scalars.concrete, values))
    require_inert(values)

    def stand_in(value: Any, turn: int) -> Any:
        if type(value) is tuple:
            return tuple(stand_in(inner, turn) for inner in value)
        if isinstance(value, Cell):
            examples = examples_of(value)
            return examples[turn % len(examples)]
        return value if is_plain(value) else 1 if value is COUNT or value is POSITION else object()

    # A format that fails for some values stops the trace here.
    for turn in range(len(SCALARS)):
        write(*stand_in(values, turn))
    return QUOTATION


def examples_of(cell: Cell) -> list[Any]:
    """A value of each type that the cell may have."""
    gaps = [one for one in graph.values_of(cell.node) if graph.is_gap_value(one)] if cell.is_text else []
    return gaps + [kind("nan") if issubclass(kind, float | numpy.floating) else kind() for kind in cell.types]
