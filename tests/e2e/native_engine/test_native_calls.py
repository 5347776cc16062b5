"""A stateless model.py runs its fitted objects in the native engine, and gets the bytes and errors of their library."""

import copy
import itertools
import json
import os
import shutil
import signal
import textwrap
import unittest
import warnings

import call_outcomes
import category_encoders
import joblib
import lightgbm
import mlflow.sklearn
import numpy as np
import pandas as pd
import pytest
import python_matrix
import random_pipelines
import xgboost
from feature_engine.imputation import MeanMedianImputer
from native_cases import BINARY, COMPLETE, MIXED, NAMES, NUMBER, TABLE, odd_rows
from sampling import sampled
from sklearn.compose import make_column_transformer
from sklearn.decomposition import PCA
from sklearn.ensemble import RandomForestClassifier
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.neighbors import KNeighborsClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer, OneHotEncoder, StandardScaler
from sklearn.tree import DecisionTreeClassifier, DecisionTreeRegressor

from node import eventually

MATRIX = np.ascontiguousarray(COMPLETE.to_numpy(float))
LABORATORY = """
import json, joblib
from call_outcomes import outcomes

calls = joblib.load("objects.joblib")["calls"]
sample = [{"call": index, "code": "call(X[0] if type(X) is tuple else X)"} for index in range(len(calls))]
stateless = True
health_probes = False

def predict_row(row):
    return json.dumps(outcomes(*calls[row["call"]], row["code"]))
"""
SERVICE = """
import joblib, os, time
import pandas as pd

globals().update(joblib.load("objects.joblib"))
stateless = True

def predict_row(row):
    if row["visits"] == -1:
        time.sleep(3600)
    return {"score": model.predict_proba(pd.DataFrame([row]))[0, 1], "process": os.getpid()}
"""
ONE_CALL = "is ready: Python; 1 call in the native engine (Pipeline.predict_proba)"
ROWS = TABLE.head(12).to_dict("records")


def columns(encoder=None):
    encoder = encoder or OneHotEncoder(sparse_output=False)
    return make_column_transformer((StandardScaler(), ["age", "visits"]), (encoder, ["plan", "member"]))


def forest():
    return RandomForestClassifier(n_estimators=4, max_depth=4, random_state=1)


def pipeline(*steps):
    return make_pipeline(*(steps or (columns(), forest()))).fit(TABLE, BINARY)


class Case(python_matrix.WarmNode):
    libraries = ("sklearn", "xgboost", "lightgbm")
    numbers = itertools.count()

    def setUp(self):
        self.enterContext(warnings.catch_warnings(action="ignore"))

    def push_code(self, source, *options, files=None, **objects):
        """`files` is a folder whose contents join the model. Returns its name, and all that the push has printed."""
        folder = self.folder / f"calls{next(self.numbers)}"
        folder.mkdir()
        if files:
            shutil.copytree(files, folder, dirs_exist_ok=True)
        (folder / "model.py").write_text(source)
        shutil.copy(call_outcomes.__file__, folder)
        joblib.dump(objects, folder / "objects.joblib")
        done = self.node.attempt("model", "push", folder.name, folder, *options)
        self.assertEqual(done.returncode, 0, done.stderr)
        return folder.name, " ".join((done.stdout + done.stderr).split())

    def push_service(self, *options, source=SERVICE, model=None, files=None):
        return self.push_code(source, *options, files=files, model=model or pipeline(), sample=ROWS[0])

    def predicted(self, name, rows):
        status, _, body = self.node.post(f"/v1/models/{name}:predict", rows)
        self.assertEqual(status, 200, body)
        return json.loads(body)

    def assert_serves(self, name, model=None):
        scores = [row["score"] for row in self.predicted(name, ROWS)]
        self.assertEqual(scores, (model or pipeline()).predict_proba(pd.DataFrame(ROWS))[:, 1].tolist())

    def assert_logs(self, name, text):
        eventually(f"{name} logs {text}", lambda: text in self.node.run("logs", "--model", name))

    def push_calls(self, calls):
        """Each call is a fitted object, the name of a method, and its argument or a tuple of arguments."""
        self.name, printed = self.push_code(LABORATORY, "--instances", "1", calls=calls)
        self.calls = joblib.load(self.folder / self.name / "objects.joblib")["calls"]
        return printed

    def library_runs(self, index, code):
        """Compares the served model with the direct calls. Returns whether the library has run for each call."""
        code = textwrap.dedent(code)
        [answer] = self.predicted(self.name, [{"call": index, "code": code}])
        found, ran_library = json.loads(answer["output"])
        self.assertEqual(found, call_outcomes.outcomes(*self.calls[index], code)[0])
        return ran_library

    def assert_native(self, index, argument="X"):
        """The first call with a layout is audited."""
        if self.library_runs(index, f"call({argument}); call({argument})")[1:] != [False]:
            self.fail(f"call {index} of {argument} is not native:\n{self.node.run('logs', '--model', self.name)}")


class Pushes(Case):
    def test_the_push_names_the_calls_whose_answers_are_those_of_the_library(self):
        printed = self.push_calls([(pipeline(), "predict_proba", TABLE[:3])])
        self.assertIn(ONE_CALL, printed)
        self.assert_native(0, "X[1:]")
        self.assertEqual(self.library_runs(0, "call(X.assign(plan='unknown'))"), [True])
        self.assert_logs(self.name, "because the native engine refuses a value in its argument")

    @pytest.mark.long
    def test_only_a_declared_model_without_an_engine_gets_hooks(self):
        hooked = SERVICE.replace("os.getpid()", "type(model.predict_proba.__func__).__name__")
        for source, options, kind in [
            (hooked, [], "Hook"),
            (hooked, ["--engine", "python"], "function"),
            (hooked.replace("stateless = True", ""), [], "function"),
        ]:
            name, printed = self.push_service(*options, source=source)
            self.assertEqual(self.predicted(name, ROWS[:1])[0]["process"], kind)
            self.assertEqual(ONE_CALL in printed, kind == "Hook", printed)
            self.assertEqual("set `stateless = True`" in printed, "stateless" not in source, printed)
            self.assert_serves(name)

    @pytest.mark.long
    def test_the_calls_inside_a_call_that_does_not_qualify_are_tried(self):
        counting = "runs = []\ndef counted(rows):\n    runs.append(len(rows))\n    return rows\n"
        counting += "model[0].func = counted\n"
        own_step = pipeline(FunctionTransformer(), columns(), forest())
        source = SERVICE.replace("os.getpid()", "max(runs)") + counting
        name, printed = self.push_service(source=source, model=own_step)
        self.assertIn("(ColumnTransformer.transform, RandomForestClassifier.predict_proba)", printed)
        self.assert_serves(name, own_step)
        # The check has not run the step on its test rows.
        self.assertEqual(self.predicted(name, ROWS[:1])[0]["process"], 1)
        self.assert_logs(name, "because it contains the function counted")

        linear = pipeline(columns(), LogisticRegression())
        name, printed = self.push_service(model=linear)
        self.assertIn("1 call in the native engine (ColumnTransformer.transform)", printed)
        scores = [linear.predict_proba(pd.DataFrame([row]))[0, 1] for row in ROWS]
        self.assertEqual([row["score"] for row in self.predicted(name, ROWS)], scores)

    @pytest.mark.long
    def test_a_model_inside_a_wrapper_of_mlflow_is_found(self):
        files = self.folder / "files"
        mlflow.sklearn.save_model(pipeline(), files / "saved", pip_requirements=[], serialization_format="cloudpickle")
        source = SERVICE.replace(
            "model.predict_proba(pd.DataFrame([row]))[0, 1]", "model.predict(pd.DataFrame([row]))[0]"
        )
        source += "import mlflow\nmodel = mlflow.pyfunc.load_model('saved')"
        name, printed = self.push_service(source=source, files=files)
        self.assertIn("1 call in the native engine (Pipeline.predict)", printed)
        labels = [row["score"] for row in self.predicted(name, ROWS)]
        self.assertEqual(labels, pipeline().predict(pd.DataFrame(ROWS)).tolist())

    @pytest.mark.long
    def test_an_export_that_fails_dies_hangs_or_is_corrupt_leaves_a_working_model(self):
        in_export = "from starling_runner.compiler import plan_file\nplan_file.chunks_of = lambda plan: "
        in_check = "import sklearn.utils.validation as checks\nusual = checks._num_samples\n"
        in_check += "checks._num_samples = lambda rows: usual(rows) if usual(rows) < 500 else "
        in_frame = "from starling_runner.serving.wire import Wire\nsend = Wire.send\n"
        in_frame += "Wire.send = lambda wire, kind, data: send(wire, kind, data.replace(b'offered_call\":', b''))"
        faults = [
            (in_export + "1 / 0", False),
            (in_export + "[b'no plan']", False),
            (in_export + "os._exit(3)", True),
            (in_export + "time.sleep(3600)", True),
            (in_check + "os._exit(3)", True),
            (in_frame, True),
        ]
        for seed, (fault, is_reloaded) in enumerate(faults, 2):
            with self.subTest(fault):
                # The node would not check a plan again that it has accepted before.
                model = pipeline(columns(), forest().set_params(random_state=seed))
                source = SERVICE + fault
                if "sleep" in fault:
                    # The node's load alone hangs, which halves the wait.
                    source += (
                        "\nimport json\nif not json.load(open('../version.json'))['registered']: stateless = False"
                    )
                name, printed = self.push_service(source=source, model=model)
                self.assertNotIn("in the native engine (", printed)
                self.assertEqual("its process failed while its calls were compiled" in printed, is_reloaded, printed)
                self.assert_serves(name, model)

    @pytest.mark.long
    def test_a_corrupt_call_ends_the_process(self):
        forging = "from starling_runner.native_calls import calls\nexchange = calls.Caller.exchange\n"
        forging += "calls.Caller.exchange = lambda caller, data: exchange(caller, forged(data))\n"
        # Another plan, another number of rows, and a truncated input.
        for forged in ["b'\\1' + data[1:]", "data[:4] + b'\\2' + data[5:]", "data[:-1]"]:
            source = f"{SERVICE}{forging}forged = lambda data: {forged} if b'forge' in data else data"
            name, _ = self.push_service(source=source)
            status, _, body = self.node.post(f"/v1/models/{name}:predict", [ROWS[0] | {"plan": "forge"}])
            self.assertGreaterEqual(status, 500, body)
            self.assertIn("its process has ended", body)

    @pytest.mark.long
    def test_the_calls_survive_a_killed_process_and_a_run_that_takes_too_long(self):
        has_hook = "int(type(model.predict_proba.__func__).__name__ == 'Hook')"
        source = SERVICE.replace("os.getpid()", f"[os.getpid(), {has_hook}]")
        name, printed = self.push_service("--max-run-time", "2s", "--instances", "1", source=source)
        self.assertIn(ONE_CALL, printed)

        def new_process(old):
            status, _, body = self.node.post(f"/v1/models/{name}:predict", ROWS[:1])
            return status == 200 and json.loads(body)[0]["process"][0] != old and json.loads(body)[0]["process"]

        first, _ = new_process(None)
        os.kill(first, signal.SIGKILL)
        second, is_hooked = eventually("a second process serves", lambda: new_process(first))
        self.assertTrue(is_hooked)
        self.assertGreaterEqual(self.node.post(f"/v1/models/{name}:predict", [ROWS[0] | {"visits": -1}])[0], 500)
        self.assertTrue(eventually("a third process serves", lambda: new_process(second))[1])
        self.assert_serves(name)

    @pytest.mark.long
    def test_a_process_near_its_memory_limit_offers_nothing(self):
        source = SERVICE + "import mmap\nspace = mmap.mmap(-1, 2 << 30, mmap.MAP_PRIVATE)\n"
        name, printed = self.push_service("--max-memory", "4GiB", source=source)
        self.assertNotIn("native engine (", printed)
        self.assert_serves(name)
        self.assert_logs(name, "half of its memory limit")
        self.assertIn(ONE_CALL, self.push_service("--max-memory", "4GiB")[1])

    @pytest.mark.long
    def test_a_job_and_a_local_run_make_native_calls(self):
        name, _ = self.push_service(
            source=SERVICE.replace("os.getpid()", "type(model.predict_proba.__func__).__name__")
        )
        pd.DataFrame(ROWS).to_parquet(self.folder / "rows.parquet")
        places = {"from": f"{self.folder}/rows.parquet", "to": f"{self.folder}/scored/"}
        self.node.apply("Job", name, {"model": name, **places})
        self.node.run("job", "run", name, "--wait")
        local = self.scored(self.folder / name, self.folder / "rows.parquet")
        for scored in (pd.read_parquet(self.folder / "scored"), local):
            self.assertEqual(set(scored["process"]), {"Hook"})
            self.assertEqual(list(scored["score"]), pipeline().predict_proba(pd.DataFrame(ROWS))[:, 1].tolist())


@pytest.mark.long
class Calls(Case):
    @pytest.mark.all_cases
    def test_seeded_pipelines_give_the_bytes_and_errors_of_their_library(self):
        native = 0
        for seed in sampled(range(40)):
            with self.subTest(seed=seed):
                estimator, *takes = random_pipelines.ESTIMATORS[seed // 2 % len(random_pipelines.ESTIMATORS)]
                model = random_pipelines.pipeline(seed, copy.deepcopy(estimator), *takes)
                fitted = [(model.fit(MIXED, random_pipelines.target(seed)), MIXED), random_pipelines.fitted(seed)]
                calls = [
                    (model, method, (table[:5], table[5:], table[9:10], *(rows for rows, _ in odd_rows(table))))
                    for model, table in [*fitted, random_pipelines.fitted_kind(seed)]
                    for method in ["predict", "predict_proba"]
                    if hasattr(model, method)
                ]
                self.push_calls(calls)
                for index in range(len(calls)):
                    native += self.library_runs(index, "for rows in X * 2: call(rows)").count(False)
        self.assertGreater(native, 120)

    def test_each_form_of_argument_is_native_and_any_doubt_is_left_to_the_library(self):
        objects = TABLE.to_numpy(object)
        by_position = make_column_transformer((StandardScaler(), [0, 2]), (OneHotEncoder(), [4]))
        notes = (TABLE.plan + " " + NAMES).tolist()
        self.push_calls(
            [
                (pipeline(), "predict_proba", TABLE[:4]),
                (StandardScaler().fit(MATRIX), "transform", MATRIX[:4]),
                (make_pipeline(by_position, forest()).fit(objects, NAMES), "predict", objects[:4]),
                (make_pipeline(CountVectorizer(), forest()).fit(notes, NAMES.astype(object)), "predict", notes[:4]),
                (forest().fit(MATRIX, BINARY == 1), "predict", COMPLETE[:4].to_numpy(object).tolist()),
                (columns().fit(TABLE), "transform", TABLE[:4]),
                (StandardScaler().fit(COMPLETE.astype(float)), "transform", COMPLETE[:4].astype(float)),
                (pipeline(columns(category_encoders.TargetEncoder()), forest()), "predict", TABLE[:4]),
                (make_pipeline(MeanMedianImputer(), forest()).fit(COMPLETE, BINARY), "predict", COMPLETE[:4]),
                (lightgbm.LGBMRegressor(n_estimators=4, verbose=-1).fit(MATRIX, NUMBER).booster_, "predict", MATRIX),
            ]
        )
        for index in range(len(self.calls)):
            with self.subTest(index):
                self.assert_native(index)
                self.assert_native(index, "X[2:3]")
        for argument in ["np.asfortranarray(X)", "X[::-1]", "X * -0.0", "X * np.nan", "X.repeat(256, axis=0)"]:
            self.assert_native(1, argument)
        for argument in ["pd.DataFrame(np.ascontiguousarray(X), columns=X.columns)", "X.copy()", "X[::-1]"]:
            self.assert_native(6, argument)

        tables = ["X[:0]", "X.iloc[:, ::-1]", "X.assign(more=1)", "X.astype({'visits': float})", "X.to_numpy()"]
        # The strings of pandas 3 cannot hold half a surrogate pair.
        half_pair = "pd.Series('\\ud800', X.index, object)"
        tables += [f"X.assign(plan={cells})" for cells in ("None", "pd.NA", half_pair, "[1, 'pro'] * 2", "b'pro'")]
        tables += ["X.astype({'plan': 'category'})", "X.astype({'visits': 'Int64'})", "X.set_axis([0] * 4)"]
        tables += ["X.assign(age=np.inf)", "X.assign(age=pd.Timestamp(0))", "X.to_dict('records')", "X=X", "X, 1", ""]
        matrices = ["X.repeat(257, axis=0)", "X[0]", "X[:, :3]", "X.astype('f4')", "X.astype('>f8')", "X.tolist()"]
        matrices += ["np.ma.array(X)", "np.matrix(X)", "X.copy(), copy=False", "None"]
        lists = ["[X[0], X[1][1:]]", "[[10**400] * 4]", "[[None] * 4]", "[tuple(X[0])]", "[['1'] * 4]", "[[]]", "[]"]
        others = {
            0: tables,
            1: matrices,
            2: ["X[:, ::-1]", "np.full_like(X, None)"],
            3: ["[None]", "[np.nan]", "['\\ud800']", "X[0]"],
            4: lists,
        }
        for index, arguments in others.items():
            for argument in arguments:
                with self.subTest(argument):
                    # A call with too few or too many arguments does not begin.
                    has_begun = argument not in ("X, 1", "")
                    self.assertEqual(self.library_runs(index, f"call({argument}); call({argument})"), [has_begun] * 2)
        for index in others:
            self.assert_native(index)

    def test_objects_whose_last_digits_or_effects_may_differ_stay_in_the_library(self):
        tree = DecisionTreeClassifier(max_depth=3)
        steps = [PCA(2), FunctionTransformer(np.expm1), StandardScaler(copy=False)]
        calls = [
            (make_pipeline(step, copy.copy(tree)).fit(MATRIX.copy(), BINARY), "predict", MATRIX[:4]) for step in steps
        ]
        calls += [
            (KNeighborsClassifier().fit(MATRIX, BINARY), "predict", MATRIX[:4]),
            (FunctionTransformer().fit(MATRIX), "transform", MATRIX[:4]),
            (OneHotEncoder().fit(TABLE[["plan"]]), "transform", TABLE[["plan"]]),
            (StandardScaler().set_output(transform="pandas").fit(COMPLETE), "transform", COMPLETE),
        ]
        self.assertIn(f"engine ({', '.join(['DecisionTreeClassifier.predict'] * 3)})", self.push_calls(calls))
        for index in range(len(calls)):
            self.assertEqual(self.library_runs(index, "X = X * 0 + 1 if type(X) is np.ndarray else X; call(X)"), [True])
        for reason in ["a logarithm", "`copy=False`", "neighbours", "shares memory", "no array of numbers"]:
            self.assert_logs(self.name, reason)

    def test_other_callers_and_settings_get_the_library(self):
        self.push_calls([(pipeline(), "predict_proba", TABLE[:4])])
        self.assert_native(0)
        for code in [
            "thread = threading.Thread(target=call, args=[X]); thread.start(); thread.join()",
            "with sklearn.config_context(assume_finite=True): call(X.assign(age=np.inf))",
            "with np.errstate(all='raise'): call(X)",
            "with warnings.catch_warnings(record=True): call(X)",
            *(
                f"with warnings.catch_warnings(action='error', category={kind}): call(X)"
                for kind in ("Warning", "UserWarning", "RuntimeWarning", "sklearn.exceptions.DataConversionWarning")
            ),
            "old = signal.signal(signal.SIGALRM, print); call(X); signal.signal(signal.SIGALRM, old)",
        ]:
            with self.subTest(code):
                self.assertEqual(self.library_runs(0, code), [True])
        in_child = """
            expected = model.predict_proba(X)
            if not (child := os.fork()):
                os._exit(7 if (model.predict_proba(X) == expected).all() else 1)
            note(os.waitpid(child, 0)[1])
        """
        self.library_runs(0, in_child)
        self.assert_native(0)

    def test_the_audit_uses_nothing_that_is_deprecated(self):
        self.push_calls([(StandardScaler().fit(MATRIX), "transform", MATRIX[:4])])
        code = "with warnings.catch_warnings(action='error', category=DeprecationWarning): call(X); call(X)"
        self.assertEqual(self.library_runs(0, code), [True, False])

    def test_a_hook_changes_nothing_else(self):
        tree = DecisionTreeRegressor(max_depth=3, random_state=1)
        regressor = make_pipeline(StandardScaler(), tree).fit(MATRIX, NUMBER)
        self.push_calls([(regressor, "predict", MATRIX[:4]), (StandardScaler().fit(MATRIX), "transform", MATRIX[:4])])
        for index, method in enumerate(["predict", "transform"]):
            self.library_runs(
                index,
                f"""
                bound, kind = model.{method}, type(model)
                note([bound.__name__, bound.__doc__, bound.__self__ is model, bound == model.{method}])
                note([inspect.signature(bound), inspect.signature(kind.{method}), inspect.ismethod(bound)])
                note([hasattr(model, "predict_proba"), hasattr(model, "transform"), sorted(vars(model))])
                note(hasattr(sklearn.pipeline.make_pipeline(sklearn.preprocessing.StandardScaler()), "predict"))
                for module in (pickle, cloudpickle):
                    note(pickle.loads(module.dumps(bound))(X))
                    note(pickle.loads(module.dumps(model)).{method}(X))
                note(copy.deepcopy(bound)(X))
                note(sklearn.clone(model).fit(X[:3], [1, 2, 3]).{method}(X))
                note(joblib.Parallel(2, backend="threading")([joblib.delayed(bound)(X)] * 2))
                child = type("Child", (kind,), dict({method}=lambda self, X: super(child, self).{method}(X) + 1))
                note(child(**sklearn.clone(model).get_params(deep=False)).fit(X[:3], [1, 2, 3]).{method}(X))
                """,
            )
            self.assert_native(index)

    def test_an_object_that_changes_gets_the_library(self):
        def booster():
            return xgboost.XGBRegressor(n_estimators=4, n_jobs=1).fit(MATRIX, NUMBER)

        def light():
            return lightgbm.LGBMRegressor(n_estimators=4, verbose=-1).fit(MATRIX, NUMBER).booster_

        def scaled():
            return make_pipeline(StandardScaler(), forest()).fit(MATRIX, NAMES)

        refitted = "copy.deepcopy(model).fit(X[::-1], np.arange(len(X)) % 2)"
        changes = [
            (scaled, "model.fit(X, np.arange(len(X)) % 2)"),
            (scaled, "model[0].partial_fit(X * 9)"),
            (scaled, "model.set_params(standardscaler__with_mean=False)"),
            (scaled, "model.steps[0] = ('other', sklearn.preprocessing.MaxAbsScaler().fit(X))"),
            (scaled, "model[0].mean_[0] += 1"),
            (scaled, "model[1].classes_[:] = 'x'"),
            (scaled, "del model[1].estimators_[1:]"),
            (scaled, f"model.__dict__ = vars({refitted})"),
            (booster, f"model.load_model({refitted}.get_booster().save_raw())"),
            (booster, f"model.get_booster().load_model({refitted}.get_booster().save_raw())"),
            (booster, "model.get_booster().best_iteration = 1"),
            (light, "model.set_leaf_output(0, 1, 7.0)"),
            (light, "model.model_from_string(model.model_to_string(num_iteration=1))"),
        ]
        self.push_calls([(make(), "predict", MATRIX[:40]) for make, _ in [*changes, (scaled, ""), (booster, "")]])
        for index, (_, change) in enumerate(changes):
            with self.subTest(change):
                self.assert_native(index)
                self.assertEqual(self.library_runs(index, f"{change}; call(X); call(X)"), [True, True])
        self.assert_logs(self.name, "because the object has changed")

        for index in (len(changes), len(changes) + 1):
            self.library_runs(index, f"note({refitted}.predict(X)); pickle.dumps(model); model.get_params()")
            self.assert_native(index)

    def test_the_audit_finds_a_change_that_escapes_the_guard(self):
        self.push_calls([(DecisionTreeRegressor(max_depth=3).fit(MATRIX, NUMBER), "predict", MATRIX[:4])])
        self.assert_native(0)
        self.library_runs(0, "model.tree_.value[:] += 1\nfor _ in range(1000): model.predict(X)")
        self.assertEqual(self.library_runs(0, "call(X); call(X)"), [True, True])
        self.assert_logs(self.name, "the library has given another result")


if __name__ == "__main__":
    unittest.main()
