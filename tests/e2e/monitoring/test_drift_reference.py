"""`starling drift --reference`: logged inputs against a training table, checked with SciPy on the raw values."""

import json
import os
import subprocess
import tempfile
import unittest
from datetime import UTC, datetime, timedelta
from pathlib import Path

import numpy as np
import onnx_file
import pandas as pd
from scipy import spatial, stats

from node import BINARY, HANG_SECONDS, Node, eventually

# The inference log replaces the space in a name.
INPUTS = {"income": "FP32", "support calls": "INT64", "country": "BYTES", "is_new": "BOOL"}


def setUpModule():
    global node, folder
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-drift-")))
    node = Node("--record-interval", "1s")
    unittest.addModuleCleanup(node.stop)


def customers(rows, seed):
    random = np.random.default_rng(seed)
    income = random.lognormal(10, 0.5, rows).astype(np.float32)
    income[random.random(rows) < 0.05] = np.nan
    columns = {
        "income": income,
        "support calls": random.poisson(4, rows),
        "country": random.choice(["DE", "FR", "007", ""], rows, p=[0.5, 0.3, 0.1, 0.1]),
        "is_new": random.random(rows) < 0.2,
    }
    return pd.DataFrame(columns)


def apply(kind, name, spec):
    path = folder / "manifest.json"
    path.write_text(json.dumps({"apiVersion": "starling/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}))
    node.run("apply", "-f", path)


def identity(inputs):
    return onnx_file.identity([(name, f"y{place}", kind, [-1, 1]) for place, (name, kind) in enumerate(inputs.items())])


def serve(model, inputs=INPUTS, capture=None):
    node.serve(model, "v1", identity(inputs))
    apply("Capture", model, capture or {})


def send(model, rows):
    rows.to_parquet(folder / "request.parquet")
    node.run("predict", model, "--input", folder / "request.parquet")


def table(rows, name="train.parquet"):
    rows.to_csv(folder / name, index=False) if name.endswith(".csv") else rows.to_parquet(folder / name)
    return folder / name


def drift(model, *flags):
    return json.loads(node.run("drift", model, *flags, "-o", "json"))


def by_column(found):
    return {column["column"]: column for column in found["columns"]}


def drifted(found):
    return {column["column"] for column in found["columns"] if column["drifted"]}


def attempt(*arguments, token=None):
    environment = os.environ | ({"STARLING_TOKEN": token} if token else {})
    command = [BINARY, "--server", node.server, *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, env=environment, timeout=HANG_SECONDS, check=False)


class DriftReferenceTest(unittest.TestCase):
    def test_a_row_with_a_missing_boolean_is_in_the_reference(self):
        serve("members")
        rows = customers(600, seed=3)
        send("members", rows)
        rows["is_new"] = rows.is_new.astype("boolean").mask(rows.index % 5 == 0)
        for name in "gaps.parquet", "gaps.csv":
            found = drift("members", "--reference", table(rows, name))
            self.assertEqual(drifted(found), {"is_new is missing"})
            self.assertIn("is_new", by_column(found))
            self.assertIn("of 600 rows", node.run("get", "driftreferences"))

    def test_a_stored_reference_finds_shifts_on_the_first_day_and_fires_alerts(self):
        serve("churn")
        train, live = customers(5000, seed=1), customers(800, seed=2)
        self.assertEqual(drift("churn", "--reference", table(train.assign(churned=1)))["columns"], [])
        live["income"] *= 1.3
        live.loc[:199, "country"] = "de"
        send("churn", live)

        found = drift("churn")
        self.assertEqual(drifted(found), {"income", "country"})
        self.assertEqual(found["reference"], {"version": "v1", "from": "train.parquet", "rows": 5000})
        self.assertEqual((found["rows"], found["left_out"]), (800, []))
        scores = {name: column["score"] for name, column in by_column(found).items()}
        self.assertEqual(set(scores), {*INPUTS, "income is missing", "country is missing"})
        for name in ("income", "support calls"):
            before, now = train[name].dropna().astype(float), live[name].dropna().astype(float)
            self.assertAlmostEqual(scores[name], stats.ks_2samp(before, now).statistic, delta=0.01)
        counts = [rows["country"].value_counts().drop("") for rows in (train, live)]
        shares = pd.concat(counts, axis=1).fillna(0).to_numpy()
        self.assertAlmostEqual(scores["country"], spatial.distance.jensenshannon(*shares.T), places=9)

        apply("Alert", "moved", {"when": {"signal": "drift", "only": "churn", "above": "20%"}})
        status = eventually("the alert fires", lambda: "drift is" in (said := node.run("status")) and said)
        self.assertIn("drift is 50%, of 800 rows: country, income", " ".join(status.split()))
        self.assertEqual(found["alert"], {"columns": 4, "drifted": ["country", "income"]})
        self.assertRegex(found["other_columns_problem"], "0 logged rows between 30d and 1d ago.* are needed$")

        # An explicit period ignores the reference.
        periods = attempt("drift", "churn", "--against", "30d")
        self.assertEqual(periods.returncode, 1)
        self.assertIn("0 logged rows between 30d and 1d ago", periods.stderr)

    def test_the_report_compares_outputs_with_the_earlier_period(self):
        serve("moving", {"x": "FP64"})
        before, now = (pd.DataFrame({"x": np.linspace(0, 1, 200) + shift}) for shift in (0, 5))
        send("moving", before)
        period = ["--last", "1h", "--until", (datetime.now(UTC) + timedelta(hours=1)).isoformat()]
        send("moving", now)
        found = drift("moving", "--reference", table(now), *period)
        self.assertEqual([(column["column"], column["alarming"]) for column in found["columns"]], [("x", False)])
        self.assertEqual([(column["column"], column["alarming"]) for column in found["other_columns"]], [("y0", True)])
        self.assertIn("drift is 50% (1 of 2 inputs and outputs): y0", node.run("drift", "moving", *period))

    def test_a_training_table_in_half_precision_is_no_drift(self):
        serve("halves", {"rate": "FP32"})
        rows = pd.DataFrame({"rate": [0.1, 0.2, 0.3, 1.7] * 400})
        send("halves", rows.head(600))
        self.assertEqual(drifted(drift("halves", "--reference", table(rows.astype("float16")), "--no-save")), set())

    def test_few_categories_that_turn_into_thousands_of_ids_have_drifted(self):
        serve("ids", {"city": "BYTES"})
        for first in (0, 750):
            send("ids", pd.DataFrame({"city": [f"id-{row}" for row in range(first, first + 750)]}))
        refused = attempt("drift", "ids", "--last", "30d", "--every", "day")
        self.assertIn("--reference FILE", refused.stderr)
        cities = table(pd.DataFrame({"city": ["Bonn", "Kiel", "Ulm"] * 700}), "cities.csv")
        self.assertEqual(drifted(drift("ids", "--reference", cities)), {"city"})

    def test_a_few_outliers_in_the_training_data_do_not_hide_a_shift(self):
        serve("amounts", {"amount": "FP64"})
        random = np.random.default_rng(1)
        train, live = random.lognormal(4, 0.5, 5000), random.lognormal(4, 0.5, 500) * 10
        train[:3] = 999_999
        send("amounts", pd.DataFrame({"amount": live}))
        [column] = drift("amounts", "--reference", table(pd.DataFrame({"amount": train})), "--no-save")["columns"]
        self.assertEqual((column["drifted"], column["measure"]), (True, "Kolmogorov-Smirnov distance"))
        # One of the 64 bins is the resolution of the summary.
        self.assertAlmostEqual(column["score"], stats.ks_2samp(train, live).statistic, delta=1 / 64)

    def test_a_small_csv_gives_the_p_values_of_scipy_and_is_not_stored_with_no_save(self):
        serve("small")
        train, live = customers(600, seed=3), customers(900, seed=4)
        send("small", live)
        found = drift("small", "--reference", table(train, "train.csv"), "--no-save")
        self.assertEqual(drifted(found), set())
        p_values = {name: column["p_value"] for name, column in by_column(found).items()}
        exact = stats.ks_2samp(train["support calls"], live["support calls"]).pvalue
        self.assertAlmostEqual(p_values["support calls"], exact, places=6)
        # The summary knows the distribution function at its edges only, so its p-value may be a little larger.
        exact = stats.ks_2samp(train["income"].dropna(), live["income"].dropna()).pvalue
        self.assertTrue(exact - 1e-9 <= p_values["income"] <= exact + 0.3, (exact, p_values))
        for name in ("country", "is_new"):
            counts = pd.concat([rows[name].value_counts() for rows in (train, live)], axis=1)
            counts = counts.drop("", errors="ignore")
            self.assertAlmostEqual(p_values[name], stats.chi2_contingency(counts, correction=False).pvalue, places=6)
        self.assertNotIn("small.v1", node.run("get", "driftreferences"))

    def test_a_matrix_gets_the_columns_of_a_long_sorted_table(self):
        node.serve("matrix", "v1", onnx_file.identity([("x", "y", "FP32", [-1, 2])]))
        apply("Capture", "matrix", {})
        random = np.random.default_rng(5)
        train = pd.DataFrame({"id": range(110_000), "a": np.sort(random.normal(size=110_000)), "b": 1.0})
        send("matrix", pd.DataFrame({"f0": random.normal(size=500), "f1": 2.0}))
        self.assertIn("--map COLUMN,COLUMN,…=x", attempt("drift", "matrix", "--reference", table(train)).stderr)
        found = drift("matrix", "--reference", folder / "train.parquet", "--map", "a,b=x")
        verdicts = [(column["column"], column["source"], column["drifted"]) for column in found["columns"]]
        self.assertEqual(verdicts, [("x[2]", "b", True), ("x[1]", "a", False)])
        self.assertTrue(50_000 <= found["reference"]["rows"] <= 100_000, found)

    def test_a_wide_table_fits_into_a_resource_and_names_what_does_not(self):
        names = [f"feature_{number:03}" for number in range(500)]
        serve("wide", dict.fromkeys(names, "FP32"))
        train = pd.DataFrame(np.random.default_rng(6).normal(size=(100, 500)), columns=names)
        node.run("drift", "wide", "--reference", table(train))
        spec = json.loads(node.run("get", "driftreference", "wide.v1", "-o", "json"))["spec"]
        kept = len(spec["columns"])
        self.assertGreater(kept, 300)
        self.assertIn(f"this column and the {499 - kept} after it", spec["leftOut"][names[kept]])

    def test_no_row_and_no_redacted_input_reaches_the_cluster(self):
        inputs = INPUTS | {"ssn": "BYTES", "age": "INT64"}
        serve("private", inputs, {"hash": ["SSN"], "drop": ["age"]})
        train = customers(2000, seed=7).assign(ssn="078-05-1120", age=41)
        train.loc[0, ["income", "country"]] = [7654321.0, "Sealand"]
        node.run("drift", "private", "--reference", table(train))
        stored = node.run("get", "driftreference", "private.v1", "-o", "json")
        for secret in ("078-05-1120", "7654321", "Sealand", str(folder)):
            self.assertNotIn(secret, stored)
        self.assertEqual(set(json.loads(stored)["spec"]["columns"]), set(INPUTS))

        # The table need not have these columns, and a later change of `capture` is applied too.
        node.run("drift", "private", "--reference", table(train[list(INPUTS)]))
        apply("Capture", "private", {"hash": ["ssn", "country"], "drop": ["age"]})
        send("private", customers(300, seed=8).assign(ssn="1", age=1))
        found = drift("private")
        self.assertEqual(drifted(found), set())
        self.assertEqual([column["column"] for column in found["left_out"]], ["age", "country", "ssn"])

    def test_a_reference_belongs_to_one_version_and_to_the_tokens_of_its_model(self):
        serve("team")
        (folder / "v2.onnx").write_bytes(identity(INPUTS))
        node.run("model", "push", "team", folder / "v2.onnx", "--label", "v2")
        own, other = (
            node.run("token", "create", model, "--role", "deployer", "--models", model).strip()
            for model in ("team", "other")
        )
        train = table(customers(100, seed=9))
        stored = attempt("drift", "team", "--version", "v2", "--reference", train, token=own)
        self.assertEqual(stored.returncode, 0, stored.stderr)
        self.assertIn("team.v2", attempt("get", "driftreferences", token=own).stdout)
        self.assertNotIn("team.v2", attempt("get", "driftreferences", token=other).stdout)
        for verb in ("get", "delete"):
            self.assertNotEqual(attempt(verb, "driftreference", "team.v2", token=other).returncode, 0)
        self.assertIn("team v1 has no reference", attempt("drift", "team", "--version", "v1").stderr)

        for rows, message in [
            (customers(10, seed=1), "10 usable rows"),
            (customers(99, seed=1)[["income"]], "country"),
        ]:
            refused = attempt("drift", "team", "--reference", table(rows))
            self.assertNotEqual(refused.returncode, 0)
            self.assertIn(message, refused.stderr)

        node.run("model", "delete", "team", "--version", "v2")
        eventually("the reference is deleted", lambda: "team.v2" not in node.run("get", "driftreferences"))


if __name__ == "__main__":
    unittest.main()
