"""A restored cluster continues where its backup ended: its jobs, its streams and its hashes."""

import json
import shutil
import subprocess
import tarfile
import tempfile
import unittest
from pathlib import Path

import pytest
from stores import Kafka
from sum_model import sum_of

from node import BINARY, HANG_SECONDS, ROOT, Node, eventually


class Restore(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-restore-")))
        self.backup, self.lake = self.folder / "backup.tar", self.folder / "lake"
        self.flags = ["--record-place", self.folder / "log"]
        for name in ("log", "lake/in"):
            (self.folder / name).mkdir(parents=True)

    def start(self, *flags, data=None):
        node = Node(*self.flags, *flags, data=data)
        self.addCleanup(node.stop)
        return node

    def refusal(self, data):
        """Restores the backup without `--restore-as`, and returns the error."""
        ports = [f"--{name}-port=0" for name in ("rest", "grpc", "metrics", "peer")]
        command = [BINARY, "serve", *ports, "--data-dir", data, "--restore", self.backup]
        done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, check=False)
        self.assertEqual(done.returncode, 2, done.stderr)
        self.assertEqual(
            {"restoring", "identity.json", "log", "snapshots"} & {path.name for path in data.iterdir()}, set()
        )
        return done.stderr

    def serve(self, node):
        node.serve("sum", "v1", sum_of("x"))
        node.apply("Model", "sum", {"passThrough": ["customer"], "capture": {"hash": ["customer"]}})

    def predict(self, node, *customers):
        for customer in customers:
            status, _, text = node.post("/v1/models/sum:predict", {"x": 1, "customer": customer})
            self.assertEqual(status, 200, text)

    def forget(self, node, customer):
        """Returns the number of rows that were erased."""
        return int(node.run("forget", "sum", "--where", f"kept.customer = '{customer}'").split(": ")[1].split()[0])

    def test_a_job_a_stream_and_forget_go_on_across_two_backups_in_a_row(self):
        kafka = Kafka()
        self.addCleanup(kafka.stop)
        self.flags += ["--job-places", f"{self.lake},kafka://{kafka.address}"]
        node = self.start()
        self.serve(node)
        files = {"from": f"{self.lake}/in/*.csv", "to": f"{self.lake}/out/", "format": "csv", "write": "append"}
        node.apply("Job", "nightly", {"model": "sum", "onlyNew": True, **files})
        topics = {"from": kafka.topic("rows"), "to": kafka.topic("scores")}
        kafka.topic("scores.dead-letters")
        node.apply("Job", "stream", {"model": "sum", **topics})

        for generation in range(3):
            if generation:
                node.run("cluster", "backup", self.folder / f"{generation}.tar")
                # The query moves the node's journal into the shared tables.
                node.query("SELECT count(*) FROM sum")
                node.end()
                node = self.start("--restore", self.folder / f"{generation}.tar", "--restore-as", "replacement")
            (self.lake / f"in/{generation}.csv").write_text(f"x\n{generation}\n")
            node.run("job", "run", "nightly", "--wait")
            kafka.write("rows", [(None, json.dumps({"x": generation, "customer": "eve"}), {})])
            scores = [json.loads(message.value())["score"] for message in kafka.read("scores", generation + 1)]
            self.assertEqual(scores, list(range(generation + 1)))
            rows = [line for file in (self.lake / "out").glob("*.csv") for line in file.read_text().splitlines()[1:]]
            self.assertEqual(sorted(float(row.split(",")[0]) for row in rows), scores)
            self.predict(node, "ada", "bob")

        # A node that joins later learns the key too.
        newcomer = self.start("--join", node.peer)
        self.predict(newcomer, "ada")
        self.assertEqual(self.forget(newcomer, "ada"), 4)
        self.assertEqual(self.forget(node, "bob"), 3)

        # A copy for staging, made as the guide says, shares nothing with production.
        node.apply("Contact", "ops", {"webhook": {"url": {"env": "OPS_WEBHOOK"}}})
        node.run("cluster", "backup", self.backup)
        self.flags = self.flags[-2:]
        data = self.folder / "staging/data"
        self.assertIn("the backup has 2 jobs", self.refusal(data))
        staging = self.start("--restore", self.backup, "--restore-as", "copy", data=data)
        for kind, name in [("jobs", "stream"), ("jobs", "nightly"), ("contacts", "ops")]:
            self.assertIn(name, node.run("get", kind))
            self.assertNotIn(f"/{name}", staging.run("get", kind, "-o", "name"))
        kafka.topic("staging.dead-letters")
        staging.apply("Job", "stream", {"model": "sum", **topics, "to": kafka.topic("staging")})
        kafka.write("rows", [(None, json.dumps({"x": 3, "customer": "eve"}), {})])
        for topic in ("staging", "scores"):
            self.assertEqual([json.loads(message.value())["score"] for message in kafka.read(topic, 4)], [0, 1, 2, 3])

    @pytest.mark.long
    def test_a_refused_restore_succeeds_as_a_replacement_and_a_member_ignores_both_flags(self):
        self.flags += ["--job-places", self.lake]
        original = self.start()
        self.serve(original)
        original.apply("Job", "nightly", {"model": "sum", "from": f"{self.lake}/in/*.csv", "to": f"{self.lake}/out/"})
        original.run("cluster", "backup", self.backup)
        original.end()

        data = self.folder / "restored/data"
        self.assertRegex(self.refusal(data), r"(?s)has 1 job,.*--restore-as replacement.*--restore-as copy")
        for flags in (["--restore-as", "replacement"], ["--restore-as", "copy"], []):
            node = self.start("--restore", self.backup, *flags, data=data)
            self.assertIn("nightly", node.run("get", "jobs"))
            node.end()

    @pytest.mark.long
    def test_a_backup_with_an_automation_and_no_job_needs_the_choice_too(self):
        original = self.start()
        retrain = {"when": {"schedule": "0 3 * * 1"}, "do": {"webhook": {"url": {"env": "RETRAIN"}}}}
        original.apply("Automation", "retrain", retrain)
        original.run("cluster", "backup", self.backup)

        data = self.folder / "staging/data"
        self.assertIn("the backup has 1 automation,", self.refusal(data))
        staging = self.start("--restore", self.backup, "--restore-as", "copy", data=data)
        self.assertNotIn("retrain", staging.run("get", "automations", "-o", "name"))

    @pytest.mark.long
    def test_two_restores_of_one_backup_share_a_record_place_and_lose_no_row(self):
        original = self.start()
        self.serve(original)
        self.predict(original, "ada", "bob")
        original.query("SELECT count(*) FROM sum")
        original.run("cluster", "backup", self.backup)
        original.end()
        copies = [self.start("--restore", self.backup) for _ in range(2)]
        for _ in range(2):
            for copy in copies:
                self.predict(copy, "ada", "bob")
                copy.query("SELECT count(*) FROM sum")
        counts = (
            "SELECT count(*) AS n, count(DISTINCT decision) AS ids, count(DISTINCT kept.customer) AS people FROM sum"
        )
        self.assertEqual(copies[0].query(counts), [{"n": 10, "ids": 10, "people": 2}])
        self.assertEqual(self.forget(copies[1], "ada"), 5)
        self.assertEqual(copies[0].query(counts), [{"n": 5, "ids": 5, "people": 1}])

    @pytest.mark.long
    def test_the_recovery_from_a_lost_quorum_keeps_the_rows_of_the_survivor_and_names_the_loss(self):
        """Follows the guide."""
        self.flags = ["--record-interval", "1h", "--shutdown-grace", "5s"]
        first = self.start()
        self.serve(first)
        second, survivor = (self.start("--join", first.peer) for _ in range(2))
        eventually("all vote", lambda: "learner" not in survivor.run("get", "nodes"))
        for node in (first, second, survivor):
            self.predict(node, "copied")
        survivor.query("SELECT count(*) FROM sum")
        for node in (first, second):
            self.predict(node, "lost")
            node.kill()
        self.predict(survivor, "during the outage")
        survivor.run("cluster", "backup", self.backup, "--allow-missing")
        survivor.end()

        (record := self.folder / "new/record").mkdir(parents=True)
        for name in ("tables", "copies"):
            shutil.move(survivor.data / "record" / name, record)
        restored = self.start("--restore", self.backup, data=record.parent)
        joined = self.start("--join", restored.peer)
        without_folders = self.start("--restore", self.backup)
        for node, count, period in [
            (restored, 5, r"between \S+ and"),
            (joined, 6, r"between \S+ and"),
            (without_folders, 1, "before"),
        ]:
            self.predict(node, "afterwards")
            done = node.attempt("query", "SELECT count(*) AS n FROM sum", "-o", "json", "--allow-missing")
            self.assertEqual(json.loads(done.stdout), [{"n": count}], done.stderr)
            self.assertRegex(" ".join(done.stderr.split()), rf"{period} \S+ may be missing, .*{second.node_id()}")

    def test_feedback_for_a_model_that_the_backup_lacks_is_stored_under_no_other(self):
        def serve(node, name):
            node.serve(name, "v1", sum_of("x"))
            node.apply("Capture", name, {})
            return node.post(f"/v1/models/{name}:predict", {"x": 1})[1]["x-starling-decision"]

        original = self.start()
        decisions = {"saved": serve(original, "saved")}
        original.run("cluster", "backup", self.backup)
        decisions |= {name: serve(original, name) for name in "abcdefgh"}
        original.end()
        node = self.start("--restore", self.backup)
        for name in "abcdefgh":
            serve(node, name)
            # A model's id is a log index. With this entry, each model lies at another distance from its old one.
            node.run("token", "create", name, "--role", "deployer", "--models", name)
        node.post("/v1/feedback", [{"decision": decision, "label": name} for name, decision in decisions.items()])
        self.assertEqual(node.query("SELECT model, label FROM feedback"), [{"model": "saved", "label": "saved"}])

    def test_the_backup_of_an_earlier_release_gets_a_key_for_its_hashes(self):
        with tarfile.open(ROOT / "tests/released/a7012d0.tar.xz") as archive:
            self.backup.write_bytes(archive.extractfile("backup.tar").read())
        node = self.start("--restore", self.backup, "--restore-as", "copy")
        self.serve(node)
        self.predict(node, "ada")
        [logged] = node.query("SELECT kept.customer AS hash FROM sum")
        self.assertRegex(logged["hash"], r"^k[0-9a-f]{6}\.")

    @pytest.mark.long
    def test_a_backup_names_the_model_file_that_no_live_node_has(self):
        voter = self.start()
        (self.folder / "rare.onnx").write_bytes(sum_of("y"))
        versions = {"v1": {"artifact": self.folder / "rare.onnx"}}
        voter.apply("Model", "rare", {"versions": versions, "placement": {"idle": "1s"}})
        eventually("it is idle", lambda: json.loads(voter.run("get", "versions", "rare", "-o", "json"))[0].get("idle"))
        survivor = self.start("--non-voting", "--join", voter.peer, "--shutdown-grace", "1s")
        voter.kill()
        accepted = survivor.attempt("cluster", "backup", self.folder / "accepted.tar", "--allow-missing")
        done = survivor.attempt("cluster", "backup", self.backup)
        survivor.kill()
        self.assertEqual((done.returncode, accepted.returncode), (1, 0), done.stderr + accepted.stderr)
        for outcome in (done, accepted):
            self.assertIn("rare v1", outcome.stderr)
            self.assertNotIn("everything", outcome.stdout)
        self.assertIn("rare", self.start("--restore", self.backup).run("get", "models"))


if __name__ == "__main__":
    unittest.main()
