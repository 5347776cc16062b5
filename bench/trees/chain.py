"""Measure a ColumnTransformer before a small network as steps, beside a model.py with scikit-learn and ONNX Runtime."""

import argparse
import functools
import json
import os
import tempfile
from pathlib import Path

import joblib
import numpy as np
from chain_cases import graph
from saved_models import CATEGORIES, NUMBERS, medians, table
from sklearn.compose import make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

from node import Node

HIDDEN = 64
CODE = """
import joblib, onnxruntime, pandas
preprocessor = joblib.load("preprocessor.joblib")
options = onnxruntime.SessionOptions()
options.intra_op_num_threads = 1
session = onnxruntime.InferenceSession("net.onnx", options)
sample = pandas.read_json("rows.json")
independent_rows = True
def predict(rows):
    return {"y": session.run(None, {"x": preprocessor.transform(rows).astype("float32")})[0]}
"""


def save(folder: Path) -> None:
    rows = table(5_000, 1)[0].astype(dict.fromkeys(CATEGORIES, str))
    preprocessor = make_column_transformer(
        (make_pipeline(SimpleImputer(), StandardScaler()), NUMBERS),
        (OneHotEncoder(handle_unknown="ignore", sparse_output=False), list(CATEGORIES)),
    )
    width = preprocessor.fit_transform(rows).shape[1]
    joblib.dump(preprocessor, folder / "preprocessor.joblib")
    random = np.random.default_rng(0)
    first, second = (random.normal(0, 0.1, shape).astype("float32") for shape in [(width, HIDDEN), (HIDDEN, 1)])
    layers = "sums = MatMul(x, first) hidden = Relu(sums) score = MatMul(hidden, second) y = Sigmoid(score)"
    graph(folder / "net.onnx", f"(float[n,{width}] x) => (float[n,1] y) {{ {layers} }}", first=first, second=second)
    rows.dropna().head(1).to_json(folder / "rows.json", orient="records")
    (folder / "model.py").write_text(CODE)


def measure(node: Node, folder: Path, rounds: int) -> None:
    def rate(name: str) -> float:
        load = ["--clients", "16", "--duration", "3s", "--input", folder / "rows.json"]
        [measured] = json.loads(node.run("bench", name, *load, "-o", "json"))["measurements"]
        return float(measured["requests_per_second"])

    print(node.run("model", "push", "steps", folder / "preprocessor.joblib", folder / "net.onnx").splitlines()[-1])
    node.run("model", "push", "code", folder, "--instances", "2")
    request = {"instances": json.loads((folder / "rows.json").read_text())}
    answers = [json.loads(node.post(f"/v1/models/{name}:predict", request)[2]) for name in ("steps", "code")]
    np.testing.assert_allclose(answers[0]["predictions"], answers[1]["predictions"], atol=1e-6)
    requests, ratio = medians([functools.partial(rate, name) for name in ("steps", "code")], rounds)
    print(f"single rows, steps / model.py: {ratio:.2f} times (target 9), {requests:,.0f} requests per second")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="one round")
    rounds = 1 if parser.parse_args().quick else 3
    os.environ["STARLING_PYTHON_ENV"] = "PYTHONPATH"
    with tempfile.TemporaryDirectory() as folder:
        save(Path(folder))
        node = Node()
        try:
            measure(node, Path(folder), rounds)
        finally:
            node.stop()


if __name__ == "__main__":
    main()
