"""Measures the pages below /ui with 1,000 models and 100 rollouts: how soon they are there, how large they are, and
what a node pays for people who look.

    make bench-page        (QUICK=1: a tenth of the models, and one short round)
"""

import os
import re
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from itertools import pairwise
from pathlib import Path
from statistics import mean, median
from urllib.parse import urlencode

# `node` starts this one.
os.environ["STARLING_BIN"] = os.path.abspath(sys.argv[1])
import looks  # noqa: E402
from node import ROOT, Node, eventually  # noqa: E402

IS_QUICK = "--quick" in sys.argv
MODELS, ROLLOUTS = (100, 10) if IS_QUICK else (1_000, 100)
VISITS = 3 if IS_QUICK else 11
ROUNDS, ROUND_SECONDS = (1, 10) if IS_QUICK else (3, 20)
FILL_LIMIT_SECONDS = 1_800
PEOPLE = 20
# As page.js has it.
UPDATE_SECONDS = 5
PAGES = {"overview": "", "list of models": "models", "model": "models/model-0001", "rollout": "rollouts/rollout-0001"}
TINY = ROOT / "tests/models/tiny/tiny.onnx"
MODEL = """
apiVersion: starling/v1
kind: Model
metadata: {{ name: model-{number:04} }}
spec: {{ versions: {{ {versions} }}, route: {{ v1: 100% }} }}
"""
ROLLOUT = """
apiVersion: starling/v1
kind: Rollout
metadata: {{ name: rollout-{number:04} }}
spec:
  model: model-{number:04}
  to: v2
  strategy: {{ canary: {{ steps: [{{ weight: 10%, pause: untilApproved }}, {{ weight: 100% }}] }} }}
  gates: [{{ errorRate: {{ max: 1% }} }}]
"""


def fill(node):
    """Declares all models and then the rollouts, with several commands at once."""

    def model(number):
        labels = ["v1", "v2"] if number < ROLLOUTS else ["v1"]
        return MODEL.format(number=number, versions=", ".join(f"{label}: {{ artifact: {TINY} }}" for label in labels))

    def apply(documents):
        with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
            file.write("---".join(documents))
            file.flush()
            node.run("apply", "-f", file.name, "--wait", limit_seconds=FILL_LIMIT_SECONDS)

    models = [model(number) for number in range(MODELS)]
    rollouts = [ROLLOUT.format(number=number) for number in range(ROLLOUTS)]
    for documents in (models, rollouts):
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(apply, (documents[part::4] for part in range(4))))


def ask_all(node):
    """One request for each model, so that its row has numbers."""
    body = b'{"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 64], "data": [%s]}]}' % b",".join([b"1"] * 64)
    connection = HTTPConnection(node.rest, timeout=30)
    for number in range(MODELS):
        connection.request("POST", f"/v2/models/model-{number:04}/infer", body)
        answer = connection.getresponse()
        answer.read()
        if answer.status != 200:
            raise SystemExit(f"model-{number:04} answers {answer.status}")
    connection.close()


def visit(browser, address):
    """Milliseconds to the first paint, and the bytes of the visit and of one update. Nothing is in the browser's cache."""
    context = browser.new_context()
    page, sizes = context.new_page(), []
    network = context.new_cdp_session(page)
    network.on("Network.loadingFinished", lambda finished: sizes.append(finished["encodedDataLength"]))
    network.send("Network.enable")
    page.goto(address, wait_until="networkidle")
    painted, whole = page.evaluate("performance.getEntriesByName('first-contentful-paint')[0].startTime"), sum(sizes)
    sizes.clear()
    page.evaluate("look()")
    page.wait_for_timeout(500)
    context.close()
    return painted, whole, sum(sizes)


class Person:
    """A signed-in browser with one open page. It keeps its connection, as browsers do."""

    def __init__(self, node, token, page):
        self._address = f"/ui/{page}"
        self._connection = HTTPConnection(node.rest, timeout=30)
        self._headers = {"Accept-Encoding": "gzip, deflate, br, zstd", "Sec-Fetch-Site": "same-origin"}
        form = {**self._headers, "Content-Type": "application/x-www-form-urlencoded"}
        answer = self._ask("POST", "/ui/sign-in", 303, urlencode({"token": token}), form)
        self._headers["Cookie"] = answer["Set-Cookie"].split(";")[0]

    def look(self):
        self._ask("GET", self._address, 200, None, self._headers)

    def _ask(self, method, address, expected, body, headers):
        self._connection.request(method, address, body, headers)
        answer = self._connection.getresponse()
        answer.read()
        if answer.status != expected:
            raise SystemExit(f"{method} {address} answers {answer.status}")
        return answer.headers


def processor_seconds(node):
    fields = Path(f"/proc/{node._process.pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def load(nodes, people=()):
    """Percent of a core that each node takes during one round. Meanwhile each of the people asks every five seconds."""
    before, began = [processor_seconds(node) for node in nodes], time.monotonic()
    for turn in range(ROUND_SECONDS * len(people) // UPDATE_SECONDS):
        time.sleep(max(0, began + turn * UPDATE_SECONDS / len(people) - time.monotonic()))
        people[turn % len(people)].look()
    time.sleep(max(0, began + ROUND_SECONDS - time.monotonic()))
    lasted = time.monotonic() - began
    return [100 * (processor_seconds(node) - used) / lasted for node, used in zip(nodes, before)]


def cost(nodes, people):
    """What people add to the load of the node that pays most, in percent of a core."""
    quiet, busy = [load(nodes)], []
    for _ in range(ROUNDS):
        busy.append(load(nodes, people))
        quiet.append(load(nodes))
    # Other work of the nodes may grow or shrink meanwhile, so each round is compared with its neighbours.
    usual = [list(map(mean, zip(*around))) for around in pairwise(quiet)]
    return max(median(one[place] - other[place] for one, other in zip(busy, usual)) for place in range(len(nodes)))


def pages_answered(node):
    _, _, metrics = node.ask("GET", "/metrics", port="metrics")
    answered = re.findall(r'^starling_requests_total{.*operation="/ui.* (\d+)$', metrics.decode(), re.MULTILINE)
    return sum(map(int, answered))


def say(figure, asked, measured):
    print(f"{figure:<58}{asked:>12}{measured:>18}", flush=True)


def main():
    first = Node()
    nodes = [first]
    try:
        fill(first)
        load(nodes)
        unseen = median(load(nodes)[0] for _ in range(ROUNDS))
        say(f"{MODELS:,} models, {ROLLOUTS} rollouts", "asked", "measured")
        with looks.chromium() as browser:
            ask_all(first)
            for title, page in PAGES.items():
                visits = [visit(browser, f"http://{first.rest}/ui/{page}") for _ in range(VISITS)]
                painted, whole, update = map(median, zip(*visits))
                say(f"{title}: first paint", "<= 500 ms", f"{painted:.0f} ms")
                say(f"{title}: first visit, update", "<= 20, 6 KB", f"{whole / 1e3:.1f}, {update / 1e3:.1f} KB")
            tab = browser.new_page()
            tab.add_init_script("Object.defineProperty(document, 'hidden', {value: true})")
            tab.goto(f"http://{first.rest}/ui/", wait_until="networkidle")
            answered = pages_answered(first)
            hidden = median(load(nodes)[0] for _ in range(ROUNDS))
            say("a hidden tab: pages asked for", "0", str(pages_answered(first) - answered))
            say("a hidden tab: load of the node; before the first visit", "the same", f"{hidden:.1f} %; {unseen:.1f} %")
        for _ in range(2):
            nodes.append(Node("--join", first.peer, starts_alone=False))
        eventually("all nodes have all models", lambda: all(node.metric("starling_ready") for node in nodes), FILL_LIMIT_SECONDS)
        token = first.run("token", "create", "people", "--role", "viewer").strip()
        leader = next(node for node in nodes if node.metric("starling_raft_is_leader"))
        other = next(node for node in nodes if node is not leader)
        pages = list(PAGES.values())
        for title, asked in (("the leader", leader), ("another node", other)):
            people = [Person(asked, token, pages[number % len(pages)]) for number in range(PEOPLE)]
            say(f"{PEOPLE} people ask {title}: more load", "<= 1 %", f"{cost(nodes, people):.1f} %")
    finally:
        for node in nodes:
            node.stop()


main()
