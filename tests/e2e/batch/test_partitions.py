"""A date can be scored again, and no table is harmed. The oracles are deltalake, pandas, DuckDB and sqlite3."""

import contextlib
import fcntl
import json
import os
import random
import sqlite3
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from datetime import time
from decimal import Decimal
from pathlib import Path
from unittest import mock

import boto3
import deltalake
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from partition_layouts import REGIONS, filled, layouts
from sampling import ALL_CASES
from stores import Moto, driver
from sum_model import sum_of

from node import Node, eventually

DAYS = ["2026-03-01", "2026-03-02", "2026-12-26"]
SEEDS = range(30 if ALL_CASES else 2)
OVER = ("done", "failed", "cancelled")


def setUpModule():
    global lake, node, model
    lake = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-partitions-")))
    (lake / "lite.toml").write_text(f'driver = "{driver("sqlite")}"\nuri = "file:{lake}/lite.db"\n')
    unittest.enterModuleContext(mock.patch.dict(os.environ, STARLING_DATABASES=f"lite={lake / 'lite.toml'}"))
    model = lake / "sum.onnx"
    model.write_bytes(sum_of("a"))
    node = Node("--job-places", str(lake))
    unittest.addModuleCleanup(node.stop)
    eventually("the newest features are on", lambda: node.attempt("get", "envelopes").returncode == 0)
    node.serve("sum", "v1", model)


class Input:
    """A folder for each date, whose files come late and are corrected."""

    def __init__(self, name, draw, layout):
        # pandas gives a column of only `None` no type. A plain folder keeps that, and its readers refuse mixed types.
        self.region_type = "string" if layout.kind == "hive" else object
        self.draw, self.files, self.has_date = draw, {}, draw.choice(["in the path", "in the files", None])
        self.address = f"{lake}/{name}-in/" + ("dt={date}/" if self.has_date == "in the path" else "{date}/")

    def change(self, day):
        """Adds a file, or writes one again. Returns all rows of the date."""
        name, draw = f"{self.draw.randrange(3)}.parquet", self.draw
        rows = [(day, f"{name} {n}", draw.choice(REGIONS), draw.randrange(999) / 4) for n in range(draw.randint(1, 9))]
        self.files[day, name] = rows
        frame = pd.DataFrame(rows, columns=["dt", "id", "region", "a"]).astype({"region": self.region_type})
        folder = Path(filled(self.address, day))
        folder.mkdir(parents=True, exist_ok=True)
        frame.drop(columns=[] if self.has_date == "in the files" else ["dt"]).to_parquet(folder / name)
        return [row for (of, _), rows in self.files.items() if of == day for row in rows]

    def kept(self, layout):
        """`None` keeps all columns, which only a new destination takes."""
        has_column = self.has_date and "dt=" in layout.segments
        if layout.kind == "delta":
            return ["id", "region"] + ["dt"] * bool(has_column)
        return None if has_column or not self.has_date else ["id", "region"]


def call(method, path, body=None):
    status, _, text = node.ask(method, f"/v1/jobs/{path}", body and json.dumps(body).encode())
    return status, json.loads(text)


def ended(job, run):
    return eventually("the run ends", lambda: (it := call("GET", f"{job}/runs/{run}")[1])["state"] in OVER and it)


def score(source, to, *flags):
    return node.attempt("run", model, "--from", source, "--to", to, *flags)


@pytest.mark.all_cases
class Seeded(unittest.TestCase):
    def assert_rows(self, layout, old, by_day):
        expected = sorted(old + [row for rows in by_day.values() for row in rows])
        for rows in layout.readings():
            self.assertEqual(rows, expected)

    def test_a_command_replaces_its_own_date_in_every_layout(self):
        for seed in SEEDS[: len(SEEDS) // 2]:
            for number, layout in enumerate(layouts()):
                with self.subTest(layout, seed=seed):
                    draw = random.Random(name := f"command_{seed}_{number}")
                    source, (spec, old), by_day = Input(name, draw, layout), layout.create(lake, name), {}
                    flags = ["--write", "replace"] + [f"--partition-by={it}" for it in spec.get("partitionBy", [])]
                    flags += ["--keep", ",".join(source.kept(layout))] if source.kept(layout) else []
                    for day in DAYS[:2] + draw.choices(DAYS, k=2):
                        by_day[day] = source.change(day)
                        done = score(filled(source.address, day), filled(spec["to"], day), *flags)
                        self.assertEqual((done.returncode, "warning" in done.stderr), (0, False), done.stderr)
                        self.assert_rows(layout, old, by_day)

    @pytest.mark.long
    def test_a_job_ends_with_the_newest_rows_of_each_date_after_cancels_changes_and_kills(self):
        for seed in SEEDS:
            draw = random.Random(name := f"job_{seed}")
            layout = layouts()[seed * 4 % len(layouts())]
            with self.subTest(layout, seed=seed):
                source, (spec, old), by_day = Input(name, draw, layout), layout.create(lake, name), {}
                spec |= {"model": "sum", "from": source.address, "write": "replace", "keep": source.kept(layout)}
                node.apply("Job", job := f"job-{seed}", spec)
                for step, fault in enumerate(draw.sample(["cancel", "change", "kill"], 3)):
                    day = draw.choice(DAYS[: step + 1])
                    wanted, by_day[day] = {"for": day, "runId": f"try-{step}"}, source.change(day)
                    self.assertEqual(call("POST", f"{job}/runs", wanted)[0], 202)
                    self.wait_until(job, wanted["runId"], draw.choice(["planning", "scoring", "committing"]))
                    if fault == "change":
                        node.apply("Job", job, spec | {"finishWithin": f"{step + 1}h"})
                    elif fault == "kill":
                        node.kill()
                        node.start_again()
                    elif call("POST", f"{job}/runs/{wanted['runId']}/cancel", {})[0] == 200:
                        by_day[day] = source.change(day)
                        self.assertEqual(call("POST", f"{job}/runs", wanted)[0], 202)
                    run = ended(job, wanted["runId"])
                    self.assertEqual(run["state"], "done", run)
                    self.assert_rows(layout, old, by_day)
                self.assertNotIn(job, node.attempt("status").stdout)

    def wait_until(self, job, run, stage):
        """The stage may pass unseen."""
        stages = ["waiting", "planning", "scoring", "committing", *OVER]
        eventually(stage, lambda: call("GET", f"{job}/runs/{run}")[1]["state"] in stages[stages.index(stage) :])


def table(name):
    rows = {"id": ["a", "b"], "a": [1.0, 2.0], "dt": DAYS[:2], "score": pa.array([0.0, 0.0], pa.float32())}
    deltalake.write_deltalake(lake / name, pa.table(rows), partition_by=["dt"], name=name)
    return lake / name


def rows_file(name, text):
    (lake / name).parent.mkdir(parents=True, exist_ok=True)
    (lake / name).write_text(text)
    return lake / name


@pytest.mark.long
class Destinations(unittest.TestCase):
    def test_an_output_without_a_place_changes_nothing(self):
        root, rows = table("kept"), rows_file("kept.csv", f"id,a,dt\nc,3.5,{DAYS[0]}\n")
        rows_file("ice/metadata/v1.metadata.json", "{}")
        rows_file("hive/dt=1/a.csv", "a\n1\n")
        before = sorted(root.rglob("*"))
        for to, flags, expected in [
            (f"{root}/dt={DAYS[1]}/", [], "another value in 'dt'"),
            (f"{root}/id=c/", [], "is partitioned by dt"),
            (f"{root}/new/", [], "is inside the Delta table"),
            (f"{root}/dt={DAYS[0]}/a.parquet", [], "is inside the Delta table"),
            (f"{root}/dt={DAYS[0]}/", ["--format", "parquet"], "is inside the Delta table"),
            (f"{root}/", ["--keep", "id"], "partitioned by 'dt'"),
            (f"{root}/", ["--partition-by", "id"], "and keeps that"),
            (f"{lake}/twice/", ["--partition-by", "dt,id,dt"], "column 'dt' is named twice"),
            (f"{lake}/ice/data/dt=1/", [], "Iceberg table"),
            (f"{lake}/hive/", [], "has partitions such as dt=1/"),
        ]:
            with self.subTest(to, flags=flags):
                done = score(rows, to, "--write", "replace", *flags)
                self.assertEqual((done.returncode != 0, expected in done.stderr), (True, True), done.stderr)
        self.assertIn("the partition already exists", score(rows, f"{root}/dt={DAYS[0]}/", "--write", "fail").stderr)
        self.assertIn("has a column 'dt'", score(rows, f"{root}/", "--write", "append", "--keep", "id").stderr)
        self.assertEqual(sorted(root.rglob("*")), before)

    def test_rows_in_another_programs_layout_are_neither_doubled_nor_hidden(self):
        rows = rows_file("layouts.csv", "a\n1\n")
        for place, (written, to, flags, is_refused) in enumerate(
            [
                ({"year": 2026, "month": 1}, "year=2026/month=01", [], True),
                ({"city": "New York"}, "city=New York", [], True),
                ({"dt": "x", "region": "eu"}, "region=eu/dt=x", [], True),
                ({"dt": "x"}, "DT=x", [], True),
                ({"dt": "x"}, "dt=x/region=eu", [], True),
                ({"dt": "x"}, "dt=y", ["--partition-by", "dt"], True),
                ({"city": "New York"}, "city=New%20York", [], False),
                ({"month": 1, "day": 1}, "month=01/day=02", [], False),
            ]
        ):
            with self.subTest(to):
                root = lake / f"layout-{place}"
                pd.DataFrame([{"a": 5.0, **written}]).to_parquet(root, partition_cols=list(written))
                before = sorted(root.rglob("*"))
                done = score(rows, f"{root}/{to}/", "--write", "replace", *flags)
                outcome = (done.returncode != 0, sorted(root.rglob("*")) == before)
                self.assertEqual(outcome, (is_refused, is_refused), done.stderr)

    def test_a_replacement_waits_for_another_one_and_removes_its_files(self):
        rows, folder = rows_file("raced.csv", "a\n1\n"), rows_file("raced/_SUCCESS", "").parent
        lock = os.open(folder, os.O_RDONLY)
        fcntl.flock(lock, fcntl.LOCK_EX)
        with ThreadPoolExecutor() as pool:
            runs = [pool.submit(score, rows, f"{folder}/", "--write", "replace") for _ in range(2)]
            eventually("both have written", lambda: len(list(folder.glob(".*"))) == 2)
            os.close(lock)
            self.assertEqual([run.result().returncode for run in runs], [0, 0])
        self.assertEqual(len(pd.read_parquet(folder)), 1)

    def test_the_files_of_an_iceberg_table_are_read_only_while_all_their_rows_count(self):
        (folder := lake / "berg/data/dt=1").mkdir(parents=True)
        pd.DataFrame({"a": [1.0]}).to_parquet(folder / "0.parquet")
        snapshots = []
        for number, operation in (9, "append"), (10, "overwrite"):
            snapshots += [
                {"snapshot-id": number, "parent-snapshot-id": number - 1, "summary": {"operation": operation}}
            ]
            metadata = {"current-snapshot-id": number, "snapshots": snapshots}
            rows_file(f"berg/metadata/v{number}.metadata.json", json.dumps(metadata))
            for source in ("data/", "data/*/*.parquet", "data/dt=1/"):
                said = score(f"{lake}/berg/{source}", "-").stderr
                self.assertEqual("Iceberg table" in said, operation == "overwrite", said)
        self.assertEqual(score(folder / "0.parquet", "-").returncode, 0)
        for number in range(20):
            (before := lake / f"b{number}/data/dt=1").mkdir(parents=True)
            pd.DataFrame({"a": [1.0]}).to_parquet(before / "0.parquet")
        self.assertIn("Iceberg table", score(f"{lake}/b*/data/*/*.parquet", "-").stderr)

    @pytest.mark.long
    def test_an_iceberg_table_is_recognised_in_a_bucket(self):
        moto = Moto()
        self.addCleanup(moto.stop)
        self.enterContext(mock.patch.dict(os.environ, moto.environment))
        bucket = boto3.resource("s3").create_bucket(Bucket="lake")
        bucket.put_object(Key="berg/data/dt=1/0.parquet", Body=pd.DataFrame({"a": [1.0]}).to_parquet())
        for number, operation in (9, "append"), (10, "overwrite"):
            snapshots = [{"snapshot-id": number, "summary": {"operation": operation}}]
            metadata = {"current-snapshot-id": number, "snapshots": snapshots}
            bucket.put_object(Key=f"berg/metadata/v{number}.metadata.json", Body=json.dumps(metadata))
            for source in ("data/", "data/dt=1/"):
                done = score(f"s3://lake/berg/{source}", "-")
                self.assertEqual(done.returncode == 0, operation == "append", done.stderr)
                self.assertEqual("Iceberg table" in done.stderr, operation == "overwrite", done.stderr)

    def test_a_partition_column_that_only_some_files_hold_comes_from_the_folders(self):
        for ending in ("parquet", "csv"):
            for day, rows in ("d1", {"dt": ["d1"], "a": [1.0]}), ("d2", {"a": [2.0]}):
                (folder := lake / f"partly-{ending}/dt={day}").mkdir(parents=True)
                getattr(pd.DataFrame(rows), f"to_{ending}")(folder / f"0.{ending}", index=False)
            done = score(f"{lake}/partly-{ending}/", "-", "--keep", "dt")
            self.assertEqual(done.stdout.split(), ["dt,score", "d1,1.0", "d2,2.0"], done.stderr)

    def test_a_file_that_a_stream_of_spark_has_not_committed_is_refused(self):
        log = rows_file("spark/_spark_metadata/0", f'v1\n{{"path": "file://{lake}/spark/0.parquet"}}\n')
        for name, is_refused in ("0", False), ("1", True):
            pd.DataFrame({"a": [1.0]}).to_parquet(log.parent.parent / f"{name}.parquet")
            self.assertEqual("has not committed" in score(f"{lake}/spark/", "-").stderr, is_refused)

    def test_a_partition_of_sqlite_is_replaced_however_its_value_is_spelled(self):
        rows = rows_file("spelled.csv", "a\n9\n")
        cases = [("TEXT", "2026-01-01 03:00:00", "2026-01-01T03:00:00"), ("TEXT", "2026-01-01 00:00:00", "2026-01-01")]
        for place, (kind, stored, named) in enumerate([*cases, ("", 3, "3"), ("TEXT", "3", "03")]):
            with contextlib.closing(sqlite3.connect(lake / "lite.db", isolation_level=None)) as database:
                database.execute(f"CREATE TABLE spelled{place} (at {kind}, score REAL)")
                database.execute(f"INSERT INTO spelled{place} VALUES (?, 1)", [stored])
                done = score(rows, f"db://lite/spelled{place}/at={named}", "--write", "replace", "--keep", "")
                left = [row[0] for row in database.execute(f"SELECT score FROM spelled{place}")]
                self.assertEqual(left, [1, 9] if named == "03" else [9], done.stderr)

    def test_only_replacing_a_whole_table_changes_its_columns(self):
        root, rows = table("whole"), rows_file("whole.csv", f"id,a,dt,more\nc,3.5,{DAYS[2]},x\n")
        before = deltalake.DeltaTable(root).metadata()
        self.assertIn("has no column 'more'", score(rows, f"{root}/", "--write", "append", "--keep", "more").stderr)
        self.assertEqual(score(rows, f"{root}/", "--write", "replace", "--keep", "dt,more").returncode, 0)
        after = deltalake.DeltaTable(root)
        self.assertEqual((after.metadata().id, after.metadata().partition_columns), (before.id, ["dt"]))
        self.assertEqual(after.to_pandas().to_dict("records"), [{"dt": DAYS[2], "more": "x", "score": 3.5}])
        self.assertEqual(len(deltalake.DeltaTable(root, version=0).to_pandas()), 2)

    def test_a_partition_is_read_through_the_log(self):
        root = table("read")
        deltalake.DeltaTable(root).update(new_values={"a": 7.0}, predicate="id = 'a'")
        for inside in (f"dt={DAYS[0]}/", "dt=*-01/", f"dt={DAYS[0]}/*.parquet"):
            done = score(f"{root}/{inside}", "-", "--keep", "dt")
            self.assertEqual(done.stdout.split(), ["dt,score", f"{DAYS[0]},7.0"], done.stderr)
        self.assertIn("no file matches", score(f"{root}/dt={DAYS[2]}/", "-").stderr)
        flags = ("--write", "replace", "--keep", "id,a", "--map", "a=a")
        self.assertIn(
            "would overwrite the input file", score(f"{root}/dt={DAYS[0]}/", f"{root}/dt={DAYS[0]}/", *flags).stderr
        )
        self.assertEqual(score(f"{root}/dt={DAYS[0]}/", f"{root}/dt={DAYS[2]}/", *flags).returncode, 0)

    def test_a_plain_folder_keeps_a_column_whose_values_differ_from_its_name(self):
        rows = rows_file("mixed/rows.csv", "a,dt\n" + "1,x\n" * 70_000 + "2,y\n")
        self.assertIn("the files keep the column", score(rows, f"{lake}/by-command/dt=x/").stderr)
        node.apply("Job", "mixed", {"model": "sum", "from": rows, "to": f"{lake}/by-job/dt=x/"})
        self.assertIn("the files keep the column", node.run("job", "run", "mixed", "--wait"))
        for folder in ("by-command", "by-job"):
            (written,) = (lake / folder).glob("dt=x/*.parquet")
            with written.open("rb") as file:
                self.assertEqual(pd.read_parquet(file).dt.tolist(), ["x"] * 70_000 + ["y"])


class SqliteTypes(unittest.TestCase):
    def setUp(self):
        self.database = self.enterContext(contextlib.closing(sqlite3.connect(lake / "lite.db", isolation_level=None)))

    def test_numbers_keep_their_digits_in_a_column_that_also_has_text(self):
        # The `.import` of sqlite3 stores an empty cell as an empty string.
        self.database.executescript(
            "CREATE TABLE imported (id INTEGER, a REAL); INSERT INTO imported VALUES (1, 12345678.9), (2, '')"
        )
        query = "SELECT * FROM imported JOIN (SELECT 1 AS id UNION SELECT 2) AS o ON o.id = imported.id ORDER BY 1 DESC"
        done = score("db://lite", lake / "imported.parquet", "--query", query)
        self.assertEqual(done.returncode, 0, done.stderr)
        rows = pq.read_table(lake / "imported.parquet").to_pylist()
        self.assertEqual(rows[1], {"id": 1, "a": "12345678.9", "id_2": 1, "score": 12345679})

    def test_a_long_integer_keeps_its_digits_among_fractions(self):
        query = "SELECT 1 AS a, 9007199254740993 AS n UNION ALL SELECT 2, 0.5"
        done = score("db://lite", lake / "long.parquet", "--query", query)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertEqual(pq.read_table(lake / "long.parquet")["n"].to_pylist(), ["9007199254740993", "0.5"])

    def test_a_day_without_values_creates_a_table_that_takes_later_days(self):
        self.database.execute("CREATE TABLE sparse (a REAL, note VARCHAR(9))")
        score("db://lite/sparse", f"{lake}/sparse/", "--format", "delta")
        self.database.execute("INSERT INTO sparse VALUES (1.5, 'late')")
        done = score("db://lite/sparse", f"{lake}/sparse/")
        self.assertEqual(done.returncode, 0, done.stderr)
        rows = deltalake.DeltaTable(lake / "sparse").to_pyarrow_dataset().to_table().to_pylist()
        self.assertEqual(rows, [{"a": 1.5, "note": "late", "score": 1.5}])

    def test_decimals_and_times_of_day_are_written(self):
        pq.write_table(pa.table({"a": [1.5], "fee": [Decimal("19.90")], "at": [time(12, 30)]}), lake / "fees.parquet")
        self.database.execute("CREATE TABLE fees (fee DECIMAL(9, 2), at TIME, score REAL)")
        for name, fee in [("fees", 19.9), ("new_fees", "19.90")]:
            done = score(lake / "fees.parquet", f"db://lite/{name}", "--keep", "fee,at")
            self.assertEqual(done.returncode, 0, done.stderr)
            self.assertEqual(self.database.execute(f"SELECT * FROM {name}").fetchall(), [(fee, "12:30:00", 1.5)])


class Runs(unittest.TestCase):
    def run_for(self, job, day):
        self.assertIn(call("POST", f"{job}/runs", {"for": day, "runId": day})[0], (200, 202))
        return ended(job, day)

    def test_missing_and_bad_input_fail_and_show_until_the_date_is_scored_or_given_up(self):
        spec = {"model": "sum", "from": f"{lake}/gaps/{{date}}.csv", "to": f"{lake}/gaps-out/dt={{date}}/"}
        node.apply("Job", "gaps", spec | {"write": "fail"})
        rows_file(f"gaps/{DAYS[1]}.csv", "a\nmuch\nmore\n")
        rows_file(f"gaps/{DAYS[2]}.csv", "a\n")
        runs = [self.run_for("gaps", day) for day in DAYS]
        self.assertEqual([run["state"] for run in runs], ["failed", "failed", "done"], runs)
        self.assertIn(f"2 dates lack their output: {DAYS[0]}, {DAYS[1]}", node.attempt("status").stdout)
        self.assertIn(f"job run gaps --for {DAYS[1]} --run-id {DAYS[1]}", node.run("describe", "job", "gaps"))
        for day in DAYS[1:]:
            rows_file(f"gaps/{day}.csv", "a\n1.5\n")
            self.assertEqual(self.run_for("gaps", day)["rows"], 1)
        self.assertEqual(pd.read_parquet(lake / "gaps-out").dt.tolist(), DAYS[1:])
        node.run("job", "cancel", "gaps", "--run-id", DAYS[0])
        self.assertNotIn("gaps", node.attempt("status").stdout)

    def test_a_column_that_cannot_name_a_folder_fails_the_run_at_once(self):
        rows = lake / "unfit.parquet"
        columns = {"a": [1.5], "../up": ["x"], "tags": [[1]], "digest": [b"\x01"], "essay": ["x" * 300]}
        pq.write_table(pa.table(columns), rows)
        for column, expected in [("tags", "has lists"), ("digest", "or bytes"), ("essay", "with shorter values")]:
            with self.subTest(column):
                messages = score(rows, f"{lake}/unfit-{column}/", "--partition-by", column).stderr
                self.assertIn(expected, messages)
                self.assertNotIn("panicked", messages)

        node.apply("Job", "unfit", {"model": "sum", "from": rows, "to": f"{lake}/unfit/", "partitionBy": ["../up"]})
        self.addCleanup(node.run, "delete", "job", "unfit")
        self.assertIn("its name is not valid in a path", self.run_for("unfit", DAYS[0])["error"])

    @pytest.mark.long
    def test_a_run_whose_model_cannot_load_shows_before_its_last_try(self):
        code = f"import os\nassert not os.path.exists('{lake}/broken')\nsample = {{'a': [1.0]}}\npredict = lambda rows: rows['a']\n"
        node.serve("fragile", "v1", rows_file("fragile/model.py", code).parent)
        rows_file("broken", "")
        node.apply(
            "Job", "stuck", {"model": "fragile", "from": rows_file("stuck.csv", "a\n1\n"), "to": f"{lake}/stuck/"}
        )
        self.addCleanup(node.run, "delete", "job", "stuck")
        node.attempt("job", "run", "stuck")
        eventually("the finding", lambda: "jobRetrying" in node.attempt("status").stdout)

    @pytest.mark.long
    def test_a_date_filter_that_selects_nothing_removes_no_rows(self):
        root, rows = table("filtered"), rows_file("filtered.csv", f"id,a,dt\nc,3.5,{DAYS[0]}\n")
        of_day = {"where": "dt = '{date}'", "write": "replace"}
        node.apply("Job", "filtered", {"model": "sum", "from": rows, "to": f"{root}/dt={{date}}/", **of_day})
        self.assertEqual([self.run_for("filtered", day)["state"] for day in DAYS], ["done", "failed", "done"])
        self.assertEqual(sorted(deltalake.DeltaTable(root).to_pandas().id), ["b", "c"])

    @pytest.mark.long
    def test_a_request_or_a_placeholder_that_cannot_work_is_refused(self):
        spec = {"model": "sum", "from": f"{lake}/never/{{date}}/", "timeZone": "America/Denver"}
        for to in (f"{lake}/{{{{ ds }}}}/", f"{lake}/{{date:%Y}}/", "db://lite/scores_{date}", "db://lite/t/{date}"):
            with self.subTest(to), self.assertRaisesRegex(AssertionError, "spec.to"):
                node.apply("Job", "never", spec | {"to": to})
        node.apply("Job", "never", spec | {"to": "/no/place/{date}/"})
        self.assertEqual(call("POST", f"never/runs?for={DAYS[0]}")[0], 400)
        self.assertEqual(call("GET", "never/runs")[1], {"runs": []})
        self.assertIn("runs for 2026-02-28", call("POST", "never/runs", {"for": "2026-03-01T00:00:00Z"})[1]["warning"])


if __name__ == "__main__":
    unittest.main()
