"""Splits what `predict` returns into named outputs, and writes values that fit no tensor as JSON."""

import json
from collections.abc import Iterable
from typing import Any

from ..errors import NotServable
from .forms import is_of_pandas
from .json_values import is_missing, is_object, plain

# Most fields of one call that the sample did not produce.
EXTRAS_MAX = 64
NAME_CHARACTERS_MAX = 256


def fields_of(answer: Any, sparse: Iterable[str] = ()) -> dict[str, Any]:
    """The values of each output. One without a name is called `output`. Records may all lack the `sparse` fields."""
    if answer is None:
        raise NotServable("predict gave None")
    if is_of_pandas(answer) and hasattr(answer, "columns"):
        return {str(name): values_of(answer[name]) for name in answer.columns}
    if records := records_of(answer):
        names = dict.fromkeys(name for record in records for name in record)
        fields = {str(name): [record.get(name) for record in records] for name in names}
        return fields | {name: [None] * len(records) for name in sparse if name not in fields}
    named = answer if isinstance(answer, dict) else {"output": answer}
    return {str(name): values_of(one) if has_integer_gaps(one) else one for name, one in named.items()}


def has_integer_gaps(values: Any) -> bool:
    return is_of_pandas(values) and hasattr(values, "hasnans") and values.dtype.kind in "iu" and values.hasnans


def values_of(column: Any) -> Any:
    """pandas would round integers with gaps to floats."""
    return column.to_numpy(object) if has_integer_gaps(column) else column.to_numpy()


def records_of(answer: Any) -> list[dict[Any, Any]]:
    """Empty unless the answer is a list with a record for each row."""
    if not isinstance(answer, list) or not all(map(is_record, answer)):
        return []
    return [record if isinstance(record, dict) else record.model_dump() for record in answer]


def is_record(row: Any) -> bool:
    return isinstance(row, dict) or hasattr(row, "model_dump")


def sparse_fields(answer: Any) -> set[str]:
    """The fields that some records of the answer lack."""
    records = records_of(answer)
    return {str(name) for record in records for name in record if any(name not in other for other in records)}


def is_list(value: Any) -> bool:
    return isinstance(value, list | tuple | set) or getattr(value, "ndim", 0) > 0


def may_hold_objects(values: Any) -> bool:
    has_objects = getattr(getattr(values, "dtype", None), "kind", "") == "O"
    return isinstance(values, list | tuple) or has_objects and is_list(values)


def row_lists(values: Any) -> list[Any]:
    """The list of each row that has one. Empty for a tensor, and if some row has another kind of value."""
    rows = [row for row in values if not is_missing(row)] if may_hold_objects(values) else []
    return rows if all(map(is_list, rows)) else []


def is_nested(values: Any) -> bool:
    """Whether the rows are lists that make no tensor: they hold records, differ in length, or show no element."""
    level = row_lists(values)
    if level and len(level) < len(values):
        return True
    while level:
        elements = [element for row in level for element in row]
        if not elements or len({len(row) for row in level}) > 1 or any(map(is_object, elements)):
            return True
        level = [element for element in elements if is_list(element)]
        if level and len(level) < len(elements):
            return True
    return False


def as_json_texts(name: str, values: Any, keeps_strings: bool = False) -> list[str | None]:
    """One text for each row, and None for a gap."""
    if not is_list(values):
        raise NotServable(f"'{name}' has no rows: it is {type(values).__name__}, and must have one entry for each")
    try:
        # Iterating over a DataFrame would give the names of its columns.
        rows = plain(values) if hasattr(values, "columns") else [plain(row) for row in values]
    except (TypeError, RecursionError) as error:
        raise NotServable(f"'{name}' cannot be sent: {error}") from error
    return [row if row is None or keeps_strings and isinstance(row, str) else json.dumps(row) for row in rows]


def json_correction(fields: dict[str, Any]) -> str | None:
    """The correction for an answer to the sample that has JSON."""
    correction = None
    for name, values in fields.items():
        if is_nested(values) or may_hold_objects(values) and any(map(is_object, values)):
            correction = f"its output '{name}' is now always valid JSON"
    return correction


def extra_texts(fields: dict[str, Any], rows: int, keeps_strings: bool) -> dict[str, list[str | None]]:
    """Fields that the sample did not produce have no type, so they are written as JSON, but perhaps not strings."""
    if len(fields) > EXTRAS_MAX or any(len(name) > NAME_CHARACTERS_MAX for name in fields):
        raise NotServable(
            f"predict gave more than {EXTRAS_MAX} fields that it did not give for the sample, or one whose name has "
            f"more than {NAME_CHARACTERS_MAX} characters; put them into one field with a dict for each row"
        )
    # A model may make the names of these fields from the request.
    description = "predict gave a field that it did not give for the sample, and that has no JSON value for each row"
    try:
        texts = {name: as_json_texts(name, values, keeps_strings) for name, values in fields.items()}
    except NotServable as error:
        raise NotServable(str(error), description) from error
    for name, values in texts.items():
        if len(values) != rows:
            raise NotServable(f"predict gave '{name}' with {len(values)} entries for {rows} rows", description)
    return texts
