"""Exports the nearest neighbours of scikit-learn, with its own k-d tree or as a search of all rows."""

from typing import Any

import numpy

from .plan_file import Exported, Output, Prevented, stored_rows
from .rows import FINITE, Exporter, Rows
from .trees import LIBRARY

MEASURES = {
    **dict.fromkeys(("euclidean", "l2"), "squared_distance"),
    **dict.fromkeys(("manhattan", "cityblock", "l1"), "manhattan"),
}
# With more stored numbers than these, the engine has little lead over the library's matrix products in a batch.
SEARCHED_NUMBERS_MAX = 1 << 18
# So many training rows are searched for ties.
TRIED_ROWS = 256
# The library's distances are this uncertain, because it computes them from squared lengths.
ROUNDING = 1e-6


def export_classifier(model: Any, rows: Rows) -> Exported:
    if model.outputs_2d_:
        raise Prevented("it is a classifier with several targets")
    targets = {"width": len(model.classes_), "targets": {"classes": model._y.astype("u4")}}
    return neighbours(model, rows, targets, {"predict": Output(["best"], model.classes_), "predict_proba": Output()})


def export_regressor(model: Any, rows: Rows) -> Exported:
    numbers = numpy.asarray(model._y, "f8").reshape(model.n_samples_fit_, -1)
    return neighbours(model, rows, {"width": numbers.shape[1], "targets": {"numbers": numbers}}, {"predict": Output()})


def neighbours(model: Any, rows: Rows, targets: dict[str, Any], outputs: dict[str, Output]) -> Exported:
    metric = model.effective_metric_
    if not isinstance(metric, str) or metric not in MEASURES or model.metric_params:
        raise Prevented("it has another metric than the Euclidean or the Manhattan one")
    if callable(model.weights):
        raise Prevented("it has a function as its `weights`")
    if model._fit_method not in SEARCHES:
        raise Prevented("it searches a ball tree")
    if rows.is_projected and has_ties(model):
        raise Prevented("it gets projected features, whose rounding decides between rows at the same distance")
    predictor = targets | {
        "search": SEARCHES[model._fit_method](model),
        "measure": MEASURES[metric],
        "count": int(model.n_neighbors),
        "weighs_by_distance": model.weights == "distance",
    }
    return Exported.of(LIBRARY, rows.features(model.n_features_in_, *FINITE), {"neighbours": predictor}, outputs)


def kd_tree(model: Any) -> dict[str, Any]:
    stored, places, nodes, bounds = map(numpy.asarray, model._tree.get_arrays())
    leaves = nodes[len(nodes) // 2 :]
    if nodes["is_leaf"].sum() != len(leaves) or not leaves["is_leaf"].all():
        raise Prevented("it has an incomplete k-d tree")
    arrays = {
        "rows": stored[places].astype("f8"),
        "places": places.astype("u4"),
        "leaf_ends": leaves["idx_end"].astype("u4"),
        "bounds": bounds.swapaxes(0, 1).astype("f8"),
    }
    return {"kd_tree": arrays}


def brute_force(model: Any) -> dict[str, Any]:
    """Rounding and threads decide between rows at the same distance, so no other program can repeat the choice."""
    stored = model._fit_X
    is_sparse = hasattr(stored, "toarray")
    if is_sparse and MEASURES[model.effective_metric_] == "manhattan":
        raise Prevented("it has the Manhattan metric for a sparse matrix")
    if model.weights == "distance" and MEASURES[model.effective_metric_] != "manhattan":
        raise Prevented("it searches by brute force, and rounding decides the weight of a very near row")
    if stored.size > SEARCHED_NUMBERS_MAX:
        raise Prevented(f"it compares each row with more than {SEARCHED_NUMBERS_MAX:,} numbers")
    if has_ties(model):
        raise Prevented("it searches by brute force, and rounding decides between rows at the same distance")
    return {"brute_force": stored_rows(stored)}


def has_ties(model: Any) -> bool:
    """Whether some training row is as far from its last neighbour as from the next row."""
    count, rows = model.n_neighbors, model.n_samples_fit_
    if count >= rows:
        return False
    distances, _ = model.kneighbors(model._fit_X[:: -(-rows // TRIED_ROWS)], count + 1)
    return bool(numpy.isclose(distances[:, -2], distances[:, -1], rtol=ROUNDING, atol=ROUNDING).any())


SEARCHES = {"kd_tree": kd_tree, "brute": brute_force}
EXPORTERS: dict[str, Exporter] = {
    "sklearn.KNeighborsClassifier": export_classifier,
    "sklearn.KNeighborsRegressor": export_regressor,
}
