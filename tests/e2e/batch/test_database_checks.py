"""A PostgreSQL destination that cannot work is refused early, and a staging table is complete or absent."""

import os
import sys
from unittest import mock

import pytest
from postgresql_sweep import DatabaseTest

from node import Node, eventually

PAUSES = """
import os, time
sample = {"a": [0.0]}

def predict(rows):
    if max(rows["a"]) >= 99_000:
        with open("FOLDER/paused", "w") as paused:
            print(os.getppid(), file=paused)
        while os.path.exists("FOLDER/paused"):
            time.sleep(0.05)
    return {"score": list(rows["a"])}
"""
STAGED = "SELECT tablename FROM pg_tables WHERE tablename LIKE 'sl\\_%'"


class Destinations(DatabaseTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        (cls.folder / "rows.csv").write_text("id,a\n1,0.5\n")
        cls.postgres.psql("CREATE ROLE scorer LOGIN")
        cls.limited = cls.describe("scorer")
        environment = {"STARLING_PYTHON": sys.executable, "STARLING_PYTHON_ENV": "PYTHONPATH"}
        cls.enterClassContext(mock.patch.dict(os.environ, environment))
        cls.node = Node("--job-places", cls.folder, "--databases", f"pg={cls.limited}")
        cls.addClassCleanup(cls.node.stop)
        cls.node.serve("sum", "v1", cls.folder / "sum.onnx")
        eventually("jobs can be declared", lambda: cls.node.attempt("get", "teams").returncode == 0)

    def schema(self, name, table, rights="ALL", on_schema="USAGE, CREATE"):
        self.postgres.psql(f"""CREATE SCHEMA {name}; SET search_path = {name}; CREATE TABLE scores ({table});
            GRANT {on_schema} ON SCHEMA {name} TO scorer; GRANT {rights} ON scores TO scorer""")
        return f"db://pg/{name}.scores"

    def by_command_and_job(self, to, write, code, source="rows.csv"):
        """Returns the messages of both."""
        printed = self.score(source, to, "--keep", "id", "--write", write, described=self.limited, code=code)
        spec = {"model": "sum", "from": self.folder / source, "to": to, "keep": ["id"], "write": write}
        self.node.apply("Job", "check", spec)
        done = self.node.attempt("job", "run", "check", "--wait")
        self.assertEqual((done.returncode, self.postgres.psql(STAGED)), (code, ""), done.stderr)
        return printed, " ".join(done.stderr.split())

    def test_a_missing_right_is_refused_before_the_source_is_read(self):
        (self.folder / "broken.parquet").write_text("not Parquet")
        columns = "id int, score real"
        for to, write in [
            (self.schema("no_usage", columns, on_schema="CREATE"), "append"),
            (self.schema("no_create", columns, on_schema="USAGE"), "append"),
            (self.schema("no_insert", columns, "SELECT, DELETE"), "append"),
            (self.schema("no_delete", columns, "SELECT, INSERT"), "replace"),
            (self.schema("no_select", columns, "INSERT, DELETE") + "/id=1", "replace"),
        ]:
            for message in self.by_command_and_job(to, write, 1, source="broken.parquet"):
                self.assertIn("the role needs USAGE and CREATE on the schema", message, to)

    @pytest.mark.long
    def test_columns_that_cannot_fit_are_refused_with_the_first_batch(self):
        for name, columns, printed, stored in [
            ("generated", "id int, score real GENERATED ALWAYS AS (1) STORED", '"score"', "the table generates"),
            ("wrong_type", "id int, score interval", '"score" is of type interval', "has another type"),
            ("unfilled", "id int, score real, owner text NOT NULL", "'owner' is NOT NULL", "'owner' is NOT NULL"),
        ]:
            messages = self.by_command_and_job(self.schema(name, columns), "append", 1)
            self.assertIn(printed, messages[0])
            self.assertIn(stored, messages[1])
        (self.folder / "empty.csv").write_text("id,a\n")
        self.by_command_and_job("db://pg/unfilled.scores", "append", 0, source="empty.csv")

    @pytest.mark.long
    def test_what_the_server_fills_in_is_not_refused(self):
        self.postgres.psql("CREATE DOMAIN region AS text DEFAULT 'eu'")
        filled = "n int GENERATED ALWAYS AS IDENTITY, r public.region NOT NULL, at date NOT NULL DEFAULT now(), day text NOT NULL"
        self.by_command_and_job(
            self.schema("filled", f"id int, score real, {filled}", "INSERT") + "/day=a", "append", 0
        )
        triggered = self.schema("triggered", "id int, score real, owner text NOT NULL")
        self.postgres.psql("""SET search_path = triggered;
            CREATE FUNCTION fill() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.owner = ''me''; RETURN NEW; END';
            CREATE TRIGGER fill BEFORE INSERT ON scores FOR EACH ROW EXECUTE FUNCTION fill();
            CREATE VIEW shown AS SELECT id, score FROM scores; GRANT ALL ON shown TO scorer""")
        self.by_command_and_job(triggered, "append", 0)
        self.by_command_and_job("db://pg/triggered.shown", "append", 0)
        counts = "SELECT (SELECT count(*) FROM filled.scores), (SELECT count(owner) FROM triggered.scores)"
        self.assertEqual(self.postgres.psql(counts), "2|4\n")

    @pytest.mark.long
    def test_a_killed_writer_leaves_the_staged_rows_of_its_part_whole(self):
        (self.folder / "pauses").mkdir()
        (self.folder / "pauses/model.py").write_text(PAUSES.replace("FOLDER", str(self.folder)))
        self.node.serve("pauses", "v1", self.folder / "pauses", "--max-batch", "1024")
        to = self.schema("killed", "a float8, score float8")
        self.postgres.psql(
            "CREATE TABLE many AS SELECT generate_series(0, 99999)::float8 AS a; GRANT ALL ON many TO scorer"
        )
        self.node.apply("Job", "killed", {"model": "pauses", "from": "db://pg/many", "to": to, "write": "append"})
        paused = self.folder / "paused"

        def copying():
            writing = "SELECT query FROM pg_stat_activity WHERE query LIKE 'COPY%FROM STDIN%' AND state = 'active'"
            return paused.exists() and paused.read_text() and self.postgres.psql(writing)

        def kill_writer():
            worker = int(paused.read_text())
            os.kill(worker, 9)
            paused.unlink()

        self.node.run("job", "run", "killed")
        table = eventually("the part is being staged", copying).split()[1]
        self.assertEqual(self.postgres.psql(STAGED), "")
        kill_writer()
        # Another attempt has staged the part.
        self.postgres.psql(f"SET ROLE scorer; CREATE TABLE killed.{table} AS SELECT generate_series(1, 7) AS a")
        self.assertEqual(eventually("the next attempt replaces it", copying).split()[1], table)
        self.node.run("job", "cancel", "killed")
        self.assertEqual(self.postgres.psql(f"SELECT count(*) FROM killed.{table}"), "7\n")
        self.postgres.psql(f"DROP TABLE killed.{table}")

    @pytest.mark.long
    def test_a_run_that_fails_midway_leaves_no_table(self):
        lines = [f"{row},0.5" for row in range(60_000)] + ["60000,word"]
        (self.folder / "late.csv").write_text("\n".join(["id,a", *lines]))
        self.score("late.csv", "db://pg/late", code=1)
        self.assertEqual(self.postgres.psql("SELECT to_regclass('late')"), "\n")
