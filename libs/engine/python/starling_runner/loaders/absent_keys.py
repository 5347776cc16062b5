"""Finds the value that means the same to a DictVectorizer's model as a key that a record leaves out. The node puts it
there, so that a batch, the wire and a plan need no second kind of gap."""

import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy

from ..serving import answers
from . import encoders, samples
from .independence import package_of

# As `Substitute` in libs/tensors/src/missing.rs has them. A text is `{"text": ...}`.
ZERO, MISSING_NUMBER, MISSING_TEXT, NOTHING = "zero", "missing_number", "missing_text", "nothing"
ROWS_MAX = 8
# Most values in the records of the trial, unless each key has only one record.
VALUES_MAX = 200_000


def proposed(model: Any, sample: Any, labels: Sequence[Any]) -> dict[Any, Any]:
    """A substitute for each of these columns. One with lists or dates gets none, if a gap is as good as no key."""
    from ..serving.columns import Column

    vectorizer = encoders.first_step(model)
    known, of_number = vectorizer.vocabulary_, MISSING_NUMBER if has_sparse_xgboost(model, vectorizer) else ZERO
    found: dict[Any, Any] = {}
    for label in labels:
        column = Column.of(label, sample[label])
        # The vectorizer takes a gap for a number, and ignores a number under a key that has never had one.
        has_numbers = str(label) in known
        if column.depth or column.kind not in ("number", "text"):
            found |= {label: NOTHING} if has_numbers else {}
        elif column.kind == "number":
            found[label] = of_number if has_numbers else MISSING_NUMBER
        else:
            texts = ("?" * length for length in itertools.count())
            unknown = next(text for text in texts if f"{label}{vectorizer.separator}{text}" not in known)
            found[label] = {"text": unknown} if has_numbers else MISSING_TEXT
    return found


def has_sparse_xgboost(model: Any, vectorizer: Any) -> bool:
    """XGBoost takes what a sparse matrix does not store for missing, and the vectorizer stores the zeros that it gets."""
    if not vectorizer.sparse or all(package_of(type(part)) != "xgboost" for part in encoders.objects_within(model)):
        return False
    rows: Any = [{}]
    try:
        for step in encoders.steps_of(getattr(model, "best_estimator_", model))[:-1]:
            rows = step.transform(rows)
    except Exception:  # noqa: BLE001 - the trial decides then
        return True
    return isinstance(rows, list) or hasattr(rows, "toarray")


def value_of(substitute: Any) -> Any:
    return substitute["text"] if isinstance(substitute, dict) else 0 if substitute == ZERO else math.nan


def filled(sample: Any, substitutes: dict[Any, Any]) -> Any:
    """The sample, with the substitutes where its file leaves a key out."""
    written, sample = samples.records(), sample.copy()
    for label, substitute in substitutes.items() if len(written) == len(sample) else ():
        is_absent = numpy.array([str(label) not in row for row in written])
        if is_absent.any() and (substitute == ZERO or isinstance(substitute, dict)):
            sample[label] = sample[label].mask(is_absent, value_of(substitute))
    return sample


def checked(substitutes: dict[Any, Any], predict: Callable[[Any], Any], rows: Any) -> dict[Any, Any]:
    """Compares each substitute with the library's answer for records without the key. `rows` are prepared."""
    records = rows.head(max(1, min(ROWS_MAX, VALUES_MAX // max(len(substitutes), 1) ** 2))).to_dict("records")

    def are_right(labels: Sequence[Any]) -> bool:
        pairs = list(itertools.product(labels, records))
        without = [{key: value for key, value in record.items() if key != label} for label, record in pairs]
        with_it = [record | {label: value_of(substitutes[label])} for label, record in pairs]
        try:
            expected = answers.fields_of(predict(without))
            return all(is_close(values, expected[name]) for name, values in answers.fields_of(predict(with_it)).items())
        except Exception:  # noqa: BLE001 - each library has its own exceptions
            return False

    def wrong_among(labels: Sequence[Any]) -> list[Any]:
        if not labels or are_right(labels):
            return []
        half = len(labels) // 2
        return wrong_among(labels[:half]) + wrong_among(labels[half:]) if half else list(labels)

    return substitutes | dict.fromkeys(
        wrong_among([one for one in substitutes if substitutes[one] != NOTHING]), NOTHING
    )


def is_close(one: Any, other: Any) -> bool:
    one, other = (numpy.asarray(values.toarray() if hasattr(values, "toarray") else values) for values in (one, other))
    return bool(numpy.allclose(one, other, equal_nan=True) if one.dtype.kind == "f" else numpy.array_equal(one, other))
