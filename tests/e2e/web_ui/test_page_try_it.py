"""The predictions of "Try it" in a real browser are those of the library, and of the code that the page prints."""

import ast
import hashlib
import json
import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import joblib
import looks
import numpy as np
import onnx_file
import pandas as pd
import pytest
import warm_python
from PIL import Image
from playwright.sync_api import expect
from sklearn.compose import make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder
from sum_model import sum_of

from node import MODELS, Node

ROW = {"tenure": 3, "charges": 80.5, "plan": "basic"}
PHOTOS = """
import hashlib
sample = {"image": [b"\\x89PNG"]}
def predict(rows):
    return {"digest": [hashlib.sha256(file).hexdigest()[:16] for file in rows["image"]]}
"""
FLAGS = """
import pandas
sample = pandas.DataFrame({"rain": pandas.array([True], "boolean")})
def predict(rows):
    return {"seen": ["missing" if pandas.isna(value) else str(bool(value)) for value in rows["rain"]]}
"""


def setUpModule():
    global browser, folder, node, pipelines
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-try-it-")))
    browser = unittest.enterModuleContext(looks.chromium())
    expect.set_options(timeout=20_000)
    unittest.enterModuleContext(warm_python.as_default("pandas", "sklearn.linear_model"))
    with mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"):
        node = Node()
    unittest.addModuleCleanup(node.stop)

    random = np.random.default_rng(1)
    rows = pd.DataFrame({"tenure": random.integers(1, 70, 300), "charges": random.normal(70, 20, 300)})
    rows["plan"] = random.choice(["basic", "pro", "pro"], 300).astype(object)
    labels = np.where(random.random(300) < 0.2 + 0.5 * (rows.plan == "pro") - rows.tenure / 400, "leaves", "stays")
    rows.to_parquet(folder / "sample.parquet")
    pipelines = {}
    for label, strength in (("v2", 0.02), ("v1", 1)):
        words = make_pipeline(SimpleImputer(strategy="most_frequent"), OneHotEncoder(handle_unknown="ignore"))
        columns = make_column_transformer((SimpleImputer(), ["tenure", "charges"]), (words, ["plan"]))
        pipelines[label] = make_pipeline(columns, LogisticRegression(C=strength, max_iter=500)).fit(rows, labels)
    for label in ("v1", "v2"):
        joblib.dump(pipelines[label], folder / f"{label}.joblib")
        node.serve("churn", label, folder / f"{label}.joblib", "--sample", folder / "sample.parquet")
    node.run("route", "set", "churn", "v1=100")


def serve_python(name, code):
    (folder / name).mkdir()
    (folder / name / "model.py").write_text(code)
    node.serve(name, "v1", folder / name)


class TryIt(unittest.TestCase):
    def send(self, model, version, values, **options):
        page = browser.new_page(**options)
        self.addCleanup(page.close)
        page.goto(f"http://{node.rest}/ui/models/{model}")
        for name, value in values.items():
            field = page.locator(f"[name='input.{name}']")
            if isinstance(value, Path):
                field.set_input_files(value)
            elif field.evaluate("it => it.nodeName") == "SELECT":
                field.select_option(label=value)
            else:
                field.fill(str(value))
        page.locator("#try [name=version]").select_option(label=version)
        page.get_by_role("button", name="Send request").click()
        expect(page.get_by_role("heading", name="Try it", level=1)).to_be_visible()
        return page

    def results(self, page):
        return looks.table(page.locator(".predictions"))

    def run_code(self, page, index=0):
        """The outputs that the Shell and the Python snippet of a result get, which must be the same."""
        code = looks.snippets(page.locator("details").nth(index))
        from_shell = json.loads(looks.run_snippet(code["Shell"], True, folder))
        self.assertEqual(ast.literal_eval(looks.run_snippet(code["Python"], False, folder)), from_shell)
        return from_shell

    def assert_probabilities(self, result, expected):
        lines = [line.split() for line in result["probabilities"].splitlines()]
        self.assertEqual([name for name, _ in lines], ["leaves", "stays"])
        np.testing.assert_allclose([float(value) for _, value in lines], expected, atol=2e-6)
        self.assertLessEqual(max(len(value) for _, value in lines), len("0.123456"))

    def expected(self, label, **changes):
        return pipelines[label].predict_proba(pd.DataFrame([ROW | changes]).astype({"plan": object}))[0]

    def test_each_version_has_code_that_gives_its_prediction(self):
        page = self.send("churn", "each version", ROW)
        results = self.results(page)
        self.assertEqual([result["Version"] for result in results], ["v2", "v1"])
        for index, result in enumerate(results):
            self.assert_probabilities(result, self.expected(result["Version"]))
            self.assert_probabilities(result, self.run_code(page, index)["probabilities"])
        self.assertEqual(len({result["ID"] for result in results}), 2, "the visible parts of ids differ")
        self.assertEqual([line.bounding_box()["height"] < 30 for line in page.locator("td li").all()], [True] * 6)
        looks.screenshot(page, "try-it")

    @pytest.mark.long
    def test_an_empty_field_is_a_missing_value_also_without_javascript(self):
        cases = [("plan", "", np.nan), ("plan", '""', ""), ("charges", "", np.nan), ("tenure", "null", np.nan)]
        for name, typed, value in cases:
            with self.subTest(name=name, typed=typed):
                page = self.send("churn", "v2", ROW | {name: typed}, java_script_enabled=False)
                self.assert_probabilities(self.results(page)[0], self.expected("v2", **{name: value}))
                self.assert_probabilities(self.results(page)[0], self.run_code(page)["probabilities"])

    def test_a_number_with_a_separator_gets_an_error_at_its_field(self):
        page = self.send("churn", "v1", ROW | {"charges": "52,000"})
        expect(page.locator("label:has([aria-invalid])")).to_have_text(
            "charges (number)must be one number, such as 52000 or 0.5"
        )
        expect(page.locator("[aria-invalid]")).to_have_value("52,000")
        expect(page.locator(".predictions")).to_have_count(0)
        looks.screenshot(page, "try-it-error")

    @pytest.mark.long
    def test_the_python_client_gets_the_prediction_of_the_page(self):
        page = self.send("churn", "v2", ROW | {"plan": ""})
        output = looks.run_snippet(looks.snippets(page)["Python client"], False)
        self.assertIn(f"{self.expected('v2', plan=np.nan)[0]:.6f}"[:6], output)

    @pytest.mark.long
    def test_an_optional_field_is_left_out_and_a_boolean_can_be_missing(self):
        node.serve("sums", "v1", sum_of("a", b=40.5))
        page = self.send("sums", "v1", {"a": ".5", "b": ""})
        self.assertEqual((self.results(page)[0]["score"], self.run_code(page)["score"]), ("41", 41))
        self.assertEqual(self.results(self.send("sums", "v1", {"a": "-inf"}))[0]["score"], "-Infinity")

        serve_python("flags", FLAGS)
        for choice, seen in [("no", "False"), ("missing", "missing")]:
            page = self.send("flags", "v1", {"rain": choice})
            self.assertEqual((self.results(page)[0]["seen"], self.run_code(page)["seen"]), (seen, seen))

    @pytest.mark.long
    def test_a_matrix_is_json_and_a_long_one_is_saved_as_a_file(self):
        node.serve("matrix", "v1", onnx_file.identity([("x", "y", "FP32", [-1, 2])]))
        page = self.send("matrix", "v1", {"x": "[[1.5, 2], [3, 4]]"})
        self.assertEqual(self.results(page)[0]["y"].splitlines(), ["1.5, 2", "3, 4"])
        self.assertEqual([row["y"] for row in self.run_code(page)], [[1.5, 2], [3, 4]])

        rows = [[number, 0.25] for number in range(500)]
        page = self.send("matrix", "v1", {"x": rows})
        expect(page.locator(".predictions")).to_contain_text("20 of 1000 values")
        (folder / "request.json").write_text(looks.snippets(page)["request.json"])
        self.assertEqual([row["y"] for row in self.run_code(page)], rows)
        looks.screenshot(page, "try-it-matrix")

        page = self.send("matrix", "v1", {"x": "[1, 2, 3]"})
        expect(page.locator("label:has([aria-invalid]) .wrong")).to_contain_text("2")

    @pytest.mark.long
    def test_an_image_is_sent_as_its_code_sends_it(self):
        serve_python("photos", PHOTOS)
        Image.new("RGB", (16, 12), "teal").save(folder / "FILE", "PNG")
        for values, contents in [({"image": folder / "FILE"}, (folder / "FILE").read_bytes()), ({}, b"\x89PNG")]:
            page = self.send("photos", "v1", values)
            digest = hashlib.sha256(contents).hexdigest()[:16]
            self.assertEqual((self.results(page)[0]["digest"], self.run_code(page)["digest"]), (digest, digest))

    @pytest.mark.long
    def test_a_failure_names_the_version_that_the_traffic_split_chose(self):
        node.serve("digits", "v1", MODELS / "digits-v1.onnx")
        node.serve("digits", "v3", MODELS / "digits-broken.onnx")
        [result] = self.results(self.send("digits", "by the traffic split", {"pixels": [16] * 64}))
        self.assertEqual((result["Version"], result["Error"].split()[0]), ("v3", "failed"))
        looks.screenshot(self.send("digits", "each version", {"pixels": [16] * 64}), "try-it-failure")


if __name__ == "__main__":
    unittest.main()
