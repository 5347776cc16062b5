"""`InferRows` gives each row what `InferAll` gives it alone: in a canary, with lookups, and through a second node."""

import collections
import itertools
import json
import os
import random
import re
import struct
import sys
import tempfile
import unittest
from functools import partial
from pathlib import Path
from unittest import mock

import grpc
import pytest
from google.protobuf import descriptor_pool, message_factory
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase
from redis_server import Redis
from sum_model import sum_of
from tiny_releases import graph, status

from node import HANG_SECONDS, Node, eventually, listed

ROWS = 300
SERVICE = "starling.messages.v1.Messages"
INTERNAL = dict.fromkeys(
    ("starling_shared_run", "starling_repeated", "starling_defaults", "starling_default_rows"), "1"
)
INTERNAL |= {"starling_from_feast": '["age"]', "starling_resolved_cells": '{"age": {"1": null}}'}


def add_input(request, name, datatype, values):
    request.inputs.add(name=name, datatype=datatype, shape=[len(values)])
    request.raw_input_contents.append(struct.pack(f"<{len(values)}{'f' if datatype == 'FP32' else 'q'}", *values))


def request_of(request, rows, parameters=None):
    request.model_name = "m"
    for name, text in (parameters or {}).items():
        request.parameters[name].string_param = text
    add_input(request, "age", "FP32", [row["age"] for row in rows])
    add_input(request, "id", "INT64", [row["id"] for row in rows])


def outcome(answer, place=0, decision=None, defaults=None):
    """What a stream would write, and the prediction id."""
    if answer.error_message:
        return answer.error_message, None
    response, text = answer.infer_response, lambda name: answer.infer_response.parameters[name].string_param
    score = struct.unpack_from("<f", response.raw_output_contents[0], 4 * place)[0]
    defaults = text("starling_defaults") if defaults is None else defaults
    return (score, text("starling_version"), response.model_version, defaults), decision or text("starling_decision")


def call(node, name, fill, service_name=SERVICE):
    with grpc.insecure_channel(node.grpc) as channel:
        pool = descriptor_pool.DescriptorPool(ProtoReflectionDescriptorDatabase(channel))
        method = pool.FindServiceByName(service_name).FindMethodByName(name)
        request, response = map(message_factory.GetMessageClass, (method.input_type, method.output_type))
        fill(message := request())
        stub = channel.unary_stream(f"/{service_name}/{name}", request.SerializeToString, response.FromString)
        return list(stub(message, timeout=HANG_SECONDS))


class InternalParameters(unittest.TestCase):
    def test_they_change_neither_the_statistics_nor_the_log(self):
        nodes = [Node()]
        self.addCleanup(nodes[0].stop)
        nodes.append(Node("--join", nodes[0].peer))
        self.addCleanup(nodes[1].stop)
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (folder / "v1.onnx").write_bytes(sum_of("age"))
        versions = {"v1": {"artifact": folder / "v1.onnx", "batching": {"maxBatch": 16}}}
        spec = {"versions": versions, "capture": {}, "passThrough": ["id"], "placement": {"replicas": 1}}
        nodes[0].apply("Model", "m", spec)
        eventually("both know its holder", lambda: all(it.ask("GET", "/v2/models/m/ready")[0] == 200 for it in nodes))
        rows = [{"age": number, "id": number} for number in range(7)]

        def counted():
            answers = [json.loads(node.ask("GET", "/v2/models/m/stats")[2]) for node in nodes]
            return sum(it["inference_stats"]["success"]["count"] for one in answers for it in one["model_stats"])

        # One of the nodes forwards.
        for node, parameters in itertools.product(nodes, ({}, INTERNAL)):
            before, own = counted(), parameters | {"channel": "web"}
            inputs = [
                {"name": "age", "datatype": "FP32", "shape": [7], "data": list(range(7)), "parameters": parameters}
            ]
            self.assertEqual(node.infer("m", {"inputs": inputs, "parameters": own})[0], 200)
            call(node, "ModelInfer", partial(request_of, rows=rows, parameters=own), "inference.GRPCInferenceService")
            self.assertEqual(counted() - before, 2)
            call(node, "InferRows", lambda it, own=own: (request_of(it.request, rows, own), it.keys.extend([""] * 7)))
            self.assertEqual(counted() - before, 2 + 7)
        sql = "SELECT inputs.age AS age, parameters FROM m"
        logged = eventually("all rows are logged", lambda: len(it := nodes[0].query(sql)) == 4 * 3 * 7 and it)
        self.assertEqual(collections.Counter(row["age"] for row in logged), dict.fromkeys(range(7), 4 * 3))
        self.assertEqual({json.dumps(row["parameters"]) for row in logged}, {'{"channel": "web"}'})


@pytest.mark.long
class LatencyGate(unittest.TestCase):
    def test_the_verdict_follows_the_speed_of_a_version_and_not_its_weight(self):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        with mock.patch.dict(os.environ, STARLING_PYTHON=sys.executable, STARLING_PYTHON_ENV="PYTHONPATH"):
            node = Node()
        self.addCleanup(node.stop)
        for label, slowness in [("v1", 1), ("same", 1), ("slow", 4)]:
            (folder / label).mkdir()
            (folder / label / "model.py").write_text(
                f"import time, pandas  # {label}\nsample = pandas.DataFrame({{'age': [1.5], 'id': [1]}})\n"
                "independent_rows = True\n"
                f"def predict(rows):\n    time.sleep({slowness} * (0.003 + 0.001 * len(rows)))\n    return rows['age']\n"
            )
            node.run("model", "push", "m", folder / label, "--label", label, "--max-batch", 64)
        rows = [{"age": 1, "id": 1}] * 60

        def verdict(name):
            for _ in range(5):
                call(node, "InferRows", lambda it: (request_of(it.request, rows), it.keys.extend([""] * len(rows))))
            return re.search(r"p50 latency: .*\): (passed|failed)$", node.run("rollout", "status", name), re.MULTILINE)

        for name, weight, expected in [("slow", "5%", "failed"), ("same", "75%", "passed")]:
            steps = [{"weight": weight, "pause": "untilApproved"}, {"weight": "100%"}]
            spec = {"model": "m", "to": name, "strategy": {"canary": {"steps": steps}}, "interval": "500ms"}
            node.apply("Rollout", name, spec | {"gates": [{"latencyP50": {"maxRatio": 1.5, "minSamples": 30}}]})
            self.assertEqual(eventually("the gate decides", lambda it=name: verdict(it))[1], expected)
            if expected == "failed":
                # The verdict shows before the rollback, and the next rollout needs the model for itself.
                self.assertEqual(node.attempt("rollout", "status", name, "--wait").returncode, 7)


class SharedRuns(unittest.TestCase):
    def test_a_reversed_score_holds_a_canary(self):
        node = Node()
        self.addCleanup(node.stop)
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        versions = {
            label: {"artifact": graph(folder, body, inputs="float[N] age"), "batching": {"maxBatch": 64}}
            for label, body in [("v1", "score = Identity(age)"), ("v2", "score = Neg(age)")]
        }
        node.apply("Model", "m", {"versions": versions, "route": {"v1": 100}})
        eventually("the newest features are on", lambda: node.attempt("get", "teams").returncode == 0)
        strategy = {"canary": {"steps": [{"weight": "50%", "pause": "1h"}, {"weight": "100%"}]}}
        node.apply("Rollout", "r", {"model": "m", "to": "v2", "strategy": strategy, "interval": "200ms"})
        numbers = random.Random(1)

        def fill(message):
            message.request.model_name = "m"
            add_input(message.request, "age", "FP32", [numbers.gauss(0, 10) for _ in range(ROWS)])
            message.keys.extend([""] * ROWS)

        def is_held():
            call(node, "InferRows", fill)
            return ", held," in status(node, "r")

        eventually("the rollout is held", is_held)
        self.assertIn(
            "v2 predicts a high score for 100% of the rows for which v1 predicts a low score", status(node, "r")
        )


class InferRows(unittest.TestCase):
    def setUp(self):
        self.redis, self.first = Redis(), Node()
        self.addCleanup(self.redis.stop)
        self.addCleanup(self.first.stop)
        self.second = Node("--join", self.first.peer)
        self.addCleanup(self.second.stop)
        for number in range(40):
            self.redis.put(f"c:{number}", **({"income": number * 100} | ({"tenure": 7} if number % 5 else {})))
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        versions = {}
        for label, features in [("v1", ["age", "income"]), ("v2", ["age", "income", "tenure"])]:
            (folder / f"{label}.onnx").write_bytes(sum_of(*features))
            versions[label] = {"artifact": folder / f"{label}.onnx", "batching": {"maxBatch": 16}}
        self.first.apply("Lookup", "store", {"redis": {"url": self.redis.url, "key": "c:{id}"}, "deadline": "5s"})
        inputs = {"income": {"lookup": "store"}, "tenure": {"lookup": "store", "default": 0.5}}
        spec = {"versions": versions, "route": {"v1": 100}, "inputs": inputs, "capture": {}, "passThrough": ["id"]}
        self.first.apply("Model", "m", spec | {"placement": {"replicas": 1}})
        steps = [{"weight": "40%", "pause": "1h"}, {"weight": "100%"}]
        self.first.apply(
            "Rollout", "r", {"model": "m", "to": "v2", "strategy": {"canary": {"steps": steps}}, "gates": []}
        )
        self.second.run("rollout", "status", "r")

    def ask(self, node, rows, change=lambda request: None):
        """The outcomes of the rows by both calls, and the number of responses of `InferRows`."""

        def one_by_one(message):
            for row in rows:
                request_of(request := message.requests.add(), [row])
                request.parameters["routing_key"].string_param = row["key"]
                change(request)

        def all_at_once(message):
            request_of(message.request, rows)
            message.keys.extend(row["key"] for row in rows)
            change(message.request)

        alone = [outcome(answer) for part in call(node, "InferAll", one_by_one) for answer in part.answers]
        parts = call(node, "InferRows", all_at_once)
        together = {}
        for part in parts:
            for place, row in enumerate(part.rows):
                self.assertNotIn(row, together)
                own = (values[place] if values else None for values in (part.decisions, part.defaults))
                together[row] = outcome(part.answer, place, *own)
        return alone, [together[row] for row in range(len(rows))], len(parts)

    def test_each_row_gets_what_it_would_get_alone(self):
        chance, answered = random.Random(101), {}
        # The store lacks the ids from 40 on, and `income` has no default.
        for node, ids in [(self.first, 40), (self.second, 40), (self.first, 42), (self.second, 42)]:
            rows = [{"id": chance.randrange(ids), "age": chance.randrange(90), "key": f"k{n}"} for n in range(ROWS)]
            eventually("it knows where both versions are", lambda it=node: self.knows(it))
            alone, together, responses = self.ask(node, rows)
            self.assertEqual([written for written, _ in together], [written for written, _ in alone])
            self.assertTrue(responses < ROWS / 8 or ids > 40, responses)
            answered |= {decision: (written, row) for (written, decision), row in zip(together, rows) if decision}
        kinds = collections.Counter((written[1], written[3]) for written, _ in answered.values())
        self.assertEqual(set(kinds), {("v1", ""), ("v2", ""), ("v2", "tenure")})
        self.assertGreater(len(answered), 3.8 * ROWS)

        def logged():
            sql = "SELECT decision, version, inputs.age AS age, kept.id AS id, outputs.score AS score FROM m"
            found = {row["decision"]: row for row in self.first.query(sql) if row["decision"] in answered}
            return found if len(found) == len(answered) else None

        for decision, found in eventually("all rows are logged", logged).items():
            (score, version, *_), row = answered[decision]
            self.assertEqual(
                [found[it] for it in ("score", "version", "age", "id")], [score, version, row["age"], row["id"]]
            )

    @pytest.mark.long
    def test_with_any_feature_the_rows_are_answered_counted_and_logged_as_they_are_alone(self):
        rows = [{"id": number % 42, "age": number, "key": f"k{number}"} for number in range(60)]
        eventually("it knows where both versions are", lambda: self.knows(self.first) and self.knows(self.second))
        self.first.apply("Ranking", "m", {"items": "id", "top": 1})
        features = {
            "ranking": lambda request: None,
            "listed outputs": lambda request: [request.outputs.add(name=name) for name in ("score", "id")],
            "explanation": lambda request: setattr(request.parameters["factors"], "int64_param", 2),
            "own parameter": lambda request: setattr(request.parameters["channel"], "string_param", "web"),
        }
        pairs = []
        for (name, change), node in zip(features.items(), itertools.cycle((self.first, self.second))):
            alone, together, _ = self.ask(node, rows, change)
            self.assertEqual([written for written, _ in together], [written for written, _ in alone], name)
            pairs += [(one, other) for (_, one), (_, other) in zip(alone, together, strict=True) if one]
        self.assertGreater(len(pairs), 50 * len(features))
        metrics = "".join(node.ask("GET", "/metrics", port="metrics")[2].decode() for node in (self.first, self.second))
        counted = sum(map(int, re.findall(r'(?m)^starling_inference_requests_total.*code="OK".* (\d+)$', metrics)))
        self.assertEqual(counted, 2 * len(pairs))
        sql = "SELECT decision, version, arm, propensity, parameters, inputs, outputs, kept FROM m WHERE outcome = 'OK'"
        found = eventually("all rows are logged", lambda: len(it := self.first.query(sql)) == counted and it)
        logged = {row.pop("decision"): row for row in found}
        self.assertEqual([logged[one] for one, _ in pairs], [logged[other] for _, other in pairs])

    def knows(self, node):
        return all(
            version.get("loaded_on") for version in listed(json.loads(node.run("get", "versions", "m", "-o", "json")))
        )


if __name__ == "__main__":
    unittest.main()
