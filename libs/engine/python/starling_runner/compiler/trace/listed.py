"""The operations that compile for values of a request. Each one takes only the arguments that it honours."""

from collections.abc import Callable
from typing import Any, TypeVar

F = TypeVar("F", bound=Callable[..., Any])

# By the id of the real function.
FUNCTIONS: dict[int, Callable[..., Any]] = {}
# By the kind of the value and the name.
METHODS: dict[tuple[str, str], Callable[..., Any]] = {}
ATTRIBUTES: dict[tuple[str, str], Callable[..., Any]] = {}


def entry(table: dict[Any, Any], keys: list[Any]) -> Callable[[F], F]:
    def register(implementation: F) -> F:
        table.update(dict.fromkeys(keys, implementation))
        return implementation

    return register


def function(*real: Any) -> Callable[[F], F]:
    return entry(FUNCTIONS, list(map(id, real)))


def method(kinds: str, *names: str) -> Callable[[F], F]:
    return entry(METHODS, [(kind, name) for kind in kinds.split() for name in names])


def attribute(kinds: str, *names: str) -> Callable[[F], F]:
    return entry(ATTRIBUTES, [(kind, name) for kind in kinds.split() for name in names])
