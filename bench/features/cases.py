"""The types in which a feature describes what to measure."""

import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from interfaces import Server

CLI, REST, GRPC, CLIENT = "command line", "REST", "gRPC", "Python client"


@dataclass(frozen=True)
class Call:
    """A command or a request that can be repeated."""

    run: Callable[[], Any]
    # Gets the result of each run, and is not timed. It checks the result, and undoes what the run has changed.
    finish: Callable[[Any], object] = lambda _: None
    # The node whose memory counts. A rival such as DuckDB has none.
    server: Server | None = None


@dataclass(frozen=True)
class Case:
    title: str
    interface: str
    ours: Call
    rival: Call
    # Renews a state that expires. It is not timed.
    before_round: Callable[[], object] = lambda: None


class Setup:
    """The options and resources of one feature at one size. Its nodes and its folder end when `stack` is closed."""

    def __init__(self, size: int, width: int, seed: int, stack: ExitStack) -> None:
        self.size, self.width, self.seed, self._stack = size, width, seed, stack
        self.random = np.random.default_rng(seed)
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="starling-features-")))

    def start_server(self, *flags: object) -> Server:
        return Server(self._stack, *flags)

    def draw_table(self, rows: int) -> Any:
        """A DataFrame with `width` columns of numbers."""
        names = [f"feature_{number}" for number in range(self.width)]
        return pd.DataFrame(self.random.standard_normal((rows, self.width)).round(4), columns=names)


@dataclass(frozen=True)
class Feature:
    # For --only.
    name: str
    unit: str
    # Each is measured, and so is ten times as much.
    usual_sizes: tuple[int, ...]
    quick_size: int
    rival: str
    prepare: Callable[[Setup], list[Case]]


def expect(found: object, expected: object) -> None:
    if found != expected:
        raise AssertionError(f"expected {expected!r}, but got {found!r}")


def expect_scores(found: Any, expected: Any) -> None:
    """The models compute in float32."""
    if np.shape(found) != np.shape(expected) or not np.allclose(found, expected, rtol=1e-4, atol=1e-3):
        raise AssertionError(f"expected the scores {expected[:3]}…, but got {found[:3]}…")
