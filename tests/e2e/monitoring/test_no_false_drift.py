"""No table drifts from itself by any way in, and no sentence of it is in a reference or an event."""

import json
import os
import random
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import joblib
import pandas as pd
import pytest
from sampling import ALL_CASES
from sklearn.compose import make_column_transformer
from sklearn.linear_model import LinearRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder

from node import Node, eventually

pytestmark = pytest.mark.all_cases

ROWS = 400
WORDS = [
    ["why", "was", "my", "card", "declined", "at", "the", "clinic", "can", "I", "pause", "loan", "refund", "rent"],
    ["почему", "моя", "карта", "отклонена", "в", "клинике", "можно", "ли", "вернуть", "аренду"],
    ["なぜ", "カード", "が", "拒否", "された", "の", "です", "か", "返金", "して", "ください"],
]
CATEGORIES = ["attached", "Two year", " padded ", "größe", "007"]
ANY_TEXT = """
sample = {"garage": ["a"], "question": ["a question"], "area": [1.5]}
independent_rows = True
def predict(inputs):
    return {"score": inputs["area"]}
"""


def setUpModule():
    global node, folder
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-drift-itself-")))
    unittest.enterModuleContext(
        mock.patch.dict(os.environ, STARLING_PYTHON=sys.executable, STARLING_PYTHON_ENV="PYTHONPATH")
    )
    node = Node("--job-places", str(folder))
    unittest.addModuleCleanup(node.stop)
    eventually("the newest features are on", lambda: node.attempt("get", "envelopes").returncode == 0)


def drawn_table(seed):
    draw = random.Random(seed)
    words, distinct = WORDS[seed % len(WORDS)], [20, 80, ROWS][seed // 2 % 3 if seed > 1 else seed]
    joint = "" if words is WORDS[2] else " "
    sentences = [joint.join(draw.choices(words, k=draw.randint(5, 9))) + "?" for _ in range(distinct)]
    columns = {
        "garage": draw.choices([draw.choice(["NA", "None", "n/a", "null"]), *CATEGORIES], k=ROWS),
        "question": draw.choices(sentences, [1 / (3 + place) for place in range(distinct)], k=ROWS),
        "area": [draw.randrange(160, 800) / 4 for _ in range(ROWS)],
    }
    return pd.DataFrame(columns)


def report(model, *flags):
    return json.loads(node.run("drift", model, *flags, "-o", "json"))


def drifted(model, *flags):
    return [it["column"] for it in report(model, *flags)["columns"] if it["drifted"]]


class FromItself(unittest.TestCase):
    def deploy(self, model, seed):
        """Returns the files with the table, and the rows that pandas reads."""
        written, files = drawn_table(seed), [folder / f"{model}.{ending}" for ending in ("csv", "xlsx", "parquet")]
        written.to_csv(files[0], index=False)
        written.to_excel(files[1], index=False)
        rows = pd.read_csv(files[0])
        rows.to_parquet(files[2])
        columns = make_column_transformer(
            (OneHotEncoder(handle_unknown="ignore"), ["garage"]), ("passthrough", ["area"])
        )
        pipeline = make_pipeline(columns, LinearRegression()).fit(rows[["garage", "area"]], rows.area)
        joblib.dump(pipeline, artifact := folder / f"{model}.joblib")
        node.apply("Model", model, {"versions": {"v1": {"artifact": artifact}}, "route": {"v1": "100%"}, "capture": {}})
        return files, rows

    def test_a_table_means_the_same_to_predict_a_job_and_drift(self):
        for seed in range(6 if ALL_CASES else 1):
            files, rows = self.deploy(model := f"house{seed}", seed)
            sent = json.loads(rows[["garage", "area"]].to_json(orient="records"))
            self.assertEqual(node.post(f"/v1/models/{model}:predict", sent)[0], 200)
            rows[["garage", "area"]].fillna("None of them").to_parquet(unseen := folder / "unseen.parquet")
            spec = {"model": model, "from": files[0], "to": f"{folder}/{model}/", "keep": ["question"], "capture": True}
            node.apply("Job", model, spec)
            node.run("job", "run", model, "--wait")
            pd.read_csv(files[0], dtype=str, keep_default_na=False)[["garage", "area"]].to_csv(
                cells := folder / "cells.csv", index=False
            )
            node.run("predict", model, "--input", cells)
            logged = f"SELECT count(*) AS n FROM {model}"
            eventually("all are logged", lambda logged=logged: node.query(logged) == [{"n": 3 * ROWS}])
            for file in files:
                with self.subTest(file.name):
                    self.assertEqual(drifted(model, "--reference", file), [])
            node.run("predict", model, "--input", unseen, "--param", "table=unseen")
            self.assertIn("garage", drifted(model, "--where", "parameters.table = 'unseen'"))

    def test_no_sentence_is_stored_however_often_it_repeats(self):
        (folder / "texts").mkdir()
        (folder / "texts/model.py").write_text(ANY_TEXT)
        spec = {"versions": {"v1": {"artifact": folder / "texts"}}, "route": {"v1": "100%"}, "capture": {}}
        node.apply("Model", "texts", spec)
        for seed in range(18 if ALL_CASES else 3):
            with self.subTest(seed=seed):
                rows, of_seed = drawn_table(seed), ("--where", f"parameters.seed = 's{seed}'")
                rows.to_csv(table := folder / "texts.csv", index=False)
                self.assertEqual(node.post(f"/v1/models/texts:predict?seed=s{seed}", rows.to_dict("records"))[0], 200)
                found = report("texts", "--reference", table, *of_seed)["columns"]
                self.assertEqual([it["column"] for it in found if it["drifted"]], [])
                self.assertTrue(any(it["column"].startswith("question") for it in found), found)
                stored = json.dumps(json.loads(node.run("get", "driftreferences", "-o", "json")), ensure_ascii=False)
                self.assertEqual([it for it in set(rows.question) if it in stored], [])

    def test_the_sentences_of_an_earlier_reference_are_hidden_in_events_and_pointed_out(self):
        sentence = "why was my card declined"
        self.deploy("earlier", 0)
        node.post("/v1/models/earlier:predict", [{"garage": "attached", "area": 1.5}] * 60)
        pd.DataFrame({"garage": [sentence, "attached"] * 30, "area": 1.5}).to_csv(table := folder / "earlier.csv")
        node.run("drift", "earlier", "--reference", table, "--categorical", "garage")
        self.assertIn(sentence, node.run("get", "driftreferences", "earlier.v1", "-o", "json"))
        self.assertIn("starling drift earlier --version v1 --reference FILE", node.attempt("drift", "earlier").stderr)
        for events in (node.run("events", "-o", "json"), json.dumps(node.query("SELECT event FROM events"))):
            self.assertEqual(("garage" in events, "attached" in events, sentence in events), (True, False, False))


if __name__ == "__main__":
    unittest.main()
