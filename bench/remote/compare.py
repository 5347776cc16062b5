"""Measures the request rate of a service that takes 50 ms, called directly and as a remote version of Starling.

    make bench-remote        (QUICK=1: one short round)

The service only waits, and the client sends prepared bytes over raw sockets, so that both leave the cores to the node.
"""

import argparse
import json
import os
import select
import socket
import tempfile
import threading
import time
from contextlib import ExitStack
from multiprocessing import get_context
from pathlib import Path
from statistics import median

CLIENTS = 64
SERVICE_SECONDS = 0.05
TARGET = 0.67
ROW = json.dumps({"amount": 7.25, "items": 3, "country": "de"})
ANSWER = json.dumps({"fraud": False, "score": 0.25})


def message(first_lines: str, body: str) -> bytes:
    return f"{first_lines}\r\ncontent-type: application/json\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode()


def receive(connection: socket.socket) -> bytes:
    """Reads a message whose body is a flat JSON object. Returns nothing if the connection is closed."""
    received = b""
    while not received.endswith(b"}"):
        if not (part := connection.recv(65_536)):
            return b""
        received += part
    return received


def serve(listener: socket.socket) -> None:
    """Each connection has a thread, because the timers of an event loop are rounded to milliseconds."""
    response = message("HTTP/1.1 200 OK", ANSWER)

    def answer(connection: socket.socket) -> None:
        with connection:
            while receive(connection):
                time.sleep(SERVICE_SECONDS)
                connection.sendall(response)

    while True:
        threading.Thread(target=answer, args=(listener.accept()[0],), daemon=True).start()


def rate(address: str, path: str, requests_each: int) -> float:
    """Requests per second. Each client sends its next request when it has the response.

    The clients send a fixed number, because a fixed time would cut off whole waves of responses.
    """
    host, port = address.rsplit(":", 1)
    request = message(f"POST {path} HTTP/1.1\r\nhost: bench", ROW)
    with ExitStack() as ending:
        poll = ending.enter_context(select.epoll())
        connections = [ending.enter_context(socket.create_connection((host, int(port)), 30)) for _ in range(CLIENTS)]
        by_number = {connection.fileno(): connection for connection in connections}
        left = dict.fromkeys(by_number, requests_each)
        begun = time.monotonic()
        for connection in connections:
            poll.register(connection, select.EPOLLIN)
            connection.sendall(request)
        while any(left.values()):
            if not (ready := poll.poll(30)):
                raise SystemExit(f"{path} does not respond")
            for number, _ in ready:
                if not (response := receive(by_number[number])).startswith(b"HTTP/1.1 200"):
                    raise SystemExit(f"unexpected response: {response!r}")
                left[number] -= 1
                if left[number]:
                    by_number[number].sendall(request)
        return CLIENTS * requests_each / (time.monotonic() - begun)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    os.environ["STARLING_BIN"] = os.path.abspath(options.binary)
    # This module reads the variable when it is imported.
    from node import Node, eventually

    rounds, requests_each = (1, 20) if options.quick else (7, 60)
    with ExitStack() as ending:
        listener = ending.enter_context(socket.create_server(("127.0.0.1", 0), backlog=4 * CLIENTS))
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        service = get_context("fork").Process(target=serve, args=(listener,))
        service.start()
        ending.callback(service.join)
        ending.callback(service.terminate)
        node = Node("--log-level", "error")
        ending.callback(node.stop)
        sample = Path(ending.enter_context(tempfile.TemporaryDirectory(prefix="starling-bench-"))) / "row.json"
        sample.write_text(ROW)
        eventually("services can be declared", lambda: node.attempt("get", "remotes").returncode == 0)
        version = {"remote": {"url": f"http://{address}/score", "format": "row"}, "sample": sample}
        node.apply("Model", "fraud", {"versions": {"legacy": version}, "route": {"legacy": "100%"}})

        ways = {"direct": (address, "/score"), "through": (node.rest, "/v1/models/fraud:predict")}
        rates: dict[str, list[float]] = {name: [] for name in ways}
        for way in ways.values():
            rate(*way, requests_each // 2)
        for number in range(rounds):
            for name in sorted(ways, reverse=number % 2 == 1):
                rates[name].append(rate(*ways[name], requests_each))
    ratios = sorted(through / direct for through, direct in zip(rates["through"], rates["direct"], strict=True))
    print(
        f"a service of {SERVICE_SECONDS * 1000:.0f} ms, {CLIENTS} clients: {median(rates['through']):,.0f} requests/s"
        f" through Starling, {median(rates['direct']):,.0f} directly: {median(ratios):.3f},"
        f" from {ratios[0]:.3f} to {ratios[-1]:.3f} (target: at least {TARGET})"
    )


if __name__ == "__main__":
    main()
