"""Deploys a churn model with labels, and fills its inference log without sending the requests."""

import json
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from skl2onnx import to_onnx
from sklearn.linear_model import LogisticRegression

FILES = 10
WEEK_US = 7 * 86_400_000_000
# The predictions of each customer.
REPEATS = 10
# Every multiple of this is a customer's id, up to the number of customers.
ID_STEP = 7919
COUNTRIES = ["AT", "BE", "CH", "DE", "ES", "FR", "IT", "NL"]


def deploy(
    node: Any, folder: Path, model: str, width: int = 1, customers: Sequence[int] = (-1,), **quality: Any
) -> Path:
    """Returns the model's table, with a real prediction for each of `customers`. The input has `width` numbers."""
    features = np.array([[0.0] * width, [1.0] * width], np.float32)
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
    rows = [{"X": [0.5] * width, "customer_id": customer, "country": "DE"} for customer in customers]
    status, _, answer = node.post(f"/v1/models/{model}:predict", rows)
    assert status == 200, answer
    node.run("query", f"SELECT 1 FROM {model}")
    return Path(node.data / "record/tables" / model)


def fill(table: Path, labels: Path, rows: int, has_requests: bool = False, seed: int = 1) -> None:
    """Adds files to the Delta table, and writes a label for each customer. `has_requests` adds ids and inputs."""
    (first,) = table.glob("*.parquet")
    schema, random, count = pq.read_schema(first), np.random.default_rng(seed), rows // FILES
    customers, added = random.permutation(rows).reshape(FILES, count) // REPEATS, []
    risks = random.beta(2, 5, rows // REPEATS)
    kept = [field.name for field in schema.field("kept").type]
    for number, ids in enumerate(customers):
        scores = (0.9 * risks[ids] + 0.1 * random.random(count)).astype(np.float32)
        fields = {"customer_id": pa.array(ids * ID_STEP), "country": pa.array(COUNTRIES).take(ids % len(COUNTRIES))}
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
            (field,) = schema.field("inputs").type
            inputs = scores
            if pa.types.is_nested(field.type):
                width = len(pq.read_table(first)["inputs"][0][field.name])
                others = random.random((count, width - 1), np.float32).round(2)
                inputs = pa.FixedSizeListArray.from_arrays(np.column_stack([scores, others]).ravel(), width)
            known |= {
                "decision": pa.array([f"Aek{id_:015x}" for id_ in random.integers(0, 2**60, count)]),
                "row": pa.repeat(0, count),
                "inputs": pa.StructArray.from_arrays([inputs], [field.name]),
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
        "customer_id": np.arange(len(risks)) * ID_STEP,
        "churned": (random.random(len(risks)) < risks).astype(np.int64),
    }
    pq.write_table(pa.table(outcomes).take(random.permutation(len(risks))), labels)
