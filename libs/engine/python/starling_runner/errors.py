"""Errors of a model in the words that clients and logs get."""

import errno
import os
import sys
import traceback

from . import process, versions
from .loaders import hints

CHARACTERS_MAX = 2048
DECLINED = "the model has declined the request: "
RUNNER = os.path.dirname(__file__)
# The model lies beside this package.
MODEL = os.path.join(os.path.dirname(RUNNER), "model", "")

# Errors by which `predict` says that the request is wrong, and not the model.
OF_THE_REQUEST = (ValueError, KeyError, IndexError)
# Names of the classes by which database drivers and pools of workers report that they are unusable.
OF_A_RESOURCE = {"InterfaceError", "BrokenExecutor", "OperationalError"}
CAUSES_MAX = 16
# The attribute of an error that describes the failed call, for the case that there is no better advice.
CALL_ADVICE = "starling_advice"


class NotServable(Exception):
    """The text says what is wrong with a model, and what to do. One that may quote data needs a `description`."""

    def __init__(self, text, description=None):
        super().__init__(text)
        self.description = description


class Misfit(NotServable):
    """The model takes the rows, and something else is wrong with it, so no other sample would help."""


class WrongInput(Exception):
    """The request is malformed, whatever the model would do with it."""


class Declined(Exception):
    """A row is invalid for `predict_row`, which is no error of the version. The text may quote data."""

    def __init__(self, text, status_code):
        super().__init__(text)
        self.status_code = status_code


def text_of(error):
    try:
        return str(error)
    except Exception:
        return ""


def words(error):
    """An error with the place in the model's own files, such as `ValueError: no such plan (model.py, line 6)`."""
    text = text_of(error)
    if not isinstance(error, NotServable):
        name = "MemoryError" if isinstance(error, MemoryError) else type(error).__name__
        text = f"{name}: {text}" if text else name
    return text[:CHARACTERS_MAX] + place(error) + advice(error)


def reply(error, prefix=""):
    """A description without the error's own text, which may quote data, and after a zero byte the whole message."""
    if isinstance(error, (NotServable, WrongInput)):
        whole = str(error)[:CHARACTERS_MAX]
        cause = str(error.__cause__ or "")
        # Our own messages end with the text of their cause, if they have it at all.
        description = getattr(error, "description", None) or str(error).removesuffix(f": {cause}")[:CHARACTERS_MAX]
    else:
        whole, description = words(error), type(error).__name__ + place(error)
    return f"{prefix}{description}\0{prefix}{whole}".encode(errors="backslashreplace")


def declined_status(error):
    """400 or 422 if the model's own class of the error says so; else None. Libraries' errors have statuses too, but
    those are about the model's own calls."""
    try:
        status = getattr(error, "status_code", None)
        is_meant = isinstance(error, Declined) or status in (400, 422) and is_own_class(type(error))
        return int(status) if is_meant else None
    except Exception:
        return None


def blame(error):
    """The party that an error of `predict` points to, as `Blame` in breakage.rs has it; None if that is unknown."""
    causes = [error]
    while len(causes) < CAUSES_MAX and (cause := cause_of(causes[-1])) is not None:
        causes.append(cause)
    if any(isinstance(one, MemoryError) for one in causes):
        # The frames of the failed call still hold its variables.
        for one in causes:
            traceback.clear_frames(one.__traceback__)
        if process.has_leaked():
            return b"leak"
    names = {kind.__name__ for one in causes for kind in type(one).__mro__}
    # SQLite also raises it for a wrong statement or a locked file, and wrappers keep the name.
    if any(type(one).__module__.startswith("sqlite3") for one in causes):
        names.discard("OperationalError")
    if names & OF_A_RESOURCE or any(map(is_lost_file, causes)):
        return b"resource"
    return b"request" if isinstance(error, OF_THE_REQUEST) else None


def cause_of(error):
    return error.__cause__ if error.__suppress_context__ else error.__context__


def is_lost_file(error):
    """A refused connection shows that the model connects again by itself, so a new process would not help."""
    if isinstance(error, ConnectionError):
        return not isinstance(error, ConnectionRefusedError)
    return isinstance(error, OSError) and error.errno in (errno.EBADF, errno.EMFILE)


def is_own_class(kind: type) -> bool:
    """Whether a class is defined in a file of the model, or in its pickle. Such a class names the script or the module
    that it was saved from, which was never imported here."""
    if kind.__module__ == "__main__":
        return True
    if kind.__module__.partition(".")[0] not in sys.modules:
        # A compiled library may name such a module too, so cloudpickle must have rebuilt the class.
        return kind in getattr(sys.modules.get("cloudpickle.cloudpickle"), "_DYNAMIC_CLASS_TRACKER_BY_CLASS", ())
    file = getattr(sys.modules.get(kind.__module__), "__file__", None)
    return bool(file) and os.path.abspath(file).startswith(MODEL)


def declined_reply(error):
    """Like `reply`. The whole message is the model's own."""
    description = f"{DECLINED}{type(error).__name__}{place(error)}"
    return f"{description}\0{text_of(error)[:CHARACTERS_MAX] or description}".encode(errors="backslashreplace")


def load_reply(error):
    """Like `reply`, for an error during the load. The description names a missing module, which is no data."""
    cause = error
    if isinstance(error, NotServable):
        cause = error.__cause__ or error.__context__
    if cause is None or isinstance(cause, ModuleNotFoundError):
        description = words(error)
    else:
        description = type(cause).__name__ + place(cause)
    return f"{description}\0{words(error)}".encode(errors="backslashreplace")


def place(error):
    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        if frame.filename.startswith(MODEL):
            return f" ({frame.filename.removeprefix(MODEL)}, line {frame.lineno})"
    return ""


def advice(error):
    if isinstance(error, AttributeError) and "__main__" in str(error):
        return hints.OF_NOTEBOOK
    if of_versions := versions.advice(error):
        return of_versions
    if isinstance(error, ModuleNotFoundError):
        return hints.for_missing_module(error, MODEL, versions.remedy())
    if isinstance(error, FileNotFoundError):
        return hints.OF_MISSING_FILE
    return vars(error).get(CALL_ADVICE, "")


def show(error):
    """Writes the traceback to the log."""
    if not isinstance(error, NotServable):
        print(traceback_of(error), end="", file=sys.stderr)


def traceback_of(error):
    """Without the frames of this package."""
    frames = error.__traceback__
    while frames and frames.tb_frame.f_code.co_filename.startswith(RUNNER):
        frames = frames.tb_next
    return "".join(traceback.format_exception(type(error), error, frames)).replace(MODEL, "")
