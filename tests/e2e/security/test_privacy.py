"""Marked values enter by every way in, and every kind of failure happens. Then they are searched for everywhere."""

import json
import os
import queue
import re
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import numpy as np
import onnx_file
import tritonclient.grpc
from everything_readable import files, grpc_responses, http_responses, places_with, text_of
from ports import free_port
from redis_server import Redis
from stores import Kafka
from sum_model import sum_of
from tritonclient.utils import InferenceServerException

from node import HANG_SECONDS, Node, eventually, listed

# Every marked value begins with this, and goes on with its field and its person.
MARK = "zq7"
PROTECTED = f"{MARK}-(ssn|email)"
DATA_SIGNALS = "drift|predictionDrift|labelCoverage|auc|averagePrecision|accuracy|precision|recall|f1|logLoss|brier"
DATA_SIGNALS += "|calibration|mae|rmse|mape|r2|bias"
# Version 2 runs as a shadow. It differs from version 1, and fails where that does not.
CLINIC = """
import os, signal
sample = {"note": ["a", "b"], "ssn": ["a", "b"], "email": ["a", "b"], "visits": [1.0, 2.0], "age": [1.0, 2.0]}

def predict(rows):
    print("scoring", rows)
    if any(visits == 13 or (VERSION == 2 and visits == 14) for visits in rows["visits"]):
        raise ValueError(f"cannot score {rows}")
    if any(visits == 66 for visits in rows["visits"]):
        os.kill(os.getpid(), signal.SIGKILL)
    return {"score": [0.25 * VERSION] * len(rows["note"]), "summary": [f"{note}-v{VERSION}" for note in rows["note"]]}
"""
RAISES, SHADOW_RAISES, CRASHES = 13, 14, 66
# Whether `forget` must find something in each store. A new store needs data in this test, and a line here.
STORES = {
    "recent predictions": True,
    "shadow examples": True,
    "quotations in request errors": True,
    "caches": True,
    # It has values only while a node is down, which test_retention.py covers.
    "feedback journal": False,
    "feedback": True,
    "labels": True,
    "shadow predictions": True,
    "background data": True,
}


def marked(field, person):
    return f"{MARK}-{field}-{person}"


def row(person, visits=1):
    texts = {field: marked(field, person) for field in ("note", "ssn", "email", "customer")}
    return {**texts, "visits": visits, "ward": marked("ward", "north")}


def tensors(person, visits):
    """The name, type and values of each input."""
    return [(name, "FP64" if name == "visits" else "BYTES", [value]) for name, value in row(person, visits).items()]


class Privacy(unittest.TestCase):
    maxDiff = None

    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-privacy-")))
        self.lake = self.folder / "lake"
        self.lake.mkdir()
        self.redis, self.kafka = self.started(Redis()), self.started(Kafka())
        flags = ["--job-places", f"{self.lake},kafka://{self.kafka.address}", "--record-interval", "1h"]
        with mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"):
            self.first = self.started(Node(*flags))
            self.second = self.started(Node(*flags, "--join", self.first.peer))
        self.nodes = [self.first, self.second]
        self.declared, self.to_callers = [], {}

    def started(self, server):
        self.addCleanup(server.stop)
        return server

    def file(self, path, content):
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        return path

    def apply(self, kind, name, **spec):
        self.first.apply(kind, name, spec)
        self.declared.append((kind, name))
        # A consistent read returns when the node has all writes.
        self.second.run("get", "models")

    def test_values_stay_where_they_belong_and_forget_erases_one_person(self):
        self.declare_models()
        self.send_requests()
        self.provoke_failures()
        self.run_jobs()
        self.declare_the_rest()
        manifests = json.loads(self.first.run("schema"))["oneOf"]
        kinds = [one["$ref"].removeprefix("#/$defs/").removesuffix("Manifest") for one in manifests]
        self.assertEqual({kind for kind, _ in self.declared}, set(kinds), "each kind needs a resource in this test")

        with self.subTest("callers"):
            self.assertEqual(places_with(MARK, self.to_callers), {})
        with self.subTest("disks and backup"):
            self.search_disks()
        with self.subTest("another team"):
            self.assertEqual(places_with(MARK, self.responses(self.other_team, self.second)), {})
        with self.subTest("the model's own team"):
            self.own_team_sees_its_data()
        self.forget_one_person()

    def test_the_exception_of_a_later_load_stays_in_the_log_of_the_node(self):
        # The model reads a file of the machine as it loads. The file is empty during the push.
        broken = self.file(self.folder / "cache/broken", "")
        code = f"""
text = open({str(broken)!r}).read()
if text:
    print(text)
    raise ValueError(text)
sample = {{"x": [1.0, 2.0]}}

def predict(rows):
    return {{"y": list(rows["x"])}}
"""
        self.second.serve("fragile", "v1", self.file(self.folder / "fragile/model.py", code).parent)
        self.file(broken, marked("ssn", "load"))
        self.second.end()
        self.second.start_again()
        state = lambda: self.first.run("get", "versions", "fragile", "-o", "json")
        eventually("the failure is in the version's state", lambda: "ValueError" in state())
        self.assertIn(marked("ssn", "load"), self.second.run("logs", "--model", "fragile"))
        self.first.run("cluster", "backup", self.folder / "backup.tar")
        stored = files(*(node.data for node in self.nodes))
        stored["backup"] = text_of((self.folder / "backup.tar").read_bytes())
        self.assertEqual(places_with(MARK, {**stored, "state": state(), "events": self.first.run("events")}), {})

    def declare_models(self):
        for person in ("ada", "bob", "eve"):
            self.redis.put(f"customer:{marked('customer', person)}", age=40)
        self.redis.put(f"customer:{marked('customer', 'odd')}", age=marked("age", "odd"))
        self.apply(
            "Lookup", "patients", redis={"url": self.redis.url, "key": "customer:{customer}"}, deadline="5s", cache="1h"
        )
        folders = [self.file(self.folder / f"v{n}/model.py", f"VERSION = {n}\n{CLINIC}").parent for n in (1, 2)]
        shadows = [{"version": "v2", "comparison": "exact"}]
        versions = {folder.name: {"artifact": folder} for folder in folders}
        self.apply("Model", "clinic", versions=versions, route={"v1": "100%"}, shadows=shadows)
        self.apply("PassThrough", "clinic", fields=["ward", "customer"])
        self.apply("Inputs", "clinic", age={"lookup": "patients"})
        self.apply("Capture", "clinic", drop=["ssn"], hash=["email"], key="hash")

        onnx = self.file(self.folder / "sum.onnx", sum_of("visits"))
        versions = {"v1": {"artifact": onnx}, "v2": {"artifact": onnx, "threads": 2}}
        self.apply(
            "Model", "risk", versions=versions, route={"v1": "100%"}, passThrough=["customer", "ward"], capture={}
        )
        self.apply("Model", "shop", versions={"v1": {"artifact": onnx}}, capture={})
        stored = lambda: listed(json.loads(self.first.run("get", "versions", "-o", "json")))
        eventually("both nodes have every version", lambda: all(len(one["loaded_on"]) == 2 for one in stored()))
        self.own_team = self.first.run(
            "token", "create", "own", "--role", "deployer", "--models", "clinic,risk"
        ).strip()
        self.other_team = self.first.run("token", "create", "shop", "--role", "deployer", "--models", "shop*").strip()
        self.declared.append(("Token", "own"))

    def predict(self, model, rows, person):
        path = f"/v1/models/{model}:predict?id={marked('id', person)}&routing_key={marked('email', person)}"
        status, headers, text = self.second.post(f"{path}&tier={marked('tier', person)}", rows)
        self.assertEqual(status, 200, text)
        return headers["x-starling-decision"]

    def send_feedback(self, *items):
        status, _, text = self.first.post("/v1/feedback", items)
        self.assertEqual(status, 200, text)
        return text

    def send_requests(self):
        """Ada is the person to forget. One request is hers alone, and she shares one with two others."""
        people = ["bob", "ada", "eve"]
        shadowed = "SELECT count(*) AS n FROM shadows WHERE decision = '{}'"

        def with_shadow(rows, person):
            # A busy node drops the copy for the shadow.
            def attempt():
                decision = self.predict("clinic", rows, person)
                return self.first.query(shadowed.format(decision))[0]["n"] and decision

            return eventually("the shadow has answered", attempt)

        self.shared = with_shadow([row(person) for person in people], "group")
        self.send_feedback(
            *({"decision": self.shared, "row": n, "label": marked("label", p)} for n, p in enumerate(people))
        )
        self.decisions = [self.shared]
        for person in people:
            self.decisions.append(with_shadow([row(person)], person))
            self.send_feedback(
                {"decision": self.decisions[-1], "label": marked("label", person), "unit": marked("unit", person)}
            )
        self.predict("clinic", [row("eve", SHADOW_RAISES)], "eve")
        for person in people:
            kept = {"customer": marked("customer", person), "ward": marked("ward", "north")}
            self.predict("risk", [{"visits": n / 50, **kept} for n in range(50)], person)
        for name, text in self.by_every_protocol("bob", 1).items():
            self.assertIn(marked("note", "bob"), text, name)

    def by_every_protocol(self, person, visits):
        """Returns the text of each response."""
        inputs = [{"name": n, "datatype": t, "shape": [1], "data": data} for n, t, data in tensors(person, visits)]
        found = {
            "V2": self.first.post("/v2/models/clinic/infer", {"inputs": inputs})[2],
            "plain JSON": self.second.post("/v1/models/clinic:predict", row(person, visits))[2],
        }
        done = self.second.attempt("predict", "clinic", "--input", "-", text=json.dumps(row(person, visits)))
        found["starling predict"] = done.stdout + done.stderr
        inputs = []
        for name, datatype, data in tensors(person, visits):
            inputs.append(tritonclient.grpc.InferInput(name, [1], datatype))
            inputs[-1].set_data_from_numpy(np.array(data, dtype=object if datatype == "BYTES" else np.float64))
        with tritonclient.grpc.InferenceServerClient(self.first.grpc) as client:
            try:
                found["gRPC"] = str(client.infer("clinic", inputs).get_response())
            except InferenceServerException as error:
                found["gRPC"] = str(error)
            responses = queue.Queue()
            client.start_stream(lambda result, error: responses.put(str(error or result.get_response())))
            client.async_stream_infer("clinic", inputs)
            found["gRPC stream"] = responses.get(timeout=HANG_SECONDS)
        return found

    def provoke_failures(self):
        # The model has a looked-up input, so not even its exception may reach a caller.
        for failure, person, visits in [("exception", "ada", RAISES), ("lookup", "odd", 1), ("no row", "nobody", 1)]:
            for way, text in self.by_every_protocol(person, visits).items():
                self.assertNotIn('"summary"', text, (failure, way))
                self.to_callers[f"{failure} by {way}"] = text
        wrong = marked("ssn", "wrong")
        tensor = {"name": "visits", "datatype": "FP64", "shape": [1], "data": [wrong]}
        for failure, path, body in [
            ("type", "/v1/models/clinic:predict", row("bob", wrong)),
            ("nesting", "/v1/models/clinic:predict", row("bob", {"a": [wrong]})),
            ("tensor", "/v2/models/clinic/infer", {"inputs": [tensor]}),
            ("structure", "/v2/models/clinic/infer", {"inputs": wrong}),
            ("feedback", "/v1/feedback", {"decision": self.shared, "value": wrong}),
            ("crash", "/v1/models/clinic:predict", row("bob", CRASHES)),
        ]:
            status, _, self.to_callers[failure] = self.first.post(path, body)
            self.assertTrue(status != 200 or "invalid" in self.to_callers[failure], failure)
        self.to_callers["syntax"] = self.first.ask("POST", "/v1/models/clinic:predict", f'{{"ssn": {wrong}')[2].decode()
        eventually("the model serves again", lambda: self.first.post("/v1/models/clinic:predict", row("bob"))[0] == 200)

    def run_jobs(self):
        def table(name, rows):
            lines = [json.dumps({**one, "age": 40}) for one in rows]
            return self.file(self.lake / f"{name}.ndjson", "\n".join(lines))

        good = [row("bob")] * 20
        for name, rows, succeeds in [
            ("nightly", [row("ada"), row("eve")], True),
            ("bad-cells", good + [row("bob", marked("ssn", "cell"))] * 3, False),
            ("exceptions", good + [row("bob", RAISES)] * 3, False),
        ]:
            places = {"from": table(name, rows), "to": f"{self.lake}/{name}/"}
            self.apply("Job", name, model="clinic", **places, maxErrors=1, capture=True)
            done = self.first.attempt("job", "run", name, "--wait")
            self.assertEqual(done.returncode == 0, succeeds, done.stderr)
            self.to_callers[f"job {name}"] = done.stdout + done.stderr

        places = {"from": self.kafka.topic("visits"), "to": self.kafka.topic("scores")}
        self.kafka.topic("scores.dead-letters")
        rows = [row("ada"), row("eve"), row("bob", RAISES), row("bob", marked("ssn", "message"))]
        self.kafka.write("visits", [(marked("email", "key"), json.dumps(one), {}) for one in rows])
        self.apply("Job", "stream", model="clinic", **places)
        self.assertEqual([len(self.kafka.read(topic, 2)) for topic in ("scores", "scores.dead-letters")], [2, 2])

    def declare_the_rest(self):
        self.apply("Ranking", "unused", items="item", top=3)
        self.apply("Envelope", "unused", request="data")
        self.apply("VersionRetention", "unused", keep=2)
        self.apply("Team", "unused", models=["unused*"])
        self.apply("Env", "unused", REGION="eu")
        self.apply("MlServer", "unused", output="predict")
        self.apply("Remote", "unused", model="clinic", url="http://127.0.0.1:1/score", format="row")
        self.apply("Factors", "risk", background="SELECT * FROM risk")
        self.first.run(
            "drift", "risk", "--reference", self.file(self.lake / "training.csv", "visits\n" + "1\n2\n" * 100)
        )
        self.declared.append(("DriftReference", "risk.v1"))
        labels = self.file(self.lake / "labels.csv", f"customer,label,time\nc,1,{marked('ssn', 'time')}\n")
        self.apply("Quality", "risk", labels="feedback", score="score", segments=["ward"])
        self.apply(
            "Quality",
            "clinic",
            score="score",
            labels={"from": labels, "column": "label", "by": "customer", "time": "time"},
        )
        self.apply("Contact", "pager", webhook={"url": f"http://127.0.0.1:{free_port()}"})
        self.apply("Alert", "coverage", when={"signal": "labelCoverage", "below": "90%"}, notify=["pager"])
        self.apply("Alert", "jobs", when={"signal": "jobFailed"})
        self.apply(
            "Silence",
            "quiet",
            alert="coverage",
            until="2100-01-01T00:00:00Z",
            only=f"segment risk v1 ward={marked('ward', 'south')}",
        )
        canary = {"steps": [{"weight": "10%", "pause": "1h"}, {"weight": "100%"}]}
        self.apply("Template", "careful", strategy={"canary": canary})
        self.apply(
            "Automation",
            "retrain",
            when={"webhook": {}},
            do={"push": {"model": "risk", "from": f"https://127.0.0.1:{free_port()}/{MARK}-ward.onnx"}},
        )
        shown = lambda *words: self.first.run("describe", *words)
        eventually("the alert names a segment", lambda: marked("ward", "north") in shown("alert", "coverage"))
        eventually("the alert names the jobs", lambda: "bad-cells" in shown("alert", "jobs"))
        eventually("the background is drawn", lambda: "ready" in self.first.run("get", "factors"))
        self.apply("Rollout", "risk-v2", model="risk", **{"from": "v1", "to": "v2"}, strategy={"canary": canary})

    def search_disks(self):
        self.first.query("SELECT count(*) FROM clinic")
        on_disk = files(*(node.data for node in self.nodes))
        self.assertTrue(places_with(marked("note", "ada"), on_disk), "the search can read the inference log")
        self.assertEqual(places_with(PROTECTED, on_disk), {})
        # The values of segments are documented to be in alerts.
        personal = f"{MARK}-(?!ward)"
        self.assertEqual(
            places_with(personal, {path: text for path, text in on_disk.items() if "/record/" not in path}), {}
        )
        backup = self.folder / "backup.tar"
        self.second.run("cluster", "backup", backup)
        self.assertEqual(places_with(personal, {"backup": text_of(backup.read_bytes())}), {})

    def responses(self, token, node):
        models, names = ["clinic", "risk"], sorted({name for _, name in self.declared})
        values = [{"kind": kind, "name": name} for kind, name in self.declared]
        values += [{"kind": kind} for kind in {kind for kind, _ in self.declared}]
        values += [{field: name} for name in names for field in ("name", "about", "job")]
        values += [{"model": model} for model in models] + [{"model": model, "version": "v1"} for model in models]
        values += [{"about": kind} for kind in ("model", "version", "segment", "model clinic", "version clinic v1")]
        values += [{"decision": decision} for decision in self.decisions]
        values += [{"name": "patients", "id": [marked("customer", "odd")]}]
        alerts = [{"signal": "labelCoverage", "below": "90%"}, {"signal": "jobFailed"}]
        alert = {"apiVersion": "starling/v1", "kind": "Alert", "metadata": {"name": "trial"}}
        values += [{"document": json.dumps({**alert, "spec": {"when": when}})} for when in alerts]
        found = grpc_responses(node, token, values)

        paths = ["/ui/", "/ui/events", "/ui/logs", "/openapi.json", "/v2/models/stats", "/ui/rollouts/risk-v2"]
        paths += [
            f"/ui/models/{model}{page}" for model in models for page in ("", "/quality", "/drift", "/factors", "/try")
        ]
        paths += [f"/ui/{kind.lower()}s/{name}" for kind, name in self.declared if kind in ("Job", "Alert")]
        paths += [f"/ui/resources/{kind.lower()}" for kind, _ in self.declared]
        paths += [f"/ui/decisions/{self.shared}", "/v1/models/clinic/openapi.json"]
        found |= http_responses(node, token, paths)
        for other in self.nodes:
            found[f"/metrics of {other.node_id()}"] = http_responses(other, token, [])["/metrics"]
        for table in ["clinic", "risk", "predictions", "labels", "feedback", "shadows", "events"]:
            done = node.attempt("query", f"SELECT * FROM {table}", "-o", "json", token=token)
            found[f"table {table}"] = done.stdout + done.stderr
        return found

    def own_team_sees_its_data(self):
        seen = self.responses(self.own_team, self.first)
        for place, value in [
            ("table clinic", marked("note", "ada")),
            ("table shadows", marked("note", "ada")),
            ("table feedback", marked("label", "ada")),
            ("ShadowExamples {'name': 'clinic'}", marked("note", "ada")),
            ("ListErrors {'model': 'clinic'}", "cannot score"),
            ("Logs {}", marked("ssn", "cell")),
            (f"/metrics of {self.first.node_id()}", marked("ward", "north")),
        ]:
            self.assertIn(value, seen[place], place)
        may_quote = ("Logs", "/ui/logs", "/ui/nodes/", "ListErrors", "Quality", "/ui/models/clinic")
        self.assertEqual(
            places_with(PROTECTED, {at: text for at, text in seen.items() if not at.startswith(may_quote)}), {}
        )
        # Other teams keep the names and the numbers.
        job = json.loads(self.first.attempt("get", "job", "bad-cells", "-o", "json", token=self.other_team).stdout)
        self.assertIn("failed", json.dumps(job))
        series = lambda token: {
            line.rpartition(" ")[0] for line in http_responses(self.first, token, [])["/metrics"].splitlines()
        }
        before, limited, after = series(None), series(self.other_team), series(None)
        # Drift, quality, CPU and memory are a model's data.
        usage = "starling_version_(cpu_seconds_total|memory_bytes)"
        of_data = re.compile(f'{MARK}|quality|{usage}|alert="coverage"|signal="({DATA_SIGNALS})"')
        self.assertEqual([line for line in limited if re.match(f'{usage}.*model="clinic"', line)], [])
        self.assertEqual([line for line in (before & after) - limited if not of_data.search(line)], [])
        self.assertEqual([line for line in limited if "labelCoverage" in line or 'alert="coverage"' in line], [])

    def forget_one_person(self):
        def rows_of_others():
            tables = ["clinic", "risk", "labels", "feedback", "shadows"]
            rows = (json.dumps(one) for table in tables for one in self.first.query(f"SELECT * FROM {table}"))
            return sorted(one for one in rows if "-ada" not in one)

        before, erased = rows_of_others(), {}
        for model in ("clinic", "risk"):
            said = self.second.run("forget", model, "--where", f"kept.customer = '{marked('customer', 'ada')}'")
            for name, _, count in (line.rpartition(": ") for line in said.splitlines()[1:]):
                erased[name] = erased.get(name, False) or int(count) > 0
        self.assertEqual(erased, STORES)
        self.assertEqual(places_with(f"{MARK}-[a-z]+-ada", files(*(node.data for node in self.nodes))), {})
        seen = {
            at: text
            for at, text in self.responses(None, self.first).items()
            if not at.startswith(("Logs", "/ui/logs", "/ui/nodes/"))
        }
        self.assertEqual(places_with(f"{MARK}-[a-z]+-ada", seen), {})
        self.assertEqual(rows_of_others(), before)
        left = f"SELECT labels.label FROM clinic JOIN labels USING (decision, row) WHERE clinic.decision = '{self.shared}' ORDER BY 1"
        self.assertEqual(self.first.query(left), [{"label": marked("label", person)} for person in ("bob", "eve")])


class JobErrors(unittest.TestCase):
    def test_cells_in_messages_about_columns_stay_out_of_the_raft_log_and_backups(self):
        lake = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-privacy-")))
        node = Node("--job-places", lake)
        self.addCleanup(node.stop)
        node.serve("named", "v1", sum_of("age", "income"))
        node.serve("matrix", "v1", onnx_file.identity([("x", "y", "FP32", [-1, 2])]))
        node.serve("text", "v1", onnx_file.identity([("x", "y", "BYTES", [-1])]))
        # Without a header, the first row is taken for the names of the columns.
        headless = "{},north,gold\nother,south,basic\n"
        failing = {
            "unclear": ("987.654", "age;income\n40;{0}\n41;{0}\n", {"model": "named"}),
            "doubtful": (f"{MARK}-a", "id,age,income\n1,40,10\n2,41,{}\n3,42,30\n4,43,40\n", {"model": "matrix"}),
            "headless": (f"{MARK}-b", headless, {"model": "named"}),
            "kept": (f"{MARK}-c", headless, {"model": "text", "keep": ["customer"]}),
        }

        def run(job, cell, table, spec):
            (lake / f"{job}.csv").write_text(table.format(cell))
            node.apply("Job", job, {**spec, "from": lake / f"{job}.csv", "to": f"{lake}/{job}/"})
            return node.attempt("job", "run", job, "--wait")

        for job, case in failing.items():
            done = run(job, *case)
            self.assertEqual((done.returncode != 0, "column" in done.stderr), (True, True), done.stderr)
        # A run that succeeds stores which columns feed the model.
        done = run("succeeds", f"{MARK}-d", "{}\nother\n", {"model": "text"})
        self.assertEqual(done.returncode, 0, done.stderr)
        # It also stores where its bad rows are, as does a run that fails for one.
        untidy = "age,income\n" + "40,10\n" * 20 + "41,{}\n"
        for job, allowed in {"skips": 1, "stops": 0}.items():
            done = run(job, f"{MARK}-{job}", untidy, {"model": "named", "maxErrors": allowed})
            self.assertEqual(done.returncode, 1 - allowed, done.stderr)
            self.assertIn(f"{job}.csv, line 22, column 'income'", node.run("get", "jobs", job, "-o", "json"))

        node.run("cluster", "backup", lake / "backup.tar")
        stored = {**files(node.data), "backup": text_of((lake / "backup.tar").read_bytes())}
        self.assertEqual(places_with(rf"{MARK}-|987\.654", {**stored, "events": node.run("events")}), {})
        logs = node.run("logs")
        for cell, _, _ in failing.values():
            self.assertIn(cell, logs)


if __name__ == "__main__":
    unittest.main()
