"""The operations of numpy and pandas that treat each element by itself."""

import functools
import math
import operator
from collections.abc import Callable
from dataclasses import replace
from types import NoneType
from typing import Any

import numpy
import pandas

from . import graph, paths, scalars
from .cells import (
    BOOLEANS,
    INTEGERS,
    NUMBERS,
    Cell,
    Table,
    as_column,
    cell_of,
    flag,
    is_plain,
    is_scalar,
    kind_of,
    one_of,
    require,
)
from .graph import FALSE, Node, compute, negation, where
from .listed import function, method
from .row_loops import iterate
from .scalars import binary, compare, numeric
from .tables import array, as_array, overwrite, require_own_row

PANDAS = "series frame"
TABLES = "series frame array"
# The types of columns that no operation narrows.
WIDE = {numpy.bool_, numpy.int64, numpy.float64, object, NoneType}


def each_cell(operation: Callable[..., Cell], *operands: Any) -> Any:
    """Broadcasts scalars, and constants that have a value for each column."""
    tables = [one for one in operands if isinstance(one, Table)]
    if not tables:
        return operation(*map(cell_of, operands))
    first = max(tables, key=lambda table: (table.kind != "array", len(table.columns)))
    require_own_row(first)
    width = len(first.columns)
    paths.count_work(width)

    def cells_of(operand: Any) -> list[Cell]:
        if isinstance(operand, Table):
            require((operand.rows, operand.ndim) == (first.rows, first.ndim), paths.OTHER_ROWS)
            require(operand.kind in TABLES.split() and (operand.kind != "frame" or operand.labels == first.labels))
            return operand.cells * (width if len(operand.columns) == 1 else 1)
        if type(operand) in (numpy.ndarray, pandas.Series):
            require(operand.shape == (width,) and (first.ndim == 2 or first.rows == "none"), paths.OTHER_ROWS)
            require(type(operand) is numpy.ndarray or list(operand.index) == first.labels)
            require(operand.dtype.type in NUMBERS and isinstance(operand.dtype, numpy.dtype))
            require(first.kind == "array" or all(cell.types <= WIDE for cell in first.cells))
            return list(map(as_column, numpy.asarray(operand)))
        if first.kind != "array" and not cell_of(operand).types <= {bool, int, float, str, NoneType}:
            # Some operations of pandas take a number of numpy for one of Python, which changes narrow results.
            require(all(cell.is_text or cell.types <= WIDE for cell in first.cells))
            require(cell_of(operand).is_text or cell_of(operand).types <= WIDE | {bool, int, float})
        return [cell_of(operand)] * width

    cells = [operation(*row).copy(is_column=True) for row in zip(*map(cells_of, operands), strict=True)]
    has_one_name = all(table.labels == first.labels for table in tables if table.kind == "series")
    return paths.made(replace(first, columns=cells, labels=first.labels if has_one_name else [None]))


def of_numpy(operation: Callable[..., Cell], arity: int) -> Callable[..., Any]:
    def call(*operands: Any) -> Any:
        require(len(operands) == arity)
        return each_cell(
            operation, *(array(one) if type(one) is list or kind_of(one) == "list" else one for one in operands)
        )

    return call


def operate(op: str, left: Any, right: Any) -> Any:
    return each_cell(functools.partial(binary, op), left, right)


def operate_on_table(op: str, left: Any, right: Any, /) -> Any:
    require(isinstance(left, Table) or isinstance(right, Table))
    return operate(op, left, right)


def numpy_flag(test: Callable[[Cell], Node], cell: Cell) -> Cell:
    return replace(flag(test(numeric(cell)), True), is_column=cell.is_column)


def numpy_choice(condition: Node, yes: Cell, no: Cell) -> Cell:
    node = where(condition, yes.node, no.node)
    if yes.is_text or no.is_text:
        # Unless one side has objects, numpy writes a missing value as a word.
        require(all(float not in cell.types for cell in (yes, no) if cell.is_text))
        has_objects = any(cell.is_column and str in cell.types or cell.types == {NoneType} for cell in (yes, no))
        require(has_objects or all(cell.is_text and graph.is_gap(cell.node) is FALSE for cell in (yes, no)))
        return one_of(node, (yes, no)).copy(types=frozenset([str if has_objects else numpy.str_]), is_column=True)
    types = scalars.result_types(functools.partial(numpy.where, [True]), numeric(yes, True), numeric(no, True))
    return scalars.limited(replace(scalars.result(node, types, max(yes.bound, no.bound)), is_column=True))


def pandas_choice(condition: Node, other: Cell, own: Cell, is_in_place: bool = False) -> Cell:
    """Replaces some values of a column. pandas widens its type only if a row needs that, and never in place."""
    require(own.categories is None and other.categories is None, "changes values of a categorical column")
    require(NoneType not in other.types)
    if condition is FALSE:
        return own
    joined = one_of(where(condition, other.node, own.node), (own, as_column(other)))
    if joined.is_text:
        require(own.is_text and not (is_in_place and float in own.types))
        return as_column(joined)
    is_constant = other.node.op == "constant" and not other.is_column and not other.types & BOOLEANS
    if own.types & INTEGERS and not other.types <= INTEGERS | BOOLEANS:
        # pandas stores a float without a fraction as an integer, which can then overflow.
        joined = replace(joined, bound=max(joined.bound, abs(other.node.data) if is_constant else math.inf))
    if is_constant and all(kind in NUMBERS - BOOLEANS and holds(kind, other.node.data) for kind in own.types):
        return replace(joined, types=own.types)
    require(joined.types <= WIDE or len(joined.types) == 1)
    if own.types == {numpy.float64} and joined.types <= {numpy.int64, numpy.float64}:
        return replace(joined, types=own.types, bound=0)
    require(not is_in_place or len(joined.types) == 1, "writes values into a column whose type may not hold them")
    return as_column(joined)


def holds(kind: Any, number: float) -> bool:
    return repr(float(numpy.array(number).astype(kind))) == repr(number)


def mask_of(cell: Cell) -> Node:
    require(numeric(cell).types <= BOOLEANS)
    return cell.node


@function(numpy.where)
def numpy_where(condition: Any, yes: Any, no: Any, /) -> Any:
    require(isinstance(condition, Table))
    operands = (as_array(one) if isinstance(one, Table) else one for one in (condition, yes, no))
    return each_cell(lambda test, *sides: numpy_choice(scalars.is_true(test), *sides), *operands)


@function(numpy.select)
def numpy_select(condlist: Any, choicelist: Any, default: Any = 0) -> Any:
    for condition, choice in reversed(list(zip(iterate(condlist), iterate(choicelist), strict=True))):
        require(not isinstance(choice, Table) or all(cell.is_text or cell.types <= WIDE for cell in choice.cells))
        default = numpy_where(each_cell(lambda cell: flag(mask_of(cell)), condition), choice, default)
        require(all(cell.is_text or cell.types <= WIDE for cell in default.cells))
    return default


@method(PANDAS, "mask")
def mask(table: Table, cond: Any, other: Any = math.nan) -> Any:
    require(isinstance(cond, Table) and (isinstance(other, Table) or is_scalar(other)))
    masked = each_cell(lambda own, test, new: pandas_choice(mask_of(test), new, own), table, cond, other)
    masked.labels = table.labels
    return masked


@method(PANDAS, "where")
def pandas_where(table: Table, cond: Any, other: Any = math.nan) -> Any:
    return mask(table, each_cell(scalars.invert, cond), other)


def by_column(table: Table, setting: Any, operation: Callable[[Cell, Any], Cell], inplace: bool = False) -> Any:
    """For the methods that take one setting, or a dict with a setting for some columns of a frame."""
    require_own_row(table)
    if table.kind == "frame" and type(setting) is dict:
        pairs = zip(table.labels, table.cells, strict=True)
        cells = [operation(cell, setting[label]) if label in setting else cell for label, cell in pairs]
    else:
        cells = [operation(cell, setting) for cell in table.cells]
    if not inplace:
        return paths.made(replace(table, columns=[cell.copy() for cell in cells]))
    require(table.kind == "frame", "changes a single column with `inplace=True`, which pandas 3 ignores")
    overwrite(table, dict(enumerate(cells)))
    return None if pandas.__version__.startswith("2.") else table


@method(PANDAS, "fillna")
def fillna(table: Table, value: Any, *, inplace: bool = False) -> Any:
    def filled(cell: Cell, fill: Any) -> Cell:
        is_aligned = kind_of(fill) == table.kind == "series" and fill.rows == table.rows
        fill = fill.cell() if is_aligned else cell_of(fill)
        # A column that has a missing value is not one of integers.
        integers = cell.types & INTEGERS if numpy.float64 in cell.types else frozenset()
        chosen = pandas_choice(scalars.is_missing(cell), fill, replace(cell, types=cell.types - integers), inplace)
        return replace(chosen, types=chosen.types | integers, bound=max(cell.bound, chosen.bound))

    return by_column(table, value.to_dict() if type(value) is pandas.Series else value, filled, inplace)


@method(TABLES, "astype")
def astype(table: Table, dtype: Any) -> Any:
    require(is_plain(dtype) and (type(dtype) is not dict or set(dtype) <= set(table.labels)))
    return by_column(table, dtype, functools.partial(converted, is_of_pandas=table.kind != "array"))


def converted(cell: Cell, dtype: Any, is_of_pandas: bool) -> Cell:
    require(dtype != "category", "infers categories from the rows of a request")
    kind = numpy.dtype(dtype).type
    # A missing category would stay missing among booleans.
    require(cell.categories is None or kind is not numpy.bool_)
    cell = replace(cell, categories=None)
    if kind is numpy.object_:
        require(numpy.float32 not in cell.types)
        return replace(cell, types=frozenset([str]) if cell.is_text else cell.types | {object})
    if kind is numpy.str_:
        require(cell.is_text and is_of_pandas and dtype in (str, "str"), "makes a text from a number")

        def word(value: Any) -> Node:
            return graph.constant(pandas.Series([value if value is None else math.nan], dtype=object).astype(str)[0])

        return Cell(
            where(graph.is_gap(cell.node), graph.select(cell.node, (), word), cell.node), frozenset([str]), 0, True
        )
    require(kind in NUMBERS)
    require(not cell.is_text, "converts a text to a number")
    if kind is numpy.bool_:
        return flag(scalars.is_true(cell), True)
    if kind not in INTEGERS:
        return scalars.to_float(cell, kind)
    require(NoneType not in cell.types or graph.is_gap(cell.node) is FALSE)
    if not cell.types <= INTEGERS | BOOLEANS:
        if object in cell.types:
            # Infinity raises another error among objects.
            paths.limit(scalars.is_infinite(cell.node))
        if numpy.dtype(kind).kind == "u":
            paths.limit(compute("less", cell.node, 0))
        is_bad = negation(scalars.is_finite(cell.node))
        paths.fail_if(is_bad, pandas.errors.IntCastingNaNError()) if is_of_pandas else paths.limit(is_bad)
    return scalars.to_integer("trunc", cell, kind)


@function(numpy.array, numpy.asarray)
@method(PANDAS, "to_numpy")
def to_numpy(values: Any, /, dtype: Any = None) -> Any:
    table = array(values)
    if dtype is None:
        return table
    require(numpy.dtype(dtype).kind == "f")
    pairs = zip(table.cells, astype(table, dtype).cells, strict=True)
    return paths.made(replace(table, columns=[replace(new, memory=old.memory) for old, new in pairs]))


@function(pandas.to_numeric)
def to_numeric(arg: Any, errors: str = "raise") -> Any:
    require(kind_of(arg) == "series" and errors in ("raise", "coerce"))
    require(not arg.cell().is_text, "converts a text to a number")
    return replace(arg, columns=[numeric(arg.cell())])


@function(pandas.isna, pandas.isnull)
@method(PANDAS, "isna", "isnull")
def isna(values: Any, /) -> Any:
    return each_cell(lambda cell: flag(scalars.is_missing(cell), cell.is_column), values)


@function(pandas.notna, pandas.notnull)
@method(PANDAS, "notna", "notnull")
def notna(values: Any, /) -> Any:
    return each_cell(lambda cell: cell.copy(node=negation(cell.node)), isna(values))


@method(PANDAS, "isin")
def isin(table: Table, values: Any) -> Any:
    require(is_plain(values) and type(values) is not str)
    require(table.kind == "series" or type(values) in (list, tuple, set))
    keys = sorted(values, key=repr)
    return each_cell(lambda cell: flag(scalars.is_among(cell, keys), True), table)


@method("series", "between")
def between(table: Table, left: Any, right: Any, inclusive: str = "both") -> Any:
    require(inclusive in ("both", "left", "right", "neither"))
    above = operate("greater_equal" if inclusive in ("both", "left") else "greater", table, left)
    return operate("and", above, operate("less_equal" if inclusive in ("both", "right") else "less", table, right))


def extreme(op: str, first: Cell, second: Cell) -> Cell:
    """As `numpy.maximum` and `numpy.minimum`, which keep NaN."""
    types = scalars.result_types(numpy.maximum, numeric(first), numeric(second))
    node = where(graph.either(compare(op, first, second).node, scalars.is_missing(first)), first.node, second.node)
    return scalars.result(node, types, max(first.bound, second.bound), first, second)


@method(PANDAS, "clip")
def pandas_clip(table: Table, lower: Any = None, upper: Any = None) -> Any:
    bounds = {op: bound for op, bound in (("less", lower), ("greater", upper)) if bound is not None}
    require(bounds and all(type(bound) in NUMBERS for bound in bounds.values()) and (len(bounds) < 2 or lower <= upper))
    # Without any bound but NaN, pandas 2 returns the table itself.
    require(not any(map(math.isnan, bounds.values())))
    require(not any(numeric(cell).types & BOOLEANS for cell in table.cells))
    for op, bound in bounds.items():
        table = mask(table, operate(op, table, bound), bound)
    return table


@function(numpy.clip)
def numpy_clip(values: Any, /, a_min: Any, a_max: Any) -> Any:
    if kind_of(values) in ("series", "frame"):
        return pandas_clip(values, a_min, a_max)
    require(a_min is not None or a_max is not None)
    for op, bound in (("greater_equal", a_min), ("less_equal", a_max)):
        if bound is not None:
            require(type(bound) in (int, float, numpy.float64, numpy.int64, numpy.ndarray))
            values = each_cell(functools.partial(extreme, op), values, bound)
    return values


@function(numpy.round, numpy.around)
@method(TABLES, "round")
def numpy_round(values: Any, /, decimals: int = 0) -> Any:
    return each_cell(lambda cell: scalars.round_to(cell, decimals), values)


@function(abs)
@method(PANDAS, "abs")
def absolute(values: Any, /) -> Any:
    return each_cell(functools.partial(scalars.unary, "abs", abs), values)


@function(numpy.nan_to_num)
def nan_to_num(values: Any, /, *, nan: float = 0.0, posinf: Any = None, neginf: Any = None) -> Any:
    def finite(cell: Cell) -> Cell:
        require(numeric(cell).types <= WIDE and math.isfinite(nan))
        node = where(scalars.is_missing(cell), graph.constant(nan), cell.node)
        for number in (math.inf, -math.inf):
            new = numpy.nan_to_num(number, posinf=posinf, neginf=neginf)
            node = where(compute("equal", cell.node, number), graph.constant(new), node)
        return replace(cell, node=node)

    return each_cell(finite, array(values))


method("array", "clip")(lambda values, min=None, max=None: numpy_clip(values, min, max))
function(numpy.square)(lambda values, /: operate_on_table("power", values, 2))
function(numpy.maximum)(of_numpy(functools.partial(extreme, "greater_equal"), 2))
function(numpy.minimum)(of_numpy(functools.partial(extreme, "less_equal"), 2))
function(numpy.isnan)(of_numpy(functools.partial(numpy_flag, scalars.is_missing), 1))
function(numpy.isinf)(of_numpy(functools.partial(numpy_flag, lambda cell: scalars.is_infinite(cell.node)), 1))
function(numpy.isfinite)(of_numpy(functools.partial(numpy_flag, lambda cell: scalars.is_finite(cell.node)), 1))
function(numpy.logical_not)(of_numpy(scalars.invert, 1))
for name in {*graph.INEXACT, "abs", "sqrt", "floor", "ceil", "trunc", "rint"} - {"power"}:
    function(getattr(numpy, name))(of_numpy(functools.partial(scalars.unary, name, getattr(numpy, name)), 1))
for name in ("add", "subtract", "multiply", "divide", "mod", "logical_and", "logical_or"):
    function(getattr(numpy, name))(functools.partial(operate_on_table, name.removeprefix("logical_")))
for name, real in (scalars.ARITHMETIC | graph.COMPARISONS).items():
    aliases = {operator.truediv: ["div", name], operator.mul: [name], operator.sub: [name]}.get(real, [])
    method(PANDAS, real.__name__, *aliases)(functools.partial(operate_on_table, name))
