"""Serves the fitted time series models of statsmodels, which take a number of periods and no features."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import numpy
import pandas

from ..errors import NotServable, WrongInput
from ..loaded import Loaded, Version
from . import estimators, ways

# Each call computes all periods up to its last one.
PERIODS_MAX = 10_000
# Most numbers in the forecasts of one call.
VALUES_MAX = 1 << 24
ADVICE = (
    "it is a time series model that cannot forecast by itself, for example because it needs exogenous variables; "
    "push a folder with a model.py that calls it"
)


def ways_to_call(results: Any, version: Version) -> Iterator[Callable[[], Loaded]]:
    yield lambda: as_forecaster(results)
    # Earlier releases gave the sample to `predict`.
    if version.registered is not None and hasattr(results, "predict"):
        yield from ways.ways_to_call(estimators.described(results), version)


def as_forecaster(results: Any) -> Loaded:
    if hasattr(results, "fit"):
        raise NotServable("it is a time series model that is not fitted; save the results that its `fit` returns")

    def predict(rows: Any, parameters: dict[str, Any] | None = None) -> dict[str, Any]:
        horizon = horizon_of((parameters or {}).get("horizon", 1))
        starts = rows["start"].to_numpy()
        if not ((starts >= 0) & (numpy.floor(starts) == starts)).all():
            raise WrongInput("input 'start' must be an integer from 0, which is the period after the training data")
        if (starts > PERIODS_MAX - horizon).any():
            raise WrongInput(f"'start' plus 'horizon' must be at most {PERIODS_MAX}")
        starts = starts.astype(int)
        periods = forecast(results, int(starts.max(initial=0)) + horizon)
        if len(starts) * horizon * periods[0].size > VALUES_MAX:
            raise WrongInput(f"the forecasts would have more than {VALUES_MAX} values; send fewer rows")
        return {"forecast": periods[starts[:, None] + numpy.arange(horizon)]}

    sample = pandas.DataFrame({"start": numpy.arange(2, dtype="int64")})
    return Loaded([sample], predict, None, parameters=["horizon"], open_outputs=["forecast"], advice=ADVICE)


def horizon_of(value: Any) -> int:
    with contextlib.suppress(ValueError, TypeError, OverflowError):
        number = float(value)
        if not isinstance(value, bool) and number.is_integer() and 1 <= number <= PERIODS_MAX:
            return int(number)
    raise WrongInput(f"parameter 'horizon' must be an integer from 1 to {PERIODS_MAX}")


def forecast(results: Any, steps: int) -> Any:
    """Has a row for each period after the training data, and for several series a column for each."""
    name = type(results).__name__
    try:
        if name.startswith("VARResults"):
            periods = results.forecast(results.endog[len(results.endog) - results.k_ar :], steps)
        else:
            periods = results.predict(steps) if name == "VECMResults" else results.forecast(steps)
    except pandas.errors.OutOfBoundsDatetime as error:
        raise WrongInput("'start' plus 'horizon' reaches beyond the last date that pandas can hold") from error
    return numpy.asarray(periods, float)
