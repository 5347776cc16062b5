"""A job of the last release that fills a matrix in the order of its table runs until its columns change.

`make test-upgrade` runs this, with the release in RELEASED_BIN.
"""

import json
import os
import re
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import onnx_file
import pyarrow.parquet

from node import Node


class TableOrder(unittest.TestCase):
    def test_the_job_runs_until_its_columns_change_and_the_advice_works(self):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        table = folder / "in.csv"
        table.write_text("age,income\n1,2\n")
        job = {"model": "m", "from": str(table), "to": f"{folder}/out/", "write": "replace"}
        with mock.patch("node.BINARY", Path(os.environ["RELEASED_BIN"])):
            old = Node("--job-places", folder, data=folder / "data")
            try:
                old.serve("m", "v1", onnx_file.identity([("x", "y", "FP64", [-1, 2])]))
                old.apply("Job", "daily", job)
                old.run("job", "run", "daily", "--wait")
            finally:
                old.stop()

        node = Node("--job-places", folder, data=folder / "data")
        self.addCleanup(node.stop)
        node.run("job", "run", "daily", "--wait")
        findings = json.loads(node.run("status", "-o", "json"))["findings"]
        [advice] = (finding["why"] for finding in findings if finding["signal"] == "jobNeedsMap")

        table.write_text("income,age\n2,1\n")
        failed = node.attempt("job", "run", "daily", "--wait")
        self.assertEqual(failed.returncode, 1)
        self.assertIn("cannot determine in which order", failed.stdout + failed.stderr)

        node.apply("Job", "daily", job | {"map": json.loads(re.search("`map: (.*?)`", advice)[1])})
        node.run("job", "run", "daily", "--wait")
        self.assertEqual(pyarrow.parquet.read_table(folder / "out")["y"].to_pylist(), [[1, 2]])
        self.assertNotIn("jobNeedsMap", node.run("status"))
