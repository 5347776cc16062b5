"""Reads which Python and which packages the files in the model's folder ask for. It imports no library."""

import codecs
import contextlib
import importlib
import os
import re
from dataclasses import dataclass
from typing import Any

from ..errors import NotServable
from . import specifiers

REQUIREMENTS = "requirements.txt"
PROJECT = "pyproject.toml"
UV_LOCK = "uv.lock"
PYTHON_VERSION = ".python-version"
MLMODEL = "MLmodel"
TEXT_BYTES_MAX = 32 << 20
# The standard library reads TOML since Python 3.11.
TOML_READERS = ("tomllib", "tomli", "pip._vendor.tomli")
# A name, perhaps extras, and a specifier. Addresses and lines for some systems only (with a `;`) do not match.
REQUIREMENT = re.compile(r"\s*(\w[\w.-]*)\s*(?:\[[^\]]*\])?\s*\(?([<>=!~][^;#()\\]*?)?\)?\s*(?:#.*|--hash.*|\\)?")
# A line of a requirements file that names another such file.
INCLUDED = re.compile(r"^\s*(?:-[rc]|--requirement|--constraint)[\s=]*(\S+)", re.MULTILINE)
LOCKED = re.compile(r'^\[\[package\]\]\nname = "(.+)"\nversion = "(.+)"$', re.MULTILINE)


@dataclass(frozen=True)
class Python:
    """The versions of Python that a file asks for."""

    file: str
    # As the user knows it, such as `3.12`.
    name: str
    specifier: str


def text_of(file: str) -> str:
    """Empty if there is no such file. `pip freeze > requirements.txt` writes UTF-16 in Windows PowerShell, and pip
    reads that."""
    if not os.path.isfile(file):
        return ""
    with open(file, "rb") as opened:
        saved = opened.read(TEXT_BYTES_MAX + 1)
    if len(saved) > TEXT_BYTES_MAX:
        raise NotServable(f"{file} has more than {TEXT_BYTES_MAX >> 20} MiB")
    is_utf_16 = saved.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return saved.decode("utf-16" if is_utf_16 else "utf-8-sig", "replace").replace("\r\n", "\n")


def with_included(file: str) -> list[str]:
    """A requirements file, and those in the model's folder that it includes."""
    lists = [file]
    for listing in lists:
        folder = os.path.dirname(listing)
        included = {os.path.normpath(os.path.join(folder, name)) for name in INCLUDED.findall(text_of(listing))}
        lists += [name for name in sorted(included) if is_inside(name) and name not in lists]
    return lists


def is_inside(path: str) -> bool:
    return not os.path.isabs(path) and os.path.normpath(path).split(os.sep)[0] != os.pardir


def tables() -> dict[str, Any]:
    """All of pyproject.toml."""
    for name in TOML_READERS:
        with contextlib.suppress(ImportError):
            reader = importlib.import_module(name)
            break
    else:
        raise NotServable(f"{PROJECT} cannot be read, because Python 3.10 needs the package tomli for that")
    try:
        return dict(reader.loads(text_of(PROJECT)))
    except ValueError as error:
        raise NotServable(f"{PROJECT} is not valid TOML: {error}") from None


def project() -> dict[str, Any]:
    """The table `project` of pyproject.toml. It is empty if the file only has settings of tools."""
    table = tables().get("project", {}) if "project" in text_of(PROJECT) else {}
    listed = table.get("dependencies", []) if isinstance(table, dict) else None
    if not isinstance(listed, list) or not all(isinstance(line, str) for line in listed):
        raise NotServable(f"`project.dependencies` in {PROJECT} must be a list of strings")
    return dict(table)


def package_files(as_released: bool = False) -> list[str]:
    """The files that list packages, in the order of their precedence. MLflow copies the uv.lock of the project that has
    logged a model, but writes what the model needs only into requirements.txt. Earlier releases preferred the lock."""
    if not as_released and os.path.isfile(MLMODEL) and os.path.isfile(REQUIREMENTS):
        return [REQUIREMENTS]
    files = [file for file in (UV_LOCK, REQUIREMENTS) if os.path.isfile(file)]
    return files or ([PROJECT] if "dependencies" in project() else [])


def requirements(file: str) -> dict[str, list[str]]:
    """The specifiers of each package that a file names, of which one must be met. Of uv.lock, which also has packages
    for development and for other systems, these are the project's own dependencies."""
    lines = text_of(file).splitlines() if file == REQUIREMENTS else project().get("dependencies", [])
    asked = {found[1]: [found[2] or ""] for found in map(REQUIREMENT.fullmatch, lines) if found}
    if file != UV_LOCK:
        return asked
    locked: dict[str, list[str]] = {}
    for name, version in LOCKED.findall(text_of(UV_LOCK)):
        locked.setdefault(name, []).append(f"=={version}")
    return {name: locked.get(normalized(name), wanted) for name, wanted in asked.items()}


def normalized(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def python() -> Python | None:
    """A single version stands for all patch versions of its minor version."""
    lines = [line.strip() for line in text_of(PYTHON_VERSION).splitlines()]
    if line := next((line for line in lines if line and not line.startswith("#")), None):
        found = re.match(r"(?:c?python[@-]?)?(\d\.\d+)", line)
        if not found:
            raise NotServable(f"{PYTHON_VERSION} must begin with a version of CPython, such as 3.12")
        return Python(PYTHON_VERSION, found[1], f"=={found[1]}.*")
    if logged := logged_version("python_version"):
        return Python(MLMODEL, specifiers.minor(logged), f"=={specifiers.minor(logged)}.*")
    wanted = project().get("requires-python")
    if not wanted:
        return None
    if not isinstance(wanted, str) or not specifiers.is_valid(wanted):
        raise NotServable(f'`requires-python` in {PROJECT} must be a specifier such as ">=3.12"')
    return Python(PROJECT, wanted, wanted)


def logged_version(key: str) -> str | None:
    """A version that MLflow has noted among the flavors of the model, such as `sklearn_version`."""
    flavors = re.search(r"^flavors:\n((?:[ \t].*\n?|\n)*)", text_of(MLMODEL), re.MULTILINE)
    found = flavors and re.search(rf"^ +{key}: *['\"]?(\d+\.\d[\w.+]*)", flavors[1], re.MULTILINE)
    return found[1] if found else None
