"""Times `starling quality` on 10 million logged predictions and 1 million labels, beside the same join and AUC in DuckDB.

python3 quality.py STARLING [--quick]

Each customer is scored ten times and has a label, so all rows are measured, in each version and each of 8 countries.

A second model has 2 million predictions, and its table has only the positive labels. Its training set is exported with `ground_truth`.
"""

import json
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from skl2onnx import to_onnx
from sklearn.linear_model import LogisticRegression

os.environ["STARLING_BIN"] = str(Path(sys.argv[1]).resolve())
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/support"))
from node import Node

ROWS, ROUNDS = (200_000, 1) if "--quick" in sys.argv else (10_000_000, 5)
EXPORTED_ROWS = min(ROWS, 2_000_000)
FILES = 10
WEEK_US = 7 * 86_400_000_000
REPEATS = 10
COUNTRIES = ["AT", "BE", "CH", "DE", "ES", "FR", "IT", "NL"]
AUC = """
WITH joined AS (
    SELECT version, kept.country AS country, outputs.probabilities[2] AS score, churned
    FROM read_parquet('{table}/generated-*.parquet') JOIN read_parquet('{labels}') AS labels ON kept.customer_id = labels.customer_id
    WHERE outcome = 'OK' AND time > now() - INTERVAL 30 DAYS
), ties AS (
    SELECT version, country, score, sum(churned) AS positives, sum(1 - churned) AS negatives FROM joined
    GROUP BY GROUPING SETS ((version, score), (version, country, score))
), ranked AS (
    SELECT *, sum(negatives) OVER (PARTITION BY version, country ORDER BY score) - negatives / 2 AS below FROM ties
)
SELECT version || coalesce(country, ''), sum(positives * below) / sum(positives) / sum(negatives) FROM ranked GROUP BY version, country
"""


def deploy(node: Any, folder: Path, model: str, **quality: Any) -> Path:
    """Returns the model's table, which has one prediction."""
    features = np.array([[0.0], [1.0]], np.float32)
    onnx = to_onnx(LogisticRegression().fit(features, [0, 1]), features, options={"zipmap": False})
    (folder / "model.onnx").write_bytes(onnx.SerializeToString())
    labels = {"from": str(folder / f"{model}.parquet"), "column": "churned", "by": "customer_id"}
    spec = {
        "versions": {"v1": {"artifact": "model.onnx"}},
        "route": {"v1": "100%"},
        "capture": {},
        "passThrough": ["customer_id", "country"],
        "quality": {"labels": labels, "segments": ["country"]} | quality,
    }
    manifest = {"apiVersion": "starling/v1", "kind": "Model", "metadata": {"name": model}, "spec": spec}
    (folder / "model.json").write_text(json.dumps(manifest))
    node.run("apply", "-f", folder / "model.json", "--wait")
    status, _, answer = node.ask(
        "POST", f"/v1/models/{model}:predict", json.dumps({"X": 0.5, "customer_id": -1, "country": "DE"})
    )
    assert status == 200, answer
    node.run("query", f"SELECT 1 FROM {model}")
    return Path(node.data / "record/tables" / model)


def fill(table: Path, labels: Path, rows: int, has_requests: bool = False) -> None:
    """Adds files to the Delta table, and writes a label for each customer. `has_requests` adds ids and inputs."""
    (first,) = table.glob("*.parquet")
    schema, random, count = pq.read_schema(first), np.random.default_rng(1), rows // FILES
    customers, added = random.permutation(rows).reshape(FILES, count) // REPEATS, []
    risks = random.beta(2, 5, rows // REPEATS)
    kept = [field.name for field in schema.field("kept").type]
    for number, ids in enumerate(customers):
        scores = (0.9 * risks[ids] + 0.1 * random.random(count)).astype(np.float32)
        fields = {"customer_id": pa.array(ids * 7919), "country": pa.array(COUNTRIES).take(ids % len(COUNTRIES))}
        both = pa.FixedSizeListArray.from_arrays(np.column_stack([1 - scores, scores]).ravel(), 2)
        known = {
            "time": pa.array(
                time.time_ns() // 1000 - np.sort(random.integers(0, WEEK_US, count))[::-1], pa.timestamp("us", "UTC")
            ),
            "version": pa.array(["v1", "v2"]).take(random.integers(0, 2, count)),
            "outcome": pa.repeat("OK", count),
            "kept": pa.StructArray.from_arrays([fields[name] for name in kept], kept),
            "outputs": pa.StructArray.from_arrays(
                [pa.array((scores > 0.5).astype(np.int64)), both], ["label", "probabilities"]
            ),
        }
        if has_requests:
            inputs = pa.FixedSizeListArray.from_arrays(scores, 1)
            (field,) = schema.field("inputs").type
            known |= {
                "decision": pa.array([f"Aek{id_:015x}" for id_ in random.integers(0, 2**60, count)]),
                "row": pa.repeat(0, count),
                "inputs": pa.StructArray.from_arrays(
                    [inputs if pa.types.is_nested(field.type) else scores], [field.name]
                ),
            }
        columns = [
            known[field.name].cast(field.type) if field.name in known else pa.nulls(count, field.type)
            for field in schema
        ]
        path = table / f"generated-{number}.parquet"
        pq.write_table(pa.Table.from_arrays(columns, schema=schema), path)
        add = {
            "path": path.name,
            "size": path.stat().st_size,
            "partitionValues": {},
            "modificationTime": 0,
            "dataChange": True,
        }
        added.append(json.dumps({"add": add}))
    commits = len(list((table / "_delta_log").glob("*.json")))
    (table / "_delta_log" / f"{commits:020}.json").write_text("\n".join(added))
    outcomes = {
        "customer_id": np.arange(len(risks)) * 7919,
        "churned": (random.random(len(risks)) < risks).astype(np.int64),
    }
    pq.write_table(pa.table(outcomes).take(random.permutation(len(risks))), labels)


def starling(node: Any, model: str) -> tuple[float, dict[str, float]]:
    """Returns the seconds of the whole command, and the AUC of each version and segment."""
    began = time.monotonic()
    report = json.loads(node.run("quality", model, "--last", "30d", "-o", "json"))
    seconds = time.monotonic() - began
    metrics = [
        (group["version"] + group["segment_value"], metric)
        for group in report["versions"] + report["segments"]
        for metric in group["metrics"]
    ]
    return seconds, {version: metric.get("value") for version, metric in metrics if metric["name"] == "auc"}


def in_duckdb(table: Path, labels: Path) -> tuple[float, dict[str, float]]:
    """Uses a new connection, which has cached nothing. Starting Python and importing DuckDB are not timed."""
    began = time.monotonic()
    with duckdb.connect() as connection:
        found = dict(connection.sql(AUC.format(table=table, labels=labels)).fetchall())
    return time.monotonic() - began, found


def peak_mebibytes(node: Any, model: str) -> float:
    """Watches the worker process in a run of its own, because watching takes CPU time."""
    command, peak = threading.Thread(target=starling, args=(node, model)), 0
    command.start()
    while command.is_alive():
        try:
            status = Path(f"/proc/{node.newest_child()}/status").read_text()
            peak = max(peak, int(status.split("VmHWM:")[1].split()[0]))
        except (OSError, ValueError, IndexError, subprocess.SubprocessError):
            time.sleep(0.005)
    return peak / 1024


def seconds_of_export(node: Any, sql: str, out: Path) -> float:
    started = time.monotonic()
    status, _, body = node.ask(
        "POST", "/v1/query", json.dumps({"sql": sql, "format": "parquet", "timeout_seconds": 600}), timeout=600
    )
    assert status == 200, body
    out.write_bytes(body)
    return time.monotonic() - started


def measure_export(node: Any, folder: Path) -> None:
    """With `missing`, `ground_truth` is as long as the log. The node has the default memory for queries."""
    model, labels, out = "fraud", folder / "fraud.parquet", folder / "training.parquet"
    fill(deploy(node, folder, model, after="1ms", missing=0), labels, EXPORTED_ROWS, has_requests=True)
    positives = pq.read_table(labels, filters=[("churned", "=", 1)])
    pq.write_table(positives, labels)

    rounds = []
    for _ in range(ROUNDS):
        report, _ = starling(node, model)
        plain = seconds_of_export(node, f"SELECT inputs.* FROM {model}", out)
        joined = seconds_of_export(
            node, f"SELECT inputs.*, label FROM {model} JOIN ground_truth USING (decision, row)", out
        )
        exported = pq.read_table(out)["label"].to_numpy()
        # `deploy` has logged one more prediction.
        assert (len(exported), (exported == "1").sum()) == (EXPORTED_ROWS + 1, len(positives) * REPEATS)
        rounds.append((joined, report, plain, joined / (report + plain)))
    joined, report, plain, ratio = (statistics.median(column) for column in zip(*rounds, strict=True))
    print(
        f"{EXPORTED_ROWS:,} predictions with `missing`: export with labels {joined:.2f} s, "
        f"starling quality {report:.2f} s, export without labels {plain:.2f} s, ratio {ratio:.2f}"
    )
    print("target: a ratio of at most 2 to the sum of the other two, for 2 million predictions")


def main() -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        node = Node("--record-interval", "1h", "--job-places", folder)
        try:
            model, rows = "churn", ROWS
            table, labels = deploy(node, folder, model), folder / f"{model}.parquet"
            fill(table, labels, rows)
            rounds = []
            for _ in range(ROUNDS):
                (ours, found), (theirs, expected) = starling(node, model), in_duckdb(table, labels)
                assert all(abs(found[version] - auc) < 1e-9 for version, auc in expected.items()), (found, expected)
                rounds.append((ours, theirs, ours / theirs))
            ours, theirs, ratio = (statistics.median(column) for column in zip(*rounds, strict=True))
            print(
                f"{rows:,} predictions, {rows // 10:,} labels: starling quality {ours:.2f} s and {peak_mebibytes(node, model):.0f} MiB, "
                f"DuckDB {duckdb.__version__} {theirs:.2f} s, ratio {ratio:.2f}",
                flush=True,
            )
            print("target: a ratio of at most 0.91 for 10 million predictions, in at most 768 MiB")
            measure_export(node, folder)
        finally:
            node.stop()


main()
