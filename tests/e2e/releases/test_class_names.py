"""A score keeps its class through releases, ranking, quality and explanations, whatever its position."""

import itertools
import json
import os
import random
import re
import shlex
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import joblib
import numpy
import onnx
import pandas
import pyarrow.parquet
import pytest
import warm_python
import xgboost
from deltalake import DeltaTable
from sampling import ALL_CASES
from skl2onnx import to_onnx
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import recall_score, roc_auc_score

from node import Node, eventually

AT_ONCE = {"strategy": {"canary": {"steps": [{"weight": "100%"}]}}, "gates": [], "interval": "100ms"}
ROWS = pandas.DataFrame({"x": numpy.linspace(-3, 3, 120, dtype="float32")})
LABELS = {
    "text": ["abuse", "chargeback", "fraud", "ok", "x:Y", "7"],
    "integer": [-1, 0, 1, 2, 5, 10],
    "float": [0.0, 1.0, 2.0, 4.0, 7.0],
    "boolean": [False, True],
}


def setUpModule():
    global folder, node
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-classes-")))
    unittest.enterModuleContext(warm_python.as_default("pandas", "sklearn.linear_model"))
    with mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"):
        node = Node("--record-interval", "1s", "--job-places", folder)
    unittest.addModuleCleanup(node.stop)
    node.apply("Template", "at-once", AT_ONCE)


def labels_of(classes):
    """Each class has a range of `x`, in this order."""
    return numpy.array(classes)[numpy.arange(len(ROWS)) * len(classes) // len(ROWS)]


def saved(kind, classes, draw=None):
    """Returns the file, its output with the probabilities, its flags, and the library's probabilities by class."""
    path, labels = Path(tempfile.mkdtemp(dir=folder)), labels_of(classes)
    if kind == "xgboost":
        names, codes = numpy.unique(labels, return_inverse=True)
        model = xgboost.XGBClassifier(n_estimators=3).fit(ROWS, codes)
        model.save_model(path / "model.json")
        names = [str(name) for name in names.tolist()]
        flags = ["--classes", f"probabilities={json.dumps(names)}"]
        return path / "model.json", "probabilities", flags, dict(zip(sorted(classes), model.predict_proba(ROWS).T))
    model = LogisticRegression().fit(ROWS if kind == "pickle" else ROWS.to_numpy(), labels)
    expected = dict(zip(model.classes_.tolist(), model.predict_proba(ROWS if kind == "pickle" else ROWS.to_numpy()).T))
    if kind == "pickle":
        joblib.dump(model, path / "model.joblib")
        return path / "model.joblib", "probabilities", [], expected
    graph = to_onnx(model, ROWS.to_numpy()[:1], options={"zipmap": kind == "zipmap"})
    if draw:
        reorder(graph, draw.sample(range(len(classes)), len(classes)))
    onnx.save(graph, path / "model.onnx")
    output = "output_probability" if kind == "zipmap" else "probabilities"
    return path / "model.onnx", output, ["--columns", "x"], expected


def reorder(graph, order):
    for attribute in (attribute for operator in graph.graph.node for attribute in operator.attribute):
        if attribute.name.startswith(("classlabels_", "coefficients", "intercepts")):
            values = attribute.strings or attribute.ints or attribute.floats
            values[:] = [values[position] for position in order]


def predict(model, x=0.0):
    status, _, answer = node.post(f"/v1/models/{model}:predict", {"x": float(x)})
    assert status == 200, answer
    return json.loads(answer)


def release(model, *arguments):
    """A stage ends only when the candidate has answered a request."""
    with ThreadPoolExecutor() as pool:
        done = pool.submit(node.attempt, "release", model, *arguments, "--template", "at-once", "--wait")
        eventually("the release ends", lambda: predict(model) and done.done())
    return done.result().returncode, done.result().stdout + done.result().stderr


def push(model, classes, *flags, kind="onnx"):
    file, _, own, expected = saved(kind, classes)
    node.run("model", "push", model, file, *own, *flags)
    return expected


class Releases(unittest.TestCase):
    def follow(self, kind, labels, releases):
        draw, model, pool = random.Random(f"{kind} {labels}"), f"{kind}-{labels}", LABELS[labels]
        classes = draw.sample(pool, min(len(pool), 3))
        file, output, flags, expected = saved(kind, classes)
        meant = {"by_position": classes[0], "by_name": classes[1]}
        picks = {"by_position": sorted(classes).index(classes[0]) + 1, "by_name": f"class={classes[1]}"}
        maps = [word for name, pick in picks.items() for word in ("--map-output", f"{name}={output}[{pick}]")]
        node.run("model", "push", model, file, *flags, *maps)
        for number in range(releases + 1):
            for place in (5, 60, 110):
                answer = predict(model, ROWS.x[place])
                for name, label in meant.items():
                    self.assertAlmostEqual(answer[name], expected[label][place], 4, f"{name} of {classes}")
            if number == releases:
                break
            # The class of the position may go.
            kept = [meant["by_name"]] + [meant["by_position"]] * (draw.random() < 0.8)
            before, classes = classes, list({*kept, *draw.sample(pool, 2)})
            classes = draw.sample(sorted(classes), len(classes))
            file, _, flags, expected = saved(kind, classes, draw)
            code, text = release(model, file, *flags)
            if code:
                advice = re.search(r"`starling release (--map-output .*)`", text)
                self.assertTrue(advice, text)
                if meant["by_position"] not in classes:
                    meant["by_position"] = classes[0]
                chosen = f"class={meant['by_position']}"
                code, text = release(
                    model, file, *flags, *shlex.split(re.sub("class=CLASS|POSITION", chosen, advice[1]))
                )
            self.assertEqual(code, 0, text)
            if "by_position stays" in text:
                # Numbers from 0 count as no names, in either version.
                numbered = [sorted(map(float, it)) == list(range(len(it))) for it in (before, classes)]
                self.assertIn(True, numbered, text)

    @pytest.mark.all_cases
    def test_each_mapped_output_follows_its_class(self):
        cases = [("pickle", "text"), ("xgboost", "float"), ("onnx", "integer"), ("zipmap", "text")]
        if ALL_CASES:
            cases = itertools.product(("pickle", "xgboost", "onnx", "zipmap"), LABELS)
        for kind, labels in cases:
            with self.subTest(kind=kind, labels=labels):
                self.follow(kind, labels, 6 if ALL_CASES else 1 if kind == "pickle" else 3)

    @pytest.mark.long
    def test_a_rollout_and_a_route_refuse_a_moved_position(self):
        push("moved", ["fraud", "ok"], "--map-output", "risk=probabilities[1]")
        file, _, flags, _ = saved("onnx", ["abuse", "fraud", "ok"])
        code, text = release("moved", file, *flags, "--map-output", "risk=probabilities[1]")
        self.assertEqual(code, 5, text)
        self.assertIn("as in probabilities[fraud]", text)
        node.run("model", "push", "moved", file, *flags, "--map-output", "risk=probabilities[1]")
        refused = node.attempt("route", "set", "moved", "v2=100")
        self.assertEqual((refused.returncode, "'abuse' in v2" in refused.stderr), (5, True), refused.stderr)
        node.run("route", "set", "moved", "v2=100", "--force")
        node.run("route", "set", "moved", "v1=100")
        self.assertIn("risk: abuse, which is probabilities[1]", node.run("describe", "version", "moved", "v2"))

    def test_a_classifier_that_gains_a_class_can_be_a_shadow_and_is_released_with_a_warning(self):
        push("gains", ["fraud", "ok"], kind="pickle")
        file, _, _, expected = saved("pickle", ["abuse", "fraud", "ok"])
        node.run("model", "push", "gains", file)
        node.apply("Model", "gains", {"capture": {}, "shadows": [{"version": "v2", "portion": "100%"}]})
        self.assertEqual(len(predict("gains")["probabilities"]), 2)
        node.apply("Model", "gains", {"shadows": []})
        code, text = release("gains", file)
        self.assertEqual(code, 0, text)
        self.assertRegex(text, "warning: .*abuse")
        self.assertNotIn("number types", text)
        found = predict("gains", ROWS.x[50])["probabilities"]
        numpy.testing.assert_allclose(found, [column[50] for column in expected.values()], atol=1e-5)
        widths = node.query("SELECT DISTINCT cardinality(outputs.probabilities) AS width FROM gains ORDER BY 1")
        self.assertEqual(widths, [{"width": 2}, {"width": 3}])

    @pytest.mark.long
    def test_an_output_gains_a_column_only_if_its_classes_are_named(self):
        node.run("model", "push", "unnamed", saved("xgboost", ["a", "b", "c"])[0])
        file, _, flags, _ = saved("xgboost", ["a", "b", "c", "d"])
        code, text = release("unnamed", file)
        self.assertNotEqual(code, 0, text)
        self.assertIn("name them with --classes", text)
        code, text = release("unnamed", file, *flags, "--classes", "output=a,b,c,d")
        self.assertEqual(code, 0, text)
        self.assertIn("has the classes 0, 1, 2 in v1, and a, b, c, d in v2", text)

    @pytest.mark.long
    def test_a_rollout_names_the_jobs_whose_columns_change(self):
        push("renamed", ["fraud", "ok"], kind="zipmap")
        job = {"model": "renamed", "from": f"{folder}/in/", "to": f"{folder}/out/", "write": "append"}
        node.apply("Job", "nightly", job | {"schedule": "0 3 1 1 *"})
        file, _, flags, _ = saved("zipmap", ["fraud", "good"])
        text = node.attempt("release", "renamed", file, *flags, "--dry-run").stderr
        self.assertIn("job 'nightly': the output gets output_probability_good and loses output_probability_ok", text)

    @pytest.mark.long
    def test_a_push_refuses_classes_that_do_not_fit_the_model(self):
        for classes, flags, expected in [
            (["fraud", "ok"], ["--map-output", "y=probabilities[spam]"], "its classes are fraud, ok"),
            (["fraud", "ok"], ["--classes", "probabilities=ok,fraud"], "the model itself names them fraud, ok"),
            ([0, 1], ["--classes", "probabilities=a,b,c"], "3 classes for 2 columns"),
            ([0, 1], ["--classes", "scores=a,b"], "no such output"),
        ]:
            self.assertIn(expected, node.attempt("model", "push", "unfit", saved("onnx", classes)[0], *flags).stderr)

    @pytest.mark.long
    def test_the_manifest_names_the_classes_of_a_service(self):
        other = Node()
        self.addCleanup(other.stop)
        file, _, flags, expected = saved("onnx", ["fraud", "ok"])
        other.serve("service", "v1", file, *flags)
        remote = {"url": f"http://{other.rest}/v2/models/service", "format": "v2"}

        def version(classes, pick):
            return {"remote": remote, "options": {"classes": {"probabilities": classes}}, "outputs": {"risk": pick}}

        versions = {
            "v1": version(["fraud", "ok"], "probabilities[ok]"),
            "v2": version(["ok", "fraud"], "probabilities[2]"),
        }
        node.apply("Model", "remote", {"versions": versions, "route": {"v1": "100%"}})
        self.assertAlmostEqual(predict("remote", ROWS.x[70])["risk"], expected["ok"][70], 4)
        node.wait_until_ready("remote", "v2")
        with self.assertRaisesRegex(AssertionError, "is the class 'ok' in v1, and 'fraud' in v2"):
            node.apply("Rollout", "away", {"model": "remote", "to": "v2"} | AT_ONCE)


@pytest.mark.long
class OwnScores(unittest.TestCase):
    """Models of plain code, whose outputs name no classes. scikit-learn measures the responses."""

    DRAW = numpy.random.default_rng(3)
    X = DRAW.random(60).round(1)
    TRUTH = (DRAW.random(60) < X) * 1

    def serve(self, model, label, outputs, truth=TRUTH):
        code = folder / f"{model}-{label}/model.py"
        code.parent.mkdir()
        code.write_text(
            f"import numpy\nsample = {{'x': numpy.array([0.1, 0.9])}}\ndef predict(rows):\n    x = rows['x']\n    return {outputs}\n"
        )
        node.serve(model, label, code.parent)
        node.apply("Capture", model, {})
        answers, labels = [], []
        for x, value in zip(self.X.tolist(), truth.tolist(), strict=True):
            _, headers, text = node.post(f"/v1/models/{model}:predict", {"x": x})
            answers.append(json.loads(text))
            labels.append({"decision": headers["x-starling-decision"], "label": str(value)})
        self.assertEqual(node.post("/v1/feedback", labels)[0], 200)
        return pandas.DataFrame(answers)

    def measured(self, model, metric, **settings):
        node.apply("Quality", model, {"labels": "feedback", **settings})
        versions = json.loads(node.run("quality", model, "-o", "json"))["versions"]
        return {it["version"]: next(one["value"] for one in it["metrics"] if one["name"] == metric) for it in versions}

    def test_a_version_that_turns_its_score_round_is_not_excused(self):
        self.serve("turned", "v1", "{'label': (x > 0.55) * 1, 'probability': x}")
        self.serve("turned", "v2", "{'label': (x > 0.55) * 1, 'probability': 1 - x}")
        found, auc = self.measured("turned", "auc", score="probability", positive=1), roc_auc_score(self.TRUTH, self.X)
        numpy.testing.assert_allclose([found["v1"], found["v2"]], [auc, 1 - auc])
        self.assertIn("read as in v1", node.attempt("quality", "turned", "v1", "v2").stderr)

    def test_reordered_columns_and_logits_are_read_as_in_the_stable_version(self):
        labels = numpy.array(list("abc"))[(self.X > 0.35) * 1 + (self.X > 0.65)]
        answer = "{'label': numpy.array(list('abc'))[(x > 0.35) * 1 + (x > 0.65)], 'probabilities': numpy.eye(3)[%s]}"
        for version, order in ("v1", ""), ("v2", "2 - "):
            self.serve("order", version, answer % f"{order}((x > 0.35) * 1 + (x > 0.65))", labels)
        found = self.measured("order", "auc")
        expected = roc_auc_score(labels, pandas.get_dummies(labels).to_numpy(float)[:, ::-1], multi_class="ovr")
        numpy.testing.assert_allclose([found["v1"], found["v2"]], [1, expected])
        self.serve("scale", "v1", "{'probability': x}")
        logits = self.serve("scale", "v2", "{'probability': 2 * x - 1.01}").probability
        self.assertAlmostEqual(self.measured("scale", "recall")["v2"], recall_score(self.TRUTH, logits >= 0.5))

    def test_a_threshold_is_met_as_callers_see_it_and_is_not_guessed(self):
        answers = self.serve("narrow", "v1", "{'probability': x.astype('f4')}")
        recall = recall_score(self.TRUTH, answers.probability >= 0.7)
        self.assertAlmostEqual(self.measured("narrow", "recall", threshold=0.7)["v1"], recall)
        self.serve("overshoot", "v1", "{'probability': x - 0.11}")
        self.assertIsNone(self.measured("overshoot", "accuracy")["v1"])

    def test_classes_that_are_equal_as_numbers_are_not_merged(self):
        self.serve(
            "codes", "v1", "{'label': numpy.where(x > 0.5, '1.1', '1.10')}", numpy.where(self.X > 0.5, "1.10", "1.1")
        )
        with self.assertRaisesRegex(AssertionError, "equal as numbers"):
            self.measured("codes", "accuracy")


class Readers(unittest.TestCase):
    def test_items_are_ranked_by_the_probability_of_a_class(self):
        request = {"x": ROWS.x[::-7].tolist(), "item": list(range(len(ROWS)))[::-7]}
        for model, classes, kind, by, meant in [
            ("clicks", [1.0, 0.0], "pickle", {}, 1.0),
            ("words", ["click", "skip"], "onnx", {"by": "probabilities[click]"}, "click"),
        ]:
            expected = push(model, classes, kind=kind)
            node.apply("Ranking", model, {"items": "item", "top": 4} | by)
            best = sorted(request["item"], key=lambda item, scores=expected[meant]: -scores[item])[:4]
            self.assertEqual(
                [row["item"] for row in json.loads(node.post(f"/v1/models/{model}:predict", request)[2])], best
            )
        with self.assertRaisesRegex(AssertionError, r"one of probabilities\[click\], probabilities\[skip\]"):
            node.apply("Ranking", "words", {"items": "item", "top": 4})

    def measured(self, model, **settings):
        node.apply("Quality", model, {"labels": "feedback"} | settings)
        done = node.attempt("quality", model)
        auc = re.search(r"^auc\s+([\d.]+)", done.stdout, re.MULTILINE)
        return float(auc[1]) if auc else done.stdout + done.stderr

    def label(self, model, classes):
        node.apply("Capture", model, {})
        for x, label in list(zip(ROWS.x.tolist(), labels_of(classes).tolist(), strict=True))[::2]:
            decision = node.post(f"/v1/models/{model}:predict", {"x": x})[1]["x-starling-decision"]
            self.assertEqual(node.post("/v1/feedback", {"decision": decision, "label": label})[0], 200)

    @pytest.mark.long
    def test_quality_knows_the_class_of_a_score_also_when_its_version_is_unloaded(self):
        two, three = ["churn", "stay"], ["abuse", "fraud", "ok"]
        push("two", two, "--map-output", "risk=probabilities[1]")
        push("three", three, "--map-output", "a=probabilities[abuse]", "--map-output", "b=probabilities[3]")
        push("matrix", three)
        push("numbered", [0, 1], "--classes", "probabilities=stay,churn")
        for model, classes in [("two", two), ("three", three), ("matrix", three), ("numbered", two[::-1])]:
            self.label(model, classes)
        node.apply("Model", "two", {"placement": {"idle": "1s"}})
        eventually("it is unloaded", lambda: json.loads(node.run("get", "versions", "two", "-o", "json"))[0]["idle"])
        for model, settings in [
            ("two", {}),
            ("two", {"positive": "stay"}),
            ("three", {"positive": "ok"}),
            ("three", {"score": "a"}),
            ("matrix", {"score": "probabilities[abuse]"}),
            ("numbered", {}),
        ]:
            self.assertEqual(self.measured(model, **settings), 1, (model, settings))
        self.assertIn("the score of another class than 'ok'", self.measured("three", score="a", positive="ok"))

    @pytest.mark.long
    def test_ci_and_explanations_know_the_class_of_a_picked_element(self):
        file, _, flags, _ = saved("onnx", ["churn", "stay"])
        flags += ["--map-output", "risk=probabilities[1]"]
        ROWS.assign(truth=labels_of(["churn", "stay"])).to_csv(rows := folder / "labelled.csv", index=False)
        node.run("ci", file, *flags, "--labels", rows, "--label-column", "truth", "--min", "auc=0.99")
        node.run("model", "push", "explained", file, *flags)
        node.apply("Capture", "explained", {})
        node.wait_until_ready("explained", "v1")
        node.post("/v1/models/explained:predict", ROWS.to_dict("records"))
        node.apply("Model", "explained", {"explanations": {"background": "SELECT * FROM explained"}})
        factors = eventually(
            "it explains",
            lambda: json.loads(node.post("/v1/models/explained:explain", {"x": 1})[2]).get("starling_factors"),
        )
        self.assertIn('"churn"', json.dumps(factors))


@pytest.mark.long
class FloatWidths(unittest.TestCase):
    def test_an_append_keeps_the_width_of_the_destination_for_outputs_only(self):
        def run(to, data_type, *flags, x=0.1, kept="float32"):
            port = onnx.helper.make_tensor_value_info
            cast = onnx.helper.make_node("Cast", ["x"], ["score"], to=data_type)
            graph = onnx.helper.make_graph([cast], "g", [port("x", double, [None])], [port("score", data_type, [None])])
            model = onnx.helper.make_model(graph, opset_imports=[onnx.helper.make_opsetid("", 17)], ir_version=8)
            onnx.save(model, folder / "cast.onnx")
            pandas.DataFrame({"x": [x], "own": numpy.array([0.1], kept)}).to_parquet(folder / "row.parquet")
            source = ("--from", folder / "row.parquet", "--keep", "own")
            return node.attempt("run", folder / "cast.onnx", *source, "--to", f"{to}/", "--write", "append", *flags)

        single, double = onnx.TensorProto.FLOAT, onnx.TensorProto.DOUBLE
        for name, flags in [("delta", ["--format", "delta"]), ("files", [])]:
            self.assertEqual(run(folder / name, single, *flags).returncode, 0)
            self.assertIn("FP32 for score", run(folder / name, double, *flags).stderr)
            self.assertIn("too large", run(folder / name, double, *flags, x=1e300).stderr)
        self.assertIn("column 'own'", run(folder / "delta", double, kept="float64").stderr)
        files = [pyarrow.parquet.read_table(file) for file in (folder / "files").glob("*.parquet")]
        for table in (DeltaTable(folder / "delta").to_pyarrow_table(), pyarrow.concat_tables(files)):
            self.assertEqual(table["score"].to_pylist(), [float(numpy.float32(0.1))] * 2)


if __name__ == "__main__":
    unittest.main()
