"""Without any setup, `starling status` names the model, the input and the caller whose data has gone bad."""

import json
import os
import random
import re
import tempfile
import time
import unittest
from pathlib import Path
from unittest import mock

import joblib
import numpy as np
import onnx_file
import pandas as pd
import pytest
from receivers import StandIn
from sklearn.linear_model import LinearRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder
from stores import Kafka
from sum_model import sum_of
from tritonclient import grpc

from node import Node, eventually

SECRET = "ann-900-55-1234"


def findings(node, token=None, signal="badData"):
    """The reason of each finding, by its subject."""
    status = json.loads(node.attempt("status", "-o", "json", token=token).stdout)
    return {found["about"]: found["why"] for found in status["findings"] if found["signal"] == signal}


def send(node, model, row, count=1, token=None, agent="app/1.0"):
    headers = {"User-Agent": agent} | ({"Authorization": f"Bearer {token}"} if token else {})
    return {node.post(f"/v1/models/{model}:predict", row, headers)[0] for _ in range(count)}


def create_token(node, name, role="predictor", models="fraud"):
    return node.run("token", "create", name, "--role", role, "--models", models).strip()


class BadDataTest(unittest.TestCase):
    def start(self, *flags, speedup=1):
        with mock.patch.dict(os.environ, STARLING_TEST_SPEEDUP=str(speedup), STARLING_PYTHON_ENV="PYTHONPATH"):
            node = Node(*flags)
        self.addCleanup(node.stop)
        return node


class Failures(BadDataTest):
    def test_refusals_and_nan_are_named_by_caller_to_the_models_tokens_only(self):
        node = self.start(speedup=2)
        node.serve("fraud", "v1", sum_of("amount", "km"))
        mobile = create_token(node, "mobile")
        self.assertEqual(send(node, "fraud", {"amount": 1, "km": 1}, 20, token=mobile), {200})
        self.assertEqual(send(node, "fraud", {"amount": SECRET, "km": 1}, 30, token=mobile), {400})
        self.assertEqual(send(node, "fraud", {"amount": None, "km": 1}, 20, agent="okhttp/4.12"), {200})
        self.assertEqual(send(node, "fraud", {"km": 1}, 9, agent="rare"), {400})
        expected = {
            "caller fraud token:mobile": "30 of 50 requests were refused, the last for `amount`",
            "caller fraud local/okhttp": "v1 returned NaN or infinity for 20 of 20 requests",
        }
        eventually("both callers are named", lambda: findings(node) == expected)
        self.assertIn("badData", node.run("status", "--wait", "-o", "json"))
        node.apply("Alert", "bad", {"when": {"signal": "badData"}})
        eventually("the alert fires", lambda: "firing" in node.run("get", "alerts"))
        self.assertEqual(node.attempt("status", "--exit-code").returncode, 1)
        self.assertIn("alert bad", node.run("status", "--wait", "--timeout", "10s"))

        def views(token):
            commands = [
                ["status"],
                ["describe", "alert", "bad"],
                ["get", "alerts"],
                ["alert", "test", "bad"],
                ["events"],
            ]
            headers = {"Authorization": f"Bearer {token}"}
            pages = [
                ("/ui/", "rest"),
                ("/ui/models/fraud", "rest"),
                ("/ui/alerts/bad", "rest"),
                ("/metrics", "metrics"),
            ]
            return [node.attempt(*command, token=token).stdout for command in commands] + [
                node.ask("GET", path, headers=headers, port=port)[2].decode() for path, port in pages
            ]

        own = create_token(node, "own", "viewer")
        self.assertEqual(findings(node, own), expected)
        eventually("pages and metrics have it", lambda: all("okhttp" in view for view in views(own)[-4:]))
        self.assertNotIn(SECRET, "".join(views(own)))
        node.apply("Team", "ads", {"models": ["ads-*"]})
        member = node.run("token", "create", "ads-ci", "--role", "deployer", "--team", "ads").strip()
        for token in (create_token(node, "other", "deployer", "churn"), member):
            for view in views(token):
                self.assertNotRegex(view, "okhttp|requests were refused")

    @pytest.mark.long
    def test_thousands_of_user_agents_share_one_name(self):
        node = self.start()
        node.serve("fraud", "v1", sum_of("amount"))
        for number in range(2_000):
            send(node, "fraud", {"amount": "x"}, agent=f"app{number}")
        expected = {"caller fraud others": "1,984 of 1,984 requests were refused, the last for `amount`"}
        eventually("the rest is named", lambda: findings(node) == expected)

    @pytest.mark.long
    def test_a_new_leader_neither_resolves_nor_repeats_a_notification(self):
        leader = self.start()
        second, third = (self.start("--join", leader.peer) for _ in range(2))
        eventually("all vote", lambda: "learner" not in leader.run("get", "nodes"))
        receiver = StandIn()
        self.addCleanup(receiver.shutdown)
        url = Path(self.enterContext(tempfile.TemporaryDirectory())) / "url"
        url.write_text(f"{receiver.url}/hook")
        leader.serve("fraud", "v1", sum_of("amount", "km"))
        leader.apply("Contact", "hook", {"webhook": {"url": {"file": str(url)}}})
        when = {"signal": "badData", "only": "fraud", "clear": {"for": "0s"}}
        leader.apply("Alert", "bad", {"when": when, "notify": ["hook"]})
        tokens = {name: create_token(leader, name) for name in ("mobile", "web")}

        def notified():
            """A notification may arrive twice, with the same id."""
            bodies = {body["id"]: body for _, body in receiver.of("/hook")}.values()
            return [(body["event"], alert["about"], alert["why"]) for body in bodies for alert in body["alerts"]]

        for node in (second, third):
            eventually("it knows the token", lambda node=node: send(node, "fraud", {}, token=tokens["web"]) == {400})
        send(second, "fraud", {"km": 1, "total": SECRET}, 40, token=tokens["mobile"])
        [(event, about, why)] = eventually("the contact is notified", notified)
        self.assertEqual((event, about), ("fires", "caller fraud token:mobile"))
        self.assertIn("the last for `amount`", why)

        leader.kill()
        send(third, "fraud", {"amount": 1}, 40, token=tokens["web"])
        eventually("the second caller is named", lambda: "token:web" in str(notified()))
        self.assertEqual(
            [(event, about) for event, about, _ in notified()],
            [("fires", "caller fraud token:mobile"), ("fires", "caller fraud token:web")],
        )
        self.assertEqual(len(findings(third)), 2)
        self.assertNotIn(SECRET, str(receiver.told))

    @pytest.mark.long
    def test_dead_letters_are_one_finding_and_a_few_are_none(self):
        kafka = Kafka()
        self.addCleanup(kafka.stop)
        node = self.start("--job-places", f"kafka://{kafka.address}")
        node.serve("fraud", "v1", sum_of("amount"))
        spec = {"model": "fraud", "from": kafka.topic("in"), "to": kafka.topic("out")}
        kafka.topic("out.dead-letters")
        node.apply("Job", "payments", spec)
        node.apply("Alert", "broken", {"when": {"signal": "streamErrors"}})

        def write(field, count):
            kafka.write("in", [(None, json.dumps({field: 1, "name": SECRET}), None)] * count)

        def wait_for_dead_letters(count):
            pattern = rf" ms +{count}\b"
            eventually("the node has the report", lambda: re.search(pattern, node.run("describe", "job", "payments")))

        write("amount", 1_980)
        write("total", 20)
        wait_for_dead_letters(20)
        self.assertEqual(findings(node), {})
        os.kill(node.newest_child(), 9)
        write("total", 500)
        expected = {"caller fraud job:payments": "520 of 2,500 messages were dead letters, the last for `amount`"}
        eventually("the stream is named", lambda: findings(node) == expected)
        self.assertEqual(findings(node, signal="streamErrors"), {})
        eventually("the alert fires", lambda: "firing" in node.run("get", "alerts"))


NUMBERS = [(name, f"{name}_out", "FP32", [-1]) for name in ("age", "amount", "km", "fine")]
OTHERS = [("city", "city_out", "BYTES", [-1]), ("x", "x_out", "FP32", [-1, 2])]
CHANGES = {
    "numbers": {"`age` is null", "`amount` is far above its usual range", "`km` is far below its usual range"},
    "others": {"`city` has new categories", "`x[2]` is stuck on one value"},
}


def draw(kind, is_broken):
    def number():
        return random.lognormvariate(3, 0.5)

    if kind == "others":
        city = random.choice("ABCDE") + (SECRET if is_broken else "")
        return {"city": city, "x": [number(), 7 if is_broken else number()]}
    if is_broken:
        return {"age": None, "amount": 100 * number(), "km": number() / 1000, "fine": number()}
    return {name: number() for name, *_ in NUMBERS}


def as_arrays(row):
    return {
        name: ("BYTES", np.array([value], object)) if name == "city" else ("FP32", np.array([value], np.float32))
        for name, value in row.items()
    }


@pytest.mark.long
class Values(BadDataTest):
    """A minute of the node lasts a second."""

    def learn(self, send_rows):
        """Each round lasts a window and fills it."""
        for _ in range(9):
            started = time.monotonic()
            send_rows(25)
            while time.monotonic() - started < 1.1:
                send_rows(1)

    def test_a_respelled_category_is_found_from_the_start_and_a_long_tail_is_not(self) -> None:
        node = self.start(speedup=60)
        pipeline = make_pipeline(OneHotEncoder(handle_unknown="ignore"), LinearRegression())
        file = Path(self.enterContext(tempfile.TemporaryDirectory())) / "plans.joblib"
        joblib.dump(pipeline.fit(pd.DataFrame({"plan": ["paid", "free"]}), [1, 0]), file)
        node.run("model", "push", "plans", file)

        def found() -> dict[str, str]:
            for _ in range(25):
                send(node, "plans", {"plan": random.choice(["Paid", "free"])}, agent="respelled")
                send(node, "plans", {"plan": f"custom-{random.random()}"}, agent="tail")
            return findings(node)

        [(subject, why)] = eventually("the caller is named", found).items()
        self.assertEqual(subject, "caller plans local/respelled")
        self.assertRegex(why, r"^`plan` differs from a trained category in case or spaces in \S+ of requests$")

    def test_two_swapped_inputs_of_similar_size_are_named(self) -> None:
        random.seed(1)
        node = self.start(speedup=60)
        node.serve("parcels", "v1", sum_of("width", "height"))

        def send_rows(count: int, small: str = "width", large: str = "height") -> None:
            for _ in range(count):
                row = {small: random.gauss(30, 3), large: random.gauss(50, 5)}
                self.assertEqual(send(node, "parcels", row), {200})

        self.learn(send_rows)
        found = eventually("the caller is named", lambda: send_rows(25, "height", "width") or findings(node))
        swapped = re.findall(r"`(\w+)` looks swapped with another input", found["caller parcels local/app"])
        self.assertCountEqual(swapped, ["width", "height"])

    def test_each_mark_is_found_over_each_protocol_and_through_a_release(self):
        random.seed(1)
        kafka = Kafka()
        self.addCleanup(kafka.stop)
        node = self.start("--job-places", f"kafka://{kafka.address}", speedup=60)
        files = {"numbers": onnx_file.identity(NUMBERS), "others": onnx_file.identity(OTHERS)}
        for kind, file in files.items():
            node.serve(kind, "v1", file)
            kafka.topic(f"{kind}-out.dead-letters")
            node.apply("Job", kind, {"model": kind, "from": kafka.topic(kind), "to": kafka.topic(f"{kind}-out")})
            kafka.write(kind, [(None, json.dumps(draw(kind, False)), None)])
        for kind in files:
            self.assertTrue(kafka.read(f"{kind}-out", 1))
        client = self.enterContext(grpc.InferenceServerClient(node.grpc))

        def send_rows(count, is_broken=False):
            for kind in files:
                rows = [draw(kind, is_broken) for _ in range(count)]
                kafka.write(kind, [(None, json.dumps(row), None) for row in rows])
                for row in rows:
                    self.assertEqual(send(node, kind, row, agent="json"), {200})
                    self.assertEqual(send(node, kind, draw(kind, False), agent="healthy"), {200})
                    arrays = as_arrays(row).items()
                    tensors = [
                        {"name": name, "datatype": datatype, "shape": array.shape, "data": array.ravel().tolist()}
                        for name, (datatype, array) in arrays
                    ]
                    self.assertEqual(node.infer(kind, {"inputs": tensors}, {"User-Agent": "tensors"})[0], 200)
                    inputs = [
                        grpc.InferInput(name, array.shape, datatype).set_data_from_numpy(array)
                        for name, (datatype, array) in arrays
                    ]
                    client.infer(kind, inputs)

        self.learn(send_rows)
        self.assertEqual(findings(node), {})
        node.serve("numbers", "v2", onnx_file.identity(NUMBERS[::-1]))
        expected = {
            f"caller {kind} {caller}": changes
            for kind, changes in CHANGES.items()
            for caller in ("local/json", "local/tensors", "local/grpc-python", f"job:{kind}")
        }

        def changes():
            send_rows(25, is_broken=True)
            found = findings(node)
            self.assertNotIn(SECRET, str(found))
            return {about: set(re.findall(r"(`.*?)(?: in [\d.]+% of requests)?;", why)) for about, why in found.items()}

        eventually("each change is named", lambda: changes() == expected)
        self.assertNotIn(SECRET, node.ask("GET", "/ui/models/others")[2].decode())
        eventually("the findings end", lambda: send_rows(25) or not findings(node))

    def test_a_category_of_the_training_data_is_never_new(self):
        random.seed(1)
        node = self.start(speedup=60)
        shops = pd.DataFrame({"shop": list("ABCDEFGH")})
        pipeline = make_pipeline(OneHotEncoder(handle_unknown="ignore"), LinearRegression()).fit(shops, range(8))
        file = Path(self.enterContext(tempfile.TemporaryDirectory())) / "shops.joblib"
        joblib.dump(pipeline, file)
        node.run("release", "shops", file)

        def send_rows(count, **shops_by_agent):
            for agent, names in list(shops_by_agent.items()) * count:
                self.assertEqual(send(node, "shops", {"shop": random.choice(names)}, agent=agent), {200})

        self.learn(lambda count: send_rows(count, honest="ABC", respelled="ABC"))
        self.learn(lambda count: send_rows(count, honest="DEFGH", respelled="abc"))
        eventually("only the respelling is found", lambda: list(findings(node)) == ["caller shops local/respelled"])

    def test_callers_beyond_the_baselines_of_a_wide_model_show_only_failures(self):
        node = self.start(speedup=60)
        node.serve("wide", "v1", wide_model())
        generator = np.random.default_rng(2)

        def send_rows(count, factor=1, agents=("first",)):
            for agent in agents * count:
                row = (factor * generator.uniform(10, 20, 5_000)).round(1).tolist()
                self.assertEqual(send(node, "wide", [row], agent=agent), {200})

        send_rows(1, agents=("first", "b", "c", "d", "e", "sixth"))
        eventually("the node warns", lambda: "too many callers and inputs" in node.whole_log())
        self.learn(send_rows)
        found = eventually("the change is named", lambda: send_rows(25, 100) or findings(node))
        self.assertEqual(found["caller wide local/first"].count("far above"), 3)
        eventually(
            "its failures count",
            lambda: send(node, "wide", [[1]], 25, agent="sixth") and "sixth" in str(findings(node)),
        )


def wide_model():
    """Returns the largest of 5,000 inputs, so that the response is small."""
    node = onnx_file.text(1, "x") + onnx_file.text(2, "y") + onnx_file.text(4, "ReduceMax")
    tensors = onnx_file.message(11, onnx_file.value("x", "FP32", [-1, 5_000]))
    tensors += onnx_file.message(12, onnx_file.value("y", "FP32", [1, 1]))
    return bytes(onnx_file.model(onnx_file.message(1, node) + onnx_file.text(2, "wide") + tensors))
