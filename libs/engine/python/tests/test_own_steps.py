"""Behind a project's own step, each later step gets the columns that it was trained on."""

import importlib
import os
import random
import sys
import unittest
from unittest import mock

import lightgbm
import numpy as np
import pandas as pd
import xgboost
from fake_node import Refused, RunnerTest
from sklearn.linear_model import Ridge
from sklearn.preprocessing import FunctionTransformer, StandardScaler

SEEDS = range(int(os.environ.get("END_SEED", "20")))
RANDOM = np.random.default_rng(0)
ROWS = pd.DataFrame(RANDOM.uniform(1, [90, 40, 9, 3], (120, 4)).round(2), columns=["net income", "debt", "age", "cars"])
TARGET = ROWS @ [0.1, -0.3, 1, 2]
CODE = """
from sklearn.base import BaseEstimator, TransformerMixin

def prepare(rows, order, renamed):
    return rows.assign(ratio=rows["debt"] / rows["net income"])[order].rename(columns=renamed)

def with_month(rows):
    return rows.assign(month=rows["day"].dt.month, area=rows["zip"].str.len()).drop(columns=["day", "zip"])

class Prepare(TransformerMixin, BaseEstimator):
    def __init__(self, order, renamed):
        self.order, self.renamed = order, renamed
    def fit(self, rows, y=None):
        return self
    def transform(self, rows):
        return prepare(rows, self.order, self.renamed)

class WithWrongNames(Prepare):
    def get_feature_names_out(self, names=None):
        return sorted(self.order)
"""
LIGHTGBM = {"n_estimators": 4, "n_jobs": 1, "verbose": -1, "min_child_samples": 5}


def trained(kind, features):
    """The model's step, the contents of its file, and its predictions."""
    if kind.startswith("lightgbm"):
        model = lightgbm.LGBMRegressor(**LIGHTGBM)
    else:
        model = Ridge() if kind == "sklearn" else xgboost.XGBRegressor(n_estimators=4, n_jobs=1)
    predictions = model.fit(features, TARGET).predict(features)
    if kind == "lightgbm file":
        return {"file": "model.txt", "key": None, "library": "lightgbm"}, model.booster_.model_to_string(), predictions
    return {"file": "model.pkl", "key": None}, model.get_booster() if kind == "xgboost booster" else model, predictions


class OwnSteps(RunnerTest):
    libraries = ("pandas", "sklearn.linear_model", "sklearn.pipeline", "lightgbm", "xgboost")

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        (cls.folder / "own_steps.py").write_text(CODE)
        with mock.patch.object(sys, "path", [str(cls.folder), *sys.path]):
            cls.code = importlib.import_module("own_steps")

    def served(self, own, select, kind="lightgbm", scaled=(), rows=ROWS, **options):
        """Trains as a notebook does, with `select` before the model, and compares the joined steps with that."""
        files, steps = {"own_steps.py": CODE, "sample.csv": rows[:20], "own.pkl": own.fit(rows)}, ["own.pkl"]
        table = own.transform(rows).copy()
        if scaled:
            files["scaler.pkl"] = StandardScaler().fit(table[scaled])
            table[scaled] = files["scaler.pkl"].transform(table[scaled])
            steps.append({"file": "scaler.pkl", "key": None, "columns": "+".join(scaled)})
        step, files[step["file"]], expected = trained(kind, select(table))
        model = self.load(files, steps=[*steps, step], **options)
        request = {
            name: (cells if cells.dtype.kind == "f" else cells.astype(str)).tolist() for name, cells in rows.items()
        }
        np.testing.assert_allclose(model.predict(request)["output"], expected, rtol=1e-6)
        return model

    def test_drawn_steps_equal_the_training(self):
        kinds = ["sklearn", "lightgbm", "lightgbm file", "xgboost", "xgboost booster"]
        for seed in SEEDS:
            chance = random.Random(seed)
            order = chance.sample([*ROWS, "ratio"], chance.randint(3, 5))
            numbered = {name: f"x{index}" for index, name in enumerate(order)}
            renamed = chance.choice([{}, {order[0]: "other"}, {order[0]: order[1], order[1]: order[0]}, numbered])
            function = FunctionTransformer(self.code.prepare, kw_args={"order": order, "renamed": renamed})
            own = chance.choice([function, self.code.Prepare(order, renamed), self.code.WithWrongNames(order, renamed)])
            names = [renamed.get(name, name) for name in order]
            scaled = chance.sample(names, 2) if seed % 2 else []
            features = chance.sample(names, len(names) - chance.randint(0, 1)) if chance.random() < 0.75 else None
            select = lambda table, features=features: table[features] if features else table.to_numpy()
            with self.subTest(seed=seed, own=own, scaled=scaled, features=features):
                self.served(own, select, kinds[seed % len(kinds)], scaled)
            self.doCleanups()

    def test_a_step_that_needs_dates_and_codes_as_text(self):
        rows = ROWS.assign(day=pd.date_range("2024-01-01", periods=len(ROWS)), zip=ROWS.index.astype(str))
        self.served(FunctionTransformer(self.code.with_month), lambda table: table.iloc[:, ::-1], rows=rows)

    def test_other_names_are_taken_by_position_unless_the_rest_contradicts_that(self):
        own = self.code.Prepare(["age", "debt", "ratio"], {})
        for scaled in ([], ["debt"]):
            self.served(own, lambda table: table.rename(columns={"ratio": "share"}), scaled=scaled)
            with self.assertRaisesRegex(Refused, "would take the column 'age' for 'share'"):
                self.served(own, lambda table: table.rename(columns={"ratio": "share"}).iloc[:, ::-1], scaled=scaled)

    def test_only_another_order_corrects_a_stored_version(self):
        own, backwards = self.code.Prepare(["age", "debt", "ratio"], {}), lambda table: table.iloc[:, ::-1]
        for scaled in ([], ["debt"]):
            unchanged = self.served(own, lambda table: table, scaled=scaled)
            self.assertIsNone(unchanged.description["correction"])
            stored = self.served(own, backwards, scaled=scaled, version={"registered": unchanged.signature()})
            self.assertIn("by their names", stored.description["correction"])


if __name__ == "__main__":
    unittest.main()
