"""Stands in for the node, so that the runner can be tested without a Rust build. `libs/engine/src/python/` is the model."""

import json
import mmap
import os
import pickle
import shutil
import socket
import struct
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import numpy as np

sys.path.append(str(Path(__file__).resolve().parents[4] / "tests/support"))
import warm_python
from runner_package import RUNNER
from starling_runner.serving import wire

LEVEL = 20
MEMORY_BYTES = 16 << 20
WAIT_SECONDS = 120
TYPES = {"BOOL": "?", "INT32": "i4", "INT64": "i8", "FP32": "f4", "FP64": "f8"}


class Refused(Exception):
    """The text is what the user reads. `description` is what the cluster may store."""

    def __init__(self, reply):
        self.description, _, whole = reply.decode().partition("\0")
        super().__init__(whole)


class Process:
    """A model's process. `order` and `version` override the fields that the node sends."""

    def __init__(self, folder, python, variables, order, version):
        shutil.copytree(RUNNER, folder / RUNNER.name)
        (folder / "tmp").mkdir()
        (folder / "version.json").write_text(json.dumps({"lowest_level": LEVEL, **version}))
        order = {"compile": False, "native_calls": False, "file": None, "steps": [], "of_installers": [], **order}
        order = dict.fromkeys(["tracing", "environments", "byte_code", "max_memory_bytes"]) | order
        self.compiles = order["compile"]
        self.socket, theirs = socket.socketpair()
        self.socket.settimeout(WAIT_SECONDS)
        # The Python of conda-forge has no `os.memfd_create`.
        memory, (lifeline, self.lifeline) = os.open(folder / "tensors", os.O_RDWR | os.O_CREAT), os.pipe()
        os.ftruncate(memory, MEMORY_BYTES)
        self.memory = mmap.mmap(memory, 0)
        socket.send_fds(self.socket, [b"\0"], [memory, lifeline])
        command = [python, "-m", RUNNER.name, json.dumps(order)]
        variables = {**os.environ, "TMPDIR": str(folder / "tmp"), **variables}
        with theirs, open(folder / "log", "w") as log:
            options = {"stdin": theirs, "stdout": log, "stderr": log, "start_new_session": True}
            self.process = subprocess.Popen(command, cwd=folder, env=variables, **options)
        os.close(memory)
        os.close(lifeline)
        self.frames, self.log = self.socket.makefile("rb"), folder / "log"

    def load(self):
        if self.compiles:
            self.read()
            self.socket.sendall(wire.HEAD.pack(0, wire.RUN))
        self.description = json.loads(self.read())
        self.faults, self.details = ("\n".join(self.description[kind]) for kind in ("faults", "details"))
        self.read()
        return self

    def read(self):
        self.blame = None
        while head := self.frames.read(wire.HEAD.size):
            size, kind = wire.HEAD.unpack(head)
            contents = self.frames.read(size)
            if kind == wire.ANSWER:
                return contents
            if kind == wire.BLAME:
                self.blame = contents.decode()
            elif kind not in (wire.TRACEBACK, wire.EXTRA_NAMES):
                raise Refused(contents)
        raise AssertionError(f"the runner has ended: {self.log.read_text()}")

    def predict(self, columns):
        """`columns` has the values of each input by its name. Returns the outputs by theirs."""
        frame, offset = b"", 0
        for spec in self.description["inputs"]:
            values = columns[spec["name"]]
            if spec["datatype"] == "BYTES":
                raw = wire.join_texts(values, wire.MISSING_TEXT)
            else:
                raw = np.asarray(values, TYPES[spec["datatype"]]).tobytes()
            self.memory[offset : offset + len(raw)] = raw
            frame += wire.form_of_run([np.ndim(values)]).pack(offset, len(raw), np.ndim(values), *np.shape(values))
            offset += len(raw)
        self.socket.sendall(wire.HEAD.pack(len(frame), wire.RUN) + frame)
        answer, outputs = self.read(), {}
        for spec in self.description["outputs"]:
            form = wire.form_of_run([struct.unpack_from("<QQI", answer)[2]])
            (offset, size, _, *shape), answer = form.unpack_from(answer), answer[form.size :]
            raw = self.memory[offset : offset + size]
            is_text = spec["datatype"] == "BYTES"
            values = np.array(wire.split_texts(raw, True)) if is_text else np.frombuffer(raw, TYPES[spec["datatype"]])
            outputs[spec["name"]] = values.reshape(shape)
        return outputs

    def signature(self):
        """As a registered version has it."""
        stored = lambda spec: {"optional": False, **spec, "data_type": spec["datatype"]}
        return {side: list(map(stored, self.description[side])) for side in ("inputs", "outputs")}

    def end(self):
        os.close(self.lifeline)
        self.frames.close()
        self.socket.close()
        self.process.wait(WAIT_SECONDS)


def write_files(folder, files):
    """Texts and bytes are written as they are, tables as CSV, and other objects as pickles."""
    folder.mkdir(parents=True, exist_ok=True)
    for name, contents in files.items():
        if name.endswith(".csv") and hasattr(contents, "to_csv"):
            contents = contents.to_csv(index=False)
        contents = contents.encode() if isinstance(contents, str) else contents
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(contents if isinstance(contents, bytes) else pickle.dumps(contents))
    return folder


class RunnerTest(unittest.TestCase):
    # Modules that are imported once for all models of the class.
    libraries = ()

    @classmethod
    def setUpClass(cls):
        cls.folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="starling-runner-"))).resolve()
        warm = warm_python.interpreter(cls.folder, cls.libraries)
        cls.python = cls.enterClassContext(warm) if cls.libraries else sys.executable

    def new_folder(self, files=None):
        return write_files(Path(tempfile.mkdtemp(dir=self.folder, prefix="python-")), files or {})

    def load(self, files, file=None, steps=(), python=None, variables=None, version=None, **order):
        """The model is `file` among the files, or these steps, or else model.py. A step is FILE, FILE#KEY or a dict."""
        folder = self.new_folder()
        model = write_files(folder / "model", files)
        as_sent = lambda step: {"file": step.partition("#")[0], "key": step.partition("#")[2] or None}
        order.setdefault("kind", "joblib" if file or steps else "code")
        order["steps"] = [as_sent(step) if isinstance(step, str) else step for step in steps]
        order["file"] = file and str(model / file)
        process = Process(folder, python or self.python, variables or {}, order, version or {})
        self.addCleanup(process.end)
        return process.load()

    def refusal(self, files, **options):
        with self.assertRaises(Refused) as raised:
            self.load(files, **options)
        return str(raised.exception)
