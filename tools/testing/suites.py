"""Find the test suites: Rust test executables, Python suites and demos. Each is one process."""

import fnmatch
import json
import re
import subprocess
import sys
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
INTEROP = ROOT / "tests" / "interop"
RUNNER_TESTS = ROOT / "libs" / "engine" / "python" / "tests"
# Each test of this executable starts a cluster, so each is scheduled as a suite of its own.
CLUSTER_TESTS = "chaos/cluster"
OUTSIDE = ROOT / "tests" / "outside"
# The longest files of tests/outside. Each of their tests is a suite of its own, and they start first.
OUTSIDE_MATRICES = ("test_python_matrix", "test_python_wrappers")
# Catches hangs. The longest suite, the months of test_daily_files, can take 50 minutes.
OUTSIDE_LIMIT_SECONDS = 7200
# The files of tests/interop that `make test` only samples, with parts of the names of those tests. See sampling.py there.
SAMPLED = {
    "test_native": [],
    "test_native_kinds": [],
    "test_chains": ["preprocessors_before"],
    "test_classes": ["follows_its_class"],
    "test_client": ["usual_dtypes"],
    "test_contacts": ["thousands_are_declared", "tried_by_a_command"],
    "test_daily_files": ["Month"],
    "test_drift_from_itself": [],
    "test_handover": ["a_shared_place", "a_long_handover", "starts_twice"],
    "test_hints": ["each_hint"],
    "test_manual": ["operate_tuning", "release_ab_tests", "release_bandits"],
    "test_memory_budget": ["200_idle_models"],
    "test_page": ["every_page_can_be_read"],
    "test_partitions": ["Seeded"],
    "test_served_lists": ["before_and_after"],
    "test_step_kinds": ["saved_in_pieces"],
    "test_streams": ["whoever_dies"],
}
LIST_TESTS = """
import importlib, sys, unittest
for case in unittest.defaultTestLoader.loadTestsFromModule(importlib.import_module(sys.argv[1])):
    for test in case:
        print(test.id())
"""


class Counts(NamedTuple):
    passed: int = 0
    failed: int = 0
    skipped: int = 0


@dataclass(frozen=True)
class Suite:
    name: str
    command: list[str]
    folder: Path = ROOT
    environment: dict[str, str] = field(default_factory=dict)
    limit_seconds: int = 900
    is_cluster: bool = False


class Executable(NamedTuple):
    name: str
    path: str
    crate_folder: Path


def build(cargo_arguments: list[str]) -> tuple[list[Executable], int]:
    """Run Cargo and show its messages. Return the test executables and the number of warnings."""
    command = ["cargo", *cargo_arguments, "--locked", "--message-format", "json"]
    executables, warnings = [], 0
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as cargo:
        for message in map(json.loads, cargo.stdout or []):
            if message["reason"] == "compiler-message":
                print(message["message"]["rendered"], end="", file=sys.stderr)
                warnings += message["message"]["level"] == "warning"
            elif message["reason"] == "compiler-artifact" and message["profile"]["test"]:
                folder, target = Path(message["manifest_path"]).parent, message["target"]
                if target["kind"] != ["bench"]:
                    part = "unit" if target["kind"] == ["lib"] else target["name"]
                    executables.append(Executable(f"{folder.name}/{part}", message["executable"], folder))
    if cargo.returncode != 0:
        sys.exit("the build failed")
    return executables, warnings


def rust_suites(executable: Executable, wanted: str, alone: list[str]) -> list[Suite]:
    """Return the tests whose names contain `wanted`. A test that is named in `alone` is a suite of its own."""
    listing = subprocess.run([executable.path, "--list", wanted], check=True, capture_output=True, text=True)
    tests = re.findall(r"^(\S+): test$", listing.stdout, re.MULTILINE)
    is_cluster = executable.name == CLUSTER_TESTS

    def suite(name: str, names: list[str]) -> Suite:
        environment = {"CARGO_MANIFEST_DIR": str(executable.crate_folder)}
        command = [executable.path, "--exact", *names]
        return Suite(name, command, executable.crate_folder, environment, is_cluster=is_cluster)

    single = [test for test in tests if is_cluster or f"{executable.name} {test}" in alone]
    rest = [test for test in tests if test not in single]
    suites = [suite(f"{executable.name} {test}", [test]) for test in single]
    return [*suites, suite(executable.name, rest)] if rest else suites


def discovery_arguments(path: Path) -> list[str]:
    return ["discover", "--start-directory", str(path.parent), "--pattern", path.name]


def python_suite(path: Path, *wanted: str) -> Suite:
    """Each file has its own process, because two clients of one gRPC protocol cannot share one."""
    command = [sys.executable, "-m", "unittest", *discovery_arguments(path)]
    return Suite(path.stem, [*command, *(f"-k{part}" for part in wanted if part)])


def python_tests(path: Path) -> list[str]:
    """Return the ids of a file's tests, or none if the file cannot be imported."""
    command = [sys.executable, "-c", f"import sys; sys.path.insert(0, {str(path.parent)!r})\n{LIST_TESTS}", path.stem]
    listing = subprocess.run(command, cwd=ROOT, check=False, capture_output=True, text=True)
    return re.findall(rf"^{path.stem}\.\S+$", listing.stdout, re.MULTILINE) if listing.returncode == 0 else []


def outside_suites(path: Path, wanted: str) -> list[Suite]:
    """A matrix that cannot be imported stays one suite, whose log then shows the error."""
    name = f"outside/{path.stem}"
    tests = python_tests(path) if path.stem in OUTSIDE_MATRICES else []
    # With a wildcard, unittest matches the whole id instead of any part of it.
    single = {f"{name} {test.removeprefix(f'{path.stem}.')}": f"*{test}" for test in tests if wanted in test}
    return [
        replace(python_suite(path, pattern), name=title, limit_seconds=OUTSIDE_LIMIT_SECONDS)
        for title, pattern in (single if tests else {name: wanted}).items()
    ]


def unsampled_suites(pattern: str, wanted: str) -> list[Suite]:
    """Return the sampled suites that match the pattern, with all of their cases."""
    settings = {"STARLING_TEST_ALL_CASES": "1", "STARLING_TEST_SPEEDUP": "3"}
    names = fnmatch.filter(SAMPLED, pattern)
    suites = [python_suite(INTEROP / f"{name}.py", *([wanted] if wanted else SAMPLED[name])) for name in names]
    return [
        replace(suite, name=f"outside/{suite.name}", environment=settings, limit_seconds=OUTSIDE_LIMIT_SECONDS)
        for suite in suites
    ]


def demo_suites() -> list[Suite]:
    return [Suite(f"demo {name}", [str(ROOT / "target/debug/starling-chaos"), name]) for name in ("demo", "rollouts")]


def count_tests(output: str, succeeded: bool) -> Counts:
    """Read the summary of libtest or unittest. A suite that prints neither counts as one test."""
    if found := re.findall(r"^test result: \w+\. (\d+) passed; (\d+) failed; (\d+) ignored", output, re.MULTILINE):
        passed, failed, skipped = map(int, found[-1])
    elif found := re.findall(r"^Ran (\d+) tests? in \S+\n\n(.*)", output, re.MULTILINE):
        total, verdict = found[-1]
        numbers = {word: int(number) for word, number in re.findall(r"(\w+)=(\d+)", verdict)}
        failed, skipped = numbers.get("failures", 0) + numbers.get("errors", 0), numbers.get("skipped", 0)
        passed = max(0, int(total) - failed - skipped)
    else:
        passed, failed, skipped = int(succeeded), 0, 0
    return Counts(passed, failed if succeeded else max(failed, 1), skipped)
