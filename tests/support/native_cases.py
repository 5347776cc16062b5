"""Training data and assertions for the tests of models that are compiled for the native engine."""

import itertools
import json
import warnings

import joblib
import numpy as np
import pandas as pd
import python_matrix

RANDOM = np.random.default_rng(91)
COUNT = 300
# Rows as `read_csv` gives them. The space matters, because LightGBM replaces it.
TABLE = pd.DataFrame(
    {
        "age": RANDOM.normal(size=COUNT),
        "net income": RANDOM.normal(size=COUNT),
        "visits": RANDOM.integers(0, 9, COUNT),
        "member": RANDOM.random(COUNT) < 0.5,
        "plan": RANDOM.choice(["basic", "plus", "pro", "rare"], COUNT, p=[0.4, 0.3, 0.27, 0.03]),
        "branch": RANDOM.choice([30, 10, 20], COUNT),
    }
)
NUMBER = TABLE.eval("age + `net income` * member + visits / 4") + 2 * (TABLE.plan == "plus") + (TABLE.branch == 20)
POSITIVE = np.exp(NUMBER / 3)
BINARY = (NUMBER > NUMBER.median()).astype(int)
CLASSES = pd.qcut(NUMBER, 3, labels=False)
NAMES = np.array(["some", "many", "all"])[CLASSES]

COMPLETE = TABLE[["age", "net income", "visits", "member"]]
NUMBERS = COMPLETE.assign(age=TABLE.age.where(TABLE.index % 7 != 6))
MATRIX = NUMBERS.to_numpy(float)
MIXED = TABLE.assign(age=NUMBERS.age, plan=TABLE.plan.where(TABLE.index % 11 != 10))
CATEGORIES = MIXED.astype({"plan": "category", "branch": "category"})
# It has another order than the features, and makes inputs of integers and booleans.
SAMPLE = TABLE.iloc[:5, ::-1]

# Values that a model may read in its own way or refuse, by the datatype of the input.
ODD_VALUES = {
    "BOOL": [None],
    "BYTES": [None, "", "unknown"],
    "INT64": [None, 0, 77, 2.5, np.inf],
    "FP64": [None, 0, -999, 1e39, -np.inf],
}
FURTHER_SCORES = ("decision_function", "score_samples")


def outputs_of(model, rows):
    if not hasattr(model, "predict"):
        matrix = model.transform(rows)
        return {"output": np.asarray(matrix.toarray() if hasattr(matrix, "toarray") else matrix, float)}
    if not hasattr(model, "predict_proba"):
        return {"output": model.predict(rows)}
    labels, shares = model.predict(rows), model.predict_proba(rows)
    if isinstance(shares, list) and len({one.shape for one in shares}) > 1:
        return {"label": labels} | {f"probabilities_{target}": one for target, one in enumerate(shares)}
    return {"label": labels, "probabilities": np.stack(shares, axis=1) if isinstance(shares, list) else shares}


def odd_rows(table):
    """Yields the first row with each unusual value that a column of its type can hold, and the name of that column."""
    for name, column in table.items():
        values = column[column.isna()].head(1).tolist()
        if column.dtype.kind == "f":
            values = [np.nan, 0, -999, -np.inf]
        elif column.dtype.kind in "iu":
            values += [0, 77]
        elif column.dtype != "category" and isinstance(column.dropna().iloc[0], str):
            values += ["", "unknown"]
        for value in values:
            # A ColumnTransformer cannot pass `pd.NA` on, so the library gets that gap as NaN.
            dtype = float if column.dtype in ("Float32", "Float64") and np.isnan(value) else column.dtype
            rows = table[:1].assign(**{name: pd.Series([value], dtype=dtype)})
            # Between two steps, pandas 3 turns None into NaN only beside a text, as it did in training.
            yield pd.concat([rows, table[column.notna()][:1]], ignore_index=True) if value is None else rows, name


def as_written(table):
    """The cells as a client writes them, which is 0.1 for the float32 0.1."""

    def written(column):
        cells = (float(str(cell)) if isinstance(cell, np.floating) else cell for cell in column.array)
        return [cell.item() if isinstance(cell, np.generic) else cell for cell in cells]

    return pd.DataFrame({name: pd.Series(written(column), dtype=object) for name, column in table.items()})


class NativeTest(python_matrix.WarmNode):
    numbers = itertools.count()

    def setUp(self):
        self.enterContext(warnings.catch_warnings(action="ignore"))

    def saved(self, model, sample=None, file="model.joblib"):
        folder = self.folder / f"m{next(self.numbers)}"
        folder.mkdir()
        joblib.dump(model, folder / file) if file.endswith("joblib") else model.save_model(str(folder / file))
        if isinstance(sample, np.ndarray):
            (folder / "sample.json").write_text(json.dumps(sample.tolist()))
        elif sample is not None:
            sample.to_csv(folder / "sample.csv", index=False)
        return folder

    def assert_pushed(self, folder, note, node=None):
        """Both `push` and `describe` must show the note about the engine."""
        node = node or self.node
        done = node.attempt("model", "push", folder.name, folder)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertIn(f"{folder.name} v1 is ready: {note}", " ".join((done.stdout + done.stderr).split()))
        self.assertIn(note, " ".join(node.run("describe", "model", folder.name).split()))

    def assert_stays_in_python(self, model, rows, reason, sample=None):
        folder = self.saved(model, sample)
        self.assert_pushed(folder, f"Python and not the native engine, because {reason}")
        self.assert_close(self.answer(folder.name, rows), outputs_of(model, rows))
        self.node.run("model", "delete", folder.name)

    def assert_compiles(self, library, model, rows, sample=None, file="model.joblib", expected=None):
        """`rows` have the types that the model was trained with."""
        if sample is not None and hasattr(rows, "columns"):
            sample = sample[[name for name in sample if name in rows or name not in TABLE]]
        self.assert_folder_compiles(library, self.saved(model, sample, file), rows, expected or outputs_of(model, rows))

    def assert_folder_compiles(self, library, folder, rows, expected):
        """Compares the compiled model with the library on these rows, and with Python also on odd ones."""
        native, python = folder.name, f"{folder.name}-python"
        self.assert_pushed(folder, f"native engine (equal to {library} on ")
        metadata = self.push(python, folder, "--engine", "python")
        self.assertNotIn("native engine (", self.node.run("describe", "model", python))
        for key in ("inputs", "outputs"):
            self.assertEqual(self.metadata(native)[key], metadata[key])
        self.assert_close(self.answer(native, rows), expected)

        def is_accepted(cells):
            found, wanted = self.answer(native, cells), self.answer(python, cells)
            if isinstance(found, int) or isinstance(wanted, int):
                self.assertEqual(found, wanted, cells)
                return False
            self.assert_close(found, wanted)
            return True

        # Each odd value goes alone. Those that are accepted are then scattered over all rows.
        cells, random = self.columns(metadata["inputs"], rows), np.random.default_rng(1)
        scattered = cells.copy()
        for place, spec in enumerate(metadata["inputs"] * (cells.shape[1] // len(metadata["inputs"]))):
            for value in ODD_VALUES.get(spec["datatype"], [None]):
                row = cells[:1].copy()
                row.iloc[0, place] = value
                if is_accepted(row):
                    scattered.iloc[random.random(len(cells)) < 0.1, place] = value
        self.assertTrue(is_accepted(scattered))
        for name in (native, python):
            self.node.run("model", "delete", name)

    def assert_equals_library(self, model, table, must_compile=True, compares_python=True, python_reason=""):
        """Both engines must answer and refuse as the library does for the original table, also with odd values. The
        sample has the table's types. Returns whether the model was compiled."""
        folder = self.saved(model)
        table.head().to_parquet(folder / "sample.parquet")

        def push(*flags):
            done = self.node.attempt("model", "push", folder.name, folder, *flags)
            return " ".join((done.stdout + done.stderr).split())

        said = push()
        if "rounding may decide a tie" in said:
            self.node.run("model", "delete", folder.name)
            said = push("--engine", "native")
            said = said if "is ready" in said else push()
        is_compiled = "is ready: native engine (equal to" in said
        self.assertTrue(is_compiled or not must_compile and "is ready" in said and python_reason in said, said)
        self.assertNotIn("warning", said)
        names = [folder.name]
        if is_compiled and compares_python:
            names.append(f"{folder.name}-python")
            self.push(names[1], folder, "--engine", "python")
        for rows, changed in [(table, None), *odd_rows(table)]:
            try:
                expected = outputs_of(model, rows)
            except (TypeError, ValueError):
                expected = None
            for name in names:
                with self.subTest(name, row=changed and repr(rows[changed].iloc[0]), column=changed):
                    found = self.answer(name, as_written(rows))
                    self.assertEqual(found, 400) if expected is None else self.assert_close(found, expected)
        scores = {name: getattr(model, name)(table) for name in FURTHER_SCORES if hasattr(model, name)}
        for name in names:
            if scores:
                self.assert_close(self.answer(name, as_written(table), starling_scores=",".join(scores)), scores)
            self.node.run("model", "delete", name)
        return is_compiled

    def metadata(self, name, node=None):
        return json.loads((node or self.node).ask("GET", f"/v2/models/{name}")[2])

    def columns(self, inputs, rows):
        """The cells of the inputs, as objects."""
        cells = pd.DataFrame(rows).astype(object)
        if inputs[0]["name"] == "input":
            return cells
        by_name = {str(label).replace(" ", "_"): values for label, values in cells.items()}
        return pd.DataFrame({spec["name"]: by_name.get(spec["name"].replace(" ", "_"), "extra") for spec in inputs})

    def answer(self, name, rows, node=None, **parameters):
        """The outputs, or the status of a refusal."""
        inputs = self.metadata(name, node)["inputs"]
        cells = self.columns(inputs, rows)
        if inputs[0]["name"] == "input":
            tensors = [python_matrix.tensor("input", inputs[0]["datatype"], cells.to_numpy().ravel(), cells.shape)]
        else:
            tensors = [python_matrix.tensor(spec["name"], spec["datatype"], cells[spec["name"]]) for spec in inputs]
        status, answer = (node or self.node).infer(name, {"inputs": tensors, "parameters": parameters})
        if status != 200:
            return status
        return {output["name"]: np.reshape(output["data"], output["shape"]) for output in answer["outputs"]}

    def assert_close(self, found, expected):
        """Labels are equal, and scores are within 1e-6 × max(1, |score|)."""
        self.assertIsInstance(found, dict, "the request was refused")
        for name, wanted in expected.items():
            values, wanted = np.asarray(found[name]), np.asarray(wanted)
            self.assertEqual(values.shape, wanted.shape, name)
            if wanted.dtype.kind == "f":
                if values.dtype == object:
                    # JSON has null for NaN and for infinities.
                    values, wanted = values.astype(float), np.where(np.isinf(wanted), np.nan, wanted)
                scale = np.where(np.isfinite(wanted), np.maximum(1, abs(wanted)), 1)
                np.testing.assert_allclose(values / scale, wanted / scale, rtol=0, atol=1e-6, err_msg=name)
            else:
                np.testing.assert_array_equal(values, wanted, err_msg=name)
