"""The routine of a scheduled job: empty days, the team's own tables, pass-through fields, offsets and backfills."""

import json
import os
import sys
import tempfile
import unittest
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest import mock
from zoneinfo import ZoneInfo

import deltalake
import joblib
import numpy as np
import onnx.parser
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from dateutil.relativedelta import relativedelta
from scipy import stats
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import roc_auc_score
from stores import Postgres
from sum_model import sum_of

from node import Node, eventually

CLASSIFIER = """
sample = {"amount": [0.5]}

def predict(rows):
    return {"scores": [[amount, 1 - amount] for amount in rows["amount"]], "flag": [True] * len(rows["amount"])}
"""


def setUpModule():
    global lake, node, postgres
    lake = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-nightly-")))
    environment = {"STARLING_PYTHON": sys.executable, "STARLING_PYTHON_ENV": "PYTHONPATH"}
    unittest.enterModuleContext(mock.patch.dict(os.environ, environment))
    postgres = Postgres()
    unittest.addModuleCleanup(postgres.stop)
    # A time without a zone must not follow the server's.
    postgres.psql("ALTER DATABASE postgres SET timezone = 'Asia/Tokyo'")
    databases = f"pg={postgres.describe(lake / 'pg.toml')}"
    node = Node("--job-places", lake, "--databases", databases, "--record-interval", "1s")
    unittest.addModuleCleanup(node.stop)
    eventually("the newest features are on", lambda: node.attempt("get", "teams").returncode == 0)


def write(path, text):
    (lake / path).parent.mkdir(parents=True, exist_ok=True)
    (lake / path).write_text(text)
    return lake / path


def zip_map(*classes):
    """The probabilities are the softmax of `amount` times each class's position."""
    weights = ", ".join(str(float(index)) for index in range(len(classes)))
    graph = f"""<ir_version: 8, opset_import: ["": 17, "ai.onnx.ml": 3]>
        g (float[N,1] amount) => (seq(map(string, float)) p) <float[1,{len(classes)}] w = {{{weights}}}> {{
        z = MatMul(amount, w)  s = Softmax(z)  p = ai.onnx.ml.ZipMap<classlabels_strings = {json.dumps(classes)}>(s) }}"""
    return onnx.parser.parse_model(graph).SerializeToString()


def run(job, day=None, code=0):
    done = node.attempt("job", "run", job, "--wait", *(["--for", day] if day else []))
    assert done.returncode == code, done.stdout + done.stderr
    return " ".join((done.stdout + done.stderr + node.run("describe", "job", job)).split())


def refusal(**spec):
    spec = {"model": "m", "from": "/in/", "to": "/out/", **spec}
    job = {"apiVersion": "starling/v1", "kind": "Job", "metadata": {"name": "refused"}, "spec": spec}
    return node.attempt("apply", "-f", "-", text=json.dumps(job)).stderr


def delta(name):
    return deltalake.DeltaTable(lake / name).to_pyarrow_dataset().to_table()


class EmptyDays(unittest.TestCase):
    FIRST, FULL, EMPTY, MIXED = "2026-11-30", "2026-12-01", "2026-12-02", "2026-12-03"

    @classmethod
    def setUpClass(cls):
        rows, no_rows = "id,amount\na,0.5\nb,0.25\n", "id,amount\n"
        days = {cls.FIRST: [no_rows], cls.FULL: [rows], cls.EMPTY: [no_rows], cls.MIXED: [no_rows, rows, no_rows]}
        for day, files in days.items():
            for index, text in enumerate(files):
                write(f"days/{day}/{index}.csv", text)

    def check(self, model, columns, destination):
        """The table has these columns after each day: an empty first one, and later ones with and without rows."""
        job = f"{model}-{destination}"
        table = job.replace("-", "_")
        to = {
            "partition": {"to": f"{lake}/{job}/dt={{date}}/", "partitionBy": ["dt"]},
            "delta": {"to": f"{lake}/{job}/", "format": "delta"},
            "postgres": {"to": f"db://pg/{table}"},
            "parquet": {"to": f"{lake}/{job}/"},
        }[destination]
        spec = {"model": model, "from": f"{lake}/days/{{date}}/", "keep": ["id"], "write": "replace"}
        node.apply("Job", job, spec | to | ({} if destination == "partition" else {"allowEmpty": True}))
        total = 0
        for day, rows in [(self.FIRST, 0), (self.FULL, 2), (self.EMPTY, 0), (self.MIXED, 2)]:
            run(job, day)
            total = total + rows if destination == "partition" else rows
            if destination == "postgres":
                names = f"SELECT column_name::text FROM information_schema.columns WHERE table_name = '{table}'"
                found = ({name for (name,) in postgres.ask(names)}, len(postgres.ask(f"SELECT id FROM {table}")))
            else:
                written = pq.read_table(lake / job) if destination == "parquet" else delta(job)
                found = (set(written.column_names) - {"dt"}, written.num_rows)
            self.assertEqual(found, ({"id", *columns}, total), (job, day))

    def test_a_classifier_keeps_a_column_for_each_class(self):
        node.serve("classes", "v1", zip_map("fraud", "ok"))
        self.check("classes", ["p_fraud", "p_ok"], "partition")

    @pytest.mark.long
    def test_a_run_without_rows_empties_a_destination_only_if_that_is_allowed(self):
        node.serve("emptying", "v1", sum_of("amount"))
        postgres.psql("CREATE TABLE nobody (id text, amount real)")
        empty_file, empty_table = {"from": f"{lake}/days/{self.EMPTY}/"}, {"from": "db://pg/nobody"}
        empty_query = {"from": "db://pg", "query": "TABLE nobody"}
        for job, to, read, no_rows in [
            ("files", {"to": f"{lake}/files/"}, lambda: pq.read_table(lake / "files"), {"where": "amount < 0"}),
            ("all", {"to": f"{lake}/all/", "format": "delta"}, lambda: delta("all"), empty_query),
            ("dated", {"to": f"{lake}/dated/dt=1/", "partitionBy": ["dt"]}, lambda: delta("dated"), empty_table),
            ("loaded", {"to": "db://pg/loaded"}, lambda: postgres.ask("TABLE loaded"), empty_file),
            ("copied", {"to": "db://pg/copied"}, lambda: postgres.ask("TABLE copied"), empty_table),
        ]:
            with self.subTest(job):
                spec = {"model": "emptying", "from": f"{lake}/days/{self.FULL}/", "write": "replace", **to}
                node.apply("Job", job, spec)
                run(job)
                node.apply("Job", job, spec | no_rows)
                self.assertIn("`allowEmpty: true` in a job", run(job, code=1))
                self.assertEqual(len(read()), 2)
                node.apply("Job", job, spec | no_rows | {"allowEmpty": True})
                run(job)
                self.assertEqual(len(read()), 0)

    @pytest.mark.long
    def test_each_kind_of_model_and_destination(self):
        node.serve("zipmap", "v1", zip_map("fraud", "ok"))
        fitted = LogisticRegression().fit(pd.DataFrame({"amount": [0.0, 1.0]}), ["no", "yes"])
        joblib.dump(fitted, lake / "model.joblib")
        node.serve("compiled", "v1", lake / "model.joblib", "--compile")
        node.serve("python", "v1", write("python/model.py", CLASSIFIER).parent)
        for model, columns, destinations in [
            ("zipmap", ["p_fraud", "p_ok"], ["delta", "postgres", "parquet"]),
            (
                "compiled",
                ["label", "probabilities", "probabilities_no", "probabilities_yes"],
                ["partition", "postgres"],
            ),
            ("python", ["scores", "flag"], ["delta", "postgres"]),
        ]:
            for destination in destinations:
                self.check(model, columns, destination)


class OwnTables(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        columns = {"outputs": {"risk": "p_fraud"}, "versionColumn": "scored_by", "timeColumn": "scored_at"}
        cls.spec = {"from": write("own.csv", "id,amount\n1,0.5\n2,1.5\n"), "write": "append", **columns}

    def follow(self, model, to, read):
        """`read` returns the id, risk, version and time in UTC of each row."""
        node.serve(model, "v1", zip_map("fraud", "ok"))
        node.serve(model, "v2", zip_map("abuse", "fraud", "ok"))
        node.apply("Job", model, {"model": model, "to": to, **self.spec})
        started = datetime.now(UTC) - timedelta(seconds=1)
        expected = []
        for version, position, classes in [("v1", 0, 2), ("v2", 1, 3), ("v1", 0, 2)]:
            node.run("route", "set", model, f"{version}=100")
            run(model)
            for number, amount in [(1, 0.5), (2, 1.5)]:
                weights = np.exp(amount * np.arange(classes))
                expected.append((number, round(weights[position] / weights.sum(), 4), version))

        rows = read()
        self.assertCountEqual([(number, round(risk, 4), version) for number, risk, version, _ in rows], expected)
        for *_, time in rows:
            self.assertLessEqual(started, time.replace(tzinfo=UTC))
            self.assertLessEqual(time.replace(tzinfo=UTC), datetime.now(UTC) + timedelta(seconds=1))

    def test_a_delta_table_gets_its_columns_through_a_new_class_and_a_rollback(self):
        time = pa.timestamp("us", "UTC")
        schema = pa.schema({"id": pa.int64(), "risk": pa.float64(), "scored_by": pa.string(), "scored_at": time})
        deltalake.write_deltalake(lake / "own", schema.empty_table())
        self.follow("own", f"{lake}/own/", lambda: [tuple(row.values()) for row in delta("own").to_pylist()])

        version = deltalake.DeltaTable(lake / "own").version()
        for changed, message in [
            ({"outputs": {"risk": "fraud"}}, "has no output column 'fraud'; it has p_fraud, p_ok"),
            ({"outputs": {"ID": "p_ok"}}, "names the column 'ID', which the job already writes"),
            ({"outputs": None}, "no column 'p_fraud'; add it to the table"),
        ]:
            node.apply("Job", "own", {"model": "own", "to": f"{lake}/own/", **self.spec, **changed})
            self.assertIn(message, run("own", code=1))
        self.assertEqual(deltalake.DeltaTable(lake / "own").version(), version)

    @pytest.mark.long
    def test_a_postgresql_table_does_too_with_and_without_a_time_zone(self):
        for table, time in {"zoned": "scored_at AT TIME ZONE 'UTC'", "plain": "scored_at"}.items():
            kind = "timestamptz" if table == "zoned" else "timestamp"
            postgres.psql(f"CREATE TABLE {table} (id int, risk real, scored_by varchar(9), scored_at {kind})")
            query = f"SELECT id, risk, scored_by, {time} FROM {table}"
            self.follow(table, f"db://pg/{table}", lambda query=query: postgres.ask(query))

    def test_fields_that_cannot_work_are_refused_by_name(self):
        topics = {"from": "kafka://broker:1/in", "to": "kafka://broker:1/out"}
        for field, value, others in [
            ("outputs", {}, {}),
            ("versionColumn", "id", {"keep": ["id"]}),
            ("timeColumn", "at", {"outputs": {"at": "p"}}),
            ("timeOffset", "-1m", {}),
            ("timeOffset", "yesterday", {}),
            ("eventTime", "scheduled", {}),
            ("outputs", {"a": "b"}, topics),
            ("timeOffset", "-1d", topics),
            ("allowEmpty", True, topics),
        ]:
            self.assertIn(f"spec.{field}", refusal(**{field: value}, **others))


class PassThrough(unittest.TestCase):
    def logged(self, model, source, settings=None, **spec):
        node.serve(model, "v1", sum_of("a"))
        node.apply("Model", model, {"capture": {}, "passThrough": ["person", "region"], **(settings or {})})
        to = {"to": f"{lake}/{model}/", "write": "replace", "capture": True}
        node.apply("Job", model, {"model": model, "from": source, **to, **spec})
        return run(model)

    def people(self, model):
        rows = node.query(f"SELECT kept.person AS person FROM {model}")
        return sorted(row["person"] for row in rows)

    def check(self, model, source, keep):
        labels = {"from": write("people-labels.csv", "person,y\n7,1\n8,0\n"), "column": "y", "by": "person"}
        quality = {"labels": labels, "score": "score", "segments": ["region"]}
        self.assertNotIn("warning", self.logged(model, source, {"quality": quality}, keep=keep))
        self.assertEqual(pq.read_table(lake / model).column_names, [*keep, "score"])
        report = json.loads(node.run("quality", model, "-o", "json"))
        self.assertEqual({it["segment_value"]: it["labeled"] for it in report["segments"]}, {"eu": 2, "us": 1})

        node.run("forget", model, "--where", "kept.person = 7")
        self.assertEqual(self.people(model), [8])

    ROWS = pd.DataFrame({"id": [1, 2, 3], "person": [7, 8, 7], "region": ["eu", "us", "eu"], "a": [0.9, 0.1, 0.8]})

    def test_forget_and_labels_find_the_rows_by_a_field_that_is_not_kept(self):
        self.check("from_csv", write("people.csv", self.ROWS.to_csv(index=False)), ["id"])

    @pytest.mark.long
    def test_so_they_do_from_parquet_and_from_a_database(self):
        self.ROWS.to_parquet(lake / "people.parquet")
        self.check("from_parquet", lake / "people.parquet", [])
        values = ", ".join(str(row) for row in self.ROWS.itertuples(index=False, name=None))
        postgres.psql("CREATE TABLE people (id int, person int, region text, a float8)")
        postgres.psql(f"INSERT INTO people VALUES {values}")
        self.check("from_database", "db://pg/people", ["id", "region"])

    @pytest.mark.long
    def test_a_late_word_among_numbers_is_scored_and_both_can_be_forgotten(self):
        lines = [f"{row},{row},eu,0.5" for row in range(40_000)] + ["40000,guest,eu,0.5"]
        self.logged("late", write("late.csv", "\n".join(["id,person,region,a", *lines])), keep=["id"])
        self.assertEqual(pq.read_table(lake / "late").num_rows, 40_001)
        for person in ("'guest'", "39999", "5"):
            node.run("forget", "late", "--where", f"kept.person = {person}")
        self.assertEqual(node.query("SELECT count(*) AS n FROM late"), [{"n": 39_998}])

    def test_forget_fails_while_a_run_has_rows_without_the_field(self):
        self.logged("lacking", write("lacking.csv", "id,a\n7,0.5\n8,0.5\n"), keep=["id"])
        # A later run has the field, although not in every row.
        self.logged("lacking", write("complete.csv", "id,person,a\n1,7,0.5\n2,8,0.5\n3,,0.5\n"), keep=["id"])
        done = node.attempt("forget", "lacking", "--where", "kept.person = 7")
        self.assertEqual(done.returncode, 3, done.stdout)
        self.assertRegex(" ".join(done.stderr.split()), r"1 rows are gone, but.*principal IN \('job:lacking'\)")

        node.run("forget", "lacking", "--where", "(kept.person = 7) AND principal NOT IN ('job:lacking')")
        node.run("forget", "lacking", "--where", "kept.person = 7 OR kept.id = 7")
        self.assertEqual(sorted(row["id"] for row in node.query("SELECT kept.id AS id FROM lacking")), [2, 3, 8])
        node.run("forget", "lacking", "--where", "kept.id = 8")
        node.run("forget", "lacking", "--where", "kept.person = 8")
        node.run("forget", "lacking", "--where", "kept.person = 8 OR principal IN ('job:lacking')")
        self.assertEqual(node.query("SELECT count(*) AS n FROM lacking"), [{"n": 0}])

    def test_forget_fails_if_a_run_has_only_one_of_two_fields_that_must_both_match(self):
        self.logged("half", write("half.csv", "id,region,a\n7,eu,0.5\n8,us,0.5\n"), keep=["id"])
        self.logged("half", write("both.csv", "id,person,region,a\n1,7,eu,0.5\n2,7,ch,0.5\n"), keep=["id"])
        condition = "kept.person = 7 AND kept.region = 'eu'"
        done = node.attempt("forget", "half", "--where", condition)
        self.assertEqual(done.returncode, 3, done.stdout)

        # The field that the first run has rules out its rows.
        node.run("forget", "half", "--where", "kept.person = 7 AND kept.region = 'ch'")
        node.run("forget", "half", "--where", f"({condition}) OR kept.id = 7")
        self.assertEqual(node.query("SELECT kept.id AS id FROM half"), [{"id": 8}])

    def test_dropped_and_hashed_fields_stay_hidden_and_missing_ones_are_named(self):
        source = write("hidden.ndjson", json.dumps({"a": 1, "person": "ann", "region": "eu", "tags": [1]}))
        settings = {"capture": {"drop": ["region"], "hash": ["person"]}}
        settings["passThrough"] = ["person", "region", "tags", "device"]
        self.assertIn(
            "for 'tags', 'device' of the model's `passThrough`", self.logged("hidden", source, settings, keep=[])
        )
        [row] = node.query("SELECT kept FROM hidden")
        self.assertEqual(list(row["kept"]), ["person"])
        self.assertNotIn("ann", row["kept"]["person"])


class Dates(unittest.TestCase):
    @pytest.mark.long
    def test_sql_gets_the_date_and_keeps_its_own_braces(self):
        node.serve("braces", "v1", sum_of("a"))
        postgres.psql("""CREATE TABLE tagged (a real, day date, tags text[], extra jsonb); INSERT INTO tagged VALUES
            (1, '2026-12-01', '{vip}', '{}'), (2, '2026-12-02', '{vip}', '{}'), (3, '2026-12-01', '{}', '{"date": 1}')""")
        spec = {"model": "braces", "from": "db://pg", "to": f"{lake}/braces/", "write": "replace", "keep": []}
        for condition, fields, expected in [
            ("day = '{date}' AND tags @> '{vip}'", {}, 1),
            ("extra #>> '{date}' = '1'", {"placeholders": False}, 3),
        ]:
            node.apply("Job", "braces", spec | fields | {"query": f"SELECT a FROM tagged WHERE {condition}"})
            run("braces", "2026-12-01")
            self.assertEqual(pq.read_table(lake / "braces").to_pylist(), [{"score": expected}])
        self.assertIn("spec.where", refusal(where="tags @> '{vip}'", placeholders=True))

    def test_an_offset_names_an_earlier_day_or_month(self):
        node.serve("offset", "v1", sum_of("a"))
        spec = {"model": "offset", "from": write("one.csv", "a\n1\n"), "write": "replace", "timeZone": "Europe/Berlin"}
        for offset, moved, day in [
            ("-1d", relativedelta(days=-1), "2087-01-01"),
            ("-1mo", relativedelta(months=-1), "2086-03-31"),
        ]:
            to = f"{lake}/offset/year={{year}}/month={{month}}/day={{day}}/"
            node.apply("Job", "offset", spec | {"to": to, "timeOffset": offset})
            self.assertNotIn("runs for", run("offset", day))
            expected = datetime.fromisoformat(day).replace(tzinfo=ZoneInfo("Europe/Berlin")) + moved
            self.assertTrue((lake / expected.strftime("offset/year=%Y/month=%m/day=%d/_SUCCESS")).exists(), offset)

        node.apply("Job", "offset", spec | {"from": f"{lake}/{{date-1}}/", "to": f"{lake}/offset/"})
        self.assertIn("`timeOffset: -1d` moves", run("offset", code=1))

    @pytest.mark.long
    def test_a_backfill_counts_on_its_own_dates(self):
        draw = np.random.default_rng(3)
        days = {}
        for age in range(11, 1, -1):
            day = f"{datetime.now(UTC) - timedelta(days=age):%F}"
            scores = draw.beta(2, age / 2, 300).round(2).astype("float32")
            days[day] = pd.DataFrame({"id": [f"{day} {row}" for row in range(300)], "a": scores})
            days[day] = days[day].assign(y=(draw.random(300) < scores).astype(int), person="ann")
            days[day].drop(columns="y").to_parquet(lake / f"backfill-{day}.parquet")
        pd.concat(days.values())[["id", "y"]].to_parquet(lake / "outcomes.parquet", index=False)
        reference = pd.DataFrame({"a": draw.beta(2, 3, 300).round(2).astype("float32")})
        reference.to_parquet(lake / "reference.parquet")

        node.serve("backfill", "v1", sum_of("a"))
        quality = {"labels": {"from": lake / "outcomes.parquet", "column": "y", "by": "id"}, "score": "score"}
        model = {"capture": {"retention": "30d"}, "passThrough": ["id", "person"], "quality": quality}
        node.apply("Model", "backfill", model)
        spec = {"from": f"{lake}/backfill-{{date}}.parquet", "to": f"{lake}/backfill/dt={{date}}/"}
        spec |= {"model": "backfill", "write": "replace", "capture": True, "schedule": "0 3 29 2 *"}
        node.apply("Job", "backfill", spec)
        for day in list(days)[:2]:
            run("backfill", day)
        node.apply("Job", "backfill", spec | {"eventTime": "scheduled"})
        for day in days:
            self.assertNotIn("warning", run("backfill", f"{day}T03:00:00Z"))

        every_day = ("--last", "14d", "--every", "day", "-o", "json")
        periods = json.loads(node.run("quality", "backfill", *every_day))["periods"]
        found = [it["value"] for period in periods for it in period["metrics"] if it["name"] == "auc" and "value" in it]
        np.testing.assert_allclose(found, [roc_auc_score(rows.y, rows.a) for rows in days.values()], atol=1e-6)
        drift = json.loads(node.run("drift", "backfill", "--reference", lake / "reference.parquet", *every_day))
        found = [column["p_value"] for period in drift["periods"] for column in period["columns"]]
        expected = [stats.ks_2samp(reference.a, rows.a).pvalue for rows in days.values()]
        np.testing.assert_allclose(found, expected, rtol=1e-3)
        self.assertEqual(drift["rows"], 3000)
        today = json.loads(node.run("quality", "backfill", "--last", "1d", "-o", "json"))
        self.assertEqual(today["versions"], [])
        today = node.attempt("drift", "backfill", "--reference", lake / "reference.parquet", "--last", "1d")
        self.assertIn("0 logged rows", today.stderr)

        node.run("forget", "backfill", "--where", "kept.person = 'ann'")
        self.assertEqual(node.query("SELECT count(*) AS n FROM backfill"), [{"n": 0}])
        node.apply("Model", "backfill", model | {"capture": {"retention": "5d"}})
        self.assertIn("deleted at once", run("backfill", next(iter(days))))
