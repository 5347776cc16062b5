"""The record of predictions: what clients saw stands in tables once, and SQL finds it."""

import contextlib
import io
import json
import os
import shutil
import signal
import subprocess
import tempfile
import unittest
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import boto3
import deltalake
import numpy as np
import pyarrow.compute
import pyarrow.parquet
import pytest
import tritonclient.grpc

import onnx_file
from node import BINARY, HANG_SECONDS, MODELS, Node, contents_under, eventually
from stores import Moto

IMAGES = np.fromfile(MODELS / "held_back.bin", dtype=np.uint8).reshape(-1, 65)[:, :64].astype(np.float32)


def manifest(folder, capture):
    """Two versions of the digits, half of the requests each."""
    text = f"""
apiVersion: starling/v1
kind: Model
metadata: {{ name: digits }}
spec:
  versions:
    v1: {{ artifact: {MODELS}/digits-v1.onnx }}
    v2: {{ artifact: {MODELS}/digits-v2.onnx }}
  route: {{ v1: 50%, v2: 50% }}
  capture: {capture}
"""
    path = Path(folder) / "digits.yaml"
    path.write_text(text)
    return path


def repeat_three_days_earlier(table):
    """As if everything in a table had been asked three days ago as well."""
    files = deltalake.DeltaTable(table).file_uris()
    rows = pyarrow.concat_tables(pyarrow.parquet.read_table(file) for file in files)
    times = pyarrow.compute.subtract(rows["time"], pyarrow.scalar(3 * 86_400_000_000, pyarrow.duration("us")))
    old = table / "old.parquet"
    pyarrow.parquet.write_table(rows.set_column(0, rows.schema.field("time"), times), old)
    add = {"path": old.name, "size": old.stat().st_size, "partitionValues": {}, "modificationTime": 0, "dataChange": True}
    commits = table / "_delta_log"
    next_one = len(list(commits.glob("*.json")))
    (commits / f"{next_one:020}.json").write_text(json.dumps({"add": add}))


def customers(*nodes):
    """Of all Parquet files below the records of these nodes, whether a table has them or not."""
    found = set()
    for content in (content for node in nodes for content in contents_under(node.data / "record", "*.parquet*").values()):
        rows = pyarrow.parquet.read_table(pyarrow.BufferReader(content))
        if "parameters" in rows.column_names:
            found |= {(row or {}).get("customer") for row in rows["parameters"].to_pylist()}
    return found


class Record(unittest.TestCase):
    def setUp(self):
        self.folder = tempfile.TemporaryDirectory()
        self.addCleanup(self.folder.cleanup)
        self.node = Node("--record-interval", "1h")
        self.addCleanup(self.node.stop)

    def declare(self, capture):
        self.node.run("apply", "-f", manifest(self.folder.name, capture), "--wait")

    def ask(self, count, images=IMAGES, **options):
        """Decisions, and what was answered to each."""
        client, answers = tritonclient.grpc.InferenceServerClient(self.node.grpc), {}
        for number in range(count):
            pixels = tritonclient.grpc.InferInput("pixels", [1, 64], "FP32")
            pixels.set_data_from_numpy(images[number : number + 1])
            answer = client.infer("digits", [pixels], request_id=f"r{number}", **options)
            decision = answer.get_response().parameters["starling_decision"].string_param
            answers[decision] = (number, int(answer.as_numpy("output_label")[0]))
        return answers

    def query(self, sql):
        return json.loads(self.node.run("query", sql, "-o", "json"))

    def test_what_clients_saw_is_what_is_recorded_once(self):
        self.declare("{}")
        answers = self.ask(40, parameters={"channel": "web"})
        rows = self.query("SELECT decision, request_id, outputs.output_label AS label, inputs.pixels AS pixels, parameters.channel AS channel FROM digits")
        self.assertEqual(len(rows), 40)
        for row in rows:
            number, label = answers.pop(row["decision"])
            self.assertEqual((row["request_id"], row["label"], row["channel"]), (f"r{number}", label, "web"))
            np.testing.assert_array_equal(np.float32(row["pixels"]), IMAGES[number])
        self.assertEqual(answers, {})
        counted = self.query("SELECT model, outcome, count(*) AS count FROM predictions WHERE time > now() - interval '1 day' GROUP BY model, outcome")
        self.assertEqual(counted, [{"model": "digits", "outcome": "OK", "count": 40}])

    def test_rewards_shadows_and_events_stand_beside_predictions(self):
        self.declare("{}")
        self.node.run("route", "set", "digits", "v1=100")
        answers = self.ask(10)
        decision = next(iter(answers))
        self.node.run("feedback", decision, "--label", "seven")
        joined = self.query("SELECT p.outputs.output_label AS said, f.label FROM digits p JOIN feedback f USING (decision)")
        self.assertEqual(joined, [{"said": answers[decision][1], "label": "seven"}])
        kinds = {row["kind"] for row in self.query("SELECT DISTINCT kind FROM events")}
        self.assertIn("VersionRegistered", kinds)
        self.assertEqual(self.query("SELECT count(*) AS count FROM shadows"), [{"count": 0}])

    def test_what_may_not_be_written_down_is_nowhere_on_the_disk(self):
        self.declare('{ drop: ["ssn?", output_label], hash: ["customer?"], key: hash }')
        self.ask(3, parameters={"ssn": "078-05-1120", "customer": "Grace Hopper"}, headers={"x-starling-key": "ada@example.com"})
        rows = self.query("SELECT key, parameters.customer AS customer FROM digits")
        self.assertEqual(len({(row["key"], row["customer"]) for row in rows}), 1)
        self.assertRegex(rows[0]["customer"], "^k[0-9a-f]{6}[.][A-Za-z0-9_-]{22}$")
        self.assertNotIn("output_label", json.dumps(self.query("SELECT * FROM digits LIMIT 1")))
        for file, content in contents_under(self.node.data / "record").items():
            for secret in (b"078-05-1120", b"Grace Hopper", b"ada@example.com"):
                self.assertNotIn(secret, content, file)

    def test_errors_are_recorded_and_a_mistake_in_sql_is_named(self):
        self.declare("{ sample: 100% }")
        client = tritonclient.grpc.InferenceServerClient(self.node.grpc)
        wrong = tritonclient.grpc.InferInput("pixels", [1, 3], "FP32")
        wrong.set_data_from_numpy(np.zeros((1, 3), np.float32))
        with self.assertRaises(Exception):
            client.infer("digits", [wrong])
        row = self.query("SELECT outcome, error, outputs FROM digits")[0]
        self.assertEqual((row["outcome"], "pixels" in row["error"]), ("INVALID_ARGUMENT", True))
        for sql, said in (
            ("SELECT nonsense FROM digits", "nonsense"),
            ("SELECT * FROM numbers", "numbers"),
            ("DROP TABLE digits", "not supported"),
            ("SELECT 1; SELECT 2", "single SQL statement"),
        ):
            done = subprocess.run([BINARY, "--server", self.node.server, "query", sql], capture_output=True, text=True, timeout=HANG_SECONDS)
            self.assertNotEqual(done.returncode, 0)
            self.assertIn(said, done.stderr, sql)

    def test_what_only_says_that_it_has_millions_of_rows_is_one(self):
        self.declare("{}")
        pixels = tritonclient.grpc.InferInput("pixels", [1, 64], "FP32")
        pixels.set_data_from_numpy(IMAGES[:1])
        pixels._input.shape[0] = 4_000_000
        with self.assertRaisesRegex(tritonclient.utils.InferenceServerException, "byte size"):
            tritonclient.grpc.InferenceServerClient(self.node.grpc).infer("digits", [pixels])
        nothing = {"inputs": [{"name": "pixels", "datatype": "FP32", "shape": [4_000_000, 0], "data": []}]}
        self.assertEqual(self.node.infer("digits", nothing)[0], 400)
        counted = self.query("SELECT outcome, count(*) AS count FROM digits GROUP BY outcome")
        self.assertEqual(counted, [{"outcome": "INVALID_ARGUMENT", "count": 2}])

    def test_a_mistake_makes_no_column(self):
        self.declare("{}")
        for wrong in ({"name": "pixels", "datatype": "INT64"}, {"name": "pixel", "datatype": "FP32"}):
            request = {"inputs": [wrong | {"shape": [1, 64], "data": [8] * 64}]}
            self.assertEqual(self.node.infer("digits", request)[0], 400)
        self.ask(1)
        rows = self.query("SELECT inputs FROM digits ORDER BY time")
        self.assertEqual([list(row["inputs"]) for row in rows], [["pixels"]] * 3)
        self.assertEqual([row["inputs"]["pixels"] is None for row in rows], [True, True, False])

    def test_what_was_answered_before_a_node_was_killed_is_there_after_it(self):
        self.declare("{ audit: required }")
        answers = self.ask(20)
        self.node._process.send_signal(signal.SIGKILL)
        self.node._process.wait()
        self.node.start_again()
        self.assertEqual({row["decision"] for row in self.query("SELECT decision FROM digits")}, set(answers))
        self.assertEqual(len(self.query("SELECT decision FROM digits")), 20)

    def test_somebody_can_be_forgotten(self):
        self.declare("{}")
        for name, count in (("grace", 4), ("bob", 3)):
            decision = next(iter(self.ask(count, parameters={"customer": name})))
            self.node.run("feedback", decision, "--label", f"of {name}")
        self.assertIn("4 rows were erased", self.node.run("forget", "digits", "--where", "parameters.customer = 'grace'"))
        self.assertEqual(self.query("SELECT label FROM feedback"), [{"label": "of bob"}])
        self.assertEqual(self.query("SELECT DISTINCT parameters.customer AS customer FROM digits"), [{"customer": "bob"}])
        command = [BINARY, "--server", self.node.server, "forget", "digit", "--where", "parameters.customer = 'bob'"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS)
        self.assertIn("no model 'digit' is known or was recorded", done.stderr)
        left = [file for file, content in contents_under(self.node.data / "record").items() if b"grace" in content]
        self.assertEqual(left, [])

    def worker_priorities(self):
        """The scheduling policy and the added niceness of each worker. It has set them before it starts a thread."""
        node, found = self.node.process_id(), set()
        for worker in map(int, subprocess.run(["pgrep", "--parent", str(node)], capture_output=True).stdout.split()):
            with contextlib.suppress(ProcessLookupError, FileNotFoundError):
                if len(os.listdir(f"/proc/{worker}/task")) > 1:
                    niceness = os.getpriority(os.PRIO_PROCESS, worker) - os.getpriority(os.PRIO_PROCESS, node)
                    found.add((os.sched_getscheduler(worker), niceness))
        return found

    def test_work_that_a_user_waits_for_has_normal_priority(self):
        self.declare("{}")
        priorities = set()
        for arguments in (["query", "SELECT count(*) FROM digits"], ["forget", "digits", "--where", "request_id = 'r0'"]):
            self.ask(2)
            with subprocess.Popen([BINARY, "--server", self.node.server, *arguments], stdout=subprocess.DEVNULL) as command:
                while command.poll() is None:
                    priorities |= self.worker_priorities()
            self.assertEqual(command.returncode, 0)
        self.assertEqual(priorities, {(os.SCHED_OTHER, 0)})

    def test_periodic_work_is_nice_and_does_not_wait_for_an_idle_core(self):
        self.node = Node("--record-interval", "1s")
        self.addCleanup(self.node.stop)
        self.declare("{}")
        priorities = set()

        def has_written():
            self.ask(1)
            priorities.update(self.worker_priorities())
            return priorities and any((self.node.data / "record/tables/digits").glob("*.parquet"))

        eventually("the journal is written", has_written)
        self.assertEqual(priorities, {(os.SCHED_OTHER, min(10, 19 - os.nice(0)))})

    def test_recorded_inputs_are_asked_again(self):
        self.declare("{}")
        self.ask(50)
        replay = Path(self.folder.name) / "replay.parquet"
        self.node.run("run", "digits", "--version", "v2", "--query", "SELECT inputs.* FROM digits", "--to", replay, "--keep", "")
        self.assertEqual(pyarrow.parquet.read_table(replay).num_rows, 50)
        shown = self.node.run("compare", "digits", "v1", "v2")
        self.assertIn("compared on the same 50 rows", shown)
        self.assertIn("output_label", shown)
        self.assertRegex(shown, r"output_probability +\d+ \(\d+\.\d%\) +0\.")
        self.assertIn("0 (0.0%)", self.node.run("compare", "digits", "v1", "v1"))

    def test_over_rest_in_every_format(self):
        self.declare("{}")
        self.ask(2)

        def ask(**body):
            request = urllib.request.Request(f"http://{self.node.rest}/v1/query", json.dumps(body).encode())
            with urllib.request.urlopen(request, timeout=HANG_SECONDS) as answer:
                return answer.headers["content-type"], answer.read()

        sql = "SELECT count(*) AS count FROM digits"
        self.assertEqual(ask(sql=sql), ("application/json", b'[{"count":2}]\n'))
        self.assertEqual(ask(sql=sql, format="csv"), ("text/csv; charset=utf-8", b"count\n2\n"))
        kind, parquet = ask(sql=sql, format="parquet")
        self.assertEqual(pyarrow.parquet.read_table(io.BytesIO(parquet)).to_pylist(), [{"count": 2}])
        with self.assertRaises(urllib.error.HTTPError) as refused:
            ask(sql="SELEC 1")
        self.assertEqual(refused.exception.code, 400)


    def test_a_question_without_end_is_given_up_and_others_are_answered(self):
        self.declare("{}")
        self.ask(2)
        endless = "SELECT count(*) FROM generate_series(1, 1000000) a, generate_series(1, 1000000) b"
        command = [BINARY, "--server", self.node.server, "query", endless, "--timeout", "3s"]
        # A query's default timeout of a minute would also end it.
        done = subprocess.run(command, capture_output=True, text=True, timeout=60)
        self.assertNotEqual(done.returncode, 0)
        at_work = subprocess.run(["pgrep", "-P", str(self.node._process.pid), "-f", "record-work"], capture_output=True, text=True)
        eventually("its process is gone", lambda: not subprocess.run(at_work.args, capture_output=True).stdout)
        self.assertEqual(len(self.query("SELECT decision FROM digits")), 2)

    def test_others_read_the_tables_by_their_protocol(self):
        """Without a library of Delta tables: what the log adds and does not remove is the table."""
        self.declare("{}")
        answers = self.ask(30)
        self.query("SELECT 1 FROM digits")
        self.ask(1)
        self.query("SELECT 1 FROM digits")
        table, files = self.node.data / "record/tables/digits", set()
        for commit in sorted((table / "_delta_log").glob("*.json")):
            for action in map(json.loads, commit.read_text().splitlines()):
                if "add" in action:
                    files.add(action["add"]["path"])
                if "remove" in action:
                    files.discard(action["remove"]["path"])
        rows = [row for file in files for row in pyarrow.parquet.read_table(table / file).to_pylist()]
        self.assertEqual(len(rows), 31)
        self.assertEqual({row["decision"]: row["outputs"]["output_label"] for row in rows if row["decision"] in answers}, {decision: label for decision, (_, label) in answers.items()})

    def test_what_is_asked_otherwise_than_before_has_drifted(self):
        self.declare("{}")
        self.ask(60)
        self.query("SELECT 1 FROM digits")
        repeat_three_days_earlier(self.node.data / "record/tables/digits")

        def drifted():
            found = json.loads(self.node.run("drift", "digits", "-o", "json"))
            return {column["column"] for column in found["columns"] if column["drifted"]}

        self.assertEqual(drifted(), set())
        self.ask(120, np.full((120, 64), 16, np.float32))
        self.assertIn("pixels[1]", drifted())
        self.assertIn("columns have drifted", self.node.run("drift", "digits"))

    def test_whoever_watches_a_model_is_told_that_it_is_asked_something_else(self):
        self.node.stop()
        self.node = Node("--record-interval", "1s")
        self.addCleanup(self.node.stop)
        self.declare("{}")
        # Only v1 names its classes, so only its outputs are compared. A random split could leave it too few rows.
        self.node.run("route", "set", "digits", "v1=100")
        self.ask(100)
        self.query("SELECT 1 FROM digits")
        repeat_three_days_earlier(self.node.data / "record/tables/digits")
        self.ask(100, np.full((100, 64), 16, np.float32))
        alert = {"apiVersion": "starling/v1", "kind": "Alert", "metadata": {"name": "moved"}}
        alert["spec"] = {"when": {"signal": "drift", "above": "10%", "minRequests": 100}}
        path = Path(self.folder.name) / "alert.json"
        path.write_text(json.dumps(alert))
        self.node.run("apply", "-f", path)
        fires = eventually("the alert fires", lambda: (said := self.node.run("status", "-o", "wide")) and "drift is" in said and said)
        self.assertRegex(fires, r"drift is \d+%, of 200 rows: output_label, .* and \d+ more \(threshold: above 10%\)")

    def test_a_row_may_be_large(self):
        model = f"""
apiVersion: starling/v1
kind: Model
metadata: {{ name: echo }}
spec: {{ versions: {{ v1: {{ artifact: {MODELS.parent}/testdata/identity_bytes.onnx }} }}, route: {{ v1: 100% }}, capture: {{}} }}
"""
        path = Path(self.folder.name) / "echo.yaml"
        path.write_text(model)
        self.node.run("apply", "-f", path, "--wait")
        texts = [letter * (10 << 20) for letter in "ab"]
        for text in texts:
            request = {"inputs": [{"name": "x", "datatype": "BYTES", "shape": [1, 1], "data": [text]}]}
            self.assertEqual(self.node.infer("echo", request)[0], 200)
        recorded = self.query("SELECT inputs.x AS asked, outputs.y AS answered FROM echo ORDER BY time")
        self.assertTrue(recorded == [{"asked": text, "answered": text} for text in texts])

    def test_a_question_that_wants_all_memory_is_refused_and_others_are_answered(self):
        self.declare("{}")
        self.ask(2)
        greedy = "SELECT array_agg(repeat('x', 1000) || value) AS all FROM generate_series(1, 100000000) a(value)"
        done = subprocess.run([BINARY, "--server", self.node.server, "query", greedy], capture_output=True, text=True, timeout=HANG_SECONDS)
        self.assertNotEqual(done.returncode, 0)
        self.assertIn("memory", done.stderr)
        self.assertEqual(len(self.query("SELECT decision FROM digits")), 2)

    def test_a_query_that_exceeds_its_memory_outside_the_pool_is_refused(self):
        self.declare("{}")
        self.ask(2)
        greedy = "SELECT max(upper(repeat(repeat('x', 500000) || value, 2))) FROM generate_series(1, 1500) a(value)"
        self.assertRegex(self.node.attempt("query", greedy).stderr, r"more than the \d+ MiB of memory that a query may take")
        self.assertEqual(len(self.query("SELECT decision FROM digits")), 2)

    def test_thirty_queries_at_once_all_succeed_in_at_most_sixteen_processes(self):
        self.declare("{}")
        self.ask(2)
        self.query("SELECT decision FROM digits")
        counts = []
        with ThreadPoolExecutor(30) as pool:
            results = [pool.submit(self.query, "SELECT decision FROM digits") for _ in range(30)]

            def have_ended():
                children = subprocess.run(["pgrep", "--parent", str(self.node.process_id())], capture_output=True)
                counts.append(len(children.stdout.split()))
                return all(result.done() for result in results)

            eventually("the queries end", have_ended)
        self.assertEqual([len(result.result()) for result in results], [2] * 30)
        # One more process may write or tidy the tables.
        self.assertLessEqual(max(counts), 16 + 1)

    @pytest.mark.long
    def test_a_sort_and_a_grouping_that_spill_stay_within_the_memory_of_a_query(self):
        self.declare("{}")
        self.ask(2)
        rows = "SELECT repeat('x', 1000) || value AS line FROM generate_series(1, 1200000) a(value)"
        for sql in (
            f"SELECT max(rank) AS count FROM (SELECT row_number() OVER (ORDER BY line) AS rank FROM ({rows}))",
            f"SELECT count(*) AS count FROM (SELECT line FROM ({rows}) GROUP BY line)",
        ):
            result = self.node.run("query", sql, "-o", "json", "--timeout", "5m", limit_seconds=300)
            self.assertEqual(json.loads(result), [{"count": 1200000}])

    def test_texts_stay_texts(self):
        self.declare("{}")
        odd = ["=HYPERLINK(1)", "<script>alert(1)</script>", "'; DROP TABLE digits; --", "ham\n,\"egg\"", "\u202e"]
        for text in odd:
            self.ask(1, parameters={"note": text})
        self.assertEqual({row["note"] for row in self.query("SELECT parameters.note AS note FROM digits")}, set(odd))
        self.assertNotIn("\n=HYPERLINK", self.node.run("query", "SELECT parameters.note AS note FROM digits", "-o", "csv"))


class Bucket(unittest.TestCase):
    def test_the_nodes_share_its_tables_and_wait_while_it_is_away(self):
        moto = Moto()
        self.addCleanup(moto.stop)
        with tempfile.TemporaryDirectory() as folder, mock.patch.dict(os.environ, moto.environment):
            boto3.resource("s3").create_bucket(Bucket="lake")
            flags = ("--record-interval", "1h", "--record-place", "s3://lake/predictions")
            nodes = [Node(*flags)]
            self.addCleanup(nodes[0].stop)
            nodes.append(Node(*flags, "--join", nodes[0].peer))
            self.addCleanup(nodes[1].stop)
            nodes[0].run("apply", "-f", manifest(folder, "{}"), "--wait")
            request = {"inputs": [{"name": "pixels", "datatype": "FP32", "shape": [1, 64], "data": [8.0] * 64}]}
            for node in nodes:
                eventually("the node has the model", lambda: node.ask("GET", "/v2/models/digits/ready")[0] == 200)
                for _ in range(3):
                    self.assertEqual(node.infer("digits", request)[0], 200)
            count = "SELECT count(*) AS count FROM predictions"
            for node in nodes:
                self.assertEqual(json.loads(node.run("query", count, "-o", "json")), [{"count": 6}])
            moto._process.send_signal(signal.SIGSTOP)
            self.assertEqual(nodes[0].infer("digits", request)[0], 200)
            moto._process.send_signal(signal.SIGCONT)
            self.assertEqual(json.loads(nodes[1].run("query", count, "-o", "json")), [{"count": 7}])


class Cluster(unittest.TestCase):
    def test_any_node_answers_for_all(self):
        with tempfile.TemporaryDirectory() as folder:
            first = Node("--record-interval", "1h")
            self.addCleanup(first.stop)
            second = Node("--record-interval", "1h", "--join", first.peer)
            self.addCleanup(second.stop)
            first.run("apply", "-f", manifest(folder, "{}"), "--wait")
            for node, count in ((first, 5), (second, 7)):
                client = tritonclient.grpc.InferenceServerClient(node.grpc)
                eventually("the node has the model", lambda: client.is_model_ready("digits"))
                pixels = tritonclient.grpc.InferInput("pixels", [1, 64], "FP32")
                pixels.set_data_from_numpy(IMAGES[:1])
                for _ in range(count):
                    client.infer("digits", [pixels])
            sql = "SELECT node, count(*) AS count FROM predictions GROUP BY node ORDER BY count"
            for node in (first, second):
                self.assertEqual([row["count"] for row in json.loads(node.run("query", sql, "-o", "json"))], [5, 7])

    def test_of_a_node_that_is_lost_for_good_everything_stays_that_somebody_has_asked_for(self):
        with tempfile.TemporaryDirectory() as folder:
            nodes = [Node("--record-interval", "1h")]
            self.addCleanup(nodes[0].stop)
            for _ in range(2):
                nodes.append(Node("--record-interval", "1h", "--join", nodes[0].peer))
                self.addCleanup(nodes[-1].stop)
            first, _, lost = nodes
            first.run("apply", "-f", manifest(folder, "{}"), "--wait")
            request = {"inputs": [{"name": "pixels", "datatype": "FP32", "shape": [1, 64], "data": [8.0] * 64}]}

            def ask(node, customer):
                eventually("the node has the model", lambda: node.ask("GET", "/v2/models/digits/ready")[0] == 200)
                eventually("and records it", lambda: "digits" in node.run("get", "captures"))
                self.assertEqual(node.infer("digits", request | {"parameters": {"customer": customer}})[0], 200)

            def asked():
                sql = "SELECT parameters.customer AS customer FROM digits ORDER BY customer"
                command = [BINARY, "--server", first.server, "query", sql, "-o", "json", "--allow-missing"]
                done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS)
                self.assertEqual(done.returncode, 0, done.stderr)
                return [row["customer"] for row in json.loads(done.stdout)], done.stderr

            def forget():
                command = [BINARY, "--server", first.server, "forget", "digits", "--where", "parameters.customer = 'bob'"]
                return subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS)

            ask(first, "ada")
            ask(lost, "bob")
            ask(lost, "cay")
            self.assertEqual(asked()[0], ["ada", "bob", "cay"])
            ask(lost, "dan")
            lost.kill()
            silent = f"node {lost.node_id()} is unavailable"
            customers, notes = eventually("its silence is noticed", lambda: (said := asked()) and silent in said[1] and said)
            self.assertEqual(customers, ["ada", "bob", "cay"])
            for words in (["query"], ["run", "digits", "--to", "-", "--query"]):
                done = first.attempt(*words, "SELECT inputs.* FROM digits")
                self.assertEqual((done.returncode, done.stdout, "--allow-missing" in done.stderr), (3, "", True), done.stderr)
            statuses = [first.post("/v1/query", {"sql": "SELECT 1 FROM digits", "allow_missing": it})[0] for it in (False, True)]
            self.assertEqual(statuses, [503, 200])
            first.run("query", "SELECT count(*) FROM events")
            refused = forget()
            self.assertEqual((refused.returncode != 0, silent in refused.stderr), (True, True), refused.stderr)
            first.run("node", "remove", lost.node_id(), "--yes")
            self.assertEqual(forget().returncode, 0)
            customers, notes = asked()
            self.assertEqual(customers, ["ada", "cay"])
            self.assertIn(f"may be missing, because node {lost.node_id()} was removed", " ".join(notes.split()))

    def test_who_is_forgotten_is_in_no_file_of_any_node(self):
        with tempfile.TemporaryDirectory() as folder:
            nodes = [Node("--record-interval", "1h")]
            self.addCleanup(nodes[0].stop)
            nodes.append(Node("--record-interval", "1h", "--join", nodes[0].peer))
            self.addCleanup(nodes[1].stop)
            nodes[0].run("apply", "-f", manifest(folder, '{ hash: ["account?"] }'), "--wait")
            request = {"inputs": [{"name": "pixels", "datatype": "FP32", "shape": [1, 64], "data": [8.0] * 64}]}

            def ask(node, **parameters):
                eventually("the node has the model", lambda: node.ask("GET", "/v2/models/digits/ready")[0] == 200)
                eventually("and records it", lambda: "digits" in node.run("get", "captures"))
                self.assertEqual(node.infer("digits", request | {"parameters": parameters})[0], 200)

            for node in nodes:
                ask(node, customer="grace")
                ask(node, customer="bob", account="a-1")
                ask(node, customer="ada", account="a-2")
            for node in nodes:
                # Then it has copies of what the other has.
                node.run("query", "SELECT 1 FROM digits")
            record = nodes[0].data / "record"
            file = next((record / "tables/digits").glob("*.parquet"))
            for left_by_a_killed_writer in ("part-lost.parquet", "part-torn.parquet#1"):
                shutil.copy(file, file.with_name(left_by_a_killed_writer))
            ask(nodes[0], customer="grace")
            piece = eventually("it is written down", lambda: next((file for file in (record / "journal").iterdir() if b"grace" in file.read_bytes()), None))
            shutil.copy(piece, record / "journal/0000000000-0000000001.aside")
            self.assertEqual(customers(*nodes), {"grace", "bob", "ada"})

            forget = [BINARY, "--server", nodes[1].server, "forget", "digits", "--where"]
            refused = subprocess.run([*forget, "parameters.account LIKE 'a-%'"], capture_output=True, text=True, timeout=HANG_SECONDS)
            self.assertEqual((refused.returncode, "parameters.account has hashed values" in refused.stderr), (5, True), refused.stderr)
            condition = "parameters.customer = 'grace' OR parameters.account = 'a-1'"
            done = subprocess.run([*forget, condition], capture_output=True, text=True, timeout=HANG_SECONDS)
            self.assertIn("6 rows were erased", done.stdout, done.stderr)
            self.assertIn("disks of removed nodes", done.stderr)
            self.assertEqual(customers(*nodes), {"ada"})
            files = [file for node in nodes for file in contents_under(node.data / "record").items()]
            self.assertEqual([file for file, content in files if b"grace" in content], [])

    def test_a_node_that_was_silent_forgets_once_it_is_back(self):
        with tempfile.TemporaryDirectory() as folder:
            nodes = [Node("--record-interval", "1h")]
            self.addCleanup(nodes[0].stop)
            for _ in range(2):
                nodes.append(Node("--record-interval", "1h", "--join", nodes[0].peer))
                self.addCleanup(nodes[-1].stop)
            nodes[0].run("apply", "-f", manifest(folder, "{}"), "--wait")
            request = {"inputs": [{"name": "pixels", "datatype": "FP32", "shape": [1, 64], "data": [8.0] * 64}]}
            for node in nodes:
                eventually("the node has the model", lambda: node.ask("GET", "/v2/models/digits/ready")[0] == 200)
                eventually("and records it", lambda: "digits" in node.run("get", "captures"))
                for customer in ("ada", "bob"):
                    self.assertEqual(node.infer("digits", request | {"parameters": {"customer": customer}})[0], 200)
            silent = nodes[2]
            nodes[0].run("query", "SELECT 1 FROM digits")
            self.assertEqual(customers(silent), {"ada", "bob"})
            silent.kill()

            def forget():
                command = [BINARY, "--server", nodes[0].server, "forget", "digits", "--where", "parameters.customer = 'bob'"]
                return subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS)

            named = f"node {silent.node_id()} is unavailable"
            partly = eventually("its silence is noticed", lambda: (said := forget()) and named in said.stderr and said)
            self.assertEqual(partly.returncode, 3, partly.stderr)
            self.assertEqual(customers(*nodes[:2]), {"ada"})
            silent.start_again()
            eventually("all have forgotten", lambda: forget().returncode == 0)
            self.assertEqual(customers(*nodes), {"ada"})


class TypesAndNames(unittest.TestCase):
    """What is recorded of callers that do not agree on types, and of names that are written in another way."""

    def setUp(self):
        self.folder = tempfile.TemporaryDirectory()
        self.addCleanup(self.folder.cleanup)
        self.node = Node("--record-interval", "1h")
        self.addCleanup(self.node.stop)

    def capture(self, model, spec, *flags):
        """Declares what is recorded of a model; returns what is said beside the answer."""
        path = Path(self.folder.name) / "capture.json"
        path.write_text(json.dumps({"apiVersion": "starling/v1", "kind": "Capture", "metadata": {"name": model}, "spec": spec}))
        done = subprocess.run([BINARY, "--server", self.node.server, "apply", "-f", path, *flags], capture_output=True, text=True, timeout=HANG_SECONDS)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stderr

    def test_nodes_that_heard_another_type_first_are_asked_together(self):
        second = Node("--record-interval", "1h", "--join", self.node.peer)
        self.addCleanup(second.stop)
        nodes = (self.node, second)
        for model in ("fraud", "other"):
            self.capture(model, {})
            self.node.serve(model, "v1", onnx_file.identity([("x", "y", "FP32", [-1, 1])]))
        request = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 1], "data": [1]}]}
        for node, account in zip(nodes, (17, "a-17")):
            for model in ("fraud", "other"):
                eventually("the node has the model", lambda: node.ask("GET", f"/v2/models/{model}/ready")[0] == 200)
            eventually("and records it", lambda: "fraud" in node.run("get", "captures"))
            self.assertEqual(node.infer("fraud", request | {"parameters": {"account": account}})[0], 200)
            self.assertEqual(node.infer("other", request)[0], 200)
        accounts = "SELECT parameters.account, parameters.account_text FROM fraud"
        for node in nodes:
            rows = json.loads(node.run("query", accounts, "-o", "json"))
            self.assertCountEqual([(row.get("account"), row.get("account_text")) for row in rows], [(17, None), (None, "a-17")])
            for table, count in (("other", 2), ("predictions", 4)):
                self.assertEqual(json.loads(node.run("query", f"SELECT count(*) AS count FROM {table}", "-o", "json")), [{"count": count}])
        self.node.run("forget", "other", "--where", "version = 'v9'")

    def test_names_are_dropped_and_hashed_in_upper_and_lower_case(self):
        spec = {"drop": ["SSN", "custmer"], "hash": ["Seen"]}
        self.assertNotIn("custmer", self.capture("people", spec))
        self.node.serve("people", "v1", onnx_file.identity([("ssn", "seen", "BYTES", [-1, 1]), ("customer", "same", "BYTES", [-1, 1])]))
        inputs = [{"name": name, "datatype": "BYTES", "shape": [1, 1], "data": [text]} for name, text in (("ssn", "078-05-1120"), ("customer", "ada"))]
        self.assertEqual(self.node.infer("people", {"inputs": inputs, "parameters": {"Ssn": "078-05-1120"}})[0], 200)
        (row,) = json.loads(self.node.run("query", "SELECT * FROM people", "-o", "json"))
        self.assertNotIn("078-05-1120", json.dumps(row))
        self.assertEqual((row["inputs"], len(row["outputs"]["seen"])), ({"customer": "ada"}, 30))
        for said in (self.capture("people", spec, "--dry-run"), self.capture("people", spec), self.node.run("describe", "model", "people")):
            self.assertIn("`drop: [custmer]` fits no field", said)
            self.assertIn("did you mean 'customer'?", said)
            self.assertNotIn("SSN]`", said)

        def findings():
            return [finding["signal"] for finding in json.loads(self.node.attempt("status", "-o", "json").stdout)["findings"]]

        self.assertIn("captureNameMisspelt", findings())
        self.capture("people", {"drop": ["SSN", "customer"]})
        self.assertNotIn("captureNameMisspelt", findings())

    def apply_model(self, name, spec, *flags, others=()):
        documents = [*others, ("Model", name, spec)]
        manifests = [{"apiVersion": "starling/v1", "kind": kind, "metadata": {"name": name}, "spec": spec} for kind, name, spec in documents]
        return self.node.attempt("apply", "-f", "-", *flags, text="\n---\n".join(map(json.dumps, manifests)))

    def version(self, label, *inputs, shape=(-1,), **settings):
        path = Path(self.folder.name) / f"{label}.onnx"
        path.write_bytes(onnx_file.identity([(name, f"out{number}", "FP32", list(shape)) for number, name in enumerate(inputs)]))
        return {label: {"artifact": str(path), **settings}}

    def assert_applied(self, done):
        self.assertEqual(done.returncode, 0, done.stderr)

    def assert_refused(self, done, *texts):
        self.assertEqual(done.returncode, 2, done.stderr)
        for text in texts:
            self.assertIn(text, " ".join(done.stderr.split()))

    def test_apply_refuses_a_name_that_fits_no_field(self):
        spec = {"versions": self.version("v1", "income", "address.zip"), "capture": {"drop": ["incom"]}}
        # The first attempt uploads the version, and the others find it.
        for flags in ([], [], ["--dry-run"]):
            self.assert_refused(self.apply_model("loans", spec, *flags), "address.zip, income", "did you mean 'income'?", '"incom?"')
        self.assert_refused(self.apply_model("loans", {"capture": {"hash": ["zip"]}}), "does not cover 'address.zip'")
        self.assertNotIn("loans", self.node.run("get", "captures"))
        self.assert_applied(self.apply_model("loans", {"capture": {"drop": ["income", "incom?"], "hash": ["address"]}}))

    def test_a_name_is_checked_against_a_new_version_before_it_gets_traffic(self):
        self.assert_applied(self.apply_model("loans", {"versions": self.version("v1", "age"), "capture": {"drop": ["age"]}}))
        routes = self.node.run("get", "routes", "-o", "json")
        spec = {"versions": self.version("v2", "age", "income"), "route": {"v2": "100%"}}
        for _ in range(2):
            self.assert_refused(self.apply_model("loans", spec | {"capture": {"drop": ["age", "incom"]}}, "--force"), "'income'?")
            self.assertEqual(self.node.run("get", "routes", "-o", "json"), routes)
            self.assertNotIn("incom", self.node.run("get", "captures", "-o", "json"))
        self.assert_applied(self.apply_model("loans", spec | {"capture": {"drop": ["age", "income"]}}, "--force"))

    def test_a_column_a_lookups_key_and_a_pass_through_field_of_the_same_manifest_are_fields(self):
        lookup = ("Lookup", "store", {"redis": {"url": {"env": "UNSET_STORE_URL"}, "key": "customer:{customer_id}"}})
        spec = {"versions": self.version("v1", "x", shape=(-1, 2), columns=["age", "income"]), "passThrough": ["order"]}
        spec |= {"inputs": {"age": {"lookup": "store"}}, "capture": {"drop": ["income", "x"], "hash": ["customer_id", "order"]}}
        for flags in (["--dry-run"], []):
            done = self.apply_model("loans", spec, *flags, others=[lookup])
            self.assert_applied(done)
            self.assertNotIn("fits no field", done.stderr)

    def test_new_rare_categories_are_no_drift_between_periods(self):
        names, random = [f"c{number}" for number in range(10)], np.random.default_rng(1)
        self.capture("words", {})
        self.node.serve("words", "v1", onnx_file.identity([(name, f"same_{name}", "BYTES", [-1, 1]) for name in names]))

        def send():
            columns = {name: [f"k{value}" for value in random.geometric(0.35, 800)] for name in names}
            inputs = [{"name": name, "datatype": "BYTES", "shape": [800, 1], "data": data} for name, data in columns.items()]
            self.assertEqual(self.node.infer("words", {"inputs": inputs})[0], 200)
            return {(name, value) for name, data in columns.items() for value in data}

        before = send()
        (first,) = self.node.query("SELECT DISTINCT decision FROM words")
        repeat_three_days_earlier(self.node.data / "record/tables/words")
        self.assertGreater(len({name for name, _ in send() - before}), 2)
        # The first request counts only in the earlier period.
        where = f"time < now() - interval '1 day' OR decision <> '{first['decision']}'"
        found = json.loads(self.node.run("drift", "words", "--where", where, "-o", "json"))
        self.assertEqual([column["drifted"] for column in found["columns"]], [False] * 20)

    def test_drift_says_what_it_leaves_out(self):
        self.capture("wide", {})
        self.node.serve("wide", "v1", onnx_file.identity([("x", "y", "FP32", [-1, 257]), ("id", "same", "BYTES", [-1, 1])]))
        numbers = {"name": "x", "datatype": "FP32", "shape": [1001, 257], "data": list(range(1001 * 257))}
        names = {"name": "id", "datatype": "BYTES", "shape": [1001, 1], "data": [f"c-{number}" for number in range(1001)]}
        self.assertEqual(self.node.infer("wide", {"inputs": [numbers, names]})[0], 200)
        self.node.run("query", "SELECT 1 FROM wide")
        repeat_three_days_earlier(self.node.data / "record/tables/wide")
        found = json.loads(self.node.run("drift", "wide", "-o", "json"))
        self.assertEqual([column["column"] for column in found["left_out"]], ["id", "same"])
        self.assertEqual([column["column"] for column in found["columns"]], ["x", "y"])
        self.assertIn("left out: id: it has more than 1000 distinct values", self.node.run("drift", "wide"))

    def test_a_long_list_that_never_changes_is_compared_by_its_elements(self):
        self.capture("flat", {})
        self.node.serve("flat", "v1", onnx_file.identity([("x", "y", "FP32", [-1, 257])]))
        numbers = {"name": "x", "datatype": "FP32", "shape": [200, 257], "data": [0] * 200 * 257}
        self.assertEqual(self.node.infer("flat", {"inputs": [numbers]})[0], 200)
        self.node.run("query", "SELECT 1 FROM flat")
        repeat_three_days_earlier(self.node.data / "record/tables/flat")
        found = json.loads(self.node.run("drift", "flat", "-o", "json"))
        self.assertIn(("x[1]", False), [(column["column"], column["drifted"]) for column in found["columns"]])


if __name__ == "__main__":
    unittest.main()
