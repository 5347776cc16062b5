"""Converts the results of a `predict_row` as FastAPI does, and finds the types of its outputs in its return annotation."""

import datetime
import decimal
import typing
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from .. import versions
from ..errors import NotServable
from ..loaded import Loaded
from ..serving.json_values import is_data_class, plain
from .row_fields import DEPTH_MAX, Schema, types_of

NUMBERS = {"integer", "number"}


def adapter_of(annotation: Any) -> Any:
    """pydantic's `TypeAdapter` for a return annotation; None if FastAPI could not use it as a response model."""
    from pydantic import ConfigDict, PydanticUserError, TypeAdapter

    try:
        return TypeAdapter(annotation)
    except PydanticUserError:
        if not has_model(annotation):
            return None
    # A union may also have a class that pydantic does not know, such as `JSONResponse`.
    return TypeAdapter(annotation, config=ConfigDict(arbitrary_types_allowed=True))


def has_model(annotation: Any) -> bool:
    return hasattr(annotation, "model_json_schema") or any(map(has_model, typing.get_args(annotation)))


def as_annotated(adapter: Any, result: Any) -> Any:
    """Like FastAPI's response model, which services rely on to hide fields."""
    from pydantic import ValidationError
    from pydantic_core import PydanticSerializationError

    try:
        valid = adapter.validate_python(result, from_attributes=True)
    except ValidationError as error:
        description = "the result of `predict_row` does not fit its return annotation"
        problems = versions.some_of([problem_in(detail) for detail in error.errors()])
        raise NotServable(f"{description}: {problems}", description) from None
    try:
        return adapter.dump_python(valid, mode="json", by_alias=True)
    except PydanticSerializationError:
        # pydantic cannot write values of numpy where the annotation has `Any`.
        return encoded(adapter.dump_python(valid, by_alias=True))


def problem_in(detail: Mapping[str, Any]) -> str:
    """pydantic's own text would also quote the values."""
    return f"field '{'.'.join(map(str, detail['loc']))}': {detail['msg']}" if detail["loc"] else str(detail["msg"])


def encoded(value: Any) -> Any:
    """Converts the values that FastAPI, without a response model, writes otherwise than `plain`."""
    if isinstance(value, str | int | float):
        return value
    if hasattr(value, "model_dump"):
        return value.model_dump(mode="json", by_alias=True)
    if isinstance(value, Mapping):
        return {key: encoded(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return list(map(encoded, value))
    if is_data_class(value):
        return {name: encoded(getattr(value, name)) for name in plain(value)}
    if isinstance(value, datetime.timedelta):
        return value.total_seconds()
    if isinstance(value, decimal.Decimal) and value.is_finite() and int(value.as_tuple().exponent) >= 0:
        return int(value)
    return decoded(value) if isinstance(value, bytes) else value


def decoded(raw: bytes) -> str:
    try:
        return raw.decode()
    except UnicodeDecodeError:
        raise NotServable("`predict_row` returned bytes that are not UTF-8; use `base64.b64encode`") from None


def with_output_types(loaded: Loaded, adapter: Any) -> Loaded:
    """The sample shows only some of the types that the annotation allows."""
    from pydantic import PydanticUserError

    try:
        schema = Schema(adapter.json_schema(mode="serialization"))
    except PydanticUserError:
        return loaded

    results = [one for one in schema.alternatives(schema.root) if one.get("type") != "null"]
    if any(not one.get("type") or one["type"] == "object" for one in results):
        records = [one.get("properties", {}) for one in results]
    else:
        records = [{"output": schema.root}]

    json_outputs, float_outputs, sparse_outputs = [], [], []
    for name in dict.fromkeys(name for record in records for name in record):
        is_sparse = any(name not in record for record in records)
        options = schema.alternatives({"anyOf": [record.get(name, {"type": "null"}) for record in records]})
        if needs_json(schema, options):
            json_outputs.append(name)
        elif "number" in types_of(options):
            float_outputs.append(name)
        if is_sparse:
            sparse_outputs.append(name)
    if any(one.get("type") == "object" and "properties" not in one for one in results):
        loaded = replace(loaded, open_keys=kind_of_values(schema, results))
    return replace(loaded, json_outputs=json_outputs, float_outputs=float_outputs, sparse_outputs=sparse_outputs)


def kind_of_values(schema: Schema, results: list[dict[str, Any]]) -> str:
    """See `Loaded.open_keys`."""
    values = [one["additionalProperties"] for one in results if isinstance(one.get("additionalProperties"), dict)]
    options = schema.alternatives({"anyOf": [*(values or [{}]), {"type": "null"}]})
    return "json" if needs_json(schema, options) else "floats" if "number" in types_of(options) else "as sampled"


def needs_json(schema: Schema, options: list[dict[str, Any]]) -> bool:
    """Whether no tensor holds all values of a field. For `Any`, the sample decides."""
    types = types_of(options)
    if "any" in types or types <= {"string", "null"} or types in ({"integer"}, {"boolean"}):
        return False
    if "number" in types and types <= NUMBERS | {"null"}:
        return False

    for _ in range(DEPTH_MAX):
        if types_of(options) != {"array"}:
            break
        options = schema.elements(options)
    return "array" not in types or not types_of(options) <= NUMBERS
