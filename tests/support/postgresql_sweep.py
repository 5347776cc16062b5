"""Copies a table with a column of every type that a PostgreSQL server has. The server decides what is equal."""

import os
import subprocess
import tempfile
import unittest
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
from stores import Postgres, driver
from sum_model import sum_of

from node import BINARY, HANG_SECONDS

OWN_TYPES = """
CREATE TYPE mood AS ENUM ('NULL', 'say "hi"', 'größe');
CREATE DOMAIN fee AS money;
CREATE DOMAIN small_fee AS fee;
CREATE DOMAIN address AS inet;
CREATE DOMAIN own_id AS uuid;
CREATE DOMAIN numbers AS int[];
CREATE TYPE pair AS (n float8, s text);
CREATE TYPE stamped AS (id uuid, at timestamptz, data bytea, tags text[]);
CREATE TYPE priced AS (amount money, wait interval);
CREATE TYPE nest AS (inner_pair pair);
CREATE TYPE cost AS (amount small_fee);
CREATE TYPE span AS RANGE (subtype = float8)
"""
UUID = "0a1b2c3d-4e5f-6071-8293-a4b5c6d7e8f9"
LITERALS = [
    *(
        "",
        "NULL",
        "NaN",
        'say "hi"',
        "it's",
        "back\\slash",
        "a,b",
        "{a}",
        "größe",
        " 1",
        "0",
        "-1.5",
        "19.99",
        "101",
        "t",
    ),
    *("infinity", "-infinity", "2026-12-26 03:04:05.678+02", "03:04:05+02", "1 mon 2 days", UUID, "\\x00ff5c"),
    *("192.0.2.1", "2001:db8::/32", "08:00:2b:01:02:03", "0/16B3748", "10:20:10,14", "starling=r/starling"),
    *('{"a": [1, "\\""]}', "<a>b</a>", "$.a", "a => b", "Top.Science", "{1,2}", "1 2", "[1,2]", "{[1,2)}", "empty"),
    *("[2026-01-01,2026-02-01)", "{[2026-01-01,2026-02-01)}", "(1,2)", "((0,0),(1,1))", "{1,2,3}", "<(1,2),3>"),
    *("((0,0),(1,1),(1,0))", '(NaN,"a,""b""")', "(,)", "(19.99)", "(19.99,1 day)", "{1:1.5}/3"),
    '("(1,a)")',
    f'({UUID},infinity,"\\\\x00ff","{{a,NULL}}")',
    f'({UUID},"2026-12-26 03:04:05+02",,)',
    *("pg_class", "pg_catalog", "starling", "integer", "now", "now()", "||/", "+(integer,integer)", "simple", '"C"'),
]
# Their input functions refuse all text.
WITHOUT_VALUES = {
    *("pg_node_tree", "pg_ndistinct", "pg_dependencies", "pg_mcv_list", "gtsvector"),
    *("pg_brin_bloom_summary", "pg_brin_minmax_multi_summary", "ghstore", "ltree_gist"),
    "xml",  # The server is built without libxml.
}
# A system type, whose text is not the literal of an array.
NOT_WRITTEN = {"int2vector"}


def quoted(text):
    return "'" + text.replace("'", "''") + "'"


class DatabaseTest(unittest.TestCase):
    """Has a server of its own, and a model that needs the column `a`."""

    installation = None
    driver = driver("postgresql")

    @classmethod
    def setUpClass(cls):
        cls.folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="starling-postgresql-")))
        cls.postgres = Postgres(cls.installation)
        cls.addClassCleanup(cls.postgres.stop)
        (cls.folder / "sum.onnx").write_bytes(sum_of("a"))
        cls.described = cls.describe("starling")

    @classmethod
    def describe(cls, user):
        uri = cls.postgres.uri.replace("user=starling", f"user={user}")
        (cls.folder / f"{user}.toml").write_text(f'driver = "{cls.driver}"\nuri = "{uri}"\n')
        return cls.folder / f"{user}.toml"

    def score(self, source, to, *flags, model="sum.onnx", described=None, code=0):
        """Returns the messages of `starling run`."""
        environment = os.environ | {"STARLING_DATABASES": f"pg={described or self.described}"}
        command = [BINARY, "run", model, "--from", source, "--to", to, *flags]
        done = subprocess.run(
            command, cwd=self.folder, env=environment, capture_output=True, text=True, timeout=HANG_SECONDS, check=False
        )
        self.assertEqual(done.returncode != 0, code != 0, done.stderr)
        self.assertEqual(self.postgres.psql("SELECT tablename FROM pg_tables WHERE tablename LIKE 'sl\\_%'"), "")
        return " ".join(done.stderr.split())


class Sweep:
    """For a subclass of `DatabaseTest`."""

    extensions = ()
    left_out = ()

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        psql = cls.postgres.psql
        psql(";".join([OWN_TYPES, *(f"CREATE EXTENSION {name}" for name in cls.extensions)]))
        # Some input functions raise errors even here. Without EXECUTE, the first call's type would be cached.
        psql("""CREATE FUNCTION is_valid(value text, type text, OUT valid bool) LANGUAGE plpgsql AS $$ BEGIN
            EXECUTE format('SELECT pg_input_is_valid(%L, %L)', value, type) INTO valid;
            EXECUTE format('SELECT %L::text::%s', value, type);
            EXCEPTION WHEN OTHERS THEN valid = false; END $$""")
        types = cls.postgres.ask(f"""
            SELECT typname::text, format_type(t.oid, -1), typarray <> 0, ARRAY(SELECT value
                FROM unnest(ARRAY[{", ".join(map(quoted, LITERALS))}]) AS value WHERE is_valid(value, format_type(t.oid, -1)))
            FROM pg_type t WHERE typname NOT LIKE '\\_%' AND (typtype IN ('b', 'r', 'm') OR typnamespace = 'public'::regnamespace)""")
        cls.without_values = {name for name, _, _, values in types if not values}

        cls.types, selected = {}, ["id", "1.5::real AS a"]
        for name, sql_type, has_array, values in (it for it in types if it[3] and it[0] not in cls.left_out):
            # The row after the last value is null.
            value = f"(ARRAY[{', '.join(map(quoted, values))}])[id]::{sql_type}"
            selected.append(f'{value} AS "c_{name}"')
            cls.types[f"c_{name}"] = sql_type
            if has_array and name not in ("int2vector", "oidvector"):
                three = f"ARRAY[{value}, NULL::{sql_type}, {value}]"
                selected.append(f"""CASE id WHEN 0 THEN NULL WHEN 99 THEN '{{}}' ELSE {three} END AS "a_{name}\"""")
                cls.types[f"a_{name}"] = f"{sql_type}[]"
        ids = f"SELECT generate_series(0, {len(LITERALS)}) AS id UNION ALL SELECT 99"
        psql(f"CREATE TABLE wide AS SELECT {', '.join(selected)} FROM ({ids}) AS ids")

    def differences(self, table, columns):
        """`columns` has the SQL for each column's value in the table."""
        found = {}
        for name, value in columns.items():
            pair = f'wide."{name}"::text', f"({value})::text"
            query = f"SELECT {pair[0]}, {pair[1]} FROM wide JOIN {table} t USING (id) WHERE {pair[0]} IS DISTINCT FROM {pair[1]}"
            found |= {name: rows} if (rows := self.postgres.psql(query)) else {}
        self.assertEqual(self.postgres.psql(f"SELECT count(*) FROM {table}"), f"{len(LITERALS) + 2}\n")
        return found

    def test_every_type_has_values(self):
        self.assertLessEqual(self.without_values, WITHOUT_VALUES)
        self.assertGreater(len(self.types), 160)

    def test_every_type_reaches_files_and_new_tables_and_its_text_casts_back(self):
        self.assertNotIn("warning", self.score("db://pg/wide", "wide.parquet"))
        self.score("db://pg", "ids.parquet", "--query", "SELECT * FROM wide ORDER BY id DESC;", "--keep", "id")
        self.assertEqual(pq.read_table(self.folder / "ids.parquet")["id"][0].as_py(), 99)
        self.assertNotIn("warning", self.score("db://pg", "db://pg/fresh", "--query", "SELECT * FROM wide"))

        schema = pq.read_schema(self.folder / "wide.parquet")
        binary = [it.name for it in schema if "binary" in str(it.type)]
        self.assertLessEqual(set(binary), {"c_bytea", "a_bytea", "c_stamped", "a_stamped"})
        texts = [name for name in self.types if schema.field(name).type in (pa.string(), pa.string_view())]
        self.assertLessEqual({"c_inet", "c_interval", "c_int4range", "c_priced", "c_uuid"}, set(texts))
        self.assertLessEqual({f"c_{name}" for name in self.extensions}, set(texts))
        self.assertEqual(self.differences("fresh", {name: f't."{name}"::{self.types[name]}' for name in texts}), {})
        kinds = "SELECT pg_typeof(c_own_id), c_small_fee, a_small_fee, c_inet FROM fresh WHERE c_small_fee = 19.99"
        self.assertRegex(self.postgres.psql(kinds), r"^uuid\|19.99\|\[19.99,null,19.99\]\|")

    def test_every_type_is_appended_to_a_table_that_has_it(self):
        names = [name for name in self.types if name[2:] not in NOT_WRITTEN]
        keep = ("--keep", ",".join(["id", *names]))
        self.score("db://pg/wide", "kept.parquet", *keep)
        for table, source in {"direct": "db://pg/wide", "through_file": "kept.parquet"}.items():
            self.postgres.psql(f"CREATE TABLE {table} (LIKE wide, score real)")
            flags = keep if table == "direct" else (*keep, "--map", "score=a")
            self.assertNotIn("warning", self.score(source, f"db://pg/{table}", "--write", "append", *flags))
            # NUMERIC travels as a float, so 1 comes back as 1.0.
            values = {name: f't."{name}"' for name in names} | {"c_numeric": "trim_scale(t.c_numeric)"}
            self.assertEqual(self.differences(table, values), {}, table)

    def test_infinite_times_are_ordered_as_the_server_orders_them(self):
        for column, bound in {"c_timestamptz": "2030-01-01T00:00:00Z", "c_date": "2030-01-01"}.items():
            condition = f"{column} > '{bound}'"
            self.score("db://pg/wide", f"{column}.parquet", "--keep", "id", "--where", condition)
            expected = self.postgres.ask(f"SELECT id FROM wide WHERE {condition}")
            self.assertEqual(
                [(it,) for it in pq.read_table(self.folder / f"{column}.parquet")["id"].to_pylist()], expected
            )
            self.assertEqual(len(expected), 1)
