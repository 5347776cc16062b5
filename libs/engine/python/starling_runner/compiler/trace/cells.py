"""The values that depend on a request. They all describe one row, and none gives access to another row."""

import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from types import NoneType
from typing import Any, NoReturn

import numpy
import pandas

from . import graph
from .graph import Node, Untraceable

# A float64 holds every integer below this.
INTEGER_LIMIT = 2.0**53
BOOLEANS = {bool, numpy.bool_}
INTEGERS = {int, *(numpy.dtype(code).type for code in "bhilqBHI")}
NUMBERS = BOOLEANS | INTEGERS | {float, numpy.float32, numpy.float64}
TEXTS = {str, numpy.str_}
SCALARS = NUMBERS | TEXTS | {NoneType}
INFERS_STRINGS = pandas.Series(["a"]).dtype != object


def require(condition: object, reason: str = "") -> None:
    """Without a reason, the refusal names the operation that is being traced."""
    if not condition:
        raise Untraceable(reason)


class Symbolic:
    """Stops the trace if real code tries to read it."""

    kind = ""

    def escape(self, *_: Any, **__: Any) -> NoReturn:
        raise Untraceable("")

    __bool__ = __eq__ = __hash__ = __iter__ = __len__ = __index__ = __float__ = __array__ = escape
    __lt__ = __le__ = __gt__ = __ge__ = __repr__ = __format__ = escape


@dataclass
class Memory:
    """Columns that may be views of each other share this. pandas 2 and 3 disagree about their values after a write."""

    is_overwritten: bool = False
    # pandas 3 hands out its arrays as read-only.
    is_of_pandas: bool = False


@dataclass(frozen=True, eq=False, repr=False)
class Cell(Symbolic):
    """A single value, or the row's value in a column."""

    node: Node
    # Every type that it may have, since branches and other rows decide that. For a column of numbers, `object` means
    # that it may hold objects. For a column of texts, `float` means that it is one of floats if all texts are missing.
    types: frozenset[Any]
    # The largest magnitude that it has as an integer.
    bound: float = 0
    is_column: bool = False
    # The type of a categorical column.
    categories: Any = None
    memory: Memory = field(default_factory=Memory)
    kind = "cell"

    @property
    def is_text(self) -> bool:
        return bool(self.types & TEXTS)

    def copy(self, **changes: Any) -> "Cell":
        return replace(self, memory=Memory(), **changes)


@dataclass(eq=False, repr=False)
class Table(Symbolic):
    """A "frame", a "series", an "array" or a "sparse" matrix. Those of pandas have the default index."""

    kind: str = field()
    columns: list[Cell]
    # The names of a frame's columns, or the name of a series.
    labels: list[Any]
    # "all" rows of the request, or just "one". An array with "none" is one row of a matrix.
    rows: str
    ndim: int

    @property
    def cells(self) -> list[Cell]:
        return [self.cell(index) for index in range(len(self.columns))]

    def cell(self, index: int = 0) -> Cell:
        cell = self.columns[index]
        require(not cell.memory.is_overwritten, "reads a column that it has changed through another variable")
        return cell


@dataclass(eq=False, repr=False)
class Each(Symbolic):
    """A "list", a "range" or an "iterator" with an item for each row. `item` may only run inside a loop over the rows."""

    item: Callable[[], Any]
    kind: str = "list"
    # Whether the items are dicts that nothing else refers to yet.
    is_fresh: bool = False


@dataclass(eq=False, repr=False)
class Special(Symbolic):
    """A value that only supports the operations that are listed for its kind."""

    kind: str = field()
    of: Any = None


# The number of rows, the position of the current row, the index of a table, and a text that quotes the request.
COUNT = Special("count")
POSITION = Special("position")
INDEX = Each(lambda: POSITION, "range")
QUOTATION = Special("quotation")


def kind_of(value: Any) -> str:
    return value.kind if isinstance(value, Symbolic) else ""


def is_scalar(value: Any) -> bool:
    return isinstance(value, Cell) or type(value) in SCALARS


def cell_of(value: Any) -> Cell:
    if isinstance(value, Cell):
        return value
    require(value is not COUNT and value is not POSITION, "depends on the number or the order of the rows")
    require(value is not QUOTATION, "makes a text from a value of the row")
    require(type(value) in SCALARS)
    bound = abs(int(value)) if type(value) in INTEGERS | BOOLEANS else 0
    require(bound < INTEGER_LIMIT, "has an integer beyond 2^53")
    return Cell(graph.constant(value), frozenset([type(value)]), bound)


def flag(node: Node, is_column: bool = False) -> Cell:
    return Cell(node, frozenset([numpy.bool_ if is_column else bool]), 1, is_column)


def one_of(node: Node, cells: Iterable[Cell]) -> Cell:
    """A cell that has the value and the type of one of these."""
    cells = list(cells)
    if any(cell.is_text for cell in cells):
        others = (cell for cell in cells if not cell.is_text)
        require(all(graph.is_gap(cell.node) is graph.TRUE for cell in others), "mixes texts and numbers")
        cells = [cell for cell in cells if cell.is_text]
    require(all(cell.categories is cells[0].categories for cell in cells))
    types = frozenset(kind for cell in cells for kind in cell.types)
    return cells[0].copy(node=node, types=types, bound=max(cell.bound for cell in cells))


def with_inferred_gaps(cell: Cell) -> Cell:
    """pandas may turn None into NaN when it infers a type."""
    gaps = [value for value in graph.values_of(cell.node) if graph.is_gap_value(value)] if cell.is_text else []
    if None in gaps and (INFERS_STRINGS or len(gaps) > 1):
        return replace(cell, node=graph.where(graph.is_gap(cell.node), graph.constant(graph.ANY_GAP), cell.node))
    return cell


def as_column(value: Any) -> Cell:
    """The column that pandas infers from such values."""
    cell = with_inferred_gaps(cell_of(value))
    types: set[Any]
    if cell.is_text:
        types = {str} if graph.is_gap(cell.node) is graph.FALSE else {str, float}
    else:
        types = {numpy.dtype(kind).type for kind in cell.types & NUMBERS}
        if NoneType in cell.types:
            types |= {NoneType, object, numpy.float64}
        if object in cell.types or numpy.bool_ in types and len(types) > 1:
            types.add(object)
    return cell.copy(types=frozenset(types), is_column=True)


def as_scalar(cell: Cell, is_python: bool) -> Cell:
    """An element of a column. Some operations give numbers of Python, and others those of numpy."""
    require(NoneType not in cell.types, "reads a column of numbers that may have None")
    require(cell.categories is None or cell.is_text)
    if cell.is_text:
        return Cell(cell.node, frozenset([str]) if is_python else cell.types & TEXTS)
    of_python = {type(kind(0).item()) for kind in cell.types - {object}}
    types = set(of_python if is_python else cell.types - {object})
    return Cell(cell.node, frozenset(types | of_python | {float} if object in cell.types else types), cell.bound)


def bound_of(dtype: Any) -> float:
    return {"b": 1, "i": math.inf, "u": math.inf}.get(dtype.kind, 0)


def resolved(value: Any) -> Any:
    """A real list that a loop over the rows appends to holds a marker, which leads to its items."""
    if type(value) is list and value and kind_of(value[0]) == "appended":
        require(value[0].of is not None, "reads a list that holds the results of other rows")
        return value[0].of
    return value


def parts_of(value: Any) -> Iterator[Any]:
    """Everything in nested containers, apart from scalars."""
    if type(value) not in SCALARS:
        yield value
    if type(value) is dict:
        value = [*value, *value.values()]
    elif type(value) is slice:
        value = [value.start, value.stop, value.step]
    elif type(value) in ARRAYS and numpy.asarray(value).dtype.kind not in "biufU":
        value = list(numpy.asarray(value).flat)
    if type(value) in (list, tuple, set, frozenset, *VIEWS):
        for inner in value:
            if type(inner) not in SCALARS:
                yield from parts_of(inner)


VIEWS: tuple[type, ...] = (type({}.keys()), type({}.values()), type({}.items()))
ARRAYS = (numpy.ndarray, pandas.Index, pandas.RangeIndex, pandas.Series, pandas.DataFrame)
CONTAINERS = (list, tuple, dict, set, frozenset, range, slice, *VIEWS, *ARRAYS)


def is_plain(value: Any) -> bool:
    """Whether real code can read it without running own code or meeting a value of the request."""
    return all(
        type(part) in CONTAINERS or isinstance(part, numpy.dtype) or type(part) is type and part in SCALARS | {object}
        for part in parts_of(value)
    )
