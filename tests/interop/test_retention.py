"""Data goes when its retention or `forget` says so and no sooner, and callers cannot make it grow without a limit."""

import os
import subprocess
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from everything_readable import files, places_with
from sum_model import sum_of

from node import Node, eventually

SIXTY_DAYS_AHEAD = """
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    int failed = syscall(SYS_clock_gettime, clock, now);
    if (!failed && clock == CLOCK_REALTIME) now->tv_sec += 60 * 86400;
    return failed;
}
"""


class Retention(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-retention-")))

    def start(self, *flags, variables=None, **options):
        with mock.patch.dict(os.environ, variables or {}):
            node = Node("--record-interval", "1s", *flags, **options)
        self.addCleanup(node.stop)
        return node

    def serve(self, node, name="sum", **spec):
        file = self.folder / "sum.onnx"
        file.write_bytes(sum_of("x"))
        versions = {"v1": {"artifact": file}, "v2": {"artifact": file, "threads": 2}}
        node.apply("Model", name, {"versions": versions, "route": {"v1": "100%"}, "capture": {}, **spec})

    def predict(self, node, name="sum", query=""):
        status, headers, text = node.post(f"/v1/models/{name}:predict?{query}", {"x": 1})
        self.assertEqual(status, 200, text)
        return headers["x-starling-decision"]

    def test_a_node_with_a_wrong_clock_deletes_nothing(self):
        library = self.folder / "ahead.so"
        compile_it = ["cc", "-shared", "-fPIC", "-o", library, "-x", "c", "-"]
        subprocess.run(compile_it, input=SIXTY_DAYS_AHEAD, text=True, check=True)
        first = self.start()
        self.start("--join", first.peer)
        third = self.start("--join", first.peer, data=self.folder / "third")
        self.serve(first, capture={"retention": "30d"})
        third.run("get", "captures")
        decision = self.predict(third)
        third.query("SELECT * FROM sum")
        third.end()
        ahead = self.start("--join", first.peer, data=third.data, variables={"LD_PRELOAD": str(library)})
        self.predict(ahead)
        warned = lambda: "does not confirm this node's clock" in ahead.run("logs", "--level", "warn")
        eventually("it has tried to delete", warned, 60)
        self.assertIn({"decision": decision}, ahead.query("SELECT decision FROM sum"))

    def test_shared_tables_have_the_retention_of_each_model(self):
        node = self.start()
        per_model = "SELECT model FROM shadows INTERSECT SELECT model FROM feedback"
        for name in ("brief", "lasting"):
            self.serve(node, name, shadows=[{"version": "v2"}])

        def both_are_logged():
            for name in ("brief", "lasting"):
                node.post("/v1/feedback", {"decision": self.predict(node, name), "value": 1})
            return len(node.query(per_model)) == 2

        eventually("both models have shadow predictions and feedback", both_are_logged, 60)
        node.apply("Capture", "brief", {"retention": "1s"})
        node.end()
        node = self.start(data=node.data, variables={"STARLING_TEST_SPEEDUP": "100"})
        tables = " UNION ".join(
            f"SELECT model FROM {table}" for table in ("predictions", "shadows", "feedback", "labels")
        )
        eventually("only one model is left", lambda: node.query(tables) == [{"model": "lasting"}], 60)
        self.assertEqual(node.query(per_model), [{"model": "lasting"}])

    def test_forget_erases_feedback_that_waits_for_a_node(self):
        first = self.start()
        second = self.start("--join", first.peer)
        self.serve(first)
        second.run("get", "captures")
        decisions = {person: self.predict(second) for person in ("ada", "bob")}
        second.kill()
        items = [{"decision": decision, "value": 1, "unit": f"unit-{person}"} for person, decision in decisions.items()]
        self.assertEqual(first.post("/v1/feedback", items)[2].count('"stored"'), 2)
        self.assertTrue(places_with("unit-ada", files(first.data)))
        done = first.attempt("forget", "sum", "--where", f"decision = '{decisions['ada']}'")
        self.assertEqual(done.returncode, 3, done.stderr)
        self.assertEqual(places_with("unit-ada", files(first.data)), {})
        self.assertTrue(places_with("unit-bob", files(first.data)))

    def test_feedback_items_and_parameter_columns_are_limited(self):
        node = self.start()
        self.serve(node)
        status, _, text = node.post("/v1/feedback", [{"decision": "x", "value": 1}] * 100_001)
        self.assertEqual((status, "at most 100000" in text), (400, True), text)
        for request in range(3):
            self.predict(node, query="&".join(f"p{request}x{number}=1" for number in range(500)))
        self.predict(node, query="p0x0=7")
        rows = node.query("SELECT parameters FROM sum ORDER BY time")
        self.assertEqual(len({name for row in rows for name in row["parameters"]}), 1024)
        self.assertEqual((len(rows), rows[-1]["parameters"]["p0x0"]), (4, 7))
        self.assertIn("are not logged", node.run("logs", "--level", "warn"))


if __name__ == "__main__":
    unittest.main()
