"""Streams under a backlog, while nodes, the broker and a Redis primary are killed."""

import json
import tempfile
import unittest
from pathlib import Path

from redis_server import RedisCluster
from stores import Kafka
from sum_model import sum_of

from node import Node, eventually

CUSTOMERS = 500
BURST = 6_000


class StreamFailures(unittest.TestCase):
    def started(self, server):
        self.addCleanup(server.stop)
        return server

    def test_every_message_is_scored_once_and_with_its_stored_features(self):
        kafka, redis = self.started(Kafka()), self.started(RedisCluster())
        places = ["--job-places", f"kafka://{kafka.address}"]
        nodes = [self.started(Node(*places))]
        nodes += [self.started(Node(*places, "--join", nodes[0].peer)) for _ in range(2)]
        eventually("all vote", lambda: "learner" not in nodes[0].run("get", "nodes"), 120)
        for customer in range(CUSTOMERS):
            redis.put(f"customer:{customer}", income=customer + 1)
        eventually("the replicas have everything", redis.is_replicated, 60)
        model = Path(self.enterContext(tempfile.TemporaryDirectory()), "m.onnx")
        model.write_bytes(sum_of("age", "income"))
        nodes[0].apply("Lookup", "store", {"redis": {"url": redis.url, "key": "customer:{customer}"}})
        inputs = {"income": {"lookup": "store", "default": -1}}
        nodes[0].apply("Model", "m", {"versions": {"v1": {"artifact": model}}, "route": {"v1": 100}, "inputs": inputs})
        topics = {"from": kafka.topic("in", 6), "to": kafka.topic("out", 6)}
        nodes[0].apply("Job", "scores", {"model": "m", "keep": ["id"], **topics})

        failures = [
            lambda: kafka.read("out", 1),
            nodes[1].kill,
            lambda: (kafka.crash(), kafka.start()),
            redis.nodes[0].process.kill,
            lambda: None,
        ]
        for turn, fail in enumerate(failures):
            numbers = range(turn * BURST, (turn + 1) * BURST)
            rows = ({"id": number, "customer": number % CUSTOMERS, "age": 0} for number in numbers)
            kafka.write("in", ((str(row["customer"]), json.dumps(row), {}) for row in rows))
            fail()
        total = len(failures) * BURST
        scored = sorted(
            (row["id"], row["score"]) for row in (json.loads(it.value()) for it in kafka.read("out", total, 400))
        )
        self.assertEqual(len(scored), total)
        self.assertEqual([row for number, row in enumerate(scored) if row != (number, number % CUSTOMERS + 1)], [])

    def test_every_committed_prediction_is_in_the_log_after_kills_under_a_backlog(self):
        kafka = self.started(Kafka())
        node = self.started(Node("--job-places", f"kafka://{kafka.address}"))
        node.serve("m", "v1", sum_of("age"))
        node.apply("Model", "m", {"capture": {}})
        topics = {"from": kafka.topic("in", 120), "to": kafka.topic("out")}
        total = 10 * BURST
        kafka.write("in", ((str(number), json.dumps({"age": number}), {}) for number in range(total)))
        node.apply("Job", "scores", {"model": "m", **topics})
        for _ in range(2):
            counted = lambda: node.metric('starling_inference_requests_total{code="OK",model="m",version="v1"}') or 0
            eventually("it has scored some", lambda counted=counted: counted() > BURST, 120)
            node.kill()
            node.start_again()
        committed = {dict(it.headers())["starling-decision"].decode() for it in kafka.read("out", total, 400)}
        logged = node.run("query", "SELECT decision FROM m", "-o", "csv").split()
        self.assertEqual((len(committed), committed - set(logged)), (total, set()))


if __name__ == "__main__":
    unittest.main()
