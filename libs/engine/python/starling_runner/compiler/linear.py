"""Exports the linear models of scikit-learn."""

from typing import Any

import numpy

from .plan_file import Exported, Output, Prevented, Step
from .rows import FINITE, Exporter, Rows
from .trees import LIBRARY, LINKS

REGRESSORS = ["LinearRegression", "Ridge", "RidgeCV", "Lasso", "LassoCV", "ElasticNet", "ElasticNetCV", "LinearSVR"]
REGRESSORS += [f"{name}Regressor" for name in ("SGD", "Huber", "Quantile", "Poisson", "Gamma", "Tweedie")]
CLASSIFIERS = ["LogisticRegression", "LogisticRegressionCV", "RidgeClassifier", "RidgeClassifierCV"]
CLASSIFIERS += ["SGDClassifier", "Perceptron", "LinearSVC"]


def export_regressor(model: Any, rows: Rows) -> Exported:
    loss = getattr(model, "_base_loss", None)
    return linear(model, rows, {"predict": Output(LINKS[type(loss.link).__name__] if loss else ())})


def export_classifier(model: Any, rows: Rows) -> Exported:
    if getattr(getattr(model, "_label_binarizer", None), "y_type_", "").startswith("multilabel"):
        raise Prevented("it is a classifier with several targets")
    is_binary = len(model.classes_) == 2
    outputs = {"predict": Output([{"above": 0.0} if is_binary else "best"], model.classes_)}
    outputs["decision_function"] = Output()
    if hasattr(model, "predict_proba"):
        is_one_versus_rest = type(model).__name__ == "SGDClassifier"
        if is_one_versus_rest and model.loss != "log_loss":
            raise Prevented(f"it has the loss {model.loss}")
        several: list[Step] = ["logistic", "normalize"] if is_one_versus_rest else ["softmax"]
        outputs["predict_proba"] = Output(["logistic", "with_complement"] if is_binary else several)
    return linear(model, rows, outputs)


def linear(model: Any, rows: Rows, outputs: dict[str, Output]) -> Exported:
    return weighted_sums(model.coef_, model.intercept_, rows, outputs)


def weighted_sums(weights: Any, bases: Any, rows: Rows, outputs: dict[str, Output], *ops: Step) -> Exported:
    """`weights` has a row for each score. `ops` are applied to the features first."""
    weights = numpy.atleast_2d(weights.toarray() if hasattr(weights, "toarray") else weights)
    rows.require_double(weights)
    bases = list(numpy.broadcast_to(bases, len(weights)).astype(float))
    features = rows.features(weights.shape[1], *FINITE, *ops)
    return Exported.of(LIBRARY, features, {"linear": {"weights": weights.astype("f8"), "bases": bases}}, outputs)


EXPORTERS: dict[str, Exporter] = {
    **{f"sklearn.{name}": export_regressor for name in REGRESSORS},
    **{f"sklearn.{name}": export_classifier for name in CLASSIFIERS},
}
