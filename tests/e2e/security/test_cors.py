"""A web page of a listed origin calls a model from a real browser, and "Try it" proposes a row like those of the training."""

import functools
import http.server
import json
import os
import tempfile
import threading
import unittest
from pathlib import Path
from unittest import mock

import joblib
import looks
import numpy as np
import pandas as pd
import warm_python
from sklearn.ensemble import RandomForestRegressor
from sklearn.neural_network import MLPRegressor

from node import Node

RANDOM = np.random.default_rng(1)
ROWS = pd.DataFrame({"age": RANDOM.uniform(30, 60, 200), "income": RANDOM.uniform(2e4, 9e4, 200)})
CALL = """async ([url, body]) => {
    const response = await fetch(url, {method: "POST", headers: {"content-type": "application/json"}, body: JSON.stringify(body)});
    return [response.status, response.headers.get("x-starling-version"), await response.json()];
}"""


class Quiet(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *_):
        pass


def site():
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(Quiet, directory=folder))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    unittest.addModuleCleanup(server.server_close)
    unittest.addModuleCleanup(server.shutdown)
    return f"http://localhost:{server.server_port}"


def setUpModule():
    global browser, folder, listed, node
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-web-pages-")))
    browser, listed = unittest.enterModuleContext(looks.chromium()), site()
    unittest.enterModuleContext(warm_python.as_default("pandas", "sklearn.ensemble", "sklearn.neural_network"))
    with mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"):
        node = Node("--cors-origins", listed)
    unittest.addModuleCleanup(node.stop)
    joblib.dump(RandomForestRegressor(5, random_state=1).fit(ROWS, ROWS.age * ROWS.income), folder / "forest.joblib")
    node.run("model", "push", "forest", folder / "forest.joblib")


class WebPages(unittest.TestCase):
    def visit(self, url, **options):
        page = browser.new_page(**options)
        self.addCleanup(page.close)
        page.goto(url)
        return page

    def test_only_a_listed_origin_gets_predictions_and_nothing_more(self):
        page, url = self.visit(listed), f"http://{node.rest}/v1/models/forest:predict"
        self.assertEqual(page.evaluate(CALL, [url, {"age": 40, "income": 5e4}])[:2], [200, "v1"])
        status, _, answer = page.evaluate(CALL, [url, {"age": 40}])
        self.assertEqual((status, "income" in answer["error"]), (400, True))
        for other, path in [(page, "/v1/query"), (self.visit(site()), "/v1/models/forest:predict")]:
            self.assertRaisesRegex(
                Exception, "Failed to fetch", other.evaluate, CALL, [f"http://{node.rest}{path}", {}]
            )
        status, _, text = node.post("/v1/query", {"sql": "SELECT 1"}, {"Origin": listed})
        self.assertEqual((status, "cors_origins" in json.loads(text)["error"]), (403, True))

    def test_try_it_has_a_plausible_row_or_says_that_it_has_none(self):
        page = self.visit(f"http://{node.rest}/ui/models/forest")
        for name, column in ROWS.items():
            self.assertTrue(column.min() < float(page.get_by_label(f"{name} (number)").input_value()) < column.max())
        self.assertEqual(page.get_by_text("placeholders").count(), 0)

        joblib.dump(MLPRegressor(max_iter=1, tol=9).fit(ROWS, ROWS.age), folder / "net.joblib")
        node.run("model", "push", "net", folder / "net.joblib")
        page = self.visit(f"http://{node.rest}/ui/models/net", viewport={"width": 390, "height": 800})
        self.assertIn("--sample", page.get_by_text("These values are placeholders").inner_text())


if __name__ == "__main__":
    unittest.main()
