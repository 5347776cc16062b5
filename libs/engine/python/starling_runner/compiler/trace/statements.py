"""Runs the statements and functions of own code. Any syntax that has no case here stops the trace."""

import ast
import builtins
import functools
import inspect
import os
import sys
from collections import ChainMap
from dataclasses import dataclass
from inspect import Parameter
from types import MethodType
from typing import Any

from ... import errors
from ..plan_file import METHODS, is_fitted
from . import calls, fitted, objects, operators, paths, row_loops, source
from .cells import Each, Special, kind_of, require
from .expressions import OPERATORS, Frame
from .graph import Untraceable
from .paths import Raised, current

# The variable that holds the exception which a bare `raise` raises again.
HANDLED = "<handled>"


@dataclass
class Jump:
    """A `return`, a `break` or a `continue`."""

    kind: type
    value: Any = None


def call(function: Any, /, *arguments: Any, **options: Any) -> Any:
    if kind_of(function) == "function":
        return function.of(*arguments, **options)
    if type(function) is MethodType and is_fitted(function.__self__):
        require(function.__name__ in METHODS and not source.is_own(function.__func__))
        return call(fitted.attribute_of(function.__self__, function.__name__), *arguments, **options)
    if type(function) is MethodType:
        return call(function.__func__, function.__self__, *arguments, **options)
    if type(function) is functools.partial:
        return call(function.func, *function.args, *arguments, **function.keywords | options)
    if source.is_own(function):
        code = function.__code__
        closure = {
            name: cell.cell_contents for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True)
        }
        file = os.path.abspath(code.co_filename)
        node = source.definition_of(file, code)
        signature = signature_of(node, function.__defaults__ or (), function.__kwdefaults__ or {})
        outer = ChainMap(closure, function.__globals__, vars(builtins))
        return run(file.removeprefix(errors.MODEL), outer, node, signature, *arguments, **options)
    if fitted.is_output_wrapper(function):
        fitted.require_default_output(arguments[0])
        return call(function.__wrapped__, *arguments, **options)
    if fitted.is_dmatrix(function):
        return fitted.dmatrix(*arguments, **options)
    if isinstance(function, type) and (errors.is_own_class(function) or issubclass(function, Exception)):
        return objects.instantiate(function, *arguments, **options)
    if errors.is_own_class(type(function)):
        return call(
            objects.bound(objects.in_classes(type(function).__mro__, "__call__"), function, ""), *arguments, **options
        )
    return calls.call_library(function, *arguments, **options)


def signature_of(node: source.Definition, defaults: Any, named_defaults: dict[str, Any]) -> inspect.Signature:
    given = node.args
    positional = [one.arg for one in (*given.posonlyargs, *given.args)]
    values = dict(zip(reversed(positional), reversed(defaults), strict=False)) | named_defaults
    groups: dict[Any, Any] = {
        Parameter.POSITIONAL_ONLY: given.posonlyargs,
        Parameter.POSITIONAL_OR_KEYWORD: given.args,
        Parameter.VAR_POSITIONAL: [given.vararg],
        Parameter.KEYWORD_ONLY: given.kwonlyargs,
        Parameter.VAR_KEYWORD: [given.kwarg],
    }
    kinds = {one.arg: kind for kind, group in groups.items() for one in group if one}
    return inspect.Signature(
        [Parameter(name, kinds[name], default=values.get(name, Parameter.empty)) for name in kinds]
    )


def define(frame: Frame, node: source.Definition) -> Special:
    defaults = frame.values(node.args.defaults)
    pairs = zip(node.args.kwonlyargs, node.args.kw_defaults, strict=True)
    signature = signature_of(node, defaults, {one.arg: frame.value(default) for one, default in pairs if default})
    return Special("function", functools.partial(run, frame.file, frame, node, signature))


def run(
    file: str, outer: Any, node: source.Definition, signature: inspect.Signature, /, *arguments: Any, **options: Any
) -> Any:
    given = signature.bind(*arguments, **options)
    given.apply_defaults()

    def body() -> Any:
        names = source.assigned_names(node)
        first = next(iter(given.arguments), "")
        frame = Frame(file, outer, define, names, source.outer_names(node), dict(given.arguments), first)
        if isinstance(node, ast.Lambda):
            return frame.value(node.body)
        jump = execute(frame, node.body)
        return jump and jump.value

    return paths.at_once(body)


def execute(frame: Frame, block: list[ast.stmt]) -> Jump | None:
    for statement in block:
        with frame.at(statement):
            jump = step(frame, statement)
        if jump:
            return jump
    return None


def step(frame: Frame, node: ast.stmt) -> Jump | None:
    match node:
        case ast.Pass() | ast.Global() | ast.AnnAssign(value=None):
            pass
        case ast.Expr():
            frame.value(node.value)
        case ast.Assign() | ast.AnnAssign():
            value = frame.value(node.value)
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                frame.assign(target, value)
        case ast.AugAssign():
            # The target is evaluated twice here, and only once in Python.
            require(not any(isinstance(part, ast.Call) for part in ast.walk(node.target)))
            old = frame.value(node.target)
            if not isinstance(node.target, ast.Name) and kind_of(frame.value(node.target.value)) == "frame":
                paths.made(old)
            frame.assign(node.target, operators.in_place(OPERATORS[type(node.op)], old, frame.value(node.value)))
        case ast.Delete(targets=[ast.Subscript() as item]):
            operators.change_item("__delitem__", frame.value(item.value), frame.value(item.slice))
        case ast.Return():
            return Jump(ast.Return, frame.value(node.value))
        case ast.Break() | ast.Continue():
            return Jump(type(node))
        case ast.If():
            return execute(frame, node.body if frame.test(node.test) else node.orelse)
        case ast.For():
            return loop(frame, node)
        case ast.Try(finalbody=[]):
            return attempt(frame, node)
        case ast.Raise():
            error = frame.value(node.exc)
            frame.value(node.cause)
            handled = frame.variables.get(HANDLED)
            raise handled if handled and (node.exc is None or error is handled.error) else objects.raised(error)
        case ast.Assert():
            if __debug__ and not frame.test(node.test):
                raise objects.raised(AssertionError(*frame.values([node.msg] if node.msg else [])))
        case ast.FunctionDef(decorator_list=[]):
            frame.bind(node.name, define(frame, node))
        case ast.Import():
            # A module that is not loaded yet would run code.
            for alias in node.names:
                package = alias.name.partition(".")[0]
                module = sys.modules[alias.name]
                frame.bind(alias.asname or package, module if alias.asname else sys.modules[package])
        case ast.ImportFrom(level=0, module=str(name)):
            for alias in node.names:
                frame.bind(alias.asname or alias.name, objects.attribute_of(sys.modules[name], alias.name))
        case _:
            raise Untraceable("")
    return None


def loop(frame: Frame, node: ast.For) -> Jump | None:
    values = frame.value(node.iter)
    if (each := row_loops.over_rows(values)) is not None:
        loop_over_rows(frame, node, each)
        return execute(frame, node.orelse)
    for item in row_loops.iterate(values):
        frame.assign(node.target, item)
        jump = execute(frame, node.body)
        if jump and jump.kind is not ast.Continue:
            return jump if jump.kind is ast.Return else None
    return execute(frame, node.orelse)


def loop_over_rows(frame: Frame, node: ast.For, each: Each) -> None:
    """The body's variables are unset before and after it, where they would hold the values of another row."""

    def forget() -> None:
        for name in source.assigned_names(node):
            frame.variables.pop(name, None)

    def body(item: Any) -> None:
        try:
            frame.assign(node.target, item)
            jump = execute(frame, node.body)
        finally:
            forget()
        require(not jump or jump.kind is ast.Continue, "leaves a loop over the rows early")

    forget()
    row_loops.for_each(each, body)


def attempt(frame: Frame, node: ast.Try) -> Jump | None:
    trace = current()
    classes = [frame.value(handler.type) or BaseException for handler in node.handlers]
    if all(only_logs(frame, handler) for handler in node.handlers):
        return execute(frame, node.body) or execute(frame, node.orelse)
    try:
        with paths.pushed(trace.handlers, (tuple(classes), trace.row is not None)):
            jump = execute(frame, node.body)
    except Raised as raised:
        for handler, caught in zip(node.handlers, classes, strict=True):
            if isinstance(raised.error, caught):
                return handle(frame, handler, handler.body, raised)
        raise
    return jump or execute(frame, node.orelse)


def handle(frame: Frame, handler: ast.ExceptHandler, block: list[ast.stmt], raised: Raised) -> Jump | None:
    outer = frame.variables.get(HANDLED)
    frame.variables[HANDLED] = raised
    frame.bind(handler.name or "", raised.error)
    try:
        return execute(frame, block)
    finally:
        frame.variables[HANDLED] = outer
        frame.variables.pop(handler.name or "", None)


def only_logs(frame: Frame, handler: ast.ExceptHandler) -> bool:
    """Whether the handler raises its error again, after nothing but calls that are dropped."""
    *first, last = handler.body
    if not isinstance(last, ast.Raise) or last.cause or last.exc and ast.unparse(last.exc) != handler.name:
        return False
    if not all(isinstance(statement, ast.Expr) for statement in first):
        return False
    scope = paths.Scope({})
    with paths.pushed(current().scopes, scope), paths.pushed(current().handlers, (BaseException, False)):
        paths.explore(lambda: handle(frame, handler, first, Raised(Exception(), "")))
    return not scope.effects
