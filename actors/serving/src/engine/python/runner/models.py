"""Loads what was pushed: a folder with model.py, a model of MLflow, or a single file of a known library."""

import importlib
import json
import os

from . import independence, versions
from .errors import NotServable

SAMPLE_NEEDED = (
    "give rows like those that it was trained on: by `--sample FILE` at the push, or as sample.csv in a folder with it"
)


def load(kind, file):
    """Samples of the input, the function that answers them, and the reason why that function may mix the rows of a
    call. The reason is None if the model is known or declared to treat rows independently."""
    if kind == "code":
        return load_code()
    if kind == "mlflow":
        return load_mlflow()
    model, predict, features, names = FILES[kind](file)
    doubt = independence.doubt_about(model)
    sample = sample_beside()
    if sample is not None:
        if kind == "lightgbm" and model.pandas_categorical is None and len(text_columns(sample)):
            doubt = "it has no stored categories, so LightGBM numbers the texts anew in each call"
        return [sample], predict, doubt
    if features is None:
        raise NotServable(f"it does not say how many features it takes; {SAMPLE_NEEDED}")
    sample = rows_of_numbers(features, names)
    try:
        predict(sample)
    except Exception as error:
        if versions.advice(error):
            raise
        raise NotServable(f"it takes more than numbers; {SAMPLE_NEEDED} ({type(error).__name__}: {error})") from error
    return [sample], predict, doubt


def load_code():
    model = importlib.import_module("model")
    samples = getattr(model, "samples", None)
    if samples is None:
        samples = [getattr(model, "sample", None)]
    if not callable(getattr(model, "predict", None)):
        raise NotServable("model.py has no function `predict`")
    if not samples or any(sample is None for sample in samples):
        raise NotServable("model.py has no `sample`, which shows what `predict` takes")
    is_declared = getattr(model, "independent_rows", None) is True
    return samples, model.predict, None if is_declared else "model.py does not set `independent_rows = True`"


def load_mlflow():
    import mlflow.pyfunc

    model = mlflow.pyfunc.load_model(".")
    sample = sample_beside()
    if sample is None:
        sample = model.input_example
    if sample is None:
        raise NotServable(f"it was logged without an input_example; {SAMPLE_NEEDED}")
    return [sample], model.predict, independence.doubt_about_mlflow(model)


def sample_beside():
    """Rows of the file that `--sample` has put beside the model."""
    if os.path.exists("sample.csv"):
        import pandas

        return pandas.read_csv("sample.csv")
    if not os.path.exists("sample.json"):
        return None
    with open("sample.json") as file:
        rows = json.load(file)
    if isinstance(rows, list) and rows and isinstance(rows[0], list):
        import numpy

        return numpy.asarray(rows)
    import pandas

    return pandas.DataFrame(rows)


def rows_of_numbers(features, names):
    """Two rows for a model with this number of features, which may have names."""
    import numpy

    rows = numpy.arange(2.0 * features).reshape(2, features) / 10
    if names is None:
        return rows
    import pandas

    return pandas.DataFrame(rows, columns=list(names))


def load_joblib(file):
    import joblib

    model = joblib.load(file)
    if not hasattr(model, "predict"):
        raise NotServable(f"it holds a {type(model).__name__}, which has no `predict`; push a folder with model.py")
    predict = model.predict
    if hasattr(model, "predict_proba"):

        def predict(rows):
            return {"label": model.predict(rows), "probabilities": model.predict_proba(rows)}

    return model, predict, getattr(model, "n_features_in_", None), getattr(model, "feature_names_in_", None)


def load_xgboost(file):
    import xgboost

    model = xgboost.Booster()
    with open(file, "rb") as saved:
        model.load_model(bytearray(saved.read()))
    if "c" in (model.feature_types or []):
        raise NotServable("it has categories, whose numbers only its training knows; push a folder with model.py")
    return model, lambda rows: model.predict(xgboost.DMatrix(rows)), model.num_features(), model.feature_names


def load_lightgbm(file):
    import lightgbm

    with open(file) as saved:
        model = lightgbm.Booster(model_str=saved.read())

    def predict(rows):
        if len(texts := text_columns(rows)):
            rows = rows.astype({name: "category" for name in texts})
        return model.predict(rows)

    names = model.feature_name()
    return model, predict, len(names), None if names[0] == "Column_0" else names


def text_columns(rows):
    return rows.select_dtypes(["object", "string"]).columns if hasattr(rows, "select_dtypes") else []


def load_catboost(file):
    import catboost

    model = catboost.CatBoost()
    with open(file, "rb") as saved:
        model.load_model(blob=saved.read())
    wanted = "Probability" if len(model.classes_) else "RawFormulaVal"
    threads = int(os.environ["OMP_NUM_THREADS"])

    def predict(rows):
        return model.predict(rows, prediction_type=wanted, thread_count=threads)

    names = model.feature_names_
    return model, predict, len(names), None if names[0] == "0" else names


FILES = {"joblib": load_joblib, "xgboost": load_xgboost, "lightgbm": load_lightgbm, "catboost": load_catboost}
