"""Refuses a model that reads a module's variable whose value differs from the file's. A node imports the file."""

import ast
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from . import inspection
from .errors import InvalidRequest
from .project_files import NAMED_MAX

MUTATORS = ("append", "extend", "insert", "setdefault", "update", "pop", "clear")


def refuse(needs: dict[str, Any], own_places: list[Path], inspect_again: Callable[[], Any]) -> None:
    """`needs` is the result of `inspection`, and `inspect_again` gets it from another process."""
    files, changed = {}, []
    for module, settings in needs["settings"].items():
        variables = getattr(sys.modules.get(module), "__dict__", {})
        file = Path(variables.get("__file__") or "/").absolute()
        if any(map(file.is_relative_to, own_places)):
            files[module], here = file, inspection.settings_of(variables)
            changed += [(module, name) for name, value in settings.items() if here.get(name) != value]
    if not changed:
        return

    used, written = used_and_written(files.values(), needs["names"])
    changed = [(module, name) for module, name in changed if is_only_read(name, used, written)]
    # A value such as the time of the import differs in each process.
    first, second = needs["settings"], inspect_again()["settings"] if changed else {}
    changed = [(module, name) for module, name in changed if second.get(module, {}).get(name) == first[module][name]]
    if changed:
        module = changed[0][0]
        names = [f"`{module}.{name}`" for owner, name in changed if owner == module]
        raise InvalidRequest(
            f"the value of {', '.join(names[:NAMED_MAX])} differs from that in {files[module]}, which the nodes import, "
            f"so they would predict differently; write the right value into that file, and run "
            f"`importlib.reload({module})`"
        )


def is_only_read(name: str, used: set[str], written: set[str]) -> bool:
    variable, dot, attribute = name.partition(".")
    return used.issuperset(name.split(".")) and written.isdisjoint((variable, attribute or variable, dot + attribute))


def used_and_written(files: Iterable[Path], names: list[str]) -> tuple[set[str], set[str]]:
    """Follows `names` through the functions in the files, because the sample does not reach all branches. The variables
    that those functions write are caches, counters and lazy globals. An assigned attribute begins with a dot."""
    functions: dict[str, list[ast.AST]] = {}
    for file in (file for file in files if file.suffix == ".py"):
        for node in ast.walk(ast.parse(file.read_bytes())):
            if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
                functions.setdefault(node.name, []).extend(ast.walk(node))

    used, written = list(names), set()
    for name in used:
        nodes = functions.pop(name, [])
        # Some functions declare a variable as `global` only to read it.
        assigned = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
        for node in nodes:
            used.append(name_of(node))
            match node:
                case ast.Global():
                    written.update(assigned.intersection(node.names))
                case ast.Subscript(ctx=ast.Store()):
                    written.add(name_of(node.value))
                case ast.Attribute(ctx=ast.Store()):
                    written.add(f".{node.attr}")
                case ast.Attribute() if node.attr in MUTATORS:
                    written.add(name_of(node.value))
    return set(used), written


def name_of(node: ast.AST) -> str:
    return getattr(node, "id", "") or getattr(node, "attr", "")
