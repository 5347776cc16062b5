"""Machines are replaced and removed: logged rows, labels and model files stay, or their loss is named."""

import contextlib
import fcntl
import json
import os
import pty
import re
import shutil
import signal
import subprocess
import tempfile
import time
import unittest
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import onnx_file
import pyarrow.parquet
import pytest
from everything_readable import files, places_with
from sampling import not_in_sample
from small_disk import CAN_MOUNT, SmallDisk

from node import BINARY, Node, contents_under, eventually

MODEL = onnx_file.identity([("x", "score", "FP64", [-1])])
LOGGED = {"capture": {}, "passThrough": ["who"], "quality": {"labels": "feedback", "score": "score"}}


class Cluster(unittest.TestCase):
    def begin(self, count, *flags, interval="1h", founder_flags=()):
        self.flags, self.nodes, self.logged = ["--record-interval", interval, *flags], [], []
        self.join(*founder_flags)
        for _ in range(count - 1):
            self.join()
        deployer = self.nodes[-1 if founder_flags else 0]
        deployer.serve("m", "v1", MODEL)
        deployer.apply("Model", "m", LOGGED)
        return list(self.nodes)

    def join(self, *flags, data=None):
        node = Node(*self.flags, *flags, *(["--join", self.nodes[-1].peer] if self.nodes else []), data=data)
        self.addCleanup(node.stop)
        self.nodes.append(node)
        return node

    def log_on(self, node, rows=1):
        """Sends a request and its label to the node."""
        # The read returns when the node has all writes.
        node.run("get", "models")
        who = f"person-{len(self.logged)}"
        answer = lambda: node.post("/v1/models/m:predict", [{"x": row / rows, "who": who} for row in range(rows)])
        _, headers, _ = eventually("it answers", lambda: (said := answer())[0] == 200 and said)
        status, _, text = node.post(
            "/v1/feedback", {"decision": headers["x-starling-decision"], "row": 0, "label": "1"}
        )
        self.assertEqual(status, 200, text)
        self.logged.append(who)
        return who

    def ask(self, node, sql="SELECT DISTINCT kept.who AS who FROM m"):
        """Returns the sorted values of the first column, and the notes."""
        done = node.attempt("query", sql, "-o", "json", "--allow-missing")
        self.assertEqual(done.returncode, 0, done.stderr)
        return sorted(next(iter(row.values())) for row in json.loads(done.stdout or "[]")), done.stderr

    def people_in_copy(self, holder, node):
        """Reads the files, because a query would update the copy."""
        files = contents_under(holder.data / "record", f"copies/{node.node_id()}/m/*.parquet")
        tables = [pyarrow.parquet.read_table(pyarrow.BufferReader(data)) for data in files.values()]
        return {row["who"] for table in tables for row in table["kept"].to_pylist()}

    def holders(self, node, since_us):
        """The other members whose copy of all the node's tables is at least that recent. Runs no query."""

        def copied_at(holder):
            stamps = contents_under(holder.data / "record", f"copies/{node.node_id()}/_stamp")
            return max((int(text.split()[1]) for text in stamps.values()), default=0)

        return [holder for holder in self.nodes if holder is not node and copied_at(holder) >= since_us]

    def wait_for_copy(self, node, on=None):
        """Waits until that member, or any, has copied everything that the node has logged until now."""
        now_us = time.time_ns() // 1_000
        eventually("its log is copied", lambda: any(on in (None, holder) for holder in self.holders(node, now_us)))

    def remove(self, node, *flags, by=None):
        self.nodes = [other for other in self.nodes if other is not node]
        return (by or self.nodes[0]).attempt("node", "remove", node.node_id(), *flags)

    def assert_removed_without_loss(self, done):
        self.assertEqual((done.returncode, done.stderr), (0, ""))


class Replacements(Cluster):
    def replace_all(self, *flags):
        stopped, removed, own_client = self.begin(3, *flags)
        for old in (stopped, removed, own_client):
            self.join()
            for node in self.nodes:
                self.log_on(node, rows=2)
            if old is stopped:
                old.end()
            self.assert_removed_without_loss(self.remove(old, "--if-safe", by=old if old is own_client else None))
            eventually("it has ended", lambda old=old: not old.is_running())
        for node in self.nodes:
            self.assertEqual(self.ask(node), (sorted(self.logged), ""))
        self.assertEqual(self.ask(self.nodes[0], "SELECT count(*) FROM labels"), ([len(self.logged)], ""))

    def test_rows_and_labels_outlive_all_machines_and_are_erased_from_every_copy(self):
        self.replace_all()
        said = self.nodes[0].run("forget", "m", "--where", f"kept.who = '{self.logged.pop(0)}'")
        self.assertIn("2 rows", said)
        in_copies = set()
        for node in self.nodes:
            files = contents_under(node.data / "record", "record/*/*/m/*.parquet")
            tables = [pyarrow.parquet.read_table(pyarrow.BufferReader(data)) for data in files.values()]
            found = {
                row["who"] for table in tables if "kept" in table.schema.names for row in table["kept"].to_pylist()
            }
            self.assertNotIn("person-0", found)
            in_copies |= found
        self.assertIn("person-1", in_copies)
        self.assertEqual(self.ask(self.join()), (sorted(self.logged), ""))

    @not_in_sample
    def test_with_a_shared_place_the_journals_are_written_to_it(self):
        self.replace_all("--record-place", self.enterContext(tempfile.TemporaryDirectory()))

    @pytest.mark.long
    def test_the_last_node_gets_the_only_vote_and_the_files_of_idle_versions(self):
        (first,) = self.begin(1)
        first.serve("idle", "v1", unused := onnx_file.identity([("a", "b", "FP32", [-1])]))
        first.apply("Model", "idle", {"placement": {"replicas": 1, "idle": "1s"}})
        self.addCleanup((non_voting := Node("--non-voting", "--join", first.peer)).stop)
        self.assertIn("has the only vote", non_voting.attempt("node", "remove", first.node_id()).stderr)
        second = self.join()
        self.assert_removed_without_loss(self.remove(first, "--if-safe"))
        eventually("it has ended", lambda: not first.is_running())
        second.run("model", "pull", "idle", "--to", pulled := second.data / "pulled.onnx")
        self.assertEqual(pulled.read_bytes(), unused)

    @not_in_sample
    def test_a_long_handover_outlasts_the_call_and_a_node_that_is_not_removed_serves_again(self):
        first, old = self.begin(2, founder_flags=("--admin-timeout", "2s"))
        self.log_on(old)
        # Each transfer fetches a file of this name again, and waits for the pipe.
        pipe = old.data / "record/tables/_slow/_last_checkpoint"
        pipe.parent.mkdir(parents=True)
        os.mkfifo(pipe)
        with ThreadPoolExecutor() as pool:
            removal = pool.submit(first.attempt, "node", "remove", old.node_id(), "--if-safe")
            with pipe.open("wb"):
                # The command goes on for longer than a call may take.
                self.assertRaises(TimeoutError, removal.result, 3)
                self.log_on(old)
            eventually("it stops serving", lambda: old.ask("GET", "/readyz", port="metrics")[0] != 200)
            with pipe.open("wb"):
                (aside := old.data / "record/journal/0000000001-0000000099.aside").touch()
                pipe.unlink()
            refused = removal.result()
        self.assertIn("has predictions that fit into no table", refused.stderr)
        aside.unlink()
        eventually("it has started again", lambda: "it restarts" in old.whole_log())
        eventually("it is back", lambda: self.ask(first) == (self.logged, ""))
        self.assert_removed_without_loss(self.remove(old, "--if-safe"))


class StandingCopies(Cluster):
    def begin(self, count):
        super().begin(count, interval="1s")
        # Quality reports would copy tables too.
        self.nodes[0].run("delete", "quality", "m")
        return sorted(self.nodes, key=lambda node: int(node.node_id()))

    def wait_for_voters(self):
        roles = lambda: [node["role"] for node in json.loads(self.nodes[0].run("get", "nodes", "-o", "json"))]
        eventually("all nodes vote", lambda: "learner" not in roles())

    def lose(self, node):
        node.kill()
        eventually("it is removed", lambda: self.remove(node, "--yes").returncode == 0)

    def assert_logged_once(self):
        for node in self.nodes:
            self.assertEqual(self.ask(node, "SELECT kept.who AS who FROM m")[0], sorted(self.logged))
            self.assertEqual(self.ask(node, "SELECT count(*) FROM labels")[0], [len(self.logged)])

    def files_with(self, who):
        return places_with(who, files(*(node.data / "record" for node in self.nodes)))

    def test_a_node_that_is_lost_right_after_an_erasure_leaves_its_other_rows(self):
        custodian, lost = self.begin(2)
        erased = self.log_on(lost)
        self.log_on(lost)
        self.wait_for_copy(lost)
        custodian.run("forget", "m", "--where", f"kept.who = '{erased}'")
        self.logged.remove(erased)
        self.lose(lost)
        self.assertEqual(self.files_with(erased), {})
        self.assert_logged_once()

    @pytest.mark.long
    def test_rows_and_labels_outlive_the_loss_of_each_machine_in_turn(self):
        first, second, third = self.begin(3)
        for node, custodian in ((first, second), (second, third), (third, first)):
            self.log_on(node)
            self.wait_for_copy(node, on=custodian)

        gone = []
        # The oldest node goes each time. The first one hands over, and the others are killed.
        for _ in range(4):
            old = self.nodes[0]
            self.wait_for_voters()
            self.log_on(old)
            if old is first:
                self.assert_removed_without_loss(self.remove(old))
            else:
                self.wait_for_copy(old)
                self.lose(old)
            gone.append(old)
            self.join()
            eventually("two disks have all their rows", lambda: all(len(self.newest_holders(it)) > 1 for it in gone))
        self.assert_logged_once()

    @pytest.mark.long
    def test_a_copy_that_nothing_refreshes_is_deleted(self):
        reader, _, owner = sorted(self.begin(3), key=lambda node: int(node.node_id()), reverse=True)
        self.log_on(owner)
        self.assertEqual(self.ask(reader), (self.logged, ""))
        copy = reader.data / f"record/copies/{owner.node_id()}"
        os.utime(copy / "_stamp", (0, 0))
        eventually("the copy is deleted", lambda: not copy.exists())
        self.assertEqual(self.ask(reader), (self.logged, ""))

    def newest_holders(self, node):
        stamps = [contents_under(holder.data / "record", f"copies/{node.node_id()}/_stamp") for holder in self.nodes]
        return self.holders(node, max(int(text.split()[1]) for stamp in stamps for text in stamp.values()))

    @pytest.mark.long
    def test_a_custodian_that_has_missed_an_erasure_loses_the_rows_although_their_node_is_gone(self):
        third, owner, custodian = self.begin(3)
        self.wait_for_voters()
        erased = self.log_on(owner)
        kept = self.log_on(owner)
        self.wait_for_copy(owner, on=custodian)
        custodian.kill()
        done = third.attempt("forget", "m", "--where", f"kept.who = '{erased}'")
        self.assertEqual(done.returncode, 3, done.stderr)
        owner.kill()
        self.nodes.remove(owner)
        custodian.start_again()
        # These queries may copy the rows from the custodian before it has erased them.
        rows = lambda node: (
            node.attempt("query", "SELECT kept.who AS who FROM m", "-o", "json", "--allow-missing").stdout
        )
        for node in (third, custodian):
            eventually(
                "only the other row is left", lambda node=node: kept in (text := rows(node)) and erased not in text
            )
        eventually("no file has the erased row", lambda: not self.files_with(erased))


@pytest.mark.long
class Losses(Cluster):
    def answer_at_a_terminal(self, node, by, answer):
        ours, theirs = pty.openpty()
        self.addCleanup(os.close, ours)
        command = [BINARY, "--server", by.server, "node", "remove", str(node.node_id())]
        with subprocess.Popen(command, stdin=theirs, stderr=theirs, stdout=subprocess.DEVNULL) as process:
            os.close(theirs)
            shown = b""
            while b"[y/N]" not in shown:
                shown += os.read(ours, 4_096)
            os.write(ours, answer)
        return process.returncode, " ".join(shown.decode().split())

    def test_a_loss_is_named_before_the_removal_and_by_every_later_question(self):
        first, second, lost = self.begin(3)
        self.log_on(first, rows=300)
        self.log_on(lost)
        # The handover of an orderly stop no longer counts once the node logs again.
        lost.end()
        lost.start_again()
        self.log_on(lost)
        lost.kill()
        risk = f"node {lost.node_id()} has not handed over its inference log, so logged predictions and labels of m may be lost"

        for flags in ([], ["--if-safe"]):
            refused = self.remove(lost, *flags)
            self.assertEqual(refused.returncode, 5)
            advice = r"\(the newest complete copy is from \S+Z\)\. To keep the data, start the node again .* --yes"
            self.assertRegex(" ".join(refused.stderr.split()), f"{risk} {advice}")
        code, shown = self.answer_at_a_terminal(lost, first, b"n\n")
        self.assertEqual((code, risk in shown), (1, True), shown)
        form = {"content-type": "application/x-www-form-urlencoded", "sec-fetch-site": "same-origin"}
        status, _, page = first.ask("POST", f"/ui/nodes/{lost.node_id()}/remove", f"request={uuid.uuid4()}", form)
        self.assertEqual((status, risk in page.decode(), "Remove anyway" in page.decode()), (409, True, True), page)

        removed = self.remove(lost, "--yes")
        self.assertEqual((removed.returncode, risk in " ".join(removed.stderr.split())), (0, True), removed.stderr)
        note = rf"between \S+ and \S+ may be missing, because node {lost.node_id()} was removed"
        for node in (first, second):
            rows, notes = self.ask(node)
            self.assertEqual(rows, self.logged[:2])
            self.assertRegex(" ".join(notes.split()), note)
        quality = json.loads(second.run("quality", "m", "-o", "json"))
        self.assertRegex(" ".join(quality["notes"]), note)
        self.assertFalse(quality.get("is_incomplete"), "gates would wait for rows that never come")
        self.log_on(first, rows=300)
        reference = first.data / "reference.csv"
        reference.write_text("x\n" + "".join(f"{row / 300}\n" for row in range(300)))
        drift = second.attempt("drift", "m", "--reference", reference, "--no-save")
        self.assertRegex(" ".join((drift.stdout + drift.stderr).split()), note)
        first.serve("later", "v1", MODEL)
        first.apply("Model", "later", {"capture": {}})
        eventually(
            "it logs",
            lambda: (
                first.post("/v1/models/later:predict", {"x": 1})
                and first.attempt("query", "SELECT 1 FROM later").returncode == 0
            ),
        )
        self.assertEqual(self.ask(first, "SELECT count(*) FROM later")[1], "")

    def test_an_erasure_right_after_a_crash_keeps_the_other_rows_in_the_last_copy(self):
        first, _, lost = self.begin(3)
        erased = self.log_on(lost)
        kept = self.log_on(lost)
        self.assertEqual(self.ask(first), (self.logged, ""))
        lost.kill()
        done = first.attempt("forget", "m", "--where", f"kept.who = '{erased}'")
        self.assertEqual(done.returncode, 3, done.stderr)
        message = " ".join(done.stderr.split())
        self.assertEqual(message.count("cannot be read or written"), 1, message)
        self.assertIn("and then repeat the command", message)
        self.assertEqual(self.ask(first)[0], [kept], message)
        self.assertEqual(self.people_in_copy(first, lost), {kept})

        lost.start_again()
        eventually(
            "the erasure is complete",
            lambda: first.attempt("forget", "m", "--where", f"kept.who = '{erased}'").returncode == 0,
        )
        for node in self.nodes:
            self.assertNotIn(erased, self.people_in_copy(node, lost))
        eventually("only the other row is left", lambda: self.ask(first) == ([kept], ""))

    def test_a_node_with_corrupt_snapshots_names_the_remedy_and_does_not_count_as_diverged(self):
        first, broken = self.begin(2, "--snapshot-every-entries", "5", "--log-entries-kept", "2")
        for days in range(1, 20):
            first.apply("Model", "m", {"capture": {"retention": f"{days}d"}})
        broken.run("get", "models")
        remedy = f"starling node remove {broken.node_id()}"
        broken.kill()
        for snapshot in broken.data.glob("snapshots/*.snapshot"):
            snapshot.write_bytes(b"corrupt")
        with self.assertRaisesRegex(AssertionError, f"snapshots are corrupt or missing.*{remedy}"):
            broken.start_again()
        done = first.attempt("cluster", "verify")
        self.assertEqual(done.returncode, 1, done.stderr)
        self.assertIn("not all nodes could be checked", done.stderr)

    def test_a_node_that_the_cluster_removes_is_a_loss_unless_it_has_handed_over(self):
        # A new node counts as silent until it is first heard, which may take a second.
        first, stopped = self.begin(2, "--forget-after", "5s")
        is_alone = lambda: len(json.loads(first.run("get", "nodes", "-o", "json"))) == 1
        self.log_on(stopped)
        stopped.end()
        eventually("it is removed", is_alone)
        self.assertEqual(self.ask(first), (self.logged, ""))
        self.nodes = [first]
        self.log_on(killed := self.join())
        killed.kill()
        eventually("it is removed", is_alone)
        rows, notes = self.ask(first)
        self.assertEqual(rows, self.logged[:1])
        self.assertTrue(
            re.search(rf"before \S+ may be missing, because node {killed.node_id()}", " ".join(notes.split())), notes
        )


@pytest.mark.long
class CopiesDuringErasure(Cluster):
    """An erasure visits the node that runs it, and then the others in the order of their ids."""

    def setUp(self):
        self.holder, *others = self.begin(3)
        self.slow, self.owner = sorted(others, key=lambda node: int(node.node_id()))

    def copied_files(self, table):
        return contents_under(self.holder.data / "record", f"copies/{self.owner.node_id()}/{table}/*.parquet")

    def forget_while_copying(self, condition, table, sql, after_copy):
        """Holds the erasure of the table on the second node, until a query on the first has copied it from the third."""
        folder = self.slow.data / "record/tables" / table
        folder.mkdir(parents=True, exist_ok=True)
        stamp = self.holder.data / f"record/copies/{self.owner.node_id()}/_stamp"
        is_awaited = re.compile(rf"-> FLOCK .*:{folder.stat().st_ino} ").search
        with ThreadPoolExecutor() as pool, contextlib.ExitStack() as lock:
            descriptor = os.open(folder, os.O_RDONLY)
            lock.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            erasure = pool.submit(self.holder.attempt, "forget", "m", "--where", condition)
            eventually("the erasure waits", lambda: erasure.done() or is_awaited(Path("/proc/locks").read_text()))
            self.assertFalse(erasure.done() and erasure.result())
            pool.submit(self.holder.attempt, "query", sql, "--allow-missing")
            eventually("the table is copied", lambda: stamp.exists() and self.copied_files(table))
            after_copy()
        return erasure.result()

    def test_the_new_copy_of_a_node_that_fails_meanwhile_is_erased_too(self):
        erased = self.log_on(self.owner)
        kept = self.log_on(self.owner)

        def kill_owner():
            self.assertEqual(self.people_in_copy(self.holder, self.owner), {erased, kept})
            self.owner.kill()

        done = self.forget_while_copying(f"kept.who = '{erased}'", "m", "SELECT * FROM m", kill_owner)
        self.assertEqual(done.returncode, 3, done.stderr)
        self.assertEqual(self.people_in_copy(self.holder, self.owner), {kept}, done.stderr)

    def test_an_id_that_no_logged_prediction_has_is_erased_from_a_new_copy_too(self):
        # Only the recent predictions in each node's memory have the parameter, and lead to the labels.
        self.holder.apply("Model", "m", LOGGED | {"capture": {"drop": ["customer?"]}})
        inputs = [{"name": "x", "datatype": "FP64", "shape": [1], "data": [1]}]
        for node in (self.slow, self.owner):
            self.log_on(node)
            request = {"inputs": inputs, "parameters": {"customer": "c-17"}}
            decision = node.post("/v2/models/m/infer", request)[1]["x-starling-decision"]
            self.assertEqual(node.post("/v1/feedback", {"decision": decision, "row": 0, "label": "0"})[0], 200)
        mistyped = self.holder.attempt("forget", "m", "--where", "parameters.customer = 'c-18'")
        self.assertIn("no prediction of m has", mistyped.stderr)

        def copied_decisions():
            tables = map(pyarrow.BufferReader, self.copied_files("_labels/m").values())
            return {row["decision"] for table in tables for row in pyarrow.parquet.read_table(table).to_pylist()}

        done = self.forget_while_copying(
            "parameters.customer = 'c-17'",
            "_labels/m",
            "SELECT * FROM labels",
            lambda: self.assertIn(decision, copied_decisions()),
        )
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertNotIn(decision, copied_decisions())


@unittest.skipUnless(CAN_MOUNT, "only root can make a small disk")
class SmallDisks(Cluster):
    def setUp(self):
        self.disks = {}

    def join(self, *flags):
        disk = self.enterContext(SmallDisk())
        node = super().join(*flags, data=disk.folder / "data")
        self.addCleanup(node.kill)
        self.disks[node] = disk
        return node

    def copied_files(self, holder, node):
        return list(contents_under(holder.data / f"record/copies/{node.node_id()}", "*.parquet"))

    @pytest.mark.long
    def test_a_query_copies_nothing_unless_all_of_it_leaves_the_journal_its_space(self):
        small, other = self.begin(2)
        small.apply("Model", "m", {"capture": {"audit": "required"}})
        self.log_on(small)
        self.assertEqual(self.ask(small), (self.logged, ""))
        # The leader also copies in the background, so the space is short before there is anything to copy.
        self.disks[small].shrink(free_reserves=2.25)
        # Each of these files would fit into the 6 MiB above twice the reserve, but not all of them.
        staged = other.data / "staged"
        staged.mkdir()
        for number in range(3):
            (staged / f"unreferenced-{number}.parquet").write_bytes(bytes(3 << 20))
        staged.rename(other.data / "record/tables/m")
        self.log_on(other)
        rows, notes = self.ask(small)
        self.assertEqual((rows, self.copied_files(small, other)), (self.logged[:1], []))
        self.assertRegex(" ".join(notes.split()), f"some or all rows of node {other.node_id()} are missing: .*disk")
        self.log_on(small)
        small.run("status", "--wait")

        self.disks[small].enlarge()
        self.assertEqual(self.ask(small), (self.logged, ""))
        self.disks[small].shrink(free_reserves=1.8)
        self.assertEqual(self.ask(small), (self.logged, ""), "a complete copy needs no more space")
        # After a restart, the Delta log is fetched again, but only replaces itself.
        other.kill()
        other.start_again()
        small.run("status", "--wait")
        eventually("the copy is still complete", lambda: self.ask(small) == (self.logged, ""))

    @pytest.mark.long
    def test_a_filling_disk_loses_the_copy_of_a_restarted_node_and_keeps_that_of_a_removed_one(self):
        small, removed = self.begin(2)
        self.log_on(removed)
        self.assert_removed_without_loss(self.remove(removed, "--if-safe"))
        self.log_on(restarted := self.join())
        restarted.end()
        self.assertTrue(self.copied_files(small, restarted))
        self.disks[small].shrink(free_reserves=1.3)
        self.assertEqual(self.ask(small)[0], self.logged, "the stopped node may never return")
        restarted.start_again()
        eventually("the spare copy is deleted", lambda: not self.copied_files(small, restarted))
        self.assertTrue(self.copied_files(small, removed))
        self.disks[small].enlarge()
        eventually("a query copies it again", lambda: self.ask(small) == (self.logged, ""))

    @pytest.mark.long
    def test_a_filling_disk_keeps_the_copy_of_a_node_that_has_just_crashed(self):
        small, running, lost = self.begin(3)
        self.log_on(running)
        kept = self.log_on(lost)
        self.assertEqual(self.ask(small), (self.logged, ""))
        lost.kill()
        self.disks[small].shrink(free_reserves=1.3)
        eventually("the spare copy is deleted", lambda: not self.copied_files(small, running))
        self.assertEqual(self.ask(small)[0], [kept])

    @pytest.mark.long
    def test_a_handover_goes_to_the_member_that_has_space(self):
        *full, leaving = self.begin(3)
        self.log_on(leaving)
        for node in full:
            self.disks[node].shrink(free_reserves=1.9)
        refused = self.remove(leaving, "--if-safe")
        self.assertEqual(refused.returncode, 5, refused.stderr)
        for text in ["record_place", *(f"node {node.node_id()}" for node in full)]:
            self.assertIn(text, " ".join(refused.stderr.split()))
        self.log_on(leaving)

        new = self.join()
        leaving.run("status", "--wait")
        self.assert_removed_without_loss(self.remove(leaving, "--if-safe"))
        self.assertEqual([bool(self.copied_files(node, leaving)) for node in (*full, new)], [False, False, True])
        self.assertEqual(self.ask(new), (self.logged, ""))

    @pytest.mark.long
    def test_a_full_custodian_gives_up_its_copy_and_keeps_logging(self):
        owner, custodian, last = sorted(self.begin(3, interval="1s"), key=lambda node: int(node.node_id()))
        self.log_on(owner)
        eventually("the custodian has a copy", lambda: self.copied_files(custodian, owner))
        self.disks[custodian].shrink(free_reserves=1.3)
        eventually("the copy is deleted", lambda: not self.copied_files(custodian, owner))
        for node in (owner, custodian):
            self.log_on(node)
            self.wait_for_copy(node, on=last)
        self.assertEqual(self.ask(last), (self.logged, ""))

        self.disks[last].shrink(free_reserves=1.3)
        status = lambda: " ".join(owner.attempt("status", "-o", "json").stdout.split())
        eventually(
            "it is reported", lambda: re.search(rf"log of node {owner.node_id()} cannot be copied: .*disk", status())
        )
        self.assertIn("logNotCopied", status())
        for node in (custodian, last):
            self.disks[node].enlarge()
        eventually("the finding ends", lambda: "logNotCopied" not in status())

    @pytest.mark.long
    def test_a_spare_copy_gives_way_to_a_handover(self):
        custodian, full, leaving = self.begin(3)
        self.log_on(full)
        self.ask(full)
        (full.data / "record/tables/m/unreferenced.parquet").write_bytes(bytes(12 << 20))
        self.ask(custodian)
        self.assertTrue(self.copied_files(custodian, full))
        self.log_on(leaving)
        for node in (custodian, full):
            self.disks[node].shrink(free_reserves=1.8)
        self.assert_removed_without_loss(self.remove(leaving, "--if-safe"))
        self.assertEqual([bool(self.copied_files(custodian, node)) for node in (full, leaving)], [False, True])


@pytest.mark.long
class OlderDisks(Cluster):
    def snapshot(self, node):
        node.kill()
        snapshot = Path(self.enterContext(tempfile.TemporaryDirectory())) / "disk"
        shutil.copytree(node.data, snapshot)
        node.start_again()
        return snapshot

    def restore(self, node, snapshot, paused=()):
        """Waits until another node knows of the last change, which takes a moment."""
        marks = [other.data / f"record/marks/{node.node_id()}" for other in self.nodes if other is not node]
        last = (node.data / "record/mark").read_text()
        eventually("it has told them", lambda: all(mark.exists() and mark.read_text() == last for mark in marks))
        node.kill()
        for other in paused:
            other.signal(signal.SIGSTOP)
        shutil.rmtree(node.data)
        shutil.copytree(snapshot, node.data)
        node.start_again(has_quorum=not paused)

    def complete_answer(self, node):
        """A node that has just started on other ports is not reached at once."""
        sql = "SELECT kept.who AS who FROM m"
        eventually("all answer", lambda: "some or all" not in node.attempt("query", sql).stderr)
        rows, notes = self.ask(node, sql)
        return rows, " ".join(notes.split())

    def test_copied_rows_are_taken_back_and_the_others_get_a_note(self):
        first, second, restored = self.begin(3)
        self.log_on(restored)
        self.log_on(restored)
        self.complete_answer(restored)
        snapshot = self.snapshot(restored)
        self.assertEqual(self.complete_answer(second), (self.logged, ""), "a restart is no restore")
        self.log_on(restored)
        first.run("forget", "m", "--where", f"kept.who = '{self.logged[0]}'")
        self.assertEqual(self.complete_answer(first), (self.logged[1:], ""))
        self.restore(restored, snapshot)
        self.log_on(restored)
        note = rf"between \S+ and \S+ may be missing, because node {restored.node_id()} was restored from an older disk"
        for node in (restored, second, first):
            rows, notes = self.complete_answer(node)
            self.assertEqual(rows, self.logged[1:])
            self.assertRegex(notes, note)

        first.run("forget", "m", "--where", f"kept.who = '{self.logged[1]}'")
        for node in (first, second):
            shutil.rmtree(node.data / f"record/copies/{restored.node_id()}", ignore_errors=True)
        self.restore(restored, snapshot)
        rows, notes = self.complete_answer(restored)
        self.assertEqual(rows, self.logged[:2])
        self.assertIn("rows that were forgotten in that time may be back", notes)

    def run_a_clone(self, logs):
        """A clone of a snapshot replaces its original, and hands over when it stops. The original then returns."""
        first, second, original = self.begin(3)
        self.log_on(original)
        self.complete_answer(original)
        snapshot = self.snapshot(original)
        self.log_on(original)
        # A query on the node itself writes its tables, and leaves no copy of them elsewhere.
        own_rows, _ = self.complete_answer(original)
        self.assertEqual(own_rows, self.logged)
        self.addCleanup((clone := Node(*self.flags, data=snapshot)).stop)
        eventually("the original ends", lambda: not original.is_running())
        # The clone's table gets more commits than that of the original.
        for _ in range(2 * logs):
            self.log_on(clone)
            self.complete_answer(clone)
        self.assertNotIn(own_rows[1], self.complete_answer(first)[0])
        clone.end()
        original.start_again()
        for node in (original, first, second):
            rows, notes = self.complete_answer(node)
            self.assertEqual(rows, own_rows)
            self.assertIn("may be missing", notes)
        self.assertEqual(self.ask(first, "SELECT count(*) FROM labels")[0], [len(own_rows)])

    def test_the_original_keeps_its_newer_rows_after_an_idle_clone(self):
        self.run_a_clone(logs=False)

    def test_the_original_keeps_its_newer_rows_after_a_clone_that_has_logged(self):
        self.run_a_clone(logs=True)

    def test_an_older_snapshot_and_then_a_newer_one_both_take_all_copied_rows_back(self):
        first, _, restored = self.begin(3)
        snapshots = []
        for _ in range(2):
            self.log_on(restored)
            self.complete_answer(restored)
            snapshots.append(self.snapshot(restored))
        for snapshot in snapshots:
            self.log_on(restored)
            self.assertEqual(self.complete_answer(first)[0], self.logged)
            self.restore(restored, snapshot)
            self.assertEqual(self.complete_answer(restored)[0], self.logged)

    @not_in_sample
    def test_an_older_disk_that_starts_twice_before_the_others_gets_its_note(self):
        *others, restored = self.begin(3, interval="1s")
        self.assertIn("m", restored.run("get", "captures"))
        snapshot = self.snapshot(restored)
        self.log_on(restored)
        self.complete_answer(restored)
        self.restore(restored, snapshot, paused=others)

        def changes_its_tables():
            with contextlib.suppress(ConnectionRefusedError):
                restored.post("/v1/models/m:predict", {"x": 1})
            return (restored.data / "record/mark").read_text() != (snapshot / "record/mark").read_text()

        eventually("it logs without a quorum", changes_its_tables)
        restored.kill()
        restored.start_again(has_quorum=False)
        for node in others:
            node.signal(signal.SIGCONT)
        eventually("it is noted", lambda: "NodeDiskRestored" in others[0].attempt("events").stdout)

    def test_tables_and_copies_that_are_put_back_after_a_restore_count_once(self):
        (founder,) = self.begin(1)
        backup = Path(self.enterContext(tempfile.TemporaryDirectory())) / "backup.tar"
        founder.run("cluster", "backup", backup)
        old = [founder, self.join()]
        for node in old:
            self.log_on(node)
        for node in old:
            self.complete_answer(node)
        for node in old:
            node.kill()
        self.nodes = [Node(*self.flags, "--restore", backup)]
        self.addCleanup(self.nodes[0].stop)
        # The new founder gets a copy of the old one, whose id it has.
        for earlier in reversed(old):
            node = self.nodes[0] if earlier is old[-1] else self.join()
            node.end()
            for folder in ("record/tables", "record/copies"):
                shutil.copytree(earlier.data / folder, node.data / folder, dirs_exist_ok=True)
            node.start_again()
        self.log_on(self.nodes[0])
        for node in self.nodes:
            rows, notes = self.complete_answer(node)
            self.assertEqual(rows, self.logged)
            # The old cluster may have logged between the folders' last change and the restore.
            self.assertRegex(notes, r"between \S+ and \S+ may be missing")
        # The backup does not know the node that has made this prediction.
        [decision], _ = self.ask(node, f"SELECT decision FROM m WHERE kept.who = '{self.logged[1]}'")
        node.post("/v1/feedback", {"decision": decision, "label": "late"})
        self.assertEqual(self.ask(node, "SELECT decision FROM feedback WHERE label = 'late'")[0], [decision])


if __name__ == "__main__":
    unittest.main()
