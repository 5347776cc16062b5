"""Calls of code that is not the model's own. Only what is listed here runs, and only on plain values."""

import functools
import inspect
import logging
import math
import string
import sys
import warnings
from collections.abc import Callable
from typing import Any

import numpy
import pandas

from . import built_ins, lookups, operators, paths, row_loops, scalars
from .cells import CONTAINERS, is_plain, kind_of, require
from .listed import FUNCTIONS
from .paths import made, really

LEVELS = ("debug", "info", "warning", "error", "exception", "critical")
DROPPED = (print, warnings.warn, *(getattr(logging, level) for level in LEVELS))
# These are pure too, but compile only for plain values.
OF_PLAIN_VALUES = (
    set,
    frozenset,
    sorted,
    pow,
    divmod,
    math.pow,
    numpy.arange,
    numpy.linspace,
    numpy.float32,
    numpy.float64,
    pandas.Index,
)
# Their real results would be iterators, methods, or texts in the order of a set.
ALWAYS_TRACED = (zip, enumerate, map, str, repr, getattr)
IGNORE_ORDER = (set, frozenset, sorted, len, bool, isinstance)

OF_TEXTS = "lower upper title capitalize strip lstrip rstrip replace split startswith endswith isdigit"
OF_SETS = "union difference intersection issubset issuperset"
OF_INDEXES = "tolist to_list difference intersection isin drop get_loc"
# The methods that change nothing, by the type of the object.
READING = {
    str: OF_TEXTS + " join",
    numpy.str_: OF_TEXTS,
    list: "index count",
    tuple: "index count",
    set: OF_SETS,
    frozenset: OF_SETS,
    numpy.ndarray: "tolist",
    pandas.Index: OF_INDEXES,
    pandas.RangeIndex: OF_INDEXES,
    pandas.Series: "tolist to_list to_dict",
    type(pandas.Index(["a"]).str): OF_TEXTS,
}
# The attributes of plain arrays and tables.
PLAIN_ATTRIBUTES = ("shape", "size", "ndim", "values", "index", "columns", "str")


def is_among(function: Any, functions: tuple[Any, ...]) -> bool:
    return any(function is one for one in functions)


def call_library(function: Any, /, *arguments: Any, **options: Any) -> Any:
    if is_among(function, DROPPED):
        return drop(function.__name__, *arguments, **options)
    if getattr(function, "__objclass__", None) is str:
        require(type(arguments[0]) is str)
        return method_of(arguments[0], function.__name__)(*arguments[1:], **options)
    traced = FUNCTIONS.get(id(function))
    if traced is None:
        require(is_among(function, OF_PLAIN_VALUES))
        return on_plain_values(function, *arguments, **options)
    is_table = function is pandas.DataFrame and (paths.current().row is not None or not arguments)
    if is_table or is_among(function, ALWAYS_TRACED) or not is_plain([arguments, options]):
        if getattr(function, "__module__", None) == "builtins":
            return traced(*arguments, **options)
        return call_listed(traced, *arguments, **options)
    # Further arguments, such as `out`, could change an older object.
    if isinstance(function, numpy.ufunc):
        require(len(arguments) == function.nin and not options)
    elif function.__module__.startswith("numpy"):
        inspect.signature(traced).bind(*arguments, **options)
    return on_plain_values(function, *arguments, **options)


def call_listed(traced: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
    operators.require_inert([arguments, options], takes_functions=True)
    return traced(*arguments, **options)


def on_plain_values(function: Any, /, *arguments: Any, **options: Any) -> Any:
    values = [list(row_loops.iterate(one)) if kind_of(one) == "stream" else scalars.concrete(one) for one in arguments]
    require(is_plain([values, options]))
    ignores_order = is_among(function, IGNORE_ORDER) or type(getattr(function, "__self__", None)) in (set, frozenset)
    require(ignores_order or not operators.has_set([values, options]), "depends on the order of a set")
    result = really(function, *values, **options)
    # `max` and `min` give one of their arguments.
    return result if is_among(function, (max, min, sum)) else made(result)


def drop(name: str, /, *arguments: Any, **options: Any) -> None:
    require(options.get("file", sys.stdout) in (sys.stdout, sys.stderr), "prints into a file")
    operators.require_inert([one for one in arguments if not isinstance(one, type)])
    if name == "warn":
        require(not may_raise(*arguments, **options), "turns warnings into errors")
    trace = paths.current()
    trace.dropped = trace.dropped or f"`{name}`{trace.place}"


def may_raise(message: Any, category: Any = None, *_: Any, **__: Any) -> bool:
    """Whether a filter turns the category of this call of `warnings.warn` into an error."""
    category = type(message) if isinstance(message, Warning) else category or UserWarning
    return any(action == "error" and issubclass(category, kind) for action, _, kind, _, _ in warnings.filters)


def changing(subject: Any, name: str, /, *arguments: Any, **options: Any) -> Any:
    paths.change(subject)
    if name == "update":
        return subject.update(built_ins.new_dict(*arguments, **options))
    if name == "extend":
        return subject.extend(list(row_loops.iterate(*arguments)))
    require(is_plain(arguments[:1]) and (name != "remove" or is_plain(subject)))
    return really(getattr(subject, name), *arguments, **options)


def method_of(subject: Any, name: str) -> Callable[..., Any]:
    """A method of a container, a text or a logger."""
    kind = type(subject)
    if kind in (logging.Logger, logging.RootLogger) and name in LEVELS:
        return functools.partial(drop, name)
    if kind is list and name == "append":
        return functools.partial(row_loops.append, subject)
    if kind is dict and name == "get":
        return functools.partial(lookups.get, subject)
    if kind is str and name == "format":
        require(not any("." in field or "[" in field for _, field, _, _ in string.Formatter().parse(subject) if field))
        return functools.partial(operators.quoted, subject.format)
    if kind in (list, dict) and name in ("copy", "keys", "values", "items"):
        return lambda: made(getattr(subject, name)())
    if kind in (list, dict) and name in ("update", "extend", "pop", "setdefault", "insert", "remove"):
        return functools.partial(changing, subject, name)
    require(name in READING.get(kind, "").split() and (kind not in CONTAINERS or is_plain(subject)))
    return functools.partial(on_plain_values, getattr(subject, name))
