"""Warns if neither a model nor its sample shows whether it was trained on float32, and its answers depend on that."""

from collections.abc import Callable, Iterable
from typing import Any

import numpy

from .features import Feature, listed
from .independence import package_of
from .training_types import fits_single
from .trials import answer_of, are_equal

SAMPLE_ROWS_MAX = 64
# So many rows are drawn with each number of decimals.
DECIMALS = range(5)
ROWS_EACH = 256
DRAWN_ROWS = len(DECIMALS) * ROWS_EACH
# The mean and the standard deviation of the numbers that are tried if no scaler has stored any.
USUAL_SPREAD = (40.0, 12.0)
# Smaller differences come from rounding alone.
TOLERANCE = 1e-4
WARNING = (
    "nothing shows whether {} had float32 or float64 in training, and the predictions depend on that; the model gets "
    "float64, so give a sample in Parquet that has the types of the training data"
)


def warnings_about(model: Any, predict: Callable[[Any], Any], sample: Any, features: dict[Any, Feature]) -> list[str]:
    """`sample` is a table, and `features` are those of its columns."""
    undecided = {
        label: feature
        for label, feature in features.items()
        if feature.dtype is None and label in sample and may_be_single(sample[label])
    }
    if not undecided or not (
        splits_on_mixtures(model, undecided.values()) or depends_on_precision(predict, sample, undecided)
    ):
        return []
    return [WARNING.format(listed([f"'{label}'" for label in undecided]))]


def warnings_about_matrix(model: Any, predict: Callable[[Any], Any], sample: Any, features: list[Feature]) -> list[str]:
    """A matrix has one type, so a single column that shows it decides."""
    if not features or any(one.dtype or has_stored_type(one) for one in features) or not may_be_single(sample):
        return []
    tables = [sample[:SAMPLE_ROWS_MAX], numpy.column_stack(drawn_numbers(features))]
    if not splits_on_mixtures(model, features) and all(
        is_same(predict, rows.astype("f8"), rows.astype("f4")) for rows in tables
    ):
        return []
    return [WARNING.format("its matrix")]


def splits_on_mixtures(model: Any, features: Iterable[Feature]) -> bool:
    """The thresholds of XGBoost are training values. Drawn rows rarely hit those that are computed from several columns."""
    while steps := getattr(model, "steps", None):
        model = steps[-1][1]
    is_mixed = any(reading.mixes_columns for feature in features for reading in feature.readings)
    return is_mixed and package_of(type(model)) == "xgboost"


def may_be_single(values: Any) -> bool:
    if values.dtype.kind not in "iuf":
        return False
    numbers = numpy.asarray(values, float)
    is_exact, is_short = fits_single(numbers[~numpy.isnan(numbers)])
    return bool((is_exact | is_short).all())


def has_stored_type(feature: Feature) -> bool:
    return any(reading.stored for reading in feature.readings)


def depends_on_precision(predict: Callable[[Any], Any], sample: Any, undecided: dict[Any, Feature]) -> bool:
    wide = dict.fromkeys(undecided, "f8")
    # A step that has stored float64 may still have got a column of float32 beside a wider one.
    widened = {label: "f8" for label, feature in undecided.items() if has_stored_type(feature)}
    tables = [sample.head(SAMPLE_ROWS_MAX)]
    if free := [label for label in undecided if label not in widened]:
        drawn = sample.iloc[numpy.arange(DRAWN_ROWS) % len(sample)].reset_index(drop=True)
        for label, numbers in zip(free, drawn_numbers([undecided[label] for label in free]), strict=True):
            drawn[label] = numbers
        tables.append(drawn)
    narrow = dict.fromkeys(undecided, "f4")
    return not all(is_same(predict, rows.astype(wide), rows.astype(narrow).astype(widened)) for rows in tables)


def drawn_numbers(features: list[Feature]) -> list[Any]:
    """Round numbers around the mean of each feature. Those are the values that a table has many times."""
    random = numpy.random.default_rng(0)
    drawn = (random.normal(*(feature.spread or USUAL_SPREAD), DRAWN_ROWS) for feature in features)
    scale = 10.0 ** numpy.repeat(DECIMALS, ROWS_EACH)
    return [(numbers * scale).round() / scale for numbers in drawn]


def is_same(predict: Callable[[Any], Any], wide: Any, narrow: Any) -> bool:
    """Rows that the model refuses show nothing, and neither does a model whose answers change by themselves."""
    first, other = answer_of([predict], wide), answer_of([predict], narrow)
    if first is None or other is None or are_equal(first, other, TOLERANCE, TOLERANCE):
        return True
    return not are_equal(first, answer_of([predict], wide), TOLERANCE, TOLERANCE)
