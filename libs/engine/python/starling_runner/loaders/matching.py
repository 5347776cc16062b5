"""Makes inputs of the columns of a sample, and hands them to a model in the order and the types of its features."""

import contextlib
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy

from ..errors import NotServable
from ..loaded import Call, Loaded, Version
from ..serving import answers, arrays
from ..serving.forms import Alone
from . import absent_keys, encoders, sample_gaps, samples
from .categories import translation
from .features import Estimator, Feature, are_positions, feature_order, listed, narrowed_matrix, preparation, same_name
from .independence import package_of
from .precision_trial import PrecisionTrial
from .sample_names import Names
from .training_types import trained_as

# What a model gets in the columns that it drops. Some wrappers would refuse NaN.
FILLER = 0.0
NARROWED = "it now gets its numbers in the precision that it was trained with"


@dataclass(frozen=True)
class Match:
    """How the columns of a sample reach a model."""

    # Labels of the columns that the model gets, in its order. The sample may lack those that it drops.
    order: list[Any]
    # The features by the labels of their columns, where the model describes them.
    features: dict[Any, Feature]
    # Labels of the columns that become inputs.
    inputs: list[Any]


def calling(base: Loaded, convert: Callable[[Any], Any]) -> Loaded:
    """Converts the rows before each method of the model."""

    def converting(method: Callable[[Any], Any]) -> Callable[[Any], Any]:
        return lambda rows: method(convert(rows))

    scores = {name: converting(method) for name, method in base.scores.items()}
    return replace(base, predict=converting(base.predict), scores=scores)


def names_of(estimator: Estimator) -> Names:
    """LightGBM has spelled them if it is in the step that has them."""
    first = next(iter(encoders.steps_of(getattr(estimator.model, "best_estimator_", estimator.model))), None)
    named = first if hasattr(first, "feature_names_in_") else estimator.model
    has_lightgbm = any(package_of(type(part)) == "lightgbm" for part in encoders.objects_within(named))
    names = estimator.names if any(estimator.names) else [feature.name for feature in estimator.described()]
    return Names([name for name in names if name], has_lightgbm)


def for_rows(base: Loaded, estimator: Estimator, version: Version, sample: Any, tries: bool) -> Loaded:
    """With `tries`, the types that the file does not give are found by trial."""
    if not hasattr(sample, "columns"):
        return for_matrix(base, estimator, version, sample)
    from ..serving.columns import Table
    from . import reference_rows

    sample = two_rows_at_least(sample)
    flags = [column.label for column in Table.of(sample).columns if column.stored == numpy.dtype(bool)]
    if estimator.takes == "records":
        sample, details = absent_keys.with_all_keys(estimator, sample, version)
        base = replace(base, details=[*base.details, *details])
        base, match = calling(base, lambda rows: rows.to_dict("records")), match_keys(estimator, sample)
        sample = absent_keys.filled(sample, absent_keys.proposed(estimator.model, sample, match.order))
    else:
        match = match_columns(base.predict, estimator, version, sample)
    sample = sample[match.inputs]
    by_label = features_as_trained(estimator, match)
    order = [label for label in match.order if label in sample]
    unread = [label for label in sample if label not in order or label in by_label and by_label[label].is_dropped]
    # A request needs one input at least, which gives the number of rows.
    unread = unread[1:] if len(unread) == sample.shape[1] else unread
    sample = with_plain_texts(sample, unread)

    def arranged(features: dict[Any, Feature]) -> Callable[[Any], Any]:
        known = {label: features[label] for label in order if label in features}
        return arrangement(match, unread, preparation(known, flags))

    plain = calling(base, arranged(by_label)).predict

    def with_none(rows: Any) -> dict[Any, Feature]:
        labels = sample_gaps.inputs_needing_none(estimator.model, plain, rows, version)
        return {label: replace(one, missing=None) if label in labels else one for label, one in by_label.items()}

    by_label = with_none(sample)
    prepare, unprepared = arranged(by_label), base
    base = calling(base, prepare)
    optional = set(unread)

    unknown = [label for label in order if label not in unread and is_unknown(by_label.get(label, Feature(None)))]
    if tries and unknown and not samples.listed_types():
        from .type_trial import Trial

        names = names_of(estimator)
        trial = Trial(
            [base.predict, *base.scores.values()], sample, samples.read(lambda *_: True, names), estimator.hints()
        )
        trial.run(unknown, samples.declared_types(names))
        sample, optional = trial.sample, optional | set(trial.optional)
        unprepared = replace(unprepared, details=[*base.details, *trial.details], problems=trial.problems)
        base = calling(unprepared, prepare)
        by_label = with_none(sample)
    if estimator.takes == "table":
        tried = replace(base, samples=[sample])
        by_label = PrecisionTrial(estimator.model, tried, by_label, arranged).decided(version)
        prepare = arranged(by_label)
        base = calling(unprepared, prepare)
    if any(feature.is_narrow for feature in by_label.values()):
        wide = {label: replace(feature, dtype=None) for label, feature in by_label.items()}
        base = with_output_types_of(calling(unprepared, arranged(wide)), base, sample)
    absent_as = {}
    if estimator.takes == "records":
        proposed = absent_keys.proposed(estimator.model, sample, [label for label in order if label not in unread])
        absent_as = absent_keys.checked(proposed, estimator.predict, prepare(sample.copy()))
        optional |= {label for label, substitute in absent_as.items() if substitute != absent_keys.NOTHING}
    if version.registered is not None:
        registered = {spec["name"] for spec in version.inputs if spec["optional"]}
        optional = {label for label in sample if str(label) in registered}

    has_listed_types = bool(samples.listed_types())
    # The first rows of a sample may have none of the large integers that the model has learned.
    exact = {label: numpy.dtype(kind.lower()) for label, one in by_label.items() if (kind := one.integer_type(label))}
    columns = [
        replace(
            one,
            missing=by_label[one.label].missing if one.label in match.features else one.missing,
            optional=one.label in optional,
            stored=exact.get(one.label, one.stored) if str(one.stored) == "float64" else one.stored,
            # Only a sample of the Python client states that its integers were nullable.
            dtype=None if one.kind == "number" and not has_listed_types else one.dtype,
        )
        for one in Table.of(sample).columns
    ]
    is_table = estimator.takes == "table"
    correction = "its features now have the order of the model" if is_table and order != match.inputs else None
    if any(feature.missing is None for feature in by_label.values()):
        correction = correction or "a missing value now has the form that it had in training"
    if any(translation(one.categories) for one in by_label.values() if one.categories is not None):
        correction = correction or "its categories now reach it as the objects that it has learned"
    if exact:
        correction = correction or "its large integers are no longer rounded if another row has a missing value"
    dtypes = {column.get("dtype") or "" for column in samples.converted_columns()}
    if any(dtype.startswith(("datetime64", "timedelta64")) for dtype in dtypes - {"datetime64[ns]"}):
        correction = correction or "its times now have the zone and the unit of its sample"
    if absent_as and optional.isdisjoint(absent_as):
        correction = correction or "a key that a row leaves out is no longer a null"
    loaded = replace(
        base,
        samples=[sample],
        form=Table(columns),
        call=Call(estimator.model, order, by_label, takes_records=not is_table),
        absent_as={str(label): substitute for label, substitute in absent_as.items()},
        feature_names=[str(label) for label in order],
        categories={str(label): feature.known_texts() for label, feature in by_label.items()},
        ignored=[str(label) for label in unread if label in optional],
        correction=base.correction or correction or in_place(estimator, version, sample, prepare),
    )
    read = {label: by_label[label] for label in order if label not in unread}
    return reference_rows.checked(loaded, unprepared.predict, prepare, read) if is_table else loaded


def for_matrix(base: Loaded, estimator: Estimator, version: Version, sample: Any) -> Loaded:
    is_numeric = sample.dtype.kind in "biuf"
    features = trained_as(estimator.described()) if is_numeric and sample.shape[1:] == (len(estimator.names),) else []
    # The columns of a matrix have one type, so one of them shows it for all.
    dtype = next((feature.dtype for feature in features if feature.is_narrow), None)
    by_place = {place: replace(feature, dtype=dtype) for place, feature in enumerate(features)}
    # No sample can state the type of a previous step's output. One of float32 makes requests float32.
    if not version.follows_a_model and sample.dtype != "float32":
        tried = replace(base, samples=[sample])
        trial = PrecisionTrial(estimator.model, tried, by_place, lambda typed: partial(narrowed_matrix, features=typed))
        by_place = trial.decided(version)
    by_place = {place: feature for place, feature in by_place.items() if feature.is_narrow}
    base = replace(base, correction=base.correction or in_place(estimator, version, sample))
    if by_place:
        base = with_output_types_of(base, calling(base, lambda rows: narrowed_matrix(rows, by_place)), sample)
    return replace(
        base,
        samples=[sample],
        form=Alone(arrays, is_table=is_numeric),
        call=Call(estimator.model, features=by_place),
        feature_names=[name for name in estimator.names if name],
    )


def with_output_types_of(wide: Loaded, narrow: Loaded, sample: Any) -> Loaded:
    """A model may answer in the type of its input. Its signature must not depend on that, because versions with
    different signatures cannot share a route."""
    doubles = []
    with contextlib.suppress(Exception):
        fields = answers.fields_of(wide.predict(sample[:2].copy()))
        doubles = [name for name, values in fields.items() if arrays.tensor(values).dtype == "float64"]
    return replace(narrow, double_outputs=doubles, correction=narrow.correction or NARROWED)


def features_as_trained(estimator: Estimator, match: Match) -> dict[Any, Feature]:
    """Has a feature for each column that the model gets."""
    features = [with_hinted_none(match.features.get(label, Feature(None)), estimator) for label in match.order]
    # statsmodels has only linear models.
    declared = {} if package_of(type(estimator.model)) == "statsmodels" else samples.declared_types(names_of(estimator))
    return dict(zip(match.order, trained_as(features, [declared.get(str(one)) for one in match.order]), strict=True))


def with_hinted_none(feature: Feature, estimator: Estimator) -> Feature:
    """An encoder behind the user's own code has learned None only if that code has handed it on."""
    hinted = estimator.hints().get(str(feature.name), ()) if is_unknown(feature) and not feature.is_dropped else ()
    return replace(feature, missing=None) if any(one is None for one in hinted) else feature


def is_unknown(feature: Feature) -> bool:
    return feature.is_text is None and feature.categories is None


def match_columns(predict: Callable[[Any], Any], estimator: Estimator, version: Version, sample: Any) -> Match:
    names, labels = estimator.names, list(sample.columns)
    present = {same_name(label) for label in labels}
    lacking = [name for name in names if name is not None and same_name(name) not in present]
    order = feature_order(names, sample)
    if lacking and all(names) and are_dropped(lacking, estimator):
        found = iter(feature_order([name for name in names if name not in lacking], sample) or ())
        order = [name if name in lacking else next(found) for name in names]
    elif (
        order is not None
        and len(order) != len(names)
        or lacking
        and not (are_positions(names) or are_positions(labels))
    ):
        # A model that works all the same either does not need the features, or takes other columns for them.
        text, does_work = other_names(lacking, names, labels), works(predict, sample)
        if order is not None and not does_work:
            raise NotServable(text)
        if not does_work or len(labels) == len(names) and not is_by_name(predict, sample):
            version.refuse_or_warn(text, f"its inputs feed its features by position, because {text}")
        order = None if order is None else labels
    if order is None:
        features = estimator.features(text_places(sample)) or ()
        # Without a column for each feature, their places say nothing about what the model drops.
        features = [replace(one, is_dropped=one.is_dropped and len(features) == len(labels)) for one in features]
        return Match(labels, dict(zip(labels, features, strict=False)), labels)
    # Some libraries pick their columns by name. Other columns are then inputs all the same, as they always were.
    if not set(labels) <= set(order) and not works(predict, sample):
        labels = [label for label in labels if label in order]
    features = estimator.features(text_places(sample.reindex(columns=order))) or ()
    by_name = {same_name(feature.name): feature for feature in features}
    by_label = {label: by_name[same_name(label)] for label in order if same_name(label) in by_name}
    return Match(order, by_label, labels)


def are_dropped(names: Sequence[str], estimator: Estimator) -> bool:
    return set(names) <= {feature.name for feature in estimator.described() if feature.is_dropped}


def is_by_name(predict: Callable[[Any], Any], sample: Any) -> bool:
    """Whether the model works with the columns of the sample, but not under other names."""
    return not works(predict, sample.set_axis([f"column {place}" for place in range(sample.shape[1])], axis=1))


def other_names(lacking: Sequence[str], names: Sequence[str | None], labels: Sequence[Any]) -> str:
    known = {same_name(name) for name in names}
    others = [f"'{label}'" for label in labels if same_name(label) not in known]
    return (
        f"the sample lacks these features of the model: {listed(sorted(map(same_name, lacking)))}"
        + (f"; it has {listed(others)} instead" if others else "")
        + "; give its columns the names of the features, and push with `--sample FILE`"
    )


def match_keys(estimator: Estimator, sample: Any) -> Match:
    """A DictVectorizer ignores the keys that it does not know. It lists one with `=` by the part before that."""
    by_name = {str(feature.name): feature for feature in estimator.features(()) or ()}
    names = tuple(by_name)
    order = [label for label in sample if label in by_name or str(label).startswith(names)]
    return Match(order, {label: by_name[label] for label in order if label in by_name}, list(sample.columns))


def arrangement(match: Match, unread: Sequence[Any], prepare: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Returns the function that gives rows the columns of the model. It replaces those that the model drops, and
    leaves out any other optional input that a request lacks."""
    fillers = [label for label in match.order if label in unread or label not in match.inputs]
    if not fillers and match.order == match.inputs:
        return prepare
    filled = set(fillers)

    def arrange(rows: Any) -> Any:
        given = set(rows.columns)
        order = [label for label in match.order if label in given or label in filled]
        read = prepare(rows)[[label for label in order if label not in filled]]
        return read.reindex(columns=order, fill_value=FILLER) if fillers else read

    return arrange


def with_plain_texts(sample: Any, labels: Sequence[Any]) -> Any:
    """Dates and JSON in these columns become text, which needs no parsing and which the native engine takes."""
    from ..serving.columns import Column

    sample = sample.copy()
    for label in labels:
        column = Column.of(label, sample[label])
        if column.kind in ("datetime", "date", "duration", "json"):
            sample[label] = sample[label].map(column.written, na_action="ignore").astype(object)
    return sample


def in_place(estimator: Estimator, version: Version, sample: Any, prepare: Any = None) -> str | None:
    """The correction for a stored classifier that changes its rows. `predict_proba` once got them after `predict`."""
    model = estimator.model
    if version.registered is None or not hasattr(model, "predict_proba"):
        return None
    with warnings.catch_warnings(), contextlib.suppress(Exception):
        warnings.simplefilter("ignore")
        rows = prepare(sample[:16].copy()) if prepare else sample[:16].copy()
        first = model.predict_proba(rows)
        if not numpy.allclose(first, model.predict_proba(rows), equal_nan=True):
            return "its probabilities no longer come from rows that its `predict` has changed in place"
    return None


def text_places(sample: Any) -> list[int]:
    columns = (sample.iloc[:, place].tolist() for place in range(sample.shape[1]))
    return [place for place, cells in enumerate(columns) if any(isinstance(cell, str) for cell in cells)]


def two_rows_at_least(sample: Any) -> Any:
    """A single row does not show whether a model answers once for each row."""
    return sample.iloc[[0, 0]].reset_index(drop=True) if len(sample) == 1 else sample


def works(predict: Callable[[Any], Any], sample: Any) -> bool:
    try:
        predict(sample[:2].copy())
    except Exception:  # noqa: BLE001 - each library has its own exceptions
        return False
    return True
