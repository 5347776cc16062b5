"""A Python model has a writable home, needs no undeclared files and loses no records. A request whose process is
killed learns the likely cause."""

import json
import os
import re
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import pytest

from node import BINARY, Node, eventually, listed

pytestmark = pytest.mark.long

USES_HOME = """
import os, pathlib
home = pathlib.Path.home()
(home / "cache").mkdir(exist_ok=True)
factor = float((home / ".factor").read_text()) if (home / ".factor").exists() else 1
sample = [1.0]

def predict(numbers):
    if numbers[0] < 0:
        os.kill(os.getpid(), 9)
    return [factor * number for number in numbers]
"""
READS = """
import sys
sys.path.append({outside!r})
import rules
factor = rules.FACTOR * float(open({file!r}).read())
sample = [1.0]
predict = lambda numbers: [factor * number for number in numbers]
"""
WRITES = """
import sys
sample = [1.0]

def predict(numbers):
    print(*numbers, file={file})
    return numbers
"""


class Homes(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-homes-")))
        self.folder.chmod(0o755)
        (self.folder / "model").mkdir()
        (self.folder / "model/model.py").write_text(USES_HOME)

    def start(self, home):
        """Root may write anywhere, so its node runs without the capability for that."""
        wrapper = self.folder / "starling"
        unprivileged = "setpriv --bounding-set=-dac_override" if os.geteuid() == 0 else ""
        wrapper.write_text(f'#!/bin/sh\nexec {unprivileged} {BINARY} "$@"\n')
        wrapper.chmod(0o755)
        with mock.patch.dict(os.environ, HOME=str(home)), mock.patch("node.BINARY", wrapper):
            node = Node("--python", sys.executable)
        self.addCleanup(node.stop)
        return node

    def test_a_missing_or_read_only_home_is_replaced_and_a_writable_one_is_used(self):
        for name, mode, factor in [("missing", None, 1), ("read-only", 0o555, 3), ("writable", 0o755, 3)]:
            with self.subTest(name):
                home = self.folder / name
                if mode:
                    home.mkdir()
                    (home / ".factor").write_text("3")
                    home.chmod(mode)
                node = self.start(home)
                pushed = node.attempt("model", "push", "m", self.folder / "model")
                self.assertEqual(pushed.returncode, 0, pushed.stderr)
                self.assertIn(f"{2.0 * factor}", node.post("/v1/models/m:predict", {"input": 2})[2])
                self.assertEqual((home / "cache").exists(), name == "writable")

    def test_a_killed_process_gives_the_hint_about_memory(self):
        node = self.start(self.folder)
        node.serve("m", "v1", self.folder / "model")
        status, _, text = node.post("/v1/models/m:predict", {"input": -1})
        self.assertEqual((status, "no memory left" in text), (500, True), text)

    def push(self, node, name, code):
        (self.folder / "model/model.py").write_text(code)
        pushed = node.attempt("model", "push", name, self.folder / "model")
        return pushed.returncode, " ".join(pushed.stderr.split())

    def test_outside_files_and_modules_are_refused_until_they_are_copied_or_declared(self):
        node = self.start(self.folder)
        (outside := self.folder / "training").mkdir()
        files = {"rules.py": "FACTOR = 2", "factor": "3"}
        for name, text in files.items():
            (outside / name).write_text(text)
        code = READS.format(outside=str(outside), file=f"{outside}/factor")
        status, refusal = self.push(node, "declared", code)
        self.assertNotEqual(status, 0)
        self.assertIn(f"uses {outside}/factor; {outside}/rules.py, which", refusal)

        variable, value = re.search(r'`env: { (\w+): "(.*)" }`$', refusal).groups()
        versions = {"v1": {"artifact": self.folder / "model"}}
        node.apply("Model", "declared", {"versions": versions, "env": {variable: value}, "route": {"v1": "100%"}})
        self.assertEqual(self.push(node, "declared", code + "# again")[0], 0)
        for name, text in files.items():
            (self.folder / "model" / name).write_text(text)
        self.assertEqual(self.push(node, "copied", READS.format(outside=str(outside), file="factor"))[0], 0)
        for name in ("declared", "copied"):
            self.assertIn("12.0", node.post(f"/v1/models/{name}:predict", {"input": 2})[2])
        self.assertIn(f"{outside}/factor", json.dumps(versions_of(node, "declared")[0]["details"]))

    def test_a_stored_version_with_such_a_fault_loads_and_status_names_it(self):
        node = self.start(self.folder)
        file = self.folder / "factor"
        code = f"import os\nfactor = float(open('{file}').read()) if os.path.exists('{file}') else 1.0\n"
        self.assertEqual(
            self.push(node, "stored", code + "sample = [1.0]\npredict = lambda rows: [factor] * len(rows)")[0], 0
        )
        file.write_text("3")
        node.end()
        node.start_again()

        def faults():
            findings = json.loads(node.attempt("status", "-o", "json").stdout)["findings"]
            return [finding["why"] for finding in findings if finding["signal"] == "versionFault"]

        [fault] = eventually("status names the fault", faults)
        self.assertIn(str(file), fault)
        self.assertIn("3.0", node.post("/v1/models/stored:predict", {"input": 2})[2])

    def test_records_in_the_working_copy_are_refused_and_outlive_the_node_elsewhere(self):
        node = self.start(self.folder)
        status, refusal = self.push(node, "lost", WRITES.format(file="open('audit.log', 'a')"))
        self.assertNotEqual(status, 0)
        self.assertRegex(refusal, r"writes audit.log .*absolute path.*`print\(record, file=sys.stderr\)`$")

        audit = self.folder / "audit.log"
        for name, file in [("logged", "sys.stderr"), ("kept", f"open({str(audit)!r}, 'a')")]:
            self.assertEqual(self.push(node, name, WRITES.format(file=file))[0], 0)
            node.post(f"/v1/models/{name}:predict", {"input": 4711})
        eventually("the log has the record", lambda: "4711" in node.run("logs", "--model", "logged"))
        node.end()
        self.assertIn("4711", audit.read_text())


def versions_of(node, model):
    return listed(json.loads(node.run("get", "versions", model, "-o", "json")))


if __name__ == "__main__":
    unittest.main()
