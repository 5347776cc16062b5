"""Measures convolutional models in a node, and in a bare session of ONNX Runtime with the same options.

    make test-gpu    (DEVICE=cpu runs it without a GPU)

Each client sends one image at a time. The session runs single images, and batches of the size that the node has chosen.
"""

import argparse
import importlib.metadata
import json
import os
import re
import subprocess
import time
from statistics import median
from typing import Any

import numpy
import onnxruntime
from convolutions import IMAGE_SHAPE, PRECISIONS, convolutional_model

from node import BINARY, HANG_SECONDS, Node

CLIENTS = (1, 64)
WARM_UP_RUNS = 3


def show(name: str, rows_per_second: float, median_ms: float) -> None:
    print(f"  {name:<32}{rows_per_second:>10,.0f} rows/s{median_ms:>10.2f} ms (median)", flush=True)


def measure_node(device: str, model: bytes, seconds: float) -> int:
    """Returns the batch size that the node has chosen."""
    node = Node("--devices", device)
    try:
        # The default queue rejects requests during sustained overload.
        node.serve("images", "v1", model, f"--max-queue={2 * max(CLIENTS)}")
        batch_size = max(1, int(json.loads(node.ask("GET", "/v2/models/images/config")[2])["max_batch_size"]))
        print(f"  batch size: {batch_size}")
        for clients in CLIENTS:
            flags = [f"--clients={clients}", f"--duration={seconds * 1000:.0f}ms", f"--warm-up={seconds * 500:.0f}ms"]
            report = node.run("bench", "images", *flags, "-o", "json", limit_seconds=2 * seconds + HANG_SECONDS)
            [result] = json.loads(report)["measurements"]
            if result["failed"]:
                raise SystemExit(f"requests have failed: {report}")
            show(f"Starling, clients: {clients}", result["requests_per_second"], result["latency"]["p50_us"] / 1000)
        return batch_size
    finally:
        node.stop()


def open_session(device: str, model: bytes, precision: str) -> Any:
    kind, _, number = device.partition(":")
    cuda = ("CUDAExecutionProvider", {"device_id": number, "use_tf32": str(int(precision == "fp16"))})
    tensorrt = ("TensorrtExecutionProvider", {"device_id": number})
    providers: Any = {"cuda": [cuda], "tensorrt": [tensorrt, cuda], "cpu": [("CPUExecutionProvider", {})]}[kind]
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(model, options, providers)
    # ONNX Runtime would go on with the CPU.
    session.disable_fallback()
    if session.get_providers()[0] != providers[0][0]:
        raise SystemExit(f"the package onnxruntime cannot use {device}")
    return session


def measure_session(session: Any, rows: int, seconds: float) -> None:
    inputs = {"image": numpy.random.default_rng(0).random((rows, *IMAGE_SHAPE), "float32")}
    for _ in range(WARM_UP_RUNS):
        session.run(None, inputs)
    durations: list[float] = []
    deadline = time.perf_counter() + seconds
    while (started := time.perf_counter()) < deadline or not durations:
        session.run(None, inputs)
        durations.append(time.perf_counter() - started)
    show(f"InferenceSession, rows: {rows}", rows * len(durations) / sum(durations), median(durations) * 1000)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=10, help="length of each measurement")
    seconds = parser.parse_args().seconds
    device = os.environ.get("DEVICE", "cuda:0")
    version = subprocess.check_output([BINARY, "--version"], text=True).splitlines()[0]
    print(f"{version}, ONNX Runtime {onnxruntime.__version__}, {device}, {os.cpu_count()} CPU cores", flush=True)
    if device != "cpu":
        subprocess.run(["nvidia-smi", "--query-gpu=index,name,memory.total,driver_version", "--format=csv"], check=True)
        packages = (
            one for one in importlib.metadata.distributions() if re.search("cuda.runtime|cudnn|tensorrt", one.name)
        )
        print(", ".join(f"{one.name} {one.version}" for one in packages))
        onnxruntime.preload_dlls()
    for precision in PRECISIONS:
        print(f"Convolutions in {precision.upper()}, on images of shape {IMAGE_SHAPE}")
        model = convolutional_model(precision)
        batch_size = measure_node(device, model, seconds)
        session = open_session(device, model, precision)
        for rows in sorted({1, min(batch_size, max(CLIENTS))}):
            measure_session(session, rows, seconds)
        # The next node needs the memory.
        del session


if __name__ == "__main__":
    main()
