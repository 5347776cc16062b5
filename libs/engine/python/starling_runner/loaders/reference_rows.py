"""Compares the runner with the library itself, on rows that have every category as the object that was learned.

The native engine is then compared with the runner on the same rows, so neither can vouch for its own mistake.
"""

import itertools
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy
import pandas

from ..loaded import Loaded
from ..serving import arrays
from ..serving.columns import Column, Table
from ..serving.json_values import is_missing
from ..serving.large_integers import is_large
from ..serving.wire import MISSING_TEXT
from .categories import request_values
from .features import Feature, listed
from .trials import answer_of, are_equal

CALL_ROWS = 1024
# A model with more categories, or a slower one, is compared on its first ones.
ROWS_MAX = 4096
SECONDS_MAX = 5
# The runner and the library do the same arithmetic, but perhaps on another layout in memory.
TOLERANCE = 1e-6

# For each category, the object that was learned and the value that a request has for it.
Pairs = list[tuple[Any, Any]]


@dataclass(frozen=True)
class Comparison:
    loaded: Loaded
    # The model's own method, and the function that gives the rows of a request its columns.
    library: Callable[[Any], Any]
    arrange: Callable[[Any], Any]
    features: dict[Any, Feature]

    def tensors(self, varied: dict[Any, Pairs], rows: range) -> list[Any]:
        """The request. The columns that are not varied repeat the sample."""
        form: Table = self.loaded.form
        parts = form.parts(self.loaded.samples[0].head(CALL_ROWS))
        return [
            tensor_of(column, [value for _, value in cycled(varied[column.label], rows)])
            if column.label in varied
            else as_received(column, part[numpy.array(rows) % len(part)])
            for column, part in zip(form.columns, parts.values(), strict=True)
        ]

    def agrees(self, varied: dict[Any, Pairs], rows: range) -> bool:
        """Rows that the library itself refuses show nothing."""
        table = self.arrange(self.loaded.form.build(self.tensors({}, rows)))
        for label, pairs in varied.items():
            table[label] = as_learned(self.features[label], [learned for learned, _ in cycled(pairs, rows)])
        expected = answer_of([self.library], table)
        found = answer_of(
            [lambda parts: self.loaded.predict(self.loaded.form.build(parts))], self.tensors(varied, rows)
        )
        return expected is None or are_equal(found, expected, TOLERANCE, TOLERANCE)


def checked(
    loaded: Loaded, library: Callable[[Any], Any], arrange: Callable[[Any], Any], features: dict[Any, Feature]
) -> Loaded:
    """Adds the reference rows, and notes about the categories that requests miss."""
    columns = [one for one in loaded.form.columns if one.label in features and is_encoded(features[one.label], one)]
    varied = {column.label: pairs_of(features[column.label], column) for column in columns}
    unreachable = [label for label, pairs in varied.items() if len(pairs) < len(features[label].categories)]
    for label in (label for label in varied if features[label].integer_type(label)):
        # No tensor holds a missing value together with large integers.
        varied[label] = [pair for pair in varied[label] if pair[1] is not None]
    varied = {label: pairs for label, pairs in varied.items() if pairs}
    comparison, end = Comparison(loaded, library, arrange, features), time.monotonic() + SECONDS_MAX
    count = min(max(map(len, varied.values()), default=0), ROWS_MAX)
    differing: list[Any] = []
    for start in range(0, count, CALL_ROWS):
        rows = range(start, min(start + CALL_ROWS, count))
        if not comparison.agrees(varied, rows):
            in_time = itertools.takewhile(lambda _: time.monotonic() < end, varied)
            differing = [one for one in in_time if not comparison.agrees({one: varied[one]}, rows)] or list(varied)
        if differing or time.monotonic() > end:
            break
    if unreachable:
        detail = (
            f"the model has learned categories in {names(unreachable)} that no request can hold, such as both None "
            "and NaN; train it on texts or numbers with one kind of missing value, or convert them in a model.py"
        )
        loaded = replace(loaded, details=[*loaded.details, detail])
    if differing:
        problem = (
            f"the model predicts differently for the categories that it has learned in {names(differing)} than for "
            "their values in a request; give a sample with the types of the training data, or convert them in a model.py"
        )
        return replace(loaded, problems=[*loaded.problems, problem], misread=differing)
    return replace(loaded, reference_rows=comparison.tensors(varied, range(count)) if count else ())


def is_encoded(feature: Feature, column: Column) -> bool:
    """CatBoost stores only hashes of its categories."""
    return feature.categories is not None and not feature.takes_digits and not column.depth and column.kind != "json"


def pairs_of(feature: Feature, column: Column) -> Pairs:
    """Leaves out the categories that have no value, or the same one as another."""
    by_value: dict[Any, Any] = {}
    for category in feature.categories:
        if is_missing(category) and (category is None) == (feature.missing is None):
            by_value.setdefault(None, category)
        for value in values_for(category, column):
            by_value.setdefault(value, category)
    return [(category, value) for value, category in by_value.items()]


def values_for(category: Any, column: Column) -> Iterator[Any]:
    """The usual value of a category in the type of its input, if it has one."""
    if column.kind == "bytes" and isinstance(category, bytes):
        yield category
        return
    for value in request_values(category)[:1]:
        if column.kind != "number":
            yield str(value)
        elif not isinstance(value, str):
            yield float(value) if column.stored.kind == "f" else value


def cycled(pairs: Pairs, rows: range) -> Pairs:
    return [pairs[row % len(pairs)] for row in rows]


def tensor_of(column: Column, values: Sequence[Any]) -> Any:
    """Integers and booleans arrive as floats if there is a gap or a fraction among them."""
    if column.kind != "number":
        return as_received(column, arrays.of_objects([MISSING_TEXT if one is None else one for one in values]))
    floats = numpy.array([numpy.nan if one is None else one for one in values], float)
    with numpy.errstate(invalid="ignore"):
        is_held = column.stored.kind == "f" or (floats.astype(column.stored) == floats).all()
    is_held = is_held or None not in values and any(map(is_large, values))
    return numpy.array([numpy.nan if one is None else one for one in values], column.stored) if is_held else floats


def as_received(column: Column, tensor: Any) -> Any:
    if column.kind == "number":
        return tensor
    cells = [cell if isinstance(cell, bytes) else str(cell).encode(errors="replace") for cell in tensor.flat]
    return arrays.of_objects(cells).reshape(tensor.shape)


def as_learned(feature: Feature, cells: list[Any]) -> Any:
    if feature.is_categorical:
        return pandas.Categorical(cells, feature.categories)
    is_typed = feature.category_type is not None and feature.category_type.kind not in "SU"
    return pandas.Series(cells, dtype=feature.category_type if is_typed else object)


def names(labels: Sequence[Any]) -> str:
    return listed([f"'{label}'" for label in labels])
