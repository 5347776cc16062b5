"""Decides in which precision each column was trained, from the fitted steps that read it and from the sample's schema.

A scaler rounds float32 otherwise than float64. The thresholds of a booster are training values, so a common value
takes the other branch if its last bit differs.
"""

import itertools
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

import numpy

from .features import NARROW_TYPES, Feature, Reading
from .independence import package_of

# The attributes that a step of scikit-learn stores in the type of its training data.
TYPED_ATTRIBUTES = ("data_min_", "max_abs_", "center_", "lambdas_", "components_", "cluster_centers_", "_fit_X")
# The types of numpy whose values are all float32 too.
SMALL_TYPES = {"bool", "int8", "uint8", "int16", "uint16", "float16", "float32"}
SCALERS = {"StandardScaler", "MinMaxScaler", "MaxAbsScaler", "RobustScaler"}
LINEAR = {*SCALERS, "SimpleImputer", "LinearSVC", "LinearSVR"}
MIXING = {"Normalizer", "PolynomialFeatures"}


def reading_by(step: Any, is_whole: bool) -> Reading:
    if package_of(type(step)) != "sklearn":
        return Reading(None, is_whole)
    fitted = vars(getattr(step, "initial_imputer_", step))
    types = [fitted.get("_fit_dtype"), *(getattr(fitted.get(name), "dtype", None) for name in TYPED_ATTRIBUTES)]
    stored = next((dtype.name for dtype in types if dtype is not None), None)
    return Reading(stored, is_whole, is_linear(step), type(step).__name__ in MIXING)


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


def spreads(step: Any) -> list[tuple[float, float]]:
    """The mean and the standard deviation of each column; empty for any other step than a StandardScaler."""
    if type(step).__name__ != "StandardScaler" or getattr(step, "mean_", None) is None:
        return []
    scales = numpy.ones_like(step.mean_) if step.scale_ is None else step.scale_
    return list(zip(step.mean_.tolist(), scales.tolist(), strict=True))


def trained_as(features: Sequence[Feature], declared: Sequence[str | None] = ()) -> list[Feature]:
    """Sets the `dtype` of each feature of a model. `declared` has their types in the sample, if it declares any."""
    pairs = list(itertools.zip_longest(features, declared))
    matrices: dict[Reading, set[str | None]] = defaultdict(set)
    for feature, dtype in pairs:
        for reading in feature.readings:
            matrices[reading].add(dtype)
    common = {reading: common_type(types) if reading.is_whole else None for reading, types in matrices.items()}
    return widened([replace(feature, dtype=precision(feature, dtype, common)) for feature, dtype in pairs])


def widened(features: list[Feature]) -> list[Feature]:
    """A step that stored float64 for nothing but float32 values got them widened, as from a nullable column."""
    has_wider = {reading for feature in features if feature.dtype != "float32" for reading in feature.readings}

    def was_widened(feature: Feature) -> bool:
        return any(one.stored == "float64" and one.is_whole and one not in has_wider for one in feature.readings)

    return [replace(feature, dtype="Float32") if was_widened(feature) else feature for feature in features]


def common_type(types: set[str | None]) -> str | None:
    """The type of the matrix that scikit-learn makes of such columns; None unless it is a narrow float."""
    if not types <= SMALL_TYPES:
        return None
    common = numpy.result_type(*map(str, types)).name
    return common if common in NARROW_TYPES else None


def precision(feature: Feature, declared: str | None, common: dict[Reading, str | None]) -> str | None:
    """`common` has the type that the sample's columns would give the matrix of each reading."""
    if feature.is_text or feature.is_dropped or feature.takes_digits:
        return "float64"
    if feature.categories is None and feature.readings and all(reading.is_linear for reading in feature.readings):
        # Sums in float32 depend on their order, so they cannot be reproduced. They differ only by rounding.
        return "float64"
    stored = {reading.stored for reading in feature.readings}
    if narrow := next((name for name in NARROW_TYPES if name in stored), None):
        return narrow
    if shown := shown_by(feature.training_values if feature.categories is None else feature.categories):
        return "Float32" if (shown, declared) == ("float32", "Float32") else shown
    if feature.categories is not None:
        return "float64"
    narrow_matrices = [reading for reading in feature.readings if common[reading]]
    if declared is None or any(reading.stored for reading in narrow_matrices):
        # In the second case a step has stored a wider type, so the sample does not have the types of the training.
        return None
    if declared in NARROW_TYPES:
        return declared
    # Small integers leave a matrix of float32 as it is, and those of a request would widen it.
    is_widening = narrow_matrices and feature.is_text is False
    return common[narrow_matrices[0]] if is_widening else "float64"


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
