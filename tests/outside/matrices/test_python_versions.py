"""One node serves two models side by side, each with the Python and the scikit-learn that trained it.

The packages come from the index. uv finds the interpreters on PATH, or downloads them.
"""

import contextlib
import hashlib
import io
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import guides
import runner_package
from package_index import EDITABLE, Index
from starling_runner import versions
from starling_runner.environments import environments, package_lists
from starling_runner.environments.environments import Recipe
from starling_runner.errors import NotServable

from node import BINARY, ROOT, Node

UV = "uv==0.13.15"
LIMIT_SECONDS = 900
PROJECT = """
[project]
name = "forest"
version = "1"
requires-python = ">=3.10,<3.11"
dependencies = ["scikit-learn==1.3.2", "numpy<2", "pandas"]
"""
TRAIN = """
import json, pathlib, pandas
from sklearn.ensemble import RandomForestClassifier
rows = pandas.DataFrame({"x": [float(x) for x in range(40)]})
forest = RandomForestClassifier(9, max_depth=2, random_state=0).fit(rows, rows.x % 5 < 2)
pathlib.Path("expected.json").write_text(json.dumps(forest.predict_proba(pandas.DataFrame({"x": [7.0]}))[0, 1]))
"""
AS_PICKLE = "import joblib\njoblib.dump(forest, 'forest.joblib')\n"
# cloudpickle saves the class as bytecode.
AS_MLFLOW = """
import mlflow.pyfunc, sklearn, sys
class Scorer(mlflow.pyfunc.PythonModel):
    def predict(self, context, model_input, params=None):
        versions = "%d.%d %s" % (*sys.version_info[:2], sklearn.__version__)
        return pandas.DataFrame({"score": forest.predict_proba(model_input)[:, 1], "versions": versions})
pins = [f"mlflow-skinny=={mlflow.__version__}", f"scikit-learn=={sklearn.__version__}", f"pandas=={pandas.__version__}"]
mlflow.pyfunc.save_model("model", python_model=Scorer(), input_example=rows[:2], pip_requirements=pins)
"""
# Each column is used in a way that only its own type allows.
ALL_TYPES = """
import datetime, json, sys, tarfile, numpy, pandas, pyarrow, starling_client
times = pandas.Series([pandas.Timestamp("2026-01-02"), pandas.Timestamp("2026-07-02 03:04:05.678"), None])
frame = pandas.DataFrame({
    "float32": numpy.float32([0.5, 1, numpy.nan]), "float64": [0.1, 2, None], "integer": [1, 2, 2**40],
    "flag": [True, False, True], "Int64": pandas.array([1, 2, None]), "boolean": pandas.array([True, False, None]),
    "string": pandas.array(["a", "bb", None]), "text": ["a", "größe", None], "bytes": [b"\\xff", b"ab", None],
    "category": pandas.Categorical(["a", "bb", None]), "date": [datetime.date(2026, 1, 2)] * 2 + [None],
    "naive": times, "zoned": times.dt.tz_localize("Europe/Berlin"), "duration": times - times[0],
    "list": [[1.0, 2.0], [3.0, 4.0], [5.0, 6.0]], "dict": [{"a": 1}, {"a": 2}, None],
})
uses = dict.fromkeys(["string", "text", "bytes", "category"], len) | {
    "date": lambda cell: cell.day, "naive": lambda cell: cell.microsecond, "zoned": lambda cell: cell.timestamp(),
    "duration": lambda cell: cell.total_seconds(), "list": sum, "dict": lambda cell: cell["a"],
}
def use(rows):
    rows = rows if isinstance(rows, pandas.DataFrame) else rows.to_pandas()
    number = lambda name, cell: -1 if pandas.isna(cell) is True else uses.get(name, float)(cell)
    return {f"of {name}": numpy.float64([number(name, cell) for cell in rows[name]]) for name in rows}

cluster = starling_client.connect(sys.argv[1], binary=sys.argv[2])
for name, convert in {"frame": pandas.DataFrame, "arrow": pyarrow.Table.from_pandas}.items():
    rows, request = convert(frame), convert(frame.assign(dict=frame["dict"].map(json.dumps, na_action="ignore")))
    assert "equal to the training predictions" in cluster.push(name, use, sample=rows).engine
    expected = pandas.DataFrame(use(rows))
    pandas.testing.assert_frame_equal(cluster.predict(name, request)[expected.columns], expected, check_exact=True)
    cluster.command("model", "pull", name, to=f"{name}.tar")
    with tarfile.open(f"{name}.tar") as archive:
        assert not [file for file in archive.getnames() if file.endswith((".py", ".so"))]
"""
FROM_FILES = """
import joblib, pandas
from sklearn.linear_model import Ridge
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer
rows = pandas.DataFrame({"at": pandas.date_range("2026-01-02", periods=5, freq="7H")})
model = make_pipeline(FunctionTransformer(pandas.DataFrame.astype, kw_args={"dtype": "int64"}), Ridge())
joblib.dump(model.fit(rows, range(5)), "model.joblib")
rows.to_csv("rows.csv", index=False)
rows.to_parquet("rows.parquet")
pandas.DataFrame({"prediction": model.predict(rows)}).to_csv("predictions.csv", index=False)
"""


def setUpModule():
    global folder, node
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-python-versions-")))
    subprocess.run([sys.executable, "-m", "pip", "install", "--quiet", "--target", folder / "uv", UV], check=True)
    variables = {
        "PATH": f"{folder}/uv/bin{os.pathsep}{os.environ['PATH']}",
        "STARLING_PYTHON": sys.executable,
        "STARLING_PYTHON_PACKAGES": "install",
        "XDG_CACHE_HOME": str(folder / "cache"),
        "UV_CACHE_DIR": str(folder / "cache/uv"),
        "UV_PYTHON_INSTALL_DIR": str(folder / "interpreters"),
        "MLFLOW_DISABLE_TELEMETRY": "true",
    }
    unittest.enterModuleContext(mock.patch.dict(os.environ, variables))
    node = Node()
    unittest.addModuleCleanup(node.stop)


def trained(name, files, *options):
    """Runs train.py with uv; returns its folder and the probability that the forest gave there."""
    place = folder / name
    place.mkdir()
    for file, text in files.items():
        (place / file).write_text(text)
    variables = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    if subprocess.run(["uv", "run", "--quiet", *options, "train.py"], cwd=place, env=variables, check=False).returncode:
        raise AssertionError("uv failed. If it cannot download Python, put python3.10 and python3.12 on the PATH.")
    return place, json.loads((place / "expected.json").read_text())


class SideBySide(unittest.TestCase):
    def test_each_model_answers_as_where_it_was_trained(self):
        locked, of_locked = trained("locked", {"pyproject.toml": PROJECT, "train.py": TRAIN + AS_PICKLE})
        # Only the lock file has the versions now.
        (locked / "pyproject.toml").write_text(PROJECT.replace("==1.3.2", ""))
        shutil.rmtree(locked / ".venv")
        packages = "--with=mlflow-skinny", "--with=scikit-learn==1.6.1", "--with=pandas<3"
        logged, of_logged = trained("logged", {"train.py": TRAIN + AS_MLFLOW}, "--python=3.12", *packages)

        for name, model in ("locked", locked), ("logged", logged / "model"):
            node.run("model", "push", name, model, limit_seconds=LIMIT_SECONDS)
            self.assertNotIn("saved with", node.run("describe", "model", name))
        answers = {name: node.post(f"/v1/models/{name}:predict", {"x": 7.0})[2] for name in ("locked", "logged")}
        self.assertAlmostEqual(json.loads(answers["locked"])["probabilities"][1], of_locked, msg=answers)
        self.assertEqual(json.loads(answers["logged"]), {"score": of_logged, "versions": "3.12 1.6.1"})

        (folder / "rows.csv").write_text("x\n7\n")
        command = [BINARY, "run", logged / "model", "--from", folder / "rows.csv", "--to", "-"]
        scored = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=LIMIT_SECONDS)
        self.assertIn("3.12 1.6.1", scored.stdout)


class Tracer(unittest.TestCase):
    def test_own_code_is_traced_under_other_versions_of_python_and_numpy(self):
        variables = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"} | {"END_SEED": "150"}
        for python, *packages in ("3.10", "numpy<2", "pandas==2.1.4"), ("3.14", "pandas==3.1.2"):
            command = ["uv", "run", "--no-project", f"--python={python}", *(f"--with={one}" for one in packages)]
            command.append(runner_package.RUNNER.parent / "tests/test_tracer.py")
            done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
            self.assertEqual(done.returncode, 0, done.stderr)


class OldestStack(unittest.TestCase):
    """The client and the node share an environment with the oldest versions that installation.md names."""

    @classmethod
    def setUpClass(cls):
        page = (ROOT / "docs/getting-started/installation.md").read_text()
        table = dict(re.findall(r"^\| ([\w-]+) \| ([\d.]+) \|$", page, re.MULTILINE))
        cls.python = str(folder / "oldest/bin/python")
        cls.enterClassContext(mock.patch.dict(os.environ, STARLING_PYTHON=cls.python, PYTHONPATH=""))
        del os.environ["STARLING_PYTHON_PACKAGES"]
        subprocess.run(["uv", "venv", "--quiet", f"--python={table.pop('Python')}", folder / "oldest"], check=True)
        pins = [f"{name}=={version}.*" for name, version in table.items()]
        subprocess.run(
            ["uv", "pip", "install", "--quiet", "--python", cls.python, "cloudpickle==3.0.0", *pins], check=True
        )
        cls.node = Node()
        cls.addClassCleanup(cls.node.stop)

    def run_script(self, script, *arguments):
        """Returns the folder in which it has run."""
        place = Path(self.enterContext(tempfile.TemporaryDirectory()))
        variables = os.environ | {"PYTHONPATH": str(ROOT / "clients/python"), "XDG_CONFIG_HOME": str(place)}
        subprocess.run([self.python, "-c", script, *arguments], cwd=place, env=variables, check=True)
        return place

    def test_the_recipes_give_the_predictions_of_their_libraries(self):
        self.enterContext(mock.patch("sys.executable", self.python))
        # numpy 1 does not have this argument.
        check_function = guides.CHECK_FUNCTION.replace(", strict=True)", "); assert found.shape == expected.shape")
        self.enterContext(mock.patch("guides.CHECK_FUNCTION", check_function))
        for heading, check in guides.RECIPE_CHECKS.items():
            with self.subTest(heading):
                guides.run_recipe(heading, check, self.node)

    def test_every_column_type_is_pushed_from_pandas_and_arrow_and_no_library_is_uploaded(self):
        self.run_script(ALL_TYPES, self.node.grpc, BINARY)

    def test_a_sample_file_may_have_times(self):
        place = self.run_script(FROM_FILES)
        for kind in ("csv", "parquet"):
            samples = "--sample", place / f"rows.{kind}", "--sample-predictions", place / "predictions.csv"
            self.node.run("model", "push", f"times-{kind}", place / "model.joblib", *samples)

    def test_an_older_python_is_named(self):
        command = ["uv", "run", "--no-project", "--python=3.9", "python", "-B", "-m", runner_package.RUNNER.name]
        done = subprocess.run(command, cwd=runner_package.RUNNER.parent, capture_output=True, text=True, check=False)
        self.assertRegex(done.stderr, r"needs Python 3.10 or later, and \S+ is Python 3.9")


class WithUv(unittest.TestCase):
    """Calls the runner directly, with each kind of file. The packages come from a local index."""

    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.index = self.enterContext(Index(self.folder / "index"))
        self.wheels = [self.index.publish("outer", "1.0", ["inner"]), self.index.publish("inner", "1.0")]
        (self.folder / "model/own").mkdir(parents=True)
        self.enterContext(contextlib.chdir(self.folder / "model"))
        self.enterContext(contextlib.redirect_stdout(io.StringIO()))
        self.enterContext(mock.patch.dict(versions.notes, details=[]))
        variables = {
            "HOME": str(self.folder),
            "PIP_CONFIG_FILE": os.devnull,
            "PIP_RETRIES": "0",
            "UV_HTTP_RETRIES": "0",
        }
        variables |= {"HTTPS_PROXY": self.index.url, **self.installer()}
        self.enterContext(mock.patch.dict(os.environ, variables, clear=True))

    def installer(self):
        return {"PATH": os.environ["PATH"], "PIP_INDEX_URL": self.index.url}

    def environment(self, file, on="first", **options):
        return environments.environment(str(self.folder / on), Recipe(file, **options), None)

    def installed(self, file, **options):
        return package_lists.list_of(self.environment(file, **options))

    def test_a_list_stays_and_a_push_moves_on(self):
        Path("requirements.txt").write_text("Outer>=1\n")
        Path("pyproject.toml").write_text('[project]\nname = "m"\nversion = "1"\ndependencies = ["outer"]\n')
        files, old, new = (
            ("requirements.txt", "pyproject.toml"),
            ["inner==1.0", "outer==1.0"],
            ["inner==2.0", "outer==1.0"],
        )
        for file in files:
            self.assertEqual(self.environment(file, is_new=True), self.environment(file, is_new=True))
        self.index.publish("inner", "2.0")
        for file in files:
            self.assertEqual(self.installed(file, on="second", listed=tuple(old)), old)
            self.assertEqual(self.installed(file, is_new=True), new)
        self.assertEqual(versions.notes["details"], [])
        self.index.down.add("inner")
        for file in files:
            self.assertEqual(self.installed(file), old)
            self.assertEqual(self.installed(file, listed=tuple(old)), old)
            self.assertEqual(self.installed(file, is_new=True), new)
        self.assertEqual(len(versions.notes["details"]), 2)

    def test_hashes_need_no_constraints_and_no_second_resolution(self):
        digests = [hashlib.sha256(wheel.read_bytes()).hexdigest() for wheel in self.wheels]
        lines = [f"{name}==1.0 \\\n  --hash=sha256:{digest}\n" for name, digest in zip(("outer", "inner"), digests)]
        Path("requirements.txt").write_text("".join(lines))
        place = self.environment("requirements.txt", listed=("inner==1.0", "outer==1.0"))
        with self.assertRaises(NotServable):
            self.environment("requirements.txt", listed=("inner==2.0", "outer==1.0"))
        self.index.down.add("inner")
        self.assertEqual((self.environment("requirements.txt", is_new=True), versions.notes["details"]), (place, []))

    def test_markers_may_add_and_remove_packages(self):
        Path("requirements.txt").write_text('outer\nabsent; python_version < "3"\n')
        listed = ("absent==1.0", "outer==1.0")
        place = self.environment("requirements.txt", listed=listed)
        self.assertEqual(
            package_lists.differences(place, package_lists.parsed(listed)), ["lacks absent", "also has inner"]
        )

    def test_an_editable_package_is_copied_also_into_an_existing_environment(self):
        for name, text in EDITABLE.items():
            Path(name).write_text(text)
        with mock.patch.object(package_lists, "editable_sources", return_value=[]):
            place = Path(self.environment("requirements.txt"))
        self.assertFalse(list(place.rglob("edited.py")))
        for options in {"listed": ("edited==1.0",)}, {"is_new": True}:
            self.assertEqual(self.environment("requirements.txt", **options), str(place))
        self.assertEqual((len(list(place.glob("lib/*/*/edited.*"))), versions.notes["details"]), (1, []))
        self.assertTrue(list(place.rglob("edited.py")))

    def test_a_branch_is_named_and_a_commit_is_not(self):
        for name, text in EDITABLE.items():
            Path(name).write_text(text)
        git = ["git", "-C", "own", "-c", "user.name=a", "-c", "user.email=a@example.com"]
        for words in ["init"], ["add", "."], ["commit", "-m", "a"], ["rev-parse", "HEAD"]:
            commit = subprocess.check_output([*git, *words], text=True, stderr=subprocess.DEVNULL).strip()
        for revision, expected in ("", ["edited"]), (f"@{commit}", []):
            Path("requirements.txt").write_text(f"edited @ git+file://localhost{Path.cwd()}/own{revision}\n")
            place = self.environment("requirements.txt", listed=("edited==1.0",))
            self.assertEqual(package_lists.from_branches(place), expected)

    def test_a_lock_is_checked_against_the_list(self):
        if not shutil.which("uv"):
            self.skipTest("pip does not read uv.lock")
        Path("pyproject.toml").write_text('[project]\nname = "m"\nversion = "1"\ndependencies = ["outer"]\n')
        subprocess.run(["uv", "lock", "-q", "--python", sys.executable, "--default-index", self.index.url], check=True)
        self.index.publish("inner", "2.0")
        self.assertEqual(self.installed("uv.lock", is_new=True), ["inner==1.0", "outer==1.0"])
        with self.assertRaisesRegex(NotServable, "pushed with inner 2.0, and 1.0 was installed from uv.lock"):
            self.environment("uv.lock", listed=("inner==2.0", "outer==1.0"))

    def test_environments_outlive_the_pruning_of_the_cache(self):
        Path("requirements.txt").write_text("outer\n")
        os.environ |= {"PIP_NO_INDEX": "1", "UV_OFFLINE": "1", "PIP_INDEX_URL": ""}
        os.environ["PIP_FIND_LINKS"] = " ".join(str(wheel.parent) for wheel in self.wheels)
        place = self.environment("requirements.txt")
        environments.prune_cache(place)
        self.assertEqual([file.parts[-4] for file in (self.folder / "first").glob("**/inner.py")], ["lib"])


class WithPip(WithUv):
    def installer(self):
        without_uv = [place for place in os.get_exec_path() if not shutil.which("uv", path=place)]
        return {"PATH": os.pathsep.join(without_uv), "UV_DEFAULT_INDEX": self.index.url}


if __name__ == "__main__":
    unittest.main()
