"""Calls a network with rows. A converted graph is compared with these calls, and a version in Python makes them.

This module is pickled with the network, so it imports nothing of the client.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import numpy

Arrays = dict[str, Any]
INPUT = "input"
LABEL = "label"
NO_LABEL = "the network gives NaN for a row, so the row has no label"


class NetworkCall:
    """For PyTorch. `networks.py` sets the attributes from a sample."""

    library = "PyTorch"

    def __init__(self, net: Any, by_keyword: bool) -> None:
        self.net = net
        self.by_keyword = by_keyword
        # The type in which the network gets each input.
        self.dtypes: dict[str, str] = {}
        # The shape of one row of each output.
        self.shapes: dict[str, tuple[int, ...]] = {}
        # The classes of the output that decides the label, by its name.
        self.classes: dict[str, list[Any]] = {}

    def predict(self, inputs: Arrays) -> Arrays:
        outputs = self.run(inputs)
        for name, classes in self.classes.items():
            if numpy.isnan(outputs[name]).any():
                raise ValueError(NO_LABEL)
            outputs[LABEL] = numpy.array(classes)[outputs[name].argmax(axis=1)]
        return outputs

    def run(self, inputs: Arrays) -> Arrays:
        """Returns the network's own outputs."""
        for name, values in inputs.items():
            if values.dtype.kind in "fO" and "float" not in self.dtypes[name] and (values % 1 != 0).any():
                raise ValueError(f"the network takes no fractions or missing values in '{name}'")
        outputs = self.forward(inputs)
        if row_count(inputs) == 1:
            # `squeeze()` also removes the axis of a single row.
            outputs |= {name: outputs[name].reshape(1, *shape) for name, shape in self.shapes.items()}
        return outputs

    def forward(self, inputs: Arrays) -> Arrays:
        import torch

        with torch.no_grad():
            outputs = self.apply(self.net, self.tensors(inputs))
        for name, values in outputs.items():
            if not torch.is_tensor(values):
                raise TypeError(f"the output '{name}' is a {type(values).__name__}, and not a tensor")
            outputs[name] = (values.float() if values.dtype == torch.bfloat16 else values).detach().numpy()
        return outputs

    def tensors(self, inputs: Arrays) -> list[Any]:
        import torch

        return [torch.from_numpy(inputs[name].copy()).to(getattr(torch, dtype)) for name, dtype in self.dtypes.items()]

    def apply(self, net: Any, tensors: Any) -> Arrays:
        result = net(**dict(zip(self.dtypes, tensors, strict=True))) if self.by_keyword else net(*tensors)
        return dict(named(result))

    def float_type(self) -> str:
        weights = [*self.net.parameters(), *self.net.buffers()]
        return next((str(one.dtype).removeprefix("torch.") for one in weights if one.is_floating_point()), "float32")


class Program:
    """Calls an exported program, whose own module cannot be pickled."""

    def __init__(self, program: Any) -> None:
        self.program = program
        self.module = program.module()

    def __call__(self, *inputs: Any, **keywords: Any) -> Any:
        return self.module(*inputs, **keywords)

    def __reduce__(self) -> Any:
        return Program, (self.program,)


class KerasCall(NetworkCall):
    library = "Keras"

    def forward(self, inputs: Arrays) -> Arrays:
        return self.apply(self.net.predict_on_batch, self.tensors(inputs))

    def tensors(self, inputs: Arrays) -> list[Any]:
        return [inputs[name].astype(dtype) for name, dtype in self.dtypes.items()]

    def apply(self, net: Any, tensors: Any) -> Arrays:
        return dict(named(net(dict(zip(self.dtypes, tensors, strict=True)) if self.by_keyword else tensors[0])))

    def float_type(self) -> str:
        return str(self.net.dtype)


def named(result: Any, name: str = "") -> Iterator[tuple[str, Any]]:
    if isinstance(result, Mapping):
        for key, values in result.items():
            yield from named(values, f"{name}_{key}" if name else str(key))
    elif isinstance(result, (tuple, list)):
        for index, values in enumerate(result):
            yield from named(values, f"{name or 'output'}_{index}")
    elif result is not None:
        yield name or "output", result


def row_count(arrays: Arrays) -> int:
    return len(next(iter(arrays.values())))


def take(arrays: Arrays, indexes: Any) -> Arrays:
    return {name: values[list(indexes)] for name, values in arrays.items()}


def nan_rows(arrays: Arrays) -> Any:
    return numpy.any([numpy.isnan(values).reshape(len(values), -1).any(axis=1) for values in arrays.values()], axis=0)


def inputs_of(rows: Any) -> Arrays:
    """The columns of a DataFrame become one matrix."""
    if isinstance(rows, Mapping):
        return {name: as_array(values) for name, values in rows.items()}
    return {INPUT: as_array(rows)}


def as_array(values: Any) -> Any:
    values = values.toarray() if hasattr(values, "toarray") else values
    if hasattr(values, "iloc") and values.ndim == 2:
        return as_matrix(values)
    array = numpy.asarray(values)
    if array.dtype.kind == "O":
        array = numpy.array(array.tolist())
    # None becomes NaN.
    return array.astype(float) if array.dtype.kind == "O" else array


def as_matrix(table: Any) -> Any:
    if others := [str(label) for label, dtype in table.dtypes.items() if dtype.kind not in "biuf"]:
        raise TypeError(f"the columns {others} are not numeric")
    if all(dtype.kind in "iu" for dtype in table.dtypes) and not table.isna().any(axis=None):
        return table.to_numpy("int64")
    return table.astype("float64").to_numpy()
