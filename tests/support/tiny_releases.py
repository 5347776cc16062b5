"""Small ONNX graphs, and traffic that lasts until their rollout stops."""

import tempfile
from pathlib import Path

import onnx.parser

from node import eventually


def graph(folder, body, outputs="float[N] score", inputs="float[N] a", constants=""):
    """Writes a model in the text format of ONNX, and returns its path."""
    initializers = f"<{constants}>" if constants else ""
    text = f'<ir_version: 8, opset_import: ["": 17]> g ({inputs}) => ({outputs}) {initializers} {{ {body} }}'
    path = Path(tempfile.mkdtemp(dir=folder)) / "model.onnx"
    onnx.save(onnx.parser.parse_model(text), path)
    return path


def status(node, rollout):
    """The rollout's status on one line; empty before it starts."""
    return " ".join(node.attempt("rollout", "status", rollout).stdout.split())


def status_once_stopped(node, rollout, send):
    """Calls `send` until the rollout has ended or is held."""

    def check():
        for _ in range(50):
            send()
        text = status(node, rollout)
        return ", running," not in text and text

    return eventually(f"rollout {rollout} stops", check)
