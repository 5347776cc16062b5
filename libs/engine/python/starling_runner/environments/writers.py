"""Finds the versions of Python and of the boosting libraries that wrote the model's files, before those are loaded.
scikit-learn tells its version itself, during the load."""

import contextlib
import importlib
import os
import re
import zlib
from collections.abc import Iterator, Sequence

from .. import versions
from ..errors import NotServable
from ..loaded import Version
from . import declared, pickled_code
from .pins import installed_version

# The keys under which MLmodel has the versions of libraries.
LOGGED = {
    "scikit-learn": "sklearn_version",
    "XGBoost": "xgb_version",
    "LightGBM": "lgb_version",
    "CatBoost": "catboost_version",
}
# For each library, bytes that its models contain, and its version as they have it. Pickles hold the same bytes.
SIGNS = {
    "XGBoost": (
        b"learner_model_param",
        re.compile(rb'version(?:":\[(\d+),(\d+),(\d+)\]|\[#L\0{7}\x03i(.)i(.)i(.))', re.DOTALL),
    ),
    "LightGBM": (b"\nnum_tree_per_iteration=", re.compile(rb"tree\nversion=v(\d+)\n")),
    "CatBoost": (b"catboost_version_info", re.compile(rb"Branch: (?:refs/)?tags/v(\d+)\.(\d+)(?:\.(\d+))?")),
}
# Files in a folder that may hold a model.
SAVED = re.compile(r".*\.(pkl|pickle|joblib|sav|dill|cloudpickle|json|ubj|xgb|lgb|txt|cbm|cb)(\.(gz|bz2|xz|lzma|z))?")
COMPRESSIONS = {b"\x1f\x8b": "gzip", b"BZh": "bz2", b"\xfd7zXZ": "lzma", b"\x5d\0\0": "lzma"}
# The search ends after so many bytes of all files together.
BYTES_MAX = 256 << 20
# A file is read in pieces, of which each repeats the end of the one before.
PIECE_BYTES = 1 << 20
OVERLAP_BYTES = 1 << 12


def check(file: str | None, steps: Sequence[str]) -> None:
    """Notes the versions that differ, and refuses a new model whose pickle has the bytecode of another Python. `file`
    is None for a folder with code, an MLflow model, or the files of `steps`."""
    if logged := declared.logged_version("python_version"):
        versions.note_writer("Python", logged, versions.PYTHON)
    left = BYTES_MAX
    for path in [file] if file else sorted(set(steps) or saved_files(), key=os.path.getsize):
        # A single file has no name of the user's on a node.
        left -= scan(path, "the file" if file else os.path.relpath(path), left)
    for library, key in LOGGED.items():
        note(library, declared.logged_version(key))


def note(library: str, written: str | None) -> None:
    if written and (installed := installed_version(library.lower())):
        versions.note_writer(library, written, installed)


def saved_files() -> Iterator[str]:
    for folder, _, names in os.walk("."):
        yield from (os.path.join(folder, name) for name in sorted(names) if SAVED.fullmatch(name))


def scan(path: str, name: str, bytes_max: int) -> int:
    """Returns the number of bytes that it has searched."""
    seen, code, searched = set(), pickled_code.Search(), 0
    for piece in pieces(path):
        if searched >= bytes_max:
            break
        searched += len(piece)
        code.read(piece)
        for library, (sign, version) in SIGNS.items():
            if sign in piece:
                seen.add(library)
            if library in seen and (found := version.search(piece)):
                note(library, version_of(found))
    logged = versions.differing.get("Python")
    if code.is_foreign or code.is_found and logged:
        refuse_code(name, logged[0] if logged else None)
    return searched


def version_of(found: re.Match[bytes]) -> str:
    """UBJSON has a byte for each number."""
    is_binary = found[0].startswith(b"version[")
    numbers = [str(part[0] if is_binary else int(part)) for part in found.groups() if part is not None]
    return ".".join(numbers if len(numbers) > 1 else [*numbers, "x"])


def refuse_code(name: str, logged: str | None) -> None:
    writer = f"Python {logged}" if logged else "another version of Python"
    fault = f"{name} holds bytecode of {writer}, which Python {versions.PYTHON} cannot run correctly"
    if logged:
        cure = versions.cure("Python", logged, versions.PYTHON)
    else:
        cure = f"Save it again with Python {versions.PYTHON}, or name its version in a file .python-version next to it"
        cure += "" if versions.installs else f" and {versions.LET_INSTALL}"
    if Version.read().registered is None:
        raise NotServable(f"{fault}. {cure}")
    versions.fault(f"The predictions of this version may be wrong, because {fault}. {cure}.")


def pieces(path: str) -> Iterator[bytes]:
    """A damaged file ends early, and its loader says what is wrong with it."""
    end = b""
    with contextlib.suppress(Exception):
        for piece in decompressed(path):
            yield end + piece
            end = piece[-OVERLAP_BYTES:]


def decompressed(path: str) -> Iterator[bytes]:
    with open(path, "rb") as file:
        head = file.read(8)
        file.seek(0)
        # The compression of joblib, unless it is told otherwise.
        if head.startswith((b"\x78\x01", b"\x78\x5e", b"\x78\x9c", b"\x78\xda")):
            stream = zlib.decompressobj()
            while not stream.eof and (packed := stream.unconsumed_tail or file.read(PIECE_BYTES)):
                yield stream.decompress(packed, PIECE_BYTES)
            return
        module = next((name for start, name in COMPRESSIONS.items() if head.startswith(start)), None)
        opened = importlib.import_module(module).open(file) if module else file
        while piece := opened.read(PIECE_BYTES):
            yield piece
