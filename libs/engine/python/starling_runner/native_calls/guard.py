"""Notices when a fitted object, or a setting that affects its library, no longer is as it was at the export."""

import copy
import functools
import inspect
import re
import signal
import sys
import warnings
from collections import Counter
from typing import Any

import numpy

from ..compiler.plan_file import PACKAGES, is_fitted
from ..loaders.independence import package_of
from . import hooks

# Larger containers are compared only by their length, and larger arrays by their identity.
ENTRIES_MAX = 4096
ARRAY_BYTES_MAX = 64 << 10
# These classes keep their trees in C. Each of their public methods counts as a change, except the readers.
BOOSTER = re.compile(r"Booster|CatBoost\w*")
READER = re.compile(
    r"_|(inplace_|staged_|virtual_ensembles_)?predict|(get|is|num|feature|save|dump|calc|eval|plot|trees|model_to)_"
    r"|(attr|attributes|copy|current_iteration|eval|score)$"
)

# The calls of the other methods, by the id of the booster.
booster_writes: Counter[int] = Counter()


class Snapshot:
    def __init__(self, model: Any) -> None:
        self.objects: list[Any] = []
        self.containers: list[Any] = []
        self.large_containers: list[Any] = []
        self.arrays: list[Any] = []
        self.boosters: list[int] = []
        # Also keeps the parts alive, since an array of objects is compared by their addresses.
        self.parts: dict[int, Any] = {}
        pending = [model]
        while pending:
            if id(part := pending.pop()) not in self.parts:
                self.parts[id(part)] = part
                pending.extend(self.watch(part))
        self.expected = list(map(copy.copy, self.state()))

    def watch(self, part: Any) -> Any:
        """Returns the parts inside it."""
        if isinstance(part, dict | list | set):
            is_large = len(part) > ENTRIES_MAX
            (self.large_containers if is_large else self.containers).append(part)
            return () if is_large else part.values() if isinstance(part, dict) else part
        if isinstance(part, numpy.ndarray) and part.nbytes <= ARRAY_BYTES_MAX:
            self.arrays.append(part)
            return part.flat if part.dtype.kind == "O" else ()
        if is_fitted(part) and hasattr(part, "__dict__"):
            self.objects.append(part)
            if BOOSTER.fullmatch(type(part).__name__):
                self.boosters.append(id(part))
                count_writes(part)
            return vars(part).values()
        return part if isinstance(part, tuple) else ()

    def state(self) -> list[Any]:
        return [
            *map(vars, self.objects),
            *self.containers,
            *map(len, self.large_containers),
            *map(numpy.ndarray.tobytes, self.arrays),
            *map(booster_writes.get, self.boosters),
        ]

    def has_changed(self) -> bool:
        try:
            return self.state() != self.expected
        except Exception:  # noqa: BLE001 - an array that was replaced cannot be compared
            return True


def count_writes(booster: Any) -> None:
    for name, _ in inspect.getmembers(type(booster), inspect.isfunction):
        if not READER.match(name):
            hooks.attach(booster, name, functools.partial(write, id(booster)))


def write(booster: int, method: Any, /, *arguments: Any, **keywords: Any) -> Any:
    booster_writes[booster] += 1
    return method(*arguments, **keywords)


def sklearn_config() -> Any:
    return sys.modules["sklearn"].get_config() if "sklearn" in sys.modules else None


def obstacle_in_settings(config: Any) -> str | None:
    """`config` is that of scikit-learn at the export."""
    if config is not None and sklearn_config() != config:
        return "the configuration of scikit-learn has changed"
    if not {"ignore", "warn", "print"}.issuperset(numpy.geterr().values()):
        return "numpy treats floating-point warnings as errors"
    # `catch_warnings(record=True)` puts the `append` of a list there.
    is_recording = inspect.isbuiltin(getattr(warnings, "_showwarnmsg_impl", None))
    if is_recording or any(action == "error" and may_warn(kind) for action, _, kind, _, _ in warnings.filters):
        return "warnings are errors, or are recorded"
    if callable(signal.getsignal(signal.SIGALRM)):
        return "SIGALRM has a handler"
    return None


def may_warn(kind: Any) -> bool:
    """Not true for `ComplexWarning`, whose filter the threads of scikit-learn leave behind."""
    return issubclass(UserWarning, kind) or issubclass(RuntimeWarning, kind) or package_of(kind) in PACKAGES
