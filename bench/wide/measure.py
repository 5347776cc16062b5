"""Measures how the CPU time of `SELECT inputs.*` and of `starling drift` grows with the columns of a model.

    make bench-wide        (QUICK=1: a tenth of the columns)

The time is that of the command and of the node's workers. Ten times the columns may take 15 times as much.
"""

import argparse
import random
import resource
import sys
import tempfile
from pathlib import Path

from onnx_file import identity

from node import Node

ROWS = 200
RATIO_MAX = 15
LIMIT_SECONDS = 600


def cpu_seconds(node: Node) -> float:
    """Of the commands and the workers that have ended."""
    fields = Path(f"/proc/{node.process_id()}/stat").read_text().rpartition(")")[2].split()
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    return (int(fields[13]) + int(fields[14])) / 100 + commands.ru_utime + commands.ru_stime


def measure(node: Node, count: int, folder: Path) -> dict[str, float]:
    model = f"wide{count}"
    names = [f"f{index}" for index in range(count)]
    node.serve(model, "v1", identity([("x", "y", "FP32", [-1, count])]), "--columns", ",".join(names))
    node.apply("Model", model, {"capture": {"audit": "required"}})

    draw = random.Random(count)
    rows = [[round(draw.random(), 2) for _ in names] for _ in range(ROWS)]
    status, _, body = node.post(f"/v1/models/{model}:predict", [dict(zip(names, row, strict=True)) for row in rows])
    if status != 200:
        sys.exit(body)
    reference = folder / f"{model}.csv"
    reference.write_text("\n".join([",".join(names), *(",".join(map(str, row)) for row in rows)]) + "\n")
    node.run("drift", model, "--reference", reference, limit_seconds=LIMIT_SECONDS)

    seconds = {}
    for title, command in {
        "SELECT inputs.*": ("query", f"SELECT inputs.* FROM {model} LIMIT 5", "-o", "csv"),
        "starling drift": ("drift", model),
    }.items():
        before = cpu_seconds(node)
        node.run(*command, limit_seconds=LIMIT_SECONDS)
        seconds[title] = cpu_seconds(node) - before
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true")
    count = 50 if parser.parse_args().quick else 500
    node = Node()
    try:
        with tempfile.TemporaryDirectory() as folder:
            narrow, wide = (measure(node, columns, Path(folder)) for columns in (count, 10 * count))
    finally:
        node.stop()

    print(f"| Seconds of CPU | {count:,} columns | {10 * count:,} columns | Ratio |\n|---|--:|--:|--:|")
    for title, seconds in narrow.items():
        print(f"| `{title}` | {seconds:.2f} | {wide[title]:.2f} | {wide[title] / seconds:.1f} |")
    if any(wide[title] > RATIO_MAX * seconds for title, seconds in narrow.items()):
        sys.exit(f"a ratio is above {RATIO_MAX}")


if __name__ == "__main__":
    main()
