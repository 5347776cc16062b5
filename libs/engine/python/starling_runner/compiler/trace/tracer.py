"""Compiles own steps, own classes and the `predict` of a model.py into the plan that is being exported."""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import asdict, replace
from types import MethodType
from typing import Any

import numpy

from ...loaders.estimators import best_of_search
from ..columns import transformed
from ..inputs import AddedColumn, Inputs, Value
from ..plan_file import Exported, Output, Prevented, is_fitted, part
from ..rows import FINITE, Exporter, Rows
from . import examples, fitted, graph, moves, objects, paths, results, statements
from .cells import Table, require
from .fitted import Invocation
from .graph import TRUE, Node, Untraceable, constant
from .lowering import Lowering
from .missing_texts import check_gaps
from .paths import Effect, Scope, Trace
from .tables import for_pandas

# Rows of the sample that are tried as the example for a fitted object.
EXAMPLES_MAX = 8


class Tracer:
    def __init__(self, runs: Any, inputs: Inputs, export_estimator: Exporter, deadline: float | None) -> None:
        self.runs = runs
        self.inputs = inputs
        self.export_estimator = export_estimator
        self.lowering = Lowering(inputs)
        tensors = list(runs.sample.values())
        self.sample = tensors if inputs.columns else list(tensors[0].T)
        self.trace = Trace(statements.call, [{} for _ in self.sample[0][:EXAMPLES_MAX]], deadline)
        model = best_of_search(inputs.call.model)
        # Nothing else reads the rows that these get.
        self.outermost = [step for _, step in model.steps] if is_fitted(model) and hasattr(model, "steps") else [model]
        self.has_model = False
        # Whether the outputs come from own code.
        self.is_whole = False

    @contextlib.contextmanager
    def tracing(self) -> Iterator[None]:
        trace = self.trace
        trace.place = ""
        trace.invocations = {}
        token = paths.CURRENT.set(trace)
        try:
            with paths.pushed(trace.scopes, Scope({})):
                yield
        except Untraceable as error:
            raise Prevented(f"it {str(error) or 'has code that is not in its own files'}{trace.place}") from error
        except paths.Ended:
            raise Prevented("it raises an error for every row") from None
        finally:
            paths.CURRENT.reset(token)

    def run(self, function: Callable[[Table], Any], rows: Rows, may_change: bool) -> Any:
        table = self.lowering.table_of(rows)
        self.note_examples(table, rows)

        def once() -> Any:
            cells = [cell.copy() for cell in table.cells]
            given = replace(table, columns=cells)
            result = function(paths.made(given) if may_change else given)
            require(
                may_change or not any(cell.memory.is_overwritten for cell in cells),
                "changes rows that other steps also use",
            )
            return result

        return paths.explore(once)

    def note_examples(self, table: Table, rows: Rows) -> None:
        first = {
            cell.node: constant(value)
            for cell, value in zip(table.cells, examples.first_row(rows.example), strict=True)
            if cell.node.op == "number"
        }
        for row, example in enumerate(self.trace.examples):
            for node, value in self.lowering.values.items():
                if not node.operands and value == Value(value.column) and value.column < len(self.sample):
                    cell = self.sample[value.column][row]
                    example[node] = constant(node.data.gap if isinstance(cell, bytes) else cell)
            example |= first | example

    def step(self, step: Any, rows: Rows) -> Rows:
        """The rows after an own class, or after a FunctionTransformer."""
        example = rows.example

        def transform(table: Table) -> Any:
            if is_fitted(step):
                return statements.call(step.func, table, **step.kw_args or {})
            method = objects.attribute_of(step, "transform")
            if type(method) is MethodType and fitted.is_output_wrapper(method.__func__):
                # The real result shows the container and the names that `set_output` gives it.
                method = MethodType(vars(method.__func__)["__wrapped__"], step)
            return statements.call(method, table)

        if is_fitted(step) and step.validate:
            from sklearn.utils import check_array

            rows = rows.after(check_array, [value.then(*FINITE) for value in rows.numbers(len(rows.values))])
        with self.tracing():
            result = self.run(transform, rows, any(step is one for one in self.outermost))
            require(isinstance(result, Table) and result.rows == "all", "gives no DataFrame or matrix")
            self.lower_effects()
            real = step.transform(example.copy())
            is_wrapped = result.kind == "array" and hasattr(real, "columns")
            cells = list(map(for_pandas, result.cells)) if is_wrapped else result.cells
            table = self.lowering.with_texts(examples.shaped_like(real, cells, "all"))
            require(not any(cell.node.reads_score for cell in table.cells), "gives one model the score of another")
            columns = [
                examples.real_column(cell, [value])
                for cell, value in zip(table.cells, examples.first_row(real), strict=True)
            ]
            check_gaps(self.lowering, table, columns, TRUE, self.rest_after(step))
            return self.lowering.rows_of(table, columns)

    def rest_after(self, step: Any) -> Invocation | None:
        """The remaining steps, if it is a step of the outermost pipeline."""
        index = next((index for index, one in enumerate(self.outermost[:-1], 1) if one is step), None)
        return None if index is None else Invocation(best_of_search(self.inputs.call.model)[index:], "predict", "", [])

    def model(self, model: Any, rows: Rows) -> Exported:
        """An own class, with the outputs of `estimators.prediction_of`."""
        if model is not self.outermost[-1] or self.inputs.call.ending or self.inputs.call.method != "predict":
            raise Prevented(f"it is of the own class {type(model).__name__}, and other objects use its predictions")

        def predict(table: Table) -> Any:
            def result(method: str) -> Any:
                return statements.call(objects.attribute_of(model, method), moves.copy(table))

            if objects.has_attribute(model, "predict_proba"):
                return {"probabilities": result("predict_proba"), "label": result("predict")}
            return result("predict")

        return self.whole(predict, rows)

    def function(self, function: Any, rows: Rows) -> Exported:
        return self.whole(lambda table: statements.call(function, table), rows)

    def whole(self, predict: Callable[[Table], Any], rows: Rows) -> Exported:
        self.is_whole = True
        with self.tracing():
            fields = self.run(lambda table: results.fields_of(predict(table)), rows, may_change=True)
            require(not self.runs.nested, results.NO_TENSOR)
            require(
                fields.keys() - self.runs.unregistered == {spec["name"] for spec in self.runs.outputs},
                "gives other fields than for the sample",
            )
            nodes: list[Node] = []
            outputs = {}
            for spec in self.runs.outputs:
                own, labels = results.as_output(fields[spec["name"]], spec)
                outputs[spec["name"]] = Output([{"slice": [len(nodes), len(nodes) + len(own)]}], labels)
                nodes += own
            self.lower_effects()
            require(self.has_model, "calls no fitted model")
            return Exported.of("Python", self.inputs.blocks(list(map(self.lowering.value, nodes))), "features", outputs)

    def lower_effects(self) -> None:
        pending = self.trace.scopes[-1].effects
        self.trace.scopes[-1].effects = []
        while pending:
            effect = pending.pop(0)
            if effect.argument is None:
                self.lowering.refuse(effect.condition, effect.action)
                continue
            invocation = effect.action
            self.trace.place = invocation.place
            table = self.lowering.with_texts(effect.argument)
            example = [examples.real_column(*pair) for pair in zip(table.cells, invocation.example, strict=True)]
            check_gaps(self.lowering, table, example, effect.condition, invocation)
            rows = self.lowering.rows_of(table, example, effect.condition)
            with part(f"its {type(invocation.model).__name__}{invocation.place}"):
                if invocation.method == "transform":
                    self.lower_transform(invocation, transformed(invocation.model, rows))
                    continue
                shared = [other for other in pending if shares_scores(effect, other)]
                pending = [other for other in pending if other not in shared]
                self.lower_prediction(
                    [one.action for one in (effect, *shared)], self.export_estimator(invocation.model, rows)
                )
        self.trace.place = ""

    def lower_transform(self, invocation: Invocation, rows: Rows) -> None:
        self.lowering.settle(rows.values)
        for index, (cell, value) in enumerate(zip(invocation.result.cells, rows.values, strict=True)):
            require(cell.is_text != rows.holds_numbers(value), "mixes texts and numbers")
            if cell.is_text:
                self.lowering.texts[cell.node] = self.lowering.text_of(rows, index)
            else:
                self.lowering.values[cell.node] = value

    def lower_prediction(self, invocations: list[Invocation], exported: Exported) -> None:
        self.has_model = True
        self.lowering.settle([])
        stored = []
        columns = []
        for invocation in invocations:
            require(invocation.method in exported.outputs, f"calls a `{invocation.method}` that only Python computes")
            output = exported.outputs[invocation.method]
            is_index = output.labels is not None or invocation.classes is not None
            steps = [*output.steps, *(["to_single"] if numpy.float32 in invocation.result.cell().types else [])]
            stored.append({"steps": steps, "join": output.join, "labels": [] if is_index else None})
            for cell in invocation.result.cells:
                columns.append(
                    (
                        cell,
                        invocation.classes,
                        output.labels,
                        self.inputs.add_column(AddedColumn(numpy.dtype("f8"), 0, False)),
                    )
                )
        self.inputs.added.append({"prediction": {"members": exported.members, "outputs": stored}})
        for cell, classes, labels, column in columns:
            self.lowering.values[cell.node] = Value(column)
            if classes is not None:
                require(list(classes) == list(range(len(classes)) if labels is None else labels), results.NO_TENSOR)
            elif labels is not None:
                require(not cell.is_text, results.NO_TENSOR)
                label = graph.lookup(cell.node, tuple(map(float, range(len(labels)))), map(constant, [*labels, 0, 0]))
                self.lowering.values[cell.node] = self.lowering.lookup(label)

    def header(self) -> dict[str, Any]:
        """The entry `own_code` of the plan."""
        places = self.trace.branches
        branches = [[column, places[node].strip()] for column, node in self.lowering.choices.items() if node in places]
        return {"faults": list(map(asdict, self.lowering.faults)), "branches": branches}


def shares_scores(first: Effect, later: Effect) -> bool:
    """Whether a later call, such as `predict_proba` after `predict`, needs no second run of the model."""

    def call_of(effect: Effect) -> Any:
        table = effect.argument
        if table is None or effect.action.method == "transform":
            return None
        return id(effect.action.model), table.kind, table.labels, [(cell.node, cell.types) for cell in table.cells]

    return first.condition in (TRUE, later.condition) and call_of(first) == call_of(later)
