"""Kafka streams whose feature store is slow, is down or fails for one id, with a real broker and a real Redis."""

import json
import threading
import time
import unittest

import pytest
from redis_server import Redis
from stores import Kafka
from sum_model import sum_of
from test_lookups import KEY, Feast, incomes

from node import Node, eventually

pytestmark = pytest.mark.long


def setUpModule():
    global kafka, node
    kafka = Kafka()
    unittest.addModuleCleanup(kafka.stop)
    node = Node("--job-places", f"kafka://{kafka.address}")
    unittest.addModuleCleanup(node.stop)


def deploy(name, **store):
    """Creates a lookup, a model and its input topic. The model predicts 501 with the stored income, and 1 without."""
    node.serve(name, "v1", sum_of("age", "income"))
    node.apply("Lookup", name, store)
    node.apply("Model", name, {"inputs": {"income": {"lookup": name, "default": 0}}})
    request = {"customer_id": "c-17", "age": 1}
    eventually(
        "the lookup works", lambda: json.loads(node.post(f"/v1/models/{name}:predict", request)[2]) == {"score": 501}
    )
    kafka.topic(name)


def send(topic, customer_ids):
    kafka.write(topic, [(one, json.dumps({"customer_id": one, "age": 1}), {}) for one in customer_ids])


def scores(topic, count):
    return [json.loads(message.value())["score"] for message in kafka.read(topic, count)]


class Streams(unittest.TestCase):
    def start(self, model, job, *flags):
        """The job writes to a topic of its own name."""
        topics = ("--from", f"kafka://{kafka.address}/{model}", "--to", kafka.topic(job))
        node.run("run", model, *topics, "--on-cluster", "--name", job, *flags)
        self.addCleanup(node.run, "job", "cancel", job)

    def test_a_backlog_gets_stored_values_from_a_store_that_serves_one_call_at_a_time(self):
        worker = threading.Lock()

        def slow_incomes(entities):
            # The backlog takes far longer than the default deadline of 100 ms.
            with worker:
                time.sleep(0.004)
            return incomes(entities)

        deploy("backlog", feast=Feast(self, slow_incomes).spec())
        send("backlog", ["c-17"] * 500)
        self.start("backlog", "backlog-scores")
        self.assertEqual(scores("backlog-scores", 500), [501] * 500)

    def test_an_id_for_which_the_store_fails_does_not_block_the_stream(self):
        deploy("mixed", feast=Feast(self, incomes).spec())
        send("mixed", ["c-17", "new", "c-17"])
        self.start("mixed", "mixed-scores")
        self.assertEqual(scores("mixed-scores", 3), [501, 1, 501])

    def test_unknown_ids_cost_only_their_own_rows_and_no_id_is_fetched_twice(self):
        asked = []

        def known_incomes(entities):
            asked.extend(entities["customer_id"])
            return {"derived__income": [None if one.startswith("new") else 500 for one in entities["customer_id"]]}

        deploy("strict", feast=Feast(self, known_incomes).spec())
        node.apply("Model", "strict", {"inputs": {"income": {"lookup": "strict"}}})
        ids = [f"{'new' if number % 20 == 7 else 'old'}-{number}" for number in range(200)]
        lines = "".join(json.dumps({"customer_id": one, "age": 1}) + "\n" for one in ids)
        piped = ("--from", "-", "--to", "-", "--format", "ndjson")
        done = node.attempt("run", "strict", *piped, "--max-errors", 10, text=lines)
        self.assertEqual([json.loads(line)["score"] for line in done.stdout.splitlines()], [501] * 190)
        self.assertEqual(done.stderr.count("input 'income' has no default"), 10)
        self.assertEqual(sorted(one for one in asked if one != "c-17"), sorted(ids))

    def test_a_stream_waits_for_its_store_unless_it_asks_for_defaults(self):
        store = Redis()
        self.addCleanup(store.stop)
        store.put("customer:c-17", income=500)
        deploy("outage", redis={"url": store.url, "key": KEY})
        store.end()
        send("outage", ["c-17", "nobody", "c-17"])
        self.start("outage", "waiting")
        self.start("outage", "hurried", "--on-outage", "default")
        self.assertRegex(node.run("get", "job", "hurried", "-o", "yaml"), r"onOutage\W+default")
        self.assertEqual(scores("hurried", 3), [1, 1, 1])

        def shows_the_reason():
            shown = " ".join(node.run("status").split())
            return "job waiting" in shown and "lookup 'outage'" in shown

        eventually("the status shows why the stream waits", shows_the_reason)
        store.start()
        self.assertEqual(scores("waiting", 3), [501, 1, 501], "only an id that the store lacks gets the default")


if __name__ == "__main__":
    unittest.main()
