"""Exports the steps that reduce the number of features: selectors and projections."""

import math
from collections.abc import Sequence
from typing import Any

import numpy

from .export_inputs import Value
from .export_rows import FINITE, Rows, dtype_of

SELECTORS = ["GenericUnivariateSelect", "RFE", "RFECV", "SequentialFeatureSelector", "VarianceThreshold"]
SELECTORS += [f"Select{name}" for name in ("KBest", "Percentile", "Fpr", "Fdr", "Fwe", "FromModel")]


def selected(selector: Any, rows: Rows) -> Sequence[Value]:
    """A selector checks all its columns, also those that it drops."""
    is_kept = selector.get_support().tolist()
    unusual = {"refuse_infinite": math.inf, "refuse_gap": math.nan}
    refusals = [op for op, number in unusual.items() if is_refused(selector, rows, number)]
    kept = []
    for value, is_this_kept in zip(rows.numbers(len(is_kept)), is_kept, strict=True):
        # A term is always finite.
        checked = value if value.term and not value.ops else value.then(*refusals)
        if is_this_kept:
            kept.append(checked)
        else:
            rows.inputs.drop(checked)
    return kept


def is_refused(selector: Any, rows: Rows, number: float) -> bool:
    """That depends on the selector's estimator, and on the containers that it gets and gives."""
    is_of_objects = not rows.labels and dtype_of(rows.example).kind == "O"
    tried = numpy.full((1, len(rows.values)), number, object if is_of_objects else float)
    try:
        selector.transform(type(rows.example)(tried, columns=rows.labels) if rows.labels else tried)
    except ValueError:
        return True
    return False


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
