"""Labels arrive in any form and count once, and the predictions of batch jobs are logged like those of requests."""

import json
import os
import subprocess
import tempfile
import unittest
import unittest.mock
from datetime import UTC, datetime
from pathlib import Path

import pyarrow
import pyarrow.parquet
import pytest
from onnx_file import identity

from node import BINARY, HANG_SECONDS, Node, contents_under, eventually, paths_under

INPUTS = [("x", "y", "INT64", [-1])]
CAPTURE_OF_LABELS = "{apiVersion: starling/v1, kind: Capture, metadata: {name: labels}, spec: {}}"


def setUpModule():
    global folder, node
    temporary = tempfile.TemporaryDirectory(prefix="starling-labels-")
    unittest.addModuleCleanup(temporary.cleanup)
    folder = Path(temporary.name)
    node = Node("--job-places", folder)
    unittest.addModuleCleanup(node.stop)


def attempt(*arguments, token=None, stdin=None):
    environment = os.environ | ({"STARLING_TOKEN": token} if token else {})
    command = [BINARY, "--server", node.server, *map(str, arguments)]
    return subprocess.run(
        command, capture_output=True, text=True, input=stdin, env=environment, timeout=HANG_SECONDS, check=False
    )


def apply(kind, name, spec):
    manifest = {"apiVersion": "starling/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
    (folder / "manifest.json").write_text(json.dumps(manifest))
    return node.run("apply", "-f", folder / "manifest.json")


def serve(model, capture, inputs=INPUTS):
    """Returns once the model's predictions are logged."""
    node.serve(model, "v1", identity(inputs))
    if capture is not None:
        apply("Capture", model, capture)
        probe = {"model": model, "request_id": "none", "retract": True}
        eventually("the model is logged", lambda: send(probe) == ["retracted"])


def predict(model, *rows, **fields):
    request = {"inputs": [{"name": "x", "datatype": "INT64", "shape": [len(rows)], "data": rows}], **fields}
    status, answer = node.infer(model, request)
    assert status == 200, answer
    return answer["parameters"]["starling_decision"]


def send(*items, token=None):
    headers = {"authorization": f"Bearer {token}"} if token else {}
    status, _, body = node.ask("POST", "/v1/feedback", json.dumps(items).encode(), headers)
    assert status == 200, body
    return [result["verdict"] for result in json.loads(body)["results"]]


def query(sql, token=None):
    done = attempt("query", sql, "-o", "csv", token=token)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()[1:]


def labelled(model, join="USING (decision, row)"):
    return query(f"SELECT p.inputs.x, l.value, l.label FROM {model} p JOIN labels l {join} ORDER BY 1, 3")


def test_a_label_that_cannot_be_stored_is_not_acknowledged():
    serve("unwritable", {})
    feedback = json.dumps({"decision": predict("unwritable", 7), "value": 1}).encode()
    # The query closes the journal's file, so the label needs a new one.
    eventually("the row is logged", lambda: query("SELECT inputs.x FROM unwritable") == ["7"])
    journal = node.data / "record/journal"
    aside = journal.rename(folder / "journal")
    journal.touch()
    try:
        # The second attempt is a duplicate.
        assert [node.ask("POST", "/v1/feedback", feedback)[0] for _ in range(2)] == [503, 503]
    finally:
        journal.unlink()
        aside.rename(journal)
    eventually("the label is stored", lambda: node.ask("POST", "/v1/feedback", feedback)[0] == 200)
    assert labelled("unwritable") == ["7,1.0,"]


def stored_texts():
    """Everything in the node's tables and journals."""
    return "".join(
        str(pyarrow.parquet.read_table(pyarrow.BufferReader(data)).to_pylist() if file.suffix == ".parquet" else data)
        for file, data in contents_under(node.data / "record").items()
    )


class LabelsTest(unittest.TestCase):
    def test_only_a_join_that_drops_the_labels_of_other_models_goes_without_them(self):
        for model, value in (("near", 7001), ("far", 7002)):
            serve(model, {})
            send({"decision": predict(model, 1), "value": value})
        join = "near p JOIN labels l ON p.decision = l.decision"
        for rest, expected in (
            (f"{join} WHERE", ["7001.0"]),
            ("near LEFT JOIN labels l USING (decision) WHERE", ["7001.0"]),
            ("labels l LEFT JOIN near USING (decision) WHERE", ["7001.0", "7002.0"]),
            ("labels l WHERE decision NOT IN (SELECT decision FROM near) AND", ["7002.0"]),
            (f"{join} OR l.value > 0 WHERE", ["7001.0", "7002.0"]),
            (f"{join} UNION SELECT value FROM labels WHERE", ["7001.0", "7002.0"]),
        ):
            self.assertEqual(query(f"SELECT value FROM {rest} value IN (7001, 7002) ORDER BY 1"), expected, rest)

    def test_an_import_counts_every_row_and_reads_ids_that_pandas_wrote_as_floats(self):
        serve("orders", {})
        for order in range(1, 5):
            predict("orders", order, id=str(order))
        self.assertEqual(query("SELECT count(*) FROM orders"), ["4"])
        (file := folder / "orders.csv").write_text("request_id,value\n1.0,1.5\n2,2.5\n03,3.5\n4.0,\n9.0,9.5\n")
        done = attempt("feedback", "import", file, "--model", "orders")
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertIn("skipped as empty 1", done.stdout + done.stderr)
        self.assertEqual(labelled("orders"), ["1,1.5,", "2,2.5,"])
        apply("Quality", "orders", {"labels": "feedback", "task": "regression"})
        self.assertIn("4 read, 2 matched, 2 with an unknown key", node.run("quality", "orders"))

        file.write_text("request_id,value\n1,\n2,\n")
        done = attempt("feedback", "import", file, "--model", "orders")
        self.assertEqual(done.returncode, 1, done.stderr)
        self.assertIn("none of the 2 rows has a value", done.stderr)

    def test_each_row_has_its_newest_label_once_also_after_a_crash(self):
        serve("newest", {})
        resent, corrected, retracted, restored, dated, postdated = (predict("newest", x) for x in range(6))
        several = predict("newest", 6, 7, 8)
        predict("newest", 9, id="retried")
        predict("newest", 10, 11, id="retried")
        self.assertEqual(query("SELECT count(*) FROM newest"), ["12"])
        noon, evening = "2020-01-01T12:00:00Z", "2020-01-01T18:00:00Z"
        first = [
            {"decision": resent, "value": 0.1},
            {"decision": corrected, "label": "cat"},
            {"decision": retracted, "flag": True},
            {"decision": restored, "retract": True},
            {"decision": dated, "value": 9, "observed_at": evening},
            {"decision": postdated, "value": 1, "observed_at": "2999-01-01T00:00:00Z"},
            {"decision": several, "label": "7"},
        ]
        then = [
            {"decision": resent, "value": 0.1},
            {"decision": resent, "value": 99, "metric": "basket"},
            {"decision": corrected, "label": "dog"},
            {"decision": corrected, "label": "ant"},
            {"decision": retracted, "retract": True},
            {"decision": restored, "flag": False},
            {"decision": dated, "value": 4, "observed_at": evening},
            {"decision": dated, "value": 5, "observed_at": noon},
            {"decision": postdated, "value": 2},
        ]
        only_labels = [
            {"decision": several, "row": 1, "flag": True},
            {"decision": several, "row": 2, "retract": True},
            {"decision": several, "row": 3, "value": 1},
            {"model": "newest", "request_id": "retried", "value": 3},
            {"model": "newest", "request_id": "retried", "row": 1, "value": -3},
        ]
        send(*first)
        self.assertIn("duplicate", send(*then))
        self.assertEqual(set(send(*only_labels)), {"not_in_experiment", "retracted"})
        node.kill()
        node.start_again()
        expected = ["0,0.1,", "1,,ant", "3,0.0,false", "4,4.0,", "5,2.0,", "6,7.0,7", "7,1.0,true"]
        expected += ["10,3.0,", "11,-3.0,"]
        for join in ("USING (decision, row)", "USING (decision)", "ON p.decision = l.decision"):
            self.assertEqual(labelled("newest", join), expected, join)
        self.assertEqual(query("SELECT count(*) FROM labels WHERE model = 'newest'"), ["9"])
        self.assertEqual(query("SELECT count(*) FROM feedback WHERE model = 'newest'"), [str(len(first + then))])
        own = "WITH labels AS (SELECT DISTINCT decision FROM feedback) SELECT count(*) FROM newest"
        self.assertEqual(query(f"{own} JOIN labels USING (decision)"), ["9"])

    @pytest.mark.long
    def test_values_that_are_not_numbers_are_classes_only_if_declared(self):
        serve("prices", {})
        values = ["19.99", "$29.99", "n/a?"]
        lines = [f"{predict('prices', x)},{value}" for x, value in enumerate(values)]
        (folder / "prices.csv").write_text("\n".join(["decision,value", *lines]))
        done = attempt("feedback", "import", folder / "prices.csv")
        self.assertEqual(done.returncode, 1, done.stderr)
        self.assertRegex(" ".join(done.stderr.split()), r'line 3.*"\$29.99" is not a number.*--map value=label')
        self.assertEqual(query("SELECT count(*) FROM feedback WHERE model = 'prices'"), ["1"])
        self.assertEqual(attempt("feedback", "import", folder / "prices.csv", "--map", "value=label").returncode, 0)

    def test_columns_may_be_spelled_as_in_a_spreadsheet(self):
        serve("spelled", {})
        decision = predict("spelled", 1, id="1.10")
        (folder / "spelled.csv").write_text("Row #,Request Id,Value,Observed At\n7,1.10,1,2020-01-01\n")
        node.run("feedback", "import", folder / "spelled.csv", "--model", "spelled")
        self.assertEqual(query(f"SELECT time FROM labels WHERE decision = '{decision}'"), ["2020-01-01T00:00:00Z"])

    def test_files_of_each_format_are_imported_in_order(self):
        serve("files", {})
        decisions = [predict("files", x, id=f"00{x}") for x in range(5)]
        several = predict("files", 5, 6, id="17")
        (folder / "a.csv").write_text("order,churned,note\n000,yes,a\n001,no,b\n")
        mapped = ["--map", "order=request_id", "--map", "churned=value"]
        done = attempt("feedback", "import", folder / "a.csv", "--model", "files", *mapped)
        self.assertEqual(done.stdout.strip(), "stored (not in an experiment) 2", done.stderr)
        self.assertIn("ignoring these columns: note", done.stderr)
        observed = pyarrow.array([datetime(2020, 1, 1, tzinfo=UTC)] * 2, pyarrow.timestamp("ms"))
        table = {"request_id": [17, 17], "row": [0.0, 1.0], "label": [3, 4], "observed_at": observed}
        pyarrow.parquet.write_table(pyarrow.table(table), folder / "b.parquet")
        node.run("feedback", "import", folder / "b.parquet", "--model", "files")
        # The correction is in a later batch than the labels that it replaces.
        items = [{"decision": decisions[2], "label": 'a"],'}] * 2_000 + [{"decision": decisions[2], "value": 2}]
        (folder / "c.json").write_text(json.dumps(items, indent=2))
        self.assertIn("2001", node.run("feedback", "import", folder / "c.json", "--label-only"))
        piped = f"decision;value\n{decisions[3]};1,5\n{decisions[4]};\n"
        done = attempt("feedback", "import", "-", stdin=piped)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertIn("skipped as empty 1", done.stdout)
        node.run("feedback", "--model", "files", "--request-id", "004", "--success")
        expected = ["0,,yes", "1,,no", "2,2.0,", "3,1.5,", "4,1.0,true", "5,3.0,3", "6,4.0,4"]
        self.assertEqual(labelled("files"), expected)
        times = query(f"SELECT DISTINCT time FROM labels WHERE decision = '{several}'")
        self.assertEqual(times, ["2020-01-01T00:00:00Z"])

        (folder / "cut.json").write_text('[{"decision": "A", "value": 1}, {"deci')
        (folder / "empty.csv").touch()
        for arguments, message in [
            (["empty.csv"], "empty.csv is empty"),
            (["a.csv"], "no column is called decision or request_id; there are order, churned, note"),
            (["a.csv", *mapped], "'request_id' needs 'model'"),
            (["a.csv", *mapped, "--model", "flies"], "names no model"),
            (["a.csv", "--map", "order=id"], "feedback has no field 'id'"),
            (["cut.json"], "item 2: the file ends before the list does"),
        ]:
            done = attempt("feedback", "import", folder / arguments[0], *arguments[1:])
            self.assertNotEqual(done.returncode, 0)
            self.assertIn(message, done.stderr)

    @pytest.mark.long
    def test_labels_leave_the_rewards_of_an_experiment_alone(self):
        serve("tested", {})
        (folder / "v2.onnx").write_bytes(identity(INPUTS))
        node.run("model", "push", "tested", folder / "v2.onnx", "--label", "v2")
        node.wait_until_ready("tested", "v2")
        test = {"arms": {"v1": "50%", "v2": "50%"}, "metric": "conversion", "decide": "manual"}
        apply("Rollout", "tested", {"model": "tested", "from": "v1", "strategy": {"abTest": test}})
        eventually("it runs", lambda: send({"decision": predict("tested", 0), "value": 7}) == ["out_of_range"])
        decision = predict("tested", 1, id="order")
        labels = [
            {"decision": decision, "label": "cat", "label_only": True},
            {"decision": decision, "row": 0, "retract": True},
            {"model": "tested", "request_id": "order", "flag": False},
        ]
        self.assertEqual(send(*labels), ["not_in_experiment", "retracted", "not_in_experiment"])
        self.assertEqual(send({"decision": decision, "flag": True}), ["recorded"])
        self.assertEqual(send(labels[0]), ["not_in_experiment"])
        self.assertEqual(labelled("tested")[-2:], ["0,7.0,", "1,,cat"])

    def test_tokens_see_their_own_labels_and_forget_erases_them(self):
        for model in ("ours", "theirs"):
            serve(model, {})
            for x, name in enumerate(("grace", "bob")):
                decision = predict(model, x, 9, id=f"{model}-{name}")
                send({"decision": decision, "label": f"{model}-{name}-whole"})
                send({"model": model, "request_id": f"{model}-{name}", "row": 0, "label": f"{model}-{name}-row"})
        token = node.run("token", "create", "ours", "--role", "deployer", "--models", "ours").strip()
        self.assertEqual(query("SELECT model, count(*) FROM labels GROUP BY model", token), ["ours,4"])
        foreign = [
            {"decision": decision, "row": 0, "value": 1},
            {"model": "theirs", "request_id": "theirs-bob", "value": 1},
        ]
        self.assertEqual(send(*foreign, token=token), ["unknown", "unknown"])
        node.run("forget", "ours", "--where", "inputs.x = 0")
        # The label for the whole request is also that of its other row.
        self.assertEqual(labelled("ours"), ["1,,ours-bob-row", "9,,ours-bob-whole", "9,,ours-grace-whole"])
        self.assertNotIn("ours-grace-row", stored_texts())
        node.run("forget", "ours", "--where", "request_id = 'ours-grace'")
        self.assertEqual(labelled("ours"), ["1,,ours-bob-row", "9,,ours-bob-whole"])
        stored = stored_texts()
        self.assertIn("theirs-grace-row", stored)
        for text in ("ours-grace-row", "ours-grace-whole"):
            self.assertNotIn(text, stored)

    def test_a_path_in_the_name_of_a_model_gives_a_token_no_other_model(self):
        for model in ("clinic", "shop-a"):
            serve(model, {})
            for x in range(3):
                send({"decision": predict(model, x), "label": f"{model}-{x}"})
        before = labelled("clinic")
        self.assertEqual((len(before), len(labelled('"shop-a"'))), (3, 3))
        token = node.run("token", "create", "shop", "--role", "deployer", "--models", "shop-*").strip()
        everything = ("--where", "outcome = 'OK'")

        for name in (
            "clinic",
            "shop-a/../clinic",
            "shop-b/../clinic",
            "shop-a/.././clinic/",
            "shop-a/../_labels/clinic",
        ):
            with self.subTest(name):
                done = attempt("forget", name, *everything, token=token)
                self.assertNotEqual(done.returncode, 0, done.stdout)
                self.assertEqual(labelled("clinic"), before)

        name = "shop-a/../clinic"
        for command in [
            ("drift", name),
            ("quality", name),
            ("factors", name),
            ("compare", name, "v1", "v1"),
            ("query", f'SELECT * FROM "{name}"'),
            ("describe", "model", name),
            ("model", "pull", name, "--to", folder / "pulled.onnx"),
            ("route", "set", name, "v1=100"),
            ("model", "delete", name),
        ]:
            with self.subTest(command):
                done = attempt(*command, token=token)
                self.assertNotEqual(done.returncode, 0)
                self.assertEqual(done.stdout, "")

        self.assertIn("3 rows", attempt("forget", "shop-a", *everything, token=token).stdout)
        self.assertEqual(labelled("clinic"), before)

    @pytest.mark.long
    def test_a_model_called_labels_keeps_its_table_and_its_labels_expire(self):
        own = Node("--record-interval", "1s")
        self.addCleanup(own.stop)
        self.enterContext(unittest.mock.patch.dict(globals(), node=own))
        serve("labels", None)
        refused = attempt("feedback", predict("labels", 1), "--row", "0", "--success")
        self.assertIn("has no inference log", refused.stderr)
        self.assertIn("_labels", attempt("apply", "-f", "-", stdin=CAPTURE_OF_LABELS).stderr)
        eventually(
            "it is logged", lambda: send({"decision": predict("labels", 5), "row": 0, "value": 2}) != ["invalid"]
        )
        self.assertEqual(query("SELECT inputs.x, value FROM labels JOIN _labels USING (decision)"), ["5,2.0"])
        apply("Capture", "labels", {"retention": "1s"})
        # A node looks for expired rows when it starts.
        own.end()
        own.start_again()
        log = own.data / "record/tables/_labels/labels/_delta_log"
        eventually("they expire", lambda: any('"remove"' in commit.read_text() for commit in log.glob("*.json")))
        self.assertEqual(query("SELECT count(*) FROM _labels"), ["0"])


class BatchPredictionsTest(unittest.TestCase):
    def test_a_job_logs_its_rows_under_the_rules_of_the_model(self):
        inputs = [("x", "y", "INT64", [-1]), ("ssn", "same", "BYTES", [-1]), ("pair", "both", "FP32", [-1, 2])]
        serve("batch", None, inputs)
        lines = [f"{x},secret-{x},{x},0.5,c{x},{x if x % 2 else ''},other\n" for x in range(40)]
        (folder / "in.csv").write_text("x,ssn,a,b,customer,shop,unused\n" + "".join(lines) + "bad,s,1,1,c,1,o\n")
        spec = {"model": "batch", "from": f"{folder}/in.csv", "to": f"{folder}/out/", "write": "replace"}
        spec |= {"keep": ["customer", "shop"], "map": {"pair": ["a", "b"]}, "format": "csv", "maxErrors": 1}

        def run(**fields):
            apply("Job", "nightly", spec | fields)
            return attempt("job", "run", "nightly", "--wait")

        self.assertIn("model 'batch' has no inference log", run(capture=True).stderr)
        apply("Capture", "batch", {"drop": ["SSN", "same"], "hash": ["customer?"]})
        self.assertIn("done, 40 rows", run().stdout)
        self.assertIn("done, 40 rows", run(capture=True).stdout)
        node.run("delete", "job", "nightly")
        columns = "count(*), count(DISTINCT decision), count(DISTINCT kept.customer), sum(kept.shop), sum(outputs.y)"
        self.assertEqual(query(f"SELECT {columns} FROM batch"), ["40,40,40,400,780"])
        row = "SELECT decision, version, principal, parameters.job, inputs.pair[2] FROM batch WHERE inputs.x = 7"
        decision, rest = query(row)[0].split(",", 1)
        self.assertEqual(rest, "v1,job:nightly,nightly,0.5")
        self.assertEqual(send({"decision": decision, "value": 1}), ["not_in_experiment"])
        self.assertEqual(labelled("batch"), ["7,1.0,"])
        stored = stored_texts()
        for text in ("secret-", "'c7'", "unused"):
            self.assertNotIn(text, stored)
        self.assertIn("1 row", node.run("forget", "batch", "--where", "kept.customer = 'c7'"))

        # A dropped column must not reach the log inside another input.
        apply("Capture", "batch", {"sample": "50%", "drop": ["ssn", "same", "a?"]})
        self.assertIn("done, 40 rows", run(capture=True).stdout)
        counts = query("SELECT count(*), count(inputs.pair) FROM batch GROUP BY parameters.run ORDER BY min(time)")
        self.assertEqual(counts[0], "39,39")
        sampled, with_pair = map(int, counts[1].split(","))
        self.assertTrue(0 < sampled < 40 and with_pair == 0, counts)
        self.assertEqual([path for path in paths_under(node.data / "record") if path.match("batches/*/0*")], [])


if __name__ == "__main__":
    unittest.main()
