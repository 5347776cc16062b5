"""Classes and functions as users write them. A model's folder gets a copy of this file."""

from sklearn.base import BaseEstimator
from sklearn.feature_extraction.text import TfidfVectorizer


class Wrapper(BaseEstimator):
    def __init__(self, inner):
        self.inner = inner

    def fit(self, rows, target):
        self.feature_names_in_ = getattr(rows, "columns", None)
        self.parts_ = {"model": self.inner.fit(rows, target)}
        return self

    def predict(self, rows):
        return self.parts_["model"].predict(rows)


class WordsWithoutDashes(TfidfVectorizer):
    def transform(self, texts):
        return super().transform(texts.str.replace("-", ""))


def with_square(rows):
    return rows.assign(km=rows["km"] ** 2)


def squared_in_place(rows):
    rows["km"] = rows["km"] ** 2
    return rows


def zone_as_text(rows):
    return rows.assign(zone=rows["zone"].astype(str))


def zone_by_name(rows):
    return rows.assign(zone=rows["zone"].map({43: "north", 151: "south", 238: "west"}))


def zone_doubled(rows):
    """Gives 86 for the number 43, and 4343 for the text."""
    return rows.assign(km=rows["km"] + (rows["zone"] * 2).astype(float), zone="any")


def is_in_zone_77777(rows):
    return rows.assign(zone=rows["zone"] == "77777")
