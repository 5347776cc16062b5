"""The ways to call a model file, the best one first. The file decides the order of its features and their categories,
and the sample supplies only what the file lacks."""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from ..errors import NotServable
from ..loaded import SAMPLE_NEEDED, Call, Loaded, Version
from . import absent_keys, encoders, independence, samples
from .features import Estimator, Feature, listed, made_up_rows, same_name
from .labels import library_step
from .matching import calling, for_rows, names_of, text_places, two_rows_at_least, works

VECTORIZERS = {"sklearn.CountVectorizer", "sklearn.HashingVectorizer", "sklearn.TfidfVectorizer"}


def ways_to_call(estimator: Estimator, version: Version) -> Iterator[Callable[[], Loaded]]:
    yield from ways_of_push(estimator, version)
    if version.registered is not None:
        yield from ways_of_stored(estimator, version)


def ways_of_push(estimator: Estimator, version: Version) -> Iterator[Callable[[], Loaded]]:
    return (partial(with_working_scores, way) for way in new_ways(base_of(estimator), estimator, version))


def ways_of_stored(estimator: Estimator, version: Version) -> Iterator[Callable[[], Loaded]]:
    for one in filter(None, (estimator, estimator.earlier)):
        yield from (partial(with_working_scores, way) for way in stored_ways(base_of(one), one, version))


def base_of(one: Estimator) -> Loaded:
    doubt = independence.doubt_about(one.model)
    base = Loaded((), one.predict, doubt, classes=one.classes, correction=one.correction, scores=one.scores)
    return replace(base, has_own_threads=has_own_threads(one.model))


def has_own_threads(model: Any) -> bool:
    last = (encoders.steps_of(model) or [model])[-1]
    is_booster = independence.package_of(type(last)) in ("xgboost", "lightgbm", "catboost")
    jobs = getattr(last, "n_jobs", None)
    return jobs == -1 or jobs is None and (is_booster or type(last).__name__.startswith("HistGradientBoosting"))


def new_ways(
    base: Loaded, estimator: Estimator, version: Version, tries: bool = True
) -> Iterator[Callable[[], Loaded]]:
    """With `tries`, the types that the file does not give are found by trial."""

    def for_sample(one: Estimator, convert: Callable[[Any], Any] = lambda sample: sample) -> Loaded:
        sample = convert(read_sample(one))
        if sample is not None:
            return for_rows(base, one, version, sample, tries)
        features = one.features(())
        if features is None:
            raise NotServable(f"it does not specify how many features it takes; {SAMPLE_NEEDED}")
        if one.takes == "records":
            absent_keys.check_count(features, version)
        advised = replace(base, advice=f"it takes more than numbers; {SAMPLE_NEEDED}", is_sample_made_up=True)
        return for_rows(advised, one, version, made_up_rows(features), tries)

    def with_times() -> Loaded:
        from . import sample_times

        return sample_times.checked(for_sample(estimator, sample_times.with_dates), read_sample(estimator), version)

    if estimator.takes == "texts":
        with_call = replace(base, call=Call(estimator.model, takes_texts=True))
        yield lambda: for_one_column(with_call, text_sample(), as_list=begins_with_vectorizer(estimator.model))
        return
    if listed_types := samples.listed_types():
        from .typed_samples import plain_unless_it_differs, with_categories

        categorical = partial(for_sample, estimator, partial(with_categories, dtypes=listed_types))
        yield lambda: plain_unless_it_differs(for_sample(estimator), categorical, listed_types)
        yield categorical
    else:
        yield lambda: for_sample(estimator)
    yield with_times
    if version.registered is not None:
        yield lambda: for_sample(estimator, without_infinities)
    if estimator.inner_features:
        yield lambda: for_sample(replace(estimator, features=lambda _: estimator.inner_features))
    if not any(estimator.names):
        yield lambda: for_one_column(base, text_sample(is_required=True))


def stored_ways(base: Loaded, estimator: Estimator, version: Version) -> Iterator[Callable[[], Loaded]]:
    """For a stored version to which a new push would give other inputs."""
    type_of = registered_types(estimator, version)

    def features(texts: Sequence[int]) -> list[Feature] | None:
        found = estimator.features(texts)
        return [with_type(one, type_of(place, one), estimator) for place, one in enumerate(found)] if found else None

    base = with_stored_note(base, estimator, version)
    yield from new_ways(base, replace(estimator, features=features), version, tries=False)
    yield lambda: for_rows(base, estimator, version, required(samples.read_with_pandas()), tries=False)
    yield lambda: as_registered(base, estimator)


def registered_types(estimator: Estimator, version: Version) -> Callable[[int, Feature], str | None]:
    """Returns the function that gives the registered type of a feature at a place."""
    inputs = version.inputs
    types = {same_name(spec["name"]): spec["data_type"] for spec in inputs}

    def type_of(place: int, feature: Feature) -> str | None:
        is_in_place = same_name(feature.name) not in types and len(inputs) == len(estimator.names)
        return inputs[place]["data_type"] if is_in_place else types.get(same_name(feature.name))

    return type_of


def with_stored_note(loaded: Loaded, estimator: Estimator, version: Version) -> Loaded:
    type_of = registered_types(estimator, version)
    described = enumerate(estimator.described())
    codes = [
        f"'{one.name or place + 1}'"
        for place, one in described
        if one.is_text and type_of(place, one) not in (None, "BYTES")
    ]
    if codes:
        fault = (
            f"the model was trained with text in {listed(codes)}, but this version was registered with numbers there, "
            "so its predictions may be wrong; push the file again"
        )
        return replace(loaded, faults=[fault])
    kept = "this version keeps the inputs that it was registered with; push the file again for those that it describes"
    return replace(loaded, details=[kept])


def with_type(feature: Feature, datatype: str | None, estimator: Estimator) -> Feature:
    """Makes a feature give an input of the registered type."""
    if datatype == "BYTES" and not feature.is_text and not feature.is_categorical:
        known = [str(one) for one in estimator.hints().get(str(feature.name), ["0", "1"])]
        return replace(feature, is_text=None, categories=known, takes_digits=True)
    if datatype not in (None, "BYTES") and feature.is_text is not False:
        return Feature(feature.name, None if datatype == "BOOL" else False, is_dropped=feature.is_dropped)
    return feature


def required(sample: Any) -> Any:
    if sample is None:
        raise NotServable("there is no sample")
    return sample


def with_working_scores(way: Callable[[], Loaded]) -> Loaded:
    loaded = way()
    return replace(loaded, scores={name: one for name, one in loaded.scores.items() if works(one, loaded.samples[0])})


def read_sample(estimator: Estimator) -> Any:
    features = estimator.described()
    by_name = {same_name(feature.name): feature for feature in features if feature.name is not None}

    def feature_of(name: str, place: int) -> Feature:
        if by_name:
            return by_name.get(same_name(name), Feature(name))
        return features[place] if place < len(features) else Feature(name)

    names = names_of(estimator)
    sample = samples.read(lambda name, place: feature_of(name, place).is_text, names)
    columns = enumerate(getattr(sample, "columns", ()))
    codes = {
        place
        for place, label in columns
        if feature_of(str(label), place).takes_digits and sample.iloc[:, place].dtype.kind in "iuf"
    }
    return samples.read(lambda name, at: at in codes or feature_of(name, at).is_text, names) if codes else sample


def without_infinities(sample: Any) -> Any:
    """Earlier releases read them as missing values."""
    return required(sample).replace([math.inf, -math.inf], math.nan)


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


def begins_with_vectorizer(model: Any) -> bool:
    """Whether only a vectorizer of scikit-learn gets the texts. It iterates over them, so a list equals a Series."""
    return library_step(model, 0)[0] in VECTORIZERS


def for_one_column(base: Loaded, sample: Any, as_list: bool = False) -> Loaded:
    from ..serving.columns import Column, PlainColumns, Table

    label = sample.columns[0]
    return replace(
        calling(base, lambda rows: rows[label].tolist() if as_list else rows.iloc[:, 0]),
        samples=[two_rows_at_least(sample)],
        form=(PlainColumns if as_list else Table)([Column(label, "text", missing="")]),
        correction="it now reads the texts, and not the name of their column",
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
    doubt = "it has no stored categories, so LightGBM numbers the texts again in each call"
    return replace(base, samples=[sample], predict=lambda rows: base.predict(rows.astype(texts)), doubt=doubt)
