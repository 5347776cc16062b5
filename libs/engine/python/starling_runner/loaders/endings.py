"""The steps that may follow a model, in this order: a calibrator of its score, a threshold, and the names of its
classes."""

import math
import numbers
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy

from ..errors import Misfit
from ..loaded import class_names
from ..serving import answers
from .features import Estimator

KINDS = ("calibrator", "threshold", "names")
# Probabilities in float32 may pass their bounds by this much.
ROUNDING = 1e-6


def kind_of(saved: Any) -> str | None:
    """None for an object that cannot follow a model."""
    if isinstance(saved, numbers.Real) and not isinstance(saved, bool) and math.isfinite(saved):
        return "threshold"
    if type(saved).__name__ == "LabelEncoder" or is_list_of_names(saved):
        return "names"
    is_binary = hasattr(saved, "predict_proba") and len(class_names(saved)) == 2
    is_isotonic = type(saved).__name__ == "IsotonicRegression"
    return "calibrator" if is_isotonic or is_binary and getattr(saved, "n_features_in_", None) == 1 else None


def is_list_of_names(saved: Any) -> bool:
    is_list = isinstance(saved, (list, tuple)) or getattr(saved, "ndim", 0) == 1
    return is_list and len(saved) > 1 and all(isinstance(one, (str, numbers.Real, numpy.bool_)) for one in saved)


@dataclass(frozen=True)
class Ending:
    # The name of its first step, for messages.
    subject: str
    # The model's own classes, or none if it only gives scores.
    classes: Sequence[Any]
    # Whether the model is a classifier that gives only labels.
    gives_labels: bool
    calibrator: Any = None
    threshold: Any = None
    names: Any = None

    @classmethod
    def of(cls, steps: Sequence[tuple[str, Any]], model: Estimator, is_file: bool) -> "Ending":
        kinds = [str(kind_of(saved)) for _, saved in steps]
        if kinds != [kind for kind in KINDS if kind in kinds]:
            raise Misfit("a calibrator, a threshold and the names of the classes follow the model in this order")
        found = dict(zip(kinds, (saved for _, saved in steps), strict=True))
        classes = next(filter(None, model.classes.values()), [])
        if "names" in found:
            found["names"] = numpy.array(list(getattr(found["names"], "classes_", found["names"])))
            if list(classes) != list(range(len(classes))):
                raise Misfit(f"the model has names for its classes already; leave the step '{steps[-1][0]}' out")
        gives_labels = bool(classes) and not is_file and not hasattr(model.model, "predict_proba")
        name, first = steps[0]
        return cls(f"the step '{name}' is a {type(first).__name__}, which", classes, gives_labels, **found)

    @property
    def labels(self) -> Any:
        return self.names if self.names is not None else numpy.array(self.classes if len(self.classes) == 2 else [0, 1])

    def after(self, model: Estimator) -> Estimator:
        names = None if self.names is None else self.names.tolist()
        classes = dict.fromkeys(["probabilities", "output"], names) if names else model.classes
        return replace(model, predict=lambda rows: self.finish(answers.fields_of(model.predict(rows))), classes=classes)

    def finish(self, fields: dict[str, Any]) -> dict[str, Any]:
        shares = "probabilities" if "probabilities" in fields else "output"
        scores = numpy.asarray(fields.get(shares, ()))
        if self.calibrator is None and self.threshold is None:
            return fields | self.named(fields, scores)
        if self.gives_labels or scores.shape[1:] not in ((), (2,)) or scores.dtype.kind != "f" or shares not in fields:
            raise Misfit(f"{self.subject} needs a model that gives one score, or probabilities of two classes")
        self.require_count(2)
        score = scores if scores.ndim == 1 else scores[:, 1]
        if self.calibrator is not None:
            score = self.calibrated(score, is_probability=scores.ndim == 2)
            both = numpy.column_stack([1 - score, score])
            scored = (name for name in ("output", "probabilities") if name in fields)
            fields = fields | {name: both if numpy.ndim(fields[name]) == 2 else score for name in scored}
        if self.threshold is not None:
            return fields | {"label": self.labels[(score >= self.threshold).astype(int)]}
        if "label" in fields or self.names is not None:
            return fields | {"label": self.labels[(score > 0.5).astype(int)]}
        return fields

    def named(self, fields: dict[str, Any], scores: Any) -> dict[str, Any]:
        if self.gives_labels or "label" in fields:
            name = "output" if self.gives_labels else "label"
            self.require_count(len(self.classes))
            return {name: self.names[numpy.asarray(fields[name]).astype(int)]}
        if scores.ndim != 2:
            raise Misfit(
                f"{self.subject} names classes, and the model gives one number; if that is the score of the second "
                "class, put a step such as `threshold=0.5` before it"
            )
        self.require_count(scores.shape[1])
        return {"label": self.names[scores.argmax(axis=1)]}

    def require_count(self, count: int) -> None:
        if self.names is not None and len(self.names) != count:
            raise Misfit(f"its last step has {len(self.names)} names, and the model has {count} classes")

    def calibrated(self, score: Any, is_probability: bool) -> Any:
        calibrator = self.calibrator
        if hasattr(calibrator, "predict_proba"):
            if not hasattr(calibrator, "feature_names_in_"):
                return calibrator.predict_proba(score[:, None])[:, 1]
            import pandas

            return calibrator.predict_proba(pandas.DataFrame(score, columns=calibrator.feature_names_in_))[:, 1]
        if is_probability and (calibrator.X_min_ < -ROUNDING or calibrator.X_max_ > 1 + ROUNDING):
            raise Misfit(f"{self.subject} was not fitted on probabilities; call it in a model.py")
        return calibrator.predict(score)
