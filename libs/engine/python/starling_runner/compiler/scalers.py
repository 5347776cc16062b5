"""Exports the scalers of scikit-learn with their own operations and roundings. The last bit decides at a threshold."""

import itertools
from collections.abc import Sequence
from typing import Any

import numpy

from .inputs import Value
from .plan_file import Prevented, Step
from .rows import Rows, dtype_of

OPERATIONS = {"add": numpy.add, "multiply": numpy.multiply, "divide": numpy.divide}
# Numbers on which the roundings are compared with those of a scaler.
TRIED_NUMBERS = 1 << 12

# Each entry has an operation, and its argument for each column.
Arithmetic = list[tuple[str, Any]]


def scaled(scaler: Any, rows: Rows) -> Sequence[Value]:
    values = rows.numbers(scaler.n_features_in_)
    dtype = dtype_of(scaler.transform(rows.example))
    if dtype not in ("float32", "float64"):
        raise Prevented(f"it computes in {dtype}")
    steps = arithmetic(scaler, rows.is_sparse)
    rounding: list[Step] = []
    if dtype == "float32":
        steps, rounding = in_single(scaler, steps, rows), ["to_single"]
    clip: list[Step] = [{"clip": limits(scaler, dtype).tolist()}] if getattr(scaler, "clip", False) else []

    def ops(place: int) -> list[Step]:
        return [one for op, arguments in steps for one in ({op: float(arguments[place])}, *rounding)]

    return [value.then("refuse_infinite", *ops(place), *clip) for place, value in enumerate(values)]


def arithmetic(scaler: Any, is_sparse: bool) -> Arithmetic:
    kind, scale = type(scaler).__name__, scaler.scale_
    steps: Arithmetic = []
    if kind == "StandardScaler" and scaler.with_mean:
        steps.append(("add", -scaler.mean_))
    if kind == "RobustScaler" and scaler.with_centering and not is_sparse:
        steps.append(("add", -scaler.center_))
    if kind == "MinMaxScaler":
        steps += [("multiply", scale), ("add", scaler.min_)]
    elif scale is not None:
        steps.append(("multiply", 1 / scale) if is_sparse else ("divide", scale))
    return steps


def limits(scaler: Any, dtype: Any) -> Any:
    return numpy.array(getattr(scaler, "feature_range", (-1, 1)), dtype)


def in_single(scaler: Any, steps: Arithmetic, rows: Rows) -> Arithmetic:
    """Some releases of scikit-learn round an argument to float32 first. Returns the variant that equals `transform`."""
    width = scaler.n_features_in_
    numbers = numpy.random.default_rng(0).normal(size=(max(TRIED_NUMBERS // width, 16), width))
    for op, arguments in reversed(steps):
        numbers = OPERATIONS[{"multiply": "divide", "divide": "multiply"}.get(op, op)](
            numbers, -arguments if op == "add" else arguments
        )
    tried = numpy.nan_to_num(numbers.astype("f4"))
    expected = scaler.transform(type(rows.example)(tried) if rows.is_sparse else tried)
    expected = expected.toarray() if rows.is_sparse else numpy.asarray(expected)
    for types in itertools.product(("f8", "f4"), repeat=len(steps)):
        variant = [(op, arguments.astype(dtype)) for (op, arguments), dtype in zip(steps, types, strict=True)]
        found = tried
        for op, arguments in variant:
            found = OPERATIONS[op](found, arguments, dtype="f8").astype("f4")
        found = found.clip(*limits(scaler, "f4")) if getattr(scaler, "clip", False) else found
        if numpy.array_equal(found, expected, equal_nan=True):
            return variant
    raise Prevented("it rounds float32 in an unknown way")
