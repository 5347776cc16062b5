"""Nodes whose models together need more memory than `model_memory` allows."""

import json
import os
import random
import tempfile
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest
from onnx_file import message, model, number, text, value
from sampling import not_in_sample

from node import Node, eventually, listed

MEBIBYTE = 1 << 20


def lookup_table(mebibytes):
    """A model that returns the number at a place in its weights, which is that place."""
    count = mebibytes * MEBIBYTE // 8
    numbers = b"".join(place.to_bytes(8, "little") for place in range(count))
    weights = number(1, count) + number(2, 7) + text(8, "table") + message(9, numbers)
    graph = message(1, text(1, "table") + text(1, "x") + text(2, "y") + text(4, "Gather")) + text(2, "lookup")
    tensors = message(11, value("x", "INT64", [-1])) + message(12, value("y", "INT64", [-1]))
    return model(graph + message(5, weights) + tensors)


class MemoryBudget(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.file = self.folder / "model.onnx"
        self.file.write_bytes(lookup_table(2))

    def node(self, *flags):
        node = Node(*flags)
        self.addCleanup(node.stop)
        return node

    def add(self, node, names, artifact=None, **placement):
        spec = {"versions": {"v1": {"artifact": str(artifact or self.file)}}, "placement": placement}
        manifests = [
            json.dumps({"apiVersion": "starling/v1", "kind": "Model", "metadata": {"name": name}, "spec": spec})
            for name in names
        ]
        (self.folder / "models.yaml").write_text("\n---\n".join(manifests))
        node.run("apply", "-f", self.folder / "models.yaml", limit_seconds=600)
        for name in names[-2:]:
            node.wait_until_ready(name, "v1")

    def assert_answers(self, node, name):
        status, _, answer = node.post(f"/v1/models/{name}:predict", {"x": 7})
        self.assertEqual((status, answer), (200, '{"y":7}'), name)

    def code(self, name, *lines):
        """A Python model that returns its input, unless the lines define another `predict`."""
        (self.folder / name).mkdir()
        usual = ['sample = {"x": [1]}', 'predict = lambda rows: {"y": rows["x"]}']
        (self.folder / name / "model.py").write_text("\n".join([*usual, *lines]))
        return self.folder / name

    def versions(self, node, name):
        return listed(json.loads(node.run("get", "versions", name, "-o", "json")))

    def holders(self, node, name):
        [version] = self.versions(node, name)
        return len(version.get("loaded_on", ()))

    @not_in_sample
    def test_200_idle_models_share_a_fifth_of_the_memory_that_they_need(self):
        budget = 80 * MEBIBYTE
        node, names = self.node("--model-memory", str(budget)), [f"m{number}" for number in range(200)]
        self.add(node, names[:1], idle="1h")
        self.assert_answers(node, names[0])
        before = node.resident_bytes()
        node.forget_peak()
        self.add(node, names[1:], idle="1h")
        asked = random.Random(99).choices(names, k=400)
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda name: self.assert_answers(node, name), asked))
        # Pushes, requests and the state of 200 models take memory too.
        self.assertLess(node.peak_bytes() - before, 2 * budget)

    def test_the_least_recently_used_version_makes_room_also_for_the_request_of_a_peer(self):
        node = self.node("--model-memory", "9MiB")
        peer = self.node("--join", node.peer)
        node.run("node", "drain", peer.node_id())
        self.add(node, ["fixed"])
        for name in ("a", "b", "c"):
            self.add(node, [name], idle="1h")
        for name in ("a", "b", "a", "c", "a", "b"):
            self.assert_answers(peer, name)
        loaded = {"fixed": 1, "a": 1, "b": 1, "c": 0}
        eventually("c has made room", lambda: {name: self.holders(node, name) for name in loaded} == loaded)

    def test_a_push_says_that_there_is_no_room(self):
        node = self.node("--model-memory", "5MiB")
        self.add(node, ["fixed"])
        done = node.attempt("model", "push", "second", self.file)
        self.assertEqual(done.returncode, 1)
        self.assertIn("about 5 MiB, and versions that cannot be unloaded take 3 of the 5 MiB", done.stderr)
        self.assert_answers(node, "fixed")

    @pytest.mark.long
    def test_replicas_go_to_the_nodes_that_have_room(self):
        node = self.node("--model-memory", "5MiB")
        others = [self.node("--join", node.peer, "--model-memory", "5MiB") for _ in range(2)]
        eventually("three nodes", lambda: node.run("get", "nodes").count(" alive ") == 3)
        for name in ("a", "b", "c"):
            self.add(node, [name], replicas=1)
        for name, asked in zip("abc", [node, *others], strict=True):
            eventually(f"{name} is on one node", lambda name=name: self.holders(node, name) == 1)
            self.assert_answers(asked, name)
        self.assertNotIn("MiB", node.attempt("status").stdout)

    @pytest.mark.long
    def test_a_version_that_fits_nowhere_is_reported_and_asks_for_a_node(self):
        node = self.node("--model-memory", "9MiB")
        for name in ("a", "b", "c"):
            self.add(node, [name], replicas=1)
        node.end()
        node = Node("--model-memory", "7MiB", data=node.data)
        self.addCleanup(node.stop)
        reason = "loading v1 takes about 5 MiB, and node 1000 has 2 MiB left for models; add a node"
        eventually("the status says so", lambda: reason in node.attempt("status").stdout)
        eventually("a node is wanted", lambda: b"nodes_wanted 2" in node.ask("GET", "/metrics", port="metrics")[2])
        self.assertRegex(node.attempt("status").stdout, "node 1000.*versions that cannot be unloaded take 5 of the 7")
        self.assertIn("has 2 MiB left", node.attempt("model", "push", "c", self.file, "--label", "v2").stderr)

    @pytest.mark.long
    def test_the_process_of_a_python_model_counts(self):
        code = self.code("code", 'weights = b"w" * (100 << 20)')
        node = self.node("--model-memory", "180MiB")
        for name in ("a", "b"):
            self.add(node, [name], code, idle="1h")
        self.assert_answers(node, "a")
        eventually("b has made room", lambda: (self.holders(node, "a"), self.holders(node, "b")) == (1, 0))
        self.assertRegex(node.run("events"), r'SizeSet .*"process_bytes":1\d{8}\b')
        self.assertRegex(node.run("describe", "version", "a", "v1"), r"memory +1\d\d\.\d+ MiB")

        large = self.code("large", 'weights = b"w" * (200 << 20)')
        done = node.attempt("model", "push", "large", large)
        self.assertRegex(
            done.stderr, r"loading it takes about 2\d\d MiB, and versions that cannot be unloaded take 0 of"
        )
        self.assertEqual((done.returncode, self.holders(node, "large")), (1, 0))
        self.add(node, ["tiny"])

        def is_reloading():
            for name in ("b", "a"):
                self.assert_answers(node, name)
            return "does not hold those in use, so it reloaded them" in " ".join(node.attempt("status").stdout.split())

        eventually("the status names the reloads", is_reloading)

    @pytest.mark.long
    def test_growth_and_workers_count_and_a_node_beyond_its_budget_is_reported(self):
        grows = self.code(
            "grows",
            "import concurrent.futures, functools",
            'table = functools.cache(lambda x: b"w" * (150 << 20 if x == 7 else 1))',
            "def size(x): return len(table(x))",
            "pool = concurrent.futures.ProcessPoolExecutor(1)",
            'def predict(rows): return {"y": [x for x in rows["x"] if pool.submit(size, x).result()]}',
        )
        node = self.node("--model-memory", "150MiB")
        self.add(node, ["idle"], idle="1h")
        self.add(node, ["grows"], grows)
        self.assert_answers(node, "idle")
        self.assert_answers(node, "grows")
        eventually("the idle model has made room", lambda: self.holders(node, "idle") == 0)
        eventually("the status says so", lambda: "MiB more than its memory" in node.attempt("status").stdout)
        self.assertEqual(self.holders(node, "grows"), 1)

    @pytest.mark.long
    def test_versions_without_traffic_give_way_and_come_back_for_a_request_or_a_rollback(self):
        def loaded():
            return [one["label"] for one in self.versions(node, "ads") if one.get("loaded_on")]

        node = self.node("--model-memory", "9MiB")
        self.add(node, ["search"])
        for label in ("v1", "v2", "v3", "v4"):
            node.run("model", "push", "ads", self.file, "--label", label, "--max-queue", 100 + int(label[1]))
            node.run("route", "set", "ads", f"{label}=100")
        self.assertEqual(loaded(), ["v3", "v4"])
        node.end()
        node = Node("--model-memory", "9MiB", data=node.data)
        self.addCleanup(node.stop)
        for name in ("search", "ads"):
            node.wait_until_ready(name, "v1" if name == "search" else "v4")
            self.assert_answers(node, name)
        eventually("v1 is left out", lambda: self.versions(node, "ads")[0].get("idle"))
        self.assert_answers(node, "ads/versions/v1")
        node.run("route", "set", "ads", "v2=100")
        self.assert_answers(node, "ads")
        self.assertEqual(node.attempt("status").returncode, 0)

    @pytest.mark.long
    def test_a_rolling_restart_at_80_percent_of_the_budget_fails_no_request(self):
        import joblib
        import pandas as pd
        from sklearn.tree import DecisionTreeRegressor

        tree = DecisionTreeRegressor().fit(pd.DataFrame({"x": range(5_000)}), range(5_000))
        joblib.dump(tree, self.folder / "tree.joblib")
        code = self.code("code", 'weights = b"w" * (8 << 20)')
        self.file.write_bytes(lookup_table(16))
        large = self.folder / "large.onnx"
        large.write_bytes(lookup_table(48))
        self.enterContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"))
        # The largest comes last here, and first after a restart.
        models = {"small": self.file, "tree": self.folder / "tree.starling", "code": code, "large": large}
        nodes = [self.node()]
        nodes[0].run("model", "compile", self.folder / "tree.joblib", "-o", models["tree"])
        for name, artifact in models.items():
            self.add(nodes[0], [name], artifact)
        versions = [self.versions(nodes[0], name)[0] for name in models]
        total = sum(int(one.get("memory_bytes") or one["size_bytes"]) for one in versions)
        flags = "--model-memory", str(total * 5 // 4)
        nodes += [self.node("--join", nodes[0].peer, *flags) for _ in range(2)]
        eventually("all have all", lambda: all(self.holders(nodes[0], name) == 3 for name in models))

        for place in range(3):
            other, stopping = nodes[place - 1], threading.Event()

            def ask(other=other, stopping=stopping):
                while not stopping.is_set():
                    for name in models:
                        status, _, answer = other.post(f"/v1/models/{name}:predict", {"x": 7})
                        self.assertEqual((status, list(json.loads(answer).values())), (200, [7]), name)

            with ThreadPoolExecutor(1) as pool:
                asking = pool.submit(ask)
                try:
                    nodes[place].end()
                    nodes[place] = Node("--join", other.peer, *flags, data=nodes[place].data)
                    self.addCleanup(nodes[place].stop)
                    eventually("it has all", lambda: all(self.holders(nodes[0], name) == 3 for name in models))
                finally:
                    stopping.set()
                asking.result()
        self.assertNotIn("MiB", nodes[0].attempt("status").stdout)


if __name__ == "__main__":
    unittest.main()
