"""Exports a loaded model as a plan for the native engine, or says what prevents that.

Only exact classes with known settings are exported. The engine then compares the plan with this process, so a library
that predicts otherwise than it is assumed here stays in Python.
"""

import gc
import io
import json
import os
import sys
import time
import warnings
from collections.abc import Callable, Sequence
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import replace
from typing import Any

import numpy

from .. import errors, versions
from ..environments import specifiers
from ..loaded import Call
from ..loaders.independence import LIBRARIES, package_of, predicting_steps
from ..serving import answers, arrays
from ..serving.forms import Named
from ..serving.wire import MISSING_TEXT
from . import (
    bayes,
    boosters,
    catboost,
    linear,
    neighbours,
    plan_file,
    svm,
    trees,
)
from .calibration import export_calibrated
from .columns import through_steps, transformed
from .endings import ended
from .inputs import Inputs
from .mlflow import add_signature
from .own_code import OutOfTime, OwnCode
from .plan_file import Exported, Output, Prevented, exact_class, other_class, part
from .rows import Exporter, Rows
from .threshold_rows import threshold_rows
from .unread_inputs import unread_optional
from .wrappers import export_multi_output, export_voting

# The node looks for these beside the model's folder.
PLAN_FILE = "model.plan"
REFERENCE_FILE = "reference-rows.json"
# The check compares every column of a preprocessor's result, on thousands of rows.
TRANSFORMED_COLUMNS_MAX = 2048
ADVICE_SECONDS = 2
# Estimators of earlier releases lack attributes that the exporters read.
OLDEST_SKLEARN = "1.4"
PUSH_NATIVE = "push it with `--engine native`"
SEARCHES = {f"sklearn.{name}SearchCV" for name in ("Grid", "Randomized", "HalvingGrid", "HalvingRandom")}

TIES = (
    "its bins or histogram boosting split at training values of a projection, a logarithm, a power or a sine, where the "
    "native engine's rounding may decide a tie"
)

# By the class of a pickled object.
EXPORTERS: dict[str, Exporter] = {
    **bayes.EXPORTERS,
    **boosters.EXPORTERS,
    **catboost.EXPORTERS,
    **linear.EXPORTERS,
    **neighbours.EXPORTERS,
    **svm.EXPORTERS,
    **trees.EXPORTERS,
}
# The same for the classes that hold other estimators. These also get the function that exports one.
WRAPPERS = {
    "sklearn.CalibratedClassifierCV": export_calibrated,
    **{f"sklearn.MultiOutput{task}": export_multi_output for task in ("Classifier", "Regressor")},
    **{f"sklearn.Voting{task}": export_voting for task in ("Classifier", "Regressor")},
}
# By the kind of a library's own file.
FILE_EXPORTERS: dict[str, Exporter] = {
    "xgboost": boosters.export_xgboost_file,
    "lightgbm": boosters.export_lightgbm_file,
    "catboost": catboost.export_catboost_file,
}
# The method of a pickled object that each output comes from, as in `estimators.prediction_of`.
METHODS = {"label": "predict", "probabilities": "predict_proba"}


def export(runs: Any, kind: str, traces: bool = False) -> dict[str, str]:
    """Writes the plan, and returns the entry `plan` of the model's description."""
    own_code = OwnCode(runs, export_estimator) if traces else None

    def write() -> None:
        plan, inputs = plan_of(runs, kind, own_code)
        plan_file.write(os.path.join(os.pardir, PLAN_FILE), plan)
        write_reference_rows(runs.loaded.reference_rows, threshold_rows(inputs, runs.sample))
        ignored = [runs.inputs[index]["name"] for index in plan.get("ignored_inputs", ())]
        runs.loaded = replace(runs.loaded, ignored=ignored)
        if inputs.has_ties:
            versions.detail(f"The model may differ from Python, because {TIES}.")
        if own_code and own_code.started and (dropped := own_code.started.trace.dropped):
            versions.detail(f"Compiled code prints and logs nothing, so it leaves out {dropped}.")

    reason = obstacle_to(write)
    if reason == TIES:
        versions.speed(f"{PUSH_NATIVE}, if you accept its rounding")
        runs.correction = runs.correction or "it now runs in Python, which decides ties as in training"
    return {"prevented": reason} if reason else {"file": PLAN_FILE}


def advise(runs: Any, kind: str) -> None:
    """Tells the user who pushes own code whether `--engine native` would compile it, or what else would help."""
    if runs.loaded.is_stateless or not has_predictor():
        return
    own_code = OwnCode(runs, export_estimator, time.monotonic() + ADVICE_SECONDS)
    try:
        reason = obstacle_to(lambda: plan_of(runs, kind, own_code))
    except OutOfTime:
        return
    if not reason:
        versions.speed(PUSH_NATIVE)
    elif kind != "code" and own_code.is_met:
        versions.detail(f"`--engine native` would not compile its code, because {reason}")
    elif kind == "code" and runs.loaded.is_declared and not runs.loaded.declares_no_state:
        # Without `independent_rows`, the node advises both.
        versions.speed("set `stateless = True` in model.py, if that is true of your code")


def has_predictor() -> bool:
    """Whether the process holds a model of a library that compiles. Code around a network needs no advice."""
    return any(package_of(kind) in LIBRARIES and hasattr(kind, "predict") for kind in set(map(type, gc.get_objects())))


def obstacle_to(attempt: Callable[[], object]) -> str | None:
    ignored = io.StringIO()
    try:
        with (
            redirect_stdout(ignored),
            redirect_stderr(ignored),
            warnings.catch_warnings(),
            numpy.errstate(all="ignore"),
        ):
            warnings.simplefilter("ignore")
            attempt()
    except Prevented as prevented:
        return str(prevented)
    except OutOfTime:
        raise
    except Exception as error:  # noqa: BLE001 - the model still runs in Python
        version, cause = getattr(sys.modules.get("sklearn"), "__version__", OLDEST_SKLEARN), ""
        if specifiers.release(version) < specifiers.release(OLDEST_SKLEARN):
            cause = f", probably because scikit-learn {version} is older than {OLDEST_SKLEARN}"
        # The text of an error may quote the sample.
        return f"exporting it failed with {type(error).__name__}{cause}"
    return None


def write_reference_rows(*tables: Sequence[Any]) -> None:
    """Writes a list for each row. A number is written as text, because JSON has neither NaN nor infinities."""

    def cell(value: Any) -> dict[str, str | None]:
        if isinstance(value, bytes):
            return {"text": None if value == MISSING_TEXT else value.decode()}
        return {"number": repr(float(value))}

    with open(os.path.join(os.pardir, REFERENCE_FILE), "w") as file:
        json.dump([list(map(cell, row)) for tensors in tables for row in zip(*tensors, strict=True)], file)


def plan_of(runs: Any, kind: str, own_code: OwnCode | None) -> tuple[dict[str, Any], Inputs]:
    """`own_code` is None unless the user has asked for the native engine."""
    call = runs.loaded.call
    if runs.loaded.export_obstacle:
        raise Prevented(runs.loaded.export_obstacle)
    if runs.json_outputs:
        raise Prevented("it returns JSON values")
    if kind == "code" and (runs.loaded.parameters or runs.loaded.takes_any_parameter):
        raise Prevented("its `predict` takes `params`")
    if kind == "code" and not isinstance(runs.form, Named):
        call = Call(runs.predict)
    if call is None:
        if kind == "mlflow":
            raise Prevented("it is an MLflow model with params, or with more than an estimator on a table or matrix")
        raise Prevented("it takes no plain table or matrix")
    for label in runs.loaded.misread:
        raise Prevented(f"its input '{label}' does not reach the categories that it has learned")
    inputs = Inputs(runs, call, own_code)
    library = call.library or (kind if kind in FILE_EXPORTERS else None)
    method = call.method if hasattr(call.model, call.method) or not hasattr(call.model, "transform") else "transform"
    if kind == "code":
        exported = inputs.tracer().function(call.model, Rows.of(inputs))
    elif method == "transform":
        exported = export_preprocessor(call.model, Rows.of(inputs), runs.outputs)
    else:
        exported = export_estimator(call.model, Rows.of(inputs), library)
    if call.is_through_mlflow:
        add_signature(runs, inputs)
    tracer = own_code.started if own_code else None
    methods = {} if library or tracer and tracer.is_whole else METHODS | {"output": method}
    outputs = exported.outputs | {
        name: exported.outputs[one] for name, one in methods.items() if one in exported.outputs
    }
    if call.ending:
        answer = runs.named(answers.fields_of(runs.predict(runs.as_request(runs.loaded.samples[0][:1])[1])))
        if not library and "probabilities" not in outputs:
            del outputs["label"]
        outputs = ended(call.ending, outputs, answer)
    if inputs.has_ties and not own_code:
        raise Prevented(TIES)
    ignored = [place for place, spec in enumerate(runs.inputs) if spec["name"] in runs.loaded.ignored]
    further = {
        name: typed(exported.outputs[name], spec) for name, spec in runs.scores.items() if name in exported.outputs
    }
    plan = {
        "library": "Python" if tracer else exported.library,
        **inputs.shared_parts(),
        "members": exported.members,
        "outputs": [typed(outputs[spec["name"]], spec) for spec in runs.outputs],
        "further_scores": further,
        **({"ignored_inputs": ignored} if ignored else {}),
        **({"own_code": tracer.header()} if tracer else {}),
    }
    if tracer and not call.is_through_mlflow and not call.takes_records:
        plan["ignored_inputs"] = unread_optional(runs, inputs, plan)
    return plan, inputs


def export_preprocessor(model: Any, rows: Rows, outputs: Sequence[dict[str, Any]]) -> Exported:
    rows = transformed(model, rows)
    width = len(rows.values)
    if [(spec["name"], list(spec["shape"])) for spec in outputs] != [("output", [-1, width])]:
        raise Prevented("its `transform` gives no single matrix")
    if width > TRANSFORMED_COLUMNS_MAX:
        raise Prevented(f"its `transform` gives more than {TRANSFORMED_COLUMNS_MAX} columns")
    return Exported.of(trees.LIBRARY, rows.features(width), "features", {"transform": Output()})


def export_estimator(model: Any, rows: Rows, library: str | None = None) -> Exported:
    """`library` is set if the model, or its last step, is a booster's own file."""
    if library and type(model).__name__ != "Pipeline":
        return FILE_EXPORTERS[library](model, rows)
    if rows.inputs.own_code and errors.is_own_class(type(model)):
        exported: Exported = rows.inputs.tracer().model(model, rows)
        return exported
    name = exact_class(model)
    if (
        name.startswith("catboost")
        and rows.inputs.is_traced
        and list(map(str, rows.labels)) not in ([], model.feature_names_)
    ):
        raise Prevented("it gets other columns than in training, or in another order")
    if name in SEARCHES:
        with part("its best estimator"):
            return export_estimator(model.best_estimator_, rows)
    if name == "sklearn.Pipeline":
        *steps, (last_name, last) = predicting_steps(model)
        rows = through_steps(steps, rows)
        with part(f"its step '{last_name}'"):
            return export_estimator(last, rows, library)
    if name in WRAPPERS:
        return WRAPPERS[name](model, rows, export_estimator)
    if name == "sklearn.FrozenEstimator":
        return export_estimator(model.estimator, rows)
    if name not in EXPORTERS:
        raise other_class(model)
    if name.startswith("sklearn.HistGradientBoosting") and rows.is_inexact:
        rows.inputs.has_ties = True
    return EXPORTERS[name](model, rows)


def typed(output: Output, spec: dict[str, Any]) -> dict[str, Any]:
    """An output in the datatype of its description, which for a stored version is the registered one."""
    datatype = spec["datatype"]
    stored = {"steps": output.steps, **({"join": output.join} if output.join else {})}
    if output.labels is not None:
        labels = arrays.tensor(output.labels)
        raw = [bytes(arrays.raw(labels[place : place + 1], datatype)) for place in range(len(labels))]
        return stored | {"labels": raw}
    is_whole = any(plan_file.name_of(step) in ("best", "above", "slice") for step in output.steps[-1:])
    if datatype not in ("FP32", "FP64") and not (is_whole and datatype in ("INT32", "INT64")):
        raise Prevented(f"its output '{spec['name']}' has the type {datatype}")
    return stored | {"labels": None}
