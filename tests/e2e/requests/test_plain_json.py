"""Rows as plain JSON, in every envelope, and as CSV, and the errors for rows that do not fit. See test_kserve.py too."""

import base64
import gzip
import io
import json
import os
import random
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import joblib
import numpy as np
import onnx_file
import pandas as pd
import pytest
from sklearn import compose, impute, linear_model, pipeline, preprocessing

from node import Node, eventually

REQUEST_BYTES_MAX = 1 << 20
TENSORS = [("age", "years", "INT64", [-1]), ("income", "pay", "FP32", [-1, 1]), ("plan", "name", "BYTES", [-1])]
ROWS = [{"age": 41, "income": 0.5, "plan": "pro"}, {"age": 2**53 + 1, "income": None, "plan": 'a "b"'}]
ANSWERS = [{"years": 41, "pay": [0.5], "name": "pro"}, {"years": 2**53 + 1, "pay": [None], "name": 'a "b"'}]
SECRET = "424242"
RENT = """
import pandas as pd
sample = pd.DataFrame({"rooms": [1, 3], "area": [30.5, 80.5]})
def predict(rows):
    return {"rent": (100 * rows["rooms"].astype(float).fillna(2) + 10 * rows["area"]).to_numpy()}
"""
VALIDATED = """
from pydantic import BaseModel
class Row(BaseModel, strict=True):
    age: int
    member: bool
    zip: str
    account: int | None = 5
    fee: float | None = None
    note: str | None = None
sample = {"age": 1, "member": True, "zip": "a"}
def predict_row(row: Row):
    return {"got": repr(row)}
"""


def setUpModule():
    global node, folder
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-plain-json-")))
    with mock.patch.dict(os.environ, STARLING_PYTHON=sys.executable, STARLING_PYTHON_ENV="PYTHONPATH"):
        node = Node("--max-request-bytes", str(REQUEST_BYTES_MAX))
    unittest.addModuleCleanup(node.stop)
    node.serve("people", "v1", onnx_file.identity(TENSORS))
    node.serve("matrix", "v1", onnx_file.identity([("x", "y", "FP32", [-1, 2])]), "--columns", "a,b")
    node.serve("table", "v1", onnx_file.identity(TENSORS))
    node.serve("unnamed", "v1", onnx_file.identity([("x", "y", "FP32", [-1, 2])]))
    node.serve("number", "v1", onnx_file.identity([("x", "y", "FP64", [-1])]))
    node.serve("words", "v1", onnx_file.identity([("text", "same", "BYTES", [-1])]))


def post(path, body, headers=None):
    """Returns the status, the headers and the decoded answer."""
    body = body if isinstance(body, (str, bytes)) else json.dumps(body)
    status, headers, answer = node.ask("POST", f"/v1/models/{path}", body, headers)
    return status, headers, json.loads(answer)


def post_csv(path, body, parameters=""):
    """Returns the status and the decoded JSON answer."""
    body = body.encode() if isinstance(body, str) else body
    status, _, answer = post(path, body, {"Content-Type": f"text/csv{parameters}", "Accept": "application/json"})
    return status, answer


def apply(model, **spec):
    manifest = {"apiVersion": "starling/v1", "kind": "Model", "metadata": {"name": model}, "spec": spec}
    (folder / f"{model}.json").write_text(json.dumps(manifest))
    node.run("apply", "-f", folder / f"{model}.json", "--wait")


def query(sql):
    status, _, body = node.ask("POST", "/v1/query", json.dumps({"sql": sql}))
    return json.loads(body) if status == 200 else None


class Formats(unittest.TestCase):
    def assert_answer(self, path, body, expected, headers=None):
        status, _, answer = post(path, body, headers)
        self.assertEqual((status, answer), (200, expected), body)

    def test_each_envelope_gets_the_answer_that_its_client_expects(self):
        split = {"columns": list(ROWS[0]), "data": [list(row.values()) for row in ROWS], "index": [7, 8]}
        columns = {name: [row[name] for row in ROWS] for name in ROWS[0]}
        for endpoint in ("people:predict", "people/invocations", "people/versions/v1:predict", "people%3Apredict"):
            self.assert_answer(endpoint, ROWS[0], ANSWERS[0])
            self.assert_answer(endpoint, ROWS, ANSWERS)
            self.assert_answer(endpoint, split, ANSWERS)
            for envelope in ({"instances": ROWS}, {"dataframe_records": ROWS}, {"dataframe_split": split}):
                self.assert_answer(endpoint, envelope, {"predictions": ANSWERS})
        outputs = {name: [answer[name] for answer in ANSWERS] for name in ANSWERS[0]}
        self.assert_answer("people:predict", {"inputs": columns}, {"outputs": outputs})
        self.assert_answer("people/versions/1/invocations", {"inputs": columns}, {"predictions": ANSWERS})

    def test_one_output_is_bare_and_a_matrix_takes_names_or_lists(self):
        for rows in ([[1, 2]], [{"b": 2, "a": 1}], [{"x": [1, 2]}]):
            self.assert_answer("matrix:predict", {"instances": rows}, {"predictions": [[1.0, 2.0]]})
        self.assert_answer("matrix:predict", {"inputs": [[1, 2]]}, {"outputs": [[1.0, 2.0]]})
        self.assert_answer("matrix:predict", '{"a": NaN, "b": 2}', {"y": [None, 2.0]})

    def test_binary_data_and_half_floats_go_both_ways(self):
        node.serve("half", "v1", onnx_file.identity([("x", "y", "FP16", [-1, 2, 1])]))
        self.assert_answer("half:predict", {"x": [[0.5], [-2]]}, {"y": [[0.5], [-2.0]]})
        (folder / "bytes").mkdir()
        code = 'sample = {"data": [b"a"]}\ndef predict(rows):\n    return {"same": list(rows["data"])}\n'
        (folder / "bytes/model.py").write_text(code)
        node.serve("bytes", "v1", folder / "bytes")
        binary = {"b64": base64.b64encode(b"\xff\x00").decode()}
        self.assert_answer("bytes:predict", {"instances": [binary, "a"]}, {"predictions": [binary, "a"]})

    def test_large_and_compressed_bodies_are_answered_alike(self):
        self.assert_answer("people:predict", ROWS * 3_000, ANSWERS * 3_000)
        packed = gzip.compress(json.dumps(ROWS).encode())
        self.assert_answer("people/invocations", packed, ANSWERS, {"Content-Encoding": "gzip"})

    def test_a_model_without_an_axis_for_rows_takes_one_row(self):
        node.serve("fixed", "v1", onnx_file.identity([("x", "y", "FP32", [3])]))
        self.assert_answer("fixed:predict", {"x": [1, 2, 3]}, {"y": [1.0, 2.0, 3.0]})
        self.assertEqual(post("fixed:predict", [{"x": [1, 2, 3]}] * 2)[0], 400)


class CsvRequests(unittest.TestCase):
    def assert_predictions(self, path, body, expected, parameters=""):
        self.assertEqual(post_csv(path, body, parameters), (200, {"predictions": expected}), body)

    def test_a_header_names_the_fields(self):
        for body in (
            'age,income,plan\n41,0.5,pro\n9007199254740993,,"a ""b"""\n',
            '\ufeffPlan,"age",income\r\npro, 41 ,"0.5"\r\n"a ""b""",9007199254740993,NA',
            'age,income,plan\n41,0.5,pro\n9007199254740993,,"a ""b"""\n\r\n\n',
            ',age,income,plan\n7,41.0,+.5,pro\n8,9007199254740993,\\N,a "b"\n',
        ):
            for path in ("table:predict", "table/invocations"):
                self.assert_predictions(path, body, ANSWERS)

    def test_the_path_and_the_content_type_decide_about_the_first_line(self):
        for model in ("matrix", "unnamed"):
            self.assert_predictions(f"{model}:predict", "0,1\n3,4\n", [[0, 1], [3, 4]])
            self.assert_predictions(f"{model}:predict", "0,1\n3,4\n", [[3, 4]], "; header=present")
            self.assert_predictions(f"{model}/invocations", "0,1\n3,4\n", [[3, 4]])
            self.assert_predictions(f"{model}/invocations", ",0,1\n9,3,4\n", [[3, 4]])
            self.assert_predictions(f"{model}/invocations", "0,1\n", [[0, 1]], ';charset=utf-8; Header="Absent"')
        self.assert_predictions("matrix:predict", "b,a\n3,4\n", [[4, 3]])
        self.assert_predictions("words:predict", "text\n007\n", ["007"])
        self.assert_predictions("words:predict", "text\n007\n", ["text", "007"], "; header=absent")
        # The first line begins like a BMP image, and the second like JSON.
        self.assert_predictions("words:predict", "BMW is a car\n[sic]\n", ["BMW is a car", "[sic]"])

    def test_an_empty_line_of_one_column_is_a_missing_value(self):
        self.assert_predictions("number:predict", '\n1\n\n""\r\n\r\n2\n\n', [None, 1, None, None, None, 2, None])

    def test_json_that_is_labelled_as_csv_stays_json(self):
        self.assertEqual(post("table:predict", ROWS, {"Content-Type": "text/csv"})[2], ANSWERS)

    def test_errors_have_the_row_and_the_field_and_no_value(self):
        header = "age,income,plan\n"
        for path, body, expected in [
            ("table:predict", f"{header}1,2,a\n1,{SECRET}\n", "row 2: expected 3 values, got 2"),
            ("table:predict", f"{header}1,2,a\n\n1,2,a\n", "row 2: expected 3 values, got 1"),
            ("table:predict", f"{header}1,{SECRET} EUR,a\n", "row 1, field 'income': expected a number"),
            ("table:predict", f'{header}1,2,"{SECRET}\n1,2,a\n', "row 1: a quote is not closed"),
            ("table:predict", f'{header}1,2,"a"{SECRET}\n', "row 1: a quote inside a quoted cell"),
            ("table:predict", f"{header}1,2,a\r1,2,{SECRET}\r", "row 1: a line must end with LF or CRLF"),
            ("table:predict", f"{header}1,2,{SECRET}".encode() + b"\xff", "is not UTF-8 at byte 27"),
            ("table:predict", "age,income\n1,2\n", "row 1, field 'plan': is missing"),
            ("table:predict", "age,incom,plan\n1,2,a\n", "did you mean 'income'?"),
            ("table:predict", "age,Age,plan\n1,2,a\n", "field 'Age': is in the header twice"),
            ("table:predict", f"age;income;plan\n1;2,5;{SECRET}\n", "semicolons or tabs"),
            ("table/invocations", f'"age"\t"income"\t"plan"\n1\t2\t{SECRET}\n', "semicolons or tabs"),
            ("table:predict", header, "has only a header"),
            ("table:predict", "", "the CSV body is empty"),
            ("table/invocations", "", "the CSV body is empty"),
            ("table:predict", f"1,2,{SECRET}\n", "needs a header with the fields age, income, plan"),
            ("matrix/invocations", f"{SECRET},2\n3,4\n", "use :predict or send it as `text/csv; header=absent`"),
            ("unnamed/invocations", "a,b\n3,4\n", "a push with --columns"),
            ("unnamed:predict", "a,b\n3,4\n", "row 1, field 'x': expected a number"),
            ("matrix:predict", f"1,2,{SECRET}\n", "row 1: expected 2 values, got 3"),
            ("words:predict", f"Hello, {SECRET}\n", "row 1: expected 1 values, got 2"),
        ]:
            with self.subTest(body=body):
                status, answer = post_csv(path, body)
                self.assertEqual(status, 400, answer)
                self.assertIn(expected, answer["error"])
                self.assertNotIn(SECRET, answer["error"])
                self.assertNotIn("multipart", answer["error"])

    def test_the_limits_hold_for_compressed_empty_lines(self):
        headers = {"Content-Type": "text/csv", "Content-Encoding": "gzip"}
        self.assertEqual(post("number:predict", gzip.compress(b"\n" * (REQUEST_BYTES_MAX + 1)), headers)[0], 413)

    def test_csv_and_json_are_counted_and_logged_alike(self):
        (folder / "logged.onnx").write_bytes(onnx_file.identity(TENSORS))
        for model in ("as-csv", "as-json"):
            apply(model, versions={"v1": {"artifact": "logged.onnx"}}, capture={}, passThrough=["id"])
        body = 'id,age,income,plan\n007,41,0.5,pro\n=1+1,9007199254740993,,"a ""b"""\n'
        rows = [{"id": kept, **row} for kept, row in zip(("007", "=1+1"), ROWS, strict=True)]
        self.assertEqual(post_csv("as-csv:predict", body), (200, post("as-json:predict", {"instances": rows})[2]))
        self.assertEqual(post_csv("as-csv:predict", "age,income,plan\nold,1,a\n")[0], 400)
        self.assertEqual(post("as-json:predict", {"age": "old", "income": 1, "plan": "a"})[0], 400)

        def logged(model):
            sql = f'SELECT inputs, outputs, kept FROM "{model}" WHERE inputs.age IS NOT NULL ORDER BY row'
            return eventually("the rows are logged", lambda: query(sql))

        def counts(model):
            statistics = json.loads(node.ask("GET", f"/v2/models/{model}/stats")[2])["model_stats"][0]
            outcomes = statistics["inference_stats"]
            return statistics["inference_count"], outcomes["success"]["count"], outcomes["fail"]["count"]

        self.assertEqual(logged("as-csv"), logged("as-json"))
        self.assertEqual(counts("as-csv"), counts("as-json"))
        for model in ("as-csv", "as-json"):
            routes = lambda model=model: node.run("get", "routes", model).splitlines()[1].split()
            eventually("the refusal counts as wrong input", lambda routes=routes: routes()[4:6] == ["0", "1"])

    @pytest.mark.long
    def test_a_model_that_validates_its_rows_gets_cells_in_the_types_of_its_inputs(self):
        (folder / "validated").mkdir()
        (folder / "validated/model.py").write_text(VALIDATED)
        node.serve("validated", "v1", folder / "validated")
        rows = [
            {"age": 41, "member": True, "zip": "007", "account": None, "fee": None, "note": None},
            {"age": 7, "member": False, "zip": "1.50", "account": 2**53 + 1, "fee": 1.5, "note": "a"},
        ]
        body = "age,member,zip,account,fee,note\n41.0,True,007,,,\n7,0,1.50,9007199254740993,1.5,a\n"
        self.assertEqual(post_csv("validated:predict", body), post("validated:predict", {"instances": rows})[::2])
        error = post_csv("validated:predict", f"age,member,zip\n{SECRET}x,1,a\n")[1]["error"]
        self.assertEqual(error, "row 1, field 'age': expected an integer, got a string")

    @pytest.mark.long
    def test_frames_that_pandas_writes_get_the_predictions_of_the_library(self):
        draw = random.Random(7)
        plans = ["pro", 'say "x"', "two\nlines", "a,b", "007", "7", "größe", "=1+1"]

        def frame(rows):
            fees = [draw.choice([np.nan, draw.uniform(-1e3, 1e3), 1e-9]) for _ in range(rows)]
            ages = [draw.randrange(90) for _ in range(rows)]
            return pd.DataFrame({"plan": draw.choices(plans, k=rows), "fee": fees, "age": ages})

        training = frame(200)
        steps = [(preprocessing.OneHotEncoder(), ["plan"]), (impute.SimpleImputer(), ["fee", "age"])]
        model = pipeline.make_pipeline(compose.make_column_transformer(*steps), linear_model.LinearRegression())
        model.fit(training, [draw.random() for _ in range(200)])
        joblib.dump(model, folder / "frames.joblib")
        training.to_parquet(folder / "frames.parquet")
        apply("frames", versions={"v1": {"artifact": "frames.joblib", "sample": "frames.parquet"}}, passThrough=["id"])

        for number in range(20):
            rows = frame(draw.randrange(1, 30))
            sent = rows.assign(id=[draw.getrandbits(63) for _ in range(len(rows))]).sample(
                frac=1, axis=1, random_state=number
            )
            body = sent.to_csv(
                index=draw.random() < 0.5,
                lineterminator=draw.choice(["\n", "\r\n"]),
                quoting=draw.randrange(3),
                na_rep=draw.choice(["", "NA"]),
            )
            path = draw.choice(["frames:predict", "frames/invocations"])
            headers = {"Content-Type": "text/csv", "Accept": "text/csv"}
            status, _, text = node.ask("POST", f"/v1/models/{path}", body.encode(), headers)
            self.assertEqual(status, 200, text)
            answer = pd.read_csv(io.BytesIO(text))
            self.assertEqual(list(answer["id"]), list(sent["id"]))
            np.testing.assert_allclose(answer["output"], model.predict(rows), atol=1e-9)

        # As in `starling run`, a cell matches a category apart from its spaces.
        spaced, exact = post_csv("frames:predict", "plan,fee,age\n pro ,1,2\npro,1,2\n")[1]["predictions"]
        self.assertEqual(spaced, exact)


class CsvResponses(unittest.TestCase):
    def ask(self, path, body, accept=None):
        """Sends a string as CSV, and anything else as JSON. Returns the status, the content type and the text."""
        headers = {"Content-Type": "text/csv"} if isinstance(body, str) else {}
        body = body if isinstance(body, str) else json.dumps(body)
        status, headers, text = node.ask(
            "POST", f"/v1/models/{path}", body.encode(), headers | ({"Accept": accept} if accept else {})
        )
        self.assertNotIn("content-disposition", headers)
        return status, headers["content-type"].partition(";")[0], text.decode()

    def test_the_path_and_accept_choose_the_format(self):
        as_csv, as_json = "text/csv", "application/json"
        for path, body, accept, expected in [
            ("number:predict", "1", None, as_csv),
            ("number:predict", "1", "*/*", as_csv),
            ("number:predict", "1", "text/html, */*; q=.2", as_csv),
            ("number:predict", "1", "application/json, text/plain, */*", as_json),
            ("number:predict", "1", "text/csv;q=0.5, application/json", as_json),
            ("number:predict", "1", "text/csv;q=0, */*", as_json),
            ("number:predict", "1", "application/x-npy", as_json),
            ("number:predict?factors=1", "1", None, as_json),
            ("number:explain", "1", as_csv, as_json),
            ("number/invocations", "x\n1", None, as_json),
            ("number/invocations", "x\n1", "Text/CSV; charset=utf-8", as_csv),
            ("number:predict", {"x": 1}, "*/*", as_json),
            ("number:predict", {"x": 1}, "application/json, text/csv", as_json),
            ("number:predict", {"x": 1}, as_csv, as_csv),
        ]:
            self.assertEqual(self.ask(path, body, accept)[:2], (200, expected), (path, accept))
        self.assertEqual(self.ask("number:predict", "one", as_csv)[:2], (400, as_json))

    def test_each_row_is_a_line_and_only_a_header_gets_a_header(self):
        self.assertEqual(self.ask("matrix:predict", "1,2.5\n,4\n")[2], "1.0,2.5\n,4.0\n")
        self.assertEqual(self.ask("matrix:predict", "a,b\n1,2.5")[2], "y_0,y_1\n1.0,2.5\n")
        self.assertEqual(self.ask("table:predict", ROWS, "text/csv")[2], '41,0.5,pro\n9007199254740993,,"a ""b"""\n')
        missing = pd.read_csv(io.StringIO(self.ask("number:predict", "x\n\n1\n\n")[2]))
        np.testing.assert_array_equal(missing["y"], [np.nan, 1, np.nan])

    def test_strings_are_the_same_as_in_json(self):
        texts = ["=1+1", "@SUM(A1)", "007", " ", "", 'a "b"', "a,b", "two\nlines\n", "a\rb", "größe,", "null"]
        written = self.ask("words:predict", texts, "text/csv")[2]
        self.assertEqual(list(pd.read_csv(io.StringIO(written), header=None, dtype=str, na_filter=False)[0]), texts)

    def test_a_ranking_returns_its_best_rows_with_their_ids(self):
        (folder / "ranked.onnx").write_bytes(onnx_file.identity([("x", "score", "FP64", [-1])]))
        apply("ranked", versions={"v1": {"artifact": "ranked.onnx"}}, rank={"items": "item", "top": 2})
        best = pd.read_csv(
            io.StringIO(self.ask("ranked:predict", "item,x\n01,1\n02,3\n03,2\n")[2]), dtype={"item": str}
        )
        self.assertEqual(best[["item", "score"]].to_numpy().tolist(), [["02", 3], ["03", 2]])

    def test_an_output_without_a_row_axis_gets_406_with_the_json_to_send(self):
        node.serve("turned", "v1", onnx_file.identity([("x", "y", "FP32", [-1, -1])], "Transpose"))
        status, content_type, text = self.ask("turned:predict", "1,2,3\n4,5,6\n")
        self.assertEqual((status, content_type), (406, "application/json"))
        self.assertIn("output 'y' has no row axis, which CSV needs; send JSON in the envelope 'inputs'", text)
        self.assertEqual(
            post("turned:predict", {"inputs": [[1, 2, 3], [4, 5, 6]]})[2], {"outputs": [[1, 4], [2, 5], [3, 6]]}
        )

    def test_openapi_has_both_media_types(self):
        paths = json.loads(node.ask("GET", "/v1/models/table/openapi.json")[2])["paths"]
        for path in ("/v1/models/table:predict", "/v1/models/table/invocations"):
            for part in (paths[path]["post"]["requestBody"], paths[path]["post"]["responses"]["200"]):
                self.assertEqual(set(part["content"]), {"application/json", "text/csv"})

    @pytest.mark.long
    def test_a_classifier_has_the_columns_of_starling_run(self):
        rows = pd.DataFrame({"a": [0.0, 1.0, 2.0], "b": [1.0, 0.0, 5.0]})
        model = linear_model.LogisticRegression().fit(rows, ["no", "yes", "a,b"])
        joblib.dump(model, folder / "classifier.joblib")
        rows.to_csv(folder / "classified.csv", index=False)
        node.serve("classifier", "v1", folder / "classifier.joblib")
        answer = pd.read_csv(io.StringIO(self.ask("classifier:predict", rows.to_csv(index=False))[2]))
        with mock.patch.dict(os.environ, STARLING_PYTHON=sys.executable, STARLING_PYTHON_ENV="PYTHONPATH"):
            printed = node.run("run", folder / "classifier.joblib", "--from", folder / "classified.csv", "--to", "-")
        ran = pd.read_csv(io.StringIO(printed))
        pd.testing.assert_frame_equal(answer, ran[answer.columns])
        self.assertEqual(list(answer.iloc[:, 0]), list(model.predict(rows)))
        np.testing.assert_allclose(answer.iloc[:, 1:], model.predict_proba(rows), atol=1e-6)

    @pytest.mark.long
    def test_a_json_output_is_one_cell(self):
        (folder / "nested").mkdir()
        code = (
            'sample = {"x": [1.0]}\npredict = lambda rows: {"found": [{"x": [x, "a"]} for x in rows["x"].tolist()]}\n'
        )
        (folder / "nested/model.py").write_text(code)
        node.serve("nested", "v1", folder / "nested")
        answer = pd.read_csv(io.StringIO(self.ask("nested:predict", "x\n1\n2\n")[2]))
        self.assertEqual([json.loads(cell) for cell in answer["found"]], [{"x": [1, "a"]}, {"x": [2, "a"]}])


class UnknownWrappers(unittest.TestCase):
    def test_the_envelope_of_the_error_can_be_pasted(self):
        matrix = onnx_file.identity([("input", "output", "FP32", [-1, 2])])
        people = onnx_file.identity(TENSORS)
        split = {"columns": list(ROWS[0]), "index": [0, 1], "data": [list(row.values()) for row in ROWS]}
        cases = [
            (matrix, {"data": [[1, 2], [3, 4]]}, [[1, 2], [3, 4]]),
            (matrix, {"input_data": [1, 2]}, [1, 2]),
            (matrix, {"Inputs": {"data": [[1, 2]]}}, [[1, 2]]),
            (people, {"my rows: 1": ROWS}, ANSWERS),
            (people, {"features": ROWS[0]}, ANSWERS[0]),
            (people, {"input_data": split}, ANSWERS),
        ]
        for number, (file, body, expected) in enumerate(cases):
            model = f"wrapped{number}"
            node.serve(model, "v1", file)
            status, _, answer = post(f"{model}:predict", body)
            self.assertEqual(status, 400)
            self.assertIn("the rows are under the key", answer["error"])
            advice = answer["error"].split("`")[1]
            manifest = f"apiVersion: starling/v1\nkind: Model\nmetadata: {{ name: {model} }}\nspec:\n  {advice}\n"
            self.assertEqual(node.attempt("apply", "-f", "-", text=manifest).returncode, 0, manifest)
            self.assertEqual(post(f"{model}:predict", body)[::2], (200, expected))

    def test_other_keys_are_mentioned(self):
        error = post("unnamed:predict", {"Inputs": {"data": [[1, 2]]}, "GlobalParameters": 1})[2]["error"]
        self.assertIn("{ request: Inputs.data }", error)
        self.assertIn("must leave out the other keys", error)

    def test_other_mistakes_keep_their_error(self):
        for model, body, expected in [
            ("words", {"texts": ["a"]}, "did you mean 'text'?"),
            ("words", {"text": "a", "tags": ["b"]}, "field 'tags': the model has no such field"),
            ("unnamed", {"one": [[1, 2]], "other": [[1, 2]]}, "no such field"),
            ("unnamed", {"data": [[1, 2, 3]]}, "no such field"),
            ("unnamed", {"a": {"b": {"c": [[1, 2]]}}}, "no such field"),
            ("unnamed", {"data": [[1, 2]], **dict.fromkeys("abcdefgh", 0)}, "no such field"),
            ("unnamed", {"columns": ["a", "b"], "data": [[1, 2]]}, "--columns"),
        ]:
            self.assertIn(expected, post(f"{model}:predict", body)[2]["error"], body)


class BadInput(unittest.TestCase):
    def test_errors_name_the_row_and_the_field_and_are_not_the_models(self):
        good = ROWS[0]
        deep = f'{{"age": {"[" * 200_000}{SECRET}{"]" * 200_000}}}'
        for body, expected in [
            ({"age": 41, "income": 1}, "row 1, field 'plan': is missing"),
            ({**good, "incom": SECRET}, "row 1, field 'incom': the model has no such field"),
            ([good, {**good, "income": f"{SECRET} EUR"}], "row 2, field 'income': expected a number, got a string"),
            ([good, {**good, "plan": float(SECRET)}], "row 2, field 'plan': expected a string"),
            ({**good, "age": float(f"{SECRET}.5")}, "row 1, field 'age': expected an integer, got a fraction"),
            ([good, {**good, "age": None}], "row 2, field 'age': is null, but this input cannot be missing"),
            ({"instances": [good, {**good, "plan": None}]}, "row 2, field 'plan': is null"),
            ([{"age": 1, "plan": SECRET}] * 2, "row 1, field 'income': is missing"),
            ([good, [SECRET]], "row 2: expected an object"),
            (deep, "row 1, field 'age': expected an integer, got a list"),
            (f'{{"age": {SECRET}x}}', "the body is not JSON"),
        ]:
            status, _, answer = post("people:predict", body)
            self.assertEqual(status, 400, expected)
            self.assertIn(expected, answer["error"])
            self.assertNotIn(SECRET, answer["error"])

        def errors_and_wrong_inputs():
            return node.run("get", "routes", "people").splitlines()[1].split()[4:6]

        eventually("all are counted as wrong input", lambda: errors_and_wrong_inputs() == ["0", "11"])

    def test_other_mistakes_get_their_own_status(self):
        too_large = {"Content-Length": str(REQUEST_BYTES_MAX + 1)}
        self.assertEqual(post("people:predict", b"", too_large)[0], 413)
        self.assertEqual(post("people/invocations", "PAR1", {"Content-Type": "application/vnd.apache.parquet"})[0], 415)
        for path in ("nobody:predict", "people/versions/v9:predict", "people/predict"):
            self.assertEqual(post(path, ROWS[0])[0], 404, path)
        for method, path, allowed in (("GET", "people:predict", "POST"), ("POST", "people", "GET,HEAD")):
            status, headers, _ = node.ask(method, f"/v1/models/{path}")
            self.assertEqual((status, headers["allow"]), (405, allowed))


class LikeOtherEndpoints(unittest.TestCase):
    def test_a_token_needs_the_role_and_the_model(self):
        def bearer(name, *flags):
            return {"Authorization": f"Bearer {node.run('token', 'create', name, *flags).strip()}"}

        viewer, other = (
            bearer("viewer", "--role", "viewer"),
            bearer("other", "--role", "predictor", "--models", "matrix"),
        )
        for path in ("people:predict", "people%3Apredict", "people:explain", "people/invocations"):
            # A token for other models does not learn that this one exists.
            for token, expected in ((viewer, 403), (other, 404)):
                status, _, answer = post(path, {"unknown": 1}, token)
                self.assertEqual(status, expected, path)
                self.assertNotIn("income", answer["error"])
        self.assertEqual(post("matrix:predict", [[1, 2]], other)[0], 200)

    def test_keys_route_and_shadows_get_copies(self):
        (folder / "same.onnx").write_bytes(onnx_file.identity([("x", "y", "FP32", [-1])]))
        (folder / "negated.onnx").write_bytes(onnx_file.identity([("x", "y", "FP32", [-1])], "Neg"))
        (folder / "absolute.onnx").write_bytes(onnx_file.identity([("x", "y", "FP32", [-1])], "Abs"))
        files = {"v1": "same.onnx", "v2": "negated.onnx", "v3": "absolute.onnx"}
        versions = {label: {"artifact": file} for label, file in files.items()}
        apply("split", versions=versions, route={"v1": 50, "v2": 50}, shadows=[{"version": "v3"}])
        seen = set()
        tensors = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1], "data": [1]}]}
        for key in map("{:03}".format, range(30)):
            expected = node.infer("split", tensors, {"x-starling-key": key})[1]["parameters"]["starling_version"]
            _, headers, answer = post(f"split:predict?routing_key={key}", {"x": 1})
            self.assertEqual((headers["x-starling-version"], answer["y"]), (expected, 1 if expected == "v1" else -1))
            seen.add(expected)
        self.assertEqual(seen, {"v1", "v2"})
        copies = 'starling_shadow_copies_total{model="split",version="v3"}'
        eventually("the shadow has a copy of every request", lambda: node.metric(copies) == 60)

    def test_rows_are_logged_with_their_kept_fields_and_explained(self):
        (folder / "rent").mkdir()
        (folder / "rent/model.py").write_text(RENT)
        spec = {"versions": {"v1": {"artifact": "rent"}}, "capture": {}, "passThrough": ["flat", "fee", "floor"]}
        apply("rent", **spec)
        body = (
            '[{"rooms": 1, "area": 20, "flat": "007", "fee": 1.10},'
            ' {"rooms": 2, "area": 40, "flat": "008", "fee": 123456789012345678901234567890}]'
        )
        status, headers, answer = node.ask("POST", "/v1/models/rent:predict?channel=app", body)
        expected = (
            '[{"rent":300.0,"flat":"007","fee":1.10},{"rent":600.0,"flat":"008","fee":123456789012345678901234567890}]'
        )
        self.assertEqual((status, answer.decode()), (200, expected))
        decision = headers["x-starling-decision"]
        sql = f"SELECT kept.flat AS flat, inputs.area AS area FROM rent WHERE decision = '{decision}' ORDER BY row"
        logged = eventually("the rows are logged", lambda: query(sql))
        self.assertEqual(logged, [{"flat": "007", "area": 20.0}, {"flat": "008", "area": 40.0}])

        # A model that takes a table accepts a missing integer, and a fraction.
        rows = [{"rooms": None, "area": 1, "fee": None}, {"rooms": 1.5, "area": 1, "fee": 2**53 + 1}]
        expected = [{"rent": 210.0, "fee": None}, {"rent": 160.0, "fee": 2**53 + 1}]
        self.assertEqual(post("rent:predict", {"instances": rows})[2], {"predictions": expected})

        sent = [{"flat": None, "floor": 7}, {"flat": "", "floor": None}, {"flat": "009", "floor": 0}]
        self.assertEqual(post("rent:predict?id=nulls", [{"rooms": 1, "area": 1, **row} for row in sent])[0], 200)
        sql = "SELECT kept.flat AS flat, kept.floor AS floor FROM rent WHERE request_id = 'nulls' ORDER BY row"
        self.assertEqual(eventually("the nulls are logged", lambda: query(sql)), sent)

        background = [{"rooms": 2, "area": area, "flat": "x"} for area in range(20)]
        self.assertEqual(post("rent:predict", background)[0], 200)
        row = {"rooms": 2, "area": 50}
        self.assertIn("declares no factors", post("rent:explain", row)[2]["starling_factors_missing"])
        apply("rent", **spec, explanations={"background": "SELECT * FROM rent WHERE kept.flat IS NOT NULL"})
        factors = eventually("it is explained", lambda: post("rent:predict?factors=1", row)[2].get("starling_factors"))
        self.assertEqual([factor["input"] for factor in factors["factors"]], ["area"])
        answer = post("rent:explain", {"instances": [row, row]})[2]
        self.assertEqual((answer["predictions"], len(answer["starling_factors"])), ([700.0, 700.0], 2))


class Description(unittest.TestCase):
    def test_one_response_describes_a_model_to_kserve_and_openai(self):
        described = json.loads(node.ask("GET", "/v1/models/people")[2])
        self.assertLessEqual(
            {"name": "people", "ready": True, "id": "people", "object": "model"}.items(), described.items()
        )
        self.assertIn("people", json.loads(node.ask("GET", "/v1/models")[2])["models"])
        self.assertEqual(node.ask("GET", "/v1/models/people/ping")[0], 200)


if __name__ == "__main__":
    unittest.main()
