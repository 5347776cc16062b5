"""Finds fitted states that the installed scikit-learn is known to misread. Such a pickle loads without an error, and then
gives other answers than in training."""

import contextlib
import gc
import inspect
import sys
from collections.abc import Callable, Iterable
from typing import Any

from .. import versions
from ..environments import specifiers
from ..loaded import Loaded, Version

LIBRARY = "scikit-learn"
# With these values, as with None and False, a new setting keeps the behavior of earlier releases.
NEUTRAL_VALUES = ("auto", "warn", "deprecated")
# For two classes and one of these losses, the `decision_function` of these classifiers is the logit of their probability.
LOG_ODDS_LOSSES = (None, "log_loss")
LOG_ODDS = (
    "LogisticRegression LogisticRegressionCV SGDClassifier LinearDiscriminantAnalysis QuadraticDiscriminantAnalysis "
    "GradientBoostingClassifier HistGradientBoostingClassifier AdaBoostClassifier LGBMClassifier"
)


def check(loaded: Loaded, kind: str, version: Version) -> list[str]:
    """Refuses a saved model that is misread. Returns the problems that may have no effect, each with its remedy."""
    both, parts = versions.differing.get(LIBRARY), list(parts_of(loaded))
    cure = versions.cure(LIBRARY, *both) if both else f"Train it again with the installed {LIBRARY}"
    faults = list(dict.fromkeys(filter(None, map(fault_of, parts))))
    # A model.py may never call the object.
    possible = faults if kind == "code" else []
    for fault in faults if kind != "code" else ():
        stored = f"The model's predictions may be wrong, because {fault}. {cure}."
        version.refuse_or_warn(f"{fault}{versions.writers()}. {cure}", stored)

    is_newer = both and specifiers.release(both[0]) > specifiers.release(both[1])
    if is_newer and (settings := sorted({name for part in parts for name in unknown_settings(part)})):
        possible.append(f"the installed {LIBRARY} ignores its setting {versions.some_of(settings)}")
    return [f"{problem}{versions.writers()}. {cure}" for problem in possible]


def unknown_settings(part: Any) -> list[str]:
    """The public attributes that a new estimator of the same class would not have. Fitted ones end in `_`."""
    kind = type(part)
    is_of_library = issubclass(kind, sys.modules["sklearn.base"].BaseEstimator) and kind.__module__.startswith(
        "sklearn."
    )
    # Private classes, such as those of Gaussian processes, do not keep that rule.
    if not is_of_library or kind.__name__.startswith("_"):
        return []
    state, known = vars(part), set(inspect.signature(kind).parameters)
    # Unlike `clone`, this works for a pickle that lacks a parameter which its release has removed.
    with contextlib.suppress(Exception):
        known |= vars(kind(**{name: state[name] for name in known & state.keys()})).keys()
    return [
        f"`{name}` of {kind.__name__}"
        for name, value in state.items()
        if name not in known and name == name.strip("_")
        if value is not None and value is not False and not (isinstance(value, str) and value in NEUTRAL_VALUES)
    ]


def parts_of(loaded: Loaded) -> Iterable[Any]:
    if "sklearn" not in sys.modules:
        return ()
    if loaded.call is None:
        # Only the model's own code knows where it keeps its estimators.
        return gc.get_objects() if LIBRARY in versions.differing else ()
    from .encoders import objects_within

    return objects_within(loaded.call.model)


def fault_of(part: Any) -> str | None:
    find = FAULTS.get(type(part).__name__)
    return find(part) if find and type(part).__module__.startswith("sklearn.") else None


def lost_weights(weighting: Any) -> str | None:
    """Up to 1.4 they were a diagonal matrix under another name."""
    is_lost = weighting.use_idf and "_idf_diag" in vars(weighting) and not hasattr(weighting, "idf_")
    return f"the installed {LIBRARY} does not find the weights of its TF-IDF" if is_lost else None


def other_probabilities(model: Any) -> str | None:
    """Before 1.8, `multi_class` and the solver decided between a softmax and one sigmoid for each class."""
    import warnings

    import numpy

    chosen = vars(model).get("multi_class")
    if chosen is None or not hasattr(model, "coef_"):
        return None
    weights = model.coef_.toarray() if hasattr(model.coef_, "toarray") else model.coef_
    by_solver = ("liblinear", "newton-cholesky") if chosen == "auto" else ("liblinear",)
    is_softmax = chosen == "multinomial" or (
        chosen in ("auto", "deprecated") and len(weights) > 1 and model.solver not in by_solver
    )
    # Each of these rows raises one score by 1.
    rows = weights / numpy.maximum((weights**2).sum(axis=1, keepdims=True), numpy.finfo(float).tiny)
    with warnings.catch_warnings(), numpy.errstate(all="ignore"):
        warnings.simplefilter("ignore")
        scores = rows @ weights.T + model.intercept_
        scores = numpy.hstack([-scores, scores]) if len(weights) == 1 else scores
        shares = numpy.exp(scores - scores.max(axis=1, keepdims=True)) if is_softmax else 1 / (1 + numpy.exp(-scores))
        if numpy.allclose(model.predict_proba(rows), shares / shares.sum(axis=1, keepdims=True), 1e-3, 1e-6, True):
            return None
    fitted = "with a softmax" if is_softmax else "one-versus-rest"
    return f"its logistic regression was fitted {fitted}, and the installed {LIBRARY} computes other probabilities"


def calibrates_probabilities(release: str | None = None) -> bool:
    """From 1.10 on, calibration prefers `predict_proba` to `decision_function`, and a sigmoid gets its logit."""
    return specifiers.release(release or sys.modules["sklearn"].__version__) >= (1, 10)


def other_calibration(fold: Any) -> str | None:
    from .encoders import members_of, steps_of

    last, releases = fold.estimator, versions.differing.get(LIBRARY, ())
    if len(set(map(calibrates_probabilities, releases))) < 2 or not hasattr(last, "predict_proba"):
        return None
    if not hasattr(last, "decision_function"):
        is_same = fold.method != "sigmoid"
    else:
        while len(members := members_of(last := steps_of(last)[-1])) == 1:
            last = members[0]
        is_log_odds = type(last).__name__ in LOG_ODDS.split() and getattr(last, "loss", None) in LOG_ODDS_LOSSES
        has_softmax = len(fold.classes) > 2 and type(last).__name__ != "SGDClassifier"
        is_same = is_log_odds and {"sigmoid": len(fold.classes) == 2, "temperature": has_softmax}.get(
            fold.method, False
        )
    return None if is_same else f"its calibration was fitted on other scores than the installed {LIBRARY} gives it"


FAULTS: dict[str, Callable[[Any], str | None]] = {
    "_CalibratedClassifier": other_calibration,
    "TfidfTransformer": lost_weights,
    "LogisticRegression": other_probabilities,
    "LogisticRegressionCV": other_probabilities,
}
