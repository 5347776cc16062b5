"""Measures jobs: two nodes against one of them, and requests beside a job against requests beside a script.

    make bench-jobs        (QUICK=1: one round of less)
"""

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from compare import HERE, MODEL, write_table

TARGETS = "two nodes at least 1.1 times as fast; p99 beside a job at most 1.13 times that beside a script"
SCRIPT = HERE / "score.py"
LOAD_SECONDS = 10


class Cluster:
    """Two nodes, each on a core of its own. Jobs in `both` may use the two, those in `one` the first."""

    def __init__(self, starling, folder):
        self.starling, self.folder, self.nodes = starling, Path(folder), []
        for place in ("one", "both"):
            (self.folder / place).mkdir()
        for core in (0, 1):
            places = [self.folder / place for place in ("one", "both")[core:]]
            ready, join = self.folder / f"{core}.json", ["--join", self.peer] if core else []
            ports = [part for port in ("rest", "grpc", "metrics", "peer") for part in (f"--{port}-port", "0")]
            flags = ["--data-dir", self.folder / f"data-{core}", "--ready-file", ready, "--log-level", "error", *ports]
            command = [starling, "serve", *flags, "--job-places", ",".join(map(str, places)), *join]
            self.nodes.append(subprocess.Popen(["taskset", "--cpu-list", str(core), *command]))
            while not (ready.exists() and json.loads(ready.read_text())["ready"]):
                time.sleep(0.05)
            if core == 0:
                known = json.loads(ready.read_text())
                self.peer, self.grpc = known["peer"], known["grpc"]
        # With the native engine, a job would end too soon to be timed, and before the requests beside it.
        self.run("model", "push", "trees", MODEL, "--label", "v1", "--engine", "onnxruntime")
        while "Job" in self.run("get", "jobs", check=False):
            time.sleep(0.2)

    def run(self, *arguments, check=True):
        command = [self.starling, "--server", self.grpc, *map(str, arguments)]
        done = subprocess.run(command, capture_output=True, text=True)
        if check and done.returncode != 0:
            raise SystemExit(f"{command}: {done.stderr}")
        return done.stdout + done.stderr

    def start(self, place, source):
        self.run(
            "run", "trees", "--from", source, "--to", f"{self.folder}/{place}/scores/", "--write", "replace",
            "--keep", "id", "--on-cluster", "--name", place,
        )

    def seconds(self, place):
        """From the first node's beginning to the end, as the log has it."""
        details = json.loads(self.run("get", "jobs", place, "-o", "json"))["status"]["details"]
        run = max((one for one in details if one["about"].startswith("run ")), key=lambda run: run["about"])
        read = lambda name: time.mktime(time.strptime(run[name][:19], "%Y-%m-%dT%H:%M:%S"))
        return read("ended") - read("began")

    def stop(self):
        for node in self.nodes:
            node.terminate()
        for node in self.nodes:
            node.wait()


def latency(cluster, *arguments):
    said = cluster.run("bench", "trees", "--duration", f"{LOAD_SECONDS}s", "-o", "json", *arguments)
    return json.loads(said)["measurements"][0]


def main(starling, is_quick):
    print(f"targets: {TARGETS}", flush=True)
    rounds, rows = (1, 1_000_000) if is_quick else (3, 3_000_000)
    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(starling, folder)
        try:
            for place in ("one", "both"):
                write_table(f"{folder}/{place}/rows.parquet", rows)
            taken = {"one": [], "both": []}
            for _ in range(rounds):
                for place, seconds in taken.items():
                    cluster.start(place, f"{folder}/{place}/rows.parquet")
                    seconds.append(cluster.seconds(place))
            one, both = (statistics.median(taken[place]) for place in ("one", "both"))
            print(f"{rows:,} rows: one node {one:.0f} s, two nodes {both:.0f} s: {one / both:.2f} times as fast")
            beside_requests(cluster, folder, rounds)
        finally:
            cluster.stop()


def beside_requests(cluster, folder, rounds):
    """The 99th percentile at half the rate that 16 clients get."""
    peak = latency(cluster, "--clients", "16")["requests_per_second"]
    rate = ["--rate", str(int(peak / 2))]
    found = {"nothing": [], "a job": [], "a script": []}
    source = f"{folder}/both/rows.parquet"
    for _ in range(rounds):
        for beside, measured in found.items():
            work = None
            if beside == "a job":
                work = subprocess.Popen(
                    [cluster.starling, "--server", cluster.grpc, "run", "trees", "--from", source, "--to",
                     f"{folder}/both/beside/", "--write", "replace", "--keep", "id", "--on-cluster", "--name", "beside"],
                    stderr=subprocess.DEVNULL,
                )
            if beside == "a script":
                command = [sys.executable, SCRIPT, MODEL, source, f"{folder}/script.parquet"]
                work = subprocess.Popen(["chrt", "--idle", "0", *command], stderr=subprocess.DEVNULL)
            time.sleep(2 if work else 0)
            measured.append(latency(cluster, *rate)["latency"]["p99_us"] / 1_000)
            if work:
                work.terminate()
                work.wait()
                cluster.run("job", "cancel", "beside", check=False)
    median = {beside: statistics.median(measured) for beside, measured in found.items()}
    said = ", ".join(f"{value:.2f} ms beside {beside}" for beside, value in median.items())
    print(f"p99 at {rate[1]} requests per second: {said}: {median['a job'] / median['a script']:.2f}")


main(os.path.abspath(sys.argv[1]), "--quick" in sys.argv)
