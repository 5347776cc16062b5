"""Sends untidy rows by every way in, and compares each answer with the library's."""

import json
import math
import signal
import struct
import threading
import time
from contextlib import closing

import grpc
import numpy as np
import pandas as pd
from confluent_kafka import Consumer, KafkaException, TopicPartition
from tritonclient.grpc import service_pb2, service_pb2_grpc

from life.models import NUMPY_TYPES, PLANS, SPELLINGS, column
from life.world import ACCOUNTS, PASS_THROUGH, Answered, income_of, require
from node import HANG_SECONDS

# FP32 holds these exactly. `forget` selects rows by one of them.
FEES = [number * 2.625 for number in range(1, 13)]
# FP32 would change this by 59.5.
PRECISE_FEE = 1767000123.5
TOLERANCE = 2e-3
STREAM_SECONDS = 120
# Enough that every node reads several.
PARTITIONS = 12
PAUSES_MAX = 20
OTHER_SPELLINGS = SPELLINGS | {"ssn": ["ssn", "SSN"], "email": ["email", "Email"]}


def are_close(one, other):
    """None and NaN are the same."""
    one, other = (math.nan if value is None else value for value in (one, other))
    return math.isclose(one, other, rel_tol=1e-12, abs_tol=TOLERANCE) or (math.isnan(one) and math.isnan(other))


def draw_rows(world, model, draw, count, is_calm=True):
    """Rows as the caller means them. While an event runs, they suit every version."""
    routed = [model.made[label] for label in model.routed_since(time.monotonic())]
    is_wide = is_calm and all(version.inputs["monthly_fee"][1] == "FP64" for version in routed)
    fees = FEES + [None] * 2 + [PRECISE_FEE] * 4 * (is_wide and model.name in ("coded", "onnx"))
    rows = []
    for _ in range(count):
        number, account = world.number(), draw.randrange(ACCOUNTS)
        row = {"monthly_fee": draw.choice(fees), "visits": draw.randrange(40), "income": income_of(account)}
        if model.name != "onnx":
            row |= {"plan": draw.choice([*PLANS, "unknown", None])}
            row |= {"visits": None} if draw.random() < 0.15 else {}
        row |= {"account": account} if model.settings.has_lookup else {}
        has_tenure = model.settings.sends_early or model.takes("tenure")
        row |= {"tenure": draw.randrange(80) / 2} if has_tenure else {}
        rows.append(row | {name: f"life-{name}-{number}-end" for name in PASS_THROUGH})
    return rows


def sent_fields(model, row):
    return [name for name in row if (name, model.settings.has_lookup) != ("income", True)]


def written(model, rows, draw):
    """The rows as JSON objects, with other spellings, numbers in strings, and fields that are left out."""
    names = {name: draw.choice(OTHER_SPELLINGS.get(name, [name])) for name in sent_fields(model, rows[0])}

    def untidy(name, value):
        if name in ("monthly_fee", "visits") and value is not None:
            return draw.choice([value, value, str(value), float(value)])
        return value

    return [
        {
            names[name]: untidy(name, row[name])
            for name in names
            if row[name] is not None or at == 0 or draw.random() < 0.5
        }
        for at, row in enumerate(rows)
    ]


def draw_parameters(model, draw):
    return {"factor": draw.choice([0.5, 2.0])} if model.name == "coded" and draw.random() < 0.5 else {}


def accept(model, rows, outputs, parameters, label, since, **origin):
    """Checks the answer of a version, and notes it for the checks of the inference log."""
    routed = model.routed_since(since)
    require(label in routed, "a route has named the version", model.name, label, routed, origin)
    for row, output, expected in zip(rows, outputs, model.made[label].answers(rows, parameters), strict=True):
        require(
            are_close(output, expected), "the answer is the library's", model.name, label, row, output, expected, origin
        )
        model.answered[row["ref"]] = Answered(row, parameters, label, expected, **origin)


def by_json(world, model, node, draw, is_calm=True):
    since, parameters = time.monotonic(), draw_parameters(model, draw)
    rows = draw_rows(world, model, draw, draw.choice([1, 1, 3, 40] if is_calm else [1, 3]), is_calm)
    path = f"/v1/models/{model.name}:predict" + "".join(f"?{name}={value}" for name, value in parameters.items())
    body = written(model, rows, draw)
    status, headers, text = node.post(path, body)
    require(status == 200, "a valid request is answered", path, status, text, body[:3])
    answers = json.loads(text)
    require([it["ref"] for it in answers] == [it["ref"] for it in rows], "fields pass through", path, text)
    origin = {"decision": headers["x-starling-decision"], "node": node, "way": "JSON"}
    accept(model, rows, [it["output"] for it in answers], parameters, headers["x-starling-version"], since, **origin)


def by_grpc(world, model, node, draw):
    """The caller was written for the narrowest types that a version with traffic takes."""
    since, parameters = time.monotonic(), draw_parameters(model, draw)
    rows, request = draw_rows(world, model, draw, draw.choice([1, 5])), service_pb2.ModelInferRequest()
    request.model_name = model.name
    for name, value in parameters.items():
        request.parameters[name].double_param = value
    routed = [model.made[label].inputs for label in sorted(model.route)]
    for field in sent_fields(model, rows[0]):
        values = [row[field] for row in rows]
        unknown = (field, {"account": "INT64", "tenure": "FP64"}.get(field, "BYTES"))
        name, kind = min((inputs.get(field, unknown) for inputs in routed), key=lambda it: it[1] == "FP64")
        kind = "FP64" if kind == "INT64" and None in values else kind
        tensor = request.inputs.add(name=name, datatype=kind, shape=[len(rows)])
        if kind == "BYTES":
            texts = [(value or "").encode() for value in values]
            request.raw_input_contents.append(b"".join(struct.pack("<I", len(text)) + text for text in texts))
            if gaps := [str(at) for at, value in enumerate(values) if value is None]:
                tensor.parameters["starling_missing"].string_param = ",".join(gaps)
        else:
            request.raw_input_contents.append(column(values, kind).tobytes())
    with grpc.insecure_channel(node.grpc) as channel:
        try:
            response = service_pb2_grpc.GRPCInferenceServiceStub(channel).ModelInfer(request, timeout=60)
        except grpc.RpcError as error:
            require(False, "a valid request is answered", error.code(), error.details(), str(request.inputs))
    at = [output.name for output in response.outputs].index("output")
    outputs = np.frombuffer(response.raw_output_contents[at], NUMPY_TYPES[response.outputs[at].datatype]).tolist()
    label, decision = (response.parameters[f"starling_{name}"].string_param for name in ("version", "decision"))
    accept(model, rows, outputs, parameters, label, since, decision=decision, node=node, way="gRPC")


def mistake(world, model, node, draw):
    """A request with a list for a number. Its personal fields must stay as hidden as those of any other."""
    (row,) = draw_rows(world, model, draw, 1)
    inputs = [{"name": name, "datatype": "BYTES", "shape": [1], "data": [row[name]]} for name in ("ssn", "email")]
    name, kind = model.main().inputs["monthly_fee"]
    inputs.append({"name": name, "datatype": kind, "shape": [1, 2], "data": [-1, -2]})
    status, answer = node.infer(model.name, {"inputs": inputs})
    require(status == 400, "a mistake is rejected", model.name, status, answer)


def by_job(world, model, node, draw):
    """A job looks nothing up, and runs the stable version."""
    name, parameters, rows = f"job-{world.number()}", draw_parameters(model, draw), draw_rows(world, model, draw, 60)
    table = pd.DataFrame(rows).astype({"visits": "Int64"})
    table = table.rename(columns={field: draw.choice(names) for field, names in SPELLINGS.items()})
    source = world.lake / f"{name}.{draw.choice(['csv', 'parquet', 'ndjson'])}"
    write = {".csv": lambda path: table.to_csv(path, index=False), ".parquet": table.to_parquet}
    write.get(source.suffix, lambda path: table.to_json(path, orient="records", lines=True))(source)
    spec = {"model": model.name, "from": source, "to": f"{world.lake / name}/", "keep": PASS_THROUGH, "capture": True}
    world.apply("Job", name, spec | {"params": parameters, "schedule": "0 0 29 2 *", "write": "fail"}, node)
    world.run("job", "run", name, "--wait", node=node)
    scored = pd.read_parquet(world.lake / name)
    refs = [row["ref"] for row in rows]
    require(sorted(scored["ref"]) == sorted(refs), "a job's output has each row once", name, list(scored["ref"]))
    outputs = scored.set_index("ref")["output"][refs].tolist()
    accept(model, rows, outputs, parameters, model.main().label, time.monotonic(), decision=None, node=None, way="job")
    return f"{source.suffix[1:]} file"


class Stream:
    """A job that scores a topic for the whole life of a model."""

    def __init__(self, world, model, stack):
        self._world, self.model, self._waiting = world, model, {}
        topics = ["--from", world.kafka.topic("rows", PARTITIONS), "--to", world.kafka.topic("scores")]
        world.run("run", model.name, *topics, "--keep", "ref", "--on-cluster", "--name", "stream")
        settings = {"bootstrap.servers": world.kafka.address, "group.id": "life", "fetch.wait.max.ms": 50}
        self._consumer = Consumer(settings | {"auto.offset.reset": "earliest", "isolation.level": "read_committed"})
        stack.callback(self._consumer.close)
        self._consumer.subscribe(["scores"])

    def send(self, draw, is_calm=True, count=None):
        rows = draw_rows(self._world, self.model, draw, count or draw.choice([1, 25]), is_calm)
        self._waiting |= {row["ref"]: (row, time.monotonic()) for row in rows}
        messages = [(row["ref"], json.dumps(written(self.model, [row], draw)[0]), {}) for row in rows]
        self._world.kafka.write("rows", messages)

    def pause_in_transaction(self, node, draw):
        """Pauses the node while its stream has offsets in a transaction, and says whether that has worked.

        The stream then waits for the node to log the batch, and reading its offsets times out.
        """
        kafka = self._world.kafka
        (group,) = (
            it.group_id for it in kafka.admin.list_consumer_groups().result(HANG_SECONDS).valid if it.group_id != "life"
        )
        settings = {"bootstrap.servers": kafka.address, "group.id": group, "enable.auto.commit": False}
        partitions = [TopicPartition("rows", number) for number in range(PARTITIONS)]
        early = settings | {"isolation.level": "read_uncommitted", "fetch.wait.max.ms": 50, "log_level": 0}
        with closing(Consumer(settings)) as observer, closing(Consumer(early)) as reader:
            for _ in range(PAUSES_MAX):
                end = reader.get_watermark_offsets(TopicPartition("scores", 0), 30)[1]
                reader.assign([TopicPartition("scores", 0, end)])
                reader.poll(0.5)
                sending = threading.Thread(target=self.send, args=(draw, False, 25))
                sending.start()
                reader.poll(10)
                node.signal(signal.SIGSTOP)
                sending.join()
                try:
                    time.sleep(0.3)
                    observer.committed(partitions, timeout=1.5)
                except KafkaException:
                    return True
                node.signal(signal.SIGCONT)
                self.receive(may_repeat=True)
        return False

    def receive(self, may_repeat=False):
        """Waits for the answers to all that was sent. If a commit has failed, the log has its batch twice."""
        deadline = time.monotonic() + STREAM_SECONDS
        while self._waiting:
            if time.monotonic() > deadline:
                described = self._world.run("describe", "job", "stream")
                require(False, "a stream answers each message", list(self._waiting.values())[:2], described)
            if (message := self._consumer.poll(0.1)) is None or message.error():
                continue
            answer, headers = json.loads(message.value()), {name: it.decode() for name, it in message.headers()}
            require(answer["ref"] in self._waiting, "a stream answers a message once", answer)
            row, since = self._waiting.pop(answer["ref"])
            origin = {"decision": headers["starling-decision"], "node": None, "way": "stream"}
            origin |= {"copies_max": math.inf} if may_repeat else {}
            accept(self.model, [row], [answer["output"]], {}, headers["starling-version"], since, **origin)


class Caller(threading.Thread):
    """Sends requests to these nodes for as long as a `with` block runs."""

    def __init__(self, world, models, nodes, draw):
        super().__init__()
        self._arguments, self._ended, self._failure = (world, models, nodes, draw), threading.Event(), None

    def run(self):
        world, models, nodes, draw = self._arguments
        try:
            while not self._ended.wait(0.1):
                by_json(world, draw.choice(models), draw.choice(nodes), draw, is_calm=False)
        except Exception as failure:  # noqa: BLE001 - raised again in the main thread
            self._failure = failure

    def __enter__(self):
        self.start()

    def __exit__(self, kind, *_):
        self._ended.set()
        self.join()
        if self._failure and not kind:
            raise self._failure
