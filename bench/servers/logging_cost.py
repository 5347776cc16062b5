"""Measures the cost of inference logging for single rows of the 23-column pipeline, with the move into Parquet.

    make bench-logging        (QUICK=1: one short round; LATENCY_SECONDS=120; LATENCY_ROUNDS=3)

A node moves its journal into the tables once a minute, which a short round would miss, and also before each query.
For the highest rate, the timer is off, and each round with a move starts with a query. The node thus moves the rows of
an earlier round while it serves this one. If the move outlasts the load, the round lasts until the move has ended.
A round with the journal only has no query.

For the latency, a node keeps its timer. `starling bench` sends it requests on a schedule, at half the highest rate that
it reaches with logging. The rounds with the journal only go to a node whose timer is off.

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
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any

import models
from load import Request, print_row, ratio_cells
from servers import cpu_seconds

from node import HANG_SECONDS, Node, eventually

CONNECTIONS = 32
OFF, JOURNAL, MOVED = "off", "on, journal only", "on, with the move into Parquet"
MODEL_OF = {OFF: "plain", JOURNAL: "logged", MOVED: "logged"}
NO_TIMER = ("--record-interval", "24h")
TAILS = {"p99": "p99_us", "p99.9": "p999_us"}
# Both are ratios of logging with moves to logging off.
TARGET = 0.92
TAIL_TARGET = 2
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


def count_moves(node: Any) -> int:
    """The commits of the table. A merge of small files is one too."""
    return len(list((node.data / "record/tables/logged/_delta_log").glob("*.json")))


def alternating(rounds: int) -> Iterator[str]:
    for number in range(rounds):
        yield from reversed(MODEL_OF) if number % 2 else MODEL_OF


def one_round(node: Any, request: Request, seconds: int, has_move: bool) -> tuple[int, float, float]:
    """Return the number of responses, their rate, and the node's CPU time for each in microseconds."""
    cpu_before = cpu_seconds(node.process_id())
    with ThreadPoolExecutor() as pool:
        move = pool.submit(move_journal, node) if has_move else None
        responses, elapsed = request.repeat(CONNECTIONS, seconds)
        load_ended = time.monotonic()
        if move:
            move.result()
        elapsed += time.monotonic() - load_ended
    return responses, responses / elapsed, (cpu_seconds(node.process_id()) - cpu_before) / responses * 1e6


def measure_rate(node: Any, rounds: int, seconds: int) -> None:
    port, rows = int(node.rest.rsplit(":", 1)[1]), models.request_rows("pipeline", 1)
    requests = {mode: Request(port, f"/v1/models/{name}:predict", rows) for mode, name in MODEL_OF.items()}
    if requests[OFF].send() != requests[MOVED].send():
        raise SystemExit("logging has changed the prediction")
    # Creates the table.
    move_journal(node)
    requests[OFF].repeat(CONNECTIONS, 1)
    logged_counts = [1, requests[MOVED].repeat(CONNECTIONS, 1)[0]]

    results: dict[str, list[tuple[int, float, float]]] = {mode: [] for mode in requests}
    for mode in alternating(rounds):
        # A round with a move thus always finds the rows of exactly one round.
        if mode == JOURNAL:
            move_journal(node)
        results[mode].append(one_round(node, requests[mode], seconds, has_move=mode == MOVED))
        if mode != OFF:
            logged_counts.append(results[mode][-1][0])

    cpu_before = cpu_seconds(node.process_id())
    move_journal(node)
    move_microseconds = (cpu_seconds(node.process_id()) - cpu_before) / logged_counts[-1] * 1e6
    # The table also has the requests that were under way when a round ended.
    if (stored := node.query("SELECT count(*) AS count FROM logged")[0]["count"]) < (sent := sum(logged_counts)):
        raise SystemExit(f"the inference log has only {stored:,} of {sent:,} predictions")

    print(
        "| Inference logging | Requests/s | CPU time of the node per request | Ratio | Target |\n|---|--:|--:|---|---|"
    )
    rates = {mode: [rate for _, rate, _ in of_mode] for mode, of_mode in results.items()}
    for mode, of_mode in results.items():
        _, rate, cpu = map(median, zip(*of_mode, strict=True))
        cells = ("", "") if mode == OFF else ratio_cells(rates[mode], rates[OFF], TARGET if mode == MOVED else None)
        print_row(mode, f"{rate:,.0f}", f"{cpu:.0f} µs", *cells)
    print(f"\nOn an idle node, the move took {move_microseconds:.0f} µs of CPU time per row. No row is missing.")


def load(node: Any, name: str, seconds: int, *flags: object) -> Any:
    """Return the measurement of `starling bench`, with the number of moves that ended during it."""
    row = node.data.with_name("row.json")
    row.write_text(json.dumps(models.request_rows("pipeline", 1)))
    command = ["bench", name, "--input", row, "--duration", f"{seconds}s", *flags, "-o", "json"]
    moves_before = count_moves(node)
    measured = json.loads(node.run(*command, limit_seconds=seconds + HANG_SECONDS))["measurements"][0]
    measured["moves"] = count_moves(node) - moves_before

    # Otherwise the remaining rows would be moved during the next measurement.
    move_journal(node)
    return measured


def measure_latency(with_timer: Any, without_timer: Any, rounds: int, seconds: int) -> None:
    load(without_timer, "logged", min(seconds, 5), "--clients", CONNECTIONS)
    rate = round(load(with_timer, "logged", min(seconds, 5), "--clients", CONNECTIONS)["requests_per_second"] / 2)
    results: dict[str, list[Any]] = {mode: [] for mode in MODEL_OF}
    for mode in alternating(rounds):
        node = without_timer if mode == JOURNAL else with_timer
        results[mode].append(load(node, MODEL_OF[mode], seconds, "--rate", rate))

    print(f"\n{rate:,} requests/s over gRPC, {rounds} × {seconds} s:\n")
    print_latency(results)
    if not all(measured["moves"] for measured in results[MOVED]):
        print("\nA round had no move, so its tail is too short. Raise LATENCY_SECONDS.")


def print_latency(results: dict[str, list[Any]]) -> None:
    def milliseconds(mode: str, key: str) -> list[float]:
        return [measured["latency"][key] / 1_000 for measured in results[mode]]

    print("| Inference logging | Median | p99 | p99.9 | Moves | Failed |\n|---|--:|--:|--:|--:|--:|")
    for mode, of_mode in results.items():
        latencies = (f"{median(milliseconds(mode, key)):.2f} ms" for key in ("p50_us", *TAILS.values()))
        print_row(mode, *latencies, *(sum(measured[key] for measured in of_mode) for key in ("moves", "failed")))

    print("\n| Inference logging | Percentile | Ratio to logging off | Target |\n|---|---|---|---|")
    for mode, (title, key) in product((JOURNAL, MOVED), TAILS.items()):
        target = TAIL_TARGET if mode == MOVED else None
        print_row(mode, title, *ratio_cells(milliseconds(mode, key), milliseconds(OFF, key), target, is_limit=True))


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
    parser.add_argument(
        "--latency-seconds", type=int, default=120, help="of a round; 120 include the move of a full minute"
    )
    parser.add_argument("--latency-rounds", type=int, default=3)
    options = parser.parse_args()
    file = models.trained("pipeline", options.folder) / "model.joblib"
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    os.environ["STARLING_PYTHON_ENV"] = "PYTHONPATH"
    if options.only in (None, "rate"):
        with serving(file, *NO_TIMER) as node:
            measure_rate(node, *((1, 2) if options.quick else (11, 5)))
    if options.only in (None, "latency"):
        rounds, seconds = (1, 2) if options.quick else (options.latency_rounds, options.latency_seconds)
        timer = ["--record-interval", "1s"] if options.quick else []
        with serving(file, *timer) as with_timer, serving(file, *NO_TIMER) as without_timer:
            measure_latency(with_timer, without_timer, rounds, seconds)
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
