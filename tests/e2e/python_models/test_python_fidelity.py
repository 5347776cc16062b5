"""Python models answer as their libraries do, whatever their objective, file format and columns are."""

import json
import re
import unittest

import joblib
import mlflow
import numpy as np
import openpyxl
import pandas as pd
import pytest
import python_examples as examples
import python_matrix
import stored_python
import xgboost
from mlflow.exceptions import MlflowException
from mlflow.models import ModelSignature
from mlflow.protos.databricks_pb2 import INVALID_PARAMETER_VALUE
from mlflow.types import ColSpec, Schema
from python_matrix import tensor
from sampling import sampled
from sklearn.compose import make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder

from node import eventually

SEED = 58
RAISES = """
sample = {"items": [2, 5]}
independent_rows = True
def predict(rows):
    return {"each": [12 / items for items in rows["items"].tolist()], "packed": [b"a\\0"] * len(rows["items"])}
"""
# The answers depend on a file outside the model, as they may on an installed package.
DRIFTS = "sample = [1.0]\nfactor = float(open({file!r}).read())\ndef predict(x): return x * factor\n"
DEVICES = """
import pandas as pd
sample = pd.DataFrame({"device": pd.array([1, 2], dtype="Int64")})
independent_rows = True
def predict(rows):
    return ["none" if pd.isna(value) else f"id {value}" for value in rows["device"]]
"""
SHOWS_TEXTS = """
import pandas as pd
sample = pd.DataFrame({"text": ["a", "b"]})
def predict(rows):
    return [repr(text) for text in rows["text"]]
"""
# A missing plan, an empty plan and a missing age each have their own effect on the prediction.
GAPS = """
import pandas as pd
sample = pd.DataFrame({{"plan": ["pro", "max"], "age": [30, 40], "member": [True, False]}})
independent_rows = True
def predict(rows):
    return (rows["age"].fillna(-1) * (1 + {effect} * rows["plan"].isna() + 100 * (rows["plan"] == ""))).to_numpy(float)
"""
GAP_ROWS = [
    {"plan": "pro", "age": 20, "member": True},
    {"plan": None, "age": 30, "member": None},
    {"plan": "", "age": None, "member": False},
    {"plan": "max", "age": 0, "member": True},
]
GAP_OUTPUTS = [20, 60, -101, 0]
# Cells of a text file, and the values that the model was trained with. `read_csv` keeps the spaces after a comma, and
# reads NA and None as missing. The model knows "NA" as a region, so there it is no gap.
CELLS = {
    "sector": [(" private", " private"), (" public", " public"), ("own", " own"), ("  public ", " public")],
    "alley": [("NA", np.nan), ("Gravel", "Gravel"), ("None", np.nan), (" Paved ", "Paved"), ("", np.nan)],
    "region": [("NA", "NA"), ("EU", "EU"), ("", np.nan)],
}
WRITTEN, TRAINED = (
    pd.DataFrame({name: [pairs[row % len(pairs)][side] for row in range(60)] for name, pairs in CELLS.items()})
    for side in (0, 1)
)
# Each value of each column has its own effect.
PRICES = sum(10**place * (pd.factorize(TRAINED[name])[0] + 2.0) for place, name in enumerate(CELLS))
PLANS = ModelSignature(Schema([ColSpec("double", "fee"), ColSpec("string", "plan")]))


class Fidelity(python_matrix.WarmNode):
    libraries = ("sklearn", "xgboost")

    def inputs(self, metadata, columns):
        types = {spec["name"]: spec["datatype"] for spec in metadata["inputs"]}
        return [
            tensor(name, types[name], np.ravel(np.array(values, object)), list(np.shape(values)))
            for name, values in columns.items()
        ]

    def predicted(self, name, body, endpoint=":predict"):
        status, _, text = self.node.post(f"/v1/models/{name}{endpoint}", body)
        self.assertEqual(status, 200, text)
        return json.loads(text)

    @pytest.mark.long
    def test_a_part_of_the_matrix(self):
        self.check_cells(sampled(python_matrix.covering(self.libraries, SEED)))

    def test_versions_of_an_earlier_release_load_and_are_corrected(self):
        stored_python.check(self, "4f25d02.tar.xz")

    def test_a_golden_sample_still_guards_a_model_that_was_not_corrected(self):
        factor, golden = self.folder / "cache/factor", self.folder / "golden.json"
        factor.parent.mkdir(exist_ok=True)
        factor.write_text("2")
        one, two = (tensor(name, "FP64", [value]) for name, value in (("input", 1), ("output", 2)))
        golden.write_text(json.dumps({"request": {"inputs": [one]}, "response": {"outputs": [two]}}))
        self.push(
            "drifts", examples.write_code(self.folder / "drifts", DRIFTS.format(file=str(factor))), "--golden", golden
        )
        factor.write_text("3")
        with self.assertRaisesRegex(AssertionError, "golden sample 'golden.json' is not reproduced"):
            self.scored("drifts", pd.DataFrame({"input": [1.0]}), "--trust-code")

    @pytest.mark.long
    def test_every_type_of_column_has_missing_values(self):
        model = examples.write_code(self.folder / "columns", examples.COLUMNS)
        metadata = self.push("columns", model)
        # The protocol has an empty string there, and names its position in a parameter.
        in_protocol = examples.COLUMNS_SHOWN | {"due": [text or "" for text in examples.COLUMNS_SHOWN["due"]]}
        self.assertEqual(self.served("columns", self.inputs(metadata, examples.COLUMN_ROWS)), in_protocol)
        rows = pd.DataFrame(examples.COLUMN_ROWS).astype({"flag": "boolean"})
        rows.assign(at=pd.to_datetime(rows["at"])).to_parquet(self.folder / "columns.parquet")
        self.assertEqual(self.scored(model, self.folder / "columns.parquet"), examples.COLUMNS_SHOWN)
        rows.to_json(self.folder / "columns.json", orient="records")
        answer = json.loads(self.node.run("predict", "columns", "--input", self.folder / "columns.json"))
        self.assertEqual(answer["outputs"], examples.COLUMNS_SHOWN)
        status, answer = self.node.infer(
            "columns", {"inputs": self.inputs(metadata, examples.COLUMN_ROWS | {"at": ["03/02/31"] * 2})}
        )
        self.assertEqual((status, "input 'at' takes a datetime in ISO 8601" in answer["error"]), (400, True), answer)

    @pytest.mark.long
    def test_one_unusual_text_among_many_short_ones_arrives_as_it_is(self):
        self.push("short-texts", examples.write_code(self.folder / "short-texts", SHOWS_TEXTS))
        for unusual in ("é", "", "\0", "a\0\0\0b", "x" * 255, "x" * 256, "x" * 257, None):
            with self.subTest(unusual):
                texts = ["a", unusual, *map(str, range(300))]
                found = self.predicted("short-texts", [{"text": text} for text in texts])
                self.assertEqual(found, [{"output": "nan" if text is None else repr(text)} for text in texts])

    @pytest.mark.long
    def test_a_gap_in_a_table_does_not_round_the_integers_of_other_rows(self):
        model = examples.write_code(self.folder / "devices", DEVICES)
        self.push("devices", model)
        devices = [2**53 + 1, None, 7, -(2**53) - 1, 2**63 - 1, None, None, 2**53 + 3]
        expected = ["none" if device is None else f"id {device}" for device in devices]
        rows = pd.DataFrame({"name": "a", "device": pd.array(devices, "Int64")})
        rows.to_csv(self.folder / "devices.csv", index=False)
        rows.to_parquet(self.folder / "devices.parquet")
        for table in (self.folder / "devices.csv", self.folder / "devices.parquet"):
            with self.subTest("starling run", table=table.name):
                self.assertEqual(self.scored(model, table)["output"], expected)
            with self.subTest("job", table=table.name):
                self.assertEqual(self.scored_by_job("devices", table)["output"], expected)

    @pytest.mark.long
    def test_a_stream_may_leave_out_optional_inputs_and_have_gaps(self):
        columns = [ColSpec("double", "fee"), ColSpec("string", "coupon", required=False)]
        answer = "[row.get('coupon') or 'none' for row in model_input.to_dict('records')]"
        signature = ModelSignature(Schema(columns))
        self.push("coupons", examples.save_pyfunc(self.folder / "coupons", "", answer, {"signature": signature}))
        self.push("streamed", examples.write_code(self.folder / "streamed", DEVICES))
        for model, messages, expected in [
            ("coupons", [{"fee": 1}, {"fee": 1, "coupon": "spring"}, {"fee": 2}], ["none", "spring", "none"]),
            ("streamed", [{"device": n} for n in (7, None, 2**53 + 1)], ["id 7", "none", f"id {2**53 + 1}"]),
        ]:
            with self.subTest(model):
                # The cluster scores lines on standard input as it scores Kafka messages.
                lines = "".join(f"{json.dumps(message)}\n" for message in messages)
                done = self.node.attempt("run", model, "--from", "-", "--to", "-", "--format", "ndjson", text=lines)
                found = [json.loads(line)["output"] for line in done.stdout.splitlines()]
                self.assertEqual(found, expected, done.stderr)

    def push_logged(self, name, **spec):
        self.push(name, examples.write_code(self.folder / name, GAPS.format(effect=1)))
        self.node.apply("Model", name, {"capture": {}, **spec})

    def assert_logged(self, model, rows, where="true"):
        """The inference log has these inputs, each in one column of its declared type."""
        logged = [row["inputs"] for row in self.node.query(f"SELECT inputs FROM {model} WHERE {where}")]
        given = [{name: value for name, value in row.items() if value is not None} for row in (*logged, *rows)]
        # As text, 30 differs from 30.0 and true from 1.
        texts = [json.dumps(row, sort_keys=True) for row in given]
        self.assertCountEqual(texts[: len(logged)], texts[len(logged) :])

    @pytest.mark.long
    def test_gaps_of_requests_are_logged_as_null_and_replayed_as_gaps(self):
        self.push_logged("logged")
        whole = {"plan": "pro", "age": 10, "member": False}
        self.predicted("logged", whole)
        self.assertEqual([row["output"] for row in self.predicted("logged", GAP_ROWS, ":predict?id=all")], GAP_OUTPUTS)
        for row in GAP_ROWS:
            self.predicted("logged", row, ":predict?id=alone")
        types = {"plan": "BYTES", "age": "INT64", "member": "BOOL"}
        inputs = [tensor(name, datatype, [row[name] for row in GAP_ROWS]) for name, datatype in types.items()]
        self.assertEqual(self.node.infer("logged", {"id": "tensors", "inputs": inputs})[0], 200)
        for request in ("all", "alone", "tensors"):
            with self.subTest(request):
                self.assert_logged("logged", GAP_ROWS, f"request_id = '{request}'")
        with self.subTest("sum"):
            self.assertEqual(self.node.query("SELECT sum(inputs.age) AS total FROM logged"), [{"total": 160}])

        # The versions differ only for a missing plan, which three of the rows have.
        other = examples.write_code(self.folder / "logged-v2", GAPS.format(effect=2))
        self.node.run("model", "push", "logged", other, "--label", "v2")
        compared = self.node.run("compare", "logged", "v1", "v2", "--trust-code")
        self.assertRegex(compared, r"the same 13 rows\n.*\noutput +3 ")

    @pytest.mark.long
    def test_gaps_in_the_table_of_a_job_are_logged_as_null(self):
        self.push_logged("nightly")
        # The rows of a job are logged one by one, so each gap must keep its row.
        rows = GAP_ROWS * 5
        pd.DataFrame(rows).astype({"age": "Int64", "member": "boolean"}).to_parquet(self.folder / "gaps.parquet")
        scored = self.scored_by_job("nightly", self.folder / "gaps.parquet", capture=True)
        self.assertEqual(scored["output"], GAP_OUTPUTS * 5)
        self.assert_logged("nightly", rows)

    @pytest.mark.long
    def test_a_logged_row_with_gaps_is_explained_as_it_was_predicted(self):
        self.push_logged("explained")
        self.predicted("explained", [{"plan": "pro", "age": age, "member": True} for age in range(20)])
        self.node.apply("Model", "explained", {"explanations": {"background": "SELECT * FROM explained"}})
        eventually("the background is drawn", lambda: "ready" in self.node.run("get", "factors"))
        for row, output in zip(GAP_ROWS, GAP_OUTPUTS, strict=True):
            with self.subTest(row):
                decision = self.node.post("/v1/models/explained:predict", row)[1]["x-starling-decision"]
                explanation = json.loads(self.node.run("explain", decision, "--factors", "-o", "json"))
                [found] = explanation["factors"]["rows"]
                total = found["base"] + found["others"] + sum(factor["value"] for factor in found["factors"])
                self.assertAlmostEqual(total, output, places=3)

    @pytest.mark.long
    def test_the_sample_is_read_as_a_table_is_and_classes_get_columns(self):
        rows = pd.DataFrame({"zip": ["10115", "20095", "01067"], "fee": [1.5, 2.5, 3.5]})
        encode = make_column_transformer((OneHotEncoder(handle_unknown="ignore"), ["zip"]), remainder="passthrough")
        pipeline = make_pipeline(encode, LogisticRegression()).fit(rows, ["stay", "leave", "stay"])
        model = self.folder / "german"
        model.mkdir()
        joblib.dump(pipeline, model / "model.joblib")
        rows[:2].to_csv(model / "sample.csv", index=False, sep=";", decimal=",")
        scored, expected = self.scored(model, rows), pipeline.predict_proba(rows)
        np.testing.assert_allclose(scored["probabilities"], expected)
        np.testing.assert_allclose(scored["probabilities_stay"], expected[:, 1])

    def push_pipeline(self, name):
        """Returns a pipeline that fills gaps and ignores unknown categories, and its file."""
        encode = make_pipeline(SimpleImputer(strategy="constant"), OneHotEncoder(handle_unknown="ignore"))
        pipeline = make_pipeline(make_column_transformer((encode, list(CELLS))), Ridge()).fit(TRAINED, PRICES)
        joblib.dump(pipeline, self.folder / f"{name}.joblib")
        self.push(name, self.folder / f"{name}.joblib")
        return pipeline, self.folder / f"{name}.joblib"

    def assert_cells_are_categories(self, model, file, expected):
        text, workbook = self.folder / "cells.csv", self.folder / "cells.xlsx"
        lines = [list(WRITTEN), *WRITTEN.to_numpy().tolist()]
        text.write_text("".join(",".join(line) + "\n" for line in lines))
        # The reader strips the cells of a file that has a space after every comma.
        spaced = self.folder / "spaced.csv"
        spaced.write_text("".join(", ".join(cell.strip() or "None" for cell in line) + "\n" for line in lines))
        book = openpyxl.Workbook()
        for line in lines:
            book.active.append([cell or None for cell in line])
        book.save(workbook)
        for table in (text, spaced, workbook):
            with self.subTest("starling run", table=table.name):
                np.testing.assert_allclose(self.scored(file, table)["output"], expected, rtol=1e-5)
            with self.subTest("job", table=table.name):
                np.testing.assert_allclose(self.scored_by_job(model, table)["output"], expected, rtol=1e-5)

    @pytest.mark.long
    def test_cells_of_csv_files_and_workbooks_are_the_categories_of_a_pipeline(self):
        pipeline, file = self.push_pipeline("cells")
        self.assert_cells_are_categories("cells", file, pipeline.predict(TRAINED))

        # Parquet and JSON can say that a value is missing, so their texts are meant as they are written.
        rows = WRITTEN.replace("", np.nan)
        expected = pipeline.predict(rows)
        rows.to_parquet(self.folder / "cells.parquet")
        np.testing.assert_allclose(self.scored(file, self.folder / "cells.parquet")["output"], expected)
        np.testing.assert_allclose(self.scored_by_job("cells", self.folder / "cells.parquet")["output"], expected)
        answers = self.predicted("cells", json.loads(rows.to_json(orient="records")))
        np.testing.assert_allclose([answer["output"] for answer in answers], expected)

    @pytest.mark.long
    def test_booleans_and_numbers_of_workbooks_are_the_categories_that_spell_them(self):
        rows = pd.DataFrame({"answer": ["True", "False", "unknown", "True"], "engine": ["1.6", "2.0", "gas", "01067"]})
        pipeline = make_pipeline(OneHotEncoder(handle_unknown="ignore"), Ridge()).fit(rows, [10, 50, 90, 70])
        file, workbook = self.folder / "spelled.joblib", self.folder / "spelled.xlsx"
        joblib.dump(pipeline, file)
        self.push("spelled", file)
        book = openpyxl.Workbook()
        for line in [list(rows), [True, 1.6], [False, 2], ["unknown", "gas"], [True, 1067]]:
            book.active.append(line)
        book.save(workbook)
        np.testing.assert_allclose(self.scored(file, workbook)["output"], pipeline.predict(rows))
        np.testing.assert_allclose(self.scored_by_job("spelled", workbook)["output"], pipeline.predict(rows))

    @pytest.mark.long
    def test_cells_of_csv_files_and_workbooks_are_the_categories_of_a_booster(self):
        rows, file = TRAINED.astype("category"), self.folder / "cells.ubj"
        booster = xgboost.XGBRegressor(n_estimators=40, enable_categorical=True, n_jobs=1).fit(rows, PRICES)
        booster.save_model(file)
        self.push("booster", file)
        self.assert_cells_are_categories("booster", file, booster.predict(rows))

        # XGBoost refuses unknown categories, which these texts are in a request and in a Parquet file.
        known = {"sector": " own", "alley": "Paved", "region": "NA"}
        self.predicted("booster", known)
        for name, text in [("sector", "own"), ("alley", "NA")]:
            with self.subTest(text):
                status, _, error = self.node.post("/v1/models/booster:predict", known | {name: text})
                self.assertEqual((status, f"'{name}'" in error), (400, True), error)
                pd.DataFrame([known | {name: text}]).to_parquet(self.folder / "unknown.parquet")
                done = self.node.attempt("run", file, "--from", self.folder / "unknown.parquet", "--to", "-")
                self.assertNotEqual(done.returncode, 0, done.stdout)

    @pytest.mark.long
    def test_unknown_categories_are_counted_for_each_column(self):
        _, file = self.push_pipeline("unknown")
        rows = pd.DataFrame(
            {
                "sector": ["army", " own", "army", "church", " public"],
                "alley": ["Paved", "Sand", None, "Sand", "Gravel"],
                "region": ["EU", "NA", None, "EU", "EU"],
            }
        )
        expected = {"sector": 3, "alley": 2}
        rows.to_parquet(self.folder / "counted.parquet")
        # Cells that are read as a category or as a gap are not unknown.
        pd.concat([rows, WRITTEN]).to_csv(self.folder / "counted.csv", index=False)
        for table in (self.folder / "counted.csv", self.folder / "counted.parquet"):
            with self.subTest(table.name):
                done = self.node.attempt("run", file, "--from", table, "--to", "-")
                self.assertEqual(done.returncode, 0, done.stderr)
                notes = [line for line in done.stderr.splitlines() if "categories" in line]
                found = {name: re.findall(r"\b\d+\b", note) for note in notes for name in CELLS if name in note}
                self.assertEqual(found, {name: [str(count)] for name, count in expected.items()}, done.stderr)

        def counted():
            metrics = self.node.ask("GET", "/metrics", port="metrics")[2].decode()
            series = re.findall(r"^starling_inference_unknown_categories_total{(.*)} (\S+)$", metrics, re.MULTILINE)
            own = [(labels, float(count)) for labels, count in series if 'model="unknown"' in labels]
            self.assertTrue(all('version="' in labels for labels, _ in own), own)
            return {re.search(r'input="(\w+)"', labels)[1]: count for labels, count in own if count}

        self.predicted("unknown", rows.to_dict("records"))
        eventually("the rows of plain JSON are counted", lambda: counted() == expected)
        self.served("unknown", [tensor(name, "BYTES", values) for name, values in rows.items()])
        eventually("tensors are counted too", lambda: counted() == {"sector": 6, "alley": 4})

    @pytest.mark.long
    def test_mlflow_models_get_the_form_of_their_example(self):
        for name, (hint, answer, options, columns, expected) in examples.MLFLOW_FORMS.items():
            with self.subTest(name):
                metadata = self.push(name, examples.save_pyfunc(self.folder / name, hint, answer, options))
                self.assertEqual(self.served(name, self.inputs(metadata, columns)), expected)

    @pytest.mark.long
    def test_an_mlflow_model_gets_none_for_a_null_string(self):
        # With this option, pandas 2 infers the type of strings as pandas 3 does.
        answer = "[repr(plan) for plan in model_input.plan]\nimport pandas\npandas.options.future.infer_string = True"
        with pd.option_context("future.infer_string", False):
            model = examples.save_pyfunc(self.folder / "nulls", "", answer, {"signature": PLANS})
        self.push("nulls", model)
        for plans in ([None], [None, None], ["pro", None, ""]):
            with self.subTest(plans):
                body = {"dataframe_records": [{"fee": 1.5, "plan": plan} for plan in plans]}
                self.assertEqual(self.predicted("nulls", body, "/invocations"), {"predictions": list(map(repr, plans))})
        rows = pd.DataFrame({"fee": 1.5, "plan": ["pro", None]})
        self.assertEqual(self.scored(model, rows), {"output": ["'pro'", "None"]})

    def test_an_mlflow_version_loads_although_its_golden_sample_has_the_answer_for_nan(self):
        # The file lets the model answer during the push as it did when it got NaN.
        recorded, golden = self.folder / "cache/recorded", self.folder / "nan.json"
        recorded.parent.mkdir(exist_ok=True)
        recorded.write_text("nan")
        answer = f"np.array([open({str(recorded)!r}).read() or repr(plan) for plan in model_input.plan])"
        model = examples.save_pyfunc(self.folder / "was-nan", "", f"{answer}\nimport numpy as np", {"signature": PLANS})
        null = tensor("plan", "BYTES", [""]) | {"parameters": {"starling_missing": "0"}}
        request = {"inputs": [tensor("fee", "FP64", [1.5]), null]}
        golden.write_text(
            json.dumps({"request": request, "response": {"outputs": [tensor("output", "BYTES", ["nan"])]}})
        )
        self.push("was-nan", model, "--golden", golden)
        recorded.write_text("")
        rows = pd.DataFrame({"fee": [1.5], "plan": [None]})
        self.assertEqual(self.scored("was-nan", rows, "--trust-code"), {"output": ["None"]})

    @pytest.mark.long
    def test_an_mlflow_model_declines_with_a_class_from_its_pickle(self):
        def refusal(module, base=ValueError):
            return type("Refusal", (base,), {"status_code": 422, "__module__": module})

        classes = [refusal("__main__"), refusal("training.rules"), refusal("__main__", MlflowException)]

        def predict(model_input):
            case = model_input.case[0]
            if case == 2:
                raise classes[case]("too young", INVALID_PARAMETER_VALUE)
            if case < 2:
                raise classes[case]("too young")
            return model_input.case

        signature = ModelSignature(Schema([ColSpec("long", "case")]))
        folder = self.folder / "declines"
        mlflow.pyfunc.save_model(folder, python_model=predict, signature=signature, pip_requirements=[])
        (folder / "sample.csv").write_text("case\n3\n4\n")
        self.push("declines", folder)
        for case in range(len(classes)):
            status, _, text = self.node.post("/v1/models/declines:predict", {"case": case})
            self.assertEqual((status, json.loads(text)), (422, {"error": "too young"}), case)

    @pytest.mark.long
    def test_the_imputer_of_an_mlflow_classifier_fills_a_null_string(self):
        rows = pd.DataFrame({"fee": [1.5, 2.5, 3.5], "plan": ["pro", np.nan, "max"]})
        encode = make_pipeline(SimpleImputer(strategy="constant"), OneHotEncoder(handle_unknown="ignore"))
        pipeline = make_pipeline(make_column_transformer((encode, ["plan"])), LogisticRegression()).fit(rows, [0, 1, 0])
        options = {"signature": PLANS, "pip_requirements": [], "serialization_format": "cloudpickle"}
        mlflow.sklearn.save_model(pipeline, self.folder / "imputes", **options)
        scored = self.scored(self.folder / "imputes", rows)
        np.testing.assert_allclose(scored["probabilities"], pipeline.predict_proba(rows))

    @pytest.mark.long
    def test_params_of_mlflow_reach_the_model_or_are_refused_by_name(self):
        options = {"input_example": (examples.PRICES, {"rate": 2.0, "fees": [1, 2]})}
        answer = "(model_input.price * params['rate'] + sum(params['fees'])).to_numpy()"
        self.push("params", examples.save_pyfunc(self.folder / "params", "", answer, options))
        price = [tensor("price", "FP64", [10])]
        self.assertEqual(self.served("params", price, rate=0.5, fees="[4]"), {"output": [9]})
        self.assertEqual(self.served("params", price), {"output": [23]})
        status, answer = self.node.infer("params", {"inputs": price, "parameters": {"rate": "high"}})
        self.assertEqual((status, "parameter 'rate'" in answer["error"]), (400, True), answer)

    @pytest.mark.long
    def test_a_row_that_raises_costs_only_that_row(self):
        model = examples.write_code(self.folder / "raises", RAISES)
        scored = self.scored(
            model,
            pd.DataFrame({"items": [1, 2, 0, 3]}),
            "--max-errors",
            "1",
            "--quarantine",
            self.folder / "bad.ndjson",
        )
        self.assertEqual(scored, {"each": [12, 6, 4], "packed": ["a\0"] * 3})
        self.assertIn("ZeroDivisionError", (self.folder / "bad.ndjson").read_text())


if __name__ == "__main__":
    unittest.main()
