"""The table or matrix that a step of a pipeline gets, as values that a plan can compute."""

import itertools
import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy

from ..loaders.independence import package_of
from . import lookups
from .inputs import Inputs, Value, Varied
from .lookups import Encoding
from .plan_file import Exported, Prevented, Step, name_of

# Operations after which a category is still the value that the request has, or a replacement for a gap.
IMPUTING = {"fill", "gap_if", "is_gap", "refuse_gap", "refuse_infinite", "to_single"}
# The refusals of most estimators of scikit-learn.
FINITE = ("refuse_infinite", "refuse_gap")


@dataclass(frozen=True)
class Rows:
    inputs: Inputs
    values: Sequence[Value]
    # Runs the steps so far. None before the first step.
    replay: Callable[[Varied], Any] | None = None
    # The columns that the replay can vary. None stands for the inputs.
    variable: Collection[int] | None = None
    # Whether they are exactly what own code has returned.
    is_of_own_code: bool = False

    @classmethod
    def of(cls, inputs: Inputs) -> "Rows":
        rows = cls(inputs, inputs.values())
        if inputs.call.takes_records:
            return rows.after(lambda given: given.to_dict("records"), rows.values)
        if inputs.call.takes_objects:
            return rows.after(lambda given: given.to_numpy(object), rows.values)
        return rows.as_series() if inputs.call.takes_texts else rows

    def given(self, varied: Varied) -> Any:
        if self.replay:
            return self.replay(varied)
        return self.inputs.given([value.column for value in self.values], varied)

    @cached_property
    def example(self) -> Any:
        """A row of the sample. It shows which container and which types the steps so far produce."""
        return self.given({})

    @property
    def labels(self) -> Sequence[Any]:
        """Empty for a matrix."""
        return list(getattr(self.example, "columns", ()))

    @property
    def is_sparse(self) -> bool:
        return hasattr(self.example, "toarray")

    @property
    def is_projected(self) -> bool:
        """Whether some value is a sum, which the engine may round otherwise than the library."""
        return any(map(self.inputs.is_projected, self.values))

    @property
    def is_inexact(self) -> bool:
        """Whether the engine may round some value differently: a sum, or a function such as `log` in own code."""
        is_traced = self.inputs.is_traced
        return any(map(self.inputs.tracer().lowering.is_inexact, self.values)) if is_traced else self.is_projected

    @property
    def variable_columns(self) -> Collection[int]:
        return range(len(self.inputs.first_row)) if self.variable is None else self.variable

    def restarted(self) -> "Rows":
        """The same rows, with a replay that can vary all of them. A number that this replay cannot vary is copied into
        an added column, and any other such value must be an unchanged input. The new replay overwrites them."""
        indexes = [index for index, value in enumerate(self.values) if value.column not in self.variable_columns]
        if not indexes:
            return self
        if self.is_sparse:
            raise Prevented("it gets a sparse matrix with columns that an earlier step has computed")
        values = list(self.values)
        for index in indexes:
            value = values[index]
            if self.holds_numbers(value):
                values[index] = self.inputs.compute("copy", value, dtype=number_type(self.example, index))
            elif value != Value(value.column):
                raise Prevented(f"it gets a text that an earlier step has made of the {self.inputs.name(value.column)}")

        def replay(varied: Varied) -> Any:
            earlier = {column: tensor for column, tensor in varied.items() if column in self.variable_columns}
            count = max(map(len, varied.values()), default=1)
            given = self.given(earlier) if earlier else self.example.take([0] * count, axis=0)
            columns = {index: values[index].column for index in indexes if values[index].column in varied}
            return overwritten(given, {index: self.inputs.cells(column, varied) for index, column in columns.items()})

        return Rows(self.inputs, values, replay, {*self.variable_columns, *(value.column for value in values)})

    def after(self, transform: Callable[[Any], Any], values: Sequence[Value]) -> "Rows":
        rows = Rows(self.inputs, values, lambda varied: transform(self.given(varied)), self.variable)
        if package_of(type(rows.example)) == "polars":
            raise Prevented("it gives a table of Polars")
        return rows

    def select(self, places: Sequence[int]) -> "Rows":
        values = [self.values[place] for place in places]
        if not self.replay:
            return Rows(self.inputs, values)
        return self.after(lambda given: getattr(given, "iloc", given)[:, places], values)

    def as_series(self) -> "Rows":
        """The only column, with one axis."""
        return self.after(lambda given: getattr(given, "iloc", given)[:, 0], self.values)

    def for_booster(self) -> "Rows":
        """XGBoost and LightGBM read the codes of categorical columns, and refuse booleans that gaps make objects."""

        def read(place: int, value: Value) -> Value:
            dtype = self.example.dtypes.iloc[place]
            if dtype.name == "category":
                if value.may_be_text or value.table:
                    raise Prevented("it takes categories of pandas that an earlier step has changed")
                return self.codes(value)
            is_flag = dtype.kind == "b" and not value.table and not value.ops

            def are_objects(*cells: float) -> bool:
                return bool(self.given({value.column: numpy.array(cells)}).dtypes.iloc[place].kind == "O")

            if is_flag and are_objects(math.nan):
                return value.then("refuse_gap")
            if is_flag and are_objects(math.nan, 1.0):
                name = self.inputs.name(value.column)
                raise Prevented(f"it accepts a missing value in the boolean {name} only if all rows have one")
            return value

        if self.inputs.is_traced:
            for dtype in self.example.dtypes if self.labels else [self.example.dtype]:
                if dtype.kind == "O":
                    raise Prevented("it gets categories from own code, or a column that may hold objects")
        return replace(self, values=list(itertools.starmap(read, enumerate(self.values)))) if self.labels else self

    def codes(self, value: Value) -> Value:
        """The codes of a categorical column, which are the numbers that XGBoost and LightGBM read."""

        def encode(varied: Varied) -> Any:
            codes = self.inputs.given([value.column], varied).iloc[:, 0].cat.codes.to_numpy()
            return numpy.where(codes < 0, math.nan, codes)[:, None]

        encoding = Encoding(Value(value.column), self.inputs.categories(value.column), range(1))
        return lookups.encoded(self.inputs, [encoding], encode)[0][0]

    def holds_numbers(self, value: Value) -> bool:
        if value.table or self.inputs.is_computed(value) and value.column not in self.inputs.text_slots:
            return not value.may_be_text
        is_plain = not self.inputs.is_text(value.column) and self.inputs.categories(value.column) is None
        return is_plain and not value.may_be_text

    def numbers(self, count: int) -> Sequence[Value]:
        """The values, for an estimator that reads this many columns as numbers."""
        if len(self.values) != count:
            raise Prevented(f"it has {count} features and gets {len(self.values)} columns")
        for value in itertools.filterfalse(self.holds_numbers, self.values):
            raise Prevented(f"it reads the {self.inputs.name(value.column)}, which holds no plain numbers, as numbers")
        return self.values

    def features(self, count: int, *ops: Step) -> list[dict[str, Any]]:
        """The features of a predictor that applies `ops` to each."""
        return self.inputs.blocks(self.numbers(count), ops)

    def refusals_of(self, method: Callable[[Any], Any]) -> list[Step]:
        """Tries infinity and NaN. The result depends on the library's release, on inner estimators and on containers."""
        is_of_objects = not self.labels and dtype_of(self.example).kind == "O"
        refusals: list[Step] = []
        for refusal, number in zip(FINITE, (math.inf, math.nan), strict=True):
            tried = numpy.full((1, len(self.values)), number, object if is_of_objects else float)
            try:
                method(type(self.example)(tried, columns=self.labels) if self.labels else tried)
            except ValueError:
                refusals.append(refusal)
        return refusals

    def require_double(self, learned: Any) -> None:
        """For a step that computes in the common type of its rows and of this array."""
        if numpy.result_type(dtype_of(self.example), learned.dtype) == "float32":
            raise Prevented("it computes in float32")

    def encoded(
        self, read: Sequence[tuple[int, Any, Sequence[int]]], encode: Callable[[Any], Any]
    ) -> list[list[Value]]:
        """The values that an encoder makes of some columns. `read` has the place of each, its categories, and its
        columns in the result of `encode`."""
        categories = [self.categories(at, known) for at, known, _ in read]
        rows = self if all(self.values[at].column in self.variable_columns for at, _, _ in read) else self.restarted()
        encodings = [
            Encoding(rows.values[at], keys, span) for (at, _, span), keys in zip(read, categories, strict=True)
        ]
        return lookups.encoded(self.inputs, encodings, lambda varied: encode(rows.given(varied)))

    def categories(self, place: int, learned: Any) -> Any:
        """The categories of the input of a column that an encoder reads."""
        value = self.values[place]
        if value.term or self.inputs.is_projected(value):
            raise Prevented("it encodes a column that an earlier step has computed")
        if value.table and value.column in self.variable_columns:
            # It encodes the result of an earlier encoder, so the categories of the input are those of that one.
            return list(self.inputs.keys[value.column])
        if not all(name_of(op) in IMPUTING for op in value.ops):
            raise Prevented("it encodes a column that an earlier step has scaled")
        return learned


Exporter = Callable[[Any, Rows], Exported]


def dtype_of(given: Any) -> Any:
    """The type of a matrix, or the one that the columns of a table have in common."""
    return numpy.asarray(given).dtype if hasattr(given, "columns") else given.dtype


def number_type(given: Any, index: int) -> Any:
    """The type of the numbers in a column, which may hold them as objects."""
    cells = getattr(given, "iloc", given)
    dtype = numpy.asarray(cells[0, index] if given.ndim == 2 else cells[0]).dtype
    return dtype if dtype.kind in "biuf" else numpy.dtype("f8")


def overwritten(given: Any, columns: dict[int, Any]) -> Any:
    """A copy of a table, a matrix or a single column, with other cells at these indexes."""
    if hasattr(given, "iloc"):
        given = given.reset_index(drop=True)
        if given.ndim == 1:
            return type(given)(columns[0], name=given.name) if columns else given
        for index, cells in columns.items():
            given.isetitem(index, cells.astype(object) if given.dtypes.iloc[index] == "object" else cells)
        return given
    matrix = given.astype(numpy.result_type(given, *{numpy.asarray(cells).dtype for cells in columns.values()}))
    for index, cells in columns.items():
        matrix.reshape(len(matrix), -1)[:, index] = cells
    return matrix
