"""One real `starling` process for the tests: started, given models, asked, watched, and stopped."""

import atexit
import contextlib
import http.client
import json
import os
import signal
import socket
import subprocess
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BINARY = Path(os.environ.get("STARLING_BIN", ROOT / "target/debug/starling"))
MODELS = ROOT / "tests/models/digits"
# What `make` has fetched, unless something else is named.
FETCHED_RUNTIME = next(ROOT.glob(".cache/onnxruntime/*/libonnxruntime.so"), None)
# The limit of every wait that only catches a hang. A test passes a shorter one only to check a promise.
HANG_SECONDS = 120
# Local commands keep compiled models here, and not in the user's own cache.
_CACHE = tempfile.TemporaryDirectory(prefix="starling-cache-")
atexit.register(_CACHE.cleanup)
os.environ.setdefault("STARLING_CACHE", _CACHE.name)


class Node:
    """A node of its own cluster on ports that the system gave; further flags of `starling serve` may follow.

    With `data` it goes on with that data directory. It is ready, unless `starts_alone` is false: then it only listens.
    Its output goes to `log` if that is given.
    """

    def __init__(self, *flags, data=None, starts_alone=True, log=None, start_seconds=HANG_SECONDS):
        self._folder = tempfile.TemporaryDirectory(prefix="starling-interop-")
        folder = Path(self._folder.name)
        self._log = log or open(folder / "node.log", "wb")
        self.data = data or folder / "data"
        self._leaves_nothing = data is None and log is None
        self._ready_file = folder / "ready.json"
        unset = [name for name in ("rest", "grpc", "metrics", "peer") if f"--{name}-port" not in flags]
        ports = [flag for name in unset for flag in (f"--{name}-port", "0")]
        self._command = [BINARY, "serve", "--data-dir", self.data, "--ready-file", self._ready_file, *ports, *flags]
        self._starts_alone = starts_alone
        self._start_seconds = start_seconds
        self._environment = environment = dict(os.environ)
        if FETCHED_RUNTIME:
            environment.setdefault("ORT_DYLIB_PATH", str(FETCHED_RUNTIME))
        # Nobody else sends to it. A flag wins over this.
        environment.setdefault("STARLING_SHUTDOWN_DELAY", "0s")
        self.start_again()

    def start_again(self, *flags, has_quorum=True):
        """On the same data, and on other ports. The flags apply to this start only."""
        self._ready_file.unlink(missing_ok=True)
        self._process = subprocess.Popen([*self._command, *flags], stdout=self._log, stderr=self._log, env=self._environment)
        try:
            addresses = self._wait_for_addresses(self._ready_file, self._starts_alone and has_quorum)
        except BaseException:
            self.stop()
            raise
        self.rest = addresses["rest"]
        self.grpc = addresses["grpc"]
        # What the command line is told.
        self.server = self.grpc
        self.metrics = addresses["metrics"]
        self.peer = addresses["peer"]

    def _wait_for_addresses(self, ready_file, must_be_ready):
        deadline = time.monotonic() + self._start_seconds
        while time.monotonic() < deadline:
            if self._process.poll() is not None:
                raise AssertionError(f"starling ended with {self._process.returncode}:\n{self.log()}")
            if ready_file.exists():
                addresses = json.loads(ready_file.read_text())
                if addresses["ready"] or not must_be_ready:
                    return addresses
            time.sleep(0.02)
        raise AssertionError(f"starling was not ready in time:\n{self.log()}")

    def run(self, *arguments, limit_seconds=HANG_SECONDS):
        """Runs a command of the CLI against this node; returns what it prints."""
        command = [str(BINARY), "--server", self.server, *map(str, arguments)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=limit_seconds)
        if done.returncode != 0:
            raise AssertionError(f"{' '.join(command)} ended with {done.returncode}: {done.stderr}\n{self.log()}")
        return done.stdout

    def attempt(self, *arguments, token=None, text=None):
        """Runs a command that may fail, with this token and this standard input."""
        command = [str(BINARY), "--server", self.server, *map(str, arguments)]
        environment = {**os.environ, "STARLING_TOKEN": token} if token else None
        return subprocess.run(
            command, input=text, capture_output=True, text=True, timeout=HANG_SECONDS, env=environment
        )

    def apply(self, kind, name, spec):
        manifest = {"apiVersion": "starling/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
        done = self.attempt("apply", "-f", "-", text=json.dumps(manifest, default=str))
        if done.returncode != 0:
            raise AssertionError(f"{kind} {name} was not applied: {done.stderr}")
        return done

    def query(self, sql):
        return json.loads(self.run("query", sql, "-o", "json", "--allow-missing") or "[]")

    def details(self, model, label="v1"):
        """The facts about a version that a push does not print, one in each line."""
        versions = json.loads(self.run("get", "versions", model, "-o", "json"))
        return "\n".join(detail for one in versions if one["label"] == label for detail in one.get("details", ()))

    def post(self, path, body, headers=None):
        """Sends JSON; returns the status, the headers and the text of the response."""
        status, headers, text = self.ask("POST", path, json.dumps(body).encode(), headers)
        return status, headers, text.decode()

    def serve(self, model, label, file, *settings):
        """Pushes a version (a path, or the bytes of a model) and routes to it as soon as it is ready."""
        if isinstance(file, bytes):
            written = Path(self._folder.name) / f"{model}.onnx"
            written.write_bytes(file)
            file = written
        self.run("model", "push", model, file, "--label", label, *settings)
        self.wait_until_ready(model, label)
        self.run("route", "set", model, f"{label}=100")

    def wait_until_ready(self, model, label):
        deadline = time.monotonic() + HANG_SECONDS
        while True:
            versions = self.run("get", "versions", model, "-o", "json")
            version = next((v for v in listed(json.loads(versions)) if v["label"] == label), None)
            if version and version["phase"].lower() == "ready":
                return
            if time.monotonic() > deadline:
                raise AssertionError(f"{model} {label} is not ready: {versions}\n{self.log()}")
            time.sleep(0.05)

    def ask(self, method, path, body=None, headers=None, port="rest", timeout=HANG_SECONDS):
        """One HTTP/1.1 request on a connection of its own: status, headers, body."""
        connection = http.client.HTTPConnection(getattr(self, port), timeout=timeout)
        try:
            connection.request(method, path, body=body, headers=headers or {})
            answer = connection.getresponse()
            return answer.status, answer.headers, answer.read()
        finally:
            connection.close()

    def infer(self, model, request, headers=None):
        """A JSON prediction: status and the decoded answer."""
        status, _, body = self.ask("POST", f"/v2/models/{model}/infer", json.dumps(request).encode(), headers)
        return status, json.loads(body)

    def connect(self, port="rest", timeout=60):
        """A bare connection. Its timeout is below the 90 seconds after which a node closes a stalled one anyway."""
        host, number = getattr(self, port).rsplit(":", 1)
        return socket.create_connection((host, int(number)), timeout=timeout)

    def metric(self, name):
        """The value of one line of /metrics, named with its labels; None if it is not there."""
        _, _, text = self.ask("GET", "/metrics", port="metrics")
        for line in text.decode().splitlines():
            if line.startswith(name + " "):
                return float(line.rsplit(" ", 1)[1])
        return None

    def resident_bytes(self):
        """What the process has in memory."""
        status = Path(f"/proc/{self._process.pid}/status").read_text()
        line = next(line for line in status.splitlines() if line.startswith("VmRSS:"))
        return int(line.split()[1]) * 1024

    def peak_bytes(self):
        """The most that the process has had in memory since `forget_peak`."""
        status = Path(f"/proc/{self._process.pid}/status").read_text()
        line = next(line for line in status.splitlines() if line.startswith("VmHWM:"))
        return int(line.split()[1]) * 1024

    def forget_peak(self):
        # By proc(5), 5 resets the peak to what there is now.
        Path(f"/proc/{self._process.pid}/clear_refs").write_text("5")

    def newest_child(self):
        """The process that it started last."""
        said = subprocess.run(["pgrep", "--newest", "--parent", str(self._process.pid)], capture_output=True, text=True)
        return int(said.stdout)

    def process_id(self):
        return self._process.pid

    def node_id(self):
        return json.loads(self._ready_file.read_text())["node_id"]

    def signal(self, number):
        self._process.send_signal(number)

    def kill(self):
        """As a power cut would."""
        self._process.kill()
        self._process.wait()

    def is_running(self):
        return self._process.poll() is None

    def exit_code(self):
        return self._process.poll()

    def log(self):
        """The end of the log, for the message of a failure."""
        return self.whole_log()[-4000:]

    def whole_log(self):
        if not isinstance(self._log.name, str):
            return "its log is a pipe"
        self._log.flush()
        return Path(self._log.name).read_text(errors="replace")

    def begin_to_stop(self):
        """Asks it to end, and does not wait."""
        self._process.terminate()

    def stop(self):
        """Ends it and deletes its folder. An orderly end takes seconds, which only pay if its data or its log stay."""
        if self._leaves_nothing and self.is_running():
            kill_with_descendants(self._process.pid)
        self.end()
        self._log.close()
        self._folder.cleanup()

    def end(self):
        """Stops it; what it has written stays."""
        self.begin_to_stop()
        try:
            self._process.wait(timeout=30)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()


def kill_with_descendants(process_id):
    """A worker that outlived its node could write to a folder while the test deletes it."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(process_id, signal.SIGSTOP)
        for child in subprocess.run(["pgrep", "--parent", str(process_id)], capture_output=True).stdout.split():
            kill_with_descendants(int(child))
        os.kill(process_id, signal.SIGKILL)


def paths_under(folder):
    """All files and folders at any depth. `Path.rglob` would fail if a running node removed a folder meanwhile."""
    return [Path(parent, name) for parent, folders, files in os.walk(folder) for name in folders + files]


def contents_under(folder, pattern="*"):
    """The bytes of each file whose path ends with the pattern, by its path."""

    def read_all():
        # The rows of a file that has vanished may be in a new file, so the folder is listed again.
        with contextlib.suppress(FileNotFoundError):
            return [{path: path.read_bytes() for path in paths_under(folder) if path.match(pattern) and not path.is_dir()}]

    return eventually(f"the files in {folder} are read", read_all)[0]


def listed(answer):
    """A list that may stand under a name."""
    if isinstance(answer, list):
        return answer
    return next(value for value in answer.values() if isinstance(value, list))


def eventually(what, condition, limit_seconds=HANG_SECONDS):
    """Waits until a condition holds, and gives what it gave then."""
    began = asked = time.monotonic()
    while not (held := condition()):
        now = time.monotonic()
        if now > began + limit_seconds:
            raise AssertionError(f"not within {limit_seconds} s: {what}")
        # A condition that starts a process would otherwise take a whole core from the work that it waits for.
        time.sleep(max(0.02, min(3 * (now - asked), (now - began) / 5, 0.5)))
        asked = time.monotonic()
    return held
