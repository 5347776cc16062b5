"""`make test` runs a seeded sample of each large matrix, and `make test-outside` runs all of its cases.

`SAMPLED` in tools/testing/suites.py lists the tests that the latter runs.
"""

import math
import os
import random

SEED = 124
SHARE = 1 / 5
ALL_CASES = bool(os.environ.get("STARLING_TEST_ALL_CASES"))


def sampled(cases):
    cases = list(cases)
    return cases if ALL_CASES else random.Random(SEED).sample(cases, math.ceil(SHARE * len(cases)))


def not_in_sample(test):
    """Leaves a long test to `make test-outside`. It is not skipped, but absent from the smaller run."""
    return test if ALL_CASES else None
