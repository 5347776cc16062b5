"""Applies the chart to a real Kubernetes API server on loopback, in namespaces at the `restricted` level.

There is no kubelet, so the controllers create pods, which then stay pending.
"""

import base64
import json
import os
import secrets
import subprocess
import tempfile
import unittest
from pathlib import Path

from chart import CHART
from containers import LOOPBACK, self_signed_certificate
from ports import free_port

from node import ROOT, eventually

PROGRAMS = Path(os.environ.get("KUBERNETES", "/usr/local")) / "bin"
CONTROLLERS = "statefulset,deployment,replicaset,job,serviceaccount,garbagecollector"
GPU_NODES = {"minReplicas": 2, "resources": {"limits": {"nvidia.com/gpu": 1}}}
# The chart creates its token Job only for KEDA or Prometheus.
SERVICE_MONITORS = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": "servicemonitors.monitoring.coreos.com"},
    "spec": {
        "group": "monitoring.coreos.com",
        "names": {"kind": "ServiceMonitor", "plural": "servicemonitors"},
        "scope": "Namespaced",
        "versions": [
            {
                "name": "v1",
                "served": True,
                "storage": True,
                "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}},
            }
        ],
    },
}


def free_url(scheme):
    return f"{scheme}://{LOOPBACK}:{free_port()}"


class ApiServerTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="starling-kubernetes-")))
        # The user's own clusters are out of reach.
        cls.environment = {"PATH": os.environ["PATH"], "HOME": cls.folder, "KUBECONFIG": cls.folder / "config"}
        etcd, peers, server, token = free_url("http"), free_url("http"), free_url("https"), secrets.token_hex()
        self_signed_certificate(cls.folder, f"IP:{LOOPBACK}")
        (cls.folder / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
        config = {
            "clusters": [{"name": "test", "cluster": {"server": server, "certificate-authority": "tls.crt"}}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (cls.folder / "config").write_text(json.dumps({"apiVersion": "v1", "kind": "Config", **config}))
        cls.start(
            "etcd",
            f"--listen-client-urls={etcd} --advertise-client-urls={etcd} --listen-peer-urls={peers}",
            f"--initial-advertise-peer-urls={peers} --initial-cluster=default={peers} --unsafe-no-fsync",
        )
        cls.start(
            "kube-apiserver",
            f"--etcd-servers={etcd} --bind-address={LOOPBACK} --secure-port={server.rpartition(':')[2]}",
            f"--advertise-address={LOOPBACK} --endpoint-reconciler-type=none --service-cluster-ip-range=10.96.0.0/16",
            "--tls-cert-file=tls.crt --tls-private-key-file=tls.key --token-auth-file=tokens.csv",
            "--authorization-mode=RBAC --service-account-key-file=tls.crt --service-account-signing-key-file=tls.key",
            f"--service-account-issuer={server}",
        )
        eventually(
            "the API server is ready", lambda: not cls.attempt("kubectl", "get", "--raw=/readyz").returncode, 180
        )
        cls.start(
            "kube-controller-manager",
            f"--kubeconfig=config --leader-elect=false --secure-port=0 --controllers={CONTROLLERS}",
        )
        cls.command("kubectl", "apply", "--filename=-", given=SERVICE_MONITORS)
        cls.command("kubectl", "wait", "--for=condition=established", "crd", "--all")

    @classmethod
    def start(cls, program, *flags):
        log = cls.enterClassContext((cls.folder / f"{program}.log").open("wb"))
        command = [PROGRAMS / program, *" ".join(flags).split()]
        process = subprocess.Popen(command, cwd=cls.folder, env=cls.environment, stdout=log, stderr=log)
        cls.addClassCleanup(process.wait)
        cls.addClassCleanup(process.kill)

    @classmethod
    def attempt(cls, program, *arguments, given=None):
        command = [os.environ.get("HELM", "helm") if program == "helm" else PROGRAMS / program, *arguments]
        return subprocess.run(
            command, input=json.dumps(given), env=cls.environment, capture_output=True, text=True, check=False
        )

    @classmethod
    def command(cls, *arguments, given=None):
        done = cls.attempt(*arguments, given=given)
        # The API server only warns about a workload whose pods it will refuse.
        if done.returncode or "PodSecurity" in done.stderr:
            raise AssertionError(done.stderr)
        return done.stdout

    def setUp(self):
        name = f"test-{secrets.token_hex(4)}"
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
        namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}}
        self.command("kubectl", "apply", "--filename=-", given=namespace)
        self.namespace = f"--namespace={name}"

    def upgrade(self, values):
        self.command("helm", "upgrade", "--install", "starling", CHART, self.namespace, "--values=-", given=values)

    def get(self, *what):
        return json.loads(self.command("kubectl", "get", *what, self.namespace, "--output=json"))

    def containers(self):
        return {pod["metadata"]["name"]: pod["spec"]["containers"][0] for pod in self.get("pods")["items"]}

    def image(self):
        return self.get("statefulset", "starling-voter")["spec"]["template"]["spec"]["containers"][0]["image"]

    def secret(self):
        return self.get("secret", "starling")["data"]["secret"]

    def test_all_pods_are_admitted_and_only_the_non_voting_ones_ask_for_gpus(self):
        self.upgrade({"nonVoting": GPU_NODES, "serviceMonitor": {"enabled": True}})
        eventually("three voters, two other nodes and the Job have pods", lambda: len(self.containers()) == 6)
        with_gpus = [name for name, one in self.containers().items() if "nvidia.com/gpu" in one["resources"]["limits"]]
        self.assertEqual([name.startswith("starling-non-voting-") for name in with_gpus], [True, True])

    def test_an_upgrade_and_a_rollback_keep_the_secret(self):
        self.upgrade({"image": {"tag": 1}, "serviceMonitor": {"enabled": True}})
        secret = self.secret()
        self.upgrade({"image": {"tag": 2}, "voters": {"replicas": 5}, "serviceMonitor": {"enabled": True}})
        self.assertEqual((self.image(), self.secret()), ("starling:2", secret))
        self.command("helm", "rollback", "starling", self.namespace)
        self.assertEqual((self.image(), self.secret()), ("starling:1", secret))

    def test_after_a_rotation_an_upgrade_to_the_earlier_values_keeps_the_new_secret(self):
        self.upgrade({"image": {"tag": 1}})
        self.upgrade({"image": {"tag": 2}})
        rotated = base64.b64encode(b"another secret").decode()
        patch = json.dumps({"data": {"secret": rotated}})
        self.command("kubectl", "patch", "secret", "starling", self.namespace, "--patch", patch)
        earlier = self.command("helm", "get", "values", "starling", "--revision=1", "--output=json", self.namespace)
        self.upgrade(json.loads(earlier))
        self.assertEqual((self.image(), self.secret()), ("starling:1", rotated))

    def test_the_pods_of_the_plain_manifest_are_admitted(self):
        self.command("kubectl", "apply", "--filename", ROOT / "deploy/kubernetes/statefulset.yaml", self.namespace)
        eventually("three nodes have pods", lambda: len(self.containers()) == 3)


if __name__ == "__main__":
    unittest.main()
