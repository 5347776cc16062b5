"""Saves an object as a model's folder: its pickle, the project's modules, the versions of its libraries, a few rows, and
its own predictions for them."""

import contextlib
import dis
import fnmatch
import functools
import importlib.metadata
import itertools
import json
import numbers
import pickle
import shutil
import subprocess
import sys
import tempfile
import types
import warnings
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import cloudpickle

from . import frames, inspection
from .errors import InvalidRequest

SAMPLE_ROWS = 100
REFERENCE_ROWS = 100_000
PICKLE = "model.pkl"
IGNORE_FILE = ".starlingignore"
WRITTEN = (PICKLE, "sample.json", "sample-predictions.jsonl", "requirements.txt", ".python-version", "starling.json")
# Files of a package that no prediction needs.
NO_DATA = (".pyc", ".pyi", ".typed", ".md", ".rst", ".ipynb")
NAMED_MAX = 5
# The node loads a pickle with these.
FOR_LOADING = ("joblib", "pandas")
STANDARD_LIBRARY = Path(types.__file__).parent
# A global with fewer values is taken for constants, such as weights.
DATA_VALUES_MIN = 100


class Saver(cloudpickle.Pickler):  # type: ignore[misc]
    """Warns of data that goes along. cloudpickle stores the whole of each variable that a function uses."""

    named: tuple[Any, ...] = ()

    def reducer_override(self, saved: Any) -> Any:
        is_table = type(saved).__name__ in ("DataFrame", "Series") and is_data(saved)
        if is_table and all(saved is not one for one in self.named):
            warnings.warn(f"the model holds a table of {len(saved)} rows, so all of them are uploaded", stacklevel=1)
        reduced = super().reducer_override(saved)
        if isinstance(saved, types.FunctionType) and reduced is not NotImplemented:
            code = saved.__code__
            used = {name: saved.__globals__.get(name) for name in globals_in(code)}
            used |= zip(code.co_varnames[: code.co_argcount][::-1], (saved.__defaults__ or ())[::-1], strict=False)
            used |= saved.__kwdefaults__ or {}
            for name, cell in zip(code.co_freevars, saved.__closure__ or (), strict=True):
                with contextlib.suppress(ValueError):
                    used[name] = cell.cell_contents
            for name in (name for name, value in used.items() if is_data(value)):
                warnings.warn(f"`{saved.__name__}` uses `{name}`, so all of its data is uploaded", stacklevel=1)
                self.named += (used[name],)
        return reduced


def globals_in(code: types.CodeType) -> Iterator[str]:
    yield from (one.argval for one in dis.get_instructions(code) if one.opname in ("LOAD_GLOBAL", "LOAD_NAME"))
    for inner in code.co_consts:
        yield from globals_in(inner) if isinstance(inner, types.CodeType) else ()


def is_data(value: Any) -> bool:
    """Whether it has many values, also inside of lists, dicts and partial functions."""
    found, count = [value], 0
    for one in found:
        size = getattr(one, "size", None)
        count += int(size) if isinstance(size, numbers.Integral) else 1
        if count >= DATA_VALUES_MIN:
            return True
        if isinstance(one, functools.partial):
            found += [one.args, one.keywords]
        elif isinstance(one, (dict, list, tuple, set, frozenset)):
            found += itertools.islice(one.values() if isinstance(one, dict) else one, DATA_VALUES_MIN)
    return False


def save(model: Any, sample: Any, folder: Path, requirements: Iterable[str] | None, code: Iterable[Any] | None) -> None:
    if callable(model) and not any(hasattr(model, name) for name in inspection.METHODS):
        if isinstance(model, functools.partial) and is_data(model):
            warnings.warn("all of the data in the function's arguments is uploaded", stacklevel=1)
        model, sample = frames.for_tables(model, checked(sample))
        model = types.SimpleNamespace(predict=model)
    rows = write_sample(sample, folder / "sample.json")
    with open(folder / PICKLE, "wb") as file:
        Saver(file).dump(model)
    write_predictions(model, rows, folder / "sample-predictions.jsonl")
    found = needs_of(folder / PICKLE, rows)
    releases, own_places, named = follow(found["places"], found["imported"])
    warn_of_changed_settings(found["settings"], own_places)
    places = own_places if code is None else [Path(one).absolute() for one in code]
    for place in places:
        copy(place, folder, None if code is not None else set(map(Path, found["opened"])))
    rules = [rule for place in places for rule in ignore_rules(place)]
    (folder / IGNORE_FILE).write_text("\n".join([*rules, *(f"!/{name}" for name in WRITTEN)]), "utf-8")
    if requirements is None:
        pins = sorted({f"{one.name}=={one.version}" for one in releases}, key=str.lower)
        requirements = [*pins, *(name for name in FOR_LOADING if name not in named)]
    (folder / "requirements.txt").write_text("".join(f"{line}\n" for line in requirements), "utf-8")
    (folder / ".python-version").write_text("{}.{}\n".format(*sys.version_info))
    if (folder / "model.py").exists():
        # Otherwise that module would be taken for the model.
        (folder / "starling.json").write_text(json.dumps({"steps": [PICKLE]}))


def warn_of_changed_settings(fresh: dict[str, dict[str, str]], own_places: list[Path]) -> None:
    """A node imports the project's modules anew, so it does not see what was assigned to their variables since."""
    changed = []
    for name, settings in fresh.items():
        known = getattr(sys.modules.get(name), "__dict__", {})
        if any(map(Path(known.get("__file__") or "/").absolute().is_relative_to, own_places)):
            here = inspection.settings_of(known)
            changed += [f"`{name}.{key}`" for key, value in settings.items() if here.get(key) != value]
    if changed:
        warnings.warn(
            f"the nodes import your modules anew, so {', '.join(changed[:NAMED_MAX])} will have the value from its "
            "file, and not the one that it has here",
            stacklevel=1,
        )


def checked(sample: Any) -> Any:
    if isinstance(sample, (str, Path, dict)) or not frames.count(sample):
        raise InvalidRequest("`sample` must have rows: a DataFrame, a Series, an array or a list")
    return sample


def write_sample(sample: Any, file: Path) -> Any:
    """Returns the rows that it has drawn."""
    rows = frames.drawn(checked(sample), SAMPLE_ROWS, with_gaps=True)
    written = frames.encoded(table := frames.as_table(rows))
    if frames.is_frame(table):
        # A release sees by the first key that the sample decides the types.
        written = {"dtypes": frames.dtypes(table), **written}
    elif getattr(rows, "ndim", 0) > 1 and rows.dtype.kind in "iuf" and rows.dtype.itemsize < 8:
        written = {"dtypes": rows.dtype.name, "array": written}
    elif not isinstance(written[0], (list, dict)):
        written = {"columns": [frames.name_of(rows)], "data": [[value] for value in written]}
    file.write_text(json.dumps(written))
    return rows


def write_reference(sample: Any, file: Path) -> None:
    """The binary reads this file on this machine, and sends only a summary."""
    rows = frames.encoded(table := frames.as_table(frames.drawn(sample, REFERENCE_ROWS)))
    if frames.is_frame(table):
        rows = [dict(zip(rows["columns"], row, strict=True)) for row in rows["data"]]
    name = "input" if rows and isinstance(rows[0], list) else frames.name_of(sample)
    write_lines((row if isinstance(row, dict) else {name: row} for row in rows), file)


def write_predictions(model: Any, rows: Any, file: Path) -> None:
    first, second = (
        {name: frames.plain(values) for name, values in inspection.answers_of(model, rows).items()} for _ in range(2)
    )
    if not is_close(first, second):
        warnings.warn("two calls give different predictions, so the nodes cannot be compared with them", stacklevel=1)
        return
    write_lines((dict(zip(first, row, strict=True)) for row in zip(*first.values(), strict=True)), file)


def is_close(one: Any, other: Any) -> bool:
    """Threads may add numbers up in another order."""
    if isinstance(one, dict) and isinstance(other, dict):
        return list(one) == list(other) and is_close(list(one.values()), list(other.values()))
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(is_close, one, other))
    are_floats = isinstance(one, float) and isinstance(other, float)
    return bool(one == other or are_floats and abs(one - other) <= 1e-6 * abs(one))


def write_lines(records: Iterable[dict[str, Any]], file: Path) -> None:
    with open(file, "w", encoding="utf-8") as written:
        written.writelines(json.dumps(record) + "\n" for record in records)


def needs_of(model: Path, rows: Any) -> Any:
    with tempfile.TemporaryDirectory() as folder:
        rows_file, result = Path(folder, "rows.pkl"), Path(folder, "needs.json")
        rows_file.write_bytes(pickle.dumps(rows))
        command: Sequence[Any] = [
            sys.executable,
            inspection.__file__,
            model,
            rows_file,
            json.dumps(list(map(str, sys.path))),
            result,
        ]
        done = subprocess.run(command, check=False, capture_output=True, text=True, errors="replace")
        if done.returncode:
            raise InvalidRequest(f"the saved model does not work in a fresh process:\n{done.stderr[-4000:]}")
        return json.loads(result.read_text("utf-8"))


def follow(places: dict[str, list[str]], imported: dict[str, list[str]]) -> tuple[list[Any], list[Path], list[str]]:
    """Follows the imports of the pickle through the project's own modules. Returns the releases at which they end, the
    places of those modules, and all names. What a library imports by itself may be optional, so it gets no pin."""
    providers, releases, own = importlib.metadata.packages_distributions(), [], []
    named = list(imported[""])
    for name in named:
        at = [Path(place) for place in places.get(name, ())]
        if all(place.is_relative_to(STANDARD_LIBRARY) and "site-packages" not in place.parts for place in at):
            continue
        found = [importlib.metadata.distribution(one) for one in dict.fromkeys(providers.get(name, ()))]
        found = [
            one
            for one in found
            if is_release(one) and Path(str(one.locate_file(name))).absolute().parent in (place.parent for place in at)
        ]
        releases += found
        if not found:
            own += at
            inner = (
                names for file, names in imported.items() if any(map(Path(file).absolute().is_relative_to, at)) and file
            )
            named += [one for one in dict.fromkeys(one for names in inner for one in names) if one not in named]
    return releases, own, named


def is_release(distribution: Any) -> bool:
    """No index has what was installed from a working tree. conda's packages only keep the note of their build folder."""
    installer = distribution.read_text("INSTALLER")
    if '"dir_info"' in (distribution.read_text("direct_url.json") or ""):
        return bool(installer and installer.startswith("conda"))
    return installer is not None or str(distribution.locate_file("")).endswith("-packages")


def copy(place: Path, folder: Path, opened: set[Path] | None) -> None:
    """Copies a module or a package to the top. Of a package that was found, only code and the files that it has opened."""
    if place.is_file():
        shutil.copy(place, folder)
        return
    if not place.is_dir() and opened is None:
        raise InvalidRequest(f"`code` names {place}, which does not exist")
    left_out = []
    for file in sorted(file for file in place.rglob("*") if file.is_file()):
        name = file.relative_to(place.parent)
        if "__pycache__" in name.parts:
            continue
        if opened is None or file.suffix in (".py", ".so") or file in opened:
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, folder / name)
        elif file.suffix not in NO_DATA and not any(part.startswith(".") for part in name.parts):
            left_out.append(str(name))
    if left_out:
        more = f" and {len(left_out) - NAMED_MAX} more" if len(left_out) > NAMED_MAX else ""
        warnings.warn(
            f"the sample's predictions did not open {', '.join(left_out[:NAMED_MAX])}{more}, so the push leaves that "
            f"out; if other rows need it, name the package in `code=`",
            stacklevel=1,
        )


def ignore_rules(place: Path) -> Iterator[str]:
    """The rules of the nearest `.starlingignore` above a module or a package, for its copy at the top of a folder."""
    project = next((folder for folder in place.parents if (folder / IGNORE_FILE).is_file()), None)
    if project is None:
        return
    between = place.parent.relative_to(project).parts
    for rule in (project / IGNORE_FILE).read_text("utf-8-sig").splitlines():
        sign, pattern = ("!", rule[1:]) if rule.startswith("!") else ("", rule)
        if rule.startswith("#") or "/" not in pattern.rstrip("/ "):
            yield rule
            if any(fnmatch.fnmatchcase(name, pattern.rstrip("/ ")) for name in between if not sign):
                yield f"/{place.name}"
            continue
        parts = pattern.removeprefix("/").split("/")
        for name in between:
            if parts[:1] != ["**"]:
                # A rule for a folder above the place covers the place.
                parts = (
                    (parts[1:] if any(parts[1:]) else ["**"]) if parts and fnmatch.fnmatchcase(name, parts[0]) else []
                )
        parts = [place.name] if parts == ["**"] else parts
        if any(parts):
            yield f"{sign}/{'/'.join(parts)}"
