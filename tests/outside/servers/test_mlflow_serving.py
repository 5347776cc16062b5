"""The same bodies get equal answers from a real `mlflow models serve` and from `/v1/models/M/invocations`."""

import csv
import json
import os
import signal
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import mlflow
import numpy as np
import pandas as pd
import requests
from mlflow.models import infer_signature
from moved_services import post, rounded
from ports import free_port
from sklearn.linear_model import LinearRegression, LogisticRegression

from node import HANG_SECONDS, Node, eventually

TABLE = pd.DataFrame({"age": [23, 41, 58, 35], "income": [1.5, 5.25, 3.0, 9.75]})
PEOPLE = TABLE.assign(plan=["free", "pro", "pro", "free"], paid=[False, True, True, False])
MATRIX = TABLE.to_numpy()


def setUpModule():
    global node, folder
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-mlflow-serving-")))
    variables = {
        "STARLING_PYTHON": sys.executable,
        "STARLING_PYTHON_ENV": "PYTHONPATH",
        "MLFLOW_TRACKING_URI": f"sqlite:///{folder}/mlflow.db",
        "MLFLOW_DISABLE_TELEMETRY": "true",
    }
    unittest.enterModuleContext(mock.patch.dict(os.environ, variables))
    node = Node()
    unittest.addModuleCleanup(node.stop)


def table_bodies(table):
    records = table.to_dict("records")
    return [
        {"dataframe_split": table.to_dict("split")},
        {"dataframe_split": table[table.columns[::-1]].to_dict("split", index=False)},
        {"dataframe_records": records},
        {"dataframe_records": records[:1]},
        {"instances": records},
        {"inputs": records},
        {"inputs": table.to_dict("list")},
    ]


def csv_bodies(table):
    return [
        table.to_csv(index=False),
        table[:1].to_csv(index=False),
        table[table.columns[::-1]].to_csv(index=False, lineterminator="\r\n", quoting=csv.QUOTE_NONNUMERIC),
    ]


class SameAnswers(unittest.TestCase):
    def serve_with_mlflow(self, path):
        port = free_port()
        command = [sys.executable, "-m", "mlflow", "models", "serve", "--model-uri", str(path)]
        command += ["--env-manager", "local", "--host", "127.0.0.1", "--port", str(port)]
        # MLflow starts uvicorn by its name.
        programs = folder / "bin"
        programs.mkdir(exist_ok=True)
        (programs / "uvicorn").write_text(f'#!/bin/sh\nexec "{sys.executable}" -m uvicorn "$@"\n')
        (programs / "uvicorn").chmod(0o755)
        environment = {**os.environ, "PATH": f"{programs}{os.pathsep}{os.environ['PATH']}"}
        log = self.enterContext(open(f"{path}.log", "wb"))
        server = subprocess.Popen(command, env=environment, stdout=log, stderr=log, start_new_session=True)
        self.addCleanup(server.wait)
        self.addCleanup(os.killpg, server.pid, signal.SIGKILL)
        url = f"http://127.0.0.1:{port}"

        def is_ready():
            self.assertIsNone(server.poll(), Path(f"{path}.log").read_text())
            try:
                return requests.get(f"{url}/ping", timeout=HANG_SECONDS).ok
            except requests.ConnectionError:
                return False

        eventually("MLflow serves the model", is_ready, 300)
        return url

    def compare(self, name, bodies, bad_bodies=()):
        """The model was saved in a folder with this name. A body that is a string is sent as CSV."""
        urls = [self.serve_with_mlflow(folder / name), f"http://{node.rest}/v1/models/{name}"]
        node.run("model", "push", name, folder / name, limit_seconds=300)
        self.assertTrue(requests.get(f"{urls[1]}/ping", timeout=HANG_SECONDS).ok)
        for body in [*bodies, *bad_bodies]:
            with self.subTest(json.dumps(body)):
                theirs, ours = (post(f"{url}/invocations", body) for url in urls)
                status = 400 if body in bad_bodies else 200
                self.assertEqual((theirs.status_code, ours.status_code), (status, status), theirs.text + ours.text)
                if status == 200:
                    self.assertEqual(rounded(ours.json()), rounded(theirs.json()))

    def save_sklearn(self, name, model, example):
        mlflow.sklearn.save_model(
            model, folder / name, input_example=example, serialization_format="cloudpickle", pip_requirements=[]
        )

    def save_function(self, name, predict, example, params=None):
        class Model(mlflow.pyfunc.PythonModel):
            def predict(self, context, model_input, params=None):
                return predict(model_input, params)

        signature = infer_signature(example, predict(example, params), params)
        mlflow.pyfunc.save_model(
            folder / name, python_model=Model(), input_example=example, signature=signature, pip_requirements=[]
        )

    def test_a_classifier_returns_its_labels(self):
        self.save_sklearn("classifier", LogisticRegression().fit(TABLE, ["stay", "go", "stay", "go"]), TABLE)
        bad = [{"dataframe_records": [{"age": 1}]}, {"dataframe_records": [{"age": 1, "income": "much"}]}]
        bad += ["age\n1\n", "age,income\n1,much\n"]
        self.compare("classifier", [*table_bodies(TABLE), *csv_bodies(TABLE), TABLE.to_csv()], bad)

    def test_a_model_of_a_matrix_takes_lists(self):
        self.save_sklearn("matrix", LinearRegression().fit(MATRIX, MATRIX[:, ::-1] * 2), MATRIX)
        rows = MATRIX.tolist()
        bodies = [{"inputs": rows}, {"instances": rows}, {"inputs": rows[:1]}, {"dataframe_split": {"data": rows}}]
        bodies.append(pd.DataFrame(MATRIX).to_csv(index=False))
        self.compare("matrix", bodies, [{"inputs": [[1.0, 2.0, 3.0]]}])

    def test_a_table_of_mixed_types_with_params_returns_records_even_of_one_column(self):
        def predict(rows, params):
            score = rows["income"].fillna(-1) * params["scale"] + rows["paid"] + rows["plan"].isin(params["plans"])
            return pd.DataFrame({"score": score + rows["age"]})

        self.save_function("table", predict, PEOPLE, {"scale": 2.0, "plans": ["pro"]})
        records = PEOPLE.to_dict("records")
        bodies = [
            *table_bodies(PEOPLE),
            *csv_bodies(PEOPLE),
            PEOPLE.assign(income=[1.5, None, 3.0, None]).to_csv(index=False),
            {"dataframe_records": records, "params": {"scale": 0.5, "plans": ["free", "trial"]}},
            {"dataframe_records": [records[0], {**records[1], "income": None}]},
        ]
        self.compare("table", bodies, [{"dataframe_records": records, "params": {"scale": "large"}}])

    def test_a_series_is_named_as_mlflow_names_it(self):
        self.save_function("series", lambda rows, _: rows["age"] * rows["income"], TABLE)
        self.compare("series", table_bodies(TABLE)[:1])

    def test_named_tensors_return_columns(self):
        def predict(tensors, _):
            return {"sum": tensors["a"] + tensors["b"][:, None], "largest": tensors["a"].max(axis=1)}

        self.save_function("tensors", predict, {"a": MATRIX, "b": np.arange(4.0)})
        instances = [{"a": [1.0, 2.0], "b": 3.0}, {"a": [4.0, 5.0], "b": 6.0}]
        self.compare("tensors", [{"inputs": {"a": [[1.0, 2.0]], "b": [3.0]}}, {"instances": instances}])

    def test_a_single_record_returns_a_single_record(self):
        def predict(row, _):
            text = row["question"] if isinstance(row, dict) else row["question"][0]
            return {"answer": str(text).upper(), "length": len(str(text))}

        self.save_function("record", predict, {"question": "why"})
        self.compare("record", [{"inputs": {"question": "where"}}])


if __name__ == "__main__":
    unittest.main()
