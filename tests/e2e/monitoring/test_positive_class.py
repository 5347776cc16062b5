"""Of two classes that are words, a user names the positive one. The metrics then equal scikit-learn's for `pos_label`."""

import json
import re
import subprocess
import tempfile
import unittest
from pathlib import Path

import numpy as np
import onnx.parser
import pandas as pd
import pytest
from scipy import special
from sklearn import metrics

from node import BINARY, HANG_SECONDS, Node, eventually

# The rare class and the common one. The rare one sorts first, and then last.
PAIRS = [("fraud", "legit"), ("spam", "ham")]
ONE_SIDED = {"precision": metrics.precision_score, "recall": metrics.recall_score, "f1": metrics.f1_score}


def setUpModule():
    global folder
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-positive-class-")))


class Classifier:
    """A model that finds few rows of the rare class, and a table of labeled rows."""

    def __init__(self, rare, common):
        self.rare = rare
        random = np.random.default_rng(1)
        is_rare = random.random(400) < 0.15
        x = (random.normal(size=400) + 1.5 * is_rare).round(3) + 0.0005
        self.rows = pd.DataFrame({"id": range(400), "x": x, "label": np.where(is_rare, rare, common)})
        self.table = folder / f"{rare}.csv"
        self.rows.to_csv(self.table, index=False)
        self.scores = special.expit(x - 2)
        self.predicted = np.where(x > 2, rare, common)

        classes = sorted([rare, common])
        weights = [float(name == rare) for name in classes]
        attributes = f"classlabels_strings = {json.dumps(classes)}, coefficients = {weights}"
        attributes += f', intercepts = {[-2 * weight for weight in weights]}, post_transform = "SOFTMAX"'
        text = f"""<ir_version: 8, opset_import: ["": 17, "ai.onnx.ml": 1]>
            g (float[N, 1] x) => (string[N] label, float[N, 2] probabilities) {{
            label, probabilities = ai.onnx.ml.LinearClassifier <{attributes}> (x) }}"""
        self.file = folder / f"{rare}.onnx"
        onnx.save(onnx.parser.parse_model(text), self.file)

    def symmetric(self):
        auc = metrics.roc_auc_score(self.rows.label == self.rare, self.scores)
        return {"accuracy": metrics.accuracy_score(self.rows.label, self.predicted), "auc": auc}

    def one_sided(self, positive):
        labels, scores = self.rows.label, self.scores if positive == self.rare else 1 - self.scores
        values = {name: score(labels, self.predicted, pos_label=positive) for name, score in ONE_SIDED.items()}
        return values | {"averagePrecision": metrics.average_precision_score(labels, scores, pos_label=positive)}


class Case(unittest.TestCase):
    def assert_values(self, found, expected):
        for name, value in expected.items():
            self.assertAlmostEqual(found[name], value, delta=1e-4, msg=name)

    def assert_mentions(self, text, *words):
        for word in words:
            self.assertIn(word, text)


class Ci(Case):
    def ci(self, model, *flags):
        command = [BINARY, "ci", model.file, "--labels", model.table, *flags]
        return subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, check=False)

    def assert_measures(self, model, expected, *flags):
        done = self.ci(model, *(f"--min={name}=0.01" for name in expected), *flags, "-o", "json")
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        self.assert_values({check["name"]: check["value"] for check in json.loads(done.stdout)["checks"]}, expected)

    def test_a_limit_on_recall_is_refused_until_the_class_is_named(self):
        for rare, common in PAIRS:
            with self.subTest(rare):
                model = Classifier(rare, common)
                refused = self.ci(model, "--min", "recall=0.01")
                self.assertEqual(refused.returncode, 1)
                self.assert_mentions(refused.stdout, rare, common, "--positive")
                self.assert_measures(model, model.one_sided(rare), "--positive", rare)

    @pytest.mark.long
    def test_other_ways_to_name_the_class_and_metrics_that_need_none(self):
        for rare, common in PAIRS:
            with self.subTest(rare):
                model = Classifier(rare, common)
                self.assert_measures(model, model.symmetric())
                self.assert_measures(model, model.symmetric() | model.one_sided(common), "--positive", common)
                self.assert_measures(model, model.one_sided(rare), "--score", f"probabilities[{rare}]")
                mistyped = self.ci(model, "--min", "recall=0.01", "--positive", "other")
                self.assertNotEqual(mistyped.returncode, 0)
                self.assert_mentions(mistyped.stdout + mistyped.stderr, "--positive", "'other'")


@pytest.mark.long
class Cluster(Case):
    @classmethod
    def setUpClass(cls):
        cls.node = Node("--job-places", folder, "--record-interval", "1s")
        cls.addClassCleanup(cls.node.stop)

    def serve(self, name, model):
        self.node.serve(name, "v1", model.file)
        self.node.apply("Model", name, {"capture": {}, "passThrough": ["id"]})
        rows = model.rows[["id", "x"]].to_dict("records")
        eventually("the rows are served", lambda: self.node.post(f"/v1/models/{name}:predict", rows)[0] == 200)

    def quality(self, model, **settings):
        return {"labels": {"from": str(model.table), "column": "label", "by": "id"}, **settings}

    def report(self, name):
        report = json.loads(self.node.run("quality", name, "-o", "json"))
        values = {metric["name"]: metric.get("value") for metric in report["versions"][0]["metrics"]}
        return values, " ".join(report["notes"])

    def test_a_report_leaves_out_the_metrics_of_one_class_until_it_is_named(self):
        for rare, common in PAIRS:
            with self.subTest(rare):
                model = Classifier(rare, common)
                self.serve(rare, model)
                self.node.apply("Quality", rare, self.quality(model))
                values, notes = self.report(rare)
                self.assert_values(values, model.symmetric())
                self.assertEqual([name for name in model.one_sided(rare) if values.get(name) is not None], [])
                self.assertIn("`positive`", notes)

                missing = {"missing": common, "after": "1ms"}
                for settings in {"positive": rare}, {"score": f"probabilities[{rare}]"}, missing:
                    self.node.apply("Quality", rare, self.quality(model, **settings))
                    self.assert_values(self.report(rare)[0], model.symmetric() | model.one_sided(rare))

    def test_apply_refuses_a_threshold_an_alert_and_a_gate_until_the_class_is_named(self):
        for rare, common in PAIRS:
            model, name = Classifier(rare, common), f"{rare}-limits"
            self.serve(name, model)
            self.node.run("model", "push", name, model.file, "--label", "v2", "--max-batch", "8")
            self.node.apply("Quality", name, self.quality(model))
            gate = {"quality": {"metric": "recall", "notWorseThan": 0.05}}
            strategy = {"canary": {"steps": [{"weight": "50%", "pause": "1h"}, {"weight": "100%"}]}}
            documents = {
                "Quality": self.quality(model, threshold=0.3),
                "Alert": {"when": {"signal": "recall", "below": 0.5, "over": "1d", "only": name}},
                "Rollout": {"model": name, "to": "v2", "strategy": strategy, "gates": [gate]},
            }
            for kind, spec in documents.items():
                with self.subTest(rare, kind=kind), self.assertRaisesRegex(AssertionError, "not applied.*positive"):
                    self.node.apply(kind, name, spec)

            documents["Quality"]["positive"] = rare
            for kind, spec in documents.items():
                self.node.apply(kind, name, spec)
            recall = metrics.recall_score(model.rows.label == rare, model.scores >= 0.3)
            self.assert_values(self.report(name)[0], {"recall": recall})

    def test_status_names_the_setting_for_an_alert_that_was_stored_first(self):
        model = Classifier(*PAIRS[0])
        self.serve("stored", model)
        self.node.apply("Alert", "stored", {"when": {"signal": "recall", "below": 0.5, "over": "1d", "only": "stored"}})
        self.node.apply("Quality", "stored", self.quality(model))

        def is_reported():
            return re.search(r"stored.*\n.*set `quality.positive`", self.node.attempt("status").stdout)

        eventually("status names the setting", is_reported)
        self.node.apply("Quality", "stored", self.quality(model, positive=model.rare))
        eventually("the finding is gone", lambda: not is_reported())
