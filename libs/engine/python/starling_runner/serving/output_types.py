"""Refuses the values of a `predict_row` that a tensor would convert to another type of JSON, such as `true` to 1.0."""

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from .. import versions
from ..errors import NotServable

REMEDY = "declare its types in the return annotation of `predict_row`, with a pydantic model"
TYPE_NAMES: Any = ((bool, "booleans"), (int | float, "numbers"), (str, "strings"), (dict, "objects"), (object, "nulls"))


def json_types(values: list[Any]) -> set[str]:
    """The types of plain values, and for a list those of its elements."""
    kinds = set(map(type, values))
    types = {next(name for base, name in TYPE_NAMES if issubclass(kind, base)) for kind in kinds - {list}}
    if list in kinds:
        types |= json_types([element for value in values if type(value) is list for element in value])
    return types


def types_in(results: Iterable[Mapping[str, Any]], as_json: Collection[str]) -> dict[str, set[str]]:
    """The types of JSON in each output that is a tensor. Numbers and strings can be missing, but booleans cannot."""
    values: dict[str, list[Any]] = {}
    for fields in results:
        for name in fields.keys() - as_json:
            values.setdefault(name, []).extend(fields[name])

    found = {name: json_types(cells) for name, cells in values.items()}
    return {name: types if "booleans" in types else types - {"nulls"} for name, types in found.items()}


def check_sample(found: Mapping[str, set[str]]) -> None:
    for name, types in found.items():
        if len(types) > 1:
            raise NotServable(f"the output '{name}' has {' and '.join(sorted(types))}; {REMEDY}")


def note_sparse(names: Collection[str]) -> None:
    if names:
        versions.detail(
            "Fields that only some results have are null in the others, where FastAPI would leave them out: "
            f"{versions.some_of(sorted(map(repr, names)))}."
        )


def check(found: Mapping[str, set[str]], of_sample: Mapping[str, set[str]]) -> None:
    """An output that the sample did not produce, or only as None, has strings."""
    for name, types in found.items():
        if others := types - (of_sample.get(name) or {"strings"}):
            # A model may make the names of its results from the request.
            description = f"{' and '.join(sorted(others))}, unlike for the sample; {REMEDY}"
            raise NotServable(f"the output '{name}' has {description}", f"an output has {description}")
