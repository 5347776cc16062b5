"""Follows the columns of a request through a fitted model, to the steps that read them.

Encoders, vectorizers and boosters say which values they take. A column that reaches any other code keeps an unknown
type, which type_trial.py then looks for.
"""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy

from ..errors import NotServable
from ..serving.json_values import is_missing
from . import boosters, training_types
from .categories import all_request_values
from .column_steps import ForColumns, Part
from .features import Feature, Reading
from .independence import LIBRARIES, package_of
from .matrix_forms import is_form

ENCODERS = {"OneHotEncoder", "OrdinalEncoder", "TargetEncoder"}
# The classes of scikit-learn that hand their input on unchanged, by the attribute that holds their fitted members.
WRAPPERS = {
    "best_estimator_": "GridSearchCV RandomizedSearchCV HalvingGridSearchCV HalvingRandomSearchCV",
    "calibrated_classifiers_": "CalibratedClassifierCV",
    "estimator": "FrozenEstimator _CalibratedClassifier",
    "estimator_": "FixedThresholdClassifier TunedThresholdClassifierCV SelfTrainingClassifier RANSACRegressor",
    "estimators_": "VotingClassifier VotingRegressor StackingClassifier StackingRegressor OneVsRestClassifier "
    "OneVsOneClassifier OutputCodeClassifier MultiOutputClassifier MultiOutputRegressor",
    "regressor_": "TransformedTargetRegressor",
}
MEMBERS = {kind: attribute for attribute, kinds in WRAPPERS.items() for kind in kinds.split()}
# The fields of a feature that do not come from the step that says most about it.
OF_ALL_STEPS = ("name", "readings", "training_values", "spread")
# Most objects that are searched for encoders behind other code.
SEARCHED_MAX = 20_000


@dataclass(frozen=True)
class Source:
    """A column that still has the values of an input, apart from filled gaps and a scaler's arithmetic."""

    place: int
    # What the first imputer on its way takes for a gap; empty if there was none.
    markers: tuple[Any, ...] = ()
    # Steps behind a scaler show only the precision of the input, and not which values it takes.
    is_scaled: bool = False
    # Whether an imputer has left no NaN in the column.
    has_nan_filled: bool = False


# The columns that a step gets or gives, with None for each that was computed.
Sources = Sequence[Source | None]


def members_of(model: Any) -> list[Any]:
    """The estimators that get the input of a wrapper; empty for any other object."""
    attribute = MEMBERS.get(type(model).__name__, "") if package_of(type(model)) == "sklearn" else ""
    members = getattr(model, attribute, [])
    return members if isinstance(members, list) else [members]


def steps_of(model: Any) -> list[Any]:
    """The steps of a pipeline and of the pipelines in it; any other object is its own only step."""
    if type(model).__name__ != "Pipeline" or not hasattr(model, "steps"):
        return [] if model is None or isinstance(model, str) else [model]
    # The samplers of imbalanced-learn run only in training.
    return [inner for _, step in model.steps if not hasattr(step, "fit_resample") for inner in steps_of(step)]


def first_step(model: Any) -> Any:
    """The step that gets the input first, behind all pipelines and wrappers."""
    first = next(iter(steps_of(model)), model)
    members = members_of(first)
    return first_step(members[0]) if members else first


def reads_texts(step: Any) -> bool:
    if type(step).__name__ == "FeatureUnion":
        return any(reads_texts(first_step(part)) for _, part in step.transformer_list)
    return hasattr(step, "build_analyzer")


def encoded_features(model: Any, names: Sequence[str | None]) -> list[Feature]:
    """Describes each input by all steps that read it."""
    features = [Feature(name, is_dropped=True) for name in names]
    # The columns that come out of a transformer unchanged are read by its caller.
    note_all(follow(model, [Source(place) for place in range(len(names))], features), Feature(None), features)
    return features


def follow(model: Any, sources: Sources, features: list[Feature]) -> Sources:
    """Notes in `features` how a model reads its columns, and returns those that it gives; empty if all are computed."""
    for step in steps_of(model):
        if any(sources):
            sources = follow_step(step, sources, features)
    return sources


def follow_step(step: Any, sources: Sources, features: list[Feature]) -> Sources:
    kind, is_of_sklearn = type(step).__name__, package_of(type(step)) == "sklearn"
    if isinstance(step, ForColumns) and len(sources) == step.n_features_in_:
        return step.route(sources, lambda part, given: follow_part(part, given, features))
    if members := members_of(step):
        given = [follow(member, sources, features) for member in members]
        if hasattr(step, "final_estimator_") and not training_types.is_linear(step.final_estimator_):
            note_readings(sources, [Reading()], features)
        if getattr(step, "passthrough", False):
            follow(
                step.final_estimator_,
                [None] * (step.final_estimator_.n_features_in_ - len(sources)) + [*sources],
                features,
            )
        return given[0]
    if kind == "ColumnTransformer" and is_of_sklearn and hasattr(step, "_transformer_to_input_indices"):
        return follow_branches(step, sources, features)
    if kind == "FeatureUnion" and is_of_sklearn:
        for _, part in step.transformer_list:
            if part != "drop":
                note_all(follow(part, sources, features), Feature(None), features)
        return ()
    if (
        kind == "FunctionTransformer"
        and is_of_sklearn
        and (step.func is None or is_form(step.func))
        and not step.validate
    ):
        return sources
    read = Feature(None, readings=(training_types.reading_by(step, is_whole=all(sources)),))
    note_training_values(step, sources, features)
    if kind == "SimpleImputer":
        return follow_imputer(step, read, sources, features)
    if kind in training_types.SCALERS and is_of_sklearn:
        note_all(sources, replace(read, is_text=False), features)
        return [source and replace(source, is_scaled=True) for source in sources]
    described = described_by(step) if any(source and not source.is_scaled for source in sources) else []
    if len(described) == len(sources):
        # Categories that the user has listed show nothing about the training data.
        are_learned = kind in ENCODERS and isinstance(getattr(step, "categories", None), str)
        for source, feature in zip(sources, described, strict=True):
            if are_learned and source and source.has_nan_filled:
                feature = with_none_for_nan(feature)
            note_all([source], replace(feature, readings=feature.readings or read.readings), features)
    elif reads_texts(step):
        # An empty cell is an empty text, which is the only kind of gap that a vectorizer takes.
        note_all(sources, Feature(None, True, missing=""), features)
    elif package_of(type(step)) == "category_encoders":
        return follow_category_encoder(step, sources, features)
    else:
        note_all(sources, replace(read, is_text=False if takes_numbers(step) else None), features)
    return ()


def follow_branches(transformer: Any, sources: Sources, features: list[Feature]) -> Sources:
    given: list[Source | None] = []
    for name, branch, _ in transformer.transformers_:
        places = transformer._transformer_to_input_indices.get(name, ())
        if branch == "drop" or not places:
            continue
        if max(places) >= len(sources):
            note_all(sources, Feature(None), features)
            return ()
        kept = follow(branch, [sources[place] for place in places], features)
        span = transformer.output_indices_[name]
        if len(kept) != span.stop - span.start or transformer.transformer_weights:
            note_all(kept, Feature(None), features)
            kept = [None] * (span.stop - span.start)
        given += kept
    return given


def follow_part(part: Part, sources: Sources, features: list[Feature]) -> Sources:
    kept = follow(part.step, sources, features)
    if len(kept) == part.width:
        return kept
    note_all(kept, Feature(None), features)
    return [None] * part.width


def follow_imputer(imputer: Any, read: Feature, sources: Sources, features: list[Feature]) -> Sources:
    is_numeric = getattr(imputer, "_fit_dtype", numpy.dtype(object)).kind in "biuf"
    missing = None if imputer.missing_values is None and not is_numeric else numpy.nan
    note_all(sources, replace(read, is_text=False if is_numeric else None, missing=missing), features)
    marked = [source and replace(source, markers=source.markers or (imputer.missing_values,)) for source in sources]
    # It leaves out the columns that had no value in training.
    keeps_all = getattr(imputer, "keep_empty_features", False)
    fills_nan = isinstance(imputer.missing_values, float) and is_missing(imputer.missing_values)
    kept = [
        replace(source, has_nan_filled=True) if source and fills_nan and not is_missing(fill) else source
        for source, fill in zip(marked, imputer.statistics_, strict=False)
        if keeps_all or fill is None or not is_missing(fill)
    ]
    return kept + [None] * (len(imputer.indicator_.features_) if imputer.add_indicator else 0)


def follow_category_encoder(encoder: Any, sources: Sources, features: list[Feature]) -> Sources:
    """An encoder of the package category_encoders reads the columns `cols`, and passes the others on."""
    names, known = list(getattr(encoder, "feature_names_in_", ())), listed_categories(encoder)
    encoded, given = getattr(encoder, "cols", None), getattr(encoder, "feature_names_out_", None)
    if len(names) != len(sources) or encoded is None or given is None:
        note_all(sources, Feature(None), features)
        return ()
    for name, source in zip(names, sources, strict=True):
        if name in known:
            # These encoders take None and NaN alike.
            note_all([source], of_categories([numpy.nan if one is None else one for one in known[name]]), features)
        elif name in encoded or name not in given:
            note_all([source], Feature(None), features)
    passed = {name: source for name, source in zip(names, sources, strict=True) if name not in encoded}
    return [passed.get(name) for name in given]


def listed_categories(encoder: Any) -> dict[Any, list[Any]]:
    """Empty for the encoders that hash or split their values."""
    inner = getattr(encoder, "ordinal_encoder", None) or encoder
    if type(inner).__name__ == "OrdinalEncoder":
        mappings = {entry["col"]: entry["mapping"] for entry in inner.mapping}
        return {name: list(mapping.keys()) for name, mapping in mappings.items()}
    if type(inner).__name__ in ("CatBoostEncoder", "LeaveOneOutEncoder"):
        return {name: mapping.index.tolist() for name, mapping in inner.mapping.items()}
    return {}


def described_by(step: Any) -> list[Feature]:
    """The features of an encoder or a booster; empty for any other step."""
    kind = type(step).__name__
    if kind in ENCODERS and hasattr(step, "categories_"):
        return [
            replace(of_categories(objects_of(known)), category_type=known.dtype, readings=(Reading(known.dtype.name),))
            for known in step.categories_
        ]
    if package_of(type(step)) == "sklearn" and getattr(step, "_preprocessor", None) is not None:
        found = encoded_features(step._preprocessor, [None] * step.n_features_in_)
        return [replace(feature, is_text=bool(feature.is_text), keeps_objects=True) for feature in found]
    try:
        return boosters.features_of(step, boosters.names_of(step), ())
    except NotServable:
        return [Feature(None)] * len(boosters.names_of(step))


def objects_of(categories: Any) -> list[Any]:
    if categories.dtype.kind not in "Mm":
        return list(categories.tolist())
    import pandas

    # numpy would give nanoseconds as integers.
    return list(pandas.Index(categories))


def of_categories(known: list[Any]) -> Feature:
    return Feature(None, any(isinstance(value, str) for value in all_request_values(known)), known)


def takes_numbers(step: Any) -> bool:
    kind = type(step).__name__
    if kind == "FunctionTransformer":
        return type(step.func).__name__ == "ufunc"
    values = list(getattr(step, "__dict__", {}).values())
    parts = values + [member for value in values if isinstance(value, list) for member in value]
    holds_pipeline = any(hasattr(part, "steps") for part in parts)
    return (
        package_of(type(step)) in LIBRARIES
        and kind not in ("ColumnTransformer", "FeatureHasher")
        and not holds_pipeline
    )


def note_all(sources: Sources, read: Feature, features: list[Feature]) -> None:
    """Adds how one step reads these columns to what other steps have said."""
    note_readings(sources, read.readings or [Reading()], features)
    for source in filter(None, sources):
        if source.is_scaled:
            continue
        known = features[source.place]
        found = replace(read, **{field: getattr(known, field) for field in OF_ALL_STEPS})
        if source.markers and found.categories is not None:
            [marker] = source.markers
            word = marker if isinstance(marker, str) else None
            found = replace(found, missing=None if marker is None else numpy.nan, missing_word=word)
        if known.categories is not None and found.categories is not None and not known.is_categorical:
            # The members of an ensemble may have seen different rows.
            found = replace(found, categories=list(dict.fromkeys([*known.categories, *found.categories])))
        features[source.place] = with_missing_value(max(found, known, key=precedence), known)


def with_none_for_nan(feature: Feature) -> Feature:
    """A NaN that an encoder has learned behind an imputer of NaN was None in the training data. The imputer let it
    pass, and pandas 3 turned it into NaN between the two steps."""
    are_nan = [isinstance(one, float) and is_missing(one) for one in feature.categories]
    if not any(are_nan):
        return feature
    categories = [None if is_nan else one for one, is_nan in zip(feature.categories, are_nan, strict=True)]
    return replace(feature, categories=categories, none_became_nan=True)


def with_missing_value(feature: Feature, known: Feature) -> Feature:
    """A missing value that an encoder has learned goes before the one that an imputer looks for."""
    learned = [one for one in (() if feature.categories is None else feature.categories) if is_missing(one)]
    if not learned:
        return replace(feature, missing=None) if known.missing is None else feature
    return replace(feature, missing=None if any(one is None for one in learned) else numpy.nan)


def note_readings(sources: Sources, readings: Sequence[Reading], features: list[Feature]) -> None:
    for source in filter(None, sources):
        known = features[source.place]
        features[source.place] = replace(known, readings=(*known.readings, *readings))


def note_training_values(step: Any, sources: Sources, features: list[Feature]) -> None:
    for source, values in zip(sources, training_types.training_values(step), strict=False):
        if source and not source.is_scaled:
            known = features[source.place]
            features[source.place] = replace(known, training_values=(*known.training_values, *values))
    for source, spread in zip(sources, training_types.spreads(step), strict=False):
        if source and not source.is_scaled:
            features[source.place] = replace(features[source.place], spread=spread)


def precedence(feature: Feature) -> tuple[bool, ...]:
    """A step that takes numbers also takes their digits, so the step that says most decides."""
    has_categories, has_type = feature.categories is not None, feature.is_text is not None
    return not feature.is_dropped, feature.is_categorical, bool(feature.is_text), has_categories, has_type


def record_features(vectorizer: Any) -> list[Feature]:
    """The keys of a DictVectorizer. It lists a key with numbers as `km`, and one with texts as `zone=43`."""
    numeric, texts = set(), dict[str, list[str]]()
    for listed in map(str, vectorizer.feature_names_):
        key, separator, text = listed.partition(vectorizer.separator)
        texts.setdefault(key, []).extend([text] if separator else [])
        numeric.add(None if separator else key)

    def feature(key: str, known: list[str]) -> Feature:
        if not known:
            return Feature(key, False)
        # A key is listed in both ways if its texts had gaps, or if its numbers had a word such as "unknown".
        return Feature(key, None if key in numeric and not any(map(str.isdigit, known)) else True, known)

    return list(itertools.starmap(feature, texts.items()))


def categories_within(model: Any) -> dict[str, list[Any]]:
    """The categories of all encoders anywhere in a model, by the name of the column that they were fitted on. Other
    code may change a column before it gets there, so these are only values to try."""
    found: dict[str, list[Any]] = {}
    for part in objects_within(model):
        names = vars(part).get("feature_names_in_")
        if names is not None and package_of(type(part)) in (*LIBRARIES, "category_encoders"):
            for feature in encoded_features(part, [str(name) for name in names]):
                if feature.categories is not None:
                    found.setdefault(str(feature.name), list(feature.categories))
    return found


def objects_within(model: Any) -> Iterator[Any]:
    """The outer ones come first."""
    pending, seen = [model], {id(model)}
    for part in pending:
        if isinstance(part, (list, tuple, dict)):
            inner = part.values() if isinstance(part, dict) else part
        elif hasattr(part, "__dict__") and not isinstance(part, (type, type(numpy))):
            yield part
            inner = vars(part).values()
        else:
            continue
        for one in itertools.islice(inner, SEARCHED_MAX):
            if id(one) not in seen and not isinstance(one, (str, int, float)) and len(seen) < SEARCHED_MAX:
                seen.add(id(one))
                pending.append(one)
