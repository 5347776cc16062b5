"""Turns the result of a traced `predict` into the outputs of a plan, as `serving/answers.py` does for a real one."""

from typing import Any

import numpy

from ...serving import arrays
from ...serving.wire import MISSING_TEXT
from . import graph, paths, scalars
from .cells import BOOLEANS, INTEGERS, Cell, Table, cell_of, is_scalar, kind_of, require, resolved
from .graph import Node, both, compute, constant, negation
from .row_loops import for_each, iterate, list_of

NO_TENSOR = "gives an output that is not a number, text or list of them for each row"


def fields_of(answer: Any) -> dict[str, list[Cell]]:
    answer = resolved(answer)
    if kind_of(answer) == "frame" and answer.rows == "all":
        return {str(label): [cell] for label, cell in zip(answer.labels, answer.cells, strict=True)}
    if kind_of(answer) == "list" and type(record := for_each(answer)) is dict:
        answer = {name: list_of(value) for name, value in record.items()}
    named = answer if type(answer) is dict else {"output": answer}
    return {str(name): cells_of(resolved(values)) for name, values in named.items()}


def cells_of(values: Any) -> list[Cell]:
    if isinstance(values, Table):
        require(values.rows == "all", NO_TENSOR)
        return values.cells
    require(kind_of(values) == "list", NO_TENSOR)
    item = for_each(values)
    items = list(iterate(item)) if type(item) in (list, tuple) or kind_of(item) == "array" else [item]
    require(all(map(is_scalar, items)), NO_TENSOR)
    return list(map(cell_of, items))


def as_output(cells: list[Cell], spec: dict[str, Any]) -> tuple[list[Node], Any]:
    """The nodes of an output, and its labels if they give indexes."""
    name = spec["name"]
    is_text = spec["datatype"] == "BYTES"
    require(list(spec["shape"][1:] or [1]) == [len(cells)], NO_TENSOR)
    require(all(cell.is_text == is_text for cell in cells), f"gives '{name}' another type than for the sample")
    if is_text:
        values = [value for cell in cells for value in graph.values_of(cell.node)]
        require(graph.OTHER not in values, f"returns a text of the request in '{name}'")
        indexes = {text: index for index, text in enumerate(sorted({one for one in values if isinstance(one, str)}))}
        nodes = [graph.select(cell.node, (), lambda one: constant(indexes.get(one, len(indexes)))) for cell in cells]
        return nodes, arrays.of_objects([*indexes, MISSING_TEXT])
    nodes = [scalars.limited(cell).node for cell in cells]
    dtype = arrays.TYPES[spec["datatype"]]
    if dtype.kind == "f":
        return nodes, None
    low = 0 if dtype.kind == "b" else numpy.iinfo(dtype).min
    high = 1 if dtype.kind == "b" else numpy.iinfo(dtype).max
    for cell in cells:
        if not all(kind in INTEGERS | BOOLEANS and numpy.can_cast(kind, dtype) for kind in cell.types):
            is_inside = both(compute("greater_equal", cell.node, low), compute("less", cell.node, high + 1))
            fits = both(is_inside, compute("equal", compute("floor", graph.exact(cell.node)), cell.node))
            text = f"'{name}' cannot be sent: its type is {spec['datatype']} because the answers to the sample had only such values"
            paths.current().scopes[-1].effects.append(paths.Effect(negation(fits), paths.Fault("failed", text, text)))
    if dtype.itemsize > 1:
        return nodes, None
    return [compute("subtract", node, low) for node in nodes], numpy.arange(low, high + 1).astype(dtype)
