"""PostgreSQL tables are read and written whatever their types, with the current driver and an older one."""

import contextlib
import sqlite3
from datetime import date, timedelta
from decimal import Decimal

import duckdb
import onnx_file
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from postgresql_sweep import DatabaseTest, Sweep
from stores import driver

from node import ROOT

pytestmark = pytest.mark.long


class CurrentDriver(Sweep, DatabaseTest):
    pass


class OlderDriver(Sweep, DatabaseTest):
    driver = ROOT / ".cache/old-adbc/adbc_driver_postgresql/libadbc_driver_postgresql.so"
    # It reports this system type as text, and returns a NUL byte for an empty value.
    left_out = ("char",)

    def test_a_statement_that_cannot_be_nested_is_read_with_warnings(self):
        self.postgres.psql("CREATE TABLE queue AS SELECT 1.5::real AS a, '192.0.2.1'::inet AS host, 1::money AS fee")
        query = "WITH taken AS (DELETE FROM queue RETURNING *) SELECT * FROM taken"
        messages = self.score("db://pg", "queue.parquet", "--query", query)
        self.assertIn("raw bytes in column 'host'", messages)
        self.assertIn("version 1.13 of the driver", messages)
        self.assertEqual(pq.read_table(self.folder / "queue.parquet").num_rows, 1)


class Cases(DatabaseTest):
    def test_a_kept_matrix_fails_the_run_and_one_that_feeds_the_model_does_not(self):
        self.postgres.psql("CREATE TABLE matrices AS SELECT 1 AS id, ARRAY[[1, 2], [3, 4]]::real[] AS x")
        (self.folder / "matrix.onnx").write_bytes(onnx_file.identity([("x", "y", "FP32", [-1, 4])]))
        messages = self.score("db://pg/matrices", "all.parquet", model="matrix.onnx", code=2)
        self.assertRegex(messages, "dimensions of column 'x'.*::text .*`keep`")
        query = ("--query", "SELECT x, x::text AS kept FROM matrices", "--keep", "kept")
        self.score("db://pg", "text.parquet", *query, model="matrix.onnx")
        self.assertEqual(pq.read_table(self.folder / "text.parquet")["kept"].to_pylist(), ["{{1,2},{3,4}}"])
        self.assertNotIn("warning", self.score("db://pg/matrices", "id.parquet", "--keep", "id", model="matrix.onnx"))

    def test_numbers_keep_their_digits_and_a_statement_runs_once(self):
        exact, huge = "12345678901234567.89", "1" + "0" * 40 + ".5"
        self.postgres.psql(f"""CREATE TABLE ledger (a numeric, exact numeric, huge numeric);
            INSERT INTO ledger VALUES (0.1, 1, 1), (2, {exact}, {huge})""")
        query = "WITH taken AS (DELETE FROM ledger RETURNING *) SELECT * FROM taken ORDER BY a"
        self.assertNotIn("warning", self.score("db://pg", "ledger.parquet", "--query", query))
        found = pq.read_table(self.folder / "ledger.parquet").drop_columns("score").to_pydict()
        self.assertEqual(found, {"a": [0.1, 2], "exact": [1, Decimal(exact)], "huge": ["1", huge]})

    def test_an_average_fills_a_float_column_once_it_is_cast(self):
        self.postgres.psql("CREATE TABLE means (mean float8, score real)")
        query = "SELECT 1::real AS a, avg(x){} AS mean FROM (VALUES (0), (0), (1)) AS t (x)"
        command = ("db://pg", "db://pg/means", "--keep", "mean", "--write", "append", "--query")
        self.assertIn("to float8 in the query", self.score(*command, query.format(""), code=2))
        self.score(*command, query.format("::float8"))
        self.assertEqual(self.postgres.ask("SELECT mean FROM means"), [(1 / 3,)])

    def test_repeated_names_are_numbered(self):
        self.score("db://pg", "twice.csv", "--query", "SELECT 1 AS id, 2 AS id, 0.5::real AS a")
        self.assertEqual((self.folder / "twice.csv").read_text(), "id,id_2,a,score\n1,2,0.5,0.5\n")

    def test_a_column_in_its_text_form_feeds_no_input_that_does_not_name_it(self):
        self.postgres.psql("CREATE TABLE visits AS SELECT 'hello' AS note, '192.0.2.1'::inet AS host")
        (self.folder / "text.onnx").write_bytes(onnx_file.identity([("x", "y", "BYTES", [-1])]))
        self.score("db://pg/visits", "db://pg/echoed", model="text.onnx")
        self.assertEqual(self.postgres.psql("SELECT host, y FROM echoed"), "192.0.2.1|hello\n")

        self.postgres.psql("CREATE TABLE earlier (host bytea, y text)")
        messages = self.score("db://pg/visits", "db://pg/earlier", "--keep", "host", model="text.onnx")
        self.assertIn("has bytes for column 'host'", messages)
        self.assertEqual(self.postgres.ask("SELECT host FROM earlier"), [(b"192.0.2.1",)])

    def test_cells_of_a_csv_file_and_outputs_get_the_types_of_the_table(self):
        outputs = [("word", "label", "BYTES", [-1]), ("x", "vector", "FP32", [-1, 2])]
        (self.folder / "two.onnx").write_bytes(onnx_file.identity(outputs))
        (self.folder / "cells.csv").write_text("word,x1,x2,bits,wait,host\npro,0.1,NaN,001,1 day,192.0.2.1\n")
        self.postgres.psql("""CREATE TYPE tier AS ENUM ('free', 'pro');
            CREATE TABLE typed (bits bit(3), wait interval, host inet, label tier, vector real[])""")
        flags = ("--map", "x1,x2=x", "--keep", "bits,wait,host", "--write", "append")
        self.score("cells.csv", "db://pg/typed", *flags, model="two.onnx")
        expected = "001|1 day|192.0.2.1|pro|{0.1,NaN}\n"
        self.assertEqual(self.postgres.psql("TABLE typed"), expected)

        (self.folder / "cells.csv").write_text("word,x1,x2,bits,wait,host\ngold,0.1,1,001,1 day,192.0.2.1\n")
        self.assertIn(
            "gold", self.score("cells.csv", "db://pg/typed", *flags[:-1], "replace", model="two.onnx", code=1)
        )
        self.assertEqual(self.postgres.psql("TABLE typed"), expected)

    def test_overlong_text_fails_and_is_never_truncated(self):
        self.postgres.psql("CREATE DOMAIN code AS varchar(3); CREATE DOMAIN flags AS bit(3)")
        pq.write_table(pa.table({"a": [1.0], "one": ["1010"], "many": [["1010"]]}), self.folder / "long.parquet")
        for index, kind in enumerate(["varchar(3)", "char(3)", "bit(3)", "code", "flags"]):
            self.postgres.psql(f"CREATE TABLE short{index} (one {kind}, many {kind}[], score real)")
            for column in ("one", "many"):
                messages = self.score("long.parquet", f"db://pg/short{index}", "--keep", column, code=1)
                self.assertRegex(messages, "too long|does not match type")

    def test_a_struct_fills_a_composite_by_name_and_an_unknown_field_fails(self):
        self.postgres.psql(
            "CREATE TYPE place AS (zip int, city text, extra jsonb); CREATE TABLE places (p place, score real)"
        )
        for place, code in [({"extra": {"k": [1]}, "city": 'a"b'}, 0), ({"town": "x"}, 1)]:
            pq.write_table(pa.table({"a": [1.0], "p": [place]}), self.folder / "places.parquet")
            messages = self.score("places.parquet", "db://pg/places", "--keep", "p", "--write", "append", code=code)
        self.assertIn("has no field 'town'", messages)
        self.assertEqual(self.postgres.psql("SELECT (p).* FROM places"), '|a"b|{"k": [1]}\n')

    def test_uuids_of_a_parquet_file_without_an_arrow_schema_stay_uuids(self):
        key = "0b9c4f1e-52aa-4c07-9d31-6e8f20a7b3c5"
        duckdb.sql(f"SELECT 1.0::float AS a, '{key}'::uuid AS id").write_parquet(str(self.folder / "keys.parquet"))
        self.postgres.psql("CREATE TABLE keys_uuid (id uuid, score real); CREATE TABLE keys_text (id text, score real)")
        for table in ("keys_new", "keys_text", "keys_uuid"):
            with self.subTest(table):
                self.score("keys.parquet", f"db://pg/{table}", "--keep", "id")
                self.assertEqual(self.postgres.psql(f"SELECT id FROM {table}"), f"{key}\n")

    def test_wide_dates_numeric_categories_and_durations_are_written(self):
        day = date(2026, 3, 1)
        columns = {"day": pa.array([day], pa.date64()), "tier": pa.array([3]).dictionary_encode()}
        pq.write_table(pa.table({"a": [1.0], "wait": [timedelta(seconds=90)], **columns}), self.folder / "rare.parquet")

        with self.subTest("Parquet"):
            self.score("rare.parquet", "dates.parquet")
            self.assertEqual(duckdb.sql(f"SELECT day FROM '{self.folder}/dates.parquet'").fetchall(), [(day,)])

        with self.subTest("PostgreSQL"):
            self.score("rare.parquet", "db://pg/rare")
            self.assertEqual(self.postgres.psql("SELECT day, tier, wait FROM rare"), "2026-03-01|3|00:01:30\n")

        with self.subTest("SQLite"):
            (self.folder / "lite.toml").write_text(f'driver = "{driver("sqlite")}"\nuri = "{self.folder}/lite.db"\n')
            self.score("rare.parquet", "db://pg/rare", described=self.folder / "lite.toml")
            with contextlib.closing(sqlite3.connect(self.folder / "lite.db")) as lite:
                rows = lite.execute("SELECT day, tier, wait FROM rare").fetchall()
            self.assertEqual(rows, [("2026-03-01", 3, "PT90S")])
