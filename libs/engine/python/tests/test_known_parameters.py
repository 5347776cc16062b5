"""A model stays in Python if it sets a parameter that the exporter does not know."""

import inspect
import unittest
from unittest import mock

import numpy as np
import pandas as pd
import pytest
from fake_node import RunnerTest
from sklearn.calibration import CalibratedClassifierCV
from sklearn.ensemble import RandomForestRegressor
from sklearn.impute import SimpleImputer
from sklearn.naive_bayes import GaussianNB
from sklearn.tree import DecisionTreeRegressor
from starling_runner.compiler import columns, export, plan_file

HAS_CATEGORICAL_TREES = "categorical_features" in inspect.signature(DecisionTreeRegressor).parameters


class KnownParameters(RunnerTest):
    def test_a_name_that_is_not_listed_must_have_its_default(self):
        self.addCleanup(plan_file.unknown_parameters.cache_clear)
        listed = plan_file.KNOWN_PARAMETERS["sklearn.SimpleImputer"].replace("missing_values", "")
        with mock.patch.dict(plan_file.KNOWN_PARAMETERS, {"sklearn.SimpleImputer": listed}):
            plan_file.unknown_parameters.cache_clear()
            imputer = SimpleImputer(missing_values=float("nan"), strategy="median")
            self.assertEqual(plan_file.exact_class(imputer), "sklearn.SimpleImputer")
            # The pickle of an earlier release lacks the attribute.
            del imputer.missing_values
            self.assertEqual(plan_file.exact_class(imputer), "sklearn.SimpleImputer")
            with self.assertRaisesRegex(plan_file.Prevented, "it sets `missing_values`"):
                plan_file.exact_class(SimpleImputer(missing_values=-1))

    def test_each_exported_class_is_listed(self):
        exported = {*export.EXPORTERS, *export.WRAPPERS, *export.SEARCHES, *columns.TRANSFORMERS, "sklearn.Pipeline"}
        unlisted = {name.partition(".")[0]: name for name in exported - set(plan_file.KNOWN_PARAMETERS)}
        self.assertLessEqual(set(unlisted), {"xgboost", "lightgbm", "catboost"}, unlisted)

    @pytest.mark.long
    @unittest.skipUnless(HAS_CATEGORICAL_TREES, "needs scikit-learn 1.10")
    def test_categorical_trees_stay_in_python_and_get_their_categories(self):
        table = pd.DataFrame({"km": np.arange(60.0), "store": [101, 102, 103] * 20, "zone": ["7", "8"] * 30})
        target = table.km / 60 + 3 * (table.store == 102) + 2 * (table.zone == "8")
        for kind in (DecisionTreeRegressor, RandomForestRegressor):
            model = kind(categorical_features=["store", "zone"]).fit(table, target)
            loaded = self.load({"model.pkl": model}, file="model.pkl", compile=True)
            self.assertIn("it sets `categorical_features`", loaded.description["plan"]["prevented"])
            np.testing.assert_allclose(loaded.predict(table)["output"], model.predict(table))

    @pytest.mark.long
    @unittest.skipUnless(HAS_CATEGORICAL_TREES, "needs scikit-learn 1.10")
    def test_the_logit_of_a_calibration_needs_level_21(self):
        rows = np.arange(80.0).reshape(40, 2)
        files = {"model.pkl": CalibratedClassifierCV(GaussianNB(), cv=2).fit(rows, np.arange(40) % 2)}
        earlier, later = (
            self.load(files, file="model.pkl", compile=True, version={"lowest_level": level}) for level in (20, 21)
        )
        self.assertIn("some nodes run a release that cannot", earlier.description["plan"]["prevented"])
        plan = later.log.parent / later.description["plan"]["file"]
        self.assertEqual(plan.read_bytes()[:12], b"STARPLAN\4\0\0\0")


if __name__ == "__main__":
    unittest.main()
