"""Derives the labels of a classifier from its probabilities, so that it scores each row only once."""

import json
from collections.abc import Callable
from typing import Any

import numpy

from ..compiler.plan_file import Prevented, exact_class
from .boosters import catboost_loss, catboost_threshold
from .independence import predicting_steps

# The `predict` of these classes takes the first largest value of `predict_proba`.
BY_PROBABILITY = {
    "lightgbm.LGBMClassifier",
    "sklearn.BaggingClassifier",
    "sklearn.CalibratedClassifierCV",
    "sklearn.ExtraTreesClassifier",
    "sklearn.RandomForestClassifier",
}
# These take the largest score. Probabilities rise with the scores, but rounding may make two of them equal.
BY_SCORE = {
    "catboost.CatBoost",
    "sklearn.DecisionTreeClassifier",
    "sklearn.GradientBoostingClassifier",
    "sklearn.HistGradientBoostingClassifier",
    "sklearn.LogisticRegression",
    "xgboost.XGBClassifier",
}
# A lead that no rounding explains, even in float32: 16 of its steps below 1. A smaller lead costs a second call.
CLEAR_LEAD = 1e-6


def derivation(model: Any) -> Callable[[Any], Any]:
    """Returns a function from probabilities to labels, which gives None if only `predict` can tell them."""
    name, last = library_step(model, -1)
    classes = getattr(last, "classes_", None) if name in BY_PROBABILITY | BY_SCORE else None
    if not isinstance(classes, numpy.ndarray) or classes.ndim != 1 or len(classes) < 2 or not is_plain(name, last):
        return lambda _: None

    def labels(probabilities: Any) -> Any:
        if getattr(probabilities, "shape", ())[1:] != classes.shape:
            return None
        if name in BY_SCORE:
            ranked = numpy.sort(probabilities, axis=1)
            if not (ranked[:, -1] - ranked[:, -2] > CLEAR_LEAD).all():
                return None
        return classes[probabilities.argmax(axis=1)]

    return labels


def library_step(model: Any, place: int) -> tuple[str, Any]:
    """The first (0) or the last (-1) step, with its name. That is empty if it may be other code than a library's."""
    try:
        name = exact_class(model)
    except Prevented:
        return "", model
    if name == "sklearn.Pipeline":
        return library_step(predicting_steps(model)[place][1], place)
    if name.endswith("SearchCV") and hasattr(model, "best_estimator_"):
        return library_step(model.best_estimator_, place)
    return name, model


def is_plain(name: str, model: Any) -> bool:
    """Whether a booster has one target, and an objective that gives probabilities."""
    if name == "xgboost.XGBClassifier":
        settings = json.loads(model.get_booster().save_config())["learner"]["learner_model_param"]
        wanted = "binary:logistic" if model.n_classes_ == 2 else "multi:softprob"
        return bool(model.objective == wanted and int(settings.get("num_target", 1)) == 1)
    if name == "catboost.CatBoost":
        # Booleans are left to the library, in case a release gives them as words.
        has_plain_loss = catboost_loss(model) in ("Logloss", "MultiClass")
        return has_plain_loss and catboost_threshold(model) == 0.5 and model.classes_.dtype != bool
    return not callable(getattr(model, "objective", None))
