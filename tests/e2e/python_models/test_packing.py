"""A push says what it packs, and `.starlingignore` leaves out what Git would with the same rules.

It stops at secrets, and at tables that Git ignores. A file that the user names is recognised by its content.
"""

import bz2
import gzip
import itertools
import json
import lzma
import os
import random
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import unittest
from contextlib import suppress
from pathlib import Path
from unittest import mock

import joblib
import pandas
import pytest
from sklearn.linear_model import LinearRegression
from sum_model import sum_of

from node import Node

MODEL = "independent_rows = True\nsample = {'x': [1.0, 2.0]}\n\ndef predict(inputs):\n    return inputs['x']\n"
FILES = ["a.csv", "b.txt", "#c", "d e", "data/a.csv", "data/raw/b.txt", "data/raw/data", "lib/data/a.csv", "lib/b.txt"]
RULES = [
    *["*.csv", "!a.csv", "/a.csv", "data", "data/", "/data/", "data/*", "!data/raw", "!data/raw/", "data/**", "**/raw"],
    *["lib/**/a.csv", "[ab].*", "[^am].txt", "?.txt", "!b.txt", "\\#c", "#c", "d e  ", "d\\ e", "b**t", "*/a.csv", ""],
]
NUMBERS = itertools.count()
KEY_HEADER = "-----BEGIN PRIVATE KEY-----"
# Random names and patterns are made of these.
LETTERS = "aaabb1A-] é"
WILDCARDS = ["*", "?", "[ab]", "[!a]", "[^b]", "[a-b]", "[\\]]", "[]a]", "[a\\-c]", "[[:digit:]]", "\\a", "{a,b}"]


def random_path(draw):
    return "/".join("".join(draw.choices(LETTERS, k=draw.randint(1, 2))) for _ in range(draw.randint(1, 3)))


def random_pattern(draw, path):
    """A pattern that resembles a part of the path, so that it often matches."""

    def blurred(name):
        if draw.random() < 0.2:
            return draw.choice(["*", "**", "***"])
        # Versions of Git disagree about two asterisks after a letter.
        return "".join(draw.choice([letter, letter, "*", draw.choice(WILDCARDS)]) for letter in name).replace("**", "*")

    names = path.split("/")[: draw.randint(1, 3)]
    return "/".join(map(blurred, names)) + draw.choice(["", "", "", "/", "/**", "  "])


def setUpModule():
    global node
    with mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"):
        node = Node()
    unittest.addModuleCleanup(node.stop)


class Project(unittest.TestCase):
    def setUp(self):
        self.outside = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-packing-")))
        self.folder = self.outside / "model"
        self.write("model.py", MODEL)

    def write(self, name, text=""):
        (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / name).write_text(text)

    def push(self, model):
        done = node.attempt("model", "push", model, self.folder, "--no-wait")
        self.assertEqual(done.returncode, 0, done.stderr)
        return done


class PrivateFiles(Project):
    def write_all(self, names):
        for name in names:
            self.write(name, "made up")

    def refused(self, *command, text=None):
        """Returns the reason, and the lines for `.starlingignore`."""
        done = node.attempt(*(command or ("model", "push", "private", self.folder)), text=text)
        self.assertEqual(done.returncode, 2, done.stderr)
        reason, advice, *lines = done.stderr.partition("error: ")[2].splitlines()
        self.assertIn(f"Add these lines to {self.folder}/.starlingignore.", advice)
        return reason, lines

    def uploaded(self, lines):
        self.write(".starlingignore", "\n".join(lines))
        self.push(model := f"m{next(NUMBERS)}")
        node.run("model", "pull", model, "--version", "v1", "--to", pulled := self.outside / f"{model}.tar")
        node.run("model", "delete", model)
        with tarfile.open(pulled) as bundle:
            return set(bundle.getnames())

    def git(self, *arguments):
        variables = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
        options = {"cwd": self.folder, "env": variables, "capture_output": True, "text": True}
        done = subprocess.run(["git", *arguments], check=False, **options)
        self.assertEqual(done.stderr, "")
        return done.stdout.splitlines()

    def test_each_command_is_refused_before_it_changes_anything(self):
        self.write_all([".env", "data/customers.csv"])
        self.write(".gitignore", ".env\ndata/\n")
        (harmless := self.outside / "sum.onnx").write_bytes(sum_of("a"))
        models = [
            {"kind": "Model", "metadata": {"name": name}, "spec": {"versions": {"v1": {"artifact": str(path)}}}}
            for name, path in [("private-first", harmless), ("private", self.folder)]
        ]
        manifest = "\n---\n".join(json.dumps({"apiVersion": "starling/v1", **model}) for model in models)
        reason = "nothing was uploaded: .env may hold secrets, and Git ignores the table data/customers.csv."
        for command in [(), ("release", "private", self.folder), ("apply", "-f-"), ("apply", "-f-", "--dry-run")]:
            self.assertEqual(self.refused(*command, text=manifest), (reason, ["/.env", "/data/customers.csv"]))
        self.assertNotIn("private", node.run("get", "models"))

    def test_the_lines_can_be_pasted_both_ways(self):
        secrets = {".env", "conf/.env.prod", ".aws/credentials", "old [1]/a.p12"}
        tables = {"a b.csv", "[ab].CSV.gz", "x*?\\.db", "#größe/!c.parquet"}
        others = {"a.CSV.gz", "xyz\\.db", "model.pkl.gz", ".env.example", "example.env", ".docker/Dockerfile"}
        self.write_all(secrets | tables | others)
        keys = {"key.json": json.dumps({"key": f"{KEY_HEADER}\n{'A' * 64}\n"}), "key.txt": f"{KEY_HEADER}\n{'A' * 64}"}
        for name, text in {**keys, "parser.py": f"HEADER = '{KEY_HEADER}'", "empty.env": ""}.items():
            self.write(name, text)
        self.write(".gitignore", "a[\n*.csv\n*.gz\n*.db\n*.parquet\n!a.CSV.gz\n!xyz*\n")
        others |= {"model.py", ".gitignore", "parser.py", "empty.env"}
        _, lines = self.refused()
        self.assertEqual(self.uploaded(lines), others)
        self.assertEqual(self.uploaded(f"!{line}" for line in lines), others | secrets | tables | set(keys))

    def test_many_tables_share_a_line_unless_it_would_match_another_file(self):
        self.write_all([*(f"raw data/{number}.csv.gz" for number in range(11)), "people.csv", "rates.csv"])
        self.write(".gitignore", "raw data/\npeople.csv\n")
        reason, lines = self.refused()
        self.assertTrue(reason.endswith(" and 2 more."), reason)
        self.assertEqual(lines, ["/people.csv", "/raw\\ data/*.csv.gz"])
        self.assertEqual(self.uploaded(lines), {"model.py", ".gitignore", "rates.csv"})

    def test_a_sample_and_a_folder_that_git_ignores_pass(self):
        self.write_all(["rates.csv", "people.tsv"])
        self.write("sample.csv", "x\n1.0\n")
        self.write("../.gitignore", "*.tsv\nsample.csv\n")
        # Outside of a repository, the folders above do not count.
        self.assertIn("people.tsv", self.uploaded([]))
        self.git("init", "--quiet", "--template=", self.outside)
        for rule in ("model/", "*", "**"):
            self.write("../.gitignore", f"{rule}\n*.tsv\nsample.csv\n")
            self.assertEqual(self.refused()[1], ["/people.tsv"], rule)

    def test_a_repository_around_the_temporary_folder_does_not_count_for_a_tar(self):
        self.write_all(["rates.csv"])
        self.write("../.gitignore", "*.csv\n")
        self.git("init", "--quiet", "--template=", self.outside)
        with tarfile.open(tar := self.outside / "model.tar", "w") as archive:
            archive.add(self.folder, ".")
        with mock.patch.dict(os.environ, TMPDIR=str(self.outside)):
            node.run("model", "push", "around", tar)

    def test_the_refused_tables_are_those_that_git_ignores(self):
        names = ["a.csv", "b.db", "data/a.csv", "data/raw/b.db", "lib/data/a.csv", "lib/b.db"]
        self.write_all([*names, ".env"])
        self.git("init", "--quiet", "--template=", self.outside)
        rules = [
            "*.csv",
            "!a.csv",
            "/a.csv",
            "data/",
            "!data/",
            "data/*",
            "!raw",
            "model/lib",
            "**/raw",
            "*.db",
            "!b.*",
        ]
        draw = random.Random(1)
        for _ in range(25):
            chosen = {folder: draw.sample(rules, 2) for folder in ("..", ".", "data", "lib")}
            for folder, lines in chosen.items():
                self.write(f"{folder}/.gitignore", "\n".join(lines))
            expected = {f"/{name}" for name in [".env", *self.git("check-ignore", *names)]}
            self.assertEqual(set(self.refused()[1]), expected, chosen)


class Packing(Project):
    def test_files_that_are_left_out_do_not_change_the_digest(self):
        digest = lambda done: re.search(r"sha256 (\w+)", done.stdout)[1]
        self.write("helper.py")
        plain = self.push("plain")
        self.assertRegex(plain.stderr, r"^packed 2 files \(\d+ B\)\n")
        self.assertNotIn("warning", plain.stderr)
        self.write("venv/pyvenv.cfg")
        self.assertIn("left out venv/, which is a virtual", self.push("careless").stderr)
        self.write(".env", "PASSWORD=1")
        self.write(".starlingignore", ".env\r\nvenv/\r\n")
        careful = self.push("careful")
        self.assertEqual((careful.stderr, digest(careful)), (plain.stderr, digest(plain)))

    def test_a_rule_that_cannot_be_followed_is_refused(self):
        for rules, reason in [
            ("*.py", "the model needs model.py"),
            ("\na\\", "line 2"),
            ("a[", ".starlingignore has an error: line 1"),
        ]:
            self.write(".starlingignore", rules)
            done = node.attempt("model", "push", "refused", self.folder)
            self.assertNotEqual(done.returncode, 0)
            self.assertIn(reason, done.stderr)

    @pytest.mark.long
    def test_a_real_environment_and_a_real_data_directory_are_left_out(self):
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", self.folder / "tools/py"], check=True)
        # The running node may remove a file meanwhile. All other files are still copied.
        with suppress(shutil.Error):
            shutil.copytree(node.data, self.folder / "state", symlinks=True, ignore_dangling_symlinks=True)
        self.write("src/acme/__init__.py", "pass")
        self.assertEqual(
            self.push("tidy").stderr.splitlines()[1:],
            [
                f"  ./: 1 file ({len(MODEL)} B)",
                "  src/: 1 file (4 B)",
                "left out state/, which is a node's data directory",
                "left out tools/py/, which is a virtual environment",
            ],
        )
        node.run("model", "pull", "tidy", "--version", "v1", "--to", self.outside / "pulled.tar")
        with tarfile.open(self.outside / "pulled.tar") as bundle:
            self.assertEqual(bundle.getnames(), ["model.py", "src/acme/__init__.py"])

    def test_an_ignored_file_does_not_decide_which_model_a_folder_is(self):
        def assert_pushed_as_without(ignored):
            digest = lambda model: re.search(r"sha256 (\w+)", self.push(model).stdout)[1]
            expected = digest(f"without-{Path(ignored).stem}")
            (self.folder / ignored).write_bytes(sum_of("old"))
            self.write(".starlingignore", "model.onnx\nold.onnx\n")
            self.assertEqual(digest(f"ignoring-{Path(ignored).stem}"), expected)
            (self.folder / ignored).unlink()

        assert_pushed_as_without("model.onnx")
        (self.folder / "model.py").unlink()
        (self.folder / "new.onnx").write_bytes(sum_of("new"))
        assert_pushed_as_without("old.onnx")

    def assert_packed_as_by_git(self, rules, names):
        self.write(".starlingignore", rules)
        git = ["git", "--git-dir", self.outside / "git", "--work-tree", self.folder]
        subprocess.run([*git, "init", "--quiet"], check=True)
        listing = [*git, "ls-files", "-z", "--others", "--exclude-from", self.folder / ".starlingignore"]
        listed = subprocess.run(listing, check=True, capture_output=True, text=True).stdout.split("\0")
        model = f"m{next(NUMBERS)}"
        self.push(model)
        pulled = self.outside / f"{model}.tar"
        node.run("model", "pull", model, "--version", "v1", "--to", pulled)
        node.run("model", "delete", model)
        with tarfile.open(pulled) as bundle:
            self.assertEqual(set(bundle.getnames()) & set(names), set(listed) & set(names), rules)

    @pytest.mark.long
    def test_unusual_rules_mean_what_they_mean_to_git(self):
        names = ["a]", "b-", "bb", "a.csv", "signing.key", "lib/b.txt", "lib/data/a.csv"]
        for name in names:
            self.write(name)
        self.assert_packed_as_by_git("a[\\]]\nb[a\\-c]\n***/a.csv\n/\n*.key\r", names)

    @pytest.mark.long
    def test_random_rules_select_the_files_of_a_random_tree_that_git_does(self):
        draw = random.Random(1)
        # Each folder has rules of its own, so that one push tries many.
        trees = {f"t{number}": [random_path(draw) for _ in range(8)] for number in range(60)}
        paths = {f"{top}/{path}" for top, tree in trees.items() for path in tree}
        names = paths - {str(folder) for path in paths for folder in Path(path).parents}
        for name in names:
            self.write(name)
        for _ in range(4):
            rules = [random_pattern(draw, random_path(draw).split("/")[0]) for _ in range(2)] + ["!/t*", "!/model.py"]
            for top, tree in trees.items():
                for sign in ("", draw.choice(["", "!"]), "!"):
                    start = draw.choice([f"{top}/", f"/{top}/", f"**/{top}/", f"{top}/**/"])
                    rules.append(sign + start + random_pattern(draw, draw.choice(tree)))
            self.assert_packed_as_by_git(draw.choice(["\n", "\r\n"]).join(rules), names)

    def test_the_rules_mean_what_they_mean_to_git(self):
        for name in FILES:
            self.write(name)
        draw = random.Random(1)
        for _ in range(25):
            self.assert_packed_as_by_git("\n".join(draw.sample(RULES, 4)), FILES)


class NamedFiles(unittest.TestCase):
    ROWS = pandas.DataFrame({"a": [1.0, 2.0, 3.0], "b": [2.0, 1.0, 5.0]})
    SUM = LinearRegression().fit(ROWS, ROWS.a + ROWS.b)

    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-named-files-")))
        self.files = self.folder / "files"
        (self.files / "code").mkdir(parents=True)
        self.rows = self.folder / "rows.csv"
        self.ROWS.to_csv(self.rows, index=False)

    def archive(self, name="model.tar.gz", inner="."):
        with tarfile.open(self.folder / name, "w:gz") as archive:
            archive.add(self.files, inner)
        return self.folder / name

    def assert_serves(self, model, expected=(3, 3, 8)):
        status, _, text = node.post(f"/v1/models/{model}:predict", self.ROWS.to_dict("records"))
        self.assertEqual(status, 200, text)
        self.assertEqual([round(row["output"], 4) for row in json.loads(text)], list(expected))

    def assert_pushes(self, file, *flags, expected=(3, 3, 8)):
        model = f"named-{next(NUMBERS)}"
        node.run("model", "push", model, file, *flags)
        self.assert_serves(model, expected)
        return model

    def assert_runs(self, file, expected=(3, 3, 8)):
        scores = self.folder / f"scores-{next(NUMBERS)}.csv"
        with mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"):
            node.run("run", file, "--from", self.rows, "--to", scores)
        self.assertEqual(list(pandas.read_csv(scores).output.round(4)), list(expected))

    def refusals(self, file):
        """Yields the errors of a push and of a run."""
        run = ("run", file, "--from", self.rows, "--to", self.folder / "scores.csv")
        for command in ("model", "push", "refused", file), run:
            done = node.attempt(*command)
            self.assertEqual(done.returncode, 2, done.stderr)
            self.assertIn(file.name, done.stderr)
            yield done.stderr

    def test_a_compressed_pickle_with_any_name_is_served(self):
        joblib.dump(self.SUM, self.folder / "ranker-2.lzma")
        self.assert_pushes(self.folder / "ranker-2.lzma")

    @pytest.mark.long
    def test_each_compression_works_with_its_extension_another_and_none(self):
        for compression, own in {"zlib": "z", "gzip": "gz", "bz2": "bz2", "xz": "xz", "lzma": "lzma"}.items():
            for name in f"ranker.{own}", "ranker.xz" if own == "gz" else "ranker.gz", "ranker":
                with self.subTest(compression=compression, name=name):
                    # Given a path, joblib would choose the compression by its extension.
                    with open(self.folder / name, "wb") as file:
                        joblib.dump(self.SUM, file, (compression, 3))
                    self.assert_pushes(self.folder / name)
                    self.assert_runs(self.folder / name)

    @pytest.mark.long
    def test_a_compressed_pickle_takes_golden_samples(self):
        joblib.dump(self.SUM, self.folder / "ranker.bin", ("gzip", 3))
        inputs = [{"name": name, "datatype": "FP64", "shape": [1], "data": [2.0]} for name in "ab"]
        outputs = [{"name": "output", "datatype": "FP64", "shape": [1], "data": [4.0]}]
        (self.folder / "one.json").write_text(
            json.dumps({"request": {"inputs": inputs}, "response": {"outputs": outputs}})
        )
        self.assert_pushes(self.folder / "ranker.bin", "--golden", self.folder / "one.json")

    @pytest.mark.long
    def test_an_archive_with_a_pickle_works_like_its_folder(self):
        joblib.dump(self.SUM, self.files / "model.joblib")
        for name, inner in ("model.tar.gz", "."), ("download", "model"), ("model.bin", "."):
            with self.subTest(name):
                self.assert_pushes(self.archive(name, inner))
                self.assert_runs(self.folder / name)

        archive = self.folder / "model.tar.gz"
        model = self.assert_pushes(self.files)
        self.assertIn("already holds these bytes", node.run("model", "push", model, archive, "--label", "v1"))
        version = {"artifact": archive, "outputs": {"output": "output"}}
        node.apply("Model", "applied-archive", {"versions": {"v1": version}, "route": {"v1": "100%"}})
        self.assert_serves("applied-archive")

    @pytest.mark.long
    def test_a_release_of_an_archive_inherits_the_sample(self):
        joblib.dump(self.SUM, self.files / "model.joblib")
        model = self.assert_pushes(self.archive(), "--sample", self.rows)
        joblib.dump(LinearRegression().fit(self.ROWS, self.ROWS.a), self.files / "model.joblib")
        node.run("release", model, self.archive(), "--label", "v2")
        node.run("model", "pull", model, "--version", "v2", "--to", self.folder / "pulled")
        with tarfile.open(self.folder / "pulled") as pulled:
            self.assertIn("sample.csv", pulled.getnames())

    @pytest.mark.long
    def test_an_archive_with_sagemakers_booster_is_served(self):
        # The import takes a second.
        import xgboost

        booster = xgboost.XGBRegressor(n_estimators=2, n_jobs=1).fit(self.ROWS, [3, 3, 8])
        (self.files / "xgboost-model").write_bytes(booster.get_booster().save_raw())
        expected = booster.predict(self.ROWS).astype(float).round(4)
        self.assert_pushes(self.archive(), expected=expected)
        self.assert_runs(self.archive(), expected)

    def test_an_archive_with_a_handler_is_refused_until_it_is_unpacked_and_changed(self):
        joblib.dump(self.SUM, self.files / "model.joblib")
        (self.files / "code/inference.py").write_text("def predict_fn(rows, model):\n    return model.predict(rows)\n")
        for error in self.refusals(self.archive()):
            self.assertRegex(
                error, "unpack it .* would not use code/inference.py.* docs/guides/deploy/other-servers.md"
            )
        (self.files / ".starlingignore").write_text("code/inference.py\n")
        node.run("model", "push", "without-handler", self.files, "--no-wait")

    def test_an_archive_with_a_secret_is_refused(self):
        (self.files / "model.py").write_text(MODEL)
        (self.files / ".env").write_text("made up")
        error = node.attempt("model", "push", "refused", self.archive()).stderr
        self.assertRegex(error, r"model.tar.gz .*\.env may hold secrets.\nAdd these lines to \.starlingignore")

    def test_a_tar_with_a_secret_is_refused(self):
        (self.files / "model.py").write_text(MODEL)
        (self.files / ".env").write_text("made up")
        with tarfile.open(tar := self.folder / "model.tar", "w") as archive:
            archive.add(self.files, ".")
        refused = node.attempt("model", "push", "refused", tar)
        self.assertEqual(refused.returncode, 2)
        self.assertRegex(refused.stderr, r"\.env may hold secrets.\n.* files of .*model.tar, and push that folder")

    def test_a_truncated_archive_is_refused(self):
        (self.files / "weights").write_bytes(random.Random(1).randbytes(100_000))
        archive = self.archive()
        complete = archive.read_bytes()
        for size in len(complete) - 4, len(complete) // 2:
            archive.write_bytes(complete[:size])
            for error in self.refusals(archive):
                self.assertIn("model.tar.gz cannot be unpacked", error)

    def test_a_compressed_table_is_refused(self):
        for name, library in {"rows.csv.gz": gzip, "rows.gz": gzip, "rows.csv.bz2": bz2, "rows.csv.xz": lzma}.items():
            (self.folder / name).write_bytes(library.compress(self.rows.read_bytes()))
            for error in self.refusals(self.folder / name):
                self.assertRegex(error, "not an ONNX model: it is compressed by")


if __name__ == "__main__":
    unittest.main()
