"""Saves an object as a model's folder: its pickle, the project's modules, the versions of its libraries, a few rows, and
its own predictions for them."""

import contextlib
import decimal
import dis
import functools
import importlib.metadata
import io
import itertools
import json
import math
import numbers
import pickle
import re
import subprocess
import sys
import tempfile
import types
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import cloudpickle

from . import (
    adapters,
    arrow_data,
    changed_settings,
    frames,
    inspection,
    json_values,
    stats_results,
    training_mode,
    unused_columns,
)
from .binary import Binary
from .errors import InvalidRequest, explained
from .project_files import CODE, ProjectFiles

SAMPLE_ROWS = 100
REFERENCE_ROWS = 100_000
# For a table with a column of files, such as images.
REFERENCE_FILES = 1000
PICKLE = "model.pkl"
OPTIONS = "starling.json"
WRITTEN = ("sample.json", "sample-predictions.jsonl", "requirements.txt", ".python-version")
# A node would read these instead.
RESERVED = ("sample.csv", "sample-predictions.csv")
# The node loads a pickle with these.
FOR_LOADING = ("joblib", "pandas")
STANDARD_LIBRARY = Path(types.__file__).parent
# A global with fewer values is taken for constants, such as weights.
DATA_VALUES_MIN = 100
# A function's table with more rows is taken for training data, and not for a lookup table.
LOOKUP_ROWS_MAX = 500
# Most values that are searched for such a table in one variable.
SEARCHED_VALUES_MAX = 1000
MISSING_FILE = re.compile(r"no.such.?file|file.?not.?found|n.t exist|(not|unable to|failed to) open", re.IGNORECASE)
USE_FUNCTION = (
    "Check that `sample` has the rows that the model takes, or push a function of the rows that calls the model, "
    "such as `lambda rows: model.forecast(rows.to_numpy())`"
)


@dataclass
class Saved:
    """What the user needs to know about a saved object."""

    notes: list[str]
    # Names the files that the object reads and that are left out.
    file_advice: str = ""
    # The input that takes rows without names, if the default does not apply.
    input_name: str | None = None
    # What the client has compared a converted network with.
    comparison: str = ""
    # The columns of the sample that the model never reads, and that a request may leave out.
    unused: Sequence[Any] = ()
    # The columns that it never reads, but that a node requires.
    required_unused: Sequence[Any] = ()
    pickle_name: str = PICKLE

    def check_monitoring(self) -> None:
        if self.required_unused:
            raise InvalidRequest(
                f"the model drops the columns {self.required_unused}, but in Python they are inputs, so `monitor` would "
                "upload their frequent values; leave them out of `sample` and of the requests"
            )

    def advice_for(self, refusal: str) -> str:
        if "this model runs only in" in refusal:
            return "If a release has inherited that engine from the live version, pass default_settings=True."
        if self.file_advice or not MISSING_FILE.search(refusal):
            return self.file_advice
        return (
            "The push does not find hidden files, files outside the project, or files that a library opens in C. Name "
            "them in `code=`, together with your modules, and check that .starlingignore does not list them."
        )


class Saver(cloudpickle.Pickler):  # type: ignore[misc]
    """Refuses or warns of data that goes along. cloudpickle stores the whole of each variable that a function uses."""

    def __init__(self, file: Any, tables: Sequence[Any]) -> None:
        super().__init__(file)
        # The user has chosen to upload these.
        self.chosen = tuple(itertools.islice(contents(tables), SEARCHED_VALUES_MAX))
        self.named = self.chosen
        self.arrow_arrays: list[Any] = []

    def reducer_override(self, saved: Any) -> Any:
        if inspection.is_a(saved, "torch", "ScriptModule", "ExportedProgram"):
            torch = sys.modules["torch"]
            # PyTorch 2.16 has no `torch.jit.save`.
            library = torch.jit._serialization if isinstance(saved, torch.jit.ScriptModule) else torch.export
            file = io.BytesIO()
            library.save(saved, file)
            file.seek(0)
            return library.load, (file,)
        # The pickle of a slice, such as `X_train[:1]`, would hold all rows of its source.
        if is_tensor_slice(saved):
            return saved.detach().clone().requires_grad_(saved.requires_grad).__reduce_ex__(self.proto)
        if inspection.is_a(saved, "pyarrow", "Array"):
            self.arrow_arrays.append(saved)
            return arrow_data.compact_array(saved).__reduce__()
        if stats_results.holds_rows(saved) and all(saved is not getattr(one, "model", one) for one in self.chosen):
            raise InvalidRequest(
                f"the object uses a {type(saved).__name__} of statsmodels, so its training rows would be uploaded. Use "
                "`starling_client.stats_results.without_rows(results)` instead of the results. To upload all rows, add "
                "the results to the push's `tables=[...]`"
            )
        if inspection.is_a(saved, "statsmodels", "ModelData"):
            create, arguments, state, *rest = saved.__reduce_ex__(self.proto)
            return create, arguments, with_formula_columns(state), *rest
        if is_own_object(saved):
            for name, value in pickled_attributes(saved, self.proto).items():
                refuse_large_table(f"`{type(saved).__name__}`", name, value, self.chosen)
        is_table = type(saved).__name__ in ("DataFrame", "Series") and is_data(saved)
        if is_table and all(saved is not one for one in self.named):
            warnings.warn(f"the model holds a table of {len(saved)} rows, so all of them are uploaded", stacklevel=1)
        if frames.library_of(saved) == "polars" and type(saved).__name__ == "Series":
            return arrow_data.compact_series(saved).__reduce_ex__(self.proto)
        if frames.library_of(saved) == "polars" and type(saved).__name__ == "DataFrame":
            return saved.with_columns(list(map(arrow_data.compact_series, saved))).__reduce_ex__(self.proto)
        if isinstance(saved, functools.partial):
            for name, value in [*(("args", value) for value in saved.args), *saved.keywords.items()]:
                refuse_large_table("a partial function", name, value, self.chosen)
        reduced = super().reducer_override(saved)
        if isinstance(saved, types.FunctionType) and reduced is not NotImplemented and not is_of_client(saved):
            code = saved.__code__
            used = {name: saved.__globals__.get(name) for name in globals_in(code)}
            used |= zip(code.co_varnames[: code.co_argcount][::-1], (saved.__defaults__ or ())[::-1], strict=False)
            used |= saved.__kwdefaults__ or {}
            for name, cell in zip(code.co_freevars, saved.__closure__ or (), strict=True):
                with contextlib.suppress(ValueError):
                    used[name] = cell.cell_contents
            for name in (name for name, value in used.items() if is_data(value, self.chosen)):
                if inspection.is_own(code.co_filename):
                    refuse_large_table(f"`{saved.__name__}`", name, used[name], self.chosen)
                warnings.warn(f"`{saved.__name__}` uses `{name}`, so all of its data is uploaded", stacklevel=1)
                self.named += (used[name],)
        return reduced


def with_formula_columns(state: dict[str, Any]) -> dict[str, Any]:
    """statsmodels keeps the whole table that a formula was fitted on, also after `remove_data`."""
    formula, frame = state.get("formula"), state.get("frame")
    # A dot stands for all other columns.
    if not isinstance(formula, str) or not frames.is_frame(frame) or re.search(r"(?<![\w)])\.(?!\w)", formula):
        return state
    is_named = [stats_results.is_named(name, formula) for name in state["frame"].columns]
    return state | {"frame": state["frame"].loc[:, is_named].copy()}


def is_tensor_slice(value: Any) -> bool:
    torch = sys.modules.get("torch")
    if torch is None or type(value) is not torch.Tensor or value.layout != torch.strided:
        return False
    return bool(value.numel() * value.element_size() < value.untyped_storage().nbytes())


def is_of_client(function: types.FunctionType) -> bool:
    return function.__globals__.get("__package__") == __package__


def is_own_object(value: Any) -> bool:
    """Whether its class is from the notebook or the project. A library's estimator may need its table."""
    name = type(value).__module__
    if isinstance(value, type) or str(name).startswith(f"{__package__}."):
        return False
    file = getattr(sys.modules.get(name), "__file__", None)
    return name == "__main__" or bool(file and inspection.is_own(file))


def pickled_attributes(value: Any, protocol: int) -> dict[str, Any]:
    """`__getstate__` may leave some out. An error is left to the pickler, which may have another way."""
    with contextlib.suppress(Exception):
        state = value.__reduce_ex__(protocol)[2]
        return state if isinstance(state, dict) else {}
    return {}


def globals_in(code: types.CodeType) -> Iterator[str]:
    yield from (one.argval for one in dis.get_instructions(code) if one.opname in ("LOAD_GLOBAL", "LOAD_NAME"))
    for inner in code.co_consts:
        yield from globals_in(inner) if isinstance(inner, types.CodeType) else ()


def refuse_large_table(function: str, name: str, value: Any, chosen: Sequence[Any]) -> None:
    rows = max(map(table_rows, itertools.islice(contents(value, chosen), SEARCHED_VALUES_MAX)), default=0)
    if rows > LOOKUP_ROWS_MAX:
        raise InvalidRequest(
            f"{function} uses `{name}`, so a table of {rows} rows would be uploaded with it. Compute what it needs "
            "beforehand, such as a column's mean, and keep only the result. If the nodes need all rows, as "
            "of a lookup table, add the table to the push's `tables=[...]`"
        )


def table_rows(value: Any) -> int:
    """0 for any other value. A Series with keys in its index is a mapping, and not a column of rows."""
    library, kind = frames.library_of(value), type(value).__name__
    if library not in ("pandas", "polars", "pyarrow") or kind not in ("DataFrame", "Series", "Table", "RecordBatch"):
        return 0
    is_mapping = (library, kind) == ("pandas", "Series") and (value.index.name or value.index.dtype.kind != "i")
    return 0 if is_mapping else len(value)


def contents(value: Any, skipped: Sequence[Any] = ()) -> Iterator[Any]:
    """The value, and the first values inside of its lists, dicts and partial functions. A cycle makes it endless."""
    found = [value]
    for one in found:
        if any(one is other for other in skipped):
            continue
        yield one
        if isinstance(one, functools.partial):
            found += [one.args, one.keywords]
        elif isinstance(one, (dict, list, tuple, set, frozenset)):
            found += itertools.islice(one.values() if isinstance(one, dict) else one, DATA_VALUES_MIN)


def is_data(value: Any, skipped: Sequence[Any] = ()) -> bool:
    return any(count >= DATA_VALUES_MIN for count in itertools.accumulate(map(value_count, contents(value, skipped))))


def value_count(value: Any) -> int:
    if isinstance(size := getattr(value, "size", None), numbers.Integral):
        return int(size)
    if inspection.is_a(value, "pyarrow", "Array", "ChunkedArray"):
        return len(value)
    if inspection.is_a(value, "polars", "LazyFrame"):
        # Its plan may hold a table, and counting the rows would run it.
        return DATA_VALUES_MIN
    shape = getattr(value, "shape", None)
    return math.prod(shape) if isinstance(shape, tuple) and all(isinstance(length, int) for length in shape) else 1


def save(
    model: Any,
    sample: Any,
    folder: Path,
    requirements: Iterable[str] | None,
    code: Iterable[Any] | None,
    program: Binary,
    has_predictions: bool = True,
    first_step: Any = None,
    tables: Sequence[Any] = (),
) -> Saved:
    """`first_step` is the transformer to which a function passes its rows."""
    if is_state_dict(model):
        raise InvalidRequest(
            "this is a state_dict or a checkpoint, which has only the weights of a network; create the network, call "
            "`net.load_state_dict(weights)`, and push `net`"
        )
    title = f"`{model.__name__}`" if hasattr(model, "__name__") else f"the {type(model).__name__}"
    method = inspection.method_of(model)
    called = f"`{method}` of {title}" if method else title
    failure = f"calling {called} with rows of the sample ({type(sample).__name__}) failed"
    table = checked(sample)
    unused = unused_columns.find(model if first_step is None else first_step, table)
    notes = []
    if callable(model) and not method:
        if isinstance(model, functools.partial) and is_data(model, tables):
            warnings.warn("all of the data in the function's arguments is uploaded", stacklevel=1)
        function = model if table is sample else adapters.converting(model, adapters.restorer(sample))
        function, table = frames.for_tables(function, table)
        model = types.SimpleNamespace(predict=function)
    elif needs_adapter(model, sample):
        model, table = adapters.adapted(stats_results.without_rows(model, tables), sample, unused)
        notes.append(f"The model needs its rows in the types of {frames.library_of(sample)}, so it runs in Python.")
    rows = write_sample(table, folder / "sample.json", unused)
    write_pickle(model, folder / PICKLE, title, tables)
    had_torch = "torch" in sys.modules
    training_mode.check(lambda: plain_answers(model, rows), is_close)
    with explained(failure, USE_FUNCTION):
        answers = inspection.answers_of(model, rows)
        if any(frames.library_of(values) == "polars" for values in answers.values()):
            model = adapters.with_methods(model, lambda one: adapters.converting(one, lambda rows: rows))
            write_pickle(model, folder / PICKLE, title, tables)
        if has_predictions:
            write_predictions(plain_outputs(answers), plain_answers(model, rows), folder / "sample-predictions.jsonl")
    if not had_torch:
        # The first call may have imported it.
        training_mode.check(lambda: plain_answers(model, rows), is_close)
    found = needs_of(folder / PICKLE, rows)
    releases, own_places, named = follow(found["places"], found["imported"])
    changed_settings.refuse(found, own_places, lambda: needs_of(folder / PICKLE, rows))
    files = ProjectFiles(found, own_places, code, program)
    pickle_name = add_files(files, folder)
    if requirements is None:
        pins = sorted({f"{one.name}=={one.version}" for one in releases}, key=str.lower)
        requirements = [*pins, *(name for name in FOR_LOADING if name not in named)]
    (folder / "requirements.txt").write_text("".join(f"{line}\n" for line in requirements), "utf-8")
    (folder / ".python-version").write_text("{}.{}\n".format(*sys.version_info))
    # A node cannot see through an adapter, so it requires all columns.
    optional = unused_columns.find(model, table)
    notes = [note for note in (*notes, files.listing(), files.advice()) if note]
    required = [label for label in unused if label not in optional]
    return Saved(notes, files.advice(), unused=optional, required_unused=required, pickle_name=pickle_name)


def needs_adapter(model: Any, sample: Any) -> bool:
    """Whether the model works with the sample, and fails or differs with its conversion to pandas or numpy."""
    if not hasattr(type(sample), "to_pandas") and not hasattr(type(sample), "detach"):
        return False
    indexes = frames.drawn_indexes(frames.converted(sample), SAMPLE_ROWS, with_gaps=True)
    rows = sample.take(indexes) if frames.library_of(sample) == "pyarrow" else sample[indexes]
    training_mode.check(lambda: plain_answers(model, rows), is_close)
    expected = None
    with contextlib.suppress(Exception):
        expected = plain_answers(model, rows)
        return not is_close(expected, plain_answers(model, frames.converted(rows)))
    return expected is not None


def plain_answers(model: Any, rows: Any) -> Any:
    return plain_outputs(inspection.answers_of(model, rows))


def plain_outputs(answers: dict[str, Any]) -> dict[str, Any]:
    return {name: plain_result(values) for name, values in answers.items()}


def plain_result(value: Any) -> Any:
    """Converts dicts, sets and other objects as a node does."""
    if getattr(getattr(value, "dtype", None), "kind", "") == "O":
        value = value.tolist()
    if isinstance(value, (list, tuple)):
        return [plain_result(one) for one in value]
    if not json_values.is_object(value) and not isinstance(value, decimal.Decimal):
        with contextlib.suppress(TypeError):
            return frames.plain(value)
    return json_values.plain(value)


def is_state_dict(value: Any) -> bool:
    return isinstance(value, dict) and any(hasattr(one, "detach") or is_state_dict(one) for one in value.values())


def write_pickle(model: Any, path: Path, title: str, tables: Sequence[Any] = ()) -> None:
    advice = "Push a function of the rows from a module of your project, and let that module load or create the object"
    with open(path, "wb") as file, explained(f"pickling {title} failed", advice):
        saver = Saver(file, tables)
        saver.dump(stats_results.without_rows(model, tables))
    arrow_data.refuse_unused_values(saver.arrow_arrays, title)


def add_files(files: ProjectFiles, folder: Path) -> str:
    """Returns the name that the pickle has then."""
    for name in (*WRITTEN, *RESERVED):
        if file := files.sent.get(Path(name)):
            raise InvalidRequest(f"Starling uses the name {name} itself; rename {file}, or leave it out of `code=`")
    pickle_name = PICKLE
    while Path(pickle_name) in files.sent | files.read:
        pickle_name = f"pushed-{pickle_name}"
    (folder / PICKLE).rename(folder / pickle_name)
    files.copy_to(folder)
    if files.data() or Path("model.py") in files.sent:
        # Otherwise one of those files could be taken for the model.
        add_options(folder, {"steps": [pickle_name]})
    return pickle_name


def add_options(folder: Path, options: dict[str, Any]) -> None:
    """The options of a file that `code=` has named have priority."""
    (folder / OPTIONS).write_text(json.dumps(options | read_options(folder)))


def read_options(folder: Path) -> dict[str, Any]:
    file = folder / OPTIONS
    with explained(f"reading {OPTIONS} failed", "It must hold a JSON object"):
        return {**json.loads(file.read_text("utf-8-sig"))} if file.exists() else {}


def checked(sample: Any) -> Any:
    sample = frames.converted(sample)
    is_indexed = hasattr(sample, "__getitem__") and getattr(sample, "ndim", 1) > 0
    if isinstance(sample, dict):
        raise InvalidRequest(
            "`sample` must have rows, and may be a dict only for a network without a method such as `predict`; give a "
            "DataFrame, and if the model takes none, push a function of the rows that calls it"
        )
    if isinstance(sample, str) or not is_indexed or not frames.count(sample):
        raise InvalidRequest("`sample` must have rows: a DataFrame, a Series, an array, a tensor or a list")
    return sample


def write_sample(sample: Any, file: Path, unused: Sequence[Any] = ()) -> Any:
    """Returns the rows that it has drawn."""
    rows = frames.drawn(checked(sample), SAMPLE_ROWS, with_gaps=True)
    table = unused_columns.masked(rows, unused) if unused else frames.as_table(rows)
    written = frames.encoded(table)
    if frames.is_frame(table):
        # A release sees by the first key that the sample decides the types.
        written = {"dtypes": frames.dtypes(table), **written}
    elif getattr(rows, "ndim", 0) > 1 and rows.dtype.kind in "iuf" and rows.dtype.itemsize < 8:
        written = {"dtypes": rows.dtype.name, "array": written}
    elif not isinstance(written[0], (list, dict)):
        written = {"columns": [frames.name_of(rows)], "data": [[value] for value in written]}
    file.write_text(json.dumps(written))
    return rows


def write_reference(sample: Any, file: Path, saved: Saved | None) -> None:
    """The binary reads this file on this machine, and sends only a summary."""
    if isinstance(sample, Mapping):
        drawn = {name: frames.drawn(checked(values), REFERENCE_ROWS) for name, values in sample.items()}
        sample = frames.with_list_cells(drawn)
    sample = frames.converted(sample)
    if saved and saved.unused and frames.is_frame(sample):
        sample = sample.drop(columns=saved.unused, errors="ignore")
    input_name = saved.input_name if saved else None
    trial = as_records(frames.drawn(sample, SAMPLE_ROWS, with_gaps=True), input_name)
    has_files = any(is_bytes(cell) for record in trial for cell in record.values())
    records = as_records(frames.drawn(sample, REFERENCE_FILES if has_files else REFERENCE_ROWS), input_name)
    # The input for a column of dicts takes their JSON text.
    for name in {name for record in records for name, cell in record.items() if holds_dict(cell)}:
        for record in (record for record in records if record.get(name) is not None):
            record[name] = json.dumps(record[name])
    write_lines(records, file)


def as_records(sample: Any, input_name: str | None) -> list[dict[str, Any]]:
    rows = frames.encoded(table := frames.as_table(sample))
    if frames.is_frame(table):
        rows = [dict(zip(rows["columns"], row, strict=True)) for row in rows["data"]]
    name = "input" if rows and isinstance(rows[0], list) else input_name or frames.name_of(sample)
    return [row if isinstance(row, dict) and not is_bytes(row) else {name: row} for row in rows]


def is_bytes(cell: Any) -> bool:
    """Whether `frames.plain` has written bytes."""
    return isinstance(cell, dict) and list(cell) == ["b64"]


def holds_dict(cell: Any) -> bool:
    if isinstance(cell, list):
        return not {dict, list}.isdisjoint(map(type, cell)) and any(map(holds_dict, cell))
    return isinstance(cell, dict) and not is_bytes(cell)


def write_predictions(first: dict[str, Any], second: dict[str, Any], file: Path) -> None:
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
    providers, releases, own = distributions_by_module(), [], []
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


def distributions_by_module() -> dict[str, list[str]]:
    """In Python 3.10, `importlib.metadata.packages_distributions` misses those that have no `top_level.txt`."""
    providers: dict[str, list[str]] = {}
    for one in importlib.metadata.distributions():
        declared = (one.read_text("top_level.txt") or "").split()
        for name in declared or {file.parts[0].partition(".")[0] for file in one.files or () if file.suffix in CODE}:
            providers.setdefault(name, []).append(one.metadata["Name"])
    return providers


def is_release(distribution: Any) -> bool:
    """No index has what was installed from a working tree. conda's packages only keep the note of their build folder."""
    installer = distribution.read_text("INSTALLER")
    if '"dir_info"' in (distribution.read_text("direct_url.json") or ""):
        return bool(installer and installer.startswith("conda"))
    return installer is not None or str(distribution.locate_file("")).endswith("-packages")
