"""Keeps two nodes under a steady load, and checks that their memory, threads, files and journals level off.

The load has logging, a lookup, a shadow, feedback, quality, drift, pushes and deletes. Timers and retentions are
shortened, so that every clean-up runs many times. The last third of the run is compared with the one before it.
"""

import argparse
import itertools
import os
import random
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from redis_server import Redis
from sum_model import sum_of

from node import Node, paths_under

CUSTOMERS = 1000
REQUESTS_PER_ROUND = 50
ROUND_SECONDS = 5
FLAGS = ["--record-interval", "2s", "--feedback-horizon", "1m", "--decision-records", "500"]
# A measure has levelled off if it grows by no more than this share, or by no more than its allowance.
GROWTH_MAX = 0.1
ALLOWANCES = {"memory KiB": 0, "threads": 1, "open files": 2, "files": 20, "record KiB": 64, "feedback KiB": 8}


def sizes(folder):
    found = []
    for path in paths_under(folder):
        with suppress(FileNotFoundError):
            found += [path.stat().st_size] if path.is_file() else []
    return found


def measure(node):
    process = Path(f"/proc/{node.process_id()}")
    status = dict(line.split(":", 1) for line in (process / "status").read_text().splitlines())
    return {
        "memory KiB": int(status["RssAnon"].split()[0]),
        "threads": int(status["Threads"]),
        "open files": len(os.listdir(process / "fd")),
        "files": len(sizes(node.data)),
        "record KiB": sum(sizes(node.data / "record")) / 1024,
        "feedback KiB": sum(sizes(node.data / "feedback")) / 1024,
    }


def declare(node, redis, folder):
    for customer in range(CUSTOMERS):
        redis.put(f"customer:{customer}", y=customer % 10 / 20)
    lookup = {"redis": {"url": redis.url, "key": "customer:{customer}"}, "deadline": "5s", "cache": "10s"}
    node.apply("Lookup", "customers", lookup)
    (folder / "1.onnx").write_bytes(sum_of("x", "y"))
    (folder / "2.onnx").write_bytes(sum_of("x"))
    versions = {f"v{number}": {"artifact": folder / f"{number}.onnx"} for number in (1, 2)}
    spec = {"versions": versions, "route": {"v1": "100%"}, "shadows": [{"version": "v2", "comparison": "exact"}]}
    spec |= {"passThrough": ["region"], "inputs": {"y": {"lookup": "customers"}}, "capture": {"retention": "1m"}}
    node.apply("Model", "soak", spec | {"quality": {"labels": "feedback", "score": "score", "segments": ["region"]}})
    (folder / "training.csv").write_text("x,y\n" + "".join(f"{n / 400},{n % 10 / 20}\n" for n in range(200)))
    node.run("drift", "soak", "--reference", folder / "training.csv")
    node.apply("Alert", "coverage", {"when": {"signal": "labelCoverage", "below": "10%"}})
    node.apply("Alert", "drift", {"when": {"signal": "drift", "above": "50%"}})


def one_round(number, nodes, folder, draw):
    for _ in range(REQUESTS_PER_ROUND):
        row = {"x": draw.random() / 2, "customer": draw.randrange(CUSTOMERS), "region": draw.choice("abc")}
        status, headers, text = draw.choice(nodes).post("/v1/models/soak:predict", row)
        assert status == 200, text
        feedback = {
            "decision": headers["x-starling-decision"],
            "value": draw.randrange(2),
            "unit": str(row["customer"]),
        }
        status, _, text = draw.choice(nodes).post("/v1/feedback", feedback)
        assert status == 200, text
    node, name = nodes[number % 2], f"brief-{number}"
    (folder / "brief.onnx").write_bytes(sum_of(f"x{number}"))
    node.run("model", "push", name, folder / "brief.onnx")
    assert node.post(f"/v1/models/{name}:predict", {f"x{number}": 1})[0] == 200
    node.run("model", "delete", name)
    if number % 6 == 5:
        node.run("quality", "soak")
        node.run("drift", "soak")


def report(samples):
    """Prints the median of each third of the run. Returns whether everything has levelled off."""
    print(f"{'':22}{'first':>10}{'second':>10}{'last':>10}")
    is_level, third = True, len(samples) // 3
    for node, name in itertools.product(range(len(samples[0])), ALLOWANCES):
        values = [sample[node][name] for sample in samples[-3 * third :]]
        first, second, last = (statistics.median(values[part * third : (part + 1) * third]) for part in range(3))
        grows = last - second > max(second * GROWTH_MAX, ALLOWANCES[name])
        is_level &= not grows
        print(f"node {node + 1} {name:15}{first:10.0f}{second:10.0f}{last:10.0f}{'  still grows' if grows else ''}")
    return is_level


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=20)
    minutes = parser.parse_args().minutes
    os.environ["STARLING_TEST_SPEEDUP"] = "360"
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="starling-soak-")))
        redis, nodes = Redis(), []
        stack.callback(redis.stop)
        for _ in range(2):
            nodes.append(Node(*FLAGS, *(["--join", nodes[0].peer] if nodes else [])))
            stack.callback(nodes[-1].stop)
        declare(nodes[0], redis, folder)
        nodes[1].run("get", "alerts")
        samples, draw, start = [], random.Random(1), time.monotonic()
        while time.monotonic() < start + 60 * minutes:
            one_round(len(samples), nodes, folder, draw)
            samples.append([measure(node) for node in nodes])
            time.sleep(max(0, start + len(samples) * ROUND_SECONDS - time.monotonic()))
        print(f"{len(samples) * REQUESTS_PER_ROUND} predictions with feedback, {len(samples)} pushes and deletes")
        sys.exit(0 if report(samples) else 1)


if __name__ == "__main__":
    main()
