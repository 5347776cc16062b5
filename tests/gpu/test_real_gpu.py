"""A node on a real GPU predicts what NumPy and the CPU compute.

`make test-gpu` sets DEVICE and the runtime. DEVICE=cpu checks the tests themselves.
"""

import json
import os
import unittest
from concurrent.futures import ThreadPoolExecutor

import numpy
import onnxruntime
from convolutions import IMAGE_SHAPE, convolutional_model
from onnx_file import identity
from test_texts import ask, folder_of

from node import Node, eventually

DEVICE = os.environ["DEVICE"]
IS_GPU = DEVICE != "cpu"
ON_DEVICE = ("--device", "gpu") if IS_GPU else ()


class RealGpu(unittest.TestCase):
    def setUp(self):
        self.node = Node("--devices", f"{DEVICE},cpu" if IS_GPU else DEVICE)
        self.addCleanup(self.node.stop)
        model = identity([("x", "y", "FP32", [-1, 16])], "Softmax")
        self.node.serve("m", "v1", model, *ON_DEVICE, "--gpu-memory", "1GiB")

    def assert_predicts(self, rows):
        x = numpy.random.default_rng(rows).normal(size=(rows, 16)).astype("float32")
        tensor = {"name": "x", "datatype": "FP32", "shape": x.shape, "data": x.ravel().tolist()}
        status, _, answer = self.node.post("/v2/models/m/infer", {"inputs": [tensor]})
        self.assertEqual(status, 200, answer)
        expected = numpy.exp(x) / numpy.exp(x).sum(axis=1, keepdims=True)
        numpy.testing.assert_allclose(json.loads(answer)["outputs"][0]["data"], expected.ravel(), rtol=1e-4)

    def test_requests_of_many_sizes_are_right_also_after_a_restart(self):
        self.assertNotIn("CUDA and not TensorRT", self.node.run("describe", "model", "m"))
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(self.assert_predicts, range(1, 200, 3)))
        self.node.end()
        self.node.start_again()
        eventually("it is ready", lambda: self.node.ask("GET", "/readyz")[0] == 200, 300)
        self.assert_predicts(5)

    def test_convolutions_equal_those_of_the_cpu(self):
        # TensorRT may use TF32, which is as precise as FP16.
        for precision, tolerance in [("fp32", 1e-2 if DEVICE.startswith("tensorrt") else 1e-4), ("fp16", 1e-2)]:
            model = convolutional_model(precision)
            self.node.serve(precision, "v1", model, *ON_DEVICE)
            on_cpu = onnxruntime.InferenceSession(model, providers=["CPUExecutionProvider"])
            for rows in (1, 3, 16):
                with self.subTest(precision, rows=rows):
                    images = numpy.random.default_rng(rows).normal(size=(rows, *IMAGE_SHAPE)).astype("float32")
                    tensor = {
                        "name": "image",
                        "datatype": "FP32",
                        "shape": images.shape,
                        "data": images.ravel().tolist(),
                    }
                    status, answer = self.node.infer(precision, {"inputs": [tensor]})
                    self.assertEqual(status, 200, answer)
                    expected = on_cpu.run(None, {"image": images})[0].ravel()
                    numpy.testing.assert_allclose(
                        answer["outputs"][0]["data"], expected, rtol=tolerance, atol=tolerance
                    )

    def test_texts_of_many_lengths_get_the_vectors_of_the_cpu(self):
        folder = folder_of("sentence-transformers/all-MiniLM-L6-v2")
        self.node.serve("on-device", "v1", folder, *ON_DEVICE)
        self.node.serve("on-cpu", "v1", folder, "--device", "cpu")
        draw = numpy.random.default_rng(0)
        words = ["where", "is", "my", "parcel", "late", "again", "refund"]
        texts = [" ".join(draw.choice(words, length)) for length in (0, 400, *draw.integers(1, 100, 30))]
        found, expected = (ask(self.node, model, text=texts)["embedding"] for model in ("on-device", "on-cpu"))
        numpy.testing.assert_allclose(found, expected, atol=2e-3 if DEVICE.startswith("tensorrt") else 1e-4)

    @unittest.skipUnless(IS_GPU, "needs a GPU")
    def test_the_node_lists_its_gpu(self):
        command = ("describe", "node", self.node.node_id())
        eventually("it has reported", lambda: "cuda:0  GPU-" in self.node.run(*command))


if __name__ == "__main__":
    unittest.main()
