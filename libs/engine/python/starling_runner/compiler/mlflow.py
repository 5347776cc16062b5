"""Adds the checks of an MLflow signature to the plan of the estimator behind it."""

import math
from typing import Any

import numpy

from .. import errors
from ..loaders.estimators import best_of_search
from ..loaders.independence import package_of
from .inputs import Inputs
from .plan_file import Prevented


def add_signature(runs: Any, inputs: Inputs) -> None:
    """Prevents the export if MLflow treats a request in a way that a plan cannot state."""

    def is_accepted(place: int, tensor: Any) -> bool:
        parts = [first.repeat(2) for first in inputs.first_row]
        parts[place] = tensor
        try:
            runs.predict(runs.form.build(parts))
        except errors.OF_THE_REQUEST:
            return False
        return True

    # These libraries raise errors of their own for a missing column, which count as failures of the model.
    fails = package_of(type(best_of_search(inputs.call.model))) in ("lightgbm", "catboost")
    for place, column in enumerate(inputs.columns):
        # The engine refuses a request that lacks any input.
        if column.optional and fails:
            raise Prevented(f"it fails without its {inputs.name(place)}, which its signature calls optional")
        if column.optional and is_accepted(place, None):
            raise Prevented(f"it can do without its optional {inputs.name(place)}")
        dtype = inputs.dtype(place)
        if column.label not in inputs.call.enforced or dtype.kind not in "biu":
            continue
        lookup = {"column": place, "keys": {"numbers": []}, "gap": None, "unknown": 0, "refuses_infinite": True}
        if dtype.kind != "b":
            # Any other number arrives as float64, which MLflow does not convert to integers.
            lookup["integers"] = [float(numpy.iinfo(dtype).min), float(numpy.iinfo(dtype).max)]
        elif is_accepted(place, numpy.array([math.nan, 1.0])):
            raise Prevented(f"MLflow accepts a missing value in its {inputs.name(place)} only if another row has none")
        inputs.add(lookup)
