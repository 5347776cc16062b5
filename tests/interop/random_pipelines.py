"""Generates pipelines of the steps that the native engine supports."""

import random

from sklearn.compose import ColumnTransformer
from sklearn.impute import SimpleImputer
from sklearn.pipeline import Pipeline
from sklearn.preprocessing import (
    MaxAbsScaler,
    MinMaxScaler,
    OneHotEncoder,
    OrdinalEncoder,
    RobustScaler,
    StandardScaler,
    TargetEncoder,
)


def pipeline(seed, estimator, takes_gaps, takes_sparse):
    """A pipeline for `native_cases.MIXED`. Consecutive seeds take turns with the scalers and the encoders."""
    chance = random.Random(seed)
    is_sparse = takes_sparse and seed % 2 == 0
    scalers = [StandardScaler(), MinMaxScaler(clip=True), RobustScaler(), MaxAbsScaler(), "passthrough"]
    encoders = [
        OneHotEncoder(handle_unknown="ignore", sparse_output=is_sparse),
        OrdinalEncoder(handle_unknown="use_encoded_value", unknown_value=-1, encoded_missing_value=-2),
        OneHotEncoder(drop="first", sparse_output=is_sparse),
        TargetEncoder(),
        OneHotEncoder(handle_unknown="infrequent_if_exist", min_frequency=20, sparse_output=is_sparse),
        OrdinalEncoder(encoded_missing_value=-1),
    ]
    imputers = [
        SimpleImputer(),
        SimpleImputer(strategy="median", add_indicator=True),
        SimpleImputer(strategy="constant", fill_value=-1),
        *(["passthrough"] if takes_gaps else []),
    ]
    text_imputers = [SimpleImputer(strategy="most_frequent"), SimpleImputer(strategy="constant"), "passthrough"]
    numbers = Pipeline([("impute", chance.choice(imputers)), ("scale", scalers[seed % len(scalers)])])
    categories = Pipeline([("impute", chance.choice(text_imputers)), ("encode", encoders[seed % len(encoders)])])
    branches = [
        ("numbers", numbers, ["age", *chance.sample(["net income", "visits"], chance.randint(0, 2))]),
        ("categories", categories, ["plan", *chance.sample(["branch", "member"], chance.randint(0, 2))]),
    ]
    remainder = chance.choice(["drop", "passthrough"])
    columns = ColumnTransformer(branches, remainder=remainder, sparse_threshold=float(is_sparse))
    rescale = chance.choice([StandardScaler(with_mean=False), "passthrough"])
    model = Pipeline([("columns", columns), ("rescale", rescale), ("predict", estimator)])
    return model.set_output(transform="pandas") if not is_sparse and chance.random() < 0.5 else model
