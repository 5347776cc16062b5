"""Inputs that come from a real Redis, on a cluster of two nodes."""

import json
import os
import signal
import subprocess
import tempfile
import time
import unittest
from pathlib import Path
from unittest import mock

import numpy as np
import tritonclient.grpc
from onnx_file import identity
from redis_server import Redis, free_port
from sum_model import sum_of

from node import BINARY, COMMAND_LIMIT_SECONDS, Node, eventually, listed

PASSWORD = "correct-horse"
PIPE = ("--from", "-", "--to", "-", "--format", "ndjson")
KEY = "customer:{customer_id}"
BINDINGS = {"age": {"lookup": "customers", "default": 40}, "income": {"lookup": "customers", "field": "yearly_income"}}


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
        line, input=text, capture_output=True, text=True, timeout=COMMAND_LIMIT_SECONDS, check=False, env=environment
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


def apply(*manifests, flags=("--wait",), token=None):
    path = folder / "manifests.yaml"
    path.write_text("\n---\n".join(map(json.dumps, manifests)))
    return command("apply", "-f", path, *flags, token=token)


def post(name, body, node=None):
    status, headers, answer = (node or first).ask("POST", f"/v1/models/{name}:predict", json.dumps(body).encode())
    return status, headers, json.loads(answer)


def predict(name, customer_id, node=None, **fields):
    """Returns the score and the defaults that it used, or the status and the error."""
    status, headers, answer = post(name, {"customer_id": customer_id, **fields}, node)
    return (answer["score"], headers["x-starling-defaults"]) if status == 200 else (status, answer["error"])


def query(sql):
    return json.loads(first.run("query", sql, "-o", "json"))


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
        self.fails((status, answer["error"]), 400, "lookup 'customers'", "one string or one whole number")
        status, _, answer = post("churn", [{"customer_id": "18"}] * 10_001)
        self.fails((status, answer["error"]), 400, "at most 10000")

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
        said = succeed(command("run", "churn", *PIPE, text=lines))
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
        eventually("callers have stopped", lambda: apply(manifest("Model", "moving", inputs=BINDINGS))[0] == 0, 90)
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
        self.assertIn("did you mean 'colour'?", succeed(bind(color={"lookup": "items"})))
        succeed(bind())
        succeed(command("delete", "lookup", "items"))


class Outages(LookupTest):
    def test_a_canary_with_a_new_feature_outlives_an_outage_of_its_store(self):
        store = Redis()
        self.addCleanup(store.stop)
        store.put("customer:c-17", tenure=3000)
        versions = {"v1": ["age", "income"], "v2": ["age", "income", "tenure"]}
        succeed(apply(model("canary", BINDINGS, versions)))
        self.assertEqual(predict("canary", "c-17"), (541, None))
        steps = [{"weight": "50%", "pause": "untilApproved"}, {"weight": "100%", "pause": "0s"}]
        gates = [{"errorRate": {"max": "20%", "minSamples": 10}}]
        plan = {"model": "canary", "to": "v2", "strategy": {"canary": {"steps": steps}}, "interval": "200ms"}
        bound = manifest("Model", "canary", inputs={**BINDINGS, "tenure": {"lookup": "history"}})
        succeed(apply(lookup("history", store.url), bound, manifest("Rollout", "canary", gates=gates, **plan)))
        eventually("the candidate answers", lambda: predict("canary", "c-17")[0] == 3541)

        store.end()
        results = [predict("canary", "c-17") for _ in range(100)]
        self.assertEqual({result[0] for result in results}, {541, 503}, "the stable version needs nothing from it")
        self.fails(next(one for one in results if one[0] == 503), 503, "lookup 'history'", "input 'tenure'")

        def finding():
            return "lookup history" in command("status")[1]

        eventually("the status names the lookup", finding)
        store.start()
        eventually("the candidate answers again", lambda: predict("canary", "c-17")[0] == 3541)
        eventually("the status no longer names it", lambda: predict("canary", "c-17") and not finding(), 90)
        [route] = listed(json.loads(first.run("get", "routes", "canary", "-o", "json")))
        self.assertEqual({row["errors"] + row["refused"] + row["turned_away"] for row in route["traffic"]}, {0})
        first.run("rollout", "promote", "canary", "--full")
        eventually(
            "the candidate gets every request", lambda: {predict("canary", "c-17")[0] for _ in range(20)} == {3541}
        )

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
