"""A question about one model is not affected by other models, and past releases leave nothing in the metrics."""

import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import pytest
from sum_model import sum_of

from node import Node, eventually, paths_under

pytestmark = pytest.mark.long

FAILS = """
class {fault}(Exception): pass
sample = {{"x": [1.0]}}
def predict(rows):
    if rows["x"][0] == 2: raise {fault}()
    return rows["x"]
"""


class Size(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-size-")))
        self.file = self.folder / "sum.onnx"
        self.file.write_bytes(sum_of("x"))

    def start(self, *flags, **options):
        node = Node(*flags, **options)
        self.addCleanup(node.stop)
        return node

    def predict(self, node, model, x=1.0, status=200):
        got, headers, text = node.post(f"/v1/models/{model}:predict", {"x": x})
        self.assertEqual(got, status, text)
        return headers

    def test_a_query_opens_only_the_tables_that_it_names_and_gives_the_same_answer(self):
        node = self.start(data=self.folder / "data")
        for rows, name in enumerate(["idle", "churn", "churn-eu", "eu", "shadows"]):
            node.apply("Model", name, {"versions": {"v1": {"artifact": self.file}}, "capture": {}})
            node.wait_until_ready(name, "v1")
            for _ in range(rows):
                decision = self.predict(node, name)["x-starling-decision"]
                node.run("feedback", decision, "--value", "1")
        count = "SELECT count(*) AS n FROM"
        for sql, expected in [
            (f"{count} churn", '"n":1'),
            (f'{count} "churn-eu"', '"n":2'),
            (f"{count} public.eu a, churn b", '"n":3'),
            (f'{count} "shadows"', '"n":4'),
            (f"{count} shadows", '"n":0'),
            (f"{count} feedback", '"n":10'),
            (f"{count} eu JOIN feedback USING (decision)", '"n":3'),
            (f"{count} idle", "there are churn, churn-eu, eu, feedback"),
            (f"{count} Churn", "there are churn, churn-eu, eu, feedback"),
            ("SELECT x FROM eu", "it is called inputs.x"),
        ]:
            with self.subTest(sql):
                # The word in the comment makes the node open all tables.
                both = [node.attempt("query", text, "-o", "json") for text in (sql, f"{sql} /* predictions */")]
                named, everything = [(done.returncode, done.stdout + done.stderr) for done in both]
                self.assertEqual(named, everything)
                self.assertIn(expected, named[1])
        for commit in (self.folder / "data/record/tables/eu/_delta_log").glob("*.json"):
            commit.write_text("damaged")
        self.assertEqual(node.query(f"{count} churn"), [{"n": 1}])
        self.assertNotEqual(node.attempt("query", f"{count} eu").returncode, 0)

    def test_a_query_copies_only_the_tables_that_it_names_and_a_lost_node_leaves_each_at_its_newest(self):
        first = self.start(data=self.folder / "first")
        second, lost = (self.start("--join", first.peer) for _ in range(2))
        lost_id, spec = lost.node_id(), {"versions": {"v1": {"artifact": self.file}}}
        for name in ("churn", "churn-eu", "former"):
            first.apply("Model", name, {**spec, "capture": {}})
            lost.wait_until_ready(name, "v1")
            lost.run("get", "captures")
            self.predict(lost, name)
        first.apply("Model", "idle", {**spec, "capture": {}})
        first.run("delete", "capture", "former")
        count = lambda node, name: node.query(f'SELECT count(*) AS n FROM "{name}"')[0]["n"]
        pattern = f"copies/{lost_id}/*/*.parquet"
        copied = lambda: {file.parent.name for file in paths_under(first.data / "record") if file.match(pattern)}

        for node in (lost, first):
            refusal = node.attempt("query", "FROM chrun").stderr
            self.assertIn("there are churn, churn-eu, feedback, former, ground_truth, labels", refusal)
        self.assertEqual((count(first, "churn"), copied()), (1, {"churn"}))
        self.assertEqual((count(first, "former"), copied()), (1, {"churn", "former"}))
        self.assertEqual(second.query("SELECT count(*) AS n FROM predictions"), [{"n": 3}])
        self.predict(lost, "churn")
        self.assertEqual(count(first, "churn"), 2)
        lost.kill()
        eventually("the node is down", lambda: "nodeDown" in first.attempt("status").stdout)
        self.assertEqual(second.query("SELECT count(*) AS n FROM predictions"), [{"n": 4}])
        self.assertEqual((count(first, "churn-eu"), count(first, "churn")), (1, 2))
        self.assertIn(f"node {lost_id} is unavailable", first.attempt("query", "FROM idle").stderr)

    def test_the_page_and_the_signals_of_a_model_agree_with_those_of_the_cluster(self):
        first = self.start()
        second = self.start("--join", first.peer)
        (self.folder / "model").mkdir()
        (self.folder / "model/model.py").write_text(FAILS.format(fault="Fault"))
        for name, answered in (("churn", 1), ("churn-eu", 3), ("sound", 0)):
            first.serve(name, "v1", self.folder / "model")
            for _ in range(answered):
                self.predict(first, name)
            if answered:
                self.predict(first, name, x=2.0, status=500)
        findings = ("errorRatio is 50%", "errorRatio is 25%")
        eventually("both findings", lambda: all(it in second.attempt("status").stdout for it in findings))
        for name, shown in (("churn", [True, False]), ("churn-eu", [False, True]), ("sound", [False, False])):
            page = second.ask("GET", f"/ui/models/{name}")[2].decode()
            self.assertEqual([it in page for it in findings], shown, name)
            described = second.run("describe", "model", name)
            self.assertEqual([it in described for it in findings], shown, described)

    def test_the_errors_of_a_model_with_a_longer_name_hide_no_traceback(self):
        node = self.start()
        for name, fault in (("churn", "OwnFault"), ("churn-eu", "OtherFault")):
            (self.folder / name).mkdir()
            (self.folder / name / "model.py").write_text(FAILS.format(fault=fault))
            node.serve(name, "v1", self.folder / name)
        for name in ["churn"] + ["churn-eu"] * 250:
            self.predict(node, name, x=2.0, status=500)
        lines = node.run("logs", "--model", "churn")
        self.assertIn("OwnFault", lines)
        self.assertNotIn("OtherFault", lines)
        self.assertIn(b"Traceback", node.ask("GET", "/ui/models/churn")[2])

    def test_no_series_of_a_past_release_stays(self):
        with mock.patch.dict(os.environ, STARLING_TEST_SPEEDUP="360"):
            node = self.start()

        def series_of(label):
            lines = node.ask("GET", "/metrics", port="metrics")[2].decode().splitlines()
            return [line for line in lines if f'version="{label}"' in line]

        spec = {"versions": {"v1": {"artifact": self.file}, "v2": {"artifact": self.file, "threads": 2}}}
        node.apply("Model", "sum", {**spec, "route": {"v1": "100%"}, "shadows": [{"version": "v2"}]})
        eventually("a copy", lambda: self.predict(node, "sum") and "starling_shadow" in "".join(series_of("v2")))
        node.apply("Model", "sum", {**spec, "shadows": []})
        for label in ("v3", "v4"):
            node.serve("sum", label, self.file)
            self.predict(node, "sum")
        past = ("v1", "v2", "v3")
        usage = ("starling_version_cpu_seconds_total", "starling_version_memory_bytes")
        eventually("old series end", lambda: all(line.startswith(usage) for label in past for line in series_of(label)))
        self.assertIn("starling_inference_requests_total", "".join(series_of("v4")))

        # A version has its CPU and memory for as long as it is loaded.
        for label in past:
            node.run("model", "delete", "sum", "--version", label)
        eventually("their usage ends", lambda: not any(map(series_of, past)))
