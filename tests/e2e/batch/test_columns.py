"""Which columns feed a model, how kept values come out, and files that a spreadsheet or pandas has written."""

import csv
import io
import json
import os
import shlex
import subprocess
import tempfile
import unittest
from pathlib import Path

import numpy as np
import onnx_file
import pandas
import pyarrow
import pyarrow.ipc
import pyarrow.parquet

from node import BINARY, FETCHED_RUNTIME, HANG_SECONDS

ENVIRONMENT = {"ORT_DYLIB_PATH": str(FETCHED_RUNTIME), **os.environ}
# They answer what they were given.
ROW = onnx_file.identity([("X", "y", "FP64", [-1, 3])])
FEE = onnx_file.identity([("fee", "y", "FP64", [-1, 1])])
TABLE = pandas.DataFrame({"id": [7, 8, 9], "fee": [1.5, 1200.25, 0.75], "town": ["Köln", "Málaga", "São Paulo"]})


def setUpModule():
    global folder
    temporary = tempfile.TemporaryDirectory(prefix="starling-interop-")
    unittest.addModuleCleanup(temporary.cleanup)
    folder = Path(temporary.name)
    (folder / "row.onnx").write_bytes(ROW)
    (folder / "fee.onnx").write_bytes(FEE)
    (folder / "note.onnx").write_bytes(onnx_file.identity([("note", "y", "BYTES", [-1, 1])]))


def run(model, content, *arguments, name="in.csv", to="scores.ndjson", code=0):
    """The answers as text, and what was remarked."""
    (folder / name).write_bytes(content if isinstance(content, bytes) else content.encode())
    (folder / to).unlink(missing_ok=True)
    command = [BINARY, "run", f"{model}.onnx", "--from", name, "--to", to, *arguments]
    done = subprocess.run(command, cwd=folder, env=ENVIRONMENT, capture_output=True, text=True, timeout=HANG_SECONDS)
    if done.returncode != code:
        raise AssertionError(f"{arguments} ended with {done.returncode}: {done.stderr}")
    answers = folder / to
    return (answers.read_bytes() if answers.exists() else b""), done.stderr


def rows(*arguments, **options):
    answers, remarks = run(*arguments, **options)
    return [json.loads(line) for line in answers.splitlines()], remarks


class Features(unittest.TestCase):
    def test_no_id_takes_the_place_of_a_feature(self):
        odd = "id,a,b,c\n7,1,2,3\n8,4,?,6\n9,7,8,x\n"
        _, remarks = run("row", odd, code=2)
        self.assertIn("numbers: id, a; these may be numbers or not: b ('?'), c ('x')", remarks)
        self.assertIn("with --map COLUMN,COLUMN,…=X", remarks)
        answers, remarks = rows("row", odd, "--keep", "id", "--map", "a,b,c=X", "--max-errors", "1")
        self.assertEqual(answers, [{"id": 7, "y": [1, 2, 3]}, {"id": 8, "y": [4, None, 6]}])
        self.assertIn("the model read X from a, b, c", remarks)
        self.assertIn("values such as '?' or '-', read as missing numbers: 1", remarks)
        self.assertIn("in.csv, line 4, column 'c': 'x' is not a number", remarks)
        [bad] = map(json.loads, (folder / "scores.ndjson.bad-rows.ndjson").read_text().splitlines())
        self.assertEqual(bad["values"], {"id": 9, "a": 7, "b": "8", "c": "x"})

    def test_the_advice_does_not_pick_the_target(self):
        table = "YearsExperience,Salary\n2,40000\n"
        self.assertIn("--map COLUMN=fee names", run("fee", table, code=2)[1])
        self.assertEqual(rows("fee", table, "--map", "YearsExperience=fee")[0][0]["y"], 2)

    def test_json_rows_may_leave_fields_out_and_none_moves(self):
        lines = '{"b": 2, "c": 3}\n{"a": 1, "b": 2, "c": 3}\n'
        shuffled = '{"c": 3, "b": 2, "a": 1}\n'
        answers, _ = rows("row", lines + shuffled, "--map", "a,b,c=X", name="in.ndjson")
        self.assertEqual([answer["y"] for answer in answers[1:]], [[1, 2, 3]] * 2)

    def test_named_columns_fill_a_matrix_only_in_the_order_that_is_stated(self):
        table = "age,monthly fee,debt\n1,2,3\n"
        _, remarks = run("row", table, code=2)
        self.assertIn("cannot determine in which order", remarks)
        advice = shlex.split(remarks.rpartition(" add ")[2])
        for content in (table, "debt,age,monthly fee\n3,1,2\n"):
            self.assertEqual(rows("row", content, *advice)[0][0]["y"], [1, 2, 3])
        self.assertEqual(rows("row", "f0,f1,f2\n1,2,3\n")[0][0]["y"], [1, 2, 3])
        run("row", "f1,f0,f2\n2,1,3\n", code=2)

    def test_no_other_column_takes_the_place_of_the_only_input(self):
        for model, table in [("fee", "customer id,town\n7,Bonn\n"), ("note", "customer id,stars\nc7,3\n")]:
            _, remarks = run(model, table, code=2)
            self.assertIn(f"no column is called '{model}'", remarks)
            run(model, table, *shlex.split(remarks.rpartition(" add ")[2]))

    def test_a_lone_column_with_another_meaning_feeds_no_named_input(self):
        for table, flags in [("Salary\n2\n", []), ("id,Salary\n7,2\n", ["--keep", "id"])]:
            _, remarks = run("fee", table, *flags, code=2)
            self.assertIn("no column is called 'fee'", remarks)
            self.assertEqual(rows("fee", table, *flags, *shlex.split(remarks.rpartition(" add ")[2]))[0][0]["y"], 2)
        for header in ("x", "f0", "V1"):
            self.assertEqual(rows("fee", f"{header}\n2.5\n")[0][0]["y"], 2.5)
        self.assertEqual(rows("fee", "2.5\n3.5\n", "--csv", "names=no")[0][0]["y"], 2.5)
        self.assertEqual(rows("note", "it came late\n", "--csv", "delimiter=none")[0][0]["y"], "it came late")

    def test_large_integers_in_a_list_keep_their_digits(self):
        (folder / "ids.onnx").write_bytes(onnx_file.identity([("ids", "y", "INT64", [-1, 2])]))
        table = 'n,ids\n1,"[9007199254740993,-1]"\n2,[1. 2e3]\n3,"[1.5, 2]"\n'
        answers, remarks = rows("ids", table, "--max-errors", "1")
        self.assertEqual([answer["y"] for answer in answers], [[9007199254740993, -1], [1, 2000]])
        self.assertIn("line 4", remarks)

    def test_no_number_in_a_json_list_or_object_is_rounded(self):
        def lines(*values):
            return "".join(json.dumps({"fee": 1, "user": value}) + "\n" for value in values)

        large = 2**53 + 1
        answers, _ = rows("fee", lines([0.5], [large]), name="in.ndjson")
        self.assertEqual([answer["user"] for answer in answers], [["0.5"], [str(large)]])
        # JavaScript writes this float without an exponent.
        answers, _ = rows("fee", lines([0.5], [123456789012345680000]), name="in.ndjson")
        self.assertEqual(answers[1]["user"], [1.2345678901234568e20])

        for sampled, late in [(1, large), (large, 1.5)]:
            table = lines(*[{"ids": [sampled], "note": "x" * 2000}] * 3000, {"ids": [late]})
            _, remarks = run("fee", table, name="in.ndjson", code=1)
            self.assertIn(f"{late} in 'user' would be rounded; --text", " ".join(remarks.split()))
            answers, _ = rows("fee", table, "--text", "user", name="in.ndjson")
            self.assertEqual(answers[-1]["user"]["ids"], [str(late)])

    def test_a_short_row_is_not_scored_with_shifted_or_truncated_values(self):
        for short in ("71.5,1\n", "8,71"):
            _, remarks = run("fee", f"id,fee,paid\n7,52.5,0\n{short}", code=1)
            self.assertIn("line 3: the row has 2 values, and there are 3 columns", remarks)
        for table in ("id,fee,paid\n7,52.5,0\n8,71,\n", "id,fee,unused\n7,52.5\n8,71\n"):
            self.assertEqual([row["y"] for row in rows("fee", table)[0]], [52.5, 71])

    def test_a_file_without_a_feature_is_named(self):
        (folder / "months").mkdir()
        (folder / "months/1.csv").write_text("id,fee\n1,2\n")
        (folder / "months/2.csv").write_text("id\n2\n")
        (folder / "months/3.csv").write_text("id,fee,new\n3,4,5\n")
        command = [BINARY, "run", "fee.onnx", "--to", "-", "--from"]
        refused = subprocess.run([*command, "months"], cwd=folder, env=ENVIRONMENT, capture_output=True, text=True)
        self.assertIn("months/2.csv: it has no column 'fee', which feeds the input 'fee'", refused.stderr)
        others = subprocess.run([*command, "months/1.csv", "months/3.csv"], cwd=folder, env=ENVIRONMENT, capture_output=True, text=True)
        self.assertEqual(others.stdout, "id,fee,new,y\n1,2,,2.0\n3,4,5,4.0\n")


    def test_texts_feed_a_model_as_they_are_written(self):
        notes = 'note;fee\n1,5;2,5\n"a; 1.234,5";3\n007;4\n'
        answers, _ = rows("note", notes, "--keep", "fee")
        self.assertEqual([(row["fee"], row["y"]) for row in answers], [(2.5, "1,5"), (3, "a; 1.234,5"), (4, "007")])


class KeptValues(unittest.TestCase):
    written = ["+49301234567", "1.10", "12E3", "007", "NA", "123456789012345678901", "x"]

    def test_texts_keep_them_as_they_were_written(self):
        for values in [self.written[:1], self.written[1:3], self.written]:
            answers, _ = run("fee", "code,fee\n" + "".join(f"{value},1\n" for value in values), to="scores.csv")
            self.assertEqual([row["code"] for row in csv.DictReader(io.StringIO(answers.decode()))], values)

    def test_json_has_numbers_where_the_file_had_them(self):
        lines = '{"id": 17446744073709551615, "code": 1.10, "fee": 1, "paid": true}\n'
        answers, _ = run("fee", lines, name="in.ndjson")
        self.assertEqual(answers, b'{"id":17446744073709551615,"code":1.10,"fee":1,"paid":true,"y":1.0}\n')

    def test_long_integers_of_json_keep_their_digits_in_parquet(self):
        row = {"fee": 1, "hash": 2**64 - 1, "ids": [2**53 + 1], "user": {"id": 2**53 + 1, "hash": 2**64 - 1}}
        run("fee", json.dumps(row) + "\n", name="in.ndjson", to="scores.parquet")
        as_text = {"hash": str(2**64 - 1)}
        expected = row | as_text | {"user": row["user"] | as_text, "y": 1}
        self.assertEqual(pyarrow.parquet.read_table(folder / "scores.parquet").to_pylist(), [expected])

    def test_a_condition_on_ids_of_more_than_64_bits_is_refused_with_one_that_works(self):
        long_id = "92345678901234567891"
        table = f"id,fee\n{long_id},1\n5,2\n"
        for condition in ("id > 9000000000000000000", "id = 92345678901234567890", "id IN (92345678901234567890, 5)"):
            self.assertIn("CAST(id AS DECIMAL(38)) >", run("fee", table, "--where", condition, code=2)[1])
        query = f"SELECT * FROM input WHERE CAST(id AS DECIMAL(38)) = {long_id}"
        self.assertIn("quote the number", run("fee", table, "--query", query, code=2)[1])
        for condition in (f"id = '{long_id}'", "CAST(id AS DECIMAL(38)) > '92345678901234567890'"):
            self.assertEqual([row["id"] for row in rows("fee", table, "--where", condition)[0]], [long_id])

    def test_only_what_a_spreadsheet_could_run_gets_an_apostrophe(self):
        plain, formulas = ["-ve", "@name", "+1 (555) 123 x4", "-Kx_9w=="], ["=1+1", "@SUM(A1)", "-2+cmd|x"]
        lines = "".join(json.dumps({"@id": value, "fee": 1}) + "\n" for value in plain + formulas)
        answers, _ = run("fee", lines, name="in.ndjson", to="scores.csv")
        found = [row["@id"] for row in csv.DictReader(io.StringIO(answers.decode()))]
        self.assertEqual(found, plain + [f"'{value}" for value in formulas])

    def test_a_value_that_does_not_fit_a_typed_column_costs_its_row(self):
        late = "fee,invoice\n" + "1,536365\n" * 120_000 + "1,C536379\n"
        self.assertIn("--text invoice", run("fee", late, to="scores.parquet", code=1)[1])
        _, remarks = run("fee", late, "--max-errors", "1", to="scores.parquet")
        self.assertEqual(pyarrow.parquet.read_metadata(folder / "scores.parquet").num_rows, 120_000)
        self.assertIn("'C536379' is not an integer; --text keeps such a column as it is", remarks)
        run("fee", late, "--text", "invoice", to="scores.parquet")
        self.assertEqual(pyarrow.parquet.read_table(folder / "scores.parquet")["invoice"][-1].as_py(), "C536379")


class LinesThatAreNoRows(unittest.TestCase):
    def test_only_a_true_total_is_skipped_however_long_the_file_is(self):
        for count in (4, 4_000):
            text = "name;fee;note\n" + f"shop;1,25;{'x' * 600}\n" * count
            for total, is_true in [(count * 5 // 4, True), (count * 5 // 4 + 1, False)]:
                with self.subTest(count=count, total=total):
                    answers, remarks = rows("fee", f"{text}Total;{total},00;\n\nSource: CRM\n", "--keep", "name")
                    last = [] if is_true else [{"name": "Total", "y": total}]
                    self.assertEqual((len(answers), answers[count:]), (count + len(last), last))
                    self.assertIn(f"a total, a footnote or a repeated header, skipped: {1 + is_true}", remarks)

    def test_a_line_of_units_is_a_bad_row(self):
        saved = "id,fee\n,EUR\n" + "7,1.5\n8,2.5\n" * 10
        self.assertIn("in.csv, line 2: the line looks like the units", run("fee", saved, code=1)[1])
        self.assertEqual([row["y"] for row in rows("fee", saved, "--max-errors", "1")[0]], [1.5, 2.5] * 10)


class WhatIsNotSeenIsAsked(unittest.TestCase):
    def test_one_word_settles_it(self):
        for content, question, said, expected in [
            ("town;fee\nA;12.500\nB;950\n", "column 'fee': is 12.500 a number with a fraction, or 12500?", "decimal=,", [12500, 950]),
            ("town;fee\nA;12.500\nB;950\n", "--csv decimal=. or --csv decimal=, sets the decimal mark", "decimal=.", [12.5, 950]),
            ("town;fee\nA;52,000\nB;61,500\n", "is 52,000 a number with a fraction, or 52000?", "decimal=.", [52000, 61500]),
            ("town;fee\nA;52,000\nB;61,500\n", "is 52,000 a number with a fraction, or 52000?", "decimal=,", [52, 61.5]),
            ("A,5,7\nB,6,8\n", "use --csv names=yes or --csv names=no", "names=no", [5, 6]),
        ]:
            feed = ["--map", "column_2=fee"] if "names" in said else []
            _, remarks = run("fee", content, *feed, code=2)
            self.assertIn(question, remarks)
            answers, _ = rows("fee", content, *feed, "--csv", said)
            self.assertEqual([row["y"] for row in answers], expected)

    def test_all_of_it_can_be_said(self):
        saved = "fee^town\n1,5^M\u00fcnchen\n-9^\"x\n".encode("cp1250")
        said = ["delimiter=^", "decimal=,", "encoding=cp1250", "missing=-9", "quotes=no"]
        answers, _ = rows("fee", saved, *[word for one in said for word in ("--csv", one)])
        self.assertEqual([(row["y"], row["town"]) for row in answers], [(1.5, "M\u00fcnchen"), (None, '"x')])
        _, remarks = run("fee", saved, "--csv", "delimeter=^", code=2)
        self.assertIn("the options are delimiter, decimal, names", remarks)


class FilesOfOtherPrograms(unittest.TestCase):
    def expect(self, name, content=None):
        content = (folder / name).read_bytes() if content is None else content
        answers, remarks = rows("fee", content, name=name)
        self.assertEqual([(row["id"], row["y"], row["town"]) for row in answers], list(TABLE.itertuples(index=False, name=None)))
        return remarks

    def test_workbooks(self):
        with pandas.ExcelWriter(folder / "book.xlsx") as book:
            TABLE.to_excel(book, sheet_name="March", index=False)
            TABLE[["town"]].to_excel(book, sheet_name="Towns", index=False)
        self.assertIn("only its sheet March is read; the others with rows are Towns", self.expect("book.xlsx"))

    def test_a_table_behind_a_cover_sheet_is_found_and_another_can_be_chosen(self):
        with pandas.ExcelWriter(folder / "covered.xlsx") as book:
            cover = pandas.DataFrame([["Fees by town", None], ["Author:", "Ada"], ["Year:", 2026]])
            cover.to_excel(book, sheet_name="About", index=False, header=False)
            TABLE.to_excel(book, sheet_name="March", index=False)
            TABLE[:1].to_excel(book, sheet_name="April", index=False)
        saved = (folder / "covered.xlsx").read_bytes()
        _, remarks = run("fee", saved, code=2)
        self.assertIn("only its sheet March is read; the others with rows are About, April; --csv sheet=", remarks)
        self.assertIn("several sheets have the same columns; choose one with --csv sheet=NAME", remarks)
        self.assertEqual(len(rows("fee", saved, "--csv", "sheet=April")[0]), 1)
        _, remarks = run("fee", saved, "--csv", "sheet=May", code=2)
        self.assertIn("it has no sheet 'May' with rows; its sheets with rows are About, March, April", remarks)

    def test_row_names_of_r_need_a_name_in_the_header(self):
        saved = '"V1","V2","V3"\n"1",5,6,7\n"2",8,9,10\n'
        self.assertIn("its header has 3 names and its rows have 4 values", run("row", saved, code=2)[1])
        # This is what `write.csv` writes.
        answers, _ = rows("row", '"",' + saved, "--keep", "column_1")
        self.assertEqual([(row["column_1"], row["y"]) for row in answers], [(1, [5, 6, 7]), (2, [8, 9, 10])])

    def test_each_column_has_its_own_decimal_mark_also_in_sql(self):
        saved = "a;b;c\n1\u202f200,5;48.1375;12'500\n0,25;1,200.5;950\n"
        for options in ([], ["--query", "SELECT * FROM input WHERE c > 0"]):
            answers, _ = rows("row", saved, *options, "--map", "a,b,c=X")
            self.assertEqual([row["y"] for row in answers], [[1200.5, 48.1375, 12500], [0.25, 1200.5, 950]])

    def test_a_late_json_key_is_a_column_or_fails_the_run(self):
        lines = (json.dumps({"fee": 1, "note": "x" * 10_000}) + "\n") * 110 + '{"fee": 2, "coupon": "C7"}\n'
        self.assertEqual(rows("fee", lines, name="in.ndjson")[0][-1]["coupon"], "C7")
        command = [BINARY, "run", "fee.onnx", "--from", "-", "--to", "-"]
        options = {"cwd": folder, "env": ENVIRONMENT, "input": lines, "capture_output": True, "text": True}
        piped = subprocess.run(command, **options)
        self.assertEqual(piped.returncode, 2)
        self.assertRegex(piped.stderr, "the field 'coupon' first appears too late .*--keep")
        self.assertEqual(subprocess.run([*command, "--keep", "fee"], **options, check=True).stdout.count("\n"), 112)

    def test_a_csv_column_of_the_newest_file_is_kept_and_one_outside_the_sample_fails_the_run(self):
        def score(wider, *flags):
            (folder / "exports").mkdir(exist_ok=True)
            for number in range(20):
                (folder / f"exports/{number:02}.csv").write_text("fee,coupon\n1,C7\n" if number == wider else "fee\n1\n")
            command = [BINARY, "run", "fee.onnx", "--from", "exports", "--to", "-", *flags]
            return subprocess.run(command, cwd=folder, env=ENVIRONMENT, capture_output=True, text=True)

        self.assertEqual(score(19).stdout.split(), ["fee,coupon,y", *["1,,1.0"] * 19, "1,C7,1.0"])
        refused = score(10)
        self.assertEqual(refused.returncode, 2)
        self.assertRegex(refused.stderr, "the field 'coupon' first appears too late .*--keep")
        self.assertEqual(score(10, "--keep", "fee").stdout.split(), ["fee,y", *["1,1.0"] * 20])

    def test_arrow_files_and_streams(self):
        TABLE.astype({"town": "category"}).to_feather(folder / "in.feather")
        self.expect("in.feather")
        sink = io.BytesIO()
        table = pyarrow.Table.from_pandas(TABLE)
        with pyarrow.ipc.new_stream(sink, table.schema) as stream:
            stream.write_table(table, max_chunksize=2)
        self.expect("in.arrows", sink.getvalue())

    def test_texts_of_windows_need_their_encoding(self):
        for name, text in {
            "in.csv": TABLE.to_csv(index=False, sep=";", decimal=","),
            "in.ndjson": TABLE.to_json(orient="records", lines=True, force_ascii=False),
        }.items():
            _, remarks = run("fee", text.encode("cp1252"), name=name, code=2)
            self.assertIn("is not UTF-8; name its encoding, as in --csv encoding=windows-1252", remarks)
            answers, _ = rows("fee", text.encode("cp1252"), "--csv", "encoding=windows-1252", name=name)
            self.assertEqual([row["town"] for row in answers], list(TABLE.town))

    def test_a_byte_of_windows_beyond_the_sample_gets_the_same_advice(self):
        saved = "fee,town\n" + f"1,{'x' * 1000}\n" * 2000 + "2,K\u00f6ln\n"
        _, remarks = run("fee", saved.encode("cp1252"), code=1)
        self.assertRegex(remarks, "line 2002: the row is not UTF-8; .*--csv encoding=windows-1252")

    def test_standard_input_is_decoded_once_and_never_on_a_guess(self):
        saved = "fee,town\n1.5,M\u00fcller\n".encode("cp1252")
        command = [BINARY, "run", "fee.onnx", "--from", "-", "--to", "-"]
        options = {"cwd": folder, "env": ENVIRONMENT, "input": saved, "capture_output": True}
        refused = subprocess.run(command, **options)
        self.assertEqual((refused.returncode, refused.stdout), (2, b""))
        self.assertIn(b"standard input: line 2 is not UTF-8", refused.stderr)
        done = subprocess.run([*command, "--csv", "encoding=windows-1252"], **options, check=True)
        self.assertEqual(done.stdout.decode(), "fee,town,y\n1.5,M\u00fcller,1.5\n")

    def test_parquet_files_whose_types_differ(self):
        (folder / "lake").mkdir()
        TABLE.astype({"id": np.int32}).to_parquet(folder / "lake/1.parquet", index=False)
        TABLE.astype({"fee": object, "town": "category"}).to_parquet(folder / "lake/2.parquet", index=False)
        command = [BINARY, "run", "fee.onnx", "--from", "lake", "--to", "both.parquet"]
        subprocess.run(command, cwd=folder, env=ENVIRONMENT, check=True, capture_output=True)
        both = pandas.read_parquet(folder / "both.parquet")
        self.assertEqual(list(both.id) + list(both.y), [7, 8, 9] * 2 + [1.5, 1200.25, 0.75] * 2)


if __name__ == "__main__":
    unittest.main()
