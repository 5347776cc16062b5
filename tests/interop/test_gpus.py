"""Nodes with GPUs, also full and broken ones. `fake_cuda.c` and `fake_driver.c` stand in for them."""

import os
import re
import subprocess
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from onnx_file import identity

from node import FETCHED_RUNTIME, Node, eventually

MODEL = identity([("x", "y", "FP32", [-1])])


def status_of(node):
    return node.post("/v1/models/m:predict", {"x": 1.5})[0]


class WithGpus(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.library = self.folder / "libonnxruntime.so"
        runtime = os.environ.get("ORT_DYLIB_PATH", FETCHED_RUNTIME)
        source = Path(__file__).with_name("fake_cuda.c")
        flags = ["-std=gnu17", "-shared", "-fPIC", f'-DRUNTIME="{runtime}"', f'-DCONTROL="{self.folder}"']
        subprocess.run(["cc", *flags, "-o", self.library, source, "-ldl"], check=True)

    def node(self, *flags):
        node = Node(*flags)
        self.addCleanup(node.stop)
        return node

    def gpu_node(self, devices, *flags):
        with mock.patch.dict(os.environ, {"ORT_DYLIB_PATH": str(self.library)}):
            return self.node("--devices", devices, *flags)

    def options(self):
        return dict(line.split("=") for line in (self.folder / "options").read_text().split())


class Gpus(WithGpus):
    def driver(self, *names):
        """Returns the variables with which a node finds these libraries."""
        source = Path(__file__).with_name("fake_driver.c")
        for name in names:
            subprocess.run(["cc", "-shared", "-fPIC", "-o", self.folder / name, source], check=True)
        return {"LD_LIBRARY_PATH": str(self.folder)}

    def reported(self, node):
        """The first digits of the UUID of each GPU that has metrics."""
        metrics = node.ask("GET", "/metrics", port="metrics")[2].decode()
        return re.findall(r'^nv_gpu_utilization\{gpu_uuid="GPU-(\d\d)', metrics, re.MULTILINE)

    def test_a_node_reports_only_the_gpus_that_it_may_use(self):
        with mock.patch.dict(os.environ, self.driver("libnvidia-ml.so.1") | {"CUDA_VISIBLE_DEVICES": "1"}):
            self.assertEqual(self.reported(self.node()), ["02"])

    def test_the_number_of_a_gpu_is_that_of_cuda(self):
        with mock.patch.dict(os.environ, self.driver("libnvidia-ml.so.1", "libcuda.so.1")):
            self.assertEqual(self.reported(self.gpu_node("cuda:0,cpu")), ["02"])
            self.assertEqual(self.reported(self.gpu_node("cuda:1,cuda:0")), ["01", "02"])

    def test_versions_that_need_a_gpu_are_placed_on_the_node_that_has_one(self):
        first = self.node()
        node = self.node("--join", first.peer)
        # The node gets its GPU at a restart, so its labels change.
        node.end()
        with mock.patch.dict(os.environ, {"ORT_DYLIB_PATH": str(self.library)}):
            self.addCleanup(Node("--devices", "cuda:0,cpu", "--join", first.peer, data=node.data).stop)
        (self.folder / "m.onnx").write_bytes(MODEL)
        for name in ("m", "m2", "m3", "m4", "m5", "m6"):
            version = {"artifact": self.folder / "m.onnx", "device": "gpu"}
            first.apply("Model", name, {"versions": {"v1": version}, "placement": {"replicas": 1}})
            first.wait_until_ready(name, "v1")
        eventually("the node without a GPU forwards", lambda: status_of(first) == 200)

    def test_an_operator_that_the_cpu_lacks_is_tried_on_a_gpu(self):
        # The CPU has no kernel of this operator for BF16, and so the stand-in has none either.
        (self.folder / "m.onnx").write_bytes(identity([("x", "y", "BF16", [-1])], "Sqrt"))
        push = ["model", "push", "m", self.folder / "m.onnx", "--device", "gpu"]
        self.assertIn("push the model to a node that has one", self.node().attempt(*push).stderr)
        (self.folder / "full-0").touch()
        self.assertIn("CUDA failure 2", self.gpu_node("cuda:0,cpu").attempt(*push).stderr)

    def test_a_full_gpu_takes_no_version_off_the_other(self):
        for full, other in [(0, 1), (1, 0)]:
            with self.subTest(full=full):
                (self.folder / "sessions").write_text("")
                (self.folder / f"full-{full}").touch()
                (self.folder / f"full-{other}").unlink(missing_ok=True)
                node = self.gpu_node("cuda:0,cuda:1,cpu")
                node.serve("m", "v1", MODEL)
                eventually("the full GPU is set aside", lambda node=node: '"delay":"60s"' in node.log())
                self.assertEqual(status_of(node), 200)
                self.assertEqual(set((self.folder / "sessions").read_text().split()), {"cpu", f"cuda:{other}"})

    def test_every_gpu_is_warmed_up_without_requests(self):
        self.gpu_node("cuda:0,cuda:1,cuda:2").serve("m", "v1", MODEL)
        runs = self.folder / "runs"
        # With more time, health probes could make up for a missing warm-up.
        eventually("each has run", lambda: all(runs.read_text().count(f"cuda:{gpu}") >= 3 for gpu in range(3)), 30)

    def test_a_version_chooses_its_gpus_their_memory_and_fp16(self):
        node = self.gpu_node("tensorrt:0,tensorrt:1,cpu")
        (self.folder / "m.onnx").write_bytes(MODEL)
        version = {"artifact": self.folder / "m.onnx", "options": {"gpus": [1], "gpuMemory": "2MiB", "fp16": True}}
        node.apply("Model", "m", {"versions": {"v1": version}})
        node.wait_until_ready("m", "v1")
        self.assertEqual(status_of(node), 200)
        self.assertEqual(set((self.folder / "sessions").read_text().split()), {"cpu", "cuda:1"})
        options = set((self.folder / "options").read_text().split())
        self.assertLess({"gpu_mem_limit=2097152", "trt_fp16_enable=true"}, options)

    def test_tensorrt_gets_a_profile_and_a_folder_for_the_engine_of_each_version(self):
        node = self.gpu_node("tensorrt:0,cpu")
        node.serve("m", "v1", identity([("x", "y", "FP32", [-1, 2])]), "--max-batch", "4")
        first = self.options()
        self.assertEqual((first["trt_profile_min_shapes"], first["trt_profile_max_shapes"]), ("x:1x2", "x:4x2"))
        self.assertTrue(Path(first["trt_engine_cache_path"]).is_dir())
        status, _, answer = node.post("/v1/models/m:predict", {"instances": [[1, 2]] * 9})
        self.assertEqual((status, answer.count("2")), (200, 9))
        node.end()
        (self.folder / "options").write_text("")
        with mock.patch.dict(os.environ, {"ORT_DYLIB_PATH": str(self.library)}):
            node.start_again()
        eventually("it is loaded again", lambda: "trt_engine_cache_path" in self.options())
        self.assertEqual(self.options(), first)
        node.serve("other", "v1", identity([("x", "y", "FP32", [-1, 2])], "Neg"), "--max-batch", "4")
        self.assertNotEqual(self.options()["trt_engine_cache_path"], first["trt_engine_cache_path"])

    def test_tensorrt_never_sees_a_shape_outside_its_profile(self):
        node, model = self.gpu_node("tensorrt:0,cpu"), identity([("x", "y", "FP32", [-1, -1])])
        node.serve("open", "v1", model)
        self.assertIn("CUDA and not TensorRT, because the input 'x'", node.run("describe", "model", "open"))
        node.serve("m", "v1", model, "--shapes", "x=1x2,2x3,4x5")
        self.assertEqual(self.options()["trt_profile_opt_shapes"], "x:2x3")
        for rows, length, status in [(1, 2, 200), (9, 5, 200), (1, 6, 400), (1, 1, 400)]:
            tensor = {"name": "x", "datatype": "FP32", "shape": [rows, length], "data": [0] * rows * length}
            answer = node.post("/v2/models/m/infer", {"inputs": [tensor]})
            self.assertEqual(answer[0], status, answer)
        self.assertIn("takes 1x2 to 4x5", answer[2])

    def test_a_job_keeps_a_version_for_the_cpu_off_the_gpu(self):
        node = self.gpu_node("cuda:0,cpu", "--job-places", self.folder)
        node.serve("m", "v1", MODEL, "--device", "cpu")
        (self.folder / "in.csv").write_text("x\n1\n")
        node.apply("Job", "j", {"model": "m", "from": self.folder / "in.csv", "to": f"{self.folder}/out/"})
        node.run("job", "run", "j", "--wait")
        self.assertEqual(set((self.folder / "sessions").read_text().split()), {"cpu"})

    def test_a_node_lists_its_gpus(self):
        with mock.patch.dict(os.environ, self.driver("libnvidia-ml.so.1", "libcuda.so.1")):
            node = self.gpu_node("cuda:0,cpu")
        line = "cuda:0  GPU-02000000-0000-0000-0000-000000000000  0 of 0 MiB in use"
        eventually("it has reported", lambda: line in node.run("describe", "node", node.node_id()))

    def test_gpu_options_that_cannot_be_honored_are_refused_by_name(self):
        node = self.gpu_node("cuda:0,cpu")
        (self.folder / "m.onnx").write_bytes(MODEL)
        for flags, reason in [
            (["--fp16"], "fp16 needs TensorRT"),
            (["--shapes", "x=1,2,3"], "shapes needs TensorRT"),
            (["--shapes", "z=1,2,3"], "'z', which is no input"),
            (["--shapes", "x=1x1,2x2,3x3"], "does not fit the input's shape [-1]"),
            (["--shapes", "x=1,4,3"], "must be the smallest, the usual and the largest"),
            (["--shapes", "x=1,2,3", "--max-batch", "4"], "allows 3 rows"),
            (["--gpus", "1,2"], "the version has gpus: [1, 2], and this node has cuda:0"),
            (["--gpus", "0", "--device", "cpu"], "have no effect"),
        ]:
            done = node.attempt("model", "push", "m", self.folder / "m.onnx", *flags)
            self.assertNotEqual(done.returncode, 0)
            self.assertIn(reason, done.stderr)

    def test_a_version_fails_if_all_gpus_are_full(self):
        node = self.gpu_node("cuda:0,cuda:1,cpu")
        for number in (0, 1):
            (self.folder / f"full-{number}").touch()
        (self.folder / "m.onnx").write_bytes(MODEL)
        done = node.attempt("model", "push", "m", self.folder / "m.onnx")
        self.assertEqual(done.returncode, 1)
        self.assertIn("out of memory", done.stderr)

    def test_the_words_of_a_fatal_error_alone_do_not_stop_the_node(self):
        node = self.gpu_node("cuda:0,cpu")
        node.serve("m", "v1", MODEL)
        (self.folder / "error").touch()
        status_of(node)
        self.assertFalse((self.folder / "error").exists())
        self.assertEqual(status_of(node), 200)
        self.assertEqual(node.ask("GET", "/livez")[0], 200)

    def test_a_node_that_has_lost_its_cuda_context_forwards_and_ends(self):
        other = self.node()
        node = self.gpu_node("cuda:0,cpu", "--join", other.peer, "--shutdown-delay", "8s")
        other.serve("m", "v1", MODEL)
        (self.folder / "fault").touch()
        eventually("a run has met the fault", lambda: status_of(node) and not (self.folder / "fault").exists())
        eventually("the node asks for a restart", lambda: node.ask("GET", "/livez")[0] == 503)
        self.assertIn(b"CUDA error 700", node.ask("GET", "/livez")[2])
        eventually("the other node answers for it", lambda: status_of(node) == 200)
        eventually("the node ends", lambda: not node.is_running())
        self.assertEqual((node.exit_code(), status_of(other)), (1, 200))
        node.start_again()
        eventually("it answers again", lambda: status_of(node) == 200)


if __name__ == "__main__":
    unittest.main()
