"""Calls the fitted results of statsmodels, which take a matrix by position whatever its columns are called."""

import re
from dataclasses import replace
from typing import Any

import numpy
import pandas

from . import samples
from .features import Estimator, Feature

# In the code of a factor: a name in `Q("…")` or in backticks, any other string, or a name that is not called.
VARIABLE = re.compile(r"""Q\(\s*(['"])(.*?)\1\s*\)|`(.*?)`|'[^']*'|"[^"]*"|(?<![\w.])(\w+)\b(?!\s*\()""")
CORRECTED = "it now gets its features by name, and its constant"


def described(plain: Estimator) -> Estimator:
    """Adds the features to the estimator of a pickle, unless it is a time series model or has none."""
    model = getattr(plain.model, "model", None)
    if not hasattr(model, "data") or ".tsa." in type(model).__module__:
        return plain
    return replace(with_formula(plain) if hasattr(model, "formula") else with_matrix(plain), earlier=plain)


def with_formula(plain: Estimator) -> Estimator:
    model = plain.model.model
    # Before version 0.15, it is called `design_info`.
    specs = (getattr(holder, name, None) for holder in (model, model.data) for name in ("model_spec", "design_info"))
    spec = next((one for one in specs if one is not None), None)
    frame: Any = getattr(model.data, "frame", None)
    if spec is None or not hasattr(frame, "columns"):
        return plain
    codes = [getattr(factor, "code", None) or factor.expr for term in spec.terms for factor in term.factors]
    used = {*codes, *(name for code in codes for found in VARIABLE.findall(code) for name in found[1:])}
    features = [feature_of(name, frame[name]) for name in frame.columns if name in used]

    def predict(rows: Any) -> Any:
        try:
            return plain.predict(rows)
        except Exception as error:
            # The error for an unknown level has no other base class.
            if type(error).__name__ == "PatsyError":
                raise ValueError(str(error)) from error
            raise

    return replace(plain, predict=predict, features=lambda _: features, names=[one.name for one in features])


def feature_of(name: str, trained: Any) -> Feature:
    """Rows that are made up need values that the formula takes, so a column of numbers lists its extremes."""
    values = trained.dropna().drop_duplicates().tolist()
    if any(isinstance(value, str) for value in values):
        return Feature(name, True, values)
    return Feature(name, False, [min(values), max(values)]) if trained.dtype.kind not in "Mm" else Feature(name)


def with_matrix(plain: Estimator) -> Estimator:
    model = plain.model.model
    names = column_names(plain.model)
    place: Any = getattr(model.data, "const_idx", None)
    constant = None
    if place is not None and getattr(model, "exog", None) is not None:
        constant = float(model.exog[0, place])
    elif place is not None and names[place] in (None, "const"):
        constant = 1.0
    if constant is None or not any(names[:place] + names[place + 1 :]) and has_constant(len(names), place, constant):
        place = None
    names = [name for at, name in enumerate(names) if at != place]
    if not names:
        return plain

    def predict(rows: Any) -> Any:
        is_table = hasattr(rows, "columns")
        if is_table and all(name in rows for name in names):
            rows = rows[names]
        if rows.shape[1:] != (len(names),):
            raise ValueError(f"the model has {len(names)} features apart from a constant, and got {rows.shape[-1]}")
        matrix = numpy.asarray(rows, float)
        if place is not None:
            matrix = numpy.insert(matrix, place, constant, axis=1)
        # For a table, a model with several outputs gives a table.
        return plain.predict(pandas.DataFrame(matrix) if is_table else matrix)

    features = [Feature(name, is_text=False) for name in names]
    correction = None if place is None else CORRECTED
    return replace(plain, predict=predict, features=lambda _: features, names=names, correction=correction)


def column_names(results: Any) -> list[str | None]:
    """Has None for each column without a name. `exog_names` may end with further parameters, such as `alpha`."""
    model = results.model
    listed = getattr(model, "exog_names", None)
    if getattr(model, "exog", None) is not None:
        count = model.exog.shape[1]
    else:
        count = len(results.params if listed is None else listed) - getattr(model, "k_extra", 0)
    names = list(listed or [None] * count)[:count]
    is_made_up = all(re.fullmatch(r"const|x\d+", str(name)) for name in names)
    # With its data removed, the results cannot say whether `x1` was the name of a column.
    if is_made_up and not hasattr(model.data.orig_exog, "iloc"):
        return [None] * count
    return [name if isinstance(name, str) else None for name in names]


def has_constant(count: int, place: Any, constant: float) -> bool:
    """Whether the sample of a model without names brings the constant along."""
    sample = samples.read(lambda name, at: None)
    cells = numpy.asarray(sample)
    return cells.shape[1:] == (count,) and bool((cells[:, place] == constant).all())
