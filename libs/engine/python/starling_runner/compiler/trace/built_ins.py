"""Python's built-in functions, and those of `math`, for values of a request."""

import copy
import functools
import math
from collections.abc import Callable
from typing import Any

import numpy
import pandas

from . import across, elementwise, graph, moves, operators, paths, scalars
from .cells import (
    BOOLEANS,
    CONTAINERS,
    COUNT,
    INDEX,
    INTEGERS,
    Cell,
    Each,
    Symbolic,
    Table,
    as_scalar,
    cell_of,
    flag,
    is_plain,
    is_scalar,
    kind_of,
    one_of,
    require,
)
from .listed import function, method
from .paths import made
from .row_loops import consume, for_each, item_of, iterate, list_of, over_rows, stream
from .tables import unanimous

CLASSES = {
    "frame": pandas.DataFrame,
    "series": pandas.Series,
    "row": pandas.Series,
    "array": numpy.ndarray,
    "list": list,
}


@function(len)
def length(value: Any, /) -> Any:
    if kind_of(value) in ("list", "range"):
        return COUNT
    if kind_of(value) in ("frame", "series", "array"):
        return moves.shape_of(value)[0]
    require(type(value) in CONTAINERS)
    return len(value)


@function(range)
def row_range(stop: Any, /) -> Each:
    require(stop is COUNT)
    return INDEX


@function(list)
def new_list(values: Any = (), /) -> Any:
    each = over_rows(values)
    return made(list(iterate(values))) if each is None else list_of(for_each(each))


@function(dict)
def new_dict(pairs: Any = (), /, **more: Any) -> dict[Any, Any]:
    require(not isinstance(pairs, Table) and not hasattr(pairs, "shape"))
    pairs = pairs.of if kind_of(pairs) == "row" else pairs
    entries = pairs.items() if type(pairs) is dict else [tuple(iterate(pair)) for pair in iterate(pairs)]
    require(all(is_plain(key) for key, _ in entries))
    return made(dict(entries, **more))


@function(zip)
def zipped(*values: Any, strict: bool = False) -> Any:
    sources = [consume(each) for each in map(over_rows, values) if each is not None]
    if not sources:
        return stream(zip(*map(iterate, values), strict=strict))
    require(len(sources) == len(values), operators.ROW_COUNT)
    return made(Each(lambda: tuple(map(item_of, sources)), "iterator"))


@function(enumerate)
def enumerated(values: Any, /, start: int = 0) -> Any:
    if over_rows(values) is None:
        return stream(enumerate(iterate(values), start))
    require(start == 0, operators.ROW_COUNT)
    return zipped(INDEX, values)


@function(map)
def mapped(func: Any, /, *values: Any) -> Any:
    items = zipped(*values)
    if isinstance(items, Each):
        return made(Each(lambda: paths.current().call(func, *items.item()), "iterator"))
    return stream(paths.current().call(func, *item) for item in items.of)


def any_or_all(real: Callable[[Any], bool], values: Any, /) -> Any:
    each = over_rows(values)
    if each is None:
        return real(map(operators.truth, iterate(values)))
    effects = paths.current().scopes[-1].effects
    count = len(effects)
    # It stops at the first row that decides, so a row must neither fail nor change anything.
    consume(each)
    found = for_each(list_of(None), lambda _: paths.explore(lambda: to_boolean(item_of(each))))
    require(len(effects) == count, paths.OTHER_ROWS)
    return across.of_all_rows(real.__name__, cell_of(found).node)


def outermost(op: str, *values: Any) -> Any:
    """`max` and `min` keep the earlier value unless the later one beats it, which NaN never does."""
    best, *others = iterate(values[0]) if len(values) == 1 else values
    for value in others:
        wins = cell_of(operators.binary(op, value, best)).node
        if wins.op == "constant":
            best = value if wins.data else best
        else:
            best = one_of(graph.where(wins, cell_of(value).node, cell_of(best).node), map(cell_of, (value, best)))
    return best


@function(sum)
def total(values: Any, /, start: Any = 0) -> Any:
    terms = [start, *iterate(values)]
    if is_plain(terms):
        return sum(terms[1:], start)
    are_exact = all(isinstance(term, Table) or cell_of(term).types <= INTEGERS | BOOLEANS for term in terms)
    require(are_exact, "calls `sum` on floats, which each version of Python adds in its own way")
    return functools.reduce(functools.partial(operators.binary, "add"), terms)


@function(round)
def rounded(number: Any, ndigits: Any = None) -> Any:
    if kind_of(number) in ("series", "frame"):
        return elementwise.numpy_round(number, ndigits or 0)
    cell = cell_of(number)
    return scalars.to_python_integer("rint", cell) if ndigits is None else scalars.round_to(cell, ndigits, round)


@function(bool)
def to_boolean(value: Any, /) -> Any:
    return flag(scalars.is_true(value)) if isinstance(value, Cell) else operators.truth(value)


@function(str)
def to_text(value: Any, /) -> Any:
    if not (isinstance(value, Cell) and value.is_text):
        return operators.quoted(str, value)
    word = graph.select(value.node, (), lambda gap: graph.constant("None" if gap is None else "nan"))
    return Cell(graph.where(graph.is_gap(value.node), word, value.node), frozenset([str]))


@function(isinstance)
def is_instance(value: Any, classes: Any, /) -> Any:
    require(
        all(
            type(one).__module__ in ("builtins", "abc", "types", "typing")
            for one in (classes if type(classes) is tuple else [classes])
        )
    )
    if not isinstance(value, Cell):
        return issubclass(CLASSES[value.kind] if isinstance(value, Symbolic) else type(value), classes)
    usual = unanimous(issubclass(kind, classes) for kind in value.types)
    if not value.is_text:
        return usual
    return flag(
        graph.select(
            value.node, (), lambda one: graph.constant(isinstance(one, classes) if graph.is_gap_value(one) else usual)
        )
    )


@function(copy.deepcopy)
def deep_copy(value: Any, /) -> Any:
    if isinstance(value, Table):
        return moves.copy(value)
    require(type(value) in (list, dict) and all(map(is_scalar, value.values() if type(value) is dict else value)))
    return made(value.copy())


def numpy_scalar(cell: Cell) -> Cell:
    require(all(issubclass(kind, numpy.generic) for kind in cell.types))
    return cell


def of_cell(operation: Callable[..., Cell], *first: Any) -> Callable[[Any], Cell]:
    return lambda value, /: operation(*first, cell_of(value))


def math_test(test: Callable[[graph.Node], graph.Node], cell: Cell) -> Cell:
    return flag(test(scalars.numeric(cell).node))


function(any)(functools.partial(any_or_all, any))
function(all)(functools.partial(any_or_all, all))
function(max)(functools.partial(outermost, "greater"))
function(min)(functools.partial(outermost, "less"))
function(tuple)(lambda values, /: tuple(iterate(values)))
function(repr)(lambda value, /: operators.quoted(repr, value))
function(float)(of_cell(scalars.to_float))
function(int)(of_cell(scalars.to_python_integer, "trunc"))
function(math.floor)(of_cell(scalars.to_python_integer, "floor"))
function(math.ceil)(of_cell(scalars.to_python_integer, "ceil"))
function(math.isnan)(of_cell(math_test, graph.is_gap))
function(math.isinf)(of_cell(math_test, scalars.is_infinite))
function(math.isfinite)(of_cell(math_test, scalars.is_finite))
for name in {*graph.INEXACT, "sqrt"} - {"power"}:
    function(getattr(math, name))(of_cell(scalars.of_math, name))
method("cell", "item")(lambda cell: as_scalar(numpy_scalar(cell), True))
method("cell", "round")(lambda cell, decimals=0: scalars.round_to(numpy_scalar(cell), decimals))
