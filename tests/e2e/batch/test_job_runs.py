"""An orchestrator runs a job once for each date, over HTTP or with the CLI."""

import json
import os
import re
import shutil
import sys
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest import mock
from urllib.parse import quote

import pandas as pd
import pytest
from stores import Postgres
from sum_model import sum_of

from node import Node, eventually

ROWS = 100
HELD_MODEL = """
import pathlib, time

sample = {{"a": [1.0, 2.0]}}

def predict(rows):
    while -99 in list(rows["a"]) and not pathlib.Path("{lake}/released").exists():
        pathlib.Path("{lake}/reached").touch()
        time.sleep(0.05)
    return {{"score": rows["a"]}}
"""


class JobTest(unittest.TestCase):
    @classmethod
    def node_flags(cls):
        return []

    @classmethod
    def setUpClass(cls):
        cls.lake = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="starling-job-runs-")))
        for day in (26, 27):
            cls.write(f"2026-12-{day}")
        (cls.lake / "sum.onnx").write_bytes(sum_of("a", "b"))
        cls.node = Node("--job-places", str(cls.lake), *cls.node_flags())
        cls.addClassCleanup(cls.node.stop)
        eventually("the newest features are on", lambda: cls.node.attempt("get", "rankings").returncode == 0)
        cls.declare_model("sum")

    @classmethod
    def declare_model(cls, name, **spec):
        versions = {"v1": {"artifact": cls.lake / "sum.onnx"}}
        cls.node.apply("Model", name, {"versions": versions, "route": {"v1": "100%"}, **spec})

    @classmethod
    def write(cls, day):
        (cls.lake / "in" / day).mkdir(parents=True)
        rows = pd.DataFrame({"id": [f"{day} {row}" for row in range(ROWS)], "day": day, "a": range(ROWS), "b": 1.0})
        rows.to_parquet(cls.lake / "in" / day / "rows.parquet")

    def declare(self, job, **spec):
        places = {"from": f"{self.lake}/in/{{date}}/", "to": f"{self.lake}/{job}/"}
        self.node.apply("Job", job, {"model": "sum", "write": "append", **places, **spec})

    def start(self, job, **body):
        status, _, text = self.node.post(f"/v1/jobs/{job}/runs", body)
        return status, json.loads(text)

    def get(self, path):
        status, _, text = self.node.ask("GET", f"/v1/jobs/{path}")
        return status, json.loads(text)

    def ended(self, job, run):
        def look():
            status, shown = self.get(f"{job}/runs/{quote(run)}")
            self.assertEqual(status, 200, shown)
            return shown["ended"] and shown

        return eventually("the run has ended", look)

    def next_run(self, job):
        def find():
            return re.search(r"next run at (\S+)", self.node.run("describe", "job", job))

        return eventually("the job has a next run", find)[1]


class JobRuns(JobTest):
    def test_a_schedule_is_due_on_the_days_of_cron(self):
        # The year 2086 starts on a Tuesday.
        first_days = [
            ("* * SUN-SUN", 6),
            ("* * sun-sun/2", 6),
            ("* * 0-SUN", 6),
            ("* * FRI,SUN-SUN", 4),
            ("* * SAT-SUN", 5),
            ("* * 0-7", 1),
            ("*/1 * FRI", 4),
            ("20 * */1", 20),
            ("20 JAN FRI", 4),
        ]
        for number, (days, expected) in enumerate(first_days):
            with self.subTest(days):
                self.declare(f"days-{number}", schedule=f"0 0 3 {days} 2086")
                self.assertEqual(self.next_run(f"days-{number}"), f"2086-01-{expected:02}T03:00:00Z")

    def test_a_name_in_the_wrong_field_of_a_schedule_is_refused(self):
        for schedule in "0 3 * FRI *", "0 3 mon * *", "0 0 3 * * MAR", "0 3 * * SUN6":
            with self.subTest(schedule), self.assertRaisesRegex(AssertionError, "must be a cron expression"):
                self.declare("misplaced", schedule=schedule)

    def test_a_schedule_that_misleads_is_refused_with_advice_that_works(self):
        # The first Monday of 2086 is 7 January.
        for number, (schedule, advice, corrected, day) in enumerate(
            [
                ("0 0 3 * * * 2020", "correct its year", "0 0 3 * * * 2086", 1),
                ("0 0 3 */2 * MON 2086", "such as 1-31/2", "0 0 3 1-31/2 * MON 2086", 1),
                ("0 0 3 */2 * MON 2086", r"as in \+MON", "0 0 3 */2 * +MON 2086", 7),
                ("0 0 3 ? * 2 2086", "such as MON", "0 0 3 ? * MON 2086", 7),
            ]
        ):
            with self.subTest(corrected):
                with self.assertRaisesRegex(AssertionError, f"spec.schedule.*{advice}"):
                    self.declare("misleading", schedule=schedule)
                automation = {"when": {"schedule": schedule}, "do": {"webhook": {"url": {"env": "UNUSED"}}}}
                with self.assertRaisesRegex(AssertionError, f"when.schedule.*{advice}"):
                    self.node.apply("Automation", "misleading", automation)
                self.declare(f"corrected-{number}", schedule=corrected)
                self.assertEqual(self.next_run(f"corrected-{number}"), f"2086-01-{day:02}T03:00:00Z")

    def test_a_repeated_request_joins_its_run_and_a_failed_run_is_tried_again(self):
        self.declare("daily")
        wanted = {"for": "2026-12-26", "runId": "scheduled__2026-12-26T00:00:00+00:00"}
        with ThreadPoolExecutor(8) as threads:
            answers = list(threads.map(lambda _: self.start("daily", **wanted), range(8)))
        self.assertEqual(sorted(status for status, _ in answers), [200] * 7 + [202])
        late = {"for": "2026-12-28", "runId": "late"}
        self.assertEqual(self.start("daily", **late)[0], 202)

        run = self.ended("daily", wanted["runId"])
        expected = {"state": "done", "rows": ROWS, "badRows": 0, "version": "v1", "error": None}
        expected |= {"for": "2026-12-26T00:00:00Z", "output": f"{self.lake}/daily/", "id": answers[0][1]["id"]}
        self.assertEqual({name: run[name] for name in expected}, expected)
        self.assertEqual(self.start("daily", **wanted), (200, run))
        self.assertEqual(self.node.post("/v1/jobs/daily/runs", ["2026-12-26", "list"])[0], 400)
        self.assertEqual(self.get(f"daily/runs/{run['id']}"), (200, run))
        self.assertEqual(self.start("daily", **{**wanted, "for": "2026-12-27"})[0], 409)
        self.assertEqual(self.node.post(f"/v1/jobs/daily/runs/{run['id']}/cancel", {})[0], 409)

        command = ("job", "run", "daily", "--for", late["for"], "--run-id", "late", "--wait", "-o", "json")
        failed = self.ended("daily", "late")
        self.assertEqual((failed["state"], "2026-12-28" in failed["error"]), ("failed", True), failed)
        done = self.node.attempt(*command)
        self.assertEqual((done.returncode, json.loads(done.stdout)["state"]), (1, "failed"))
        self.declare("daily", timeZone="Europe/Berlin")
        self.assertEqual(self.start("daily", **wanted), (200, run))
        self.node.run("job", "run", "daily", "--for", "2026-12-27", "--run-id", "other", "--wait")
        self.assertIn("2026-12-28", self.node.attempt("status").stdout)
        self.declare("daily")
        self.write("2026-12-28")
        self.assertEqual(json.loads(self.node.run(*command))["state"], "done")
        ids = pd.read_parquet(self.lake / "daily").id
        self.assertEqual((len(ids), ids.nunique()), (3 * ROWS, 3 * ROWS))
        self.assertEqual(
            [it["runId"] for it in self.get("daily/runs")[1]["runs"]], ["late", "other", "late", wanted["runId"]]
        )
        self.assertNotIn("2026-12-28", self.node.attempt("status").stdout)

    def test_a_job_that_replaces_an_output_without_a_date_does_not_go_back_in_time(self):
        self.write("2086-01-01")
        self.addCleanup(shutil.rmtree, self.lake / "in/2086-01-01")
        self.declare("latest", write="replace")
        for day in ("2086-01-01", "2026-12-26", "2026-12-27", "2026-12-27"):
            self.node.run("job", "run", "latest", "--for", day, "--wait")
        status, answer = self.start("latest", **{"for": "2026-12-26"})
        self.assertEqual((status, "would replace the output of a later date" in answer["error"]), (409, True), answer)
        self.declare("latest", write="replace", to=f"{self.lake}/latest-dated/{{date}}/")
        self.node.run("job", "run", "latest", "--for", "2026-12-26", "--wait")

    def test_an_input_without_a_date_is_not_written_under_a_past_one(self):
        spec = {"from": f"{self.lake}/in/2026-12-26/", "to": f"{self.lake}/snapshot/{{date}}/", "write": "replace"}
        self.declare("snapshot", **spec)
        status, answer = self.start("snapshot", **{"for": "2026-12-26"})
        self.assertEqual((status, "today's rows under an earlier date" in str(answer)), (409, True), answer)

        now = datetime.now(UTC)
        self.node.run("job", "run", "snapshot", "--for", f"{now - timedelta(hours=23):%FT%TZ}", "--wait")
        self.node.run("job", "run", "snapshot", "--wait")
        self.assertEqual(self.start("snapshot", **{"for": f"{now - timedelta(days=1):%F}"})[0], 409)
        self.declare("snapshot", **spec, where="day = '{date}'")
        self.node.run("job", "run", "snapshot", "--for", "2026-12-26", "--wait")

    def test_a_waiting_run_is_cancelled_and_bad_requests_start_nothing(self):
        self.declare("stuck", to="/not/a/place/", write="replace")
        self.assertIn("{date}", self.start("stuck", **{"for": "2026-12-26", "runId": "a"})[1]["warning"])
        self.start("stuck", runId="b")
        undated = {"from": f"{self.lake}/in/*/*.parquet", "where": "day = '{date}'", "placeholders": False}
        self.declare("unfilled", to="/not/a/place/", **undated)
        self.assertIn("the same rows for every date", self.start("unfilled", **{"for": "2026-12-26"})[1]["warning"])
        for _ in range(2):
            status, _, text = self.node.post("/v1/jobs/stuck/runs/b/cancel", {})
            self.assertEqual((status, json.loads(text)["state"]), (200, "cancelled"))
        for body in ({"for": "../.."}, {"for": "2026-12-26' OR 1=1"}, {"for": ""}, {"runId": "a/b"}, {"run_id": "c"}):
            self.assertEqual(self.start("stuck", **body)[0], 400, body)
        self.assertEqual([it["state"] for it in self.get("stuck/runs")[1]["runs"]], ["cancelled", "waiting"])
        self.assertEqual([self.get("stuck/runs/c")[0], self.get("other/runs")[0], self.start("other")[0]], [404] * 3)
        self.node.run("job", "cancel", "stuck", "--run-id", "a")
        self.assertRegex(self.node.run("describe", "job", "stuck"), r"Z +a +2026-12-26T00:00:00Z +cancelled")

    def test_quality_and_drift_count_a_rerun_once_and_sql_keeps_all_rows(self):
        pd.DataFrame({"id": [f"2026-12-26 {row}" for row in range(ROWS)], "truth": range(ROWS)}).to_parquet(
            self.lake / "truth.parquet"
        )
        labels = {"from": str(self.lake / "truth.parquet"), "column": "truth", "by": "id"}
        self.declare_model("logged", capture={}, passThrough=["id"], quality={"labels": labels, "task": "regression"})
        of_day = {"from": f"{self.lake}/in/*/*.parquet", "where": "day = '{date}'"}
        self.declare("rerun", model="logged", capture=True, keep=["id"], timeZone="Asia/Tokyo", **of_day)
        times = ("2026-12-26", "2026-12-27", "2026-12-26T09:00:00+09:00")
        runs = [self.start("rerun", **{"for": time})[1]["id"] for time in times]
        self.assertEqual([self.ended("rerun", run)["rows"] for run in runs], [ROWS] * 3)
        sql = "SELECT parameters.scheduled_period AS time, count(*) AS rows FROM logged GROUP BY 1 ORDER BY 1"
        expected = [{"time": "2026-12-26", "rows": 2 * ROWS}, {"time": "2026-12-27", "rows": ROWS}]
        eventually("all rows are logged", lambda: self.node.query(sql) == expected)
        first = self.node.query("SELECT min(parameters.scheduled_for) AS time FROM logged")
        self.assertEqual(first, [{"time": "2026-12-25T15:00:00Z"}])

        (version,) = json.loads(self.node.run("quality", "logged", "-o", "json"))["versions"]
        self.assertEqual((version["rows"], version["labeled"]), (2 * ROWS, ROWS))
        reference = ("--reference", self.lake / "in/2026-12-26/rows.parquet", "--ignore", "id,day")
        drift = self.node.attempt("drift", "logged", *reference)
        self.assertIn(f"{2 * ROWS} ", drift.stdout, drift.stderr)
        self.assertNotIn(f"{3 * ROWS} ", drift.stdout)


@pytest.mark.long
class Erasure(JobTest):
    @classmethod
    def node_flags(cls):
        python = {"STARLING_PYTHON": sys.executable, "STARLING_PYTHON_ENV": "PYTHONPATH"}
        cls.enterClassContext(mock.patch.dict(os.environ, python))
        return []

    def test_forget_during_a_logging_run_names_it_and_succeeds_afterwards(self):
        (self.lake / "held").mkdir()
        (self.lake / "held/model.py").write_text(HELD_MODEL.format(lake=self.lake))
        (self.lake / "people.csv").write_text("id,a\nada,1.5\nbob,-99\n")
        self.node.run("model", "push", "held", self.lake / "held")
        self.node.apply("Model", "held", {"capture": {}, "passThrough": ["id"]})
        self.assertEqual(self.node.post("/v1/models/held:predict", {"a": 3, "id": "ada"})[0], 200)
        self.declare("people", model="held", capture=True, **{"from": f"{self.lake}/people.csv"})
        run = self.start("people")[1]["id"]
        eventually("the run is scoring", (self.lake / "reached").exists)

        forget = ("forget", "held", "--where", "kept.id = 'ada'")
        refused = self.node.attempt(*forget)
        self.assertEqual(refused.returncode, 3, refused.stderr)
        self.assertIn(f"run {run} of job people", " ".join(refused.stderr.split()))
        self.assertEqual(self.node.query("SELECT decision FROM held"), [])

        (self.lake / "released").touch()
        self.ended("people", run)
        self.node.run(*forget)
        self.assertEqual(self.node.query("SELECT kept.id AS id FROM held"), [{"id": "bob"}])


@pytest.mark.long
class BadRows(JobTest):
    @classmethod
    def node_flags(cls):
        cls.postgres = Postgres()
        cls.addClassCleanup(cls.postgres.stop)
        return ["--databases", f"pg={cls.postgres.describe(cls.lake / 'pg.toml')}"]

    def test_a_run_names_its_first_bad_rows_and_the_place_that_has_them_all(self):
        source = self.lake / "untidy.csv"
        source.write_text("a,b\n" + "1,2\n" * 20 + "much,2\n" * 4)
        first = [
            f"{source}, line {line}, column 'a': the value does not fit the model's input" for line in (22, 23, 24)
        ]
        for job, to in {
            "to-folder": {},
            "to-partition": {"to": f"{self.lake}/dated/dt={{date}}/", "partitionBy": ["dt"]},
            "to-database": {"to": "db://pg/scores"},
        }.items():
            with self.subTest(job):
                self.declare(job, maxErrors=4, keep=[], **{"from": source}, **to)
                done = self.node.attempt("job", "run", job, "--wait")
                [run] = self.get(f"{job}/runs")[1]["runs"]
                self.assertEqual((run["state"], run["badRows"], run["firstBadRows"]), ("done", 4, first))
                place = run["badRowsAt"]
                if place.startswith("db://pg/"):
                    bad_rows = self.postgres.ask(f"TABLE {place.removeprefix('db://pg/')}")
                else:
                    bad_rows = [line for file in Path(place).iterdir() for line in file.read_text().splitlines()]
                self.assertEqual(["much" in str(row) for row in bad_rows], [True] * 4)
                self.assertIn(f"{place}, the first: {first[0]}", " ".join((done.stdout + done.stderr).split()))
                described = " ".join(self.node.run("describe", "job", job).split())
                self.assertIn(" ".join(["its bad rows are in", place, *first]), described)


if __name__ == "__main__":
    unittest.main()
