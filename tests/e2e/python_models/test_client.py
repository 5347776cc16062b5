"""The Python client, from an object in a notebook to labels for its predictions."""

import ast
import collections
import contextlib
import datetime
import decimal
import hashlib
import importlib
import io
import json
import os
import pickle
import re
import subprocess
import sys
import tempfile
import textwrap
import threading
import traceback
import unittest
import warnings
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import cloudpickle
import numpy as np
import onnx
import pandas as pd
import pyarrow as pa
import pytest
import warm_python
from chain_cases import network, through
from native_cases import MIXED, NAMES, NUMBER
from onnx_file import identity
from PIL import Image
from sampling import sampled
from sklearn.compose import make_column_transformer
from sklearn.feature_extraction import DictVectorizer
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression, Ridge, RidgeClassifier
from sklearn.metrics import recall_score, roc_auc_score
from sklearn.model_selection import GridSearchCV, train_test_split
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler
from sum_model import sum_of

from node import BINARY, ROOT, Node, eventually

CLIENT = ROOT / "clients/python"
sys.path.append(str(CLIENT))
starling = importlib.import_module("starling_client")

ROWS = MIXED.set_axis([f"c{place // 2}" for place in range(len(MIXED))])
COLUMNS = make_column_transformer(
    (SimpleImputer(), ["age", "net income"]), (OneHotEncoder(handle_unknown="ignore"), ["plan", "member"])
)
PIPELINE = make_pipeline(COLUMNS, LogisticRegression()).fit(ROWS, NAMES)
# Each column is used in a way that only its own type allows.
BY_TYPE = """
import numpy as np, pandas as pd

def by_type(rows):
    results = {}
    for name, column in rows.items():
        kind = name.rpartition(" ")[0]
        if kind in ("naive", "zoned"):
            values = column.dt.hour * 60 + column.dt.minute + column.dt.microsecond / 1e6
        elif kind == "duration":
            values = column.dt.total_seconds()
        elif kind == "date":
            values = column.map(datetime.date.toordinal, na_action="ignore")
        elif kind == "ordered":
            values = column.cat.codes * (column > "small")
        elif kind in ("text", "string", "bytes"):
            values = column.map(len, na_action="ignore")
        elif kind == "large":
            values = column % 1000
        elif kind == "float32":
            values = (column == np.float32(0.1)) + column.fillna(-1)
        elif kind in ("bool", "boolean"):
            values = column.map({True: 3, False: 5})
        else:
            values = column * 2
        results[f"of {name}"] = pd.to_numeric(values.astype(object).where(values.notna(), -7.5)).astype(float).to_numpy()
    return results
"""
exec(f"import datetime\n{BY_TYPE}", notebook := {"__name__": "__main__"})  # noqa: S102 - as a cell of a notebook
RESULTS = """
import collections, dataclasses, decimal, enum, os, random, uuid
import pydantic

Color = enum.Enum("Color", {"RED": "red"})
Box = dataclasses.make_dataclass("Box", ["left", "color"])
Entity = pydantic.create_model("Entity", word=(str, ...), scores=(list[float], ...), __module__="__main__")

def every_kind(rows):
    day, time = datetime.date(2026, 1, 2), pd.Timestamp("2026-01-02 03:04:05.678", tz="Europe/Berlin")
    others = [np.nan, np.inf, pd.NA, pd.NaT, day, time, datetime.timedelta(hours=-1), b"\\xff", decimal.Decimal("1.5")]
    others += [np.float32(0.1), np.datetime64("2026-01-02"), Color.RED, uuid.UUID(int=7), 2**70, 'a "b"']
    kinds = {
        "integer": lambda n: n,
        "gap": lambda n: n or None,
        "date": lambda n: day,
        "file": lambda n: bytes([255 - n, 0]),
        "flags": lambda n: {True: n, False: None, None: 0.5, 2: "x"},
        "duplicates": lambda n: {1: "first", "1": "last", day: n},
        "set": lambda n: {"b", "a", str(n)},
        "entities": lambda n: [{"word": "a", f"key{n}": n / 3}] * (n % 3),
        "lengths": lambda n: np.arange(n % 4) / 3,
        "pairs": lambda n: [("a", n / 4)] * (n % 3),
        "fixed_pairs": lambda n: [("a", n), ("b", 1)],
        "optional": lambda n: [n] if n % 2 else None,
        "mixed": lambda n: {"a": n} if n % 2 else f"[{n}]",
        "in_list": lambda n: others[: n + 1],
        "in_dict": lambda n: {"all": others, "series": pd.Series([n, 1]), "array": np.eye(2)},
        "table": lambda n: {"rows": pd.DataFrame({"a": [n, 1], "b": ["x", None]})},
        "box": lambda n: Box(n / 7, Color.RED),
        "models": lambda n: [Entity(word="a", scores=[n / 7])],
        "counts": lambda n: collections.Counter(str(n)),
    }
    return {name: [make(n) for n in rows.seed.tolist()] for name, make in kinds.items()}

def drawn_value(draw, depth):
    if depth and draw.random() < 0.7:
        values = [drawn_value(draw, depth - 1) for _ in range(draw.randrange(4))]
        return draw.choice([values, dict(zip(draw.sample(["a", 'b"', "größe", ""], 4), values))])
    return draw.choice([None, True, draw.getrandbits(70), -1, draw.gauss(0, 1e-9), float("nan"), 'a "b"\\n', "[1]"])

def drawn_results(rows):
    values = [drawn_value(random.Random(seed), 3) for seed in rows.seed.tolist()]
    return {"a": [[{"value": one}] for one in values], "b": [{"value": one} for one in values]}
"""
exec(RESULTS, notebook)  # noqa: S102


def drawn_frame(seed, count=400):
    draw = np.random.default_rng(seed)
    whole, minutes = draw.integers(0, 50, count), pd.to_timedelta(draw.integers(0, 4e10, count), "us")
    words = draw.choice(["", "a", "größe", "007", "NA", "two words"], count)
    columns = {
        **{kind: pd.Series(whole).astype(kind) for kind in ("int8", "uint16", "Int16", "Int64", "Float32")},
        "large": pd.Series(2**60 + whole),
        "float32": pd.Series(whole / 10, dtype="float32"),
        "float64": pd.Series(draw.normal(size=count) * 1e-12),
        "bool": pd.Series(whole > 20),
        "boolean": pd.Series(whole > 20, dtype="boolean"),
        "text": pd.Series(words.tolist()),
        "string": pd.Series(words, dtype="string"),
        "bytes": pd.Series([b"\xff" * int(length + 1) for length in whole]),
        "ordered": pd.Series(pd.Categorical.from_codes(whole % 3, ["small", "medium", "large"], ordered=True)),
        "date": pd.Series([datetime.date(2026, 1, 1) + datetime.timedelta(int(days)) for days in whole]),
        "naive": pd.Series(pd.Timestamp("2026-10-24 20:00") + minutes),
        # The clocks go back in this night.
        "zoned": pd.Series(pd.Timestamp("2026-10-24 20:00", tz="Europe/Berlin") + minutes),
        "duration": pd.Series(minutes - pd.Timedelta(hours=2)),
    }
    frame = pd.DataFrame(index=range(count))
    for place, kind in enumerate(draw.permutation(list(columns))[:12]):
        has_gaps = kind not in ("int8", "uint16", "large", "bool") and draw.random() < 0.6
        frame[f"{kind} {place}"] = columns[kind].mask(draw.random(count) < has_gaps * draw.choice([0.005, 0.2]))
    return frame.set_axis(draw.integers(0, 50, count))


def setUpModule():
    global node, cluster, folder
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-client-")))
    unittest.enterModuleContext(warm_python.as_default("pandas", "sklearn.ensemble", "sklearn.compose"))
    # The node finds the versions of the tests' packages there.
    variables = {"STARLING_PYTHON_ENV": "PYTHONPATH", "XDG_CONFIG_HOME": str(folder)}
    unittest.enterModuleContext(mock.patch.dict(os.environ, variables))
    node = Node()
    unittest.addModuleCleanup(node.stop)
    eventually("the newest features are on", lambda: node.attempt("get", "envelopes").returncode == 0)
    cluster = starling.connect(node.grpc, binary=BINARY)


def pulled(model):
    node.run("model", "pull", model, "--to", file := folder / f"{model}.tar")
    return file


class Client(unittest.TestCase):
    def test_three_lines_give_a_monitored_model_whose_predictions_take_labels(self):
        version = cluster.push("churn", PIPELINE, sample=ROWS, monitor=True, max_batch=32)
        self.assertRegex(version.engine, "^native engine .*; equal to the training predictions on 100 rows")
        self.assertEqual((version.label, version.warnings), ("v1", []))
        many = pd.concat([ROWS] * 4)
        found = cluster.predict("churn", many, key="someone")
        self.assertEqual(
            (found.index.tolist(), found.label.tolist()), (many.index.tolist(), list(PIPELINE.predict(many)))
        )
        np.testing.assert_allclose(
            found[[f"probabilities_{name}" for name in PIPELINE.classes_]], PIPELINE.predict_proba(many)
        )
        self.assertEqual(found.starling_decision.nunique(), 2)
        self.assertFalse(json.loads(cluster.command("drift", "churn", output="json"))["drifted"])

        found = found.reset_index(drop=True)
        self.assertEqual(cluster.feedback(found[found.index >= 900], labels=found.label[:1100][::-1]), 200)
        node.apply("Quality", "churn", {"labels": "feedback", "after": "0s"})
        self.assertIn('"labeled": 200', json.dumps(cluster.quality("churn")))
        logged = cluster.query("SELECT * FROM churn ORDER BY time, row")
        self.assertEqual(logged["inputs.plan"].isna().tolist(), many.plan.isna().tolist())
        self.assertRaisesRegex(starling.InvalidRequest, "only one reward", cluster.feedback, found, rewards=[1] * 1200)
        self.assertRaises(
            starling.StarlingError, cluster.feedback, found[:1].assign(starling_decision="x"), labels=["a"]
        )

    @pytest.mark.long
    def test_a_release_renews_the_reference_or_warns(self):
        models = [make_pipeline(COLUMNS, Ridge(alpha)).fit(ROWS, NUMBER) for alpha in (1, 2, 3)]
        references = lambda: [
            it["metadata"]["name"] for it in json.loads(node.run("get", "driftreferences", "-o", "json"))
        ]
        self.assertIsNone(cluster.release("price", models[0], sample=ROWS, monitor=True).rollout)
        with mock.patch("sys.stderr") as messages:
            version = cluster.release("price", models[1], sample=ROWS, monitor=True)
        self.assertNotIn("has none", str(messages.write.call_args_list))
        self.assertIn("price.v2", references())
        node.run("rollout", "abort", version.rollout)
        self.assertRaisesRegex(starling.RolledBack, "--again", cluster.release, "price", models[1], sample=ROWS)
        with mock.patch("sys.stderr") as messages:
            cluster.release("price", models[2], sample=ROWS)
        self.assertIn("price v1 has a drift reference, and v3 has none", str(messages.write.call_args_list))
        self.assertRaisesRegex(
            starling.InvalidRequest, "at least 50", cluster.push, "few", models[0], sample=ROWS[:9], monitor=True
        )
        self.assertNotIn("few", node.run("get", "models"))

    def test_the_values_of_unused_columns_stay_on_this_machine(self):
        people = [f"person{row % 7}x" for row in range(400)]
        rows = pd.concat([drawn_frame(seed).reset_index(drop=True).add_suffix(f".{seed}") for seed in (0, 1)], axis=1)
        typed = rows.assign(name=people, team=pd.Categorical(people), ssn=900551234, a=np.arange(400.0))
        columns = make_column_transformer(("drop", ["name", "a"]), (SimpleImputer(), [-1]), (SimpleImputer(), []))
        pipeline = make_pipeline(columns, Ridge())
        for name, model, rows in [
            ("unused", pipeline, typed[["name", "team", "ssn", "a"]]),
            ("searched", GridSearchCV(make_pipeline(make_pipeline(columns), Ridge()), {}, cv=2), typed),
        ]:
            with self.subTest(name):
                version = cluster.push(name, model.fit(rows, rows.a), sample=rows, monitor=True)
                self.assertEqual(version.engine.startswith("native"), rows is not typed)
                reference = node.run("get", "driftreferences", f"{name}.v1", "-o", "json")
                self.assertEqual(
                    re.findall(rb"person\dx|900551234", pulled(name).read_bytes() + reference.encode()), []
                )
                sample = json.loads(subprocess.check_output(["tar", "xOf", pulled(name), "sample.json"]))
                values = pd.DataFrame(sample["data"], columns=sample["columns"]).map(str, na_action="ignore").nunique()
                self.assertEqual(list(values.index[values > 1]), ["a"])
                for sent in (rows, rows[["a"]]):
                    np.testing.assert_allclose(cluster.predict(name, sent).output, model.predict(rows), atol=1e-9)

    def test_a_monitored_file_is_summarized_without_the_columns_that_the_version_drops(self):
        rows = pd.DataFrame({"name": ["person1x", "person2x"] * 100, "pin": 900551234, "a": np.arange(200.0)})
        file = folder / "monitored.csv"
        rows.to_csv(file, index=False)
        for encoder, options, uploaded in [
            ("drop", {}, set()),
            ("drop", {"engine": "python"}, set()),
            (OneHotEncoder(), {}, {"person1x"}),
        ]:
            columns = make_column_transformer((encoder, ["name"]), (SimpleImputer(), ["a"]))
            model = make_pipeline(columns, Ridge(alpha=1 + len(options))).fit(rows, rows.a)
            version = cluster.push("monitored", model, sample=rows, monitor=file, **options)
            reference = node.run("get", "driftreferences", f"monitored.{version.label}", "-o", "json")
            self.assertEqual(set(re.findall("person1x|900551234", reference)), uploaded)

    @pytest.mark.long
    def test_a_push_prints_a_summary_and_no_temporary_path(self):
        exec("function = lambda rows: rows.a * 2", notebook)  # noqa: S102
        rows = pd.DataFrame({"a": np.arange(60.0)})
        with contextlib.redirect_stderr(io.StringIO()) as messages:
            version = cluster.push("plain", notebook["function"], sample=rows, monitor=True)
        self.assertRegex(
            messages.getvalue(), r"^note: for more speed, .*\nnote: .* inference log.*\nplain v1 is ready.*\n$"
        )
        self.assertEqual(version.warnings, [])

        (project := folder / "with-data/data").mkdir(parents=True)
        (project / "people.csv").write_text("name\n")
        (project.parent / "model.py").write_text("sample = {'a': [1.0]}\npredict = lambda inputs: inputs['a']\n")
        with contextlib.redirect_stderr(io.StringIO()) as messages:
            cluster.push("plain", project.parent)
        self.assertRegex(messages.getvalue(), r"(?s)packed 2 files.*  data/: 1 file.*promote\('plain', 'v2'\)")
        with self.assertRaisesRegex(
            starling.InvalidRequest, "^plain v3 is pushed, but not monitored: training-rows.jsonl: "
        ):
            cluster.push("plain", project.parent, monitor=pd.DataFrame({"b": rows.a, "c": rows.a}))

    @pytest.mark.long
    def test_compile_pushes_an_object_without_the_right_to_push_code(self):
        token = node.run("token", "create", "no-code", "--role", "deployer").strip()
        limited = starling.connect(node.grpc, token=token, binary=BINARY)
        rows = pd.DataFrame({"amount": np.linspace(1, 500, 40)})
        model = LogisticRegression().fit(rows, (rows["amount"] > 200).astype(int))
        with self.assertRaisesRegex(starling.StarlingError, "compile=True"):
            limited.push("compiled", model, sample=rows)
        limited.push("compiled", model, sample=rows, compile=True)
        self.assertEqual(list(limited.predict("compiled", rows)["label"]), list(model.predict(rows)))

    @pytest.mark.long
    def test_arrays_texts_and_records(self):
        texts, records = (
            pd.Series([f"{name} words" for name in NAMES], name="note"),
            [{name: 1.0, "n": 2} for name in NAMES.tolist()],
        )
        by_place = make_column_transformer((OneHotEncoder(), [0]), remainder="passthrough")
        for name, rows, steps in [
            ("matrix", ROWS[["net income", "visits"]].to_numpy(), []),
            ("texts", texts, [TfidfVectorizer()]),
            ("mixed", np.array([[name, 1.5] for name in NAMES.tolist()], object), [by_place]),
            ("records", records, [DictVectorizer()]),
        ]:
            model = make_pipeline(*steps, Ridge()).fit(rows, NUMBER)
            self.assertIn("training predictions", cluster.push(name, model, sample=rows, monitor=True).engine)
            np.testing.assert_allclose(cluster.predict(name, rows).output, model.predict(rows))
        np.testing.assert_allclose(cluster.predict("records", records[0]).output, model.predict(records[:1]))

    @pytest.mark.long
    def test_a_function_gets_the_form_and_the_precision_of_its_sample(self):
        cases = {
            "narrow": ("(rows[:, 0] > 0.3) * 1", np.float32([[0.3, 1], [0.9, 1]])),
            "numbered": ("rows[1] - rows[0]", pd.DataFrame([[1.0, 2.0], [3.0, 7.0]])),
            "dicts": ("[row['a'] * len(row['b']) for row in rows]", [{"a": 1, "b": "x"}, {"a": 2, "b": "yy"}]),
            "series": ("rows * len(rows.name)", pd.Series([1.0, 2.0], name="fee")),
            "gaps": ("[f\"{row['a']} {row.get('b', 'left out')}\" for row in rows]", [{"a": 1, "b": 2}, {"a": None}]),
            "decimal": ("[float(round(cell, 2)) for cell in rows.a]", pd.DataFrame({"a": [decimal.Decimal("2.675")]})),
            "time": ("[cell.hour for cell in rows.a]", pd.DataFrame({"a": [datetime.time(1, 2)]})),
            "objects": ("[len(a) * b for a, b in rows]", np.array([["x", 1.5], ["yy", 2.5]], object)),
            "list": ("[len(text) for text in rows + []]", ["a", "bb"]),
        }
        for name, (code, sample) in cases.items():
            with self.subTest(name):
                exec(f"function = lambda rows: {code}", notebook)  # noqa: S102
                cluster.push(name, notebook["function"], sample=sample)
                rows = pd.DataFrame(sample) if name == "gaps" else sample
                self.assertEqual(cluster.predict(name, rows).output.tolist(), list(notebook["function"](sample)))

    def test_an_arrow_table_works_like_a_dataframe(self):
        table = pa.table({"a": [1, None, 3] * 20, "b": ["x", "y", None] * 20})
        exec("function = lambda rows: rows.rename_columns(['c', 'd'])", notebook)  # noqa: S102
        cluster.push("arrow", notebook["function"], sample=table, monitor=True)
        found = cluster.predict("arrow", table)
        np.testing.assert_array_equal(found.c, table["a"].to_numpy())
        self.assertEqual(cluster.feedback(found[3:6], labels=table["b"][:3]), 2)

    @pytest.mark.long
    def test_own_code_gets_the_categories_that_a_request_lacks_if_it_uses_them(self):
        rows = pd.DataFrame({"plan": pd.Categorical(list("abc"))})
        exec("codes = lambda rows: rows.plan.astype('category').cat.codes", notebook)  # noqa: S102
        exec("is_b = lambda rows: rows.plan == 'b'", notebook)  # noqa: S102
        cluster.push("codes", notebook["codes"], sample=rows)
        self.assertEqual(cluster.predict("codes", rows[2:]).output.tolist(), [2])
        cluster.push("lenient", notebook["is_b"], sample=rows)
        self.assertEqual(cluster.predict("lenient", {"plan": "new"}).output.tolist(), [False])

    @pytest.mark.long
    def test_answers_in_another_order_are_put_back_and_rounded_ones_get_an_error(self):
        rows = pd.DataFrame({"a": [0, 1]})
        exec("function = lambda rows: 2 * rows.sort_values('a').a", notebook)  # noqa: S102
        cluster.push("sorts", notebook["function"], sample=rows[::-1])
        self.assertEqual(cluster.predict("sorts", pd.DataFrame({"a": [3, 1, 2]})).output.tolist(), [6, 2, 4])
        exec("function = lambda rows: rows.a.astype('Int64').mask(rows.a == 0)", notebook)  # noqa: S102
        cluster.push("ids", notebook["function"], sample=rows)
        for ids in ([2**60 + 1], [0, 2**60 + 1]):
            self.assertRaisesRegex(starling.StarlingError, "as text", cluster.predict, "ids", pd.DataFrame({"a": ids}))

    def test_a_push_names_tables_inside_of_objects_and_obeys_ignored_parents(self):
        (project := folder / "project/data/raw").mkdir(parents=True)
        (project / "people.csv").write_text("name\n")
        (folder / "project/.starlingignore").write_text("data/\n")
        (module := folder / "project/limits.py").write_text("CAP = 500\n")
        self.enterContext(mock.patch("sys.path", [str(module.parent), *sys.path]))
        cell = {"__name__": "__main__", "groups": ROWS.groupby("age")}
        exec("import limits\nuse = lambda rows: rows.a.clip(upper=limits.CAP) * groups.ngroups", cell)  # noqa: S102
        with warnings.catch_warnings(record=True) as warned:
            warnings.simplefilter("always")
            cluster.push("holds", cell["use"], sample=pd.DataFrame({"a": [1.0]}), code=[module, project])
        self.assertRegex(str([it.message for it in warned]), rf"a table of {len(ROWS)} rows")
        self.assertNotIn(b"people.csv", pulled("holds").read_bytes())

    def test_a_large_table_in_an_object_of_the_notebook_must_be_listed(self):
        cell = {"__name__": "__main__"}
        exec("class Fitted:\n  def predict(self, rows): return rows.a * len(self.train)", cell)  # noqa: S102
        model, sample = cell["Fitted"](), pd.DataFrame({"a": [1.0]})
        model.train = pd.DataFrame({"email": [f"p{number}@example.com" for number in range(501)]})
        with self.assertRaisesRegex(starling.InvalidRequest, r"`Fitted` uses `train`.* 501 rows.*`tables="):
            cluster.push("keeps", model, sample=sample)
        cluster.push("keeps", model, sample=sample, tables=[model.train])
        self.assertEqual(cluster.predict("keeps", sample).output.tolist(), [501])

    def test_a_push_names_the_data_that_goes_along_and_the_files_that_do_not(self):
        (rate := folder / "rate.txt").write_text("2")
        cell = {"__name__": "__main__", "splits": {"train": ROWS}, "age": ROWS, "rate": str(rate)}
        exec("use = lambda rows, fixed=age: rows.age * len(splits) * float(open(rate).read())", cell)  # noqa: S102
        with warnings.catch_warnings(record=True) as warned:
            warnings.simplefilter("always")
            with self.assertRaisesRegex(starling.StarlingError, f"it uses {rate}, which is not in the version"):
                cluster.push("uses", cell["use"], sample=ROWS[["age"]].dropna())
        self.assertEqual(set(re.findall(r"uses `(\w+)`", str([it.message for it in warned]))), {"fixed", "splits"})

    def test_a_secret_is_uploaded_only_if_code_names_the_file_itself(self):
        (settings := folder / "settings").mkdir()
        (secret := settings / ".env").write_text("PASSWORD=made-up")
        with self.assertRaisesRegex(starling.InvalidRequest, r"(?s)^nothing was uploaded: .*\n/settings/\.env$"):
            cluster.push("secretive", PIPELINE, sample=ROWS, code=[settings])
        cluster.push("secretive", PIPELINE, sample=ROWS, code=[secret])
        self.assertIn(b"PASSWORD=made-up", pulled("secretive").read_bytes())

    def test_a_function_brings_its_saved_models_and_other_files_only_by_name(self):
        (project := folder / "scoring/models").mkdir(parents=True)
        self.enterContext(contextlib.chdir(project.parent))
        self.enterContext(mock.patch("sys.path", [os.getcwd(), *sys.path]))
        for name in ("model.pkl", "models/b.pkl", "models/private.pkl", ".hidden.pkl", "../above.pkl", "unread.pkl"):
            Path(name).write_bytes(pickle.dumps(2))
        Path("models/rate.txt").write_text("5")
        Path(".starlingignore").write_text("models/private.*")
        code = """
            import pathlib, pickle
            load = lambda path: pickle.loads(pathlib.Path(path).read_bytes())
            factor = load("model.pkl") * load(pathlib.Path(__file__).parent / "models/b.pkl")
            for name in ("models/private.pkl", ".hidden.pkl", "../above.pkl"):
                pathlib.Path(name).exists() and load(name)
            def score(rows): return rows[:, 0] * factor
            def with_rate(rows): return score(rows) * int(pathlib.Path("models/rate.txt").read_text())
        """
        Path("own_scoring.py").write_text(textwrap.dedent(code))
        scoring = importlib.import_module("own_scoring")
        rows = np.array([[1.0], [2.0]])
        version = cluster.push("brings", scoring.score, sample=rows)
        self.assertEqual(version.notes[0], "The push uploads models/b.pkl (5 bytes), model.pkl (5 bytes).")
        self.assertEqual(cluster.predict("brings", rows).output.tolist(), [4, 8])
        listed = subprocess.check_output(["tar", "tf", pulled("brings")], text=True)
        self.assertNotRegex(listed, "private|hidden|above|unread|rate")

        with self.assertRaisesRegex(starling.InvalidRequest, "reads models/rate.txt") as raised:
            cluster.push("named", scoring.with_rate, sample=rows)
        code = ast.literal_eval(re.search(r"code=(\[.*\])", str(raised.exception))[1])
        cluster.push("named", scoring.with_rate, sample=rows, code=code)
        self.assertEqual(cluster.predict("named", rows).output.tolist(), [20, 40])
        Path("models/.git").mkdir()
        Path("models/.git/config").touch()
        version = cluster.push("folder", scoring.with_rate, sample=rows, code=[*code, "models"])
        self.assertRegex(version.notes[0], "^The push uploads (?!.*git).*models/rate.txt")
        Path("sample.csv").touch()
        with self.assertRaisesRegex(starling.InvalidRequest, "uses the name sample.csv"):
            cluster.push("named", scoring.score, sample=rows, code=["sample.csv"])

    @pytest.mark.long
    def test_an_object_that_cannot_be_called_or_pickled_is_refused_with_advice(self):
        for model, expected in [
            (Ridge(), r"calling `predict` of the Ridge with .*\(DataFrame\) failed: NotFittedError.* a function"),
            (SimpleNamespace(predict=threading.Lock()), "pickling the SimpleNamespace failed: .* a function"),
        ]:
            self.assertRaisesRegex(starling.InvalidRequest, expected, cluster.push, "broken", model, sample=ROWS)

    @pytest.mark.long
    def test_a_release_of_a_folder_inherits_the_example_rows(self):
        (project := folder / "inherits").mkdir()
        ROWS[["visits"]].to_csv(rows := folder / "visits.csv", index=False)
        for factor, flags in (0.5, ["--sample", rows]), (2.0, []):
            exec(f"predict = lambda rows: rows.visits * {factor}", notebook)  # noqa: S102
            (project / "model.pkl").write_bytes(cloudpickle.dumps(SimpleNamespace(predict=notebook["predict"])))
            node.run("release", "inherits", project, *flags)
        self.assertEqual(cluster.predict("inherits", {"visits": 3}, version="v2").output.tolist(), [6])
        described = " ".join(node.run("describe", "model", "inherits").split())
        self.assertIn("because it is a pickled Python function", described)
        self.assertIn("compiles only as the `predict` of a model.py", " ".join(described.split()))

    def test_a_notebooks_code_and_the_projects_modules_go_along_and_nothing_else(self):
        project = folder / "project"
        for name, text in {
            "src/acme/__init__.py": "",
            "src/acme/rules.py": "import pathlib\ndef factor():\n    import yaml, model\n"
            "    return model.BASE * yaml.safe_load((pathlib.Path(__file__).parent / 'factor.yaml').read_text())\n",
            "src/acme/factor.yaml": "3",
            "src/acme/passwords.txt": "",
            "src/acme/secret.py": "",
            ".starlingignore": "/src/acme/secret.py\n*.pkl\n",
            "src/acme.egg-info/PKG-INFO": "Name: acme\nVersion: 1\n",
            "src/acme.egg-info/top_level.txt": "acme\n",
            "model.py": "BASE = 2",
            "unrelated.py": "",
        }.items():
            (project / name).parent.mkdir(parents=True, exist_ok=True)
            (project / name).write_text(text)
        cell = f"""
            import sys; sys.path += ["src", {str(CLIENT)!r}]
            import pandas, requests, unrelated, starling_client as starling
            from acme import rules
            from sklearn.pipeline import make_pipeline
            from sklearn.preprocessing import FunctionTransformer

            train = pandas.DataFrame({{"x": [float(x) for x in range(200)]}})
            class Scaler:
                def fit(self, rows, _): self.fitted_ = True
                def predict(self, rows): return rows.x * rules.factor()
                def __sklearn_tags__(self): return FunctionTransformer().__sklearn_tags__()
            model = make_pipeline(FunctionTransformer(lambda rows: rows - train.x.min() + 1), Scaler()).fit(train)
            starling.connect({node.grpc!r}, binary={str(BINARY)!r}).push("own", model, sample=train)
        """
        done = subprocess.run(
            [sys.executable, "-c", textwrap.dedent(cell)], cwd=project, capture_output=True, text=True, check=False
        )
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertIn("`<lambda>` uses `train`", done.stderr)
        self.assertIn("did not open acme/passwords.txt", done.stderr)
        self.assertEqual(cluster.predict("own", {"x": 4}).output.tolist(), [30])
        listed = subprocess.check_output(["tar", "tf", pulled("own")], text=True).split()
        self.assertEqual(
            [name for name in listed if name.endswith((".py", ".yaml", "s.txt"))],
            ["acme/__init__.py", "acme/factor.yaml", "acme/rules.py", "model.py", "requirements.txt"],
        )
        pins = subprocess.check_output(["tar", "xOf", pulled("own"), "requirements.txt"], text=True).lower().split()
        # pandas 3 keeps the names of the columns of `train` in an Arrow array.
        arrow = ["pyarrow"] if b"pyarrow" in pickle.dumps(pd.DataFrame({"x": [0.0]})) else []
        self.assertEqual(
            [pin.partition("==")[0] for pin in pins],
            ["cloudpickle", "numpy", "pandas", *arrow, "pyyaml", "scikit-learn", "joblib"],
        )

    @pytest.mark.all_cases
    @pytest.mark.long
    def test_frames_of_all_usual_dtypes_get_the_objects_own_answers(self):
        for seed in sampled(range(15)):
            with self.subTest(seed=seed):
                frame, name = drawn_frame(seed), f"typed{seed}"
                marked = frame.assign(**{"text mark": [f"mark{place}k" for place in range(len(frame))]})
                self.assertIn(
                    "training predictions on 100 rows",
                    cluster.push(name, notebook["by_type"], sample=marked, max_batch=500).engine,
                )
                self.assertEqual(len(re.findall(rb"mark\d+k", pulled(name).read_bytes())), 100)
                expected = pd.DataFrame(notebook["by_type"](marked), marked.index)
                pd.testing.assert_frame_equal(
                    cluster.predict(name, marked)[expected.columns], expected, check_exact=True
                )
                node.run("model", "delete", name)

    @pytest.mark.long
    def test_a_model_that_answers_by_chance_is_pushed_with_a_warning(self):
        exec("import numpy\nby_chance = lambda rows: numpy.random.random(len(rows))", notebook)  # noqa: S102
        with warnings.catch_warnings(record=True) as warned:
            warnings.simplefilter("always")
            self.assertNotIn("training", cluster.push("chance", notebook["by_chance"], sample=ROWS).engine)
        self.assertIn("two calls give different predictions", str([it.message for it in warned]))

    def test_errors_have_their_kinds_and_the_servers_reasons(self):
        cluster.push("sums", ROOT / "tests/models/testdata/classifier_text.onnx")
        alone = starling.connect(url=f"http://{node.rest}")
        self.assertRaisesRegex(starling.NotFound, "nothing", alone.predict, "nothing", ROWS)
        self.assertRaisesRegex(starling.InvalidRequest, "age", alone.predict, "sums", ROWS)
        self.assertRaisesRegex(starling.InvalidRequest, "gRPC address", alone.push, "sums", "model.onnx")
        self.assertRaisesRegex(starling.InvalidRequest, "--no-such", cluster.push, "sums", "model.onnx", no_such=1)
        self.assertRaisesRegex(
            starling.InvalidRequest, "only over TLS", starling.connect, url="http://a.invalid", token="t"
        )
        self.assertRaisesRegex(starling.BinaryNotFound, "starling-serve", starling.connect, binary=folder / "none")

    def test_a_login_under_tls_is_used_for_every_call(self):
        subprocess.run([BINARY, "secret", "new", secret := folder / "secret"], check=True, capture_output=True)
        sealed = Node("--secret-file", secret, "--trust-loopback=false")
        self.addCleanup(sealed.stop)
        sealed.server = f"https://{sealed.grpc}"
        self.enterContext(mock.patch.dict(os.environ, XDG_CONFIG_HOME=str(folder / "login")))
        with mock.patch.dict(os.environ, STARLING_SECRET_FILE=str(secret)):
            sealed.run("login", sealed.server)
        own = starling.connect(binary=BINARY)
        own.push("sums", ROOT / "tests/models/testdata/classifier_text.onnx")
        self.assertEqual(own.predict("sums", np.ones((2, 2))).output_label.tolist(), ["ham", "ham"])
        viewer = starling.connect(binary=BINARY, token=own.command("token", "create", "eyes", role="viewer").strip())
        self.assertRaisesRegex(starling.PermissionDenied, "role predictor", viewer.predict, "sums", np.ones((2, 2)))
        self.assertRaises(starling.PermissionDenied, viewer.command, "model", "delete", "sums")
        sealed.stop()
        self.assertRaises(starling.Unavailable, own.predict, "sums", np.ones((2, 2)))


class Thresholds(unittest.TestCase):
    rows = pd.DataFrame(np.random.default_rng(3).normal(size=(300, 2)), columns=["a", "b"])
    truth = np.where(rows.a + np.random.default_rng(4).normal(size=300) > 0, "yes", "no")
    model = LogisticRegression().fit(rows, truth)
    is_positive = model.predict_proba(rows)[:, 1] >= 0.3

    def test_a_threshold_decides_the_label_and_the_record_has_the_notes(self):
        version = cluster.push("cut", self.model, sample=self.rows, threshold=0.3, notes={"run": 7}, monitor=True)
        self.assertIn("equal to the training predictions", version.engine)
        found = cluster.predict("cut", self.rows)
        self.assertEqual(found.label.tolist(), np.where(self.is_positive, "yes", "no").tolist())
        self.assertNotEqual(found.label.tolist(), self.model.predict(self.rows).tolist())

        [record] = cluster.explain(found.starling_decision[0], row=5)["predictions"]
        self.assertEqual(record["outputs"]["label"], found.label[5])
        digest = hashlib.sha256(pd.util.hash_pandas_object(self.rows).to_numpy()).hexdigest()
        expected = {"run": "7", "sample.rows": "300", "sample.sha256": digest}
        self.assertLessEqual(expected.items(), record["provenance"]["notes"].items())
        self.assertEqual(cluster.explain(model="cut", where='"row" = 5')["predictions"], [record])
        self.assertRaises(starling.StarlingError, cluster.explain, model="cut", where='"row" = 300')
        self.assertRaises(starling.InvalidRequest, cluster.explain)

    @pytest.mark.long
    def test_a_threshold_follows_a_list_a_path_and_a_function(self):
        model = self.model
        (file := folder / "cut.pkl").write_bytes(pickle.dumps(model))
        for name, pushed, options, classes in [
            ("cut-list", [model, "threshold=0.3"], {"engine": "python"}, ["no", "yes"]),
            ("cut-path", file, {"threshold": 0.3}, ["no", "yes"]),
            ("cut-function", lambda rows: model.predict_proba(rows)[:, 1], {"threshold": 0.3}, [0, 1]),
        ]:
            with self.subTest(name):
                cluster.release(name, pushed, sample=self.rows, **options)
                expected = np.take(classes, self.is_positive.astype(int))
                self.assertEqual(cluster.predict(name, self.rows).label.tolist(), expected.tolist())

    @pytest.mark.long
    def test_a_threshold_needs_a_number_and_one_score(self):
        three_classes = LogisticRegression().fit(self.rows, np.arange(300) % 3)
        for model, threshold, reason in [
            (three_classes, 0.3, "needs a model that gives one score"),
            (RidgeClassifier().fit(self.rows, self.truth), 0.3, "needs a model that gives one score"),
            (self.model, "high", "must be a number"),
            ([self.model, "threshold=high"], None, "needs a number"),
            ([self.model, "threshold=0.3"], 0.4, "leave `threshold=` out"),
            ([StandardScaler(), "net.onnx"], 0.3, "cannot follow a network"),
        ]:
            with self.subTest(reason), self.assertRaisesRegex(starling.InvalidRequest, reason):
                cluster.push("refused", model, sample=self.rows, threshold=threshold)

    def test_a_sample_is_hashed_by_its_values_or_not_at_all(self):
        describe = starling.sample_notes.describe
        array = self.rows.to_numpy()
        digest = hashlib.sha256(array.tobytes()).hexdigest()
        self.assertEqual(describe(array), {"sample.rows": "300", "sample.sha256": digest})
        texts = [describe([f"text {number}" for number in range(count)])["sample.sha256"] for count in (5, 5, 6)]
        self.assertEqual((texts[0], len(set(texts))), (texts[1], 2))
        self.assertEqual(describe([{"a": [1]}]), {"sample.rows": "1", "sample.sha256": ""})


class Values(unittest.TestCase):
    def test_integers_with_missing_values_are_exact_in_predictions_and_queries(self):
        node.serve("ids", "v1", sum_of("x0"))
        node.apply("Model", "ids", {"capture": {"audit": "required"}, "passThrough": ["user", "visits"]})
        count = 1003
        # The client sends the last three rows in a second request, in which no user is known.
        rows = pd.DataFrame(
            {
                "x0": np.arange(float(count)),
                "user": pd.array([*range(10**18, 10**18 + 1000), None, None, None], "Int64"),
                "visits": pd.array([None, *range(1, count)], "Int64"),
            }
        )
        eventually("the fields pass", lambda: node.post("/v1/models/ids:predict", {"x0": -1, "user": 1})[0] == 200)
        pd.testing.assert_frame_equal(cluster.predict("ids", rows)[["user", "visits"]], rows[["user", "visits"]])
        logged = cluster.query("SELECT kept.user, kept.visits FROM ids WHERE inputs.x0 >= 0 ORDER BY inputs.x0")
        pd.testing.assert_frame_equal(logged.set_axis(["user", "visits"], axis=1), rows[["user", "visits"]])

    @pytest.mark.long
    def test_a_function_gets_decimals_and_lists_of_an_arrow_dtype(self):
        columns = {
            "price": pa.array([decimal.Decimal("19.90"), None, decimal.Decimal(120)], pa.decimal128(10, 2)),
            "account": pa.array([10**18 + 1, 10**18 + 2, None], pa.decimal128(38, 0)),
            "tags": pa.array([["a"], ["b"], ["c"]]),
        }
        rows = pa.table(columns).to_pandas(types_mapper=pd.ArrowDtype)

        def describe(rows):
            number = lambda cell: None if pd.isna(cell) else cell.quantize(decimal.Decimal("0.01"))
            return [f"{number(row.price)} {number(row.account)} {row.tags[0]}" for row in rows.itertuples()]

        cluster.push("decimals", describe, sample=rows)
        self.assertEqual(cluster.predict("decimals", rows).output.tolist(), describe(rows))


class LargeRequests(unittest.TestCase):
    # The first rows are short, so the parts have several sizes.
    TEXTS = pd.DataFrame({"text": [f"{row}" + "x" * (10 if row < 300 else 1000) for row in range(600)]})

    @classmethod
    def setUpClass(cls):
        cls.node = Node("--max-request-bytes", "64KiB")
        cls.addClassCleanup(cls.node.stop)
        cls.node.serve("echo", "v1", identity([("text", "same", "BYTES", [-1])]))
        cls.node.apply("Model", "echo", {"capture": {"audit": "required"}})
        cls.cluster = starling.connect(cls.node.grpc, binary=BINARY)

    def test_rows_are_divided_after_a_413_and_take_their_labels(self):
        found = self.cluster.predict("echo", self.TEXTS)
        self.assertEqual(found.iloc[:, 0].tolist(), self.TEXTS.text.tolist())
        self.assertGreater(found.starling_decision.value_counts().nunique(), 1)

        labels = pd.Series(range(600), dtype=float)
        last = found[400:]
        with self.assertRaisesRegex(starling.InvalidRequest, "only row numbers"):
            self.cluster.feedback(last, labels=labels[300:500])
        self.assertEqual(self.cluster.feedback(last, labels=labels), 200)
        sql = "SELECT inputs.text, value FROM echo JOIN labels USING (decision) ORDER BY value"
        self.assertEqual([row["text"] for row in self.node.query(sql)], self.TEXTS.text[400:].tolist())

    def test_one_row_that_is_too_large_is_refused_although_the_node_stops_reading(self):
        with self.assertRaisesRegex(starling.InvalidRequest, "max_request_bytes"):
            self.cluster.predict("echo", [{"text": "x" * (40 << 20)}])

    def test_the_rows_of_a_ranking_are_not_divided(self):
        self.node.serve("ranker", "v1", sum_of("x0"))
        self.node.apply("Model", "ranker", {"rank": {"items": "text", "top": 3}})
        rows = pd.DataFrame({"x0": np.arange(400.0), "text": [f"{row:0200}" for row in range(400)]})
        eventually(
            "the model ranks",
            lambda: self.node.post("/v1/models/ranker:predict", rows[:2].to_dict("records"))[1][
                "x-starling-ranked-rows"
            ],
        )
        with self.assertRaisesRegex(starling.InvalidRequest, "ranks its rows, so they must fit into one request"):
            self.cluster.predict("ranker", rows)


class Readme(unittest.TestCase):
    def test_the_example_predicts_and_sends_its_labels(self):
        (example,) = re.findall(r"```python\n(.*?)```", (CLIENT / "README.md").read_text(), re.DOTALL)
        path = os.pathsep.join([str(BINARY.parent), os.environ["PATH"]])
        with mock.patch.dict(os.environ, STARLING_SERVER=node.grpc, PATH=path):
            exec(example, script := {"__name__": "__main__"})  # noqa: S102
        self.assertEqual(script["predictions"].iloc[:, 0].tolist(), script["model"].predict(script["X_test"]).tolist())
        self.assertEqual(script["count"], len(script["y_test"]))


class Loop(unittest.TestCase):
    @pytest.mark.long
    def test_from_push_to_rollback_without_a_manifest(self):
        draw = np.random.default_rng(0)
        rows = pd.DataFrame(draw.normal(size=(1200, 2)), columns=["age", "balance"])
        truth = pd.Series(np.where(rows.age + rows.balance + draw.normal(size=len(rows)) > 0, "leaves", "low"))
        train, new, train_labels, labels = train_test_split(rows, truth, random_state=0)
        new = new.assign(balance=new.balance + 1)
        first = LogisticRegression().fit(train.assign(balance=0.0), train_labels)
        better = LogisticRegression().fit(train, train_labels)
        aucs = [roc_auc_score(labels, model.predict_proba(new)[:, 1]) for model in (first, better)]
        traffic = lambda: cluster.versions("loop").traffic.to_dict()

        cluster.push("loop", first, sample=train, monitor=True)
        self.assertRaisesRegex(starling.InvalidRequest, "no earlier version", cluster.rollback, "loop")
        self.assertRaisesRegex(starling.InvalidRequest, "no running rollout", cluster.promote, "loop")
        with self.assertWarnsRegex(UserWarning, "cluster.feedback"):
            self.assertEqual(cluster.quality("loop", as_frame=True).labeled.sum(), 0)
        cluster.feedback(cluster.predict("loop", new), labels=labels.sort_index())
        quality = cluster.quality("loop", as_frame=True).loc["v1"]
        self.assertAlmostEqual(quality.auc, aucs[0])
        # The overall recall of two words needs a positive class.
        node.apply("Quality", "loop", {"labels": "feedback", "positive": "low"})
        quality = cluster.quality("loop", as_frame=True).loc["v1"]
        node.run("delete", "quality", "loop")
        recalls = recall_score(labels, first.predict(new), average=None)
        np.testing.assert_allclose([quality.recall_leaves, quality.recall_low_class], recalls)
        self.assertTrue(quality.recall_low < quality.recall < quality.recall_high)
        self.assertEqual(cluster.quality("loop", as_frame=True, every="week").loc["v1"].labeled.sum(), len(new))
        with self.assertWarnsRegex(UserWarning, "such as the outputs"):
            self.assertEqual(cluster.drift("loop").drifted.to_dict(), {"balance": True, "age": False})
            self.assertEqual(cluster.drift("loop", every="day").loc["balance"].drifted.tolist(), [True])

        cluster.release("loop", better, sample=train, monitor=True, canary=90)
        self.assertEqual(traffic(), {"v1": 0.1, "v2": 0.9})
        compared = cluster.quality("loop", "v1", "v2", as_frame=True).loc["auc"]
        np.testing.assert_allclose([compared.baseline, compared.candidate], aucs)
        self.assertEqual(compared.better, "v2")
        with contextlib.redirect_stderr(io.StringIO()) as messages:
            cluster.promote("loop")
        self.assertRegex(messages.getvalue(), "enough requests.*full=True")
        served = collections.Counter(v1=1)

        def is_promoted():
            # Both versions are sure of this row. If they differed on it, `similarOutputs` would hold the canary.
            for _ in range(50):
                served[node.post("/v1/models/loop:predict", {"age": 4, "balance": 2})[1]["x-starling-version"]] += 1
            return cluster.versions("loop").rollout_state["v2"] == "promoted"

        eventually("the canary is promoted", is_promoted)
        eventually("all requests are counted", lambda: cluster.versions("loop").requests.to_dict() == served)
        self.assertEqual(traffic(), {"v1": 0, "v2": 1})
        self.assertEqual((cluster.rollback("loop"), traffic()), ("v1", {"v1": 1, "v2": 0}))

    @pytest.mark.long
    def test_a_rollback_ends_a_canary_and_then_goes_back_further(self):
        for label, inputs in [("v1", "abc"), ("v2", "bac")]:
            (file := folder / "steps.onnx").write_bytes(sum_of(*inputs))
            cluster.push("steps", file)
            cluster.promote("steps", label)
        file.write_bytes(sum_of(*"cba"))
        for options in [*({"canary": one} for one in (0, 100, True, "10")), {"wait": True}, {"template": "t"}]:
            with self.assertRaisesRegex(starling.InvalidRequest, "`canary`"):
                cluster.release("steps", file, **{"canary": 10, **options})
        gates = []
        for canary in (None, 10):
            with contextlib.redirect_stderr(io.StringIO()) as plan:
                cluster.release("steps", file, canary=canary, dry_run=True)
            gates.append(re.search("gates: .*", plan.getvalue())[0])
        self.assertEqual(*gates)
        cluster.release("steps", file, canary=2.5)
        self.assertEqual(cluster.versions("steps").loc["v3", ["traffic", "rollout_state"]].tolist(), [0.025, "running"])
        self.assertEqual([cluster.rollback("steps"), cluster.rollback("steps")], ["v2", "v1"])
        versions = cluster.versions("steps")
        self.assertEqual(
            (versions.traffic["v1"], versions.reason.dropna().to_dict()), (1, {"v3": "undone by a person"})
        )
        for call in (cluster.versions, cluster.promote, cluster.rollback):
            self.assertRaises(starling.NotFound, call, "nothing")


class Results(unittest.TestCase):
    ROWS = pd.DataFrame({"seed": range(40)})

    def pushed(self, name, function, **options):
        version = cluster.push(name, function, sample=self.ROWS, **options)
        self.assertIn("equal to the training predictions on 40 rows", version.engine)
        return version

    def test_every_documented_kind_of_result_is_pushed_and_compared(self):
        self.pushed("kinds", notebook["every_kind"])
        found = cluster.predict("kinds", self.ROWS).iloc[1]
        self.assertEqual(found["flags"], {"true": 1, "false": None, "null": 0.5, "2": "x"})
        self.assertEqual(found["pairs"], [["a", 0.25]])

    @pytest.mark.long
    def test_each_form_of_records_is_pushed_and_compared(self):
        for name, code in {
            "records": "[Entity(word='a', scores=[0.5] * (n % 3)) for n in rows.seed]",
            "sparse": "[{'a': {'b': n}} if n else {} for n in rows.seed]",
            "frame": "pd.DataFrame({'a': [{'b': n} for n in rows.seed]})",
            "cells": "rows.seed.map(lambda n: {n, 1})",
        }.items():
            with self.subTest(name):
                exec(f"function = lambda rows: {code}", notebook)  # noqa: S102
                self.pushed(f"form-{name}", notebook["function"])

    def test_a_nested_value_that_differs_on_the_node_is_refused(self):
        exec(f"function = lambda rows: [[{{'a': os.getpid() == {os.getpid()}}}]] * len(rows)", notebook)  # noqa: S102
        with self.assertRaisesRegex(starling.InvalidRequest, "differs from the training predictions in 40 of 40"):
            cluster.push("differs", notebook["function"], sample=self.ROWS)

    def test_json_outputs_arrive_as_python_objects(self):
        rows = pd.DataFrame({"seed": range(300)})
        expected = notebook["drawn_results"](rows)
        self.pushed("found", notebook["drawn_results"])
        self.pushed("listed", notebook["drawn_results"], json_outputs=["a", "b"])
        found, listed = cluster.predict("found", rows), cluster.predict("listed", rows)
        for name, column in expected.items():
            # JSON has no NaN.
            column = json.loads(json.dumps(column), parse_constant=lambda _: None)
            self.assertEqual((found[name].tolist(), listed[name].tolist()), (column, column))

    @pytest.mark.long
    def test_every_kind_of_result_may_be_a_json_output(self):
        names = [name for name in notebook["every_kind"](self.ROWS) if name not in ("integer", "gap", "date", "file")]
        self.pushed("all-json", notebook["every_kind"], json_outputs=names)
        found = cluster.predict("all-json", self.ROWS)
        self.assertEqual(found.optional[:2].tolist(), [None, [1]])
        self.assertEqual(found.mixed[:3].tolist(), ["[0]", {"a": 1}, "[2]"])


class References(unittest.TestCase):
    def test_a_column_of_images_is_monitored_and_darker_ones_drift(self):
        def pictures(shades):
            files = [io.BytesIO() for _ in shades]
            for file, shade in zip(files, shades, strict=True):
                Image.new("L", (8, 8), shade).save(file, "PNG")
            return pd.DataFrame({"file": [file.getvalue() for file in files]})

        exec("function = lambda rows: rows.file.map(len)", notebook)  # noqa: S102
        cluster.push("shade", notebook["function"], sample=pictures(range(128, 256)), monitor=True, max_batch=128)
        cluster.predict("shade", dark := pictures(range(128)))
        self.assertTrue(cluster.drift("shade").drifted.filter(like="file").any())
        self.assertFalse(cluster.drift("shade", reference=dark).drifted.any())

    @pytest.mark.long
    def test_a_column_of_dicts_is_monitored(self):
        cells = [{"plan": "größe", "seats": 1.0}, {"tags": ["a", 2]}, [{"a": None}], None]
        rows = pd.DataFrame({"account": cells * 50, "age": np.arange(200.0)})
        exec("function = lambda rows: rows.age", notebook)  # noqa: S102
        cluster.push("accounts", notebook["function"], sample=rows, monitor=True, max_batch=200)
        cluster.predict("accounts", rows.assign(account=rows.account.map(json.dumps, na_action="ignore")))
        self.assertFalse(cluster.drift("accounts").drifted["account"])
        other = rows.assign(account=cells[:2] * 100)
        self.assertTrue(cluster.drift("accounts", reference=other).drifted["account"])


class Labels(unittest.TestCase):
    def test_a_series_is_never_silently_matched_with_row_numbers(self):
        alignment = importlib.import_module("starling_client.alignment")
        table = pd.DataFrame({"starling_row": range(4)})
        array = table.copy()
        array.attrs[alignment.NUMBERED_ROWS] = 4
        for name, predictions, index, expected in [
            ("the same numbers", array, range(4), "matched"),
            ("some rows", array, [1, 3], "matched"),
            ("some predictions", array[2:], range(4), "matched"),
            ("ranked predictions", array[::-1], range(4), "matched"),
            ("a test split", array, [9, 2, 7, 0], "refused"),
            ("a sorted part of a split", array, [2, 7], "refused"),
            ("all rows, shuffled", array, [2, 0, 3, 1], "refused"),
            ("the last rows", array, range(2, 6), "refused"),
            ("the first rows", array, range(9), "refused"),
            ("some rows, reversed", array, [3, 1], "refused"),
            ("the index of the rows", array.set_axis([9, 2, 7, 0]), [0, 9, 5], "matched"),
            ("a table of an array", table, [9, 2, 7, 0], "refused"),
            ("a table, shuffled", table, [2, 0, 3, 1], "matched"),
            ("a table, in part", table, [7, 2], "matched"),
            ("concatenated", pd.concat([array, array]), range(8), "refused"),
            ("renumbered", pd.concat([array, array[:1]], ignore_index=True), [9, 2, 7, 0, 5], "refused"),
            ("renumbered, in part", pd.concat([array, array], ignore_index=True), [1, 6], "matched"),
            ("names", table.set_axis(list("abcd")), list("dxya"), "matched"),
            ("no overlap", array, list("abcd"), "refused"),
        ]:
            labels = pd.Series(list(index), index)
            with self.subTest(name):
                if expected == "refused":
                    with self.assertRaisesRegex(starling.InvalidRequest, "to_numpy.*predictions.index"):
                        alignment.aligned(labels, predictions)
                    continue
                matched = [row if row in index else None for row in predictions.index]
                self.assertEqual(alignment.aligned(labels, predictions), matched)

    def test_rows_without_an_index_refuse_shuffled_labels(self):
        node.serve("numbers", "v1", sum_of("a"))
        values = [float(row) for row in range(1200)]
        for rows in (pa.table({"a": values}), [{"a": 1}, {"a": 2}], {"columns": ["a"], "data": [[1], [2]]}):
            found = cluster.predict("numbers", rows)
            labels = pd.Series(1, found.index[::-1])
            self.assertRaisesRegex(starling.InvalidRequest, "row numbers", cluster.feedback, found, labels=labels)


class Tokens(unittest.TestCase):
    def test_white_space_is_ignored_and_no_error_quotes_a_token(self):
        token = node.run("token", "create", "from-file", "--role", "viewer").strip()
        cases = [
            (f" {token}\r\n", "role predictor"),
            (f"{token}\nx", "ASCII"),
            (f"{token}\u200b", "ASCII"),
            (" ", "ASCII"),
        ]
        for address in ({"url": f"http://{node.rest}"}, {"server": node.grpc}):
            for text, expected in cases:
                for argument, variables in [(text, {}), (None, {"STARLING_TOKEN": text})]:
                    with (
                        mock.patch.dict(os.environ, variables),
                        self.assertRaisesRegex(starling.StarlingError, expected) as raised,
                    ):
                        starling.connect(**address, token=argument, binary=BINARY).predict("any", {"a": 1})
                    self.assertNotIn(token, "".join(traceback.format_exception(raised.exception)))
        with self.assertRaisesRegex(starling.InvalidRequest, "^`url` must be"):
            starling.connect(url=f"http://:{token}@{node.rest}")


class Graphs(unittest.TestCase):
    """An exported graph is finished and compared with its library, which is numpy here."""

    def push(self, name, graph, library, rows, columns=(), classes=None):
        exported = onnx.parser.parse_model(f'<ir_version: 9, opset_import: ["": 18]> g {graph}')
        target = Path(tempfile.mkdtemp(dir=folder))
        run = lambda inputs: {"output": library(inputs["input"])}
        write = importlib.import_module("starling_client.graph_check").write
        write(exported, run, {"input": rows}, dict.fromkeys(columns, rows.dtype), classes or {}, target)
        cluster.push(name, target)

    def test_a_graph_gets_names_and_labels_unless_it_differs(self):
        graph = "(float[n, 2] starling_input_0) => (float[n, 2] output) { output = Neg(starling_input_0) }"
        rows = np.array([[1.0, 2.0], [4.0, 3.0]])
        self.push("negates", graph, np.negative, rows, ["a", "b"], {"output": ["first", "second"]})
        found = cluster.predict("negates", {"b": 5, "a": 7})
        self.assertEqual((found.output[0], found.label[0]), ([-7, -5], "second"))
        self.assertRaisesRegex(starling.InvalidRequest, "no label", cluster.predict, "negates", {"a": 1, "b": None})
        for expected, library in [
            ("a batch of size 2", lambda x: x * -1.001),
            ("a batch of size 1", lambda x: -x * (len(x) > 1)),
            ("the value -1", lambda x: -abs(x)),
        ]:
            self.assertRaisesRegex(Exception, expected, self.push, "differs", graph, library, rows)

    @pytest.mark.long
    def test_a_graph_refuses_the_ids_that_its_library_refuses(self):
        graph = """(int64[n, 2] starling_input_0) => (float[n, 2] y) <float[3] table = {5, 6, 7}>
            { y = Gather(table, starling_input_0) }"""
        library = lambda ids: np.choose(ids, np.float32([5, 6, 7]))
        self.push("embeds", graph, library, np.array([[0, 1], [2, 0]]), ["user", "item"])
        self.assertEqual(cluster.predict("embeds", {"user": 2, "item": 1}).output[0], [7, 6])
        with self.assertRaisesRegex(starling.InvalidRequest, "no negative values in 'user', 'item'$"):
            cluster.predict("embeds", {"user": 2, "item": -1})


@pytest.mark.long
class Steps(unittest.TestCase):
    def test_a_list_has_paths_or_transformers_before_an_onnx_file(self):
        files = Path(self.enterContext(tempfile.TemporaryDirectory()))
        features = COLUMNS.transform(ROWS)
        scaler = StandardScaler().fit(features)
        net = network(files / "net.onnx", features.shape[1], 64, data_file="weights.bin")
        (files / "columns.pkl").write_bytes(pickle.dumps(COLUMNS))
        for name, steps, expected in [
            ("of-objects", [COLUMNS, scaler, str(net)], scaler.transform(features)),
            ("of-paths", [files / "columns.pkl", net], features),
        ]:
            version = cluster.push(name, steps, sample=ROWS)
            self.assertEqual((version.engine[:5], version.warnings), ("steps", []))
            np.testing.assert_allclose(cluster.predict(name, ROWS).y.tolist(), through(net, expected), atol=1e-6)
        for steps in [], [net, PIPELINE], [PIPELINE, net], [COLUMNS, files / "columns.pkl"], [COLUMNS, scaler]:
            self.assertRaisesRegex(starling.InvalidRequest, "a list must", cluster.push, "refused", steps, sample=ROWS)


if __name__ == "__main__":
    unittest.main()
