"""Measures the cost of inference logging for single rows of the 23-column pipeline, with the move into Parquet.

    make bench-logging        (QUICK=1: one short round; LATENCY_SECONDS=180)

A node moves its journal into the tables once a minute, which a short round would miss, and also before each query.
Here the timer is off, and each round with logging starts with a query. The node thus moves the rows of the previous
round while it serves this one. If the move outlasts the load, the round lasts until the move has ended.

A second node keeps its timer. `starling bench` sends it requests on a schedule, at half the highest rate that it reaches
with logging, and measures their latency without logging and then with it.

Finally a node gets an idle custodian, which keeps the standing copy of its log. The custodian's CPU time under load is
compared with that of an equally long idle period.
"""

import argparse
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Any

import models
from load import Request, print_row, ratio_cells
from servers import cpu_seconds

from node import HANG_SECONDS, Node, eventually

CONNECTIONS = 32
TARGET = 0.72
ADDED_P99_TARGET_MS = 2
COPY_CPU_TARGET_US = 1.5
COPY_TRAFFIC_TARGET = 4


@contextmanager
def serving(file: Path, *flags: str) -> Iterator[Any]:
    """A node that serves the pipeline twice, as `plain` and as `logged`."""
    node = Node("--log-level", "error", *flags)
    try:
        for name in "plain", "logged":
            node.run("model", "push", name, file)
        node.apply("Capture", "logged", {})
        yield node
    finally:
        node.stop()


def move_journal(node: Any) -> None:
    node.query("SELECT 1 FROM logged LIMIT 1")


def one_round(node: Any, request: Request, seconds: int, is_logged: bool) -> tuple[int, float, float]:
    """Return the number of responses, their rate, and the node's CPU time for each in microseconds."""
    cpu_before = cpu_seconds(node.process_id())
    with ThreadPoolExecutor() as pool:
        move = pool.submit(move_journal, node) if is_logged else None
        responses, elapsed = request.repeat(CONNECTIONS, seconds)
        load_ended = time.monotonic()
        if move:
            move.result()
        elapsed += time.monotonic() - load_ended
    return responses, responses / elapsed, (cpu_seconds(node.process_id()) - cpu_before) / responses * 1e6


def measure_rate(node: Any, rounds: int, seconds: int) -> None:
    port, rows = int(node.rest.rsplit(":", 1)[1]), models.request_rows("pipeline", 1)
    requests = {name: Request(port, f"/v1/models/{name}:predict", rows) for name in ["plain", "logged"]}
    if requests["plain"].send() != requests["logged"].send():
        raise SystemExit("logging has changed the prediction")
    # Creates the table, and leaves a journal for the first round to move.
    move_journal(node)
    requests["plain"].repeat(CONNECTIONS, 1)
    sent = 1 + requests["logged"].repeat(CONNECTIONS, seconds)[0]
    results: dict[str, list[tuple[int, float, float]]] = {name: [] for name in requests}
    for number in range(rounds):
        for name in sorted(requests, reverse=number % 2 == 0):
            results[name].append(one_round(node, requests[name], seconds, is_logged=name == "logged"))

    cpu_before = cpu_seconds(node.process_id())
    move_journal(node)
    move_microseconds = (cpu_seconds(node.process_id()) - cpu_before) / results["logged"][-1][0] * 1e6
    sent += sum(responses for responses, _, _ in results["logged"])
    # The table also has the requests that were under way when a round ended.
    if (stored := node.query("SELECT count(*) AS count FROM logged")[0]["count"]) < sent:
        raise SystemExit(f"the inference log has only {stored:,} of {sent:,} predictions")

    print(
        "| Inference logging | Requests/s | CPU time of the node per request | Ratio | Target |\n|---|--:|--:|---|---|"
    )
    ratio, target = ratio_cells([on[1] for on in results["logged"]], [off[1] for off in results["plain"]], TARGET)
    for name, title, end in [
        ("plain", "off", "|"),
        ("logged", "on, with the move into Parquet", f"{ratio} | {target}"),
    ]:
        _, rate, cpu = map(median, zip(*results[name], strict=True))
        print(f"| {title} | {rate:,.0f} | {cpu:.0f} µs | {end} |")
    print(f"\nOn an idle node, the move took {move_microseconds:.0f} µs of CPU time per row. No row is missing.")


def measure_latency(node: Any, seconds: int) -> None:
    row = node.data.with_name("row.json")
    row.write_text(json.dumps(models.request_rows("pipeline", 1)))

    def load(name: str, duration: int, *flags: object) -> Any:
        command = ["bench", name, "--input", row, "--duration", f"{duration}s", *flags, "-o", "json"]
        return json.loads(node.run(*command, limit_seconds=duration + HANG_SECONDS))["measurements"][0]

    rate = round(load("logged", min(seconds, 5), "--clients", CONNECTIONS)["requests_per_second"] / 2)
    # Otherwise these rows would be moved during the measurement without logging.
    move_journal(node)
    print(f"\n{rate:,} requests/s over gRPC, for {seconds} s each:\n")
    print("| Inference logging | Median | p99 | p99.9 | Failed |\n|---|--:|--:|--:|--:|")
    p99_ms = {}
    for name, title in ("plain", "off"), ("logged", "on"):
        measured = load(name, seconds, "--rate", rate)
        p99_ms[name] = measured["latency"]["p99_us"] / 1_000
        cells = [f"{measured['latency'][key] / 1_000:.2f} ms" for key in ("p50_us", "p99_us", "p999_us")]
        print_row(title, *cells, measured["failed"])
    added = p99_ms["logged"] - p99_ms["plain"]
    verdict = "" if added <= ADDED_P99_TARGET_MS else ", **missed**"
    print(f"\nLogging adds {added:.2f} ms to p99 (target ≤ {ADDED_P99_TARGET_MS} ms{verdict}).")


def received_bytes(node: Any) -> int:
    """The bytes that the node's open TCP connections have received."""
    sockets = subprocess.check_output(["ss", "--tcp", "--info", "--processes", "--oneline"], text=True)
    own = (line for line in sockets.splitlines() if f"pid={node.process_id()}," in line)
    return sum(int(count) for line in own for count in re.findall(r"bytes_received:(\d+)", line))


def measure_copy(node: Any, custodian: Any, seconds: int) -> None:
    request = Request(int(node.rest.rsplit(":", 1)[1]), "/v1/models/logged:predict", models.request_rows("pipeline", 1))
    stamp = custodian.data / f"record/copies/{node.node_id()}/_stamp"

    def wait_for_copy() -> None:
        now_us = time.time_ns() // 1_000
        eventually("the log is copied", lambda: stamp.exists() and int(stamp.read_text().split()[1]) > now_us, 300)

    request.send()
    wait_for_copy()
    started, cpu_before, bytes_before = time.monotonic(), cpu_seconds(custodian.process_id()), received_bytes(custodian)
    rows, _ = request.repeat(CONNECTIONS, seconds)
    wait_for_copy()
    cpu_after, received = cpu_seconds(custodian.process_id()), received_bytes(custodian) - bytes_before
    time.sleep(time.monotonic() - started)
    idle_cpu = cpu_seconds(custodian.process_id()) - cpu_after
    table_bytes = sum(file.stat().st_size for file in (node.data / "record/tables").rglob("*") if file.is_file())

    print(f"\nThe standing copy of {rows:,} rows:\n\n| The custodian's | Measured | Target |\n|---|--:|---|")
    for title, measured, target in [
        (
            "CPU time per row above its idle use, in µs",
            (cpu_after - cpu_before - idle_cpu) / rows * 1e6,
            COPY_CPU_TARGET_US,
        ),
        ("received bytes per byte of the tables", received / table_bytes, COPY_TRAFFIC_TARGET),
    ]:
        print_row(title, f"{measured:.2f}", f"≤ {target}{'' if measured <= target else ', **missed**'}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="keeps the trained model")
    parser.add_argument("--quick", action="store_true", help="one round of two seconds")
    parser.add_argument("--only", choices=["rate", "latency", "copy"])
    parser.add_argument("--latency-seconds", type=int, default=180, help="for each of logging off and on")
    options = parser.parse_args()
    file = models.trained("pipeline", options.folder) / "model.joblib"
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    os.environ["STARLING_PYTHON_ENV"] = "PYTHONPATH"
    if options.only in (None, "rate"):
        with serving(file, "--record-interval", "1h") as node:
            measure_rate(node, *((1, 2) if options.quick else (11, 5)))
    if options.only in (None, "latency"):
        with serving(file) as node:
            measure_latency(node, 2 if options.quick else options.latency_seconds)
    if options.only in (None, "copy"):
        # With this interval, the load spans a merge of small files, which the custodian then fetches too.
        flags = ("--record-interval", "5s")
        with serving(file, *flags) as node:
            custodian = Node("--log-level", "error", "--join", node.peer, *flags)
            try:
                custodian.run("status", "--wait")
                measure_copy(node, custodian, 2 if options.quick else 120)
            finally:
                custodian.stop()


if __name__ == "__main__":
    main()
