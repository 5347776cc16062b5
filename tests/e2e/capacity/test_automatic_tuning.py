"""A node chooses the mode and the instances of a version by what it measures."""

import json
import os
import re
import tempfile
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import joblib
import numpy as np
import pytest
import warm_python
import xgboost
from onnx import TensorProto, helper, numpy_helper
from sklearn.ensemble import RandomForestRegressor
from sklearn.neighbors import KNeighborsRegressor
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from node import Node, eventually

NUMBERS = np.random.default_rng(3).normal(size=(200, 4))
TARGET = NUMBERS.sum(axis=1)
COUNTER = """
import itertools, time
sample = [1.0]
counter = itertools.count()
predict = lambda rows: time.sleep(0.05) or [next(counter) for _ in rows]
"""
SECONDS = {"ns": 1e-9, "µs": 1e-6, "ms": 1e-3, "s": 1.0}


def network(file, width):
    shapes = {"first": (4, width), "second": (width, width)}
    weights = [numpy_helper.from_array(np.ones(shape, np.float32), name) for name, shape in shapes.items()]
    nodes = [helper.make_node("MatMul", ["x", "first"], ["hidden"]), helper.make_node("Relu", ["hidden"], ["active"])]
    nodes.append(helper.make_node("MatMul", ["active", "second"], ["y"]))
    x, y = (helper.make_tensor_value_info(name, TensorProto.FLOAT, [None, it]) for name, it in [("x", 4), ("y", width)])
    graph = helper.make_graph(nodes, "network", [x], [y], weights)
    model = helper.make_model(graph, ir_version=8, opset_imports=[helper.make_opsetid("", 17)])
    file.write_bytes(model.SerializeToString())


def booster(file, trees):
    xgboost.XGBRegressor(n_estimators=trees, learning_rate=0.001, n_jobs=1).fit(NUMBERS, TARGET).save_model(file)


def pipeline(file, trees):
    joblib.dump(make_pipeline(StandardScaler(), RandomForestRegressor(trees)).fit(NUMBERS, TARGET), file)


def code(folder, seconds):
    folder.mkdir()
    lines = [
        "import time",
        "stateless = True",
        "sample = [1.0]",
        f"predict = lambda rows: time.sleep({seconds}) or rows",
    ]
    (folder / "model.py").write_text("\n".join(lines))


class Measured(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.enterClassContext(warm_python.as_default("pandas", "sklearn.ensemble", "sklearn.neighbors"))

    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"))
        self.node = Node(log=self.enterContext(open(self.folder / "log", "wb")))
        self.addCleanup(self.node.stop)

    def logged(self, message, model):
        lines = (self.folder / "log").read_text().split("\n")[:-1]
        records = [json.loads(line) for line in lines if message in line]
        records = [record.get("fields", record) for record in records]
        return [record for record in records if record["model"] == model]

    def loaded(self, make, name, size):
        """The mode of a new model, and the seconds that were measured for one row."""
        make(self.folder / name, size)
        self.node.serve(Path(name).stem, "v1", self.folder / name)
        [record] = self.logged("loaded a version", Path(name).stem)
        number, unit = re.fullmatch(r"Some\(([\d.]+)(\w+)\)", record["one_row"]).groups()
        return record["mode"], float(number) * SECONDS[unit]

    @pytest.mark.long
    def test_the_measured_time_grows_with_the_model_and_a_small_one_runs_locally_unless_it_is_python(self):
        for make, suffix, small, large, mode in [
            (network, ".onnx", 4, 1500, "Local"),
            (booster, ".ubj", 2, 2000, "Local"),
            (pipeline, ".joblib", 2, 800, "Local"),
            (code, "", 0, 0.3, "Dedicated"),
        ]:
            with self.subTest(make.__name__):
                chosen, short = self.loaded(make, f"small-{make.__name__}{suffix}", small)
                _, long = self.loaded(make, f"large-{make.__name__}{suffix}", large)
                self.assertEqual(chosen, mode)
                self.assertGreater(long, short)

    @contextmanager
    def callers(self, model, rows, expected):
        is_over = threading.Event()

        def call():
            while not is_over.is_set():
                status, _, answer = self.node.post(f"/v1/models/{model}:predict", {"instances": rows.tolist()})
                self.assertEqual(status, 200, answer)
                np.testing.assert_allclose(json.loads(answer)["predictions"], expected)

        with ThreadPoolExecutor(6) as pool:
            calls = [pool.submit(call) for _ in range(6)]
            try:
                yield
            finally:
                is_over.set()
            for done in calls:
                done.result()

    def test_a_saved_model_gets_a_second_process_while_requests_queue(self):
        known = np.random.default_rng(4).normal(size=(100_000, 4))
        model = KNeighborsRegressor(algorithm="brute").fit(known, known.sum(axis=1))
        joblib.dump(model, self.folder / "near.joblib")
        flags = ["--engine", "python", "--max-batch", 50, "--max-queue", 20]
        self.node.serve("near", "v1", self.folder / "near.joblib", *flags)

        with self.callers("near", NUMBERS[:50], model.predict(NUMBERS[:50])):
            changes = eventually("an instance is added", lambda: self.logged("instances changes", "near"))
            self.assertEqual(changes[0]["instances"], 2)

    @pytest.mark.long
    def test_own_code_gets_a_second_process_only_if_it_is_declared_stateless(self):
        numbers = {"declared": [], "undeclared": []}
        for name in numbers:
            (self.folder / name).mkdir()
            (self.folder / name / "model.py").write_text(COUNTER + f"stateless = {name == 'declared'}\n")
            self.node.serve(name, "v1", self.folder / name, "--max-queue", 20)

        def call(name):
            while not is_over.is_set():
                numbers[name].append(
                    json.loads(self.node.post(f"/v1/models/{name}:predict", {"input": 1.0})[2])["output"]
                )

        is_over = threading.Event()
        with ThreadPoolExecutor(12) as pool:
            calls = [pool.submit(call, name) for name in [*numbers] * 6]
            try:
                eventually(
                    "a second process repeats a number", lambda: len(set(seen := [*numbers["declared"]])) < len(seen)
                )
            finally:
                is_over.set()
        self.assertEqual([done.exception() for done in calls], [None] * 12)
        self.assertEqual(len(set(numbers["undeclared"])), len(numbers["undeclared"]))
        self.assertEqual(self.logged("instances changes", "undeclared"), [])


if __name__ == "__main__":
    unittest.main()
