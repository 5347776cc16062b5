"""Doors with locks: every method and path for every role, tokens with limits, and official clients under TLS."""

import base64
import http.client
import json
import os
import queue
import resource
import socket
import ssl
import subprocess
import tempfile
import threading
import time
import unittest
import urllib.error
import urllib.request
from datetime import datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_address
from pathlib import Path

import grpc
import numpy as np
import pytest
import tritonclient.grpc
import tritonclient.http
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

import identity_provider
from locked import ADDRESS, ROLES, LockedNode
from node import BINARY, HANG_SECONDS, MODELS, Node, eventually
from test_dashboard import PROMETHEUS

NGINX = os.environ.get("NGINX", "nginx")
PIXELS = np.fromfile(MODELS / "held_back.bin", dtype=np.uint8).reshape(-1, 65)[:4, :64].astype(np.float32)
IMAGE = {"inputs": [{"name": "pixels", "datatype": "FP32", "shape": [1, 64], "data": [8.0] * 64}]}

INFERENCE, ADMIN = "inference.GRPCInferenceService", "starling.admin.v1.Admin"
RESOURCES, ROLLOUTS = "starling.admin.v1.Resources", "starling.admin.v1.Rollouts"
# Who may call what, written down a second time: a change of the node's own table has to be meant.
METHODS = {
    "anyone": {"grpc.health.v1.Health": "Check Watch", INFERENCE: "ServerLive ServerReady"},
    "viewer": {
        "grpc.reflection.v1.ServerReflection": "ServerReflectionInfo",
        INFERENCE: "ServerMetadata ModelReady ModelMetadata ModelConfig ModelStatistics RepositoryIndex",
        ADMIN: "ListModels ListVersions ListNodes ListRoutes RequestSchema Explain ClusterStatus Overview Signals ClusterVerify Events Series ListErrors",
        RESOURCES: "GetResource ListResources WatchResources TestAlert",
        ROLLOUTS: "GetRollout ListRollouts WatchRollout RolloutHistory GateHistory DryRunRollout",
    },
    "predictor": {
        INFERENCE: "ModelInfer ModelStreamInfer SystemSharedMemoryStatus CudaSharedMemoryRegister",
        ADMIN: "ModelSample",
        "starling.feedback.v1.Feedback": "Record RecordStream Count",
        "starling.messages.v1.Messages": "InferAll InferRows",
    },
    "deployer": {
        INFERENCE: "RepositoryModelLoad RepositoryModelUnload",
        ADMIN: "PushVersion PullVersion DeleteModel DeleteVersion SetRoute SetFence ConfigureRoute SetPlacement"
        " DeclareRoute InspectVersion InspectClasses ModelCategories CallRemote"
        " ListDecisions Logs ShadowExamples",
        ROLLOUTS: "StartRollout PauseRollout ResumeRollout PromoteRollout AbortRollout UndoRollout SetRolloutArms"
        " DropRolloutLearning",
        # Of silences; other kinds take an administrator.
        RESOURCES: "PutResource DeleteResource SteerJob StartJobRun CancelJobRun",
    },
    "admin": {
        INFERENCE: "TraceSetting LogSettings",
        ADMIN: "DrainNode UndrainNode RemoveNode Backup",
        RESOURCES: "TestContact",
    },
}
PATHS = {
    "anyone": ["GET /livez", "GET /readyz", "GET /v2/health/live", "GET /v2/health/ready"],
    "viewer": ["GET /openapi.json", "GET /v1/models/digits/openapi.json", "GET /v2", "GET /v2/models", "GET /v2/models/digits", "GET /v2/models/digits/ready", "GET /v2/models/stats", "POST /v2/repository/index"],
    "predictor": ["POST /v2/models/digits/infer", "POST /v2/models/digits/versions/1/infer", "POST /v1/feedback"],
    "deployer": ["POST /v2/repository/models/digits/load", "POST /v2/repository/models/digits/unload"],
    "admin": ["POST /v2/logging", "POST /v2/trace/setting"],
}


def setUpModule():
    global node, context
    node = LockedNode()
    unittest.addModuleCleanup(node.stop)
    context = ssl.create_default_context(cafile=node.authority)


def may(role, least):
    return least == "anyone" or ROLES.index(role) >= ROLES.index(least)


def ask(request, headers=None, body=b"", port="rest", scheme="https"):
    """Status and body."""
    method, path = request.split()
    url = f"{scheme}://{getattr(node, port)}{path}"
    request = urllib.request.Request(url, body if method == "POST" else None, headers or {}, method=method)
    try:
        with urllib.request.urlopen(request, timeout=HANG_SECONDS, context=context if scheme == "https" else None) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def starling(*words, token=None):
    """Exit code and what it says, for a user who has that token and nothing else."""
    with tempfile.TemporaryDirectory() as home:
        environment = {"HOME": home, "PATH": "/usr/bin:/bin", "STARLING_CA": str(node.authority), "STARLING_SERVER": node.server}
        if token:
            environment["STARLING_TOKEN"] = token
        done = subprocess.run([BINARY, *map(str, words)], capture_output=True, text=True, timeout=HANG_SECONDS, cwd=home, env=environment)
        return done.returncode, done.stdout + done.stderr


class Streams(unittest.TestCase):
    def test_each_message_takes_a_token_that_still_holds(self):
        """A stream that is open is no way past a limit, nor past the end of a token."""
        code, token = starling("token", "create", "slow", "--role", "predictor", "--requests-per-second", "2", token=node.tokens["admin"])
        self.assertEqual(code, 0, token)
        token = next(word for word in token.split() if word.startswith("stl_"))
        answers = queue.Queue()
        credentials = {"ssl": True, "root_certificates": str(node.authority)}
        with tritonclient.grpc.InferenceServerClient(node.grpc, **credentials) as client:
            client.start_stream(lambda result, error: answers.put(str(error) if error else "answered"), headers={"authorization": f"Bearer {token}"})
            pixels = tritonclient.grpc.InferInput("pixels", [1, 64], "FP32")
            pixels.set_data_from_numpy(PIXELS[:1])

            def ask(count):
                for _ in range(count):
                    client.async_stream_infer("digits", [pixels])
                return [answers.get(timeout=HANG_SECONDS) for _ in range(count)]

            said = ask(20)
            self.assertLess(said.count("answered"), 10)
            self.assertTrue(any("requestsPerSecond" in one for one in said), said)
            self.assertEqual(starling("delete", "token", "slow", token=node.tokens["admin"])[0], 0)
            # A token must stop working promptly.
            eventually("the token is gone", lambda: "not known" in ask(1)[0], 30)


class Roles(unittest.TestCase):
    def test_every_method_takes_its_role_and_no_less(self):
        credentials = grpc.ssl_channel_credentials(node.authority.read_bytes())
        with grpc.secure_channel(node.grpc, credentials) as channel:
            for least, services in METHODS.items():
                for path in [f"/{service}/{name}" for service, names in services.items() for name in names.split()]:
                    for role in ROLES:
                        expected = grpc.StatusCode.PERMISSION_DENIED
                        code = self.code(channel, path, [("authorization", f"Bearer {node.tokens[role]}")])
                        self.assertEqual(code != expected, may(role, least), f"{role} calls {path}: {code}")
                    code = self.code(channel, path, [])
                    self.assertEqual(code != grpc.StatusCode.UNAUTHENTICATED, least == "anyone", f"nobody calls {path}")

    def code(self, channel, path, metadata):
        """Of an empty message. What it lacks is said after the role has been looked at."""
        call = channel.stream_stream(path)(iter([b""]), metadata=metadata, timeout=1)
        try:
            next(call, None)
            return grpc.StatusCode.OK
        except grpc.RpcError as error:
            return error.code()
        finally:
            call.cancel()

    def test_every_path_takes_its_role_and_no_less(self):
        for least, paths in PATHS.items():
            for path in paths:
                for role in ROLES:
                    status, body = ask(path, node.bearer(role))
                    self.assertEqual(status != 403, may(role, least), f"{role} asks {path}: {status} {body}")
                status, _ = ask(path)
                self.assertEqual(status != 401, least == "anyone", f"nobody asks {path}")
        self.assertEqual(ask("GET /livez", port="metrics")[0], 200)
        self.assertEqual(ask("GET /metrics", port="metrics")[0], 401)
        self.assertIn("starling_", ask("GET /metrics", node.bearer("viewer"), port="metrics")[1])

    def test_whoever_is_on_call_silences_alerts_and_declares_nothing_else(self):
        silence = ("alert", "silence", "errors", "--for", "1h")
        code, said = starling(*silence, token=node.tokens["deployer"])
        self.assertEqual(code, 0, said)
        self.assertEqual(starling("delete", "silence", "errors", token=node.tokens["deployer"])[0], 0)
        code, said = starling("delete", "token", "viewer", token=node.tokens["deployer"])
        self.assertEqual((code, "this requires the role admin, and you have the role deployer" in said), (5, True), said)
        some = node.token("on-call", "--role", "deployer", "--models", "digits")
        code, said = starling(*silence, token=some)
        self.assertEqual((code, "name one of them in `only`" in said), (5, True), said)
        self.assertEqual(starling(*silence, "--only", "digits", token=some)[0], 0)

    def test_events_name_the_token(self):
        events = node.run("events", "-o", "json")
        self.assertIn('"secret"', events)
        code, said = starling("route", "set", "digits", "v1=100", token=node.tokens["deployer"])
        self.assertEqual(code, 0, said)


class Tokens(unittest.TestCase):
    def test_one_for_some_models_knows_of_no_others(self):
        node.serve("fraud", "v1", MODELS / "digits-v2.onnx")
        token = node.token("some", "--role", "deployer", "--models", "digits,digits-*")
        bearer = {"authorization": f"Bearer {token}"}
        body = json.dumps(IMAGE).encode()
        self.assertEqual(ask("POST /v2/models/digits/infer", bearer, body)[0], 200)
        self.assertEqual(ask("GET /v1/models/fraud/openapi.json", bearer)[0], 404)
        status, said = ask("POST /v2/models/fraud/infer", bearer, body)
        self.assertEqual((status, json.loads(said)["error"]), (404, "there is no model 'fraud' that you may access"))
        for words in (
            ("route", "set", "fraud", "v1=100"),
            ("model", "delete", "fraud"),
            ("model", "push", "fraud", MODELS / "digits-v1.onnx"),
            ("explain", "--model", "fraud", "--key", "ada"),
            ("get", "decisions", "fraud"),
        ):
            code, said = starling(*words, token=token)
            self.assertNotEqual(code, 0, words)
            self.assertIn("there is no model 'fraud' that you may access", said, words)
        client = tritonclient.grpc.InferenceServerClient(node.grpc, ssl=True, root_certificates=str(node.authority))
        answers = []
        client.start_stream(lambda result, error: answers.append((result, error)), headers=bearer)
        client.async_stream_infer("fraud", [pixels(tritonclient.grpc)])
        eventually("the stream answers", lambda: answers)
        client.stop_stream()
        self.assertIn("there is no model 'fraud'", str(answers[0][1]))
        for path in ("", "/config", "/stats", "/ready", "/versions/1"):
            self.assertEqual(ask(f"GET /v2/models/fraud{path}", bearer)[0], 404, path)
            self.assertEqual(ask(f"GET /v2/models/digits{path}", bearer)[0], 200, path)
        for call in (client.get_model_metadata, client.get_model_config, client.get_inference_statistics):
            with self.assertRaisesRegex(Exception, "there is no model 'fraud'"):
                call("fraud", headers=bearer)
        self.assertFalse(client.is_model_ready("fraud", headers=bearer))
        lists = [
            ask("GET /v2/models", bearer),
            ask("GET /v2/models/stats", bearer),
            ask("POST /v2/repository/index", bearer),
            starling("get", "models", token=token),
            starling("get", "versions", token=token),
            starling("get", "routes", token=token),
            (0, str(client.get_inference_statistics(headers=bearer)) + str(client.get_model_repository_index(headers=bearer))),
        ]
        for _, said in lists:
            self.assertEqual(("digits" in said, "fraud" in said), (True, False), said)

    def test_one_for_some_models_sees_and_steers_no_rollouts_of_others(self):
        node.serve("fraud", "v1", MODELS / "digits-v2.onnx")
        node.run("model", "push", "fraud", MODELS / "digits-v1.onnx", "--label", "v2")
        node.wait_until_ready("fraud", "v2")
        token = node.token("steers", "--role", "deployer", "--models", "digits")
        with tempfile.TemporaryDirectory() as folder:
            plan = Path(folder) / "plan.json"
            steps = [{"weight": "5%", "pause": "untilApproved"}, {"weight": "100%", "pause": "1s"}]
            spec = {"model": "fraud", "from": "v1", "to": "v2", "strategy": {"canary": {"steps": steps}}}
            document = {"apiVersion": "starling/v1", "kind": "Rollout", "metadata": {"name": "newer"}, "spec": spec}
            plan.write_text(json.dumps(document))
            for more in ((), ("--dry-run",)):
                code, said = starling("rollout", "start", "-f", plan, *more, token=token)
                self.assertEqual((code, "there is no model 'fraud'" in said), (4, True), said)
            node.run("rollout", "start", "-f", plan)
        for word in ("status", "pause", "promote", "abort", "undo", "examples"):
            code, said = starling("rollout", word, "newer", token=token)
            self.assertEqual((code, "rollout 'newer' is not found" in said), (4, True), said)
        self.assertNotIn("newer", starling("rollout", "list", token=token)[1])
        self.assertIn("rollout 'other' is not found", starling("rollout", "pause", "other", token=token)[1])
        node.run("rollout", "abort", "newer")
        node.run("model", "delete", "fraud")

    def test_a_name_that_is_taken_is_said_to_be(self):
        code, said = starling("token", "create", "viewer", "--role", "viewer", token=node.tokens["admin"])
        self.assertEqual((code, "there is a token 'viewer' already" in said), (5, True), said)

    def test_whom_each_node_refuses_decisions_gets_no_empty_list(self):
        code, said = starling("get", "decisions", token=node.tokens["viewer"])
        self.assertEqual((code, "this requires the role deployer" in said), (5, True), said)

    def test_one_for_some_models_rewards_no_others(self):
        node.serve("fraud", "v1", MODELS / "digits-v2.onnx")
        bearer = {"authorization": "Bearer " + node.token("rewards", "--role", "predictor", "--models", "digits")}
        everywhere, body = node.bearer("predictor"), json.dumps(IMAGE).encode()
        for model, expected in (("fraud", "unknown"), ("digits", "not_in_experiment")):
            _, answer = ask(f"POST /v2/models/{model}/infer", everywhere, body)
            reward = {"decision": json.loads(answer)["parameters"]["starling_decision"], "value": 1}
            _, said = ask("POST /v1/feedback", bearer, json.dumps(reward).encode())
            self.assertEqual(json.loads(said)["verdict"], expected, said)
        node.run("model", "delete", "fraud")

    def test_it_ends_when_it_is_said_to_and_when_it_is_deleted(self):
        for name, flags, end, said in (
            ("short", ("--expires", "2s"), lambda: None, "has expired"),
            ("gone", (), lambda: node.run("delete", "token", "gone"), "is not known here"),
        ):
            bearer = {"authorization": "Bearer " + node.token(name, "--role", "viewer", *flags)}
            self.assertEqual(ask("GET /v2/models", bearer)[0], 200)
            end()
            # A token must stop working promptly.
            status, body = eventually(f"{name} ends", lambda: (lambda answer: answer if answer[0] == 401 else None)(ask("GET /v2/models", bearer)), 30)
            self.assertIn(said, body)

    def test_one_that_asks_too_often_is_told_when_to_come_again(self):
        bearer = {"authorization": "Bearer " + node.token("slow", "--role", "viewer", "--requests-per-second", 2)}
        codes = [ask("GET /v2/models", bearer)[0] for _ in range(8)]
        self.assertIn(429, codes)
        self.assertEqual(codes[:2], [200, 200])

    def test_guessing_is_slow_and_what_was_shown_is_not_repeated(self):
        wrong = node.tokens["admin"][:-1] + "!"
        begun = time.monotonic()
        status, body = ask("GET /v2/models", {"authorization": f"Bearer {wrong}"})
        self.assertGreater(time.monotonic() - begun, 0.9)
        self.assertEqual(status, 401)
        self.assertNotIn(wrong, body + node.log())


class Files(unittest.TestCase):
    def test_models_and_rewards_are_for_the_eyes_of_the_nodes_user_alone(self):
        self.assertEqual(node.data.stat().st_mode & 0o777, 0o700)


class Proxy(unittest.TestCase):
    """nginx as it is without a word about headers, before a node that trusts its own machine."""

    def test_its_clients_ask_models_and_change_nothing(self):
        with tempfile.TemporaryDirectory() as folder, socket.create_server(("127.0.0.1", 0)) as free:
            os.chmod(folder, 0o755)
            port = free.getsockname()[1]
            free.close()
            behind = Node()
            self.addCleanup(behind.stop)
            behind.serve("digits", "v1", MODELS / "digits-v1.onnx")
            paths = " ".join(f"{part}_temp_path {folder}/{part};" for part in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
            server = f"listen 127.0.0.1:{port}; location / {{ proxy_pass http://{behind.rest}; }}"
            modern = f"location /modern/ {{ proxy_http_version 1.1; proxy_set_header Connection ''; proxy_pass http://{behind.rest}/; }}"
            text = f"daemon off; pid {folder}/pid; events {{}} http {{ access_log off; {paths} server {{ {server} {modern} }} }}"
            (Path(folder) / "nginx.conf").write_text(text)
            # It would take a variable of that name for sockets.
            nginx = subprocess.Popen([NGINX, "-e", "stderr", "-c", f"{folder}/nginx.conf"], env={})
            try:
                url = f"http://127.0.0.1:{port}"
                eventually("nginx listens", lambda: self.status(f"{url}/livez") == 200)
                # Only what it runs as gives the second away.
                for address in [url] + [f"{url}/modern"] * (os.geteuid() == 0):
                    self.assertEqual(self.status(f"{address}/v2/models/digits/infer", json.dumps(IMAGE).encode()), 200)
                    self.assertEqual(self.status(f"{address}/v2/repository/models/digits/load", b""), 403)
                self.assertEqual(self.status(f"http://{behind.rest}/v2/repository/models/digits/load", b""), 200)
            finally:
                nginx.terminate()
                nginx.wait()

    def status(self, url, body=None):
        try:
            with urllib.request.urlopen(url, body, timeout=HANG_SECONDS) as answer:
                return answer.status
        except urllib.error.HTTPError as error:
            return error.code
        except OSError:
            return None


class IdentityProvider(unittest.TestCase):
    """One that publishes its keys, on a node that takes its tokens."""

    @classmethod
    def setUpClass(cls):
        cls.key, cls.other = (rsa.generate_private_key(public_exponent=65537, key_size=2048) for _ in range(2))
        cls.published = ("one", cls.key)

        class Published(BaseHTTPRequestHandler):
            def do_GET(self):
                kid, key = cls.published
                numbers = key.public_key().public_numbers()
                key = {"kty": "RSA", "kid": kid, "use": "sig", "n": base64url(as_bytes(numbers.n)), "e": base64url(as_bytes(numbers.e))}
                documents = {"/.well-known/openid-configuration": {"issuer": cls.issuer, "jwks_uri": f"{cls.issuer}/keys"}, "/keys": {"keys": [key]}}
                self.send_response(200)
                self.end_headers()
                self.wfile.write(json.dumps(documents[self.path]).encode())

            def log_message(self, *_):
                pass

        cls.server = ThreadingHTTPServer(("127.0.0.1", 0), Published)
        cls.issuer = f"http://127.0.0.1:{cls.server.server_port}"
        threading.Thread(target=cls.server.serve_forever, daemon=True).start()
        cls.flags = ("--host", ADDRESS, "--jwt-issuer", cls.issuer, "--jwt-audience", "starling", "--jwt-roles", "ml=deployer,all=viewer")
        cls.node = Node(*cls.flags)
        cls.addClassCleanup(cls.node.stop)

    def token(self, key=None, header=None, **changed):
        now = int(time.time())
        claims = {"iss": self.issuer, "aud": "starling", "sub": "ada", "exp": now + 600, "groups": ["all", "ml"], **changed}
        claims = {name: value for name, value in claims.items() if value is not None}
        header = {"alg": "RS256", "kid": "one", **(header or {})}
        text = ".".join(base64url(json.dumps(part).encode()) for part in (header, claims))
        signature = b"" if header["alg"] == "none" else (key or self.key).sign(text.encode(), padding.PKCS1v15(), hashes.SHA256())
        return f"{text}.{base64url(signature)}"

    def asked(self, token, node=None):
        request = urllib.request.Request(f"https://{(node or self.node).rest}/v2/models", headers={"authorization": f"Bearer {token}"})
        try:
            with urllib.request.urlopen(request, timeout=HANG_SECONDS, context=context) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()

    def test_groups_may_stand_in_any_claim(self):
        claims = {
            "sub": "system:serviceaccount:ml:train",
            "https://example.com/groups": ["web"],
            "realm_access": {"roles": ["realm"]},
            "resource_access": {"starling": {"roles": ["client"]}},
        }
        flags = self.flags[:-2]
        for claim, group in (
            ("sub", "system:serviceaccount:ml:train"),
            ("https://example.com/groups", "web"),
            ("realm_access.roles", "realm"),
            ("resource_access.starling.roles", "client"),
        ):
            with self.subTest(claim):
                other = Node(*flags, "--jwt-role-claim", claim, "--jwt-roles", f"{group}=viewer")
                try:
                    eventually("its token is taken", lambda: self.asked(self.token(**claims), node=other)[0] == 200)
                    self.assertEqual(self.asked(self.token(), node=other)[0], 401)
                finally:
                    other.stop()

    def test_it_says_who_somebody_is_and_the_configuration_what_they_may_do(self):
        eventually("its keys are there", lambda: self.asked(self.token())[0] == 200)
        now = int(time.time())
        self.assertEqual(self.asked(self.token(exp=now + 600.5))[0], 200)
        for said, token in {
            "has expired": self.token(exp=now - 3600),
            "it is not valid yet": self.token(nbf=now + 3600),
            "for another audience": self.token(aud="other"),
            "from another issuer": self.token(iss="https://evil.example"),
            "its signature is wrong": self.token(key=self.other),
            "its key is not one that the issuer publishes": self.token(header={"kid": "two"}),
            "it is not a signed JWT": self.token(header={"alg": "none"}),
            "another algorithm": self.token(header={"alg": "PS256"}),
            "none of its groups has a role here": self.token(groups=["sales"]),
            "it has no claim with the name": self.token(groups=None),
            "too many groups for a token": self.token(groups=None, _claim_names={"groups": "src1"}),
        }.items():
            status, body = self.asked(token)
            self.assertEqual((status, said in body), (401, True), f"{said}: {body}")
        # Another key takes the place of the first: whoever has shown that one's token is refused as well.
        old, new = self.token(), {"key": self.other, "header": {"kid": "two"}}
        self.assertEqual(self.asked(old)[0], 200)
        type(self).published = ("two", self.other)
        self.assertEqual(self.asked(self.token(**new))[0], 200)
        status, body = self.asked(old)
        self.assertEqual((status, "its key is not one that the issuer publishes" in body), (401, True), body)
        # What was fetched stays while nobody answers there.
        self.server.shutdown()
        self.server.server_close()
        self.assertEqual(self.asked(self.token(sub="eve", **new))[0], 200)
        late = Node(*self.flags)
        self.addCleanup(late.stop)
        status, body = self.asked(old, node=late)
        self.assertEqual((status, "cannot fetch the keys" in body), (503, True), body)


class SlowProvider(identity_provider.Handler):
    def do_GET(self):
        self.server.provider.fetches.append(self.path)
        self.server.provider.may_answer.wait(HANG_SECONDS)
        super().do_GET()


class KeyRotation(unittest.TestCase):
    def setUp(self):
        self.provider = identity_provider.IdentityProvider(SlowProvider)
        self.provider.fetches, self.provider.may_answer = [], threading.Event()
        self.provider.may_answer.set()
        self.addCleanup(self.provider.stop)
        self.addCleanup(self.provider.may_answer.set)
        self.node = Node(*self.provider.flags, "--jwt-roles", "ml=viewer")
        self.addCleanup(self.node.stop)
        self.assertEqual(self.answer(self.send(self.provider.token("ml")))[0], 200)

    def send(self, token, path="/v2/models"):
        connection = http.client.HTTPConnection(self.node.rest, timeout=HANG_SECONDS)
        self.addCleanup(connection.close)
        if path == "/ui/sign-in":
            connection.request("POST", path, f"token={token}", {"content-type": "application/x-www-form-urlencoded", "sec-fetch-site": "same-origin", "origin": f"http://{self.node.rest}"})
        else:
            connection.request("GET", path, headers={"authorization": f"Bearer {token}"})
        return connection

    def answer(self, connection):
        response = connection.getresponse()
        return response.status, response.headers["retry-after"], response.read().decode()

    def over_grpc(self, token):
        with grpc.insecure_channel(self.node.grpc) as channel:
            call = channel.unary_unary(f"/{INFERENCE}/ServerMetadata")
            return call.future(b"", metadata=[("authorization", f"Bearer {token}")], timeout=HANG_SECONDS).code()

    def test_the_first_token_of_a_new_key_is_accepted(self):
        for path, status in (("/v2/models", 200), ("/ui/", 200), ("/ui/sign-in", 303)):
            self.provider.use_key(path)
            self.assertEqual(self.answer(self.send(self.provider.token("ml"), path))[0], status, path)
        self.provider.use_key("grpc")
        self.assertEqual(self.over_grpc(self.provider.token("ml")), grpc.StatusCode.OK)

    @pytest.mark.long
    def test_a_new_key_gets_503_while_the_provider_is_down(self):
        self.provider.stop()
        self.provider.use_key("two")
        token = self.provider.token("ml")
        for connection in [self.send(token, path) for path in ("/v2/models", "/ui/", "/ui/sign-in")]:
            self.assertEqual(self.answer(connection)[:2], (503, "2"))
        self.assertEqual(self.over_grpc(token), grpc.StatusCode.UNAVAILABLE)
        status, _, body = self.answer(self.send(self.provider.token("ml", iss="https://other.example")))
        self.assertEqual((status, "jwt_issuer" in body), (401, True), body)

    @pytest.mark.long
    def test_a_known_key_is_accepted_while_a_thousand_unknown_ones_share_a_fetch(self):
        _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
        known = self.provider.token("ml", sub="user-2")
        self.provider.key_id = "unpublished"
        unknown = self.provider.token("ml")
        self.provider.key_id = "one"
        self.provider.may_answer.clear()
        waiting = [self.send(unknown) for _ in range(1000)]
        self.assertEqual(self.answer(self.send(known))[0], 200)
        self.provider.may_answer.set()
        # On a slow machine, the first ones have waited for too long.
        statuses = [self.answer(connection)[0] for connection in waiting]
        self.assertEqual((statuses[-1], set(statuses) - {401, 503}), (401, set()))
        self.assertLess(self.provider.fetches.count("/keys"), 10)


def as_bytes(number):
    return number.to_bytes((number.bit_length() + 7) // 8, "big")


def base64url(data):
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class Clients(unittest.TestCase):
    def test_tritons_clients_by_their_own_options(self):
        bearer = node.bearer("predictor")
        over_grpc = tritonclient.grpc.InferenceServerClient(node.grpc, ssl=True, root_certificates=str(node.authority))
        answer = over_grpc.infer("digits", [pixels(tritonclient.grpc)], headers=bearer)
        over_rest = tritonclient.http.InferenceServerClient(node.rest, ssl=True, ssl_context_factory=lambda: context)
        same = over_rest.infer("digits", [pixels(tritonclient.http)], headers=bearer)
        np.testing.assert_array_equal(answer.as_numpy("output_label"), same.as_numpy("output_label"))

    def test_curl(self):
        command = ["curl", "--silent", "--cacert", node.authority, "--oauth2-bearer", node.tokens["viewer"], f"https://{node.rest}/v2/models"]
        self.assertIn("digits", subprocess.run(command, capture_output=True, text=True, check=True).stdout)
        command[2:4] = []
        self.assertEqual(subprocess.run(command, capture_output=True).returncode, 60, "nobody else trusts the cluster's authority")

    def test_the_snippets_of_describe_send_the_token_and_trust_the_cluster(self):
        _, described = starling("describe", "model", "digits", token=node.tokens["predictor"])
        shell = next(line for line in described.splitlines() if " curl " in line)
        python = described.split("# or from Python")[1].split("\n\n")[0]
        environment = {**os.environ, "STARLING_TOKEN": node.tokens["predictor"], "STARLING_CA": str(node.authority)}
        for line in (["sh", "-c", shell], ["python3", "-c", python]):
            done = subprocess.run(line, capture_output=True, text=True, env=environment, timeout=HANG_SECONDS)
            self.assertIn("output_label", done.stdout, done.stderr)

    def test_only_deployers_see_the_sample_in_a_models_openapi_document(self):
        request = Path(node.folder.name) / "request.json"
        request.write_text(json.dumps({"inputs": [{**IMAGE["inputs"][0], "data": [7.25] * 64}]}))
        golden = Path(node.folder.name) / "golden.json"
        golden.write_text(node.run("model", "golden", "digits", "--input", request))
        node.serve("sampled", "v1", MODELS / "digits-v1.onnx", "--golden", golden)
        self.addCleanup(node.run, "model", "delete", "sampled")
        for role in ("viewer", "predictor", "deployer"):
            status, document = ask("GET /v1/models/sampled/openapi.json", node.bearer(role))
            self.assertEqual((status, "7.25" in document), (200, role == "deployer"))

    def test_prometheus(self):
        with tempfile.TemporaryDirectory() as folder:
            folder = Path(folder)
            (folder / "token").write_text(node.tokens["viewer"])
            scrape = {
                "job_name": "starling",
                "scheme": "https",
                "tls_config": {"ca_file": str(node.authority)},
                "authorization": {"credentials_file": str(folder / "token")},
                "static_configs": [{"targets": [node.metrics]}],
            }
            (folder / "prometheus.yml").write_text(json.dumps({"global": {"scrape_interval": "1s"}, "scrape_configs": [scrape]}))
            flags = ["--config.file", folder / "prometheus.yml", "--storage.tsdb.path", folder / "data", "--web.listen-address", f"{ADDRESS}:9090"]
            with open(folder / "log", "wb") as log:
                prometheus = subprocess.Popen([PROMETHEUS, *flags], stdout=log, stderr=log)
            try:
                eventually("prometheus scrapes the node", lambda: self.is_up(f"http://{ADDRESS}:9090/api/v1/query?query=up"))
            finally:
                prometheus.kill()
                prometheus.wait()

    def is_up(self, url):
        try:
            with urllib.request.urlopen(url, timeout=5) as answer:
                result = json.load(answer)["data"]["result"]
                return result and result[0]["value"][1] == "1"
        except OSError:
            return False

    def test_who_speaks_openly_is_told_to_use_tls(self):
        status, body = ask("GET /v2/models", node.bearer("admin"), scheme="http")
        self.assertEqual((status, json.loads(body)["error"]), (403, "this node requires TLS: use https://, also from a proxy to the node"))

    def test_a_certificate_out_of_date_is_named(self):
        for first, last in ((2020, 2021), (2090, 2091)):
            with self.subTest(first), tempfile.TemporaryDirectory() as folder:
                other = Node(*own_certificate(Path(folder), first, last))
                try:
                    _, said = starling("--server", f"https://{other.grpc}", "status")
                    self.assertIn("out of date", said)
                    self.assertIn("renew it there, or set the clock of this machine", said)
                finally:
                    other.stop()

    def test_who_logs_in_by_the_secret_goes_on_trusting_what_was_named(self):
        with tempfile.TemporaryDirectory() as home:
            other = Node(*own_certificate(Path(home), 2020, 2090))
            self.addCleanup(other.stop)
            environment = {"HOME": home, "PATH": "/usr/bin:/bin"}
            secret = {"STARLING_SECRET_FILE": os.environ["STARLING_SECRET_FILE"]}
            for more, words in ((secret, ("login", f"https://{other.grpc}", "--ca", f"{home}/tls.crt")), ({}, ("get", "nodes"))):
                done = subprocess.run([BINARY, *words], capture_output=True, text=True, timeout=HANG_SECONDS, env={**environment, **more}, stdin=subprocess.DEVNULL)
                self.assertEqual(done.returncode, 0, done.stderr)

    def test_a_user_logs_in_once(self):
        with tempfile.TemporaryDirectory() as home:
            environment = {"HOME": home, "PATH": "/usr/bin:/bin"}

            def run(*words, **given):
                return subprocess.run([BINARY, *map(str, words)], capture_output=True, text=True, timeout=HANG_SECONDS, cwd=home, env=environment, **given)

            refused = run("login", node.server, input=node.tokens["viewer"])
            self.assertEqual(refused.returncode, 2)
            self.assertIn("--ca FILE", refused.stderr)
            done = run("login", node.server, "--ca", node.authority, input=node.tokens["viewer"])
            self.assertEqual(done.returncode, 0, done.stderr)
            self.assertEqual((Path(home) / ".config/starling/login.json").stat().st_mode & 0o777, 0o600)
            self.assertIn("digits", run("get", "models").stdout)
            self.assertIn("digits", run("--server", f"{node.server}/", "get", "models").stdout)
            # As users are told where the cluster has another secret: the token is the same.
            done = run("login", node.server, "--ca", node.authority, stdin=subprocess.DEVNULL)
            self.assertEqual(done.returncode, 0, done.stderr)
            refused = run("model", "delete", "digits")
            self.assertIn("this requires the role deployer, and you have the role viewer", refused.stderr)


def own_certificate(folder, first, last):
    """For a node at 127.0.0.1, from the first day of one year to that of another: its files as flags."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "localhost")])
    names = x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
    made = x509.CertificateBuilder(name, name, key.public_key(), 5, extensions=[x509.Extension(names.oid, False, names)])
    certificate = made.not_valid_before(datetime(first, 1, 1)).not_valid_after(datetime(last, 1, 1)).sign(key, hashes.SHA256())
    (folder / "tls.crt").write_bytes(certificate.public_bytes(Encoding.PEM))
    (folder / "tls.key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return "--tls-cert", folder / "tls.crt", "--tls-key", folder / "tls.key"


def pixels(client):
    pixels = client.InferInput("pixels", list(PIXELS.shape), "FP32")
    pixels.set_data_from_numpy(PIXELS)
    return pixels
