"""Measures how the cost of a cluster grows with its nodes, its models and its past releases.

    make bench-cluster    (QUICK=1: 5 nodes and 40 models; ONLY=nodes,questions,releases; NODES=20 MODELS=1000)

All nodes have the default timeouts, and share this machine. Exits with 1 if a target is missed.
"""

import argparse
import itertools
import os
import random
import re
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from statistics import linear_regression, mean, median

from models.measure import (
    REQUEST,
    SETTLE_SECONDS,
    TINY,
    Table,
    ask,
    cpu_seconds,
    loaded_versions,
    names,
    proc,
    register,
    running,
    scrape,
    wait_until,
)

from node import Node

REPLICAS = 2
RATIO_MAX = 1.5
REQUESTS_PER_SECOND = 100
ROUND_SECONDS = 10
# Nodes report a window of one minute, so a cluster is idle only after that time.
IDLE_AFTER_SECONDS = 65
ESTIMATED_NODES = 100
FEW_MODELS = 10
FEW_RELEASES = 5
# An old version stays loaded, and keeps its series, for ten minutes after its last request. A sweep follows.
SERIES_END_SECONDS = 12 * 60 + 15


@dataclass
class Usage:
    """Per second: the percentage of a core, and the kilobytes that were sent to other nodes."""

    cpu: float
    sent: float


def sent_bytes(nodes: list[Node]) -> list[int]:
    """What each node has sent on its open connections from and to peer ports."""
    ports = " or ".join(f"{side} = :{node.peer.rsplit(':', 1)[1]}" for node in nodes for side in ("sport", "dport"))
    sockets = subprocess.run(["ss", "-tinpHO", ports], capture_output=True, text=True, check=True).stdout
    by_process: Counter[int] = Counter()
    for process, sent in re.findall(r"pid=(\d+).*bytes_sent:(\d+)", sockets):
        by_process[int(process)] += int(sent)
    return [by_process[node.process_id()] for node in nodes]


def usage(nodes: list[Node], rounds: int) -> list[Usage]:
    """The median of the rounds, for each node."""
    readings = []
    for turn in range(rounds + 1):
        time.sleep(ROUND_SECONDS if turn else 0)
        readings.append((time.monotonic(), [cpu_seconds(node) for node in nodes], sent_bytes(nodes)))
    spans = list(itertools.pairwise(readings))
    return [
        Usage(
            cpu=median(100 * (end[1][place] - start[1][place]) / (end[0] - start[0]) for start, end in spans),
            sent=median((end[2][place] - start[2][place]) / 1e3 / (end[0] - start[0]) for start, end in spans),
        )
        for place in range(len(nodes))
    ]


def leader_of(nodes: list[Node]) -> Node:
    leader: Node = next(node for node in nodes if node.metric("starling_raft_is_leader"))
    return leader


def show_usage(table: Table, nodes: list[Node], rounds: int) -> dict[str, Usage]:
    by_node = usage(nodes, rounds)
    leading = nodes.index(leader_of(nodes))
    others = by_node[:leading] + by_node[leading + 1 :]
    by_role = {
        "leader": by_node[leading],
        "follower": Usage(median(it.cpu for it in others), median(it.sent for it in others)),
        "mean": Usage(mean(it.cpu for it in by_node), mean(it.sent for it in by_node)),
    }
    for role, used in by_role.items():
        table.show(f"{role}: CPU", used.cpu, "%")
        table.show(f"{role}: sent to other nodes", used.sent, " kB/s")
    return by_role


def seconds_until(what: str, holds: Callable[[], bool], since: float) -> float:
    wait_until(what, holds, 0.02)
    return time.monotonic() - since


@contextmanager
def traffic(nodes: list[Node], models: list[str]) -> Iterator[Counter[int]]:
    """Sends requests for random models to random nodes, and counts the answers by status."""
    statuses: Counter[int] = Counter()
    is_over, draw = threading.Event(), random.Random(1)

    def send() -> None:
        for due in itertools.count(time.monotonic(), 1 / REQUESTS_PER_SECOND):
            if is_over.wait(max(0.0, due - time.monotonic())):
                return
            path = f"/v2/models/{draw.choice(models)}/infer"
            try:
                statuses[draw.choice(nodes).ask("POST", path, REQUEST.encode())[0]] += 1
            except OSError:
                statuses[0] += 1

    sender = threading.Thread(target=send)
    sender.start()
    try:
        yield statuses
    finally:
        is_over.set()
        sender.join()


def measure_failover(table: Table, nodes: list[Node], models: list[str], rounds: int) -> None:
    print(f"{len(nodes)} nodes, {REQUESTS_PER_SECOND} requests per second")
    leader = leader_of(nodes)
    others = [node for node in nodes if node is not leader]
    asked, term = others[-1], leader.metric("starling_raft_term")
    with traffic(others, models) as statuses:
        time.sleep(SETTLE_SECONDS)
        show_usage(table, nodes, rounds)
        deploys = []
        for name in models[: 2 * rounds + 1]:
            began = time.monotonic()
            asked.serve(name, "v2", TINY)
            deploys.append(time.monotonic() - began)
        table.show("from a push until the version has all traffic", median(deploys), " s")
        began = time.monotonic()
        leader.kill()
        write = ("route", "set", models[0], "v2=100")
        table.show(
            "leader killed: next write",
            seconds_until("a write", lambda: not asked.attempt(*write).returncode, began),
            " s",
        )
        table.show(
            "leader killed: `status` shows it",
            seconds_until("a finding", lambda: "nodeDown" in asked.attempt("status").stdout, began),
            " s",
        )
        time.sleep(ROUND_SECONDS)
    table.show("elections, with that after the kill", asked.metric("starling_raft_term") - term)
    table.show(f"failed requests, of {statuses.total():,}", statuses.total() - statuses[200])


def measure_nodes(table: Table, count: int, models: list[str], rounds: int) -> None:
    sizes = sorted({max(3, count // 4), max(4, count // 2), count})
    idle: dict[int, dict[str, Usage]] = {}
    with ExitStack() as stack:
        nodes = [stack.enter_context(running())]
        term = nodes[0].metric("starling_raft_term")
        for size in sizes:
            print(f"{size} idle nodes, {len(models):,} models with {REPLICAS} replicas")
            joins = []
            while len(nodes) < size:
                began = time.monotonic()
                nodes.append(stack.enter_context(running("--join", nodes[0].peer)))
                joins.append(time.monotonic() - began)
            table.show("a new node is ready", median(joins), " s")
            if not idle:
                register(nodes[0], models, f"replicas: {REPLICAS}")
            wait_until("all replicas are loaded", lambda: sum(map(loaded_versions, nodes)) >= REPLICAS * len(models), 2)
            time.sleep(IDLE_AFTER_SECONDS if rounds > 1 else SETTLE_SECONDS)
            idle[size] = show_usage(table, nodes, rounds)
            table.show("elections so far", nodes[0].metric("starling_raft_term") - term)
        few, many = (idle[size]["mean"].sent for size in (sizes[0], count))
        table.show(f"idle bytes of {count} nodes / of {sizes[0]}", many / few, "x", RATIO_MAX)
        measure_failover(table, nodes, models, rounds)
    print(f"{ESTIMATED_NODES} idle nodes, estimated from a constant and a term for each peer")
    for role, (field, unit) in itertools.product(("leader", "follower"), (("cpu", "%"), ("sent", " kB/s"))):
        per_peer, constant = linear_regression(
            [size - 1 for size in sizes], [getattr(idle[size][role], field) for size in sizes]
        )
        estimate = constant + per_peer * (ESTIMATED_NODES - 1)
        table.show(f"{role}, {field}: {constant:.2f} + {per_peer:.3f} for each peer", estimate, unit)


def cpu_with_workers(node: Node) -> float:
    """Includes the child processes that have ended."""
    fields = (proc(node) / "stat").read_text().rsplit(")", 1)[1].split()
    return float(cpu_seconds(node)) + (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")


def cost_of(question: Callable[[Node], object], nodes: list[Node], repeats: int) -> float:
    """CPU milliseconds of all nodes for one question to the last node, without what they use in a pause as long."""

    def read() -> float:
        return sum(map(cpu_with_workers, nodes))

    before, began = read(), time.monotonic()
    for _ in range(repeats):
        question(nodes[-1])
    between = read()
    time.sleep(time.monotonic() - began)
    return 1_000 * (between - before - (read() - between)) / repeats


def measure_questions(table: Table, count: int, rounds: int) -> None:
    print(f"CPU for a question about one of {count:,} logged models / one of {FEW_MODELS}, on two nodes")
    model = names(1)[0]

    def page(node: Node) -> None:
        if (status := node.ask("GET", f"/ui/models/{model}")[0]) != 200:
            raise SystemExit(f"the page answers {status}")

    questions: dict[str, tuple[Callable[[Node], object], int]] = {
        "query": (lambda node: node.query(f'SELECT count(*) FROM "{model}"'), 10),
        "route": (lambda node: node.run("route", "show", model), 100),
        "page": (page, 100),
    }
    with ExitStack() as stack:
        clusters = {}
        for size in (FEW_MODELS, count):
            first = stack.enter_context(running())
            nodes = clusters[size] = [first, stack.enter_context(running("--join", first.peer))]
            register(first, names(size))
            for name in names(size):
                first.apply("Capture", name, {})
            for node in nodes:
                node.run("get", "captures")
                ask(node, names(size))
            # The first query makes each node write the journal of all models, which takes longer than it waits.
            wait_until("the journals are written", lambda: not first.attempt("query", f'FROM "{model}"').stderr, 1)  # noqa: B023
        for what, (question, repeats) in questions.items():
            costs: dict[int, list[float]] = {size: [] for size in clusters}
            for turn in range(2 * rounds + 1):
                for size in sorted(clusters, reverse=bool(turn % 2)):
                    costs[size].append(cost_of(question, clusters[size], repeats))
            few, many = median(costs[FEW_MODELS]), median(costs[count])
            table.show(f"{what}: {many:.2f} ms / {few:.2f} ms", many / few, "x", RATIO_MAX)


def measure_releases(table: Table, count: int) -> None:
    print(f"/metrics after {count} releases of a model / after {FEW_RELEASES}, once the old series have ended")
    with running() as young, running() as old:
        for node, releases in (young, FEW_RELEASES), (old, count):
            for release in range(1, releases + 1):
                node.serve("tiny", f"v{release}", TINY)
                ask(node, ["tiny"])
        time.sleep(SERIES_END_SECONDS)
        few, many = (len(scrape(node)) / 1e3 for node in (young, old))
    table.show(f"size: {many:.0f} kB / {few:.0f} kB", many / few, "x", RATIO_MAX)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="a small cluster, and one round")
    parser.add_argument("--only", help="the parts to measure; a quick run leaves out `releases`")
    parser.add_argument("--nodes", type=int, help="number of nodes (20)")
    parser.add_argument("--models", type=int, help="number of models (1,000)")
    arguments = parser.parse_args()
    nodes, models, releases, rounds = (5, 40, 20, 1) if arguments.quick else (20, 1_000, 500, 3)
    nodes, models, table = arguments.nodes or nodes, arguments.models or models, Table()
    parts = {
        "nodes": lambda: measure_nodes(table, nodes, names(models), rounds),
        "questions": lambda: measure_questions(table, models, rounds),
        "releases": lambda: measure_releases(table, releases),
    }
    chosen = arguments.only.split(",") if arguments.only else list(parts)[: 2 if arguments.quick else None]
    if unknown := set(chosen) - set(parts):
        parser.error(f"--only takes {', '.join(parts)}, and not {', '.join(sorted(unknown))}")
    if nodes < 5 or models <= FEW_MODELS:
        parser.error(f"--nodes must be at least 5, and --models more than {FEW_MODELS}")
    for part in chosen:
        parts[part]()
    return int(table.missed > 0)


if __name__ == "__main__":
    sys.exit(main())
