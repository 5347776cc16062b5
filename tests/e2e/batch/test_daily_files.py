"""A daily job that worked on its first day works on every later day.

The oracles are pandas, DuckDB, deltalake, PostgreSQL and, in `make test-outside`, polars.
"""

import datetime
import json
import os
import random
import sqlite3
import tempfile
import unittest
from decimal import Decimal
from pathlib import Path
from unittest import mock

import boto3
import deltalake
import duckdb
import onnx
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from daily_files import COLUMNS, FORMATS, tidy_rows, untidy_rows, write, write_as_spark
from sampling import ALL_CASES
from stores import Moto, Postgres, driver
from sum_model import sum_of

from node import Node, eventually

if ALL_CASES:
    import polars

SEEDS = range(10 if ALL_CASES else 1)
DAYS = 30 if ALL_CASES else 6
OUTPUT = [*COLUMNS, "score"]
INSTANT = datetime.datetime(2026, 11, 30, 23, 30, tzinfo=datetime.UTC)


def setUpModule():
    global lake, node, postgres
    lake = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-daily-")))
    postgres = Postgres()
    unittest.addModuleCleanup(postgres.stop)
    # A time that has lost its zone would move.
    postgres.ask("ALTER DATABASE postgres SET timezone = 'UTC-5'")
    lite = text_file("lite.toml", f'driver = "{driver("sqlite")}"\nuri = "file:{lake}/lite.db"\n')
    databases = f"pg={postgres.describe(lake / 'pg.toml')},lite={lite}"
    unittest.enterModuleContext(mock.patch.dict(os.environ, STARLING_DATABASES=databases))
    node = start_node(lake)
    unittest.addModuleCleanup(node.stop)
    node.serve("copy", "fp64", copy_model("fp64", onnx.TensorProto.DOUBLE))


def start_node(places):
    started = Node("--job-places", str(places))
    eventually("the newest features are on", lambda: started.attempt("get", "envelopes").returncode == 0)
    started.serve("copy", "fp32", copy_model("fp32", onnx.TensorProto.FLOAT))
    return started


def copy_model(name, element):
    port = onnx.helper.make_tensor_value_info
    cast = onnx.helper.make_node("Cast", ["a"], ["score"], to=element)
    inputs = [port("a", onnx.TensorProto.FLOAT, [None])]
    graph = onnx.helper.make_graph([cast], "g", inputs, [port("score", element, [None])])
    model = onnx.helper.make_model(graph, opset_imports=[onnx.helper.make_opsetid("", 17)], ir_version=8)
    onnx.save(model, lake / f"{name}.onnx")
    return lake / f"{name}.onnx"


def run_jobs(jobs, date):
    def ended(job, run_id):
        run = json.loads(node.ask("GET", f"/v1/jobs/{job}/runs/{run_id}")[2])
        return run["state"] in ("done", "failed", "cancelled") and run

    run_id = f"r{os.urandom(8).hex()}"
    for job in jobs:
        node.post(f"/v1/jobs/{job}/runs", {"for": date, "runId": run_id})
    return {job: eventually("the run ends", lambda job=job: ended(job, run_id)) for job in jobs}


def text_file(name, text):
    (lake / name).parent.mkdir(parents=True, exist_ok=True)
    (lake / name).write_text(text)
    return lake / name


def comparable(rows):
    """Dates are strings if the first day was a text file."""

    def value(column, cell):
        if pd.isna(cell):
            return None
        return pd.Timestamp(cell) if column in ("born", "seen") else cell

    return sorted([value(column, row.get(column)) for column in OUTPUT] for row in rows)


def read_files(files):
    files = [str(file) for file in files]
    yield pd.read_parquet(files).to_dict("records")
    yield pa.table(duckdb.read_parquet(files).select(*OUTPUT)).to_pylist()
    if ALL_CASES:
        yield polars.scan_parquet(files, extra_columns="ignore").select(OUTPUT).collect().to_dicts()


def read_delta(root):
    query = deltalake.QueryBuilder().register("t", deltalake.DeltaTable(root)).execute("SELECT * FROM t")
    return pa.table(query.read_all())


def read_tables(root, table):
    yield read_delta(root).to_pylist()
    yield [dict(zip(OUTPUT, row, strict=True)) for row in postgres.ask(f"SELECT {', '.join(OUTPUT)} FROM {table}")]
    if ALL_CASES:
        yield polars.read_delta(str(root)).to_dicts()
        yield polars.read_database_uri(f"SELECT * FROM {table}", postgres.uri, engine="adbc").to_dicts()


@pytest.mark.all_cases
@pytest.mark.long
class Month(unittest.TestCase):
    maxDiff = None

    def test_every_reader_gets_the_drawn_values(self):
        for seed in SEEDS:
            with self.subTest(seed=seed):
                self.score_month(seed)

    def score_month(self, seed):
        draw = random.Random(seed)
        root = lake / f"month{seed}"
        folders = {f"hive{seed}": f"{root}/hive/dt={{date}}/", f"dated{seed}": f"{root}/dated/{{date}}/scores/"}
        tables = {
            f"delta{seed}": {"to": f"{root}/delta/dt={{date}}/", "partitionBy": ["dt"]},
            f"pg{seed}": {"to": f"db://pg/{root.name}/dt={{date}}"},
        }
        jobs = {job: {"to": to} for job, to in folders.items()} | tables
        releases = dict(zip([0, DAYS - 2], ["fp32", "fp64"] if seed % 2 else ["fp64", "fp32"], strict=True))
        in_tables, in_folders = {}, {}
        days = [*range(1, DAYS + 1), *draw.sample(range(2, DAYS + 1), 1 + DAYS // 15)]
        for step, day in enumerate(days):
            if step in releases:
                spec = {"model": "copy", "version": releases[step], "from": f"{root}/in/{{date}}/", "write": "replace"}
                for job, destination in jobs.items():
                    node.apply("Job", job, spec | destination | ({"maxErrors": 1} if job in tables else {}))
            date = f"2026-11-{day:02}"
            rows = untidy_rows(draw, day) if step else tidy_rows(draw, day)
            file_format = FORMATS[(seed + step + 3) % len(FORMATS)]
            misfit = {3: "many", 6: 2.5}.get(step % 8)
            if misfit:
                visits = [misfit, *(type(misfit)(number) for number in range(1, len(rows)))]
                rows = [row | {"visits": it} for row, it in zip(rows, visits, strict=True)]
            write(root / "in" / date, rows, file_format)
            runs = run_jobs(jobs, date)
            context = (date, file_format, rows, runs)
            rows = [row | {"score": row["a"]} for row in rows]

            for job in tables:
                self.assertEqual(runs[job]["state"], "failed" if misfit == 2.5 else "done", context)
            if misfit == "many":
                in_tables[date] = [row | {"visits": int(row["visits"])} for row in rows[1:]]
            elif not misfit:
                in_tables[date] = rows
            self.assert_read(read_tables(root / "delta", root.name), in_tables.values())

            has_other_type = bool(misfit) or (releases[0] == "fp32" and step >= DAYS - 2)
            for job, to in folders.items():
                self.assertEqual(runs[job]["state"], "done", context)
                self.assertEqual("another type" in runs[job].get("warning", ""), has_other_type, context)
                self.assert_read(read_files(Path(to.format(date=date)).glob("*.parquet")), [rows])
            in_folders[date] = [] if has_other_type else rows

        for to in folders.values():
            dates = [date for date, rows in in_folders.items() if rows]
            files = [file for date in dates for file in Path(to.format(date=date)).glob("*.parquet")]
            self.assert_read(read_files(files), in_folders.values())
            # Spark reads all files with the types of one.
            columns = [column for file in files for column in pq.read_metadata(file).schema]
            types = {(it.name, it.physical_type, str(it.logical_type)) for it in columns}
            self.assertEqual(len(types), len({it.name for it in columns}), types)

    def assert_read(self, readings, days):
        expected = comparable(row for rows in days for row in rows)
        for rows in readings:
            self.assertEqual(comparable(rows), expected)


@pytest.mark.long
class Cases(unittest.TestCase):
    def score(self, source, to, *flags, model="fp32.onnx", fails=False):
        done = node.attempt("run", lake / model, "--from", source, "--to", to, *flags)
        self.assertEqual(done.returncode != 0, fails, done.stderr)
        return done.stderr

    def kept(self, source, column, *flags):
        self.score(source, lake / "kept.parquet", *flags)
        return pq.read_table(lake / "kept.parquet")[column].to_pylist()

    def declare(self, job, to, **more):
        spec = {"model": "copy", "version": "fp32", "from": f"{lake}/{job}-in/{{date}}/", "to": to, "write": "replace"}
        node.apply("Job", job, spec | more)

    def run_day(self, job, day, text):
        text_file(f"{job}-in/2026-12-0{day}/rows.csv", text)
        return run_jobs([job], f"2026-12-0{day}")[job]

    def test_the_change_feed_of_a_replaced_date_has_exactly_its_old_and_new_rows(self):
        rows = pa.table({"id": [1, 2], "score": [0.5, 0.5], "dt": ["2026-12-01", "2026-12-02"]})
        feed = {"delta.enableChangeDataFeed": "true"}
        deltalake.write_deltalake(lake / "feed", rows, partition_by=["dt"], configuration=feed)
        source = text_file("feed.csv", "id,a\n3.0,1.5\n")
        self.assertIn("leaves out column 'a'", self.score(source, f"{lake}/feed/dt=2026-12-02/", "--write", "replace"))
        changes = pa.table(deltalake.DeltaTable(lake / "feed").load_cdf(starting_version=1).read_all()).to_pylist()
        found = sorted((it["_change_type"], it["id"], it["score"]) for it in changes)
        self.assertEqual(found, [("delete", 2, 0.5), ("insert", 3, 1.5)])

    def test_a_fraction_in_the_last_file_gives_all_files_of_the_day_one_type(self):
        self.declare("late", f"{lake}/late/{{year}}/{{month}}/{{day}}/")
        self.run_day("late", 1, "a,private,other\n1.5,1,1\n")
        text_file("late-in/2026-12-02/first.csv", "a,private,other\n" + "1.5,2.0,2.0\n" * 20_000)
        warning = self.run_day("late", 2, "a,private,other\n1.5,2.5,3.0\n")["warning"]
        self.assertIn("another type", warning)
        self.assertNotIn("private", warning)
        rows = pa.concat_tables(map(pq.read_table, (lake / "late/2026/12/02").glob("*.parquet")))
        self.assertEqual((sum(rows["private"].to_pylist()), rows["other"].type), (40_002.5, pa.int64()))

    def test_a_refusal_names_the_remedy_and_quotes_no_value(self):
        self.declare("narrow", f"{lake}/narrow/dt={{date}}/", partitionBy=["dt"], keep=["code"])
        self.run_day("narrow", 1, "a,code\n1.5,10115\n")
        refusal = str(self.run_day("narrow", 2, "a,code\n1.5,01067\n"))
        self.assertRegex(refusal, "column 'code' .* Int64 cannot hold; change the column's type")
        self.assertNotIn("01067", refusal)
        self.assertEqual(deltalake.DeltaTable(lake / "narrow").version(), 0)

    def test_a_cell_beyond_the_sample_follows_the_rule_of_the_table(self):
        self.score(text_file("sampled.csv", "a,n\n1.5,1\n"), f"{lake}/sampled/", "--format", "delta")
        line = json.dumps({"a": 1.5, "n": 1, "padding": "x" * 1000}) + "\n"
        for last in (2.0, 2.5):
            source = text_file("sampled.ndjson", line * 2000 + json.dumps({"a": 1.5, "n": last}))
            self.score(source, f"{lake}/sampled/", "--write", "append", fails=last == 2.5)
        self.assertEqual(sum(read_delta(lake / "sampled")["n"].to_pylist()), 2003)
        source = text_file("sampled.ndjson", line * 2000 + '{"a": 2.5, "n": 2.5}\n{"a": 3.5, "n": 4.0}\n')
        command = (source, f"{lake}/sampled/", "--write", "append", "--where")
        self.assertIn("cannot hold", self.score(*command, "a > 2", fails=True))
        self.assertNotIn("could not be scored", self.score(*command, "a > 3"))
        self.assertEqual(sum(read_delta(lake / "sampled")["n"].to_pylist()), 2007)

    def test_a_float32_is_compared_with_a_literal_as_in_duckdb(self):
        source, target = lake / "float32.parquet", lake / "selected.parquet"
        pq.write_table(pa.table({"a": pa.array([0.1, 0.3, 0.7, 0.9], pa.float32())}), source)
        query = "SELECT * FROM {} WHERE {}"
        for condition in ("a > 0.3", "a BETWEEN 0.7 AND 1"):
            expected = [row[0] for row in duckdb.sql(query.format(f"'{source}'", condition)).fetchall()]
            for flags in (("--where", condition), ("--query", query.format("input", condition))):
                self.score(str(source), str(target), *flags)
                self.assertEqual(pq.read_table(target)["a"].to_pylist(), expected, flags)

    def test_a_time_is_compared_with_a_zoned_column_in_its_own_zone_or_else_in_that_of_the_column(self):
        times = pd.date_range("2026-07-01", periods=24, freq="h", tz="UTC").tz_convert("Europe/Berlin")
        pd.DataFrame({"a": 1.5, "hour": range(24), "t": times}).to_parquet(lake / "berlin.parquet")
        for noon in (
            "TIMESTAMPTZ '2026-07-01 12:00:00+00'",
            "to_timestamp(1782907200)",
            "TIMESTAMP '2026-07-01 14:00:00'",
        ):
            self.assertEqual(self.kept(lake / "berlin.parquet", "hour", "--where", f"t = {noon}"), [12], noon)

    def test_the_times_of_text_files_are_compared_by_their_values(self):
        times = pd.date_range("2026-07-01", periods=24, freq="h", tz="UTC").tz_convert("Europe/Berlin")
        rows = pd.DataFrame({"a": 1.5, "hour": range(24), "t": times})
        source = text_file("spelled/day=2026-07-01/rows.csv", rows.to_csv(index=False))
        lines = text_file("spelled.ndjson", rows.to_json(orient="records", lines=True, date_format="iso"))
        for file, flag, sql, expected in [
            (source, "--where", "day = '2026-07-01' AND t >= '2026-07-01T22:00:00Z'", [22, 23]),
            (source, "--where", "t IN ('2026-07-02', '2026-07-01T14:00')", [12, 22]),
            (lines, "--where", "t = '2026-07-01'", [0]),
            (lines, "--query", "SELECT * FROM input WHERE t BETWEEN '2026-07-01' AND '2026-07-01 01:00:00'", [0, 1]),
        ]:
            self.assertEqual(self.kept(file, "hour", flag, sql), expected, sql)

    def test_long_integers_keep_their_digits_next_to_a_file_with_floats(self):
        (lake / "mixed").mkdir()
        pq.write_table(pa.table({"a": [1], "id": [1234567890123456789], "n": [1]}), lake / "mixed/1.parquet")
        pq.write_table(pa.table({"a": [1.5], "id": [7.0], "n": [2.5]}), lake / "mixed/2.parquet")
        self.assertEqual(self.kept(lake / "mixed", "id"), ["1234567890123456789", "7.0"])
        self.assertEqual(pq.read_table(lake / "kept.parquet")["n"].to_pylist(), [1, 2.5])

    def test_a_local_time_gets_no_zone_from_another_file(self):
        (lake / "zones").mkdir()
        local = pa.table({"a": [1.5], "t": [INSTANT.replace(tzinfo=None)]})
        write_as_spark(local, lake / "zones/1.parquet")
        pq.write_table(pa.table({"a": [1.5], "t": [INSTANT]}), lake / "zones/2.parquet")
        self.assertEqual(self.kept(lake / "zones", "t"), [INSTANT, INSTANT])
        pq.write_table(local, lake / "zones/1.parquet")
        self.assertEqual(self.kept(lake / "zones", "t"), ["2026-11-30T23:30:00", "2026-11-30T23:30:00Z"])

    def test_sql_rounds_no_long_id(self):
        rows = "".join(f"1.5,0.12345678901234567891,{it}\n" for it in (1234567890123456789, 1234567890123456790, 7.0))
        source = text_file("long.csv", "a,share,id\n" + rows)
        for flags in (("--where", "id = 1234567890123456789"), ("--query", "SELECT * FROM input")):
            self.assertIn("--text", self.score(source, lake / "long.parquet", *flags, fails=True))
        query = "SELECT * FROM input WHERE share > 0.1 AND id = '1234567890123456789'"
        self.assertEqual(self.kept(source, "id", "--text", "id", "--query", query), ["1234567890123456789"])

    def test_a_command_follows_earlier_partitions_unless_it_asks_for_text(self):
        self.score(text_file("own.csv", "a,code,n,score\n1.5,x,1,7\n"), f"{lake}/own/day=1/")
        source = text_file("own.csv", "n,code,a\n2.0,1.50,2\n")
        self.assertNotIn("warning", self.score(source, f"{lake}/own/day=2/"))
        expected = {"a": 2.0, "code": "1.50", "n": 2, "score": None, "predicted_score": 2.0, "day": 2}
        self.assertEqual(pq.read_table(lake / "own").to_pylist()[1], expected)
        self.assertIn("another type", self.score(source, f"{lake}/own/day=3/", "--text", "n"))

    def test_unusual_column_names_on_one_day_hide_no_values(self):
        self.score(text_file("names.csv", "a,n\n1.5,1\n"), f"{lake}/names/day=0/")
        source = text_file("names.csv", "a,n,score\n1.5,1,7.5\n")
        self.assertRegex(self.score(source, f"{lake}/names/day=1/", fails=True), "both have 'score'.*`keep`")
        self.score(source, f"{lake}/names/day=1/", "--keep", "a,n")
        self.assertEqual(pq.read_table(lake / "names/day=1").to_pylist(), [{"a": 1.5, "n": 1, "score": 1.5}])
        deltalake.write_deltalake(lake / "names-table", pq.read_table(lake / "names/day=0"))
        self.assertIn("both have 'score'", self.score(source, f"{lake}/names-table/", "--write", "append", fails=True))
        self.score(text_file("names.csv", "a,N\n2.5,3\n"), f"{lake}/names/day=2/")
        self.assertEqual(pq.read_table(lake / "names/day=2").to_pylist(), [{"a": 2.5, "N": 3, "score": 2.5}])

    def test_an_output_never_fills_the_column_of_an_input_that_has_gone(self):
        for day, text in enumerate(["a,predicted_score\n1.5,7.5\n", "a\n2.5\n"]):
            self.score(text_file("gone.csv", text), f"{lake}/gone/day={day}/")
        expected = {"a": 2.5, "predicted_score": None, "score": 2.5}
        self.assertEqual(pq.read_table(lake / "gone/day=1").to_pylist(), [expected])

    def test_a_replacement_removes_only_the_bad_rows_that_jobs_wrote(self):
        names = ["0123abcd-7-20261201-0000-0-end", "2026-12-01", "saved/0123abcd-7-20261201-0000-0-end"]
        files = [text_file(f"mine/_bad_rows/{name}.ndjson", "{}\n") for name in names]
        self.score(text_file("mine.csv", "a\n1.5\n"), f"{lake}/mine/", "--write", "replace")
        self.assertEqual([file.exists() for file in files], [False, True, True])

    def test_a_csv_file_fills_every_common_type_of_postgresql(self):
        cells = {
            "smallint": "7",
            "integer": "-8",
            "bigint": "9007199254740993",
            "real": "0.1",
            "float8": "0.25",
            "numeric(9,2)": "19.99",
            "numeric": "12345678901234.56",
            "boolean": "true",
            "text": "1.50",
            "varchar(9)": "01067",
            "date": "2026-12-01",
            "time": "03:04:05",
            "timestamp": "2026-12-01 00:30:00",
            "timestamptz": "2026-12-01 00:30:00+05",
            "interval": "2 days",
            "uuid": "5fba94ed-9794-4965-ba6e-6ee3c0d22af9",
            "jsonb": "[1]",
        }
        names = [f"c{number}" for number in range(len(cells))]
        columns = ", ".join(f"{name} {kind}" for name, kind in zip(names, cells, strict=True))
        postgres.ask(f"CREATE TABLE kinds (id serial, score real CHECK (score < 9), {columns})")
        for values in (cells.values(), [""] * len(cells)):
            source = text_file("kinds.csv", f"a,{','.join(names)}\n1.5,{','.join(values)}\n")
            self.score(source, "db://pg/kinds", "--write", "append")
        staged = "SELECT tablename FROM pg_tables WHERE tablename LIKE 'sl_run%'"
        self.score(text_file("kinds.csv", "a\n9.5\n"), "db://pg/kinds", "--write", "append", fails=True)
        self.assertEqual(postgres.ask(staged), [])
        found = postgres.ask(f"SELECT {', '.join(f'{name}::text' for name in names)} FROM kinds ORDER BY id")
        self.assertEqual(found, [tuple(cells.values()), (None,) * len(cells)])

    def test_postgresql_neither_rounds_nor_shifts_a_kept_value(self):
        local = INSTANT.replace(tzinfo=None)
        postgres.ask("CREATE DOMAIN price AS numeric(5,2)")
        postgres.ask("CREATE DOMAIN net_price AS price")
        postgres.ask("CREATE DOMAIN fee AS money")
        cases = [
            ("net_price", 1.25, "1.25", 1.255),
            ("fee", 1.25, "1.25", 1.255),
            ("real", 1 / 3, "0.33333334", 2.0**24 + 1),
            ("price", "1.25", "1.25", 1.255),
            ("numeric(5,2)", 1.25, "1.25", 1.255),
            ("numeric(5,2)", 0.1 + 0.2, "0.3", None),
            ("numeric(5,2)", float("nan"), "NaN", None),
            ("numeric", "1234567890123456.789", "1234567890123456.789", None),
            ("time(1)", "03:04:05.6", "03:04:05.6", "03:04:05.67"),
            ("money", 1.25, "1.25", 1.255),
            ("float8", 7, "7", 2**53 + 1),
            ("date", datetime.datetime(2026, 11, 30), "2026-11-30", local),
            ("time(0)", "03:04:05", "03:04:05", "03:04:05.6"),
            ("timestamp(0)", INSTANT, local, local.replace(microsecond=600_000)),
            ("timestamptz", local, INSTANT, None),
        ]
        for number, (kind, fitting, stored, rounded) in enumerate(cases):
            with self.subTest(kind):
                postgres.ask(f"CREATE TABLE exact{number} (v {kind}, score numeric(3,2))")
                command = (lake / "exact.parquet", f"db://pg/exact{number}", "--write", "append")
                pq.write_table(pa.table({"a": [0.123], "v": [fitting]}), command[0])
                self.score(*command)
                if rounded:
                    pq.write_table(pa.table({"a": [0.123], "v": [rounded]}), command[0])
                    self.assertRegex(self.score(*command, fails=True), "column 'v' .* cannot hold")
                self.assertEqual(
                    postgres.ask(f"SELECT v = '{stored}', score::text FROM exact{number}"), [(True, "0.12")]
                )

    def test_a_violated_constraint_fails_the_run(self):
        postgres.ask("CREATE TABLE checked (a real, score real CHECK (score < 9))")
        self.declare("checked", "db://pg/checked")
        run = self.run_day("checked", 1, "a\n9.5\n")
        self.assertEqual(run["state"], "failed")
        self.assertIn("a row violates a constraint", json.dumps(run))

    def test_a_numeric_identifier_keeps_its_digits(self):
        postgres.ask("CREATE TABLE accounts (id numeric(20), a numeric, n numeric)")
        postgres.ask("INSERT INTO accounts VALUES (7, 1 / 3.0, 1), (12345678901234567891, 2, 2), (NULL, 3, 3)")
        self.assertNotIn("warning", self.score("db://pg/accounts", lake / "accounts.parquet"))
        rows = pq.read_table(lake / "accounts.parquet")
        self.assertEqual(rows["id"].to_pylist(), [7, 12345678901234567891, None])
        self.assertEqual((rows["a"].to_pylist(), rows["n"].type), ([Decimal("0." + "3" * 20), 2, 3], pa.float64()))

    def test_flags_and_integers_replace_each_other_in_postgresql(self):
        for text in ("a,flag,n\n1.5,true,0\n", "a,flag,n\n2.5,0,\n"):
            self.score(text_file("flags.csv", text), "db://pg/flags", "--write", "append")
        pq.write_table(pa.table({"a": [3.5], "flag": [1], "n": [True]}), lake / "flags.parquet")
        self.score(lake / "flags.parquet", "db://pg/flags", "--write", "append")
        self.assertEqual(postgres.ask("SELECT flag, n FROM flags ORDER BY a"), [(True, 0), (False, None), (True, 1)])

    def test_a_key_that_appears_too_late_fails_a_job_that_would_keep_it(self):
        for number in range(20):
            row = {"a": 1.5, f"private{number}": 1}
            text_file(f"keys-in/2026-12-01/{number}.ndjson", json.dumps(row) + "\n")
        self.declare("keys", f"{lake}/keys/")
        error = run_jobs(["keys"], "2026-12-01")["keys"]["error"]
        self.assertRegex(error, "too late to become a column.*`keep`")
        self.assertNotIn("private", error)
        self.declare("keys", f"{lake}/keys/", keep=["a"])
        self.assertEqual(run_jobs(["keys"], "2026-12-01")["keys"]["rows"], 20)

    def test_a_nested_key_of_a_later_file_is_kept(self):
        for key in "xy":
            text_file(f"nested-in/{key}.ndjson", json.dumps({"a": 1.5, "user": {key: 1}}) + "\n")
        self.score(lake / "nested-in", lake / "nested-out.ndjson")
        users = [json.loads(line)["user"] for line in (lake / "nested-out.ndjson").read_text().splitlines()]
        self.assertEqual([(user.get("x"), user.get("y")) for user in users], [(1, None), (None, 1)])

    def test_a_run_between_databases_has_its_warning(self):
        postgres.ask("CREATE TABLE wider AS SELECT 1.5::real AS a, 7 AS private")
        postgres.ask("CREATE TABLE narrower (a real, score real)")
        self.declare("between", "db://pg/narrower", **{"from": "db://pg/wider"})
        self.assertIn("leaves out a column", run_jobs(["between"], "2026-12-01")["between"]["warning"])

    def test_the_bad_rows_in_a_database_go_with_their_date(self):
        lite = sqlite3.connect(lake / "lite.db")
        self.addCleanup(lite.close)
        for name, query in [("pg", postgres.ask), ("lite", lambda sql: lite.execute(sql).fetchall())]:
            self.declare(name, f"db://{name}/bad/dt={{date}}", keep=["id"], maxErrors=1)
            for day, value in [(1, "x"), (2, "x"), (1, "2.5"), (2, "x")]:
                self.run_day(name, day, f"id,a\n1,1.5\n2,{value}\n")
            self.assertEqual(query("SELECT partition FROM bad_bad_rows"), [("dt=2026-12-02",)])
            query("ALTER TABLE bad_bad_rows DROP partition")
            self.run_day(name, 1, "id,a\n1,1.5\n2,x\n")
            self.assertEqual(query("SELECT count(*) FROM bad_bad_rows"), [(2,)])

    def test_the_inference_log_keeps_the_types_of_the_file(self):
        node.serve("logged", "fp32", lake / "fp32.onnx")
        node.apply("Model", "logged", {"capture": {}})
        deltalake.DeltaTable.create(lake / "logged", pa.schema({"code": pa.string(), "score": pa.float32()}))
        self.declare("logged", f"{lake}/logged/", model="logged", write="append", keep=["code"], capture=True)
        self.run_day("logged", 1, "a;code\n1,5;2,50\n")
        self.assertEqual(read_delta(lake / "logged")["code"].to_pylist(), ["2,50"])
        query = ("query", "SELECT * FROM logged", "-o", "json")
        (row,) = eventually("the row is logged", lambda: json.loads(node.attempt(*query).stdout or "[]"))
        self.assertIn('"code": 2.5', json.dumps(row))

    def test_int96_is_an_instant_unless_the_file_or_the_destination_has_no_zone(self):
        local = INSTANT.replace(tzinfo=None)
        rows = pa.table({"a": [1.5], "ts": [local], "all": [[local]]})
        write_as_spark(rows, lake / "spark.parquet")
        pq.write_table(rows, lake / "arrow.parquet", use_deprecated_int96_timestamps=True)
        postgres.ask("CREATE TABLE ntz (ts timestamp, score real)")
        for name, expected in [("arrow", local), ("spark", INSTANT)]:
            self.score(lake / f"{name}.parquet", lake / f"{name}-out.parquet")
            (row,) = pq.read_table(lake / f"{name}-out.parquet").to_pylist()
            self.assertEqual((row["ts"], row["all"]), (expected, [expected]))
            self.score(lake / f"{name}.parquet", f"{lake}/ntz/", "--format", "delta", "--write", "append")
            self.score(lake / f"{name}.parquet", "db://pg/ntz", "--write", "append")
        self.assertEqual(read_delta(lake / "ntz")["ts"].to_pylist(), [local] * 2)
        self.assertEqual(postgres.ask("SELECT ts FROM ntz"), [(local,)] * 2)

    def test_a_later_column_of_a_source_table_is_null_and_feeds_no_input(self):
        first = {"a": [1.5], "dt": [datetime.date(2026, 12, 1)]}
        deltalake.write_deltalake(lake / "grown", pa.table(first), partition_by=["dt"])
        second = pa.table({"a": [2.5], "dt": [datetime.date(2026, 12, 2)], "b": [7]})
        deltalake.write_deltalake(lake / "grown", second, mode="append", schema_mode="merge")
        (lake / "default.onnx").write_bytes(sum_of("a", b=1.0))
        to = f"{lake}/grown-out/dt=2026-12-01/"
        self.score(f"{lake}/grown/dt=2026-12-01/", to, "--partition-by", "dt", model="default.onnx")
        self.assertEqual(read_delta(lake / "grown-out").to_pydict(), first | {"b": [None], "score": [2.5]})

    def test_a_padded_partition_value_fits_an_integer(self):
        deltalake.write_deltalake(lake / "padded", pa.table({"month": [12], "score": [0.5]}), partition_by=["month"])
        text_file("padded-in/month=03/rows.csv", "a\n1.5\n")
        self.score(f"{lake}/padded-in/month=3/", f"{lake}/padded/", "--write", "append")
        self.assertEqual(sorted(read_delta(lake / "padded")["month"].to_pylist()), [3, 12])

    def test_a_shared_input_is_not_scored_if_other_dates_cannot_be_listed(self):
        # A name that is not UTF-8 fails the listing even for root, who needs no rights.
        os.makedirs(obstacle := bytes(lake) + b"/unlisted/\xff")
        text_file("inbox/rows.csv", "a\n1.5\n")
        spec = {"model": "copy", "to": f"{lake}/unlisted/{{date}}/", "onlyNew": True}
        node.apply("Job", "shared", spec | {"from": f"{lake}/inbox/"})
        refused = node.attempt("job", "run", "shared", "--wait")
        self.assertNotEqual(refused.returncode, 0)
        self.assertIn("allow listing all of", " ".join(refused.stderr.split()))

        today = datetime.datetime.now(datetime.UTC).date()
        for day in (today, today + datetime.timedelta(days=1)):
            text_file(f"dated-inbox/{day}/rows.csv", "a\n2.5\n")
        node.apply("Job", "unshared", spec | {"from": f"{lake}/dated-inbox/{{date}}/"})
        node.run("job", "run", "unshared", "--wait")

        os.rmdir(obstacle)
        node.run("job", "run", "shared", "--wait")
        scores = [pq.read_table(file)["score"].to_pylist() for file in (lake / "unlisted").glob("*/*.parquet")]
        self.assertEqual(sorted(scores), [[1.5], [2.5]])

    def test_new_files_are_scored_once_into_the_dated_folders_of_a_bucket(self):
        moto = Moto()
        self.addCleanup(moto.stop)
        self.enterContext(mock.patch.dict(os.environ, moto.environment))
        bucket = boto3.resource("s3").create_bucket(Bucket="lake")
        other = start_node("s3://lake")
        self.addCleanup(other.stop)
        spec = {"model": "copy", "from": "s3://lake/in/shop=01/", "to": "s3://lake/out/{date}/", "write": "append"}
        # These zones never have the same date.
        for number, zone in [("1", "Etc/GMT+12"), ("2.0", "Pacific/Kiritimati")]:
            bucket.put_object(Key=f"in/shop=1/{number}.csv", Body=f"id,a\n{number},1.5\n")
            other.apply("Job", "new", spec | {"onlyNew": True, "timeZone": zone})
            other.run("job", "run", "new", "--wait")
        files = [it.get()["Body"].read() for it in bucket.objects.all() if it.key.endswith(".parquet")]
        rows = pa.concat_tables(pq.read_table(pa.BufferReader(file)) for file in files)
        self.assertEqual(rows["id"].to_pylist(), [1, 2])


if __name__ == "__main__":
    unittest.main()
