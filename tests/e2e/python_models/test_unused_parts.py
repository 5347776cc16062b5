"""A push or a local run that would leave out a part of the model is refused, and its advice works."""

import bz2
import json
import lzma
import os
import pickle
import re
import shutil
import struct
import threading
import zipfile
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from unittest import mock

import joblib
import numpy as np
import pandas as pd
import pytest
import skops.io
import statsmodels.api as sm
import xgboost
from onnx_file import identity
from sklearn.linear_model import LinearRegression
from sklearn.pipeline import Pipeline, make_pipeline
from sklearn.preprocessing import StandardScaler
from starling_client.stats_results import without_rows

from node import Node

ROWS = pd.DataFrame({"cents": np.arange(1.0, 40.0)})
SCALER = StandardScaler().fit(ROWS)
MODEL = LinearRegression().fit(SCALER.transform(ROWS), ROWS.cents * 2)
ECHO = identity([("x", "y", "FP32", [-1, 1])])
CODE = "sample = {'x': [1.0]}\ndef predict(rows):\n    return {'y': rows['x'] / 100}\n"
HANDLERS = {
    "code/inference.py": "def predict_fn(rows, model):\n    pass\n",
    "score.py": "def init():\n    pass\ndef run(rows):\n    pass\n",
    "server.py": "import litserve as ls\nclass Api(ls.LitAPI):\n    pass\n",
    "service.py": "import bentoml\n@bentoml.service\nclass Churn:\n    pass\n",
    "predictor.py": "from kserve import Model\nclass Churn(Model):\n    pass\n",
    "app/main.py": "from fastapi import FastAPI\r\napp = FastAPI()\r\n@app.post('/')\r\ndef f():\r\n    pass\r\n",
    "app.py": "import flask\ndef make(app):\n    @app.route('/')\n    def f():\n        pass\n",
    "model-settings.json": json.dumps({"implementation": "models.Churn"}),
}


@pytest.fixture(scope="module")
def node():
    with mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"):
        node = Node()
        yield node
    node.stop()


def write(folder, files):
    for name, contents in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(contents.encode() if isinstance(contents, str) else contents)
    return folder


def refusal(node, *arguments):
    done = node.attempt(*arguments)
    assert done.returncode, done.stderr
    return " ".join(done.stderr.split())


def accepted(node, name, *arguments):
    done = node.attempt("model", "push", name, *arguments)
    assert done.returncode == 0 and "warning" not in done.stderr, done.stderr


def answer(node, name, row):
    status, _, text = node.post(f"/v1/models/{name}:predict", row)
    assert status == 200, text
    return np.ravel(list(json.loads(text).values())).tolist()


@pytest.mark.parametrize("name", HANDLERS)
def test_a_handler_is_refused_until_it_is_ignored(node, tmp_path, name):
    folder = write(tmp_path, {"model.onnx": ECHO, name: HANDLERS[name]})
    said = refusal(node, "model", "push", "handled", folder)
    assert f"would not use {name}" in said
    write(folder, {".starlingignore": re.search(r"the line `(.*?)`", said)[1]})
    accepted(node, "handled", folder)


def test_a_tar_a_nested_model_and_a_local_run_are_checked_too(node, tmp_path):
    files = {"models/churn.pkl": pickle.dumps(MODEL), "score.py": HANDLERS["score.py"]}
    folder = write(tmp_path / "project", files)
    ROWS.to_csv(tmp_path / "rows.csv", index=False)
    flat = write(tmp_path / "flat", {"model.onnx": ECHO, "score.py": HANDLERS["score.py"]})
    for arguments in (
        ("model", "push", "nested", folder),
        ("model", "push", "packed", shutil.make_archive(flat, "tar", flat)),
        *(("run", model, "--from", tmp_path / "rows.csv", "--to", "-") for model in (folder, flat)),
    ):
        assert "would not use score.py" in refusal(node, *arguments)
    accepted(node, "nested", folder, "--steps", "models/churn.pkl")


@pytest.mark.parametrize("compress", [0, 3, ("gzip", 3), ("xz", 3)])
def test_a_scaler_is_refused_whatever_its_compression(node, tmp_path, compress):
    booster = xgboost.train({"nthread": 1}, xgboost.DMatrix(SCALER.transform(ROWS), ROWS.cents), 2)
    for model, contents in (("model.onnx", ECHO), ("model.ubj", booster.save_raw())):
        folder = write(tmp_path / model, {model: contents, "parts/notes.txt": ""})
        joblib.dump(SCALER, folder / "parts/scaler.joblib", compress)
        assert f"`--steps parts/scaler.joblib,{model}`" in refusal(node, "model", "push", "scaled", folder)


def test_the_advised_steps_give_the_predictions_of_training(node, tmp_path):
    for name, top, inner in (("first", MODEL, SCALER), ("second", SCALER, MODEL)):
        folder = write(tmp_path / name, {"a.pkl": pickle.dumps(top), "parts/b.pkl": pickle.dumps(inner)})
        steps = re.search(r"`--steps (.*?)`", refusal(node, "model", "push", name, folder))[1]
        accepted(node, name, folder, "--steps", steps)
        assert answer(node, name, {"cents": 7}) == pytest.approx([14])


def test_saved_means_are_refused(node, tmp_path):
    np.save(write(tmp_path, {"model.onnx": ECHO}) / "train_mean.npy", SCALER.mean_)
    assert "train_mean.npy" in refusal(node, "model", "push", "centred", tmp_path)


def test_scripts_and_other_models_pass_in_silence(node, tmp_path):
    whole = pickle.dumps(make_pipeline(SCALER, MODEL))
    files = {
        "model.pkl": whole,
        "old/model.pkl": whole,
        "old/net.onnx": ECHO,
        "train.py": "from sklearn.preprocessing import StandardScaler\ndef run():\n    pass\n",
        ".ipynb_checkpoints/app.py": HANDLERS["app.py"],
    }
    np.save(write(tmp_path, files) / "old/meaning.npy", ROWS)
    accepted(node, "project", tmp_path)


def test_training_data_stops_the_push_of_a_saved_model(node, tmp_path):
    table = ROWS.to_csv(index=False)
    files = {"model.pkl": pickle.dumps(make_pipeline(SCALER, MODEL)), "train.py": "", "sample.csv": table}
    write(tmp_path, files | {"patients.csv": table, "data/X_train.pkl": pickle.dumps(ROWS)})
    joblib.dump(ROWS.to_numpy(), tmp_path / "data/y.joblib", 3)
    lines = refusal(node, "model", "push", "trained", tmp_path).partition("before its line. ")[2].split()
    assert lines == ["/data/X_train.pkl", "/data/y.joblib", "/patients.csv"]
    write(tmp_path, {".starlingignore": "\n".join(lines)})
    node.run("model", "push", "trained", tmp_path)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
def test_the_training_rows_in_results_of_statsmodels_stop_a_push(node, tmp_path):
    train = ROWS.assign(y=ROWS.cents * 2, email="ann@example.com")
    formula, matrix = sm.formula.ols("y ~ cents", train).fit(), sm.OLS(train.y, ROWS).fit()
    file, sample = tmp_path / "sm.pkl", tmp_path / "sample.csv"
    ROWS.to_csv(sample, index=False)
    for results, protocol, compress in (formula, 5, 0), (matrix, 2, 3):
        joblib.dump(results, file, compress, protocol)
        for arguments in [file], [file, "--sample", sample], [tmp_path]:
            said = refusal(node, "model", "push", "rows", *arguments)
            assert "sm.pkl holds the training rows" in said

    file.write_bytes(pickle.dumps(without_rows(formula)))
    node.run("model", "push", "reduced", file)
    assert answer(node, "reduced", {"cents": 7}) == pytest.approx([14])

    file.write_bytes(pickle.dumps(formula))
    write(tmp_path, {".starlingignore": said.split()[-1]})
    node.run("model", "push", "rows", file)


def lz4(content):
    """A frame with one stored block."""
    return b"\x04\x22\x4d\x18\x60\x70\x73" + struct.pack("<I", len(content) | 1 << 31) + content + bytes(4)


RESULTS = pickle.dumps(sm.OLS(np.sin(ROWS.cents), ROWS).fit())
COMPRESSIONS = {
    "xz": lzma.compress,
    "lzma": lambda content: lzma.compress(content, lzma.FORMAT_ALONE),
    "bz2": bz2.compress,
    "lz4": lz4,
}


@pytest.mark.parametrize("ending", COMPRESSIONS)
def test_training_rows_stop_a_push_in_any_compression(node, tmp_path, ending):
    write(tmp_path, {(name := f"sm.pkl.{ending}"): COMPRESSIONS[ending](RESULTS)})
    for path in tmp_path, tmp_path / name:
        assert f"{name} holds the training rows" in refusal(node, "model", "push", "compressed", path)


def test_training_rows_stop_a_push_of_named_steps(node, tmp_path):
    write(tmp_path, {"scaler.pkl": pickle.dumps(SCALER), "sm.pkl": RESULTS})
    said = refusal(node, "model", "push", "named", tmp_path / "scaler.pkl", tmp_path / "sm.pkl")
    assert "sm.pkl holds the training rows" in said and f"{tmp_path}/.starlingignore" in said


@pytest.fixture
def downloads(tmp_path):
    """The address under which a web server has the files of `tmp_path`."""
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


PRIVATE = {
    "sm.pkl holds the training rows": {"sm.pkl": RESULTS},
    ".env may hold secrets": {"model.py": CODE, ".env": "KEY=1"},
    "the data in patients.csv": {"model.pkl": pickle.dumps(MODEL), "patients.csv": "x\n1\n", "sample.csv": "x\n1\n"},
}


@pytest.mark.parametrize("reason", PRIVATE)
@pytest.mark.parametrize("form", ["local tar", "downloaded tar", "downloaded gztar"])
def test_archives_and_downloads_are_checked_like_folders(node, tmp_path, downloads, form, reason):
    place, kind = form.split()
    archive = shutil.make_archive(tmp_path / "model", kind, write(tmp_path / "files", PRIVATE[reason]))
    source = archive if place == "local" else archive.replace(str(tmp_path), downloads)
    said = refusal(node, "model", "push", "archived", source, "--trust-code")
    assert reason in said and f"files of {source}, and push that folder" in said and "sample.csv" not in said


def test_a_downloaded_pickle_is_checked(node, tmp_path, downloads):
    write(tmp_path, {"sm.pkl": RESULTS})
    said = refusal(node, "model", "push", "fetched", f"{downloads}/sm.pkl", "--trust-code")
    assert "sm.pkl holds the training rows" in said


def test_a_tar_stops_at_a_table_that_a_push_of_its_folder_leaves_out(node, tmp_path):
    folder = write(tmp_path / "files", {"model.onnx": ECHO, "patients.csv": "x\n1\n"})
    said = refusal(node, "model", "push", "whole", shutil.make_archive(folder, "tar", folder))
    assert "the data in patients.csv" in said
    write(folder, {".starlingignore": "!/patients.csv"})
    accepted(node, "whole", shutil.make_archive(folder, "tar", folder))


def mlmodel(loader):
    return f"flavors:\n  python_function:\n    loader_module: {loader}\n    model_path: model.pkl\n"


def stopped_at(node, folder):
    """The files that a push stops at. It names all at once, and the secret ends it before a model is loaded."""
    write(folder, {"patients.csv": ROWS.to_csv(index=False), ".env": "KEY=1"})
    lines = refusal(node, "model", "push", "stopped", folder).partition("before its line. ")[2].split()
    return [line for line in lines if line != "/.env"]


PLAIN = pickle.dumps(Pipeline([("preprocess", SCALER), ("fit", MODEL)]))
PROJECTS = {
    "skops": {"model.skops": skops.io.dumps(MODEL), "train.py": ""},
    "xz": {"model.pkl.xz": lzma.compress(PLAIN), "train.py": ""},
    "mlflow": {"model.pkl": PLAIN, "MLmodel": mlmodel("mlflow.sklearn")},
    "settings": {"model.pkl": PLAIN, "config.json": '{"model_type": "linear"}'},
    "script named like a step": {"model.pkl": PLAIN, "preprocess.py": ""},
}


@pytest.mark.parametrize("kind", PROJECTS)
def test_training_data_stops_the_push_of_any_project_without_own_code(node, tmp_path, kind):
    assert stopped_at(node, write(tmp_path, PROJECTS[kind])) == ["/patients.csv"]


def test_a_pickle_in_xz_counts_as_training_data_unless_it_is_the_model(node, tmp_path):
    for model, contents in ("model.pkl", PLAIN), ("model.pkl.xz", lzma.compress(PLAIN)):
        folder = write(tmp_path / model, {model: contents, "data/train.pkl.xz": lzma.compress(pickle.dumps(ROWS))})
        assert stopped_at(node, folder) == ["/data/train.pkl.xz", "/patients.csv"]


@pytest.mark.parametrize("loader", ["mlflow.pyfunc.model", "mlflow.pyfunc.loaders.code_model"])
def test_a_python_model_of_mlflow_keeps_only_its_declared_tables(node, tmp_path, loader):
    files = {"MLmodel": mlmodel(loader), "python_model.pkl": b"\x80\x02ccloudpickle\nload\n."}
    files |= dict.fromkeys(["artifacts/rates.csv", "code/shop/zones.csv", "input_example.json"], "1")
    files["artifacts/inner/MLmodel"] = mlmodel("rates")
    assert stopped_at(node, write(tmp_path, files)) == ["/patients.csv"]


def test_a_notebook_with_outputs_counts_as_training_data(node, tmp_path):
    outputs = {"run.ipynb": [{"output_type": "stream", "text": [str(ROWS)]}], "cleared.ipynb": []}
    files = {name: json.dumps({"cells": [{"outputs": shown}]}) for name, shown in outputs.items()}
    assert stopped_at(node, write(tmp_path, files | {"model.pkl": PLAIN})) == ["/patients.csv", "/run.ipynb"]


def test_tables_pass_next_to_any_form_of_own_code(node, tmp_path):
    with zipfile.ZipFile(write(tmp_path / "skops", {"rates.py": ""}) / "model.skops", "w") as archive:
        archive.writestr("schema.json", json.dumps({"__class__": "Model", "__module__": "rates"}))
    write(tmp_path / "pickle", {"model.pkl": b"\x80\x04\x8c\x05rates\x94\x8c\x05Model\x94\x93)\x81.", "rates.py": ""})
    write(tmp_path / "mlflow", {"model.pkl": PLAIN, "MLmodel": mlmodel("rates")})
    for kind in ("skops", "pickle", "mlflow"):
        assert "/.env" in refusal(node, "model", "push", "stopped", write(tmp_path / kind, {".env": "KEY=1"}))
        assert stopped_at(node, tmp_path / kind) == []


def test_a_table_that_the_module_of_a_pickle_may_read_is_uploaded(node, tmp_path):
    code = "class Model:\n    def predict(self, rows):\n        return rows.cents * int(open('rate.csv').read())\n"
    files = {"model.pkl": b"\x80\x02crates\nModel\n)\x81.", "rates.py": code, "rate.csv": "3"}
    node.run("model", "push", "rated", write(tmp_path, files | {"sample.csv": ROWS.to_csv(index=False)}))
    assert answer(node, "rated", {"cents": 7}) == [21]


def test_model_py_next_to_an_onnx_file_is_the_model(node, tmp_path):
    folder = write(tmp_path / "both", {"model.onnx": ECHO, "model.py": CODE.split("\n", 1)[1]})
    assert "no `sample`" in refusal(node, "model", "push", "both", folder)
    write(folder, {"model.py": CODE})
    accepted(node, "both", folder)
    assert answer(node, "both", {"x": 250}) == [2.5]
    (tmp_path / "rows.csv").write_text("x\n250\n")
    node.run("model", "pull", "both", "--to", tmp_path / "pulled.tar")
    for model in (folder, tmp_path / "pulled.tar"):
        assert "2.5" in node.run("run", model, "--from", tmp_path / "rows.csv", "--to", "-")
