"""Loads what was pushed: a folder with model.py, a model of MLflow, or a single file of a known library."""

import importlib
from dataclasses import replace

from .. import event_loop
from ..errors import NotServable
from ..loaded import Loaded
from .parameters import with_parameters


def ways_to_call(kind, file, steps, version):
    """Loads the model, and yields functions that each prepare one way to call it, the best one first."""
    if kind == "code":
        return [lambda: load_code(version)]
    if kind == "mlflow":
        from . import mlflow_models

        return mlflow_models.ways_to_call(version)
    from . import boosters, estimators, features

    if kind == "joblib":
        from . import steps as of_steps

        if steps:
            return of_steps.ways_to_call(steps, version)
        model = estimators.read_object(file)
        of_steps.refuse_collection(model, "")
        return of_steps.ways_of_object(model, version)
    return features.ways_to_call(boosters.LOADERS[kind](file, version), version)


def load_code(version):
    model = importlib.import_module("model")
    samples = getattr(model, "samples", None)
    if samples is None:
        samples = [getattr(model, "sample", None)]
    takes_one_row = not callable(getattr(model, "predict", None))
    predict = getattr(model, "predict_row", None) if takes_one_row else model.predict
    if not callable(predict):
        raise NotServable("model.py has no function `predict` or `predict_row`")
    if not samples or any(sample is None for sample in samples):
        raise NotServable("model.py has no `sample`, which shows what `predict` takes")
    is_declared = getattr(model, "independent_rows", None) is True
    doubt = None if is_declared else "model.py does not set `independent_rows = True`"
    takes_probes = getattr(model, "health_probes", None)
    if not isinstance(takes_probes, bool | None):
        raise NotServable("`health_probes` in model.py must be True or False")
    loaded = Loaded(samples, predict, doubt, is_declared=is_declared, takes_probes=takes_probes)
    loaded = replace(loaded, declares_no_state=getattr(model, "stateless", None) is True)
    loaded = with_parameters(loaded, getattr(model, "params", None))
    if takes_one_row:
        from .row_function import over_rows

        return over_rows(loaded, predict, version)
    if event_loop.is_async(predict):
        loaded = event_loop.with_event_loop(loaded)
    return loaded
