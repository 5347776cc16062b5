"""Loads a joblib, pickle or skops file, and finds the methods and the features of the object in it."""

import functools
import zipfile
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy

from ..errors import NotServable
from ..loaded import class_names
from . import boosters, encoders, labels
from .features import Estimator, Feature, same_name
from .independence import is_within, package_of

# Methods that give further outputs on request.
SCORES = ("decision_function", "score_samples")
# The first of these that a model has gives its default response.
METHODS = ("predict", "transform", *SCORES)


def is_time_series(model: Any) -> bool:
    """Whether it is a time series model of statsmodels, or the results of one."""
    if package_of(type(model)) != "statsmodels":
        return False
    classes = (*type(model).__mro__, *type(getattr(model, "model", None)).__mro__)
    return any(is_within(kind.__module__, "statsmodels.tsa") for kind in classes)


def described(model: Any) -> Estimator:
    method = next((name for name in METHODS if hasattr(model, name)), None)
    if method is None:
        raise NotServable(
            f"it holds a {type(model).__name__}, which has no `predict` or `transform`; push a folder with model.py"
        )
    scores = {name: on_copy(getattr(model, name)) for name in SCORES if hasattr(model, name)}
    predict = prediction_of(model) if method == "predict" else getattr(model, method)
    inner = best_of_search(model)
    names = feature_names(model, inner)
    estimator = Estimator(
        model,
        on_copy(predict) if scores and not hasattr(model, "predict_proba") else predict,
        features_of(inner, names),
        {"probabilities": class_names(model)},
        names=names,
        scores=scores,
        hints=functools.cache(lambda: encoders.categories_within(model)),
    )
    if package_of(type(model)) == "statsmodels":
        from . import stats_models

        return stats_models.described(estimator)
    first, steps = encoders.first_step(inner), encoders.steps_of(inner)
    if encoders.reads_texts(first):
        return replace(estimator, takes="texts")
    if type(first).__name__ == "DictVectorizer":
        keys = encoders.record_features(first)
        return replace(estimator, takes="records", features=lambda _: keys, names=[key.name for key in keys])
    if not any(names) and any(inner_names := feature_names(first, first)):
        return replace(estimator, features=features_of(inner, inner_names), names=inner_names, earlier=estimator)
    return replace(estimator, inner_features=features_of_last_step(steps[-1], names) if len(steps) > 1 else [])


def read_object(file: str) -> Any:
    if not is_of_skops(file):
        import joblib

        return joblib.load(file)
    import skops.io

    # The file needs the same permission as a pickle, which can run any code.
    return skops.io.load(file, trusted=skops.io.get_untrusted_types(file=file))


def is_of_skops(file: str) -> bool:
    with open(file, "rb") as saved:
        if saved.read(2) != b"PK":
            return False
        with zipfile.ZipFile(saved) as archive:
            return "schema.json" in archive.namelist()


def on_copy(method: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """A step may change its rows in place, and another method gets the same rows."""
    return lambda rows: method(rows.copy())


def prediction_of(model: Any) -> Callable[[Any], Any]:
    if package_of(type(model)) == "xgboost" and hasattr(model, "inplace_predict"):
        import xgboost

        return lambda rows: model.predict(xgboost.DMatrix(rows, enable_categorical=True))
    if not hasattr(model, "predict_proba"):
        return lambda rows: model.predict(rows)
    derive = labels.derivation(model)

    def predict(rows: Any) -> dict[str, Any]:
        probabilities = model.predict_proba(rows.copy())
        derived = derive(probabilities)
        return {
            "label": model.predict(rows.copy()) if derived is None else derived,
            **probability_outputs(probabilities),
        }

    return predict


def probability_outputs(probabilities: Any) -> dict[str, Any]:
    """A classifier with several targets gives a list with a matrix for each."""
    if not isinstance(probabilities, list) or not all(getattr(one, "ndim", 0) == 2 for one in probabilities):
        return {"probabilities": probabilities}
    if len({one.shape for one in probabilities}) == 1:
        return {"probabilities": numpy.stack(probabilities, axis=1)}
    return {f"probabilities_{target}": one for target, one in enumerate(probabilities)}


def best_of_search(model: Any) -> Any:
    return getattr(model, "best_estimator_", model) if package_of(type(model)) == "sklearn" else model


def feature_names(model: Any, inner: Any) -> list[str | None]:
    """Has None for each feature without a name, and is empty if their number is unknown."""
    if (names := getattr(model, "feature_names_in_", None)) is not None:
        return [str(name) for name in names]
    return boosters.names_of(inner) or [None] * (getattr(model, "n_features_in_", None) or 0)


def features_of(model: Any, names: Sequence[str | None]) -> Callable[[Sequence[int]], Sequence[Feature] | None]:
    encoded = functools.cache(lambda: encoders.encoded_features(model, names))
    return lambda texts: boosters.features_of(model, names, texts) or encoded() or None


def named_features(model: Any) -> dict[str, Feature]:
    """The features that a model describes without a sample, by `same_name`."""
    inner = best_of_search(model)
    names = feature_names(model, inner)
    found = features_of(inner, names)(()) or ()
    return {same_name(feature.name): feature for feature in found if feature.name is not None}


def features_of_last_step(last: Any, names: Sequence[str | None]) -> list[Feature]:
    """The features of a pipeline, if its last step is a booster that has categories under the same names."""
    try:
        found = boosters.features_of(last, feature_names(last, last), ())
    except NotServable:
        return []
    categorical = {same_name(feature.name): feature for feature in found if feature.is_categorical}
    features = [replace(categorical.get(same_name(name), Feature(name)), name=name) for name in names]
    return features if categorical and all(names) else []
