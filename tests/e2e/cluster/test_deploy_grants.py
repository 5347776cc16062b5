"""The files of deploy/ as they are shipped: what each grants is enough for a backup, a query and a job into a folder."""

import json
import re
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

import yaml

from granted import RUNTIME, Machine, Network
from node import BINARY, MODELS, ROOT, eventually

DEPLOY = ROOT / "deploy"
# Without the stages that add Python and uv.
DOCKERFILE = (DEPLOY / "Dockerfile").read_text().partition(" AS python\n")[0]
MEBIBYTE = 1 << 20
UNITS = {"Mi": MEBIBYTE, "Gi": 1024 * MEBIBYTE}


def with_examples(text, marks):
    """A shipped file with the commented lines that have one of these marks."""
    return "\n".join(
        line.replace("#", "", 1) if line.lstrip().startswith("#") and any(mark in line for mark in marks) else line
        for line in text.splitlines()
    )


class Image:
    """What deploy/Dockerfile builds, as far as a node needs it."""

    # Without tini, which this machine need not have.
    entrypoint = json.loads(re.search(r"^ENTRYPOINT (.*)$", DOCKERFILE, re.M)[1])[-1:]
    command = json.loads(re.search(r"^CMD (.*)$", DOCKERFILE, re.M)[1])
    environment = dict(re.findall(r"^ENV (\w+)=(\S+)$", DOCKERFILE, re.M))
    user = int(re.search(r"useradd .*--uid (\d+)", DOCKERFILE)[1])
    volume = re.search(r"^VOLUME (\S+)$", DOCKERFILE, re.M)[1]
    files = {environment["ORT_DYLIB_PATH"]: RUNTIME, "/usr/local/bin/starling": BINARY}


class Granted(unittest.TestCase):
    def network(self, names):
        network = Network(names)
        self.addCleanup(network.close)
        return network

    def shared_folder(self, user):
        """Where the rows of a job lie."""
        folder = Path(tempfile.mkdtemp(prefix="starling-shared-", dir="/var/tmp"))
        self.addCleanup(shutil.rmtree, folder)
        shutil.chown(folder, user, user)
        row = ",".join(["8"] * 64)
        (folder / "rows.csv").write_text(",".join(f"p{place}" for place in range(64)) + f"\n{row}\n{row}\n")
        return folder

    def machine(self, *arguments, **keywords):
        machine = Machine(*arguments, **keywords)
        self.addCleanup(machine.close)
        return machine

    def does_its_work(self, node, folder=None, inside=None):
        """A model, a backup, a query, and a job into a folder."""
        eventually("the node answers", lambda: node.try_to("get", "models").returncode == 0)
        with tempfile.TemporaryDirectory() as home:
            versions = {"v1": {"artifact": str(MODELS / "digits-v1.onnx")}}
            spec = {"versions": versions, "route": {"v1": "100%"}, "capture": {}}
            manifest = {"apiVersion": "starling/v1", "kind": "Model", "metadata": {"name": "digits"}, "spec": spec}
            Path(home, "digits.yaml").write_text(json.dumps(manifest))
            node.run("apply", "-f", f"{home}/digits.yaml", "--wait")
            Path(home, "image.json").write_text(json.dumps([[8.0] * 64]))
            node.run("predict", "digits", "--input", f"{home}/image.json")
            node.run("cluster", "backup", f"{home}/cluster.tar")
        # All nodes write first, when nothing else wants to run.
        query = ["query", "SELECT version FROM digits", "-o", "csv", "--timeout", "5m"]
        self.assertEqual(node.run(*query, limit_seconds=300).split(), ["version", "v1"])
        if folder:
            files = ["--from", f"{inside}/rows.csv", "--to", f"{inside}/scores/", "--format", "csv"]
            node.run("run", "digits", *files, "--on-cluster")
            [scores] = folder.glob("scores/*.csv")
            self.assertEqual(len(scores.read_text().splitlines()), 3)

    def test_a_container_needs_its_volume_only(self):
        """As with `docker run --read-only`."""
        network = self.network(["machine"])
        node = self.machine(network, "machine", Image.files, {Image.volume: None}, user=Image.user)
        node.start([*Image.entrypoint, *Image.command], Image.environment)
        node.secret = node.outside[Image.volume] / "secret"
        self.does_its_work(node)
        self.assertEqual(node.status_without_token(8000, "/v2/models"), 401)

    def test_kubernetes_grants_three_pods_what_they_need(self):
        text = (DEPLOY / "kubernetes/statefulset.yaml").read_text()
        documents = yaml.safe_load_all(with_examples(text, ["#- --job-places", "#- { name: shared"]))
        stateful_set = next(document for document in documents if document["kind"] == "StatefulSet")["spec"]
        pod = stateful_set["template"]["spec"]
        [container] = pod["containers"]
        self.assertTrue(container["securityContext"]["readOnlyRootFilesystem"])
        user = pod["securityContext"]["runAsUser"]
        shared = self.shared_folder(user)
        places = {mount["mountPath"]: mount["name"] for mount in container["volumeMounts"]}
        limit = container["resources"]["limits"]["memory"]
        memory = int(limit[:-2]) * UNITS[limit[-2:]]
        files = {**Image.files, "/sys/fs/cgroup/memory.max": f"{memory}\n"}
        # Its name, that in its namespace, and that which its peers are told.
        service = stateful_set["serviceName"]
        names = [f"starling-{number}" for number in range(stateful_set["replicas"])]
        network = self.network([f"{name} {name}.{service} {name}.{service}.test.svc" for name in names])
        secret = self.shared_folder(user) / "secret"
        subprocess.run([BINARY, "secret", "new", secret], check=True, capture_output=True)
        shutil.chown(secret, user, user)
        given = {"shared": shared, "secret": secret.parent}
        variables = {variable["name"]: variable["value"] for variable in container["env"] if "value" in variable}
        nodes = []
        for name, machine in zip(names, network.machines):
            folders = {place: given.get(volume) for place, volume in places.items()}
            node = self.machine(network, machine, files, folders, user=user)
            words = {"$(POD_NAME)": name, "$(POD_NAMESPACE)": "test", "$(POD_IP)": network.addresses[machine]}
            arguments = [re.sub(r"\$\(\w+\)", lambda found: words[found[0]], word) for word in container["args"]]
            node.start([*Image.entrypoint, *arguments], Image.environment | variables)
            node.secret = secret
            nodes.append(node)
        self.does_its_work(nodes[0], shared, next(place for place, volume in places.items() if volume == "shared"))
        for node in nodes:
            for probe in (container[f"{kind}Probe"]["httpGet"] for kind in ("startup", "liveness", "readiness")):
                self.assertEqual(probe["scheme"], "HTTPS")
                eventually(probe["path"], lambda: node.status_without_token(8002, probe["path"]) == 200)
            self.assertEqual(node.status_without_token(8000, "/v2/models"), 401)
            self.assertEqual(node.status_without_token(8002, "/metrics"), 401)
        # Requests have this room, and answers as much again.
        room = int(re.search(r'"max_request_bytes_in_flight":(\d+)', nodes[0].log())[1])
        self.assertEqual(room, 256 * MEBIBYTE)
        self.assertLess(2 * room, memory / 2)

    def test_systemd_grants_what_the_unit_needs(self):
        text = with_examples((DEPLOY / "systemd/starling.service").read_text(), ["ReadWritePaths", "SupplementaryGroups"])
        unit = dict(line.split("=", 1) for line in text.splitlines() if "=" in line and not line.startswith("#"))
        self.assertEqual((unit["ProtectSystem"], unit["PrivateTmp"]), ("strict", "yes"))
        # Somebody whom systemd makes up, who gets into the folder by its group.
        user, group = 61234, 4321
        place = unit["ReadWritePaths"]
        shared = self.shared_folder(group)
        shared.chmod(0o770)
        files = {
            "/usr/local/bin/starling": BINARY,
            "/usr/local/bin/libonnxruntime.so": RUNTIME,
            "/etc/starling/starling.toml": f'job_places = ["{place}"]\n',
        }
        folders = {f"/var/lib/{unit['StateDirectory']}": None, "/tmp": None, place: shared}
        network = self.network(["machine"])
        node = self.machine(network, "machine", files, folders, user=user, group=group)
        node.start(unit["ExecStart"].split(), {})
        self.does_its_work(node, shared, place)


if __name__ == "__main__":
    unittest.main()
