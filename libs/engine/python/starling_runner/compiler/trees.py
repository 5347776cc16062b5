"""Exports the trees, forests and gradient boosting of scikit-learn as arrays of nodes."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy

from .plan_file import Exported, Output, Prevented, Step, exact_class, other_class, part
from .rows import Exporter, Rows

LIBRARY = "scikit-learn"
TREES = {f"sklearn.{name}{task}" for name in ("DecisionTree", "ExtraTree") for task in ("Classifier", "Regressor")}
# The steps from a raw score to a prediction, by the class of the loss's link.
LINKS: dict[str, list[Step]] = {
    "IdentityLink": [],
    "LogLink": ["exp"],
    "LogitLink": ["logistic", "with_complement"],
    "HalfLogitLink": [{"multiply": 2.0}, "logistic", "with_complement"],
    "MultinomialLogit": ["softmax"],
}
# The size of a set of categories in histogram boosting, in words of 32 bits.
CATEGORY_WORDS = 8


@dataclass(frozen=True)
class Tree:
    """Each array has an entry for each node. The first node is the root."""

    is_leaf: Any
    features: Any
    thresholds: Any
    gap_goes_left: Any
    left: Any
    right: Any
    # A row for each node, which a leaf adds to the scores from `first_score` on.
    values: Any
    first_score: int = 0
    # The nodes that test a set of categories, and a row of bits for each of them.
    category_nodes: Any = ()
    category_bits: Any = ()


def tree_arrays(
    trees: Sequence[Tree], initial: Sequence[float], factor: float = 1.0, bases: Sequence[float] = ()
) -> dict[str, Any]:
    """The predictor of a plan. It numbers the splits and the leaves of all trees separately."""

    def joined(name: str) -> Any:
        return numpy.concatenate([getattr(tree, name) for tree in trees])

    sizes = [len(tree.is_leaf) for tree in trees]
    starts = numpy.cumsum([0, *sizes[:-1]])
    is_leaf = joined("is_leaf")
    is_split = ~is_leaf
    branches = numpy.where(is_leaf, -is_leaf.cumsum(), is_split.cumsum() - 1).astype("i4")
    roots_of_splits = starts.repeat(sizes)[is_split]
    with_sets = [(start, tree) for start, tree in zip(starts, trees, strict=True) if len(tree.category_nodes)]
    arrays = {
        "roots": branches[starts],
        "features": joined("features")[is_split].astype("u4"),
        "thresholds": joined("thresholds")[is_split].astype("f8"),
        "gap_goes_left": joined("gap_goes_left")[is_split].astype("u1"),
        "left": branches[joined("left")[is_split] + roots_of_splits],
        "right": branches[joined("right")[is_split] + roots_of_splits],
        "category_splits": flat([branches[start + tree.category_nodes] for start, tree in with_sets], "u4"),
        "category_bits": flat([tree.category_bits for _, tree in with_sets], "u4"),
        "category_words": CATEGORY_WORDS,
        "leaf_width": trees[0].values.shape[1],
        "leaf_scores": numpy.repeat([tree.first_score for tree in trees], sizes)[is_leaf].astype("u4"),
        "leaf_values": flat([tree.values[tree.is_leaf] for tree in trees], "f8"),
        "initial": [float(number) for number in initial],
        "factors": [float(factor)] * len(initial),
        "bases": [float(number) for number in bases] or [0.0] * len(initial),
    }
    return {"trees": arrays}


def flat(arrays: Sequence[Any], dtype: str) -> Any:
    return numpy.concatenate(arrays or [()], axis=None).astype(dtype, copy=False)


def tree_of(estimator: Any) -> Tree:
    with part("one of its trees"):
        if exact_class(estimator) not in TREES:
            raise other_class(estimator)
    tree = estimator.tree_
    left, right = tree.children_left, tree.children_right
    values = tree.value.reshape(tree.node_count, -1)
    return Tree(left < 0, tree.feature, tree.threshold, tree.missing_go_to_left, left, right, values)


def export_forest(model: Any, rows: Rows) -> Exported:
    """A single tree is a forest of one."""
    estimators = getattr(model, "estimators_", [model])
    trees = [tree_of(estimator) for estimator in estimators]
    # A factor of 1 / n would round differently, and so break ties between classes in another way.
    mean: list[Step] = [{"divide": float(len(trees))}]
    if not hasattr(model, "classes_"):
        outputs = {"predict": Output(mean)}
    elif model.n_outputs_ == 1:
        outputs = {"predict": Output([*mean, "best"], model.classes_), "predict_proba": Output(mean)}
    else:
        raise Prevented("it is a classifier with several targets")
    takes_gaps = estimators[0]._support_missing_values(rows.example)
    refusals = ["refuse_infinite"] if takes_gaps else ["refuse_infinite", "refuse_gap"]
    features = rows.features(model.n_features_in_, "to_single", *refusals)
    return Exported.of(LIBRARY, features, tree_arrays(trees, [0.0] * trees[0].values.shape[1]), outputs)


def export_isolation_forest(model: Any, rows: Rows) -> Exported:
    """The raw score is the sum of the depths at which the trees isolate a row."""
    from sklearn.ensemble._iforest import _average_path_length

    usual_depth = len(model.estimators_) * float(_average_path_length([model._max_samples])[0])
    if not usual_depth:
        raise Prevented("it has trees of a single row")
    trees = []
    for index, tree in enumerate(map(tree_of, model.estimators_)):
        depths = model._decision_path_lengths[index] + model._average_path_length_per_tree[index] - 1.0
        is_subsampled = model._max_features != model.n_features_in_
        tested = model.estimators_features_[index][tree.features.clip(0)] if is_subsampled else tree.features
        # In a sparse matrix, NaN is compared like any number.
        gap_goes_left = tree.gap_goes_left * (not rows.is_sparse)
        trees.append(replace(tree, features=tested, gap_goes_left=gap_goes_left, values=depths[:, None]))
    score: list[Step] = [{"multiply": -math.log(2) / usual_depth}, "exp", {"multiply": -1.0}]
    outputs = {
        "predict": Output([{"at_least": least_inlier_depth(model.offset_, usual_depth)}], numpy.array([-1, 1])),
        "score_samples": Output(score),
        "decision_function": Output([*score, {"add": -float(model.offset_)}]),
    }
    features = rows.features(model.n_features_in_, "to_single", *rows.refusals_of(model.score_samples))
    return Exported.of(LIBRARY, features, tree_arrays(trees, [0.0]), outputs)


def least_inlier_depth(offset: float, usual_depth: float) -> float:
    """`offset` may be the exact score of a training row, so the label must not depend on how the engine rounds `exp`."""
    # At the second depth, the score is zero.
    outlier, inlier = -usual_depth, 2048 * usual_depth
    while outlier < (middle := (outlier + inlier) / 2) < inlier:
        if -(2 ** -numpy.array([middle / usual_depth]))[0] < offset:
            outlier = middle
        else:
            inlier = middle
    return inlier


def export_gradient_boosting(model: Any, rows: Rows) -> Exported:
    if model.init not in (None, "zero"):
        raise Prevented("it has a custom `init` estimator")
    trees = []
    for stage in model.estimators_:
        for score, tree in enumerate(map(tree_of, stage)):
            trees.append(replace(tree, values=tree.values * model.learning_rate, first_score=score))
    initial = model._raw_predict_init(numpy.zeros((1, model.n_features_in_), "f4"))[0]
    features = rows.features(model.n_features_in_, "to_single", "refuse_infinite", "refuse_gap")
    return Exported.of(LIBRARY, features, tree_arrays(trees, initial), boosting_outputs(model, {"at_least": 0.0}))


def export_histogram_boosting(model: Any, rows: Rows) -> Exported:
    if model._preprocessor is not None:
        rows = categories_first(model, rows)
    trees = [histogram_tree(tree, score) for stage in model._predictors for score, tree in enumerate(stage)]
    predictor = tree_arrays(trees, model._baseline_prediction.ravel())
    rows.inputs.splits.append((rows.values, predictor["trees"]["features"], predictor["trees"]["thresholds"]))
    return Exported.of(LIBRARY, rows.features(model.n_features_in_), predictor, boosting_outputs(model, {"above": 0.0}))


def categories_first(model: Any, rows: Rows) -> Rows:
    """Histogram boosting encodes its categorical features, and its trees count them before the others."""
    if len(rows.values) != model.n_features_in_:
        raise Prevented(f"it has {model.n_features_in_} features and gets {len(rows.values)} columns")
    encoder = model._preprocessor.named_transformers_["encoder"]
    categorical = rows.select(numpy.flatnonzero(model.is_categorical_))
    read = [(place, known, range(place, place + 1)) for place, known in enumerate(encoder.categories_)]
    values = [codes for [codes] in categorical.encoded(read, encoder.transform)]
    return replace(rows, values=[*values, *rows.select(numpy.flatnonzero(~model.is_categorical_)).values])


def histogram_tree(predictor: Any, score: int) -> Tree:
    nodes = predictor.nodes
    is_leaf = nodes["is_leaf"] != 0
    category_nodes = numpy.flatnonzero((nodes["is_categorical"] != 0) & ~is_leaf)
    bits = predictor.raw_left_cat_bitsets[nodes["bitset_idx"][category_nodes]]
    splits = (nodes[name] for name in ("feature_idx", "num_threshold", "missing_go_to_left", "left", "right"))
    features, thresholds, gap_goes_left, left, right = splits
    values = nodes["value"][:, None]
    return Tree(is_leaf, features, thresholds, gap_goes_left, left, right, values, score, category_nodes, bits)


def boosting_outputs(model: Any, is_second_class: Step) -> dict[str, Output]:
    link = LINKS.get(type(model._loss.link).__name__)
    if not isinstance(model.loss, str) or link is None:
        raise Prevented("it has a custom loss")
    if not hasattr(model, "classes_"):
        return {"predict": Output(link)}
    label = Output([is_second_class if len(model.classes_) == 2 else "best"], model.classes_)
    return {"predict": label, "predict_proba": Output(link), "decision_function": Output()}


EXPORTERS: dict[str, Exporter] = {
    f"sklearn.{name}{task}": exporter
    for name, exporter in {
        "DecisionTree": export_forest,
        "ExtraTree": export_forest,
        "RandomForest": export_forest,
        "ExtraTrees": export_forest,
        "GradientBoosting": export_gradient_boosting,
        "HistGradientBoosting": export_histogram_boosting,
    }.items()
    for task in ("Classifier", "Regressor")
}
EXPORTERS["sklearn.IsolationForest"] = export_isolation_forest
