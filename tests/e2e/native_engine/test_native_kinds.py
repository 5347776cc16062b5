"""Texts, naive Bayes, SVMs, neighbours and the steps around them run on the native engine as they do in their library."""

import contextlib
import itertools
import json
import unittest

import category_encoders
import numpy as np
import pandas as pd
import pytest
import random_pipelines
import random_steps
import random_texts
import runner_package  # noqa: F401 - it extends the path
import xgboost
from feature_engine import encoding, imputation, outliers, selection, transformation
from native_cases import BINARY, COMPLETE, COUNT, MIXED, NAMES, NUMBER, NUMBERS, TABLE, NativeTest, outputs_of
from sampling import sampled
from sklearn import compose, decomposition, ensemble, linear_model, neighbors, pipeline, preprocessing
from sklearn.base import clone
from sklearn.feature_extraction.text import CountVectorizer
from starling_runner.compiler.pattern import rewritten

pytestmark = [pytest.mark.long, pytest.mark.all_cases]

NATIVE = "native engine (equal to scikit-learn on "


class KindTest(NativeTest):
    libraries = ("sklearn", "xgboost", "lightgbm", "sklearn.svm", "sklearn.neighbors", "imblearn.pipeline")

    def assert_terms_are_equal(self, vectorizer, texts, tried=None):
        """Each term has a weight of its own, so one that is missed, or counted once too often, changes the answer."""
        model = pipeline.make_pipeline(vectorizer, linear_model.Ridge()).fit(texts[:COUNT], np.resize(NUMBER, COUNT))
        model[-1].coef_ = np.random.default_rng(0).uniform(1, 2, model[-1].coef_.shape)
        folder, tried = self.saved(model), tried or texts
        self.assert_pushed(folder, NATIVE)
        self.assert_close(self.answer(folder.name, pd.DataFrame({"text": tried})), outputs_of(model, tried))
        self.assert_close(self.answer(folder.name, pd.DataFrame({"text": [None]})), outputs_of(model, [""]))
        self.node.run("model", "delete", folder.name)


class Kinds(KindTest):
    def test_random_pipelines(self):
        for seed in sampled(range(12)):
            model, table = random_pipelines.fitted_kind(seed)
            with self.subTest(seed=seed, model=model):
                self.assert_equals_library(model, table, compares_python=False)

    def test_trees_behind_expm1_answer_as_the_library_however_the_cpu_rounds(self):
        """With AVX-512, the last bit of numpy's result differs from the engine's, and the model stays in Python."""
        self.assert_equals_library(*random_pipelines.fitted_kind(27), must_compile=False, compares_python=False)

    def test_isolation_forests(self):
        """With repeated rows, the limit for outliers is the exact score of some of them."""
        repeated = COMPLETE.iloc[np.arange(COUNT) % 23].reset_index(drop=True)
        for table, settings in [
            (repeated, {"contamination": 0.2}),
            (repeated, {"contamination": 0.1, "max_features": 1, "bootstrap": True}),
            (NUMBERS, {"max_features": 0.75, "max_samples": 50}),
        ]:
            with self.subTest(settings):
                model = ensemble.IsolationForest(n_estimators=30, random_state=1, **settings).fit(table)
                self.assertEqual(0 in model.decision_function(table), table is repeated)
                self.assert_equals_library(model, table, compares_python=False)

    def test_a_list_of_texts(self):
        texts = random_texts.texts(1, 2 * COUNT)
        # The terms of the last text are counted in several parts.
        self.assert_terms_are_equal(random_texts.vectorizer(3), texts, [*texts, " ".join(texts) * 4])

    def test_patterns_that_the_engine_recognises_by_their_stored_text(self):
        """With the classes 0 and 0x61, it finds their words without a regular expression."""
        long_words, all_words = r"\b[\x61](?:[\x61]){1,}\b", r"\b(?:[\x61]){1,}\b"
        texts = [*random_texts.texts(3, 2 * COUNT), "a42 42a x_42 é42 42", "I", "it", " "]
        for pattern, stored, classes in [
            (CountVectorizer().token_pattern, long_words, {0, 0x61}),
            (r"(?a)\b\w+\b", all_words, {0, 0x61}),
            (r"\b\d\d+\b", long_words, {0, 0x61, 0x62}),
        ]:
            with self.subTest(pattern):
                text, table = rewritten(pattern)
                self.assertEqual((text, set(table["classes"])), (stored, classes))
                self.assert_terms_are_equal(CountVectorizer(token_pattern=pattern, stop_words=["the"]), texts)

    def test_text_that_only_python_can_split_stays_there(self):
        texts = random_texts.texts(2, COUNT)
        for settings, reason in [
            ({"tokenizer": str.split}, "has a function as its `tokenizer`"),
            ({"token_pattern": r"(?<!-)\w+"}, "has a `token_pattern` with lookaround"),
        ]:
            model = pipeline.make_pipeline(CountVectorizer(**settings), linear_model.Ridge()).fit(texts, NUMBER)
            note = f"Python and not the native engine, because its step 'countvectorizer' {reason}"
            self.assert_pushed(self.saved(model), note)

    def test_neighbours_at_the_same_distance(self):
        """A grid with duplicates is full of ties. Only the order of a k-d tree can be repeated."""
        grid = np.random.default_rng(0).integers(0, 4, (COUNT, 3)).astype(float)
        tried = np.r_[grid, grid + 0.5, grid * [1, 0.5, 2]]
        model = neighbors.KNeighborsClassifier(6, leaf_size=4).fit(grid, NAMES)
        self.assert_compiles("scikit-learn", model, tried)
        model.set_params(algorithm="brute").fit(grid, NAMES)
        reason = "Python and not the native engine, because it searches by brute force, and rounding decides"
        self.assert_pushed(self.saved(model), f"{reason} between rows")
        model.set_params(weights="distance").fit(COMPLETE, NAMES)
        self.assert_pushed(self.saved(model), f"{reason} the weight")

    def test_a_model_with_a_sampler_shares_its_calls_also_in_python(self):
        model, table = random_pipelines.fitted_kind(0)
        folder = self.saved(model, table.head())
        said = self.node.attempt("model", "push", folder.name, folder, "--engine", "python")
        self.assertEqual(said.returncode, 0, said.stderr)
        self.assertNotIn("independently", said.stdout + said.stderr)

    def test_many_columns_that_refuse_different_values(self):
        """Columns of one kind share their trials, so each of these differs from the one before in one way."""
        plans = np.resize(["a", "b", "c"], COUNT).astype(object)
        table = COMPLETE[["age"]].assign(
            plain=plans,
            gaps=pd.Series(plans).mask(COMPLETE.index % 5 == 4),
            empty=pd.Series(plans).mask(COMPLETE.index % 5 == 4, ""),
            again=plans[::-1],
        )
        columns = random_pipelines.ColumnTransformer(
            [("encode", preprocessing.OneHotEncoder(), list(table)[1:])], remainder="passthrough"
        )
        model = pipeline.make_pipeline(columns, linear_model.Ridge()).fit(table, NUMBER)
        self.assert_compiles("scikit-learn", model, table)


class Steps(KindTest):
    libraries = (*KindTest.libraries, "category_encoders", "feature_engine.selection")

    def assert_steps_compile(self, table, *steps, target=NUMBER):
        model = pipeline.make_pipeline(*steps).fit(table, target)
        with self.subTest(model=model):
            self.assert_equals_library(model, table, compares_python=False)

    def assert_step_stays_in_python(self, table, steps, reason):
        model = pipeline.make_pipeline(*steps, linear_model.Ridge()).fit(table, NUMBER)
        with self.subTest(reason):
            self.assert_stays_in_python(model, table, f"its step '{model.steps[-2][0]}' {reason}", table.head())

    def test_bins_and_products(self):
        """Rounded values are the edges of bins and the thresholds of XGBoost, so the last bit decides."""
        table, bins, products = COMPLETE.round(1), preprocessing.KBinsDiscretizer, preprocessing.PolynomialFeatures
        scaler, booster = preprocessing.StandardScaler(), xgboost.XGBRegressor(n_estimators=8, n_jobs=1)
        self.assert_steps_compile(table, scaler, bins(), booster)
        self.assert_steps_compile(table, scaler, products(3), booster)
        self.assert_steps_compile(table, bins(encode="ordinal", dtype=np.float32), preprocessing.TargetEncoder())
        self.assert_steps_compile(table, products((2, 3), interaction_only=True), bins(3, encode="onehot-dense"))
        self.assert_step_stays_in_python(table, [bins(), products()], "multiplies the columns of a sparse matrix")
        single = bins(encode="ordinal", dtype=np.float32)
        self.assert_step_stays_in_python(table, [single, products()], "computes in float32")

    def test_bins_behind_a_projection_are_compiled_only_on_request(self):
        steps = decomposition.PCA(2), preprocessing.KBinsDiscretizer(strategy="uniform"), linear_model.Ridge()
        model = pipeline.make_pipeline(*steps).fit(COMPLETE, NUMBER)
        for name, flags, expected in [
            ("projected", [], "for more speed, push it with `--engine native`"),
            ("rounded", ["--engine", "native"], "is ready: native engine"),
        ]:
            done = self.node.attempt("model", "push", name, self.saved(model), *flags)
            said = " ".join((done.stdout + done.stderr).split())
            self.assertIn(expected, said)
            self.assertEqual("Python and not the native engine" in said, not flags, said)
            self.assertNotIn("warning", said)
            self.assert_close(self.answer(name, COMPLETE), outputs_of(model, COMPLETE))

    def test_category_encoders_with_each_treatment_of_unknown_and_missing_values(self):
        """Each encoder has a column of its own, so the refusal of one hides no other."""
        settings = ["value", "return_nan", "error", "indicator"]
        for number, (unknown, missing) in sampled(enumerate(itertools.product(settings, [*settings, "ignore"]))):
            plans = TABLE.plan if missing == "error" or number % 2 else MIXED.plan
            table, branches = pd.DataFrame(), []
            for kind in random_steps.CATEGORY_ENCODERS:
                # Only some encoders have the last two settings, and base-N cannot combine `indicator` with `return_nan`.
                with contextlib.suppress(ValueError, AttributeError):
                    encoder = kind(handle_unknown=unknown, handle_missing=missing)
                    clone(encoder).fit(plans.to_frame(), BINARY)
                    table[kind.__name__] = plans
                    branches.append((encoder, [kind.__name__]))
            columns = compose.make_column_transformer(*branches)
            self.assert_steps_compile(table, columns, preprocessing.MaxAbsScaler(), target=BINARY)

    def test_category_encoders_with_values_that_they_do_not_list_stay_in_python(self):
        for encoder, reason in [
            (category_encoders.CountEncoder(min_group_size=20), "has `min_group_size`"),
            (category_encoders.TargetEncoder(composite_cols=[("plan", "branch")]), "has `composite_cols`"),
            (category_encoders.CountEncoder(handle_unknown=7), "has a `handle_unknown` that is not a string"),
            (category_encoders.HashingEncoder(max_process=1), "is of the class category_encoders.hashing"),
        ]:
            self.assert_step_stays_in_python(TABLE, [encoder], reason)

    def test_steps_of_feature_engine(self):
        """The one-hot encoder lists only one of the categories, and the dropped columns still refuse values."""
        table = MIXED.assign(price=np.exp(TABLE.age), tax=np.exp(TABLE.age), region=TABLE.plan[::-1].to_numpy())
        self.assert_steps_compile(
            table,
            imputation.AddMissingIndicator(),
            imputation.CategoricalImputer(variables=["plan"]),
            imputation.MeanMedianImputer(variables=["age"]),
            encoding.RareLabelEncoder(tol=0.28, n_categories=2),
            encoding.OneHotEncoder(top_categories=1, variables=["plan"]),
            outliers.Winsorizer(tail="both", fold=1, variables=["net income", "visits"]),
            transformation.LogTransformer(["price", "tax"]),
            selection.DropFeatures(["tax", "region"]),
            linear_model.Ridge(),
        )
        for step, reason in [
            (outliers.Winsorizer(add_indicators=True), "has `add_indicators`"),
            (transformation.LogTransformer(base="10"), "has another `base` than e"),
        ]:
            self.assert_step_stays_in_python(table[["price", "tax"]], [step], reason)

    def test_a_rare_label_encoder_gets_none_if_the_sample_shows_that(self):
        table = pd.DataFrame({"plan": ["a", "b", None, "a", "b"] * 8 + ["c"]}, dtype=object)
        dtypes = {"plan": {"dtype": "object", "has_none": True}, "visits": {"dtype": "float64"}}
        table["visits"] = np.arange(len(table)) / 2
        for is_typed, imputer in [(True, imputation.CategoricalImputer()), (False, "passthrough")]:
            rare = encoding.RareLabelEncoder(n_categories=2, missing_values="ignore")
            model = pipeline.make_pipeline(rare, imputer, encoding.OneHotEncoder(), linear_model.Ridge())
            model.fit(table, table.visits + 9 * table.plan.isna())
            folder = self.saved(model, None if is_typed else table)
            if is_typed:
                sample = {"columns": list(table), "data": table.to_numpy().tolist(), "dtypes": dtypes}
                (folder / "sample.json").write_text(json.dumps(sample))
            self.assert_pushed(folder, NATIVE)
            for rows in (table, table[2:3]):
                self.assert_close(self.answer(folder.name, rows), outputs_of(model, rows))


if __name__ == "__main__":
    unittest.main()
