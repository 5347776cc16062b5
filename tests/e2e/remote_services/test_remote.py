"""Starling in front of a service that already runs, and a new model that answers in that service's form."""

import json
import os
import tempfile
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import joblib
import pandas as pd
import pytest
import warm_python
from scoring_service import ScoringService
from sklearn.compose import make_column_transformer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder
from sum_model import sum_of

from node import Node, eventually

ROWS = pd.DataFrame({"amount": [n + 0.5 for n in range(12)], "items": range(12), "country": ["de", "fr"] * 6})
ENCODER = make_column_transformer((OneHotEncoder(handle_unknown="ignore"), ["country"]), remainder="passthrough")
MODEL = make_pipeline(ENCODER, LogisticRegression()).fit(ROWS, (ROWS.amount > 6).astype(int))
ROW = {"amount": 7.25, "items": 3, "country": "de"}
TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
COUNTS_CALLS = """
health_probes = PROBES
sample = {"x": [1.0]}
calls = []

def predict(rows):
    calls.append(1)
    return {"calls": [len(calls)] * len(rows["x"])}
"""


def score(row):
    probability = float(MODEL.predict_proba(pd.DataFrame([{**row, "items": row["items"] or 0}]))[0, 1])
    return {"score": probability, "fraud": probability > 0.5}


class Remote(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="starling-remote-")))
        cls.enterClassContext(warm_python.as_default("pandas", "sklearn.compose", "sklearn.linear_model"))
        cls.enterClassContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH", FRAUD_KEY="open sesame"))
        cls.sample = cls.folder / "rows.csv"
        ROWS.to_csv(cls.sample, index=False)
        cls.node = Node("--job-places", cls.folder)
        cls.addClassCleanup(cls.node.stop)
        eventually("services can be declared", lambda: cls.node.attempt("get", "remotes").returncode == 0)

    def setUp(self):
        # A call that was given up may still arrive, so each test has a service of its own.
        self.service = ScoringService(score)
        self.addCleanup(self.service.stop)

    def declare(self, model, path="/score", version=None, **remote):
        remote = {"url": self.service.url + path, "format": "row", **remote}
        legacy = {"remote": remote, "sample": self.sample, **(version or {})}
        self.node.apply("Model", model, {"versions": {"legacy": legacy}, "route": {"legacy": "100%"}})
        return self.service.take_bodies()

    def predict(self, model, body, headers=None):
        status, headers, text = self.node.post(f"/v1/models/{model}:predict", body, headers)
        return status, json.loads(text), headers

    def assert_answers(self, model, body, expected):
        status, answer, _ = self.predict(model, body)
        self.assertEqual((status, answer), (200, expected))

    def assert_refused(self, words, *arguments, **options):
        done = self.node.attempt(*arguments, **options)
        self.assertNotEqual(done.returncode, 0, done.stdout)
        self.assertIn(words, " ".join((done.stdout + done.stderr).split()))

    def test_the_service_gets_the_sample_once_and_then_only_requests_also_after_a_restart_in_an_outage(self):
        at_push = self.declare("exact", health="/healthz", headers={"x-key": {"env": "FRAUD_KEY"}})
        self.assertCountEqual(at_push, ROWS[:8].to_dict("records"))
        self.assertEqual(self.declare("exact", health="/healthz", headers={"x-key": {"env": "FRAUD_KEY"}}), [])

        self.service.is_healthy = False
        self.node.end()
        self.node.start_again()
        eventually("the outage is shown", lambda: "remote exact.legacy" in self.node.attempt("status").stdout)
        self.service.is_healthy = True
        sent = {"traceparent": TRACE, "cookie": "mine"}
        eventually("it answers", lambda: self.predict("exact", ROW, sent)[:2] == (200, score(ROW)))
        ((_, body, headers),) = self.service.calls
        self.assertEqual((body, type(body["items"])), (ROW, int))
        self.assertEqual([headers.get(name) for name in ("x-key", *sent)], ["open sesame", TRACE, None])
        self.assertLessEqual(int(headers["x-request-timeout-ms"]), 10_001)

        self.node.run("delete", "remote", "exact.legacy")
        self.assertNotEqual(self.predict("exact", ROW)[0], 200)
        self.assertEqual(len(self.service.calls), 1)

    @pytest.mark.long
    def test_no_traffic_returns_to_a_service_that_is_down(self):
        self.declare("back", health="/healthz")
        joblib.dump(MODEL, self.folder / "back.joblib")
        self.node.run("model", "push", "back", self.folder / "back.joblib", "--sample", self.sample, "--label", "v2")
        self.node.run("route", "set", "back", "v2=100", "--force")
        self.service.is_healthy = False
        eventually("it is lost", lambda: "legacy is lost" in self.node.run("describe", "model", "back"))
        self.assert_refused("its service 'back.legacy' fails", "route", "set", "back", "legacy=100", "--force")
        self.service.is_healthy = True
        eventually("it is back", lambda: "legacy is loaded" in self.node.run("describe", "model", "back"))
        self.node.run("route", "set", "back", "legacy=100", "--force")
        self.assert_answers("back", ROW, score(ROW))

    @pytest.mark.long
    def test_each_format_with_rows_passes_on_gaps_and_returns_each_row(self):
        rows = [ROW, {**ROW, "items": None, "country": "fr"}]
        formats = {"row": "/score", "rows": "/batch", "mlflow": "/invocations", "kserveV1": "/v1/models/m:predict"}
        for format, path in formats.items():
            with self.subTest(format):
                self.declare(format.lower(), path, format=format)
                self.assert_answers(format.lower(), rows, [score(row) for row in rows])
        short = [ROW, {**ROW, "amount": 13}]
        self.assert_answers("rows", short, [score(ROW)])
        self.assertIn("has 1 rows for 2", self.predict("rows", {"instances": short})[1]["error"])

    @pytest.mark.long
    def test_another_node_is_a_server_of_the_open_inference_protocol(self):
        other = Node()
        self.addCleanup(other.stop)
        other.serve("sum", "v1", sum_of("x"))
        metadata = json.loads(other.ask("GET", "/v2/models/sum")[2])
        request = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [2], "data": [1.5, 0.1]}]}
        status, expected = other.infer("sum", request)
        self.assertEqual(status, 200, expected)
        for format, address in {"v2": other.rest, "v2Grpc": other.grpc}.items():
            with self.subTest(format):
                model = format.lower()
                remote = {"model": model, "url": f"http://{address}/v2/models/sum", "format": format}
                self.node.apply("Remote", model, remote)
                self.assertIn("names no version", self.node.attempt("model", "push", model, "--remote", model).stderr)
                own = json.loads(self.node.ask("GET", f"/v2/models/{model}")[2])
                self.assertEqual((own["inputs"], own["outputs"]), (metadata["inputs"], metadata["outputs"]))
                self.assertEqual(self.node.infer(model, request)[1]["outputs"], expected["outputs"])
                self.node.apply("Remote", model, {**remote, "url": f"http://{address}/v2/models/gone"})
                self.assertEqual(self.node.infer(model, request)[0], 500)

    @pytest.mark.long
    def test_codes_decide_whose_fault_a_rebuilt_call_is_and_no_call_is_repeated(self):
        self.declare("faults")
        passed_on = {"400": 400, "409": 400, "422": 422, "429": 429}
        others = ["401", "404", "500", "503", "moved", "endless", "html", "fewer", "text"]
        for country in [*passed_on, *others]:
            with self.subTest(country):
                status, answer, headers = self.predict("faults", [{**ROW, "country": country}])
                self.assertEqual(status, passed_on.get(country, 500), answer)
                self.assertEqual("words of the service" in answer["error"], status in (400, 422), answer)
                self.assertEqual(headers["retry-after"], "7" if status == 429 else None)
                self.assertEqual(len(self.service.take_bodies()), 1)
        self.assert_answers("faults", [{**ROW, "country": "more"}], [{"score": 0.5, "fraud": True}])
        for code in (400, 404, 409, 422):
            status, answer, _ = self.predict("faults", {**ROW, "country": str(code)})
            self.assertEqual((status, answer["detail"], type(answer["error"])), (code, "words of the service", str))

        self.declare("faults", timeout="100ms")
        self.service.holding.set()
        self.assertIn("within 100ms", self.predict("faults", {**ROW, "country": "hold"})[1]["error"])

    @pytest.mark.long
    def test_calls_wait_side_by_side_up_to_the_concurrency(self):
        self.declare("waits", concurrency=5)
        self.service.holding.set()
        with ThreadPoolExecutor(6) as callers:
            answers = [callers.submit(self.predict, "waits", {**ROW, "country": "hold"}) for _ in range(6)]
            eventually("five calls wait", lambda: len(self.service.calls) >= 5)
            self.assertEqual(len(self.service.calls), 5)
            self.service.holding.clear()
        self.assertEqual([answer.result()[0] for answer in answers], [200] * 6)

    def test_a_deployer_pushes_only_with_the_services_of_its_own_model(self):
        self.declare("theirs")
        token = self.node.run("token", "create", "team", "--role", "deployer", "--models", "ours").strip()
        push = ["model", "push", "ours", "--sample", self.sample, "--remote"]
        self.assert_refused("model 'ours' has no remote service", *push, "theirs.legacy", token=token)
        remote = {"model": "ours", "url": self.service.url + "/score", "format": "row"}
        document = {"apiVersion": "starling/v1", "kind": "Remote", "metadata": {"name": "ours"}, "spec": remote}
        self.assert_refused("admin", "apply", "-f", "-", token=token, text=json.dumps(document))
        self.assertEqual(self.service.calls, [])
        self.node.apply("Remote", "ours", remote)
        self.assertEqual(self.node.attempt(*push, "ours", token=token).returncode, 0)
        self.assert_refused("`concurrency`", *push, "ours", "--instances", "2")

    def test_with_the_setting_a_deployer_can_notify_only_declared_addresses(self):
        node = Node("--declared-addresses-only")
        self.addCleanup(node.stop)
        node.serve("sum", "v1", sum_of("x"))
        node.serve("sum", "v2", sum_of("x"))
        node.apply("Contact", "ops", {"webhook": {"url": self.service.url}})
        token = node.run("token", "create", "team", "--role", "deployer").strip()

        def start(url):
            steps = [{"weight": "50%", "pause": "1h"}, {"weight": "100%"}]
            spec = {"model": "sum", "to": "v1", "strategy": {"canary": {"steps": steps}}, "notify": [{"webhook": url}]}
            plan = {"apiVersion": "starling/v1", "kind": "Rollout", "metadata": {"name": "next"}, "spec": spec}
            return node.attempt("apply", "-f", "-", token=token, text=json.dumps(plan))

        self.assertIn("spec.notify[0]: no contact has", " ".join(start(self.service.url + "/other").stderr.split()))
        self.assertEqual(start(self.service.url).returncode, 0)

    @pytest.mark.long
    def test_jobs_commands_and_batches_need_a_service_without_side_effects(self):
        self.declare("tables", "/batch", format="rows")
        self.node.apply("Job", "tables", {"model": "tables", "from": self.sample, "to": f"{self.folder}/scores/"})
        run = ["run", "tables", "--from", self.sample, "--to", "-", "--format", "ndjson"]
        push = ["model", "push", "tables", "--remote", "tables.legacy", "--sample", self.sample, "--max-batch", "8"]
        for refused in (run, ["job", "run", "tables", "--wait"]):
            self.assert_refused("`sideEffects: false`", *refused)
        self.assertEqual(self.service.calls, [])
        self.assert_refused("`sideEffects: false`", *push)

        self.declare("tables", "/batch", format="rows", sideEffects=False)
        expected = [score(row)["score"] for row in ROWS.to_dict("records")]
        self.assertEqual([json.loads(line)["score"] for line in self.node.run(*run).splitlines()], expected)
        self.node.run("job", "run", "tables", "--wait")
        self.assertCountEqual(pd.concat(map(pd.read_parquet, self.folder.glob("scores/**/*.parquet"))).score, expected)

        self.node.run(*push, "--max-queue-delay", "1s", "--label", "batched")
        self.node.run("route", "set", "tables", "batched=100")
        rows = ROWS[:8].to_dict("records")
        with ThreadPoolExecutor(8) as callers:
            self.assertEqual([it[1] for it in callers.map(self.predict, ["tables"] * 8, rows)], list(map(score, rows)))

    def test_a_pickle_shadows_the_service_and_takes_over_without_a_failed_request(self):
        joblib.dump(MODEL, self.folder / "fraud.joblib")
        outputs = {"score": "probabilities[2]", "fraud": {"from": "label", "type": "BOOL"}}
        remote = {"url": self.service.url + "/score", "format": "row", "sideEffects": False}
        versions = {
            "legacy": {"remote": remote, "sample": self.sample},
            "v1": {"artifact": self.folder / "fraud.joblib", "sample": self.sample, "outputs": outputs},
        }
        spec = {"versions": versions, "route": {"legacy": "100%"}, "shadows": [{"version": "v1"}], "capture": {}}
        self.node.apply("Model", "fraud", spec)
        self.assertIn("native engine", self.node.run("get", "versions", "fraud", "-o", "json"))
        answers, stop = [], threading.Event()

        def call():
            while not stop.is_set():
                answers.append(self.predict("fraud", ROW)[:2])

        with ThreadPoolExecutor(1) as caller:
            calling = caller.submit(call)
            try:
                count = "SELECT count(*) AS n FROM shadows WHERE model = 'fraud'"
                eventually("copies are logged", lambda: '"n":0' not in (self.attempt_query(count) or '"n":0'))
                self.node.run("compare", "fraud", "legacy", "v1", "--trust-code")
                self.node.apply("Model", "fraud", {"shadows": []})
                steps = [{"weight": "50%", "pause": "1s"}, {"weight": "100%", "pause": "1s"}]
                plan = {"model": "fraud", "from": "legacy", "to": "v1", "strategy": {"canary": {"steps": steps}}}
                self.node.apply("Rollout", "away", plan | {"gates": []})
                self.node.run("rollout", "status", "away", "--wait")
            finally:
                stop.set()
            calling.result()
        for status, answer in answers:
            self.assertEqual((status, sorted(answer), answer["fraud"]), (200, ["fraud", "score"], score(ROW)["fraud"]))
            self.assertAlmostEqual(answer["score"], score(ROW)["score"], 9)
        self.service.take_bodies()
        self.assertEqual((self.predict("fraud", ROW)[0], self.service.calls), (200, []))
        scored = self.node.run("run", "fraud", "--from", self.sample, "--to", "-", "--format", "ndjson", "--trust-code")
        self.assertEqual([json.loads(line)["fraud"] for line in scored.splitlines()], list(MODEL.predict(ROWS) == 1))

    def attempt_query(self, sql):
        return "".join(self.node.attempt("query", sql, "-o", "json").stdout.split())

    @pytest.mark.long
    def test_a_python_model_can_switch_its_health_probes_off(self):
        for model, probes in {"unprobed": "False", "probed": "True"}.items():
            (self.folder / model).mkdir()
            (self.folder / model / "model.py").write_text(COUNTS_CALLS.replace("PROBES", probes))
        self.node.serve("unprobed", "v1", self.folder / "unprobed")
        before = self.predict("unprobed", {"x": 1})[1]["calls"]
        marker = self.folder / "calls"
        with open(self.folder / "probed" / "model.py", "a") as file:
            file.write(
                f"\nown = predict\ndef predict(rows):\n    open({str(marker)!r}, 'a').write('.')\n    return own(rows)\n"
            )
        self.node.serve("probed", "v1", self.folder / "probed")
        loaded = marker.stat().st_size
        eventually("the other model is probed twice", lambda: marker.stat().st_size >= loaded + 2)
        self.assert_answers("unprobed", {"x": 1}, {"calls": before + 1})


if __name__ == "__main__":
    unittest.main()
