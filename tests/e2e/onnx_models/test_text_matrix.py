"""A seeded part of the text matrix, against answers that tests/outside/networks/text_matrix.py recorded from the
libraries, and what the command line says about text models."""

import json
import re
import subprocess
import tarfile
import tempfile
import unittest
from functools import partial
from pathlib import Path

import pyarrow.parquet
import pytest
from onnx_file import identity
from text_cells import assert_cells, infer, scored, served, starling_run

from node import BINARY, HANG_SECONDS, ROOT, Node

pytestmark = pytest.mark.long

# One archive for each release of sentence-transformers that saved the folders and gave the answers.
ARCHIVES = sorted((ROOT / "tests/models/testdata/text_matrix").glob("*.tar.xz"))
VECTORS = ROOT / "tests/models/testdata/texts/vectors"
SCORED = ("truncate-dim", "entailment", "task-pairs", "decoder")
MIXED = "'v1' and 'v2' are different embedding models"
REJECTED = 5


def setUpModule():
    global node, scratch
    node = Node()
    unittest.addModuleCleanup(node.stop)
    scratch = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory()))
    for archive in ARCHIVES:
        with tarfile.open(archive) as packed:
            packed.extractall(scratch / "cells" / archive.name, filter="data")


def messages(*arguments):
    """Runs a command that must succeed, and returns its output with its warnings."""
    command = [BINARY, "--server", node.server, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=HANG_SECONDS)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def manifest(kind, name, spec):
    path = scratch / f"{kind}.json"
    path.write_text(json.dumps({"apiVersion": "starling/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}))
    return path


class Matrix(unittest.TestCase):
    def test_each_cell_is_equal_or_refused_by_name(self):
        for release in scratch.glob("cells/*"):
            assert_cells(self, release.iterdir(), partial(served, node))
        assert_cells(self, [cell for cell in scratch.glob("cells/*/*") if cell.name.endswith(SCORED)], scored)

    def test_memory_grows_linearly_with_the_length_of_a_text(self):
        [folder] = scratch.glob("cells/*/bert-very-long")
        node.serve("long", "v1", folder)
        node.forget_peak()
        before = node.peak_bytes()
        infer(node, "long", {"text": ["late " * 4_094]})
        # The scores for all pairs of tokens would take 128 MB in each of several steps.
        self.assertLess(node.peak_bytes() - before, 100 << 20)


class Commands(unittest.TestCase):
    def assert_refused(self, *arguments):
        done = node.attempt(*arguments)
        message = " ".join(done.stderr.split())
        self.assertEqual(done.returncode, REJECTED, done.stdout + message)
        self.assertIn(MIXED, message)
        return message

    def test_each_way_to_split_traffic_between_embedding_models_is_refused(self):
        messages("model", "push", "search", VECTORS)
        hint = messages("model", "push", "search", VECTORS, "--pooling", "max")
        self.assertIn(MIXED, hint)
        self.assertNotIn("v1=90", hint)
        advice = self.assert_refused("route", "set", "search", "v1=90", "v2=10")

        model = manifest("Model", "search", {"route": {"v1": "50%", "v2": "50%"}})
        self.assertIn(MIXED, messages("apply", "-f", model, "--dry-run"))
        self.assert_refused("apply", "-f", model)
        canary = {"canary": {"steps": [{"weight": "10%", "pause": "1h"}, {"weight": "100%"}]}}
        for plan in [
            {"to": "v2", "strategy": canary},
            {"to": "v2", "strategy": {"blueGreen": {"steps": [50, 100], "every": "1h"}}},
            {"strategy": {"abTest": {"arms": {"v1": "50%", "v2": "50%"}}}},
        ]:
            rollout = manifest("Rollout", "split", {"model": "search", **plan})
            for flags in ["--dry-run"], []:
                self.assert_refused("apply", "-f", rollout, *flags)

        for name, strategy in ("copies", {"shadow": {"for": "1h"}}), ("at-once", {"blueGreen": {}}):
            rollout = manifest("Rollout", name, {"model": "search", "to": "v2", "strategy": strategy})
            self.assertNotIn(MIXED, messages("apply", "-f", rollout))
            messages("rollout", "abort", name)

        switch = re.search("`starling (route set search v2=100)`", advice)[1]
        self.assertNotIn(MIXED, messages(*switch.split()))
        self.assertIn("--force", advice)
        self.assertIn(MIXED, messages("route", "set", "search", "v1=90", "v2=10", "--force"))
        # Both have traffic now, so the weights may change.
        self.assertIn(MIXED, messages("apply", "-f", model))

    def test_a_release_of_other_vectors_is_refused_before_the_push(self):
        messages("release", "released", VECTORS)
        refused = node.attempt("release", "released", VECTORS, "--pooling", "max")
        self.assertEqual(refused.returncode, REJECTED, refused.stderr)
        self.assertIn("under another model name", " ".join(refused.stderr.split()))
        self.assertEqual(len(json.loads(node.run("get", "versions", "released", "-o", "json"))), 1)
        messages("release", "released-max", VECTORS, "--pooling", "max")

    def test_versions_that_also_predict_may_share_the_traffic(self):
        for model, outputs, warns in [
            ("classifier", [("x", "probability_vector", "FP32", [-1, 2])], False),
            ("scorer", [("x", "embedding", "FP32", [-1, 4]), ("y", "score", "FP32", [-1])], True),
        ]:
            for operator in "Identity", "Abs":
                (scratch / "model.onnx").write_bytes(identity(outputs, operator))
                messages("model", "push", model, scratch / "model.onnx")
            self.assertEqual(MIXED in messages("route", "set", model, "v1=90", "v2=10"), warns, model)

    def test_each_line_of_a_text_file_is_a_text(self):
        lines = ["where is my parcel?", 'it is late, "late"', "the cafe"]
        (scratch / "texts.txt").write_text("\n".join(lines) + "\n")
        done = starling_run(VECTORS, "--from", scratch / "texts.txt", "--to", scratch / "vectors.parquet")
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertEqual(pyarrow.parquet.read_table(scratch / "vectors.parquet")["text"].to_pylist(), lines)


if __name__ == "__main__":
    unittest.main()
