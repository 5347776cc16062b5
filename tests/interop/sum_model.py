"""A model with named features, for tests of versions that take different inputs."""

from onnx_file import message, model, text, value


def sum_of(*features: str) -> bytes:
    """The bytes of an ONNX model whose output `score` is the sum of these FP32 inputs."""
    node = b"".join(text(1, name) for name in features) + text(2, "score") + text(4, "Sum")
    inputs = b"".join(message(11, value(name, "FP32", [-1])) for name in features)
    return bytes(model(message(1, node) + text(2, "sum") + inputs + message(12, value("score", "FP32", [-1]))))
