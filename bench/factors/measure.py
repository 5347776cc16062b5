"""Measures factors in a node: the time for one row, and the 99th percentile of other requests beside explanations.

    make bench-factors        (QUICK=1: one short round)
"""

import http.client
import json
import sys
import tempfile
import threading
import time
from pathlib import Path
from statistics import median

import numpy as np
from node import Node, eventually
from skl2onnx import to_onnx
from skl2onnx.common.data_types import FloatTensorType
from sklearn.ensemble import GradientBoostingClassifier

TREES, DEPTH, INPUTS, BACKGROUND_ROWS = 100, 6, 30, 20
# The most that a request may have explained.
ROWS_AT_ONCE = 100
MANIFEST = """
apiVersion: starling/v1
kind: Model
metadata: { name: credit }
spec:
  versions: { v1: { artifact: credit.onnx } }
  capture: {}
"""
FACTORS = "  explanations: { background: SELECT * FROM credit }\n"
random = np.random.default_rng(1)


def write_model(path):
    """Noise in the labels lets the trees grow to their whole depth."""
    rows = random.normal(size=(2_000, INPUTS)).astype(np.float32)
    labels = rows @ random.normal(size=INPUTS) + rows[:, 0] * rows[:, 1] + random.normal(size=len(rows)) > 0
    model = GradientBoostingClassifier(n_estimators=TREES, max_depth=DEPTH, random_state=1).fit(rows, labels.astype(int))
    inputs = [("x", FloatTensorType([None, INPUTS]))]
    path.write_bytes(to_onnx(model, initial_types=inputs, options={"zipmap": False}).SerializeToString())


def request(rows, factors):
    data = random.normal(size=rows * INPUTS).round(3).tolist()
    inputs = [{"name": "x", "datatype": "FP32", "shape": [rows, INPUTS], "data": data}]
    return json.dumps({"parameters": {"factors": factors}, "inputs": inputs})


def ask(connection, body):
    """Seconds until the answer, and whether it has factors."""
    begun = time.monotonic()
    connection.request("POST", "/v2/models/credit/infer", body)
    answer = connection.getresponse()
    said = answer.read()
    if answer.status != 200:
        raise SystemExit(said.decode())
    return time.monotonic() - begun, b'"starling_factors"' in said


def declare(node, folder, manifest):
    (folder / "credit.yaml").write_text(manifest)
    node.run("apply", "-f", folder / "credit.yaml", "--wait")


def milliseconds_per_row(connection, rounds):
    """The time that factors add to a request. One thread explains all its rows."""
    added = []
    for _ in range(rounds):
        (plain, _), (explained, has_factors) = (ask(connection, request(ROWS_AT_ONCE, factors)) for factors in (0, 4))
        if not has_factors:
            raise SystemExit("an answer came without factors")
        added.append(explained - plain)
    return median(added) / ROWS_AT_ONCE * 1_000


def load(node, *flags):
    return json.loads(node.run("bench", "credit", "-o", "json", *flags))["measurements"][0]


def beside_explanations(node, connection, flags):
    """A load while one client asks for factors without a pause, and the number of answers that had them."""
    is_over, explained, body = threading.Event(), [], request(ROWS_AT_ONCE, 4)

    def explain():
        while not is_over.is_set():
            explained.append(ask(connection, body)[1])

    client = threading.Thread(target=explain)
    client.start()
    try:
        return load(node, *flags), sum(explained)
    finally:
        is_over.set()
        client.join()


def main(is_quick):
    rounds, seconds = (1, 2) if is_quick else (7, 5)
    with tempfile.TemporaryDirectory() as folder:
        folder = Path(folder)
        write_model(folder / "credit.onnx")
        node = Node("--log-level", "error")
        try:
            connection = http.client.HTTPConnection(node.rest, timeout=60)
            declare(node, folder, MANIFEST)
            ask(connection, request(BACKGROUND_ROWS, 0))
            declare(node, folder, MANIFEST + FACTORS)
            eventually("the background is frozen", lambda: "ready" in node.run("get", "factors"))
            eventually("the node has it", lambda: ask(connection, request(1, 4))[1])
            # The record has given the background. Its work would count on both sides.
            node.run("delete", "capture", "credit")
            print(f"factors of a row: {milliseconds_per_row(connection, 3 * rounds):.2f} ms")

            rate = int(load(node, "--clients", "16", "--duration", f"{seconds}s")["requests_per_second"] / 2)
            flags, alone, beside, rows = ["--rate", rate, "--duration", f"{seconds}s"], [], [], []
            for _ in range(rounds):
                alone.append(load(node, *flags)["latency"]["p99_us"])
                measured, answers = beside_explanations(node, connection, flags)
                beside.append(measured["latency"]["p99_us"])
                rows.append(answers * ROWS_AT_ONCE)
        finally:
            node.stop()
    ratios = sorted(one / other for one, other in zip(beside, alone))
    print(
        f"p99 at {rate:,} requests/s: {median(alone):,.0f} µs alone, {median(beside):,.0f} µs while {median(rows):,} rows"
        f" are explained: {median(ratios):.2f}, from {ratios[0]:.2f} to {ratios[-1]:.2f} (asked: at most 2.05)"
    )


if __name__ == "__main__":
    main("--quick" in sys.argv)
