"""Predictions that are NaN are counted, and fail an error gate."""

import json
import subprocess
import tempfile
import unittest
from pathlib import Path

import onnx.parser

from node import BINARY, HANG_SECONDS, Node, eventually


def model(body):
    text = f'<ir_version: 8, opset_import: ["": 17]> g (float[N] x) => (float[N] score) {{ {body} }}'
    return onnx.parser.parse_model(text).SerializeToString()


def setUpModule():
    global node
    node = Node()
    unittest.addModuleCleanup(node.stop)


def counted(name):
    return node.metric(f'starling_inference_non_finite_total{{model="{name}",version="v1"}}')


class NonFinite(unittest.TestCase):
    def test_a_candidate_that_answers_nan_is_rolled_back(self):
        node.serve("broken", "v1", model("score = Sigmoid(x)"))
        path = Path(self.enterContext(tempfile.TemporaryDirectory())) / "v2.onnx"
        path.write_bytes(model("zero = Sub(x, x)  score = Div(zero, zero)"))
        node.run("model", "push", "broken", path)
        steps = [{"weight": "50%", "pause": "1h"}, {"weight": "100%"}]
        plan = {"model": "broken", "to": "v2", "interval": "1s", "strategy": {"canary": {"steps": steps}}}
        node.apply("Rollout", "broken", plan | {"gates": [{"errorRate": {"max": "2%"}}]})

        def status():
            for _ in range(20):
                self.assertEqual(node.post("/v1/models/broken:predict", {"x": 0.5})[0], 200)
            text = node.attempt("rollout", "status", "broken").stdout
            return "rolled back" in text and " ".join(text.split())

        self.assertRegex(eventually("it is rolled back", status), r"is NaN or infinite in \d+ responses")

    def test_one_such_row_in_a_shared_run_counts_once(self):
        node.serve("roots", "v1", model("score = Sqrt(x)"))
        lines = "".join(json.dumps({"x": -1 if row == 7 else row}) + "\n" for row in range(50))
        command = [BINARY, "--server", node.grpc, "run", "roots", "--from", "-", "--to", "-", "--format", "ndjson"]
        subprocess.run(command, input=lines, text=True, capture_output=True, check=True, timeout=HANG_SECONDS)
        self.assertEqual(eventually("it is counted", lambda: counted("roots")), 1)
