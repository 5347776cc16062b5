"""Gives an exported ONNX graph the inputs and outputs of its version, labels, and guards that refuse values."""

import copy
from typing import Any

import numpy
from onnx import TensorProto, helper, numpy_helper

from .network_call import LABEL, NO_LABEL, Arrays

# Keeps the exporter's names from clashing with those of inputs and outputs.
PREFIX = "network/"
MISSING = "missing"
NEGATIVE = "negative"
INFINITE = "infinite"
# For an input and a kind of value, the columns in which it is refused. An empty list means the complete input.
Guards = dict[tuple[str, str], list[int]]


def exported_input(index: int) -> str:
    """The name that an exporter must give to an input. It may leave out unused ones."""
    return f"starling_input_{index}"


class Graph:
    """`inputs` and `outputs` are examples, in the order of the exported graph's own."""

    def __init__(self, exported: Any, inputs: Arrays, outputs: Arrays, columns: list[str], guards: Guards) -> None:
        self.model = copy.deepcopy(exported)
        self.graph = self.model.graph
        prepare(self.graph)
        self.reasons: list[str] = []
        own_nodes = list(self.graph.node)
        own_types = {one.name: one.type.tensor_type.elem_type for one in self.graph.input}
        own_outputs = [one.name for one in self.graph.output]
        for field in ("node", "input", "output", "value_info", "metadata_props"):
            self.graph.ClearField(field)
        # The inputs on which each value depends.
        self.sources: dict[str, set[str]] = {}
        for index, (name, example) in enumerate(inputs.items()):
            self.graph.input.append(declaration(name, example))
            value = name
            for kind in (kind for guarded, kind in guards if guarded == name):
                indexes = guards[name, kind]
                location = location_of(name, example, indexes, columns)
                value = self.guard(value, kind, f"the network takes no {kind} values in {location}", indexes)
            if (target := PREFIX + exported_input(index)) in own_types:
                self.add("Cast", value, output=target, to=own_types[target])
                self.sources[target] = {name}
        for node in own_nodes:
            self.add_exported(node)
        for value, (name, example) in zip(own_outputs, outputs.items(), strict=True):
            value = self.add("Cast", value, to=helper.np_dtype_to_tensor_dtype(example.dtype))
            self.add("Reshape", value, self.constant([-1, *example.shape[1:]]), output=name)
            self.graph.output.append(declaration(name, example))

    def add_exported(self, node: Any) -> None:
        """ONNX counts a negative id from the end of an embedding, and its recurrent layers turn NaN into a number. The
        network may compute such values, as in `ids - 1`, so these operators get guards of their own."""
        sources = {name for value in node.input for name in self.sources.get(value, ())}
        self.sources |= dict.fromkeys(node.output, sources)
        origin = ", ".join(map(repr, sorted(sources)))
        if node.op_type == "Gather" and sources and not self.sources.get(node.input[0]):
            node.input[1] = self.guard(node.input[1], NEGATIVE, f"an embedding gets a negative id from {origin}")
        if node.op_type in ("LSTM", "GRU", "RNN"):
            node.input[0] = self.guard(node.input[0], MISSING, f"a recurrent layer gets NaN from {origin}")
        self.graph.node.append(node)

    def add_label(self, output: str, classes: list[Any]) -> None:
        labels = numpy.array(classes, object if isinstance(classes[0], str) else None)
        index = self.add("ArgMax", self.guard(output, MISSING, NO_LABEL), axis=1, keepdims=0)
        self.add("Gather", self.constant(labels), index, output=LABEL)
        self.graph.output.append(declaration(LABEL, labels))

    def split_input(self, columns: Arrays) -> None:
        """Replaces the matrix by an input for each column, so that each has its own type."""
        matrix = self.graph.input.pop()
        self.graph.input.extend(declaration(name, values) for name, values in columns.items())
        count = len(self.graph.node)
        parts = [self.add("Cast", name, to=matrix.type.tensor_type.elem_type) for name in columns]
        parts = [self.add("Reshape", part, self.constant([-1, 1])) for part in parts]
        self.add("Concat", *parts, axis=1, output=matrix.name)
        nodes = list(self.graph.node)
        self.graph.ClearField("node")
        self.graph.node.extend(nodes[count:] + nodes[:count])

    def guard(self, value: str, kind: str, reason: str, columns: list[int] | None = None) -> str:
        """Passes a value on, or fails by an invalid shape. `run_error.rs` takes the reason from the node's name."""
        tested = self.add("Cast", value, to=TensorProto.FLOAT)
        if columns:
            tested = self.add("Gather", tested, self.constant(columns), axis=1)
        zero = self.constant(numpy.float32(0))
        if kind == NEGATIVE:
            found = self.add("Less", tested, zero)
        else:
            found = self.add("IsNaN" if kind == MISSING else "IsInf", tested)
        count = self.add("ReduceSum", self.add("Cast", found, to=TensorProto.FLOAT), keepdims=0)
        shape = self.add("Where", self.add("Greater", count, zero), self.constant(-2), self.add("Shape", value))
        # The names of nodes must be unique.
        number = f" (layer {self.reasons.count(reason) + 1})" if reason in self.reasons else ""
        self.reasons.append(reason)
        return self.add("Reshape", value, shape, name=f"starling: {reason}{number}")

    def constant(self, values: Any) -> str:
        return self.add("Constant", value=numpy_helper.from_array(numpy.asarray(values)))

    def add(self, operator: str, *inputs: str, output: str = "", **attributes: Any) -> str:
        output = output or f"starling/{len(self.graph.node)}"
        self.graph.node.append(helper.make_node(operator, inputs, [output], **attributes))
        return output


def declaration(name: str, example: Any) -> Any:
    element_type = helper.np_dtype_to_tensor_dtype(example.dtype)
    return helper.make_tensor_value_info(name, element_type, ["rows", *example.shape[1:]])


def location_of(name: str, example: Any, indexes: list[int], columns: list[str]) -> str:
    if columns:
        return ", ".join(repr(columns[index]) for index in indexes) or "any column"
    return f"the columns {indexes} of '{name}'" if indexes and len(indexes) < example.shape[1] else f"'{name}'"


def prepare(graph: Any) -> None:
    """Adds the prefix to all values, and removes the metadata of nodes, which holds the user's source lines."""
    for value in (*graph.input, *graph.output, *graph.initializer, *graph.value_info):
        value.name = PREFIX + value.name
    for node in graph.node:
        node.ClearField("metadata_props")
        node.ClearField("doc_string")
        for names in (node.input, node.output):
            names[:] = [name and PREFIX + name for name in names]
        for attribute in node.attribute:
            prepare(attribute.g)
