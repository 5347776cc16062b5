"""Services in many forms, each with a local model that computes the same. The service is the oracle of the cutover."""

import json
import random
import re
from dataclasses import dataclass

from echo_service import EchoService

from node import eventually


@dataclass
class Request:
    # Makes a body of pairs of numbers, and finds the sum of each pair in it.
    write: object
    totals: object
    # The local model's sample, and its expression for the sums.
    sample: dict
    code: str
    is_batch: bool = False
    wrapper: str | None = None
    format: str = "json"


A, B = [0.25, 1.5, 3.5], [0.5, 1.0, 2.25]
PAIRS = [list(pair) for pair in zip(A, B, strict=True)]
COLUMNS = {"a": A, "b": B}, "rows['a'] + rows['b']"
MATRIX = {"X": PAIRS}, "rows['X'].sum(axis=1)"


def records(pairs):
    return [{"a": a, "b": b, "channel": "web"} for a, b in pairs]


def sums(rows):
    return [row["a"] + row["b"] for row in rows]


def scaled(body):
    if "dataframe_records" in body:
        return [row["a"] for row in body["dataframe_records"]]
    return [a * body["params"]["factor"] for a in body["dataframe_split"]["data"]]


REQUESTS = {
    "row": Request(lambda pairs: records(pairs)[0], lambda body: sums([body]), *COLUMNS),
    "nested": Request(
        lambda pairs: {"user": records(pairs)[0]},
        lambda body: sums([body["user"]]),
        {"user.a": A, "user_b": B},
        "rows['user.a'] + rows['user_b']",
    ),
    "features": Request(lambda pairs: {"inputs": pairs[0]}, lambda body: [sum(body["inputs"])], *MATRIX),
    "vector": Request(
        lambda pairs: [*pairs[0], 0.0, 0.0, 0.0],
        lambda body: [sum(body)],
        {"X": [[*pair, 0.0, 0.0, 0.0] for pair in PAIRS]},
        MATRIX[1],
    ),
    "rows": Request(records, sums, *COLUMNS, is_batch=True),
    "instances": Request(
        lambda pairs: {"instances": records(pairs)}, lambda body: sums(body["instances"]), *COLUMNS, is_batch=True
    ),
    "wrapped": Request(
        lambda pairs: {"data": records(pairs)}, lambda body: sums(body["data"]), *COLUMNS, is_batch=True, wrapper="data"
    ),
    "matrix": Request(list, lambda body: list(map(sum, body)), *MATRIX, is_batch=True),
    "flat": Request(
        lambda pairs: {"dataframe_split": {"columns": ["a"], "data": [a for a, _ in pairs]}, "params": {"factor": 2.0}},
        scaled,
        {"a": A},
        "rows['a'] * params['factor']",
        is_batch=True,
        format="mlflow",
    ),
}
# The response for a row with the sum `t`. The sample's first row has a sum below 1.
ROWS = {
    "object": "{'score': t, 'high': t > 2, 'note': '[1]'}",
    "value": "t",
    "single": "{'prediction': [int(t)]}",
    "labels": "[{'label': 'high' if t > 2 else 'low', 'score': t}]",
    "nested": "{'p': {'yes': t, 'of': {'0.5': -t}}, 'n': int(t)}",
    "lists": "{'score': t, 'reasons': ['large'] * int(t)}",
    "keys": "{'score': t, 'p': {'all': t} | ({'low': t} if t < 2 else {})}",
    "output": "{'output': t}",
    "dotted": "{'p.yes': t}",
}
# How a response holds its rows. Only `beside` cannot be reproduced.
LAYOUTS = ["plain", "columns", "predictions", "result", "beside"]
MODEL = """
import json
sample = {sample}
params = {{"factor": 1.0}}

def outputs(value, path):
    if isinstance(value, dict) and ({descends} or not path):
        return {{name: it for key in value for name, it in outputs(value[key], [*path, key]).items()}}
    is_json = isinstance(value, dict) or isinstance(value, list) and not (value and isinstance(value[0], int))
    return {{".".join(path) or "output": json.dumps(value) if is_json else value}}

def predict(rows, params):
    found = [outputs({row}, {path}) | {shared} for t in ({code}).tolist()]
    return {{name: [row.get(name, float("nan")) for row in found] for name in {names}}}
"""


def differing_paths(theirs, ours, path=""):
    if isinstance(theirs, dict) and isinstance(ours, dict):
        for key in theirs.keys() | ours.keys():
            yield from differing_paths(theirs.get(key, ...), ours.get(key, ...), f"{path}.{key}".lstrip("."))
    elif isinstance(theirs, list) and isinstance(ours, list) and len(theirs) == len(ours):
        for pair in zip(theirs, ours, strict=True):
            yield from differing_paths(*pair, f"{path}[]")
    elif theirs != ours or type(theirs) is not type(ours):
        yield path


def is_named(path, warning):
    if path == "took":
        return "lacks the keys next to `result`" in warning
    return any(re.match(rf"{re.escape(name)}($|[.\[])", path) for name in re.findall("`(.+?)`", warning))


class Cutover:
    def __init__(self, request, row, layout):
        self.model = f"{request}-{row}-{layout}"
        self.request = REQUESTS[request]
        self.row = ROWS[row]
        self.layout = "predictions" if self.request.format == "mlflow" else layout
        if self.layout == "columns" and not (self.request.is_batch and self.row.startswith("{")):
            self.layout = "plain"
        self.draw = random.Random(self.model)
        # Other formats prescribe their layout, which has no object around an only output. An envelope keeps nulls.
        self.may_differ = self.layout == "beside" or self.request.format != "json"
        self.may_differ |= row == "keys" and self.layout == "result"

    def respond(self, body):
        rows = [eval(self.row, {"t": total}) for total in self.request.totals(body)]
        if self.layout == "columns":
            return {key: [row[key] for row in rows] for key in rows[0]} | {"model": "m1"}
        inner = rows if self.request.is_batch else rows[0]
        if self.layout == "beside":
            return {"result": inner, "took": 3}
        return inner if self.layout == "plain" else {self.layout: inner}

    def declare(self, node, folder, url):
        is_json = self.request.format == "json"
        sample = folder / "sample.json"
        sample.write_text(json.dumps(self.request.write(PAIRS) if is_json else [{"a": a} for a in A]))
        legacy = {"remote": {"url": url, "format": self.request.format}, "sample": sample}
        spec = {"versions": {"legacy": legacy}, "route": {"legacy": "100%"}}
        envelope = {"request": self.request.wrapper, "response": self.layout in ("result", "beside") and "result"}
        if any(envelope.values()):
            spec["envelope"] = {side: path for side, path in envelope.items() if path}
        node.apply("Model", self.model, spec)
        outputs = json.loads(node.ask("GET", f"/v2/models/{self.model}")[2])["outputs"]
        code = MODEL.format(
            sample=self.request.sample,
            descends=is_json,
            row=self.row,
            path=["predictions"] if is_json and self.layout == "predictions" else [],
            shared={"model": "m1"},
            code=self.request.code,
            names=[output["name"] for output in outputs],
        )
        (folder / "local").mkdir()
        (folder / "local/model.py").write_text(code)

    def compare(self, test, node, warning):
        """Returns the number of requests."""
        for verb in [":predict", "/invocations"] * 5:
            pairs = [[self.draw.randrange(12) / 4 for _ in "ab"] for _ in range(self.draw.randint(1, 4))]
            body = self.request.write(pairs)
            status, _, text = node.post(f"/v1/models/{self.model}{verb}", body)
            test.assertEqual(status, 200, text)
            paths = differing_paths(self.respond(body), json.loads(text))
            test.assertEqual(
                [path for path in paths if not (self.may_differ and is_named(path, warning))], [], (text, warning)
            )
        return 10

    def check(self, test, node, folder):
        """Compares the responses in a canary, and those of a further version after the service is deleted."""
        service = EchoService(lambda _, body: self.respond(json.loads(body)))
        test.addCleanup(service.stop)
        (folder := folder / self.model).mkdir()
        self.declare(node, folder, service.url)
        node.apply("Model", self.model, {"versions": {"v1": {"artifact": folder / "local"}}})
        canary = {"canary": {"steps": [{"weight": weight, "pause": "1h"} for weight in ("50%", "100%")]}}
        started = node.apply("Rollout", self.model, {"model": self.model, "to": "v1", "strategy": canary, "gates": []})
        warning = started.stdout + started.stderr
        test.assertEqual(len(service.calls), 1)
        if not self.may_differ:
            test.assertNotRegex(warning, "lacks|adds|returns|refuses|needs")

        def both_answer():
            service.calls.clear()
            return self.compare(test, node, warning) > len(service.calls) > 0

        eventually("both versions answer", both_answer)
        for _ in canary["canary"]["steps"]:
            node.run("rollout", "promote", self.model)
        node.run("model", "delete", self.model, "--version", "legacy")
        node.run("delete", "remote", f"{self.model}.legacy")
        self.compare(test, node, warning)
        node.serve(self.model, "v2", folder / "local")
        node.run("model", "delete", self.model, "--version", "v1")
        self.compare(test, node, warning)
        node.run("model", "delete", self.model)
