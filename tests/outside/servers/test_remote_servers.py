"""Starling in front of real servers of others: `mlflow models serve`, BentoML, Triton and KServe's Python server."""

import json
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import joblib
import mlflow
import pandas as pd
import requests
from ports import free_port
from sklearn.linear_model import LogisticRegression
from sum_model import sum_of

from node import HANG_SECONDS, ROOT, Node, eventually

TRITON = Path(os.environ.get("TRITON_PACKAGES", ROOT / ".cache/triton"))
BENTOML = ROOT / ".cache/bentoml"
TABLE = pd.DataFrame({"age": [23, 41, 58, 35], "income": [1.5, 5.25, 3.0, 9.75]})
ROWS = TABLE.to_dict("records")
TRITON_CONFIG = """
backend: "python"
max_batch_size: 8
input [ { name: "age" data_type: TYPE_FP32 dims: [ 1 ] }, { name: "income" data_type: TYPE_FP32 dims: [ 1 ] } ]
output [ { name: "total" data_type: TYPE_FP32 dims: [ 1 ] }, { name: "both" data_type: TYPE_FP32 dims: [ 2 ] } ]
dynamic_batching { default_queue_policy { max_queue_size: QUEUE } }
"""
TRITON_MODEL = """
import os, sys, time

sys.path.insert(0, os.environ["TRITON_PACKAGES"])
import numpy
import triton_python_backend_utils as triton


class TritonPythonModel:
    def execute(self, requests):
        while os.path.exists(os.environ["HOLD_FILE"]):
            time.sleep(0.01)
        return [self.answer(request) for request in requests]

    def answer(self, request):
        age, income = (triton.get_input_tensor_by_name(request, name).as_numpy() for name in ("age", "income"))
        if (age < 0).any():
            code = triton.TritonError.INVALID_ARG if (age == -1).any() else triton.TritonError.INTERNAL
            return triton.InferenceResponse(error=triton.TritonError("words of the model", code))
        outputs = {"total": age + income, "both": numpy.hstack([age, income])}
        return triton.InferenceResponse([triton.Tensor(*output) for output in outputs.items()])
"""
# `bentoml serve` would start workers in process groups of their own.
BENTOML_SERVICE = """
import sys
import bentoml, uvicorn

@bentoml.service(metrics={"enabled": False})
class Sum:
    @bentoml.api
    def total(self, age: float, income: float) -> float:
        return age + income

uvicorn.run(Sum.to_asgi(), host="127.0.0.1", port=int(sys.argv[1]))
"""
BENTOML_CLIENT = "import sys, bentoml; print(repr(bentoml.SyncHTTPClient(sys.argv[1]).total(41.0, income=1.5)))"
# KServe has no option for the address on which it listens.
KSERVE_ON_LOOPBACK = """
import runpy, sys
import grpc.aio._server, uvicorn

configure, add_port = uvicorn.Config.__init__, grpc.aio._server.Server.add_insecure_port
uvicorn.Config.__init__ = lambda self, *args, **options: configure(self, *args, **options | {"host": "127.0.0.1"})
grpc.aio._server.Server.add_insecure_port = lambda self, address: add_port(self, address.replace("[::]", "127.0.0.1"))
runpy.run_module("kserve_server", run_name="__main__")
"""


def setUpModule():
    global node, folder
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-remote-servers-")))
    variables = {
        "STARLING_PYTHON": sys.executable,
        "STARLING_PYTHON_ENV": "PYTHONPATH",
        "MLFLOW_TRACKING_URI": (folder / "mlruns").as_uri(),
        "MLFLOW_DISABLE_TELEMETRY": "true",
    }
    unittest.enterModuleContext(mock.patch.dict(os.environ, variables))
    TABLE.to_csv(folder / "rows.csv", index=False)
    node = Node()
    unittest.addModuleCleanup(node.stop)
    eventually("services can be declared", lambda: node.attempt("get", "remotes").returncode == 0)


def declare(model, remote, **version):
    node.apply("Model", model, {"versions": {"legacy": {"remote": remote, **version}}, "route": {"legacy": "100%"}})


def predict(model, body):
    status, _, text = node.post(f"/v1/models/{model}:predict", body)
    return status, json.loads(text)


def findings():
    return node.attempt("status", "-o", "json").stdout


def tensors(answer):
    return {output["name"]: (output["datatype"], output["shape"], output["data"]) for output in answer["outputs"]}


class ServerTest(unittest.TestCase):
    @classmethod
    def start(cls, command, ready_url, **variables):
        path = folder / f"{cls.__name__}.log"
        log = cls.enterClassContext(open(path, "wb"))
        server = subprocess.Popen(
            list(map(str, command)), env=os.environ | variables, stdout=log, stderr=log, start_new_session=True
        )
        cls.addClassCleanup(server.wait)
        cls.addClassCleanup(os.killpg, server.pid, signal.SIGKILL)

        def is_ready():
            assert server.poll() is None, path.read_text()
            try:
                return requests.get(ready_url, timeout=HANG_SECONDS).ok
            except requests.ConnectionError:
                return False

        eventually(f"{cls.__name__} is ready", is_ready, 300)

    @classmethod
    def serve_mlflow(cls, model):
        """Returns the address of `/invocations`."""
        port = free_port()
        # MLflow starts uvicorn by its name.
        uvicorn = folder / "bin/uvicorn"
        uvicorn.parent.mkdir()
        uvicorn.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m uvicorn "$@"\n')
        uvicorn.chmod(0o755)
        command = [sys.executable, "-m", "mlflow", "models", "serve", "--model-uri", model]
        command += ["--env-manager", "local", "--host", "127.0.0.1", "--port", port]
        cls.start(command, f"http://127.0.0.1:{port}/ping", PATH=f"{uvicorn.parent}{os.pathsep}{os.environ['PATH']}")
        return f"http://127.0.0.1:{port}/invocations"

    def migrate(self, model, local, row, expected):
        """Shadows `legacy` with the version `local`, and then moves all traffic there, under requests."""
        node.apply("Model", model, {"versions": {"local": local}})
        steps = [{"weight": "50%", "pause": "1s"}, {"weight": "100%", "pause": "1s"}]
        plans = {
            "shadow": {
                "strategy": {"shadow": {"for": "1s", "minRequests": 20, "comparison": "exact"}},
                "gates": [{"agreement": {"min": "70%"}}, {"errorRate": {"max": "100%", "minSamples": 1}}],
            },
            "canary": {"strategy": {"canary": {"steps": steps}}, "gates": []},
        }
        answers, stop = [], threading.Event()

        def call():
            while not stop.wait(0.01):
                answers.append(predict(model, row))

        with ThreadPoolExecutor(1) as caller:
            calling = caller.submit(call)
            try:
                for name, plan in plans.items():
                    node.apply("Rollout", f"{model}-{name}", {"model": model, "from": "legacy", "to": "local", **plan})
                    node.run("rollout", "status", f"{model}-{name}", "--wait")
            finally:
                stop.set()
            calling.result()
        self.assertEqual([answer for answer in answers if answer != (200, expected)], [])
        node.run("delete", "remote", f"{model}.legacy")
        self.assertEqual(predict(model, row), (200, expected))


class Mlflow(ServerTest):
    @classmethod
    def setUpClass(cls):
        model = LogisticRegression().fit(TABLE, ["stay", "go", "stay", "go"])
        joblib.dump(model, folder / "model.joblib")
        mlflow.sklearn.save_model(
            model, folder / "logged", input_example=TABLE, serialization_format="cloudpickle", pip_requirements=[]
        )
        cls.remote = {"url": cls.serve_mlflow(folder / "logged"), "format": "mlflow", "health": "/ping"}

    def both(self, model, rows):
        urls = (self.remote["url"], f"http://{node.rest}/v1/models/{model}/invocations")
        return [requests.post(url, json={"dataframe_records": rows}, timeout=HANG_SECONDS) for url in urls]

    def test_callers_get_the_servers_answers_and_refusals(self):
        declare("mlflow", self.remote, sample=folder / "rows.csv")
        for rows in (ROWS, ROWS[:1]):
            theirs, ours = self.both("mlflow", rows)
            self.assertEqual((ours.status_code, ours.json()), (200, theirs.json()))
        # MLflow's signature refuses the first and the third row, and the estimator the second.
        rows = [{"age": None, "income": 1.5}, {"age": 1, "income": None}, {"age": 1, "income": "much"}]
        for wrong, status in zip(rows, (400, 500, 400), strict=True):
            with self.subTest(wrong):
                theirs, ours = self.both("mlflow", [ROWS[0], wrong])
                self.assertEqual((theirs.status_code, ours.status_code), (400, status), theirs.text + ours.text)
                self.assertNotIn("Traceback", ours.text)

    def test_a_pickle_takes_over_without_a_failed_request(self):
        declare("from-mlflow", self.remote, sample=folder / "rows.csv")
        (label,) = self.both("from-mlflow", ROWS[:1])[0].json()["predictions"]
        local = {"artifact": folder / "model.joblib", "sample": folder / "rows.csv", "outputs": {"output": "label"}}
        self.migrate("from-mlflow", local, ROWS[0], {"output": label})
        theirs, ours = self.both("from-mlflow", ROWS)
        self.assertEqual(ours.json(), theirs.json())


class BentoMl(ServerTest):
    def test_its_client_works_before_and_after_the_cutover(self):
        port = free_port()
        url = f"http://127.0.0.1:{port}"
        variables = {"PYTHONPATH": str(BENTOML), "BENTOML_DO_NOT_TRACK": "true", "BENTOML_HOME": str(folder / "bento")}
        (folder / "bento_service.py").write_text(BENTOML_SERVICE)
        self.start([sys.executable, folder / "bento_service.py", port], f"{url}/readyz", **variables)

        def call(address):
            command = [sys.executable, "-c", BENTOML_CLIENT, address]
            return subprocess.check_output(command, env=os.environ | variables, text=True, timeout=HANG_SECONDS)

        row = {"age": 41.0, "income": 1.5}
        (folder / "bento.json").write_text(json.dumps(row))
        inputs = {name: {"type": "FP32"} for name in row}
        declare(
            "bento", {"url": f"{url}/total", "format": "json"}, sample=folder / "bento.json", options={"inputs": inputs}
        )
        ours = f"http://{node.rest}/v1/models/bento"
        expected = call(url)
        self.assertEqual(call(ours), expected)
        (folder / "bento.onnx").write_bytes(sum_of(*row))
        self.migrate("bento", {"artifact": folder / "bento.onnx", "outputs": {"output": "score"}}, row, 42.5)
        node.run("model", "delete", "bento", "--version", "legacy")
        self.assertEqual(call(ours), expected)


class Triton(ServerTest):
    @classmethod
    def setUpClass(cls):
        server, http, grpc = TRITON / "pytriton/tritonserver", free_port(), free_port()
        # The part that runs the interpreter exists for each of its versions.
        stub, version = "triton_python_backend_stub", f"{sys.version_info.major}.{sys.version_info.minor}"
        shutil.copytree(server / "backends", folder / "backends")
        shutil.copy(server / "python_backend_stubs" / version / stub, folder / "backends/python")
        for name, queue in {"sum": 0, "narrow": 1, "unloaded": 0}.items():
            (folder / "models" / name / "1").mkdir(parents=True)
            (folder / "models" / name / "1/model.py").write_text(TRITON_MODEL)
            (folder / "models" / name / "config.pbtxt").write_text(TRITON_CONFIG.replace("QUEUE", str(queue)))
        command = [server / "bin/tritonserver", "--model-repository", folder / "models", "--allow-metrics", "false"]
        command += ["--backend-directory", folder / "backends", "--model-control-mode", "explicit", "--load-model", "*"]
        command += ["--http-address", "127.0.0.1", "--http-port", http]
        command += ["--grpc-address", "127.0.0.1", "--grpc-port", grpc]
        cls.urls = {"v2": f"http://127.0.0.1:{http}", "v2Grpc": f"http://127.0.0.1:{grpc}"}
        cls.hold = folder / "hold"
        cls.start(
            command,
            f"{cls.urls['v2']}/v2/health/ready",
            LD_LIBRARY_PATH=f"{TRITON}/nvidia_pytriton.libs:{sysconfig.get_config_var('LIBDIR')}",
            TRITON_PACKAGES=str(TRITON),
            HOLD_FILE=str(cls.hold),
        )

    def remote(self, format, model="sum"):
        return {"url": f"{self.urls[format]}/v2/models/{model}/versions/1", "format": format}

    def test_without_a_sample_the_signature_and_the_answers_are_tritons(self):
        inputs = [{"name": name, "datatype": "FP32", "shape": [4, 1], "data": list(TABLE[name])} for name in TABLE]
        url = self.remote("v2")["url"]
        metadata = requests.get(url, timeout=HANG_SECONDS).json()
        theirs = requests.post(f"{url}/infer", json={"inputs": inputs}, timeout=HANG_SECONDS).json()
        for format in self.urls:
            with self.subTest(format):
                declare(model := f"triton-{format.lower()}", self.remote(format))
                own = json.loads(node.ask("GET", f"/v2/models/{model}")[2])
                self.assertCountEqual(own["inputs"] + own["outputs"], metadata["inputs"] + metadata["outputs"])
                self.assertEqual(tensors(node.infer(model, {"inputs": inputs})[1]), tensors(theirs))

    def test_a_sample_and_outputs_give_each_row_single_values(self):
        outputs = {"score": "total[1]", "years": {"from": "both[1]", "type": "INT64"}}
        expected = [{"score": row["age"] + row["income"], "years": row["age"]} for row in ROWS]
        for format in self.urls:
            with self.subTest(format):
                model = f"sampled-{format.lower()}"
                declare(model, self.remote(format), sample=folder / "rows.csv", outputs=outputs)
                own = json.loads(node.ask("GET", f"/v2/models/{model}")[2])
                self.assertEqual([spec["shape"] for spec in own["inputs"] + own["outputs"]], [[-1]] * 4)
                self.assertEqual(predict(model, ROWS), (200, expected))

    def test_a_local_model_takes_over_without_a_failed_request(self):
        (folder / "sum.onnx").write_bytes(sum_of("age", "income"))
        for format in self.urls:
            with self.subTest(format):
                model = f"from-{format.lower()}"
                declare(model, self.remote(format), sample=folder / "rows.csv", outputs={"score": "total[1]"})
                self.migrate(model, {"artifact": folder / "sum.onnx"}, ROWS[0], {"score": 24.5})

    def test_only_an_invalid_argument_is_the_callers_fault(self):
        for format in self.urls:
            with self.subTest(format):
                declare(model := f"faults-{format.lower()}", self.remote(format))
                for age, expected in {-1: (400, True), -2: (500, False)}.items():
                    status, answer = predict(model, {"age": age, "income": 1})
                    self.assertEqual((status, "words of the model" in answer["error"]), expected, answer)

    def test_a_full_queue_is_overload(self):
        for format in self.urls:
            with self.subTest(format), ThreadPoolExecutor(6) as callers:
                declare(model := f"full-{format.lower()}", self.remote(format, "narrow"))
                self.hold.touch()
                try:
                    # Each request fills a batch.
                    calls = [callers.submit(predict, model, ROWS * 2) for _ in range(6)]
                    eventually("a request is rejected", lambda calls=calls: any(call.done() for call in calls))
                finally:
                    self.hold.unlink()
                self.assertEqual({call.result()[0] for call in calls}, {200, 429})

    def test_an_unknown_or_unloaded_model_is_the_versions_fault(self):
        for format in self.urls:
            model = f"unknown-{format.lower()}"
            with self.assertRaisesRegex(AssertionError, "metadata cannot be read"):
                declare(model, self.remote(format, "unknown"))
            declare(f"unloaded-{format.lower()}", self.remote(format, "unloaded"))
        requests.post(
            f"{self.urls['v2']}/v2/repository/models/unloaded/unload", timeout=HANG_SECONDS
        ).raise_for_status()
        for format in self.urls:
            with self.subTest(format):
                model = f"unloaded-{format.lower()}"
                status, answer = predict(model, ROWS[0])
                self.assertIn(status, (500, 503), answer)
        for model in (f"unloaded-{format.lower()}" for format in self.urls):
            eventually("it is shown", lambda name=model: f"remote {name}.legacy" in findings())


class Kserve(ServerTest):
    def test_the_answers_are_the_servers_own(self):
        ports = {"v2": free_port(), "v2Grpc": free_port()}
        urls = {format: f"http://127.0.0.1:{port}/v2/models/identity" for format, port in ports.items()}
        options = [f"--http_port={ports['v2']}", f"--grpc_port={ports['v2Grpc']}"]
        self.start([sys.executable, "-c", KSERVE_ON_LOOPBACK, *options], f"{urls['v2']}/ready")
        request = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [2, 4], "data": [n / 4 for n in range(8)]}]}
        theirs = requests.post(f"{urls['v2']}/infer", json=request, timeout=HANG_SECONDS).json()
        for format, url in urls.items():
            with self.subTest(format):
                declare(model := f"kserve-{format.lower()}", {"url": url, "format": format})
                status, ours = node.infer(model, request)
                self.assertEqual(status, 200, ours)
                self.assertEqual(tensors(ours), tensors(theirs))


if __name__ == "__main__":
    unittest.main()
