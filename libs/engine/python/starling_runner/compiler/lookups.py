"""Finds the numbers that categories become.

They are not derived from a library's settings. They are observed, by running the code that converts them on each
category, an unknown value and a gap. All columns of an encoder are varied in one table, so the time is linear in them.
"""

import itertools
import math
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy

from .. import errors
from ..loaders.categories import all_request_values
from ..serving.json_values import is_missing
from .inputs import Inputs, Value, Varied, text_tensor
from .plan_file import Prevented, name_of

# The engine compares numeric categories as float64, which holds every integer below this.
KEY_MAX = 2**53
# Most numbers of a dense matrix that one trial gives.
TRIAL_NUMBERS_MAX = 1 << 22

# Gives a dense or a sparse matrix.
Encode = Callable[[Varied], Any]


@dataclass(frozen=True)
class Encoding:
    """A column that an encoder reads."""

    value: Value
    categories: Any
    # The columns of the encoder's result that are made from it.
    span: Sequence[int]


def encoded(inputs: Inputs, encodings: Sequence[Encoding], encode: Encode) -> list[list[Value]]:
    """Makes a lookup for each encoding, and a value for each column of its span."""
    # Encodings that come from the same input cannot be varied together.
    rounds: list[dict[int, int]] = []
    for place, encoding in enumerate(encodings):
        column = encoding.value.column
        if not rounds or column in rounds[-1]:
            rounds.append({})
        rounds[-1][column] = place
    values: list[list[Value]] = []
    for places in rounds:
        values += Trials(inputs, encode).values([encodings[place] for place in places.values()])
    return values


class Trials:
    def __init__(self, inputs: Inputs, encode: Encode) -> None:
        self.inputs = inputs
        self.encode = encode
        # The unusual values that each kind of column accepts, by their names.
        self.accepted: dict[Hashable, set[str]] = {}

    def values(self, encodings: Sequence[Encoding]) -> list[list[Value]]:
        lookups, cells = zip(*map(self.lookup, encodings), strict=True)
        tables = self.tables(encodings, cells)
        return [
            [Value(one.value.column, {"lookup": index, "usual": 0.0, "others": tables[at]}) for at in one.span]
            for one, index in zip(encodings, map(self.inputs.add, lookups), strict=True)
        ]

    def run(self, cells: Mapping[int, Sequence[Any]], plain: Sequence[int] = ()) -> Any:
        """Integers and booleans arrive as float64 if the request has a gap or a fraction, and so not in `plain` columns."""

        def tensor(column: int) -> Any:
            dtype = self.inputs.dtype(column)
            if self.inputs.is_text(column):
                return text_tensor(cells[column])
            return numpy.array(cells[column], dtype if dtype.kind == "f" or column in plain else float)

        matrix = self.encode({column: tensor(column) for column in cells})
        return matrix.astype(float) if hasattr(matrix, "toarray") else numpy.asarray(matrix, float)

    def are_accepted(self, column: int, *cells: Any) -> bool:
        try:
            self.run({column: cells})
        except errors.OF_THE_REQUEST:
            return False
        return True

    def lookup(self, encoding: Encoding) -> tuple[dict[str, Any], list[Any]]:
        """Also returns a cell for each of its slots."""
        column, is_text = encoding.value.column, self.inputs.is_text(encoding.value.column)
        keys, unknown = keys_of(self.inputs, column, [*encoding.categories, *encoding.value.markers])
        others = {"empty": "" if is_text else None, "gap": math.nan, "unknown": unknown}
        others = {name: cell for name, cell in others.items() if cell is not None}
        may_be_infinite = not is_text and self.inputs.dtype(column).kind != "b"
        kind = kind_of(self.inputs, encoding), *others, math.inf in keys
        if kind not in self.accepted:
            are_all = self.are_accepted(column, *others.values())
            self.accepted[kind] = {name for name, cell in others.items() if are_all or self.are_accepted(column, cell)}
            if not may_be_infinite or self.are_accepted(column, math.inf):
                self.accepted[kind].add("infinite")
        others = {name: cell for name, cell in others.items() if name in self.accepted[kind]}
        if "empty" in others:
            keys.append(others.pop("empty"))
        elif is_text and "unknown" in others:
            raise Prevented(f"it refuses an empty text in its {self.inputs.name(column)}, but no other unknown one")
        lookup = {
            "column": column,
            "keys": {"strings" if is_text else "numbers": keys},
            "gap": None,
            "unknown": None,
            "refuses_infinite": "infinite" not in self.accepted[kind],
        }
        return lookup | {name: slot for slot, name in enumerate(others, len(keys))}, [*keys, *others.values()]

    def tables(self, encodings: Sequence[Encoding], cells: Sequence[list[Any]]) -> dict[int, list[Any]]:
        """For each column of the spans, the slots for which it is not zero, each with its number."""
        by_column = {one.value.column: own for one, own in zip(encodings, cells, strict=True)}
        owners = {at: one.value.column for one in encodings for at in one.span}
        first = self.run({column: own[:1] for column, own in by_column.items()})
        width = len(by_column) if hasattr(first, "toarray") else first.shape[1]
        count, rows = max(TRIAL_NUMBERS_MAX // max(width, 1), 1), max(map(len, cells))

        def observed(tried: dict[int, list[Any]], plain: Sequence[int] = ()) -> dict[tuple[int, int], float]:
            """Columns with fewer cells than others repeat them."""
            found = {}
            for start in range(0, rows, count):
                slots = range(start, min(start + count, rows))
                part = {column: [own[slot % len(own)] for slot in slots] for column, own in tried.items()}
                for row, at, number in entries_of(self.run(part, plain)):
                    if at in owners and start + row < len(tried[owners[at]]):
                        found[at, start + row] = number
            return found

        found = observed(by_column)
        held = {column: self.held(column, own) for column, own in by_column.items()}
        if plain := [column for column, slots in held.items() if slots]:
            # A cell that the type cannot hold is replaced by one that it can.
            stand_ins = {column: dict(zip(held[column], held[column], strict=True)) for column in plain}

            def slot_for(column: int, slot: int) -> int:
                return stand_ins[column].get(slot, held[column][0]) if column in stand_ins else slot

            tried = {one: [own[slot_for(one, slot)] for slot in range(len(own))] for one, own in by_column.items()}
            again = observed(tried, plain)
            for at, slot in found.keys() | again.keys():
                numbers = [repr(one.get((at, slot), 0.0)) for one in (found, again)]
                if slot_for(owners[at], slot) == slot and numbers[0] != numbers[1]:
                    raise Prevented(
                        f"it reads its {self.inputs.name(owners[at])} differently if another row has a missing value"
                    )
        tables: dict[int, list[Any]] = {at: [] for at in owners}
        for (at, slot), number in found.items():
            tables[at].append([slot, number])
        return tables

    def held(self, column: int, cells: Sequence[Any]) -> list[int]:
        """The places of the cells that can arrive as integers or booleans."""
        dtype = self.inputs.dtype(column)
        return [place for place, cell in enumerate(cells) if fits(cell, dtype)] if dtype.kind in "biu" else []


def entries_of(matrix: Any) -> list[tuple[int, int, float]]:
    """The row, the column and the number of each cell that is not zero."""
    if hasattr(matrix, "tocoo"):
        matrix = matrix.tocoo()
        places, numbers = (matrix.row, matrix.col), matrix.data
    else:
        places = numpy.nonzero(matrix != 0)
        numbers = matrix[places]
    return [entry for entry in zip(*(one.tolist() for one in (*places, numbers)), strict=True) if entry[2] != 0]


def kind_of(inputs: Inputs, encoding: Encoding) -> Hashable:
    """Columns of one kind refuse the same unusual values. One that was encoded or computed is a kind of its own."""
    value, feature = encoding.value, inputs.feature(encoding.value.column)
    if value.table or inputs.is_computed(value):
        return value.column
    if inputs.columns and inputs.columns[value.column].dtype is not None or feature.is_categorical:
        return value.column
    learned = list(encoding.categories)
    gaps = {type(one) for one in learned if is_missing(one)}
    present = {one for one in learned if not is_missing(one)}
    kind: tuple[Any, ...] = (
        inputs.dtype(value.column),
        getattr(encoding.categories, "dtype", None),
        tuple(map(name_of, value.ops)),
        repr((value.markers, feature.missing, feature.dtype, inputs.columns and inputs.columns[value.column].missing)),
        frozenset(gaps),
        tuple((type(one), not is_missing(one) and one in present) for one in ("", *value.fills)),
    )
    return kind


def keys_of(inputs: Inputs, column: int, categories: Any) -> tuple[list[Any], Any]:
    """The categories that a request can hold, apart from "", and a value that is none of them, if there is one."""
    if inputs.feature(column).has_times:
        raise Prevented(f"its {inputs.name(column)} holds dates or durations")
    values = all_request_values(categories)
    if inputs.is_text(column):
        texts = list(dict.fromkeys(str(value) for value in values if isinstance(value, str) and value))
        return texts, max(texts, key=len, default="") + "?"
    dtype = inputs.dtype(column)
    keys = [float(value) for value in values if not isinstance(value, str)]
    if any(abs(key) >= KEY_MAX for key in keys):
        raise Prevented(f"its {inputs.name(column)} has categories beyond 2^53")
    keys = [key for key in dict.fromkeys(keys) if not math.isnan(key) and (dtype.kind in "iu" or fits(key, dtype))]
    if inputs.is_single(column):
        keys = list(dict.fromkeys(float(numpy.float32(key)) for key in keys))
    known = set(keys)
    candidates = range(2) if dtype.kind == "b" else itertools.count()
    return keys, next((float(number) for number in candidates if number not in known), None)


def fits(number: float, dtype: Any) -> bool:
    """Whether a tensor of this type can hold the number."""
    return bool(numpy.array(number).astype(dtype).item() == number)
