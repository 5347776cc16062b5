"""Finds fitted states that the installed scikit-learn is known to misread. Such a pickle loads without an error, and then
gives other answers than in training."""

import gc
import sys
from collections.abc import Callable, Iterable
from typing import Any

from .. import versions
from ..loaded import Loaded, Version

LIBRARY = "scikit-learn"


def check(loaded: Loaded, kind: str, version: Version) -> None:
    for fault in dict.fromkeys(filter(None, map(fault_of, parts_of(loaded)))):
        both = versions.differing.get(LIBRARY)
        cure = versions.cure(LIBRARY, *both) if both else f"Train it again with the installed {LIBRARY}"
        warning = f"The model's predictions may be wrong, because {fault}. {cure}."
        if kind == "code":
            # The code may never call the object.
            versions.warn(warning)
        else:
            version.refuse_or_warn(f"{fault}{versions.writers()}. {cure}", warning)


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


FAULTS: dict[str, Callable[[Any], str | None]] = {
    "TfidfTransformer": lost_weights,
    "LogisticRegression": other_probabilities,
    "LogisticRegressionCV": other_probabilities,
}
