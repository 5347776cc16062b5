"""The pages below /ui in a real browser, on three real nodes: what people see, what they may do, and what goes wrong."""

import http.server
import json
import os
import re
import signal
import socket
import subprocess
import tempfile
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock
from urllib.parse import quote

from playwright.sync_api import expect

import looks
import onnx_file
from node import BINARY, HANG_SECONDS, MODELS, ROOT, Node, eventually
from sampling import sampled
from sum_model import sum_of

NGINX = os.environ.get("NGINX", "nginx")
MARKUP = "<b>&\"</b><script>broken = true</script>"
LONG = "m" * 128
ROLES = ["viewer", "predictor", "deployer", "admin"]
DOCUMENTS = f"""
apiVersion: starling/v1
kind: Model
metadata: {{ name: eta }}
spec:
  versions:
    v4: {{ artifact: {MODELS}/digits-v2.onnx }}
    v5: {{ artifact: {MODELS}/digits-broken.onnx }}
  route: {{ v4: 100% }}
  capture: {{}}
---
apiVersion: starling/v1
kind: Model
metadata: {{ name: fraud }}
spec:
  versions:
    v8: {{ artifact: {MODELS}/digits-v1.onnx }}
    v9: {{ artifact: {MODELS}/digits-v2.onnx }}
  route: {{ v8: 100% }}
---
apiVersion: starling/v1
kind: Alert
metadata: {{ name: errors }}
spec:
  when: {{ signal: errorRatio, above: 1%, minRequests: 20, clear: {{ below: 1%, for: 1s }} }}
  severity: critical
---
apiVersion: starling/v1
kind: Job
metadata: {{ name: nightly }}
spec: {{ model: fraud, from: FOLDER/customers.csv, to: FOLDER/scores/, write: replace, schedule: "0 3 * * *" }}
---
apiVersion: starling/v1
kind: Rollout
metadata: {{ name: fraud-v9 }}
spec:
  model: fraud
  to: v9
  description: {json.dumps(MARKUP)}
  strategy: {{ canary: {{ steps: [{{ weight: 25%, pause: untilApproved }}, {{ weight: 100% }}] }} }}
  gates: []
"""


def setUpModule():
    global browser, nodes, tokens, pages, url
    browser = unittest.enterModuleContext(looks.chromium())
    # The UI caches results for 30 seconds or more, so a longer wait would let a stale page pass.
    expect.set_options(timeout=20_000)
    folder = unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-page-"))
    nodes = []
    os.environ["STARLING_SECRET_FILE"] = f"{folder}/secret"
    subprocess.run([BINARY, "secret", "new", f"{folder}/secret"], check=True, capture_output=True)
    # The last one asks everybody for a token.
    for flags in ([], [], ["--trust-loopback=false"]):
        nodes.append(Node("--job-places", folder, *flags, *(["--join", nodes[0].peer] if nodes else [])))
        unittest.addModuleCleanup(nodes[-1].stop)
    url = f"http://{nodes[0].rest}/ui/"
    Path(folder, "customers.csv").write_text("id\n1\n")
    Path(folder, "all.yaml").write_text(DOCUMENTS.replace("FOLDER", folder))
    eventually("resources can be declared", lambda: try_to("get", "jobs"))
    nodes[0].run("apply", "-f", Path(folder, "all.yaml"), "--wait")
    nodes[0].serve(LONG, "v1", onnx_file.identity([(MARKUP, "y", "FP32", [-1, 2])]))
    tokens = {role: nodes[0].run("token", "create", role, "--role", role).strip() for role in ROLES}
    ask("eta", 50)
    decision = json.loads(nodes[0].run("get", "decisions", "eta", "-o", "json"))
    pages = ["", "models", "models/eta", f"models/{LONG}", "rollouts", "rollouts/fraud-v9", "jobs", "jobs/nightly"]
    pages += ["alerts", "alerts/errors", "nodes", f"nodes/{nodes[0].node_id()}", "events", "logs", "go?q=e"]
    by_second = "SELECT date_trunc('second', time) AS time, count(*) FROM eta GROUP BY 1"
    pages += [f"query?sql={quote(by_second)}", "models/eta/drift", "models/eta/factors", "models/eta/try"]
    pages += [f"resources/{kind}" for kind in ("contacts", "tokens")]
    pages += [f"decisions/{(decision if isinstance(decision, list) else decision['decisions'])[0]['decision']}"]


def try_to(*arguments):
    try:
        return nodes[0].run(*arguments)
    except AssertionError:
        return None


def ask(model, count, shade=0):
    """Requests with an image of this shade; version 5 of `eta` fails on every image that is not black."""
    image = {"inputs": [{"name": "pixels", "datatype": "FP32", "shape": [1, 64], "data": [shade] * 64}]}
    connection = http.client.HTTPConnection(nodes[0].rest, timeout=HANG_SECONDS)
    for _ in range(count):
        connection.request("POST", f"/v2/models/{model}/infer", json.dumps(image))
        connection.getresponse().read()
    connection.close()


def listens(port):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


class Pages(unittest.TestCase):
    maxDiff = None

    def visit(self, path="", role=None, **options):
        """Opens a page in a browser of its own, signed in with the token of a role."""
        context = browser.new_context(**options)
        self.addCleanup(context.close)
        context.set_default_timeout(10_000)
        page = context.new_page()
        if role:
            page.goto(f"{url}sign-in?back={quote(path)}")
            page.get_by_label("Token").fill(tokens[role])
            page.get_by_role("button", name="Sign in").click()
        else:
            page.goto(url + path)
        return page

    def post(self, page, path, **form):
        """Sends a form from a page, and gives the status."""
        send = "([path, form]) => fetch(path, {method: 'POST', body: new URLSearchParams(form)}).then((answer) => answer.status)"
        return page.evaluate(send, [url + path, {"request": "", **form}])

    def test_every_page_can_be_read_on_telephones_and_screens_by_everybody(self):
        paths = dict.fromkeys([*sampled(pages), f"models/{LONG}", "sign-in", "nothing"])
        found = looks.faults(self.visit(), [url + path for path in paths])
        expected = [f"{url}nothing at {width} px, {colours}: answers 404" for width, colours in looks.LOOKS]
        self.assertEqual(found, expected)

    def test_an_update_makes_of_any_page_what_the_node_has_sent(self):
        self.assertEqual(self.visit().evaluate(looks.MORPH), 0)

    def test_every_link_leads_somewhere(self):
        page, links = self.visit(), set()
        for path in pages:
            page.goto(url + path)
            links |= set(page.eval_on_selector_all("a[href], link[href]", "all => all.map((one) => one.href)"))
        page.close()
        links = {link.split("#")[0] for link in links}
        described = {f"http://{nodes[0].rest}/v1/models/{model}/openapi.json" for model in ("eta", LONG)}
        self.assertEqual({link for link in links if not link.startswith(url)}, described)
        with ThreadPoolExecutor(4) as pool:
            statuses = pool.map(lambda link: nodes[0].ask("GET", link.removeprefix(f"http://{nodes[0].rest}"))[0], links)
            self.assertEqual([(link, status) for link, status in zip(links, statuses) if status >= 400], [])

    def test_from_the_alert_to_its_cause_and_its_end(self):
        nodes[0].run("route", "set", "eta", "v5=100")
        ask("eta", 3, shade=16)
        page = self.visit(role="deployer")
        page.locator(".findings a", has_text="eta").first.click()
        expect(page.get_by_role("heading", name="eta", exact=True)).to_be_visible()
        expect(page.locator("main")).to_contain_text(re.compile("v5 has served all requests since .*previously v4"))
        expect(page.locator("main")).to_contain_text("out of data bounds")
        other = self.visit("models/eta", role="deployer")
        for person in (page, other):
            person.get_by_role("button", name="Roll back to v4").click()
        page.locator(".ask").get_by_role("button", name="Roll back to v4").click()
        expect(page.locator("main")).to_contain_text("v4 has served all requests since")
        # The other one has asked to change what is not there any more.
        other.locator(".ask").get_by_role("button", name="Roll back to v4").click()
        expect(other.get_by_role("heading", name="Nothing was changed")).to_be_visible()
        ask("eta", 500)
        page.get_by_role("link", name="Overview").click()
        expect(page.locator(".findings").get_by_role("link", name="alert errors")).to_have_count(0)

    def test_a_rollout_is_aborted_without_javascript(self):
        page = self.visit("rollouts/fraud-v9", role="deployer", java_script_enabled=False)
        page.get_by_role("button", name="Abort").click()
        page.locator(".ask:popover-open").get_by_role("button", name="Abort").click()
        expect(page.locator("main")).to_contain_text("aborted")
        self.assertIn("aborted", nodes[0].run("rollout", "list"))

    def test_each_role_has_its_buttons_and_no_others(self):
        node_id = nodes[1].node_id()
        for role in ROLES:
            with self.subTest(role=role):
                page = self.visit("nodes", role=role)
                expect(page.get_by_role("heading", name="Nodes")).to_be_visible()
                may = role == "admin"
                self.assertEqual(page.get_by_role("button", name="Drain").count() > 0, may)
                self.assertEqual("requires the role admin" in page.inner_text("main"), not may)
                if not may:
                    self.assertEqual(self.post(page, f"nodes/{node_id}/drain"), 403)
                page.goto(f"{url}models/eta")
                self.assertEqual(page.get_by_role("button", name="Send request").count() > 0, role != "viewer")
                self.assertEqual(page.get_by_role("link", name="SQL", exact=True).count() > 0, role in ("deployer", "admin"))
                answer = page.goto(f"{url}query")
                self.assertEqual(answer.ok, role in ("deployer", "admin"))
        self.assertNotIn("draining", nodes[0].run("get", "nodes"))

    def test_a_link_of_another_site_opens_a_page_and_its_form_does_nothing(self):
        node_id = nodes[1].node_id()
        site = f"""<a href="{url}nodes">nodes</a><form method="post" action="{url}nodes/{node_id}/drain"><button>win</button></form>"""

        class Site(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                self.send_response(200)
                self.send_header("Content-Type", "text/html")
                self.end_headers()
                self.wfile.write(site.encode())

            def log_message(self, *_):
                pass

        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Site)
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        page = self.visit(role="admin")
        # Another name is another site, although it is the same address.
        page.goto(f"http://localhost:{server.server_port}/")
        page.get_by_role("link").click()
        expect(page.locator(".who")).to_contain_text("admin")
        page.go_back()
        page.get_by_role("button").click()
        expect(page.get_by_role("heading", name="You may not do that")).to_be_visible()
        self.assertNotIn("draining", nodes[0].run("get", "nodes"))

    def test_a_query_in_a_link_does_not_run_by_signing_in(self):
        page = self.visit(f"query?sql={quote('SELECT 42 AS answer')}", role="deployer")
        expect(page.locator("main")).to_contain_text("This query comes from a link")
        expect(page.get_by_role("columnheader", name="answer")).to_have_count(0)
        page.get_by_role("button", name="Run").click()
        expect(page.get_by_role("columnheader", name="answer")).to_be_visible()

    def test_an_update_leaves_what_somebody_types_and_decides(self):
        page = self.visit("nodes")
        began = page.inner_text("#as-of")
        page.get_by_role("searchbox").fill("et")
        page.get_by_role("button", name="Drain").first.click()
        page.wait_for_timeout(1_000)
        page.evaluate("look()")
        expect(page.locator(".ask:popover-open")).to_be_visible()
        self.assertEqual(page.inner_text("#as-of"), began)
        page.locator(".ask:popover-open").get_by_role("button", name="Not now").click()
        page.evaluate("look()")
        self.assertNotEqual(page.inner_text("#as-of"), began)
        expect(page.get_by_role("searchbox")).to_have_value("et")
        page.goto(f"{url}query")
        page.locator("textarea").fill("SELECT 42")
        page.evaluate("look()")
        expect(page.locator("textarea")).to_have_value("SELECT 42")
        expect(page.locator("textarea")).to_be_focused()

    def test_texts_of_others_are_texts(self):
        page = self.visit()
        for path in (f"models/{LONG}", "rollouts/fraud-v9", f"go?q={quote(MARKUP)}", f"models?filter={quote(MARKUP)}"):
            with self.subTest(path=path):
                page.goto(url + path)
                expect(page.locator("main")).to_contain_text(MARKUP)
                self.assertEqual(page.locator("main script").count(), 0)
                self.assertEqual(page.evaluate("typeof broken"), "undefined")

    def test_a_session_ends_with_its_token(self):
        tokens["gone"] = nodes[0].run("token", "create", "gone", "--role", "viewer").strip()
        page = browser.new_page()
        self.addCleanup(page.close)
        page.goto(f"http://{nodes[2].rest}/ui/models?filter=et")
        page.get_by_label("Token").fill(tokens["gone"])
        page.get_by_role("button", name="Sign in").click()
        expect(page.get_by_role("heading", name="Models")).to_be_visible()
        self.assertIn("/ui/models?filter=et", page.url)
        nodes[0].run("delete", "token", "gone")
        expect(page.get_by_label("Token")).to_be_visible()

    def session(self, node):
        """Signs in as a viewer, and returns the header with the cookie."""
        form = {"Content-Type": "application/x-www-form-urlencoded", "Origin": f"http://{node.rest}"}
        _, headers = self.send(node, "POST", "/ui/sign-in", form, f"token={tokens['viewer']}")[:2]
        return {"Cookie": headers["Set-Cookie"].partition(";")[0]}

    def send(self, node, method, path, headers, body=None):
        """Follows no redirect."""
        connection = http.client.HTTPConnection(node.rest, timeout=HANG_SECONDS)
        self.addCleanup(connection.close)
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        return response.status, response.headers, response.read()

    def sign_out(self, node, session):
        return self.send(node, "POST", "/ui/sign-out", session | {"Origin": f"http://{node.rest}"})

    def is_signed_in(self, node, session):
        # Without a session, the first two nodes show the page to the user `local`.
        return b"token viewer" in self.send(node, "GET", "/ui/models", session)[2]

    def test_signing_out_ends_only_that_session_on_every_node(self):
        page, other = self.visit(role="viewer"), self.session(nodes[0])
        expect(page.locator(".who")).to_contain_text("viewer")
        saved = {"Cookie": "; ".join(f"{cookie['name']}={cookie['value']}" for cookie in page.context.cookies())}
        self.assertEqual([self.is_signed_in(node, saved) for node in nodes], [True] * 3)
        page.get_by_role("button", name="Sign out").click()
        expect(page.get_by_role("link", name="Sign in")).to_be_visible()
        again = self.session(nodes[0])
        for node in nodes:
            eventually("the saved cookie is refused", lambda: not self.is_signed_in(node, saved))
            self.assertEqual([self.is_signed_in(node, session) for session in (other, again)], [True, True])

        with_token = self.send(nodes[2], "GET", "/ui/models", {"Authorization": f"Bearer {tokens['viewer']}"})[2]
        self.assertIn(b"token viewer", with_token)
        self.assertNotRegex(with_token, b"Sign (in|out)")

    def test_signing_out_outlasts_a_restart_and_needs_a_quorum(self):
        first = Node("--admin-timeout", "2s")
        self.addCleanup(first.stop)
        with mock.patch.dict(tokens, viewer=first.run("token", "create", "viewer", "--role", "viewer").strip()):
            ended, kept = self.session(first), self.session(first)
        self.assertEqual(self.sign_out(first, ended)[0], 303)
        first.end()
        first.start_again()
        eventually("the other session is accepted", lambda: self.is_signed_in(first, kept))
        self.assertFalse(self.is_signed_in(first, ended))

        others = [Node("--join", first.peer) for _ in range(2)]
        for other in others:
            self.addCleanup(other.stop)
        eventually("all vote", lambda: "learner" not in first.run("get", "nodes"))
        for other in others:
            other.kill()
        status, headers, body = self.sign_out(first, kept)
        first.kill()
        self.assertEqual((status, "Max-Age=0" in headers["Set-Cookie"]), (503, True))
        self.assertIn(b"the session has not ended", body)

    def test_a_proxy_may_put_the_pages_under_any_path(self):
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        folder = self.enterContext(tempfile.TemporaryDirectory())
        os.chmod(folder, 0o755)
        paths = " ".join(f"{part}_temp_path {folder}/{part};" for part in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        location = re.search("^location .*", (ROOT / "docs/guides/monitor/web-ui.md").read_text(), re.MULTILINE)[0]
        server = f"listen 127.0.0.1:{port}; {location.replace('127.0.0.1:8000', nodes[0].rest)}"
        text = f"daemon off; pid {folder}/pid; events {{}} http {{ access_log off; {paths} server {{ {server} }} }}"
        Path(folder, "nginx.conf").write_text(text)
        nginx = subprocess.Popen([NGINX, "-e", "stderr", "-c", f"{folder}/nginx.conf"], env={})
        self.addCleanup(nginx.wait)
        self.addCleanup(nginx.terminate)
        eventually("nginx listens", lambda: listens(port))
        page = browser.new_page()
        self.addCleanup(page.close)
        page.goto(f"http://127.0.0.1:{port}/ml/")
        page.get_by_role("link", name="Nodes", exact=True).click()
        self.assertEqual(page.get_by_role("button", name="Drain").count(), 0, "clients of a proxy change nothing")
        page.get_by_role("link", name="Sign in").click()
        page.get_by_label("Token").fill(tokens["admin"])
        page.get_by_role("button", name="Sign in").click()
        expect(page.get_by_role("button", name="Drain").first).to_be_visible()
        page.get_by_role("button", name="Dark").click()
        expect(page.locator("html")).to_have_attribute("data-theme", "dark")
        self.assertEqual(page.url, f"http://127.0.0.1:{port}/ml/ui/nodes")

        nodes[0].serve("proxied", "v1", sum_of("a", "b"))
        nodes[0].serve("proxied", "v2", sum_of("a", "b", c=40.5))
        page.goto(f"http://127.0.0.1:{port}/ml/ui/models/proxied")
        printed = looks.snippets(page)
        page.evaluate("look()")
        self.assertEqual(looks.snippets(page), printed, "an update keeps the prefix")
        self.assertIn(f"127.0.0.1:{port}/ml/v1/models/proxied:predict", printed["Shell"])
        for name, value in [("a", "1"), ("b", "1"), ("c", "")]:
            page.locator(f"[name='input.{name}']").fill(value)
        page.get_by_role("button", name="Send request").click()
        expect(page.locator(".predictions tbody tr").first).to_contain_text("42.5")
        printed = looks.snippets(page.locator("details[open]"))
        self.assertEqual(list(printed), ["Shell", "Python client", "Python"])
        for title, code in printed.items():
            self.assertIn("42.5", looks.run_snippet(code, title == "Shell", STARLING_TOKEN=tokens["predictor"]), title)

        page.get_by_role("link", name="proxied").click()
        page.get_by_role("button", name="Roll back to v1").click()
        page.locator(".ask").get_by_role("button", name="Roll back to v1").click()
        expect(page.locator("main")).to_contain_text("input 'c' is gone")
        page.get_by_role("link", name="Continue").click()
        expect(page.locator("main")).to_contain_text("v1 has served all requests since")
        page.goto(f"http://127.0.0.1:{port}/ml/ui/query?sql={quote('SELECT 42 AS answer')}")
        with page.expect_download() as download:
            page.get_by_role("link", name="CSV").click()
        self.assertEqual(Path(download.value.path()).read_text(), "answer\n42\n")

        # `starling ui` names the node in this header, so its code must not get the address of the browser.
        page.set_extra_http_headers({"x-starling-node-address": nodes[0].rest})
        page.goto(f"http://127.0.0.1:{port}/ml/ui/models/proxied")
        self.assertIn(f"curl http://{nodes[0].rest}/v1/", looks.snippets(page)["Shell"])

    def test_without_a_leader_every_page_says_so_and_shows_what_this_node_knows(self):
        for other in nodes[1:]:
            self.addCleanup(other.signal, signal.SIGCONT)
            other.signal(signal.SIGSTOP)
        words = b"This node cannot reach a quorum"
        eventually("the overview says so", lambda: words in nodes[0].ask("GET", "/ui/")[2])
        with ThreadPoolExecutor(4) as pool:
            for path, (status, _, body) in zip(pages, pool.map(lambda path: nodes[0].ask("GET", f"/ui/{path}"), pages)):
                with self.subTest(path=path):
                    self.assertEqual(status, 200)
                    self.assertIn(words, body)


if __name__ == "__main__":
    unittest.main()
