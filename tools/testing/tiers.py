"""Divide the Python suites between `make test` and `make test-long`."""

import sys
from pathlib import Path
from typing import NamedTuple

from suites import Suite, discovery_arguments, python_suite

PART_OF_SUITE = Path(__file__).resolve().with_name("part_of_suite.py")


class Tiers(NamedTuple):
    main: list[Suite]
    long: list[Suite]


def divide(files: list[Path], long_lines: list[str]) -> Tiers:
    """Every test of the files is in exactly one tier. The lines are those of long.txt."""
    if unknown := {line.split()[0] for line in long_lines} - {path.stem for path in files}:
        sys.exit(f"tools/testing/long.txt names suites that do not exist: {', '.join(sorted(unknown))}")
    tiers = Tiers([], [])
    for path in files:
        names = [line.split(maxsplit=1)[1] for line in long_lines if line.startswith(f"{path.stem} ")]
        if path.stem in long_lines:
            tiers.long.append(python_suite(path))
        elif names:
            tiers.main.append(part_of(path, "except", names))
            tiers.long.append(part_of(path, "only", names))
        else:
            tiers.main.append(python_suite(path))
    return tiers


def part_of(path: Path, mode: str, names: list[str]) -> Suite:
    return Suite(path.stem, [sys.executable, str(PART_OF_SUITE), mode, ",".join(names), *discovery_arguments(path)])


def rotated(suites: list[Suite], commit: str) -> list[Suite]:
    """A run with a deadline may leave out the last suites, so each commit begins with another one."""
    start = int(commit, 16) % len(suites)
    return suites[start:] + suites[:start]
