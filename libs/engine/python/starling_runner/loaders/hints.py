"""Says what to do about a failed call, and about code or files that a model does not find. A node cannot see the folder
beside a single file, so it names both cures. The user's own code comes first, because a package of that name on an index
may be a stranger's."""

import itertools
import os
from typing import Any

# Most folders in which a missing module is searched.
FOLDERS_MAX = 10_000
OF_NOTEBOOK = (
    "; a pickle does not hold the classes and functions of the notebook or script that wrote it: move them into a "
    "module next to it, import them from there, save it again, and push the folder that has both; or save it with "
    "cloudpickle"
)
OF_MISSING_FILE = "; the version does not have this file: push it with the model, and open it by a relative path"


def for_failed_call(call: Any, sample: Any) -> str:
    """`call` is the `Call` of a saved object."""
    from .estimators import METHODS

    method = next((name for name in METHODS if hasattr(call.model, name)), call.method)
    methods = "`predict_proba` and `predict`" if hasattr(call.model, "predict_proba") else f"`{method}`"
    if call.takes_texts or call.takes_records:
        rows = "strings" if call.takes_texts else "a list of dicts"
    elif hasattr(sample, "columns"):
        rows = f"a pandas DataFrame of shape {sample.shape}"
    else:
        rows = f"a {sample.dtype} array of shape {sample.shape}"
    return (
        f"; Starling called {methods} of the {type(call.model).__name__} with {rows}: if it takes something else, "
        "correct the sample, or push a folder with a model.py that calls it differently"
    )


def for_missing_module(error: ModuleNotFoundError, model: str, remedy: str) -> str:
    """`model` is the model's folder. `remedy` says how to get a package."""
    if found := places_of(error.name or "", model):
        return f"; the model's folder has it as {found[0]}: move that to the top of the folder, or into src/"
    return f"; if it is your own code, put it next to the model and push the folder that has both; otherwise {remedy}"


def places_of(name: str, model: str) -> list[str]:
    """The files and folders that would be this module, or its outermost package, if they lay at the top. The least
    nested comes first."""
    inner, places = name.replace(".", os.sep), []
    for folder, _, _ in itertools.islice(os.walk(model), FOLDERS_MAX) if name else ():
        path = os.path.join(folder, inner)
        is_file = os.path.isfile(f"{path}.py")
        if is_file or has_code(path):
            top = name.partition(".")[0] + (".py" if is_file and "." not in name else "/")
            places.append(os.path.join(folder, top).removeprefix(os.path.join(model, "")))
    hidden = [place for place in places if os.path.dirname(place.rstrip("/")) not in ("", "src")]
    return sorted(hidden, key=lambda place: (place.count("/"), place))


def has_code(folder: str) -> bool:
    return any(file.endswith(".py") for _, _, files in os.walk(folder) for file in files)
