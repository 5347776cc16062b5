"""A pickled pipeline and rows with gaps, in a stream and in the comparison of two versions."""

import contextlib
import json
import os
import tempfile
import unittest
import unittest.mock
from pathlib import Path

import joblib
import numpy
import pandas
import pytest
from sklearn.compose import make_column_transformer
from sklearn.ensemble import RandomForestClassifier
from sklearn.impute import SimpleImputer
from sklearn.metrics import roc_auc_score
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder
from stores import Kafka

from node import Node, eventually

pytestmark = pytest.mark.long

ROWS = 600
FEATURES = ["income", "visits", "größe", "plan"]


def setUpModule():
    global folder, kafka, node, rows, expected
    temporary = tempfile.TemporaryDirectory(prefix="starling-gaps-")
    unittest.addModuleCleanup(temporary.cleanup)
    folder, kafka = Path(temporary.name), Kafka()
    unittest.addModuleCleanup(kafka.stop)
    with unittest.mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"):
        node = Node("--job-places", f"kafka://{kafka.address}", "--job-places", folder)
    unittest.addModuleCleanup(node.stop)

    random = numpy.random.default_rng(1)
    rows = pandas.DataFrame({name: random.normal(size=ROWS) for name in FEATURES[:3]})
    rows["plan"] = random.choice(["free", "team", "gold"], ROWS).astype(object)
    rows = rows.mask(random.random(rows.shape) < 0.2)
    rows["churned"] = (rows["plan"].isna() ^ (rows["income"] + random.normal(size=ROWS) > 1)).astype(int)
    rows["id"], expected = range(ROWS), {}
    for label, depth in (("v1", 2), ("v2", 5)):
        plans = make_pipeline(SimpleImputer(strategy="constant", fill_value="unknown"), OneHotEncoder())
        columns = make_column_transformer((SimpleImputer(), FEATURES[:3]), (plans, ["plan"]))
        pipeline = make_pipeline(columns, RandomForestClassifier(10, max_depth=depth, random_state=1))
        expected[label] = pipeline.fit(rows[FEATURES], rows["churned"]).predict_proba(rows[FEATURES])[:, 1]
        joblib.dump(pipeline, folder / f"{label}.joblib")

    rows[["id", "churned"]].to_csv(folder / "labels.csv", index=False)
    spec = {
        "versions": {label: {"artifact": f"{label}.joblib"} for label in expected},
        "route": {"v1": 50, "v2": 50},
        "capture": {},
        "passThrough": ["id"],
        "quality": {"labels": {"from": str(folder / "labels.csv"), "column": "churned", "by": "id"}},
    }
    manifest = {"apiVersion": "starling/v1", "kind": "Model", "metadata": {"name": "churn"}, "spec": spec}
    (folder / "model.json").write_text(json.dumps(manifest))
    node.run("apply", "-f", folder / "model.json", "--wait")


def messages():
    """Gaps are null, or NaN as Python writes it. Some messages have another order, or a number as a string."""
    for row in rows[["id", *FEATURES]].to_dict("records"):
        number = row["id"]
        if number % 2:
            row = {name: None if pandas.isna(value) else value for name, value in row.items()}
        if number % 7 == 0:
            row = dict(reversed(row.items()))
        if number % 50 == 0 and not pandas.isna(row["visits"]):
            row["visits"] = repr(row["visits"])
        yield f"customer-{number}", json.dumps(row), {}


def logged_rows():
    # The query fails until the first row is logged.
    with contextlib.suppress(AssertionError):
        return json.loads(node.run("query", "SELECT count(*) AS n FROM churn", "-o", "json"))[0]["n"]


class PipelineWithGaps(unittest.TestCase):
    def test_the_example_request_keeps_a_missing_category(self):
        first = rows.index[rows["plan"].isna()][0]
        rows[FEATURES].loc[first:].to_csv(folder / "sample.csv", index=False)
        for engine in "native", "python":
            node.run(
                "model", "push", engine, folder / "v2.joblib", "--sample", folder / "sample.csv", "--engine", engine
            )
            status, answer = node.infer(engine, json.loads(node.run("describe", "model", engine, "--example")))
            self.assertEqual(status, 200, answer)
            (found,) = (output["data"] for output in answer["outputs"] if output["name"] == "probabilities")
            self.assertAlmostEqual(found[1], expected["v2"][first])

    def test_a_stream_scores_as_the_pipeline_does_and_all_its_rows_can_be_compared(self):
        topic, scores = kafka.topic("customers"), kafka.topic("scores")
        kafka.write("customers", messages())
        node.run("run", "churn", "--from", topic, "--to", scores, "--keep", "id", "--on-cluster", "--name", "churn")
        read = kafka.read("scores", ROWS)
        self.assertEqual([json.loads(message.value())["id"] for message in read], list(range(ROWS)))
        headers = [dict(message.headers()) for message in read]
        self.assertEqual({it["starling-version"] for it in headers}, {b"v1", b"v2"})
        self.assertEqual(len({it["starling-decision"] for it in headers}), ROWS)
        found = [json.loads(message.value())["probabilities_1"] for message in read]
        own = [expected[it["starling-version"].decode()][row] for row, it in enumerate(headers)]
        numpy.testing.assert_allclose(found, own, rtol=0, atol=1e-12)

        eventually("all rows are logged", lambda: logged_rows() == ROWS)
        comparison = json.loads(node.run("quality", "churn", "v1", "v2", "-o", "json"))["comparison"]
        self.assertEqual(comparison["rows"], ROWS)
        auc = next(metric for metric in comparison["metrics"] if metric["name"] == "auc")
        for side, label in (("baseline", "v1"), ("candidate", "v2")):
            self.assertAlmostEqual(auc[side]["value"], roc_auc_score(rows["churned"], expected[label]), delta=1e-4)


if __name__ == "__main__":
    unittest.main()
