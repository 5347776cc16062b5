"""The OpenAPI documents are valid, generated clients get right answers, and schemathesis finds no server error on a
node that this test starts on loopback."""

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
TYPESCRIPT = "typescript@5.9.3"
# The model `echo` returns this row, with `_out` after each name.
ROW = {"plan": "pro", "fee": 0.1, "gap": None, "count": 4_000_000_000, "active": True, "tags": ["a", "b"]}

PYTHON_CALLS = """
import json, sys
from openapi_client import *

api = PredictionsApi(ApiClient(Configuration(host=sys.argv[1])))
row = Row(plan="pro", fee=0.1, gap=None, count=4_000_000_000, active=True, tags=["a", "b"], customer="c-17")
one = api.predict(row)
print(json.dumps([one.plan_out, one.fee_out, one.gap_out, one.count_out, one.active_out, one.tags_out, one.customer]))
print(json.dumps(api.invoke(Records(dataframe_records=[row, row])).predictions))
print(json.dumps(api.infer(InferenceRequest.from_json(sys.argv[2])).outputs[0].data))
"""
TYPESCRIPT_CALLS = """
import { Configuration, PredictionsApi, Row } from "./index";
declare const process: { argv: string[] };

async function main() {
    const api = new PredictionsApi(new Configuration({ basePath: process.argv[2] }));
    const row: Row = { plan: "pro", fee: 0.1, gap: null, count: 4e9, active: true, tags: ["a", "b"], customer: "c-17" };
    const one = await api.predict({ row });
    console.log(JSON.stringify([one.planOut, one.feeOut, one.gapOut, one.countOut, one.activeOut, one.tagsOut, one.customer]));
    console.log(JSON.stringify((await api.invoke({ records: { dataframeRecords: [row, row] } })).predictions));
    console.log(JSON.stringify((await api.infer({ inferenceRequest: JSON.parse(process.argv[3]) })).outputs[0].data));
}
main();
"""
JAVA_CALLS = """
import com.fasterxml.jackson.databind.ObjectMapper;
import java.util.*;
import org.openapitools.client.*;
import org.openapitools.client.api.PredictionsApi;
import org.openapitools.client.model.*;

class Calls {
    static void print(Object value) throws Exception { System.out.println(new ObjectMapper().writeValueAsString(value)); }

    public static void main(String[] words) throws Exception {
        var client = new ApiClient();
        client.updateBaseUri(words[0]);
        var api = new PredictionsApi(client);
        var row = new Row().plan("pro").fee(0.1).gap(null).count(4_000_000_000L).active(true).tags(List.of("a", "b")).customer("c-17");
        var one = api.predict(row, null, null);
        print(Arrays.asList(one.getPlanOut(), one.getFeeOut(), one.getGapOut(), one.getCountOut(), one.getActiveOut(), one.getTagsOut(), one.getCustomer()));
        print(api.invoke(new Records().dataframeRecords(List.of(row, row)), null, null).getPredictions());
        print(api.infer(client.getObjectMapper().readValue(words[1], InferenceRequest.class), null).getOutputs().get(0).getData());
    }
}
"""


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
    node.serve("answers", "v1", ROOT / "tests/models/testdata/texts/relevance")
    keep = {
        "apiVersion": "starling/v1",
        "kind": "Model",
        "metadata": {"name": "churn"},
        "spec": {"passThrough": ["customer"]},
    }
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

    def fuzz(self, path, examples, settings="", mode="all"):
        (folder / "schemathesis.toml").write_text(settings)
        checks = "not_a_server_error,status_code_conformance,content_type_conformance"
        # A model's document has one form of plain JSON. A request outside it may be another, with another response.
        checks += "" if mode == "negative" else ",response_schema_conformance"
        options = {"url": f"http://{node.rest}", "checks": checks, "max-examples": examples, "seed": SEED, "mode": mode}
        options |= {"phases": "examples,coverage,fuzzing", "max-redirects": 0, "suppress-health-check": "all"}
        flags = [f"--{name}={value}" for name, value in options.items()]
        self.assert_passes(tool("schemathesis.cli", "run", download(path), *flags))

    def test_the_documents_are_valid(self):
        models = ["churn", "churn/versions/v1", "types", "digits", "answers"]
        files = [download("/openapi.json"), *(download(f"/v1/models/{model}/openapi.json") for model in models)]
        self.assert_passes(tool("openapi_spec_validator", *files))

    def test_no_request_to_a_model_causes_a_server_error(self):
        for model in ("churn", "types"):
            for mode in ("positive", "negative"):
                with self.subTest(model, mode=mode):
                    self.fuzz(f"/v1/models/{model}/openapi.json", EXAMPLES["model"], mode=mode)

    def test_no_request_to_the_server_causes_a_server_error(self):
        eventually("the load is known", lambda: node.ask("GET", "/v1/cluster/scale")[0] == 200)
        self.fuzz("/openapi.json", EXAMPLES["server"], '[parameters]\n"path.model" = "churn"\n"path.version" = "v1"\n')


class GeneratedClients(unittest.TestCase):
    """OpenAPI Generator's clients, made as the guide says."""

    @classmethod
    def setUpClass(cls):
        kinds = {"plan": "BYTES", "fee": "FP64", "gap": "FP32", "count": "UINT32", "active": "BOOL", "tags": "BYTES"}
        shape = lambda name, rows: [rows, 2] if name == "tags" else [rows]
        node.serve(
            "echo", "v1", identity([(name, f"{name}_out", kind, shape(name, -1)) for name, kind in kinds.items()])
        )
        keep = {
            "apiVersion": "starling/v1",
            "kind": "Model",
            "metadata": {"name": "echo"},
            "spec": {"passThrough": ["customer"]},
        }
        (folder / "echo.yaml").write_text(json.dumps(keep))
        node.run("apply", "-f", folder / "echo.yaml")
        cls.document = download("/v1/models/echo/openapi.json")
        data = {name: value if name == "tags" else [value] for name, value in (ROW | {"gap": 1.5}).items()}
        inputs = [{"name": name, "datatype": kinds[name], "shape": shape(name, 1), "data": data[name]} for name in ROW]
        cls.tensors = json.dumps({"inputs": inputs})

    def run_in(self, client, *line):
        environment = {**os.environ, "PYTHONPATH": os.environ["OPENAPI_PACKAGES"]}
        done = subprocess.run(
            line, env=environment, cwd=client, capture_output=True, text=True, timeout=900, check=False
        )
        self.assertEqual(done.returncode, 0, done.stdout[-6_000:] + done.stderr[-6_000:])
        return done.stdout

    def generate(self, language, file, calls, *options):
        jar = Path(os.environ["OPENAPI_PACKAGES"]) / "openapi_generator_cli/openapi-generator.jar"
        self.run_in(
            folder, "java", "-jar", jar, "generate", "-i", self.document, "-g", language, "-o", language, *options
        )
        (folder / language / file).write_text(calls)
        return folder / language

    def assert_right_answers(self, client, *line):
        printed = self.run_in(client, *line, f"http://{node.rest}", self.tensors)
        one, several, tensor = map(json.loads, printed.splitlines())
        self.assertEqual(one, [*ROW.values(), "c-17"])
        self.assertEqual(several, [{f"{name}_out": value for name, value in ROW.items()} | {"customer": "c-17"}] * 2)
        self.assertEqual(tensor, ["pro"])

    def test_python(self):
        client = self.generate("python", "calls.py", PYTHON_CALLS)
        self.assert_right_answers(client, sys.executable, "calls.py")

    def test_typescript(self):
        client = self.generate("typescript-fetch", "calls.ts", TYPESCRIPT_CALLS)
        options = ["--strict", "--target", "es2020", "--module", "commonjs", "--outDir", "built"]
        self.run_in(client, "npx", "--yes", "--package", TYPESCRIPT, "tsc", *options, "calls.ts")
        self.assert_right_answers(client, "node", "built/calls.js")

    def test_java(self):
        client = self.generate("java", "Calls.java", JAVA_CALLS, "--library", "native")
        self.run_in(client, "mvn", "-q", "-B", "dependency:copy-dependencies", "-DincludeScope=compile")
        sources = (client / "src/main/java").rglob("*.java")
        self.run_in(client, "javac", "-cp", "target/dependency/*", "-d", "built", "Calls.java", *sources)
        self.assert_right_answers(client, "java", "-cp", "built:target/dependency/*", "Calls")


if __name__ == "__main__":
    unittest.main()
