"""Seeded tables of times, large ids, booleans, decimals and strings, all with nulls, mean the same by every way in.

pandas and FastAPI's `TestClient` give the expected values."""

import datetime
import decimal
import importlib
import json
import os
import random
import runpy
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import pandas as pd
import pyarrow as pa
import pytest
import warm_python
from fastapi import FastAPI
from fastapi.testclient import TestClient

from node import ROOT, Node, eventually

sys.path.append(str(ROOT / "clients/python"))
starling = importlib.import_module("starling_client")

ROWS = 72
# The times at which the clocks change in 2026. India has no such change.
CHANGES = {
    "Europe/Berlin": ["2026-03-29 02:00+01:00", "2026-10-25 03:00+02:00"],
    "Europe/London": ["2026-03-29 01:00+00:00", "2026-10-25 02:00+01:00"],
    "America/New_York": ["2026-03-08 02:00-05:00", "2026-11-01 02:00-04:00"],
    "Australia/Sydney": ["2026-10-04 02:00+10:00", "2026-04-05 03:00+11:00"],
    "Asia/Kolkata": ["2026-03-29 00:00+05:30", "2026-10-25 00:00+05:30"],
}
ZONED = ["start", "end", "due"]
TIMES = [*ZONED, "naive", "day"]
# These have a value of their own in each row. `x` is the row's number, and never null.
KEYS = ["start", "account"]
SPELLINGS = ["own offset", "UTC", "other offset", "local", "shortest"]
ECHO = """
import json
import pandas as pd

sample = pd.read_pickle(__file__.replace("model.py", "rows.bin"))
independent_rows = True

def text(name, cell):
    if pd.isna(cell):
        return None
    return cell.isoformat() if hasattr(cell, "isoformat") else str(float(cell) if name == "price" else cell)

def predict(rows):
    columns = [[text(name, cell) for cell in rows[name].tolist()] for name in sample]
    return {"got": [json.dumps(row) for row in zip(*columns)], "number": rows["x"].to_numpy(float)}
"""
FUNCTION = """
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Literal
from pydantic import *

def split(value):
    return value.split(",") if isinstance(value, str) else value

def money(value):
    return (value.strip(" $").replace(",", "") or 0) if isinstance(value, str) else value

def or_minus_one(value, handler):
    try:
        return handler(value)
    except ValidationError:
        return -1

class Row(BaseModel):
{fields}

    @model_validator(mode="before")
    @classmethod
    def clean(cls, row):
        return {{key: value for key, value in row.items() if value != "n/a"}}

sample = {sample!r}

def predict_row(row: Row):
    return {{"got": repr(row)}}
"""
# Each annotation has a default, and values that callers send. The first of them is the sample's.
FIELDS = {
    "int": ("3", [7, "7", 7.0, True, 10**18 + 1]),
    "float": ("1000.0", [1.5, 7, "1.5", "1e3"]),
    "bool": ("True", [False, True, "yes", "off", 0, "true"]),
    "str": ("'basic'", ["pro", "", "007", "größe"]),
    "Literal['a', 'b']": ("'b'", ["a", "b"]),
    "Decimal": ("Decimal('0.10')", ["19.90", 19.9, 7, "0.12345678901234567891"]),
    "datetime": ("datetime(2026, 1, 1)", ["2026-07-10T18:00:00+02:00", "2026-07-10 18:00", 1783699200]),
    "date": ("date(2026, 1, 1)", ["2026-07-10", "2026-07-10T00:00:00", 1783641600]),
    "timedelta": ("timedelta(0)", ["PT90S", 90, 1.5]),
    "list[int]": ("[1]", [[1, 2], [], ["3"]]),
    "StrictInt": ("3", [7, -1]),
    "Annotated[str, AfterValidator(str.upper)]": ("'basic'", ["pro", "007"]),
    "Annotated[list[str], BeforeValidator(split)]": ("[]", [["tv"], "phone,tv", ""]),
    "Annotated[float, BeforeValidator(money)]": ("100.0", [5.5, "$1,200", " ", ""]),
    "Annotated[int, WrapValidator(or_minus_one)]": ("3", [7, "many", 1.5, "7"]),
    "Annotated[str, PlainValidator(repr)]": ("'basic'", ["7", 7, 7.5, True]),
}


def setUpModule():
    global folder, node, cluster
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-values-")))
    unittest.enterModuleContext(warm_python.as_default("pandas", "pydantic"))
    unittest.enterModuleContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"))
    node = Node("--job-places", folder)
    unittest.addModuleCleanup(node.stop)
    eventually("the newest features are on", lambda: node.attempt("get", "envelopes").returncode == 0)
    cluster = starling.connect(url=f"http://{node.rest}")


def drawn_table(draw):
    def around_changes(zone, minutes):
        times = [pd.Timestamp(change) + pd.Timedelta(minutes=one) for change in CHANGES[zone] for one in minutes]
        return [time.tz_convert(zone) for time in times], pa.timestamp("us", zone), f"datetime64[us, {zone}]"

    zones, first_id = draw.sample(list(CHANGES), 3), draw.randrange(10**18, 9 * 10**18)
    naive = pd.to_datetime(["2026-03-29 02:30", "2026-10-25 02:30", "2026-07-10 00:00"])
    # The values of each column, its type in Arrow, and its other types.
    kinds = {
        "start": around_changes(zones[0], range(-ROWS * 5, ROWS * 5, 20)),
        "end": around_changes(zones[1], [-30, 30]),
        "due": around_changes(zones[2], [-120, 0]),
        "naive": (list(naive), pa.timestamp("us"), "datetime64[us]"),
        "day": ([time.date() for time in naive], pa.date32(), object),
        "account": (range(first_id, first_id + ROWS), pa.int64(), object, "Int64"),
        "member": ([True, False], pa.bool_(), object, "boolean"),
        "price": (list(map(decimal.Decimal, ["19.90", "0.10", "120.00"])), pa.decimal128(10, 2), object),
        "plan": (["pro", "007", "1.50", "a-b"], pa.string(), object, "string"),
    }
    columns = {"x": pd.Series(range(ROWS), dtype=float)}
    for name, (values, arrow, *others) in kinds.items():
        # A reference names only the values that five rows have.
        cells = list(values) if name in KEYS else [*values, None] * ROWS
        cells = draw.sample(cells[:ROWS], ROWS)
        for row in draw.sample(range(ROWS), 6) if name in KEYS else ():
            cells[row] = None
        columns[name] = pd.Series(cells, dtype=draw.choice([pd.ArrowDtype(arrow), *others]))
    return pd.DataFrame(columns)


def spelled_time(time, spelling):
    if not isinstance(time, datetime.datetime):
        return time.isoformat() + ("" if spelling == "shortest" else "T00:00:00")
    time = pd.Timestamp(time)
    if spelling == "own offset":
        return time.isoformat()
    if spelling in ("UTC", "other offset"):
        instant = time if time.tz else time.tz_localize("UTC")
        return instant.tz_convert("UTC" if spelling == "UTC" else "-03:30").isoformat().replace("+00:00", "Z")
    local = time.tz_localize(None)
    # Only its offset shows the second occurrence of a repeated hour.
    if local.tz_localize(time.tz, ambiguous=True) != time:
        return time.isoformat()
    return local.isoformat() if spelling == "local" else str(local).removesuffix(" 00:00:00")


def spelled(table, spelling):
    """The rows as JSON. Some spellings also have quotes around numbers and booleans."""

    def value(name, cell):
        if pd.isna(cell):
            return None
        if name in TIMES:
            return spelled_time(cell, spelling)
        if spelling == "shortest" and name != "plan":
            return str(cell).lower()
        return float(cell) if name == "price" else cell

    columns = [[value(name, cell) for cell in column.tolist()] for name, column in table.items()]
    return [dict(zip(table, row, strict=True)) for row in zip(*columns, strict=True)]


def written(table, name):
    path = folder / name
    table.to_csv(path, index=False) if name.endswith(".csv") else table.to_parquet(path, index=False)
    return path


def posted(model, body, query=""):
    status, _, text = node.post(f"/v1/models/{model}:predict{query}", body)
    assert status == 200, text
    return json.loads(text)


def pushed(model, code):
    """Returns the variables of its model.py."""
    (folder / model).mkdir(exist_ok=True)
    (folder / model / "model.py").write_text(code)
    node.run("model", "push", model, folder / model)
    return runpy.run_path(str(folder / model / "model.py"))


class ValuesAgree(unittest.TestCase):
    maxDiff = None

    def test_one_seed(self):
        self.check_seed(0)

    @pytest.mark.long
    def test_twenty_seeds(self):
        for seed in range(1, 21):
            self.check_seed(seed)

    def check_seed(self, seed):
        self.seed, self.draw, self.model = seed, random.Random(seed), f"m{seed}"
        self.table = drawn_table(self.draw)
        self.files = [written(self.table, f"{self.model}.{extension}") for extension in ("csv", "parquet")]
        (folder / self.model).mkdir()
        self.table.to_pickle(folder / self.model / "rows.bin")
        predict = pushed(self.model, ECHO)["predict"]
        node.apply("Model", self.model, {"capture": {"audit": "required"}})

        self.check_predictions(predict(self.table)["got"])
        for check in (self.check_log, self.check_references, self.check_label_tables, self.check_feedback):
            with self.subTest(check.__name__, seed=seed):
                check()
        node.run("model", "delete", self.model, "--force")
        self.check_function(f"f{seed}")

    def check_predictions(self, expected):
        def by_rest(spelling):
            return [row["got"] for row in posted(self.model, spelled(self.table, spelling))]

        def by_run(file):
            printed = node.run("run", folder / self.model, "--from", file, "--to", "-", "--format", "ndjson")
            return [json.loads(line)["got"] for line in printed.splitlines()]

        def by_job(file):
            node.run("run", self.model, "--from", file, "--to", f"{file}-scores/", "--keep", "x", "--on-cluster")
            return pd.read_parquet(f"{file}-scores").sort_values("x")["got"].tolist()

        ways = [(by_rest, spelling) for spelling in SPELLINGS]
        ways += [(by_run, file) for file in self.files]
        # A job takes seconds, so the long seeds take turns with the formats.
        ways += [(by_job, self.files[self.seed % 2])] if self.seed else []
        for way, argument in ways:
            with self.subTest(way.__name__, seed=self.seed, argument=argument):
                self.assertEqual(way(argument), expected)
        with self.subTest("the client", seed=self.seed):
            self.assertEqual(cluster.predict(self.model, self.table)["got"].tolist(), expected)
        # The log has a copy of the table for each spelling, and one from the client.
        self.logged = pd.concat([self.table] * (len(SPELLINGS) + 1))

    def check_log(self):
        query = f"SELECT inputs.* FROM {self.model} ORDER BY time, row"
        eventually("all are logged", lambda: len(cluster.query(query)) >= len(self.logged))
        logged = cluster.query(query)
        # The log keeps a time as it was sent.
        sent = [row for spelling in [*SPELLINGS, "own offset"] for row in spelled(self.table, spelling)]
        for name, column in self.logged.items():
            found = [None if pd.isna(cell) else cell for cell in logged[name].tolist()]
            expected = [row[name] for row in (sent if name in TIMES else spelled(column.to_frame(), "own offset"))]
            if name == "day":
                found, expected = ([cell and cell[:10] for cell in cells] for cells in (found, expected))
            self.assertEqual(found, expected, name)

    def check_references(self):
        for file in self.files:
            with self.subTest(seed=self.seed, reference=file.name):
                report = json.loads(node.run("drift", self.model, "--reference", file, "-o", "json"))
                self.assertEqual((report["reference"]["rows"], report["rows"]), (ROWS, len(self.logged)))
                # The log has only copies of the table, so the shares are not just close.
                self.assertEqual([one for one in report["columns"] if one["drifted"] or one["psi"] > 1e-9], [])
                self.assertLessEqual({one["column"] for one in report["left_out"]}, set(KEYS))

                stored = json.loads(node.run("get", "driftreferences", f"{self.model}.v1", "-o", "json"))
                for name, column in self.table.drop(columns="x").items():
                    summary = stored["spec"]["columns"][name]
                    self.assertEqual(
                        (summary["count"], summary["missing"]), (column.count(), column.isna().sum()), name
                    )
                    if name not in KEYS:
                        counts = summary.get("categories", {}) | summary.get("hashed", {})
                        self.assertEqual(sorted(counts.values()), sorted(column.value_counts()), name)

    def quality(self):
        return json.loads(node.run("quality", self.model, "-o", "json"))

    def assert_joined(self, labels, predictions, key):
        joined = predictions.dropna(subset=key).merge(labels, on=key)
        report = self.quality()
        self.assertEqual(report["labels"]["read"], len(labels))
        self.assertEqual(report["labels"]["unknown_key"], len(labels) - joined[key].nunique())
        [version] = report["versions"]
        metrics = {metric["name"]: metric.get("value") for metric in version["metrics"]}
        self.assertEqual(version["measured"], len(joined))
        self.assertAlmostEqual(metrics["mae"], (joined["x"] - joined["truth"]).abs().mean())

    def drawn_labels(self, keys):
        return keys.assign(truth=[self.draw.uniform(0, ROWS) for _ in range(len(keys))])

    def check_label_tables(self):
        for key in KEYS:
            labels = self.drawn_labels(self.table[[key]].dropna().sample(40, random_state=self.seed))
            spelling = self.draw.choice(SPELLINGS)
            for name, table in [("csv", pd.DataFrame(spelled(labels, spelling))), ("parquet", labels)]:
                with self.subTest(seed=self.seed, key=key, labels=name, spelling=spelling):
                    source = {"from": written(table, f"{self.model}-{key}.{name}"), "column": "truth", "by": key}
                    node.apply("Quality", self.model, {"labels": source, "score": "number", "task": "regression"})
                    self.assert_joined(labels, self.logged, key)

    def check_feedback(self):
        requests = self.table[:40].assign(request_id=range(1000, 1040))
        for request_id, row in zip(requests["request_id"], spelled(self.table, "own offset"), strict=False):
            posted(self.model, row, f"?id={request_id}")
        node.apply("Quality", self.model, {"labels": "feedback", "score": "number", "task": "regression"})
        # Three have no request, and two no outcome. pandas writes the ids of a column of floats as 1004.0.
        labels = self.drawn_labels(pd.DataFrame({"request_id": range(1002, 1043)}, dtype=float))
        labels.loc[self.draw.sample(range(38), 2), "truth"] = None
        file = written(labels, f"{self.model}-feedback.{self.draw.choice(['csv', 'parquet'])}")
        node.run("feedback", "import", file, "--model", self.model, "--map", "truth=value", "--wait")
        eventually("the labels are logged", lambda: self.quality()["labels"]["read"] >= labels["truth"].count())
        self.assert_joined(labels.dropna(), requests, "request_id")

    def check_function(self, model):
        draw, lines, values = self.draw, [], {}
        for index, annotation in enumerate(draw.sample(list(FIELDS), 6)):
            default, values[f"field{index}"] = FIELDS[annotation]
            ending = draw.choice(["", f" = {default}", " | None", " | None = None", f" | None = {default}"])
            lines.append(f"    field{index}: {annotation}{ending}")
        sample = {name: known[0] for name, known in values.items()}
        code = FUNCTION.format(fields="\n".join(lines), sample=sample)
        app = FastAPI()
        app.post("/")(pushed(model, code)["predict_row"])

        # Each value is tried in a body that is otherwise valid, and then in drawn combinations.
        bodies = [sample | {name: value} for name, known in values.items() for value in [*known, None, "n/a"]]
        for _ in range(60):
            names = [name for name in values if draw.random() < 0.85]
            bodies.append({name: draw.choice([*values[name] * 3, None]) for name in names})
        with TestClient(app) as service:
            responses = [(body, service.post("/", json=body)) for body in [*bodies, {}]]
        accepted = [(body, response.json()) for body, response in responses if response.status_code == 200]
        with self.subTest("each body alone", seed=self.seed, fields=lines):
            for body, expected in accepted:
                status, _, text = node.post(f"/v1/models/{model}:predict", body)
                self.assertEqual((status, json.loads(text)), (200, expected), body)
        with self.subTest("all in one request", seed=self.seed, fields=lines):
            self.assertEqual(posted(model, [body for body, _ in accepted]), [expected for _, expected in accepted])
        node.run("model", "delete", model)


if __name__ == "__main__":
    unittest.main()
