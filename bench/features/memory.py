"""Watches the peak memory of the processes that work for a call."""

import ctypes
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import pyarrow

POLL_SECONDS = 0.001


class PeakMemory:
    """The highest sum of the peaks of a node, its workers and the commands that run, plus the growth of this process."""

    def __init__(self, node_id: int | None) -> None:
        self.bytes = 0
        self._own = psutil.Process()
        node = [psutil.Process(node_id), *psutil.Process(node_id).children(recursive=True)] if node_id else []
        self._unrelated = set(self._own.children(recursive=True)) - set(node)

        # A library of this process could otherwise reuse freed memory, and seem to need none.
        pyarrow.default_memory_pool().release_unused()
        ctypes.CDLL(None).malloc_trim(0)
        for process in (self._own, *node):
            # By proc(5), 5 resets the peak to the current size.
            with suppress(OSError):
                Path(f"/proc/{process.pid}/clear_refs").write_text("5")
        self._own_bytes_before = peak_bytes(self._own)

    @contextmanager
    def watching(self) -> Iterator[None]:
        is_done = threading.Event()

        def watch() -> None:
            while not is_done.wait(POLL_SECONDS):
                self._poll()

        watcher = threading.Thread(target=watch)
        watcher.start()
        try:
            yield
        finally:
            is_done.set()
            watcher.join()
        self._poll()

    def _poll(self) -> None:
        others = sum(map(peak_bytes, set(self._own.children(recursive=True)) - self._unrelated))
        self.bytes = max(self.bytes, others + peak_bytes(self._own) - self._own_bytes_before)


def peak_bytes(process: Any) -> int:
    """0 for a process that has ended, and for a child that still shows its parent's memory because it has not started."""
    try:
        if (parent := process.parent()) and process.cmdline() == parent.cmdline():
            return 0
        return int(Path(f"/proc/{process.pid}/status").read_text().split("VmHWM:")[1].split()[0]) * 1024
    except (psutil.Error, OSError, IndexError):
        return 0
