"""Exports the naive Bayes classifiers of scikit-learn. Their scores are the joint log likelihood of each class."""

from typing import Any

import numpy

from .linear import weighted_sums
from .plan_file import Exported, Output, Step
from .rows import FINITE, Exporter, Rows, dtype_of
from .trees import LIBRARY


def outputs_of(model: Any) -> dict[str, Output]:
    return {"predict": Output(["best"], model.classes_), "predict_proba": Output(["posterior"])}


def export_multinomial(model: Any, rows: Rows) -> Exported:
    return weighted_sums(model.feature_log_prob_, model.class_log_prior_, rows, outputs_of(model))


def export_complement(model: Any, rows: Rows) -> Exported:
    priors = model.class_log_prior_ if len(model.classes_) == 1 else 0.0
    return weighted_sums(model.feature_log_prob_, priors, rows, outputs_of(model))


def export_bernoulli(model: Any, rows: Rows) -> Exported:
    absent = numpy.log(1 - numpy.exp(model.feature_log_prob_))
    ops: list[Step] = []
    if model.binarize is not None:
        # numpy rounds a float of Python before it compares it with float32.
        is_rounded = dtype_of(rows.example) == "float32" and not isinstance(model.binarize, numpy.float64)
        ops.append({"above": float(numpy.float32(model.binarize) if is_rounded else model.binarize)})
    bases = model.class_log_prior_ + absent.sum(axis=1)
    return weighted_sums(model.feature_log_prob_ - absent, bases, rows, outputs_of(model), *ops)


def export_gaussian(model: Any, rows: Rows) -> Exported:
    rows.require_double(model.theta_)
    gaussian = {
        "means": model.theta_.astype("f8"),
        "variances": model.var_.astype("f8"),
        "log_peaks": [float(-0.5 * numpy.log(2 * numpy.pi * variances).sum()) for variances in model.var_],
        "log_priors": numpy.log(model.class_prior_).tolist(),
    }
    features = rows.features(model.n_features_in_, *FINITE)
    return Exported.of(LIBRARY, features, {"gaussian": gaussian}, outputs_of(model))


EXPORTERS: dict[str, Exporter] = {
    "sklearn.BernoulliNB": export_bernoulli,
    "sklearn.ComplementNB": export_complement,
    "sklearn.GaussianNB": export_gaussian,
    "sklearn.MultinomialNB": export_multinomial,
}
