"""Decides where a model's modules come from: its own folder first, then installed releases, then its other folders with
code, and last whatever else the interpreter finds. Many projects have a `src/logging.py`, which must hide no library."""

import glob
import json
import os
import re
import sys
import sysconfig
import types
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any
from urllib.parse import unquote

from .. import errors, versions
from . import hints

SOURCE_FOLDER = "src"
# It has the model, this package and the temporary files.
RUN_FOLDER = os.path.dirname(errors.RUNNER)
SITE_FOLDER = re.compile(r".*/(?:site|dist)-packages(?=/|$)")
# The model's folder in any process, as run_folder.rs names it.
ANY_MODEL_FOLDER = re.compile(r"/python-\w+/model(/|$)")
# Their packages keep the note of the folder in which they were built.
DISTRIBUTORS = (b"conda", b"debian", b"rpm")


class Origin(Enum):
    VERSION = auto()
    RELEASE = auto()
    OUTSIDE = auto()


@dataclass(frozen=True)
class Source:
    origin: Origin
    # For a copy in a site folder: the working tree that it was installed from.
    tree: str | None = None


def origin(path: str) -> Source:
    """`path` is the file of a module, or a folder of a namespace package."""
    path = os.path.abspath(path)
    if is_in(path, RUN_FOLDER):
        return Source(Origin.VERSION)
    if site := SITE_FOLDER.match(path):
        from_trees = (one for one in distributions(site[0]) if tree_of(one))
        return source_of(next((one for one in from_trees if lists(one, path)), None))
    if is_of_python(path):
        return Source(Origin.RELEASE)
    holders = (os.path.abspath(entry) for entry in sys.path if is_in(path, os.path.abspath(entry)))
    owner = next((one for folder in holders for one in distributions(folder) if lists(one, path)), None)
    return source_of(owner) if owner else Source(Origin.OUTSIDE)


def source_of(distribution: str | None) -> Source:
    tree = tree_of(distribution) if distribution else None
    if tree is None:
        return Source(Origin.RELEASE)
    return (
        Source(Origin.VERSION) if versions.listed_in and ANY_MODEL_FOLDER.search(tree) else Source(Origin.OUTSIDE, tree)
    )


def is_in(path: str, folder: str) -> bool:
    return os.path.join(path, "").startswith(os.path.join(folder, ""))


def is_of_python(path: str) -> bool:
    folders = (os.path.dirname(os.__file__), sysconfig.get_path("platstdlib", vars={"platbase": sys.base_exec_prefix}))
    return any(is_in(path, folder) for folder in folders)


def distributions(folder: str) -> list[str]:
    """An `.egg-info` is no evidence of a release, because setuptools writes one into the working tree."""
    return glob.glob(os.path.join(glob.escape(folder), "*.dist-info"))


def contents(distribution: str, name: str) -> bytes:
    try:
        with open(os.path.join(distribution, name), "rb") as file:
            return file.read()
    except OSError:
        return b""


def lists(distribution: str, path: str) -> bool:
    name = os.fsencode(os.path.relpath(path, os.path.dirname(distribution)))
    return b"\n" + name + (b"/" if os.path.isdir(path) else b",") in b"\n" + contents(distribution, "RECORD")


def tree_of(distribution: str) -> str | None:
    """The folder that a distribution was installed from, if any (PEP 610)."""
    note = contents(distribution, "direct_url.json")
    if b'"dir_info"' not in note or contents(distribution, "INSTALLER").startswith(DISTRIBUTORS):
        return None
    try:
        return unquote(json.loads(note)["url"]).removeprefix("file://")
    except (ValueError, KeyError, TypeError):
        return None


class OwnCode:
    """The first finder of modules. It steps aside unless the others would take from outside what the version has."""

    def __init__(self, root: str, folders: list[str]) -> None:
        self.root = root
        # With a final slash, so that the model's own `if folder not in sys.path` decides as it would without Starling.
        self.folders = [os.path.join(folder, "") for folder in folders]
        # The interpreter imports some modules by itself, such as the hooks of editable packages.
        self.earlier = set(sys.modules)

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: Any = None) -> ModuleSpec | None:
        own = PathFinder.find_spec(name, [self.root, *self.folders]) if path is None else None
        if own is None:
            return None
        other = self.find_elsewhere(name, target)
        if other is None:
            return own
        if other.has_location:
            # A folder without `__init__.py` may only hold data, so it hides no module.
            return own if own.has_location and origin(str(other.origin)).origin is Origin.OUTSIDE else other
        portions = list(other.submodule_search_locations or ())
        outside = [one for one in portions if origin(one).origin is Origin.OUTSIDE]
        inside = [one for one in portions if one not in outside]
        if portions and own.has_location and not any(map(hints.has_code, inside)):
            return own
        in_folders = [folder + name for folder in self.folders if os.path.isdir(folder + name)]
        if portions and (outside or in_folders or own.has_location):
            other.submodule_search_locations = list(dict.fromkeys([*inside, *in_folders, *outside]))
        return other

    def find_elsewhere(self, name: str, target: Any) -> ModuleSpec | None:
        """What the interpreter finds without the folders that Starling has added."""
        path = [entry for entry in sys.path if entry not in self.folders]
        finders = [finder for finder in sys.meta_path if finder is not self and hasattr(finder, "find_spec")]
        specs = (finder.find_spec(name, path if finder is PathFinder else None, target) for finder in finders)
        return next(filter(None, specs), None)

    def outside_modules(self) -> dict[str, str]:
        """The folder of each module from outside, by its file. An import that the sample does not reach is not seen."""
        outside = {}
        for name, file in top_modules(self.earlier):
            source = origin(file)
            if source.tree:
                versions.detail(f"The model imports a copy of {source.tree}, which is not in the version.")
            elif source.origin is Origin.OUTSIDE:
                outside[file] = folder_of(name, file)
        return outside


def prefer_own(step_files: Sequence[str]) -> OwnCode:
    """Called in the model's folder. Its other folders with code are `src/` and those of its steps."""
    root = sys.path[0] = os.getcwd()
    named = dict.fromkeys(map(os.path.abspath, [SOURCE_FOLDER, *map(os.path.dirname, step_files)]))
    finder = OwnCode(root, [folder for folder in named if folder != root and os.path.isdir(folder)])
    sys.meta_path.insert(0, finder)
    if finder.folders:
        # Child processes get only the path. A `.pth` file puts a working tree behind its site folder.
        end = 1 + max(place for place, entry in enumerate(sys.path) if place == 0 or has_releases(entry))
        sys.path[end:end] = finder.folders
    return finder


def has_releases(folder: str) -> bool:
    return bool(SITE_FOLDER.match(folder)) or is_of_python(folder) or bool(distributions(folder))


def top_modules(earlier: set[str]) -> Iterator[tuple[str, str]]:
    """The names and files of the imported modules, without those that lie in the folder of their package."""
    files = {name: file for name, module in sorted(sys.modules.copy().items()) if (file := file_of(name, module))}
    for name, file in files.items():
        package = files.get(name.rpartition(".")[0])
        if name not in earlier and not (package and is_in(file, os.path.dirname(package))):
            yield name, file


def file_of(name: str, module: object) -> str | None:
    """None also for a second name of a module. Looking into the dictionary runs no code of one that imports lazily."""
    # `isinstance` would ask the object for its class.
    entries = object.__getattribute__(module, "__dict__") if issubclass(type(module), types.ModuleType) else {}
    file = entries.get("__file__") if entries.get("__name__") == name else None
    return os.path.abspath(file) if isinstance(file, str) else None


def folder_of(name: str, file: str) -> str:
    """The entry of the path in which a module was found."""
    for _ in range(name.count(".") + 1 + os.path.basename(file).startswith("__init__.")):
        file = os.path.dirname(file)
    return file
