"""A model equals the one that was trained, or the push is refused."""

import contextlib
import copy
import json
import pickle
import re
import shlex
import unittest
import warnings
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pandas as pd
import pytest
import scipy.sparse
import sklearn
import xgboost
from fake_node import Refused, RunnerTest
from sklearn import calibration, linear_model, naive_bayes, preprocessing
from sklearn.feature_extraction.text import CountVectorizer, TfidfVectorizer
from sklearn.pipeline import make_pipeline
from sklearn.utils import all_estimators
from starling_runner.compiler import export
from starling_runner.loaded import Version
from starling_runner.loaders import encoders, misreads, steps

RANDOM = np.random.default_rng(0)
ROWS = pd.DataFrame({"age": RANDOM.uniform(18, 80, 300), "income": RANDOM.lognormal(10, 0.5, 300)})
NAMES = np.where(ROWS.age > 50, "007", np.where(ROWS.age > 30, "1.0", "young"))
SCALER = preprocessing.StandardScaler().set_output(transform="pandas").fit(ROWS)
MODEL = linear_model.LogisticRegression().fit(SCALER.transform(ROWS), NAMES)
LABELS, SHARES = MODEL.predict(SCALER.transform(ROWS)), MODEL.predict_proba(SCALER.transform(ROWS))
STEPS = {"scaler.pkl": SCALER, "model.pkl": MODEL}
TEXTS = [" ".join(RANDOM.choice(list("abcdefgh"), RANDOM.integers(3, 12)) + "x") for _ in range(60)]
INSTALLED = ".".join(sklearn.__version__.split(".")[:2])


def saved_by(version, model):
    with mock.patch("sklearn.base.__version__", version):
        return pickle.dumps(model)


class Predictions(RunnerTest):
    libraries = ("pandas", "sklearn.linear_model", "sklearn.pipeline")

    def with_table(self, columns, order=tuple(STEPS), files=None, **options):
        table = {"sample.csv": ROWS, "sample-predictions.csv": pd.DataFrame(columns)}
        return self.load(STEPS | table | (files or {}), steps=order, **options)

    @pytest.mark.long
    def test_each_form_of_the_table_is_compared(self):
        by_class = {f"probabilities_{name}": SHARES[:, place] for place, name in enumerate(MODEL.classes_)}
        for right, wrong in [
            ({"prediction": LABELS}, {"prediction": np.where(LABELS == "007", "7", LABELS)}),
            ({"label": LABELS, **by_class}, {"label": LABELS, "probabilities_young": SHARES[:, 2] + 0.001}),
            ({"probabilities": SHARES.astype("f4").tolist()}, {"probabilities": SHARES[:, ::-1].tolist()}),
            ({"probabilities": list(SHARES)}, {"probabilities": list(SHARES[:, :2])}),
        ]:
            model = self.with_table(right)
            self.assertEqual((model.description["trained_rows"], model.faults), (256, ""))
            self.assertRaisesRegex(
                Refused, r"differs from the training predictions in \d+ of 256.*decimal comma", self.with_table, wrong
            )

    def test_the_wrapper_of_a_pushed_function_is_called_a_function(self):
        model = self.load({"model.pkl": SimpleNamespace(predict=abs), "sample.csv": ROWS}, steps=["model.pkl"])
        self.assertIn("it contains a Python function", str(model.description))

    def test_a_whole_number_is_one_label_however_it_is_written(self):
        flags = (ROWS.age > 50).to_numpy()
        for trained_on, written in [(flags.astype(int), flags.astype(float)), (flags, flags.astype(int))]:
            files = {"model.pkl": linear_model.LogisticRegression(C=1e6).fit(SCALER.transform(ROWS), trained_on)}
            self.with_table({"prediction": written}, files=files)
            self.assertRaises(Refused, self.with_table, {"prediction": 1 - written}, files=files)

    def test_a_dropped_step_is_refused_also_in_a_stored_version_and_no_value_is_quoted(self):
        registered = self.with_table({"prediction": LABELS}).signature()
        for version in [{}, {"registered": registered}]:
            with self.assertRaisesRegex(Refused, "output 'label' differs .* first in row") as raised:
                self.with_table({"prediction": LABELS}, ["model.pkl"], version=version)
            self.assertNotIn("young", str(raised.exception))

    def test_a_table_that_does_not_fit_stops_a_push_and_no_version_from_before(self):
        stored = {"registered": self.with_table({"prediction": LABELS}).signature()}
        for columns, words in [
            ({"prediction": LABELS[1:]}, "has 299 rows, and the sample 300"),
            ({"y": LABELS}, "'y'"),
        ]:
            self.assertRaisesRegex(Refused, words, self.with_table, columns)
            self.assertIn("not compared with its training", self.with_table(columns, version=stored).details)
        files = STEPS | {"sample-predictions.csv": pd.DataFrame({"prediction": LABELS})}
        self.assertIn("give them by `--sample FILE`", self.refusal(files, steps=list(STEPS)))


class NestedPredictions(RunnerTest):
    libraries = ("pandas",)
    ENTITIES = ([{"label": "NAME", "id": 2**60, "score": 0.5, "area": 1e6}], [])

    def with_results(self, result, rows, file="sample-predictions.jsonl", converted=None, **version):
        """`result` is the code of the output `found` for the two rows, and `rows` are its training predictions."""
        code = f"import types\nmodel = types.SimpleNamespace(predict=lambda rows: {{'found': {result}[:len(rows)]}})"
        table = "".join(json.dumps({"found": row}) + "\n" for row in rows)
        files = {"model.pkl": b"\x80\x02cscoring\nmodel\n.", "scoring.py": code, "sample.csv": ROWS[:2]}
        files[file] = pd.DataFrame({"found": map(json.dumps, rows)}) if file.endswith("csv") else table
        files |= {"../sample-predictions.json": json.dumps({"file": file, **converted})} if converted else {}
        return self.load(files, steps=["model.pkl"], version=version)

    def changed(self, **fields):
        return [[self.ENTITIES[0][0] | fields], []]

    def test_the_order_of_keys_and_the_last_digits_do_not_count(self):
        rows = [[dict(reversed(self.changed(score=0.500001)[0][0].items()))], []]
        for options in [{}, {"file": "sample-predictions.csv"}, {"converted": {"error": "its types differ"}}]:
            self.assertEqual(self.with_results(self.ENTITIES, rows, **options).description["trained_rows"], 2)

    def test_a_changed_label_number_or_structure_is_refused(self):
        changes = [{"label": "CITY"}, {"id": 2**60 + 1}, {"score": 0.501}, {"score": None}, {"score": [0.5]}, {"a": 1}]
        for rows in [*(self.changed(**one) for one in changes), self.ENTITIES[::-1], [self.ENTITIES[0], None]]:
            with self.assertRaisesRegex(Refused, "'found' differs from the training predictions", msg=rows):
                self.with_results(self.ENTITIES, rows)

    def test_bytes_are_decoded(self):
        self.with_results([b"\xff", None], [{"b64": "/w=="}, None])
        self.assertRaisesRegex(Refused, "differs", self.with_results, [b"\xfe", None], [{"b64": "/w=="}, None])

    def test_a_text_that_looks_like_json_equals_itself(self):
        self.with_results(["a", "[1]"], ["a", "[1]"])

    def test_a_stored_version_with_an_unreadable_table_still_loads(self):
        stored = {"registered": self.with_results(self.ENTITIES, self.ENTITIES).signature()}
        model = self.with_results(self.ENTITIES, self.changed(id=1), converted={"error": "its types differ"}, **stored)
        self.assertIn("not compared with its training, because sample-predictions.jsonl cannot be", model.details)


class UnusedObjects(RunnerTest):
    libraries = Predictions.libraries

    def test_a_transformer_that_is_no_step_is_refused_with_the_complete_steps(self):
        names = preprocessing.LabelEncoder().fit(NAMES)
        model = linear_model.LogisticRegression().fit(SCALER.transform(ROWS), names.transform(NAMES))
        files = {"all.pkl": {"names": names, "model": model, "scaler": SCALER}}
        refusal = self.refusal(files, steps=["all.pkl#model"])
        self.assertIn("no step uses all.pkl#names, all.pkl#scaler", refusal)
        [advised] = shlex.split(re.search("`--steps (.*?)`", refusal)[1])
        self.assertEqual(list(self.load(files, steps=advised.split(",")).predict(ROWS)["label"]), list(LABELS))

    def test_training_predictions_waive_that_and_a_stored_version_has_a_fault(self):
        model = linear_model.Ridge().fit(ROWS, ROWS.age)
        files = {"all.pkl": {"scaler": SCALER, "model": model}, "sample.csv": ROWS}
        table = {"sample-predictions.csv": pd.DataFrame({"prediction": model.predict(ROWS)})}
        pushed = self.load(files | table, steps=["all.pkl#model"])
        self.assertEqual(pushed.faults, "")
        stored = self.load(files, steps=["all.pkl#model"], version={"registered": pushed.signature()})
        self.assertIn("no step uses all.pkl#scaler", stored.faults)

    def test_other_entries_and_the_parts_of_a_step_pass(self):
        saved = {"whole": make_pipeline(SCALER, MODEL), "scaler": SCALER, "other": copy.copy(MODEL), "rows": ROWS}
        model = self.load({"all.pkl": saved}, steps=["all.pkl#whole"])
        self.assertEqual((model.faults, model.details), ("", ""))


class OldLibraries(unittest.TestCase):
    def test_an_unexpected_error_of_the_export_blames_an_old_scikit_learn(self):
        for version, cause in [("1.3.2", ", probably because scikit-learn 1.3.2 is older than 1.4"), ("1.10.0", "")]:
            with mock.patch("sklearn.__version__", version):
                self.assertEqual(export.obstacle_to(lambda: {}[0]), f"exporting it failed with KeyError{cause}")


class Misreads(RunnerTest):
    libraries = (*Predictions.libraries, "sklearn.feature_extraction.text")

    def test_lost_weights_refuse_a_push_unless_code_has_golden_samples(self):
        model = make_pipeline(TfidfVectorizer(), linear_model.LogisticRegression()).fit(TEXTS, NAMES[:60])
        stored = {"registered": self.load({"m.pkl": model}, file="m.pkl").signature()}
        model[0]._tfidf._idf_diag = scipy.sparse.diags(vars(model[0]._tfidf).pop("idf_"), format="csr")
        files = {"m.pkl": saved_by("1.4.2", model)}
        self.assertRegex(self.refusal(files, file="m.pkl"), "weights of its TF-IDF.* pin scikit-learn==1.4.2")
        self.assertIn("weights of its TF-IDF", self.load(files, file="m.pkl", version=stored).faults)
        files["model.py"] = "import joblib\nsample = ['ax']\npredict = joblib.load('m.pkl').predict"
        self.assertRegex(self.refusal(files), "weights of its TF-IDF.* `--golden FILE`")
        self.assertEqual(self.load(files | {"golden/one.json": "{}"}).faults, "")

    def test_a_pipeline_that_only_claims_a_newer_writer_is_accepted(self):
        model = make_pipeline(SCALER, copy.copy(MODEL))
        vars(model[1]).update(a=None, b=False, c="auto", d="warn", e="deprecated", _private=3, fitted_=3)
        # The newer release has removed this parameter.
        del model[1].warm_start
        loaded = self.load({"m.pkl": saved_by("9.1.2", model)}, file="m.pkl")
        self.assertEqual(loaded.description["writers"], f"saved with scikit-learn 9.1, runs on {INSTALLED}")
        self.assertEqual((loaded.faults, loaded.details), ("", ""))
        self.assertIsNone(self.load({"m.pkl": model}, file="m.pkl").description["writers"])

    def test_an_unknown_setting_of_a_newer_writer_is_refused_until_predictions_agree(self):
        model = make_pipeline(copy.copy(SCALER), MODEL)
        model[0].clip = True
        files = {"m.pkl": saved_by("9.1.2", model), "sample.csv": ROWS}
        expected = "setting `clip` of StandardScaler.* pin scikit-learn==9.1.2.* --sample-predictions FILE"
        self.assertRegex(self.refusal(files, file="m.pkl"), expected)
        pushed = self.load(files | {"sample-predictions.csv": pd.DataFrame({"prediction": LABELS})}, file="m.pkl")
        self.assertEqual(pushed.faults, "")
        self.assertRegex(self.load(files, file="m.pkl", version={"registered": pushed.signature()}).faults, expected)
        self.assertEqual(self.load({"m.pkl": saved_by("1.0.2", model)}, file="m.pkl").faults, "")

    @pytest.mark.long
    def test_no_fitted_estimator_of_the_installed_release_has_an_unknown_setting(self):
        self.enterContext(warnings.catch_warnings(action="ignore"))
        rows, found = SCALER.transform(ROWS[:40]).abs(), []
        for _, kind in all_estimators():
            with contextlib.suppress(Exception):
                found.append(kind().fit(rows, np.arange(40) % 2))
        self.assertGreater(len(found), 150)
        parts = encoders.objects_within(found)
        self.assertEqual([name for part in parts for name in misreads.unknown_settings(part)], [])

    def test_a_file_of_a_newer_major_xgboost_is_refused_until_predictions_agree(self):
        booster = xgboost.train({"nthread": 1}, xgboost.DMatrix(ROWS, ROWS.age), 2)
        saved = json.loads(booster.save_raw("json"))
        major = saved["version"][0]

        def load(release, **files):
            files |= {"m.json": json.dumps(saved | {"version": release}, separators=(",", ":")), "sample.csv": ROWS}
            return self.load(files, file="m.json", kind="xgboost")

        self.assertIn(f"saved with XGBoost {major}.99, runs on", load([major, 99, 0]).description["writers"])
        self.assertRaisesRegex(Refused, rf"pin xgboost=={major + 1}\.0\.\* ", load, [major + 1, 0, 0])
        table = pd.DataFrame({"prediction": booster.inplace_predict(ROWS)})
        self.assertEqual(load([major + 1, 0, 0], **{"sample-predictions.csv": table}).faults, "")

    def test_a_logistic_regression_is_refused_if_its_probabilities_have_changed(self):
        binary = linear_model.LogisticRegression().fit(SCALER.transform(ROWS), ROWS.age > 50)
        for fitted, chosen, solver, fault in [
            (MODEL, "ovr", "lbfgs", "one-versus-rest"),
            (MODEL, "auto", "liblinear", "one-versus-rest"),
            (MODEL, "auto", "lbfgs", None),
            (MODEL, "deprecated", "newton-cholesky", None),
            (binary, "multinomial", "lbfgs", "with a softmax"),
            (binary, "auto", "liblinear", None),
        ]:
            model = copy.copy(fitted)
            model.multi_class, model.solver = chosen, solver
            if fault:
                self.assertIn(f"was fitted {fault}", self.refusal({"m.pkl": model}, file="m.pkl"))
            else:
                self.load({"m.pkl": model}, file="m.pkl")

    @pytest.mark.long
    def test_a_calibration_is_refused_if_it_gets_other_scores_across_1_10(self):
        writer = "1.9.1" if misreads.calibrates_probabilities() else "1.10.0"
        for classifier, method, differs in [
            (naive_bayes.GaussianNB(), "sigmoid", True),
            (naive_bayes.GaussianNB(), "isotonic", False),
            (linear_model.LogisticRegression(), "sigmoid", False),
            (linear_model.LogisticRegression(), "isotonic", True),
            (linear_model.RidgeClassifier(), "sigmoid", False),
        ]:
            inner = make_pipeline(preprocessing.StandardScaler(), classifier)
            model = calibration.CalibratedClassifierCV(inner, method=method, cv=2).fit(ROWS, ROWS.age > 50)
            files = {"m.pkl": saved_by(writer, model)}
            if differs:
                self.assertRegex(self.refusal(files, file="m.pkl"), f"its calibration .* pin scikit-learn=={writer}")
            self.load({"m.pkl": model} if differs else files, file="m.pkl")

    @pytest.mark.long
    def test_each_transformer_that_was_fitted_on_a_dense_matrix_gives_its_values_behind_a_sparse_step(self):
        self.enterContext(warnings.catch_warnings(action="ignore"))
        counter, tried = CountVectorizer().fit(TEXTS), 0
        matrix, target = counter.transform(TEXTS).toarray(), np.arange(60) % 2
        for name, kind in all_estimators("transformer"):
            try:
                step = kind().fit(matrix.copy(), target)
                model = linear_model.Ridge().fit(made := step.transform(matrix.copy()), target)
                is_steady = step.n_features_in_ == 8 and np.allclose(
                    model.predict(step.transform(matrix[:1])), model.predict(made)[:1]
                )
            except Exception:  # noqa: BLE001, S112 - it takes other data
                continue
            if is_steady:
                joined = steps.joined(
                    [steps.Step(str(at), one) for at, one in enumerate([counter, step, model])], Version()
                )
                for count in (1, 60):
                    np.testing.assert_allclose(
                        joined.predict(TEXTS[:count]), model.predict(made)[:count], 0, 1e-4, err_msg=name
                    )
                tried += 1
        self.assertGreater(tried, 30)


if __name__ == "__main__":
    unittest.main()
