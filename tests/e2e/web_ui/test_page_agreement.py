"""The tables of ten kinds of pages, in a real browser, have the figures that the commands print with `-o json`."""

import json
import tempfile
import unittest
from urllib.parse import quote

import looks
import pytest
from playwright.sync_api import expect
from quality_picture import Churn
from sum_model import sum_of

from node import Node, eventually, listed

pytestmark = pytest.mark.long


def setUpModule():
    global browser, node, churn, decision
    browser = unittest.enterModuleContext(looks.chromium())
    expect.set_options(timeout=120_000)
    folder = unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-agreement-"))
    node = Node("--job-places", folder, "--record-interval", "1s")
    unittest.addModuleCleanup(node.stop)
    churn = Churn(node, folder, countries=("DE", "FR"))
    churn.send(600)
    node.run("route", "set", "churn", "v2=100")
    churn.send(900, has_bug=True)
    churn.write_labels()
    node.run("drift", "churn", "--reference", churn.folder / "train.parquet")

    node.serve("eta", "v1", sum_of("km", "stops"))
    node.serve("eta", "v2", sum_of("km", "stops"))
    node.apply("Capture", "eta", {})
    status, headers, _ = node.post("/v1/models/eta:predict", {"km": 12.5, "stops": 3})
    assert status == 200
    decision = headers["x-starling-decision"]
    steps = [{"weight": "25%", "pause": "untilApproved"}, {"weight": "100%"}]
    node.apply("Rollout", "eta-v1", {"model": "eta", "to": "v1", "strategy": {"canary": {"steps": steps}}, "gates": []})

    node.apply("Alert", "busy", {"when": {"signal": "requestRate", "atLeast": "0/s"}, "severity": "critical"})
    node.apply("Alert", "errors", {"when": {"signal": "errorRatio", "above": "1%"}})
    node.run("alert", "silence", "errors", "--for", "2h", "--comment", "planned work")

    (churn.folder / "trips.csv").write_text("km,stops\n" + "1,2\n" * 12_345 + "twelve,2\n")
    job = {"model": "eta", "from": f"{folder}/trips.csv", "to": f"{folder}/scores/", "maxErrors": 5, "write": "replace"}
    node.apply("Job", "nightly", job)
    node.run("job", "run", "nightly", "--wait")


def printed(*arguments):
    return json.loads(node.run(*arguments, "-o", "json"))
