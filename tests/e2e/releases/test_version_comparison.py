"""A comparison measures both versions with one yardstick, whatever the candidate drops or fails to answer."""

import itertools
import json
import os
import random
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import numpy
import onnx
import onnx.parser
import pytest
from scoring_service import ScoringService
from skl2onnx import to_onnx
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import precision_score

from node import Node, eventually

pytestmark = pytest.mark.long

NEVER_DECIDES = {"notWorseThan": 0.02, "minLabels": 100_000}
# Replaces the default error gate, which would roll back the candidates that fail on purpose.
ANY_ERRORS = {"errorRate": {"max": "100%", "minSamples": 1}}
FAILS_WHILE_MARKED = """
import os

sample = {{"x": [0.5]}}

def predict(rows):
    if os.path.exists({marker!r}) and min(rows["x"]) < 0.4:
        raise ConnectionError("a dependency is down")
    return {{"score": rows["x"]}}
"""


def setUpModule():
    global folder, node
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-verdicts-")))
    with mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"):
        node = Node("--record-interval", "1s")
    unittest.addModuleCleanup(node.stop)


def graph(name, nodes="score = Identity(x)", inputs="double[N] x", constants=""):
    text = f'<ir_version: 8, opset_import: ["": 17]> g ({inputs}) => (double[N] score) {constants} {{ {nodes} }}'
    onnx.save(onnx.parser.parse_model(text), path := folder / f"{name}.onnx")
    return {"artifact": path}


def declare(model, v1, v2, quality=None, **spec):
    quality = {"labels": "feedback"} | (quality or {})
    versions = {"v1": v1, "v2": v2}
    node.apply(
        "Model", model, {"versions": versions, "route": {"v1": "100%"}, "capture": {}, "quality": quality} | spec
    )
    node.wait_until_ready(model, "v2")


def start(model, weight, metric, gate=NEVER_DECIDES, **plan):
    steps = [{"weight": weight}] + [{"weight": "100%"}] * (weight != "100%")
    plan |= {"model": model, "to": "v2", "interval": "500ms", "strategy": {"canary": {"steps": steps}}}
    node.apply("Rollout", model, plan | {"gates": [{"quality": {"metric": metric} | gate}, ANY_ERRORS]})
    eventually("it has traffic", lambda: "running" in node.run("rollout", "status", model).partition("\n")[0])


def predict(model, body, user):
    """Returns the answer, the prediction id and the version; `None` if the request has failed."""
    status, headers, text = node.post(f"/v1/models/{model}:predict", body, {"x-starling-key": str(user)})
    return (json.loads(text), headers["x-starling-decision"], headers["x-starling-version"]) if status == 200 else None


def compare(model, is_complete=lambda _: True):
    def complete():
        found = json.loads(node.run("quality", model, "v1", "v2", "-o", "json"))
        return is_complete(found["comparison"]) and found

    found = eventually("the requests are old enough", complete)
    by_name = {key: {it["name"]: it for it in found["comparison"][key]} for key in ("metrics", "metrics_with_failures")}
    return found["comparison"] | by_name | {"notes": " ".join(found["notes"])}


def score_rows(model, count):
    """Returns the number of rows that each version has answered."""
    draw, labels, answered = random.Random(1), [], {"v1": 0, "v2": 0}
    for user in range(count):
        x = draw.random()
        if found := predict(model, {"x": x}, user):
            labels.append({"decision": found[1], "value": int(draw.random() < x)})
            answered[found[2]] += 1
    node.post("/v1/feedback", labels)
    return answered


class Classifiers(unittest.TestCase):
    def test_a_class_that_the_candidate_never_predicts_still_counts(self):
        x = numpy.linspace(0, 4, 200, endpoint=False, dtype="float32").reshape(-1, 1)
        truth = numpy.array(["a", "b", "c", "d"])[x[:, 0].astype(int)]
        models = {
            "v1": LogisticRegression(C=100).fit(x, truth),
            "fewer": LogisticRegression(C=100).fit(x[:150], truth[:150]),
            "constant": LogisticRegression(C=1e-9).fit(x[40:110], truth[40:110]),
        }
        for name, model in models.items():
            (folder / f"{name}.onnx").write_bytes(to_onnx(model, x, options={"zipmap": False}).SerializeToString())
        for name, lost in ("fewer", "d"), ("constant", "a, c, d"):
            declare(name, *({"artifact": folder / f"{file}.onnx"} for file in ("v1", name)))
            decision = predict(name, {"inputs": x.tolist()}, "user")[1]
            node.post("/v1/feedback", [{"decision": decision, "row": at, "label": it} for at, it in enumerate(truth)])
            found = compare(name)
            expected = precision_score(truth, models[name].predict(x), average="macro", zero_division=0)
            self.assertAlmostEqual(found["metrics"]["precision"]["candidate"]["value"], expected)
            self.assertEqual((found["rows"], found["counts"]["one_class_left"]), (200, name == "constant"))
            self.assertIn(
                f"never predicts these classes, which v1 gets right: {lost}.", found["notes"].replace("'", "")
            )

    def test_live_failures_count_although_the_replay_succeeds(self):
        (folder / "flaky").mkdir()
        (folder / "flaky/model.py").write_text(FAILS_WHILE_MARKED.format(marker=str(marker := folder / "down")))
        for weight, retries in (10, True), (90, False):
            with self.subTest(weight=weight, retries=retries):
                declare(model := f"live{weight}", graph("echo"), {"artifact": folder / "flaky"})
                start(model, f"{weight}%", "auc", retryOnStable=retries)
                marker.touch()
                score_rows(model, 400)
                marker.unlink()
                found = compare(model)
                self.assertEqual(found["metrics"]["auc"]["difference"]["value"], 0)
                self.assertEqual(found["counts"]["candidate_failures"], 0)
                self.assertTrue(0.1 < found["counts"]["live_failures"] / found["rows"] < 0.45, found["counts"])
                self.assertEqual(found["metrics_with_failures"]["auc"]["better"], "v1")

    def test_a_service_with_side_effects_is_judged_on_its_own_answers(self):
        service = ScoringService(lambda row: {"score": row["x"]})
        self.addCleanup(service.stop)
        (folder / "sample.csv").write_text("x\n0.5\n")
        remote = {"remote": {"url": service.url + "/score", "format": "row"}, "sample": folder / "sample.csv"}
        declare("away", remote, graph("echo"))
        with self.assertRaisesRegex(AssertionError, "v1 is measured only on the requests that it answers"):
            start("away", "100%", "auc")
        start("away", "30%", "auc")
        service.take_bodies()
        answered, found = score_rows("away", 150), compare("away")
        self.assertEqual((found["rows"], found["counts"]["with_label"]), (answered["v1"],) * 2)
        self.assertEqual((found["counts"]["left_out"], len(service.take_bodies())), (0, answered["v1"]))


class Rankers(unittest.TestCase):
    def serve(self, model, users, label, body=lambda _: {}):
        """`label` takes the version and the value of a returned item. Returns the labels of each version's requests."""
        draw, sent, seen = random.Random(2), [], {"v1": [], "v2": []}
        for user in users:
            x = [draw.choice([1, 1, 1, 2, 3, 4, 5]) for _ in range(12)]
            answer, decision, version = predict(model, {"x": x, "id": list(range(12))} | body(user), user)
            seen[version].append(values := [label(version, x[row["id"]]) for row in answer])
            labels = [
                {"item": row["id"], "value": it} for row, it in zip(answer, values, strict=True) if it is not None
            ]
            sent += [{"decision": decision, "label_only": True} | it for it in labels]
        node.post("/v1/feedback", sent)
        return seen

    def declare(self, model, v1=None, v2=None, **quality):
        versions = (v1 or graph("echo"), v2 or graph("flipped", "score = Neg(x)"))
        declare(model, *versions, quality | {"after": "1s"}, rank={"items": "id", "top": 3})

    def test_poor_items_in_a_perfect_order_do_not_look_good(self):
        self.declare("rated")
        start("rated", "50%", "ndcg")
        seen = self.serve("rated", range(100), lambda _, stars: stars)
        found = compare("rated", lambda it: it["logged"] == 100)["metrics"]
        dcg = {version: numpy.mean(numpy.array(it) @ (1 / numpy.log2([2, 3, 4]))) for version, it in seen.items()}
        self.assertAlmostEqual(found["ndcg"]["baseline"]["value"], 1)
        self.assertAlmostEqual(found["ndcg"]["candidate"]["value"], dcg["v2"] / dcg["v1"])
        self.assertEqual(found["ndcg"]["better"], "v1")
        self.assertIn("use `ndcg`", found["hitRate"]["difference"]["unknown"])

    def test_clicks_on_the_answers_of_a_stand_in_are_not_the_candidates(self):
        nodes, inputs = "w = Gather(table, country) score = Mul(x, w)", "double[N] x, int64[N] country"
        v1, v2 = (
            graph(f"knows{len(it)}", nodes, inputs, f"<double[{len(it)}] table = {{{','.join(it)}}}>")
            for it in ("11", "1")
        )
        self.declare("stood-in", v1, v2, missing=0)
        start("stood-in", "50%", "hitRate", retryOnStable=True)
        seen = self.serve("stood-in", range(200), lambda *_: 1, lambda user: {"country": user % 2})
        found = compare("stood-in", lambda it: it["logged"] == 200)
        self.assertAlmostEqual(found["metrics"]["ndcg"]["baseline"]["value"], 1)
        own = round(len(seen["v2"]) / found["metrics"]["ndcg"]["candidate"]["value"])
        self.assertIn(f"{own - len(seen['v2'])} requests of v2 count without a gain", found["notes"])
        self.assertEqual(found["metrics"]["ndcg"]["better"], "v1")

    def test_few_users_and_partly_labeled_lists_hold_the_gate_with_their_reason(self):
        self.declare("few", missing=0)
        self.declare("partly")
        for model, users in ("few", list(range(12)) * 20), ("partly", range(60)):
            start(model, "50%", "ndcg", {"notWorseThan": 0.02, "minLabels": 20})
            clicks = itertools.cycle([1, None, None])
            self.serve(model, users, lambda *_, clicks=clicks: next(clicks))
        for model, reason in ("few", "users, and 20 are needed"), ("partly", "60 labels cannot be used"):
            eventually(reason, lambda model=model, reason=reason: reason in node.run("rollout", "status", model))
        self.assertIn("set `missing: 0`", node.run("rollout", "status", "partly"))
