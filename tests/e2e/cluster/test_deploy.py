"""What deploy/ says, held against the binary: the image's command line starts a node, and the units let it live."""

import json
import os
import re
import subprocess
import tempfile
import unittest
from pathlib import Path

import yaml

from node import BINARY, FETCHED_RUNTIME, HANG_SECONDS, ROOT, Node, eventually

DEPLOY = ROOT / "deploy"
# With its own loopback interface, so that the usual ports are free.
IN_A_NETWORK_OF_ITS_OWN = [
    "unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh",
]


def command_of_the_image():
    """What `docker run` starts: ENTRYPOINT and CMD."""
    text = (DEPLOY / "Dockerfile").read_text()
    return [word for name in ("ENTRYPOINT", "CMD") for word in json.loads(re.search(rf"^{name} (.*)$", text, re.M)[1])]


def manifests(kind):
    documents = yaml.safe_load_all((DEPLOY / "kubernetes/statefulset.yaml").read_text())
    return [document for document in documents if document["kind"] == kind]


class Deploy(unittest.TestCase):
    def test_the_command_line_of_the_image_serves(self):
        command = command_of_the_image()
        # With -g, SIGTERM would also end the Python processes that a stopping node needs.
        self.assertEqual(command[:4], ["/usr/bin/tini", "-s", "--", "starling"])
        arguments = command[4:]
        with tempfile.TemporaryDirectory(prefix="starling-image-") as folder:
            ready_file = Path(folder) / "ready.json"
            environment = dict(os.environ, STARLING_READY_FILE=str(ready_file), STARLING_DATA_DIR=f"{folder}/data")
            if FETCHED_RUNTIME:
                environment.setdefault("ORT_DYLIB_PATH", str(FETCHED_RUNTIME))
            node = subprocess.Popen(
                [*IN_A_NETWORK_OF_ITS_OWN, BINARY, *arguments],
                env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True,
            )
            try:
                def is_ready_or_over():
                    ready = ready_file.exists() and json.loads(ready_file.read_text())["ready"]
                    return ready or node.poll() is not None

                eventually("the node is ready", is_ready_or_over)
                self.assertIsNone(node.poll(), node.poll() is not None and node.stderr.read())
            finally:
                node.kill()
                node.communicate()

    def test_kubernetes_sets_no_settings_and_waits_for_the_end(self):
        pod = manifests("StatefulSet")[0]["spec"]["template"]["spec"]
        # A Service called starling-metrics would be read as the key `metrics_port`.
        self.assertIs(pod["enableServiceLinks"], False)
        self.assertGreaterEqual(pod["terminationGracePeriodSeconds"], 30)

    def test_kubernetes_notices_an_unready_node_while_it_still_serves(self):
        [container] = manifests("StatefulSet")[0]["spec"]["template"]["spec"]["containers"]
        [delay] = re.findall(r"--shutdown-delay=(\d+)s", " ".join(container["args"]))
        probe = container["readinessProbe"]
        self.assertLess(probe["periodSeconds"] * probe.get("failureThreshold", 3), int(delay))

    def test_a_locked_pod_is_known_by_its_service_and_its_address_and_trusts_nobody_on_loopback(self):
        arguments = manifests("StatefulSet")[0]["spec"]["template"]["spec"]["containers"][0]["args"]
        flags = [flag for flag in arguments if flag.startswith(("--tls-names=", "--trust-loopback="))]
        for name, value in {"$(POD_NAMESPACE)": "ml", "$(POD_IP)": "10.1.2.3"}.items():
            flags = [flag.replace(name, value) for flag in flags]
        pod = Node(*flags)
        self.addCleanup(pod.stop)
        with tempfile.TemporaryDirectory() as folder:
            authority, secret = Path(folder) / "ca.pem", pod.data / "secret"
            made = subprocess.run([BINARY, "secret", "certificate"], env={"STARLING_SECRET_FILE": str(secret)}, capture_output=True, check=True)
            authority.write_bytes(made.stdout)
            port = pod.rest.rsplit(":", 1)[1]
            for name in ("starling", "starling.ml", "starling.ml.svc", "starling.ml.svc.cluster.local", "10.1.2.3"):
                asked = ["curl", "--silent", "--cacert", authority, "--connect-to", f"::{pod.rest}", "--write-out", "%{http_code}", "--output", "/dev/null"]
                for path, status in (("/livez", "200"), ("/v2/models", "401")):
                    said = subprocess.run([*asked, f"https://{name}:{port}{path}"], capture_output=True, text=True).stdout
                    self.assertEqual(said, status, f"{name}{path}")

    def test_one_pipe_signs_in_from_outside_of_the_container(self):
        node = Node("--trust-loopback=false")
        self.addCleanup(node.stop)
        server = f"https://{node.grpc}"
        outside = {"XDG_CONFIG_HOME": self.enterContext(tempfile.TemporaryDirectory())}
        inside = {"STARLING_DATA_DIR": str(node.data)}

        def starling(variables, *words, text=""):
            options = {"env": variables, "input": text, "cwd": outside["XDG_CONFIG_HOME"], "timeout": HANG_SECONDS}
            return subprocess.run([BINARY, *words], capture_output=True, text=True, **options)

        created = starling(inside, "--server", server, "token", "create", "me", "--role", "admin", "--with-ca")
        *certificate, token = created.stdout.splitlines(keepends=True)
        # Each printing has another random signature.
        identify = ["openssl", "x509", "-noout", "-subject", "-pubkey"]
        printings = ("".join(certificate), starling(inside, "secret", "certificate").stdout)
        printed, own = (subprocess.check_output(identify, input=text, text=True) for text in printings)
        self.assertEqual(printed, own)
        for incomplete in (token, "".join(certificate), created.stdout.replace("\n", "\n?", 1)):
            self.assertNotEqual(starling(outside, "login", server, text=incomplete).returncode, 0)
        for text in (created.stdout, created.stdout.replace("\n", "\r\n")):
            done = starling(outside, "login", server, text=text)
            self.assertEqual(done.returncode, 0, done.stderr)
            self.assertIn("admin", starling(outside, "get", "tokens").stdout)

    def test_no_token_is_created_if_there_is_no_ca_to_print(self):
        node = Node()
        self.addCleanup(node.stop)
        create = ("token", "create", "me", "--role", "admin")
        self.assertIn("leave out --with-ca", node.attempt(*create, "--with-ca").stderr)
        self.assertEqual(node.attempt(*create).returncode, 0)

    def test_the_image_trusts_nobody_on_loopback(self):
        self.assertIn("ENV STARLING_TRUST_LOOPBACK=false", (DEPLOY / "Dockerfile").read_text().splitlines())

    def test_prometheus_in_another_namespace_may_scrape(self):
        rules = manifests("NetworkPolicy")[0]["spec"]["ingress"]
        from_anywhere = [rule["ports"] for rule in rules if {"namespaceSelector": {}} in rule["from"]]
        self.assertEqual(from_anywhere, [[{"port": 8002}]])

    def test_systemd_tries_again_and_shows_the_gpus(self):
        unit = (DEPLOY / "systemd/starling.service").read_text().splitlines()
        for line in ("Restart=always", "RestartPreventExitStatus=2", "StartLimitIntervalSec=0", "PrivateDevices=no"):
            self.assertIn(line, unit)

    def test_systemd_lets_the_node_end_its_python_processes(self):
        self.assertIn("KillMode=mixed", (DEPLOY / "systemd/starling.service").read_text().splitlines())

    def test_systemd_keeps_the_node_when_a_python_process_runs_out_of_memory(self):
        self.assertIn("OOMPolicy=continue", (DEPLOY / "systemd/starling.service").read_text().splitlines())


if __name__ == "__main__":
    unittest.main()
