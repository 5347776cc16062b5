"""Delta tables as sources and destinations: their columns and types, repeated runs, and `onlyNew`."""

import json
import random
import tempfile
import unittest
from datetime import UTC, date, datetime
from decimal import ROUND_HALF_UP, Decimal
from pathlib import Path

import deltalake
import numpy as np
import onnx_file
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from node import Node, eventually

pytestmark = pytest.mark.long


def setUpModule():
    global lake, node
    lake = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-delta-")))
    node = Node("--job-places", lake)
    unittest.addModuleCleanup(node.stop)
    eventually("the newest features are on", lambda: node.attempt("get", "teams").returncode == 0)
    for model, datatype in {"single": "FP32", "double": "FP64"}.items():
        node.serve(model, "v1", onnx_file.identity([("x", "score", datatype, [-1])]))


def score(model, source, to, *flags):
    """By command, and then by job."""
    command = ("run", model, "--from", lake / source, "--to", f"{lake / to}/", "--write", "append", *flags)
    return [node.attempt(*command), node.attempt(*command, "--on-cluster", "--name", to)]


def read(table):
    return deltalake.DeltaTable(lake / table).to_pyarrow_dataset().to_table()


class DeltaColumns(unittest.TestCase):
    def assert_all(self, attempts, message=None):
        for done in attempts:
            self.assertEqual(done.returncode != 0, message is not None, done.stderr)
            self.assertIn(message or "", " ".join(done.stderr.split()))

    def test_columns_that_only_the_files_have_are_hidden(self):
        deltalake.write_deltalake(lake / "tracked", pa.table({"id": ["c1"], "amount": [1.5]}))
        [file] = (lake / "tracked").glob("*.parquet")
        hidden = {"_row-id-col-1a2b": [7], "_change_type": pa.array([None], pa.string())}
        pq.write_table(pa.table({"id": ["c1"], "amount": [1.5], **hidden}), file)
        [log] = (lake / "tracked/_delta_log").glob("*.json")
        actions = [json.loads(line) for line in log.read_text().splitlines()]
        next(it for it in actions if "add" in it)["add"]["size"] = file.stat().st_size
        log.write_text("\n".join(map(json.dumps, actions)))

        self.assert_all(score("double", "tracked", "visible"))
        self.assertEqual(pq.read_table(lake / "visible").to_pylist(), 2 * [{"id": "c1", "amount": 1.5, "score": 1.5}])

    def test_floats_are_rounded_as_their_shortest_text_would_be(self):
        draw = random.Random(5)
        values = [0.00005, -0.00005, 2.675, 0.1, 1e-40, -0.0, 99999.9, 0.99995]
        values += [round(draw.uniform(-1, 1) * 10 ** draw.randint(-5, 4), draw.randint(3, 9)) for _ in range(300)]
        schema = pa.schema({"id": pa.int64(), "score": pa.decimal128(9, 4)})
        for model, kind in {"single": np.float32, "double": np.float64}.items():
            deltalake.write_deltalake(lake / model, schema.empty_table())
            pq.write_table(pa.table({"id": range(len(values)), "x": np.array(values, kind)}), lake / "floats.parquet")
            self.assert_all(score(model, "floats.parquet", model, "--keep", "id"))
            expected = [Decimal(str(kind(value))).quantize(Decimal("0.0001"), ROUND_HALF_UP) for value in values]
            self.assertEqual(read(model).sort_by("id")["score"].to_pylist()[::2], expected)

        for value in (1e5, float("nan")):
            pq.write_table(pa.table({"id": [1], "x": [value]}), lake / "floats.parquet")
            self.assert_all(score("double", "floats.parquet", "double", "--keep", "id"), "'score' has a value that")
        self.assertEqual(read("double").num_rows, 2 * len(values))

    def test_names_that_differ_only_in_case_are_refused_with_advice(self):
        pq.write_table(pa.table({"x": [1.0], "Score": [2]}), lake / "cased.parquet")
        self.assert_all(score("double", "cased.parquet", "cased", "--format", "delta"), "leave one out with `keep`")

    def test_sql_compares_partitions_in_their_declared_types(self):
        times = [datetime(2026, 1, 2, hour, tzinfo=UTC) for hour in (1, 12)]
        for name, values, condition in [
            ("zoned", times, "part >= '2026-01-02 06:00:00'"),
            ("naive", [it.replace(tzinfo=None) for it in times], "part = '2026-01-02 12:00:00'"),
            ("floats", [9.5, 10.5], "part > '9.9'"),
            ("decimals", [Decimal("9.50"), Decimal("10.50")], "part > 10"),
        ]:
            deltalake.write_deltalake(lake / name, pa.table({"x": [1.0, 2.0], "part": values}), partition_by=["part"])
            with self.subTest(name):
                to = lake / f"{name}-scores"
                self.assert_all(score("double", name, to.name, "--where", condition))
                query = f"SELECT * FROM input WHERE {condition}"
                node.run("run", "double", "--from", lake / name, "--query", query, "--to", f"{to}.parquet")
                self.assertEqual(pq.read_table(to)["score"].to_pylist(), [2.0, 2.0])
                self.assertEqual(pq.read_table(f"{to}.parquet")["score"].to_pylist(), [2.0])

    def test_a_table_with_extension_types_stays_readable(self):
        ids = pa.array([bytes(range(16))], pa.uuid())
        vectors = pa.FixedShapeTensorArray.from_numpy_ndarray(np.array([[1.0, 2.0]]))
        columns = {"x": [1.0], "id": ids, "owner": pa.StructArray.from_arrays([ids], ["id"]), "vector": vectors}
        pq.write_table(pa.table(columns), lake / "extended.parquet")

        self.assert_all(score("double", "extended.parquet", "extended", "--format", "delta"))
        expected = {"x": 1.0, "id": bytes(range(16)), "owner": {"id": bytes(range(16))}, "vector": [1.0, 2.0]}
        self.assertEqual(read("extended").to_pylist(), 2 * [expected | {"score": 1.0}])

    def test_partition_columns_keep_their_declared_types(self):
        rows = pa.table({"x": [1.0, 2.0], "shop": ["9", "10"], "day": [date(2026, 1, 2)] * 2})
        deltalake.write_deltalake(lake / "shops", rows, partition_by=["shop", "day"])
        self.assert_all(score("double", "shops", "shop-scores", "--where", "shop > '5'"))
        expected = {"x": 1.0, "shop": "9", "day": date(2026, 1, 2), "score": 1.0}
        self.assertEqual(pq.read_table(lake / "shop-scores").to_pylist(), 2 * [expected])

    def test_a_repeated_run_adds_rows_only_if_it_is_told_to(self):
        pq.write_table(pa.table({"x": [1.0]}), lake / "one.parquet")
        command = ("run", "double", "--from", lake / "one.parquet", "--partition-by", "dt", "--to")
        node.run(*command, f"{lake}/repeated/dt=1/")
        node.run(*command, f"{lake}/repeated/dt=2/", "--on-cluster")
        repeated = [node.attempt(*command, f"{lake}/repeated/dt=1/", *where) for where in ([], ["--on-cluster"])]
        self.assert_all(repeated, "the partition already exists; --write append adds to it")
        node.run(*command, f"{lake}/repeated/dt=1/", "--write", "append")
        self.assertEqual(sorted(map(int, read("repeated")["dt"].to_pylist())), [1, 1, 2])


class OnlyNew(unittest.TestCase):
    def begin(self, name):
        """Declares a job, and lets it score two files."""
        self.name, self.rows = name, 0
        self.spec = {"model": "double", "from": f"{lake}/{name}/", "to": f"{lake}/{name}-out/", "format": "delta"}
        node.apply("Job", name, self.spec | {"onlyNew": True})
        self.write()
        self.write()
        self.assert_each_row_is_scored_once()

    def table(self):
        return deltalake.DeltaTable(lake / self.name)

    def write(self, mode="append"):
        rows = pa.table({"id": range(self.rows, self.rows + 5), "x": [1.5] * 5})
        deltalake.write_deltalake(lake / self.name, rows, mode=mode)
        self.rows += 5

    def assert_each_row_is_scored_once(self):
        node.run("job", "run", self.name, "--wait")
        self.scored = sorted(read(f"{self.name}-out")["id"].to_pylist())
        self.assertEqual(self.scored, list(range(self.rows)), [it["operation"] for it in self.table().history()])

    def test_seeded_histories_of_appends_compactions_deletions_and_runs(self):
        for seed in range(4):
            with self.subTest(seed=seed):
                draw = random.Random(seed)
                self.begin(f"history-{seed}")
                for _ in range(4):
                    for change in draw.choices(["append", "compact", "delete"], k=draw.randint(1, 5)):
                        if change == "append":
                            self.write()
                        elif change == "compact":
                            self.table().optimize.compact()
                        else:
                            self.table().delete(f"id = {draw.choice(self.scored)}")
                    self.assert_each_row_is_scored_once()
                self.write("overwrite")
                self.assert_each_row_is_scored_once()

    def test_a_run_that_cannot_tell_the_new_rows_fails_with_advice_that_works(self):
        def update():
            self.table().update(new_values={"x": 2.5}, predicate="id = 1")

        def vacuum():
            self.write()
            self.table().optimize.compact()
            self.table().vacuum(retention_hours=0, enforce_retention_duration=False, dry_run=False)

        def expire():
            self.table().optimize.compact()
            self.write()
            self.table().create_checkpoint()
            for commit in sorted((lake / self.name / "_delta_log").glob("*.json"))[:-1]:
                commit.unlink()

        reasons = {update: "its version 2 has changed rows that were scored", vacuum: "was vacuumed"}
        for change, reason in (reasons | {expire: "its log no longer says"}).items():
            with self.subTest(change.__name__):
                self.begin(change.__name__)
                change()
                failed = node.attempt("job", "run", self.name, "--wait")
                self.assertEqual((failed.returncode, read(f"{self.name}-out").num_rows), (1, 10))
                self.assertRegex(" ".join(failed.stderr.split()), f"{reason}.*`write: replace`, and without `onlyNew`")
                node.apply("Job", self.name, self.spec | {"write": "replace"})
                self.assert_each_row_is_scored_once()
