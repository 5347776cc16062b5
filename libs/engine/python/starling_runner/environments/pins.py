"""Compares the installed packages and the running Python with those that the model's files ask for."""

import importlib.metadata
import re
import sys

from .. import versions
from ..errors import NotServable
from . import declared, package_lists, specifiers
from .declared import MLMODEL, REQUIREMENTS

PIN = re.compile(r"==\s*([\w.+!*-]+)")
# A pin as conda writes it, which pip refuses.
PIN_OF_CONDA = re.compile(r"^\s*(\w[\w.-]*)\s*=\s*([^=\s]+)")
# Smaller packages with the same modules.
SMALLER = {"mlflow": "mlflow-skinny", "xgboost": "xgboost-cpu"}


def check() -> None:
    """Only a pin in requirements.txt refuses the model, if its package is missing or has another minor version."""
    if found := next(filter(None, map(PIN_OF_CONDA.match, declared.text_of(REQUIREMENTS).splitlines())), None):
        raise NotServable(f"{REQUIREMENTS} has {found[0].strip()}; write {found[1]}=={found[2]}")
    unmet = differences(REQUIREMENTS)
    if wrong := [words for words, is_grave in unmet.items() if is_grave]:
        raise NotServable(
            f"{REQUIREMENTS} asks for {'; '.join(wrong)} for {sys.executable}. Install what is missing, or "
            f"{versions.LET_INSTALL}. If the model does not need a package, such as that of a web app, remove its line, "
            f"or add the line `{REQUIREMENTS}` to .starlingignore"
        )
    note_unmet(REQUIREMENTS, list(unmet))
    for compare in (compare_other_packages, compare_python):
        try:
            compare()
        except NotServable as error:
            versions.detail(f"The model's environment was not fully checked: {error}.")


def check_list(listed: list[str], is_node: bool) -> None:
    """A node with other packages would answer differently from its peers, so it leaves the version to them."""
    found = [(name, version, installed_version(name)) for name, version in package_lists.parsed(listed).items()]
    unmet = [
        f"{name} {version}, " + (f"and {installed} is installed" if installed else "which is not installed")
        for name, version, installed in found
        if installed != version
    ]
    if not unmet:
        return
    words = f"version was pushed with {versions.some_of(unmet)}. Install what it had, or {versions.LET_INSTALL}"
    if is_node:
        raise NotServable(f"this {words}")
    versions.fault(f"This {words}.")


def compare_other_packages() -> None:
    for file in declared.package_files():
        if file != REQUIREMENTS:
            note_unmet(file, list(differences(file)))


def compare_python() -> None:
    """The version in MLmodel is that of a writer, and is compared with the others."""
    wanted = declared.python()
    if wanted and wanted.file != MLMODEL and not specifiers.satisfies(versions.PYTHON, wanted.specifier):
        versions.detail(
            f"{wanted.file} asks for Python {wanted.name}, and the model runs on {versions.PYTHON}. Choose such an "
            f"interpreter (config key `python`, or STARLING_PYTHON), or {versions.LET_INSTALL}."
        )


def differences(file: str) -> dict[str, bool]:
    """Words for each requirement that is not met, and whether it is a pin that more than a patch version separates
    from what is installed."""
    unmet = {}
    for name, allowed in declared.requirements(file).items():
        installed = installed_version(name)
        if installed is not None and any(specifiers.satisfies(installed, one) for one in allowed):
            continue
        pin = PIN.fullmatch(allowed[-1])
        wanted = f"{name} {pin[1] if pin else allowed[-1]}".strip()
        if installed is None:
            unmet[f"{wanted}, which is not installed"] = pin is not None
        else:
            is_grave = pin is not None and specifiers.minor(pin[1]) != specifiers.minor(installed)
            unmet[f"{wanted}, and {installed} is installed"] = is_grave
    return unmet


def note_unmet(file: str, unmet: list[str]) -> None:
    if unmet:
        versions.detail(
            f"{file} asks for {versions.some_of(unmet)}. Install what it asks for, or {versions.LET_INSTALL}."
        )


def installed_version(name: str) -> str | None:
    for candidate in dict.fromkeys([name, SMALLER.get(name, name)]):
        try:
            return importlib.metadata.version(candidate)
        except importlib.metadata.PackageNotFoundError:
            continue
    return None
