"""Runs code that calls a fitted object, and describes all that its caller could notice. The tests run it both inside a
served model.py and in their own process, where the library is untouched."""

import contextlib
import copy
import inspect
import io
import os
import pickle
import signal
import sys
import threading
import warnings

import cloudpickle
import joblib
import numpy as np
import pandas as pd
import sklearn

MODULES = (contextlib, copy, inspect, io, os, pickle, signal, threading, warnings, cloudpickle, joblib, sklearn)


def described(value):
    if hasattr(value, "toarray"):
        return [type(value).__name__, described(value.toarray())]
    if isinstance(value, pd.DataFrame):
        return [value.index.tolist(), {str(label): described(cells.to_numpy()) for label, cells in value.items()}]
    if not isinstance(value, np.ndarray):
        return repr(value)
    # `repr` is exact, and tells 0 from -0.
    return [str(value.dtype), value.shape, value.flags.fnc, value.flags.writeable, repr(value.tolist())]


def outcomes(model, method, rows, code):
    """In `code`, `call(…)` calls the method, `note(…)` adds any value, and `X` is `rows`. Returns the description of
    each call, and whether the library's method has run for it."""
    notes, ran_library = [], []

    def watch(frame, event, _):
        if event == "call" and frame.f_code.co_name == method and frame.f_locals.get("self") is model:
            ran_library[-1] = True

    def call(*arguments, **keywords):
        ran_library.append(False)
        sys.setprofile(watch)
        try:
            result = getattr(model, method)(*arguments, **keywords)
        except Exception as error:  # noqa: BLE001 - it is the outcome
            result = error
        finally:
            sys.setprofile(None)
        notes.append([described(result), list(map(described, arguments))])

    names = {"model": model, "X": rows, "call": call, "note": lambda value: notes.append(described(value))}
    # A class that the code defines takes its `__module__` from here.
    names["__name__"] = __name__
    exec(code, {module.__name__: module for module in MODULES} | {"np": np, "pd": pd} | names)  # noqa: S102
    return repr(notes), ran_library
