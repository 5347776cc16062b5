"""The Python client pushes neural networks and tables of polars. The libraries themselves give the expected answers."""

import contextlib
import copy
import datetime
import importlib
import itertools
import os
import re
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import cloudpickle
import lightning
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import torch
import warm_python
from guides import OUTSIDE_RECIPE_CHECKS, run_recipe
from sklearn.compose import make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer, LabelEncoder, OneHotEncoder, StandardScaler
from torch import nn
from torch.jit._script import script

from node import BINARY, ROOT, Node, eventually

sys.path.append(str(ROOT / "clients/python"))
starling = importlib.import_module("starling_client")
NAMES = (f"m{number}" for number in itertools.count())


def setUpModule():
    global node, cluster, folder
    # The classes of this file are pickled like those of a notebook.
    cloudpickle.register_pickle_by_value(sys.modules[__name__])
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-networks-")))
    python = unittest.enterModuleContext(warm_python.interpreter(folder, ["pandas", "torch", "sklearn.pipeline"]))
    variables = {"STARLING_PYTHON": str(python), "STARLING_PYTHON_ENV": "PYTHONPATH", "XDG_CONFIG_HOME": str(folder)}
    unittest.enterModuleContext(mock.patch.dict(os.environ, variables))
    node = Node()
    unittest.addModuleCleanup(node.stop)
    eventually("the newest features are on", lambda: node.attempt("get", "envelopes").returncode == 0)
    cluster = starling.connect(node.grpc, binary=BINARY)


def mlp():
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Dropout(), nn.Linear(8, 3))


def matrix(count):
    return torch.randn(count, 4)


class PushTest(unittest.TestCase):
    def setUp(self):
        torch.manual_seed(0)

    def push(self, model, sample, **options):
        self.name = next(NAMES)
        self.addCleanup(node.attempt, "model", "delete", self.name)
        return cluster.push(self.name, model, sample=sample, **options)

    def predict(self, rows, **options):
        return cluster.predict(self.name, rows, **options)

    def assert_close(self, found, expected):
        found = np.array(found.to_numpy().tolist(), float)
        np.testing.assert_allclose(found, np.array(expected.tolist(), float), rtol=1e-5, atol=1e-4, strict=True)

    def assert_refused(self, pattern, call, *arguments, **options):
        self.assertRaisesRegex(starling.InvalidRequest, pattern, call, *arguments, **options)


class PolarsAndTensors(PushTest):
    def test_an_estimator_is_compiled_unless_it_needs_polars(self):
        rows = pl.DataFrame(matrix(60).double().numpy(), list("abcd"))
        labels = pl.Series(["no", "yes"] * 30)
        for steps in [], [FunctionTransformer(lambda rows: rows.select(pl.all() * 2))]:
            model = make_pipeline(*steps, LogisticRegression()).fit(rows, labels)
            version = self.push(model, rows, monitor=True)
            self.assertEqual(version.engine.startswith("native"), not steps)
            self.assertEqual("types of polars" in str(version.notes), bool(steps))
            found = self.predict(rows)
            self.assert_close(found.probabilities_yes, model.predict_proba(rows)[:, 1])
            self.assertEqual(cluster.feedback(found[50:], labels=labels[50:]), 10)
        self.assert_refused("collect", self.predict, rows.lazy())
        self.assert_refused("collect", self.push, model, rows.lazy())

    def test_a_function_gets_the_schema_of_its_sample(self):
        columns = {
            "count": pl.Series([1, None, 3], dtype=pl.Int16),
            "null": pl.Series([0.5, None, 1.0], dtype=pl.Float32),
            "flag": [True, None, False],
            "text": ["a", None, ""],
            "size": pl.Series(["s", None, "l"], dtype=pl.Enum(["s", "m", "l"])),
            "kind": pl.Series(["x", None, "y"], dtype=pl.Categorical),
            "day": [datetime.date(2026, 1, 2), None, datetime.date(2026, 3, 4)],
            "time": [datetime.datetime(2026, 1, 2, 3, tzinfo=datetime.UTC), None, None],
            "list": [[1, 2], [3, 4], [5, 6]],
        }
        rows = pl.DataFrame(columns)
        describe = lambda rows: pl.DataFrame({"seen": [f"{rows.schema} {row}" for row in rows.rows()]})
        self.push(describe, rows)
        for part in rows, rows[1:2]:
            self.assertEqual(self.predict(part).seen.tolist(), describe(part)["seen"].to_list())
        self.assert_refused("'count' takes integers", self.predict, rows.with_columns(count=1.5))

    def test_nan_is_refused_where_it_differs_from_null(self):
        function = lambda rows: rows["a"].fill_null(float("nan")).fill_nan(7)
        rows = pl.DataFrame({"a": [1.0, np.nan]})
        for given in rows, rows["a"], rows.to_arrow(), pl.DataFrame({"a": [[np.nan]]}):
            self.assert_refused("`sample` has NaN", self.push, function, given)
            self.assert_refused("`rows` has NaN", self.predict, given)
        self.assert_refused("'a' has NaN", self.predict, rows.to_dict())
        self.push(function, rows.fill_nan(None))
        self.assertEqual(self.predict(rows.fill_nan(None)).output.tolist(), [1, 7])

    def test_data_that_a_function_uses_is_named(self):
        write_pickle = importlib.import_module("starling_client.saving").write_pickle
        table = pl.DataFrame({"a": range(100)})
        for data in table, table["a"], table.lazy(), table.to_arrow(), table["a"].to_arrow(), matrix(25):
            with self.subTest(type(data).__name__), self.assertWarnsRegex(UserWarning, "uses `train`"):
                write_pickle(lambda rows, train=data: rows, folder / "uses.pkl", "the function")

    def test_a_slice_is_uploaded_without_the_other_rows(self):
        write_pickle = importlib.import_module("starling_client.saving").write_pickle
        tensor = torch.frombuffer(bytearray(b"openprivate!"), dtype=torch.float32)
        table = pl.DataFrame({"a": ["open", "private"]}).to_arrow()
        for part in tensor[:1], nn.Parameter(tensor[:1]), table[:1], table["a"][:1], table.to_batches()[0][:1]:
            write_pickle(part, folder / "slice.pkl", "the slice")
            written = (folder / "slice.pkl").read_bytes()
            self.assertNotIn(b"private", written)
            self.assertEqual(cloudpickle.loads(written), part)

    def test_a_slice_of_views_or_of_a_dictionary_uploads_no_other_value(self):
        saving = importlib.import_module("starling_client.saving")
        texts = ["open, and too long to be inline", "private, and too long to be inline"]
        lists = [[text] for text in texts]
        views = pa.array(texts, pa.string_view())
        encoded = pa.array(texts).dictionary_encode()
        table = pl.DataFrame({"a": texts, "b": lists, "c": pl.Series(texts, dtype=pl.Categorical)})
        file = folder / "slice.pkl"
        for source in [
            views,
            pa.table({"a": pa.StructArray.from_arrays([views], ["b"])}),
            pa.array(lists, pa.list_view(pa.string())),
            pa.array([[(text, 1)] for text in texts], pa.map_(pa.string(), pa.int8())),
            pa.DictionaryArray.from_arrays([0], pa.array(texts)[:1]),
            table,
            *table,
        ]:
            with self.subTest(source):
                saving.write_pickle(source[:1], file, "the slice")
                self.assertNotIn(b"private", file.read_bytes())
                self.assertTrue(cloudpickle.loads(file.read_bytes()).equals(source[:1]))
        for source in encoded, pa.table({"a": encoded}), pa.ListArray.from_arrays([0, 1, 2], encoded):
            self.assert_refused("Arrow dictionary", saving.write_pickle, source[:1], file, "the slice")
            self.assert_refused("Arrow dictionary", self.push, lambda rows: rows, source[:1])
        saving.write_pickle(pa.chunked_array([encoded[:1], encoded[1:]]), file, "the column")
        self.assertEqual(cloudpickle.loads(file.read_bytes()).to_pylist(), texts)
        self.push(lambda rows: rows["a"], table[:1])
        node.run("model", "pull", self.name, "--to", folder / self.name)
        self.assertNotIn(b"private", (folder / self.name).read_bytes())

    def test_a_dropped_enum_is_accepted_and_not_uploaded(self):
        names = ["person1x", "person2x"]
        schema = {"size": pl.Enum(["s", "l"]), "name": pl.Enum(names)}
        rows = pl.DataFrame({"size": ["s", "l"] * 5, "name": names * 5}, schema)
        codes = FunctionTransformer(lambda rows: rows.select(pl.all().to_physical()))
        model = make_pipeline(make_column_transformer((codes, ["size"])), LogisticRegression()).fit(rows, [0, 1] * 5)
        self.push(model, rows)
        self.assert_close(self.predict(rows).probabilities_1, model.predict_proba(rows)[:, 1])
        node.run("model", "pull", self.name, "--to", folder / self.name)
        self.assertNotIn(b"person1x", (folder / self.name).read_bytes())

    def test_a_function_with_a_network_left_in_training_mode_is_refused(self):
        rows = matrix(20)
        norm = nn.BatchNorm1d(4)
        functional = Net(lambda net, x: nn.functional.dropout(x, training=net.training))
        for net in nn.Dropout(), norm, functional, nn.TransformerEncoderLayer(4, 1, 4), script(nn.Dropout()):
            self.assert_refused("training mode.*eval", self.push, lambda rows, net=net: net(rows), rows)
            self.assertTrue(net.training)
        self.assertEqual(norm.num_batches_tracked, 0)

    def test_training_mode_is_accepted_if_it_has_no_effect_or_the_function_sets_the_mode(self):
        rows = matrix(20)
        nets = [nn.Linear(4, 4), nn.Dropout(), nn.Dropout(1)]
        function = lambda rows: nets[0](rows) + nets[1].eval()(rows)
        self.push(function, rows)
        self.assert_close(self.predict(rows).output, function(rows))
        self.push(lambda rows: nets[2].train()(rows), rows)
        self.assert_close(self.predict(rows).output, rows * 0)

    def test_a_function_takes_a_series_or_a_tensor_or_only_returns_polars(self):
        net = mlp().eval()
        for function, rows in [
            (lambda rows: rows.str.len_chars(), pl.Series(["a", "bb"])),
            (lambda rows: pl.Series(rows[:, 0]), matrix(5).numpy()),
            (lambda rows: net(rows), matrix(5).requires_grad_()),
        ]:
            self.push(function, rows)
            expected = function(rows)
            self.assert_close(self.predict(rows).output, expected if torch.is_tensor(expected) else expected.to_numpy())


class Net(nn.Module):
    """Its `forward` is a function of the module and the inputs."""

    def __init__(self, function, **layers):
        super().__init__()
        self.function = function
        for name, layer in layers.items():
            self.add_module(name, layer)

    def forward(self, *inputs, **named):
        return self.function(self, *inputs, **named)


class Branches(nn.Module):
    def forward(self, x):
        return x * 2 if x.max() < 50 else x * 0


def embeddings():
    function = lambda net, ids, x: net.head(net.table(ids).sum(1) + x)
    return Net(function, table=nn.Embedding(20, 4), head=mlp())


def ids_and_numbers(count):
    return {"x": matrix(count), "ids": torch.randint(20, (count, 3))}


def exported():
    return torch.export.export(mlp().eval(), (matrix(4),), dynamic_shapes=[{0: torch.export.Dim("batch")}])


class NetworkTest(PushTest):
    def assert_equals_library(self, net, rows):
        net = net.module() if isinstance(net, torch.export.ExportedProgram) else copy.deepcopy(net).eval()
        with torch.no_grad():
            expected = net(**rows) if isinstance(rows, dict) else net(rows)
        if isinstance(expected, tuple):
            expected = {f"output_{index}": values for index, values in enumerate(expected)}
        found = self.predict(rows)
        for name, values in (expected if isinstance(expected, dict) else {"output": expected}).items():
            self.assert_close(found[name], torch.atleast_1d(values))

    def check(self, net, make_rows, **options):
        version = self.push(net, make_rows(120), **options)
        for count in 1, 7, 64:
            self.assert_equals_library(net, make_rows(count))
        return version


class InPython(NetworkTest):
    def test_modules_scripts_and_programs(self):
        for kind, net, make_rows in [
            ("two inputs", embeddings(), ids_and_numbers),
            ("tuple", Net(lambda net, x: (net.transform(x).squeeze(), x), transform=nn.Linear(4, 1)), matrix),
            ("script", script(Branches()), matrix),
            ("program", exported(), matrix),
        ]:
            with self.subTest(kind):
                self.assertIn("training predictions", self.check(net, make_rows, engine="python", monitor=True).engine)

    def test_transformers_before_a_network_with_classes(self):
        rows = pd.DataFrame({"a": range(60), "plan": list("xyz") * 20})
        encoder = make_column_transformer((StandardScaler(), ["a"]), (OneHotEncoder(), ["plan"])).fit(rows)
        net = mlp().eval()
        classes = np.array(["<=5", "some", "many"])
        scores = net(torch.tensor(encoder.transform(rows), dtype=torch.float32))
        for engine in "python", None:
            version = self.push([encoder, net], rows, classes=classes, engine=engine)
            self.assertEqual(version.engine.startswith("steps"), engine is None)
            self.assertEqual(self.predict(rows).label.tolist(), classes[scores.argmax(1)].tolist())
            self.assert_refused("no label", self.predict, rows.assign(a=np.nan))

    def test_the_values_of_dropped_columns_are_not_uploaded(self):
        rows = pd.DataFrame(matrix(60).numpy(), columns=list("abcd"))
        rows = rows.assign(name=["person1x", "person2x"] * 30, pin=900551234, flag=True, day=pd.Timestamp("1987-06-05"))
        columns = make_column_transformer((StandardScaler(), list("abcd"))).fit(rows)
        net = mlp().eval()
        self.assert_refused("'name'.* out of `sample`", self.push, [columns, net], rows, engine="python", monitor=True)
        self.push([columns, net], rows[list("abcd")], engine="python", monitor=True)
        rows.to_csv(folder / "reference.csv", index=False)
        options = {"engine": "python", "monitor": folder / "reference.csv"}
        self.assert_refused("'name'.* out of `sample`", self.push, [columns, net], rows, **options)
        self.push([columns, net], rows, engine="python")
        self.assert_close(self.predict(rows).output, net(torch.tensor(columns.transform(rows))))
        node.run("model", "pull", self.name, "--to", folder / self.name)
        uploaded = (folder / self.name).read_bytes()
        self.assertEqual(re.findall(rb"person\dx|900551234|1987-06", uploaded), [])

    def test_the_whole_list_runs_in_python_after_a_failed_export(self):
        rows = matrix(30).numpy()
        scaler = StandardScaler().fit(rows)
        self.assertIn("runs in Python", str(self.push([scaler, Branches()], rows).notes))
        self.assert_close(self.predict(rows).output, scaler.transform(rows) * 2)

    def test_a_module_that_takes_no_tensors_is_a_function(self):
        version = self.push(Net(lambda _, texts: [len(text) for text in texts]), ["a", "bb"])
        self.assertIn("as a function", str(version.notes))
        self.assertEqual(self.predict(["ccc"]).output.tolist(), [3])

    def test_errors_say_what_to_do(self):
        for expected, net, sample, options in [
            ("load_state_dict", {"epoch": 1, "weights": mlp().state_dict()}, matrix(5), {}),
            (r"Sequential with 'input' of shape \(5, 2\).* a function", mlp(), matrix(5)[:, :2], {}),
            (r"\['plan'\] are not numeric.* Encode", mlp(), pd.DataFrame({"plan": pd.Categorical([1, 2])}), {}),
            ("give a dict", embeddings(), (matrix(5), matrix(5)), {}),
            ("rows on its first axis", nn.LSTM(4, 2), matrix(5), {}),
            ("dynamic batch size", torch.export.export(mlp().eval(), (matrix(5),)), matrix(5), {}),
            ("one output with 2 columns", mlp(), matrix(5), {"classes": ["a", "b"]}),
            ("transformers and then a network", [mlp(), StandardScaler()], matrix(5), {}),
            ("classes=encoder.classes_", [mlp(), LabelEncoder()], matrix(5), {}),
            ("without a method such as `predict`", type("Own", (Branches,), {"predict": id})(), {"x": matrix(5)}, {}),
            ("`engine` is 'torch'", mlp(), matrix(5), {"engine": "torch"}),
        ]:
            with self.subTest(expected):
                self.assert_refused(expected, self.push, net, sample, **options)

    def test_the_files_of_pytorch_get_their_own_recipes(self):
        net = nn.Linear(100, 100)
        for expected, save in [
            ("load_state_dict", lambda file: torch.save(net.state_dict(), file)),
            (
                "load_state_dict",
                lambda file: torch.save(net, file, pickle_protocol=4, _use_new_zipfile_serialization=False),
            ),
            ("torch.jit.load", script(net).save),
            ("torch.export.load", lambda file: torch.export.save(exported(), file)),
        ]:
            project = Path(tempfile.mkdtemp(dir=folder))
            save(str(project / "net.pt2"))
            for path in project, project / "net.pt2":
                self.assert_refused(expected, cluster.push, "file", path)


class Lit(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = mlp()

    def forward(self, x):
        return self.layers(x)


def lstm():
    return Net(lambda net, x: net.lstm(x)[0][:, -1], lstm=nn.LSTM(4, 8, 2, batch_first=True))


def sequences(count):
    return torch.randn(count, 6, 4)


def transformer(pool):
    encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(4, 2, 8, batch_first=True), 1)
    return Net(lambda net, x, padding: pool(net.encoder(x, src_key_padding_mask=padding)), encoder=encoder)


def padded(count):
    return {"x": sequences(count), "padding": torch.arange(6) >= torch.randint(1, 7, (count, 1))}


def cnn():
    return nn.Sequential(nn.Conv2d(1, 2, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(18, 3))


def images(count):
    return torch.randn(count, 1, 8, 8)


class Converted(NetworkTest):
    def test_the_usual_kinds_convert(self):
        for kind, net, make_rows in [
            ("in training mode", mlp(), matrix),
            ("embeddings", embeddings(), ids_and_numbers),
            ("LSTM", lstm(), sequences),
            ("masked transformer", transformer(lambda states: states[:, 0]), padded),
            ("CNN", cnn(), images),
            ("dict", Net(lambda net, x: {"linear": net.head(x), "relu": x.argmax(1)}, head=mlp()), matrix),
            ("squeeze", Net(lambda net, x: net.head(x).squeeze(), head=nn.Linear(4, 1)), matrix),
            ("Lightning", Lit(), matrix),
            ("TorchScript", script(mlp()), matrix),
            ("exported", exported(), matrix),
        ]:
            with self.subTest(kind):
                version = self.check(net, make_rows)
                self.assertEqual((version.warnings, version.notes), ([], []))
                self.assertIn("equal to PyTorch on 100 rows", version.engine)
                self.assertTrue(getattr(net, "training", True))
                node.run("model", "pull", self.name, "--to", folder / self.name)
                self.assertNotIn(b"test_networks", (folder / self.name).read_bytes())

    def test_code_that_exporters_get_wrong_gives_the_librarys_answers(self):
        def packed(net, x, padding):
            return net.lstm(nn.utils.rnn.pack_padded_sequence(x, (~padding).sum(1), True, False))[1][0][-1]

        for kind, net, make_rows, unusual in [
            ("if on values", Branches(), matrix, matrix(3) + 100),
            ("if in TorchScript", script(Branches()), matrix, matrix(3) + 100),
            ("if on one row", Net(lambda _, x: x if x.shape[0] == 1 else -x), matrix, matrix(2)),
            ("if on many rows", Net(lambda _, x: x if x.shape[0] > 200 else -x), matrix, matrix(300)),
            ("item", Net(lambda _, x: x / max(x.max().item(), 10)), matrix, matrix(3) + 100),
            ("packed", Net(packed, lstm=nn.LSTM(4, 3)), padded, padded(2)),
            ("mean of padding", transformer(lambda states: states.mean(1)), padded, padded(2)),
        ]:
            with self.subTest(kind):
                version = self.check(net, make_rows)
                self.assert_equals_library(net, unusual)
                self.assertNotEqual("equal to PyTorch" in version.engine, "runs in Python" in str(version.notes))

    def test_no_number_replaces_a_refusal_or_nan(self):
        ids = torch.randint(1, 5, (9, 2))
        table = nn.Embedding(5, 2)
        for expected, net, sample, value in [
            ("no negative values in 'input'", table, ids, -1),
            ("negative id from 'input'", Net(lambda net, x: net.table(x - 1), table=table), ids, 0),
            ("smaller than num_classes", Net(lambda _, x: nn.functional.one_hot(x, 5)), ids, 5),
            ("gets NaN from 'input'", lstm(), sequences(9), np.nan),
            ("no missing values in 'input'", cnn(), images(9), np.nan),
        ]:
            with self.subTest(expected):
                self.push(net, sample)
                row = sample[:1].numpy().copy()
                row.flat[1] = value
                self.assertRaisesRegex(starling.StarlingError, expected, self.predict, row)

    def test_a_release_changes_the_engine_in_both_directions(self):
        table = pd.DataFrame(matrix(60).numpy(), columns=list("dcba")).astype({"c": int})
        for net, rows in [
            (mlp(), table),
            (mlp(), matrix(60)),
            (embeddings(), ids_and_numbers(60)),
            (nn.Embedding(60, 3), np.arange(60)),
        ]:
            with self.subTest(type(rows).__name__):
                options = {"classes": ["x", "y", "z"], "monitor": True}
                self.push(net, rows, **options)
                expected = self.predict(rows).filter(regex="^(?!starling)")
                for engine, settings in ("python", {}), ("onnxruntime", {"again": True}):
                    version = cluster.release(self.name, net, sample=rows, engine=engine, **options, **settings)
                    self.assertEqual("equal to PyTorch" in version.engine, engine != "python")
                    found = self.predict(rows, version=version.label).filter(regex="^(?!starling)")
                    pd.testing.assert_frame_equal(found, expected, atol=1e-4)
                    node.run("rollout", "abort", version.rollout)
                    node.run("route", "set", self.name, f"{version.label}=100")

    def test_transformers_and_a_network_are_steps_that_a_release_can_replace_by_python_and_back(self):
        table = pd.DataFrame(matrix(60).numpy(), columns=list("dcba")).astype({"c": int, "b": float})
        table.loc[1, "b"] = np.nan
        columns = make_column_transformer((SimpleImputer(), list("abcd")))
        for first, rows in [
            (SimpleImputer(), table),
            (SimpleImputer(), matrix(60).numpy()),
            (columns, table.assign(pin=731942)),
        ]:
            with self.subTest(first=type(first).__name__, rows=type(rows).__name__):
                scaler, net = StandardScaler(), mlp().eval()
                expected = net(torch.tensor(scaler.fit_transform(first.fit_transform(rows)), dtype=torch.float32))
                version = self.push([first, scaler, net], rows, monitor=True)
                self.assertRegex(version.engine, "^steps model.pkl: .* network.onnx: .*equal to PyTorch")
                self.assertEqual((version.warnings, version.notes), ([], []))
                node.run("model", "pull", self.name, "--to", folder / self.name)
                packed = (folder / self.name).read_bytes()
                found = [text in packed for text in (b"golden/row-0", b"torch==", b"[731942]")]
                self.assertEqual(found, [True, False, False])
                # In Python, the list would also require the column that it drops.
                rows = table if first is columns else rows
                for settings in {"engine": "python"}, {"again": True}:
                    version = cluster.release(self.name, [first, scaler, net], sample=rows, **settings)
                    self.assertEqual(version.engine.startswith("steps"), "again" in settings)
                    self.assert_close(self.predict(rows, version=version.label).output, expected)
                    node.run("rollout", "abort", version.rollout)
                    node.run("route", "set", self.name, f"{version.label}=100")

    def test_a_predict_step_is_not_ignored(self):
        class Scores(Lit):
            def predict_step(self, batch):
                return self(batch).sigmoid()

        net = Scores().eval()
        rows = matrix(5)
        self.assert_refused("own `predict_step`.*Sequential", self.push, net, rows)
        self.push(nn.Sequential(net, nn.Sigmoid()), rows)
        self.assert_close(self.predict(rows).output, net.predict_step(rows))

    def test_padding_that_the_sample_lacks_is_compared_too(self):
        net = transformer(lambda states: states.mean(1))
        self.push(net, {"x": sequences(9), "padding": torch.zeros(9, 6, dtype=torch.bool)})
        self.assert_equals_library(net, padded(7))

    def test_a_release_says_how_to_drop_an_inherited_engine(self):
        self.push(lambda rows: rows[:, :3], matrix(9).numpy(), engine="python")
        self.assert_refused("default_settings=True", cluster.release, self.name, mlp(), sample=matrix(9))
        options = {"default_settings": True, "max_batch": 2, "oversize": "refuse"}
        self.assertIn("equal to PyTorch", cluster.release(self.name, mlp(), sample=matrix(9), **options).engine)

    def test_a_required_conversion_and_a_missing_exporter_are_errors(self):
        self.assert_refused('export failed.* engine="python"', self.push, Branches(), matrix(5), engine="onnxruntime")
        with mock.patch.dict(sys.modules, onnxscript=None):
            self.assert_refused("pip install onnxscript", self.push, mlp(), matrix(5))


class Recipes(unittest.TestCase):
    def test_they_give_the_predictions_of_their_libraries(self):
        for heading, check in OUTSIDE_RECIPE_CHECKS.items():
            with self.subTest(heading):
                run_recipe(heading, check, node, os.environ["KERAS_PACKAGES"] if heading == "Keras" else None)


class Guide(NetworkTest):
    def test_its_examples_work(self):
        self.enterContext(contextlib.chdir(folder))
        self.enterContext(mock.patch.dict(os.environ, MLFLOW_DISABLE_TELEMETRY="true"))
        mlflow = importlib.import_module("mlflow")
        net = mlp().eval()
        rows = matrix(30).numpy()
        torch.save(net.state_dict(), "weights.pth")
        torch.export.save(exported(), "net.pt2")
        mlflow.pytorch.save_model(net, "logged", input_example=rows, pip_requirements=[])
        variables = {"torch": torch, "mlflow": mlflow, "net": net, "ranker": embeddings(), "model_uri": "logged"}
        variables |= {"cluster": cluster, "X_train": rows, "ids_train": ids_and_numbers(30)["ids"]}
        variables["scaler"] = StandardScaler().fit(rows)
        page = (ROOT / "docs/guides/deploy/networks.md").read_text()
        exec("".join(re.findall(r"```python\n(.*?)```", page, re.DOTALL)), variables)  # noqa: S102
        for name in "from-weights", "from-mlflow":
            self.name = name
            self.assert_equals_library(net, matrix(7))


if __name__ == "__main__":
    unittest.main()
