"""Environments with the Python and the packages that models ask for, made once for equal requests."""

import contextlib
import fcntl
import hashlib
import os
import re
import shutil
import sys
import sysconfig
from collections.abc import Iterator
from dataclasses import dataclass, field

from .. import versions
from . import disk_reserve, interpreters, package_lists
from .declared import PROJECT, REQUIREMENTS, UV_LOCK, Python, is_inside, requirements, text_of, with_included
from ..errors import NotServable
from .installers import install, prune_cache, resolve

# Wheels in the model's folder. If there are any, packages come from there, and not from the network.
WHEELS = "wheels"
# An environment has this file once everything is installed.
WHOLE = "whole"
LOCK = ".lock"
INSTALLING = ".installing"
# A folder with a link to each stored version that has used the environment. Earlier releases made none.
VERSIONS = ".versions"
# Most unused environments that are kept, the latest ones.
UNUSED_MAX = 4
# A file is recognised by its size and so many of its last bytes. A wheel ends with the checksums of its members.
TAIL_BYTES = 4 << 20
# A line of a requirements file that names a package by its path.
BY_PATH = re.compile(r"^\s*(?:-e\s*|--editable[\s=]+)?(\.[\w./+-]*|\w[\w.+-]*(?:/[\w./+-]*|\.whl))", re.MULTILINE)
# The same in the files of uv, without the project itself, which is not installed.
BY_PATH_IN_TOML = re.compile(r'\b(?:path|directory|editable) = "(?!\.")([^"]+)"')


@dataclass(frozen=True)
class Recipe:
    # The file that lists the packages; None for no packages.
    file: str | None
    # None for the version of this interpreter.
    python: Python | None = None
    # The result of `local_digest`.
    local: str = ""
    # The list that the version has stored; None if it has none.
    listed: tuple[str, ...] | None = None
    # Whether an existing environment must have the releases that the index offers now.
    is_new: bool = False
    # Whether a version without a list can only ever have had an environment of this recipe.
    is_only: bool = field(default=False, compare=False)
    # The disk space that installing must leave free.
    kept_free_bytes: int = field(default=0, compare=False)


def environment(environments, recipe, stored_at):
    """Folder of the environment for this recipe. It is made once, and stays as long as a process uses it or the
    version in the folder `stored_at` exists."""
    os.makedirs(environments, exist_ok=True)
    first, earlier = (os.path.join(environments, name_of(recipe, python)) for python in interpreter_names())
    own = linked_to(environments, stored_at) if stored_at and not recipe.is_new else []
    for place in {*own, *places_of(earlier), *places_of(first)}:
        if os.path.exists(os.path.join(place, WHOLE)):
            interpreters.relink(place)
    wanted = None if recipe.listed is None else package_lists.parsed(recipe.listed)
    if recipe.is_new:
        wanted = current_list(first if any(map(is_whole, places_of(first))) else earlier, recipe.file)
    place = take_own(own, recipe, wanted) or take(earlier, wanted) or take(first, wanted)
    if place is None:
        # One process installs at a time. That takes a lock of its own, because others keep the shared one.
        with open(first + INSTALLING, "w") as installing:
            fcntl.flock(installing, fcntl.LOCK_EX)
            place = take(first, wanted) or build(first, recipe)
    os.utime(place + LOCK)
    if stored_at:
        link(place, stored_at)
    return place


def interpreter_names() -> tuple[str, str]:
    """The name that outlasts a patch release, and the one that earlier releases of Starling gave this interpreter."""
    return sysconfig.get_config_var("SOABI") or interpreters.OWN_MINOR, f"{sys.executable} {sys.version}"


def linked_to(environments: str, stored_at: str) -> list[str]:
    """The environments that this version has used."""
    folders = [entry.path for entry in os.scandir(environments) if entry.name.endswith(VERSIONS)]
    name = link_name(stored_at)
    return sorted(folder.removesuffix(VERSIONS) for folder in folders if os.path.lexists(os.path.join(folder, name)))


def take_own(own: list[str], recipe: Recipe, wanted: dict[str, str] | None) -> str | None:
    """Holds the environment that the version has used before, whatever its name. A version that has fallen back has
    used two, so its list decides."""
    for place in own:
        if recipe.python is None and interpreters.minor_of(place) != interpreters.OWN_MINOR:
            continue
        lock = hold(place)
        if wanted is None:
            is_right = recipe.is_only and len(own) == 1
        else:
            is_right = not (package_lists.conflicts(place, wanted) or package_lists.differences(place, wanted))
        if is_right and is_whole(place):
            return place
        os.close(lock)
    return None


def name_of(recipe: Recipe, interpreter: str) -> str:
    python = recipe.python.specifier if recipe.python else interpreter
    asked = f"{python} {wheels()}{recipe.local}".encode()
    for name in {None: [], UV_LOCK: [UV_LOCK, PROJECT]}.get(recipe.file, [recipe.file]):
        with open(name, "rb") as file:
            asked += file.read()
    return hashlib.sha256(asked).hexdigest()[:32]


def wheels() -> list[str]:
    return sorted(os.listdir(WHEELS)) if os.path.isdir(WHEELS) else []


def places_of(first: str) -> Iterator[str]:
    """A recipe has a folder for each list that its files have led to. The last one of these has never been used."""
    place, number = first, 1
    while os.path.exists(place + LOCK):
        yield place
        number += 1
        place = f"{first}-{number}"
    yield place


def current_list(first: str, file: str | None) -> dict[str, str]:
    """What the file resolves to now. It is empty if the recipe has no environment yet, so that any new one fits."""
    with contextlib.ExitStack() as locks:
        for place in list(places_of(first))[:-1]:
            locks.enter_context(locked(place + LOCK, fcntl.LOCK_SH))
        built = {place: os.path.getmtime(f"{place}/{WHOLE}") for place in filter(is_whole, places_of(first))}
        if not built:
            return {}
        latest = max(built, key=built.__getitem__)
        found = package_lists.parsed(package_lists.list_of(latest))
        if file is None or file == UV_LOCK or wheels() or pinned(file).items() >= found.items():
            return found
        locks.enter_context(locked(os.path.dirname(first), fcntl.LOCK_SH))
        try:
            return resolve(latest, file)
        except NotServable as error:
            print(error)
            versions.detail(
                f"{file} could not be resolved again, so the model gets the packages of an earlier installation, "
                "although the index may have newer releases. The log has the reason."
            )
            return found


def pinned(file: str) -> dict[str, str]:
    return package_lists.parsed(name + allowed[0].replace(" ", "") for name, allowed in requirements(file).items())


def take(first: str, wanted: dict[str, str] | None) -> str | None:
    """Holds the finished environment that is closest to the list. A version without a list always has the first."""
    places = list(filter(is_whole, [first] if wanted is None else places_of(first)))
    for place in sorted(places, key=lambda place: len(package_lists.differences(place, wanted)) if wanted else 0):
        lock = hold(place)
        if is_whole(place) and not (wanted and package_lists.conflicts(place, wanted)):
            return place
        os.close(lock)
    return None


def hold(place: str) -> int:
    """Each process that uses an environment has a shared lock on it until it ends."""
    lock = os.open(place + LOCK, os.O_RDWR | os.O_CREAT)
    os.set_inheritable(lock, True)
    fcntl.flock(lock, fcntl.LOCK_SH)
    return lock


def is_whole(place: str) -> bool:
    """The link to the interpreter breaks if that is removed. Earlier releases left packages that refer to a deleted
    folder. WHOLE is read again, because another process may have begun to replace the environment."""
    whole = os.path.join(place, WHOLE)
    is_sound = os.path.exists(whole) and interpreters.has_interpreter(place)
    return is_sound and not package_lists.editable_sources(place) and os.path.exists(whole)


def build(first: str, recipe: Recipe) -> str:
    environments = os.path.dirname(first)
    delete_unused(environments, 0 if disk_reserve.is_short(environments, 2 * recipe.kept_free_bytes) else UNUSED_MAX)
    place = next(place for place in places_of(first) if not is_whole(place))
    hold(place)
    delete(place)
    source, listed = ["--no-index", "--find-links", WHEELS] if wheels() else [], recipe.listed or ()
    try:
        with locked(environments, fcntl.LOCK_SH), disk_reserve.kept(environments, recipe.kept_free_bytes):
            install(place, recipe.python, recipe.file, source, listed)
        if conflicts := package_lists.conflicts(place, package_lists.parsed(listed)):
            raise NotServable(f"this version was pushed with {versions.some_of(conflicts)} from {recipe.file}")
        os.makedirs(place + VERSIONS, exist_ok=True)
        with open(os.path.join(place, WHOLE), "w"):
            pass
    except BaseException:
        is_short = disk_reserve.is_short(environments, recipe.kept_free_bytes)
        delete(place)
        if is_short:
            free_cache(place)
        raise
    return place


def delete(place: str) -> None:
    with contextlib.suppress(OSError):
        os.remove(os.path.join(place, WHOLE))
    shutil.rmtree(place, ignore_errors=True)


def link_name(stored_at: str) -> str:
    return hashlib.sha256(os.fsencode(stored_at)).hexdigest()[:32]


def link(place: str, stored_at: str) -> None:
    name = os.path.join(place + VERSIONS, link_name(stored_at))
    try:
        os.makedirs(place + VERSIONS, exist_ok=True)
        # A relative link still works after the data directory was moved.
        os.symlink(os.path.relpath(os.path.realpath(stored_at), os.path.realpath(place + VERSIONS)), name)
    except FileExistsError:
        pass
    except OSError as error:
        # A full disk must not stop a model whose environment is there.
        print(f"The environment may be deleted while this version is unloaded: {error}")


@contextlib.contextmanager
def locked(path: str, how: int) -> Iterator[None]:
    """Installers share the lock on the folder of all environments, so that their cache is not pruned meanwhile."""
    lock = os.open(path, os.O_RDONLY)
    try:
        fcntl.flock(lock, how)
        yield
    finally:
        os.close(lock)


def local_digest(file: str | None) -> str:
    """Stands for the other files in the model's folder that the installer reads, so that two versions share no
    environment if a wheel has changed under the same name. It is empty if there are none."""
    if file is None:
        return ""
    paths = {WHEELS}
    if file == REQUIREMENTS:
        lists = with_included(file)
        paths.update(lists[1:], *(BY_PATH.findall(text_of(listing)) for listing in lists))
    else:
        paths.update(BY_PATH_IN_TOML.findall(text_of(file)))
    paths = set(filter(is_inside, paths))
    inner = {os.path.join(folder, name) for path in paths for folder, _, names in os.walk(path) for name in names}
    found = sorted(filter(os.path.isfile, paths | inner))
    digest = hashlib.sha256()
    for path in found:
        size = os.path.getsize(path)
        with open(path, "rb") as opened:
            opened.seek(max(size - TAIL_BYTES, 0))
            digest.update(f"{path} {size} ".encode() + opened.read())
    return digest.hexdigest() if found else ""


def delete_unused(environments, latest=UNUSED_MAX):
    """Keeps the latest environments, those of running processes, and those of stored versions."""
    locks = [entry for entry in os.scandir(environments) if entry.name.endswith(LOCK)]
    places = [lock.path.removesuffix(LOCK) for lock in sorted(locks, key=lambda lock: lock.stat().st_mtime)]
    deleted = None
    unused = [place for place in places if os.path.isdir(place) and not is_needed(place)]
    for place in unused[: max(len(unused) - latest, 0)]:
        with contextlib.suppress(BlockingIOError), locked(place + LOCK, fcntl.LOCK_EX | fcntl.LOCK_NB):
            # A version may have been linked before the lock was taken.
            if not is_needed(place):
                delete(place)
                shutil.rmtree(place + VERSIONS, ignore_errors=True)
                deleted = place
    if deleted:
        free_cache(deleted)


def free_cache(place: str) -> None:
    with contextlib.suppress(BlockingIOError), locked(os.path.dirname(place), fcntl.LOCK_EX | fcntl.LOCK_NB):
        prune_cache(place)


def is_needed(place: str) -> bool:
    """Nothing shows which versions need an environment of an earlier release, so it is kept if it was finished."""
    try:
        return any(os.path.exists(os.path.join(place + VERSIONS, name)) for name in os.listdir(place + VERSIONS))
    except FileNotFoundError:
        return os.path.exists(os.path.join(place, WHOLE))
