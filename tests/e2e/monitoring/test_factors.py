"""Which inputs moved an answer: told beside it, later from the record, and for the rows of a table."""

import csv
import io
import json
import tempfile
import unittest

import looks
import onnx_file
from node import ROOT, Node, eventually

TESTDATA = ROOT / "tests/models/testdata"
# Numbers of the Python package shap for the trees of gb.onnx.
CASE = next(case for case in json.loads((TESTDATA / "factors/factors.json").read_text())["cases"] if case["name"] == "gb-trees")
BACKGROUND = "explanations: { top: 6, background: SELECT * FROM credit }"


class Factors(unittest.TestCase):
    def start(self, *flags):
        node = Node("--record-interval", "1h", *flags)
        self.addCleanup(node.stop)
        return node

    def apply(self, node, artefact, *fields):
        """Declares the model `credit` with these fields."""
        lines = [f"  versions: {{ v1: {{ artifact: {TESTDATA / artefact} }} }}", *(f"  {field}" for field in fields)]
        with tempfile.NamedTemporaryFile("w", suffix=".yaml") as manifest:
            manifest.write("apiVersion: starling/v1\nkind: Model\nmetadata: { name: credit }\nspec:\n" + "\n".join(lines))
            manifest.flush()
            node.run("apply", "-f", manifest.name, "--wait")

    def ask(self, node, inputs, **parameters):
        """The parameters of the answer."""
        status, answer = node.infer("credit", {"parameters": parameters, "inputs": inputs})
        self.assertEqual(status, 200, answer)
        return answer["parameters"]

    def row(self, *rows):
        return [{"name": "X", "datatype": "FP32", "shape": [len(rows), 6], "data": [value for row in rows for value in row]}]

    def explained(self, node, inputs, **parameters):
        """What is told beside an answer, once the background is there."""
        eventually("the background is frozen", lambda: "ready" in node.run("get", "factors"))
        answer = eventually(
            "the node has it", lambda: (told := self.ask(node, inputs, **parameters)).get("starling_factors") and told
        )
        return answer["starling_decision"], json.loads(answer["starling_factors"])

    def test_factors_are_those_of_shap_at_once_and_later(self):
        node = self.start()
        self.apply(node, "factors/gb.onnx", "capture: {}")
        told = self.ask(node, self.row(*CASE["background"][1:]), factors=4)
        self.assertIn("declares no factors", told["starling_factors_missing"])
        self.ask(node, self.row(CASE["background"][0]), customer="c-17")
        self.apply(node, "factors/gb.onnx", "capture: {}", BACKGROUND)

        for row, expected in zip(CASE["rows"], CASE["factors"]):
            decision, told = self.explained(node, self.row(row), factors=True)
            [of_row] = told["rows"]
            found = {factor["input"]: factor["value"] for factor in of_row["factors"]}
            for place, value in enumerate(expected, 1):
                self.assertAlmostEqual(found.get(f"X[{place}]", 0), value, delta=1e-5)
            self.assertAlmostEqual(of_row["base"], CASE["base"], delta=1e-5)
            self.assertEqual((of_row["output"], of_row["scale"]), ("probabilities[2]", "logOdds"))
            later = json.loads(node.run("explain", decision, "--factors", "-o", "json"))
            self.assertEqual((later["model"], later["version"], later["factors"]), ("credit", "v1", told))
        _, told = self.explained(node, self.row(CASE["rows"][0]), factors=2)
        self.assertEqual([factor["input"] for factor in told["rows"][0]["factors"]], ["X[4]", "X[2]"])
        status, refused = node.infer("credit", {"parameters": {"factors": "some"}, "inputs": self.row(CASE["rows"][0])})
        self.assertEqual((status, refused["error"]), (400, "parameter 'factors' must be an integer, 0 or more, or true"))

        [mean] = json.loads(node.run("factors", "credit", "-o", "json"))["versions"]
        self.assertEqual((mean["label"], mean["background"]), ("v1", told["background"]))
        self.assertEqual(mean["means"][0]["value"], max(factor["value"] for factor in mean["means"]))

        table = io.StringIO()
        csv.writer(table).writerows([["a", "b", "c", "d", "e", "f"], *CASE["rows"]])
        with tempfile.NamedTemporaryFile("w", suffix=".csv") as file:
            file.write(table.getvalue())
            file.flush()
            scored = list(csv.DictReader(io.StringIO(node.run("run", "credit", "--from", file.name, "--to", "-", "--map", "a,b,c,d,e,f=X", "--factors", "2"))))
        self.assertEqual([row["factor_1"] for row in scored], ["X[4]", "X[4]", "X[4]", "X[4]"])
        self.assertAlmostEqual(float(scored[0]["factor_2_value"]), CASE["factors"][0][1], delta=1e-5)

        # A person who is forgotten leaves the background too.
        folder = node.data / "record/_backgrounds"
        [before] = folder.iterdir()
        self.assertEqual(before.name, told["background"])
        self.assertIn(b"c-17", before.read_bytes())
        node.run("forget", "credit", "--where", "parameters.customer = 'c-17'")
        eventually("the old background is gone", lambda: not before.exists())
        _, now = self.explained(node, self.row(CASE["rows"][0]), factors=2)
        [after] = folder.iterdir()
        self.assertEqual(after.name, now["background"])
        self.assertNotIn(b"c-17", after.read_bytes())

    def test_an_input_that_is_not_recorded_has_no_factor(self):
        node = self.start()
        self.apply(node, "trees_by_name.onnx", "capture: { drop: [Age] }")

        def person(age, visits):
            return [
                {"name": "age", "datatype": "FP32", "shape": [len(age), 1], "data": age},
                {"name": "visits", "datatype": "INT64", "shape": [len(visits), 1], "data": visits},
            ]

        self.ask(node, person([30] * 20, list(range(20))))
        self.apply(node, "trees_by_name.onnx", "capture: { drop: [Age] }", BACKGROUND)
        decision, told = self.explained(node, person([50], [3]), factors=True)
        self.assertEqual(told["without"], ["age"])
        self.assertEqual({factor["input"] for factor in told["rows"][0]["factors"]} - {"visits"}, set())
        with self.assertRaisesRegex(AssertionError, "needs the input 'age', and `capture` keeps it out of the inference log"):
            node.run("explain", decision, "--factors")

    def test_factors_of_large_numbers_fit_the_page(self):
        node = self.start()
        price = lambda *rows: [{"name": "x", "datatype": "FP32", "shape": [len(rows), 1], "data": rows}]
        with tempfile.NamedTemporaryFile(suffix=".onnx") as model:
            model.write(onnx_file.identity([("x", "y", "FP32", [-1, 1])]))
            model.flush()
            self.apply(node, model.name, "capture: {}")
            self.ask(node, price(*[0] * 20))
            self.apply(node, model.name, "capture: {}", BACKGROUND)
        decision, _ = self.explained(node, price(250_000), factors=True)
        self.assertIn("+250000.0000", node.run("explain", decision, "--factors"))
        with looks.chromium() as browser:
            page = browser.new_page()
            self.assertEqual(looks.faults(page, [f"http://{node.rest}/ui/decisions/{decision}?record=yes"]), [])
            self.assertIn("+250000.0000", page.inner_text("main"))

    def test_the_node_that_answers_explains(self):
        first = self.start()
        second = self.start("--join", first.peer)
        self.apply(first, "factors/gb.onnx", "capture: {}", "placement: { replicas: 1 }")
        self.ask(first, self.row(*CASE["background"]))
        self.apply(first, "factors/gb.onnx", "capture: {}", "placement: { replicas: 1 }", BACKGROUND)
        answers = [self.explained(node, self.row(CASE["rows"][0]), factors=True)[1] for node in (first, second)]
        self.assertEqual(answers[0], answers[1])


if __name__ == "__main__":
    unittest.main()
