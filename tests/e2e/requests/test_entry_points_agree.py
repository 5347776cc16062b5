"""Seeded schemas and rows, with gaps, extreme numbers and odd names, reach a model alike by every way in."""

import base64
import csv
import io
import json
import os
import random
import struct
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import grpc
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import warm_python
from redis_server import Redis
from test_lookups import Feast
from tritonclient.grpc import service_pb2, service_pb2_grpc

from node import Node, eventually

pytestmark = pytest.mark.long

SEEDS = (1, 2)
ROWS = 12
NAMES = ["age", "Monthly Fee", "plan=pro", "größe", "a.b", "x[0]", "user", "2nd", "is-new", "SELECT"]
VALUES = {
    "FP64": [0.0, -1.5, 0.1, 1e-300, 1.7976931348623157e308, 5e-324, 3.0, 123456789.123456789],
    "INT64": [0, -1, 17, 2**53 + 1, 2**63 - 1, -(2**63) + 1],
    "BOOL": [True, False],
    "BYTES": ["pro", "", " a ", "007", "NA", "null", "größe 😀", 'say "x"', "two\nlines", "1.50"],
}
ARROW = {"FP64": pa.float64(), "INT64": pa.int64(), "BOOL": pa.bool_(), "BYTES": pa.string()}
ECHO = """
import json
import pandas as pd

TYPES = {types!r}
sample = pd.DataFrame({sample!r})
independent_rows = True
KINDS = {{"FP64": float, "INT64": int, "BOOL": bool, "BYTES": str}}

def predict(rows):
    columns = [[None if pd.isna(cell) else KINDS[TYPES[name]](cell) for cell in rows[name].tolist()] for name in TYPES]
    return {{"got": [json.dumps(row) for row in zip(*columns)]}}
"""
TIMES = """
import pandas as pd

sample = pd.DataFrame({"last": pd.to_datetime(["2024-01-01", "2024-01-02"]), "code": ["a", "b"]})

def predict(rows):
    return {"got": [f"{last} {code}" for last, code in zip(rows["last"], rows["code"])]}
"""


def setUpModule():
    global folder, first, second, redis
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-values-")))
    unittest.enterModuleContext(warm_python.as_default("pandas"))
    unittest.enterModuleContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"))
    redis, first = Redis(), Node("--job-places", folder)
    unittest.addModuleCleanup(redis.stop)
    unittest.addModuleCleanup(first.stop)
    for seed in SEEDS:
        push(f"m{seed}", drawn(seed)[0])
        first.apply("Model", f"m{seed}", {"capture": {}})
    push("looked-up", {"age": "INT64", "plan": "BYTES", "fee": "FP64"})
    # It cannot load the models, so it forwards their requests.
    second = Node("--join", first.peer, "--python", "/bin/false")
    unittest.addModuleCleanup(second.stop)


def drawn(seed):
    """The type of each column, and rows."""
    draw = random.Random(seed)
    types = dict(zip(draw.sample(NAMES, 6), [*VALUES, *draw.choices(list(VALUES), k=2)], strict=True))
    row = lambda gaps: {
        name: None if draw.random() < gaps else draw.choice(VALUES[kind]) for name, kind in types.items()
    }
    return types, [row(0), *(row(0.3) for _ in range(ROWS - 1))]


def push(name, types):
    sample = {column: [VALUES[kind][0]] * 2 for column, kind in types.items()}
    (folder / name).mkdir()
    (folder / name / "model.py").write_text(ECHO.format(types=types, sample=sample))
    first.run("model", "push", name, folder / name)


def posted(node, model, body):
    status, _, text = node.post(f"/v1/models/{model}:predict", body)
    assert status == 200, text
    return json.loads(text)


def by_grpc(node, model, types, row):
    """A gap among integers or booleans is a NaN, and one among strings a position."""
    request = service_pb2.ModelInferRequest(model_name=model)
    for name, value in row.items():
        datatype = "FP64" if value is None and types[name] != "BYTES" else types[name]
        added = request.inputs.add(name=name.upper() if name.isascii() else name, datatype=datatype, shape=[1])
        if datatype == "BYTES":
            text = (value or "").encode()
            request.raw_input_contents.append(struct.pack("<I", len(text)) + text)
            if value is None:
                added.parameters["starling_missing"].string_param = "0"
        else:
            form = {"FP64": "<d", "INT64": "<q", "BOOL": "?"}[datatype]
            request.raw_input_contents.append(struct.pack(form, float("nan") if value is None else value))
    with grpc.insecure_channel(node.grpc) as channel:
        return (
            service_pb2_grpc.GRPCInferenceServiceStub(channel).ModelInfer(request).raw_output_contents[0][4:].decode()
        )


def lines(text):
    return [json.loads(line)["got"] for line in text.splitlines()]


class AllWays(unittest.TestCase):
    maxDiff = None

    def test_all_ways_give_the_model_the_same_rows_and_so_does_a_replay(self):
        for seed in SEEDS:
            model, (types, rows) = f"m{seed}", drawn(seed)
            expected = [json.dumps(list(row.values())) for row in rows]
            eventually("it is served", lambda model=model: second.ask("GET", f"/v2/models/{model}/ready")[0] == 200)
            for way, got in self.ways(model, types, rows):
                with self.subTest(seed=seed, way=way):
                    self.assertEqual(got(), expected)
            with self.subTest(seed=seed, way="replay"):
                # Eight ways have sent all rows through a node.
                count = f"SELECT count(*) AS n FROM {model}"
                eventually("all are logged", lambda count=count: first.query(count) == [{"n": 8 * ROWS}])
                query = f"SELECT inputs.*, outputs.got AS served FROM {model}"
                printed = first.run("run", folder / model, "--query", query, "--to", "-", "--format", "ndjson")
                replayed = [json.loads(line) for line in printed.splitlines()]
                self.assertEqual([row["got"] for row in replayed], [row["served"] for row in replayed])
                self.assertEqual(sorted(row["got"] for row in replayed), sorted(expected * 8))

    def test_a_csv_request_gives_the_model_the_same_rows(self):
        for seed in SEEDS:
            model, (types, rows) = f"csv{seed}", drawn(seed)
            push(model, types)
            body = io.StringIO()
            csv.writer(body).writerows([types, *(row.values() for row in rows)])
            # CSV cannot distinguish an empty string from a missing one.
            expected = [[json.dumps([None if cell == "" else cell for cell in row.values()])] for row in rows]
            eventually("it is served", lambda model=model: second.ask("GET", f"/v2/models/{model}/ready")[0] == 200)
            for node in (first, second):
                path = f"/v1/models/{model}:predict"
                text = node.ask("POST", path, body.getvalue().encode(), {"Content-Type": "text/csv"})[2].decode()
                self.assertEqual(list(csv.reader(io.StringIO(text))), [["got"], *expected])

    def ways(self, model, types, rows):
        columns = {name: [row[name] for row in rows] for name in types}
        tensors = [{"name": name, "datatype": types[name], "shape": [ROWS], "data": columns[name]} for name in types]
        sparse = [{name.lower(): value for name, value in row.items() if value is not None} for row in rows]
        as_lines, table = "".join(json.dumps(row) + "\n" for row in rows), folder / f"{model}.parquet"
        pq.write_table(pa.table({name: pa.array(columns[name], ARROW[types[name]]) for name in types}), table)
        (folder / f"{model}.ndjson").write_text(as_lines)

        def predict(document):
            done = first.attempt("predict", model, "--input", "-", text=json.dumps(document))
            return json.loads(done.stdout)["outputs"]["got"] if done.stdout else done.stderr

        def run(source, name, text=None):
            done = first.attempt("run", name, "--from", source, "--to", "-", "--format", "ndjson", text=text)
            return lines(done.stdout) or done.stderr

        def job():
            first.run("run", model, "--from", table, "--to", f"{folder}/{model}-scores/", "--on-cluster")
            return pq.read_table(folder / f"{model}-scores")["got"].to_pylist()

        yield "plain JSON", lambda: [row["got"] for row in posted(first, model, rows)]
        yield "gaps left out, second node", lambda: [row["got"] for row in posted(second, model, sparse)]
        yield "KServe's table", lambda: posted(first, model, {"instances": [columns]})["predictions"]
        yield "V2 REST, second node", lambda: second.infer(model, {"inputs": tensors})[1]["outputs"][0]["data"]
        yield "gRPC, second node", lambda: [by_grpc(second, model, types, row) for row in rows]
        yield "predict with rows", lambda: predict(rows)
        yield "predict with tensors", lambda: predict({"inputs": tensors})
        yield "messages", lambda: run("-", model, as_lines)
        yield "Parquet", lambda: run(table, folder / model)
        yield "JSON lines", lambda: run(folder / f"{model}.ndjson", folder / model)
        yield "job", job


class Lookups(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        first.apply("Lookup", "store", {"redis": {"url": redis.url, "key": "{id}"}, "deadline": "5s"})
        binding = {"lookup": "store", "override": True}
        inputs = {"age": binding | {"default": None}, "plan": binding | {"default": None}, "fee": binding}
        first.apply("Model", "looked-up", {"inputs": inputs})
        redis.put(17, age="41", plan="pro", fee="2.5")
        redis.put(18, fee="1.5")
        eventually("it looks up", lambda: first.post("/v1/models/looked-up:predict", {"id": 17})[0] == 200)

    def got(self, rows):
        return [json.loads(row["got"]) for row in posted(first, "looked-up", rows)]

    def test_a_default_of_null_is_a_gap_of_any_type(self):
        self.assertEqual(self.got([{"id": 17.0}, {"id": 18}]), [[41, "pro", 2.5], [None, None, 1.5]])

    def test_a_gap_in_an_overridable_input_is_looked_up_and_stays_if_nothing_is_found(self):
        rows = [{"id": 17, "age": 7, "plan": None}, {"id": 17, "plan": "", "fee": 9}, {"id": None, "age": 8}]
        self.assertEqual(self.got(rows), [[7, "pro", 2.5], [41, "", 9], [8, None, None]])
        self.assertEqual(self.got([{"age": None, "plan": None, "fee": None}]), [[None, None, None]])

    def test_the_keys_may_be_csv(self):
        headers = {"Content-Type": "text/csv", "Accept": "application/json"}
        text = first.ask("POST", "/v1/models/looked-up:predict", "id,age\n17,\n18,7\n", headers)[2]
        self.assertEqual(
            [json.loads(row) for row in json.loads(text)["predictions"]], [[41, "pro", 2.5], [7, None, 1.5]]
        )

    def test_a_timestamp_of_feast_is_a_time_for_the_model_and_in_the_log(self):
        (folder / "orders").mkdir()
        (folder / "orders/model.py").write_text(TIMES)
        first.run("model", "push", "orders", folder / "orders")
        stored = {"c-1": 1_700_000_000, "c-2": -(2**63)}
        seconds = lambda entities: [stored[one] for one in entities["customer_id"]]
        feast = Feast(self, lambda entities: {f"orders__{name}": seconds(entities) for name in ("last", "code")})
        first.apply("Lookup", "orders", {"feast": feast.spec(), "deadline": "5s"})
        binding = {"lookup": "orders", "default": None}
        first.apply("Model", "orders", {"inputs": {"last": binding, "code": binding}, "capture": {}})
        rows = [{"customer_id": one} for one in stored]
        eventually("it looks up", lambda: second.post("/v1/models/orders:predict", rows)[0] == 200)
        got = [row["got"] for row in posted(second, "orders", rows)]
        self.assertEqual(got, ["2023-11-14 22:13:20 1700000000", "NaT nan"])
        query = "SELECT DISTINCT inputs.last FROM orders WHERE inputs.last IS NOT NULL"
        eventually("it is logged", lambda: first.query(query) == [{"last": "2023-11-14T22:13:20Z"}])


class MlflowForms(unittest.TestCase):
    def test_binary_columns_lists_of_any_length_and_params_mean_what_they_mean_to_mlflow(self):
        model = folder / "mlflow"
        (model / "code").mkdir(parents=True)
        echo = "[repr([*row.values(), params]) for row in rows.to_dict('records')]"
        code = f"class Echo:\n    def predict(self, rows, params=None):\n        return {echo}\n"
        (model / "code/echo.py").write_text(code + "def _load_pyfunc(path):\n    return Echo()\n")
        columns = [{"type": "binary", "name": "image"}, {"type": "array", "items": {"type": "string"}, "name": "tags"}]
        params = [{"name": "timeout", "type": "long", "default": 1, "shape": None}]
        signature = {"inputs": json.dumps(columns), "outputs": None, "params": json.dumps(params)}
        flavors = {"python_function": {"loader_module": "echo", "code": "code"}}
        (model / "MLmodel").write_text(json.dumps({"flavors": flavors, "signature": signature}))
        node = Node()
        self.addCleanup(node.stop)
        node.run("model", "push", "m", model, limit_seconds=180)
        node.apply("Model", "m", {"capture": {}})
        image = base64.b64encode(b"PNG").decode()
        rows = [{"image": image, "tags": ["a", "b"]}, {"image": image, "tags": []}]
        _, _, text = node.post("/v1/models/m/invocations", {"dataframe_records": rows, "params": {"timeout": 5}})
        expected = [repr([b"PNG", row["tags"], {"timeout": 5}]) for row in rows]
        self.assertEqual(json.loads(text), {"predictions": expected})
        logged = [{"image": "PNG", "tags": row["tags"]} for row in rows]
        eventually("it is logged", lambda: node.query("SELECT inputs.* FROM m ORDER BY row") == logged)


if __name__ == "__main__":
    unittest.main()
