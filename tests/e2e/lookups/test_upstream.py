"""A model takes the outputs of other models as inputs: predictions, errors, limits, logs and jobs."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import onnx_file
import pandas as pd
import pytest
from scoring_service import ScoringService, failure
from stacked import MOODY, StackedTest, bound, manifest
from stores import Kafka
from sum_model import sum_of
from tritonclient import grpc

from node import MODELS, ROOT, Node, contents_under, eventually, listed

FRAUD_SCORE = bound("fraud", "probabilities[class=1]")


class Predictions(StackedTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        random = np.random.default_rng(1)
        cls.rows = pd.DataFrame({"amount": random.normal(size=200), "km": random.normal(size=200)}).round(3)

    def test_they_equal_scikit_learns_by_each_protocol_and_in_two_jobs(self):
        rows = self.rows
        fraud, fraud_file = self.train("fraud", rows, rows.amount + rows.km > 0)
        second = pd.DataFrame({"fraud_score": fraud.predict_proba(rows)[:, 1], "amount": rows.amount})
        review, review_file = self.train("review", second, second.fraud_score * second.amount > 0.2)
        expected = review.predict_proba(second)
        documents = [
            manifest(
                "Model",
                "review",
                {"versions": {"v1": {"artifact": str(review_file)}}, "inputs": {"fraud_score": FRAUD_SCORE}},
            ),
            manifest("Model", "fraud", {"versions": {"v1": {"artifact": str(fraud_file)}}}),
        ]
        (file := self.folder / "all.yaml").write_text("\n---\n".join(documents))
        self.assertIn("would be checked after", self.node.run("apply", "-f", file, "--dry-run"))
        self.node.run("apply", "-f", file, "--wait")

        status, answer = self.predict("review", rows.to_dict("records"))
        self.assertEqual(status, 200, answer)
        np.testing.assert_allclose([row["probabilities"] for row in answer], expected, rtol=1e-9)
        metadata = json.loads(self.node.ask("GET", "/v2/models/review")[2])
        self.assertEqual([input["name"] for input in metadata["inputs"]], ["amount", "km"])
        tensors = [{"name": name, "datatype": "FP64", "shape": [1], "data": [rows[name][0]]} for name in rows]
        outputs = {it["name"]: it["data"] for it in self.node.infer("review", {"inputs": tensors})[1]["outputs"]}
        np.testing.assert_allclose(outputs["probabilities"], expected[0], rtol=1e-9)
        with grpc.InferenceServerClient(self.node.grpc) as client:
            inputs = [grpc.InferInput(name, [200], "FP64").set_data_from_numpy(rows[name].to_numpy()) for name in rows]
            np.testing.assert_allclose(client.infer("review", inputs).as_numpy("probabilities"), expected, rtol=1e-9)

        rows.to_parquet(table := self.folder / "rows.parquet")
        self.node.apply("Job", "review", {"model": "review", "from": str(table), "to": f"{self.folder}/reviews/"})
        failed = self.node.attempt("job", "run", "review", "--wait")
        self.assertIn('outputs: { fraud_score: "probabilities_true" }', failed.stdout + failed.stderr)
        first = {"model": "fraud", "from": str(table), "to": f"{self.folder}/scores/", "keep": ["amount"]}
        self.node.apply("Job", "fraud", first | {"outputs": {"fraud_score": "probabilities_true"}})
        self.node.run("job", "run", "fraud", "--wait")
        self.node.apply("Job", "review", {"model": "review", "from": first["to"], "to": f"{self.folder}/reviews/"})
        self.node.run("job", "run", "review", "--wait")
        np.testing.assert_allclose(pd.read_parquet(self.folder / "reviews")["probabilities_true"], expected[:, 1])

    def test_a_diamond_calls_its_source_twice_and_a_new_upstream_input_is_only_expected(self):
        self.serve_sum("source", "x")
        self.serve_sum("left", "s", "l", inputs={"s": bound("source")})
        self.serve_sum("right", "s", inputs={"s": bound("source")})
        self.serve_sum("top", "a", "b", inputs={"a": bound("left"), "b": bound("right", version="v1")})
        self.assertEqual(self.score("top", x=1.5, l=10), 13)
        self.assertIn("must not have it", self.predict("top", {"x": 1, "l": 1, "a": 1})[1]["error"])

        def requests():
            return listed(json.loads(self.node.run("get", "routes", "source", "-o", "json")))[0]["traffic"][0][
                "requests"
            ]

        eventually("both calls count", lambda: requests() >= 2)
        (file := self.folder / "wider.onnx").write_bytes(sum_of("x", "y"))
        self.node.run("model", "push", "source", file, "--label", "v2")
        self.assertEqual(self.score("top", x=1, l=1), 3)
        eventually(
            "the new input is known", lambda: self.predict("top", {"x": 1, "l": 1, "y": 5}) == (200, {"score": 3})
        )

    def test_a_vector_is_passed_exactly_and_a_single_row_is_broadcast(self):
        self.node.serve("embedding", "v1", onnx_file.identity([("query", "vector", "FP32", [-1, 2])]))
        pair = [("vector", "vector_out", "FP64", [-1, 2]), ("item", "item_out", "INT64", [-1])]
        self.node.serve("pairs", "v1", onnx_file.identity(pair))
        self.node.apply("Model", "pairs", {"inputs": {"vector": bound("embedding", "vector")}})
        query = {"name": "query", "datatype": "FP32", "shape": [1, 2], "data": [0.1, -3e-12]}
        items = {"name": "item", "datatype": "INT64", "shape": [3], "data": [1, 2, 3]}
        status, answer = self.node.infer("pairs", {"inputs": [query, items]})
        self.assertEqual(status, 200, answer)
        self.assertEqual(answer["outputs"][0]["data"], np.float32(query["data"]).tolist() * 3)

    @pytest.mark.long
    def test_rows_without_names_are_refused_with_the_names_to_send(self) -> None:
        self.serve_sum("doubled", "age")
        _, file = self.train("wide", np.eye(3)[:, :2], [0, 1, 1])
        self.node.serve("wide", "v1", file, "--columns", "age,premium")
        self.node.apply("Model", "wide", {"inputs": {"premium": bound("doubled")}})
        for matrix in [[10]], [[10, 20]]:
            self.assertIn("by name (age)", self.predict("wide", matrix)[1]["error"])
        self.assertEqual(self.predict("wide", {"age": 10})[0], 200)

    def test_each_model_gets_its_own_numeric_type(self):
        self.node.serve("counts", "v1", onnx_file.identity([("n", "score", "INT64", [-1])]))
        self.serve_sum("mixed", "n", "s", inputs={"s": bound("counts")})
        self.assertEqual(self.score("mixed", n=4), 8)
        self.assertEqual(self.predict("mixed", {"n": 0.5})[0], 400)

    @pytest.mark.long
    def test_an_upstream_model_gets_the_parameters_that_sends_allows(self) -> None:
        code = "sample = {'x': [1.5]}\nparams = {'k': 1.0}\n"
        self.serve_code("scaled", code + "def predict(rows, params): return {'score': rows['x'] * params['k']}")
        for name, sends, score in ("open", {}, 6), ("named", {"sends": ["x", "k"]}, 6), ("few", {"sends": ["x"]}, 3):
            self.serve_sum(name, "s", inputs={"s": bound("scaled", **sends)})
            self.assertEqual(json.loads(self.node.post(f"/v1/models/{name}:predict?k=2", {"x": 3})[2])["score"], score)

    def test_only_the_downstream_model_ranks(self):
        self.serve_sum("appeal", "stars", rank={"items": "item", "top": 1})
        self.serve_sum("feed", "s", "boost", inputs={"s": bound("appeal")}, rank={"items": "item", "top": 2})
        status, answer = self.predict("feed", {"item": ["a", "b", "c"], "stars": [1, 5, 3], "boost": [9, 0, 0]})
        self.assertEqual((status, answer), (200, [{"score": 10, "item": "a"}, {"score": 5, "item": "b"}]))


@pytest.mark.long
class Errors(StackedTest):
    def test_each_failure_has_its_status_and_a_default_hides_all_but_the_callers(self):
        self.serve_code("moody", MOODY)
        self.serve_sum("strict", "s", inputs={"s": bound("moody", deadline="1s")})
        self.serve_sum("lenient", "s", inputs={"s": bound("moody", default=7)})
        for mode, status in [("fine", 200), ("fail", 500), ("nan", 500), ("slow", 504)]:
            with self.subTest(mode):
                found, answer = self.predict("strict", {"mode": mode})
                self.assertEqual(found, status, answer)
                if status != 200:
                    self.assertTrue(answer["error"].startswith("input 's' from model 'moody' v1: "), answer)
                self.assertEqual(self.score("lenient", mode=mode), 2 if status == 200 else 7)
        for model in ("strict", "lenient"):
            status, answer = self.node.infer(model, {"inputs": []})
            self.assertEqual(status, 400, answer)
            self.assertIn("'mode'", answer["error"])
        [route] = listed(json.loads(self.node.run("get", "routes", "strict", "-o", "json")))
        self.assertEqual(route["traffic"][0]["errors"], 0)
        eventually("the model is free", lambda: self.score("lenient", mode="fine") == 2)
        self.assertEqual(self.predict("lenient", [{"mode": "nan"}] * 100)[0], 200)
        self.wait_for_finding("input 's' got its default in all of the last 100 rows")

    def test_a_failing_upstream_canary_is_rolled_back_and_a_downstream_one_is_not(self):
        self.node.serve("digits", "v1", MODELS / "digits-v2.onnx")
        self.node.run("model", "push", "digits", MODELS / "digits-broken.onnx", "--label", "v2")
        self.serve_sum("reader", "digit", inputs={"digit": bound("digits", "output_label")})
        (file := self.folder / "reader.onnx").write_bytes(sum_of("digit", unused=0))
        self.node.run("model", "push", "reader", file, "--label", "v2")
        steps = [{"weight": "50%", "pause": "untilApproved"}, {"weight": "100%"}]
        for model in ("reader", "digits"):
            self.node.wait_until_ready(model, "v2")
            plan = {"model": model, "to": "v2", "interval": "200ms", "strategy": {"canary": {"steps": steps}}}
            code, output = self.apply(manifest("Rollout", model, plan | {"gates": [{"errorRate": {"max": "2%"}}]}))
            self.assertEqual(code, 0, output)
        self.assertIn("downstream models reader, whose quality no gate checks", output)

        def is_rolled_back():
            for _ in range(50):
                self.predict("reader", {"pixels": [16] * 64})
            return "rolled back" in self.node.attempt("rollout", "status", "digits").stdout

        eventually("the upstream canary ends", is_rolled_back)
        self.assertIn("running", self.node.run("rollout", "status", "reader"))


@pytest.mark.long
class Limits(StackedTest):
    flags = ("--max-request-bytes-in-flight", "65536", "--max-request-bytes", "65536")

    def test_a_queue_of_one_answers_or_refuses_each_of_64_requests(self):
        self.serve_code("single", MOODY, "--instances", "1", "--max-queue", "1")
        self.serve_sum("crowded", "s", inputs={"s": bound("single")})
        with ThreadPoolExecutor(64) as pool:
            statuses = set(pool.map(lambda _: self.predict("crowded", {"mode": "fine"})[0], range(64), timeout=10))
        self.assertIn(200, statuses)
        self.assertLessEqual(statuses, {200, 429})

    def test_a_request_above_the_nodes_memory_succeeds_alone(self):
        self.serve_sum("first", "x")
        self.serve_sum("second", "s", inputs={"s": bound("first")})
        self.serve_sum("third", "s", inputs={"s": bound("second")})
        tensor = {"name": "x", "datatype": "FP32", "shape": [20_000], "data": [1] * 20_000}
        status, answer = self.node.infer("third", {"inputs": [tensor]})
        self.assertEqual((status, answer.get("error")), (200, None))

    def test_the_models_may_be_on_different_nodes(self):
        other = Node("--join", self.node.peer)
        self.addCleanup(other.stop)
        self.serve_sum("far", "x", placement={"replicas": 1})
        self.serve_sum("near", "s", "y", inputs={"s": bound("far")}, placement={"replicas": 1})
        for node in (self.node, other):
            eventually(
                "it answers",
                lambda node=node: node.post("/v1/models/near:predict", {"x": 1, "y": 2})[2] == '{"score":3.0}',
            )


class Logs(StackedTest):
    def test_both_logs_join_and_forget_erases_the_linked_rows_at_every_depth(self):
        self.serve_sum("base", "x", capture={})
        self.serve_sum("middle", "s", inputs={"s": bound("base")}, capture={})
        self.serve_sum("last", "m", "y", inputs={"m": bound("middle")}, passThrough=["user"], capture={})
        rows = [{"user": user, "x": x, "y": 1} for user, x in [("ann", 31337.25), ("bob", 2)]]
        forged = {"instances": rows, "parameters": {"starling_upstream_id_y": "forged"}}
        status, headers, _ = self.node.post("/v1/models/last:predict", forged)
        self.assertEqual(status, 200)
        joined = self.node.query(
            "SELECT l.kept.user AS user, l.inputs AS inputs, l.parameters AS links, m.outputs.score AS score FROM last l"
            " JOIN middle m ON m.decision = l.parameters.starling_upstream_id_m AND m.row = l.row ORDER BY user"
        )
        self.assertEqual(
            [(row["inputs"], row["score"]) for row in joined], [({"m": x, "y": 1}, x) for x in (31337.25, 2)]
        )
        link = headers["x-starling-upstream"].removeprefix("m=")
        self.assertEqual(joined[0]["links"], {"starling_upstream_id_m": link, "starling_upstream_version_m": "v1"})
        self.assertIn(link, self.node.run("explain", headers["x-starling-decision"]))

        done = self.node.attempt("forget", "last", "--where", "kept.user = 'ann'")
        self.assertIn("inference log of base: 1\ninference log of middle: 1", done.stdout + done.stderr)
        self.assertIn("connected models have logs too: middle", done.stderr)
        self.assertEqual(self.node.query("SELECT inputs.x AS x FROM base"), [{"x": 2}])
        value = np.float32(31337.25).tobytes()
        self.assertEqual([path for path, data in contents_under(self.node.data).items() if value in data], [])

    def test_the_guides_join_has_every_row_also_after_a_broadcast(self) -> None:
        self.serve_sum("churn", "x", capture={})
        self.serve_sum("blend", "linear_score", "y", inputs={"linear_score": bound("churn")}, capture={})
        for x in 10, [20, 30, 40]:
            self.assertEqual(self.predict("blend", {"x": x, "y": [1, 2, 3]})[0], 200)
        guide = (ROOT / "docs/guides/deploy/stacked-models.md").read_text()
        joined = self.node.query(guide.split("```sql")[1].split("```")[0])
        pairs = sorted((row["inputs"]["x"], row["outputs"]["score"]) for row in joined)
        self.assertEqual(pairs, [(10, 11), (10, 12), (10, 13), (20, 21), (30, 32), (40, 43)])

    def test_a_later_drop_holds_in_the_other_log_too(self):
        self.serve_sum("open", "income", "km", capture={})
        self.serve_sum("closed", "s", "income", inputs={"s": bound("open")})
        self.node.apply("Model", "closed", {"capture": {"drop": ["income"]}})
        self.wait_for_finding("add `drop: [income]` to the `capture` of 'open'")
        self.assertEqual(self.score("closed", income=5, km=1), 11)
        self.assertEqual(self.node.query("SELECT inputs FROM open"), [{"inputs": {"km": 1}}])
        self.node.apply("Model", "open", {"capture": {"drop": ["income", "score"]}})
        self.wait_for_finding("add `drop: [s]` to the `capture` of 'closed'")
        self.score("closed", income=500, km=1)
        self.assertNotIn("501", json.dumps(self.node.query("SELECT inputs FROM closed")))

    def test_a_field_that_the_downstream_log_drops_is_not_replayed_with_its_default(self) -> None:
        self.node.serve("bonus", "v1", sum_of("km", income=10))
        self.node.apply("Model", "bonus", {"capture": {}})
        self.serve_sum("salary", "s", "income", inputs={"s": bound("bonus")})
        self.node.apply("Model", "salary", {"capture": {"drop": ["income"]}})
        self.assertEqual(self.score("salary", income=5, km=1), 11)
        refused = self.node.attempt("compare", "bonus", "v1", "v1")
        self.assertIn("needs the input 'income'", refused.stderr)
        self.assertNotEqual(refused.returncode, 0)


@pytest.mark.long
class Quality(StackedTest):
    def test_labels_measure_both_models_and_a_replay_calls_no_upstream_model(self):
        ids = [f"request-{number}" for number in range(60)]
        pd.DataFrame({"request_id": ids, "truth": 10.0}).to_parquet(table := self.folder / "labels.parquet")
        quality = {"labels": {"from": str(table), "column": "truth", "by": "request_id"}, "task": "regression"}
        self.serve_sum("rough", "x", capture={}, quality=quality)
        self.serve_sum("rough", "x", "y", label="v2")
        self.node.run("route", "set", "rough", "v1=50", "v2=50")
        by_version = quality | {"segments": ["parameters.starling_upstream_version_s"]}
        self.serve_sum("fine", "s", "z", inputs={"s": bound("rough")}, capture={}, quality=by_version)
        tensors = [{"name": name, "datatype": "FP32", "shape": [1], "data": [2**i]} for i, name in enumerate("xyz")]
        for request_id in ids:
            answer = self.node.infer("fine", {"id": request_id, "inputs": tensors})
            self.assertEqual(answer[0], 200, answer)

        def errors(model, groups, key):
            report = json.loads(self.node.run("quality", model, "-o", "json"))
            return {it[key]: m["value"] for it in report[groups] for m in it["metrics"] if m["name"] == "mae"}

        self.assertEqual(errors("rough", "versions", "version"), {"v1": 9, "v2": 7})
        self.assertEqual(errors("fine", "segments", "segment_value"), {"v1": 5, "v2": 3})
        (file := self.folder / "fine.onnx").write_bytes(sum_of("s"))
        self.node.run("model", "push", "fine", file, "--label", "v2")
        self.assertIn("v2 - v1", self.node.run("quality", "fine", "v1", "v2"))
        self.assertEqual(self.node.query("SELECT count(*) AS n FROM rough"), [{"n": len(ids)}])


@pytest.mark.long
class Streams(StackedTest):
    @classmethod
    def setUpClass(cls):
        cls.kafka = Kafka()
        cls.addClassCleanup(cls.kafka.stop)
        cls.flags = ("--job-places", f"kafka://{cls.kafka.address}")
        super().setUpClass()

    def test_each_scored_message_has_one_row_in_each_log(self):
        self.node.serve("rides", "v1", onnx_file.identity([("km", "score", "FP32", [-1])], "Sqrt"))
        self.node.serve("rides", "v2", onnx_file.identity([("km", "score", "FP32", [-1])], "Sqrt", 18))
        self.node.run("route", "set", "rides", "v1=50", "v2=50")
        self.node.apply("Model", "rides", {"capture": {}})
        self.serve_sum("price", "s", "tip", inputs={"s": bound("rides")}, capture={})
        source, target = self.kafka.topic("rides"), self.kafka.topic("prices")
        self.kafka.topic("prices.dead-letters")
        messages = [{"km": number**2, "tip": 1} for number in range(200)]
        messages[100:100] = [{"km": "far", "tip": 1}, {"km": -1, "tip": 1}]
        self.kafka.write("rides", [(str(key), json.dumps(row), None) for key, row in enumerate(messages)])
        self.node.apply("Job", "prices", {"model": "price", "from": source, "to": target})
        scores = [json.loads(message.value())["score"] for message in self.kafka.read("prices", 200)]
        self.assertEqual(scores, list(range(1, 201)))
        self.assertEqual(len(self.kafka.read("prices.dead-letters", 2)), 2)
        joined = self.node.query(
            "SELECT count(*) AS n, count(DISTINCT r.decision) AS ids, count(DISTINCT r.version) AS versions"
            " FROM price p JOIN rides r ON r.decision = p.parameters.starling_upstream_id_s"
            " WHERE r.outputs.score = p.inputs.s AND r.version = p.parameters.starling_upstream_version_s"
        )
        self.assertEqual(joined, [{"n": 200, "ids": 200, "versions": 2}])
        self.assertEqual(self.node.query("SELECT count(*) AS n FROM rides"), [{"n": 201}])

    def test_a_stream_waits_while_its_remote_upstream_model_is_unavailable(self):
        outage = threading.Event()
        service = ScoringService(lambda row: failure("503" if outage.is_set() else None) or {"score": row["km"] * 2.0})
        self.addCleanup(service.stop)
        (sample := self.folder / "sample.csv").write_text("km\n1.5\n2.5\n")
        remote = {"url": f"{service.url}/score", "format": "row"}
        self.node.apply("Model", "legacy", {"versions": {"v1": {"remote": remote, "sample": str(sample)}}})
        self.serve_sum("fare", "s", "tip", inputs={"s": bound("legacy")})
        self.node.wait_until_ready("legacy", "v1")
        self.assertEqual(self.score("fare", km=2, tip=1), 5)

        outage.set()
        self.assertEqual(self.predict("fare", {"km": 2, "tip": 1})[0], 503)
        source, target = self.kafka.topic("trips"), self.kafka.topic("fares")
        self.kafka.write("trips", [(str(km), json.dumps({"km": km, "tip": 1}), None) for km in range(3)])
        self.node.apply("Job", "fares", {"model": "fare", "from": source, "to": target})
        self.wait_for_finding("from model 'legacy'")
        outage.clear()
        self.assertEqual([json.loads(it.value())["score"] for it in self.kafka.read("fares", 3)], [1, 3, 5])
