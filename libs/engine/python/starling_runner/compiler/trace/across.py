"""Functions of a whole row: `apply`, and reductions across its columns."""

import functools
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy

from . import graph, paths, scalars
from .cells import BOOLEANS, INTEGERS, Cell, Special, Table, as_column, as_scalar, cell_of, flag, kind_of, require
from .elementwise import TABLES, each_cell, extreme
from .graph import FALSE, Node, compute, constant, negation, where
from .listed import function, method
from .row_loops import for_each, list_of
from .tables import array, columns_of, frame, in_one_array, record_of, require_own_row, series

# numpy adds more floats than these in an order that depends on their layout in memory.
SUMMED_MAX = 7


def column_from(table: Table, run: Callable[[], Any]) -> Cell:
    return as_column(for_each(list_of(None), lambda _: run()) if table.rows == "all" else paths.at_once(run))


@method("frame", "map")
def apply_to_elements(table: Table, func: Any, /) -> Any:
    def applied(cell: Cell) -> Cell:
        require(cell.categories is None, "applies a function to a categorical column")
        return column_from(table, lambda: paths.current().call(func, as_scalar(cell, True)))

    return each_cell(applied, table)


@method("series", "apply")
def series_apply(table: Table, func: Any, *, args: tuple[Any, ...] = ()) -> Any:
    call = paths.current().call
    if isinstance(func, numpy.ufunc):
        return call(func, table, *args)
    return apply_to_elements(table, Special("function", lambda value: call(func, value, *args)))


@method("frame", "apply")
def frame_apply(table: Table, func: Any, axis: Any = 0, *, args: tuple[Any, ...] = (), **options: Any) -> Table:
    require(not options.keys() & {"raw", "result_type", "by_row", "engine", "engine_kwargs"} and table.columns)
    call = paths.current().call
    if axis in (1, "columns"):
        return series(column_from(table, lambda: call(func, record_of(table), *args, **options)), None, table.rows)
    columns = {}
    for label, cell in columns_of(table).items():
        result = call(func, series(cell, label, table.rows), *args, **options)
        require(kind_of(result) == "series" and result.rows == table.rows, paths.OTHER_ROWS)
        columns[label] = result.cell()
    return frame(columns, table.rows)


def total(cells: list[Cell], skips_gaps: bool) -> Cell:
    require(all(numpy.float32 not in cell.types for cell in cells), "adds up columns of float32")
    are_whole = all(cell.types <= INTEGERS | BOOLEANS for cell in cells)
    require(are_whole or len(cells) <= SUMMED_MAX, f"adds up more than {SUMMED_MAX} columns that may have floats")
    require(all(numpy.dtype(kind).kind != "u" for cell in cells for kind in cell.types))
    if skips_gaps:
        cells = [replace(cell, node=where(scalars.is_missing(cell), FALSE, cell.node)) for cell in cells]
    return functools.reduce(functools.partial(scalars.binary, "add"), cells, as_column(0))


def mean(cells: list[Cell], skips_gaps: bool) -> Cell:
    present = [flag(negation(scalars.is_missing(cell)), True) for cell in cells]
    return scalars.binary(
        "divide", total(cells, skips_gaps), total(present, False) if skips_gaps else cell_of(len(cells))
    )


def outermost(op: str, cells: list[Cell], skips_gaps: bool) -> Cell:
    best = cells[0]
    for cell in cells[1:]:
        chosen = extreme(op, best, cell)
        keeps_best = graph.either(compute(op, best.node, cell.node), scalars.is_missing(cell))
        best = replace(chosen, node=where(keeps_best, best.node, cell.node)) if skips_gaps else chosen
    return best


def index_of_outermost(op: str, cells: list[Cell], is_of_pandas: bool) -> Cell:
    require(not is_of_pandas)
    best = cells[0].node
    index = constant(0)
    for place, cell in enumerate(cells[1:], 1):
        keeps_best = graph.either(compute(op, best, cell.node), compute("not_equal", best, best))
        best = where(keeps_best, best, cell.node)
        index = where(keeps_best, index, constant(place))
    return Cell(index, frozenset([numpy.int64]), len(cells), True)


def joined(join: Callable[[Node, Node], Node], cells: list[Cell], _: bool) -> Cell:
    require(all(cell.types <= BOOLEANS for cell in cells))
    return flag(functools.reduce(join, (cell.node for cell in cells)), True)


REDUCTIONS: dict[str, Callable[[list[Cell], bool], Cell]] = {
    "sum": total,
    "mean": mean,
    "max": functools.partial(outermost, "greater_equal"),
    "min": functools.partial(outermost, "less_equal"),
    "argmax": functools.partial(index_of_outermost, "greater_equal"),
    "argmin": functools.partial(index_of_outermost, "less_equal"),
    "any": functools.partial(joined, graph.either),
    "all": functools.partial(joined, graph.both),
}


def of_all_rows(name: str, condition: Node) -> Special:
    """The result of `any` or `all`: a condition, and the result if some row meets it."""
    return Special("any_row", (condition, True) if name == "any" else (negation(condition), False))


def reduce(name: str, table: Table, /, axis: Any = "default") -> Any:
    require_own_row(table)
    is_by_row = table.ndim == 2 and axis in (1, -1, "columns")
    require(axis != -1 or table.kind == "array")
    is_test = name in ("any", "all")
    require(is_by_row or is_test or table.rows != "all", f"takes the `{name}` of all rows of a request")
    if is_test and table.kind == "frame" and axis in ("default", 0):
        return Special(f"{name}_by_column", replace(table))
    cells = in_one_array(table.cells, table.kind == "frame")
    cell = REDUCTIONS[name](list(map(scalars.numeric, cells)), table.kind != "array").copy()
    if is_by_row:
        return (
            series(cell, None, table.rows)
            if table.kind == "frame"
            else paths.made(replace(table, columns=[cell], ndim=1))
        )
    require(axis in ("default", None) and (is_test or table.kind != "frame"))
    return of_all_rows(name, cell.node) if table.rows == "all" else as_scalar(cell, False)


def numpy_reduce(name: str, values: Any, /, axis: Any = None) -> Any:
    return reduce(name, values if isinstance(values, Table) else array(values), axis)


method("any_by_column", "any")(lambda flags: reduce("any", flags.of, None))
method("all_by_column", "all")(lambda flags: reduce("all", flags.of, None))
for reduction in REDUCTIONS:
    method(TABLES, reduction)(functools.partial(reduce, reduction))
    function(getattr(numpy, reduction))(functools.partial(numpy_reduce, reduction))
