"""Measures single rows of the compiled pipeline at the node that has its only replica, and at one that forwards them.

    make bench-forwarding        (QUICK=1: one round; ROUNDS=11; AGAINST=BINARY: beside another build)

It starts two nodes without a cluster secret, and then two with one, which use TLS between them. The nodes and wrk share
all cores. The nodes take turns in each round, and a ratio is the median of the rounds' ratios.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any
from unittest import mock

import models
from compare import AGAINST_TARGET, POINTS, measure, peak_memory
from load import Request, print_row, ratio_cells
from servers import Server

from node import BINARY, Node, eventually, listed

MODEL = "pipeline"
ROUND_SECONDS = 1


@dataclass(frozen=True)
class Cluster:
    build: str
    local: Server
    forwarding: Server

    def direct_share(self) -> float:
        """The share of all forwarded requests so far that used a direct connection, and not gRPC."""
        direct, grpc = (
            self.forwarding.node.metric(f'starling_forwarded_requests_by_way_total{{way="{way}"}}') or 0
            for way in ("short", "ordinary")
        )
        if not direct + grpc:
            raise SystemExit(f"{self.build} has forwarded no request")
        return float(direct / (direct + grpc))


def start_cluster(build: str, file: Path, flags: list[str], stack: ExitStack) -> Cluster:
    first = Node("--log-level", "error", *flags)
    stack.callback(first.stop)
    second = Node("--log-level", "error", "--join", first.peer, *flags)
    stack.callback(second.stop)
    spec = {"versions": {"v1": {"artifact": file}}, "route": {"v1": "100%"}, "placement": {"replicas": 1}}
    first.apply("Model", MODEL, spec)

    def only_holder() -> Any:
        [version] = listed(json.loads(second.run("get", "versions", MODEL, "-o", "json")))
        return next((node for node in (first, second) if version.get("loaded_on") == [node.node_id()]), None)

    def server(role: str, node: Any) -> Server:
        port = int(node.rest.rsplit(":", 1)[1])
        return Server(f"{build}, {role}", lambda rows, _: Request(port, f"/v1/models/{MODEL}:predict", rows), node=node)

    holder = eventually("one node has the model", only_holder)
    return Cluster(build, server("local", holder), server("forwarding", second if holder is first else first))


def compare_clusters(clusters: list[Cluster], secret: str, rounds: int) -> str:
    """Print the rates, and return the peak memory of the nodes. A second cluster is that of the other build."""
    servers = [server for cluster in clusters for server in (cluster.local, cluster.forwarding)]
    if len({server.request(models.request_rows(MODEL, 1), 1).response_body() for server in servers}) > 1:
        raise SystemExit("the nodes return different bodies")
    for point in "1x1", "1x32":
        rates = measure(servers, MODEL, point, rounds, ROUND_SECONDS)
        for cluster in clusters:
            local, forwarded = rates[cluster.local], rates[cluster.forwarding]
            against = ratio_cells(forwarded, rates[clusters[-1].forwarding], AGAINST_TARGET)
            print_row(
                *(secret, POINTS[point][1], cluster.build, f"{median(local):,.0f}", f"{median(forwarded):,.0f}"),
                ratio_cells(forwarded, local)[0],
                f"{cluster.direct_share():.0%}",
                *(("", "") if cluster is clusters[-1] else against),
            )
    return peak_memory(servers)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="keeps the trained model")
    parser.add_argument("--quick", action="store_true", help="one round")
    parser.add_argument("--rounds", type=int, default=11)
    parser.add_argument("--against", type=Path, metavar="BINARY", help="also measure this build of Starling")
    options = parser.parse_args()
    file = models.trained(MODEL, options.folder.resolve()) / "model.joblib"
    # The nodes are ended while the stack unwinds.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    os.environ["STARLING_PYTHON_ENV"] = "PYTHONPATH"
    print("| Secret | Connections | Build | Local/s | Forwarded/s | Ratio | Direct | To the other build | Target |")
    print("|---|--:|---|--:|--:|---|--:|---|---|", flush=True)
    peaks = []
    for secret in "without", "with":
        with ExitStack() as stack:
            flags = []
            if secret == "with":
                secret_file = f"{stack.enter_context(tempfile.TemporaryDirectory())}/secret"
                subprocess.run([BINARY, "secret", "new", secret_file], check=True, capture_output=True)
                flags = ["--secret-file", secret_file]
            clusters = [start_cluster("this build", file, flags, stack)]
            if options.against:
                with mock.patch("node.BINARY", options.against.resolve()):
                    clusters.append(start_cluster("other build", file, flags, stack))
            memory = compare_clusters(clusters, secret, 1 if options.quick else options.rounds)
            peaks.append(f"- {secret} a secret: {memory}")
    if options.against:
        print("\nPeak memory:", *peaks, sep="\n")


if __name__ == "__main__":
    main()
