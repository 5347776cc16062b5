"""Adds the step `threshold=0.3` to a model, so that its `label` is the second class from that score on."""

import json
import math
import numbers
from pathlib import Path
from typing import Any

from . import chains, frames, saving
from .errors import InvalidRequest
from .inspection import is_network

PREFIX = "threshold="


def split(model: Any, threshold: Any) -> tuple[Any, float | None]:
    """Returns the model without a final step such as "threshold=0.3", and the threshold of that step or the keyword."""
    if type(model) is list and len(model) > 1 and isinstance(step := model[-1], str) and step.startswith(PREFIX):
        if all(map(chains.is_path, model)) and threshold is None:
            return model, None
        if threshold is not None:
            raise InvalidRequest(f"the list ends with {step!r} already; leave `threshold=` out")
        try:
            threshold = float(step.removeprefix(PREFIX))
        except ValueError:
            raise InvalidRequest(f'the step {step!r} needs a number, as in "threshold=0.3"') from None
        model = model[0] if len(model) == 2 else model[:-1]
    if threshold is None:
        return model, None
    if isinstance(threshold, bool) or not isinstance(threshold, numbers.Real) or not math.isfinite(threshold):
        raise InvalidRequest("`threshold` must be a number, such as 0.3")
    steps = model if type(model) is list and model else [model]
    if is_network(steps[-1]) or chains.is_path(steps[-1]) and not all(map(chains.is_path, steps)):
        raise InvalidRequest("`threshold` cannot follow a network; push a function of the rows that returns its score")
    return model, float(threshold)


def add_to_paths(paths: list[Any], options: dict[str, Any], threshold: float) -> list[Any]:
    """The keyword `steps` names the files of a folder. Without it, the paths are the steps."""
    if not (steps := options.get("steps")):
        return [*paths, f"{PREFIX}{threshold}"]
    options["steps"] = ",".join([*([steps] if isinstance(steps, str) else map(str, steps)), f"{PREFIX}{threshold}"])
    return paths


def add_to_saved(folder: Path, saved: saving.Saved, estimator: Any, threshold: float) -> None:
    """Also applies it to the training predictions, which a node compares with its own."""
    file = folder / "sample-predictions.jsonl"
    if file.exists():
        classes = frames.plain(getattr(estimator, "classes_", None))
        records = map(json.loads, file.read_text("utf-8").splitlines())
        saving.write_lines([with_label(record, classes, threshold) for record in records], file)
    steps = saving.read_options(folder).get("steps", [saved.pickle_name])
    chains.set_steps(folder, [*steps, f"{PREFIX}{threshold}"])


def with_label(record: dict[str, Any], classes: list[Any] | None, threshold: float) -> dict[str, Any]:
    """The column `prediction` is a classifier's label, and another model's output."""
    prediction = record.pop("prediction", None)
    if not classes and prediction is not None and "probabilities" not in record:
        record["output"] = prediction
    scores = record.get("probabilities", record.get("output", ""))
    score = scores[-1] if isinstance(scores, list) and len(scores) in (1, 2) else scores
    if not isinstance(score, float | None) or classes and len(classes) != 2:
        raise InvalidRequest(
            "`threshold` needs a model that gives one score, or `predict_proba` for two classes; leave it out, or push "
            "a function of the rows that returns the score"
        )
    return record | {"label": (classes or [0, 1])[score is not None and score >= threshold]}
