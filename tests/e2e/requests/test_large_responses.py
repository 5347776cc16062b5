"""A response above the node's budget is refused with a number of rows that fits, and smaller ones wait for memory."""

import json
import re
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import grpc
import pytest
from onnx_file import message, model, number, text, value
from tritonclient.grpc import service_pb2, service_pb2_grpc

from node import HANG_SECONDS, Node, eventually

CLASSES = 1000
# Gives the smallest budget for responses, 128 MiB.
SMALLEST = ("--max-request-bytes-in-flight", "64MiB")
LONG_STRINGS = 'sample = [1.0]\ndef predict(numbers): return ["x" * int(number) for number in numbers]\n'


def wide_model():
    """Repeats the one number of each row for each class."""
    axis = message(5, text(1, "axis") + number(3, 1) + number(20, 2))
    graph = message(1, text(1, "x") * CLASSES + text(2, "y") + text(4, "Concat") + axis) + text(2, "wide")
    return model(graph + message(11, value("x", "FP32", [-1, 1])) + message(12, value("y", "FP32", [-1, CLASSES])))


def setUpModule():
    global node
    node = Node(*SMALLEST)
    unittest.addModuleCleanup(node.stop)
    node.serve("wide", "v1", wide_model())


def strings(at, rows):
    status, _, body = at.post("/v1/models/strings:predict", [100_000.0] * rows)
    return status, body


def plain(rows):
    status, _, body = node.post("/v1/models/wide:predict", [{"x": 1}] * rows)
    return status, body


def protocol(rows, **fields):
    request = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [rows, 1], "data": [1] * rows}], **fields}
    status, _, body = node.ask("POST", "/v2/models/wide/infer", json.dumps(request).encode())
    return status, body[:1000].decode(errors="replace")


def advised_rows(refusal):
    return int(re.search(r"Send at most ([\d,]+) rows", refusal)[1].replace(",", ""))


class LargeResponses(unittest.TestCase):
    def follow_advice(self, send, rows):
        status, refusal = send(rows)
        self.assertEqual(status, 413, refusal[:300])
        self.assertIn(f"the response to {rows:,} rows", refusal)
        status, body = send(advised_rows(refusal))
        self.assertEqual(status, 200, body[:300])

    def test_plain_json(self):
        self.follow_advice(plain, 5000)

    @pytest.mark.long
    def test_the_protocol_takes_more_rows_in_binary_than_in_json(self):
        self.follow_advice(protocol, 5000)
        self.assertEqual(protocol(5000, parameters={"binary_data_output": True})[0], 200)

    def test_grpc(self):
        channel = self.enterContext(grpc.insecure_channel(node.grpc, [("grpc.max_receive_message_length", -1)]))

        def send(rows):
            request = service_pb2.ModelInferRequest(model_name="wide", raw_input_contents=[bytes(4 * rows)])
            request.inputs.add(name="x", datatype="FP32", shape=[rows, 1])
            return service_pb2_grpc.GRPCInferenceServiceStub(channel).ModelInfer(request, timeout=HANG_SECONDS)

        with self.assertRaises(grpc.RpcError) as raised:
            send(20_000)
        self.assertEqual(raised.exception.code(), grpc.StatusCode.OUT_OF_RANGE)
        rows = advised_rows(raised.exception.details())
        self.assertEqual(list(send(rows).outputs[0].shape), [rows, CLASSES])

    @pytest.mark.long
    def test_concurrent_requests_wait_for_their_share(self):
        with ThreadPoolExecutor(8) as pool:
            self.assertEqual([status for status, _ in pool.map(plain, [1000] * 8)], [200] * 8)

    def serve_strings(self, at):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (folder / "model.py").write_text(LONG_STRINGS)
        at.serve("strings", "v1", folder, "--max-batch", "64")

    @pytest.mark.long
    def test_long_strings_of_a_python_model_count_at_their_real_size(self):
        self.serve_strings(node)
        self.follow_advice(partial(strings, node), 1000)

    @pytest.mark.long
    def test_the_refusal_of_a_forwarded_request_reaches_the_caller(self):
        first = Node(*SMALLEST)
        self.addCleanup(first.stop)
        self.serve_strings(first)
        first.apply("Model", "strings", {"placement": {"replicas": 1}})
        second = Node("--join", first.peer, *SMALLEST)
        self.addCleanup(second.stop)
        eventually("the second node serves", lambda: strings(second, 1)[0] == 200)
        # One of the two has no replica.
        for entry in (first, second):
            self.follow_advice(partial(strings, entry), 1000)


if __name__ == "__main__":
    unittest.main()
