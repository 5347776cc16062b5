"""The pages on model quality and drift in a real browser, with a real inference log and labels."""

import json
import os
import subprocess
import sys
import tempfile
import unittest
from datetime import UTC, datetime, timedelta
from pathlib import Path

import looks
import onnx_file
import pytest
from dated_log import backdate
from playwright.sync_api import expect
from quality_picture import Churn
from sum_model import sum_of

from node import HANG_SECONDS, ROOT, Node, eventually

MARKUP = '<b>&"</b><script>broken = true</script>'


def setUpModule():
    global browser, churn, node, url
    browser = unittest.enterModuleContext(looks.chromium())
    expect.set_options(timeout=120_000)
    folder = unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-page-quality-"))
    node = Node("--job-places", folder)
    unittest.addModuleCleanup(node.stop)
    url = f"http://{node.rest}/ui/models"
    churn = Churn(node, folder, countries=("DE", "FR", MARKUP))
    churn.send(900)
    node.run("route", "set", "churn", "v2=100")
    churn.send(1500, has_bug=True)
    churn.write_labels()
    # A plot needs two periods.
    now = datetime.now(UTC)
    backdate(node, "churn", [now - timedelta(days=10)] * 450 + [now] * 1950)


class ReportPagesTest(unittest.TestCase):
    def visit(self, path):
        page = browser.new_page()
        self.addCleanup(page.close)
        page.goto(f"{url}/{path}")
        return page

    def assert_looks_right(self, page):
        """Checks the page as it is now, because loading it anew could show it before its result is there."""
        for width, colors in looks.LOOKS:
            page.set_viewport_size({"width": width, "height": 900})
            page.emulate_media(color_scheme=colors)
            self.assertLessEqual(page.evaluate("document.documentElement.scrollWidth"), width)
            violations = looks.Axe().run(page, options=looks.RULES).response["violations"]
            self.assertEqual([(rule["help"], rule["nodes"][0]["html"]) for rule in violations], [])
            self.assertTrue(all(it.bounding_box()["y"] < 850 for it in page.locator(".facts").all()[:1]))
        self.assertEqual(page.locator("main script").count() + page.locator("td:text-is('unknown')").count(), 0)

    @pytest.mark.long
    def test_quality_shows_versions_route_changes_the_worst_segment_and_errors(self):
        page = self.visit("churn")
        page.get_by_role("link", name="Model quality").click()
        expect(page.get_by_role("heading", name="Over time")).to_be_visible()
        expect(page.locator("main")).to_contain_text("0 too early, 0 too late")
        plot = page.get_by_role("img", name="AUC over time:")
        self.assertRegex(plot.get_attribute("aria-label"), r"v1 from 0\.\d+ to 0\.\d+, v2 from 0\.\d+")
        expect(plot.locator("line.event").first).to_contain_text("v2=100%")

        page.get_by_role("link", name="Log loss").click()
        worst = page.locator("section", has_text="Worst segments").locator("tbody tr").first
        expect(page.get_by_role("img", name="Log loss over time:")).to_be_visible()
        expect(worst).to_contain_text(f"country = {MARKUP} worse")
        expect(worst.locator("td").first).to_have_text("v2")

        labeled = page.locator("tr", has_text="Labeled rows").last.locator("td").last.inner_text().split()[0]
        cells = page.locator(".confusion tbody td").all_inner_texts()
        self.assertEqual((len(cells), sum(int(cell.split()[0]) for cell in cells)), (4, int(labeled)))
        expect(page.get_by_role("img", name="Calibration: predicted")).to_be_visible()
        self.assert_looks_right(page)

    @pytest.mark.long
    def test_drift_says_what_to_do_and_then_draws_the_reference_for_the_chosen_range(self):
        page = self.visit("churn/drift")
        expect(page.locator("#failed")).to_contain_text("starling drift churn --version v2 --reference train.parquet")
        node.run("drift", "churn", "--reference", churn.folder / "train.parquet")
        page.get_by_role("link", name="1 hour").click()
        expect(page.get_by_role("heading", name="1 of 3 columns has drifted")).to_be_visible()
        expect(page.locator("figure").first).to_contain_text("tenuredrifted")
        expect(page.locator("main")).to_contain_text("1500 logged rows of version v2")
        self.assert_looks_right(page)

        for days, expected in [(-2, "there are 0 logged rows between"), (2, "1500 logged rows")]:
            page.get_by_role("textbox", name="Time range").fill("5d")
            page.get_by_label("Ending at").fill(f"{datetime.now(UTC) + timedelta(days=days):%Y-%m-%dT%H:%M}")
            page.get_by_role("button", name="Apply").click()
            expect(page.locator("main")).to_contain_text(expected)
        page.goto(f"{url}/churn/drift?last=<b>soon")
        expect(page.locator(".notice")).to_contain_text("'<b>soon' is not a duration")

    def test_categories_are_text_and_a_model_without_quality_says_how_to_add_it(self):
        node.serve("words", "v1", onnx_file.identity([(MARKUP, "y", "BYTES", [-1, 1])]))
        page = self.visit("words/quality")
        expect(page.locator("main")).to_contain_text("Quality is not measured for this model yet")
        self.assert_looks_right(page)

        capture = {"apiVersion": "starling/v1", "kind": "Capture", "metadata": {"name": "words"}, "spec": {}}
        Path(churn.folder, "capture.json").write_text(json.dumps(capture))
        node.run("apply", "-f", churn.folder / "capture.json")
        churn.train[["country"]].set_axis([MARKUP], axis=1).to_parquet(churn.folder / "words.parquet")
        node.run("drift", "words", "--reference", churn.folder / "words.parquet")
        tensor = {"name": MARKUP, "datatype": "BYTES", "shape": [60, 1], "data": [MARKUP] * 60}
        self.assertEqual(node.infer("words", {"inputs": [tensor]})[0], 200)
        page.goto(f"{url}/words/drift")
        expect(page.locator("figure tbody tr").first).to_contain_text(MARKUP)
        expect(page.locator("figure tbody tr").first).to_contain_text("100%")
        self.assert_looks_right(page)

    def test_a_monitored_model_shows_quality_drift_and_its_rollout_without_further_settings(self):
        own = Node("--record-interval", "1s")
        self.addCleanup(own.stop)
        (table := churn.folder / "eta.csv").write_text(
            "km,stops\n" + "".join(f"{row},{row % 3}\n" for row in range(200))
        )
        own.serve("eta", "v1", sum_of("km", "stops"), "--monitor", table)
        rows = [{"km": row + 500, "stops": row % 3} for row in range(200)]
        decision = own.post("/v1/models/eta:predict", rows)[1]["x-starling-decision"]
        self.assertIn("No prediction has a label yet", own.attempt("quality", "eta").stderr)
        labels = [
            {"decision": decision, "row": index, "value": sum(row.values()) + 2.5} for index, row in enumerate(rows)
        ]
        own.post("/v1/feedback", labels)
        self.assertNotIn("No prediction has a label yet", own.attempt("quality", "eta").stderr)

        page = browser.new_page()
        self.addCleanup(page.close)
        eventually("drift is checked", lambda: b"has drifted" in own.ask("GET", "/ui/")[2])
        self.assertIn("nothing is wrong", own.run("status"))
        page.goto(f"http://{own.rest}/ui/")
        expect(page.locator("h1")).to_contain_text("Nothing is failing, but 1 model has drifted")
        expect(page.locator("main")).to_contain_text("the drift reference of eta v1")
        own.serve("other", "v1", sum_of("a"))
        token = own.run("token", "create", "other", "--role", "deployer", "--models", "other").strip()
        self.assertIn(b"Nothing is wrong", own.ask("GET", "/ui/", headers={"Authorization": f"Bearer {token}"})[2])
        self.assert_looks_right(page)
        page.locator("p", has_text="Drift in").get_by_role("link", name="eta").click()
        expect(page.get_by_role("heading", name="1 of 2 columns has drifted")).to_be_visible()
        page.goto(f"http://{own.rest}/ui/models/eta/quality")
        expect(page.locator("main")).to_contain_text("Plots appear once two periods have predictions")
        expect(page.locator("tr", has_text="MAE").first).to_contain_text("2.5")
        self.assert_looks_right(page)

        (file := churn.folder / "eta.onnx").write_bytes(sum_of("stops", "km"))
        canary = {"strategy": {"canary": {"steps": [{"weight": "10%", "pause": "1h"}, {"weight": "100%"}]}}}
        own.apply("Template", "gated", canary | {"gates": [{"quality": {"metric": "mae", "notWorseThan": 1}}]})
        self.assertIn("has no `quality`", own.attempt("release", "eta", file, "--template", "gated").stderr)
        own.run("release", "eta", file)
        page.goto(f"http://{own.rest}/ui/models/eta")
        expect(page.locator("div:has(> h1)")).to_contain_text("Rollout eta-v2")
        for text in ("MAE of v1, 7 days2.5", "driftkm", "memory~"):
            expect(page.locator(".facts")).to_contain_text(text)
        self.assertEqual(page.get_by_role("heading", name="Why requests fail").count(), 0)
        for text in ("by a local user", "km (number)"):
            expect(page.locator("main")).to_contain_text(text)
        self.assertNotRegex(page.locator("main").inner_text(), "epoch|manifest")
        self.assert_looks_right(page)

        code = page.locator("pre", has_text="starling_client").text_content()
        variables = os.environ | {"PYTHONPATH": os.pathsep.join([*sys.path, str(ROOT / "clients/python")])}
        printed = subprocess.check_output([sys.executable, "-c", code], env=variables, text=True, timeout=HANG_SECONDS)
        self.assertRegex(printed, r"score.*starling_version\n0 .* v[12]")

    def test_a_link_from_another_site_computes_nothing(self):
        for name in ("quality", "drift"):
            _, _, body = node.ask("GET", f"/ui/models/churn/{name}", headers={"Referer": "http://wiki.example/"})
            self.assertIn(b"Compute from the inference log", body)


if __name__ == "__main__":
    unittest.main()
