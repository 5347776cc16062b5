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

from node import Node, eventually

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


def printed(*arguments):
    return json.loads(node.run(*arguments, "-o", "json"))


def percentages(weights):
    return ", ".join(f"{one['version']} {one['weight_ppm'] / 10_000:g}%" for one in weights)


def metric(group, name):
    return next(one["value"] for one in group["metrics"] if one["name"] == name)


class Agreement(unittest.TestCase):
    maxDiff = None

    def visit(self, path):
        page = browser.new_page()
        self.addCleanup(page.close)
        page.goto(f"http://{node.rest}/ui/{path}")
        return page

    def assert_agrees(self, part, records, columns):
        """`part` is a page or a section, whose first table is compared."""
        self.assertEqual(looks.differences(part.locator("table:has(thead)").first, records, columns), [])

    def section(self, page, title):
        return page.locator("section", has=page.get_by_role("heading", name=title))

    def test_a_different_figure_or_a_missing_row_is_noticed(self):
        for cell, value in [("0.765", 0.7656), ("12\u202f345", 12_346), ("v10", "v1"), ("–", 3), ("41%", 0.43)]:
            self.assertFalse(looks.agrees(cell, value), cell)
        self.assertNotEqual(looks.differences(self.visit("models").locator("table"), [{}], {}), [])

    def test_models(self):
        def split(model):
            weights = [one for one in model["route"]["weights"] if one["weight_ppm"]]
            return percentages(weights) if len(weights) > 1 else weights[0]["version"]

        self.assert_agrees(self.visit("models"), printed("get", "models"), {"Model": "name", "Traffic split": split})

    def test_versions(self):
        [model] = [model for model in printed("get", "models") if model["name"] == "eta"]
        shares = {one["version"]: one["weight_ppm"] / 1e6 for one in model["route"]["weights"]}
        columns = {
            "Version": "label",
            "Loaded on": lambda version: len(version["loaded_on"]),
            "Traffic": lambda version: shares[version["label"]],
        }
        section = self.section(self.visit("models/eta"), "Versions")
        self.assert_agrees(section, printed("get", "versions", "eta")[::-1], columns)

    def test_rollouts(self):
        columns = {
            "Rollout": "name",
            "Model": lambda rollout: rollout["spec"]["model"],
            "Strategy": lambda rollout: next(iter(rollout["spec"]["strategy"])),
            "Stage": lambda rollout: f"{rollout['stage'] + 1} of {len(rollout['stages'])}",
        }
        self.assert_agrees(self.visit("rollouts"), printed("rollout", "list"), columns)

    def test_quality(self):
        report, page = printed("quality", "churn"), self.visit("models/churn/quality")
        expect(page.locator("#result")).to_be_visible()
        rows = {row["Metric"]: row for row in looks.table(self.section(page, "All metrics").locator("table"))}
        for version in report["versions"]:
            for title, name in [
                ("AUC", "auc"),
                ("Accuracy", "accuracy"),
                ("Recall", "recall"),
                ("Log loss", "logLoss"),
            ]:
                self.assertTrue(looks.agrees(rows[title][version["version"]], metric(version, name)), (rows, title))

        # The page orders segments by their distance from their version.
        overall = {version["version"]: metric(version, "auc") for version in report["versions"]}
        segments = sorted(report["segments"], key=lambda segment: metric(segment, "auc") - overall[segment["version"]])
        columns = {"Segment": "segment_value", "Version": "version", "Labeled rows": "labeled"}
        columns["Estimate"] = lambda segment: metric(segment, "auc")
        self.assert_agrees(page.locator("#segments"), segments, columns)

    def test_drift(self):
        report, page = printed("drift", "churn"), self.visit("models/churn/drift")
        expect(page.locator("#result")).to_contain_text(f"{report['rows']} logged rows")
        figures = page.locator(".distributions").first.locator("figure").all_inner_texts()
        for figure, column in zip(figures, report["columns"], strict=True):
            self.assertEqual((figure.split()[0], "drifted" in figure), (column["column"], column["drifted"]))
            self.assertTrue(looks.agrees(figure.partition(column["measure"])[2], column["score"]), figure)
            self.assertTrue(looks.agrees(figure.partition("PSI")[2], column["psi"]), figure)

    def test_alerts(self):
        eventually("an alert fires", lambda: printed("get", "alerts")[0]["status"].get("state") == "firing")
        columns = {"Name": lambda alert: alert["metadata"]["name"], "State": lambda alert: alert["status"]["state"]}
        self.assert_agrees(self.visit("alerts"), printed("get", "alerts"), columns)

    def test_silences(self):
        columns = {
            "Silence": lambda silence: f"{silence['spec']['alert']}\n{silence['spec']['comment']}",
            "Until": lambda silence: silence["spec"]["until"][11:16],
        }
        page = self.visit("")
        page.context.add_cookies([{"name": "starling-times", "value": "UTC", "url": page.url}])
        page.goto(f"{page.url}resources/silences")
        self.assert_agrees(page, printed("get", "silences"), columns)

    def test_jobs(self):
        run = printed("job", "run", "nightly", "--wait")
        columns = {"Run": "id", "State": "state", "Version": "version", "Rows": "rows", "Not scored": "badRows"}
        section = self.section(self.visit("jobs/nightly"), "Runs")
        self.assert_agrees(section, [run], columns)
        for text in (run["badRowsAt"], *run["firstBadRows"]):
            expect(section).to_contain_text(text)
        columns = {"Name": lambda job: job["metadata"]["name"], "State": lambda job: job["status"]["state"]}
        self.assert_agrees(self.visit("jobs"), printed("get", "jobs"), columns)

    def test_predictions(self):
        [row] = eventually("the row is logged", lambda: printed("explain", decision)["predictions"])
        page = self.visit(f"decisions/{decision}")
        expect(page.locator("main")).to_contain_text(f"Served by {row['version']}")
        for title in ("Inputs", "Outputs"):
            table = page.locator("table", has=page.get_by_role("columnheader", name=title))
            records = list(row[title.lower()].items())
            self.assertEqual(looks.differences(table, records, {title: 0, "": 1}), [])

    def test_sql(self):
        sql = "SELECT version, count(*) AS n, avg(inputs.tenure) AS mean, 1234567890 AS id FROM churn GROUP BY 1 ORDER BY 1"
        columns = {name: name for name in ("version", "n", "mean", "id")}
        self.assert_agrees(self.visit(f"query?sql={quote(sql)}"), node.query(sql), columns)


if __name__ == "__main__":
    unittest.main()
