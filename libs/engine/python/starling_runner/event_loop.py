"""Runs the coroutines of a model.py on one event loop for each process, one call at a time."""

import functools
import inspect
import warnings
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

from .loaded import Loaded

# Most rows of a call whose coroutines wait at the same time.
WAITING_MAX = 64


def is_async(function: Callable[..., Any]) -> bool:
    """Also true behind a decorator, and for an object with `async def __call__`."""
    inner = inspect.unwrap(function, stop=inspect.iscoroutinefunction)
    return inspect.iscoroutinefunction(inner) or inspect.iscoroutinefunction(type(inner).__call__)


def with_event_loop(loaded: Loaded) -> Loaded:
    def predict(*arguments: Any) -> Any:
        result = loaded.predict(*arguments)
        # A decorator may have run the coroutine already.
        return run(result) if inspect.isawaitable(result) else result

    return replace(loaded, predict=predict, export_obstacle="its `predict` is `async`")


def run(awaitable: Awaitable[Any]) -> Any:
    """Background tasks run only during such a call."""
    return loop().run_until_complete(awaitable)


def run_for_each(call: Callable[[Any], Awaitable[Any]], rows: list[Any]) -> list[Any]:
    """The first error cancels the other rows."""
    import asyncio

    results: list[Any] = [None] * len(rows)
    remaining = enumerate(rows)

    async def work() -> None:
        for index, row in remaining:
            # A task has its own copy of the context variables.
            results[index] = await asyncio.ensure_future(call(row))

    tasks = [loop().create_task(work()) for _ in range(min(len(rows), WAITING_MAX))]
    try:
        run(asyncio.gather(*tasks))
    except BaseException:
        for task in tasks:
            task.cancel()
        run(asyncio.gather(*tasks, return_exceptions=True))
        raise
    return results


@functools.cache
def loop() -> Any:
    """The loop that the model's import has set, to which its connections belong; else a new one."""
    # The import takes tens of milliseconds, which other models need not spend.
    import asyncio

    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)
            found = asyncio.get_event_loop()
    except RuntimeError:
        found = None
    if found is None or found.is_closed():
        found = asyncio.new_event_loop()
        asyncio.set_event_loop(found)
    return found
