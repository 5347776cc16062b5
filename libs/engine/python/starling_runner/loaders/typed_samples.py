"""Restores the types of pandas that a `sample.json` lists under `dtypes`, as the Python client writes it."""

import base64
import datetime
import decimal
from collections.abc import Callable
from typing import Any

import numpy
import pandas

from ..errors import NotServable
from ..loaded import Loaded
from ..serving.large_integers import is_large
from .trials import answer_of, are_equal

# Most rows that are tried alone, with and without their categories.
TRIED_ROWS_MAX = 32
HELD: dict[str, Callable[[Any], Any]] = {
    "date": datetime.date.fromisoformat,
    "bytes": lambda cell: base64.b64decode(cell["b64"]),
    "decimal": lambda cell: decimal.Decimal(str(cell)),
}


def table_of(written: dict[str, Any]) -> Any:
    """A categorical column has its plain values, because it would refuse unknown ones that an encoder accepts."""
    columns = {}
    for place, name in enumerate(written["columns"]):
        try:
            columns[name] = column_of([row[place] for row in written["data"]], written["dtypes"][name])
        except (LookupError, TypeError, ValueError) as error:
            raise NotServable(f"the column '{name}' of sample.json does not have the type in its `dtypes`") from error
    return pandas.DataFrame(columns)


def with_categories(sample: Any, dtypes: dict[str, Any]) -> Any:
    known = {name: one for name, one in dtypes.items() if "categories" in one and name in sample}
    if not known:
        raise NotServable("the sample has no categories")
    listed = {name: pandas.Index(column_of(one["categories"], one)) for name, one in known.items()}
    return sample.astype({name: pandas.CategoricalDtype(listed[name], one["ordered"]) for name, one in known.items()})


def plain_unless_it_differs(plain: Loaded, categorical: Callable[[], Loaded], dtypes: dict[str, Any]) -> Loaded:
    """Own code may use the categories that a request lacks, as `get_dummies` does. The whole sample has them all, so
    only a row alone shows that."""
    sample = plain.samples[0]
    names = [name for name, one in dtypes.items() if "categories" in one and name in sample]
    if not plain.doubt or not names:
        return plain
    typed = categorical()
    places = {place for name in names for place in numpy.flatnonzero(~sample[name].duplicated())}
    for place in sorted(places)[:TRIED_ROWS_MAX]:
        without, right = (
            answer_of([one.predict], one.samples[0].iloc[[place]].reset_index(drop=True)) for one in (plain, typed)
        )
        if right is not None and not are_equal(without, right):
            return typed
    return plain


def column_of(cells: list[Any], described: dict[str, Any]) -> Any:
    name = described["dtype"]
    # Before pandas 3, `str` would turn a gap into a word.
    if name in ("object", "str"):
        convert, gap = (
            HELD.get(described.get("holds", ""), lambda cell: cell),
            None if described.get("has_none") else numpy.nan,
        )
        values = [gap if cell is None else convert(cell) for cell in cells]
        return pandas.Series(values, dtype=object if name == "object" else None)
    dtype = pandas.api.types.pandas_dtype(name)
    if dtype.kind == "M":
        return pandas.Series([cell and pandas.Timestamp(cell) for cell in cells], dtype=dtype)
    if dtype.kind == "m":
        return pandas.to_timedelta(pandas.Series(cells, dtype=object)).astype(dtype)
    # Only the values of a categorical column can have such gaps.
    has_no_room = isinstance(dtype, numpy.dtype) and dtype.kind in "biu" and None in cells
    with_room = object if dtype.kind == "b" or any(map(is_large, cells)) else float
    return pandas.Series(cells, dtype=with_room if has_no_room else dtype)
