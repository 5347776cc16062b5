"""Rows as plain JSON, in every envelope, and the errors for rows that do not fit. See also test_kserve.py."""

import base64
import gzip
import json
import os
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import onnx_file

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


def setUpModule():
    global node, folder
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-plain-json-")))
    with mock.patch.dict(os.environ, STARLING_PYTHON=sys.executable, STARLING_PYTHON_ENV="PYTHONPATH"):
        node = Node("--max-request-bytes", str(REQUEST_BYTES_MAX))
    unittest.addModuleCleanup(node.stop)
    node.serve("people", "v1", onnx_file.identity(TENSORS))
    node.serve("matrix", "v1", onnx_file.identity([("x", "y", "FP32", [-1, 2])]), "--columns", "a,b")


def post(path, body, headers=None):
    """Returns the status, the headers and the decoded answer."""
    body = body if isinstance(body, (str, bytes)) else json.dumps(body)
    status, headers, answer = node.ask("POST", f"/v1/models/{path}", body, headers)
    return status, headers, json.loads(answer)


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

        # Only the version can tell that it takes no null or fraction. The other requests never reach it.
        eventually("three are counted as wrong input", lambda: errors_and_wrong_inputs() == ["0", "3"])

    def test_other_mistakes_get_their_own_status(self):
        too_large = {"Content-Length": str(REQUEST_BYTES_MAX + 1)}
        self.assertEqual(post("people:predict", b"", too_large)[0], 413)
        self.assertEqual(post("people/invocations", "age\n41\n", {"Content-Type": "text/csv"})[0], 415)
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
