"""A saved model gets each column in the type and at the place that it was trained with, or the push says why not."""

import datetime
import decimal
import importlib
import json
import os
import sys
import unittest
import warnings
import zoneinfo
from unittest import mock

import lightgbm
import numpy as np
import own_estimators
import pandas as pd
import pytest
import python_wrappers
import skops.io
import statsmodels.api as sm
import statsmodels.formula.api as smf
from python_matrix import assert_same
from python_wrappers import rides, save
from sampling import sampled
from sklearn import compose, decomposition, ensemble, linear_model, preprocessing
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.pipeline import make_pipeline
from statsmodels.tsa import api as tsa
from statsmodels.tsa.forecasting.theta import ThetaModel

from node import BINARY, ROOT

sys.path.append(str(ROOT / "clients/python"))
starling = importlib.import_module("starling_client")

pytestmark = pytest.mark.long

ROWS, MINUTES = rides("integers")
NUMBERS = ROWS[["zone", "km"]]
TABLE = ROWS.assign(minutes=MINUTES)
MONTHS = TABLE[["minutes", "km"]].set_axis(pd.date_range("2020-01-01", periods=len(TABLE), freq="MS"))
# A float has one value for all of these.
IDS = [10**18 + number for number in range(12)]
SHOPS = pd.DataFrame({"shop": IDS * 10})
SALES = (SHOPS.shop % 100 * 10.0).to_numpy()
LAST_DIGITS = """
import pandas as pd

sample = pd.DataFrame({{"shop": pd.array([{first}, None], "Int64")}})

def predict(rows):
    return (rows["shop"] % 100).to_numpy(float, na_value=-1)
"""
CLOCKS = """
import datetime, zoneinfo
import pandas as pd, pyarrow as pa

times = pd.Series(pd.date_range("2026-01-05", periods=2, freq="h", tz="Europe/Berlin"))
sample = pd.DataFrame({
    "numpy": times,
    "arrow": times.astype(pd.ArrowDtype(pa.timestamp("us", "Europe/Berlin"))),
    "objects": times.dt.tz_convert(zoneinfo.ZoneInfo("Europe/Berlin")).astype(object),
    "dateutil": times.dt.tz_convert("dateutil/Europe/Berlin"),
    "island": times.dt.tz_convert("Australia/Lord_Howe"),
    "fixed": times.dt.tz_convert("+05:30"),
    "utc": times.dt.tz_convert(datetime.UTC),
    "naive": times.dt.tz_localize(None),
    "day": times.dt.date,
})

def predict(rows):
    return {name: [time.isoformat() for time in column] for name, column in rows.items()}
"""
ZONES = dict.fromkeys(["numpy", "arrow", "objects", "dateutil"], "Europe/Berlin")
ZONES |= {"island": "Australia/Lord_Howe", "fixed": "+05:30", "utc": "UTC"}


def encoded(*steps, last=None):
    encoder = preprocessing.OneHotEncoder(handle_unknown="ignore")
    columns = compose.make_column_transformer((encoder, ["zone"]), ("passthrough", ["km"]))
    return make_pipeline(
        *map(preprocessing.FunctionTransformer, steps), columns, linear_model.Ridge() if last is None else last
    )


class Inputs(python_wrappers.WrapperTest):
    libraries = (*python_wrappers.WrapperTest.libraries, "statsmodels.api", "skops.io")

    def setUp(self):
        self.enterContext(warnings.catch_warnings(action="ignore"))

    def pushed(self, name, model, sample=None):
        """What the push says, which may have failed."""
        done = self.node.attempt("model", "push", name, save(model, self.folder / name, sample))
        return " ".join((done.stdout + done.stderr).split())

    def test_a_part_of_the_matrix(self):
        self.check_wrapped(sampled(python_wrappers.covering()))

    def test_a_pipeline_that_drops_columns_is_compiled_and_takes_anything_in_them(self):
        model = encoded().fit(ROWS, MINUTES)
        dated = TABLE.assign(day=pd.Timestamp("2024-05-01"))
        dated.head().to_parquet(self.folder / "dated.parquet")
        folder = save(model, self.folder / "drops")
        for name, options in [("bare", []), ("dated", ["--sample", self.folder / "dated.parquet"])]:
            with self.subTest(name):
                self.push(name, folder, *options)
                odd = [7, None, 59.91, False, [[1, {"a": "b"}]] * len(ROWS)]
                for rows in (NUMBERS, ROWS, *(ROWS.assign(name=values) for values in odd)):
                    assert_same(self.predicted(name, rows), {"output": model.predict(ROWS)})
                self.assertIn("native engine (equal to", " ".join(self.node.run("describe", "model", name).split()))

    def test_a_table_may_have_words_in_a_dropped_column_of_numbers(self):
        model = encoded().fit(ROWS.assign(name=1.5), MINUTES)
        folder = save(model, self.folder / "words", ROWS.assign(name=1.5).head())
        assert_same(self.scored(folder, ROWS), {"output": model.predict(ROWS)})

    def test_a_sample_may_lack_a_dropped_column_although_the_others_are_picked_by_position(self):
        columns = compose.make_column_transformer(("passthrough", [1]))
        model = make_pipeline(columns, linear_model.Ridge()).fit(ROWS[["name", "km", "zone"]], MINUTES)
        folder = save(model, self.folder / "places", NUMBERS.head())
        assert_same(self.scored(folder, TABLE), {"output": model.predict(ROWS[["name", "km", "zone"]])})

    def test_code_that_converts_a_column_gets_the_type_that_it_converts(self):
        gaps = ROWS.astype({"zone": object}).assign(zone=lambda rows: rows.zone.mask(rows.index == 7))
        for convert in (own_estimators.zone_as_text, own_estimators.zone_by_name):
            for sample in (None, ROWS.head()):
                with self.subTest(convert.__name__, has_sample=sample is not None):
                    model = encoded(convert).fit(gaps, MINUTES)
                    folder = save(model, self.folder / f"{convert.__name__}-{sample is None}", sample)
                    assert_same(self.scored(folder, gaps), {"output": model.predict(gaps)})

    def test_a_column_that_no_trial_explains_stays_required_and_is_named(self):
        said = self.pushed("unclear", encoded(own_estimators.is_in_zone_77777).fit(ROWS, MINUTES), ROWS.head())
        self.assertEqual(self.node.post("/v1/models/unclear:predict", {"km": 1})[0], 400)
        self.assertNotIn("warning", said)
        self.assertRegex(self.node.details("unclear"), "neither the file nor trial predictions show .* takes 'zone' as")

    def test_a_column_whose_type_changes_predictions_is_refused_until_the_sample_has_types(self):
        model = encoded(own_estimators.zone_doubled).fit(ROWS, MINUTES)
        said = self.pushed("either", model, ROWS.head())
        self.assertRegex(said, "predicts differently for 'zone' as numbers and as text.* `--sample rows.parquet`")
        ROWS.head().to_parquet(self.folder / "rows.parquet")
        self.push("either", self.folder / "either", "--sample", self.folder / "rows.parquet")
        assert_same(self.predicted("either", ROWS), {"output": model.predict(ROWS)})

    def test_a_sample_with_other_names_is_refused_until_it_has_those_of_the_features(self):
        booster = lightgbm.LGBMRegressor(n_estimators=2, n_jobs=1, verbose=-1).fit(NUMBERS, MINUTES)
        renamed = NUMBERS.head().rename(columns={"km": "miles"})
        for name, model, sample, columns in [
            ("misplaced", booster, TABLE[["km", "minutes"]].head(), "zone; it has 'minutes'"),
            ("renamed", booster, renamed, "km; it has 'miles'"),
            ("swapped", booster, renamed.set_axis(["b", "a"], axis=1), "km, zone; it has 'b', 'a'"),
            ("linear", linear_model.Ridge().fit(NUMBERS, MINUTES), renamed, "km; it has 'miles'"),
        ]:
            said = self.pushed(name, model, sample)
            self.assertRegex(said, f"the sample lacks these features of the model: {columns} .*`--sample FILE`$")
        NUMBERS[["km", "zone"]].head().to_csv(self.folder / "named.csv", index=False)
        self.push("renamed", self.folder / "renamed", "--sample", self.folder / "named.csv")
        assert_same(self.predicted("renamed", NUMBERS), {"output": booster.predict(NUMBERS)})

    def test_columns_are_matched_by_position_if_one_side_has_no_names(self):
        booster = lightgbm.LGBMRegressor(n_estimators=2, n_jobs=1, verbose=-1)
        numbered = NUMBERS.set_axis(["0", "1"], axis=1)
        for name, trained, sample in [
            ("unnamed", NUMBERS.to_numpy(), NUMBERS),
            ("numbered-model", numbered, NUMBERS),
            ("numbered-sample", NUMBERS, numbered.add_prefix("f")),
        ]:
            self.assertNotIn("warning", self.pushed(name, booster.fit(trained, MINUTES), sample.head()))
            assert_same(self.predicted(name, sample), {"output": booster.predict(trained)})

    def test_statsmodels_gets_its_columns_by_name_and_its_constant(self):
        design, words = sm.add_constant(NUMBERS), TABLE.astype({"zone": str}).rename(columns={"km": "the km"})
        counts, matrix = MINUTES.round(), design.to_numpy()
        slim = sm.OLS(MINUTES, design).fit()
        slim.summary()
        slim.remove_data()
        formula = smf.ols("minutes ~ zone + np.log(Q('the km'))", words).fit()
        cases = {
            "target in the sample": (sm.OLS(MINUTES, design).fit(), design, TABLE[["km", "zone", "minutes"]], NUMBERS),
            "without data": (slim, design, None, TABLE),
            "further parameter": (sm.NegativeBinomial(counts, design).fit(disp=0), design, None, TABLE),
            "matrix": (sm.OLS(MINUTES, matrix).fit(), matrix, None, NUMBERS.set_axis(["x1", "x2"], axis=1)),
            "matrix with its constant": (sm.OLS(MINUTES, matrix).fit(), matrix, design, design),
            "formula": (formula, words, words, words[["the km", "zone"]]),
            "formula without a sample": (formula, words, None, words),
        }
        for name, (results, given, sample, table) in cases.items():
            with self.subTest(name):
                folder = save(results, self.folder / name, None if sample is None else sample.head())
                assert_same(self.scored(folder, table), {"output": results.predict(given)})

    def test_statsmodels_forecasts_as_many_periods_as_a_request_names(self):
        smoothing = tsa.ExponentialSmoothing(MONTHS.minutes, trend="add", seasonal="add", seasonal_periods=3).fit()
        theta, var, vecm = ThetaModel(MONTHS.minutes).fit(), tsa.VAR(MONTHS).fit(2, trend="ct"), tsa.VECM(MONTHS).fit()
        starts = pd.DataFrame({"start": [4, 0]})
        for name, results, periods in [
            ("smoothing", smoothing, smoothing.forecast(7).to_numpy()),
            ("theta", theta, theta.forecast(7).to_numpy()),
            ("var", var, var.forecast(MONTHS.to_numpy()[-2:], 7)),
            ("vecm", vecm, vecm.predict(7)),
        ]:
            with self.subTest(name):
                found = self.scored(save(results, self.folder / name), starts, "--param", "horizon=3")
                np.testing.assert_allclose(found["forecast"], [periods[4:], periods[:3]], rtol=1e-12)

        arima = tsa.ARIMA(MONTHS.minutes, order=(1, 1, 0), trend="t").fit()
        (output,) = self.push("arima", save(arima, self.folder / "arima"))["outputs"]
        self.assertEqual((output["name"], output["shape"]), ("forecast", [-1, -1]))
        for query, steps in [("", 1), ("?horizon=12", 12)]:
            text = self.node.post(f"/v1/models/arima:predict{query}", {"start": 0})[2]
            np.testing.assert_allclose(json.loads(text)["forecast"], arima.forecast(steps), rtol=1e-12)
        for start, horizon, reason in [
            (-1, 1, "'start' must be"),
            (0.5, 1, "'start'"),
            (None, 1, "'start'"),
            (0, 0, "'horizon' must be an integer"),
            (0, 1.5, "'horizon' must be an integer"),
            (2**63 - 1, 2, "at most 10000"),
        ]:
            status, _, text = self.node.post(f"/v1/models/arima:predict?horizon={horizon}", {"start": start})
            self.assertEqual((status, reason in json.loads(text)["error"]), (400, True), text)

    def test_statsmodels_needs_a_model_py_for_a_forecast_with_exogenous_variables(self):
        results = tsa.ARIMA(MONTHS.minutes, MONTHS.km, order=(1, 0, 0)).fit()
        self.assertRegex(self.pushed("exogenous", results, MONTHS[["km"]]), "exogenous variables; .* model.py")
        self.assertIn("is not fitted", self.pushed("unfitted", results.model))

    def test_a_transformer_gives_its_columns(self):
        model = encoded(last=decomposition.PCA(2)).fit(ROWS)
        folder = save(model, self.folder / "pca")
        for options in ("{}", '{"engine": "python"}'):
            (folder / "starling.json").write_text(options)
            assert_same(self.scored(folder, TABLE), {"output": model.transform(ROWS)})

    def test_further_scores_are_given_only_on_request(self):
        model = encoded(last=ensemble.IsolationForest(n_estimators=5, random_state=0)).fit(ROWS)
        folder = save(model, self.folder / "anomalies", TABLE.head()[["km", "zone"]])
        (folder / "starling.json").write_text('{"engine": "python"}')
        self.assertEqual(self.scored(folder, TABLE), {"output": model.predict(ROWS).tolist()})
        expected = {name: getattr(model, name)(ROWS) for name in ("decision_function", "score_samples")}
        assert_same(self.scored(folder, TABLE, "--scores", ",".join(expected)), expected)

    def test_a_skops_file_is_served_like_a_pickle(self):
        model = encoded(last=ensemble.HistGradientBoostingRegressor(max_iter=3)).fit(ROWS, MINUTES)
        skops.io.dump(model, self.folder / "model.skops")
        assert_same(self.scored(self.folder / "model.skops", TABLE), {"output": model.predict(ROWS)})

    def test_a_step_that_changes_its_rows_does_not_change_the_probabilities(self):
        model = encoded(
            own_estimators.squared_in_place, last=linear_model.SGDClassifier("log_loss", alpha=10, random_state=0)
        )
        model.fit(ROWS.copy(), MINUTES > 10)
        expected = {"label": model.predict(ROWS.copy()), "probabilities": model.predict_proba(ROWS.copy())}
        assert_same(self.scored(save(model, self.folder / "in-place", ROWS.head()), TABLE), expected)

    def test_labels_are_those_of_predict_also_where_probabilities_are_equal(self):
        model = linear_model.LogisticRegression(fit_intercept=False).fit([[-1.0], [1.0]], ["no", "yes"])
        rows = [[1e-30], [0.0], [-1e-30], [2.0]]
        self.push("ties", save(model, self.folder / "ties"), "--engine", "python")
        for given in (rows, rows[-1:]):
            inputs = [{"name": "input", "datatype": "FP64", "shape": [len(given), 1], "data": given}]
            self.assertEqual(self.served("ties", inputs)["label"], model.predict(given).tolist())

    def test_only_a_vectorizer_of_the_library_gets_a_list_instead_of_a_series(self):
        texts = pd.Series(["good film", "bad film", "go-od café", None])
        for vectorizer in (TfidfVectorizer, own_estimators.WordsWithoutDashes):
            with self.subTest(name := vectorizer.__name__.lower()):
                model = make_pipeline(vectorizer(), linear_model.LogisticRegression()).fit(texts[:3], [1, 0, 1])
                self.push(name, save(model, self.folder / name), "--engine", "python")
                filled = texts.fillna("")
                expected = {"label": model.predict(filled), "probabilities": model.predict_proba(filled)}
                assert_same(self.predicted(name, texts.to_frame("text")), expected)


class Values(python_wrappers.WrapperTest):
    libraries = ("sklearn", "lightgbm")

    @classmethod
    def setUpClass(cls):
        # The client pins the versions of the tests' packages, which the node finds there.
        cls.enterClassContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"))
        super().setUpClass()

    def setUp(self):
        self.enterContext(warnings.catch_warnings(action="ignore"))

    def outputs(self, name, rows):
        status, _, text = self.node.post(f"/v1/models/{name}:predict", rows)
        self.assertEqual(status, 200, text)
        return [row["output"] for row in json.loads(text)]

    def code(self, name, source):
        (self.folder / name).mkdir()
        (self.folder / name / "model.py").write_text(source)
        return self.folder / name

    def assert_ids_are_exact(self, name, expected):
        self.assertEqual(json.loads(self.node.ask("GET", f"/v2/models/{name}")[2])["inputs"][0]["datatype"], "INT64")
        for others in ([], [None], [None, 7]):
            found = self.outputs(name, [{"shop": shop} for shop in IDS + others])
            np.testing.assert_allclose(found[: len(IDS)], expected, atol=1e-6)

    def test_encoders_distinguish_large_ids_with_any_sample_and_next_to_a_null(self):
        with_null = pd.DataFrame({"shop": pd.array([None, *IDS], "Int64")})
        samples = {
            "none": None,
            "csv": lambda file: with_null.assign(row=1).to_csv(file, index=False),
            "parquet": with_null.to_parquet,
            "json": lambda file: file.write_text(json.dumps([{"shop": shop} for shop in [None, *IDS]])),
            "tsv": lambda file: file.write_text("shop\trow\n7\t1\n\t2\n"),
        }
        for number, encoder in enumerate(
            [
                preprocessing.OneHotEncoder(handle_unknown="ignore"),
                preprocessing.OrdinalEncoder(handle_unknown="use_encoded_value", unknown_value=-1),
                preprocessing.TargetEncoder(target_type="continuous"),
            ]
        ):
            model = make_pipeline(compose.make_column_transformer((encoder, ["shop"])), linear_model.Ridge())
            expected = model.fit(SHOPS, SALES).predict(SHOPS[: len(IDS)])
            for extension, write in samples.items():
                with self.subTest(encoder=type(encoder).__name__, sample=extension):
                    folder = save(model, self.folder / f"ids-{number}-{extension}")
                    if write:
                        write(folder / f"sample.{extension}")
                    self.push(folder.name, folder)
                    self.assert_ids_are_exact(folder.name, expected)
                    self.assertNotIn("no request can hold", self.node.details(folder.name))
                    self.node.run("model", "delete", folder.name)

    def test_large_ids_that_were_learned_as_objects_are_compared_with_the_training(self):
        cluster = starling.connect(self.node.grpc, binary=BINARY)
        for name, kind, missing in [("objects", int, np.nan), ("decimals", decimal.Decimal, None)]:
            with self.subTest(name):
                rows = pd.DataFrame({"shop": pd.Series([*map(kind, IDS), missing], dtype=object)})
                model = make_pipeline(preprocessing.OneHotEncoder(handle_unknown="ignore"), linear_model.Ridge())
                expected = model.fit(rows, np.arange(len(rows))).predict(rows)
                self.assertIn("equal to the training predictions", cluster.push(name, model, sample=rows).engine)
                self.assert_ids_are_exact(name, expected[:-1])
                np.testing.assert_allclose(cluster.predict(name, rows).output, expected)

    def test_a_booster_with_large_integers_and_nulls_in_its_sample_is_compiled(self):
        rows = pd.DataFrame({"shop": pd.array([None, *range(10**18, 10**18 + 10**11, 10**9)], "Int64")})
        booster = lightgbm.LGBMRegressor(n_estimators=3, n_jobs=1, verbose=-1).fit(rows, np.arange(len(rows)))
        self.push("booster", save(booster, self.folder / "booster", rows.assign(row=1)))
        self.assertIn("native engine (equal to", " ".join(self.node.run("describe", "model", "booster").split()))
        found = self.outputs("booster", [{"shop": int(shop)} for shop in rows.shop[1:]])
        np.testing.assert_allclose(found, booster.predict(rows[1:]))

    def test_a_model_py_refuses_large_ids_until_its_sample_has_one(self):
        self.push("small", self.code("small", LAST_DIGITS.format(first=7)))
        self.assertEqual(self.outputs("small", [{"shop": 107}, {"shop": None}]), [7, -1])
        status, _, text = self.node.post("/v1/models/small:predict", {"shop": IDS[1]})
        self.assertEqual(status, 400)
        self.assertRegex(text, "input 'shop' got an integer beyond 2.53 .* push again with such a value in the sample")

        self.push("large", self.code("large", LAST_DIGITS.format(first=IDS[0])))
        self.assert_ids_are_exact("large", range(len(IDS)))

    def test_a_sample_is_read_with_the_names_that_a_run_would_match(self):
        rows = NUMBERS.set_axis(["zone", "Trip Length"], axis=1)
        booster = lightgbm.LGBMRegressor(n_estimators=3, n_jobs=1, verbose=-1)
        scaled = compose.make_column_transformer((preprocessing.StandardScaler(), ["zone", "trip_length"]))
        plain = rows.head().to_csv(index=False)
        swapped = rows.head().iloc[:, ::-1].to_csv(index=False)
        unnamed = rows.rename_axis("Unnamed: 0").reset_index()
        for name, model, names, sample, inputs in [
            ("spaces", linear_model.Ridge(), None, plain.replace(",", ", "), None),
            ("title", linear_model.Ridge(), None, f"Rides,\n,\n{plain}", None),
            ("untrimmed", linear_model.Ridge(), ["zone", " Trip Length"], plain.replace(",", ", "), None),
            ("capitals", booster, None, swapped.upper(), ["Trip_Length", "zone"]),
            ("underscores", booster, None, plain, None),
            ("behind-a-step", make_pipeline(scaled, booster), ["zone", "trip_length"], plain, None),
            ("unnamed", linear_model.Ridge(), None, rows.head().to_csv(), None),
        ]:
            with self.subTest(name):
                trained = unnamed if name == "unnamed" else rows.set_axis(names or list(rows), axis=1)
                folder = save(model.fit(trained, MINUTES), self.folder / name)
                (folder / "sample.csv").write_text(sample)
                self.assertEqual([one["name"] for one in self.push(name, folder)["inputs"]], inputs or list(trained))
                assert_same(self.predicted(name, trained), {"output": model.predict(trained)})

    def test_two_columns_that_match_one_feature_are_refused_until_one_has_its_name(self):
        model = linear_model.Ridge().fit(NUMBERS, MINUTES)
        sample = NUMBERS.head().rename(columns={"km": "KM"}).assign(Km=0.5)
        folder = save(model, self.folder / "twice", sample)
        refusal = " ".join(self.node.attempt("model", "push", "twice", folder).stderr.split())
        self.assertIn("the columns 'KM', 'Km' of the sample all match 'km'; give one of them that name", refusal)
        sample.rename(columns={"KM": "km"}).to_csv(folder / "sample.csv", index=False)
        self.push("twice", folder)
        assert_same(self.predicted("twice", NUMBERS), {"output": model.predict(NUMBERS)})

    def test_a_time_reaches_the_model_in_the_zone_of_its_input(self):
        self.push("clocks", self.code("clocks", CLOCKS))
        # Both zones skip the first of their two times and repeat the second, Lord Howe Island by half an hour.
        changes = ["2026-03-29T02:30:00", "2026-10-25T02:30:00", "2026-10-04T02:15:00", "2026-04-05T01:45:00"]
        for text in [*changes, "2026-07-10", "2026-07-10T18:00:00Z", "2026-10-25 02:30:00+01:00"]:
            with self.subTest(text):
                time = datetime.datetime.fromisoformat(text)
                naive = time.astimezone(datetime.UTC).replace(tzinfo=None) if time.tzinfo else time
                expected = {"naive": naive.isoformat(), "day": time.date().isoformat()}
                for name, key in ZONES.items():
                    zone = zoneinfo.ZoneInfo("Asia/Kolkata" if name == "fixed" else key)
                    instant = time.replace(tzinfo=time.tzinfo or zone).astimezone(datetime.UTC)
                    expected[name] = instant.astimezone(zone).isoformat()
                status, _, found = self.node.post("/v1/models/clocks:predict", dict.fromkeys(expected, text))
                self.assertEqual((status, json.loads(found)), (200, expected))

    def test_a_version_is_described_with_the_zones_of_its_inputs(self):
        self.push("described", self.code("described", CLOCKS))
        described = " ".join(self.node.run("describe", "version", "described", "v1").split())
        for name, zone in (ZONES | {"naive": "no zone; offsets are converted to UTC"}).items():
            self.assertIn(f"time input {name} ({zone})", described)


if __name__ == "__main__":
    unittest.main()
