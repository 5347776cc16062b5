"""The five models that the tree benchmarks score, and their rows."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import lightgbm
import numpy as np
import onnxmltools
import xgboost
from onnxmltools.convert.common.data_types import FloatTensorType

FEATURES = 30
TRAINING_ROWS = 20_480


class Model(NamedTuple):
    title: str
    booster: Any
    file: Path
    onnx_file: Path


def table(rows: int, seed: int) -> tuple[Any, Any]:
    """Return features and a target that needs deep trees. A sixth of the features have missing values."""
    random = np.random.default_rng(seed)
    features = random.standard_normal((rows, FEATURES), dtype=np.float32)
    waves, left, right = np.split(features, 3, axis=1)
    target = np.sin(2 * waves).sum(axis=1) + (left * right).sum(axis=1) / 2 + random.standard_normal(rows)
    features[:, :5][random.random((rows, 5)) < 0.05] = np.nan
    return features, target


def xgboost_model(folder: Path, trees: int, depth: int) -> Model:
    file = folder / f"xgboost-{trees}-{depth}.ubj"
    if not file.exists():
        settings = {"max_depth": depth, "eta": 0.1, "base_score": 0}
        xgboost.train(settings, xgboost.DMatrix(*table(TRAINING_ROWS, 1)), trees).save_model(file)
    booster = xgboost.Booster({"nthread": 1}, model_file=file)
    return with_onnx(f"XGBoost, {trees} trees of depth {depth}", booster, file, onnxmltools.convert_xgboost)


def lightgbm_model(folder: Path, trees: int) -> Model:
    file = folder / f"lightgbm-{trees}.txt"
    if not file.exists():
        lightgbm.train({"verbose": -1}, lightgbm.Dataset(*table(TRAINING_ROWS, 1)), trees).save_model(file)
    booster = lightgbm.Booster(model_file=file)
    return with_onnx(f"LightGBM, {trees} trees of 31 leaves", booster, file, onnxmltools.convert_lightgbm)


def with_onnx(title: str, booster: Any, file: Path, convert: Any) -> Model:
    onnx_file = file.with_suffix(".onnx")
    if not onnx_file.exists():
        graph = convert(booster, initial_types=[("input", FloatTensorType([None, FEATURES]))])
        onnx_file.write_bytes(graph.SerializeToString())
    return Model(title, booster, file, onnx_file)


def all_models(folder: Path) -> Iterator[Model]:
    """Train the models, unless an earlier run has left them in the folder."""
    folder.mkdir(parents=True, exist_ok=True)
    for trees, depth in [(100, 6), (500, 6), (200, 8)]:
        yield xgboost_model(folder, trees, depth)
    for trees in [100, 500]:
        yield lightgbm_model(folder, trees)
