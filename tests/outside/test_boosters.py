"""Files of LightGBM and CatBoost are served without code, and answer as their libraries do."""

import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import catboost
import lightgbm
import numpy as np
import pandas as pd

from node import Node

ROWS = pd.DataFrame(np.random.default_rng(7).normal(size=(200, 3)), columns=["age", "income", "visits"])
LABELS = (ROWS.age + ROWS.income * ROWS.visits > 0).astype(int)


class Boosters(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-boosters-")))
        # The packages of the tests are there.
        with mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"):
            self.node = Node()
        self.addCleanup(self.node.stop)

    def assert_answers(self, file, expected, added=()):
        self.node.serve("fraud", "v1", file)
        inputs = [{"name": name, "datatype": "FP64", "shape": [len(ROWS)], "data": ROWS[name].tolist()} for name in ROWS]
        status, answer = self.node.infer("fraud", {"inputs": inputs})
        self.assertEqual(status, 200, answer)
        output, *others = answer["outputs"]
        self.assertEqual([other["name"] for other in others], list(added))
        np.testing.assert_array_equal(np.reshape(output["data"], output["shape"]), expected)

    def test_lightgbm(self):
        model = lightgbm.LGBMClassifier(n_estimators=10, verbose=-1).fit(ROWS, LABELS)
        model.booster_.save_model(self.folder / "model.txt")
        self.assert_answers(self.folder / "model.txt", model.predict_proba(ROWS)[:, 1])

    def test_catboost(self):
        model = catboost.CatBoostClassifier(iterations=10, verbose=False, allow_writing_files=False).fit(ROWS, LABELS)
        model.save_model(str(self.folder / "model.cbm"))
        self.assert_answers(self.folder / "model.cbm", model.predict_proba(ROWS), added=["label"])


if __name__ == "__main__":
    unittest.main()
