"""Records the calls of fitted objects that a model.py makes for its sample."""

import contextlib
import copy
import functools
import gc
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from ..compiler.plan_file import METHODS, Prevented, is_fitted
from ..serving.runs import SAMPLE_ROWS_MAX
from . import hooks
from .arguments import Form, encoded

# The id of the object, the method, and the form of the argument or the reason why it has none.
Key = tuple[int, str, Form | str]


@dataclass
class RecordedCall:
    model: Any
    method: str
    form: Form | str
    # Copies of the arguments that it has accepted.
    arguments: list[Any] = field(default_factory=list)
    inner: dict[Key, "RecordedCall"] = field(default_factory=dict)

    @property
    def name(self) -> str:
        return f"{type(self.model).__name__}.{self.method}"


@contextlib.contextmanager
def recording() -> Iterator[dict[Key, RecordedCall]]:
    """Yields the outermost calls, which are added while the block runs."""
    stack: list[dict[Key, RecordedCall]] = [{}]
    try:
        for model in fitted_objects():
            for name in METHODS:
                # Compiled classes cannot be changed.
                with contextlib.suppress(Exception):
                    if getattr(model, name).__self__ is model:
                        hooks.attach(model, name, functools.partial(record, stack, name))
        yield stack[0]
    finally:
        hooks.remove_all()


def fitted_objects() -> list[Any]:
    objects = gc.get_objects()
    # A class need not be hashable, or name its module.
    examples = {id(type(one)): one for one in objects}
    kinds = {kind for kind, one in examples.items() if hasattr(type(one), "__module__") and is_fitted(one)}
    return [one for one in objects if id(type(one)) in kinds]


def record(stack: list[dict[Key, RecordedCall]], name: str, method: Any, /, *arguments: Any, **keywords: Any) -> Any:
    if threading.current_thread() is not threading.main_thread():
        return method(*arguments, **keywords)
    form: Form | str
    try:
        form, copies = encoded(arguments, keywords)[0], [copy.deepcopy(arguments[0])]
    except Exception as error:  # noqa: BLE001 - only this call stays in the library
        form, copies = str(error) if isinstance(error, Prevented) else "its argument cannot be read", []

    model = method.__self__
    call = stack[-1].setdefault((id(model), name, form), RecordedCall(model, name, form))
    stack.append(call.inner)
    try:
        result = method(*arguments, **keywords)
    finally:
        stack.pop()

    if sum(map(len, call.arguments)) < SAMPLE_ROWS_MAX:
        call.arguments += copies
    return result
