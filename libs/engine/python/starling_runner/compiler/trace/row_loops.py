"""Loops. One over the rows runs its body for a single row, which can leave nothing behind for the next one."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any

from . import paths
from .cells import CONTAINERS, Each, Special, Table, as_scalar, kind_of, require, resolved
from .paths import OTHER_ROWS, current


@dataclass
class Pass:
    """The run of a loop's body."""

    scope: paths.Scope
    # The lists that get an item for each row, and the fresh lists of dicts that the loop reads, by their ids.
    lists: dict[int, list[Any]]
    sources: dict[int, Each]
    # The row's item in each of those.
    items: dict[int, Any] = field(default_factory=dict)


class Restart(Exception):
    """The loop appends to a list, which it may have read before that was known."""


def for_each(each: Each, body: Callable[[Any], Any] = lambda item: item) -> Any:
    """Returns the merged result of the body."""
    trace = current()
    require(trace.row is None, OTHER_ROWS)
    consume(each)
    lists: dict[int, list[Any]] = {}
    sources: dict[int, Each] = {}

    def run() -> Any:
        trace.row = row = Pass(trace.scopes[-1], lists, sources)
        result = body(item_of(each))
        require(all(key in row.items for key in lists), "appends to a list for only some rows")
        return result, {key: row.items[key] for key in sorted(row.items)}

    while True:
        try:
            result, items = paths.explore(run)
            break
        except Restart:
            continue
        finally:
            trace.row = None
    for key, target in lists.items():
        target[0].of = list_of(items[key])
    for key, source in sources.items():
        source.item = list_of(items[key]).item
        source.is_fresh = False
    return result


def list_of(item: Any) -> Each:
    return Each(lambda: item)


def consume(each: Each) -> Each:
    if each.kind == "iterator":
        paths.change(each)
        paths.freeze(each)
    return each


def item_of(each: Each) -> Any:
    row = current().row
    if not each.is_fresh:
        return each.item()
    if id(each) not in row.items:
        row.sources[id(each)] = each
        row.items[id(each)] = record = dict(each.item())
        row.scope.made[id(record)] = record
    return row.items[id(each)]


def append(target: list[Any], item: Any) -> None:
    trace = current()
    row = trace.row
    if row is not None and row.scope is trace.scopes[-1]:
        if id(target) in row.lists:
            require(id(target) not in row.items, "appends several items for one row")
            row.items[id(target)] = item
            return
        if not target and id(target) in trace.scopes[-2].made:
            paths.freeze(target)
            target.append(Special("appended"))
            row.lists[id(target)] = target
            raise Restart
    paths.change(target)
    target.append(item)


def row_of(table: Table, is_python: bool = False) -> Any:
    """The element of a series or an array for the current row."""
    require(table.kind in ("series", "array"))
    return as_scalar(table.cell(), is_python) if table.ndim == 1 else Table("array", table.cells, [], "none", 1)


def per_row(table: Table, item: Callable[[], Any], kind: str = "list") -> Any:
    """A list or an iterator with this item for each row of the table."""
    if kind == "iterator":
        return paths.made(Each(item, kind)) if table.rows == "all" else stream(item() for _ in range(1))
    return list_of(item()) if table.rows == "all" else paths.made([item()])


def over_rows(value: Any) -> Each | None:
    """None unless iterating over the value gives an item for each row of the request."""
    value = resolved(value)
    if isinstance(value, Table) and value.rows == "all" and value.kind != "frame":
        # An iterator keeps the memory that the table has now.
        view = replace(value)
        return Each(lambda: row_of(view, view.kind == "series"))
    return value if isinstance(value, Each) else None


def stream(items: Iterator[Any]) -> Special:
    """An iterator that the traced code has made."""
    return paths.made(Special("stream", items))


def iterate(value: Any) -> Iterator[Any]:
    """The items of a value whose length is the same for all requests."""
    # An iterator over a frame keeps the names that the frame has now.
    return lazy_items(list(value.labels) if kind_of(value) == "frame" else value)


def lazy_items(value: Any) -> Iterator[Any]:
    require(over_rows(value) is None, OTHER_ROWS)
    items: Any
    if isinstance(value, Table) and value.rows == "none":
        items = (as_scalar(value.cell(index), False) for index in range(len(value.columns)))
    elif isinstance(value, Table):
        items = [row_of(value, value.kind == "series")]
    elif kind_of(value) == "tuple":
        items = value.of.values()
    elif kind_of(value) == "stream":
        paths.change(value)
        items = value.of
    else:
        require(type(value) in (str, *CONTAINERS))
        require(type(value) not in (set, frozenset) or len(value) < 2, "depends on the order of a set")
        items = value
    for item in items:
        paths.count_work()
        yield resolved(item)
        if kind_of(value) == "stream":
            paths.change(value)
