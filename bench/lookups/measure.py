"""Measures the latency that a Redis lookup adds to a prediction, relative to a bare HMGET.

    make bench-lookups        (QUICK=1: one short round; AGAINST=BINARY: also a model without lookups on that binary)

All clients send prepared bytes over a plain socket, one request at a time, in alternating rounds.
"""

import argparse
import contextlib
import json
import socket
import tempfile
import time
from pathlib import Path
from statistics import median

from redis_server import Redis, packed
from sum_model import sum_of

import node

FEATURE_COUNTS = (4, 40)


class Probe:
    """A connection that repeats one request. A response is complete when it ends with `ending`."""

    def __init__(self, address: str, request: bytes, ending: bytes) -> None:
        host, port = address.rsplit(":", 1)
        self.connection = socket.create_connection((host, int(port)))
        self.connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.request, self.ending = request, ending
        self.medians: list[float] = []

    def exchange(self) -> bytes:
        self.connection.sendall(self.request)
        response = self.connection.recv(65_536)
        while not response.endswith(self.ending):
            response += self.connection.recv(65_536)
        return response

    def measure(self, requests: int) -> None:
        times = []
        for _ in range(requests):
            began = time.perf_counter_ns()
            response = self.exchange()
            times.append(time.perf_counter_ns() - began)
            if not response.startswith((b"HTTP/1.1 200", b"*")):
                raise SystemExit(response.decode())
        self.medians.append(median(times) / 1_000)


def prediction(address: str, model: str, fields: dict[str, str] | dict[str, float]) -> Probe:
    """Uses the Open Inference Protocol, which older binaries have too."""
    inputs = [
        {"name": name, "datatype": "BYTES" if isinstance(value, str) else "FP32", "shape": [1], "data": [value]}
        for name, value in fields.items()
    ]
    body = json.dumps({"inputs": inputs})
    head = f"POST /v2/models/{model}/infer HTTP/1.1\r\nhost: bench\r\ncontent-length: {len(body)}\r\n\r\n"
    return Probe(address, (head + body).encode(), b"}")


def manifest(kind: str, name: str, spec: dict[str, object]) -> str:
    return json.dumps({"apiVersion": "starling/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})


def features(count: int) -> dict[str, float]:
    return {f"feature_{number}": number + 0.25 for number in range(count)}


def deploy(server: node.Node, redis: Redis, folder: Path, count: int) -> dict[str, Probe]:
    """Deploys one model three times: without a lookup, with one, and with a cached one."""
    values = features(count)
    redis.put(f"customer:c-{count}", **values)
    (folder / "sum.onnx").write_bytes(sum_of(*values))
    versions = {"v1": {"artifact": "sum.onnx"}}
    store = {"redis": {"url": redis.url, "key": "customer:{customer_id}"}, "deadline": "500ms"}
    manifests = [manifest("Lookup", "lookup", {**store}), manifest("Lookup", "cached", {**store, "cache": "1h"})]
    manifests.append(manifest("Model", f"sent-{count}", {"versions": versions}))
    for lookup in ("lookup", "cached"):
        inputs = {name: {"lookup": lookup} for name in values}
        manifests.append(manifest("Model", f"{lookup}-{count}", {"versions": versions, "inputs": inputs}))
    (folder / "all.yaml").write_text("\n---\n".join(manifests))
    server.run("apply", "-f", folder / "all.yaml", "--wait")
    probes = {
        name: prediction(server.rest, f"{name}-{count}", {"customer_id": f"c-{count}"}) for name in ("lookup", "cached")
    }
    probes["sent"] = prediction(server.rest, f"sent-{count}", values)
    last = f"{max(values.values())}\r\n".encode()
    probes["HMGET"] = Probe(f"127.0.0.1:{redis.port}", packed("HMGET", f"customer:c-{count}", *values), last)
    return probes


def report(count: int, probes: dict[str, Probe]) -> None:
    medians = ", ".join(f"{name} {median(probe.medians):.0f} µs" for name, probe in probes.items())
    print(f"{count} features, median latency: {medians}")
    for baseline, meaning in (("sent", "a request that has the features"), ("cached", "a cache hit")):
        rounds = zip(probes["lookup"].medians, probes[baseline].medians, probes["HMGET"].medians, strict=True)
        ratio = median((lookup - without) / bare for lookup, without, bare in rounds)
        print(f"  compared with {meaning}, a lookup adds {ratio:.2f} times a bare HMGET")
    if "before" in probes:
        pairs = zip(probes["sent"].medians, probes["before"].medians, strict=True)
        print(f"  without lookups, latency is {median(new / old for new, old in pairs):.2f} times that of --against")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--against", type=Path)
    parser.add_argument("--quick", action="store_true")
    arguments = parser.parse_args()
    rounds, requests = (1, 200) if arguments.quick else (21, 1_000)
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        redis = Redis()
        stack.callback(redis.stop)
        node.BINARY = arguments.binary
        server = node.Node()
        stack.callback(server.stop)
        probes = {count: deploy(server, redis, folder, count) for count in FEATURE_COUNTS}
        if arguments.against:
            node.BINARY = arguments.against
            before = node.Node()
            stack.callback(before.stop)
            for count, of_count in probes.items():
                before.serve(f"sent-{count}", "v1", sum_of(*features(count)))
                of_count["before"] = prediction(before.rest, f"sent-{count}", features(count))
        every = [probe for of_count in probes.values() for probe in of_count.values()]
        # The first round warms up.
        for _ in range(rounds + 1):
            for probe in every:
                probe.measure(requests)
        for probe in every:
            del probe.medians[0]
        for count, of_count in probes.items():
            report(count, of_count)


if __name__ == "__main__":
    main()
