"""A node gets the whole event history by a snapshot from the last release, and the other way round.

`make test-upgrade` runs this, with the release in RELEASED_BIN.
"""

import os
import unittest
from pathlib import Path
from unittest import mock

from sum_model import sum_of

from node import BINARY, Node, eventually

RELEASED = Path(os.environ["RELEASED_BIN"])
OFTEN = ("--snapshot-every-entries", "5", "--log-entries-kept", "1")


class MixedReleases(unittest.TestCase):
    def start(self, binary, *flags):
        with mock.patch("node.BINARY", binary):
            node = Node(*OFTEN, *flags)
        self.addCleanup(node.stop)
        return node

    def join_by_snapshot(self, founder, binary):
        founder.serve("sum", "v1", sum_of("x"))
        founder.serve("sum", "v2", sum_of("x"))
        for share in range(1, 40):
            founder.run("route", "set", "sum", f"v1={share}", f"v2={100 - share}")
        events = founder.run("events")
        newcomer = self.start(binary, "--join", founder.peer)
        eventually("it has needed a snapshot", lambda: newcomer.metric("starling_raft_snapshots_installed"))
        self.assertEqual(newcomer.run("events")[: len(events)], events)

    def test_this_build_joins_the_release(self):
        self.join_by_snapshot(self.start(RELEASED), BINARY)

    def test_the_release_joins_this_build_before_the_feature_level_has_risen(self):
        released = self.start(RELEASED)
        level = next(line for line in released.run("cluster", "status").splitlines() if "feature level" in line)
        self.join_by_snapshot(self.start(BINARY, "--announce-feature-level", level.split()[-1]), RELEASED)


if __name__ == "__main__":
    unittest.main()
