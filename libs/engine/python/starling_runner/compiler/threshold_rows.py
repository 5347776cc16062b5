"""Makes test rows for histogram boosting and bins, which split exactly at frequent values, such as a price's logarithm.

The engine rounds a logarithm as `math` does, and numpy may differ in the last bit. The node's comparison decides.
"""

import contextlib
import itertools
import math
from collections.abc import Iterator
from typing import Any

import numpy

from .inputs import Inputs, Value, text_tensor
from .plan_file import Step, name_of

TIES_MAX = 16
CHAINS_MAX = 16
SAMPLE_ROWS_MAX = 100
INEXACT: dict[str, Any] = {"log": numpy.exp, "log1p": numpy.expm1, "exp": numpy.log, "expm1": numpy.log1p}
INEXACT |= {"log2": numpy.exp2, "log10": lambda number: numpy.power(10.0, number)}
INVERSES = INEXACT | {"add": numpy.subtract, "subtract": numpy.add, "multiply": numpy.divide, "divide": numpy.multiply}

# The index of an input, and the operations that lead from it to a value. Each is a name and its constant, if any.
Chain = tuple[int, tuple[tuple[Any, ...], ...]]


def threshold_rows(inputs: Inputs, sample: dict[str, Any]) -> list[Any]:
    """Returns a tensor for each input of a table. Each tie is put into each row of the sample."""
    ties = list(itertools.islice(find_ties(inputs), TIES_MAX)) if inputs.is_traced and inputs.columns else []
    heads = (tensor[:SAMPLE_ROWS_MAX] for tensor in sample.values() if ties)
    return [
        numpy.concatenate([numpy.full(len(tensor), number) if column == index else tensor for column, number in ties])
        for index, tensor in enumerate(text_tensor(head) if head.dtype.kind == "O" else head for head in heads)
    ]


def find_ties(inputs: Inputs) -> Iterator[tuple[int, float]]:
    """Yields an input's index, and a number for which numpy and `math` fall on different sides of a threshold."""
    chains: dict[int, list[Chain]] = {column: [(column, ())] for column in range(len(inputs.columns))}

    def chains_to(value: Value, *later: Step) -> list[Chain]:
        # Most other operations, such as a fill or a clip, do not change a frequent value.
        steps = [step for step in (*value.ops, *later) if name_of(step) in INVERSES]
        ops = tuple((step,) if isinstance(step, str) else next(iter(step.items())) for step in steps)
        return [(column, earlier + ops) for column, earlier in chains.get(value.column, ()) if not value.table]

    for column, (operation, operands) in inputs.expressions.items():
        steps: list[Step] = [{name_of(operation): one} for one in operands if not isinstance(one, Value)]
        if operation == "subtract" and not isinstance(operands[0], Value):
            steps = [{"multiply": -1.0}, {"add": operands[0]}]
        steps = [operation] if name_of(operation) in INEXACT else steps
        found = (chain for one in operands if isinstance(one, Value) for chain in chains_to(one, *steps))
        chains[column] = list(dict.fromkeys(found))[-CHAINS_MAX:]

    for values, features, thresholds in inputs.splits:
        inexact = [[one for one in chains_to(value) if any(op[0] in INEXACT for op in one[1])] for value in values]
        for feature, threshold in dict.fromkeys(zip(features.tolist(), thresholds.tolist(), strict=True)):
            for column, ops in inexact[feature]:
                with contextlib.suppress(OverflowError, ValueError):
                    number = threshold
                    for name, *constant in reversed(ops):
                        number = INVERSES[name](number, *constant)
                    # Ten significant digits restore a price.
                    number = in_numpy = in_math = float(inputs.dtype(column).type(float(f"{number:.10g}")))
                    for name, *constant in ops:
                        in_numpy = getattr(numpy, name)(in_numpy, *constant)
                        in_math = getattr(numpy if constant else math, name)(in_math, *constant)
                    if (in_numpy <= threshold) != (in_math <= threshold):
                        yield column, number
