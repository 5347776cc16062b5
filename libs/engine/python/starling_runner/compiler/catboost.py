"""Exports CatBoost's symmetric trees on numeric features as ordinary trees."""

import json
import math
import os
import tempfile
from dataclasses import replace
from typing import Any

import numpy

from ..loaded import class_names
from ..loaders.boosters import CATBOOST_CLASSIFIERS, CATBOOST_LINKS, catboost_loss, catboost_threshold
from .plan_file import Exported, Output, Prevented, Step
from .rows import Rows
from .trees import Tree, tree_arrays

# A tree of depth d becomes 2^d leaves and as many splits, and CatBoost writes each leaf as JSON first.
LEAVES_MAX = 1 << 22
# The steps from raw scores to probabilities, by loss.
PROBABILITIES: dict[str, list[Step]] = {
    "Logloss": ["logistic", "with_complement"],
    "CrossEntropy": ["logistic", "with_complement"],
    "MultiClass": ["softmax"],
    "MultiClassOneVsAll": ["logistic"],
}


def export_catboost(model: Any, rows: Rows) -> Exported:
    if type(model).__name__ == "CatBoostClassifier":
        label, probabilities = classes_of(model)
        return replace(raw_scores(model, rows), outputs={"predict": label, "predict_proba": probabilities})
    kind = model._get_default_prediction_type() if type(model).__name__ == "CatBoostRegressor" else "RawFormulaVal"
    return replace(raw_scores(model, rows), outputs={"predict": regression(kind)})


def export_catboost_file(model: Any, rows: Rows) -> Exported:
    """Has the outputs of `boosters.load_catboost`."""
    loss = catboost_loss(model)
    outputs = {"output": regression(CATBOOST_LINKS.get(loss, "RawFormulaVal"))}
    if class_names(model) or loss in CATBOOST_CLASSIFIERS:
        outputs["label"], outputs["output" if class_names(model) else "probabilities"] = classes_of(model)
    return replace(raw_scores(model, rows), outputs=outputs)


def regression(prediction_type: str) -> Output:
    if prediction_type not in ("RawFormulaVal", "Exponent"):
        raise Prevented(f"it has the loss {prediction_type}")
    return Output(["exp"] if prediction_type == "Exponent" else [])


def classes_of(model: Any) -> tuple[Output, Output]:
    """The label and the probabilities."""
    loss = catboost_loss(model)
    if loss not in PROBABILITIES:
        raise Prevented(f"it has the loss {loss}" if loss else "it does not name its loss")
    labels = model.classes_ if class_names(model) else None
    if loss.startswith("MultiClass"):
        if len(model.classes_) * model.get_tree_leaf_counts().sum() != len(model.get_leaf_values()):
            raise Prevented("it has classes that its training data lacked")
        return Output(["best"], labels), Output(PROBABILITIES[loss])
    threshold = catboost_threshold(model)
    return Output([{"above": -math.log(1 / threshold - 1)}], labels), Output(PROBABILITIES[loss])


def raw_scores(model: Any, rows: Rows) -> Exported:
    if model.get_cat_feature_indices() or model.get_text_feature_indices() or model.get_embedding_feature_indices():
        raise Prevented("it has categorical, text or embedding features of CatBoost")
    if catboost_loss(model).startswith("PythonUserDefined"):
        raise Prevented("it has a custom objective")
    if model.get_tree_leaf_counts().sum() > LEAVES_MAX:
        raise Prevented(f"it has more than {LEAVES_MAX:,} leaves")
    with tempfile.TemporaryDirectory() as folder:
        file = os.path.join(folder, "model.json")
        model.save_model(file, format="json")
        with open(file, "rb") as saved:
            contents = json.load(saved)
    if "oblivious_trees" not in contents:
        raise Prevented("it has trees that are not symmetric (`grow_policy`)")
    # CatBoost finds its features by name if the table has all of them.
    places = {str(label): place for place, label in enumerate(rows.labels)}
    if all(name in places for name in model.feature_names_):
        rows = rows.select([places[name] for name in model.feature_names_])
    described = contents["features_info"]["float_features"]
    gap_goes_left = numpy.array([feature["nan_value_treatment"] != "AsTrue" for feature in described])
    trees = [full_tree(tree, gap_goes_left) for tree in contents["oblivious_trees"]]
    scale, biases = model.get_scale_and_bias()
    scores = trees[0].values.shape[1]
    predictor = tree_arrays(trees, [0.0] * scores, scale, numpy.broadcast_to(biases, scores))
    return Exported.of("CatBoost", rows.features(len(described), "to_single"), predictor, {})


def full_tree(symmetric: dict[str, Any], gap_goes_left: Any) -> Tree:
    """Split d sets bit d of the leaf's index. With the last split at the root, the leaves keep their order."""
    splits = (symmetric["splits"] or [])[::-1]
    leaves = 1 << len(splits)
    nodes = numpy.arange(2 * leaves - 1)
    # The level below the splits is that of the leaves, which test nothing.
    widths = 1 << numpy.arange(len(splits) + 1)
    features = numpy.repeat([*(split["float_feature_index"] for split in splits), 0], widths)
    borders = numpy.array([*(split["border"] for split in splits), 0], "f4").repeat(widths)
    values = numpy.reshape(symmetric["leaf_values"], (leaves, -1))
    values = numpy.concatenate([numpy.zeros_like(values[1:]), values])
    return Tree(nodes >= leaves - 1, features, borders, gap_goes_left[features], 2 * nodes + 1, 2 * nodes + 2, values)


EXPORTERS = {f"catboost.CatBoost{task}": export_catboost for task in ("", "Classifier", "Regressor", "Ranker")}
