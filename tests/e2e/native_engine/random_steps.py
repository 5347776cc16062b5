"""Generates pipelines of feature-engine, category_encoders, bins, products and isolation forests."""

import random

import category_encoders
import numpy as np
from feature_engine import encoding, imputation, outliers, selection, transformation
from native_cases import BINARY, COUNT
from random_pipelines import BOOSTERS, COLUMNS, DRAWS_MAX, ROUNDED
from sklearn import ensemble, linear_model, tree
from sklearn.base import clone
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import KBinsDiscretizer, OneHotEncoder, PolynomialFeatures, StandardScaler

CATEGORY_ENCODERS = [
    getattr(category_encoders, f"{name}Encoder")
    for names in (
        ("Ordinal", "OneHot", "Binary", "BaseN", "Count"),
        ("Target", "MEstimate", "JamesStein", "WOE", "CatBoost", "LeaveOneOut"),
    )
    for name in names
]
ENGINE_ENCODERS = [
    encoding.OrdinalEncoder(unseen="encode"),
    encoding.OneHotEncoder(top_categories=3),
    encoding.MeanEncoder(unseen="raise"),
    encoding.CountFrequencyEncoder("frequency", missing_values="ignore"),
    encoding.WoEEncoder(fill_value=0.01),
    encoding.OneHotEncoder(drop_last=True),
]
STUMP = tree.DecisionTreeClassifier(max_depth=3, random_state=1)
SELECTORS = [
    selection.DropFeatures(["price"]),
    selection.DropConstantFeatures(tol=0.85),
    selection.DropCorrelatedFeatures(threshold=0.4),
    selection.DropDuplicateFeatures(),
    selection.DropHighPSIFeatures(threshold=0.1),
    selection.SmartCorrelatedSelection(threshold=0.4),
    selection.MRMR(method="FCQ", max_features=4, regression=False),
    selection.ProbeFeatureSelection(STUMP, cv=2),
    selection.RecursiveFeatureAddition(STUMP, cv=2),
    selection.RecursiveFeatureElimination(STUMP, cv=2),
    selection.SelectByInformationValue(["age", "net income"], bins=2, strategy="equal_frequency"),
    selection.SelectByShuffling(STUMP, cv=2, random_state=1),
    selection.SelectBySingleFeaturePerformance(STUMP, cv=2),
    selection.SelectByTargetMeanPerformance(["age", "net income"], bins=2, cv=2),
]
CITIES = [f"city {number}" for number in np.random.default_rng(0).geometric(0.2, COUNT)]


def fitted(seed):
    """A fitted pipeline and its table. Consecutive seeds take turns with the encoders and the selectors."""
    chance = random.Random(seed)
    for _ in range(DRAWS_MAX):
        table = ROUNDED.assign(
            plan=chance.choice(COLUMNS["plan"]),
            city=CITIES,
            price=np.exp(ROUNDED["net income"].to_numpy()[::-1]).round(2),
        )
        table = table.astype(
            {"age": chance.choice(["float32", "float64", "float64"]), "member": chance.choice([bool, int, int])}
        )
        # Under pandas 3, `RareLabelEncoder` behind an imputer fails on a column of objects that has only NaN.
        table = table[chance.sample(list(table), table.shape[1])].infer_objects()
        model = make_pipeline(*map(clone, drawn_steps(seed, chance)))
        try:
            return model.fit(table, BINARY), table
        except (TypeError, ValueError):
            continue
    raise AssertionError(f"no table fits the steps of seed {seed}")


def drawn_steps(seed, chance):
    def sometimes(*steps):
        return [chance.choice(steps)] if chance.random() < 0.6 else []

    gaps, encoded = chance.choice(["raise", "ignore"]), ["plan", "city", *sometimes("branch")]
    options = {"drop_invariant": chance.random() < 0.3, "handle_unknown": chance.choice(["value", "error"])}
    encoders = [kind(cols=encoded, **options) for kind in CATEGORY_ENCODERS]
    encoders += [clone(one).set_params(variables=encoded, ignore_format=True) for one in ENGINE_ENCODERS]
    imputers = [imputation.MeanMedianImputer(), imputation.ArbitraryNumberImputer(-9), imputation.EndTailImputer()]
    bins = KBinsDiscretizer(3, encode="ordinal", strategy=chance.choice(["quantile", "uniform"]))
    expansions = [
        [],
        [StandardScaler(), PolynomialFeatures(interaction_only=chance.random() < 0.5)],
        [clone(bins).set_params(encode=chance.choice(["onehot", "onehot-dense"]))],
        [],
        [
            bins.set_output(transform="pandas"),
            chance.choice([OneHotEncoder(), encoding.MeanEncoder(ignore_format=True)]),
        ],
    ]
    estimators = [
        linear_model.Ridge(),
        *BOOSTERS,
        ensemble.IsolationForest(n_estimators=9, contamination=0.1, random_state=1),
    ]
    return [
        *sometimes(imputation.AddMissingIndicator(missing_only=chance.random() < 0.7)),
        chance.choice(imputers).set_params(variables=["age", *sometimes("visits")]),
        *sometimes(*(imputation.CategoricalImputer(method, variables=["plan"]) for method in ("missing", "frequent"))),
        *sometimes(encoding.RareLabelEncoder(n_categories=2, missing_values=gaps)),
        encoders[seed % len(encoders)],
        *sometimes(
            outliers.Winsorizer(
                "iqr",
                chance.choice(["left", "right", "both"]),
                0.5,
                variables=["net income", "visits"],
                missing_values=gaps,
            )
        ),
        *sometimes(transformation.LogTransformer(["price"])),
        # Most selectors would drop the encoded columns, and so hide them from the comparison.
        *([SELECTORS[seed // 2 % len(SELECTORS)]] if seed % 2 else []),
        *expansions[seed % len(expansions)],
        estimators[seed // 2 % len(estimators)],
    ]
