"""Reads what the JSON schema does not say about the pydantic model of a row."""

import contextlib
import copy
from collections.abc import Iterator
from typing import Any

from ..serving.arrays import NAMES
from .row_fields import Field

EXACT_BELOW = 2**53


def attributes_of(row_class: Any) -> dict[str, str]:
    """The attribute of each field, by its key in the JSON schema. That is its first alias without a path."""
    found = {}
    for name, field in row_class.model_fields.items():
        aliases = getattr(field.validation_alias, "choices", [field.validation_alias])
        paths = [getattr(alias, "path", [alias]) for alias in aliases]
        found[next((path[0] for path in paths if len(path) == 1 and isinstance(path[0], str)), name)] = name
    return found


def substitutes(row_class: Any, fields: list[Field], row: dict[str, Any]) -> Iterator[tuple[Field, dict[str, Any]]]:
    """The fields whose default may be sent in their place, each with its `Substitute` of missing.rs."""
    attributes = attributes_of(row_class)
    for field in fields:
        default, column = field.other_default, field.column
        if column is None or column.depth or field.is_untyped or not isinstance(default, str | int | float):
            continue
        if column.stored is None:
            datatype, fits = "BYTES", isinstance(default, str)
        else:
            datatype = NAMES[column.stored]
            fits = (
                not isinstance(default, str) and abs(default) < EXACT_BELOW and column.stored.type(default) == default
            )

        # pydantic validates a value that was sent, and no default.
        without = {key: value for key, value in row.items() if key != field.key}
        with contextlib.suppress(Exception):
            left_out, given = (
                getattr(row_class.model_validate(copy.deepcopy(one)), attributes[field.key])
                for one in (without, without | {field.key: default})
            )
            if fits and left_out == given:
                yield field, {"default": {"data_type": datatype, "text": str(default)}}
