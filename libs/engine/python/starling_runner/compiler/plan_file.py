"""The parts of a plan, which lets the native engine run a model without Python, and the file that holds it.

The engine reads the file in libs/trees/src/plan/, where each part is described.
"""

import contextlib
import functools
import hashlib
import inspect
import json
import struct
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy

from ..loaders.independence import LIBRARIES, is_sampling_pipeline, package_of

MAGIC = b"STARPLAN"
# Packages with classes that compile. Unlike those of `LIBRARIES`, their other classes need not take numbers.
PACKAGES = {*LIBRARIES, "category_encoders", "feature_engine"}
# The methods of their objects that compile.
METHODS = ("predict", "predict_proba", "decision_function", "score_samples", "transform")
# By class, the parameters that only affect the training, or that the exporter follows. See tools/list_parameters.py.
KNOWN_PARAMETERS: dict[str, str] = json.loads(Path(__file__).with_name("known_parameters.json").read_bytes())

# The parts that earlier releases can read. They ignore unknown keys of the header, so any other needs a later format.
FORMAT_1 = {
    "header": "library columns lookups members outputs ignored_inputs further_scores",
    "lookup": "column keys gap unknown refuses_infinite integers",
    "predictor": "xgboost lightgbm trees linear",
    "operation": "fill is_gap gap_if add multiply divide clip to_single refuse_gap refuse_infinite",
    "output": "steps labels",
    "step": "link logistic softmax exp logistic_single softmax_single to_single multiply divide with_complement "
    "normalize calibrate take above at_least best",
}

# An operation on a feature or a step on the scores: its name, or its name with an argument.
Step = str | dict[str, Any]


class Prevented(Exception):
    """The text completes "Python and not the native engine, because", and quotes no cell of the sample."""


@dataclass(frozen=True)
class Output:
    steps: Sequence[Step] = ()
    # The classes, if the steps give the index of one.
    labels: Any = None
    # Comes before the steps, if the members are not averaged: "sum" or "side_by_side", with the steps of each member.
    join: dict[str, Any] | None = None


@dataclass(frozen=True)
class Exported:
    """A fitted model in the terms of a plan."""

    library: str
    members: list[dict[str, Any]]
    # By the name of the model's method, or for a library's own file by the name of the output.
    outputs: dict[str, Output]

    @classmethod
    def of(cls, library: str, features: list[Any], predictor: Step, outputs: dict[str, Output]) -> "Exported":
        return cls(library, [{"features": features, "predictor": predictor, "steps": []}], outputs)


def name_of(step: Step) -> str:
    return step if isinstance(step, str) else next(iter(step))


@contextlib.contextmanager
def part(subject: str) -> Iterator[None]:
    """Makes a reason that begins with "it" name the part of the model that it is about."""
    try:
        yield
    except Prevented as prevented:
        reason = str(prevented)
        raise Prevented(subject + reason.removeprefix("it") if reason.startswith("it ") else reason) from None


def is_fitted(subject: Any) -> bool:
    return package_of(type(subject)) in PACKAGES or is_sampling_pipeline(subject)


def exact_class(model: Any) -> str:
    """The name of a library's class, such as `sklearn.Pipeline`. Other code may predict in any way.

    The pipeline of imbalanced-learn counts as that of scikit-learn. `predicting_steps` leaves out its samplers.
    """
    kind: Any = type(model)
    if not is_fitted(model):
        raise other_class(model)
    for name, value in vars(model).items():
        if callable(value) and hasattr(kind, name):
            raise Prevented(f"it has its own method `{name}`")
    name = "sklearn.Pipeline" if is_sampling_pipeline(model) else f"{package_of(kind)}.{kind.__name__}"
    for parameter, default in unknown_parameters(kind, name).items():
        # A value may be an array or NaN, which `!=` cannot compare.
        if repr(getattr(model, parameter, default)) != repr(default):
            raise Prevented(f"it sets `{parameter}`, which only Python follows")
    return name


@functools.cache
def unknown_parameters(kind: type, name: str) -> dict[str, Any]:
    """The parameters that a later release of the library has added, with their defaults."""
    if name not in KNOWN_PARAMETERS:
        return {}
    known = KNOWN_PARAMETERS[name].split()
    return {one.name: one.default for one in inspect.signature(kind).parameters.values() if one.name not in known}


def other_class(model: Any) -> Prevented:
    kind = type(model)
    # The client wraps a function in one.
    if kind is SimpleNamespace:
        return Prevented("it is a pickled Python function, which compiles only as the `predict` of a model.py")
    module = "" if package_of(kind) in LIBRARIES else f"{kind.__module__}."
    return Prevented(f"it is of the class {module}{kind.__name__}")


def stored_texts(texts: Iterable[str]) -> dict[str, Any]:
    """Many texts as two sections. One with half a surrogate pair equals no text of a request."""
    encoded = [text.encode(errors="surrogatepass") for text in texts]
    return {"bytes": b"".join(encoded), "ends": numpy.cumsum(list(map(len, encoded))).astype("u4")}


def stored_rows(matrix: Any) -> dict[str, Any]:
    if not hasattr(matrix, "toarray"):
        return {"dense": numpy.asarray(matrix, "f8")}
    matrix = matrix.tocsr(copy=True)
    matrix.sum_duplicates()
    ends, features = matrix.indptr[1:].astype("u4"), matrix.indices.astype("u4")
    return {"sparse": {"ends": ends, "features": features, "values": matrix.data.astype("f8")}}


def format_of(plan: dict[str, Any]) -> int:
    """The earliest one that suffices."""
    members, outputs = plan["members"], plan["outputs"]
    used = {
        "header": set(plan),
        "lookup": {key for lookup in plan["lookups"] for key in lookup},
        "predictor": {name_of(member["predictor"]) for member in members},
        "operation": {name_of(op) for member in members for block in member["features"] for op in block["ops"]},
        "output": {key for output in outputs for key in output},
        "step": {name_of(step) for one in (*members, *outputs) for step in one["steps"]},
    }
    if has_logit(plan):
        return 4
    of_parts = (block for one in (*members, *plan.get("projections", ())) for block in one["features"])
    blocks = [*of_parts, *plan.get("checked", ())]
    if "added" in plan or "features" in used["predictor"] or any("refuse_not_positive" in one["ops"] for one in blocks):
        return 3
    return 1 if all(names <= set(FORMAT_1[kind].split()) for kind, names in used.items()) else 2


def has_logit(value: Any) -> bool:
    """Steps are also inside joins, further scores and the predictions that own code reads."""
    if isinstance(value, dict):
        return isinstance(value.get("logit"), float) or any(map(has_logit, value.values()))
    return isinstance(value, (list, tuple)) and any(map(has_logit, value))


def write(file: str, plan: dict[str, Any]) -> None:
    with open(file, "wb") as written:
        written.writelines(chunks_of(plan))


def chunks_of(plan: dict[str, Any]) -> Iterator[bytes]:
    """Bytes and arrays become sections after the header. Floats become strings, because JSON has no infinity."""
    sections: list[bytes] = []
    size = 0

    def encoded(value: Any) -> Any:
        nonlocal size
        if isinstance(value, dict):
            return {key: encoded(inner) for key, inner in value.items()}
        if isinstance(value, (list, tuple)):
            return [encoded(inner) for inner in value]
        if isinstance(value, (float, numpy.floating)):
            return repr(float(value))
        if isinstance(value, numpy.ndarray):
            value = value.astype(value.dtype.newbyteorder("<"), copy=False).tobytes()
        if not isinstance(value, bytes):
            return value
        sections.append(value)
        size += len(value)
        return [size - len(value), len(value)]

    header = json.dumps(encoded(plan), ensure_ascii=False, separators=(",", ":")).encode()
    checksum = hashlib.sha256()
    for contents in (MAGIC, struct.pack("<II", format_of(plan), len(header)), header, *sections):
        checksum.update(contents)
        yield contents
    yield checksum.digest()
