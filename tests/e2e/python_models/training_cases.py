"""Tables with the column types that people train on, and a comparison with the library on the original table."""

import datetime
import decimal
import json

import numpy as np
import pandas as pd
from native_cases import NativeTest, outputs_of

RANDOM = np.random.default_rng(110)
COUNT = 400
# Common values are thresholds of a booster, so the last bit of each decides.
WIDE = pd.DataFrame(
    {
        "age": RANDOM.integers(18, 80, COUNT).astype(float),
        "stars": RANDOM.integers(0, 51, COUNT) / 10,
        "visits": RANDOM.poisson(3, COUNT).astype(float),
        "rate": RANDOM.choice([0.1, 0.2, 0.7], COUNT),
    }
)
SINGLE = WIDE.astype("float32")
TARGET = WIDE.eval("age / 15 + stars - visits / 2 + 3 * (rate == 0.2)") + RANDOM.normal(size=COUNT)
HAS_GAP = pd.Series(RANDOM.random(COUNT) < 0.2)


def as_sent(cell):
    """A value as a client writes it: 0.1 for the float32 0.1, ISO 8601 for a date, and null for any missing value."""
    if pd.isna(cell):
        return None
    if isinstance(cell, (np.floating, decimal.Decimal)):
        return float(str(cell))
    if isinstance(cell, datetime.date):
        return cell.isoformat()
    if isinstance(cell, bytes):
        return cell.decode()
    return cell.item() if isinstance(cell, np.generic) else cell


def records(table):
    if isinstance(table, np.ndarray):
        return [[as_sent(cell) for cell in row] for row in table]
    columns = {name: [as_sent(cell) for cell in values.array] for name, values in table.items()}
    return [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]


class TrainingTest(NativeTest):
    libraries = ("sklearn", "xgboost")

    def pushed(self, folder, *options):
        """The text of the push."""
        done = self.node.attempt("model", "push", folder.name, folder, *options)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.addCleanup(self.node.run, "model", "delete", folder.name)
        return " ".join((done.stdout + done.stderr).split())

    def predicted(self, name, table):
        status, _, text = self.node.post(f"/v1/models/{name}:predict", {"instances": records(table)})
        self.assertEqual(status, 200, text)
        rows = json.loads(text)["predictions"]
        return (
            {name: [row[name] for row in rows] for name in rows[0]} if isinstance(rows[0], dict) else {"output": rows}
        )

    def assert_exact(self, model, table, sample=None, is_native=True):
        """A node, and `starling run` in Python on a text file, must answer as the library does for `table`."""
        folder, expected = self.saved(model), outputs_of(model, table)
        if sample is not None:
            sample.to_parquet(folder / "sample.parquet")
        said = self.pushed(folder)
        self.assertEqual("native engine (equal to" in said, is_native, said)
        self.assertNotRegex(said, "had float32|no request|learned")
        self.assert_close(self.predicted(folder.name, table), expected)
        if is_native and hasattr(table, "columns"):
            rows = self.folder / "rows.ndjson"
            rows.write_text("".join(json.dumps(row) + "\n" for row in records(table)))
            self.assert_close(self.scored(folder, rows, "--engine", "python"), expected)
        return folder
