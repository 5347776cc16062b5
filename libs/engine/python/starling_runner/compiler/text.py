"""Exports the text vectorizers of scikit-learn."""

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy

from . import characters, pattern
from .inputs import Value, Vectorizer, text_tensor
from .plan_file import Prevented, exact_class, other_class, stored_texts
from .rows import Rows

CHARACTER_UNITS = {"char": "characters", "char_wb": "characters_of_words"}
# The types that hold any count of a text.
COUNT_TYPES = ("int32", "int64", "uint32", "uint64", "float32", "float64")


def counted(vectorizer: Any, rows: Rows) -> Sequence[Value]:
    return terms_of(counting(vectorizer, rows))


def counted_and_weighted(vectorizer: Any, rows: Rows) -> Sequence[Value]:
    if exact_class(vectorizer._tfidf) != "sklearn.TfidfTransformer":
        raise other_class(vectorizer._tfidf)
    return terms_of(weighting(vectorizer._tfidf, counting(vectorizer, rows), vectorizer.transform(rows.example)))


def weighted(transformer: Any, rows: Rows) -> Sequence[Value]:
    """The plan has weights only as a part of a vectorizer."""
    counts = rows.values[0].term[0] if rows.values[0].term else None
    are_all_terms = counts and [(value.term, value.ops) for value in rows.values] == [
        ((counts, index), ()) for index in range(counts.terms)
    ]
    if counts is None or counts.is_weighted or not are_all_terms:
        raise Prevented("it does not directly follow a CountVectorizer")
    return terms_of(weighting(transformer, counts, transformer.transform(rows.example)))


def terms_of(vectorizer: Vectorizer) -> list[Value]:
    return [Value(vectorizer.stored["column"], term=(vectorizer, index)) for index in range(vectorizer.terms)]


def counting(vectorizer: Any, rows: Rows) -> Vectorizer:
    for setting in ("analyzer", "preprocessor", "strip_accents", "tokenizer"):
        is_used = setting != "tokenizer" or vectorizer.analyzer == "word"
        if is_used and callable(getattr(vectorizer, setting)):
            raise Prevented(f"it has a function as its `{setting}`")
    if vectorizer.input != "content":
        raise Prevented("it reads files")
    if (dtype := numpy.dtype(vectorizer.dtype).name) not in COUNT_TYPES:
        raise Prevented(f"it counts in {dtype}")
    vocabulary = vectorizer.vocabulary_
    stored = {
        "column": text_column(rows),
        "analyzer": analyzer_of(vectorizer),
        "vocabulary": stored_texts(sorted(vocabulary, key=vocabulary.__getitem__)),
        "is_binary": bool(vectorizer.binary),
        "is_sublinear": False,
        "weights": None,
        "norm": None,
    }
    return Vectorizer(stored, len(vocabulary))


def text_column(rows: Rows) -> int:
    """The engine gives a vectorizer the texts of a request, and an empty one for a gap."""
    [value, *others] = rows.values
    if others or rows.example.ndim != 1 or value != Value(value.column) or not rows.inputs.is_text(value.column):
        raise Prevented("it gets something other than one input of texts")
    if rows.inputs.is_computed(value):
        raise Prevented("it gets its texts from own code")
    [gap] = rows.given({value.column: text_tensor([math.nan])})
    if not isinstance(gap, str) or gap:
        raise Prevented(f"it gets no empty text for a missing value in its {rows.inputs.name(value.column)}")
    return value.column


def analyzer_of(vectorizer: Any) -> dict[str, Any]:
    units: Any
    if vectorizer.analyzer == "word":
        expression, classes = pattern.rewritten(vectorizer.token_pattern)
        stop_words = sorted(word for word in vectorizer.get_stop_words() or () if isinstance(word, str))
        units = {"words": {"pattern": expression, "stop_words": stored_texts(stop_words)}}
    else:
        units, classes = CHARACTER_UNITS[vectorizer.analyzer], characters.spaces()
    return {
        "replacements": characters.replacements(vectorizer.build_preprocessor()),
        "classes": classes,
        "units": units,
        "lengths": list(map(int, vectorizer.ngram_range)),
    }


def weighting(transformer: Any, counts: Vectorizer, example: Any) -> Vectorizer:
    """`example` is a result of the transformer."""
    if example.dtype != "float64":
        raise Prevented(f"it computes in {example.dtype}")
    weights = getattr(transformer, "idf_", None)
    settings = {
        "is_sublinear": bool(transformer.sublinear_tf),
        "weights": None if weights is None else numpy.asarray(weights, "f8"),
        "norm": transformer.norm,
    }
    return replace(counts, stored=counts.stored | settings, is_weighted=True)


TRANSFORMERS = {
    "sklearn.CountVectorizer": counted,
    "sklearn.TfidfTransformer": weighted,
    "sklearn.TfidfVectorizer": counted_and_weighted,
}
