"""The contract of a model.py: parameters, nested and unexpected outputs, declined requests, and exceptions."""

import json
import os
import tempfile
import textwrap
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest

from node import Node, eventually

LOANS = """
    params = {"threshold": 0.5, "priority": "low", "tags": []}
    sample = {"age": [30, 60]}
    independent_rows = True

    class Underage(ValueError):
        status_code = 422

    def predict(rows, params):
        if (rows["age"] < 18).any():
            raise Underage("applicants must be adults")
        if (rows["age"] == 99).any():
            raise RuntimeError("a line\\nand another")
        return {"approve": rows["age"] / 100 > params["threshold"], "params": [repr(params)] * len(rows["age"])}
"""
TEXTS = """
    sample = {"text": ["Ann met Bob", "in Rome"]}
    independent_rows = True

    def predict(rows, params=None):
        def record(text):
            names = [{"word": word} for word in text.split() if word.istitle()]
            unusual = {"warning": "shouting"} if text.isupper() else {"digits": [1]} if text.isdigit() else {}
            return {"names": names, "params": repr(params), **unusual} | ({"city": "Rome"} if "Rome" in text else {})

        return [record(text) for text in rows["text"]]
"""
FORECAST = """
    sample = {"level": [10.0]}
    params = {"horizon": 7, "ruleset": "2.0"}

    def predict(rows, params):
        days = [[level + day for day in range(params["horizon"])] for level in rows["level"]]
        return {"forecast": days, "rules": [params["ruleset"]] * len(days)}
"""
VALUES = """
    import dataclasses, datetime, decimal
    import numpy as np
    sample = [1.0, 2.0]

    @dataclasses.dataclass
    class Span:
        start: float

    def predict(rows):
        value = {"kept": 1} if rows[0] < 5 else {"kept": object()} if rows[0] > 5 else {
            "gaps": [np.nan, -np.inf, np.float32("inf"), decimal.Decimal("NaN"), np.datetime64("NaT", "ns")],
            "numpy": [np.int8(3), np.bool_(True), np.longdouble(0.5), np.array([[1.5, np.nan]])],
            "times": [datetime.date(2026, 1, 31), np.array(["2026-01-31T08:00"], "M8[ns]"), np.timedelta64(90, "s")],
            "others": [b"\\xff", {"b", "c", "a"}, frozenset([10, 9]), Span(np.nan)],
            "keys": {np.int64(7): 0, True: 0, None: 0, 0.5: 0, datetime.date(2026, 1, 31): 0},
        }
        extra = {"extra": [value] * len(rows)} if rows[0] == 5 else {}
        return {"dict": [value] * len(rows), "list": [[value]] * len(rows), **extra}
"""
CALLS = """
    import subprocess
    sample = [1.0]

    def predict(rows):
        # A compiled library may give its classes a module that does not exist.
        compiled = type("StatusError", (Exception,), {"__module__": "_client"})
        error = subprocess.SubprocessError() if rows[0] < 3 else compiled()
        error.status_code = 400
        if rows[0] > 1:
            raise error
        return rows
"""
ASYNC = """
    import asyncio, functools, socket
    sample = [1.0]
    params = {"factor": 2}
    asyncio.set_event_loop(loop := asyncio.new_event_loop())
    reader, writer = (loop.run_until_complete(asyncio.open_connection(sock=end)) for end in socket.socketpair())

    class Negative(ValueError):
        status_code = 422

    def logged(function):
        return functools.wraps(function)(lambda *arguments, **options: function(*arguments, **options))

    @logged
    async def predict(rows, params):
        if rows[0] < 0:
            raise Negative("it must be positive")
        if rows[0] == 7:
            raise asyncio.CancelledError
        if rows[0] == 8:
            await asyncio.Event().wait()
        writer[1].write(f"{rows[0] * params['factor']}\\n".encode())
        return [float(await reader[0].readline())] * len(rows)
"""
SORTS = """
    import pandas as pd
    sample = pd.DataFrame({"day": [1, 2, 3]})
    independent_rows = True
    health_probes = False

    def predict(rows):
        days = rows.sort_values("day").day
        return {"sales": 100 * days, "rows": (days > 3) * len(rows)}
"""


def setUpModule():
    global folder, first, second
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-contract-")))
    unittest.enterModuleContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"))
    first = Node("--job-places", folder)
    unittest.addModuleCleanup(first.stop)
    first.run("model", "push", "loans", model("loans", LOANS))
    first.run("model", "push", "texts", model("texts", TEXTS), "--max-batch", "2")
    first.run("model", "push", "forecast", model("forecast", FORECAST))
    first.apply("Capture", "forecast", {})
    first.run("model", "push", "calls", model("calls", CALLS))
    first.run("model", "push", "rule", model("lenient", LOANS.replace("< 18", "< 0")))
    first.run("model", "push", "rule", folder / "loans")
    # It cannot load the models, so it forwards their requests.
    second = Node("--join", first.peer, "--python", "/bin/false")
    unittest.addModuleCleanup(second.stop)
    for name, row in [("loans", {"age": 30}), ("texts", {"text": "a"}), ("forecast", {"level": 1})]:
        eventually("the second node answers", lambda name=name, row=row: predict(name, row, second)[0] == 200)


def model(name, code):
    (folder / name).mkdir()
    (folder / name / "model.py").write_text(textwrap.dedent(code))
    return folder / name


def predict(name, body, node=None, query=""):
    status, _, text = (node or first).post(f"/v1/models/{name}:predict{query}", body)
    return status, json.loads(text)


def scored(name, table, *options):
    (folder / "rows.csv").write_text(table)
    done = first.attempt(
        "run", folder / name, "--from", folder / "rows.csv", "--to", "-", "--format", "ndjson", *options
    )
    return [json.loads(line) for line in done.stdout.splitlines()], " ".join(done.stderr.split())


class SingleRows(unittest.TestCase):
    def test_the_result_of_one_row_may_lack_its_axis(self):
        code = """
            import pandas
            sample = pandas.DataFrame({"age": [30.0, 45.0, 60.0]})
            def predict(rows):
                return {"left": (90 - rows[["age"]].to_numpy()).squeeze(), "range": (rows[["age"]].to_numpy() + [-1, 1]).squeeze()}
        """
        first.run("model", "push", "squeezed", model("squeezed", code))
        self.assertEqual(predict("squeezed", {"age": 50}), (200, {"left": 40, "range": [49, 51]}))


class Parameters(unittest.TestCase):
    def test_declared_parameters_have_defaults_and_types(self):
        for node in (first, second):
            body = {
                "instances": [{"age": 40}],
                "params": {"threshold": "0.25", "priority": 7, "tags": ["a"], "other": 1},
            }
            (row,) = predict("loans", body, node)[1]["predictions"]
            self.assertEqual(row, {"approve": True, "params": "{'threshold': 0.25, 'priority': '7', 'tags': ['a']}"})
        self.assertFalse(predict("loans", {"age": 40})[1]["approve"])
        status, answer = predict("loans", {"age": 40}, query="?threshold=high")
        self.assertEqual((status, "parameter 'threshold' must be a number" in answer["error"]), (400, True), answer)

    def test_without_the_global_all_but_those_of_the_server_pass_through(self):
        self.assertEqual(predict("texts", {"text": "a"})[1]["params"], "None")
        rows = predict("texts", [{"text": "a"}] * 5, second, "?top=3&routing_key=k&priority=1&starling_quiet=true")[1]
        self.assertEqual([row["params"] for row in rows], ["{'top': 3}"] * 5)

    def test_commands_and_jobs_give_parameters_to_all_rows_and_refuse_unknown_ones(self):
        rows, _ = scored("loans", "age\n40\n20\n", "--param", "threshold=0.3")
        self.assertEqual([row["approve"] for row in rows], [True, False])
        self.assertIn("the model has no parameter 'treshold'", scored("loans", "age\n40\n", "--param", "treshold=1")[1])
        shown = first.attempt("predict", "loans", "--input", "-", "--param", "threshold=0.3", text='{"age": 40}')
        self.assertEqual(json.loads(shown.stdout)["outputs"]["approve"], [True])
        places = ["--from", folder / "rows.csv", "--to", f"{folder}/job/", "--format", "ndjson"]
        first.run("run", "loans", *places, "--on-cluster", "--param", "threshold=0.3")
        (written,) = (folder / "job").glob("*.ndjson")
        self.assertTrue(json.loads(written.read_text())["approve"])

    def test_a_text_parameter_may_look_like_a_number_and_a_parameter_may_change_a_length(self):
        asked = [(first, "2.10", 3), (second, "12e3", 9), (second, "2.1", 1), (first, "true", 2), (first, "-0", 7)]
        for node, text, days in asked:
            expected = {"forecast": list(range(5, 5 + days)), "rules": text}
            status, answer = predict("forecast", {"level": 5}, node, f"?ruleset={text}&horizon={days}")
            self.assertEqual((status, answer), (200, expected))
        options = "--param", "ruleset=2.10", "--param", "horizon=2"
        expected = {"level": 5, "forecast": [5, 6], "rules": "2.10"}
        self.assertEqual(scored("forecast", "level\n5\n", *options)[0], [expected])
        shown = first.attempt("predict", "forecast", "--input", "-", *options, text='{"level": 5}')
        self.assertEqual(json.loads(shown.stdout)["outputs"], {"forecast": [[5, 6]], "rules": ["2.10"]})
        # JSON has lost the last digit of such a number.
        self.assertEqual(predict("forecast", {"instances": [{"level": 5}], "params": {"ruleset": 2.1}})[0], 400)

        def logged():
            query = (
                "select outputs.rules, cardinality(outputs.forecast) as days, parameters.starling_written_ruleset as "
                "written from forecast where parameters.horizon in (1, 3, 9) order by days"
            )
            rows = json.loads(first.attempt("query", query, "-o", "json").stdout or "[]")
            return [(row["rules"], row["days"], row.get("written")) for row in rows]

        expected = [("2.1", 1, None), ("2.10", 3, "2.10"), ("12e3", 9, "12e3")]
        eventually("the requests are logged", lambda: logged() == expected)


class Outputs(unittest.TestCase):
    def test_each_row_has_its_own_list_and_a_request_its_own_extra_fields(self):
        texts = ["only Eve", "no one", "HELP", "Joe saw Rome", "12"]
        for node in (first, second):
            rows = predict("texts", [{"text": text} for text in texts], node)[1]
            self.assertEqual([len(row["names"]) for row in rows], [1, 0, 0, 2, 0])
            self.assertEqual([row["city"] for row in rows], [None, None, None, "Rome", None])
            self.assertEqual([row["warning"] for row in rows], [None, None, "shouting", None, None])
            self.assertEqual([row["digits"] for row in rows], [None, None, None, None, "[1]"])
        self.assertEqual(list(predict("texts", {"text": "calm"})[1]), ["names", "params", "city"])

    def test_every_nested_output_is_valid_json(self):
        first.run("model", "push", "values", model("values", VALUES))
        expected = {
            "gaps": [None] * 5,
            "numpy": [3, True, 0.5, [[1.5, None]]],
            "times": ["2026-01-31", ["2026-01-31T08:00:00"], "P0DT0H1M30S"],
            "others": ["/w==", ["a", "b", "c"], [9, 10], {"start": None}],
            "keys": {"7": 0, "true": 0, "null": 0, "0.5": 0, "2026-01-31": 0},
        }
        row = predict("values", {"input": 5.0})[1]
        found = {**row, "extra": json.loads(row["extra"], parse_constant=self.fail)}
        self.assertEqual(found, {"dict": expected, "list": [expected], "extra": expected})
        status, answer = predict("values", {"input": 6.0})
        self.assertEqual((status, "'dict' cannot be sent: object" in answer["error"]), (500, True), answer)

    def test_a_field_without_a_column_fails_the_run(self):
        rows, _ = scored("texts", "text\nhelp\nin Rome\n")
        self.assertEqual([row.get("city") for row in rows], [None, "Rome"])
        rows, said = scored("texts", "text\nHELP\nin Rome\n")
        self.assertEqual(rows, [])
        self.assertRegex(said, 'error: .*sample did not produce them: "warning"; add a row to the sample')

    @pytest.mark.long
    def test_a_job_may_leave_out_such_a_field_by_naming_its_outputs(self):
        (folder / "cities.csv").write_text("text\nHELP\nin Rome\n")
        spec = {"model": "texts", "from": folder / "cities.csv", "to": f"{folder}/cities/", "format": "csv"}
        first.apply("Job", "cities", spec)
        failed = first.attempt("job", "run", "cities", "--wait")
        self.assertIn("choose the columns with `outputs`", " ".join(failed.stderr.split()))
        first.apply("Job", "cities", spec | {"outputs": {"city": "city"}})
        first.run("job", "run", "cities", "--wait")
        [written] = (folder / "cities").glob("*.csv")
        self.assertEqual(written.read_text(), "text,city\nHELP,\nin Rome,Rome\n")

    @pytest.mark.long
    def test_callers_in_one_batch_get_their_own_results_from_code_that_sorts(self):
        first.serve("sorts", "v1", model("sorts", SORTS), "--max-batch", "4", "--max-queue-delay", "500ms")
        expected = [(200, [{"sales": sales, "rows": 4} for sales in own]) for own in ([900, 500], [700, 400])]

        def answers():
            with ThreadPoolExecutor() as callers:
                bodies = [[{"day": day} for day in days] for days in ([9, 5], [7, 4])]
                found = list(callers.map(predict, ["sorts"] * 2, bodies))
            return all(row["rows"] == 4 for _, rows in found for row in rows) and found

        self.assertEqual(eventually("both callers share a call", answers), expected)


class Async(unittest.TestCase):
    def test_a_coroutine_uses_the_connection_of_its_import_and_fails_like_a_function(self):
        first.run("model", "push", "waits", model("waits", ASYNC), "--max-run-time", "2s")
        self.assertEqual(predict("waits", {"input": 3.0}, query="?factor=5"), (200, {"output": 15.0}))
        self.assertEqual(predict("waits", {"input": -1.0}), (422, {"error": "it must be positive"}))
        status, answer = predict("waits", {"input": 7.0})
        self.assertEqual((status, "CancelledError" in answer["error"]), (500, True), answer)
        self.assertEqual(predict("waits", {"input": 3.0}), (200, {"output": 6.0}))
        self.assertGreaterEqual(predict("waits", {"input": 8.0})[0], 500)
        eventually("a new process answers", lambda: predict("waits", {"input": 4.0}) == (200, {"output": 8.0}))

    def test_it_is_refused_by_the_native_engine_and_scores_a_table(self):
        plain = model(
            "plain", "import asyncio\nsample = [1.0]\nasync def predict(rows):\n    return await asyncio.sleep(0, rows)"
        )
        self.assertIn(
            "is `async`", " ".join(first.attempt("model", "push", "plain", plain, "--engine", "native").stderr.split())
        )
        self.assertEqual(scored("plain", "input\n2.5\n")[0], [{"input": 2.5, "output": 2.5}])


class Failures(unittest.TestCase):
    def test_a_declined_request_has_the_status_and_the_message_of_the_model(self):
        for node in (first, second):
            self.assertEqual(predict("loans", {"age": 16}, node), (422, {"error": "applicants must be adults"}))
        rows, said = scored("loans", "age\n40\n16\n50\n", "--max-errors", 1)
        self.assertEqual([row["age"] for row in rows], [40, 50])
        self.assertIn("applicants must be adults", said)
        eventually("they are counted", lambda: "v1: 2 of " in first.run("describe", "model", "loans"))

    def test_the_status_of_another_library_is_no_refusal(self):
        self.assertEqual([predict("calls", [value])[0] for value in (2.0, 3.0)], [500, 500])

    def test_an_exception_is_one_record_for_the_deployers_of_the_model(self):
        self.assertEqual(predict("loans", {"age": 99}, second, "?id=order-7")[0], 500)
        token = first.run("token", "create", "team", "--role", "deployer", "--models", "loans").strip()
        shown = second.attempt("logs", "--all-nodes", "--model", "loans", "--level", "warn", token=token).stdout
        for part in ("raised an exception", "line 13, in predict", "RuntimeError: a line", "order-7"):
            self.assertIn(part, shown)
        self.assertNotIn("Underage", shown)
        self.assertIn(b"RuntimeError: a line", second.ask("GET", "/ui/models/loans")[2])

    def test_a_traceback_has_the_id_that_the_caller_got_and_is_only_for_deployers(self):
        viewer = first.run("token", "create", "reader", "--role", "viewer").strip()
        for node in (first, second):
            status, headers, _ = node.post("/v1/models/loans:predict", {"age": 99})
            self.assertEqual(status, 500)
            page = first.ask("GET", "/ui/models/loans")[2].decode()
            self.assertIn(f"Last request {headers['x-request-id']}", page)
            self.assertIn("line 13, in predict", page)
            status, _, page = first.ask("GET", "/ui/models/loans", headers={"Authorization": f"Bearer {viewer}"})
            self.assertEqual((status, b"RuntimeError" in page, b"a line" in page), (200, True, False))
            lines = first.run("logs", "--all-nodes", "--model", "loans").splitlines()
            self.assertTrue(any("raised an exception" in it and headers["x-request-id"] in it for it in lines))

    def test_forget_erases_a_traceback_from_the_pages(self):
        code = 'sample = {"ssn": ["1"]}\npredict = lambda rows: [float(ssn) for ssn in rows["ssn"]]\n'
        first.serve("secret", "v1", model("secret", code))
        first.apply("Capture", "secret", {"drop": ["ssn"]})

        def is_logged():
            self.assertEqual(predict("secret", {"ssn": "000-11-2222"}, first, "?id=r1")[0], 400)
            return '"r1"' in first.attempt("query", "SELECT request_id FROM secret", "-o", "json").stdout

        def pages():
            return [first.ask("GET", f"/ui/models/secret{rest}")[2].decode() for rest in ("", "/versions/v1")]

        eventually("the request is logged", is_logged)
        self.assertTrue(all("Traceback" in page and "000-11-2222" in page for page in pages()))
        first.run("forget", "secret", "--where", "request_id = 'r1'")
        self.assertFalse(any("Traceback" in page or "000-11-2222" in page for page in pages()))
        first.post("/v1/models/secret:predict", {"ssn": "000-11-3333"}, {"x-request-id": "of-header"})
        self.assertIn("000-11-3333", pages()[0])
        first.run("forget", "secret", "--where", "request_id = 'of-header'")
        self.assertNotIn("000-11-3333", pages()[0])

    def test_a_canary_that_declines_more_is_held_and_the_stable_version_does_not_answer_for_it(self):
        self.assertEqual({predict("rule", {"age": 16})[0] for _ in range(100)}, {200})
        canary = {"canary": {"steps": [{"weight": "100%", "pause": "10m"}]}}
        gates = [{"errorRate": {"max": "5%"}}]
        spec = {
            "model": "rule",
            "to": "v2",
            "strategy": canary,
            "gates": gates,
            "retryOnStable": True,
            "interval": "1s",
        }
        first.apply("Rollout", "rule", spec)
        eventually("the canary answers", lambda: predict("rule", {"age": 16})[0] == 422)
        self.assertEqual({predict("rule", {"age": 16})[0] for _ in range(50)}, {422})
        eventually("it is held", lambda: "declined requests: v2" in first.attempt("rollout", "status", "rule").stdout)


if __name__ == "__main__":
    unittest.main()
