"""Loads a pickle in a fresh process, calls it, and prints what that has needed. The notebook's other modules stay out.

It is run as a script, and imports nothing of this package.
"""

import builtins
import contextlib
import hashlib
import json
import os
import pickle
import sys
import threading
import types
from typing import Any

METHODS = ("predict", "transform", "decision_function", "score_samples")
SETTING_BYTES_MAX = 100_000


def is_a(value: Any, library: str, *names: str) -> bool:
    """Like `isinstance`, without importing the library."""
    return any(kind.__name__ in names and kind.__module__.startswith(f"{library}.") for kind in type(value).__mro__)


def method_of(model: Any) -> str | None:
    # A module's attribute `transform` is usually one of its layers.
    owner = type(model) if is_a(model, "torch", "Module") else model
    return next((name for name in METHODS if hasattr(owner, name)), None)


def is_network(model: Any) -> bool:
    """A class with its own method, such as `predict`, may do more in it than its network does."""
    if is_a(model, "keras", "Model"):
        return bool(type(model).predict.__module__.startswith("keras."))
    return is_a(model, "torch", "Module", "ExportedProgram") and not method_of(model)


def answers_of(model: Any, rows: Any) -> dict[str, Any]:
    """The object's results by the columns of the training predictions. Each call gets its own copy of the rows."""

    def copied() -> Any:
        if type(model).__module__.startswith("xgboost") and hasattr(model, "inplace_predict"):
            return sys.modules["xgboost"].DMatrix(rows, enable_categorical=True)
        return pickle.loads(pickle.dumps(rows))

    method = method_of(model)
    if method is None:
        raise TypeError(f"a {type(model).__name__} has no `predict` or `transform`")
    found = getattr(model, method)(copied())
    if isinstance(found, list) and found and all(isinstance(row, dict) or hasattr(row, "model_dump") for row in found):
        records = [row if isinstance(row, dict) else row.model_dump() for row in found]
        found = {name: [row.get(name) for row in records] for name in next(filter(None, records), ())}
    if hasattr(found, "to_pandas") and hasattr(found, "columns"):
        found = {name: found[name] for name in found.to_pandas()}
    is_named = isinstance(found, dict) or hasattr(found, "columns")
    answers = {str(name): values for name, values in found.items()} if is_named else {"prediction": found}
    if method == "predict" and hasattr(model, "predict_proba"):
        shares = model.predict_proba(copied())
        answers |= {"probabilities": shares} if getattr(shares, "ndim", 0) == 2 else {}
    return answers


def settings_of(variables: dict[str, Any]) -> dict[str, str]:
    """A hash of each of a module's variables that holds only numbers and texts, and of such attributes of the project's
    classes and objects, as `Config.LIMIT`."""
    values = {name: value for name, value in list(variables.items()) if not name.startswith("__")}
    for name, value in list(values.items()):
        kind = value if issubclass(type(value), type) else type(value)
        file = getattr(sys.modules.get(kind.__module__), "__dict__", {}).get("__file__")
        if kind is types.SimpleNamespace or file and is_own(file):
            attributes = getattr(value, "__dict__", {})
            values |= {f"{name}.{key}": one for key, one in attributes.items() if not str(key).startswith("_")}
    settings = {}
    for name, value in values.items():
        with contextlib.suppress(TypeError, ValueError, RecursionError):
            settings[name] = hashlib.sha256(json.dumps(value, sort_keys=True, default=as_json).encode()).hexdigest()
    return settings


def as_json(value: Any) -> Any:
    if type(value) in (set, frozenset):
        return sorted(value)
    if type(value).__module__ == "numpy" and hasattr(value, "tobytes") and value.nbytes <= SETTING_BYTES_MAX:
        return value.tolist()
    raise TypeError


def is_own(file: str) -> bool:
    return "-packages" not in file and not file.startswith((os.path.dirname(os.__file__) + os.sep, "<frozen"))


def own_settings() -> dict[str, dict[str, str]]:
    modules = {name: getattr(module, "__dict__", {}) for name, module in sys.modules.copy().items()}
    files = {name: known.get("__file__") for name, known in modules.items() if name != "__main__"}
    return {name: settings_of(modules[name]) for name, file in files.items() if file and is_own(file)}


def main(model_file: str, rows_file: str, path: str, result_file: str) -> None:
    sys.path[:] = json.loads(path)
    # The file of each module that has imported others, or "" for the pickle, with their top-level names.
    imported: dict[str, set[str]] = {"": set()}
    opened: set[str] = set()
    # A path stays relative if the model has opened it so.
    read: set[str] = set()
    start_folder = os.getcwd()
    plain_import = builtins.__import__

    def noting(name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> Any:
        module, caller = plain_import(name, globals, locals, fromlist, level), sys._getframe(1)
        # cloudpickle restores the modules that a function of a notebook uses by `subimport`.
        owner = caller.f_globals.get("__name__")
        is_pickled = owner == "__main__" or owner not in sys.modules or caller.f_code.co_name == "subimport"
        if level == 0:
            imported.setdefault("" if is_pickled else str(caller.f_globals.get("__file__")), set()).add(
                name.partition(".")[0]
            )
        return module

    def note_file(event: str, given: tuple[Any, ...]) -> None:
        if event in ("open", "sqlite3.connect") and isinstance(given[0], (str, bytes, os.PathLike)):
            name = os.fsdecode(given[0])
            opened.add(name)
            if event != "open" or not given[2] & (os.O_WRONLY | os.O_RDWR):
                read.add(name if os.getcwd() == start_folder else os.path.abspath(name))

    class Noting(pickle.Unpickler):
        def find_class(self, module: str, name: str) -> Any:
            imported[""].add(module.partition(".")[0])
            return super().find_class(module, name)

        # statsmodels looks for a formula's names, such as `np`, further up the stack than `main` alone would reach.
        def load(self) -> Any:
            return super().load()

    with open(rows_file, "rb") as file:
        rows = pickle.load(file)
    builtins.__import__ = noting
    sys.addaudithook(note_file)
    with open(model_file, "rb") as file:
        model = Noting(file).load()
    at_import = own_settings()
    called: set[Any] = set()
    for set_trace in (threading.settrace, sys.settrace):
        set_trace(lambda frame, *_: called.add(frame.f_code))
    answers_of(model, rows)
    sys.settrace(None)
    builtins.__import__ = plain_import

    own_code = [code for code in called.copy() if is_own(code.co_filename) and code.co_name != "<module>"]
    # A variable that the call has changed is no setting.
    settings = {
        module: {name: value for name, value in values.items() if at_import.get(module, values).get(name) == value}
        for module, values in own_settings().items()
    }
    places = {}
    for name, module in sys.modules.copy().items():
        known = getattr(module, "__dict__", {})
        if "." not in name and name != "__main__" and ("__path__" in known or known.get("__file__")):
            places[name] = list(map(os.path.abspath, known["__path__"] if "__path__" in known else [known["__file__"]]))
    files = list(map(os.path.abspath, list(opened)))
    result = {
        "places": places,
        "imported": imported,
        "opened": files,
        "read": read - {model_file},
        "settings": settings,
        "names": {name for code in own_code for name in (code.co_name, *code.co_names)},
    }
    with open(result_file, "w", encoding="utf-8") as written:
        json.dump(result, written, default=sorted)


if __name__ == "__main__":
    main(*sys.argv[1:])
