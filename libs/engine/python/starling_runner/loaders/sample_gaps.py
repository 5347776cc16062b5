"""Decides whether a RareLabelEncoder of feature-engine gets None or NaN for a missing string.

It groups None with the rare labels and passes NaN on, so the next encoder shows which of the two it got in training.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy

from ..loaded import Version
from ..serving.json_values import is_missing
from . import encoders, samples
from .features import Feature, listed
from .independence import package_of
from .trials import answer_of, are_equal

ROWS_MAX = 64


def inputs_needing_none(model: Any, predict: Callable[[Any], Any], sample: Any, version: Version) -> list[Any]:
    """`predict` passes both kinds of missing value on."""
    shown = dict(grouped_columns(model)) if "feature_engine" in sys.modules else {}
    # If an earlier step has renamed a column, it may come from any input.
    renamed = {was_none for name, was_none in shown.items() if name not in sample}
    labels = [label for label in sample if (label in shown or renamed) and sample[label].dtype.kind == "O"]
    complete = sample.head(ROWS_MAX).copy()
    for label in labels:
        if sample[label].count():
            complete[label] = complete[label].where(complete[label].notna(), sample[label].dropna().iloc[0])

    def prediction(label: Any, missing: Any) -> Any:
        rows = complete.astype({label: object})
        rows.loc[:, label] = missing
        return answer_of([predict], rows)

    decided: dict[Any, bool | None] = {}
    for label in labels:
        with_none, with_nan = prediction(label, None), prediction(label, numpy.nan)
        if with_none is None or are_equal(with_none, with_nan):
            continue
        # Only a sample of the Python client states which of the two it had.
        stated = samples.listed_types().get(label)
        if with_nan is None:
            decided[label] = True
        elif stated and (sample[label].isna().any() or stated["dtype"] != "object"):
            decided[label] = bool(stated.get("has_none"))
        else:
            decided[label] = shown.get(label, next(iter(renamed)) if len(renamed) == 1 else None)

    if unknown := [f"'{label}'" for label, was_none in decided.items() if was_none is None]:
        text = (
            f"its RareLabelEncoder treats None and NaN in {listed(unknown)} differently, and no later step shows which "
            "of them it was trained on; push it through the Python client, with rows that have such a missing value "
            "there: `cluster.push(NAME, model, sample=rows)`"
        )
        version.refuse_or_warn(text, text)
    return [label for label, was_none in decided.items() if was_none]


def grouped_columns(model: Any) -> Iterator[tuple[Any, bool | None]]:
    """Yields each column of a RareLabelEncoder that takes missing values, and whether it had None, if that is known."""
    later: dict[int, list[Any]] = {}
    for part in encoders.objects_within(model):
        steps = encoders.steps_of(part)
        for index, step in enumerate(steps):
            later.setdefault(id(step), steps[index + 1 :])
        if type(part).__name__ == "RareLabelEncoder" and getattr(part, "missing_values", None) == "ignore":
            for name in getattr(part, "variables_", ()):
                yield name, had_none(model, part, name, later[id(part)])


def had_none(model: Any, grouper: Any, name: Any, later: Sequence[Any]) -> bool | None:
    frequent = grouper.encoder_dict_[name]
    # In a column with few labels it keeps all, also a missing one.
    if kept := [label for label in frequent if is_missing(label)]:
        return any(label is None for label in kept)

    # The constant of an earlier imputer has become a label.
    parts, after = list(encoders.objects_within(model)), set(map(id, encoders.objects_within(later)))
    constants = [part for part in parts if id(part) not in after and getattr(part, "strategy", None) == "constant"]
    if any(fill in frequent for part in constants for fill in fills_of(part, name)):
        return False

    learned = categories_after(name, list(grouper.feature_names_in_), later)
    if learned is None:
        return None
    fills = [fill for part in parts for fill in fills_of(part, name)]
    if grouper.replace_with not in learned or any(is_missing(label) for label in learned):
        return False
    if any(fill in frequent for fill in fills):
        # An imputer has made a missing value look like any other.
        return None
    return not any(fill in learned for fill in fills)


def fills_of(step: Any, name: Any) -> list[Any]:
    """The strings that an imputer may put into a column."""
    if package_of(type(step)) not in ("sklearn", "feature_engine"):
        return []
    fills = [getattr(step, "imputer_dict_", {}).get(name), *getattr(step, "statistics_", ())]
    return [fill for fill in fills if isinstance(fill, str)]


def categories_after(name: Any, names: list[Any], later: Sequence[Any]) -> list[Any] | None:
    """The values that the next encoder of a column got in training; None unless it has stored them all."""
    is_filled = False
    for index, step in enumerate(later):
        names = list(getattr(step, "feature_names_in_", names))
        if package_of(type(step)) != "feature_engine":
            return categories_in(name, names, later[index:]) if name in names else None
        is_filled |= bool(fills_of(step, name))
        if name in getattr(step, "encoder_dict_", ()):
            # These encoders leave out NaN if they ignore it, and `OneHotEncoder` may leave out labels.
            ignores_nan = getattr(step, "missing_values", None) == "ignore" and not is_filled
            is_partial = any(getattr(step, one, None) for one in ("top_categories", "drop_last", "drop_last_binary"))
            learned = list(step.encoder_dict_[name])
            is_complete = not (ignores_nan or is_partial or type(step).__name__ == "RareLabelEncoder")
            return learned if is_complete or any(map(is_missing, learned)) else None
    return None


def categories_in(name: Any, names: list[Any], steps: Sequence[Any]) -> list[Any] | None:
    features = [Feature(one, is_dropped=True) for one in names]
    sources: encoders.Sources = [encoders.Source(index) for index in range(len(names))]
    for step in steps:
        sources = encoders.follow(step, sources, features)
    feature = features[names.index(name)]
    if feature.categories is None or feature.is_categorical:
        return None
    # category_encoders lists NaN also if it has not seen it, and then with the code -2.
    of_package = (part for part in encoders.objects_within(steps) if package_of(type(part)) == "category_encoders")
    mappings = (entry for part in of_package if type(part).__name__ == "OrdinalEncoder" for entry in part.mapping)
    is_unseen = any(entry["col"] == name and entry["mapping"].get(numpy.nan) == -2 for entry in mappings)
    return [label for label in feature.categories if not (is_unseen and is_missing(label))]
