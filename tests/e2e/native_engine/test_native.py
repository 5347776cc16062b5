"""Pickled models run on the native engine, with the answers and the refusals that they have in Python."""

import json
import pickle
import subprocess
import unittest

import lightgbm
import numpy as np
import pandas as pd
import pytest
import random_pipelines
import xgboost
from native_cases import (
    BINARY,
    CATEGORIES,
    CLASSES,
    COMPLETE,
    COUNT,
    MATRIX,
    MIXED,
    NAMES,
    NUMBER,
    NUMBERS,
    POSITIVE,
    SAMPLE,
    TABLE,
    NativeTest,
    outputs_of,
)
from sampling import sampled
from sklearn import (
    calibration,
    compose,
    ensemble,
    frozen,
    linear_model,
    model_selection,
    neural_network,
    pipeline,
    preprocessing,
    svm,
    tree,
)
from sklearn.experimental import enable_halving_search_cv  # noqa: F401 - it adds the halving searches

from node import Node, eventually

pytestmark = pytest.mark.all_cases

XGBOOST = {"n_estimators": 8, "max_depth": 4, "n_jobs": 1, "enable_categorical": True}
LIGHTGBM = {"n_estimators": 8, "n_jobs": 1, "verbose": -1, "min_child_samples": 5, "min_data_per_group": 5}
FOREST = {"n_estimators": 6, "random_state": 1}
SUBCLASS = """
from sklearn.tree import DecisionTreeRegressor
class Doubled(DecisionTreeRegressor):
    def predict(self, rows):
        return 2 * super().predict(rows)
"""


def python_processes(node):
    command = ["pgrep", "--parent", str(node.process_id()), "--full", "starling_runner"]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.split()


class Native(NativeTest):
    libraries = ("sklearn", "xgboost", "lightgbm")

    def check_all(self, library, cases):
        for model, rows, target, sample in sampled(cases):
            with self.subTest(model=model):
                self.assert_compiles(library, model.fit(rows, target), rows, sample)

    def test_classes_of_xgboost(self):
        cases = [
            (xgboost.XGBClassifier(**XGBOOST), CATEGORIES, BINARY, None),
            (xgboost.XGBClassifier(objective="multi:softmax", **XGBOOST), CATEGORIES, CLASSES, SAMPLE),
            (xgboost.XGBClassifier(**XGBOOST), NUMBERS, np.c_[BINARY, CLASSES == 1], None),
            (xgboost.XGBRegressor(objective="count:poisson", missing=-999, **XGBOOST), MATRIX, POSITIVE, None),
            (xgboost.XGBRFClassifier(**XGBOOST), NUMBERS.convert_dtypes(), CLASSES, SAMPLE),
            (xgboost.XGBRFRegressor(**XGBOOST), NUMBERS.astype("float32"), NUMBER, None),
        ]
        self.check_all("XGBoost", cases)
        ranker = xgboost.XGBRanker(**XGBOOST).fit(NUMBERS, CLASSES, qid=np.arange(COUNT) // 30)
        self.assert_compiles("XGBoost", ranker, NUMBERS)

    @pytest.mark.long
    def test_xgboost_stops_early_only_through_its_classes(self):
        model = xgboost.XGBClassifier(early_stopping_rounds=3, learning_rate=1, **XGBOOST | {"n_estimators": 50})
        model.fit(CATEGORIES[:200], CLASSES[:200], eval_set=[(CATEGORIES[200:], CLASSES[200:])], verbose=False)
        booster = model.get_booster()
        self.assertLess(model.best_iteration + 1, booster.num_boosted_rounds())
        self.assert_compiles("XGBoost", model, CATEGORIES)
        self.assert_compiles("XGBoost", model, CATEGORIES, SAMPLE.assign(note="unused"), "model.ubj")
        expected = {"output": booster.inplace_predict(CATEGORIES)}
        self.assert_compiles("XGBoost", booster, CATEGORIES, expected=expected)
        self.assert_compiles("XGBoost", booster, CATEGORIES, SAMPLE, "model.json", expected)

    def test_classes_of_lightgbm(self):
        cases = [
            (lightgbm.LGBMClassifier(**LIGHTGBM), CATEGORIES, BINARY == 1, None),
            (lightgbm.LGBMClassifier(**LIGHTGBM), CATEGORIES, NAMES, SAMPLE),
            (lightgbm.LGBMRegressor(objective="poisson", **LIGHTGBM), MATRIX, POSITIVE, None),
            (lightgbm.LGBMClassifier(boosting_type="rf", colsample_bytree=0.6, **LIGHTGBM), NUMBERS, BINARY, None),
        ]
        self.check_all("LightGBM", cases)
        ranker = lightgbm.LGBMRanker(**LIGHTGBM).fit(NUMBERS, CLASSES, group=[30] * (COUNT // 30))
        self.assert_compiles("LightGBM", ranker, NUMBERS)

    @pytest.mark.long
    def test_boosters_of_lightgbm_stop_early(self):
        data = lightgbm.Dataset(CATEGORIES[:200], NUMBER[:200])
        settings = {"learning_rate": 1, "early_stopping_round": 3, "num_threads": 1, "verbose": -1}
        held_out = data.create_valid(CATEGORIES[200:], NUMBER[200:])
        booster = lightgbm.train(settings, data, valid_sets=[held_out], keep_training_booster=True)
        self.assertLess(booster.best_iteration, booster.num_trees())
        self.assert_compiles("LightGBM", booster, CATEGORIES)
        self.assert_compiles("LightGBM", booster, CATEGORIES, SAMPLE, "model.txt")

    @pytest.mark.long
    def test_trees_and_forests_of_scikit_learn(self):
        cases = [
            (tree.DecisionTreeClassifier(random_state=1), NUMBERS, NAMES, None),
            (tree.ExtraTreeRegressor(random_state=1), MATRIX, NUMBER, np.array([[1, 2, 3, 0]])),
            (ensemble.RandomForestClassifier(**FOREST), COMPLETE, BINARY == 1, SAMPLE),
            (ensemble.RandomForestRegressor(**FOREST), NUMBERS, np.c_[NUMBER, POSITIVE], None),
            (ensemble.ExtraTreesClassifier(**FOREST), MATRIX, CLASSES * 10, None),
        ]
        self.check_all("scikit-learn", cases)

    @pytest.mark.long
    def test_gradient_boosting_of_scikit_learn(self):
        named = {"categorical_features": ["plan", "member"]}
        cases = [
            (ensemble.GradientBoostingClassifier(loss="exponential", **FOREST), COMPLETE, BINARY, SAMPLE),
            (ensemble.GradientBoostingClassifier(**FOREST), COMPLETE, NAMES, None),
            (ensemble.GradientBoostingRegressor(loss="huber", **FOREST), COMPLETE, NUMBER, None),
            (ensemble.HistGradientBoostingClassifier(max_iter=6), MATRIX, BINARY, None),
            (ensemble.HistGradientBoostingClassifier(max_iter=6), CATEGORIES, NAMES, None),
            (ensemble.HistGradientBoostingRegressor(max_iter=6, loss="poisson", **named), MIXED, POSITIVE, SAMPLE),
        ]
        self.check_all("scikit-learn", cases)

    @pytest.mark.long
    def test_searches(self):
        depths = {"max_depth": [2, 3]}
        search = model_selection.GridSearchCV(xgboost.XGBClassifier(**XGBOOST), depths, cv=2)
        self.assert_compiles("XGBoost", search.fit(CATEGORIES, BINARY), CATEGORIES)
        search = model_selection.HalvingGridSearchCV(ensemble.ExtraTreesRegressor(**FOREST), depths, cv=2)
        self.assert_compiles("scikit-learn", search.fit(NUMBERS, NUMBER), NUMBERS)

    @pytest.mark.long
    def test_random_pipelines(self):
        for seed in sampled(range(10)):
            model, table = random_pipelines.fitted(seed)
            with self.subTest(seed=seed, model=model, types=dict(table.dtypes)):
                self.assert_equals_library(model, table)

    def test_categories_reach_the_last_step_of_a_pipeline(self):
        encoder = preprocessing.OrdinalEncoder(handle_unknown="use_encoded_value", unknown_value=np.nan)
        columns = compose.make_column_transformer((encoder, ["plan"]), remainder="passthrough")
        boosting = ensemble.HistGradientBoostingRegressor(max_iter=6, categorical_features=[0])
        self.assert_compiles(
            "scikit-learn", pipeline.make_pipeline(columns, boosting).fit(MIXED, NUMBER), MIXED, SAMPLE
        )
        options = {"remainder": "passthrough", "verbose_feature_names_out": False}
        columns = compose.make_column_transformer((preprocessing.StandardScaler(), ["age"]), **options)
        model = pipeline.make_pipeline(columns.set_output(transform="pandas"), xgboost.XGBRegressor(**XGBOOST))
        self.assert_compiles("XGBoost", model.fit(CATEGORIES, NUMBER), CATEGORIES, SAMPLE)

    @pytest.mark.long
    def test_a_pipeline_names_the_step_that_keeps_it_in_python(self):
        half = preprocessing.OrdinalEncoder(dtype=np.float16)
        rows = COMPLETE[["visits", "member"]]
        for steps, reason in [
            ([preprocessing.SplineTransformer()], "its step 'splinetransformer' is of the class SplineTransformer"),
            ([half, preprocessing.StandardScaler()], "its step 'standardscaler' computes in float16"),
        ]:
            with self.subTest(reason):
                model = pipeline.make_pipeline(*steps, tree.DecisionTreeRegressor(max_depth=3))
                self.assert_stays_in_python(model.fit(rows, NUMBER), rows, reason, rows.head())

    @pytest.mark.long
    def test_linear_models(self):
        one_hot = random_pipelines.pipeline(0, linear_model.LogisticRegression(), takes_gaps=False, takes_sparse=True)
        cases = [
            (one_hot, MIXED, BINARY == 1, SAMPLE),
            (linear_model.LogisticRegression(), COMPLETE, NAMES, None),
            (linear_model.SGDClassifier(loss="log_loss", random_state=1), COMPLETE, CLASSES, None),
            (svm.LinearSVC(), COMPLETE, NAMES, SAMPLE),
            (linear_model.Ridge(), COMPLETE.to_numpy(float), np.c_[NUMBER, POSITIVE], None),
        ]
        self.check_all("scikit-learn", cases)

    @pytest.mark.long
    def test_calibrated_classifiers(self):
        calibrated = calibration.CalibratedClassifierCV
        encoded = random_pipelines.pipeline(1, svm.LinearSVC(), takes_gaps=False, takes_sparse=False)
        forest = frozen.FrozenEstimator(ensemble.RandomForestClassifier(**FOREST).fit(NUMBERS, NAMES))
        cases = [
            (calibrated(encoded, cv=2), MIXED, NAMES, SAMPLE),
            (calibrated(xgboost.XGBClassifier(**XGBOOST), method="isotonic", cv=2), NUMBERS, BINARY, None),
            (calibrated(lightgbm.LGBMClassifier(**LIGHTGBM), method="isotonic", cv=2), NUMBERS, CLASSES, None),
            (calibrated(xgboost.XGBClassifier(**XGBOOST), cv=2), NUMBERS, BINARY, None),
            (calibrated(linear_model.LogisticRegression(), cv=2), COMPLETE, NAMES, None),
            (calibrated(forest), NUMBERS, NAMES, None),
        ]
        self.check_all("scikit-learn", cases)

    def logged(self, flavor, model, example, **options):
        # Its import reads the variables that switch off telemetry, which the class sets.
        import mlflow

        folder = self.folder / f"m{next(self.numbers)}"
        options |= {"serialization_format": "cloudpickle"} if flavor == "sklearn" else {}
        if "signature" not in options:
            options["signature"] = mlflow.models.infer_signature(example)
        getattr(mlflow, flavor).save_model(model, folder, input_example=example, pip_requirements=[], **options)
        return folder

    @pytest.mark.long
    def test_mlflow_models(self):
        rows = MIXED[["age", "net income", "plan"]]
        columns = compose.make_column_transformer((preprocessing.OneHotEncoder(), ["plan"]), remainder="passthrough")
        model = pipeline.make_pipeline(columns, ensemble.RandomForestClassifier(**FOREST)).fit(rows, NAMES)
        expected = {"output": model.predict(rows), "probabilities": model.predict_proba(rows)}
        self.assert_folder_compiles("scikit-learn", self.logged("sklearn", model, rows[:20]), rows, expected)
        folder = self.logged("sklearn", model, rows[:20], pyfunc_predict_fn="predict_proba")
        self.assert_folder_compiles("scikit-learn", folder, rows, {"output": expected["probabilities"]})
        model = xgboost.XGBRegressor(**XGBOOST).fit(MATRIX, NUMBER)
        folder = self.logged("xgboost", model, MATRIX[:5])
        self.assert_folder_compiles("XGBoost", folder, MATRIX, outputs_of(model, MATRIX))

    @pytest.mark.long
    def test_mlflow_models_without_a_signature_are_read_like_their_pickles(self):
        rows = TABLE[["age", "visits", "branch"]].astype({"branch": str})
        encoder = preprocessing.OneHotEncoder(handle_unknown="ignore")
        columns = compose.make_column_transformer((encoder, ["branch"]), ("passthrough", ["age"]))
        forest = pipeline.make_pipeline(columns, ensemble.RandomForestClassifier(**FOREST)).fit(rows, NAMES)
        folder = self.logged("sklearn", forest, None, signature=False)
        self.assert_pushed(folder, "native engine (equal to scikit-learn on ")
        expected = {"output": forest.predict(rows), "probabilities": forest.predict_proba(rows)}
        self.assert_close(self.answer(folder.name, rows), expected)
        body = {"dataframe_records": rows[["age", "branch"]].to_dict("records")}
        text = self.node.post(f"/v1/models/{folder.name}/invocations", body)[2]
        self.assertEqual(json.loads(text), {"predictions": expected["output"].tolist()})
        self.node.run("model", "delete", folder.name)

        # The example has the codes as numbers, and another order than the features.
        example = TABLE[["branch", "visits", "age"]].head()
        folder = self.logged("sklearn", forest, example, signature=False, pyfunc_predict_fn="predict_proba")
        self.assert_close(self.scored(folder, rows), {"output": expected["probabilities"]})

        model = lightgbm.LGBMRegressor(**LIGHTGBM).fit(CATEGORIES, NUMBER)
        folder = self.logged("lightgbm", model.booster_, None, signature=False)
        SAMPLE.to_csv(folder / "sample.csv", index=False)
        self.assert_close(self.scored(folder, MIXED), outputs_of(model, CATEGORIES))

    @pytest.mark.long
    def test_mlflow_refuses_gaps_and_fractions_in_integer_columns(self):
        model = xgboost.XGBRegressor(**XGBOOST).fit(NUMBERS, NUMBER)
        folder = self.logged("xgboost", model, NUMBERS[:20])
        self.assert_folder_compiles("XGBoost", folder, NUMBERS, outputs_of(model, NUMBERS))

    @pytest.mark.long
    def test_an_mlflow_model_that_can_do_without_an_input_stays_in_python(self):
        rows = NUMBERS[["age", "net income"]]
        columns = compose.make_column_transformer(("passthrough", ["net income"]))
        model = pipeline.make_pipeline(columns, tree.DecisionTreeRegressor(max_depth=3)).fit(rows, NUMBER)
        reason = "it can do without its optional input 'age'"
        self.assert_pushed(
            self.logged("sklearn", model, rows[:20]), f"Python and not the native engine, because {reason}"
        )

    @pytest.mark.long
    def test_other_models_stay_in_python_and_say_why(self):
        started = ensemble.GradientBoostingRegressor(init=tree.DecisionTreeRegressor(max_depth=1), **FOREST)
        network = neural_network.MLPRegressor(hidden_layer_sizes=(2,), max_iter=5)
        for model, reason in [
            (model_selection.GridSearchCV(network, {"alpha": [1]}, cv=2), "its best estimator is of the class MLP"),
            (started, "it has a custom `init` estimator"),
            (lightgbm.LGBMRegressor(linear_tree=True, **LIGHTGBM), "it has linear models in its leaves"),
        ]:
            with self.subTest(reason):
                self.assert_stays_in_python(model.fit(COMPLETE, NUMBER), COMPLETE, reason)
        # The pickle names the objective, so it must be a function that the runner can import.
        model = xgboost.XGBRegressor(**XGBOOST).fit(COMPLETE, NUMBER)
        model.objective = np.subtract
        self.assert_stays_in_python(model, COMPLETE, "it has a custom objective")
        model = tree.DecisionTreeRegressor(max_depth=3).fit(COMPLETE, NUMBER)
        model.predict = tree.DecisionTreeRegressor(max_depth=1).fit(COMPLETE, NUMBER).predict
        self.assert_stays_in_python(model, COMPLETE, "it has its own method `predict`")

    def test_a_subclass_stays_in_python(self):
        model = tree.DecisionTreeRegressor(max_depth=3).fit(COMPLETE, NUMBER)
        folder = self.saved(model)
        (folder / "own.py").write_text(SUBCLASS)
        pickled = pickle.dumps(model, protocol=2)
        pickled = pickled.replace(b"sklearn.tree._classes\nDecisionTreeRegressor", b"own\nDoubled")
        (folder / "model.joblib").write_bytes(pickled)
        self.assert_pushed(folder, "Python and not the native engine, because it is of the class own.Doubled")
        self.assert_close(self.answer(folder.name, COMPLETE), {"output": 2 * model.predict(COMPLETE)})
        self.node.run("model", "delete", folder.name)

    @pytest.mark.long
    def test_tables_are_scored_locally_and_in_a_job(self):
        model = lightgbm.LGBMClassifier(**LIGHTGBM).fit(CATEGORIES, NAMES)
        folder, expected = self.saved(model, SAMPLE), outputs_of(model, CATEGORIES)
        self.assert_close(self.scored(folder, MIXED), expected)
        self.assert_pushed(folder, "native engine (equal to LightGBM on ")
        MIXED.to_parquet(self.folder / "rows.parquet")
        scores = self.folder / "scores"
        self.node.run("run", folder.name, "--from", self.folder / "rows.parquet", "--to", f"{scores}/", "--on-cluster")
        scored = pd.read_parquet(scores)
        self.assert_close({name: scored[name].tolist() for name in expected}, expected)

    @pytest.mark.long
    def test_no_python_remains_after_a_push_a_restart_or_a_join(self):
        model = xgboost.XGBClassifier(**XGBOOST).fit(CATEGORIES, CLASSES)
        folder = self.saved(model)

        def assert_serves(node):
            eventually("it is ready", lambda: node.ask("GET", f"/v2/models/{folder.name}/ready")[0] == 200)
            self.assert_close(self.answer(folder.name, CATEGORIES, node), outputs_of(model, CATEGORIES))
            eventually("Python has ended", lambda: not python_processes(node))

        first = Node()
        self.addCleanup(first.stop)
        self.assert_pushed(folder, "native engine (equal to XGBoost on ", first)
        assert_serves(first)
        first.end()
        first.start_again()
        assert_serves(first)
        second = Node("--join", first.peer)
        self.addCleanup(second.stop)
        assert_serves(second)
        first.run("model", "push", "opted-out", folder, "--engine", "python")
        self.assertTrue(python_processes(first) + python_processes(second))


if __name__ == "__main__":
    unittest.main()
