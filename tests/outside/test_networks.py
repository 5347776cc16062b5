"""The Python client pushes neural networks and tables of polars. The libraries themselves give the expected answers."""

import datetime
import importlib
import itertools
import os
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import cloudpickle
import numpy as np
import polars as pl
import torch
import warm_python
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer
from torch import nn

from node import BINARY, ROOT, Node, eventually

sys.path.append(str(ROOT / "clients/python"))
starling = importlib.import_module("starling_client")
NAMES = (f"m{number}" for number in itertools.count())


def setUpModule():
    global node, cluster, folder
    # The classes of this file are pickled like those of a notebook.
    cloudpickle.register_pickle_by_value(sys.modules[__name__])
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-networks-")))
    python = unittest.enterModuleContext(warm_python.interpreter(folder, ["pandas", "torch", "sklearn.pipeline"]))
    variables = {"STARLING_PYTHON": str(python), "STARLING_PYTHON_ENV": "PYTHONPATH", "XDG_CONFIG_HOME": str(folder)}
    unittest.enterModuleContext(mock.patch.dict(os.environ, variables))
    node = Node()
    unittest.addModuleCleanup(node.stop)
    eventually("the newest features are on", lambda: node.attempt("get", "envelopes").returncode == 0)
    cluster = starling.connect(node.grpc, binary=BINARY)


def mlp():
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Dropout(), nn.Linear(8, 3))


def matrix(count):
    return torch.randn(count, 4)


class PushTest(unittest.TestCase):
    def setUp(self):
        torch.manual_seed(0)

    def push(self, model, sample, **options):
        self.name = next(NAMES)
        self.addCleanup(node.attempt, "model", "delete", self.name)
        return cluster.push(self.name, model, sample=sample, **options)

    def predict(self, rows, **options):
        return cluster.predict(self.name, rows, **options)

    def assert_close(self, found, expected):
        found = np.array(found.to_numpy().tolist(), float)
        np.testing.assert_allclose(found, np.array(expected.tolist(), float), rtol=1e-5, atol=1e-4, strict=True)

    def assert_refused(self, pattern, call, *arguments, **options):
        self.assertRaisesRegex(starling.InvalidRequest, pattern, call, *arguments, **options)


class PolarsAndTensors(PushTest):
    def test_an_estimator_is_compiled_unless_it_needs_polars(self):
        rows = pl.DataFrame(matrix(60).double().numpy(), list("abcd"))
        labels = pl.Series(["no", "yes"] * 30)
        for steps in [], [FunctionTransformer(lambda rows: rows.select(pl.all() * 2))]:
            model = make_pipeline(*steps, LogisticRegression()).fit(rows, labels)
            version = self.push(model, rows, monitor=True)
            self.assertEqual(version.engine.startswith("native"), not steps)
            self.assertEqual("types of polars" in str(version.warnings), bool(steps))
            found = self.predict(rows)
            self.assert_close(found.probabilities_yes, model.predict_proba(rows)[:, 1])
            self.assertEqual(cluster.feedback(found[50:], labels=labels[50:]), 10)
        self.assert_refused("collect", self.predict, rows.lazy())
        self.assert_refused("collect", self.push, model, rows.lazy())

    def test_a_function_gets_the_schema_of_its_sample(self):
        columns = {
            "count": pl.Series([1, None, 3], dtype=pl.Int16),
            "nan": [0.5, np.nan, 1.0],
            "null": pl.Series([0.5, None, 1.0], dtype=pl.Float32),
            "flag": [True, None, False],
            "text": ["a", None, ""],
            "size": pl.Series(["s", None, "l"], dtype=pl.Enum(["s", "m", "l"])),
            "kind": pl.Series(["x", None, "y"], dtype=pl.Categorical),
            "day": [datetime.date(2026, 1, 2), None, datetime.date(2026, 3, 4)],
            "time": [datetime.datetime(2026, 1, 2, 3, tzinfo=datetime.UTC), None, None],
            "list": [[1, 2], [3, 4], [5, 6]],
        }
        rows = pl.DataFrame(columns)
        describe = lambda rows: pl.DataFrame({"seen": [f"{rows.schema} {row}" for row in rows.rows()]})
        self.push(describe, rows)
        for part in rows, rows[1:2]:
            self.assertEqual(self.predict(part).seen.tolist(), describe(part)["seen"].to_list())
        self.assert_refused("'count' takes integers", self.predict, rows.with_columns(count=1.5))
        self.assert_refused("both NaN and null", self.push, describe, pl.DataFrame({"a": [np.nan, None]}))

    def test_a_function_takes_a_series_or_a_tensor_or_only_returns_polars(self):
        net = mlp().eval()
        for function, rows in [
            (lambda rows: rows.str.len_chars(), pl.Series(["a", "bb"])),
            (lambda rows: pl.Series(rows[:, 0]), matrix(5).numpy()),
            (lambda rows: net(rows), matrix(5).requires_grad_()),
        ]:
            self.push(function, rows)
            expected = function(rows)
            self.assert_close(self.predict(rows).output, expected if torch.is_tensor(expected) else expected.to_numpy())


if __name__ == "__main__":
    unittest.main()
