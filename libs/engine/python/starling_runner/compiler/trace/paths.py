"""Runs code once for each way that a row can take through it, and merges the results."""

import contextlib
import functools
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from ... import errors
from ..own_code import OutOfTime
from . import graph
from .cells import (
    POSITION,
    QUOTATION,
    Cell,
    Each,
    Special,
    Table,
    cell_of,
    is_plain,
    is_scalar,
    kind_of,
    one_of,
    require,
    resolved,
)
from .graph import FALSE, TRUE, Node, Untraceable

PATHS_MAX = 256
OPERATIONS_MAX = 1_000_000
OTHER_ROWS = "has a result that depends on the other rows"
CATCHES_FOR_ALL = "catches an error of one row for all rows"
# The result of a path that raises.
NOTHING = object()

T = TypeVar("T")
Choose = Callable[[Node, Node], Node]


@dataclass(frozen=True)
class Fault:
    """An error as the engine reports it; see `Fault` in plan/own_code.rs."""

    status: str
    description: str
    message: str


@dataclass(frozen=True, eq=False)
class Effect:
    """A refusal, or the call of a fitted object, which may refuse too. Their order decides the status of a bad row."""

    condition: Node
    # A Fault or a fitted.Invocation.
    action: Any
    argument: Table | None = None


@dataclass
class Raised(Exception):
    """An exception of the traced code."""

    error: BaseException
    place: str
    has_message: bool = False

    def fault(self) -> Fault:
        description = type(self.error).__name__ + self.place
        text = str(self.error)[: errors.CHARACTERS_MAX] if self.has_message else ""
        if status := errors.declined_status(self.error):
            require(self.has_message, "declines a request with a message that quotes the row")
            description = errors.DECLINED + description
            return Fault("declined" if status == 400 else "unprocessable", description, text or description)
        message = f"{type(self.error).__name__}: {text}{self.place}" if text else description
        return Fault("invalid" if isinstance(self.error, errors.OF_THE_REQUEST) else "failed", description, message)


@dataclass
class Fork(Exception):
    condition: Node
    # Whether the code asks if any row of the request meets it.
    is_of_any_row: bool


class Ended(Exception):
    """Every row that gets here has been refused."""


class NeedsFork(Untraceable):
    """The paths cannot be merged here, but perhaps at the end of an outer scope."""


@dataclass
class Scope:
    """One run of a piece of code. It runs again for each other path, so it may change only what it has made."""

    decisions: dict[tuple[Node, bool], bool]
    effects: list[Effect] = field(default_factory=list)
    made: dict[int, Any] = field(default_factory=dict)


@dataclass
class Trace:
    # Calls any function as the traced code would.
    call: Callable[..., Any]
    # For each row of the sample, the constant for each leaf.
    examples: list[dict[Node, Node]]
    deadline: float | None = None
    scopes: list[Scope] = field(default_factory=list)
    # The exception classes of each enclosing `except`, and whether it is inside a loop over the rows.
    handlers: list[tuple[Any, bool]] = field(default_factory=list)
    # The row_loops.Pass that is running.
    row: Any = None
    place: str = ""
    operations: int = 0
    # The place of each condition that the code branches on.
    branches: dict[Node, str] = field(default_factory=dict)
    # The first call that the compiled code leaves out.
    dropped: str | None = None
    invocations: dict[Any, Any] = field(default_factory=dict)


CURRENT: ContextVar[Trace] = ContextVar("trace")
current = CURRENT.get


def count_work(amount: int = 1) -> None:
    trace = current()
    trace.operations += amount
    require(trace.operations <= OPERATIONS_MAX, "takes more than a million operations")
    if trace.deadline and time.monotonic() > trace.deadline:
        raise OutOfTime


def made(value: T) -> T:
    current().scopes[-1].made[id(value)] = value
    return value


def change(value: Any) -> None:
    if id(value) not in current().scopes[-1].made:
        raise NeedsFork("changes an object that other rows, calls or steps also use")


def freeze(value: Any) -> None:
    for scope in current().scopes:
        scope.made.pop(id(value), None)


def decide(condition: Node, is_of_any_row: bool = False) -> bool:
    trace = current()
    if condition.op == "constant":
        return bool(condition.data)
    require(is_of_any_row == (trace.row is None), OTHER_ROWS)
    for scope in trace.scopes:
        if (decision := scope.decisions.get((condition, is_of_any_row))) is not None:
            return decision
    raise Fork(condition, is_of_any_row)


def is_caught(error: BaseException) -> bool:
    inside = [is_inside for classes, is_inside in current().handlers if isinstance(error, classes)]
    require(not inside or inside[-1], CATCHES_FOR_ALL)
    return bool(inside)


def fail_if(condition: Node, error: BaseException) -> None:
    if condition is FALSE:
        return
    raised = Raised(error, current().place)
    if not is_caught(error):
        current().scopes[-1].effects.append(Effect(condition, raised.fault()))
    elif decide(condition):
        raise raised


def limit(condition: Node) -> None:
    """Refuses rows that Python accepts, because the engine would compute something else."""
    text = f"the compiled model cannot hold a number as an integer{current().place}"
    current().scopes[-1].effects.append(Effect(condition, Fault("limit", text, text)))


def really(function: Callable[..., T], /, *arguments: Any, **options: Any) -> T:
    """Runs an operation that reads no value of the request, so its exception is that of the traced code."""
    try:
        return function(*arguments, **options)
    except (ArithmeticError, LookupError, ValueError) as error:
        raise Raised(error, current().place) from None


@contextlib.contextmanager
def pushed(stack: list[T], *items: T) -> Iterator[None]:
    stack.extend(items)
    try:
        yield
    finally:
        del stack[len(stack) - len(items) :]


def explore(run: Callable[[], Any]) -> Any:
    trace = current()
    place = trace.place
    paths = 1

    def follow(decisions: dict[tuple[Node, bool], bool], known: int) -> tuple[Any, list[Effect]]:
        """Returns the result, and the effects after the first `known` ones."""
        nonlocal paths
        scope = Scope(decisions)
        trace.place = place
        try:
            with pushed(trace.scopes, scope):
                result = run()
                return merge(lambda node, _: node, result, result), scope.effects[known:]
        except Ended:
            return NOTHING, scope.effects[known:]
        except Raised as raised:
            if is_caught(raised.error):
                raise NeedsFork(CATCHES_FOR_ALL) from None
            return NOTHING, [*scope.effects[known:], Effect(TRUE, raised.fault())]
        except Fork as found:
            fork = found
        paths += 1
        require(paths <= PATHS_MAX, f"has more than {PATHS_MAX} paths")
        forked_at = trace.place
        trace.branches.setdefault(fork.condition, forked_at)
        key = fork.condition, fork.is_of_any_row
        yes, yes_effects = follow(decisions | {key: True}, len(scope.effects))
        no, no_effects = follow(decisions | {key: False}, len(scope.effects))
        trace.place = forked_at
        choose: Choose = functools.partial(graph.where, fork.condition)
        if fork.is_of_any_row and yes is not NOTHING:
            require(no is not NOTHING, OTHER_ROWS)
            choose = same_without(fork.condition)
        result = no if yes is NOTHING else yes if no is NOTHING else merge(choose, yes, no)
        # Behind a side that only refuses its rows, the effects of the other side need no condition.
        if yes is NOTHING and all(effect.argument is None for effect in yes_effects):
            effects = merge_effects(choose, yes_effects, []) + no_effects
        elif no is NOTHING and all(effect.argument is None for effect in no_effects):
            effects = merge_effects(choose, [], no_effects) + yes_effects
        else:
            effects = merge_effects(choose, yes_effects, no_effects)
        return result, scope.effects[known:] + effects

    result, effects = follow({}, 0)
    trace.place = place
    trace.scopes[-1].effects += effects
    if result is NOTHING:
        raise Ended
    return result


def at_once(run: Callable[[], Any]) -> Any:
    """Merges the paths of code that gives a single value, so that they do not multiply with later ones."""

    def single() -> Any:
        result = run()
        if result is None or not is_scalar(result):
            raise NeedsFork("")
        return result

    if current().row is not None:
        with contextlib.suppress(NeedsFork):
            return explore(single)
    return run()


def same_without(condition: Node) -> Choose:
    """A row that does not meet the condition of an `any` takes either side, so both must treat it equally."""
    assume = graph.substitution(graph.consequences(condition, FALSE))

    def choose(yes: Node, no: Node) -> Node:
        require(assume(yes) is assume(no), OTHER_ROWS)
        return yes

    return choose


def merge_effects(choose: Choose, yes: list[Effect], no: list[Effect]) -> list[Effect]:
    """Keeps the order of each side, and joins the actions that both have."""
    merged = []
    for effect in yes:
        actions = [other.action for other in no]
        index = actions.index(effect.action) if effect.action in actions else None
        # A refusal must not move a call ahead of its counterpart.
        if index is None or effect.argument is None and any(other.argument is not None for other in no[:index]):
            merged.append(replace(effect, condition=choose(effect.condition, FALSE)))
            continue
        merged += merge_effects(choose, [], no[:index])
        argument = merge(choose, effect.argument, no[index].argument)
        merged.append(Effect(choose(effect.condition, no[index].condition), effect.action, argument))
        no = no[index + 1 :]
    merged += [replace(effect, condition=choose(FALSE, effect.condition)) for effect in no]
    calls = [effect.action for effect in merged if effect.argument is not None]
    require(len(calls) == len(set(calls)), "calls its fitted objects in an order that depends on the row")
    return merged


def merge(choose: Choose, yes: Any, no: Any) -> Any:
    """The result is a copy, so neither it nor the originals may change afterwards."""
    count_work()
    yes = resolved(yes)
    no = resolved(no)
    if is_scalar(yes) and is_scalar(no):
        if yes is no or not isinstance(yes, Cell) and type(yes) is type(no) and repr(yes) == repr(no):
            return yes
        return one_of(choose(cell_of(yes).node, cell_of(no).node), map(cell_of, (yes, no)))
    if yes is QUOTATION or no is QUOTATION:
        cell_of(QUOTATION)
    freeze(yes)
    freeze(no)
    if type(yes) is type(no) and kind_of(yes) == kind_of(no):
        if type(yes) in (list, tuple) and len(yes) == len(no):
            return type(yes)(merge(choose, *pair) for pair in zip(yes, no, strict=True))
        if type(yes) is dict and list(yes) == list(no):
            return {key: merge(choose, yes[key], no[key]) for key in yes}
        if isinstance(yes, Table) and (yes.labels, yes.rows, yes.ndim) == (no.labels, no.rows, no.ndim):
            require(yes.rows != "all" or current().row is None, OTHER_ROWS)
            return replace(yes, columns=merge(choose, yes.cells, no.cells))
        if kind_of(yes) in ("row", "tuple"):
            return Special(yes.kind, merge(choose, yes.of, no.of))
        if yes is no and (yes is POSITION or is_plain(yes)):
            return yes
    require(not isinstance(yes, Each), OTHER_ROWS)
    raise NeedsFork("gives an object that is not a plain value, or results whose fields or lengths depend on the row")
