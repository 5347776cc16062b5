"""Collects what a load finds out about a model, such as versions of Python and of libraries that differ from those that
wrote it, and recognises the errors that they cause."""

import re
import sys
import types
import warnings
from collections.abc import Sequence
from typing import Any

from .environments import specifiers

PYTHON = "{}.{}.{}".format(*sys.version_info)
LET_INSTALL = (
    'let Starling install it (config key `python_packages = "install"` on nodes, STARLING_PYTHON_PACKAGES=install for '
    "local commands)"
)
# An error of pickle that names the package that lacks something.
LACKS = re.compile(r"(?:No module named '(\w+)\.|Can't get attribute .* on <module '(\w+))")
# Errors that such a pickle causes. Others have their own reasons.
OF_VERSIONS = (AttributeError, ImportError, SystemError, TypeError)
# The warning of scikit-learn about a pickle of another version.
OF_SCIKIT_LEARN = re.compile(r"Trying to unpickle estimator \S+ from version (\S+) when using version (\S+)\. ")
NOTES_MAX = 16
# Most packages that a message names.
NAMED_MAX = 10
WARN = warnings.warn

# The version that wrote the model and the one that loads it, by the name of the library, if they differ.
differing: dict[str, tuple[str, str]] = {}
# What the load has found, by the key in the description; see `Notes` in notes.rs.
notes: dict[str, list[str]] = {"faults": [], "speed": [], "details": []}
# Whether Starling installs what models ask for, and the file that lists the packages if it has done so for this one.
installs = False
listed_in: str | None = None
# `name==version` for each package, if Starling has installed the model's environment.
environment: list[str] | None = None
# Words for the dependencies that the model declares in a way that Starling does not read.
unread: str | None = None
# The reason why a stored version does not run in the environment that its files describe.
first_failure: str | None = None


def heed_warnings():
    """Remembers what scikit-learn says about versions, even if the model's code has switched warnings off."""

    def remember(message, category=None, stacklevel=1, *others, **options):
        if found := OF_SCIKIT_LEARN.match(str(message)):
            note_writer("scikit-learn", found[1], found[2])
        WARN(message, category, max(stacklevel, 1) + 1, *others, **options)

    warnings.warn = remember


def stop_heeding() -> None:
    warnings.warn = WARN


def note_writer(library: str, written: str, installed: str) -> None:
    """`written` is such as `3.x` if the file tells only the major version."""
    parts = 1 if written.endswith(".x") else 2
    if specifiers.release(written)[:parts] != specifiers.release(installed)[:parts]:
        differing[library] = (written, installed)


def fault(sentences: str) -> None:
    """A reason why a stored version may predict wrongly, with the remedy. `starling status` shows it."""
    note("faults", sentences)


def speed(advice: str) -> None:
    """`advice` completes "for more speed,", which a push prints."""
    note("speed", advice)


def detail(sentences: str) -> None:
    """A fact that only `starling describe version` shows."""
    note("details", sentences)


def note(kind: str, text: str) -> None:
    if text not in notes[kind] and len(notes[kind]) < NOTES_MAX:
        notes[kind].append(text)


def some_of(phrases: list[str]) -> str:
    more = f"; and {len(phrases) - NAMED_MAX} more" if len(phrases) > NAMED_MAX else ""
    return "; ".join(phrases[:NAMED_MAX]) + more


def advice(error):
    """Empty if the versions are not the reason."""
    if not isinstance(error, OF_VERSIONS):
        return ""
    if first_failure and isinstance(error, ImportError):
        return f"; the environment that its files describe has failed before: {first_failure}"
    # Older pickles of gradient boosting name a module of scikit-learn without its package.
    lacks = LACKS.search(str(error).replace("named '_loss'", "named 'sklearn._loss'"))
    package = sys.modules.get(lacks[1] or lacks[2]) if lacks else None
    is_missing = isinstance(error, ModuleNotFoundError) and not lacks
    if differing and not is_missing:
        return writers()
    if hasattr(package, "__version__"):
        installed = f"{package.__name__} {package.__version__} is installed, and does not have it"
        return f"; {installed}: perhaps another version has written a pickle"
    return ""


def remedy() -> str:
    """How to get a package that is missing."""
    install = f"install it for {sys.executable}"
    if unread:
        return f"{'export the packages as requirements.txt' if installs else install}, because Starling does not read {unread}"
    return f"add its package to {listed_in}" if listed_in else install


def writers() -> str:
    """The end of an error that the differing versions may have caused."""
    return "".join(
        f"; its {'pickle' if library == 'scikit-learn' else 'file'} was written by {library} {written}, and {installed} "
        "is installed"
        for library, (written, installed) in differing.items()
    )


def cure(library: str, written: str, installed: str) -> str:
    again = f"Save the model again with {library} {installed}"
    if library != "Python":
        pin = f"{library.lower()}=={written.replace('.x', '.*')}"
        where = listed_in or "a requirements.txt in its folder"
        return f"{again}, or pin {pin} in {where}" + ("" if installs else f" and {LET_INSTALL}")
    wanted = specifiers.minor(written)
    if specifiers.release(written) < (3, 10):
        return f"{again}, because Starling runs models in Python 3.10 or later"
    if installs:
        return f"{again}, or put python{wanted} or uv on PATH and name no other version in .python-version"
    return f"{again}, or choose Python {wanted} (config key `python`, or STARLING_PYTHON), or {LET_INSTALL}"


def described(faults: Sequence[str] = (), details: Sequence[str] = ()) -> dict[str, Any]:
    """The notes as the description has them, together with further ones. `writers` becomes part of the line "ready"."""

    def short(version: str) -> str:
        return version if version.endswith(".x") else specifiers.minor(version)

    others = [f"saved with {name} {short(saved)}, runs on {short(used)}" for name, (saved, used) in differing.items()]
    further = {"faults": [*notes["faults"], *faults], "details": [*notes["details"], *details]}
    return {**notes, **further, "writers": "; ".join(others) or None}


def in_use() -> str:
    """Python, and the imported packages that tell their version, such as `Python 3.12.4, numpy 2.1.0`."""
    found = []
    for name, module in sorted(sys.modules.copy().items()):
        # Looking into the dictionary runs no code of a module that imports lazily.
        version = vars(module).get("__version__") if isinstance(module, types.ModuleType) else None
        is_public = name.isidentifier() and not name.startswith("_") and name not in sys.stdlib_module_names
        if is_public and isinstance(version, str):
            found.append(f"{name} {version}")
    return ", ".join([f"Python {PYTHON}", *found])
