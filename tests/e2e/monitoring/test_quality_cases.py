"""Seeded simulations of models in production, whose reports must equal a plain computation with pandas or scikit-learn.

The times of labels are derived from the logged times of the predictions, so a millisecond can stand for a day."""

import json
import os
import re
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import joblib
import lightgbm
import numpy as np
import onnx.parser
import onnx_file
import pandas as pd
import pytest
import warm_python
import xgboost
from scipy import special, stats
from skl2onnx import to_onnx
from sklearn import metrics
from sklearn.ensemble import IsolationForest, RandomForestClassifier
from sklearn.linear_model import LinearRegression, LogisticRegression
from sklearn.multiclass import OneVsRestClassifier
from sklearn.svm import LinearSVC, OneClassSVM

from node import ROOT, Node, eventually

pytestmark = pytest.mark.long

LIMIT_SECONDS = 180
MILLISECOND = pd.Timedelta(milliseconds=1)


def setUpModule():
    global folder, node
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-quality-cases-")))
    unittest.enterModuleContext(warm_python.as_default("pandas", "sklearn.ensemble"))
    unittest.enterModuleContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"))
    node = Node("--job-places", folder)
    unittest.addModuleCleanup(node.stop)


def echo(output="probability"):
    """A model that returns its input `x`."""
    return onnx_file.identity([("x", output, "FP64", [-1])])


def serve(model, keep, file=None, *flags, **capture):
    node.serve(model, "v1", file or echo(), *flags)
    node.apply("Model", model, {"capture": capture, "passThrough": keep})


def post(server, model, rows, query=""):
    return server.ask("POST", f"/v1/models/{model}:predict{query}", json.dumps(rows.to_dict("records")).encode())


def predict(model, rows, query=""):
    status, _, body = post(node, model, rows, query)
    assert status == 200, body


def logged_times(model):
    """The time of each request, oldest first."""
    logged = node.query(f"SELECT min(time) AS time FROM {model} GROUP BY decision ORDER BY 1")
    return pd.to_datetime([row["time"] for row in logged], utc=True, format="ISO8601").as_unit("us")


def table(rows, name, **options):
    """Writes labels, and returns the settings that read them."""
    path = folder / name
    rows.to_csv(path, index=False, **options) if name.endswith(".csv") else rows.to_parquet(path, index=False)
    return {"from": str(path), "column": "truth", "by": "id"}


def declare(model, labels, **settings):
    """Returns the remarks of `apply`."""
    spec = {"labels": labels} | settings
    manifest = {"apiVersion": "starling/v1", "kind": "Quality", "metadata": {"name": model}, "spec": spec}
    done = node.attempt("apply", "-f", "-", text=json.dumps(manifest))
    assert done.returncode == 0, done.stderr
    return done.stderr


def report(*arguments):
    """The report with the fields of its first version, metrics by name, and the notes as one text."""

    def by_name(fields):
        return fields | {"metrics": {one["name"]: one for one in fields["metrics"]}} if "metrics" in fields else fields

    found = json.loads(node.run("quality", *arguments, "-o", "json"), object_hook=by_name)
    return found | next(iter(found["versions"]), {}) | {"notes": " ".join(found["notes"])}


def measure(model, labels, **settings):
    declare(model, labels, **settings)
    return report(model)


def alert_status(server, name):
    """Empty while the cluster has no leader."""
    done = server.attempt("get", "alerts", name, "-o", "json")
    return json.loads(done.stdout).get("status", {}) if done.returncode == 0 else {}


def wait_until_firing(server, name):
    eventually(f"alert {name} fires", lambda: alert_status(server, name).get("state") == "firing", LIMIT_SECONDS)


def wilson(hits, trials):
    return stats.binomtest(int(hits), trials).proportion_ci(method="wilson")


def auc_interval(truth, scores):
    """The logit interval for independent rows without ties."""
    wins = scores[truth == 1, None] > scores[truth == 0]
    slope = wins.mean() * (1 - wins.mean())
    delong = sum(wins.mean(axis).var(ddof=1) / wins.shape[1 - axis] for axis in (0, 1))
    error = np.sqrt(delong + slope / min(wins.shape) ** 2) / slope
    return special.expit(stats.norm.interval(0.95, special.logit(wins.mean()), error))


class Case(unittest.TestCase):
    def setUp(self):
        self.random = np.random.default_rng(1)

    def assert_values(self, found, delta=1e-9, **expected):
        for name, value in expected.items():
            self.assertIsNotNone(found["metrics"][name].get("value"), found["metrics"][name])
            self.assertAlmostEqual(found["metrics"][name]["value"], value, delta=delta, msg=name)

    def assert_interval(self, found, name, expected):
        ends = [found["metrics"][name][end] for end in ("low", "high")]
        np.testing.assert_allclose(ends, expected, atol=1e-6, err_msg=name)


class Joins(Case):
    def test_daily_scoring_of_customers_who_leave_measures_every_prediction(self):
        serve("daily", ["id"])
        customers = pd.DataFrame({"id": range(600), "x": self.random.uniform(0.02, 0.3, 600)})
        last_day = self.random.geometric(customers["x"]) - 1
        days = [customers[last_day >= day] for day in range(8)]
        for rows in days:
            predict("daily", rows)
        times, has_left = logged_times("daily"), last_day < len(days)
        left = customers[has_left][["id"]].assign(truth=1, at=times[last_day[has_left]] + MILLISECOND)
        found = measure("daily", table(left, "left.parquet") | {"time": "at"}, after="1ms", missing=0)

        scored = pd.concat(rows.assign(time=time) for rows, time in zip(days, times, strict=True))
        joined = scored.merge(left, on="id", how="left")
        truth, scores = joined["at"] - joined["time"] == MILLISECOND, joined["x"]
        self.assertEqual((found["labeled"], found["measured"]), (len(left), len(scored)))
        self.assert_values(
            found,
            calibration=scores.sum() / truth.sum(),
            auc=metrics.roc_auc_score(truth, scores),
            brier=((scores - truth) ** 2).mean(),
        )
        self.assertTrue(found["metrics"]["calibration"]["low"] < 1 < found["metrics"]["calibration"]["high"])

    def test_a_forecast_is_compared_with_the_sales_of_its_own_day(self):
        serve("forecast", ["store", "day"], echo("sales"))
        rows = pd.merge(pd.Series(range(4), name="day"), pd.Series(range(30), name="store"), how="cross")
        rows["truth"] = self.random.uniform(100, 900, len(rows))
        rows["x"] = rows["truth"] + self.random.normal(2, 5, len(rows))
        for _, of_day in rows.groupby("day"):
            predict("forecast", of_day[["store", "day", "x"]])
        rows["at"] = logged_times("forecast")[rows["day"]] + MILLISECOND
        sales, errors = table(rows.drop(columns="x"), "sales.parquet"), rows["x"] - rows["truth"]
        by_time = {"by": "store", "time": "at"}
        for join in ({"by": ["store", "day"]}, by_time | {"pick": "first"}):
            with self.subTest(join):
                found = measure("forecast", sales | join)
                self.assert_values(found, mae=errors.abs().mean(), rmse=(errors**2).mean() ** 0.5, bias=errors.mean())
                self.assertEqual((found["measured"], found["notes"]), (120, ""))

        of_last_day = (rows["x"] - rows.groupby("store")["truth"].transform("last")).abs().mean()
        found = measure("forecast", sales | by_time)
        self.assert_values(found, mae=of_last_day)
        self.assertIn("90 predictions are followed by several different labels", found["notes"])
        found = measure("forecast", sales | by_time | {"pick": "newest"})
        self.assert_values(found, mae=of_last_day)
        self.assertEqual(found["notes"], "")

    def test_a_key_of_several_fields_may_have_a_hashed_one(self):
        serve("visits", ["email", "visit"], echo("minutes"), hash=["email"])
        rows = pd.DataFrame({"email": [f"{n // 3}@example.com" for n in range(60)], "visit": [0, 1, 2] * 20})
        minutes = self.random.uniform(1, 60, 60)
        predict("visits", rows.assign(x=minutes + 1))
        self.assertNotIn("example.com", node.run("query", "SELECT * FROM visits", "-o", "json"))
        labels = table(rows.set_axis(["user", "number"], axis=1).assign(truth=minutes), "visits.csv")
        found = measure("visits", labels | {"by": ["number", "user"], "loggedAs": ["visit", "email"]})
        self.assertEqual(found["measured"], 60)
        self.assert_values(found, mae=1)

    def test_rare_frauds_are_the_only_labels_and_lost_zeros_are_named(self):
        serve("fraud", ["id"])
        numbers, risk = self.random.choice(200_000, 3000, replace=False), self.random.beta(0.05, 2, 3000)
        predict("fraud", pd.DataFrame({"id": [f"{number:06}" for number in numbers], "x": risk}))
        is_fraud = self.random.random(3000) < risk
        frauds = pd.DataFrame({"id": numbers[is_fraud], "truth": 1})
        settings = {"after": "1ms", "missing": 0, "threshold": 0.2}
        found = measure("fraud", table(frauds, "frauds.parquet"), **settings)
        self.assertEqual((found["labeled"], found["measured"]), (len(frauds), 3000))
        self.assert_values(
            found,
            precision=is_fraud[risk >= 0.2].mean(),
            recall=(risk[is_fraud] >= 0.2).mean(),
            calibration=risk.sum() / len(frauds),
        )
        self.assert_interval(found, "auc", auc_interval(is_fraud, risk))

        # In a CSV file the ids are text, and 4217 is not 004217.
        found, short = measure("fraud", table(frauds, "frauds.csv"), **settings), (frauds["id"] < 100_000).sum()
        self.assertEqual((found["labels"]["unknown_key"], found["labeled"]), (short, len(frauds) - short))
        self.assertRegex(found["notes"], rf"\b{short} keys of the labels match no prediction.* leading zeros")

    def test_a_label_file_as_a_spreadsheet_saves_it(self):
        serve("prices", ["id"], echo("price"))
        rows = pd.DataFrame({"id": [f"Bücher {n}" for n in range(100)], "x": self.random.uniform(5, 50, 100)})
        predict("prices", rows)
        sold = logged_times("prices")[0].tz_convert("America/Sao_Paulo") + pd.Timedelta(minutes=1)
        rows["truth"] = (rows["x"] + self.random.normal(size=100)).round(2).mask(rows.index < 10)
        sheet = rows.drop(columns="x").assign(at=f"{sold:%Y-%m-%d %H:%M:%S}")
        text = sheet.to_csv(index=False, sep=";", decimal=",", na_rep="offen", lineterminator="\r\n")
        (folder / "sheet.csv").write_bytes(f"Verkäufe;;\r\n;;\r\n{text}".encode("cp1252"))
        csv = {"delimiter": ";", "decimal": ",", "encoding": "windows-1252", "missing": "offen"}
        labels = {"from": str(folder / "sheet.csv"), "column": "truth", "by": "id", "time": "at", "csv": csv}

        found = measure("prices", labels | {"timeZone": "America/Sao_Paulo"})
        self.assert_values(found, mae=(rows["x"] - rows["truth"]).abs().mean(), labelCoverage=0.9)
        self.assertIn("The label table: ", found["notes"])
        found = measure("prices", labels)
        self.assertEqual((found["labels"]["too_early"], found["labeled"]), (90, 0))
        self.assertIn("read as UTC; `labels.timeZone` sets it", found["notes"])
        del csv["encoding"]
        with self.assertRaisesRegex(AssertionError, "line 1 is not UTF-8; name its encoding.*`csv.encoding`"):
            measure("prices", labels)

    def test_every_label_is_accounted_for(self):
        serve("counted", ["id"], echo("amount"))
        predict("counted", pd.DataFrame({"id": range(50), "x": 1.0}))
        predict("counted", pd.DataFrame({"x": [1.0] * 6}))
        # The ids, and the milliseconds from the prediction to their label.
        kinds = {
            "matched": (range(30), 1),
            "unknown_key": (range(100, 107), 1),
            "too_early": (range(30, 35), -1),
            "too_late": (range(35, 43), 2),
            "outside_range": (range(2), 10**9),
            "duplicates": (range(3), 1),
            "incomplete": ([None], 1),
        }
        time = logged_times("counted")[0]
        rows = [(key, time + delay * MILLISECOND, 1.5) for keys, delay in kinds.values() for key in keys]
        labels = table(pd.DataFrame(rows, columns=["id", "at", "truth"]), "counted.parquet")
        found = measure("counted", labels | {"time": "at"}, after="1ms")
        self.assertEqual(
            found["labels"], {kind: len(keys) for kind, (keys, _) in kinds.items()} | {"read": 56, "not_served": 0}
        )
        self.assertIn("8 labels follow their predictions by more than `after`", found["notes"])
        self.assertIn(
            "\nlabels: 56 read, 30 matched, 7 with an unknown key, 5 too early, 8 too late, 2 outside the time range, "
            "3 duplicates, 1 without key or time; 6 predictions unusable\n",
            node.run("quality", "counted"),
        )

    def test_repeated_predictions_for_a_unit_do_not_narrow_the_intervals(self):
        serve("repeats", ["id", "customer"], key="plain")
        risk = self.random.random(60)
        truth = (self.random.random(60) < risk).astype(int)
        rows = pd.DataFrame({"id": range(240), "customer": np.arange(240) // 4, "x": risk.repeat(4)})
        for customer, of_customer in rows.groupby("customer"):
            predict("repeats", of_customer, f"?routing_key=c{customer}")
        logged = pd.DataFrame(node.query("SELECT decision, row, kept.customer AS customer FROM repeats"))
        feedback = table(logged.assign(value=truth[logged["customer"]]).drop(columns="customer"), "feedback.csv")
        node.run("feedback", "import", feedback["from"], "--label-only")
        labels, hits = table(rows.assign(truth=truth.repeat(4)), "repeats.csv"), ((risk >= 0.5) == truth).sum()
        for name, source, settings in [
            ("the routing key", "feedback", {}),
            ("the join key", labels | {"by": "customer"}, {}),
            ("unit", labels, {"unit": "customer"}),
        ]:
            with self.subTest(name):
                found = measure("repeats", source, **settings)
                self.assertEqual(found["measured"], 240)
                self.assert_interval(found, "accuracy", wilson(hits, 60))
                self.assert_interval(found, "auc", auc_interval(truth, risk))
        self.assert_interval(measure("repeats", "feedback", unit="id"), "accuracy", wilson(4 * hits, 240))


class Classes(Case):
    def features(self, rows):
        return pd.DataFrame(self.random.normal(size=(rows, 2)).astype(np.float32), columns=["a", "b"])

    def serve_onnx(self, model, estimator, features):
        exported = to_onnx(estimator, features.to_numpy()[:1], options={"zipmap": False})
        serve(model, ["id"], exported.SerializeToString(), "--columns", "a,b")

    def test_a_rare_class_leaves_the_metrics_with_other_denominators_known(self):
        serve("flags", ["id"])
        rows = pd.DataFrame({"id": range(2000), "x": self.random.uniform(0.9, 1, 2000)})
        predict("flags", rows)
        truth = (rows["id"] < 15).astype(int)
        found = measure("flags", table(rows.assign(truth=truth), "flags.csv"))
        self.assert_values(found, accuracy=15 / 2000, precision=15 / 2000, brier=((rows["x"] - truth) ** 2).mean())
        for name in ("accuracy", "precision"):
            self.assert_interval(found, name, wilson(15, 2000))
        for name in ("auc", "recall", "calibration"):
            self.assertEqual(found["metrics"][name]["unknown"], "too few labels of class '1': 15 of the 20 needed")

    def test_the_missing_label_is_not_positive_because_it_sorts_last(self):
        rows = self.features(600)
        truth = np.where(rows["a"] + self.random.normal(0, 0.7, 600) > 1, "fraud", "legit")
        linear = LogisticRegression().fit(rows.to_numpy(), truth)
        self.serve_onnx("reported", linear, rows)
        predict("reported", rows.assign(id=rows.index))
        frauds = table(rows.assign(id=rows.index, truth=truth)[truth == "fraud"], "reported.csv")
        for settings, positive in [({}, "fraud"), ({"positive": "legit"}, "legit"), ({"threshold": 0.5}, "fraud")]:
            with self.subTest(settings):
                remarks = declare("reported", frauds, missing="legit", after="1ms", **settings)
                self.assertIn(f"positive class {positive}", remarks)
                found = report("reported")
                scores = linear.predict_proba(rows.to_numpy())[:, list(linear.classes_).index(positive)]
                self.assert_values(
                    found,
                    delta=1e-6,
                    recall=metrics.recall_score(truth == positive, scores > 0.5),
                    precision=metrics.precision_score(truth == positive, scores > 0.5),
                    averagePrecision=metrics.average_precision_score(truth == positive, scores),
                    calibration=scores.sum() / (truth == positive).sum(),
                )
                for text in (remarks, found["notes"]):
                    self.assertNotIn("set `positive`", text)

    def test_words_for_a_missing_value_are_no_class(self):
        serve("unknown", ["id"])
        rows = pd.DataFrame({"id": range(500), "x": self.random.beta(1, 4, 500)})
        predict("unknown", rows)
        truth = (self.random.random(500) < rows["x"]).astype(int)
        words = ["NA", "NULL", "null", "N/A", "#N/A"] * 40 + list(truth[200:].astype(str))
        for name in ("unknown.csv", "unknown.parquet"):
            with self.subTest(name):
                found = measure("unknown", table(rows.assign(truth=words), name))
                self.assert_values(found, labelCoverage=0.6, auc=metrics.roc_auc_score(truth[200:], rows["x"][200:]))
        self.assertIn("40 rows have 'NA' as their label, which counts as no label", found["notes"])

    def test_rounding_below_zero_does_not_turn_probabilities_into_logits(self):
        rows = self.features(600)
        truth = (rows["a"] + self.random.normal(0, 0.5, 600) > 0).astype(int)
        forest = RandomForestClassifier(10, random_state=0).fit(rows[:300].to_numpy(), truth[:300])
        self.serve_onnx("forest", forest, rows)
        predict("forest", rows.assign(id=rows.index))
        self.assertLess(node.query("SELECT min(outputs.probabilities[1]) AS least FROM forest")[0]["least"], 0)
        found = measure("forest", table(rows.assign(id=rows.index, truth=truth), "forest.csv"), threshold=0.35)
        scores = forest.predict_proba(rows.to_numpy())[:, 1]
        recall, brier = metrics.recall_score(truth, scores >= 0.35), metrics.brier_score_loss(truth, scores)
        self.assert_values(found, delta=1e-6, recall=recall, brier=brier)

    def test_a_model_without_class_names_asks_for_them(self):
        rows = self.features(300)
        truth = np.digitize(rows["a"], [-0.5, 0.5]) + 1
        booster = lightgbm.LGBMClassifier(n_estimators=10, n_jobs=1, verbose=-1).fit(rows, truth)
        booster.booster_.save_model(folder / "grades.txt")
        serve("grades", ["id"], folder / "grades.txt")
        predict("grades", rows.assign(id=rows.index))
        # The labels 1 and 2 would also fit the classes 0 to 2.
        arrived = truth < 3
        labels = table(rows.assign(id=rows.index, truth=truth)[arrived], "grades.csv")
        remarks = declare("grades", labels)
        refused = node.attempt("quality", "grades")
        self.assertNotEqual(refused.returncode, 0, refused.stdout)
        self.assertIn("list them in `classes`", refused.stderr)

        self.assertIn("classes 1, 2, 3", declare("grades", labels, classes=[1, 2, 3]))
        pair = truth[arrived], booster.predict(rows[arrived])
        recall = metrics.recall_score(*pair, labels=[1, 2, 3], average="macro", zero_division=np.nan)
        self.assert_values(report("grades"), accuracy=metrics.accuracy_score(*pair), recall=recall)
        self.assertRegex(remarks, "quality of grades v1: .*the model does not name its classes")

    def test_versions_that_spell_their_classes_differently_are_described_and_compared(self):
        rows = self.features(300)
        is_yes = rows["a"] + self.random.normal(size=300) > 0
        truth = np.where(is_yes, "Yes", "No")
        linear = LogisticRegression().fit(rows.to_numpy(), truth)
        trees = xgboost.XGBClassifier(n_estimators=5, n_jobs=1).fit(rows, is_yes)
        trees.save_model(folder / "spelling.json")
        self.serve_onnx("spelling", linear, rows)
        node.run("model", "push", "spelling", folder / "spelling.json", "--label", "v2")
        predict("spelling", rows.assign(id=rows.index))

        remarks = declare("spelling", table(rows.assign(id=rows.index, truth=truth), "spelling.csv"))
        meaning = "v1: score probabilities; classes No, Yes; positive class Yes"
        self.assertIn(f"quality of spelling {meaning}", remarks)
        self.assertIn(meaning, node.run("describe", "model", "spelling"))
        comparison = report("spelling", "v1", "v2")["comparison"]
        self.assertEqual(comparison["rows"], 300)
        gain = trees.score(rows, is_yes) - linear.score(rows.to_numpy(), truth)
        self.assertAlmostEqual(comparison["metrics"]["accuracy"]["difference"]["value"], gain, delta=1e-9)


class Fitted(Case):
    """Cases with saved models of scikit-learn, whose labels are joined by the position of the row."""

    def saved(self, estimator):
        path = folder / f"{type(estimator).__name__}.joblib"
        joblib.dump(estimator, path)
        return path

    def serve_rows(self, model, file, features, *flags, **capture):
        columns = [f"x{index}" for index in range(features.shape[1])]
        serve(model, ["id"], file, "--columns", ",".join(columns), *flags, **capture)
        predict(model, pd.DataFrame(features, columns=columns).assign(id=range(len(features))))

    def labels(self, truth):
        return table(pd.DataFrame({"id": range(len(truth)), "truth": list(truth)}), "fitted.parquet")

    def assert_refused(self, message, model, truth, **settings):
        with self.assertRaisesRegex(AssertionError, message):
            declare(model, self.labels(truth), **settings)

    def assert_report_fails(self, message, model, truth, **settings):
        declare(model, self.labels(truth), **settings)
        done = node.attempt("quality", model)
        self.assertNotEqual(done.returncode, 0, done.stdout)
        self.assertRegex(" ".join(done.stderr.split()), message)


class Targets(Fitted):
    def setUp(self):
        super().setUp()
        self.rows = self.random.normal(size=(300, 3))
        self.amounts = self.rows + self.random.normal(size=(300, 3))
        self.tags = (self.amounts > 0).astype(int)

    def test_each_target_of_a_multilabel_model_is_measured_and_replayed(self):
        forest = RandomForestClassifier(5, max_depth=3, random_state=0).fit(self.rows, self.tags)
        linear = OneVsRestClassifier(LogisticRegression()).fit(self.rows, self.tags)
        self.serve_rows("tags", self.saved(forest), self.rows)
        node.run("model", "push", "tags", self.saved(linear), "--label", "v2", "--columns", "x0,x1,x2")
        for target, truth in enumerate(self.tags.T):
            scores = forest.predict_proba(self.rows)[target][:, 1]
            for setting in ({"score": f"probabilities[{target + 1}]"}, {"prediction": f"label[{target + 1}]"}):
                with self.subTest(setting):
                    self.assertIn(f"target {target + 1} of 3", declare("tags", self.labels(truth), **setting))
                    self.assert_values(
                        report("tags"),
                        auc=metrics.roc_auc_score(truth, scores),
                        recall=metrics.recall_score(truth, forest.predict(self.rows)[:, target]),
                        brier=metrics.brier_score_loss(truth, scores),
                    )
        replayed = report("tags", "v1", "v2")["comparison"]["metrics"]["auc"]["candidate"]["value"]
        self.assertAlmostEqual(replayed, metrics.roc_auc_score(truth, linear.predict_proba(self.rows)[:, 2]))

    def test_a_target_must_be_chosen(self):
        linear = OneVsRestClassifier(LogisticRegression()).fit(self.rows, self.tags)
        self.serve_rows("choice", self.saved(linear), self.rows)
        for settings, message in [
            ({}, r"has 3 targets.*`score: probabilities\[N\]`"),
            ({"score": "probabilities[4]"}, "no element 4; choose a position from 1 to 3"),
            ({"prediction": "label[0]"}, "no element 0"),
            ({"score": "probabilities[1]", "prediction": "label[2]"}, "chooses target 2, but `score` chooses target 1"),
        ]:
            self.assert_refused(message, "choice", self.tags[:, 0], **settings)
        self.assert_report_fails("several values.*`score`", "choice", self.tags, score="probabilities[1]")
        for target, truth in enumerate(self.tags.T):
            found = measure("choice", self.labels(truth), score=f"probabilities[{target + 1}]")
            self.assert_values(found, auc=metrics.roc_auc_score(truth, linear.predict_proba(self.rows)[:, target]))

    def test_status_asks_for_a_target_if_the_version_is_newer_than_the_settings(self):
        serve("grown", ["id"])
        declare("grown", self.labels(self.tags[:, 0]))
        outputs = [("x", "label", "INT64", [-1, 3]), ("y", "probabilities", "FP64", [-1, 3])]
        (folder / "grown.onnx").write_bytes(onnx_file.identity(outputs))
        node.run("model", "push", "grown", folder / "grown.onnx", "--label", "v2")
        node.wait_until_ready("grown", "v2")
        node.run("route", "set", "grown", "v2=100", "--force")
        eventually(
            "status names the setting",
            lambda: "`score: probabilities[N]`" in " ".join(node.attempt("status").stdout.split()),
            LIMIT_SECONDS,
        )

    def test_a_target_may_have_more_than_two_classes(self):
        grades = np.digitize(self.amounts[:, :2], [-0.5, 0.5])
        forest = RandomForestClassifier(5, max_depth=3, random_state=0).fit(self.rows, grades)
        self.serve_rows("levels", self.saved(forest), self.rows)
        self.assert_values(
            measure("levels", self.labels(grades[:, 1]), score="probabilities[2]"),
            accuracy=metrics.accuracy_score(grades[:, 1], forest.predict(self.rows)[:, 1]),
            auc=metrics.roc_auc_score(grades[:, 1], forest.predict_proba(self.rows)[1], multi_class="ovr"),
        )

    def test_targets_with_different_numbers_of_classes_have_their_own_outputs(self):
        both = np.column_stack([self.tags[:, 0], np.digitize(self.amounts[:, 1], [-0.5, 0.5])])
        forest = RandomForestClassifier(5, max_depth=3, random_state=0).fit(self.rows, both)
        self.serve_rows("ragged", self.saved(forest), self.rows)
        advice = r"`score: probabilities_1` with `prediction: label\[2\]`"
        for settings in ({}, {"score": "probabilities_0"}):
            self.assert_refused(advice, "ragged", both[:, 1], prediction="label[2]", **settings)
        first, second = forest.predict_proba(self.rows)
        for target, scores in enumerate([first[:, 1], second]):
            settings = {"score": f"probabilities_{target}", "prediction": f"label[{target + 1}]"}
            self.assert_values(
                measure("ragged", self.labels(both[:, target]), **settings),
                auc=metrics.roc_auc_score(both[:, target], scores, multi_class="ovr"),
            )

    def test_a_matrix_of_classes_needs_no_score_and_capture_is_blamed_only_if_it_drops(self):
        matrix = onnx_file.identity([("tags", "label", "INT64", [-1, 3])])
        for model, capture, message in [
            ("matrix", {}, r"`prediction: label\[N\]`"),
            ("dropped", {"drop": ["label"]}, "remove .?label.? from `capture.drop`"),
        ]:
            serve(model, ["id"], matrix, **capture)
            predict(model, pd.DataFrame({"id": range(300), "tags": self.tags.tolist()}))
            decision = node.query(f"SELECT decision FROM {model} LIMIT 1")[0]["decision"]
            node.ask("POST", "/v1/feedback", json.dumps({"decision": decision, "row": 0, "value": 1}).encode())
            self.assertRegex(" ".join(node.attempt("quality", model).stderr.split()), message)
        truth = (self.rows[:, 1] > 0).astype(int)
        found = measure("matrix", self.labels(truth), prediction="label[2]")
        self.assert_values(found, accuracy=metrics.accuracy_score(truth, self.tags[:, 1]))

    def test_columns_are_quantities_if_the_labels_are(self):
        linear = LinearRegression().fit(self.rows, 100 * self.amounts)
        self.serve_rows("quantiles", self.saved(linear), self.rows)
        truth, predicted = 100 * self.amounts[:, 1], linear.predict(self.rows)[:, 1]
        self.assertRegex(declare("quantiles", self.labels(truth)), r"(?s)`classes`.*`score: output\[N\]`")
        for labels in (truth, truth.round()):
            self.assert_report_fails(r"name one with `score: output\[N\]`", "quantiles", labels)
        self.assert_refused(r"has 3 columns.*`score: output\[N\]`", "quantiles", truth, task="regression")

        manual = (ROOT / "docs/reference/quality-and-drift.md").read_text()
        pinball, coverage = re.findall(r"(?m)^\| (?:Pinball loss|Coverage).*`(.*)` \|$", manual)
        custom = {"pinball": {"sql": pinball, "better": "lower"}, "covered": {"sql": coverage, "better": "higher"}}
        self.assert_values(
            measure("quantiles", self.labels(truth), score="output[2]", customMetrics=custom),
            mae=metrics.mean_absolute_error(truth, predicted),
            pinball=metrics.mean_pinball_loss(truth, predicted, alpha=0.9),
            covered=(truth <= predicted).mean(),
        )

    def test_logits_and_probabilities_without_names_stay_classes(self):
        logits = self.random.normal(size=(300, 3))
        truth = (logits + self.random.normal(size=(300, 3))).argmax(axis=1)
        for model, scores in [("logits", logits), ("softprob", special.softmax(logits, axis=1))]:
            serve(model, ["id"], onnx_file.identity([("x", "output", "FP64", [-1, 3])]))
            predict(model, pd.DataFrame({"id": range(300), "x": scores.tolist()}))
            self.assert_values(measure(model, self.labels(truth)), accuracy=(logits.argmax(axis=1) == truth).mean())


class Detectors(Fitted):
    def setUp(self):
        super().setUp()
        self.is_fraud = self.random.random(600) < 0.1
        shifts = 2.5 * self.is_fraud[:, None] * self.random.choice([-1, 1], (600, 2))
        self.rows = (self.random.normal(size=(600, 2)) + shifts).astype(np.float32)
        self.truth = self.is_fraud.astype(int)
        self.forest = IsolationForest(n_estimators=10, contamination=0.1, random_state=0).fit(self.rows)

    def assert_detected(self, found, detector, **more):
        pair = self.is_fraud, detector.predict(self.rows) == -1
        scores = {"accuracy": metrics.accuracy_score(*pair), "recall": metrics.recall_score(*pair)}
        self.assert_values(found, precision=metrics.precision_score(*pair), **scores, **more)

    def test_every_convention_of_labels_gives_the_same_metrics(self):
        self.serve_rows("isolation", self.saved(self.forest), self.rows)
        signs, words = 1 - 2 * self.truth, np.where(self.is_fraud, "fraud", "legit")
        custom = {"flagged": {"sql": "avg(prediction + 2 * label)", "better": "lower"}}
        flagged = (self.forest.predict(self.rows) == -1).mean() + 2 * self.truth.mean()
        for truth, settings in [
            (self.truth, {}),
            (self.is_fraud, {}),
            (np.where(self.is_fraud, "yes", "no"), {}),
            (signs, {}),
            (-signs, {"positive": 1}),
            (words, {"positive": "fraud"}),
            (np.where(self.is_fraud, 1, None), {"missing": 0, "after": "1ms"}),
        ]:
            with self.subTest(labels=set(truth), settings=settings):
                found = measure("isolation", self.labels(truth), customMetrics=custom, **settings)
                self.assert_detected(found, self.forest, flagged=flagged)

        for truth in (words, np.where(self.is_fraud, 1, None)):
            unknown = measure("isolation", self.labels(truth))["metrics"]["accuracy"]["unknown"]
            self.assertIn("set `positive` to the label of an anomaly", unknown)
        self.assert_report_fails("both -1 and 0", "isolation", np.arange(600) % 3 - 1)
        self.assert_report_fails("no label is '-1'", "isolation", self.truth, positive=-1)

    def test_a_mapped_score_gives_the_auc_in_both_engines(self):
        self.serve_rows("unscored", self.saved(self.forest), self.rows)
        flags = "--map-output label=output --map-output score=decision_function"
        self.assertIn(flags, " ".join(declare("unscored", self.labels(self.truth)).split()))
        self.assertIn(flags, report("unscored")["metrics"]["auc"]["unknown"])

        scores = self.forest.decision_function(self.rows)
        for engine in ("native", "python"):
            with self.subTest(engine):
                self.serve_rows(engine, self.saved(self.forest), self.rows, "--engine", engine, *flags.split())
                found = measure(engine, self.labels(self.truth))
                self.assert_detected(found, self.forest, auc=metrics.roc_auc_score(self.truth, -scores))
                self.assertIn("not a probability", found["metrics"]["brier"]["unknown"])
                found = measure(engine, self.labels(self.truth), threshold=-0.05)
                self.assert_values(found, recall=metrics.recall_score(self.truth, -scores >= -0.05))

    def test_a_table_of_predictions_has_the_mapped_score(self):
        flags = ["--map-output", "score=score_samples", "--engine", "python"]
        self.serve_rows("scored", self.saved(self.forest), self.rows, *flags)
        source, result = folder / "unscored.parquet", folder / "scored.parquet"
        pd.DataFrame(self.rows, columns=["x0", "x1"]).to_parquet(source)
        node.run("run", "scored", "--from", source, "--to", result, "--trust-code")
        np.testing.assert_allclose(pd.read_parquet(result)["score"], self.forest.score_samples(self.rows))
        found = measure("scored", self.labels(self.truth))
        self.assert_values(found, auc=metrics.roc_auc_score(self.truth, -self.forest.score_samples(self.rows)))
        self.assertIn("set `threshold`", found["metrics"]["recall"]["unknown"])

    def test_a_low_score_is_an_anomaly_before_one_is_predicted(self):
        lenient = IsolationForest(n_estimators=10, contamination=0.001, random_state=0).fit(self.rows)
        is_normal = lenient.predict(self.rows) == 1
        rows, truth = self.rows[is_normal], self.truth[is_normal]
        flags = ["--map-output", "label=output", "--map-output", "score=decision_function"]
        self.serve_rows("lenient", self.saved(lenient), rows, *flags)
        found = measure("lenient", self.labels(truth))
        self.assert_values(found, recall=0, auc=metrics.roc_auc_score(truth, -lenient.decision_function(rows)))
        self.assertIn("not a probability", found["metrics"]["brier"]["unknown"])

    def test_a_useless_detector_is_worse_than_a_good_one(self):
        good = OneClassSVM(nu=0.1, gamma=0.05).fit(self.rows)
        useless = IsolationForest(n_estimators=10, random_state=0).fit(self.rows + 50)
        self.serve_rows("novelty", self.saved(good), self.rows)
        node.run("model", "push", "novelty", self.saved(useless), "--label", "v2", "--columns", "x0,x1")
        self.assert_detected(measure("novelty", self.labels(self.truth)), good)
        accuracies = [((one.predict(self.rows) == -1) == self.is_fraud).mean() for one in (good, useless)]
        difference = report("novelty", "v1", "v2")["comparison"]["metrics"]["accuracy"]["difference"]
        self.assertAlmostEqual(difference["value"], accuracies[1] - accuracies[0])
        self.assertLess(difference["high"], 0)

    def test_other_models_that_predict_signs_must_be_declared(self):
        exported = to_onnx(self.forest, self.rows[:1], target_opset={"": 17, "ai.onnx.ml": 3})
        self.serve_rows("exported", exported.SerializeToString(), self.rows)
        advice = r"`task: anomalyDetection`.*`classes: \[-1, 1\]`"
        self.assert_report_fails(advice, "exported", self.truth)
        found = measure("exported", self.labels(self.truth), task="anomalyDetection")
        self.assert_detected(found, self.forest)
        auc = metrics.roc_auc_score(self.truth, -self.forest.decision_function(self.rows))
        self.assert_values(found, delta=1e-3, auc=auc)

        truth = (self.rows[:, 0] + self.random.normal(size=600) > 0).astype(int)
        svm = LinearSVC().fit(self.rows, 2 * truth - 1)
        self.serve_rows("margins", self.saved(svm), self.rows)
        self.assert_report_fails(advice, "margins", truth)
        found = measure("margins", self.labels(truth), classes=[-1, 1])
        self.assert_values(found, recall=metrics.recall_score(truth, svm.predict(self.rows) == 1))

    def test_a_classifier_of_0_and_1_is_not_read_as_a_detector(self):
        serve("outliers", ["id"], onnx_file.identity([("x", "label", "INT64", [-1])]))
        predict("outliers", pd.DataFrame({"id": range(600), "x": self.truth}))
        self.assert_report_fails("predicts '0', '1'; remove `task`", "outliers", self.truth, task="anomalyDetection")


class Evidence(Case):
    def scored(self, model, count=1000):
        serve(model, ["id"])
        rows = pd.DataFrame({"id": range(count), "x": self.random.uniform(0.01, 0.99, count)})
        predict(model, rows)
        return rows.assign(truth=(self.random.random(count) < rows["x"]).astype(int))

    def test_rows_that_only_the_candidate_cannot_score_count_against_it(self):
        rows = self.scored("abstains")
        graph = """<ir_version: 8, opset_import: ["": 17]> g (double[N] x) => (double[N] probability)
            <double[1] least = {0.3}, double[1] zero = {0}>
            { d = Sub(x, least) l = Log(d) n = Mul(l, zero) probability = Add(x, n) }"""
        onnx.save(onnx.parser.parse_model(graph), folder / "abstains.onnx")
        node.run("model", "push", "abstains", folder / "abstains.onnx", "--label", "v2")
        declare("abstains", table(rows, "abstains.csv"))
        found, failed = report("abstains", "v1", "v2")["comparison"], rows["x"] < 0.3
        self.assertEqual(found["metrics"]["auc"]["difference"]["value"], 0)
        self.assertEqual((found["rows"], found["counts"]["candidate_failures"]), (sum(~failed), sum(failed)))
        worst = rows["x"].mask(failed, np.where(rows["truth"], rows["x"].min(), rows["x"].max()))
        strict = {one["name"]: one["candidate"]["value"] for one in found["metrics_with_failures"]}
        self.assertAlmostEqual(strict["auc"], metrics.roc_auc_score(rows["truth"], worst))
        self.assertAlmostEqual(strict["logLoss"], metrics.log_loss(rows["truth"], worst))
        self.assertAlmostEqual(strict["precision"], metrics.precision_score(rows["truth"], worst >= 0.5))
        self.assertIn(f"v2 cannot score {sum(failed)} more rows", node.run("quality", "abstains", "v1", "v2"))

    def test_labels_that_follow_the_answer_are_named(self):
        rows = self.scored("approved")
        node.serve("approved", "v2", echo())
        by_chance = measure("approved", table(rows.sample(400, random_state=1), "some.csv"))
        self.assertFalse(by_chance["uneven_coverage"], by_chance["notes"])
        for name, labeled in [("class", rows["x"] < 0.5), ("score", rows["x"] % 0.5 < 0.1)]:
            declare("approved", table(rows[labeled], f"by-{name}.csv"))
            for versions in [(), ("v1", "v2")]:
                self.assertRegex(report("approved", *versions)["notes"], f"answer of version v1, .*biased: .*{name}")
        only_positives = measure("approved", table(rows[rows["truth"] == 1], "positives.csv"), missing=0, after="1ms")
        self.assertFalse(only_positives["uneven_coverage"])

    def test_the_confidence_in_the_winning_class_is_not_taken_for_a_probability(self):
        rows = pd.DataFrame({"id": range(500), "x": self.random.beta(2, 3, 500)})
        truth = (self.random.random(500) < rows["x"]).astype(int)
        body = """<double[1] one = {1}, int64[1] axis = {1}> { rest = Sub(one, x) score = Max(x, rest)
            a = Unsqueeze(rest, axis) b = Unsqueeze(x, axis) scores = Concat<axis = 1>(a, b)
            label = ArgMax<axis = 1, keepdims = 0>(scores) }"""
        for model, more in [("winner", ""), ("both", ", double[N, 2] scores")]:
            head = f'<ir_version: 8, opset_import: ["": 17]> g (double[N] x) => (int64[N] label, double[N] score{more})'
            serve(model, ["id"], onnx.parser.parse_model(head + body).SerializeToString())
            predict(model, rows)
            found = measure(model, table(rows.assign(truth=truth), f"{model}.csv"))
            self.assert_values(found, recall=metrics.recall_score(truth, rows["x"] > 0.5))
        self.assert_values(found, auc=metrics.roc_auc_score(truth, rows["x"]))
        self.assertRegex(report("winner")["metrics"]["auc"]["unknown"], "confidence in the winning class.*`score`")


class Alerts(Case):
    def test_nan_predictions_appear_in_status_and_fire_an_alert_without_labels(self):
        serve("broken", ["id"])
        rows = pd.DataFrame({"id": range(200), "x": [0.7, np.nan] * 100})
        predict("broken", rows)
        found = measure("broken", table(rows[:40].assign(truth=1), "broken.csv"))
        self.assertEqual(found["unusable"], 20)
        self.assertIn("100 of the newest 200 predictions of version v1 are NaN or infinite", found["notes"])
        status = eventually(
            "status shows them", lambda: "NaN" in (said := node.attempt("status").stdout) and said, LIMIT_SECONDS
        )
        self.assertRegex(status, r"nonFiniteRatio +version broken v1 +starling quality broken v1\n.*is 50%, of 200")
        self.assertIn("NaN or infinite", report("broken", "v1")["notes"])
        node.apply("Alert", "nan", {"when": {"signal": "nonFiniteRatio", "above": "1%", "only": "broken"}})
        wait_until_firing(node, "nan")

    def test_an_alert_keeps_firing_when_the_node_with_the_bad_rows_dies(self):
        nodes = []
        for _ in range(3):
            nodes.append(Node("--job-places", folder, *(["--join", nodes[0].peer] if nodes else [])))
            self.addCleanup(nodes[-1].stop)
        leader, survivor, _ = nodes
        leader.serve("risk", "v1", echo())
        leader.apply("Model", "risk", {"capture": {}, "passThrough": ["id", "country"]})
        truth = self.random.integers(0, 2, 900)
        rows = pd.DataFrame({"id": range(900), "country": np.repeat(["FR", "DE", "US"], 300), "x": truth * 0.8 + 0.1})
        rows.loc[:299, "x"] = self.random.random(300)
        for server, (_, served) in zip(nodes, rows.groupby("country", sort=False), strict=True):
            eventually("the node logs the model", lambda: "risk" in server.run("get", "captures"))  # noqa: B023
            eventually("the node serves", lambda: post(server, "risk", served)[0] == 200)  # noqa: B023
        labels = table(rows.assign(truth=truth), "risk.csv")
        leader.apply("Quality", "risk", {"labels": labels, "segments": ["country"]})
        leader.apply("Alert", "ranking", {"when": {"signal": "auc", "below": 0.8, "clear": {"for": "0s"}}})
        # This alert shows when the new leader has measured: it fires only without the French rows.
        leader.apply("Alert", "measured", {"when": {"signal": "accuracy", "above": 0.95, "per": "version"}})
        wait_until_firing(survivor, "ranking")
        self.assertNotEqual(alert_status(survivor, "measured").get("state"), "firing")
        eventually(
            "all nodes vote", lambda: len(json.loads(leader.run("cluster", "status", "-o", "json"))["voters"]) == 3
        )

        leader.kill()
        wait_until_firing(survivor, "measured")
        self.assertIn("(those of a node are missing)", " ".join(survivor.attempt("status").stdout.split()))
        status = alert_status(survivor, "ranking")
        self.assertEqual((status["state"], status["reason"]), ("firing", "segment risk v1 country=FR"))


if __name__ == "__main__":
    unittest.main()
