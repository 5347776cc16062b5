"""Finds dependencies that a model declares in a way that Starling does not read, so that the user is told."""

import contextlib
import os
from typing import Any

from .. import versions
from ..errors import NotServable
from . import declared
from .declared import PROJECT, REQUIREMENTS

# Files of other tools, each with a text that it has if it lists packages.
LISTS = {
    "Pipfile": "[packages]",
    "conda.yaml": "dependencies",
    "environment.yaml": "dependencies",
    "environment.yml": "dependencies",
    "pixi.toml": "dependencies",
    "requirements.in": "",
    "setup.cfg": "install_requires",
    "setup.py": "install_requires",
}
LOCKS = ("Pipfile.lock", "pdm.lock", "pixi.lock", "poetry.lock", "pylock.toml")


def note() -> None:
    # The callers report a file that is not valid.
    with contextlib.suppress(NotServable):
        if found := dependencies():
            versions.unread = " and ".join(found)
            versions.detail(f"Starling does not read {versions.unread}. Export the packages as {REQUIREMENTS}.")


def dependencies() -> list[str]:
    """Empty if the folder has requirements.txt or uv.lock, which are taken to be complete."""
    read = declared.package_files()
    if read and PROJECT not in read:
        return []
    found = [file for file in LOCKS if os.path.isfile(file)]
    if not declared.project().get("dependencies"):
        found += [file for file, text in LISTS.items() if os.path.isfile(file) and text in declared.text_of(file)]
        found += in_project() if os.path.isfile(PROJECT) else []
    return found


def in_project() -> list[str]:
    tables, found = declared.tables(), []
    for key in ("tool.poetry.dependencies", "tool.pixi.dependencies", "tool.pixi.pypi-dependencies"):
        if names := [name for name in entries(tables, key) if name != "python"]:
            found.append(f"`{key}` in {PROJECT} ({versions.some_of(names)})")
    if not found and "dependencies" in entries(tables, "project.dynamic"):
        found.append(f"the `dynamic` dependencies of {PROJECT}")
    return found


def has_sources_of_uv() -> bool:
    """pip ignores them, and looks for the packages in its own index."""
    return any(entries(declared.tables(), f"tool.uv.{key}") for key in ("sources", "index", "index-url"))


def entries(table: Any, key: str) -> list[str]:
    for part in key.split("."):
        table = table.get(part) if isinstance(table, dict) else None
    return list(map(str, table)) if isinstance(table, (dict, list, str)) else []
