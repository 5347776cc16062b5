"""Measures the request rate of one row as plain JSON, beside the same row in the JSON of the Open Inference Protocol.

    make bench-json        (QUICK=1: one short round)

The models do almost no work, so that the cost of the formats shows. The node has one core and the client another.
The client sends prepared bytes over raw sockets, which takes less time than the node needs to answer them.
"""

import argparse
import json
import os
import select
import socket
import time
from dataclasses import dataclass
from statistics import median
from typing import Any

CONNECTIONS = 32
TARGET = 0.83


@dataclass(frozen=True)
class Case:
    title: str
    model: str
    # Name, output, data type and shape of each input.
    tensors: list[tuple[str, str, str, list[int]]]
    row: dict[str, Any]
    # The data of each input, for the protocol.
    data: list[list[Any]]
    flags: tuple[str, ...] = ()


def cases() -> list[Case]:
    def columns(count: int) -> Case:
        row = {f"feature_{place}": round(place * 1.37, 2) for place in range(count)}
        title = f"a matrix with {count} named columns"
        tensors = [("x", "y", "FP32", [-1, count])]
        return Case(title, f"columns{count}", tensors, row, [list(row.values())], ("--columns", ",".join(row)))

    mixed = [("age", "a", "INT64", [-1, 1]), ("income", "b", "FP32", [-1, 1]), ("plan", "c", "BYTES", [-1, 1])]
    customer = {"age": 41, "income": 52000.5, "plan": "pro"}
    pixels = [place % 17 for place in range(64)]
    return [
        Case("three inputs", "mixed", mixed, customer, [[value] for value in customer.values()]),
        columns(3),
        columns(30),
        Case("one input of 64 numbers", "list", [("pixels", "y", "FP32", [-1, 64])], {"pixels": pixels}, [pixels]),
    ]


def post(path: str, body: Any) -> bytes:
    text = json.dumps(body)
    head = f"POST {path} HTTP/1.1\r\nhost: bench\r\ncontent-type: application/json\r\ncontent-length: {len(text)}"
    return f"{head}\r\n\r\n{text}".encode()


def rate(address: str, request: bytes, seconds: float) -> float:
    """Requests per second. Each connection sends its next request when it has the response."""
    host, port = address.rsplit(":", 1)
    connections = [socket.create_connection((host, int(port))) for _ in range(CONNECTIONS)]
    by_number = {connection.fileno(): connection for connection in connections}
    answered = 0
    with select.epoll() as poll:
        for connection in connections:
            poll.register(connection, select.EPOLLIN)
            connection.send(request)
        begun = time.monotonic()
        while (elapsed := time.monotonic() - begun) < seconds:
            for number, _ in poll.poll(1):
                connection = by_number[number]
                # A small response arrives in one piece on loopback.
                response = connection.recv(65_536)
                if not (response.startswith(b"HTTP/1.1 200") and response.endswith(b"}")):
                    raise SystemExit(f"unexpected response: {response!r}")
                connection.send(request)
                answered += 1
    for connection in connections:
        connection.close()
    return answered / elapsed


def compare(address: str, case: Case, rounds: int, seconds: float) -> str:
    inputs = [
        {"name": name, "datatype": datatype, "shape": [1, *shape[1:]], "data": data}
        for (name, _, datatype, shape), data in zip(case.tensors, case.data, strict=True)
    ]
    requests = {
        "protocol": post(f"/v2/models/{case.model}/infer", {"inputs": inputs}),
        "plain": post(f"/v1/models/{case.model}:predict", case.row),
    }
    rates: dict[str, list[float]] = {name: [] for name in requests}
    for request in requests.values():
        rate(address, request, seconds / 2)
    for number in range(rounds):
        for name in sorted(requests, reverse=number % 2 == 1):
            rates[name].append(rate(address, requests[name], seconds))
    ratios = sorted(plain / protocol for plain, protocol in zip(rates["plain"], rates["protocol"], strict=True))
    return (
        f"{case.title}: {median(rates['plain']):,.0f} requests/s as plain JSON, {median(rates['protocol']):,.0f} in the"
        f" protocol: {median(ratios):.2f}, from {ratios[0]:.2f} to {ratios[-1]:.2f} (target: at least {TARGET})"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    os.environ["STARLING_BIN"] = os.path.abspath(options.binary)
    # This module reads the variable when it is imported.
    import onnx_file

    from node import Node

    rounds, seconds = (1, 0.4) if options.quick else (9, 0.7)
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, cores[:1])
    node = Node("--log-level", "error")
    try:
        os.sched_setaffinity(0, cores[-1:])
        for case in cases():
            node.serve(case.model, "v1", onnx_file.identity(case.tensors), *case.flags)
            print(compare(node.rest, case, rounds, seconds), flush=True)
    finally:
        node.stop()


if __name__ == "__main__":
    main()
