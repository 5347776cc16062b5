"""Removes the training rows from the results of statsmodels, whose `predict` needs only the parameters."""

import contextlib
import copy
import warnings
from typing import Any

from . import inspection

COMPARED_ROWS = 100


def without_rows(results: Any) -> Any:
    """Returns a copy without the rows, or the object itself if it needs them or is no result of statsmodels."""
    if not type(results).__module__.startswith("statsmodels."):
        return results
    model: Any = getattr(results, "model", None)
    if getattr(model, "exog", None) is None or not inspection.is_a(model, "statsmodels", "Model"):
        return results
    # A forecast continues its series, and loading evaluates a formula on its table.
    if hasattr(model, "formula") or inspection.is_a(model, "statsmodels", "TimeSeriesModel"):
        return results

    with contextlib.suppress(Exception):
        reduced = reduced_copy(results)
        rows = model.exog[:COMPARED_ROWS]
        if (reduced.predict(rows) == results.predict(rows)).all():
            return reduced
    warnings.warn(f"the model holds {len(model.exog)} training rows, so all of them are uploaded", stacklevel=1)
    return results


def reduced_copy(results: Any) -> Any:
    reduced = copy.deepcopy(results)
    model, data = reduced.model, reduced.model.data
    # A node reads the names of the features, their number and the constant. Names are cached at their first use.
    data.xnames, data.ynames = data.xnames, data.ynames
    columns = data.orig_exog.iloc[:0].copy() if hasattr(data.orig_exog, "iloc") else None
    blank_row = model.exog[:1].copy()
    blank_row[0, [index != data.const_idx for index in range(blank_row.shape[1])]] = 0

    count = len(model.exog)
    reduced.remove_data()
    # That leaves the targets of MNLogit, the residuals of GEE, and groups and exposures.
    inner = getattr(reduced, "_results", reduced)
    for values in (vars(model), vars(inner), getattr(inner, "_cache", {}), getattr(inner, "cov_kwds", None) or {}):
        values.update({name: None for name, value in values.items() if row_count(value) == count})
    model.exog, data.orig_exog = blank_row, columns
    return reduced


def row_count(value: Any) -> int:
    """A list has an array for each group of rows."""
    parts = value if isinstance(value, list) else [value]
    return sum(part.shape[0] for part in parts if getattr(part, "ndim", 0))
