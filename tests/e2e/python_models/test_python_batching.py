"""No caller gets the data or the predictions of another, and a caller's mistake is not an error of the model."""

import csv
import functools
import importlib
import json
import os
import re
import subprocess
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import joblib
import mlflow.pyfunc
import mlflow.sklearn
import numpy as np
import pandas as pd
import pytest
import tritonclient.grpc as triton
import xgboost
from skl2onnx import to_onnx
from sklearn import ensemble, preprocessing
from sklearn.calibration import CalibratedClassifierCV
from sklearn.compose import TransformedTargetRegressor, make_column_selector, make_column_transformer
from sklearn.decomposition import NMF, PCA
from sklearn.dummy import DummyClassifier
from sklearn.feature_selection import SelectKBest
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LinearRegression, LogisticRegression, Ridge
from sklearn.model_selection import GridSearchCV
from sklearn.neighbors import KNeighborsClassifier
from sklearn.pipeline import make_pipeline, make_union
from sklearn.preprocessing import FunctionTransformer, OneHotEncoder, StandardScaler
from sklearn.svm import SVC

from node import BINARY, FETCHED_RUNTIME, HANG_SECONDS, Node, eventually

importlib.import_module("runner_package")
INDEPENDENCE = importlib.import_module("starling_runner.loaders.independence")
PAY = """
import pandas as pd
sample = pd.DataFrame({"hours": [1.0, 2.0], "wage": [10.0, 20.0]})
def predict(rows):
    return {"pay": rows.hours * rows.wage}
"""
# Like Prophet, it sorts its rows. Without probes, a sample of one row cannot show that.
SORTS = """
import time
sample = {"day": [1]}
health_probes = False
def predict(rows):
    time.sleep(0.005)
    return {"sales": sorted(100 * day for day in rows["day"])}
"""
# Tells the size of its call, except for the rows of the sample.
COUNTS = """
sample = {"day": [0, 0]}
def predict(rows):
    return {"rows": [len(rows["day"]) if day else 0 for day in rows["day"]]}
"""
DAYS = [28, 3, 21, 9, 17, 1, 25, 12]


def setUpModule():
    global folder, node, customers, churned
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-batching-")))
    numbers = np.random.default_rng(7)
    customers = pd.DataFrame(
        {
            "income": numbers.uniform(1, 5, 60),
            "region": numbers.choice([10, 20, 30], 60),
            "plan": numbers.choice(["free", "pro"], 60),
        }
    )
    churned = (customers.income > 3).astype(int)
    (folder / "days.csv").write_text("day\n" + "".join(f"{day}\n" for day in DAYS))
    # The packages of the tests are there.
    unittest.enterModuleContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"))
    node = Node("--job-places", folder)
    unittest.addModuleCleanup(node.stop)


def starling(*arguments, text=""):
    """What a command prints to standard output and to standard error."""
    command = [BINARY, "--server", node.grpc, *arguments]
    environment = {"ORT_DYLIB_PATH": str(FETCHED_RUNTIME), **os.environ}
    done = subprocess.run(
        command, input=text, capture_output=True, text=True, timeout=HANG_SECONDS, env=environment, check=False
    )
    if done.returncode != 0:
        raise AssertionError(done.stderr)
    return done.stdout, " ".join(done.stderr.split())


def written(name, code):
    (folder / name).mkdir()
    (folder / name / "model.py").write_text(code)
    return folder / name


def scored(column, model, *options):
    table, _ = starling("run", model, "--from", folder / "days.csv", "--to", "-", *options)
    return [int(row[column]) for row in csv.DictReader(table.splitlines())]


def streamed(column, model, *options, days=DAYS):
    lines = "".join(json.dumps({"day": day}) + "\n" for day in days)
    answers, _ = starling("run", model, "--from", "-", "--to", "-", "--format", "ndjson", *options, text=lines)
    return [json.loads(line)[column] for line in answers.splitlines()]


def tensor(name, datatype, values, *axes):
    return {"name": name, "datatype": datatype, "shape": [len(values), *axes], "data": values}


def is_batched(model):
    _, _, config = node.ask("GET", f"/v2/models/{model}/config")
    return "dynamic_batching" in json.loads(config)


def encoded(estimator):
    columns = make_column_transformer((OneHotEncoder(), ["region", "plan"]), remainder="passthrough")
    return make_pipeline(columns, estimator).fit(customers, churned)


class Lengths(unittest.TestCase):
    def assert_invalid_over_grpc(self, model, inputs, reason):
        client = self.enterContext(triton.InferenceServerClient(node.grpc))
        with self.assertRaisesRegex(triton.InferenceServerException, f"INVALID_ARGUMENT.*{reason}"):
            client.infer(model, inputs)

    def assert_counted_as_wrong_input(self, model, requests):
        def counts():
            head, row = (re.split(r"\s{2,}", line) for line in node.run("get", "routes", model).splitlines()[:2])
            row = dict(zip(head, row, strict=False))
            counted = int(row["ERRORS"]), int(row["WRONG INPUT"])
            return counted if sum(counted) >= requests else None

        self.assertEqual(eventually("the requests are counted", counts), (0, requests))

    @pytest.mark.long
    def test_a_job_runs_a_model_whose_sample_is_a_table(self):
        days = pd.read_csv(folder / "days.csv")
        days.to_parquet(folder / "sample.parquet")
        joblib.dump(LinearRegression().fit(days, 2 * days["day"]), folder / "sampled.joblib")
        node.run(
            "model",
            "push",
            "sampled",
            folder / "sampled.joblib",
            "--sample",
            folder / "sample.parquet",
            "--engine",
            "python",
        )
        starling("run", "sampled", "--from", folder / "days.csv", "--to", f"{folder}/twice/", "--on-cluster")
        np.testing.assert_allclose(pd.read_parquet(folder / "twice")["output"], 2 * days["day"])

    def test_a_short_column_is_refused_and_not_filled_from_an_earlier_request(self):
        node.serve("pay", "v1", written("pay", PAY))
        hours = tensor("hours", "FP64", [1, 1, 1])
        status, answer = node.infer("pay", {"inputs": [hours, tensor("wage", "FP64", [71, 72, 73])]})
        self.assertEqual((status, answer["outputs"][0]["data"]), (200, [71, 72, 73]))
        single = node.infer("pay", {"inputs": [hours, tensor("wage", "FP64", [5])]})[1]
        self.assertEqual(single["outputs"][0]["data"], [5, 5, 5])
        for wages in ([5, 5], [], [5, 5, 5, 5]):
            status, answer = node.infer("pay", {"inputs": [hours, tensor("wage", "FP64", wages)]})
            self.assertEqual(status, 400, answer)
            self.assertIn(f"same number of rows, but 'hours' has 3 and 'wage' has {len(wages)}", answer["error"])

        inputs = [triton.InferInput("hours", [3], "FP64"), triton.InferInput("wage", [2], "FP64")]
        for column in inputs:
            column.set_data_from_numpy(np.ones(column.shape()))
        self.assert_invalid_over_grpc("pay", inputs, "same number of rows")
        self.assert_counted_as_wrong_input("pay", 4)

    def test_bytes_that_are_no_text_are_the_mistake_of_the_caller(self):
        node.serve("words", "v1", written("words", "sample = ['a']\npredict = list\n"))
        text = triton.InferInput("input", [1], "BYTES")
        text.set_data_from_numpy(np.array([b"\xff"], object))
        self.assert_invalid_over_grpc("words", [text], "not UTF-8")
        self.assert_counted_as_wrong_input("words", 1)

    @pytest.mark.long
    def test_an_exported_pipeline_is_batched_and_uneven_inputs_are_not_its_errors(self):
        exported = to_onnx(encoded(LogisticRegression()), customers.head(1).astype({"income": "float32"}))
        (folder / "encoded.onnx").write_bytes(exported.SerializeToString())
        _, said = starling("model", "push", "exported", folder / "encoded.onnx")
        self.assertNotIn("warning", said)
        self.assertTrue(is_batched("exported"))
        inputs = [
            tensor("income", "FP32", [1.5, 2.5, 3.5], 1),
            tensor("region", "INT64", [10, 10], 1),
            tensor("plan", "BYTES", ["pro", "pro"], 1),
        ]
        status, answer = node.infer("exported", {"inputs": inputs})
        self.assertEqual(status, 400, answer)
        self.assertIn("axis 0 is 3 in 'income' and 2 in 'region'", answer["error"])
        self.assert_counted_as_wrong_input("exported", 1)


class Batching(unittest.TestCase):
    def test_code_that_sorts_its_rows_gives_everybody_their_own_answer(self):
        model, expected = written("sales", SORTS), [100 * day for day in DAYS]
        _, pushed = starling("model", "push", "sales", model)
        self.assertIn("note: for more speed, set `stateless = True` and `independent_rows = True` in model.py", pushed)
        described = " ".join(node.run("describe", "model", "sales").split())
        self.assertRegex(described, "not batched.*independent_rows = True.*--max-batch")
        self.assertFalse(is_batched("sales"))

        def ask(day):
            _, answer = node.infer("sales", {"inputs": [tensor("day", "INT64", [day])]})
            return answer["outputs"][0]["data"][0]

        with ThreadPoolExecutor(len(DAYS)) as callers:
            self.assertEqual(list(callers.map(ask, DAYS * 3)), expected * 3)
        self.assertEqual(scored("sales", model), expected)
        self.assertEqual(streamed("sales", model), expected)
        self.assertEqual(streamed("sales", "sales"), expected)

    def test_rows_of_a_table_share_a_call_as_far_as_it_is_declared(self):
        model, flagged = written("counts", COUNTS), written("flagged", COUNTS + "independent_rows = True\n")
        self.assertEqual(scored("rows", model), [1] * 8)
        self.assertEqual(scored("rows", model, "--max-batch", "3"), [3] * 6 + [2] * 2)
        self.assertEqual(scored("rows", flagged), [8] * 8)
        self.assertEqual(scored("rows", flagged, "--max-batch", "1"), [1] * 8)
        self.assertLessEqual(max(streamed("rows", model, "--max-batch", "2")), 2)

    def test_a_request_is_one_call_if_calls_are_expensive_and_no_batch_size_is_stated(self):
        slow = COUNTS.replace("    return", "    time.sleep(0.02)\n    return")
        model = written("expensive", f"import time\nindependent_rows = True\n{slow}")

        def calls(rows):
            _, answer = node.infer("expensive", {"inputs": [tensor("day", "INT64", [1] * rows)]})
            return set(answer["outputs"][0]["data"])

        node.serve("expensive", "v1", model)
        # On a busy machine, the first requests correct the measurement.
        eventually("the request runs whole", lambda: calls(100) == {100})
        node.serve("expensive", "v2", model, "--max-batch", "40")
        eventually("the stated size holds", lambda: calls(100) == {40, 20})

    @pytest.mark.long
    def test_jobs_go_by_the_settings_of_their_version(self):
        model = written("nightly", COUNTS)
        for label, settings, rows in (("v1", [], 1), ("v2", ["--max-batch", "4"], 4)):
            with self.subTest(label):
                node.serve("nightly", label, model, *settings)
                self.assertEqual(scored("rows", "nightly", "--trust-code"), [rows] * 8)
                scores = folder / f"scores-{label}"
                starling("run", "nightly", "--from", folder / "days.csv", "--to", f"{scores}/", "--on-cluster")
                self.assertEqual(list(pd.read_parquet(scores).rows), [rows] * 8)

    def test_a_plain_pipeline_is_batched_without_a_warning(self):
        joblib.dump(encoded(LogisticRegression()), folder / "plain.joblib")
        customers.head(5).to_csv(folder / "sample.csv", index=False)
        options = ["--sample", folder / "sample.csv", "--engine", "python"]
        _, said = starling("model", "push", "plain", folder / "plain.joblib", *options)
        self.assertNotIn("warning", said)
        self.assertTrue(is_batched("plain"))


class OwnScaler(StandardScaler):
    pass


def centered(rows):
    return rows - rows.mean(axis=0)


@pytest.mark.long
class KnownClasses(unittest.TestCase):
    def doubt(self, *steps):
        return INDEPENDENCE.doubt_about(make_pipeline(*steps).fit(customers[["income", "region"]], churned))

    def test_the_usual_estimators_treat_rows_independently(self):
        linear, forest = LogisticRegression(), ensemble.RandomForestClassifier(2)
        by_type = make_column_transformer((StandardScaler(), make_column_selector(dtype_include=np.number)))
        for steps in [
            (by_type, SimpleImputer(), SelectKBest(k=1), linear),
            (make_union(PCA(1), preprocessing.SplineTransformer(), FunctionTransformer(np.log1p)), SVC()),
            (ensemble.StackingClassifier([("forest", forest), ("near", KNeighborsClassifier())], cv=2),),
            (ensemble.GradientBoostingClassifier(n_estimators=2),),
            (ensemble.HistGradientBoostingClassifier(max_iter=2, categorical_features=[1]),),
            (CalibratedClassifierCV(linear, method="isotonic", cv=2),),
            (GridSearchCV(linear, {"C": [1, 2]}, scoring="roc_auc", cv=2),),
            (TransformedTargetRegressor(Ridge(), func=np.log1p, inverse_func=np.expm1),),
            (xgboost.XGBClassifier(n_estimators=2),),
        ]:
            with self.subTest(steps[-1]):
                self.assertIsNone(self.doubt(*steps))

    def test_anything_else_is_named_wherever_it_is_hidden(self):
        linear = LogisticRegression()
        inner = make_pipeline(FunctionTransformer(centered), linear)
        for steps, name in [
            ((FunctionTransformer(centered), linear), "centered"),
            ((FunctionTransformer(functools.partial(centered)), linear), "centered"),
            ((FunctionTransformer(preprocessing.scale), linear), "scale"),
            ((make_column_transformer((OwnScaler(), [0])), linear), "OwnScaler"),
            ((ensemble.VotingClassifier([("inner", inner)]),), "centered"),
            ((CalibratedClassifierCV(inner, cv=2),), "centered"),
            ((GridSearchCV(make_pipeline(PCA(), linear), {"pca": [OwnScaler()]}, cv=2),), "OwnScaler"),
            ((SVC(kernel=lambda one, other: np.dot(one, other.T)),), "<lambda>"),
            ((NMF(1), linear), "NMF"),
            ((DummyClassifier(strategy="uniform"),), "DummyClassifier"),
        ]:
            with self.subTest(steps[0]):
                self.assertIn(name, self.doubt(*steps) or "no doubt")

    def test_mlflow_is_trusted_as_far_as_the_estimator_in_it(self):
        def doubt(name, estimator, **options):
            options.update(pip_requirements=[], serialization_format="pickle")
            mlflow.sklearn.save_model(estimator, folder / name, **options)
            return INDEPENDENCE.doubt_about_mlflow(mlflow.pyfunc.load_model(str(folder / name)))

        self.assertIsNone(doubt("logged", encoded(LogisticRegression())))
        self.assertIn("DummyClassifier", doubt("random", encoded(DummyClassifier(strategy="uniform"))))
        self.assertIn("score", doubt("scores", encoded(LogisticRegression()), pyfunc_predict_fn="score"))


if __name__ == "__main__":
    unittest.main()
