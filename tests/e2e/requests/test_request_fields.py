"""Pass-through fields, and versions that take different inputs, on a cluster of two nodes."""

import collections
import contextlib
import json
import os
import signal
import subprocess
import tempfile
import threading
import time
import unittest
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import tritonclient.grpc
from onnx_file import identity
from sum_model import sum_of

from node import BINARY, HANG_SECONDS, Node, eventually, listed

OLD = {"age": 1, "income": 2}
NEW = {**OLD, "tenure": 4}


def setUpModule():
    global first, second, folder
    temporary = tempfile.TemporaryDirectory(prefix="starling-interop-")
    unittest.addModuleCleanup(temporary.cleanup)
    folder = Path(temporary.name)
    # Requests are recent for six seconds.
    with mock.patch.dict(os.environ, STARLING_TEST_SPEEDUP="10"):
        first = Node("--record-interval", "1h")
        unittest.addModuleCleanup(first.stop)
        second = Node("--record-interval", "1h", "--join", first.peer)
        unittest.addModuleCleanup(second.stop)


def command(*arguments):
    """Returns the exit code, and stdout and stderr together."""
    line = [BINARY, "--server", first.grpc, *map(str, arguments)]
    done = subprocess.run(line, capture_output=True, text=True, timeout=HANG_SECONDS, check=False)
    return done.returncode, done.stdout + done.stderr


def apply(kind, name, **spec):
    path = folder / f"{name}.yaml"
    path.write_text(json.dumps({"apiVersion": "starling/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}))
    return command("apply", "-f", path, "--wait")


def create(model, versions, **spec):
    """Creates a model whose versions add up their features. `v1` gets the traffic."""
    for label, features in versions.items():
        (folder / f"{model}-{label}.onnx").write_bytes(sum_of(*features))
    files = {label: {"artifact": f"{model}-{label}.onnx"} for label in versions}
    code, said = apply("Model", model, versions=files, route={"v1": 100}, **spec)
    assert code == 0, said
    wait_for_both_nodes()
    return said


def wait_for_both_nodes():
    """A consistent read on each node returns when that node has all writes."""
    for node in (first, second):
        node.run("get", "models")


def slowly(what, condition):
    """Like `eventually`, for a condition that costs the nodes much work or waits for spare CPU time."""
    return eventually(what, lambda: condition() or time.sleep(0.5))


def tensor(name, values):
    values = values if isinstance(values, list) else [values]
    datatype = "BYTES" if isinstance(values[0], str) else "FP32"
    return {"name": name, "datatype": datatype, "shape": [len(values)], "data": values}


def predict(node, model, fields):
    """Returns the status, and the outputs by name or the error."""
    status, answer = node.infer(model, {"inputs": [tensor(*field) for field in fields.items()]})
    return status, answer.get("error") or {output["name"]: output["data"] for output in answer["outputs"]}


def query(sql):
    return json.loads(first.run("query", sql, "-o", "json"))


def canary(model, **spec):
    steps = [{"weight": "50%", "pause": "untilApproved"}, {"weight": "100%", "pause": "0s"}]
    gates = [{"errorRate": {"max": "20%", "minSamples": 10}}]
    plan = {"model": model, "to": "v2", "strategy": {"canary": {"steps": steps}}, "gates": gates, "interval": "200ms"}
    return apply("Rollout", model, **plan, **spec)


class Caller(threading.Thread):
    """Sends `fields` to the second node without end, and counts the scores and the failures."""

    def __init__(self, model, fields):
        super().__init__()
        self.model, self.fields = model, fields
        self.scores, self.failures = collections.Counter(), []
        self.stopped = threading.Event()

    def run(self):
        while not self.stopped.wait(0.04):
            try:
                status, outputs = predict(second, self.model, self.fields)
            except OSError as error:
                status, outputs = 0, error
            if status == 200:
                self.scores[outputs["score"][0]] += 1
            else:
                self.failures.append(outputs)


@contextlib.contextmanager
def traffic(model, fields):
    caller = Caller(model, fields)
    caller.start()
    try:
        eventually("the caller is answered", lambda: caller.scores or caller.failures)
        yield caller
    finally:
        caller.stopped.set()
        caller.join()


class DifferentInputs(unittest.TestCase):
    @pytest.mark.long
    def test_a_version_that_respells_an_input_is_released_under_the_old_requests(self):
        create("respelled", {"v1": ["monthly_fee"]})
        self.assertEqual(predict(first, "respelled", {"monthly_fee": 3}), (200, {"score": [3]}))
        self.assertEqual(
            apply("Template", "at-once", strategy={"canary": {"steps": [{"weight": 100}]}}, gates=[])[0], 0
        )

        def release(name, content):
            (folder / name).write_bytes(content)
            return command("release", "respelled", folder / name, "--template", "at-once", "--wait")

        code, said = release("text.onnx", identity([("monthlyFee", "y", "BYTES", [-1]), ("x", "score", "FP32", [-1])]))
        self.assertIn("--new-inputs monthlyFee,x", said)
        with traffic("respelled", {"monthly_fee": 3}) as caller:
            code, said = release("camel.onnx", sum_of("monthlyFee", bonus=1))
        self.assertEqual((code, caller.failures), (0, []), said)
        self.assertEqual(predict(first, "respelled", {"monthly_fee": 3}), (200, {"score": [4]}))

    def refused(self, result, code, text):
        self.assertEqual(result[0], code, result[1])
        self.assertIn(text, result[1])

    def test_a_version_with_one_more_feature_is_canaried_under_traffic_without_a_failed_request(self):
        create("churn", {"v1": OLD})
        with traffic("churn", OLD) as caller:
            self.assertEqual(predict(second, "churn", NEW)[0], 400, "no version knows the feature yet")
            (folder / "wider.onnx").write_bytes(sum_of(*NEW))
            first.run("model", "push", "churn", folder / "wider.onnx", "--label", "v2")
            self.refused(canary("churn"), 5, "add `newInputs: [tenure]`")
            self.refused(canary("churn", newInputs=["tenure", "age"]), 5, "'age' is not an input that")
            # The caller uses the other node, and the model has no inference log.
            self.refused(canary("churn", newInputs=["tenure"]), 5, "requests lacked 'tenure'")
            self.refused(command("route", "set", "churn", "v1=90", "v2=10"), 5, "requests lacked 'tenure'")

            eventually("the old version accepts the feature", lambda: predict(second, "churn", NEW)[0] == 200)
            caller.fields = NEW
            slowly("the rollout starts", lambda: canary("churn", newInputs=["tenure"])[0] == 0)
            self.assertIn("new inputs: tenure", first.run("rollout", "status", "churn"))
            eventually("the candidate answers", lambda: caller.scores[7] >= 10)

            status, error = predict(second, "churn", {**NEW, "tenur": 4})
            self.assertEqual(status, 400)
            self.assertIn("unexpected inference input 'tenur'", error)
            retried = lambda: second.metric('starling_retried_on_stable_total{model="churn",version="v2"}')
            before = retried()
            eventually(
                "a late caller gets the candidate",
                lambda: self.assertFalse(self.failure("churn", OLD)) or retried() != before,
            )
            slowly("the candidate's error is counted", lambda: self.errors("churn", "v2") == 1)

            first.run("rollout", "promote", "churn")
            first.run("rollout", "status", "churn", "--wait")
            self.assertIn("nothing changed", canary("churn", newInputs=["tenure"])[1])
        self.assertEqual(caller.failures, [])
        self.assertEqual(set(caller.scores), {3, 7})
        self.assertEqual(predict(first, "churn", NEW), (200, {"score": [7]}))

    def failure(self, model, fields):
        status, error = predict(second, model, fields)
        self.assertIn(status, (200, 400))
        return status == 400 and error

    def errors(self, model, version):
        [route] = listed(json.loads(first.run("get", "routes", model, "-o", "json")))
        return sum(row["errors"] for row in route["traffic"] if row["version"] == version)

    @pytest.mark.long
    def test_a_version_that_drops_an_input_needs_no_change_of_the_callers(self):
        create("leaner", {"v1": NEW, "v2": OLD})
        with traffic("leaner", NEW) as caller:
            self.assertEqual(canary("leaner")[0], 0)
            eventually("the candidate answers", lambda: caller.scores[3])
            first.run("rollout", "promote", "leaner", "--full")
            first.run("rollout", "status", "leaner", "--wait")
            deletion = ("model", "delete", "leaner", "--version", "v1")
            self.refused(command(*deletion), 5, "is the last one that takes 'tenure'")
            self.assertEqual(apply("Model", "leaner", passThrough=["tenure"])[0], 0)
            self.assertEqual(command(*deletion)[0], 0)
            wait_for_both_nodes()
            self.assertEqual(predict(second, "leaner", NEW), (200, {"score": [3], "tenure": [4]}))
        self.assertEqual(caller.failures, [])

    @pytest.mark.long
    def test_a_shadow_gets_its_own_inputs_and_no_copy_that_lacks_one(self):
        # One node has the versions, so the other forwards its requests and copies.
        shadows = [{"version": "v2"}]
        create(
            "mirror", {"v1": OLD, "v2": NEW}, shadows=shadows, placement={"replicas": 1}, capture={}, passThrough=["id"]
        )
        dropped = 'starling_shadow_dropped_total{model="mirror",version="v2",reason="input_missing"}'
        for node in (first, second):

            def is_compared(node=node):
                self.assertEqual(predict(node, "mirror", {**NEW, "id": "a"}), (200, {"score": [3], "id": ["a"]}))
                return node.metric('starling_shadow_compared_total{model="mirror",version="v2"}')

            slowly("a copy is compared", is_compared)
            slowly("a copy is dropped", lambda n=node: predict(n, "mirror", OLD)[0] == 200 and n.metric(dropped))
            self.assertFalse(node.metric('starling_shadow_errors_total{model="mirror",version="v2"}'))
        self.assertEqual(query("SELECT DISTINCT outputs.* FROM shadows WHERE model = 'mirror'"), [{"score": 7}])
        logged = query("SELECT DISTINCT inputs.* FROM mirror WHERE inputs.tenure IS NOT NULL")
        self.assertEqual(logged, [NEW], "the input of the other version is logged, so that it can be replayed")
        compared = first.run("compare", "mirror", "v1", "v2", "--where", "inputs.tenure IS NOT NULL")
        self.assertRegex(compared, r"score +\d+ \(100.0%\) +4.0000")

    @pytest.mark.long
    def test_traffic_is_split_once_requests_show_the_new_input(self):
        create("split", {"v1": OLD, "v2": NEW})
        split = ("route", "set", "split", "v1=50", "v2=50")
        self.refused(command(*split), 5, "no request in the last minute shows")
        with traffic("split", NEW) as caller:
            self.assertEqual(command(*split)[0], 0)
            eventually("both answer", lambda: caller.scores[3] and caller.scores[7])
        self.assertEqual(caller.failures, [])


class Rollbacks(unittest.TestCase):
    """`v1` needs `tenure`, which callers may stop sending once `v2` has all traffic."""

    def release(self, model):
        create(model, {"v1": NEW, "v2": OLD})
        self.route(model, "v2=100")

    def route(self, model, *arguments):
        first.run("route", "set", model, *arguments)
        wait_for_both_nodes()

    def assert_refused(self, *arguments, reason=r"\d+ of \d+ requests lacked 'tenure'"):
        code, output = command(*arguments)
        self.assertEqual(code, 5, output)
        self.assertRegex(" ".join(output.split()), f"{reason}.*--allow-unavailable")

    def printed(self, *arguments):
        return " ".join(first.run(*arguments).split())

    def test_a_target_that_callers_have_left_behind_is_reported_and_needs_the_flag(self):
        create("behind", {"v1": NEW, "v2": OLD})
        with traffic("behind", NEW) as caller:
            self.assertEqual(canary("behind")[0], 0)
            first.run("rollout", "promote", "behind", "--full")
            first.run("rollout", "status", "behind", "--wait")
            wait_for_both_nodes()
            self.assertIn("v1 is loaded", self.printed("describe", "model", "behind"))
            caller.fields = OLD
            slowly("it is a finding", lambda: "rollbackUnavailable version behind v1" in self.printed("status"))
            self.assertRegex(self.printed("describe", "model", "behind"), "v1 is lost: .*lacked 'tenure'.*delet")
            self.assert_refused("rollout", "undo", "behind")
            self.assert_refused("route", "set", "behind", "v1=100")
        self.assertEqual(caller.failures, [])
        with traffic("behind", OLD) as caller:
            first.run("rollout", "undo", "behind", "--allow-unavailable")
            self.assertIn("tenure", eventually("v1 has the traffic", lambda: caller.failures)[0])

    @pytest.mark.long
    def test_either_flag_forces_a_route(self):
        for model, flag in ("allowed", "--allow-unavailable"), ("forced", "--force"):
            self.release(model)
            with self.subTest(flag), traffic(model, OLD):
                self.assert_refused("route", "set", model, "v1=100")
                self.route(model, "v1=100", flag)
                self.assertEqual(predict(second, model, NEW), (200, {"score": [7]}))

    @pytest.mark.long
    def test_neither_a_stray_request_nor_the_lack_of_requests_blocks_a_rollback(self):
        for model, requests in ("stray", [OLD] + [NEW] * 120), ("unused", []):
            with self.subTest(model):
                self.release(model)
                for fields in requests:
                    self.assertEqual(predict(second, model, fields), (200, {"score": [3]}))
                self.assertIn("v1 is loaded", self.printed("describe", "model", model))
                self.route(model, "v1=100")
                self.assertEqual(predict(second, model, NEW), (200, {"score": [7]}))

    @pytest.mark.long
    def test_a_switch_to_a_newer_version_is_not_refused(self):
        create("planned", {"v1": OLD, "v2": NEW})
        with traffic("planned", OLD):
            self.route("planned", "v2=100")
        self.assertEqual(predict(second, "planned", NEW), (200, {"score": [7]}))

    @pytest.mark.long
    def test_a_node_that_does_not_report_its_requests_blocks_no_rollback(self):
        self.release("unreported")
        paused = Node("--non-voting", "--join", first.peer)
        self.addCleanup(paused.stop)
        # An orderly stop removes it from the cluster.
        self.addCleanup(paused.end)
        slowly(
            "its requests count",
            lambda: (
                predict(paused, "unreported", OLD) and "v1 is lost" in self.printed("describe", "model", "unreported")
            ),
        )
        warning = f"node {paused.node_id()} did not respond"
        paused.signal(signal.SIGSTOP)
        self.addCleanup(paused.signal, signal.SIGCONT)
        started = time.monotonic()
        code, output = command("route", "set", "unreported", "v1=100")
        self.assertGreaterEqual(time.monotonic() - started, 1, "a slow node gets a second to report")
        self.assertEqual(code, 0, output)
        self.assertRegex(" ".join(output.split()), f"warning: .*{warning}")
        wait_for_both_nodes()
        self.assertEqual(predict(second, "unreported", NEW), (200, {"score": [7]}))
        self.route("unreported", "v2=100")
        form = {"Content-Type": "application/x-www-form-urlencoded", "Sec-Fetch-Site": "same-origin"}
        page = first.ask("POST", "/ui/models/unreported/route", b"weight.v1=100%25", form)
        self.assertIn(warning, str(page))
        # The requests of the other nodes still count.
        self.route("unreported", "v2=100")
        with traffic("unreported", OLD):
            self.assert_refused("route", "set", "unreported", "v1=100", reason=f"lacked 'tenure'; {warning}")


class PassThrough(unittest.TestCase):
    def test_fields_come_back_over_grpc_and_are_checked(self):
        said = create("echo", {"v1": OLD}, passThrough=["id", "age", "score"])
        self.assertIn("'score' in `passThrough` is also an output of version 'v1'", said)
        client = tritonclient.grpc.InferenceServerClient(second.grpc)
        self.addCleanup(client.close)
        inputs = []
        for name, datatype, values in [
            ("id", "INT64", np.array([2**62 + 1, 7])),
            ("age", "FP32", np.array([1, 2], np.float32)),
            ("income", "FP32", np.array([10, 20], np.float32)),
            ("score", "FP32", np.array([0, 0], np.float32)),
        ]:
            inputs.append(tritonclient.grpc.InferInput(name, [2], datatype).set_data_from_numpy(values))
        for wanted in ([], ["score"], ["score", "id"]):
            outputs = [tritonclient.grpc.InferRequestedOutput(name) for name in wanted]
            result = client.infer("echo", inputs, outputs=outputs)
            found = [(output.name, result.as_numpy(output.name).tolist()) for output in result.get_response().outputs]
            self.assertEqual(found, [("score", [11, 22]), ("id", [2**62 + 1, 7]), ("age", [1, 2])])
        self.assertEqual(predict(second, "echo", OLD), (200, {"score": [3], "age": [1]}), "a field may be left out")
        status, error = predict(second, "echo", {**OLD, "id": ["a", "b"]})
        self.assertEqual(status, 400)
        self.assertIn("pass-through field 'id' for model 'echo' has 2 values for 1 rows", error)
        first.run("delete", "passthrough", "echo")
        eventually("the field is unknown again", lambda: predict(second, "echo", {**OLD, "id": "a"})[0] == 400)

    @pytest.mark.long
    def test_a_version_without_traffic_does_not_change_how_fields_are_read(self):
        create("idle", {"v1": OLD}, passThrough=["id", "shop"])
        fields = [{"id": "c-17", "shop": "007"}, {"id": 2**53 + 1, "shop": 7}, {"id": None, "shop": None}, {"id": True}]

        def responses():
            return [
                node.post("/v1/models/idle:predict", OLD | kept)[::2] for node in (first, second) for kept in fields
            ]

        before = responses()
        self.assertEqual(
            [(status, json.loads(text)) for status, text in before],
            [(200, {"score": 3, **kept}) for kept in fields] * 2,
        )
        # The new version takes both fields as inputs, in types that the callers do not send.
        inputs = [("id", "a", "FP32", [-1]), ("shop", "b", "BYTES", [-1]), ("tenure", "c", "FP32", [-1])]
        (folder / "idle-v2.onnx").write_bytes(identity(inputs))
        first.run("model", "push", "idle", folder / "idle-v2.onnx", "--label", "v2")
        wait_for_both_nodes()
        eventually(
            "the input of the new version is accepted",
            lambda: all(node.post("/v1/models/idle:predict", NEW)[0] == 200 for node in (first, second)),
        )
        self.assertEqual(responses(), before)

    @pytest.mark.long
    def test_a_version_without_traffic_does_not_turn_binary_data_into_a_row(self):
        first.serve("binary", "v1", identity([("image", "same", "BYTES", [-1])]))
        (folder / "b64.onnx").write_bytes(sum_of("b64"))
        first.run("model", "push", "binary", folder / "b64.onnx", "--label", "v2")
        first.wait_until_ready("binary", "v2")
        status, _, text = first.post("/v1/models/binary:predict", {"instances": [{"b64": "aGk="}]})
        self.assertEqual((status, json.loads(text)), (200, {"predictions": ["hi"]}))

    def test_a_null_comes_back_as_null_and_wrong_positions_are_refused(self):
        create("gaps", {"v1": OLD}, passThrough=["id"])
        with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
            json.dump([{"age": 1, "income": 2, "id": value} for value in (0, None)], file)
            file.flush()
            shown = json.loads(first.run("predict", "gaps", "--input", file.name, "-o", "json"))
        self.assertEqual(shown["outputs"]["id"], [0, None])
        for positions in ("1", "first"):
            field = {**tensor("id", ["a"]), "parameters": {"starling_missing": positions}}
            status, answer = first.infer("gaps", {"inputs": [*(tensor(*one) for one in OLD.items()), field]})
            self.assertEqual(status, 400, answer)
            self.assertIn("needs positions below 1 in 'starling_missing'", answer["error"])

    def test_fields_are_logged_apart_from_the_inputs_under_the_same_rules(self):
        capture = {"drop": ["SSN"], "hash": ["email"]}
        said = create("logged", {"v1": OLD, "v2": OLD}, passThrough=["id", "email", "ssn", "shop"], capture=capture)
        self.assertNotIn("fits no field", said)
        extra = {"id": ["a", "b"], "email": ["x@example.org"] * 2, "ssn": ["1", "2"], "shop": "north"}
        status, outputs = predict(first, "logged", {"age": [1, 2], "income": [1, 1], **extra})
        self.assertEqual((status, outputs), (200, {"score": [2, 3], **extra, "shop": ["north"]}))
        self.assertEqual(predict(second, "logged", {**OLD, "id": "c", "email": "y@example.org"})[0], 200)
        self.assertEqual(predict(second, "logged", OLD)[0], 200)

        rows = query("SELECT kept, inputs, outputs FROM logged WHERE kept.id IS NOT NULL ORDER BY kept.id")
        found = [(row["kept"]["id"], row["kept"].get("shop"), row["outputs"]) for row in rows]
        self.assertEqual(found, [("a", "north", {"score": 2}), ("b", "north", {"score": 3}), ("c", None, {"score": 3})])
        self.assertEqual((set(rows[0]["kept"]), set(rows[0]["inputs"])), ({"id", "email", "shop"}, set(OLD)))
        hashes = [row["kept"]["email"] for row in rows]
        self.assertTrue(hashes[0] == hashes[1] != hashes[2] and "@" not in hashes[0], hashes)
        self.assertIn("score", first.run("compare", "logged", "v1", "v2", "--last", "1h"))

        first.run("forget", "logged", "--where", "kept.email = 'y@example.org'")
        self.assertEqual(query("SELECT count(*) AS n FROM logged"), [{"n": 3}])
        first.run("forget", "logged", "--where", "inputs.id IN ('a', 'b')")
        self.assertEqual(query("SELECT count(*) AS n FROM logged"), [{"n": 1}])

    def test_forget_finds_hashed_fields_that_are_named_like_words_of_sql(self):
        fields = ["user", "current_user", "current_date", "account"]
        create("people", {"v1": OLD}, passThrough=fields, capture={"hash": fields})
        conditions = {
            "A": "kept.user = 'A'",
            "B": "parameters.user = 'B'",
            "C": "'C' = kept.USER",
            "D": "kept.user IN ('D', 'nobody')",
            "E": "kept.account = 'nobody' OR (kept.user = 'E' AND outcome = 'OK')",
            "F": "kept.current_user = 'F'",
            "G": "kept.current_date = 'G'",
            "H": "kept.\"user\" = 'H'",
        }
        for person in [*conditions, "Z"]:
            inputs = [tensor(*field) for field in (OLD | dict.fromkeys(fields, person)).items()]
            status, answer = first.infer("people", {"id": person, "inputs": inputs, "parameters": {"user": person}})
            self.assertEqual(status, 200, answer)

        def logged():
            return {row["request_id"] for row in query("SELECT request_id FROM people")}

        self.assertEqual(logged(), {*conditions, "Z"})
        # On hashes, these would leave the person's row, or erase those of other people.
        for condition in ("{} LIKE 'Z%'", "lower({}) = 'z'", "{} < 'B'", "{} <> 'Z'"):
            for field in ("kept.user", "parameters.user", "kept.account"):
                with self.subTest(condition.format(field)):
                    before = logged()
                    code, said = command("forget", "people", "--where", condition.format(field))
                    self.assertNotEqual(code, 0, said)
                    self.assertIn(f"{field} = 'VALUE'", said)
                    self.assertEqual(logged(), before)
        for person, condition in conditions.items():
            with self.subTest(condition):
                before = logged()
                first.run("forget", "people", "--where", condition)
                self.assertEqual(before - logged(), {person})


if __name__ == "__main__":
    unittest.main()
