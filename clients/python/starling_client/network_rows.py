"""Draws the rows of a network's sample, and relates the inputs of a version to those of its network."""

import copy
import math
from collections.abc import Mapping
from typing import Any

import numpy

from . import adapters, frames, saving, unused_columns
from .errors import InvalidRequest, explained
from .network_call import INPUT, Arrays, NetworkCall, inputs_of, take

VALUES_MAX = 500_000
ENCODE = "Encode strings, categories and dates as numbers, or push the encoder too, as in `[encoder, net]`"


class NetworkRows:
    def __init__(self, sample: Any, steps: list[Any]) -> None:
        if others := [type(step).__name__ for step in steps if not hasattr(step, "transform")]:
            raise InvalidRequest(f"the step {others[0]} has no `transform`; wrap a function in a FunctionTransformer")
        self.steps = steps
        self.transforms = [step.transform for step in steps]
        if steps and saving.needs_adapter(steps[0], sample):
            unused = unused_columns.find(steps[0], frames.converted(sample))
            self.transforms.insert(0, adapters.restorer(sample, unused))
        self.sample = draw(sample)
        features = copy.deepcopy(self.sample)
        for transform in self.transforms:
            with explained(
                f"calling `{transform.__qualname__}` with a {type(features).__name__} failed", saving.USE_FUNCTION
            ):
                features = transform(features)
        self.is_keyed = isinstance(features, Mapping)
        # The names of the columns of the matrix, if requests use them.
        self.columns = list(map(str, features.columns)) if frames.is_frame(features) and not steps else []
        with explained("converting the sample to tensors failed", ENCODE):
            self.inputs = inputs_of(features)
            if others := [name for name, values in self.inputs.items() if values.dtype.kind not in "biuf"]:
                raise TypeError(f"the inputs {others} are not numeric")

    def drop(self, gives_nan: Any) -> list[str]:
        """Leaves out the rows that show nothing about the network. Returns a note if there are any."""
        if gives_nan.all():
            raise InvalidRequest("the network gives NaN for every row of `sample`; check the rows and its weights")
        if not gives_nan.any():
            return []
        kept = two_at_least(numpy.flatnonzero(~gives_nan).tolist())
        self.inputs = take(self.inputs, kept)
        self.sample = take(self.sample, kept) if isinstance(self.sample, dict) else frames.taken(self.sample, kept)
        return [f"The network gives NaN for {gives_nan.sum()} of {len(gives_nan)} rows of the sample."]

    def widen(self, dtypes: dict[str, str]) -> None:
        """Named inputs and the results of steps are FP64, unless the network takes them as integers or booleans."""
        if self.is_keyed or self.columns or self.steps:
            for name, dtype in dtypes.items():
                wide = "float64" if "float" in dtype else "bool" if dtype == "bool" else "int64"
                self.inputs[name] = self.inputs[name].astype(wide)

    def before_steps(self) -> Arrays | None:
        """The inputs of the first step. None if there are no steps, and empty unless all inputs are numbers."""
        if not self.steps:
            return None
        if frames.is_frame(self.sample):
            used = self.sample.drop(columns=unused_columns.find(self.steps[0], self.sample))
            inputs = {str(label): values for label, values in used.items()}
        else:
            inputs = {INPUT: self.sample} if isinstance(self.sample, numpy.ndarray) and self.sample.ndim > 1 else {}
        are_numbers = all(isinstance(one.dtype, numpy.dtype) and one.dtype.kind in "biuf" for one in inputs.values())
        return {name: numpy.asarray(values) for name, values in inputs.items()} if are_numbers else {}

    def as_function(self, call: NetworkCall) -> tuple[Any, Any]:
        """The function and the sample of a version in Python. The function is pickled without this module."""
        import pandas

        transforms = self.transforms
        if transforms:
            sample = self.sample
        elif self.columns:
            sample = pandas.DataFrame(self.inputs[INPUT], columns=self.columns)
        elif self.is_keyed or self.inputs[INPUT].ndim == 1:
            sample = self.inputs
        else:
            sample = self.inputs[INPUT]
        is_dict = isinstance(sample, dict)

        def network(rows: Any) -> Any:
            rows = inputs_of(dict(rows.items())) if is_dict else rows
            for transform in transforms:
                rows = transform(rows)
            return call.predict(inputs_of(rows))

        return network, frames.with_list_cells(sample) if is_dict else sample


def draw(sample: Any) -> Any:
    if isinstance(sample, tuple):
        raise InvalidRequest(
            "`sample` is a tuple; for several inputs, give a dict with the argument names of `forward`"
        )
    is_dict = isinstance(sample, Mapping)
    parts = [saving.checked(part) for part in (sample.values() if is_dict else [sample])]
    if len(set(map(frames.count, parts))) != 1:
        raise InvalidRequest("all entries of `sample` must have the same number of rows")
    row_size = sum(math.prod(numpy.shape(frames.taken(part, [0]))) for part in parts)
    count = min(saving.SAMPLE_ROWS, max(2, VALUES_MAX // max(row_size, 1)))
    indexes = two_at_least(frames.drawn_indexes(parts[0], count, with_gaps=True))
    parts = [frames.taken(part, indexes) for part in parts]
    if not is_dict:
        return parts[0]
    with explained("converting the sample to tensors failed", ENCODE):
        arrays = inputs_of(dict(zip(sample, parts, strict=True)))
    return {name: values.astype("int64") if values.dtype.kind in "iu" else values for name, values in arrays.items()}


def two_at_least(indexes: list[int]) -> list[int]:
    """A single row does not show which axis of an output has the rows."""
    return indexes * 2 if len(indexes) == 1 else indexes
