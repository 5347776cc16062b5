"""Measures streams: a model between two topics beside a bare loop that copies one to the other.

    make bench-streams        (QUICK=1: one round of less; ROUNDS=7; ONLY='rate latency lookup')
"""

import argparse
import atexit
import json
import statistics
import subprocess
import sys
import threading
import time

from confluent_kafka import OFFSET_END, Consumer, KafkaException, Producer, TopicPartition

from node import Node, eventually
from redis_server import Redis
from stores import Kafka
from sum_model import sum_of

TARGETS = (
    "a node has at least 1.5 times the loop's rate on 4 partitions and 1.0 times on 120, at most 1.25 times its"
    " latency plus 0.5 ms, and at least 0.69 of its own rate with Redis"
)
MODEL = "tests/models/tiny/tiny.onnx"
PARTITIONS = 4
MANY_PARTITIONS = 120
TRANSACTION_MAX = 5_000
RATES = (20, 100, 2_000)
DELIVERIES = ("exactlyOnce", "atLeastOnce")
FEATURES = [f"f{number}" for number in range(20)]
CUSTOMERS = 1_000


def copy(address, source, target, delivery):
    """What one would write by hand, with the client's waits tuned away: all that has come is committed together."""
    has_transactions = delivery == "exactlyOnce"
    settings = {"bootstrap.servers": address, "group.id": target, "isolation.level": "read_committed"}
    consumer = Consumer(settings | {"auto.offset.reset": "earliest", "enable.auto.commit": False, "fetch.queue.backoff.ms": 10})
    settings = {"bootstrap.servers": address, "enable.idempotence": True, "linger.ms": 0, "retry.backoff.ms": 2}
    producer = Producer(settings | ({"transactional.id": target} if has_transactions else {}))
    if has_transactions:
        producer.init_transactions()
    consumer.subscribe([source])
    while True:
        first = consumer.poll(1)
        if first is None:
            continue
        if has_transactions:
            producer.begin_transaction()
        for message in [first, *consumer.consume(TRANSACTION_MAX - 1, 0)]:
            producer.produce(target, message.value(), message.key())
        if has_transactions:
            positions = consumer.position(consumer.assignment())
            producer.send_offsets_to_transaction(positions, consumer.consumer_group_metadata())
            producer.commit_transaction()
        else:
            producer.flush()
            consumer.commit(asynchronous=True)


class Contestants:
    def __init__(self, starling, kafka, node):
        self.starling, self.kafka, self.node, self.turn = starling, kafka, node, 0

    def start(self, who, source, partitions=PARTITIONS, delivery=DELIVERIES[0]):
        """Gives the topic that it writes to, and what ends it."""
        self.turn += 1
        target = f"{who.replace(' ', '-')}-{self.turn}"
        addresses = {"from": f"kafka://{self.kafka.address}/{source}", "to": self.kafka.topic(target, partitions)}
        if who in ("a node", "sent", "stored"):
            model = "tiny" if who == "a node" else who
            self.node.apply("Job", target, {"model": model, **addresses, "keep": ["id"], "delivery": delivery})
            return target, lambda: self.node.run("job", "cancel", target)
        if who == "copy":
            command = [sys.executable, __file__, "--copy", self.kafka.address, source, target, delivery]
        else:
            command = [self.starling, "run", MODEL, "--from", addresses["from"], "--to", addresses["to"], "--keep", "id"]
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        atexit.register(process.kill)
        return target, lambda: (process.terminate(), process.wait())


def alternating(names, rounds):
    """Every second round goes backwards, so that nobody always comes after the same one."""
    for number in range(rounds):
        yield from names if number % 2 == 0 else reversed(names)


def ends(watcher, topic, partitions):
    """The end offset of each partition, in one request."""
    latest = [TopicPartition(topic, number, OFFSET_END) for number in range(partitions)]
    try:
        return [max(0, partition.offset) for partition in watcher.offsets_for_times(latest, 30)]
    except KafkaException:  # The topic is a moment old.
        return []


def messages(begin, end):
    for number in range(begin, end):
        row = {"id": number, "x": [(number * 31 + column) % 17 / 16 for column in range(64)]}
        yield f"key-{number % 1_000}", json.dumps(row), {}


def with_and_without_lookup(contestants, redis, rounds, total):
    """The rates of one model whose 20 features come with each message, and from Redis."""
    kafka, node = contestants.kafka, contestants.node
    features = lambda customer: {name: (customer * 31 + at) % 17 / 16 for at, name in enumerate(FEATURES)}
    for customer in range(CUSTOMERS):
        redis.put(f"customer:{customer}", **features(customer))
    node.apply("Lookup", "customers", {"redis": {"url": redis.url, "key": "customer:{customer}"}})
    rates = {"sent": [], "stored": []}
    for who, fields in (("sent", features), ("stored", lambda customer: {"customer": customer})):
        node.serve(who, "v1", sum_of(*FEATURES))
        kafka.topic(who, PARTITIONS)
        kafka.write(who, ((f"key-{n % CUSTOMERS}", json.dumps({"id": n, **fields(n % CUSTOMERS)}), {}) for n in range(total)))
    node.apply("Model", "stored", {"inputs": {name: {"lookup": "customers", "override": True} for name in FEATURES}})
    for who in alternating(rates, rounds):
        rates[who].append(rate(contestants, who, who, total))
    sent, stored = (statistics.median(rates[who]) for who in ("sent", "stored"))
    ratio = statistics.median(a / b for a, b in zip(rates["stored"], rates["sent"]))
    print(f"20 features from Redis / in the message: {ratio:.2f} ({stored:,.0f} and {sent:,.0f} messages/s)")


def rate(contestants, who, source, total, partitions=PARTITIONS):
    """From the first answers to the last; reads none of them, which would take the cores from a fast one."""
    target, stop = contestants.start(who, source, partitions)
    watcher = Consumer({"bootstrap.servers": contestants.kafka.address, "group.id": "watcher"})

    def written():
        return sum(ends(watcher, target, partitions))

    deadline, first = time.monotonic() + 600, 0
    while not first:
        if time.monotonic() > deadline - 540:
            raise SystemExit(f"{who}: no answer came within a minute")
        time.sleep(0.02)
        first, began = written(), time.monotonic()
    while (now := written()) < total and time.monotonic() < deadline:
        time.sleep(0.02)
    seconds = time.monotonic() - began
    watcher.close()
    stop()
    return (now - first) / seconds


def with_a_backlog(contestants, rounds, total):
    for partitions, names in ((PARTITIONS, ("copy", "here", "a node")), (MANY_PARTITIONS, ("copy", "a node"))):
        source = f"rows-{partitions}"
        contestants.kafka.topic(source, partitions)
        contestants.kafka.write(source, messages(0, total))
        rates = {who: [] for who in names}
        for who in alternating(names, rounds):
            rates[who].append(rate(contestants, who, source, total, partitions))
        for who in names:
            ratio = statistics.median(a / b for a, b in zip(rates[who], rates["copy"]))
            print(f"{partitions:3} partitions, {who:6} {statistics.median(rates[who]):9,.0f} messages/s {ratio:5.2f} / copy", flush=True)


class RunningStream:
    """It runs through all rounds, because a rebalance would spoil one."""

    def __init__(self, contestants, who, delivery):
        kafka, self.who, self.sent = contestants.kafka, who, 0
        self.source = f"single-{contestants.turn}"
        kafka.topic(self.source, PARTITIONS)
        self.target, self.stop = contestants.start(who, self.source, delivery=delivery)
        # Without a limit on the requests under way, each message gets its own, and they queue up in a busy broker.
        self.producer = Producer({"bootstrap.servers": kafka.address, "linger.ms": 0, "max.in.flight": 1})
        settings = {"bootstrap.servers": kafka.address, "group.id": f"reader-{self.target}", "enable.auto.commit": False}
        self.reader = Consumer(settings | {"auto.offset.reset": "earliest", "isolation.level": "read_committed"})
        self.reader.subscribe([self.target])
        self.watcher = Consumer(settings)
        self.measure(RATES[1], 1)

    def measure(self, per_second, seconds):
        """The median and p99 of the milliseconds from a message's sending to its committed answer, and markers a second."""
        count, sent = seconds * per_second, {}
        prepared = list(enumerate(messages(self.sent, self.sent + count), self.sent))
        self.sent += count
        before = sum(ends(self.watcher, self.target, PARTITIONS))

        def send():
            began = time.monotonic()
            for place, (number, (_, value, _)) in enumerate(prepared):
                time.sleep(max(0, began + place / per_second - time.monotonic()))
                sent[number] = time.monotonic()
                self.producer.produce(self.source, value, f"key-{number % 1_000}")
            self.producer.flush(10)

        thread, taken = threading.Thread(target=send), []
        thread.start()
        while len(taken) < count:
            message = self.reader.poll(30)
            if message is None:
                raise SystemExit(f"{self.who}: only {len(taken)} of {count} answers came")
            taken.append((time.monotonic() - sent[json.loads(message.value())["id"]]) * 1_000)
        thread.join()
        markers = sum(ends(self.watcher, self.target, PARTITIONS)) - before - count
        return statistics.median(taken), statistics.quantiles(taken, n=100, method="inclusive")[98], markers / seconds


def latencies(contestants, rounds, seconds):
    print(f"{'delivery':12} {'sent/s':>6} {'':6} {'p50 ms':>7} {'limit':>7} {'p99 ms':>7} {'limit':>7} {'markers/s':>10}")
    for delivery in DELIVERIES:
        streams = {who: RunningStream(contestants, who, delivery) for who in ("copy", "a node")}
        for per_second in RATES:
            measured = {who: [] for who in streams}
            for who in alternating(streams, rounds):
                measured[who].append(streams[who].measure(per_second, seconds))
            medians = {who: [statistics.median(figure) for figure in zip(*measured[who])] for who in streams}
            for who, (p50, p99, markers) in medians.items():
                limits = ["" if who == "copy" else f"{1.25 * figure + 0.5:.1f}" for figure in medians["copy"][:2]]
                print(
                    f"{delivery:12} {per_second:6} {who:6} {p50:7.1f} {limits[0]:>7} {p99:7.1f} {limits[1]:>7} {markers:10,.0f}",
                    flush=True,
                )
        for stream in streams.values():
            stream.stop()
            stream.reader.close()
            stream.watcher.close()


def main(starling, is_quick, rounds, only):
    print(f"targets: {TARGETS}", flush=True)
    rounds, total, seconds = (1, 50_000, 5) if is_quick else (rounds, 400_000, 5)
    kafka, redis, node = Kafka(), Redis(), None
    try:
        node = Node("--job-places", f"kafka://{kafka.address}")
        node.serve("tiny", "v1", MODEL)
        eventually("jobs are known", lambda: "Job" not in node.run("get", "jobs"))
        contestants = Contestants(starling, kafka, node)
        # The rates come first, because the broker is slow until Java has compiled its code.
        if "rate" in only:
            with_a_backlog(contestants, rounds, total)
        if "latency" in only:
            latencies(contestants, rounds, seconds)
        if "lookup" in only:
            with_and_without_lookup(contestants, redis, rounds, total)
    finally:
        if node:
            node.stop()
        redis.stop()
        kafka.stop()


if __name__ == "__main__":
    if sys.argv[1] == "--copy":
        copy(*sys.argv[2:])
    parser = argparse.ArgumentParser()
    parser.add_argument("starling")
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--rounds", type=int, default=7)
    parts = ("rate", "latency", "lookup")
    parser.add_argument("--only", nargs="+", choices=parts, default=parts)
    arguments = parser.parse_args()
    main(arguments.starling, arguments.quick, arguments.rounds, arguments.only)
