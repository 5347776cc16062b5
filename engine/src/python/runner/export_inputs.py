"""Traces the features of a model back to the columns of a request.

The numbers that categories become are not derived from a library's settings. They are observed, by running the code
that converts them on each category, an unknown value and a gap.
"""

import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy

from . import arrays, errors
from .categories import all_request_values
from .features import Feature, narrowed_matrix, preparation
from .independence import package_of
from .loaded import Call
from .plan_file import Exported, Prevented, Step
from .wire import MISSING_TEXT

# The engine compares numeric categories as float64, which holds every integer below this.
KEY_MAX = 2**53
# Most numbers that one trial of an encoder gives. One-hot columns grow with the square of the categories.
TRIAL_NUMBERS_MAX = 1 << 22
KINDS = {"bytes": "bytes", "json": "JSON", "datetime": "dates", "date": "dates", "duration": "durations"}
# Operations after which a category is still the value that the request has, or a replacement for a gap.
IMPUTING = {"fill", "gap_if", "is_gap", "refuse_gap", "refuse_infinite", "to_single"}


@dataclass(frozen=True)
class Value:
    """A column on its way from the request to the predictor."""

    # The place of the input column that it is made from.
    column: int
    # The number for each slot of a lookup; None if it is the input itself.
    table: dict[str, Any] | None = None
    ops: tuple[Step, ...] = ()
    # The values that imputers have taken for gaps, and whether one has filled them with something else than a number.
    markers: tuple[Any, ...] = ()
    may_be_text: bool = False

    def then(self, *ops: Step) -> "Value":
        return replace(self, ops=self.ops + ops)


class Inputs:
    """The input columns of a model, and the lookups that have been made for them."""

    def __init__(self, runs: Any, call: Call) -> None:
        self.call = call
        self.lookups: list[dict[str, Any]] = []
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

    def rows(self) -> "Rows":
        """The columns as the model gets them."""
        places = {column.label: place for place, column in enumerate(self.columns)}
        order = [places[label] for label in self.call.order] or range(len(self.first_row))
        return Rows(self, [Value(place, ops=("to_single",) if self.is_single(place) else ()) for place in order])

    def feature(self, column: int) -> Feature:
        feature: Feature = self.call.features.get(self.columns[column].label if self.columns else column, Feature(None))
        return feature

    def is_single(self, column: int) -> bool:
        """Whether the numbers of a column are rounded to float32 before the model gets them."""
        if self.feature(column).dtype == "float16":
            raise Prevented(f"its {self.name(column)} was trained as float16")
        return self.feature(column).is_narrow and not self.is_text(column)

    def dtype(self, column: int) -> Any:
        return self.first_row[column].dtype

    def is_text(self, column: int) -> bool:
        return bool(self.dtype(column).kind not in "biuf")

    def name(self, column: int) -> str:
        return f"input '{self.columns[column].label}'" if self.columns else f"column {column + 1}"

    def categories(self, column: int) -> Any:
        """None unless the model gets the column as a categorical one of pandas."""
        feature = self.feature(column)
        return feature.categories if self.columns and feature.is_categorical else None

    def given(self, columns: Sequence[int], varied: int, tensor: Any) -> Any:
        """These columns as the model gets them, if one has the values of `tensor` and the others stay the same."""
        tensors = [tensor if place == varied else self.first_row[place].repeat(len(tensor)) for place in columns]
        if not self.columns:
            return narrowed_matrix(numpy.column_stack(tensors), self.call.features)
        from .columns import Table

        chosen = [self.columns[place] for place in columns]
        known = self.call.features
        features = {column.label: known[column.label] for column in chosen if column.label in known}
        flags = [column.label for column in chosen if column.stored == numpy.dtype(bool)]
        return preparation(features, flags)(Table(chosen).build(tensors))

    def codes(self, value: Value) -> Value:
        """The codes of a categorical column, which are the numbers that XGBoost and LightGBM read."""

        def encode(tensor: Any) -> Any:
            codes = self.given([value.column], value.column, tensor).iloc[:, 0].cat.codes.to_numpy()
            return numpy.where(codes < 0, math.nan, codes)[:, None]

        return self.encoded(value.column, self.categories(value.column), encode)[0]

    def encoded(self, column: int, categories: Any, encode: Callable[[Any], Any]) -> list[Value]:
        """Makes a lookup, and a value for each column of the matrix that `encode` gives for a tensor."""
        keys, unknown = self.keys(column, categories)
        is_text, dtype = self.is_text(column), self.dtype(column)
        # Integers and booleans arrive as float64 if the request has a gap or a fraction.
        wide = dtype if dtype.kind in "fO" else numpy.dtype(float)

        def run(cells: Sequence[Any], dtype: Any = wide) -> Any:
            tensor = text_tensor(cells) if is_text else numpy.array(cells, dtype)
            return numpy.asarray(encode(tensor), float)

        def are_accepted(*cells: Any) -> bool:
            try:
                run(cells)
            except errors.OF_THE_REQUEST:
                return False
            return True

        others = {"empty": "" if is_text else None, "gap": math.nan, "unknown": unknown}
        others = {name: cell for name, cell in others.items() if cell is not None}
        if not are_accepted(*others.values()):
            others = {name: cell for name, cell in others.items() if are_accepted(cell)}
        if "empty" in others:
            keys.append(others.pop("empty"))
        elif is_text and "unknown" in others:
            raise Prevented(f"it refuses an empty text in its {self.name(column)}, but no other unknown one")
        lookup = {
            "column": column,
            "keys": {"strings" if is_text else "numbers": keys},
            "gap": None,
            "unknown": None,
            "refuses_infinite": not is_text and dtype.kind != "b" and not are_accepted(math.inf),
        } | {name: slot for slot, name in enumerate(others, len(keys))}

        cells = [*keys, *others.values()]
        tables: list[list[Any]] = [[] for _ in run(cells[:1])[0]]
        count = max(TRIAL_NUMBERS_MAX // max(len(tables), 1), 1)
        for start in range(0, len(cells), count):
            tried = cells[start : start + count]
            found = run(tried)
            plain = [place for place, cell in enumerate(tried) if fits(cell, dtype)] if wide != dtype else []
            if plain and not numpy.array_equal(run([tried[at] for at in plain], dtype), found[plain], equal_nan=True):
                raise Prevented(f"it reads its {self.name(column)} differently if another row has a gap")
            for slot, place in numpy.argwhere(found != 0).tolist():
                tables[place].append([start + slot, found[slot, place]])
        index = self.add(lookup)
        return [Value(column, table={"lookup": index, "usual": 0.0, "others": table}) for table in tables]

    def add(self, lookup: dict[str, Any]) -> int:
        if self.is_single(lookup["column"]):
            lookup = lookup | {"is_single": True}
        if lookup not in self.lookups:
            self.lookups.append(lookup)
        return self.lookups.index(lookup)

    def drop(self, value: Value) -> None:
        """Keeps the refusals of the steps that have read a value, which no feature is made from."""
        if "refuse_gap" in value.ops or value.table and value.ops:
            raise Prevented("it drops a column that an earlier step has changed")
        if "refuse_infinite" in value.ops:
            self.add(
                {"column": value.column, "keys": {"numbers": []}, "gap": 0, "unknown": 0, "refuses_infinite": True}
            )

    def keys(self, column: int, categories: Any) -> tuple[list[Any], Any]:
        """The categories that a request can hold, apart from "", and a value that is none of them, if there is one."""
        if self.feature(column).has_times:
            raise Prevented(f"its {self.name(column)} holds dates or durations")
        values = all_request_values(categories)
        if self.is_text(column):
            texts = list(dict.fromkeys(str(value) for value in values if isinstance(value, str) and value))
            return texts, max(texts, key=len, default="") + "?"
        dtype = self.dtype(column)
        keys = [float(value) for value in values if not isinstance(value, str)]
        if any(abs(key) >= KEY_MAX for key in keys):
            raise Prevented(f"its {self.name(column)} has categories beyond 2^53")
        keys = [key for key in dict.fromkeys(keys) if not math.isnan(key) and (dtype.kind in "iu" or fits(key, dtype))]
        if self.is_single(column):
            keys = list(dict.fromkeys(float(numpy.float32(key)) for key in keys))
        known = set(keys)
        candidates = range(2) if dtype.kind == "b" else itertools.count()
        return keys, next((float(number) for number in candidates if number not in known), None)

    def all_lookups(self) -> list[dict[str, Any]]:
        """A text that the model ignores needs a lookup too, because it must still be UTF-8."""
        read = {lookup["column"] for lookup in self.lookups}
        ignored = [column for column in range(len(self.first_row)) if self.is_text(column) and column not in read]
        accepts_all = {"keys": {"strings": []}, "gap": 0, "unknown": 0, "refuses_infinite": False}
        return self.lookups + [{"column": column, **accepts_all} for column in ignored]


@dataclass(frozen=True)
class Rows:
    """The table or matrix that an estimator gets."""

    inputs: Inputs
    values: Sequence[Value]
    # Runs the steps so far, with the arguments `varied` and `tensor` of `Inputs.given`. None before the first step.
    replay: Callable[[int, Any], Any] | None = None

    def given(self, varied: int, tensor: Any) -> Any:
        if self.replay:
            return self.replay(varied, tensor)
        return self.inputs.given([value.column for value in self.values], varied, tensor)

    @cached_property
    def example(self) -> Any:
        """A row of the sample. It shows which container and which types the steps so far produce."""
        return self.given(0, self.inputs.first_row[0])

    @property
    def labels(self) -> Sequence[Any]:
        """Empty for a matrix."""
        return list(getattr(self.example, "columns", ()))

    @property
    def is_sparse(self) -> bool:
        return hasattr(self.example, "toarray")

    def after(self, transform: Callable[[Any], Any], values: Sequence[Value]) -> "Rows":
        rows = Rows(self.inputs, values, lambda varied, tensor: transform(self.given(varied, tensor)))
        if package_of(type(rows.example)) == "polars":
            raise Prevented("it gives a table of Polars")
        return rows

    def select(self, places: Sequence[int]) -> "Rows":
        values = [self.values[place] for place in places]
        if not self.replay:
            return Rows(self.inputs, values)
        return self.after(lambda given: getattr(given, "iloc", given)[:, places], values)

    def for_booster(self) -> "Rows":
        """XGBoost and LightGBM read the codes of categorical columns, and refuse booleans that gaps make objects."""

        def read(place: int, value: Value) -> Value:
            dtype = self.example.dtypes.iloc[place]
            if dtype.name == "category":
                return self.inputs.codes(value)
            is_flag = dtype.kind == "b" and not value.table and not value.ops
            if is_flag and self.given(value.column, numpy.array([math.nan])).dtypes.iloc[place].kind == "O":
                return value.then("refuse_gap")
            return value

        return replace(self, values=list(itertools.starmap(read, enumerate(self.values)))) if self.labels else self

    def holds_numbers(self, value: Value) -> bool:
        is_plain = not self.inputs.is_text(value.column) and self.inputs.categories(value.column) is None
        return (bool(value.table) or is_plain) and not value.may_be_text

    def numbers(self, count: int) -> Sequence[Value]:
        """The values, for an estimator that reads this many columns as numbers."""
        if len(self.values) != count:
            raise Prevented(f"it has {count} features and gets {len(self.values)} columns")
        for value in itertools.filterfalse(self.holds_numbers, self.values):
            raise Prevented(f"it reads the {self.inputs.name(value.column)}, which holds no plain numbers, as numbers")
        return self.values

    def features(self, count: int, *ops: Step) -> list[dict[str, Any]]:
        """The features of a predictor that applies `ops` to each."""
        return [
            {"source": {"table": value.table} if value.table else {"number": value.column}, "ops": value.ops + ops}
            for value in self.numbers(count)
        ]

    def encoded(self, place: int, categories: Any, encode: Callable[[Any], Any]) -> list[Value]:
        """The values that an encoder makes of one column. `encode` gets all columns, and gives those values."""
        value = self.values[place]
        if value.table:
            # It encodes the result of an earlier encoder, so the categories of the input are those of that one.
            earlier = (lookup["keys"] for lookup in self.inputs.lookups if lookup["column"] == value.column)
            categories = [key for keys in earlier for listed in keys.values() for key in listed]
        elif not all((op if isinstance(op, str) else next(iter(op))) in IMPUTING for op in value.ops):
            raise Prevented("it encodes a column that an earlier step has scaled")
        categories = [*categories, *value.markers]
        return self.inputs.encoded(value.column, categories, lambda tensor: encode(self.given(value.column, tensor)))


Exporter = Callable[[Any, Rows], Exported]


def dtype_of(given: Any) -> Any:
    """The type of a matrix, or the one that the columns of a table have in common."""
    return numpy.asarray(given).dtype if hasattr(given, "columns") else given.dtype


def text_tensor(cells: Sequence[Any]) -> Any:
    return arrays.of_objects([cell.encode() if isinstance(cell, str) else MISSING_TEXT for cell in cells])


def fits(number: float, dtype: Any) -> bool:
    """Whether a tensor of this type can hold the number."""
    return bool(numpy.array(number).astype(dtype).item() == number)
