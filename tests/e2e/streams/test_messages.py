"""A message is treated like a request. `starling run --from -` has the scorer of Kafka streams, and needs no broker."""

import json
import os
import random
import re
import subprocess
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from onnx_file import identity

from node import BINARY, Node

MESSAGES = 150
PIPED = ["--from", "-", "--to", "-", "--format", "ndjson"]
MODEL = """
import json
import pandas as pd

sample = pd.DataFrame({"monthly_fee": [1.5, 2.0], "visits": [1, 2], "plan": ["a", "b"], "tags": [["a"], ["b", "c"]]})
independent_rows = True

def predict(rows):
    if (rows["visits"] == 13).any():
        raise ValueError("unlucky")
    columns = [rows["monthly_fee"], rows["visits"].astype(float), rows["plan"], rows["tags"]]
    plain = lambda cell: list(cell) if pd.api.types.is_list_like(cell) else None if pd.isna(cell) else cell
    return {"got": [json.dumps([plain(cell) for cell in row]) for row in zip(*columns)]}
"""
# For each field: its spellings, its usual values, and its untidy ones.
FIELDS = [
    (["monthly_fee", "monthlyFee", "Monthly Fee"], [0.1, 1767000123.5, 3], [None, "2.5", True, "many", [1, 2]]),
    (["visits", "VISITS"], [0, 17], [None, 41.0, "7", 2.5, 13, {}]),
    (["plan", "Plan"], ["pro", "", "NA"], [None, 7, False]),
    (["tags"], [["new", "gift"], ["a", "b"]], ["sale", [], ["x"], None, ["y", None], [["z"], "z"]]),
    (["customer_id", "customerId"], ["c-1", "c-2"], [7, None, 1.5]),
]


def untidy_rows(seed):
    draw = random.Random(seed)
    for number in range(MESSAGES):
        row = {"number": number}
        for names, usual, untidy in FIELDS:
            name = draw.choice(names) if draw.random() < 0.1 else names[0]
            if draw.random() > 0.02:
                row[name] = draw.choice(untidy if draw.random() < 0.12 else usual)
        yield row


class Lines:
    """A running `starling run` that gets one batch after the other."""

    def __init__(self, test, model, *flags):
        command = [BINARY, "--server", node.server, "run", model, *PIPED]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        self.process = test.enterContext(subprocess.Popen([*command, *flags], **pipes, text=True))

    def score(self, rows):
        """Returns the answers, without those that are refused."""
        self.process.stdin.write("".join(json.dumps(row) + "\n" for row in rows))
        self.process.stdin.flush()
        printed = [self.process.stdout.readline() for _ in rows]
        assert all(re.search(r"^\{|line \d+: ", line) for line in printed), printed
        return [json.loads(line) for line in printed if line.startswith("{")]


def setUpModule():
    global folder, node
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-messages-")))
    unittest.enterModuleContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"))
    node = Node()
    unittest.addModuleCleanup(node.stop)


class Messages(unittest.TestCase):
    maxDiff = None

    def counts(self):
        requests = 'starling_inference_requests_total{{code="{}",model="untidy",version="v1"}}'
        (of_version,) = json.loads(node.ask("GET", "/v2/models/untidy/stats")[2])["model_stats"]
        ended = [of_version["inference_stats"][outcome]["count"] for outcome in ("success", "fail")]
        return [node.metric(requests.format(code)) or 0 for code in ("OK", "INVALID_ARGUMENT", "INTERNAL")] + ended

    def as_requests(self, rows):
        # A message is always one row. Alone, an object with a list of fees would be several rows of a request.
        bodies = [[row] if [1, 2] in row.values() else row for row in rows]
        answers = [node.post("/v1/models/untidy:predict", body) for body in bodies]
        return [json.loads(text) for status, _, text in answers if status == 200]

    def in_batches(self, rows, sizes):
        lines, answers = Lines(self, "untidy", "--keep", "number", "--max-errors", str(MESSAGES)), []
        while rows:
            size = next(sizes)
            answers, rows = answers + lines.score(rows[:size]), rows[size:]
        return answers

    def test_untidy_messages_get_the_answers_log_rows_and_counts_of_requests(self):
        (folder / "untidy").mkdir()
        (folder / "untidy/model.py").write_text(MODEL)
        node.run("model", "push", "untidy", folder / "untidy", "--label", "v1", "--max-batch", 16)
        node.apply("Model", "untidy", {"passThrough": ["number", "way", "customer_id"], "capture": {"hash": ["plan"]}})
        draw, found = random.Random(7), {}
        ways = {
            "requests": self.as_requests,
            "alone": lambda rows: self.in_batches(rows, iter(lambda: 1, None)),
            "batches": lambda rows: self.in_batches(rows, iter(lambda: draw.randint(2, 60), None)),
        }
        for way, send in ways.items():
            before = self.counts()
            answers = send([row | {"way": way} for row in untidy_rows(116)])
            counts = [now - then for now, then in zip(self.counts(), before, strict=True)]
            found[way] = {answer["number"]: answer["got"] for answer in answers}, counts
        answers, (answered, refused, internal, succeeded, failed) = found["requests"]
        self.assertGreater(len(answers), MESSAGES / 2)
        self.assertEqual((answered, refused), (len(answers), MESSAGES - len(answers)))
        # A message that cannot be read never reaches the node.
        expected = answers, [answered, failed, internal, succeeded, failed]

        def logged(way):
            sql = f"SELECT outcome, inputs, outputs, kept, parameters FROM untidy WHERE kept.way = '{way}' ORDER BY kept.number"
            return [row | {"kept": row["kept"] | {"way": None}} for row in node.query(sql)]

        requests = logged("requests")
        self.assertGreater(len(requests), len(answers), "some fail in the model")
        for way in ("alone", "batches"):
            with self.subTest(way):
                self.assertEqual(found[way], expected)
                self.assertEqual(logged(way), requests)

    def test_a_running_stream_follows_the_types_of_a_new_version_at_once(self):
        for label, datatype in [("single", "FP32"), ("double", "FP64")]:
            (folder / f"{label}.onnx").write_bytes(identity([("time", "y", datatype, [-1])]))
        node.run("model", "push", "times", folder / "single.onnx", "--label", "single")
        lines = Lines(self, "times", "--keep", "time")
        self.assertNotEqual(lines.score([{"time": 1767000123}])[0]["y"], 1767000123)
        node.run("model", "push", "times", folder / "double.onnx", "--label", "double")
        lines.score([{"time": 0}])
        node.run("route", "set", "times", "double=100", "--force")
        self.assertEqual([answer["y"] for answer in lines.score([{"time": 1767000123}] * 3)], [1767000123] * 3)

    def test_messages_wait_for_the_rate_limit_of_their_token_and_count_once(self):
        node.serve("paced", "v1", identity([("x", "y", "FP32", [-1])]))
        token = node.run("token", "create", "paced", "--role", "predictor", "--requests-per-second", 20).strip()
        rows = "".join(f'{{"x": {number}}}\n' for number in range(50))
        done = node.attempt("run", "paced", *PIPED, token=token, text=rows)
        self.assertEqual([json.loads(line)["y"] for line in done.stdout.splitlines()], list(range(50)), done.stderr)
        self.assertEqual(node.metric('starling_inference_requests_total{code="OK",model="paced",version="v1"}'), 50)

    def test_an_input_that_is_mapped_from_a_dropped_or_hashed_field_is_not_logged(self):
        inputs = [("a", "y", "FP32", [-1]), ("b", "z", "BYTES", [-1]), ("c", "w", "FP32", [-1])]
        node.serve("mapped", "v1", identity(inputs))
        node.apply("Model", "mapped", {"capture": {"drop": ["ssn?", "y", "z"], "hash": ["email?"]}})
        lines = Lines(self, "mapped", "--map", "ssn=a", "--map", "email=b", "--map", "age=c")
        for count in (1, 40):
            lines.score([{"ssn": 123456, "email": "ann@example.com", "age": 41}] * count)
        logged = [row["inputs"] for row in node.query("SELECT inputs FROM mapped")]
        self.assertEqual([{name: it for name, it in row.items() if it is not None} for row in logged], [{"c": 41}] * 41)

    def test_a_message_may_be_as_large_as_a_request(self):
        node.serve("long", "v1", identity([("text", "y", "BYTES", [-1])]))
        texts = ["a", "b" * 100_000, "c" * 5_000_000, "d"]
        answers = Lines(self, "long", "--keep", "none").score([{"text": text} for text in texts])
        self.assertTrue([answer["y"] for answer in answers] == texts)


if __name__ == "__main__":
    unittest.main()
