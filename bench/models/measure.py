"""Measures what models cost a node while they are idle or only registered, and how long a cold start takes.

    make bench-models    (QUICK=1: a tenth of the models; ONLY=idle,registered,cold; LOADED=1000 REGISTERED=10000)

CPU time, threads and memory are those of the node's process. Exits with 1 if a target is missed.
"""

import argparse
import json
import os
import random
import struct
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import datetime
from http.client import HTTPConnection
from pathlib import Path
from statistics import median

import onnx_file

from node import ROOT, Node

TINY = (ROOT / "tests/models/tiny/tiny.onnx").read_bytes()
INPUT_COLUMNS = 64
REQUEST = json.dumps(
    {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, INPUT_COLUMNS], "data": [1] * INPUT_COLUMNS}]}
)
MANIFEST = """
apiVersion: starling/v1
kind: Model
metadata: {{ name: {name} }}
spec: {{ versions: {{ v1: {{ artifact: {file} }} }}, placement: {{ {placement} }} }}
"""
WAIT_MAX_SECONDS = 3_600
# After this time, loads have ended, threads have ended and free memory is back with the system.
SETTLE_SECONDS = 6
MIB = 1 << 20


class Table:
    """Prints figures beside their targets, and counts those that miss."""

    def __init__(self) -> None:
        self.missed = 0

    def show(self, what: str, value: float, unit: str = "", target: float | None = None) -> None:
        is_missed = target is not None and value > target
        self.missed += is_missed
        verdict = "" if target is None else f"  at most {target:g}{unit}{': MISSED' if is_missed else ''}"
        figure = f"{value:,.0f}" if value >= 100 or value == int(value) else f"{value:.2f}"
        print(f"  {what:<56}{figure + unit:>14}{verdict}", flush=True)


@dataclass
class Cost:
    cpu_seconds: float
    loopback_bytes: int


def proc(node: Node) -> Path:
    return Path(f"/proc/{node._process.pid}")


def cpu_seconds(node: Node) -> float:
    """Reads the CPU clock of the process, which includes threads that have ended. See clock_getcpuclockid(3)."""
    return time.clock_gettime(~node._process.pid << 3 | 2)


def threads(node: Node) -> int:
    return len(os.listdir(proc(node) / "task"))


def loopback_bytes() -> int:
    line = next(line for line in Path("/proc/net/dev").read_text().splitlines() if line.strip().startswith("lo:"))
    return int(line.split(":")[1].split()[0])


def scrape(node: Node) -> bytes:
    return bytes(node.ask("GET", "/metrics", port="metrics")[2])


def loaded_versions(node: Node) -> int:
    return scrape(node).count(b"\nstarling_inference_version_healthy{")


def wait_until(what: str, holds: Callable[[], bool], pause_seconds: float) -> None:
    deadline = time.monotonic() + WAIT_MAX_SECONDS
    while not holds():
        if time.monotonic() > deadline:
            raise SystemExit(f"not within {WAIT_MAX_SECONDS} s: {what}")
        time.sleep(pause_seconds)


@contextmanager
def running(*flags: str) -> Iterator[Node]:
    node = Node(*flags)
    try:
        yield node
    finally:
        node.stop()


@contextmanager
def counting_threads(node: Node) -> Iterator[list[int]]:
    counts, is_over = [threads(node)], threading.Event()

    def count() -> None:
        while not is_over.wait(0.05):
            counts.append(threads(node))

    counter = threading.Thread(target=count)
    counter.start()
    try:
        yield counts
    finally:
        is_over.set()
        counter.join()


def names(count: int) -> list[str]:
    return [f"model-{number:05}" for number in range(count)]


def register(node: Node, models: list[str], placement: str = "", content: bytes = TINY) -> None:
    """Pushes the models with four commands at once, and waits until all are ready."""
    with tempfile.TemporaryDirectory() as folder:

        def apply(part: list[str]) -> None:
            documents = []
            for name in part:
                file = Path(folder, f"{name}.onnx")
                # The model's doc string gives each file its own digest.
                file.write_bytes(content + onnx_file.text(6, name))
                documents.append(MANIFEST.format(name=name, file=file, placement=placement))
            manifest = Path(folder, f"{part[0]}.yaml")
            manifest.write_text("---".join(documents))
            node.run("apply", "-f", manifest, limit_seconds=WAIT_MAX_SECONDS)

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(apply, filter(None, (models[part::4] for part in range(4)))))

    def are_ready() -> bool:
        versions = json.loads(node.run("get", "versions", "-o", "json"))
        return all(version["phase"] == "ready" for version in versions)

    wait_until("all versions are ready", are_ready, 1)


def ask(node: Node, models: Iterable[str]) -> list[float]:
    """Sends one request to each model, and returns the seconds that each took."""
    connection, seconds = HTTPConnection(node.rest, timeout=60), []
    connection.connect()
    for name in models:
        began = time.perf_counter()
        connection.request("POST", f"/v2/models/{name}/infer", REQUEST.encode())
        answer = connection.getresponse()
        body = answer.read()
        seconds.append(time.perf_counter() - began)
        if answer.status != 200:
            raise SystemExit(f"{name} answers {answer.status}: {body.decode()}")
    connection.close()
    return seconds


def idle_percent(nodes: list[Node], rounds: int) -> float:
    """The share of a core that the busiest node uses: the median of rounds of ten seconds."""
    time.sleep(SETTLE_SECONDS)
    shares = []
    for _ in range(rounds):
        before, began = [cpu_seconds(node) for node in nodes], time.monotonic()
        time.sleep(10)
        used = max(cpu_seconds(node) - earlier for node, earlier in zip(nodes, before))
        shares.append(100 * used / (time.monotonic() - began))
    return median(shares)


def measure_idle(table: Table, count: int, rounds: int) -> None:
    print(f"{count:,} loaded idle models on each of two nodes")
    with running() as first, running("--join", first.peer) as second:
        nodes, models = [first, second], names(count)
        table.show("CPU without any model", idle_percent(nodes, 1), "%")
        with counting_threads(first) as counts:
            register(first, models)
        wait_until("both nodes have all models", lambda: all(loaded_versions(node) == count for node in nodes), 1)
        table.show("most threads while loading", max(counts))
        for when in ("before the first request", "after one request to each model"):
            table.show(f"CPU {when}", idle_percent(nodes, rounds), "%", 3)
            table.show(f"threads {when}", max(map(threads, nodes)), "", 100)
            table.show("memory", max(node.resident_bytes() for node in nodes) / MIB, " MiB")
            table.show("memory mappings", max((proc(node) / "maps").read_text().count("\n") for node in nodes))
            table.show("size of /metrics", len(scrape(first)) / 1e6, " MB")
            for node in nodes:
                ask(node, models)


def join(node: Node, in_use: list[str]) -> Cost:
    """What both nodes spend until a new one has loaded the models that are in use."""
    cpu_before, bytes_before = cpu_seconds(node), loopback_bytes()
    with running("--join", node.peer) as added:
        wait_until("the new node has the models in use", lambda: loaded_versions(added) >= len(in_use), 0.5)
        cost = Cost(cpu_seconds(node) - cpu_before + cpu_seconds(added), loopback_bytes() - bytes_before)
        added_id = added.node_id()
        added.end()
        node.run("node", "remove", added_id)
    return cost


def restart(node: Node, in_use: list[str]) -> float:
    """CPU seconds from the start of the process until each model in use has answered."""
    node.end()
    node.start_again()
    ask(node, in_use)
    return cpu_seconds(node)


def measure_registered(table: Table, count: int, used: int, rounds: int) -> None:
    sizes = (count // 10, count)
    print(f"{sizes[0]:,} and {count:,} registered models with `placement.idle`, {used} in use")
    in_use = names(used)
    with ExitStack() as stack:
        nodes = {size: stack.enter_context(running()) for size in sizes}
        for size, node in nodes.items():
            register(node, names(size), "idle: 24h")
            table.show(f"{size:,}: CPU to register one model", 1_000 * cpu_seconds(node) / size, " ms")
            ask(node, in_use)
        for size, node in nodes.items():
            table.show(f"{size:,}: CPU while idle", idle_percent([node], 1), "%")
            for command in ("get models", "status"):
                before = cpu_seconds(node)
                node.run(*command.split())
                table.show(f"{size:,}: CPU for `{command}`", 1_000 * (cpu_seconds(node) - before), " ms")
            table.show(f"{size:,}: memory", node.resident_bytes() / MIB, " MiB", 500)
        costs: dict[str, dict[int, list[float]]] = {}
        for turn in range(rounds):
            for size in reversed(sizes) if turn % 2 else sizes:
                joined = join(nodes[size], in_use)
                for what, cost in (
                    ("CPU seconds for a join", joined.cpu_seconds),
                    ("MiB on the loopback interface for a join", joined.loopback_bytes / MIB),
                    ("CPU seconds for a restart", restart(nodes[size], in_use)),
                ):
                    costs.setdefault(what, {}).setdefault(size, []).append(cost)
    for what, by_size in costs.items():
        few, many = (median(by_size[size]) for size in sizes)
        table.show(f"{what}: {many:.2f} / {few:.2f}", many / few, "x", 12)


def ten_megabytes() -> bytes:
    """A network of three layers, with as many inputs as the tiny model."""
    widths, generator = (INPUT_COLUMNS, 1_580, 1_580, 8), random.Random(1)
    tensors, graph = ("x", "first", "second", "y"), onnx_file.text(2, "layers")
    for layer in range(3):
        rows, columns = widths[layer : layer + 2]
        weights = struct.pack(f"<{rows * columns}f", *(generator.uniform(-0.1, 0.1) for _ in range(rows * columns)))
        shape = onnx_file.number(1, rows) + onnx_file.number(1, columns) + onnx_file.number(2, 1)
        graph += onnx_file.message(5, shape + onnx_file.text(8, f"w{layer}") + onnx_file.message(9, weights))
        inputs = onnx_file.text(1, tensors[layer]) + onnx_file.text(1, f"w{layer}")
        graph += onnx_file.message(1, inputs + onnx_file.text(2, tensors[layer + 1]) + onnx_file.text(4, "MatMul"))
    graph += onnx_file.message(11, onnx_file.value("x", "FP32", [-1, widths[0]]))
    graph += onnx_file.message(12, onnx_file.value("y", "FP32", [-1, widths[-1]]))
    return bytes(onnx_file.model(graph))


def last_load_seconds(log: Path) -> float:
    """The time between the log lines that begin and end the last load."""
    lines = [json.loads(line) for line in log.read_text().splitlines() if line.startswith("{")]
    times = {line["message"]: datetime.fromisoformat(line["timestamp"]) for line in lines}
    return (times["version is loaded"] - times["loading version"]).total_seconds()


def measure_cold_start(table: Table, rounds: int) -> None:
    content = ten_megabytes()
    print(f"first request to an unloaded model of {len(content) / 1e6:.1f} MB")
    requests, loads = [], []
    with tempfile.NamedTemporaryFile("wb") as log:
        node = Node("--log-format", "json", log=log)
        try:
            register(node, ["cold"], "idle: 1s", content)
            for _ in range(rounds):
                wait_until("the model is unloaded", lambda: loaded_versions(node) == 0, 0.5)
                requests.extend(ask(node, ["cold"]))
                # The log is written by another thread.
                time.sleep(0.5)
                loads.append(last_load_seconds(Path(log.name)))
        finally:
            node.stop()
    table.show("load time", 1_000 * median(loads), " ms")
    table.show("first request", 1_000 * median(requests), " ms")
    table.show("first request / the load that it waited for", median(r / t for r, t in zip(requests, loads)), "x", 1.5)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="a tenth of the models, and one round")
    parser.add_argument("--only", default="idle,registered,cold", help="the parts to measure")
    parser.add_argument("--loaded", type=int, help="number of loaded idle models (1,000)")
    parser.add_argument("--registered", type=int, help="number of registered models (10,000)")
    arguments = parser.parse_args()
    scale, rounds = (10, 1) if arguments.quick else (1, 3)
    registered, table = arguments.registered or 10_000 // scale, Table()
    parts = {
        "idle": lambda: measure_idle(table, arguments.loaded or 1_000 // scale, rounds),
        "registered": lambda: measure_registered(table, registered, min(100, registered // 10), rounds),
        "cold": lambda: measure_cold_start(table, 3 * rounds),
    }
    chosen = arguments.only.split(",")
    if unknown := set(chosen) - set(parts):
        parser.error(f"--only takes {', '.join(parts)}, and not {', '.join(sorted(unknown))}")
    if registered < 10:
        parser.error("--registered must be at least 10")
    for part in chosen:
        parts[part]()
    return int(table.missed > 0)


if __name__ == "__main__":
    sys.exit(main())
