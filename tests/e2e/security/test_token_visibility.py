"""A token sees no findings of other models and no sample below `deployer`, and is not quoted in errors."""

import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from scoring_service import ScoringService
from sum_model import sum_of

from node import BINARY, HANG_SECONDS, Node, eventually

PERSON = {"email": "ann@mail.test", "ssn": "900-55-1234", "plan": "yearly-plan"}


def setUpModule():
    global node, folder
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-token-views-")))
    unittest.enterModuleContext(
        mock.patch.dict(
            os.environ, XDG_CONFIG_HOME=str(folder), STARLING_PYTHON=sys.executable, STARLING_PYTHON_ENV="PYTHONPATH"
        )
    )
    node = Node("--job-places", folder)
    unittest.addModuleCleanup(node.stop)
    node.serve("unrelated", "v1", sum_of("a"))


def token_for(name, role, models):
    return node.run("token", "create", name, "--role", role, "--models", models).strip()


def page(path, token):
    status, _, body = node.ask("GET", path, headers={"Authorization": f"Bearer {token}"})
    assert status == 200, body
    return body.decode()


class Findings(unittest.TestCase):
    def break_a_remote_model(self):
        service = ScoringService(lambda row: {"score": 0.5})
        self.addCleanup(service.stop)
        (sample := folder / "sample.csv").write_text("country\nDE\n")
        remote = {"url": f"{service.url}/score", "format": "row", "health": "/healthz", "sideEffects": False}
        versions = {label: {"remote": remote, "sample": sample} for label in ("v1", "v2")}
        node.apply("Model", "theirs-remote", {"versions": versions, "route": {"v1": "100%"}})
        node.wait_until_ready("theirs-remote", "v2")
        node.run("route", "set", "theirs-remote", "v2=100")
        service.is_healthy = False

    def break_a_job(self):
        (project := folder / "fragile").mkdir()
        (rows := folder / "rows.csv").write_text("a\n1\n")
        (folder / "cache").mkdir(exist_ok=True)
        (needed := folder / "cache/needed").touch()
        (project / "model.py").write_text(
            f"open('{needed}')\nsample = {{'a': [1.0]}}\npredict = lambda rows: rows['a']\n"
        )
        node.serve("theirs-fragile", "v1", project)
        needed.unlink()
        node.apply("Job", "theirs-job", {"model": "theirs-fragile", "from": rows, "to": f"{folder}/scores/"})
        node.attempt("job", "run", "theirs-job")

    def break_a_local_model(self):
        closed = self.enterContext(socket.socket())
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        node.serve("theirs", "v1", sum_of("a", "b"))
        node.serve("theirs", "v2", sum_of("b", "a"))
        slow = {"signal": "latencyP50", "above": "0ms", "over": "5m", "per": "version"}
        node.apply("Alert", "slow", {"when": slow})
        self.assertEqual(node.post("/v1/models/theirs:predict", {"a": 1, "b": 2})[0], 200)
        node.apply("Alert", "theirs-alert", {"when": {"signal": "drift", "above": "20%", "only": "theirs"}})
        steps = [{"weight": "50%", "pause": "untilApproved"}, {"weight": "100%"}]
        plan = {"model": "theirs", "to": "v1", "strategy": {"canary": {"steps": steps}}, "gates": []}
        node.apply("Rollout", "theirs-rollout", plan)
        automation = {"when": {"source": f"https://{address}/model.onnx"}, "do": {"push": {"model": "theirs"}}}
        node.apply("Automation", "theirs-automation", automation)
        node.apply("Lookup", "theirs-store", {"redis": {"url": f"redis://{address}", "key": "customer:{id}"}})
        node.apply("Inputs", "theirs-later", {"a": {"lookup": "theirs-store", "default": "no number"}})
        node.serve("theirs-later", "v1", sum_of("a"))

    def test_only_a_token_for_the_model_sees_its_findings(self):
        self.break_a_remote_model()
        self.break_a_local_model()
        self.break_a_job()
        own = token_for("own", "viewer", "theirs,theirs-remote,theirs-later,theirs-fragile")
        other = token_for("other", "deployer", "unrelated")

        def findings(token):
            status = json.loads(node.attempt("status", "-o", "json", token=token).stdout)
            return {(one["signal"], one["about"].split()[0]) for one in status["findings"] if "theirs" in str(one)}

        missing = {
            ("alert", "alert"),
            ("alertCannotFire", "alert"),
            ("automationFailing", "automation"),
            ("bindingUnusable", "inputs"),
            ("jobRetrying", "job"),
            ("lookupFailing", "lookup"),
            ("remoteFailing", "remote"),
            ("rollbackUnavailable", "version"),
            ("rolloutHeld", "rollout"),
            ("versionNotServed", "version"),
        }

        def has_seen_all():
            before = findings(own)
            self.assertEqual(findings(other), set())
            missing.difference_update(before & findings(own))
            return not missing

        eventually(missing, has_seen_all)
        eventually("the web UI has them", lambda: "/healthz" in page("/ui/", own))
        self.assertIn("Nothing is wrong", page("/ui/", other))


class Sample(unittest.TestCase):
    def test_only_a_deployer_reads_the_sample(self):
        sample = {name: [value] for name, value in PERSON.items()}
        (project := folder / "people").mkdir()
        (project / "model.py").write_text(f"sample = {sample}\npredict = lambda inputs: inputs['plan']\n")
        node.serve("people", "v1", project)
        for role, expected in [("viewer", []), ("predictor", []), ("deployer", list(PERSON))]:
            token = token_for(role, role, "people")
            example = node.attempt("describe", "model", "people", "--example", token=token).stdout
            for text in (example, page("/v1/models/people/openapi.json", token), page("/ui/models/people", token)):
                self.assertEqual([name for name, value in PERSON.items() if value in text], expected, role)
            self.assertEqual(node.infer("people", json.loads(example))[0], 200)


class LineBreaks(unittest.TestCase):
    def test_commands_and_example_code_take_a_token_from_a_file(self):
        subprocess.run([BINARY, "secret", "new", secret := folder / "secret"], check=True, capture_output=True)
        locked = Node("--secret-file", secret, "--trust-loopback=false")
        self.addCleanup(locked.stop)
        locked.server = f"https://{locked.grpc}"
        self.enterContext(mock.patch.dict(os.environ, XDG_CONFIG_HOME=str(folder / "login")))
        with mock.patch.dict(os.environ, STARLING_SECRET_FILE=str(secret)):
            locked.serve("eta", "v1", sum_of("a"))
            token = locked.run("token", "create", "file", "--role", "predictor").strip()
            (ca := folder / "ca.pem").write_text(json.loads(locked.run("connection", "-o", "json"))["authorities"])
        os.environ["STARLING_CA"] = str(ca)
        code = re.search(
            r"(?ms)^import .*?^ *print[^\n]*", locked.attempt("describe", "model", "eta", token=token).stdout
        )[0]
        bench = ("bench", "eta", "--clients=1", "--requests=2", "--warm-up=1ms", f"--ca={ca}")
        for text, is_valid in [(f"{token}\nx", False), (f" {token}\r\n", True)]:
            results = [
                locked.attempt(*command, token=text)
                for command in [("get", "models"), bench, ("login", locked.server, f"--ca={ca}")]
            ]
            options = {"env": os.environ | {"STARLING_TOKEN": text}, "cwd": folder, "timeout": HANG_SECONDS}
            results.append(
                subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False, **options)
            )
            for done in results:
                with self.subTest(done.args, is_valid=is_valid):
                    self.assertEqual(done.returncode == 0, is_valid, done.stderr)
                    self.assertNotIn(token, done.stdout + done.stderr)
        self.assertIn("eta", locked.run("get", "models"))


if __name__ == "__main__":
    unittest.main()
