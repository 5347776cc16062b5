"""A saved model gets each column in the type of its training, and answers as its library does for the original table."""

import datetime
import decimal
import importlib
import itertools
import json
import sys
import unittest

import category_encoders
import cloudpickle
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import xgboost
from feature_engine.encoding import MeanEncoder, RareLabelEncoder
from feature_engine.imputation import CategoricalImputer
from sklearn.base import clone
from sklearn.compose import make_column_transformer
from sklearn.decomposition import PCA
from sklearn.ensemble import HistGradientBoostingRegressor, RandomForestRegressor
from sklearn.impute import SimpleImputer
from sklearn.linear_model import Ridge
from sklearn.model_selection import GridSearchCV
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import (
    FunctionTransformer,
    MaxAbsScaler,
    MinMaxScaler,
    Normalizer,
    OneHotEncoder,
    OrdinalEncoder,
    RobustScaler,
    StandardScaler,
)
from sklearn.tree import DecisionTreeRegressor
from training_cases import HAS_GAP, SINGLE, TARGET, WIDE, TrainingTest

from node import BINARY, ROOT

sys.path.append(str(ROOT / "clients/python"))
starling = importlib.import_module("starling_client")

pytestmark = pytest.mark.long


def boosted(*steps):
    return make_pipeline(*steps, xgboost.XGBRegressor(n_estimators=12, n_jobs=1))


def objects(values, missing):
    return pd.Series([missing if gap else value for value, gap in zip(values, HAS_GAP, strict=True)], dtype=object)


def plans(missing):
    labels = np.select([WIDE.age > 77, WIDE.age > 35], ["staff", "old"], "young")
    return pd.DataFrame({"plan": objects(labels.tolist(), missing)})


def rare_labels(n_categories=2):
    return RareLabelEncoder(tol=0.1, n_categories=n_categories, missing_values="ignore")


class TrainingTypes(TrainingTest):
    libraries = (*TrainingTest.libraries, "category_encoders", "feature_engine.encoding")

    def test_steps_that_store_float32_get_float32(self):
        table = SINGLE.assign(marked=SINGLE.stars.mask(HAS_GAP, -99.9), spread=SINGLE.age, share=SINGLE.stars)
        table["age"] = table.age.mask(HAS_GAP)
        columns = make_column_transformer(
            (make_pipeline(SimpleImputer(), StandardScaler()), ["age", "visits"]),
            (make_pipeline(SimpleImputer(missing_values=-99.9), StandardScaler()), ["marked"]),
            (MinMaxScaler((0.1, 0.9), clip=True), ["stars"]),
            (RobustScaler(), ["spread"]),
            (MaxAbsScaler(), ["share"]),
            (OneHotEncoder(), ["rate"]),
        )
        folder = self.assert_exact(boosted(columns).fit(table, TARGET), table)
        self.assertEqual({spec["datatype"] for spec in self.metadata(folder.name)["inputs"]}, {"FP64"})

        compiled = self.folder / "single.starling"
        self.node.run("model", "compile", folder, "-o", compiled)

    def test_a_matrix_of_float32(self):
        matrix = SINGLE.to_numpy()
        self.assert_exact(boosted(SimpleImputer(), StandardScaler()).fit(matrix, TARGET), matrix)

    def test_a_linear_model_stays_native_and_finds_its_float32_categories(self):
        numbers = make_pipeline(SimpleImputer(), StandardScaler())
        columns = make_column_transformer((OneHotEncoder(handle_unknown="ignore"), ["rate"]), remainder=numbers)
        self.assert_exact(make_pipeline(columns, Ridge()).fit(SINGLE, TARGET), SINGLE)

    def test_a_later_step_shows_the_type_and_the_outputs_keep_theirs(self):
        model = make_pipeline(StandardScaler(), PCA(2)).fit(SINGLE)
        folder = self.saved(model)
        self.pushed(folder)
        self.assertEqual([spec["datatype"] for spec in self.metadata(folder.name)["outputs"]], ["FP64"])
        found = np.array(self.predicted(folder.name, SINGLE)["output"])
        np.testing.assert_array_equal(found, found.astype("float32"))
        np.testing.assert_allclose(found, model.transform(SINGLE), atol=1e-6)

    def test_a_parquet_sample_gives_the_types_that_the_model_has_not_stored(self):
        table = SINGLE.assign(
            visits=WIDE.visits.astype("int8"),
            beside=SINGLE.stars[::-1].to_numpy(),
            count=WIDE.age.astype("int64"),
            nullable=SINGLE.stars.astype("Float32").sample(frac=1, random_state=1, ignore_index=True).mask(HAS_GAP),
            wide=WIDE.stars.sample(frac=1, random_state=2, ignore_index=True),
        )
        groups = [["age", "stars", "visits"], ["beside", "count"], ["nullable"], ["wide"]]
        columns = make_column_transformer(*((StandardScaler(), group) for group in groups))
        target = TARGET + 2 * (table.beside + table.nullable.fillna(0).astype(float) + table.wide)
        self.assert_exact(boosted(columns).fit(table, target), table, sample=table.head())

    def test_float32_that_was_widened_before_the_training_is_rounded_and_widened_again(self):
        single = SINGLE[["age", "stars"]].add(0.1).astype("float32")
        for table in (single.astype("Float32"), single.astype("float64"), single.to_numpy("float64")):
            self.assert_exact(boosted(MinMaxScaler()).fit(table, TARGET), table)

    def test_the_thresholds_of_trees_show_the_precision(self):
        integers = {"age": "int64", "visits": "int64"}
        logarithm = FunctionTransformer(np.log1p)
        branches = make_column_transformer((StandardScaler(), ["age"]), remainder=StandardScaler())
        forest = RandomForestRegressor(5, random_state=0)
        cases = {
            "float32": (boosted(StandardScaler()), SINGLE),
            "float64": (boosted(StandardScaler()), WIDE),
            "matrix": (boosted(StandardScaler()), SINGLE.to_numpy()),
            "integers in float32": (boosted(StandardScaler()), SINGLE[list(integers)]),
            "integers": (boosted(StandardScaler()), WIDE[list(integers)].astype(integers)),
            "next to int64": (boosted(StandardScaler()), SINGLE.astype(integers)),
            "a type for each branch": (boosted(branches), WIDE.astype({"age": "float32"})),
            "logarithm": (boosted(logarithm, StandardScaler()), SINGLE),
            "logarithm next to int64": (boosted(logarithm, StandardScaler()), SINGLE.astype(integers)),
            "forest": (make_pipeline(StandardScaler(), forest), SINGLE),
            "search": (GridSearchCV(boosted(StandardScaler()), {}, cv=2), SINGLE),
            "histogram": (make_pipeline(StandardScaler(), HistGradientBoostingRegressor(max_iter=9)), SINGLE),
        }
        for name, (model, table) in cases.items():
            with self.subTest(name):
                self.assert_exact(model.fit(table, TARGET), table, is_native="logarithm" not in name)

    def test_a_push_is_refused_until_training_rows_show_the_precision(self):
        # The trees of the second model were trained in one precision, and then continued in the other.
        mixtures, both = boosted(Normalizer()), boosted(StandardScaler()).fit(WIDE, TARGET)
        both[-1].fit(both[0].transform(SINGLE), -TARGET, xgb_model=both[-1].get_booster())
        table = SINGLE.assign(latitude=(52.5 + SINGLE.age / 100).astype("float32"))
        for model, rows, reason in [(mixtures.fit(table, TARGET), table, "only training rows"), (both, SINGLE, "both")]:
            folder, sample = self.saved(model), self.folder / "rows.parquet"
            refusal = " ".join(self.node.attempt("model", "push", folder.name, folder).stderr.split())
            self.assertRegex(refusal, f"'age', 'stars'.* had float32 or float64 .*{reason}.*`--sample rows.parquet`$")
            pd.DataFrame(rows[:200]).to_parquet(sample)
            self.pushed(folder, "--sample", sample)
            self.assert_close(self.predicted(folder.name, rows), {"output": model.predict(rows)})

    def test_a_null_is_the_missing_value_of_the_training_table(self):
        words, flags = np.where(WIDE.age > 35, "old", "young").tolist(), (WIDE.stars > 2).tolist()
        table = pd.DataFrame(
            {
                "passes": objects(words, None),
                "filled": objects(words, None),
                "plain": objects(words, None),
                "flag": objects(flags, None),
                "code": objects(WIDE.visits.astype(int).tolist(), None),
                "string": objects(words, None).astype("string"),
            }
        )

        def encoded(marker):
            imputer = SimpleImputer(missing_values=marker, strategy="constant", fill_value="old")
            return make_pipeline(imputer, OneHotEncoder(handle_unknown="ignore"))

        columns = make_column_transformer(
            (encoded(np.nan), ["passes"]),
            (encoded(None), ["filled"]),
            (encoded(pd.NA), ["string"]),
            remainder=OneHotEncoder(handle_unknown="ignore"),
        )
        self.assert_exact(make_pipeline(columns, Ridge()).fit(table, TARGET + 5 * HAS_GAP), table)

    def test_a_none_that_passed_an_imputer_gets_its_answer_alone_and_beside_texts(self):
        """pandas 3 hands it to the encoder as NaN, but only beside a text."""
        table = pd.DataFrame({"plan": objects(np.where(WIDE.age > 35, "old", "young").tolist(), None), "age": WIDE.age})
        gap = table[HAS_GAP][:1]
        for encoder in (OneHotEncoder(sparse_output=False), OrdinalEncoder(encoded_missing_value=-1)):
            steps = make_pipeline(SimpleImputer(strategy="constant", fill_value="old", add_indicator=True), encoder)
            model = make_pipeline(make_column_transformer((steps, ["plan"])), Ridge()).set_output(transform="pandas")
            model.fit(table, TARGET + 5 * HAS_GAP)
            for flags in ([], ["--engine", "python"]):
                folder = self.saved(model)
                self.assertNotIn("warning", self.pushed(folder, *flags))
                expected = model.predict(table)
                self.assert_close(self.predicted(folder.name, table), {"output": expected})
                self.assert_close(self.predicted(folder.name, gap), {"output": expected[HAS_GAP][:1]})

    def test_a_rare_label_encoder_gets_the_missing_value_that_later_steps_show(self):
        one_hot, constant = OneHotEncoder(handle_unknown="ignore"), SimpleImputer(strategy="constant")
        cases = {
            "encoder": [rare_labels(), one_hot],
            "few labels": [rare_labels(n_categories=10), one_hot],
            "earlier imputer": [clone(constant).set_output(transform="pandas"), rare_labels(), one_hot],
            "branch": [rare_labels(), make_column_transformer((make_pipeline(constant, one_hot), ["plan"]))],
            "feature-engine": [rare_labels(), CategoricalImputer(), MeanEncoder()],
            "category_encoders": [rare_labels(), category_encoders.TargetEncoder()],
        }
        for (name, steps), missing in itertools.product(cases.items(), (None, np.nan)):
            with self.subTest(name, missing=missing):
                table = plans(missing)
                model = make_pipeline(*steps, Ridge()).fit(table, TARGET + 5 * HAS_GAP)
                folder = self.saved(model, None if name == "encoder" else table.head())
                self.pushed(folder)
                self.assert_close(self.predicted(folder.name, table), {"output": model.predict(table)})

    def test_a_rare_label_encoder_is_refused_until_the_client_states_the_missing_value(self):
        for missing in (None, np.nan):
            table, imputer = plans(missing), CategoricalImputer("frequent")
            model = make_pipeline(rare_labels(), imputer, OneHotEncoder(), Ridge()).fit(table, TARGET + 5 * HAS_GAP)
            folder = self.saved(model, table)
            refusal = " ".join(self.node.attempt("model", "push", folder.name, folder).stderr.split())
            self.assertRegex(refusal, r"None and NaN in 'plan' .*`cluster.push\(NAME, model, sample=rows\)`$")
            starling.connect(self.node.grpc, binary=BINARY).push(folder.name, model, sample=table)
            self.assert_close(self.predicted(folder.name, table), {"output": model.predict(table)})

    def test_a_request_reaches_categories_that_are_neither_text_nor_numbers(self):
        turn = (WIDE.visits % 3).astype(int)
        table = pd.DataFrame(
            {
                "day": [datetime.date(2026, 1, 1 + one) for one in turn],
                "raw": [b"abc"[one:] for one in turn[::-1]],
                "fee": [decimal.Decimal(str(rate)) for rate in WIDE.rate],
            }
        )
        model = make_pipeline(OneHotEncoder(handle_unknown="ignore"), Ridge())
        self.assert_exact(model.fit(table, TARGET), table)
        table = pd.DataFrame({"day": pd.to_datetime(table.day).mask(HAS_GAP), "rate": WIDE.rate})
        self.assert_exact(model.fit(table, TARGET), table, is_native=False)

    def test_categories_that_requests_miss_are_named_or_refused(self):
        both = pd.Series(["a", None, np.nan, "b"] * 5, dtype=object)
        table = pd.DataFrame({"both": both, "fine": list("xy") * 10, "code": [1, 2, 3, 3] * 5})
        model = make_pipeline(OneHotEncoder(handle_unknown="ignore"), Ridge()).fit(table, range(20))
        self.pushed(folder := self.saved(model))
        self.assertIn("learned categories in 'both' that no request can hold", self.node.details(folder.name))
        # The word makes a text input of a column that was trained on integers.
        table = table.astype({"code": object})[["fine", "code"]]
        folder = self.saved(model.fit(table, range(20)), table.head(2).assign(code=["1", "none"]))
        said = " ".join(self.node.attempt("model", "push", "missed", folder).stderr.split())
        self.assertRegex(
            said, "error: .*the categories that it has learned in 'code' than.* convert them in a model.py"
        )
        (folder / "model.py").write_text(
            "import joblib, pandas\nmodel = joblib.load('model.joblib')\n"
            "sample = pandas.DataFrame({'fine': ['x', 'y'], 'code': [1, 2]})\n"
            "def predict(rows): return model.predict(rows.astype({'code': object}))\n"
        )
        self.pushed(folder)
        self.assert_close(self.predicted(folder.name, table), {"output": model.predict(table)})

    def test_a_model_py_keeps_the_none_of_its_sample(self):
        folder = self.saved(None)
        (folder / "model.py").write_text(
            "import pandas\n"
            "sample = pandas.DataFrame({'plan': ['pro', None], 'note': ['a', None]}, dtype=object)\n"
            "def predict(rows):\n"
            "    return [repr(plan) for plan in rows['plan']]\n"
        )
        self.pushed(folder)
        rows = pd.DataFrame({"plan": ["pro", None], "note": "a"})
        self.assertEqual(self.predicted(folder.name, rows), {"output": ["'pro'", "None"]})

    def test_a_push_is_refused_if_nodes_would_serve_it_with_a_doubt(self):
        booster = xgboost.train({"nthread": 1}, xgboost.DMatrix(SINGLE, TARGET), 3)
        # Python reads these labels, and the native engine cannot.
        booster.set_attr(scikit_learn=json.dumps({"classes_": [0.5, 1.5], "_estimator_type": "regressor"}))
        folder = self.saved(booster, file="model.json")
        refusal = " ".join(self.node.attempt("model", "push", folder.name, folder).stderr.split())
        self.assertRegex(refusal, "may predict wrongly, because it does not have .* --engine python")
        self.pushed(folder, "--engine", "python")
        self.assert_close(self.predicted(folder.name, SINGLE), {"output": booster.inplace_predict(SINGLE)})


class SampleTypes(TrainingTest):
    def hourly(self, zone, start, days=20):
        """Saves a pipeline that predicts the local hour. Returns its folder and its training rows."""
        rows = pd.DataFrame({"time": pd.date_range(start, periods=24 * days, freq="h", tz=zone)})
        hours = FunctionTransformer(lambda rows: rows["time"].dt.hour.to_frame())
        return self.pickled(make_pipeline(hours, DecisionTreeRegressor()).fit(rows, rows["time"].dt.hour)), rows

    def pickled(self, model):
        folder = self.folder / f"m{next(self.numbers)}"
        folder.mkdir()
        (folder / "model.pkl").write_bytes(cloudpickle.dumps(model))
        return folder

    def assert_local_hours(self, folder, zone):
        times = pd.Series(pd.date_range("2026-01-10 18:00", periods=4, freq="91D", tz=zone))
        for sent in (times, times.dt.tz_convert("UTC"), times.dt.tz_localize(None)):
            self.assertEqual(self.predicted(folder.name, sent.to_frame("time"))["output"], times.dt.hour.tolist())

    def test_a_parquet_sample_keeps_its_zone_in_each_season(self):
        for zone, start in itertools.product(["Europe/Berlin", "Australia/Sydney"], ["2026-01-05", "2026-07-05"]):
            with self.subTest(zone=zone, start=start):
                folder, rows = self.hourly(zone, start)
                rows.to_parquet(folder / "sample.parquet")
                self.pushed(folder)
                self.assert_local_hours(folder, zone)

    def test_a_text_sample_whose_offsets_leave_the_zone_open_is_refused_until_it_is_parquet(self):
        for zone, start, days in [
            ("Europe/Berlin", "2026-01-05", 2),
            ("Australia/Sydney", "2026-01-05", 2),
            ("America/New_York", "2026-03-07", 3),
            # Only the rows after the first 256 show that this is not UTC.
            ("Europe/London", "2026-01-05", 200),
        ]:
            with self.subTest(zone):
                folder, rows = self.hourly(zone, start, days)
                rows.to_csv(csv := self.folder / "rows.csv", index=False)
                refusal = self.node.attempt("model", "push", folder.name, folder, "--sample", csv).stderr
                self.assertRegex(" ".join(refusal.split()), "offsets in 'time' .* `--sample rows.parquet`")
                rows.to_parquet(parquet := self.folder / "rows.parquet")
                self.pushed(folder, "--sample", parquet)
                self.assert_local_hours(folder, zone)

    def test_a_text_sample_may_have_the_offset_of_a_zone_without_summer_time(self):
        for zone in ("UTC", "Asia/Kolkata", "Asia/Tokyo"):
            with self.subTest(zone):
                folder, rows = self.hourly(zone, "2026-01-05")
                unread = rows["time"].dt.tz_convert("Europe/Berlin")
                rows.assign(unread=unread).to_csv(folder / "sample.csv", index=False)
                self.pushed(folder)
                self.assert_local_hours(folder, zone)

    def test_a_model_that_parses_its_times_takes_any_offsets(self):
        rows = pd.DataFrame({"time": ["2026-01-05 18:00:00+01:00", "2026-07-05 19:00:00+02:00"]})
        hours = FunctionTransformer(lambda rows: rows["time"].str[11:13].astype(int).to_frame())
        folder = self.pickled(make_pipeline(hours, DecisionTreeRegressor()).fit(rows, [18, 19]))
        rows.to_csv(folder / "sample.csv", index=False)
        self.pushed(folder)
        self.assertEqual(self.predicted(folder.name, rows)["output"], [18, 19])

    def test_every_type_of_parquet_reaches_the_model_as_in_training(self):
        noon, day = datetime.datetime(2026, 7, 5, 12, 0, 1), datetime.date(2026, 7, 5)
        numbers = [pa.int8(), pa.uint16(), pa.int32(), pa.int64(), pa.uint64(), pa.float16(), pa.float32()]
        zones = [None, "UTC", "+05:30", "America/Sao_Paulo"]
        times = [pa.timestamp(unit, zone) for unit in ("ms", "us", "ns") for zone in zones]
        # The values of each column, and the number that the model makes of them.
        cases = [
            *((pa.array([3, None]).cast(kind), lambda cells: cells) for kind in numbers),
            *((pa.array([noon, None], kind), lambda cells: cells.dt.hour + cells.dt.second / 60) for kind in times),
            (pa.array([noon, noon], pa.timestamp("us")), lambda cells: cells.astype("int64") // 10**12 / 1000),
            (pa.array([noon.replace(year=9999), None]), lambda cells: cells.dt.year / 1000),
            (pa.array([day, None]), lambda cells: pd.to_datetime(cells).dt.day),
            (pa.array([noon.time(), noon.time()]), lambda cells: cells.astype(str).str[:2]),
            (pa.array([datetime.timedelta(seconds=-1.5), None]), lambda cells: cells.dt.total_seconds()),
            (pa.array([np.inf, -np.inf]), lambda cells: cells.clip(-2, 2)),
            (pa.array([decimal.Decimal("19.90"), None]), lambda cells: cells),
            (pa.array([10**18 + 1, 10**18 + 2], pa.decimal128(38, 0)), lambda cells: cells % 10),
            (pa.array([True, None]), lambda cells: cells),
            (pa.array(["007", None]), lambda cells: cells.str.len()),
            (pa.array(["a", "bc"]).dictionary_encode(), lambda cells: cells.str.len()),
            (pa.array([b"\xff\0", b"a"]), lambda cells: cells.map(len)),
            (pa.array([[1.5, 2], [3, 4]]), lambda cells: cells.map(sum)),
            (pa.array([{"a": 1}, {"a": 2}]), lambda cells: cells.map(lambda cell: cell["a"])),
        ]
        reads = {f"c{index}": read for index, (_, read) in enumerate(cases)}
        pq.write_table(pa.table([cells for cells, _ in cases], list(reads)), sample := self.folder / "all.parquet")

        def as_numbers(rows):
            return np.column_stack([read(rows[name]).astype(float).fillna(-1) for name, read in reads.items()])

        rows = pd.read_parquet(sample)
        model = make_pipeline(FunctionTransformer(as_numbers)).fit(rows)
        pq.write_table(pa.table({"prediction": model.transform(rows).tolist()}), file := self.folder / "got.parquet")
        said = self.pushed(self.pickled(model), "--sample", sample, "--sample-predictions", file)
        self.assertIn("equal to the training predictions on 2 rows", said)

    def test_training_predictions_may_be_infinite(self):
        rows = pd.DataFrame({"share": [0.0, 0.5]})
        folder = self.pickled(FunctionTransformer(lambda rows: np.log(rows["share"])).fit(rows))
        rows.to_parquet(folder / "sample.parquet")
        pd.DataFrame({"prediction": np.log(rows.share)}).to_parquet(folder / "sample-predictions.parquet")
        self.assertIn("equal to the training predictions on 2 rows", self.pushed(folder))


if __name__ == "__main__":
    unittest.main()
