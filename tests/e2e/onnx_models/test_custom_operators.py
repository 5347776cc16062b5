"""Operators that ONNX Runtime does not have: a library by configuration, text in, label out."""

import os
import subprocess
import sys
import sysconfig
import tempfile
import unittest
from pathlib import Path

# ONNX Runtime reports to its makers otherwise, from its import on.
os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")

import numpy as np
import onnxruntime
import pyarrow.parquet
import tritonclient.grpc as grpcclient

from node import BINARY, FETCHED_RUNTIME, HANG_SECONDS, ROOT, Node, eventually
from sum_model import sum_of

TEXT_LABEL = ROOT / "tests/models/testdata/text_label.onnx"
[OPERATORS] = map(str, (ROOT / ".cache/onnx-extensions/onnxruntime_extensions").glob("*.so"))
LIBPYTHON = f"libpython{sys.version_info.major}.{sys.version_info.minor}.so.1.0"
INSTALL_LIMIT_SECONDS = 300
TEXTS = ["thank you", "where is it, naïve café?", "the end"]


def libpython():
    """The library whose symbols the operators need: of this Python, else of the system."""
    own = Path(sysconfig.get_config_var("LIBDIR") or "/nowhere") / LIBPYTHON
    if own.exists():
        return str(own)
    if loads(LIBPYTHON):
        return LIBPYTHON
    package = LIBPYTHON.removesuffix(".so.1.0")
    raise AssertionError(f"{LIBPYTHON} is missing; install it: apt-get install {package}")


def loads(library):
    probe = f"import ctypes; ctypes.CDLL({library!r})"
    return subprocess.run([sys.executable, "-c", probe], capture_output=True, check=False).returncode == 0


class CustomOperatorsTest(unittest.TestCase):
    def test_text_goes_in_and_labels_come_out(self):
        node = Node("--preload-libraries", libpython(), "--custom-op-libraries", OPERATORS)
        try:
            node.serve("junk-filter", "v1", TEXT_LABEL)
            texts = np.array([b"You won a PRIZE today", b"see you at noon", b"  prize"], dtype=object)
            with grpcclient.InferenceServerClient(node.grpc) as client:
                tensor = grpcclient.InferInput("text", texts.shape, "BYTES")
                tensor.set_data_from_numpy(texts)
                labels = client.infer("junk-filter", [tensor]).as_numpy("label")
            self.assertEqual(labels.tolist(), [b"junk", b"ham", b"junk"])
        finally:
            node.stop()

    def test_without_the_library_the_push_is_refused_with_the_reason(self):
        node = Node()
        try:
            with self.assertRaisesRegex(AssertionError, "ai.onnx.contrib:StringLower.*is not a registered function/op"):
                node.run("model", "push", "junk-filter", TEXT_LABEL)
        finally:
            node.stop()

    def test_versions_that_load_together_after_a_restart_all_load_at_the_first_attempt(self):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        library, log = folder / "many_domains.so", folder / "node.log"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("many_domains.c")], check=True)
        node = Node(log=log.open("wb"))
        self.addCleanup(node.stop)
        models = ["a", "b", "c", "d"]
        for model in models:
            node.serve(model, "v1", sum_of(model))
        node.end()
        node.start_again("--custom-op-libraries", library)
        for model in models:
            eventually(f"{model} answers", lambda: node.post(f"/v1/models/{model}:predict", {model: 1})[0] == 200)
        self.assertEqual([line for line in log.read_text().splitlines() if "cannot be loaded" in line], [])


class PretrainedTest(unittest.TestCase):
    """The example of examples/custom-operators: a graph with its tokenizer, on a table here and on a node."""

    @classmethod
    def setUpClass(cls):
        folder = tempfile.TemporaryDirectory()
        cls.addClassCleanup(folder.cleanup)
        cls.folder = Path(folder.name)
        script = ROOT / "examples/custom-operators/text_embeddings.py"
        subprocess.run([sys.executable, script], cwd=cls.folder, check=True, timeout=INSTALL_LIMIT_SECONDS)
        options = onnxruntime.SessionOptions()
        options.register_custom_ops_library(OPERATORS)
        session = onnxruntime.InferenceSession(cls.folder / "sentences.onnx", options)
        table = "id,review\n" + "".join(f'{place},"{text}"\n' for place, text in enumerate(TEXTS))
        (cls.folder / "reviews.csv").write_text(table)
        cls.expected = [session.run(None, {"text": np.array([text], object)})[0][0] for text in TEXTS]

    def test_a_column_of_text_becomes_a_column_of_embeddings(self):
        named = {"STARLING_PRELOAD_LIBRARIES": libpython(), "STARLING_CUSTOM_OP_LIBRARIES": OPERATORS}
        environment = {"ORT_DYLIB_PATH": str(FETCHED_RUNTIME), **os.environ, **named}
        command = [BINARY, "run", "sentences.onnx", "--from", "reviews.csv", "--to", "embeddings.parquet"]
        subprocess.run(command, cwd=self.folder, env=environment, check=True, timeout=INSTALL_LIMIT_SECONDS)
        answers = pyarrow.parquet.read_table(self.folder / "embeddings.parquet")
        self.assertEqual(answers.column_names, ["id", "review", "embedding"])
        np.testing.assert_allclose(answers["embedding"].to_pylist(), self.expected, atol=1e-5)

    def test_a_node_embeds_what_it_is_asked(self):
        node = Node("--preload-libraries", libpython(), "--custom-op-libraries", OPERATORS)
        self.addCleanup(node.stop)
        node.serve("sentences", "v1", self.folder / "sentences.onnx")
        request = {"inputs": [{"name": "text", "datatype": "BYTES", "shape": [1], "data": TEXTS[:1]}]}
        status, answer = node.infer("sentences", request)
        self.assertEqual(status, 200, answer)
        np.testing.assert_allclose(answer["outputs"][0]["data"], self.expected[0], atol=1e-5)
        with self.assertRaisesRegex(AssertionError, "does not take 3 rows at once; `starling run` scores them"):
            node.run("predict", "sentences", "--input", self.folder / "reviews.csv")


class StartTest(unittest.TestCase):
    def start(self, *flags):
        """What a node says that cannot start."""
        with tempfile.TemporaryDirectory() as folder:
            ports = [flag for name in ("rest", "grpc", "metrics", "peer") for flag in (f"--{name}-port", "0")]
            command = [BINARY, "serve", "--data-dir", folder, *ports, *flags]
            environment = dict(os.environ)
            runtime = next(ROOT.glob(".cache/onnxruntime/*/libonnxruntime.so"), None)
            if runtime:
                environment.setdefault("ORT_DYLIB_PATH", str(runtime))
            done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, env=environment, check=False)
            self.assertEqual(done.returncode, 2, done.stderr)
            return done.stderr

    def test_a_library_that_is_missing_stops_the_start_with_its_path_and_the_words_of_the_loader(self):
        said = self.start("--custom-op-libraries", "/nowhere/libops.so")
        self.assertIn("the library of custom operators /nowhere/libops.so cannot be loaded:", said)
        self.assertIn("cannot open shared object file", said)
        said = self.start("--preload-libraries", "/nowhere/libfirst.so")
        self.assertIn("the library /nowhere/libfirst.so cannot be loaded:", said)
        self.assertIn("cannot open shared object file", said)

    def test_operators_that_are_written_against_python_say_how_to_have_it(self):
        said = self.start("--custom-op-libraries", OPERATORS)
        self.assertRegex(said, "undefined symbol: Py.*`preload_libraries` .* names those that it expects to find")

    def test_a_device_that_is_asked_for_and_absent_stops_the_start_and_names_the_library(self):
        for device, library in [("cuda:0", "libonnxruntime_providers_cuda.so"), ("tensorrt:0", "libonnxruntime_providers_tensorrt.so")]:
            said = self.start("--devices", f"{device},cpu")
            self.assertIn(f"device {device} cannot be used: {library} is not in", said)
        self.assertIn("'gpu' is not a device; write cpu, cuda:NUMBER or tensorrt:NUMBER", self.start("--devices", "gpu"))


if __name__ == "__main__":
    unittest.main()
