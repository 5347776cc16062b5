"""Run programs in the background, and leave none of them behind."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator

POLL_SECONDS = 0.05


@contextlib.contextmanager
def in_background(commands: list[list[str]]) -> Iterator[list[subprocess.Popen[bytes]]]:
    """Each command has a session of its own, so it gets as much CPU time as a suite, and its children end with it."""
    processes = []
    try:
        for command in commands:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)
            processes.append(process)
        yield processes
    finally:
        for process in processes:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGTERM)
                process.wait()


def side_by_side(commands: dict[str, list[str]]) -> None:
    """Run the named commands at the same time. The first failure ends the others, and this program."""
    with in_background(list(commands.values())) as processes:
        while True:
            codes = [process.poll() for process in processes]
            for name, code in zip(commands, codes, strict=True):
                if code:
                    sys.exit(f"{name} failed; see above")
            if None not in codes:
                return
            time.sleep(POLL_SECONDS)


def busy_loop() -> list[str]:
    """Return a command that keeps one core busy. It also ends if this process is killed."""
    return [sys.executable, "-c", f"import os\nwhile os.getppid() == {os.getpid()}: pass"]
