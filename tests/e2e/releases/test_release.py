"""`starling release`, sources in manifests, and the gate on model quality."""

import datetime
import functools
import http.server
import json
import os
import subprocess
import sys
import tempfile
import threading
import unittest
from pathlib import Path
from unittest import mock

import joblib
import lightgbm
import numpy
import pandas
import pytest
import warm_python
import xgboost
from onnx_file import identity
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from node import BINARY, Node, eventually, listed

LIMIT_SECONDS = 300
HELD = {"strategy": {"canary": {"steps": [{"weight": "50%", "pause": "1h"}, {"weight": "100%"}]}}}
# Replaces the default error gate, which needs about 200 requests in each stage.
ANY_ERRORS = {"errorRate": {"max": "100%", "minSamples": 1}}


class ReleaseTest(unittest.TestCase):
    # The modules of an interpreter that stays warm.
    imported = ()

    @classmethod
    def setUpClass(cls):
        if cls.imported:
            cls.enterClassContext(warm_python.as_default(*cls.imported))
        else:
            cls.enterClassContext(mock.patch.dict(os.environ, STARLING_PYTHON=sys.executable))

    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-release-")))

    def start(self, *flags):
        with mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"):
            node = Node("--record-interval", "1s", "--job-places", self.folder, *flags)
        self.addCleanup(node.stop)
        return node

    def onnx(self, operator="Identity", shape=(-1,)):
        (self.folder / f"{operator}.onnx").write_bytes(identity([("x", "score", "FP32", list(shape))], operator))
        return self.folder / f"{operator}.onnx"

    def versions(self, node):
        return listed(json.loads(node.run("get", "versions", "m", "-o", "json")))

    def assert_ends(self, done, code, *texts):
        self.assertEqual(done.returncode, code, done.stdout + done.stderr)
        for text in texts:
            self.assertIn(text, done.stdout + done.stderr)


class Command(ReleaseTest):
    def setUp(self):
        super().setUp()
        self.node = self.start()
        self.node.apply("Template", "held", HELD)

    def release(self, source, *flags, token=None):
        return self.node.attempt("release", "m", source, *flags, token=token)

    def test_the_new_version_inherits_what_no_flag_replaces(self):
        first = self.release(self.onnx(shape=(-1, 2)), "--columns", "a,b", "--max-batch", "7", "--max-queue", "9")
        self.assert_ends(first, 0, "m v1 is ready")
        self.assert_ends(self.release(self.onnx(shape=(-1, 2))), 0, "v1 is this model already")
        second = self.onnx("Neg", (-1, 2))
        plan = "canary from v1: 10% for 2m, 50% for 2m, 100%\ngates: errorRate <= 2%, similarOutputs"
        self.assert_ends(self.release(second, "--dry-run"), 0, plan, "the option columns", "maxBatch 7")
        self.assertEqual(len(self.versions(self.node)), 1)
        self.assert_ends(self.release(second, "--max-queue", "11"), 0, "rollout m-v2 has started")
        settings = self.versions(self.node)[1]["settings"]
        self.assertEqual((settings["batching"]["max_batch"], settings["max_queue"]), (7, 11))
        status, _, answer = self.node.post("/v1/models/m/versions/v2:predict", {"a": 1, "b": 2})
        self.assertEqual((status, json.loads(answer)), (200, {"score": [-1, -2]}))

    @pytest.mark.long
    def test_another_order_a_wider_matrix_and_a_taken_label_are_named(self):
        self.release(self.onnx(shape=(-1, 2)), "--columns", "a,b")
        second = self.onnx("Neg", (-1, 2))
        self.assert_ends(self.release(second, "--columns", "b,a", "--dry-run"), 0, "from v1: the order of the matrix")
        self.assert_ends(self.release(second, "--label", "v1"), 5, "choose another --label")
        self.assert_ends(self.release(self.onnx("Abs", (-1, 3))), 5, "inherited the columns of the live version")

    @pytest.mark.long
    def test_running_it_again_continues_and_does_not_repeat_what_was_taken_back(self):
        self.release(self.onnx())
        release = functools.partial(self.release, self.onnx("Neg"), "--template", "held")
        self.assert_ends(release("--wait", "--timeout", "1s"), 6, "stage 1 of 2")
        self.assert_ends(release(), 0, "has the rollout m-v2 already")
        self.assert_ends(self.release(self.onnx("Abs")), 5, "rollout m-v2 of m has to end first")
        self.node.run("rollout", "abort", "m-v2")
        self.assert_ends(release(), 7, "was aborted", "--again")
        self.assert_ends(release("--again"), 0, "rollout m-v2 has started")
        self.assertEqual(len(self.versions(self.node)), 2)

    def test_mistakes_are_found_before_anything_is_pushed(self):
        self.release(self.onnx())
        gate = {"quality": {"metric": "auc", "notWorseThan": 0.01}}
        self.node.apply("Template", "gated", HELD | {"gates": [gate]})
        self.assert_ends(self.release(self.onnx("Neg"), "--template", "gated"), 5, "has no `quality`")
        self.assert_ends(self.release(self.onnx("Neg"), "--template", "typo"), 4, "typo")
        self.assertEqual(len(self.versions(self.node)), 1)

    def test_a_token_for_one_model_releases_it_with_a_template(self):
        token = self.node.run("token", "create", "ci", "--role", "deployer", "--models", "m").split()[-1]
        template = {"apiVersion": "starling/v1", "kind": "Template", "metadata": {"name": "own"}, "spec": HELD}
        (self.folder / "own.yaml").write_text(json.dumps(template))
        self.assert_ends(self.release(self.onnx(), token=token), 0)
        self.assert_ends(
            self.release(self.onnx("Neg"), "--template", "held", "--dry-run", token=token), 0, "50% for 1h"
        )
        self.assert_ends(self.release(self.onnx("Neg"), "--template", self.folder / "own.yaml", token=token), 0)
        self.assert_ends(
            self.node.attempt("release", "other", self.onnx(), token=token), 4, "no model 'other' that you may"
        )

    def test_a_manifest_and_a_release_fetch_a_source_that_the_cluster_lacks(self):
        class Files(http.server.SimpleHTTPRequestHandler):
            def log_message(self, *_):
                pass

        site = http.server.ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(Files, directory=self.folder))
        threading.Thread(target=site.serve_forever, daemon=True).start()
        self.addCleanup(site.server_close)
        self.addCleanup(site.shutdown)
        first, second = (f"http://127.0.0.1:{site.server_port}/{self.onnx(it).name}" for it in ("Identity", "Neg"))
        spec = {"versions": {"v1": {"artifact": first}}, "route": {"v1": 100}}
        self.node.apply("Model", "m", spec)
        self.assertEqual(self.versions(self.node)[0]["origin"]["source"], first)
        self.assertNotIn("fetching", self.apply(spec).stderr)
        self.assert_ends(self.apply({"versions": {"v1": {"artifact": second}}}), 2, "give the new one another label")
        self.assert_ends(self.release(first), 0, "v1 is this model already")
        self.assert_ends(self.release(second, "--template", "held"), 0, "rollout m-http")

    def apply(self, spec):
        manifest = {"apiVersion": "starling/v1", "kind": "Model", "metadata": {"name": "m"}, "spec": spec}
        return self.node.attempt("apply", "-f", "-", text=json.dumps(manifest))


class Notes(ReleaseTest):
    def setUp(self):
        super().setUp()
        self.git("init")
        self.first_commit = self.commit()

    def git(self, *arguments):
        identity = ["-c", "user.name=Ada", "-c", "user.email=ada@example.org", "-c", "commit.gpgsign=false"]
        done = subprocess.run(["git", *identity, *arguments], cwd=self.folder, capture_output=True, check=True)
        return done.stdout.decode().strip()

    def commit(self):
        self.git("add", ".")
        self.git("commit", "--allow-empty", "--message", "Train")
        return self.git("rev-parse", "HEAD")

    def notes(self, node):
        return [version["provenance"]["notes"] for version in self.versions(node)]

    def test_a_version_has_its_commit_its_notes_and_who_pushed_it(self):
        node = self.start()
        token = node.run("token", "create", "ci", "--role", "deployer").split()[-1]
        release = functools.partial(node.attempt, "release", "m", self.onnx(), token=token)
        self.assert_ends(release("--note", "data=s3://lake/train/2026-11"), 0)
        provenance = self.versions(node)[0]["provenance"]
        self.assertEqual(provenance["notes"], {"commit": self.first_commit, "data": "s3://lake/train/2026-11"})
        age = datetime.datetime.now(datetime.UTC) - datetime.datetime.fromisoformat(provenance["pushed_at"])
        self.assertLess(abs(age.total_seconds()), LIMIT_SECONDS)
        described = " ".join(node.run("describe", "version", "m", "v1").split())
        self.assertIn(f"pushed by token:ci at {provenance['pushed_at']} note commit {self.first_commit}", described)

        self.commit()
        self.assertNotIn("keeps the notes", release("--note", "data=s3://lake/train/2026-11").stderr)
        self.assert_ends(release("--note", "data=other"), 0, "note: v1 keeps the notes of its first push")
        again = node.attempt("model", "push", "m", self.onnx(), "--label", "v1", "--note", "data=other")
        self.assert_ends(again, 0, "note: v1 keeps the notes of its first push")
        self.assertEqual([version["provenance"] for version in self.versions(node)], [provenance])

        self.assert_ends(node.attempt("release", "m", self.onnx("Neg"), "--note", "commit="), 0)
        self.assertEqual(self.notes(node)[1], {})

    def test_a_manifest_from_a_later_commit_changes_nothing(self):
        node = self.start()
        manifest = self.folder / "m.yaml"
        text = "{ apiVersion: starling/v1, kind: Model, metadata: { name: m }, spec: { versions: { v1: %s } } }"
        manifest.write_text(text % f"{{ artifact: {self.onnx().name}, notes: {{ run: 1.10 }} }}")
        node.run("apply", "-f", manifest)
        self.commit()
        again = node.attempt("apply", "-f", manifest)
        self.assertEqual((again.stdout, again.stderr), ("model m: nothing changed\n", ""))
        manifest.write_text(manifest.read_text().replace("1.10", "2"))
        self.assert_ends(node.attempt("apply", "-f", manifest), 0, "nothing changed", "v1 keeps the notes")
        self.assertEqual(self.notes(node), [{"commit": self.first_commit, "run": "1.10"}])

        node.run("model", "push", "m", self.onnx("Neg"))
        self.assertEqual(self.notes(node)[1], {"commit": self.git("rev-parse", "HEAD") + "-dirty"})

    def test_invalid_notes_are_refused_and_no_password_is_printed(self):
        node = self.start()
        for notes, reason in [
            ([f"n{number}=x" for number in range(17)], "at most 16 notes"),
            (["a=" + "x" * 2048], "at most 2048 bytes"),
            (["a=one\ntwo"], "control character"),
            (["data=postgres://ada:hunter2@db/train"], "remove the password"),
            (["data"], "NAME=TEXT"),
        ]:
            refused = node.attempt("model", "push", "m", self.onnx(), *(f"--note={note}" for note in notes))
            self.assert_ends(refused, 2, reason)
            self.assertNotIn("hunter2", refused.stderr)
        node.run("model", "push", "m", self.onnx(), "--note", "data=postgres://ada@db/train")
        self.assertEqual(len(self.versions(node)), 1)

    @pytest.mark.long
    def test_the_complete_sample_is_described_and_an_inherited_one_is_not(self):
        node = self.start()
        rows = pandas.DataFrame({"x": numpy.linspace(-1, 1, 700)})
        (folder := self.folder / "model").mkdir()
        joblib.dump(LogisticRegression().fit(rows, rows.x > 0), folder / "model.joblib")
        rows.to_parquet(self.folder / "rows.parquet")
        rows[:300].to_csv(folder / "sample.csv", index=False)

        def described(file, count):
            digest = subprocess.run(["sha256sum", file], capture_output=True, text=True, check=True).stdout.split()[0]
            return {"commit": self.first_commit, "sample.rows": count, "sample.sha256": digest}

        node.run("model", "push", "m", folder)
        node.run("model", "push", "m", folder, "--sample", self.folder / "rows.parquet")
        node.run("model", "push", "m", folder, "--note", "sample.rows=all")
        joblib.dump(LogisticRegression(C=9).fit(rows, rows.x > 0), self.folder / "next.joblib")
        self.assertIn("the example rows", node.run("release", "m", self.folder / "next.joblib"))
        expected = [described(folder / "sample.csv", "300"), described(self.folder / "rows.parquet", "700")]
        expected += [described(folder / "sample.csv", "all"), {"commit": self.first_commit}]
        self.assertEqual(self.notes(node), expected)

    @pytest.mark.long
    def test_below_level_21_automatic_notes_are_left_out_and_explicit_ones_refused(self):
        node = self.start("--announce-feature-level", "20")
        refused = node.attempt("model", "push", "m", self.onnx(), "--note", "a=b")
        self.assert_ends(refused, 1, "upgrade all nodes first")
        node.run("model", "push", "m", self.onnx())
        self.assertEqual([version["provenance"] for version in self.versions(node)], [None])


@pytest.mark.long
class LostSteps(ReleaseTest):
    imported = ("pandas", "sklearn.linear_model", "sklearn.preprocessing")

    @pytest.mark.long
    def test_a_release_names_the_scaler_and_the_threshold_again(self):
        node = self.start()
        rows = numpy.random.default_rng(0).normal(50, 10, (200, 2))
        scaler = StandardScaler().fit(rows)
        old, new = (LogisticRegression(C=c).fit(scaler.transform(rows), rows[:, 0] > 50) for c in (1, 0.5))
        for name, saved in {"scaler": scaler, "old": old, "new": new}.items():
            joblib.dump(saved, self.folder / f"{name}.pkl")
        scaler_file, old_file, new_file = (self.folder / f"{name}.pkl" for name in ("scaler", "old", "new"))
        node.run("model", "push", "m", scaler_file, old_file, "threshold=0.3")

        self.assert_ends(node.attempt("release", "m", new_file), 5, "has the steps scaler.pkl, old.pkl")
        self.assert_ends(node.attempt("release", "m", scaler_file, new_file), 5, "`threshold=0.3`")
        self.assertEqual(len(self.versions(node)), 1)
        node.run("release", "m", new_file, "--default-settings", "--dry-run")
        node.run("release", "m", scaler_file, new_file, "threshold=0.3")
        answer = json.loads(node.post("/v1/models/m/versions/v2:predict", [[49, 50]])[2])[0]
        numpy.testing.assert_allclose(answer["probabilities"], new.predict_proba(scaler.transform([[49, 50]]))[0], 1e-5)


class FinishedRollouts(ReleaseTest):
    def test_the_manifest_still_applies_without_the_quality_settings_and_versions_that_it_needed(self):
        node = self.start()
        for operator in "Identity", "Abs":
            node.run("model", "push", "m", self.onnx(operator))
        node.apply("Model", "m", {"capture": {}, "quality": {"labels": "feedback", "score": "score"}})
        gates = [{"quality": {"metric": "auc", "notWorseThan": 0.1}}]
        spec = {"model": "m", "from": "v1", "to": "v2", "gates": gates, **HELD}

        def apply(name="to-v2", **changes):
            manifest = {"apiVersion": "starling/v1", "kind": "Rollout", "metadata": {"name": name}}
            text = json.dumps(manifest | {"spec": spec | changes})
            return node.attempt("apply", "-f", "-", text=text)

        node.apply("Rollout", "to-v2", spec)
        node.run("rollout", "abort", "to-v2")
        self.assert_ends(node.attempt("rollout", "status", "to-v2", "--wait"), 7)
        node.run("delete", "quality", "m")
        self.assert_ends(apply(), 0, "nothing changed")

        node.serve("m", "v3", self.onnx("Neg"))
        for label in "v1", "v2":
            node.run("model", "delete", "m", "--version", label)
        self.assert_ends(apply(), 0, "nothing changed")
        self.assert_ends(apply(gates=[]), 5, "to-v2")
        self.assert_ends(apply("another"), 4, "has no version")


@pytest.mark.long
class EveryWeek(ReleaseTest):
    imported = ("pandas", "sklearn.linear_model", "xgboost", "lightgbm")

    def setUp(self):
        super().setUp()
        self.node = self.start()
        self.node.apply(
            "Template",
            "quick",
            {"strategy": {"canary": {"steps": [{"weight": "100%"}]}}, "gates": [], "interval": "200ms"},
        )
        random = numpy.random.default_rng(113)
        self.rows = pandas.DataFrame(random.integers(0, 60, (300, 3)), columns=["age", "calls", "tenure"])
        self.churned = (self.rows.calls - self.rows.tenure + 9 * random.logistic(size=300) > 0).astype(int)

    def pickle(self, name, estimator, columns=("age", "calls")):
        joblib.dump(estimator.fit(self.rows[list(columns)], self.churned), self.folder / name)
        return self.folder / name

    def predict(self, model, row, version=""):
        status, headers, body = self.node.post(f"/v1/models/{model}{version and '/versions/' + version}:predict", row)
        self.assertEqual(status, 200, body)
        return json.loads(body), headers["x-starling-version"]

    def promote(self, model, *words, row):
        self.assert_ends(self.node.attempt("release", model, *words, "--template", "quick"), 0, "has started")
        has_ended = lambda: self.predict(model, row) and " running " not in self.node.run("get", "rollouts")
        eventually("the rollout ends", has_ended, LIMIT_SECONDS)

    def test_a_dozen_releases_keep_decisions_and_leave_nothing_behind(self):
        row, node = {"age": 40, "calls": 3}, self.node
        files = [self.pickle(f"week{week}.joblib", LogisticRegression(C=1e-4 * (week + 1))) for week in range(12)]
        trees = xgboost.XGBClassifier(n_estimators=3, n_jobs=1)
        files[8] = self.pickle("trees.joblib", trees)
        manifest = {"versions": {"v1": {"artifact": files[0], "engine": "python"}}, "route": {"v1": 100}}
        node.apply("Model", "m", manifest)
        loaded = lambda: [version["label"] for version in self.versions(node) if version.get("loaded_on")]

        def sizes():
            """The resident memory of the node and of each of its processes."""
            command = ["ps", "-o", "rss=", "--pid", str(node.process_id()), "--ppid", str(node.process_id())]
            return list(map(int, subprocess.check_output(command).split()))

        for week, file in enumerate(files[1:], start=2):
            self.promote("m", file, row=row)
            answer, version = self.predict("m", row)
            self.assertEqual(version, f"v{week}")
            expected = joblib.load(file).predict_proba(pandas.DataFrame([row]))[0]
            numpy.testing.assert_allclose(answer["probabilities"], expected, rtol=1e-6)
            if week == 2:
                early = sizes()
            if week == 5:
                # v2 has been unloaded.
                eventually("it is unloaded", lambda: "v2" not in loaded(), LIMIT_SECONDS)
                node.run("route", "set", "m", "v2=100")
                self.assertIn("v2", loaded())
                for flags in [(), ("--label", "other", "--max-queue", "5")]:
                    self.assert_ends(node.attempt("release", "m", file, *flags), 7, "v5, and it was taken back")
                self.promote("m", file, "--again", row=row)
            if week in (3, 10):
                node.apply("Model", "m", manifest | {"capture": {}})
                self.assertEqual(self.predict("m", row)[1], f"v{week}")
        eventually("only two versions are loaded", lambda: loaded() == ["v11", "v12"], LIMIT_SECONDS)
        self.assertEqual(len(self.versions(node)), 12)
        eventually("no process is left behind", lambda: len(sizes()) <= len(early), LIMIT_SECONDS)
        self.assertLess(sum(sizes()), 1.5 * sum(early))
        self.assertEqual(self.predict("m", row, "v1")[1], "v1")
        node.apply("Model", "m", manifest | {"route": {"v11": 100}})
        self.assertEqual(self.predict("m", row)[1], "v11")

    def test_facts_about_the_old_file_are_not_inherited_blindly(self):
        node, trees = self.node, functools.partial(lightgbm.LGBMClassifier, n_estimators=3, verbose=-1, n_jobs=1)
        self.rows[["age", "calls"]][:5].to_csv(self.folder / "sample.csv", index=False)
        node.run("release", "m", self.pickle("old.joblib", trees()), "--sample", self.folder / "sample.csv")
        other = self.pickle("other.joblib", trees(), ["age", "tenure"])
        for flags in [("--dry-run",), ()]:
            self.assert_ends(node.attempt("release", "m", other, *flags), 5, "--new-inputs tenure", "--sample")
        self.assertEqual(len(self.versions(node)), 1)
        same = self.pickle("same.joblib", trees(num_leaves=3), ["calls", "age"])
        self.assert_ends(node.attempt("release", "m", same, "--new-inputs", "age", "--dry-run"), 0, "the example rows")

        for name, prices in [("old.json", [1, 10, 100]), ("new.json", [10, 100])]:
            codes = numpy.arange(len(prices)).repeat(50)
            rows = xgboost.DMatrix(
                codes[:, None],
                numpy.array(prices)[codes],
                feature_names=["plan"],
                feature_types=["c"],
                enable_categorical=True,
            )
            xgboost.train({"eta": 1, "nthread": 1}, rows, 10).save_model(self.folder / name)
        node.run("release", "price", self.folder / "old.json", "--categories", "plan=basic,free,paid")
        self.assert_ends(node.attempt("release", "price", self.folder / "old.json"), 0, "is this model already")
        self.assert_ends(node.attempt("release", "price", self.folder / "new.json"), 5, "--categories")
        self.promote("price", self.folder / "new.json", "--categories", "plan=free,paid", row={"plan": "free"})
        self.assertAlmostEqual(numpy.ravel(self.predict("price", {"plan": "free"})[0]["output"])[0], 10, places=2)

    def test_two_runs_at_once_make_one_version_and_an_input_may_widen(self):
        def model(kind):
            (self.folder / f"{kind}.onnx").write_bytes(identity([("x", "score", kind, [-1])]))
            return self.folder / f"{kind}.onnx"

        self.node.apply("Template", "held", HELD)
        self.node.run("release", "m", model("FP32"))
        command = [BINARY, "--server", self.node.server, "release", "m", model("FP64"), "--template", "held"]
        runs = [subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) for _ in range(3)]
        self.assertEqual([(run.communicate()[0], run.returncode)[1] for run in runs], [0] * 3)
        self.assertEqual([version["label"] for version in self.versions(self.node)], ["v1", "v2"])
        answers = {version: answer["score"] for answer, version in (self.predict("m", {"x": 0.1}) for _ in range(60))}
        self.assertEqual((numpy.float32(answers["v1"]), answers["v2"]), (numpy.float32(0.1), 0.1))
        for datatype, expected in [("FP32", 200), ("FP64", 200), ("INT64", 400)]:
            request = {"inputs": [{"name": "x", "datatype": datatype, "shape": [1], "data": [1]}]}
            self.assertEqual({self.node.post("/v2/models/m/infer", request)[0] for _ in range(20)}, {expected})


class QualityGate(ReleaseTest):
    """Pickled pipelines on rows with gaps. Each request has new customers, whose outcomes are in a table."""

    imported = ("pandas", "sklearn.impute", "sklearn.linear_model", "sklearn.pipeline")

    def setUp(self):
        super().setUp()
        # A gate measures again after 3 s, instead of 30.
        self.enterContext(mock.patch.dict(os.environ, STARLING_TEST_SPEEDUP="10"))
        random = numpy.random.default_rng(100)
        self.rows = pandas.DataFrame(random.normal(size=(200_000, 3)), columns=["a", "b", "c"])
        self.churned = (self.rows.a + self.rows.b + random.logistic(size=len(self.rows)) > 0).astype(int)
        self.rows = self.rows.mask(random.random(self.rows.shape) < 0.05)
        # Each measurement reads the whole table, and the advice on `minLabels` gives up after 30 seconds.
        self.churned[:20_000].rename("churned").rename_axis("customer").to_csv(self.folder / "outcomes.csv")
        self.sent = 0

    def train(self, name, *known):
        """The model has seen only the columns that are `known`."""
        rows = self.rows[:2_000].assign(**{column: 0.0 for column in self.rows if column not in known})
        model = make_pipeline(SimpleImputer(), LogisticRegression()).fit(rows, self.churned[:2_000])
        joblib.dump(model, self.folder / name)
        return self.folder / name

    def send(self, node, count=50):
        rows = self.rows[self.sent : self.sent + count]
        self.sent += count
        records = json.loads(rows.assign(customer=rows.index).to_json(orient="records"))
        return count if node.post("/v1/models/m:predict", records)[0] == 200 else 0

    def trickle(self, node):
        """Each stage waits for requests of its own."""
        self.send(node, 1)

    def deploy(self, node, strategy, margin=0.02, **more):
        self.assert_ends(node.attempt("release", "m", self.train("first.joblib", "a")), 0)
        labels = {"from": self.folder / "outcomes.csv", "column": "churned", "by": "customer"}
        node.apply("Model", "m", {"capture": {}, "passThrough": ["customer"], "quality": {"labels": labels}})
        gate = {"quality": {"metric": "auc", "notWorseThan": margin, "minLabels": 600}}
        node.apply("Template", "careful", {"strategy": strategy, "gates": [gate, ANY_ERRORS], "interval": "1s", **more})

    def release(self, nodes, file, midway=lambda: None):
        """Requests go to the last node once the rollout has started and `midway` has run."""
        command = [BINARY, "--server", nodes[-1].server, "release", "m", file, "--template", "careful", "--wait"]
        output = self.folder / "release.log"
        with output.open("w") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
            try:
                has_ended = lambda: process.poll() is not None
                is_running = lambda: " running " in nodes[-1].attempt("get", "rollouts").stdout
                eventually("the rollout starts", lambda: has_ended() or is_running(), LIMIT_SECONDS)
                midway()
                answered = []
                has_enough = lambda: answered.append(self.send(nodes[-1])) or sum(answered) >= 2_000
                eventually("enough is answered", lambda: has_ended() or has_enough(), LIMIT_SECONDS)
                eventually("the release ends", lambda: has_ended() or self.trickle(nodes[-1]), LIMIT_SECONDS)
            except AssertionError as error:
                error.add_note(output.read_text()[-2_000:])
                raise
            finally:
                process.kill()
            return subprocess.CompletedProcess(command, process.wait(), output.read_text(), "")

    @pytest.mark.long
    def test_a_better_a_worse_and_an_unchanged_model_with_the_leader_killed(self):
        nodes = [self.start()]
        nodes += [self.start("--join", nodes[0].peer) for _ in range(2)]
        eventually("all vote", lambda: "learner" not in nodes[2].run("get", "nodes"), LIMIT_SECONDS)
        self.deploy(nodes[2], {"canary": {"steps": [{"weight": "50%"}, {"weight": "100%"}]}})
        # These labels must not count: the candidate could have been trained on them.
        eventually("it is logged", lambda: self.send(nodes[2], 700) and nodes[2].query("select 1 from m limit 1"))

        def kill_the_leader():
            self.assertIn("needs 600 labels", nodes[2].run("rollout", "status", "m-v2"))
            self.send(nodes[2], 300)
            nodes[0].kill()
            nodes[0].start_again()

        better = self.train("better.joblib", "a", "b")
        done = self.release(nodes, better, kill_the_leader)
        self.assert_ends(done, 0, "an equal model passes", "promoted", "better than v1")
        self.assertEqual(nodes[1].run("rollout", "history", "m-v2").count("quality gate has passed"), 1)
        self.assert_ends(self.release(nodes, self.train("worse.joblib", "c")), 7, "rolled back", "worse than v2")
        self.assert_ends(self.release(nodes, better), 0, "v2 is this model already")

    def test_a_shadow_is_judged_before_any_caller_gets_it_and_an_open_result_asks_a_person(self):
        node = self.start()
        self.deploy(node, {"blueGreen": {"validate": {"shadow": "1s", "minRequests": 1}}})
        self.assert_ends(self.release([node], self.train("worse.joblib", "c")), 7, "worse than v1")
        self.assertEqual(node.query("select distinct version from m"), [{"version": "v1"}])
        # The difference of two models that know one of two equal causes has a wide interval around 0.
        gate = {"quality": {"metric": "auc", "notWorseThan": 0.0001, "minLabels": 100, "alpha": "0.01%"}}
        shadow = {"shadow": {"for": "1s", "minRequests": 1}}
        node.apply("Template", "careful", {"strategy": shadow, "gates": [gate, ANY_ERRORS]})
        self.assert_ends(self.release([node], self.train("equal.joblib", "b")), 8, "it decides only once")

    @pytest.mark.long
    def test_candidates_that_abstain_or_collapse_and_tables_without_evidence_are_never_promoted(self):
        node = self.start()
        rows = self.rows[:1_500].fillna(0).assign(customer=range(1_500), plan=["free", "paid", None] * 500)
        labeled = {"stale": rows.customer < 5, "approved": rows.a < 0}
        logistic = "1 / (1 + np.exp(-rows['a'] - rows['b']))"
        cases = {
            "abstains": (f"({logistic}).where(rows['c'] > -0.5)", "auc", "rolled back.*could not score"),
            "collapsed": ("rows['a'] * 0", "precision", "rolled back.*undefined for the candidate"),
            "stale": (logistic, "accuracy", "held.*only 5 predictions have a label of their own"),
            "approved": (logistic, "auc", "held.*label coverage differs"),
            "gaps": (logistic, "auc", "promoted"),
        }

        def folder_of(name, answer, more=""):
            (self.folder / name).mkdir()
            (self.folder / name / "model.py").write_text(
                "import numpy as np, pandas as pd\nindependent_rows = True\n"
                f"sample = pd.DataFrame({{'a': [0.5, 1.5], 'b': 0.5, 'c': 0.5{more}}})\n"
                f"def predict(rows):\n    return {{'probability': {answer}}}\n"
            )
            return self.folder / name

        def start(model, metric, **more):
            gates = [{"quality": {"metric": metric, "notWorseThan": 0.02, "minLabels": 500}}, ANY_ERRORS]
            strategy = {"canary": {"steps": [{"weight": "10%"}, {"weight": "100%"}]}}
            spec = {"model": model, "to": "v2", "strategy": strategy, "gates": gates, "interval": "500ms"}
            node.apply("Rollout", model, spec | {"inconclusiveAfter": "1s"} | more)

        stable = folder_of("stable", "1 / (1 + np.exp(-rows['a']))")
        for model, (answer, metric, _) in cases.items():
            table = self.folder / f"{model}.csv"
            rows.assign(y=self.churned)[labeled.get(model, rows.customer >= 0)].to_csv(table)
            quality = {"labels": {"from": table, "column": "y", "by": "customer"}}
            quality |= {"missing": 0, "after": "1s"} if model == "stale" else {}
            node.run("model", "push", model, stable)
            node.run("model", "push", model, folder_of(model, answer, ", 'plan': ['free', np.nan]" * (model == "gaps")))
            node.apply("Model", model, {"capture": {}, "passThrough": ["customer"], "quality": quality})
            # Its last stage gets no request while the test waits for the others.
            patient = {"newInputs": ["plan"], "inconclusiveAfter": "1h"}
            start(model, metric, **(patient if model == "gaps" else {}))

        def send(model, part):
            records = json.loads(part.drop(columns=[] if model == "gaps" else ["plan"]).to_json(orient="records"))
            self.assertEqual(node.post(f"/v1/models/{model}:predict", records)[0], 200)

        for model in cases:
            for at in range(0, len(rows), 30):
                send(model, rows[at : at + 30])
        for model, (*_, expected) in cases.items():
            status = lambda it=model: send(it, rows[10:11]) or node.run("rollout", "status", it)
            eventually(f"{model} ends", lambda it=status: " running" not in it().partition("\n")[0], LIMIT_SECONDS)
            self.assertRegex(status(), f"(?s){expected}")

    @pytest.mark.long
    def test_a_gate_that_could_never_decide_is_refused_at_the_start(self):
        node = self.start()
        canary = {"canary": {"steps": [{"weight": "50%"}, {"weight": "100%"}]}}
        self.deploy(node, canary)
        node.run("model", "push", "m", self.train("second.joblib", "b"))

        def start(metric, strategy):
            gates = [{"quality": {"metric": metric, "notWorseThan": 0.1}}]
            spec = {"model": "m", "to": "v2", "strategy": strategy, "gates": gates}
            manifest = {"apiVersion": "starling/v1", "kind": "Rollout", "metadata": {"name": "r"}, "spec": spec}
            return node.attempt("apply", "-f", "-", text=json.dumps(manifest))

        self.assert_ends(start("rmse", canary), 5, "v1 is a classifier, so it has no rmse")
        for capture, expected in [
            ({"sample": "0%"}, "capture.sample"),
            ({"drop": ["label", "probabilities"]}, "outputs"),
        ]:
            node.apply("Model", "m", {"capture": capture})
            self.assert_ends(start("auc", canary), 5, "could never decide", expected)
        node.apply("Model", "m", {"capture": {"drop": ["b"]}})
        self.assert_ends(start("auc", canary), 5, "cannot be replayed", "'b' is not logged")
        self.assert_ends(start("auc", {"blueGreen": {"validate": {"shadow": "1h"}}}), 0)


if __name__ == "__main__":
    unittest.main()
