"""Plain `starling release --wait` ends as the manual's table says, for seeded retrainings and broken candidates.

The default release takes four minutes, so all models are released at once."""

import contextlib
import http.client
import json
import runpy
import subprocess
import tempfile
import unittest
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import onnx.parser
import pandas as pd
import pytest
from skl2onnx import convert_sklearn
from skl2onnx.common.data_types import FloatTensorType
from sklearn.compose import make_column_transformer
from sklearn.ensemble import GradientBoostingRegressor, RandomForestClassifier
from sklearn.linear_model import LinearRegression, LogisticRegression
from sklearn.pipeline import make_pipeline

from node import BINARY, HANG_SECONDS, ROOT, Node, eventually

pytestmark = pytest.mark.long

EXIT_CODES = {"Promoted": 0, "Rolled back": 7, "Held": 8}
REASONS = {0: "promoted", 7: "error rate", 8: "outputs differ"}
FEATURES = ["a", "b", "c"]
# The candidate gets this many requests in each stage, which is a little more than the error gate needs.
REQUESTS = 220
LIMIT_SECONDS = 540


def expected_codes():
    """The exit code for each candidate in the manual's table."""
    page = (ROOT / "docs/guides/release/release.md").read_text()
    section = page.split("\n## What the default release catches\n")[1].split("\n## ")[0]
    rows = [line.split("|") for line in section.splitlines() if line.startswith("|")][2:]
    return {row[1].strip(): EXIT_CODES[row[2].strip()] for row in rows}


def draw(seed, count=4000):
    return pd.DataFrame(np.random.default_rng(seed).normal(size=(count, 3)), columns=FEATURES)


def signal(rows, random):
    return rows.a + 0.5 * rows.b + 0.1 * rows.c + random.normal(0, 0.3, len(rows))


def export(estimator, rows, target):
    pipeline = make_pipeline(make_column_transformer(("passthrough", list(rows))), estimator).fit(rows, target)
    options = {id(estimator): {"zipmap": False}} if hasattr(estimator, "classes_") else None
    return convert_sklearn(pipeline, "zoo", [(name, FloatTensorType([None, 1])) for name in rows], options=options)


def classifier(seed, shares, estimator=None, relabel=lambda labels: labels, columns=lambda rows: rows):
    """`shares` are the quantiles of the signal at which the next class begins."""
    rows = draw(seed)
    values = signal(rows, np.random.default_rng(seed + 100))
    labels = relabel(np.digitize(values, np.quantile(values, shares)))
    return export(LogisticRegression() if estimator is None else estimator, columns(rows), labels)


def regressor(seed, estimator=None, convert=lambda prices: prices, columns=lambda rows: rows):
    rows = draw(seed)
    prices = 200 * np.exp(0.25 * signal(rows, np.random.default_rng(seed + 100)))
    return export(LinearRegression() if estimator is None else estimator, columns(rows), convert(prices))


def edited(model, output, body, constant=0.0, new_outputs=""):
    """Appends operators that compute `output` from `raw`, its former value, and the constant `k`."""
    for operator in model.graph.node:
        for names in operator.input, operator.output:
            names[:] = ["raw" if name == output else name for name in names]
    addition = onnx.parser.parse_graph(f"g () => ({new_outputs}) <float k = {{{constant}}}> {{ {body} }}")
    for field in "node", "initializer", "output":
        getattr(model.graph, field).extend(getattr(addition, field))
    return model


@dataclass
class Case:
    stable: onnx.ModelProto
    candidate: onnx.ModelProto
    rows: pd.DataFrame | None = None
    # Returns the index of the user who sends a request. Each user has one row and one routing key.
    user: Callable[[np.random.Generator], int] | None = None
    # An input that only the candidate requires, and a third of the requests omit.
    new_input: str | None = None


def cases(folder):
    """The cases of each row of the manual's table, by the names of their models."""
    with contextlib.chdir(folder):
        runpy.run_path(str(ROOT / "examples/churn/train.py"), run_name="__main__")
    churn = {version: onnx.load(folder / f"churn-v{version}.onnx") for version in (1, 2, 3)}
    customers = pd.read_csv(folder / "customers.csv")[["tenure", "monthly_charges", "support_calls"]]
    deciles, thirds = np.arange(1, 10) / 10, [1 / 3, 2 / 3]
    rare, tenth, half, price = classifier(1, [0.995]), classifier(1, [0.9]), classifier(1, [0.5]), regressor(1)
    forest = RandomForestClassifier(20, min_samples_leaf=20, random_state=0)
    optional = edited(regressor(2), "variable", "variable = Identity(raw) bonus = Sqrt(a)", 0, "float[N, 1] bonus")
    # The logarithm is NaN where `a` is above its ninth decile.
    some_nan = "rest = Sub(k, a) noise = Log(rest) variable = Add(raw, noise)"

    # On these rows, the scores of a model with shuffled features have no correlation with the right ones.
    opposed = draw(3).assign(c=lambda rows: rows.c - 0.7 * rows.a)

    def frequent_user(random):
        return int(random.zipf(1.3)) % 4000

    def change(prices):
        return np.log(prices / 200)

    def without_c(rows):
        return rows[["a", "b"]]

    def shuffled(rows):
        return rows.set_axis(["c", "a", "b"], axis=1)[FEATURES]

    return {
        "Is retrained, even with another algorithm, fewer features or a new optional output": {
            "rare": Case(rare, classifier(2, [0.995])),
            "tenth": Case(tenth, classifier(2, [0.9])),
            "frequent-users": Case(half, classifier(2, [0.5]), user=frequent_user),
            "ten-classes": Case(classifier(1, deciles), classifier(2, deciles)),
            "tutorial": Case(churn[1], churn[2], customers),
            "forest": Case(tenth, classifier(2, [0.9], forest)),
            "boosted": Case(price, regressor(2, GradientBoostingRegressor(n_estimators=50, random_state=0))),
            "fewer-features": Case(price, regressor(2, columns=without_c)),
            "optional-output": Case(price, optional),
        },
        "Fails requests": {"errors": Case(churn[1], churn[3], customers)},
        "Returns NaN or infinity": {
            "all-nan": Case(price, edited(regressor(2), "variable", "root = Sqrt(k) variable = Add(raw, root)", -1)),
            "some-nan": Case(price, edited(regressor(2), "variable", some_nan, 1.28)),
            "infinity": Case(price, edited(regressor(2), "variable", "variable = Div(raw, k)")),
        },
        "Requires a [new input](new-inputs.md) that some callers omit": {
            "new-input": Case(regressor(1, columns=without_c), regressor(2), new_input="c")
        },
        "Predicts a constant": {"constant": Case(price, regressor(2, convert=lambda prices: 0 * prices + 200))},
        "Predicts in another unit, such as cents or logarithms": {
            "cents": Case(price, regressor(2, convert=lambda prices: 100 * prices)),
            "logarithms": Case(price, regressor(2, convert=np.log)),
        },
        "Predicts ten times too much": {"tenfold": Case(price, regressor(2, convert=lambda prices: 10 * prices))},
        "Returns probabilities in percent": {
            "percent": Case(tenth, edited(classifier(2, [0.9]), "probabilities", "probabilities = Mul(raw, k)", 100))
        },
        "Swaps classes, or reverses its score": {
            "inverted": Case(tenth, classifier(2, [0.9], relabel=lambda labels: 1 - labels)),
            "balanced": Case(half, classifier(2, [0.5], relabel=lambda labels: 1 - labels)),
            "permuted": Case(classifier(1, thirds), classifier(2, thirds, relabel=lambda labels: (labels + 1) % 3)),
            "negated": Case(regressor(1, convert=change), regressor(2, convert=lambda prices: -change(prices))),
        },
        "Never predicts one of the classes": {
            # The class keeps one row, and so its column.
            "lost-class": Case(classifier(1, [0.4, 0.8]), classifier(2, [0.4, 0.9999]))
        },
        "Gives unrelated scores, as with reordered features": {
            "unrelated": Case(half, classifier(2, [0.5], columns=shuffled), opposed),
            "unrelated-price": Case(price, regressor(2, columns=shuffled), opposed),
        },
        "Reorders features, but gives related scores": {"shuffled": Case(half, classifier(2, [0.5], columns=shuffled))},
    }


class Release:
    """One command, and the callers of its model."""

    def __init__(self, node, folder, name, case):
        self.name = name
        self.case = case
        self.rows = (draw(3) if case.rows is None else case.rows).to_dict("records")
        self.random = np.random.default_rng(4)
        self.served_by_epoch = Counter()
        self.log = folder / f"{name}.log"
        for label, model in ("v1", case.stable), ("v2", case.candidate):
            onnx.save(model, folder / f"{name}.{label}.onnx")
        node.run("release", name, folder / f"{name}.v1.onnx", "--wait")
        flags = ["--new-inputs", case.new_input] if case.new_input else []
        command = [BINARY, "--server", node.server, "release", name, folder / f"{name}.v2.onnx", "--wait", *flags]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log)

    def has_ended(self):
        return self.process.poll() is not None

    def send(self, connection):
        """Sends a single request once the candidate has had enough in this stage, and otherwise more."""
        for _ in range(50):
            user = self.case.user(self.random) if self.case.user else self.random.integers(len(self.rows))
            omitted = self.case.new_input if self.random.random() < 1 / 3 else None
            row = {name: value for name, value in self.rows[user].items() if name != omitted}
            inputs = [{"name": name, "datatype": "FP32", "shape": [1, 1], "data": [row[name]]} for name in row]
            request = {"inputs": inputs, "parameters": {"routing_key": f"user-{user}"} if self.case.user else {}}
            connection.request("POST", f"/v2/models/{self.name}/infer", json.dumps(request).encode())
            if parameters := json.load(connection.getresponse()).get("parameters"):
                epoch = parameters["starling_epoch"]
                self.served_by_epoch[epoch] += parameters["starling_version"] == "v2"
                if self.served_by_epoch[epoch] >= REQUESTS:
                    return


class Zoo(unittest.TestCase):
    def test_each_candidate_ends_as_the_manual_says(self):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-zoo-")))
        codes, zoo = expected_codes(), cases(folder)
        self.assertEqual(list(codes), list(zoo))
        node = Node()
        self.addCleanup(node.stop)
        eventually("the newest features are on", lambda: node.attempt("get", "teams").returncode == 0)
        expected = {}
        for candidate, named_cases in zoo.items():
            for name, case in named_cases.items():
                release = Release(node, folder, name, case)
                self.addCleanup(release.process.wait)
                self.addCleanup(release.process.kill)
                expected[release] = codes[candidate]

        def have_started():
            rollouts = node.run("get", "rollouts").split()
            return all(release.name in rollouts or release.has_ended() for release in expected)

        eventually("all rollouts have started", have_started)
        connection = self.enterContext(contextlib.closing(http.client.HTTPConnection(node.rest, timeout=HANG_SECONDS)))

        def have_ended():
            running = [release for release in expected if not release.has_ended()]
            for release in running:
                release.send(connection)
            return not running

        # The comparison below shows which release has not ended, and its output.
        with contextlib.suppress(AssertionError):
            eventually("all releases have ended", have_ended, LIMIT_SECONDS)
        for release, code in expected.items():
            with self.subTest(release.name):
                output = " ".join(release.log.read_text().split())
                self.assertEqual(release.process.poll(), code, output)
                self.assertIn(REASONS[code], output)
