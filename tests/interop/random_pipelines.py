"""Generates pipelines of the steps that the native engine supports, and tables with drawn column types."""

import random

import lightgbm
import numpy as np
import pandas as pd
import xgboost
from native_cases import BINARY, CLASSES, MIXED
from sklearn import ensemble
from sklearn.base import clone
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

# Each value occurs many times, so it is a threshold of a booster.
ROUNDED = MIXED.round(1)
HAS_GAP = ROUNDED.plan.isna()
FLOATS = ["float32", "float32", "float64", "Float32", "Float64"]
# The forms that each column may have.
COLUMNS = {
    "age": [ROUNDED.age.astype(dtype) for dtype in FLOATS],
    "net income": [ROUNDED["net income"].astype(dtype) for dtype in FLOATS],
    "visits": [ROUNDED.visits.astype(dtype) for dtype in ("int64", "int8", "Int16", "float32")],
    "member": [ROUNDED.member, ROUNDED.member.astype("boolean"), ROUNDED.member.astype(object).mask(HAS_GAP, None)],
    "plan": [
        ROUNDED.plan,
        ROUNDED.plan.astype("category"),
        *(ROUNDED.plan.astype(object).mask(HAS_GAP, missing) for missing in (None, np.nan)),
    ],
    "branch": [ROUNDED.branch, ROUNDED.branch.astype("category"), (ROUNDED.branch / 100).astype("float32")],
}
# Each says whether it takes gaps in a sparse matrix, and such a matrix at all.
ESTIMATORS = [
    (xgboost.XGBClassifier(n_estimators=8, max_depth=4, n_jobs=1, enable_categorical=True), True, True),
    (ensemble.HistGradientBoostingRegressor(max_iter=6), True, False),
    (ensemble.RandomForestClassifier(n_estimators=6, random_state=1), False, True),
    (lightgbm.LGBMClassifier(n_estimators=8, n_jobs=1, verbose=-1, min_child_samples=5), True, True),
    (ensemble.GradientBoostingRegressor(n_estimators=6, random_state=1), False, True),
]
DRAWS_MAX = 20


def fitted(seed):
    """A fitted `pipeline` and its table. Types are drawn again if the libraries cannot train on them."""
    chance, (estimator, *takes) = random.Random(seed), ESTIMATORS[seed // 2 % len(ESTIMATORS)]
    for _ in range(DRAWS_MAX):
        table = pd.DataFrame({name: chance.choice(forms) for name, forms in COLUMNS.items()})
        try:
            return pipeline(seed, clone(estimator), *takes).fit(table, CLASSES if seed % 3 else BINARY), table
        except (TypeError, ValueError):
            continue
    raise AssertionError(f"no table fits the pipeline of seed {seed}")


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
