"""Removes the training rows from the results of statsmodels, whose `predict` needs only the parameters."""

import ast
import contextlib
import copy
import inspect
import pickle
import re
from collections.abc import Sequence
from typing import Any

import cloudpickle

from . import inspection
from .errors import InvalidRequest

COMPARED_ROWS = 100
CATEGORY_CALL = re.compile(r"\bC\([^,)]*")


def holds_rows(model: Any) -> bool:
    """Whether it is a model of statsmodels with training rows that `predict` does not need."""
    # A forecast continues its series.
    if not inspection.is_a(model, "statsmodels", "Model") or inspection.is_a(model, "statsmodels", "TimeSeriesModel"):
        return False
    # `remove_data` leaves the rows of a formula, and those of GEE.
    rows = getattr(getattr(model, "data", None), "orig_endog", None), getattr(model, "exog_li", None)
    return any(one is not None for one in rows)


def without_rows(results: Any, chosen: Sequence[Any] = ()) -> Any:
    """Returns a copy without the rows, or the object itself if it needs them, is `chosen`, or is no result of
    statsmodels. Raises if they cannot be removed."""
    if not type(results).__module__.startswith("statsmodels.") or any(results is one for one in chosen):
        return results
    model: Any = getattr(results, "model", None)
    if not holds_rows(model):
        return results

    with contextlib.suppress(Exception):
        reduced = reduced_copy(results)
        if hasattr(model, "formula"):
            # Loading evaluates the formula on its table.
            reduced.model.data.formula = fixed_formula(model.data)
            reduced.model.data.frame = stand_in(model.data.frame, model.formula)
            if predicts_same(pickle.loads(cloudpickle.dumps(reduced)), results):
                return reduced
        elif (reduced.predict(rows := model.exog[:COMPARED_ROWS]) == results.predict(rows)).all():
            return reduced
    raise InvalidRequest(
        "the results of statsmodels hold their training rows, and a copy without them fails or predicts differently. "
        "Push a function of the rows that uses only a copy of `results.params`. To upload all rows, add the results "
        "to the push's `tables=[...]`"
    )


def fixed_formula(data: Any) -> Any:
    """The formula with the numbers that patsy has learned from whole columns, such as means and knots."""
    # Before version 0.15, it is called `design_info`.
    spec = getattr(data, "model_spec", None) or data.design_info
    codes = {
        factor: f"I({ast.unparse(FixedCalls(info.state['transforms']).visit(ast.parse(info.state['eval_code'])))})"
        for factor, info in getattr(spec, "factor_infos", {}).items()
        if info.state.get("transforms")
    }
    if not codes:
        return data.formula
    terms = (":".join(codes.get(factor, factor.code) for factor in term.factors) or "1" for term in spec.terms)
    return f"{data.formula.partition('~')[0]} ~ 0 + {' + '.join(terms)}"


class FixedCalls(ast.NodeTransformer):
    """Replaces each `NAME.transform(...)` in the code that patsy evaluates by a call that learns nothing."""

    def __init__(self, transforms: dict[str, Any]) -> None:
        self.transforms = transforms

    def visit_Call(self, node: ast.Call) -> ast.AST:
        self.generic_visit(node)
        learned = self.transforms.get(ast.unparse(node.func).removesuffix(".transform"))
        if learned is None:
            return node
        keywords = {str(one.arg): ast.unparse(one.value) for one in node.keywords}
        given = inspect.signature(learned.transform).bind(*map(ast.unparse, node.args), **keywords).arguments
        return ast.parse(fixed_call(learned, given), mode="eval").body


def fixed_call(learned: Any, given: dict[str, Any]) -> str:
    """`given` has the code of each argument. Raises for a transform that is not patsy's own."""

    def literal(numbers: Any) -> Any:
        return None if numbers is None else numbers.astype(float).tolist()

    kind = type(learned).__name__
    if kind == "TE":
        return f"te({', '.join(given['args'])}, constraints={literal(learned._constraints)})"
    if kind == "Center":
        return f"({given['x']}) - {literal((learned._sum / learned._count).squeeze())}"
    if kind == "Standardize":
        options = {name: ast.literal_eval(code) for name, code in given.items() if name != "x"}
        variance = learned.current_M2 / (learned.current_n - options.get("ddof", 0))
        mean = literal(learned.current_mean.squeeze()) if options.get("center", True) else 0
        scale = literal(variance.squeeze() ** 0.5) if options.get("rescale", True) else 1
        return f"(({given['x']}) - {mean}) / {scale}"

    knots = literal(learned._all_knots)
    if kind == "BS":
        bounds = learned._degree + 1
        rest = f"degree={learned._degree}, include_intercept={given.get('include_intercept', False)}"
    else:
        bounds, rest = 1, f"constraints={literal(learned._constraints)}"
    name = {"BS": "bs", "CR": "cr", "CC": "cc"}[kind]
    inner = knots[bounds:-bounds]
    return f"{name}({given['x']}, knots={inner}, lower_bound={knots[0]}, upper_bound={knots[-1]}, {rest})"


def stand_in(frame: Any, formula: str) -> Any:
    """A table with only the categories or the extremes of each column that the formula names."""
    categorical = " ".join(CATEGORY_CALL.findall(formula))
    columns = {}
    for name in (name for name in frame.columns if is_named(name, formula)):
        values = frame[name].sort_values().dropna().drop_duplicates()
        is_number = values.dtype.kind in "iufMm" and not is_named(name, categorical)
        columns[name] = values.iloc[[0, -1]] if is_number else values
    rows = range(max(map(len, columns.values())))
    return type(frame)({name: one.array[[row % len(one) for row in rows]] for name, one in columns.items()})


def is_named(column: Any, formula: str) -> bool:
    return bool(re.search(rf"(?<!\w){re.escape(str(column))}(?!\w)", formula))


def predicts_same(loaded: Any, results: Any) -> bool:
    """Compares all rows, because a category may be in only one. Learned numbers differ by rounding."""
    import numpy

    frame = results.model.data.frame
    expected = numpy.asarray(results.predict(frame))
    tolerance = 1e-10 * numpy.nanmax(abs(expected))
    return bool(numpy.allclose(loaded.predict(frame), expected, rtol=0, atol=tolerance, equal_nan=True))


def reduced_copy(results: Any) -> Any:
    reduced = copy.deepcopy(results)
    model, data = reduced.model, reduced.model.data
    if model.exog is None:
        # `remove_data` was called, and has left the rows of a formula.
        model.exog = data.orig_exog.to_numpy()
    # A node reads the names of the features, their number and the constant. Names are cached at their first use.
    data.xnames, data.ynames = data.xnames, data.ynames
    columns = data.orig_exog.iloc[:0].copy() if hasattr(data.orig_exog, "iloc") else None
    blank_row = model.exog[:1].copy()
    blank_row[0, [index != data.const_idx for index in range(blank_row.shape[1])]] = 0

    count = len(model.exog)
    inner = getattr(reduced, "_results", reduced)
    # `remove_data` needs a cache, which the results of MixedLM get only at its first use.
    vars(inner).setdefault("_cache", {})
    # Regularized results have no such method.
    if hasattr(reduced, "remove_data"):
        reduced.remove_data()
    # That leaves the targets of formulas and of MNLogit, the residuals of GEE, and groups and exposures.
    caches = (data._cache, inner._cache, getattr(inner, "cov_kwds", None) or {})
    # Zero-inflated models have further models inside.
    parts = [part for one in filter(holds_rows, vars(model).values()) for part in (vars(one), vars(one.data))]
    for values in (vars(model), vars(data), vars(inner), *caches, *parts):
        values.update({name: None for name, value in values.items() if row_count(value) == count})
    model.exog, data.orig_exog = blank_row, columns
    return reduced


def row_count(value: Any) -> int:
    """A list has an array for each group of rows."""
    parts = value if isinstance(value, list) else [value]
    return sum(part.shape[0] for part in parts if getattr(part, "ndim", 0))
