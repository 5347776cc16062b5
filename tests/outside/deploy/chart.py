"""Renders the Helm chart, and stands in for the part of Kubernetes that it uses: Secrets and pods."""

import base64
import json
import os
import re
import ssl
import subprocess
import tempfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import yaml
from containers import LOOPBACK, Container, free_ports, self_signed_certificate, temporary_folder

from node import ROOT

CHART = ROOT / "deploy/helm/starling"
NAMESPACE = "ml"
SERVICE_ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
ACCOUNT_TOKEN = "token-of-the-service-account"
SECRETS = f"/api/v1/namespaces/{NAMESPACE}/secrets/"
KINDS = {"v1": ["Secret", "Service"], "apps/v1": ["Deployment", "StatefulSet"], "policy/v1": ["PodDisruptionBudget"]}
# What Helm asks for before it looks up an object.
DISCOVERY = {
    "/version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"},
    "/api": {"versions": ["v1"]},
    "/apis": {
        "groups": [
            {"name": group, "versions": [{"groupVersion": f"{group}/v1", "version": "v1"}]}
            for group in ("apps", "policy")
        ]
    },
    **{
        f"/{'api' if version == 'v1' else 'apis'}/{version}": {
            "groupVersion": version,
            "resources": [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True} for kind in kinds],
        }
        for version, kinds in KINDS.items()
    },
}


def helm(*arguments, values=None, kubeconfig=os.devnull):
    """The user's own clusters are out of reach: Helm gets an empty home directory and only this kubeconfig."""
    command = [os.environ.get("HELM", "helm"), *arguments, CHART, "--namespace", NAMESPACE, "--values", "-"]
    with tempfile.TemporaryDirectory(prefix="starling-helm-") as home:
        environment = {"PATH": os.environ["PATH"], "HOME": home, "KUBECONFIG": str(kubeconfig)}
        return subprocess.run(
            command, input=json.dumps(values or {}), env=environment, capture_output=True, text=True, check=False
        )


def render(values=None, *flags, release="starling", **options):
    done = helm("template", release, *flags, values=values, **options)
    if done.returncode:
        raise AssertionError(done.stderr)
    return [document for document in yaml.safe_load_all(done.stdout) if document]


def of_kind(objects, kind):
    return [one for one in objects if one["kind"] == kind]


def the(objects, kind):
    [found] = of_kind(objects, kind)
    return found


class SecretsHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        path = self.path.partition("?")[0]
        self.reply(DISCOVERY.get(path) or self.server.secrets.get(path.removeprefix(SECRETS)))

    def do_PATCH(self):
        patch = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        secret = self.server.secrets.get(self.path.removeprefix(SECRETS))
        expected = (f"Bearer {ACCOUNT_TOKEN}", "application/merge-patch+json")
        if not secret or (self.headers["Authorization"], self.headers["Content-Type"]) != expected:
            return self.reply(None)
        secret.setdefault("data", {}).update(patch["data"])
        self.reply(secret)

    def reply(self, found):
        missing = {"apiVersion": "v1", "kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404}
        body = json.dumps(found or missing).encode()
        self.send_response(200 if found else 404)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class Release:
    """The chart's objects, with an API server on loopback that holds their Secrets."""

    def __init__(self, test, values):
        self.test, self.objects = test, render(values)
        self.secrets = {secret["metadata"]["name"]: secret for secret in of_kind(self.objects, "Secret")}
        self.account = temporary_folder(test)
        self.api_port = self.serve_secrets()
        voters = the(self.objects, "StatefulSet")
        names = [f"{voters['metadata']['name']}-{number}" for number in range(voters["spec"]["replicas"])]
        self.voter_hosts = [f"{name}.{voters['spec']['serviceName']}.{NAMESPACE}.svc" for name in names]
        self.hosts = {host: free_ports() for host in self.voter_hosts}
        [service] = [one for one in of_kind(self.objects, "Service") if "clusterIP" not in one["spec"]]
        self.service_host = f"{service['metadata']['name']}.{NAMESPACE}.svc"
        first = self.hosts[self.voter_hosts[0]]
        self.hosts[self.service_host] = {port["port"]: first[port["port"]] for port in service["spec"]["ports"]}
        self.hosts["kubernetes.default.svc"] = {443: self.api_port}

    def serve_secrets(self):
        self_signed_certificate(self.account, f"IP:{LOOPBACK}")
        (self.account / "ca.crt").symlink_to("tls.crt")
        (self.account / "token").write_text(ACCOUNT_TOKEN)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.account / "tls.crt", self.account / "tls.key")
        server = ThreadingHTTPServer((LOOPBACK, 0), SecretsHandler)
        server.socket, server.secrets = context.wrap_socket(server.socket, server_side=True), self.secrets
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.test.addCleanup(server.server_close)
        self.test.addCleanup(server.shutdown)
        return server.server_port

    def render_upgrade(self):
        """Renders the chart again, with access to the stored Secrets."""
        cluster = {"server": f"https://{LOOPBACK}:{self.api_port}", "certificate-authority": "ca.crt"}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": ACCOUNT_TOKEN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        kubeconfig = self.account / "kubeconfig"
        kubeconfig.write_text(json.dumps(config))
        return render({}, "--is-upgrade", "--dry-run=server", "--disable-openapi-validation", kubeconfig=kubeconfig)

    def create_secret(self, name, files):
        self.secrets[name] = {"data": {key: base64.b64encode(text.encode()).decode() for key, text in files.items()}}

    def secret_value(self, reference):
        return base64.b64decode(self.secrets[reference["name"]].get("data", {}).get(reference["key"], "")).decode()

    def volume(self, volume):
        folder = temporary_folder(self.test)
        if secret := volume.get("secret"):
            name = secret["secretName"]
            for item in secret.get("items") or [{"key": key, "path": key} for key in self.secrets[name]["data"]]:
                (folder / item["path"]).write_text(self.secret_value({"name": name, "key": item["key"]}))
        return folder

    def pod(self, kind, host):
        """The container of a workload's pod, with its volumes, its variables and its `command`."""
        workload = the(self.objects, kind)["spec"]
        pod = workload["template"]["spec"]
        [spec] = pod["containers"]
        claims = [claim["metadata"] for claim in workload.get("volumeClaimTemplates", [])]
        volumes = {volume["name"]: self.volume(volume) for volume in pod["volumes"] + claims}
        mounts = {mount["mountPath"]: volumes[mount["name"]] for mount in spec["volumeMounts"]}
        if pod.get("automountServiceAccountToken", True):
            mounts[SERVICE_ACCOUNT] = self.account
        fields = {"metadata.name": host.partition(".")[0], "status.podIP": LOOPBACK}
        variables = {}
        for variable in spec["env"]:
            match variable:
                case {"valueFrom": {"fieldRef": {"fieldPath": field}}}:
                    variables[variable["name"]] = fields[field]
                case {"valueFrom": {"secretKeyRef": reference}}:
                    variables[variable["name"]] = self.secret_value(reference)
                case {"value": value}:
                    variables[variable["name"]] = re.sub(r"^https://[\w.-]+(?=/)", r"\g<0>:443", value)
        container = Container(self.test, host, self.hosts, mounts, variables)
        words = spec.get("command", ["starling"]) + spec.get("args", [])
        container.command = [re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], word) for word in words]
        container.spec = spec
        return container

    def start(self, kind, host):
        container = self.pod(kind, host)
        container.start(container.command)
        return container

    def run_job(self):
        job = self.pod("Job", "job")
        job.execute(*job.command)


def passes(container, probe):
    """Like the kubelet, this does not verify the certificate."""
    request = container.spec[probe]["httpGet"]
    [port] = [port["containerPort"] for port in container.spec["ports"] if port["name"] == request["port"]]
    return container.get(port, request["path"])[0] == 200
