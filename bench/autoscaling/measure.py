"""Follows `nodesWanted` with real nodes through a load spike and back, and checks that the size settles.

    make bench-autoscaling        (QUICK=1: stops at the first added node)

The model sleeps, and has one instance on each node. Every node therefore has the same capacity, however many share
the machine. The nodes run with STARLING_TEST_SPEEDUP, which shortens the stabilization window to 100 seconds.
"""

import http.client
import itertools
import json
import math
import os
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from node import Node

RUN_SECONDS = 0.25
MODEL = f"import time\nsample = [1.0]\ndef predict(numbers):\n    time.sleep({RUN_SECONDS})\n    return numbers\n"
REQUEST = {"inputs": [{"name": "input", "datatype": "FP64", "shape": [1], "data": [1]}]}
VOTERS = 3
SPEEDUP = 3
POLL_SECONDS = 5
# Each phase has its load in fully used nodes, and its seconds.
PHASES = [("base", 1.5, 30), ("spike", 4.5, 210), ("base again", 1.5, 300)]
# Starling adds nodes above the first utilization, and removes them down to the second.
UTILIZATIONS = (0.7, 0.63)
# The size must not change during this time before the end of a phase. It exceeds the stabilization window.
SETTLED_SECONDS = 120


class Cluster:
    """Three voters and some non-voting nodes, behind a load balancer that takes the ready nodes in turn."""

    def __init__(self) -> None:
        self.nodes = [Node()]
        self.starting: list[Future[Node]] = []
        self.threads = ThreadPoolExecutor(max_workers=200)
        self.statuses: Counter[int] = Counter()
        self.lock = threading.Lock()
        self.turns = itertools.count()

    def join(self, *flags: str) -> Node:
        return Node("--join", self.nodes[0].peer, "--shutdown-delay", "1s", *flags)

    def size(self) -> int:
        return len(self.nodes) + len(self.starting)

    def next_node(self) -> Node:
        with self.lock:
            return self.nodes[next(self.turns) % len(self.nodes)]

    def follow(self) -> None:
        """Does what an autoscaler does at each poll."""
        for started in [future for future in self.starting if future.done()]:
            self.starting.remove(started)
            self.nodes.append(started.result())
        status, _, body = self.next_node().ask("GET", "/v1/cluster/scale")
        if status != http.client.OK:
            return
        wanted = VOTERS + json.loads(body)["nonVotingWanted"]
        while self.size() < wanted:
            self.starting.append(self.threads.submit(self.join, "--non-voting"))
        while self.size() > wanted and not self.starting:
            with self.lock:
                self.threads.submit(self.nodes.pop().stop)

    def predict(self) -> None:
        try:
            status, _ = self.next_node().infer("sleeper", REQUEST)
        except (OSError, http.client.HTTPException):
            status = 0
        with self.lock:
            self.statuses[status] += 1

    def stop(self) -> None:
        self.threads.shutdown()
        started = [future.result() for future in self.starting if future.exception() is None]
        for node in self.nodes + started:
            node.kill()
            node.stop()


def run_phase(cluster: Cluster, load: float, seconds: int, *, until_growth: bool) -> list[tuple[int, int]]:
    """Sends requests at a fixed rate. Returns each size with the second from which it held, the first one included."""
    began = time.monotonic()
    sizes = [(0, cluster.size())]
    next_poll = 0.0
    for number in range(int(seconds * load / RUN_SECONDS)):
        due = number * RUN_SECONDS / load
        time.sleep(max(0.0, began + due - time.monotonic()))
        cluster.threads.submit(cluster.predict)
        if due >= next_poll:
            next_poll += POLL_SECONDS
            cluster.follow()
            if cluster.size() != sizes[-1][1]:
                sizes.append((int(due), cluster.size()))
                if until_growth:
                    break
    return sizes


def has_settled(sizes: list[tuple[int, int]], seconds: int, load: float) -> bool:
    """Whether the size moved in one direction only, and reached one that fits the load in time."""
    steps = [size for _, size in sizes]
    last_change, last_size = sizes[-1]
    is_steady = last_change == 0 or last_change <= seconds - SETTLED_SECONDS
    smallest, largest = (max(VOTERS, math.ceil(load / utilization)) for utilization in UTILIZATIONS)
    return steps in (sorted(steps), sorted(steps, reverse=True)) and is_steady and smallest <= last_size <= largest


def measure(cluster: Cluster, *, is_quick: bool) -> bool:
    cluster.nodes += [cluster.join() for _ in range(VOTERS - 1)]
    with tempfile.TemporaryDirectory() as folder:
        (Path(folder) / "model.py").write_text(MODEL)
        cluster.nodes[0].serve("sleeper", "v1", Path(folder), "--instances", "1")
    verdicts = []
    for name, load, seconds in PHASES[1:2] if is_quick else PHASES:
        sizes = run_phase(cluster, load, seconds, until_growth=is_quick)
        with cluster.lock:
            statuses, cluster.statuses = cluster.statuses, Counter()
        steps = ", ".join(f"{size} from {second} s" for second, size in sizes)
        answered, rejected = statuses.pop(http.client.OK, 0), statuses.pop(http.client.TOO_MANY_REQUESTS, 0)
        print(f"{name}: {load} nodes of work for {seconds} s. Nodes: {steps}")
        print(f"    requests: {answered} answered, {rejected} rejected, {statuses.total()} failed", flush=True)
        verdicts.append(len(sizes) > 1 if is_quick else has_settled(sizes, seconds, load))
    return all(verdicts)


def main() -> int:
    is_quick = "--quick" in sys.argv
    os.environ["STARLING_TEST_SPEEDUP"] = str(SPEEDUP)
    cluster = Cluster()
    try:
        is_met = measure(cluster, is_quick=is_quick)
    finally:
        cluster.stop()
    target = "the cluster grows" if is_quick else "the size settles without oscillating"
    print(f"{target}: {'yes' if is_met else 'NO'}")
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())
