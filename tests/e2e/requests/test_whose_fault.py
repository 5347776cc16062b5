"""What is said of requests and switches that go wrong: to the caller, to the operator, in the log and to webhooks."""

import http.server
import json
import subprocess
import tempfile
import threading
import time
import unittest
from pathlib import Path

import onnx_file
from node import BINARY, HANG_SECONDS, ROOT, Node, eventually, listed

TESTDATA = ROOT / "tests/models/testdata"


def setUpModule():
    global node, folder
    temporary = tempfile.TemporaryDirectory(prefix="starling-interop-")
    unittest.addModuleCleanup(temporary.cleanup)
    folder = Path(temporary.name)
    node = Node()
    unittest.addModuleCleanup(node.stop)


def command(*arguments):
    """Exit code, and stdout and stderr together."""
    line = [BINARY, "--server", node.grpc, *map(str, arguments)]
    done = subprocess.run(line, capture_output=True, text=True, timeout=HANG_SECONDS)
    return done.returncode, done.stdout + done.stderr


def tensor(name, shape):
    count = 1
    for length in shape:
        count *= length
    return {"name": name, "datatype": "FP32", "shape": shape, "data": [1] * count}


class WhoseFault(unittest.TestCase):
    def test_a_switch_between_differing_signatures_says_so_and_what_it_costs_callers_is_seen(self):
        (folder / "three.onnx").write_bytes(onnx_file.identity([("x", "y", "FP32", [-1, 3])]))
        node.serve("wider", "v1", onnx_file.identity([("x", "y", "FP32", [-1, 2])]))
        node.run("model", "push", "wider", folder / "three.onnx", "--label", "v2")
        differs = "input 'x' is FP32 [-1,3] instead of FP32 [-1,2], output 'y' is FP32 [-1,3] instead of FP32 [-1,2]"
        code, said = command("route", "set", "wider", "v1=90", "v2=10")
        self.assertEqual(code, 5)
        self.assertIn(f"version 'v2' cannot serve the requests of 'v1': {differs}", said)
        self.assertIn("--force", said)
        strategy = {"canary": {"steps": [{"weight": "100%"}]}}
        manifest = {"apiVersion": "starling/v1", "kind": "Rollout", "metadata": {"name": "wider"}}
        manifest["spec"] = {"model": "wider", "to": "v2", "strategy": strategy}
        (folder / "wider.yaml").write_text(json.dumps(manifest))
        code, said = command("apply", "-f", folder / "wider.yaml")
        self.assertNotEqual(code, 0)
        self.assertIn(f"spec.to: version 'v2' cannot serve the requests of 'v1': {differs}", said)
        code, said = command("route", "set", "wider", "v2=100")
        self.assertEqual(code, 0)
        self.assertIn(f"warning: route of wider: 'v2' has different inputs or outputs from 'v1': {differs}", said)
        self.assertEqual(node.infer("wider", {"inputs": [tensor("x", [1, 2])]})[0], 400)

        def refused():
            [route] = listed(json.loads(node.run("get", "routes", "wider", "-o", "json")))
            return [(each["version"], each["errors"]) for each in route["traffic"] if each["wrong_input"]]

        self.assertEqual(eventually("the refusal is counted", refused), [("v2", 0)])
        self.assertEqual(command("route", "set", "wider", "v1=90", "v2=10", "--force")[0], 0)

    def test_inputs_whose_lengths_disagree_are_named_to_the_caller(self):
        node.serve("sum", "v1", TESTDATA / "sum_of_two.onnx")
        status, answer = node.infer("sum", {"inputs": [tensor("ids", [1, 3]), tensor("mask", [1, 4])]})
        self.assertEqual(status, 400)
        self.assertIn("axis 'tokens' must be equally long wherever it occurs, and is 3 in input 'ids' and 4 in input 'mask'", answer["error"])
        self.assertNotIn("onnxruntime", answer["error"])

    def test_what_the_runtime_warns_of_with_every_request_is_logged_once_with_the_models_name(self):
        node.serve("one-row", "v1", TESTDATA / "output_of_one_row.onnx")
        for rows in range(2, 30):
            self.assertEqual(node.infer("one-row", {"inputs": [tensor("x", [rows, 2])]})[0], 200)
        warnings = [line for line in node.log().splitlines() if "does not match actual shape" in line]
        self.assertEqual(len(warnings), 1, warnings)
        self.assertEqual(json.loads(warnings[0])["model"], "one-row")

    def test_a_busy_webhook_is_told_when_it_wants_to_be(self):
        came = []

        class Receiver(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                came.append((time.monotonic(), body))
                self.send_response(429 if len(came) == 1 else 200)
                self.send_header("Retry-After", "1")
                self.send_header("Content-Length", "0")
                self.end_headers()

            def log_message(self, *_):
                pass

        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Receiver)
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        model = onnx_file.identity([("x", "y", "FP32", [-1, 2])])
        (folder / "same.onnx").write_bytes(model)
        node.serve("told", "v1", model)
        node.run("model", "push", "told", folder / "same.onnx", "--label", "v2")
        webhook = f"http://127.0.0.1:{server.server_port}/services/secret"
        strategy = {"canary": {"steps": [{"weight": "50%", "pause": "1h"}, {"weight": "100%"}]}}
        spec = {"model": "told", "to": "v2", "strategy": strategy, "notify": [{"webhook": webhook}]}
        manifest = {"apiVersion": "starling/v1", "kind": "Rollout", "metadata": {"name": "told"}, "spec": spec}
        (folder / "told.yaml").write_text(json.dumps(manifest))
        node.run("apply", "-f", folder / "told.yaml")
        node.run("rollout", "abort", "told", "--why", "slow")
        eventually("the webhook is told", lambda: len(came) == 2)
        (first, _), (second, body) = came
        self.assertGreaterEqual(second - first, 1)
        self.assertEqual(body["text"], "Rollout told of model told was aborted: slow")
        self.assertIn("127.0.0.1", node.log())
        self.assertNotIn("secret", node.log())


if __name__ == "__main__":
    unittest.main()
