"""The finding of a failing model is current, and "Try it" causes none."""

import json
import unittest

import looks
import pytest
from playwright.sync_api import expect

from node import MODELS, Node, eventually

pytestmark = pytest.mark.long

# The broken version fails on every image that is not black.
IMAGE = {"inputs": [{"name": "pixels", "datatype": "FP32", "shape": [1, 64], "data": [16] * 64}]}


class FailingModel(unittest.TestCase):
    def test_only_real_requests_count_and_the_finding_has_the_version_and_the_change(self):
        node = Node()
        self.addCleanup(node.stop)
        node.serve("digits", "v1", MODELS / "digits-v2.onnx")
        node.apply("Model", "digits", {"capture": {}})
        node.serve("digits", "v2", MODELS / "digits-broken.onnx")
        page = self.enterContext(looks.chromium()).new_page()
        page.goto(f"http://{node.rest}/ui/models/digits/try")
        page.get_by_role("textbox", name="pixels").fill(json.dumps([16] * 64))
        page.get_by_role("button", name="Send").click()
        eventually("the trial is logged", lambda: node.query("SELECT 1 FROM digits WHERE outcome <> 'OK'"))
        self.assertEqual(node.post("/v2/models/digits/versions/v1/infer", IMAGE)[0], 200)
        eventually("the request is counted", lambda: "of 1 request" in self.error_ratio(node))
        self.assertIn("errorRatio is 0%", self.error_ratio(node))

        self.assertNotEqual(node.infer("digits", IMAGE)[0], 200)
        [finding] = eventually(
            "the finding", lambda: json.loads(node.attempt("status", "-o", "json").stdout)["findings"]
        )
        self.assertIn("of 2 requests", finding["why"])
        self.assertTrue(finding["why"].endswith("the errors come from v2"), finding)
        page.goto(f"http://{node.rest}/ui/")
        self.assertIn("v2", finding["change"]["words"])
        expect(page.locator("main")).to_contain_text(finding["change"]["words"], timeout=20_000)
        page.goto(f"http://{node.rest}/ui/models/digits")
        expect(page.locator(".plot", has_text="Error rate").first).to_contain_text("v2 100%", timeout=20_000)

    def error_ratio(self, node):
        alert = {"apiVersion": "starling/v1", "kind": "Alert", "metadata": {"name": "errors"}}
        alert["spec"] = {"when": {"signal": "errorRatio", "above": "0%"}}
        return node.attempt("alert", "test", "--file", "-", text=json.dumps(alert)).stdout
