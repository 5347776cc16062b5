"""Text versions that the last release stored keep their signature and load, and a new push of their folders keeps
their inputs and outputs.

`make test-upgrade` runs this, with the release in RELEASED_BIN.
"""

import json
import os
import tarfile
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from text_cells import infer

from node import ROOT, Node, listed

TEXT = "  my <pad> [PAD] order is late\n"


def versions(node, model):
    return listed(json.loads(node.run("get", "versions", model, "-o", "json")))


class TextVersions(unittest.TestCase):
    def store(self, node, folder):
        """Pushes a folder with a golden sample from the node itself. Returns the inputs, or None if it is refused."""
        # The release refuses a tiny model with three spare embeddings.
        for file in folder.glob("config.json"):
            config = json.loads(file.read_text())
            file.write_text(json.dumps(config | {"vocab_size": config["vocab_size"] - 3}))
        try:
            node.run("model", "push", folder.name, folder)
        except AssertionError:
            return None
        inputs = {tensor["name"]: [TEXT] for tensor in versions(node, folder.name)[0]["inputs"]}
        request = folder / "request.json"
        request.write_text(json.dumps(inputs))
        (folder / "golden").mkdir()
        (folder / "golden/sample.json").write_text(node.run("model", "golden", folder.name, "--input", request))
        node.serve(folder.name, "golden", folder)
        (folder / "golden/sample.json").unlink()
        return inputs

    def test_stored_versions_load_and_new_pushes_keep_their_inputs_and_outputs(self):
        scratch = Path(self.enterContext(tempfile.TemporaryDirectory()))
        with tarfile.open(ROOT / "tests/models/testdata/text_matrix/6.3.tar.xz") as packed:
            packed.extractall(scratch / "cells", filter="data")
        with mock.patch("node.BINARY", Path(os.environ["RELEASED_BIN"])):
            old = Node(data=scratch / "data")
            try:
                stored = {folder: inputs for folder in scratch.glob("cells/*") if (inputs := self.store(old, folder))}
                before = {folder: versions(old, folder.name)[0] for folder in stored}
                answers = {folder: infer(old, folder.name, inputs) for folder, inputs in stored.items()}
            finally:
                old.stop()
        self.assertGreater(len(stored), 15)
        node = Node(data=scratch / "data")
        self.addCleanup(node.stop)
        for folder, inputs in stored.items():
            with self.subTest(folder.name):
                node.wait_until_ready(folder.name, "golden")
                shapes = {name: output.shape for name, output in infer(node, folder.name, inputs).items()}
                self.assertEqual(shapes, {name: output.shape for name, output in answers[folder].items()})
                if json.loads((folder / "expected.json").read_text())["refused"]:
                    continue
                node.run("model", "push", f"new-{folder.name}", folder)
                if not folder.name.endswith("pooled-reranker"):
                    self.assertLessEqual(shapes.keys(), infer(node, f"new-{folder.name}", inputs).keys())
                # `starling apply` compares digests. Only a file that changes the answers may be added to a bundle.
                if not (folder / "added_tokens.json").exists():
                    self.assertEqual(versions(node, f"new-{folder.name}")[0]["sha256"], before[folder]["sha256"])


if __name__ == "__main__":
    unittest.main()
