"""Exports the steps that prepare the columns in a pipeline of scikit-learn.

Each step that is supported makes every feature from a single input column, so a plan needs no graph.
"""

import itertools
import math
import numbers
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy

from .export_inputs import Rows, Value, dtype_of
from .export_scalers import scaled
from .plan_file import Prevented, Step, exact_class, other_class, part
from .wire import is_missing


def transformed(step: Any, rows: Rows) -> Rows:
    """The rows after a step of a pipeline or a branch of a ColumnTransformer."""
    if step is None or isinstance(step, str) and step == "passthrough":
        return rows
    name = exact_class(step)
    if name == "sklearn.Pipeline":
        return through_steps(step.steps, rows)
    if name not in TRANSFORMERS:
        raise other_class(step)
    if not getattr(step, "copy", True):
        # The export runs the steps again and again on the same rows.
        raise Prevented("it changes its input in place (`copy=False`)")
    return rows.after(step.transform, TRANSFORMERS[name](step, rows))


def through_steps(steps: Sequence[tuple[str, Any]], rows: Rows) -> Rows:
    for name, step in steps:
        with part(f"its step '{name}'"):
            rows = transformed(step, rows)
    return rows


def branches(transformer: Any, rows: Rows) -> Sequence[Value]:
    if transformer.transformer_weights:
        raise Prevented("it has `transformer_weights`")
    names = getattr(transformer, "feature_names_in_", None)
    by_label = {label: place for place, label in enumerate(rows.labels)}
    values: list[Value] = []
    unused = set(range(len(rows.values)))
    for name, branch, _ in transformer.transformers_:
        places = transformer._transformer_to_input_indices[name]
        if isinstance(branch, str) and branch == "drop" or not places:
            continue
        if names is not None and by_label:
            places = [by_label[names[place]] for place in places]
        unused -= set(places)
        values += through_steps([(name, branch)], rows.select(places)).values
    for place in sorted(unused):
        rows.inputs.drop(rows.values[place])
    return values


def unchanged(transformer: Any, rows: Rows) -> Sequence[Value]:
    """A fitted ColumnTransformer has a FunctionTransformer without a function in the place of "passthrough"."""
    if transformer.func is not None or transformer.validate:
        raise other_class(transformer)
    return rows.values


def imputed(imputer: Any, rows: Rows) -> Sequence[Value]:
    if rows.is_sparse:
        raise Prevented("it imputes a sparse matrix")
    takes_objects = imputer._fit_dtype.kind == "O"
    if not takes_objects:
        rows.numbers(imputer.n_features_in_)
    # Infinity among objects goes unnoticed.
    ops: list[Step] = [] if takes_objects else ["refuse_infinite"]
    marker = imputer.missing_values
    is_single = dtype_of(imputer.transform(rows.example)) == "float32"
    # Among objects, a gap has the form that the imputer looks for.
    if not is_missing(marker) or marker is None and not takes_objects:
        ops.append("refuse_gap")
    if isinstance(marker, numbers.Real) and not math.isnan(marker):
        # numpy rounds a float of Python before it compares it with float32, but not a float64 of its own.
        is_rounded = is_single and (numpy.array([marker], "f4") == marker).all()
        ops.append({"gap_if": float(numpy.float32(float(marker))) if is_rounded else float(marker)})
    marked = [replace(value.then(*ops), markers=(*value.markers, marker)) for value in rows.values]

    values = []
    for value, fill in zip(marked, imputer.statistics_, strict=True):
        if fill is not None and is_missing(fill) and not imputer.keep_empty_features:
            rows.inputs.drop(value)
        elif isinstance(fill, (numbers.Real, numpy.bool_)):
            fill = numpy.array(fill).astype(getattr(imputer, "_fill_dtype", float)).astype("f4" if is_single else "f8")
            values.append(value.then({"fill": float(fill)}))
        else:
            values.append(replace(value, may_be_text=True))
    for place in imputer.indicator_.features_ if imputer.add_indicator else ():
        if rows.holds_numbers(marked[place]):
            values.append(marked[place].then("is_gap"))
        else:
            values += rows.encoded(place, [marker], columns_of(imputer, len(values), len(values) + 1))
    return values


def encoded(encoder: Any, rows: Rows) -> Sequence[Value]:
    widths = [1] * len(rows.values)
    if type(encoder).__name__ == "OneHotEncoder":
        widths = encoder._n_features_outs
    elif getattr(encoder, "target_type_", None) == "multiclass":
        widths = [len(encoder.classes_)] * len(rows.values)
    spans = itertools.pairwise(itertools.accumulate(widths, initial=0))
    return [
        value
        for place, (categories, span) in enumerate(zip(encoder.categories_, spans, strict=True))
        for value in rows.encoded(place, categories, columns_of(encoder, *span))
    ]


def columns_of(transformer: Any, start: int, end: int) -> Callable[[Any], Any]:
    def transform(given: Any) -> Any:
        matrix = transformer.transform(given)
        return matrix[:, start:end].toarray() if hasattr(matrix, "toarray") else numpy.asarray(matrix)[:, start:end]

    return transform


TRANSFORMERS: dict[str, Callable[[Any, Rows], Sequence[Value]]] = {
    "sklearn.ColumnTransformer": branches,
    "sklearn.FunctionTransformer": unchanged,
    "sklearn.SimpleImputer": imputed,
    **{f"sklearn.{name}Scaler": scaled for name in ("Standard", "MinMax", "MaxAbs", "Robust")},
    **{f"sklearn.{name}Encoder": encoded for name in ("OneHot", "Ordinal", "Target")},
}
