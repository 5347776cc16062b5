"""Matches the inputs of a model file with its features. The file decides their order and their categories, and the
sample supplies only what the file lacks."""

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy

from . import arrays, independence, samples
from .errors import NotServable
from .forms import Alone
from .loaded import SAMPLE_NEEDED, Call, Loaded, Version


@dataclass(frozen=True)
class Feature:
    # None if the model was trained on an array.
    name: str | None
    # None if the model does not say.
    is_text: bool | None = None
    # Values that the model has seen in training.
    categories: Any = None
    # Whether the model takes the column as a categorical one of pandas, and whether it refuses other values then.
    is_categorical: bool = False
    refuses_unknown: bool = False
    # The value that the model gets for a missing text.
    missing: Any = numpy.nan
    # A text that an imputer takes for a missing value, such as "?".
    missing_word: str | None = None

    def known_texts(self) -> list[Any]:
        """The values that a text feature knows; empty if it takes any."""
        return [*self.categories, self.missing_word] if self.is_text and self.categories is not None else []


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


def ways_to_call(estimator: Estimator, version: Version) -> Iterator[Callable[[], Loaded]]:
    doubt = independence.doubt_about(estimator.model)
    base = Loaded((), estimator.predict, doubt, classes=estimator.classes, correction=estimator.correction)
    if estimator.takes == "texts":
        yield lambda: for_one_column(base, text_sample())
    else:
        yield lambda: for_rows(base, estimator, read_sample(estimator))
        yield lambda: for_rows(base, estimator, with_dates(read_sample(estimator)))
        if estimator.inner_features:
            inner = replace(estimator, features=lambda _: estimator.inner_features)
            yield lambda: for_rows(base, inner, read_sample(inner))
        if not any(estimator.names):
            yield lambda: for_one_column(base, text_sample(is_required=True))
    if version.registered is not None:
        yield lambda: for_rows(base, estimator, samples.read_with_pandas())
        yield lambda: as_registered(base, estimator)


def same_name(name: object) -> str:
    """LightGBM replaces the spaces in a name."""
    return re.sub(r"\s", "_", str(name))


def read_sample(estimator: Estimator) -> Any:
    try:
        features = estimator.features(()) or ()
    except NotServable:
        features = ()
    by_name = {same_name(feature.name): feature for feature in features if feature.name is not None}

    def is_text(name: str, place: int) -> bool | None:
        if by_name:
            return by_name.get(same_name(name), Feature(name)).is_text
        return features[place].is_text if place < len(features) else None

    return samples.read(is_text)


def with_dates(sample: Any) -> Any:
    """Parses the dates that a text file can only hold as text."""
    import pandas

    from .columns import ISO_DATE

    def are_dates(values: Any) -> bool:
        return values.count() > 0 and all(isinstance(cell, str) and ISO_DATE.match(cell) for cell in values.dropna())

    labels = [label for label in sample.columns if are_dates(sample[label])]
    if not labels:
        raise NotServable("the sample has no dates")
    return sample.assign(**{label: pandas.to_datetime(sample[label], format="ISO8601") for label in labels})


def text_sample(is_required: bool = False) -> Any:
    """The only column of text in the sample."""
    import pandas

    sample = samples.read(lambda name, place: None)
    if sample is None and not is_required:
        return pandas.DataFrame({"text": ["a first text", "and another one"]})
    sample = pandas.DataFrame(sample).rename(columns={0: "text"})
    texts = text_places(sample)
    if len(texts) != 1:
        raise NotServable(f"it takes a list of texts, and the sample has {len(texts)} columns of text; leave one")
    return sample.iloc[:, texts]


def text_places(sample: Any) -> list[int]:
    columns = (sample.iloc[:, place].tolist() for place in range(sample.shape[1]))
    return [place for place, cells in enumerate(columns) if any(isinstance(cell, str) for cell in cells)]


def for_one_column(base: Loaded, sample: Any) -> Loaded:
    from .columns import Column, Table

    return replace(
        base,
        samples=[two_rows_at_least(sample)],
        predict=lambda rows: base.predict(rows.iloc[:, 0]),
        form=Table([Column(sample.columns[0], "text", missing="")]),
        correction="it now reads the texts, and not the name of their column",
    )


def two_rows_at_least(sample: Any) -> Any:
    """A single row does not show whether a model answers once for each row."""
    return sample.iloc[[0, 0]].reset_index(drop=True) if len(sample) == 1 else sample


def for_rows(base: Loaded, estimator: Estimator, sample: Any) -> Loaded:
    if sample is None:
        return without_sample(base, estimator)
    if not hasattr(sample, "columns"):
        form = Alone(arrays, is_table=sample.dtype.kind in "biuf")
        base = replace(base, call=Call(estimator.model))
        return replace(base, samples=[sample], form=form, feature_names=[name for name in estimator.names if name])
    from .columns import Table

    sample = two_rows_at_least(sample)
    if estimator.takes == "records":
        return replace(base, samples=[sample], predict=lambda rows: base.predict(rows.to_dict("records")))
    order = feature_order(estimator.names, sample)
    if order is None or len(order) != len(estimator.names) and works(base.predict, sample):
        order = list(sample.columns)
    elif len(order) != len(estimator.names):
        lacking = {same_name(name) for name in estimator.names} - {same_name(label) for label in order}
        raise NotServable(f"the sample lacks these features of the model: {', '.join(sorted(lacking))}")
    # Some libraries pick their columns by name. Other columns are then inputs all the same, as they always were.
    if len(order) < sample.shape[1] and not works(base.predict, sample):
        sample = sample[[label for label in sample.columns if label in order]]
    features = estimator.features(text_places(sample[order])) or ()
    if len(features) == len(order) and not any(estimator.names) or feature_order(estimator.names, sample) is None:
        by_label = dict(zip(order, features, strict=False))
    else:
        by_name = {same_name(feature.name): feature for feature in features}
        by_label = {label: by_name[same_name(label)] for label in order if same_name(label) in by_name}
    columns = [
        replace(column, missing=by_label[column.label].missing) if column.label in by_label else column
        for column in Table.of(sample).columns
    ]
    is_reordered = order != list(sample.columns)
    flags = [column.label for column in columns if column.stored == numpy.dtype(bool)]
    prepare = preparation(order if is_reordered else None, by_label, flags)
    return replace(
        base,
        samples=[sample],
        predict=lambda rows: base.predict(prepare(rows)),
        form=Table(columns),
        call=Call(estimator.model, order, by_label),
        feature_names=[str(label) for label in order],
        categories={str(label): feature.known_texts() for label, feature in by_label.items()},
        correction=base.correction or ("its features now have the order of the model" if is_reordered else None),
    )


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


def works(predict: Callable[[Any], Any], sample: Any) -> bool:
    try:
        predict(sample.head(2))
    except Exception:  # noqa: BLE001 - each library has its own exceptions
        return False
    return True


def preparation(order: list[Any] | None, features: dict[Any, Feature], flags: list[Any]) -> Callable[[Any], Any]:
    """Returns the function that gives rows the order and the types that the model was trained with."""
    import pandas

    from .columns import categorical

    encoded = {
        label: (pandas.CategoricalDtype(feature.categories), feature.refuses_unknown)
        for label, feature in features.items()
        if feature.is_categorical
    }
    # Booleans with gaps are objects, which boosters refuse.
    plain = [label for label, feature in features.items() if feature.is_text is False and feature.categories is None]
    flags = [label for label in flags if label in plain]

    def prepare(rows: Any) -> Any:
        for label, (dtype, refuses_unknown) in encoded.items():
            rows[label] = categorical(str(label), rows[label], dtype, refuses_unknown)
        for label in flags:
            if rows[label].dtype == object:
                rows[label] = rows[label].astype(float)
        return rows if order is None else rows[order]

    return prepare


def without_sample(base: Loaded, estimator: Estimator) -> Loaded:
    features = estimator.features(())
    if features is None:
        raise NotServable(f"it does not say how many features it takes; {SAMPLE_NEEDED}")
    base = replace(base, advice=f"it takes more than numbers; {SAMPLE_NEEDED}")
    return for_rows(base, estimator, made_up_rows(features))


def made_up_rows(features: Sequence[Feature]) -> Any:
    numbers = numpy.arange(2.0 * len(features)).reshape(2, len(features)) / 10
    if not any(feature.name for feature in features):
        return numbers
    import pandas

    def values(feature: Feature, numbers: Any) -> Any:
        known = [] if feature.categories is None else [one for one in feature.categories if not pandas.isna(one)]
        if not known:
            return ["a", "b"] if feature.is_text else numbers
        is_plain_number = not feature.is_categorical and not isinstance(known[0], str)
        return pandas.Series([known[0], known[-1]], dtype=float if is_plain_number else None)

    return pandas.DataFrame(
        {feature.name: values(feature, numbers[:, place]) for place, feature in enumerate(features)}
    )


def as_registered(base: Loaded, estimator: Estimator) -> Loaded:
    """Calls the model as earlier releases did, for a stored version that a new push would not get through."""
    sample = samples.read_with_pandas()
    if sample is None:
        return replace(base, samples=[made_up_rows([Feature(name) for name in estimator.names])])
    is_lightgbm = independence.package_of(type(estimator.model)) == "lightgbm" and hasattr(sample, "columns")
    texts = {sample.columns[place]: "category" for place in text_places(sample)} if is_lightgbm else {}
    if not texts:
        return replace(base, samples=[sample])
    doubt = "it has no stored categories, so LightGBM numbers the texts anew in each call"
    return replace(base, samples=[sample], predict=lambda rows: base.predict(rows.astype(texts)), doubt=doubt)
