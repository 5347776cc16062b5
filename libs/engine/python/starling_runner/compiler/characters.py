"""Observes how this interpreter treats each character, so that a compiled model does not depend on the engine's version
of Unicode."""

import functools
import re
from collections.abc import Callable, Iterator
from typing import Any

import numpy

from .plan_file import stored_texts

CODE_POINTS = 0x110000
SURROGATES = range(0xD800, 0xE000)
# Characters are tried in blocks, most of which have nothing of interest.
BLOCK = 0x4000
# Keeps the tried characters apart. It has no case, and no step changes it.
APART = "\0"
CASED, CASE_IGNORABLE = 1, 2


@functools.cache
def all_characters() -> str:
    """Each is at the place of its code point."""
    return str(numpy.arange(CODE_POINTS, dtype="<u4").tobytes(), "utf-32-le", "surrogatepass")


def blocks() -> Iterator[str]:
    """All characters that a request can hold, apart from APART."""
    for start, end in ((1, SURROGATES.start), (SURROGATES.stop, CODE_POINTS)):
        yield from (all_characters()[at : min(at + BLOCK, end)] for at in range(start, end, BLOCK))


def members_of(runs: re.Pattern[str]) -> Any:
    """For each code point, whether it is matched by a pattern for runs of single characters."""
    members = numpy.zeros(CODE_POINTS, bool)
    for run in runs.finditer(all_characters()):
        members[run.start() : run.end()] = True
    return members


def stored_classes(classes: Any) -> dict[str, Any]:
    """`classes` has a byte for each code point."""
    starts = numpy.flatnonzero(numpy.r_[True, classes[1:] != classes[:-1]])
    return {"starts": starts.astype("u4"), "classes": classes[starts].astype("u1")}


def spaces() -> dict[str, Any]:
    return stored_classes(members_of(re.compile(r"\s+")))


def replacements(preprocess: Callable[[str], str]) -> dict[str, Any]:
    """Lowering the case and stripping accents treat each character by itself, apart from a sigma. Normalization also
    reorders combining marks, but those are dropped."""
    drops_others = preprocess("\U0010ffff") == ""
    found: dict[str, str] = {}
    for block in blocks():
        tried = APART.join(block)
        result = preprocess(tried)
        if result != (APART * (len(block) - 1) if drops_others else tried):
            for character, text in zip(block, result.split(APART), strict=True):
                if text != ("" if drops_others and not character.isascii() else character):
                    found[character] = text
    final_sigma = preprocess("aΣ")[1:]
    return {
        "characters": numpy.array(list(map(ord, found)), "u4"),
        "texts": stored_texts(found.values()),
        "drops_others": drops_others,
        "final_sigma": None if final_sigma == preprocess("Σ") else [final_sigma, cases()],
    }


@functools.cache
def cases() -> dict[str, Any]:
    """A sigma ends a word if a cased character comes before it, and none after it. Ignorable ones between them do not
    count."""
    classes = numpy.zeros(CODE_POINTS, "u1")

    def end_words(before: str, block: str) -> list[int]:
        lowered = (before + f"Σ{APART}{before}".join(block) + f"Σ{APART}").lower()
        words = zip(block, lowered.split(APART), strict=False) if "ς" in lowered else ()
        return [ord(character) for character, word in words if word.endswith("ς")]

    for block in blocks():
        if either := end_words("a", block):
            classes[either] = CASE_IGNORABLE
            classes[end_words("", block)] = CASED
    return stored_classes(classes)
