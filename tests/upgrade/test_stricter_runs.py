"""`status` names the jobs and automations of the last release that would now fail or mislead, and its advice works.

`make test-upgrade` runs this, with the release in RELEASED_BIN.
"""

import json
import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import onnx_file
import pyarrow.parquet

from node import Node, eventually


def automation(schedule):
    return {"when": {"schedule": schedule}, "do": {"webhook": {"url": {"env": "UNUSED"}}}}


class StricterRuns(unittest.TestCase):
    def test_status_names_bad_rows_and_invalid_schedules_until_they_are_corrected(self):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (folder / "in.csv").write_text("id,x\na,1\nb,\n")
        job = {"model": "m", "from": folder / "in.csv", "to": f"{folder}/out/", "write": "replace"}
        with mock.patch("node.BINARY", Path(os.environ["RELEASED_BIN"])):
            old = Node("--job-places", folder, data=folder / "data")
            try:
                old.serve("m", "v1", onnx_file.identity([("x", "y", "INT64", [-1])]))
                eventually("the newest features are on", lambda: old.attempt("get", "teams").returncode == 0)
                old.apply("Job", "untidy", job)
                old.run("job", "run", "untidy", "--run-id", "first", "--wait")
                old.apply("Job", "quartz", job | {"schedule": "0 0 3 ? * 2 2086"})
                old.apply("Job", "misspelt", job | {"schedule": "0 3 * * SUN6"})
                old.apply("Automation", "weekly", automation("0 3 * * SUN6"))
            finally:
                old.stop()

        node = Node("--job-places", folder, data=folder / "data")
        self.addCleanup(node.stop)
        status = " ".join(node.attempt("status", "-o", "wide").stdout.split())
        self.assertRegex(status, "job untidy .*its last run skipped 1 bad rows?, .*set `maxErrors: 1000`")
        self.assertRegex(status, "job quartz [^.]*use a name, such as MON. It still runs")
        for name in ("job misspelt", "automation weekly"):
            self.assertRegex(status, f"{name} [^']*its schedule is '0 3 \\* \\* SUN6'.*It does not run")
        # In the release, 2 was Tuesday.
        self.assertIn("next run at 2086-01-01T03:00:00Z", node.run("describe", "job", "quartz"))

        node.apply("Job", "untidy", job | {"maxErrors": 1000})
        node.run("job", "run", "untidy", "--wait")
        self.assertEqual(pyarrow.parquet.read_table(folder / "out")["y"].to_pylist(), [1])
        for name in ("quartz", "misspelt"):
            node.apply("Job", name, job | {"schedule": "0 0 3 ? * MON 2086"})
        node.apply("Automation", "weekly", automation("0 0 3 ? * MON 2086"))
        signals = {finding["signal"] for finding in json.loads(node.attempt("status", "-o", "json").stdout)["findings"]}
        self.assertEqual(signals & {"jobHasBadRows", "invalidSchedule"}, set())
