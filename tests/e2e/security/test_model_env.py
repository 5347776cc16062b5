"""A model's `env` reaches each of its processes, and no other model. The values of secrets are stored nowhere."""

import json
import os
import sys
import tempfile
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import everything_readable
import pandas as pd
import pytest

from node import Node, eventually

pytestmark = pytest.mark.long

FILE_SECRET, NODE_SECRET = "file-key-4711", "node-key-4712"
KEYED = """
import os
lengths = [len(os.environ[name]) for name in ("API_KEY", "DB_KEY")]
factor = float(os.environ["FACTOR"])
sample = {"x": [1.0]}

def predict(rows):
    return {"score": rows["x"] * factor + sum(lengths)}
"""
PLAIN = """
import os
sample = {"x": [1.0]}

def predict(rows):
    return {"score": rows["x"] * sum(name in os.environ for name in ("API_KEY", "DB_KEY", "FACTOR", "NODE_KEY"))}
"""
SCALED = """
import os
import pandas as pd
from sklearn.tree import DecisionTreeRegressor
factor = float(os.environ["FACTOR"])
sample = pd.DataFrame({"x": [1.0, 2.0]})
model = DecisionTreeRegressor().fit(sample, sample["x"])

def predict(rows):
    return pd.DataFrame({"score": model.predict(rows) * factor})
"""
BUSY = """
import os
factor = float(os.environ["FACTOR"])
sample = {"x": [1.0]}

def predict(rows):
    return {"score": rows["x"] * factor}
"""
KEY_LENGTHS = len(FILE_SECRET) + len(NODE_SECRET)


def setUpModule():
    global node, folder, env
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-env-")))
    variables = {"STARLING_PYTHON": sys.executable, "STARLING_PYTHON_ENV": "PYTHONPATH", "NODE_KEY": NODE_SECRET}
    unittest.enterModuleContext(mock.patch.dict(os.environ, variables))
    (folder / "key").write_text(FILE_SECRET + "\n")
    env = {"FACTOR": "2", "API_KEY": {"file": folder / "key"}, "DB_KEY": {"env": "NODE_KEY"}}
    node = Node("--job-places", folder)
    unittest.addModuleCleanup(node.stop)


def project(name, source):
    (folder / name).mkdir(exist_ok=True)
    (folder / name / "model.py").write_text(source)
    return folder / name


def apply_model(name, spec):
    manifest = {"apiVersion": "starling/v1", "kind": "Model", "metadata": {"name": name}, "spec": spec}
    return node.attempt("apply", "-f", "-", text=json.dumps(manifest, default=str))


def score(model, on=None):
    def answer():
        status, _, text = (on or node).post(f"/v1/models/{model}:predict", {"x": 1})
        return status == 200 and json.loads(text)

    return eventually(f"{model} answers", answer)["score"]


class ModelEnv(unittest.TestCase):
    def test_each_process_of_the_model_gets_it_and_no_secret_is_stored(self):
        versions = {"v1": {"artifact": project("keyed", KEYED)}, "v2": {"artifact": project("next", KEYED + "#")}}
        quality = {"labels": "feedback", "task": "regression"}
        spec = {"versions": versions, "route": {"v1": "100%"}, "env": env, "capture": {}, "quality": quality}
        node.apply("Model", "keyed", spec)
        node.serve("plain", "v1", project("plain", PLAIN))
        self.assertEqual([score("keyed"), score("plain")], [2 + KEY_LENGTHS, 0])

        (rows := folder / "rows.csv").write_text("x\n3\n")
        node.run("run", "keyed", "--from", rows, "--to", f"{folder}/scores/", "--on-cluster")
        self.assertEqual(list(pd.read_parquet(folder / "scores")["score"]), [6 + KEY_LENGTHS])

        for x in range(21):
            decision = node.post("/v1/models/keyed:predict", {"x": x})[1]["x-starling-decision"]
            self.assertEqual(node.post("/v1/feedback", {"decision": decision, "value": x})[0], 200)
        # v2 has served nothing, so a worker runs it on the logged rows. Its error is x + KEY_LENGTHS.
        mae = rf"(?m)^mae +{KEY_LENGTHS + 10}\b.* {KEY_LENGTHS + 10}\b"
        self.assertRegex(node.run("quality", "keyed", "v1", "v2"), mae)

        node.apply("Env", "keyed", env | {"FACTOR": "5"})
        self.assertEqual(score("keyed"), 5 + KEY_LENGTHS)
        node.end()
        node.start_again()
        second = Node("--join", node.peer)
        self.addCleanup(second.stop)
        self.assertEqual([score("keyed"), score("keyed", second)], [5 + KEY_LENGTHS] * 2)

        node.run("cluster", "backup", folder / "backup.tar")
        found = everything_readable.files(node.data, second.data) | {
            "backup": (folder / "backup.tar").read_text("latin-1")
        }
        found |= everything_readable.grpc_responses(node, None, [{"kind": "Env", "name": "keyed"}])
        self.assertEqual(everything_readable.places_with(f"{FILE_SECRET}|{NODE_SECRET}", found), {})
        node.run("node", "remove", second.node_id())

    def test_a_missing_secret_fails_the_push_by_name_and_the_old_env_is_restored(self):
        node.apply("Env", "broken", {"FACTOR": "1"})
        versions = {"v1": {"artifact": project("broken", KEYED)}}
        done = apply_model("broken", {"versions": versions, "env": env | {"API_KEY": {"file": folder / "absent"}}})
        self.assertIn(f"env.API_KEY: {folder}/absent of this node cannot be read", done.stderr)
        self.assertNotIn("API_KEY", node.run("get", "env", "broken", "-o", "json"))

    def test_what_cannot_be_passed_is_refused_by_field(self):
        for name, value in [
            ("OMP_NUM_THREADS", "8"),
            ("PATH", "/opt"),
            ("PIP_INDEX_URL", "x"),
            ("A=B", "x"),
            ("VERSION", 1.10),
            ("KEY", {"value": "x"}),
        ]:
            done = apply_model("refused", {"env": {name: value}})
            self.assertEqual((done.returncode != 0, f"spec.env.{name}: " in done.stderr), (True, True), done.stderr)

    def test_two_models_with_the_same_code_do_not_share_its_compiled_form(self):
        versions = {"v1": {"artifact": project("scaled", SCALED), "engine": "native"}}
        for factor in (3, 7):
            node.apply("Model", f"times-{factor}", {"versions": versions, "env": {"FACTOR": str(factor)}})
            self.assertEqual(score(f"times-{factor}"), factor)
        node.apply("Env", "times-3", {"FACTOR": "4"})
        self.assertEqual(score("times-3"), 4)

    def test_a_change_under_load_fails_no_request_and_a_broken_one_leaves_the_old_processes(self):
        nodes = [Node()]
        nodes += [Node("--join", nodes[0].peer) for _ in range(2)]
        for one in nodes:
            self.addCleanup(one.stop)
        first, is_done = nodes[0], threading.Event()
        versions = {"v1": {"artifact": project("busy", BUSY)}}
        first.apply("Model", "busy", {"versions": versions, "placement": {"replicas": 3}, "env": {"FACTOR": "2"}})
        loaded = lambda: json.loads(first.run("get", "versions", "busy", "-o", "json"))[0]["loaded_on"]
        eventually("all nodes have it", lambda: len(loaded()) == 3)

        def statuses(on):
            seen = set()
            while not is_done.is_set():
                seen.add(on.post("/v1/models/busy:predict", {"x": 1})[0])
            return seen

        def scores():
            return [score("busy", one) for one in nodes]

        with ThreadPoolExecutor() as pool:
            callers = [pool.submit(statuses, one) for one in nodes * 2]
            try:
                first.apply("Model", "busy", {"env": {"FACTOR": "5"}})
                self.assertEqual(scores(), [5] * 3)
                with self.assertRaisesRegex(AssertionError, r"(?s)keeps its earlier `env` on node.*ValueError"):
                    first.apply("Model", "busy", {"env": {"FACTOR": "five"}})
                self.assertIn('"5"', first.run("get", "env", "busy", "-o", "json"))
                self.assertIn("KeyError", first.attempt("delete", "env", "busy").stderr)
                eventually("status names it", lambda: "with an earlier `env`" in first.attempt("status").stdout)
                self.assertEqual(scores(), [5] * 3)
                first.apply("Env", "busy", {"FACTOR": "7"})
                self.assertEqual(scores(), [7] * 3)
            finally:
                is_done.set()
        self.assertEqual([caller.result() for caller in callers], [{200}] * 6)


if __name__ == "__main__":
    unittest.main()
