"""This build's CLI sets up monitoring on a node of the last release.

`make test-upgrade` runs this, with the release in RELEASED_BIN.
"""

import os
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import joblib
import numpy as np
import pandas as pd
from sklearn.compose import make_column_transformer
from sklearn.linear_model import Ridge
from sklearn.pipeline import make_pipeline

from node import Node


class Monitoring(unittest.TestCase):
    def test_the_values_of_a_dropped_column_are_not_uploaded(self):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        rows = pd.DataFrame({"name": ["person1x", "person2x"] * 100, "amount": np.arange(200.0)})
        rows.to_csv(folder / "train.csv", index=False)
        model = make_pipeline(make_column_transformer(("passthrough", ["amount"])), Ridge()).fit(rows, rows.amount)
        (saved := folder / "model").mkdir()
        joblib.dump(model, saved / "model.joblib")
        rows.head().assign(name="x").to_csv(saved / "sample.csv", index=False)
        with mock.patch("node.BINARY", Path(os.environ["RELEASED_BIN"])):
            old = Node("--python", sys.executable, "--python-env", "PYTHONPATH")
        self.addCleanup(old.stop)
        old.run("model", "push", "sales", saved, "--monitor", folder / "train.csv")
        reference = old.run("get", "driftreferences", "-o", "json")
        self.assertIn("amount", reference)
        self.assertNotIn("person1x", reference)


if __name__ == "__main__":
    unittest.main()
