"""Calls the estimator in an MLflow model that has no signature as its pickle would be called. MLflow checks and converts
nothing then, so only the names of the outputs and the form of its responses remain of it."""

import contextlib
import json
import os
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import numpy

from ..loaded import Loaded, Version, class_names
from ..serving.json_values import plain
from . import estimators, samples, ways
from .features import Estimator

Way = Callable[[], Loaded]

SAMPLE_JSON = "sample.json"
CORRECTED = "it now gets its columns in the order and the types that its estimator describes"


class Unsigned:
    """An estimator whose `method` gives MLflow's prediction."""

    def __init__(
        self, model: Any, method: str, example: Any, floats: Iterable[str], form_of: Callable[[Any], str]
    ) -> None:
        """`floats` are the outputs that are declared as floating-point. `form_of` names the form of a prediction."""
        self.model = model
        self.method = method
        self.floats = list(floats)
        self.form_of = form_of
        self.form = "values"
        has_sample = any(map(os.path.exists, (samples.CONVERTED_FILE, "sample.csv", SAMPLE_JSON)))
        self.example = None if has_sample else example
        # Earlier releases refused the model without rows to try.
        self.has_rows = has_sample or example is not None

    def ways_to_call(self, version: Version, earlier: Iterable[Way]) -> Iterator[Way]:
        """`earlier` are the ways that pass the rows through MLflow, which a stored version may need."""
        earlier = earlier if self.has_rows else ()
        try:
            variants = self.variants()
        except Exception:
            if version.registered is None or not self.has_rows:
                raise
            yield from earlier
            return
        yield from (partial(self.prepare, way) for one in variants for way in ways.ways_of_push(one, version))
        if version.registered is not None:
            yield from (partial(with_note, way, variants[0], version) for way in earlier)
            yield from (partial(self.prepare, way) for one in variants for way in ways.ways_of_stored(one, version))

    def variants(self) -> list[Estimator]:
        """A classifier adds its probabilities if it can compute them."""
        described = replace(estimators.described(self.model), earlier=None)
        is_classifier = hasattr(self.model, "predict_proba")
        method = described.predict
        if is_classifier or self.method != "predict":
            method = estimators.on_copy(getattr(self.model, self.method))

        def predict(rows: Any) -> Any:
            output = method(rows)
            self.form = self.form_of(output)
            return output

        def with_probabilities(rows: Any) -> dict[str, Any]:
            outputs = described.predict(rows)
            label = outputs.pop("label")
            self.form = self.form_of(label)
            return {"output": label, **outputs}

        classes = {"output": class_names(self.model)} if self.method == "predict_proba" else {}
        alone = replace(described, predict=predict, classes=classes)
        adds_probabilities = is_classifier and self.method == "predict"
        return [replace(described, predict=with_probabilities), alone] if adds_probabilities else [alone]

    def prepare(self, way: Way) -> Loaded:
        with as_sample(self.example):
            loaded = way()
        is_exportable = self.method in ("predict", "predict_proba")
        may_differ = self.has_rows and hasattr(loaded.samples[0], "columns")
        return replace(
            loaded,
            call=replace(loaded.call, method=self.method) if loaded.call and is_exportable else None,
            correction=loaded.correction or (CORRECTED if may_differ else None),
            float_outputs=self.floats,
            mlflow_form=lambda: self.form,
        )


def is_like_sample(example: Any) -> bool:
    """Any other example, such as a sparse matrix, shows a form that only MLflow passes on."""
    is_matrix = isinstance(example, numpy.ndarray) and example.ndim == 2 and example.dtype.kind in "biuf"
    return example is None or is_matrix or hasattr(example, "columns")


@contextlib.contextmanager
def as_sample(example: Any) -> Iterator[None]:
    """Meanwhile, all readers of the sample find the example. The folder is a copy that belongs to this process."""
    if example is None:
        yield
        return
    is_table = hasattr(example, "columns")
    rows = example.to_dict("split") if is_table else example
    with open(SAMPLE_JSON, "w", encoding="utf-8") as file:
        json.dump(plain(rows), file)
    try:
        yield
    finally:
        os.remove(SAMPLE_JSON)


def with_note(way: Way, estimator: Estimator, version: Version) -> Loaded:
    loaded = way()
    # A stored version must load even if its features cannot be described.
    with contextlib.suppress(Exception):
        loaded = ways.with_stored_note(loaded, estimator, version)
    return loaded
