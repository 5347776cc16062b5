"""The handlers from which docs/guides/deploy/other-servers.md starts, without the servers of their frameworks.

They load the pipeline of the quickstart from a folder.
"""

import io
import json
from pathlib import Path
from typing import Any

import joblib
import numpy
import pandas


def load(folder: Path | str) -> Any:
    return joblib.load(Path(folder, "churn.joblib"))


def table_of(pipeline: Any, rows: Any) -> pandas.DataFrame:
    return pandas.DataFrame(rows, columns=pipeline.feature_names_in_)


class Handler:
    def __init__(self, folder: Path | str) -> None:
        self.pipeline = load(folder)

    def respond(self, body: Any) -> str:
        """Calls the functions in the order in which the framework does."""
        raise NotImplementedError


class SageMaker(Handler):
    def input_fn(self, body: str) -> Any:
        return numpy.loadtxt(io.StringIO(body), delimiter=",", ndmin=2)

    def predict_fn(self, rows: Any) -> Any:
        return self.pipeline.predict(table_of(self.pipeline, rows))

    def output_fn(self, labels: Any) -> str:
        return "".join(f"{label}\n" for label in labels)

    def respond(self, body: Any) -> str:
        return self.output_fn(self.predict_fn(self.input_fn(body)))


class AzureMl(Handler):
    def run(self, raw_data: str) -> Any:
        return self.pipeline.predict(table_of(self.pipeline, json.loads(raw_data)["data"])).tolist()

    def respond(self, body: Any) -> str:
        return json.dumps(self.run(json.dumps(body)))


class BentoMl(Handler):
    def predict(self, input_data: Any) -> Any:
        return self.pipeline.predict_proba(table_of(self.pipeline, input_data))[:, 1]

    def respond(self, body: Any) -> str:
        return json.dumps(self.predict(**body).tolist())


class LitServe(Handler):
    def decode_request(self, request: Any) -> Any:
        return table_of(self.pipeline, [request["input"]])

    def predict(self, rows: Any) -> Any:
        return self.pipeline.predict(rows)

    def encode_response(self, labels: Any) -> Any:
        return {"output": int(labels[0])}

    def respond(self, body: Any) -> str:
        return json.dumps(self.encode_response(self.predict(self.decode_request(body))))


class Flask(Handler):
    def view(self, body: Any) -> Any:
        return {"prediction": int(self.pipeline.predict(pandas.DataFrame([body["features"]]))[0])}

    def respond(self, body: Any) -> str:
        return json.dumps(self.view(body))


class KServe(Handler):
    def preprocess(self, payload: Any) -> Any:
        return table_of(self.pipeline, payload["instances"])

    def predict(self, rows: Any) -> Any:
        return self.pipeline.predict(rows)

    def postprocess(self, labels: Any) -> Any:
        return {"predictions": ["leaves" if label else "stays" for label in labels]}

    def respond(self, body: Any) -> str:
        return json.dumps(self.postprocess(self.predict(self.preprocess(body))))


# By the heading of their section.
HANDLERS: dict[str, type[Handler]] = {
    "SageMaker": SageMaker,
    "Azure ML": AzureMl,
    "BentoML": BentoMl,
    "LitServe": LitServe,
    "Flask": Flask,
    "KServe": KServe,
}
