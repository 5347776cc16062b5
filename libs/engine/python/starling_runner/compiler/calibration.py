"""Exports CalibratedClassifierCV, which averages the calibrated probabilities of one classifier for each fold."""

from typing import Any

import numpy

from ..loaded import Version
from ..loaders.misreads import calibrates_probabilities
from .plan_file import Exported, Output, Prevented, Step, part
from .rows import Exporter, Rows
from .trees import LIBRARY

# From this feature level on, every node reads plans with the step `logit`.
LOGIT_SINCE = 21


def export_calibrated(model: Any, rows: Rows, export_estimator: Exporter) -> Exported:
    if model.method not in ("sigmoid", "isotonic"):
        raise Prevented(f"it has the method {model.method}")
    members = []
    for fold in model.calibrated_classifiers_:
        if len(fold.estimator.classes_) != len(model.classes_):
            raise Prevented("it has a fold that lacks a class")
        with part("its calibrated classifier"):
            exported = export_estimator(fold.estimator, rows)
            steps = scores_of(fold.estimator, exported)
        if model.method == "sigmoid" and calibrates_probabilities() and hasattr(fold.estimator, "predict_proba"):
            steps += logit(fold.estimator.predict_proba(rows.example.copy()).dtype)
        steps += calibration(fold, model.method)
        members.append({**exported.members[0], "steps": steps})
    # The outputs of a plan with one member have all steps.
    steps = members[0]["steps"] if len(members) == 1 else []
    if len(members) == 1:
        members[0]["steps"] = []
    outputs = {"predict": Output([*steps, "best"], model.classes_), "predict_proba": Output(steps)}
    return Exported(LIBRARY, members, outputs)


def scores_of(classifier: Any, exported: Exported) -> list[Step]:
    """The steps that give the numbers that are calibrated."""
    methods = ["decision_function", "predict_proba"][:: -1 if calibrates_probabilities() else 1]
    method = next(name for name in methods if hasattr(classifier, name))
    output = exported.outputs.get(method)
    # XGBoost computes its link functions in another precision than the engine.
    is_rounded = output is not None and "link" in output.steps and exported.library != "LightGBM"
    if len(exported.members) > 1 or output is None or output.join or is_rounded:
        raise Prevented(f"it has a `{method}` that only Python computes")
    steps = list(output.steps)
    return [*steps, {"take": 1}] if method == "predict_proba" and len(classifier.classes_) == 2 else steps


def logit(dtype: Any) -> list[Step]:
    """The probabilities are clipped, and the logits rounded, in their own precision."""
    if Version.read().lowest_level < LOGIT_SINCE:
        raise Prevented("some nodes run a release that cannot compute its calibration")
    step: Step = {"logit": float(numpy.finfo(dtype).eps)}
    return [step, "to_single"] if dtype == "float32" else [step]


def calibration(fold: Any, method: str) -> list[Step]:
    steps: list[Step]
    if method == "sigmoid":
        steps = [{"calibrate": [{"sigmoid": [float(one.a_), float(one.b_)]} for one in fold.calibrators]}]
    else:
        curves = [
            {"x": one.X_thresholds_.astype("f8"), "y": one.y_thresholds_.astype("f8")} for one in fold.calibrators
        ]
        steps = [{"calibrate": [{"isotonic": curve} for curve in curves]}]
        # Isotonic regression keeps the precision of the scores that it was fitted on.
        if fold.calibrators[0].X_thresholds_.dtype == "float32":
            steps = ["to_single", *steps, "to_single"]
    return [*steps, "with_complement" if len(fold.classes) == 2 else "normalize"]
