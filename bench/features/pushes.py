"""A push that searches a project for secrets and ignored files, and a push with a long sample."""

import sys
from pathlib import Path
from typing import Any

import joblib
from cases import CLI, CLIENT, Call, Case, Feature, Setup
from interfaces import LIMIT_SECONDS, Server, run_program
from sklearn.linear_model import LinearRegression

MODEL = "pushed"
MODEL_PY = """
sample = {"x": [1.0]}

def predict(rows):
    return rows["x"] * %r
"""
FILES_PER_FOLDER = 20
# An artifact may have 10,000 files, so `.starlingignore` leaves out the last three of these.
ENDINGS = (".py", ".txt", ".log", ".tmp", ".bak")
IGNORED = "".join(f"*{ending}\n" for ending in ENDINGS[2:])


def write_project(setup: Setup) -> Path:
    """A Git repository with `size` files of about 2 KB. Its `.gitignore` has rules that the push must evaluate."""
    project = setup.folder / "project"
    for number in range(setup.size):
        folder = project / f"src/part_{number // FILES_PER_FOLDER**2}/package_{number // FILES_PER_FOLDER}"
        folder.mkdir(parents=True, exist_ok=True)
        content = setup.random.bytes(setup.random.integers(200, 1_800)).hex()
        (folder / f"file_{number}{ENDINGS[number % len(ENDINGS)]}").write_text(f'VALUE = "{content}"\n')
    (project / ".starlingignore").write_text(IGNORED)
    (project / ".gitignore").write_text(IGNORED + "__pycache__/\n*.csv\n/data/\n")

    identity = ("-c", "user.name=bench", "-c", "user.email=bench@example.org", "-c", "commit.gpgsign=false")
    for command in (["init"], ["add", "."], ["commit", "--message", "Add the project"]):
        run_program("git", "-C", project, "-c", "gc.auto=0", *identity, *command)
    return project


class Pushes:
    """Each push has a new model, because the node stores and compiles an equal one only once."""

    def __init__(self, setup: Setup, folder: Path) -> None:
        self.server: Server = setup.start_server()
        self._setup, self._folder = setup, folder
        self._retrain()

    def _retrain(self) -> None:
        rows = self._setup.draw_table(100)
        self.estimator = LinearRegression().fit(rows, self._setup.random.random(len(rows)))
        self.file = self._setup.folder / "model.joblib"
        joblib.dump(self.estimator, self.file)
        (self._folder / "model.py").write_text(MODEL_PY % self._setup.random.random())

    def by_command(self, *arguments: object) -> Call:
        flags = ("--label", "v1", "--timeout", f"{LIMIT_SECONDS}s")
        return Call(lambda: self.server.command("model", "push", MODEL, *arguments, *flags), self._finish, self.server)

    def by_client(self, **options: Any) -> Call:
        def push() -> None:
            self.server.client.push(MODEL, self.estimator, label="v1", timeout=f"{LIMIT_SECONDS}s", **options)

        return Call(push, self._finish, self.server)

    def _finish(self, _: object) -> None:
        self.server.node.wait_until_ready(MODEL, "v1")
        self.server.command("delete", "model", MODEL)
        self._retrain()


def prepare_files(setup: Setup) -> list[Case]:
    """A push ends with its upload, and does not wait until the version is ready."""
    project = write_project(setup)
    pushes = Pushes(setup, project)
    excluded = ("--exclude=.git", f"--exclude-from={project / '.starlingignore'}")

    def check_and_pack() -> None:
        run_program("git", "-C", project, "status", "--porcelain", "--ignored")
        run_program("tar", "--create", f"--file={setup.folder / 'project.tar'}", *excluded, "-C", project, ".")

    def load_check_and_pack() -> None:
        """The client first tries its pickle in a new Python process."""
        run_program(sys.executable, "-c", "import joblib, sys; joblib.load(sys.argv[1])", pushes.file)
        check_and_pack()

    by_client = pushes.by_client(sample=setup.draw_table(100), code=[project / "src"], no_wait=True)
    return [
        Case("push of a folder", CLI, pushes.by_command(project, "--no-wait"), Call(check_and_pack)),
        Case("push with `code=`", CLIENT, by_client, Call(load_check_and_pack)),
    ]


def prepare_sample(setup: Setup) -> list[Case]:
    """A push lasts until the version is ready. It starts Python, so the rival does too."""
    sample = setup.folder / "sample.csv"
    table = setup.draw_table(setup.size)
    table.to_csv(sample, index=False)
    pushes = Pushes(setup, setup.folder)

    rival = Call(lambda: run_program(sys.executable, "-c", "import pandas, sys; pandas.read_csv(sys.argv[1])", sample))
    return [
        Case("push with `--sample`", CLI, pushes.by_command(pushes.file, "--sample", sample), rival),
        Case("push with a DataFrame", CLIENT, pushes.by_client(sample=table), rival),
    ]


FILES = Feature("files", "files", (2_000,), 100, "`git status` and `tar`", prepare_files)
SAMPLE = Feature("sample", "rows", (100_000,), 2_000, "`pandas.read_csv`", prepare_sample)
