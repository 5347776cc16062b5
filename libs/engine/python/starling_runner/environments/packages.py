"""Sees to the Python and the packages that the model's files ask for: they must be installed, or Starling installs them.
Nodes, jobs and local commands all come through `prepare`."""

import json
import os
import shutil
import sys
from dataclasses import replace
from enum import Enum, auto
from typing import Any

from .. import errors, versions
from . import declared, disk_reserve, package_lists, pins, specifiers, unread
from .declared import MLMODEL, PROJECT, REQUIREMENTS, UV_LOCK
from .environments import Recipe, environment, local_digest
from ..errors import NotServable
from .installers import NoInterpreter, python_in
from ..loaded import Version

# Names the open file in which an interpreter finds what the one before it has handed over.
HANDED_OVER = "STARLING_HANDED_OVER"
# How the node has started this process, as long as `fall_back` may start it in that way again.
first_start: dict[str, Any] = {}


class Choice(Enum):
    """The environment that a version gets where Starling installs packages."""

    # What its files resolve to now.
    RESOLVED = auto()
    # The list that its push has stored.
    LISTED = auto()
    # The one that releases without lists give it.
    DECLARED = auto()
    # Nothing says whether the version was pushed to a release that read only requirements.txt. If it fails in the
    # environment that its files describe, it therefore gets the one of such a release.
    DECLARED_OR_EARLIER = auto()


def choose(version: Version) -> Choice:
    if version.packages is not None:
        return Choice.LISTED
    if version.registered is None:
        return Choice.RESOLVED
    return Choice.DECLARED_OR_EARLIER if version.may_fall_back else Choice.DECLARED


def prepare(order, files):
    """Returns if the interpreter is the one for the model. If Starling installs an environment, this process goes on as
    its interpreter, with the `files` by which it hears of the node, and without the variables of installers."""
    handed = take_over()
    versions.notes.update(handed.get("notes", {}))
    versions.installs = order["environments"] is not None
    versions.first_failure = handed.get("failure")
    if "listed_in" in handed:
        versions.listed_in = handed["listed_in"]
        versions.environment = handed["environment"]
        versions.unread = handed["unread"]
        first_start.update(handed["first_start"])
        return
    version = Version.read()
    unread.note()
    if not versions.installs:
        pins.check_list(version.packages or [], version.is_node)
        pins.check()
    elif versions.first_failure:
        enter_earlier(order, files)
    elif choose(version) in (Choice.LISTED, Choice.RESOLVED):
        listed = None if version.packages is None else tuple(version.packages)
        recipe = replace(declared_recipe(declared.package_files()), listed=listed, is_new=listed is None)
        if recipe.file == PROJECT and not shutil.which("uv") and unread.has_sources_of_uv():
            versions.detail(f"pip does not read the indexes and sources in `tool.uv` of {PROJECT}. Install uv.")
        enter(recipe, order, files, {})
    else:
        enter_declared(version, order, files)


def enter_declared(version: Version, order: dict[str, Any], files: list[int]) -> None:
    recipe, may_fall_back = None, choose(version) is Choice.DECLARED_OR_EARLIER
    try:
        recipe = declared_recipe(declared.package_files(as_released=True))
        if recipe == earlier_recipe():
            enter(replace(recipe, is_only=True), order, files, {})
        else:
            start = {"interpreter": sys.executable, "variables": dict(os.environ), "folder": os.path.abspath("..")}
            enter(recipe, order, files, start if may_fall_back else {})
    except NotServable as error:
        if not may_fall_back or recipe == earlier_recipe():
            raise
        versions.first_failure = description(error)
        enter_earlier(order, files)


def enter_earlier(order: dict[str, Any], files: list[int]) -> None:
    print(f"The environment that the model's files describe has failed: {versions.first_failure}")
    versions.fault(
        f"This version does not load in the environment that its files describe, so {earlier_words()}. The node's log "
        "has the reason. Correct it, and push the model again or restart the node."
    )
    enter(earlier_recipe(), order, files, {})


def fall_back(error: BaseException, order: dict[str, Any], files: list[int]) -> None:
    """Returns unless a stored version has failed to load in an environment that earlier releases did not give it."""
    if first_start:
        os.chdir(first_start["folder"])
        # The node has the fingerprint of the failed environment, under which it must not cache a plan of another one.
        order = {**order, "compile": False}
        become(first_start["interpreter"], order, files, first_start["variables"], {"failure": description(error)})


def description(error: BaseException) -> str:
    """The error without the text that may quote data."""
    return str(errors.load_reply(error).decode().partition("\0")[0])


def declared_recipe(listed: list[str]) -> Recipe:
    if UV_LOCK in listed and (obstacle := obstacle_to_lock()):
        if REQUIREMENTS not in listed:
            raise NotServable(f"{UV_LOCK} cannot be used: {obstacle}, or export it as {REQUIREMENTS}")
        versions.detail(f"The packages come from {REQUIREMENTS}, because {UV_LOCK} cannot be used: {obstacle}.")
        listed = [REQUIREMENTS]
    file = listed[0] if listed else None
    python = declared.python()
    if python and (specifiers.satisfies(versions.PYTHON, python.specifier) or python.file == MLMODEL and not file):
        python = None
    return Recipe(file, python, local_digest(file))


def obstacle_to_lock() -> str | None:
    if not os.path.isfile(PROJECT):
        return f"it needs its {PROJECT}; put that beside it"
    return None if shutil.which("uv") else "uv is not on PATH; install uv"


def earlier_recipe() -> Recipe:
    return Recipe(REQUIREMENTS if os.path.isfile(REQUIREMENTS) else None)


def earlier_words() -> str:
    packages = REQUIREMENTS if earlier_recipe().file else "that interpreter"
    return f"it runs on the node's Python {versions.PYTHON} with the packages of {packages}"


def enter(recipe: Recipe, order: dict[str, Any], files: list[int], start: dict[str, Any]) -> None:
    """Returns only if the recipe asks for nothing."""
    if recipe.file is None and recipe.python is None and recipe.listed is None:
        for name in order["of_installers"]:
            os.environ.pop(name, None)
        return
    stored_at = Version.read().stored_at
    if disk_reserve.is_on_disk_of_parent(order["environments"]):
        recipe = replace(recipe, kept_free_bytes=order.get("kept_free_bytes", 0))
    try:
        place = environment(order["environments"], recipe, stored_at)
    except NoInterpreter as error:
        # MLmodel only records a version, and most models load in others too. The push names the difference.
        if recipe.python is None or recipe.python.file != MLMODEL:
            raise
        print(error)
        place = environment(order["environments"], replace(recipe, python=None), stored_at)
    note_differences(place, recipe)
    hidden = {*order["of_installers"], "PYTHONPATH"}
    variables = {name: value for name, value in os.environ.items() if name not in hidden}
    # The programs that the model starts get its environment too.
    variables |= {"VIRTUAL_ENV": place, "PATH": os.pathsep.join([os.path.join(place, "bin"), *os.get_exec_path()])}
    handed = {"notes": versions.notes, "failure": versions.first_failure, "first_start": start}
    handed["listed_in"] = recipe.file or REQUIREMENTS
    handed["unread"] = versions.unread
    handed["environment"] = package_lists.list_of(place)
    os.chdir("..")
    become(python_in(place), order, files, variables, handed)


def note_differences(place: str, recipe: Recipe) -> None:
    """Names what the list cannot keep equal on all nodes."""
    if recipe.listed is not None and (found := package_lists.differences(place, package_lists.parsed(recipe.listed))):
        versions.detail(
            "Compared with the packages that this version was pushed with, its environment here "
            f"{versions.some_of(found)}. Give all nodes the same Python, platform and installer."
        )
    if recipe.file != UV_LOCK and (moving := package_lists.from_branches(place)):
        versions.detail(
            f"{recipe.file} names no commit for {versions.some_of(moving)}, so nodes may install different code. Add "
            "the commit to the address."
        )


def become(
    interpreter: str, order: dict[str, Any], files: list[int], variables: dict[str, str], handed: dict[str, Any]
) -> None:
    import tempfile

    with tempfile.TemporaryFile("w+") as note:
        json.dump(handed, note)
        note.seek(0)
        for file in (*files, note.fileno()):
            os.set_inheritable(file, True)
        options = ["-u", "-X", "faulthandler", "-m", __package__.partition(".")[0]]
        arguments = [interpreter, *options, json.dumps(order), *map(str, files)]
        os.execve(interpreter, arguments, {**variables, HANDED_OVER: str(note.fileno())})


def take_over() -> dict[str, Any]:
    if HANDED_OVER not in os.environ:
        return {}
    with open(int(os.environ.pop(HANDED_OVER))) as note:
        return dict(json.load(note))
