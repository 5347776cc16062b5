"""`starling run` and jobs write embeddings into a real PostgreSQL with pgvector. PGVECTOR names its installation."""

import json
import math
import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import onnx_file
import pyarrow
import pyarrow.parquet
from manual import PageTest
from postgresql_sweep import DatabaseTest, Sweep
from stores import Postgres, driver

from node import Node

VECTORS = [[1.0, 0.0, 0.5], [0.0, 1.0, 0.1], [0.25, 0.25, -1e-7]]


def setUpModule():
    global folder, postgres, node
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-pgvector-")))
    postgres = Postgres(Path(os.environ["PGVECTOR"]))
    unittest.addModuleCleanup(postgres.stop)
    postgres.ask("CREATE EXTENSION vector")
    databases = {"shop": postgres.describe(folder / "shop.toml")}
    for name in ("bare", "hosted"):
        postgres.psql(f"CREATE DATABASE {name}")
        databases[name] = folder / f"{name}.toml"
        databases[name].write_text(databases["shop"].read_text().replace("///postgres", f"///{name}"))
    databases["lite"] = folder / "lite.toml"
    databases["lite"].write_text(f'driver = "{driver("sqlite")}"\nuri = "file:{folder}/lite.db"\n')
    named = ",".join(f"{name}={file}" for name, file in databases.items())
    unittest.enterModuleContext(mock.patch.dict(os.environ, STARLING_DATABASES=named))
    node = Node("--job-places", folder)
    unittest.addModuleCleanup(node.stop)
    (folder / "model.onnx").write_bytes(onnx_file.identity([("x", "embedding", "FP32", [-1, 3])]))
    node.serve("embed", "v1", folder / "model.onnx")


def run(to, *flags, vectors=VECTORS, model=None):
    rows = {"id": range(len(vectors)), "x": pyarrow.array(vectors, pyarrow.list_(pyarrow.float32()))}
    pyarrow.parquet.write_table(pyarrow.table(rows), folder / "rows.parquet")
    model = model or folder / "model.onnx"
    return node.run("run", model, "--from", folder / "rows.parquet", "--keep", "id", "--to", to, *flags)


def column_type(table):
    query = "SELECT format_type(atttypid, atttypmod) FROM pg_attribute WHERE attname = 'embedding'"
    return postgres.ask(f"{query} AND attrelid = '{table}'::regclass")[0][0]


def stored(table):
    return [json.loads(text) for (text,) in postgres.ask(f"SELECT embedding::text FROM {table} ORDER BY id")]


class ExtensionTypes(Sweep, DatabaseTest):
    extensions = ("citext", "hstore", "ltree", "vector")

    @classmethod
    def setUpClass(cls):
        cls.installation = Path(os.environ["PGVECTOR"])
        super().setUpClass()


class Writing(unittest.TestCase):
    def assert_refused(self, expected, to, *flags, **options):
        with self.assertRaisesRegex(AssertionError, expected):
            run(to, *flags, **options)

    def test_a_new_table_gets_the_type_that_the_address_names(self):
        run("db://shop/fresh?vector=embedding")
        self.assertEqual((column_type("fresh"), stored("fresh")), ("vector(3)", VECTORS))
        self.assertEqual(postgres.ask("SELECT id FROM fresh ORDER BY embedding <=> '[0, 2, 0]' LIMIT 1"), [(1,)])
        run("db://shop/halves?halfvec=embedding")
        self.assertEqual((column_type("halves"), stored("halves")[0]), ("halfvec(3)", VECTORS[0]))
        run("db://shop/plain")
        self.assertEqual((column_type("plain"), stored("plain")), ("text", VECTORS))

    def test_an_existing_table_needs_no_option_and_keeps_its_index(self):
        postgres.ask("CREATE SCHEMA search")
        for table, kind in (("search.sized", "vector(3)"), ("unsized", "vector"), ("half", "halfvec(3)")):
            postgres.ask(f"CREATE TABLE {table} (id bigint, embedding {kind}, added timestamptz DEFAULT now())")
            run(f"db://shop/{table}", "--write", "append", vectors=VECTORS[:1])
            self.assertEqual(stored(table), VECTORS[:1])
        postgres.ask("CREATE INDEX nearest ON search.sized USING hnsw (embedding vector_l2_ops)")
        run("db://shop/search.sized?vector=embedding", "--write", "replace")
        self.assertEqual(stored("search.sized"), VECTORS)
        self.assertEqual(postgres.ask("SELECT count(*) FROM pg_indexes WHERE indexname = 'nearest'"), [(1,)])

    def test_stored_vectors_can_be_read_as_an_input(self):
        run("db://shop/source?vector=embedding")
        query = "SELECT id, embedding::real[] AS x FROM source"
        to = "db://shop/copied?vector=embedding"
        node.run("run", folder / "model.onnx", "--from", "db://shop", "--query", query, "--keep", "id", "--to", to)
        self.assertEqual(stored("copied"), VECTORS)

    def test_an_extension_outside_the_search_path_is_found(self):
        postgres.psql("CREATE SCHEMA extensions; CREATE EXTENSION vector SCHEMA extensions", "hosted")
        run("db://hosted/docs?vector=embedding")
        run("db://hosted/docs", "--write", "append")
        counted = postgres.psql("SELECT pg_typeof(embedding), count(*) FROM docs GROUP BY 1", "hosted")
        self.assertEqual(counted, "extensions.vector|6\n")

    def test_vectors_that_do_not_fit_fail_the_run_and_change_nothing(self):
        postgres.ask("CREATE TABLE wide AS SELECT 7 AS id, '[1,2,3,4]'::vector(4) AS embedding")
        self.assert_refused(r"is vector\(4\), but the model's vectors have 3", "db://shop/wide", "--write", "replace")
        self.assertEqual(stored("wide"), [[1, 2, 3, 4]])
        for kind, number, expected in (("vector", math.nan, "NaN"), ("halfvec", 1e6, "a number that is too large")):
            vectors = [*VECTORS, [0.0, number, 0.0]]
            self.assert_refused(f"{expected} in the row with id = 3", f"db://shop/no?{kind}=embedding", vectors=vectors)
        left = postgres.ask("SELECT tablename FROM pg_tables WHERE tablename = 'no' OR tablename LIKE 'sl%'")
        self.assertEqual(left, [])

    def test_wrong_destinations_say_what_to_do(self):
        self.assert_refused("CREATE EXTENSION vector", "db://bare/docs?vector=embedding")
        self.assert_refused("needs PostgreSQL with pgvector", "db://lite/docs?vector=embedding")
        self.assert_refused("the output has no column 'vec'; it has id, embedding", "db://shop/docs?vector=vec")
        self.assert_refused("a vector needs one list of numbers per row", "db://shop/docs?vector=id")
        self.assert_refused("options are", "db://shop/docs?vectors=embedding")
        postgres.ask("CREATE TABLE texts (id bigint, embedding text)")
        to = "db://shop/texts?vector=embedding"
        self.assert_refused("has no column 'embedding' of type vector", to, "--write", "append")

    def test_a_job_creates_the_table_and_then_adds_to_it(self):
        for runs in (1, 2):
            run("db://shop/by_job?vector=embedding", "--on-cluster", "--write", "append", model="embed")
            self.assertEqual((column_type("by_job"), stored("by_job")[::runs]), ("vector(3)", VECTORS))
        postgres.ask("CREATE TABLE narrow (id bigint, embedding vector(2))")
        flags = ["--on-cluster", "--write", "append", "--name", "narrow"]
        self.assert_refused(
            r"is vector\(2\), but the model's vectors have 3", "db://shop/narrow", *flags, model="embed"
        )


class Guide(PageTest):
    def test_it_goes_from_a_table_of_texts_to_the_nearest_one(self):
        postgres.psql("CREATE DATABASE guide")
        variables = {"PGHOST": postgres.host, "PGUSER": "starling", "PGDATABASE": "guide"}
        variables["PATH"] = f"{os.environ['PATH']}{os.pathsep}{os.environ['PGVECTOR']}/bin"
        with mock.patch.dict(os.environ, variables):
            self.follow("docs/guides/deploy/pgvector.md")


if __name__ == "__main__":
    unittest.main()
