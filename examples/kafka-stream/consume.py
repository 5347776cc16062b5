"""Prints the first predictions in the topic `churn-scores`, each with the version that made it."""

import sys
import uuid

from confluent_kafka import Consumer

BROKER = "localhost:9092"
MESSAGES = 3
TIMEOUT_SECONDS = 120


def main() -> None:
    consumer = Consumer(
        {
            "bootstrap.servers": BROKER,
            "group.id": f"example-{uuid.uuid4()}",
            "auto.offset.reset": "earliest",
            # Starling writes in transactions. With this setting, a consumer sees each prediction exactly once.
            "isolation.level": "read_committed",
        }
    )
    consumer.subscribe(["churn-scores"])
    messages = consumer.consume(MESSAGES, TIMEOUT_SECONDS)
    consumer.close()
    for message in messages:
        if message.error():
            sys.exit(str(message.error()))
        version = dict(message.headers())["starling-version"]
        print(version.decode(), message.value().decode())
    if len(messages) < MESSAGES:
        sys.exit("predictions are missing: see `starling describe job churn-stream`")


if __name__ == "__main__":
    main()
