"""Keeps each result with its row if the model's own code reorders the rows, or refuses the model."""

import contextlib
import copy
from collections import Counter
from typing import Any

from .. import process, versions
from ..loaded import Version
from . import answers
from .forms import is_of_pandas

UNUSUAL_INDEX = 7_000_000_000
# Most values of one row of an output that are compared.
COMPARED_VALUES_MAX = 1000
# A random result hardly ever stays the same for so many calls.
REPEATED_CALLS = 16
# How much each derived row differs from a sample's only row. They are in no order.
STEPS = (0, 2, 1)
CORRECTION = "results that have the index of the request are now returned in its order"

# The comparable values of each row, by the name of the input or output.
Cells = dict[str, list[tuple[Any, ...]]]


class RowOrder:
    """Created from the model's answer to one sample. A trial call that fails shows nothing."""

    def __init__(self, runs: Any, sample: Any, rows: int, answer: Any, version: Version) -> None:
        self.runs, self.sample, self.rows = runs, sample, rows
        # The keys in `indexed_parts` whose rows are put back in order.
        self.restored: set[Any] = set()
        # Code may have side effects, so only a push gets made-up rows. A model of records gets one row in each call.
        loaded = runs.loaded
        derives = rows == 1 and version.registered is None and loaded.takes_probes is not False
        derives = derives and not loaded.keeps_json_types
        if loaded.is_stateless or rows == 1 and not derives and not indexed_parts(answer):
            return

        problem = None
        with contextlib.suppress(Exception, SystemExit), process.without_output():
            self.inputs = runs.form.parts(sample)
            problem = self.find_problem(answer)
            if derives:
                problem = self.find_problem_with_derived_rows()
        if problem:
            version.refuse_or_warn(f"it {problem}", f"The model {problem}. Then push it again.")

    def restore(self, answer: Any) -> Any:
        if not self.restored:
            return answer
        moved = {key: part.sort_index() for key, part in self.permuted_parts(answer, self.restored).items()}
        return {**answer, **moved} if isinstance(answer, dict) else moved.get(None, answer)

    def permuted_parts(self, answer: Any, keys: set[Any]) -> dict[Any, Any]:
        """The index of a request is 0, 1, 2 and so on."""
        parts = indexed_parts(answer).items()
        unsorted = ((key, part) for key, part in parts if key in keys and not part.index.is_monotonic_increasing)
        return {key: part for key, part in unsorted if set(part.index) == set(range(len(part)))}

    def find_problem(self, answer: Any) -> str | None:
        """Also decides which parts are restored. The result completes "The model"."""
        # The model may fill the same objects in the next call.
        answer = copy.deepcopy(answer)
        inputs = self.cells(self.inputs)
        echoes = self.identifying_outputs(inputs, self.outputs(answer))
        carrying = self.parts_with_request_index() if indexed_parts(answer) else set()
        self.restored = set() if echoes else carrying
        if all(cells == cells[::-1] for cells in inputs.values()):
            return None

        is_permuted, before = bool(self.permuted_parts(answer, carrying)), self.outputs(answer)
        reversed_answer = self.predict(slice(None, None, -1))
        if echoes and (is_permuted or self.permuted_parts(reversed_answer, carrying)):
            return (
                f"returns {listed(echoes)} in another order than it gets the rows. To give each row its own result, "
                "end `predict` with `.loc[rows.index]`. If callers should get the new order, as from a ranker, end it "
                "with `.reset_index(drop=True)`"
            )

        return self.find_exchanged_results(before, self.outputs(reversed_answer), echoes)

    def find_problem_with_derived_rows(self) -> str | None:
        """Makes further rows by changing the numbers of the only one."""
        tensors = self.runs.tensors
        self.rows = len(STEPS)
        self.inputs = {
            name: tensors.tensor([changed(part[0], tensors.datatype(part), step, index) for step in STEPS])
            if len(part)
            else part
            for index, (name, part) in enumerate(self.inputs.items())
        }
        inputs = {name: cells for name, cells in self.cells(self.inputs).items() if cells}
        if all(cells == cells[::-1] for cells in inputs.values()):
            return None

        before = self.outputs(self.predict(slice(None)))
        # A repeated string may be an id, which would identify real rows.
        strings = [cells for cells in inputs.values() if any(isinstance(value, str) for value in cells[0])]
        if any(cells in strings for cells in before.values()):
            return None
        after = self.outputs(self.predict(slice(None, None, -1)))
        return self.find_exchanged_results(before, after, self.identifying_outputs(inputs, before))

    def find_exchanged_results(self, before: Cells, after: Cells, echoes: list[str]) -> str | None:
        """`after` has the outputs for the reversed rows."""
        moved = [name for name, cells in before.items() if is_reordered(cells[::-1], after[name])]
        if not moved or set(moved) & set(echoes) or not self.depends_on_row(moved):
            return None
        return (
            f"returns {listed(moved)} in another order than it gets the rows, so rows get each other's results. If "
            "callers should get the new order, also return an input that identifies each row. Otherwise return the "
            "rows in their order: with pandas, keep their index, and end with `.sort_index()`"
        )

    def parts_with_request_index(self) -> set[Any]:
        """The index of a lookup may look like that of a request, but does not change with it."""
        with contextlib.suppress(Exception):
            request = self.runs.as_request(self.sample)[1]
            request.index = labels = list(range(UNUSUAL_INDEX, UNUSUAL_INDEX + self.rows))
            parts = indexed_parts(self.runs.predict(request))
            return {key for key, part in parts.items() if set(part.index) == set(labels)}
        return set()

    def identifying_outputs(self, inputs: Cells, outputs: Cells) -> list[str]:
        """Outputs that repeat inputs which together are distinct, like a ranker's items or a forecast's dates."""
        sources = {frozenset(Counter(cells).items()): name for name, cells in inputs.items()}
        found = {name: sources.get(frozenset(Counter(cells).items())) for name, cells in outputs.items()}
        echoes = {name: source for name, source in found.items() if source}
        if self.rows == 1:
            # One number may be equal by chance, and a model with independent rows is no ranker.
            named = [name for name, source in echoes.items() if name in inputs or isinstance(inputs[source][0][0], str)]
            return [] if self.runs.loaded.is_declared else named
        return list(echoes) if len(set(zip(*(inputs[source] for source in echoes.values())))) == self.rows else []

    def depends_on_row(self, names: list[str]) -> bool:
        """False for outputs that only depend on the position, like a rank, or on chance or a counter."""

        def alone(row: int) -> list[Any]:
            outputs = self.outputs(self.predict(slice(row, row + 1)))
            return [outputs[name] for name in names]

        first = alone(0)
        differs = any(alone(row) != first for row in range(self.rows - 1, 0, -1))
        return differs and all(alone(0) == first for _ in range(REPEATED_CALLS))

    def predict(self, rows: slice) -> Any:
        return self.runs.predict(self.runs.request_of(self.inputs, rows)[1])

    def outputs(self, answer: Any) -> Cells:
        return self.cells(self.runs.named(answers.fields_of(self.restore(answer), self.runs.sparse)))

    def cells(self, tensors: dict[str, Any]) -> Cells:
        def of_row(row: Any) -> tuple[Any, ...]:
            values = self.runs.tensors.elements(row)
            values = values[:: 1 + len(values) // COMPARED_VALUES_MAX]
            return tuple(map(comparable, values.tolist() if hasattr(values, "tolist") else values))

        return {name: [of_row(one[row : row + 1]) for row in range(len(one))] for name, one in tensors.items()}


def indexed_parts(answer: Any) -> dict[Any, Any]:
    """Each Series or DataFrame in the answer, by its key in a dict, or else by None."""
    parts = answer if isinstance(answer, dict) else {None: answer}
    return {key: part for key, part in parts.items() if is_of_pandas(part) and hasattr(part, "iloc")}


def changed(value: Any, datatype: str, step: int, index: int) -> Any:
    """A float keeps its sign and shrinks, so a share stays valid. Each input's `index` gives it another factor."""
    if isinstance(value, (list, tuple)):
        return [changed(one, datatype, step, index) for one in value]
    if datatype.startswith("FP"):
        share = step / (4 + index)
        return value * (1 - share) + (value == 0) * share
    return value + step if "INT" in datatype else value


def comparable(value: Any) -> Any:
    """The last digits of a result may depend on the position of its row."""
    if isinstance(value, float) and not value.is_integer():
        return (f"{value:.5g}",)
    return value.decode(errors="surrogateescape") if isinstance(value, bytes) else value


def is_reordered(expected: list[Any], found: list[Any]) -> bool:
    return expected != found and Counter(expected) == Counter(found)


def listed(names: list[str]) -> str:
    return versions.some_of([f"'{name}'" for name in names])
