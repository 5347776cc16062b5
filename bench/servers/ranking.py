"""Measures the request rate of a recommender beside a FastAPI service that does the same.

    make bench-ranking        (QUICK=1: one short round)

A request has the ids of one user and 200 candidates. Each server reads 10 features of the user and 10 of each item from
Redis, without a cache, scores them with a LightGBM ranker of 100 trees, and returns the best ten. Both must give the
same response. FastAPI runs with one worker and with two, and the faster counts. The servers, Redis and wrk share all
cores. The servers take turns in each round, and a ratio is the median of the rounds' ratios.
"""

import argparse
import signal
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from statistics import median

import lightgbm
import numpy as np
from compare import POINTS, STARLING, TOLERANCE, measure
from load import Request
from ports import free_port
from redis_server import Redis
from servers import Launcher, Server

from node import Node

CANDIDATES, TOP, TREES, TARGET = 200, 10, 100, 1.8
FEATURES = {entity: [f"{entity}_{number}" for number in range(10)] for entity in ("user", "item")}
IDS = {"user": ["u1"], "item": [f"i{number}" for number in range(CANDIDATES)]}
BODY = {"user_id": IDS["user"][0], "item_id": IDS["item"]}


def prepare(folder: Path, redis: Redis) -> None:
    """Train the ranker, and store the features."""
    random, names = np.random.default_rng(1), FEATURES["user"] + FEATURES["item"]
    rows = random.normal(size=(20_000, len(names)))
    users, items = np.hsplit(rows, 2)
    clicks = (users * items).sum(axis=1) + items[:, 0] > 3
    data = lightgbm.Dataset(rows, clicks, group=[20] * 1_000, feature_name=names)
    lightgbm.train({"objective": "lambdarank", "verbose": -1}, data, TREES).save_model(folder / "ranker.txt")
    for entity, fields in FEATURES.items():
        for key in IDS[entity]:
            redis.put(f"{entity}:{key}", **{field: round(random.normal(), 4) for field in fields})


def starling(launcher: Launcher, redis: Redis) -> Server:
    node = Node("--log-level", "error")
    launcher.stack.callback(node.stop)
    for entity in FEATURES:
        node.apply(
            "Lookup", entity, {"redis": {"url": redis.url, "key": f"{entity}:{{{entity}_id}}"}, "deadline": "5s"}
        )
    spec = {
        "versions": {"v1": {"artifact": launcher.folder / "ranker.txt"}},
        "route": {"v1": "100%"},
        "inputs": {field: {"lookup": entity} for entity, fields in FEATURES.items() for field in fields},
        "rank": {"items": "item_id", "top": TOP},
    }
    node.apply("Model", "feed", spec)
    return Server(STARLING, lambda *_: Request(int(node.rest.rsplit(":", 1)[1]), "/v1/models/feed:predict", BODY))


def fastapi(launcher: Launcher, redis: Redis, workers: int) -> Server:
    port = free_port()
    server = Server("FastAPI", lambda *_: Request(port, "/predict", BODY), settings=f"workers: {workers}")
    command = f"uvicorn in_fastapi_ranker:app --host 127.0.0.1 --port {port} --workers {workers}"
    launcher.start(command, server.request, "interop", REDIS_URL=redis.url, BENCH_TOP=str(TOP))
    return server


def check_rankings(servers: list[Server]) -> None:
    ours, *others = (server.request([], 1).send() for server in servers)
    for other in others:
        np.testing.assert_equal([row["item_id"] for row in ours], [row["item_id"] for row in other])
        np.testing.assert_allclose([row["output"] for row in ours], [row["output"] for row in other], atol=TOLERANCE)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="one round of one second")
    rounds, seconds = (1, 1) if parser.parse_args().quick else (5, 2)
    # The servers are ended while the stack unwinds.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with ExitStack() as stack:
        launcher, redis = Launcher(Path(stack.enter_context(tempfile.TemporaryDirectory())), stack), Redis()
        stack.callback(redis.stop)
        prepare(launcher.folder, redis)
        servers = [starling(launcher, redis), fastapi(launcher, redis, 1), fastapi(launcher, redis, 2)]
        check_rankings(servers)
        for point in "1x1", "1x32":
            (_, ours), (rival, theirs) = measure(servers, "ranker", point, rounds, seconds).items()
            ratio = median(a / b for a, b in zip(ours, theirs, strict=True))
            print(
                f"connections: {POINTS[point][1]}, requests/s: Starling {median(ours):,.0f},",
                f"FastAPI ({rival.settings}) {median(theirs):,.0f}, ratio: {ratio:.2f} (target ≥ {TARGET})",
            )


if __name__ == "__main__":
    main()
