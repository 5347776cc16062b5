"""Serves the `predict_row` of a model.py, which takes one row as a dict or as a pydantic model."""

import contextvars
import inspect
import json
import sys
import types
import typing
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from .. import event_loop, versions
from ..errors import Declined, NotServable, words
from ..loaded import Loaded, Version
from ..serving.json_values import plain
from .row_fields import SENT_INPUT, Rows, SentRow, schema_of
from .row_models import attributes_of, substitutes
from .row_results import adapter_of, as_annotated, encoded, problem_in, with_output_types

# FastAPI reads an argument with such a default from the query.
QUERY_TYPES = (bool, int, float, str, type(None))
# The ends of the names of pydantic's own errors for a value of another type.
WRONG_TYPE = ("_type", "_parsing", "literal_error", "enum")


def over_rows(loaded: Loaded, function: Callable[..., Any], version: Version) -> Loaded:
    """`loaded.predict` calls `function` with one row and the parameters. The result takes all rows of a run."""
    row_class = row_class_of(function)
    check_further_arguments(function, version)
    schema, rows = schema_of(row_class) if row_class else {}, sample_rows(loaded.samples, row_class)
    if row_class:
        check_instances(loaded.samples, row_class)
    filled = list(substitutes(row_class, Rows(schema, rows).fields, rows[0])) if row_class else []
    defaults = {field.key: field.other_default for field, _ in filled}
    form = Rows(schema, [defaults | row for row in rows], defaults, bool(row_class) and takes_sent(version))
    note_fields(form)
    is_async = event_loop.is_async(function)
    adapter = result_adapter_of(function)

    def converted(result: Any) -> Any:
        """Must run before the next row, for which the function may fill the same object."""
        if isinstance(result, getattr(sys.modules.get("starlette.responses"), "Response", ())):
            return content_of(result)
        return plain(as_annotated(adapter, result) if adapter else encoded(result))

    async def awaited(row: Any, parameters: Sequence[Any]) -> Any:
        return converted(await loaded.predict(row, *parameters))

    def predict(rows: list[dict[str, Any]], *parameters: Any) -> list[Any]:
        try:
            valid = validated(row_class, rows) if row_class else rows
            if is_async:
                return event_loop.run_for_each(lambda row: awaited(row, parameters), valid)
            return [converted(contextvars.copy_context().run(loaded.predict, row, *parameters)) for row in valid]
        except http_exceptions() as error:
            if 400 <= error.status_code < 500:
                detail = error.detail if isinstance(error.detail, str) else json.dumps(error.detail, default=str)
                raise Declined(detail, 400 if error.status_code == 400 else 422) from None
            raise

    served = replace(loaded, samples=[form.sample()], predict=predict, form=form, keeps_json_types=True)
    served = replace(
        served, export_obstacle="it has `predict_row`", absent_as={one.name: value for one, value in filled}
    )
    return with_output_types(served, adapter) if adapter else served


def takes_sent(version: Version) -> bool:
    if version.registered is None:
        return not version.follows_a_model
    return any(spec["name"] == SENT_INPUT for spec in version.registered["inputs"])


def row_class_of(function: Callable[..., Any]) -> Any:
    """The pydantic model in the annotation of the row; None if the row is a dict."""
    parameter = next(iter(inspect.signature(function).parameters.values()), None)
    if parameter is None:
        raise NotServable("`predict_row` must take a row")
    annotation = evaluated(parameter.annotation, function)
    if typing.get_origin(annotation) is typing.Annotated:
        annotation = typing.get_args(annotation)[0]

    if hasattr(annotation, "model_json_schema"):
        return annotation
    kind = typing.get_origin(annotation) or annotation
    if kind in (parameter.empty, Any) or isinstance(kind, type) and issubclass(kind, Mapping):
        return None
    raise NotServable(f"the argument '{parameter.name}' of `predict_row` must be a dict or a model of pydantic 2")


def check_further_arguments(function: Callable[..., Any], version: Version) -> None:
    """They keep their defaults, and one such as `Query(False)` would count as true."""
    others = list(inspect.signature(function).parameters.values())[1:]
    for one in others if version.registered is None else ():
        is_required = one.default is one.empty and one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)
        if type(one.default).__module__ == "fastapi.params" or is_required and one.name != "params":
            raise NotServable(
                f"only FastAPI fills the argument '{one.name}' of `predict_row`; use a global for a dependency, "
                "and `params` or a field of the row for a value of the request"
            )
    if names := [repr(one.name) for one in others if one.name != "params" and isinstance(one.default, QUERY_TYPES)]:
        versions.detail(
            f"Requests cannot set {versions.some_of(names)} of `predict_row`. Declare query parameters in `params`."
        )


def evaluated(annotation: Any, function: Callable[..., Any]) -> Any:
    """Evaluates only this annotation of the function, because the names in the others may not be imported."""
    names = getattr(inspect.unwrap(function), "__globals__", vars(sys.modules["model"]))
    holder = types.SimpleNamespace(__annotations__={"value": annotation})
    return typing.get_type_hints(holder, names, include_extras=True)["value"]


def result_adapter_of(function: Callable[..., Any]) -> Any:
    """pydantic's `TypeAdapter` for the return annotation; None if the model does not use pydantic 2."""
    try:
        annotation = evaluated(inspect.signature(function).return_annotation, function)
    except NameError:
        # The name is imported only for type checkers.
        return None
    has_pydantic = hasattr(sys.modules.get("pydantic"), "TypeAdapter")
    return adapter_of(annotation) if has_pydantic and annotation not in (inspect.Signature.empty, type(None)) else None


def sample_rows(samples: Sequence[Any], row_class: Any) -> list[dict[str, Any]]:
    values = [plain(dumped(sample, row_class)) for sample in samples]
    rows = [row for value in values for row in (value if isinstance(value, list) else [value])]
    if not rows or not all(isinstance(row, dict) for row in rows):
        raise NotServable("for `predict_row`, `sample` must be a row, a list of rows or a DataFrame")
    return rows


def check_instances(samples: Sequence[Any], row_class: Any) -> None:
    """An instance has been validated already, and its validators may not accept their own results."""
    for sample in (one for given in samples for one in (given if isinstance(given, list | tuple) else [given])):
        try:
            validated(row_class, [plain(dumped(sample))] if hasattr(sample, "model_dump") else [])
        except Exception as error:
            raise NotServable(
                f"the fields of `sample` are not valid as a request ({words(error)}); "
                "make it a dict with the body of a request"
            ) from error


def note_fields(form: Rows) -> None:
    if nested := [repr(field.name) for field in form.inputs if field.name != field.key]:
        versions.detail(
            f"Nested fields are inputs with dotted names: {versions.some_of(nested)}. Requests may nest them, but "
            "streams and tables need those names."
        )


def validated(row_class: Any, rows: list[dict[str, Any]]) -> list[Any]:
    """Checks all rows before the first call, so that a declined request has no effect."""
    from pydantic import ValidationError

    valid = []
    for number, row in enumerate(rows, 1):
        try:
            valid.append(validated_row(row_class, row))
        except ValidationError as error:
            problems = [problem_in(detail) for detail in error.errors()]
            raise Declined(f"row {number}: " * (len(rows) > 1) + versions.some_of(problems), 422) from None
    return valid


def validated_row(row_class: Any, row: dict[str, Any]) -> Any:
    """Starling converts more than pydantic does, such as 7 for a string."""
    from pydantic import ValidationError

    if not isinstance(row, SentRow):
        return row_class.model_validate(row)
    try:
        return row_class.model_validate(dict(row))
    except ValidationError as error:
        names = [".".join(map(str, one["loc"])) for one in error.errors() if one["type"].endswith(WRONG_TYPE)]
    return row_class.model_validate(dict(row.converted(names)))


def content_of(response: Any) -> Any:
    status, body = response.status_code, bytes(getattr(response, "body", b""))
    if 400 <= status < 500:
        raise Declined(body.decode(errors="replace"), 400 if status == 400 else 422)
    if not 200 <= status < 300:
        raise NotServable(f"`predict_row` returned a response with the status {status}")
    if response.media_type != "application/json" or not body:
        raise NotServable("`predict_row` returned a response without JSON; return a dict or a `JSONResponse`")
    return json.loads(body)


def http_exceptions() -> Any:
    """The base class of FastAPI's `HTTPException`, or no class if the model has not imported it."""
    return getattr(sys.modules.get("starlette.exceptions"), "HTTPException", ())


def dumped(sample: Any, row_class: Any = None) -> Any:
    """Converts a sample to the rows of requests, whose keys are the validation aliases."""
    if hasattr(sample, "model_dump"):
        # `round_trip` leaves out computed fields, which are no inputs. Excluded fields are inputs.
        written = sample.model_dump(mode="json", by_alias=False, round_trip=True)
        values = {key: (name, getattr(sample, name)) for key, name in attributes_of(type(sample)).items()}
        return {
            key: written[name] if name in written and not hasattr(value, "model_dump") else dumped(value)
            for key, (name, value) in values.items()
        }
    if isinstance(sample, dict):
        attributes = attributes_of(row_class) if row_class else {}
        keys = {name: key for key, name in attributes.items() if name not in attributes}
        return {keys.get(key, key): dumped(inner) for key, inner in sample.items()}
    return [dumped(one, row_class) for one in sample] if isinstance(sample, list | tuple) else sample
