"""Named columns of a matrix, and the examples that `describe` and OpenAPI make of a model's fields."""

import html
import json
import os
import re
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import joblib
import numpy as np
import pandas as pd
import pytest
import xgboost
from onnx_file import identity, message, text
from skl2onnx import to_onnx
from sklearn import compose, ensemble, linear_model, pipeline, preprocessing

from node import BINARY, HANG_SECONDS, Node, eventually

NAMES = ["age", "income", "tenure"]
COLUMNS = ["--columns", ",".join(NAMES)]
ECHO = identity([("x", "y", "FP32", [-1, 3])])
BY_NAME = {"tenure": 3, "age": 1, "income": 2}
MATRIX = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 3], "data": [1, 2, 3]}]}
TABLE = pd.DataFrame(np.random.default_rng(60).normal(size=(60, 3)), columns=NAMES)


def setUpModule():
    global node, folder
    temporary = tempfile.TemporaryDirectory(prefix="starling-interop-")
    unittest.addModuleCleanup(temporary.cleanup)
    folder = Path(temporary.name)
    with mock.patch.dict(os.environ, STARLING_PYTHON=sys.executable, STARLING_PYTHON_ENV="PYTHONPATH"):
        node = Node("--record-interval", "1h", "--job-places", folder)
    unittest.addModuleCleanup(node.stop)


def saved(name, contents):
    (folder / name).write_bytes(contents)
    return folder / name


def with_metadata(model, names):
    return model + message(14, text(1, "feature_names") + text(2, json.dumps(names)))


def command(*arguments):
    line = [BINARY, "--server", node.server, *map(str, arguments)]
    done = subprocess.run(line, capture_output=True, text=True, timeout=HANG_SECONDS, check=False)
    return done.returncode, " ".join((done.stdout + done.stderr).split())


def apply(kind, name, **spec):
    document = {"apiVersion": "starling/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
    return node.run("apply", "-f", saved(f"{name}.yaml", json.dumps(document).encode()), "--wait")


def predict(path, body, query=""):
    status, _, answer = node.ask("POST", f"/v1/models/{path}:predict{query}", json.dumps(body).encode())
    assert status == 200, answer
    return json.loads(answer)


def version_for(model, request):
    return node.infer(model, request)[1]["parameters"]["starling_version"]


def get(path):
    status, _, answer = node.ask("GET", path)
    assert status == 200, answer
    return json.loads(answer)


def input_names(path):
    return [tensor["name"] for tensor in get(f"/v2/models/{path}")["inputs"]]


def logged(model):
    return json.loads(node.run("query", f"SELECT version, inputs FROM {model} ORDER BY time", "-o", "json"))


def without_nulls(row):
    return {name: value for name, value in (row.get("inputs") or {}).items() if value is not None}


class NamedColumns(unittest.TestCase):
    def test_numbers_of_another_type_are_logged(self):
        xgboost.XGBRegressor(n_estimators=2, n_jobs=1).fit(TABLE, TABLE.age).save_model(folder / "typed.ubj")
        apply("Model", "typed", versions={"v1": {"artifact": "typed.ubj"}}, route={"v1": 100}, capture={})
        inputs = [{"name": name, "datatype": "INT64", "shape": [1], "data": [BY_NAME[name]]} for name in NAMES]
        self.assertEqual(node.infer("typed", {"inputs": inputs})[0], 200)
        logged = json.loads(node.run("query", "SELECT inputs FROM typed", "-o", "json"))
        self.assertEqual(logged, [{"inputs": BY_NAME}])

    def test_a_booster_with_more_than_a_thousand_features_takes_them_by_name_and_as_a_matrix(self):
        names = [f"product_{number}" for number in range(1200)]
        table = pd.DataFrame(np.random.default_rng(60).integers(0, 2, size=(20, len(names))), columns=names)
        data = xgboost.DMatrix(table.to_numpy(), table[names[-1]], feature_names=names)
        booster = xgboost.train({"nthread": 1}, data, 2)
        booster.save_model(folder / "wide.ubj")
        node.serve("wide", "v1", folder / "wide.ubj")
        backwards = table[names[::-1]]
        for rows in (backwards.to_dict("records"), table.to_numpy().tolist()):
            answers = predict("wide", {"instances": rows})["predictions"]
            np.testing.assert_allclose(np.ravel(answers), booster.predict(data), rtol=1e-5)

    def test_versions_with_and_without_names_take_both_forms_and_replace_each_other(self):
        file = saved("echo.onnx", ECHO).name
        versions = {"plain": {"artifact": file}, "named": {"artifact": file, "columns": NAMES}}
        apply("Model", "both", versions=versions, route={"plain": 100}, capture={})
        self.assertEqual((input_names("both/versions/plain"), input_names("both/versions/named")), (["x"], NAMES))
        for label in ("named", "plain"):
            steps = [{"weight": "100%", "pause": "0s"}]
            apply("Rollout", f"to-{label}", model="both", to=label, strategy={"canary": {"steps": steps}}, gates=[])
            eventually(label, lambda label=label: version_for("both", MATRIX) == label)
            self.assertEqual(predict("both", BY_NAME), {"y": [1, 2, 3]})
            self.assertEqual(predict("both", {"instances": [[1, 2, 3]]}), {"predictions": [[1, 2, 3]]})
            wide = [{"name": name, "datatype": "INT64", "shape": [1], "data": [BY_NAME[name]]} for name in BY_NAME]
            self.assertEqual(node.infer("both", {"inputs": wide})[1]["outputs"][0]["data"], [1, 2, 3])
            node.run("rollout", "watch", f"to-{label}")
        rows = logged("both")
        for row in rows:
            self.assertEqual(without_nulls(row), {"named": BY_NAME, "plain": {"x": [1, 2, 3]}}[row["version"]])
        for labels in (["plain", "named"], ["named", "plain"]):
            self.assertRegex(node.run("compare", "both", *labels), rf"the same {len(rows)} rows\n.*\ny +0 ")
        node.run("ci", folder / file, *COLUMNS, "--against", "both")

    def test_only_a_version_that_has_served_lends_its_names(self):
        file = saved("echo.onnx", ECHO)
        apply("Model", "lent", versions={"v1": {"artifact": file.name}}, route={"v1": 100}, passThrough=["x"])

        def assert_refused():
            tensors = [{"name": name, "datatype": "FP32", "shape": [1], "data": [1]} for name in NAMES]
            for path, body in (("/v1/models/lent:predict", BY_NAME), ("/v2/models/lent/infer", {"inputs": tensors})):
                status, _, answer = node.ask("POST", path, json.dumps(body).encode())
                self.assertEqual(status, 400, answer)
                self.assertIn("v1 takes the matrix 'x' and has no column names", answer.decode())
            self.assertEqual(predict("lent", {"x": [1, 2, 3]}), {"y": [1, 2, 3], "x": [1, 2, 3]})

        for label, names in (("v2", NAMES[::-1]), ("v3", NAMES)):
            node.run("model", "push", "lent", file, "--label", label, "--columns", ",".join(names))
            node.wait_until_ready("lent", label)
            assert_refused()
        apply("Model", "lent", route={"v1": 100}, shadows=[{"version": "v2"}], passThrough=["x"])
        assert_refused()
        for weights in (["v1=90", "v3=10"], ["v1=100"]):
            node.run("route", "set", "lent", *weights)
            self.assertEqual(predict("lent/versions/v1", BY_NAME), {"y": [1, 2, 3], **BY_NAME})
        self.assertEqual(predict("lent/versions/v2", BY_NAME)["y"], [3, 2, 1])

    def test_a_version_without_traffic_does_not_change_how_rows_without_names_are_read(self):
        node.serve("live", "v1", identity([("x", "y", "FP32", [-1, 2])]))
        bodies = [{"instances": [[1, 2], [3, 4]]}, {"inputs": [[1, 2]]}, {"inputs": {"x": [[1, 2]]}}, {"x": [1, 2]}]
        before = [predict("live", body) for body in bodies]
        self.assertEqual(before[0], {"predictions": [[1, 2], [3, 4]]})
        booster = xgboost.train({"nthread": 1}, xgboost.DMatrix(TABLE, TABLE.income), 1)
        envelopes = identity([(name, f"{name}_seen", "BYTES", [-1]) for name in ("instances", "inputs")])
        for label, file, flags, own_row in [
            ("columns", saved("echo.onnx", ECHO), COLUMNS, [1, 2, 3]),
            ("metadata", saved("described.onnx", with_metadata(ECHO, NAMES)), [], [1, 2, 3]),
            ("booster", saved("idle.ubj", booster.save_raw()), [], [1, 2, 3]),
            ("envelopes", saved("envelopes.onnx", envelopes), [], {"instances": "a", "inputs": "b"}),
        ]:
            node.run("model", "push", "live", file, "--label", label, *flags)
            node.wait_until_ready("live", label)
            with self.subTest(label):
                self.assertEqual([predict("live", body) for body in bodies], before)
            with self.subTest("a request that names the version is read for it", label=label):
                predict(f"live/versions/{label}", [own_row] if label == "envelopes" else {"instances": [own_row]})
            node.run("model", "delete", "live", "--version", label)

    def test_a_rule_for_the_matrix_hides_its_columns(self):
        versions = {"v1": {"artifact": saved("echo.onnx", ECHO).name, "columns": NAMES}}
        apply("Model", "hidden", versions=versions, route={"v1": 100}, capture={"drop": ["x"]})
        predict("hidden", BY_NAME)
        self.assertNotIn("income", node.run("query", "SELECT * FROM hidden", "-o", "json"))

    def test_names_in_an_onnx_file_are_accepted_but_do_not_change_the_log(self):
        file = saved("described.onnx", with_metadata(ECHO, NAMES)).name
        apply("Model", "described", versions={"v1": {"artifact": file}}, route={"v1": 100}, capture={})
        self.assertEqual(predict("described", BY_NAME), {"y": [1, 2, 3]})
        self.assertEqual(input_names("described"), ["x"])
        self.assertEqual([without_nulls(row) for row in logged("described")], [{"x": [1, 2, 3]}])

    def test_tables_are_read_by_the_names_in_an_onnx_file(self):
        file = saved("tables.onnx", with_metadata(ECHO, NAMES))
        node.serve("tables", "v1", file)

        def by_every_way(header, row):
            """Yields the result of each command, and the JSON that it wrote."""
            place = Path(tempfile.mkdtemp(dir=folder))
            table = place.with_suffix(".csv")
            table.write_text(f"{header}\n{row}\n")
            source = ("--from", table, "--format", "ndjson")
            for way, arguments in {
                "local file": ("run", file, *source, "--to", "-"),
                "stored version": ("run", "tables", *source, "--to", "-"),
                "predict": ("predict", "tables", "--input", table),
                "job": (
                    "run",
                    "tables",
                    *source,
                    "--to",
                    f"{place}/",
                    "--on-cluster",
                    "--name",
                    "tables",
                ),
            }.items():
                done = node.attempt(*arguments)
                written = "".join(part.read_text() for part in place.glob("*.ndjson"))
                yield way, done, written if way == "job" else done.stdout

        for header, row in [
            ("tenure,age,income", "3,1,2"),
            ("id,Income,TENURE,age", "9,2,3,1"),
            ("f0,f1,f2", "1,2,3"),
        ]:
            for way, done, written in by_every_way(header, row):
                with self.subTest(way, header=header):
                    self.assertEqual(done.returncode, 0, done.stderr)
                    answer = json.loads(written)
                    self.assertEqual(np.ravel(answer.get("outputs", answer)["y"]).tolist(), [1, 2, 3])
        for way, done, written in by_every_way("income,age,years", "2,1,3"):
            with self.subTest(way, header="income,age,years"):
                self.assertNotEqual(done.returncode, 0, written)
                self.assertRegex(" ".join((done.stdout + done.stderr).split()), r"map.*income\W+age\W+years")

    def test_a_booster_with_names_takes_the_matrix_of_one_without(self):
        for label, features in [("named", TABLE), ("plain", TABLE.to_numpy())]:
            booster = xgboost.train({"nthread": 1}, xgboost.DMatrix(features, TABLE.income), 3)
            node.serve("booster", label, saved(f"{label}.ubj", booster.save_raw()))
        node.run("route", "set", "booster", "named=50", "plain=50")
        expected = float(booster.inplace_predict(np.array([[1, 2, 3]]))[0])
        for label in ("named", "plain"):
            for row in (BY_NAME, {"input": [1, 2, 3]}):
                self.assertAlmostEqual(predict(f"booster/versions/{label}", row)["output"], expected, places=5)

    def test_wrong_names_are_refused_by_name(self):
        plain, described = saved("echo.onnx", ECHO), saved("described.onnx", with_metadata(ECHO, NAMES))
        for file, names, expected in [
            (plain, "age,income", "there are 2 names, but input 'x' has 3 columns"),
            (plain, "age,age,tenure", "'age' is named twice"),
            (described, "age,tenure,income", "column 2 is 'tenure', but the model calls it 'income'"),
            (saved("flat.onnx", identity([("x", "y", "FP32", [-1])])), "age", "'age' is no input of the model"),
        ]:
            code, said = command("model", "push", "refused", file, "--columns", names)
            self.assertNotEqual(code, 0, said)
            self.assertIn(expected, said)

    def test_tables_and_explanations_use_the_names(self):
        TABLE[NAMES[::-1]].to_csv(folder / "reversed.csv", index=False)
        rows = TABLE.to_numpy(np.float32)
        for estimator in (ensemble.RandomForestRegressor(3, random_state=0), linear_model.LinearRegression()):
            file = saved("fitted.onnx", to_onnx(estimator.fit(rows, TABLE.income), rows[:1]).SerializeToString())
            scores = folder / f"{type(estimator).__name__}.csv"
            table = folder / "reversed.csv"
            node.run("run", file, *COLUMNS, "--from", table, "--to", scores, "--factors", 1, "--background", table)
            scores = pd.read_csv(scores)
            np.testing.assert_allclose(scores["variable"], estimator.predict(rows), atol=1e-5)
            self.assertEqual(scores["factor_1"].mode()[0], "income")


class SeparateInputs(unittest.TestCase):
    """`--columns` states the order of a row without names."""

    def post(self, model, body):
        is_csv = isinstance(body, str)
        headers = {"Content-Type": "text/csv", "Accept": "application/json"} if is_csv else {}
        status, _, answer = node.ask(
            "POST", f"/v1/models/{model}:predict", body if is_csv else json.dumps(body), headers
        )
        return status, json.loads(answer)

    def echo(self, *names):
        return saved(f"{'-'.join(names)}.onnx", identity([(name, name.upper(), "INT64", [-1]) for name in names]))

    def test_a_row_is_refused_until_its_order_is_stated(self):
        node.serve("ordered", "v1", self.echo("a", "b"))
        for body in ([[1, 2]], "1,2\n"):
            status, answer = self.post("ordered", body)
            self.assertEqual(status, 400)
            self.assertIn("`--columns 'a,b'`", answer["error"])
        node.run("model", "push", "ordered", self.echo("a", "b"), "--label", "v2", "--columns", "b,a")
        node.wait_until_ready("ordered", "v2")
        self.assertEqual(self.post("ordered", [[1, 2]])[0], 400, "a version without traffic states no order")
        node.run("route", "set", "ordered", "v2=100")
        node.apply("Model", "ordered", {"envelope": {"request": "rows"}})

        row = {"A": 2, "B": 1}
        for body, expected in [
            ([1, 2], row),
            ([[1, 2]], [row]),
            ({"instances": [[1, 2]]}, {"predictions": [row]}),
            ({"inputs": [[1, 2]]}, {"outputs": {"A": [2], "B": [1]}}),
            ({"dataframe_split": {"columns": [0, 1], "data": [[1, 2]]}}, {"predictions": [row]}),
            ({"rows": [[1, 2]]}, [row]),
            ({"a": 2, "b": 1}, row),
            ("1,2\n", {"predictions": [row]}),
        ]:
            self.assertEqual(self.post("ordered", body), (200, expected))
        for body in ([[1, 2], [1, 2, 3]], "1,2\n1,2,3\n"):
            self.assertEqual(self.post("ordered", body), (400, {"error": "row 2: expected 2 values, got 3"}))
        self.assertEqual(self.post("ordered", "1\n"), (400, {"error": "row 1: expected 2 values, got 1"}))

    def test_later_versions_keep_what_a_position_means(self):
        node.serve("inherited", "v1", self.echo("a", "b", "c"), "--columns", "c,a,b")
        pushed = command("model", "push", "inherited", self.echo("b", "c", "a"), "--columns", "a,b,c")
        self.assertIn("keep the order of the live version, c,a,b", pushed[1])
        node.wait_until_ready("inherited", "v2")
        self.assertEqual(predict("inherited/versions/v2", [3, 1, 2]), {"A": 1, "B": 2, "C": 3})
        node.serve("inherited", "v3", self.echo("b", "a"))
        for label in ("v1", "v2"):
            node.run("model", "delete", "inherited", "--version", label)
        self.assertEqual(predict("inherited", [3, 1, 2]), {"A": 1, "B": 2}, "the dropped column is ignored")

    @pytest.mark.long
    def test_a_release_whose_sample_has_another_order_keeps_the_order_of_a_pipeline(self):
        table = pd.DataFrame({"sex": ["M", "F", "I"] * 20, "length": TABLE.age, "weight": TABLE.income})
        target = table.length + 10 * table.weight + (table.sex == "F")
        rows = table.head(3)

        def trained(name, columns):
            encoder = compose.make_column_transformer((preprocessing.OneHotEncoder(), ["sex"]), remainder="passthrough")
            model = pipeline.make_pipeline(encoder, linear_model.LinearRegression()).fit(table[columns], target)
            joblib.dump(model, folder / f"{name}.joblib")
            table[columns].to_csv(folder / f"{name}.csv", index=False)
            return folder / f"{name}.joblib", "--sample", folder / f"{name}.csv"

        def assert_predictions():
            for body in ({"instances": rows.to_numpy().tolist()}, rows.to_csv(index=False, header=False)):
                status, answer = self.post("abalone", body)
                self.assertEqual(status, 200, answer)
                np.testing.assert_allclose(np.ravel(answer["predictions"]), target.head(3), atol=1e-6)

        node.apply("Template", "at-once", {"strategy": {"blueGreen": {"keepBlueWarm": "0s"}}, "gates": []})

        def release(label, *arguments):
            code, printed = command("release", "abalone", *arguments, "--label", label, "--template", "at-once")
            self.assertEqual(code, 0, printed)

            def is_switched():
                headers = node.post("/v1/models/abalone:predict", rows.to_dict("records"))[1]
                return headers["x-starling-version"] == label

            eventually("the traffic has moved", is_switched)
            node.run("rollout", "watch", f"abalone-{label}")
            return printed

        first = trained("first", ["length", "sex", "weight"])
        node.serve("abalone", "v1", *first)
        self.assertIn("--columns", self.post("abalone", [["M", 1, 2]])[1]["error"], "a sample states no order")
        release("v2", *first, "--columns", "sex,length,weight")
        assert_predictions()
        self.assertIn("the order of the inputs", release("v3", *trained("second", ["weight", "length", "sex"])))
        assert_predictions()


class Examples(unittest.TestCase):
    def run_pasted(self, shell, python):
        """Returns the answers that both snippets print."""
        options = {"cwd": folder, "capture_output": True, "text": True, "timeout": HANG_SECONDS}
        lines = (["sh", "-c", shell], [sys.executable, "-c", python])
        return [subprocess.run(line, check=True, **options).stdout for line in lines]

    def test_snippets_work_when_pasted_whatever_the_names_are(self):
        names = ["it's $(touch made)", 'a"\\`touch made`\n</pre>', "größe 🙂\x1b[2J"]
        versions = {"v1": {"artifact": saved("odd.onnx", with_metadata(ECHO, names)).name}}
        apply("Model", "odd", versions=versions, route={"v1": 100})
        described = node.run("describe", "model", "odd")
        of_command = re.search(
            r"^example request\n(.*?)\n\n(# or from Python.*?)\n\n", described, re.MULTILINE | re.DOTALL
        ).groups()
        page = node.ask("GET", "/ui/models/odd")[2].decode()
        of_page = [
            html.unescape(code) for code in re.findall(r'class="snippet"><pre[^>]*>(.*?)</pre>', page, re.DOTALL)
        ]
        client = Path(__file__).parents[3] / "clients/python"
        with_client = f"import sys; sys.path.append({str(client)!r})\n{of_page.pop(1)}"
        self.assertIn("[1.0, 1.0, 1.0]", self.run_pasted("true", with_client)[1])
        for shell, python in (of_command, of_page):
            self.assertIn("/v1/models/odd:predict", shell)
            self.assertNotIn("\x1b", shell + python)
            self.assertEqual(self.run_pasted(shell, python), ['{"y":[1.0,1.0,1.0]}', "{'y': [1.0, 1.0, 1.0]}\n"])
        self.assertFalse((folder / "made").exists())

    def test_the_examples_of_openapi_succeed_for_a_model_that_refuses_unknown_categories(self):
        plans = np.array([["month"], ["year"]])
        model = pipeline.make_pipeline(preprocessing.OneHotEncoder(), linear_model.LinearRegression()).fit(
            plans, [1, 2]
        )
        node.serve("plans", "v1", to_onnx(model, plans[:1]).SerializeToString(), "--columns", "plan")
        document = get("/v1/models/plans/openapi.json")
        self.assertEqual(document["components"]["schemas"]["Row"]["required"], ["plan"])
        self.assertEqual(len(document["paths"]), 3)
        for path, methods in document["paths"].items():
            example = methods["post"]["requestBody"]["content"]["application/json"]["example"]
            status, _, answer = node.ask("POST", path, json.dumps(example).encode())
            self.assertEqual(status, 200, (path, example, answer))


if __name__ == "__main__":
    unittest.main()
