"""Every refused request is counted and logged for its model, whatever its protocol."""

import json
import queue
import unittest

import numpy as np
import onnx_file
from sum_model import sum_of
from tritonclient import grpc
from tritonclient.utils import InferenceServerException

from node import HANG_SECONDS, Node, eventually, listed

SECRET = "ann-900-55-1234"


def setUpModule():
    global node
    node = Node("--max-request-bytes", "65536")
    unittest.addModuleCleanup(node.stop)


def tensor(name, datatype="FP32", value=1):
    return {"name": name, "datatype": datatype, "shape": [1], "data": [value]}


def serve(model, file=None):
    node.serve(model, "v1", file or sum_of("amount", "km"))
    node.apply("Model", model, {"capture": {}})


def post(path, body, **headers):
    body = body if isinstance(body, bytes) else json.dumps(body).encode()
    return node.ask("POST", path, body, {name.replace("_", "-"): value for name, value in headers.items()})[0]


def counts(model):
    [route] = listed(json.loads(node.run("get", "routes", model, "-o", "json")))
    return [(each["wrong_input"], each["errors"]) for each in route["traffic"]]


class Refusals(unittest.TestCase):
    def assert_recorded(self, model, count):
        """Returns the logged errors in their order."""
        eventually("all are counted", lambda: counts(model) == [(count, 0)])
        rows = node.query(f"SELECT * FROM {model} ORDER BY time")
        self.assertEqual([(row["outcome"], row["principal"]) for row in rows], [("INVALID_ARGUMENT", "local")] * count)
        self.assertNotIn(SECRET, "".join(row["error"] for row in rows))
        return [row["error"] for row in rows]

    def test_over_rest(self):
        serve("rest")
        predict, invocations = "/v1/models/rest:predict", "/v1/models/rest/invocations"
        infer = "/v2/models/rest/infer"
        named = [
            (predict, {"km": 1}),
            (predict, {"km": 1, "total": 1}),
            (predict, {"km": 1, "amount": SECRET}),
            (invocations, {"dataframe_split": {"columns": ["km", "total"], "data": [[1, 1]]}}),
            (invocations, {"dataframe_records": [{"km": 1, "amount": SECRET}]}),
            (infer, {"inputs": [tensor("km")]}),
            (infer, {"inputs": [tensor("total"), tensor("km")]}),
            (infer, {"inputs": [tensor("km"), tensor("amount", value=SECRET)]}),
        ]
        for path, body in named:
            self.assertEqual(post(path, body), 400, body)
        for path in (predict, invocations, infer):
            self.assertEqual(post(path, f'{{"{SECRET}'.encode()), 400)
        self.assertEqual(post(predict, b" " * 70_000), 413)
        self.assertEqual(post(invocations, b"PAR1", content_type="application/vnd.apache.parquet"), 415)
        self.assertEqual(post(predict, {"km": 1, "amount": 1}, x_starling_min_epoch="soon"), 400)
        self.assertEqual(post(infer, b"\x89PNG", content_type="image/png"), 400)
        for error in self.assert_recorded("rest", len(named) + 7)[: len(named)]:
            self.assertIn("'amount'", error)

    def test_over_grpc_and_its_stream(self):
        serve("calls")

        def sent(name, datatype="FP32", dtype=np.float32):
            return grpc.InferInput(name, [1], datatype).set_data_from_numpy(np.ones(1, dtype))

        requests = [
            ([sent("km")], {}),
            ([sent("km"), sent("amount", "BOOL", bool)], {}),
            ([sent("km"), sent("amount")], {"parameters": {"routing_key": "k" * 2_000}}),
        ]
        errors = queue.Queue()
        with grpc.InferenceServerClient(node.grpc) as client:
            client.start_stream(lambda result, error: errors.put(error))
            for inputs, options in requests:
                with self.assertRaises(InferenceServerException):
                    client.infer("calls", inputs, **options)
                client.async_stream_infer("calls", inputs, **options)
                self.assertIsNotNone(errors.get(timeout=HANG_SECONDS))
        self.assert_recorded("calls", 6)

    def test_over_the_endpoints_for_texts(self):
        serve("texts", onnx_file.identity([("text", "echo", "BYTES", [-1])]))
        self.assertEqual(post("/v1/embeddings", {"model": "texts"}), 400)
        self.assertEqual(post("/v1/rerank", {"model": "texts", "query": 1, "documents": [SECRET]}), 400)
        self.assert_recorded("texts", 2)

    def test_a_token_for_another_model_adds_nothing(self):
        serve("closed")
        token = node.run("token", "create", "other", "--role", "predictor", "--models", "rest").strip()
        for path in ("/v1/models/closed:predict", "/v2/models/closed/infer", "/v1/embeddings"):
            self.assertIn(post(path, {"model": "closed"}, authorization=f"Bearer {token}"), (400, 403, 404))
        self.assertEqual(post("/v1/models/closed:predict", {}), 400)
        self.assert_recorded("closed", 1)
