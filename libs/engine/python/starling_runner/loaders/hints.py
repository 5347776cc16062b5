"""Says what to do about code that a model needs and does not find. A node cannot see the folder beside a single file, so
it names both cures. The user's own code comes first, because a package of that name on an index may be a stranger's."""

import itertools
import os

# Most folders in which a missing module is searched.
FOLDERS_MAX = 10_000
OF_NOTEBOOK = (
    "; a pickle does not hold the classes and functions of the notebook or script that wrote it: move them into a "
    "module beside it, import them from there, save it again, and push the folder that has both; or save it with "
    "cloudpickle"
)


def for_missing_module(error: ModuleNotFoundError, model: str, remedy: str) -> str:
    """`model` is the model's folder. `remedy` says how to get a package."""
    if found := places_of(error.name or "", model):
        return f"; the model's folder has it as {found[0]}: move that to the top of the folder, or into src/"
    return f"; if it is your own code, put it beside the model and push the folder that has both; otherwise {remedy}"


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
