"""The SQL table `ground_truth` has the rows that pandas joins, and that `starling quality` measures."""

import functools
import json
import runpy
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import numpy as np
import pandas as pd
import pytest
import starling_client as starling
from dated_log import backdate
from guides import blocks_of
from onnx_file import identity
from sklearn.metrics import roc_auc_score
from stores import Postgres

from node import Node, eventually

DAY = pd.Timedelta(days=1)
ECHO = identity([("x", "probability", "FP64", [-1])])


class Case(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="starling-ground-truth-")))
        cls.lake = cls.folder / "lake"
        cls.lake.mkdir()
        cls.node = cls.start("--job-places", cls.lake, *cls.flags())
        eventually("the newest features are on", lambda: cls.node.attempt("get", "rankings").returncode == 0)

    @classmethod
    def flags(cls):
        return []

    @classmethod
    def start(cls, *flags):
        node = Node("--record-interval", "1h", *flags)
        cls.addClassCleanup(node.stop)
        return node

    def serve(self, model, quality=None, **spec):
        self.node.serve(model, "v1", ECHO)
        defaults = {"capture": {}, "passThrough": ["id"]} | ({"quality": quality} if quality else {})
        self.node.apply("Model", model, defaults | spec)

    def predict(self, model, ids, scores=0.5, node=None):
        rows = pd.DataFrame({"id": ids, "x": scores}).to_dict("records")
        status, headers, text = (node or self.node).post(f"/v1/models/{model}:predict", rows)
        self.assertEqual(status, 200, text)
        return headers["x-starling-decision"]

    def table(self, name, **columns):
        """Writes labels, and returns the settings that read them."""
        rows, path = pd.DataFrame(columns), self.lake / name
        rows.to_csv(path, index=False) if name.endswith(".csv") else rows.to_parquet(path, index=False)
        return {"from": str(path), "column": "truth", "by": "id"}

    def query(self, sql, node=None, token=None):
        """Returns the rows as tuples, and the notes."""
        done = (node or self.node).attempt("query", sql, "-o", "json", token=token)
        self.assertEqual(done.returncode, 0, done.stderr)
        return [tuple(row.values()) for row in json.loads(done.stdout)], done.stderr

    def refusal(self, sql, node=None, token=None):
        done = (node or self.node).attempt("query", sql, token=token)
        self.assertEqual((done.returncode != 0, done.stdout), (True, ""))
        return done.stderr

    def labels(self, model, **options):
        join = f'"{model}" JOIN ground_truth USING (decision, row)'
        return self.query(f"SELECT kept.id AS id, label FROM {join} ORDER BY 1", **options)[0]

    def report(self, model):
        [version] = json.loads(self.node.run("quality", model, "--last", "365d", "-o", "json"))["versions"]
        return version | {metric["name"]: metric.get("value") for metric in version["metrics"]}


class Export(Case):
    def test_the_guide_exports_a_training_set_without_forgotten_rows(self):
        self.serve("churn", {"labels": self.table("churn.csv", id=["a", "b", "c", "z"], truth=[1, 0, 1, 1])})
        self.predict("churn", ["a", "b", "c", "d"], [0.1, 0.2, 0.3, 0.4])
        self.node.run("forget", "churn", "--where", "kept.id = 'c'")

        script = self.folder / "export.py"
        script.write_text(blocks_of("monitor/quality", "Export a training set")[0])
        connect = functools.partial(starling.connect, url=f"http://{self.node.rest}")
        with mock.patch.object(starling, "connect", connect):
            names = runpy.run_path(str(script))
        self.assertEqual(names["training"].sort_values("x").to_dict("list"), {"x": [0.1, 0.2], "label": ["1", "0"]})
        self.assertEqual(self.query("SELECT count(*) FROM ground_truth WHERE model = 'churn'"), ([(2,)], ""))

        rows, notes = self.query("SELECT value FROM churn JOIN labels USING (decision, row)")
        self.assertEqual(rows, [])
        self.assertIn("model 'churn' takes its labels from a table; join `ground_truth` instead", notes)


@pytest.mark.long
class Sources(Case):
    @classmethod
    def flags(cls):
        cls.postgres = Postgres()
        cls.addClassCleanup(cls.postgres.stop)
        return ["--databases", f"pg={cls.postgres.describe(cls.folder / 'pg.toml')}"]

    def test_each_kind_of_table_gives_the_join_of_pandas_and_the_auc_of_the_report(self):
        random, now = np.random.default_rng(1), pd.Timestamp.now("UTC").floor("s")
        logged = pd.DataFrame({"id": random.integers(0, 80, 600), "x": random.random(600)})
        logged["time"] = now - pd.to_timedelta(np.arange(600)[::-1] * 7200 + 3601, unit="s")
        outcomes = pd.DataFrame({"id": random.integers(0, 90, 400), "truth": random.integers(0, 2, 400)})
        outcomes["at"] = now - pd.to_timedelta(np.sort(random.choice(1200, 400, replace=False))[::-1], unit="h")
        self.serve("daily")
        self.predict("daily", logged["id"], logged["x"])
        backdate(self.node, "daily", logged["time"])

        values = ", ".join(f"({row.id}, {row.truth}, '{row.at}')" for row in outcomes.itertuples())
        self.postgres.psql(f"CREATE TABLE t (id bigint, truth int, at timestamptz); INSERT INTO t VALUES {values}")
        csv, parquet = (self.table(name, **outcomes) for name in ("daily.csv", "daily.parquet"))
        after = 10 * DAY
        old = logged[logged["time"] <= now - after]
        first = pd.merge_asof(
            old, outcomes, left_on="time", right_on="at", by="id", direction="forward", tolerance=after
        )
        newest = pd.merge_asof(old.assign(at=old["time"] + after), outcomes, on="at", by="id", tolerance=after)
        self.assertFalse(first["truth"].equals(newest["truth"]))

        columns = "inputs.x AS x, value, is_default, predicted_at = time AS is_same_time"
        export = f"SELECT {columns} FROM daily JOIN ground_truth USING (decision, row)"
        for labels, joined, settings in [
            (csv | {"pick": "first"}, first, {}),
            (parquet | {"pick": "newest"}, newest, {"missing": 0}),
            (csv | {"from": "db://pg/t", "pick": "first"}, first, {"missing": 0}),
        ]:
            with self.subTest(labels["from"]):
                self.node.apply("Quality", "daily", {"labels": labels | {"time": "at"}, "after": "10d"} | settings)
                expected = joined.assign(is_default=joined["truth"].isna(), is_same_time=True)
                expected = expected.fillna({"truth": 0}) if settings else expected.dropna(subset="truth")
                wanted = list(expected[["x", "truth", "is_default", "is_same_time"]].itertuples(index=False, name=None))
                rows, notes = self.query(f"{export} ORDER BY time")
                self.assertEqual(rows, wanted)
                self.assertIn(f"ground_truth of daily: {len(logged) - len(old)} predictions are younger than", notes)

                report = self.report("daily")
                self.assertEqual(report["measured"], len(rows))
                self.assertAlmostEqual(report["auc"], roc_auc_score(expected["truth"], expected["x"]), delta=1e-9)

        # The bounds are the times of predictions, so an error of one microsecond shows.
        start, end = (f"'{expected['time'].iloc[index].isoformat()}'" for index in (100, 200))
        for condition, rows in [
            (f"predicted_at >= {start} AND predicted_at < {end}", wanted[100:200]),
            (f"predicted_at > {start} AND {end} >= predicted_at", wanted[101:201]),
            (f"predicted_at BETWEEN {start} AND {end}", wanted[100:201]),
            (f"predicted_at = {start}", wanted[100:101]),
            ("predicted_at < now() - INTERVAL '30 days'", wanted[: (old["time"] < now - 30 * DAY).sum()]),
            (f"predicted_at > {end} AND predicted_at < {start}", []),
        ]:
            with self.subTest(condition):
                found, notes = self.query(f"{export} WHERE {condition} ORDER BY time")
                self.assertEqual(found, rows)
                self.assertNotIn("younger", notes)
        one = "SELECT value FROM ground_truth WHERE model = 'daily' AND predicted_at ="
        self.assertEqual(len(self.query(f"{one} {start} UNION ALL {one} {end}")[0]), 2)

    def test_conflicts_have_no_row_and_near_misses_a_note(self):
        labels = self.table("words.csv", id=["a", "b", "b", "C"], truth=["fraud", "fraud", "legit", "fraud"])
        self.serve("words", {"labels": labels, "after": "1ms", "missing": "legit", "positive": "fraud"})
        self.predict("words", ["a", "b", "c"])
        self.assertEqual(self.node.post("/v1/models/words:predict", [{"id": "a", "x": "text"}])[0], 400)
        columns = "kept.id AS id, label, value IS NULL AS is_word, is_default"
        rows, notes = self.query(f"SELECT {columns} FROM words JOIN ground_truth USING (decision) ORDER BY 1")
        self.assertEqual(rows, [("a", "fraud", True, False), ("c", "legit", True, True)])
        self.assertIn("1 predictions are left out because the label table has duplicate keys", notes)
        self.assertIn("differ from a logged key only in upper and lower case", notes)

    def test_any_join_holds_the_labels_in_memory_and_not_the_inputs(self):
        self.serve("wide", {"labels": self.table("wide.csv", id=["a", "b"], truth=[1, 0])})
        self.predict("wide", ["a", "b"])
        plans = self.query("EXPLAIN SELECT inputs, label FROM wide JOIN ground_truth USING (decision, row)")[0]
        self.assertRegex(dict(plans)["physical_plan"], r"(?s)HashJoinExec.*ground_truth\.parquet.*tables/wide/")

        self.predict("wide", ["c"])
        sql = (
            "SELECT kept.id AS id, coalesce(label, '-') AS label FROM wide LEFT JOIN ground_truth USING (decision, row)"
        )
        self.assertEqual(sorted(self.query(sql)[0]), [("a", "1"), ("b", "0"), ("c", "-")])

    def test_a_hashed_key_finds_its_label_and_stays_hidden(self):
        labels = self.table("hashed.csv", id=["ada@example.com", "bob@example.com"], truth=[1, 0])
        self.serve("hashed", {"labels": labels}, capture={"hash": ["id"]})
        self.predict("hashed", ["bob@example.com", "eve@example.com", "ada@example.com"])
        join = "hashed JOIN ground_truth USING (decision, row)"
        self.assertEqual(self.query(f"SELECT row, label FROM {join} ORDER BY 1")[0], [(0, "0"), (2, "1")])
        self.assertNotIn("example.com", str(self.query(f"SELECT * FROM {join}")))

    def test_a_job_that_ran_again_counts_once(self):
        self.serve("nightly", {"labels": self.table("nightly.csv", id=["a", "b"], truth=[1, 0])})
        self.table("2026-12-26.csv", id=["a", "b"], x=[0.9, 0.1])
        files = {"from": f"{self.lake}/{{date}}.csv", "to": f"{self.lake}/scores/", "write": "append"}
        self.node.apply("Job", "score", {"model": "nightly", "capture": True, "keep": ["id"]} | files)
        for _ in range(2):
            self.node.run("job", "run", "score", "--for", "2026-12-26", "--wait")
        eventually("both runs are logged", lambda: self.query("SELECT count(*) FROM nightly")[0] == [(4,)])
        self.assertEqual(self.labels("nightly"), [("a", "1"), ("b", "0")])
        self.assertIn("a later run was for", self.query("SELECT label FROM ground_truth WHERE model = 'nightly'")[1])

    def test_only_the_items_that_a_ranker_returned_have_a_row(self):
        quality = {"labels": "feedback", "after": "1ms", "missing": 0}
        self.serve("ranker", quality, passThrough=[], rank={"items": "id", "top": 2, "by": "probability"})
        status, headers, text = self.node.post("/v1/models/ranker:predict", {"id": list("abc"), "x": [0.5, 0.1, 0.9]})
        self.assertEqual(status, 200, text)
        self.node.run("feedback", headers["x-starling-decision"], "--item", "a", "--value", "1")
        sql = "SELECT item, value, is_default FROM ranker JOIN ground_truth USING (decision, row) ORDER BY rank"
        self.assertEqual(self.query(sql)[0], [("c", 0, True), ("a", 1, False)])

    def test_a_broken_table_fails_only_the_queries_of_its_model(self):
        self.serve("fraud", {"labels": self.table("fraud.csv", id=["a"], truth=[0])})
        self.serve("fraud-card", {"labels": self.table("card.csv", id=["a"], truth=[1])})
        for model in ("fraud", "fraud-card"):
            self.predict(model, ["a"])
        (self.lake / "fraud.csv").unlink()
        self.assertIn(
            "the labels cannot be read", self.refusal("SELECT * FROM fraud JOIN ground_truth USING (decision)")
        )
        self.assertEqual(self.labels("fraud-card"), [("a", "1")])
        self.assertEqual(self.query("SELECT count(*) FROM fraud")[0], [(1,)])
        self.assertIn("ground_truth", str(self.query("SHOW TABLES")[0]))
        columns = [row[0] for row in self.query("DESCRIBE ground_truth")[0]]
        self.assertEqual(columns, ["model", "decision", "row", "predicted_at", "label", "value", "is_default"])

        advice = self.refusal("SELECT * FROM ground_truth").split("as in `")[1].split("`")[0]
        self.assertEqual(self.query(advice.replace("MODEL", '"fraud-card"'))[0], [(0.5, "1")])

    def test_only_a_deployer_of_the_model_gets_its_labels(self):
        for model in ("ours", "theirs"):
            self.serve(model, {"labels": self.table(f"{model}.csv", id=["a"], truth=[f"{model}-label"])})
            self.predict(model, ["a"])
        deployer, viewer = (
            self.node.run("token", "create", role, "--role", role, "--models", "ours").strip()
            for role in ("deployer", "viewer")
        )
        both = "SELECT label FROM ground_truth WHERE model IN ('ours', 'theirs')"
        self.assertEqual(self.query(both, token=deployer), ([("ours-label",)], ""))
        self.assertIn("names none", self.refusal("SELECT * FROM ground_truth WHERE model = 'theirs'", token=deployer))
        self.assertNotIn("theirs", self.query("SELECT * FROM labels", token=deployer)[1])
        self.assertIn("deployer", self.refusal(both, token=viewer))


@pytest.mark.long
class SharedLog(Case):
    @classmethod
    def flags(cls):
        return ["--record-place", cls.folder / "log"]

    def test_label_tables_are_read_together_with_feedback_and_reach_no_log(self):
        for model in ("a", "c"):
            self.serve(model, {"labels": self.table(f"{model}.parquet", id=[1], truth=[model])})
            self.predict(model, [1])
        self.serve("b")
        self.node.run("feedback", self.predict("b", [1]), "--label", "b")
        sql = "SELECT model, label FROM ground_truth WHERE model IN ('a', 'b', 'c') ORDER BY 1"
        self.assertEqual(self.query(sql)[0], [("a", "a"), ("b", "b"), ("c", "c")])

        (self.lake / "c.parquet").unlink()
        (self.lake / "c.parquet").symlink_to(next((self.folder / "log/b").glob("*.parquet")))
        self.assertIn("outside the locations that jobs may use", self.refusal(sql))

    def test_a_model_keeps_its_table_if_it_has_this_name(self):
        self.serve("ground_truth", {"labels": self.table("namesake.csv", id=["a", "b"], truth=[1, 0])})
        self.addCleanup(self.node.run, "delete", "capture", "ground_truth")
        self.addCleanup(self.node.run, "delete", "quality", "ground_truth")
        self.predict("ground_truth", ["a", "b"])
        sql = "SELECT kept.id AS id, label FROM ground_truth JOIN _ground_truth USING (decision) ORDER BY 1"
        self.assertEqual(self.query(sql)[0], [("a", "1"), ("b", "0")])


@pytest.mark.long
class TwoNodes(Case):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.other = cls.start("--join", cls.node.peer)

    def test_feedback_on_another_node_is_joined_without_any_settings(self):
        self.serve("sent")
        decision = self.predict("sent", ["a", "b", "c"])
        self.other.run("feedback", decision, "--value", "2.5")
        self.other.run("feedback", decision, "--row", "1", "--label", "cat")
        self.predict("sent", ["d"])
        self.assertEqual(self.labels("sent"), [("a", "2.5"), ("b", "cat"), ("c", "2.5")])

    def test_a_node_without_access_names_one_that_has_it(self):
        self.serve("local", {"labels": self.table("local.csv", id=["a"], truth=[1])})
        self.predict("local", ["a"])
        sql, advice = "SELECT label FROM local JOIN ground_truth USING (decision, row)", "send the query to node"
        refusal = eventually(
            "it names a node", lambda: (text := self.refusal(sql, self.other)) and advice in text and text
        )
        self.assertIn(f"{advice} {self.node.node_id()} at {self.node.grpc}", refusal)
        self.assertEqual(self.query(sql)[0], [("1",)])
        self.assertEqual(self.query("SELECT count(*) FROM local", self.other)[0], [(1,)])
