"""Turns nodes and refusals into the expressions of a plan, and connects them with the exporters of fitted objects."""

import contextlib
import math
from collections.abc import Sequence
from dataclasses import replace
from types import NoneType
from typing import Any

import numpy

from ... import errors
from ...serving.wire import MISSING_TEXT
from ..inputs import REFUSALS, Inputs, Value, Varied, text_tensor
from ..rows import Rows
from . import examples, graph
from .cells import INTEGERS, Cell, Table, require
from .graph import FALSE, TRUE, Leaf, Node, constant
from .paths import Fault

# The engine has these as operations on an operand.
ON_OPERAND = ("abs", "exp", "expm1", "log", "log1p", "sqrt", "to_single")
ROUNDINGS = ("floor", "rint", "round", "floor_divide", "mod")


class Lowering:
    def __init__(self, inputs: Inputs) -> None:
        self.inputs = inputs
        self.values: dict[Node, Value] = {}
        # What the texts in the results of fitted objects are made of.
        self.texts: dict[Node, Node] = {}
        # The cell behind each column that was handed to a library.
        self.handed: dict[int, Cell] = {}
        self.faults: dict[Fault, int] = {}
        # The conditions of the `where`s that lead to a result, by their columns.
        self.choices: dict[int, Node] = {}
        # The added columns whose last bit may differ from Python's.
        self.inexact: set[int] = set()

    def operand(self, node: Node) -> Value | float:
        if node.op == "constant":
            return math.nan if graph.is_gap_value(node.data) else float(node.data)
        if node not in self.values:
            self.values[node] = self.lookup(node) if node.op == "lookup" else self.expression(node)
        return self.values[node]

    def value(self, node: Node) -> Value:
        operand = self.operand(node)
        return operand if isinstance(operand, Value) else self.inputs.compute("copy", operand)

    def expression(self, node: Node) -> Value:
        operands = list(map(self.operand, node.operands))
        if node.op in ROUNDINGS:
            self.require_exact(*operands)
        if node.op in ON_OPERAND:
            value = self.inputs.compute("copy", self.value(node.operands[0]).then(node.op))
        elif node.op == "round":
            value = self.inputs.compute({"round": int(node.operands[1].data)}, operands[0])
        else:
            value = self.inputs.compute(node.op, *operands)
        if node.op == "where":
            self.choices[value.column] = node.operands[0]
        if node.is_inexact or node.op not in graph.COMPARISONS and any(map(self.is_inexact, operands)):
            self.inexact.add(value.column)
        return value

    def is_inexact(self, value: Value | float) -> bool:
        if not isinstance(value, Value):
            return False
        return (
            value.column in self.inexact
            or self.inputs.is_projected(value)
            or any(op in graph.INEXACT for op in value.ops)
        )

    def require_exact(self, *operands: Value | float) -> None:
        require(not any(map(self.is_inexact, operands)), graph.LAST_BIT)

    def lookup(self, node: Node) -> Value:
        [key] = node.operands
        keys = node.data.keys
        if key in self.texts:
            return self.value(graph.select(self.texts[key], keys, node.data.result))
        value = self.value(key)
        self.require_exact(value)
        if value != Value(value.column) or self.inputs.is_single(value.column):
            value = self.inputs.compute("copy", value)
        listed = {"strings" if key.op == "text" else "numbers": list(keys)}
        slots = {"gap": len(keys), "unknown": len(keys) + 1, "refuses_infinite": False}
        index = self.inputs.add({"column": value.column, "keys": listed, **slots})
        others = list(enumerate(map(self.operand, node.data.results)))
        return Value(value.column, {"lookup": index, "usual": 0.0, "others": others})

    def refuse(self, condition: Node, fault: Fault) -> None:
        if condition is not FALSE:
            choices = dict(self.choices)
            self.inputs.compute({"refuse": self.faults.setdefault(fault, len(self.faults))}, self.operand(condition))
            self.choices = choices

    def settle(self, values: Sequence[Value]) -> None:
        """Runs the refusals of the libraries' steps so far, which come before those of the code that follows."""
        for value in (*self.inputs.checked, *values):
            if not value.term and any(op in REFUSALS for op in value.ops):
                self.inputs.compute("copy", value)
        self.inputs.checked = [value for value in self.inputs.checked if value.term]
        for value in values:
            if value.term:
                self.inputs.drop(value)

    def table_of(self, rows: Rows) -> Table:
        """The table that own code gets."""
        table = examples.shaped_like(rows.example, [], "all")
        self.settle(rows.values)
        seen = [rows.example]
        for column in rows.variable_columns:
            if self.inputs.dtype(column).kind == "b":
                with contextlib.suppress(*errors.OF_THE_REQUEST):
                    seen.append(rows.given({column: numpy.array([math.nan, 1.0])}))
        source = object()
        for index, (value, *columns) in enumerate(zip(rows.values, *map(examples.columns_in, seen), strict=True)):
            known = self.handed.get(value.column) if value == Value(value.column) else None
            if known is not None and table.kind != "array" and rows.is_of_own_code:
                table.columns.append(known.copy())
                continue
            is_text = not rows.holds_numbers(value)
            dtypes = [column.dtype for column in columns]
            # The example may have a fraction in a column that is one of integers for other rows.
            dtypes += map(numpy.dtype, () if known is None else known.types & INTEGERS)
            cell = examples.leaf_cell(Leaf(source, index), is_text, dtypes)
            if is_text:
                cell = replace(cell, node=self.text_of(rows, index))
            else:
                self.values[cell.node] = value
            table.columns.append(cell)
        return table

    def text_of(self, rows: Rows, index: int) -> Node:
        """Observes how the steps so far have filled or grouped a text."""
        value = rows.values[index]
        require(self.inputs.is_text(value.column) and not value.table, "mixes texts and numbers")
        require(value.column in rows.variable_columns)
        known = self.inputs.feature(value.column).known_texts()
        keys = [key for key in (*value.markers, *known, "") if isinstance(key, str)]
        other = max(keys, key=len) + "?"
        *made, of_other, gap = examples.columns_in(rows.given({value.column: text_tensor([*keys, other, None])}))[index]
        require(
            all(isinstance(one, str) or graph.is_gap_value(one) for one in (*made, of_other, gap)),
            "mixes texts and numbers",
        )
        if value.column in self.handed:
            text = self.handed[value.column].node
        else:
            text = graph.node_of("text", data=Leaf(self, value.column, gap=None if gap is None else math.nan))
            self.values[text] = Value(value.column)
        changed = {key: new for key, new in zip(keys, made, strict=True) if new != key or of_other != other}
        keeps_gaps = list(map(repr, examples.gaps_of(text))) == [repr(gap)]

        def is_changed(one: Any) -> Node:
            return constant(not keeps_gaps if graph.is_gap_value(one) else one in changed or of_other != other)

        def result(one: Any) -> Node:
            return constant(gap if graph.is_gap_value(one) or is_changed(one) is FALSE else changed.get(one, of_other))

        return graph.where(graph.select(text, changed, is_changed), graph.select(text, changed, result), text)

    def with_texts(self, table: Table) -> Table:
        resolve = graph.substitution(self.texts)
        return replace(table, columns=[replace(cell, node=resolve(cell.node)) for cell in table.cells])

    def rows_of(self, table: Table, example: list[Any], condition: Node = TRUE) -> Rows:
        """The rows that a library gets. Those that do not meet the condition give it the example, which it accepts."""
        types = {kind for cell in table.cells for kind in cell.types}
        require(not {numpy.float32, object} <= types, "has float32 together with a column that may hold objects")
        values = [
            self.hand_over(cell, graph.where(condition, cell.node, constant(column[0])))
            for cell, column in zip(table.cells, example, strict=True)
        ]
        variable = {value.column: index for index, value in enumerate(values) if value == Value(value.column)}

        def replay(varied: Varied) -> Any:
            columns = [column.repeat(max(map(len, varied.values()), default=1)) for column in example]
            for column in varied.keys() & variable.keys():
                cell = table.columns[variable[column]]
                tensor = varied[column]
                if cell.is_text:
                    tensor = [None if text == MISSING_TEXT else text.decode() for text in tensor]
                is_number = not cell.is_text and not cell.types & {object, numpy.bool_}
                columns[variable[column]] = tensor if is_number else examples.real_column(cell, tensor)
            return examples.real_table(table, columns)

        return Rows(self.inputs, values, replay, variable.keys(), is_of_own_code=True)

    def hand_over(self, cell: Cell, node: Node) -> Value:
        """Makes a new column, so that the library's refusals come after all earlier ones."""
        if cell.is_text:
            value = self.inputs.compute("copy", 0.0, dtype=object, is_shared=False)
            self.inputs.text_slots[value.column] = lambda keys: self.slots(node, keys)
        else:
            require(
                NoneType not in cell.types or None not in graph.values_of(node),
                "gives a fitted object None for a number",
            )
            operand = self.operand(node)
            if node.op == "number" and isinstance(operand, Value) and (operand.table or operand.term):
                # An encoder or a vectorizer may make thousands of these.
                return operand
            value = self.inputs.compute("copy", operand, dtype=examples.number_type(cell), is_shared=False)
            if self.is_inexact(operand):
                self.inexact.add(value.column)
        self.handed[value.column] = replace(cell, node=node)
        return value

    def slots(self, text: Node, keys: Sequence[str]) -> int:
        """A column with the index of the text among the keys: -1 for another one, and NaN for a missing one."""
        indexes = {key: index for index, key in enumerate(keys)}
        node = graph.select(
            text, keys, lambda one: constant(math.nan if graph.is_gap_value(one) else indexes.get(one, -1))
        )
        return self.inputs.compute("copy", self.operand(node), is_shared=False).column
