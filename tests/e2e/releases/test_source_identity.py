"""A version is identified by its content and not by its label, for `model push --from` and for automations.

`STARLING_BIN=OLD_BINARY python3 test_source_identity.py ARCHIVE` writes the data directory that `Upgrade` opens.
"""

import io
import json
import os
import subprocess
import sys
import tarfile
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import pytest
from model_server import ARTIFACTS, ModelServer, floats, linear
from onnx_file import identity

from node import BINARY, ROOT, Node, eventually

AT_ONCE = {"strategy": {"canary": {"steps": [{"weight": "100%"}]}}, "gates": [], "interval": "100ms"}
TEXT_MODEL = ROOT / "tests/models/testdata/texts/vectors"
RELEASED_DATA = ROOT / "tests/released/automations/4f25d02.tar.xz"
RELEASED_SOURCES = {
    "registry": "mlflow:registry@champion",
    "folder": "s3://models/folder",
    "graph": "s3://models/graph/model.onnx",
    "hub": "hf:acme/hub/model.onnx",
}


def apply(node, kind, name, spec):
    with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
        json.dump({"apiVersion": "starling/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}, file)
        file.flush()
        node.run("apply", "-f", file.name)


def follow(node, name, source, secrets=None, **push):
    steps = {"push": {"model": name[:20]} | push, "rollout": {"template": "now"}}
    apply(node, "Automation", name, {"when": {"source": source, "every": "1s"}, "do": steps, "secrets": secrets or {}})


def status(node, name):
    return json.loads(node.run("get", "automations", name, "-o", "json"))["status"]


def runs(node, name):
    return [detail for detail in status(node, name).get("details", []) if detail["about"].startswith("run ")]


def labels(node, model):
    return [version["label"] for version in json.loads(node.run("get", "versions", model, "-o", "json"))]


def prediction(node, model):
    code, response = node.infer(model, {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 1], "data": [1]}]})
    return response["outputs"][0]["data"][0] if code == 200 else None


def split_model(folder, offset, weight):
    return {f"{folder}/model.onnx": linear(offset, "weights.bin"), f"{folder}/weights.bin": floats(weight)}


def released_models(server):
    server.register("registry", {"model.onnx": linear(11)})
    for folder in ("folder", "graph", "hub"):
        server.files |= split_model(folder, 10, 1)
    server.files["folder/empty/"] = b""


class Identity(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.server, cls.staging = ModelServer(), ModelServer()
        cls.addClassCleanup(cls.server.stop)
        cls.addClassCleanup(cls.staging.stop)
        variables = {"MLFLOW_TRACKING_TOKEN": "production-token", "STAGING": cls.staging.url}
        cls.enterClassContext(mock.patch.dict(os.environ, cls.server.environment | variables))
        cls.node = Node()
        cls.addClassCleanup(cls.node.stop)
        apply(cls.node, "Template", "now", AT_ONCE)

    def follow(self, name, source, **more):
        follow(self.node, name, source, **more)
        self.addCleanup(self.node.run, "delete", "automation", name)

    def push(self, model, source, *flags, **variables):
        command = [BINARY, "--server", self.node.server, "model", "push", model, source, *flags]
        return subprocess.run(command, capture_output=True, text=True, env=os.environ | variables, check=False)

    def assert_pushed(self, *arguments, **variables):
        done = self.push(*arguments, **variables)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout + done.stderr

    def wait_for(self, model, expected):
        eventually(f"{model} predicts {expected}", lambda: prediction(self.node, model) == expected)

    def test_a_model_with_the_same_number_gets_its_own_label(self):
        # The name leaves no room for a label in the name of a rollout.
        automation = "numbers".ljust(125, "s")
        model = automation[:20]
        self.server.register("numbers", {"model.onnx": linear(1)})
        self.staging.register("numbers", {"model.onnx": linear(99)}, version=2)
        self.follow(automation, "models:/numbers@champion")
        self.wait_for(model, 1)
        self.assert_pushed(model, "mlflow:numbers@champion", MLFLOW_TRACKING_URI=self.staging.url)
        self.server.register("numbers", {"model.onnx": linear(2)}, version=2)
        self.assertEqual(eventually("it changes", lambda: {2: 2, 99: 99}.get(prediction(self.node, model))), 2)
        self.assertRegex(" ".join(labels(self.node, model)), "^mlflow-1 mlflow-2 mlflow-2-[0-9a-f]{8}$")

    def test_a_push_compares_files_and_settings_and_repeats_nothing(self):
        for offset, flags, count in [(1, [], 1), (2, [], 2), (2, [], 2), (2, ["--quiet"], 3), (1, [], 3)]:
            self.server.register("anew", {"model.onnx": linear(offset)})
            self.assert_pushed("anew", "mlflow:anew@champion", *flags)
            self.assertEqual(len(labels(self.node, "anew")), count)
        self.assertIn("mlflow-1", self.push("anew", "mlflow:anew@champion", "--label", "mlflow-1", "--quiet").stderr)
        self.assertEqual(len(labels(self.node, "anew")), 3, "a label that the user has chosen is never changed")

    @pytest.mark.long
    def test_half_an_upload_never_becomes_a_version(self):
        def upload_weights(prefix):
            if self.server.files.get(f"{prefix}model.onnx") == linear(20, "weights.bin"):
                self.server.files[f"{prefix}weights.bin"] = floats(2)

        # The weights arrive just after the first listing that shows the new graph.
        self.enterContext(mock.patch.object(self.server, "after_listing", upload_weights))
        self.server.files |= split_model("watched", 10, 1) | split_model("pushed", 20, 1)
        self.server.files |= {"pushed/notes/": b"", "pushed/notes/training.txt": b"three epochs"}
        self.follow("watched", "s3://models/watched")
        self.assert_pushed("pushed", "s3://models/pushed")
        self.assertEqual(prediction(self.node, "pushed"), 22)
        self.wait_for("watched", 11)
        self.server.files["watched/model.onnx"] = linear(20, "weights.bin")
        self.wait_for("watched", 22)
        self.assertEqual(len(labels(self.node, "watched")), 2)

    @pytest.mark.long
    def test_new_weights_beside_the_same_graph_are_a_new_version(self):
        sources = {
            "in-bucket": "s3://models/weights/model.onnx",
            "on-hub": "hf://acme/weights/model.onnx",
            "on-web": f"{self.server.url}/models/weights/model.onnx",
        }
        self.server.files |= split_model("weights", 10, 1)
        for model, source in sources.items():
            self.follow(model, source)
        for weight in (1, 2):
            self.server.files["weights/weights.bin"] = floats(weight)
            for model in sources:
                self.wait_for(model, 10 + weight)

    @pytest.mark.long
    def test_an_automation_keeps_the_options_of_the_live_version(self):
        files = (path for path in TEXT_MODEL.rglob("*") if path.is_file())
        self.server.files |= {f"search/{path.relative_to(TEXT_MODEL)}": path.read_bytes() for path in files}
        self.assert_pushed("search", "hf:acme/search", "--pooling", "max", "--prompt", "default=a ")
        self.server.files["search/README.md"] = b"A word was misspelt."
        self.follow("search", "hf:acme/search")
        eventually("the commit is pushed", lambda: len(labels(self.node, "search")) == 2)
        first, second = json.loads(self.node.run("get", "versions", "search", "-o", "json"))
        self.assertEqual(first["sha256"], second["sha256"])

    @pytest.mark.long
    def test_an_automation_splits_no_traffic_between_embedding_models(self):
        tensors = [("x", "embedding", "FP32", [-1, 4])]
        self.node.serve("vectors", "v1", identity(tensors))
        self.server.files["vectors/model.onnx"] = identity(tensors, "Neg")
        steps = [{"weight": "50%", "pause": "1h"}, {"weight": "100%"}]
        apply(self.node, "Template", "halves", {"strategy": {"canary": {"steps": steps}}})
        action = {"push": {"model": "vectors"}, "rollout": {"template": "halves"}}
        apply(self.node, "Automation", "vectors", {"when": {"source": "s3://models/vectors/model.onnx"}, "do": action})
        self.addCleanup(self.node.run, "delete", "automation", "vectors")
        eventually("the rollout is refused", lambda: "different embedding models" in str(status(self.node, "vectors")))
        self.assertNotIn("vectors", self.node.run("get", "rollouts"))

    @pytest.mark.long
    def test_a_failure_shows_in_status_and_a_correction_runs_again(self):
        self.server.register("code", {"model.py": b"sample = predict = None"})
        self.follow("code", "mlflow:code@champion")
        self.follow("absent", "mlflow:absent@champion")
        for name in ("code", "absent"):
            eventually(f"status names {name}", lambda name=name: f"automation {name}" in self.node.run("status"))
        self.assertIn("code: true", self.node.run("status"))
        self.assertRegex(self.node.run("automation", "run", "code", "--dry-run"), "would fail: .*code: true")

        self.server.register("absent", {"model.onnx": linear(5)})
        self.wait_for("absent", 5)
        follow(self.node, "absent", "mlflow:absent@champion", model="present")
        self.wait_for("present", 5)
        eventually("status is clean", lambda: "automation absent" not in self.node.run("status"))

    def test_the_token_of_one_registry_goes_to_no_other_server(self):
        self.staging.requests.clear()
        self.staging.register("staged", {"model.onnx": linear(3)})
        self.follow("staged", "mlflow:staged@champion", secrets={"MLFLOW_TRACKING_URI": {"env": "STAGING"}})
        self.wait_for("staged", 3)
        self.server.register("hosted", {"model.onnx": linear(3)}, location=self.staging.url + ARTIFACTS + "/{}")
        self.assert_pushed("hosted", "mlflow:hosted@champion")
        self.assertEqual({token for _, token in self.staging.requests}, {None})
        self.assertIn("Bearer production-token", {token for _, token in self.server.requests})

    @pytest.mark.long
    def test_each_kind_of_artifact_location_is_fetched(self):
        host = self.server.url.replace("http", "mlflow-artifacts")
        packed = io.BytesIO()
        with tarfile.open(fileobj=packed, mode="w:gz") as archive:
            member = tarfile.TarInfo("model.onnx")
            member.size = len(linear(4))
            archive.addfile(member, io.BytesIO(linear(4)))
        minio = {"MLFLOW_S3_ENDPOINT_URL": self.server.url, "AWS_ENDPOINT_URL": self.staging.url}
        for name, files, location, variables in [
            ("runs", {"model.onnx": linear(4)}, "runs:/7/{}", {}),
            ("host", {"model.onnx": linear(4)}, host + "/{}", {}),
            ("minio", {"model.tar.gz": packed.getvalue()}, "s3://models/{}", minio),
        ]:
            with self.subTest(name):
                self.server.register(name, files, location=location)
                self.assert_pushed(name, f"mlflow:{name}@champion", **variables)
                self.assertEqual(prediction(self.node, name), 4)

    def test_errors_and_warnings_name_variables_and_never_a_secret(self):
        self.server.register("warned", {"model.onnx": linear(1)})
        variables = {"MLFLOW_TRACKING_INSECURE_TLS": "true", "HF_ENDPOINT": "nonsense"}
        output = self.assert_pushed("warned", "mlflow:warned@champion", **variables)
        self.assertIn("warning: MLFLOW_TRACKING_INSECURE_TLS is not supported", output)
        for source in (
            "http://me:hunter2@models.invalid/a",
            "https://me:hunter2/@models.invalid/a",
            "s3://me:hunter2@a/b",
        ):
            refused = self.push("warned", f"--from={source}")
            self.assertEqual(refused.returncode, 2)
            self.assertNotIn("hunter2", refused.stderr)

    @pytest.mark.long
    def test_a_repeated_delivery_and_a_failed_workflow_start_no_run(self):
        call = {"webhook": {"url": self.server.url}}
        apply(self.node, "Automation", "hook", {"when": {"webhook": {"branches": ["main"]}}, "do": call})
        self.addCleanup(self.node.run, "delete", "automation", "hook")
        for delivery, conclusion, branch, expected in [
            ("a", "failure", "main", 200),
            ("b", "success", "draft", 200),
            ("c", "success", "main", 202),
            ("c", "success", "main", 200),
        ]:
            event = {"action": "completed", "workflow_run": {"conclusion": conclusion, "head_branch": branch}}
            headers = {"X-GitHub-Event": "workflow_run", "X-GitHub-Delivery": delivery}
            self.assertEqual(self.node.ask("POST", "/v1/automations/hook", json.dumps(event), headers)[0], expected)
        self.assertEqual(len(runs(self.node, "hook")), 1)


class Upgrade(unittest.TestCase):
    def test_an_upgrade_starts_nothing_and_later_changes_are_noticed(self):
        server = ModelServer()
        self.addCleanup(server.stop)
        released_models(server)
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        with tarfile.open(RELEASED_DATA) as archive:
            archive.extractall(folder, filter="data")
        self.enterContext(mock.patch.dict(os.environ, server.environment))
        node = Node(data=folder / "data")
        self.addCleanup(node.stop)
        for name in RELEASED_SOURCES:
            eventually(f"{name} is polled", lambda name=name: runs(node, name)[-1].get("fingerprint"))
        polls = server.count("alias=champion")
        eventually("the sources are polled again", lambda: server.count("alias=champion") >= polls + 2)
        self.assertEqual(node.run("get", "rollouts", "-o", "name").split(), [])
        for name in RELEASED_SOURCES:
            self.assertEqual((len(runs(node, name)), len(labels(node, name)), prediction(node, name)), (1, 2, 7), name)
        self.assertIn("already holds", node.run("model", "push", "registry", RELEASED_SOURCES["registry"]))

        # The stored template has no `gates`, so its rollouts would wait for the default error gate.
        apply(node, "Template", "now", AT_ONCE)
        server.files["graph/weights.bin"] = floats(2)
        server.register("registry", {"model.onnx": linear(12)})
        for name in ("graph", "registry"):
            eventually(f"{name} is rolled out", lambda name=name: prediction(node, name) == 12)


def write_released_data(path):
    """Each automation has run once. Then a person has given the traffic to another version."""
    server = ModelServer()
    released_models(server)
    os.environ |= server.environment
    node = Node()
    try:
        apply(node, "Template", "now", AT_ONCE)
        for name, source in RELEASED_SOURCES.items():
            follow(node, name, source)
            eventually(f"{name} has run", lambda name=name: status(node, name).get("state") == "done")
            node.serve(name, "manual", linear(7))
        node.end()
        with tarfile.open(path, "w:xz") as archive:
            # A node makes its link to the system's locale again.
            archive.add(node.data, "data", filter=lambda member: None if member.issym() else member)
    finally:
        node.stop()


if __name__ == "__main__":
    write_released_data(sys.argv[1])
