"""A model runs with the Python and the packages that its files ask for, or the user is told what differs."""

import contextlib
import fcntl
import importlib.metadata
import json
import os
import pickle
import platform
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import cloudpickle
import numpy as np
import pytest
import runner_package  # noqa: F401 - it extends the path
from chain_cases import graph
from package_index import EDITABLE, Index, write_wheel
from sklearn.tree import DecisionTreeClassifier
from starling_runner.environments import (
    declared,
    disk_reserve,
    environments,
    installer_settings,
    installers,
    packages,
    unread,
)
from starling_runner.environments.packages import Choice
from starling_runner.errors import NotServable
from starling_runner.loaded import Version

from node import BINARY, HANG_SECONDS, Node, eventually

WAIT_SECONDS = 180
PYTHON = platform.python_version()
NEXT_PYTHON = f"3.{sys.version_info.minor + 1}"
PLAIN = "sample = [1.0]\npredict = list\nindependent_rows = True\n"
WITH_RULES = "import rules\nsample = [1.0]\ndef predict(numbers): return [rules.FACTOR * x for x in numbers]\n"
PROJECT = '[project]\nname = "model"\nversion = "1"\n'


def setUpModule():
    global folder, node, installing, index, with_uv
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-environments-")))
    variables = {
        "STARLING_PYTHON": sys.executable,
        "STARLING_PYTHON_ENV": "PYTHONPATH",
        "XDG_CACHE_HOME": str(folder / "cache"),
        "PIP_NO_INDEX": "1",
        # The tests are the same on a machine that has uv.
        "PATH": os.pathsep.join(place for place in os.get_exec_path() if not shutil.which("uv", path=place)),
    }
    unittest.enterModuleContext(mock.patch.dict(os.environ, variables))
    node = Node()
    unittest.addModuleCleanup(node.stop)
    installing = Node("--python-packages", "install")
    unittest.addModuleCleanup(installing.stop)
    index = unittest.enterModuleContext(Index(folder / "index"))
    with mock.patch.dict(os.environ, index.variables("uv"), clear=True):
        with_uv = Node()
    unittest.addModuleCleanup(with_uv.stop)


def using(package, requirement="", **files):
    """A model that multiplies by the version of the package."""
    code = WITH_RULES.replace("rules", package) + "independent_rows = True\n"
    return written({"model.py": code, "requirements.txt": f"{package}{requirement}\n", **files})


def written(files):
    model = Path(tempfile.mkdtemp(dir=folder))
    for name, contents in files.items():
        (model / name).parent.mkdir(exist_ok=True)
        (model / name).write_bytes(contents if isinstance(contents, bytes) else contents.encode())
    return model


def with_modules(place):
    return {"PYTHONPATH": os.pathsep.join(filter(None, [str(place), os.environ.get("PYTHONPATH")]))}


def wait_until_loaded(at, model, count):
    def is_loaded():
        listed = json.loads(at.attempt("get", "versions", model, "-o", "json").stdout or "[]")
        return listed and len(listed[0]["loaded_on"]) == count

    eventually(f"{count} nodes have loaded {model}", is_loaded, WAIT_SECONDS)


def with_wheel(model, factor):
    write_wheel(model / "wheels", "rules", "1.0", f"FACTOR = {factor}\n")
    return model


def old_tree(holds_counts):
    """Before version 1.4, the leaves of scikit-learn's trees held counts, and not fractions."""
    tree = DecisionTreeClassifier().fit([[0.0], [0.0], [1.0], [1.0]], [0, 0, 1, 1])
    tree.tree_.value[:] *= 2 if holds_counts else 1
    with mock.patch("sklearn.base.__version__", "1.3.2"):
        return pickle.dumps(tree)


def mlmodel(python):
    flavor = f"    loader_module: mlflow.pyfunc.model\n    python_model: rule.pkl\n    python_version: {python}\n"
    return f"flavors:\n  python_function:\n{flavor}"


class Case(unittest.TestCase):
    def warnings_of(self, done):
        self.assertEqual(done.returncode, 0, done.stderr)
        return "\n".join(line for line in (done.stdout + done.stderr).splitlines() if "warning: " in line)

    def details_of(self, at, name, model, label="v1"):
        self.assertEqual(self.warnings_of(at.attempt("model", "push", name, model, "--label", label)), "")
        return at.details(name, label)

    def ready_line(self, name, model):
        done = node.attempt("model", "push", name, model)
        self.assertEqual(self.warnings_of(done), "")
        return " ".join((done.stdout + done.stderr).split()).partition(" is ready")[2]

    def assert_refused(self, at, model, words):
        done = at.attempt("model", "push", "refused", model)
        self.assertNotEqual(done.returncode, 0, done.stdout)
        self.assertIn(words, done.stderr)

    def assert_answer(self, at, name, expected):
        status, answer = at.infer(name, {"inputs": [{"name": "input", "datatype": "FP64", "shape": [1], "data": [4]}]})
        self.assertEqual(status, 200, answer)
        self.assertEqual(answer["outputs"][0]["data"], [expected])

    def assert_eventual_answer(self, at, name, expected):
        """The first answer counts. A node has none while it loads the version, or has not heard of its peer."""
        request = {"inputs": [{"name": "input", "datatype": "FP64", "shape": [1], "data": [4]}]}
        outputs = eventually(f"{name} answers", lambda: at.infer(name, request)[1].get("outputs"), WAIT_SECONDS)
        self.assertEqual(outputs[0]["data"], [expected])


@pytest.mark.long
class Writers(Case):
    def test_another_scikit_learn_is_named_even_if_the_code_hides_warnings(self):
        code = "import pickle, warnings\nwarnings.simplefilter('ignore')\npickle.load(open('tree.pkl', 'rb'))\n"
        model = written({"model.py": code + PLAIN, "tree.pkl": old_tree(holds_counts=False)})
        installed = ".".join(importlib.metadata.version("scikit-learn").split(".")[:2])
        self.assertIn(f"saved with scikit-learn 1.3, runs on {installed}", self.ready_line("old", model))

    def test_probabilities_above_one_are_refused(self):
        model = written({"tree.pkl": old_tree(holds_counts=True)}) / "tree.pkl"
        self.assert_refused(node, model, "outside 0 to 1 for the sample; its pickle was written by scikit-learn 1.3.2")

    def test_boosters_are_compared_by_what_their_files_say(self):
        import lightgbm
        import xgboost

        rows = np.arange(8.0).reshape(4, 2)
        saved = xgboost.train({"nthread": 1}, xgboost.DMatrix(rows, rows[:, 0]), 1).save_raw("json")
        older = json.dumps({**json.loads(saved), "version": [1, 7, 6]}, separators=(",", ":"))
        current = lightgbm.train({"verbose": -1}, lightgbm.Dataset(rows, rows[:, 0]), 1).model_to_string()
        model = written({"model.py": PLAIN, "older.json": older, "current.txt": current})
        pushed = self.ready_line("boosters", model)
        self.assertIn(f"saved with XGBoost 1.7, runs on {xgboost.__version__.rpartition('.')[0]}", pushed)
        self.assertNotIn("LightGBM", pushed)

    def test_bytecode_of_another_python_is_refused(self):
        def double(number):
            return 2 * number

        own, code = cloudpickle.dumps(double), double.__code__.co_code
        logged = written({"MLmodel": mlmodel(f"{NEXT_PYTHON}.1"), "rule.pkl": own})
        self.assert_refused(node, logged, f"rule.pkl holds bytecode of Python {NEXT_PYTHON}.1, which Python {PYTHON}")
        # Python 3.10 compiles `return number` to this. No file names that version.
        foreign = own.replace(code, b"|\0S\0" * (len(code) // 4) + b"S\0" * (len(code) % 4 // 2))
        self.assert_refused(node, written({"rule.pkl": foreign}) / "rule.pkl", "bytecode of another version of Python")
        pushed = node.attempt("model", "push", "own", written({"model.py": PLAIN, "rule.pkl": own}))
        self.assertEqual(self.warnings_of(pushed), "")


class Installed(Case):
    def test_a_patch_version_is_named_and_a_minor_version_refuses(self):
        minor = np.__version__.rpartition(".")[0]
        model = written({"model.py": PLAIN, "requirements.txt": f"numpy=={minor}.99\n"})
        pushed = self.details_of(node, "patched", model)
        self.assertIn(f"requirements.txt asks for numpy {minor}.99, and {np.__version__} is installed", pushed)
        model = written({"model.py": PLAIN, "requirements.txt": "numpy==1.19.5\n"})
        self.assert_refused(node, model, "STARLING_PYTHON_PACKAGES=install")

    def test_the_requirements_of_a_web_app_can_be_left_out(self):
        model = written({"model.py": PLAIN, "requirements.txt": "streamlit==0.1.0\n"})
        self.assert_refused(node, model, "add the line `requirements.txt` to .starlingignore")
        (model / ".starlingignore").write_text("requirements.txt\n")
        node.run("model", "push", "without-app", model)

    @pytest.mark.long
    def test_the_other_files_refuse_nothing(self):
        files = {
            "pyproject.toml": PROJECT + 'dependencies = ["NumPy>=1", "pandas>=1"]\n',
            "uv.lock": 'version = 1\n\n[[package]]\nname = "numpy"\nversion = "1.19.5"\n',
            ".python-version": f"# comment\n{NEXT_PYTHON}.2\n",
        }
        pushed = self.details_of(node, "locked", written({"model.py": PLAIN, **files}))
        self.assertIn(f"uv.lock asks for NumPy 1.19.5, and {np.__version__} is installed. ", pushed)
        self.assertIn(f".python-version asks for Python {NEXT_PYTHON}, and the model runs on {PYTHON}", pushed)
        broken = self.details_of(node, "broken", written({"model.py": PLAIN, "pyproject.toml": "[project"}))
        self.assertIn("pyproject.toml is not valid TOML", broken)


class Install(Case):
    def test_versions_with_different_wheels_of_one_name_have_their_own_environments(self):
        project = PROJECT + 'requires-python = ">=3.10"\ndependencies = ["rules==1.0"]\n'
        for factor in (2, 3):
            model = with_wheel(written({"model.py": WITH_RULES, "pyproject.toml": project}), factor)
            installing.serve("rules", f"v{factor}", model)
            self.assert_answer(installing, "rules", 4 * factor)

    @pytest.mark.long
    def test_what_cannot_be_provided_is_refused_by_name(self):
        for files, words in [
            ({".python-version": "3.8.18"}, "asks for Python 3.8, and Starling runs models in 3.10 or later"),
            ({".python-version": "my-env"}, ".python-version must begin with a version of CPython"),
            ({"pyproject.toml": PROJECT + 'requires-python = "~=3.29"'}, "asks for Python ~=3.29, which is not on"),
            ({"pyproject.toml": PROJECT, "uv.lock": "version = 1"}, "uv.lock cannot be used: uv is not on PATH"),
        ]:
            with self.subTest(words):
                self.assert_refused(installing, written({"model.py": PLAIN, **files}), words)

    @pytest.mark.long
    def test_settings_of_tools_ask_for_no_environment(self):
        model = written({"model.py": "import numpy\n" + PLAIN, "pyproject.toml": "[tool.ruff]\nline-length = 99\n"})
        self.assertEqual(self.details_of(installing, "linted", model), "")

    @pytest.mark.long
    def test_local_commands_install_too(self):
        code = "import rules\nsample = {'x': [1.0]}\ndef predict(rows): return [rules.FACTOR * x for x in rows['x']]\n"
        files = {"requirements.txt": "rules==1.0\n", "uv.lock": "version = 1\n", "rows.csv": "x\n21\n"}
        model = with_wheel(written({"model.py": code, **files}), 2)
        command = [BINARY, "run", model, "--from", model / "rows.csv", "--to", "-"]
        variables = {**os.environ, "STARLING_PYTHON_PACKAGES": "install"}
        done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False, timeout=HANG_SECONDS)
        self.assertEqual(self.warnings_of(done), "")
        self.assertIn("42", done.stdout)
        # The detail arises before the process becomes the environment's interpreter.
        details = self.details_of(installing, "unlocked", model)
        self.assertIn("The packages come from requirements.txt, because uv.lock cannot", details)

    def test_stored_versions_keep_running_if_their_files_do_not_describe_what_they_need(self):
        stored = {
            "unbuilt": {".python-version": "3.8"},
            "incomplete": {"pyproject.toml": PROJECT + "dependencies = []\n"},
        }
        before = Node(data=folder / "stored")
        try:
            for name, files in stored.items():
                before.serve(name, "v1", written({"model.py": "import numpy\n" + PLAIN, **files}))
        finally:
            before.stop()
        after = Node("--python-packages", "install", data=folder / "stored")
        self.addCleanup(after.stop)
        for name in stored:
            eventually(f"{name} is ready", lambda name=name: after.ask("GET", f"/v2/models/{name}/ready")[0] == 200)
            self.assert_answer(after, name, 4)
        self.assertIn("The environment that the model's files describe has failed", after.log())
        again = written({"model.py": "import numpy\n" + PLAIN, **stored["incomplete"], "new.txt": ""})
        self.assert_refused(after, again, "add its package to pyproject.toml")


class Settings(Case):
    @pytest.mark.long
    def test_uv_gets_the_settings_of_pip(self):
        for given, expected in [
            ({"PIP_INDEX_URL": "http://a"}, {"UV_DEFAULT_INDEX": "http://a"}),
            ({"PIP_INDEX_URL": "http://a", "UV_INDEX_URL": "http://b"}, {}),
            ({"PIP_INDEX_URL": "http://a", "UV_DEFAULT_INDEX": ""}, {"UV_DEFAULT_INDEX": "http://a"}),
            ({"PIP_EXTRA_INDEX_URL": "\nhttp://a\nhttp://b"}, {"UV_EXTRA_INDEX_URL": "http://a http://b"}),
            ({"PIP_FIND_LINKS": f"{folder} {folder}/none http://a"}, {"UV_FIND_LINKS": f"{folder},http://a"}),
            ({"PIP_TRUSTED_HOST": "a b:8"}, {"UV_INSECURE_HOST": "a b:8"}),
            ({"REQUESTS_CA_BUNDLE": "/a", "PIP_CLIENT_CERT": "/b"}, {"SSL_CERT_FILE": "/a", "SSL_CLIENT_CERT": "/b"}),
            ({"PIP_PROXY": "http://a"}, {"HTTPS_PROXY": "http://a", "HTTP_PROXY": "http://a"}),
            ({"PIP_NO_INDEX": "false"}, {}),
            ({"PIP_NO_INDEX": "1", "UV_DEFAULT_INDEX": "http://a"}, {}),
        ]:
            self.assertEqual(installer_settings.for_uv(given, has_index_in_file=False), (expected, []), given)
        given = {"PIP_INDEX_URL": "http://a", "PIP_NO_INDEX": "Yes"}
        self.assertEqual(installer_settings.for_uv(given, has_index_in_file=True), ({}, ["--no-index"]))

    @pytest.mark.long
    def test_pip_gets_the_settings_of_uv(self):
        login = {"UV_INDEX_MY_OWN_USERNAME": "me", "UV_INDEX_MY_OWN_PASSWORD": "p/w"}
        for given, expected in [
            ({"UV_INDEX_URL": "http://a/?b=c"}, {"PIP_INDEX_URL": "http://a/?b=c"}),
            ({"UV_DEFAULT_INDEX": "http://a", "PIP_INDEX_URL": "http://b"}, {}),
            ({"UV_DEFAULT_INDEX": "my-own=http://a", **login}, {"PIP_INDEX_URL": "http://me:p%2Fw@a"}),
            (
                {"UV_INDEX": "b=http://b", "UV_EXTRA_INDEX_URL": "http://a"},
                {"PIP_EXTRA_INDEX_URL": "http://a http://b"},
            ),
            ({"UV_FIND_LINKS": "/a,/b"}, {"PIP_FIND_LINKS": "/a /b"}),
            ({"UV_INSECURE_HOST": "https://a:8/ b"}, {"PIP_TRUSTED_HOST": "a:8 b"}),
            ({"SSL_CERT_FILE": "/a"}, {"PIP_CERT": "/a"}),
            ({"UV_OFFLINE": "1"}, {"PIP_NO_INDEX": "1"}),
        ]:
            self.assertEqual(installer_settings.for_pip(given), expected, given)

    @pytest.mark.long
    def test_uv_gets_the_index_of_pip_conf_unless_a_file_names_one_for_it(self):
        for files, expected in [
            ({}, "http://a"),
            ({"pyproject.toml": '[tool.uv]\nextra-index-url = ["http://b"]\n# default = true'}, "http://a"),
            ({"pyproject.toml": '[[tool.uv.index]]\nurl = "http://b"\ndefault = true'}, None),
            ({"requirements.txt": "-r base.txt", "base.txt": "--index-url http://b"}, None),
            ({"of-node.toml": 'index-url = "http://b"'}, None),
        ]:
            model = written({"pip.conf": "[install]\nindex-url = http://a\n", **files})
            given = {"PIP_CONFIG_FILE": "pip.conf", "UV_CONFIG_FILE": "of-node.toml", "HOME": str(model)}
            with contextlib.chdir(model), mock.patch.dict(os.environ, given, clear=True):
                self.assertEqual(installer_settings.for_uv_here()[0].get("UV_DEFAULT_INDEX"), expected, files)

    def test_the_programs_of_a_model_get_its_environment_and_not_the_index(self):
        index.publish("inner", "3.0")
        code = (
            "import os, subprocess, sys\nsample = [1.0]\n"
            "assert os.environ['VIRTUAL_ENV'] == sys.prefix and 'PIP_INDEX_URL' not in os.environ\n"
            "factor = float(subprocess.check_output(['python', '-c', 'import inner; print(inner.FACTOR)']))\n"
            "def predict(numbers): return [factor * x for x in numbers]\n"
        )
        with_uv.serve("inner", "v1", using("inner", **{"model.py": code}))
        self.assert_answer(with_uv, "inner", 12)
        self.assertTrue((with_uv.data / "python/uv-cache").is_dir())


class Lifetime(Case):
    @pytest.mark.long
    def test_only_old_environments_that_no_version_needs_are_deleted(self):
        kept = Path(tempfile.mkdtemp(dir=folder))
        names = ["stored", "released", "running", "deleted", "never-stored", "a", "b", "c", "d", "newly-stored"]
        for age, name in enumerate(names):
            (kept / name).mkdir()
            (kept / name / "whole").touch()
            (kept / f"{name}.lock").touch()
            os.utime(kept / f"{name}.lock", (age, age))
            if name != "released":
                (kept / f"{name}.versions").mkdir()
        for name, stored_at in ("stored", folder), ("newly-stored", folder), ("deleted", folder / "none"):
            environments.link(str(kept / name), str(stored_at))
        with open(kept / "running.lock") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH)
            environments.delete_unused(str(kept))
        self.assertEqual([name for name in names if not (kept / name).exists()], ["deleted", "never-stored"])

    @pytest.mark.long
    def test_an_installer_is_ended_before_it_takes_the_disk_reserve(self):
        kept = Path(tempfile.mkdtemp(dir=folder))
        filling = f"import signal; open({str(kept / 'large')!r}, 'w'); signal.pause()"
        usage = lambda _: mock.Mock(free=0 if (kept / "large").exists() else 2 << 20)
        refused = self.assertRaisesRegex(NotServable, "too full to install its packages: 1 MiB stay free")
        with mock.patch("shutil.disk_usage", usage), refused, disk_reserve.kept(str(kept), 1 << 20):
            installers.run([sys.executable, "-c", filling], "it fails")

    def test_a_stored_version_links_to_its_environment(self):
        index.publish("rare", "1.0")
        with_uv.serve("rare", "v1", using("rare"))
        [module] = with_uv.data.glob("python/*/lib/*/site-packages/rare.py")
        self.assertTrue(environments.is_needed(str(module.parents[3])))

    @pytest.mark.long
    def test_an_editable_package_outlives_the_folder_of_its_push(self):
        model = written({"model.py": WITH_RULES.replace("rules", "edited"), **EDITABLE})
        self.assertNotIn("imports", self.warnings_of(with_uv.attempt("model", "push", "edited", model)))
        self.assert_answer(with_uv, "edited", 8)
        self.assertEqual(len(list(with_uv.data.glob("python/*/lib/*/site-packages/edited.py"))), 1)


@pytest.mark.long
class WorkingTrees(Case):
    def test_a_version_keeps_its_code_when_the_working_tree_changes(self):
        tree = written({"model.py": WITH_RULES, "src/rules.py": "FACTOR = 3"})
        with mock.patch.dict(os.environ, with_modules(tree / "src")):
            own = Node()
        self.addCleanup(own.stop)
        self.assertNotIn("imports", self.warnings_of(own.attempt("model", "push", "whole", tree)))
        own.run("model", "push", "partial", written({"model.py": WITH_RULES}))
        self.assertIn(
            "rules.py, which is not in the version", " ".join(own.run("describe", "version", "partial", "v1").split())
        )
        (tree / "src/rules.py").write_text("FACTOR = 28.125")
        own.kill()
        with mock.patch.dict(os.environ, with_modules(tree / "src")):
            own.start_again()
        self.assert_eventual_answer(own, "whole", 12)


@pytest.mark.long
class Lists(Case):
    def started(self, variables, *flags, **options):
        """The node's log is then in `self.log`."""
        self.log = written({}) / "node.log"
        # On a busy machine, a node must not take its peer for dead.
        flags = "--election-timeout-min", "2s", "--election-timeout-max", "4s", "--gossip-interval", "2s", *flags
        with mock.patch.dict(os.environ, variables, clear=True):
            started = Node(*flags, log=self.log.open("wb"), **options)
        self.addCleanup(started.stop)
        return started

    def wait_for_log(self, words):
        eventually(words, lambda: words in self.log.read_text(errors="replace"), WAIT_SECONDS)

    def test_the_environment_is_chosen_by_what_is_known_of_the_version(self):
        for version, expected in [
            (Version(), Choice.RESOLVED),
            (Version(packages=["a==1"]), Choice.LISTED),
            (Version(registered={}, packages=[]), Choice.LISTED),
            (Version(registered={}), Choice.DECLARED_OR_EARLIER),
            (Version(registered={}, may_fall_back=False), Choice.DECLARED),
        ]:
            self.assertEqual(packages.choose(version), expected, version)

    def test_a_node_that_joins_later_answers_as_its_peer(self):
        for name in "listed", "unlisted":
            index.publish(name, "1.0")
        own = written({"listed.py": "FACTOR = 5", "unlisted.py": "FACTOR = 5"})
        of_first, of_second = (index.variables(installer) | with_modules(own) for installer in ("uv", "pip"))
        project = PROJECT + 'dependencies = ["unlisted==1.0"]\n'
        before = self.started(of_first, "--python-packages", "installed", data=folder / "first")
        unlisted = written({"model.py": WITH_RULES.replace("rules", "unlisted"), "pyproject.toml": project})
        before.serve("unlisted", "v1", unlisted)
        before.end()
        first = self.started(of_first, data=folder / "first")
        first.serve("listed", "v1", using("listed", ">=1"))
        self.assertIn("listed==1.0", first.run("describe", "version", "listed", "v1"))
        self.assert_eventual_answer(first, "unlisted", 4)
        index.publish("listed", "2.0")
        index.publish("listed", "1.0+cpu")
        index.down |= {"listed", "unlisted"}
        second = self.started(of_second, "--join", first.peer)
        for name, file in ("listed", "requirements.txt"), ("unlisted", "pyproject.toml"):
            self.wait_for_log(f"the packages of {file} cannot be installed")
            self.assert_eventual_answer(second, name, 4)
        index.down -= {"listed", "unlisted"}
        for name in "listed", "unlisted":
            wait_until_loaded(second, name, 2)
            self.assert_eventual_answer(second, name, 4)

    def test_the_pickles_among_steps_get_the_environment_of_their_version(self):
        code = "class Model:\n    def predict(self, rows): return rows[:, 0] * 3\n"
        # A pickle of `rules.Model()`.
        model = written({"model.pkl": b"\x80\x02crules\nModel\n)\x81.", "requirements.txt": "rules\nlibraries\n"})
        # The new environment borrows the libraries of the tests, which the index does not have.
        write_wheel(model / "wheels", "libraries", "1.0", str(Path(np.__file__).parents[1]), suffix="pth")
        write_wheel(model / "wheels", "rules", "1.0", code)
        graph(model / "net.onnx", "(double[n] input) => (double[n] y) {y = Neg(input)}")
        installing.serve("chained", "v1", model, "--steps", "net.onnx,model.pkl")
        self.assert_answer(installing, "chained", -12)
        self.assertIn("rules==1.0", installing.run("describe", "version", "chained", "v1"))

    def test_an_environment_outlasts_an_update_and_a_move_of_python_without_an_index(self):
        index.publish("lasting", "1.0")
        for name in "before", "after":
            subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder / name], check=True)
        variables = index.variables("uv") | {"STARLING_PYTHON": str(folder / "before/bin/python")}
        before = self.started(variables, data=folder / "lasting")
        before.serve("lasting", "v1", using("lasting"))
        before.end()
        index.down.add("lasting")
        [module] = before.data.glob("python/*/lib/*/site-packages/lasting.py")
        (module.parents[3] / "bin/python").unlink()
        (module.parents[3] / "bin/python").symlink_to(folder / "removed/python")
        [site] = (folder / "after").glob("lib/*/site-packages")
        (site / "update.pth").write_text("import sys; sys.version = sys.version.replace('(', '(rebuilt-', 1)\n")
        after = self.started(variables | {"STARLING_PYTHON": str(folder / "after/bin/python")}, data=before.data)
        self.assert_eventual_answer(after, "lasting", 4)

    def test_a_node_that_installs_nothing_needs_the_listed_packages(self):
        index.publish("exact", "1.0")
        before = self.started(index.variables("uv"), data=folder / "exact")
        before.serve("exact", "v1", using("exact"))
        before.end()
        own = written({"exact.py": "FACTOR = 5", "exact-5.0.dist-info/METADATA": "Name: exact\nVersion: 5.0\n"})
        self.started(os.environ | with_modules(own), data=folder / "exact", starts_alone=False)
        self.wait_for_log("this version was pushed with exact 1.0, and 5.0 is installed")

    def test_a_saved_model_without_a_list_falls_back_and_is_reported(self):
        tree = pickle.dumps(DecisionTreeClassifier().fit([[0.0], [1.0]], [0, 1]))
        before = self.started(dict(os.environ), data=folder / "saved")
        before.serve("saved", "v1", written({"tree.pkl": tree, "pyproject.toml": PROJECT + "dependencies = []\n"}))
        before.end()
        after = self.started(index.variables("uv"), data=folder / "saved")
        wait_until_loaded(after, "saved", 1)
        eventually(
            "it is reported",
            lambda: "environmentFallback" in after.attempt("status", "-o", "json").stdout,
            WAIT_SECONDS,
        )


@pytest.mark.long
class Pushes(Case):
    def test_each_push_resolves_its_files_again(self):
        index.publish("outer", "1.0", requires=["moving"])
        index.publish("moving", "1.0")

        model = using("moving", **{"requirements.txt": "outer==1.0\n"})

        def push(label):
            return self.warnings_of(with_uv.attempt("model", "push", "moving", model, "--label", label))

        self.assertEqual(push("v1"), "")
        index.publish("moving", "2.0")
        self.assertEqual(push("v2"), "")
        index.down.add("moving")
        self.assertEqual(push("v3"), "")
        for label, expected in ("v1", 4), ("v2", 8), ("v3", 8):
            self.assert_eventual_answer(with_uv, f"moving/versions/{label}", expected)
        rows = written({"rows.csv": "input\n4\n"}) / "rows.csv"
        local = with_uv.attempt("run", model, "--version", "v1", "--from", rows, "--to", "-")
        self.assertIn("--version is for a deployed model", local.stderr)
        self.assertEqual(len(list(with_uv.data.glob("python/*/lib/*/site-packages/moving.py"))), 2)

    def test_the_requirements_of_mlflow_come_before_the_lock_that_it_has_copied(self):
        with contextlib.chdir(written(dict.fromkeys(["MLmodel", "uv.lock", "requirements.txt"], ""))):
            self.assertEqual(declared.package_files(), ["requirements.txt"])
            self.assertEqual(declared.package_files(as_released=True), ["uv.lock", "requirements.txt"])

    def test_dependencies_that_are_not_read_are_named(self):
        poetry = '[tool.poetry.dependencies]\npython = "^3.10"\n'
        for files, expected in [
            ({"pyproject.toml": poetry}, []),
            ({"pyproject.toml": poetry + 'rules = "1"', "requirements.txt": ""}, []),
            (
                {"pyproject.toml": PROJECT + 'dynamic = ["dependencies"]'},
                ["the `dynamic` dependencies of pyproject.toml"],
            ),
            ({"pyproject.toml": PROJECT + 'dependencies = ["rules"]', "poetry.lock": ""}, ["poetry.lock"]),
            ({"pyproject.toml": "tool = 1", "setup.cfg": "[flake8]", "Pipfile": "[packages]"}, ["Pipfile"]),
        ]:
            with contextlib.chdir(written(files)):
                self.assertEqual(unread.dependencies(), expected, files)
        words = "Starling does not read `tool.poetry.dependencies` in pyproject.toml (rules)"
        files = {"pyproject.toml": poetry + 'rules = "1"'}
        self.assertIn(words, self.details_of(node, "poetry", written({"model.py": PLAIN, **files})))
        self.assert_refused(with_uv, written({"model.py": WITH_RULES, **files}), words)


if __name__ == "__main__":
    unittest.main()
