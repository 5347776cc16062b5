"""Calls of fitted objects. They stay whole: the trace notes their arguments, and reads their results as new columns."""

import contextlib
import functools
import sys
from dataclasses import dataclass, replace
from types import FunctionType
from typing import Any

import numpy

from ...loaders.independence import doubt_about, package_of
from ..plan_file import METHODS, exact_class
from . import calls, examples, graph, lookups, paths
from .cells import INTEGERS, Cell, Special, Table, as_column, cell_of, kind_of, require
from .elementwise import each_cell
from .graph import TRUE, Leaf, Untraceable
from .scalars import is_among
from .tables import array, require_own_row

# These only read what was learned.
GETTERS = ("get_feature_names_out", "feature_name", "get_booster")
CALLS_MAX = 64


@dataclass(eq=False)
class Invocation:
    """The nth call of a method. It is the same object on all paths, so that their calls merge."""

    model: Any
    method: str
    place: str
    # The columns of a row that the object accepts.
    example: list[Any]
    # For a classifier's `predict`, the cells of the result hold the index of a class.
    classes: Any = None
    result: Any = None

    def run(self, table: Table, columns: list[Any]) -> Any:
        given = examples.real_table(table, columns)
        result = getattr(self.model, self.method)(
            sys.modules["xgboost"].DMatrix(given) if takes_dmatrix(self.model) else given
        )
        return None if result is given else result


def takes_dmatrix(model: Any) -> bool:
    return (package_of(type(model)), type(model).__name__) == ("xgboost", "Booster")


def is_dmatrix(function: Any) -> bool:
    return "xgboost" in sys.modules and function is sys.modules["xgboost"].DMatrix


def dmatrix(data: Any) -> Special:
    require(isinstance(data, Table))
    return Special("dmatrix", replace(data))


def is_output_wrapper(function: Any) -> bool:
    """scikit-learn wraps the `transform` of each subclass of its own, for `set_output`."""
    is_wrapped = type(function) is FunctionType and function.__code__.co_name == "wrapped"
    return is_wrapped and function.__globals__["__name__"] == "sklearn.utils._set_output"


def require_default_output(step: Any) -> None:
    usual = sys.modules["sklearn"].get_config()["transform_output"]
    setting = vars(step).get("_sklearn_output_config", {}).get("transform", usual)
    require(
        setting == "default" or not hasattr(type(step), "get_feature_names_out"),
        "calls an own step that has `set_output`",
    )


def attribute_of(model: Any, name: str) -> Any:
    if type(model).__name__ == "LabelEncoder" and name in ("transform", "inverse_transform"):
        require(exact_class(model) == "sklearn.LabelEncoder")
        return Special("function", functools.partial(encode_labels, model.classes_, name == "transform"))
    if name in METHODS:
        return Special("function", functools.partial(invoke, model, name))
    if name in GETTERS:
        require(doubt_about(model) is None)
        return Special("function", functools.partial(calls.on_plain_values, getattr(model, name)))
    require(name.endswith("_") or name in ("steps", "named_steps", "feature_names"))
    return dict(model.steps) if name == "named_steps" else getattr(model, name)


def as_class(index: Cell, classes: Any) -> Cell:
    require(classes.dtype != object or all(type(one) is str for one in classes))
    return lookups.looked_up(index, dict(enumerate(classes)), classes[0]).copy(is_column=True)


def encode_labels(classes: Any, is_forward: bool, labels: Any, /) -> Any:
    def encoded(cell: Cell) -> Cell:
        # The encoder converts its argument to the type of the classes, which would cut texts and fractions.
        require(classes.dtype == object and cell.is_text or cell.types == {classes.dtype.type} and not cell.is_text)
        return cell_of(lookups.entry(cell, dict(zip(classes, numpy.arange(len(classes)), strict=True)), ValueError()))

    def decoded(cell: Cell) -> Cell:
        require(cell.types <= INTEGERS)
        paths.fail_if(graph.negation(is_among(cell, range(len(classes)))), ValueError())
        return as_class(cell, classes)

    is_text_list = type(labels) is list and all(cell_of(one).is_text for one in labels)
    table = Table("array", list(map(as_column, labels)), [], "none", 1) if is_text_list else array(labels)
    require(table.ndim == 1)
    return each_cell(encoded if is_forward else decoded, table)


def invoke(model: Any, method: str, given: Any, /) -> Table:
    trace = paths.current()
    require(not trace.handlers, "calls a fitted object under a `try` that does more than log the error")
    require(takes_dmatrix(model) == (kind_of(given) == "dmatrix"))
    given = given.of if takes_dmatrix(model) else given
    table = given if isinstance(given, Table) else array(given)
    table = replace(table, columns=[cell.copy() for cell in table.cells])
    require_own_row(table)
    require(table.rows != "none" and table.ndim == 2, "gives a fitted object something other than a table or a matrix")
    require(not any(cell.node.reads_score for cell in table.cells), "gives one model the score of another")
    earlier = [effect.action for scope in trace.scopes for effect in scope.effects if effect.argument is not None]
    require(len(earlier) < CALLS_MAX, f"calls fitted objects more than {CALLS_MAX} times")
    number = sum(one.model is model and one.method == method for one in earlier)
    key = id(model), method, number, table.kind, len(table.columns), *table.labels
    if key not in trace.invocations:
        trace.invocations[key] = first_invocation(model, method, table)
    invocation = trace.invocations[key]
    trace.scopes[-1].effects.append(paths.Effect(TRUE, invocation, table))
    cells = [cell.copy() for cell in invocation.result.cells]
    if invocation.classes is not None:
        cells = [as_class(cells[0], invocation.classes)]
    result: Table = replace(invocation.result, columns=cells, rows=table.rows)
    return paths.made(result)


def first_invocation(model: Any, method: str, table: Table) -> Invocation:
    """Runs the real method on a row of the sample, which shows the shape and the types of its result."""
    trace = paths.current()
    for example in trace.examples:
        invocation = Invocation(model, method, trace.place, examples.example_columns(table, example))
        with contextlib.suppress(Exception):
            results = [invocation.run(table, invocation.example)]
            break
        paths.count_work()
    else:
        raise Untraceable("calls a fitted object that accepts no row of the sample there")
    if method == "transform" and any(map(examples.is_plain_flag, table.cells)):
        with_objects = [one.astype(object) if one.dtype == bool else one for one in invocation.example]
        results.append(invocation.run(table, with_objects))
    values = examples.first_row(results[0])
    seen = [[column.dtype for column in examples.columns_in(result)] for result in results]
    if method == "predict" and getattr(getattr(model, "classes_", None), "ndim", 0) == 1 and len(values) == 1:
        invocation.classes = model.classes_.astype(results[0].dtype)
        values = [list(invocation.classes).index(values[0])]
        seen = [[numpy.dtype(int)]]
    cells = []
    for index, (value, *dtypes) in enumerate(zip(values, *seen, strict=True)):
        leaf = Leaf(invocation, index, is_score=method != "transform", gap=graph.ANY_GAP)
        cells.append(examples.leaf_cell(leaf, isinstance(value, str), dtypes))
        for example in trace.examples:
            example[cells[-1].node] = graph.constant(value)
    invocation.result = examples.shaped_like(results[0], cells, table.rows)
    return invocation
