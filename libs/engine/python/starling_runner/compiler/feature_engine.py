"""Exports the imputers, encoders and selectors of feature-engine, its winsorizer and its logarithm.

Each step reads only its `variables_`, and refuses nothing in other columns.
"""

import math
import numbers
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy

from .inputs import Value
from .named import NamedColumns
from .plan_file import Prevented, Step
from .rows import FINITE, Rows, number_type

# Changes the columns as a fitted step does.
Change = Callable[[Any, NamedColumns], None]

SELECTORS = ["MRMR", "ProbeFeatureSelection", "SmartCorrelatedSelection"]
SELECTORS += [f"Drop{name}Features" for name in ("", "Constant", "Correlated", "Duplicate", "HighPSI")]
SELECTORS += [f"RecursiveFeature{name}" for name in ("Addition", "Elimination")]
SELECTORS += [
    f"SelectBy{name}" for name in ("InformationValue", "Shuffling", "SingleFeaturePerformance", "TargetMeanPerformance")
]


def transformed(change: Change, step: Any, rows: Rows) -> Sequence[Value]:
    columns = NamedColumns(step, rows, step.transform)
    change(step, columns)
    return columns.result()


def impute(imputer: Any, columns: NamedColumns) -> None:
    for name, fill in imputer.imputer_dict_.items():
        value = columns.values[name]
        if isinstance(fill, (numbers.Real, numpy.bool_)) and columns.rows.holds_numbers(value):
            require_exact(columns, name, fill)
            value = value.then({"fill": float(fill)})
        else:
            value = replace(value, may_be_text=True)
        columns.values[name] = replace(value, fills=(*value.fills, fill))


def add_indicators(indicator: Any, columns: NamedColumns) -> None:
    of_texts = {}
    for name in indicator.variables_:
        if columns.rows.holds_numbers(columns.values[name]):
            columns.values[f"{name}_na"] = columns.values[name].then("is_gap")
        else:
            of_texts[name] = [f"{name}_na"]
    columns.values |= columns.observe(dict.fromkeys(of_texts, ()), of_texts)


def encode(encoder: Any, columns: NamedColumns) -> None:
    columns.encode(encoder.encoder_dict_, {name: [name] for name in encoder.variables_})


def encode_one_hot(encoder: Any, columns: NamedColumns) -> None:
    known = encoder.encoder_dict_
    columns.encode(known, {name: [f"{name}_{category}" for category in known[name]] for name in encoder.variables_})


def group_rare_labels(encoder: Any, columns: NamedColumns) -> None:
    """The next encoder observes the groups. The lookups here keep the refusals for a column that reaches none."""
    columns.observe(encoder.encoder_dict_, dict.fromkeys(encoder.variables_, ()))
    for name, frequent in encoder.encoder_dict_.items():
        value = columns.values[name]
        markers, fills = (*value.markers, *frequent), (*value.fills, encoder.replace_with)
        columns.values[name] = replace(value, markers=markers, fills=fills, may_be_text=True)


def select(selector: Any, _: NamedColumns) -> None:
    """The names of the result show the selection."""
    if type(selector).transform.__qualname__ != "BaseSelector.transform":
        raise Prevented("it has another `transform` than the other selectors")


def winsorize(winsorizer: Any, columns: NamedColumns) -> None:
    if winsorizer.add_indicators:
        raise Prevented("it has `add_indicators`")
    refusals = FINITE if winsorizer.missing_values == "raise" else ()
    for name in winsorizer.variables_:
        caps = winsorizer.left_tail_caps_.get(name, -math.inf), winsorizer.right_tail_caps_.get(name, math.inf)
        require_exact(columns, name, *caps)
        apply(columns, name, *refusals, {"clip": list(map(float, caps))})


def take_logarithm(transformer: Any, columns: NamedColumns) -> None:
    if transformer.base != "e":
        raise Prevented("it has another `base` than e")
    for name in transformer.variables_:
        apply(columns, name, *FINITE, "refuse_not_positive", "log")


def apply(columns: NamedColumns, name: Any, *ops: Step) -> None:
    [value] = replace(columns.rows, values=[columns.values[name]]).numbers(1)
    columns.values[name] = value.then(*ops)


def require_exact(columns: NamedColumns, name: Any, *constants: Any) -> None:
    """pandas may widen a narrow column for a constant that it cannot hold, but only if some row gets that constant."""
    dtype = number_type(columns.rows.example, columns.indexes[name])
    exact = numpy.array(constants, float)
    if dtype.kind == "f" and not numpy.array_equal(exact.astype(dtype), exact, equal_nan=True):
        raise Prevented(f"it writes a float64 into a column of {dtype}")


CHANGES: dict[str, Change] = {
    **{f"{name}Imputer": impute for name in ("MeanMedian", "ArbitraryNumber", "EndTail", "Categorical")},
    **{f"{name}Encoder": encode for name in ("Ordinal", "Mean", "CountFrequency", "WoE")},
    **dict.fromkeys(SELECTORS, select),
    "AddMissingIndicator": add_indicators,
    "LogTransformer": take_logarithm,
    "OneHotEncoder": encode_one_hot,
    "RareLabelEncoder": group_rare_labels,
    "Winsorizer": winsorize,
}
TRANSFORMERS = {f"feature_engine.{name}": partial(transformed, change) for name, change in CHANGES.items()}
