"""Measures Starling beside FastAPI, MLServer, BentoML and MLflow's server, after checking that their predictions agree.

    make bench-servers        (QUICK=1: one short round; ONLY=pandas,fastapi,100x4; BUSY=1; CHART=1)
    make bench-servers ONLY=pipeline,text,none AGAINST=BINARY        (beside another build of Starling)

The servers and the load generator share all cores. The servers take turns in each round, and a ratio is the median of
the rounds' ratios. Of a rival's settings, the fastest counts. One Python instance without batching is compared with
FastAPI twice: with one worker, and with two.
"""

import argparse
import os
import signal
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from unittest import mock

import chart
import models
import numpy as np
import psutil
import scoring
from load import print_row, ratio_cells
from servers import Launcher, Server, library_versions

from node import ROOT, eventually

RIVALS = ["fastapi", "onnx", "mlserver", "bentoml", "mlflow"]
# Rows in each request, and connections.
POINTS = {"1x1": (1, 1), "1x8": (1, 8), "1x32": (1, 32), "100x4": (100, 4)}
STARLING, TWO_INSTANCES, LOADED_BUSY = "Starling", "Starling, `--instances 2`", "Starling, loaded while busy"
NATIVE, PYTHON = "Starling, `--engine native`", "Starling, `--engine python`"
# This is how a model.py runs if it declares nothing about itself.
UNBATCHED = "Starling, one Python instance without batching"
# Code that may have state needs one process in FastAPI too, so that is its equal rival.
UNBATCHED_RIVAL_SETTINGS, UNBATCHED_TARGET = "workers: 1", 1.0
AGAINST = "Starling, other build"
# No rate may fall below this share of the other build's.
AGAINST_TARGET = 0.95
TARGETS = {
    ("pipeline", "100x4", STARLING, "FastAPI with ONNX Runtime"): 3.8,
    ("pipeline", "1x1", STARLING, "FastAPI with ONNX Runtime"): 1.6,
    ("pandas", "100x4", STARLING, "FastAPI"): 0.54,
    ("pandas", "100x4", TWO_INSTANCES, "FastAPI"): 0.84,
    ("pandas", "1x1", STARLING, "FastAPI"): 0.56,
    ("pandas", "1x1", NATIVE, PYTHON): 23,
    ("pandas", "1x32", NATIVE, PYTHON): 4,
    ("pandas", "100x4", NATIVE, PYTHON): 27,
    ("pandas", "1x8", STARLING, "FastAPI"): 1.2,
    ("service", "1x1", STARLING, PYTHON): 3,
    ("service", "1x8", STARLING, "FastAPI"): 3,
    ("tfidf", "100x4", STARLING, "FastAPI"): 0.66,
    ("tfidf", "1x1", STARLING, "FastAPI"): 0.51,
}
CHART_POINTS = {"1x1": "1 row, 1 connection", "1x32": "1 row, 32 connections", "100x4": "100 rows, 4 connections"}
CHART_SERVERS = (STARLING, "FastAPI with ONNX Runtime", "FastAPI", "MLServer", "BentoML")
# ONNX Runtime computes in float32.
TOLERANCE = 1e-5
# Long enough for a node to start a further Python instance under load.
STARLING_WARM_UP_SECONDS = 5


def points_of(model: str) -> list[str]:
    """The service's endpoint takes one row. Only a model.py is also measured with 8 connections."""
    points = [point for point in POINTS if point != "1x8" or model in models.CODE_MODELS]
    return [point for point in points if POINTS[point][0] == 1 or model != "service"]


def check_predictions(servers: list[Server], folder: Path) -> None:
    score = scoring.load(folder)
    for count, connections in (POINTS[point] for point in points_of(folder.name)):
        rows = models.request_rows(folder.name, count)
        for server in servers:
            found = server.scores(server.request(rows, connections).send())
            message = f"{server.name} differs from the library for {folder.name}"
            np.testing.assert_allclose(found, score(rows), rtol=0, atol=TOLERANCE, err_msg=message)
        builds = [server for server in servers if server.name in (STARLING, AGAINST)]
        if len({build.request(rows, connections).response_body() for build in builds}) > 1:
            raise SystemExit(f"the two builds return different bodies for {count} rows of {folder.name}")


def measure(servers: list[Server], model: str, point: str, rounds: int, seconds: int) -> dict[Server, list[float]]:
    """Return the requests per second of each server in each round."""
    count, connections = POINTS[point]
    requests = {server: server.request(models.request_rows(model, count), connections) for server in servers}
    for server in reversed(servers):
        may_scale = server.name.startswith(STARLING) and model in ("tfidf", *models.CODE_MODELS) and connections > 1
        requests[server].rate(connections, STARLING_WARM_UP_SECONDS if may_scale else 1)
    rates: dict[Server, list[float]] = {server: [] for server in servers}
    for number in range(rounds):
        for server in reversed(servers) if number % 2 else servers:
            rates[server].append(requests[server].rate(connections, seconds))
    return rates


def fastest_of_each_name(rates: dict[Server, list[float]]) -> list[Server]:
    fastest = {server.name: server for server in sorted(rates, key=lambda server: median(rates[server]))}
    return [server for server in rates if fastest[server.name] is server]


def target_of(model: str, point: str, ours: Server, other: Server) -> float | None:
    if other.name == AGAINST:
        return AGAINST_TARGET
    if (ours.name, other.settings) == (UNBATCHED, UNBATCHED_RIVAL_SETTINGS):
        return UNBATCHED_TARGET
    return TARGETS.get((model, point, ours.name, other.name))


def report(model: str, point: str, rates: dict[Server, list[float]]) -> None:
    fastest = fastest_of_each_name(rates)
    pairs = [
        (ours, other)
        for ours in fastest
        for other in (rates if ours.name == UNBATCHED else fastest)
        if (ours.name == STARLING and not other.name.startswith(STARLING))
        or (ours.name == STARLING and other.name in (AGAINST, PYTHON))
        or (ours.name in (TWO_INSTANCES, UNBATCHED) and other.name == "FastAPI")
        or (ours.name, other.name) in ((LOADED_BUSY, STARLING), (NATIVE, PYTHON))
    ]
    for ours, other in pairs:
        print_row(
            *(models.MODELS[model], *POINTS[point], ours.name, f"{median(rates[ours]):,.0f}"),
            other.name + (f" ({other.settings})" if other.settings else ""),
            f"{median(rates[other]):,.0f}",
            *ratio_cells(rates[ours], rates[other], target_of(model, point, ours, other)),
        )


def draw_chart(rates: dict[str, dict[Server, list[float]]]) -> None:
    """`rates` are those of the compiled pipeline, for each point."""
    bars = {}
    for point, load in CHART_POINTS.items():
        medians = {server.name: median(rates[point][server]) for server in fastest_of_each_name(rates[point])}
        bars[load] = {name: medians[name] for name in CHART_SERVERS}

    title = f"Requests per second for a pickled scikit-learn pipeline, on {len(os.sched_getaffinity(0))} cores"
    chart.write(ROOT / "docs/pictures", title, bars)


def idle_load_times(servers: list[Server], model: str, rounds: int) -> str:
    """The time of a request that loads an idle version, with and without native calls."""
    seconds: dict[Server, list[float]] = {server: [] for server in servers if server.name in (STARLING, PYTHON)}
    for server in seconds:
        server.node.apply("Model", model, {"placement": {"idle": "1s"}})
    for _ in range(rounds):
        for server, times in seconds.items():
            eventually("the versions are idle", lambda: not any(has_process(server) for server in seconds))
            started = time.monotonic()
            server.request(models.request_rows(model, 1), 1).send()
            times.append(time.monotonic() - started)
    return "; ".join(f"{server.name}: {median(times):.2f} s" for server, times in seconds.items())


def has_process(server: Server) -> bool:
    return bool(psutil.Process(server.node.process_id()).children())


def peak_memory(servers: list[Server]) -> str:
    """The peak of each node's own process since its start, without its Python processes."""
    return "; ".join(f"{server.name}: {server.node.peak_bytes() / 2**20:.1f} MiB" for server in servers if server.node)


def main() -> None:
    choices = [*models.MODELS, *RIVALS, *POINTS]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="keeps the trained models")
    parser.add_argument("--quick", action="store_true", help="one round of one second")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--against", type=Path, metavar="BINARY", help="also measure this build of Starling")
    parser.add_argument("--busy", action="store_true", help="also measure a version that was loaded on a busy node")
    parser.add_argument("--chart", action="store_true", help="also draw the README's chart into docs/pictures")
    parser.add_argument(
        "--only", type=lambda text: text.split(","), default=[], help=f"some of {','.join(choices)}; `none`: no rival"
    )
    options = parser.parse_args()
    if unknown := set(options.only) - {*choices, "none"}:
        parser.error(f"--only does not know {', '.join(unknown)}; it takes {', '.join(choices)} and none")
    if (
        "none" in options.only
        and set(options.only).isdisjoint(models.CODE_MODELS)
        and not options.busy
        and not options.against
    ):
        parser.error("`--only none` leaves nothing to compare with; add pandas, service, --busy or --against")
    if options.chart and (options.quick or options.only not in ([], ["pipeline"])):
        parser.error(
            "--chart needs all rounds, rivals and points; leave out --quick, and --only or use `--only pipeline`"
        )
    rounds, seconds = (1, 1) if options.quick else (options.rounds, 2)
    # The servers are ended while the stack unwinds.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    os.environ["STARLING_PYTHON_ENV"] = "PYTHONPATH"

    def chosen(names: list[str]) -> list[str]:
        return [name for name in names if name in options.only] or names

    print(f"{len(os.sched_getaffinity(0))} cores, {rounds} × {seconds} s, {library_versions(dict(os.environ))}\n")
    print("| Model | Rows | Connections | Server | Requests/s | Compared with | Requests/s | Ratio | Target |")
    print("|---|--:|--:|---|--:|---|--:|---|---|", flush=True)
    peaks, loads = [], []
    for model in chosen(list(models.MODELS)):
        with ExitStack() as stack:
            launcher = Launcher(models.trained(model, options.folder.resolve()), stack)
            servers = [launcher.starling(STARLING)]
            if options.against:
                with mock.patch("node.BINARY", options.against.resolve()):
                    servers.append(launcher.starling(AGAINST))
            if model in models.CODE_MODELS:
                servers.append(launcher.starling(PYTHON, "--engine", "python"))
            if model == "pandas":
                servers.append(launcher.starling(TWO_INSTANCES, "--instances", "2"))
                servers.append(launcher.starling(NATIVE, "--engine", "native"))
                servers.append(launcher.starling(UNBATCHED, "--engine", "python", "--no-batching", "--instances", "1"))
            if options.busy:
                servers.append(launcher.starling(LOADED_BUSY, is_busy=True))
            for rival in [] if "none" in options.only else chosen(RIVALS):
                if model != "service" or rival == "fastapi":
                    servers += getattr(launcher, rival)()
            check_predictions(servers, launcher.folder)
            rates = {}
            for point in chosen(list(POINTS)):
                if point in points_of(model):
                    rates[point] = measure(servers, model, point, rounds, seconds)
                    report(model, point, rates[point])
            if options.chart and model == "pipeline":
                draw_chart(rates)
            peaks.append(f"- {models.MODELS[model]}. {peak_memory(servers)}")
            if model in models.CODE_MODELS:
                loads.append(f"- {models.MODELS[model]}. {idle_load_times(servers, model, rounds)}")
    if loads:
        print("\nFirst request to an idle version:", *loads, sep="\n")
    if options.against:
        print("\nPeak memory:", *peaks, sep="\n")


if __name__ == "__main__":
    main()
