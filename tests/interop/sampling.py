"""`make test` runs a seeded sample of each large matrix, and `make test-outside` runs all of its cases."""

import math
import os
import random

SEED = 124
SHARE = 1 / 3


def sampled(cases):
    cases = list(cases)
    if os.environ.get("STARLING_TEST_ALL_CASES"):
        return cases
    return random.Random(SEED).sample(cases, math.ceil(SHARE * len(cases)))
