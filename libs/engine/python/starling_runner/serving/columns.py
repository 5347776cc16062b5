"""Converts between tensors and the columns of a DataFrame.

The protocol has only numbers, booleans and bytes. A date travels as ISO 8601 text, a category as its value and a nested
object as JSON. A missing text is MISSING_TEXT, and integers or booleans with gaps arrive as floats with NaN.
"""

import datetime
import json
import re
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy
import pandas

from ..errors import NotServable, WrongInput
from . import arrays
from .json_values import is_missing
from .large_integers import LARGE, exact_type, is_large
from .packed import Unpacked
from .wire import MISSING_TEXT

ISO_DATE = re.compile(r"\s*\d{4}-\d\d-\d\d")
# pandas also takes other zones, but drops abbreviations such as CEST and inverts the sign of GMT+2.
ISO_TIME = re.compile(ISO_DATE.pattern + r"([T\s]+[\d:.,]+(\s*[AP]M)?\s*(Z|UTC|GMT|[-+]\d[\d:]*)?)?\s*", re.IGNORECASE)
# Longer than any period that a zone has skipped.
BEFORE_CHANGE = pandas.Timedelta(days=2)
# Most rows of a sample that are tried one by one because their lists differ in length.
RAGGED_ROWS_MAX = 8
# Kinds by what `infer_dtype` finds in a column of objects.
KINDS_OF_OBJECTS = {"bytes": "bytes", "date": "date", "datetime": "datetime", "timedelta": "duration"}
NUMBERS_IN_OBJECTS = {"boolean": "?", "integer": "i8", "floating": "f8", "mixed-integer-float": "f8", "decimal": "f8"}


@dataclass(frozen=True)
class Column:
    label: Hashable
    # "number", which includes booleans; or "text", "bytes", "json", "datetime", "date" or "duration" for BYTES.
    kind: str
    # The numpy type of the tensor, for numbers.
    stored: Any = None
    # The pandas type that the model gets; None for the type of the tensor.
    dtype: Any = None
    # The value that the model gets for a missing text.
    missing: Any = numpy.nan
    optional: bool = False
    # Number of axes of each cell: 1 for lists, 2 for lists of lists.
    depth: int = 0
    has_open_lengths: bool = False
    # Whether it takes floats for large integers, because a stored version has such a sample and an FP64 input.
    may_round: bool = False
    # The time zone of a "datetime", as pandas takes it.
    zone: Any = None

    @property
    def keeps_none(self) -> bool:
        """Whether texts stay objects. pandas 3 would give them the type `str`, which turns None into NaN."""
        return self.kind == "text" and (self.missing is None or self.missing is pandas.NA)

    @property
    def zone_name(self) -> str | None:
        """A name of IANA, or a fixed offset such as `+05:30`."""
        if self.zone is None:
            return None
        zone = pandas.Timestamp(0, tz=self.zone).tz
        # zoneinfo, pytz and dateutil each have their own attribute.
        name = getattr(zone, "key", None) or getattr(zone, "zone", None)
        name = name or getattr(zone, "_filename", "").partition("zoneinfo/")[2]
        return name or datetime.time(tzinfo=zone).isoformat()[8:14].replace("+00:00", "UTC") or None

    @classmethod
    def of(cls, label: Hashable, values: Any) -> "Column":
        """Describes a column by its values in a sample."""
        dtype = values.dtype
        if isinstance(dtype, pandas.CategoricalDtype):
            plain = cls.of(label, pandas.Series(dtype.categories))
            return cls(label, plain.kind, plain.stored, dtype, zone=plain.zone)
        if dtype.kind in "Mm":
            zone = getattr(getattr(dtype, "pyarrow_dtype", dtype), "tz", None)
            return cls(label, "datetime" if dtype.kind == "M" else "duration", dtype=dtype, zone=zone)
        if isinstance(dtype, numpy.dtype) and dtype.kind != "O":
            return cls(label, "number", dtype)
        if dtype.kind in "biuf":
            if dtype.kind in "iu" and values.hasnans and not exact_type(label, values):
                return cls(label, "number", numpy.dtype("f8"), dtype, may_round=any(map(is_large, values)))
            return cls(label, "number", numpy.dtype(dtype.numpy_dtype), dtype)
        if not isinstance(dtype, numpy.dtype) and pandas.api.types.is_string_dtype(dtype):
            return cls(label, "text", dtype=dtype)
        return cls.of_objects(label, values.tolist())

    @classmethod
    def of_objects(cls, label: Hashable, cells: list[Any]) -> "Column":
        given = [cell for cell in cells if not is_missing(cell)]
        missing = next((cell for cell in cells if is_missing(cell)), numpy.nan)
        if given and all(isinstance(cell, (list, tuple, numpy.ndarray)) for cell in given):
            inner = cls.of_objects(label, [element for cell in given for element in cell])
            if inner.kind == "number" or inner.kind == "text":
                stored = given[0].dtype if isinstance(given[0], numpy.ndarray) and inner.stored else inner.stored
                return cls(label, inner.kind, stored, depth=inner.depth + 1)
        if any(isinstance(cell, (list, tuple, dict)) for cell in given):
            return cls(label, "json", missing=None)
        found = pandas.api.types.infer_dtype(given)
        if found in NUMBERS_IN_OBJECTS:
            return cls(label, "number", numpy.dtype((exact_type(label, given) or NUMBERS_IN_OBJECTS[found]).lower()))
        has_one_zone = found == "datetime" and len({str(getattr(cell, "tzinfo", None)) for cell in given}) == 1
        zone = getattr(given[0], "tzinfo", None) if has_one_zone else None
        return cls(label, KINDS_OF_OBJECTS.get(found, "text"), missing=missing, zone=zone)

    def to_tensor(self, values: Any) -> Any:
        """Converts the column of a sample."""
        if self.kind == "number" and values.dtype == self.stored:
            return values.to_numpy()
        cells = values.tolist()
        if self.depth:
            return numpy.array([numpy.asarray(cell).tolist() for cell in cells], self.stored or object)
        if self.kind != "number":
            return arrays.of_objects([MISSING_TEXT if is_missing(cell) else self.written(cell) for cell in cells])
        # The sample is only a request to try, so another value may stand in for one that its tensor cannot hold.
        gap = numpy.nan if self.stored.kind == "f" else next((cell for cell in cells if not is_missing(cell)), 0)
        return numpy.array([gap if is_missing(cell) else cell for cell in cells], self.stored)

    def written(self, cell: Any) -> Any:
        if self.kind == "json":
            return json.dumps(cell, default=arrays.as_json)
        return cell.isoformat() if hasattr(cell, "isoformat") else cell

    def empty_tensor(self) -> Any:
        return numpy.empty((0,) * (self.depth + 1), self.stored or object)

    def from_tensor(self, tensor: Any) -> Any:
        """Converts an input to the values that the model gets."""
        if isinstance(tensor, Unpacked):
            return tensor.values
        is_parsed = self.kind == "number" or self.kind == "text" and tensor.size and isinstance(tensor.flat[0], str)
        values = tensor if is_parsed else self.all_parsed(tensor.ravel().tolist()).reshape(tensor.shape)
        if self.depth:
            return arrays.of_objects(values.tolist() if self.kind == "text" else list(values))
        if isinstance(self.dtype, pandas.CategoricalDtype):
            return categorical(str(self.label), values, self.dtype, refuses_unknown=True)
        if self.kind == "number":
            return self.numbers(values)
        if self.kind in ("datetime", "duration") and self.dtype is None:
            return pandas.Series(values.tolist())
        if self.keeps_none:
            return pandas.Series(values, dtype=object)
        return values if self.dtype is None else pandas.array(values, dtype=self.dtype)

    def numbers(self, values: Any) -> Any:
        if self.dtype is not None:
            is_widened = self.dtype.kind in "iu" and values.dtype.kind == "f"
            if is_widened and not self.may_round and (abs(values) >= LARGE).any():
                advice = "push again with such a value in the sample" if self.stored.kind == "f" else "send integers"
                raise WrongInput(
                    f"input '{self.label}' got an integer beyond 2^53 as a float, which rounds it; {advice}"
                )
            # A nullable type holds gaps. With fractions, the column has floats, as it would after `read_csv`.
            is_exact = self.dtype.kind == "f" or (numpy.nan_to_num(values) % 1 == 0).all()
            return pandas.array(values).astype(self.dtype) if is_exact else values
        if self.stored.kind == "b" and values.dtype.kind == "f":
            return arrays.of_objects([numpy.nan if is_missing(flag) else bool(flag) for flag in values.tolist()])
        return values

    def all_parsed(self, elements: list[bytes]) -> Any:
        # Equal elements are parsed once and share their value, unless the model could change that value.
        if self.kind == "json":
            return arrays.of_objects([self.parsed(element) for element in elements])
        known = {element: self.parsed(element) for element in dict.fromkeys(elements)}
        return arrays.of_scalars(list(map(known.get, elements)))

    def parsed(self, element: bytes) -> Any:
        if element == MISSING_TEXT or not element and self.kind not in ("text", "bytes"):
            return self.missing
        if self.kind == "bytes":
            return element
        try:
            text = element.decode()
        except UnicodeDecodeError as error:
            raise WrongInput(f"input '{self.label}' takes text, and this is not UTF-8") from error
        if self.kind == "text":
            return text
        try:
            return json.loads(text) if self.kind == "json" else self.time(text)
        except (ValueError, OverflowError) as error:
            wanted = "JSON" if self.kind == "json" else f"a {self.kind} in ISO 8601"
            advice = "; write a zone as an offset, as in 2026-07-10T18:00+02:00" if self.kind == "datetime" else ""
            raise WrongInput(f"input '{self.label}' takes {wanted}, and this value is not one{advice}") from error

    def time(self, text: str) -> Any:
        """Parses each value by itself, so that no row decides how another one is read."""
        if self.kind == "duration":
            return pandas.Timedelta(text)
        if not (ISO_DATE.match(text) if self.kind == "date" else ISO_TIME.fullmatch(text)):
            raise ValueError(text)
        time = pandas.Timestamp(text)
        if self.kind == "date":
            return time.date()
        if time.tzinfo is not None:
            return time.tz_convert(self.zone)
        # A repeated or skipped time has the offset from before the change of the clocks, as in zoneinfo.
        local = time.tz_localize(self.zone, ambiguous=True, nonexistent="NaT")
        return local if local is not pandas.NaT else (time - BEFORE_CHANGE).tz_localize(self.zone) + BEFORE_CHANGE


def categorical(name: str, values: Any, dtype: Any, refuses_unknown: bool) -> Any:
    """Converts values to the categories of a dtype. Any other value is an error or missing; an empty text is missing."""
    codes = dtype.categories.get_indexer(values)
    if refuses_unknown:
        for value in numpy.asarray(values)[codes < 0].tolist():
            if not is_missing(value) and value != "":
                raise ValueError(f"a value is not among the categories of '{name}'")
    return pandas.Categorical.from_codes(codes, dtype=dtype)


class Table:
    """The form of a model that takes a DataFrame, with an input for each column."""

    is_table = True

    def __init__(self, columns: Sequence[Column]) -> None:
        self.columns = columns
        self.labels = pandas.Index([column.label for column in columns])
        self.optional = {str(column.label) for column in columns if column.optional}
        self.open_lengths = {str(column.label) for column in columns if column.has_open_lengths}
        # A run that lacks an optional input is never read as a block.
        self.takes_blocks = not any(column.dtype is not None or column.depth for column in columns)

    @classmethod
    def of(cls, sample: Any) -> "Table":
        if not hasattr(sample, "columns"):
            raise NotServable("`sample` is a Series; give a DataFrame, for example by .to_frame()")
        if not sample.columns.is_unique:
            raise NotServable("`sample` has two columns of one name")
        return cls([Column.of(label, sample[label]) for label in sample.columns])

    def correction(self) -> str | None:
        """Earlier releases gave a model plain numpy columns, with NaN for a missing text, in the place of these."""
        for column in self.columns:
            if getattr(column.dtype, "na_value", None) is pandas.NA:
                return f"the column '{column.label}' now has the type {column.dtype}"
            if column.zone is not None and not hasattr(column.dtype, "tz"):
                return f"the column '{column.label}' now has the time zone of the sample"
            if column.keeps_none:
                return f"a missing value in the column '{column.label}' is now None"
        return None

    def split(self, sample: Any) -> list[Any]:
        """Divides a sample into parts whose lists have one length, as those of a request have."""
        lists = [sample[column.label] for column in self.columns if column.depth and column.label in sample]
        if all(len({numpy.shape(cell) for cell in cells}) == 1 for cells in lists):
            return [sample]
        return [sample.iloc[row : row + 1] for row in range(min(len(sample), RAGGED_ROWS_MAX))]

    def parts(self, table: Any) -> dict[str, Any]:
        return {
            str(column.label): column.to_tensor(table[column.label]) if column.label in table else column.empty_tensor()
            for column in self.columns
        }

    def first_rows(self, table: Any, count: int) -> Any:
        return table.head(count)

    def values(self, parts: Sequence[Any]) -> dict[Hashable, Any]:
        """An optional input that was left out is None."""
        pairs = zip(self.columns, parts, strict=True)
        return {column.label: column.from_tensor(part) for column, part in pairs if part is not None}

    def build(self, parts: Sequence[Any]) -> Any:
        values = self.values(parts)
        if len(values) < len(self.columns) or not hasattr(pandas.DataFrame, "_from_arrays"):
            return pandas.DataFrame(values)
        # The constructor ends in the same code, but first spends a third of its time on the labels and on checks.
        return pandas.DataFrame._from_arrays(list(values.values()), self.labels.copy(deep=True), None)

    def build_from_block(self, block: Any) -> Any:
        """Makes all columns from one array, with a row for each of them. That takes a tenth of the time."""
        return pandas.DataFrame(block.T, columns=self.labels, copy=False)


class PlainColumns(Table):
    """The form of a table whose model needs no DataFrame. It gets a dict with an array for each column."""

    def build(self, parts: Sequence[Any]) -> Any:
        return self.values(parts)
