"""A rollout without `gates` rolls back a candidate that fails, and is held if the predictions are grossly different."""

import itertools
import json
import random
import sys
import tempfile
import unittest
from pathlib import Path

import numpy as np
import pytest
import tritonclient.grpc as triton
from receivers import StandIn
from recorded_server import RecordedServer
from tiny_releases import graph, status, status_once_stopped

from node import Node, eventually

CANARY = {"canary": {"steps": [{"weight": "50%", "pause": "1s"}, {"weight": "100%"}]}}
# The first step lasts until a gate or a user ends it.
OPEN_CANARY = {"canary": {"steps": [{"weight": "50%", "pause": "1h"}, {"weight": "100%"}]}}

WRITES_CALLS = """
sample = {{"a": [0]}}
health_probes = True

def predict(inputs):
    with open({calls!r}, "a") as calls:
        print(*inputs["a"], file=calls)
    return {{"score": [0.5] * len(inputs["a"])}}
"""


def setUpModule():
    global folder, node
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-default-gates-")))
    node = Node()
    unittest.addModuleCleanup(node.stop)
    wait_for_features(node)


def wait_for_features(server):
    def is_accepted():
        spec = {"strategy": CANARY, "gates": [{"similarOutputs": {}}]}
        manifest = {"apiVersion": "starling/v1", "kind": "Template", "metadata": {"name": "probe"}, "spec": spec}
        return server.attempt("apply", "-f", "-", text=json.dumps(manifest)).returncode == 0

    eventually("the newest features are on", is_accepted)


def scaled(factor):
    return graph(folder, "price = Mul(a, factor)", "float[N] price", constants=f"float factor = {{{factor}}}")


def start(server, name, stable, candidate, strategy, **fields):
    server.serve(name, "v1", stable)
    server.run("model", "push", name, candidate)
    server.apply("Rollout", name, {"model": name, "to": "v2", "strategy": strategy, "interval": "200ms", **fields})


def predict(server, name, key=None, **row):
    code, _, text = server.post(f"/v1/models/{name}:predict", row, key and {"x-starling-key": key})
    return code, json.loads(text)


class DefaultGates(unittest.TestCase):
    def setUp(self):
        self.random = random.Random(1)

    def test_a_candidate_that_fails_is_rolled_back(self):
        def table(values):
            constants = f"float[{len(values)}] scores = {{{', '.join(values)}}}"
            return graph(folder, "score = Gather(scores, plan)", inputs="int64[N] plan", constants=constants)

        start(node, "failing", table("1234"), table("12"), OPEN_CANARY)
        text = status_once_stopped(node, "failing", lambda: predict(node, "failing", plan=3))
        self.assertRegex(text, "rolled back.*error rate: v2 is at 100%.*limit 2%")
        self.assertEqual(eventually("v1 serves", lambda: predict(node, "failing", plan=3)[1].get("score")), 4)

    def test_different_outputs_hold_it_and_no_reason_quotes_a_prediction(self):
        start(node, "cents", scaled(1), scaled(100), OPEN_CANARY)
        text = status_once_stopped(node, "cents", lambda: predict(node, "cents", a=self.random.choice([7391, 8642])))
        self.assertRegex(text, r", held,.*outputs differ: `price` is above \S+ in \S+ of v2's predictions")
        self.assertIn("v2 keeps 50% of the traffic until you run `starling rollout abort cents`", text)
        self.assertEqual(node.attempt("rollout", "status", "cents", "--wait").returncode, 8)

        node.run("rollout", "abort", "cents")
        stored = node.run("rollout", "history", "cents") + node.run("events")
        self.assertIn("outputs differ", stored)
        self.assertNotRegex(text + stored, r"\b(7,?391|8,?642|739,?100|864,?200)\b")

    def test_swapped_classes_of_equal_frequency_hold_it(self):
        def labels(ids):
            constants = f"int64[2] ids = {{{ids}}}"
            return graph(folder, "label = Gather(ids, plan)", "int64[N] label", "int64[N] plan", constants)

        start(node, "swapped", labels("0, 1"), labels("1, 0"), OPEN_CANARY)
        text = status_once_stopped(node, "swapped", lambda: predict(node, "swapped", plan=self.random.randrange(2)))
        reason = "v2 predicts class 1 for 100% of the rows for which v1 predicts class 0, and for 0% of those"
        self.assertRegex(text, f", held,.*outputs differ: {reason}")

    def test_features_in_the_wrong_order_hold_it(self):
        def price(feature):
            return graph(folder, f"price = Identity({feature})", "float[N] price", "float[N] a, float[N] b")

        def send():
            predict(node, "reordered", a=self.random.uniform(100, 300), b=self.random.uniform(100, 300))

        start(node, "reordered", price("a"), price("b"), OPEN_CANARY)
        text = status_once_stopped(node, "reordered", send)
        self.assertRegex(text, ", held,.*outputs differ: v2 and v1 order the same rows differently by `price`")

    @pytest.mark.long
    def test_code_with_side_effects_gets_no_request_of_the_candidate(self):
        def script(version):
            path = folder / version / "model.py"
            path.parent.mkdir()
            path.write_text(WRITES_CALLS.format(calls=str(folder / f"{version}.calls")))
            return path.parent

        python = Node("--python", sys.executable)
        self.addCleanup(python.stop)
        wait_for_features(python)
        start(python, "audited", script("v1"), script("v2"), CANARY)
        # The sample, and the rows that a push derives from it, have smaller numbers.
        numbers = itertools.count(10)
        text = status_once_stopped(python, "audited", lambda: predict(python, "audited", a=next(numbers)))
        self.assertIn(", promoted,", text)
        stable, candidate = [set((folder / f"{version}.calls").read_text().split()) for version in ("v1", "v2")]
        self.assertGreater(len(candidate), 100)
        self.assertEqual([number for number in stable & candidate if int(number) >= 10], [])

    @pytest.mark.long
    def test_a_class_that_the_version_does_not_declare_is_not_named(self):
        def labels(second):
            constants = f'string[2] names = {{"secret-a", "{second}"}}'
            return graph(folder, "label = Gather(names, plan)", "string[N] label", "int64[N] plan", constants)

        start(node, "words", labels("secret-b"), labels("secret-a"), OPEN_CANARY)
        text = status_once_stopped(node, "words", lambda: predict(node, "words", plan=self.random.randrange(2)))
        self.assertIn("outputs differ: one class is", text)
        self.assertNotIn("secret", text + node.run("rollout", "history", "words") + node.run("events"))

    @pytest.mark.long
    def test_a_resumed_rollout_is_promoted_on_three_nodes(self):
        nodes = [Node()]
        self.addCleanup(nodes[0].stop)
        for _ in range(2):
            nodes.append(Node("--join", nodes[0].peer))
            self.addCleanup(nodes[-1].stop)
        wait_for_features(nodes[0])
        start(nodes[1], "price", scaled(1), scaled(100), OPEN_CANARY)
        # The leader gets no request, so all samples come from reports.
        followers = itertools.cycle(nodes[1:])

        def send():
            self.assertEqual(predict(next(followers), "price", a=self.random.uniform(1, 2))[0], 200)

        self.assertRegex(status_once_stopped(nodes[2], "price", send), ", held,.*outputs differ")
        nodes[2].run("rollout", "resume", "price")
        eventually("the difference is accepted", lambda: "accepted by a user" in status(nodes[2], "price"))
        nodes[2].run("rollout", "promote", "price")
        self.assertIn(", promoted,", status_once_stopped(nodes[2], "price", send))
        for server in nodes:
            self.assertEqual(predict(server, "price", a=1), (200, {"price": 100}))

    @pytest.mark.long
    def test_twenty_routing_keys_are_too_few_for_a_hold(self):
        start(node, "regions", scaled(1), scaled(100), CANARY)
        keys = itertools.cycle(range(20))
        text = status_once_stopped(node, "regions", lambda: predict(node, "regions", f"region-{next(keys)}", a=1))
        self.assertIn(", promoted,", text)

    @pytest.mark.long
    def test_the_contact_of_an_automation_is_notified_of_the_hold(self):
        receiver = StandIn()
        self.addCleanup(receiver.shutdown)
        registry = RecordedServer({"/model.onnx": (200, "application/octet-stream", scaled(100).read_bytes())})
        self.addCleanup(registry.stop)
        node.serve("nightly", "v1", scaled(1))
        node.apply("Contact", "team", {"webhook": {"url": receiver.url}})
        node.apply("Template", "plain", {"strategy": OPEN_CANARY, "interval": "200ms"})
        action = {"push": {"model": "nightly", "from": f"{registry.url}/model.onnx"}, "rollout": {"template": "plain"}}
        node.apply("Automation", "nightly", {"when": {"webhook": {}}, "do": action, "notify": ["team"]})
        node.run("automation", "run", "nightly")

        def holds():
            for _ in range(20):
                predict(node, "nightly", a=self.random.uniform(1, 2))
            return [body for _, body in receiver.of("/") if body["event"] == "held"]

        [hold] = eventually("the hold is notified", holds)
        self.assertIn("outputs differ: `price`", hold["why"])


@pytest.mark.long
class RefusedByCandidate(unittest.TestCase):
    def start(self, name, strategy):
        candidate = graph(folder, "score = Add(a, tenure)", inputs="float[N] a, float[N] tenure")
        start(node, name, graph(folder, "score = Neg(a)"), candidate, strategy, newInputs=["tenure"])

    def test_the_stable_version_serves_a_grpc_request_and_the_gate_fails(self):
        self.start("grpc", OPEN_CANARY)
        client = self.enterContext(triton.InferenceServerClient(node.grpc))
        tensor = triton.InferInput("a", [1], "FP32").set_data_from_numpy(np.float32([40]))

        def send():
            result = client.infer("grpc", [tensor])
            self.assertEqual(result.as_numpy("score").tolist(), [-40])
            self.assertEqual(result.get_response().parameters["starling_version"].string_param, "v1")

        self.assertRegex(status_once_stopped(node, "grpc", send), "rolled back.*error rate: v2 is at 100%")

    def test_a_copy_without_the_new_input_fails_the_gate_of_a_shadow(self):
        self.start("copied", {"shadow": {"for": "1h"}})

        def send():
            self.assertEqual(predict(node, "copied", a=40), (200, {"score": -40}))

        self.assertRegex(status_once_stopped(node, "copied", send), "rolled back.*error rate: v2 is at 100%")
