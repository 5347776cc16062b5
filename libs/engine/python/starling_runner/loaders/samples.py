"""Reads the sample that was pushed beside a model file or an MLflow model."""

import json
import os
import re
from collections.abc import Callable
from typing import Any

import numpy

from ..errors import NotServable
from ..serving.large_integers import exact_type
from .sample_names import Names

# The node has read the sample as `starling run` reads a table, and has written its columns here.
CONVERTED_FILE = "../sample-columns.json"
INFINITY = re.compile(r"(?i)[-+]?inf(inity)?")
# The words of libs/tensors/src/table_cells.rs. They are missing values only for an input that takes numbers.
MISSING_NUMBERS = ("\\N", "?", "-", ".", "n.a.", "#DIV/0!")

# Says by the name and place of a column whether the model takes it as text; None if the model does not say.
IsText = Callable[[str, int], bool | None]


def read(is_text: IsText, names: Names | None = None) -> Any:
    """A DataFrame, or an array for a JSON list without names. None if there is no sample."""
    if not os.path.exists(CONVERTED_FILE):
        return with_texts(read_with_pandas(), is_text)
    with open(CONVERTED_FILE, "rb") as file:
        converted = json.load(file)
    name = converted["file"]
    if name != "sample.csv" and os.path.exists("sample.json"):
        return with_texts(read_with_pandas(), is_text)
    if "error" in converted:
        try:
            sample = read_with_pandas()
        except ValueError:
            sample = None
        if sample is None:
            raise NotServable(f"{name} cannot be read: {converted['error']}")
        return with_texts(sample, is_text)
    import pandas

    columns = converted["columns"]
    labels = (names or Names()).labels([column["name"] for column in columns])
    named = enumerate(zip(labels, columns, strict=True))
    return pandas.DataFrame(
        {label: values_of(label, column, is_text(label, place)) for place, (label, column) in named}
    )


def converted_columns() -> list[dict[str, Any]]:
    """The columns as sample.rs describes them; empty unless the node has read the sample."""
    if not os.path.exists(CONVERTED_FILE):
        return []
    with open(CONVERTED_FILE, "rb") as file:
        converted = json.load(file)
    return (
        converted.get("columns", []) if converted["file"] == "sample.csv" or not os.path.exists("sample.json") else []
    )


def row_count() -> int | None:
    """Also counts the rows that `read` leaves out. None if there is no sample."""
    if columns := converted_columns():
        return int(columns[0]["rows"])
    sample = read_with_pandas()
    return None if sample is None else len(sample)


def written() -> Any:
    """The contents of `sample.json`; None unless that is the sample."""
    if not os.path.exists("sample.json") or os.path.exists("sample.csv"):
        return None
    with open("sample.json", "rb") as file:
        return json.load(file)


def records() -> list[dict[str, Any]]:
    """The rows of a sample in JSON as they are written, so that a key which is left out differs from a null."""
    rows = written()
    return rows if isinstance(rows, list) and all(isinstance(row, dict) for row in rows) else []


def listed_types() -> dict[str, Any]:
    """The `dtypes` of a sample in JSON; empty if it has none."""
    rows = written()
    return dict(rows["dtypes"]) if is_typed(rows) else {}


def is_typed(rows: Any) -> bool:
    return isinstance(rows, dict) and rows.keys() == {"columns", "data", "dtypes"} and isinstance(rows["dtypes"], dict)


def is_typed_array(rows: Any) -> bool:
    return isinstance(rows, dict) and rows.keys() == {"array", "dtypes"} and isinstance(rows["dtypes"], str)


def declared_types(names: Names | None = None) -> dict[str, str]:
    """The type of each column in pandas, by its name. Empty unless the sample is a Parquet file, or lists them."""
    columns = converted_columns()
    labels = (names or Names()).labels([column["name"] for column in columns])
    # pandas reads plain integers with gaps as floats.
    types = {name: one["dtype"] for name, one in listed_types().items()} or {
        label: "float64" if column["has_gaps"] and "int" in column["dtype"] else column["dtype"]
        for label, column in zip(labels, columns, strict=True)
        if column.get("dtype")
    }
    kept = re.compile(r"(?i)(u?int|float)\d+|bool(ean)?")
    return {name: dtype if kept.fullmatch(dtype) else "object" for name, dtype in types.items()}


def values_of(label: str, column: dict[str, Any], is_text: bool | None) -> Any:
    import pandas

    from .typed_samples import column_of

    kind, values, dtype = column["type"], column["values"], column.get("dtype") or ""
    if dtype.startswith(("datetime64", "timedelta64")):
        # pandas 1 has only nanoseconds.
        return column_of(values, {"dtype": re.sub(r"\[\w+", "[ns", dtype) if pandas.__version__[0] == "1" else dtype})
    if kind == "datetime":
        return parse_times(values)
    if kind == "hexadecimal":
        return pandas.Series([None if value is None else bytes.fromhex(value) for value in values], dtype=object)
    if is_text and not any(isinstance(value, (list, dict)) for value in values):
        return pandas.Series([numpy.nan if value is None else str(value) for value in column["written"]], dtype=object)
    if kind == "integer" and not column["has_gaps"]:
        return pandas.Series(values)
    # The reader keeps integers beyond INT64 as text.
    numbers = [int(one) if is_text is False and isinstance(one, str) and one.isdecimal() else one for one in values]
    if exact := exact_type(label, numbers):
        return pandas.Series(numbers, dtype=exact)
    if kind in ("integer", "number") or all(value is None for value in values):
        # JSON has no number for an infinity.
        cells = zip(values, column["written"], strict=True)
        return pandas.Series([text if INFINITY.fullmatch(str(text)) else one for one, text in cells], dtype="float64")
    cells = pandas.Series([numpy.nan if value is None else value for value in values])
    if is_text is False and kind != "boolean":
        # The reader keeps a column as text if it has digits with leading zeros, or a word for a missing number.
        try:
            return pandas.to_numeric(
                cells.map(lambda cell: numpy.nan if str(cell).strip() in MISSING_NUMBERS else cell)
            )
        except (ValueError, TypeError):
            pass
    return cells


def parse_times(values: Any, utc: bool = False) -> Any:
    """Parses ISO 8601. pandas 1 needs no format for that, and does not know this one."""
    import pandas

    options = {} if pandas.__version__.startswith("1.") else {"format": "ISO8601"}
    return pandas.to_datetime(pandas.Series(values), utc=utc, **options)


def with_texts(sample: Any, is_text: IsText) -> Any:
    """Converts whole numbers to text in the columns that the model takes as text."""
    for place, label in enumerate(getattr(sample, "columns", ())):
        values = sample[label]
        if is_text(str(label), place) and values.dtype.kind in "if" and (values.dropna() % 1 == 0).all():
            # A gap has made floats of the other values.
            sample[label] = values.astype(object).map(lambda one: str(int(one)), na_action="ignore").astype(object)
    return sample


def read_with_pandas() -> Any:
    """Reads the sample as earlier releases did."""
    if os.path.exists("sample.csv"):
        import pandas

        return pandas.read_csv("sample.csv")
    if not os.path.exists("sample.json"):
        return None
    with open("sample.json", "rb") as file:
        rows = json.load(file)
    if isinstance(rows, list) and rows and isinstance(rows[0], list):
        matrix = numpy.asarray(rows)
        has_nulls = matrix.dtype.kind == "O" and not any(isinstance(cell, str) for cell in matrix.flat)
        return matrix.astype(float) if has_nulls else matrix
    if is_typed_array(rows):
        return numpy.asarray(rows["array"], dtype=rows["dtypes"])
    import pandas

    if is_typed(rows):
        from .typed_samples import table_of

        return table_of(rows)
    if isinstance(rows, dict):
        # MLflow's scoring server takes a table under one of these keys.
        rows = rows.get("dataframe_split", rows.get("dataframe_records", rows))
    if isinstance(rows, dict) and {"columns", "data"} <= rows.keys() <= {"columns", "data", "index"}:
        return frame_of(rows["data"], rows["columns"])
    if isinstance(rows, dict) and not any(isinstance(value, (list, dict)) for value in rows.values()):
        rows = [rows]
    return frame_of(rows)


def frame_of(rows: Any, columns: Any = None) -> Any:
    """pandas would make floats of integers with missing values."""
    import pandas

    frame = pandas.DataFrame(rows, columns=columns)
    for label, cells in pandas.DataFrame(rows, columns=columns, dtype=object).items():
        if cells.hasnans and (exact := exact_type(label, cells)):
            frame[label] = cells.astype(exact)
    return frame
