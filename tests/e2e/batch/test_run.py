"""`starling run` on real exports and on files as people save them, without a node and beside one."""

import datetime
import decimal
import fcntl
import gzip
import json
import os
import shutil
import signal
import subprocess
import tempfile
import termios
import time
import unittest
import uuid
from pathlib import Path

import deltalake
import exports
import fastavro
import numpy as np
import pandas
import pyarrow
import pyarrow.parquet

from node import BINARY, FETCHED_RUNTIME, HANG_SECONDS, MODELS, Node

TESTDATA = MODELS.parent / "testdata"
ENVIRONMENT = {"ORT_DYLIB_PATH": str(FETCHED_RUNTIME), **os.environ}


def setUpModule():
    global folder, table
    temporary = tempfile.TemporaryDirectory(prefix="starling-interop-")
    unittest.addModuleCleanup(temporary.cleanup)
    folder = Path(temporary.name)
    # ONNX Runtime insists on this locale for texts; starling lends it one by itself.
    (folder / "locale").mkdir()
    (folder / "locale/en_US.UTF-8").symlink_to("/usr/lib/locale/C.utf8")
    os.environ["LOCPATH"] = str(folder / "locale")
    model, table, _ = exports.churn()
    (folder / "churn.onnx").write_bytes(model)
    table.to_csv(folder / "customers.csv", index=False)


def start(*arguments, **options):
    command = [str(BINARY), "run", *map(str, arguments)]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **options}
    return subprocess.Popen(command, cwd=folder, env=ENVIRONMENT, **pipes)


def run(*arguments, code=0, text=None):
    """Returns what it prints and what it remarks."""
    process = start(*arguments, stdin=subprocess.PIPE)
    output, remarks = process.communicate(text, timeout=HANG_SECONDS)
    if process.returncode != code:
        raise AssertionError(f"{arguments} ended with {process.returncode}: {remarks.decode()}")
    return output.decode(), remarks.decode()


def names():
    return sorted(path.name for path in folder.iterdir())


class RealExports(unittest.TestCase):
    def score(self, name, model, rows, *arguments):
        (folder / f"{name}.onnx").write_bytes(model)
        rows = rows if isinstance(rows, pyarrow.Table) else pyarrow.Table.from_pandas(rows)
        pyarrow.parquet.write_table(rows, folder / f"{name}.parquet", row_group_size=1000)
        run(f"{name}.onnx", "--from", f"{name}.parquet", "--to", f"{name}-scores.parquet", *arguments)
        return pandas.read_parquet(folder / f"{name}-scores.parquet")

    def test_columns_of_several_types(self):
        model, rows, expected = exports.churn()
        scores = self.score("mixed", model, rows, "--keep", "customer_id")
        labels = expected["output_label"]
        probabilities = [row["leaves"] for row in expected["output_probability"]]
        columns = ["customer_id", "output_label", "output_probability_leaves", "output_probability_stays"]
        self.assertEqual(list(scores.columns), columns)
        self.assertEqual(list(scores.customer_id), list(rows.customer_id))
        self.assertEqual(list(scores.output_label), list(labels))
        np.testing.assert_array_equal(scores.output_probability_leaves, np.float32(probabilities))

    def test_trees_over_thirty_columns(self):
        model, rows, expected = exports.forest()
        scores = self.score("forest", model, rows, "--keep", "id")
        self.assertEqual(list(scores.output_label), list(expected["output_label"]))
        second = [row[1] for row in expected["output_probability"]]
        np.testing.assert_allclose(scores.output_probability_1, second, rtol=1e-6)

    def test_texts(self):
        model, rows, expected = exports.reviews()
        scores = self.score("reviews", model, rows)
        self.assertEqual(list(scores.review), list(rows.review))
        self.assertEqual(list(scores.label), list(expected["label"]))
        np.testing.assert_allclose(np.stack(scores.probabilities), expected["probabilities"], rtol=1e-5)

    def test_images(self):
        model, rows, expected = exports.digits()
        scores = self.score("digits", model, rows, "--keep", "label")
        self.assertEqual(list(scores.columns), ["label", "predicted_label", "probabilities"])
        self.assertEqual(list(scores.predicted_label), list(expected["label"]))
        np.testing.assert_allclose(np.stack(scores.probabilities), expected["probabilities"], rtol=1e-4)

    def test_large_exports_keep_their_data_beside_them(self):
        (folder / "pairs.csv").write_text("x1,x2\n1,2\n")
        (folder / "link.onnx").symlink_to(TESTDATA / "external/model.onnx")
        for model in (TESTDATA / "external/model.onnx", "link.onnx"):
            scores, _ = run(model, "--from", "pairs.csv", "--to", "-", "--keep", "")
            self.assertEqual(scores, 'y\n"[7.0,10.0]"\n')

    def test_embeddings_of_texts_of_different_lengths(self):
        model, rows, expected = exports.sentences()
        scores = self.score("sentences", model, rows, "--keep", "id")
        for embeddings, tokens in zip(scores.last_hidden_state, expected, strict=True):
            np.testing.assert_allclose(np.stack(embeddings), tokens, atol=1e-5)


class FilesAsPeopleSaveThem(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.text = (folder / "customers.csv").read_text()
        cls.expected, _ = run("churn.onnx", "--from", "customers.csv", "--to", "-", "--keep", "customer_id")

    def test_the_answers_are_those_of_the_clean_file(self):
        european = pandas.DataFrame(table).to_csv(index=False, sep=";", decimal=",")
        quoted = pandas.DataFrame(table).to_csv(index=False, quoting=1)
        lines = self.text.splitlines(keepends=True)
        gaps = lines[0] + "\n" + lines[1] + ",,,,\n" + "".join(lines[2:]) + ",,,,\n\n"
        saved = {
            "marked": self.text.encode("utf-8-sig"),
            "utf16": self.text.encode("utf-16"),
            "windows": self.text.replace("\n", "\r\n").encode(),
            "european": european.encode(),
            "tabs": self.text.replace(",", "\t").encode(),
            "quoted": quoted.encode(),
            "titled": ("Customers, as of March\n\n" + self.text).encode(),
            "titled by a spreadsheet": ("Customers;;;;\n;;;;\n" + european).encode(),
            "with empty rows": gaps.encode(),
            "with spaces": self.text.replace(",", ", ").encode(),
            "with a total": (self.text + f"Total,{table.tenure.sum()},{table.fee.sum():.1f},,\n,,,,\nSource: CRM\n").encode(),
            "joined": ("".join(lines[:9]) + lines[0] + "".join(lines[9:])).encode(),
            "packed": gzip.compress(self.text.encode()),
        }
        for name, content in saved.items():
            with self.subTest(name):
                (folder / "saved.csv").write_bytes(content)
                answers, _ = run("churn.onnx", "--from", "saved.csv", "--to", "-", "--keep", "customer_id")
                self.assertEqual(answers, self.expected)

    def test_utf_16_without_a_mark_is_refused_with_its_name(self):
        arguments = ["churn.onnx", "--from", "unmarked.csv", "--to", "-", "--keep", "customer_id"]
        for encoding in ("utf-16le", "utf-16be"):
            (folder / "unmarked.csv").write_bytes(self.text.encode(encoding))
            self.assertIn(f"--csv encoding={encoding}", run(*arguments, code=2)[1])
            self.assertEqual(run(*arguments, "--csv", f"encoding={encoding}")[0], self.expected)

    def test_rows_come_from_standard_input_and_from_json_lines(self):
        # A shell names a pipe for `<(…)`.
        for address in ("-", "/dev/stdin"):
            arguments = ["churn.onnx", "--from", address, "--to", "-", "--keep", "customer_id"]
            self.assertEqual(run(*arguments, text=self.text.encode())[0], self.expected)
        table.to_json(folder / "customers.ndjson", orient="records", lines=True)
        answers, _ = run("churn.onnx", "--from", "customers.ndjson", "--to", "-", "--keep", "customer_id")
        self.assertEqual(answers, self.expected)

    def test_avro_files_are_read_and_written_with_their_types(self):
        plain = {"customer_id": "long", "tenure": "int", "fee": ["null", "double"], "contract": "string"}
        logical = {"since": ("int", "date"), "card": ("string", "uuid"), "balance": ("bytes", "decimal")}
        logical = {name: {"type": kind, "logicalType": of, "precision": 10, "scale": 2} for name, (kind, of) in logical.items()}
        fields = [{"name": name, "type": kind} for name, kind in (plain | logical).items()]
        schema = {"type": "record", "name": "Customer", "namespace": "shop", "fields": fields}
        kept = {"since": datetime.date(2026, 12, 21), "balance": decimal.Decimal("12.30"), "card": str(uuid.UUID(int=7))}
        rows = json.loads(table[list(plain)].to_json(orient="records"))
        with open(folder / "customers.avro", "wb") as file:
            fastavro.writer(file, schema, [row | kept for row in rows], codec="deflate")
        run("churn.onnx", "--from", "customers.avro", "--to", "scores.avro", "--keep", "customer_id,since,balance,card")
        with open(folder / "scores.avro", "rb") as file:
            scores = list(fastavro.reader(file))
        self.assertEqual({name: scores[0][name] for name in kept}, kept)
        labels = [f"{row['customer_id']},{row['output_label']}" for row in scores]
        self.assertEqual(labels, [",".join(line.split(",")[:2]) for line in self.expected.splitlines()[1:]])

    def test_what_is_no_table_is_named(self):
        for content, reason in [
            (b"PK\x03\x04....", "the workbook cannot be read"),
            ("name,fee\n\u015e\u0131,5\n".encode("cp1254"), "line 2 is not UTF-8; name its encoding, as in --csv encoding="),
            (b"[1, 2]", "the file is a JSON list, but not of objects"),
            (b'[{"customer_id": 1},', "its JSON list has no end"),
            (b"", "it is empty"),
        ]:
            (folder / "wrong.csv").write_bytes(content)
            _, remarks = run("churn.onnx", "--from", "wrong.csv", "--to", "-", code=2)
            self.assertIn(reason, remarks)
        _, remarks = run("chrun.onnx", "--from", "customers.csv", "--to", "-", code=2)
        self.assertIn("error: chrun.onnx: there is no such file\n", remarks)

    def test_a_postcode_keeps_its_zeros(self):
        run("churn.onnx", "--from", "customers.csv", "--to", "kept.parquet", "--limit", "9")
        self.assertEqual(list(pandas.read_parquet(folder / "kept.parquet").postcode), list(table.postcode[:9]))


    def answers(self, files, *arguments, code=0):
        """What is kept of each row beside the answer, and what is remarked."""
        inputs = folder / "numbers"
        shutil.rmtree(inputs, ignore_errors=True)
        inputs.mkdir()
        for name, text in files.items():
            (inputs / name).write_text(text)
        model = TESTDATA / "identity_fp32.onnx"
        output, remarks = run(model, "--from", inputs, "--to", "-", "--map", "x,x,x,x=x", *arguments, code=code)
        return [line.split(",")[:2] for line in output.splitlines()[1:]], remarks

    def test_json_may_be_one_list_over_several_lines(self):
        rows = json.dumps([{"x": 1.5, "zip": "02139"}, {"x": 2.5, "zip": "1"}], indent=2)
        answered, _ = self.answers({"1.json": rows}, "--keep", "zip,x")
        self.assertEqual(answered, [["02139", "1.5"], ["1", "2.5"]])

    def test_what_is_read_is_not_replaced(self):
        (folder / "own.csv").write_text("x,id\n1,a\n")
        model = TESTDATA / "identity_fp32.onnx"
        _, remarks = run(model, "--from", "own.csv", "--to", "./own.csv", "--map", "x,x,x,x=x", code=2)
        self.assertIn("the output would overwrite the input file own.csv", remarks)
        self.assertEqual((folder / "own.csv").read_text(), "x,id\n1,a\n")

    def test_digits_are_never_lost(self):
        many = "x,zip\n" + "1.5,12345\n" * 120_000 + "2.5,02139\n"
        answered, _ = self.answers({"1.csv": many}, "--keep", "zip,x")
        self.assertEqual(answered[-1], ["02139", "2.5"])
        files = {f"{number:02}.csv": "x,zip\n1,12345\n" for number in range(18)} | {"08.csv": "x,zip\n1,02139\n"}
        answered, remarks = self.answers(files, "--keep", "zip,x")
        self.assertEqual((len(answered), answered[8]), (18, ["02139", "1"]), remarks)

    def test_files_of_one_run_have_one_decimal_mark(self):
        answered, _ = self.answers({"1.csv": "x;n\n1.234,5;a\n", "2.csv": "x;n\n1.234;b\n"}, "--keep", "n,x")
        self.assertEqual(answered, [["a", "1234.5"], ["b", "1234"]])

    def test_a_quote_that_is_not_closed_hides_no_rows(self):
        _, remarks = self.answers({"1.csv": 'x,note\n1,"nice\n2,ok\n3,fine\n'}, code=2)
        self.assertIn("a quote in line 2 is not closed; --csv quotes=no", remarks)

    def test_two_stray_quotes_hide_no_rows(self):
        files = {"1.tsv": 'x\tnote\n1\t"big sale\n2\tok\n3\ttv 40"\n4\tok\n5\tok\n'}
        self.assertRegex(self.answers(files, code=2)[1], "lines 2 to 4 look like rows.*quotes=no.*quotes=yes")
        for quotes, expected in [("no", "12345"), ("yes", "145")]:
            answered, _ = self.answers(files, "--keep", "x", "--csv", f"quotes={quotes}")
            self.assertEqual([row[0] for row in answered], list(expected))

    def test_two_stray_quotes_hide_no_rows_without_numbers_or_in_neighbouring_lines(self):
        for text, lines in [
            ('x,note\n?,"big sale\n?,ok\n?,tv 40"\n?,ok\n', "lines 2 to 4"),
            ('x,note\n1,"big sale\n2,tv 40"\n3,ok\n4,ok\n', "lines 2 to 3"),
        ]:
            with self.subTest(text):
                self.assertIn(f"{lines} look like rows", self.answers({"1.csv": text}, code=2)[1])
                self.assertEqual(len(self.answers({"1.csv": text}, "--keep", "note", "--csv", "quotes=no")[0]), 4)

    def test_a_null_of_a_single_column_is_not_dropped(self):
        files = {"1.csv": "x\n1.5\n\n2.5\n"}
        self.assertRegex(self.answers(files, code=1)[1], "line 3: an empty line.*--csv missing=''")
        for advice, expected in [("--csv=missing=", ["1.5", "", "2.5"]), ("--max-errors=1", ["1.5", "2.5"])]:
            self.assertEqual([row[0] for row in self.answers(files, "--keep", "x", advice)[0]], expected)
        for text in ("\nx\n1.5\n2.5\n\n\n", "x\n\n1.5\n\n2.5\n\n", "x\r\r\n1.5\r\r\n2.5\r\r\n"):
            self.assertEqual(len(self.answers({"1.csv": text})[0]), 2)

    def test_two_stray_quotes_hide_no_rows_of_a_single_column(self):
        files = {"1.csv": 'x\n1\n"big sale\nok\ntv 40"\n2\n3\n'}
        self.assertIn("lines 3 to 5 look like rows", self.answers(files, code=2)[1])

    def test_a_line_of_units_with_a_gap_is_not_scored(self):
        files = {"1.csv": "x,weight\n-,kg\n1,2\n3,4\n"}
        self.assertIn("line 2: the line looks like the units", self.answers(files, code=1)[1])
        self.assertEqual(self.answers(files, "--keep", "x,weight", "--max-errors", "1")[0], [["1", "2"], ["3", "4"]])


class Choosing(unittest.TestCase):
    def test_folders_with_partitions_conditions_and_queries(self):
        for year, rows in [(2025, table[:100]), (2026, table[100:150])]:
            (folder / f"lake/year={year}").mkdir(parents=True)
            rows.to_parquet(folder / f"lake/year={year}/1.parquet", index=False)
        keep = ["--keep", "customer_id,year", "--to", "-"]
        lines = run("churn.onnx", "--from", "lake", "--where", "year = 2026 AND tenure < 36", *keep)[0].splitlines()
        young = table[100:150][table[100:150].tenure < 36]
        self.assertEqual([line.split(",")[:2] for line in lines[1:]], [[str(id), "2026"] for id in young.customer_id])
        query = "SELECT *, year + 1 AS next FROM input ORDER BY customer_id DESC LIMIT 2"
        lines = run("churn.onnx", "--from", "lake/*/*.parquet", "--query", query, "--keep", "next", "--to", "-")[0]
        self.assertEqual([line.split(",")[0] for line in lines.splitlines()], ["next", "2027", "2027"])

    def test_a_dry_run_shows_what_feeds_what_and_writes_nothing(self):
        before = names()
        shown, _ = run("churn.onnx", "--from", "customers.csv", "--dry-run")
        self.assertRegex(shown, r"contract +BYTES \[-1, 1\] +contract\n")
        self.assertRegex(shown, r"\| 1004 .* (leaves|stays) ")
        self.assertEqual(names(), before)


class BadRows(unittest.TestCase):
    def test_they_are_put_aside_with_place_and_reason(self):
        lines = (folder / "customers.csv").read_text().splitlines(keepends=True)
        lines[3] = lines[3].replace(",", ",,", 1)
        lines[5] = "1004,,12.5,month,00001\n"
        (folder / "some.csv").write_text("".join(lines[:11]))
        _, remarks = run("churn.onnx", "--from", "some.csv", "--to", "some.parquet", "--max-errors", "2")
        self.assertIn("2 rows could not be scored. They are in some.parquet.bad-rows.ndjson. The first: ", remarks)
        self.assertEqual(len(pandas.read_parquet(folder / "some.parquet")), 8)
        lines = (folder / "some.parquet.bad-rows.ndjson").read_text().splitlines()
        bad = [json.loads(line) for line in lines]
        self.assertEqual([(row["file"], row["line"], row["column"]) for row in bad], [("some.csv", 4, None), ("some.csv", 6, "tenure")])
        self.assertEqual(bad[0]["reason"], "the row has 6 values, and there are 5 columns")
        self.assertEqual(bad[1]["reason"], "the value is missing, and INT64 cannot represent missing values")
        self.assertEqual(bad[1]["values"]["fee"], 12.5)

    def test_one_fails_the_run_and_the_earlier_output_stays_until_it_is_allowed(self):
        (folder / "one-bad.csv").write_text("customer_id,tenure,fee,contract\n1,5,2.5,month\n2,,2.5,month\n")
        (folder / "earlier.csv").write_text("customer_id\n7\n")
        arguments = ["churn.onnx", "--from", "one-bad.csv", "--keep", "customer_id"]
        _, remarks = run(*arguments, "--to", "earlier.csv", code=1)
        self.assertRegex(remarks, "one-bad.csv, line 3, column 'tenure': .* Nothing was written")
        self.assertEqual((folder / "earlier.csv").read_text(), "customer_id\n7\n")
        advice = remarks.split("`")[-2].split()
        self.assertEqual(advice, ["--max-errors", "100"])
        run(*arguments, "--to", "earlier.csv", *advice)
        self.assertEqual(list(pandas.read_csv(folder / "earlier.csv").customer_id), [1])

        for allowance, code in [([], 1), (advice, 0)]:
            shown, remarks = run(*arguments, "--dry-run", *allowance, code=code)
            self.assertRegex(shown, r"\| 1 .* (leaves|stays) ")
            self.assertIn("1 of these rows could not be scored. The first: one-bad.csv, line 3", remarks)

    def test_a_pipe_of_json_lines_ends_at_the_first_that_is_not_allowed(self):
        rows = [{"id": number, "tenure": tenure, "fee": 2.5, "contract": "month"} for number, tenure in enumerate([1, "x", 2, "y", 3])]
        text = "".join(json.dumps(row) + "\n" for row in rows).encode()
        arguments = ["churn.onnx", "--from", "-", "--to", "-", "--format", "ndjson", "--keep", "id"]
        for allowance, code, ids in [([], 1, [0]), (["--max-errors", 1], 1, [0, 2]), (["--max-errors", 2], 0, [0, 2, 4])]:
            answers, remarks = run(*arguments, *allowance, text=text, code=code)
            self.assertEqual([json.loads(line)["id"] for line in answers.splitlines()], ids)
            self.assertEqual(("line 2: " in remarks, "set `--max-errors 100`" in remarks), (True, code == 1), remarks)

    def test_a_pipe_to_json_lines_takes_csv_and_fails_if_all_lines_are_bad(self):
        arguments = ["churn.onnx", "--from", "-", "--to", "-", "--format", "ndjson", "--keep", "id"]
        answers, _ = run(*arguments, text=b"id,tenure,fee,contract\n1,5,2.5,month\n2,6,2.5,month\n")
        self.assertEqual([json.loads(line)["id"] for line in answers.splitlines()], [1, 2])
        _, remarks = run(*arguments, "--max-errors", 100, text=b'{"id": 1, "tenure": \n', code=1)
        self.assertIn("no line of standard input could be scored", remarks)

    def test_too_many_end_the_work_and_nothing_is_written(self):
        rows = "customer_id,tenure,fee,contract\n" + "1,,2.5,month\n" * 5
        (folder / "all-bad.csv").write_text(rows)
        _, remarks = run("churn.onnx", "--from", "all-bad.csv", "--to", "all-bad.parquet", "--max-errors", "3", code=1)
        self.assertIn("more than 3 rows could not be scored; the last one: all-bad.csv, line 5, column 'tenure'", remarks)
        self.assertFalse((folder / "all-bad.parquet").exists())

    def test_they_take_the_place_of_no_other_rows(self):
        shutil.copy(folder / "customers.csv", folder / "mine.csv")
        for quarantine, reason in [
            ("mine.csv", "mine.csv: the bad rows would overwrite an input file"),
            ("churn.onnx", "churn.onnx: the bad rows would overwrite an input file"),
            ("./mine.parquet", "--quarantine and --to name the same file"),
        ]:
            arguments = ["--from", "mine.csv", "--to", "mine.parquet", "--quarantine", quarantine]
            self.assertIn(reason, run("churn.onnx", *arguments, code=2)[1])
        self.assertTrue((folder / "mine.csv").exists())


class Devices(unittest.TestCase):
    def test_no_file_takes_the_place_of_one(self):
        pipe = folder / "pipe.csv"
        os.mkfifo(pipe)
        self.addCleanup(pipe.unlink)
        for arguments in (["--to", pipe], ["--to", "-", "--quarantine", pipe]):
            _, remarks = run("churn.onnx", "--from", "customers.csv", *arguments, code=2)
            self.assertIn("pipe.csv: it is a device or a pipe, and a file would replace it", remarks)
            self.assertTrue(pipe.is_fifo())


class Ending(unittest.TestCase):
    def half_way(self, to):
        """It has scored rows and waits for more."""
        process = start("churn.onnx", "--from", "-", "--to", to, stdin=subprocess.PIPE)
        self.addCleanup(process.stdout.close)
        self.addCleanup(process.stderr.close)
        self.addCleanup(process.stdin.close)
        self.addCleanup(process.kill)
        names_and_rows = (folder / "customers.csv").read_bytes()
        process.stdin.write(names_and_rows + names_and_rows.split(b"\n", 1)[1] * 40)
        process.stdin.flush()
        deadline = time.monotonic() + HANG_SECONDS
        while not any(name.endswith(".partial") for name in names()):
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.01)
        return process

    def test_ctrl_c_leaves_nothing_behind(self):
        before = names()
        process = self.half_way("interrupted.parquet")
        process.send_signal(signal.SIGINT)
        self.assertEqual(process.wait(HANG_SECONDS), 130)
        self.assertIn(b"interrupted; nothing was written", process.stderr.read())
        self.assertEqual(names(), before)

    def test_ctrl_c_ends_it_while_it_waits_for_the_first_rows(self):
        process = start("churn.onnx", "--from", "-", "--to", "never.parquet", stdin=subprocess.PIPE)
        for end in (process.stdout.close, process.stderr.close, process.stdin.close, process.kill):
            self.addCleanup(end)
        process.stdin.write(b"customer_id,")
        process.stdin.flush()
        deadline = time.monotonic() + HANG_SECONDS
        # The pipe is empty once the process has read these bytes, and waits for others.
        while any(fcntl.ioctl(process.stdin, termios.FIONREAD, bytes(4))):
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.01)
        process.send_signal(signal.SIGINT)
        self.assertEqual(process.wait(HANG_SECONDS), 130)

    def test_what_was_killed_does_not_look_finished(self):
        process = self.half_way("killed.parquet")
        process.kill()
        process.wait(HANG_SECONDS)
        left = [name for name in names() if "killed" in name]
        self.assertTrue(left and all(name.startswith(".") and name.endswith(".partial") for name in left), left)

    def test_head_ends_it_without_a_word(self):
        process = start("churn.onnx", "--from", "customers.csv", "--to", "-")
        self.assertTrue(process.stdout.readline().startswith(b"customer_id,tenure,"))
        process.stdout.close()
        self.assertIn(process.wait(HANG_SECONDS), (0, 141))
        self.assertNotIn(b"error", process.stderr.read())
        process.stderr.close()


class Sinks(unittest.TestCase):
    def test_a_delta_table_is_what_its_own_library_reads(self):
        arguments = ["churn.onnx", "--from", "customers.csv", "--to", "delta", "--keep", "customer_id"]
        run(*arguments, "--format", "delta")
        self.assertIn("--write append adds to it", run(*arguments, code=2)[1])
        run(*arguments, "--write", "append")
        scores = deltalake.DeltaTable(folder / "delta").to_pyarrow_table(engine="datafusion").to_pandas()
        self.assertEqual(len(scores), 2 * exports.ROWS)
        self.assertEqual(sorted(set(scores.customer_id)), list(table.customer_id))

    def test_a_table_is_read_as_it_is_now(self):
        run("churn.onnx", "--from", "customers.csv", "--to", "now", "--keep", "customer_id,tenure,fee,contract", "--format", "delta")
        deltalake.DeltaTable(folder / "now").delete("customer_id > 1004")
        lines = run("churn.onnx", "--from", "now", "--to", "-", "--keep", "customer_id")[0].splitlines()
        self.assertEqual([line.split(",")[0] for line in lines[1:]], ["1000", "1001", "1002", "1003", "1004"])

    def test_a_folder_is_whole_when_its_mark_is_there(self):
        run("churn.onnx", "--from", "customers.csv", "--to", "scores/")
        files = sorted(os.listdir(folder / "scores"))
        self.assertEqual((files[0], len(files)), ("_SUCCESS", 2))
        self.assertEqual(len(pandas.read_parquet(folder / "scores")), exports.ROWS)


class NoRows(unittest.TestCase):
    def test_a_run_without_rows_empties_a_destination_only_if_that_is_allowed(self):
        table[:2].to_csv(folder / "two.csv", index=False)
        table[:0].to_csv(folder / "header.csv", index=False)
        table[:0].to_parquet(folder / "none.parquet")
        delta = lambda path: deltalake.DeltaTable(str(path).split("/dt=")[0]).to_pyarrow_dataset().to_table()
        replace = ["--write", "replace"]
        for to, flags, read, no_rows in [
            ("emptied.csv", [], pandas.read_csv, ["header.csv"]),
            ("emptied.parquet", [], pandas.read_parquet, ["two.csv", "--where", "tenure < 0"]),
            ("emptied-folder/", replace, pandas.read_parquet, ["none.parquet"]),
            ("emptied-table/", [*replace, "--format", "delta"], delta, ["two.csv", "--query", "SELECT * FROM input LIMIT 0"]),
            ("emptied-dates/dt=1/", [*replace, "--partition-by", "dt"], delta, ["none.parquet", "--where", "tenure > 0"]),
        ]:
            with self.subTest(to):
                arguments = ["churn.onnx", "--to", to, "--keep", "customer_id", *flags, "--from"]
                # A new destination has nothing to lose.
                run(*arguments, *no_rows)
                run(*arguments, "two.csv")
                self.assertIn("To empty it, use --allow-empty", run(*arguments, *no_rows, code=2)[1])
                self.assertEqual(len(read(folder / to)), 2)
                run(*arguments, *no_rows, "--allow-empty")
                self.assertEqual(len(read(folder / to)), 0)
        # Nor has an empty file.
        for to in ("emptied.csv", "emptied.parquet"):
            run("churn.onnx", "--from", "header.csv", "--to", to)


class BesideANode(unittest.TestCase):
    def test_the_version_with_the_most_traffic_scores_and_answers_a_few_rows_itself(self):
        node = Node()
        self.addCleanup(node.stop)
        node.serve("churn", "v1", folder / "churn.onnx")
        expected, _ = run("churn.onnx", "--from", "customers.csv", "--to", "-")
        scored = node.run("run", "churn", "--from", folder / "customers.csv", "--to", "-")
        self.assertEqual(scored, expected)

        few = folder / "few.csv"
        few.write_text("".join((folder / "customers.csv").read_text().splitlines(keepends=True)[:4]))
        answer = json.loads(node.run("predict", "churn", "--input", few))
        labels = [line.split(",")[5] for line in expected.splitlines()[1:4]]
        self.assertEqual(answer["outputs"]["output_label"], labels)

        with self.assertRaisesRegex(AssertionError, "names: expected yes or no"):
            node.run("run", "churn", "--from", few, "--to", folder / "never", "--csv", "names=Yes", "--on-cluster")

        pulled = folder / "pulled.onnx"
        node.run("model", "pull", "churn", "--to", pulled)
        self.assertEqual(pulled.read_bytes(), (folder / "churn.onnx").read_bytes())
