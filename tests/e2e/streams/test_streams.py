"""Streams against a real broker: each message answered once for readers of `read_committed`, whoever dies."""

import base64
import contextlib
import ctypes
import json
import os
import re
import signal
import subprocess
import tempfile
import threading
import time
import unittest
import unittest.mock
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import confluent_kafka
import numpy as np
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    NewPartitions,
    ResourcePatternType,
    ResourceType,
    ScramCredentialInfo,
    ScramMechanism,
    UserScramCredentialUpsertion,
)

from node import BINARY, FETCHED_RUNTIME, HANG_SECONDS, MODELS, Node, eventually
from onnx_file import identity
from sampling import not_in_sample
from stores import Kafka
from sum_model import sum_of

KEYS = 50
DAY_MS = 86_400_000
MACHINES_CERTIFICATES = Path("/etc/ssl/certs/ca-certificates.crt")
TIERS = f"""
apiVersion: starling/v1
kind: Model
metadata: {{ name: tiers }}
spec:
  versions:
    v1: {{ artifact: {MODELS}/digits-v2.onnx }}
    v2: {{ artifact: {MODELS}/digits-wrong.onnx }}
  route: {{ v1: 100% }}
  rules:
    - name: gold
      when: [{{ parameter: tier, equals: gold }}]
      version: v2
"""


def setUpModule():
    global kafka, first, second, lying_about
    kafka = Kafka()
    unittest.addModuleCleanup(kafka.stop)
    places = ["--job-places", f"kafka://{kafka.address}"]
    lying_about = tempfile.TemporaryDirectory(prefix="starling-streams-")
    unittest.addModuleCleanup(lying_about.cleanup)
    with unittest.mock.patch.dict(os.environ, TMPDIR=lying_about.name):
        first = Node(*places)
    unittest.addModuleCleanup(first.stop)
    second = Node(*places, "--join", first.peer)
    unittest.addModuleCleanup(second.stop)
    first.serve("digits", "v1", MODELS / "digits-v2.onnx")
    first.run("model", "push", "digits", MODELS / "digits-wrong.onnx", "--label", "v2")
    first.wait_until_ready("digits", "v2")
    first.run("route", "set", "digits", "v1=50", "v2=50")


def messages(count, begin=0):
    """Images of which each knows its number, in order within a key."""
    pixels = np.random.default_rng(begin).integers(0, 16, (count, 64))
    for number, image in enumerate(pixels, begin):
        value = json.dumps({"id": number, "pixels": image.tolist()})
        yield f"customer-{number % KEYS}", value, {"trace": str(number)}


started = []


def start(name, topic, answers):
    started.append(name)
    first.run("run", "digits", "--from", topic, "--to", answers, "--keep", "id", "--on-cluster", "--name", name)


class Streams(unittest.TestCase):
    def tearDown(self):
        while started:
            first.run("job", "cancel", started.pop())

    def once_and_in_order(self, answers, count):
        numbers = [json.loads(message.value())["id"] for message in answers]
        self.assertEqual(sorted(numbers), list(range(count)))
        by_key = {}
        for message, number in zip(answers, numbers):
            by_key.setdefault(message.key(), []).append(number)
        for numbers in by_key.values():
            self.assertEqual(numbers, sorted(numbers))

    def test_messages_are_routed_by_their_keys_and_keep_what_they_bring(self):
        topic, answers = kafka.topic("payments", 4), kafka.topic("scores", 4)
        kafka.topic("scores.dead-letters")
        start("fraud", topic, answers)
        kafka.write("payments", [*messages(400), ("customer-1", "no JSON", {}), ("customer-2", '{"id": 1, "pixels": [1]}', {})])
        read = kafka.read("scores", 400)
        self.once_and_in_order(read, 400)
        versions = {}
        for message in read:
            headers = dict(message.headers())
            self.assertEqual(headers["trace"].decode(), str(json.loads(message.value())["id"]))
            self.assertTrue(headers["starling-decision"] and headers["starling-epoch"])
            versions.setdefault(message.key(), set()).add(headers["starling-version"])
        self.assertTrue(all(len(of_key) == 1 for of_key in versions.values()), "a key stays with its version")
        self.assertEqual(set.union(*versions.values()), {b"v1", b"v2"})
        explained = first.run("explain", dict(read[-1].headers())["starling-decision"].decode(), "-o", "json")
        self.assertNotIn("starling_count_with", explained)
        dead = {message.value(): dict(message.headers())["starling-error"] for message in kafka.read("scores.dead-letters", 2)}
        self.assertIn(b"the message is not a JSON object", dead[b"no JSON"])
        self.assertEqual(len(dead), 2)
        self.assertIn("PARTITIONS", eventually("it is seen", lambda: seen("fraud")))

    def test_messages_that_are_read_together_get_what_each_would_get_alone(self):
        """One is refused, one is a deletion, and a rule sends one to another version."""
        with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
            file.write(TIERS)
            file.flush()
            first.run("apply", "-f", file.name, "--wait")
        topic, answers = kafka.topic("mixed"), kafka.topic("mixed-scores")
        kafka.topic("mixed-scores.dead-letters")
        pixels = lambda count: [{"name": "pixels", "datatype": "FP32", "shape": [1, count], "data": [0] * count}]
        odd = json.dumps({"inputs": pixels(3)})
        gold = json.dumps({"inputs": pixels(64), "parameters": {"tier": "gold"}})
        some = [("odd", odd, {}), ("gone", None, {}), ("gold", gold, {})]
        kafka.write("mixed", [*messages(40), *some, *messages(40, 40)])
        declare("mixed", topic, answers, model="tiers", keep=["id"])
        read = kafka.read("mixed-scores", 82)
        self.assertEqual([message.key() for message in read[39:43]], [b"customer-39", b"gone", b"gold", b"customer-40"])
        self.assertIsNone(read[40].value())
        self.once_and_in_order(read[:40] + read[42:], 80)
        version = lambda message: dict(message.headers())["starling-version"]
        self.assertEqual(version(read[41]), b"v2")
        self.assertEqual({version(message) for message in read[:40] + read[42:]}, {b"v1"})
        (dead,) = kafka.read("mixed-scores.dead-letters", 1)
        self.assertEqual((dead.key(), dead.value()), (b"odd", odd.encode()))
        self.assertIn(b"Expected [-1,64], got [1,3]", dict(dead.headers())["starling-error"])
        calls = 'starling_requests_total{code="Ok",operation="InferRows",protocol="grpc"}'
        self.assertTrue(any(node.metric(calls) for node in (first, second)), "they were asked together")

    def test_messages_bring_the_inputs_of_every_version_and_the_pass_through_fields(self):
        first.serve("wider", "v1", sum_of("age"))
        first.serve("wider", "v2", sum_of("age", "tenure"))
        spec = {"route": {"v1": 60, "v2": 40}, "passThrough": ["id", "age"], "capture": {}}
        manifest = {"apiVersion": "starling/v1", "kind": "Model", "metadata": {"name": "wider"}, "spec": spec}
        with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
            json.dump(manifest, file)
            file.flush()
            first.run("apply", "-f", file.name, "--force")
        topic, answers = kafka.topic("wider"), kafka.topic("wider-scores")
        kafka.write("wider", [(f"c-{n}", json.dumps({"ID": n, "age": 1, "Tenure": 2}), {}) for n in range(40)])
        declare("wider", topic, answers, model="wider", keep=["id"])
        read = [json.loads(message.value()) for message in kafka.read("wider-scores", 40)]
        self.assertEqual({tuple(row) for row in read}, {("ID", "score")})
        self.assertEqual({row["score"] for row in read}, {1, 3})
        [row] = json.loads(first.run("explain", "--model", "wider", "--where", "kept.id = 7", "-o", "json"))["predictions"]
        self.assertIn(f"outputs  score {row['outputs']['score']:g}\n", first.run("explain", row["decision"]))
        # They were logged before their commit.
        self.assertEqual(first.query("SELECT count(DISTINCT kept.id) AS ids FROM wider"), [{"ids": 40}])

    # The chaos harness kills nodes and the broker under a stream too, in every run.
    @not_in_sample
    def test_whoever_dies_nothing_is_lost_and_nothing_is_doubled(self):
        topic, answers = kafka.topic("shaky", 4), kafka.topic("shaky-scores", 4)
        start("shaky", topic, answers)
        kafka.write("shaky", messages(3_000))
        kafka.read("shaky-scores", 100)
        second.kill()
        kafka.write("shaky", messages(1_000, 3_000))
        second.start_again()
        kafka.crash()
        kafka.start()
        kafka.write("shaky", messages(1_000, 4_000))
        self.once_and_in_order(kafka.read("shaky-scores", 5_000, 120), 5_000)

    def test_members_that_join_during_an_open_transaction_wait_for_its_offsets(self):
        """The test's own producer takes the place of a node that was killed before its commit."""
        for ending, first_scored in [("abort", 10), ("commit", 20)]:
            with self.subTest(ending), contextlib.ExitStack() as members, reader(ending) as group:
                topic, answers = kafka.topic(ending, 4), kafka.topic(f"{ending}-scores")
                at = lambda offset: [TopicPartition(ending, partition, offset // 4) for partition in range(4)]
                killed = Producer({"bootstrap.servers": kafka.address, "transactional.id": ending})
                killed.init_transactions(30)
                killed.begin_transaction()
                for number in range(120):
                    killed.produce(ending, image(number), "key", partition=number % 4)
                killed.commit_transaction(30)
                group.commit(offsets=at(40), asynchronous=False)
                killed.begin_transaction()
                killed.send_offsets_to_transaction(at(80), group.consumer_group_metadata(), 30)
                join = lambda: members.enter_context(here("--from", topic, "--to", answers, "--keep", "id", **{"group.id": ending}))
                waiting = join()
                self.assertTrue(any(b"an earlier transaction is still open" in line for line in waiting.stderr))
                join()
                described = lambda: kafka.admin.describe_consumer_groups([ending])[ending].result(HANG_SECONDS)
                eventually("the second member has joined", lambda: len(described().members) == 2)
                getattr(killed, f"{ending}_transaction")(30)
                numbers = [json.loads(one.value())["id"] for one in kafka.read(f"{ending}-scores", 120 - 4 * first_scored)]
                self.assertEqual(sorted(numbers), list(range(4 * first_scored, 120)))

    def test_a_message_may_have_a_matrix_or_its_named_columns(self):
        first.serve("named", "v1", identity([("x", "y", "FP32", [-1, 2])]), "--columns", "a,b")
        topic, answers = kafka.topic("forms", 1), kafka.topic("forms-scores", 1)
        started.append("forms")
        first.run("run", "named", "--from", topic, "--to", answers, "--on-cluster", "--name", "forms")
        kafka.write("forms", [("key", json.dumps(row), {}) for row in ({"b": 2, "a": 1}, {"x": [3, 4]})])
        self.assertEqual([json.loads(answer.value())["y"] for answer in kafka.read("forms-scores", 2)], [[1, 2], [3, 4]])

    def test_a_message_may_leave_out_an_optional_input(self):
        first.serve("optional", "v1", sum_of("fee", tip=10))
        topic, answers = kafka.topic("optional"), kafka.topic("optional-scores")
        kafka.topic("optional-scores.dead-letters")
        rows = [{"fee": 1}, {"fee": 1, "tip": 2}, {"tip": 2}, {"fee": 4}]
        kafka.write("optional", [("key", json.dumps(row), {}) for row in rows])
        declare("optional", topic, answers, model="optional")
        self.assertEqual([json.loads(answer.value())["score"] for answer in kafka.read("optional-scores", 3)], [11, 3, 14])
        (dead,) = kafka.read("optional-scores.dead-letters", 1)
        self.assertEqual(json.loads(dead.value()), {"tip": 2})

    def test_without_a_cluster_the_same_command_answers_until_it_is_ended(self):
        topic, answers = kafka.topic("local", 2), kafka.topic("local-scores", 2)
        kafka.write("local", messages(200))
        with here("--from", topic, "--to", answers, "--keep", "id") as process:
            self.once_and_in_order(kafka.read("local-scores", 200), 200)
            process.send_signal(signal.SIGINT)
            _, remarks = process.communicate(timeout=HANG_SECONDS)
            self.assertEqual(process.returncode, 130, remarks)

    def test_lines_are_answered_as_they_come(self):
        with here("--from", "-", "--to", "-", "--format", "ndjson", "--keep", "id") as process:
            for number in range(3):
                process.stdin.write(json.dumps({"id": number, "pixels": [0] * 64}).encode() + b"\n")
                process.stdin.flush()
                self.assertEqual(json.loads(process.stdout.readline())["id"], number)
            said, remarks = process.communicate(b"nonsense\n", timeout=HANG_SECONDS)
            self.assertEqual((process.returncode, said), (1, b""))
            self.assertIn(b"line 4: the message is not a JSON object", remarks)

    def test_a_process_that_was_asleep_for_too_long_answers_nothing_twice(self):
        """Its partitions are another's by then; also, what answers changes meanwhile."""
        topic, answers = kafka.topic("asleep", 4), kafka.topic("asleep-scores", 4)
        start("asleep", topic, answers)
        kafka.write("asleep", messages(500))
        kafka.read("asleep-scores", 500)
        process = first.newest_child()
        os.kill(process, signal.SIGSTOP)
        try:
            kafka.write("asleep", messages(500, 500))
            self.once_and_in_order(kafka.read("asleep-scores", 1_000, 90), 1_000)
        finally:
            os.kill(process, signal.SIGCONT)
        first.run("route", "set", "digits", "v2=100")
        kafka.write("asleep", messages(500, 1_000))
        read = kafka.read("asleep-scores", 1_500, 90)
        self.once_and_in_order(read, 1_500)
        last = [message for message in read if json.loads(message.value())["id"] >= 1_400]
        self.assertEqual({dict(message.headers())["starling-version"] for message in last}, {b"v2"})
        first.run("route", "set", "digits", "v1=50", "v2=50")

    def test_an_answer_over_the_limit_is_a_dead_letter_and_holds_nobody_up(self):
        topic, answers = kafka.topic("long"), kafka.topic("long-scores", max_message_bytes=3_000)
        kafka.topic("long-scores.dead-letters")
        declare("long", topic, answers)
        before = asked()
        notes = ["x" * 4_000 if number == 3 else "short" for number in range(6)]
        kafka.write("long", [(str(number), image(number, note=note), {}) for number, note in enumerate(notes)])
        read = kafka.read("long-scores", 5)
        self.assertEqual([message.key() for message in read], [b"0", b"1", b"2", b"4", b"5"])
        (dead,) = kafka.read("long-scores.dead-letters", 1)
        self.assertEqual((dead.key(), dead.value()), (b"3", b""))
        reason = dict(dead.headers())["starling-error"]
        self.assertIn(b"larger than the topic allows", reason)
        self.assertTrue(reason.endswith(b"the message is at long, partition 0, offset 3"), reason)
        eventually("each is counted, and once, however often the broker refused them", lambda: asked() == before + 6)

    def test_whoever_wants_new_messages_alone_gets_each_of_them(self):
        """Also those that come while its process is started again, before it has answered anything."""
        topic, answers = kafka.topic("news"), kafka.topic("news-scores")
        kafka.write("news", messages(3))
        declare("news", topic, answers, start="latest")
        eventually("a node reads the partition", lambda: is_idle_on_partition_0("news"))
        end_workers()
        kafka.write("news", messages(3, 3))
        self.assertEqual([json.loads(message.value())["id"] for message in kafka.read("news-scores", 3, 60)], [3, 4, 5])

    def test_deletions_go_on_as_deletions_and_an_odd_header_holds_nobody_up(self):
        topic, answers = kafka.topic("changes"), kafka.topic("changes-scores")
        kafka.topic("changes-scores.dead-letters")
        start("changes", topic, answers)
        kafka.write("changes", [("ada", image(0), {}), ("ada", None, {})])
        write_with_header("changes", b"eve", image(1).encode(), b"caf\xe9")
        earlier = {f"starling-{name}": "old" for name in ("decision", "defaults", "error", "outputs", "team")}
        kafka.write("changes", [("bob", image(2), earlier), ("bob", "no JSON", earlier)])
        read = kafka.read("changes-scores", 4)
        self.assertEqual([message.key() for message in read], [b"ada", b"ada", b"eve", b"bob"])
        self.assertIsNone(read[1].value())
        (dead,) = kafka.read("changes-scores.dead-letters", 1)
        self.assertEqual((dead.key(), dead.value()), (b"bob", b"no JSON"))
        for output in (read[3], dead):
            self.assertEqual([name for name, value in output.headers() if value == b"old"], ["starling-team"])

    def test_outputs_of_old_messages_outlast_the_retention_of_their_topics(self):
        topic, answers = kafka.topic("old", retention_ms=-1), kafka.topic("old-scores", retention_ms=10 * DAY_MS)
        kafka.topic("old-scores.dead-letters", retention_ms=20 * DAY_MS)
        now = int(time.time() * 1000)
        old, recent = now - 30 * DAY_MS, now - 8 * DAY_MS
        producer = Producer({"bootstrap.servers": kafka.address})
        for value, timestamp in (image(0), old), ("no JSON", old), (image(1), recent):
            producer.produce("old", value, "a", timestamp=timestamp)
        self.assertEqual(producer.flush(HANG_SECONDS), 0)
        start("old", topic, answers)
        moved, unchanged = kafka.read("old-scores", 2)
        (dead,) = kafka.read("old-scores.dead-letters", 1)
        for output, age_days in (moved, 9), (dead, 18):
            self.assertAlmostEqual((now - output.timestamp()[1]) / DAY_MS, age_days, delta=0.01)
            self.assertEqual(dict(output.headers())["starling-timestamp"], str(old).encode())
        self.assertEqual(unchanged.timestamp()[1], recent)
        self.assertNotIn("starling-timestamp", dict(unchanged.headers()))

    def test_messages_that_were_deleted_unread_are_reported(self):
        topic, answers = kafka.topic("expired"), kafka.topic("expired-scores")
        kafka.write("expired", messages(3))
        start("expired", topic, answers)
        kafka.read("expired-scores", 3)
        pause("expired")
        kafka.write("expired", messages(7))
        for deleted in kafka.admin.delete_records([TopicPartition("expired", 0, 8)]).values():
            deleted.result(HANG_SECONDS)
        first.run("job", "resume", "expired")
        warned = "messages were skipped, because the topic had deleted them before they were read: partition 0 from offset 3"
        eventually("it is said", lambda: warned in " ".join(first.run("describe", "job", "expired").split()))
        eventually("it is logged", lambda: warned in first.log() + second.log())

    def test_a_stream_whose_offsets_are_gone_skips_nothing_and_says_what_it_did(self):
        topic, answers = kafka.topic("lapsed"), kafka.topic("lapsed-scores")
        numbers = lambda count: [json.loads(message.value())["id"] for message in kafka.read("lapsed-scores", count)]
        is_said = lambda words: words in " ".join(first.attempt("status").stdout.split())
        declare("lapsed", topic, answers, start="latest")
        eventually("a node reads the partition", lambda: is_idle_on_partition_0("lapsed"))
        kafka.write("lapsed", messages(1))
        self.assertEqual(numbers(1), [0])
        group = pause("lapsed")
        kafka.write("lapsed", messages(1, 1))
        kafka.admin.delete_consumer_groups([group])[group].result(HANG_SECONDS)
        first.run("job", "resume", "lapsed")
        self.assertEqual(numbers(3), [0, 0, 1])
        eventually("it is said", lambda: is_said(f"the offsets of group {group} have expired or were deleted"))

        pause("lapsed")
        with reader(group) as member:
            member.commit(offsets=[TopicPartition("lapsed", 0, 900)], asynchronous=False)
        first.run("job", "resume", "lapsed")
        eventually("it is said", lambda: is_said("created again or has lost messages: partition 0 at offset 900"))

    def test_a_stream_that_begins_again_is_not_behind_by_what_it_has_answered(self):
        start("rested", kafka.topic("rested"), kafka.topic("rested-scores"))
        kafka.write("rested", messages(300))
        self.once_and_in_order(kafka.read("rested-scores", 300), 300)
        end_workers()
        eventually("it reads again, and nothing waits", lambda: is_idle_on_partition_0("rested"))

    def test_partitions_that_come_later_are_read_within_seconds(self):
        start("grown", kafka.topic("grown"), kafka.topic("grown-scores"))
        kafka.write("grown", messages(1))
        kafka.read("grown-scores", 1)
        kafka.admin.create_partitions([NewPartitions("grown", 4)])["grown"].result(HANG_SECONDS)
        kafka.write("grown", messages(100, 1))
        numbers = [json.loads(message.value())["id"] for message in kafka.read("grown-scores", 101, 45)]
        self.assertEqual(sorted(numbers), list(range(101)))

    def test_the_group_is_the_one_that_is_named_and_who_has_committed_keeps_his(self):
        topic, answers = kafka.topic("grouped"), kafka.topic("grouped-scores")
        kafka.write("grouped", messages(10))
        with here("--from", topic, "--to", answers, "--keep", "id", **{"group.id": "team"}):
            self.once_and_in_order(kafka.read("grouped-scores", 10), 10)
            with reader("team") as team:
                eventually("it has committed", lambda: team.committed([TopicPartition("grouped", 0)], 10)[0].offset == 10)

        topic, answers = kafka.topic("kept"), kafka.topic("kept-scores")
        kafka.write("kept", messages(10))
        # As version 0.1 called it.
        with reader("starling-digits-v2-kept-kept-scores") as before:
            before.commit(offsets=[TopicPartition("kept", 0, 4)], asynchronous=False)
        with here("--from", topic, "--to", answers, "--keep", "id"):
            numbers = [json.loads(message.value())["id"] for message in kafka.read("kept-scores", 6)]
            self.assertEqual(numbers, list(range(4, 10)))

    def test_rows_stand_within_the_messages_of_debezium(self):
        topic, answers = kafka.topic("debezium"), kafka.topic("debezium-scores")
        change = lambda after: json.dumps({"payload": {"before": None, "after": after, "op": "u" if after else "d"}})
        row = json.loads(image(3))
        kafka.write("debezium", [("a", change(row), {}), ("a", change(None), {})])
        declare("debezium", topic, answers, value="payload.after", keep=["id"])
        scored, deleted = kafka.read("debezium-scores", 2)
        self.assertEqual(json.loads(scored.value())["id"], 3)
        self.assertEqual((deleted.key(), deleted.value()), (b"a", None))

    def test_fields_around_the_row_are_copied_and_logged_but_never_reach_the_model(self):
        topic, answers = kafka.topic("envelopes"), kafka.topic("envelopes-scores")
        first.serve("envelopes", "v1", sum_of("a", b=10))
        first.apply("Model", "envelopes", {"capture": {}, "passThrough": ["person"]})
        long = 123456789012345678901
        events = [
            {"id": 1, "person": "ann", "b": 5, "event": {"id": long, "data": {"a": 1}}},
            {"id": 2, "person": "bob", "event": {"data": {"a": 2, "id": 3}}},
        ]
        kafka.write("envelopes", [("a", json.dumps(event), {}) for event in events])
        spec = {"model": "envelopes", "from": topic, "to": answers, "value": "event.data"}
        first.apply("Job", "envelopes", spec | {"keep": ["id", "b", "idd"]})
        started.append("envelopes")
        scored = [json.loads(message.value()) for message in kafka.read("envelopes-scores", 2)]
        self.assertEqual(scored, [{"id": long, "score": 11}, {"id": 3, "score": 12}])

        note = "no message has had 'b', 'idd' of `keep`"
        eventually("the typo is named", lambda: note in first.run("describe", "job", "envelopes"))
        self.assertNotIn("idd", first.attempt("status").stdout)
        people = lambda: sorted(row["person"] for row in first.query("SELECT kept.person AS person FROM envelopes"))
        self.assertEqual(people(), ["ann", "bob"])
        first.run("forget", "envelopes", "--where", "kept.person = 'ann'")
        self.assertEqual(people(), ["bob"])

    def test_a_stream_names_ordinals_also_with_mlservers_conventions(self):
        topic, answers = kafka.topic("ordinals"), kafka.topic("ordinals-scores")
        first.serve("ordinals", "version-2", sum_of("a", b=10))
        first.serve("ordinals", "version-7", sum_of("a", b=20))
        first.apply("Model", "ordinals", {"mlserver": {}})
        kafka.write("ordinals", [("a", json.dumps({"a": 1}), {})])
        first.apply("Job", "ordinals", {"model": "ordinals", "version": "2", "from": topic, "to": answers})
        started.append("ordinals")
        [scored] = kafka.read("ordinals-scores", 1)
        self.assertEqual(json.loads(scored.value())["score"], 21)

    def test_requests_and_tensors_are_answered_in_kind(self):
        topic, answers = kafka.topic("requests"), kafka.topic("requests-scores")
        declare("requests", topic, answers)
        request = {"id": "7", "inputs": [{"name": "pixels", "datatype": "FP32", "shape": [1, 64], "data": [0] * 64}]}
        kafka.write("requests", [("a", json.dumps(request), {})])
        (answer,) = kafka.read("requests-scores", 1)
        answer = json.loads(answer.value())
        self.assertEqual((answer["id"], answer["model_name"]), ("7", "digits"))
        label = answer["outputs"][0]["data"][0]

        topic, answers = kafka.topic("tensors"), kafka.topic("tensors-scores")
        declare("tensors", topic, answers, values="tensors", delivery="atLeastOnce")
        kafka.write("tensors", [("a", np.zeros(64, np.float32).tobytes(), {})])
        (answer,) = kafka.read("tensors-scores", 1)
        outputs = json.loads(dict(answer.headers())["starling-outputs"])
        self.assertEqual(outputs[0], {"name": "output_label", "datatype": "INT64", "shape": [1], "bytes": 8})
        self.assertEqual(np.frombuffer(answer.value()[:8], np.int64)[0], label)

    def test_brokers_that_want_a_password_or_a_token_get_it(self):
        credentials = ScramCredentialInfo(ScramMechanism.SCRAM_SHA_512, 4096)
        upsertion = UserScramCredentialUpsertion("scram", credentials, b"scram-secret")
        kafka.admin.alter_user_scram_credentials([upsertion])["scram"].result(HANG_SECONDS)
        provider = ThreadingHTTPServer(("127.0.0.1", 0), IdentityProvider)
        self.addCleanup(provider.server_close)
        self.addCleanup(provider.shutdown)
        threading.Thread(target=provider.serve_forever).start()
        token = {"token.endpoint.url": f"http://127.0.0.1:{provider.server_port}/token", "client.id": "robot", "client.secret": "42"}
        ways = {
            "PLAIN": {"sasl.username": "plain", "sasl.password": "plain-secret"},
            "SCRAM-SHA-512": {"sasl.username": "scram", "sasl.password": "scram-secret"},
            "OAUTHBEARER": {f"sasl.oauthbearer.{name}": value for name, value in token.items()},
        }
        for mechanism, properties in ways.items():
            with self.subTest(mechanism):
                name = mechanism.lower()
                kafka.topic(name), kafka.topic(f"{name}-scores")
                kafka.write(name, messages(10))
                properties |= {"security.protocol": "SASL_SSL", "sasl.mechanism": mechanism, "ssl.ca.location": kafka.certificate}
                secure = f"kafka://{kafka.secure_address}/{name}"
                with here("--from", secure, "--to", f"{secure}-scores", "--keep", "id", **properties):
                    self.once_and_in_order(kafka.read(f"{name}-scores", 10), 10)

    def test_brokers_are_believed_if_the_machine_trusts_them(self):
        """As those of managed clusters are, without `ssl.ca.location`. A variable of OpenSSL wins."""
        properties = {"security.protocol": "SASL_SSL", "sasl.mechanism": "PLAIN"}
        properties |= {"sasl.username": "plain", "sasl.password": "plain-secret"}
        bundle = tempfile.NamedTemporaryFile("w", suffix=".crt")
        self.addCleanup(bundle.close)
        bundle.write(MACHINES_CERTIFICATES.read_text() + kafka.certificate.read_text())
        bundle.flush()
        mounted = f'mount --bind "$0" {MACHINES_CERTIFICATES} && exec "$@"'
        ways = {
            "trusted": ["unshare", "--map-root-user", "--mount", "sh", "-c", mounted, bundle.name],
            "variable": ["env", f"SSL_CERT_FILE={kafka.certificate}"],
        }
        for name, within in ways.items():
            with self.subTest(name):
                kafka.topic(name), kafka.topic(f"{name}-scores")
                kafka.write(name, messages(10))
                secure = f"kafka://{kafka.secure_address}/{name}"
                with here("--from", secure, "--to", f"{secure}-scores", "--keep", "id", within=within, **properties):
                    self.once_and_in_order(kafka.read(f"{name}-scores", 10), 10)

    def test_extensions_of_tokens_are_refused_at_once(self):
        properties = {"security.protocol": "SASL_SSL", "sasl.mechanism": "OAUTHBEARER"}
        properties["sasl.oauthbearer.extensions"] = "logicalCluster=lkc-1"
        secure = f"kafka://{kafka.secure_address}/cloud"
        with here("--from", secure, "--to", f"{secure}-scores", **properties) as process:
            _, remarks = process.communicate(timeout=30)
            self.assertIn(b"sasl.oauthbearer.extensions is set", remarks)
            self.assertNotEqual(process.returncode, 0)

    def test_a_right_that_is_taken_away_is_waited_for(self):
        kafka.topic("guarded"), kafka.topic("guarded-scores")
        rule = ResourceType.TOPIC, "guarded-scores", ResourcePatternType.LITERAL, "User:plain", "*", AclOperation.WRITE, AclPermissionType.DENY
        kafka.admin.create_acls([AclBinding(*rule)])
        properties = {"security.protocol": "SASL_SSL", "sasl.mechanism": "PLAIN", "ssl.ca.location": kafka.certificate}
        properties |= {"sasl.username": "plain", "sasl.password": "plain-secret"}
        secure = f"kafka://{kafka.secure_address}/guarded"
        kafka.write("guarded", messages(10))
        with here("--from", secure, "--to", f"{secure}-scores", "--keep", "id", **properties) as process:
            self.assertEqual(kafka.read("guarded-scores", 1, 10), [])
            self.assertIsNone(process.poll())
            kafka.admin.delete_acls([AclBindingFilter(*rule)])
            self.once_and_in_order(kafka.read("guarded-scores", 10), 10)

    def test_a_topic_for_dead_letters_that_is_missing_is_named_and_waited_for(self):
        start("picky", kafka.topic("picky"), kafka.topic("picky-scores"))
        kafka.write("picky", [("a", "no JSON", {}), ("a", image(1), {})])
        missing = "the brokers have no topic picky-scores.dead-letters"
        # Kafka's client gives up on a missing topic after 30 seconds, and the stream must name it sooner.
        eventually("it is said", lambda: missing in first.run("status"), 25)
        kafka.topic("picky-scores.dead-letters")
        self.assertEqual(len(kafka.read("picky-scores", 1)), 1)
        self.assertEqual(len(kafka.read("picky-scores.dead-letters", 1)), 1)

    def test_nothing_lies_about_after_a_stream(self):
        start("brief", kafka.topic("brief"), kafka.topic("brief-scores"))
        eventually("somebody reads", lambda: seen("brief"))
        # What ONNX Runtime writes beside them is the node's.
        folders = Path(lying_about.name).glob
        self.assertTrue(list(folders("*/.tmp*")))
        first.run("job", "cancel", started.pop())
        eventually("all is gone", lambda: not list(folders("*/.tmp*")))

    def test_what_keeps_a_stream_is_said(self):
        start("lost", f"kafka://{kafka.address}/nowhere", kafka.topic("found"))
        said = eventually("it is said", lambda: "nknown topic" in first.run("status") and first.run("status"))
        self.assertIn("streamErrors", said)

    def test_a_stream_that_cannot_begin_stands_in_status(self):
        # The same broker, by a name that no node may use.
        afar = f"kafka://{kafka.address}".replace("127.0.0.1", "localhost")
        start("afar", f"{afar}/in", f"{afar}/out")
        started.append("misspelt")
        topic, answers = kafka.topic("misspelt"), kafka.topic("misspelt-scores")
        first.run("run", "digitz", "--from", topic, "--to", answers, "--on-cluster", "--name", "misspelt")
        for name, why in ("afar", f"no node that is there may use {afar}/in"), ("misspelt", "digitz"):
            said = eventually("it is said", lambda: f"job {name}" in first.run("status") and first.run("status"))
            self.assertIn(why, said)

    def test_names_that_no_topic_can_have_are_refused(self):
        topic, answers = kafka.topic("named"), kafka.topic("named-scores")
        with self.assertRaisesRegex(AssertionError, r"spec\.deadLetters: is 'kafka://.*/dlq', .*: write dlq"):
            declare("named", topic, answers, deadLetters=f"kafka://{kafka.address}/dlq")
        started.remove("named")
        with here("--from", f"{topic},old", "--to", answers) as process:
            _, remarks = process.communicate(timeout=HANG_SECONDS)
            self.assertNotEqual(process.returncode, 0)
            self.assertIn(b"no topic is called 'named,old'", remarks)

    def test_without_a_terminal_each_change_is_a_line(self):
        topic, answers = kafka.topic("early"), f"kafka://{kafka.address}/late"
        kafka.write("early", messages(1))
        with here("--from", topic, "--to", answers, "--keep", "id") as process:
            patience = threading.Timer(120, process.kill)
            patience.start()
            self.addCleanup(patience.cancel)
            said = lambda words: next((line for line in process.stderr if words in line), None)
            self.assertTrue(said(b"as group starling-digits-v2-early-late; predictions go to"))
            self.assertTrue(said(b"waits, and tries again: the brokers have no topic late"))
            kafka.topic("late")
            self.assertTrue(said(b"goes on"))

    def test_a_stream_that_waits_is_recorded_once(self):
        with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
            json.dump({"apiVersion": "starling/v1", "kind": "Capture", "metadata": {"name": "digits"}, "spec": {}}, file)
            file.flush()
            first.run("apply", "-f", file.name)
        self.addCleanup(first.run, "delete", "capture", "digits")
        start("patient", kafka.topic("patient"), f"kafka://{kafka.address}/patient-scores")
        kafka.write("patient", messages(1))
        missing = "the brokers have no topic patient-scores"
        # Kafka's client gives up on a missing topic after 30 seconds, and the stream must name it sooner.
        eventually("it is said", lambda: missing in first.run("status"), 25)
        kafka.topic("patient-scores")
        self.assertEqual(len(kafka.read("patient-scores", 1)), 1)
        count = lambda: json.loads(first.run("query", "SELECT count(*) AS count FROM digits", "-o", "json"))
        eventually("the answer is recorded, and no other", lambda: count() == [{"count": 1}])


def asked():
    """Requests that both nodes have counted."""
    series = [f'starling_inference_requests_total{{code="OK",model="digits",version="{version}"}}' for version in ("v1", "v2")]
    return sum(node.metric(one) or 0 for node in (first, second) for one in series)


def image(number, **more):
    return json.dumps({"id": number, "pixels": [0] * 64, **more})


def declare(name, topic, answers, **spec):
    started.append(name)
    manifest = {"apiVersion": "starling/v1", "kind": "Job", "metadata": {"name": name}}
    spec = {"model": "digits", "from": topic, "to": answers, **spec}
    with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
        json.dump(manifest | {"spec": spec}, file)
        file.flush()
        first.run("apply", "-f", file.name)


def pause(name):
    """Cancels the stream that reads the topic of the same name, and returns its group once that is empty."""
    def described():
        names = [one.group_id for one in kafka.admin.list_consumer_groups().result(HANG_SECONDS).valid]
        return [one.result(HANG_SECONDS) for one in kafka.admin.describe_consumer_groups(names).values()]

    reads_it = lambda member: any(one.topic == name for one in member.assignment.topic_partitions)
    (group,) = eventually("it reads", lambda: [one.group_id for one in described() if any(map(reads_it, one.members))])
    first.run("job", "cancel", name)
    eventually("it has stopped reading", lambda: not any(one.members for one in described() if one.group_id == group))
    return group


def end_workers():
    """The processes that answer messages; the nodes start them again."""
    for node in (first, second):
        subprocess.run(["pkill", "--parent", str(node._process.pid), "--full", "work"])


@contextlib.contextmanager
def reader(group):
    """Somebody of this group who reads nothing."""
    consumer = Consumer({"bootstrap.servers": kafka.address, "group.id": group, "enable.auto.commit": False})
    try:
        yield consumer
    finally:
        consumer.close()


def write_with_header(topic, key, value, header):
    """With a name that is no text, as clients in C and Go can: the library beneath the one in Python sends it."""
    folder = Path(confluent_kafka.__file__).parents[1] / "confluent_kafka.libs"
    library, said = ctypes.CDLL(str(next(folder.glob("librdkafka*.so*")))), ctypes.create_string_buffer(512)
    library.rd_kafka_conf_new.restype = library.rd_kafka_new.restype = ctypes.c_void_p
    settings = ctypes.c_void_p(library.rd_kafka_conf_new())
    library.rd_kafka_conf_set(settings, b"bootstrap.servers", kafka.address.encode(), said, len(said))
    producer = ctypes.c_void_p(library.rd_kafka_new(0, settings, said, len(said)))
    # By rdkafka.h, each field follows its number: 1 topic, 4 value, 5 key, 7 flags (2: copy), 9 header; 0 ends them.
    size = ctypes.c_size_t
    fields = [1, topic.encode(), 5, key, size(len(key)), 4, value, size(len(value)), 7, 2, 9, header, b"1", size(1), 0]
    if library.rd_kafka_producev(producer, *fields) or library.rd_kafka_flush(producer, 10_000):
        raise AssertionError("the broker does not take it")
    library.rd_kafka_destroy(producer)


@contextlib.contextmanager
def here(*words, within=(), **properties):
    """`starling run` without a cluster, as long as it is needed. `within`: a command that starts it."""
    with tempfile.NamedTemporaryFile("w") as file:
        file.writelines(f"{name}={value}\n" for name, value in properties.items())
        file.flush()
        environment = {"ORT_DYLIB_PATH": str(FETCHED_RUNTIME), **os.environ, "STARLING_KAFKA_PROPERTIES": file.name}
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        with subprocess.Popen([*within, BINARY, "run", MODELS / "digits-v2.onnx", *words], env=environment, **pipes) as process:
            try:
                yield process
            finally:
                process.kill()


class IdentityProvider(BaseHTTPRequestHandler):
    """Gives a token to whoever knows the secret."""

    def do_POST(self):
        form = self.rfile.read(int(self.headers["Content-Length"]))
        known = "Basic " + base64.b64encode(b"robot:42").decode()
        is_known = self.headers["Authorization"] == known and form == b"grant_type=client_credentials"
        now = int(time.time())
        parts = {"alg": "none"}, {"sub": "robot", "iat": now, "exp": now + 300}
        token = "".join(base64.urlsafe_b64encode(json.dumps(part).encode()).decode().rstrip("=") + "." for part in parts)
        answer = json.dumps({"access_token": token, "expires_in": 300}).encode()
        self.send_response(200 if is_known else 401)
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def log_message(self, *_):
        pass


def is_idle_on_partition_0(name):
    """A node that is still connecting has a row of zeros too, but no partition."""
    # Node, partition, messages since its process began, per second, behind, latency.
    return re.search(r"^\d+ +0 +0 +0 +0 +0 ms", first.run("describe", "job", name), re.MULTILINE)


def seen(name):
    described = first.run("describe", "job", name)
    return described if "PARTITIONS" in described else None


if __name__ == "__main__":
    unittest.main()
