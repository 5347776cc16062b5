"""Run programs beside the tests, and leave none of them behind."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator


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


def busy_loop() -> list[str]:
    """Return a command that keeps one core busy. It also ends if this process is killed."""
    return [sys.executable, "-c", f"import os\nwhile os.getppid() == {os.getpid()}: pass"]
