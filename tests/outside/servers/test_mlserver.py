"""A repository is imported from a real MLServer, and the same callers ask both servers."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import textwrap
import unittest
import urllib.error
import urllib.request
from pathlib import Path
from unittest import mock

import catboost
import joblib
import lightgbm
import mlflow
import numpy
import pandas
import xgboost
from ports import free_port
from sklearn.cluster import KMeans
from sklearn.compose import make_column_transformer
from sklearn.linear_model import LinearRegression, LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

from node import HANG_SECONDS, ROOT, Node, contents_under, eventually, kill_with_descendants

PAGE = ROOT / "docs/background/migrating-from-mlserver.md"
WITH_MLSERVER = os.pathsep.join(
    [str(ROOT / ".cache/mlserver"), str(ROOT / ".cache/mlserver-runtimes"), os.environ.get("PYTHONPATH", "")]
)
X = numpy.random.default_rng(194).normal(size=(120, 3)).round(2)
TABLE = pandas.DataFrame(X, columns=["depth", "width", "age"])
MIXED = TABLE.assign(soil=numpy.where(X[:, 1] > 0, "clay", "sand"))
IS_DEEP = (X[:, 0] > X[:, 2]) * 1
SKLEARN = "mlserver_sklearn.SKLearnModel"
CLASSES = {
    "doubled": """
        class Model(MLModel):
            @decode_args
            async def predict(self, sizes: numpy.ndarray) -> numpy.ndarray:
                return sizes * 2
        """,
    "letters": """
        class Model(MLModel):
            async def predict(self, payload):
                text = payload.inputs[0].data[0]
                if not text:
                    raise errors.InferenceError("the text is empty")
                if text == "die" and not os.path.exists(self.settings.parameters.extra["mark"]):
                    open(self.settings.parameters.extra["mark"], "w").close()
                    os._exit(1)
                if text == "fail":
                    raise ValueError("no such word")
                data = [len(text)] if isinstance(text, str) else list(text)
                return reply(self, "counts", [len(data)], "INT32", data)
        """,
    "objects": """
        import shared

        class Model(MLModel):
            async def predict(self, payload):
                return reply(self, "echo", [1], "BYTES", [{"got": payload.inputs[0].data[0], "unit": shared.UNIT}])
        """,
    "headers": """
        class Model(MLModel):
            async def predict(self, payload):
                own = {name: value for name, value in payload.parameters.headers.items() if name.startswith(("x-", "auth"))}
                return reply(self, "headers", [1], "BYTES", [json.dumps(own, sort_keys=True).encode()])
        """,
}
CLASS_HEAD = """
import json, os, numpy
from mlserver import MLModel, errors, types
from mlserver.codecs import decode_args

def reply(model, name, shape, datatype, data):
    output = types.ResponseOutput(name=name, shape=shape, datatype=datatype, data=data)
    return types.InferenceResponse(model_name=model.name, outputs=[output])
"""


def tensor(name, values, datatype="FP64", **more):
    values = numpy.asarray(values)
    return {"name": name, "shape": list(values.shape), "datatype": datatype, "data": values.ravel().tolist(), **more}


def one(*arguments, outputs=(), **more):
    return {"inputs": [tensor(*arguments, **more)], "outputs": [{"name": name} for name in outputs]}


def table(frame):
    def column(name):
        if frame[name].dtype == object:
            return tensor(name, frame[[name]], "BYTES", parameters={"content_type": "str"})
        return tensor(name, frame[[name]])

    return {"inputs": [column(name) for name in frame], "parameters": {"content_type": "pd"}}


def settings(path, implementation, name=None, **parameters):
    (repository / path).mkdir(parents=True)
    named = {"name": name} if name else {}
    document = {**named, "implementation": implementation, "parameters": parameters}
    (repository / path / "model-settings.json").write_text(json.dumps(document))
    return repository / path


def write_mlflow_models():
    class Columns(mlflow.pyfunc.PythonModel):
        def __init__(self, as_dict):
            self.as_dict = as_dict

        def predict(self, context, model_input, params=None):
            found = {"label": model_input.depth.to_numpy() * 2, "size": model_input.width.to_numpy() + 1}
            return found if self.as_dict else model_input[[]].assign(**found, kind="pit")

    options = {"input_example": TABLE[:3], "pip_requirements": []}
    runtime = "mlserver_mlflow.MLflowRuntime"
    fitted = LogisticRegression().fit(TABLE, IS_DEEP)
    mlflow.sklearn.save_model(
        fitted, settings("flow", runtime, uri="saved") / "saved", serialization_format="cloudpickle", **options
    )
    for name, as_dict in ("flow-table", False), ("flow-dict", True):
        mlflow.pyfunc.save_model(
            settings(name, runtime, uri="saved") / "saved", python_model=Columns(as_dict), **options
        )


def write_repository():
    joblib.dump(LogisticRegression().fit(TABLE, IS_DEEP), settings("named", SKLEARN, version="v0.3") / "model.joblib")
    words = numpy.array(["flat", "deep"])[IS_DEEP]
    folder = settings("unnamed", SKLEARN, uri="./fitted.bin")
    joblib.dump(make_pipeline(StandardScaler(), LogisticRegression()).fit(X, words), folder / "fitted.bin", ("gzip", 3))
    (folder / ".env").write_text("KEY=kept-at-home")
    folder = settings("shares", SKLEARN, extra={"predict_fn": "predict_proba"})
    joblib.dump(LogisticRegression().fit(X, IS_DEEP), folder / "model.pkl")
    columns = make_column_transformer((OneHotEncoder(), ["soil"]), (StandardScaler(), list(TABLE)))
    joblib.dump(
        make_pipeline(columns, LinearRegression()).fit(MIXED, X[:, 0]), settings("mixed", SKLEARN) / "model.joblib"
    )
    joblib.dump(KMeans(2, random_state=0).fit(X), settings("groups", SKLEARN) / "model.joblib")
    for version in 2, 10:
        folder = settings(f"slope/{version}", SKLEARN, "slope", version=str(version))
        joblib.dump(LinearRegression().fit(X, X[:, 0] * version), folder / "model.joblib")

    folder = settings("xgb", "mlserver_xgboost.XGBoostModel")
    xgboost.XGBClassifier(n_estimators=4).fit(X, IS_DEEP).save_model(folder / "model.json")
    folder = settings("lgbm", "mlserver_lightgbm.LightGBMModel")
    lightgbm.train({"objective": "binary", "verbose": -1}, lightgbm.Dataset(X, IS_DEEP), 4).save_model(
        folder / "model.bst"
    )
    folder = settings("cat", "mlserver_catboost.CatboostModel")
    catboost.CatBoostClassifier(4, verbose=0, allow_writing_files=False).fit(X, IS_DEEP).save_model(
        str(folder / "model.cbm")
    )
    write_mlflow_models()

    (repository / "shared.py").write_text("UNIT = 'cm'")
    for name, code in CLASSES.items():
        folder = settings(name, f"{name}_model.Model", extra={"mark": str(repository.parent / "has-died")})
        (folder / f"{name}_model.py").write_text(CLASS_HEAD + textwrap.dedent(code))
    (repository / "doubled/model.onnx").write_text("not the model")


class MlServer:
    def __init__(self):
        ports = {name: free_port() for name in ("HTTP", "GRPC", "METRICS")}
        variables = {f"MLSERVER_{name}_PORT": str(port) for name, port in ports.items()}
        variables |= {"MLSERVER_HOST": "127.0.0.1", "MLSERVER_PARALLEL_WORKERS": "0", "PYTHONPATH": WITH_MLSERVER}
        self.rest, self.grpc = (f"127.0.0.1:{ports[name]}" for name in ("HTTP", "GRPC"))
        self.log = repository.parent / "mlserver.log"
        command = [sys.executable, "-c", "from mlserver.cli import main; main()", "start", repository]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                command, env=os.environ | variables, cwd=repository.parent, stdout=log, stderr=log
            )
        unittest.addModuleCleanup(kill_with_descendants, self.process.pid)

    def is_ready(self):
        assert self.process.poll() is None, self.log.read_text()
        try:
            index = post(self, "/v2/repository/index", {})[1]
        except OSError:
            return False
        return [it["state"] for it in index] == ["READY"] * len(list(repository.rglob("model-settings.json")))


def start_node(*flags, has_mlserver=True):
    with mock.patch.dict(os.environ, {"PYTHONPATH": WITH_MLSERVER} if has_mlserver else {}):
        started = Node(*flags)
    unittest.addModuleCleanup(started.stop)
    eventually("the setting is known", lambda: started.attempt("get", "mlservers").returncode == 0)
    return started


def import_into(target, path, *flags):
    return target.run("model", "import-mlserver", repository / path, *flags, limit_seconds=10 * HANG_SECONDS)


def setUpModule():
    global repository, old, node, caller
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-mlserver-")))
    repository = folder / "models"
    variables = {
        "STARLING_PYTHON": sys.executable,
        "STARLING_PYTHON_ENV": "PYTHONPATH",
        "MLFLOW_TRACKING_URI": (folder / "mlruns").as_uri(),
        "MLFLOW_DISABLE_TELEMETRY": "true",
    }
    unittest.enterModuleContext(mock.patch.dict(os.environ, variables))
    write_repository()
    old = MlServer()
    command = [sys.executable, ROOT / "tests/support/mlserver_caller.py"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    caller = unittest.enterModuleContext(
        subprocess.Popen(command, env=os.environ | {"PYTHONPATH": WITH_MLSERVER}, **pipes)
    )
    node = start_node()
    import_into(node, "")
    eventually("MLServer is ready", old.is_ready)


def post(server, path, body, headers=None):
    headers = {"content-type": "application/json", **(headers or {})}
    request = urllib.request.Request(f"http://{server.rest}{path}", json.dumps(body).encode(), headers)
    try:
        with urllib.request.urlopen(request, timeout=HANG_SECONDS) as response:
            return response.status, json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            return error.code, {"error": error.read().decode()}


def by_caller(**call):
    print(json.dumps(call), file=caller.stdin, flush=True)
    return json.loads(caller.stdout.readline())


def ask(server, path, request, transport="rest", headers=None):
    if transport == "rest":
        return post(server, f"/v2/models/{path}/infer", request, headers)
    model, _, version = path.partition("/versions/")
    target = {"address": server.grpc, "model": model, "version": version or None}
    return by_caller(**target, request=request, is_raw=transport == "raw", headers=headers or {})


def content_type(part):
    return (part.get("parameters") or {}).get("content_type")


def seen(answer):
    """What a caller reads in a response."""
    status, body = answer
    if "outputs" not in body:
        return status, body

    def output(it):
        data = [round(value, 4) if isinstance(value, float) else value for value in it["data"]]
        return it["name"], it["shape"], it["datatype"], content_type(it), data

    return status, content_type(body), body.get("is_raw"), [output(it) for it in body["outputs"]]


def shadow_counts(target, model):
    traffic = json.loads(target.run("get", "routes", model, "-o", "json"))[0]["shadow_traffic"]
    return {key: sum(it[key] for it in traffic) for key in ("compared", "agreed", "declined")}


ROWS = X[:4]
EVERY_TRANSPORT = ("rest", "typed", "raw")
CALLS = [
    ("named", one("predict", ROWS)),
    ("named/versions/v0.3", one("input-0", ROWS, "FP32", outputs=["predict_proba", "predict"])),
    ("named", table(TABLE[:4])),
    ("named", one("x", [[1, 2, 3]], "INT32", parameters={"content_type": "np"})),
    ("unnamed", one("anything", ROWS)),
    ("unnamed", table(TABLE[:4])),
    ("shares", one("x", ROWS)),
    ("shares", one("x", ROWS, outputs=["predict"])),
    ("mixed", table(MIXED[:4])),
    ("mixed", table(MIXED[:1].assign(note="unused"))),
    ("groups", one("x", ROWS)),
    ("slope", one("x", ROWS)),
    ("slope/versions/2", one("x", ROWS)),
    ("xgb", one("x", ROWS, "FP32", outputs=["predict", "predict_proba"])),
    ("lgbm", one("x", ROWS)),
    ("cat", one("x", ROWS)),
    ("flow", table(TABLE[:4])),
    ("flow-table", table(TABLE[:4])),
    ("flow-dict", table(TABLE[:4])),
    ("doubled", one("sizes", ROWS)),
]


class Callers(unittest.TestCase):
    maxDiff = None

    def assert_same(self, path, request, transport="rest", server=None):
        wanted = ask(old, path, request, transport)
        self.assertIn("outputs", wanted[1], wanted)
        found = ask(server or node, path, request, transport)
        self.assertEqual(seen(found), seen(wanted))
        return found[1], wanted[1]

    def test_callers_get_mlservers_answers(self):
        for number, (path, request) in enumerate(CALLS):
            for transport in EVERY_TRANSPORT:
                with self.subTest(number=number, path=path, transport=transport):
                    self.assert_same(path, request, transport)

    def test_codecs_decode_the_same_values(self):
        for path, request in ("unnamed", one("x", ROWS)), ("flow-table", table(TABLE[:4])):
            found, wanted = self.assert_same(path, request)
            self.assertEqual(by_caller(response=found), by_caller(response=wanted))

    def test_data_and_shapes_are_read_as_mlserver_reads_them(self):
        matrix = tensor("x", ROWS)
        for changes in {"shape": [-1, 3]}, {"data": ROWS.reshape(2, 6).tolist()}, {"data": ROWS.tolist()}:
            self.assert_same("named", {"inputs": [matrix | changes]})
        request = table(MIXED[:1])
        request["inputs"][3] |= {"shape": [4]}
        self.assert_same("mixed", request)

        for column in request["inputs"]:
            column |= {"data": column["data"][0], "shape": [1]}
        self.assertEqual(seen(ask(node, "mixed", request)), seen(ask(old, "mixed", table(MIXED[:1]))))

    def test_what_would_be_read_differently_is_refused(self):
        uneven = table(TABLE[:4])
        uneven["inputs"][0] = tensor("depth", [[1.0]])
        for path, request, words in [
            ("named", uneven, "different lengths"),
            ("named", one("x", ROWS, parameters={"content_type": "base64"}), "--keep-runtimes"),
            ("groups", one("x", ROWS, outputs=["transform"]), "--keep-runtimes"),
            ("slope", one("x", ROWS, outputs=["predict_proba"]), "predict_proba"),
            ("mixed", table(MIXED[:4].rename(columns={"age": "years"})), "years|age"),
        ]:
            for transport, refused in ("rest", 400), ("typed", "INVALID_ARGUMENT"):
                with self.subTest(words=words, transport=transport):
                    status, body = ask(node, path, request, transport)
                    self.assertEqual(status, refused)
                    self.assertRegex(body["error"], words)

    def test_versions_are_mlservers_and_never_ordinals(self):
        self.assertEqual(ask(node, "slope", one("x", ROWS))[1]["model_version"], "10")
        self.assertEqual(ask(node, "slope/versions/1", one("x", ROWS))[0], 404)
        self.assertEqual(json.loads(node.ask("GET", "/v2/models/slope/versions/2")[2])["versions"], ["2", "10"])
        self.assertEqual(node.ask("GET", "/v2/models/slope/versions/10/ready")[0], 200)
        index = post(node, "/v2/repository/index", {})[1]
        self.assertEqual([it["version"] for it in index if it["name"] == "slope"], ["2", "10"])

        own = one("input", ROWS) | {"parameters": {"starling_mlserver": False}}
        body = ask(node, "slope/versions/1", own)[1]
        self.assertEqual((body["model_version"], body["outputs"][0]["name"]), ("1", "output"))
        self.assertEqual(ask(node, "xgb", one("x", ROWS, outputs=["label"]))[1]["outputs"][0]["name"], "label")

    def test_a_class_gets_the_whole_request(self):
        text = {"name": "text", "shape": [99], "datatype": "BYTES"}
        request = {"id": "7", "inputs": [text | {"data": ["sequoia"]}]}
        self.assertEqual(ask(node, "letters", request), ask(old, "letters", request))
        self.assert_same("letters", {"inputs": [text | {"data": ["\xff\xfe"], "shape": [1]}]}, "typed")
        self.assert_same("objects", {"inputs": [text | {"data": [{"depth": [1, None]}]}]})

        status, body = ask(node, "letters", {"inputs": [text | {"data": [""]}]})
        self.assertEqual((status, "the text is empty" in body["error"]), (400, True))
        self.assertEqual(ask(node, "letters", {"inputs": [text | {"data": ["fail"]}]})[0], 500)
        self.assertEqual(ask(node, "letters", {"no": "inputs"})[0], 400)
        self.assertEqual(post(node, "/v1/models/letters:predict", {"text": "a"})[0], 400)
        for command in ("describe", "model", "letters"), ("get", "versions", "letters"):
            node.run(*command)
        self.assertEqual(node.ask("GET", "/v2/models/letters")[0], 200)

    def test_a_class_that_is_not_ready_is_refused(self):
        folder = repository.parent / "unready"
        folder.mkdir()
        (folder / "model-settings.json").write_text('{"implementation": "unready.Model"}')
        code = "class Model(MLModel):\n    async def load(self):\n        return False"
        (folder / "unready.py").write_text(CLASS_HEAD + code)
        self.assertIn("`load` returned False", node.attempt("model", "import-mlserver", folder).stderr)

    def test_a_class_whose_process_dies_answers_again(self):
        request = one("text", ["die"], "BYTES")
        eventually("the class answers", lambda: ask(node, "letters", request)[0] == 200)
        self.assertTrue((repository.parent / "has-died").exists())

    def test_no_class_or_server_gets_the_callers_token(self):
        target = start_node()
        token = re.search(r"\S{30,}", target.run("token", "create", "app", "--role", "deployer"))[0]
        refused = target.attempt("model", "import-mlserver", repository / "headers", token=token)
        self.assertEqual(refused.returncode, 1, refused.stderr)

        sent = {
            "authorization": f"Bearer {token}",
            "x-forwarded-access-token": token,
            "x-who": token,
            "x-region": "north",
        }
        for flags in ["--shadow-of", f"http://{old.rest}", "--grpc-port", old.grpc.split(":")[1]], []:
            import_into(target, "headers", *flags)
            for transport in "rest", "typed":
                status, body = ask(target, "headers", one("x", [1.0]), transport, sent)
                self.assertIn("outputs", body, status)
                got = json.loads(body["outputs"][0]["data"][0])
                self.assertEqual(got["x-region"], "north")
                self.assertNotIn(token, str(got))

    def test_a_node_without_mlserver_serves_a_pipeline_and_its_releases(self):
        target = start_node(has_mlserver=False)
        imported = target.attempt("model", "import-mlserver", repository / "unnamed")
        self.assertIn(".env is not uploaded", imported.stderr)
        self.assertNotIn(b"kept-at-home", b"".join(contents_under(target.data).values()))
        self.assert_same("unnamed", one("x", ROWS), server=target)
        self.assertIn("native", target.run("describe", "model", "unnamed"))

        retrained = LogisticRegression().fit(X, numpy.array(["deep", "flat"])[IS_DEEP])
        joblib.dump(retrained, repository.parent / "retrained.joblib")
        target.serve("unnamed", "v2", repository.parent / "retrained.joblib")
        import_into(target, "unnamed")
        body = ask(target, "unnamed", one("x", ROWS))[1]
        self.assertEqual((body["model_version"], body["outputs"][0]["data"]), ("v2", retrained.predict(ROWS).tolist()))

    def test_a_node_forwards_the_request_of_a_class(self):
        first = start_node()
        import_into(first, "doubled")
        second = start_node("--join", first.peer)
        first.apply("Model", "doubled", {"placement": {"replicas": 1}})

        def is_forwarded():
            answers = [it.post("/v2/models/doubled/infer", one("sizes", ROWS))[1] for it in (first, second)]
            return answers[0]["x-starling-node"] == answers[1]["x-starling-node"] is not None

        eventually("one node has the class", is_forwarded)
        for server in first, second:
            for transport in "rest", "raw":
                self.assert_same("doubled", one("sizes", ROWS), transport, server)

    def test_a_release_of_a_class_keeps_its_settings(self):
        target = start_node()
        import_into(target, "doubled")
        folder = shutil.copytree(repository / "doubled", repository.parent / "tripled")
        code = folder / "doubled_model.py"
        code.write_text(code.read_text().replace("* 2", "* 3"))
        TABLE.to_csv(repository.parent / "sample.csv", index=False)
        refused = target.attempt("release", "doubled", folder, "--sample", repository.parent / "sample.csv")
        self.assertIn("a class takes no `sample`", refused.stderr)
        (repository.parent / "bare").mkdir()
        shutil.copy(code, repository.parent / "bare")
        self.assertIn("--default-settings", target.attempt("release", "doubled", repository.parent / "bare").stderr)

        target.run("release", "doubled", folder, "--label", "v2")
        found = ask(target, "doubled/versions/v2", one("sizes", [[2.0]]))[1]
        self.assertEqual(found["outputs"][0]["data"], [6.0])

    def test_dropped_values_are_in_no_table_or_example(self):
        target = start_node()
        import_into(target, "slope")
        shadow = {"version": "version-2", "comparison": {"tolerance": {}}}
        target.apply("Model", "slope", {"capture": {"drop": ["secret?", "width?", "predict?"]}, "shadows": [shadow]})
        marked = numpy.full((1, 3), 73519.0)

        def is_logged():
            for request in one("secret", marked), table(pandas.DataFrame(marked, columns=list(TABLE))):
                self.assertEqual(ask(target, "slope", request)[0], 200)
            return shadow_counts(target, "slope")["compared"] and target.attempt("query", "SELECT * FROM slope").stdout

        eventually("requests are logged and compared", is_logged)
        eventually("rows are logged", lambda: len(target.query("SELECT * FROM slope")) >= 2)
        examples = target.run("rollout", "examples", "slope", "-o", "json")
        self.assertIn("differences", examples)
        self.assertNotRegex(str(target.query("SELECT * FROM slope")) + examples, r"73519\.|735190\.|735189\.")

    def test_the_pages_commands_prove_the_move(self):
        target = start_node()
        models = repository.parent / "moved"
        for name in "named", "slope", "doubled", "flow-table":
            shutil.copytree(repository / name, models / name)
        block = re.search(r"```sh\n(.*?)```", PAGE.read_text(), re.DOTALL)[1]
        block = block.replace("mlserver:8080", old.rest).replace("8081", old.grpc.split(":")[1])
        commands = [
            [models if word == "models" else word for word in shlex.split(line)[1:]] for line in block.splitlines()
        ]
        calls = [(path, it) for path, it in CALLS if path.split("/")[0] in os.listdir(models)]

        self.assertIn("kind: Model", target.run(*commands[0]))
        target.run(*commands[1], limit_seconds=10 * HANG_SECONDS)

        def is_compared(model):
            own = [call for call in calls if call[0].split("/")[0] == model]
            for path, request in own:
                for transport in EVERY_TRANSPORT:
                    self.assert_same(path, request, transport, target)
            return shadow_counts(target, model)["compared"] >= 3 * len(own)

        for model in os.listdir(models):
            eventually(f"{model} is compared", lambda model=model: is_compared(model))
            counts = shadow_counts(target, model)
            self.assertEqual((counts["agreed"], counts["declined"]), (counts["compared"], 0), model)

        def is_declined():
            self.assert_same("named", one("x", ROWS, parameters={"content_type": "unheard-of"}), server=target)
            return shadow_counts(target, "named")["declined"]

        eventually("a caller that only MLServer accepts is counted", is_declined)

        target.apply("Model", "slope", {"shadows": [{"version": "version-2", "comparison": {"tolerance": {}}}]})

        def disagrees():
            ask(target, "slope", one("x", ROWS))
            counts = shadow_counts(target, "slope")
            return counts["compared"] > counts["agreed"]

        eventually("another model disagrees", disagrees)

        for command in commands[2:]:
            target.run(*command, limit_seconds=10 * HANG_SECONDS)
        self.assertNotRegex(target.run("get", "routes"), r"mlserver-\S+ +100%")
        for path, request in calls:
            self.assert_same(path, request, server=target)

    def test_a_shadow_ignores_requests_for_an_older_version(self):
        target = start_node()
        import_into(target, "slope", "--shadow-of", f"http://{old.rest}", "--grpc-port", old.grpc.split(":")[1])
        request = one("x", ROWS)
        self.assertNotEqual(seen(ask(old, "slope/versions/2", request)), seen(ask(old, "slope", request)))

        # The older version is first, so its copies would be counted before the others.
        for path in "slope/versions/2", "slope/versions/10", "slope":
            for transport in EVERY_TRANSPORT:
                self.assert_same(path, request, transport, target)

        def finished():
            traffic = json.loads(target.run("get", "routes", "slope", "-o", "json"))[0]["shadow_traffic"]
            return sum(it["compared"] + sum(it["dropped"].values()) for it in traffic)

        eventually("the copies are counted", lambda: finished() >= 2 * len(EVERY_TRANSPORT))
        self.assertEqual(finished(), 2 * len(EVERY_TRANSPORT))
        counts = shadow_counts(target, "slope")
        self.assertEqual((counts["agreed"], counts["declined"]), (counts["compared"], 0))

    def test_grpc_needs_the_port_of_the_running_server(self):
        target = start_node()
        import_into(target, "xgb", "--shadow-of", f"http://{old.rest}")
        self.assertEqual(ask(target, "xgb", one("x", ROWS), "typed")[0], "UNIMPLEMENTED")

    def test_a_remote_version_has_the_outputs_that_the_server_really_gives(self):
        TABLE[:3].to_csv(repository.parent / "rows.csv", index=False)
        version = {"remote": {"url": f"http://{old.rest}/v2/models/flow", "format": "v2"}}
        version["sample"] = repository.parent / "rows.csv"
        applied = node.apply("Model", "in-front", {"versions": {"old": version}, "route": {"old": "100%"}})
        self.assertIn("answers with 'output-1'", applied.stderr)
        self.assertEqual(post(node, "/v1/models/in-front:predict", TABLE[:2].to_dict("records"))[0], 200)

    def test_the_runtimes_can_be_kept(self):
        target = start_node()
        import_into(target, "groups", "--keep-runtimes")
        self.assert_same("groups", one("x", ROWS, outputs=["transform"]), server=target)

    def test_the_pages_wrapper_serves_a_class_of_seldon(self):
        folder = repository.parent / "iris"
        folder.mkdir()
        (folder / "model.py").write_text(re.search(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)[1])
        (folder / "Iris.py").write_text("class Iris:\n    def predict(self, X, names):\n        return X[:, :2] + 1")
        node.serve("iris", "v1", folder)
        node.apply("Model", "iris", {"envelope": {"request": "data.ndarray", "response": "data.ndarray"}})
        answer = lambda: post(node, "/v1/models/iris:predict", {"data": {"ndarray": [[1, 2, 3, 4]]}})
        eventually("the envelope applies", lambda: answer() == (200, {"data": {"ndarray": [[2, 3]]}}))
