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
import pyarrow.parquet as pq
from churn_log import REPEATS, deploy, fill

os.environ["STARLING_BIN"] = str(Path(sys.argv[1]).resolve())
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/support"))
from node import Node

ROWS, ROUNDS = (200_000, 1) if "--quick" in sys.argv else (10_000_000, 5)
EXPORTED_ROWS = min(ROWS, 2_000_000)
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
