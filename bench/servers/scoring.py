"""The prediction code that all rivals share. A server runs in the folder of its model, whose name says which it is."""

from collections.abc import Callable
from operator import itemgetter
from pathlib import Path
from typing import Any

import joblib
import numpy as np
import pandas as pd

NUMBERS = [f"f{index}" for index in range(20)]
# The number of distinct values of each column.
CATEGORIES = {"store": 50, "item": 150, "region": 20}
# The same pipeline, which Starling runs in Python and compiled.
TEXT_MODELS = ("tfidf", "text")

Rows = list[dict[str, Any]]


def with_features(frame: Any) -> Any:
    return frame.assign(
        ratio=frame["f0"] / (1 + frame["f1"].abs()),
        product=frame["f10"] * frame["f15"],
        size=np.log1p(frame["f2"].abs()),
        total=frame[NUMBERS[:5]].sum(axis=1),
    )


def load(folder: Path) -> Callable[[Any], Any]:
    """Return a function from a DataFrame, or a list of rows, to an array with the probability of class 1."""
    model = joblib.load(folder / "model.joblib")

    def predict(rows: Any) -> Any:
        if folder.name in TEXT_MODELS:
            inputs = [row["text"] for row in rows] if isinstance(rows, list) else rows["text"].tolist()
        else:
            frame = pd.DataFrame(rows) if isinstance(rows, list) else rows
            inputs = with_features(frame) if folder.name == "pandas" else frame
        return model.predict_proba(inputs)[:, 1]

    return predict


def load_onnx(folder: Path) -> Callable[[Rows], Any]:
    """The same for the converted pipeline, which needs no DataFrame."""
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(folder / "model.onnx", options, providers=["CPUExecutionProvider"])
    numbers, strings = itemgetter(*NUMBERS), itemgetter(*CATEGORIES)

    def predict(rows: Rows) -> Any:
        inputs = {
            "numbers": np.array([numbers(row) for row in rows], np.float32),
            "strings": np.array([strings(row) for row in rows], object),
        }
        return session.run(["probabilities"], inputs)[0][:, 1]

    return predict
