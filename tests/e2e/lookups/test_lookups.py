"""Inputs that come from a real Redis or a stand-in for Feast, on a cluster of two nodes."""

import itertools
import json
import os
import re
import signal
import subprocess
import tempfile
import threading
import time
import unittest
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import tritonclient.grpc
from onnx_file import identity
from ports import free_port
from redis_server import Redis
from sum_model import sum_of

from node import BINARY, HANG_SECONDS, Node, eventually, listed

PASSWORD = "correct-horse"
PIPE = ("--from", "-", "--to", "-", "--format", "ndjson")
KEY = "customer:{customer_id}"
BINDINGS = {"age": {"lookup": "customers", "default": 40}, "income": {"lookup": "customers", "field": "yearly_income"}}
# A release that replaces `income` by `tenure`. For the id c-17, v1 predicts 541 and v2 predicts 3041.
REPLACING = {"v1": ["age", "income"], "v2": ["age", "tenure"]}
REPLACED_BINDINGS = {"age": BINDINGS["age"], "tenure": {"lookup": "customers"}}


def setUpModule():
    global first, second, redis, folder
    temporary = tempfile.TemporaryDirectory(prefix="starling-interop-")
    unittest.addModuleCleanup(temporary.cleanup)
    folder = Path(temporary.name)
    redis = Redis(password=PASSWORD)
    unittest.addModuleCleanup(redis.stop)
    redis.put("customer:c-17", age=41, yearly_income=500, tenure=3000, updated=time.time())
    redis.put("customer:18", age=2, yearly_income=20, updated="2020-01-01T00:00:00Z")
    redis.put("customer:no-age", yearly_income=100)
    redis.put("customer:odd-age", age="forty", yearly_income=200)
    redis.put("customer:odd-income", age=1, yearly_income="plenty")
    redis.put("customer:c-17:private", age=7, yearly_income=7)
    redis.call("SET", "customer:text", "no hash")
    # Requests are recent for six seconds.
    with mock.patch.dict(os.environ, STARLING_TEST_SPEEDUP="10", REDIS_URL=redis.url):
        flags = ("--record-interval", "1h", "--job-places", str(folder))
        first = Node(*flags)
        unittest.addModuleCleanup(first.stop)
        second = Node(*flags, "--join", first.peer)
        unittest.addModuleCleanup(second.stop)
    succeed(apply(lookup("customers", {"env": "REDIS_URL"}, timestampField="updated")))


def command(*arguments, token=None, text=None):
    """Returns the exit code, and stdout and stderr together."""
    line = [BINARY, "--server", first.grpc, *map(str, arguments)]
    environment = {**os.environ, "STARLING_TOKEN": token} if token else None
    done = subprocess.run(
        line, input=text, capture_output=True, text=True, timeout=HANG_SECONDS, check=False, env=environment
    )
    return done.returncode, done.stdout + done.stderr


def succeed(result):
    assert result[0] == 0, result[1]
    # A consistent read on a node returns when that node has all writes.
    second.run("get", "lookups")
    return result[1]


def manifest(kind, name, **spec):
    return {"apiVersion": "starling/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def lookup(name, url, key=KEY, more=None, **fields):
    return manifest("Lookup", name, redis={"url": url, "key": key, **fields}, **{"deadline": "5s", **(more or {})})


def model(name, inputs, versions=None, **spec):
    """A model whose versions add up their features. `v1` gets the traffic."""
    files = {}
    for label, features in (versions or {"v1": ["age", "income"]}).items():
        (folder / f"{name}-{label}.onnx").write_bytes(features if isinstance(features, bytes) else sum_of(*features))
        files[label] = {"artifact": f"{name}-{label}.onnx"}
    return manifest("Model", name, versions=files, inputs=inputs, **{"route": {"v1": 100}, **spec})


def canary(name, pause, **spec):
    """A rollout that gives `v2` half of the traffic, and after the pause all of it."""
    steps = [{"weight": "50%", "pause": pause}, {"weight": "100%", "pause": "0s"}]
    spec.setdefault("gates", [])
    return manifest(
        "Rollout", name, model=name, to="v2", strategy={"canary": {"steps": steps}}, interval="200ms", **spec
    )


def write(*manifests):
    path = folder / "manifests.yaml"
    path.write_text("\n---\n".join(map(json.dumps, manifests)))
    return path


def apply(*manifests, flags=("--wait",), token=None):
    return command("apply", "-f", write(*manifests), *flags, token=token)


def post(name, body, node=None):
    status, headers, answer = (node or first).ask("POST", f"/v1/models/{name}:predict", json.dumps(body).encode())
    return status, headers, json.loads(answer)


def predict(name, customer_id, node=None, **fields):
    """Returns the score and the defaults that it used, or the status and the error."""
    status, headers, answer = post(name, {"customer_id": customer_id, **fields}, node)
    return (answer["score"], headers["x-starling-defaults"]) if status == 200 else (status, answer["error"])


def query(sql):
    return json.loads(first.run("query", sql, "-o", "json"))


def status_has(*texts):
    shown = " ".join(command("status")[1].split())
    return all(text in shown for text in texts)


def is_bound(name, feature):
    return feature in first.run("get", "inputs", name, "-o", "json")


def rollout_after_requests(name, *customer_ids):
    """Sends ten requests for each id, and returns the status of the model's rollout."""
    for customer_id in customer_ids * 10:
        predict(name, customer_id)
    return first.run("rollout", "status", name)


class FeastHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def reply(self, status, body):
        text = json.dumps(body).encode()
        head = b"HTTP/1.1 %d -\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n" % (status, len(text))
        self.wfile.write(head + text)

    def do_GET(self):
        self.reply(200, None)

    def do_POST(self):
        entities = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["entities"]
        try:
            columns = entities | self.server.view(entities)
        except (KeyError, TypeError) as error:
            return self.reply(500, repr(error))
        rows = len(entities["customer_id"])
        present = {"statuses": ["PRESENT"] * rows, "event_timestamps": ["2024-01-01T00:00:00Z"] * rows}
        results = [{"values": values, **present} for values in columns.values()]
        self.reply(200, {"metadata": {"feature_names": list(columns)}, "results": results})


class Feast(ThreadingHTTPServer):
    """Responds as Feast 0.68 does. `view` maps the columns of the entities to those of the features. If it raises an
    error, the whole call fails."""

    request_queue_size = 256

    def __init__(self, test, view):
        super().__init__(("127.0.0.1", 0), FeastHandler)
        self.view = view
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()
        test.addCleanup(self.server_close)
        test.addCleanup(self.shutdown)

    def spec(self, **fields):
        return {"url": f"http://127.0.0.1:{self.server_port}", "service": "churn", "entity": "customer_id", **fields}

    def handle_error(self, *_):
        """A node closes its connection when a deadline passes."""


def incomes(entities):
    """An on-demand view that raises an error for any id but c-17."""
    return {"derived__income": [{"c-17": 500}[one] for one in entities["customer_id"]]}


class LookupTest(unittest.TestCase):
    def fails(self, result, code, *texts):
        self.assertEqual(result[0], code, result[1])
        for text in texts:
            self.assertIn(text, result[1])
        self.assertNotIn(PASSWORD, result[1])


class Requests(LookupTest):
    @classmethod
    def setUpClass(cls):
        # One node has the versions, so the other forwards its requests.
        versions = {"v1": ["age", "income"], "v2": ["age", "income", "tenure"]}
        inputs = {**BINDINGS, "tenure": {"lookup": "customers"}}
        succeed(apply(model("churn", inputs, versions, capture={}, placement={"replicas": 1})))
        # The first id that a node logs gives `kept.customer_id` its type, and the messages of a batch have no order.
        logged = lambda: first.attempt("query", "SELECT kept.customer_id FROM churn").stdout
        eventually("an id is logged as text", lambda: predict("churn", "c-17") and "c-17" in logged())

    def test_describe_openapi_and_the_web_ui_ask_for_the_id_alone(self):
        self.assertRegex(first.run("describe", "model", "churn"), r"""churn:predict -d '{"customer_id": "[^"]*"}'""")
        row = json.loads(second.ask("GET", "/v1/models/churn/openapi.json")[2])["components"]["schemas"]["Row"]
        self.assertEqual((list(row["properties"]), row["required"]), (["customer_id"], ["customer_id"]))
        page = first.ask("GET", "/ui/models/churn/try")[2].decode()
        self.assertEqual((page.count('name="input.'), page.count('name="input.customer_id"')), (1, 1))

    def test_an_id_is_enough_and_is_looked_up_once_on_either_node(self):
        for node in (first, second):
            before = redis.count("hmget")
            self.assertEqual(predict("churn", "c-17", node), (541, None))
            self.assertEqual(redis.count("hmget") - before, 1)
        self.assertEqual(predict("churn", 18), (22, None), "only a version without traffic needs the tenure")

    def test_all_rows_share_one_round_trip_and_the_response_names_their_defaults(self):
        round_trips = 'starling_lookup_duration_seconds_count{lookup="customers"}'
        before = first.metric(round_trips)
        status, headers, rows = post("churn", [{"customer_id": one} for one in ("c-17", "no-age", "odd-age", "18")])
        self.assertEqual((status, [row["score"] for row in rows]), (200, [541, 140, 240, 22]))
        self.assertEqual((headers["x-starling-defaults"], headers["x-starling-default-rows"]), ("age", "1-2"))
        self.assertEqual(first.metric(round_trips) - before, 1)
        self.assertTrue(first.metric('starling_lookup_unusable_values_total{lookup="customers",reason="wrong_type"}'))

    def test_clients_of_the_protocol_are_asked_for_the_id(self):
        client = tritonclient.grpc.InferenceServerClient(second.grpc)
        self.addCleanup(client.close)
        [described] = client.get_model_metadata("churn").inputs
        self.assertEqual((described.name, described.datatype), ("customer_id", "BYTES"))
        ids = tritonclient.grpc.InferInput("customer_id", [1], "BYTES")
        result = client.infer("churn", [ids.set_data_from_numpy(np.array([b"no-age"], object))])
        self.assertEqual(result.as_numpy("score").tolist(), [140])
        self.assertEqual(result.get_response().parameters["starling_defaults"].string_param, "age")
        body = {"inputs": [{"name": "customer_id", "datatype": "BYTES", "shape": [1], "data": ["no-age"]}]}
        _, headers, _ = first.ask("POST", "/v2/models/churn/infer", json.dumps(body).encode())
        self.assertEqual(headers["x-starling-defaults"], "age")

    def test_a_request_without_a_usable_value_fails_with_the_name_of_the_lookup(self):
        for customer, why in [
            ("nobody", "the store has nothing for this id"),
            ("odd-income", "the field 'yearly_income' cannot be read as FP32"),
            ("text", "is not a hash"),
            ("c-17:private", "contains the separator"),
            ("c" * 100_000, "longer than 512 bytes"),
        ]:
            result = predict("churn", customer)
            self.fails(result, 400, "lookup 'customers'", why, "input 'income' has no default")
            self.assertNotIn("plenty", result[1])
        self.fails(predict("churn", "c-17", income=10**6), 400, "input 'income'", "lookup 'customers'")
        status, answer = first.infer(
            "churn", {"inputs": [{"name": "customer_id", "datatype": "FP32", "shape": [1], "data": [1.5]}]}
        )
        self.fails((status, answer["error"]), 400, "lookup 'customers'", "one string or one integer")
        status, _, answer = post("churn", [{"customer_id": "18"}] * 10_001)
        self.fails((status, answer["error"]), 400, "at most 10000")

    def test_values_that_would_be_too_large_are_not_fetched(self):
        redis.put("customer:wide", embedding=json.dumps([0.12345678901234567] * 3072))
        versions = {"v1": identity([("embedding", "score", "FP32", [-1, 3072])])}
        succeed(apply(model("wide", {"embedding": {"lookup": "customers"}}, versions)))
        self.assertEqual(len(predict("wide", "wide")[0]), 3072)
        first.forget_peak()
        peak, reads = first.peak_bytes(), redis.count("hmget")
        status, _, answer = post("wide", [{"customer_id": "wide"}] * 10_000)
        self.fails((status, answer["error"]), 400, "lookup 'customers'", "send fewer rows")
        self.assertEqual(redis.count("hmget"), reads)
        self.assertLess(first.peak_bytes() - peak, 256 << 20)

    def test_values_are_logged_and_replay_does_not_look_them_up_again(self):
        redis.put("customer:moved", yearly_income=100, tenure=1000)
        self.assertEqual(predict("churn", "moved", second), (140, "age"))
        redis.put("customer:moved", age=1, yearly_income=1, tenure=1)
        where = "kept.customer_id = 'moved'"
        [row] = query(f"SELECT inputs, parameters FROM churn WHERE {where}")
        self.assertEqual(row["inputs"], {"age": 40, "income": 100, "tenure": 1000})
        self.assertEqual(row["parameters"]["starling_defaults"], "age")
        before = redis.count("hmget")
        self.assertIn("1000.0000", first.run("compare", "churn", "v1", "v2", "--where", where))
        self.assertEqual(redis.count("hmget"), before)

    def test_a_stream_looks_up_and_a_batch_job_suggests_a_join(self):
        lines = '{"customer_id": "c-17"}\n{"customer_id": "nobody"}\n{"customer_id": 18}\n'
        said = succeed(command("run", "churn", *PIPE, "--max-errors", "1", text=lines))
        self.assertEqual([json.loads(line)["score"] for line in said.splitlines() if line[0] == "{"], [541, 22])
        self.assertIn("line 2: lookup 'customers'", said)
        (folder / "ids.csv").write_text("customer_id,age\nc-17,1\n")
        for where in ([], ["--on-cluster"]):
            code, said = command("run", "churn", "--from", folder / "ids.csv", "--to", f"{folder}/scores/", *where)
            self.assertNotEqual(code, 0)
            self.assertRegex(" ".join(said.split()), r"inputs income\. .* JOIN .* USING \(customer_id\)")
        (folder / "all.csv").write_text("customer_id,age,income\nc-17,1,2\n")
        first.run("run", "churn", "--from", folder / "all.csv", "--to", folder / "scored.csv")
        self.assertRegex((folder / "scored.csv").read_text(), r"c-17,1,2,3\b")

    def test_the_command_shows_what_is_stored_to_deployers_of_its_models(self):
        def token(name, *flags):
            return first.run("token", "create", name, *flags).strip()

        deployer = token("deployer", "--role", "deployer")
        self.assertRegex(
            succeed(command("lookup", "customers", "18", token=deployer)), r"yearly_income +20 +2020-01-01"
        )
        self.fails(command("lookup", "customers", "nobody"), 1, "nothing for this id")
        self.assertIn("separator", command("lookup", "customers", "c-17:private")[1])
        predictor = token("predictor", "--role", "predictor")
        self.assertIn("requires the role deployer", command("lookup", "customers", "18", token=predictor)[1])
        other = token("other", "--role", "deployer", "--models", "fraud")
        self.assertIn("no model that your token is for", command("lookup", "customers", "18", token=other)[1])
        self.assertIn("requires the role admin", apply(lookup("mine", {"env": "REDIS_URL"}), token=deployer)[1])
        self.fails(command("model", "golden", "churn", "--input", "-", text='{"customer_id": "18"}'), 1, "all inputs")
        self.fails(command("delete", "lookup", "customers"), 5, "churn")
        self.assertNotIn(PASSWORD, first.run("describe", "lookup", "customers"))


class Bindings(LookupTest):
    @pytest.mark.long
    def test_an_input_that_callers_send_needs_override(self):
        succeed(apply(model("moving", {})))
        sent = {"age": 1, "income": 2}

        def is_refused():
            self.assertEqual(post("moving", sent, second)[2], {"score": 3})
            code, said = apply(manifest("Model", "moving", inputs=BINDINGS), flags=["--dry-run"])
            return code == 5 and "set `override: true`" in said

        eventually("the binding is refused", is_refused)
        open_inputs = {name: {**binding, "override": True} for name, binding in BINDINGS.items()}
        succeed(apply(manifest("Model", "moving", inputs=open_inputs)))
        self.assertEqual(post("moving", sent)[2], {"score": 3})
        said = succeed(command("run", "moving", *PIPE, text=json.dumps(sent)))
        self.assertIn('"score":3', said)
        self.assertEqual(predict("moving", "c-17", income=1), (42, None))
        eventually("callers have stopped", lambda: apply(manifest("Model", "moving", inputs=BINDINGS))[0] == 0)
        eventually("the input is refused", lambda: predict("moving", "c-17", income=1)[0] == 400)

    def test_a_value_without_a_name_is_an_input_with_override_and_otherwise_the_key(self):
        redis.put("customer:hello", text="stored")
        succeed(apply(model("unnamed", {}, {"v1": identity([("text", "seen", "BYTES", [-1])])})))

        def bind(**binding):
            succeed(apply(manifest("Model", "unnamed", inputs={"text": {"lookup": "customers", **binding}})))
            for node in (first, second):
                eventually(
                    "the id is looked up",
                    lambda node=node: post("unnamed", {"customer_id": "hello"}, node)[2] == {"seen": "stored"},
                )

        for default in ({"default": ""}, {}):
            bind(override=True, **default)
            with self.subTest(default):
                before = redis.count("hmget")
                for node in (first, second):
                    self.assertEqual(
                        post("unnamed", {"instances": ["hello", "you"]}, node)[2], {"predictions": ["hello", "you"]}
                    )
                    self.assertEqual(post("unnamed", {"inputs": ["hello"]}, node)[2], {"outputs": ["hello"]})
                self.assertIn("hello", succeed(command("predict", "unnamed", "--text", "hello")))
                self.assertEqual(redis.count("hmget"), before, "the caller's text is not sent to the store")

        succeed(
            apply(
                model("keyed", {"text": {"lookup": "customers"}}, {"v1": identity([("text", "seen", "BYTES", [-1])])})
            )
        )
        self.assertEqual(post("keyed", {"instances": ["hello"]})[2], {"predictions": ["stored"]})

    def test_a_matrix_does_not_get_around_a_binding(self):
        (folder / "matrix.onnx").write_bytes(identity([("x", "score", "FP32", [-1, 2])]))
        first.run("model", "push", "matrix", folder / "matrix.onnx", "--label", "v1", "--columns", "age,income")
        first.wait_until_ready("matrix", "v1")
        succeed(apply(manifest("Model", "matrix", inputs={"income": BINDINGS["income"]})))
        self.assertEqual(predict("matrix", "c-17", age=1), ([1, 500], None))
        status, answer = first.infer(
            "matrix", {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [1, 2]}]}
        )
        self.fails((status, answer["error"]), 400, "input 'income'")

    def test_stale_values_count_as_missing(self):
        succeed(apply(model("fresh", {**BINDINGS, "age": {**BINDINGS["age"], "maxAge": "1d"}})))
        self.assertEqual((predict("fresh", "c-17"), predict("fresh", 18)), ((541, None), (60, "age")))
        self.fails(apply(lookup("customers", {"env": "REDIS_URL"})), 5, "model 'fresh'", "timestampField")

    def test_strings_and_vectors_come_from_a_key_of_two_fields_and_are_cached(self):
        redis.put("item:7:pen", colour="red", embedding="[0.5, -1]")
        tensors = [("colour", "shade", "BYTES", [-1]), ("embedding", "vector", "FP32", [-1, 2])]
        inputs = {"colour": {"lookup": "items", "default": "none"}, "embedding": {"lookup": "items"}}
        items = lookup("items", {"env": "REDIS_URL"}, "item:{shop}:{item}", {"cache": "1h"})
        succeed(apply(model("items", inputs, {"v1": identity(tensors)}), items))
        for _ in range(2):
            self.assertEqual(post("items", {"shop": 7, "item": "pen"})[2], {"shade": "red", "vector": [0.5, -1]})
            redis.put("item:7:pen", colour="blue")
        self.assertIn("blue", first.run("lookup", "items", "7", "pen"))
        self.assertEqual(first.metric('starling_lookup_ids_total{lookup="items",outcome="cached"}'), 1)

        def bind(**inputs):
            return apply(manifest("Model", "items", inputs=inputs))

        self.fails(bind(embedding={"lookup": "items", "default": 0}), 5, "a list of 2 FP32 values")
        self.fails(bind(colour={"lookup": "items", "default": False}), 5, "in quotes")
        self.fails(bind(colour={"lookup": "item"}), 5, "did you mean 'items'?")
        warnings = succeed(bind(color={"lookup": "items"}))
        self.assertIn("did you mean 'colour'?", warnings)
        self.assertIn("'embedding' is an input of v1, so from now on callers must send it", warnings)
        self.assertFalse(is_bound("items", "embedding"))
        succeed(bind())
        succeed(command("delete", "lookup", "items"))

    def test_status_shows_an_input_that_always_gets_its_default_until_it_has_a_value(self):
        redis.put("customer:typo", yearly_income=100)
        succeed(apply(model("typo", {**BINDINGS, "age": {**BINDINGS["age"], "field": "years"}})))
        self.assertEqual(post("typo", [{"customer_id": "typo"}] * 100)[2], [{"score": 140}] * 100)
        finding = "featureAlwaysDefault inputs typo"
        eventually("the status shows it", lambda: status_has(finding, "input 'age'", "last 100 rows", "'years'"))
        redis.put("customer:typo", years=1)
        self.assertEqual(predict("typo", "typo"), (101, None))
        eventually("the status no longer shows it", lambda: not status_has(finding))


class Apply(LookupTest):
    @pytest.mark.long
    def test_a_version_that_is_refused_leaves_the_live_one_its_bindings(self):
        def tensors(**values):
            return [{"name": name, "datatype": "FP32", "shape": [1], "data": [one]} for name, one in values.items()]

        succeed(apply(model("refused", BINDINGS)))
        sample = {"request": {"inputs": tensors(age=1, tenure=1)}, "response": {"outputs": tensors(score=5)}}
        (folder / "golden.json").write_text(json.dumps(sample))
        release = model("refused", REPLACED_BINDINGS, REPLACING, route={"v2": 100})
        release["spec"]["versions"]["v2"]["golden"] = ["golden.json"]
        self.fails(apply(release), 5, "golden")
        second.run("get", "lookups")
        self.assertTrue(is_bound("refused", "income"))
        self.assertEqual([predict("refused", "c-17", node) for node in (first, second)], [(541, None)] * 2)

    @pytest.mark.long
    def test_the_model_serves_after_whichever_step_apply_is_killed(self):
        succeed(apply(model("killed", BINDINGS)))
        path = write(model("killed", REPLACED_BINDINGS, REPLACING, route={"v2": 100}))
        line = [BINARY, "--server", first.grpc, "apply", "-f", path, "--wait"]
        for steps in itertools.count(1):
            with subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
                printed = list(itertools.islice(process.stdout, steps))
                if len(printed) == steps:
                    process.kill()
            for node in (first, second):
                self.assertIn(predict("killed", "c-17", node), [(541, None), (3041, None)], printed)
            if len(printed) < steps:
                break
        self.assertEqual(process.returncode, 0, printed)
        self.assertEqual(predict("killed", "c-17"), (3041, None))
        self.assertTrue(is_bound("killed", "income"))
        first.run("model", "delete", "killed", "--version", "v1")
        succeed(apply(model("killed", REPLACED_BINDINGS, {"v2": REPLACING["v2"]}, route={"v2": 100})))
        self.assertFalse(is_bound("killed", "income"))

    def test_the_rollback_target_keeps_its_bindings(self):
        succeed(apply(model("undone", BINDINGS)))
        output = succeed(apply(model("undone", REPLACED_BINDINGS, {"v2": REPLACING["v2"]}, route={"v2": 100})))
        self.assertRegex(" ".join(output.split()), "'income' is an input of v1.* rollback")
        self.assertEqual(predict("undone", "c-17"), (3041, None))
        succeed(command("route", "set", "undone", "v1=100"))
        self.assertEqual([predict("undone", "c-17", node) for node in (first, second)], [(541, None)] * 2)

    @pytest.mark.long
    def test_a_dropped_binding_stays_until_the_traffic_has_moved(self):
        succeed(apply(model("replaced", BINDINGS)))
        release = model("replaced", REPLACED_BINDINGS, REPLACING), canary("replaced", "untilApproved")
        del release[0]["spec"]["route"]
        self.assertIn("'income' is an input of v1, so its binding stays", succeed(apply(*release)))
        self.assertTrue(is_bound("replaced", "income"))
        eventually("the candidate has traffic", lambda: predict("replaced", "c-17")[0] == 3041)
        self.assertEqual({predict("replaced", "c-17")[0] for _ in range(40)}, {541, 3041})

        first.run("rollout", "promote", "replaced", "--full")
        eventually("v2 is promoted", lambda: ", promoted," in rollout_after_requests("replaced", "c-17"))
        self.assertIn("rollback", succeed(apply(*release)))
        self.assertTrue(is_bound("replaced", "income"))

        # After the next release, v2 is the rollback target.
        first.serve("replaced", "v3", sum_of(*reversed(REPLACING["v2"])))
        self.assertNotIn("warning", succeed(apply(release[0])))
        self.assertFalse(is_bound("replaced", "income"))
        self.assertEqual(predict("replaced", "c-17"), (3041, None))

    def test_nothing_changes_if_the_token_may_not_write_one_of_the_documents(self):
        succeed(apply(model("guarded", BINDINGS)))
        deployer = first.run("token", "create", "releaser", "--role", "deployer").strip()
        versions = {"v1": ["age", "income"], "v2": ["age"]}
        alert = manifest("Alert", "guarded", when={"signal": "lookupFailing", "for": "1m"})
        # An alert and a dropped binding are both written after the versions and the route.
        for inputs, others in [(BINDINGS, [alert]), ({"age": BINDINGS["age"]}, [])]:
            with self.subTest(inputs=list(inputs)):
                result = apply(model("guarded", inputs, versions, route={"v2": 100}), *others, token=deployer)
                self.fails(result, 5, "requires the role admin")
                stored = listed(json.loads(first.run("get", "versions", "guarded", "-o", "json")))
                self.assertEqual([version["label"] for version in stored], ["v1"])
                self.assertEqual(predict("guarded", "c-17"), (541, None))


@pytest.mark.long
class Candidates(LookupTest):
    """Version v2 adds an input that the store has for the id c-17, and not for the id 18."""

    def deploy(self, name, **spec):
        # The new input is first in the alphabet, so a node finds it missing before it has checked those of v1.
        inputs = {**BINDINGS, "added": {"lookup": "customers", "field": "tenure"}}
        succeed(apply(model(name, inputs, {"v1": ["age", "income"], "v2": ["added", "age", "income"]}, **spec)))

    def test_a_canary_whose_feature_is_missing_for_half_of_the_callers_is_rolled_back(self):
        self.deploy("lacking")
        succeed(apply(canary("lacking", "0s", gates=[{"errorRate": {"max": "5%", "minSamples": 10}}])))
        eventually("the rollout ends", lambda: ", running," not in rollout_after_requests("lacking", "c-17", 18))
        self.fails(command("rollout", "status", "lacking", "--wait"), 7, "rolled back", "error rate")
        self.assertEqual({predict("lacking", 18) for _ in range(20)}, {(22, None)})

    def test_the_stable_version_answers_for_a_candidate_that_lacks_a_value(self):
        self.deploy("retried")
        succeed(apply(canary("retried", "untilApproved", retryOnStable=True)))
        eventually("the candidate has traffic", lambda: predict("retried", "c-17")[0] == 3541)
        retries = 'starling_retried_on_stable_total{model="retried",version="v2"}'
        self.assertEqual({predict("retried", "nobody")[0] for _ in range(40)}, {400})
        self.assertFalse(first.metric(retries), "a request that v1 would fail too is no error of v2")
        self.assertEqual({predict("retried", 18) for _ in range(40)}, {(22, None)})
        self.assertTrue(first.metric(retries))
        first.run("rollout", "abort", "retried")

    def test_the_status_shows_the_share_of_requests_with_defaults(self):
        inputs = {**BINDINGS, "added": {"lookup": "customers", "field": "tenure", "default": 0}}
        succeed(apply(model("defaulted", inputs, {"v1": ["age", "income"], "v2": ["added", "age", "income"]})))
        succeed(apply(canary("defaulted", "untilApproved")))
        only_v2 = re.compile(r"with defaults.*\nv1 .* 0%.*\nv2 .* 100%", re.IGNORECASE)
        eventually("it is shown", lambda: only_v2.search(rollout_after_requests("defaulted", 18)))
        first.run("rollout", "abort", "defaulted")

    def test_a_missing_value_is_an_error_of_a_shadow(self):
        self.deploy("shadowed", shadows=[{"version": "v2"}])
        self.assertEqual(predict("shadowed", 18), (22, None))
        errors = 'starling_shadow_errors_total{model="shadowed",version="v2"}'
        self.assertEqual(eventually("the error is counted", lambda: first.metric(errors)), 1)


class OnDemandViews(LookupTest):
    def test_an_id_for_which_the_view_raises_an_error_costs_only_its_own_row(self):
        derived = manifest("Lookup", "derived", feast=Feast(self, incomes).spec(), deadline="5s")
        succeed(apply(derived, model("derived", {"income": {"lookup": "derived", "default": 0}})))
        status, headers, rows = post("derived", [{"customer_id": one, "age": 1} for one in ("c-17", "new", "c-17")])
        self.assertEqual((status, rows), (200, [{"score": 501}, {"score": 1}, {"score": 501}]))
        self.assertEqual((headers["x-starling-defaults"], headers["x-starling-default-rows"]), ("income", "1"))
        succeed(apply(manifest("Model", "derived", inputs={"income": {"lookup": "derived"}})))
        self.fails(predict("derived", "new", age=1), 400, "lookup 'derived'", "fails for this one")

    def test_request_data_is_sent_as_a_number_and_is_part_of_the_cache_key(self):
        feast = Feast(self, lambda entities: {"derived__half": [amount / 2 for amount in entities["amount"]]})
        for name, fields in [("data", {"requestData": ["amount"]}), ("entity", {"entity": ["customer_id", "amount"]})]:
            with self.subTest(fields):
                halves = manifest("Lookup", name, feast=feast.spec(**fields), deadline="5s", cache="1h")
                succeed(apply(halves, model(name, {"half": {"lookup": name}}, {"v1": ["amount", "half"]})))
                scores = [predict(name, "c-17", amount=amount)[0] for amount in (12.5, 3, 12.5)]
                self.assertEqual(scores, [18.75, 4.5, 18.75])
                self.assertEqual(first.metric(f'starling_lookup_ids_total{{lookup="{name}",outcome="cached"}}'), 1)


class Addresses(LookupTest):
    def declare(self, name, url, **more):
        (folder / f"{name}.url").write_text(url)
        succeed(apply(lookup(name, {"file": str(folder / f"{name}.url")}, more=more)))
        self.addCleanup(command, "delete", "lookup", name)

    def test_the_option_db_chooses_the_database(self):
        redis.put("customer:twice", database="three")
        redis.call("MOVE", "customer:twice", 3)
        redis.put("customer:twice", database="zero")
        self.declare("numbered", f"{redis.url}?db=3")
        self.assertRegex(succeed(command("lookup", "numbered", "twice")), r"database +three")

    def test_a_forbidden_key_costs_only_its_row_and_a_user_without_rights_is_an_outage(self):
        redis.call("ACL", "SETUSER", "narrow", "on", ">secret", "~customer:c-*", "+@read", "+ping")
        self.declare("narrow", f"redis://narrow:secret@127.0.0.1:{redis.port}")
        bindings = {"age": {"lookup": "narrow", "default": 40}, "yearly_income": {"lookup": "narrow"}}
        succeed(apply(model("narrow", bindings, {"v1": ["age", "yearly_income"]})))
        self.addCleanup(command, "delete", "inputs", "narrow")
        eventually("the lookup works", lambda: predict("narrow", "c-17") == (541, None))
        status, error = predict("narrow", "18")
        self.assertEqual(status, 400, error)
        self.assertIn("may not read the key of this id", error)
        redis.call("ACL", "SETUSER", "narrow", "resetkeys")
        self.assertEqual([predict("narrow", one)[0] for one in ("18", "c-17")], [503, 503])

    def test_status_names_an_unknown_option(self):
        self.declare("pooled", f"{redis.url}?max_connections=5")
        eventually("the status names it", lambda: status_has("lookup pooled", "`max_connections`"))
        self.assertFalse(status_has(PASSWORD))
        self.fails(command("lookup", "pooled", "c-17"), 5, "`max_connections`")

    def test_a_self_signed_certificate_is_trusted_only_if_it_is_the_given_one_and_has_the_name(self):
        # These are marked as authorities, as by `openssl req -x509` with its usual configuration.
        for name, subject in [("own", "IP:127.0.0.1"), ("twin", "IP:127.0.0.1"), ("misnamed", "DNS:redis.invalid")]:
            request = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -subj /CN=redis"
            request += f" -addext subjectAltName={subject} -addext basicConstraints=critical,CA:TRUE"
            files = ("-keyout", folder / f"{name}.key", "-out", folder / f"{name}.pem")
            subprocess.run(["openssl", *request.split(), *files], check=True, capture_output=True)

        def read(served, trusted):
            port, name = free_port(), f"{served}-as-{trusted}"
            files = ("--tls-cert-file", folder / f"{served}.pem", "--tls-key-file", folder / f"{served}.key")
            store = Redis("--tls-port", port, *files, "--tls-auth-clients", "no")
            self.addCleanup(store.stop)
            store.put("customer:c-17", age=41)
            self.declare(name, f"rediss://127.0.0.1:{port}", tls={"caFile": str(folder / f"{trusted}.pem")})
            return command("lookup", name, "c-17")

        self.assertRegex(succeed(read("own", "own")), r"age +41")
        self.fails(read("twin", "own"), 5, "invalid peer certificate")
        self.fails(read("misnamed", "misnamed"), 5, "not valid for name")


class Outages(LookupTest):
    @pytest.mark.long
    def test_a_canary_with_a_new_feature_outlives_an_outage_of_its_store(self):
        store = Redis()
        self.addCleanup(store.stop)
        store.put("customer:c-17", tenure=3000)
        versions = {"v1": ["age", "income"], "v2": ["age", "income", "tenure"]}
        succeed(apply(model("canary", BINDINGS, versions)))
        self.assertEqual(predict("canary", "c-17"), (541, None))
        gates = [{"errorRate": {"max": "20%", "minSamples": 10}}]
        bound = manifest("Model", "canary", inputs={**BINDINGS, "tenure": {"lookup": "history"}})
        succeed(apply(lookup("history", store.url), bound, canary("canary", "untilApproved", gates=gates)))
        eventually("the candidate answers", lambda: predict("canary", "c-17")[0] == 3541)

        store.end()
        results = [predict("canary", "c-17") for _ in range(100)]
        self.assertEqual({result[0] for result in results}, {541}, "the stable version needs nothing from it")

        def finding():
            return "lookup history" in command("status")[1]

        eventually("the status names the lookup", finding)
        store.start()
        eventually("the candidate answers again", lambda: predict("canary", "c-17")[0] == 3541)
        eventually("the status no longer names it", lambda: predict("canary", "c-17") and not finding())
        [route] = listed(json.loads(first.run("get", "routes", "canary", "-o", "json")))
        self.assertEqual({row["errors"] + row["wrong_input"] + row["turned_away"] for row in route["traffic"]}, {0})
        first.run("rollout", "promote", "canary", "--full")
        eventually(
            "the candidate gets every request", lambda: {predict("canary", "c-17")[0] for _ in range(20)} == {3541}
        )

    @pytest.mark.long
    def test_a_rollout_waits_during_an_outage_and_continues_after_it(self):
        store = Redis()
        self.addCleanup(store.stop)
        store.put("customer:c-17", tenure=3000)
        # With the default, no request fails, so only the outage can keep the rollout from going on.
        inputs = {**BINDINGS, "tenure": {"lookup": "archive", "default": 0}}
        versions = {"v1": ["age", "income"], "v2": ["age", "income", "tenure"]}
        succeed(apply(lookup("archive", store.url), model("waiting", inputs, versions)))
        store.end()
        eventually("the status names the lookup", lambda: status_has("lookup archive"))
        succeed(apply(canary("waiting", "0s", gates=[{"errorRate": {"max": "50%", "minSamples": 10}}])))

        def waits_only_for_the_store():
            shown = rollout_after_requests("waiting", "c-17")
            self.assertIn("running, stage 1 of 2", shown)
            return re.findall(r"waits for (.*?)(?: \(|$)", shown, re.MULTILINE) == [
                "the store of lookup archive to work again"
            ]

        eventually("the gates have passed", waits_only_for_the_store)
        store.start()
        eventually("v2 is promoted", lambda: ", promoted," in rollout_after_requests("waiting", "c-17"))
        self.assertEqual(predict("waiting", "c-17"), (3541, None))

    @pytest.mark.long
    def test_defaults_answer_for_a_store_that_hangs_and_shadows_are_spared(self):
        store = Redis()
        self.addCleanup(store.stop)
        store.put("customer:c-17", age=41, tenure=3000)
        inputs = {"age": {"lookup": "slow", "default": 40}, "tenure": {"lookup": "slow", "default": 0}}
        slow = lookup("slow", store.url, more={"deadline": "200ms"})
        succeed(
            apply(slow, model("patient", inputs, {"v1": ["age"], "v2": ["age", "tenure"]}, shadows=[{"version": "v2"}]))
        )
        store.process.send_signal(signal.SIGSTOP)
        self.assertEqual(predict("patient", "c-17"), (40, "age"), "only the shadow takes the tenure")
        self.assertEqual(first.metric('starling_lookup_ids_total{lookup="slow",outcome="failed"}'), 1)
        copies = 'starling_shadow_copies_total{model="patient",version="v2"}'
        self.assertFalse(first.metric(copies))
        store.process.send_signal(signal.SIGCONT)
        # The late response to the first request must not reach this one.
        store.put("customer:c-18", age=5, tenure=1)
        self.assertEqual(eventually("the store is back", lambda: {predict("patient", "c-18")[0]} - {40}), {5})
        eventually("the shadow gets copies", lambda: predict("patient", "c-18") and first.metric(copies))

    def test_tls_checks_both_sides_and_no_error_shows_the_password(self):
        key, certificate, address, port = folder / "key.pem", folder / "cert.pem", folder / "address", free_port()
        request = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -subj /CN=redis"
        request += " -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
        subprocess.run(
            ["openssl", *request.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True
        )
        files = ("--tls-cert-file", certificate, "--tls-key-file", key, "--tls-ca-cert-file", certificate)
        store = Redis("--tls-port", port, *files, password="another")
        self.addCleanup(store.stop)
        store.put("customer:c-17", age=41)
        address.write_text(f"rediss://:{PASSWORD}@127.0.0.1:{port}\n")
        tls = {"caFile": str(certificate), "certFile": str(certificate), "keyFile": str(key)}
        for more, why in [({}, "certificate"), ({"tls": tls}, "WRONGPASS")]:
            succeed(apply(lookup("private", {"file": str(address)}, more=more)))
            self.fails(command("lookup", "private", "c-17"), 5, "lookup 'private'", why)
        address.write_text(f"rediss://:another@127.0.0.1:{port}\n")
        eventually("the new password is used", lambda: "41" in command("lookup", "private", "c-17")[1])
        succeed(command("delete", "lookup", "private"))
        self.assertNotIn(PASSWORD, first.log())


if __name__ == "__main__":
    unittest.main()
