"""Ignored inputs, repeated values and other classes raise no drift alarm, and a doubled rare class raises one."""

import json
import tempfile
import unittest
from datetime import UTC, datetime, timedelta
from pathlib import Path

import numpy as np
import onnx_file
import pandas as pd
import pytest
import yaml
from dated_log import backdate
from guides import blocks_of
from scipy import stats
from sum_model import sum_of

from node import Node, eventually


def setUpModule():
    global node, folder
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-drift-")))
    node = Node("--record-interval", "1s")
    unittest.addModuleCleanup(node.stop)


def identity(*names, datatype="FP64"):
    return onnx_file.identity([(name, f"{name}_out", datatype, [-1]) for name in names])


def serve(model, file, *flags, **spec):
    node.serve(model, "v1", file, *flags)
    node.apply("Model", model, {"capture": {}} | spec)


def send(model, columns):
    rows = pd.DataFrame(columns).to_dict("records")
    status, _, answer = node.post(f"/v1/models/{model}:predict", rows)
    assert status == 200, answer


def table(rows):
    rows.to_parquet(folder / "train.parquet", index=False)
    return folder / "train.parquet"


def set_ages(model, days, rows):
    """Moves each group of `rows` logged rows back by its days and one hour."""
    backdate(node, model, datetime.now(UTC) - pd.to_timedelta(np.repeat(days, rows) * 24 + 1, unit="h"))


def from_now():
    """The flags for a current period that starts now."""
    return ["--last", "1h", "--until", (datetime.now(UTC) + timedelta(hours=1)).isoformat()]


def drift(model, *flags):
    return json.loads(node.run("drift", model, *flags, "-o", "json"))


def verdicts(report, key="drifted"):
    return {column["column"]: column[key] for column in report["columns"] + report.get("other_columns", [])}


def left_out(report):
    return {column["column"]: column["reason"] for column in report["left_out"]}


def alert(test, model, signal, above):
    """Returns the status once an alert has fired."""
    node.apply("Alert", model, {"when": {"signal": signal, "only": model, "above": above}})
    test.addCleanup(node.run, "delete", "alert", model)
    status = eventually("the alert fires", lambda: f"{signal} is" in (said := node.run("status")) and said)
    return " ".join(status.split())


class GuidesAlert(unittest.TestCase):
    @pytest.mark.long
    def test_it_fires_for_one_column_and_is_tested_now_or_with_its_age(self):
        names = [f"input{number}" for number in range(10)]
        rows = pd.DataFrame(np.random.default_rng(1).uniform(1, 100, (1_000, 10)), columns=names)
        serve("churn", sum_of(*names), "--monitor", table(rows))
        send("churn", rows)
        when = yaml.safe_load(blocks_of("monitor/drift", "Alert on drift")[0])["spec"]["when"]
        node.apply("Alert", "guide", {"when": when})
        self.addCleanup(node.run, "delete", "alert", "guide")
        viewer = node.run("token", "create", "viewer", "--role", "viewer").strip()

        def tested(token=None):
            return node.attempt("alert", "test", "guide", token=token).stdout.strip()

        eventually("the leader has checked", lambda: "no column has drifted" in tested(viewer))
        self.assertRegex(tested(viewer), r"measured \w+ ago$")
        send("churn", rows.assign(input3=rows.input3 * 100))
        self.assertRegex(tested(), r"yes +drift is \S+ of 2000 rows: input3 \(threshold: above 0%\)$")
        eventually("the alert names the column", lambda: "rows: input3" in node.run("status"))


class IgnoredInputs(unittest.TestCase):
    week = pd.DataFrame({"weekday": np.arange(700.0) % 7, "price": np.linspace(1, 9, 700)})
    monday = week[week.weekday == 0]

    @pytest.mark.long
    def test_an_ignored_input_is_in_no_report_alert_or_later_reference(self):
        serve("demand", identity("weekday", "price"))
        send("demand", self.week)
        send("demand", self.monday)
        set_ages("demand", [2, 0], [700, 100])
        others = {"price": False, "price_out": False, "weekday_out": True}
        self.assertEqual(verdicts(drift("demand", "--against", "7d", "--ignore", "weekday")), others)
        self.assertEqual(verdicts(drift("demand", "--against", "7d")), others | {"weekday": True})
        self.assertIn("'wekday'", node.attempt("drift", "demand", "--against", "7d", "--ignore", "wekday").stderr)

        report = drift("demand", "--reference", table(self.week), "--ignore", "weekday")
        self.assertEqual(verdicts(report), others)
        self.assertEqual(left_out(report), {"weekday": "--ignore names it"})
        self.assertIn("of 100 rows: weekday_out", alert(self, "demand", "drift", "1%"))

        node.serve("demand", "v2", identity("price", "weekday"), "--monitor", table(self.week))
        stored = json.loads(node.run("get", "driftreference", "demand.v2", "-o", "json"))["spec"]
        self.assertEqual(list(stored["columns"]), ["price"])

    def test_an_element_of_a_matrix_is_ignored_by_its_column(self):
        serve("matrix", onnx_file.identity([("x", "y", "FP64", [-1, 2])]))
        send("matrix", {"x": self.monday.to_numpy().tolist()})
        report = drift("matrix", "--reference", table(self.week), "--map", "weekday,price=x", "--ignore", "weekday")
        self.assertEqual(verdicts(report), {"x[2]": False})
        self.assertEqual(list(left_out(report)), ["x[1]"])


def visits(seed, users=100, length=lambda budget: 30):
    """One request for each user, with a row for each candidate."""
    random = np.random.default_rng(seed)
    budgets = random.lognormal(3.5, 0.5, users)
    return [pd.DataFrame({"budget": budget, "price": random.uniform(5, 100, length(budget))}) for budget in budgets]


class RepeatedInputs(unittest.TestCase):
    def check(self, model, column, as_request=lambda rows: rows, flags=(), **lists):
        """Two unchanged periods raise no alarm, and one with doubled budgets does."""
        drift(model, "--reference", table(pd.concat(visits(0, 1000, **lists))), *flags)
        for seed, factor in [(1, 1), (2, 1), (3, 2)]:
            period = from_now()
            for rows in visits(seed, **lists):
                send(model, as_request(rows.assign(budget=rows.budget * factor)))
            found = verdicts(drift(model, *period), "alarming")
            self.assertEqual([found[column], any(found.values())], [factor == 2] * 2, found)

    def test_a_user_counts_once(self):
        serve("feed", identity("budget", "price"))
        self.check("feed", "budget")

    @pytest.mark.long
    def test_ranked_lists_whose_length_depends_on_the_user(self):
        serve("ranked", identity("budget", "price"), rank={"items": "item", "by": "price_out", "top": 5})
        self.check("ranked", "budget", lambda rows: rows.assign(item=rows.index), length=lambda budget: int(budget))

    @pytest.mark.long
    def test_a_user_in_a_matrix(self):
        serve("packed", onnx_file.identity([("x", "y", "FP64", [-1, 2])]))
        self.check("packed", "x[1]", lambda rows: {"x": rows.to_numpy().tolist()}, ["--map", "budget,price=x"])

    @pytest.mark.long
    def test_few_requests_say_nothing_about_users_but_show_a_constant_column(self):
        serve("few", identity("budget", "price"))
        for rows in visits(1, users=20):
            send("few", rows.assign(price=0.0))
        report = drift("few", "--reference", table(pd.concat(visits(0))))
        self.assertEqual(verdicts(report), {"price": True})
        self.assertIn("too few requests", left_out(report)["budget"])

    @pytest.mark.long
    def test_batches_keep_their_power_if_only_a_single_row_has_a_rare_flag(self):
        serve("mixed", identity("flag", "price"))
        train = pd.DataFrame({"flag": 0.0, "price": np.random.default_rng(0).random(3000)})
        live = train.assign(price=train.price + 0.1)
        for first in range(0, 3000, 200):
            send("mixed", live[first : first + 200])
        for row in range(40):
            send("mixed", live[row : row + 1].assign(flag=float(row == 7)))
        self.assertEqual(verdicts(drift("mixed", "--reference", table(train))), {"flag": False, "price": True})


class OutputsByClasses(unittest.TestCase):
    def release(self, model, classes, named=("v1", "v2")):
        """Version 1 has the classes a and b. Two days later, version 2 gets other inputs, and so gives other scores."""
        for label, names, low in [("v1", "a,b", 0.0), ("v2", classes, 0.5)]:
            width = len(names.split(","))
            file = onnx_file.identity([("x", "scores", "FP32", [-1, width])])
            node.serve(model, label, file, *(["--classes", f"scores={names}"] if label in named else []))
            node.apply("Capture", model, {})
            send(model, {"x": np.linspace([low] * width, [low + 0.5] * width, 200).tolist()})
        set_ages(model, [2, 0], 200)
        return drift(model)

    @pytest.mark.long
    def test_unchanged_classes_are_compared(self):
        self.assertTrue(verdicts(self.release("same", "a,b"))["scores[1]"])

    @pytest.mark.long
    def test_a_version_that_names_no_classes_is_compared(self):
        self.assertTrue(verdicts(self.release("unnamed", "a,b", named=["v2"]))["scores[1]"])

    @pytest.mark.long
    def test_added_classes_are_compared_once_both_periods_have_them(self):
        self.assertNotIn("scores[1]", verdicts(self.release("added", "a,b,c")))
        period = from_now()
        send("added", {"x": np.linspace([0.5] * 3, [1.0] * 3, 200).tolist()})
        found = verdicts(drift("added", *period))
        self.assertEqual([found["x[1]"], found["scores[1]"], found["scores[3]"]], [True, False, False])

    @pytest.mark.long
    def test_reordered_classes_are_left_out_of_the_report_and_the_alert(self):
        report = self.release("reordered", "b,a")
        self.assertEqual(verdicts(report), {"x[1]": True, "x[2]": True})
        self.assertIn("(v2) have too few rows", left_out(report)["outputs"])
        self.assertIn("of 200 rows: x[1], x[2]", alert(self, "reordered", "drift", "1%"))


class PredictionDrift(unittest.TestCase):
    def note(self, model):
        done = node.attempt("drift", model, "-o", "json")
        found = json.loads(done.stdout)["prediction_drift"]
        self.assertIn(f"predictionDrift is {found['factor']:.2f}: {found['description']}", done.stderr)
        return found["factor"], found["description"]

    def test_a_class_is_compared_with_the_same_weekday_without_a_holiday(self):
        serve("fraud", onnx_file.identity([("x", "label", "BYTES", [-1])]))
        flagged_by_age = {21: 30, 14: 400, 7: 40, 1: 160, 0: 160}
        for flagged in flagged_by_age.values():
            send("fraud", {"x": ["fraud"] * flagged + ["ok"] * (1000 - flagged)})
        set_ages("fraud", list(flagged_by_age), 1000)
        factor, description = self.note("fraud")
        by_chance = stats.norm.isf(0.001 / 4) * np.sqrt(1 / 160.5 + 1 / 40.5)
        self.assertAlmostEqual(factor, 160.5 / 40.5 / np.exp(by_chance), delta=0.006)
        self.assertEqual(description, "class fraud: 16.00% of predictions, and 4.00% before, in output label")
        self.assertIn(f"of 1000 rows: {description}", alert(self, "fraud", "predictionDrift", 1.3))

        node.apply("Model", "fraud", {"capture": {"hash": ["label"]}})
        self.assertNotIn("class fraud", node.attempt("drift", "fraud").stderr)

    @pytest.mark.long
    def test_a_class_that_appears_or_disappears_has_the_exact_interval(self):
        for before, now in [(100, 0), (0, 60), (200, 9)]:
            model = f"rare{before}"
            serve(model, onnx_file.identity([("x", "label", "BYTES", [-1])]))
            for flagged in (before, now):
                send(model, {"x": ["fraud"] * flagged + ["ok"] * (2000 - flagged)})
            set_ages(model, [7, 0], 2000)
            part = stats.binomtest(max(before, now), before + now).proportion_ci(1 - 0.001 / 2).low
            self.assertAlmostEqual(self.note(model)[0], part / (1 - part), places=4)

    @pytest.mark.long
    def test_outputs_that_never_vary_are_passed_over(self):
        names = [("x", "label", "BYTES"), ("t", "probability_threshold", "FP64"), ("s", "zscore", "FP64")]
        file = onnx_file.identity([(*name, [-1]) for name in names])
        scores = np.linspace(0.1, 0.4, 200)
        for model, labels, ending in [
            ("constant", ["ok"] * 200, "in output zscore"),
            ("collapsed", ["ok", "fraud"] * 100, "0.00% of predictions, and 50.00% before, in output label"),
        ]:
            serve(model, file)
            send(model, {"x": labels, "t": 0.25, "s": scores})
            node.serve(model, "v2", file)
            send(model, {"x": "ok", "t": 0.75, "s": 2 * scores})
            set_ages(model, [7, 0], 200)
            factor, description = self.note(model)
            self.assertTrue(factor > 1.3 and description.endswith(ending), (factor, description))

    @pytest.mark.long
    def test_a_score_with_gaps_is_compared_with_the_days_before(self):
        serve("risk", onnx_file.identity([("x", "probabilities", "FP64", [-1, 2])]))
        before, now = np.random.default_rng(0).beta(2, 8, (2, 500)) * [[1], [0.5]]
        for scores in (before, now):
            send("risk", {"x": [[1 - score, score] for score in scores] + [[None, None]]})
        set_ages("risk", [3, 0], 501)
        factor, description = self.note("risk")
        by_chance = stats.norm.isf(0.001 / 2) * np.hypot(*(stats.sem(day) / day.mean() for day in (before, now)))
        self.assertAlmostEqual(factor, before.mean() / now.mean() / np.exp(by_chance), delta=0.006)
        means = f"{now.mean():.4f}, and {before.mean():.4f} before"
        self.assertEqual(description, f"mean of probabilities[2]: {means}, in output probabilities")
        self.assertIn(f"of 500 rows: {description}", alert(self, "risk", "predictionDrift", 1.3))


if __name__ == "__main__":
    unittest.main()
