"""Preprocessing and a model that were pickled separately are one pipeline, in the order that the user states."""

import json
import pickle
import unittest

import joblib
import pandas as pd
import pytest
import xgboost
from native_cases import COMPLETE, NAMES, NUMBER, NativeTest, outputs_of
from sklearn import linear_model, naive_bayes, preprocessing
from sklearn.feature_extraction.text import TfidfVectorizer

ROWS = COMPLETE[["age", "net income"]] * [10, 1000] + 40
SCALER = preprocessing.StandardScaler().fit(ROWS)
MODEL = linear_model.LogisticRegression().fit(SCALER.transform(ROWS), NAMES)
EXPECTED = outputs_of(MODEL, SCALER.transform(ROWS))


class Steps(NativeTest):
    libraries = ("sklearn", "xgboost")

    def files(self, **objects):
        folder = self.folder / f"m{next(self.numbers)}"
        folder.mkdir()
        for name, saved in objects.items():
            (folder / f"{name}.pkl").write_bytes(pickle.dumps(saved))
        return folder, *(folder / f"{name}.pkl" for name in objects)

    def refusal(self, *arguments):
        done = self.node.attempt("model", "push", "refused", *arguments)
        self.assertNotEqual(done.returncode, 0, done.stdout)
        return " ".join(done.stderr.split())

    def test_several_files_are_pushed_run_compiled_and_released(self):
        folder, scaler, model = self.files(scaler=SCALER, model=MODEL)
        self.assertIn("is ready: native engine", self.node.run("model", "push", "m", scaler, model))
        self.assert_close(self.answer("m", ROWS), EXPECTED)
        ROWS.to_csv(folder / "rows.csv", index=False)
        self.node.run("run", scaler, model, "--from", folder / "rows.csv", "--to", folder / "out.csv")
        self.assertEqual(pd.read_csv(folder / "out.csv").label.tolist(), EXPECTED["label"].tolist())
        self.node.run("model", "compile", scaler, model, "-o", self.folder / "m.starling")
        self.push("compiled", self.folder / "m.starling")
        self.assert_close(self.answer("compiled", ROWS), EXPECTED)

        # The same files are the same version, and other files do not inherit their order.
        self.node.run("release", "m", scaler, model)
        self.assertEqual(len(json.loads(self.node.run("get", "versions", "m", "-o", "json"))), 1)
        other, _, _ = self.files(scaler=SCALER, model=linear_model.LogisticRegression(C=2).fit(ROWS.values, NAMES))
        self.assertIn(
            "in the order in which they run", " ".join(self.node.attempt("release", "m", other).stderr.split())
        )

    @pytest.mark.long
    def test_training_predictions_are_compared_everywhere_and_never_inherited(self):
        folder, _, model = self.files(model=MODEL, other=MODEL)[:3]
        scaler = self.files(model=SCALER)[1]
        ROWS.to_csv(sample := folder / "rows.csv", index=False)
        pd.DataFrame({"prediction": EXPECTED["label"]}).to_parquet(table := folder / "predicted.parquet")
        flags, proven = ("--sample", sample, "--sample-predictions", table), "equal to the training predictions on 256"
        self.assertIn("differs from the training predictions", self.refusal(model, *flags))
        model = model.with_name("model.pkl")
        self.assertIn(proven, self.node.run("release", "proven", scaler, model, *flags))
        self.assertIn(proven, self.node.run("model", "compile", scaler, model, *flags, "-o", folder / "m.starling"))
        self.assertIn("give this model golden samples", self.refusal(folder / "m.starling", *flags[2:]))
        retrained = self.files(model=linear_model.LogisticRegression(C=1e-3).fit(ROWS.values, NAMES))[1]
        self.assertNotIn("training predictions", self.node.run("release", "proven", scaler, retrained, "--dry-run"))

    @pytest.mark.long
    def test_a_folder_needs_its_order(self):
        folder, _, _ = self.files(scaler=SCALER, model=MODEL)
        self.assertIn("`--steps model.pkl,scaler.pkl`", self.refusal(folder))
        self.assertIn("'model.pkl' has no `transform`", self.refusal(folder, "--steps", "model.pkl,scaler.pkl"))
        version = {"artifact": str(folder), "options": {"steps": ["scaler.pkl", "model.pkl"]}, "engine": "python"}
        self.node.apply("Model", "declared", {"versions": {"v1": version}})
        self.push("declared", folder, "--steps", "scaler.pkl,model.pkl", "--engine", "python", "--label", "v1")
        self.assert_close(self.answer("declared", ROWS), EXPECTED)

    @pytest.mark.long
    def test_entries_of_a_dict_or_a_tuple(self):
        _, file = self.files(all={"model": MODEL, "columns": list(ROWS), "scaler": SCALER})
        self.assertIn("`--steps '#model,#scaler'`", self.refusal(file))
        self.assertIn("has no entry 'scale'", self.refusal(file, "--steps", "#scale,#model"))
        self.push("of-dict", file, "--steps", "#scaler,#model")
        self.assert_close(self.answer("of-dict", ROWS), EXPECTED)

        texts = [f"{name} words" for name in NAMES]
        vectorizer = TfidfVectorizer().fit(texts)
        model = naive_bayes.MultinomialNB().fit(vectorizer.transform(texts), NAMES)
        joblib.dump((model, vectorizer), file := self.folder / "pair.joblib.gz")
        self.push("of-tuple", f"{file}#1", f"{file}#0")
        expected = outputs_of(model, vectorizer.transform(texts))
        self.assert_close(self.answer("of-tuple", pd.DataFrame({"text": texts})), expected)

    @pytest.mark.long
    def test_the_form_of_a_matrix_is_stated_where_it_changes_predictions(self):
        texts = pd.DataFrame({"text": [f"{name} words" for name in NAMES]})
        vectorizer = TfidfVectorizer().fit(texts.text)
        matrix = vectorizer.transform(texts.text)
        for form, trained_on in [("dense", matrix.toarray()), ("sparse", matrix)]:
            model = xgboost.XGBClassifier(n_estimators=3).fit(trained_on, pd.factorize(NAMES)[0])
            _, first, last = self.files(vectorizer=vectorizer, model=model)
            self.assertIn("is ready: native engine", self.node.run("model", "push", form, first, form, last))
            self.assert_close(self.answer(form, texts), outputs_of(model, trained_on))
        self.assertIn("put the step `dense` before it", self.refusal(first, last))
        self.assertIn("between two saved steps", self.refusal(first, last, "dense"))

        model = naive_bayes.GaussianNB().fit(matrix.toarray(), NAMES)
        self.push("only-dense", *self.files(vectorizer=vectorizer, model=model)[1:])
        self.assert_close(self.answer("only-dense", texts), outputs_of(model, matrix.toarray()))

    @pytest.mark.long
    def test_steps_that_were_not_trained_together_are_refused(self):
        scaled = pd.DataFrame(SCALER.transform(ROWS), columns=ROWS.columns)
        _, scaler, named, swapped, wider, labels = self.files(
            scaler=SCALER,
            named=linear_model.Ridge().fit(scaled, NUMBER),
            swapped=linear_model.Ridge().fit(scaled.iloc[:, ::-1], NUMBER),
            wider=linear_model.Ridge().fit(COMPLETE, NUMBER),
            labels=preprocessing.LabelEncoder().fit(NAMES),
        )
        self.assertIn("is 'age', and 'swapped.pkl' takes 'net income' there", self.refusal(scaler, swapped))
        self.assertIn("gives 2 features, and 'wider.pkl' takes 4", self.refusal(scaler, wider))
        self.assertIn("'labels.pkl' is a LabelEncoder", self.refusal(labels, named))
        self.assertIn("names classes, and the model gives one number", self.refusal(scaler, named, labels))
        self.push("named", scaler, named)
        self.assert_close(self.answer("named", ROWS), outputs_of(joblib.load(named), scaled))


if __name__ == "__main__":
    unittest.main()
