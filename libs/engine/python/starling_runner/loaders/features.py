"""What a model file says about its features, and how they are matched with the columns of a table."""

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from numbers import Real
from typing import Any

import numpy

from ..errors import NotServable
from ..loaded import Loaded, Version
from ..serving.large_integers import exact_type, is_large
from .categories import all_request_values, translated, translation

# Most columns that a message names.
LISTED_MAX = 20
# The floats that have fewer digits than those of a request, the narrowest first. The last is a nullable type of
# pandas, which the libraries widen before they compute.
NARROW_TYPES = ("float16", "float32", "Float32")


@dataclass(frozen=True, eq=False)
class Reading:
    """How a step got a matrix in training. The features of all its columns hold the same object."""

    # The numpy type of the matrix; None if the step has not stored it.
    stored: str | None = None
    # False if the matrix also had computed columns.
    is_whole: bool = False
    # Whether the step only fills gaps, scales or adds up its columns.
    is_linear: bool = False
    # Whether it computes values from several columns, and stores nothing that shows their type.
    mixes_columns: bool = False


@dataclass(frozen=True)
class Feature:
    # None if the model was trained on an array.
    name: str | None
    # None if the model does not say.
    is_text: bool | None = None
    # Values that the model has seen in training.
    categories: Any = None
    # The numpy type in which an encoder has stored them.
    category_type: Any = None
    # Whether the model takes the column as a categorical one of pandas, and whether it refuses other values then.
    is_categorical: bool = False
    refuses_unknown: bool = False
    # The value that the model gets for a missing text. None also stands for a missing number.
    missing: Any = numpy.nan
    # Whether None passed an imputer in training, and reached the encoder as NaN.
    none_became_nan: bool = False
    # A text that an imputer takes for a missing value, such as "?".
    missing_word: str | None = None
    # Whether whole numbers in the sample are codes. As text, they keep leading zeros, and gaps do not make them floats.
    takes_digits: bool = False
    # Whether it is certain that no step reads the column.
    is_dropped: bool = False
    # Whether booleans with gaps stay objects. An encoder that was trained on a matrix of objects fails on floats.
    keeps_objects: bool = False
    # An entry for each step that reads the column, also behind imputers and scalers.
    readings: tuple[Reading, ...] = ()
    # Values of the training data that those steps have stored, such as the smallest.
    training_values: tuple[Any, ...] = ()
    # The mean and the standard deviation of the training data, if a scaler has stored them.
    spread: tuple[float, float] | None = None
    # The precision in which the model gets numbers; None if it is unknown. training_types.py decides it.
    dtype: str | None = None

    @property
    def is_narrow(self) -> bool:
        """Whether the numbers of a request are rounded."""
        return self.dtype in NARROW_TYPES

    def known_texts(self) -> list[Any]:
        """The values that a text feature knows; empty if it takes any."""
        if not self.is_text or self.categories is None:
            return []
        return [*all_request_values(self.categories), self.missing_word]

    def integer_type(self, label: Any) -> str | None:
        """The nullable type of pandas for its column, if its categories are integers that a float would round."""
        return None if self.categories is None else exact_type(label, self.categories)

    @property
    def has_times(self) -> bool:
        """Whether the encoder compares a column as dates or durations of numpy, and not as objects."""
        return self.category_type is not None and self.category_type.kind in "Mm"


@dataclass(frozen=True)
class Estimator:
    """A loaded file."""

    model: Any
    predict: Callable[[Any], Any]
    # Takes the text columns of the sample by their place, and returns the features; None if the model does not say
    # how many it has.
    features: Callable[[Sequence[int]], Sequence[Feature] | None]
    classes: dict[str, list[Any]] = field(default_factory=dict)
    correction: str | None = None
    # The form in which it takes rows: "table", a list of "texts", or a list of dicts as "records".
    takes: str = "table"
    # Names of the features, or None for each that has none.
    names: Sequence[str | None] = ()
    # Features to try if those above do not work, because a pipeline hands them through to its last step.
    inner_features: Sequence[Feature] = ()
    # Further methods, by their names.
    scores: dict[str, Callable[[Any], Any]] = field(default_factory=dict)
    # Gives values to try in the columns of unknown type, by their names.
    hints: Callable[[], dict[str, list[Any]]] = dict
    # The model as it was called when its feature names were not found, for the versions that were stored then.
    earlier: "Estimator | None" = None

    def described(self) -> Sequence[Feature]:
        """Empty for the boosters that describe their features only with the help of a sample."""
        try:
            return self.features(()) or ()
        except NotServable:
            return ()


@Real.register
class UnfilledNan:
    """What scikit-learn's encoders take for NaN, and its imputers let pass. None would not do: pandas 3 turns it into
    NaN only beside a text, so the answer for a row would depend on the other rows."""

    def __float__(self) -> float:
        return float("nan")


UNFILLED_NAN = UnfilledNan()


def same_name(name: object) -> str:
    """LightGBM replaces the spaces in a name."""
    return re.sub(r"\s", "_", str(name))


def listed(items: Sequence[str]) -> str:
    more = f" and {len(items) - LISTED_MAX} more" if len(items) > LISTED_MAX else ""
    return ", ".join(items[:LISTED_MAX]) + more


def are_positions(names: Sequence[Any]) -> bool:
    """Whether they only number the columns, as pandas, XGBoost and the reader of a file without a header do."""
    stems = [("", 0), ("f", 0), ("Column_", 0), ("column_", 1)]
    return any(all(str(name) == f"{stem}{at}" for at, name in enumerate(names, start)) for stem, start in stems)


def feature_order(names: Sequence[str | None], sample: Any) -> list[Any] | None:
    """Labels of the sample's columns in the order of the features; None if only their places can match them."""
    exact = {str(label): label for label in sample.columns}
    labels = {same_name(label): label for label in sample.columns}
    found = [exact.get(name, labels.get(same_name(name))) if name is not None else None for name in names]
    is_in_place = len(names) == sample.shape[1] and all(
        label in (None, other) for label, other in zip(found, sample.columns, strict=True)
    )
    if not any(names) or is_in_place and None in found:
        return None
    return [label for label in found if label is not None]


def preparation(features: dict[Any, Feature], flags: list[Any]) -> Callable[[Any], Any]:
    """Returns the function that gives rows the types that the model was trained with."""
    import pandas

    from ..serving.columns import categorical

    encoded = {
        label: (pandas.CategoricalDtype(feature.categories), feature.refuses_unknown)
        for label, feature in features.items()
        if feature.is_categorical
    }
    # Booleans with gaps are objects, which boosters refuse.
    plain = [label for label, feature in features.items() if feature.is_text is False and feature.categories is None]
    flags = [label for label in flags if label in plain and not features[label].keeps_objects]
    narrow = {label: feature.dtype for label, feature in features.items() if feature.is_narrow}
    with_none = [label for label, feature in features.items() if feature.missing is None]
    learned = {label: translation(one.categories) for label, one in features.items() if one.categories is not None}
    learned = {label: by_value for label, by_value in learned.items() if by_value}

    exact = [label for label, feature in features.items() if feature.integer_type(label)]
    for label in learned.keys() - exact:
        learned[label] = {float(value) if is_large(value) else value: one for value, one in learned[label].items()}

    def prepare(rows: Any) -> Any:
        for label in filter(rows.__contains__, exact):
            # scikit-learn makes floats of `Int64` if a value is missing.
            rows[label] = rows[label].astype(object).where(rows[label].notna(), numpy.nan)
        for label in flags:
            if rows[label].dtype == object:
                rows[label] = rows[label].astype(float)
        if narrow:
            rows = narrowed(rows, narrow)
        for label in filter(rows.__contains__, learned):
            cells = pandas.Series(translated(rows[label].tolist(), learned[label]), rows.index, dtype=object)
            rows[label] = cells.astype(features[label].category_type) if features[label].has_times else cells
        for label in filter(rows.__contains__, with_none):
            rows[label] = rows[label].astype(object).where(rows[label].notna(), None)
            if features[label].none_became_nan:
                cells = [UNFILLED_NAN if cell is None else cell for cell in rows[label]]
                rows[label] = pandas.Series(cells, rows.index, dtype=object)
        for label, (dtype, refuses_unknown) in encoded.items():
            rows[label] = categorical(str(label), rows[label], dtype, refuses_unknown)
        return rows

    return prepare


def narrowed(rows: Any, types: dict[Any, Any]) -> Any:
    """A number that is too large becomes infinite, which the model then treats as its library does."""
    wanted = {label: types[label] for label, dtype in rows.dtypes.items() if label in types and dtype.kind in "biuf"}
    distinct = {dtype.lower() for dtype in wanted.values()}
    with numpy.errstate(over="ignore"):
        # One conversion for all columns takes a fraction of the time.
        is_uniform = len(distinct) == 1 and len(wanted) == rows.shape[1]
        rows = rows.astype(distinct.pop() if is_uniform else {label: one.lower() for label, one in wanted.items()})
    nullable = {label: "float64" for label, dtype in wanted.items() if dtype == "Float32"}
    return rows.astype(nullable) if nullable else rows


def narrowed_matrix(matrix: Any, features: dict[Any, Feature]) -> Any:
    """`features` are those of the columns, by their places. They all have one type."""
    if not features:
        return matrix
    dtype = str(features[0].dtype)
    with numpy.errstate(over="ignore"):
        matrix = matrix.astype(dtype.lower())
    return matrix.astype("float64") if dtype == "Float32" else matrix


def made_up_rows(features: Sequence[Feature]) -> Any:
    numbers = numpy.arange(2.0 * len(features)).reshape(2, len(features)) / 10
    if not any(feature.name for feature in features):
        return numbers
    import pandas

    def values(feature: Feature, numbers: Any) -> Any:
        known = [] if feature.categories is None else all_request_values(feature.categories)
        if not known:
            return ["a", "b"] if feature.is_text or feature.is_dropped and feature.is_text is None else numbers
        is_plain_number = not feature.is_categorical and not isinstance(known[0], str)
        dtype = feature.integer_type(feature.name) or ("float64" if is_plain_number else None)
        return pandas.Series([known[0], known[-1]], dtype=dtype)

    return pandas.DataFrame(
        {feature.name: values(feature, numbers[:, place]) for place, feature in enumerate(features)}
    )


def ways_to_call(estimator: Estimator, version: Version) -> Iterator[Callable[[], Loaded]]:
    from . import ways

    return ways.ways_to_call(estimator, version)
