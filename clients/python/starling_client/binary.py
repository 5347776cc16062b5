"""Runs the program `starling`, which has all rules for packing, checks and logins."""

import collections
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from .errors import BinaryNotFound, InvalidRequest, NotFound, PermissionDenied, RolledBack, StarlingError, Unavailable

# By the exit code.
ERRORS = {2: InvalidRequest, 3: Unavailable, 4: NotFound, 5: InvalidRequest, 6: Unavailable, 7: RolledBack}
# The exit code for a refusal does not tell these from the others.
OF_PERMISSIONS = ("requires the role", "this token", "`starling token create")
LINES_KEPT = 200


def show(message: str) -> None:
    print(message, file=sys.stderr, flush=True)


@dataclass(frozen=True)
class Binary:
    path: "str | os.PathLike[str] | None"
    server: str | None
    variables: dict[str, str] = field(repr=False)

    def find(self) -> str:
        places = os.pathsep.join([sysconfig.get_path("scripts"), *os.get_exec_path()])
        found = shutil.which(os.fspath(self.path)) if self.path else shutil.which("starling", path=places)
        if found is None:
            raise BinaryNotFound(
                f"{self.path or 'the program starling'} was not found; install the package starling-serve, put the "
                "program on the PATH, or name it by `binary=`. Predictions need only `connect(url=...)`"
            )
        return found

    def run(self, arguments: Sequence[object], on_message: Callable[[str], object] = show) -> str:
        """Returns what it has printed. Its messages appear as they come, also in a notebook."""
        command = [self.find(), *(["--server", self.server] if self.server else []), *map(str, arguments)]
        lines: collections.deque[str] = collections.deque(maxlen=LINES_KEPT)
        with tempfile.TemporaryFile("w+", encoding="utf-8") as printed:
            pipes: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": printed, "stderr": subprocess.PIPE}
            with subprocess.Popen(command, env=os.environ | self.variables, encoding="utf-8", **pipes) as process:
                try:
                    for line in process.stderr or ():
                        lines.append(line)
                        if not line.startswith("error: "):
                            on_message(line.removesuffix("\n"))
                except KeyboardInterrupt:
                    process.terminate()
                    raise
            if process.returncode == 0:
                printed.seek(0)
                return printed.read()
        reason = f"\n{''.join(lines)}".rpartition("\nerror: ")[2].strip() or f"exit code {process.returncode}"
        is_denied = process.returncode == 5 and any(words in reason for words in OF_PERMISSIONS)
        raise (PermissionDenied if is_denied else ERRORS.get(process.returncode, StarlingError))(reason)


def flags(options: dict[str, Any]) -> Iterator[str]:
    """`max_batch=8` is `--max-batch=8`, True is the flag alone, and a list or a dict repeats the flag."""
    for name, value in options.items():
        flag = "--" + name.replace("_", "-")
        if isinstance(value, dict):
            value = [f"{key}={','.join(map(str, one)) if isinstance(one, list) else one}" for key, one in value.items()]
        if value is True:
            yield flag
        elif value is not None and value is not False:
            yield from (f"{flag}={one}" for one in (value if isinstance(value, (list, tuple)) else [value]))
