"""Python models on bad days of theirs and of their machine: killed processes and nodes, full disks, no network."""

import fcntl
import itertools
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
import unittest
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest

from node import Node, eventually, paths_under

# A negative number has it eat memory, or start a child and hold the interpreter's lock for good.
MODEL = """
import os, re, time
while os.path.exists({hold!r}):
    time.sleep(0.01)
sample = [1.0, 2.0]
def predict(numbers):
    if numbers[0] == -1:
        return bytearray(1 << 30)
    if numbers[0] == -2:
        if os.fork() == 0:
            time.sleep(3600)
        re.match("(a+)+$", "a" * 64 + "b")
    return [2 * number for number in numbers]
"""
# Notes each row that it predicts. Its rows affect each other if `factor` is their number.
COUNTS = """
sample = [1.0]
{declaration}
def predict(numbers):
    with open({rows!r}, "a") as rows:
        rows.write("." * len(numbers))
    return [{factor} * number for number in numbers]
"""
# Notes each start of a process, which fails while the file `outage` exists.
NEEDS_SERVICE = """
import os
with open({starts!r}, "a") as starts:
    print(os.getpid(), file=starts)
assert not os.path.exists({outage!r})
sample = [1.0]
def predict(numbers):
    return [2 * number for number in numbers]
"""
# Answers with its process id, and notes each row. Negative numbers break it, or are bad rows.
BREAKS = """
import os, socket, sqlite3
assert not os.path.exists({outage!r})
health_probes = {probes}
connection, peer = socket.socketpair()
database = sqlite3.connect(":memory:")
kept = []
sample = [0.5]
def predict(numbers):
    with open({rows!r}, "a") as rows:
        print(*numbers, file=rows)
    if numbers[0] == -1:
        peer.close()
    if numbers[0] == -2:
        database.close()
    if numbers[0] == -3:
        kept.append(bytes(300 << 20))
    if numbers[0] == -4:
        bytes(1 << 30)
    if numbers[0] < -4:
        raise (TypeError if numbers[0] % 2 else ValueError)("a bad row")
    if kept:
        bytes(300 << 20)
    connection.sendall(b"?")
    peer.recv(1)
    database.execute("SELECT 1")
    return [float(os.getpid()) for _ in numbers]
"""
WITH_PACKAGE = "import {package}\nsample = [1.0]\ndef predict(numbers): return [{package}.FACTOR * x for x in numbers]\n"


def setUpModule():
    global folder, packages, node
    temporary = tempfile.TemporaryDirectory(prefix="starling-bad-days-")
    unittest.addModuleCleanup(temporary.cleanup)
    folder = Path(temporary.name)
    subprocess.run([sys.executable, "-m", "venv", "--system-site-packages", "--without-pip", folder / "python"], check=True)
    [packages] = (folder / "python/lib").glob("python3*/site-packages")
    # As uv installs it, into an image where only root may write.
    (packages / "triple").mkdir()
    (packages / "triple/__init__.py").write_text("FACTOR = 3\n")
    mount("--bind", packages, packages)
    subprocess.run(["mount", "-o", "remount,bind,ro", packages], check=True)
    with mock.patch.dict(os.environ, PIP_NO_INDEX="1", TMPDIR=""):
        node = Node("--python", folder / "python/bin/python3", "--python-packages", "install")
    unittest.addModuleCleanup(node.stop)


def mount(*arguments):
    subprocess.run(["mount", *arguments], check=True)
    unittest.addModuleCleanup(subprocess.run, ["umount", "--lazy", arguments[-1]], check=True)


def written(name, code):
    model = folder / name
    model.mkdir()
    (model / "model.py").write_text(code)
    return model


def write_wheel(model, package):
    (model / "wheels").mkdir(exist_ok=True)
    with zipfile.ZipFile(model / f"wheels/{package}-1.0-py3-none-any.whl", "w") as wheel:
        wheel.writestr(f"{package}.py", "FACTOR = 2\n")
        wheel.writestr(f"{package}-1.0.dist-info/METADATA", f"Metadata-Version: 2.1\nName: {package}\nVersion: 1.0\n")
        wheel.writestr(f"{package}-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{package}-1.0.dist-info/RECORD", "")


def ask(model, number):
    return node.infer(model, {"inputs": [{"name": "input", "datatype": "FP64", "shape": [1], "data": [number]}]})


def living(group):
    """Processes of the group that have not ended."""
    said = subprocess.run(["ps", "-e", "-o", "pgid=,pid=,stat="], capture_output=True, text=True, check=True)
    processes = [line.split() for line in said.stdout.splitlines()]
    return [pid for pgid, pid, state in processes if int(pgid) == group and not state.startswith("Z")]


class BadDays(unittest.TestCase):
    def assert_twice(self, model, factor=2):
        status, answer = ask(model, 4)
        self.assertEqual((status, answer["outputs"][0]["data"]), (200, [4 * factor]), answer)

    def test_health_is_true_within_a_second(self):
        hold = folder / "hold"
        node.serve("steady", "v1", written("steady", MODEL.format(hold=str(hold))), "--max-memory", "512MiB")
        process = node.newest_child()
        # If the machine runs out of memory, the kernel ends the process before the node.
        self.assertEqual(Path(f"/proc/{process}/oom_score_adj").read_text(), "1000\n")
        status, answer = ask("steady", -1)
        self.assertEqual((status, "MemoryError (model.py, line 8)" in answer["error"]), (500, True), answer)
        self.assert_twice("steady")
        self.assertEqual(node.newest_child(), process)

        def status_of():
            return node.ask("GET", "/v2/models/steady/ready")[0]

        hold.touch()
        os.kill(process, signal.SIGKILL)
        eventually("it is not ready", lambda: status_of() == 503, limit_seconds=1)
        hold.unlink()
        # One crash must not cause the pause of 30 seconds that follows repeated crashes.
        eventually("another process answers", lambda: status_of() == 200, 30)
        self.assert_twice("steady")

    @pytest.mark.long
    def test_a_working_process_serves_while_another_cannot_start(self):
        starts, outage = folder / "pair.starts", folder / "pair.outage"
        code = NEEDS_SERVICE.format(starts=str(starts), outage=str(outage))
        node.serve("pair", "v1", written("pair", code), "--instances", "2")
        self.addCleanup(node.run, "model", "delete", "pair")

        def processes():
            return [pid for pid in map(int, starts.read_text().split()) if living(pid)]

        eventually("both have started", lambda: len(processes()) == 2)
        healthy, killed = processes()
        outage.touch()
        os.kill(killed, signal.SIGKILL)

        def is_paused():
            self.assert_twice("pair")
            return any("pair" in line and "delay" in line and "10s" in line for line in node.whole_log().splitlines())

        eventually("the restarts pause", is_paused)
        outage.unlink()
        eventually("there are two again", lambda: len(processes()) == 2)
        self.assertIn(healthy, processes())
        self.assert_twice("pair")

    def test_a_killed_node_leaves_no_process_and_no_files(self):
        node.serve("stuck", "v1", written("stuck", MODEL.format(hold="")))
        group = node.newest_child()
        asking = threading.Thread(target=lambda: self.assertRaises(OSError, ask, "stuck", -2))
        asking.start()
        eventually("it has a child", lambda: len(living(group)) == 2)
        node.kill()
        asking.join()
        eventually("both have ended", lambda: not living(group))
        node.start_again()
        eventually("the files are gone", lambda: len(list((node.data / "tmp").iterdir())) == 1)
        node.wait_until_ready("stuck", "v1")
        eventually("it answers again", lambda: ask("stuck", 4)[0] == 200)

    def test_packages_come_from_the_folder_where_there_is_no_network(self):
        model = written("double", WITH_PACKAGE.format(package="double"))
        (model / "requirements.txt").write_text("double==1.0\n")
        with self.assertRaisesRegex(AssertionError, "No matching distribution found for double==1.0"):
            node.run("model", "push", "double", model)
        write_wheel(model, "double")
        environments = node.data / "python"
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=16k", "none", environments], check=True)
        try:
            with self.assertRaisesRegex(AssertionError, "cannot be installed: .*No space left on device"):
                node.run("model", "push", "double", model)
        finally:
            subprocess.run(["umount", "--lazy", environments], check=True)
        node.serve("double", "v1", model)
        self.assert_twice("double")

    def test_packages_are_installed_while_another_process_wants_the_same(self):
        model = written("twice", WITH_PACKAGE.format(package="twice"))
        (model / "requirements.txt").write_text("twice==1.0\n")
        write_wheel(model, "twice")
        node.run("model", "push", "first", model)
        latest = max((node.data / "python").glob("*.lock"), key=os.path.getmtime)
        (latest.with_suffix("") / "whole").unlink()
        # As a process does that has started in the same moment, and for as long as it lives.
        with open(latest) as lock:
            fcntl.flock(lock, fcntl.LOCK_SH)
            node.serve("twice", "v1", model)
        self.assert_twice("twice")

    @pytest.mark.long
    def test_code_with_state_runs_only_for_requests(self):
        idle = Node("--python", sys.executable, "--health-probe-interval", "100ms")
        self.addCleanup(idle.stop)
        declarations = {"stateful": "", "stateless": "stateless = True", "probed": "health_probes = True"}
        for name, declaration in declarations.items():
            code = COUNTS.format(declaration=declaration, rows=str(folder / f"{name}.rows"), factor=2)
            idle.serve(name, "v1", written(name, code))

        def rows(name):
            return (folder / f"{name}.rows").stat().st_size

        def wait_for_probes():
            for name in ("stateless", "probed"):
                earlier = rows(name)
                eventually(f"{name} is probed", lambda: rows(name) >= earlier + 3)

        wait_for_probes()
        pushed = rows("stateful")
        self.assertLessEqual(pushed, 20)
        idle.end()
        idle.start_again()
        for name in declarations:
            idle.wait_until_ready(name, "v1")
        wait_for_probes()
        self.assertEqual(idle.post("/v1/models/stateful:predict", {"input": 4})[0], 200)
        self.assertLessEqual(rows("stateful"), pushed + 3 + 1)

    @pytest.mark.long
    def test_a_version_has_the_same_signature_with_and_without_probes(self):
        for name, factor in [("separate", "2"), ("mixing", "len(numbers)")]:
            configurations = []
            for label, declaration in [("v1", "health_probes = True"), ("v2", "")]:
                code = COUNTS.format(declaration=declaration, rows=os.devnull, factor=factor)
                node.serve(name, label, written(name + label, code))
                configuration = json.loads(node.ask("GET", f"/v2/models/{name}/versions/{label}/config")[2])
                configurations.append([configuration[key] for key in ("input", "output", "max_batch_size")])
            self.assertEqual(*configurations)

    def test_packages_without_byte_code_get_some_that_stays(self):
        node.serve("triple", "v1", written("triple", WITH_PACKAGE.format(package="triple")))
        self.assert_twice("triple", 3)
        kept = [file.name for file in paths_under(node.data / "python/byte-code") if file.match("triple/*")]
        self.assertEqual(len(kept), 1, kept)


@pytest.mark.long
class BrokenProcesses(unittest.TestCase):
    def serve(self, name, *flags, probes=False):
        """Returns the id of a process."""
        self.name, self.numbers = name, itertools.count(1)
        self.outage, self.rows = folder / f"{name}.outage", folder / f"{name}.rows"
        code = BREAKS.format(outage=str(self.outage), rows=str(self.rows), probes=probes)
        node.serve(name, "v1", written(name, code), *flags)
        self.addCleanup(node.run, "model", "delete", name)
        return eventually("it answers", self.process)

    def process(self):
        """Sends a row that no process has seen. Returns None if it fails."""
        status, answer = ask(self.name, next(self.numbers))
        return int(answer["outputs"][0]["data"][0]) if status == 200 else None

    def is_logged(self, text):
        return any(self.name in line and text in line for line in node.whole_log().splitlines())

    def test_a_closed_socket_heals_without_probes_once_the_outage_ends(self):
        first = self.serve("socket")
        self.outage.touch()
        self.assertEqual(ask("socket", -1)[0], 500)

        def has_tried():
            self.assertEqual(ask("socket", next(self.numbers))[0], 500)
            return self.is_logged("did not load")

        eventually("a new process fails to load", has_tried)
        self.assertTrue(living(first) and self.is_logged("it has lost a connection"))
        self.outage.unlink()
        self.assertNotEqual(eventually("it heals", self.process), first)
        eventually("the old process has ended", lambda: not living(first))

    def test_a_closed_database_heals_with_probes_in_one_of_two_instances(self):
        self.serve("sqlite", "--instances", "2", probes=True)
        self.assertEqual(ask("sqlite", -2)[0], 500)

        def is_replaced():
            with ThreadPoolExecutor(4) as callers:
                processes = list(callers.map(lambda _: self.process(), range(16)))
            return all(processes) and self.is_logged("was replaced")

        eventually("it is replaced", is_replaced)
        self.assertEqual(node.metric('starling_inference_instance_restarts_total{model="sqlite",version="1"}'), 1)

    def test_a_process_that_has_leaked_is_replaced(self):
        first = self.serve("leaky", "--max-memory", "512MiB")
        self.assertEqual(ask("leaky", -3)[0], 500)
        self.assertNotEqual(eventually("it heals", self.process), first)
        self.assertTrue(self.is_logged("it has leaked"))

    def test_bad_rows_restart_no_process_and_cause_no_other_call(self):
        first = self.serve("rows", "--max-memory", "512MiB")
        self.rows.write_text("")
        sent, started = [], time.monotonic()

        def has_sent_enough():
            for number in [-4, *(-4 - next(self.numbers) for _ in range(9))]:
                self.assertNotEqual(ask("rows", number)[0], 200)
                sent.append(number)
            return len(sent) >= 300 and time.monotonic() > started + 10

        eventually("bad rows have come for ten seconds", has_sent_enough)
        self.assertEqual(list(map(float, self.rows.read_text().split())), sent)
        self.assertEqual(self.process(), first)


if __name__ == "__main__":
    unittest.main()
