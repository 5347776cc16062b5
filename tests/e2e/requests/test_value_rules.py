"""Sends the same values through every entry point to a model that returns its input.

`docs/reference/values.md` lists the few intended differences.
"""

import json
import re
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from onnx_file import identity
from redis_server import Redis

from node import Node

ENTRY_POINTS = ("protocol_json", "plain_json", "predict", "table", "message", "lookup", "golden_sample")
REFUSED = "-"
# The type of the input, the value as JSON, and what the model gets from each entry point. NaN is written as null, and
# so are the infinities, except in a table.
TABLE = """
FP32   1.5      1.5   1.5   1.5   1.5   1.5   1.5   1.5
FP32   true     1     1     1     1     1     1     1
FP32   "1.5"    1.5   1.5   1.5   1.5   1.5   1.5   1.5
FP32   "1e999"  -     -     -     "Infinity" null  -     -
FP32   "NaN"    null  null  null  null  null  null  null
FP32   NaN      null  null  null  null  null  null  null
FP32   Infinity null  null  null  "Infinity" null  null  null
FP32   null     null  null  null  null  null  -     null
FP32   ""       null  null  null  null  null  -     null
FP32   1e39     -     -     -     -     -     -     -
FP64   7        7     7     7     7     7     7     7
FP16   1.5      -     1.5   1.5   1.5   1.5   1.5   1.5
FP16   70000    -     -     -     -     -     -     -
INT64  41.0     41    41    41    41    41    41    41
INT64  3.5      -     -     -     -     -     -     -
INT64  "41"     41    41    41    41    41    41    41
INT64  true     1     1     1     1     1     1     1
INT64  null     -     -     -     -     -     -     -
INT64  9007199254740993 9007199254740993 9007199254740993 9007199254740993 9007199254740993 9007199254740993 9007199254740993 9007199254740993
INT64  1e18     -     -     -     -     -     -     -
UINT8  256      -     -     -     -     -     -     -
UINT8  -1       -     -     -     -     -     -     -
BOOL   true     true  true  true  true  true  true  true
BOOL   1        true  true  true  true  true  true  true
BOOL   2        -     -     -     -     -     -     -
BOOL   "true"   true  true  true  true  true  true  true
BOOL   null     -     -     -     -     -     -     -
BYTES  "a"      "a"   "a"   "a"   "a"   "a"   "a"   "a"
BYTES  7        "7"   "7"   "7"   "7"   "7"   "7"   "7"
BYTES  true     "true" "true" "true" "true" "true" "true" "true"
BYTES  null     -     -     -     ""    ""    "null" -
"""


def normalized(value):
    """The same text for 41 and 41.0, because the entry points write numbers differently."""
    return json.dumps(int(value) if isinstance(value, float) and value.is_integer() and abs(value) < 1e15 else value)


class ValueRules(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        cls.redis, cls.node = Redis(), Node()
        cls.addClassCleanup(cls.redis.stop)
        cls.addClassCleanup(cls.node.stop)
        cls.rows = [line.split() for line in TABLE.strip().splitlines()]
        cls.node.apply("Lookup", "store", {"redis": {"url": cls.redis.url, "key": "{id}"}, "deadline": "5s"})
        for datatype in {row[0].lower() for row in cls.rows}:
            file = cls.folder / f"{datatype}.onnx"
            file.write_bytes(identity([("x", "y", datatype.upper(), [-1])]))
            spec = {"versions": {"v1": {"artifact": file}}, "route": {"v1": "100%"}}
            cls.node.apply("Model", datatype, spec)
            cls.node.apply("Model", f"{datatype}-looked-up", spec | {"inputs": {"x": {"lookup": "store"}}})

    def post(self, path, body):
        status, _, text = self.node.ask("POST", path, body.encode())
        self.assertNotEqual(status, 404, text)
        return json.loads(text) if status == 200 else None

    def protocol_json(self, datatype, value, _case):
        tensor = f'{{"name": "x", "datatype": "{datatype}", "shape": [1], "data": [{value}]}}'
        answer = self.post(f"/v2/models/{datatype.lower()}/infer", f'{{"inputs": [{tensor}]}}')
        return answer and answer["outputs"][0]["data"]

    def plain_json(self, datatype, value, _case):
        answer = self.post(f"/v1/models/{datatype.lower()}:predict", f'{{"x": {value}}}')
        return answer and [answer["y"]]

    def predict(self, datatype, value, _case):
        tensor = f'{{"name": "x", "datatype": "{datatype}", "shape": [1], "data": [{value}]}}'
        done = self.node.attempt("predict", datatype.lower(), "--input", "-", text=f'{{"inputs": [{tensor}]}}')
        return json.loads(done.stdout)["outputs"]["y"] if done.returncode == 0 else None

    def table(self, datatype, value, case):
        file = self.folder / f"{case}.ndjson"
        file.write_text(f'{{"x": {value}}}\n')
        return self.scored(datatype, file, None)

    def message(self, datatype, value, _case):
        """Lines on standard input are read by the code that reads Kafka messages."""
        return self.scored(datatype, "-", f'{{"x": {value}}}\n')

    def scored(self, datatype, source, text):
        model = self.folder / f"{datatype.lower()}.onnx"
        done = self.node.attempt("run", model, "--from", source, "--to", "-", "--format", "ndjson", text=text)
        return [json.loads(done.stdout).get("y")] if done.stdout else None

    def lookup(self, datatype, value, case):
        self.redis.put(case, x=json.loads(value) if value.startswith('"') else value)
        answer = self.post(f"/v1/models/{datatype.lower()}-looked-up:predict", json.dumps({"id": case}))
        return answer and [answer["y"]]

    def golden_sample(self, datatype, value, case):
        """The sample expects a value that no case has, so the refusal of the push shows what the model got."""
        folder = self.folder / f"golden-{case}"
        (folder / "golden").mkdir(parents=True)
        (folder / "model.onnx").write_bytes(identity([("x", "y", datatype, [-1])]))
        tensor = f'"datatype": "{datatype}", "shape": [1], "data"'
        other = {"BOOL": "false", "BYTES": '"other"'}.get(datatype, "99")
        request = f'{{"inputs": [{{"name": "x", {tensor}: [{value}]}}]}}'
        response = f'{{"outputs": [{{"name": "y", {tensor}: [{other}]}}]}}'
        (folder / "golden/sample.json").write_text(f'{{"request": {request}, "response": {response}}}')
        refusal = self.node.attempt("model", "push", f"golden-{case}", folder).stderr
        self.assertIn("golden sample 'sample.json'", refusal)
        got = re.search(r", got ([^,\n]*)", refusal)
        return got and [None if got[1] in ("NaN", "inf") else json.loads(got[1])]

    def outcomes(self, case):
        datatype, value = self.rows[case][:2]
        received = (getattr(self, entry_point)(datatype, value, case) for entry_point in ENTRY_POINTS)
        return [datatype, value, *(normalized(values[0]) if values else REFUSED for values in received)]

    def test_each_entry_point_converts_values_as_the_table_says(self):
        self.maxDiff = None
        with ThreadPoolExecutor(2) as pool:
            self.assertEqual(list(pool.map(self.outcomes, range(len(self.rows)))), self.rows)
