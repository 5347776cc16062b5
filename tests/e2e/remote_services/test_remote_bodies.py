"""The callers of a service notice nothing of Starling in front of it, and columns are derived on the side."""

import json
import os
import random
import sys
import tempfile
import unittest
import urllib.parse
from pathlib import Path
from unittest import mock

import joblib
import pandas as pd
import pyarrow
import pytest
from echo_service import JSON, EchoService
from everything_readable import files, places_with
from pyarrow import parquet
from random_services import Cutover
from sklearn.tree import DecisionTreeClassifier
from sum_model import sum_of

from node import Node, eventually

SECRET = "s3cr3t-of-the-path"
TOKEN = "Bearer abC/dEf+12345678xyz=="
NUMBERS = ["0", "-0.0", "1e3", "2.50", "123456789012345678901234567890", "NaN"]
TEXTS = ['"02134"', '""', '"\\u00e4\\n"', '"größe"', "null", "true"]
KEYS = ["x", "zip", "data", "instances", "inputs", "params", "id", "a.b", "X"]


def any_json(draw, depth=0):
    """Has spaces, spellings of numbers and repeated keys that no parser keeps."""
    kind = draw.random()
    if depth > 2 or kind < 0.1 + 0.25 * depth:
        return draw.choice(NUMBERS + TEXTS)
    values = [any_json(draw, depth + 1) for _ in range(draw.randrange(4))]
    if draw.random() < 0.4:
        return "[" + " , ".join(values) + "]"
    return "{" + ",".join(f'"{draw.choice(KEYS)}": {value}' for value in values) + "}"


def tensor(name, shape, **more):
    return {"name": name, "datatype": "FP32", "shape": shape, **more}


class Bodies(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="starling-bodies-")))
        cls.service = EchoService(None)
        cls.addClassCleanup(cls.service.stop)
        cls.enterClassContext(
            mock.patch.dict(os.environ, TOKEN=TOKEN, HOOK=f"{cls.service.url}/{SECRET}/score?code=own")
        )
        cls.enterClassContext(
            mock.patch.dict(os.environ, STARLING_PYTHON=sys.executable, STARLING_PYTHON_ENV="PYTHONPATH")
        )
        cls.node = Node()
        cls.addClassCleanup(cls.node.stop)
        eventually("services can be declared", lambda: cls.node.attempt("get", "remotes").returncode == 0)

    def declare(self, model, sample, answer, version=None, spec=None, **remote):
        self.service.respond = answer if callable(answer) else lambda *_: answer
        legacy = {"remote": {"url": self.service.url + "/score", "format": "json", **remote}, **(version or {})}
        if sample is not None:
            legacy["sample"] = self.folder / f"{model}.json"
            legacy["sample"].write_text(json.dumps(sample))
        spec = {"versions": {"legacy": legacy}, "route": {"legacy": "100%"}, **(spec or {})}
        done = self.node.apply("Model", model, spec)
        self.service.calls.clear()
        return done.stdout + done.stderr

    def shadow(self, model, version, **shadow):
        """Returns the warnings."""
        done = self.node.apply("Model", model, {"versions": {"v1": version}, "shadows": [{"version": "v1", **shadow}]})
        return done.stdout + done.stderr

    def python_model(self, name, sample, outputs):
        (folder := self.folder / name).mkdir()
        (folder / "model.py").write_text(f"sample = {sample}\npredict = lambda rows: {outputs}")
        return {"artifact": folder}

    def first_difference(self, model, body):
        logged = f"SELECT * FROM shadows WHERE model = '{model}'"
        return eventually("a copy is logged", lambda: self.predict(model, body) and self.node.query(logged))[0][
            "difference"
        ]

    def predict(self, model, body, query=""):
        status, _, text = self.node.post(f"/v1/models/{model}:predict{query}", body)
        return status, json.loads(text)

    @pytest.mark.long
    def test_any_json_and_any_response_pass_unchanged_also_through_a_peer(self):
        peer = Node("--join", self.node.peer)
        self.addCleanup(peer.stop)
        self.declare("any", {"x": 1.5, "zip": 94103}, {"score": 0.5}, spec={"capture": {}})
        self.node.run("node", "drain", peer.node_id())
        eventually("the peer forwards", lambda: peer.post("/v1/models/any:predict", {"x": 1, "zip": 1})[0] == 200)
        draw = random.Random(143)
        for number in range(100):
            body, query = any_json(draw).encode(), draw.choice(["", "?a=1+2&a=%C3%A4", "?key=a&flag"])
            status, kind = draw.choice([200, 200, 201, 400, 404, 409, 422]), draw.choice([JSON, "text/plain"])
            answer = (status, kind, (any_json(draw) + draw.choice(["", " and a text"])).encode())
            self.service.respond = lambda *_, answer=answer: answer
            self.service.calls.clear()
            with self.subTest(body=body, answer=answer):
                got, headers, text = (self.node, peer)[number % 2].ask("POST", f"/v1/models/any:predict{query}", body)
                self.assertEqual((got, headers["content-type"], text), answer)
                self.assertEqual(self.service.calls, [("/score" + query, JSON, body)])
        self.assertGreater(peer.metric('starling_forwarded_requests_total{outcome="answered"}'), 10)
        logged = "SELECT count(*) AS n FROM any"
        eventually("all are logged", lambda: self.node.query(logged.replace("any", '"any"'))[0]["n"] > 100)
        for side in ("request", "response"):
            self.assertGreater(self.node.metric(f'starling_underived_calls_total{{side="{side}"}}'), 0)
        eventually("it is shown", lambda: "do not fit its inputs" in self.node.attempt("status", "-o", "json").stdout)
        self.node.run("node", "remove", peer.node_id())

    def test_a_local_model_shadows_and_replaces_a_service_with_nested_bodies(self):
        body, answer = {"user": {"age": 1.5}, "x": 2.5}, {"result": {"p": 4.0}}
        outputs = {"outputs": {"score": "result.p"}}
        self.declare("nested", body, answer, outputs, {"capture": {}})
        (self.folder / "sum.onnx").write_bytes(sum_of("user.age", "x"))
        local = {"versions": {"v1": {"artifact": self.folder / "sum.onnx"}}, "shadows": [{"version": "v1"}]}
        self.node.apply("Model", "nested", local)

        def agreeing():
            self.assertEqual(self.predict("nested", body), (200, {"score": 4.0}))
            return self.node.query("SELECT * FROM shadows WHERE model = 'nested'")

        self.assertIsNone(eventually("a copy is logged", agreeing)[0]["difference"])
        self.node.apply("Model", "nested", {"shadows": [], "route": {"v1": "100%"}})
        self.assertEqual(self.predict("nested", body | {"other": 1})[0], 400)
        self.node.run("delete", "remote", "nested.legacy")
        self.assertEqual(self.predict("nested", body), (200, {"score": 4.0}))
        self.assertIn("field 'user.age'", self.predict("nested", body | {"user": {"age": "old"}})[1]["error"])
        self.node.apply("Model", "nested", {"passThrough": ["id"]})
        self.assertEqual(self.predict("nested", body | {"id": "c1"}), (200, {"score": 4.0, "id": "c1"}))

    def test_a_service_gets_csv_as_it_is_and_its_shadow_gets_the_rows(self):
        self.declare("lines", [{"a": 1.5, "b": 2.5}], [{"score": 4.0}], spec={"capture": {}})
        (self.folder / "lines.onnx").write_bytes(sum_of("a", "b"))
        self.shadow("lines", {"artifact": self.folder / "lines.onnx", "columns": ["b", "a"]})

        def post(path, body):
            return self.node.ask("POST", f"/v1/models/{path}:predict", body, {"Content-Type": "text/csv"})

        for body in (b"a;b\n1,5;2,5\n", b"b,a\r\n2.5,1.5\r\n", b"2.5,1.5", b"5"):
            status, _, text = post("lines", body)
            self.assertEqual((status, json.loads(text)), (200, [{"score": 4.0}]))
            self.assertEqual(self.service.calls[-1][1:], ("text/csv", body))
        agreeing = "SELECT * FROM shadows WHERE model = 'lines' AND difference IS NULL AND outputs.score = 4"
        eventually("a copy agrees", lambda: post("lines", b"2.5,1.5") and self.node.query(agreeing))
        self.assertEqual(post("lines/versions/v1", b"2.5,1.5")[::2], (200, b"4.0\n"))
        status, _, text = post("lines/versions/v1", b"a,b\n1\n")
        self.assertEqual((status, json.loads(text)["error"]), (400, "row 1: expected 2 values, got 1"))

    def test_pass_through_fields_and_empty_requests_leave_the_calls_and_the_log_whole(self):
        spec = {"passThrough": ["id"], "capture": {}}
        self.declare("ids", {"user": {"age": 1.5}}, {"score": 0.5, "echo": {"id": "c0"}}, spec=spec)
        self.service.respond = lambda _, body: {"score": 0.5, "echo": {"id": "c0"}} if json.loads(body) else []
        for body in ([], {"user": {"age": 2.5}, "id": "c1"}):
            self.assertEqual((self.predict("ids", body)[0], json.loads(self.service.calls[-1][2])), (200, body))
        logged = self.node.query("SELECT outputs.score AS score FROM ids WHERE kept.id = 'c1'")
        self.assertEqual(logged, [{"score": 0.5}])
        said = self.node.apply("Model", "ids", {"capture": {"drop": ["id"]}}).stderr
        self.assertIn("does not cover 'echo.id'", said)

    def test_a_successor_that_cannot_answer_as_the_service_does_is_not_promoted(self):
        self.declare("strict", [{"x": 1.5}], {"score": 1}, format="row")
        code = 'sample = {"x": [1.5, 2.5]}\npredict = lambda rows: {"score": [1] * len(rows["x"])}'
        (folder := self.folder / "strict").mkdir()
        (folder / "model.py").write_text(code)
        self.node.apply("Model", "strict", {"versions": {"v1": {"artifact": folder}}, "shadows": [{"version": "v1"}]})
        self.service.respond = lambda *_: {"score": 0.25}

        def compared():
            self.assertEqual(self.predict("strict", {"x": 1.5}), (200, {"score": 0.25}))
            traffic = json.loads(self.node.run("get", "routes", "strict", "-o", "json"))[0]["shadow_traffic"]
            return traffic and traffic[0]["compared"] and traffic[0]

        self.assertEqual(eventually("it is counted", compared)["agreed"], 0)
        self.node.apply("Model", "strict", {"shadows": []})
        canary = {"canary": {"steps": [{"weight": "50%", "pause": "1h"}, {"weight": "100%"}]}}
        plan = {"model": "strict", "to": "v1", "interval": "200ms", "strategy": canary, "gates": []}
        self.node.apply("Rollout", "strict", plan)

        def is_held():
            for _ in range(20):
                self.predict("strict", {"x": 1.5, "channel": "web"})
            return "v1 declined" in self.node.run("rollout", "status", "strict")

        eventually("it is held", is_held)

    def test_a_local_model_takes_over_the_wrapper_keys_and_nested_rows_of_a_service(self):
        def respond(_, body):
            return {"result": [{"p": {"sum": row["x"] + row["y"]}} for row in json.loads(body)["in"]["data"]]}

        body = {"in": {"data": [{"x": 1.5, "y": 2.5}, {"x": 0.5, "y": 0.25}]}}
        spec = {"envelope": {"request": "in.data", "response": "result"}, "capture": {}}
        typed = {"options": {"inputs": {name: {"type": "FP32"} for name in "xy"}}}
        self.declare("wrapped", body, respond, typed, spec)
        expected = (200, respond("", json.dumps(body)))
        self.assertEqual(self.predict("wrapped", body), expected)
        logged = eventually("rows are logged", lambda: self.node.query("SELECT inputs, outputs FROM wrapped")[1:])
        self.assertEqual(logged[0]["inputs"]["x"] + logged[0]["inputs"]["y"], logged[0]["outputs"]["p.sum"])

        (self.folder / "xy.onnx").write_bytes(sum_of("x", "y"))
        local = {"artifact": self.folder / "xy.onnx", "outputs": {"p.sum": "score"}}
        self.node.apply("Model", "wrapped", {"versions": {"v1": local}})
        canary = {"from": "legacy", "to": "v1", "strategy": {"canary": {"steps": [{"weight": "100%"}]}}}
        done = self.node.apply("Rollout", "unwrap", {"model": "wrapped", "gates": [], **canary})
        self.assertIn("'v1' writes null if the service leaves out a key of `result[].p`\n", done.stderr + done.stdout)
        eventually("it has the traffic", lambda: self.predict("wrapped", body | {"other": 1})[0] == 400)
        self.service.calls.clear()
        self.assertEqual((self.predict("wrapped", body), self.service.calls), (expected, []))
        self.assertEqual(self.predict("wrapped", {"x": 1, "y": 2}), (200, {"p.sum": 3.0}))

    def test_local_versions_answer_as_their_services_did(self):
        for forms in [
            "nested keys result",
            "vector labels plain",
            "matrix nested columns",
            "wrapped lists beside",
            "instances value predictions",
        ]:
            with self.subTest(forms):
                Cutover(*forms.split()).check(self, self.node, self.folder)

    @pytest.mark.long
    def test_a_pickle_with_column_names_takes_a_list_of_features_and_answers_with_a_list(self):
        body = {"features": [1.5, 9.5]}
        self.declare("listed", body, {"prediction": [2]}, spec={"capture": {}})
        table = pd.DataFrame({"length": [1.5, 9.5], "width": [9.5, 1.5]})
        joblib.dump(DecisionTreeClassifier().fit(table, [2, 1]), pickle := self.folder / "tree.joblib")
        flat = {"artifact": pickle, "outputs": {"prediction": "label"}}
        with self.assertRaisesRegex(AssertionError, r"`shape: \[1\]` puts"):
            self.node.apply("Model", "listed", {"versions": {"flat": flat}, "shadows": [{"version": "flat"}]})
        listed = {"artifact": pickle, "outputs": {"prediction": {"from": "label", "shape": [1]}}}
        self.assertIn("takes `features` as `length, width`", self.shadow("listed", listed))
        self.assertIsNone(self.first_difference("listed", body))
        self.assertIn("still has traffic", self.node.attempt("delete", "remote", "listed.legacy").stderr)
        self.node.apply("Model", "listed", {"shadows": [], "route": {"v1": "100%"}})
        self.node.run("model", "delete", "listed", "--version", "legacy")
        for request in ({"features": [9.5, 1.5]}, {"width": 1.5, "length": 9.5}):
            self.assertEqual(self.predict("listed", request), (200, {"prediction": [1]}))
        logged = "SELECT inputs.width AS width FROM listed WHERE inputs.length = 9.5"
        eventually("both are logged", lambda: self.node.query(logged) == [{"width": 1.5}] * 2)
        self.assertEqual(self.predict("listed", body | {"typo": 1})[0], 400)

    def test_a_guessed_integer_is_named_and_feeds_a_float32_input(self):
        self.assertIn("INT64 is guessed for 'amount'", self.declare("guess", {"amount": 750}, 0.5))
        self.predict("guess", {"amount": 2.5})
        eventually("it is shown", lambda: "integer input 'amount'" in self.node.attempt("status", "-o", "json").stdout)
        (onnx := self.folder / "guess.onnx").write_bytes(sum_of("x"))
        warning = self.shadow("guess", {"artifact": onnx, "outputs": {"output": "score"}})
        self.assertRegex(warning, "takes `amount` as `x`.*integer input 'amount'")
        for amount in (3, 2.5):
            self.assertEqual(self.predict("guess/versions/v1", {"amount": amount}), (200, amount))

    def test_a_start_names_each_difference_and_the_raft_log_has_no_value_or_other_key(self):
        rows = [{"x": 1.5, "note": "zq7-a", "items": [{"zq7-b": 1}]}, {"x": 2.5}]
        row = {"score": 0.5, "time": "zq7-c", "tags": [{"zq7-d": 1}]}
        spec = {"envelope": {"response": "result"}, "capture": {}}
        self.declare("named", rows, lambda _, body: {"result": [row] * len(json.loads(body)), "zq7-e": 1}, spec=spec)
        outputs = """[{"score": 0.5, "time": "now", "tags": [{"zq7-d": 1.0}], "label": it} for it in rows["note"]]"""
        local = self.python_model("named", {"x": [1.5], "note": ["a"]}, outputs)
        with self.assertRaisesRegex(AssertionError, "every output is ignored"):
            self.shadow("named", local, comparison="ignore")
        warning = self.shadow("named", local, comparison={"outputs": {"time": "ignore", "label": "ignore"}})
        for part in (
            "leaves out `note`",
            "refuses the keys in the request",
            "keys next to `result`",
            "adds `result[].label`",
        ):
            self.assertIn(part, warning)
        self.assertEqual(self.service.calls, [])
        stored = {path: text for path, text in files(self.node.data).items() if "json_outputs" in text}
        self.assertTrue(stored)
        self.assertEqual(places_with("zq7-", stored), {})
        self.assertIsNone(self.first_difference("named", [{"x": 1.5}, {"x": 2.5}]))

    @pytest.mark.long
    def test_a_key_that_the_service_leaves_out_is_not_null(self):
        rows = [{"p": 0.5, "note": None}, {"hint": "large", "limit": 2.5, "p": 0.5, "note": "a"}]
        sample = [{"x": 0.5}, {"x": 1.5}]
        spec = {"capture": {}}
        self.declare("sparse", sample, lambda _, body: rows[int(json.loads(body)["x"])], spec=spec, format="row")
        local = self.python_model("sparse", {"x": [0.5, 1.5]}, f'[{rows}[int(x)] for x in rows["x"]]')
        self.assertNotIn("adds", self.shadow("sparse", local))
        for body, row in zip(sample, rows, strict=True):
            self.assertEqual(self.predict("sparse/versions/v1", body), (200, row))
        self.assertIsNone(self.first_difference("sparse", sample[0]))

    @pytest.mark.long
    def test_a_successor_answers_an_empty_list_as_its_service_did(self):
        def records(rows):
            return [{"p": row["x"]} for row in rows]

        rows = [{"x": 0.5}, {"x": 1.5}]
        local = self.python_model("empty", {"x": [0.5, 1.5]}, '{"p": rows["x"]}')
        wrapped = {"envelope": {"request": "in", "response": "out"}}
        for model, form, sample, empty, respond, spec in [
            ("empty-rows", "rows", rows, [], records, None),
            ("empty-columns", "json", rows, [], lambda body: {"p": [row["x"] for row in body]}, None),
            ("empty-wrapped", "json", {"in": rows}, {"in": []}, lambda body: {"out": records(body["in"])}, wrapped),
        ]:
            with self.subTest(model):
                self.declare(model, sample, lambda _, body, to=respond: to(json.loads(body)), spec=spec, format=form)
                self.shadow(model, local)
                self.assertEqual(self.predict(f"{model}/versions/v1", empty), (200, respond(empty)))
                self.node.apply("Model", model, {"shadows": [], "route": {"v1": "100%"}})
                for body in (empty, sample):
                    self.assertEqual(self.predict(model, body), (200, respond(body)))

    @pytest.mark.long
    def test_the_refusal_of_a_nested_output_names_the_remedy(self):
        self.declare("dotted", {"x": 0.5}, {"result": {"p": 0.5}})
        local = self.python_model("dotted", {"x": [0.5]}, '[{"result": {"p": x}, "n": 1} for x in rows["x"]]')
        with self.assertRaisesRegex(AssertionError, "under dotted names"):
            self.shadow("dotted", local)

    @pytest.mark.long
    def test_a_start_names_a_status_other_than_200(self):
        (onnx := self.folder / "created.onnx").write_bytes(sum_of("x"))
        version = {"options": {"inputs": {"x": {"type": "FP32"}}}}
        local = {"artifact": onnx, "outputs": {"score": {"from": "score", "type": "FP64"}}}
        for form in ("json", "row"):
            self.declare(f"created-{form}", {"x": 0.5}, (201, JSON, b'{"score": 0.5}'), version, format=form)
            self.assertIn("status 200 instead of 201", self.shadow(f"created-{form}", local))

    def test_a_list_that_is_empty_for_the_sample_stays_a_list(self):
        self.declare("reasons", {"x": 0.5}, {"reasons": [], "p.yes": 1}, format="row")
        outputs = '[{"reasons": ["large"] * int(x), "p.yes": 1} for x in rows["x"]]'
        self.assertNotIn(
            "the service", self.shadow("reasons", self.python_model("reasons", {"x": [0.5, 2.5]}, outputs))
        )
        self.assertEqual(self.predict("reasons/versions/v1", {"x": 1.5}), (200, {"reasons": ["large"], "p.yes": 1}))

    def test_a_response_in_plain_text_stays_one_and_a_dropped_input_stays_dropped_under_its_new_name(self):
        self.declare("words", {"text": "a b"}, (200, "text/plain", b"A B"), spec={"capture": {"drop": ["text"]}})
        local = self.python_model("words", {"line": ["a"]}, '[it.upper() for it in rows["line"]]')
        self.assertIn("takes `text` as `line`", self.shadow("words", local))
        _, headers, text = self.node.post("/v1/models/words/versions/v1:predict", {"text": "c d"})
        self.assertEqual((headers["content-type"], text), ("text/plain; charset=utf-8", "C D"))
        self.assertEqual(self.node.ask("GET", "/v1/models/words/schema.json")[0], 404)
        logged = self.node.run("query", "SELECT * FROM words", "-o", "json")
        self.assertIn("C D", logged)
        self.assertNotIn("c d", logged)

    def test_rebuilt_calls_get_the_envelope_and_all_digits_of_a_float32_column(self):
        sample = self.folder / "narrow.parquet"
        parquet.write_table(pyarrow.table({"x": pyarrow.array([1.5], pyarrow.float32())}), sample)
        answer, spec = {"result": [{"score": 0.5}]}, {"envelope": {"request": "data", "response": "result"}}
        self.declare("narrow", None, answer, {"sample": sample}, spec, format="rows")
        self.assertEqual(json.loads(self.node.ask("GET", "/v2/models/narrow")[2])["inputs"][0]["datatype"], "FP32")
        (self.folder / "x.onnx").write_bytes(sum_of("x"))
        row = {"x": 1234567.891}
        for versions in ({}, {"v1": {"artifact": self.folder / "x.onnx"}}):
            self.node.apply("Model", "narrow", {"versions": versions} if versions else {})
            self.service.calls.clear()
            self.assertEqual(self.predict("narrow", {"data": [row]}), (200, answer))
            self.assertEqual(self.predict("narrow", row), (200, {"score": 0.5}))
            wide = tensor("x", [1], datatype="FP64", data=[row["x"]])
            self.assertEqual(self.node.infer("narrow", {"inputs": [wide]})[0], 200)
            self.assertEqual([json.loads(sent) for *_, sent in self.service.calls], [{"data": [row]}] * 3)
        eventually("it is loaded", lambda: self.predict("narrow/versions/v1", row)[0] == 200)
        self.assertEqual(self.predict("narrow/versions/v1", {"data": row}), (200, {"result": {"score": 1234567.9}}))

    def test_a_service_that_takes_only_bodies_refuses_a_stream(self):
        self.declare("bodies", {"x": 1.5}, {"score": 0.5})
        topics = {"from": "kafka://127.0.0.1:1/in", "to": "kafka://127.0.0.1:1/out"}
        with self.assertRaisesRegex(AssertionError, "version 'legacy' has `format: json`, which takes no stream"):
            self.node.apply("Job", "bodies", {"model": "bodies", **topics})

    def test_a_format_keeps_translating_the_forms_that_are_not_its_own(self):
        rows = [{"monthly_charges": 1.5, "hour": 3}, {"monthly_charges": 2.5}]
        self.declare("forms", rows, {"score": 0.5}, format="row")
        for body, expected in [
            (rows[1], [rows[1]]),
            ({"monthly_charges": "3", "more": [1]}, [{"monthly_charges": "3", "more": [1]}]),
            ({"Monthly Charges": 2.5}, [rows[1]]),
            ({"instances": [rows[1]]}, [rows[1]]),
            ({"monthly_charges": [2.5, 2.5]}, [rows[1]] * 2),
        ]:
            self.service.calls.clear()
            self.assertEqual(self.predict("forms", body)[0], 200)
            self.assertEqual([json.loads(sent) for *_, sent in self.service.calls], expected)

    def test_declared_inputs_replace_the_guesses_of_the_sample(self):
        inputs = {"x": {"type": "FP32"}, "tags": {"shape": [-1]}, "zip": {"type": "BYTES"}}
        version, sample = {"options": {"inputs": inputs}}, {"tags": [1, 2], "x": 1}
        body = {"tags": [1, 2, 3], "x": 0.5, "zip": "02134"}
        for format in ("json", "row"):
            self.declare(model := f"typed_{format}", sample, {"score": 0.5}, version, {"capture": {}}, format=format)
            described = json.loads(self.node.ask("GET", f"/v2/models/{model}")[2])["inputs"]
            self.assertEqual([it["datatype"] for it in described], ["INT64", "FP32", "BYTES"])
            self.assertEqual(self.predict(model, body), (200, {"score": 0.5}))
            (logged,) = eventually("it is logged", lambda it=model: self.node.query(f"SELECT inputs FROM {it}"))
            self.assertEqual(logged["inputs"], body)

    def test_a_failed_apply_leaves_the_answers_and_the_documents_as_they_were(self):
        self.declare(
            "kept",
            [{"x": 1.5}],
            lambda path, _: (500, "application/json", b"{}") if path == "/bad" else {"y": len(path)},
        )
        documents = lambda: [
            self.node.run("get", kind, "-o", "json").count('"kept') for kind in ("remotes", "envelopes")
        ]
        before = self.predict("kept", {"x": 2}), documents()
        sample = self.folder / "kept.json"
        at = lambda path: {"remote": {"url": self.service.url + path, "format": "json"}, "sample": sample}
        with self.assertRaisesRegex(AssertionError, "was not applied"):
            versions = {"legacy": at("/elsewhere"), "new": at("/bad")}
            self.node.apply("Model", "kept", {"versions": versions, "envelope": {"response": "y"}})
        eventually("all is as before", lambda: (self.predict("kept", {"x": 2}), documents()) == before)

    def test_a_secret_address_reaches_no_caller_and_no_log(self):
        self.declare("secret", {"x": 1.5}, {"score": 0.5}, url={"env": "HOOK"})
        for status in (200, 400, 404, 500):
            self.service.respond = lambda path, _, status=status: (status, JSON, json.dumps({"at": path}).encode())
            got, answer = self.predict("secret", {"x": 1}, "?code=mine&page=2&routing_key=u")
            self.assertEqual((got, self.service.calls[-1][0]), (status, f"/{SECRET}/score?code=own&page=2"))
            self.assertNotRegex(json.dumps(answer) + self.node.log(), f"{SECRET}|code=own")
        self.declare("header", {"x": 1.5}, {"score": 0.5}, headers={"authorization": {"env": "TOKEN"}})
        for status in (200, 400):
            for echo in (TOKEN, TOKEN.replace("/", "\\/"), urllib.parse.quote(TOKEN, safe="")):
                answer = (status, JSON, f'{{"at": "{echo}"}}'.encode())
                self.service.respond = lambda *_, answer=answer: answer
                self.assertNotIn("12345678", str(self.predict("header", {"x": 1})))

    def test_a_tensor_server_gets_parameters_and_outputs_and_may_return_other_rows(self):
        inputs = [tensor("image", [-1, 4]), tensor("mask", [-1, 4])]
        config = {"max_batch_size": 0, "input": [{"name": "image"}, {"name": "mask", "optional": True}]}
        outputs = {"boxes": tensor("boxes", [3, 1], data=[1, 2, 3]), "extra": tensor("extra", [1], data=[7])}

        def respond(path, body):
            if path.endswith("/infer"):
                return {"outputs": [outputs[it["name"]] for it in json.loads(body).get("outputs", [{"name": "boxes"}])]}
            return config if path.endswith("/config") else {"inputs": inputs, "outputs": [tensor("boxes", [-1, 1])]}

        self.declare("boxes", None, respond, format="v2", url=self.service.url + "/v2/models/d/versions/1")
        image = tensor("image", [1, 4], data=[1, 2, 3, 4], parameters={"content_type": "np"})
        named = [{"name": "extra"}, {"name": "boxes"}]
        for request in ({"inputs": [image]}, {"inputs": [image], "parameters": {"top": 3}, "outputs": named}):
            status, answer = self.node.infer("boxes", request)
            self.assertEqual((status, answer.get("outputs")), (200, respond("/infer", json.dumps(request))["outputs"]))
            self.assertEqual(json.loads(self.service.calls[-1][2]), request)

    def test_only_a_stream_is_told_to_wait_in_an_outage_and_a_table_names_a_bad_row(self):
        def respond(_, body):
            rows = json.loads(body)
            return (500, JSON, b"{}") if {"x": 13} in rows else [{"y": row["x"]} for row in rows]

        self.declare("down", [{"x": 1}], respond, format="rows", sideEffects=False)
        (self.folder / "rows.csv").write_text("x\n11\n12\n13\n14\n")
        done = self.node.attempt("run", "down", "--from", self.folder / "rows.csv", "--to", "-", "--format", "ndjson")
        self.assertRegex(done.stderr, r"(row 3|line 4)\b")
        self.assertEqual(self.predict("down", [{"x": 13}], "?starling_count_with=g")[0], 500)
        self.service.respond = lambda *_: (502, JSON, b"{}")
        statuses = [self.predict("down", [{"x": 1}], query)[0] for query in ("", "?starling_count_with=g")]
        self.assertEqual(statuses, [500, 503])


if __name__ == "__main__":
    unittest.main()
