"""Automations on real nodes: a registry that answers as MLflow does, GitHub, and a leader that dies on the way."""

import hashlib
import hmac
import json
import os
import struct
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import pytest
import yaml
from guides import blocks_of
from node import Node, eventually
from receivers import StandIn
from recorded_server import JSON, RecordedServer, recorded

ALIAS = "/api/2.0/mlflow/registered-models/alias?name=churn&alias=champion"
PLACE = "/api/2.0/mlflow/model-versions/get-download-uri?name=churn&version={}"
FILES = "/api/2.0/mlflow-artifacts/artifacts/1/models/m-6fceed5aee2b42ce962250be0b15709c/artifacts"
QUESTION = {"inputs": [{"name": "X", "datatype": "FP32", "shape": [1, 3], "data": [0.1, 0.2, 0.3]}]}
SECRET = "It's a Secret to Everybody"
CAREFUL = {"strategy": {"canary": {"steps": [{"weight": "50%"}, {"weight": "100%"}]}}, "gates": [], "interval": "100ms"}
# Answer of MLflow if it was started without this name in --allowed-hosts.
WRONG_HOST = (403, "text/plain", b"Invalid Host header - possible DNS rebinding attack detected")


class Registry(RecordedServer):
    """MLflow with the model `churn`, whose versions have the same file."""

    def __init__(self):
        super().__init__(recorded("mlflow.json"))
        self.model = self.answers[f"{FILES}/model.onnx"][2]
        for name in "conda.yaml", "input_example.json", "python_env.yaml", "requirements.txt":
            self.answers[f"{FILES}/{name}"] = (200, "text/plain", b"{}")
        self.name_champion(1)

    def name_champion(self, version, cut_off=0):
        """Moves the alias to a version, whose file lacks so many bytes."""
        said = json.loads(recorded("mlflow.json")[ALIAS][2])
        said["model_version"]["version"] = str(version)
        file = self.model[:len(self.model) - cut_off]
        self.answers[f"{FILES}/model.onnx"] = (200, "application/octet-stream", file)
        self.answers[PLACE.format(version)] = self.answers[PLACE.format(2)]
        self.answers[ALIAS] = (200, JSON, json.dumps(said).encode())


def setUpModule():
    global registry, outside, folder
    temporary = tempfile.TemporaryDirectory(prefix="starling-automations-")
    unittest.addModuleCleanup(temporary.cleanup)
    folder = Path(temporary.name)
    registry, outside = Registry(), StandIn()
    unittest.addModuleCleanup(registry.stop)
    unittest.addModuleCleanup(outside.server_close)
    os.environ |= {
        "MLFLOW_TRACKING_URI": registry.url, "MLFLOW_TOKEN_OF_STAGING": "t0ken", "HOOK_SECRET": SECRET,
        "GITHUB_TOKEN_OF_STARLING": "gh0", "ML": f"{outside.url}/ml", "OFTEN": f"{outside.url}/often",
    }


def apply(node, *documents):
    """Declares (kind, name, spec)."""
    path = folder / "manifests.yaml"
    written = [{"apiVersion": "starling/v1", "kind": kind, "metadata": {"name": name}, "spec": spec} for kind, name, spec in documents]
    path.write_text("\n---\n".join(map(json.dumps, written)))
    return node.run("apply", "-f", path)


def champion(name="champion", **more):
    spec = {
        "when": {"mlflow": "churn@champion", "every": "1s"},
        "do": {"push": {"model": "churn"}, "rollout": {"template": "careful"}},
        "secrets": {"MLFLOW_TRACKING_TOKEN": {"env": "MLFLOW_TOKEN_OF_STAGING"}},
        "notify": ["ml"],
    }
    return "Automation", name, spec | more


def runs(node, name="champion"):
    details = json.loads(node.run("get", "automations", name, "-o", "json"))["status"].get("details", [])
    return [detail for detail in details if detail["about"].startswith("run ")]


def done_with_traffic(node):
    """The runs that are done. A canary goes on only after its version has answered, so this asks for a prediction first."""
    node.infer("churn", QUESTION)
    return [run for run in runs(node) if run["state"] == "done"]


def status(node, name="champion"):
    return json.loads(node.run("get", "automations", name, "-o", "json"))["status"]


def told(path="/ml"):
    return [body["text"] for _, body in outside.of(path)]


class OneNode(unittest.TestCase):
    maxDiff = None

    @classmethod
    def setUpClass(cls):
        cls.node = Node()
        cls.addClassCleanup(cls.node.stop)
        cls.node.serve("churn", "v1", registry.model)
        apply(cls.node, ("Contact", "ml", {"webhook": {"url": {"env": "ML"}}}), ("Template", "careful", CAREFUL))

    def test_a_moved_alias_becomes_a_version_and_gets_the_traffic(self):
        registry.name_champion(2)
        apply(self.node, champion())
        done = eventually("the run is done", lambda: done_with_traffic(self.node))
        self.assertEqual((done[0]["version"], done[0]["rollout"]), ("mlflow-2", "champion-mlflow-2"))
        self.assertIn("mlflow-2", self.node.run("get", "routes"))
        self.assertIn("Bearer t0ken", registry.shown)
        self.assertIn('"mlflow:churn/2"', self.node.run("get", "versions", "churn", "-o", "json"))
        self.assertIn("automation:champion", self.node.run("events", "--newest", "100"))
        eventually("the contact hears of the promotion", lambda: any("was promoted" in text for text in told()))
        self.assertIn("champion-mlflow-2 was promoted", self.node.run("automation", "history", "champion"))
        self.assertIn("would change nothing", self.node.run("automation", "run", "champion", "--dry-run"))

        # The next model is cut off. That is told once, however often the registry is asked.
        registry.name_champion(3, cut_off=40)
        failed = eventually("the push is refused", lambda: [run for run in runs(self.node) if run["state"] == "failed"])
        self.assertEqual(failed[0]["version"], "mlflow-3")
        asked = len(registry.asked)
        # The default interval of a minute would also meet the condition.
        eventually("the registry is asked some more times", lambda: len(registry.asked) >= asked + 2, 30)
        self.assertEqual(len(runs(self.node)), 2)
        eventually("the contact hears of it", lambda: any("Automation champion has failed" in text for text in told()))
        self.assertEqual(sum("Automation champion has failed" in text for text in told()), 1)

        # A person may pause it, and nothing happens until it goes on.
        self.node.run("automation", "pause", "champion")
        registry.name_champion(4)
        eventually("it says so", lambda: status(self.node)["state"] == "paused")
        self.assertEqual(len(runs(self.node)), 2)
        self.node.run("automation", "resume", "champion")
        self.assertIn("automation champion, paused: resumed", self.node.run("events", "--newest", "100"))
        eventually("the next version is served", lambda: "mlflow-4" in self.node.run("get", "routes"))

    def test_a_registry_that_refuses_is_named_with_what_to_do_and_told_once(self):
        self.addCleanup(registry.answers.__setitem__, ALIAS, registry.answers[ALIAS])
        registry.answers[ALIAS] = WRONG_HOST
        apply(self.node, champion("refused"))
        failing = eventually("it is noticed", lambda: status(self.node, "refused").get("state") == "failing" and status(self.node, "refused"))
        self.assertIn("--allowed-hosts", failing["reason"])
        eventually("the contact hears of it", lambda: any("Automation refused has failed" in text for text in told()))
        asked = len(registry.asked)
        # The default interval of a minute would also meet the condition.
        eventually("the registry is asked some more times", lambda: len(registry.asked) >= asked + 2, 30)
        self.assertEqual(sum("Automation refused has failed" in text for text in told()), 1)
        self.node.run("delete", "automation", "refused")

    def test_a_webhook_of_github_starts_training(self):
        workflow = {"repository": "acme/churn", "workflow": "train.yml", "inputs": {"model": "churn"}}
        workflow |= {"token": {"env": "GITHUB_TOKEN_OF_STARLING"}, "url": outside.url}
        hook = {"webhook": {"secret": {"env": "HOOK_SECRET"}}, "every": "1s"}
        apply(self.node, ("Automation", "train", {"when": hook, "do": {"github": workflow}}))
        body = b'{"action":"published"}'
        signature = "sha256=" + hmac.new(SECRET.encode(), body, hashlib.sha256).hexdigest()
        ask = lambda sent, headers: self.node.ask("POST", "/v1/automations/train", sent, headers)[::2]
        for sent, headers, expected in [
            (b"{}", {"X-Hub-Signature-256": signature}, 401),
            (body, {"X-Hub-Signature-256": "sha256=00"}, 401),
            (body, {"X-Hub-Signature-256": signature, "X-GitHub-Event": "ping"}, 200),
            (body, {"Starling-Automations": "drift,train"}, 409),
            (body, {"X-Hub-Signature-256": signature, "X-GitHub-Event": "release"}, 202),
        ]:
            answer = ask(sent, headers)
            self.assertEqual(answer[0], expected, answer)
        self.assertEqual(self.node.ask("POST", "/v1/automations/nobody", b"")[0], 404)
        path = "/repos/acme/churn/actions/workflows/train.yml/dispatches"
        headers, called = eventually("the workflow is started", lambda: outside.of(path))[0]
        self.assertEqual(called, {"ref": "main", "inputs": {"model": "churn"}})
        self.assertEqual({name.lower(): value for name, value in headers.items()}["authorization"], "Bearer gh0")
        eventually("the run is over", lambda: [run["state"] for run in runs(self.node, "train")] == ["done"])
        self.assertEqual(runs(self.node, "train")[0]["cause"], "webhook of github release")

    def test_a_repository_on_github_is_told_as_a_contact(self):
        contact = {"repository": "acme/churn", "token": {"env": "GITHUB_TOKEN_OF_STARLING"}, "url": outside.url}
        apply(self.node, ("Contact", "pipeline", {"github": contact}))
        self.node.run("contact", "test", "pipeline")
        _, called = outside.of("/repos/acme/churn/dispatches")[0]
        self.assertEqual(called["event_type"], "starling")
        self.assertEqual(called["client_payload"]["message"]["event"], "test")
        # GitHub redirects calls for a repository that was renamed.
        outside.answers["/repos/acme/churn/dispatches"] = [(307, {"location": "/repositories/7/dispatches"}, "")]
        self.node.run("contact", "test", "pipeline")
        self.assertEqual(outside.of("/repositories/7/dispatches")[0][1]["event_type"], "starling")


@pytest.mark.long
class Schedules(unittest.TestCase):
    def node(self, *flags):
        node = Node(*flags)
        self.addCleanup(node.stop)
        return node

    def test_the_guide_trains_on_a_schedule_and_promotes_the_result(self):
        node = self.node()
        registry.name_champion(1)
        node.serve("churn", "v1", registry.model)
        apply(node, ("Template", "careful", CAREFUL), champion(notify=[]))
        eventually("the first champion is released", lambda: done_with_traffic(node))

        weekly = yaml.safe_load(blocks_of("release/automation", "Retrain on a schedule")[0])["spec"]
        weekly["do"]["github"] |= {"repository": "acme/weekly", "token": {"env": "GITHUB_TOKEN_OF_STARLING"}, "url": outside.url}
        apply(node, ("Automation", "weekly", weekly))
        self.assertRegex(eventually("it has a next time", lambda: (status(node, "weekly") or {}).get("next")), "T0[12]:00:00Z")
        # A sixth field, in front, is the second.
        weekly["when"]["schedule"] = "*/2 * * * * *"
        apply(node, ("Automation", "weekly", weekly))
        eventually("training starts", lambda: outside.of("/repos/acme/weekly/actions/workflows/train.yml/dispatches"))
        self.assertRegex(runs(node, "weekly")[0]["cause"], r"^schedule 20.*[02468]Z")

        registry.name_champion(2)
        eventually("the new champion is promoted", lambda: "mlflow-2" in [run["version"] for run in done_with_traffic(node)])
        self.assertRegex(node.run("get", "routes"), r"mlflow-2 +100%")

    def test_a_time_zone_does_not_depend_on_the_files_of_the_machine(self):
        # Debian 13 has no names such as US/Eastern. This machine also has other rules for Tokyo.
        (zones := folder / "zoneinfo" / "Asia").mkdir(parents=True)
        header = b"TZif" + bytes(16) + struct.pack(">6i", 0, 0, 0, 0, 1, 4)
        (zones / "Tokyo").write_bytes(header + bytes(6) + b"UTC\0")
        with mock.patch.dict(os.environ, TZDIR=str(zones.parent)):
            node = self.node()
        for name, zone, expected in ("tokyo", "Asia/Tokyo", "T09:00:00Z"), ("eastern", "US/Eastern", "T2[23]:00:00Z"):
            when = {"schedule": "0 18 * * *", "timeZone": zone}
            apply(node, ("Automation", name, {"when": when, "do": {"webhook": {"url": outside.url}}}))
            self.assertRegex(eventually("it has a next time", lambda: (status(node, name) or {}).get("next")), expected)

    def test_no_due_time_gets_two_runs_when_the_leader_dies(self):
        first = self.node()
        nodes = [first, self.node("--join", first.peer), self.node("--join", first.peer)]
        cluster = lambda: json.loads(first.run("cluster", "status", "-o", "json"))
        eventually("all three vote", lambda: len(cluster()["voters"]) == 3)
        apply(first, ("Automation", "often", {"when": {"schedule": "*/2 * * * * *"}, "do": {"webhook": {"url": {"env": "OFTEN"}}}}))
        # A call may be repeated, with the id of its run.
        due_times = lambda: {body["run"]: body["cause"].split(";")[0] for _, body in outside.of("/often")}
        eventually("two runs", lambda: len(due_times()) >= 2)

        leader = cluster()["leader_id"]
        next(node for node in nodes if node.node_id() == leader).kill()
        before = len(due_times())
        eventually("three more runs", lambda: len(due_times()) >= before + 3)
        times = list(due_times().values())
        self.assertEqual(times, sorted(set(times)))


class ThreeNodes(unittest.TestCase):
    def test_the_next_leader_goes_on_between_push_and_rollout(self):
        registry.name_champion(2)
        nodes = []
        for _ in range(3):
            nodes.append(Node(*(["--join", nodes[0].peer] if nodes else [])))
            self.addCleanup(nodes[-1].stop)
        nodes[0].serve("churn", "v1", registry.model)
        nodes[0].serve("churn", "v2", registry.model)
        voters = lambda: json.loads(nodes[0].run("cluster", "status", "-o", "json"))["voters"]
        eventually("all three vote", lambda: len(voters()) == 3)
        # The automation waits for the end of this rollout, so the leader is there to be killed.
        steps = [{"weight": "50%", "pause": "untilApproved"}, {"weight": "100%"}]
        by_hand = {"model": "churn", "to": "v1", "strategy": {"canary": {"steps": steps}}}
        apply(nodes[0], ("Rollout", "by-hand", by_hand))
        apply(nodes[0], ("Template", "careful", CAREFUL), champion())
        waits = "rollout by-hand has to end first"
        eventually("the version is pushed", lambda: status(nodes[0]).get("reason") == waits)
        leader = json.loads(nodes[0].run("cluster", "status", "-o", "json"))["leader_id"]
        dead = next(node for node in nodes if node.node_id() == leader)
        dead.kill()
        alive = next(node for node in nodes if node is not dead)
        alive.run("rollout", "abort", "by-hand")
        run = eventually("the run is done", lambda: done_with_traffic(alive))[0]
        self.assertEqual(run["rollout"], "champion-mlflow-2")
        self.assertEqual(len(runs(alive)), 1)
        self.assertIn("mlflow-2", alive.run("get", "routes"))


if __name__ == "__main__":
    unittest.main()
