"""Traffic moves to a version only when that version can answer, and what a person has undone stays undone."""

import json
import os
import sys
import tempfile
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest
from package_index import Index, uninstall

from node import HANG_SECONDS, Node, eventually

AT_ONCE = {"strategy": {"canary": {"steps": [{"weight": "100%"}]}}, "gates": [], "interval": "100ms"}
REJECTED = 5
# With their interpreters, two versions of this size fit into the budget, and three do not.
BALLAST, BUDGET = 'ballast = b"x" * (100 << 20)', "300MiB"


def words(text):
    return " ".join(text.split())


class Rollback(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-rollback-")))
        self.enterContext(mock.patch.dict(os.environ, STARLING_PYTHON=sys.executable))

    def start(self, *flags, **options):
        self.node = Node(*flags, **options)
        self.addCleanup(self.node.stop)

    def push(self, label, *lines, model="m", requirements=None):
        """The version answers with its label."""
        (code := self.folder / f"{model}-{label}").mkdir()
        usual = ['sample = {"x": [1]}', f'predict = lambda rows: {{"y": ["{label}"] * len(rows["x"])}}']
        (code / "model.py").write_text("\n".join([*lines, *usual]))
        if requirements:
            (code / "requirements.txt").write_text(requirements)
        self.node.run("model", "push", model, code, "--label", label)

    def promote(self, label):
        self.node.apply("Rollout", f"m-{label}", {"model": "m", "to": label, **AT_ONCE})
        eventually("it is promoted", lambda: self.answer() and "promoted" in self.node.run("get", "rollouts"))

    def answer(self):
        status, _, text = self.node.post("/v1/models/m:predict", {"x": 1})
        self.assertEqual(status, 200, text)
        return json.loads(text)["y"]

    @contextmanager
    def no_request_fails(self):
        ended = threading.Event()

        def ask():
            while not ended.wait(0.01):
                self.answer()

        with ThreadPoolExecutor(1) as pool:
            asking = pool.submit(ask)
            try:
                yield
            finally:
                ended.set()
            asking.result()

    def target(self):
        return words(self.node.run("describe", "model", "m"))

    def status(self):
        return words(self.node.attempt("status").stdout)

    def assert_refused(self, command, *texts):
        done = self.node.attempt(*command.split())
        self.assertEqual(done.returncode, REJECTED, done.stdout + done.stderr)
        for text in texts:
            self.assertIn(text, words(done.stderr))

    @pytest.mark.long
    def test_a_target_that_cannot_be_installed_is_reported_and_gets_no_traffic_until_it_can(self):
        index = self.enterContext(Index(self.folder / "index"))
        self.enterContext(mock.patch.dict(os.environ, index.variables("uv"), clear=True))
        self.start(data=self.folder / "data")
        for label, package in ("v1", "old"), ("v2", "new"):
            index.publish(package, "1.0")
            self.push(label, f"import {package}", requirements=package)
        self.promote("v2")
        self.assertIn("v1 is loaded", self.target())
        self.node.end()
        uninstall(self.node.data, "old")
        index.down.add("old")
        self.start(data=self.node.data)
        self.node.wait_until_ready("m", "v2")

        eventually("the loss is a finding", lambda: "rollbackUnavailable version m v1" in self.status())
        index.is_open.clear()
        self.assertTrue(index.is_awaited.wait(HANG_SECONDS))
        self.assertIn("cannot be installed", self.status(), "the failure stays during the next attempt")
        self.assertRegex(self.target(), "v1 is lost: node .* cannot be installed.*starling rollout undo m-v2")
        index.is_open.set()
        with self.no_request_fails():
            self.assert_refused("rollout undo m-v2", "cannot be installed", "--allow-unavailable")
        self.assertEqual(self.answer(), "v2")

        self.node.run("route", "set", "m", "v1=1", "v2=99", "--allow-unavailable")
        self.node.run("route", "set", "m", "v2=100")
        index.down.clear()
        with self.no_request_fails():
            self.node.run("route", "set", "m", "v1=100")
        self.assertEqual(self.answer(), "v1")
        eventually("the finding ends", lambda: "nothing is wrong" in self.status())

    @pytest.mark.long
    def test_a_target_that_fits_takes_the_place_of_the_live_version(self):
        self.start("--model-memory", BUDGET)
        self.push("large", BALLAST, 'more = b"x" * (100 << 20)')
        self.push("small")
        self.node.run("route", "set", "m", "small=100")
        for label in "v1", "v2":
            self.push(label, BALLAST)
            self.node.run("route", "set", "m", f"{label}=100")
        self.push("v1", BALLAST, model="other")
        eventually(
            "v1 has given way", lambda: "v1 is loadable only as a replacement for the live version" in self.target()
        )

        with self.no_request_fails():
            self.assert_refused("route set m large=100", "the traffic stays as it is", "memory")
            self.assert_refused("route set m v1=50 v2=50", "the traffic stays as it is", "memory")
            self.node.run("route", "set", "m", "v1=100")
        self.assertEqual(self.answer(), "v1")

    @pytest.mark.long
    def test_the_earlier_split_returns_if_the_target_fails_in_the_place_of_the_live_version(self):
        broken = self.folder / "broken"
        self.start("--model-memory", BUDGET)
        self.push("v1", "import os", f"assert not os.path.exists({str(broken)!r})", BALLAST)
        self.push("v2", BALLAST)
        self.node.run("route", "set", "m", "v2=100")
        self.push("v1", BALLAST, model="other")
        eventually(
            "v1 has given way", lambda: "v1 is loadable only as a replacement for the live version" in self.target()
        )
        broken.touch()
        self.assert_refused("route set m v1=100", "the earlier traffic split is restored", "AssertionError (model.py")
        self.assertEqual(self.answer(), "v2")
        eventually("the loss is a finding", lambda: "rollbackUnavailable version m v1" in self.status())

    def test_only_a_changed_manifest_brings_back_a_version_that_was_undone(self):
        def apply(**route):
            manifest = {"apiVersion": "starling/v1", "kind": "Model", "metadata": {"name": "m"}}
            done = self.node.attempt("apply", "-f", "-", text=json.dumps(manifest | {"spec": {"route": route}}))
            self.assertEqual(done.returncode, 0, done.stderr)
            return words(done.stdout + done.stderr)

        self.start()
        for label in "v1", "v2":
            self.push(label)
        self.promote("v2")
        apply(v2=100)
        self.node.run("rollout", "undo", "m-v2")
        self.assertIn("v2 was rolled back by a person", apply(v2=100))
        self.assertEqual(self.answer(), "v1")
        self.assertIn("the changed route gives it traffic again", apply(v1=1, v2=99))
        eventually("v2 answers", lambda: self.answer() == "v2")


if __name__ == "__main__":
    unittest.main()
