"""Exports the models of XGBoost and LightGBM as the library's own file, which the engine reads."""

import json
import math
import re
from dataclasses import replace
from typing import Any

import numpy

from ..loaders.boosters import XGBOOST_3_4, installed_xgboost
from .plan_file import Exported, Output, Prevented, Step, exact_class, part
from .rows import Exporter, Rows, dtype_of

# The steps from a margin to the result of `Booster.predict`, by objective.
XGBOOST_LINKS: dict[str, tuple[Step, ...]] = {
    **{f"reg:{loss}error": () for loss in ("squared", "squaredlog", "pseudohuber", "absolute", "quantile")},
    **dict.fromkeys(("rank:pairwise", "rank:ndcg", "rank:map", "binary:logitraw"), ()),
    **dict.fromkeys(("binary:logistic", "reg:logistic"), ("logistic_single",)),
    **dict.fromkeys(
        ("count:poisson", "reg:gamma", "reg:tweedie", "survival:cox", "survival:aft"), ("exp", "to_single")
    ),
    "binary:hinge": ({"above": 0.0},),
    "multi:softprob": ("softmax_single",),
    "multi:softmax": ("best",),
}
# Every integer up to this one is a float32.
SINGLE_INTEGER_MAX = 2**24
SORTS_QUANTILES = "it has several quantiles, which XGBoost sorts since 3.4"


def export_xgboost_booster(booster: Any, rows: Rows, rounds: int | None = None, missing: Any = None) -> Exported:
    """`Booster.predict` takes a DMatrix, which refuses infinity."""
    return xgboost_trees(booster, rows, rounds, "to_single", *gaps_for(missing), "refuse_infinite")


def gaps_for(missing: Any) -> list[Step]:
    """XGBoost compares the number that stands for a missing value in float32."""
    return [] if missing is None or math.isnan(missing) else [{"gap_if": float(numpy.float32(missing))}]


def export_xgboost_file(booster: Any, rows: Rows) -> Exported:
    """Has the outputs of `boosters.load_xgboost`."""
    fields = json.loads(booster.attr("scikit_learn") or "{}")
    if booster.attr("sorts_quantiles"):
        raise Prevented(SORTS_QUANTILES)
    rounds = best_rounds(booster) if fields.get("_estimator_type") else None
    exported = export_xgboost_booster(booster, rows, rounds, fields.get("missing"))
    output = exported.outputs["predict"]
    label, probabilities = xgboost_classes(booster, output)
    classes = fields.get("classes_", [])
    if classes != list(range(len(classes))):
        label = Output(label.steps, numpy.array(classes))
    return replace(exported, outputs={"output": output, "label": label, "probabilities": probabilities})


def export_xgboost_estimator(model: Any, rows: Rows) -> Exported:
    if callable(model.objective):
        raise Prevented("it has a custom objective")
    booster = model.get_booster()
    with part("its booster"):
        exact_class(booster)
    exported = xgboost_trees(booster, rows, best_rounds(booster), "to_single", *gaps_for(model.missing))
    if not hasattr(model, "predict_proba"):
        return exported
    output = exported.outputs["predict"]
    label, probabilities = xgboost_classes(booster, output)
    if model.n_classes_ == 2 and "softmax_single" in output.steps:
        # XGBClassifier takes two columns of probabilities for two labels.
        label = Output([*output.steps, {"above": 0.5}])
    return replace(exported, outputs={"predict": label, "predict_proba": probabilities})


def best_rounds(booster: Any) -> int | None:
    best = booster.attr("best_iteration")
    return None if best is None else int(best) + 1


def xgboost_trees(booster: Any, rows: Rows, rounds: int | None, *ops: Step) -> Exported:
    learner = json.loads(booster.save_config())["learner"]
    objective = learner["objective"]["name"]
    if learner["gradient_booster"]["name"] == "gblinear":
        raise Prevented("it has the booster gblinear")
    if objective not in XGBOOST_LINKS:
        raise Prevented(f"it has the objective {objective}")
    has_quantiles = objective == "reg:quantileerror" and int(learner["learner_model_param"]["num_target"]) > 1
    if has_quantiles and installed_xgboost() >= XGBOOST_3_4:
        raise Prevented(SORTS_QUANTILES)
    if rows.is_sparse:
        # XGBoost takes what a sparse matrix does not store for missing.
        gap: Step = {"gap_if": 0.0}
        rows = replace(rows, values=[value if value.stores_zero else value.then(gap) for value in rows.values])
    features = rows.for_booster().features(booster.num_features(), *ops)
    # A slice is a copy. Without names, the engine does not look for the categories in it.
    used = booster[: rounds or booster.num_boosted_rounds()]
    used.feature_names = None
    used.set_attr(scikit_learn=None, best_iteration=None)
    predictor = {"xgboost": bytes(used.save_raw("ubj"))}
    return Exported.of("XGBoost", features, predictor, {"predict": Output(XGBOOST_LINKS[objective])})


def xgboost_classes(booster: Any, output: Output) -> tuple[Output, Output]:
    """The label and the probabilities of a classifier whose booster gives `output`."""
    counts = json.loads(booster.save_config())["learner"]["learner_model_param"]
    if "best" in output.steps:
        return output, Output(["softmax_single"])
    if int(counts["num_class"]) > 1:
        return Output([*output.steps, "best"]), output
    label = Output([*output.steps, {"above": 0.5}])
    has_one_target = int(counts.get("num_target", 1)) == 1
    return label, Output([*output.steps, "with_complement", "to_single"]) if has_one_target else output


def export_lightgbm_booster(booster: Any, rows: Rows) -> Exported:
    # Like `predict`, this stops at the best iteration. The engine needs no categories, because it gets their codes.
    text = booster.model_to_string().rpartition("\npandas_categorical:")[0] + "\n"
    if not re.search(r"^objective=(?!custom)", text, re.MULTILINE):
        raise Prevented("it has a custom objective")
    if "\nis_linear=1" in text:
        raise Prevented("it has linear models in its leaves (`linear_tree`)")
    if not rows.labels and dtype_of(rows.example).kind in "iu":
        # LightGBM rounds a matrix of integers to float32, but not one that has a gap and so arrives as float64.
        thresholds = numpy.array(" ".join(re.findall(r"^threshold=(.*)$", text, re.MULTILINE)).split(), float)
        if any(SINGLE_INTEGER_MAX <= threshold < 2**64 for threshold in abs(thresholds)):
            raise Prevented("it takes a matrix of integers, and LightGBM rounds those beyond 2^24")
    features = rows.for_booster().features(booster.num_feature())
    return Exported.of("LightGBM", features, {"lightgbm": text.encode()}, {"predict": Output(["link"])})


def export_lightgbm_file(booster: Any, rows: Rows) -> Exported:
    exported = export_lightgbm_booster(booster, rows)
    return replace(exported, outputs={"output": exported.outputs["predict"]})


def export_lightgbm_estimator(model: Any, rows: Rows) -> Exported:
    if callable(model.objective):
        raise Prevented("it has a custom objective")
    if model.get_params().get("pred_early_stop"):
        raise Prevented("it sets `pred_early_stop`")
    with part("its booster"):
        exact_class(model.booster_)
    exported = export_lightgbm_booster(model.booster_, rows)
    if not hasattr(model, "predict_proba"):
        return exported
    steps = ["link", "with_complement"] if model.booster_.num_model_per_iteration() == 1 else ["link"]
    outputs = {"predict": Output([*steps, "best"], model.classes_), "predict_proba": Output(steps)}
    # The engine's scores include the factor `sigmoid` and the averaging of a forest, and LightGBM's raw ones do not.
    header = exported.members[0]["predictor"]["lightgbm"].partition(b"\nTree=")[0]
    sigmoid = re.search(rb"^objective=.* sigmoid:(\S+)", header, re.MULTILINE)
    rounds = model.booster_.best_iteration or model.booster_.current_iteration()
    factor = (rounds if b"\naverage_output" in header else 1) / (float(sigmoid[1]) if sigmoid else 1.0)
    outputs["decision_function"] = Output([] if factor == 1 else [{"multiply": factor}])
    return replace(exported, outputs=outputs)


EXPORTERS: dict[str, Exporter] = {
    "xgboost.Booster": export_xgboost_booster,
    "xgboost.XGBClassifier": export_xgboost_estimator,
    "xgboost.XGBRegressor": export_xgboost_estimator,
    "xgboost.XGBRanker": export_xgboost_estimator,
    "xgboost.XGBRFClassifier": export_xgboost_estimator,
    "xgboost.XGBRFRegressor": export_xgboost_estimator,
    "lightgbm.Booster": export_lightgbm_booster,
    "lightgbm.LGBMClassifier": export_lightgbm_estimator,
    "lightgbm.LGBMRegressor": export_lightgbm_estimator,
    "lightgbm.LGBMRanker": export_lightgbm_estimator,
}
