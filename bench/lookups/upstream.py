"""Measures one request to a downstream model, relative to two calls that a client makes itself.

    make bench-upstream       (QUICK=1: one short round; AGAINST=BINARY: also a model without bindings on that binary)

All requests go over open loopback connections, one at a time, in alternating rounds.
"""

import argparse
import contextlib
import json
import os
import sys
import tempfile
from pathlib import Path
from statistics import median

from measure import Probe, prediction
from stacked_models import deploy_stack
from sum_model import sum_of

import node

BRANCHES = ("a", "b", "c")
SLEEPER = """
import time
sample = {"x": [1.0]}
def predict(rows):
    time.sleep(0.02)
    return {"score": rows["x"]}
"""


def deploy(server: node.Node, folder: Path) -> dict[str, Probe]:
    deploy_stack(server, ["x", "y"])

    (folder / "model.py").write_text(SLEEPER)
    for name in BRANCHES:
        server.serve(f"branch-{name}", "v1", folder)
    server.serve("ensemble", "v1", sum_of(*BRANCHES))
    inputs = {name: {"model": f"branch-{name}", "output": "score"} for name in BRANCHES}
    server.apply("Model", "ensemble", {"inputs": inputs})
    return {
        "first": prediction(server.rest, "first", {"x": 1.5, "y": 2.5}),
        "second": prediction(server.rest, "second", {"s": 4.0, "x": 1.5}),
        "stacked": prediction(server.rest, "stacked", {"x": 1.5, "y": 2.5}),
        "ensemble": prediction(server.rest, "ensemble", {"x": 1.5}),
    }


def check_scores(probes: dict[str, Probe]) -> None:
    for name, expected in {"first": 4.0, "second": 5.5, "stacked": 5.5, "ensemble": 4.5}.items():
        body = json.loads(probes[name].exchange().partition(b"\r\n\r\n")[2])
        if [output["data"] for output in body.get("outputs", [])] != [[expected]]:
            raise SystemExit(f"{name} should predict {expected}, but returned {body}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--against", type=Path)
    parser.add_argument("--quick", action="store_true")
    arguments = parser.parse_args()
    rounds, requests = (1, 200) if arguments.quick else (5, 5_000)
    os.environ.setdefault("STARLING_PYTHON", sys.executable)
    with contextlib.ExitStack() as stack:
        node.BINARY = arguments.binary
        server = node.Node()
        stack.callback(server.stop)
        probes = deploy(server, Path(stack.enter_context(tempfile.TemporaryDirectory())))
        if arguments.against:
            node.BINARY = arguments.against
            before = node.Node()
            stack.callback(before.stop)
            before.serve("first", "v1", sum_of("x", "y"))
            probes["before"] = prediction(before.rest, "first", {"x": 1.5, "y": 2.5})
        check_scores(probes)
        for number in range(rounds + 1):
            for name in reversed(probes) if number % 2 else probes:
                probes[name].measure(requests // 50 if name == "ensemble" else requests)

    # The first round warms up.
    times = {name: median(probe.medians[1:]) for name, probe in probes.items()}
    two_calls = times["first"] + times["second"]
    print(f"one request: {times['stacked']:.0f} µs, {times['stacked'] / two_calls:.0%} of two calls (target: 75%)")
    print(f"three branches of 20 ms: {times['ensemble'] / 1_000:.1f} ms (target: 30 ms)")
    if "before" in times:
        print(f"without bindings: {times['first'] / times['before']:.3f} times --against (target: 1.02)")


if __name__ == "__main__":
    main()
