"""Exports the steps that prepare the columns in a pipeline of scikit-learn."""

import copy
import functools
import itertools
import math
import numbers
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy

from .. import errors
from ..loaders.column_steps import ForColumns, Part
from ..loaders.independence import predicting_steps
from ..loaders.matrix_forms import is_form
from ..serving.json_values import is_missing
from . import category_encoders, expansions, feature_engine, reductions, text
from .inputs import Value
from .plan_file import Prevented, Step, exact_class, other_class, part
from .rows import FINITE, Rows, dtype_of
from .scalers import scaled

# The operation for each function of numpy that a FunctionTransformer may have.
FUNCTIONS = {getattr(numpy, name): name for name in ("abs", "exp", "expm1", "log", "log1p", "sqrt", "square")}


def transformed(step: Any, rows: Rows) -> Rows:
    """The rows after a step of a pipeline or a branch of a ColumnTransformer."""
    if step is None or isinstance(step, str) and step == "passthrough":
        return rows
    if isinstance(step, ForColumns):
        return rows.after(step.transform, for_columns(step, rows))
    if rows.inputs.own_code and has_own_code(step):
        traced: Rows = rows.inputs.tracer().step(step, rows)
        return traced
    name = exact_class(step)
    if name == "sklearn.Pipeline":
        return through_steps(predicting_steps(step), rows)
    if name not in TRANSFORMERS:
        raise other_class(step)
    if not getattr(step, "copy", True):
        # The export runs the steps again and again on the same rows.
        raise Prevented("it changes its input in place (`copy=False`)")
    return rows.after(step.transform, TRANSFORMERS[name](step, rows))


def has_own_code(step: Any) -> bool:
    if errors.is_own_class(type(step)):
        return True
    function = step.func if exact_class(step) == "sklearn.FunctionTransformer" else None
    return function is not None and not is_form(function) and not isinstance(function, numpy.ufunc)


def through_steps(steps: Sequence[tuple[str, Any]], rows: Rows) -> Rows:
    for name, step in steps:
        with part(f"its step '{name}'"):
            rows = transformed(step, rows)
    return rows


def for_columns(steps: ForColumns, rows: Rows) -> Sequence[Value]:
    indexes = steps.indexes_in(rows.example)
    known = [rows.values[index] for index in indexes]
    for index in sorted(set(range(len(rows.values))).difference(indexes)):
        rows.inputs.drop(rows.values[index])

    def make(one: Part, values: Sequence[Value]) -> Sequence[Value]:
        given = rows.after(functools.partial(steps.given_to, one), values)
        made = through_steps([(one.name, one.step)], given).values
        known.extend(made)
        return made

    kept = steps.route(known, make)
    for place in sorted(set(range(len(known))).difference(steps.order, *(one.places for one in steps.parts))):
        rows.inputs.drop(known[place])
    return kept


def of_records(vectorizer: Any, rows: Rows) -> Sequence[Value]:
    """A key with numbers is its column, and one with texts is a lookup."""
    if not isinstance(rows.example, list):
        raise Prevented("it gets records that other code has made")
    known, values, read = vectorizer.vocabulary_, {}, []
    rounding: list[Step] = ["to_single"] if numpy.dtype(vectorizer.dtype) == "float32" else []
    if numpy.dtype(vectorizer.dtype) not in ("float32", "float64"):
        raise Prevented(f"it computes in {numpy.dtype(vectorizer.dtype)}")
    for place, value in enumerate(rows.values):
        key = str(rows.inputs.columns[value.column].label)
        prefix = key + vectorizer.separator
        if rows.inputs.is_text(value.column):
            texts = {name.removeprefix(prefix): at for name, at in known.items() if str(name).startswith(prefix)}
            read.append((place, list(texts), [*texts.values(), *([known[key]] if key in known else [])]))
        elif key in known:
            values[known[key]] = replace(value.then(*rounding), stores_zero=True)
    for (_, _, span), made in zip(read, rows.encoded(read, vectorizer.transform), strict=True):
        values |= dict(zip(span, made, strict=True))
    if len(values) != len(known):
        raise Prevented("it has a key with both numbers and texts, or one that the sample lacks")
    return [values[place] for place in range(len(known))]


def branches(transformer: Any, rows: Rows) -> Sequence[Value]:
    if transformer.transformer_weights:
        raise Prevented("it has `transformer_weights`")
    names = getattr(transformer, "feature_names_in_", None)
    by_label = {label: place for place, label in enumerate(rows.labels)}
    values: list[Value] = []
    unused = set(range(len(rows.values)))
    for name, branch, chosen in transformer.transformers_:
        places = transformer._transformer_to_input_indices[name]
        if isinstance(branch, str) and branch == "drop" or not places:
            continue
        if names is not None and by_label:
            places = [by_label[names[place]] for place in places]
        unused -= set(places)
        # A column that is not named in a list has one axis, as a vectorizer needs it.
        selected = rows.select(places).as_series() if numpy.isscalar(chosen) else rows.select(places)
        values += through_steps([(name, branch)], selected).values
    for place in sorted(unused):
        rows.inputs.drop(rows.values[place])
    return values


def united(union: Any, rows: Rows) -> Sequence[Value]:
    if union.transformer_weights:
        raise Prevented("it has `transformer_weights`")
    kept = [(name, step) for name, step in union.transformer_list if not (isinstance(step, str) and step == "drop")]
    return [value for step in kept for value in through_steps([step], rows).values]


def mapped(transformer: Any, rows: Rows) -> Sequence[Value]:
    """A fitted ColumnTransformer has a FunctionTransformer without a function in the place of "passthrough"."""
    function = transformer.func
    if (function is None or is_form(function)) and not transformer.validate:
        return rows.values
    if function is not None and (not isinstance(function, numpy.ufunc) or function not in FUNCTIONS):
        raise Prevented(f"it calls the function {getattr(function, '__name__', type(function).__name__)}")
    if transformer.kw_args:
        raise Prevented("it has `kw_args`")
    values, result = rows.numbers(len(rows.values)), transformer.transform(rows.example)
    for dtype in result.dtypes if hasattr(result, "columns") else [result.dtype]:
        if function is not None and dtype != "float64":
            raise Prevented(f"it computes in {dtype}")
    ops = [*(FINITE if transformer.validate else ()), *([] if function is None else [FUNCTIONS[function]])]
    return [value.then(*ops) for value in values]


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
            values.append(replace(value.then({"fill": float(fill)}), fills=(*value.fills, float(fill))))
        else:
            values.append(replace(value, fills=(*value.fills, fill), may_be_text=True))
    flagged = imputer.indicator_.features_ if imputer.add_indicator else ()
    spans = {place: range(at, at + 1) for at, place in enumerate(flagged, len(values))}
    read = [(place, [marker], span) for place, span in spans.items() if not rows.holds_numbers(marked[place])]

    def indicators(given: Any) -> Any:
        """The filled columns may hold texts."""
        matrix = numpy.array(imputer.transform(given), object)
        matrix[:, : len(values)] = 0
        return matrix

    looked_up = {place: flag for (place, _, _), [flag] in zip(read, rows.encoded(read, indicators), strict=True)}
    return values + [looked_up.get(place) or marked[place].then("is_gap") for place in flagged]


def encoded(encoder: Any, rows: Rows) -> Sequence[Value]:
    widths = [1] * len(rows.values)
    if type(encoder).__name__ == "OneHotEncoder":
        widths = encoder._n_features_outs
        # A dense result would grow with the square of the categories.
        encoder = copy.copy(encoder)
        encoder.sparse_output, encoder._sklearn_output_config = True, {"transform": "default"}
    elif getattr(encoder, "target_type_", None) == "multiclass":
        widths = [len(encoder.classes_)] * len(rows.values)
    spans = itertools.starmap(range, itertools.pairwise(itertools.accumulate(widths, initial=0)))
    read = list(zip(range(len(widths)), encoder.categories_, spans, strict=True))
    return [value for values in rows.encoded(read, encoder.transform) for value in values]


TRANSFORMERS: dict[str, Callable[[Any, Rows], Sequence[Value]]] = {
    "sklearn.ColumnTransformer": branches,
    "sklearn.DictVectorizer": of_records,
    "sklearn.FeatureUnion": united,
    "sklearn.FunctionTransformer": mapped,
    "sklearn.SimpleImputer": imputed,
    **{f"sklearn.{name}Scaler": scaled for name in ("Standard", "MinMax", "MaxAbs", "Robust")},
    **{f"sklearn.{name}Encoder": encoded for name in ("OneHot", "Ordinal", "Target")},
    **category_encoders.TRANSFORMERS,
    **expansions.TRANSFORMERS,
    **feature_engine.TRANSFORMERS,
    **reductions.TRANSFORMERS,
    **text.TRANSFORMERS,
}
