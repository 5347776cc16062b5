"""The parts of a plan, which lets the native engine run a model without Python, and the file that holds it.

The engine reads the file in trees/src/plan/, where each part is described.
"""

import contextlib
import hashlib
import json
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy

from .independence import LIBRARIES, package_of

MAGIC = b"STARPLAN"

# An operation on a feature or a step on the scores: its name, or its name with an argument.
Step = str | dict[str, Any]


class Prevented(Exception):
    """The text completes "Python and not the native engine, because", and quotes no cell of the sample."""


@dataclass(frozen=True)
class Output:
    steps: Sequence[Step] = ()
    # The classes, if the steps give the index of one.
    labels: Any = None


@dataclass(frozen=True)
class Exported:
    """A fitted model in the terms of a plan."""

    library: str
    members: list[dict[str, Any]]
    # By the name of the model's method, or for a library's own file by the name of the output.
    outputs: dict[str, Output]

    @classmethod
    def of(cls, library: str, features: list[Any], predictor: dict[str, Any], outputs: dict[str, Output]) -> "Exported":
        return cls(library, [{"features": features, "predictor": predictor, "steps": []}], outputs)


@contextlib.contextmanager
def part(subject: str) -> Iterator[None]:
    """Makes a reason that begins with "it" name the part of the model that it is about."""
    try:
        yield
    except Prevented as prevented:
        reason = str(prevented)
        raise Prevented(subject + reason.removeprefix("it") if reason.startswith("it ") else reason) from None


def exact_class(model: Any) -> str:
    """The name of a library's class, such as `sklearn.Pipeline`. Other code may predict in any way."""
    kind = type(model)
    if package_of(kind) not in LIBRARIES:
        raise Prevented(f"it is of the class {kind.__module__}.{kind.__name__}")
    for name, value in vars(model).items():
        if callable(value) and hasattr(kind, name):
            raise Prevented(f"it has its own method `{name}`")
    return f"{package_of(kind)}.{kind.__name__}"


def other_class(model: Any) -> Prevented:
    return Prevented(f"it is of the class {type(model).__name__}")


def write(file: str, plan: dict[str, Any]) -> None:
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
    # Earlier releases read only format 1, so it is used whenever it suffices.
    file_format = 2 if any("is_single" in lookup for lookup in plan["lookups"]) else 1
    checksum = hashlib.sha256()
    with open(file, "wb") as written:
        for contents in (MAGIC, struct.pack("<II", file_format, len(header)), header, *sections):
            checksum.update(contents)
            written.write(contents)
        written.write(checksum.digest())
