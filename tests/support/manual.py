"""Runs the commands of a page of the manual as a reader would, and compares their output with the page.

A page's commands are the lines that begin with `$ ` in its `console` blocks. They run in order, in a copy of examples/,
and each must exit with 0. Only these things differ from what the reader does:

- No virtual environment is created or activated, and `pip install` is skipped. Instead, `python` and `python3` on the
  PATH have the packages of the tests, and the client.
- The node listens on ports that the system gives, and `localhost:8000` and `localhost:9092` are replaced.
- `python train.py` runs once per test process; later pages get copies of its files.

Each line of output that the page shows must appear in the real output, in the same order. `...` stands for any text.
Numbers, times and digests may differ, except in a traffic split such as `v2=100`.

A command that pushes a version must print no warning.

With UPDATE_DOCS=1, output that does not match is replaced in the page instead of failing the test.
"""

import functools
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import unittest
from dataclasses import dataclass
from pathlib import Path

from node import BINARY, HANG_SECONDS, ROOT, eventually

COMMAND_LIMIT_SECONDS = 300
POLL_SECONDS = 0.25
UPDATE = bool(os.environ.get("UPDATE_DOCS"))
# These commands only read state that takes a moment to settle, so they are repeated until the output matches.
REPEATABLE = ("starling status", "starling get ", "starling describe ")
PUSHES = re.compile(r"\bstarling (model push|release|apply)\b")
# The tutorial releases a version again that it has rolled back, and is told so.
WARNING = re.compile(r"^warning: (?!rollout .* was rolled back)", re.MULTILINE)
SETS_UP_PYTHON = re.compile(r"pip install .*|(python3 -m venv \.venv && )?\. \S*\.venv/bin/activate")
# What running an example leaves behind; see examples/.gitignore.
GENERATED = shutil.ignore_patterns("starling-data", "*.onnx", "*.parquet", "scores.csv", "__pycache__")

CONSOLE_BLOCK = re.compile(r"^```console\n(.*?)^```$", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
SHOWN_FILE = re.compile(r"^```(?:yaml|python)\n# (\S+)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
TIME_OR_DIGEST = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z|\b[0-9a-f]{8,}\b")
NUMBER = re.compile(r"(?<![\w=.])-?\d+(?:[.,:]\d+)*(?:e-?\d+)?(?: ?(?:[µum]?s|min|m|h)\b)?")


@dataclass
class Step:
    command: str
    shown: str
    # Where `shown` is in the text of the page.
    span: tuple[int, int]


def steps_of(text: str) -> list[Step]:
    return [
        Step(found[1], found[2], found.span(2))
        for block in CONSOLE_BLOCK.finditer(text)
        for found in COMMAND.finditer(text, *block.span(1))
    ]


def subsection_of(text: str, heading: str) -> range:
    """The positions from a `###` heading up to the next heading of that level or the one above."""
    found = re.search(rf"^### {re.escape(heading)}\n.*?(?=^###? |\Z)", text, re.MULTILINE | re.DOTALL)
    if found is None:
        raise AssertionError(f"the page has no subsection {heading!r}")
    return range(*found.span())


def stable_part(line: str) -> str:
    line = NUMBER.sub("#", TIME_OR_DIGEST.sub("#", line))
    # A duration may have one part or several, as in "1m 5s".
    return re.sub(r"#( #)+", "#", " ".join(line.split()))


def first_missing_line(shown: str, output: str) -> str | None:
    remaining = map(stable_part, output.splitlines())
    for line in filter(str.strip, shown.splitlines()):
        pattern = ".*".join(re.escape(stable_part(part)) for part in line.split("..."))
        if line.strip() != "..." and not any(re.fullmatch(pattern, candidate) for candidate in remaining):
            return line
    return None


@functools.cache
def trained() -> tuple[tempfile.TemporaryDirectory[str], str]:
    """The folder in which train.py has run, and what it printed."""
    folder = tempfile.TemporaryDirectory(prefix="starling-trained-")
    unittest.addModuleCleanup(folder.cleanup)
    command = [sys.executable, str(ROOT / "examples/churn/train.py")]
    return folder, subprocess.check_output(command, cwd=folder.name, text=True, timeout=COMMAND_LIMIT_SECONDS)


class PageTest(unittest.TestCase):
    def follow(self, page: str, start_in: str = ".", broker: str | None = None, skip: str | None = None) -> None:
        """Runs all commands of the page. What it has started keeps running until the test ends."""
        self.prepare(start_in, broker)
        self.continue_with(page, skip)

    def continue_with(self, page: str, skip: str | None = None) -> None:
        """Runs a page in the current folder, with the running node. `skip` is the heading of a subsection."""
        path = ROOT / page
        text = path.read_text()
        skipped = subsection_of(text, skip) if skip else range(0)
        steps = [step for step in steps_of(text) if step.span[0] not in skipped]
        self.assertTrue(steps, f"{page} has no commands")
        corrections = []
        for step in steps:
            output = self.take(step)
            if missing := first_missing_line(step.shown, output):
                self.assertTrue(UPDATE, f"{page} shows\n{missing}\nbut `{step.command}` printed\n{output}")
                corrections.append((step.span, output))
        for name, shown in SHOWN_FILE.findall(text):
            self.assertEqual(shown, (ROOT / self.folder.relative_to(self.root) / name).read_text(), name)
        for (start, end), output in reversed(corrections):
            text = text[:start] + output.rstrip("\n") + "\n" + text[end:]
            path.write_text(text)

    def prepare(self, start_in: str, broker: str | None) -> None:
        temporary = tempfile.TemporaryDirectory(prefix="starling-manual-")
        self.addCleanup(temporary.cleanup)
        self.root = Path(temporary.name)
        self.folder = self.root / start_in
        shutil.copytree(ROOT / "examples", self.root / "examples", ignore=GENERATED)
        self.addresses = {"localhost:9092": broker} if broker else {}
        for file in (self.root / "examples/kafka-stream").iterdir():
            file.write_text(self.with_real_addresses(file.read_text()))

        programs = self.root / "bin"
        programs.mkdir()
        (programs / "starling").symlink_to(BINARY.resolve())
        # A node hides PYTHONPATH from models, so the interpreter must find its packages itself, as a virtual one does.
        packages = os.pathsep.join(os.path.abspath(folder) for folder in [*sys.path, ROOT / "clients/python"])
        interpreter = shlex.join(["env", f"PYTHONPATH={packages}", sys.executable])
        for python in (programs / "python", programs / "python3"):
            python.write_text(f'#!/bin/sh\nexec {interpreter} "$@"\n')
            python.chmod(0o755)
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("STARLING_")}
        self.environment["STARLING_TEST_DISK_FREE"] = "0.5"
        self.environment["PATH"] = f"{programs}{os.pathsep}{os.environ['PATH']}"
        self.environment["PYTHONPATH"] = packages

    def with_real_addresses(self, text: str) -> str:
        for default, real in self.addresses.items():
            text = text.replace(default, real)
        return text

    def with_default_addresses(self, text: str) -> str:
        for default, real in self.addresses.items():
            text = text.replace(real, default)
        return text

    def take(self, step: Step) -> str:
        """Carries out one step, and returns its output."""
        command = self.with_real_addresses(step.command)
        if SETS_UP_PYTHON.fullmatch(command):
            return ""
        if command.startswith("cd "):
            self.folder = (self.folder / command.removeprefix("cd ")).resolve(strict=True)
            return ""
        if command == "python train.py":
            self.assertTrue((self.folder / "train.py").exists(), f"{self.folder} has no train.py")
            folder, output = trained()
            shutil.copytree(folder.name, self.folder, dirs_exist_ok=True)
            return output
        if command.startswith("starling serve"):
            self.serve(command)
            return ""
        if command.endswith(" &"):
            self.background = self.start(command.removesuffix(" &"), self.environment)
            return ""
        deadline = time.monotonic() + HANG_SECONDS
        while True:
            output = self.with_default_addresses(self.shell(command))
            settled = not command.startswith(REPEATABLE) or not first_missing_line(step.shown, output)
            if settled or time.monotonic() > deadline:
                return output
            time.sleep(POLL_SECONDS)

    def shell(self, command: str) -> str:
        done = subprocess.run(
            ["bash", "-o", "pipefail", "-c", command],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
            timeout=COMMAND_LIMIT_SECONDS,
        )
        self.assertEqual(done.returncode, 0, f"`{command}` printed\n{done.stdout}")
        if PUSHES.search(command):
            self.assertNotRegex(done.stdout, WARNING, f"`{command}` printed\n{done.stdout}")
        return done.stdout

    def start(self, command: str, environment: dict[str, str]) -> subprocess.Popen[bytes]:
        """Runs a command in the background until the test ends."""
        with open(self.root / "background.log", "ab") as log:
            process = subprocess.Popen(
                ["bash", "-c", f"exec {command}"], cwd=self.folder, env=environment, stdout=log, stderr=log
            )

        def stop() -> None:
            process.terminate()
            try:
                process.wait(HANG_SECONDS)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

        self.addCleanup(stop)
        return process

    def serve(self, command: str) -> None:
        ready_file = self.root / "ready.json"
        settings = {f"STARLING_{name}_PORT": "0" for name in ("REST", "GRPC", "METRICS", "PEER")}
        settings |= {"STARLING_READY_FILE": str(ready_file), "STARLING_SHUTDOWN_DELAY": "0s"}
        self.node = node = self.start(command, self.environment | settings)

        def is_ready() -> bool:
            self.assertIsNone(node.poll(), (self.root / "background.log").read_text())
            return ready_file.exists() and bool(json.loads(ready_file.read_text())["ready"])

        eventually("the node is ready", is_ready)
        ports = json.loads(ready_file.read_text())
        self.addresses["localhost:8000"] = ports["rest"]
        self.environment |= {"STARLING_SERVER": ports["grpc"], "STARLING_URL": f"http://{ports['rest']}"}
