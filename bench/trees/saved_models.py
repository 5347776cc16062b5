"""Measure eight models as their users save them, and a forest of unlimited depth, in alternating rounds.

`starling run` is compared with a script that uses the model's library on all cores, each by the time of its whole
process. Both write the same columns. In a node, single rows compare a pickle with its booster's
own file, and a compiled pipeline with the same one in Python.
"""

import argparse
import functools
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import catboost
import joblib
import lightgbm
import numpy as np
import pandas as pd
import xgboost
from sklearn.compose import make_column_transformer
from sklearn.ensemble import HistGradientBoostingClassifier, RandomForestClassifier
from sklearn.impute import SimpleImputer
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

from node import BINARY, Node

TARGETS = "native 1.7 (unlimited depth 1.3, median 5.2), engine: python 0.53, single rows 0.83 and 18, splits 4"
TREES = 300
NUMBERS = [f"f{place}" for place in range(20)]
CATEGORIES = {"store": 50, "item": 150, "region": 20}
WITH_CATEGORIES = ["xgboost-categories.ubj", "lightgbm.joblib", "pipeline.joblib"]
DEEP_FOREST = "deep-forest.joblib"
SCRIPT = """
import sys, pandas, pyarrow, pyarrow.parquet
file, source, target = sys.argv[1:]
if file.endswith(".ubj"):
    import xgboost
    model = xgboost.XGBClassifier(enable_categorical=True)
    model.load_model(file)
elif file.endswith(".cbm"):
    import catboost
    model = catboost.CatBoostClassifier().load_model(file)
else:
    import joblib
    model = joblib.load(file)
rows = pandas.read_parquet(source)
ids = rows.pop("id")
found = model.predict_proba(rows)
name = "output" if file.endswith(".cbm") else "probabilities"
scores = {"id": ids, "output": found[:, 1]} if file.endswith(".ubj") else {"id": ids}
scores |= {"label": found.argmax(axis=1), name: pyarrow.FixedSizeListArray.from_arrays(found.ravel(), 2)}
scores |= {f"{name}_0": found[:, 0], f"{name}_1": found[:, 1]}
pyarrow.parquet.write_table(pyarrow.table(scores), target)
"""


def table(rows: int, seed: int) -> tuple[Any, Any]:
    """Return the rows and their labels. A quarter of the numeric columns have gaps."""
    random, effects = np.random.default_rng(seed), np.random.default_rng(0)
    numbers = random.standard_normal((rows, len(NUMBERS)))
    score = np.sin(2 * numbers[:, :10]).sum(axis=1) + (numbers[:, 10:15] * numbers[:, 15:]).sum(axis=1) / 2
    numbers[:, :5][random.random((rows, 5)) < 0.05] = np.nan
    frame = pd.DataFrame(numbers, columns=NUMBERS)
    for name, count in CATEGORIES.items():
        codes = random.integers(0, count, rows)
        frame[name] = pd.Categorical.from_codes(codes, [f"{name}{code:03}" for code in range(count)])
        score += effects.standard_normal(count)[codes]
    return frame, (score + random.standard_normal(rows) > 0).astype(int)


def saved_models(folder: Path, only: list[str]) -> list[Path]:
    """Train the models that `only` names, or all, unless an earlier run has left them in the folder."""
    booster = functools.partial(xgboost.XGBClassifier, n_estimators=TREES, learning_rate=0.1)
    preparation = make_column_transformer(
        (make_pipeline(SimpleImputer(), StandardScaler()), NUMBERS),
        (OneHotEncoder(handle_unknown="ignore"), list(CATEGORIES)),
    )
    models = {
        "xgboost.ubj": booster(),
        "xgboost.joblib": booster(),
        "xgboost-categories.ubj": booster(enable_categorical=True),
        "lightgbm.joblib": lightgbm.LGBMClassifier(n_estimators=TREES, verbose=-1),
        "forest.joblib": RandomForestClassifier(100, max_depth=10, n_jobs=-1, random_state=0),
        "histogram.joblib": HistGradientBoostingClassifier(max_iter=TREES, early_stopping=False),
        "pipeline.joblib": make_pipeline(preparation, booster()),
        "catboost.cbm": catboost.CatBoostClassifier(TREES, verbose=False, allow_writing_files=False),
        DEEP_FOREST: RandomForestClassifier(n_jobs=-1, random_state=0),
    }
    if unknown := set(only) - {*models, "tables"}:
        raise SystemExit(f"--only does not know {', '.join(unknown)}; it takes tables, {', '.join(models)}")
    models = {name: model for name, model in models.items() if name in only} or models
    rows, labels = table(20_000, 1)
    for name, model in models.items():
        if not (file := folder / name).exists():
            model.fit(rows if name in WITH_CATEGORIES else rows[NUMBERS], labels)
            if file.suffix == ".joblib":
                joblib.dump(model, file)
            else:
                model.save_model(file)
    return [folder / name for name in models]


def seconds(*command: str | Path) -> float:
    start = time.perf_counter()
    subprocess.run(command, check=True, capture_output=True)
    return time.perf_counter() - start


def medians(sides: list[Callable[[], float]], rounds: int) -> list[float]:
    """The median of the first side, and then that of its ratio to each other side."""
    found = [[side() for side in sides] for _ in range(rounds)]
    ratios = [statistics.median(one[0] / one[other] for one in found) for other in range(1, len(sides))]
    return [statistics.median(one[0] for one in found), *ratios]


def score_table(model: Path, rows: Any, folder: Path, rounds: int) -> float:
    source, native, python, theirs = (folder / f"{name}.parquet" for name in ["rows", "native", "python", "theirs"])
    columns = rows if model.name in WITH_CATEGORIES else rows[NUMBERS]
    columns.assign(id=np.arange(len(rows))).to_parquet(source, row_group_size=100_000)
    run = functools.partial(seconds, BINARY, "run", model, "--from", source, "--keep", "id", "--to")
    first = run(native)
    sides: list[Callable[[], float]] = [lambda: seconds(sys.executable, "-c", SCRIPT, model, source, theirs)]
    script, compiled, in_python = medians(
        [*sides, lambda: run(native), lambda: run(python, "--engine", "python")], rounds
    )
    print(f"{model.name:<24}{script:>9.1f}{compiled:>9.2f}{script / first:>11.2f}{in_python:>16.2f}", flush=True)
    expected = pd.read_parquet(theirs)
    for file in (native, python):
        found = pd.read_parquet(file).sort_values("id")
        np.testing.assert_equal(sorted(found.columns), sorted(expected.columns))
        np.testing.assert_allclose(found[expected.columns[-1]], expected.iloc[:, -1], rtol=1e-5, atol=1e-6)
    return compiled


def categorical_splits(models: Path, rows: Any, folder: Path, rounds: int) -> None:
    """Compares CPU times. That of Starling includes reading and writing the rows, and that of the library does not."""
    source, target = folder / "rows.parquet", folder / "native.parquet"
    rows.to_parquet(source)
    booster = xgboost.XGBClassifier(enable_categorical=True, n_jobs=1)
    booster.load_model(models / "xgboost-categories.ubj")
    libraries = {
        "xgboost-categories.ubj": booster,
        "lightgbm.joblib": joblib.load(models / "lightgbm.joblib").set_params(n_jobs=1),
    }

    def of_library(name: str) -> float:
        start = time.process_time()
        libraries[name].predict_proba(rows)
        return time.process_time() - start

    def of_run(name: str, *flags: str) -> float:
        start = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        seconds(BINARY, "run", models / name, "--from", source, "--keep", "f0", "--to", target, *flags)
        return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - start

    def of_starling(name: str) -> float:
        start_up = min(of_run(name, "--limit", "1") for _ in range(2))
        return of_run(name) - start_up

    for name in libraries:
        _, ratio = medians([functools.partial(side, name) for side in (of_library, of_starling)], rounds)
        print(f"categorical splits of {name}: the library takes {ratio:.2f} times the CPU time", flush=True)


def serve(models: Path, rows: Any, folder: Path, rounds: int) -> None:
    node = Node()

    def rate(name: str) -> float:
        request = folder / "request.json"
        row = rows.head(1) if name.startswith("pipeline") else rows.head(1)[NUMBERS]
        request.write_text(row.to_json(orient="records"))
        load = ["--clients", "16", "--duration", "3s", "--input", request]
        [measured] = json.loads(node.run("bench", name, *load, "-o", "json"))["measurements"]
        return float(measured["requests_per_second"])

    try:
        node.run("model", "push", "pickle", models / "xgboost.joblib")
        node.run("model", "push", "ubj", models / "xgboost.ubj")
        node.run("model", "push", "pipeline", models / "pipeline.joblib")
        node.run("model", "push", "pipeline-in-python", models / "pipeline.joblib", "--engine", "python")
        for pair in [("pickle", "ubj"), ("pipeline", "pipeline-in-python")]:
            requests, ratio = medians([functools.partial(rate, name) for name in pair], rounds)
            print(
                f"single rows, {' / '.join(pair)}: {ratio:.2f} times, {requests:,.0f} requests per second", flush=True
            )
    finally:
        node.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="keeps the trained models")
    parser.add_argument("--quick", action="store_true", help="a tenth of the rows, and one round")
    parser.add_argument(
        "--only",
        type=lambda text: text.split(","),
        default=[],
        help=f"measure only `starling run`: `tables` for all models, or file names such as {DEEP_FOREST}",
    )
    arguments = parser.parse_args()
    print(f"targets: {TARGETS}", flush=True)
    arguments.folder.mkdir(parents=True, exist_ok=True)
    count, rounds = (100_000, 1) if arguments.quick else (1_000_000, 3)
    rows, _ = table(count, 2)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        os.environ.update(STARLING_CACHE=str(folder / "cache"), STARLING_PYTHON_ENV="PYTHONPATH")
        print(f"{'throughput / script':<24}{'script s':>9}{'native':>9}{'first run':>11}{'engine: python':>16}")
        models = saved_models(arguments.folder, arguments.only)
        ratios = {model.name: score_table(model, rows, folder, rounds) for model in models}
        if arguments.only:
            return
        del ratios[DEEP_FOREST]
        print(f"median of the native engine for the first eight: {statistics.median(ratios.values()):.2f}", flush=True)
        categorical_splits(arguments.folder, rows.head(200_000), folder, rounds)
        serve(arguments.folder, rows.dropna(), folder, rounds)


if __name__ == "__main__":
    main()
