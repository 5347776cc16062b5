"""Gates reach the same verdicts on a shadow's copies and on the replayed rows of a job."""

import itertools
import tempfile
import unittest
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from onnx import TensorProto
from tiny_releases import graph, status_once_stopped
from xgboost import XGBClassifier

from node import Node, eventually

pytestmark = pytest.mark.long

# Each twenty consecutive rows cover the range from 0 to 1,000 evenly.
VALUES = [row % 20 * 50 + row // 20 for row in range(1000)]
AGREEMENT = [{"agreement": {"min": "80%"}}]


def setUpModule():
    global folder, node
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-shadow-gates-")))
    node = Node("--record-interval", "1s", "--job-places", folder)
    unittest.addModuleCleanup(node.stop)
    eventually("the newest features are on", lambda: node.attempt("get", "teams").returncode == 0)
    pd.DataFrame({"a": VALUES}).to_csv(folder / "rows.csv", index=False)


def multiples(name, datatype, factors):
    """A model whose output has three multiples of its input."""
    code = TensorProto.DataType.Value(datatype.upper())
    body = f"column = Unsqueeze(a, axes) product = Mul(column, factors) {name} = Cast<to = {code}>(product)"
    constants = f"int64[1] axes = {{1}}, float[3] factors = {{{factors}}}"
    return graph(folder, body, f"{datatype}[N, 3] {name}", constants=constants)


def booster(classes, seed):
    random = np.random.default_rng(seed)
    rows = pd.DataFrame({"a": random.uniform(0, 1000, 2000)})
    labels = np.clip((rows.a + random.normal(0, 100, len(rows))) * classes // 1000, 0, classes - 1).astype(int)
    path = folder / f"booster-{classes}-{seed}.ubj"
    XGBClassifier(n_estimators=10, max_depth=3, n_jobs=1).fit(rows, labels).save_model(path)
    return path


class Verdicts:
    def compare(self, name, stable, candidate, **fields):
        """Returns the final status of a shadow rollout."""
        name = f"{type(self).__name__.lower()}-{name}"
        node.serve(name, "v1", stable)
        node.run("model", "push", name, candidate)
        send = self.provide_rows(name)
        strategy = {"shadow": {"for": "1s", "minRequests": 300}}
        node.apply("Rollout", name, {"model": name, "to": "v2", "strategy": strategy, "interval": "200ms", **fields})
        text = status_once_stopped(node, name, send)
        self.assertIn(self.evidence, text)
        return text

    def test_nan_in_a_twentieth_of_the_rows_fails_the_error_gate(self):
        candidate = graph(folder, "rest = Sub(a, start) score = Sqrt(rest)", constants="float start = {50}")
        text = self.compare("nan", graph(folder, "score = Sqrt(a)"), candidate, gates=[{"errorRate": {"max": "1%"}}])
        self.assertRegex(text, r"rolled back.*`score` is NaN or infinite in \d+")

    def test_an_output_that_is_often_null_in_both_versions_passes(self):
        def model(operator):
            body = f"score = {operator}(a) rest = Sub(a, start) discount = Sqrt(rest)"
            return graph(folder, body, "float[N] score, float[N] discount", constants="float start = {300}")

        self.assertIn(", completed,", self.compare("null", model("Abs"), model("Relu"), gates=AGREEMENT))

    def test_retrained_boosters_agree(self):
        for classes in 2, 3:
            with self.subTest(classes=classes):
                text = self.compare(f"trees{classes}", booster(classes, 1), booster(classes, 2), gates=AGREEMENT)
                self.assertRegex(text, r", completed,.*class \d agrees on \d+ of \d+")

    def test_a_tenfold_forecast_disagrees(self):
        versions = [multiples("quantiles", "float", factors) for factors in ("0.8, 1, 1.3", "8, 10, 13")]
        text = self.compare("forecast", *versions, gates=AGREEMENT)
        self.assertRegex(text, "rolled back.*`quantiles` differs by more than the default tolerance.*`comparison`")

    def test_other_lists_of_ids_disagree(self):
        versions = [multiples("items", "int64", factors) for factors in ("1, 2, 3", "4, 5, 6")]
        self.assertRegex(self.compare("ids", *versions, gates=AGREEMENT), "rolled back.*v2 agrees with v1 on")


class Copies(Verdicts, unittest.TestCase):
    evidence = " requests)"

    def provide_rows(self, name):
        values = itertools.cycle(VALUES)
        return lambda: self.assertEqual(node.post(f"/v1/models/{name}:predict", {"a": next(values)})[0], 200)


class Replays(Verdicts, unittest.TestCase):
    evidence = "1000 replayed rows"

    def provide_rows(self, name):
        node.apply("Model", name, {"capture": {}})
        tables = {"from": folder / "rows.csv", "to": f"{folder}/{name}/", "write": "replace"}
        node.apply("Job", name, {"model": name, "capture": True, "replayForGates": True, **tables})
        node.run("job", "run", name, "--wait")
        return lambda: None
