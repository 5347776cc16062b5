"""Finds bytecode in a pickle without loading it. cloudpickle and dill save functions in that form, and any other minor
version of Python than the one that compiled them runs them wrongly or crashes."""

import opcode
import re

# A pickle with code has all names of one of these groups: that of cloudpickle, or that of dill.
NAMES = ({b"_builtin_type", b"CodeType"}, {b"dill._dill", b"_create_code"})
# Six integers among the arguments of a code object, and then the length of its instructions.
ARGUMENTS = re.compile(rb"K.(?:K.|M..){4}(?:K.|M..|J....)(?:C(.)|B(....))", re.DOTALL)


class Search:
    """Reads the pieces of one file in their order."""

    def __init__(self) -> None:
        self.names: set[bytes] = set()
        self.is_found = False
        # Whether some code is certain to be another Python's. A short function may look the same in two versions.
        self.is_foreign = False

    def read(self, piece: bytes) -> None:
        self.names.update(name for group in NAMES for name in group if name in piece)
        self.is_found = any(group <= self.names for group in NAMES)
        if not self.is_found or self.is_foreign:
            return
        for found in ARGUMENTS.finditer(piece):
            end = found.end() + int.from_bytes(found[1] or found[2], "little")
            # Pickle puts the bytes into its memo, which tells them from numbers that only look like arguments.
            if piece[end : end + 1] in (b"\x94", b"q", b"r") and not is_of_this_python(piece[found.end() : end]):
                self.is_foreign = True


def is_of_this_python(code: bytes) -> bool:
    """Whether each instruction is known, and is followed by as many empty cache entries as it has in this version."""
    caches = getattr(opcode, "_inline_cache_entries", None)
    has_resume = "RESUME" in opcode.opmap
    if has_resume and caches is None:
        return True
    operations, place = code[::2], 0
    while place < len(operations):
        number = operations[place]
        name = opcode.opname[number]
        count = caches.get(name, 0) if isinstance(caches, dict) else caches[number] if caches else 0
        if number == 0 or name.startswith("<") or operations[place + 1 : place + 1 + count] != bytes(count):
            return False
        place += 1 + count
    return not has_resume or opcode.opmap["RESUME"] in operations
