"""Hashes everything that decides what a model compiles to, without importing any library."""

import contextlib
import hashlib
import os
import sys
from collections.abc import Iterator

from . import versions

CHUNK_BYTES = 1 << 20


def fingerprint(kind: str, file: str | None) -> bytes:
    """Called in the model's folder. `file` is a model that lies elsewhere, under a name that does not matter."""
    runner = os.path.dirname(__file__)
    # The plan keeps the notes of its load, whose words depend on how packages are installed.
    parts = [kind, sys.version, *installed(), versions.installs, versions.environment, versions.notes]
    parts += [f"{name} {digest(os.path.join(runner, name))}" for name in sorted(files_in(runner))]
    parts += [f"{name} {digest(name)}" for name in sorted(files_in("."))]
    parts += [digest(file)] if file and os.path.isfile(file) else []
    return hashlib.sha256(repr(parts).encode()).digest()


def installed() -> Iterator[str]:
    """The folders that describe installed packages. Their names have the versions, and their times show a
    reinstallation. The first entry of the path is the folder of this process."""
    for folder in sys.path[1:]:
        with contextlib.suppress(OSError):
            for name in sorted(os.listdir(folder)):
                if name.endswith((".dist-info", ".egg-info")):
                    yield f"{name} {os.stat(os.path.join(folder, name)).st_mtime_ns}"


def files_in(folder: str) -> Iterator[str]:
    for parent, folders, names in os.walk(folder):
        folders[:] = [name for name in folders if name != "__pycache__"]
        yield from (os.path.relpath(os.path.join(parent, name), folder) for name in names)


def digest(path: str) -> str:
    hashed = hashlib.sha256()
    with open(path, "rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            hashed.update(chunk)
    return hashed.hexdigest()
