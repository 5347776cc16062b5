"""The pages on model quality and drift in a real browser, with a real inference log and labels."""

import json
import tempfile
import unittest
from datetime import UTC, datetime, timedelta
from pathlib import Path

import looks
import onnx_file
from playwright.sync_api import expect
from quality_picture import Churn

from node import Node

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
        self.assertEqual(page.locator("main script").count(), 0)

    def test_quality_shows_versions_route_changes_the_worst_segment_and_errors(self):
        page = self.visit("churn")
        page.get_by_role("link", name="Model quality").click()
        expect(page.get_by_role("heading", name="Over time")).to_be_visible()
        expect(page.locator("main")).to_contain_text("0 too early, 0 too late")
        plot = page.get_by_role("img", name="AUC over time")
        self.assertRegex(plot.get_attribute("aria-label"), r"v1 from 0\.\d+ to 0\.\d+, v2 from 0\.\d+")
        expect(plot.locator("line.event").first).to_contain_text("v2=100%")

        page.get_by_role("link", name="Log loss").click()
        worst = page.locator("section", has_text="Worst segments").locator("tbody tr").first
        expect(page.get_by_role("img", name="Log loss over time")).to_be_visible()
        expect(worst).to_contain_text(f"country = {MARKUP} worse")
        expect(worst.locator("td").first).to_have_text("v2")

        labeled = page.locator("tr", has_text="Labeled rows").last.locator("td").last.inner_text().split()[0]
        cells = page.locator(".confusion tbody td").all_inner_texts()
        self.assertEqual((len(cells), sum(int(cell.split()[0]) for cell in cells)), (4, int(labeled)))
        expect(page.get_by_role("img", name="Calibration: predicted")).to_be_visible()
        self.assert_looks_right(page)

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
        churn.train[["country"]].to_parquet(churn.folder / "words.parquet")
        node.run("drift", "words", "--reference", churn.folder / "words.parquet")
        tensor = {"name": MARKUP, "datatype": "BYTES", "shape": [60, 1], "data": [MARKUP] * 60}
        self.assertEqual(node.infer("words", {"inputs": [tensor]})[0], 200)
        page.goto(f"{url}/words/drift")
        expect(page.locator("figure tbody tr").first).to_contain_text(MARKUP)
        expect(page.locator("figure tbody tr").first).to_contain_text("100%")
        self.assert_looks_right(page)

    def test_a_link_from_another_site_computes_nothing(self):
        for name in ("quality", "drift"):
            _, _, body = node.ask("GET", f"/ui/models/churn/{name}", headers={"Referer": "http://wiki.example/"})
            self.assertIn(b"Compute from the inference log", body)


if __name__ == "__main__":
    unittest.main()
