"""Decides which outputs have one JSON value for each row, and checks the option `json_outputs` of a push."""

from collections.abc import Mapping, Sequence
from typing import Any

from ..errors import Misfit
from ..loaded import Version
from .answers import is_list, is_nested, may_hold_objects, row_lists
from .json_values import is_object, plain


def without_option(results: Sequence[dict[str, Any]], version: Version, classes: Mapping[str, Any]) -> list[str]:
    """The outputs that are JSON although no option lists them. `results` has the outputs for each sample."""
    forms = version.output_forms
    if not forms or version.registered is not None:
        return forms["json"] if forms else []

    def is_json(name: str) -> bool:
        columns = columns_of(results, name)
        if name in forms["tensors"] or classes.get(name):
            return False
        if name in forms["json"] and any(map(row_lists, columns)):
            return True
        return any(has_json(column) or has_string_lists(column) for column in columns)

    return list(filter(is_json, results[0]))


def check_sample(
    results: Sequence[dict[str, Any]], version: Version, classes: Mapping[str, Any], declared: Sequence[str]
) -> None:
    """`declared` has the outputs whose types say that they are JSON."""
    for name in version.json_outputs:
        if name in results[0] and name not in declared:
            refuse_label(name, columns_of(results, name), classes)


def columns_of(results: Sequence[dict[str, Any]], name: str) -> list[Any]:
    return [outputs[name] for outputs in results if is_list(outputs.get(name))]


def refuse_label(name: str, columns: list[Any], classes: Mapping[str, Any]) -> None:
    """Monitoring reads the text of a JSON output, in which a label has quotes."""
    values = [value for column in columns for value in plain(column) if value is not None]
    if classes.get(name):
        problem = "has a column for each class"
    elif values and all(isinstance(value, str) for value in values):
        problem = "has only strings for the sample"
    elif values and all(isinstance(value, int | float) for value in values):
        problem = "has only numbers or booleans for the sample"
    else:
        return
    raise Misfit(f"jsonOutputs (--json-outputs) is for lists and objects, and '{name}' {problem}; leave it out")


def has_json(column: Any) -> bool:
    return is_nested(column) or may_hold_objects(column) and any(map(is_object, column))


def has_string_lists(column: Any) -> bool:
    """Such lists, like tags or tokens, vary in length. Arrays are meant to have a shape."""
    rows = row_lists(column)
    return bool(rows) and all(isinstance(row, list | tuple) and all(isinstance(it, str) for it in row) for row in rows)
