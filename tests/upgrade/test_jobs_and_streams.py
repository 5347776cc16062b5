"""A rolling upgrade from the last release delivers each row of a job and each message of a stream once.

`make test-upgrade` runs this, with the release in RELEASED_BIN.
"""

import itertools
import json
import os
import tempfile
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pyarrow.parquet
from stores import Kafka

from node import BINARY, MODELS, Node, eventually

ROWS = 4_000
# While the file `hold` exists, the model does not return the rows from 3,000 on. Planning reads fewer rows.
MODEL = """
import os, time
import pandas as pd

sample = pd.DataFrame({{"x": [1.0, 2.0]}})

def predict(rows):
    time.sleep(0.004 * len(rows))
    while rows["x"].max() >= 3000 and os.path.exists("{hold}"):
        time.sleep(0.05)
    return {{"double": rows["x"] * 2}}
"""


class RollingUpgrade(unittest.TestCase):
    def setUp(self) -> None:
        self.enterContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"))
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.hold = self.folder / "hold"
        self.kafka = Kafka()
        self.addCleanup(self.kafka.stop)
        # The command line is that of the release too.
        self.enterContext(mock.patch("node.BINARY", Path(os.environ["RELEASED_BIN"])))
        self.nodes: list[Node] = []
        for _ in range(3):
            join = ["--join", self.nodes[0].peer] if self.nodes else []
            self.nodes.append(Node("--job-places", f"{self.folder},kafka://{self.kafka.address}", *join))
            self.addCleanup(self.nodes[-1].stop)
        self.starling = self.nodes[0].run
        eventually("three nodes vote", lambda: self.starling("get", "nodes").count(" voter ") == 2, 120)
        (self.folder / "model").mkdir()
        (self.folder / "model/model.py").write_text(MODEL.format(hold=self.hold))
        self.nodes[0].serve("double", "v1", self.folder / "model")
        self.nodes[0].serve("digits", "v1", MODELS / "digits-v2.onnx")

    def declare(self, name: str, source: str, **spec: str) -> None:
        manifest = {"apiVersion": "starling/v1", "kind": "Job", "metadata": {"name": name}}
        path = self.folder / f"{name}.json"
        path.write_text(json.dumps(manifest | {"spec": {"from": source, "keep": ["id"], **spec}}))
        self.starling("apply", "-f", path)

    def details(self, job: str, kind: str) -> list[dict]:
        time.sleep(0.5)  # Each poll starts a process, which competes with the nodes.
        status = json.loads(self.starling("get", "jobs", job, "-o", "json")).get("status", {})
        return [detail for detail in status.get("details", []) if detail["about"].startswith(kind)]

    def busy_nodes(self, job: str) -> set[int]:
        return {part["on"]["node"] for part in self.details(job, "part ") if "on" in part}

    def produce(self, stop: threading.Event) -> int:
        for sent in itertools.count(20, 20):
            values = [{"id": number, "pixels": [0] * 64} for number in range(sent - 20, sent)]
            self.kafka.write("in", [(f"key-{value['id'] % 12}", json.dumps(value), {}) for value in values])
            if stop.wait(1):
                return sent

    def upgrade_during_a_run(self, node: Node) -> None:
        self.hold.touch()
        self.starling("job", "run", "batch")
        eventually("partitions are being scored", lambda: self.busy_nodes("batch"), 120)
        eventually("all nodes consume", lambda: len(self.busy_nodes("stream")) == 3, 120)
        node.end()
        node._command[0] = BINARY
        node.start_again()
        run = self.details("batch", "run ")[-1]
        self.assertEqual(run["state"], "scoring", run)
        self.hold.unlink()
        eventually("the run ends", lambda: "ended" in self.details("batch", "run ")[-1], 240)

    def test_each_row_and_each_message_is_delivered_once(self) -> None:
        table = pyarrow.table({"id": range(ROWS), "x": [float(number) for number in range(ROWS)]})
        pyarrow.parquet.write_table(table, self.folder / "in.parquet", row_group_size=500)
        self.declare("batch", f"{self.folder}/in.parquet", model="double", to=f"{self.folder}/out/", write="append")
        self.declare("stream", self.kafka.topic("in", 6), model="digits", to=self.kafka.topic("out", 6))
        stop = threading.Event()
        with ThreadPoolExecutor() as threads:
            produced = threads.submit(self.produce, stop)
            try:
                for node in self.nodes:
                    self.upgrade_during_a_run(node)
            finally:
                stop.set()

        runs = self.details("batch", "run ")
        self.assertEqual([(run["state"], run["rows"]) for run in runs], [("done", ROWS)] * 3, runs)
        scored = pyarrow.parquet.read_table(list(self.folder.glob("out/part-*"))).sort_by("id").to_pydict()
        self.assertEqual(scored["id"], sorted([*range(ROWS)] * 3))
        self.assertEqual(scored["double"], [2.0 * number for number in scored["id"]])
        by_key: dict[bytes, list[int]] = {}
        for message in self.kafka.read("out", produced.result(), 240):
            by_key.setdefault(message.key(), []).append(json.loads(message.value())["id"])
        self.assertEqual(by_key, {b"key-%d" % key: [*range(key, produced.result(), 12)] for key in range(12)})
