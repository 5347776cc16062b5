"""Gives the model a home folder that it can write to. Many libraries keep caches there, and fail without one."""

import contextlib
import os

from .errors import RUNNER

# In the folder of this process, which the node deletes with it.
SUBSTITUTE = os.path.join(os.path.dirname(RUNNER), "home")
REAL = os.path.expanduser("~")


def make_writable() -> None:
    """A substitute has links to the entries of the real home, so that the model still finds its settings."""
    if os.path.isdir(REAL) and os.access(REAL, os.W_OK):
        return

    os.makedirs(SUBSTITUTE, exist_ok=True)
    with contextlib.suppress(OSError):
        for name in os.listdir(REAL):
            os.symlink(os.path.join(REAL, name), os.path.join(SUBSTITUTE, name))
    os.environ["HOME"] = SUBSTITUTE


def resolved(path: str) -> str:
    """Where an absolute path leads, if it is in the substitute."""
    return os.path.realpath(path) if path.startswith(SUBSTITUTE + os.sep) else path
