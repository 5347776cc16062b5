"""Each hint of a refused push that names a flag or a file is followed, and must end in the library's own prediction."""

import os
import pickle
import re
import shlex
import shutil
import subprocess
import sys
import unittest
import venv
from unittest import mock

import lightgbm
import numpy as np
import pandas as pd
import pytest
import xgboost
from native_cases import BINARY, COMPLETE, NAMES, NUMBER, TABLE, NativeTest, outputs_of
from package_index import write_wheel
from sampling import sampled
from sklearn import linear_model, preprocessing
from sklearn.feature_extraction.text import TfidfVectorizer
from sum_model import sum_of

from node import Node

ROWS = COMPLETE[["age", "net income"]] * [10, 1000] + 40
SCALER = preprocessing.StandardScaler().set_output(transform="pandas").fit(ROWS)
MODEL = linear_model.LogisticRegression().fit(SCALER.transform(ROWS), NAMES)
OF_STEPS = outputs_of(MODEL, SCALER.transform(ROWS))
ALONE = outputs_of(MODEL, ROWS)
CLASS = "class Doubler:\n    n_features_in_ = 2\n    def predict(self, rows):\n        return 2 * rows[:, 0]\n"
DOUBLED = {"output": 2 * ROWS.age}
SAVE = "import {0}\nwith open('model.pkl', 'wb') as file:\n    {0}.dump(Doubler(), file)\n"
CODE = "sample = [[1.0, 2.0]]\ndef predict(rows):\n    return [FACTOR * row[0] for row in rows]\n"
OF_NOTEBOOK = "move them into a module next to it.* push the folder that has both; or save it with (\\w+)"


class Hints(NativeTest):
    libraries = ("sklearn", "xgboost", "lightgbm")

    def project(self, files):
        folder = self.folder / f"m{next(self.numbers)}"
        for name, contents in files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            contents = contents.encode() if isinstance(contents, str) else contents
            (folder / name).write_bytes(contents if isinstance(contents, bytes) else pickle.dumps(contents))
        return folder

    def hint(self, pattern, *arguments, node=None):
        """The push must be refused with these words. Returns what their groups have matched."""
        done = (node or self.node).attempt("model", "push", "refused", *arguments)
        said = " ".join(done.stderr.split())
        self.assertNotEqual(done.returncode, 0, done.stdout)
        self.assertRegex(said, pattern)
        return re.search(pattern, said).groups()

    def assert_serves(self, expected, *arguments, rows=ROWS, node=None):
        name, node = f"m{next(self.numbers)}", node or self.node
        node.run("model", "push", name, *arguments)
        self.assert_close(self.answer(name, rows, node), expected)
        node.run("model", "delete", name)

    def notebook(self, folder, code):
        subprocess.run([sys.executable, "-c", code], cwd=folder, check=True)
        return folder / "model.pkl"

    def with_own_module(self, module="features"):
        folder = self.project({f"{module.replace('.', '/')}.py": CLASS})
        self.notebook(folder, f"from {module} import Doubler\n" + SAVE.format("pickle"))
        return folder

    def wrapped(self, folder, call, sample=ROWS):
        """Writes a model.py, in which `load` reads a pickle."""
        code = f"import joblib, pandas\nload = joblib.load\nsample = pandas.DataFrame({sample[:2].to_dict('list')})\n"
        (folder / "model.py").write_text(f"{code}def predict(rows):\n    return {call}\n")
        return folder

    def hint_to_move_a_notebooks_class(self):
        folder = self.project({"notes.txt": ""})
        self.hint(OF_NOTEBOOK, self.notebook(folder, CLASS + SAVE.format("pickle")))
        self.assert_serves(DOUBLED, self.with_own_module())

    def hint_to_save_a_notebooks_class_in_another_way(self):
        folder = self.project({"notes.txt": ""})
        [library] = self.hint(OF_NOTEBOOK, self.notebook(folder, CLASS + SAVE.format("pickle")))
        self.assert_serves(DOUBLED, self.notebook(folder, CLASS + SAVE.format(library)))

    def hint_to_push_the_folder(self):
        folder = self.with_own_module()
        self.hint("if it is your own code, .*push the folder that has both; otherwise install", folder / "model.pkl")
        self.assert_serves(DOUBLED, folder)

    def hint_that_another_scikit_learn_has_saved_gradient_boosting(self):
        pickled = b"\x80\x02csklearn.ensemble._gb\nGradientBoostingRegressor\nc_loss\nCyHalfSquaredError\n\x86."
        self.hint("another version has written a pickle", self.project({"model.pkl": pickled}))

    def hint_to_move_a_module(self):
        for module, top, target in [("features", "features.py", ""), ("acme.steps.features", "acme", "src")]:
            folder = self.with_own_module(module)
            for inner in ("notebooks/old", "src"):
                (folder / inner).mkdir(parents=True)
            shutil.move(folder / top, folder / "notebooks/old")
            [place] = self.hint(r"has it as (\S+): move that to the top of the folder, or into src/", folder)
            shutil.move(folder / place, folder / target)
            self.assert_serves(DOUBLED, folder)

    def hint_to_let_a_node_install_and_to_list_a_package(self):
        folder = self.project(
            {"model.py": "import base\nfrom rules import FACTOR\n" + CODE, "requirements.txt": "base==1"}
        )
        write_wheel(folder / "wheels", "base", "1", "")
        write_wheel(folder / "wheels", "rules", "1", "FACTOR = 2\n")
        [setting] = self.hint(r'`python_packages = "(\w+)"`', folder)
        with mock.patch.dict(os.environ, STARLING_PYTHON=sys.executable, PIP_NO_INDEX="1"):
            node = Node("--python-packages", setting)
        self.addCleanup(node.stop)
        [file] = self.hint(r"otherwise add its package to (\S+)", folder, node=node)
        (folder / file).write_text("base==1\nrules\n")
        self.assert_serves(DOUBLED, folder, node=node)

    def hint_to_rewrite_a_pin_of_conda(self):
        folder = self.project({"model.pkl": MODEL, "requirements.txt": f"numpy={np.__version__}=py311_0\n"})
        file, line = self.hint(r"(\S+) has numpy=.*; write (\S+)", folder)
        (folder / file).write_text(line)
        self.assert_serves(ALONE, folder)

    def hint_to_name_steps(self):
        for files in [{"1.pkl": SCALER, "2.pkl": MODEL}, {"all.pkl": {"a scaler": SCALER, "n": 3, "model": MODEL}}]:
            folder = self.project(files)
            [flag] = self.hint("`(--steps .*?)`", folder)
            self.assert_serves(OF_STEPS, folder, *shlex.split(flag))

    def hint_to_choose_among_subfolders(self):
        folder = self.project({"data/rows.pkl": ROWS, "models/new.pkl": MODEL})
        file, flag = self.hint(r"data/rows.pkl \(.*?\), (\S+) \(.*`(--steps) PATH`", folder)
        [line] = self.hint(r"before its line\. (\S+)", folder, flag, file)
        (folder / ".starlingignore").write_text(line)
        self.assert_serves(ALONE, folder, flag, file)

    def hint_to_push_the_folder_of_mlflow(self):
        flavors = "  python_function:\n    loader_module: mlflow.sklearn\n    model_path: model.pkl\n"
        flavors += "  sklearn:\n    pickled_model: model.pkl\n    serialization_format: pickle\n"
        regressor = linear_model.Ridge().fit(ROWS, NUMBER)
        folder = self.project({"out/MLmodel": f"flavors:\n{flavors}", "out/model.pkl": regressor})
        self.assert_serves(outputs_of(regressor, ROWS), *self.hint("`(.*)` is an MLflow model", folder))

    def hint_to_state_the_form_of_a_matrix(self):
        texts = pd.DataFrame({"text": [f"{name} words" for name in NAMES]})
        vectorizer = TfidfVectorizer().fit(texts.text)
        model = xgboost.XGBClassifier(n_estimators=3).fit(matrix := vectorizer.transform(texts.text), BINARY)
        folder = self.project({"words.pkl": vectorizer, "model.pkl": model})
        [form] = self.hint(r"or else `(\w+)`", folder, "--steps", "words.pkl,model.pkl")
        self.assert_serves(outputs_of(model, matrix), folder, "--steps", f"words.pkl,{form},model.pkl", rows=texts)

    def hint_to_give_a_sample(self):
        folder = self.project({"features.py": CLASS.replace("n_features_in_", "width").replace("[:, 0]", ".age")})
        file = self.notebook(folder, "from features import Doubler\n" + SAVE.format("pickle"))
        flag, name = self.hint(r"`(--sample) FILE` at the push, or as (\S+) in a folder", folder)
        ROWS.to_csv(rows := self.folder / "rows.csv", index=False)
        self.assert_serves(DOUBLED, folder, flag, rows)
        shutil.copy(rows, file.with_name(name))
        self.assert_serves(DOUBLED, folder)

    def hint_to_state_categories(self):
        rows = TABLE[["visits", "branch"]].assign(visits=TABLE.visits % 3)
        typed = rows.astype({"branch": "category"})
        model = lightgbm.train({"verbose": -1}, lightgbm.Dataset(typed, NUMBER), 5)
        folder = self.project({"model.txt": model.model_to_string()})
        [flag] = self.hint("(--categories) NAME=A,B,C", folder)
        self.assert_serves(outputs_of(model, typed), folder, flag, "branch=10,20,30", rows=rows)

    def hint_to_write_a_model_py(self):
        for files, words, call, expected in [
            ({"weights.pkl": {2.0}}, "push a folder with model.py", "rows.age * min(load('weights.pkl'))", DOUBLED),
            (
                {"scaler.pkl": SCALER, "model.pkl": MODEL},
                "a model.py next to them",
                "load('model.pkl').predict(load('scaler.pkl').transform(rows))",
                {"output": OF_STEPS["label"]},
            ),
        ]:
            self.hint(words, folder := self.project(files))
            self.assert_serves(expected, self.wrapped(folder, call))

    def hint_about_a_link_to_a_folder(self):
        folder = self.project({"model.py": "from shared.rules import FACTOR\n" + CODE})
        (folder / "shared").symlink_to(self.project({"rules.py": "FACTOR = 2"}))
        [command] = self.hint("otherwise `(.*) FOLDER COPY`", folder)
        subprocess.run([*command.split(), folder, copy := self.folder / "copied"], check=True)
        self.assert_serves(DOUBLED, copy)
        (copy / "data").symlink_to(folder)
        line, file = self.hint(r"add the line `(\S+)` to ([.\w]+)", copy)
        (copy / file).write_text(line)
        self.assert_serves(DOUBLED, copy)

    def hint_to_leave_an_environment(self):
        venv.create(folder := self.project({"model.pkl": MODEL}), symlinks=True)
        self.hint("is a virtual environment; move the model into a folder of its own", folder)
        self.assert_serves(ALONE, self.project({"model.pkl": (folder / "model.pkl").read_bytes()}))

    def hint_to_rename_a_graph(self):
        folder = self.project({"new.onnx": sum_of("x"), "old.onnx": sum_of("y")})
        [name] = self.hint(r"call the model (\S+)", folder)
        (folder / "new.onnx").rename(folder / name)
        self.node.run("model", "push", "graph", folder)
        self.assertEqual(self.node.post("/v1/models/graph:predict", {"x": 2})[0], 200)

    @pytest.mark.all_cases
    def test_each_hint_leads_to_a_prediction(self):
        for name in sampled(name for name in vars(Hints) if name.startswith("hint_")):
            with self.subTest(name):
                getattr(self, name)()

    def test_a_projects_only_pickle_is_found_with_its_code(self):
        folder = self.with_own_module()
        for name, inner in [("model.pkl", "models"), ("features.py", "src")]:
            (folder / inner).mkdir()
            shutil.move(folder / name, folder / inner)
        pushed = self.node.attempt("model", "push", "nested", folder)
        self.assertIn("the model is models/model.pkl", pushed.stderr)
        self.assert_close(self.answer("nested", ROWS), DOUBLED)
        ROWS.to_csv(rows := self.folder / "rows.csv", index=False)
        self.node.run(
            "run", folder, "--from", rows, "--map", "age,net income=input", "--to", scored := self.folder / "scored.csv"
        )
        np.testing.assert_allclose(pd.read_csv(scored).output, DOUBLED["output"])
        plain = self.project({"models/churn.pkl": MODEL})
        self.node.run("model", "compile", plain, "-o", self.folder / "churn.starling")
        self.assert_serves(ALONE, self.folder / "churn.starling")


if __name__ == "__main__":
    unittest.main()
