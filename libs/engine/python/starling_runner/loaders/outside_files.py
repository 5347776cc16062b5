"""Refuses a model whose own code needs files outside of the version, or writes records that would be lost."""

import contextlib
import gc
import io
import os
import re
import sys
import time
import types
from collections.abc import Iterator
from typing import Any

from .. import errors, home, versions
from ..loaded import Version
from .imports import SITE_FOLDER, Origin, Source, is_in, origin
from .library_reads import LibraryReads

# Libraries read time zones, certificates and facts about the machine from these.
OF_SYSTEM = ("/proc", "/sys", "/dev", "/etc", "/usr/share", "/usr/lib")
# An environment of conda has its own. Its libraries use their real paths, also if Python was started through a link.
PREFIXES = (sys.base_prefix, os.path.realpath(sys.base_prefix))
OF_ENVIRONMENT = tuple(os.path.join(prefix, name) for prefix in PREFIXES for name in ("etc", "lib", "share", "ssl"))
# Secrets are mounted there.
OF_RUNTIME = ("/run", "/var/run")
# Libraries keep their downloads and settings in such folders. That of Hugging Face may have any name, but its
# models have folders such as `models--google--bert`.
LIBRARY_FOLDER = re.compile(r"(^|/)(\.[^/]+|[^/]*cache[^/]*|nltk_data|models--[^/]+)/", re.IGNORECASE)
# The other paths among the variables come from the model's `env` or the node's `python_env`.
NODE_VARIABLES = ("HOME", "PATH", "LD_LIBRARY_PATH")
ADVISED_VARIABLE = "MODEL_FILES"
SQLITE = "sqlite3.connect"
NOTED_MAX = 1000
# The times of files lag behind the clock by up to a tick of the kernel.
TICK_SECONDS = 0.01


class OutsideFiles:
    """Created in the model's folder, before its code runs. Of the files opened in C, it sees only `LibraryReads`."""

    def __init__(self) -> None:
        self.root = os.getcwd()
        self.started_at = time.time() - TICK_SECONDS
        self.variables = {name: value for name, value in os.environ.items() if name not in NODE_VARIABLES}
        self.read: set[str] = set()
        self.has_written = False
        # Files opened for appending or by SQLite, and those that the current call has emptied; None between calls.
        self.appended: set[str] = set()
        self.emptied: set[str] | None = None
        # Appended files that a call has changed, and the files that each call has created or extended.
        self.records: set[str] = set()
        self.added: list[set[str]] = []
        # A hook cannot be removed, so `report` empties this.
        self.events = events = {"open", SQLITE}
        sys.addaudithook(lambda event, given: self.note(event, given) if event in events else None)
        self.library_reads = LibraryReads(self.note)

    def note(self, event: str, given: tuple[Any, ...]) -> None:
        flags = os.O_RDWR if event == SQLITE else given[2]
        is_written = flags & os.O_ACCMODE != os.O_RDONLY
        # During a call, another thread may write for the model.
        is_own = is_written and self.emptied is not None or self.is_of_model(sys._getframe(1).f_back)
        if not is_own or not isinstance(given[0], (str, bytes, os.PathLike)):
            return

        name = os.fsdecode(given[0])
        path = os.path.abspath(name.removeprefix("file:").partition("?")[0] if event == SQLITE else name)
        if (event == SQLITE or not is_written) and len(self.read) < NOTED_MAX:
            self.read.add(home.resolved(path))
        self.has_written |= is_written
        if event == SQLITE or flags & os.O_APPEND:
            self.appended |= {path, f"{path}-wal", f"{path}-journal"} if event == SQLITE else {path}
        if flags & (os.O_TRUNC | os.O_EXCL) and self.emptied is not None:
            self.emptied.add(path)

    def is_of_model(self, frame: types.FrameType | None) -> bool:
        """What a library opens while it is imported is its own matter."""
        while frame and not frame.f_code.co_filename.startswith(("<frozen importlib", errors.RUNNER)):
            # That is the module of a function that was pickled with its code.
            if frame.f_globals.get("__name__") == "__main__" or is_in(frame.f_code.co_filename, self.root):
                return True
            frame = frame.f_back
        return False

    @contextlib.contextmanager
    def watching_call(self) -> Iterator[None]:
        before = self.temporary_files()
        self.emptied = set()
        yield
        after = self.temporary_files()
        changed = {path for path in after.keys() - self.emptied if after[path] != before.get(path)}
        self.records |= changed & self.appended
        extended = {path for path in changed & before.keys() if after[path][0] > before[path][0]}
        self.added.append(after.keys() - before.keys() if len(after) > len(before) else extended)
        self.emptied = None

    def temporary_files(self) -> dict[str, tuple[int, int]]:
        """The size and time of each file with contents in the working copy, or in a substitute for the home."""
        # A file that stays open may hold its records in a buffer.
        for file in gc.get_objects() if self.has_written else ():
            if type(file) in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom):
                with contextlib.suppress(OSError, ValueError):
                    file.flush()

        found = {}
        for top in (self.root, home.SUBSTITUTE):
            for folder, folders, names in os.walk(top):
                folders[:] = [name for name in folders if not LIBRARY_FOLDER.search(f"{name}/")]
                for path in (f"{folder}/{name}" for name in names):
                    with contextlib.suppress(OSError):
                        if (status := os.lstat(path)).st_size:
                            found[path] = (status.st_size, status.st_mtime_ns)
        return found

    def report(self, modules: dict[str, str]) -> None:
        """`modules` has the folder of each outside module, by the module's file."""
        self.events.clear()
        self.library_reads.stop()
        files = {path: path for path in self.read if not is_in(os.path.realpath(path), self.root) and is_outside(path)}
        outside = {path: location for path, location in (files | modules).items() if not self.is_accepted(path)}
        if accepted := sorted((files | modules).keys() - outside.keys()):
            versions.detail(f"The model uses {versions.some_of(accepted)}, which is not in the version.")

        if outside:
            locations = set(outside.values())
            locations = locations if len(locations) <= versions.NAMED_MAX else set(map(os.path.dirname, outside))
            value = ":".join(filter(None, [self.variables.get(ADVISED_VARIABLE), *sorted(locations)]))
            refuse(
                f"uses {versions.some_of(sorted(outside))}, which is not in the version, so its predictions may change "
                "without a release. Copy it into the model's folder, load it from there, and push that folder. Or, if "
                "all nodes have it, `starling apply` the model's manifest with this next to its `versions`: "
                f'`env: {{ {ADVISED_VARIABLE}: "{value}" }}`'
            )
        if records := self.records or self.added and all(self.added) and self.added[0]:
            names = {re.sub("-(wal|journal)$", "", os.path.relpath(path, self.root)) for path in records}
            refuse(
                f"writes {versions.some_of(sorted(names))} for its predictions, in a temporary folder that is deleted "
                "with its process. Write to an absolute path, record requests with `capture`, or log to standard error "
                "for `starling logs`: `print(record, file=sys.stderr)`"
            )

    def is_accepted(self, path: str) -> bool:
        values = (os.path.expanduser(part) for value in self.variables.values() for part in value.split(":"))
        folders = [*OF_SYSTEM, *OF_RUNTIME, *(value for value in values if value.startswith("/") and value.strip("/"))]
        is_declared = any(
            is_in(resolve(path), resolve(folder))
            for folder in folders
            for resolve in (os.path.abspath, os.path.realpath)
        )
        # Such as `~/.netrc`.
        is_setting = path.startswith(os.path.join(home.REAL, "."))
        # A download may get an earlier time of modification.
        files = filter(os.path.exists, (path, f"{path}-wal", f"{path}-journal"))
        is_written = any(os.path.getsize(file) and os.path.getctime(file) >= self.started_at for file in files)
        return is_declared or is_setting or is_written or bool(LIBRARY_FOLDER.search(path))


def refuse(problem: str) -> None:
    """`problem` completes "The model". A local command runs where the files are, and stores no version."""
    version = Version.read()
    if version.is_node:
        version.refuse_or_warn(f"it {problem}", f"The model {problem}. Then push it again.")
    else:
        versions.fault(f"The model {problem}.")


def is_outside(path: str) -> bool:
    is_installed = SITE_FOLDER.match(path) or any(is_in(path, one) for one in OF_SYSTEM + OF_ENVIRONMENT)
    is_installed = is_installed or os.path.dirname(path).endswith((".dist-info", ".egg-info"))
    # Tracebacks and warnings read source files.
    is_data = os.path.isfile(path) and not path.endswith(".py")
    return is_data and not is_installed and origin(path) == Source(Origin.OUTSIDE)
