"""`starling ci`: a model is judged before it is pushed, alone and beside the version that answers now."""

import json
import os
import subprocess
import tempfile
import unittest
from pathlib import Path

import joblib
import numpy as np
import pandas as pd
import pytest
import yaml
from skl2onnx import to_onnx
from sklearn import metrics
from sklearn.ensemble import IsolationForest, RandomForestClassifier
from sklearn.linear_model import LinearRegression, LogisticRegression
from sklearn.multiclass import OneVsRestClassifier
from sklearn.svm import LinearSVC

import onnx_file
import warm_python
from node import BINARY, FETCHED_RUNTIME, HANG_SECONDS, MODELS, ROOT, Node
from recorded_server import RecordedServer, recorded

IMAGES = np.fromfile(MODELS / "held_back.bin", dtype=np.uint8).reshape(-1, 65)[:, :64].astype(np.float32)
# The model gives the second class probabilities of 0.12, 0.89, 0.99, 1.00, 0.72 and 0.03: one row is taken for the wrong class.
HOLDOUT = "x1,x2,x3,label\n1,1,1,0\n-1,-1,-1,1\n2,0,0,1\n0,-2,0,1\n0,0,0.5,0\n-1,0,0,0\n"
DIGITS = f"""
apiVersion: starling/v1
kind: Model
metadata: {{ name: digits }}
spec: {{ versions: {{ v2: {{ artifact: {MODELS}/digits-v2.onnx }} }}, route: {{ v2: 100% }}, capture: {{}} }}
"""


def sample(label):
    """Says which class the third row of the table has."""
    request = {"name": "X", "datatype": "FP32", "shape": [1, 3], "data": [2, 0, 0]}
    response = {"name": "label", "datatype": "INT64", "shape": [1], "data": [label]}
    return json.dumps({"request": {"inputs": [request]}, "response": {"outputs": [response]}})


def setUpModule():
    global folder
    temporary = tempfile.TemporaryDirectory(prefix="starling-ci-")
    unittest.addModuleCleanup(temporary.cleanup)
    folder = Path(temporary.name)
    (folder / "churn.onnx").write_bytes(next(one[2] for path, one in recorded("mlflow.json").items() if path.endswith("model.onnx")))
    (folder / "holdout.csv").write_text(HOLDOUT)
    (folder / "numbered.csv").write_text("".join(f"{number or 'id'},{line}\n" for number, line in enumerate(HOLDOUT.splitlines())))
    (folder / "right.json").write_text(sample(1))
    (folder / "wrong.json").write_text(sample(0))


def ci(*arguments, **variables):
    """The exit code, the checks by name, and all of the answer."""
    command = [BINARY, *map(str, ("ci", *arguments, "-o", "json"))]
    environment = {"ORT_DYLIB_PATH": str(FETCHED_RUNTIME), **os.environ, **variables}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=HANG_SECONDS)
    report = json.loads(done.stdout or "{}")
    return done.returncode, {check["name"]: check for check in report.get("checks", [])}, report | {"stderr": done.stderr}


class Alone(unittest.TestCase):
    def test_a_good_model_passes_and_github_gets_a_table_and_the_digest(self):
        files = {"GITHUB_STEP_SUMMARY": str(folder / "summary"), "GITHUB_OUTPUT": str(folder / "output")}
        limits = ["--max-latency", "60s", "--labels", "holdout.csv", "--min", "auc=0.9", "--min", "accuracy=0.8"]
        code, checks, report = ci("churn.onnx", "--golden", "right.json", *limits, **files)
        self.assertEqual(code, 0, report)
        self.assertEqual({name: check["passed"] for name, check in checks.items()}, dict.fromkeys(["model", "latency", "auc", "accuracy"], True))
        self.assertEqual((checks["auc"]["value"], checks["accuracy"]["found"]), (1.0, "0.8333"))
        self.assertEqual((folder / "output").read_text(), f"digest={report['digest']}\n")
        self.assertIn("| accuracy | passed | 0.8333 | at least 0.8 | on 6 rows |", (folder / "summary").read_text())

    def test_what_fails_is_told_with_one_exit_code(self):
        for arguments, name, words in [
            (["--golden", "wrong.json"], "model", "golden sample 'wrong.json' is not reproduced"),
            (["--max-latency", "1us"], "latency", "p99 latency of single rows"),
            (["--labels", "holdout.csv", "--min", "accuracy=0.9"], "accuracy", "on 6 rows"),
            (["--labels", "holdout.csv", "--max", "rmse=0.1"], "rmse", "on 6 rows"),
        ]:
            with self.subTest(arguments):
                code, checks, report = ci("churn.onnx", *arguments)
                self.assertEqual((code, checks[name]["passed"]), (1, False), report)
                self.assertIn(words, checks[name]["says"])

    def test_columns_feed_the_inputs_that_they_are_mapped_to(self):
        code, checks, report = ci("churn.onnx", "--labels", "numbered.csv", "--map", "x1,x2,x3=X", "--min", "auc=0.9")
        self.assertEqual((code, checks.get("auc", {}).get("value")), (0, 1.0), report)

    def test_the_latency_check_fails_at_a_row_that_raises_unless_it_is_declined(self):
        (folder / "raises").mkdir()
        code = 'sample = {"x": [1.5]}\ndef predict(rows):\n    if 3 in rows["x"]:\n        raise RuntimeError("broken")\n    return rows["x"]\n'
        (folder / "raises/model.py").write_text(code)
        (folder / "raises.csv").write_text("x\n1.5\n3\n")
        _, checks, report = ci("raises", "--requests", "raises.csv", "--max-latency", "60s")
        self.assertFalse(checks["latency"]["passed"], report)
        self.assertIn("a row of --requests: RuntimeError: broken", checks["latency"]["says"])
        # The row also runs to classify its error, and to check the outputs.
        self.assertIn(report["stderr"].count("Traceback"), (1, 2, 3), report)
        declining = code.replace("RuntimeError", "Declined") + "class Declined(Exception):\n    status_code = 422\n"
        (folder / "raises/model.py").write_text(declining)
        status, _, report = ci("raises", "--requests", "raises.csv", "--max-latency", "60s")
        self.assertEqual(status, 0, report)

    def test_outputs_that_are_not_finite_fail_with_labels_with_requests_and_without_rows(self):
        # The logarithm of a negative number is NaN. The made-up row is 0.5, for which Acosh is NaN.
        (folder / "log.onnx").write_bytes(onnx_file.identity([("x", "score", "FP32", [-1, 1])], "Log"))
        (folder / "acosh.onnx").write_bytes(onnx_file.identity([("x", "score", "FP32", [-1, 1])], "Acosh"))
        (folder / "rare.csv").write_text("x,label\n" + "-1.5,0\n" * 19 + "2.5,1\n")
        for arguments, failed in [
            (["log.onnx", "--labels", "rare.csv", "--min", "accuracy=0.9"], ["accuracy", "outputs"]),
            (["log.onnx", "--requests", "rare.csv", "--max-latency", "60s"], ["outputs"]),
            (["acosh.onnx"], ["outputs"]),
        ]:
            with self.subTest(arguments):
                code, checks, report = ci(*arguments)
                self.assertEqual((code, [name for name in checks if not checks[name]["passed"]]), (1, failed), report)
                self.assertIn("'score' is NaN or infinite", checks["outputs"]["says"])

    def test_a_score_that_is_no_probability_is_named_and_a_kept_column_is_no_output(self):
        (folder / "margin.onnx").write_bytes(onnx_file.identity([("x", "margin", "FP32", [-1, 1])]))
        (folder / "margins.csv").write_text("id,weight,x,label\n7,0.9,-2.5,0\n8,0.1,0.25,1\n")
        code, checks, report = ci("margin.onnx", "--labels", "margins.csv", "--keep", "id,weight", "--min", "accuracy=1", "--min", "auc=1")
        self.assertEqual(code, 0, report)
        self.assertIn("'margin' is not a probability (its values are from -2.500 to 0.250)", checks["accuracy"]["says"])

    def test_a_model_comes_from_the_same_sources_as_for_a_push(self):
        server = RecordedServer({"/churn.onnx": (200, "application/octet-stream", (folder / "churn.onnx").read_bytes())})
        self.addCleanup(server.stop)
        digest = ci("churn.onnx")[2]["digest"]
        for arguments in [f"{server.url}/churn.onnx"], ["--from", f"{server.url}/churn.onnx"]:
            code, _, report = ci(*arguments)
            self.assertEqual((code, report.get("digest")), (0, digest), report)

    def test_a_mistake_in_the_command_is_no_verdict(self):
        for arguments, words in [
            (["none.onnx"], "none.onnx does not exist"),
            (["churn.onnx", "--golden", "none.json"], "none.json does not exist"),
            (["churn.onnx", "--labels", "holdout.csv"], "--labels needs a limit"),
            (["churn.onnx", "--labels", "holdout.csv", "--label-column", "truth", "--min", "auc=1"], "--label-column names the column"),
            (["churn.onnx", "--requests", "holdout.csv"], "--requests are rows for --against churn or --max-latency"),
        ]:
            code, _, report = ci(*arguments)
            self.assertEqual(code, 2, report)
            self.assertIn(words, report["stderr"])

    def test_the_action_says_what_it_was_given(self):
        action = yaml.safe_load((ROOT / "deploy/github/action.yml").read_text())
        step = next(step for step in action["runs"]["steps"] if step.get("id") == "judge")
        given = {"model": str(folder / "churn.onnx"), "labels": str(folder / "holdout.csv"), "min": "auc=0.9 accuracy=0.8"}
        inputs = {name: str(one.get("default", "")) for name, one in action["inputs"].items()} | given
        variables = {name: inputs[value[len("${{ inputs."):-len(" }}")]] for name, value in step["env"].items()}
        (folder / "starling/bin").mkdir(parents=True)
        (folder / "starling/bin/starling").symlink_to(BINARY)
        files = {"RUNNER_TEMP": str(folder), "GITHUB_OUTPUT": str(folder / "step")}
        environment = {"ORT_DYLIB_PATH": str(FETCHED_RUNTIME), **os.environ, **variables, **files}
        done = subprocess.run(["bash", "-e", "-c", step["run"]], env=environment, capture_output=True, text=True, timeout=HANG_SECONDS)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertRegex(done.stdout, r"(?m)^accuracy +passed +0\.8333 +at least 0\.8$")
        self.assertRegex((folder / "step").read_text(), "^digest=[0-9a-f]{64}\n$")


class EqualToScikitLearn(unittest.TestCase):
    RANDOM = np.random.default_rng(5)
    FEATURES = RANDOM.normal(size=(200, 2)).astype(np.float32)
    AMOUNTS = FEATURES @ [1.0, -0.5] + RANDOM.normal(size=200)

    def assert_metrics(self, model, labels, minimums, maximums, *flags):
        (folder / "fitted.onnx").write_bytes(model.SerializeToString())
        pd.DataFrame(self.FEATURES, columns=["x1", "x2"]).assign(label=labels).to_csv(folder / "fitted.csv", index=False)
        limits = [f"--min={name}={value - 0.01}" for name, value in minimums.items()]
        limits += [f"--max={name}={value + 0.01}" for name, value in maximums.items()]
        code, checks, report = ci("fitted.onnx", "--labels", "fitted.csv", *limits, *flags)
        self.assertEqual(code, 0, report)
        for name, value in (minimums | maximums).items():
            self.assertAlmostEqual(checks[name]["value"], value, delta=1e-5, msg=name)

    def test_classifiers_with_and_without_their_class_output(self):
        for classes in [0, 1], [2, 5], ["stays", "leaves"], [0, 1, 2], [1, 2, 3], ["low", "medium", "high"]:
            labels = np.array(classes)[np.digitize(self.AMOUNTS, [-0.5, 0.8][: len(classes) - 1])]
            fitted = LogisticRegression().fit(self.FEATURES, labels)
            scores = fitted.predict_proba(self.FEATURES)
            truth = np.searchsorted(fitted.classes_, labels)
            predicted = scores.argmax(axis=1)
            average = "binary" if len(classes) == 2 else "macro"
            if average == "binary":
                scores = scores[:, 1]
            minimums = {
                "auc": metrics.roc_auc_score(truth, scores, multi_class="ovr"),
                "averagePrecision": metrics.average_precision_score(truth, scores),
                "accuracy": metrics.accuracy_score(truth, predicted),
                "precision": metrics.precision_score(truth, predicted, average=average),
                "recall": metrics.recall_score(truth, predicted, average=average),
                "f1": metrics.f1_score(truth, predicted, average=average),
            }
            maximums = {"logLoss": metrics.log_loss(truth, scores), "brier": metrics.brier_score_loss(truth, scores)}
            model = to_onnx(fitted, self.FEATURES[:1], options={"zipmap": False})
            positive = ["--positive", "stays"] if "stays" in classes else []
            for flags in [], ["--score", "probabilities"]:
                with self.subTest(classes=classes, flags=flags):
                    self.assert_metrics(model, labels, minimums, maximums, *positive, *flags)

    def check_saved(self, fitted, labels, *flags):
        joblib.dump(fitted, folder / "fitted.joblib")
        pd.DataFrame(self.FEATURES, columns=["x1", "x2"]).assign(label=labels).to_csv(folder / "fitted.csv", index=False)
        return ci("fitted.joblib", "--labels", "fitted.csv", "--min", "auc=0", "--min", "recall=0", *flags, STARLING_PYTHON_ENV="PYTHONPATH")

    @pytest.mark.long
    def test_one_target_of_a_multilabel_model(self):
        self.enterContext(warm_python.as_default("pandas", "sklearn.ensemble"))
        tags = np.column_stack([self.AMOUNTS > 0, self.AMOUNTS < -0.5, self.AMOUNTS > 1]).astype(int)
        forest = RandomForestClassifier(5, max_depth=3, random_state=0).fit(self.FEATURES, tags)
        linear = OneVsRestClassifier(LogisticRegression()).fit(self.FEATURES, tags)
        for fitted, target, scores in [
            (forest, 1, forest.predict_proba(self.FEATURES)[1][:, 1]),
            (linear, 2, linear.predict_proba(self.FEATURES)[:, 2]),
        ]:
            truth = tags[:, target]
            code, checks, report = self.check_saved(fitted, truth, "--score", f"probabilities[{target + 1}]")
            self.assertEqual(code, 0, report)
            self.assertAlmostEqual(checks["auc"]["value"], metrics.roc_auc_score(truth, scores))
            self.assertAlmostEqual(checks["recall"]["value"], metrics.recall_score(truth, fitted.predict(self.FEATURES)[:, target]))
        for flags in [], ["--score", "probabilities[4]"]:
            code, _, report = self.check_saved(linear, truth, *flags)
            self.assertNotEqual(code, 0)
            self.assertIn("--score 'probabilities[N]', from 1 to 3", " ".join(report["stderr"].split()))

    @pytest.mark.long
    def test_an_anomaly_detector(self):
        self.enterContext(warm_python.as_default("pandas", "sklearn.ensemble"))
        forest = IsolationForest(n_estimators=10, contamination=0.2, random_state=0).fit(self.FEATURES)
        truth = (abs(self.AMOUNTS) > 2).astype(int)
        recall = metrics.recall_score(truth, forest.predict(self.FEATURES) == -1)
        _, checks, _ = self.check_saved(forest, truth)
        self.assertAlmostEqual(checks["recall"]["value"], recall)

        advice = checks["auc"]["says"].partition(" with ")[2].split()
        code, checks, report = self.check_saved(forest, 1 - 2 * truth, *advice)
        self.assertEqual(code, 0, report)
        self.assertAlmostEqual(checks["recall"]["value"], recall)
        self.assertAlmostEqual(checks["auc"]["value"], metrics.roc_auc_score(truth, -forest.decision_function(self.FEATURES)))

        _, checks, _ = self.check_saved(LinearSVC().fit(self.FEATURES, np.where(self.AMOUNTS > 0, 1, -1)), truth)
        self.assertIn("predicts -1 and 1, but a label is 0", checks["recall"]["says"])

    def test_a_regression_model(self):
        fitted = LinearRegression().fit(self.FEATURES, self.AMOUNTS)
        pair = self.AMOUNTS, fitted.predict(self.FEATURES)
        maximums = {
            "mae": metrics.mean_absolute_error(*pair),
            "rmse": metrics.root_mean_squared_error(*pair),
            "mape": metrics.mean_absolute_percentage_error(*pair),
        }
        self.assert_metrics(to_onnx(fitted, self.FEATURES[:1]), self.AMOUNTS, {"r2": metrics.r2_score(*pair)}, maximums)


class BesideACluster(unittest.TestCase):
    def test_both_versions_are_asked_what_was_really_asked(self):
        node = Node("--record-interval", "1h")
        self.addCleanup(node.stop)
        (folder / "digits.yaml").write_text(DIGITS)
        node.run("apply", "-f", folder / "digits.yaml", "--wait")
        for image in IMAGES[:30]:
            pixels = {"name": "pixels", "datatype": "FP32", "shape": [1, 64], "data": image.tolist()}
            self.assertEqual(node.infer("digits", {"inputs": [pixels]})[0], 200)
        # A folder of that name is not taken for the live version.
        (folder / "digits").mkdir()
        against = ["--against", f"{node.server}/digits"]
        code, checks, report = ci(MODELS / "digits-v2.onnx", *against, "--slower-than-live", "100%")
        self.assertEqual(code, 0, report)
        self.assertEqual(checks["answers"]["says"], "the same predictions as the live version for 30 recorded rows")
        self.assertEqual(checks["time beside live"]["wanted"], "at most +100%")
        (version,) = json.loads(node.run("get", "versions", "digits", "-o", "json"))
        self.assertEqual(report["digest"], version["sha256"])

        code, checks, report = ci(MODELS / "digits-v1.onnx", *against)
        self.assertEqual(code, 0, report)
        self.assertIn("on the same 30 recorded rows: ", checks["answers"]["says"])
        (folder / "empty.csv").write_text(",".join(f"x{number}" for number in range(64)) + "\n")
        code, checks, report = ci(MODELS / "digits-v1.onnx", *against, "--requests", "empty.csv")
        self.assertEqual((code, checks["answers"]["passed"]), (1, False), report)
        self.assertIn("empty.csv has no rows", checks["answers"]["says"])
        code, checks, report = ci("churn.onnx", *against, "--max-latency", "60s")
        self.assertEqual((code, checks["answers"]["passed"], checks["latency"]["passed"]), (1, False, True), report)
        self.assertIn("the versions take different inputs", checks["answers"]["says"])


if __name__ == "__main__":
    unittest.main()
