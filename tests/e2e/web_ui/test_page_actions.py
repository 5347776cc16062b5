"""Buttons do what their dialogs say, and pages pass on the verdicts, figures and warnings of the command line."""

import csv
import io
import json
import os
import re
import shlex
import tempfile
import unittest
from pathlib import Path
from unittest import mock
from urllib.parse import quote

import looks
import onnx_file
import pytest
from playwright.sync_api import expect
from quality_picture import Churn
from receivers import StandIn

from node import MODELS, Node, eventually, listed

GOOD, BROKEN = MODELS / "digits-v1.onnx", MODELS / "digits-broken.onnx"
# The broken version fails on every image that is not black.
IMAGE = {"inputs": [{"name": "pixels", "datatype": "FP32", "shape": [1, 64], "data": [16] * 64}]}
TENSORS = [("x", "y", "FP32", [-1, 2])]
ECHO = onnx_file.identity(TENSORS)
MARKUP = "<b>&</b> `<i>`"


def setUpModule():
    global browser, folder, node, receiver
    browser = unittest.enterModuleContext(looks.chromium())
    expect.set_options(timeout=20_000)
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-page-actions-")))
    receiver = StandIn()
    unittest.addModuleCleanup(receiver.server_close)
    unittest.addModuleCleanup(receiver.shutdown)
    unittest.enterModuleContext(mock.patch.dict(os.environ, OPS_WEBHOOK=f"{receiver.url}/ops"))
    node = Node("--job-places", folder)
    unittest.addModuleCleanup(node.stop)
    (folder / "echo.onnx").write_bytes(ECHO)


def push(model, **files):
    for label, file in files.items():
        node.run("model", "push", model, file, "--label", label)
        node.wait_until_ready(model, label)


def echo_model(model, *labels):
    push(model, **dict.fromkeys(labels, folder / "echo.onnx"))


def row(*values):
    return {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": values}]}


def route(model, *labels):
    for label in labels:
        node.run("route", "set", model, f"{label}=100")


def as_json(*command):
    return json.loads(node.run(*command, "-o", "json"))


def described(model):
    return as_json("describe", "model", model)["model"]


def weights(model):
    return {it["version"]: it["weight_ppm"] / 10_000 for it in described(model)["route"]["weights"]}


def target(model):
    return (described(model)["rollback"] or {}).get("version")


def make_fail(model, label):
    for _ in range(10):
        code, _, text = node.post(f"/v2/models/{model}/versions/{label}/infer", IMAGE)
        assert "out of data bounds" in text, (code, text)


def start(name, strategy, **spec):
    node.apply("Rollout", name, {"model": name, "strategy": strategy, "interval": "200ms", "gates": [], **spec})


def canary(name, *steps):
    start(name, {"canary": {"steps": [*steps, {"weight": "100%"}]}}, to="v2")


def status(rollout):
    return as_json("rollout", "status", rollout)


class PageTest(unittest.TestCase):
    def visit(self, path, token=None, **options):
        page = browser.new_page(**options)
        self.addCleanup(page.close)
        page.goto(f"http://{node.rest}/ui/{f'sign-in?back={quote(path)}' if token else path}")
        if token:
            page.get_by_label("Token").fill(token)
            with page.expect_navigation():
                page.get_by_role("button", name="Sign in").click()
        return page

    def open_dialog(self, page, button, within="main"):
        page.locator(within).get_by_role("button", name=button, exact=True).first.click()
        dialog = page.locator(".ask:popover-open")
        expect(dialog).to_have_css("white-space", "normal")
        return dialog

    def confirm(self, dialog):
        """Returns the command that the dialog has printed."""
        command = dialog.locator(".cmd code").inner_text()
        with dialog.page.expect_navigation():
            dialog.locator("form button").first.click()
        return command

    def wait_for_update(self, page, text):
        eventually(f"the page has {text}", lambda: page.evaluate("look()") or text in page.text_content("main"))

    def assert_readable(self, page, name):
        looks.screenshot(page, name)
        size = page.viewport_size
        page.set_viewport_size({"width": 390, "height": 900})
        self.assertLessEqual(page.evaluate("document.documentElement.scrollWidth"), 390, name)
        violations = looks.Axe().run(page, options=looks.RULES).response["violations"]
        self.assertEqual([(rule["help"], rule["nodes"][0]["html"]) for rule in violations], [], name)
        page.set_viewport_size(size)
        self.assertEqual(page.locator("main i").count(), 0, name)


class RollbackTest(PageTest):
    def assert_target(self, page, model, label):
        eventually(f"the target is {label}", lambda: target(model) == label)
        self.wait_for_update(page, f"Rollback target: {label} is")
        expect(page.locator(".lead > .actions > button")).to_have_text(f"Roll back to {label}")
        self.assertIn(f"starling route set {model} {label}=100", node.run("describe", "model", model))

    def test_a_dialog_and_its_form_change_together_when_the_target_begins_to_fail(self):
        push("live", v1=GOOD, v2=BROKEN, v3=GOOD)
        route("live", "v2", "v3")
        page = self.visit("models/live")
        self.assert_target(page, "live", "v2")
        make_fail("live", "v2")
        self.assert_target(page, "live", "v1")
        dialog = self.open_dialog(page, "Roll back to v1")
        expect(dialog.locator("h2")).to_have_text("Roll back from v3 to v1?")
        self.assertEqual(self.confirm(dialog), "starling route set live v1=100%")
        self.assertEqual(weights("live"), {"v1": 100})

    @pytest.mark.long
    def test_a_newer_version_is_the_target_if_the_older_one_fails(self):
        push("older", v1=GOOD, v2=BROKEN, v3=GOOD)
        route("older", "v3", "v2")
        make_fail("older", "v2")
        page = self.visit("models/older")
        self.assert_target(page, "older", "v3")
        push("older", v4=GOOD)
        route("older", "v4")
        self.assert_target(page, "older", "v3")
        self.assert_readable(page, "model")

    @pytest.mark.long
    def test_an_aborted_canary_leaves_a_reason_instead_of_a_target(self):
        echo_model("aborted", "v1", "v2")
        canary("aborted", {"weight": "10%", "pause": "1h"})
        node.run("rollout", "abort", "aborted")
        page = self.visit("models/aborted")
        self.assertIsNone(target("aborted"))
        expect(page.locator(".lead")).to_contain_text("No rollback: the other versions fail, were withdrawn")
        expect(page.locator(".lead")).not_to_contain_text(re.compile("Rollback target|Roll back to"))
        self.assert_readable(page, "model without a target")

    @pytest.mark.long
    def test_the_button_is_hidden_under_the_banner_of_a_rollback(self):
        echo_model("twice", "v1", "v2", "v3")
        route("twice", "v2", "v3")
        page = self.visit("models/twice", java_script_enabled=False)
        self.confirm(self.open_dialog(page, "Roll back to v2"))
        expect(page.locator("#confirmation")).to_contain_text("v2 now serves all requests")
        expect(page.get_by_role("button", name="Roll back")).to_have_count(0)
        self.assert_target(self.visit("models/twice"), "twice", "v1")

    @pytest.mark.long
    def test_a_rule_that_keeps_a_version_in_use_is_named_everywhere(self):
        echo_model("ruled", "v2", "v3")
        rule = {"name": "internal", "when": [{"metadata": "x-team", "equals": "internal"}], "version": "v3"}
        node.apply("Model", "ruled", {"route": {"v3": "100%"}, "rules": [rule]})
        warning = "rule 'internal' still sends requests to v3"
        page = self.visit("models/ruled")
        dialog = self.open_dialog(page, "Roll back to v2")
        expect(dialog).to_contain_text(warning)
        looks.screenshot(page, "rollback dialog")
        self.confirm(dialog)
        expect(page.get_by_role("alert").last).to_contain_text(warning)
        self.assert_readable(page, "warning")
        page.get_by_role("link", name="Continue").click()
        expect(page.locator("#confirmation")).to_contain_text(f"v2=100%, but {warning}")
        self.assert_readable(page, "rollback banner")
        self.assertNotIn("warning", node.attempt("route", "set", "ruled", "v3=100").stderr)
        self.assertIn(warning, node.attempt("route", "set", "ruled", "v2=100").stderr)

    @pytest.mark.long
    def test_an_edited_form_keeps_its_revision_and_a_refusal_links_back(self):
        echo_model("edited", "v1", "v2")
        page, other = self.visit("models/edited"), self.visit("models/edited")
        page.get_by_role("textbox", name="v1 gets").fill("100")
        page.locator("h1").click()
        route("edited", "v2")
        for it in (page, other):
            self.wait_for_update(it, "v2 has served all requests")
        expect(other.get_by_role("textbox", name="v2 gets")).to_have_value("100%")
        page.get_by_role("button", name="Change traffic split").click()
        expect(page.locator(".notice")).to_contain_text("Error")
        self.assertEqual(weights("edited"), {"v2": 100})

        dialog = self.open_dialog(other, "Roll back to v1")
        node.run("route", "set", "edited", "v1=50", "v2=50")
        self.confirm(dialog)
        expect(other.locator("h1")).to_have_text("Nothing was changed")
        self.assert_readable(other, "refusal")
        other.get_by_role("link", name="Go back").click()
        expect(other.locator("h1")).to_have_text("edited")


class RolloutTest(PageTest):
    def ab_test(self, name):
        """Starts a test that a user decides, and returns its page once v1 has lost to v2."""
        echo_model(name, "v1", "v2")
        arms = {"v1": "50%", "v2": "50%"}
        start(name, {"abTest": {"arms": arms, "metric": "conversion", "minRewards": 20, "decide": "manual"}})
        users = iter(range(1_000_000))

        def has_a_winner():
            for user in (next(users) for _ in range(20)):
                _, headers, _ = node.post(f"/v2/models/{name}/infer", row(1, 2), {"x-starling-key": str(user)})
                converts = user % 10 < (9 if headers["x-starling-version"] == "v2" else 2)
                node.post("/v1/feedback", {"decision": headers["x-starling-decision"], "flag": converts})
            return self.winners(name)

        self.assertEqual(eventually("the test has a winner", has_a_winner), ["v2"])
        return self.visit(f"rollouts/{name}")

    def winners(self, name):
        return [it["version"] for it in status(name)["versions"] if it["winner"]]

    @pytest.mark.long
    def test_promoting_the_worse_arm_does_not_make_it_the_winner(self):
        page = self.ab_test("overruled")
        expect(page.locator("#next")).to_contain_text(re.compile(r"v2 is better than v1 by 0\.\d{1,3} \("))
        self.assert_readable(page, "experiment")
        dialog = self.open_dialog(page, "Promote", "#version-v1")
        expect(dialog).to_contain_text("The test favors v2, not v1.")
        looks.screenshot(page, "promotion dialog")
        self.assertEqual(self.confirm(dialog), "starling rollout promote overruled --winner v1")
        expect(page.locator("#result")).to_contain_text("The test favored v2. local promoted v1.")
        self.assertEqual((self.winners("overruled"), weights("overruled")), (["v2"], {"v1": 100}))
        self.assert_readable(page, "overruled experiment")

    @pytest.mark.long
    def test_an_aborted_test_keeps_its_winner(self):
        page = self.ab_test("stopped")
        self.assertEqual(self.confirm(self.open_dialog(page, "Abort")), "starling rollout abort stopped")
        expect(page.locator(".lead")).to_contain_text("aborted")
        expect(page.locator("#result")).to_contain_text("Winner v2")
        self.assertEqual((self.winners("stopped"), weights("stopped")), (["v2"], {"v1": 100}))

    @pytest.mark.long
    def test_each_action_does_what_its_command_does_after_a_live_update(self):
        echo_model("steered", "v1", "v2")
        canary("steered", *({"weight": weight, "pause": "30m"} for weight in ("10%", "25%", "50%")))
        page = self.visit("rollouts/steered")
        expect(page.locator("#next")).to_contain_text("30 min to pass")
        node.run("rollout", "promote", "steered")
        self.wait_for_update(page, "Promote to 50%")
        self.assertEqual(self.confirm(self.open_dialog(page, "Promote to 50%")), "starling rollout promote steered")
        self.assertEqual(weights("steered"), {"v1": 50, "v2": 50})
        expect(page.locator(".steps li").nth(1)).to_have_text(re.compile("25%.*skipped by local"))
        self.assert_readable(page, "skipped stages")

        for before, button, phase in [("pause", "Resume", "running"), (None, "Pause", "paused")]:
            if before:
                node.run("rollout", before, "steered")
                self.wait_for_update(page, button)
            command = self.confirm(self.open_dialog(page, button))
            self.assertEqual(
                (command, status("steered")["phase"]), (f"starling rollout {button.lower()} steered", phase)
            )

        node.run("rollout", "promote", "steered", "--full")
        eventually(
            "v2 is promoted", lambda: node.infer("steered", row(1, 2)) and status("steered")["phase"] == "finished"
        )
        self.wait_for_update(page, "Roll back")
        self.assertEqual(self.confirm(self.open_dialog(page, "Roll back")), "starling rollout undo steered")
        self.assertEqual(weights("steered"), {"v1": 100})

    @pytest.mark.long
    def test_an_undo_is_offered_only_while_it_would_work(self):
        for name, change in [("moved", "route set moved v3=100"), ("pruned", "model delete pruned --version v1")]:
            echo_model(name, "v1", "v2", "v3")
            canary(name, {"weight": "10%", "pause": "1h"})
            node.run("rollout", "promote", name, "--full")
            eventually(
                "v2 is promoted", lambda name=name: node.infer(name, row(1, 2)) and status(name)["phase"] == "finished"
            )
            page = self.visit(f"rollouts/{name}")
            expect(page.get_by_role("button", name="Roll back")).to_have_count(1)
            node.run(*change.split())
            page.reload()
            expect(page.get_by_role("button", name="Roll back")).to_have_count(0)
        expect(page.locator(".lead")).to_contain_text("from deleted version 1 to v2")
        self.assert_readable(page, "deleted version")

    @pytest.mark.long
    def test_a_rollout_that_awaits_approval_reads_as_in_the_list_and_a_viewer_gets_hints(self):
        echo_model("waiting", "v1", "v2")
        canary("waiting", {"weight": "25%", "pause": "untilApproved"})
        page = self.visit("rollouts/waiting", node.run("token", "create", "reader", "--role", "viewer").strip())
        eventually(
            "it waits",
            lambda: node.infer("waiting", row(1, 2)) and b"needs a decision" in node.ask("GET", "/ui/rollouts")[2],
        )
        self.wait_for_update(page, "needs a decision")
        self.assertNotIn("`", page.inner_text("main"))
        expect(page.locator("#next code")).to_have_text("starling rollout promote waiting")
        hint = page.get_by_text("Pause requires the role deployer.").bounding_box()
        command = page.get_by_text("starling rollout pause waiting").bounding_box()
        self.assertGreaterEqual(command["y"], hint["y"] + hint["height"] - 1)
        self.assert_readable(page, "rollout for a viewer")

    @pytest.mark.long
    def test_a_shadow_that_almost_always_agrees_is_not_rounded_to_100_percent(self):
        (folder / "abs.onnx").write_bytes(onnx_file.identity(TENSORS, operator="Abs"))
        push("shadowed", v1=folder / "echo.onnx", v2=folder / "abs.onnx")
        start("shadowed", {"shadow": {"for": "1h"}}, to="v2")

        def copies():
            return next(it["copies"] for it in status("shadowed")["versions"] if it["version"] == "v2")

        def send(count, *values):
            """Sends requests until this many more have been compared, since a busy node drops copies."""
            wanted = copies()["compared"] + count
            while (before := copies())["compared"] < wanted:
                missing = wanted - before["compared"]
                for _ in range(missing):
                    node.infer("shadowed", row(*values))
                total = before["compared"] + before["dropped"] + missing
                eventually(
                    "they are counted", lambda total=total: (it := copies())["compared"] + it["dropped"] >= total
                )

        send(448, 1, 2)
        send(2, -5, 2)
        page = self.visit("rollouts/shadowed")
        cells = looks.table(page.locator("table", has=page.locator("#version-v2")))[-1]
        self.assertEqual((cells["Agreement"], cells["Dropped copies"]), ("448 (99.56%)", str(copies()["dropped"])))
        command = page.locator(".cmd code", has_text="rollout examples").inner_text()
        self.assertEqual(len(listed(as_json(*shlex.split(command)[1:]))), 2)
        self.assert_readable(page, "shadow")

    @pytest.mark.long
    def test_the_shadow_of_a_route_is_not_rounded_to_100_percent_either(self):
        (folder / "abs.onnx").write_bytes(onnx_file.identity(TENSORS, operator="Abs"))
        push("mirrored", v1=folder / "echo.onnx", v2=folder / "abs.onnx")
        node.apply("Model", "mirrored", {"route": {"v1": "100%"}, "shadows": [{"version": "v2"}]})
        page = self.visit("models/mirrored")
        node.infer("mirrored", row(-5, 2))
        self.wait_for_update(page, "0% of 1 responses agree")
        for _ in range(449):
            node.infer("mirrored", row(1, 2))
        expect(page.locator("#route")).to_contain_text(re.compile(r"99\.\d\d% of \d{3} responses agree"))


class SilenceTest(PageTest):
    def declare(self, name):
        """Declares a model, and an alert that fires once the model gets a request."""
        echo_model(name, "v1")
        node.apply("Contact", "ops", {"webhook": {"url": {"env": "OPS_WEBHOOK"}}})
        when = {"signal": "requestRate", "above": "1/h", "per": "version", "only": name}
        node.apply("Alert", name, {"when": when, "notify": ["ops"]})

    def silence(self, page, **fields):
        dialog = self.open_dialog(page, "Silence")
        for label, text in fields.items():
            dialog.get_by_label(label).fill(text)
        return self.confirm(dialog)

    def stored(self, name):
        return as_json("get", "silence", name)["spec"]

    def test_a_silence_that_matches_nothing_gets_the_warning_of_the_command_line(self):
        self.declare("typo")
        page = self.visit("alerts/typo")
        for only in ("v1", "tpyo"):
            self.silence(page, Only=only)
            printed = node.attempt("alert", "silence", "typo", "--for", "1h", "--only", only).stderr
            warning = re.search("warning: (.*has no effect.*)", printed)[1]
            expect(page.locator(".notice")).to_contain_text(warning)
            for path in ("resources/silences", "alerts/typo"):
                page.goto(f"http://{node.rest}/ui/{path}")
                expect(page.locator("main")).to_contain_text(warning)
            self.assertIn(warning, node.run("get", "silences", "-o", "json"))

    @pytest.mark.long
    def test_the_silence_of_another_user_is_replaced_only_after_it_was_seen(self):
        self.declare("shared")
        early = self.visit("alerts/shared", java_script_enabled=False)
        late = self.visit("alerts/shared")
        node.run("alert", "silence", "shared", "--for", "7d", "--comment", MARKUP)
        self.silence(early, Comment="Bob")
        expect(early.locator("h1")).to_have_text("Replace the existing silence?")
        expect(early.locator("main")).to_contain_text(MARKUP)
        self.assertEqual(self.stored("shared")["comment"], MARKUP)
        looks.screenshot(early, "replace a silence")
        self.wait_for_update(late, MARKUP)
        with early.expect_navigation():
            early.get_by_role("button", name="Replace it").click()
        self.assertEqual(self.stored("shared")["comment"], "Bob")

        self.wait_for_update(late, "Bob")
        dialog = self.open_dialog(late, "Silence")
        expect(dialog).to_contain_text(re.compile("this replaces the silence of shared until .*: Bob"))
        looks.screenshot(late, "silence dialog")
        self.assertEqual(self.confirm(dialog), "starling alert silence shared --for 1h")
        expect(late.locator("h1")).to_have_text("shared")
        self.assertEqual(self.stored("shared")["comment"], "")

    @pytest.mark.long
    def test_a_silenced_alert_says_so_and_ending_the_silence_sends_only_what_it_held_back(self):
        self.declare("muted")
        node.run("alert", "silence", "muted", "--for", "1h")
        node.apply("Silence", "old", {"alert": "muted", "until": "2020-01-01T00:00:00Z", "comment": MARKUP})

        def notifications():
            return [body for _, body in receiver.of("/ops") if "muted" in json.dumps(body)]

        eventually(
            "it fires", lambda: node.infer("muted", row(1, 2)) and "firing" in node.run("describe", "alert", "muted")
        )
        for path, selector in [("", "#alert-alert-muted"), ("alerts", "#resource-muted"), ("alerts/muted", ".lead")]:
            page = self.visit(path)
            expect(page.locator(selector).locator(".state")).to_have_text("silenced")
            self.assert_readable(page, f"silenced {path}")
        history = page.locator("section", has=page.get_by_role("heading", name="History")).locator("table")
        self.assertEqual(looks.table(history)[0]["Notified"], "silenced")
        self.assertEqual(notifications(), [])

        page = self.visit("resources/silences")
        expect(page.locator("#resource-old")).to_contain_text("expired")
        expect(page.locator("#resource-old button")).to_have_count(0)
        expect(page.locator("#resource-muted").get_by_role("link")).to_have_attribute("href", "../alerts/muted")
        self.assert_readable(page, "silences")
        self.assertEqual(
            self.confirm(self.open_dialog(page, "End", "#resource-muted")), "starling delete silence muted"
        )
        expect(page.locator("h1")).to_have_text("Silences")
        eventually("the held-back notification is sent", lambda: node.infer("muted", row(1, 2)) and notifications())

        # The silence is replaced under the open page, so its form must get the new identity.
        node.run("alert", "silence", "muted", "--for", "1h")
        page = self.visit("alerts/muted")
        node.run("delete", "silence", "muted")
        node.run("alert", "silence", "muted", "--for", "1h", "--comment", "second")
        self.wait_for_update(page, "second")
        dialog = self.open_dialog(page, "End silence")
        expect(dialog).to_contain_text("the notifications that the silence has held back are sent now")
        self.confirm(dialog)
        expect(page.locator(".lead .state")).to_have_text("firing")
        self.assertEqual(len(notifications()), 1)


class OtherActionsTest(PageTest):
    @pytest.mark.long
    def test_the_dialog_of_a_node_follows_a_live_update(self):
        other = Node("--join", node.peer)
        self.addCleanup(other.stop)
        number = other.node_id()
        self.addCleanup(node.attempt, "node", "remove", number)
        page = self.visit("nodes")
        node.run("node", "drain", number)
        self.wait_for_update(page, f"starling node undrain {number}")
        for verb in ("undrain", "drain"):
            page.locator(f"#node-{number} button").first.click()
            self.assertEqual(self.confirm(page.locator(".ask:popover-open")), f"starling node {verb} {number}")
            self.assertEqual("draining" in node.run("get", "nodes"), verb == "drain")

        page = self.visit(f"nodes/{number}")
        page.evaluate("look()")
        self.assertEqual(self.confirm(self.open_dialog(page, "Remove")), f"starling node remove {number}")
        eventually("it is removed", lambda: number not in [it["node_id"] for it in listed(as_json("get", "nodes"))])

    @pytest.mark.long
    def test_the_dialog_of_a_job_follows_a_live_update(self):
        echo_model("scored", "v1")
        (folder / "rows.jsonl").write_text('{"x": [1, 2]}\n')
        spec = {"model": "scored", "from": folder / "rows.jsonl", "to": f"{folder}/scores/", "write": "replace"}
        node.apply("Job", "scored", spec | {"schedule": "0 3 1 1 *"})
        page = self.visit("jobs/scored")
        node.run("job", "run", "scored")
        eventually("it has run", lambda: list((folder / "scores").glob("*.parquet")))
        self.wait_for_update(page, "done")
        first = set((folder / "scores").glob("*.parquet"))
        self.assertEqual(self.confirm(self.open_dialog(page, "Run now")), "starling job run scored")
        eventually("it has run again", lambda: set((folder / "scores").glob("*.parquet")) - first)


class FiguresTest(PageTest):
    @classmethod
    def setUpClass(cls):
        # Queries are refused while the inference log is empty.
        echo_model("logged", "v1")
        node.apply("Model", "logged", {"capture": {}})
        eventually(
            "a row is logged", lambda: node.infer("logged", row(1, 2)) and node.attempt("query", "SELECT 1").stdout
        )

    def query(self, sql):
        page = self.visit(f"query?sql={quote(sql)}")
        expect(page.locator("#rows")).to_be_visible()
        return page

    @pytest.mark.long
    def test_sql_shows_numbers_as_the_csv_has_them(self):
        sql = "SELECT 0.0 / 0.0 AS a, 1.0 / 0.0 AS b, 1234567890 AS id, 0.25 AS c, CAST(NULL AS DOUBLE) AS d"
        (cells,) = looks.table(self.query(sql).locator("#rows table"))
        self.assertEqual(cells, {"a": "NaN", "b": "inf", "id": "1234567890", "c": "0.25", "d": "–"})
        self.assertEqual(list(csv.DictReader(io.StringIO(node.run("query", sql, "-o", "csv")))), [cells | {"d": ""}])

    @pytest.mark.long
    def test_a_plot_says_how_many_series_it_leaves_out(self):
        values = ", ".join(
            f"(DATE '2026-01-0{day}', 'shop {shop}', {shop * day}.5)" for day in (1, 2, 3) for shop in range(8)
        )
        page = self.query(f"SELECT * FROM (VALUES {values}) AS sales (day, shop, amount)")
        expect(page.locator("main")).to_contain_text("6 of 8 series")
        colors = page.eval_on_selector_all("path[data-line]", "all => all.map((it) => getComputedStyle(it).stroke)")
        self.assertEqual((len(colors), len(set(colors))), (6, 6))
        self.assert_readable(page, "series")

    @pytest.mark.long
    def test_quality_lists_every_segment_with_the_worst_first(self):
        churn = Churn(node, folder, countries=[f"shop{number}" for number in range(26)])
        churn.send(4000)
        route("churn", "v2")
        churn.send(4000, has_bug=True)
        churn.write_labels()
        page = self.visit("models/churn/quality?metric=logLoss")
        table = page.locator("#segments table")
        expect(page.locator("#segments")).to_contain_text("Page 1 of 2, 52 rows", timeout=120_000)
        rows = looks.table(table)
        self.assertEqual((rows[0]["Segment"].split()[2], rows[0]["Version"]), ("shop25", "v2"))
        self.assert_readable(page, "segments")
        page.get_by_role("link", name="Next 50").click()
        expect(page.locator("#segments")).to_contain_text("Page 2 of 2", timeout=120_000)
        rows += looks.table(table)
        self.assertEqual(len({(it["Segment"].split()[2], it["Version"]) for it in rows}), 52)
        page.get_by_label("Filter").fill("shop25")
        with page.expect_navigation():
            page.keyboard.press("Enter")
        expect(page.locator("#segments h2")).to_contain_text("Log loss", timeout=120_000)
        expect(table.locator("tbody tr")).to_have_count(2)

    @pytest.mark.long
    def test_the_size_of_a_version_has_a_unit(self):
        push("sized", v1=GOOD)
        page = self.visit("models/sized/versions/v1")
        expect(page.get_by_role("row", name="Size")).to_contain_text(f"{GOOD.stat().st_size / 1024:.1f} KiB")
        looks.screenshot(page, "version")


if __name__ == "__main__":
    unittest.main()
