"""The recorded times of each tier's suites. Wall time orders the queue, and CPU time compares machines."""

import json
import statistics
from pathlib import Path
from typing import NamedTuple

from scheduler import Result

FILE = Path(__file__).resolve().with_name("durations.json")
# For the test phases of `make test`, in the seconds of the recorded times. Only `RECORD=1` enforces it.
CPU_BUDGET_SECONDS = 2480
# Shorter times say little about a machine's speed.
COMPARED_SECONDS_MIN = 1.0


class Duration(NamedTuple):
    wall: float
    cpu: float


def read(tier: str) -> dict[str, Duration]:
    return {name: Duration(*times) for name, times in json.loads(FILE.read_text())[tier].items()}


def slowness(results: list[Result], recorded: dict[str, Duration]) -> float:
    """Return this run's CPU seconds for one recorded second. A few suites that have grown do not change the median."""
    ratios = [
        result.cpu_seconds / recorded[result.name].cpu
        for result in results
        if result.name in recorded and recorded[result.name].cpu >= COMPARED_SECONDS_MIN
    ]
    return statistics.median(ratios) if ratios else 1.0


def record(tier: str, results: list[Result], factor: float) -> None:
    """Replace the times of one tier. `factor` is the `slowness` of the results."""
    tiers = json.loads(FILE.read_text())
    tiers[tier] = {
        result.name: Duration(round(result.wall_seconds / factor), round(result.cpu_seconds / factor, 1))
        for result in results
    }
    # One suite on each line.
    FILE.write_text(json.dumps(tiers, sort_keys=True).replace(', "', ',\n"').replace('{"', '{\n"') + "\n")
