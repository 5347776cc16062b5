"""Runs the first example of a guide, with the conventions of manual.py.

The first example is every code block from the first one of the page up to the next `##` heading:

- The commands of `console` and `sh` blocks run in order, and each must exit with 0. An HTTP error of `curl` fails,
  as does one of traffic.py that the page does not show. Other output is not compared, as much of it depends on timing.
- A `yaml` or `python` block is saved if the paragraph before it names a file. An unnamed manifest is applied.
- `starling serve` restarts the node, or adds one if it has `--join`.
- traffic.py does not pause between requests.

Each example starts from step 1 of the tutorial, on a node of its own.

The recipes are complete Python scripts, which `run_recipe` runs.
"""

import atexit
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import textwrap
from dataclasses import dataclass, field
from pathlib import Path

import numpy
import pandas
from manual import WARNING, PageTest, Step, steps_of
from skl2onnx import convert_sklearn
from skl2onnx.common.data_types import FloatTensorType
from sklearn.compose import make_column_transformer
from sklearn.ensemble import RandomForestRegressor
from sklearn.pipeline import make_pipeline
from xgboost import XGBRegressor

from node import BINARY, HANG_SECONDS, ROOT, Node, eventually

GUIDES = ROOT / "docs/guides"
BLOCK = re.compile(r"^( *)```(\w+)\n(.*?)^\1```$", re.MULTILINE | re.DOTALL)
SHELL_LINE = re.compile(r"^(?:.*\\\n)*.+", re.MULTILINE)
FILE_NAME = {"yaml": re.compile(r"`([\w-]+\.yaml)`"), "python": re.compile(r"`([\w-]+\.py)`")}
PORT_FLAG = re.compile(r" --(rest|grpc|metrics|peer)-port (\d+)")
DEFAULT_PORTS = {"rest": "8000", "grpc": "8001", "metrics": "8002", "peer": "8003"}
LOCAL_ADDRESS = re.compile(r"\b(?:localhost|127\.0\.0\.1):(\d+)")
_SHARED = tempfile.TemporaryDirectory(prefix="starling-guides-")
atexit.register(_SHARED.cleanup)
# The example's folder after `python train.py`, which takes longer than most examples.
TRAINED = Path(_SHARED.name) / "trained"
# For each heading of recipes.md, the code that runs after its block and compares `predictions` with the library's.
RECIPE_CHECKS = {
    "scikit-learn": (
        "check(predictions.label, model.predict(X))\n"
        "check(predictions.filter(like='probabilities_').values, model.predict_proba(X))"
    ),
    "XGBoost and LightGBM": "check(predictions, [model.predict(X) for model in models.values()])",
    "Your own code": "check(predictions.ratio, decide(X).ratio); check(predictions.approve, decide(X).approve)",
    "Entities and other nested results": "assert list(predictions.entities) == find_entities(X)['entities'], predictions",
    "A project that reads its own files": "check(predictions.gross, add_tax(X)['gross'])",
}
# These need the packages of tests/outside, where test_networks.py runs them.
OUTSIDE_RECIPE_CHECKS = {
    "PyTorch": "check(predictions.output, net(X).tolist())",
    "Keras": "check(predictions.output, model.predict(X))",
    "Hugging Face": (
        "from sentence_transformers import SentenceTransformer\n"
        "check(predictions.embedding, SentenceTransformer('sentence-transformers/all-MiniLM-L6-v2').encode(texts))"
    ),
    "MLflow": "check(predictions.output, mlflow.pyfunc.load_model('diabetes-model').predict(X))",
    # Labels are stored only if the inference log is on.
    "Images": (
        "assert list(predictions.label) == classify(X)['label'], predictions\n"
        "assert cluster.feedback(predictions, labels=list(predictions.label)) == len(X)"
    ),
}
CHECK_FUNCTION = """
import numpy
def check(found, expected):
    found, expected = numpy.array(list(found), float), numpy.array(expected, float)
    numpy.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-5, strict=True)
"""


@dataclass
class Example:
    """What the test does differently from the page."""

    # Files that stand for models of the reader's own, and the names of their inputs; see `write_model`.
    models: dict[str, tuple[str, ...]] = field(default_factory=dict)
    # Commands that provide what the page assumes.
    given: tuple[str, ...] = ()
    # Guides whose first manifests are applied beforehand.
    manifests_of: tuple[str, ...] = ()
    # Text of the commands, and what replaces it.
    replace: dict[str, str] = field(default_factory=dict)
    # The start of the first command that is not run, because from there on the example depends on timing.
    stop_at: str | None = None
    # The start of a command that may fail at first, as the page says, and is repeated until it succeeds.
    repeat: str | None = None


@dataclass
class Block:
    language: str
    text: str
    file_name: str | None

    def is_manifest(self) -> bool:
        return self.language == "yaml" and "apiVersion: starling/" in self.text

    def steps(self) -> list[Step]:
        if self.language == "console":
            return steps_of(f"```console\n{self.text}```")
        return [Step(line, "", (0, 0)) for line in SHELL_LINE.findall(self.text) if self.language == "sh"]


def first_example(guide: str) -> list[Block]:
    text = (GUIDES / f"{guide}.md").read_text()
    blocks: list[Block] = []
    end = 0
    for found in BLOCK.finditer(text):
        prose, end = text[end : found.start()], found.end()
        if blocks and "\n## " in prose:
            break
        names = FILE_NAME[found[2]].findall(prose.strip().split("\n\n")[-1]) if found[2] in FILE_NAME else []
        blocks.append(Block(found[2], textwrap.dedent(found[3]), names[-1] if names else None))
    return blocks


def blocks_of(guide: str, heading: str) -> list[str]:
    """Returns the code blocks of one section."""
    section = (GUIDES / f"{guide}.md").read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return [block[3] for block in BLOCK.finditer(section)]


def read_recipes() -> list[tuple[str, list[str]]]:
    """Returns the heading and the code blocks of each section."""
    sections = (GUIDES / "deploy/recipes.md").read_text().split("\n## ")[1:]
    return [(section.partition("\n")[0], [block[3] for block in BLOCK.finditer(section)]) for section in sections]


def run_recipe(heading: str, check: str, node: Node, packages: str | None = None) -> None:
    """Runs a recipe in a process and a folder of its own. `packages` is a folder that precedes `PYTHONPATH`."""
    [recipe] = dict(read_recipes())[heading]
    paths = filter(None, [packages, str(ROOT / "clients/python"), *os.environ["PYTHONPATH"].split(os.pathsep)])
    with tempfile.TemporaryDirectory(prefix="starling-recipe-") as folder:
        Path(folder, "recipe.py").write_text(recipe + CHECK_FUNCTION + check)
        environment = os.environ | {
            "PATH": f"{BINARY.parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": os.pathsep.join(map(os.path.abspath, paths)),
            "STARLING_SERVER": node.grpc,
            "XDG_CONFIG_HOME": folder,
            "MLFLOW_DISABLE_TELEMETRY": "true",
            # The threads of a booster wait for each other on a busy machine.
            "OMP_NUM_THREADS": "1",
        }
        command = [sys.executable, "recipe.py"]
        result = subprocess.run(
            command, cwd=folder, env=environment, capture_output=True, text=True, timeout=3 * HANG_SECONDS, check=False
        )
    if result.returncode != 0 or WARNING.search(result.stderr):
        raise AssertionError(f"the recipe {heading!r} failed or warned:\n{result.stderr}")


def write_model(path: Path, inputs: tuple[str, ...]) -> None:
    """Writes a few trees. A single input is a matrix of three columns, and several are one column each."""
    width = 3 if len(inputs) == 1 else 1
    rows = numpy.random.default_rng(0).random((50, width * len(inputs)))
    if path.suffix == ".ubj":
        XGBRegressor(n_estimators=2, n_jobs=1).fit(rows, rows[:, 0]).save_model(path)
        return
    model = RandomForestRegressor(n_estimators=2, random_state=0)
    if len(inputs) > 1:
        rows = pandas.DataFrame(rows, columns=list(inputs))
        model = make_pipeline(make_column_transformer(("passthrough", list(inputs))), model)
    types = [(name, FloatTensorType([None, width])) for name in inputs]
    path.write_bytes(convert_sklearn(model.fit(rows, range(50)), initial_types=types).SerializeToString())


class GuideTest(PageTest):
    def run_first_example(self, guide: str, example: Example) -> None:
        self.start_from_the_tutorial()
        for name, inputs in example.models.items():
            write_model(self.folder / name, inputs)
        for command in example.given:
            self.run_command(command)
        for other in example.manifests_of:
            for block in first_example(other):
                if block.is_manifest():
                    self.apply(block.text)

        blocks = first_example(guide)
        commands = "\n".join(step.command for block in blocks for step in block.steps())
        self.assertTrue(commands or any(block.is_manifest() for block in blocks), f"{guide} has nothing to run")
        for text in filter(None, [*example.replace, example.stop_at, example.repeat]):
            self.assertIn(text, commands, f"the entry of {guide} is out of date")
        for block in blocks:
            if block.file_name:
                (self.folder / block.file_name).write_text(self.with_real_addresses(block.text))
            elif block.is_manifest():
                self.apply(block.text)
            for step in block.steps():
                command = step.command
                if example.stop_at and command.startswith(example.stop_at):
                    return
                for old, new in example.replace.items():
                    command = command.replace(old, new)
                if example.repeat and command.startswith(example.repeat):
                    self.repeat(command)
                elif "failed with HTTP" in (output := self.run_command(command)):
                    self.assertIn("failed with HTTP", step.shown, f"`{command}` printed\n{output}")

    def start_from_the_tutorial(self) -> None:
        self.ports: dict[str, str] = {}
        self.running: list[subprocess.Popen[bytes]] = []
        self.prepare("examples/churn", None)
        (self.root / ".curlrc").write_text("fail\nshow-error\n")
        self.environment["CURL_HOME"] = str(self.root)
        if TRAINED.exists():
            shutil.copytree(TRAINED, self.folder, dirs_exist_ok=True)
        else:
            self.take(Step("python train.py", "", (0, 0)))
            shutil.copytree(self.folder, TRAINED)
        self.run_command("starling serve")
        self.run_command("starling model push churn churn-v1.onnx --label v1")

    def with_real_addresses(self, text: str) -> str:
        def real(address: re.Match[str]) -> str:
            self.assertIn(address[1], self.ports, f"no node of the test stands for {address[0]}")
            return f"localhost:{self.ports[address[1]]}"

        # Without a node, this is `prepare`, which adapts files that no guide uses.
        return LOCAL_ADDRESS.sub(real, text) if self.ports else text

    def apply(self, manifest: str) -> None:
        (self.folder / "unnamed.yaml").write_text(self.with_real_addresses(manifest))
        self.shell("starling apply -f unnamed.yaml")

    def run_command(self, command: str) -> str:
        command = self.with_real_addresses(command).replace("python traffic.py", "python traffic.py --rate inf")
        if command.startswith("starling serve"):
            self.serve(command)
        elif command.startswith("export "):
            variables = self.shell(f"{command}\nenv -0").split("\0")
            self.environment |= dict(variable.split("=", 1) for variable in variables if variable)
        else:
            return self.shell(command)
        return ""

    def repeat(self, command: str) -> None:
        def succeeds() -> bool:
            return self.run_command(f"({command}) > /dev/null 2>&1; echo $?") == "0\n"

        eventually(f"`{command}` succeeds", succeeds)

    def start(self, command: str, environment: dict[str, str]) -> subprocess.Popen[bytes]:
        self.running.append(super().start(command, environment))
        return self.running[-1]

    def serve(self, command: str) -> None:
        joins = "--join" in command
        while self.running and not joins:
            node = self.running.pop()
            node.terminate()
            node.wait(HANG_SECONDS)
        ready_file = self.root / "ready.json"
        ready_file.unlink(missing_ok=True)
        environment = dict(self.environment)
        super().serve(PORT_FLAG.sub("", command))
        addresses = json.loads(ready_file.read_text())
        for name, shown in (dict(PORT_FLAG.findall(command)) if joins else DEFAULT_PORTS).items():
            self.ports[shown] = addresses[name].rpartition(":")[2]
        if joins:
            self.environment = environment
