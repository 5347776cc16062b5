"""Exports the estimators that join the answers of several others: voting, and one estimator for each target."""

import itertools
from collections.abc import Sequence
from typing import Any

import numpy

from .plan_file import Exported, Output, Prevented, Step, part
from .rows import Exporter, Rows
from .trees import LIBRARY


def exported_members(model: Any, rows: Rows, export_estimator: Exporter) -> list[Exported]:
    members = []
    for estimator in model.estimators_:
        with part("one of its estimators"):
            members.append(export_estimator(estimator, rows))
            if len(members[-1].members) > 1 or any(output.join for output in members[-1].outputs.values()):
                raise Prevented("it consists of several estimators itself")
    return members


def joined(members: Sequence[Exported], outputs: dict[str, Output]) -> Exported:
    return Exported(LIBRARY, [one.members[0] for one in members], outputs)


def export_voting(model: Any, rows: Rows, export_estimator: Exporter) -> Exported:
    members = exported_members(model, rows, export_estimator)
    weights = [1.0] * len(members) if model.weights is None else list(map(float, model._weights_not_none))

    def total(method: str, *steps: Step) -> dict[str, Any]:
        pairs = zip(members, weights, strict=True)
        return {"sum": [[*one.outputs[method].steps, *steps, {"multiply": weight}] for one, weight in pairs]}

    mean: list[Step] = [{"divide": float(numpy.sum(weights))}]
    if not hasattr(model, "classes_"):
        return joined(members, {"predict": Output(mean, join=total("predict"))})
    if model.voting == "hard":
        # The members have learned the indexes of the classes.
        votes = total("predict", {"one_hot": len(model.classes_)})
        return joined(members, {"predict": Output(["best"], model.classes_, votes)})
    shares = total("predict_proba")
    outputs = {"predict": Output([*mean, "best"], model.classes_, shares), "predict_proba": Output(mean, join=shares)}
    return joined(members, outputs)


def export_multi_output(model: Any, rows: Rows, export_estimator: Exporter) -> Exported:
    members = exported_members(model, rows, export_estimator)
    predictions = [list(one.outputs["predict"].steps) for one in members]
    if not hasattr(model, "classes_"):
        return joined(members, {"predict": Output(join={"side_by_side": predictions})})
    # The classes of all targets are in one list.
    starts = itertools.accumulate(map(len, model.classes_), initial=0)
    indexes = [[*steps, {"add": float(start)}] for steps, start in zip(predictions, starts, strict=False)]
    outputs = {"predict": Output((), numpy.concatenate(model.classes_), {"side_by_side": indexes})}
    if hasattr(model, "predict_proba"):
        shares = [one.outputs["predict_proba"].steps for one in members]
        outputs["predict_proba"] = Output(join={"side_by_side": shares})
        # These are the outputs if the targets have different numbers of classes.
        for target in range(len(members)):
            own = [steps if place == target else None for place, steps in enumerate(shares)]
            outputs[f"probabilities_{target}"] = Output(join={"side_by_side": own})
    return joined(members, outputs)
