"""Writes lookup.onnx, which the chaos harness serves: it knows the categories 0 and 1, and fails for all others."""

from pathlib import Path

import onnx.parser

TEXT = """
<ir_version: 8, opset_import: ["": 17]>
lookup (int64[N] x) => (float[N] y) <float[2] table = {1.0, 2.0}> { y = Gather(table, x) }
"""

if __name__ == "__main__":
    Path(__file__).with_name("lookup.onnx").write_bytes(onnx.parser.parse_model(TEXT).SerializeToString())
