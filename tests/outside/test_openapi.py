"""The OpenAPI documents are valid, and schemathesis finds no server error on a node that this test starts on loopback."""

import ipaddress
import json
import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from onnx_file import identity

from node import MODELS, ROOT, Node, eventually

SEED = 60
# The query route starts a process for each request.
EXAMPLES = {"server": 8, "model": 15}


def setUpModule():
    global node, folder
    temporary = tempfile.TemporaryDirectory(prefix="starling-outside-")
    unittest.addModuleCleanup(temporary.cleanup)
    folder = Path(temporary.name)
    node = Node()
    unittest.addModuleCleanup(node.stop)
    assert ipaddress.ip_address(node.rest.rpartition(":")[0]).is_loopback, node.rest
    node.serve("churn", "v1", identity([("x", "y", "FP32", [-1, 3])]), "--columns", "age,income,tenure")
    kinds = {"flag": "BOOL", "small": "UINT8", "whole": "INT64", "text": "BYTES", "double": "FP64"}
    node.serve("types", "v1", identity([(name, f"{name}_out", kind, [-1, 2]) for name, kind in kinds.items()]))
    node.serve("digits", "v1", MODELS / "digits-v1.onnx")
    node.serve("answers", "v1", ROOT / "models/testdata/texts/relevance")
    keep = {"apiVersion": "starling/v1", "kind": "Model", "metadata": {"name": "churn"}, "spec": {"keep": ["customer"]}}
    (folder / "keep.yaml").write_text(json.dumps(keep))
    node.run("apply", "-f", folder / "keep.yaml")


def tool(module, *arguments):
    """Runs a tool with only its own packages, whose versions differ from those of the other tests."""
    environment = {**os.environ, "PYTHONPATH": os.environ["OPENAPI_PACKAGES"], "NO_PROXY": "*", "NO_COLOR": "1"}
    line = [sys.executable, "-m", module, *map(str, arguments)]
    return subprocess.run(line, env=environment, cwd=folder, capture_output=True, text=True, timeout=900, check=False)


def download(path):
    status, _, body = node.ask("GET", path)
    assert status == 200, body
    file = folder / path.strip("/").replace("/", "-")
    file.write_bytes(body)
    return file


class OpenApi(unittest.TestCase):
    def assert_passes(self, done):
        self.assertEqual(done.returncode, 0, done.stdout[-12_000:] + done.stderr)

    def fuzz(self, path, examples, settings=""):
        (folder / "schemathesis.toml").write_text(settings)
        checks = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"
        options = {"url": f"http://{node.rest}", "checks": checks, "max-examples": examples, "seed": SEED}
        options |= {"phases": "examples,coverage,fuzzing", "max-redirects": 0, "suppress-health-check": "all"}
        flags = [f"--{name}={value}" for name, value in options.items()]
        self.assert_passes(tool("schemathesis.cli", "run", download(path), *flags))

    def test_the_documents_are_valid(self):
        models = ["churn", "churn/versions/v1", "types", "digits", "answers"]
        files = [download("/openapi.json"), *(download(f"/v1/models/{model}/openapi.json") for model in models)]
        self.assert_passes(tool("openapi_spec_validator", *files))

    def test_no_request_to_a_model_causes_a_server_error(self):
        for model in ("churn", "types"):
            with self.subTest(model):
                self.fuzz(f"/v1/models/{model}/openapi.json", EXAMPLES["model"])

    def test_no_request_to_the_server_causes_a_server_error(self):
        eventually("the load is known", lambda: node.ask("GET", "/v1/cluster/scale")[0] == 200, limit_seconds=120)
        self.fuzz("/openapi.json", EXAMPLES["server"], '[parameters]\n"path.model" = "churn"\n"path.version" = "v1"\n')


if __name__ == "__main__":
    unittest.main()
