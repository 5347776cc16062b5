"""Makes the picture in README: three nodes under traffic, and a canary that fails some requests and is rolled back.

    make picture
"""

import json
import random
import tempfile
import threading
import time
from http.client import HTTPConnection
from pathlib import Path

import looks
from node import HANG_SECONDS, MODELS, ROOT, Node, eventually

PICTURES = ROOT / "docs/pictures"
MINUTES = 8
DOCUMENTS = f"""
apiVersion: starling/v1
kind: Model
metadata: {{ name: eta }}
spec:
  versions:
    v4: {{ artifact: {MODELS}/digits-v2.onnx }}
  route: {{ v4: 100% }}
"""
TEMPLATE = """
apiVersion: starling/v1
kind: Template
metadata: { name: careful }
spec:
  strategy:
    canary:
      steps: [{ weight: 25%, pause: 10m }, { weight: 50%, pause: 10m }, { weight: 100% }]
  gates:
    - errorRate: { max: 2% }
  interval: 5s
"""


def ask(node, is_over):
    """Some 30 requests per second. One in 40 has an image that is not black, on which version 5 fails."""
    connection = HTTPConnection(node.rest, timeout=HANG_SECONDS)
    while not is_over.wait(random.expovariate(30)):
        image = [16 * (random.random() < 1 / 40)] * 64
        request = {"inputs": [{"name": "pixels", "datatype": "FP32", "shape": [1, 64], "data": image}]}
        connection.request("POST", "/v2/models/eta/infer", json.dumps(request))
        connection.getresponse().read()


def take(address):
    PICTURES.mkdir(exist_ok=True)
    with looks.chromium() as browser:
        page = browser.new_page(viewport={"width": 1280, "height": 760}, device_scale_factor=1.5)
        page.goto(address)
        for colours in ("light", "dark"):
            page.emulate_media(color_scheme=colours)
            page.screenshot(path=PICTURES / f"page-{colours}.png")


def main():
    nodes, is_over = [], threading.Event()
    try:
        for _ in range(3):
            nodes.append(Node(*(["--join", nodes[0].peer] if nodes else [])))
        with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
            file.write(DOCUMENTS)
            file.flush()
            eventually("it is declared", lambda: declared(nodes[0], Path(file.name)))
        for node in nodes:
            threading.Thread(target=ask, args=(node, is_over), daemon=True).start()
        with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
            file.write(TEMPLATE)
            file.flush()
            nodes[1].run("release", "eta", MODELS / "digits-broken.onnx", "--label", "v5", "--template", file.name)
        eventually("it is rolled back", lambda: "rolled back" in nodes[0].run("get", "rollouts"), 4 * MINUTES * 60)
        take(f"http://{nodes[0].rest}/ui/rollouts/eta-v5")
    finally:
        is_over.set()
        for node in nodes:
            node.stop()


def declared(node, file):
    """Alerts can be declared once all nodes have joined."""
    try:
        return node.run("apply", "-f", file, "--wait")
    except AssertionError:
        return None


if __name__ == "__main__":
    main()
