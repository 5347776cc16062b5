"""Loads a joblib or pickle file, and reads the features of the object in it."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy

from . import boosters
from .errors import NotServable
from .features import Estimator, Feature, same_name
from .independence import doubt_about, package_of
from .loaded import Version, class_names

# Steps that keep the columns, their order and their values, apart from the gaps.
IMPUTERS = {"SimpleImputer"}
ENCODERS = {"OneHotEncoder", "OrdinalEncoder", "TargetEncoder"}


def load_pickle(file: str, version: Version) -> Estimator:
    import joblib

    model = joblib.load(file)
    if not hasattr(model, "predict"):
        raise NotServable(f"it holds a {type(model).__name__}, which has no `predict`; push a folder with model.py")
    inner = best_of_search(model)
    steps = steps_of(inner)
    first = steps[0] if steps else inner
    takes = "texts" if reads_texts(first) else "records" if type(first).__name__ == "DictVectorizer" else "table"
    names = feature_names(model, inner)
    classes = {"probabilities": class_names(model)}

    def features(texts: Sequence[int]) -> Sequence[Feature] | None:
        return booster_features(inner, names, texts) or encoded_features(inner, names) or None

    inner_features = features_of_last_step(steps[-1], names) if len(steps) > 1 else []
    return Estimator(model, prediction_of(model), features, classes, None, takes, names, inner_features)


def prediction_of(model: Any) -> Callable[[Any], Any]:
    if package_of(type(model)) == "xgboost" and hasattr(model, "inplace_predict"):
        import xgboost

        return lambda rows: model.predict(xgboost.DMatrix(rows, enable_categorical=True))
    if not hasattr(model, "predict_proba"):
        return lambda rows: model.predict(rows)
    return lambda rows: {"label": model.predict(rows), **probability_outputs(model.predict_proba(rows))}


def probability_outputs(probabilities: Any) -> dict[str, Any]:
    """A classifier with several targets gives a list with a matrix for each."""
    if not isinstance(probabilities, list) or not all(getattr(one, "ndim", 0) == 2 for one in probabilities):
        return {"probabilities": probabilities}
    if len({one.shape for one in probabilities}) == 1:
        return {"probabilities": numpy.stack(probabilities, axis=1)}
    return {f"probabilities_{target}": one for target, one in enumerate(probabilities)}


def best_of_search(model: Any) -> Any:
    return getattr(model, "best_estimator_", model) if package_of(type(model)) == "sklearn" else model


def steps_of(model: Any) -> list[Any]:
    """The steps of a pipeline and of the pipelines in it; any other object is its own only step."""
    if type(model).__name__ != "Pipeline" or not hasattr(model, "steps"):
        return [] if model is None or isinstance(model, str) else [model]
    return [inner for _, step in model.steps for inner in steps_of(step)]


def reads_texts(step: Any) -> bool:
    if type(step).__name__ == "FeatureUnion":
        return any(reads_texts(first) for _, part in step.transformer_list for first in steps_of(part)[:1])
    return hasattr(step, "build_analyzer")


def feature_names(model: Any, inner: Any) -> list[str | None]:
    """Has None for each feature without a name, and is empty if their number is unknown."""
    if (names := getattr(model, "feature_names_in_", None)) is not None:
        return [str(name) for name in names]
    library = package_of(type(inner))
    if library == "catboost":
        return [feature.name for feature in boosters.catboost_features(inner)]
    if library == "lightgbm":
        return boosters.lightgbm_names(getattr(inner, "booster_", inner))
    if library == "xgboost" and hasattr(inner, "inplace_predict"):
        return list(inner.feature_names or [None] * inner.num_features())
    return [None] * (getattr(model, "n_features_in_", None) or 0)


def booster_features(model: Any, names: Sequence[str | None], texts: Sequence[int]) -> list[Feature]:
    """Empty if the model is no booster."""
    library = package_of(type(model))
    if library == "catboost":
        return boosters.catboost_features(model)
    if library == "lightgbm":
        return boosters.lightgbm_features(getattr(model, "booster_", model), names, texts)
    if library == "xgboost":
        return boosters.xgboost_features(model.get_booster() if hasattr(model, "get_booster") else model)
    return []


def named_features(model: Any) -> dict[str, Feature]:
    """The features that a model describes without a sample, by `same_name`."""
    inner = best_of_search(model)
    names = feature_names(model, inner)
    found = booster_features(inner, names, ()) or encoded_features(inner, names)
    return {same_name(feature.name): feature for feature in found if feature.name is not None}


def features_of_last_step(last: Any, names: Sequence[str | None]) -> list[Feature]:
    """The features of a pipeline, if its last step is a booster that has categories under the same names."""
    try:
        found = booster_features(last, feature_names(last, last), ())
    except NotServable:
        return []
    categorical = {same_name(feature.name): feature for feature in found if feature.is_categorical}
    features = [replace(categorical.get(same_name(name), Feature(name)), name=name) for name in names]
    return features if categorical and all(names) else []


def encoded_features(model: Any, names: Sequence[str | None]) -> list[Feature]:
    """Finds the columns that scikit-learn's encoders and vectorizers read."""
    features = [Feature(name) for name in names]
    note_encoders(model, list(range(len(names))), features)
    return features


def note_encoders(
    model: Any, places: list[int], features: list[Feature], missing: Any = numpy.nan, word: str | None = None
) -> None:
    """Describes the features at these places, which are the columns that `model` gets."""
    first, *rest = steps_of(model) or [None]
    if type(first).__name__ in IMPUTERS and rest:
        missing = None if first.missing_values is None else numpy.nan
        word = first.missing_values if isinstance(first.missing_values, str) else None
        first = rest[0]
        is_imputed = True
    else:
        is_imputed = False
    kind = type(first).__name__
    if kind == "ColumnTransformer":
        selected = getattr(first, "_transformer_to_input_indices", {})
        for name, transformer, _ in first.transformers_:
            if all(place < len(places) for place in selected.get(name, ())):
                note_encoders(transformer, [places[place] for place in selected.get(name, ())], features, missing, word)
    elif kind.startswith("HistGradientBoosting") and getattr(first, "_preprocessor", None) is not None:
        note_encoders(first._preprocessor, places, features)
    elif kind in ENCODERS and len(getattr(first, "categories_", ())) == len(places):
        for place, categories in zip(places, first.categories_, strict=True):
            known = categories.tolist()
            gap = None if not is_imputed and None in known else missing
            is_text = any(isinstance(category, str) for category in known)
            features[place] = Feature(features[place].name, is_text, known, missing=gap, missing_word=word)
    else:
        # An empty cell is an empty text, which is the only kind of gap that a vectorizer takes.
        is_text, is_known = reads_texts(first), first is not None and doubt_about(first) is None
        takes_numbers = is_known and kind not in ("FunctionTransformer", "FeatureUnion") and not holds_estimators(first)
        for place in places:
            if is_text:
                features[place] = Feature(features[place].name, True, missing="")
            elif takes_numbers and features[place].is_text is None:
                features[place] = Feature(features[place].name, False)


def holds_estimators(model: Any) -> bool:
    """Whether a meta-estimator may hand its input to a pipeline."""
    values = list(getattr(model, "__dict__", {}).values())
    members = [member for value in values if isinstance(value, list) for member in value]
    return any(hasattr(value, "steps") for value in values + members)
