"""The settings that the guides print for three secured machines and for an Ingress work on real nodes.

No Ingress controller runs here, so nginx gets the TLS settings of the manifest.
"""

import json
import os
import re
import ssl
import subprocess
import sys
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path
from unittest import mock

import joblib
import pandas as pd
import pytest
import yaml
from ports import free_port
from proxy import start_nginx
from sklearn.linear_model import LogisticRegression
from sum_model import sum_of

from node import BINARY, HANG_SECONDS, ROOT, Node

CUSTOMERS = pd.DataFrame({"tenure": [1.0, 4, 30, 60], "monthly_charges": [90.0, 80, 40, 20], "support_calls": 3.0})


def code_blocks(guide: str, heading: str, language: str) -> list[str]:
    page = (ROOT / f"docs/guides/operate/{guide}.md").read_text()
    section = page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)


@pytest.mark.long
class SecuredGuidesTest(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-guides-")))
        self.secret = self.folder / "secret"
        subprocess.run([BINARY, "secret", "new", self.secret], check=True, capture_output=True)
        variables = {
            "XDG_CONFIG_HOME": str(self.folder),
            "STARLING_PYTHON_ENV": "PYTHONPATH",
            # The clients stand for those on other machines.
            "STARLING_TRUST_LOOPBACK": "false",
        }
        self.enterContext(mock.patch.dict(os.environ, variables))

    def test_three_secured_machines_serve_a_pickle_under_the_name_of_the_balancer(self):
        [config] = code_blocks("cluster", "Three secured machines", "toml")
        [script] = code_blocks("cluster", "Three secured machines", "sh")
        peer_ports = [free_port() for _ in range(3)]
        for number, port in enumerate(peer_ports, 1):
            config = config.replace(f"10.0.0.{number}:8003", f"127.0.0.1:{port}")
        config = config.replace("10.0.0.1", "127.0.0.1").replace("/etc/starling", str(self.folder))
        (self.folder / "starling.toml").write_text(config.replace("/opt/python/bin/python", sys.executable))
        os.environ.pop("STARLING_PYTHON", None)

        def start(peer_port: int) -> Node:
            # Its flags override `data_dir` and the other ports.
            node = Node("--config", self.folder / "starling.toml", "--peer-port", str(peer_port))
            self.addCleanup(node.stop)
            return node

        # No node is ready before all have started.
        with ThreadPoolExecutor() as pool:
            nodes = list(pool.map(start, peer_ports))

        model = LogisticRegression().fit(CUSTOMERS, [1, 1, 0, 0])
        joblib.dump(model, self.folder / "churn.joblib")
        # The balancer's name does not resolve, and only curl can be given its address.
        script = script.replace("ml.example.com:8001", nodes[0].grpc)
        script = script.replace("curl ", f"curl --noproxy '*' --connect-to ml.example.com:8000:{nodes[0].rest} ")
        script = f'starling() {{ "{BINARY}" "$@"; }}\n{script}'
        options = {"cwd": self.folder, "timeout": 3 * HANG_SECONDS}
        done = subprocess.run(["sh", "-e"], input=script, capture_output=True, text=True, check=False, **options)
        self.assertEqual(done.returncode, 0, done.stderr)

        customer = pd.DataFrame([{"tenure": 3, "monthly_charges": 95, "support_calls": 4}])
        prediction = json.loads(done.stdout.splitlines()[-1])
        self.assertAlmostEqual(prediction["probabilities"][1], model.predict_proba(customer)[0, 1], places=5)
        context = ssl.create_default_context(cafile=self.folder / "cluster.pem")
        for node in nodes:
            context.wrap_socket(node.connect(), server_hostname="ml.example.com").close()
            health = HTTPConnection(node.metrics, timeout=HANG_SECONDS)
            health.sock = context.wrap_socket(node.connect("metrics"), server_hostname="127.0.0.1")
            self.addCleanup(health.close)
            health.request("GET", "/readyz")
            self.assertEqual(health.getresponse().status, 200)

    def test_nginx_reaches_a_node_with_the_tls_settings_of_the_ingress(self):
        values, manifests = code_blocks("ingress", "An Ingress with Traefik", "yaml")
        annotations = yaml.safe_load(values)["service"]["annotations"]
        transport, ingress = yaml.safe_load_all(manifests)
        self.assertEqual(
            annotations["traefik.ingress.kubernetes.io/service.serverstransport"],
            "{namespace}-{name}@kubernetescrd".format(**transport["metadata"]),
        )
        scheme = annotations["traefik.ingress.kubernetes.io/service.serversscheme"]
        [rule] = ingress["spec"]["rules"]
        backend = rule["http"]["paths"][0]["backend"]["service"]

        os.environ["STARLING_SECRET_FILE"] = str(self.secret)
        # The chart puts this name of the Service into the certificates.
        node = Node("--tls-names", f"{backend['name']}.{ingress['metadata']['namespace']}.svc")
        self.addCleanup(node.stop)
        node.server = f"https://{node.grpc}"
        node.serve("churn", "v1", sum_of("tenure"))
        (self.folder / "cluster.pem").write_text(node.run("secret", "certificate"))
        token = node.run("token", "create", "shop", "--role", "predictor").strip()
        upstream = f"{scheme}://{getattr(node, backend['port']['name'])}"

        def predict(port: int, headers: dict[str, str]) -> int:
            connection = HTTPConnection("127.0.0.1", port, timeout=HANG_SECONDS)
            self.addCleanup(connection.close)
            connection.request("POST", "/v1/models/churn:predict", '{"tenure": 3}', {"Host": rule["host"], **headers})
            return connection.getresponse().status

        bearer = {"Authorization": f"Bearer {token}"}
        port = self.start_nginx(upstream, transport["spec"]["serverName"])
        self.assertEqual(predict(port, bearer), 200)
        self.assertEqual(predict(port, {}), 401)
        # The certificate is really checked: it is not valid for the public name.
        self.assertEqual(predict(self.start_nginx(upstream, rule["host"]), bearer), 502)

    def start_nginx(self, upstream: str, server_name: str) -> int:
        """Returns the port of a proxy that checks the certificate against `cluster.pem` and this name."""
        location = f"""
            location / {{
                proxy_pass {upstream};
                proxy_set_header Host $http_host;
                proxy_ssl_verify on;
                proxy_ssl_trusted_certificate {self.folder}/cluster.pem;
                proxy_ssl_server_name on;
                proxy_ssl_name {server_name};
            }}
        """
        return start_nginx(self, location)


if __name__ == "__main__":
    unittest.main()
