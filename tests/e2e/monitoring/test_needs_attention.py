"""Whatever needs a person is shown: waiting rollouts, alerts that cannot fire, and the current value of an alert."""

import json
import re
import subprocess
import tempfile
import unittest
from pathlib import Path

import onnx_file
from receivers import StandIn

from node import BINARY, HANG_SECONDS, Node, eventually

MODEL = onnx_file.identity([("x", "y", "FP32", [-1])])
OTHER_MODEL = onnx_file.identity([("x", "y", "FP32", [-1])], operator="Neg")


class NeedsAttention(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="starling-attention-")))
        cls.receiver = StandIn()
        cls.addClassCleanup(cls.receiver.shutdown)
        cls.node = Node()
        cls.addClassCleanup(cls.node.stop)

    def cli(self, *words):
        """Returns stdout and stderr, where the warnings are."""
        command = [BINARY, "--server", self.node.grpc, *map(str, words)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, check=False)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout + done.stderr

    def apply(self, kind, name, spec):
        manifest = self.folder / "manifest.yaml"
        document = {"apiVersion": "starling/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
        manifest.write_text(json.dumps(document))
        return self.cli("apply", "-f", manifest)

    def predict(self, model):
        request = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1], "data": [7]}]}
        status, _, body = self.node.ask("POST", f"/v2/models/{model}/infer", json.dumps(request))
        self.assertEqual(status, 200, body)

    def page(self, path):
        return self.node.ask("GET", path)[2].decode()

    def alert_state(self, name):
        return json.loads(self.node.run("get", "alert", name, "-o", "json"))["status"].get("state")

    def test_a_rollout_that_waits_for_approval_is_shown_and_announced_once_without_an_incident(self):
        node = self.node
        node.serve("eta", "v1", MODEL)
        (self.folder / "v2.onnx").write_bytes(OTHER_MODEL)
        node.run("model", "push", "eta", self.folder / "v2.onnx", "--label", "v2")
        (self.folder / "key").write_text("0" * 32)
        self.apply("Contact", "chat", {"webhook": {"url": self.receiver.url}})
        pagerduty = {"routingKey": {"file": str(self.folder / "key")}, "url": self.receiver.url}
        self.apply("Contact", "pager", {"pagerduty": pagerduty})
        self.apply("Alert", "stuck", {"when": {"signal": "rolloutHeld"}})
        steps = [{"weight": "50%", "pause": "untilApproved"}, {"weight": "100%", "pause": "1h"}]
        spec = {"model": "eta", "to": "v2", "interval": "200ms", "strategy": {"canary": {"steps": steps}}}
        self.apply("Rollout", "to-v2", spec | {"gates": [], "notify": ["pager", "chat"]})

        [(_, notification)] = eventually("the webhook is notified", lambda: self.receiver.of("/"))
        self.assertEqual(notification["event"], "approval needed")
        self.assertEqual(notification["url"], f"http://{node.rest}/ui/rollouts/to-v2")
        eventually("status shows it", lambda: "waiting for approval" in node.run("status"))
        self.assertRegex(node.run("alert", "test", "stuck"), r"rollout to-v2 +yes")
        for path in ("/ui/", "/ui/rollouts"):
            eventually(f"{path} shows it", lambda path=path: "waiting for approval" in self.page(path))
        self.assertRegex(node.run("get", "rollouts"), r"to-v2 .*running")

        node.end()
        node.start_again()
        eventually("it is shown after a restart", lambda: "waiting for approval" in node.run("status"))
        node.run("rollout", "promote", "to-v2")
        self.assertNotRegex(node.run("status"), r"rolloutHeld +rollout to-v2")
        # Each receiver gets its notifications in order, so the last one shows that no other is on its way.
        node.run("rollout", "abort", "to-v2")
        eventually("the end is announced", lambda: self.receiver.of("/")[1:] and self.receiver.of("/v2/enqueue"))
        self.assertEqual([body["event"] for _, body in self.receiver.of("/")], ["approval needed", "aborted"])
        self.assertEqual([body["event_action"] for _, body in self.receiver.of("/v2/enqueue")], ["resolve"])

    def test_alerts_that_cannot_fire_or_notify_are_not_ok(self):
        self.node.serve("blind", "v1", MODEL)
        self.apply("Contact", "ops", {"webhook": {"url": self.receiver.url}})
        self.apply("Alert", "typo", {"when": {"signal": "errorRatio", "above": "1%", "only": "blint"}})
        self.apply("Alert", "moved", {"when": {"signal": "drift", "above": "20%", "only": "blind"}})
        self.apply("Alert", "orphan", {"when": {"signal": "nodeDown"}, "notify": ["ops"]})
        eventually("an alert with a contact is ok", lambda: self.alert_state("orphan") == "ok")
        self.node.run("delete", "contact", "ops")
        for name, state in {"typo": "noMatch", "moved": "noData", "orphan": "noContact"}.items():
            eventually(f"{name} is {state}", lambda name=name, state=state: self.alert_state(name) == state)
        status = self.node.run("status")
        for reason in ("`only: blint` matches no model", "`capture`", "there is no contact 'ops'"):
            self.assertIn(reason, status)
        self.assertIn("cannot fire: drift needs inference logging", self.node.run("alert", "test", "moved"))
        silenced = self.cli("alert", "silence", "orphan", "--for", "1h", "--only", "blint")
        self.assertIn("has no effect: 'blint' matches nothing", silenced)
        self.assertNotIn("warning", self.cli("alert", "silence", "orphan", "--for", "1h", "--only", "node 1*"))

    def test_a_firing_alert_shows_its_current_value_everywhere(self):
        self.node.serve("busy", "v1", MODEL)
        self.apply("Alert", "slow", {"when": {"signal": "latencyP50", "above": "0ms", "over": "5m", "only": "busy"}})
        self.predict("busy")
        eventually("it fires", lambda: self.alert_state("slow") == "firing")
        for _ in range(6):
            self.predict("busy")
        for where, text in {
            "status": lambda: self.node.run("status", "-o", "wide"),
            "describe": lambda: " ".join(self.node.run("describe", "alert", "slow").split()),
            "the overview": lambda: self.page("/ui/"),
            "the page of the alert": lambda: self.page("/ui/alerts/slow").split("Current evaluation")[0],
        }.items():
            eventually(f"{where} is current", lambda text=text: re.search(r"latencyP50 is \S+ of 7 requests", text()))

    def test_a_model_with_the_name_of_a_built_in_table_can_be_queried(self):
        self.node.serve("feedback", "v1", MODEL)
        self.apply("Capture", "feedback", {})

        def count(sql):
            self.predict("feedback")
            command = [BINARY, "--server", self.node.grpc, "query", sql, "-o", "csv"]
            return subprocess.run(
                command, capture_output=True, text=True, timeout=HANG_SECONDS, check=False
            ).stdout.split()

        both = 'SELECT DISTINCT "feedback".inputs.x, f.label FROM "feedback" LEFT JOIN feedback f USING (decision)'
        self.assertEqual(eventually("it is logged", lambda: count(both)[1:]), ["7.0,"])
        self.node.run("compare", "feedback", "v1", "v1")
