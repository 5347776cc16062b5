"""Exports the support vector machines of scikit-learn that have a kernel.

The private attributes have the signs with which the library predicts. For two classes, the public ones have the others.
"""

from typing import Any

import numpy

from .linear import weighted_sums
from .plan_file import Exported, Output, Prevented, Step, stored_rows
from .rows import FINITE, Exporter, Rows
from .trees import LIBRARY

# A linear kernel becomes a linear model, if that has at most so many weights.
WEIGHTS_MAX = 1 << 22
CLASSES_MAX = 256


def export_classifier(model: Any, rows: Rows) -> Exported:
    if len(model.classes_) > CLASSES_MAX:
        raise Prevented(f"it has more than {CLASSES_MAX} classes")
    is_binary = len(model.classes_) == 2
    is_by_class = model.decision_function_shape == "ovr" and not is_binary
    decision: list[Step] = [{"multiply": -1.0}] if is_binary else ["one_versus_rest"] if is_by_class else []
    label = Output([*(decision if is_by_class and model.break_ties else ["votes"]), "best"], model.classes_)
    outputs = {"predict": label, "decision_function": Output(decision)}
    if hasattr(model, "predict_proba"):
        outputs["predict_proba"] = Output([{"couple": numpy.c_[model._probA, model._probB].tolist()}])
    return machine(model, rows, model.n_support_.tolist(), outputs)


def export_regressor(model: Any, rows: Rows) -> Exported:
    return machine(model, rows, [model.support_vectors_.shape[0]], {"predict": Output()})


def export_one_class(model: Any, rows: Rows) -> Exported:
    outputs = {
        "predict": Output([{"above": 0.0}], numpy.array([-1, 1])),
        "decision_function": Output(),
        "score_samples": Output([{"add": float(model.offset_[0])}]),
    }
    return machine(model, rows, [model.support_vectors_.shape[0]], outputs)


def machine(model: Any, rows: Rows, counts: list[int], outputs: dict[str, Output]) -> Exported:
    gamma, offset = float(model._gamma), float(model.coef0)
    kernels = {
        "linear": "linear",
        "poly": {"polynomial": {"gamma": gamma, "offset": offset, "degree": int(model.degree)}},
        "rbf": {"rbf": {"gamma": gamma}},
        "sigmoid": {"sigmoid": {"gamma": gamma, "offset": offset}},
    }
    if not isinstance(model.kernel, str) or model.kernel not in kernels:
        raise Prevented("it has a custom or precomputed kernel")
    if not sum(counts):
        raise Prevented("it has no support vectors")
    intercepts, width = model._intercept_, model.support_vectors_.shape[1]
    if model.kernel == "linear" and len(intercepts) * width <= WEIGHTS_MAX:
        return weighted_sums(-model.coef_ if len(counts) == 2 else model.coef_, intercepts, rows, outputs)
    coefficients = model._dual_coef_.toarray() if hasattr(model._dual_coef_, "toarray") else model._dual_coef_
    predictor = {
        "kernel": kernels[model.kernel],
        "vectors": stored_rows(model.support_vectors_),
        "counts": counts,
        "coefficients": coefficients.astype("f8"),
        "intercepts": intercepts.tolist(),
    }
    return Exported.of(LIBRARY, rows.features(width, *FINITE), {"kernel_machine": predictor}, outputs)


EXPORTERS: dict[str, Exporter] = {
    "sklearn.NuSVC": export_classifier,
    "sklearn.NuSVR": export_regressor,
    "sklearn.OneClassSVM": export_one_class,
    "sklearn.SVC": export_classifier,
    "sklearn.SVR": export_regressor,
}
