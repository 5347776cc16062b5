"""Chooses the modules and other files of a project that are pushed with an object, and their paths in the version."""

import bz2
import contextlib
import gzip
import json
import lzma
import os
import re
import shutil
import tempfile
import warnings
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from .binary import Binary
from .errors import InvalidRequest

IGNORE_FILE = ".starlingignore"
CODE = (".py", ".so")
# Files of a package that no prediction needs.
NO_DATA = (".pyc", ".pyi", ".typed", ".md", ".rst", ".ipynb")
# Other files may hold credentials or training data.
SAVED_MODEL = re.compile(
    r"\.(pkl|pickle|cloudpickle|dill|joblib|sav|skops|pt|pth|pt2|ckpt|safetensors|onnx|keras|ubj|cbm)"
    r"(\.(gz|bz2|xz|lzma|lz4|z))?$"
)
# A pickle begins with the class of its object.
PICKLED_TABLE = re.compile(rb"(?s).{0,16}(pandas|polars)[\w.]*.{1,3}(DataFrame|Series)[\x94\n]")
OPENERS: dict[str, Any] = {".gz": gzip.open, ".bz2": bz2.open, ".xz": lzma.open}
INSTALLED = ("site-packages", "dist-packages", ".dist-info", ".egg-info")
# No version has these.
TOOL_FOLDERS = {"__pycache__", ".git", ".venv"}
NAMED_MAX = 5


class ProjectFiles:
    """`needs` is the result of `inspection`, and `modules` are the project's modules and packages among those in it."""

    def __init__(self, needs: dict[str, Any], modules: list[Path], code: Iterable[Any] | None, program: Binary) -> None:
        self.roots = list(dict.fromkeys(module.parent for module in modules))
        self.named = modules if code is None else [Path(one).absolute() for one in code]
        libraries = {Path(path) for paths in needs["places"].values() for path in paths} - set(modules)
        read = list(self.data_among(map(Path, needs["read"]), libraries))
        # Both map a path in the version to the file on this machine. A file that is only read is no reason to refuse.
        self.read = dict(without_ignored(program, read, chosen={file for _, file in read}))
        self.sent: dict[Path, Path] = {}
        # The files of each package that are neither code nor opened.
        unopened: dict[Path, list[Path]] = {}
        if code is None:
            opened, found = set(map(Path, needs["opened"])), []
            for module in modules:
                for file in files_at(module):
                    name = file.relative_to(module.parent)
                    if file == module or file.suffix in CODE or file in opened:
                        found.append((name, file))
                    elif file.suffix not in NO_DATA and not is_hidden(name):
                        unopened.setdefault(module, []).append(file)
            found += [(name, file) for name, file in self.read.items() if is_saved_model(file)]
        else:
            found = [entry for path in self.named for entry in self.files_named_by(path)]
        for name, file in without_ignored(program, found, chosen=set() if code is None else set(self.named)):
            self.add(name, file)
        for package, files in unopened.items():
            self.check_left_out(package, files, program)

    def check_left_out(self, package: Path, files: list[Path], program: Binary) -> None:
        opened = [file for file in self.data().values() if file.is_relative_to(package)]
        similar = similar_files(package, opened, files) if opened else []
        entries = [(file.relative_to(package.parent), file) for file in similar]
        others = [file.relative_to(package.parent) for file in sorted(set(files) - set(similar))]
        if needed := dict(without_ignored(program, entries, chosen=set(similar))):
            candidates = (folder / IGNORE_FILE for folder in next(iter(needed.values())).parents)
            ignore_file = next(filter(Path.exists, candidates), package.parent / IGNORE_FILE)
            lines = [f"/{name}" for file in needed.values() for name in names_below(file, [ignore_file.parent])]
            also = f"This also uploads {some_of(others)}, unless you list that in {IGNORE_FILE}. " if others else ""
            raise InvalidRequest(
                f"the sample's predictions did not open {some_of(list(needed))}, but they opened a similar file, so "
                f"other rows may need it. To upload all files of the package, pass code={self.code_with(self.data())}. "
                f"{also}If no row needs {some_of(list(needed))}, add this to {ignore_file}:\n" + "\n".join(lines)
            )
        if others:
            warnings.warn(
                f"the sample's predictions did not open {some_of(others)}, so the push leaves that "
                f"out; if other rows need it, name the package in `code=`",
                stacklevel=1,
            )

    def code_with(self, files: dict[Path, Path]) -> list[str]:
        """The `code=` that also sends these files."""
        others = [file for file in files.values() if not any(map(file.is_relative_to, self.named))]
        return [str((names_below(path, [Path.cwd()]) or [path])[0]) for path in dict.fromkeys(self.named + others)]

    def data_among(self, paths: Iterable[Path], libraries: set[Path]) -> Iterator[tuple[Path, Path]]:
        for path in paths:
            file = path.absolute()
            if file.suffix in (*CODE, ".pyc") or not file.is_file():
                continue
            if libraries.intersection(file.parents) or any(part.endswith(INSTALLED) for part in file.parts):
                continue
            for name in names_below(file, self.roots) if path.is_absolute() else [path]:
                if not is_hidden(name):
                    yield name, file

    def files_named_by(self, path: Path) -> Iterator[tuple[Path, Path]]:
        """Code goes to the top. Data that a library opens in C goes to each path at which the model may expect it."""
        if not path.exists():
            raise InvalidRequest(f"`code` names {path}, which does not exist")
        files = files_at(path)
        is_code = any(file.suffix in CODE for file in files)
        for file in files:
            at_top = file.relative_to(path.parent)
            names = [name for name, source in self.read.items() if source == file]
            if is_code or not names and at_top in self.read:
                names.append(at_top)
            for name in names or names_below(file, [*self.roots, Path.cwd()]) or [at_top]:
                yield name, file

    def add(self, name: Path, file: Path) -> None:
        if file.suffix in CODE:
            self.sent[name] = file
        elif not self.sent.setdefault(name, file).samefile(file):
            raise InvalidRequest(f"{self.sent[name]} and {file} would both be {name} in the version; rename one")

    def copy_to(self, folder: Path) -> None:
        for name, file in self.sent.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, folder / name)
        # Each file was checked at its original location.
        (folder / IGNORE_FILE).write_text("!*", "utf-8")

    def data(self) -> dict[Path, Path]:
        return {name: file for name, file in self.sent.items() if file.suffix not in CODE}

    def listing(self) -> str:
        sizes = [f"{name} ({file.stat().st_size:,} bytes)" for name, file in self.data().items()]
        return f"The push uploads {', '.join(sizes)}." if sizes else ""

    def advice(self) -> str:
        """Empty if every file that the model has read is sent."""
        left_out = [name for name in self.read if name not in self.sent]
        if not left_out:
            return ""
        code = self.code_with(self.read)
        return (
            f"The model reads {some_of(left_out)}, which the push leaves out, because such files may hold credentials "
            f"or training data. To upload them, pass code={code}. Also name any file that a library opens in C, such "
            "as a Parquet file, because the push cannot detect those."
        )


def is_saved_model(file: Path) -> bool:
    if not SAVED_MODEL.search(file.name.lower()):
        return False
    with contextlib.suppress(OSError, EOFError, lzma.LZMAError), OPENERS.get(file.suffix, open)(file, "rb") as opened:
        return not PICKLED_TABLE.match(opened.read(100))
    return True


def without_ignored(program: Binary, files: list[tuple[Path, Path]], chosen: set[Path]) -> list[tuple[Path, Path]]:
    """Applies `.starlingignore`. Raises for a secret or a table that Git ignores, unless it is in `chosen`."""
    if not files:
        return []
    entries = [
        {
            "path": os.path.abspath(file),
            "root": os.path.abspath(file.parents[len(name.parts) - 1]),
            "is_chosen": file in chosen,
        }
        for name, file in files
    ]
    with tempfile.TemporaryDirectory(prefix="starling-") as folder:
        (listing := Path(folder, "files.json")).write_text(json.dumps(entries), "utf-8")
        left_out = set(json.loads(program.run(["check-files", listing], lambda _: None)))
    return [(name, file) for name, file in files if os.path.abspath(file) not in left_out]


def similar_files(package: Path, opened: list[Path], left_out: list[Path]) -> list[Path]:
    """The left-out files that other rows may need, such as `fr.json` or `fr/rates.json` if the sample has only `de`."""
    sources = "".join(file.read_text("utf-8", "replace") for file in files_at(package) if file.suffix == ".py")
    names = {file.name for file in opened}
    similar = {file for file in left_out if file.name in names}
    for folder, suffix in {(file.parent, file.suffix) for file in opened}:
        # Of a computed name, such as f"{country}_rates.json", this finds the end.
        endings = tuple(set(re.findall(rf"(?:%\w|(?<![\w-]))([\w-]*{re.escape(suffix)})", sources)) - {""})
        are_literal = all(file.name in endings for file in opened if (file.parent, file.suffix) == (folder, suffix))
        siblings = (file for file in left_out if (file.parent, file.suffix) == (folder, suffix))
        similar.update(file for file in siblings if not are_literal or file.name.endswith(endings))
    return sorted(similar)


def files_at(path: Path) -> list[Path]:
    if path.is_file():
        return [path]
    files = (file for file in path.rglob("*") if TOOL_FOLDERS.isdisjoint(file.relative_to(path).parts))
    return sorted(file for file in files if file.is_file())


def names_below(file: Path, folders: list[Path]) -> list[Path]:
    names = [file.relative_to(folder) for folder in folders if file.is_relative_to(folder)]
    return [name for name in names if ".." not in name.parts]


def is_hidden(name: Path) -> bool:
    """Also true for a path with `..`."""
    return any(part.startswith(".") for part in name.parts)


def some_of(names: list[Path]) -> str:
    more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    return ", ".join(map(str, names[:NAMED_MAX])) + more
