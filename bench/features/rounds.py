"""Measures a case and its rival in alternating rounds."""

import time
from dataclasses import dataclass
from statistics import median

from cases import Call, Case
from memory import PeakMemory

# A round repeats a shorter call.
ROUND_SECONDS = 0.25


@dataclass(frozen=True)
class Cost:
    # The median of each round.
    rounds: list[float]
    peak_bytes: int

    @property
    def seconds(self) -> float:
        return median(self.rounds)


@dataclass(frozen=True)
class Comparison:
    ours: Cost
    rival: Cost

    @property
    def ratio(self) -> float:
        return median(ours / rival for ours, rival in zip(self.ours.rounds, self.rival.rounds, strict=True))


def time_round(call: Call) -> float:
    times: list[float] = []
    deadline = time.perf_counter() + ROUND_SECONDS
    while not times or time.perf_counter() < deadline:
        started = time.perf_counter()
        result = call.run()
        times.append(time.perf_counter() - started)
        call.finish(result)
    return median(times)


def watch_round(call: Call) -> int:
    """Returns the peak memory. This round is not timed, because watching takes CPU time."""
    memory = PeakMemory(call.server.node.process_id() if call.server else None)
    deadline = time.perf_counter() + ROUND_SECONDS
    while True:
        with memory.watching():
            result = call.run()
        call.finish(result)
        if time.perf_counter() >= deadline:
            return memory.bytes


def compare(case: Case, rounds: int) -> Comparison:
    case.before_round()
    # This also warms up.
    ours, rival = (Cost([], watch_round(call)) for call in (case.ours, case.rival))

    turns = [(case.ours, ours), (case.rival, rival)]
    for number in range(rounds):
        case.before_round()
        for call, cost in reversed(turns) if number % 2 else turns:
            cost.rounds.append(time_round(call))
    return Comparison(ours, rival)
