"""For a DictVectorizer, a key that a row leaves out is not a null, by any way in and beside any other row."""

import json
import random
import unittest
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pandas as pd
import pytest
import xgboost
from native_cases import NativeTest
from sklearn import ensemble, linear_model
from sklearn.feature_extraction import DictVectorizer
from sklearn.pipeline import make_pipeline

from node import eventually

pytestmark = pytest.mark.long

DRAW = random.Random(1)
VALUES = {"plan": ["free", "pro"], "zone": ["north", "south", None], "logins": [0, 1, 7, None], "km": [0.0, 2.5, None]}
RECORDS = [{key: DRAW.choice(VALUES[key]) for key in DRAW.sample(list(VALUES), DRAW.randint(1, 4))} for _ in range(400)]
# Each way to give a key or to leave it out has a weight of its own.
WEIGHTS = {(key, value): DRAW.random() for key, values in VALUES.items() for value in [*values, "absent"]}
TARGET = [sum(WEIGHTS[key, record.get(key, "absent")] for key in VALUES) for record in RECORDS]
ROWS = RECORDS[:60]


def fitted(estimator, is_sparse):
    return make_pipeline(DictVectorizer(sparse=is_sparse), estimator).fit(RECORDS, TARGET)


class Records(NativeTest):
    libraries = ("sklearn", "xgboost")

    def predicted(self, name, rows):
        status, _, answer = self.node.post(f"/v1/models/{name}:predict", {"instances": rows})
        self.assertEqual(status, 200, answer)
        return json.loads(answer)["predictions"]

    def assert_equal(self, found, model, rows=ROWS):
        np.testing.assert_allclose(np.ravel(found), model.predict(rows), rtol=1e-6)

    def test_each_version_gives_an_absent_key_the_meaning_of_its_library(self):
        booster = xgboost.XGBRegressor(n_estimators=20, n_jobs=1)
        sample = [{"plan": "free", "zone": "north", "logins": 1, "km": 2.5}, {"plan": "pro"}]
        for model, flags in [
            (fitted(ensemble.RandomForestRegressor(5, random_state=1), False), ()),
            (fitted(ensemble.HistGradientBoostingRegressor(max_iter=20), False), ("--engine", "python")),
            (fitted(booster, True), ()),
        ]:
            folder = self.saved(model)
            (folder / "sample.json").write_text(json.dumps(sample))
            pd.DataFrame({"prediction": model.predict(sample)}).to_csv(folder / "sample-predictions.csv", index=False)
            said = self.node.run("model", "push", name := folder.name, folder, *flags)
            self.assertRegex(said, f"is ready: {'Python' if flags else 'native'}.* training predictions on 2 rows")
            self.assert_equal(self.predicted(name, ROWS), model)
            with ThreadPoolExecutor(8) as callers:
                self.assert_equal(list(callers.map(lambda row, name=name: self.predicted(name, [row]), ROWS)), model)
            status, answer = self.node.infer(
                name, {"inputs": [{"name": "km", "datatype": "FP64", "shape": [1], "data": [0]}]}
            )
            self.assertEqual(status, 200, answer)
            self.assert_equal(answer["outputs"][0]["data"], model, [{"km": 0.0}])
            self.assertEqual(self.node.post(f"/v1/models/{name}:predict", {"instances": [{}]})[0], 400)

    def test_files_and_replays_agree_with_requests(self):
        model = fitted(ensemble.RandomForestRegressor(5, random_state=1), False)
        folder = self.saved(model)
        (lines := self.folder / "rows.ndjson").write_text("".join(json.dumps(row) + "\n" for row in ROWS))
        scored = self.scored(folder, lines, "--keep", "km")
        self.assert_equal(scored["output"], model)
        self.assertEqual(sum(km == 0 for km in scored["km"]), sum(row.get("km") == 0 for row in ROWS))

        table = pd.DataFrame({"plan": ["free", "pro"], "km": [2.5, None]})
        table.to_csv(csv := self.folder / "lacking.csv", index=False)
        done = self.node.attempt("run", folder, "--from", csv, "--to", out := self.folder / "out.csv")
        self.assertIn("warning: no column is called logins, zone", done.stderr)
        self.assert_equal(pd.read_csv(out).output, model, table.to_dict("records"))
        table.set_axis(["a", "b"], axis=1).to_csv(csv, index=False)
        self.assertIn("no column names match", self.node.attempt("run", folder, "--from", csv, "--to", "-").stderr)

        self.node.apply(
            "Model", "logged", {"versions": {"v1": {"artifact": folder}}, "route": {"v1": "100%"}, "capture": {}}
        )
        eventually("it is ready", lambda: self.node.ask("GET", "/v2/models/logged/ready")[0] == 200)
        self.predicted("logged", ROWS[:40])
        for row in ROWS[40:]:
            self.predicted("logged", [row])
        logged = pd.DataFrame(row["inputs"] for row in self.node.query("SELECT inputs FROM logged"))
        self.assertEqual((logged.km == 0).sum(), sum(row.get("km", 0) == 0 for row in ROWS))
        replayed = self.node.run("ci", folder, "--against", "logged", "--trust-code")
        self.assertIn("the same predictions as the live version for 60 recorded rows", replayed)
        predicted = json.loads(self.node.run("predict", "logged", "--input", lines, "-o", "json"))
        self.assert_equal(predicted["outputs"]["output"], model)

    def test_a_late_key_that_the_model_reads_is_not_left_out(self):
        model = fitted(ensemble.RandomForestRegressor(5, random_state=1), False)
        folder = self.saved(model)
        (files := self.folder / "late").mkdir()

        def run(contents):
            for number, rows in enumerate(contents):
                (files / f"{number:02}.ndjson").write_text("".join(json.dumps(row) + "\n" for row in rows))
            return self.node.attempt("run", folder, "--from", files, "--to", self.folder / "late.csv")

        rows = [{"plan": "pro", "km": 2.5}, {"plan": "pro"}]
        done = run([rows[1:]] * 10 + [rows] + [rows[1:]] * 9)
        self.assertNotEqual(done.returncode, 0)
        self.assertIn("input 'km' first appears too late", done.stderr)
        done = run([rows] * 20)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assert_equal(pd.read_csv(self.folder / "late.csv").output, model, rows * 20)

    def test_a_linear_model_takes_rows_that_leave_keys_out_and_refuses_nulls(self):
        whole = [{key: value for key, value in row.items() if value is not None} or {"km": 1.0} for row in RECORDS]
        model = make_pipeline(DictVectorizer(), linear_model.Ridge()).fit(whole, TARGET)
        folder = self.saved(model)
        self.assert_pushed(folder, "native engine")
        self.assert_equal(self.predicted(folder.name, whole), model, whole)
        self.assertEqual(self.node.post(f"/v1/models/{folder.name}:predict", {"km": None})[0], 400)


if __name__ == "__main__":
    unittest.main()
