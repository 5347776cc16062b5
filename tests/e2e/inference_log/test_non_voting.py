"""The predictions that a non-voting node has logged are queried, erased and kept like those of any other node."""

import json
import tempfile
import unittest
from pathlib import Path

import onnx_file

from node import Node, eventually

CAPTURE = {"apiVersion": "starling/v1", "kind": "Model", "metadata": {"name": "echo"}, "spec": {"capture": {}}}
INPUTS = [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [1, 2]}]


class LoggedPredictions(unittest.TestCase):
    def test_they_outlive_the_node_without_shared_storage(self):
        voter = Node("--record-interval", "1h")
        self.addCleanup(voter.stop)
        leaving = Node("--record-interval", "1h", "--non-voting", "--join", voter.peer)
        self.addCleanup(leaving.stop)
        voter.serve("echo", "v1", onnx_file.identity([("x", "y", "FP32", [-1, 2])]))
        # Logging is turned on after the node has joined.
        with tempfile.TemporaryDirectory() as folder:
            manifest = Path(folder) / "echo.yaml"
            manifest.write_text(json.dumps(CAPTURE))
            voter.run("apply", "-f", manifest)

        def predict(customer):
            return leaving.infer("echo", {"inputs": INPUTS, "parameters": {"customer": customer}})[0]

        def customers():
            sql = "SELECT parameters.customer AS customer FROM echo WHERE parameters.customer <> '' ORDER BY customer"
            return [row["customer"] for row in json.loads(voter.run("query", sql, "-o", "json", "--allow-missing"))]

        eventually("it logs", lambda: predict("") == 200 and leaving.metric("starling_recorded_predictions_total"))
        self.assertEqual(predict("ada"), 200)
        self.assertEqual(customers(), ["ada"])

        self.assertEqual(predict("bob"), 200)
        voter.run("forget", "echo", "--where", "parameters.customer = 'bob'")

        self.assertEqual(predict("cay"), 200)
        leaving.end()
        self.assertEqual(len(json.loads(voter.run("get", "nodes", "-o", "json"))), 1, leaving.log())
        self.assertEqual(customers(), ["ada", "cay"])


if __name__ == "__main__":
    unittest.main()
