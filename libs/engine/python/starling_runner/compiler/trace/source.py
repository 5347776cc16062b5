"""Finds the syntax tree of a function of the model."""

import ast
import functools
import os
import sys
from collections.abc import Iterator
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType
from typing import Any

from ... import errors
from ...loaders.independence import package_of
from .cells import require

Definition = ast.FunctionDef | ast.Lambda


def is_own(function: Any) -> bool:
    """A function of a notebook or a script is stored in the pickle, and names a file that was not pushed."""
    return type(function) is FunctionType and (
        function.__module__ == "__main__" or os.path.abspath(function.__code__.co_filename).startswith(errors.MODEL)
    )


def library_of(callee: Any) -> str | None:
    """The installed package that defines a function, or a class or its base. numpy and pandas need no mention."""
    callee = callee.__func__ if type(callee) is MethodType else callee
    if type(callee) in (FunctionType, BuiltinFunctionType):
        definitions = [] if is_own(callee) else [callee]
    else:
        classes = (callee if isinstance(callee, type) else type(callee)).__mro__
        definitions = [one for one in classes if not errors.is_own_class(one)]
    known = {*sys.stdlib_module_names, "numpy", "pandas", "None", package_of(errors.NotServable)}
    return next((name for name in map(package_of, definitions) if name not in known and name[:1] != "_"), None)


def codes_in(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from codes_in(constant)


@functools.cache
def parsed(file: str) -> tuple[list[Definition], list[CodeType]]:
    with open(file, "rb") as source:
        text = source.read()
    definitions = [node for node in ast.walk(ast.parse(text)) if isinstance(node, Definition)]
    return definitions, list(codes_in(compile(text, file, "exec", dont_inherit=True)))


@functools.cache
def definition_of(file: str, code: CodeType) -> Definition:
    def matches(node: Definition) -> bool:
        first = min(one.lineno for one in (node, *getattr(node, "decorator_list", ())))
        return first == code.co_firstlineno and getattr(node, "name", "<lambda>") == code.co_name

    require(
        file.startswith(errors.MODEL) and os.path.isfile(file),
        f"calls `{code.co_name}`, whose source is not among its files; if a notebook or a script defines it, "
        "move it into a module and import it",
    )
    definitions, codes = parsed(file)
    require(code in codes, f"calls `{code.co_name}`, whose source differs from the code that was loaded")
    found = list(filter(matches, definitions))
    require(len(found) == 1, f"calls `{code.co_name}`, which is asynchronous or shares its line with another function")
    return found[0]


@functools.cache
def assigned_names(node: ast.AST) -> frozenset[str]:
    """The variables that the code inside a node binds, apart from those of inner functions and comprehensions."""
    names: set[str] = set()
    for child in ast.iter_child_nodes(node):
        require(not isinstance(child, ast.Yield | ast.YieldFrom), "calls a generator function")
        if isinstance(child, ast.Name) and not isinstance(child.ctx, ast.Load):
            names.add(child.id)
        elif isinstance(child, ast.alias):
            names.add(child.asname or child.name.partition(".")[0])
        elif name := getattr(child, "name", None):
            names.add(name)
        if not isinstance(child, Definition | ast.comprehension):
            names |= assigned_names(child)
    return frozenset(names)


@functools.cache
def outer_names(node: ast.AST) -> frozenset[str]:
    declarations = (one for one in ast.walk(node) if isinstance(one, ast.Global | ast.Nonlocal))
    return frozenset(name for one in declarations for name in one.names)
