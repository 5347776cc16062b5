"""Creates the example's topics, and writes the first customers of customers.csv to the topic `customers`."""

import csv
import itertools
import json
import sys
from pathlib import Path

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

BROKER = "localhost:9092"
TOPICS = ["customers", "churn-scores", "churn-scores.dead-letters"]
CUSTOMERS = Path(__file__).parent / "../churn/customers.csv"
FEATURES = ["tenure", "monthly_charges", "support_calls"]
MESSAGES = 3
TIMEOUT_SECONDS = 60


def create_topics() -> None:
    admin = AdminClient({"bootstrap.servers": BROKER})
    existing = admin.list_topics(timeout=TIMEOUT_SECONDS).topics
    for topic in TOPICS:
        if topic not in existing:
            admin.create_topics([NewTopic(topic, num_partitions=1)])[topic].result(TIMEOUT_SECONDS)


def main() -> None:
    create_topics()
    producer = Producer({"bootstrap.servers": BROKER, "enable.idempotence": True, "log_level": 3})
    with CUSTOMERS.open(newline="") as file:
        for row in itertools.islice(csv.DictReader(file), MESSAGES):
            message = json.dumps({"customer_id": row["customer_id"]} | {name: float(row[name]) for name in FEATURES})
            producer.produce("customers", key=row["customer_id"], value=message)
            print(message)
    if producer.flush(TIMEOUT_SECONDS):
        sys.exit(f"the broker at {BROKER} did not accept the messages")


if __name__ == "__main__":
    main()
