"""Sends a call to the node, or leaves it to the library."""

import functools
import os
import struct
import sys
import threading
from dataclasses import dataclass, field
from typing import Any

import numpy

from ..compiler.plan_file import Prevented
from ..serving.wire import CALL, split_texts
from . import guard
from .arguments import Form, encoded, result_form

# The number of the plan, and the rows.
CALL_HEAD = struct.Struct("<II")
AUDIT_EVERY = 1000


@dataclass
class NativeCall:
    name: str
    # The node numbers the plans that it accepts.
    number: int
    snapshot: guard.Snapshot
    dtype: Any
    row_shape: tuple[int, ...]
    # The memory order of the library's result, by the layout of the argument.
    orders: dict[Any, Any] = field(default_factory=dict)
    count: int = 0
    # Reason why the library answers from now on.
    obstacle: str | None = None

    def decoded(self, raw: bytes) -> Any:
        is_text = self.dtype.kind in "OU"
        values = numpy.array(split_texts(raw, True), self.dtype) if is_text else numpy.frombuffer(raw, self.dtype)
        return values.reshape(-1, *self.row_shape)


class Caller:
    """Makes the native calls of the process."""

    def __init__(self, wire: Any) -> None:
        self.wire = wire
        self.config = guard.sklearn_config()
        # The process and the thread that answer a run; None between runs.
        self.running: tuple[int, int] | None = None
        # True during an exchange or an audit, inside which no call is native.
        self.is_busy = False

    def during_run(self, predict: Any, *arguments: Any) -> Any:
        self.running = os.getpid(), threading.get_ident()
        try:
            return predict(*arguments)
        finally:
            self.running = None

    def call(self, name: str, calls: dict[Form, NativeCall], method: Any, /, *arguments: Any, **keywords: Any) -> Any:
        """The handler of a method that has a native call for each of these forms."""
        if not self.is_busy:
            try:
                call, found = self.native_result(calls, arguments, keywords)
            except Prevented as reason:
                log_fallback(name, str(reason))
            else:
                return self.audited(call, found, method, arguments[0])
        return method(*arguments, **keywords)

    def native_result(self, calls: dict[Form, NativeCall], arguments: Any, keywords: Any) -> tuple[NativeCall, Any]:
        if self.running != (os.getpid(), threading.get_ident()):
            raise Prevented("it is called in another thread or process, or outside a request")
        form, inputs = encoded(arguments, keywords)
        call = calls.get(form)
        if call is None:
            raise Prevented("its argument has other columns or types than for the sample")
        if not call.obstacle and call.snapshot.has_changed():
            call.obstacle = "the object has changed since the load"
        if obstacle := call.obstacle or guard.obstacle_in_settings(self.config):
            raise Prevented(obstacle)

        raw = self.exchange(CALL_HEAD.pack(call.number, len(arguments[0])) + inputs)
        if not raw:
            raise Prevented("the native engine refuses a value in its argument")
        return call, call.decoded(raw)

    def exchange(self, contents: bytes) -> bytes:
        try:
            self.is_busy = True
            self.wire.send(CALL, contents)
            raw: bytes = self.wire.next_frame()[1]
        except BaseException as error:  # noqa: BLE001 - half a frame would shift all later answers
            print(f"A native call was interrupted by {type(error).__name__}.", file=sys.stderr)
            os._exit(1)
        self.is_busy = False
        return raw

    def audited(self, call: NativeCall, found: Any, method: Any, argument: Any) -> Any:
        """The first call with each layout, and then one in `AUDIT_EVERY`, also runs the library."""
        layout = layout_of(argument)
        call.count += 1
        if layout in call.orders and call.count % AUDIT_EVERY:
            return found.copy(call.orders[layout])

        self.is_busy, is_equal = True, False
        try:
            expected = method(argument)
            is_equal = are_identical(found, expected, argument)
        finally:
            self.is_busy = False
            if not is_equal:
                call.obstacle = "the library has given another result than the native engine"
                log_fallback(call.name, call.obstacle)
        call.orders[layout] = "F" if is_equal and expected.flags.fnc else "C"
        return expected


def layout_of(argument: Any) -> Any:
    """Stands for the memory order of an argument. The order of the result follows it, and changes the last digits of
    later sums."""
    if len(argument) == 1 or type(argument) is list:
        return len(argument) == 1
    arrays = [argument] if type(argument) is numpy.ndarray else [block.values for block in argument._mgr.blocks]
    return len(arrays), frozenset(abs(one.strides[0]) > abs(one.strides[1]) for one in arrays if one.ndim == 2)


def are_identical(found: Any, expected: Any, argument: Any) -> bool:
    """Any NaN equals any other, and 0 differs from -0."""
    try:
        if result_form(expected, argument) != (found.dtype, found.shape[1:]):
            return False
    except Prevented:
        return False
    if found.dtype.kind != "f":
        return bool(numpy.array_equal(found, expected))
    return len({numpy.where(numpy.isnan(one), numpy.nan, one).tobytes() for one in (found, expected)}) == 1


@functools.cache
def log_fallback(name: str, reason: str) -> None:
    """Once for each reason, none of which quotes a value."""
    print(f"`{name}` runs in its library and not in the native engine, because {reason}.", file=sys.stderr)
