"""Every reader of JSON gets the values that `predict` has returned. The oracle is `predict`."""

import json
import os
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import deltalake
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from onnx_file import identity
from stores import Kafka

from node import Node, eventually

NESTED = """
import random

sample = {"seed": [1, 2, 3]}
independent_rows = True
ATOMS = [None, True, 0, -7, 2**70, 1e-7, 1e21, 0.1, float("nan"), "", "null", 'a "b"\\n\\\\', "größe 🐦", "[1]"]

def drawn(draw, depth):
    kind, count = draw.randrange(3 if depth else 1), draw.randrange(4)
    if kind == 1:
        return [drawn(draw, depth - 1) for _ in range(count)]
    if kind == 2:
        return {key: drawn(draw, depth - 1) for key in draw.sample(["z", "b64", 'q"', "é", ""], count)}
    return draw.choice(ATOMS)

def predict(rows):
    seeds = [int(seed) for seed in rows["seed"]]
    return {
        "value": [drawn(random.Random(seed), 3) if seed > 3 else {"seed": seed} for seed in seeds],
        "entities": [[{"start": at, "word": f"é{at}"} for at in range(seed % 3)] for seed in seeds],
        "pair": [list(range(2 if seed <= 3 else seed % 4)) for seed in seeds],
        "label": ["odd" if seed % 2 else None for seed in seeds],
        "score": [seed / 2 for seed in seeds],
    }
"""
OPTION = ("--json-outputs", "value,entities,pair")
SEEDS = range(1, 80)
exec(NESTED, oracle := {})  # noqa: S102


def expected(seeds=SEEDS):
    columns = oracle["predict"]({"seed": seeds})
    rows = [dict(zip(columns, values, strict=True)) for values in zip(*columns.values(), strict=True)]
    return json.loads(json.dumps(rows), parse_constant=lambda _: None)


def rows_of(seeds=SEEDS):
    return [{"seed": seed} for seed in seeds]


def strictly(text):
    return json.loads(text, parse_constant=pytest.fail)


def model(name, code=NESTED):
    (folder / name).mkdir()
    (folder / name / "model.py").write_text(code)
    return folder / name


def predict(name, body, through=None):
    status, _, text = (through or node).post(f"/v1/models/{name}:predict", body)
    assert status == 200, text
    return strictly(text)


def message_of(done):
    return " ".join(done.stderr.split())


def setUpModule():
    global folder, node, nested
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-json-")))
    unittest.enterModuleContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"))
    node = Node("--job-places", folder)
    unittest.addModuleCleanup(node.stop)
    nested = model("nested")
    node.run("model", "push", "nested", nested, *OPTION, "--max-batch", 8)


class Readers(unittest.TestCase):
    def assert_same(self, found, wanted):
        """Unlike `==`, this tells 1 from 1.0 and True, and sees the order of nested keys."""
        self.assertEqual(
            [{name: json.dumps(row[name]) for name in wanted[0]} for row in found],
            [{name: json.dumps(value) for name, value in row.items()} for row in wanted],
        )

    def test_every_format_of_request_gets_the_values(self):
        rows, wanted = rows_of(), expected()
        self.assert_same(predict("nested", rows), wanted)
        self.assert_same(predict("nested", {"instances": rows})["predictions"], wanted)
        columns = predict("nested", {"inputs": {"seed": list(SEEDS)}})["outputs"]
        self.assertEqual(columns, {name: [row[name] for row in wanted] for name in wanted[0]})
        invoked = node.post("/v1/models/nested/invocations", {"dataframe_records": rows})[2]
        self.assert_same(strictly(invoked)["predictions"], wanted)
        with ThreadPoolExecutor(8) as callers:
            self.assert_same(list(callers.map(lambda row: predict("nested", row), rows)), wanted)

    @pytest.mark.long
    def test_a_forwarded_request_gets_the_values(self):
        without_python = Node("--join", node.peer, "--python", "/bin/false")
        self.addCleanup(without_python.stop)
        eventually("it answers", lambda: without_python.post("/v1/models/nested:predict", {"seed": 1})[0] == 200)
        self.assert_same(predict("nested", rows_of(), without_python), expected())
        node.run("node", "remove", without_python.node_id(), "--yes")

    def test_the_open_inference_protocol_gets_marked_texts(self):
        tensor = {"name": "seed", "datatype": "INT64", "shape": [1], "data": [2]}
        outputs = {output["name"]: output for output in node.infer("nested", {"inputs": [tensor]})[1]["outputs"]}
        self.assertEqual(outputs["entities"]["parameters"], {"starling_json": True})
        self.assertEqual(json.loads(outputs["entities"]["data"][0]), expected([2])[0]["entities"])

    @pytest.mark.long
    def test_a_ranked_and_renamed_output_keeps_its_values(self):
        renamed = ["--map-output", "found=value", "--map-output", "score=score"]
        node.run("model", "push", "ranked", nested, *OPTION, *renamed)
        node.apply("Model", "ranked", {"rank": {"items": "seed", "by": "score", "top": len(SEEDS)}})
        found = predict("ranked", rows_of())
        self.assertEqual([row["found"] for row in found], [row["value"] for row in reversed(expected())])
        self.assertIn("found  BYTES [any]  (JSON values)", node.run("describe", "model", "ranked"))

    def test_openapi_allows_any_value(self):
        document = json.loads(node.ask("GET", "/v1/models/nested/openapi.json")[2])
        (properties,) = [
            it["properties"]
            for it in document["components"]["schemas"].values()
            if "entities" in it.get("properties", ())
        ]
        self.assertEqual((properties["entities"], properties["label"]), ({}, {"type": ["string", "null"]}))

    def test_json_lines_get_the_values_and_tables_get_plain_strings(self):
        lines = "".join(json.dumps(row) + "\n" for row in rows_of())
        (source := folder / "rows.jsonl").write_text(lines)
        for index, where in enumerate([[nested, *OPTION], ["nested", "--trust-code"], ["nested", "--on-cluster"]]):
            target = folder / f"lines{index}"
            node.run("run", *where, "--from", source, "--to", f"{target}/", "--format", "ndjson")
            written = "".join(file.read_text() for file in target.glob("[!_.]*json*"))
            self.assert_same(list(map(strictly, written.splitlines())), expected())
        piped = node.attempt("run", "nested", "--from", "-", "--to", "-", "--format", "ndjson", text=lines)
        self.assert_same(list(map(strictly, piped.stdout.splitlines())), expected())

        pq.write_table(pa.table({"seed": pa.array([], pa.int64())}), empty := folder / "empty.parquet")
        for table, wanted in [(source, expected()), (empty, [])]:
            file, delta = folder / f"{table.stem}-scored.parquet", folder / f"{table.stem}-delta"
            node.run("run", nested, *OPTION, "--from", table, "--to", file)
            node.run("run", nested, *OPTION, "--from", table, "--to", f"{delta}/", "--format", "delta")
            for scored in (pq.read_table(file), deltalake.DeltaTable(delta).to_pyarrow_dataset().to_table()):
                self.assertEqual(
                    (scored.field("value").type, scored.field("value").metadata or None), (pa.string(), None)
                )
                self.assertEqual(
                    [json.loads(text or "null") for text in scored["value"].to_pylist()],
                    [row["value"] for row in wanted],
                )

    @pytest.mark.long
    def test_kafka_messages_get_the_values(self):
        kafka = Kafka()
        self.addCleanup(kafka.stop)
        topics = {"from": kafka.topic("seeds"), "to": kafka.topic("values")}
        kafka.write("seeds", [(None, json.dumps(row), None) for row in rows_of()])
        own = Node("--job-places", f"kafka://{kafka.address}")
        self.addCleanup(own.stop)
        own.run("model", "push", "nested", nested, *OPTION)
        own.apply("Job", "stream", {"model": "nested", **topics})
        self.assert_same([strictly(message.value()) for message in kafka.read("values", len(SEEDS))], expected())


class Pushes(unittest.TestCase):
    def refusal(self, path, *options):
        done = node.attempt("model", "push", "refused", path, *options)
        self.assertNotEqual(done.returncode, 0)
        return message_of(done)

    def test_nested_results_and_lists_of_strings_need_no_option(self):
        tagged = model(
            "tagged", NESTED.replace('"score":', '"tags": [["a"] * (1 + seed // 4) for seed in seeds], "score":')
        )
        self.assertNotIn("warning", node.attempt("model", "push", "found", tagged).stderr)
        self.assertEqual(predict("found", {"seed": 6}), {**expected([6])[0], "tags": ["a", "a"]})
        self.assertIn("--json-outputs", node.post("/v1/models/found:predict", {"seed": 7})[2])
        (rows := folder / "six.csv").write_text("seed\n6\n")
        for source in ("found", tagged):
            written = node.run("run", source, "--from", rows, "--to", "-", "--format", "ndjson", "--trust-code")
            self.assertEqual(json.loads(written)["tags"], ["a", "a"])

    @pytest.mark.long
    def test_an_output_may_be_missing_in_the_sample_or_be_a_data_frame(self):
        code = "sample = [1.0]\npredict = lambda rows: [None if row < 2 else [float(row)] for row in rows]"
        node.run("model", "push", "missing", model("missing", code), "--json-outputs", "output")
        self.assertEqual(predict("missing", {"instances": [1, 2]})["predictions"], [None, [2]])
        code = "import pandas\nsample = [1.0]\npredict = lambda rows: {'row': pandas.DataFrame({'a': rows})}"
        node.run("model", "push", "frame", model("frame", code), "--json-outputs", "row")
        self.assertEqual(predict("frame", {"instances": [3]})["predictions"], [{"a": 3}])

    def test_what_cannot_be_json_is_refused_by_name(self):
        (graph := folder / "graph.onnx").write_bytes(identity([("x", "y", "FP32", [-1])]))
        for path, options, reason in [
            (nested, ["nothing"], "no output 'nothing'; it has value, entities, pair, label, score"),
            (nested, ["label"], "'label' has only strings"),
            (nested, ["score"], "'score' has only numbers"),
            (nested, ["value", "--map-output", "a=value:BYTES"], "outputs.a: 'value' is in jsonOutputs"),
            (graph, ["y"], "is only for a Python model"),
        ]:
            self.assertRegex(self.refusal(path, "--json-outputs", *options), f"(?=.*--json-outputs).*{reason}")


class Releases(unittest.TestCase):
    @pytest.mark.long
    def test_a_release_inherits_the_option(self):
        node.run("model", "push", "kept", nested, *OPTION)
        changed = model("changed", NESTED + "\n# Trained again.\n")
        node.run("release", "kept", changed, "--label", "v2", "--dry-run")
        node.run("release", "kept", changed, "--label", "v2")
        status, _, text = node.post("/v1/models/kept/versions/v2:predict", rows_of())
        self.assertEqual((status, strictly(text)), (200, expected()))

    def test_a_rollout_cannot_change_the_form_but_a_shadow_and_a_route_can(self):
        option = ("--json-outputs", "entities")
        # This is how 88d54233a has stored such a model.
        as_strings = (
            NESTED
            + """
import json
with_values = predict
predict = lambda rows: {**(found := with_values(rows)), "entities": list(map(json.dumps, found["entities"]))}
"""
        )
        node.run("model", "push", "forms", model("as-strings", as_strings), "--label", "strings")
        before = predict("forms", {"seed": 2})
        node.run("model", "push", "forms", nested, "--label", "kept")
        node.wait_until_ready("forms", "kept")
        self.assertEqual(predict("forms/versions/kept", {"seed": 2}), before)
        self.assertIsInstance(before["entities"], str)
        refused = node.attempt("release", "forms", nested, "--default-settings", "--dry-run")
        self.assertIn("output 'entities' has JSON values in", message_of(refused))
        for flags in (["--dry-run"], []):
            self.assertIn(
                "output 'entities' has JSON values in",
                message_of(node.attempt("release", "forms", nested, *option, *flags)),
            )

        node.run("model", "push", "forms", nested, *option, "--label", "values")
        canary = {"canary": {"steps": [{"weight": "50%", "pause": "1s"}]}}
        with self.assertRaisesRegex(AssertionError, "route\\s+set"):
            node.apply("Rollout", "forms", {"model": "forms", "to": "values", "strategy": canary})

        node.apply("Model", "forms", {"capture": {}, "shadows": [{"version": "values", "portion": "100%"}]})
        sql = "SELECT DISTINCT difference, s.outputs.entities = f.outputs.entities AS same FROM shadows s JOIN forms f USING (decision)"
        eventually(
            "a copy is logged",
            lambda: predict("forms", {"seed": 2}) and "same" in node.attempt("query", sql, "-o", "json").stdout,
        )
        self.assertEqual([(row.get("difference"), row["same"]) for row in node.query(sql)], [(None, True)])

        node.apply("Model", "forms", {"shadows": []})
        self.assertIn("callers get it in another form", message_of(node.attempt("route", "set", "forms", "values=100")))
        self.assertEqual(predict("forms", {"seed": 2})["entities"], expected([2])[0]["entities"])
        back = node.attempt("release", "forms", model("back", as_strings + "\n"), "--default-settings", "--dry-run")
        self.assertIn("has JSON values in values, and not in", message_of(back))


if __name__ == "__main__":
    unittest.main()
