"""The inference log keeps names, gaps, lists and parameters, so that queries, erasure and replays find them."""

import contextlib
import json
import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import duckdb
import joblib
import numpy as np
import onnx_file
import pandas as pd
import pytest
import warm_python
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LinearRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder
from sum_model import sum_of

from node import Node, eventually

# With its default, version 2 differs from version 1. With any factor that a caller sends, it does not.
SCALE = """
sample = {"x": [1.0, 2.0]}
params = {"factor": DEFAULT}

def predict(rows, params):
    return {"y": [x * params["factor"] for x in rows["x"]], "note": [None if x == 0 else "ok" for x in rows["x"]]}
"""
RANK = """
sample = {"x": [0.2, 0.9, 0.4]}

def predict(rows):
    return {"rank": (SIGN * rows["x"]).argsort().argsort() + 1.0}
"""
SEARCH = """
sample = {"q": ["a", "b"], "d": ["x", "yy"]}

def predict(rows):
    return {"score": [SIGN * 1.0 * len(rows["q"][0]) * len(text) for text in rows["d"]]}
"""
GAPS = """
import pandas as pd

sample = pd.DataFrame({"visits": [NUMBER, 2]})

def predict(rows):
    return {"y": rows["visits"].astype(float).fillna(-1)}
"""
COUNT_TAGS = """
class Count:
    def predict(self, rows, params=None):
        return [float(len(tags)) for tags in rows["tags"]]

def _load_pyfunc(path):
    return Count()
"""


class LogNames(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        temporary = tempfile.TemporaryDirectory(prefix="starling-log-names-")
        cls.addClassCleanup(temporary.cleanup)
        cls.folder = Path(temporary.name)
        cls.enterClassContext(warm_python.as_default("pandas", "sklearn.impute", "sklearn.linear_model"))
        cls.enterClassContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"))
        cls.node = Node("--job-places", cls.folder)
        cls.addClassCleanup(cls.node.stop)

    def write(self, name, text):
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def send(self, path, body):
        status, _, text = self.node.post(path, body)
        self.assertEqual(status, 200, text)

    def capture(self, model, path, body, **rules):
        """Turns logging on, and repeats a request until it is logged."""
        eventually("logging can be declared", lambda: self.node.attempt("get", "captures").returncode == 0)
        self.node.apply("Capture", model, rules)

        def is_logged():
            self.send(path, body)
            done = self.node.attempt("query", f"SELECT decision FROM {model}", "-o", "json")
            return done.returncode == 0 and "decision" in done.stdout

        eventually("a request is logged", is_logged)

    # For each input: its type and values in v1 and in v2, and the type of DuckDB that holds them all.
    CHANGED = {  # noqa: RUF012
        "amount": ("FP32", [10.5, None], "FP64", [5000.25, 0.1], "DOUBLE"),
        "visits": ("INT8", [1, 2], "INT64", [2**40, 4], "BIGINT"),
        "fee": ("INT64", [1, 2], "FP32", [0.5, None], "DOUBLE"),
        "shop": ("INT64", [2**60 + 1, 2**60 + 2], "FP64", [7, None], "BIGINT"),
        "zip": ("INT32", [10115, 7], "BYTES", ["01067", "7"], "VARCHAR"),
    }

    def serve_changed(self, model):
        for label, at in ("v1", 0), ("v2", 2):
            copies = [(name, f"{name}2", changed[at], [-1]) for name, changed in self.CHANGED.items()]
            self.node.serve(model, label, onnx_file.identity(copies))
        self.node.apply("Model", model, {"capture": {"audit": "required"}})

    def send_changed(self, node, model, label):
        columns = {name: changed[1 if label == "v1" else 3] for name, changed in self.CHANGED.items()}
        rows = [dict(zip(columns, row)) for row in zip(*columns.values())]
        eventually("it is served", lambda: node.post(f"/v1/models/{model}/versions/{label}:predict", rows)[0] == 200)
        node.query(f"SELECT count(*) FROM {model}")
        return rows

    def assert_like_duckdb(self, model, rows):
        sent = duckdb.connect()
        sent.execute(f"CREATE TABLE t ({', '.join(f'{name} {it[4]}' for name, it in self.CHANGED.items())})")
        sent.executemany("INSERT INTO t VALUES (?, ?, ?, ?, ?)", [list(row.values()) for row in rows])
        for name in self.CHANGED:
            sql = "SELECT count({0}) AS n, min({0}) AS low, max({0}) AS high, count(DISTINCT {0}) AS kinds FROM {1}"
            expected = [dict(zip(["n", "low", "high", "kinds"], sent.sql(sql.format(name, "t")).fetchall()[0]))]
            self.assertEqual(self.node.query(sql.format(f"inputs.{name}", model)), expected)
            self.assertEqual(self.node.query(sql.format(f"outputs.{name}2", f"(SELECT * FROM {model})")), expected)
        self.assertEqual(
            self.node.query(f"SELECT sum(inputs.amount) AS s FROM {model} WHERE inputs.fee < 1"), [{"s": 5000.25}]
        )
        self.assertEqual(
            self.node.query(f"SELECT inputs.* FROM {model} WHERE inputs.visits = 1")[0].keys(), self.CHANGED.keys()
        )

    def test_a_name_has_the_rows_of_all_versions(self):
        self.serve_changed("changed")
        rows = [row for label in ("v1", "v2") for row in self.send_changed(self.node, "changed", label)]
        self.assert_like_duckdb("changed", rows)
        self.assertEqual(self.node.query("SELECT count(inputs.amount_float64) AS n FROM changed"), [{"n": 2}])
        self.assertIn(
            "TRY_CAST(inputs.zip AS DOUBLE)", self.node.attempt("query", "SELECT inputs.zip FROM changed").stderr
        )
        self.assertNotIn("note", self.node.attempt("query", "SELECT inputs.fee FROM changed").stderr)

    @pytest.mark.long
    def test_two_nodes_may_have_seen_the_types_in_opposite_orders(self):
        other = Node("--join", self.node.peer)
        self.addCleanup(other.stop)
        self.serve_changed("opposite")
        eventually("it logs", lambda: "opposite" in other.attempt("get", "captures").stdout)
        order = [(self.node, "v1"), (other, "v2"), (other, "v1")]
        self.assert_like_duckdb(
            "opposite", [row for node, label in order for row in self.send_changed(node, "opposite", label)]
        )
        self.node.run("node", "remove", str(other.node_id()), "--yes")

    def test_each_name_has_its_own_column(self):
        values = {"T": 3, "t": -2, "plan=pro": 1, "plan_pro": 0, "monthly fee": 7, "Secret": 9}
        copies = [(name, f"out{place}", "FP32", [-1]) for place, name in enumerate(values)]
        self.node.serve("oven", "v1", onnx_file.identity(copies))
        tensors = [{"name": name, "datatype": "FP32", "shape": [1], "data": [value]} for name, value in values.items()]
        path = "/v2/models/oven/infer"
        self.capture("oven", path, {"inputs": tensors}, drop=["secret"])
        self.send(path, {"inputs": tensors[::-1]})

        logged = {"T": 3, "t": -2, "plan=pro": 1, "plan_pro": 0, "monthly_fee": 7}
        self.assertEqual(self.node.query("SELECT DISTINCT inputs.* FROM oven"), [logged])
        found = self.node.query('SELECT DISTINCT inputs.t, inputs."monthly fee" FROM oven WHERE inputs."T" = 3')
        self.assertEqual(found, [{"t": -2, "monthly fee": 7}])
        self.assertEqual(self.node.query("SELECT max(inputs.monthly_fee) AS fee FROM oven"), [{"fee": 7}])
        query = 'SELECT inputs.*, 9 AS "Secret" FROM oven'
        replay = self.node.run("run", "oven", "--query", query, "--to", "-", "--format", "ndjson")
        self.assertEqual({(row["out0"], row["out1"]) for row in map(json.loads, replay.splitlines())}, {(3, -2)})

        self.node.run("forget", "oven", "--where", 'inputs."monthly fee" = 7 AND inputs.t = -2')
        self.assertEqual(self.node.query("SELECT count(*) AS count FROM oven"), [{"count": 0}])

    @pytest.mark.long
    def test_missing_outputs_are_null_and_a_replay_uses_the_logged_parameters(self):
        for label, default in [("v1", "1.0"), ("v2", "5.0")]:
            self.node.serve("scale", label, self.write(f"{label}/model.py", SCALE.replace("DEFAULT", default)).parent)

        def request(factor):
            x = {"name": "x", "datatype": "FP64", "shape": [2], "data": [0, 4]}
            return {"inputs": [x], "parameters": {"factor": factor}}

        path = "/v2/models/scale/infer"
        self.capture("scale", path, request(2))
        self.send(path, request(0.5))
        found = self.node.query("SELECT DISTINCT inputs.x FROM scale WHERE outputs.note IS NULL")
        self.assertEqual(found, [{"x": 0}])
        compared = self.node.run("compare", "scale", "v1", "v2", "--trust-code")
        self.assertRegex(compared, r"(?m)^y +0 \(0\.0%\)")
        none = self.node.attempt("compare", "scale", "v1", "v2", "--trust-code", "--where", "inputs.x < 0")
        self.assertEqual((none.returncode, "no rows were compared" in none.stderr), (1, True), none.stderr)

        self.node.apply("Capture", "scale", {"drop": ["factor?"]})
        refused = self.node.attempt("compare", "scale", "v1", "v2", "--trust-code")
        self.assertNotEqual(refused.returncode, 0)
        self.assertIn("'factor'", refused.stderr)

    @pytest.mark.long
    def test_the_rows_of_a_rankers_request_are_replayed_together(self):
        for label, sign in [("v1", "1"), ("v2", "-1")]:
            self.node.serve("ranker", label, self.write(f"rank-{label}/model.py", RANK.replace("SIGN", sign)).parent)
        self.node.run("route", "set", "ranker", "v1=100%")
        path = "/v1/models/ranker:predict"
        self.capture("ranker", path, [{"x": -1.0}])
        body = {"id": "ranked", "inputs": [{"name": "x", "datatype": "FP64", "shape": [4], "data": [1, 2, 3, 4]}]}
        self.send("/v2/models/ranker/versions/v1/infer", body)

        def compare(*flags):
            return self.node.run("compare", "ranker", "v1", "v2", "--trust-code", *flags)

        self.assertRegex(compare("--where", "inputs.x > 0"), r"(?m)^rank +4 \(100\.0%\) +2\.0000 +3\.0000")
        self.assertRegex(compare("--limit", "1"), r"(?m)^rank +1 \(100\.0%\) +3\.0000")

        # Every second row has a label, which is its rank in v2.
        body["inputs"][0] |= {"shape": [50], "data": list(range(100, 150))}
        decision = self.node.post("/v2/models/ranker/versions/v1/infer", body)[1]["x-starling-decision"]
        self.send("/v1/feedback", [{"decision": decision, "row": row, "value": 50 - row} for row in range(0, 50, 2)])
        self.node.apply("Quality", "ranker", {"labels": "feedback", "task": "regression"})
        measured = self.node.run("quality", "ranker", "v1", "v2")
        self.assertRegex(measured, r"(?m)^mae +25\.\d+ \(.*?\) +0(\.0+)? ")

        self.node.run("forget", "ranker", "--where", "inputs.x = 1")
        erased = self.node.attempt("compare", "ranker", "v1", "v2", "--trust-code", "--where", "inputs.x = 4")
        self.assertEqual(erased.returncode, 1, erased.stdout)

    @pytest.mark.long
    def test_versions_that_respell_and_widen_an_input_are_compared_on_all_its_rows(self):
        inputs = {"v1": ("Monthly Fee", "INT64", "Identity"), "v2": ("monthly_fee", "FP32", "Neg")}
        path = "/v1/models/widened:predict"
        for first, (label, (name, kind, operator)) in enumerate(inputs.items()):
            self.node.serve("widened", label, onnx_file.identity([(name, "y", kind, [-1])], operator))
            if first == 0:
                self.capture("widened", path, {name: 0})
            rows = [{name: 10 * first + fee} for fee in (1, 2, 3)]
            self.send(f"/v1/models/widened/versions/{label}:predict", rows)
        # A folder with the model's name is not what the command means.
        self.write("widened/model.py", "raise SystemExit")
        with contextlib.chdir(self.folder):
            compared = self.node.run("compare", "widened", "v1", "v2", "--where", "inputs.monthly_fee >= 3")
        self.assertRegex(compared, r"(?m)^y +4 \(100\.0%\) +19\.5000 +26\.0000")
        (self.folder / "double.onnx").write_bytes(onnx_file.identity([("monthlyFee", "y", "FP64", [-1])], "Neg"))
        checked = self.node.run("ci", self.folder / "double.onnx", "--against", "widened")
        self.assertIn("the same predictions as the live version", " ".join(checked.split()))

    @pytest.mark.long
    def test_the_gaps_of_an_integer_are_replayed_for_a_version_that_takes_floats(self):
        for label, number in [("v2", "1.5"), ("v1", "1")]:
            self.node.serve("gaps", label, self.write(f"gaps-{label}/model.py", GAPS.replace("NUMBER", number)).parent)
        self.capture("gaps", "/v1/models/gaps/versions/v1:predict", [{"visits": 3}, {"visits": None}])
        (logged,) = self.node.query("SELECT count(*) AS count FROM gaps")
        self.assertIn(f"the same {logged['count']} rows", self.node.run("compare", "gaps", "v1", "v2", "--trust-code"))

    def test_a_condition_finds_an_id_that_callers_send_as_a_string_and_as_a_number(self):
        self.node.serve("mixed", "v1", sum_of("a"))
        self.node.apply("Model", "mixed", {"passThrough": ["id"]})
        self.capture("mixed", "/v1/models/mixed:predict", {"a": 1, "id": "first"})
        for value in (9, "9", 10, "100"):
            self.send("/v1/models/mixed:predict", {"a": 1, "id": value})
        for condition, count in [("= '9'", 2), ("= 9", 2), ("> 9", 2), ("IN (10, 9)", 3), ("LIKE '10%'", 2)]:
            compared = self.node.run("compare", "mixed", "v1", "v1", "--where", f"kept.id {condition}")
            self.assertIn(f"the same {count} rows", compared, condition)

    def test_a_dropped_optional_input_is_not_replayed_with_its_default(self):
        for label, default in [("v1", 10), ("v2", 100)]:
            self.node.serve("bonus", label, sum_of("a", b=default))
        self.capture("bonus", "/v1/models/bonus:predict", {"a": 1, "b": 2}, drop=["b"])
        refused = self.node.attempt("compare", "bonus", "v1", "v2")
        self.assertIn("its input 'b', which `capture` drops", refused.stderr)
        self.assertNotEqual(refused.returncode, 0)

    def test_rows_from_the_time_of_an_earlier_drop_are_left_out_of_a_replay(self) -> None:
        self.node.serve("lifted", "v1", sum_of("a", b=10))
        path = "/v1/models/lifted:predict"
        self.capture("lifted", path, {"a": 1, "b": 2}, drop=["b"])
        self.node.apply("Capture", "lifted", {})
        self.send(path, {"a": 1, "b": 2})
        self.send(path, {"a": 1})
        compared = self.node.attempt("compare", "lifted", "v1", "v1")
        self.assertIn("the same 2 rows", compared.stdout)
        self.assertIn("left out: a version needs the input 'b'", compared.stderr)

    @pytest.mark.long
    def test_an_input_that_a_job_maps_from_a_dropped_column_is_not_replayed_with_its_default(self) -> None:
        self.node.serve("mapped", "v1", sum_of("a", b=10))
        self.capture("mapped", "/v1/models/mapped:predict", {"a": 1, "b": 2}, drop=["pay?"])
        table = self.write("mapped.csv", "a,pay\n1,2\n3,4\n")
        places = {"from": str(table), "to": f"{self.folder}/mapped/"}
        self.node.apply("Job", "mapped", {"model": "mapped", "map": {"b": "pay"}, "capture": True, **places})
        self.node.run("job", "run", "mapped", "--wait")
        compared = self.node.attempt("compare", "mapped", "v1", "v1")
        self.assertIn("left out: a version needs the input 'b'", compared.stderr)

    def test_a_field_of_a_dropped_object_is_not_replayed_with_its_default(self) -> None:
        self.node.serve("floors", "v1", sum_of("a", **{"address.floor": 10}))
        self.capture("floors", "/v1/models/floors:predict", {"a": 1, "address.floor": 2}, drop=["address"])
        refused = self.node.attempt("compare", "floors", "v1", "v1")
        self.assertIn("its input 'address.floor', which `capture` drops", refused.stderr)
        self.assertNotEqual(refused.returncode, 0)

    @pytest.mark.long
    def test_one_query_with_many_documents_is_replayed_as_it_was_sent(self):
        for label, sign in [("v1", "1"), ("v2", "-1")]:
            self.node.serve(
                "search", label, self.write(f"search-{label}/model.py", SEARCH.replace("SIGN", sign)).parent
            )
        self.capture("search", "/v1/models/search:predict", {"inputs": {"q": ["ab"], "d": ["x", "yy", "zzz"]}})
        compared = self.node.run("compare", "search", "v1", "v2", "--trust-code")
        self.assertRegex(compared, r"(?m)^score +\d+ \(100\.0%\) +12\.0000")

    @pytest.mark.long
    def test_lists_keep_their_lengths(self):
        self.write("tags/code/count_tags.py", COUNT_TAGS)
        signature = {"inputs": json.dumps([{"type": "array", "items": {"type": "string"}, "name": "tags"}])}
        flavors = {"python_function": {"loader_module": "count_tags", "code": "code"}}
        description = self.write("tags/MLmodel", json.dumps({"flavors": flavors, "signature": signature}))
        self.node.serve("basket", "v1", description.parent)
        body = {"dataframe_records": [{"tags": ["a", "b"]}, {"tags": ["c"]}]}
        self.capture("basket", "/v1/models/basket/invocations", body)
        found = self.node.query('SELECT inputs.tags FROM basket ORDER BY decision, "row" LIMIT 2')
        self.assertEqual(found, body["dataframe_records"])

    @pytest.mark.long
    def test_a_rejected_first_request_takes_no_column(self):
        self.node.serve(
            "first", "v1", onnx_file.identity([("amount", "y", "FP64", [-1]), ("note", "z", "BYTES", [-1])])
        )
        self.node.apply("Capture", "first", {})
        amount = {"name": "amount", "datatype": "FP64", "shape": [1, 2], "data": [1, 2]}
        note = {"name": "note", "datatype": "BYTES", "shape": [1], "parameters": {"binary_data_size": 5}}
        head = json.dumps({"inputs": [amount, note]}).encode()

        def is_logged():
            headers = {"Inference-Header-Content-Length": str(len(head))}
            self.assertEqual(self.node.ask("POST", "/v2/models/first/infer", head + b"\1\0\0\0\xff", headers)[0], 400)
            return "INVALID" in self.node.attempt("query", "SELECT outcome FROM first").stdout

        eventually("the mistake is logged", is_logged)
        self.send("/v1/models/first:predict", {"amount": 1.5, "note": "a"})
        found = self.node.query("SELECT inputs FROM first WHERE outcome = 'OK'")
        self.assertEqual(found, [{"inputs": {"amount": 1.5, "note": "a"}}])

    def test_forget_finds_the_rows_from_before_a_field_was_respelled(self):
        self.node.serve("shop", "v1", onnx_file.identity([("x", "y", "FP32", [-1])]))
        for name in ("customerId", "customer_id"):
            self.node.apply("Model", "shop", {"passThrough": [name]})
            self.capture("shop", "/v1/models/shop:predict", {"x": 1, "customer_id": "other"})
            self.send("/v1/models/shop:predict", {"x": 2, "customer_id": "C17"})
        logged = lambda: self.node.run("query", "SELECT kept FROM shop", "-o", "csv")
        self.assertEqual(sum("C17" in line for line in logged().splitlines()), 2)
        refused = self.node.attempt("forget", "shop", "--where", "kept.customer_id LIKE 'C%'")
        self.assertIn("kept.customerId", refused.stderr)
        self.node.run("forget", "shop", "--where", "kept.customer_id = 'C17'")
        self.assertEqual((logged().count("C17"), "other" in logged()), (0, True))

    @pytest.mark.long
    def test_versions_that_spell_an_input_differently_share_it(self):
        self.node.serve("fees", "old", onnx_file.identity([("Monthly Fee", "y", "FP32", [-1])]))
        self.node.serve("fees", "new", onnx_file.identity([("monthly_fee", "y", "FP64", [-1])]))
        self.node.run("route", "set", "fees", "old=100", "--force")
        self.capture("fees", "/v1/models/fees:predict", {"monthly_fee": 1})

        def answers(row):
            found = set()
            for _ in range(40):
                status, _, text = self.node.post("/v1/models/fees:predict", row)
                self.assertEqual(status, 200, text)
                found.add(json.loads(text)["y"])
            lines = f"{json.dumps(row)}\n" * 40
            done = self.node.attempt("run", "fees", "--from", "-", "--to", "-", "--format", "ndjson", text=lines)
            self.assertEqual({json.loads(line)["y"] for line in done.stdout.splitlines()}, found, done.stderr)
            return found

        self.assertEqual(answers({"monthly_fee": 16777217}), {16777216})
        self.node.run("route", "set", "fees", "old=51", "new=49", "--force")
        self.assertEqual(answers({"monthly_fee": 16777217}), {16777216, 16777217})
        self.assertEqual(answers({"monthly_fee": 2, "Monthly Fee": 3}), {2, 3})

    def test_names_that_a_model_makes_from_a_dropped_input_are_not_logged(self):
        code = "sample = {'ssn': ['']}\ndef predict(rows):\n    ssn = rows['ssn'][0]\n"
        code += "    return {'a': {ssn: [1]}, 'b': {'y': [1], ssn: 1}, 'c': {'y': [1], ssn: [1, 2]}}.get(ssn[:1], {'y': [1] * len(rows['ssn'])})\n"
        self.node.serve("keys", "v1", self.write("keys/model.py", code).parent)
        self.capture("keys", "/v1/models/keys:predict", {"ssn": "fine"}, drop=["ssn"])
        for kind in "abc":
            status, _, text = self.node.post("/v1/models/keys:predict", {"ssn": f"{kind}-000-12-3456"})
            self.assertEqual((status, "000-12-3456" in text), (500, True), "its caller may read it")
        errors = [row["error"] for row in self.node.query("SELECT error FROM keys WHERE outcome <> 'OK'")]
        self.assertEqual([("predict" in error, "3456" in error) for error in errors], [(True, False)] * 3)

    @pytest.mark.long
    def test_cells_of_a_file_are_logged_as_the_model_got_them(self):
        table = pd.DataFrame({"plan": ["basic", "basic", "pro", np.nan]})
        steps = SimpleImputer(strategy="most_frequent"), OneHotEncoder(handle_unknown="ignore"), LinearRegression()
        joblib.dump(make_pipeline(*steps).fit(table, [1, 1, 9, 1]), self.folder / "plans.joblib")
        self.node.serve("plans", "v1", self.folder / "plans.joblib")
        self.capture("plans", "/v1/models/plans:predict", {"plan": "basic"})
        printed = self.node.run(
            "predict", "plans", "--input", self.write("plans.csv", "id,plan\n1,NA\n2, pro\n3,new\n")
        )
        self.assertNotIn("starling_resolved", printed)
        found = self.node.query('SELECT inputs.plan FROM plans ORDER BY time DESC, "row" LIMIT 3')
        self.assertEqual([row.get("plan") for row in found], [None, "pro", "new"])


if __name__ == "__main__":
    unittest.main()
