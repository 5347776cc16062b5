"""The web UI during an incident: rolling back, trying a model, reading an experiment, and staying up to date."""

import json
import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import looks
import onnx_file
from playwright.sync_api import expect

from node import MODELS, Node, eventually

ECHO = onnx_file.identity([("x", "y", "FP32", [-1, 2])])
ROW = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [1, 2]}]}
# The broken version fails on every image that is not black.
IMAGE = {"inputs": [{"name": "pixels", "datatype": "FP32", "shape": [1, 64], "data": [16] * 64}]}
PIPELINE = """
import numpy as np
sample = {"contract": ["month", "year"]}
def predict(rows):
    return {"churn": np.array([{"month": 0.5, "year": 0.25}[str(contract)] for contract in rows["contract"]])}
"""
MARKUP = "<b>&</b><script>broken = true</script>"
FAILING = f"""
import numpy as np
sample = {{"<i>x": [1.0]}}
def predict(rows):
    if rows["<i>x"][0] < 0:
        raise RuntimeError("{MARKUP}")
    return {{"y": np.asarray(rows["<i>x"])}}
"""
OVERLAPS = """() => [...document.querySelectorAll("svg.area")].flatMap((area) => {
  const texts = [...area.querySelectorAll("text")].map((text) => [text.textContent, text.getBoundingClientRect()]);
  const overlap = (a, b) => a.left < b.right && b.left < a.right && a.top + 2 < b.bottom && b.top + 2 < a.bottom;
  return texts.flatMap(([one, a], place) => texts.slice(0, place).filter(([, b]) => overlap(a, b)).map(([other]) => [one, other]));
})"""


def setUpModule():
    global browser, folder, node
    browser = unittest.enterModuleContext(looks.chromium())
    # The UI caches results for 30 seconds or more, so a longer wait would let a stale page pass.
    expect.set_options(timeout=20_000)
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-incident-")))
    unittest.enterModuleContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"))
    node = Node()
    unittest.addModuleCleanup(node.stop)


def push(model, label, file):
    node.run("model", "push", model, file, "--label", label)
    node.wait_until_ready(model, label)


def echo_model(model, *labels):
    (folder / "echo.onnx").write_bytes(ECHO)
    for label in labels:
        push(model, label, folder / "echo.onnx")


def start_rollout(name, **spec):
    document = {"apiVersion": "starling/v1", "kind": "Rollout", "metadata": {"name": name}}
    (folder / "rollout.yaml").write_text(json.dumps({**document, "spec": {"interval": "200ms", **spec}}))
    node.run("apply", "-f", folder / "rollout.yaml")


def text_of(path):
    return node.ask("GET", f"/ui/{path}")[2].decode()


class Incident(unittest.TestCase):
    def visit(self, path, **options):
        page = browser.new_page(**options)
        self.addCleanup(page.close)
        page.goto(f"http://{node.rest}/ui/{path}")
        return page

    def test_a_rollback_skips_the_steps_of_a_canary_is_confirmed_and_is_not_offered_again(self):
        echo_model("eta", "v1", "v2")
        steps = [{"weight": "25%", "pause": "untilApproved"}, {"weight": "100%"}]
        start_rollout("eta-v2", model="eta", to="v2", strategy={"canary": {"steps": steps}}, gates=[])
        node.run("rollout", "promote", "eta-v2", "--full")
        eventually("v2 is promoted", lambda: node.infer("eta", ROW) and "promoted" in node.run("rollout", "list"))
        page = self.visit("models/eta")
        page.get_by_role("button", name="Roll back to v1", exact=True).click()
        page.locator(".ask").get_by_role("button", name="Roll back to v1").click()
        expect(page.locator("#confirmation")).to_have_text("Rolled back v1 now serves all requests.")
        expect(page.get_by_role("button", name="Roll back")).to_have_count(0)
        expect(page.locator(".plot").first).to_contain_text("v1 gets 100%")

    def test_what_was_typed_survives_a_wrong_weight_and_another_users_change(self):
        echo_model("split", "v1", "v2")
        page = self.visit("models/split")
        page.get_by_role("textbox", name="v2 gets").fill("30%")
        page.get_by_role("button", name="Change traffic split").click()
        expect(page.locator(".notice")).to_contain_text("Error")
        expect(page.get_by_role("textbox", name="v2 gets")).to_have_value("30%")
        page.get_by_role("textbox", name="v1 gets").fill("70%")
        page.get_by_role("button", name="Change traffic split").click()
        expect(page.locator("#confirmation")).to_contain_text("v1=70% v2=30%")

        page.get_by_role("textbox", name="v2 gets").fill("12%")
        node.run("route", "set", "split", "v1=100")
        page.evaluate("look()")
        expect(page.locator("#route > p").first).to_have_text("v1=100%")
        expect(page.get_by_role("textbox", name="v2 gets")).to_have_value("12%")

    def test_the_page_is_updated_under_the_pointer_and_says_when_it_is_paused(self):
        echo_model("live", "v1", "v2")
        page = self.visit("models/live")
        page.locator("svg.area").first.hover()
        node.run("route", "set", "live", "v2=100")
        page.evaluate("look()")
        expect(page.locator(".lead")).to_contain_text("v2 has served all requests")
        expect(page.locator(".reading")).to_have_count(1)
        page.get_by_role("button", name="Roll back to v1").click()
        page.evaluate("look()")
        expect(page.locator(".late")).to_contain_text("Updates are paused")
        page.get_by_role("button", name="Not now").click()
        expect(page.locator(".late")).to_be_hidden()

    def test_try_it_and_the_example_use_the_sample_of_a_python_model(self):
        (folder / "risk").mkdir()
        (folder / "risk/model.py").write_text(PIPELINE)
        push("risk", "v1", folder / "risk")
        example = json.loads(node.run("describe", "model", "risk", "--example"))
        self.assertEqual(node.infer("risk", example)[1]["outputs"][0]["data"], [0.5])
        page = self.visit("models/risk")
        page.get_by_role("button", name="Send request").click()
        expect(page.get_by_role("cell", name="0.5", exact=True)).to_be_visible()

    def test_the_page_of_a_version_shows_each_token_what_the_command_line_shows_it(self):
        (folder / "price").mkdir()
        (folder / "price/model.py").write_text(FAILING)
        push("price", "v1", folder / "price")
        echo_model("price", "v2")
        self.assertEqual(node.post("/v1/models/price:predict", [{"<i>x": -1.0}])[0], 500)
        commands = [("describe", "model", "price"), ("logs", "--model", "price")]
        for command in commands:
            eventually("the error is reported", lambda command=command: MARKUP in node.run(*command))

        def section(title):
            return page.locator("section", has=page.get_by_role("heading", name=title))

        page = self.visit("models/price")
        page.locator("th").get_by_role("link", name="v1", exact=True).first.click()
        expect(page.locator("h1")).to_have_text("v1")
        for row in (
            "Traffic 100%",
            "Source an upload",
            "Engine Python",
            "<i>x number (FP64) [any]",
            "y number (FP64) [any]",
        ):
            expect(page.get_by_role("row", name=row)).to_be_visible()
        expect(page.get_by_role("row", name="Packages")).to_contain_text("numpy")
        expect(section("Nodes").get_by_role("row")).to_have_text(f"Node {node.node_id()}loaded")
        expect(section("Why requests fail")).to_contain_text(MARKUP)
        expect(section("Why requests fail").locator("details pre").first).to_contain_text(MARKUP)
        expect(page.locator("main i, main script")).to_have_count(0)
        other = text_of("models/price/versions/v2")
        self.assertIn("ONNX Runtime", other)
        self.assertNotIn("broken = true", other)
        self.assertEqual(node.ask("GET", "/ui/models/price/versions/v3")[0], 404)

        for role, model in [("viewer", "price"), ("deployer", "price"), ("deployer", "eta")]:
            with self.subTest(role=role, model=model):
                token = node.run("token", "create", f"{role}-{model}", "--role", role, "--models", model).strip()
                page = self.visit("sign-in?back=models/price/versions/v1")
                page.get_by_label("Token").fill(token)
                with page.expect_navigation():
                    page.get_by_role("button", name="Sign in").click()
                shown = page.locator("main").text_content()
                for command in commands:
                    is_on_page = MARKUP in "".join(section("Why requests fail").all_text_contents())
                    self.assertEqual(is_on_page, MARKUP in node.attempt(*command, token=token).stdout, command)
                self.assertEqual(MARKUP in shown, (role, model) == ("deployer", "price"))
                described = node.attempt("describe", "version", "price", "v1", token=token).stdout
                self.assertEqual("numpy" in shown, "numpy" in described)

    def test_the_example_of_an_onnx_model_is_the_first_row_of_its_golden_sample(self):
        (folder / "golden/golden").mkdir(parents=True)
        (folder / "golden/model.onnx").write_bytes(ECHO)
        rows = {"datatype": "FP32", "shape": [2, 2], "data": [7, 8, 9, 10]}
        sample = {"request": {"inputs": [{"name": "x", **rows}]}, "response": {"outputs": [{"name": "y", **rows}]}}
        (folder / "golden/golden/rows.json").write_text(json.dumps(sample))
        push("golden", "v1", folder / "golden")
        example = json.loads(node.run("describe", "model", "golden", "--example"))
        self.assertEqual(example["inputs"], [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [7, 8]}])

    def test_an_ab_test_shows_its_difference_its_lift_and_its_winner(self):
        echo_model("ranker", "v1", "v2")
        arms = [{"name": name, "version": name, "weight": "50%"} for name in ("v1", "v2")]
        test = {"arms": arms, "metric": {"conversion": {}}, "minRewards": 20, "maxDuration": "1h"}
        start_rollout("ranker-ab", model="ranker", strategy={"abTest": test}, gates=[])
        users = iter(range(1_000_000))

        def has_a_winner():
            for user in (next(users) for _ in range(20)):
                key = {"x-starling-key": str(user)}
                _, headers, _ = node.ask("POST", "/v2/models/ranker/infer", json.dumps(ROW), key)
                converts = user % 10 < (9 if headers["x-starling-version"] == "v2" else 3)
                reward = {"decision": headers["x-starling-decision"], "flag": converts}
                node.ask("POST", "/v1/feedback", json.dumps(reward))
            text = text_of("rollouts/ranker-ab")
            return "Winner" in text and 'class="band c1"' in text

        eventually("the test has a winner and a plot", has_a_winner)
        page = self.visit("rollouts/ranker-ab", viewport={"width": 320, "height": 900})
        expect(page.locator("#result")).to_contain_text("Lift +")
        expect(page.locator("#version-v2 th")).to_contain_text("winner")
        self.assertEqual(page.evaluate(OVERLAPS), [])
        self.assertEqual(looks.faults(page, [page.url]), [])

    def test_a_finished_rollout_keeps_its_verdict_and_its_counts_across_a_restart(self):
        push("digits", "v1", MODELS / "digits-v1.onnx")
        push("digits", "v2", MODELS / "digits-broken.onnx")
        strategy = {"canary": {"steps": [{"weight": "50%", "pause": "1h"}, {"weight": "100%"}]}}
        start_rollout("digits-v2", model="digits", to="v2", strategy=strategy, gates=[{"errorRate": {"max": "1%"}}])

        def is_rolled_back():
            for _ in range(20):
                node.infer("digits", IMAGE)
            return "rolled back</span>" in text_of("rollouts/digits-v2")

        eventually("the canary is rolled back", is_rolled_back)
        kept = node.data / "gate-history"
        # The periodic save would also meet the condition, but later.
        eventually("the result is on disk", lambda: kept.exists() and b"failed" in kept.read_bytes(), 10)
        node.kill()
        node.start_again()
        page = self.visit("rollouts/digits-v2")
        expect(page.locator(".plots")).to_contain_text("fails")
        expect(page.locator("#version-v2").get_by_role("cell", name="100%")).to_be_visible()


if __name__ == "__main__":
    unittest.main()
