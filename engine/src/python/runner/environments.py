"""Environments with the Python and the packages that models ask for, made once for equal requests."""

import fcntl
import hashlib
import os
import re
import shutil
import sys
from dataclasses import dataclass

from .declared import PROJECT, REQUIREMENTS, UV_LOCK, Python, is_inside, text_of, with_included
from .installers import install

# Wheels in the model's folder. If there are any, packages come from there, and not from the network.
WHEELS = "wheels"
# An environment has this file once everything is installed.
WHOLE = "whole"
LOCK = ".lock"
INSTALLING = ".installing"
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


def environment(environments, recipe):
    """Folder of the environment for this recipe. It is made once, and stays as long as models use it."""
    wheels = sorted(os.listdir(WHEELS)) if os.path.isdir(WHEELS) else []
    python = recipe.python.specifier if recipe.python else f"{sys.executable} {sys.version}"
    asked = f"{python} {wheels}{recipe.local}".encode()
    for name in {None: [], UV_LOCK: [UV_LOCK, PROJECT]}.get(recipe.file, [recipe.file]):
        with open(name, "rb") as file:
            asked += file.read()
    os.makedirs(environments, exist_ok=True)
    place = os.path.join(environments, hashlib.sha256(asked).hexdigest()[:32])
    # Each process that uses the environment holds a shared lock until it ends.
    lock = os.open(place + LOCK, os.O_RDWR | os.O_CREAT)
    os.set_inheritable(lock, True)
    os.utime(place + LOCK)
    fcntl.flock(lock, fcntl.LOCK_SH)
    # One process installs at a time. That takes a lock of its own, because others keep the shared one.
    with open(place + INSTALLING, "w") as installing:
        fcntl.flock(installing, fcntl.LOCK_EX)
        # The link to the interpreter breaks if that is removed.
        if not all(os.path.exists(os.path.join(place, name)) for name in (WHOLE, "bin/python")):
            delete_unused(environments)
            shutil.rmtree(place, ignore_errors=True)
            try:
                install(place, recipe.python, recipe.file, ["--no-index", "--find-links", WHEELS] if wheels else [])
                with open(os.path.join(place, WHOLE), "w"):
                    pass
            except BaseException:
                shutil.rmtree(place, ignore_errors=True)
                raise
    return place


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


def delete_unused(environments):
    """Keeps the latest environments, and those in use."""
    locks = [entry for entry in os.scandir(environments) if entry.name.endswith(LOCK)]
    locks = [lock.path for lock in sorted(locks, key=lambda lock: lock.stat().st_mtime)]
    places = [lock for lock in locks if os.path.isdir(lock.removesuffix(LOCK))]
    for path in places[:-UNUSED_MAX]:
        with open(path) as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                continue
            shutil.rmtree(path.removesuffix(LOCK), ignore_errors=True)
