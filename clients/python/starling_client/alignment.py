"""Matches labels or rewards with predictions."""

from typing import Any

from . import frames
from .errors import InvalidRequest

# In one request.
ROWS_MAX = 1000
# The key in `DataFrame.attrs` for the number of rows, if they had no index and the client has numbered them.
NUMBERED_ROWS = "starling_numbered_rows"
# The key in `DataFrame.attrs` that is set if the requests had fewer than ROWS_MAX rows, because of their size.
HALVED = "starling_halved"
REMEDIES = (
    "pass `labels.to_numpy()` to match them by position, or give the predictions the index of their rows, as in "
    "`predictions.index = X_test.index`"
)


def aligned(values: Any, predictions: Any) -> list[Any]:
    """A value for each prediction, with None for those that a Series lacks."""
    index = predictions.index
    if hasattr(values, "iloc") and not values.index.equals(index):
        if not values.index.is_unique or not index.isin(values.index).any():
            raise InvalidRequest(f"the index of the values does not match that of the predictions; {REMEDIES}")
        check_row_numbers(values.index, predictions)
        by_label = dict(zip(values.index, values.tolist(), strict=True))
        values = [by_label.get(label) for label in index]
    values = frames.plain(values)
    if not isinstance(values, list) or len(values) != len(index):
        raise InvalidRequest(f"there must be a value for each of the {len(index)} predictions")
    return [float(value) if isinstance(value, frames.Digits) else value for value in values]


def check_row_numbers(value_index: Any, predictions: Any) -> None:
    """The index of a test split overlaps with the numbers 0, 1, 2, ..., but means other rows."""
    index = predictions.index
    if index.dtype.kind not in "iu":
        return
    first_rows = index.to_numpy("int64", na_value=-1) - predictions.starling_row
    if HALVED in predictions.attrs:
        is_numbering = (first_rows.groupby(predictions.starling_decision.to_numpy()).nunique() == 1).all()
    else:
        is_numbering = (first_rows % ROWS_MAX == 0).all()
    if not is_numbering and not counts_from_zero(index):
        return
    problem = "the predictions have only row numbers, and the values have another index"
    if len(value_index) == len(index) and not value_index.isin(index).all():
        raise InvalidRequest(f"{problem}; {REMEDIES}")
    if NUMBERED_ROWS not in predictions.attrs:
        return
    # `pandas.concat` keeps the count of one part.
    count = max(predictions.attrs[NUMBERED_ROWS], index.max() + 1)
    if not (value_index.isin(range(count)).all() and value_index.is_monotonic_increasing):
        raise InvalidRequest(
            f"{problem}; {REMEDIES}. If their index has these row numbers, pass `labels.reindex(predictions.index)`"
        )


def counts_from_zero(index: Any) -> bool:
    import pandas

    return bool(index.equals(pandas.RangeIndex(len(index))))
