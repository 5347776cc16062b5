"""The metrics of `starling quality` and SQL's `auc` equal scikit-learn's, and bad label tables give the right result or
a message that names the cause."""

import json
import subprocess
import tempfile
import unittest
import warnings
from datetime import datetime, timedelta
from pathlib import Path

import numpy as np
import onnxruntime
import pandas as pd
import pytest
from skl2onnx import to_onnx
from sklearn import metrics
from sklearn.linear_model import LinearRegression, LogisticRegression
from sklearn.svm import LinearSVC

from node import BINARY, HANG_SECONDS, Node, eventually

pytestmark = pytest.mark.long

ROWS = 600
SPECIES = np.array(["setosa", "versicolor", "virginica"])
RANDOM = np.random.default_rng(61)
FEATURES = RANDOM.normal(size=(ROWS, 3)).round(1).astype(np.float32)
AMOUNTS = FEATURES @ [1.0, -0.7, 0.4] + RANDOM.normal(size=ROWS)
CHURNED = (AMOUNTS > 0.3).astype(int)
KINDS = SPECIES[np.digitize(AMOUNTS, [-0.8, 0.6])]
COUNTRIES = RANDOM.choice(["DE", "FR"], ROWS)
IDS = np.arange(ROWS)


def of_binary(labels, predicted, scores):
    return {
        "auc": metrics.roc_auc_score(labels, scores),
        "averagePrecision": metrics.average_precision_score(labels, scores),
        "accuracy": metrics.accuracy_score(labels, predicted),
        "precision": metrics.precision_score(labels, predicted),
        "recall": metrics.recall_score(labels, predicted),
        "f1": metrics.f1_score(labels, predicted),
        "logLoss": metrics.log_loss(labels, scores),
        "brier": metrics.brier_score_loss(labels, scores),
        "calibration": scores.sum() / labels.sum(),
    }


class QualityMetrics(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        cls.node = Node("--job-places", cls.folder)
        cls.addClassCleanup(cls.node.stop)
        fitted = [LogisticRegression().fit(FEATURES[:rows], CHURNED[:rows]) for rows in (12, 100, ROWS)]
        versions = {"v1": fitted[0], "v2": fitted[1], "v3": fitted[2]}
        cls.deploy("churn", versions, capture={"hash": ["email"]}, shadows=[{"version": "v2", "portion": "100%"}])
        cls.deploy("iris", {"v1": LogisticRegression().fit(FEATURES, KINDS)})
        cls.deploy("price", {"v1": LinearRegression().fit(FEATURES[:20], AMOUNTS[:20])})
        cls.churn = cls.predict("churn")
        (logged,) = json.loads(cls.node.run("query", "SELECT max(time) AS time FROM churn", "-o", "json"))
        cls.logged_at = datetime.fromisoformat(logged["time"])
        cls.scores = cls.churn["probabilities"][:, 1]

    @classmethod
    def deploy(cls, model, estimators, **spec):
        for label, estimator in estimators.items():
            options = {"zipmap": False} if hasattr(estimator, "classes_") else None
            (cls.folder / f"{model}-{label}.onnx").write_bytes(
                to_onnx(estimator, FEATURES[:1], options=options).SerializeToString()
            )
        artifacts = {label: {"artifact": f"{model}-{label}.onnx"} for label in estimators}
        usual = {
            "versions": artifacts,
            "route": {"v1": "100%"},
            "capture": {},
            "passThrough": ["id", "email", "country"],
        }
        cls.apply("Model", model, usual | spec, "--wait")

    @classmethod
    def apply(cls, kind, name, spec, *flags):
        manifest = cls.folder / "manifest.json"
        manifest.write_text(
            json.dumps({"apiVersion": "starling/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
        )
        cls.node.run("apply", "-f", manifest, *flags)

    @classmethod
    def predict(cls, model):
        """Returns each output; scores have exactly the values that are logged."""
        kept = {
            "id": ("INT64", IDS.tolist()),
            "email": ("BYTES", [f"{n}@example.com" for n in IDS]),
            "country": ("BYTES", COUNTRIES.tolist()),
        }
        inputs = [
            {"name": name, "datatype": kind, "shape": [ROWS], "data": data} for name, (kind, data) in kept.items()
        ]
        inputs.append({"name": "X", "datatype": "FP32", "shape": [ROWS, 3], "data": FEATURES.ravel().tolist()})
        status, answer = cls.node.infer(model, {"inputs": inputs})
        assert status == 200, answer
        arrays = {output["name"]: np.reshape(output["data"], output["shape"]) for output in answer["outputs"]}
        return {
            name: array.astype(np.float32).astype(float) if array.dtype == float else array
            for name, array in arrays.items()
        }

    def declare(self, table, model="churn", file="labels.parquet", labels=None, **spec):
        path = self.folder / f"{model}-{file}"
        if table is not None:
            frame = pd.DataFrame(table)
            frame.to_csv(path, index=False) if file.endswith(".csv") else frame.to_parquet(path)
        self.apply(
            "Quality", model, {"labels": {"from": str(path), "column": "truth", "by": "id"} | (labels or {})} | spec
        )

    def report(self, *arguments):
        def by_name(fields):
            return (
                fields | {"metrics": {one["name"]: one for one in fields["metrics"]}} if "metrics" in fields else fields
            )

        return json.loads(self.node.run("quality", *(arguments or ["churn"]), "-o", "json"), object_hook=by_name)

    def refusal(self, *arguments):
        command = [BINARY, "--server", self.node.server, "quality", *(arguments or ["churn"])]
        done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, check=False)
        self.assertNotEqual(done.returncode, 0, done.stdout)
        return done.stderr

    def assert_metrics(self, group, expected):
        for name, value in expected.items():
            found = group["metrics"][name]
            self.assertAlmostEqual(found["value"], value, delta=1e-9, msg=name)
            self.assertTrue(found["low"] <= found["value"] <= found["high"], found)

    def assert_curve(self, curve, labels, scores):
        """Each point is one of scikit-learn's, and the points are spread over the whole curve."""
        false_positive_rates, recalls, thresholds = metrics.roc_curve(labels, scores, drop_intermediate=False)
        precisions = metrics.precision_recall_curve(labels, scores)[0][::-1]
        self.assertTrue(50 < len(curve) <= 100 and curve[-1]["false_positive_rate"] == curve[-1]["recall"] == 1)
        for point in curve:
            at = np.abs(thresholds - point["threshold"]).argmin()
            found = [point[name] for name in ("false_positive_rate", "recall", "precision")]
            np.testing.assert_allclose(found, [false_positive_rates[at], recalls[at], precisions[at]], atol=1e-12)

    def assert_churn(self, group, rows=slice(None)):
        self.assert_metrics(group, of_binary(CHURNED[rows], self.churn["label"][rows], self.scores[rows]))

    def test_a_binary_classifier_in_all_and_by_segment(self):
        labelled = IDS % 4 > 0
        self.declare({"id": IDS[labelled], "truth": CHURNED[labelled]}, segments=["country"])
        report = self.report("churn", "--every", "1d")
        self.assert_churn(report["versions"][0], labelled)
        self.assert_churn(report["periods"][-1], labelled)
        self.assert_metrics(report["versions"][0], {"labelCoverage": 0.75})
        negative, positive = report["versions"][0]["classes"]
        self.assert_curve(positive["curve"], CHURNED[labelled], self.scores[labelled])
        recall = metrics.recall_score(CHURNED[labelled], self.churn["label"][labelled], pos_label=0)
        self.assert_metrics(negative, {"recall": recall})
        self.assertEqual(len(report["segments"]), 2)
        for group in report["segments"]:
            self.assert_churn(group, labelled & (group["segment_value"] == COUNTRIES))

    def test_a_multiclass_classifier_measures_every_prediction_of_a_key(self):
        self.enterContext(warnings.catch_warnings())
        warnings.filterwarnings("ignore", "The y_prob values do not sum to one")  # They were float32.
        self.predict("iris")
        found = self.predict("iris")
        self.declare({"id": IDS, "truth": np.char.upper(KINDS)}, "iris")
        predicted, scores = found["label"], found["probabilities"]
        precision, recall, f1, _ = metrics.precision_recall_fscore_support(KINDS, predicted, average="macro")
        expected = {
            "auc": metrics.roc_auc_score(KINDS, scores, multi_class="ovr"),
            "averagePrecision": metrics.average_precision_score(KINDS, scores),
            "accuracy": metrics.accuracy_score(KINDS, predicted),
            "logLoss": metrics.log_loss(KINDS, scores),
            "brier": metrics.brier_score_loss(KINDS, scores),
        }
        (group,) = self.report("iris")["versions"]
        self.assertEqual(group["measured"], 2 * ROWS)
        self.assert_metrics(group, expected | {"precision": precision, "recall": recall, "f1": f1})
        for place, (name, of_class) in enumerate(zip(SPECIES, group["classes"], strict=True)):
            expected = of_binary(KINDS == name, predicted == name, scores[:, place])
            self.assertEqual((of_class["name"], len(of_class["metrics"])), (name, 5))
            self.assert_metrics(of_class, {metric: expected[metric] for metric in of_class["metrics"]})
            self.assert_curve(of_class["curve"], KINDS == name, scores[:, place])
        self.declare({"id": IDS, "truth": KINDS}, "iris", positive="versicolor")
        against_the_rest = of_binary(KINDS == "versicolor", predicted == "versicolor", scores[:, 1])
        self.assert_metrics(self.report("iris")["versions"][0], against_the_rest)

    def test_a_regression_model_and_a_score_that_is_no_probability(self):
        predicted = self.predict("price")["variable"].ravel()
        self.declare({"id": IDS, "truth": AMOUNTS}, "price")
        expected = {
            "mae": metrics.mean_absolute_error(AMOUNTS, predicted),
            "rmse": metrics.root_mean_squared_error(AMOUNTS, predicted),
            "mape": metrics.mean_absolute_percentage_error(AMOUNTS, predicted),
            "r2": metrics.r2_score(AMOUNTS, predicted),
            "bias": np.mean(predicted - AMOUNTS),
        }
        self.assert_metrics(self.report("price")["versions"][0], expected)
        self.declare({"id": IDS, "truth": np.where(IDS < 7, 0, AMOUNTS)}, "price")
        report = self.report("price")
        mape = metrics.mean_absolute_percentage_error(AMOUNTS[7:], predicted[7:])
        self.assert_metrics(report["versions"][0], {"mape": mape})
        self.assertIn("MAPE leaves out the 7 rows of version v1 whose label is 0.", report["notes"])
        self.declare({"id": IDS, "truth": CHURNED}, "price")
        (group,) = self.report("price")["versions"]
        self.assert_metrics(group, {"auc": metrics.roc_auc_score(CHURNED, predicted)})
        self.assertIn("'variable' is not a probability", group["metrics"]["logLoss"]["unknown"])

    def test_a_single_score_is_turned_around_if_it_stands_for_the_negative_class(self):
        words = np.array(["stays", "leaves"])[CHURNED]
        margin = LinearSVC().fit(FEATURES, words)
        (self.folder / "margin.onnx").write_bytes(to_onnx(margin, FEATURES[:1]).SerializeToString())
        self.deploy("margin", {}, versions={"v1": {"artifact": "margin.onnx"}})
        found = self.predict("margin")
        query = "SELECT id, CASE WHEN churned = 1 THEN 'leaves' ELSE 'stays' END AS truth FROM input"
        self.declare({"id": IDS, "churned": CHURNED}, "margin", labels={"query": query}, positive="leaves")
        expected = {
            "auc": metrics.roc_auc_score(CHURNED, -found["probabilities"][:, -1]),
            "recall": metrics.recall_score(CHURNED, found["label"] == "leaves"),
        }
        self.assert_metrics(self.report("margin")["versions"][0], expected)

    def test_a_shadow_and_a_version_that_never_served_are_compared_on_the_same_rows(self):
        self.declare({"id": IDS, "truth": CHURNED})
        count = "SELECT count(*) AS count FROM shadows"
        eventually(
            "the shadow is logged", lambda: json.loads(self.node.run("query", count, "-o", "json"))[0]["count"] == ROWS
        )
        comparison = self.report("churn", "v2", "v3")["comparison"]
        self.assertEqual(comparison["rows"], ROWS)
        expected = []
        for label in ("v2", "v3"):
            session = onnxruntime.InferenceSession(self.folder / f"churn-{label}.onnx")
            predicted, scores = session.run(None, {"X": FEATURES})
            expected.append(of_binary(CHURNED, predicted, scores[:, 1].astype(float)))
        for name, found in comparison["metrics"].items():
            # The last digits of a float32 depend on the size of the batch.
            self.assertAlmostEqual(
                found["difference"]["value"], expected[1][name] - expected[0][name], delta=1e-6, msg=name
            )
        self.assertEqual(self.report("churn", "v1", "v2")["comparison"]["source"], "served, shadow")
        self.assertEqual(self.report("churn", "v1", "v3")["comparison"]["metrics"]["logLoss"]["better"], "v3")

    def test_a_matrix_and_its_named_columns_are_replayed_in_either_form(self):
        file = self.folder / "churn-v3.onnx"
        for model, served, replayed in [("matrix", [], ["--columns", "a,b,c"]), ("named", ["--columns", "a,b,c"], [])]:
            self.node.serve(model, "v1", file, *served)
            self.node.run("model", "push", model, file, "--label", "v2", *replayed)
            self.apply("Model", model, {"capture": {}, "passThrough": ["id", "email", "country"]})
            self.predict(model)
            self.declare({"id": IDS, "truth": CHURNED}, model)
            comparison = self.report(model, "v1", "v2")["comparison"]
            self.assertEqual((comparison["rows"], comparison["source"]), (ROWS, "served, replay"))
            self.assertAlmostEqual(comparison["metrics"]["logLoss"]["difference"]["value"], 0, delta=1e-6)

    def test_keys_of_another_type_hashed_keys_and_other_spellings_give_the_same_result(self):
        words = np.array(["No", "YES"])[CHURNED]
        for table, settings in [
            ({"id": [f"{n:04}" for n in IDS], "truth": words}, {"file": "labels.csv"}),
            ({"id": np.tile(IDS, 2).astype(float), "truth": np.tile(CHURNED, 2).astype(bool)}, {}),
            ({"email": [f"{n}@example.com" for n in IDS], "truth": CHURNED}, {"labels": {"by": "email"}}),
            ({"id": IDS, "truth": np.array(["stayed", "left"])[CHURNED]}, {"positive": "left"}),
            ({"id": IDS[CHURNED == 1], "truth": 1}, {"missing": 0, "after": "1ms"}),
        ]:
            with self.subTest(settings):
                self.declare(table, **settings)
                self.assert_churn(self.report()["versions"][0])

    def test_the_newest_label_within_the_window_counts(self):
        day = timedelta(days=1)
        outcomes = [(-day, 1 - CHURNED), (day, 1 - CHURNED), (400 * day, CHURNED)]
        table = pd.concat(
            pd.DataFrame({"id": IDS, "truth": truth, "at": self.logged_at + delay}) for delay, truth in outcomes
        )
        self.declare(table, file="labels.csv", labels={"time": "at"})
        self.assert_churn(self.report()["versions"][0])
        on_the_same_day = {"id": IDS, "truth": CHURNED, "at": self.logged_at.date()}
        self.declare(
            pd.concat([table.assign(at=table["at"].dt.date)[: ROWS * 2], pd.DataFrame(on_the_same_day)]),
            labels={"time": "at"},
            after="1ms",
        )
        self.assert_churn(self.report()["versions"][0])
        self.declare(table, labels={"time": "at"}, after="1ms")
        self.assertIn("none whose time is after the prediction and within `after`", " ".join(self.report()["notes"]))

    def test_labels_for_the_rows_of_a_request_come_from_feedback_or_from_a_table(self):
        (logged,) = json.loads(self.node.run("query", "SELECT DISTINCT decision FROM churn", "-o", "json"))
        table = pd.DataFrame({"decision": logged["decision"], "row": IDS, "truth": CHURNED})
        self.declare(table, labels={"by": "decision"}, threshold=0.3)
        self.assert_metrics(self.report()["versions"][0], of_binary(CHURNED, self.scores >= 0.3, self.scores))
        table.rename(columns={"truth": "value"})[:400].to_csv(self.folder / "feedback.csv", index=False)
        self.node.run("feedback", "import", self.folder / "feedback.csv", "--label-only")
        self.apply("Quality", "churn", {"labels": "feedback"})
        self.assert_churn(self.report()["versions"][0], slice(400))

    def test_labels_that_cannot_be_used_are_explained(self):
        self.declare({"id": np.append(IDS, 0), "truth": np.append(CHURNED, 1 - CHURNED[0])})
        report = self.report()
        self.assert_churn(report["versions"][0], slice(1, None))
        self.assertIn("duplicate keys with different labels", " ".join(report["notes"]))
        self.declare({"id": [f"c-{n}" for n in IDS], "truth": CHURNED})
        report = self.report()
        self.assertIn("has the key as strings, and the inference log as numbers", " ".join(report["notes"]))
        self.assertEqual(report["versions"][0]["metrics"]["auc"]["unknown"], "no prediction has a label")
        self.declare({"id": IDS, "truth": 0})
        auc = self.report()["versions"][0]["metrics"]["auc"]
        self.assertEqual((auc.get("value"), auc["unknown"]), (None, "only one class: all 600 labels are '0'"))
        (self.folder / "churn-link.parquet").symlink_to(BINARY)
        for table, settings, cause in [
            (None, {"file": "nothing.parquet"}, "the labels cannot be read"),
            (None, {"file": "link.parquet"}, "outside the locations that jobs may use"),
            (
                {"id": IDS, "outcome": CHURNED},
                {},
                "labels.column: the label table has no column 'truth'; it has id, outcome",
            ),
            (
                {"id": IDS, "truth": CHURNED + 1},
                {},
                "the labels are '1', '2', but the model's classes are '0', '1'; set `positive`",
            ),
            (
                {"account": IDS, "truth": CHURNED},
                {"labels": {"by": "account", "loggedAs": "parameters.account"}},
                "the inference log has no field 'parameters.account'",
            ),
        ]:
            with self.subTest(cause):
                self.declare(table, **settings)
                self.assertIn(cause, self.refusal())

    def test_sql_has_the_same_auc(self):
        sql = "SELECT kept.country AS country, auc(outputs.probabilities[2], kept.id % 3 = 0) AS auc, auc(1, true) AS unknown FROM churn GROUP BY 1"
        found = json.loads(self.node.run("query", sql, "-o", "json"))
        self.assertEqual(len(found), 2)
        for group in found:
            rows = group["country"] == COUNTRIES
            self.assertAlmostEqual(
                group["auc"], metrics.roc_auc_score(IDS[rows] % 3 == 0, self.scores[rows]), delta=1e-9
            )
            self.assertIsNone(group.get("unknown"))
        for call, cause in [
            ("auc(outputs.probabilities, true)", "choose one from a list"),
            ("auc(0.5, kept.country)", "compare other labels"),
        ]:
            with self.assertRaisesRegex(AssertionError, cause):
                self.node.run("query", f"SELECT {call} FROM churn")


if __name__ == "__main__":
    unittest.main()
