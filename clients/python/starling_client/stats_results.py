"""Removes the training rows from the results of statsmodels, whose `predict` needs only the parameters."""

import contextlib
import copy
import pickle
import re
import warnings
from typing import Any

import cloudpickle

from . import inspection

COMPARED_ROWS = 100
# A formula's function that learns from a whole column, with its first argument.
LEARNING_CALL = re.compile(r"\b(?:center|standardize|scale|poly|bs|cr|cc|cs|te)\([^,)]*")
CATEGORY_CALL = re.compile(r"\bC\([^,)]*")


def without_rows(results: Any) -> Any:
    """Returns a copy without the rows, or the object itself if it needs them or is no result of statsmodels."""
    if not type(results).__module__.startswith("statsmodels."):
        return results
    model: Any = getattr(results, "model", None)
    if getattr(model, "exog", None) is None or not inspection.is_a(model, "statsmodels", "Model"):
        return results
    # A forecast continues its series.
    if inspection.is_a(model, "statsmodels", "TimeSeriesModel"):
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
    warnings.warn(f"the model holds {len(model.exog)} training rows, so all of them are uploaded", stacklevel=1)
    return results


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
    return numpy.allclose(loaded.predict(frame), expected, rtol=0, atol=tolerance, equal_nan=True)


def reduced_copy(results: Any) -> Any:
    reduced = copy.deepcopy(results)
    model, data = reduced.model, reduced.model.data
    # A node reads the names of the features, their number and the constant. Names are cached at their first use.
    data.xnames, data.ynames = data.xnames, data.ynames
    columns = data.orig_exog.iloc[:0].copy() if hasattr(data.orig_exog, "iloc") else None
    blank_row = model.exog[:1].copy()
    blank_row[0, [index != data.const_idx for index in range(blank_row.shape[1])]] = 0

    count = len(model.exog)
    inner = getattr(reduced, "_results", reduced)
    # `remove_data` needs a cache, which the results of MixedLM get only at its first use.
    vars(inner).setdefault("_cache", {})
    reduced.remove_data()
    # That leaves the targets of formulas and of MNLogit, the residuals of GEE, and groups and exposures.
    caches = (data._cache, inner._cache, getattr(inner, "cov_kwds", None) or {})
    for values in (vars(model), vars(data), vars(inner), *caches):
        values.update({name: None for name, value in values.items() if row_count(value) == count})
    model.exog, data.orig_exog = blank_row, columns
    return reduced


def row_count(value: Any) -> int:
    """A list has an array for each group of rows."""
    parts = value if isinstance(value, list) else [value]
    return sum(part.shape[0] for part in parts if getattr(part, "ndim", 0))
