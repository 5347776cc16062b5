"""Jobs on real nodes: from a bucket into folders and tables, each row once, whoever dies meanwhile."""

import contextlib
import json
import os
import sqlite3
import subprocess
import sys
import tempfile
import unittest
import unittest.mock
from pathlib import Path

import adbc_driver_sqlite.dbapi
import boto3
import deltalake
import numpy as np
import onnx_file
import pyarrow
import pyarrow.parquet
import pytest

from node import MODELS, ROOT, Node, eventually
from stores import Moto, Postgres, UnwellBucket, driver

ROWS = 4_000


def setUpModule():
    global folder, bucket, postgres, first, second
    temporary = tempfile.TemporaryDirectory(prefix="starling-jobs-")
    unittest.addModuleCleanup(temporary.cleanup)
    folder = Path(temporary.name)
    operators = folder / "crash_on_light.so"
    source = ROOT / "chaos/tests/native/crash_on_light.c"
    subprocess.run([os.environ.get("CC", "cc"), "-shared", "-fPIC", "-O2", "-o", operators, source], check=True)
    moto = Moto()
    unittest.addModuleCleanup(moto.stop)
    os.environ.update(moto.environment)
    postgres = Postgres()
    unittest.addModuleCleanup(postgres.stop)
    bucket = boto3.resource("s3").create_bucket(Bucket="lake")
    os.environ["STARLING_DATABASES"] = f"warehouse={postgres.describe(folder / 'warehouse.toml')}"
    flags = ["--job-places", f"s3://lake,{folder}", "--custom-op-libraries", operators]
    first = Node(*flags)
    unittest.addModuleCleanup(first.stop)
    second = Node(*flags, "--join", first.peer)
    unittest.addModuleCleanup(second.stop)
    first.serve("digits", "v2", MODELS / "digits-v2.onnx")
    eventually("resources can be declared", lambda: "Job" not in try_to(first, "get", "jobs"))


def try_to(node, *arguments):
    try:
        return node.run(*arguments)
    except AssertionError as error:
        return str(error)


def images(rows, begin=0):
    """Dark noise: whatever it is, it is no digit that the crashing model falls over."""
    pixels = np.random.default_rng(begin).integers(0, 8, (rows, 64)).astype(np.float32)
    values = pyarrow.FixedSizeListArray.from_arrays(pyarrow.array(pixels.reshape(-1)), 64)
    return pyarrow.table({"id": np.arange(begin, begin + rows), "pixels": values})


def put(name, table, **options):
    """Into the bucket."""
    path = folder / "upload.parquet"
    pyarrow.parquet.write_table(table, path, **options)
    bucket.upload_file(str(path), name)


def scored_here(table):
    """What the same model says of the same rows, without a cluster."""
    pyarrow.parquet.write_table(table, folder / "here.parquet")
    first.run("run", MODELS / "digits-v2.onnx", "--from", folder / "here.parquet", "--to", folder / "there.parquet", "--keep", "id")
    return pyarrow.parquet.read_table(folder / "there.parquet")


def run(*arguments, node=None):
    # Rows that kill are looked for by one process after the other.
    return (node or first).run("run", *arguments, "--keep", "id", "--on-cluster", limit_seconds=240)


def details(name):
    return json.loads(first.run("get", "jobs", name, "-o", "json"))["status"]["details"]


def declare(name, node=None, **spec):
    manifest = {"apiVersion": "starling/v1", "kind": "Job", "metadata": {"name": name}, "spec": spec}
    path = folder / f"{name}.json"
    path.write_text(json.dumps(manifest))
    return (node or first).run("apply", "-f", path)


class Buckets(unittest.TestCase):
    maxDiff = None

    def test_a_folder_of_a_bucket_has_each_row_once_as_one_machine_would_score_it(self):
        table = images(ROWS)
        put("customers/year=2025/a.parquet", table.slice(0, 3_000), row_group_size=700)
        put("customers/year=2026/b.parquet", table.slice(3_000), row_group_size=700)
        said = run("digits", "--from", "s3://lake/customers/*/*.parquet", "--to", "s3://lake/scores/", node=second)
        self.assertIn("done, 4,000 rows", said)
        files = [one.key for one in bucket.objects.filter(Prefix="scores/")]
        self.assertIn("scores/_SUCCESS", files)
        parts = [name for name in files if name.startswith("scores/part-")]
        for name in parts:
            bucket.download_file(name, str(folder / name.replace("/", "-")))
        answers = [pyarrow.parquet.read_table(folder / name.replace("/", "-")) for name in parts]
        answers = pyarrow.concat_tables(answers).sort_by("id")
        self.assertTrue(answers.equals(scored_here(table).sort_by("id").cast(answers.schema)))
        # A folder with answers in it is refused, unless it is said what becomes of them.
        refused = try_to(first, "run", "digits", "--from", "s3://lake/customers/", "--to", "s3://lake/scores/", "--on-cluster")
        self.assertIn("--write append leaves them", refused)
        # A job that somebody has planned is no other command's.
        declare("digits-customers", model="digits", schedule="0 3 * * *", write="append", **{"from": "s3://lake/x/", "to": "s3://lake/y/"})
        command = ["run", "digits", "--from", "s3://lake/other/customers/", "--to", "s3://lake/scores/", "--on-cluster"]
        self.assertIn("job digits-customers-2", try_to(first, *command))
        self.assertIn("a job digits-customers that is running or has a schedule", try_to(first, *command, "--name", "digits-customers"))

    def test_a_machine_without_ca_certificates_is_told_to_install_them(self):
        with tempfile.TemporaryDirectory() as empty:
            with unittest.mock.patch.dict(os.environ, SSL_CERT_FILE=os.devnull, SSL_CERT_DIR=empty):
                done = first.attempt("run", MODELS / "digits-v1.onnx", "--from", "s3://lake/x/", "--dry-run")
        self.assertIn("install ca-certificates", done.stderr)

    def test_a_table_gets_new_files_alone_and_each_run_with_one_commit(self):
        declare(
            "nightly", model="digits", **{"from": "s3://lake/days/*.parquet"}, to="s3://lake/table/",
            format="delta", write="append", onlyNew=True, keep=["id"],
        )
        for day in range(2):
            put(f"days/{day}.parquet", images(500, day * 500))
            self.assertIn("done, 500 rows", first.run("job", "run", "nightly", "--wait"))
        self.assertIn("there was nothing new", first.run("job", "run", "nightly", "--wait"))
        options = {"AWS_ENDPOINT_URL": os.environ["AWS_ENDPOINT_URL"], "AWS_ALLOW_HTTP": "true"}
        table = deltalake.DeltaTable("s3://lake/table", storage_options=options)
        self.assertEqual(table.version(), 1)
        self.assertEqual(sorted(table.to_pyarrow_table(engine="datafusion")["id"].to_pylist()), list(range(1_000)))
        described = first.run("describe", "job", "nightly")
        self.assertEqual(described.count(" done "), 3, described)


    def test_two_jobs_write_to_one_table_at_once_and_a_bucket_that_is_unwell_is_asked_again(self):
        bad_day = UnwellBucket(os.environ["AWS_ENDPOINT_URL"])
        self.addCleanup(bad_day.server_close)
        self.addCleanup(bad_day.shutdown)
        token = folder / "token"
        token.write_text("who this is")
        changed = {
            "AWS_ENDPOINT_URL": bad_day.url,
            "AWS_CONTAINER_CREDENTIALS_FULL_URI": f"{bad_day.url}/keys",
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE": str(token),
        }
        with unittest.mock.patch.dict(os.environ, changed):
            del os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
            alone = Node("--job-places", "s3://lake")
        self.addCleanup(alone.stop)
        alone.serve("digits", "v2", MODELS / "digits-v2.onnx")
        put("both/a.parquet", images(300))
        put("both/b.parquet", images(300, 300))
        spec = {"to": "s3://lake/shared/", "format": "delta", "write": "append", "keep": ["id"]}
        for node, name in ((first, "a"), (alone, "b")):
            declare(f"both-{name}", node, model="digits", **{"from": f"s3://lake/both/{name}.parquet"}, **spec)
            node.run("job", "run", f"both-{name}")
        for node, name in ((first, "a"), (alone, "b")):
            eventually("it is done", lambda: " done " in node.run("get", "jobs", f"both-{name}"))
        options = {"AWS_ENDPOINT_URL": os.environ["AWS_ENDPOINT_URL"], "AWS_ALLOW_HTTP": "true"}
        table = deltalake.DeltaTable("s3://lake/shared", storage_options=options)
        self.assertEqual(sorted(table.to_pyarrow_table(engine="datafusion")["id"].to_pylist()), list(range(600)))
        self.assertGreater(bad_day.slowed_down, 3)
        self.assertGreater(len(bad_day.keys), 3)


class Databases(unittest.TestCase):
    """Rows of a wine: the model takes one column for each."""

    @classmethod
    def setUpClass(cls):
        columns = ", ".join(f"p{place} DOUBLE PRECISION" for place in range(64))
        values = ", ".join(f"(id * {place} % 17)::float" for place in range(64))
        postgres.ask(f"CREATE TABLE customers (id BIGINT, {columns})")
        postgres.ask(f"INSERT INTO customers SELECT id, {values} FROM generate_series(1, 3000) AS id")

    def test_a_table_is_scored_into_a_table_with_one_transaction_and_into_a_folder_alike(self):
        declare("crm", model="digits", **{"from": "db://warehouse/customers"}, to="db://warehouse/scores", write="append", keep=["id"])
        postgres.ask("CREATE TABLE scores (another BIGINT)")
        self.assertIn("the table has no column 'id'", try_to(first, "job", "run", "crm", "--wait"))
        postgres.ask("ALTER TABLE scores ADD id BIGINT CHECK (id < 0), ADD output_label BIGINT, ADD output_probability TEXT")
        self.assertIn("job crm: failed", try_to(first, "job", "run", "crm", "--wait"))
        logged = lambda: first.run("logs", "--all-nodes", "--level", "warn").replace("\\", "")
        eventually("the database's reply is logged", lambda: 'violates check constraint' in logged())
        self.assertNotEqual(postgres.ask("SELECT tablename FROM pg_tables WHERE tablename LIKE 'sl%'"), [])
        postgres.ask("DROP TABLE scores")
        self.assertIn("done, 3,000 rows", first.run("job", "run", "crm", "--wait"))
        self.assertEqual(postgres.ask("SELECT count(*), count(DISTINCT id) FROM scores"), [(3000, 3000)])
        self.assertIn("done, 3,000 rows", first.run("job", "run", "crm", "--wait"))
        self.assertEqual(postgres.ask("SELECT count(*), count(DISTINCT id) FROM scores"), [(6000, 3000)])
        self.assertEqual(postgres.ask("SELECT tablename FROM pg_tables WHERE tablename LIKE 'sl%'"), [])

        query = "SELECT * FROM customers WHERE id <= 1000"
        said = run("digits", "--from", "db://warehouse", "--query", query, "--to", f"{folder}/from-database/")
        self.assertIn("done, 1,000 rows", said)
        found = list((folder / "from-database").glob("part-*.parquet"))
        answers = pyarrow.concat_tables(map(pyarrow.parquet.read_table, found)).sort_by("id")
        labels = postgres.ask("SELECT id, min(output_label) FROM scores WHERE id <= 1000 GROUP BY id ORDER BY id")
        self.assertEqual(list(zip(answers["id"].to_pylist(), answers["output_label"].to_pylist())), labels)

    def test_one_date_of_a_table_is_replaced_and_read_and_no_output_is_rounded(self):
        postgres.ask("CREATE TABLE dated (id BIGINT, day DATE, output_label BIGINT, output_probability TEXT)")
        run = ["run", MODELS / "digits-v2.onnx", "--from", "db://warehouse/customers", "--keep", "id", "--write", "replace"]
        for day, rows in (("2026-12-25", 3), ("2026-12-26", 5), ("2026-12-26", 2)):
            first.run(*run, "--to", f"db://warehouse/dated/day={day}", "--limit", rows)
        self.assertEqual(postgres.ask("SELECT day::text, count(*) FROM dated GROUP BY 1 ORDER BY 1"), [("2026-12-25", 3), ("2026-12-26", 2)])
        self.assertIn("has no column 'dt'", try_to(first, *run, "--to", "db://warehouse/dated/dt=2026-12-26"))
        fractions = ["--query", "SELECT *, id::float / 2 AS half FROM customers", "--keep", "id,half", "--write", "append"]
        postgres.ask("ALTER TABLE dated ADD half INTEGER")
        self.assertIn("would round", try_to(first, *run[:3], "db://warehouse", *fractions, "--to", "db://warehouse/dated"))
        self.assertEqual(len(first.run(*run[:3], "db://warehouse/customers/id=7", "--keep", "id", "--to", "-").splitlines()), 2)

    def test_a_file_goes_into_an_sqlite_database_from_this_machine_without_a_cluster(self):
        described = folder / "lite.toml"
        described.write_text(f'driver = "{driver("sqlite")}"\nuri = "file:{folder}/lite.db"\n')
        pyarrow.parquet.write_table(images(100), folder / "lite.parquet")
        with unittest.mock.patch.dict(os.environ, STARLING_DATABASES=f"lite={described}"):
            arguments = ["run", MODELS / "digits-v2.onnx", "--from", folder / "lite.parquet", "--to", "db://lite/scores", "--keep", "id"]
            first.run(*arguments)
            self.assertIn("the table already exists", try_to(first, *arguments))
            first.run(*arguments, "--write", "append")
        with adbc_driver_sqlite.dbapi.connect(f"file:{folder}/lite.db") as connection, connection.cursor() as cursor:
            cursor.execute("SELECT count(*), count(DISTINCT id) FROM scores")
            self.assertEqual(cursor.fetchall(), [(200, 100)])

    def score(self, source, to, *more):
        return first.run("run", MODELS / "digits-v2.onnx", "--from", source, "--to", to, "--keep", "id,key,fee", *more)

    def test_ids_of_postgresql_join_and_money_keeps_its_fraction(self):
        postgres.ask("CREATE TABLE members AS SELECT gen_random_uuid() AS key, 5.25::numeric::money AS fee, * FROM customers WHERE id <= 100")
        join = "SELECT count(*), min(scores.fee), max(scores.fee) FROM {} AS scores JOIN members USING (key)"
        self.score("db://warehouse/members", "db://warehouse/Members_Scores")
        self.assertEqual(postgres.ask(join.format('"Members_Scores"')), [(100, 5.25, 5.25)])
        # Once more under the same name, capitals included.
        self.score("db://warehouse/members", "db://warehouse/Members_Scores", "--write", "append")
        self.assertEqual(postgres.ask(join.format('"Members_Scores"')), [(200, 5.25, 5.25)])

        query = 'SELECT * FROM members ORDER BY id; -- as "they" came'
        self.score("db://warehouse", folder / "members.ndjson", "--query", query)
        read = [json.loads(line) for line in (folder / "members.ndjson").read_text().splitlines()]
        keys = [key for key, in postgres.ask("SELECT key::text FROM members ORDER BY id")]
        self.assertEqual([(row["key"], row["fee"]) for row in read], [(key, 5.25) for key in keys])

        # Texts of a file go into a column for UUIDs.
        named = images(100).append_column("key", [keys]).append_column("fee", [[5.25] * 100])
        pyarrow.parquet.write_table(named, folder / "members.parquet")
        postgres.ask('CREATE TABLE given AS SELECT * FROM "Members_Scores" WHERE false')
        postgres.ask("ALTER TABLE given ALTER COLUMN fee TYPE money USING NULL")
        self.score(folder / "members.parquet", "db://warehouse/given", "--write", "append")
        self.assertEqual(postgres.ask("SELECT count(*), min(given.fee::numeric)::float FROM given JOIN members USING (key)"), [(100, 5.25)])

    def test_a_role_that_owns_one_schema_needs_no_other(self):
        postgres.ask("CREATE ROLE clerk LOGIN")
        postgres.ask('CREATE SCHEMA "Lake" AUTHORIZATION clerk')
        postgres.ask("REVOKE CREATE ON SCHEMA public FROM public")
        postgres.ask("GRANT SELECT ON customers TO clerk")
        described = folder / "clerk.toml"
        described.write_text(postgres.describe(described).read_text().replace("user=starling", "user=clerk"))
        with unittest.mock.patch.dict(os.environ, STARLING_DATABASES=f"desk={described}"):
            for more in [], ["--write", "append"]:
                arguments = ["--from", "db://desk/customers", "--to", "db://desk/Lake.Scores", "--keep", "id"]
                first.run("run", MODELS / "digits-v2.onnx", *arguments, *more)
        self.assertEqual(postgres.ask('SELECT count(*), count(DISTINCT id) FROM "Lake"."Scores"'), [(6000, 3000)])
        self.assertEqual(postgres.ask("SELECT tablename FROM pg_tables WHERE schemaname = 'Lake' AND tablename LIKE 'sl%'"), [])

    def test_an_sqlite_column_that_begins_late_is_read(self):
        path = folder / "late.db"
        columns = ", ".join(f"(id * {place} % 17) + 0.0 AS p{place}" for place in range(64))
        numbers = "WITH RECURSIVE n(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM n WHERE id < 3000)"
        with contextlib.closing(sqlite3.connect(path)) as database:
            database.execute(f"CREATE TABLE late AS {numbers} SELECT id, CASE WHEN id > 2000 THEN 'note ' || id END AS note, {columns} FROM n")
            database.commit()
        described = folder / "late.toml"
        described.write_text(f'driver = "{driver("sqlite")}"\nuri = "file:{path}"\n')
        with unittest.mock.patch.dict(os.environ, STARLING_DATABASES=f"late={described}"):
            arguments = ["--from", "db://late/late", "--to", folder / "late.parquet", "--keep", "id,note"]
            first.run("run", MODELS / "digits-v2.onnx", *arguments)
        read = pyarrow.parquet.read_table(folder / "late.parquet")
        self.assertEqual(read["id"].to_pylist(), list(range(1, 3001)))
        self.assertEqual(read["note"].to_pylist(), [None] * 2000 + [f"note {row}" for row in range(2001, 3001)])

    def test_a_database_that_starts_anew_meanwhile_has_each_row_once(self):
        declare("shaky", model="digits", **{"from": "db://warehouse/customers"}, to="db://warehouse/shaky", keep=["id"])
        postgres.crash()
        first.run("job", "run", "shaky")
        eventually("it is said what is wrong", lambda: "db://warehouse" in json.dumps(details("shaky")))
        postgres.start()
        eventually("it is done", lambda: "done" in first.run("get", "jobs", "shaky"))
        self.assertEqual(postgres.ask("SELECT count(*), count(DISTINCT id) FROM shaky"), [(3000, 3000)])


class BadRows(unittest.TestCase):
    def test_one_fails_the_run_unless_it_is_allowed_and_status_names_a_job_that_would_fail(self):
        first.serve("echo", "v1", onnx_file.identity([("x", "y", "INT64", [-1])]))
        spec = {"model": "echo", "from": f"{folder}/untidy.csv", "to": f"{folder}/untidy/", "write": "replace"}
        spec["schedule"] = "0 3 29 2 *"
        scored = lambda: pyarrow.parquet.read_table(folder / "untidy")["y"].to_pylist()

        def findings():
            found = json.loads(first.attempt("status", "-o", "json").stdout)["findings"]
            return {one["signal"]: one["why"] for one in found if "untidy" in json.dumps(one)}

        (folder / "untidy.csv").write_text("id,x\na,1\nb,2\n")
        declare("untidy", **spec)
        first.run("job", "run", "untidy", "--wait")
        (folder / "untidy.csv").write_text("id,x\na,3\nb,\n")
        failed = " ".join(first.attempt("job", "run", "untidy", "--wait").stderr.split())
        self.assertIn("untidy.csv, line 3, column 'x': the value does not fit the model's input", failed)
        self.assertIn("Nothing was written. To skip up to 100 such rows, set `maxErrors: 100`", failed)
        self.assertEqual((scored(), list(findings())), ([1, 2], ["jobFailed"]))

        declare("untidy", maxErrors=100, **spec)
        first.run("job", "run", "untidy", "--wait")
        self.assertEqual((scored(), findings()), ([3], {}))
        declare("untidy", **spec)
        self.assertIn("would now fail it; correct them, or set `maxErrors: 1000`", findings()["jobHasBadRows"])
        declare("untidy", maxErrors=1000, **spec)
        self.assertEqual(findings(), {})


class BadDays(unittest.TestCase):
    def answers(self, name):
        found = sorted((folder / name).glob("part-*.parquet"))
        return sorted(pyarrow.concat_tables(map(pyarrow.parquet.read_table, found))["id"].to_pylist())

    def test_a_job_reads_csv_files_as_it_is_told_and_says_what_feeds_the_model(self):
        first.serve("sums", "v1", onnx_file.identity([("X", "y", "FP64", [-1, 2])]))
        (folder / "sales").mkdir()
        for month in range(3):
            (folder / f"sales/{month}.csv").write_text("id^a^b\n" + f"{month}^1,5^-9\n" + f"{month + 3}^?^2\n")
        said = {"delimiter": "^", "decimal": ",", "missing": "-9"}
        places = {"from": f"{folder}/sales/", "to": f"{folder}/sums/"}
        declare("sums", model="sums", keep=["id"], map={"X": ["a", "b"]}, csv=said, format="ndjson", **places)
        first.run("job", "run", "sums", "--wait")
        lines = [line for part in (folder / "sums").glob("part-*") for line in part.read_text().splitlines()]
        answers = {row["id"]: row["y"] for row in map(json.loads, lines)}
        self.assertEqual(answers, {0: [1.5, None], 1: [1.5, None], 2: [1.5, None], 3: [None, 2], 4: [None, 2], 5: [None, 2]})
        self.assertIn("reads X from a, b", first.run("describe", "job", "sums"))
        with self.assertRaisesRegex(AssertionError, "csv.decimal.* must be '.' or ','"):
            declare("sums", model="sums", csv={"decimal": ";"}, **places)

    def serve_sleeper(self, name, seconds, rows):
        """A model that sleeps for `seconds`, an expression of its column `x`, and a table for it."""
        (folder / name).mkdir()
        code = f'import time\nsample = {{"x": [1.0]}}\n\ndef predict(rows):\n    x = rows["x"]\n    time.sleep({seconds})\n    return x\n'
        (folder / name / "model.py").write_text(code)
        first.serve(name, "v1", folder / name, "--max-run-time", "500ms", "--max-batch", rows)
        (folder / f"{name}.csv").write_text("id,x\n" + "".join(f"{row},{row + 1000}\n" for row in range(rows)))
        return name, "--from", folder / f"{name}.csv"

    @pytest.mark.long
    def test_a_row_that_hangs_is_a_bad_row(self):
        arguments = self.serve_sleeper("hanging", "10_000 if 1003 in x else 0", 4)
        run(*arguments, "--to", f"{folder}/unhung/", "--max-errors", 1)
        self.assertEqual(self.answers("unhung"), [0, 1, 2])
        [bad] = [json.loads(line) for file in (folder / "unhung/_bad_rows").iterdir() for line in file.read_text().splitlines()]
        self.assertIn("maxRunTime of 500ms", bad["reason"])
        with self.assertRaisesRegex(AssertionError, "maxRunTime"):
            first.run("run", *arguments, "--to", folder / "unhung.csv", "--trust-code")

    @pytest.mark.long
    def test_a_batch_may_take_ten_times_the_limit_also_on_busy_cores(self):
        arguments = self.serve_sleeper("slow", "0.08 * sum(value >= 1000 for value in x)", 64)
        for _ in os.sched_getaffinity(0):
            busy = subprocess.Popen([sys.executable, "-c", "import time\nwhile time.process_time() < 15: pass"])
            self.addCleanup(busy.wait)
            self.addCleanup(busy.kill)
        run(*arguments, "--to", f"{folder}/patient/")
        self.assertEqual(self.answers("patient"), list(range(64)))

    def test_rows_that_kill_the_process_go_to_quarantine_and_all_others_are_scored(self):
        first.run("model", "push", "crashing", MODELS / "digits-crashing.onnx", "--label", "v1")
        first.wait_until_ready("crashing", "v1")
        table = images(600)
        pixels = np.stack(table["pixels"].to_numpy(zero_copy_only=False)).copy()
        pixels[[17, 399]] = 16
        values = pyarrow.FixedSizeListArray.from_arrays(pyarrow.array(pixels.reshape(-1)), 64)
        (folder / "light").mkdir()
        pyarrow.parquet.write_table(table.set_column(1, "pixels", values), folder / "light/a.parquet")
        (folder / "capture.yaml").write_text("{apiVersion: starling/v1, kind: Capture, metadata: {name: crashing}, spec: {}}")
        first.run("apply", "-f", folder / "capture.yaml")
        said = run("crashing", "--from", folder / "light", "--to", f"{folder}/dark/", "--capture", "--max-errors", 2)
        self.assertIn("done, 598 rows", said)
        logged = "SELECT count(*), count(DISTINCT kept.id), count(DISTINCT decision) FROM crashing"
        self.assertEqual(second.run("query", logged, "-o", "csv").split()[-1], "598,598,598")
        self.assertEqual(self.answers("dark"), [row for row in range(600) if row not in (17, 399)])
        quarantined = [json.loads(line) for file in (folder / "dark/_bad_rows").iterdir() for line in file.read_text().splitlines()]
        self.assertEqual(sorted(bad["row"] for bad in quarantined), [18, 400])
        self.assertIn("the process that scored it died", quarantined[0]["reason"])
        # The version goes on answering.
        answer = first.infer("crashing", {"inputs": [{"name": "pixels", "datatype": "FP32", "shape": [1, 64], "data": [0.0] * 64}]})
        self.assertEqual(answer[0], 200, answer)

    def test_mistakes_are_named_soon_and_a_run_can_be_taken_up_again(self):
        declare("lost", model="digits", **{"from": f"{folder}/missing/*.csv"}, to=f"{folder}/lost/", keep=["id"])
        refused = try_to(first, "job", "run", "lost", "--wait")
        self.assertIn("no file matches", refused)
        self.assertIn("jobFailed", first.run("status"))
        self.assertIn("job lost", first.run("status"))
        (folder / "missing").mkdir()
        lines = images(50).to_pandas().assign(**{f"p{i}": 1.0 for i in range(64)}).drop(columns="pixels")
        lines.to_csv(folder / "missing/a.csv", index=False)
        self.assertIn("done, 50 rows", first.run("job", "resume", "lost", "--wait"))
        self.assertEqual(self.answers("lost"), list(range(50)))
        self.assertNotIn("job lost", first.run("status"))

        outside = declare("outside", model="digits", **{"from": "/etc/*.conf"}, to=f"{folder}/outside/")
        self.assertIn("outside", outside)
        first.run("job", "run", "outside")
        eventually("it is said why it waits", lambda: "job_places" in first.run("get", "jobs"))
        first.run("job", "cancel", "outside")
        eventually("it is cancelled", lambda: "cancelled" in first.run("get", "jobs"))
        (folder / "link").symlink_to("/etc")
        declare("linked", model="digits", **{"from": f"{folder}/link/*.conf"}, to=f"{folder}/outside/")
        self.assertIn("outside the locations that jobs may use here", try_to(first, "job", "run", "linked", "--wait"))

    def test_a_version_that_is_deleted_under_a_run_ends_it_and_so_does_a_full_disk(self):
        pyarrow.parquet.write_table(images(3_000), folder / "long.parquet", row_group_size=500)
        first.run("model", "push", "brief", MODELS / "digits-v2.onnx", "--label", "v1")
        first.wait_until_ready("brief", "v1")
        declare("brief", model="brief", **{"from": f"{folder}/long.parquet"}, to=f"{folder}/brief/", keep=["id"])
        first.run("job", "run", "brief")
        eventually("it is planned", lambda: any(one["about"].startswith("part") for one in details("brief")))
        first.run("model", "delete", "brief")
        eventually("it has failed", lambda: "failed" in first.run("get", "jobs", "brief"))
        self.assertIn("version v1 of model 'brief' was deleted", first.run("get", "jobs", "brief"))
        self.assertFalse((folder / "brief/_SUCCESS").exists())

        if os.geteuid() == 0:
            small = folder / "small"
            small.mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=16k", "tmpfs", small], check=True)
            # Whoever has just written there may still be leaving.
            self.addCleanup(subprocess.run, ["umount", "--lazy", small], check=True)
            declare("full", model="digits", **{"from": f"{folder}/long.parquet"}, to=f"{small}/", keep=["id"])
            first.run("job", "run", "full")
            eventually("it says why", lambda: "No space left" in json.dumps(details("full")))
            subprocess.run(["mount", "-o", "remount,size=16m", small], check=True)
            eventually("it goes on by itself", lambda: " done " in first.run("get", "jobs", "full"))
            self.assertEqual(self.answers("small"), list(range(3_000)))


if __name__ == "__main__":
    unittest.main()
