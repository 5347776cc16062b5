"""Traces the features of a model back to the columns of a request, and collects the parts that its members share."""

import itertools
import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy

from ..loaded import Call
from ..loaders.features import Feature, narrowed_matrix, preparation
from ..serving import arrays
from ..serving.wire import MISSING_TEXT
from .own_code import OwnCode
from .plan_file import Prevented, Step, name_of

KINDS = {"bytes": "bytes", "json": "JSON", "datetime": "dates", "date": "dates", "duration": "durations"}
REFUSALS = ("refuse_gap", "refuse_infinite", "refuse_not_positive")
# As in libs/trees/src/plan/file.rs.
EXPRESSIONS_MAX = 4096
# Operations that turn no finite number into an infinite one, unless it is huge.
BOUNDED = {"fill", "gap_if", "is_gap", "add", "multiply", "divide", "clip", "to_single", "refuse_infinite"}

# A tensor for some of the columns, by their places. All have one length.
Varied = dict[int, Any]


@dataclass(frozen=True, eq=False)
class Vectorizer:
    """Makes a value for each term of a text column."""

    # As the plan has it.
    stored: dict[str, Any]
    terms: int
    # Whether a TfidfTransformer has been merged into it.
    is_weighted: bool = False


@dataclass(frozen=True)
class Value:
    """A column on its way from the request to the predictor."""

    # The place of the column that it is made from. The added columns follow the inputs.
    column: int
    # The number for each slot of a lookup; None if it is the column itself, or a term.
    table: dict[str, Any] | None = None
    ops: tuple[Step, ...] = ()
    # The values that imputers have taken for gaps or that a step has kept as frequent, and those that were filled in.
    markers: tuple[Any, ...] = ()
    fills: tuple[Any, ...] = ()
    # Whether a step has filled in something that `ops` do not describe, such as a text.
    may_be_text: bool = False
    # The vectorizer and the index of a term of a text.
    term: tuple[Vectorizer, int] | None = None
    # Whether a sparse matrix stores it also if it is zero, as that of a DictVectorizer does.
    stores_zero: bool = False

    def then(self, *ops: Step) -> "Value":
        """A large vocabulary would spend seconds in `dataclasses.replace`."""
        others = self.markers, self.fills, self.may_be_text, self.term, self.stores_zero
        return Value(self.column, self.table, self.ops + ops, *others)


@dataclass(frozen=True)
class AddedColumn:
    """A column that a projection or an expression makes."""

    # Its type in Python. The engine holds it as float64.
    dtype: Any
    # One of the input columns that it is made from, for messages.
    input: int
    # Whether the engine may round it otherwise than the library.
    is_projected: bool


class Inputs:
    """The input columns of a model, and the parts of the plan that read them."""

    def __init__(self, runs: Any, call: Call, own_code: OwnCode | None = None) -> None:
        self.call = call
        # None unless own code is to be compiled.
        self.own_code = own_code
        # The engine has no columns for the texts that own code makes. For the stand-in of each, this function adds a
        # column with the index of the text among some keys.
        self.text_slots: dict[int, Callable[[Sequence[str]], int]] = {}
        # The keys of all lookups on each column.
        self.keys: dict[int, list[Any]] = {}
        self.lookups: list[dict[str, Any]] = []
        self.lookup_places: dict[str, int] = {}
        self.vectorizers: dict[Vectorizer, int] = {}
        # Projections and expressions as the plan has them, in the order in which they are computed.
        self.added: list[dict[str, Any]] = []
        self.added_columns: dict[int, AddedColumn] = {}
        self.expression_columns: dict[str, int] = {}
        # The operation and the operands of each expression, by its column.
        self.expressions: dict[int, tuple[Step, Sequence[Value | float]]] = {}
        # For histogram boosting and bins: the features, and the feature index and the threshold of each split.
        self.splits: list[tuple[Sequence[Value], Any, Any]] = []
        # Values that a step has checked and then dropped.
        self.checked: list[Value] = []
        # The names of the operations on all features.
        self.operations: set[str] = set()
        # Whether it splits at training values that the engine may round differently, such as those of a projection.
        self.has_ties = False
        # Empty if the model takes one matrix.
        self.columns = getattr(runs.form, "columns", ())
        tensors = list(runs.sample.values())
        if not self.columns:
            if len(tensors) != 1 or tensors[0].ndim != 2 or tensors[0].dtype.kind not in "biuf":
                raise Prevented("its input is neither a table nor a matrix of numbers")
            tensors = list(tensors[0].T)
        for column, tensor in zip(self.columns, tensors, strict=False):
            if not len(tensor):
                raise Prevented(f"its sample lacks the optional input '{column.label}'")
            if column.depth or column.kind in KINDS:
                raise Prevented(f"its input '{column.label}' holds {'lists' if column.depth else KINDS[column.kind]}")
            if column.kind == "number" and column.dtype is not None:
                raise Prevented(f"its input '{column.label}' has the type {column.dtype.name} of pandas")
        # A row that the model is known to accept, with a tensor for each column.
        self.first_row = [text_tensor(tensor[:1]) if tensor.dtype.kind == "O" else tensor[:1] for tensor in tensors]

    def tracer(self) -> Any:
        if self.own_code is None:
            raise Prevented("it has own code")
        return self.own_code.tracer(self)

    @property
    def is_traced(self) -> bool:
        return bool(self.own_code and self.own_code.started)

    def values(self) -> list[Value]:
        """The columns as the model gets them."""
        places = {column.label: place for place, column in enumerate(self.columns)}
        order = [places[label] for label in self.call.order] or range(len(self.first_row))
        return [Value(place, ops=("to_single",) if self.is_single(place) else ()) for place in order]

    def feature(self, column: int) -> Feature:
        if column in self.added_columns:
            return Feature(None)
        feature: Feature = self.call.features.get(self.columns[column].label if self.columns else column, Feature(None))
        return feature

    def is_single(self, column: int) -> bool:
        """Whether the numbers of a column are rounded to float32 before the model gets them."""
        if self.feature(column).dtype == "float16":
            raise Prevented(f"its {self.name(column)} was trained as float16")
        return self.feature(column).is_narrow and not self.is_text(column)

    def dtype(self, column: int) -> Any:
        return (self.added_columns.get(column) or self.first_row[column]).dtype

    def input_of(self, column: int) -> int:
        return self.added_columns[column].input if column in self.added_columns else column

    def is_text(self, column: int) -> bool:
        return bool(self.dtype(column).kind not in "biuf")

    def name(self, column: int) -> str:
        column = self.input_of(column)
        return f"input '{self.columns[column].label}'" if self.columns else f"column {column + 1}"

    def categories(self, column: int) -> Any:
        """None unless the model gets the column as a categorical one of pandas."""
        feature = self.feature(column)
        return feature.categories if self.columns and feature.is_categorical else None

    def is_computed(self, value: Value) -> bool:
        """Whether it comes from a vectorizer, a projection or an expression."""
        return bool(value.term) or value.column in self.added_columns

    def is_projected(self, value: Value) -> bool:
        return value.column in self.added_columns and self.added_columns[value.column].is_projected

    def given(self, columns: Sequence[int], varied: Varied) -> Any:
        """These columns as the model gets them. Those that are not varied repeat the sample."""
        count = max(map(len, varied.values()), default=1)
        tensors = [varied[place] if place in varied else self.first_row[place].repeat(count) for place in columns]
        if not self.columns:
            return narrowed_matrix(numpy.column_stack(tensors), self.call.features)
        from ..serving.columns import Table

        chosen = [self.columns[place] for place in columns]
        known = self.call.features
        features = {column.label: known[column.label] for column in chosen if column.label in known}
        flags = [column.label for column in chosen if column.stored == numpy.dtype(bool)]
        return preparation(features, flags)(Table(chosen).build(tensors))

    def cells(self, column: int, varied: Varied) -> Any:
        """A varied column as a step gets it. Booleans with a missing value are objects."""
        if column not in self.added_columns:
            return self.given([column], varied).iloc[:, 0]
        tensor = varied[column]
        if self.dtype(column).kind != "b":
            return tensor
        flags = tensor.astype(bool)
        return numpy.where(numpy.isnan(tensor), numpy.nan, flags.astype(object)) if numpy.isnan(tensor).any() else flags

    def add(self, lookup: dict[str, Any]) -> int:
        [keys] = lookup["keys"].values()
        self.keys.setdefault(lookup["column"], []).extend(keys)
        if slots := self.text_slots.get(lookup["column"]):
            lookup = lookup | {"column": slots(keys), "keys": {"numbers": list(map(float, range(len(keys))))}}
        if self.is_single(lookup["column"]):
            lookup = lookup | {"is_single": True}
        place = self.lookup_places.setdefault(json.dumps(lookup, sort_keys=True), len(self.lookups))
        if place == len(self.lookups):
            self.lookups.append(lookup)
        return place

    def add_column(self, added: AddedColumn) -> int:
        column = len(self.first_row) + len(self.added_columns)
        self.added_columns[column] = added
        return column

    def project(self, values: Sequence[Value], weights: Any, bases: Sequence[float], *ops: Step) -> list[Value]:
        """Returns a value for each row of `weights`. `ops` are applied to the given values first."""
        linear = {"weights": weights.astype("f8"), "bases": bases}
        self.added.append({"projection": {"features": self.blocks(values, ops), "linear": linear}})
        added = AddedColumn(numpy.dtype("f8"), self.input_of(values[0].column), is_projected=True)
        return [Value(self.add_column(added)) for _ in bases]

    def compute(self, operation: Step, *operands: Value | float, dtype: Any = "f8", is_shared: bool = True) -> Value:
        """Adds an expression, unless it may share an equal one. `dtype` describes the result, and rounds nothing."""
        values = [operand for operand in operands if isinstance(operand, Value)]
        if any(value.term for value in values):
            raise Prevented("it computes with the terms of a text")
        stored = [
            {"block": self.blocks([one])[0]} if isinstance(one, Value) else {"constant": float(one)} for one in operands
        ]
        key = repr((operation, stored, numpy.dtype(dtype), is_shared or len(self.added)))
        if key not in self.expression_columns:
            if len(self.expression_columns) == EXPRESSIONS_MAX:
                raise Prevented(f"it computes more than {EXPRESSIONS_MAX} columns")
            self.added.append({"expression": {"operation": operation, "operands": stored}})
            source = self.input_of(values[0].column) if values else 0
            is_projected = name_of(operation) != "bin" and any(map(self.is_projected, values))
            self.expression_columns[key] = self.add_column(AddedColumn(numpy.dtype(dtype), source, is_projected))
            self.expressions[self.expression_columns[key]] = operation, operands
        return Value(self.expression_columns[key])

    def drop(self, value: Value) -> None:
        """Keeps the refusals of the steps that have read a value, which no feature is made from."""
        refusals = [op for op in value.ops if op in REFUSALS]
        if not refusals or value.term and len(refusals) == len(value.ops):
            return
        if value.table or self.is_computed(value) or not all(name_of(op) in BOUNDED for op in value.ops):
            self.checked.append(value)
        else:
            # Earlier releases can read this form.
            self.add(
                {"column": value.column, "keys": {"numbers": []}, "gap": 0, "unknown": 0, "refuses_infinite": True}
            )

    def blocks(self, values: Sequence[Value], ops: tuple[Step, ...] = ()) -> list[dict[str, Any]]:
        """The features for these values after `ops`. Neighbouring terms with the same operations share a block."""
        blocks: list[dict[str, Any]] = []
        runs = itertools.groupby(values, lambda value: value.term and (value.term[0], value.ops))
        for of_terms, run in runs:
            if of_terms:
                vectorizer, earlier = of_terms
                terms = numpy.array([value.term[1] for value in run if value.term], "u4")
                place = self.vectorizers.setdefault(vectorizer, len(self.vectorizers))
                blocks.append({"source": {"terms": {"vectorizer": place, "terms": terms}}, "ops": earlier + ops})
                continue
            for value in run:
                source = {"table": value.table} if value.table else {"number": value.column}
                blocks.append({"source": source, "ops": value.ops + ops})
        self.operations.update(name_of(op) for block in blocks for op in block["ops"])
        return blocks

    def shared_parts(self) -> dict[str, Any]:
        """The entries of the plan's header. A text that the model ignores needs a lookup, because it must be UTF-8."""
        checked = self.blocks(self.checked)
        read = {lookup["column"] for lookup in self.lookups}
        ignored = [column for column in range(len(self.first_row)) if self.is_text(column) and column not in read]
        accepts_all = {"keys": {"strings": []}, "gap": 0, "unknown": 0, "refuses_infinite": False}
        vectorizers = [vectorizer.stored for vectorizer in self.vectorizers]
        # Earlier releases can read a list of projections.
        is_format_3 = bool(self.expression_columns)
        added = {"added": self.added} if is_format_3 else {"projections": [one["projection"] for one in self.added]}
        optional = {"vectorizers": vectorizers, **added, "checked": checked}
        return {
            "columns": len(self.first_row),
            "lookups": self.lookups + [{"column": column, **accepts_all} for column in ignored],
            **{name: parts for name, parts in optional.items() if parts},
        }


def text_tensor(cells: Sequence[Any]) -> Any:
    return arrays.of_objects([cell.encode() if isinstance(cell, str) else MISSING_TEXT for cell in cells])
