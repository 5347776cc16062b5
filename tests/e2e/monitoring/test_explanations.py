"""Explanations of Python models: what they explain, groups, large batches, and failures that keep the prediction."""

import json
import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from node import BINARY, FETCHED_RUNTIME, HANG_SECONDS, Node, eventually

PYTHON = {"STARLING_PYTHON": sys.executable, "STARLING_PYTHON_ENV": "PYTHONPATH"}
HEAD = "import numpy as np\n"
CLASSIFIER = """
sample = {"a": [0.5, 1.5], "b": [0.5, 2.5]}
def predict(rows):
    columns = np.column_stack([0.1 * rows["a"], -0.2 * rows["b"], 1 - 0.1 * rows["a"] + 0.2 * rows["b"]])
    return {"label": (rows["a"] > 1).astype(float), "probabilities": columns}
"""
# A postcode with another city is an error, and each call is counted.
RENT = """
LEVELS = {("1010", "Vienna"): 900.0, ("8010", "Graz"): 600.0}
WEIGHTS = {f"x{number}": weight for number, weight in enumerate([-500, 7, 6, 5, -4, -3, 2, 1])}
sample = {"zip": ["1010", "8010"], "city": ["Vienna", "Graz"], **{name: [0.5, 1.5] for name in WEIGHTS}}
def predict(rows):
    with open(CALLS, "a") as calls:
        print(len(rows["zip"]), file=calls)
    if ((rows["x0"] == 13) & (rows["x1"] == 0)).any():
        __import__("os")._exit(1)
    levels = np.array([LEVELS[place] for place in zip(rows["zip"], rows["city"])])
    return {"rent": levels + sum(weight * rows[name] for name, weight in WEIGHTS.items())}
"""
MANIFEST = """
apiVersion: starling/v1
kind: Model
metadata: { name: rent }
spec:
  versions: { v1: { artifact: model } }
  capture: {}
"""
FACTORS = """\
  explanations:
    { top: 3, direction: positive, output: rent, groups: { address: [zip, city] }, background: SELECT * FROM rent }
"""


class ExplanationsTest(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-explanations-")))
        self.enterContext(mock.patch.dict(os.environ, PYTHON))
        (self.folder / "model").mkdir()
        (self.folder / "background.csv").write_text("a,b\n" + "".join(f"{row % 2}.5,{row % 4}.5\n" for row in range(8)))
        (self.folder / "rows.csv").write_text("a,b\n3.0,1.0\n-1.0,3.0\n")

    def score(self, code, *flags):
        """The scored rows and the messages. The means of the background are 1 and 2."""
        (self.folder / "model/model.py").write_text(HEAD + code)
        command = [BINARY, "run", "model", "--from", "rows.csv", "--to", "scores.ndjson", "--factors", "2"]
        done = subprocess.run(
            [*command, "--background", "background.csv", *flags],
            cwd=self.folder,
            env={"ORT_DYLIB_PATH": str(FETCHED_RUNTIME), **os.environ},
            capture_output=True,
            text=True,
            timeout=HANG_SECONDS,
            check=False,
        )
        self.assertEqual(done.returncode, 0, done.stderr)
        return [json.loads(line) for line in (self.folder / "scores.ndjson").read_text().splitlines()], done.stderr

    def test_a_table_says_which_probability_each_row_explains(self):
        rows, _ = self.score(CLASSIFIER)
        self.assertEqual([row["factors_output"] for row in rows], ["probabilities[3]"] * 2)
        self.assertEqual((rows[0]["factors_scale"], rows[0]["factors_missing"]), ("answer", ""))
        total = sum(rows[0][name] for name in ("factors_base", "factor_1_value", "factor_2_value", "factors_others"))
        self.assertAlmostEqual(total, 0.9)

    def test_flags_choose_the_class_and_the_direction(self):
        rows, _ = self.score(CLASSIFIER, "--factors-class", "0", "--factors-direction", "negative")
        self.assertEqual([row["factors_output"] for row in rows], ["probabilities[1]"] * 2)
        self.assertEqual([row["factor_1"] for row in rows], ["", "a"])
        self.assertAlmostEqual(rows[0]["factors_others"], 0.2)
        self.assertAlmostEqual(rows[1]["factor_1_value"], -0.2)

    def test_rows_keep_their_predictions_if_they_cannot_be_explained(self):
        for result, reason in [
            ('np.sort(rows["a"])', "reorders or mixes the rows"),
            ('rows["a"] + rows["b"] - rows["b"].mean()', "reorders or mixes the rows"),
            ('rows["a"] if set(rows["b"]) <= {1, 3, 9} else 1 / 0', "ZeroDivisionError"),
        ]:
            with self.subTest(result):
                code = f'sample = {{"a": [0.5], "b": [9.0]}}\ndef predict(rows):\n    return {{"y": {result}}}\n'
                rows, messages = self.score(code)
                self.assertEqual([(row["y"], row["factor_1"]) for row in rows], [(3.0, ""), (-1.0, "")])
                self.assertIn(reason, rows[0]["factors_missing"])
                self.assertIn("predictions without an explanation: 2", messages)

    def test_integers_with_missing_values_are_explained(self):
        code = (
            "import pandas as pd\n"
            'sample = pd.DataFrame({"a": [1, 2], "b": [3, 4]})\n'
            "def predict(rows):\n"
            '    return {"y": rows.astype(float).fillna(10).sum(axis=1).to_numpy()}\n'
        )
        (self.folder / "background.csv").write_text("a,b\n1,2\n1,\n")
        (self.folder / "rows.csv").write_text("a,b\n,4\n")
        [row], _ = self.score(code)
        listed = [row[name] for name in ("factor_1", "factor_1_value", "factor_2", "factor_2_value")]
        self.assertEqual(listed, ["a", 9, "b", -2], row)

    def test_a_model_that_refuses_large_batches_is_explained_in_small_ones(self):
        code = CLASSIFIER.replace("    columns =", '    assert len(rows["a"]) <= 5\n    columns =')
        rows, _ = self.score(code, "--factors-output", "probabilities[2]")
        self.assertEqual((rows[0]["factor_1"], round(rows[0]["factor_1_value"], 9)), ("b", 0.2))

    def test_a_node_explains_a_group_as_one_feature_in_large_batches_and_in_one_direction(self):
        calls = self.folder / "calls"
        (self.folder / "model/model.py").write_text(f"{HEAD}CALLS = {str(calls)!r}{RENT}")
        node = Node("--record-interval", "1h")
        self.addCleanup(node.stop)

        def predict(rows, postcode, city, number, **parameters):
            columns = [("zip", "BYTES", postcode), ("city", "BYTES", city)]
            columns += [(f"x{index}", "FP64", number) for index in range(8)]
            inputs = [
                {"name": name, "datatype": datatype, "shape": [rows], "data": [value] * rows}
                for name, datatype, value in columns
            ]
            status, response = node.infer("rent", {"inputs": inputs, "parameters": parameters})
            self.assertEqual(status, 200, response)
            return response["parameters"]

        manifest = self.folder / "rent.yaml"
        manifest.write_text(MANIFEST)
        node.run("apply", "-f", manifest, "--wait")
        predict(20, "8010", "Graz", 0.0)
        manifest.write_text(MANIFEST + FACTORS)
        node.run("apply", "-f", manifest, "--wait")

        def explained():
            calls.write_text("")
            parameters = predict(1, "1010", "Vienna", 1.0, factors=True)
            return "starling_factors" in parameters and parameters

        parameters = eventually("the prediction is explained", explained)
        [row] = json.loads(parameters["starling_factors"])["rows"]
        listed = [(factor["input"], round(factor["value"], 6)) for factor in row["factors"]]
        self.assertEqual(listed, [("address", 300), ("x1", 7), ("x2", 6)])
        self.assertEqual((row["output"], row["direction"], round(row["others"], 6)), ("rent", "positive", -499))
        # The explanation tries 10,240 rows, and the model shares no batches between requests.
        self.assertLess(len(calls.read_text().split()), 200)
        later = json.loads(node.run("explain", parameters["starling_decision"], "--factors", "-o", "json"))
        self.assertEqual(
            [factor["input"] for factor in later["factors"]["rows"][0]["factors"]], ["address", "x1", "x2"]
        )

        # Only a mixture of this row with the background ends the process, and that happens for one request only.
        for _ in range(4):
            self.assertIn("starling_factors_missing", predict(1, "1010", "Vienna", 13.0, factors=True))
        self.assertIn(
            "explanations are off", predict(1, "1010", "Vienna", 1.0, factors=True)["starling_factors_missing"]
        )


if __name__ == "__main__":
    unittest.main()
