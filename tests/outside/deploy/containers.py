"""Runs the command lines of containers as processes on loopback. Only host names, ports and paths are replaced."""

import http.client
import os
import re
import socket
import ssl
import subprocess
import tempfile
from pathlib import Path

from ports import free_port

from node import BINARY, FETCHED_RUNTIME, HANG_SECONDS

PORTS = {"REST": 8000, "GRPC": 8001, "METRICS": 8002, "PEER": 8003}
LOOPBACK = "127.0.0.1"


def free_ports():
    """A port that the system gives for each port of a node."""
    return {port: free_port() for port in PORTS.values()}


def temporary_folder(test):
    return Path(test.enterContext(tempfile.TemporaryDirectory(prefix="starling-deploy-")))


def self_signed_certificate(folder, names):
    """Writes tls.crt and tls.key."""
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", folder / "tls.key"]
    extensions = ["-addext", f"subjectAltName={names}", "-addext", "basicConstraints=CA:FALSE"]
    command = ["openssl", "req", "-x509", *key, *extensions, "-subj", "/CN=test", "-out", folder / "tls.crt"]
    subprocess.run(command, check=True, capture_output=True)


class Container:
    """`hosts` has the real ports of each host name, and `mounts` the real folder of each path."""

    def __init__(self, test, name, hosts, mounts, environment):
        self.test, self.mounts = test, mounts
        self.ports = hosts.get(name) or free_ports()
        self.hosts = {**hosts, name: self.ports, "localhost": self.ports}
        self.folder = temporary_folder(test)
        (self.folder / "starling").symlink_to(BINARY.resolve())
        self.environment = {
            "PATH": f"{self.folder}:{os.environ['PATH']}",
            "HOME": str(self.folder),
            "TMPDIR": str(self.folder),
            "ORT_DYLIB_PATH": os.environ.get("ORT_DYLIB_PATH") or str(FETCHED_RUNTIME),
            "STARLING_SERVER": f"localhost:{self.ports[8001]}",
            **{f"STARLING_{kind}_PORT": str(self.ports[port]) for kind, port in PORTS.items()},
            **{variable: self.local(value) for variable, value in environment.items()},
        }

    def local(self, text):
        """An unknown host name or port is an error, so no process is pointed at another machine."""

        def address(found):
            return f"{LOOPBACK}:{self.hosts[found[1]][int(found[2])]}"

        text = re.sub(r"(?<=^--advertise=).*|0\.0\.0\.0", LOOPBACK, text)
        text = re.sub(r"([a-z][\w.-]*):(\d{3,4})\b", address, text)
        paths = "|".join(map(re.escape, self.mounts))
        return re.sub(rf"(?<![\w/])({paths})\b", lambda found: str(self.mounts[found[1]]), text)

    def start(self, command):
        with open(self.folder / "log", "ab") as log:
            words = [self.local(word) for word in command]
            self.process = subprocess.Popen(words, env=self.environment, stdout=log, stderr=log)
        self.test.addCleanup(self.process.wait)
        self.test.addCleanup(self.process.kill)

    def execute(self, *command):
        """As `kubectl exec` or `docker exec`. Returns the output."""
        done = self.attempt(*command)
        self.test.assertEqual(done.returncode, 0, f"{command}: {done.stderr}\n{self.log()}")
        return done.stdout

    def attempt(self, *command):
        words = [self.local(word) for word in command]
        options = {"env": self.environment, "stdin": subprocess.DEVNULL, "timeout": 2 * HANG_SECONDS}
        return subprocess.run(words, capture_output=True, text=True, check=False, **options)

    def get(self, port, path, name="localhost", ca=None, token=None):
        """An HTTPS request, as status and body. With `ca`, the certificate must be valid for `name`."""
        self.test.assertIsNone(self.process.poll(), self.log())
        context = ssl.create_default_context(cadata=ca)
        if ca is None:
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        try:
            plain = socket.create_connection((LOOPBACK, self.ports[port]), HANG_SECONDS)
        except ConnectionRefusedError:
            return None, ""
        connection = http.client.HTTPConnection(name, port)
        with context.wrap_socket(plain, server_hostname=name) as connection.sock:
            connection.request("GET", path, headers={"Authorization": f"Bearer {token}"} if token else {})
            response = connection.getresponse()
            return response.status, response.read().decode()

    def log(self):
        log = self.folder / "log"
        return log.read_text(errors="replace")[-4000:] if log.exists() else ""
