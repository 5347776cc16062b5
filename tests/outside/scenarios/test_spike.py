"""Monitoring gives complete results during a traffic spike.

One of two nodes has a single core, which requests keep busy from before the first test until that node has stopped.
The load has to come from the node itself. Linux first divides a core among groups of processes, so a busy loop in
another group would leave the node's workers their share, whatever their priority.
"""

import http.client
import json
import os
import random
import tempfile
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import onnx.parser
from everything_readable import files, places_with
from onnx_file import identity
from sum_model import sum_of

from node import Node, eventually

SLOW_MODEL = """<ir_version: 8, opset_import: ["": 17]>
slow (float[1] x) => (float[1] y) <int64[2] size = {1200, 1200}> {
    matrix = Expand(x, size)
    product = MatMul(matrix, matrix)
    largest = ReduceMax<keepdims = 0>(product)
    y = Add(x, largest)
}"""
SLOW_REQUEST = {"inputs": [{"name": "x", "shape": [1], "datatype": "FP32", "data": [1]}]}
CALLERS = 4
SPIKE_SECONDS_MAX = 1200
# A worker that runs only on idle cores cannot write so many rows before a query gives up.
MANY_ROWS = 10_000
CUSTOMERS = 400


@contextmanager
def one_core():
    """Pins the processes that this thread starts meanwhile, as `taskset` does."""
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {max(cores)})
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)


class Spike(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="starling-spike-")))
        # The hourly upkeep then runs every 36 seconds.
        cls.enterClassContext(mock.patch.dict(os.environ, STARLING_TEST_SPEEDUP="100"))
        # The busy node leads, and only it may read the labels. So it does the work for gates and alerts.
        with one_core():
            cls.busy = Node("--record-interval", "1s", "--job-places", cls.folder)
        cls.addClassCleanup(cls.busy.stop)
        cls.quiet = Node("--record-interval", "1s", "--join", cls.busy.peer)
        cls.addClassCleanup(cls.quiet.stop)
        cls.deploy_models()
        cls.busy.post("/v1/models/expiring:predict", cls.customers)
        cls.rows_before_expiry = cls.quiet.query("SELECT row FROM expiring")
        cls.start_spike()
        # The other tests run while these rows wait for the next upkeep.
        cls.busy.apply("Capture", "expiring", {"retention": "1s"})

    @classmethod
    def deploy_models(cls):
        draw = random.Random(1)
        cls.customers = [{"customer": number, "x": draw.random()} for number in range(CUSTOMERS)]
        outcomes = cls.folder / "outcomes.csv"
        outcomes.write_text(
            "customer,y\n" + "".join(f"{row['customer']},{row['x'] > 0.5:d}\n" for row in cls.customers)
        )
        quality = {"labels": {"from": outcomes, "column": "y", "by": "customer"}, "score": "score"}
        # The cosine reverses the order of the customers.
        good, bad = (identity([("x", "score", "FP32", [-1])], operator) for operator in ("Identity", "Cos"))
        for model in ("counted", "drifting", "erased", "expiring", "handed", "written"):
            cls.deploy(model, good)
        cls.deploy("explained", sum_of("a", "b"))
        cls.deploy("gated", good, bad, quality=quality)
        cls.deploy("degraded", bad, quality=quality)
        cls.busy.serve("slow", "v1", onnx.parser.parse_model(SLOW_MODEL).SerializeToString())
        # The read returns when the node has all writes.
        cls.quiet.run("get", "captures")

    @classmethod
    def deploy(cls, model, *artifacts, **spec):
        versions = {}
        for number, artifact in enumerate(artifacts, start=1):
            file = cls.folder / f"{model}-{number}.onnx"
            file.write_bytes(artifact)
            versions[f"v{number}"] = {"artifact": file}
        spec |= {"versions": versions, "route": {"v1": 100}, "capture": {}, "passThrough": ["customer"]}
        cls.busy.apply("Model", model, spec)

    @classmethod
    def start_spike(cls):
        cls.is_stopping, is_over, has_started = (threading.Event() for _ in range(3))
        deadline = time.monotonic() + SPIKE_SECONDS_MAX

        def call():
            while not is_over.is_set():
                assert time.monotonic() < deadline, "the spike has ended before the tests"
                try:
                    status, response = cls.busy.infer("slow", SLOW_REQUEST)
                except (OSError, http.client.HTTPException) as error:
                    status, response = None, error
                if status != 200 and cls.is_stopping.is_set():
                    return
                assert status == 200, response
                has_started.set()

        pool = cls.enterClassContext(ThreadPoolExecutor(CALLERS))
        cls.addClassCleanup(is_over.set)
        cls.callers = [pool.submit(call) for _ in range(CALLERS)]
        eventually("the slow model responds", has_started.is_set)

    def tearDown(self):
        for caller in self.callers:
            if caller.done():
                caller.result()

    def predict(self, model, rows, node=None):
        """Returns the prediction id."""
        status, headers, text = (node or self.busy).post(f"/v1/models/{model}:predict", rows)
        self.assertEqual(status, 200, text)
        return headers["x-starling-decision"]

    def count(self, node, table):
        """Fails if the result has a note about missing rows."""
        result = node.attempt("query", f"SELECT count(*) AS n FROM {table}", "-o", "json", "--allow-missing")
        self.assertEqual((result.returncode, result.stderr), (0, ""))
        return json.loads(result.stdout)[0]["n"]

    def assert_fires(self, alert, condition, message):
        self.busy.apply("Alert", alert, {"when": condition})
        self.addCleanup(self.busy.run, "delete", "alert", alert)
        status = lambda: json.loads(self.quiet.run("get", "alerts", alert, "-o", "json")).get("status") or {}
        eventually(f"the alert {alert} fires", lambda: status().get("state") == "firing")
        self.assertRegex(" ".join(self.busy.attempt("status").stdout.split()), message)

    def test_a_query_at_either_node_has_all_rows(self):
        self.predict("counted", {"x": 0}, self.quiet)
        for requests, node in enumerate((self.quiet, self.busy), start=1):
            self.predict("counted", [{"x": row} for row in range(MANY_ROWS)])
            self.assertEqual(self.count(node, "counted"), 1 + requests * MANY_ROWS)

    def test_a_quality_gate_decides(self):
        gate = {"quality": {"metric": "auc", "notWorseThan": 0.02, "minLabels": CUSTOMERS}}
        strategy = {"canary": {"steps": [{"weight": "50%"}, {"weight": "100%"}]}}
        spec = {"model": "gated", "to": "v2", "strategy": strategy, "gates": [gate], "interval": "1s"}
        self.busy.apply("Rollout", "worse", spec)
        status = lambda: self.busy.run("rollout", "status", "worse")
        eventually("the gate waits for labels", lambda: f"needs {CUSTOMERS} labels" in status())
        for start in range(0, CUSTOMERS, 10):
            self.predict("gated", self.customers[start : start + 10])
        eventually("the rollout ends", lambda: " running" not in status().partition("\n")[0])
        self.assertRegex(status(), "(?s)rolled back.*worse than v1")

    def test_an_alert_on_quality_fires(self):
        self.predict("degraded", self.customers)
        condition = {"signal": "auc", "only": "degraded", "below": 0.8}
        self.assert_fires("quality", condition, f"auc is 0.* of {CUSTOMERS} labeled rows")

    def test_an_alert_on_drift_fires(self):
        self.predict("drifting", self.customers)
        reference = self.folder / "reference.csv"
        reference.write_text("x\n" + "".join(f"{row['x'] + 10}\n" for row in self.customers))
        self.busy.run("drift", "drifting", "--reference", reference)
        condition = {"signal": "drift", "only": "drifting", "above": "20%"}
        self.assert_fires("drift", condition, f"drift is 100%, of {CUSTOMERS} rows: x")

    def test_a_logged_prediction_is_explained(self):
        self.predict("explained", [{"a": 1, "b": 2}] * 20)
        self.busy.apply("Model", "explained", {"explanations": {"top": 2, "background": "SELECT * FROM explained"}})
        eventually("the background data is sampled", lambda: "ready" in self.quiet.run("get", "factors"))
        decision = self.predict("explained", {"a": 8, "b": 5})
        [row] = json.loads(self.busy.run("explain", decision, "--factors", "-o", "json"))["factors"]["rows"]
        self.assertEqual({factor["input"]: round(factor["value"], 4) for factor in row["factors"]}, {"a": 7, "b": 3})

    def test_an_erasure_ends(self):
        self.predict("erased", [{"x": 1, "customer": name} for name in ("ada-stays", "grace-goes")])
        self.assertEqual(self.count(self.quiet, "erased"), 2)
        self.predict("erased", {"x": 2, "customer": "grace-goes"})
        self.assertIn("2 rows", self.quiet.run("forget", "erased", "--where", "kept.customer = 'grace-goes'"))
        for node in (self.busy, self.quiet):
            self.assertEqual(self.count(node, "erased"), 1)
            self.assertEqual(places_with("grace-goes", files(node.data / "record")), {})

    def test_rows_are_written_without_a_query(self):
        self.predict("written", self.customers)
        table = self.busy.data / "record/tables/written"
        eventually("the rows are written", lambda: any(table.glob("*.parquet")))
        self.assertEqual(self.count(self.busy, "written"), CUSTOMERS)

    def test_rows_expire(self):
        self.assertEqual(len(self.rows_before_expiry), CUSTOMERS)
        eventually("the rows expire", lambda: self.count(self.busy, "expiring") == 0)
        self.assertEqual(self.count(self.quiet, "expiring"), 0)

    # Tests run in the order of their names, and this one must be the last.
    def test_when_the_busy_node_stops_it_hands_its_rows_over(self):
        self.predict("handed", self.customers)
        node_id = self.busy.node_id()
        self.is_stopping.set()
        self.busy.begin_to_stop()
        eventually("the node ends", lambda: not self.busy.is_running())
        self.assertEqual(self.busy.exit_code(), 0, self.busy.log())
        self.quiet.run("node", "remove", node_id, "--if-safe")
        self.assertEqual(self.count(self.quiet, "handed"), CUSTOMERS)


if __name__ == "__main__":
    unittest.main()
