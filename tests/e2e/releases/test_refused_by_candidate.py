"""A request that only a rollout's candidate refuses is served by the stable version, and is the candidate's error."""

import json
import subprocess
import tempfile
import unittest
from pathlib import Path

import onnx.parser

from node import BINARY, HANG_SECONDS, Node, eventually, listed


def setUpModule():
    global node, folder
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory()))
    node = Node()
    unittest.addModuleCleanup(node.stop)
    for label, inputs, body in (
        ("v1", "float[N] age", "Neg(age)"),
        ("v2", "float[N] age, float[N] tenure", "Add(age, tenure)"),
    ):
        text = f'<ir_version: 8, opset_import: ["": 17]> g ({inputs}) => (float[N] score) {{ score = {body} }}'
        onnx.save(onnx.parser.parse_model(text), folder / f"{label}.onnx")


def start(name, strategy, **fields):
    node.serve(name, "v1", folder / "v1.onnx")
    node.run("model", "push", name, folder / "v2.onnx")
    node.apply("Rollout", name, {"model": name, "newInputs": ["tenure"], "strategy": strategy, "gates": [], **fields})
    eventually("the candidate has traffic", lambda: predict(name, age=1, tenure=2) == (200, 3))


def predict(name, **row):
    status, _, text = node.post(f"/v1/models/{name}:predict", row)
    return status, json.loads(text).get("score")


def counted(name, field):
    [route] = listed(json.loads(node.run("get", "routes", name, "-o", "json")))
    return sum(each[field] for each in route["traffic"] if each["version"] == "v2")


class RefusedByCandidate(unittest.TestCase):
    def test_the_stable_version_serves_a_request_without_the_new_input(self):
        start("canary", {"canary": {"steps": [{"weight": "100%", "pause": "1h"}]}}, to="v2")
        self.assertEqual([predict("canary", age=40) for _ in range(3)], [(200, -40)] * 3)
        command = [BINARY, "--server", node.grpc, "run", "canary", "--from", "-", "--to", "-", "--format", "ndjson"]
        lines = '{"age": 1}\n{"age": 2}\n'
        done = subprocess.run(command, input=lines, text=True, capture_output=True, check=True, timeout=HANG_SECONDS)
        self.assertEqual([json.loads(line)["score"] for line in done.stdout.splitlines()], [-1, -2])

        # Both versions refuse this one.
        tenure = {"name": "tenure", "datatype": "FP32", "shape": [1], "data": [1]}
        self.assertEqual(node.infer("canary", {"inputs": [tenure]})[0], 400)
        eventually("the refusal is counted", lambda: counted("canary", "wrong_input") == 1)
        self.assertEqual(counted("canary", "errors"), 5)

    def test_an_ab_test_needs_retry_on_stable(self):
        for name, retries, statuses in ("plain", False, {200, 400}), ("retrying", True, {200}):
            fields = {"from": "v1", "retryOnStable": retries, "gates": [{"errorRate": {"max": "99%"}}]}
            start(name, {"abTest": {"arms": {"v1": "50%", "v2": "50%"}}}, **fields)
            self.assertEqual({predict(name, age=40)[0] for _ in range(60)}, statuses)
