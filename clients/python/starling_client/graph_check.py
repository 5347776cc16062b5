"""Compares an exported graph with its library on real rows and on unusual values, and writes it with golden samples."""

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy
import onnxruntime

from . import saving
from .graphs import INFINITE, MISSING, NEGATIVE, Graph, Guards
from .network_call import INPUT, Arrays, nan_rows, row_count, take

Run = Callable[[Arrays], Arrays]
# Relative to the largest value of an output.
TOLERANCE = 1e-4
# A GPU may compute in TF32.
GOLDEN_FACTOR = 100
GOLDEN_BYTES_MAX = 16 << 20
SINGLE_ROWS = 8
PROBED_COLUMNS_MAX = 256
PROBED_ELEMENTS = 8
FATAL_ERRORS_ONLY = 4


class Mismatch(Exception):
    """The text says where the graph differs from the library."""


@dataclass
class Probe:
    """A row with an unusual value in one input."""

    name: str
    value: float
    # The guard that would refuse the value.
    kind: str | None
    columns: list[int]
    row: Arrays
    # None if the library refuses the row.
    expected: Arrays | None

    def is_unanswered(self) -> bool:
        return self.expected is None or bool(nan_rows(self.expected).any())

    def is_hidden_by(self, found: Arrays | None) -> bool:
        """Whether the graph gives a number where the library refuses the row or gives NaN."""
        if found is None or self.expected is None:
            return found is not None and not all(numpy.isnan(values).all() for values in found.values())
        return any((numpy.isnan(values) & ~numpy.isnan(found[name])).any() for name, values in self.expected.items())


def write(
    exported: Any,
    library: Run,
    inputs: Arrays,
    columns: dict[str, Any],
    classes: Arrays,
    folder: Path,
    before_steps: Arrays | None = None,
) -> None:
    """Writes nothing unless the graph passes. `columns` has the type of each column of a matrix by its name.
    `before_steps` replaces the inputs in the golden samples, of which there are none if it is empty."""
    outputs = library(inputs)
    margins = {name: margin_of(values) for name, values in outputs.items()}
    probes = [probe for name in inputs for probe in probes_of(library, inputs, name)]
    guards = needed_guards(session_of(Graph(exported, inputs, outputs, list(columns), {})), probes, margins)
    graph = Graph(exported, inputs, outputs, list(columns), guards)
    run = session_of(graph)
    count = row_count(inputs)
    singles = [[index] for index in range(min(count, SINGLE_ROWS))]
    for indexes in [list(range(count)), *singles, [0, 1], [index % count for index in range(7)]]:
        rows = take(inputs, indexes)
        if name := differing_output(run(rows), library(rows), margins):
            raise Mismatch(f"its graph gives another '{name}' for a batch of size {len(indexes)} from the sample")
    for probe in probes:
        if not passes(probe, attempt(run, probe.row), guards, margins):
            raise Mismatch(f"its graph behaves differently for the value {probe.value} in '{probe.name}'")
    for output, names in classes.items():
        graph.add_label(output, names)
    requests = inputs
    if any(dtype != inputs[INPUT].dtype for dtype in columns.values()):
        requests = {name: inputs[INPUT][:, index].astype(dtype) for index, (name, dtype) in enumerate(columns.items())}
        graph.split_input(requests)
    session_of(graph)(requests)
    (folder / "model.onnx").write_bytes(graph.model.SerializeToString())
    if columns and requests is inputs:
        saving.add_options(folder, {"columns": list(columns)})
    requests = requests if before_steps is None else before_steps
    # Each golden sample has one row, because a version may refuse larger requests.
    for single in singles if requests else []:
        file = folder / "golden" / f"row-{single[0]}.json"
        write_golden(take(requests, single), library(take(inputs, single)), GOLDEN_FACTOR * max(margins.values()), file)


def session_of(graph: Graph) -> Run:
    options = onnxruntime.SessionOptions()
    options.log_severity_level = FATAL_ERRORS_ONLY
    session = onnxruntime.InferenceSession(graph.model.SerializeToString(), options, ["CPUExecutionProvider"])
    names = [output.name for output in session.get_outputs()]
    return lambda inputs: dict(zip(names, session.run(None, inputs), strict=True))


def attempt(run: Run, inputs: Arrays) -> Arrays | None:
    try:
        return run(inputs)
    except Exception:  # noqa: BLE001 - any error is a refusal
        return None


def probes_of(library: Run, inputs: Arrays, name: str) -> Iterator[Probe]:
    values = inputs[name]
    size = values[0].size
    has_columns = values.ndim == 2 and size <= PROBED_COLUMNS_MAX
    # Pooling may hide a single NaN, but not an input full of them.
    elements = range(size) if has_columns else set(numpy.linspace(0, size - 1, PROBED_ELEMENTS, dtype=int).tolist())

    def probe(value: float, kind: str | None, index: int | None) -> Probe:
        row = take(inputs, [0])
        row[name].flat[slice(None) if index is None else index] = value
        return Probe(
            name, value, kind, [index] if has_columns and index is not None else [], row, attempt(library, row)
        )

    for value, kind in unusual_values(values):
        filled = probe(value, kind, None)
        if kind in (MISSING, NEGATIVE) or filled.is_unanswered():
            yield from (probe(value, kind, index) for index in elements)
        yield filled


def unusual_values(values: Any) -> list[tuple[float, str | None]]:
    if values.dtype.kind == "b":
        return [(False, None), (True, None)]
    large = 2 * int(largest(values)) + 1000
    finite: list[tuple[float, str | None]] = [(-1, NEGATIVE), (0, None), (large, None), (-large, None)]
    if values.dtype.kind == "f":
        return [(numpy.nan, MISSING), (numpy.inf, INFINITE), (-numpy.inf, INFINITE), *finite]
    limits = numpy.iinfo(values.dtype)
    return [(min(value, limits.max), kind) for value, kind in finite if value >= limits.min]


def needed_guards(run: Run, probes: list[Probe], margins: dict[str, float]) -> Guards:
    guards: Guards = {}
    for probe in probes:
        if probe.kind is None:
            continue
        found = attempt(run, probe.row)
        # A guard names the column, which the error of an operator does not.
        is_refused = bool(probe.columns) and probe.expected is None
        # Results depend on the order of operations for an infinity, and for NaN that passes a mask or a maximum.
        spreads_nan = probe.kind == MISSING and (probe.is_unanswered() or probe.row[probe.name].ndim > 2)
        is_arbitrary = probe.kind == INFINITE or spreads_nan
        is_unstable = is_arbitrary and not passes(probe, found, {}, margins)
        if probe.is_hidden_by(found) or is_refused or is_unstable:
            key = (probe.name, probe.kind)
            guards[key] = sorted({*guards.get(key, []), *probe.columns})
    return guards


def passes(probe: Probe, found: Arrays | None, guards: Guards, margins: dict[str, float]) -> bool:
    if found is None:
        return probe.kind is None or (probe.name, probe.kind) in guards or probe.is_unanswered()
    # Large values magnify rounding errors, and a completely masked row gives NaN.
    if probe.expected is None or probe.kind is None and (abs(probe.value) > 1 or nan_rows(found).any()):
        return not probe.is_hidden_by(found)
    return differing_output(found, probe.expected, margins) is None


def differing_output(found: Arrays, expected: Arrays, margins: dict[str, float]) -> str | None:
    for name, values in expected.items():
        margin = max(margins[name], margin_of(values))
        if found[name].shape != values.shape or not numpy.allclose(found[name], values, 0, margin, equal_nan=True):
            return name
    return None


def margin_of(values: Any) -> float:
    return TOLERANCE * largest(values) if values.dtype.kind == "f" else 0.0


def largest(values: Any) -> float:
    return float(numpy.abs(values[numpy.isfinite(values)]).max(initial=0))


def write_golden(inputs: Arrays, outputs: Arrays, margin: float, file: Path) -> None:
    def tensor(name: str, values: Any) -> dict[str, Any]:
        datatype = values.dtype.name.upper().replace("FLOAT", "FP")
        return {"name": name, "datatype": datatype, "shape": values.shape, "data": values.ravel().tolist()}

    request = {"inputs": [tensor(name, values) for name, values in inputs.items()]}
    response = {"outputs": [tensor(name, values) for name, values in outputs.items()]}
    text = json.dumps({"request": request, "response": response, "atol": margin})
    if len(text) <= GOLDEN_BYTES_MAX:
        file.parent.mkdir(exist_ok=True)
        file.write_text(text)
