"""Finds by trial whether code that does not describe its columns reads them as numbers or as text.

A code such as 43 may be either, and an encoder that knows "43" silently takes 43 for an unknown category. So each such
column is predicted in both forms, and gets the form whose values move the prediction.
"""

import re
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import numpy
import pandas

from .features import listed
from .trials import Answer, answer_of, are_equal

# Rows in each call, and thus most values that are tried at once.
ROWS = 16
# The columns that are left after this time keep their types.
SECONDS_MAX = 10
# Most columns that are tried as text one by one, if the model fails on the sample as it was read.
REPAIRS_MAX = 16
USUAL_VALUES = ["0", "1", "2", "3", "5", "10", "40", "100", "2000", "50000"]
WORDS = ["a", "two words", "A-1"]
DIGITS = re.compile(r"-?\d+")


class Trial:
    """After `run`, `sample` has the types that were found, and `optional` the columns that the model does not need."""

    def __init__(
        self, methods: Sequence[Callable[[Any], Any]], sample: Any, written: Any, hints: Mapping[str, list[Any]]
    ) -> None:
        """`methods` are `predict` and further scores. `written` is the sample with its numbers as text, or None if
        the sample was made up. `hints` are values to try, by the name of a column."""
        self.methods = methods
        self.sample = sample.copy()
        self.written = written
        self.hints = {name: texts_of(known) for name, known in hints.items()}
        self.optional: list[Any] = []
        # As in `Loaded`.
        self.details: list[str] = []
        self.problems: list[str] = []

    def run(self, labels: Sequence[Any], typed: Collection[str]) -> None:
        """Tries the columns with these labels. `typed` names those whose types the sample states."""
        end = time.monotonic() + SECONDS_MAX
        open_labels = [label for label in labels if self.may_be_either(label)]
        if not self.make_work(open_labels):
            return
        unclear, ambiguous = [], []
        for label in labels:
            is_late = time.monotonic() > end
            if not is_late and self.is_unneeded(label):
                self.optional.append(label)
                if self.written is None:
                    self.sample = self.with_texts([label])
                    unclear.append(label)
            elif label in open_labels and (is_late or not self.find_type(label)):
                unclear.append(label)
                if not is_late and str(label) not in typed and self.depends_on_type(label):
                    ambiguous.append(f"'{label}'")
        if ambiguous:
            self.problems.append(
                f"it predicts differently for {listed(ambiguous)} as numbers and as text, and nothing shows which it was "
                "trained with. Give training rows with their types, by `--sample rows.parquet`"
            )
        advice = "give a sample with typical rows" if self.written is None else "convert it in a model.py"
        for is_text, form in ((False, "numbers"), (True, "text")):
            if names := [f"'{label}'" for label in unclear if self.is_text(label) == is_text]:
                self.details.append(
                    f"neither the file nor trial predictions show whether the model takes {listed(names)} as numbers "
                    f"or as text, and it gets {form}; if it was trained otherwise, {advice}"
                )

    def is_text(self, label: Any) -> bool:
        return bool(self.sample[label].dtype.kind not in "biuf")

    def may_be_either(self, label: Any) -> bool:
        """Words, dates and booleans in a sample leave no doubt, and fractions only if an encoder knows texts."""
        if self.written is None:
            return True
        values = self.sample[label].dropna()
        if values.dtype.kind in "iuf":
            return str(label) in self.hints or bool((values % 1 == 0).all())
        return len(values) > 0 and all(isinstance(cell, str) and DIGITS.fullmatch(cell) for cell in values)

    def with_texts(self, labels: Sequence[Any]) -> Any:
        sample = self.sample.copy()
        for label in labels:
            made_up = numpy.resize(numpy.array(self.hints.get(str(label)) or WORDS, object), len(sample))
            sample[label] = made_up if self.written is None else self.written[label]
        return sample

    def make_work(self, labels: Sequence[Any]) -> bool:
        """Looks for types with which the model answers at all."""
        hinted = [label for label in labels if str(label) in self.hints]
        for texts in [[], hinted, labels, *([*hinted, label] for label in labels[:REPAIRS_MAX])]:
            sample = self.with_texts(texts)
            if self.answer(sample.head(ROWS)) is not None:
                self.sample = sample
                return True
        return False

    def is_unneeded(self, label: Any) -> bool:
        """A column may matter only in rows that no trial has, so the model must also work without it."""
        rows = self.sample.head(ROWS)
        without = self.answer(rows.drop(columns=[*self.optional, label]))
        if without is None or len(self.optional) + 1 == rows.shape[1] or not are_equal(without, self.answer(rows)):
            return False
        return not any(
            self.moves(label, form) for values in self.values(label) for form in (values, numbers_of(values))
        )

    def find_type(self, label: Any) -> bool:
        """Gives the column its type, and returns whether that is certain."""
        groups = self.values(label)
        dtype = int if self.sample[label].dtype.kind in "iu" else float
        texts_move = any(self.moves(label, values) for values in groups)
        numbers_move = any(self.moves(label, numbers_of(values, dtype)) for values in groups)
        is_text, is_certain = texts_move, True
        if texts_move and numbers_move:
            digits = [text for text in groups[0] or USUAL_VALUES if DIGITS.fullmatch(text)]
            forms = (digits, numbers_of(digits, int), numbers_of(digits))
            as_texts, as_integers, as_floats = (self.answer_for(label, form) for form in forms)
            # Code that converts to text reads 43 as "43". But a gap in another row makes it 43.0, which is unknown.
            is_text = self.is_text(label) or are_equal(as_texts, as_integers) and not are_equal(as_texts, as_floats)
            is_certain = not digits or are_equal(as_texts, as_integers)
        elif not texts_move and not numbers_move:
            # A model that refuses words takes numbers, and then also their digits.
            is_text, is_certain = self.is_text(label), self.answer_for(label, WORDS) is None
        if is_text != self.is_text(label):
            changed = self.with_texts([label]) if is_text else self.with_numbers(label)
            if self.answer(changed.head(ROWS)) is None:
                return False
            self.sample = changed
        return is_certain

    def depends_on_type(self, label: Any) -> bool:
        """Whether the model takes the same digits as text and as numbers, and predicts differently for them."""
        digits = [text for text in self.values(label)[0] or USUAL_VALUES if DIGITS.fullmatch(text)]
        as_texts, as_integers = (self.answer_for(label, form) for form in (digits, numbers_of(digits, int)))
        return as_texts is not None and as_integers is not None and not are_equal(as_texts, as_integers)

    def with_numbers(self, label: Any) -> Any:
        sample = self.sample.copy()
        numbers = pandas.to_numeric(sample[label], errors="coerce")
        sample[label] = numbers if self.written is not None else numbers.fillna(1).astype(float)
        return sample

    def values(self, label: Any) -> list[list[str]]:
        """Groups of values to try. An encoder may refuse a whole call for one value that it does not know."""
        own = [] if self.written is None else texts_of(self.written[label].head(1000).tolist())
        return [own, self.hints.get(str(label), []), USUAL_VALUES, WORDS]

    def moves(self, label: Any, values: Any) -> bool:
        """Whether the predictions change if the rows exchange their values."""
        first = self.answer_for(label, values) if len(values) > 1 else None
        second = first and self.answer_for(label, numpy.roll(values, 1))
        return second is not None and not are_equal(first, second)

    def answer_for(self, label: Any, values: Any) -> Answer:
        if not len(values):
            return None
        rows = self.sample.iloc[numpy.arange(ROWS) % len(self.sample)].reset_index(drop=True)
        cells = numpy.resize(values, ROWS)
        rows[label] = cells.astype(object) if cells.dtype.kind == "U" else cells
        return self.answer(rows)

    def answer(self, rows: Any) -> Answer:
        return answer_of(self.methods, rows)


def texts_of(values: Sequence[Any]) -> list[str]:
    """Some of the distinct values, from the whole list."""
    texts = list(
        dict.fromkeys(str(value) for value in values if isinstance(value, (str, int, float)) and not pandas.isna(value))
    )
    return texts[:: len(texts) // ROWS + 1]


def numbers_of(texts: Sequence[str], dtype: Any = float) -> Any:
    numbers = pandas.to_numeric(pandas.Series(texts, dtype=object), errors="coerce").dropna().to_numpy()
    if dtype is int and numbers.dtype.kind in "iu":
        return numbers
    numbers = numbers.astype(float)
    return numbers.astype(dtype) if (abs(numbers) < 2**53).all() and (numbers % 1 == 0).all() else numbers
