"""Removes the training rows from the results of statsmodels, whose `predict` needs only the parameters."""

import contextlib
import copy
import pickle
import re
from collections.abc import Sequence
from typing import Any

import cloudpickle

from . import inspection
from .errors import InvalidRequest

COMPARED_ROWS = 100
# A formula's function that learns from a whole column, with its first argument.
LEARNING_CALL = re.compile(r"\b(?:center|standardize|scale|poly|bs|cr|cc|cs|te)\([^,)]*")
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


def stand_in(frame: Any, formula: str) -> Any:
    """A table from which the formula learns the same, and whose columns are sorted each by itself. A column keeps all
    its values only if a function learns from them, and otherwise its categories or its extremes."""
    learning, categorical = (" ".join(call.findall(formula)) for call in (LEARNING_CALL, CATEGORY_CALL))
    columns = {}
    for name in (name for name in frame.columns if is_named(name, formula)):
        values = frame[name].sort_values()
        if not is_named(name, learning):
            values = values.dropna().drop_duplicates()
            if values.dtype.kind in "iufMm" and not is_named(name, categorical):
                values = values.iloc[[0, -1]]
        columns[name] = values
    rows = range(max(map(len, columns.values())))
    return type(frame)({name: one.array[[row % len(one) for row in rows]] for name, one in columns.items()})


def is_named(column: Any, formula: str) -> bool:
    return bool(re.search(rf"(?<!\w){re.escape(str(column))}(?!\w)", formula))


def predicts_same(loaded: Any, results: Any) -> bool:
    """Compares all rows, because a category may be in only one. Sums of a sorted column differ by rounding."""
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
