"""The models of docs/guides/deploy/other-servers.md give the bodies of real Flask, BentoML, LitServe and KServe servers.

boto3 calls the model from SageMaker. test_mlflow_serving.py compares CSV with MLflow's server.
"""

import os
import subprocess
import sys
import unittest
from unittest import mock

import boto3
import original_handlers
import requests
from moved_services import SAGEMAKER_PATH, SERVICES, MovedServiceTest, csv_of, post
from ports import free_port

from node import HANG_SECONDS, ROOT, eventually, kill_with_descendants

# Each script gets the pipeline's folder and its port as arguments.
FLASK = """
import sys
import flask, original_handlers

app, handler = flask.Flask("churn"), original_handlers.Flask(sys.argv[1])

@app.get("/ready")
def ready():
    return ""

@app.post("/predict")
def predict():
    return flask.jsonify(handler.view(flask.request.get_json()))

app.run("127.0.0.1", int(sys.argv[2]))
"""
# `bentoml serve` would start workers in process groups of their own.
BENTOML = """
import sys
import bentoml, numpy, original_handlers, uvicorn

@bentoml.service(metrics={"enabled": False})
class Churn:
    def __init__(self):
        self.handler = original_handlers.BentoMl(sys.argv[1])

    @bentoml.api
    def predict(self, input_data: numpy.ndarray) -> numpy.ndarray:
        return self.handler.predict(input_data)

uvicorn.run(Churn.to_asgi(), host="127.0.0.1", port=int(sys.argv[2]))
"""
LITSERVE = """
import sys
import litserve, original_handlers

class Churn(litserve.LitAPI):
    def setup(self, device):
        self.handler = original_handlers.LitServe(sys.argv[1])

    def decode_request(self, request):
        return self.handler.decode_request(request)

    def predict(self, rows):
        return self.handler.predict(rows)

    def encode_response(self, labels):
        return self.handler.encode_response(labels)

if __name__ == "__main__":
    server = litserve.LitServer(Churn(), accelerator="cpu")
    server.run(host="127.0.0.1", port=int(sys.argv[2]), generate_client_file=False)
"""
# KServe has no option for the address on which it listens, and parses the arguments at its import.
KSERVE = """
import sys
folder, port = sys.argv[1:]
del sys.argv[1:]
import kserve, original_handlers, uvicorn

configure = uvicorn.Config.__init__
uvicorn.Config.__init__ = lambda self, *args, **options: configure(self, *args, **options | {"host": "127.0.0.1"})

class Churn(kserve.Model):
    def load(self):
        self.handler = original_handlers.KServe(folder)
        self.ready = True

    def preprocess(self, payload, headers=None):
        return self.handler.preprocess(payload)

    def predict(self, rows, headers=None):
        return self.handler.predict(rows)

    def postprocess(self, labels, headers=None):
        return self.handler.postprocess(labels)

model = Churn("churn")
model.load()
import asyncio
asyncio.set_event_loop(asyncio.new_event_loop())
kserve.ModelServer(http_port=int(port), enable_grpc=False).start([model])
"""


class RealServers(MovedServiceTest):
    def compare(self, heading, script, ready_path, packages=None):
        """`packages` names a folder of .cache that the server needs."""
        port = free_port()
        file, log = self.root / "service.py", self.root / "service.log"
        file.write_text(script)
        paths = [str(ROOT / ".cache" / packages)] if packages else []
        variables = {
            "PYTHONPATH": os.pathsep.join([*paths, self.environment["PYTHONPATH"]]),
            "BENTOML_DO_NOT_TRACK": "true",
            "BENTOML_HOME": str(self.root / "bento"),
            "OTEL_SDK_DISABLED": "true",
        }
        with log.open("wb") as output:
            command = [sys.executable, file, self.folder, str(port)]
            server = subprocess.Popen(command, env=os.environ | variables, cwd=self.root, stdout=output, stderr=output)
        self.addCleanup(server.wait)
        self.addCleanup(kill_with_descendants, server.pid)

        def is_ready():
            self.assertIsNone(server.poll(), log.read_text())
            try:
                return requests.get(f"http://127.0.0.1:{port}{ready_path}", timeout=HANG_SECONDS).ok
            except requests.ConnectionError:
                return False

        def original(body):
            response = post(f"http://127.0.0.1:{port}{SERVICES[heading].old_path}", body)
            self.assertEqual(response.status_code, 200, response.text + log.read_text())
            return response.text

        eventually(f"{heading} is ready", is_ready, 300)
        self.assert_moves(heading, original)

    def test_flask(self):
        self.compare("Flask", FLASK, "/ready")

    def test_bentoml(self):
        self.compare("BentoML", BENTOML, "/readyz", "bentoml")

    def test_litserve(self):
        self.compare("LitServe", LITSERVE, "/health", "litserve")

    def test_kserve(self):
        self.compare("KServe", KSERVE, "/v1/models/churn")

    def test_boto3_invokes_the_endpoint_through_nginx(self):
        body = csv_of(self.rows)
        expected = original_handlers.SageMaker(self.folder).respond(body)
        variables = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")} | {
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        }
        self.enterContext(mock.patch.dict(os.environ, variables, clear=True))
        session = boto3.Session(aws_access_key_id="made-up", aws_secret_access_key="made-up", region_name="us-east-1")

        for url in self.move("SageMaker"):
            proxy = url.removesuffix(SAGEMAKER_PATH)
            with mock.patch.dict(os.environ, AWS_ENDPOINT_URL_SAGEMAKER_RUNTIME=proxy):
                self.assertEqual(session.client("sagemaker-runtime").meta.endpoint_url, proxy)
            client = session.client("sagemaker-runtime", endpoint_url=proxy)
            for accept in {}, {"Accept": "text/csv"}:
                response = client.invoke_endpoint(EndpointName="churn", ContentType="text/csv", Body=body, **accept)
                self.assertEqual(response["Body"].read().decode(), expected)
                self.assertEqual(response["ContentType"].partition(";")[0], "text/csv")


if __name__ == "__main__":
    unittest.main()
