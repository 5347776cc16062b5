"""Keeps an installation from taking the disk space that the node's Raft log needs."""

import contextlib
import contextvars
import os
import shutil
from collections.abc import Iterator

from ..errors import NotServable

# The folder and the bytes that must stay free, during an installation.
RESERVE: contextvars.ContextVar[tuple[str, int] | None] = contextvars.ContextVar("reserve", default=None)


@contextlib.contextmanager
def kept(folder: str, free_bytes: int) -> Iterator[None]:
    before = RESERVE.set((folder, free_bytes))
    try:
        check()
        yield
        check()
    finally:
        RESERVE.reset(before)


def is_on_disk_of_parent(folder: str) -> bool:
    """The parent is the data directory. A volume of its own for the environments needs no reserve."""
    try:
        return os.stat(folder).st_dev == os.stat(os.path.dirname(folder)).st_dev
    except FileNotFoundError:
        return True


def is_short(folder: str, free_bytes: int) -> bool:
    return shutil.disk_usage(folder).free < free_bytes


def check() -> None:
    if (reserve := RESERVE.get()) and is_short(*reserve):
        raise NotServable(
            f"the disk of {reserve[0]} is too full to install its packages: {reserve[1] >> 20} MiB stay free for the "
            "Raft log; enlarge the disk, or delete old versions"
        )
