"""Generates pipelines by wrapper, encoder and kind of column, and compares Starling's answers with their own. The table
is a raw file: it has codes, gaps, a column that the model drops, and the target."""

import itertools
import json
import shutil
import warnings
from typing import NamedTuple

import joblib
import numpy as np
import own_estimators
import pandas as pd
import python_matrix
from sklearn import calibration, compose, ensemble, frozen, model_selection, multiclass, multioutput, preprocessing
from sklearn.feature_extraction import DictVectorizer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.pipeline import make_pipeline, make_union

# The first rows, which are the sample, have neither a gap nor a leading zero.
ZONES = {
    "codes": ["43", "151", "238"],
    "postcodes": ["10115", "20095", "01067"],
    "integers": [43, 151, 238],
    "words": ["north", "south", "west"],
}
COUNT, SAMPLE_ROWS, TESTED_ROWS = 60, 4, 14
# Each has the kind of estimator that it takes, and a function that wraps one.
WRAPPERS = {
    "none": (Ridge, lambda model: model),
    "log target": (
        Ridge,
        lambda model: compose.TransformedTargetRegressor(model, func=np.log1p, inverse_func=np.expm1),
    ),
    "search": (Ridge, lambda model: model_selection.GridSearchCV(model, {}, cv=2)),
    "voting": (Ridge, lambda model: ensemble.VotingRegressor([("one", model), ("other", model)])),
    "stacking": (Ridge, lambda model: ensemble.StackingRegressor([("one", model)], cv=2)),
    "two targets": (Ridge, multioutput.MultiOutputRegressor),
    "own class": (Ridge, own_estimators.Wrapper),
    "calibrated": (LogisticRegression, lambda model: calibration.CalibratedClassifierCV(model, cv=2)),
    "one against the rest": (LogisticRegression, multiclass.OneVsRestClassifier),
    "threshold": (LogisticRegression, lambda model: model_selection.FixedThresholdClassifier(model, threshold=0.3)),
    "frozen": (LogisticRegression, frozen.FrozenEstimator),
}
ENCODERS = ["one-hot", "passed on", "union", "own function", "dicts", "target", "leave one out", "hashing", "lightgbm"]


class Cell(NamedTuple):
    wrapper: str
    encoder: str
    kind: str
    has_sample: bool

    @property
    def is_possible(self):
        """Starling gives dicts and pandas categories to a model only behind the wrappers of scikit-learn."""
        return self.wrapper != "own class" or self.encoder not in ("dicts", "lightgbm")

    @property
    def refuses_gaps(self):
        """A user's class may fill gaps itself, so it gets them as they are. This one hands them to CatBoost."""
        return (self.wrapper, self.encoder) == ("own class", "catboost") and self.kind != "integers"


def cells(encoders=ENCODERS):
    every = itertools.starmap(Cell, itertools.product(WRAPPERS, encoders, ZONES, (True, False)))
    return [cell for cell in every if cell.is_possible]


def covering():
    """Each wrapper and each encoder with codes in a sample, and again with the other kinds in turn."""
    others = [*((kind, False) for kind in ZONES), ("postcodes", True), ("integers", True)]
    chosen = []
    for place, wrapper in enumerate(WRAPPERS):
        chosen.append(Cell(wrapper, ENCODERS[place % len(ENCODERS)], "codes", True))
        chosen.append(Cell(wrapper, ENCODERS[(place + 6) % len(ENCODERS)], *others[place % len(others)]))
    return [cell for cell in chosen if cell.is_possible]


def rides(kind):
    chance = np.random.default_rng(5)
    effect = np.r_[0, 1, 0, 1, np.arange(COUNT - SAMPLE_ROWS) % 3]
    zones = pd.Series([ZONES[kind][place] for place in effect])
    if kind != "integers":
        zones[SAMPLE_ROWS + 3 :: 7] = np.nan
    rows = pd.DataFrame({"name": [f"ride {row}" for row in range(COUNT)], "zone": zones})
    rows["km"] = chance.uniform(1, 9, COUNT).round(2)
    return rows, rows.km.to_numpy() + 6 * effect + chance.uniform(0, 1, COUNT)


def pipeline(encoder, last):
    """Returns the model, and a function that gives rows the form that it is trained with."""
    import category_encoders

    def columns(zone):
        return compose.make_column_transformer((zone, ["zone"]), (preprocessing.StandardScaler(), ["km"]))

    one_hot = make_pipeline(
        SimpleImputer(strategy="most_frequent"), preprocessing.OneHotEncoder(handle_unknown="ignore")
    )
    if encoder == "dicts":
        model = make_pipeline(DictVectorizer(sparse=False), SimpleImputer(), last())
        return model, lambda rows: rows[["zone", "km"]].to_dict("records")
    if encoder == "lightgbm":
        import lightgbm

        booster = lightgbm.LGBMRegressor if last is Ridge else lightgbm.LGBMClassifier
        model = booster(n_estimators=5, n_jobs=1, verbose=-1, min_child_samples=2, min_data_per_group=2)
        return model, lambda rows: rows[["zone", "km"]].astype({"zone": "category"})
    if encoder == "catboost":
        import catboost

        booster = catboost.CatBoostRegressor if last is Ridge else catboost.CatBoostClassifier
        model = booster(iterations=6, thread_count=1, verbose=False, allow_writing_files=False, cat_features=("zone",))
        return model, lambda rows: rows[["zone", "km"]].fillna("")
    passing = compose.make_column_transformer(("passthrough", ["km", "zone"]), verbose_feature_names_out=False)
    passing.set_output(transform="pandas")
    steps = {
        "one-hot": [columns(one_hot)],
        "passed on": [passing, columns(one_hot)],
        "union": [make_union(columns(one_hot), columns("drop"))],
        "own function": [preprocessing.FunctionTransformer(own_estimators.with_square), columns(one_hot)],
        "target": [passing, category_encoders.TargetEncoder(cols=["zone"], min_samples_leaf=1)],
        "leave one out": [columns(category_encoders.LeaveOneOutEncoder(cols=["zone"]))],
        "hashing": [columns(category_encoders.HashingEncoder(cols=["zone"], max_process=1))],
    }
    return make_pipeline(*steps[encoder], last()), lambda rows: rows


def save(model, folder, sample=None):
    folder.mkdir()
    joblib.dump(model, folder / "model.joblib")
    shutil.copy(own_estimators.__file__, folder)
    if sample is not None:
        sample.to_csv(folder / "sample.csv", index=False)
    return folder


def build(cell, folder):
    """Returns the raw rows to test, and the model's outputs for them."""
    rows, minutes = rides(cell.kind)
    last, wrap = WRAPPERS[cell.wrapper]
    target = minutes if last is Ridge else (minutes > np.median(minutes)).astype(int)
    target = np.c_[target, -target] if cell.wrapper == "two targets" else target
    model, as_trained = pipeline(cell.encoder, last)
    with warnings.catch_warnings(action="ignore"):
        model = model.fit(as_trained(rows), target) if cell.wrapper == "frozen" else model
        given = as_trained(rows)
        model = wrap(model).fit(given, target)
        tested = given[:TESTED_ROWS]
        expected = {"output": model.predict(tested)}
        if last is not Ridge:
            expected = {"label": expected["output"], "probabilities": model.predict_proba(tested)}
    rows = rows.assign(minutes=minutes)[:TESTED_ROWS]
    save(model, folder, rows[:SAMPLE_ROWS] if cell.has_sample else None)
    if cell.encoder in ("target", "leave one out"):
        # These would compile, and the cells are about the runner.
        (folder / "starling.json").write_text('{"engine": "python"}')
    return rows, expected


class WrapperTest(python_matrix.WarmNode):
    libraries = ("sklearn", "lightgbm", "category_encoders")

    def predicted(self, name, rows):
        """The outputs for plain JSON."""
        status, _, text = self.node.post(f"/v1/models/{name}:predict", json.loads(rows.to_json(orient="records")))
        self.assertEqual(status, 200, text)
        answers = json.loads(text)
        return {output: [answer[output] for answer in answers] for output in answers[0]}

    def without_refused_gap(self, model, rows, expected):
        """Only the row with a gap must be rejected, with CatBoost's message. Returns the other rows and answers."""
        is_whole, bad = rows.zone.notna().to_numpy(), self.folder / f"{model.name}-bad.ndjson"
        expected = {name: values[is_whole] for name, values in expected.items()}
        python_matrix.assert_same(self.scored(model, rows, "--max-errors", "1", "--quarantine", bad), expected)
        [rejected] = bad.read_text().splitlines()
        self.assertIn("cat_features must be integer or string", rejected)
        return rows[is_whole], expected

    def check_wrapped(self, chosen):
        for number, cell in enumerate(chosen):
            with self.subTest(cell):
                name = f"wrapped-{number}"
                rows, expected = build(cell, self.folder / name)
                if cell.refuses_gaps:
                    rows, expected = self.without_refused_gap(self.folder / name, rows, expected)
                python_matrix.assert_same(self.scored(self.folder / name, rows), expected)
                inputs = self.push(name, self.folder / name)["inputs"]
                types = {spec["name"]: spec["datatype"] for spec in inputs}
                needed = rows[["zone", "km"]]
                if types["zone"] == "BYTES" and cell.kind == "integers":
                    needed = needed.astype({"zone": str})
                python_matrix.assert_same(self.predicted(name, needed), expected)
                self.node.run("model", "delete", name)
