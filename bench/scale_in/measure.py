"""Grows a cluster from 3 to 9 nodes and back under light load, and counts failed requests on the nodes that stay.

    make bench-scaling        (ROUNDS=10; QUICK=1: one round)

Exits with 1 if a request has failed, a node has not stopped cleanly, or non-voting nodes have left a trace.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from http.client import HTTPException
from pathlib import Path
from statistics import median

import onnx_file

from node import BINARY, Node, eventually

STAYING, ADDED = 3, 6
# The first model is on every node. The others have one replica, so they move whenever nodes come and go.
MODELS = ["everywhere", "single-1", "single-2", "single-3", "single-4"]
REQUEST = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [1, 2]}]}
PAUSE_SECONDS = 0.02
# How long the grown cluster serves before it shrinks.
HOLD_SECONDS = 3
# The default, which the tests' `Node` turns off.
FLAGS = ("--shutdown-delay", "3s")


class Traffic:
    """One client for each node, which sends predictions without retries."""

    def __init__(self, nodes: list[Node]) -> None:
        self.sent = 0
        self.failures: Counter[str] = Counter()
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._clients = [threading.Thread(target=self._send, args=(node,)) for node in nodes]
        for client in self._clients:
            client.start()

    def _send(self, node: Node) -> None:
        while not self._stop.is_set():
            for model in MODELS:
                try:
                    status, answer = node.infer(model, REQUEST)
                except (OSError, HTTPException, ValueError) as error:
                    status, answer = 0, repr(error)
                with self._lock:
                    self.sent += 1
                    if status != 200:
                        self.failures[f"{status} {answer}"] += 1
                time.sleep(PAUSE_SECONDS)

    def stop(self) -> None:
        self._stop.set()
        for client in self._clients:
            client.join()


def deploy(nodes: list[Node], folder: Path) -> None:
    (folder / "echo.onnx").write_bytes(onnx_file.identity([("x", "y", "FP32", [-1, 2])]))
    for model in MODELS:
        placement = {} if model == MODELS[0] else {"placement": {"replicas": 1}}
        spec = {"versions": {"v1": {"artifact": "echo.onnx"}}, **placement}
        manifest = {"apiVersion": "starling/v1", "kind": "Model", "metadata": {"name": model}, "spec": spec}
        (folder / "model.yaml").write_text(json.dumps(manifest))
        nodes[0].run("apply", "-f", folder / "model.yaml", "--wait")
    eventually("all nodes answer", lambda: all(node.infer(m, REQUEST)[0] == 200 for node in nodes for m in MODELS))


def status(node: Node) -> list[str]:
    command = [BINARY, "--server", node.server, "status"]
    done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=60)
    return (done.stdout + done.stderr).strip().splitlines()


def stop(node: Node) -> tuple[float, bool]:
    """Sends SIGTERM. Returns the seconds until the node has ended, and whether it went through its whole stop."""
    began = time.monotonic()
    node.end()
    return time.monotonic() - began, '"stopped"' in node.log()


def measure(non_voting: bool, at_once: bool, rounds: int) -> bool:
    """Runs one scenario on a new cluster, prints its result, and returns whether the target is met."""
    with ExitStack() as stack, ThreadPoolExecutor(ADDED) as pool:

        def start(*flags: str) -> Node:
            node = Node(*FLAGS, *flags)
            stack.callback(node.stop)
            return node

        staying = [start()]
        staying += [start("--join", staying[0].peer) for _ in range(STAYING - 1)]
        deploy(staying, Path(stack.enter_context(tempfile.TemporaryDirectory())))
        flags = ["--join", ",".join(node.peer for node in staying), *(["--non-voting"] if non_voting else [])]
        traffic = Traffic(staying)
        stack.callback(traffic.stop)
        growths: list[float] = []
        stops: list[tuple[float, bool]] = []
        for _ in range(rounds):
            began = time.monotonic()
            added = list(pool.map(lambda _: start(*flags), range(ADDED)))
            growths.append(time.monotonic() - began)
            time.sleep(HOLD_SECONDS)
            stops += pool.map(stop, added) if at_once else map(stop, added)
        # Long enough for the cluster to notice a node that has not left.
        time.sleep(10)
        traffic.stop()
        members = json.loads(staying[0].run("get", "nodes", "-o", "json"))
        findings = status(staying[0])
        for node in staying:
            node.begin_to_stop()

    voters = sum(member["role"] == "voter" for member in members)
    seconds, unclean = [seconds for seconds, _ in stops], sum(not is_clean for _, is_clean in stops)
    is_well = any("nothing is wrong" in line for line in findings)
    kind, order = "non-voting" if non_voting else "ordinary", "all at once" if at_once else "one by one"
    print(f"{kind} nodes, stopped {order}, {rounds} rounds")
    print(f"  failed requests   {traffic.failures.total()} of {traffic.sent}")
    for failure, count in traffic.failures.most_common(3):
        print(f"                    {count} times {failure}")
    print(f"  6 nodes ready in  {median(growths):.1f} s (median), {max(growths):.1f} s (worst)")
    print(f"  a node stops in   {median(seconds):.1f} s (median), {max(seconds):.1f} s (worst); {unclean} not cleanly")
    print(f"  members           {len(members)}, of which {voters} vote")
    print(f"  status            {'nothing is wrong' if is_well else f'{len(findings)} lines, such as:'}")
    for line in [] if is_well else findings[:4]:
        print(f"                    {line}")
    sys.stdout.flush()
    return not traffic.failures and not unclean and (not non_voting or (len(members) == STAYING and is_well))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=10, help="how often the cluster grows and shrinks")
    parser.add_argument("--nodes", choices=["non-voting", "ordinary"], help="measure only this kind of added node")
    parser.add_argument("--stop", choices=["at-once", "one-by-one"], help="measure only this way to stop them")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    results = [
        measure(kind == "non-voting", order == "at-once", options.rounds)
        for kind in ([options.nodes] if options.nodes else ["non-voting", "ordinary"])
        for order in ([options.stop] if options.stop else ["at-once", "one-by-one"])
    ]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
