"""`--engine native` compiles a project's own steps, classes and model.py."""

import json
import sys
import unittest
from pathlib import Path
from unittest import mock

import lightgbm
import numpy as np
import pandas as pd
import pytest
import python_matrix
import random_functions
import xgboost
from own_code_cases import OwnCodeTest
from sklearn.compose import make_column_transformer
from sklearn.decomposition import PCA
from sklearn.ensemble import HistGradientBoostingRegressor, IsolationForest, RandomForestClassifier
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LinearRegression, LogisticRegression, Ridge
from sklearn.pipeline import make_pipeline, make_union
from sklearn.preprocessing import (
    FunctionTransformer,
    KBinsDiscretizer,
    LabelEncoder,
    OneHotEncoder,
    OrdinalEncoder,
    PolynomialFeatures,
    StandardScaler,
)

from node import eventually

NUMBERS = ["x", "y", "visits"]
ROWS = random_functions.rows(1, 30)


def table(rows):
    return random_functions.table(rows)[[*NUMBERS, "member", "plan"]]


TRAINING = table(random_functions.rows(0, 200, odd_share=0))
SAMPLE = TRAINING.head(8)
TARGET = TRAINING.x + TRAINING.y * (TRAINING.plan == "pro") - TRAINING.visits / 2
LABELS = (TARGET > 1).astype(int)
UNDERAGE = "class Underage(ValueError):\n    status_code = 422\n"
RISK = """
    if (rows["visits"] < 0).any():
        raise Underage("applicants must be adults")
    print("scoring", len(rows))
    probability = model.predict_proba(rows)[:, 1]
    return {"probability": probability, "risk": ["high" if p > 0.5 else "low" for p in probability]}
"""


def classifier(last=None):
    columns = make_column_transformer((StandardScaler(), NUMBERS), (OneHotEncoder(), ["plan"]))
    return make_pipeline(columns, LogisticRegression() if last is None else last).fit(TRAINING, LABELS)


class Case(OwnCodeTest):
    libraries = ("sklearn", "xgboost", "lightgbm")

    def with_function(self, body, source="", **objects):
        folder, _ = self.project(source)
        return folder, self.model_py(folder, body, SAMPLE, **objects)

    def assert_function_compiles(self, body, source="", **objects):
        folder, predict = self.with_function(body, source, **objects)
        printed = self.assert_compiles(folder)
        self.assert_serves(folder.name, predict, ROWS, table)
        return printed

    def assert_refused(self, folder, reason):
        code, printed = self.push_native(folder)
        self.assertNotEqual(code, 0, printed)
        self.assertRegex(printed, f"does not compile, because .*{reason}.*--engine python")


class Pushes(Case):
    def test_a_push_suggests_the_flag_and_the_compiled_version_keeps_its_errors(self):
        folder, predict = self.with_function(RISK, UNDERAGE, model=classifier())
        _, printed = self.command("model", "push", "in-python", folder)
        self.assertIn("push it with `--engine native`", printed)
        self.assertNotIn("native engine (", self.node.run("describe", "model", "in-python"))

        self.assert_compiles(folder)
        self.assertIn("leaves out `print` (model.py, line 7)", self.node.details(folder.name))
        self.assert_serves(folder.name, predict, ROWS, table)
        # The encoder would refuse this row too, but later.
        row = {"x": 1.0, "y": 1.0, "visits": -1, "member": True, "plan": "unknown"}
        for name in ("in-python", folder.name):
            status, _, body = self.node.post(f"/v1/models/{name}:predict", row)
            self.assertEqual((status, json.loads(body)), (422, {"error": "applicants must be adults"}))

    def test_a_refusal_names_the_line_and_a_plain_push_suggests_native_calls(self):
        source = "from datetime import datetime\ndef year():\n    return datetime.now().year\n"
        folder, _ = self.with_function("return model.predict(rows) * year()", source, model=classifier())
        reason = rf"it calls `datetime.now` \({folder.name}.py, line 3\)"
        self.assert_refused(folder, reason)
        self.assertIn("set `stateless = True`", self.command("model", "push", folder.name, folder)[1])

    def test_the_model_of_the_benchmark_compiles_unchanged(self):
        with mock.patch.object(sys, "path", [str(Path(__file__).parents[3] / "bench/servers"), *sys.path]):
            import models
        with mock.patch.object(models, "TREES", 10):
            folder = models.trained("pandas", self.folder)
        self.assert_compiles(folder)
        rows = [row | {f"f{index}": None} for index, row in enumerate(models.request_rows("pandas", 12))]
        self.assert_serves(
            "pandas", self.imported(folder, "model").predict, rows, lambda rows: pd.DataFrame(rows, dtype=float)
        )

    @pytest.mark.long
    def test_drawn_functions(self):
        self.assertIn(True, [self.check_seed(seed) for seed in range(5)])


class Thresholds(Case):
    """Histogram boosting splits exactly at frequent values, where the last bit of a logarithm decides the branch.
    numpy rounds differently from the engine only on some processors, such as those with AVX-512."""

    def check_model(self, feature, amounts, *steps, served_as=None, requested=None):
        """Trains on `feature`, an expression of `rows`. Returns whether it compiles, and if so checks every amount."""
        rows = pd.DataFrame(
            {"plan": np.random.default_rng(0).choice(["basic", "pro"], len(amounts)), "amount": amounts}
        )
        features = "rows.assign(amount={}, plan=(rows.plan == 'pro') * 1.0)".format
        training = eval(features(feature), {"np": np, "rows": rows})
        model = make_pipeline(*steps, HistGradientBoostingRegressor(max_iter=20, early_stopping=False))
        model.fit(training, rows.amount.rank(pct=True) + training.plan)
        folder, _ = self.project("import math")
        body = f"return model.predict({features(served_as or feature)})"
        predict = self.model_py(folder, body, rows.head(8), model=model)
        code, printed = self.push_native(folder)
        if code:
            self.assertIn("does not compile, because Python gives other values", printed)
            return False
        rows = (rows if requested is None else rows.assign(amount=requested)).drop_duplicates()
        status, _, body = self.node.post(f"/v1/models/{folder.name}:predict", {"instances": rows.to_dict("records")})
        self.assertEqual(status, 200, body)
        np.testing.assert_allclose(json.loads(body)["predictions"], predict(rows), 1e-6, 1e-6)
        self.assertIn("rounding may decide a tie", self.node.details(folder.name))
        return True

    def prices(self, seed):
        return np.ceil(np.random.default_rng(seed).lognormal(4, 1, 20000)) - 0.01

    def test_a_model_on_prices_is_refused_or_equal_for_every_price(self):
        self.check_model("np.log1p(rows.amount)", self.prices(0))

    @pytest.mark.long
    def test_other_operations_around_the_logarithm_hide_no_difference(self):
        for feature, amounts, *steps in [
            ("np.log1p(rows.amount.fillna(0).clip(lower=0))", self.prices(1), StandardScaler()),
            ("np.log10(rows.amount + 1)", self.prices(2)),
            ("1 - np.log1p(rows.amount / 100)", (self.prices(3) * 100).round().astype(int)),
            ("np.log10(rows.amount)", self.prices(0), KBinsDiscretizer(10, encode="ordinal")),
            ("np.exp(-rows.amount / 500)", self.prices(4)),
        ]:
            with self.subTest(feature):
                self.check_model(feature, amounts, *steps)

    @pytest.mark.long
    def test_it_compiles_with_the_logarithm_of_math_or_on_continuous_amounts(self):
        feature = "np.log1p(rows.amount)"
        self.assertTrue(self.check_model(feature, self.prices(0), served_as="rows.amount.map(math.log1p)"))
        # A threshold may equal one training row here too, but no request repeats such an amount.
        amounts, requested = np.random.default_rng(0).lognormal(4, 1, (2, 3000))
        self.assertTrue(self.check_model(feature, amounts, requested=requested))


@pytest.mark.long
class Kinds(Case):
    def test_a_service_that_scores_one_row_at_a_time_with_the_model_of_its_segment(self):
        source = """
            import numpy as np, pandas as pd
            def score(row, scaler, young, rest):
                frame = pd.DataFrame([row])[["x", "y", "visits"]]
                if row["plan"] == "basic":
                    return {"price": float(np.expm1(young.predict(frame)[0] / 9)), "model": "young"}
                frame[["x", "y"]] = scaler.transform(frame[["x", "y"]])
                return {"price": round(float(rest.predict(frame)[0]), 2), "model": "rest"}
        """
        self.assert_function_compiles(
            "return [score(row, scaler, young, rest) for row in rows.to_dict('records')]",
            source,
            scaler=StandardScaler().fit(TRAINING[["x", "y"]]),
            young=xgboost.XGBRegressor(n_estimators=5, n_jobs=1).fit(TRAINING[NUMBERS], TARGET),
            rest=Ridge().fit(TRAINING[NUMBERS], TARGET),
        )

    def test_a_table_of_one_row_with_a_missing_text(self):
        body = "return [model.predict_proba(pd.DataFrame([row]))[0][1] for row in rows.to_dict('records')]"
        self.assert_function_compiles(body, model=classifier())

    def test_several_models_and_the_names_of_their_classes(self):
        names = LabelEncoder().fit(TRAINING.plan)
        body = """
            numbers = rows[["x", "y", "visits"]].fillna(0)
            shares = (first.predict_proba(numbers) + second.predict_proba(numbers)) / 2
            return {
                "best": names.inverse_transform(shares.argmax(axis=1)),
                "shares": shares,
                "agrees": first.predict(numbers) == names.transform(rows.plan),
                "outlier": forest.predict(numbers),
                "margin": booster.predict(xgboost.DMatrix(numbers)),
                "group": rows.plan.map({"pro": "paid"}),
            }
        """
        numbers = TRAINING[NUMBERS]
        codes = names.transform(TRAINING.plan)
        self.assert_function_compiles(
            body,
            "import xgboost",
            names=names,
            first=lightgbm.LGBMClassifier(n_estimators=4, verbose=-1, n_jobs=1).fit(numbers, codes),
            second=RandomForestClassifier(3, max_depth=3, random_state=0).fit(numbers, codes),
            forest=IsolationForest(n_estimators=3, random_state=0).fit(numbers),
            booster=xgboost.train({"nthread": 1}, xgboost.DMatrix(numbers, TARGET), 3),
        )

    def test_own_steps_between_those_of_the_library(self):
        folder, own = self.project("""
            import numpy as np, pandas as pd
            from sklearn.base import BaseEstimator, TransformerMixin
            class Bands(TransformerMixin, BaseEstimator):
                def fit(self, X, y=None):
                    self.middle_ = X.x.median()
                    return self
                def transform(self, X):
                    X["x"] = X.x.fillna(self.middle_)
                    X["band"] = pd.cut(X.x, [-9, 0, 2, 99], labels=["low", "middle", "high"])
                    return X
            def extended(X):
                return X.assign(is_low=X.band == "low", group=X.plan.where(X.visits > 0, "new").fillna("none"))
            def with_ratio(matrix):
                return np.c_[matrix, matrix[:, 0] / (1 + matrix[:, 2] ** 2)]
            def grouped(texts):
                return np.where(texts == "plus", "pro", texts)
        """)
        columns = make_column_transformer(
            (make_pipeline(SimpleImputer(), FunctionTransformer(own.with_ratio)), NUMBERS),
            (
                make_pipeline(
                    SimpleImputer(strategy="constant", fill_value="plus"),
                    FunctionTransformer(own.grouped),
                    OneHotEncoder(),
                ),
                ["plan"],
            ),
            (
                make_pipeline(
                    OrdinalEncoder(handle_unknown="use_encoded_value", unknown_value=-1),
                    OneHotEncoder(handle_unknown="ignore"),
                ),
                ["group"],
            ),
            (OneHotEncoder(handle_unknown="ignore"), ["band", "is_low", "member"]),
        )
        model = make_pipeline(own.Bands(), FunctionTransformer(own.extended), columns, LogisticRegression())
        predict = self.pickle(folder, model.fit(TRAINING.copy(), LABELS), SAMPLE)
        self.assertIn("push it with `--engine native`", self.command("model", "push", "steps-in-python", folder)[1])
        self.assert_compiles(folder)
        self.assert_serves(folder.name, predict, ROWS, table)

    def test_an_own_class_with_a_threshold_and_separate_steps(self):
        folder, own = self.project("""
            import numpy as np
            class Decider:
                def predict_proba(self, X):
                    plans = self.encoder.transform(self.imputer.transform(X[["plan"]])).toarray()
                    return self.model.predict_proba(np.hstack([X[["x", "visits"]].values, plans]))
                def predict(self, X):
                    return (self.predict_proba(X)[:, 1] >= 0.3).astype(int)
        """)
        model = own.Decider()
        model.imputer = SimpleImputer(strategy="most_frequent").fit(TRAINING[["plan"]])
        model.encoder = OneHotEncoder().fit(TRAINING[["plan"]].values)
        matrix = np.c_[TRAINING[["x", "visits"]], model.encoder.transform(TRAINING[["plan"]].values).toarray()]
        model.model = xgboost.XGBClassifier(n_estimators=5, n_jobs=1).fit(matrix, LABELS)
        predict = self.pickle(folder, model, SAMPLE)
        self.assert_compiles(folder)
        self.assert_serves(folder.name, predict, ROWS, table)

    def test_a_branch_that_no_test_row_takes_is_named(self):
        body = "return [0.0 if x % 1000 == 617.25 else p for x, p in zip(rows.x, model.decision_function(rows))]"
        printed = self.assert_function_compiles(body, model=classifier())
        self.assertIn("only one side of a condition (model.py, line 5)", str(self.node.details(printed.split()[0])))

    def test_only_a_few_rows_may_magnify_the_last_digits_of_a_score(self):
        # It adds up twenty terms to give `x` again, apart from rounding.
        model = make_pipeline(PolynomialFeatures(3), PCA(), LinearRegression()).fit(TRAINING[NUMBERS], TRAINING.x)
        body = """
            numbers = rows[["x", "y", "visits"]].clip(-9, 9)
            rounding = model.predict(numbers) - numbers.x
            return (rounding * 1e15).where({}, 0)
        """
        self.assert_refused(self.with_function(body.format("rows.x < 99"), model=model)[0], "last digits of a score")
        rare = "(rows.x == 3.3) & (rows.y == 4.7) & (rows.plan == 'pro')"
        self.assert_compiles(self.with_function(body.format(rare), model=model)[0])

    def test_a_function_of_a_matrix(self):
        matrix = TRAINING[NUMBERS].to_numpy("float32")
        model = xgboost.XGBClassifier(n_estimators=30, n_jobs=1).fit(matrix * 0.1, LABELS)
        folder, _ = self.project()
        predict = self.model_py(
            folder, "return (model.predict_proba(rows * 0.1) * 100).round(1)", matrix[:3], model=model
        )
        self.assert_compiles(folder)
        found = self.served(folder.name, [python_matrix.tensor("input", "FP32", matrix.ravel(), matrix.shape)])
        np.testing.assert_allclose(found["output"], predict(matrix).ravel(), 1e-6)

    def test_what_could_differ_from_python_is_refused(self):
        thread = "import sys, threading\nif 'starling_runner' in sys.argv[0]:\n    threading.Thread(target=threading.Event().wait, daemon=True).start()"
        for body, source, reason in [
            ("return model.predict(rows)", thread, "has started a thread"),
            ("return rows.x * 2", "", "calls no fitted model"),
            ("return {'plan': rows.plan, 'label': model.predict(rows)}", "", "returns a text of the request"),
            ("return model.predict(rows.assign(x=model.decision_function(rows)))", "", "score of another"),
            ("try:\n    return model.predict(rows)\nexcept ValueError:\n    return rows.x", "", "under a `try`"),
        ]:
            with self.subTest(reason):
                self.assert_refused(self.with_function(body, source, model=classifier())[0], reason)
        folder, own = self.project("def doubled(X):\n    X['x'] = X.x * 2\n    return X")
        model = make_pipeline(make_union(FunctionTransformer(own.doubled), StandardScaler()), Ridge())
        self.pickle(folder, model.fit(TRAINING[NUMBERS], TARGET), SAMPLE[NUMBERS])
        self.assert_refused(folder, "changes an object")

    def test_each_load_reads_what_the_import_reads_and_python_serves_what_no_longer_compiles(self):
        setting = self.folder / "cache/factor.txt"
        setting.parent.mkdir(exist_ok=True)
        source = f"import time\nFACTOR = float(open({str(setting)!r}).read())"
        body = "return model.decision_function(rows) * (FACTOR or min(time.time(), 7))"
        setting.write_text("2")
        folder, _ = self.with_function(body, source, model=classifier())
        self.assert_compiles(folder)
        for factor, expected in [(3, 3), (0, 7)]:
            setting.write_text(str(factor))
            found = self.scored(folder.name, SAMPLE, "--trust-code")["output"]
            np.testing.assert_allclose(found, classifier().decision_function(SAMPLE) * expected)

    def test_a_compiled_file_sets_aside_the_rows_for_which_its_code_fails(self):
        body = "return [p + 1 / (visits + 1) for p, visits in zip(model.decision_function(rows), rows.visits)]"
        folder, predict = self.with_function(body, model=classifier())
        file = self.folder / "code.starling"
        self.node.run("model", "compile", folder, "-o", file)
        rows = pd.concat([SAMPLE, SAMPLE[:1].assign(visits=-1)])
        np.testing.assert_allclose(
            self.scored(file, rows, "--max-errors", "1", "--quarantine", self.folder / "bad.ndjson")["output"],
            predict(SAMPLE),
        )

    def test_ci_and_compare_give_real_rows_to_both_engines(self):
        body = "return model.decision_function(rows) + rows.visits * rows.visits"
        folder, predict = self.with_function(body, model=classifier())
        self.push("live", folder)
        check = ["ci", folder, "--engine", "native"]
        code, printed = self.command(*check, "--against", "live", "--trust-code")
        self.assertEqual(code, 1, printed)
        self.assertIn("because there are none", " ".join(printed.split()))
        self.node.apply("Capture", "live", {})

        def is_logged():
            self.assert_serves("live", predict, ROWS[:9], table)
            return "true" in self.command("query", "select count(*) > 0 from live")[1]

        eventually("requests are logged", is_logged)
        code, printed = self.command(*check, "--against", "live", "--trust-code")
        self.assertRegex(printed, r"the native engine and Python agree on \d+ rows")
        self.assertEqual(code, 0, printed)

        requests = self.folder / "requests.csv"
        pd.concat([SAMPLE, SAMPLE[:1].assign(visits=2**30), SAMPLE[:1].assign(x=np.nan)]).to_csv(requests, index=False)
        code, printed = self.command(*check, "--requests", requests)
        self.assertIn("differ on 1 of 10 rows. In row 9, only the native engine refuses", printed)
        self.assertEqual(code, 1, printed)

        self.node.run("model", "push", "live", folder, "--engine", "native")
        self.assertIn("v1: Python v2: native engine", self.command("compare", "live", "v1", "v2", "--trust-code")[1])


if __name__ == "__main__":
    unittest.main()
