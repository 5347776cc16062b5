"""Measures the cost of inference logging for single rows of the 23-column pipeline, with the move into Parquet.

    make bench-logging        (QUICK=1: one short round)

A node moves its journal into the tables once a minute, which a short round would miss, and also before each query.
Here the timer is off, and each round with logging starts with a query. The node thus moves the rows of the previous
round while it serves this one. If the move outlasts the load, the round lasts until the move has ended.
"""

import argparse
import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import Any

import models
from load import Request
from servers import cpu_seconds

from node import Node

CONNECTIONS = 32
TARGET = 0.85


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


def measure(node: Any, file: Path, rounds: int, seconds: int) -> None:
    port, rows = int(node.rest.rsplit(":", 1)[1]), models.request_rows("pipeline", 1)
    requests = {name: Request(port, f"/v1/models/{name}:predict", rows) for name in ["plain", "logged"]}
    for name in requests:
        node.run("model", "push", name, file)
    node.apply("Capture", "logged", {})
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

    ratios = sorted(on[1] / off[1] for on, off in zip(results["logged"], results["plain"], strict=True))
    print(
        "| Inference logging | Requests/s | CPU time of the node per request | Ratio | Target |\n|---|--:|--:|---|---|"
    )
    ratio = f"{median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})"
    target = f"≥ {TARGET}{'' if median(ratios) >= TARGET else ', **missed**'}"
    for name, title, end in [
        ("plain", "off", "|"),
        ("logged", "on, with the move into Parquet", f"{ratio} | {target}"),
    ]:
        _, rate, cpu = map(median, zip(*results[name], strict=True))
        print(f"| {title} | {rate:,.0f} | {cpu:.0f} µs | {end} |")
    print(f"\nOn an idle node, the move took {move_microseconds:.0f} µs of CPU time per row. No row is missing.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="keeps the trained model")
    parser.add_argument("--quick", action="store_true", help="one round of two seconds")
    options = parser.parse_args()
    file = models.trained("pipeline", options.folder) / "model.joblib"
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    os.environ["STARLING_PYTHON_ENV"] = "PYTHONPATH"
    node = Node("--log-level", "error", "--record-interval", "1h")
    try:
        measure(node, file, *((1, 2) if options.quick else (11, 5)))
    finally:
        node.stop()


if __name__ == "__main__":
    main()
