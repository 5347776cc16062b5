"""Finds the inputs of a `predict_row` in its pydantic model or its sample, and converts tensors to rows."""

import json
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy
import pandas

from ..errors import NotServable, WrongInput
from ..serving.columns import Column, Table
from ..serving.json_values import is_missing
from ..serving.output_types import json_types
from ..serving.packed import Unpacked

# The node reads no deeper objects.
DEPTH_MAX = 16
# See `SENT_INPUT` in libs/tensors/src/missing.rs.
SENT_INPUT = "starling_sent"
# Marks the schemas of values that pydantic does not convert.
STRICT = "starling_strict"
NUMBER_TYPES = {"integer": "i8", "number": "f8", "boolean": "?"}
LITERAL_TYPES = {bool: "boolean", int: "integer", float: "number", str: "string", type(None): "null"}


@dataclass(frozen=True)
class Field:
    """A key of a row. It is either one input, or a nested object with fields."""

    key: str
    # The name of the input, such as `address.zip`.
    name: str
    column: Column | None = None
    fields: Sequence["Field"] = ()
    has_default: bool = False
    is_nullable: bool = True
    # The default, if it is a single value other than None and the field can also be None.
    other_default: Any = None
    # The value of each row of the sample.
    sample: Sequence[Any] = ()
    # Whether it is a `Decimal`, whose input is a string, so that all digits arrive.
    is_decimal: bool = False
    # Whether pydantic takes any type, while the input has that of the sample.
    is_untyped: bool = False
    is_strict: bool = False


def all_fields(fields: Sequence[Field]) -> Iterator[Field]:
    for field in fields:
        yield field
        yield from all_fields(field.fields)


def types_of(options: list[dict[str, Any]]) -> set[str]:
    """The types of JSON that these schemas allow, with "any" for a schema that names none."""
    types = set()
    for option in options:
        if "type" in option:
            types |= {option["type"]} if isinstance(option["type"], str) else set(option["type"])
        elif "enum" in option:
            types |= {LITERAL_TYPES.get(type(value), "any") for value in option["enum"]}
        else:
            types.add("any")
    return types


def schema_of(row_class: Any) -> dict[str, Any]:
    from pydantic.json_schema import GenerateJsonSchema

    class Generator(GenerateJsonSchema):  # type: ignore[misc, unused-ignore]
        def decimal_schema(self, schema: Any) -> dict[str, Any]:
            """pydantic's own looks like that of `float | str`."""
            return {"type": "string", "format": "decimal"}

        def generate_inner(self, schema: Any) -> dict[str, Any]:
            return dict(super().generate_inner(schema)) | ({STRICT: True} if schema.get("strict") else {})

        def model_schema(self, schema: Any) -> dict[str, Any]:
            is_strict = schema.get("config", {}).get("strict")
            return dict(super().model_schema(schema)) | ({STRICT: True} if is_strict else {})

    return dict(row_class.model_json_schema(schema_generator=Generator))


@dataclass(frozen=True)
class Schema:
    """A pydantic model's JSON schema. It is empty for a function that takes a dict."""

    root: dict[str, Any]

    def resolved(self, schema: dict[str, Any]) -> dict[str, Any]:
        """Follows references, and leaves out the alternative null."""
        alternatives = [one for one in schema.get("anyOf", schema.get("allOf", ())) if one.get("type") != "null"]
        if "$ref" in schema:
            return dict(self.root["$defs"][schema["$ref"].rpartition("/")[2]])
        return self.resolved(alternatives[0]) if len(alternatives) == 1 else schema

    def alternatives(self, schema: dict[str, Any]) -> list[dict[str, Any]]:
        """The members of a union, including null, or else the schema itself."""
        if "$ref" in schema:
            return self.alternatives(self.resolved({"$ref": schema["$ref"]}))
        members = schema.get("anyOf") or schema.get("oneOf") or schema.get("allOf")
        return [option for member in members for option in self.alternatives(member)] if members else [schema]

    def elements(self, arrays: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """The alternatives for the elements of these lists or tuples."""
        members = [member for one in arrays for member in one.get("prefixItems") or [one.get("items", {})]]
        return self.alternatives({"anyOf": members})

    def scalars(self, name: str, schema: dict[str, Any]) -> list[dict[str, Any]]:
        """The alternatives for a field, or for the elements of its lists. Refuses those that no input can distinguish."""
        options = self.alternatives(schema)
        for _ in range(DEPTH_MAX):
            options = [one for one in options if one.get("type") != "null"]
            if types_of(options) != {"array"}:
                break
            options = self.elements(options)

        types = types_of(options) - {"null", "any"}
        if len(types) > 1 and not types <= {"integer", "number"}:
            raise NotServable(
                f"the field '{name}' takes the types {' and '.join(sorted(types))}, but an input has one type; choose "
                "one, such as `str`, for which callers may also send integers, and convert it in a validator"
            )
        return options

    def fields(self, schema: dict[str, Any], rows: list[Any], path: tuple[str, ...], optional: bool) -> list[Field]:
        """`rows` has the object of each row of the sample, or None."""
        if self.root and "properties" not in schema:
            raise NotServable("the pydantic model of a row needs named fields, which a `RootModel` does not have")
        keys = dict.fromkeys(key for row in rows for key in row or ())
        properties = schema["properties"] if self.root else {key: {} for key in keys}
        for key in keys.keys() - properties.keys():
            raise NotServable(f"`sample` has '{'.'.join([*path, key])}', which is no field of its pydantic model")

        found = []
        for key, described in properties.items():
            has_default = bool(self.root) and key not in schema.get("required", ())
            is_nullable = not self.root or {"type": "null"} in described.get("anyOf", ())
            default = described.get("default") if is_nullable else None
            values = [(row or {}).get(key) for row in rows]
            field = Field(key, ".".join([*path, key]), None, (), has_default, is_nullable, default, values)
            field = replace(field, is_strict=STRICT in schema or STRICT in str(described))
            found.append(self.completed(field, self.resolved(described), (*path, key), optional or has_default))
        return found

    def completed(self, field: Field, schema: dict[str, Any], path: tuple[str, ...], optional: bool) -> Field:
        """Adds the column, or the fields of a nested object."""
        given = [value for value in field.sample if value is not None]
        is_object = schema.get("properties") if self.root else any(given) and all(type(one) is dict for one in given)
        if not is_object:
            options = self.scalars(field.name, schema)
            column = replace(self.column(field.name, schema, given, optional), optional=optional)
            is_decimal = any(one.get("format") == "decimal" for one in options)
            is_untyped = bool(self.root) and "any" in types_of(options)
            return replace(field, column=column, is_decimal=is_decimal, is_untyped=is_untyped)
        if len(path) > DEPTH_MAX:
            raise NotServable(f"the field '{path[0]}' contains itself, or objects more than {DEPTH_MAX} levels deep")
        may_be_null = bool(self.root) and field.is_nullable
        return replace(field, fields=self.fields(schema, list(field.sample), path, optional or may_be_null))

    def column(self, name: str, schema: dict[str, Any], given: list[Any], optional: bool) -> Column:
        depth = 0
        while schema.get("type") == "array" and depth <= DEPTH_MAX:
            schema, depth = self.resolved(schema.get("items", {})), depth + 1
        kind = str(schema.get("type"))
        is_typed = kind == "string" or kind in NUMBER_TYPES
        if kind != "object" and not given and not (is_typed and optional):
            raise NotServable(f"`sample` has no value for '{name}'; give it one in some row")

        if is_typed:
            stored = numpy.dtype(NUMBER_TYPES[kind]) if kind != "string" else None
            column = Column(name, "number" if stored else "text", stored, depth=depth)
        else:
            column = Column.of_objects(name, given)
        if kind == "object" or column.kind == "json":
            raise NotServable(
                f"the field '{name}' is a list of objects or a dict without fixed keys, which no input can hold; "
                "take it as a string of JSON, or define `predict`"
            )
        if not is_typed and len(types := json_types(given) - {"nulls"}) > 1:
            raise NotServable(
                f"`sample` has {' and '.join(sorted(types))} in '{name}', but an input has one type; "
                "use a field for each type"
            )
        return replace(column, missing=None, has_open_lengths=column.depth > 0)


class Rows(Table):
    """The form of a model that takes one row. It gets a list with a dict for each row."""

    def __init__(
        self, schema: dict[str, Any], sample: list[Any], filled: Collection[str] = (), takes_sent: bool = False
    ) -> None:
        """`filled` names the inputs that get their default from the node, so that a missing value is a null."""
        self.filled = filled
        reader = Schema(schema)
        self.fields = reader.fields(reader.resolved(schema), sample, (), optional=False)
        self.inputs = [field for field in all_fields(self.fields) if field.column]
        names = [field.name for field in self.inputs]
        if not names or len(set(names)) < len(names):
            raise NotServable("a row needs at least one field, and no two with the same dotted name")
        sent = [Column(SENT_INPUT, "text", missing=None, optional=True)] * takes_sent
        super().__init__([field.column for field in self.inputs if field.column] + sent)

    def sample(self) -> Any:
        """Leaves out the columns without a value."""
        columns: dict[str, Any] = {}
        for field, column in zip(self.inputs, self.columns, strict=False):
            given = [value for value in field.sample if value is not None]
            # The tensor of a sample cannot hold a missing list, so another row's stands in.
            cells = [given[0] if value is None and column.depth and given else value for value in field.sample]
            cells = as_strings(cells) if field.is_decimal else cells
            columns |= {field.name: pandas.Series(cells, dtype=object)} if given else {}
        if not columns:
            raise NotServable("`sample` has no values; give at least one field")
        return pandas.DataFrame(columns)

    def correction(self) -> str | None:
        return next((f"a null in '{name}' now gives None" for name in self.filled), None)

    def build(self, parts: Sequence[Any]) -> list[dict[str, Any]]:
        pairs = zip(self.columns, parts, strict=True)
        values = {str(column.label): values_of(column, part) for column, part in pairs if part is not None}
        if not values:
            raise WrongInput("the request has no field")
        rows = (dict(zip(values, row)) for row in zip(*values.values()))
        if SENT_INPUT not in values:
            return [object_of(self.fields, row, {}, self.filled) for row in rows]
        return [SentRow(self, row, originals_in(row[SENT_INPUT])) for row in rows]

    def build_from_block(self, block: Any) -> list[dict[str, Any]]:
        return self.build(list(block))


class SentRow(dict[str, Any]):
    """A row with values as the caller has sent them, in the place of the `typed` ones."""

    def __init__(self, form: Rows, typed: dict[str, Any], originals: dict[str, Any]) -> None:
        super().__init__(object_of(form.fields, typed, originals, form.filled))
        self.form, self.typed, self.originals = form, typed, originals

    def converted(self, names: Collection[str]) -> "SentRow":
        """Uses the typed values for these fields and what is inside them, unless one is strict or did not convert."""
        originals = dict(self.originals)
        for field in all_fields(self.form.fields):
            if (
                field.name in originals
                and not field.is_strict
                and any(f"{one}.".startswith(f"{field.name}.") for one in names)
            ):
                is_blank = originals[field.name] is None or not str(originals[field.name]).strip()
                if is_blank or self.typed.get(field.name) is not None:
                    del originals[field.name]
        return SentRow(self.form, self.typed, originals)


def originals_in(text: str | None) -> dict[str, Any]:
    try:
        return dict(json.loads(text or "{}"))
    except (ValueError, TypeError, RecursionError):
        raise WrongInput(f"input '{SENT_INPUT}' takes an object in JSON") from None


def as_strings(value: Any) -> Any:
    if isinstance(value, list):
        return list(map(as_strings, value))
    return None if value is None else str(value)


def values_of(column: Column, part: Any) -> list[Any]:
    values = [value_of(column, cell) for cell in (part.values if isinstance(part, Unpacked) else part.tolist())]
    # A null list arrives as one missing element.
    return [None if value == [None] else value for value in values] if column.depth else values


def value_of(column: Column, cell: Any) -> Any:
    cell = cell.tolist() if hasattr(cell, "tolist") else cell
    if isinstance(cell, list):
        return [value_of(column, element) for element in cell]
    if isinstance(cell, bytes):
        return column.parsed(cell)
    if is_missing(cell):
        return None
    # Next to a missing value or a fraction, integers and booleans arrive as floats.
    if isinstance(cell, float) and column.stored.kind != "f" and cell.is_integer():
        return bool(cell) if column.stored.kind == "b" and cell in (0, 1) else int(cell)
    return cell


def object_of(
    fields: Sequence[Field], typed: dict[str, Any], originals: dict[str, Any], filled: Collection[str] = ()
) -> dict[str, Any]:
    """Leaves out a field without a value if it has a default, unless it is `filled`."""
    row = {}
    for field in fields:
        if field.name in originals:
            is_given, value = True, originals[field.name]
        elif field.column:
            value = typed.get(field.name)
            is_given = value is not None or field.name in filled
        else:
            names = [inner.name for inner in all_fields(field.fields)]
            is_given = any(name in originals or typed.get(name) is not None for name in names)
            value = object_of(field.fields, typed, originals) if is_given or not field.is_nullable else None
        if is_given or not field.has_default:
            row[field.key] = value
    return row
