"""Makes the small ONNX files under testdata/ that the tests of inference load.

    pip install onnx scikit-learn skl2onnx
    python3 tests/models/make_test_models.py

The files are committed, so the tests need neither Python nor these packages.
Weights are fixed numbers, not random ones: a second run changes nothing that
matters (skl2onnx does not keep the order of attributes).
"""

from pathlib import Path

import numpy as np
from onnx import TensorProto as T
from onnx import helper

TESTDATA = Path(__file__).parent / "testdata"
OPSET = 17
IR_VERSION = 8


def tensor(name, element_type, shape):
    return helper.make_tensor_value_info(name, element_type, shape)


def save(name, nodes, inputs, outputs, initializers=(), opsets=(("", OPSET),), ir_version=IR_VERSION):
    graph = helper.make_graph(list(nodes), name, inputs, outputs, list(initializers))
    model = helper.make_model(
        graph,
        opset_imports=[helper.make_opsetid(domain, version) for domain, version in opsets],
        producer_name="make_test_models",
    )
    model.ir_version = ir_version
    file = TESTDATA / f"{name}.onnx"
    file.parent.mkdir(exist_ok=True)
    file.write_bytes(model.SerializeToString())


def identity(name, element_type, shape):
    node = helper.make_node("Identity", ["x"], ["y"])
    save(name, [node], [tensor("x", element_type, shape)], [tensor("y", element_type, shape)])


def matmul():
    """64 -> 8, each output column j is the sum of x times (j + 1) / 64."""
    weights = np.tile((np.arange(8, dtype=np.float32) + 1) / 64, (64, 1))
    save(
        "matmul",
        [helper.make_node("MatMul", ["x", "w"], ["y"])],
        [tensor("x", T.FLOAT, ["batch", 64])],
        [tensor("y", T.FLOAT, ["batch", 8])],
        [helper.make_tensor("w", T.FLOAT, weights.shape, weights.flatten())],
    )


def mixed_inputs():
    """Four inputs of four types; each has its own output."""
    kinds = [("flag", T.BOOL), ("count", T.INT32), ("code", T.UINT8), ("weight", T.DOUBLE)]
    save(
        "mixed_inputs",
        [helper.make_node("Identity", [name], [f"{name}_out"]) for name, _ in kinds],
        [tensor(name, kind, ["batch", 2]) for name, kind in kinds],
        [tensor(f"{name}_out", kind, ["batch", 2]) for name, kind in kinds],
    )


def mean_over_rows():
    """Gives one number for the whole batch: must never be concatenated."""
    save(
        "mean_over_rows",
        [helper.make_node("ReduceMean", ["x"], ["y"], axes=[0], keepdims=1)],
        [tensor("x", T.FLOAT, ["batch", 4])],
        [tensor("y", T.FLOAT, [1, 4])],
    )


def running_sum():
    """Keeps the number of rows, yet every row depends on those before it."""
    save(
        "running_sum",
        [helper.make_node("CumSum", ["x", "axis"], ["y"])],
        [tensor("x", T.FLOAT, ["batch", 4])],
        [tensor("y", T.FLOAT, ["batch", 4])],
        [helper.make_tensor("axis", T.INT64, [], [0])],
    )


def range_of_batch():
    """Takes large numbers for pixels of 0 to 255, by the largest of all rows: every row depends on the others."""
    save(
        "range_of_batch",
        [
            helper.make_node("ReduceMax", ["x"], ["largest"], keepdims=0),
            helper.make_node("Greater", ["largest", "limit"], ["are_pixels"]),
            helper.make_node("Where", ["are_pixels", "white", "one"], ["scale"]),
            helper.make_node("Div", ["x", "scale"], ["y"]),
        ],
        [tensor("x", T.FLOAT, ["batch", 4])],
        [tensor("y", T.FLOAT, ["batch", 4])],
        [helper.make_tensor(name, T.FLOAT, [], [value]) for name, value in [("limit", 1.5), ("white", 255), ("one", 1)]],
    )


def lookup():
    """Looks row numbers up in a table of 4: an index outside it fails the run."""
    save(
        "lookup",
        [helper.make_node("Gather", ["table", "index"], ["y"], axis=0)],
        [tensor("index", T.INT64, ["batch"])],
        [tensor("y", T.FLOAT, ["batch", 2])],
        [helper.make_tensor("table", T.FLOAT, [4, 2], [0, 1, 10, 11, 20, 21, 30, 31])],
    )


def output_of_one_row():
    """Gives as many rows as it gets, but the exporter was told of the input's batch only: the runtime
    warns at every run of more rows than one."""
    save(
        "output_of_one_row",
        [helper.make_node("Add", ["x", "x"], ["y"])],
        [tensor("x", T.FLOAT, ["batch", 2])],
        [tensor("y", T.FLOAT, [1, 2])],
    )


def sum_of_two():
    """Two inputs whose second axes have one name: other lengths than equal ones, or 1, fail the run."""
    save(
        "sum_of_two",
        [helper.make_node("Add", ["ids", "mask"], ["y"])],
        [tensor("ids", T.FLOAT, ["batch", "tokens"]), tensor("mask", T.FLOAT, ["batch", "tokens"])],
        [tensor("y", T.FLOAT, ["batch", "tokens"])],
    )


def offset_lookup():
    """Looks numbers from 1000 on up: small made-up ones fail the run."""
    save(
        "offset_lookup",
        [
            helper.make_node("Sub", ["number", "first"], ["index"]),
            helper.make_node("Gather", ["table", "index"], ["y"], axis=0),
        ],
        [tensor("number", T.INT64, ["batch"])],
        [tensor("y", T.FLOAT, ["batch", 2])],
        [
            helper.make_tensor("first", T.INT64, [], [1000]),
            helper.make_tensor("table", T.FLOAT, [4, 2], [0, 1, 10, 11, 20, 21, 30, 31]),
        ],
    )


def detector():
    """Finds x as often as x is above 1000, 3 times at most: as many rows come out as
    were found, in one list for the whole batch. Small made-up numbers fail the run."""
    save(
        "detector",
        [
            helper.make_node("Sub", ["x", "none"], ["index"]),
            helper.make_node("Gather", ["counts", "index"], ["count"], axis=0),
            helper.make_node("Less", ["places", "count"], ["is_found"]),
            helper.make_node("Reshape", ["is_found", "flat"], ["found"]),
            helper.make_node("Add", ["x", "zeroes"], ["candidates"]),
            helper.make_node("Compress", ["candidates", "found"], ["y"]),
        ],
        [tensor("x", T.INT64, ["batch", 1])],
        [tensor("y", T.INT64, ["found"])],
        [
            helper.make_tensor("none", T.INT64, [], [1000]),
            helper.make_tensor("counts", T.INT64, [4], [0, 1, 2, 3]),
            helper.make_tensor("places", T.INT64, [1, 3], [0, 1, 2]),
            helper.make_tensor("zeroes", T.INT64, [1, 3], [0, 0, 0]),
            helper.make_tensor("flat", T.INT64, [1], [-1]),
        ],
    )


def quantised():
    """A layer as dynamic quantisation leaves it: the scale of x comes from all rows."""
    weights = (np.arange(32, dtype=np.uint8) * 5 % 11).reshape(8, 4)
    save(
        "quantised",
        [
            helper.make_node("DynamicQuantizeLinear", ["x"], ["x_quantised", "x_scale", "x_zero"]),
            helper.make_node("MatMulInteger", ["x_quantised", "w", "x_zero"], ["product"]),
            helper.make_node("Cast", ["product"], ["product_float"], to=T.FLOAT),
            helper.make_node("Mul", ["product_float", "x_scale"], ["y"]),
        ],
        [tensor("x", T.FLOAT, ["batch", 8])],
        [tensor("y", T.FLOAT, ["batch", 4])],
        [helper.make_tensor("w", T.UINT8, weights.shape, weights.tobytes(), raw=True)],
    )


class Waves:
    """Weights that a model computes while it is loaded, so that its file stays small."""

    def __init__(self):
        self.nodes, self.constants, self.count = [], [], 0

    def constant(self, name, element_type, shape, values):
        self.constants.append(helper.make_tensor(name, element_type, shape, values))
        return name

    def node(self, operator, inputs, **attributes):
        self.count += 1
        output = f"{operator}_{self.count}"
        self.nodes.append(helper.make_node(operator, inputs, [output], **attributes))
        return output

    def weights(self, *shape):
        """Sines, each matrix from another place on, small enough for sums over axis 0."""
        start, size = 1_000 * self.count, int(np.prod(shape))
        name = f"weights_{self.count}"
        bounds = [
            self.constant(f"{name}_{bound}", T.FLOAT, [], [value])
            for bound, value in [("start", start), ("end", start + size), ("step", 1)]
        ]
        sines = self.node("Sin", [self.node("Range", bounds)])
        scale = self.constant(f"{name}_scale", T.FLOAT, [], [1.4 / shape[0] ** 0.5])
        shape = self.constant(f"{name}_shape", T.INT64, [len(shape)], shape)
        return self.node("Reshape", [self.node("Mul", [sines, scale]), shape])

    def layer(self, x, columns_in, columns_out):
        return self.node("MatMul", [x, self.weights(columns_in, columns_out)])

    def save(self, name, result, inputs, outputs):
        last = helper.make_node("Identity", [result], [outputs[0].name])
        save(name, [*self.nodes, last], inputs, outputs, self.constants)


def wide():
    """Three layers of 1024 columns: sums long enough to be rounded."""
    model = Waves()
    hidden = model.node("Relu", [model.layer("x", 1024, 1024)])
    hidden = model.node("Relu", [model.layer(hidden, 1024, 1024)])
    model.save(
        "wide",
        model.layer(hidden, 1024, 16),
        [tensor("x", T.FLOAT, ["batch", 1024])],
        [tensor("y", T.FLOAT, ["batch", 16])],
    )


def transformer():
    """Two blocks of attention over tokens, then five numbers for the whole text."""
    columns, heads = 64, 4
    model = Waves()
    model.constant("heads", T.INT64, [4], [0, 0, heads, columns // heads])
    model.constant("joined", T.INT64, [3], [0, 0, columns])
    model.constant("scale", T.FLOAT, [], [(columns // heads) ** -0.5])
    model.constant("ones", T.FLOAT, [columns], [1.0] * columns)
    x = model.node("Gather", [model.weights(100, columns), "tokens"], axis=0)
    for _ in range(2):
        query, key, value = (
            model.node("Transpose", [model.node("Reshape", [model.layer(x, columns, columns), "heads"])], perm=perm)
            for perm in ([0, 2, 1, 3], [0, 2, 3, 1], [0, 2, 1, 3])
        )
        scores = model.node("Mul", [model.node("MatMul", [query, key]), "scale"])
        seen = model.node("MatMul", [model.node("Softmax", [scores], axis=-1), value])
        seen = model.node("Reshape", [model.node("Transpose", [seen], perm=[0, 2, 1, 3]), "joined"])
        x = model.node("LayerNormalization", [model.node("Add", [x, model.layer(seen, columns, columns)]), "ones"])
        hidden = model.node("Relu", [model.layer(x, columns, 4 * columns)])
        x = model.node("LayerNormalization", [model.node("Add", [x, model.layer(hidden, 4 * columns, columns)]), "ones"])
    model.save(
        "transformer",
        model.layer(model.node("ReduceMean", [x], axes=[1], keepdims=0), columns, 5),
        [tensor("tokens", T.INT64, ["batch", "length"])],
        [tensor("y", T.FLOAT, ["batch", 5])],
    )


def large():
    """Takes 128 MiB once it is loaded: a table of sines."""
    model = Waves()
    model.save(
        "large",
        model.node("Gather", [model.weights(32 << 20), "index"], axis=0),
        [tensor("index", T.INT64, ["batch"])],
        [tensor("y", T.FLOAT, ["batch"])],
    )


def slow_loop():
    """Multiplies a matrix `trips` times: takes as long as it is asked to."""
    body = helper.make_graph(
        [
            helper.make_node("MatMul", ["value_in", "m"], ["product"]),
            helper.make_node("Tanh", ["product"], ["value_out"]),
            helper.make_node("Identity", ["condition_in"], ["condition_out"]),
        ],
        "body",
        [tensor("trip", T.INT64, []), tensor("condition_in", T.BOOL, []), tensor("value_in", T.FLOAT, [16, 16])],
        [tensor("condition_out", T.BOOL, []), tensor("value_out", T.FLOAT, [16, 16])],
    )
    matrix = np.eye(16, dtype=np.float32) * 0.5
    save(
        "slow_loop",
        [
            helper.make_node("ReduceMax", ["trips"], ["trip_count"], keepdims=0),
            helper.make_node("Loop", ["trip_count", "always", "m"], ["final"], body=body),
            helper.make_node("ReduceSum", ["final"], ["total"], keepdims=0),
            helper.make_node("Cast", ["trips"], ["trips_float"], to=T.FLOAT),
            helper.make_node("Add", ["trips_float", "total"], ["y"]),
        ],
        [tensor("trips", T.INT64, ["batch", 1])],
        [tensor("y", T.FLOAT, ["batch", 1])],
        [
            helper.make_tensor("always", T.BOOL, [], [True]),
            helper.make_tensor("m", T.FLOAT, matrix.shape, matrix.flatten()),
        ],
    )


def unknown_operator():
    node = helper.make_node("Frobnicate", ["x"], ["y"], domain="example.nowhere")
    save(
        "unknown_operator",
        [node],
        [tensor("x", T.FLOAT, ["batch", 1])],
        [tensor("y", T.FLOAT, ["batch", 1])],
        opsets=(("", OPSET), ("example.nowhere", 1)),
    )


def sequence_input():
    node = helper.make_node("ConcatFromSequence", ["x"], ["y"], axis=0)
    sequence = helper.make_tensor_sequence_value_info("x", T.FLOAT, ["n", 2])
    save("sequence_input", [node], [sequence], [tensor("y", T.FLOAT, ["n", 2])])


def optional_input():
    optional = helper.make_optional_type_proto(helper.make_tensor_type_proto(T.FLOAT, ["n", 2]))
    save(
        "optional_input",
        [helper.make_node("OptionalGetElement", ["x"], ["y"])],
        [helper.make_value_info("x", optional)],
        [tensor("y", T.FLOAT, ["n", 2])],
    )


def all_types():
    """One input and one output of every type that the protocol has."""
    kinds = [
        ("bool", T.BOOL),
        ("uint8", T.UINT8),
        ("uint16", T.UINT16),
        ("uint32", T.UINT32),
        ("uint64", T.UINT64),
        ("int8", T.INT8),
        ("int16", T.INT16),
        ("int32", T.INT32),
        ("int64", T.INT64),
        ("fp16", T.FLOAT16),
        ("bf16", T.BFLOAT16),
        ("fp32", T.FLOAT),
        ("fp64", T.DOUBLE),
        ("bytes", T.STRING),
    ]
    save(
        "all_types",
        [helper.make_node("Identity", [name], [f"{name}_out"]) for name, _ in kinds],
        [tensor(name, kind, ["batch", 2]) for name, kind in kinds],
        [tensor(f"{name}_out", kind, ["batch", 2]) for name, kind in kinds],
    )


def scalar():
    """No axes at all: twice a number, and its sign."""
    save(
        "scalar",
        [
            helper.make_node("Add", ["x", "x"], ["twice"]),
            helper.make_node("Less", ["x", "zero"], ["negative"]),
        ],
        [tensor("x", T.FLOAT, [])],
        [tensor("twice", T.FLOAT, []), tensor("negative", T.BOOL, [])],
        [helper.make_tensor("zero", T.FLOAT, [], [0.0])],
    )


def default_input():
    """x times a factor that is 3 unless the request says otherwise."""
    save(
        "default_input",
        [helper.make_node("Mul", ["x", "factor"], ["y"])],
        [tensor("x", T.FLOAT, ["batch", 2]), tensor("factor", T.FLOAT, [1])],
        [tensor("y", T.FLOAT, ["batch", 2])],
        [helper.make_tensor("factor", T.FLOAT, [1], [3.0])],
    )


def sequence_output(name, lengths):
    """Cuts 4 rows into pieces of the given lengths."""
    save(
        name,
        [helper.make_node("SplitToSequence", ["x", "lengths"], ["y"], axis=0)],
        [tensor("x", T.FLOAT, [4, 2])],
        [helper.make_tensor_sequence_value_info("y", T.FLOAT, None)],
        [helper.make_tensor("lengths", T.INT64, [len(lengths)], lengths)],
    )


def nonzero():
    """Indices of what is not zero: nobody knows how many before the run."""
    save(
        "nonzero",
        [helper.make_node("NonZero", ["x"], ["y"])],
        [tensor("x", T.FLOAT, ["batch", 3])],
        [tensor("y", T.INT64, [2, "found"])],
    )


def passed_on():
    """Its input comes out as it is, beside its double and a weight: no node makes two of the three."""
    save(
        "passed_on",
        [helper.make_node("Add", ["x", "x"], ["twice"])],
        [tensor("x", T.FLOAT, ["batch", 2])],
        [tensor("x", T.FLOAT, ["batch", 2]), tensor("twice", T.FLOAT, ["batch", 2]), tensor("w", T.FLOAT, [2])],
        [helper.make_tensor("w", T.FLOAT, [2], [0.25, 0.75])],
    )


def no_inputs():
    save(
        "no_inputs",
        [helper.make_node("Identity", ["constant"], ["y"])],
        [],
        [tensor("y", T.INT64, [3])],
        [helper.make_tensor("constant", T.INT64, [3], [5, 7, 11])],
    )


def future_opset():
    """Written for an opset that no runtime has yet."""
    save(
        "future_opset",
        [helper.make_node("Identity", ["x"], ["y"])],
        [tensor("x", T.FLOAT, ["batch", 1])],
        [tensor("y", T.FLOAT, ["batch", 1])],
        opsets=(("", 9_999),),
    )


def stored_at(location, name="w"):
    """An initializer of 2 x 2 floats whose data lies in another file."""
    weights = T(name=name, data_type=T.FLOAT, dims=[2, 2], data_location=T.EXTERNAL)
    for key, value in [("location", location), ("offset", "0"), ("length", "16")]:
        weights.external_data.add(key=key, value=value)
    return weights


def external_data(name, location):
    """x times a matrix that lies in another file."""
    save(
        name,
        [helper.make_node("MatMul", ["x", "w"], ["y"])],
        [tensor("x", T.FLOAT, ["batch", 2])],
        [tensor("y", T.FLOAT, ["batch", 2])],
        [stored_at(location)],
    )


def external_data_in_a_branch():
    """The reference stands in a constant within a branch of an If."""
    branch = helper.make_graph(
        [helper.make_node("Constant", [], ["inner"], value=stored_at("/etc/passwd", "hidden"))],
        "branch",
        [],
        [tensor("inner", T.FLOAT, [2, 2])],
    )
    save(
        "external_in_branch",
        [helper.make_node("If", ["condition"], ["y"], then_branch=branch, else_branch=branch)],
        [tensor("condition", T.BOOL, [])],
        [tensor("y", T.FLOAT, [2, 2])],
    )


def text_label():
    """Junk is a text with the word "prize" in it: a tokenizer of onnxruntime-extensions, then plain operators."""
    contrib = "ai.onnx.contrib"
    save(
        "text_label",
        [
            helper.make_node("StringLower", ["text"], ["lower"], domain=contrib),
            helper.make_node("StringSplit", ["lower", "space", "skip"], ["places", "words", "size"], domain=contrib),
            helper.make_node("StringEqual", ["words", "prize"], ["hit"], domain=contrib),
            helper.make_node("Cast", ["hit"], ["hits"], to=T.INT64),
            helper.make_node("Gather", ["places", "zero"], ["rows"], axis=1),
            helper.make_node("Shape", ["text"], ["batch"]),
            helper.make_node("ConstantOfShape", ["batch"], ["none"], value=helper.make_tensor("", T.INT64, [1], [0])),
            helper.make_node("ScatterElements", ["none", "rows", "hits"], ["score"], reduction="add"),
            helper.make_node("Greater", ["score", "zero"], ["junk"]),
            helper.make_node("Cast", ["junk"], ["choice"], to=T.INT64),
            helper.make_node("Gather", ["labels", "choice"], ["label"], axis=0),
        ],
        [tensor("text", T.STRING, ["batch"])],
        [tensor("label", T.STRING, ["batch"])],
        [
            helper.make_tensor("space", T.STRING, [1], [b" "]),
            helper.make_tensor("skip", T.BOOL, [1], [True]),
            helper.make_tensor("prize", T.STRING, [1], [b"prize"]),
            helper.make_tensor("zero", T.INT64, [], [0]),
            helper.make_tensor("labels", T.STRING, [2], [b"ham", b"junk"]),
        ],
        opsets=(("", OPSET), (contrib, 1)),
    )


def trees_by_name():
    """Two sums of small trees in the operator of 2024, behind an input for each feature."""

    def numbers(values, element_type=T.FLOAT):
        return helper.make_tensor("", element_type, [len(values)], values)

    at_most, below, above, member = 0, 1, 3, 6
    save(
        "trees_by_name",
        [
            helper.make_node("Cast", ["visits"], ["visits_fp32"], to=T.FLOAT),
            helper.make_node("Concat", ["age", "visits_fp32"], ["features"], axis=1),
            helper.make_node(
                "TreeEnsemble",
                ["features"],
                ["scores"],
                domain="ai.onnx.ml",
                n_targets=2,
                # The last tree is a single leaf, to which both branches of its split lead.
                tree_roots=[0, 2, 4],
                nodes_modes=numbers([at_most, member, below, above, at_most], T.UINT8),
                nodes_featureids=[0, 1, 1, 0, 0],
                nodes_splits=numbers([40, 0, 4, 20, 0]),
                membership_values=numbers([2, 3, 5, float("nan")]),
                nodes_missing_value_tracks_true=[1, 0, 0, 0, 0],
                nodes_trueleafs=[1, 1, 0, 1, 1],
                nodes_truenodeids=[0, 1, 3, 3, 6],
                nodes_falseleafs=[0, 1, 1, 1, 1],
                nodes_falsenodeids=[1, 2, 5, 4, 6],
                leaf_targetids=[0, 0, 0, 1, 0, 1, 1],
                leaf_weights=numbers([1, 2, 4, 8, 16, 32, 64]),
            ),
        ],
        [tensor("age", T.FLOAT, ["batch", 1]), tensor("visits", T.INT64, ["batch", 1])],
        [tensor("scores", T.FLOAT, ["batch", 2])],
        opsets=(("", OPSET), ("ai.onnx.ml", 5)),
    )


def classifier(name, labels):
    """Logistic regression on three separate clouds, exported as skl2onnx does by
    default: a label, and a sequence of maps made by ZipMap."""
    from skl2onnx import convert_sklearn
    from skl2onnx.common.data_types import FloatTensorType
    from sklearn.linear_model import LogisticRegression

    points = np.array([[0, 0], [0, 1], [10, 0], [10, 1], [0, 10], [1, 10]], dtype=np.float32)
    model = LogisticRegression().fit(points, np.repeat(np.array(labels), 2))
    exported = convert_sklearn(
        model, name=name, initial_types=[("X", FloatTensorType([None, 2]))], target_opset=OPSET
    )
    (TESTDATA / f"{name}.onnx").write_bytes(exported.SerializeToString())


def main():
    TESTDATA.mkdir(exist_ok=True)
    identity("identity_fp32", T.FLOAT, ["batch", 4])
    identity("identity_int64", T.INT64, ["batch", 2])
    identity("identity_fp16", T.FLOAT16, ["batch", 2])
    identity("identity_bytes", T.STRING, ["batch", 1])
    identity("identity_any_width", T.FLOAT, ["batch", "width"])
    identity("fixed_batch", T.FLOAT, [2, 3])
    matmul()
    mixed_inputs()
    mean_over_rows()
    running_sum()
    range_of_batch()
    lookup()
    output_of_one_row()
    sum_of_two()
    offset_lookup()
    detector()
    quantised()
    wide()
    transformer()
    large()
    slow_loop()
    unknown_operator()
    sequence_input()
    optional_input()
    all_types()
    scalar()
    default_input()
    sequence_output("sequence_even", [2, 2])
    sequence_output("sequence_ragged", [1, 3])
    nonzero()
    passed_on()
    no_inputs()
    future_opset()
    external_data("external/model", "weights/w.bin")
    (TESTDATA / "external/weights").mkdir(exist_ok=True)
    (TESTDATA / "external/weights/w.bin").write_bytes(np.array([[1, 2], [3, 4]], dtype="<f4").tobytes())
    external_data("external_parent", "../../etc/passwd")
    external_data("external_absolute", "/etc/passwd")
    external_data_in_a_branch()
    text_label()
    trees_by_name()
    classifier("classifier_int64", [3, 5, 8])
    classifier("classifier_text", ["ham", "junk", "spam"])
    whole = (TESTDATA / "matmul.onnx").read_bytes()
    (TESTDATA / "truncated.onnx").write_bytes(whole[: len(whole) // 2])
    (TESTDATA / "not_onnx.onnx").write_bytes(b"this is a text file, not a model\n")


if __name__ == "__main__":
    main()
