"""Exports the steps that follow a model: a calibrator, a threshold and the names of the classes."""

from dataclasses import replace
from typing import Any

import numpy

from ..loaders.endings import Ending
from .plan_file import Output, Prevented, Step, exact_class, other_class, part


def ended(ending: Ending, own: dict[str, Output], answer: dict[str, Any]) -> dict[str, Output]:
    """Follows `Ending.finish`. `own` are the model's outputs by their names, and `answer` is a result of all steps."""
    name = "probabilities" if "probabilities" in answer else "output"
    shares = own[name]

    def then(*steps: Step, labels: Any = None) -> Output:
        return Output([*shares.steps, *steps], labels, shares.join)

    if ending.calibrator is None and ending.threshold is None:
        name = "output" if ending.gives_labels else "label"
        return own | {name: replace(own.get(name, then("best")), labels=ending.names)}
    is_single = answer[name].dtype == "float32"
    score: list[Step] = [{"take": 1}] if answer[name].ndim == 2 else []
    if ending.calibrator is not None:
        with part("its calibrator"):
            score += calibration(ending.calibrator, is_single)
        scored = (one for one in ("output", "probabilities") if one in answer)
        own = own | {one: then(*score, *["with_complement"][: answer[one].ndim - 1]) for one in scored}
    if ending.threshold is None:
        return own | {"label": then(*score, {"above": 0.5}, labels=ending.labels)}
    # numpy rounds a float of Python before it compares it with float32, but not a float64 of its own.
    rounded = numpy.float32(ending.threshold)
    is_rounded = is_single and (numpy.array([rounded]) == ending.threshold).all()
    return own | {
        "label": then(*score, {"at_least": float(rounded if is_rounded else ending.threshold)}, labels=ending.labels)
    }


def calibration(calibrator: Any, is_single: bool) -> list[Step]:
    kind = exact_class(calibrator)
    steps: list[Step]
    if kind == "sklearn.LogisticRegression":
        steps = [{"calibrate": [{"sigmoid": [-float(calibrator.coef_[0, 0]), -float(calibrator.intercept_[0])]}]}]
    elif kind != "sklearn.IsotonicRegression":
        raise other_class(calibrator)
    elif calibrator.out_of_bounds != "clip":
        raise Prevented("it does not clip the scores that are `out_of_bounds`")
    else:
        curve = {"x": calibrator.X_thresholds_.astype("f8"), "y": calibrator.y_thresholds_.astype("f8")}
        steps = [{"calibrate": [{"isotonic": curve}]}]
    return ["to_single", *steps, "to_single"] if is_single else steps
