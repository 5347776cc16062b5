"""A push of the Python client leaves out hidden and ignored files. `git check-ignore` is the oracle for the rules."""

import importlib
import os
import random
import subprocess
import sys
from pathlib import Path

import pytest

from node import BINARY, ROOT

sys.path.append(str(ROOT / "clients/python"))
InvalidRequest = importlib.import_module("starling_client").InvalidRequest
ProjectFiles = importlib.import_module("starling_client.project_files").ProjectFiles
PROGRAM = importlib.import_module("starling_client.binary").Binary(BINARY, None, {})

MODELS = {"a.pkl", "b.joblib", "shop/a.pkl", "shop/b.joblib", "shop/data/a.pkl", "shop/data/c.pkl"}
OTHERS = {".env", ".private/a.pkl", "rates.csv"}


@pytest.fixture
def project(tmp_path, monkeypatch):
    for name in [*MODELS, *OTHERS, "shop/__init__.py", "shop/.env", "shop/rows.csv"]:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    monkeypatch.chdir(tmp_path)
    return tmp_path


def chosen(project, read):
    """The files of a push whose model imports the package `shop`, and reads the files in `read`."""
    opened = [project / name for name in read]
    with pytest.warns(UserWarning, match="did not open shop/rows.csv, so"):
        return ProjectFiles({"places": {}, "read": read, "opened": opened}, [project / "shop"], None, PROGRAM)


def named(*code):
    """The files of a push with this `code=`."""
    return set(map(str, ProjectFiles({"places": {}, "read": []}, [], code, PROGRAM).sent))


def kept_by_git(folder, names):
    options = {"cwd": folder, "env": {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}, "text": True}
    if not (folder / ".git").exists():
        subprocess.run(["git", "init", "--quiet", "--template="], check=True, **options)
    command = ["git", "-c", "core.excludesFile=.starlingignore", "check-ignore", *names]
    done = subprocess.run(command, capture_output=True, check=False, **options)
    assert not done.stderr
    return names - set(done.stdout.splitlines())


@pytest.mark.parametrize("spelling", [Path, os.path.abspath], ids=["relative", "absolute"])
def test_hidden_files_stay_local_if_they_are_unopened_or_outside_of_packages(project, spelling):
    files = chosen(project, [spelling(name) for name in MODELS | OTHERS])
    assert set(map(str, files.sent)) == {*MODELS, "shop/__init__.py"}
    assert files.advice().startswith("The model reads rates.csv, which the push leaves out")


@pytest.mark.parametrize(
    "rules",
    ["a.pkl", "*.pkl", "/a.pkl", "[ab].*", "data/", "/shop/data", "shop/*.pkl", "shop/**/a.pkl", "**/c.pkl"]
    + ["*.pkl\n!c.pkl", "!c.pkl\n*.pkl", "# a.pkl\n\nb.joblib  ", "shop/data/*\n!shop/data/c.pkl"],
)
def test_ignore_rules_leave_out_the_same_files_as_in_git(project, rules):
    (project / ".starlingignore").write_text(rules)
    assert set(map(str, chosen(project, MODELS).data())) == kept_by_git(project, MODELS)


def drawn_rules(seed):
    draw = random.Random(seed)
    names = ["**", "**", "*", "lib", "src", "src", "shop", "data", "*.pkl", "a.*"]
    patterns = ("/".join(draw.choices(names, k=draw.randint(1, 3))) for _ in range(draw.randint(1, 4)))
    return "\n".join(draw.choice(["", "", "/", "!", "!/"]) + one + draw.choice(["", "", "/"]) for one in patterns)


@pytest.mark.long
def test_ignore_rules_may_name_the_folders_above_a_package(tmp_path):
    project, names = tmp_path / "project", {"shop/a.py", "shop/data/b.py", "shop/a.pkl", "shop/data/c.pkl"}
    for name in names:
        (project / "lib/src" / name).parent.mkdir(parents=True, exist_ok=True)
        (project / "lib/src" / name).touch()
    package = project / "lib/src/shop"
    needs = {"places": {}, "read": [], "opened": list(package.rglob("*.pkl"))}
    for rules in ["**/src/shop/a.pkl", "**/src/", "*.pkl\n!/lib/", "src/\n!a.pkl", *map(drawn_rules, range(150))]:
        (project / ".starlingignore").write_text(rules)
        kept = {name.removeprefix("lib/src/") for name in kept_by_git(project, {f"lib/src/{one}" for one in names})}
        files = ProjectFiles(needs, [package], None, PROGRAM)
        assert set(map(str, files.sent)) == kept, rules


@pytest.mark.parametrize("sign", ["", "!"])
def test_files_in_a_named_folder_are_refused_until_a_rule_decides(project, sign):
    private = {"shop/.env", "shop/rows.csv"}
    for name in private:
        (project / name).write_text("made up")
    (project / ".gitignore").write_text("*.csv\n*.pkl\n")
    with pytest.raises(InvalidRequest, match=r"shop/\.env may hold secrets, and Git ignores the table") as raised:
        named("shop")
    _, advice, *lines = str(raised.value).splitlines()
    assert str(project / ".starlingignore") in advice
    assert named("shop", *private) >= private
    (project / ".starlingignore").write_text("".join(f"{sign}{line}\n" for line in lines))
    assert named("shop") & private == (private if sign else set())


def test_only_files_that_would_be_uploaded_are_refused(project):
    (project / ".gitignore").write_text("*.csv\n")
    (project / "rates.csv").write_text("made up")
    (project / "shop/.env").write_text("made up")
    assert chosen(project, [*MODELS, "rates.csv"]).advice().startswith("The model reads rates.csv")
    with pytest.raises(InvalidRequest, match=r"shop/\.env may hold secrets"):
        ProjectFiles({"places": {}, "read": [], "opened": [project / "shop/.env"]}, [project / "shop"], None, PROGRAM)
    (project / "shop/.env").rename(project / "shop/data/.env")
    (project / "shop/data/pyvenv.cfg").touch()
    assert named("shop") == {"shop/__init__.py", "shop/a.pkl", "shop/b.joblib", "shop/rows.csv"}
