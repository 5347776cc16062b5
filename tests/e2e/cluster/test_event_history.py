"""The event history is complete on every node and in every backup, or users are told what is missing."""

import json
import resource
import tarfile
import tempfile
import time
import unittest
from pathlib import Path

import pytest
from sum_model import sum_of

from node import Node, eventually

# Nearly every write then leaves a history file.
OFTEN = ("--snapshot-every-entries", "1", "--log-entries-kept", "1")
UNMERGED = ("--merge-history=false",)
# The page of a rollout shows so many.
SHOWN_EVENTS = 50


def events_of(node, *flags):
    return [json.loads(line) for line in node.run("events", "-o", "json", *flags).splitlines()]


class History(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-history-")))
        self.backup = self.folder / "backup.tar"

    def start(self, *flags):
        node = Node(*flags)
        self.addCleanup(node.stop)
        return node

    def aged(self, files):
        """A node with at least so many history files, and the ids of a prediction before and after them."""
        node = self.start(*OFTEN, *UNMERGED)
        node.serve("sum", "v1", sum_of("x"))
        node.serve("sum", "v2", sum_of("x"))
        decisions = [self.predict(node)]
        while len(self.files_of(node)) < files:
            for share in range(1, 6):
                node.run("route", "set", "sum", f"v1={share}", f"v2={100 - share}")
        return node, [*decisions, self.predict(node)]

    def files_of(self, node):
        return sorted((node.data / "history").glob("audit-*.seg"))

    def predict(self, node):
        return node.post("/v1/models/sum:predict", {"x": 1})[1]["x-starling-decision"]

    @pytest.mark.long
    def test_a_backup_has_more_files_than_the_node_can_open(self):
        node, _ = self.aged(files=90)
        limit = max(int(file.name) for file in Path(f"/proc/{node.process_id()}/fd").iterdir()) + 20
        resource.prlimit(node.process_id(), resource.RLIMIT_NOFILE, (limit, limit))
        events = events_of(node)
        self.assertIn("everything up to log index", node.run("cluster", "backup", self.backup))
        with tarfile.open(self.backup) as backup:
            self.assertGreater(len(backup.getnames()), 90)
        self.assertEqual(events_of(self.start("--restore", self.backup))[: len(events)], events)

    @pytest.mark.long
    def test_the_page_of_a_rollout_and_the_recent_history_of_alerts_read_no_old_file(self):
        node, _ = self.aged(files=0)
        node.run("route", "set", "sum", "v1=100")
        steps = [{"weight": "50%", "pause": "1h"}, {"weight": "100%"}]
        node.apply("Rollout", "r", {"model": "sum", "to": "v2", "strategy": {"canary": {"steps": steps}}})

        def add_events():
            for command in ("pause", "resume"):
                node.run("rollout", command, "r")

        files = len(self.files_of(node))
        while len(self.files_of(node)) < files + 3:
            add_events()
        old, began = self.files_of(node)[files + 1], time.monotonic()
        for _ in range(SHOWN_EVENTS // 2):
            add_events()
        node.apply("Alert", "busy", {"when": {"signal": "requestRate", "above": "1/h"}})
        eventually("the alert fires", lambda: self.predict(node) and "firing" in node.run("alert", "history"))
        old.unlink()
        self.assertEqual(node.ask("GET", "/ui/rollouts/r")[2].count(b'<li id="e-'), SHOWN_EVENTS)
        since = f"{int((time.monotonic() - began) * 1000)}ms"
        self.assertIn("firing", node.run("alert", "history", "--since", since))

    def test_missing_events_are_named_while_they_may_come_and_when_they_are_lost(self):
        old, (early, late) = self.aged(files=25)
        old.apply("Model", "sum", {"capture": {}})
        self.predict(old)
        events = events_of(old)
        # The transfer stops at a file that cannot be opened.
        hidden = self.files_of(old)[4]
        contents = hidden.read_bytes()
        hidden.unlink()
        new = self.start("--join", old.peer, "--admin-timeout", "3s")
        eventually("the status shows it", lambda: "historyIncomplete" in old.attempt("status", "-o", "json").stdout)
        for command in (["events"], ["explain", early], ["query", "select count(*) from events"]):
            done = new.attempt(*command, *(["--timeout", "4s"] if command[0] == "query" else []))
            self.assertNotEqual(done.returncode, 0, command)
            self.assertIn("has not received the audit events from log index", done.stderr, command)
        self.assertEqual(new.run("explain", late), old.run("explain", late))
        refused = new.attempt("node", "remove", old.node_id())
        self.assertIn("which no other voter has copied yet", refused.stderr)

        # No node has a sound copy now.
        hidden.write_bytes(contents[:40] + bytes([contents[40] ^ 1]) + contents[41:])
        eventually("nothing is awaited", lambda: "historyIncomplete" not in old.attempt("status", "-o", "json").stdout)
        found = events_of(new)
        [lost] = (event for event in found if event["kind"] == "HistoryLost")
        indexes = range(lost["event"]["first_index"], lost["event"]["last_index"] + 1)
        others = [event["log_index"] for event in events if event["log_index"] not in indexes]
        self.assertEqual([event["log_index"] for event in found if event is not lost][: len(others)], others)
        self.assertIn(lost["words"], new.run("events", "--newest", "1000"))
        for command in (["query", "select count(*) from events"], ["alert", "history"]):
            done = new.attempt(*command)
            self.assertEqual(done.returncode, 0, done.stderr)
            self.assertIn(lost["words"], done.stderr, command)
        self.assertIn("are lost", new.attempt("explain", early).stderr)

        incomplete = old.attempt("cluster", "backup", self.backup)
        self.assertEqual(incomplete.returncode, 1, incomplete.stderr)
        self.assertIn(hidden.name, incomplete.stderr)
        self.assertIn(lost["words"], self.start("--restore", self.backup).run("events", "--newest", "1000"))


if __name__ == "__main__":
    unittest.main()
