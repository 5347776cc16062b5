"""The tree engine predicts what XGBoost, scikit-learn and ONNX Runtime predict."""

import json
import os
import subprocess
import unittest

import numpy as np
import onnxruntime
import pandas as pd
import pytest
import xgboost
from sklearn import ensemble, pipeline, preprocessing, tree
from tree_cases import CATEGORIES, NUMBERS, TARGETS, TreeEngineTest, probe_rows

from node import BINARY, ROOT

BOOSTERS = [
    *[({"objective": f"reg:{loss}error"}, "number") for loss in ["squared", "absolute", "pseudohuber"]],
    *[({"objective": name}, "positive") for name in ["count:poisson", "reg:gamma", "reg:tweedie", "survival:cox"]],
    *[({"objective": f"binary:{name}"}, "binary") for name in ["logistic", "logitraw", "hinge"]],
    *[({"objective": f"multi:{name}", "num_class": 3}, "classes") for name in ["softprob", "softmax"]],
    ({"objective": "rank:ndcg"}, "classes"),
    ({"objective": "reg:quantileerror", "quantile_alpha": [0.1, 0.9]}, "number"),
    ({"multi_strategy": "multi_output_tree"}, "two numbers"),
    ({"booster": "dart", "rate_drop": 0.3}, "number"),
    ({"num_parallel_tree": 3, "subsample": 0.6, "objective": "reg:logistic"}, "binary"),
    ({"tree_method": "exact", "gamma": 3.0}, "number"),
    ({"max_depth": 30, "min_child_weight": 0, "lambda": 0, "max_bin": 1024}, "number"),
]


def xgboost_rows(booster, table):
    learner = json.loads(booster.save_raw("json"))["learner"]["gradient_booster"]
    trees = learner.get("gbtree", learner)["model"]["trees"]
    splits = [zip(one["split_indices"], np.float32(one["split_conditions"]).tolist(), strict=True) for one in trees]
    return probe_rows(table, [split for of_tree in splits for split in of_tree])


def train(settings, table, target, trees=12):
    matrix = xgboost.DMatrix(table, TARGETS[target], enable_categorical=True)
    return xgboost.train({"nthread": 1, "verbosity": 0, **settings}, matrix, trees)


class XgboostFiles(TreeEngineTest):
    def saved(self, model, name="model.ubj"):
        model.save_model(self.folder / name)
        return self.folder / name

    def refusal(self, *arguments):
        done = subprocess.run(
            [BINARY, "--server", self.node.server, *arguments], check=False, capture_output=True, text=True
        )
        self.assertNotEqual(done.returncode, 0, done.stdout)
        return " ".join(done.stderr.split())

    def test_neighbouring_large_ids_keep_their_predictions_beside_nulls(self):
        draw, ids = np.random.default_rng(0), 10**18 + np.arange(8)
        table = pd.DataFrame({name: pd.Categorical(draw.choice(ids, 400)) for name in ("shop", "city")})
        model = xgboost.XGBRegressor(n_estimators=9, enable_categorical=True, n_jobs=1)
        model.fit(table, table.shop.cat.codes * 10.0 + table.city.cat.codes)
        rows = [{"shop": id, "city": id} for id in ids.tolist()]
        rows[1]["shop"] = rows[4]["city"] = None
        asked = pd.DataFrame({name: pd.Categorical([row[name] for row in rows], ids) for name in table})
        status, _, text = self.node.post(f"/v1/models/{self.push(self.saved(model))}:predict", rows)
        self.assertEqual(status, 200, text)
        np.testing.assert_allclose([row["output"] for row in json.loads(text)], model.predict(asked), rtol=1e-6)

    @pytest.mark.long
    def test_every_objective_and_booster(self):
        for number, (settings, target) in enumerate(BOOSTERS):
            with self.subTest(settings):
                booster = train(settings, NUMBERS.to_numpy(), target)
                rows = xgboost_rows(booster, NUMBERS).to_numpy()
                file = self.saved(booster, ["model.ubj", "model.json"][number % 2])
                self.assert_serves(file, rows, {"output": booster.inplace_predict(rows)})

    def test_classifiers_with_categories_stop_at_their_best_iteration(self):
        for target, objective in [("binary", None), ("classes", None), ("classes", "multi:softmax")]:
            with self.subTest(target=target, objective=objective):
                settings = {"enable_categorical": True, "early_stopping_rounds": 3, "learning_rate": 0.9, "n_jobs": 1}
                model = xgboost.XGBClassifier(objective=objective or "binary:logistic", **settings)
                labels = TARGETS[target]
                model.fit(CATEGORIES[:400], labels[:400], eval_set=[(CATEGORIES[400:], labels[400:])], verbose=False)
                booster = model.get_booster()
                self.assertLess(model.best_iteration + 1, booster.num_boosted_rounds())
                rows = xgboost_rows(booster, CATEGORIES)
                expected = {
                    "output": booster.inplace_predict(rows, iteration_range=(0, model.best_iteration + 1)),
                    "label": model.predict(rows).astype(int),
                    "probabilities": model.predict_proba(rows),
                }
                served = self.assert_serves(self.saved(model), rows, expected)
        unknown = CATEGORIES[:1].assign(plan=pd.Categorical(["z"]))
        with self.assertRaisesRegex(AssertionError, "input 'plan' has a category that was not in the training data"):
            self.predict(served, unknown)

    def test_a_table_gets_the_same_columns_and_predictions_from_both_engines(self):
        model = xgboost.XGBClassifier(n_estimators=9, enable_categorical=True, n_jobs=1).fit(
            CATEGORIES, TARGETS["binary"]
        )
        CATEGORIES.to_csv(self.folder / "rows.csv", index=False)
        scores = []
        for flags, python in [([], "/bin/false"), (["--engine", "python"], "python3")]:
            command = [BINARY, "run", self.saved(model), "--from", "rows.csv", "--to", "scores.parquet", *flags]
            variables = {"STARLING_PYTHON": python, "STARLING_PYTHON_ENV": "PYTHONPATH"}
            done = subprocess.run(
                command, cwd=self.folder, env=os.environ | variables, check=False, capture_output=True, text=True
            )
            self.assertEqual(done.returncode, 0, done.stderr)
            scores.append(pd.read_parquet(self.folder / "scores.parquet"))
        pd.testing.assert_frame_equal(*scores, rtol=0, atol=1e-6)
        np.testing.assert_array_equal(scores[0].label, model.predict(CATEGORIES))

    def test_the_columns_of_a_table_feed_a_matrix(self):
        booster = train({}, NUMBERS.to_numpy(), "number")
        table = pd.concat([xgboost_rows(booster, NUMBERS)] * 10, ignore_index=True).astype(np.float32)
        table.to_parquet(self.folder / "rows.parquet")
        command = [BINARY, "run", self.saved(booster), "--from", "rows.parquet", "--to", "scores.parquet"]
        command += ["--map", f"{','.join(table.columns)}=input"]
        subprocess.run(command, cwd=self.folder, check=True, capture_output=True)
        found = pd.read_parquet(self.folder / "scores.parquet").output
        np.testing.assert_allclose(found, booster.inplace_predict(table.to_numpy()), rtol=1e-6, atol=1e-6)

    def test_a_damaged_file_is_refused_with_the_cause(self):
        file = self.saved(train({}, NUMBERS, "number"))
        file.write_bytes(file.read_bytes()[:-999])
        self.assertIn("the XGBoost model is corrupt: the file is truncated", self.refusal("model", "push", "cut", file))

    def test_a_model_that_needs_python_says_why(self):
        linear = self.saved(train({"booster": "gblinear"}, NUMBERS, "number"))
        reason = self.refusal("model", "push", "linear", linear)
        self.assertIn("needs Python and not the native engine, because its booster is gblinear", reason)
        file = self.saved(train({}, NUMBERS, "number"))
        reason = self.refusal("model", "push", "other", file, "--engine", "onnxruntime")
        self.assertIn("engine is 'onnxruntime', and this model runs only in 'python'", reason)


@pytest.mark.long
class FilesOfOtherReleases(TreeEngineTest):
    """The crate `trees` reads the files of all releases. These cases also need the engine or the Python loader."""

    def scores(self, file, *flags):
        """Returns the scores, and what the release predicted."""
        file = ROOT / "libs/trees/tests/releases" / file
        recorded = json.loads((file.parent / "predictions.json").read_text(encoding="utf-8"))[file.name]
        pd.DataFrame(recorded["rows"]).to_csv(self.folder / "rows.csv", index=False)
        command = [BINARY, "run", file, "--from", "rows.csv", "--to", "scores.parquet", *flags]
        python = "python3" if "python" in flags else "/bin/false"
        variables = os.environ | {"STARLING_PYTHON": python, "STARLING_PYTHON_ENV": "PYTHONPATH"}
        done = subprocess.run(command, cwd=self.folder, env=variables, check=False, capture_output=True, text=True)
        self.assertEqual(done.returncode, 0, done.stderr)
        return pd.read_parquet(self.folder / "scores.parquet"), recorded

    def test_both_engines_predict_what_the_release_predicted(self):
        for file, *flags in [
            ["xgboost-1.5.2/classifier.json"],
            ["xgboost-2.1.4/categories.ubj", "--categories", "city=Bern,Genf,Zug,Zurich"],
            ["xgboost-3.4.1/categories.ubj"],
            ["xgboost-3.4.1/quantiles.json"],
        ]:
            for engine in [[], ["--engine", "python"]]:
                with self.subTest(file=file, engine=engine):
                    scores, recorded = self.scores(file, *flags, *engine)
                    found = np.array(scores.filter(regex="^output").to_numpy().tolist())
                    np.testing.assert_allclose(found.ravel(), np.ravel(recorded["output"]), atol=1e-5)
                    if "label" in recorded:
                        self.assertEqual(scores.label.tolist(), recorded["label"])

    def rewritten(self, booster, change):
        saved = json.loads(booster.save_raw("json"))
        change(saved)
        (self.folder / "model.json").write_text(json.dumps(saved))
        return self.folder / "model.json"

    def assert_both_engines(self, file, rows, expected):
        model = self.assert_serves(file, rows, {"output": expected})
        rows.to_csv(self.folder / "rows.csv", index=False)
        command = [BINARY, "run", file, "--from", "rows.csv", "--to", "scores.parquet", "--engine", "python"]
        variables = os.environ | {"STARLING_PYTHON": "python3", "STARLING_PYTHON_ENV": "PYTHONPATH"}
        done = subprocess.run(command, cwd=self.folder, env=variables, check=False, capture_output=True, text=True)
        self.assertEqual(done.returncode, 0, done.stderr)
        np.testing.assert_allclose(pd.read_parquet(self.folder / "scores.parquet").output, expected, atol=1e-6)
        return model

    def test_the_number_missing_of_an_old_class_is_a_missing_value(self):
        rows = NUMBERS.fillna(-99.9)
        matrix = xgboost.DMatrix(rows, NUMBERS.gaps.fillna(0.3), missing=-99.9)
        booster = xgboost.train({"nthread": 1}, matrix, 8)
        booster.set_attr(scikit_learn=json.dumps({"missing": -99.9, "_estimator_type": "regressor"}))
        file = self.rewritten(booster, lambda saved: saved.update(version=[1, 7, 6]))
        self.assert_both_engines(file, rows, booster.predict(matrix))

    def test_unsigned_categories_are_stored_with_a_sign(self):
        # By XGBoost's number for the type.
        bits = {10: 8, 12: 16, 14: 32}
        rows = pd.DataFrame(
            {f"u{n}": pd.Categorical(np.where(NUMBERS.age > n / 32, 2**n - 3, 7)) for n in bits.values()}
        )
        booster = train({}, rows, "number")

        def with_signs(saved):
            saved["version"] = [3, 4, 1]
            encodings = [{"type": kind, "values": [7, -3]} for kind in bits]
            saved["learner"]["gradient_booster"]["model"]["cats"]["enc"] = encodings

        self.assert_both_engines(self.rewritten(booster, with_signs), rows, booster.inplace_predict(rows))

    def test_a_file_without_its_categories_takes_codes_and_says_so(self):
        model = self.push(ROOT / "libs/trees/tests/releases/xgboost-2.1.4/categories.ubj")
        described = " ".join(self.node.run("describe", "version", model, "v1").split())
        self.assertIn("does not store the categories of 'city', so requests must send their codes", described)


class OnnxGraphs(TreeEngineTest):
    TRAINING = NUMBERS.fillna(0).to_numpy(np.float32)

    def exported(self, model, target, **options):
        labels = np.array(["no", "maybe", "yes"])[TARGETS["classes"]] if target == "names" else TARGETS[target]
        # skl2onnx may not support the newest scikit-learn yet.
        to_onnx = pytest.importorskip("skl2onnx", exc_type=ImportError).to_onnx
        graph = to_onnx(model.fit(self.TRAINING, labels), initial_types=None, X=self.TRAINING[:1], **options)
        for place in [graph.graph.input[0], *graph.graph.node]:
            if hasattr(place, "input"):
                place.input[:] = ["input" if name == "X" else name for name in place.input]
            else:
                place.name = "input"
        (self.folder / "model.onnx").write_bytes(graph.SerializeToString())
        return self.folder / "model.onnx"

    def test_ensembles_of_scikit_learn(self):
        few = {"n_estimators": 10, "random_state": 1}
        for model, target in [
            (ensemble.RandomForestRegressor(**few), "number"),
            (ensemble.RandomForestClassifier(**few), "binary"),
            (ensemble.ExtraTreesClassifier(**few), "names"),
            (ensemble.GradientBoostingClassifier(**few), "binary"),
            (ensemble.GradientBoostingClassifier(**few), "classes"),
            (ensemble.GradientBoostingRegressor(**few), "positive"),
            (tree.DecisionTreeRegressor(max_depth=5), "number"),
        ]:
            with self.subTest(model=model, target=target):
                file = self.exported(model, target)
                trees = [one.tree_ for one in np.ravel(getattr(model, "estimators_", [model]))]
                splits = [split for one in trees for split in zip(one.feature, one.threshold, strict=True)]
                rows = probe_rows(NUMBERS, splits).to_numpy(np.float32)
                session = onnxruntime.InferenceSession(file)
                expected = {}
                for output, values in zip(session.get_outputs(), session.run(None, {"input": rows}), strict=True):
                    is_maps = isinstance(values, list)
                    expected[output.name] = (
                        np.array([[row[key] for key in sorted(row)] for row in values]) if is_maps else values
                    )
                served = self.assert_serves(file, rows, expected, tolerance=1e-5)
                found = list(self.predict(served, self.TRAINING).values())[-1]
                own = getattr(model, "predict_proba", model.predict)(self.TRAINING)
                np.testing.assert_allclose(found.reshape(own.shape), own, rtol=1e-5, atol=1e-5)

    def test_describe_says_which_engine_runs_and_why(self):
        scaled = pipeline.make_pipeline(preprocessing.StandardScaler(), tree.DecisionTreeRegressor(max_depth=3))
        boosted = ROOT / "tests/models/trees/trees.onnx"
        for file, flags, expected in [
            (boosted, [], "v1: trees ("),
            (boosted, ["--engine", "onnxruntime"], "because the version has engine: onnxruntime"),
            (self.exported(scaled, "number"), [], "ONNX Runtime and not the native engine, because its graph also has"),
        ]:
            self.assertIn(expected, " ".join(self.node.run("describe", "model", self.push(file, *flags)).split()))


if __name__ == "__main__":
    unittest.main()
