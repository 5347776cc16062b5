"""Explanations of Python models, and the record of a prediction in `starling explain` and on its page."""

import html
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
import unittest
from datetime import datetime, timedelta
from hashlib import sha256
from pathlib import Path
from unittest import mock

import looks
import onnx.parser
import pytest
from sum_model import sum_of

from node import BINARY, FETCHED_RUNTIME, HANG_SECONDS, ROOT, Node, eventually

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
GUIDE = ROOT / "docs/guides/monitor/explanations.md"
SUM = sum_of("amount", "age")
# Loads, but fails for an amount above 1.
BROKEN = """<ir_version: 8, opset_import: ["": 17]> g (float[rows] amount, float[rows] age) => (float[rows] score) {
    table = Constant<value = float[2] {0, 0}>()
    index = Cast<to = 7>(amount)
    found = Gather(table, index)
    score = Add(found, age)
}"""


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


class RecordTest(unittest.TestCase):
    def setUp(self):
        self.lake = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-record-")))
        self.node = self.start()
        self.node.serve("fraud", "v1", SUM, "--note", "data=s3://lake/train")
        self.declare()

    def start(self, *flags):
        node = Node("--job-places", self.lake, *flags)
        self.addCleanup(node.stop)
        return node

    def declare(self, **spec):
        self.node.apply("Model", "fraud", {"capture": {}, "passThrough": ["payment_id"], **spec})

    def predict(self, body, node=None, path="/v1/models/fraud:predict"):
        status, headers, text = (node or self.node).post(path, body)
        self.assertEqual(status, 200, text)
        return headers["x-starling-decision"]

    def pay(self, payment_id, amount=30, node=None):
        return self.predict({"amount": amount, "age": 12, "payment_id": payment_id}, node)

    def record(self, *arguments, node=None):
        return json.loads((node or self.node).run("explain", *arguments, "-o", "json"))

    def page(self, decision, node=None):
        """The text of the prediction's page."""
        status, _, body = (node or self.node).ask(
            "GET", f"/ui/decisions/{decision}", None, {"sec-fetch-site": "same-origin"}
        )
        self.assertEqual(status, 200, body)
        text = re.sub(r"</(t[hd]|p|h\d)>", " ", body.decode().partition("<main")[2])
        return " ".join(html.unescape(re.sub(r"<[^>]*>", "", text)).split())

    def assert_has(self, text, *parts):
        self.assertEqual([part for part in parts if part not in text], [], text)

    def test_the_command_of_the_guide_finds_a_prediction_by_a_hashed_key(self):
        self.declare(capture={"hash": ["payment_id"]})
        decision = self.pay("p-17")
        self.pay("p-18", amount=5)
        self.node.run("feedback", decision, "--value", "1")
        [command] = re.findall(r"^\$ starling (explain --model .*)$", GUIDE.read_text(), re.MULTILINE)
        text = self.node.run(*shlex.split(command))
        self.assertRegex(text, rf"^prediction {decision}, row 0, at [-\d]+T[:\d]+Z for \S+\n")
        self.assert_has(text, "amount 30", "age 12", "\noutputs  score 42\n", "\nlabel    1\n", "data s3://lake/train")
        self.assert_has(text, f"version  v1, sha256 {sha256(SUM).hexdigest()[:12]}, pushed by ", "routing  model fraud")
        self.assertNotIn("p-17", text)

        done = self.node.attempt("explain", "--model", "fraud", "--where", "kept.payment_id = 'p-19'")
        self.assertEqual((done.returncode, done.stdout), (1, ""), done.stderr)
        self.assert_has(done.stderr, "sampling", "retention", "erasure")

    @pytest.mark.long
    def test_hidden_and_forgotten_values_are_in_no_record_and_no_log(self):
        self.declare(capture={"hash": ["payment_id"], "drop": ["age"]})
        decision = self.pay("ann-1815")
        where = ["--model", "fraud", "--where"]
        [row] = self.record(*where, "kept.payment_id = 'ann-1815'")["predictions"]
        self.assertEqual((row["decision"], row["inputs"]), (decision, {"amount": 30}))
        for condition, code, message in [
            ("inputs.age = 12", 1, "no logged row has the column inputs.age"),
            ("kept.payment_id LIKE 'ann-1815%'", 5, "has hashed values"),
            ("kept.payment_id = 'ann-1815' 'ann-1815'", 5, "the condition is not understood"),
            ("time > 'ann-1815'", 5, "ann-1815"),
        ]:
            done = self.node.attempt("explain", *where, condition)
            self.assertEqual((done.returncode, message in done.stderr), (code, True), done.stderr)
        self.assertNotIn("ann-1815", self.node.whole_log() + self.node.run("events"))
        self.assertEqual(self.node.attempt("explain", "--model", "absent", "--where", "true").returncode, 4)

        self.node.run("forget", "fraud", "--where", "kept.payment_id = 'ann-1815'")
        self.assertEqual(self.node.attempt("explain", *where, "kept.payment_id = 'ann-1815'").returncode, 1)
        done = self.node.attempt("explain", decision)
        self.assertTrue(done.stdout.startswith("model fraud: version v1 at revision"), done)
        self.assertRegex(done.stderr, r"\Anote: .*sampling.*retention.*erasure.*\n\Z")
        self.assert_has(self.page(decision), "sampling", "retention", "erasure")

    @pytest.mark.long
    def test_each_row_of_a_request_has_its_label_and_its_factors(self):
        self.predict([{"amount": row, "age": row % 3} for row in range(30)])
        self.declare(explanations={"background": "SELECT * FROM fraud"})
        eventually("the background is ready", lambda: "ready" in self.node.run("get", "explanations"))
        decision = self.predict([{"amount": 100 + row, "age": 1, "payment_id": "a\n\x1b<b>"} for row in range(50)])
        self.node.run("feedback", decision, "--row", "33", "--label", "stolen")
        factors = self.record(decision, "--factors")["factors"]["rows"]

        record = self.record(decision)
        self.assertEqual((record["model"], record["version"], record["matches"]), ("fraud", "v1", 50))
        self.assertEqual([row["row"] for row in record["predictions"]], list(range(20)))
        self.assertEqual([row["factors"]["rows"][0] for row in record["predictions"]], factors[:20])
        [row] = self.record(decision, "--row", "33")["predictions"]
        self.assertEqual((row["inputs"]["amount"], row["label"]), (133, "stolen"))
        self.assertEqual(row["factors"]["rows"], [factors[33]])
        found = self.record("--model", "fraud", "--where", "inputs.amount IN (7, 140, 142)")["predictions"]
        self.assertEqual([row["inputs"]["amount"] for row in found], [140, 142, 7])
        self.assertEqual(found[1]["factors"]["rows"], [factors[42]])

        text = self.node.run("explain", decision)
        self.assert_has(text, "49 more rows match", r"a\n\u{1b}<b>", f"amount {factors[0]['factors'][0]['value']:+.4f}")
        self.node.run("feedback", decision, "--row", "0", "--label", "genuine")
        with looks.chromium() as browser:
            page = browser.new_page()
            self.assertEqual(looks.faults(page, [f"http://{self.node.rest}/ui/decisions/{decision}"]), [])
            self.assert_has(page.inner_text("main"), "Label: genuine", "s3://lake/train", "SHAP values", "20 of 50")
            page.get_by_role("link", name="Query all rows").click()
            self.assertIn(decision, page.input_value("#sql"))

    @pytest.mark.long
    def test_a_retried_request_names_the_version_that_answered(self):
        self.node.serve("fraud", "v3", onnx.parser.parse_model(BROKEN).SerializeToString())
        self.node.run("route", "set", "fraud", "v1=100")
        canary = {"canary": {"steps": [{"weight": "100%", "pause": "untilApproved"}]}}
        self.node.apply("Rollout", "r", {"model": "fraud", "to": "v3", "strategy": canary, "retryOnStable": True})
        eventually(
            "v3 gets requests", lambda: "version v3" in self.node.run("explain", "--model", "fraud", "--key", "a")
        )
        retried = self.pay("p-1")
        pinned = self.predict({"amount": 3, "age": 4}, path="/v1/models/fraud/versions/v1:predict")
        self.assertIn("Served by v1, after v3 failed", self.page(retried))

        self.node.end()
        self.node.start_again()
        record = self.record(retried)
        self.assertEqual((record["version"], record["predictions"][0]["version"]), ("v3", "v1"))
        self.assertIn("Served by v1, after v3 failed", self.page(retried))
        [row] = self.record(pinned)["predictions"]
        self.assert_has(self.page(pinned), "Served by v1 Outcome OK", row["time"][11:19], f"Caller {row['principal']}")

    @pytest.mark.long
    def test_another_node_has_the_record_and_names_a_node_that_is_down(self):
        second = self.start("--join", self.node.peer)
        decision = self.pay("p-1")
        self.assertEqual(self.record(decision, node=second), self.record(decision))
        self.assertEqual(self.record(decision, node=second)["matches"], 1)

        third = self.start("--join", self.node.peer, "--record-interval", "1h")
        lost = self.pay("p-2", node=third)
        note = f"node {third.node_id()} is unavailable"
        third.kill()
        eventually("the page names the node", lambda: note in self.page(lost, second))
        self.assertIn(note, second.attempt("explain", lost).stderr)

    @pytest.mark.long
    def test_a_backfill_has_its_job_its_run_and_its_version(self):
        (self.lake / "2025-03-01.csv").write_text("amount,age\n4711.5,1\n")
        job = {"model": "fraud", "from": self.lake / "{date}.csv", "to": f"{self.lake}/out/{{date}}/", "capture": True}
        self.node.apply("Job", "nightly", job | {"schedule": "0 3 1 1 *", "eventTime": "scheduled", "write": "replace"})
        self.node.run("job", "run", "nightly", "--for", "2025-03-01", "--run-id", "march", "--wait")
        search = ["explain", "--model", "fraud", "--where", "inputs.amount > 4000"]
        eventually("the row is logged", lambda: self.node.attempt(*search).returncode == 0)
        [row] = self.record(*search[1:])["predictions"]
        self.assertEqual((row["time"][:10], row["sha256"]), ("2025-03-01", sha256(SUM).hexdigest()))
        run = row["parameters"]["run"]
        text = self.node.run("explain", row["decision"])
        self.assert_has(text, "amount 4711.5", "job nightly", f"run {run}", "version  v1, sha256", "a batch job")
        self.assert_has(self.page(row["decision"]), "4711.5", "4712.5", "Served by v1", "Job nightly", f"Run {run}")

        self.node.run("delete", "job", "nightly")
        self.node.run("model", "delete", "fraud")
        self.assert_has(self.node.run("explain", row["decision"]), "amount 4711.5", "was deleted", "a deleted job")

    @pytest.mark.long
    def test_a_later_version_with_the_same_label_is_not_credited(self):
        decision = self.pay("p-1")
        self.node.serve("fraud", "v2", sum_of("age", "amount"))
        self.node.run("model", "delete", "fraud", "--version", "v1")
        [row] = self.record(decision)["predictions"]
        self.assertEqual((row["outputs"], row["sha256"]), ({"score": 42}, None))
        self.assertIn("v1 of model 'fraud', which made the prediction, was deleted", row["notes"]["version"])

        # Clocks may differ by five seconds.
        logged = datetime.fromisoformat(row["time"])
        eventually("the row is old enough", lambda: datetime.now(logged.tzinfo) > logged + timedelta(seconds=6))
        self.node.serve("fraud", "v1", sum_of("amount", "age", bonus=1))
        [row] = self.record(decision)["predictions"]
        self.assertEqual((row["sha256"], row["provenance"]), (None, None))
        self.assertIn("the present v1 was pushed later", row["notes"]["version"])
        self.assertIn("the present v1 was pushed later", self.node.attempt("explain", decision, "--factors").stderr)

    @pytest.mark.long
    def test_the_label_comes_from_a_table_or_its_absence_has_a_reason(self):
        table = self.lake / "labels.csv"
        table.write_text("payment_id,stolen\np-1,1\np-3,1\np-3,0\n")
        quality = {"labels": {"from": table, "column": "stolen", "by": "payment_id"}, "missing": 0}
        self.declare(quality=quality | {"after": "60d"})
        labeled, conflicting, unlabeled = self.pay("p-1"), self.pay("p-3"), self.pay("p-2")
        [row] = self.record(labeled)["predictions"]
        final = datetime.fromisoformat(row["time"]) + timedelta(days=60)
        self.assertEqual(row["label"], None)
        self.assertIn(f"the label is final at {final:%Y-%m-%dT%H:%M:%SZ}", row["notes"]["label"])

        self.declare(quality=quality | {"after": "1s"})
        eventually(
            "it is final", lambda: "label    0 (no label arrived within 1s)\n" in self.node.run("explain", unlabeled)
        )
        self.assertIn("\nlabel    1\n", self.node.run("explain", labeled))
        self.assertRegex(self.node.run("explain", conflicting), "label    unknown .*duplicate keys")
        table.unlink()
        text = self.node.run("explain", labeled)
        self.assert_has(text, "the labels cannot be read", "labels.csv", "score 42", "routing ")


if __name__ == "__main__":
    unittest.main()
