"""Arithmetic, comparisons and conversions of cells.

The installed libraries give the type of each result, for every combination of types that the operands may have. An
operation is refused if the combinations disagree about its value or its errors.
"""

import itertools
import math
import operator
from collections.abc import Callable, Iterable
from dataclasses import replace
from types import NoneType
from typing import Any

import numpy

from . import graph, paths
from .cells import BOOLEANS, INTEGER_LIMIT, INTEGERS, NUMBERS, SCALARS, Cell, cell_of, flag, require
from .graph import FALSE, TRUE, Node, both, compute, constant, either, negation, where

ARITHMETIC: dict[str, Callable[..., Any]] = {
    "add": operator.add,
    "subtract": operator.sub,
    "multiply": operator.mul,
    "divide": operator.truediv,
    "floor_divide": operator.floordiv,
    "mod": operator.mod,
    "power": operator.pow,
}
LOGIC: dict[str, Callable[..., Any]] = {"and": operator.and_, "or": operator.or_, "xor": operator.xor}
DIGITS_MAX = 10


def numeric(cell: Cell, takes_objects: bool = False) -> Cell:
    require(not cell.is_text, "computes with a text")
    require(cell.categories is None and NoneType not in cell.types, "computes with categories or None")
    require(takes_objects or object not in cell.types, "computes with a column that a missing value turns into objects")
    return cell


def result_types(real: Callable[..., Any], *cells: Cell) -> frozenset[Any]:
    def stand_ins(cell: Cell) -> list[Any]:
        value = cell.node.data if cell.node.op == "constant" and len(cell.types) == 1 else 1
        return [numpy.ones(1, kind) if cell.is_column else kind(value) for kind in cell.types - {object}]

    results = itertools.starmap(real, itertools.product(*map(stand_ins, cells)))
    types = frozenset(one.dtype.type if isinstance(one, numpy.ndarray) else type(one) for one in results)
    require(types <= NUMBERS)
    return types | {object} if any(object in cell.types for cell in cells) else types


def rounding(types: frozenset[Any]) -> Callable[[Node], Node]:
    """Rounds an operand or a result of an operation that computes in these types."""
    if numpy.float32 not in types:
        return lambda node: node
    require(len(types) == 1, "computes in float32 for only some rows")
    return lambda node: compute("to_single", node)


def is_infinite(node: Node) -> Node:
    return compute("equal", compute("abs", node), math.inf)


def is_finite(node: Node) -> Node:
    return compute("less", compute("abs", node), math.inf)


def limited(cell: Cell) -> Cell:
    """Refuses the rows in which an integer has overflowed or lost digits."""
    ranges = [numpy.iinfo(kind) for kind in cell.types & INTEGERS]
    high = min([INTEGER_LIMIT - 1, *(one.max for one in ranges)])
    low = max([1 - INTEGER_LIMIT, *(one.min for one in ranges)])
    if not ranges or cell.bound <= min(high, -low):
        return cell
    is_outside = either(compute("less", cell.node, low), compute("greater", cell.node, high))
    paths.limit(both(is_outside, is_finite(cell.node)))
    return replace(cell, bound=min(cell.bound, max(high, -low)))


def result(node: Node, types: frozenset[Any], bound: float, *operands: Cell) -> Cell:
    is_whole = types & (INTEGERS | BOOLEANS)
    return Cell(rounding(types)(node), types, bound if is_whole else 0, any(cell.is_column for cell in operands))


def without_negative_zero(node: Node, types: frozenset[Any], *operands: Cell) -> Node:
    """Integers have no negative zero. A value that may be an integer or a float counts as an integer if it is whole."""
    if not types & INTEGERS:
        return node
    are_whole = TRUE
    for cell in operands:
        if len(operands) > 1 and not cell.types <= INTEGERS | BOOLEANS:
            are_whole = both(are_whole, compute("equal", compute("floor", cell.node), cell.node))
    return where(are_whole, compute("add", node, 0), node)


def python_fails_if(condition: Node, types: frozenset[Any], error: Exception) -> None:
    """Python's numbers raise errors where numpy's give NaN or infinity."""
    if condition is not FALSE and types & {int, float}:
        require(types <= {int, float}, "computes with a number that is Python's for some rows and numpy's for others")
        paths.fail_if(condition, error)


def binary(op: str, left: Cell, right: Cell) -> Cell:
    if op in graph.COMPARISONS:
        return compare(op, left, right)
    if op in LOGIC:
        require(numeric(left).types | numeric(right).types <= BOOLEANS)
        if_true = {"and": right.node, "or": TRUE, "xor": negation(right.node)}[op]
        node = where(left.node, if_true, FALSE if op == "and" else right.node)
        return result(node, result_types(LOGIC[op], left, right), 1, left, right)
    takes_objects = op in ("add", "subtract", "multiply") or op == "divide" and is_nonzero_constant(right)
    types = result_types(ARITHMETIC[op], numeric(left, takes_objects), numeric(right, takes_objects))
    require(op == "multiply" or not types & BOOLEANS)
    if op in ("divide", "floor_divide", "power") and (left.is_column or right.is_column):
        # pandas raises an error for two booleans, unlike numpy.
        require(not (left.types & BOOLEANS and right.types & BOOLEANS))
    if types & INTEGERS:
        left = limited(left)
        right = limited(right)
    if op == "power":
        return power(left, right, types)
    if op in ("floor_divide", "mod"):
        # For a zero, the integers of numpy give other results than its floats.
        require(numpy.float32 not in types and (is_nonzero_constant(right) or types <= {int, float}))
        graph.exact(compute("add", left.node, right.node))
    if op in ("divide", "floor_divide", "mod"):
        python_fails_if(compute("equal", right.node, 0), types, ZeroDivisionError())
    node = compute(op, *map(rounding(types), (left.node, right.node)))
    if op not in ("add", "subtract"):
        node = without_negative_zero(node, types, left, right)
    bounds = {"multiply": left.bound * right.bound, "floor_divide": left.bound, "mod": right.bound}
    return limited(result(node, types, bounds.get(op, left.bound + right.bound), left, right))


def is_nonzero_constant(cell: Cell) -> bool:
    return cell.node.op == "constant" and cell.node.data != 0


def power(base: Cell, exponent: Cell, types: frozenset[Any]) -> Cell:
    number = exponent.node.data if exponent.node.op == "constant" and not exponent.is_column else math.nan
    if base.is_column and number in (2, 0.5):
        # numpy has shortcuts for these.
        node = compute("multiply", base.node, base.node) if number == 2 else compute("sqrt", base.node)
    else:
        # Other powers may be complex, or fail only for integers.
        is_natural = number >= 0 and number % 1 == 0
        has_positive_base = base.node.op == "constant" and base.node.data > 0
        require(is_natural or types == {numpy.float64} or has_positive_base and types == {float})
        require(numpy.float32 not in types and (not math.isnan(number) or has_positive_base or not base.is_column))
        node = compute("power", base.node, exponent.node)
        overflows = both(is_infinite(node), both(is_finite(base.node), is_finite(exponent.node)))
        python_fails_if(overflows, types - INTEGERS, OverflowError())
    bound = float(numpy.power(float(base.bound), number))
    require(not types & INTEGERS or bound < math.inf)
    return limited(result(node, types, bound, base, exponent))


def compare(op: str, left: Cell, right: Cell) -> Cell:
    is_column = left.is_column or right.is_column
    if left.is_text or right.is_text or NoneType in left.types | right.types:
        if left.node.op == "constant":
            left, right = right, left
        require(op in ("equal", "not_equal") and right.node.op == "constant", "orders texts, or compares two of a row")
        require(not graph.is_gap_value(right.node.data))
        node = is_among(left, [right.node.data])
        found = flag(node if op == "equal" else negation(node), is_column)
        # A number of numpy may give its own boolean, for which `+` means `or`.
        is_of_numpy = (left.types | right.types) & (NUMBERS - {bool, int, float})
        return replace(found, types=found.types | {numpy.bool_}) if is_of_numpy else found
    common = result_types(operator.mul, numeric(left, True), numeric(right, True))
    if left.node.op != "constant" and right.node.op != "constant" and common & INTEGERS:
        limited(left)
        limited(right)
    if op in ("equal", "not_equal") and TRUE not in (is_infinite(left.node), is_infinite(right.node)):
        graph.exact(compute("add", left.node, right.node))
    node = compute(op, *map(rounding(common), (left.node, right.node)))
    return result(node, result_types(graph.COMPARISONS[op], left, right) - {object}, 1, left, right)


def keys_for(cell: Cell, keys: Iterable[Any]) -> list[Any]:
    """Refuses keys that Python, numpy and pandas do not all match by their exact value."""
    keys = list(keys)
    paths.count_work(len(keys))
    types = set(map(type, keys))
    require(types <= SCALARS and not any(map(graph.is_gap_value, keys)), "has a key that is missing or no plain value")
    require(all(isinstance(key, str) or abs(float(key)) < INTEGER_LIMIT for key in keys), "has a key beyond 2^53")
    require(numpy.float32 not in types | cell.types, "matches numbers of the type float32")
    if cell.is_column and (types | cell.types) & BOOLEANS:
        require(types | cell.types <= BOOLEANS | {object}, "matches booleans with other values")
    return keys


def is_among(cell: Cell, keys: Iterable[Any]) -> Node:
    known = dict.fromkeys(keys_for(cell, keys))
    return graph.select(cell.node, known, lambda value: constant(value in known))


def is_true(cell: Cell) -> Node:
    require(not (cell.is_column and NoneType in cell.types))
    if cell.is_text or NoneType in cell.types:
        return graph.select(cell.node, ["", 0], lambda value: constant(bool(value)))
    return cell.node if cell.types <= BOOLEANS else compute("not_equal", graph.exact(cell.node), 0)


def is_missing(cell: Cell) -> Node:
    return FALSE if cell.types <= INTEGERS | BOOLEANS else graph.is_gap(cell.node)


def invert(cell: Cell) -> Cell:
    require(numeric(cell).types == {numpy.bool_})
    return cell.copy(node=negation(cell.node))


def negative(cell: Cell) -> Cell:
    types = result_types(operator.neg, numeric(cell))
    return limited(result(without_negative_zero(compute("multiply", cell.node, -1), types), types, cell.bound, cell))


def rounded_to_integer(name: str, node: Node) -> Node:
    graph.exact(node)
    ceiling = compute("multiply", compute("floor", compute("multiply", node, -1)), -1)
    if name == "trunc":
        return where(compute("less", node, 0), ceiling, compute("floor", node))
    return ceiling if name == "ceil" else compute(name, node)


def unary(name: str, real: Callable[[Any], Any], cell: Cell) -> Cell:
    """A function that raises no error."""
    types = result_types(real, numeric(cell))
    if name in graph.INEXACT and numpy.float32 in types:
        require(name in ("exp", "expm1") and cell.node.reads_score, f"computes `{name}` in float32")
    is_rounding = name in ("floor", "ceil", "trunc", "rint")
    node = rounded_to_integer(name, cell.node) if is_rounding else compute(name, cell.node)
    return limited(result(node, types, cell.bound, cell))


def of_math(name: str, cell: Cell) -> Cell:
    given = numeric(cell).node
    node = compute(name, given)
    paths.fail_if(both(graph.is_gap(node), negation(graph.is_gap(given))), ValueError())
    paths.fail_if(both(is_infinite(node), is_finite(given)), OverflowError() if "exp" in name else ValueError())
    return Cell(node, frozenset([float]))


def to_integer(name: str, cell: Cell, kind: Any = int) -> Cell:
    """The caller has dealt with NaN and infinity."""
    if cell.types <= INTEGERS | BOOLEANS | {object}:
        return limited(cell.copy(types=frozenset([kind])))
    node = compute("add", rounded_to_integer(name, cell.node), 0)
    return limited(Cell(node, frozenset([kind]), math.inf, cell.is_column))


def to_python_integer(name: str, cell: Cell) -> Cell:
    if not numeric(cell).types <= INTEGERS | BOOLEANS:
        paths.fail_if(graph.is_gap(cell.node), ValueError())
        paths.fail_if(is_infinite(cell.node), OverflowError())
    return to_integer(name, cell)


def to_float(cell: Cell, kind: Any = float) -> Cell:
    require(not cell.is_text, "converts a text to a number")
    require(cell.is_column or NoneType not in cell.types)
    node = compute("multiply", cell.node, 1) if NoneType in cell.types else cell.node
    return result(node, frozenset([kind]), 0, cell)


def round_to(cell: Cell, digits: Any, real: Callable[..., Any] = numpy.round) -> Cell:
    """Python rounds the exact decimal value, and numpy scales the number first."""
    require(type(digits) is int and 0 <= digits <= DIGITS_MAX and not numeric(cell).types & BOOLEANS)
    types = result_types(real, cell, cell_of(digits))
    floats = types - INTEGERS
    require(len(floats) <= 1, "rounds a number that is Python's for some rows and numpy's for others")
    node = graph.exact(cell.node)
    if floats == {float}:
        node = compute("round", node, digits)
    elif floats:
        narrow = rounding(types)
        node = compute("divide", compute("rint", narrow(compute("multiply", node, 10**digits))), 10**digits)
    return result(node, types, cell.bound, cell)


def concrete(value: Any) -> Any:
    """Forks for each value of a cell that chooses among constants."""
    if not isinstance(value, Cell):
        return value
    require(has_few_values(value))
    *others, last = graph.values_of(value.node)
    found = next((one for one in others if paths.decide(is_among(value, [one]))), last)
    return next(iter(value.types))(found)


def has_few_values(value: Any) -> bool:
    if not isinstance(value, Cell) or len(value.types) > 1:
        return False
    values = graph.values_of(value.node)
    return len(values) <= paths.PATHS_MAX and not any(map(graph.is_gap_value, values))
