"""Exports the steps that reduce the number of features: selectors and projections."""

from collections.abc import Sequence
from typing import Any

import numpy

from .inputs import Value
from .rows import FINITE, Rows

SELECTORS = ["GenericUnivariateSelect", "RFE", "RFECV", "SequentialFeatureSelector", "VarianceThreshold"]
SELECTORS += [f"Select{name}" for name in ("KBest", "Percentile", "Fpr", "Fdr", "Fwe", "FromModel")]


def selected(selector: Any, rows: Rows) -> Sequence[Value]:
    """A selector checks all its columns, also those that it drops."""
    is_kept = selector.get_support().tolist()
    refusals = rows.refusals_of(selector.transform)
    kept = []
    for value, is_this_kept in zip(rows.numbers(len(is_kept)), is_kept, strict=True):
        # A term is always finite.
        checked = value if value.term and not value.ops else value.then(*refusals)
        if is_this_kept:
            kept.append(checked)
        else:
            rows.inputs.drop(checked)
    return kept


def projected(step: Any, rows: Rows) -> Sequence[Value]:
    components = step.components_
    rows.require_double(components)
    means = getattr(step, "mean_", numpy.zeros(components.shape[1]))
    bases = (-means @ components.T).tolist()
    values = rows.inputs.project(rows.numbers(components.shape[1]), components, bases, *FINITE)
    if not getattr(step, "whiten", False):
        return values
    scales = numpy.sqrt(step.explained_variance_).clip(numpy.finfo(step.explained_variance_.dtype).eps)
    return [value.then({"divide": float(scale)}) for value, scale in zip(values, scales, strict=True)]


TRANSFORMERS = {
    **{f"sklearn.{name}": selected for name in SELECTORS},
    **{f"sklearn.{name}": projected for name in ("PCA", "IncrementalPCA", "TruncatedSVD")},
}
