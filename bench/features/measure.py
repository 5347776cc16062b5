"""Times features as whole commands or requests, at a usual size and ten times that, each next to a rival.

    make bench-features        (QUICK=1: small sizes and one round; ONLY=csv,stacked; SEED=1; WIDTH=20; ROUNDS=5)

Each size gets new nodes. A case and its rival take turns, and a ratio is the median of the rounds' ratios.
Peak memory is the sum of the node, its workers and the command. A library that runs in this process, such as the
Python client or DuckDB, adds the growth of this process.

The exit code is 1 if a case fails, or if its time or memory grows more than twelvefold.
"""

import argparse
import os
import signal
import sys
from contextlib import ExitStack, redirect_stderr
from io import StringIO

import csv_requests
import findings
import logged_rows
import pushes
import release_checks
import stacked_requests
from cases import Feature, Setup
from interfaces import FAILURES
from report import SCALE, Result, print_feature, print_gaps
from rounds import compare

FEATURES = [
    pushes.FILES,
    pushes.SAMPLE,
    csv_requests.CSV,
    findings.FINDINGS,
    release_checks.RELEASE,
    logged_rows.LOG,
    stacked_requests.STACKED,
]


def measure(feature: Feature, usual_size: int, options: argparse.Namespace, failures: list[str]) -> list[Result]:
    """Adds to `failures` and continues, so that a limit of one feature does not hide the figures of the others."""
    results: dict[str, Result] = {}
    for size in (usual_size, SCALE * usual_size):
        # The Python client prints its progress.
        with ExitStack() as stack, redirect_stderr(StringIO()):
            try:
                cases = feature.prepare(Setup(size, options.width, options.seed, stack))
            except FAILURES as error:
                failures.append(f"{feature.name}, {size:,} {feature.unit}: the setup failed: {error}")
                continue

            for case in cases:
                name = f"{case.title} ({case.interface})"
                try:
                    comparison = compare(case, options.rounds)
                except FAILURES as error:
                    failures.append(f"{feature.name}: {name}, {size:,} {feature.unit}: failed: {error}")
                else:
                    results.setdefault(name, Result(feature, name)).by_size[size] = comparison
    return list(results.values())


def parse_options() -> argparse.Namespace:
    names = [feature.name for feature in FEATURES]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="small sizes, and one round")
    parser.add_argument("--only", type=lambda text: text.split(","), default=names, help=f"some of {','.join(names)}")
    parser.add_argument("--seed", type=int, default=1, help="for all data")
    parser.add_argument("--width", type=int, default=20, help="the columns of each table, and the inputs of its model")
    parser.add_argument("--rounds", type=int, help="default: 5, or 1 with --quick")
    options = parser.parse_args()

    if options.rounds is None:
        options.rounds = 1 if options.quick else 5
    if unknown := set(options.only) - set(names):
        parser.error(f"--only does not know {', '.join(sorted(unknown))}; it takes {', '.join(names)}")
    if options.width < 1 or options.rounds < 1 or options.seed < 0:
        parser.error("--width and --rounds must be at least 1, and --seed at least 0")
    return options


def main() -> None:
    options = parse_options()
    # The nodes are ended while the stack unwinds.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    os.environ.setdefault("STARLING_PYTHON", sys.executable)
    os.environ["STARLING_PYTHON_ENV"] = "PYTHONPATH"
    print(f"{len(os.sched_getaffinity(0))} cores, seed {options.seed}, width {options.width}, rounds: {options.rounds}")

    results: list[Result] = []
    failures: list[str] = []
    for feature in FEATURES:
        if feature.name in options.only:
            sizes = [feature.quick_size] if options.quick else feature.usual_sizes
            of_feature = [result for size in sizes for result in measure(feature, size, options, failures)]
            print_feature(feature, of_feature)
            results += of_feature

    print_gaps(results, failures)
    # One round is too noisy for a verdict on growth.
    if failures or (not options.quick and any(result.excess_growth() for result in results)):
        sys.exit(1)


if __name__ == "__main__":
    main()
