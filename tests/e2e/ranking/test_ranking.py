"""A ranker returns its best items, learns from clicks, and is compared with another on live traffic."""

import io
import json
import os
import random
import re
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from unittest import mock

import joblib
import jsonschema
import numpy as np
import pandas as pd
import pytest
from redis_server import Redis
from sklearn.linear_model import LinearRegression
from sklearn.metrics import ndcg_score
from sum_model import sum_of

from node import Node, contents_under, eventually

ITEMS = [f"i{number}" for number in range(30)]
STYLES = [float(number * 7 % 10) for number in range(30)]
BEST = sorted(range(30), key=lambda row: -STYLES[row])
RANK = {"items": "item_id", "top": 5}
CLICKS = {"labels": "feedback", "missing": 0, "after": "1s"}
FALLING = """
sample = {"taste": [1.0, 2.0], "style": [3.0, 4.0]}

def predict(rows):
    assert len(rows["taste"]) == len(rows["style"])
    return {"score": (rows["taste"] - rows["style"]).astype("float32")}
"""


def named(metrics, name):
    return next(metric for metric in metrics if metric["name"] == name)


class Ranking(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="starling-ranking-")))
        cls.enterClassContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"))
        (cls.folder / "sum.onnx").write_bytes(sum_of("taste", "style"))
        cls.node = Node()
        cls.addClassCleanup(cls.node.stop)
        eventually("rankings can be declared", lambda: cls.node.attempt("get", "rankings").returncode == 0)

    def declare(self, model, **spec):
        self.node.apply(
            "Model",
            model,
            {"versions": {"v1": {"artifact": self.folder / "sum.onnx"}}, "route": {"v1": "100%"}, **spec},
        )

    def predict(self, model, body=None, query="", key="u1"):
        body = body or {"taste": 1, "style": STYLES, "item_id": ITEMS}
        status, headers, text = self.node.post(f"/v1/models/{model}:predict{query}", body, {"x-starling-key": key})
        self.assertEqual(status, 200, text)
        return json.loads(text), headers

    def feedback(self, *items):
        status, _, text = self.node.post("/v1/feedback", list(items))
        self.assertEqual(status, 200, text)
        return text

    def wait_until_logged(self, model):
        def is_logged():
            decision = self.predict(model)[1]["x-starling-decision"]
            done = self.node.attempt("query", f"SELECT * FROM {model} WHERE decision = '{decision}'", "-o", "json")
            return decision in done.stdout and decision

        return eventually("a request is logged", is_logged)

    @pytest.mark.long
    def test_a_single_value_belongs_to_all_rows_of_a_table_and_each_id_is_read_once(self):
        table = pd.DataFrame({"taste": [0.0, 1.0, 0.0], "style": [0.0, 0.0, 1.0]})
        joblib.dump(LinearRegression().fit(table, [0, 1, 1]), self.folder / "sum.joblib")
        redis = Redis()
        self.addCleanup(redis.stop)
        redis.put("user:u1", taste=1)
        self.node.apply("Lookup", "users", {"redis": {"url": redis.url, "key": "user:{user_id}"}, "deadline": "5s"})
        for model, version in {
            "onnx": {"artifact": self.folder / "sum.onnx"},
            "compiled": {"artifact": self.folder / "sum.joblib"},
            "python": {"artifact": self.folder / "sum.joblib", "engine": "python"},
        }.items():
            with self.subTest(model):
                self.declare(model, versions={"v1": version}, passThrough=["item_id"], capture={})
                answer, _ = self.predict(model)
                self.assertEqual([row.pop("item_id") for row in answer], ITEMS)
                np.testing.assert_allclose([next(iter(row.values())) for row in answer], np.add(STYLES, 1))
                sql = f"SELECT inputs.* FROM {model} WHERE decision = '{self.wait_until_logged(model)}' ORDER BY row"
                self.assertEqual(self.node.query(sql), [{"taste": 1, "style": style} for style in STYLES])
                uneven = {"taste": [1, 2], "style": STYLES}
                self.assertEqual(self.node.post(f"/v1/models/{model}:predict", uneven)[0], 400)

        self.declare("filled", inputs={"taste": {"lookup": "users"}})
        expected = [{"score": 1 + style} for style in STYLES]
        self.assertEqual(self.predict("filled", {"user_id": "u1", "style": STYLES})[0], expected)
        reads = redis.count("hmget")
        self.assertEqual(self.predict("filled", [{"user_id": "u1", "style": style} for style in STYLES])[0], expected)
        self.assertEqual(redis.count("hmget"), reads + 1)

    def test_the_openapi_document_of_a_ranker_describes_its_lists(self):
        self.declare("described", rank=RANK)
        document = json.loads(self.node.ask("GET", "/v1/models/described/openapi.json")[2])
        operation = document["paths"]["/v1/models/described:predict"]["post"]
        request, response = (
            part["content"]["application/json"] for part in (operation["requestBody"], operation["responses"]["200"])
        )
        rows = [{"taste": 1, "style": style, "item_id": item} for item, style in zip(ITEMS, STYLES)]
        for body in (request["example"], rows):
            for value, part in [(body, request), (self.predict("described", body)[0], response)]:
                jsonschema.validate(value, part["schema"] | {"components": document["components"]})
        self.assertIn("item_id", document["components"]["schemas"]["Row"]["required"])
        self.assertIn(
            "item_id  (returned with the prediction, id of a candidate)",
            self.node.run("describe", "model", "described"),
        )

    def test_the_best_items_come_in_a_stable_order_and_the_log_has_all(self):
        self.declare("feed", rank=RANK, passThrough=["user_id"], capture={})
        best = [{"score": 1 + STYLES[row], "item_id": ITEMS[row], "user_id": "u1"} for row in BEST[:5]]
        rows = [{"taste": 1, "style": style, "item_id": item, "user_id": "u1"} for item, style in zip(ITEMS, STYLES)]
        for body in (rows, {"taste": 1, "style": STYLES, "item_id": ITEMS, "user_id": "u1"}):
            answer, headers = self.predict("feed", body)
            self.assertEqual((answer, headers["x-starling-ranked-rows"]), (best, ",".join(map(str, BEST[:5]))))
        self.assertEqual(
            self.predict("feed", {"taste": 1, "style": [2], "item_id": [7]})[0], [{"score": 3, "item_id": 7}]
        )
        self.assertEqual(len(self.predict("feed", query="?starling_rank=false")[0]), 30)
        tensors = {"taste": ("FP32", [1]), "style": ("FP32", STYLES), "item_id": ("BYTES", ITEMS)}
        inputs = [{"name": n, "datatype": t, "shape": [len(data)], "data": data} for n, (t, data) in tensors.items()]
        outputs = self.node.infer("feed", {"inputs": inputs})[1]["outputs"]
        self.assertEqual([it["data"] for it in outputs], [[row[name] for row in best] for name in ("score", "item_id")])
        status, _, text = self.node.post("/v1/models/feed:predict", {"taste": 1, "style": 2})
        self.assertEqual((status, "ranks the items in 'item_id'" in text), (400, True), text)

        decision = self.wait_until_logged("feed")
        sql = f"SELECT row, item_key IS NOT NULL AS shown FROM feed WHERE decision = '{decision}' ORDER BY rank"
        self.assertEqual(self.node.query(sql), [{"row": row, "shown": at < 5} for at, row in enumerate(BEST)])
        self.node.run("feedback", decision, "--item", ITEMS[BEST[1]], "--success")
        self.node.run("feedback", decision, "--item", ITEMS[BEST[2]], "--value", "2")
        self.feedback(
            {"decision": decision, "item": ITEMS[BEST[9]], "flag": True}, {"decision": decision, "flag": True}
        )
        labels = f"SELECT row, value FROM labels WHERE decision = '{decision}' ORDER BY value"
        self.assertEqual(self.node.query(labels), [{"row": BEST[1], "value": 1}, {"row": BEST[2], "value": 2}])

        with self.assertRaisesRegex(AssertionError, "version 'v1' cannot be ranked"):
            self.node.apply("Model", "feed", {"rank": {**RANK, "by": "probabilities[2]"}})

    @pytest.mark.long
    def test_a_burst_of_requests_with_one_candidate_is_logged_with_ranks(self):
        self.declare("single", rank=RANK, capture={})
        self.wait_until_logged("single")
        bodies = [{"taste": 7, "style": [number], "item_id": [f"i{number}"]} for number in range(100)]
        with ThreadPoolExecutor(16) as pool:
            list(pool.map(lambda body: self.predict("single", body), bodies))
        sql = "SELECT count(rank) AS ranks, count(DISTINCT item_key) AS items FROM single WHERE inputs.taste = 7"
        self.assertEqual(self.node.query(sql), [{"ranks": 100, "items": 100}])

    def test_forgetting_an_item_erases_its_labels(self):
        self.declare("shop", rank=RANK, capture={})
        decision = self.wait_until_logged("shop")
        self.feedback(*({"decision": decision, "item": ITEMS[row], "label": f"of {ITEMS[row]}"} for row in BEST[:2]))
        self.node.run("forget", "shop", "--where", f"kept.item_id = '{ITEMS[BEST[0]]}'")
        files = contents_under(self.node.data, "part*.parquet").items()
        stored = pd.concat(pd.read_parquet(io.BytesIO(data)) for path, data in files if "/_labels/shop/" in str(path))
        self.assertEqual(set(stored.label), {f"of {ITEMS[BEST[1]]}"})

    def test_a_rows_own_label_wins_over_its_requests(self):
        self.declare("rows", passThrough=["item_id"], capture={})
        decision = self.wait_until_logged("rows")
        self.feedback({"decision": decision, "row": 1, "value": 0}, {"decision": decision, "value": 1})
        values = self.node.query(f"SELECT value FROM labels WHERE decision = '{decision}' AND row < 3 ORDER BY row")
        self.assertEqual([row["value"] for row in values], [1, 0, 1])

    def quality(self, model, *versions):
        return json.loads(self.node.run("quality", model, *versions, "-o", "json"))

    def test_the_metrics_are_those_of_scikit_learn_over_the_shown_items(self):
        self.declare("graded", rank=RANK, capture={}, quality={**CLICKS, "k": 3})
        self.wait_until_logged("graded")
        chance, gains = random.Random(1), []
        for user in range(40):
            answer, headers = self.predict("graded", key=f"u{user}")
            gains.append([chance.choice([0, 0, 0, 0, 1, 3]) for _ in answer])
            items = [{"item": row["item_id"], "value": gain} for row, gain in zip(answer, gains[-1]) if gain]
            for item in items:
                self.feedback({"decision": headers["x-starling-decision"], **item})
        (logged,) = self.node.query("SELECT count(DISTINCT decision) AS requests FROM graded")
        gains += [[0] * 5] * (logged["requests"] - 40)
        (version,) = eventually(
            "all requests are old enough",
            lambda: [it for it in self.quality("graded")["versions"] if it["rows"] == len(gains)],
        )
        first = [next((1 / place for place, gain in enumerate(row[:3], 1) if gain), 0) for row in gains]
        expected = {
            "ndcg": ndcg_score(gains, [[-1, -2, -3, -4, -5]] * len(gains), k=3),
            "mrr": np.mean(first),
            "hitRate": np.mean(np.greater(first, 0)),
        }
        for name, value in expected.items():
            self.assertAlmostEqual(named(version["metrics"], name)["value"], value, 9)
        page = ("GET", "/ui/models/graded/quality", None, {"sec-fetch-site": "none"})
        eventually("the page has the metric", lambda: "NDCG" in self.node.ask(*page)[2].decode())

    @pytest.mark.long
    def test_clicks_alone_decide_an_ab_test_and_only_its_traffic_compares_rankers(self):
        (self.folder / "falling").mkdir()
        (self.folder / "falling" / "model.py").write_text(FALLING)
        versions = {"v1": {"artifact": self.folder / "sum.onnx"}, "v2": {"artifact": self.folder / "falling"}}
        self.declare("home", versions=versions, rank=RANK, capture={}, quality=CLICKS)
        self.wait_until_logged("home")
        replayed = eventually(
            "a request is replayed", lambda: re.search(r"v2 has (\d+)%", str(self.quality("home", "v1", "v2")["notes"]))
        )
        self.assertEqual(replayed[1], "0")
        until = ("--until", datetime.now(UTC).isoformat())
        (logged,) = self.node.query("SELECT count(DISTINCT decision) AS requests FROM home")
        self.predict("home")
        self.assertIn(f"newest {logged['requests']} requests", str(self.quality("home", "v1", "v2", *until)["notes"]))
        gate = {"quality": {"metric": "ndcg", "notWorseThan": 0.01}}
        plan = {"model": "home", "from": "v1", "to": "v2", "strategy": {"canary": {"steps": [{"weight": "100%"}]}}}
        with self.assertRaisesRegex(AssertionError, "only while both share live traffic"):
            self.node.apply("Rollout", "unshared", {**plan, "gates": [gate]})

        metric = {"conversion": {}, "missing": {"after": "4s", "value": 0}}
        test = {"arms": {"v1": "50%", "v2": "50%"}, "metric": metric, "minRewards": 50, "decide": "manual"}
        plan = {"model": "home", "interval": "1s", "strategy": {"abTest": test}, "gates": []}
        self.node.apply("Rollout", "clicks", plan)
        eventually("the test runs", lambda: self.predict("home")[1]["x-starling-arm"] is not None)
        clicks = {"v1": [], "v2": []}
        for user in range(300):
            answer, headers = self.predict("home", key=f"user {user}")
            version, decision = headers["x-starling-version"], headers["x-starling-decision"]
            if user % 10 < {"v1": 1, "v2": 6}[version]:
                said = self.feedback({"decision": decision, "item": answer[0]["item_id"], "flag": True})
                clicks[version].append("recorded" in said)
            else:
                clicks[version].append(False)
                unclicked = decision

        def recommendation():
            status = self.node.run("rollout", "status", "clicks")
            counts = [int(count) for count in re.findall(r"^v[12] .*? (\d+) +[\d.]+ +[\d.]+ to", status, re.MULTILINE)]
            return "--winner v2" in status and sum(counts) > 300 and status

        status = eventually("the better arm is recommended", recommendation)
        means = [float(mean) for mean in re.findall(r"^v[12] .* ([\d.]+) +[\d.]+ to [\d.]+", status, re.MULTILINE)]
        np.testing.assert_allclose(means, [np.mean(clicks["v1"]), np.mean(clicks["v2"])], atol=0.03)
        self.assertIn("late", self.node.post("/v1/feedback", {"decision": unclicked, "flag": True})[2])
        compared = self.quality("home", "v1", "v2")["comparison"]
        self.assertEqual(named(compared["metrics"], "ndcg")["better"], "v2", compared)


if __name__ == "__main__":
    unittest.main()
