"""A disk fills up with models: the log keeps its room, and deleted models make some at once."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import pytest

import onnx_file
from node import BINARY, HANG_SECONDS, Node, eventually

DISK_BYTES = 64 << 20
DESCRIPTION_FIELD = 6
DESCRIPTION_BYTES = 6_000_000
# More than the disk could hold.
VERSIONS_MAX = 12
# Answers with the size of its files. Each process notes that it has started.
READS_FILES = """
import os, pathlib
with open({starts!r}, "a") as starts:
    print(os.getpid(), file=starts)
sample = {{"x": [1.0]}}
def predict(rows):
    return [sum(len(file.read_bytes()) for file in pathlib.Path().glob("*.bin")) for _ in rows["x"]]
"""


def large_model(number):
    """A model with a long description, which is another one for each number."""
    description = onnx_file.text(DESCRIPTION_FIELD, chr(65 + number) * DESCRIPTION_BYTES)
    return onnx_file.identity([("x", "y", "FP32", [-1, 2])]) + description


def leave_inodes(disk, count):
    usage = os.statvfs(disk)
    subprocess.run(["mount", "-o", f"remount,nr_inodes={usage.f_files - usage.f_ffree + count}", disk], check=True)


@unittest.skipUnless(os.geteuid() == 0, "only root can make a small disk")
class FullDisk(unittest.TestCase):
    def node_on_a_small_disk(self, *flags, disk_bytes=DISK_BYTES):
        folder = tempfile.mkdtemp(prefix="starling-disk-")
        self.addCleanup(os.rmdir, folder)
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={disk_bytes}", "tmpfs", folder], check=True)
        self.addCleanup(subprocess.run, ["umount", folder], check=True)
        usual, tempfile.tempdir = tempfile.tempdir, folder
        try:
            node = Node(*flags)
        finally:
            tempfile.tempdir = usual
        self.addCleanup(node.stop)
        return node, folder

    def push(self, node, model, number):
        with tempfile.NamedTemporaryFile(suffix=".onnx") as file:
            Path(file.name).write_bytes(large_model(number))
            command = [BINARY, "--server", node.grpc, "model", "push", model, file.name]
            return subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS)

    def test_models_are_refused_before_the_disk_is_full_and_taken_again_once_others_are_deleted(self):
        node, disk = self.node_on_a_small_disk()
        pushes = (self.push(node, "large", number) for number in range(VERSIONS_MAX))
        refused = next(pushed for pushed in pushes if pushed.returncode)
        self.assertEqual(refused.returncode, 3)
        self.assertRegex(refused.stderr, r"the disk of /\S+/artefacts\S* is full: \d+ MiB are free and \d+ MiB are needed")
        free = os.statvfs(disk)
        self.assertGreater(free.f_bavail * free.f_frsize, 20 << 20)

        node.run("model", "delete", "large")
        again = self.push(node, "other", VERSIONS_MAX)
        self.assertEqual(again.returncode, 0, again.stderr)

    @pytest.mark.long
    def test_a_refused_push_counts_the_audited_versions(self):
        node, _ = self.node_on_a_small_disk()
        node.serve("large", "v1", large_model(0))
        node.apply("Capture", "large", {"audit": "required", "retention": "400d"})

        def is_logged():
            node.post("/v1/models/large:predict", {"x": [1, 2]})
            return "v1" in node.attempt("query", "SELECT version FROM large", "--allow-missing").stdout

        eventually("a prediction is logged", is_logged)
        pushes = (self.push(node, "large", number) for number in range(1, VERSIONS_MAX))
        refused = next(pushed for pushed in pushes if pushed.returncode)
        self.assertRegex(" ".join(refused.stderr.split()), "is full.*1 version has audited predictions.*400d.*--force")
        node.run("model", "delete", "large", "--force")
        self.assertEqual(self.push(node, "other", VERSIONS_MAX).returncode, 0)

    @pytest.mark.long
    def test_copies_of_a_python_model_leave_the_reserve_free(self):
        for count, size in [(1, 24 << 20), (384, 64 << 10)]:
            with self.subTest(files=count):
                self.check_copies(count, size)

    def check_copies(self, count, size):
        with mock.patch.dict(os.environ, TMPDIR=""):
            node, disk = self.node_on_a_small_disk("--python", sys.executable, disk_bytes=128 << 20)
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        starts, model = folder / "starts", folder / "model"
        model.mkdir()
        (model / "model.py").write_text(READS_FILES.format(starts=str(starts)))
        for number in range(count):
            (model / f"{number}.bin").write_bytes(os.urandom(size))

        def processes():
            return [pid for pid in starts.read_text().split() if Path("/proc", pid).exists()]

        def assert_serving():
            eventually("four processes run", lambda: len(processes()) == 4)
            status, _, body = node.post("/v1/models/large:predict", {"x": 1})
            self.assertEqual((status, str(count * size) in body), (200, True), body)
            # The reserve is 24 MiB. The runner's own files and the Raft log may use some of it.
            self.assertGreater(shutil.disk_usage(disk).free, 14 << 20)

        node.serve("large", "v1", model, "--instances", "4")
        assert_serving()
        self.assertIn("read-only links", node.whole_log())
        self.assertTrue((model / "0.bin").stat().st_mode & 0o200)

        Path(disk, "other").write_bytes(bytes(max(0, shutil.disk_usage(disk).free - (24 << 20))))
        killed = processes()[-1]
        os.kill(int(killed), signal.SIGKILL)
        eventually("it has ended", lambda: killed not in processes())
        assert_serving()

    def test_a_disk_that_runs_out_of_inodes_is_reported(self):
        with mock.patch.dict(os.environ):
            os.environ.pop("STARLING_TEST_DISK_FREE", None)
            node, disk = self.node_on_a_small_disk()
        for number in range(1000):
            Path(disk, f"empty-{number}").touch()
        self.assertNotIn("diskFree", node.run("status"))
        leave_inodes(disk, 20)
        eventually("it is a finding", lambda: "diskFree" in node.run("status"))

    def test_a_feedback_store_that_a_full_disk_has_stopped_is_reported_until_it_recovers(self):
        node, disk = self.node_on_a_small_disk()
        node.serve("identity", "v1", onnx_file.identity([("x", "y", "FP32", [-1])]))

        def send_feedback():
            _, headers, _ = node.post("/v1/models/identity:predict", {"x": 1})
            return node.post("/v1/feedback", {"decision": headers["x-starling-decision"], "value": 1})[0]

        leave_inodes(disk, 0)
        eventually("the store stops", lambda: send_feedback() == 503 and "feedback cannot be kept" in node.whole_log())
        eventually("it is a finding", lambda: "feedbackFailing" in node.run("status"))
        leave_inodes(disk, 1000)
        eventually("feedback is accepted", lambda: send_feedback() == 200)
        eventually("the finding ends", lambda: "feedbackFailing" not in node.run("status"))

    def test_feedback_leaves_the_log_its_room(self):
        node, disk = self.node_on_a_small_disk()
        node.serve("identity", "v1", onnx_file.identity([("x", "y", "FP32", [-1, 2])]))
        _, answer = node.infer(
            "identity", {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [1, 2]}]}
        )
        feedback = json.dumps({"decision": answer["parameters"]["starling_decision"], "value": 1}).encode()
        free = os.statvfs(disk)
        other = Path(disk) / "other"
        other.write_bytes(bytes(free.f_bavail * free.f_frsize - (16 << 20)))
        status, _, body = node.ask("POST", "/v1/feedback", feedback)
        self.assertEqual(status, 429, body)
        self.assertIn(b"feedback is full: 16 MiB are free", body)
        other.unlink()
        self.assertEqual(node.ask("POST", "/v1/feedback", feedback)[0], 200)

    def test_who_must_be_recorded_waits_and_others_are_counted(self):
        node, disk = self.node_on_a_small_disk()
        ask = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [1, 2]}]}
        for model, capture in (("audited", "{ audit: required }"), ("other", "{}")):
            node.serve(model, "v1", onnx_file.identity([("x", "y", "FP32", [-1, 2])]))
            text = f"apiVersion: starling/v1\nkind: Capture\nmetadata: {{ name: {model} }}\nspec: {capture}\n"
            with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
                file.write(text)
                file.flush()
                node.run("apply", "-f", file.name)
            self.assertEqual(node.infer(model, ask)[0], 200)
        free = os.statvfs(disk)
        filling = Path(disk) / "other"
        filling.write_bytes(bytes(free.f_bavail * free.f_frsize - (16 << 20)))
        status, answer = node.infer("audited", ask)
        self.assertEqual(status, 503, answer)
        self.assertIn("the response is withheld, because this model's predictions must be recorded", answer["error"])
        self.assertEqual(node.infer("other", ask)[0], 200)
        eventually("it is counted", lambda: node.metric('starling_unrecorded_predictions_total{reason="disk"}') == 2)
        filling.unlink()
        self.assertEqual(node.infer("audited", ask)[0], 200)
        command = [BINARY, "--server", node.server, "query", "SELECT model, count(*) AS count FROM predictions GROUP BY model ORDER BY model", "-o", "csv", "--allow-missing"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS)
        self.assertEqual(done.stdout, "model,count\naudited,2\nother,1\n", done.stderr)
        self.assertIn("2 predictions could not be recorded", done.stderr)

    def test_a_node_whose_disk_is_full_starts_by_removing_what_no_version_refers_to(self):
        node, disk = self.node_on_a_small_disk()
        self.assertEqual(self.push(node, "kept", 0).returncode, 0)
        for number in range(1, 5):
            self.assertEqual(self.push(node, "large", number).returncode, 0)
        artifacts = {file: file.read_bytes() for file in (node.data / "artefacts/sha256").rglob("*") if file.is_file()}
        node.run("model", "delete", "large")
        node.end()
        # The node's periodic clean-up may have run after the deletion.
        for file in artifacts:
            if not file.exists():
                file.write_bytes(artifacts[file])
        # Somebody else's file, until nothing goes in any more.
        with open(Path(disk) / "other", "wb", buffering=0) as other, self.assertRaises(OSError):
            while True:
                other.write(bytes(4096))
        node.start_again()
        self.assertEqual(node.ask("GET", "/v2/models/kept/ready")[0], 200)


if __name__ == "__main__":
    unittest.main()
