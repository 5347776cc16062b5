"""A model.py with `predict_row` answers like the FastAPI service that its function comes from."""

import json
import os
import random
import sys
import tempfile
import textwrap
import types
import unittest
from pathlib import Path
from unittest import mock

import pyarrow.parquet
import pytest
import warm_python
from fastapi import FastAPI
from fastapi.testclient import TestClient

from node import Node, eventually

LOANS = """
import datetime, enum
from fastapi import HTTPException
from pydantic import BaseModel, Field, field_validator

class Plan(str, enum.Enum):
    FREE = "free"
    PAID = "paid"

class Address(BaseModel):
    zip: str
    floor: int = 0

class Applicant(BaseModel):
    age: int = Field(ge=18, le=120)
    income: float = Field(alias="net income", gt=0)
    plan: Plan
    member: bool | None
    since: datetime.date | None = None
    seen: datetime.datetime | None = None
    account: int | None = None
    name: str = "anonymous"
    tags: list[str] = []
    payments: list[int] | None = None
    address: Address | None = None

    @field_validator("name")
    @classmethod
    def capitalized(cls, name):
        if name == "root":
            raise ValueError("is reserved")
        return name.title()

class Decision(BaseModel):
    got: str
    risk: float = Field(serialization_alias="riskScore")
    approved: bool

sample = {"age": 30, "net income": 2000, "plan": "free", "member": True}
independent_rows = True

def predict_row(row: Applicant) -> Decision:
    if row.age == 99:
        raise HTTPException(404, "no such customer")
    if row.age == 97:
        raise HTTPException(400, {"retry": False})
    if row.age == 98:
        raise HTTPException(503, "the bureau is down")
    return Decision(got=repr(row), risk=row.age / row.income, approved=row.plan is Plan.PAID)
"""
VALID = {
    "age": [18, 64, 41.0],
    "net income": [0.1, 2500, 1767000123.5],
    "plan": ["free", "paid"],
    "member": [True, False, None],
}
OPTIONAL = {
    "since": ["2026-01-31", None],
    "seen": ["2026-10-25T02:30:00+02:00", "2026-01-31T08:00:00.000001", None],
    "account": [7, 2**60 + 1, None],
    "name": ["ann lee", "", "größe"],
    "tags": [[], ["a"], ["NA", "", "b"]],
    "payments": [[], [3], [1, 2**60 + 1], None],
    "address": [{"zip": "01067"}, {"zip": "10115", "floor": 3}, None],
}
INVALID = {
    "age": [17, 30.5, None, "old"],
    "account": ["none of them", {"a": 1}],
    "net income": [0],
    "plan": ["gold"],
    "since": ["soon"],
    "name": ["root"],
    "address": [{"floor": 1}],
}
ROW = {name: values[0] for name, values in VALID.items()}
WAITS = """
import asyncio
sample = [{"n": 1, "user": {"name": "a"}}]
params = {"group": 1}
waiting, cancelled = set(), []

async def predict_row(row, params):
    if row["n"] < 0:
        raise RuntimeError("negative")
    waiting.add(row["n"])
    try:
        while row["n"] == 0 or len(waiting) < params["group"]:
            await asyncio.sleep(0)
    except asyncio.CancelledError:
        cancelled.append(row["n"])
        raise
    return {"got": repr(row), "cancelled": len(cancelled)}
"""


def drawn_rows(seed, count):
    draw = random.Random(seed)
    names = lambda: [*VALID, *draw.sample(list(OPTIONAL), draw.randrange(len(OPTIONAL)))]
    return [{name: draw.choice((VALID | OPTIONAL)[name]) for name in names()} for _ in range(count)]


def model(name, code):
    (folder / name).mkdir()
    (folder / name / "model.py").write_text(textwrap.dedent(code))
    return folder / name


def predict(name, body, query=""):
    status, _, text = node.post(f"/v1/models/{name}:predict{query}", body)
    return status, json.loads(text)


def message_of(done):
    return " ".join(done.stderr.split())


def service_of(name, code):
    unittest.enterModuleContext(mock.patch.dict(sys.modules, {name: (module := types.ModuleType(name))}))
    exec(code, vars(module))  # noqa: S102
    (app := FastAPI()).post("/")(module.predict_row)
    return TestClient(app)


def setUpModule():
    global folder, node, service, pushed
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-rows-")))
    unittest.enterModuleContext(warm_python.as_default("pandas", "fastapi"))
    unittest.enterModuleContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"))
    node = Node("--job-places", folder)
    unittest.addModuleCleanup(node.stop)
    pushed = message_of(node.attempt("model", "push", "loans", model("loans", LOANS)))
    service = service_of("loans", LOANS)


class LikeFastApi(unittest.TestCase):
    maxDiff = None

    def test_rows_get_its_responses_alone_and_together(self):
        rows = drawn_rows(5, 150)
        expected = [service.post("/", json=row).json() for row in rows]
        for row, response in zip(rows, expected, strict=True):
            self.assertEqual(predict("loans", row), (200, response), row)
        for size in (2, 7, len(rows)):
            for start in range(0, len(rows), size):
                self.assertEqual(predict("loans", rows[start : start + size]), (200, expected[start : start + size]))

    def test_what_pydantic_refuses_gets_422_with_its_location_and_reason(self):
        for name, value in ((name, value) for name, values in INVALID.items() for value in values):
            (problem,) = service.post("/", json=ROW | {name: value}).json()["detail"]
            status, answer = predict("loans", [ROW, ROW | {name: value}])
            self.assertEqual(status, 422, answer)
            self.assertIn(f"row 2: field '{'.'.join(problem['loc'][1:])}'", answer["error"])
        self.assertEqual(
            predict("loans", ROW | {"age": 17})[1],
            {"error": "field 'age': Input should be greater than or equal to 18"},
        )

    def test_a_missing_or_unknown_field_gets_400(self):
        for row in ({"age": 30}, ROW | {"colour": "red"}, {}):
            self.assertEqual(predict("loans", row)[0], 400, row)

    def test_only_an_http_exception_with_4xx_declines(self):
        self.assertEqual(predict("loans", ROW | {"age": 99}), (422, {"error": "no such customer"}))
        self.assertEqual(predict("loans", ROW | {"age": 97}), (400, {"error": '{"retry": false}'}))
        self.assertEqual(predict("loans", ROW | {"age": 98})[0], 500)

    def test_a_null_gives_the_default_of_a_field_that_cannot_be_none(self):
        self.assertEqual(predict("loans", ROW | {"name": None, "tags": None}), predict("loans", ROW))

    @pytest.mark.long
    def test_a_job_scores_flat_rows(self):
        (folder / "rows.csv").write_text(
            "age,net income,plan,member,address.zip\n30,10.5,paid,,01067\n40,8,free,true,\n"
        )
        node.apply(
            "Job",
            "nightly",
            {"model": "loans", "from": f"{folder}/rows.csv", "to": f"{folder}/scored/", "format": "ndjson"},
        )
        node.run("job", "run", "nightly", "--wait")
        lines = [line for file in (folder / "scored").glob("[!_.]*json*") for line in file.read_text().splitlines()]
        rows = [
            {"age": 30, "net income": 10.5, "plan": "paid", "member": None, "address": {"zip": "01067"}},
            {"age": 40, "net income": 8, "plan": "free", "member": True},
        ]
        self.assertEqual(
            [json.loads(line)["got"] for line in lines], [service.post("/", json=row).json()["got"] for row in rows]
        )


class Endpoints(unittest.TestCase):
    HEAD = """
import base64, contextvars, dataclasses, datetime, decimal, typing, typing_extensions
from fastapi.responses import JSONResponse, PlainTextResponse
from pydantic import BaseModel, Field
class Row(BaseModel):
    n: int
sample = {"n": 1}
"""

    def assert_like_fastapi(self, name, code, numbers, *flags, alone=False):
        code = self.HEAD + textwrap.dedent(code)
        node.run("model", "push", name, model(name, code), *flags)
        self.enterContext(mock.patch.dict(sys.modules, {name: (module := types.ModuleType(name))}))
        exec(code, vars(module))  # noqa: S102
        (app := FastAPI()).post("/")(module.predict_row)
        rows = [{"n": n} for n in numbers]
        with TestClient(app) as client:
            expected = [client.post("/", json=row).json() for row in rows]
        for row, response in zip(rows, expected, strict=True) if alone else ():
            self.assertEqual(
                json.dumps(predict(name, row), sort_keys=True), json.dumps((200, response), sort_keys=True)
            )
        # As text, because 1 equals 1.0.
        self.assertEqual(json.dumps(predict(name, rows), sort_keys=True), json.dumps((200, expected), sort_keys=True))

    @pytest.mark.long
    def test_a_reused_result_has_the_values_of_each_row(self):
        code = """
            result = {}
            def predict_row(row: Row):
                result["n"] = row.n
                return result
        """
        self.assert_like_fastapi("reused", code, [1, 2])
        self.assert_like_fastapi("reused_async", code.replace("def ", "async def "), [1, 2])

    def test_a_context_variable_ends_with_its_row(self):
        code = """
            tier = contextvars.ContextVar("tier", default="basic")
            def predict_row(row: Row):
                if row.n == 2:
                    tier.set("gold")
                return {"tier": tier.get()}
        """
        self.assert_like_fastapi("context", code, [2, 3])
        self.assert_like_fastapi("context_async", code.replace("def ", "async def "), [2, 3])

    def test_the_return_annotation_filters_converts_and_checks_the_result(self):
        code = """
            class Reason(BaseModel):
                name: str
            class Result(BaseModel):
                score: float = Field(le=3)
                currency: str = Field("USD", serialization_alias="unit")
                reasons: list[Reason] = []
            class Internal(Result):
                margin: float
            def predict_row(row: Row) -> "Result | None":
                if row.n == 2:
                    return Internal(score=2, margin=0.3)
                return {"score": row.n, "margin": 0.3, "reasons": [{"name": "age", "weight": 2}]}
        """
        self.assert_like_fastapi("annotated", code, [1, 2], "--json-outputs", "reasons")
        status, answer = predict("annotated", {"n": 4})
        self.assertEqual(status, 500)
        self.assertIn("does not fit its return annotation: field 'score'", answer["error"])

    def test_outputs_have_the_types_of_the_annotation_whatever_the_sample_shows(self):
        code = """
            class Reason(BaseModel):
                name: str
            class Result(BaseModel):
                rank: int | None = None
                approved: bool | None = None
                limit: float | None = None
                note: str | None = None
                label: int | str = 0
                grade: typing.Literal[1, "a", None] = None
                main: Reason | None = None
                reasons: list[Reason] | None = None
                codes: list[str] = ["a"]
                best: tuple[str, float] = ("a", 0.5)
                scores: list[float] | None = [0.5]
            def predict_row(row: Row) -> Result:
                if row.n == 1:
                    return Result(rank=1, approved=True)
                if row.n == 2:
                    return Result(scores=None, codes=[], grade=1)
                reason = Reason(name="age")
                return Result(
                    rank=2**60 + 1, approved=False, limit=2, note="7", label="7", grade="a", main=reason,
                    reasons=[reason], scores=[1, 2],
                )
        """
        self.assert_like_fastapi("typed", code, [1, 2, 3], alone=True)

    @pytest.mark.long
    def test_a_union_of_results_and_a_single_value_have_their_types_too(self):
        code = """
            class Refusal(BaseModel):
                final: bool
            def predict_row(row: Row) -> Row | Refusal:
                return row if row.n == 1 else Refusal(final=False)
        """
        node.run("model", "push", "union", model("union", self.HEAD + textwrap.dedent(code)))
        self.assertIn("would leave them out: 'final'; 'n'.", node.details("union"))
        self.assertEqual(predict("union", {"n": 2}), (200, {"n": None, "final": False}))

        code = "def predict_row(row: Row) -> float | None: return None if row.n == 1 else 0.5"
        node.run("model", "push", "single", model("single", self.HEAD + code))
        self.assertEqual(predict("single", [{"n": 1}, {"n": 2}]), (200, [{"output": None}, {"output": 0.5}]))

    @pytest.mark.long
    def test_typed_dicts_and_dataclasses_hide_fields_too(self):
        function = "\n    score: float\ndef predict_row(row: Row) -> Result: return {'score': row.n, 'margin': 0.3}"
        self.assert_like_fastapi("typed_dict", "class Result(typing_extensions.TypedDict):" + function, [2])
        self.assert_like_fastapi("data_class", "@dataclasses.dataclass\nclass Result:" + function, [2])

    @pytest.mark.long
    def test_a_quoted_name_inside_the_annotation_hides_fields(self):
        code = "def predict_row(row: Row) -> typing.Optional['Row']: return {'n': row.n, 'margin': 0.3}"
        node.run("model", "push", "quoted", model("quoted", self.HEAD + code))
        self.assertEqual(predict("quoted", {"n": 2}), (200, {"n": 2}))

    @pytest.mark.long
    def test_bytes_durations_and_decimals_are_written_as_by_fastapi(self):
        code = """
            def predict_row(row: Row):
                return {
                    "image": base64.b64encode(bytes(row.n)),
                    "wait": datetime.timedelta(minutes=row.n),
                    "price": decimal.Decimal("1.10") * row.n,
                    "count": decimal.Decimal(2**60 + row.n),
                }
        """
        self.assert_like_fastapi("encoded", code, [1, 2])
        self.assert_like_fastapi("encoded_dict", code.replace("Row):", "Row) -> dict:"), [1, 2])

    @pytest.mark.long
    def test_values_of_numpy_fit_an_annotation_with_any(self):
        code = "import numpy\ndef predict_row(row: Row) -> dict[str, typing.Any]: return {'n': numpy.int32(row.n)}"
        node.run("model", "push", "any", model("any", self.HEAD + code))
        self.assertEqual(predict("any", {"n": 2}), (200, {"n": 2}))

    def test_a_value_that_its_tensor_would_change_fails_with_the_remedy(self):
        code = """
            def predict_row(row: Row):
                changes = {2: {"label": 7}, 3: {"score": True}, 4: {"detail": {"a": 1}}, 5: {"review": False}}
                return {"label": "a", "score": 0.5, "detail": None} | changes.get(row.n, {})
        """
        node.run("model", "push", "changing", model("changing", self.HEAD + textwrap.dedent(code)))
        for n, name in enumerate(["label", "score", "detail", "review"], 2):
            status, answer = predict("changing", [{"n": 1}, {"n": n}])
            self.assertEqual(status, 500, answer)
            self.assertRegex(answer["error"], f"output '{name}' has .* in the return annotation")

    @pytest.mark.long
    def test_a_sample_whose_results_mix_types_is_refused(self):
        for index, (result, mix) in enumerate(
            [("('a', 0.5)", "numbers and strings"), ("row.n == 1 or None", "booleans and nulls")]
        ):
            code = f"{self.HEAD}sample = [sample, {{'n': 2}}]\ndef predict_row(row: Row): return {{'best': {result}}}"
            done = node.attempt("model", "push", "mixed", model(f"mixed{index}", code))
            self.assertIn(f"'best' has {mix}; declare", message_of(done))

    def test_a_dict_without_fixed_keys_may_have_other_keys_than_for_the_sample(self):
        for name, values in ("float", (1, 0.3, 0.6)), ("int", (1, 2, 2**60 + 1)), ("str", ("a", "7", "[")):
            results = [None, {"dog": values[0], "cat": values[1]}, {"cat": values[1], "bird": values[2]}]
            code = f"{self.HEAD}def predict_row(row: Row) -> dict[str, {name}]: return {results}[row.n]"
            node.run("model", "push", f"open-{name}", model(f"open-{name}", code))
            self.assertEqual(predict(f"open-{name}", {"n": 2}), (200, {"dog": None} | results[2]))
            together = predict(f"open-{name}", [{"n": 1}, {"n": 2}])
            self.assertEqual(together, (200, [{"bird": None} | results[1], {"dog": None} | results[2]]))

    def test_a_json_response_gives_its_content_or_declines(self):
        code = """
            def predict_row(row: Row) -> Row:
                if row.n == 0:
                    return PlainTextResponse("1")
                return JSONResponse({"twice": 2 * row.n}, row.n if row.n > 200 else 200)
        """
        self.assert_like_fastapi("responding", code, [1, 2])
        self.assertEqual(predict("responding", {"n": 404}), (422, {"error": '{"twice":808}'}))
        for n, reason in [(503, "status 503"), (0, "return a dict")]:
            status, answer = predict("responding", {"n": n})
            self.assertEqual(status, 500)
            self.assertIn(reason, answer["error"])


class Nulls(unittest.TestCase):
    CODE = """
from pydantic import BaseModel
class Order(BaseModel):
    amount: float
    limit: float | None = 1000
    shop: int | None = 7
    plan: str | None = "free"
    gift: bool | None = True
sample = {"amount": 10.0}
def predict_row(order: Order):
    return {"got": repr([order.amount, order.limit and float(order.limit), order.shop, order.plan, order.gift])}
"""
    GIVEN = {"limit": 5.5, "shop": 2**60 + 1, "plan": "pro", "gift": False}  # noqa: RUF012
    ROWS = ({"amount": 1.5}, {"amount": 2.5} | GIVEN, {"amount": 3.5} | dict.fromkeys(GIVEN))

    @classmethod
    def setUpClass(cls):
        node.run("model", "push", "nulls", model("nulls", cls.CODE))
        client = service_of("nulls", cls.CODE)
        cls.expected = [client.post("/", json=row).json() for row in cls.ROWS]

    def scored(self, file):
        lines = node.run("run", "nulls", "--trust-code", "--from", file, "--to", "-", "--format", "ndjson")
        return [{"got": json.loads(line)["got"]} for line in lines.splitlines()]

    def test_a_null_is_not_a_field_that_was_left_out(self):
        self.assertEqual([predict("nulls", row)[1] for row in self.ROWS], self.expected)
        self.assertEqual(predict("nulls", self.ROWS), (200, self.expected))

    @pytest.mark.long
    def test_tables_tell_them_apart_too(self):
        (folder / "orders.jsonl").write_text("\n".join(map(json.dumps, self.ROWS)))
        self.assertEqual(self.scored(folder / "orders.jsonl"), self.expected)
        for rows, expected in (self.ROWS[:1], self.expected[:1]), (self.ROWS[1:], self.expected[1:]):
            pyarrow.parquet.write_table(pyarrow.Table.from_pylist(list(rows)), folder / "orders.parquet")
            self.assertEqual(self.scored(folder / "orders.parquet"), expected)


class Features(unittest.TestCase):
    def test_dropping_an_object_keeps_its_fields_out_of_the_log(self):
        node.run("model", "push", "private", folder / "loans", "--map-output", "risk=riskScore")
        node.apply("Model", "private", {"capture": {"drop": ["address"]}})
        query = ("query", "SELECT * FROM private", "-o", "json")
        row = ROW | {"name": "marker", "address": {"zip": "secret-zip"}}
        eventually("it is logged", lambda: predict("private", row) and "marker" in node.attempt(*query).stdout)
        self.assertNotIn("secret-zip", node.run(*query))

    @pytest.mark.long
    def test_invalid_requests_roll_no_canary_back(self):
        for label, code in [("v1", LOANS), ("v2", LOANS + "# Trained again.\n")]:
            node.run("model", "push", "canary", model(f"canary-{label}", code), "--label", label)
        steps = [{"weight": "50%", "pause": "1s"}, {"weight": "100%", "pause": "1s"}]
        gates = [{"errorRate": {"max": "20%"}}]
        node.apply(
            "Rollout",
            "canary",
            {"model": "canary", "to": "v2", "strategy": {"canary": {"steps": steps}}, "gates": gates, "interval": "1s"},
        )

        def has_ended():
            self.assertEqual([predict("canary", ROW | {"age": age})[0] for age in (17, 30) * 20], [422, 200] * 20)
            return json.loads(node.attempt("rollout", "status", "canary", "-o", "json").stdout)["phase"] == "finished"

        eventually("the rollout ends", has_ended)
        self.assertEqual(node.post("/v1/models/canary:predict", ROW)[1]["x-starling-version"], "v2")

    @pytest.mark.long
    def test_async_rows_wait_together_and_the_first_error_cancels_the_others(self):
        node.run("model", "push", "waits", model("waits", WAITS))
        rows = [{"n": n, "user": {"name": None if n % 2 else "b"}} for n in range(2, 102)]
        status, answers = predict("waits", rows, "?group=64")
        expected = [repr(row if row["user"]["name"] else row | {"user": None}) for row in rows]
        self.assertEqual((status, [answer["got"] for answer in answers]), (200, expected))
        self.assertEqual(predict("waits", [rows[0] | {"n": 0}, rows[0] | {"n": -1}])[0], 500)
        self.assertEqual(predict("waits", rows[0])[1]["cancelled"], 1)


class Pushes(unittest.TestCase):
    HEAD = "import dataclasses, decimal, pydantic, typing\nclass Item(pydantic.BaseModel):\n    price: float\n"

    def push(self, fields, sample, *flags, annotation="Row"):
        code = f"{self.HEAD}class Row(pydantic.BaseModel):\n    {fields}\nsample = {sample}\ndef predict_row(row: {annotation}): return 1.0\n"
        return message_of(
            node.attempt("model", "push", "tried", model(f"tried{len(list(folder.iterdir()))}", code), *flags)
        )

    def test_the_details_name_nested_inputs(self):
        self.assertNotIn("warning", pushed)
        self.assertIn("'address.zip'; 'address.floor'", node.details("loans"))

    @pytest.mark.long
    def test_what_no_input_can_hold_is_refused_by_name(self):
        for fields, sample, reason in [
            ("items: list[Item]", {"items": [{"price": 1}]}, "'items' is a list of objects"),
            ("extra: dict[str, int] = {}; a: int", {"a": 1}, "'extra' is a list of objects or a dict"),
            ("a: int; b: int", {"a": 1}, "no value for 'b'"),
            ("a: int; b: int | float = 0", {"a": 1}, "no value for 'b'"),
            ("a: int | str", {"a": 1}, "'a' takes the types integer and string"),
            ("a: list[float | str] | None", {"a": ["x"]}, "'a' takes the types number and string"),
            ("a: str | list[str]", {"a": "x"}, "'a' takes the types array and string"),
            ("a: tuple[str, int]", {"a": ["x", 1]}, "'a' takes the types integer and string"),
            ("a: typing.Literal[1, '2+']", {"a": 1}, "'a' takes the types integer and string"),
            ("a: list", {"a": [1, "x"]}, "has numbers and strings in 'a'"),
            ("a: pydantic.RootModel[dict]", {"a": {"b": 1}}, "'a' is a list of objects or a dict"),
            ("a: int", {"a": 1, "label": 0}, "'label', which is no field"),
            ("a: int; parent: 'Row | None' = None", {"a": 1}, "'parent' contains itself"),
            ("a: int = pydantic.Field(gt=5)", {"a": 1}, "field 'a': Input should be greater than 5"),
        ]:
            self.assertIn(reason, self.push(fields, sample))
        self.assertIn("'row' of `predict_row` must be a dict or", self.push("a: int", {"a": 1}, annotation="list[Row]"))

    def test_it_is_refused_by_the_native_engine(self):
        self.assertIn("it has `predict_row`", self.push("a: int", {"a": 1}, "--engine", "native"))

    @pytest.mark.long
    def test_further_arguments_that_fastapi_would_fill_are_refused_or_named(self):
        def push(name, argument):
            code = f"import fastapi\nsample = {{'a': 1}}\ndef predict_row(row, {argument}): return 1.0\n"
            return message_of(node.attempt("model", "push", name, model(name, code)))

        self.assertIn("only FastAPI fills the argument 'raw'", push("query", "raw: bool = fastapi.Query(False)"))
        self.assertIn("only FastAPI fills the argument 'db'", push("depends", "db=fastapi.Depends(dict)"))
        self.assertIn("only FastAPI fills the argument 'tasks'", push("tasks", "tasks: fastapi.BackgroundTasks"))
        self.assertNotIn("warning", push("plain", "limit=0.5, params=None"))
        self.assertIn("Requests cannot set 'limit' of `predict_row`", node.details("plain"))

    @pytest.mark.long
    def test_a_decimal_arrives_with_all_of_its_digits(self):
        code = f"""{self.HEAD}class Row(pydantic.BaseModel):
    amount: decimal.Decimal = pydantic.Field(gt=0)
    fees: list[decimal.Decimal] = []
    tag: typing.Any = "a"
sample = {{"amount": 1.5, "fees": [decimal.Decimal("0.1")], "tag": "a"}}
def predict_row(row: Row): return {{"sum": str(sum(row.fees, row.amount))}}
"""
        node.run("model", "push", "decimal", model("decimal", code))
        for amount in ("1.10", "12345678901234567.89", 20):
            self.assertEqual(predict("decimal", {"amount": amount}), (200, {"sum": str(amount)}))
        self.assertEqual(predict("decimal", {"amount": 1, "fees": ["0.10"]}), (200, {"sum": "1.10"}))
        self.assertEqual(predict("decimal", {"amount": 1.1, "fees": [0.2]}), (200, {"sum": "1.3"}))

    @pytest.mark.long
    def test_a_sample_may_be_an_instance_or_use_the_names_of_aliased_fields(self):
        for number, (field, sample) in enumerate(
            [
                ('validation_alias="Net"', "Row(Net=2.5)"),
                ('validation_alias=pydantic.AliasChoices("Net", "n")', "Row(n=2.5)"),
                ('alias="Net", serialization_alias="out"', "[Row(Net=2.5)]"),
                ('alias="Net", exclude=True', "Row(Net=2.5)"),
                ('alias="Net"', '{"net": 2.5}'),
            ]
        ):
            code = f"{self.HEAD}class Row(pydantic.BaseModel):\n    net: float = pydantic.Field({field})\n"
            code += f"sample = {sample}\ndef predict_row(row: Row): return row.net"
            node.run("model", "push", f"alias{number}", model(f"alias{number}", code))
            self.assertEqual(predict(f"alias{number}", {"Net": 4.5}), (200, {"output": 4.5}))

    @pytest.mark.long
    def test_an_instance_that_is_no_valid_request_is_refused_with_the_remedy(self):
        fields = "a: typing.Annotated[list[str], pydantic.BeforeValidator(lambda text: text.split(','))]"
        self.assertIn("make it a dict with the body of a request", self.push(fields, "Row(a='x,y')"))
        self.assertNotIn("error", self.push(fields, {"a": "x,y"}))

    @pytest.mark.long
    def test_a_root_model_is_refused(self):
        message = self.push("a: int", {"a": 1}, annotation="pydantic.RootModel[dict[str, int]]")
        self.assertIn("needs named fields", message)

    @pytest.mark.long
    def test_the_return_annotation_may_be_a_union_with_a_response(self):
        code = Endpoints.HEAD + "def predict_row(row: Row) -> Row | JSONResponse: return {'n': row.n, 'hidden': 1}"
        node.run("model", "push", "either", model("either", code))
        self.assertEqual(predict("either", {"n": 2}), (200, {"n": 2}))

    @pytest.mark.long
    def test_a_sample_may_be_an_instance_with_a_computed_field(self):
        fields = "a: int\n    @pydantic.computed_field\n    def b(self) -> int: return 1"
        self.assertNotIn("error", self.push(fields, "Row(a=2)"))


if __name__ == "__main__":
    unittest.main()
