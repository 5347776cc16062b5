"""Reads and writes attributes, and makes instances, without running any special method."""

import abc
import functools
import inspect
from types import FunctionType, MemberDescriptorType, ModuleType, SimpleNamespace
from typing import Any

import pandas

from ... import errors
from ..plan_file import is_fitted
from . import calls, fitted, moves, operators, paths, scalars
from .built_ins import CLASSES
from .cells import ARRAYS, Cell, Special, Symbolic, is_plain, kind_of, require
from .listed import ATTRIBUTES, METHODS, function
from .tables import labels_of

ABSENT = object()


def attribute_of(subject: Any, name: str) -> Any:
    # Python renames private attributes.
    require(not name.startswith("__") or name in ("__init__", "__name__", "__class__"))
    if kind_of(subject) == "super":
        owner, instance = subject.of
        classes = type(instance).__mro__
        return bound(in_classes(classes[classes.index(owner) + 1 :], name), instance, name)
    if isinstance(subject, Symbolic):
        return symbolic_attribute(subject, name)
    if type(subject) is ModuleType:
        require(name in vars(subject) and subject.__name__ != "sys" or name in ("stdout", "stderr"))
        return vars(subject)[name]
    if name == "__class__":
        return type(subject)
    if isinstance(subject, type) or type(subject) is FunctionType:
        found = inspect.getattr_static(subject, name)
        is_method = type(found) in (staticmethod, classmethod, FunctionType) or subject is str
        require(name == "__name__" or is_method or not hasattr(type(found), "__get__"))
        return getattr(subject, name)
    if type(subject) in ARRAYS and name in calls.PLAIN_ATTRIBUTES:
        return getattr(subject, name)
    if errors.is_own_class(type(subject)) or type(subject) is SimpleNamespace:
        return own_attribute(subject, name)
    if is_fitted(subject):
        return fitted.attribute_of(subject, name)
    return Special("function", calls.method_of(subject, name))


def symbolic_attribute(subject: Any, name: str) -> Any:
    key = subject.kind, name
    if key in ATTRIBUTES:
        return ATTRIBUTES[key](subject)
    if key in METHODS:
        return Special("function", functools.partial(calls.call_listed, METHODS[key], subject))
    if isinstance(subject, Cell):
        return attribute_of(scalars.concrete(subject), name)
    if subject.kind == "tuple" or subject.kind == "row" and not hasattr(pandas.Series, name):
        return subject.of[name]
    require(subject.kind == "frame" and name in subject.labels and not hasattr(pandas.DataFrame, name))
    return moves.by_label(subject, name)


def in_classes(classes: tuple[type, ...], name: str) -> Any:
    return next((vars(one)[name] for one in classes if name in vars(one)), ABSENT)


def overrides(kind: type, *names: str) -> bool:
    """Whether a class that is written in Python defines one of these."""
    return any(
        name in vars(one) for one in kind.__mro__ for name in names if one.__module__ not in ("builtins", "types")
    )


def own_attribute(subject: Any, name: str) -> Any:
    require(not overrides(type(subject), "__getattribute__"))
    found = in_classes(type(subject).__mro__, name)
    if not inspect.isdatadescriptor(found) and name in getattr(subject, "__dict__", ()):
        return vars(subject)[name]
    return bound(found, subject, name)


def bound(found: Any, subject: Any, name: str) -> Any:
    """What an entry of a class gives for an instance."""
    require(found is not ABSENT)
    if type(found) is property:
        return paths.current().call(found.fget, subject)
    if name == "__init__" and type(found) is not FunctionType:
        require(found.__objclass__ is object or isinstance(subject, Exception))
        return Special("function", functools.partial(initialize, found, subject))
    if type(found) in (FunctionType, staticmethod, classmethod, MemberDescriptorType):
        return found.__get__(subject, type(subject))
    require(not hasattr(type(found), "__get__"))
    return found


def initialize(built_in: Any, subject: Any, *arguments: Any) -> None:
    paths.change(subject)
    built_in(subject, *arguments)


@function(hasattr)
def has_attribute(subject: Any, name: str, /) -> bool:
    if isinstance(subject, Symbolic):
        require(subject.kind in ("frame", "array", "list") or name in ("toarray", "columns", "values", "tolist"))
        if subject.kind == "sparse":
            return name == "toarray"
        require(subject.kind != "row" and not name.startswith("_"))
        return (
            hasattr(CLASSES[subject.kind], name) or name in getattr(subject, "labels", ()) and subject.kind == "frame"
        )
    if errors.is_own_class(type(subject)):
        require(not overrides(type(subject), "__getattr__"))
        return (
            inspect.getattr_static(subject, name, ABSENT) is not ABSENT and own_attribute(subject, name) is not ABSENT
        )
    require(type(subject) in (list, dict) or is_fitted(subject) or is_plain(subject))
    return hasattr(subject, name)


@function(getattr)
def get_attribute(subject: Any, name: str, default: Any = ABSENT, /) -> Any:
    return attribute_of(subject, name) if default is ABSENT or has_attribute(subject, name) else default


def set_attribute(subject: Any, name: str, value: Any) -> None:
    paths.change(subject)
    if kind_of(subject) == "frame" and name == "columns":
        moves.set_columns(subject, dict(zip(labels_of(value), subject.cells, strict=True)))
    elif kind_of(subject) == "frame":
        require(name in subject.labels and not hasattr(pandas.DataFrame, name))
        moves.assign_item(subject, name, value)
    else:
        require(errors.is_own_class(type(subject)) and not overrides(type(subject), "__setattr__"))
        require(not name.startswith("__") and not inspect.isdatadescriptor(in_classes(type(subject).__mro__, name)))
        vars(subject)[name] = value


def instantiate(kind: Any, /, *arguments: Any, **options: Any) -> Any:
    require(type(kind) in (type, abc.ABCMeta) and not overrides(kind, "__new__", "__del__"))
    if issubclass(kind, Exception):
        require(not overrides(kind, "__str__", "__repr__", "__getattr__"), "raises an error that writes its own text")
        require(not hasattr(in_classes(kind.__mro__, "status_code"), "__get__"))
        instance = kind.__new__(kind, *arguments)
    else:
        instance = object.__new__(kind)
    paths.current().call(own_attribute(paths.made(instance), "__init__"), *arguments, **options)
    return instance


def raised(error: Any) -> paths.Raised:
    error = instantiate(error) if isinstance(error, type) else error
    require(isinstance(error, Exception) and not overrides(type(error), "__str__", "__getattr__"))
    require(is_plain(inspect.getattr_static(error, "status_code", None)))
    operators.require_inert(error.args)
    return paths.Raised(error, paths.current().place, is_plain(error.args) and not operators.has_set(error.args))
