"""The pages below /ui on bad days: long names, many versions, open tabs, a leader that dies, and clocks that are wrong."""

import base64
import hashlib
import json
import os
import re
import struct
import subprocess
import tempfile
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta
from pathlib import Path
from unittest import mock

from playwright.sync_api import expect

import looks
import onnx_file
from identity_provider import IdentityProvider
from node import BINARY, MODELS, ROOT, Node, eventually, listed

HOUR_SECONDS, MINUTE_SECONDS = 3_600, 60
UPDATE_BYTES_MAX = 6_000
TABS = 5
VERSIONS = 300
# The longest that there may be. Texts may have any characters.
NAME, LABEL = "n" * 128, "v" * 64
# Browsers hide tabs that nobody looks at. Playwright shows all of them.
HIDE = """(is_hidden) => {
  Object.defineProperty(document, "hidden", { value: is_hidden, configurable: true });
  document.dispatchEvent(new Event("visibilitychange"));
}"""
TEXT = ("<b>&\"</b><script>broken = true</script>" * 6)[:200]
LONG = f"""
apiVersion: starling/v1
kind: Model
metadata: {{ name: {NAME} }}
spec:
  versions: {{ {LABEL}: {{ artifact: FOLDER/odd.onnx }}, next: {{ artifact: FOLDER/odd.onnx }} }}
  route: {{ {LABEL}: 100% }}
  capture: {{}}
---
apiVersion: starling/v1
kind: Contact
metadata: {{ name: {NAME} }}
spec: {{ webhook: {{ url: {{ env: NOWHERE }} }} }}
---
apiVersion: starling/v1
kind: Alert
metadata: {{ name: {NAME} }}
spec: {{ when: {{ signal: requestRate, atLeast: 0/s }} }}
---
apiVersion: starling/v1
kind: Job
metadata: {{ name: {NAME} }}
spec: {{ model: {NAME}, from: FOLDER/{NAME}.csv, to: FOLDER/scores/, write: replace, schedule: "0 3 * * *" }}
---
apiVersion: starling/v1
kind: Rollout
metadata: {{ name: {NAME} }}
spec:
  model: {NAME}
  to: next
  strategy: {{ canary: {{ steps: [{{ weight: 25%, pause: untilApproved }}, {{ weight: 100% }}] }} }}
  gates: []
"""
MANY = f"""
apiVersion: starling/v1
kind: Model
metadata: {{ name: many }}
spec:
  versions: {{ {", ".join(f"v{number}: {{ artifact: {ROOT}/tests/models/tiny/tiny.onnx }}" for number in range(1, VERSIONS + 1))} }}
  route: {{ v1: 100% }}
"""
WATCHED = f"""
apiVersion: starling/v1
kind: Model
metadata: {{ name: eta }}
spec: {{ versions: {{ v4: {{ artifact: {MODELS}/digits-v1.onnx }} }}, route: {{ v4: 100% }} }}
---
apiVersion: starling/v1
kind: Model
metadata: {{ name: fraud }}
spec:
  versions: {{ v8: {{ artifact: {MODELS}/digits-v1.onnx }}, v9: {{ artifact: {MODELS}/digits-v2.onnx }} }}
  route: {{ v8: 100% }}
---
apiVersion: starling/v1
kind: Alert
metadata: {{ name: busy }}
spec: {{ when: {{ signal: requestRate, above: 1/h }} }}
---
apiVersion: starling/v1
kind: Rollout
metadata: {{ name: fraud-v9 }}
spec:
  model: fraud
  to: v9
  strategy: {{ canary: {{ steps: [{{ weight: 50%, pause: untilApproved }}, {{ weight: 100% }}] }} }}
  interval: 200ms
  gates: [{{ errorRate: {{ max: 20% }} }}]
"""


def setUpModule():
    global browser, folder, crowded, versions
    browser = unittest.enterModuleContext(looks.chromium())
    # The UI caches results for 30 seconds or more, so a longer wait would let a stale page pass.
    expect.set_options(timeout=20_000)
    folder = unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-bad-days-"))
    crowded = Node("--job-places", folder)
    unittest.addModuleCleanup(crowded.stop)
    Path(folder, "odd.onnx").write_bytes(onnx_file.identity([(TEXT, "y", "FP32", [-1, 2])]))
    declare(crowded, LONG.replace("FOLDER", folder))
    # The versions come while other tests run.
    versions = unittest.enterModuleContext(ThreadPoolExecutor(1)).submit(declare, crowded, MANY)


def declare(node, documents):
    eventually("resources can be declared", lambda: can_declare(node))
    with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
        file.write(documents)
        file.flush()
        # How long it takes depends on the load of the machine, so only a minute without progress is a failure.
        command = [BINARY, "--server", node.server, "apply", "-f", file.name, "--wait", "--timeout", "1h"]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as applying:
            before = None
            while True:
                try:
                    _, errors = applying.communicate(timeout=60)
                    break
                except subprocess.TimeoutExpired:
                    now = [version["phase"] for version in listed(json.loads(node.run("get", "versions", "-o", "json")))]
                    if now == before:
                        applying.kill()
                    before = now
        if applying.returncode != 0:
            raise AssertionError(f"apply ended with {applying.returncode}: {errors}\n{node.log()}")


def can_declare(node):
    try:
        return node.run("get", "jobs")
    except AssertionError:
        return None


def infer(node, model, name="pixels", width=64):
    tensor = {"name": name, "datatype": "FP32", "shape": [1, width], "data": [0] * width}
    return node.infer(model, {"inputs": [tensor]})[0]


class ManyThings(unittest.TestCase):
    maxDiff = None

    def visit(self, path=""):
        page = browser.new_page()
        self.addCleanup(page.close)
        page.goto(f"http://{crowded.rest}/ui/{path}")
        return page

    def test_names_and_texts_of_any_length_leave_every_page_whole(self):
        node = crowded
        self.assertEqual(infer(node, NAME, TEXT, 2), 200)
        self.assertEqual(infer(node, NAME, f"{TEXT}x", 2), 400)
        token = node.run("token", "create", NAME, "--role", "deployer").strip()
        with mock.patch.dict(os.environ, {"STARLING_TOKEN": token}):
            node.run("model", "push", NAME, f"{folder}/odd.onnx", "--label", "pushed")
        node.run("alert", "silence", NAME, "--for", "1h", "--comment", TEXT)
        node.run("rollout", "abort", NAME, "--why", TEXT)
        decision = listed(json.loads(node.run("get", "decisions", NAME, "-o", "json")))[0]["decision"]
        pages = ["", "models", "rollouts", "jobs", "alerts", "events", "logs", "query", f"go?q={NAME[:9]}"]
        pages += [f"{kind}/{NAME}" for kind in ("models", "rollouts", "jobs", "alerts")]
        pages += [f"models/{NAME}/drift", f"models/{NAME}/try", f"decisions/{decision}"]
        pages += [f"resources/{kind}" for kind in ("contacts", "silences")]
        page, wrong = self.visit(), []
        for path in pages:
            page.goto(f"http://{node.rest}/ui/{path}")
            for width in (390, 1280):
                page.set_viewport_size({"width": width, "height": 900})
                too_wide = page.evaluate("document.documentElement.scrollWidth - innerWidth")
                if too_wide > 0:
                    wrong.append(f"{path.replace(NAME, 'NAME')} is {too_wide} px wider than {width} px")
            self.assertEqual(page.locator("main script").count(), 0, path)
        self.assertEqual(wrong, [])

    def test_open_tabs_ask_only_while_somebody_looks_also_if_the_clock_of_the_browser_is_wrong(self):
        context = browser.new_context()
        self.addCleanup(context.close)
        context.clock.install(time=datetime.now() + timedelta(hours=1))
        # From here on the clock moves only when this test moves it.
        context.clock.pause_at(datetime.now() + timedelta(hours=2))
        tabs = [context.new_page() for _ in range(TABS)]
        for tab in tabs:
            tab.goto(f"http://{crowded.rest}/ui/resources/tokens")
        for tab in tabs[1:]:
            tab.evaluate(HIDE, True)
        asked = 'starling_requests_total{code="200",operation="/ui/resources/{kind}",protocol="rest"}'
        before = crowded.metric(asked)
        crowded.run("token", "create", "late", "--role", "viewer")
        context.clock.fast_forward(5_000)
        expect(tabs[0].locator("main")).to_contain_text("late")
        self.assertEqual(crowded.metric(asked), before + 1)
        for tab in tabs[1:]:
            tab.evaluate(HIDE, False)
        for tab in tabs:
            expect(tab.locator("main")).to_contain_text("late")

    def test_three_hundred_versions_come_in_pages_and_small_updates(self):
        versions.result()
        expect(self.visit("models/many").locator("main")).to_contain_text(f"Page 1 of 6, {VERSIONS} rows")
        # The log of the node has some lines for each version.
        for page in ("models/many", f"nodes/{crowded.node_id()}", "logs"):
            _, headers, update = crowded.ask("GET", f"/ui/{page}", headers={"Accept-Encoding": "gzip"})
            self.assertEqual(headers["Content-Encoding"], "gzip")
            self.assertLessEqual(len(update), UPDATE_BYTES_MAX, page)

    def test_three_hundred_versions_hide_neither_who_answers_nor_when_the_first_was_pushed(self):
        versions.result()
        for label in ("v2", "v1"):
            crowded.run("route", "set", "many", f"{label}=100")
        page = self.visit("models/many?page=6")
        expect(page.locator("#version-v1 time")).to_be_visible()
        expect(page.locator(".lead")).to_contain_text(re.compile("v1 has served all requests since .*; previously v2"))


class DyingLeadersAndWrongClocks(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="starling-clocks-")))
        library, source = cls.folder / "clock_shift.so", ROOT / "chaos/tests/native/clock_shift.c"
        subprocess.run(["cc", "-shared", "-fPIC", "-O2", "-o", library, source], check=True)
        cls.nodes, cls.clocks = [], []
        for number in range(3):
            clock = cls.folder / str(number)
            clock.write_bytes(struct.pack("=q", 0))
            # The environment of whatever goes by this clock.
            cls.clocks.append({"LD_PRELOAD": str(library), "CLOCK_SHIFT_FILE": str(clock)})
            with mock.patch.dict(os.environ, cls.clocks[-1]):
                cls.nodes.append(Node(*(["--join", cls.nodes[0].peer] if cls.nodes else [])))
            cls.addClassCleanup(cls.nodes[-1].stop)
        declare(cls.nodes[0], WATCHED)

    def setUp(self):
        self.leader = eventually("there is a leader", lambda: next((node for node in self.nodes if self.leads(node)), None))
        self.others = [node for node in self.nodes if node is not self.leader]

    def leads(self, node):
        return node.metric("starling_raft_is_leader") == 1

    def set_clock(self, node, seconds):
        """Makes the clock of a node wrong by this number of seconds."""
        # The node has mapped the file into memory, so it must stay the same one.
        with open(self.folder / str(self.nodes.index(node)), "r+b") as clock:
            clock.write(struct.pack("=q", seconds))

    def overview(self, node):
        return node.ask("GET", "/ui/")[2].decode()

    def evidence(self, node):
        """The time of the first value in the plot of the gate, and the steps from there to the last. None without a plot."""
        page = node.ask("GET", "/ui/rollouts/fraud-v9")[2].decode()
        plot = re.search(r'data-from="([^"]+)" data-step="[^"]+" data-last="(\d+)"', page)
        return plot and (plot[1], int(plot[2]))

    def ask_and_see(self, nodes):
        """Sends each node a request, and returns what their pages show of the gate once it has some values."""
        for node in nodes:
            self.assertEqual(infer(node, "fraud"), 200)
        seen = [self.evidence(node) for node in nodes]
        return seen if all(plot and plot[1] >= 5 for plot in seen) else None

    def expect_the_same_evidence_without_the_leader(self):
        eventually("the gate has seen something", lambda: self.ask_and_see(self.nodes))
        before = self.ask_and_see(self.others)
        self.leader.kill()
        self.addCleanup(self.leader.start_again)
        eventually("another node leads", lambda: any(self.leads(node) for node in self.others))

        def new_evidence():
            seen = self.ask_and_see(self.others)
            return seen if seen and all(new != old for new, old in zip(seen, before)) else None

        after = eventually("the next leader looks at the gate", new_evidence)
        self.assertEqual([first for first, _ in after], [first for first, _ in before])

    def test_the_evidence_of_a_rollout_outlives_the_leader_and_pages_say_that_its_node_is_gone(self):
        context = browser.new_context()
        self.addCleanup(context.close)
        context.clock.install()
        page = context.new_page()
        page.goto(f"http://{self.leader.rest}/ui/rollouts/fraud-v9")
        self.expect_the_same_evidence_without_the_leader()
        context.clock.fast_forward(5_000)
        expect(page.locator(".late")).to_be_visible()
        as_of = page.inner_text("#as-of")
        self.assertEqual(page.inner_text(".late"), f"This node does not answer. What you see is from {as_of}.")

    def test_the_evidence_of_a_rollout_outlives_the_leader_if_the_clock_of_the_next_is_an_hour_behind(self):
        for node in self.others:
            self.set_clock(node, -HOUR_SECONDS)
            self.addCleanup(self.set_clock, node, 0)
        self.expect_the_same_evidence_without_the_leader()

    def test_what_a_node_with_a_wrong_clock_has_counted_stands_in_the_plots_at_its_time(self):
        wrong = self.others[0]
        self.set_clock(wrong, HOUR_SECONDS)
        for node in self.nodes:
            self.addCleanup(self.set_clock, node, 0)
        self.assertEqual(infer(wrong, "eta"), 200)
        finding = re.compile(f"node {wrong.node_id()}</a>.{{0,200}}clockSkew is")
        for node in self.nodes:
            eventually("the overview names the clock", lambda: finding.search(self.overview(node)))
        began = time.monotonic()

        def is_plotted(asked):
            # A minute is plotted when it is over, and the node may not have put the request into one yet. So the
            # clocks go on by a minute in every second.
            ahead = int(time.monotonic() - began + 1) * MINUTE_SECONDS
            for node in self.nodes:
                self.set_clock(node, ahead + (HOUR_SECONDS if node is wrong else 0))
            _, _, numbers = asked.ask("GET", "/ui/models/eta/numbers.csv?span=15m")
            return any(float(line.split(",")[1] or 0) > 0 for line in numbers.decode().splitlines()[1:])

        # After 15 seconds, these clocks would move the request out of the plot.
        eventually("the request is plotted", lambda: all(map(is_plotted, self.nodes)), 10)

    def test_a_node_with_a_wrong_clock_knows_for_how_long_an_alert_has_fired(self):
        self.assertEqual(infer(self.leader, "eta"), 200)
        self.set_clock(self.others[0], HOUR_SECONDS)
        self.addCleanup(self.set_clock, self.others[0], 0)
        fires = r'alert busy</a>.*?<span class="since">([^<]+) '
        ages = [eventually("the alert fires", lambda: re.search(fires, self.overview(node)))[1] for node in self.nodes]
        self.assertEqual([age for age in ages if age.endswith("h")], [])

    def test_a_silence_holds_for_its_time_if_the_clock_where_it_was_made_is_an_hour_behind(self):
        late = self.others[0]
        self.set_clock(late, -HOUR_SECONDS)
        self.addCleanup(self.set_clock, late, 0)
        headers = {"Content-Type": "application/x-www-form-urlencoded", "Sec-Fetch-Site": "same-origin"}
        status, _, _ = late.ask("POST", "/ui/alerts/busy/silence", "request=&lasts=1h&only=&comment=", headers)
        self.assertEqual(status, 303)
        with mock.patch.dict(os.environ, self.clocks[self.nodes.index(late)]):
            late.run("alert", "silence", "busy", "--for", "1h", "--only", "model eta")
        alert = self.leader.ask("GET", "/ui/alerts/busy")[2].decode()
        self.assertEqual(alert.count("No notifications of busy"), 2)


class ExpiringSessions(unittest.TestCase):
    """A node with a certificate of the user's, which asks everybody for a token."""

    @classmethod
    def setUpClass(cls):
        folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="starling-sessions-")))
        library, cls.clock = folder / "clock_shift.so", folder / "clock"
        subprocess.run(["cc", "-shared", "-fPIC", "-O2", "-o", library, ROOT / "chaos/tests/native/clock_shift.c"], check=True)
        cls.clock.write_bytes(struct.pack("=q", 0))
        openssl = lambda words, given=None: subprocess.run(["openssl", *words.split()], input=given, cwd=folder, check=True, capture_output=True).stdout
        openssl("req -x509 -newkey rsa:2048 -nodes -days 30 -subj /CN=localhost -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE -keyout tls.key -out tls.crt")
        # Chromium trusts this one key, and checks all other certificates as usual.
        key = base64.b64encode(hashlib.sha256(openssl("pkey -in tls.key -pubout -outform der")).digest()).decode()
        cls.browser = browser.browser_type.launch(executable_path=looks.CHROMIUM, args=looks.arguments(f"--ignore-certificate-errors-spki-list={key}"))
        cls.addClassCleanup(cls.browser.close)

        cls.provider = IdentityProvider()
        cls.addClassCleanup(cls.provider.stop)
        subprocess.run([BINARY, "secret", "new", folder / "secret"], check=True, capture_output=True)
        flags = ["--trust-loopback=false", "--tls-cert", folder / "tls.crt", "--tls-key", folder / "tls.key", "--job-places", folder]
        with mock.patch.dict(os.environ, LD_PRELOAD=str(library), CLOCK_SHIFT_FILE=str(cls.clock), STARLING_SECRET_FILE=str(folder / "secret")):
            cls.node = Node(*flags, *cls.provider.flags, "--jwt-roles", "ops=admin")
        cls.addClassCleanup(cls.node.stop)
        cls.node.server = f"https://{cls.node.grpc}"
        admin = cls.provider.token("ops", seconds=48 * HOUR_SECONDS)
        cls.enterClassContext(mock.patch.dict(os.environ, STARLING_TOKEN=admin, STARLING_CA=str(folder / "tls.crt")))
        eventually("resources can be declared", lambda: can_declare(cls.node))
        cls.token = cls.node.run("token", "create", "ann", "--role", "deployer").strip()
        for label in ("v1", "v2"):
            cls.node.serve("eta", label, MODELS / f"digits-{label}.onnx")
        cls.url = f"https://{cls.node.rest}/ui/"

    def set_clock(self, seconds):
        with open(self.clock, "r+b") as clock:
            clock.write(struct.pack("=q", seconds))

    def setUp(self):
        self.addCleanup(self.set_clock, 0)
        self.page = self.browser.new_page()
        self.addCleanup(self.page.close)

    def sign_in(self, token):
        self.page.get_by_label("Token").fill(token)
        self.page.get_by_role("button", name="Sign in").click()
        expect(self.page.locator(".who")).to_be_visible()

    def test_an_open_page_goes_to_sign_in_after_twelve_hours_and_back(self):
        self.page.goto(f"{self.url}models?filter=et")
        self.sign_in(self.token)
        self.set_clock(12 * HOUR_SECONDS - 10 * MINUTE_SECONDS)
        self.page.reload()
        expect(self.page.locator(".who")).to_contain_text("ann")
        self.set_clock(12 * HOUR_SECONDS + MINUTE_SECONDS)
        expect(self.page.get_by_label("Token")).to_be_visible()
        self.sign_in(self.token)
        self.assertEqual(self.page.url, f"{self.url}models?filter=et")

    def test_a_dialog_of_an_expired_session_changes_nothing(self):
        self.page.goto(f"{self.url}models/eta")
        self.sign_in(self.token)
        before = self.node.run("route", "show", "eta", "-o", "json")
        self.page.get_by_role("button", name="Roll back to v1").click()
        self.set_clock(12 * HOUR_SECONDS + MINUTE_SECONDS)
        self.page.locator(".ask").get_by_role("button", name="Roll back to v1").click()
        self.sign_in(self.token)
        self.assertEqual(self.page.url, f"{self.url}models/eta")
        self.assertEqual(self.node.run("route", "show", "eta", "-o", "json"), before)

    def test_a_session_from_a_jwt_ends_with_it(self):
        self.page.goto(self.url)
        self.sign_in(self.provider.token("ops", seconds=HOUR_SECONDS))
        self.set_clock(HOUR_SECONDS + 10 * MINUTE_SECONDS)
        expect(self.page.get_by_label("Token")).to_be_visible()

    def test_signing_in_and_out_works_over_tls(self):
        self.page.goto(self.url)
        self.sign_in(self.token)
        self.assertEqual([(it["name"], it["secure"]) for it in self.page.context.cookies()], [("__Host-starling", True)])
        self.page.get_by_role("button", name="Sign out").click()
        expect(self.page.get_by_label("Token")).to_be_visible()
        self.assertEqual(self.page.context.cookies(), [])


if __name__ == "__main__":
    unittest.main()
