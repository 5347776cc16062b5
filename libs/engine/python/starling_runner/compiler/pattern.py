"""Rewrites a token pattern so that it matches classes of characters, each of which is one byte.

Characters that all parts of the pattern treat alike form a class. Classes of word characters get the bytes of ASCII's word
characters, so the engine's `\\b` is Python's. Both prefer the same alternatives and repetitions.
"""

import importlib
import re
import string
import sys
from typing import Any

import numpy

from .characters import CODE_POINTS, members_of, stored_classes
from .plan_file import Prevented

PARSER: Any = importlib.import_module("re._parser" if sys.version_info >= (3, 11) else "sre_parse")
COMPILER: Any = importlib.import_module("re._compiler" if sys.version_info >= (3, 11) else "sre_compile")

WORD_BYTES = (string.ascii_letters + string.digits + "_").encode()
OTHER_BYTES = bytes(byte for byte in range(256) if byte not in WORD_BYTES)
BOUNDARIES = {"AT_BOUNDARY": r"\b", "AT_NON_BOUNDARY": r"\B"}
UNSUPPORTED = {
    **dict.fromkeys(("ASSERT", "ASSERT_NOT", "FAILURE"), "lookaround"),
    **dict.fromkeys(("GROUPREF", "GROUPREF_EXISTS"), "a backreference"),
    **dict.fromkeys(("ATOMIC_GROUP", "POSSESSIVE_REPEAT"), "an atomic or possessive part"),
    "AT": "an anchor",
}
# Most different sets of characters in a pattern.
SETS_MAX = 256

# Text of the new pattern, or the key of a set of characters.
Piece = str | tuple[str, int]


def rewritten(pattern: str | re.Pattern[str]) -> tuple[str, dict[str, Any]]:
    """Returns the new pattern, and the class of each character."""
    compiled = re.compile(pattern)
    parsed = PARSER.parse(compiled.pattern, compiled.flags)
    if parsed.getwidth()[0] == 0:
        raise unsupported("a part that can match nothing")
    rewriting = Rewriting()
    pieces = rewriting.sequence(parsed, parsed.state.flags, is_repeated=False)
    classes = rewriting.classes()

    def written(piece: Piece) -> str:
        if isinstance(piece, str):
            return piece
        own = numpy.flatnonzero(numpy.bincount(classes[rewriting.sets[piece]], minlength=1))
        return "[" + ("".join(f"\\x{byte:02x}" for byte in own) or r"^\x00-\xff") + "]"

    return "".join(map(written, pieces)), stored_classes(classes)


def unsupported(what: str) -> Prevented:
    return Prevented(f"it has a `token_pattern` with {what}")


class Rewriting:
    def __init__(self) -> None:
        # For each code point, whether the set has it.
        self.sets: dict[tuple[str, int], Any] = {}
        # The characters between which `\b` matches; None if the pattern has none.
        self.words: Any = None

    def sequence(self, items: Any, flags: int, is_repeated: bool) -> list[Piece]:
        return [piece for item in items for piece in self.item(item, flags, is_repeated)]

    def item(self, item: Any, flags: int, is_repeated: bool) -> list[Piece]:
        kind, argument = str(item[0]), item[1]
        if kind in ("LITERAL", "NOT_LITERAL", "ANY", "IN"):
            return [self.set_of(item, flags)]
        if kind == "AT" and str(argument) in BOUNDARIES:
            words = self.sets[self.set_of(PARSER.parse(r"\w")[0], flags & ~re.IGNORECASE)]
            if self.words is not None and not numpy.array_equal(self.words, words):
                raise unsupported("two kinds of word boundaries")
            self.words = words
            return [BOUNDARIES[str(argument)]]
        if kind == "BRANCH":
            branches = [["|", *self.sequence(branch, flags, is_repeated)] for branch in argument[1]]
            return ["(?:", *[piece for branch in branches for piece in branch][1:], ")"]
        if kind == "SUBPATTERN":
            group, added, removed, inner = argument
            if group and is_repeated:
                raise unsupported("a repeated capturing group")
            flags = COMPILER._combine_flags(flags, added, removed)
            return ["(" if group else "(?:", *self.sequence(inner, flags, is_repeated), ")"]
        if kind in ("MAX_REPEAT", "MIN_REPEAT"):
            least, most, inner = argument
            if inner.getwidth()[0] == 0:
                raise unsupported("a part that can match nothing")
            times = f"{{{least},{'' if most == PARSER.MAXREPEAT else most}}}{'?' if kind == 'MIN_REPEAT' else ''}"
            return ["(?:", *self.sequence(inner, flags, is_repeated or most > 1), ")", times]
        raise unsupported(UNSUPPORTED.get(kind, "an unknown part"))

    def set_of(self, item: Any, flags: int) -> tuple[str, int]:
        """Matches a part for one character against all code points."""
        key = repr(item), flags
        if key not in self.sets:
            if len(self.sets) == SETS_MAX:
                raise unsupported("too many kinds of characters")
            state = PARSER.State()
            state.flags = flags
            run = (PARSER.MAX_REPEAT, (1, PARSER.MAXREPEAT, PARSER.SubPattern(state, [item])))
            self.sets[key] = members_of(COMPILER.compile(PARSER.SubPattern(state, [run]), flags))
        return key

    def classes(self) -> Any:
        """The byte of each code point."""
        sets = list(self.sets.values())
        is_start = numpy.zeros(CODE_POINTS, bool)
        is_start[0] = True
        for members in sets:
            is_start[1:] |= members[1:] != members[:-1]
        starts = numpy.flatnonzero(is_start)
        word_bytes, other_bytes = iter(WORD_BYTES), iter(OTHER_BYTES + (WORD_BYTES if self.words is None else b""))
        by_sets: dict[tuple[bool, ...], int | None] = {}
        found = []
        for start, key in zip(starts, zip(*(members[starts].tolist() for members in sets), strict=True), strict=True):
            if key not in by_sets:
                by_sets[key] = next(word_bytes if self.words is not None and self.words[start] else other_bytes, None)
            found.append(by_sets[key])
        if None in found:
            raise unsupported("too many kinds of characters")
        return numpy.repeat(numpy.array(found, "u1"), numpy.diff([*starts, CODE_POINTS]))
