"""Offers the node a plan for each recorded call. The node compares the plan with the library, and sends its verdict."""

import functools
import gc
import resource
import time
from dataclasses import replace
from typing import Any

from ..compiler import plan_file
from ..compiler.export import obstacle_to, plan_of
from ..compiler.plan_file import PACKAGES, Prevented, name_of
from ..loaded import Call, Loaded, Version
from ..loaders.independence import doubt_about
from ..serving import arrays
from ..serving.runs import Runs
from ..serving.wire import ANSWER, FRAME_BYTES_MAX, OFFER
from . import guard, hooks
from .arguments import Form, result_form
from .calls import Caller, NativeCall, log_fallback
from .recording import Key, RecordedCall

# No offer begins after this time.
OFFERS_SECONDS = 15
# An export copies the model.
PROCESS_BYTES_MAX = 1 << 30
# The engine may round these differently from numpy. Votes and trees hide that from the check, except near a tie.
INEXACT_OPERATIONS = {"exp", "expm1", "log", "log1p"}


def make_offers(runs: Runs, outermost: dict[Key, RecordedCall]) -> None:
    """Returns when the node has heard all offers, and the accepted ones are in use."""
    offers = Offers(Caller(runs.wire))
    verdict_on(runs)
    refusals: dict[Key, str | None] = {}
    pending = list(outermost.items())
    for key, call in pending:
        if key not in refusals:
            refusals[key] = offers.offer(call)
        if refusal := refusals[key]:
            pending.extend(call.inner.items())
            if key in outermost:
                log_fallback(call.name, refusal)

    # Only now, because the checks must run the library alone.
    for call, forms in offers.accepted.values():
        hooks.attach(call.model, call.method, functools.partial(offers.caller.call, call.name, forms))
    runs.predict = functools.partial(offers.caller.during_run, runs.predict)
    for _, call in pending:
        call.arguments.clear()
    gc.collect()
    gc.freeze()
    runs.wire.send(ANSWER, b"")


class Offers:
    def __init__(self, caller: Caller) -> None:
        self.caller = caller
        self.deadline = time.monotonic() + OFFERS_SECONDS
        self.obstacle = memory_obstacle() or guard.obstacle_in_settings(caller.config)
        # By the id of the object, and the method.
        self.accepted: dict[tuple[int, str], tuple[RecordedCall, dict[Form, NativeCall]]] = {}

    def offer(self, call: RecordedCall) -> str | None:
        """Returns the reason why the call stays in the library, if it does."""
        if isinstance(form := call.form, str):
            return form
        if time.monotonic() > self.deadline:
            return f"earlier calls have taken {OFFERS_SECONDS} seconds to compile"
        offer = Offer(call, form)
        if reason := self.obstacle or obstacle_to(lambda: offer.export(self.caller.wire)):
            return reason

        # The node's cache of checked plans tells containers apart by the description.
        offer.runs.describe(None, offered_call=call.name, container=form.container)
        self.caller.wire.send(ANSWER, offer.plan)
        if reason := verdict_on(offer.runs):
            return reason

        number = sum(len(forms) for _, forms in self.accepted.values())
        _, forms = self.accepted.setdefault((id(call.model), call.method), (call, {}))
        forms[form] = NativeCall(call.name, number, offer.snapshot, *offer.result_form)
        return None


class Offer:
    """A call as a model of its own."""

    def __init__(self, call: RecordedCall, form: Form) -> None:
        self.call, self.form = call, form
        self.result_form: Any = None

    def export(self, wire: Any) -> None:
        model, container = self.call.model, self.form.container
        if not self.call.arguments:
            raise Prevented("it has raised an exception for the sample")
        # The runs below call the object, and the user's code must not run more often than for requests.
        if doubt := doubt_about(model, PACKAGES):
            raise Prevented(doubt)
        # Before the export, so that a thread that fits the object meanwhile is noticed.
        self.snapshot = guard.Snapshot(model)

        takes_texts = container == "strings"
        call = Call(model, method=self.call.method, takes_texts=takes_texts, takes_objects=container == "objects")
        loaded = Loaded([self.form.sample_of(self.call.arguments)], self.predict, None, call=call)
        if takes_texts:
            from ..serving.columns import Column, Table

            loaded = replace(loaded, form=Table([Column(0, "text", missing="")]))
        self.runs = Runs(wire, arrays, loaded, Version())
        plan, inputs = plan_of(self.runs, "joblib", None)
        if any(name_of(member["predictor"]) == "neighbours" for member in plan["members"]):
            raise Prevented("the native engine may break a tie between neighbours differently")
        if any("projection" in added for added in inputs.added) or inputs.operations & INEXACT_OPERATIONS:
            raise Prevented("it has a projection, a logarithm or a power, whose last digits may differ")

        self.plan = b"".join(plan_file.chunks_of(plan))
        if len(self.plan) > FRAME_BYTES_MAX:
            raise Prevented(f"its compiled form is larger than {FRAME_BYTES_MAX >> 20} MiB")

    def predict(self, rows: Any) -> Any:
        argument = self.form.argument_for(rows)
        result = getattr(self.call.model, self.call.method)(argument)
        found = result_form(result, argument)
        self.result_form = self.result_form or found
        if found != self.result_form:
            raise Prevented("its results differ in their type or shape")
        return result


def verdict_on(runs: Runs) -> str:
    """Answers the node's test runs until it asks for the next offer. Empty if it has accepted the last one."""
    while (frame := runs.wire.next_frame()) and frame[0] != OFFER:
        runs.wire.send(*runs.answer(frame[1]))
    if frame is None:
        raise SystemExit
    return str(frame[1].decode())


def memory_obstacle() -> str | None:
    with open("/proc/self/statm") as file:
        _, resident, _, _, _, data, _ = (int(pages) * resource.getpagesize() for pages in file.read().split())
    limit, _ = resource.getrlimit(resource.RLIMIT_DATA)
    if resident >= PROCESS_BYTES_MAX or 0 <= limit <= 2 * data:
        return f"its process takes {PROCESS_BYTES_MAX >> 30} GiB, or half of its memory limit"
    return None
