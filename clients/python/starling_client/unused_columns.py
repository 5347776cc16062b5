"""Keeps the values of columns that a pipeline never reads, such as names and addresses, out of a push."""

import datetime
import decimal
import warnings
from collections.abc import Sequence
from typing import Any

from . import frames


def find(model: Any, sample: Any) -> list[Any]:
    """The columns that the `ColumnTransformer` at the start of a pipeline drops."""
    while is_exactly(model, "Pipeline", "GridSearchCV", "RandomizedSearchCV"):
        model = model.steps[0][1] if hasattr(model, "steps") else getattr(model, "best_estimator_", None)
    if not (is_exactly(model, "ColumnTransformer") and hasattr(model, "feature_names_in_") and frames.is_frame(sample)):
        return []
    import numpy
    import pandas
    from sklearn.utils import _safe_indexing

    names = pandas.DataFrame([model.feature_names_in_], columns=model.feature_names_in_)
    used: set[str] = set()
    with warnings.catch_warnings():
        # scikit-learn 1.5 and 1.6 warn when the columns of the remainder are read.
        warnings.simplefilter("ignore", FutureWarning)
        for _, transformer, columns in model.transformers_:
            if transformer != "drop":
                used.update(numpy.ravel(_safe_indexing(names, columns, axis=1)))
    # A table with other labels is read by position.
    return [label for label in sample.columns if label not in used] if used <= set(sample.columns) else []


def is_exactly(value: Any, *classes: str) -> bool:
    """A subclass may read any column."""
    return frames.library_of(value) in ("sklearn", "imblearn") and type(value).__name__ in classes


def masked(rows: Any, labels: Sequence[Any]) -> Any:
    """The columns keep their types and missing values, because callers may still send them."""
    rows = rows.copy()
    for label in labels:
        rows[label] = masked_column(rows[label])
    return rows


def masked_column(column: Any) -> Any:
    import pandas

    if column.dtype.name == "category":
        categories = masked_column(column.cat.categories[:1].to_series())
        return pandas.Categorical.from_codes(column.cat.codes.clip(upper=0), categories, column.cat.ordered)
    return pandas.Series([constant_like(cell) for cell in column], column.index, column.dtype)


def constant_like(cell: Any) -> Any:
    if frames.plain(cell) is None:
        return cell
    if isinstance(cell, (str, bytes)):
        return "unused" if isinstance(cell, str) else b"unused"
    if isinstance(cell, datetime.datetime):
        time = datetime.datetime(2000, 1, 1, tzinfo=datetime.timezone.utc)  # noqa: UP017 - for Python 3.10
        return time.astimezone(cell.tzinfo) if cell.tzinfo else time.replace(tzinfo=None)
    if isinstance(cell, datetime.date):
        return datetime.date(2000, 1, 1)
    if isinstance(cell, dict):
        return {key: constant_like(value) for key, value in cell.items()}
    if isinstance(cell, (list, tuple)) or getattr(cell, "ndim", 0) > 0:
        return [constant_like(value) for value in cell]
    if type(cell) in (bool, int, float, decimal.Decimal) or isinstance(cell, (datetime.time, datetime.timedelta)):
        return type(cell)(0)
    return constant_like(frames.plain(cell)) if hasattr(cell, "dtype") else 0
