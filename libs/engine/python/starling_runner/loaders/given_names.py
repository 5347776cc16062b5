"""Observes the names of the columns behind a project's own step, which may add, drop, rename or reorder them, whatever
its `get_feature_names_out` returns."""

import contextlib
import warnings
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy

from ..loaded import Version
from . import estimators, independence, step_links, ways
from .features import same_name

ROWS = 16


def are_needed(earlier: Sequence[Any]) -> bool:
    """Whether these steps leave the names of their result open."""
    return bool(earlier) and (bool(independence.doubt_about(list(earlier))) or not step_links.names_out(earlier[-1]))


def observe(linked: Sequence[tuple[str, Any]], version: Version) -> list[str]:
    """The steps get the sample as a model that begins with them would. Empty if they fail, or give no distinct names."""
    from sklearn.pipeline import Pipeline

    names: list[str] = []

    def record(rows: Any) -> Any:
        result = rows.copy()
        for _, step in linked:
            result = step.transform(result)
        names[:] = map(str, result.columns if hasattr(result, "iloc") and result.ndim == 2 else ())
        return numpy.zeros(len(rows))

    estimator = replace(estimators.described(Pipeline(list(linked))), predict=record, scores={})
    for tries_types in (False, True):
        for way in ways.new_ways(ways.base_of(estimator), estimator, version, tries_types):
            with warnings.catch_warnings(), contextlib.suppress(Exception):
                warnings.simplefilter("ignore")
                loaded = way()
                loaded.predict(loaded.samples[0][:ROWS].copy())
                return names if len(set(names)) == len(names) else []
    return []


def check_positions(given: Sequence[str], taken: Sequence[str], step: str, version: Version) -> None:
    """For a step that takes its columns by position, because some of its names are missing. The others must agree."""
    known = set(map(same_name, taken))
    if len(given) != len(taken) or not step_links.has_own_names(taken):
        return
    for ours, theirs in zip(given, taken, strict=True):
        if same_name(ours) != same_name(theirs) and same_name(ours) in known:
            fault = (
                f"the step '{step}' does not get all the names that it was trained with, and would take the column "
                f"'{ours}' for '{theirs}'; if the columns were renamed between the steps, {step_links.USE_CODE}"
            )
            version.refuse_or_warn(fault, f"The model's predictions may be wrong, because {fault}.")
            return
