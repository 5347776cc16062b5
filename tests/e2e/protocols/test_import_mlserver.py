"""What an import needs no MLServer for. tests/outside/servers/test_mlserver.py compares with the real one."""

import json
import os
import re
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import joblib
import lightgbm
import numpy
import xgboost
from sklearn.linear_model import LinearRegression
from sklearn.tree import DecisionTreeClassifier
from sum_model import sum_of

from node import Node, eventually

ROWS = numpy.array([[1.0, 2.0], [2.0, 1.0], [3.0, 5.0]])
FITTED = LinearRegression().fit(ROWS, [3, 3, 8])


def setUpModule():
    global node, folder
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-import-")))
    variables = {"STARLING_PYTHON": sys.executable, "STARLING_PYTHON_ENV": "PYTHONPATH"}
    unittest.enterModuleContext(mock.patch.dict(os.environ, variables))
    node = Node()
    unittest.addModuleCleanup(node.stop)
    eventually("the setting is known", lambda: node.attempt("get", "mlservers").returncode == 0)


def write(name, text):
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    (folder / name).write_text(text)
    return (folder / name).parent


def with_runtime(name, implementation, **parameters):
    settings = {"implementation": implementation, "parameters": parameters}
    return write(f"{name}/model-settings.json", json.dumps(settings))


def saved(name, **parameters):
    model = with_runtime(name, "mlserver_sklearn.SKLearnModel", **parameters)
    joblib.dump(FITTED, model / "model.joblib")
    return model


def one(name, values, datatype="FP32"):
    values = numpy.asarray(values)
    return {"inputs": [{"name": name, "datatype": datatype, "shape": values.shape, "data": values.tolist()}]}


class Import(unittest.TestCase):
    def test_faulty_models_are_skipped_and_the_others_keep_their_callers(self):
        # The extension names only the compression.
        joblib.dump(FITTED, saved("models/sums", version="7", uri="sums-1.0.lzma") / "sums-1.0.lzma")
        saved("models/lost", uri="gone.joblib")
        saved("models/taken")
        write("models/broken/model-settings.json", "{")
        node.serve("taken", "v1", sum_of("a", b=10))

        done = node.attempt("model", "import-mlserver", folder / "models")
        self.assertEqual(done.returncode, 1, done.stderr)
        self.assertIn("3 of 4 models were skipped: broken, lost, taken", done.stderr)

        status, body = node.infer("sums/versions/7", one("any-name", ROWS))
        self.assertEqual((status, body.get("model_version")), (200, "7"), body)
        [output] = body["outputs"]
        self.assertEqual((output["name"], output["shape"]), ("predict", [3, 1]))
        numpy.testing.assert_allclose(output["data"], FITTED.predict(ROWS))
        self.assertTrue(body.get("id"), "MLServer makes up an id for a request without one")
        self.assertEqual(node.infer("sums", one("any-name", ROWS) | {"id": "mine"})[1]["id"], "mine")
        self.assertEqual(node.infer("sums/versions/1", one("any-name", ROWS))[0], 404)
        self.assertEqual(node.post("/v1/models/sums/versions/1:predict", {"instances": ROWS.tolist()})[0], 200)

    def test_a_classifier_with_several_targets_predicts_only_its_labels(self):
        targets = [[0, 0], [1, 1], [1, 2]]
        joblib.dump(DecisionTreeClassifier().fit(ROWS, targets), saved("targets") / "model.joblib")
        node.run("model", "import-mlserver", folder / "targets")

        outputs = node.infer("targets", one("x", ROWS))[1]["outputs"]
        self.assertEqual([(it["name"], it["data"]) for it in outputs], [("predict", [0, 0, 1, 1, 1, 2])])

    def test_a_model_in_mlflows_registry_is_a_source(self):
        settings = {"implementation": "mlserver_mlflow.MLflowRuntime", "parameters": {"uri": "models:/churn/1"}}
        model = write("registered/model-settings.json", json.dumps(settings))
        self.assertIn("artifact: models:/churn/1", node.run("model", "import-mlserver", model, "--dry-run"))

    def test_a_changed_folder_undoes_no_release(self):
        node.run("model", "import-mlserver", saved("noted"))
        node.serve("noted", "v2", sum_of("a", b=10))
        write("noted/README.md", "Moved.")

        done = node.attempt("model", "import-mlserver", folder / "noted")
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertRegex(node.run("get", "routes", "noted"), r"v2 +100%")
        self.assertIn("starling route set", done.stderr)

    def test_the_folders_that_mlserver_writes_are_not_uploaded(self):
        write("shared/shared.py", "")
        write("shared/class/model-settings.json", '{"implementation": "shared.Model"}')
        for root in saved("started"), folder / "shared":
            with self.subTest(root=root.name):
                # The label in the manifest is the hash of the uploaded files.
                before = node.run("model", "import-mlserver", root, "--dry-run")
                for name in ".metrics/counter_7.db", ".envs/0a1b/bin/activate", "class/.metrics/counter_8.db":
                    write(f"{root.name}/{name}", "1")
                self.assertEqual(node.run("model", "import-mlserver", root, "--dry-run"), before)

    def test_a_booster_that_stopped_early_keeps_its_runtime(self):
        targets = [3, 3, 8]
        validation = [(xgboost.DMatrix(ROWS, [8, 8, 3]), "validation")]
        training = xgboost.DMatrix(ROWS, targets)
        stopped = xgboost.train({}, training, 9, evals=validation, early_stopping_rounds=2, verbose_eval=False)
        estimator = xgboost.XGBRegressor(early_stopping_rounds=2)
        estimator.fit(ROWS, targets, eval_set=[(ROWS, [8, 8, 3])], verbose=False)

        for name, model, file, keeps_runtime in [
            ("stopped-json", stopped, "model.json", True),
            ("stopped-ubj", stopped, "model.ubj", True),
            ("sliced", stopped[: stopped.best_iteration + 1], "model.json", False),
            ("estimator", estimator, "model.json", False),
        ]:
            with self.subTest(name=name):
                model.save_model(with_runtime(name, "mlserver_xgboost.XGBoostModel") / file)
                done = node.attempt("model", "import-mlserver", folder / name, "--dry-run")
                self.assertEqual(done.returncode, 0, done.stderr)
                self.assertEqual("mlserverSettings" in done.stdout, keeps_runtime, done.stdout)
                self.assertEqual("best_iteration" in done.stderr, keeps_runtime, done.stderr)

    def test_the_import_warns_if_the_order_of_columns_may_matter(self):
        for name, columns in ("named", ["depth", "width"]), ("unnamed", "auto"):
            booster = lightgbm.train({"verbose": -1}, lightgbm.Dataset(ROWS, [3, 3, 8], feature_name=columns), 1)
            booster.save_model(with_runtime(f"order/{name}", "mlserver_lightgbm.LightGBMModel") / "model.bst")
            joblib.dump(booster, saved(f"order/{name}-pickle") / "model.joblib")
        joblib.dump(FITTED, saved("order/compressed") / "model.joblib", compress=3)
        saved("order/linear")

        runtime = "mlserver_mlflow.MLflowRuntime"
        with_runtime("order/registered", runtime, uri="models:/churn/1")
        for name, signature in ("unsigned", ""), ("signed", "signature:\n  inputs: '[]'\n"):
            with_runtime(f"order/{name}", runtime, version="1")
            write(f"order/{name}/MLmodel", f"flavors: {{}}\n{signature}")

        def warned_models(*flags):
            done = node.attempt("model", "import-mlserver", folder / "order", "--dry-run", *flags)
            self.assertEqual(done.returncode, 0, done.stderr)
            return re.findall(r"warning: (\S+): .*LightGBM.*--keep-runtimes", done.stderr)

        self.assertEqual(warned_models(), ["compressed", "named", "named-pickle", "registered", "unsigned"])
        self.assertEqual(warned_models("--keep-runtimes"), [])

    def test_a_folder_without_settings_is_wrong_usage(self):
        self.assertEqual(node.attempt("model", "import-mlserver", write("empty/notes.txt", "")).returncode, 2)

    def test_a_model_may_change_its_working_folder(self):
        write("moved/inner/factor.txt", "3")
        code = "import os\nos.chdir('inner')\nsample = {'x': [1.0]}\n"
        code += "def predict(rows):\n    return [x * float(open('factor.txt').read()) for x in rows['x']]\n"
        node.serve("moved", "v1", write("moved/model.py", code))
        self.assertEqual(json.loads(node.post("/v1/models/moved:predict", {"x": 2})[2]), {"output": 6})

    def test_the_successor_of_a_tensor_server_takes_its_only_input(self):
        code = "sample = {NAME: [1.0]}\nindependent_rows = True\ndef predict(rows):\n    return [x * 2 for x in rows[NAME]]"
        node.serve("server", "v1", write("server/model.py", code.replace("NAME", "'theirs'")))
        remote = {"url": f"http://{node.rest}/v2/models/server/versions/v1", "format": "v2"}
        node.apply("Model", "front", {"versions": {"old": {"remote": remote}}, "route": {"old": "100%"}})

        node.serve("front", "new", write("successor/model.py", code.replace("NAME", "'ours'")))
        status, body = node.infer("front", one("theirs", [4.0], "FP64"))
        self.assertEqual((status, body.get("model_version")), (200, "2"), body)
        self.assertEqual(body["outputs"][0]["data"], [8])
