"""Scores tables with `starling run`, and in turns with the scripts that it takes the place of.

    make bench-tables        (QUICK=1: a tenth of the rows, one round)

A script is compared by the time of its whole process, a bare session by that of its loop. For the latter, the rate
is the one that `starling run` says itself, without its start.
"""

import multiprocessing
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import onnx
import pyarrow
import pyarrow.csv
import pyarrow.parquet
from onnx import TensorProto, helper, numpy_helper

HERE = Path(__file__).resolve().parent
MODEL = HERE.parents[1] / "tests/models/trees/trees.onnx"
COLUMNS = 30
MLP_WIDTHS = [512, 1024, 1024, 16]
ROWS_AT_ONCE = 100_000


def write_parts(path, rows, columns_of):
    """Writes a table by parts of the same length."""
    writer, part = None, min(rows, ROWS_AT_ONCE)
    for first in range(0, rows, part):
        table = pyarrow.table({"id": np.arange(first, first + part)} | columns_of(part))
        writer = writer or pyarrow.parquet.ParquetWriter(path, table.schema)
        writer.write_table(table)
    writer.close()


def write_table(path, rows):
    random = np.random.default_rng(1)

    def columns(count):
        features = random.normal(size=(COLUMNS, count)).astype(np.float32)
        return {f"f{place}": values for place, values in enumerate(features)}

    write_parts(path, rows, columns)


def write_lists(path, rows):
    random, width = np.random.default_rng(1), MLP_WIDTHS[0]

    def columns(count):
        values = random.normal(size=count * width).astype(np.float32)
        return {"x": pyarrow.ListArray.from_arrays(np.arange(0, count * width + 1, width, np.int32), values)}

    write_parts(path, rows, columns)


def write_mlp(path):
    random, nodes, weights, value = np.random.default_rng(1), [], [], "x"
    for layer, (taken, given) in enumerate(zip(MLP_WIDTHS, MLP_WIDTHS[1:])):
        matrix = random.normal(scale=taken**-0.5, size=(taken, given)).astype(np.float32)
        weights.append(numpy_helper.from_array(matrix, f"w{layer}"))
        nodes += [
            helper.make_node("MatMul", [value, f"w{layer}"], [f"sum{layer}"]),
            helper.make_node("Relu", [f"sum{layer}"], [f"y{layer}"]),
        ]
        value = f"y{layer}"
    ends = [
        helper.make_tensor_value_info(name, TensorProto.FLOAT, ["rows", width])
        for name, width in (("x", MLP_WIDTHS[0]), (value, MLP_WIDTHS[-1]))
    ]
    graph = helper.make_graph(nodes, "mlp", ends[:1], ends[1:], weights)
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)])
    model.ir_version = 8
    onnx.save(model, path)


def write_csv(source, rows, path):
    pyarrow.csv.write_csv(pyarrow.parquet.read_table(source).slice(0, rows), path)


def apart(write, *arguments):
    """Calls a function in a process of its own. For Linux, the peak of a program begins with the memory of the process
    that starts it, so this one has to stay small."""
    process = multiprocessing.get_context("spawn").Process(target=write, args=arguments)
    process.start()
    process.join()
    if process.exitcode != 0:
        raise SystemExit(f"{write.__name__} ended with {process.exitcode}")


def measure(command):
    """Seconds, the peak of memory in MiB, and what the command says."""
    with tempfile.TemporaryFile("w+") as said:
        begun = time.monotonic()
        process = subprocess.Popen(list(map(str, command)), stdout=said, stderr=said)
        _, status, usage = os.wait4(process.pid, 0)
        seconds = time.monotonic() - begun
        process.returncode = os.waitstatus_to_exitcode(status)
        said.seek(0)
        text = said.read()
    if process.returncode != 0:
        raise SystemExit(f"{command} ended with {process.returncode}: {text}")
    return seconds, usage.ru_maxrss / 1024, text


class Contest:
    """Rows per second of `starling run` beside those of others, all on the same table."""

    def __init__(self, starling, name, model, source, target, rows):
        self.command = [starling, "run", model, "--from", source, "--to", target, "--keep", "id"]
        self.name, self.model, self.source, self.target, self.rows = name, model, source, target, rows

    def own(self):
        """The rate of the whole process, and the one that it says."""
        seconds, _, text = measure(self.command)
        said = re.search(r"([\d,]+) per second", text)
        return self.rows / seconds, float(said[1].replace(",", ""))

    def script(self, *script):
        seconds, _, _ = measure([sys.executable, HERE / script[0], *script[1:], self.model, self.source, self.target])
        return self.rows / seconds

    def loop(self, columns, rows):
        return float(measure([sys.executable, HERE / "session_loop.py", self.model, columns, rows])[2])

    def compare(self, rounds, others):
        """`others` names each side, with what measures it, whether it is a bare loop, and the ratio that is asked."""
        ours, theirs = [], {side: [] for side in others}
        for _ in range(rounds):
            ours.append(self.own())
            for side, (rate, _, _) in others.items():
                theirs[side].append(rate())
        for side, (_, is_loop, asked) in others.items():
            rates = [own[is_loop] for own in ours]
            ratio = statistics.median(one / other for one, other in zip(rates, theirs[side]))
            own, other = statistics.median(rates), statistics.median(theirs[side])
            print(f"{self.name:<22}{own:>11,.0f}  {side:<22}{other:>11,.0f}{ratio:>7.2f}{asked:>7.2f}", flush=True)


def compare_forms(starling, folder, rows, rounds):
    """Rows per second in and out of Avro, as a ratio to those of JSON lines."""
    features = ",".join(f"f{place}" for place in range(COLUMNS))
    run, seconds = [starling, "run", MODEL, "--map", f"{features}=x", "--from"], {"avro": [], "ndjson": []}
    for form in seconds:
        measure([*run, f"{folder}/rows.csv", "--to", f"{folder}/rows.{form}"])
    for _ in range(rounds):
        for form, measured in seconds.items():
            command = [*run, f"{folder}/rows.{form}", "--to", f"{folder}/scores.{form}", "--keep", "id"]
            measured.append(measure(command)[0])
    ratio = statistics.median(json / avro for avro, json in zip(*seconds.values()))
    print(f"{'Avro to Avro':<22}{'':>11}  {'JSON lines':<22}{'':>11}{ratio:>7.2f}{1.3:>7.2f}", flush=True)


def main(starling, is_quick):
    rounds, part = (1, 10) if is_quick else (5, 1)
    with tempfile.TemporaryDirectory() as folder:
        rows, target = 3_000_000 // part, f"{folder}/scores.parquet"
        apart(write_table, f"{folder}/rows.parquet", rows)
        print(f"{'rows per second':<22}{'starling':>11}  {'beside':<22}{'':>11}{'ratio':>7}{'asked':>7}")
        trees = Contest(starling, "trees, Parquet", MODEL, f"{folder}/rows.parquet", target, rows)
        trees.compare(rounds, {
            "a session loop": (lambda: trees.loop(COLUMNS, rows), True, 2.2),
            "pyarrow, onnxruntime": (lambda: trees.script("score.py"), False, 3.7),
        })

        csv_rows = rows // 3
        apart(write_csv, f"{folder}/rows.parquet", csv_rows, f"{folder}/rows.csv")
        csv = Contest(starling, "trees, CSV to CSV", MODEL, f"{folder}/rows.csv", f"{folder}/scores.csv", csv_rows)
        csv.compare(rounds, {
            "pandas in chunks": (lambda: csv.script("score_csv.py", "pandas"), False, 4.5),
            "polars": (lambda: csv.script("score_csv.py", "polars"), False, 1.7),
        })
        compare_forms(starling, folder, csv_rows, rounds)

        mlp_rows = 200_000 // part
        apart(write_mlp, f"{folder}/mlp.onnx")
        apart(write_lists, f"{folder}/lists.parquet", mlp_rows)
        mlp = Contest(starling, "mlp, Parquet lists", f"{folder}/mlp.onnx", f"{folder}/lists.parquet", target, mlp_rows)
        mlp.compare(rounds, {"a session loop": (lambda: mlp.loop(MLP_WIDTHS[0], mlp_rows), True, 0.56)})

        # One round is enough: memory does not vary much.
        many = 10_000_000 // part
        apart(write_table, f"{folder}/rows.parquet", many)
        peak = measure(trees.command)[1]
        print(f"peak of memory with {many:,} rows of trees: {peak:.0f} MiB (asked: at most 300)")


if __name__ == "__main__":
    main(os.path.abspath(sys.argv[1]), "--quick" in sys.argv)
