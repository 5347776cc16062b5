"""Data goes when its retention or `forget` says so and no sooner, and callers cannot make it grow without a limit."""

import datetime
import fcntl
import json
import os
import re
import subprocess
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest
from everything_readable import files, places_with
from sum_model import sum_of

from node import Node, eventually

CLOCK_AHEAD = """
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    int failed = syscall(SYS_clock_gettime, clock, now);
    if (!failed && clock == CLOCK_REALTIME) now->tv_sec += HOURS * 3600;
    return failed;
}
"""


class Retention(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-retention-")))

    def start(self, *flags, variables=None, interval="1s", **options):
        with mock.patch.dict(os.environ, variables or {}):
            node = Node("--record-interval", interval, *flags, **options)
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

    def clock_ahead(self, hours):
        """The environment variables of a node whose clock is fast."""
        library = self.folder / f"{hours}-ahead.so"
        compile_it = ["cc", "-shared", "-fPIC", f"-DHOURS={hours}", "-o", library, "-x", "c", "-"]
        subprocess.run(compile_it, input=CLOCK_AHEAD, text=True, check=True)
        return {"LD_PRELOAD": str(library)}

    @pytest.mark.long
    def test_a_node_with_a_wrong_clock_deletes_nothing(self):
        first = self.start()
        self.start("--join", first.peer)
        third = self.start("--join", first.peer, data=self.folder / "third")
        self.serve(first, capture={"retention": "30d"})
        third.run("get", "captures")
        decision = self.predict(third)
        third.query("SELECT * FROM sum")
        third.end()
        ahead = self.start("--join", first.peer, data=third.data, variables=self.clock_ahead(60 * 24))
        self.predict(ahead)
        warned = lambda: "does not confirm this node's clock" in ahead.run("logs", "--level", "warn")
        eventually("it has tried to delete", warned)
        self.assertIn({"decision": decision}, ahead.query("SELECT decision FROM sum"))

    @pytest.mark.long
    def test_shared_tables_have_the_retention_of_each_model(self):
        node = self.start()
        per_model = "SELECT model FROM shadows INTERSECT SELECT model FROM feedback"
        for name in ("brief", "lasting"):
            self.serve(node, name, shadows=[{"version": "v2"}])

        def both_are_logged():
            for name in ("brief", "lasting"):
                node.post("/v1/feedback", {"decision": self.predict(node, name), "value": 1})
            return len(node.query(per_model)) == 2

        eventually("both models have shadow predictions and feedback", both_are_logged)
        node.apply("Capture", "brief", {"retention": "1s"})
        node.end()
        node = self.start(data=node.data, variables={"STARLING_TEST_SPEEDUP": "100"})
        tables = " UNION ".join(
            f"SELECT model FROM {table}" for table in ("predictions", "shadows", "feedback", "labels")
        )
        eventually("only one model is left", lambda: node.query(tables) == [{"model": "lasting"}])
        self.assertEqual(node.query(per_model), [{"model": "lasting"}])

    def send_labels(self, node, decision, name, **fields):
        """Sends a reward and a label for a row, which are stored in different tables."""
        item = {"decision": decision, "label": name, **fields}
        status, _, text = node.post("/v1/feedback", [item, {**item, "row": 0}])
        self.assertEqual((status, "unknown" in text or "invalid" in text), (200, False), text)

    def assert_labels(self, node, *names):
        for table in ("feedback", "labels"):
            self.assertCountEqual([row["label"] for row in node.query(f"SELECT label FROM {table}")], names, table)

    def test_feedback_and_labels_live_as_long_as_their_prediction(self):
        node = self.start()
        for name in ("ads", "credit"):
            self.serve(node, name)
        self.send_labels(node, self.predict(node, "credit"), "kept-unlogged")
        self.send_labels(node, self.predict(node, "ads"), "gone-postdated", observed_at="2100-01-01T00:00:00Z")
        old = self.predict(node, "ads")
        node.run("delete", "capture", "credit")
        node.end()

        two_hours_later = self.clock_ahead(2)
        node = self.start(data=node.data, variables=two_hours_later)
        self.send_labels(node, old, "gone-late")
        self.send_labels(node, self.predict(node, "ads"), "kept-backdated", observed_at="2000-01-01T00:00:00Z")
        self.assert_labels(node, "kept-unlogged", "gone-postdated", "gone-late", "kept-backdated")
        node.apply("Capture", "ads", {"retention": "1h"})
        node.end()

        node = self.start(data=node.data, variables={**two_hours_later, "STARLING_TEST_SPEEDUP": "1000"})
        eventually("the old predictions have expired", lambda: len(node.query("SELECT decision FROM ads")) == 1)
        self.assert_labels(node, "kept-unlogged", "kept-backdated")
        eventually("no file has their labels", lambda: not places_with("gone-", files(node.data / "record")))

    def check_retention_outlives_logging(self, *flags):
        node = self.start(*flags)
        names = ("ended", "resumed")
        for name in names:
            self.serve(node, name, capture={"retention": "1h"})
            self.send_labels(node, self.predict(node, name, f"customer=of-{name}"), f"of-{name}")
        self.assert_labels(node, "of-ended", "of-resumed")
        for name in names:
            self.assertRegex(" ".join(node.attempt("delete", "capture", name).stderr.split()), r"expire at \S+Z")
        # The last retention counts, also if it is none.
        node.apply("Capture", "resumed", {})
        self.assertEqual(node.attempt("delete", "capture", "resumed").stderr, "")
        node.end()

        node = self.start(*flags, data=node.data, variables={**self.clock_ahead(2), "STARLING_TEST_SPEEDUP": "1000"})
        stored = lambda: files(node.data / "record", self.folder)
        eventually("no file has the expired row or its labels", lambda: not places_with("of-ended", stored()))
        node.apply("Capture", "resumed", {})
        self.assertEqual(node.query("SELECT parameters.customer AS who FROM resumed"), [{"who": "of-resumed"}])
        self.assert_labels(node, "of-resumed")

    def test_rows_and_labels_expire_after_the_logging_has_ended(self):
        self.check_retention_outlives_logging()

    @pytest.mark.long
    def test_rows_in_a_shared_place_expire_after_the_logging_has_ended(self):
        (self.folder / "bucket").mkdir()
        self.check_retention_outlives_logging("--record-place", self.folder / "bucket")

    @pytest.mark.long
    def test_labels_follow_a_prediction_that_another_node_has(self):
        often = {"STARLING_TEST_SPEEDUP": "1000"}
        first = self.start(variables=often)
        second = self.start("--join", first.peer, variables=often)
        for name, observed in (("lasting", "2000-01-01T00:00:00Z"), ("brief", "2100-01-01T00:00:00Z")):
            self.serve(first, name, capture={"retention": "30d"})
            second.run("get", "captures")
            self.send_labels(second, self.predict(first, name), f"of-{name}", observed_at=observed)
        eventually("the labels are stored", lambda: places_with("of-brief", files(second.data / "record/tables")))
        first.apply("Capture", "brief", {"retention": "1s"})
        stored = lambda: files(first.data / "record", second.data / "record")
        eventually("no file has the expired labels", lambda: not places_with("of-brief", stored()))
        self.assert_labels(first, "of-lasting")

    @pytest.mark.long
    def test_queries_go_on_during_a_slow_expiry_and_a_failing_one_is_reported(self):
        node = self.start(variables={"STARLING_TEST_SPEEDUP": "1000"})
        self.serve(node, capture={"retention": "30d"})
        count = lambda: node.query("SELECT count(*) AS n FROM sum")[0]["n"]
        self.predict(node)
        self.assertEqual(count(), 1)
        table = node.data / "record/tables/sum"
        lock = os.open(table, os.O_RDONLY)
        fcntl.flock(lock, fcntl.LOCK_EX)
        node.apply("Capture", "sum", {"retention": "1s"})
        waiting = rf"-> FLOCK .*:{table.stat().st_ino} "
        eventually("the expiry waits", lambda: re.search(waiting, Path("/proc/locks").read_text()))
        self.predict(node)
        self.assertEqual(count(), 2)

        whole = {file: file.read_bytes() for file in table.glob("*.parquet")}
        for file in whole:
            file.write_bytes(b"damaged")
        os.close(lock)
        eventually("the failure is shown", lambda: "retentionFailing" in node.attempt("status").stdout)
        for file, content in whole.items():
            file.write_bytes(content)
        eventually("it ends", lambda: "nothing is wrong" in node.attempt("status").stdout)
        self.assertEqual(count(), 0)

    def test_queries_of_one_table_do_not_interrupt_the_expiry_of_another_in_a_copy(self):
        first = self.start(variables={"STARLING_TEST_SPEEDUP": "720"})
        # A standing copy would keep all tables current.
        second = self.start("--join", first.peer, interval="1h")
        for name in ("watched", "unread"):
            self.serve(first, name, capture={"retention": "30d"})
            second.run("get", "captures")
            self.predict(second, name, f"customer=of-{name}")
        self.assertEqual(len(first.query("SELECT decision FROM predictions")), 2)
        table = first.data / "record/copies" / str(second.node_id()) / "unread"
        self.assertTrue(places_with("of-unread", files(table)))
        # The lock makes the expiry slower than any query.
        lock = os.open(table, os.O_RDONLY)
        fcntl.flock(lock, fcntl.LOCK_EX)
        first.apply("Capture", "unread", {"retention": "1s"})
        waiting = lambda: re.findall(rf"-> FLOCK .*:{table.stat().st_ino} ", Path("/proc/locks").read_text())

        def outlasts_a_query():
            before = waiting()
            return before and len(first.query("SELECT decision FROM watched")) == 1 and waiting() == before

        eventually("the expiry outlasts a query", outlasts_a_query)
        os.close(lock)
        eventually("the copy has no expired row", lambda: not places_with("of-unread", files(table)))

    @pytest.mark.long
    def test_expired_rows_leave_the_standing_copies_of_an_idle_and_of_a_dead_node(self):
        often = {"STARLING_TEST_SPEEDUP": "1000"}
        first = self.start(variables=often)
        idle, dead = (self.start("--join", first.peer, variables=often) for _ in range(2))
        self.serve(first, capture={"retention": "30d"})
        copies = lambda: files(first.data / "record/copies", idle.data / "record/copies", dead.data / "record/copies")
        for node, name in ((first, "first"), (idle, "idle"), (dead, "dead")):
            node.run("get", "captures")
            self.predict(node, query=f"customer=of-{name}")
            eventually("the row is copied", lambda name=name: places_with(f"of-{name}", copies()))
        dead.kill()
        first.apply("Capture", "sum", {"retention": "1s"})
        stored = lambda: files(first.data / "record", idle.data / "record")
        eventually("no file has an expired row", lambda: not places_with("of-(first|idle|dead)", stored()))

    @pytest.mark.long
    def test_nothing_is_left_of_a_removed_node_once_its_rows_have_expired(self):
        often = {"STARLING_TEST_SPEEDUP": "20000"}
        first = self.start(variables=often)
        second = self.start("--join", first.peer)
        self.serve(first, capture={"retention": "30d"})
        second.run("get", "captures")
        self.predict(second)
        copy = first.data / "record/copies" / str(second.node_id())
        first.run("node", "remove", second.node_id())
        self.assertEqual((len(first.query("SELECT decision FROM sum")), copy.exists()), (1, True))
        self.predict(first)
        first.apply("Capture", "sum", {"retention": "1s"})
        eventually("the copy is deleted", lambda: not copy.exists())
        self.assertEqual(first.query("SELECT decision FROM sum"), [])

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

    def test_forget_by_a_parameter_erases_all_rows_of_a_large_request(self):
        node = self.start()
        self.serve(node)
        # The copies of each account would take more than 1 MiB, so only the first row of a request stores it.
        ada, bob = "a" * 200, "b" * 200
        for account in (ada, bob):
            tensor = {"name": "x", "datatype": "FP32", "shape": [6_000], "data": [1] * 6_000}
            self.assertEqual(node.infer("sum", {"inputs": [tensor], "parameters": {"account": account}})[0], 200)
        counts = "SELECT count(*) AS n, count(parameters.account) AS named, max(parameters.account) AS who FROM sum"
        self.assertEqual(node.query(counts), [{"n": 12_000, "named": 2, "who": bob}])
        self.assertIn("6000 rows", node.run("forget", "sum", "--where", f"parameters.account = '{ada}'"))
        self.assertIn(" 0 rows", node.run("forget", "sum", "--where", "parameters.account IS NULL"))
        self.assertEqual(node.query(counts), [{"n": 6_000, "named": 1, "who": bob}])

    def test_forget_erases_merged_files_after_the_clock_was_set_back(self):
        node = self.start(variables=self.clock_ahead(2))
        self.serve(node)
        self.predict(node, query="customer=customer-ada")
        table = node.data / "record/tables/sum"
        for _ in range(10):
            self.predict(node, query="customer=customer-bob")
            node.query("SELECT 1 FROM sum")
        # A node merges small files soon after it starts.
        node.end()
        node.start_again()
        eventually("they are merged", lambda: places_with("OPTIMIZE", files(table / "_delta_log")))
        node.end()
        self.assertGreater(len(places_with("customer-ada", files(table))), 1)
        node = self.start(data=node.data)
        node.run("forget", "sum", "--where", "parameters.customer = 'customer-ada'")
        self.assertEqual(places_with("customer-ada", files(node.data)), {})
        self.assertEqual(node.query("SELECT DISTINCT parameters.customer AS who FROM sum"), [{"who": "customer-bob"}])

    def test_forget_searches_the_other_stores_for_a_field_that_the_log_lacks(self):
        node = self.start()
        node.serve("sum", "v1", sum_of("x"))
        self.predict(node, query="customer=customer-ada")
        node.apply("Capture", "sum", {})
        logged = self.predict(node)
        recent = lambda: node.run("get", "decisions", "-o", "json")
        self.assertIn("customer-ada", recent())
        node.run("forget", "sum", "--where", "parameters.customer = 'customer-ada'")
        self.assertNotIn("customer-ada", recent())
        for misspelt in ("parameters.custmer = 'customer-ada'", "parameters.custmer IS NULL"):
            done = node.attempt("forget", "sum", "--where", misspelt)
            self.assertEqual((done.returncode, "has 'parameters.custmer'" in done.stderr), (5, True), done.stderr)
        self.assertIn(logged, recent())
        self.assertEqual(node.query("SELECT decision FROM sum"), [{"decision": logged}])

    @pytest.mark.long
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


class AuditedVersions(unittest.TestCase):
    def setUp(self):
        self.node = self.start()
        self.file = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-audited-"))) / "sum.onnx"
        self.file.write_bytes(sum_of("x"))

    def start(self, *flags):
        node = Node("--record-interval", "1s", *flags)
        self.addCleanup(node.stop)
        return node

    def serve(self, label):
        self.node.serve("m", label, self.file)

    def audit_v1(self, predicting_node, **capture):
        """v1 makes the only prediction. Then v2, v3 and v4 take over in turn, so that nothing else needs it."""
        self.serve("v1")
        self.node.apply("Capture", "m", {"audit": "required", **capture})

        def is_logged():
            predicting_node.post("/v1/models/m:predict", {"x": 1})
            return "v1" in predicting_node.attempt("query", "SELECT version FROM m WHERE outcome = 'OK'").stdout

        eventually("a prediction is logged", is_logged)
        for label in ("v2", "v3", "v4"):
            self.serve(label)

    def keep_two_versions(self):
        # `route set` uses a version. If that is outdated a second later, it stays loaded for ten minutes by default.
        self.node.apply("Model", "m", {"keepVersions": 2, "placement": {"idle": "1s"}})

    def labels(self):
        return [version["label"] for version in json.loads(self.node.run("get", "versions", "m", "-o", "json"))]

    def refusal(self, *command):
        done = self.node.attempt(*command)
        self.assertEqual(done.returncode, 5, done.stdout + done.stderr)
        return " ".join(done.stderr.split())

    def wait_for_status(self, text):
        eventually(f"the status has '{text}'", lambda: text in self.node.run("get", "keepVersions", "m", "-o", "json"))

    def test_only_force_deletes_a_version_or_its_model(self):
        self.audit_v1(self.node, retention="400d")
        [row] = self.node.query("SELECT max(time) AS newest FROM m")
        expiry = datetime.datetime.fromisoformat(row["newest"]) + datetime.timedelta(days=400)
        for command in [("model", "delete", "m", "--version", "v1"), ("model", "delete", "m"), ("delete", "model/m")]:
            self.assertRegex(self.refusal(*command), f"until {expiry:%Y-%m-%dT%H:%M:%S}Z.*`--force`$")
        self.assertNotIn("--force", self.refusal("model", "delete", "m", "--version", "v4"))
        self.node.run("model", "delete", "m", "--version", "v2")

        self.node.apply("Capture", "m", {"audit": "required"})
        self.assertIn("no retention", self.refusal("model", "delete", "m", "--version", "v1"))
        self.node.run("model", "delete", "m", "--version", "v1", "--force")
        self.assertEqual(self.labels(), ["v3", "v4"])
        self.node.run("delete", "model/m")

    @pytest.mark.long
    def test_keep_versions_deletes_a_version_once_its_rows_have_expired(self):
        self.audit_v1(self.node, retention="400d")
        self.keep_two_versions()
        self.wait_for_status("v1 is audited until")
        # v2 stays until it is unloaded, which may be after the round that has kept v1.
        eventually("v2 is deleted", lambda: "v2" not in self.labels())
        self.assertEqual(self.labels(), ["v1", "v3", "v4"])
        self.node.apply("Capture", "m", {"audit": "required", "retention": "1s"})
        eventually("v1 is deleted", lambda: self.labels() == ["v3", "v4"])

    @pytest.mark.long
    def test_without_a_retention_keep_versions_deletes_and_says_so(self):
        self.audit_v1(self.node)
        self.keep_two_versions()
        eventually("v1 is deleted", lambda: self.labels() == ["v3", "v4"])
        self.wait_for_status("audited predictions are deleted too")

    @pytest.mark.long
    def test_versions_stay_while_a_node_with_rows_is_down(self):
        self.start("--join", self.node.peer)
        third = self.start("--join", self.node.peer)
        eventually("all nodes vote", lambda: self.node.run("get", "nodes").count(" voter ") == 2)
        self.audit_v1(third, retention="400d")
        node_id = third.node_id()
        third.kill()
        refusal = self.refusal("model", "delete", "m", "--version", "v2")
        self.assertRegex(refusal, f"may have audited predictions.*node {node_id}.*`--force`$")
        self.keep_two_versions()
        self.wait_for_status("v2 is perhaps audited")
        self.assertEqual(self.labels(), ["v1", "v2", "v3", "v4"])

        # Rows that are lost for good keep no version.
        self.node.run("node", "remove", node_id, "--yes")
        self.assertEqual(self.node.attempt("model", "delete", "m", "--version", "v3").stderr, "")

    @pytest.mark.long
    def test_a_push_at_the_limit_of_versions_counts_the_audited_ones(self):
        self.audit_v1(self.node, retention="400d")
        labels = [f"v{number}" for number in range(5, 1001)]
        specs = [{"versions": {label: {"artifact": self.file} for label in labels[part::40]}} for part in range(40)]
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda spec: self.node.apply("Model", "m", spec), specs))
        advice = "1 version has audited predictions, so shorten `capture.retention`.*--force"
        for command in [("model", "push"), ("release", "--threads", "2", "--again")]:
            refused = self.node.attempt(*command, "m", self.file)
            self.assertRegex(" ".join(refused.stderr.split()), f"limited to 1000; {advice}")
        findings = json.loads(self.node.attempt("status", "-o", "json").stdout)["findings"]
        [finding] = [finding for finding in findings if finding["signal"] == "limitNear"]
        self.assertRegex(finding["why"], "audited predictions, shorten `capture.retention`.*--force")

        self.node.run("model", "delete", "m", "--version", "v1", "--force")
        self.node.run("model", "push", "m", self.file, "--no-wait")


if __name__ == "__main__":
    unittest.main()
