"""Custom metrics equal DuckDB's result for the same SQL, and gates and alerts act on them."""

import csv
import json
import random
import tempfile
import unittest
from pathlib import Path

import duckdb
import looks
import numpy as np
import onnx.parser
import pandas as pd
import pytest

from node import Node, eventually

ROWS = 900
MONEY_CAUGHT = "sum(label * prediction * inputs.amount) / sum(label * inputs.amount)"
COST = "avg(CASE WHEN prediction = 1 THEN 5 WHEN label = 1 THEN inputs.amount ELSE 0 END)"
WAPE = "sum(abs(prediction - label)) / sum(abs(label))"
FRAUD_METRICS = {"moneyCaught": MONEY_CAUGHT, "cost": COST}
# Each version multiplies `x` by its factor, so v2 flags fewer rows than v1, and v3 flags more.
FACTORS = {"v1": 1.0, "v2": 0.75, "v3": 1.25}


def setUpModule():
    global folder, node
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-custom-metrics-")))
    node = Node("--job-places", folder, "--record-interval", "1s")
    unittest.addModuleCleanup(node.stop)


def payments():
    """Some amounts, tiers and labels are missing."""
    draw = np.random.default_rng(7)
    rows = pd.DataFrame({"id": range(ROWS), "x": draw.uniform(0.05, 0.8, ROWS).round(2)})
    rows["amount"] = pd.Series(draw.lognormal(4, 0.7, ROWS).round(2)).mask(draw.random(ROWS) < 0.1)
    rows["country"] = draw.choice(["DE", "FR", "US"], ROWS)
    rows["tier"] = pd.Series(draw.integers(-1, 4, ROWS), dtype="Int64").mask(rows["id"] < 150)
    rows["truth"] = pd.Series(draw.random(ROWS) < rows["x"], dtype="Int64").mask(draw.random(ROWS) < 0.2)
    return rows


def deploy(model, versions=("v1",), output="probability"):
    for version in versions:
        graph = f"""<ir_version: 8, opset_import: ["": 17]> g (double[N] x, double[N] amount) => (double[N] {output})
            <double[1] factor = {{{FACTORS[version]}}}> {{ {output} = Mul(x, factor) }}"""
        onnx.save(onnx.parser.parse_model(graph), folder / "model.onnx")
        node.run("model", "push", model, folder / "model.onnx", "--label", version)
    node.apply("Model", model, {"capture": {}, "passThrough": ["id", "country", "tier"]})


def predict(model, rows):
    for _, batch in rows.drop(columns="truth").groupby(rows["id"] // 30):
        records = json.loads(batch.dropna(axis=1, how="all").to_json(orient="records"))
        status, _, text = node.post(f"/v1/models/{model}:predict", records)
        assert status == 200, text


def declare(model, rows, formulas, **settings):
    rows[["id", "truth"]].dropna().to_parquet(folder / f"{model}.parquet", index=False)
    labels = {"from": folder / f"{model}.parquet", "column": "truth", "by": "id"}
    custom = {name: {"sql": sql, "better": "lower" if sql == COST else "higher"} for name, sql in formulas.items()}
    node.apply("Quality", model, {"labels": labels, "customMetrics": custom} | settings)


def report(*arguments):
    def by_name(fields):
        return fields | {"metrics": {one["name"]: one for one in fields["metrics"]}} if "metrics" in fields else fields

    return json.loads(node.run("quality", *arguments, "-o", "json"), object_hook=by_name)


def in_duckdb(sql, rows, version="v1", prediction="(score >= 0.5)::DOUBLE"):
    table = f"""SELECT truth AS label, x * {FACTORS[version]} AS score, {prediction} AS prediction,
        struct_pack(x, amount) AS inputs, struct_pack(country, tier) AS kept FROM logged WHERE truth IS NOT NULL"""
    return duckdb.from_df(rows).query("logged", f"SELECT {sql} FROM ({table})").fetchall()[0][0]


class RandomSql:
    """Draws expressions whose values are finite. `str.format` draws anew for each placeholder."""

    LEAVES = ("label", "prediction", "score", "inputs.amount", "inputs.x", "kept.tier", "2", "0.25")
    NUMBERS = (
        "{0.number} + {0.number}",
        "{0.number} - {0.number}",
        "{0.number} * {0.number}",
        "{0.number} / (1 + abs({0.number}))",
        "({0.number}) % 3",
        "-({0.number})",
        "ln(1 + abs({0.number}))",
        "SQRT(abs({0.number}))",
        "power({0.number}, 2)",
        "least({0.number}, {0.number})",
        "greatest({0.number}, NULL, {0.number})",
        "coalesce({0.number}, {0.number})",
        "coalesce(nullif({0.number}, 2), 0.5)",
        "CAST({0.number} AS DOUBLE)",
        "({0.condition})::INT",
        "CASE WHEN {0.condition} THEN {0.number} ELSE {0.number} END",
        "CASE kept.tier WHEN 1 THEN {0.number} WHEN 2 THEN {0.number} END",
    )
    COMPARISONS = (
        *(f"{{0.number}} {sign} {{0.number}}" for sign in ("<", "<=", "=", "<>", ">=", ">")),
        "({0.number}) IS NULL",
        "({0.number}) IS NOT NULL",
        "kept.country IN ('DE', 'US')",
        "kept.country > 'E'",
        "({0.number}) BETWEEN 0.5 AND ({0.number})",
        "kept.tier NOT BETWEEN 0 AND 1",
        "kept.tier NOT IN (0, 2)",
        "kept.tier IN (1, NULL)",
    )
    CONDITIONS = ("{}", "NOT ({})", "{} AND {}", "{} OR {}", "NOT ({} AND {})", "NOT ({} OR {})")
    METRICS = (
        "avg({0.number})",
        "avg(CASE WHEN {0.condition} THEN {0.number} ELSE -1 END)",
        "sum({0.number}) / sum(1 + abs({0.number}))",
    )

    def __init__(self, draw, depth=2):
        self.draw = draw
        self.depth = depth

    @property
    def number(self):
        forms = self.NUMBERS if self.depth > 0 else self.LEAVES
        return self.draw.choice(forms).format(RandomSql(self.draw, self.depth - 1))

    @property
    def condition(self):
        operands = RandomSql(self.draw, self.depth - 1)
        comparisons = [form.format(operands) for form in self.draw.choices(self.COMPARISONS, k=2)]
        return self.draw.choice(self.CONDITIONS).format(*comparisons)

    def metric(self):
        return self.draw.choice(self.METRICS).format(self)


class Case(unittest.TestCase):
    rows = payments()

    def assert_value(self, found, expected, sql):
        self.assertIsNotNone(found.get("value"), (sql, found))
        np.testing.assert_allclose(found["value"], float(expected), rtol=1e-9, atol=1e-12, err_msg=sql)
        self.assertTrue(found["low"] <= found["value"] <= found["high"], found)

    def assert_group(self, group, formulas, rows, **options):
        for name, sql in formulas.items():
            self.assert_value(group["metrics"][name], in_duckdb(sql, rows, **options), sql)


class Reports(Case):
    @classmethod
    def setUpClass(cls):
        deploy("fraud")
        predict("fraud", cls.rows)

    def test_money_caught_and_cost_by_version_period_and_segment(self):
        declare("fraud", self.rows, FRAUD_METRICS, segments=["country"])
        found = report("fraud", "--every", "1d")
        self.assert_group(found["versions"][0], FRAUD_METRICS, self.rows)
        self.assert_group(found["periods"][-1], FRAUD_METRICS, self.rows)
        countries = dict(iter(self.rows.groupby("country")))
        self.assertEqual(len(found["segments"]), len(countries))
        for group in found["segments"]:
            self.assert_group(group, FRAUD_METRICS, countries[group["segment_value"]])

        worst_first = sorted(countries, key=lambda country: -in_duckdb(COST, countries[country]))
        self.assertRegex(node.run("quality", "fraud", "--metric", "cost"), ".*\ncountry=".join(["COST", *worst_first]))
        lines = csv.DictReader(node.run("quality", "fraud", "-o", "csv").splitlines())
        (line,) = (line for line in lines if (line["scope"], line["metric"]) == ("version", "cost"))
        self.assertAlmostEqual(float(line["value"]), in_duckdb(COST, self.rows))

    def test_counts_filters_and_factors(self):
        formulas = [
            "100.0 * count(*) FILTER (WHERE label <> prediction) / count(*)",
            "sum(inputs.amount) FILTER (WHERE kept.tier > 0) / nullif(count(kept.tier), 0)",
            "COUNT(inputs.amount)::double / (2 * COUNT(*) FILTER (WHERE kept.country = 'DE')) / 10",
            "avg(inputs.amount) FILTER (WHERE kept.tier BETWEEN 1 AND 2) * -100",
            "count(*) FILTER (WHERE score > 9) / nullif(sum((label = 1)::int), 0)",
            "avg(inputs.x / nullif(kept.tier, 0))",
        ]
        for some in (formulas[:3], formulas[3:]):
            named = {f"m{index}": sql for index, sql in enumerate(some)}
            declare("fraud", self.rows, named)
            self.assert_group(report("fraud")["versions"][0], named, self.rows)

    @pytest.mark.long
    def test_the_web_ui_shows_the_costliest_segment_first(self):
        declare("fraud", self.rows, FRAUD_METRICS, segments=["country"])
        costs = {country: in_duckdb(COST, rows) for country, rows in self.rows.groupby("country")}
        page = self.enterContext(looks.chromium()).new_page()
        page.goto(f"http://{node.rest}/ui/models/fraud/quality?metric=cost")
        worst = page.locator("section", has_text="Worst segments").locator("tbody tr").first.inner_text()
        self.assertIn(f"country = {max(costs, key=costs.get)}", worst)
        self.assertIn(f"{max(costs.values()):.4g}", worst)

    def test_named_classes_a_threshold_and_the_missing_label(self):
        rows = self.rows.assign(truth=np.where(self.rows["truth"].fillna(0) == 1, "fraud", "legit"))
        formulas = {"missed": "avg(CASE WHEN label = 'fraud' AND prediction = 'legit' THEN score ELSE 0 END)"}
        settings = {"classes": ["legit", "fraud"], "threshold": 0.3, "missing": "legit", "after": "1ms"}
        declare("fraud", rows[rows["truth"] == "fraud"], formulas | {"moneyCaught": MONEY_CAUGHT}, **settings)
        (group,) = report("fraud")["versions"]
        self.assert_group(group, formulas, rows, prediction="if(score >= 0.3, 'fraud', 'legit')")
        self.assertIn("text as a number", group["metrics"]["moneyCaught"]["unknown"])

    def test_a_class_matches_in_any_case_as_its_labels_do(self):
        rows = self.rows.assign(truth=self.rows["truth"].map({0: "legit", 1: "fraud"}))
        formulas = {"missed": "avg(CASE WHEN label = 'fraud' AND prediction <> label THEN inputs.amount ELSE 0 END)"}
        declare("fraud", rows, formulas, classes=["Legit", "Fraud"], positive="Fraud")
        (group,) = report("fraud")["versions"]
        self.assert_group(group, formulas, rows, prediction="if(score >= 0.5, 'fraud', 'legit')")

    @pytest.mark.long
    def test_yes_and_no_are_also_one_and_zero_whether_or_not_the_classes_are_named(self):
        rows = self.rows.assign(truth=self.rows["truth"].map({0: "No", 1: "Yes"}))
        formulas = {"numbers": "avg(label * (1 - prediction))", "names": "avg(label = 'Yes' AND 'No' = prediction)"}
        for settings in ({}, {"classes": ["No", "Yes"]}):
            declare("fraud", rows, formulas, **settings)
            self.assert_group(report("fraud")["versions"][0], dict.fromkeys(formulas, formulas["numbers"]), self.rows)

    @pytest.mark.long
    def test_a_misspelled_class_makes_the_metric_unknown(self):
        rows = self.rows.assign(truth=self.rows["truth"].map({0: "legit", 1: "fraud"}))
        formulas = {"equal": "avg(label = 'fruad')", "listed": "avg(prediction IN ('legit', 'fruad'))"}
        declare("fraud", rows, formulas, classes=["legit", "fraud"], positive="fraud")
        (group,) = report("fraud")["versions"]
        for name in formulas:
            self.assertIn("'fruad' is not one of the measured classes", group["metrics"][name]["unknown"])

    @pytest.mark.long
    def test_a_frequent_third_label_of_a_binary_version_leads_to_the_label_query(self):
        rows = self.rows.assign(truth=np.resize(["legit", "fraud", "review", "review"], ROWS))
        declare("fraud", rows, {}, classes=["legit", "fraud"])
        done = node.attempt("quality", "fraud")
        self.assertIn("`labels.query` can leave out", done.stdout + done.stderr)

    @pytest.mark.long
    def test_a_comparison_replays_the_rows_that_the_other_version_served(self):
        deploy("replayed", ["v1", "v2"])
        predict("replayed", self.rows[:600])
        node.run("route", "set", "replayed", "v2=100")
        predict("replayed", self.rows[600:])
        declare("replayed", self.rows, FRAUD_METRICS)
        comparison = report("replayed", "v1", "v2")["comparison"]
        for name, sql in FRAUD_METRICS.items():
            found = comparison["metrics"][name]
            baseline, candidate = (in_duckdb(sql, self.rows, version) for version in ("v1", "v2"))
            self.assert_value(found["baseline"], baseline, sql)
            self.assert_value(found["candidate"], candidate, sql)
            self.assert_value(found["difference"], candidate - baseline, sql)
            self.assertEqual(found["better"], "v1")

    def test_a_forecast_has_its_wape_and_its_exact_predictions(self):
        rows = self.rows.assign(truth=self.rows["amount"] / 20)
        deploy("forecast", output="sales")
        predict("forecast", rows)
        formulas = {"wape": WAPE, "large": "avg(CASE WHEN prediction >= 0.3 THEN label ELSE 0 END)"}
        declare("forecast", rows, formulas)
        self.assert_group(report("forecast")["versions"][0], formulas, rows, prediction="score")

    @pytest.mark.long
    def test_a_forecast_whose_labels_are_all_zero_leads_to_its_task(self):
        rows = self.rows[:60].assign(x=self.rows["x"] * 100, truth=0)
        deploy("unsold", output="sales")
        predict("unsold", rows)
        declare("unsold", rows, {})
        self.assertIn("`task: regression`", report("unsold")["versions"][0]["metrics"]["accuracy"]["unknown"])

    def compare_seeds(self, seeds):
        for seed in seeds:
            source = RandomSql(random.Random(seed))
            formulas = {name: source.metric() for name in "abcd"}
            with self.subTest(seed=seed):
                declare("fraud", self.rows, formulas)
                self.assert_group(report("fraud")["versions"][0], formulas, self.rows)

    @pytest.mark.long
    def test_seeded_expressions(self):
        self.compare_seeds(range(5))

    @pytest.mark.long
    def test_many_seeded_expressions(self):
        self.compare_seeds(range(5, 50))

    def test_apply_refuses_a_metric_with_its_reason(self):
        for formulas, reason in [
            ({"own": "sum(label)"}, r"customMetrics\.own: .*must be avg\(X\) or a ratio"),
            ({"own": "avg(label"}, "not understood"),
            ({"own": "avg(amount)"}, "`amount` is unknown"),
            ({"own": "avg((SELECT 1 FROM fraud))"}, "is not allowed"),
            ({"own": f"avg({'1 + ' * 20}1)"}, "16 levels"),
            ({"Recall": COST}, "built-in metric"),
            ({"mean cost": COST}, "letters and digits"),
            (dict.fromkeys("abcde", COST), "more than 4 metrics"),
        ]:
            with self.subTest(formulas), self.assertRaisesRegex(AssertionError, reason):
                declare("fraud", self.rows, formulas)
        with self.assertRaisesRegex(AssertionError, "better"):
            declare("fraud", self.rows, {}, customMetrics={"own": {"sql": COST}})

    def test_a_metric_that_cannot_be_evaluated_leaves_the_others_known(self):
        formulas = {"absent": "avg(inputs.age)", "infinite": "avg(1 / label)", "text": "avg(kept.country)"}
        declare("fraud", self.rows, formulas | {"cost": COST})
        (group,) = report("fraud")["versions"]
        self.assert_group(group, {"cost": COST}, self.rows)
        for name, reason in [("absent", "no field inputs.age"), ("infinite", "not finite"), ("text", "as a number")]:
            self.assertIn(reason, group["metrics"][name]["unknown"])
        self.assertNotRegex(group["metrics"]["text"]["unknown"], "DE|FR|US")

    @pytest.mark.long
    def test_a_long_integer_is_not_rounded(self):
        rows = self.rows[:150].assign(tier=2**60 + 1)
        deploy("long")
        predict("long", rows)
        declare("long", rows, {"equal": f"avg(kept.tier = {2**60})", "present": "avg(kept.tier IS NOT NULL)"})
        found = report("long")["versions"][0]["metrics"]
        self.assertIn("send the field as a string", found["equal"]["unknown"])
        self.assertEqual(found["present"]["value"], 1)

    def test_a_dropped_or_hashed_field_is_not_read_from_older_rows(self):
        deploy("private")
        predict("private", self.rows)
        node.apply("Capture", "private", {"drop": ["amount"], "hash": ["tier"]})
        declare("private", self.rows, {"cost": COST, "tier": "avg(kept.tier)", "x": "avg(inputs.x)"})
        (group,) = report("private")["versions"]
        self.assert_group(group, {"x": "avg(inputs.x)"}, self.rows)
        for name, field in [("cost", "inputs.amount"), ("tier", "kept.tier")]:
            self.assertIsNone(group["metrics"][name].get("value"))
            self.assertIn(f"drops or hashes {field}", group["metrics"][name]["unknown"])


class Decisions(Case):
    def start_canary(self, model, candidate, metric):
        gates = [{"quality": {"customMetric": metric, "notWorseThan": 0.05, "minLabels": 600}}]
        strategy = {"canary": {"steps": [{"weight": "50%"}, {"weight": "100%"}]}}
        spec = {"model": model, "to": candidate, "interval": "100ms", "strategy": strategy, "gates": gates}
        node.apply("Rollout", model, spec)

    def test_a_gate_follows_the_direction_of_its_metric(self):
        cases = [("loses", "v2", "moneyCaught", "worse", "failed"), ("saves", "v3", "cost", "better", "passed")]
        for model, candidate, metric, _, _ in cases:
            deploy(model, ["v1", candidate])
            declare(model, self.rows, FRAUD_METRICS)
            self.start_canary(model, candidate, metric)
            predict(model, self.rows)
        for model, candidate, metric, direction, verdict in cases:

            def decided(model=model):
                status = node.attempt("rollout", "status", model).stdout
                return " than v1 (" in status and status

            status = eventually("the gate decides", decided)
            self.assertRegex(status, rf"{metric}: {candidate} is [\d.]+ {direction} than v1 .*: {verdict}")

    def test_a_gate_needs_a_declared_metric(self):
        deploy("undeclared", ["v1", "v2"])
        declare("undeclared", self.rows, FRAUD_METRICS)
        with self.assertRaisesRegex(AssertionError, "has no profit; declare it first"):
            self.start_canary("undeclared", "v2", "profit")

    def test_each_alert_watches_its_own_metric_and_prometheus_gets_none(self):
        deploy("watched")
        predict("watched", self.rows)
        declare("watched", self.rows, {"moneyCaught": MONEY_CAUGHT, "profit": "avg(-label * inputs.amount)"})
        for alert, metric, limit in [("caught", "moneyCaught", 0.2), ("typo", "proft", 0), ("loss", "profit", -10)]:
            node.apply("Alert", alert, {"when": {"customMetric": metric, "below": limit, "only": "watched"}})

        def status(alert):
            return json.loads(node.run("get", "alerts", alert, "-o", "json")).get("status", {})

        eventually("the alert fires", lambda: status("loss").get("state") == "firing")
        self.assertEqual(status("caught")["state"], "ok")
        self.assertIn("has proft in `quality.customMetrics`", status("typo")["reason"])
        self.assertRegex(node.attempt("status").stdout, r"profit is -\d")
        self.assertNotRegex(node.ask("GET", "/metrics", port="metrics")[2].decode(), "profit|moneyCaught|customMetric")


if __name__ == "__main__":
    unittest.main()
