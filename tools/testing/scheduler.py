"""Run suites from one queue. Many of them mostly wait, so another one starts whenever the CPUs have room."""

import contextlib
import math
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from suites import Counts, Suite, count_tests

CORES = len(os.sched_getaffinity(0))
# Waiting suites can all become busy at once. This bounds the load that a test must tolerate.
RUNNING_MAX = 3 * CORES
IDLE_SHARE_MIN = 0.25
LOAD_WINDOW_SECONDS = 1.0
POLL_SECONDS = 0.05


class Result(NamedTuple):
    name: str
    counts: Counts
    wall_seconds: float
    cpu_seconds: float
    log: Path


class CpuTime(NamedTuple):
    """Seconds that all CPUs of the machine have spent. This includes servers that detach, such as Kafka."""

    busy: float
    idle: float

    @classmethod
    def now(cls) -> "CpuTime":
        ticks = [int(word) for word in Path("/proc/stat").read_text().split()[1:8]]
        idle, per_second = ticks[3] + ticks[4], os.sysconf("SC_CLK_TCK")
        return cls((sum(ticks) - idle) / per_second, idle / per_second)

    def idle_share_since(self, earlier: "CpuTime") -> float:
        return (self.idle - earlier.idle) / max(sum(self) - sum(earlier), 1e-9)


def longest_first(suites: list[Suite], seconds: dict[str, float]) -> list[Suite]:
    """Suites without a recorded time come first, because they may be long."""
    return sorted(suites, key=lambda suite: -seconds.get(suite.name, float("inf")))


def rotated(suites: list[Suite], commit: str) -> list[Suite]:
    """A run with a deadline may leave out the last suites, so each commit begins with another one."""
    start = int(commit, 16) % len(suites)
    return suites[start:] + suites[:start]


def has_room(running: int, running_max: int, idle_share: float) -> bool:
    return running < min(CORES, running_max) or (running < running_max and idle_share >= IDLE_SHARE_MIN)


def next_suite(waiting: list[Suite], clusters_running: int) -> Suite | None:
    """Each core takes one cluster test. They mostly wait, so they go first, while other suites can fill the CPUs."""
    clusters = [suite for suite in waiting if suite.is_cluster]
    if clusters and clusters_running < CORES:
        return clusters[0]
    return next((suite for suite in waiting if not suite.is_cluster), None)


class Running:
    def __init__(self, suite: Suite, logs: Path) -> None:
        self.name = suite.name
        self.is_cluster = suite.is_cluster
        self.limit_seconds = suite.limit_seconds
        self.log = logs / f"{suite.name.replace('/', '-').replace(' ', '-')[:200]}.log"
        self.started = time.monotonic()
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                suite.command,
                cwd=suite.folder,
                env=os.environ | suite.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # Linux shares the CPUs between sessions. Without one, a suite's batch jobs, which run at
                # idle priority, would starve beside the other suites.
                start_new_session=True,
            )

    def kill(self) -> None:
        """End the suite and every process that it has left behind in its process group."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)

    def result(self) -> Result | None:
        seconds = time.monotonic() - self.started
        is_late = seconds > self.limit_seconds
        if is_late:
            self.kill()
        pid, status, usage = os.wait4(self.process.pid, 0 if is_late else os.WNOHANG)
        if pid == 0:
            return None
        self.process.returncode = os.waitstatus_to_exitcode(status)
        self.kill()
        if is_late:
            with self.log.open("a") as log:
                log.write(f"\nthe suite was killed after {self.limit_seconds} s\n")
        counts = count_tests(self.log.read_text(errors="replace"), self.process.returncode)
        return Result(self.name, counts, seconds, usage.ru_utime + usage.ru_stime, self.log)


def run(
    suites: list[Suite], logs: Path, running_max: int = RUNNING_MAX, deadline: float = math.inf
) -> Iterator[Result]:
    """Start the suites in the order of `next_suite`, and yield each result when its suite ends.

    No suite starts after the deadline, which is in seconds since 1970.
    """
    waiting = list(suites)
    running: list[Running] = []
    window_start, cpu_before = time.monotonic(), CpuTime.now()
    try:
        while waiting or running:
            if time.time() >= deadline:
                waiting.clear()
            idle_share = 0.0
            if time.monotonic() - window_start >= LOAD_WINDOW_SECONDS:
                window_start, cpu = time.monotonic(), CpuTime.now()
                idle_share, cpu_before = cpu.idle_share_since(cpu_before), cpu
            suite = next_suite(waiting, sum(one.is_cluster for one in running))
            if suite and has_room(len(running), running_max, idle_share):
                waiting.remove(suite)
                running.append(Running(suite, logs))
            time.sleep(POLL_SECONDS)
            for one in list(running):
                if result := one.result():
                    running.remove(one)
                    yield result
    finally:
        for one in running:
            one.kill()
