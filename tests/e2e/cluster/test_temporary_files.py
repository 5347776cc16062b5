"""Temporary files of a node: in its data directory, unless TMPDIR names a folder that can be written to."""

import os
import subprocess
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from node import ROOT, Node, eventually

RECORDED = ROOT / "tests/models/digits/digits-v1.onnx"
MODEL = f"""
apiVersion: starling/v1
kind: Model
metadata: {{ name: digits }}
spec:
  versions: {{ v1: {{ artifact: {RECORDED} }} }}
  capture: {{}}
"""


class TemporaryFiles(unittest.TestCase):
    def node_with(self, folder):
        """Python has chosen its own folder before."""
        tempfile.gettempdir()
        log = tempfile.NamedTemporaryFile(prefix="starling-log-")
        with mock.patch.dict(os.environ, TMPDIR=str(folder)):
            node = Node(log=log)
        self.addCleanup(node.stop)
        return node

    def answers_queries(self, node):
        manifest = Path(node.data).parent / "digits.yaml"
        manifest.write_text(MODEL)
        node.run("apply", "-f", manifest, "--wait")
        image = {"name": "pixels", "datatype": "FP32", "shape": [1, 64], "data": [8.0] * 64}
        self.assertEqual(node.infer("digits", {"inputs": [image]})[0], 200)
        self.assertEqual(node.run("query", "SELECT count(*) AS n FROM digits", "-o", "csv").split(), ["n", "1"])

    def test_a_folder_that_cannot_be_written_to_is_named_and_not_used(self):
        full = tempfile.TemporaryDirectory(prefix="starling-full-")
        self.addCleanup(full.cleanup)
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4k", "none", full.name], check=True)
        self.addCleanup(subprocess.run, ["umount", "--lazy", full.name], check=True)
        (Path(full.name) / "taken").write_bytes(bytes(4096))
        for folder, reason in (("/nowhere", "No such file or directory"), (full.name, "No space left on device")):
            with self.subTest(folder):
                node = self.node_with(folder)
                said = next(line for line in node.log().splitlines() if "temporary files are kept" in line)
                self.assertIn(f"TMPDIR={folder}: {reason}", said)
                self.answers_queries(node)

    def test_what_a_killed_node_has_left_goes_when_it_starts_again(self):
        node = self.node_with("")
        [own] = (node.data / "tmp").iterdir()
        (own / "half").write_text("of something")
        node.kill()
        self.assertTrue((own / "half").exists())
        node.start_again()
        eventually("it is gone", lambda: not own.exists())
        node.end()
        self.assertEqual(list((node.data / "tmp").iterdir()), [])

    def test_what_a_killed_node_has_left_in_tmpdir_goes_and_the_files_of_others_stay(self):
        shared = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-shared-")))
        self.node_with(shared)
        [of_neighbor] = shared.iterdir()
        node = self.node_with(shared)
        self.answers_queries(node)
        [own] = set(shared.iterdir()) - {of_neighbor}
        node.kill()
        self.assertTrue(own.exists())

        node.start_again()
        eventually("it is gone", lambda: not own.exists())
        node.end()
        self.assertEqual(list(shared.iterdir()), [of_neighbor])


if __name__ == "__main__":
    unittest.main()
