"""Releases of a model that only batch jobs use: gates evaluate the candidate on the jobs' logged rows."""

import json
import os
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import onnx.parser
import pandas as pd
import pytest
from receivers import StandIn
from scoring_service import ScoringService

from node import Node, eventually

STEPS = [{"weight": "10%", "pause": "1s"}, {"weight": "100%"}]
ERRORS = [{"errorRate": {"max": "2%"}}, {"errorRateDifference": {"max": "1%"}}, {"latencyP99": {"maxRatio": 1.2}}]
REFUSES = """
sample = {"a": [1000000.0]}

def predict(rows):
    for a in rows["a"]:
        if CONDITION:
            raise RuntimeError(f"secret-{a}")
    return {"score": [float(a) for a in rows["a"]]}
"""


class JobReleases(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="starling-job-releases-")))
        environment = {"STARLING_PYTHON": sys.executable, "STARLING_PYTHON_ENV": "PYTHONPATH"}
        cls.enterClassContext(mock.patch.dict(os.environ, environment))
        cls.node = Node("--record-interval", "1s", "--job-places", cls.folder)
        cls.addClassCleanup(cls.node.stop)
        eventually("the newest features are on", lambda: cls.node.attempt("get", "teams").returncode == 0)

    def onnx(self, body, output="float[N] score"):
        path = self.folder / f"{abs(hash(body))}.onnx"
        graph = f'<ir_version: 8, opset_import: ["": 17]> g (float[N] a) => ({output}) {{ {body} }}'
        onnx.save(onnx.parser.parse_model(graph), path)
        return path

    def python(self, condition):
        folder = Path(tempfile.mkdtemp(dir=self.folder))
        (folder / "model.py").write_text(REFUSES.replace("CONDITION", condition))
        return folder

    def declare_job(self, model, **spec):
        places = {"from": f"{self.folder}/{model}.csv", "to": f"{self.folder}/{model}/", "write": "replace"}
        self.node.apply("Job", model, {"model": model, **places, **spec})

    def nightly(self, model, file, rows=2000, settings=None, **spec):
        """Serves a first version, and runs its job once."""
        pd.DataFrame({"id": range(rows), "a": range(rows)}).to_csv(self.folder / f"{model}.csv", index=False)
        self.node.serve(model, "v1", file)
        self.node.apply("Model", model, {"capture": {}, **(settings or {})})
        self.declare_job(model, **{"capture": True, "replayForGates": True, **spec})
        self.node.run("job", "run", model, "--wait")

    def template(self, model, gates=ERRORS, strategy=None, **spec):
        strategy = strategy or {"canary": {"steps": STEPS}}
        self.node.apply("Template", model, {"strategy": strategy, "gates": gates, "interval": "1s", **spec})

    def release(self, model, file, code, *texts):
        done = self.node.attempt("release", model, file, "--template", model, "--wait")
        printed = " ".join((done.stdout + done.stderr).split())
        self.assertEqual(done.returncode, code, printed + self.node.log())
        for text in texts:
            self.assertIn(text, printed)

    def status(self, model):
        return " ".join(self.node.attempt("rollout", "status", f"{model}-v2").stdout.split())

    def test_a_good_candidate_is_promoted_and_the_next_run_uses_it(self):
        self.nightly("good", self.onnx("score = Neg(a)"))
        self.template("good")
        self.release("good", self.onnx("score = Abs(a)"), 0)

        self.node.run("job", "run", "good", "--wait")
        scores = pd.read_parquet(self.folder / "good")
        self.assertEqual(list(scores.score), list(scores.a))
        logged = self.node.query("SELECT version, count(*) AS n FROM good GROUP BY version ORDER BY version")
        self.assertEqual(logged, [{"version": "v1", "n": 2000}, {"version": "v2", "n": 2000}])

    def test_runs_use_the_stable_version_at_every_step_and_after_a_rollback(self):
        def assert_stable():
            self.node.run("job", "run", "steady", "--wait")
            self.assertEqual(list(pd.read_parquet(self.folder / "steady").score), [0, -1])
            local = self.node.run("run", "steady", "--from", self.folder / "steady.csv", "--to", "-")
            self.assertEqual(local.split()[-1], "1,1,-1.0")

        self.nightly("steady", self.onnx("score = Neg(a)"), rows=2)
        steps = [{"weight": "50%", "pause": "1h"}, {"weight": "100%", "pause": "1h"}]
        self.template("steady", [], {"canary": {"steps": steps}})
        self.node.run("release", "steady", self.onnx("score = Abs(a)"), "--template", "steady")
        for route, command in [("v2=50%", "promote"), ("v2=100%", "abort")]:
            eventually(route, lambda route=route: route in self.node.run("get", "models", "steady"))
            assert_stable()
            self.node.run("rollout", command, "steady-v2")
        assert_stable()

    def test_a_release_before_the_first_run_asks_for_a_run(self):
        self.node.serve("early", "v1", self.onnx("score = Neg(a)"))
        self.node.apply("Model", "early", {"capture": {}})
        self.declare_job("early", capture=True, replayForGates=True)
        self.template("early")
        self.node.run("release", "early", self.onnx("score = Abs(a)"), "--template", "early")
        self.addCleanup(self.node.attempt, "rollout", "abort", "early-v2")

        def after_replay():
            status = self.status("early")
            return ("job early has logged no rows" in status or "cannot be replayed" in status) and status

        self.assertNotIn("cannot be replayed", eventually("the replay has ended", after_replay))

    def test_a_candidate_that_refuses_a_tenth_is_rolled_back_and_no_reason_quotes_a_row(self):
        receiver = StandIn()
        self.addCleanup(receiver.shutdown)
        self.nightly("refusing", self.python("False"), rows=500)
        self.template("refusing", notify=[{"webhook": f"{receiver.url}/hook"}])
        self.release("refusing", self.python("a % 10 == 3"), 7, "v2 is at 10%", "500 replayed rows")

        eventually("the rollback is notified", lambda: "replayed rows" in str(receiver.of("/hook")))
        stored = [self.node.run("events"), self.status("refusing"), self.node.attempt("status").stdout]
        self.assertNotIn("secret", "".join(stored) + str(receiver.of("/hook")))
        self.assertIn("secret-", self.node.log())
        viewer = self.node.run("token", "create", "reader", "--role", "viewer").strip()
        for words in (
            ["events"],
            ["get", "rollouts"],
            ["get", "templates"],
            ["get", "template", "refusing"],
            ["query", "SELECT event FROM events"],
        ):
            shown = self.node.attempt(*words, "-o", "json", token=None if words[0] == "query" else viewer).stdout
            self.assertEqual(("(hidden)" in shown, receiver.url in shown), (True, False), words)

    @pytest.mark.long
    def test_the_sample_covers_both_ends_of_a_sorted_file(self):
        self.nightly("sorted", self.python("False"), rows=40_000)
        self.template("sorted")
        self.release("sorted", self.python("a < 4000"), 7, "replayed rows")

    @pytest.mark.long
    def test_agreement_compares_the_top_class_of_each_row(self):
        def classes(border):
            body = (
                f"border = Constant<value = float {{{border}}}>() axes = Constant<value = int64[1] {{1}}>() "
                "above = Sub(a, border) below = Neg(above) one = Unsqueeze(above, axes) "
                "other = Unsqueeze(below, axes) scores = Concat<axis = 1>(one, other)"
            )
            return self.onnx(body, "float[N, 2] scores")

        self.nightly("classes", classes(999.5))
        validate = {"shadow": "1s", "minRequests": 1000}
        self.template(
            "classes", [{"agreement": {"min": "95%"}}], {"blueGreen": {"validate": validate, "keepBlueWarm": "1s"}}
        )
        self.release("classes", classes(1399.5), 7, "agrees with v1 on 80%", "2000 replayed rows", "class 0 agrees on")
        self.release("classes", classes(1009.5), 0)

    @pytest.mark.long
    def test_live_requests_fail_a_candidate_whose_replay_passes(self):
        self.nightly("live", self.python("False"), rows=1000)
        self.template("live", strategy={"canary": {"steps": [{"weight": "50%", "pause": "1h"}, {"weight": "100%"}]}})
        self.node.run("release", "live", self.python("a < 0"), "--template", "live")
        eventually("the replay passes", lambda: "1000 replayed rows): passed" in self.status("live"))

        def is_rolled_back():
            for _ in range(20):
                self.node.post("/v1/models/live:predict", {"instances": [{"a": -1.0}]})
            return "rolled back" in self.status("live")

        eventually("requests fail the gate", is_rolled_back)

    @pytest.mark.long
    def test_without_the_field_the_rollout_is_held_with_advice_that_works(self):
        self.nightly("quiet", self.onnx("score = Neg(a)"), capture=None, replayForGates=None)
        self.template("quiet", inconclusiveAfter="5s")
        self.node.run("release", "quiet", self.onnx("score = Abs(a)"), "--template", "quiet")
        eventually("the rollout is held", lambda: "held" in self.status("quiet"))
        self.assertIn("job quiet do not count: set its `capture` and `replayForGates`", self.status("quiet"))

        self.declare_job("quiet", capture=True, replayForGates=True)
        self.node.run("job", "run", "quiet", "--wait")
        eventually("the rows are replayed", lambda: "2000 replayed rows" in self.status("quiet"))
        self.node.run("rollout", "resume", "quiet-v2")
        eventually("the candidate is promoted", lambda: "promoted" in self.status("quiet").split("next")[0])

    @pytest.mark.long
    def test_a_quality_gate_decides_once_a_later_run_has_labels(self):
        labels = self.folder / "labels.csv"
        pd.DataFrame({"id": range(1000), "y": [int(row > 500) for row in range(1000)]}).to_csv(labels, index=False)
        quality = {"labels": {"from": labels, "column": "y", "by": "id"}, "score": "score"}
        scaled = "most = Constant<value = float {{{}}}>() score = Div(a, most)".format
        self.nightly("labelled", self.onnx(scaled(1000)), 1000, {"passThrough": ["id"], "quality": quality})
        self.template("labelled", [*ERRORS, {"quality": {"metric": "auc", "notWorseThan": 0.05, "minLabels": 500}}])
        self.node.run("release", "labelled", self.onnx(scaled(1001)), "--template", "labelled")
        eventually("only labels are missing", lambda: "replayed rows): passed" in self.status("labelled"))
        self.assertIn("0 labels", self.status("labelled"))

        self.node.run("job", "run", "labelled", "--wait")
        eventually(
            "the gate passes", lambda: "quality gate has passed" in self.node.run("rollout", "history", "labelled-v2")
        )
        eventually("the candidate is promoted", lambda: "promoted" in self.status("labelled").split("next")[0])
        self.node.run("job", "run", "labelled", "--wait")
        runs = json.loads(self.node.ask("GET", "/v1/jobs/labelled/runs")[2])["runs"]
        self.assertEqual([run["version"] for run in runs], ["v2", "v1", "v1"])

    @pytest.mark.long
    def test_a_replay_that_cannot_run_is_an_obstacle(self):
        service = ScoringService(lambda row: {"score": row["a"]})
        self.addCleanup(service.stop)
        self.nightly("remote", self.onnx("score = Abs(a)"), rows=200)
        sample = self.folder / "sample.csv"
        sample.write_text("a\n1.5\n")
        remote = {"remote": {"url": f"{service.url}/score", "format": "row"}, "sample": sample}
        self.node.apply("Model", "remote", {"capture": {}, "versions": {"v2": remote}})
        self.node.wait_until_ready("remote", "v2")
        service.take_bodies()
        plan = {"strategy": {"canary": {"steps": STEPS}}, "interval": "1s"}
        self.node.apply("Rollout", "remote-v2", {"model": "remote", "to": "v2", **plan})
        problem = "v2 is a remote service without `sideEffects: false`"
        eventually("status shows it", lambda: problem in " ".join(self.node.attempt("status").stdout.split()))
        self.assertEqual(service.take_bodies(), [])

        self.nightly("hashed", self.onnx("score = Abs(a)"), 200, {"capture": {"hash": ["a"]}})
        self.template("hashed")
        self.node.run("release", "hashed", self.onnx("score = Neg(a)"), "--template", "hashed")
        eventually("the input is named", lambda: "its input 'a' is logged only as a hash" in self.status("hashed"))

    def test_the_field_is_refused_where_it_cannot_work(self):
        topics = {"from": "kafka://broker:1/in", "to": "kafka://broker:1/out"}
        for spec in ({}, {"capture": True, "version": "v1"}, topics):
            spec = {"model": "m", "from": "/in/", "to": "/out/", "replayForGates": True, **spec}
            job = {"apiVersion": "starling/v1", "kind": "Job", "metadata": {"name": "refused"}, "spec": spec}
            self.assertIn("spec.replayForGates", self.node.attempt("apply", "-f", "-", text=json.dumps(job)).stderr)
