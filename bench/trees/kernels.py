"""Measure the tree kernels beside ONNX Runtime, the models' own libraries, oneDAL and TL2cgen, on one thread.

Each figure is the median of alternating rounds. Run it with OMP_NUM_THREADS=1, as `make bench-trees` does.
"""

import argparse
import functools
import statistics
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import daal4py
import numpy as np
import onnxruntime
import tl2cgen
import treelite
from boosters import Model, all_models, table

TARGETS = "6.5 times the rate of ONNX Runtime in batches, and 1.5 times that of each other peer"
ROWS = 20_480
BATCH_ROWS = 2_048
# Seconds for all rows.
Round = Callable[[], float]


def peers(model: Model, compiles_all: bool) -> dict[str, Callable[[Any], Any]]:
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    # The exported graphs declare an output shape that only fits one row, which would be logged on every call.
    options.log_severity_level = 3
    session = onnxruntime.InferenceSession(model.onnx_file, options)
    is_xgboost = model.file.suffix == ".ubj"
    found = {
        "ONNX Runtime": lambda rows: session.run(None, {"input": rows}),
        "own library": model.booster.inplace_predict if is_xgboost else model.booster.predict,
        "oneDAL": daal4py.mb.convert_model(model.booster).predict,
    }
    library = model.file.with_suffix(".so")
    if not library.exists() and (compiles_all or " 100 trees" in model.title):
        trees = (treelite.frontend.from_xgboost if is_xgboost else treelite.frontend.from_lightgbm)(model.booster)
        tl2cgen.export_lib(trees, toolchain="gcc", libpath=library, params={"quantize": 1, "parallel_comp": 8})
    if library.exists():
        compiled = tl2cgen.Predictor(library, nthread=1)
        found["TL2cgen"] = lambda rows: compiled.predict(tl2cgen.DMatrix(rows))
    return found


def time_peer(predict: Callable[[Any], Any], rows: Any, batch_rows: int) -> float:
    batches = np.split(rows, len(rows) // batch_rows)
    start = time.perf_counter()
    for batch in batches:
        predict(batch)
    return time.perf_counter() - start


def time_kernel(kernel: subprocess.Popen[str], request: str) -> float:
    assert kernel.stdin and kernel.stdout
    print(request, file=kernel.stdin, flush=True)
    return float(kernel.stdout.readline())


def compare(title: str, sides: dict[str, Round], rounds: int) -> None:
    seconds = [{name: side() for name, side in sides.items()} for _ in range(rounds)]
    print(title)
    for name in sides:
        ratio = statistics.median(one[name] / one["Starling"] for one in seconds)
        nanoseconds = statistics.median(one[name] for one in seconds) / ROWS * 1e9
        print(f"  {name:<20}{nanoseconds:>8.0f} ns per row {ratio:6.1f} times Starling's", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kernel", type=Path, help="the example time_kernel of the crate trees")
    parser.add_argument("folder", type=Path, help="keeps the trained and compiled models")
    parser.add_argument("--quick", action="store_true", help="TL2cgen compiles only the models of 100 trees")
    arguments = parser.parse_args()
    print(f"targets: {TARGETS}", flush=True)
    daal4py.daalinit(1)
    rows, _ = table(ROWS, 2)
    for model in all_models(arguments.folder):
        rows_file, scores_file = arguments.folder / "rows", arguments.folder / "scores"
        rows.tofile(rows_file)
        others = peers(model, not arguments.quick)
        command = [arguments.kernel, model.file, rows_file, scores_file]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as kernel:
            ours = functools.partial(time_kernel, kernel)
            sides: dict[str, Round] = {"Starling": functools.partial(ours, f"{BATCH_ROWS}")}
            sides["Starling, no AVX2"] = functools.partial(ours, f"{BATCH_ROWS} baseline")
            sides |= {name: functools.partial(time_peer, peer, rows, BATCH_ROWS) for name, peer in others.items()}
            compare(f"{model.title}, batches of {BATCH_ROWS} rows", sides, 7)
            np.testing.assert_allclose(np.fromfile(scores_file), others["own library"](rows), rtol=1e-6, atol=1e-6)
            one_row = functools.partial(time_peer, others["ONNX Runtime"], rows, 1)
            compare(f"{model.title}, one row", {"Starling": functools.partial(ours, "1"), "ONNX Runtime": one_row}, 3)


if __name__ == "__main__":
    main()
