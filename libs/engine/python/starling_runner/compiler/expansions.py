"""Exports the steps of scikit-learn that need expressions: bins and polynomial features."""

import functools
from collections.abc import Sequence
from typing import Any

import numpy

from .inputs import EXPRESSIONS_MAX, Value
from .plan_file import Prevented
from .rows import FINITE, Rows, dtype_of


def binned(discretizer: Any, rows: Rows) -> Sequence[Value]:
    dtype = dtype_of(discretizer.transform(rows.example))
    rounding = ["to_single"] if dtype == "float32" else []
    rows.inputs.has_ties |= rows.is_inexact
    values = []
    for value, edges in zip(rows.numbers(discretizer.n_features_in_), discretizer.bin_edges_, strict=True):
        index = rows.inputs.compute({"bin": list(map(float, edges[1:-1]))}, value.then(*rounding, *FINITE), dtype=dtype)
        # A value that equals an edge is in the upper bin.
        rows.inputs.splits.append(([value], numpy.zeros(len(edges) - 2, int), numpy.nextafter(edges[1:-1], -numpy.inf)))
        if discretizer.encode == "ordinal":
            values.append(index)
            continue
        slots = range(len(edges) - 1)
        keys = {"numbers": list(map(float, slots))}
        lookup = rows.inputs.add(
            {"column": index.column, "keys": keys, "gap": None, "unknown": None, "refuses_infinite": False}
        )
        values += [Value(index.column, {"lookup": lookup, "usual": 0.0, "others": [[slot, 1.0]]}) for slot in slots]
    return values


def multiplied(polynomial: Any, rows: Rows) -> Sequence[Value]:
    if rows.is_sparse:
        raise Prevented("it multiplies the columns of a sparse matrix")
    if polynomial.n_output_features_ > EXPRESSIONS_MAX:
        raise Prevented(f"it has more than {EXPRESSIONS_MAX} terms")
    if (dtype := dtype_of(polynomial.transform(rows.example))) != "float64":
        raise Prevented(f"it computes in {dtype}")
    compute = rows.inputs.compute
    # With a copy, the earlier operations run once, and not for each term.
    factors = [compute("copy", value.then(*FINITE)) for value in rows.numbers(polynomial.n_features_in_)]

    @functools.cache
    def term(*indexes: int) -> Value:
        """The first factor times the term of the others, which rounds as the library does."""
        if len(indexes) < 2:
            return factors[indexes[0]] if indexes else compute("copy", 1.0)
        return compute("multiply", factors[indexes[0]], term(*indexes[1:]))

    return [term(*numpy.arange(len(factors)).repeat(powers)) for powers in polynomial.powers_]


TRANSFORMERS = {"sklearn.KBinsDiscretizer": binned, "sklearn.PolynomialFeatures": multiplied}
