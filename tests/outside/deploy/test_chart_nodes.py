"""Real nodes, started from the command lines, variables and Secrets that the Helm chart renders."""

import json
import ssl
import subprocess
import unittest
from urllib.parse import urlsplit

from chart import Release, passes, the
from containers import LOOPBACK, self_signed_certificate, temporary_folder

from node import BINARY, eventually, listed

VALUES = {
    "nonVoting": {"autoscaler": "keda"},
    "serviceMonitor": {"enabled": True},
    "tls": {"names": ["models.example.com"]},
    # One setting of each type.
    "config": {"max_queue": 1000000, "labels": {"zone": "a"}, "python_env": ["A", "B"], "insecure": False},
}


def members(node):
    return listed(json.loads(node.execute("starling", "get", "nodes", "-o", "json")))


def wait_until_ready(*nodes):
    eventually("ready", lambda: all(passes(node, "readinessProbe") for node in nodes))


class ChartNodesTest(unittest.TestCase):
    def test_a_cluster_forms_requires_tokens_scales_and_outlives_its_quorum(self):
        release = Release(self, VALUES)
        first = release.start("StatefulSet", release.voter_hosts[0])
        eventually("a node that waits for the others has started", lambda: passes(first, "startupProbe"))
        self.assertTrue(passes(first, "livenessProbe"))
        self.assertFalse(passes(first, "readinessProbe"))
        others = [release.start("StatefulSet", host) for host in release.voter_hosts[1:]]
        wait_until_ready(first, *others)

        self.check_login_and_certificate(first)
        release.run_job()
        token = self.check_monitoring(release, first)
        release.run_job()
        self.assertEqual(self.check_monitoring(release, first), token, "an upgrade keeps the token")
        first.execute("starling", "delete", "token", "helm-monitoring")
        release.run_job()
        self.assertNotEqual(self.check_monitoring(release, first), token, "an upgrade replaces a revoked token")

        self.check_non_voting_node(release, first)

        for other in others:
            other.process.kill()
        eventually("no quorum", lambda: "quorum" in first.attempt("starling", "status").stdout.lower())
        self.assertTrue(passes(first, "livenessProbe"))
        self.assertTrue(passes(first, "readinessProbe"))

    def test_an_existing_secret_and_certificate_are_used(self):
        release = Release(self, {**VALUES, "existingSecret": "mine", "tls": {"existingSecret": "tls"}})
        release.create_secret("mine", {"secret": subprocess.check_output([BINARY, "secret", "new"], text=True)})
        folder = temporary_folder(self)
        self_signed_certificate(folder, f"DNS:{release.service_host},IP:{LOOPBACK}")
        certificate, key = ((folder / name).read_text() for name in ("tls.crt", "tls.key"))
        release.create_secret("tls", {"tls.crt": certificate, "tls.key": key, "ca.crt": certificate})
        voters = [release.start("StatefulSet", host) for host in release.voter_hosts]
        wait_until_ready(*voters)
        release.run_job()
        self.check_monitoring(release, voters[0])

    def check_login_and_certificate(self, node):
        """Follows NOTES.txt."""
        token = node.execute("starling", "token", "create", "admin", "--role", "admin").strip()
        ca = node.execute("starling", "secret", "certificate")
        names = ["starling", "starling.ml", "starling.ml.svc", "starling.ml.svc.cluster.local", "models.example.com"]
        for name in names:
            self.assertEqual(node.get(8000, "/v2/models", name, ca)[0], 401, name)
            self.assertEqual(node.get(8000, "/v2/models", name, ca, token)[0], 200, name)
        home = temporary_folder(self)
        (home / "cluster.pem").write_text(ca)
        login = [BINARY, "login", f"https://localhost:{node.ports[8001]}", "--ca", "cluster.pem"]
        for command in login, [BINARY, "get", "tokens"]:
            done = subprocess.run(
                command, input=token, cwd=home, env={"HOME": home}, capture_output=True, text=True, check=False
            )
            self.assertEqual(done.returncode, 0, done.stderr)

    def check_monitoring(self, release, node):
        """Sends the requests of KEDA and Prometheus, and returns KEDA's token."""
        [trigger] = the(release.objects, "ScaledObject")["spec"]["triggers"]
        references = the(release.objects, "TriggerAuthentication")["spec"]["secretTargetRef"]
        given = {reference["parameter"]: release.secret_value(reference) for reference in references}
        pair = temporary_folder(self) / "pair.pem"
        pair.write_text(given["cert"] + given["key"])
        ssl.create_default_context().load_cert_chain(pair)
        url = urlsplit(trigger["metadata"]["url"])
        self.assertEqual(url.hostname, release.service_host)
        request = (url.port, url.path, url.hostname, given["ca"])
        self.assertEqual(node.get(*request)[0], 401)

        def scale():
            status, body = node.get(*request, given["token"])
            return status == 200 and json.loads(body)

        wanted = eventually("the cluster says how many nodes it wants", scale)[trigger["metadata"]["valueLocation"]]
        self.assertIs(type(wanted), int)

        [endpoint] = the(release.objects, "ServiceMonitor")["spec"]["endpoints"]
        tls = endpoint["tlsConfig"]
        scrape = (8002, endpoint["path"], tls["serverName"], release.secret_value(tls["ca"]["secret"]))
        self.assertEqual(node.get(*scrape)[0], 401)
        status, metrics = node.get(*scrape, release.secret_value(endpoint["authorization"]["credentials"]))
        self.assertEqual((status, "starling_" in metrics), (200, True))
        return given["token"]

    def check_non_voting_node(self, release, voter):
        """The second start is a restart of the container, which keeps the pod's data directory."""
        node = release.pod("Deployment", "non-voting")
        grace = the(release.objects, "Deployment")["spec"]["template"]["spec"]["terminationGracePeriodSeconds"]
        for _ in range(2):
            node.start(node.command)
            wait_until_ready(node)
            eventually("it has joined", lambda: len(members(voter)) == 4)
            node.process.terminate()
            self.assertEqual(node.process.wait(grace), 0, node.log())
            eventually("it has left", lambda: len(members(voter)) == 3)


if __name__ == "__main__":
    unittest.main()
