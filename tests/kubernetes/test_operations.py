"""Operates the Helm chart on a real cluster as the manual describes. No request may fail, and no container may restart.

The steps share one installation, and run in the order of their names. tests/README.md has the requirements.
"""

import json
import os
import re
import unittest
from collections import Counter

from installation import ROOT, Installation, Traffic, eventually

PYTHON_MODELS = {
    "risk": """
import joblib, pandas
pipeline = joblib.load("churn.joblib")
sample = pandas.DataFrame({"tenure": [3.0], "monthly_charges": [95.5], "support_calls": [4.0]})
predict = lambda rows: {"probability": pipeline.predict_proba(rows)[:, 1]}
""",
    "allocator": """
import numpy
sample = {"mebibytes": [1]}
predict = lambda rows: {"bytes": [numpy.ones(count << 20, "uint8").size for count in rows["mebibytes"]]}
""",
    "pool": """
import multiprocessing, pathlib
pool = multiprocessing.Pool(2, pathlib.Path("/proc/self/comm").write_text, ["pool-worker"])
sample = {"x": [1.0]}
predict = lambda rows: {"y": pool.map(abs, list(rows["x"]))}
""",
}
# An embedding table of 64 MiB, which is filled with the script's argument.
WRITE_LARGE_MODEL = """
import sys, numpy, onnx
from onnx import TensorProto, helper, numpy_helper
table = numpy_helper.from_array(numpy.full((1 << 16, 256), int(sys.argv[1]), "float32"), "table")
inputs = [helper.make_tensor_value_info("id", TensorProto.INT64, [None])]
outputs = [helper.make_tensor_value_info("y", TensorProto.FLOAT, [None, 256])]
graph = helper.make_graph([helper.make_node("Gather", ["table", "id"], ["y"])], "large", inputs, outputs, [table])
onnx.save(helper.make_model(graph, ir_version=8, opset_imports=[helper.make_opsetid("", 17)]), "large.onnx")
"""
VOTERS = [f"starling-voter-{number}" for number in range(5)]


def setUpModule():
    if not os.environ.get("KUBECONFIG") or ":" not in os.environ.get("IMAGE", "").rpartition("/")[2]:
        raise AssertionError("set KUBECONFIG to a test cluster, and IMAGE to REPOSITORY:TAG; see tests/README.md")


class OperationsTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = cluster = Installation(os.environ["IMAGE"], cls.addClassCleanup)
        cls.passed_steps, cls.started_steps, cls.successes = 0, 0, Counter()
        cls.addClassCleanup(lambda: 0 < cls.passed_steps == cls.started_steps or cluster.print_logs())
        print(cluster.kubectl("version").stdout, flush=True)
        cluster.upgrade()

        cluster.write("cluster.pem", cluster.starling("secret", "certificate", pod=VOTERS[0]).stdout)
        token = cluster.starling("token", "create", "admin", "--role", "admin", pod=VOTERS[0]).stdout
        cluster.starling("login", f"https://{cluster.host}:8001", "--ca", "cluster.pem", given=token)
        cluster.write("predictor", cluster.starling("token", "create", "app", "--role", "predictor").stdout)
        cluster.wait_for_voters(3)

        cluster.execute("client", "python", "-", given=(ROOT / "examples/churn/train.py").read_text())
        for name, code in PYTHON_MODELS.items():
            cluster.write(f"{name}/model.py", code)
        cluster.execute("client", "cp", "churn.joblib", "risk/")
        cluster.starling("model", "push", "churn", "churn-v1.onnx")
        cluster.starling("model", "push", "risk", "./risk/", "--engine", "python")
        for name in "churn", "risk":
            model = {"apiVersion": "starling/v1", "kind": "Model", "metadata": {"name": name}, "spec": {"capture": {}}}
            cluster.starling("apply", "-f", "-", "--wait", given=json.dumps(model))
        # Every node must know the setting before the first request, or the log would miss rows.
        cluster.starling("cluster", "verify")
        cls.start_traffic()

    @classmethod
    def start_traffic(cls):
        cls.traffic = Traffic(cls.cluster)
        cls.addClassCleanup(cls.traffic.kill)

    def setUp(self):
        type(self).started_steps += 1
        self.succeeded, self.failures = Counter(), []
        self.add(self.traffic.take_counts())

    def add(self, counts):
        self.succeeded.update(counts["succeeded"])
        self.failures += counts["failures"]
        for caller, count in counts["succeeded"].items():
            self.successes[caller.partition("/")[0]] += count

    def assert_no_request_failed(self):
        self.add(self.traffic.take_counts())
        total = self.succeeded.total() + len(self.failures)
        print(f"\n{self.id().rpartition('.')[2]}: {len(self.failures)} of {total} requests failed", flush=True)
        print("  succeeded:", ", ".join(f"{name} {count}" for name, count in self.succeeded.items()), flush=True)
        self.assertFalse(self.failures, "\n".join(["", *self.failures[:20]]))
        self.assertGreater(min(self.succeeded.values()), 0)
        self.cluster.pods()
        type(self).passed_steps += 1

    def logged_rows(self, pod):
        sql = "SELECT model, count(*) AS n FROM predictions GROUP BY model"
        rows = json.loads(self.cluster.starling("query", sql, "-o", "json", pod=pod).stdout)
        return {row["model"]: row["n"] for row in rows}

    def evict(self, pod, check):
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        path = f"/api/v1/namespaces/{self.cluster.namespace}/pods/{pod}/eviction"
        return self.cluster.kubectl("create", "--raw", path, "--filename=-", given=json.dumps(eviction), check=check)

    def test_01_delete_the_leader(self):
        [leader] = [node["pod"] for node in self.cluster.nodes() if node["leader"]]
        self.cluster.kubectl("delete", "pod", leader, "--wait=false")
        self.cluster.wait_for_pods()
        self.cluster.wait_for_voters(3)
        self.assert_no_request_failed()

    def test_02_upgrade(self):
        self.cluster.upgrade(podAnnotations={"upgraded": "true"})
        self.cluster.wait_for_voters(3)
        self.assert_no_request_failed()

    def test_03_scale_up_to_five_voters(self):
        self.cluster.upgrade(voters={"replicas": 5})
        self.cluster.wait_for_voters(5)
        self.assert_no_request_failed()

    def test_04_scale_down_to_three_voters(self):
        self.cluster.upgrade(voters={"replicas": 3})
        for node in self.cluster.nodes():
            if node["pod"] in VOTERS[3:]:
                self.cluster.starling("node", "remove", str(node["node_id"]), "--if-safe")
        self.cluster.kubectl("delete", "pvc", *(f"data-{pod}" for pod in VOTERS[3:]))
        self.cluster.wait_for_voters(3)
        self.assert_no_request_failed()

    def test_05_evict_a_voter(self):
        budget = ["poddisruptionbudget", "starling-voter"]
        eventually("an eviction is allowed", lambda: self.cluster.get(*budget)["status"]["disruptionsAllowed"])
        self.evict(VOTERS[1], check=True)
        self.assertIn("disruption budget", self.evict(VOTERS[2], check=False).stderr)
        self.cluster.wait_for_pods()
        self.cluster.wait_for_voters(3)
        self.assert_no_request_failed()

    def test_06_lose_a_volume(self):
        [old] = [node["node_id"] for node in self.cluster.nodes() if node["pod"] == VOTERS[0]]
        self.cluster.kubectl("delete", f"pvc/data-{VOTERS[0]}", f"pod/{VOTERS[0]}", "--wait=false")
        self.cluster.wait_for_pods()
        self.cluster.starling("node", "remove", str(old), "--yes")
        self.cluster.wait_for_voters(3)
        self.assert_no_request_failed()

    def test_07_push_one_onnx_model_too_many(self):
        # Eight of them are as large as the pod's limit.
        for number in range(1, 9):
            self.cluster.execute("client", "python", "-", str(number), given=WRITE_LARGE_MODEL)
            push = self.cluster.starling("model", "push", f"large-{number}", "large.onnx", check=False)
            if push.returncode:
                break
        print(f"\npush {number}: {push.stderr}", flush=True)
        self.assertRegex(" ".join(push.stderr.split()), r"MiB.*memory limit")
        for pod in VOTERS[:3]:
            answer = self.cluster.starling("predict", "large-1", "--input", "-", given='{"id": 0}', pod=pod)
            self.assertEqual(json.loads(answer.stdout)["outputs"]["y"], [[1.0] * 256])
        for model in json.loads(self.cluster.starling("get", "models", "-o", "json").stdout):
            if model["name"].startswith("large-"):
                self.cluster.starling("delete", "model", model["name"])
        self.assert_no_request_failed()

    def test_08_exceed_the_memory_of_a_python_model(self):
        self.cluster.starling("model", "push", "allocator", "./allocator/", "--engine=python", "--max-memory=256MiB")
        predict = ["predict", "allocator", "--input", "-"]
        self.assertIn("MemoryError", self.cluster.starling(*predict, given='{"mebibytes": 1024}', check=False).stderr)
        self.cluster.starling(*predict, given='{"mebibytes": 1}')
        self.cluster.starling("delete", "model", "allocator")
        self.assert_no_request_failed()

    def test_09_delete_a_model_with_a_pool_of_workers(self):
        def workers():
            # A zombie keeps its name. The error is that of a process that has just ended.
            names = self.cluster.execute(VOTERS[0], "sh", "-c", "cat /proc/[0-9]*/comm || true").stdout
            return names.split().count("pool-worker")

        self.cluster.starling("model", "push", "pool", "./pool/", "--engine=python")
        eventually("the workers run", workers)
        self.cluster.starling("delete", "model", "pool")
        eventually("no worker is left, not even as a zombie", lambda: not workers())
        self.assert_no_request_failed()

    def test_10_query_the_inference_log(self):
        self.add(self.traffic.stop())
        rows, expected = self.logged_rows("client"), dict(self.successes)
        self.start_traffic()
        print(f"\nlogged rows: {rows}", flush=True)
        self.assertEqual(rows, expected)
        self.assert_no_request_failed()

    def test_11_lose_most_volumes_and_restore(self):
        cluster, lost, survivor = self.cluster, VOTERS[:2], VOTERS[2]
        self.add(self.traffic.stop())
        # A query copies the rows of the other nodes to the survivor.
        self.assertEqual(self.logged_rows(survivor), dict(self.successes))
        claims = [f"pvc/data-{pod}" for pod in lost]
        cluster.kubectl("delete", *claims, *(f"pod/{pod}" for pod in lost), "--grace-period=1")
        eventually(
            "the quorum is lost", lambda: "quorum" in cluster.starling("status", pod=survivor, check=False).stdout
        )

        cluster.starling("cluster", "backup", "/data/cluster.tar", "--allow-missing", pod=survivor)
        cluster.helm("uninstall", "starling", "--cascade", "foreground", "--wait")
        cluster.kubectl("delete", *claims, "--ignore-not-found")
        manifest = (ROOT / "deploy/kubernetes/restore-pod.yaml").read_text()
        manifest = re.sub(r"(?m)(?<= image: ).*$", os.environ["IMAGE"], manifest).replace(VOTERS[0], survivor)
        cluster.kubectl("create", "--filename=-", given=manifest)

        def phase():
            return cluster.pods()["starling-restore"]["status"]["phase"]

        eventually("the restore has ended", lambda: phase() in ("Succeeded", "Failed"))
        self.assertEqual(phase(), "Succeeded")
        cluster.kubectl("delete", "pod", "starling-restore")
        cluster.upgrade()
        cluster.wait_for_voters(3)

        rows = self.logged_rows("client")
        print(f"\nlogged rows after the restore: {rows}", flush=True)
        self.assertEqual(rows, dict(self.successes))
        self.start_traffic()
        self.assert_no_request_failed()


if __name__ == "__main__":
    unittest.main()
