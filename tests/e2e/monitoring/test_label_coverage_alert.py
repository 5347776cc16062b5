"""With `missing: 0`, the quality guide's threshold for label coverage is quiet until the labels stop."""

import re
import tempfile
import unittest
from pathlib import Path

import numpy as np
import onnx_file
import pandas as pd
import pytest

from node import ROOT, Node, eventually


@pytest.mark.long
class RareFrauds(unittest.TestCase):
    def test_the_alert_is_quiet_at_the_usual_share_and_holds_without_labels(self):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        node = Node("--job-places", folder)
        self.addCleanup(node.stop)
        node.serve("fraud", "v1", onnx_file.identity([("x", "probability", "FP64", [-1])]))
        node.apply("Model", "fraud", {"capture": {}, "passThrough": ["id"]})
        rows = pd.DataFrame({"id": range(20_000), "x": np.random.default_rng(1).random(20_000)})
        self.assertEqual(node.post("/v1/models/fraud:predict", rows.to_dict("records"))[0], 200)
        frauds = pd.DataFrame({"id": range(100), "truth": 1})
        frauds.to_csv(folder / "frauds.csv", index=False)
        labels = {"from": str(folder / "frauds.csv"), "column": "truth", "by": "id"}
        node.apply("Model", "fraud", {"quality": {"labels": labels, "after": "1ms", "missing": 0}})
        guide = (ROOT / "docs/guides/monitor/quality.md").read_text()
        [below] = re.findall(r"`below: (\S+)` for 0.5% of frauds", guide)
        node.apply("Alert", "labels", {"when": {"signal": "labelCoverage", "below": below, "only": "fraud"}})

        def tested():
            return node.attempt("alert", "test", "labels").stdout

        eventually("it is measured", lambda: "share of reported positives" in tested())
        self.assertRegex(tested(), r" no +labelCoverage is 0.5%")
        frauds.head(1).to_csv(folder / "frauds.csv", index=False)
        self.assertRegex(tested(), r" yes +labelCoverage is 0.01%")
