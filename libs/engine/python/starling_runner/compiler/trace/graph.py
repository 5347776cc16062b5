"""The graph of what own code computes for one row. Equal nodes are the same object.

Every number is a float64, and a condition is 0 or 1. A text is only ever chosen or looked up, so `select` can turn any
question about it into lookups on the inputs.
"""

import functools
import math
import operator
import weakref
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy

# The last bit of these depends on the library and the processor.
INEXACT = ("exp", "expm1", "log", "log1p", "log2", "log10", "sin", "cos", "power")
LAST_BIT = "rounds or matches a logarithm, a power, a sine or a projection, whose last bit would decide"
COMPARISONS = {
    "less": operator.lt,
    "less_equal": operator.le,
    "greater": operator.gt,
    "greater_equal": operator.ge,
    "equal": operator.eq,
    "not_equal": operator.ne,
}
OPERATIONS: dict[str, Callable[..., Any]] = {
    **{name: getattr(numpy, name) for name in (*INEXACT, "abs", "sqrt", "floor", "rint")},
    **{name: getattr(numpy, name) for name in ("add", "subtract", "multiply", "divide", "floor_divide", "mod")},
    **COMPARISONS,
    # `numpy.power` takes a square root for 0.5, which differs from the engine for negative infinity.
    "power": lambda base, exponent: numpy.float64(base) ** exponent,
    "round": lambda number, digits: round(number, int(digits)),
    "to_single": numpy.float32,
}
# Stands for every value that is not among the keys of a lookup.
OTHER = object()
# A missing text that is None or NaN, depending on the other rows.
ANY_GAP = object()


class Untraceable(Exception):
    """The text completes "it", as in "it calls `open`", and quotes no value of a row."""


@dataclass(frozen=True, eq=False, repr=False)
class Node:
    # One of OPERATIONS, or "constant", "where", "lookup", "number" or "text". The last two are the leaves.
    op: str
    operands: tuple["Node", ...]
    # The value of a constant, the Leaf of a leaf, or the Cases of a lookup.
    data: Any
    reads_score: bool
    is_inexact: bool


@dataclass(frozen=True)
class Leaf:
    """A column that the code gets from its caller, or from the call of a fitted object."""

    source: Any
    index: int
    is_score: bool = False
    gap: Any = math.nan


@dataclass(frozen=True)
class Cases:
    keys: tuple[Any, ...]
    # Constants: one for each key, one for a missing value, and one for all other values.
    results: tuple[Node, ...]

    @functools.cached_property
    def by_key(self) -> dict[Any, Node]:
        return dict(zip(self.keys, self.results, strict=False))

    def result(self, value: Any) -> Node:
        return self.results[-2] if is_gap_value(value) else self.by_key.get(value, self.results[-1])


NODES: weakref.WeakValueDictionary[Any, Node] = weakref.WeakValueDictionary()


def node_of(op: str, operands: tuple[Node, ...] = (), data: Any = None) -> Node:
    reads_score = any(one.reads_score for one in operands) or isinstance(data, Leaf) and data.is_score
    is_square = op == "power" and operands[1] is constant(2)
    is_inexact = op in INEXACT and not is_square or any(one.is_inexact for one in operands)
    node = Node(op, operands, data, reads_score, is_inexact and not reads_score and op not in COMPARISONS)
    return NODES.setdefault((op, operands, repr(data) if op == "constant" else data), node)


def constant(value: Any) -> Node:
    if value is not None and value is not ANY_GAP:
        value = str(value) if isinstance(value, str) else float(value)
    return node_of("constant", data=value)


FALSE = constant(0)
TRUE = constant(1)
NAN = constant(math.nan)


def is_gap_value(value: Any) -> bool:
    return value is None or value is ANY_GAP or isinstance(value, float | numpy.floating) and math.isnan(value)


def compute(op: str, *given: Node | float) -> Node:
    operands = tuple(one if isinstance(one, Node) else constant(one) for one in given)
    if all(one.op == "constant" for one in operands):
        return constant(OPERATIONS[op](*(math.nan if is_gap_value(one.data) else one.data for one in operands)))
    return operands[0] if op == operands[0].op == "to_single" else node_of(op, operands)


def where(condition: Node, yes: Node, no: Node) -> Node:
    if condition.op == "constant":
        return yes if condition.data else no
    if condition.op == "where" and condition.operands[1:] == (FALSE, TRUE):
        return where(condition.operands[0], no, yes)
    yes = TRUE if yes is condition else yes
    no = FALSE if no is condition else no
    if yes is no:
        return yes
    return condition if yes is TRUE and no is FALSE else node_of("where", (condition, yes, no))


def negation(condition: Node) -> Node:
    return where(condition, FALSE, TRUE)


def both(first: Node, second: Node) -> Node:
    return where(first, second, FALSE)


def either(first: Node, second: Node) -> Node:
    return where(first, TRUE, second)


def select(root: Node, keys: Iterable[Any], result: Callable[[Any], Node]) -> Node:
    """Applies a function that gives a constant, and that treats all values but `keys` and gaps as it treats OTHER."""
    keys = list(keys)

    def of_value(value: Any) -> Node:
        if value is ANY_GAP and result(None) is not result(math.nan):
            raise Untraceable("distinguishes None from NaN where pandas chooses between them by the other rows")
        return result(None if value is ANY_GAP else value)

    @functools.cache
    def visit(node: Node) -> Node:
        if node.op == "constant":
            return of_value(node.data)
        if node.op == "where":
            return where(node.operands[0], visit(node.operands[1]), visit(node.operands[2]))
        if node.op == "lookup":
            return lookup(node.operands[0], node.data.keys, map(visit, node.data.results))
        is_text = node.op == "text"
        own = dict.fromkeys(str(key) if is_text else float(key) for key in keys if isinstance(key, str) == is_text)
        return lookup(node, tuple(own), map(of_value, [*own, node.data.gap if is_text else math.nan, OTHER]))

    return visit(root)


def lookup(key: Node, keys: tuple[Any, ...], results: Iterable[Node]) -> Node:
    cases = Cases(keys, tuple(results))
    if len(set(cases.results)) == 1:
        return cases.results[0]
    if not keys and key.op != "text":
        return where(compute("not_equal", key, key), *cases.results)
    return node_of("lookup", (exact(key),), cases)


def exact(node: Node) -> Node:
    if node.is_inexact:
        raise Untraceable(LAST_BIT)
    return node


def is_gap(node: Node) -> Node:
    return select(node, (), lambda value: constant(is_gap_value(value)))


def values_of(node: Node) -> list[Any]:
    """All values that a node may have. The list has OTHER unless the node chooses among constants."""
    found = {}

    def note(value: Any) -> Node:
        found[repr(value)] = value
        return FALSE

    select(node, (), note)
    return list(found.values())


def substitution(known: Mapping[Node, Node]) -> Callable[[Node], Node]:
    """Returns a function that replaces nodes. With a constant for each leaf, it evaluates the graph."""

    @functools.cache
    def visit(node: Node) -> Node:
        if node in known or not node.operands:
            return known.get(node, node)
        operands = tuple(map(visit, node.operands))
        if operands == node.operands:
            return node
        if node.op == "lookup":
            return select(operands[0], node.data.keys, node.data.result)
        return where(*operands) if node.op == "where" else compute(node.op, *operands)

    return visit


def consequences(condition: Node, outcome: Node) -> dict[Node, Node]:
    """The conditions that are known once this one is TRUE or FALSE."""
    known = {condition: outcome}
    if condition.op == "where":
        inner, yes, no = condition.operands
        if yes is negation(outcome):
            known |= consequences(inner, FALSE) | consequences(no, outcome)
        elif no is negation(outcome):
            known |= consequences(inner, TRUE) | consequences(yes, outcome)
    return {node: value for node, value in known.items() if node.op != "constant"}
