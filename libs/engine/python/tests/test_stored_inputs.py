"""A stored version loads although a push of its files is refused, and reports when its predictions have changed."""

import decimal
import json
import unittest

import cloudpickle
import lightgbm
import numpy as np
import pandas as pd
import pytest
import xgboost
from fake_node import RunnerTest
from feature_engine.encoding import RareLabelEncoder
from feature_engine.imputation import CategoricalImputer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import Ridge
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer, Normalizer, OneHotEncoder, StandardScaler
from sklearn.tree import DecisionTreeRegressor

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

    def test_a_missing_string_is_corrected_or_a_fault(self):
        table = pd.DataFrame({"plan": ["free", "free", "paid", None] * 20 + ["gift"]}, dtype=object)
        target, rare = 9.0 * table.plan.isna(), RareLabelEncoder(n_categories=2, missing_values="ignore")
        for imputer, is_shown in [("passthrough", True), (CategoricalImputer("frequent"), False)]:
            model = make_pipeline(rare, imputer, OneHotEncoder(handle_unknown="ignore"), Ridge()).fit(table, target)
            stored = self.stored(model, {"plan": "BYTES"}, {"sample.csv": table[:3]})
            expected = model.predict(pd.DataFrame({"plan": [None if is_shown else np.nan]}, dtype=object))
            np.testing.assert_allclose(stored.predict({"plan": [None]})["output"], expected)
            self.assertEqual(bool(stored.description["correction"]), is_shown)
            self.assertEqual("Python client" in str(stored.description["faults"]), not is_shown)

    def test_a_sample_with_other_names_is_a_fault(self):
        model = lightgbm.LGBMRegressor(n_estimators=3, n_jobs=1, verbose=-1).fit(TABLE, TARGET)
        renamed = TABLE.set_axis(["years", "salary"], axis=1)
        stored = self.stored(model, dict.fromkeys(renamed, "FP64"), {"sample.csv": renamed.head()})
        np.testing.assert_array_equal(stored.predict(renamed)["output"], model.predict(TABLE))
        self.assertRegex(str(stored.description["faults"]), "by position, .*age, income; it has 'years', 'salary'")

    def test_large_ids_in_an_input_of_floats_are_a_fault(self):
        ids = [10**18 + 1, 2 * 10**18 + 1]
        code = (
            f"import pandas\nsample = pandas.DataFrame({{'shop': pandas.array({[*ids, None]}, 'Int64')}})\n"
            "def predict(rows):\n    return (rows.shop // 10**18).to_numpy(float, na_value=0)\n"
        )
        inputs = [{"name": "shop", "data_type": "FP64", "optional": False}]
        versions = [self.load({"model.py": code}, version={"registered": {"inputs": inputs, "outputs": []}})]
        for kind in (int, decimal.Decimal):
            table = pd.DataFrame({"shop": list(map(kind, ids))})
            model = make_pipeline(OneHotEncoder(), Ridge(0)).fit(table, [1, 2])
            versions.append(self.stored(model, {"shop": "FP64"}))
        for stored in versions:
            np.testing.assert_allclose(stored.predict({"shop": ids})["output"], [1, 2])
            self.assertIn("'shop' is FP64, which rounds", stored.faults)

    def test_offsets_that_leave_the_zone_open_are_a_fault(self):
        rows = pd.DataFrame({"time": pd.date_range("2026-01-05", periods=2, freq="h", tz="Europe/Berlin")})
        model = cloudpickle.dumps(FunctionTransformer(lambda rows: rows["time"].dt.hour).fit(rows))
        stored = self.stored(model, {"time": "BYTES"}, {"sample.csv": rows})
        self.assertEqual(stored.predict({"time": ["2026-01-10T17:00:00Z"]})["output"].tolist(), [18])
        self.assertRegex(stored.faults, "offsets in 'time' .* `--sample rows.parquet`")

    def test_a_model_that_refuses_the_infinities_of_its_sample_still_loads(self):
        model = make_pipeline(SimpleImputer(), Ridge()).fit(TABLE, TARGET)
        column = {"type": "number", "dtype": "float64", "has_gaps": False, "rows": 2}
        columns = [{**column, "name": name, "values": [1.5, None], "written": [1.5, "inf"]} for name in TABLE]
        converted = json.dumps({"file": "sample.parquet", "columns": columns[::-1]})
        inputs = dict.fromkeys(["income", "age"], "FP64")
        stored = self.stored(model, inputs, {"../sample-columns.json": converted})
        np.testing.assert_allclose(stored.predict(TABLE)["output"], model.predict(TABLE))

    def test_an_error_cell_among_the_numbers_of_a_sample_is_missing(self):
        cells = ["#DIV/0!", "2.5", "3.5"]
        column = {"type": "other", "has_gaps": False, "rows": 3, "values": cells, "written": cells}
        converted = json.dumps({"file": "sample.csv", "columns": [{**column, "name": name} for name in TABLE]})
        for rows in (TABLE, TABLE.to_numpy()):
            model = DecisionTreeRegressor(max_depth=3).fit(rows, TARGET)
            pushed = self.load({"model.pkl": model, "../sample-columns.json": converted}, file="model.pkl")
            np.testing.assert_allclose(pushed.predict(TABLE)["output"], model.predict(rows))

    def test_columns_keep_the_names_that_pandas_gave_them(self):
        model = Ridge().fit(TABLE.to_numpy(), TARGET)
        column = {"type": "number", "has_gaps": False, "rows": 2, "values": [1.5, 2.5], "written": ["1.5", "2.5"]}
        columns = [{**column, "name": name} for name in ("column_1", "income")]
        files = {"../sample-columns.json": json.dumps({"file": "sample.csv", "columns": columns})}
        rows = TABLE.set_axis(["Unnamed: 0", " income"], axis=1)
        stored = self.stored(model, dict.fromkeys(rows, "FP64"), files)
        np.testing.assert_allclose(stored.predict(rows)["output"], model.predict(TABLE.to_numpy()))


if __name__ == "__main__":
    unittest.main()
