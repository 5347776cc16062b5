"""ONNX files, text models and compiled files as steps. The expected answers are those of the libraries, called in turn."""

import importlib
import json
import os
import pickle
import shutil
import signal
import subprocess
import sys
import unittest
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import numpy as np
import pandas as pd
import pytest
import random_pipelines
import xgboost
from chain_cases import EMBEDDER, graph, network, texts, through
from native_cases import BINARY, COMPLETE, NAMES, NativeTest, as_written, outputs_of
from sampling import sampled
from sklearn.cluster import KMeans
from sklearn.compose import make_column_transformer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer, LabelEncoder, OneHotEncoder, SplineTransformer, StandardScaler

from node import Node, eventually

TABLE = COMPLETE[["age", "net income", "visits"]].astype(float)
MATRIX = TABLE.to_numpy("float32")
SCALER = StandardScaler().fit(TABLE)
TEXTS = pd.DataFrame({"text": texts(60)})
HALVING = """
def halve(rows):
    if (rows["age"] > 500).any():
        raise RuntimeError("too old")
    return rows / 2
"""


class ChainTest(NativeTest):
    libraries = ("sklearn", "xgboost")

    def setUp(self):
        super().setUp()
        self.name = f"m{next(self.numbers)}"
        self.files = self.folder / self.name
        self.net = network(self.files / "net.onnx", 3, 4)
        self.features = through(self.net, MATRIX).astype(float)
        self.classifier = LogisticRegression().fit(self.features, NAMES)

    def pickled(self, saved, name="model.pkl"):
        (self.files / name).write_bytes(pickle.dumps(saved))
        return self.files / name

    def pushed(self, *arguments, node=None):
        """Pushes a new model, which `self.name` then names. Returns all that the command prints."""
        self.name = f"m{next(self.numbers)}"
        done = (node or self.node).attempt("model", "push", self.name, *arguments)
        self.assertEqual(done.returncode, 0, done.stderr)
        return " ".join((done.stdout + done.stderr).split())

    def refusal(self, *arguments, command=("model", "push", "refused")):
        done = self.node.attempt(*command, *arguments)
        self.assertNotEqual(done.returncode, 0, done.stdout)
        return " ".join(done.stderr.split())

    def ask(self, matrix, node=None, **parameters):
        tensor = {"name": "x", "datatype": "FP32", "shape": np.shape(matrix), "data": np.ravel(matrix).tolist()}
        return (node or self.node).infer(self.name, {"inputs": [tensor], "parameters": parameters})

    def outputs(self, node=None, **parameters):
        status, answer = self.ask(MATRIX, node, **parameters)
        self.assertEqual(status, 200, answer)
        return {output["name"]: np.reshape(output["data"], output["shape"]) for output in answer["outputs"]}

    def matrix_file(self, matrix=MATRIX):
        file = self.folder / f"m{next(self.numbers)}.ndjson"
        file.write_text("".join(json.dumps({"x": row}) + "\n" for row in np.asarray(matrix).tolist()))
        return file

    def run_locally(self, steps, table, *flags):
        lines = self.node.run("run", *steps, "--from", table, "--to", "-", "--format", "ndjson", *flags)
        return pd.DataFrame(map(json.loads, lines.splitlines())).to_dict("list")

    def vectors(self, *flags):
        """Those of the embedder alone, which other suites compare with sentence-transformers."""
        self.pushed(EMBEDDER, *flags)
        return self.answer(self.name, TEXTS)["embedding"]


class WithoutPickles(ChainTest):
    @pytest.mark.long
    def test_networks_with_external_data_of_one_name_answer_requests_jobs_and_local_runs(self):
        steps = [network(self.files / f"{seed}/net.onnx", 3, 3, seed, "weights.bin") for seed in (1, 2)]
        expected = {"y": through(steps[1], through(steps[0], MATRIX))}
        self.assertIn("is ready: steps net.onnx: ONNX Runtime; then 2/net.onnx: ONNX Runtime", self.pushed(*steps))
        self.assert_close(self.outputs(), expected)
        self.assert_close(self.scored_by_job(self.name, self.matrix_file()), expected)
        self.assert_close(self.run_locally(steps, self.matrix_file()), expected)
        self.pushed(self.files, "--steps", "1/net.onnx,2/net.onnx", "--map-output", "score=y[2]")
        self.assert_close(self.outputs(), {"score": expected["y"][:, 1]})

    def test_outputs_are_bound_by_name_or_selected_and_converted(self):
        two = graph(self.files / "two.onnx", "(float[n,3] x) => (float[n,3] a, float[n,3] b) {a = Neg(x) b = Abs(x)}")
        last = graph(self.files / "sub.onnx", "(double[n,1,3] b, double[n,1,3] a) => (double[n,1,3] y) {y = Sub(a, b)}")
        self.pushed(two, last)
        self.assert_close(self.outputs(), {"y": (-MATRIX - abs(MATRIX))[:, None]})
        self.pushed(f"{two}#b", self.net)
        self.assert_close(self.outputs(), {"y": through(self.net, abs(MATRIX))})
        self.assertIn("STEP#OUTPUT selects one", self.refusal(two, self.net))
        self.assertIn("STEP#OUTPUT selects one", self.refusal(two, self.pickled(self.classifier)))
        self.assertIn("there is no output 'c'", self.refusal(f"{two}#c", self.net))

    @pytest.mark.long
    def test_steps_that_do_not_fit_are_refused(self):
        def taking(name, tensor):
            return graph(self.files / f"{name}.onnx", f"({tensor} x) => ({tensor} y) {{y = Identity(x)}}")

        fits = taking("fits", "float[n,4]")
        (self.files / "notes.txt").write_text("notes")
        for arguments, reason in [
            (
                [taking("wide", "float[n,5]")],
                "step 'wide.onnx': it takes 'x' (FP32 [-1, 5]), and step 'net.onnx' gives 'y' (FP32 [-1, 4])",
            ),
            ([taking("square", "float[n,2,2]")], "takes the shape [-1, 2, 2]"),
            ([taking("open", "float[n,m]"), self.net], "takes the shape [-1, 3]"),
            ([taking("texts", "string[n,4]")], "cannot be converted"),
            ([taking("fixed", "float[1,4]")], "must take any number of rows"),
            ([f"{fits}#y"], "--map-output"),
            ([fits] * 4, "at most 4 steps"),
            ([self.files / "notes.txt"], "a model.py can combine"),
            ([fits, "--pooling", "cls"], "are for text models"),
            ([fits, "--engine", "python"], "only to pickles"),
            ([fits, "--engine", "native"], "only to pickles"),
        ]:
            with self.subTest(reason):
                self.assertIn(reason, self.refusal(self.net, *arguments))
        self.assertIn("is the only step", self.refusal(self.files, "--steps", "net.onnx"))
        for step in (".", "./", "..", "hf:me/mine"):
            self.assertIn("names no file", self.refusal(self.files, "--steps", f"{step},net.onnx"))

    def test_a_bad_row_fails_alone_and_its_error_names_the_step(self):
        first = graph(self.files / "ids.onnx", "(float[n,1] x) => (int64[n,1] y) {y = Cast<to = 7>(x)}")
        text = "(int64[n] id) => (float[n] y) {y = Gather(w, id)}"
        steps = [first, graph(self.files / "table.onnx", text, w=np.arange(100, dtype="float32") * 2)]
        self.pushed(*steps, "--max-batch", "4", "--max-queue-delay", "500ms")
        with ThreadPoolExecutor(4) as pool:
            bad, *good = pool.map(self.ask, [[[500]], [[1]], [[2]], [[3]]])
        self.assertEqual([answer["outputs"][0]["data"] for _, answer in good], [[2], [4], [6]])
        self.assertEqual(bad[0], 400)
        self.assertIn("step 'table.onnx': ", bad[1]["error"])
        self.assertEqual(
            self.run_locally(
                steps,
                self.matrix_file([[1], [500], [3]]),
                "--max-errors",
                "1",
                "--quarantine",
                self.files / "bad.ndjson",
            )["y"],
            [2, 6],
        )

    def test_golden_samples_check_the_whole_chain(self):
        last, other = (network(self.files / f"{seed}.onnx", 4, 2, seed) for seed in (1, 2))
        self.pushed(self.net, last)
        request = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 3], "data": [1, 2, 3]}]}
        golden = self.files / "golden.json"
        golden.write_text(json.dumps({"request": request, "response": self.node.infer(self.name, request)[1]}))
        self.pushed(self.net, last, "--golden", golden)
        self.assertIn("golden", self.refusal(self.net, other, "--golden", golden))

    @pytest.mark.long
    def test_a_text_model_takes_the_options_of_the_version_and_its_folder_runs_no_code(self):
        flags = ["--pooling", "cls", "--max-tokens", "8", "--prompt", f"default={TEXTS.text[0][:5]} "]
        plain, changed = self.vectors(), self.vectors(*flags)
        self.assertFalse(np.allclose(plain, changed, atol=1e-3))
        head = network(self.files / "head.onnx", plain.shape[1], 2)
        embedder = shutil.copytree(EMBEDDER, self.files / "embedder")
        (embedder / "model.py").write_text(f"open({str(self.files / 'ran')!r}, 'w')")
        for steps in ([embedder, head], [self.files, "--steps", "embedder,head.onnx"]):
            for options, vectors in [([], plain), (flags, changed)]:
                self.pushed(*steps, *options)
                self.assert_close(self.answer(self.name, TEXTS), {"y": through(head, vectors)})
        TEXTS.to_csv(table := self.files / "texts.csv", index=False)
        self.assert_close(self.run_locally([embedder, head], table), {"y": through(head, plain)})
        self.assertFalse((self.files / "ran").exists())
        flags = ["--from", table, "--to", "-", "--factors", "1", "--background", table]
        self.assertIn("texts", self.refusal(embedder, head, *flags, command=["run"]))

    @pytest.mark.long
    def test_a_compiled_file_needs_no_python(self):
        model, compiled = self.pickled(self.classifier), self.files / "model.starling"
        refusal = self.refusal(self.net, model, "-o", compiled, command=["model", "compile"])
        self.assertIn("compile them alone", refusal)
        self.node.run("model", "compile", model, "-o", compiled)
        node = Node("--python", shutil.which("false"))
        self.addCleanup(node.stop)
        self.assertIn("model.starling: native engine", self.pushed(self.net, compiled, node=node))
        self.assert_close(self.outputs(node), outputs_of(self.classifier, self.features))

    @pytest.mark.long
    def test_a_network_that_mixes_rows_is_found_behind_a_compiled_file(self):
        compiled = self.files / "model.starling"
        self.node.run("model", "compile", self.pickled(self.classifier), "-o", compiled)
        text = "(float[n,3] x) => (float[n,3] y) {q, s, z = DynamicQuantizeLinear(x) y = DequantizeLinear(q, s, z)}"
        for last, is_batched in [(graph(self.files / "quantised.onnx", text), False), (self.net, True)]:
            self.pushed(f"{compiled}#probabilities", last)
            config = json.loads(self.node.ask("GET", f"/v2/models/{self.name}/config")[2])
            self.assertEqual(config["max_batch_size"] > 0, is_batched, config)


class WithPickles(ChainTest):
    @pytest.mark.long
    def test_a_classifier_after_a_network_gives_its_labels_classes_and_scores(self):
        model, expected = self.pickled(self.classifier), outputs_of(self.classifier, self.features)
        scores = {"decision_function": self.classifier.decision_function(self.features)}
        for flags, engine in [([], "native engine (equal to"), (["--engine", "python"], "Python")]:
            with self.subTest(engine):
                printed = self.pushed(self.net, model, *flags)
                self.assertIn(f"net.onnx: ONNX Runtime; then model.pkl: {engine}", printed)
                self.assertNotIn("does not load", printed)
                self.assert_close(self.outputs(starling_scores="decision_function"), expected | scores)
                self.assert_close(self.scored_by_job(self.name, self.matrix_file()), expected)
                self.assert_close(self.run_locally([self.net, model], self.matrix_file(), *flags), expected)
                self.pushed(self.net, model, *flags, "--map-output", "many=probabilities[many]")
                mapped = {"many": expected["probabilities"][:, 1]}
                self.assert_close(self.outputs(starling_scores="decision_function"), mapped | scores)

    @pytest.mark.long
    def test_a_preprocessor_before_a_network_is_served_explained_and_released(self):
        text = "(float[n,3] x) => (float[n,1] y, float[n,3] other) {y = MatMul(x, w) other = Neg(x)}"
        graph(self.net, text, w=np.float32([[0], [2], [0]]))
        scaler = self.pickled(StandardScaler().set_output(transform="pandas").fit(TABLE))
        TABLE[:20].to_csv(table := self.folder / "explained.csv", index=False)
        expected = {"y": through(self.net, SCALER.transform(TABLE)), "other": -SCALER.transform(TABLE)}
        for flags in (["--engine", "python"], []):
            self.assertNotIn("warning", self.pushed(scaler, self.net, *flags))
            self.assert_close(self.answer(self.name, TABLE), expected)
            # The second output has the index of the first step's first further score.
            inputs = [{"name": name, "datatype": "FP64", "shape": [1], "data": [TABLE[name][0]]} for name in TABLE]
            _, answer = self.node.infer(self.name, {"inputs": inputs, "outputs": [{"name": "other"}]})
            np.testing.assert_allclose(answer["outputs"][0]["data"], expected["other"][0], atol=1e-6)
            flags = [*flags, "--factors", "1", "--factors-output", "y", "--background", table]
            explained, scores = self.run_locally([scaler, self.net], table, *flags), expected["y"][:20, 0]
            self.assertEqual(set(explained["factor_1"]), {"net income"})
            np.testing.assert_allclose(explained["factor_1_value"], scores - scores.mean(), atol=1e-4)
        # The same files are the same version.
        self.node.run("release", self.name, scaler, self.net)
        self.assertEqual(len(json.loads(self.node.run("get", "versions", self.name, "-o", "json"))), 1)

    def test_a_compilable_preprocessor_before_a_network_leaves_no_python_process(self):
        node = Node()
        self.addCleanup(node.stop)
        table = TABLE.assign(group=NAMES)
        columns = make_column_transformer((StandardScaler(), list(TABLE)), (OneHotEncoder(), ["group"])).fit(table)
        features = columns.transform(table)
        net = network(self.net, features.shape[1], 2)
        printed = self.pushed(self.pickled(columns), net, node=node)
        self.assertRegex(printed, r"model.pkl: native engine \(equal to .*; then net.onnx: ONNX Runtime")
        children = ["pgrep", "--parent", str(node.process_id())]
        eventually(
            "Python has ended", lambda: subprocess.run(children, capture_output=True, check=False).returncode == 1
        )
        self.assert_close(self.answer(self.name, table, node), {"y": through(net, features)})

    @pytest.mark.long
    def test_a_compiled_preprocessor_runs_on_a_node_without_python(self):
        self.node.run("model", "compile", self.pickled(SCALER), "-o", compiled := self.files / "scaler.starling")
        node = Node("--python", shutil.which("false"))
        self.addCleanup(node.stop)
        self.pushed(compiled, self.net, node=node)
        self.assert_close(self.answer(self.name, TABLE, node), {"y": through(self.net, SCALER.transform(TABLE))})

    @pytest.mark.long
    def test_own_code_before_a_network_compiles_on_request(self):
        (self.files / "halving.py").write_text(HALVING)
        with mock.patch.object(sys, "path", [str(self.files), *sys.path]):
            halve = importlib.import_module("halving").halve
        steps = make_pipeline(FunctionTransformer(halve), StandardScaler()).fit(TABLE)
        self.pickled(steps)
        for flags, engine in [([], "Python"), (["--engine", "native"], "native engine (")]:
            self.assertIn(f"model.pkl: {engine}", self.pushed(self.files, "--steps", "model.pkl,net.onnx", *flags))
            self.assert_close(self.answer(self.name, TABLE), {"y": through(self.net, steps.transform(TABLE))})
        TABLE[:3].assign(age=[501, *TABLE.age[1:3]]).to_csv(table := self.folder / "halved.csv", index=False)
        model = [self.files, "--steps", "model.pkl,net.onnx", "--engine", "native"]
        scored = self.run_locally(model, table, "--max-errors", "1", "--quarantine", self.folder / "old.ndjson")
        self.assert_close(scored, {"y": through(self.net, steps.transform(TABLE[1:3]))})
        self.assertIn("the native engine and Python agree on 3 rows", self.node.run("ci", *model, "--requests", table))

    @pytest.mark.long
    def test_a_step_that_can_also_predict_transforms_as_in_a_pipeline(self):
        clusters = KMeans(3, random_state=0).fit(TABLE)
        self.pushed(self.pickled(clusters), self.net)
        self.assert_close(self.answer(self.name, TABLE), {"y": through(self.net, clusters.transform(TABLE))})

    @pytest.mark.long
    def test_a_boosters_file_with_a_threshold(self):
        features = self.features.round(2)
        booster = xgboost.XGBClassifier(n_estimators=4, n_jobs=1).fit(features, BINARY)
        booster.save_model(file := self.files / "booster.json")
        self.pushed(self.net, file, "threshold=0.3")
        self.assert_close(self.outputs(), {"label": (booster.predict_proba(self.features)[:, 1] >= 0.3).astype(int)})
        narrow = network(self.files / "narrow.onnx", 3, 2)
        self.assertIn("it takes 4 features, and the previous step gives 2", self.refusal(narrow, file))

    @pytest.mark.long
    def test_pickles_that_cannot_stand_there_are_refused(self):
        scaler, model = self.pickled(SCALER, "scaler.pkl"), self.pickled(self.classifier)
        of_target = self.pickled(StandardScaler().fit(self.features), "target.pkl")
        self.assertIn("`inverse_transform`", self.refusal(self.net, of_target))
        splines = self.pickled(SplineTransformer().fit(TABLE), "splines.pkl")
        refusal = self.refusal(splines, network(self.files / "wide.onnx", 21, 2), "--engine", "native")
        self.assertIn("does not compile, because it is of the class SplineTransformer; change that", refusal)
        self.assertIn("must follow each other", self.refusal(scaler, self.net, model))
        self.assertIn("--classes", self.refusal(self.net, self.pickled(LabelEncoder().fit(NAMES), "labels.pkl")))
        self.assertIn("can only follow a pickled model", self.refusal(self.net, "threshold=0.5"))
        self.assertIn("step 'target.pkl' gives 'output' (FP64 [-1, 4])", self.refusal(of_target, self.net))

    @pytest.mark.long
    def test_a_folder_with_a_network_and_a_scaler_needs_its_steps(self):
        self.pickled(SCALER, "scaler.pkl")
        self.assertIn("`--steps scaler.pkl,net.onnx`", self.refusal(self.files, "--steps", "scaler.pkl"))
        self.net.rename(self.files / "model.onnx")
        self.assertIn("`--steps scaler.pkl,model.onnx`", self.refusal(self.files))
        (self.files / ".starlingignore").write_text("scaler.pkl\n")
        self.pushed(self.files)
        self.assert_close(self.outputs(), {"y": self.features})

    def test_the_data_of_a_network_is_hidden_from_the_pickles(self):
        """A network from a public source needs no --trust-code, and chooses the names of its files."""
        net = network(self.files / "public/net.onnx", 3, 4, data_file="requirements.txt")
        steps = [net, self.pickled(self.classifier)]
        expected = outputs_of(self.classifier, self.features)
        self.pushed(*steps, "--engine", "python")
        self.assert_close(self.outputs(), expected)
        self.assert_close(self.run_locally(steps, self.matrix_file()), expected)

    @pytest.mark.long
    def test_pickles_between_networks_outlast_their_process_and_a_restart(self):
        node = Node()
        self.addCleanup(node.stop)
        scaler, last = StandardScaler().fit(self.features), network(self.files / "last.onnx", 4, 2)
        self.pushed(self.net, self.pickled(self.classifier), node=node)
        compiled = self.name
        self.pushed(self.net, self.pickled(scaler), last, "--engine", "python", node=node)
        expected = {"y": through(last, scaler.transform(self.features))}
        os.kill(node.newest_child(), signal.SIGKILL)
        eventually("another process answers", lambda: self.ask(MATRIX, node)[0] == 200)
        self.assert_close(self.outputs(node), expected)
        node.end()
        node.start_again()
        for name, outputs in [(self.name, expected), (compiled, outputs_of(self.classifier, self.features))]:
            self.name = name
            eventually("it is loaded again", lambda: self.ask(MATRIX, node)[0] == 200)
            self.assert_close(self.outputs(node), outputs)


class TrainingPredictions(ChainTest):
    def flags(self, sample, **columns):
        sample.to_csv(self.files / "rows.csv", index=False)
        pd.DataFrame(columns).to_csv(self.files / "predicted.csv", index=False)
        return ["--sample", self.files / "rows.csv", "--sample-predictions", self.files / "predicted.csv"]

    def test_an_embedder_a_classifier_and_its_labels(self):
        vectors = self.vectors()
        names = np.where(vectors[:, 0] > np.median(vectors[:, 0]), "refund", "parcel")
        labels = LabelEncoder().fit(names)
        classifier = LogisticRegression(C=100).fit(vectors, labels.transform(names))
        predicted = labels.inverse_transform(classifier.predict(vectors))
        steps = [EMBEDDER, self.pickled(classifier), self.pickled(labels, "labels.pkl")]
        self.assertNotIn("warning", self.pushed(*steps[:2]))
        flags = self.flags(TEXTS.rename(columns={"text": "message"}), prediction=predicted)
        printed = self.pushed(*steps, *flags)
        self.assertIn("equal to the training predictions on 32 rows", printed)
        self.assertNotIn("warning", printed)
        self.assert_close(self.answer(self.name, TEXTS), {"label": predicted})
        self.assertIn("differs from the training predictions", self.refusal(*steps, *flags, "--pooling", "cls"))
        self.assertIn("--sample", self.refusal(*steps, *flags[2:]))

    @pytest.mark.long
    def test_only_few_or_small_differences_pass(self):
        steps = [self.net, self.pickled(self.classifier)]
        labels, shares = self.classifier.predict(self.features), self.classifier.predict_proba(self.features)[:, 0]

        def with_wrong(count):
            return self.flags(TABLE, prediction=["other"] * count + list(labels[count:]))

        printed = self.pushed(*steps, *with_wrong(3))
        self.assertIn("equal to the training predictions on 29 rows", printed)
        self.assertIn("differs from the training predictions in 3 of 32 rows", self.node.details(self.name))
        self.assertIn("in 4 of 32 rows", self.refusal(*steps, *with_wrong(4)))
        self.assertNotIn("warning", self.pushed(*steps, *self.flags(TABLE, probabilities_all=shares + 0.01)))
        self.assertIn("in 32 of 32 rows", self.node.details(self.name))
        self.assertIn("in 32 of 32 rows", self.refusal(*steps, *self.flags(TABLE, probabilities_all=shares + 0.1)))
        other = network(self.files / "other/net.onnx", 3, 4, seed=1)
        self.assertNotIn("warning", self.pushed(*steps, *with_wrong(0)))
        self.assertIn("differs from the training predictions", self.refusal(other, steps[1], *with_wrong(0)))

    @pytest.mark.long
    def test_the_sample_may_be_a_plain_matrix(self):
        flags = self.flags(TABLE, prediction=self.classifier.predict(self.features))[2:]
        (sample := self.files / "rows.json").write_text(json.dumps(MATRIX.tolist()))
        printed = self.pushed(self.net, self.pickled(self.classifier), "--sample", sample, *flags)
        self.assertIn("equal to the training predictions on 32 rows", printed)

    def test_a_chain_that_ends_in_a_network_takes_golden_samples_instead(self):
        flags = self.flags(TABLE, prediction=BINARY)
        self.assertIn("--golden", self.refusal(self.pickled(SCALER), self.net, *flags))


@pytest.mark.long
class Drawn(ChainTest):
    @pytest.mark.all_cases
    def test_preprocessors_before_a_network(self):
        for seed in sampled(range(30)):
            model, table = random_pipelines.fitted(seed)
            features = model[:-1].transform(table)
            if isinstance(features, pd.DataFrame):
                features = features.astype("float64")
            text = f"(float[n,{features.shape[1]}] x) => (float[n,2] y) {{ gap = IsNaN(x) "
            text += "filled = Where(gap, one, x) bounded = Softsign(filled) y = MatMul(bounded, w) }"
            weights = np.random.default_rng(seed).normal(size=(features.shape[1], 2)).astype("float32")
            graph(self.net, text, w=weights, one=np.float32([1]))
            table.head().to_parquet(sample := self.files / "rows.parquet")
            for flags in ([], ["--engine", "python"]):
                with self.subTest(seed=seed, flags=flags):
                    printed = self.pushed(self.pickled(model[:-1]), self.net, "--sample", sample, *flags)
                    self.assertIn("model.pkl: Python" if flags else "model.pkl: native engine (", printed)
                    self.assert_close(self.answer(self.name, as_written(table)), {"y": through(self.net, features)})
                    self.node.run("model", "delete", self.name)


if __name__ == "__main__":
    unittest.main()
