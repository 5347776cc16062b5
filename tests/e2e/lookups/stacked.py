"""A node and small models for the tests of inputs that come from upstream models."""

import json
import os
import sys
import tempfile
import unittest
from pathlib import Path
from typing import Any
from unittest import mock

import joblib
import numpy as np
import pandas as pd
from sklearn.linear_model import LogisticRegression
from sum_model import sum_of

from node import Node, eventually

# The value of `mode` chooses what goes wrong.
MOODY = """
import time
import numpy as np
sample = {"mode": ["fine"]}
def predict(rows):
    mode = str(rows["mode"][0])
    if mode == "slow":
        time.sleep(2)
    if mode.startswith("fail"):
        raise RuntimeError(mode)
    return {"score": np.full(len(rows["mode"]), np.nan if mode == "nan" else 2.0)}
"""


def bound(model: str, output: str = "score", **fields: object) -> dict[str, object]:
    return {"model": model, "output": output, **fields}


def manifest(kind: str, name: str, spec: object) -> str:
    return json.dumps({"apiVersion": "starling/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})


class StackedTest(unittest.TestCase):
    flags: tuple[str, ...] = ()
    folder: Path
    node: Node

    @classmethod
    def setUpClass(cls) -> None:
        cls.folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="starling-stacked-")))
        variables = {"STARLING_PYTHON": sys.executable, "STARLING_PYTHON_ENV": "PYTHONPATH"}
        cls.enterClassContext(mock.patch.dict(os.environ, variables))
        cls.node = Node("--job-places", str(cls.folder), *cls.flags)
        cls.addClassCleanup(cls.node.stop)

    def serve_sum(self, name: str, *features: str, label: str = "v1", **spec: object) -> None:
        """Its output `score` is the sum of its inputs."""
        self.node.serve(name, label, sum_of(*features))
        if spec:
            self.node.apply("Model", name, spec)

    def serve_code(self, name: str, code: str, *flags: str, label: str = "v1") -> None:
        (project := self.folder / f"{name}-{label}").mkdir()
        (project / "model.py").write_text(code)
        self.node.serve(name, label, project, *flags)

    def train(self, name: str, rows: pd.DataFrame, labels: object) -> tuple[LogisticRegression, Path]:
        model = LogisticRegression().fit(rows, np.asarray(labels))
        joblib.dump(model, file := self.folder / f"{name}.joblib")
        return model, file

    def predict(self, model: str, body: object) -> tuple[int, Any]:
        status, _, text = self.node.post(f"/v1/models/{model}:predict", body)
        return status, json.loads(text)

    def score(self, model: str, **row: object) -> float:
        status, answer = self.predict(model, row)
        self.assertEqual(status, 200, answer)
        return float(answer["score"])

    def apply(self, *documents: str, token: str | None = None) -> tuple[int, str]:
        done = self.node.attempt("apply", "-f", "-", token=token, text="\n---\n".join(documents))
        return done.returncode, done.stdout + done.stderr

    def refusal(self, model: str, token: str | None = None, **inputs: object) -> str:
        code, output = self.apply(manifest("Model", model, {"inputs": inputs}), token=token)
        self.assertNotEqual(code, 0, output)
        return output

    def wait_for_finding(self, text: str) -> None:
        eventually(text, lambda: text in " ".join(self.node.attempt("status").stdout.split()))
