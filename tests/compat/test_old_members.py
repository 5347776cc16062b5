"""A cluster with a member that is too old for this build serves predictions, refuses changes, and names the member."""

import json
import os
import re
import shlex
import tarfile
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import pytest

from node import ROOT, Node, eventually

REQUEST = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 64], "data": [0.0] * 64}]}
CHANGE = ("route", "set", "tiny", "v1=100")


def readiness(node):
    status, _, reason = node.ask("GET", "/readyz", port="metrics")
    return status, reason.decode()


def too_old(node):
    findings = json.loads(node.attempt("status", "-o", "json").stdout or "{}").get("findings", [])
    return [finding for finding in findings if finding["signal"] == "nodeTooOld"]


class OldMembers(unittest.TestCase):
    def unpack(self, release):
        # The stored Python models need numpy.
        self.enterContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"))
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-old-members-")))
        with tarfile.open(ROOT / f"tests/released/{release}.tar.xz") as packed:
            packed.extractall(self.folder, filter="tar")

    def start(self, name, *flags):
        node = Node(*flags, data=self.folder / name / "data", starts_alone=False)
        self.addCleanup(node.stop)
        return node

    def wait_until_ready(self, *nodes):
        for node in nodes:
            eventually("the node is ready", lambda node=node: readiness(node)[0] == 200)

    def remove_dead_member(self, release):
        self.unpack(release)
        first = self.start("n0")
        second = self.start("n1", "--join", first.peer)
        self.wait_until_ready(first, second)
        for node in (first, second):
            self.assertEqual(node.infer("tiny", REQUEST)[0], 200)
            refused = node.attempt(*CHANGE)
            self.assertEqual(refused.returncode, 5, refused.stderr)
            self.assertIn("starling node remove ID", refused.stderr)

        [finding] = eventually("only the dead member is too old", lambda: len(found := too_old(first)) == 1 and found)
        advice = re.search(r"`starling (node remove (\d+))`", finding["why"])
        self.assertNotIn(int(advice[2]), (first.node_id(), second.node_id()))
        removal = first.attempt(*shlex.split(advice[1]))
        if removal.returncode != 0:
            self.assertEqual((removal.returncode, "--yes" in removal.stderr), (5, True), removal.stderr)
            first.run(*shlex.split(advice[1]), "--yes")
        first.run(*CHANGE)
        self.assertGreaterEqual(json.loads(first.run("cluster", "status", "-o", "json"))["feature_level"], 20)
        self.assertEqual(too_old(first), [])

    def test_removing_a_dead_member_ends_the_refusal(self):
        self.remove_dead_member("be0e8a3")

    @pytest.mark.long
    def test_a_dead_member_can_be_removed_from_a_cluster_without_handovers(self):
        self.remove_dead_member("2d7ea6c")

    @pytest.mark.long
    def test_a_starting_node_is_not_ready_while_an_old_member_runs(self):
        self.unpack("be0e8a3")
        old = self.start("n0", "--announce-feature-level", "19")
        upgraded = [self.start(name, "--join", old.peer) for name in ("n1", "n2")]
        self.wait_until_ready(old)
        for node in upgraded:
            eventually("it has loaded the model", lambda node=node: node.infer("tiny", REQUEST)[0] == 200)
            reason = f"node {old.node_id()} runs feature level 19"
            eventually("it names the member", lambda node=node, reason=reason: reason in readiness(node)[1])
            self.assertEqual(readiness(node)[0], 503)

        old.end()
        restarted = self.start("n0", "--join", upgraded[0].peer)
        self.wait_until_ready(restarted, *upgraded)
        restarted.run(*CHANGE)
