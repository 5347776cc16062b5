"""Three nodes that share a wall clock, which the test moves."""

import itertools
import json
import os
import shutil
import struct
import subprocess
import tempfile
from pathlib import Path
from unittest import mock

from node import ROOT, Node, eventually

NODES = 3
# Snapshots are frequent, and every new node needs one.
FLAGS = ("--snapshot-every-entries", "20", "--log-entries-kept", "1", "--traffic-report-interval", "100ms")
FLAGS += ("--record-interval", "1s")


class Cluster:
    """Its processes and files end with `stack`. The logs of its nodes stay in `logs`."""

    def __init__(self, stack, logs):
        self._stack, self._logs, self._numbers = stack, logs, itertools.count(1)
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="starling-ageing-")))
        shutil.rmtree(logs, ignore_errors=True)
        logs.mkdir(parents=True)
        library, self._clock = self.folder / "clock_shift.so", self.folder / "clock"
        source = ROOT / "chaos/tests/native/clock_shift.c"
        subprocess.run(["cc", "-shared", "-fPIC", "-O2", "-o", library, source], check=True)
        self._clock.write_bytes(struct.pack("=q", 0))
        # Housekeeping then runs every two seconds, and a checkpoint follows a few hundred events.
        variables = {"LD_PRELOAD": str(library), "CLOCK_SHIFT_FILE": str(self._clock), "STARLING_TEST_SPEEDUP": "360"}
        stack.enter_context(mock.patch.dict(os.environ, variables))
        self.nodes = []
        for _ in range(NODES):
            self.join()
        self.wait_for_voters()

    def set_day(self, day):
        # The nodes have mapped the file, so it must never be empty.
        with open(self._clock, "r+b") as clock:
            clock.write(struct.pack("=q", day * 86_400))

    def start(self, *flags, data=None):
        data = data or self.folder / f"node-{next(self._numbers)}"
        log = self._stack.enter_context(open(self._logs / f"{data.name}.log", "ab"))  # noqa: SIM115
        node = Node(*FLAGS, *flags, data=data, log=log)
        # An orderly end would take seconds.
        self._stack.callback(node.stop)
        self._stack.callback(node.kill)
        return node

    def join(self, data=None):
        seeds = ["--join", ",".join(node.peer for node in self.nodes)] * bool(self.nodes)
        self.nodes.append(self.start(*seeds, data=data))
        return self.nodes[-1]

    def restart(self, node):
        self.nodes.remove(node)
        node.stop()
        self.join(node.data)

    def remove(self, node):
        """As the manual says: stop the node, and then remove it."""
        node_id = node.node_id()
        self.nodes.remove(node)
        node.stop()
        self.run("node", "remove", node_id, "--yes")
        shutil.rmtree(node.data)
        self.wait_for_voters()

    def wait_for_voters(self):
        eventually("three nodes vote", lambda: self.run("get", "nodes", "-o", "json").count('"voter"') >= NODES)

    def run(self, *arguments):
        return self.nodes[0].run(*arguments)

    def get(self, *arguments):
        return json.loads(self.run("get", *arguments, "-o", "json"))
