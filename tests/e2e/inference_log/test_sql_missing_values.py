"""SQL reads a logged NaN as NULL, as DuckDB does in the DataFrame that was sent. Replays still get the NaN."""

import io
import re
import unittest

import duckdb
import numpy as np
import onnx.parser
import onnx_file
import pandas as pd
import pytest

from node import Node, eventually

MODEL = """<ir_version: 8, opset_import: ["": 17]>
g (int64[N] n, float[N] a, double[N] b, float[N, 2] m) => (double[N] y, bool[N] gap) { y = Neg(b) gap = IsNaN(a) }"""
FIELDS = {"n": "inputs.n", "a": "inputs.a", "b": "inputs.b", "m1": "inputs.m[1]", "m2": "inputs.m[2]"}
FIELDS |= {"k": "kept.k", "y": "outputs.y"}
QUERIES = [
    "SELECT {n}, {a}, {b}, {m1}, {m2}, {k}, {y} FROM {t} ORDER BY 1",
    "SELECT count(*) FROM {t} WHERE {a} > 2",
    "SELECT count(*) FROM {t} WHERE {b} > 1e9 OR {m2} > 1e9 OR {k} > 1e9 OR {y} < -1e9",
    "SELECT count(*) FROM {t} WHERE {b} IS NULL",
    "SELECT count(*) FROM {t} WHERE {m1} IS NOT NULL AND {k} IS NULL",
    "SELECT count(*) FROM {t} WHERE {a} NOT IN (0.5, 1.5) AND {b} NOT BETWEEN 1 AND 2",
    "SELECT count(*) FROM {t} WHERE {a} = {b}",
    "SELECT count({a}), count({b}), count({m2}), count({k}), count({y}) FROM {t}",
    "SELECT avg({a}), sum({b}), median({k}), stddev({m1}), corr({a}, {y}) FROM {t}",
    "SELECT min({y}), max({a}), max({m2}) FROM {t}",
    "SELECT count(DISTINCT {a}) FROM {t}",
    "SELECT avg(coalesce({b}, 0)), sum({a} * {m1}), count(*) FILTER (WHERE {k} > 1) FROM {t}",
    "SELECT sum(CASE WHEN {a} > 1 THEN 1 ELSE 0 END), sum(CAST(2 * {b} AS INT)) FROM {t}",
    "SELECT {b} FROM {t} ORDER BY 1 DESC NULLS LAST LIMIT 3",
    "SELECT {n} FROM {t} ORDER BY {a} NULLS FIRST, {n} LIMIT 70",
    "SELECT DISTINCT {a} FROM {t} ORDER BY 1 NULLS FIRST",
    "SELECT DISTINCT ON ({a}) {a}, {n} FROM {t} ORDER BY {a} NULLS FIRST, {n}",
    "SELECT {a}, count(*), avg({b}) FROM {t} GROUP BY {a} ORDER BY {a} NULLS FIRST",
    "SELECT {a}, count(DISTINCT {b}) FROM {t} GROUP BY 1 HAVING {a} > 1 AND max({k}) < 9 ORDER BY 1",
    "SELECT {m2} > 1 AS high, count(*) FROM {t} GROUP BY high ORDER BY 1",
    "SELECT {a}, {b}, count(*) FROM {t} GROUP BY ROLLUP ({a}, {b}) ORDER BY 1, 2, 3",
    "SELECT {a}, grouping({a}), count({b}) FROM {t} GROUP BY CUBE ({a}) ORDER BY 1, 2",
    "SELECT {a}, {b}, count(*) FROM {t} GROUP BY GROUPING SETS (({a}), ({a}, {b})) ORDER BY 1, 2, 3",
    "SELECT {n}, avg({b}) OVER (ORDER BY {n} ROWS 3 PRECEDING) FROM {t} ORDER BY 1",
    "SELECT {n}, rank() OVER (PARTITION BY {a} ORDER BY {b} DESC NULLS LAST) FROM {t} ORDER BY 1",
    "SELECT count(*) FROM {t} WHERE {b} > (SELECT avg({b}) FROM {t})",
    "SELECT count(*) FROM {t} WHERE {b} IN (SELECT {k} FROM {t})",
    "SELECT count(*) FROM (SELECT {b} AS x FROM {t}) p WHERE EXISTS (SELECT 1 FROM {t} q WHERE q.{k} = p.x)",
    "WITH whole AS (SELECT * FROM {t}) SELECT avg({a}) FROM whole WHERE {b} > 1",
    "SELECT avg(a), count(b) FROM (SELECT {inputs} FROM {t})",
    "SELECT avg(x) FROM (SELECT {a} AS x FROM {t} UNION ALL SELECT {y} FROM {t})",
    "WITH t AS (SELECT {n} AS n FROM {t}) SELECT count(*) FROM t p JOIN t q ON p.n = q.n + 1",
    "SELECT rank() OVER (ORDER BY abs({b})) FROM {t} ORDER BY 1",
    "WITH t AS (SELECT {b} AS b FROM {t}) SELECT rank() OVER (ORDER BY abs(b)) FROM t ORDER BY 1",
    "SELECT count(*) FROM {t} p JOIN {t} q ON p.{b} = q.{k}",
    "SELECT count(q.{a}) FROM {t} p LEFT JOIN {t} q ON p.{n} = q.{n} AND q.{k} > p.{b}",
]


def setUpModule():
    global first, second, sent
    first = Node()
    unittest.addModuleCleanup(first.stop)
    second = Node("--join", first.peer)
    unittest.addModuleCleanup(second.stop)
    random = np.random.default_rng(1)
    sent = pd.DataFrame(random.integers(0, 8, (200, 5)) / 2, columns=["a", "b", "m1", "m2", "k"])
    sent = sent.mask(random.random(sent.shape) < 0.2)
    sent = sent.assign(n=sent.index, y=-sent.b)
    log("gaps")


def tensor(name, datatype, values):
    data = [None if pd.isna(value) else value for value in np.ravel(values).tolist()]
    return {"name": name, "datatype": datatype, "shape": np.shape(values), "data": data}


def log(model):
    """Each node logs half of the rows. Their tables differ in the type of `tag`, and only one has `extra`."""
    first.serve(model, "v1", onnx.parser.parse_model(MODEL).SerializeToString())
    second.apply("Model", model, {"capture": {}, "passThrough": ["k", "tag", "extra"]})
    eventually("both nodes serve", lambda: second.ask("GET", f"/v2/models/{model}/ready")[0] == 200)
    for node, rows, others in [
        (first, sent[:100], [tensor("tag", "INT64", [1] * 100), tensor("extra", "FP64", [0.5] * 100)]),
        (second, sent[100:], [tensor("tag", "BYTES", ["one"] * 100)]),
    ]:
        types = {"n": "INT64", "a": "FP32", "b": "FP64", "k": "FP64"}
        inputs = [tensor(name, datatype, rows[name]) for name, datatype in types.items()]
        status, answer = node.infer(model, {"inputs": [*inputs, tensor("m", "FP32", rows[["m1", "m2"]]), *others]})
        assert status == 200, answer


def query(sql, model="gaps"):
    """A NaN in the result stays a text, so that it differs from NULL."""
    csv = first.run("query", sql.format(t=model, inputs="inputs.*", **FIELDS), "-o", "csv")
    return pd.read_csv(io.StringIO(csv), keep_default_na=False, na_values=[""], skip_blank_lines=False)


def in_duckdb(sql, rows):
    sql = sql.format(t="logged", inputs="*", **{name: name for name in FIELDS})
    return np.array(duckdb.from_df(rows).query("logged", sql).fetchall(), dtype=float)


class MissingNumbers(unittest.TestCase):
    def test_queries_equal_duckdb(self):
        for sql in QUERIES:
            with self.subTest(sql):
                found = query(sql)
                self.assertNotIn("nan", found.to_csv().lower())
                np.testing.assert_allclose(found.to_numpy(float), in_duckdb(sql, sent), rtol=1e-6)

    def test_a_join_that_cannot_be_planned_leads_to_a_subquery(self):
        sql = "SELECT count(*) FROM gaps p JOIN gaps q ON p.inputs.n = q.inputs.n + 1"
        self.assertIn("select the field in a subquery first", first.attempt("query", sql).stderr)

    def test_isnan_and_nanvl_find_the_gaps(self):
        for column, sql in [
            ("a", "SELECT count(*) FROM {t} WHERE isnan({a})"),
            ("m2", "SELECT count(*) FROM {t} WHERE isnan({m2} + 1)"),
            ("b", "SELECT count(*) FROM {t} WHERE nanvl({b}, -1) = -1"),
            ("a", "SELECT count(*) FROM (SELECT inputs.* FROM {t}) WHERE isnan(a)"),
            ("m1", "SELECT count(*) FROM (SELECT inputs.* FROM {t}) WHERE isnan(m[1])"),
            ("k", "SELECT count(*) FROM (SELECT {k} AS error FROM {t}) WHERE nanvl(error, -1) = -1"),
            ("m1", "SELECT count(*) FROM (SELECT unnest(inputs.m[1:1]) AS x FROM {t}) WHERE isnan(x)"),
        ]:
            with self.subTest(sql):
                self.assertEqual(query(sql).iloc[0, 0], sent[column].isna().sum())

    def test_forget_erases_the_rows_that_duckdb_selects_and_keeps_nan_in_the_others(self):
        log("erased")
        first.run("forget", "erased", "--where", "isnan(kept.extra)")
        left = sent
        for condition in ["{b} > 1e9", "{a} > 3 OR {m2} > 3 OR {y} < -3", "{k} IS NULL AND {b} <> 1"]:
            first.run("forget", "erased", "--where", condition.format(**FIELDS))
            left = left[~left.n.isin(in_duckdb("SELECT n FROM {t} WHERE " + condition, left).ravel())]
            found = query("SELECT {n} AS n, isnan({a}) AS gap FROM {t} ORDER BY 1", "erased")
            self.assertEqual(list(found.n), list(left.n), condition)
            self.assertEqual(list(found.gap), list(left.a.isna()), condition)

    def test_a_float32_equals_the_literal_that_it_was_sent_as(self):
        first.serve("tenths", "v1", onnx_file.identity([("a", "y", "FP32", [-1])]))
        first.apply("Capture", "tenths", {})
        rows = pd.DataFrame({"a": [-0.1, 0.1, 0.3, 0.7, 0.9]}, dtype="float32")
        first.infer("tenths", {"inputs": [tensor("a", "FP32", rows.a)]})
        conditions = ["{a} = -0.1", "{a} > 0.3", "0.7 <= {a}", "{a} IN (0.1, 0.9)", "{a} BETWEEN 0.1 AND 0.3"]
        conditions += ["CASE {a} WHEN 0.1 THEN true END"]
        sql = "SELECT " + ", ".join(f"count(*) FILTER (WHERE {one})" for one in conditions) + " FROM {t}"
        np.testing.assert_array_equal(query(sql, "tenths"), in_duckdb(sql, rows))
        first.run("forget", "tenths", "--where", "inputs.a > 0.3")
        self.assertEqual(list(query("SELECT {a} AS a FROM {t} ORDER BY 1", "tenths").a), [-0.1, 0.1, 0.3])

    def test_a_computed_nan_matches_no_range(self):
        log("ratios")
        ratio = sent.k / sent.m2
        self.assertTrue(((sent.k == 0) & (sent.m2 == 0)).any())
        expected = ((ratio < 0.5) | (ratio > 2)).sum()
        condition = "{k} / {m2} < 0.5 OR {k} / {m2} > 2"
        for sql in [
            "SELECT count(*) FROM {t} WHERE " + condition,
            "SELECT count(*) FILTER (WHERE " + condition + ") FROM {t}",
            "SELECT count(*) FROM (SELECT {k} / {m2} AS r FROM {t}) WHERE r NOT BETWEEN 0.5 AND 2",
        ]:
            self.assertEqual(query(sql, "ratios").iloc[0, 0], expected, sql)
        first.run("forget", "ratios", "--where", condition.format(**FIELDS))
        self.assertEqual(query("SELECT count(*) FROM {t}", "ratios").iloc[0, 0], len(sent) - expected)

    @pytest.mark.long
    def test_a_computed_nan_sorts_above_all_numbers_as_in_duckdb(self):
        self.assertTrue(((sent.k == 0) & (sent.m2 == 0)).any())
        queries = [
            "SELECT min(RATIO), max(RATIO) FROM {t}",
            "SELECT {n} FROM {t} ORDER BY {k} / {m2} NULLS LAST, {n}",
            "SELECT n, r FROM ratios ORDER BY r DESC, n LIMIT 9",
            "SELECT k, min(r), max(r) FROM ratios GROUP BY k ORDER BY k",
            "SELECT m2, min(r), max(r) FROM ratios GROUP BY m2 ORDER BY max(r) DESC, m2 LIMIT 3",
            "SELECT median(r), (array_agg(n ORDER BY r DESC, n))[1] FROM ratios",
            "SELECT n, least(r, 1), greatest(r, 1) FROM ratios ORDER BY n",
            "SELECT n, rank() OVER (ORDER BY r) FROM ratios ORDER BY n",
            "SELECT n, max(r) OVER (PARTITION BY k), count(*) OVER (PARTITION BY k) FROM ratios ORDER BY n",
            "SELECT n, min(r) OVER (ORDER BY n ROWS 3 PRECEDING) FROM ratios ORDER BY n",
            "SELECT DISTINCT ON (k) k, n FROM ratios ORDER BY k, r DESC, n",
            "SELECT n, array_sort([r, 1, 2])[1], list_max([r, 1]) FROM ratios ORDER BY n",
            "SELECT n FROM ratios ORDER BY [k, r], n",
            "SELECT quantile_cont(r, 0.4) FROM ratios",
        ]
        ratios = "SELECT {n} AS n, {k} AS k, {m2} AS m2, RATIO AS r FROM {t} WHERE {k} >= 0 AND {m2} >= 0"
        # The processor chooses the sign of a NaN, so both signs are tried.
        for ratio in ["{k} / {m2}", "-({k} / {m2})", "CAST({k} / {m2} AS REAL)"]:
            for template in queries:
                sql = f"WITH ratios AS ({ratios}) {template}".replace("RATIO", ratio)
                with self.subTest(sql):
                    found = query(sql)
                    self.assertFalse(found.isna().any(axis=None), "a NaN must not become NULL")
                    np.testing.assert_allclose(found.to_numpy(float), in_duckdb(sql, sent), rtol=1e-6)

    def test_a_query_over_a_file_orders_a_computed_nan_as_duckdb_does(self):
        rows = sent.dropna()
        self.assertTrue((rows.k == 0).any())
        table = first.data.with_name("ratios.parquet")
        rows.to_parquet(table, index=False)
        model = first.data.with_name("echo.onnx")
        model.write_bytes(onnx_file.identity([("n", "echo", "INT64", [-1])]))
        for ratio in ["k / k", "-(k / k)"]:
            for clauses in [f"WHERE {ratio} < 2 ORDER BY n", f"ORDER BY {ratio}, n"]:
                with self.subTest(clauses):
                    sql = f"SELECT n FROM {{t}} {clauses}"
                    flags = ["--from", table, "--query", sql.format(t="input"), "--to", "-", "--format", "csv"]
                    scored = pd.read_csv(io.StringIO(first.run("run", model, *flags)))
                    np.testing.assert_array_equal(scored.echo, in_duckdb(sql, rows).ravel())

    def test_a_group_of_infinities_has_no_finite_minimum_or_maximum(self):
        model = """<ir_version: 8, opset_import: ["": 17]> g (float[N] a) => (float[N] y) { y = Mul(a, a) }"""
        first.serve("squares", "v1", onnx.parser.parse_model(model).SerializeToString())
        first.apply("Model", "squares", {"capture": {}})
        first.infer("squares", {"inputs": [tensor("a", "FP32", [2, 1e30])]})
        found = query("SELECT min({y}), max(-{y}) FROM {t} GROUP BY {a} ORDER BY 1", "squares")
        self.assertEqual(found.to_numpy(float).tolist(), [[4, -4], [np.inf, -np.inf]])

    def test_replays_filter_by_null_and_send_nan(self):
        chosen = sent[sent.k > 1]
        sql = "SELECT inputs.* FROM gaps WHERE kept.k > 1 ORDER BY inputs.n"
        replayed = pd.read_csv(io.StringIO(first.run("run", "gaps", "--query", sql, "--to", "-", "--format", "csv")))
        np.testing.assert_array_equal(replayed.y, chosen.y)
        np.testing.assert_array_equal(replayed.gap, chosen.a.isna())

        without_gaps = onnx.parser.parse_model(MODEL.replace("IsNaN", "IsInf"))
        first.serve("gaps", "v2", without_gaps.SerializeToString())
        compared = first.run("compare", "gaps", "v1", "v2", "--where", "kept.k > 1")
        self.assertIn(f"the same {len(chosen)} rows", compared)
        self.assertRegex(compared, rf"\ngap +{chosen.a.isna().sum()} ")

    @pytest.mark.long
    def test_the_average_of_one_input_reads_no_other(self):
        first.serve("wide", "v1", onnx_file.identity([("age", "y", "FP32", [-1]), ("image", "z", "FP32", [-1, 500])]))
        first.apply("Capture", "wide", {})
        images = np.random.default_rng(2).random((len(sent), 500))
        first.infer("wide", {"inputs": [tensor("age", "FP32", sent.a), tensor("image", "FP32", images)]})

        def scanned_bytes(field):
            plan = first.run("query", f"EXPLAIN ANALYZE SELECT avg({field}) FROM wide WHERE {field} > 0", "-o", "csv")
            [(number, unit)] = re.findall(r"bytes_scanned=([\d.]+) ?([KM]?)", plan)
            return float(number) * {"": 1, "K": 1e3, "M": 1e6}[unit]

        self.assertLess(100 * scanned_bytes("inputs.age"), scanned_bytes("inputs.image[1]"))


if __name__ == "__main__":
    unittest.main()
