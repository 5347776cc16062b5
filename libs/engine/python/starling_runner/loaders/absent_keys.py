"""Finds the value that means the same to a DictVectorizer's model as a key that a record leaves out. The node puts it
there, so that a batch, the wire and a plan need no second kind of gap."""

import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy

from ..errors import NotServable
from ..loaded import SAMPLE_NEEDED, Version
from ..serving import answers
from . import encoders, samples
from .features import Estimator, Feature, made_up_rows
from .independence import package_of

# As `Substitute` in libs/tensors/src/missing.rs has them. A text is `{"text": ...}`.
ZERO, MISSING_NUMBER, MISSING_TEXT, NOTHING = "zero", "missing_number", "missing_text", "nothing"
ROWS_MAX = 8
# Most values in the records of the trial, unless each key has only one record.
VALUES_MAX = 200_000
# Most keys that are tried together. The cost of a trial grows with the square of this number.
TRIED_KEYS_MAX = 200
# As in libs/domain/src/models/signature.rs.
INPUTS_MAX, NAME_BYTES_MAX, NAMES_BYTES_MAX = 20_000, 1024, 2 << 20
# Nodes below this feature level take only the keys of a sample, or up to 1,000 keys without one.
ALL_KEYS_SINCE, EARLIER_KEYS_MAX = 21, 1000


def check_count(keys: Sequence[Feature], version: Version) -> None:
    """For a model without a sample."""
    if len(keys) > INPUTS_MAX:
        raise NotServable(f"it has {len(keys):,} keys, and a version can have {INPUTS_MAX:,} inputs; {SAMPLE_NEEDED}")
    if len(keys) > EARLIER_KEYS_MAX:
        version.require_level(ALL_KEYS_SINCE, f"a DictVectorizer with {len(keys):,} keys and no sample")


def with_all_keys(estimator: Estimator, sample: Any, version: Version) -> tuple[Any, list[str]]:
    """Adds the keys that the sample lacks, with their substitutes as values. Also returns details of the version."""
    import pandas

    separator = encoders.first_step(estimator.model).separator
    present = {str(label).partition(separator)[0] for label in sample}
    lacking = [key for key in estimator.features(()) or () if key.name not in present]
    if version.inputs:
        registered = {spec["name"] for spec in version.inputs}
        added = [key for key in lacking if key.name in registered]
    else:
        sizes = [len(str(name).encode(errors="replace")) for name in [*sample, *(key.name for key in lacking)]]
        fits = len(sizes) <= INPUTS_MAX and max(sizes) <= NAME_BYTES_MAX and sum(sizes) <= NAMES_BYTES_MAX
        added = lacking if fits and version.lowest_level >= ALL_KEYS_SINCE and not version.follows_a_model else []

    if added:
        typed = made_up_rows(added)
        columns = {
            label: numpy.full(len(sample), value_of(substitute), float if typed[label].dtype.kind == "f" else object)
            for label, substitute in proposed(estimator.model, typed, list(typed)).items()
        }
        sample = pandas.concat([sample, pandas.DataFrame(columns, index=sample.index)], axis=1)
    left_out = len(lacking) - len(added)
    detail = f"{left_out:,} keys of the DictVectorizer are not in the sample, and are not inputs."
    return sample, [detail] if left_out else []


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
    values_per_row = max(len(substitutes) * min(len(substitutes), TRIED_KEYS_MAX), 1)
    complete = rows.head(max(1, min(ROWS_MAX, VALUES_MAX // values_per_row))).to_dict("records")
    tried = [label for label, substitute in substitutes.items() if substitute != NOTHING]

    def are_right(labels: Sequence[Any], records: list[dict[Any, Any]]) -> bool:
        pairs = list(itertools.product(labels, records))
        without = [{key: value for key, value in record.items() if key != label} for label, record in pairs]
        with_it = [record | {label: value_of(substitutes[label])} for label, record in pairs]
        try:
            expected = answers.fields_of(predict(without))
            return all(is_close(values, expected[name]) for name, values in answers.fields_of(predict(with_it)).items())
        except Exception:  # noqa: BLE001 - each library has its own exceptions
            return False

    def wrong_among(labels: Sequence[Any], records: list[dict[Any, Any]]) -> list[Any]:
        if are_right(labels, records):
            return []
        half = len(labels) // 2
        return wrong_among(labels[:half], records) + wrong_among(labels[half:], records) if half else list(labels)

    failed = []
    for start in range(0, len(tried), TRIED_KEYS_MAX):
        group = tried[start : start + TRIED_KEYS_MAX]
        others = set(tried).difference(group)
        failed += wrong_among(group, [{key: row[key] for key in row if key not in others} for row in complete])
    return substitutes | dict.fromkeys(failed, NOTHING)


def is_close(one: Any, other: Any) -> bool:
    one, other = (numpy.asarray(values.toarray() if hasattr(values, "toarray") else values) for values in (one, other))
    return bool(numpy.allclose(one, other, equal_nan=True) if one.dtype.kind == "f" else numpy.array_equal(one, other))
