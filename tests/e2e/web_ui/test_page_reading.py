"""Runs, drift, logs and names in a real browser: the facts that each page has, also on a phone."""

import json
import os
import re
import tempfile
import unittest
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest import mock

import looks
import pytest
from dated_log import backdate
from playwright.sync_api import expect
from receivers import StandIn
from sum_model import sum_of

from node import Node, eventually

pytestmark = pytest.mark.long
PHONE = {"viewport": {"width": 390, "height": 900}}
BROKEN_WORDS = """(elements) => elements.filter((it) => it.firstChild).flatMap(({ firstChild: text }) =>
  [...text.data.matchAll(/\\w+/g)].filter((word) => {
    const range = new Range();
    range.setStart(text, word.index);
    range.setEnd(text, word.index + word[0].length);
    return range.getClientRects().length > 1;
  }).map(String))"""


def setUpModule():
    global browser, folder, node
    browser = unittest.enterModuleContext(looks.chromium())
    expect.set_options(timeout=60_000)
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-reading-")))
    pager = StandIn()
    unittest.addModuleCleanup(pager.shutdown)
    with mock.patch.dict(os.environ, PAGER_URL=f"http://127.0.0.1:{pager.server_port}/"):
        node = Node("--job-places", folder)
    unittest.addModuleCleanup(node.stop)
    for label in ("v1", "v2"):
        node.serve("churn", label, sum_of("tenure", "calls"))
    node.apply("Model", "churn", {"capture": {}, "passThrough": ["customer_id"]})
    (folder / "customers.csv").write_text("tenure,calls\n1,2\ntwelve,2\n3,4\n")


class Reading(unittest.TestCase):
    def visit(self, path, **options):
        page = browser.new_page(**options)
        self.addCleanup(page.close)
        page.context.add_cookies([{"name": "starling-times", "value": "UTC", "url": f"http://{node.rest}"}])
        page.goto(f"http://{node.rest}/ui/{path}")
        return page

    def job(self, name, **spec):
        defaults = {"model": "churn", "from": folder / "customers.csv", "to": f"{folder}/{name}/", "write": "replace"}
        node.apply("Job", name, defaults | spec)

    def test_a_job_has_the_cause_and_the_path_of_its_bad_rows_but_no_value(self):
        self.job("dated", to=f"{folder}/out/dt={{date}}/", partitionBy=["dt"], maxErrors=5)
        node.run("job", "run", "dated", "--for", "2086-12-01", "--run-id", "first-of-december", "--wait")
        token = node.run("token", "create", "reader", "--role", "viewer").strip()
        page = self.visit("jobs/dated", extra_http_headers={"Authorization": f"Bearer {token}"}, **PHONE)
        expect(page.locator(".notes")).to_contain_text("line 3, column 'tenure': the value does not fit")
        expect(page.locator(".notes")).to_contain_text(f"its bad rows are in {folder}/out/_bad_rows/")
        self.assertTrue(list((folder / "out/_bad_rows").iterdir()))
        self.assertNotIn("twelve", page.content())
        expect(page.get_by_role("columnheader", name="Not scored")).to_be_in_viewport(ratio=1)
        expect(page.locator("tbody th")).to_contain_text(re.compile(r"for 2086-12-01\d{8}T\d{6}Zfirst-of-december"))
        looks.screenshot(page, "job")

    def test_a_backfill_has_dates_and_no_starts_while_it_waits(self):
        self.job("backfill", to=f"{folder}/days/{{date}}/", maxErrors=5)
        self.addCleanup(node.run, "delete", "job", "backfill")
        days = [f"2086-11-{day:02}" for day in range(1, 11)]
        for day in days:
            node.post("/v1/jobs/backfill/runs", {"for": day})
        page = self.visit("jobs/backfill")
        rows = looks.table(page.locator("table:has([id^=runs-])"))
        self.assertEqual(sorted(row["Run"].split()[1] for row in rows), days)
        self.assertEqual({row.get("Started", "–") for row in rows if row["State"].startswith("waiting")}, {"–"})
        page.get_by_role("button", name="Cancel").click()
        expect(page.locator(".ask:popover-open")).to_contain_text("keeps only its finished parts")
        page.keyboard.press("Escape")
        looks.screenshot(page, "job-backfill")

    def test_a_schedule_and_its_next_run_have_their_zones(self):
        self.job("nightly", schedule="0 3 * * *", timeZone="Europe/Berlin")
        eventually("the run is scheduled", lambda: "next run at" in node.run("describe", "job", "nightly"))
        for path in ("jobs/nightly", "jobs"):
            expect(self.visit(path).locator("main")).to_contain_text(re.compile(r"\* Europe/Berlin.*0[12]:00 UTC"))

    def test_drift_has_its_start_and_a_plot_within_the_first_hour(self):
        (table := folder / "train.csv").write_text("km,stops\n" + "".join(f"{n},{n % 3}\n" for n in range(200)))
        node.serve("eta", "v1", sum_of("km", "stops"), "--monitor", table)
        for shift in (0, 500, 0, 500, 500):
            rows = [{"km": number + shift, "stops": number % 3} for number in range(200)]
            self.assertEqual(node.post("/v1/models/eta:predict", rows)[0], 200)
        # The periods are counted back from the end of the range, so each batch is in the middle of one.
        end = datetime.now(UTC).replace(second=0, microsecond=0)
        times = [end - timedelta(minutes=minutes + 2.5) for minutes in (20, 15, 10, 5, 0)]
        backdate(node, "eta", [time for time in times for _ in range(200)])

        page = self.visit(f"models/eta/drift?until={end:%Y-%m-%dT%H:%M}")
        expect(page.get_by_role("img", name="PSI over time of km")).to_be_visible()
        expect(page.locator("main")).to_contain_text("one point per 5m")
        since = page.locator(".score", has_text="Drifted since").locator("time").get_attribute("datetime")
        self.assertEqual(datetime.fromisoformat(since), end - timedelta(minutes=10))
        looks.screenshot(page, "drift")

        page = self.visit(f"models/eta/drift?last=1h&every=5m&until={end + timedelta(minutes=10):%Y-%m-%dT%H:%M}")
        expect(page.locator(".trends .now").last).to_have_text("1.0")
        page = self.visit("models/eta/drift?last=7d&every=1d")
        expect(page.locator("#result")).to_contain_text("1 of 2 columns has drifted")
        expect(page.locator("#result")).to_contain_text("A plot over time needs two periods")
        expect(page.locator("#result")).not_to_contain_text("inputs and outputs")

    def test_logs_are_searched_as_they_are_displayed(self):
        self.job("doomed", **{"from": folder / "absent.csv"})
        self.assertNotEqual(node.attempt("job", "run", "doomed", "--wait").returncode, 0)
        for text, expected in [("model=churn", "churn"), ("A JOB'S WORK", "a job's work"), ("doomed", "absent.csv")]:
            page = self.visit("logs", **PHONE)
            page.get_by_role("searchbox", name="Text").fill(text)
            page.get_by_role("button", name="Search").click()
            expect(page).to_have_url(re.compile("text="))
            expect(page.locator("td.long", has_text=expected).first).to_be_visible()
        self.assertGreater(page.locator("td.long").first.bounding_box()["width"], 350)
        looks.screenshot(page, "logs")

    def test_names_are_found_as_people_type_them(self):
        for text, path in [("churn v2", "models/churn/versions/v2"), ("overview", ""), ("chur", "go?q=chur")]:
            self.assertEqual(self.visit(f"go?q={text}").url, f"http://{node.rest}/ui/{path}")
        looks.screenshot(self.visit("go?q=e"), "search")
        for text in ("churn", "model churn"):
            page = self.visit(f"events?about={text}", **PHONE)
            expect(page.locator("tbody")).to_contain_text("v2")
            self.assertIn("model/churn", node.run("events", "--newest", "5", "--about", text, "-o", "json"))
        self.assertEqual(page.locator("td:last-child .long").evaluate_all(BROKEN_WORDS), [])
        looks.screenshot(page, "events")

    def test_the_list_of_tables_has_the_pass_through_fields(self):
        self.assertEqual(node.post("/v1/models/churn:predict", {"tenure": 1, "calls": 2, "customer_id": "c1"})[0], 200)
        page = self.visit("query")
        column = page.locator(".columns li", has_text="kept.").inner_text().split()[0]
        self.assertIn('"c1"', json.dumps(node.query(f"SELECT {column} FROM churn")))
        looks.screenshot(page, "sql")

    def test_the_history_of_an_alert_breaks_no_word_on_a_phone(self):
        node.apply("Contact", "operations", {"webhook": {"url": {"env": "NOWHERE"}}})
        node.apply("Contact", "pager-of-the-platform-team", {"webhook": {"url": {"env": "PAGER_URL"}}})
        when = {"signal": "requestRate", "atLeast": "0/s", "per": "version"}
        node.apply("Alert", "busy", {"when": when, "notify": ["operations", "pager-of-the-platform-team"]})
        page = self.visit("alerts/busy", **PHONE)
        expect(page.locator("tr[id^=happened-] .wrong").first).to_be_visible()
        expect(page.get_by_role("columnheader", name="Notified", exact=True)).to_be_visible()
        self.assertEqual(page.locator("tr[id^=happened-] .long").evaluate_all(BROKEN_WORDS), [])
        self.assertLessEqual(page.evaluate("document.documentElement.scrollWidth"), 390)
        looks.screenshot(page, "alert-history")


if __name__ == "__main__":
    unittest.main()
