"""Generates a convolutional classifier with seeded weights."""

import itertools

import numpy
from onnx import TensorProto, helper, numpy_helper

IMAGE_SHAPE = (3, 64, 64)
CHANNELS = (3, 64, 64, 128, 128, 256, 256)
PRECISIONS = {"fp32": TensorProto.FLOAT, "fp16": TensorProto.FLOAT16}


def convolutional_model(precision: str) -> bytes:
    """Its input `image` and its output `scores` are FP32 in either precision."""
    draw = numpy.random.default_rng(0)
    element = PRECISIONS[precision]
    nodes = [helper.make_node("Cast", ["image"], ["x0"], to=element)]
    weights = []
    for layer, (inputs, outputs) in enumerate(itertools.pairwise(CHANNELS)):
        # This scale keeps the values of every layer near 1.
        values = draw.normal(scale=(2 / (9 * inputs)) ** 0.5, size=(outputs, inputs, 3, 3))
        weights.append(numpy_helper.from_array(values.astype(helper.tensor_dtype_to_np_dtype(element)), f"w{layer}"))
        strides = [1 if inputs == outputs else 2] * 2
        nodes.append(helper.make_node("Conv", [f"x{layer}", f"w{layer}"], [f"y{layer}"], pads=[1] * 4, strides=strides))
        nodes.append(helper.make_node("Relu", [f"y{layer}"], [f"x{layer + 1}"]))
    nodes += [
        helper.make_node("GlobalAveragePool", nodes[-1].output, ["pooled"]),
        helper.make_node("Flatten", ["pooled"], ["flat"]),
        helper.make_node("Cast", ["flat"], ["scores"], to=TensorProto.FLOAT),
    ]
    image = helper.make_tensor_value_info("image", TensorProto.FLOAT, ["rows", *IMAGE_SHAPE])
    scores = helper.make_tensor_value_info("scores", TensorProto.FLOAT, ["rows", CHANNELS[-1]])
    graph = helper.make_graph(nodes, precision, [image], [scores], weights)
    return helper.make_model(graph, ir_version=8, opset_imports=[helper.make_opsetid("", 17)]).SerializeToString()
