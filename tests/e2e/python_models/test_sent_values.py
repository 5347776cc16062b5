"""The pydantic model of a `predict_row` gets what the caller has sent, while the inputs and the log stay typed."""

import json
import os
import sys
import tempfile
import types
import unittest
from pathlib import Path
from unittest import mock

import pandas as pd
import pytest
import warm_python
from fastapi import FastAPI
from fastapi.testclient import TestClient
from stores import Kafka

from node import Node, eventually

CODE = """
import datetime, decimal
from typing import Annotated, Any, Literal
from pydantic import BaseModel, Field, PlainValidator, StrictStr, WrapValidator, field_validator, model_validator

def or_zero(value, handler):
    return 0 if value == "none" else handler(value)

class Address(BaseModel):
    zip: str = "00000"
    floor: int | None = 1

class Row(BaseModel):
    total: float = 100.0
    services: list[str] = []
    visits: Annotated[int, WrapValidator(or_zero)] = 1
    kind: Annotated[str, PlainValidator(repr, json_schema_input_type=str)] = "a"
    member: bool = False
    price: decimal.Decimal = decimal.Decimal(1)
    at: datetime.datetime | None = None
    wait: datetime.timedelta | None = None
    anything: Any = 1
    name: str = "ann"
    grade: Literal["1", "2"] = "1"
    count: int = Field(0, strict=True)
    code: StrictStr | None = None
    address: Address | None = Address()

    @field_validator("total", mode="before")
    @classmethod
    def dollars(cls, value):
        return (value.strip(" $").replace(",", "") or 0) if isinstance(value, str) else value

    @field_validator("services", mode="before")
    @classmethod
    def split(cls, value):
        return value.split(",") if isinstance(value, str) else value

    @model_validator(mode="before")
    @classmethod
    def unknown(cls, row):
        return {key: value for key, value in row.items() if value != "?"}

sample = {"total": 29.5, "services": ["phone"], "anything": 2}
independent_rows = True

def predict_row(row: Row):
    return {"got": row.model_dump_json()}
"""
ACCEPTED = [
    {},
    *({"total": value} for value in (5, "5.5", "$1,200", " ", "?")),
    *({"services": value} for value in ("phone,tv", ["a", "b"], [])),
    *({"visits": value} for value in ("none", "3", 2.0, 2**70)),
    *({"kind": value} for value in (7, 1.5, None, True, {"a": [1]})),
    *({"member": value} for value in ("yes", "off", 1)),
    *({"price": value} for value in (19.9, "19.90", 3)),
    *({"at": value} for value in (1767000000, 1767000000.5, None)),
    *({"wait": value} for value in (90, 1.5, "PT1M")),
    *({"anything": value} for value in ("007", 1.5, None, {"a": 1})),
    *({"address": value} for value in (None, {"floor": None}, {"zip": "01067", "floor": "2"})),
]
REFUSED = [
    *({"total": value} for value in ("much", [1, "a"])),
    *({"visits": value} for value in ("many", 1.5)),
    *({"count": value} for value in ("7", None)),
    {"services": [{"a": 1}]},
    {"member": "perhaps"},
    {"name": ["ann"]},
    {"code": 7},
    {"address": {"floor": "top"}},
]

PREMIUM = """
from pydantic import BaseModel, Field
class Row(BaseModel):
    age: float = Field(gt=0)
    smoker: bool = False
sample = {"age": 30.0, "smoker": False}
params = {"k": 1.0}
independent_rows = True
def predict_row(row: Row, params):
    return {"premium": params["k"] * row.age * (30 if row.smoker else 10)}
"""

ECHO = """
from pydantic import BaseModel
class Row(BaseModel):
    text: str
    unused: float = 0
sample = {"text": "a"}
independent_rows = True
def predict_row(row: Row):
    return {"got": row.text}
"""


def setUpModule():
    global folder, node, service
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-sent-")))
    unittest.enterModuleContext(warm_python.as_default("pandas", "fastapi"))
    unittest.enterModuleContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"))
    node = Node("--job-places", str(folder))
    unittest.addModuleCleanup(node.stop)
    node.run("model", "push", "sent", model("sent", CODE), "--max-batch", "8")

    unittest.enterModuleContext(mock.patch.dict(sys.modules, sent=(module := types.ModuleType("sent"))))
    exec(CODE, vars(module))  # noqa: S102
    (app := FastAPI()).post("/")(module.predict_row)
    service = TestClient(app)


def model(name, code):
    (folder / name).mkdir()
    (folder / name / "model.py").write_text(code)
    return folder / name


def predict(name, body):
    status, _, text = node.post(f"/v1/models/{name}:predict", body)
    return status, json.loads(text)


def expected(rows):
    return [service.post("/", json=row).raise_for_status().json() for row in rows]


def logged(name, count):
    def rows():
        done = node.attempt("query", f"SELECT inputs FROM {name} ORDER BY time", "-o", "json")
        return done.returncode == 0 and len(found := json.loads(done.stdout)) == count and found

    return [row["inputs"] for row in eventually("the rows are logged", rows)]


class SentValues(unittest.TestCase):
    maxDiff = None

    def test_each_body_that_fastapi_accepts_gives_its_result(self):
        for row, result in zip(ACCEPTED, expected(ACCEPTED), strict=True):
            self.assertEqual(predict("sent", row), (200, result), row)
        flat = [row for row in ACCEPTED if "address" not in row]
        for rows in ACCEPTED, ACCEPTED[::-1], flat, flat[::-1]:
            self.assertEqual(predict("sent", rows), (200, expected(rows)))

    def test_a_value_that_nobody_can_read_gets_422(self):
        for row in REFUSED:
            self.assertEqual(service.post("/", json=row).status_code, 422, row)
            status, answer = predict("sent", [{"total": 1}, row])
            self.assertEqual(status, 422, (row, answer))
            self.assertIn(f"row 2: field '{next(iter(row))}", answer["error"])

    @pytest.mark.long
    def test_values_that_pydantic_refuses_are_bad_data(self) -> None:
        node.run("model", "push", "validated", folder / "sent")
        self.assertEqual({predict("validated", {"member": "perhaps"})[0] for _ in range(30)}, {422})
        finding = "30 of 30 requests were refused, the last for `member`"
        eventually("the input is named", lambda: finding in " ".join(node.attempt("status").stdout.split()))

    def test_what_only_starling_converts_still_works(self):
        rows = [{"name": 7}, {"grade": 2}, {"visits": None}, {"visits": ""}]
        self.assertEqual(predict("sent", rows), (200, expected([{"name": "7"}, {"grade": "2"}, {}, {}])))

    def test_callers_never_see_the_input(self):
        for path in "/v2/models/sent", "/v2/models/sent/config", "/openapi.json":
            status, _, text = node.ask("GET", path)
            self.assertEqual(status, 200)
            self.assertNotIn("starling_sent", str(text))
        self.assertNotIn("starling_sent", node.run("describe", "model", "sent"))

    def test_the_log_is_typed_and_has_the_originals_of_fields_that_are_not_hidden(self):
        for name, capture in ("open", {}), ("private", {"drop": ["total"]}):
            node.run("model", "push", name, folder / "sent")
            node.apply("Model", name, {"capture": capture})
            for row in {"total": 5, "visits": 2}, {"total": "$1,200", "visits": "3"}:
                self.assertEqual(predict(name, row)[0], 200)
        plain, other = logged("open", 2)
        self.assertEqual((plain["visits"], plain.get("starling_sent"), other["visits"]), (2, None, 3))
        self.assertEqual(json.loads(other["starling_sent"]), {"total": "$1,200", "visits": "3"})
        self.assertEqual(json.loads(logged("private", 2)[1]["starling_sent"]), {"visits": "3"})

        node.apply("Model", "private", {"capture": {"drop": ["total"], "hash": ["address"]}})
        row = {"address": {"floor": "2"}, "anything": {"total": "$1,200"}, "member": "yes"}
        self.assertEqual(predict("private", row)[0], 200)
        rows = logged("private", 3)
        self.assertEqual(json.loads(rows[2]["starling_sent"]), {"member": "yes"})
        self.assertNotIn("1,200", str(rows))

    def test_an_upstream_model_gets_the_sent_values_and_only_its_log_has_them(self) -> None:
        node.run("model", "push", "upstream", folder / "sent")
        node.apply("Model", "upstream", {"capture": {}})
        node.run("model", "push", "downstream", model("downstream", ECHO))
        inputs = {"text": {"model": "upstream", "output": "got"}}
        node.apply("Model", "downstream", {"inputs": inputs, "capture": {"drop": ["member?"]}})
        rows = [{"total": "$1,200", "member": "yes"}, {}]
        for row, result in zip(rows, expected(rows), strict=True):
            self.assertEqual(predict("downstream", row), (200, result))
        self.assertEqual(predict("downstream", {"unused": 1}), (200, *expected([{}])))
        self.assertEqual(json.loads(logged("upstream", 3)[0]["starling_sent"]), {"total": "$1,200"})
        self.assertNotIn("starling_sent", str(logged("downstream", 3)))

        self.assertEqual(predict("downstream", rows), (200, expected(rows)))
        self.assertEqual(predict("downstream", {"total": [1, 2]}), (200, expected([{"total": 1}, {"total": 2}])))
        for row in {"total": "much"}, {"unused": "much"}:
            self.assertEqual(predict("downstream", row)[0], 400)

    def test_a_replay_leaves_out_a_row_whose_original_is_not_logged(self) -> None:
        node.run("model", "push", "objects", folder / "sent")
        node.apply("Model", "objects", {"capture": {"drop": ["customer?"]}})
        for row in {"anything": {"a": 1}}, {"anything": "007"}, {"total": 1}:
            self.assertEqual(predict("objects", row)[0], 200)
        logged("objects", 3)
        compared = node.attempt("compare", "objects", "v1", "v1", "--trust-code")
        self.assertIn("the same 2 rows", compared.stdout)
        self.assertIn("needs values as they were sent", compared.stderr)

    @pytest.mark.long
    def test_required_fields_may_still_be_sent_as_columns(self):
        code = "import pydantic\nclass Row(pydantic.BaseModel):\n    a: int\n    b: int\nsample = {'a': 1, 'b': 2}\n"
        node.run("model", "push", "sum", model("sum", code + "def predict_row(row: Row): return row.a + row.b"))
        self.assertEqual(predict("sum", {"a": [1, 2], "b": 10}), (200, [{"output": 11}, {"output": 12}]))

    @pytest.mark.long
    def test_another_version_in_the_split_answers_400(self):
        code = "import pandas\nsample = pandas.DataFrame({'total': [1.5]})\n"
        node.run("model", "push", "split", folder / "sent")
        node.run(
            "model", "push", "split", model("table", code + "def predict(rows): return {'got': ['x'] * len(rows)}")
        )
        node.run("route", "set", "split", "v1=50", "v2=50", "--force")
        answers = {json.dumps(predict("split", {"total": "$1,200"})) for _ in range(40)}
        refusal = {"error": "row 1, field 'total': expected a number, got a string"}
        self.assertEqual(answers, {json.dumps((200, *expected([{"total": "$1,200"}]))), json.dumps((400, refusal))})

    @pytest.mark.long
    def test_a_replay_gets_the_sent_values(self):
        node.run("model", "push", "replayed", folder / "sent")
        node.apply("Model", "replayed", {"capture": {"drop": ["customer?"]}})
        for row in ACCEPTED:
            predict("replayed", row)
        logged("replayed", len(ACCEPTED))
        # Only the originals make this version answer differently, in two rows.
        code = CODE.replace('(value.strip(" $").replace(",", "") or 0)', '(value.strip(" $").replace(",", "") or 7)')
        node.run("model", "push", "replayed", model("changed", code.replace('value.split(",")', "[value]")))
        report = node.run("compare", "replayed", "v1", "v2", "--trust-code")
        # The log omits the two originals that are objects.
        self.assertIn(f"the same {len(ACCEPTED) - 2} rows", report)
        self.assertRegex(report, r"got +2 \(")

    @pytest.mark.long
    def test_a_stream_gives_the_same_results(self):
        kafka = Kafka()
        self.addCleanup(kafka.stop)
        streaming = Node("--job-places", f"kafka://{kafka.address}")
        self.addCleanup(streaming.stop)
        streaming.run("model", "push", "sent", folder / "sent")
        rows = [{"name": "bo"} | row for row in ACCEPTED if row.keys() <= {"total", "services", "visits", "member"}]
        source, results = kafka.topic("rows"), kafka.topic("results")
        kafka.write("rows", [("key", json.dumps(row), {}) for row in rows])
        streaming.run("run", "sent", "--from", source, "--to", results, "--on-cluster", "--name", "sent")
        found = [json.loads(message.value())["got"] for message in kafka.read("results", len(rows))]
        self.assertEqual(found, [result["got"] for result in expected(rows)])


@pytest.mark.long
class Explanations(unittest.TestCase):
    def serve(self, name: str, columns: str = "*", **capture: object) -> None:
        """The background data has 20 customers of 30 years, and its query also matches a failed request."""
        node.run("model", "push", name, model(name, PREMIUM))
        node.apply("Model", name, {"capture": capture})
        self.assertEqual(predict(name, {"age": -1})[0], 422)
        self.assertEqual(predict(name, [{"age": 30}] * 20)[0], 200)
        logged(name, 21)
        node.apply("Model", name, {"explanations": {"background": f"SELECT {columns} FROM {name}"}})
        eventually("the background is sampled", lambda: "ready" in node.run("get", "explanations", name))

    def explain(self, name: str, row: object, query: str = "") -> list[float] | str:
        """The base value and the factors, or the error."""
        decision = node.post(f"/v1/models/{name}:predict{query}", row)[1]["x-starling-decision"]
        done = node.attempt("explain", decision, "--factors", "-o", "json")
        if done.returncode != 0:
            return done.stderr
        [found] = json.loads(done.stdout)["factors"]["rows"]
        return [round(value, 6) for value in (found["base"], *(factor["value"] for factor in found["factors"]))]

    def test_the_background_has_no_failed_request(self) -> None:
        for name, columns in ("complete", "*"), ("narrow", "decision, version, inputs"):
            self.serve(name, columns)
            self.assertEqual(self.explain(name, {"age": 60}), [300, 300])

    def test_a_prediction_is_explained_with_its_parameters(self) -> None:
        self.serve("scaled")
        # The log has a column for each type of a parameter.
        self.assertEqual(self.explain("scaled", {"age": 60}, "?k=2"), [600, 600])
        self.assertEqual(self.explain("scaled", {"age": 60}, "?k=0.5"), [150, 150])
        node.apply("Model", "scaled", {"capture": {"drop": ["k?"]}})
        self.assertIn("request `factors`", self.explain("scaled", {"age": 60}, "?k=2"))
        path = "/v1/models/scaled:predict?k=2&factors=1"
        eventually("a live request has them", lambda: '"base":600' in node.post(path, {"age": 60})[2])

    def test_a_prediction_is_explained_with_its_sent_values(self) -> None:
        self.serve("smokers")
        self.assertEqual(self.explain("smokers", {"age": "60", "smoker": "yes"}), [900, 900])
        node.apply("Model", "smokers", {"capture": {"drop": ["customer?"]}})
        self.assertEqual(self.explain("smokers", {"age": 60, "smoker": True}), [900, 900])
        self.assertEqual(self.explain("smokers", {"age": 60, "smoker": "yes"}), [900, 900])

    def test_a_quality_comparison_gets_the_sent_values(self) -> None:
        ids = [f"request-{number}" for number in range(60)]
        pd.DataFrame({"request_id": ids, "truth": 1800.0}).to_parquet(table := folder / "labels.parquet")
        quality = {"labels": {"from": str(table), "column": "truth", "by": "request_id"}, "task": "regression"}
        node.run("model", "push", "judged", model("judged", PREMIUM))
        node.apply("Model", "judged", {"capture": {}, "quality": quality})
        for request_id in ids:
            node.post(f"/v1/models/judged:predict?id={request_id}", {"age": 60, "smoker": "yes"})
        node.run("model", "push", "judged", model("raised", PREMIUM.replace("(30 if", "(42 if")))
        self.assertRegex(node.run("quality", "judged", "v1", "v2"), r"(?i)mae.*\b720\b")


if __name__ == "__main__":
    unittest.main()
