"""Who may push models that are code, and where such code runs."""

import csv
import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import xgboost
from chain_cases import EMBEDDER, network
from locked import ADDRESS, LockedNode
from node import BINARY, FETCHED_RUNTIME, HANG_SECONDS, MODELS, Node

MODEL = """
import numpy as np
sample = {"x": np.float32([1, 2])}
def predict(rows):
    return {"twice": rows["x"] * 2}
"""
# Another person on this machine.
SOMEBODY = 4242
WITH_CODE = ["--role", "deployer", "--code"]


def setUpModule():
    global folder, churn, locked, here
    temporary = tempfile.TemporaryDirectory(prefix="starling-python-")
    unittest.addModuleCleanup(temporary.cleanup)
    folder = Path(temporary.name)
    folder.chmod(0o755)
    churn = folder / "churn"
    churn.mkdir()
    (churn / "model.py").write_text(MODEL)
    (folder / "rows.csv").write_text("x\n1\n5\n")
    # numpy is where the tests have it.
    unittest.enterModuleContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"))
    locked = LockedNode("--python", "python3")
    unittest.addModuleCleanup(locked.stop)
    # Where everybody can read it.
    (folder / "cluster.pem").write_bytes(locked.authority.read_bytes())
    here = without_secret()
    unittest.addModuleCleanup(here.stop)


def environment():
    """That of somebody who does not have the cluster's secret."""
    known = {name: value for name, value in os.environ.items() if name != "STARLING_SECRET_FILE"}
    return {"ORT_DYLIB_PATH": str(FETCHED_RUNTIME), **known, "HOME": str(folder)}


def without_secret(*flags):
    with mock.patch.dict(os.environ, environment(), clear=True):
        return Node(*flags)


def starling(server, *words, token=None, user=0):
    """Exit code, output and remarks of a command."""
    shown = {"STARLING_TOKEN": token, "STARLING_CA": str(folder / "cluster.pem")} if token else {}
    command = [BINARY, "--server", server, *map(str, words)]
    options = {"user": user, "group": user, "extra_groups": [], "cwd": folder, "env": environment() | shown}
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, **options)
    return done.returncode, done.stdout, done.stderr


class Rights(unittest.TestCase):
    def assert_done(self, *words, **options):
        code, output, remarks = starling(*words, **options)
        self.assertEqual(code, 0, remarks)
        return output.strip()

    def assert_refused(self, reason, *words, code=5, **options):
        found, _, remarks = starling(*words, **options)
        self.assertEqual((found, reason in remarks), (code, True), remarks)

    def test_without_a_token_only_the_nodes_own_user_pushes_code(self):
        push = [here.grpc, "model", "push"]
        self.assert_done(*push, "churn", churn)
        status, answer = here.infer("churn", {"inputs": [{"name": "x", "datatype": "FP32", "shape": [2], "data": [1, 5]}]})
        self.assertEqual((status, answer["outputs"][0]["data"]), (200, [2, 10]), answer)

        self.assert_refused("only the node's own user may", *push, "theirs", churn, user=SOMEBODY)
        self.assert_done(*push, "digits", MODELS / "digits-v1.onnx", user=SOMEBODY)
        # Nor do they get there by a token that they make.
        create = [here.grpc, "token", "create"]
        for flags in (WITH_CODE, ["--role", "admin"]):
            self.assert_refused("only the node's own user may", *create, "theirs", *flags, user=SOMEBODY)
        plain = self.assert_done(*create, "plain", "--role", "deployer", user=SOMEBODY)
        self.assert_refused("your token does not allow it", *push, "theirs", churn, token=plain, user=SOMEBODY)
        with_code = self.assert_done(*create, "with-code", *WITH_CODE)
        self.assert_done(*push, "theirs", churn, token=with_code, user=SOMEBODY)

    def test_from_other_machines_a_token_has_to_allow_it_and_the_node_has_to_have_python(self):
        push = [locked.server, "model", "push", "churn", churn]
        self.assert_refused("your token does not allow it", *push, token=locked.tokens["deployer"])
        code, token, remarks = starling(locked.server, "token", "create", "training", *WITH_CODE, token=locked.tokens["admin"])
        self.assertEqual((code, "equals an administrator's" in remarks), (0, True), remarks)
        self.assert_done(*push, token=token.strip())
        self.assert_done(*push, "--label", "v2", "--max-memory", "1GiB", token=locked.tokens["admin"])
        self.assertIn("maxMemory 1GiB", locked.run("describe", "version", "churn", "v2"))

        without = Node("--host", ADDRESS)
        self.addCleanup(without.stop)
        without.server = f"https://{without.grpc}"
        with self.assertRaisesRegex(AssertionError, "`python`"):
            without.run("model", "push", "churn", churn)

    def test_an_insecure_node_takes_code_only_from_its_own_machine(self):
        insecure = without_secret("--host", "0.0.0.0", "--advertise", ADDRESS, "--insecure", "--python", "python3")
        self.addCleanup(insecure.stop)
        port = insecure.grpc.rsplit(":", 1)[1]
        push = ["model", "push", "churn", churn]
        self.assert_refused("takes it only from its own machine", f"{ADDRESS}:{port}", *push)
        self.assert_done(f"localhost:{port}", *push)

    def test_the_code_of_a_cluster_runs_elsewhere_only_if_it_is_trusted(self):
        self.assert_done(here.grpc, "model", "push", "lent", churn)
        for model, flags in (("lent", ["--trust-code"]), (churn, [])):
            answers = self.assert_done(here.grpc, "run", model, "--from", "rows.csv", "--to", "-", *flags)
            self.assertEqual([float(row["twice"]) for row in csv.DictReader(answers.splitlines())], [2, 10])
        self.assert_refused("--trust-code allows that", here.grpc, "run", "lent", "--from", "rows.csv", "--to", "-", code=2)

    def test_code_beside_a_graph_takes_the_right_to_push_code(self):
        both = folder / "both"
        both.mkdir()
        (both / "model.onnx").write_bytes((MODELS / "digits-v1.onnx").read_bytes())
        (both / "model.py").write_text(MODEL)
        code, _, remarks = starling(here.grpc, "model", "push", "both", both, user=SOMEBODY)
        self.assertEqual((code > 0, "cannot push a Python model" in remarks), (True, True), remarks)
        packed = shutil.make_archive(folder / "both-packed", "tar", both)
        code, _, remarks = starling(here.grpc, "model", "push", "both", packed, user=SOMEBODY)
        self.assertEqual((code > 0, "model.py would not run" in remarks), (True, True), remarks)
        (both / ".starlingignore").write_text("model.py\n")
        self.assertEqual(starling(here.grpc, "model", "push", "both", both, user=SOMEBODY)[0], 0)

    def test_steps_are_code_if_python_loads_any_of_them(self):
        steps = folder / "steps"
        shutil.copytree(EMBEDDER, steps / "embedder")
        network(steps / "head.onnx", 3, 1)
        xgboost.XGBRegressor(n_estimators=1).fit([[0], [1]], [0, 1]).save_model(steps / "booster.json")
        for code in ("model.py", "embedder/model.py"):
            (steps / code).write_text(f"open({str(folder / 'ran')!r}, 'w')")
        (folder / "texts.csv").write_text("text\nlate\n")
        push, rows = [here.grpc, "model", "push"], ["--from", "texts.csv", "--to", "-"]
        self.assert_done(*push, "networks", steps, "--steps", "embedder,head.onnx", user=SOMEBODY)
        self.assert_done(here.grpc, "run", "networks", *rows)
        self.assertFalse((folder / "ran").exists())

        for last in ("threshold=0.5", "booster.json"):
            boosted = [*push, "boosted", steps, "--steps", f"embedder,head.onnx,{last}"]
            self.assert_refused("only the node's own user may", *boosted, user=SOMEBODY)
        self.assert_done(*boosted)
        self.assert_refused("--trust-code allows that", here.grpc, "run", "boosted", *rows, code=2)
        self.assert_done(here.grpc, "run", "boosted", *rows, "--trust-code")

    def test_a_memory_limit_is_for_python_models(self):
        onnx = MODELS / "digits-v1.onnx"
        self.assert_refused("is for Python models", here.grpc, "model", "push", "limited", onnx, "--max-memory", "1GiB")


if __name__ == "__main__":
    unittest.main()
