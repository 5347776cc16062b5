"""A stored version loads although a push of its files is refused, and reports when its predictions have changed."""

import unittest

import numpy as np
import pandas as pd
import pytest
import xgboost
from fake_node import RunnerTest
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import Normalizer, StandardScaler

pytestmark = pytest.mark.long

RANDOM = np.random.default_rng(0)
TABLE = pd.DataFrame({"age": RANDOM.integers(18, 80, 300) + 0.1, "income": RANDOM.integers(1, 90, 300) * 9.9})
TARGET = np.sin(TABLE.age) + TABLE.income / 500
BOOSTER = xgboost.XGBRegressor(n_estimators=9, n_jobs=1)


class StoredInputs(RunnerTest):
    libraries = ("pandas", "sklearn.pipeline", "xgboost")

    def stored(self, model, inputs, files=None):
        specs = [{"name": name, "data_type": datatype, "optional": False} for name, datatype in inputs.items()]
        version = {"registered": {"inputs": specs, "outputs": []}}
        return self.load({"model.pkl": model, **(files or {})}, file="model.pkl", version=version)

    def test_a_precision_that_the_trees_show_is_a_correction(self):
        for dtype in ("float32", "float64"):
            model = make_pipeline(StandardScaler(), BOOSTER).fit(TABLE.astype(dtype), TARGET)
            stored = self.stored(model, dict.fromkeys(TABLE, "FP64"))
            np.testing.assert_array_equal(stored.predict(TABLE)["output"], model.predict(TABLE.astype(dtype)))
            self.assertEqual(bool(stored.description["correction"]), dtype == "float32")

    def test_an_unknown_precision_is_a_fault(self):
        model = make_pipeline(Normalizer(), BOOSTER).fit(TABLE, TARGET)
        stored = self.stored(model, dict.fromkeys(TABLE, "FP64"))
        np.testing.assert_array_equal(stored.predict(TABLE)["output"], model.predict(TABLE))
        self.assertIn("--sample rows.parquet", str(stored.description["faults"]))


if __name__ == "__main__":
    unittest.main()
