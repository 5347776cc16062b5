"""Compose accepts deploy/compose.yaml, and its command lines start a cluster that requires tokens."""

import json
import os
import subprocess
import unittest

from containers import Container, free_ports, temporary_folder

from node import ROOT, eventually, listed


class ComposeTest(unittest.TestCase):
    def test_three_nodes_form_a_cluster_that_requires_tokens(self):
        # `config` only reads the file, and needs no Docker engine.
        command = [os.environ.get("COMPOSE", "docker-compose"), "--file", ROOT / "deploy/compose.yaml", "config"]
        project = json.loads(subprocess.check_output([*command, "--format", "json"]))
        services = project["services"]
        volumes = {name: temporary_folder(self) for name in project["volumes"]}
        hosts = {name: free_ports() for name in services}
        containers = {}
        for name, service in services.items():
            mounts = {volume["target"]: volumes[volume["source"]] for volume in service["volumes"]}
            containers[name] = Container(self, name, hosts, mounts, service.get("environment", {}))

        generator, generate = containers.pop("secret"), services["secret"]["entrypoint"]
        generator.execute(*generate)
        secret = (volumes["secret"] / "secret").read_text()
        generator.execute(*generate)
        self.assertEqual((volumes["secret"] / "secret").read_text(), secret, "a second `up` keeps the secret")

        for name, node in containers.items():
            node.start(["starling", *services[name]["command"]])

        def are_healthy():
            checks = (node.attempt(*services[name]["healthcheck"]["test"][1:]) for name, node in containers.items())
            return all(check.returncode == 0 for check in checks)

        eventually("all nodes are healthy", are_healthy)
        node = containers["node1"]
        token = node.execute("starling", "token", "create", "admin", "--role", "admin").strip()
        ca = node.execute("starling", "secret", "certificate")
        self.assertEqual(len(listed(json.loads(node.execute("starling", "get", "nodes", "-o", "json")))), 3)
        self.assertEqual(node.get(8000, "/v2/models", ca=ca)[0], 401)
        self.assertEqual(node.get(8000, "/v2/models", ca=ca, token=token)[0], 200)


if __name__ == "__main__":
    unittest.main()
