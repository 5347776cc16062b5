"""Compares a loaded model with the predictions that its training has made for the sample. Only this shows that the files
are whole, in the right order, and read as they were written."""

import contextlib
import csv
import glob
import json
import math
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

from .. import versions
from ..errors import MODEL, Misfit
from ..loaded import Version
from ..serving import answers, json_values
from ..serving.large_integers import is_large
from ..serving.wire import MISSING_TEXT

# The node has read the table as it reads a sample, unless it was built without tables.
CONVERTED_FILE = "../sample-predictions.json"
CSV_FILE = "sample-predictions.csv"
FILES = [f"sample-predictions.{ending}" for ending in ("csv", "tsv", "parquet", "ndjson", "jsonl", "xlsx")]
JSON_LINES = ("ndjson", "jsonl")
ROWS_MAX = 256
# Relative to the largest number of a column. It allows sums in float32.
TOLERANCE = 1e-4
# A booster's thresholds are training values, so the rounding of a network before it can change a leaf. Such a model is
# refused only if more than this share of the rows is beyond the wider tolerance.
CHAIN_WRONG_SHARE = 0.1
CHAIN_TOLERANCE = 0.05
FLAGS = {"true": 1.0, "false": 0.0}
HOW_TO_GIVE = (
    'In the training, save `pandas.DataFrame({"prediction": PREDICTIONS}).to_csv("sample-predictions.csv", index=False)` '
    "for some rows, and push both by `--sample ROWS --sample-predictions sample-predictions.csv`"
)


class Unusable(Misfit):
    """The table cannot be compared with the model."""


@dataclass(frozen=True)
class Predictions:
    file: str
    # The first cells of each column: as they are written if they are single values, and else as lists.
    columns: dict[str, list[Any]]
    rows: int


def is_given() -> bool:
    return any(map(os.path.isfile, FILES))


def rows_compared(runs: Any, kind: str, version: Version) -> int:
    """Raises an error unless the model gives the training's predictions. 0 if there are none."""
    if not is_given():
        return 0
    if kind == "code":
        versions.detail(f"{CSV_FILE} is not compared with a model.py, which takes golden samples instead.")
        return 0
    try:
        try:
            return compare(runs, read(), kind, version.follows_a_model)
        except Misfit as error:
            return compare_by_value(runs, kind, version, error)
    except Unusable as error:
        if version.registered is None:
            raise
        # Its push would have been refused, so it is from a release to which the name of the file meant nothing.
        versions.detail(f"The model is not compared with its training, because {error}.")
        return 0


def compare_by_value(runs: Any, kind: str, version: Version, first_error: Misfit) -> int:
    """The second try, for outputs that hold JSON or bytes."""
    if all(spec["datatype"] != "BYTES" for spec in runs.outputs):
        raise first_error
    name = next(filter(os.path.isfile, FILES))
    try:
        # The node's reader merges the keys and the types of all rows.
        expected = read_without_node(name) if name.endswith(JSON_LINES) else read()
    except (ValueError, TypeError, AttributeError):
        raise first_error from None
    try:
        return compare(runs, expected, kind, version.follows_a_model, by_value=True)
    except Misfit as error:
        raise (error if version.registered is None else first_error) from None


def refuse_unless_compared(problem: str, version: Version, is_code: bool = False) -> None:
    """For a reason to doubt the predictions, which ends with its remedy. A version with training predictions or golden
    samples is refused anyway if it differs from them. The node compares the golden samples, after the load."""
    if is_given() and not is_code or glob.glob("golden/*.json", root_dir=MODEL):
        return
    takes_golden = is_code or version.precedes_a_model
    flags = "--golden FILE" if takes_golden else "--sample ROWS --sample-predictions FILE"
    text = f"{problem}. Or show that it predicts as in training, with `{flags}`"
    version.refuse_or_warn(text, f"The model's predictions may be wrong, because {text}.")


def read() -> Predictions:
    if not os.path.exists(CONVERTED_FILE):
        return read_without_node(next(filter(os.path.isfile, FILES)))
    with open(CONVERTED_FILE, "rb") as file:
        converted = json.load(file)
    if not converted.get("columns"):
        text = f"{converted['file']} cannot be read"
        raise Unusable(f"{text}: {converted.get('error', 'it has no columns')}", text)
    columns = converted["columns"]
    return Predictions(converted["file"], {column["name"]: column["written"] for column in columns}, columns[0]["rows"])


def read_without_node(name: str) -> Predictions:
    with open(name, encoding="utf-8-sig", errors="replace", newline="") as file:
        if name == CSV_FILE:
            rows = list(csv.DictReader(file))
        elif name.endswith(JSON_LINES):
            rows = [json.loads(line) for line in file if line.strip()]
        else:
            raise Unusable(f"this build of Starling cannot read {name}; give it as {CSV_FILE}")
    names = dict.fromkeys(name for row in rows for name in row)
    return Predictions(name, {one: [row.get(one) for row in rows[:ROWS_MAX]] for one in names}, len(rows))


def compare(runs: Any, expected: Predictions, kind: str, follows_a_model: bool, by_value: bool = False) -> int:
    """Returns the number of equal rows. Behind another model, the sample has only the first of the user's rows."""
    from . import samples

    count = samples.row_count()
    if count is None and (kind != "mlflow" or runs.loaded.advice):
        raise Unusable(f"{expected.file} needs the rows that were predicted; give them by `--sample FILE`")
    outputs = outputs_for_sample(runs)
    answered = len(next(iter(outputs.values())))
    is_counted = not follows_a_model and (count or min(expected.rows, answered) < ROWS_MAX)
    if is_counted and expected.rows != (count or answered):
        raise Unusable(f"{expected.file} has {expected.rows} rows, and the sample {count or answered}")
    known, rows = dict(columns_of(outputs, runs.outputs)), min(answered, expected.rows)
    differing: set[int] = set()
    for column, cells in expected.columns.items():
        if column not in known:
            text = f"{expected.file} has a column that is not an output of the model"
            advice = f"it may have {versions.some_of(list(known))}, and needs a header, but no index"
            raise Unusable(f"{text}, '{column}'; {advice}", f"{text}; {advice}")
        name, found = known[column]
        find_wrong = partial(wrong_values, is_json=name in runs.nested) if by_value else wrong_rows
        wrong = find_wrong(found[:rows], cells[:rows], TOLERANCE)
        differing.update(wrong)
        if follows_a_model and name != "label":
            wrong = find_wrong(found[:rows], cells[:rows], CHAIN_TOLERANCE)
        if len(wrong) > (CHAIN_WRONG_SHARE * rows if follows_a_model else 0):
            earlier = "that the earlier steps and their options are those of the training, " if follows_a_model else ""
            cures = "".join(f". {versions.cure(library, *both)}" for library, both in versions.differing.items())
            raise Misfit(
                f"its output '{name}' differs from the training predictions in {len(wrong)} of {rows} rows, first in "
                f"row {wrong[0] + 1}; check {earlier}that no step is missing or out of order, that no number was rounded "
                "or written with a decimal comma, and that the sample has the rows as "
                f"they were before any step{versions.writers()}{cures}"
            )
    if differing:
        versions.detail(
            f"The model differs from the training predictions in {len(differing)} of {rows} rows, first in row "
            f"{min(differing) + 1}. Rounding in an earlier step can explain that much, but so can a similar model."
        )
    return rows - len(differing)


def outputs_for_sample(runs: Any) -> dict[str, list[Any]]:
    """The rows take the way of a request."""
    outputs: dict[str, list[Any]] = {}
    for part in runs.form.split(runs.form.first_rows(runs.loaded.samples[0], ROWS_MAX)):
        fields = answers.fields_of(runs.predict(request_for(runs, part)), runs.sparse)
        fields |= {name: runs.loaded.scores[name](request_for(runs, part)) for name in runs.scores}
        for name, tensor in runs.named(fields).items():
            outputs.setdefault(name, []).extend(tensor.tolist())
    return outputs


def request_for(runs: Any, sample: Any) -> Any:
    """Integers and booleans with gaps travel as floats, or packed. `Runs.as_request` would fill those gaps."""
    tensors, specs, floats, packed = runs.form.parts(sample), list(runs.inputs), [], {}
    for place, column in enumerate(getattr(runs.form, "columns", ())):
        is_whole = column.kind == "number" and not column.depth and column.stored.kind in "biu"
        if not is_whole or column.label not in sample or not sample[column.label].hasnans:
            continue
        name = specs[place]["name"]
        if any(map(is_large, sample[column.label])):
            cells = zip(tensors[name], sample[column.label].isna(), strict=True)
            tensors[name] = runs.tensors.of_objects(
                [MISSING_TEXT if is_null else one.tobytes() for one, is_null in cells]
            )
            packed[str(place)], specs[place] = specs[place]["datatype"], {**specs[place], "datatype": "BYTES"}
        else:
            tensors[name] = sample[column.label].to_numpy(float, na_value=math.nan)
            specs[place] = {**specs[place], "datatype": "FP64"}
            floats.append(place)
    absent = [place for place, name in enumerate(tensors) if name in runs.form.optional and not len(tensors[name])]
    return runs.read(runs.place(specs, tensors), {"absent": absent, "floats": floats, "packed": packed})[1]


def columns_of(
    outputs: dict[str, list[Any]], specs: list[dict[str, Any]]
) -> Iterator[tuple[str, tuple[str, list[Any]]]]:
    """The columns that the table may have, each with the name of its output and its values."""
    if main := next((name for name in ("label", "output") if name in outputs), None):
        yield "prediction", (main, outputs[main])
    for spec in specs:
        for place, one in enumerate(spec.get("classes", ())):
            spellings = [str(one), *([] if isinstance(one, str) else [json.dumps(one)])]
            spellings += [str(int(one))] if isinstance(one, float) and one.is_integer() else []
            values = [row[place] for row in outputs[spec["name"]]]
            yield from ((f"{spec['name']}_{spelling}", (spec["name"], values)) for spelling in spellings)
    yield from ((name, (name, values)) for name, values in outputs.items())


def wrong_rows(found: list[Any], cells: list[Any], tolerance: float) -> list[int]:
    ours = [flat(row) for row in found]
    theirs = [
        elements_of(cell) if isinstance(row, list) and not is_text(own) else flat(cell)
        for row, own, cell in zip(found, ours, cells, strict=True)
    ]
    numbers = (number_of(cell) for row in theirs for cell in row)
    margin = tolerance * max((abs(one) for one in numbers if one is not None and math.isfinite(one)), default=0)
    return [
        place
        for place, (one, other) in enumerate(zip(ours, theirs, strict=True))
        if len(one) != len(other) or not all(is_same(*both, margin) for both in zip(one, other, strict=True))
    ]


def wrong_values(found: list[Any], cells: list[Any], tolerance: float, is_json: bool) -> list[int]:
    """The `wrong_rows` that also differ as values. The floats under each path of keys count as a column."""
    values = [json.loads(row) if is_json and row else parsed(row, dict | list) for row in found]
    # A table may have a value as its JSON text.
    cells_as_values = [parsed(cell, type(value)) for value, cell in zip(values, cells, strict=True)]
    ours, theirs = ([list(leaves(json_values.plain(row))) for row in rows] for rows in (values, cells_as_values))
    margins: dict[tuple[str, ...], float] = {}
    for keys, leaf in (pair for row in theirs for pair in row if isinstance(pair[1], float)):
        margins[keys] = max(margins.get(keys, 0), tolerance * abs(leaf))

    def is_equal(keys: tuple[str, ...], leaf: Any, expected: Any) -> bool:
        if isinstance(leaf, float) and isinstance(expected, int | float):
            return abs(leaf - expected) <= margins.get(keys, 0)
        # The client writes a day of numpy as its midnight.
        return bool(leaf == expected) or isinstance(leaf, str) and f"{leaf}T00:00:00" == expected

    return [
        index
        for index in wrong_rows(found, cells, tolerance)
        if len(ours[index]) != len(theirs[index])
        or not all(is_equal(*one, other) for one, (_, other) in zip(ours[index], theirs[index], strict=True))
    ]


def parsed(cell: Any, kind: Any) -> Any:
    """The value of a JSON text if it has that type, and otherwise the cell."""
    with contextlib.suppress(ValueError):
        if isinstance(cell, str) and isinstance(value := json.loads(cell), kind) and kind is not str:
            return value
    return cell


def leaves(value: Any, keys: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Each single value with the keys that lead to it. A dict first yields its keys, and a list its length."""
    if isinstance(value, dict) and list(value) == ["b64"]:
        yield from leaves(value["b64"], keys)
    elif isinstance(value, dict):
        yield keys, set(value)
        for key in sorted(value):
            yield from leaves(value[key], (*keys, key))
    elif isinstance(value, list):
        yield keys, [len(value)]
        for inner in value:
            yield from leaves(inner, keys)
    else:
        yield keys, value


def flat(value: Any) -> list[Any]:
    return [inner for one in value for inner in flat(one)] if isinstance(value, list) else [value]


def is_text(values: list[Any]) -> bool:
    return any(isinstance(value, (str, bytes)) for value in values)


def elements_of(cell: Any) -> list[Any]:
    """pandas writes a list into a text file with commas, and an array without."""
    return re.findall(r"[^\s,\[\]]+", cell) if isinstance(cell, str) and cell.strip() else flat(cell)


def number_of(cell: Any) -> float | None:
    """NaN for an empty cell, and None for any other that is no number."""
    if cell is None or cell == "":
        return math.nan
    try:
        return float(FLAGS.get(str(cell).lower(), cell))
    except (TypeError, ValueError):
        return None


def is_same(found: Any, cell: Any, margin: float) -> bool:
    if isinstance(found, (str, bytes)) or found is None:
        text = found.decode(errors="replace") if isinstance(found, bytes) else found
        return (text or "") == ("" if cell is None else str(cell))
    number = number_of(cell)
    if number is None or not isinstance(found, float):
        return bool(found == number) or str(found) == str(cell)
    return found == number or abs(found - number) <= margin or math.isnan(found) and math.isnan(number)
