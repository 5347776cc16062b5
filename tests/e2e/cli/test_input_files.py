"""What `starling predict` and `starling model golden` make of the files that they are given, on a real node."""

import json
import subprocess
import tempfile
import unittest
from pathlib import Path

import onnx_file
import pyarrow.feather
from node import BINARY, HANG_SECONDS, Node

LOGARITHM = onnx_file.identity([("x", "y", "FP32", [-1, -1])], operator="Log")
CHURN = onnx_file.identity([("tenure", "months", "FP32", [-1, 1]), ("Contract", "kind", "BYTES", [-1, 1])])

MANIFEST = """# Für Kündigungen
apiVersion: starling/v1
kind: Model
metadata:
  name: bought
spec:
  versions:
    v1: {artifact: churn.onnx}
"""


def setUpModule():
    global node, folder
    temporary = tempfile.TemporaryDirectory(prefix="starling-interop-")
    unittest.addModuleCleanup(temporary.cleanup)
    folder = Path(temporary.name)
    node = Node()
    unittest.addModuleCleanup(node.stop)
    node.serve("log", "v1", LOGARITHM)
    node.serve("churn", "v1", CHURN)


def written(name, document):
    file = folder / name
    file.write_text(json.dumps(document))
    return file


class InputFiles(unittest.TestCase):
    def test_a_request_of_the_protocol_keeps_its_shape_and_its_id(self):
        inputs = [{"name": "x", "datatype": "FP32", "shape": [2, 3], "data": [1, 1, 1, 1, 1, 1]}]
        request = written("request.json", {"id": "42", "inputs": inputs, "parameters": {"routing_key": "u7"}})
        answer = json.loads(node.run("predict", "log", "--input", request))
        self.assertEqual((answer["outputs"], answer["id"]), ({"y": [[0, 0, 0], [0, 0, 0]]}, "42"))
        [decision] = json.loads(node.run("get", "decisions", "log", "-o", "json"))
        self.assertEqual((decision["request_id"], decision["routing_key"]), ("42", "parameter"))

    def test_a_sample_with_infinities_is_reproduced(self):
        sample = json.loads(node.run("model", "golden", "log", "--input", written("zero.json", [[0, 1], [1, 0]])))
        self.assertEqual(sample["response"]["outputs"][0]["data"], [["-Infinity", 0], [0, "-Infinity"]])
        model = folder / "log.onnx"
        model.write_bytes(LOGARITHM)
        golden = written("golden.json", sample)
        node.run("model", "push", "log", model, "--label", "v2", "--golden", golden)

    def test_rows_are_taken_as_a_table_has_them(self):
        row = {"tenure": 12, "contract": "month"}
        answer = json.loads(node.run("predict", "churn", "--input", written("row.json", row)))
        self.assertEqual(answer["outputs"], {"months": [[12]], "kind": [["month"]]})
        pyarrow.feather.write_feather(pyarrow.table({name: [value] for name, value in row.items()}), folder / "row.feather")
        answer = json.loads(node.run("predict", "churn", "--input", folder / "row.feather"))
        self.assertEqual(answer["outputs"], {"months": [[12]], "kind": [["month"]]})
        rows = written("rows.json", [row, {"tenure": None, "contract": "year"}])
        answer = json.loads(node.run("predict", "churn", "--input", rows))
        self.assertEqual(answer["outputs"], {"months": [[12], [None]], "kind": [["month"], ["year"]]})

    def test_a_sample_with_missing_values_is_recorded_and_reproduced(self):
        file = folder / "gaps.json"
        for gap in ("NaN", '"NaN"', "null"):
            file.write_text(f"[[1, {gap}]]")
            sample = json.loads(node.run("model", "golden", "log", "--input", file))
            self.assertEqual(sample["request"]["inputs"][0]["data"], [[1, "NaN"]])
        model = folder / "gaps.onnx"
        model.write_bytes(LOGARITHM)
        golden = folder / "golden-gaps.json"
        golden.write_text(json.dumps(sample).replace('"NaN"', "NaN"))
        node.run("model", "push", "log", model, "--label", "gaps", "--golden", golden)

    def test_files_are_read_as_windows_saves_them(self):
        (folder / "churn.onnx").write_bytes(CHURN)
        for encoding in ("utf-8", "utf-8-sig", "utf-16"):
            row = folder / "saved.json"
            row.write_bytes('{"tenure": 12,\r\n "contract": "jährlich"}\r\n'.encode(encoding))
            answer = json.loads(node.run("predict", "churn", "--input", row))
            self.assertEqual(answer["outputs"], {"months": [[12]], "kind": [["jährlich"]]}, encoding)
            (folder / "saved.yaml").write_bytes(MANIFEST.replace("\n", "\r\n").encode(encoding))
            self.assertIn("bought", node.run("apply", "--dry-run", "-f", folder / "saved.yaml"), encoding)

    def test_a_manifest_in_another_encoding_is_refused(self):
        for encoding in ("utf-16-le", "utf-16-be", "cp1252"):
            (folder / "other.yaml").write_bytes(f"{MANIFEST}# Größe\n".encode(encoding))
            done = node.attempt("apply", "--dry-run", "-f", folder / "other.yaml")
            self.assertEqual((done.returncode, "save it as UTF-8" in done.stderr), (2, True), done.stderr)

    def test_the_rest_port_is_recognised(self):
        command = [BINARY, "--server", node.rest, "predict", "log", "--input", written("one.json", [[1]])]
        done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS)
        self.assertEqual(done.returncode, 2, done.stderr)
        self.assertIn("is --server the REST port?", done.stderr)


if __name__ == "__main__":
    unittest.main()
