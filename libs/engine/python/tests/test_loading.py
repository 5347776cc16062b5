"""The runner loads a model, describes it and answers rows, or says why it cannot."""

import copy
import pickle
import types
import unittest

import numpy as np
import pandas as pd
from fake_node import Refused, RunnerTest
from sklearn.decomposition import PCA
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import KBinsDiscretizer
from starling_runner.loaded import Loaded
from starling_runner.loaders import mlflow_models

ROWS = pd.DataFrame({"age": [20.0, 30.0, 50.0, 60.0], "calls": [4.0, 3.0, 1.0, 0.0]})
MODEL = LogisticRegression().fit(ROWS, ["leaves", "leaves", "stays", "stays"])


class Loading(RunnerTest):
    libraries = ("pandas", "sklearn.linear_model")

    def test_a_model_py_answers_rows_and_its_errors_keep_data_out_of_their_descriptions(self):
        code = "sample = {'x': ['1']}\ndef predict(rows):\n    return [int(x) for x in rows['x']]\n"
        model = self.load({"model.py": code})
        self.assertEqual(model.predict({"x": ["7", "8"]})["output"].tolist(), [7, 8])
        with self.assertRaisesRegex(Refused, "'private'") as raised:
            model.predict({"x": ["private"]})
        self.assertEqual(raised.exception.description, "ValueError (model.py, line 3)")

    def test_a_pickle_answers_as_in_its_library_and_is_exported(self):
        model = self.load({"model.pkl": MODEL}, file="model.pkl", compile=True)
        answer = model.predict(ROWS)
        self.assertEqual(answer["label"].tolist(), MODEL.predict(ROWS).tolist())
        np.testing.assert_allclose(answer["probabilities"], MODEL.predict_proba(ROWS))
        self.assertIn("file", model.description["plan"])
        self.assertEqual(model.faults, "")

    def test_what_cannot_predict_is_refused(self):
        self.assertIn("no function `predict`", self.refusal({"model.py": "sample = [1]"}))
        self.assertIn("it holds a set", self.refusal({"model.pkl": {1}}, file="model.pkl"))

    def test_a_pickle_with_a_tensor_is_loaded(self):
        model = copy.copy(MODEL)
        model.tensor = pickle.dumps(0x1950A86A20F9469CFC6C, protocol=2)
        files = {"model.pkl": model}
        self.assertEqual(self.load(files, file="model.pkl").faults, "")

    def test_a_failed_call_and_a_missing_file_are_explained(self):
        files = {"model.pkl": types.SimpleNamespace(predict=int), "sample.csv": ROWS}
        expected = r"TypeError: .* called `predict` .* DataFrame of shape \(4, 2\).* model.py"
        self.assertRegex(self.refusal(files, file="model.pkl"), expected)
        self.assertRegex(self.refusal({"model.py": "open('a.pt')"}), "'a.pt'.* the version does not have this file")

    def test_ties_keep_a_pushed_and_a_stored_version_in_python(self):
        model = make_pipeline(PCA(1), KBinsDiscretizer(2, strategy="uniform"), LogisticRegression())
        files = {"model.pkl": model.fit(ROWS, [0, 0, 1, 1])}
        pushed = self.load(files, file="model.pkl", compile=True)
        stored = self.load(files, file="model.pkl", compile=True, version={"registered": pushed.signature()})
        for loaded in (pushed, stored):
            self.assertIn("rounding may decide a tie", loaded.description["plan"]["prevented"])
        self.assertIn("`--engine native`", pushed.description["speed"][0])
        self.assertIn("now runs in Python", stored.description["correction"])

    def test_mlflow_code_that_gets_one_row_in_each_call_may_have_state(self):
        for doubt in ("it is code", None):
            by_row = mlflow_models.row_by_row(Loaded((), abs, doubt), list)
            self.assertEqual((by_row.doubt, by_row.is_stateless), (None, doubt is None))


if __name__ == "__main__":
    unittest.main()
