"""Nodes with GPUs, also full and broken ones. `fake_cuda.c` and `fake_driver.c` stand in for them."""

import itertools
import json
import os
import pickle
import re
import subprocess
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
from chain_cases import EMBEDDER, graph, network, texts, through
from onnx_file import identity
from sklearn.preprocessing import StandardScaler

from node import FETCHED_RUNTIME, ROOT, Node, eventually

MODEL = identity([("x", "y", "FP32", [-1])])
# It fails like PyTorch after an id beyond an embedding table. Each call notes its process.
CODE = """
import ctypes, os, time
if {loads_cuda}:
    ctypes.CDLL("{folder}/libcuda.so.1")
sample = {{"x": [1, 2]}}
health_probes = False
is_lost = False

def predict(rows):
    global is_lost
    with open("{folder}/calls", "a") as calls:
        print(os.getpid(), file=calls)
    is_lost |= 1000 in rows["x"]
    if is_lost:
        raise RuntimeError("CUDA error: device-side assert triggered")
    if -1 in rows["x"]:
        raise ValueError("unknown product 'CUDA'")
    if -2 in rows["x"]:
        raise ValueError("unknown product")
    if 500 in rows["x"]:
        time.sleep(0.05)
    return {{"y": rows["x"] * 2}}
"""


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

    def noted(self, name):
        """The lines that were added to a file since the last call."""
        lines = (self.folder / name).read_text().split()
        (self.folder / name).write_text("")
        return lines

    def predict(self, node, rows, model="m"):
        status, _, answer = node.post(f"/v1/models/{model}:predict", {"instances": rows})
        self.assertEqual(status, 200, answer)
        return json.loads(answer)["predictions"]

    def table(self, rows):
        file = self.folder / "rows.ndjson"
        file.write_text("".join(json.dumps({"x": row}) + "\n" for row in rows))
        return file

    def job(self, node, rows, model="m", **spec):
        """Returns the finished command, and the rows that the job has written."""
        output = Path(tempfile.mkdtemp(dir=self.folder))
        places = {"from": self.table(rows), "to": f"{output}/", "format": "ndjson", "write": "append"}
        name = f"j{len(list(self.folder.iterdir()))}"
        node.apply("Job", name, {"model": model, **places, **spec})
        done = node.attempt("job", "run", name, "--wait")
        lines = [line for file in sorted(output.glob("*.ndjson")) for line in file.read_text().splitlines()]
        return done, list(map(json.loads, lines))

    def run_locally(self, node, rows, *model):
        flags = ["--from", self.table(rows), "--to", "-", "--format", "ndjson", "--device", "cuda:0"]
        with mock.patch.dict(os.environ, {"ORT_DYLIB_PATH": str(self.library)}):
            return node.attempt("run", *model, *flags, "--quarantine", self.folder / "bad.ndjson")

    def assert_fails(self, done, reason):
        self.assertNotEqual(done.returncode, 0, done.stdout + done.stderr)
        printed = " ".join((done.stdout + done.stderr).split())
        self.assertIn(reason, printed)
        self.assertNotIn("be scored", printed, "no row is to blame")

    def driver(self, *names):
        """Returns the variables with which a node finds these libraries."""
        source = Path(__file__).with_name("fake_driver.c")
        for name in names:
            subprocess.run(["cc", "-shared", "-fPIC", "-o", self.folder / name, source], check=True)
        return {"LD_LIBRARY_PATH": str(self.folder)}


class Gpus(WithGpus):
    def reported(self, node):
        """The first digits of the UUID of each GPU that has metrics."""
        metrics = node.ask("GET", "/metrics", port="metrics")[2].decode()
        return re.findall(r'^nv_gpu_utilization\{gpu_uuid="GPU-(\d\d)', metrics, re.MULTILINE)

    @pytest.mark.long
    def test_a_node_reports_only_the_gpus_that_it_may_use(self):
        with mock.patch.dict(os.environ, self.driver("libnvidia-ml.so.1") | {"CUDA_VISIBLE_DEVICES": "1"}):
            self.assertEqual(self.reported(self.node()), ["02"])

    @pytest.mark.long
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

    @pytest.mark.long
    def test_an_operator_that_the_cpu_lacks_is_tried_on_a_gpu(self):
        # The CPU has no kernel of this operator for BF16, and so the stand-in has none either.
        (self.folder / "m.onnx").write_bytes(identity([("x", "y", "BF16", [-1])], "Sqrt"))
        push = ["model", "push", "m", self.folder / "m.onnx", "--device", "gpu"]
        self.assertIn("push the model to a node that has one", self.node().attempt(*push).stderr)
        (self.folder / "full-0").touch()
        self.assertIn("CUDA failure 2", self.gpu_node("cuda:0,cpu").attempt(*push).stderr)

    @pytest.mark.long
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

    @pytest.mark.long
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

    @pytest.mark.long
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

    @pytest.mark.long
    def test_a_job_keeps_a_version_for_the_cpu_off_the_gpu(self):
        node = self.gpu_node("cuda:0,cpu", "--job-places", self.folder)
        node.serve("m", "v1", MODEL, "--device", "cpu")
        (self.folder / "in.csv").write_text("x\n1\n")
        node.apply("Job", "j", {"model": "m", "from": self.folder / "in.csv", "to": f"{self.folder}/out/"})
        node.run("job", "run", "j", "--wait")
        self.assertEqual(set((self.folder / "sessions").read_text().split()), {"cpu"})

    @pytest.mark.long
    def test_a_node_lists_its_gpus(self):
        with mock.patch.dict(os.environ, self.driver("libnvidia-ml.so.1", "libcuda.so.1")):
            node = self.gpu_node("cuda:0,cpu")
        line = "cuda:0  GPU-02000000-0000-0000-0000-000000000000  0 of 0 MiB in use"
        eventually("it has reported", lambda: line in node.run("describe", "node", node.node_id()))

    @pytest.mark.long
    def test_gpu_options_that_cannot_be_honored_are_refused_by_name(self):
        node = self.gpu_node("cuda:0,cpu")
        (self.folder / "m.onnx").write_bytes(MODEL)
        for flags, reason in [
            (["--fp16"], "fp16 needs TensorRT"),
            (["--shapes", "x=1,2,3"], "shapes needs TensorRT"),
            (["--shapes", "z=1,2,3"], "'z', which is not an input"),
            (["--shapes", "x=1x1,2x2,3x3"], "does not fit the input's shape [-1]"),
            (["--shapes", "x=1,4,3"], "must be the smallest, the usual and the largest"),
            (["--shapes", "x=1,2,3", "--max-batch", "4"], "allows 3 rows"),
            (["--gpus", "1,2"], "the version has gpus: [1, 2], and this node has cuda:0"),
            (["--gpus", "0", "--device", "cpu"], "have no effect"),
        ]:
            done = node.attempt("model", "push", "m", self.folder / "m.onnx", *flags)
            self.assertNotEqual(done.returncode, 0)
            self.assertIn(reason, done.stderr)

    @pytest.mark.long
    def test_a_version_fails_if_all_gpus_are_full(self):
        node = self.gpu_node("cuda:0,cuda:1,cpu")
        for number in (0, 1):
            (self.folder / f"full-{number}").touch()
        (self.folder / "m.onnx").write_bytes(MODEL)
        done = node.attempt("model", "push", "m", self.folder / "m.onnx")
        self.assertEqual(done.returncode, 1)
        self.assertIn("out of memory", done.stderr)

    @pytest.mark.long
    def test_the_words_of_a_fatal_error_alone_do_not_stop_the_node(self):
        node = self.gpu_node("cuda:0,cpu")
        node.serve("m", "v1", MODEL)
        (self.folder / "error").touch()
        status_of(node)
        self.assertFalse((self.folder / "error").exists())
        self.assertEqual(status_of(node), 200)
        self.assertEqual(node.ask("GET", "/livez")[0], 200)

    @pytest.mark.long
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


class Limits(WithGpus):
    def most_rows(self):
        return max(map(int, self.noted("rows")))

    def test_texts_run_in_larger_batches_unless_memory_lacks_and_keep_their_vectors(self):
        node = self.gpu_node("cuda:0,cpu")
        node.serve("on-cpu", "v1", EMBEDDER, "--device", "cpu")
        node.serve("m", "v1", EMBEDDER, "--max-batch", "256")
        for seed in range(5):
            rows = texts(200, seed)
            np.testing.assert_allclose(self.predict(node, rows), self.predict(node, rows, "on-cpu"), atol=1e-5)
        # 12 tokens each, of which a run on a CPU has 512.
        rows = [max(texts(50), key=len)] * 200
        self.noted("rows")
        expected = self.predict(node, rows)
        self.assertEqual(self.most_rows(), 200)
        (self.folder / "memory").write_text("64")
        np.testing.assert_allclose(self.predict(node, rows), expected, atol=1e-5)

    def test_slow_first_runs_of_each_size_do_not_prevent_batches(self):
        (self.folder / "plans").write_text("400")
        node = self.gpu_node("cuda:0,cpu")
        node.serve("m", "v1", MODEL, "--max-run-time", "1500ms")
        self.noted("rows")
        self.predict(node, [1] * 32)
        self.assertGreaterEqual(self.most_rows(), 16)

    def test_a_lack_of_memory_gives_smaller_runs_and_is_never_the_fault_of_a_row(self):
        (self.folder / "memory").write_text("3")
        node, rows = self.gpu_node("cuda:0,cpu", "--job-places", self.folder), list(range(40))
        node.serve("m", "v1", MODEL, "--gpu-memory", "1GiB")
        self.assertEqual(self.predict(node, rows), rows)
        self.assertEqual([row["y"] for row in self.job(node, rows)[1]], rows)
        (self.folder / "memory").write_text("0")
        self.noted("sessions")
        status, _, answer = node.post("/v1/models/m:predict", {"x": 1})
        self.assertEqual((status, "--gpu-memory" in answer), (500, True), answer)
        self.assertEqual(self.noted("sessions"), [], "a probe would need more memory")
        self.assert_fails(self.run_locally(node, rows, "m"), "--gpu-memory")


class FirstRun(WithGpus):
    def test_a_gpu_that_cannot_run_a_row_fails_the_push_and_a_table(self):
        node, net = self.gpu_node("cuda:0,cpu"), network(self.folder / "net.onnx", 3, 3)
        (self.folder / "broken-0").touch()
        for model in ([net], [EMBEDDER], [net, net]):
            self.assert_fails(node.attempt("model", "push", "m", *model), "cuDNN is unavailable")
            node.run("model", "delete", "m")
        self.assert_fails(self.run_locally(node, [[1, 2, 3]], net), "cuDNN is unavailable")

    @pytest.mark.long
    def test_one_broken_gpu_of_two_gets_no_requests_and_no_job(self):
        for broken in (0, 1):
            with self.subTest(broken=broken):
                (self.folder / f"broken-{broken}").touch()
                (self.folder / f"broken-{1 - broken}").unlink(missing_ok=True)
                node = self.gpu_node("cuda:0,cuda:1", "--job-places", self.folder)
                node.serve("m", "v1", MODEL)
                eventually("the broken GPU is set aside", lambda node=node: '"delay":"60s"' in node.log())
                with ThreadPoolExecutor(4) as pool:
                    self.assertEqual(set(pool.map(status_of, [node] * 40)), {200})
                self.assertEqual([row["y"] for row in self.job(node, [1, 2])[1]], [1, 2])

    def test_the_gpu_is_not_blamed_for_a_row_that_the_cpu_refuses_too(self):
        text = "(int64[n] x) => (float[n] y) {index = Sub(x, first) y = Gather(w, index)}"
        model = graph(self.folder / "m.onnx", text, first=np.int64([7000]), w=np.float32([5]))
        node = self.gpu_node("cuda:0,cpu")
        (self.folder / "error").touch()
        node.serve("m", "v1", model)
        self.assertFalse((self.folder / "error").exists())
        self.assertEqual(self.predict(node, [7000]), [5])


class PythonModels(WithGpus):
    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.dict(os.environ, self.driver("libcuda.so.1"), STARLING_PYTHON_ENV="PYTHONPATH"))
        self.server = self.gpu_node("cuda:0,cpu", "--job-places", self.folder)

    def serve(self, name, *flags, loads_cuda=True):
        (self.folder / name).mkdir()
        (self.folder / name / "model.py").write_text(CODE.format(folder=self.folder, loads_cuda=loads_cuda))
        self.server.serve(name, "v1", self.folder / name, *flags)
        self.noted("calls")

    def ask(self, value):
        return self.server.post("/v1/models/m:predict", {"x": value})

    def test_a_bad_request_costs_one_restart_and_the_words_alone_cost_none(self):
        self.serve("m", loads_cuda=False)
        self.assertEqual(self.ask(-2)[0], 400)
        [first] = self.noted("calls")
        self.assertEqual([self.ask(value)[0] for value in (-1, 3)], [400, 200])
        self.assertEqual(self.noted("calls"), [first] * 3)
        self.assertIn("device-side assert", self.ask(1000)[2])
        eventually("another process answers", lambda: self.ask(3)[0] == 200)
        calls = self.noted("calls")
        self.assertEqual((calls.count(first), len(set(calls))), (2, 2))
        self.assertFalse(Path("/proc", first).exists())

    @pytest.mark.long
    def test_the_other_requests_of_its_batch_are_answered(self):
        self.serve("m", "--max-batch", "4", "--max-queue-delay", "500ms")
        with ThreadPoolExecutor(4) as pool:
            statuses = [answer[0] for answer in pool.map(self.ask, [3, 1000, 4, 5])]
        self.assertEqual(statuses, [200, 500, 200, 200])

    @pytest.mark.long
    def test_a_table_loses_only_its_bad_rows(self):
        rows = [3, 1000, 4, 5, 6, 1000, 7]
        for name, flags in {"single": [], "batched": ["--max-batch", "4"]}.items():
            with self.subTest(name):
                self.serve(name, *flags)
                done, scored = self.job(self.server, rows, name, maxErrors=2)
                self.assertEqual([row["y"] for row in scored], [6, 8, 10, 12, 14], done.stderr)

    @pytest.mark.long
    def test_a_job_starts_one_process_if_its_model_loads_cuda(self):
        self.serve("m", "--max-batch", "500")
        self.assertEqual(len(self.job(self.server, [500] * 40_000)[1]), 40_000)
        # The phases of a job load the model one after the other. Processes that run together would take turns.
        turns = [process for process, _ in itertools.groupby(self.noted("calls"))]
        self.assertEqual(len(turns), len(set(turns)))


class Graphs(WithGpus):
    def test_only_convolutions_in_fp16_get_tf32(self):
        node = self.gpu_node("cuda:0,cpu")
        for name, element, weights, body, expected in [
            ("half", "float16", "float16", "y = Conv(x, w)", "true"),
            ("single", "float", "float32", "y = Conv(x, w)", "false"),
            ("cast", "float", "float16", "wide = Cast<to = 1>(w) y = Conv(x, wide)", "false"),
            ("other", "float16", "float16", "y = Mul(x, w)", "false"),
        ]:
            text = f"({element}[n,1,2,2] x) => ({element}[n,1,2,2] y) {{ {body} }}"
            node.serve(name, "v1", graph(self.folder / "m.onnx", text, w=np.ones((1, 1, 1, 1), weights)))
            self.assertEqual(self.options()["use_tf32"], expected, name)

    def test_tensorrt_takes_no_name_with_a_colon(self):
        node = self.gpu_node("tensorrt:0,cpu")
        for model, name, exit_code in [("keras", "input:0", 5), ("torch", "onnx::Gemm_0", 0)]:
            (file := self.folder / "m.onnx").write_bytes(identity([(name, "y", "FP32", [-1])]))
            node.serve(model, "v1", file)
            self.assertIn("CUDA and not TensorRT, because TensorRT cannot take", node.run("describe", "model", model))
            done = node.attempt("model", "push", f"{model}-half", file, "--fp16")
            self.assertEqual(done.returncode, exit_code, done.stderr)
            self.assertIn("a name that has no colon", done.stdout + done.stderr)

    @pytest.mark.long
    def test_trees_run_on_the_cpu_unless_the_version_asks_for_a_gpu(self):
        node, trees = self.gpu_node("cuda:0,cpu", "--job-places", self.folder), ROOT / "tests/models/trees/trees.onnx"
        for name, flags, uses_gpu in [
            ("m", [], False),
            ("gpu", ["--device", "gpu"], True),
            ("own", ["--gpus", "0"], True),
        ]:
            node.serve(name, "v1", trees, *flags)
            self.assertEqual("cuda:0" in self.noted("sessions"), uses_gpu, name)
            width = json.loads(node.ask("GET", f"/v2/models/{name}")[2])["inputs"][0]["shape"][1]
            done, scored = self.job(node, [[0.5] * width], name)
            self.assertEqual((len(scored), "cuda:0" in self.noted("sessions")), (1, uses_gpu), done.stderr)

    def test_a_package_for_the_cpu_that_has_overwritten_the_one_for_gpus_is_named(self):
        self.library.write_bytes(Path(os.environ.get("ORT_DYLIB_PATH", FETCHED_RUNTIME)).read_bytes())
        (self.folder / "libonnxruntime_providers_cuda.so").touch()
        (self.folder / "build_and_package_info.py").write_text("package_name = 'onnxruntime'\n")
        with self.assertRaisesRegex(AssertionError, "pip uninstall onnxruntime onnxruntime-gpu"):
            self.gpu_node("cuda:0")


class Chains(WithGpus):
    def test_networks_get_cuda_and_the_options_of_their_version(self):
        node, net = self.gpu_node("tensorrt:0,tensorrt:1,cpu"), network(self.folder / "net.onnx", 3, 3)
        node.serve("m", "v1", net, net, "--gpus", "1", "--gpu-memory", "2MiB")
        np.testing.assert_allclose(self.predict(node, [[1, 2, 3]]), through(net, through(net, [[1, 2, 3]])), atol=1e-6)
        self.assertEqual([device for device in self.noted("sessions") if device != "cpu"], ["cuda:1"] * 2)
        self.assertEqual(self.options()["gpu_mem_limit"], "2097152")
        self.assertNotIn("trt_engine_cache_path", self.options())
        self.assert_fails(node.attempt("model", "push", "half", net, net, "--fp16"), "fp16")

    def test_trees_after_a_network_run_on_the_cpu(self):
        node, trees = self.gpu_node("cuda:0,cpu"), ROOT / "tests/models/trees/trees.onnx"
        node.serve("trees", "v1", trees)
        width = json.loads(node.ask("GET", "/v2/models/trees")[2])["inputs"][0]["shape"][1]
        net, rows = network(self.folder / "net.onnx", 3, width), [[1, 2, 3]]
        node.serve("m", "v1", net, trees)
        self.assertEqual(self.predict(node, rows), self.predict(node, through(net, rows).tolist(), "trees"))
        self.assertEqual(self.noted("sessions").count("cuda:0"), 1)

    @pytest.mark.long
    def test_a_network_after_python_uses_the_gpu_whose_failure_is_no_bad_row(self):
        self.enterContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"))
        node, net = self.gpu_node("cuda:0,cpu"), network(self.folder / "net.onnx", 3, 2)
        model, rows = StandardScaler().fit([[0, 1, 2], [1, 4, 7]]), [[1, 2, 3]]
        (self.folder / "model.pkl").write_bytes(pickle.dumps(model))
        steps = [self.folder / "model.pkl", net, "--engine", "python"]
        node.serve("m", "v1", *steps)
        np.testing.assert_allclose(self.predict(node, rows), through(net, model.transform(rows)), atol=1e-6)
        self.assertIn("cuda:0", self.noted("runs"))
        # With a golden sample, the table's rows are the first that the GPU gets.
        request = {"inputs": [{"name": "input", "datatype": "FP64", "shape": [1, 3], "data": rows[0]}]}
        golden = self.folder / "golden.json"
        golden.write_text(json.dumps({"request": request, "response": node.infer("m", request)[1]}))
        node.serve("m", "v2", *steps, "--golden", golden)
        (self.folder / "broken-0").touch()
        self.assert_fails(
            self.run_locally(node, rows * 3, "m", "--trust-code", "--map", "x=input"), "step 'net.onnx': cuDNN"
        )


if __name__ == "__main__":
    unittest.main()
