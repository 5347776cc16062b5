"""Starts the tracer when an export first meets a project's own code. Other models never import it."""

import signal
import sys
import threading
import warnings
from collections.abc import Callable
from typing import Any

import numpy

from .plan_file import Prevented


class OutOfTime(Exception):
    """Only advice has a deadline, so that all nodes agree on what compiles."""


def obstacle_in_process() -> str | None:
    """A setting or an activity that could change what own code computes. The export itself changes some settings."""
    handlers = map(signal.getsignal, signal.valid_signals())
    pandas = sys.modules.get("pandas")
    if threading.active_count() > 1:
        return "it has started a thread, which may change its objects"
    if any(callable(handler) and handler is not signal.default_int_handler for handler in handlers):
        return "it has a signal handler, which may change its objects"
    is_strict = any(
        action == "error" and issubclass(RuntimeWarning, kind) for action, _, kind, _, _ in warnings.filters
    )
    if is_strict or not set(numpy.geterr().values()) <= {"ignore", "warn", "print"}:
        return "it turns warnings into errors"
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        if pandas and getattr(pandas.options.mode, "use_inf_as_na", False):
            return "it sets the option `use_inf_as_na` of pandas"
    return None


class OwnCode:
    def __init__(self, runs: Any, export_estimator: Callable[..., Any], deadline: float | None = None) -> None:
        self.runs = runs
        self.export_estimator = export_estimator
        self.deadline = deadline
        self.obstacle = obstacle_in_process()
        self.is_met = False
        self.started: Any = None

    def tracer(self, inputs: Any) -> Any:
        self.is_met = True
        if self.obstacle:
            raise Prevented(self.obstacle)
        if self.started is None:
            try:
                import pandas
            except ModuleNotFoundError:
                pandas = None
            if pandas is None or pandas.__version__.partition(".")[0] not in ("2", "3"):
                raise Prevented("it has own code, which compiles only if pandas 2 or 3 is installed")
            from .trace.tracer import Tracer

            self.started = Tracer(self.runs, inputs, self.export_estimator, self.deadline)
        return self.started
