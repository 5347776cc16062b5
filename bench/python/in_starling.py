"""The model in Starling, as docs/guides/deploy/python.md describes it."""

import numpy
from score import FEATURES, score

sample = {"x": numpy.ones((2, FEATURES), numpy.float32)}
independent_rows = True


def predict(inputs):
    return {"y": score(inputs["x"])}
