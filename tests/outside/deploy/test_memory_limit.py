"""In a real control group, the node survives work that is too large, and the models that fit still load and serve."""

import json
import signal
import tempfile
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import numpy as np
import onnx
from onnx import TensorProto, helper, numpy_helper
from stores import Kafka

from node import BINARY, HANG_SECONDS, Node, eventually

MIB = 1 << 20
LIMIT = 512 * MIB
WIDTH = 256
PATIENT = ("--election-timeout-min", "3s", "--election-timeout-max", "6s")
KILLED = r"the node killed it at \d+ MiB, because the memory limit of \d+ MiB was nearly reached"
# The input is the number of MiB that a row takes.
GREEDY = """
sample = {"x": [0, 1]}

def predict(rows):
    return [len(b"x" * (int(x) << 20)) >> 20 for x in rows["x"]]
"""
# A positive input is the number of MiB that the process keeps, and a negative one starts other work.
MODEST = """
import os

sample = {"x": [0, 0]}
kept = []

def read_file():
    with open(FILE, "rb") as file:
        while file.read(1 << 20):
            pass

def fork_workers():
    output, lifeline = os.pipe()
    workers = []
    for _ in range(8):
        if not (worker := os.fork()):
            os.close(lifeline)
            own = b"x" * (2 << 20)
            os.read(output, len(own))
            os._exit(0)
        workers.append(worker)
    read_file()
    os.close(lifeline)
    assert all(os.waitpid(worker, 0)[1] == 0 for worker in workers)

def predict(rows):
    for x in rows["x"]:
        if x < 0:
            {-1: read_file, -2: fork_workers}[x]()
        elif x > 0:
            kept.append(b"x" * (int(x) << 20))
    return [os.getpid() if x else 0 for x in rows["x"]]
"""


class LimitedNode(unittest.TestCase):
    def start(self, limit=LIMIT, locations=()):
        self.limit = limit
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-limit-")))
        lines = Path("/proc/self/cgroup").read_text().splitlines()
        paths = dict(line.split(":", 2)[1:] for line in lines)
        self.is_v1 = "memory" in paths
        parent = "/memory" + paths["memory"] if self.is_v1 else paths[""]
        self.group = Path(f"/sys/fs/cgroup{parent}") / self.folder.name
        self.group.mkdir()
        self.addCleanup(self.group.rmdir)
        self.addCleanup(eventually, "the group is empty", lambda: not (self.group / "cgroup.procs").read_text())
        (self.group / ("memory.limit_in_bytes" if self.is_v1 else "memory.max")).write_text(str(limit))

        (self.folder / "lake").mkdir()
        wrapper = self.folder / "starling"
        wrapper.write_text(f'#!/bin/sh\necho $$ > {self.group}/cgroup.procs && exec {BINARY} "$@"\n')
        wrapper.chmod(0o755)
        with mock.patch("node.BINARY", wrapper):
            self.node = Node(*PATIENT, "--job-places", ",".join([str(self.folder / "lake"), *locations]))
        self.addCleanup(self.node.stop)

    def free_bytes(self):
        statistics = dict(line.split() for line in (self.group / "memory.stat").read_text().splitlines())
        return self.limit - int(statistics["total_rss" if self.is_v1 else "anon"])

    def saved(self, size, tensors=1, operator="Gather", is_external=False):
        """A model with tables of so many bytes in all. `MatMul` makes ONNX Runtime copy its weights."""
        rows = size // tensors // (4 * WIDTH)
        shape = (rows, WIDTH) if operator == "Gather" else (WIDTH, rows)
        tables = [numpy_helper.from_array(np.full(shape, n + 1, np.float32), f"t{n}") for n in range(tensors)]
        operands = (lambda table: [table, "x"]) if operator == "Gather" else (lambda table: ["x", table])
        nodes = [helper.make_node(operator, operands(table.name), [f"{table.name}y"]) for table in tables]
        nodes.append(helper.make_node("Sum", [f"{table.name}y" for table in tables], ["all"]))
        nodes.append(helper.make_node("ReduceMax", ["all"], ["y"], axes=[1], keepdims=0))
        given = (TensorProto.INT64, [None]) if operator == "Gather" else (TensorProto.FLOAT, [None, WIDTH])
        inputs = [helper.make_tensor_value_info("x", *given)]
        outputs = [helper.make_tensor_value_info("y", TensorProto.FLOAT, [None])]
        graph = helper.make_graph(nodes, "tables", inputs, outputs, tables)
        model = helper.make_model(graph, ir_version=8, opset_imports=[helper.make_opsetid("", 17)])

        folder = Path(tempfile.mkdtemp(dir=self.folder))
        onnx.save(model, folder / "model.onnx", save_as_external_data=is_external, location="weights")
        return folder

    def assert_serves(self, *models):
        for model in models:
            eventually(model, lambda model=model: self.node.post(f"/v1/models/{model}:predict", {"x": 0})[0] == 200)

    def assert_serves_after_a_restart(self, *models):
        self.assert_serves(*models)
        self.assertTrue(self.node.is_running())
        self.node.end()
        self.node.start_again()
        self.assert_serves(*models)

    def python_model(self, source):
        folder = Path(tempfile.mkdtemp(dir=self.folder))
        (folder / "model.py").write_text(source)
        return folder

    def predict(self, model, x):
        status, _, text = self.node.post(f"/v1/models/{model}:predict", {"x": x})
        return status, text

    def kernel_kills(self):
        events = (self.group / ("memory.oom_control" if self.is_v1 else "memory.events")).read_text()
        return int(dict(line.split() for line in events.splitlines())["oom_kill"])

    def start_with_greedy_model(self, locations=()):
        """Returns the input that needs three times the limit."""
        self.start(2 * LIMIT, locations)
        self.node.run("model", "push", "other", self.saved(MIB))
        self.node.run("model", "push", "greedy", self.python_model(GREEDY))
        self.assert_serves("other", "greedy")
        return 3 * self.limit // MIB

    def survive(self, work, *arguments):
        """Returns the result of the work, during which another model serves and only the node kills processes."""
        with ThreadPoolExecutor() as pool:
            result = pool.submit(work, *arguments)
            eventually(
                "the work ends", lambda: self.assertEqual(self.predict("other", 0)[0], 200) or result.done(), 600
            )
        self.assertEqual(self.kernel_kills(), 0)
        self.assertIn("a child process took too much memory", self.node.run("logs"))
        return result.result()

    def test_a_request_that_needs_too_much_memory_fails_alone(self):
        too_much = self.start_with_greedy_model()
        status, _ = self.survive(self.predict, "greedy", too_much)
        self.assertGreaterEqual(status, 400)
        self.assertRegex(self.node.run("logs"), KILLED)
        self.assert_serves("greedy")

    def test_a_push_that_needs_too_much_memory_is_refused(self):
        too_much = self.start_with_greedy_model()
        model = self.python_model(f"table = b'x' * ({too_much} << 20)\n{GREEDY}")
        pushed = self.survive(self.node.attempt, "model", "push", "large", model)
        self.assertNotEqual(pushed.returncode, 0)
        self.assertRegex(pushed.stderr, KILLED)

    def test_a_row_of_a_job_that_needs_too_much_memory_is_a_bad_row(self):
        too_much = self.start_with_greedy_model()
        lake = self.folder / "lake"
        (lake / "rows.csv").write_text(f"x\n1\n{too_much}\n2\n")
        spec = {"model": "greedy", "from": lake / "rows.csv", "to": f"{lake}/out/", "maxErrors": 1}
        self.node.apply("Job", "nightly", spec)
        self.survive(lambda: self.node.run("job", "run", "nightly", "--wait", limit_seconds=600))
        self.assertTrue(list((lake / "out/_bad_rows").iterdir()))

    def test_a_message_of_a_stream_that_needs_too_much_memory_spares_the_node(self):
        kafka = Kafka()
        self.addCleanup(kafka.stop)
        too_much = self.start_with_greedy_model([f"kafka://{kafka.address}"])
        spec = {"model": "greedy", "from": kafka.topic("in"), "to": kafka.topic("out"), "start": "earliest"}
        kafka.write("in", [(None, json.dumps({"x": too_much}), None)])
        self.node.apply("Job", "stream", spec)
        self.survive(eventually, "a kill", lambda: "took too much memory" in self.node.run("logs"))

    def test_a_query_that_needs_too_much_memory_fails_alone(self):
        self.start_with_greedy_model()
        self.node.apply("Model", "other", {"capture": {}})
        eventually("it logs", lambda: self.predict("other", 0) and self.node.query("SELECT decision FROM other"))
        # DataFusion's pool does not count the results of a function.
        sql = "SELECT max(upper(repeat(repeat('x', 500000) || value, 2))) FROM generate_series(1, 1500) a(value)"
        queried = self.survive(self.node.attempt, "query", sql)
        self.assertNotEqual(queried.returncode, 0)
        self.assertRegex(queried.stderr, f"{KILLED}|more than the 768 MiB of memory")

    def test_nothing_is_killed_near_the_limit_while_no_process_grows(self):
        self.start(2 * LIMIT)
        file = self.folder / "large"
        with file.open("wb") as output:
            output.truncate(2 * self.limit)
        self.node.run(
            "model", "push", "modest", self.python_model(f"FILE = {str(file)!r}\n{MODEST}"), "--instances", "1"
        )
        self.assert_serves("modest")
        process = self.predict("modest", 1)
        self.assertEqual(process[0], 200, process)
        while self.free_bytes() > 104 * MIB:
            self.assertEqual(self.predict("modest", 4), process)

        for work in (-1, -2):
            self.assertEqual(self.predict("modest", work), process)
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline:
            self.assertEqual(self.predict("modest", 0)[0], 200)
        self.assertEqual(self.predict("modest", 1), process)
        self.assertNotIn("took too much memory", self.node.run("logs"))
        self.assertEqual(self.kernel_kills(), 0)

    def test_a_file_that_cannot_fit_is_refused_and_those_beyond_the_budget_still_load(self):
        self.start()
        model, loaded = self.saved(64 * MIB), []
        while not (pushed := self.node.attempt("model", "push", f"m{len(loaded)}", model)).returncode:
            loaded.append(f"m{len(loaded)}")
        self.assertRegex(pushed.stderr, r"loading it takes about 129 MiB, and only \d+ MiB of the memory limit")
        # The default budget is half of this limit.
        self.assertGreater(len(loaded) * 64 * MIB, LIMIT / 2)
        self.assert_serves_after_a_restart(*loaded)

    def test_a_file_of_many_tensors_may_take_most_of_the_free_memory(self):
        self.start()
        self.node.run("model", "push", "many", self.saved(self.free_bytes() * 7 // 10, tensors=16))
        self.assert_serves_after_a_restart("many")

    def test_a_mapped_table_may_be_larger_than_the_free_memory(self):
        self.start()
        self.node.run("model", "push", "mapped", self.saved(LIMIT, is_external=True))
        self.assert_serves_after_a_restart("mapped")

    def test_external_weights_that_do_not_fit_kill_the_node_only_once(self):
        self.start(LIMIT // 2)
        # These take the pushes and keep the quorum, as the other pods do.
        others = [Node(*PATIENT, "--join", self.node.peer) for _ in range(2)]
        for other in others:
            self.addCleanup(other.stop)
        others[0].run("model", "push", "first", self.saved(16 * MIB))
        self.assert_serves("first")
        others[0].run("model", "push", "large", self.saved(LIMIT // 2, 1, "MatMul", is_external=True), "--no-wait")
        # The kernel first drops the pages of the program again and again, which can take minutes.
        eventually("the kernel kills it", lambda: self.node.exit_code() == -signal.SIGKILL, 5 * HANG_SECONDS)

        for _ in range(2):
            self.node.start_again()
            eventually("it refuses", lambda: "config key `model_memory`" in self.node.run("logs", "--model", "large"))
            self.assertIn("so it now refuses such versions", self.node.run("logs"))
            self.assert_serves("first")
            self.node.kill()


if __name__ == "__main__":
    unittest.main()
