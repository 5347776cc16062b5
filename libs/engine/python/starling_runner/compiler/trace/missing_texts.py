"""pandas may give a missing text as None, as NaN, or in a column of floats. A fitted object must treat these equally."""

from dataclasses import replace
from typing import Any

import numpy

from ...loaders.estimators import best_of_search
from . import examples, graph
from .cells import Table, require
from .fitted import Invocation
from .graph import Node, Untraceable
from .lowering import Lowering
from .paths import Fault, Raised

UNSTABLE = "gives a fitted object missing texts in a form that depends on the other rows"


def preparation_of(reader: Invocation | None) -> Invocation:
    """A model may give equal predictions for different features, so the features are compared."""
    if reader is None:
        raise Untraceable(UNSTABLE)
    if reader.method == "transform":
        return reader
    pipeline = best_of_search(reader.model)
    require(len(getattr(pipeline, "steps", ())) > 1, UNSTABLE)
    return replace(reader, model=pipeline[:-1], method="transform")


def check_gaps(
    lowering: Lowering, table: Table, example: list[Any], condition: Node, reader: Invocation | None
) -> None:
    def outcome(changes: dict[int, Any]) -> Any:
        preparation = preparation_of(reader)
        try:
            result = preparation.run(table, [changes.get(index, column) for index, column in enumerate(example)])
        except Exception as error:  # noqa: BLE001 - the status is the outcome
            return Raised(error, preparation.place).fault()
        return repr([(column.dtype, list(column)) for column in examples.columns_in(result)])

    floats = {}
    for index, cell in enumerate(table.cells):
        if not cell.is_text or cell.categories is not None or graph.is_gap(cell.node) is graph.FALSE:
            continue
        forms = [numpy.array([gap], object) for gap in examples.gaps_of(cell.node)]
        if len(forms) > 1:
            require(outcome({index: forms[0]}) == outcome({index: forms[1]}), UNSTABLE)
        if float not in cell.types or all(form[0] is None for form in forms):
            continue
        found = outcome({index: forms[0].astype(float)})
        if found == outcome({index: forms[0]}):
            floats[index] = forms[0]
            continue
        # In a table of one row, a missing text always makes a column of floats.
        require(table.rows == "one" and isinstance(found, Fault) and len(forms) == 1, UNSTABLE)
        lowering.refuse(graph.both(condition, graph.is_gap(cell.node)), found)
    if len(floats) > 1:
        require(outcome(floats) == outcome({index: one.astype(float) for index, one in floats.items()}), UNSTABLE)
