"""Decides in which precision each column was trained, from the fitted steps that read it and from the sample's schema.

A scaler rounds float32 otherwise than float64. The thresholds of a booster are training values, so a common value
takes the other branch if its last bit differs.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

import numpy

from .features import NARROW_TYPES, Feature, Reading
from .independence import package_of

# The attributes that a step of scikit-learn stores in the type of its training data.
TYPED_ATTRIBUTES = ("data_min_", "max_abs_", "center_", "lambdas_", "components_", "cluster_centers_", "_fit_X")
SCALERS = {"StandardScaler", "MinMaxScaler", "MaxAbsScaler", "RobustScaler"}
LINEAR = {*SCALERS, "SimpleImputer", "LinearSVC", "LinearSVR"}


def reading_by(step: Any, is_whole: bool) -> Reading:
    if package_of(type(step)) != "sklearn":
        return Reading(None, is_whole)
    fitted = vars(getattr(step, "initial_imputer_", step))
    types = [fitted.get("_fit_dtype"), *(getattr(fitted.get(name), "dtype", None) for name in TYPED_ATTRIBUTES)]
    stored = next((dtype.name for dtype in types if dtype is not None), None)
    return Reading(stored, is_whole, is_linear(step))


def is_linear(step: Any) -> bool:
    kind = type(step)
    return package_of(kind) == "sklearn" and (kind.__name__ in LINEAR or "linear_model" in kind.__module__)


def training_values(step: Any) -> list[tuple[Any, ...]]:
    """For each column, the values of the training data that a step has stored; empty if it stores none."""
    fitted = vars(step) if package_of(type(step)) == "sklearn" else {}
    if "bin_edges_" in fitted:
        return [(edges[0], edges[-1]) for edges in fitted["bin_edges_"]]
    names = ["data_min_", "data_max_", "max_abs_", "center_"]
    names += ["statistics_"] if fitted.get("strategy") in ("median", "most_frequent") else []
    return list(zip(*(fitted[name].tolist() for name in names if fitted.get(name) is not None), strict=True))


def trained_as(features: Sequence[Feature]) -> list[Feature]:
    """Sets the `dtype` of each feature of a model."""
    return [replace(feature, dtype=precision(feature)) for feature in features]


def precision(feature: Feature) -> str | None:
    if feature.is_text or feature.is_dropped or feature.takes_digits:
        return "float64"
    if feature.categories is None and feature.readings and all(reading.is_linear for reading in feature.readings):
        # Sums in float32 depend on their order, so they cannot be reproduced. They differ only by rounding.
        return "float64"
    stored = {reading.stored for reading in feature.readings}
    if narrow := next((name for name in NARROW_TYPES if name in stored), None):
        return narrow
    if feature.categories is not None:
        return shown_by(feature.categories) or "float64"
    return shown_by(feature.training_values)


def shown_by(values: Iterable[Any]) -> str | None:
    """A step that gets float32 beside int64 stores 0.1 as 0.10000000149. None if both precisions have these values."""
    fractions = numpy.array([value for value in values if isinstance(value, float) and 0 < value % 1], float)
    is_exact, is_short = fits_single(fractions)
    if (is_short & ~is_exact).any():
        return "float64"
    return "float32" if is_exact.all() and not is_short.all() else None


def fits_single(numbers: Any) -> tuple[Any, Any]:
    """For each number, whether it is a float32, and whether it is the shortest decimal form of one."""
    with numpy.errstate(over="ignore"):
        singles = numbers.astype("float32")
    return singles == numbers, singles.astype(str).astype(float) == numbers
