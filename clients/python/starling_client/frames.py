"""Writes rows as JSON, and reads predictions into a DataFrame. The node converts each value by the model's signature."""

import base64
import datetime
import decimal
import random
from collections.abc import Sequence
from typing import Any

from .errors import InvalidRequest, explained

SEED = 0


class Digits(str):
    """A decimal number that a float would round. A node reads such a string as a number."""


def library_of(value: Any) -> str:
    return type(value).__module__.partition(".")[0]


def converted(rows: Any) -> Any:
    """Converts tables and columns of polars or Arrow to pandas, and tensors to numpy. Returns other values as they are."""
    kind = type(rows)
    if kind.__name__ == "LazyFrame":
        raise InvalidRequest("a LazyFrame has no rows yet; call `.collect()` on it")
    if hasattr(kind, "detach"):
        tensor = rows.detach().cpu().to_dense()
        return (tensor.float() if str(tensor.dtype) == "torch.bfloat16" else tensor).numpy()
    if not hasattr(kind, "to_pandas"):
        return rows.numpy() if hasattr(kind, "numpy") else rows
    with explained(f"`to_pandas` of the {kind.__name__} failed", "It needs `pip install pandas pyarrow`"):
        table = rows.to_pandas()
    # Integers with missing values have become floats, which round large ones.
    floats = (table if is_frame(table) else table.to_frame()).select_dtypes("float64")
    return rows.to_pandas(integer_object_nulls=True) if (floats.abs() >= 2**53).any(axis=None) else table


def is_frame(rows: Any) -> bool:
    return hasattr(rows, "columns") and hasattr(rows, "iloc")


def plain(value: Any) -> Any:
    if value is None or type(value) in (bool, int, str):
        return value
    if isinstance(value, float):
        return None if value != value else float(value)  # noqa: PLR0124 - only NaN differs from itself
    if type(value).__name__ in ("NAType", "NaTType"):
        return None
    if isinstance(value, bytes):
        return {"b64": base64.b64encode(value).decode()}
    if isinstance(value, dict):
        return {str(key): plain(one) for key, one in value.items()}
    if isinstance(value, (list, tuple)):
        return [plain(one) for one in value]
    if isinstance(value, datetime.timedelta) or getattr(getattr(value, "dtype", None), "kind", "") in ("M", "m"):
        import pandas

        if getattr(value, "ndim", 0):
            return [plain(one) for one in value]
        time = pandas.Series([value]).iloc[0]
        return None if time is pandas.NaT else time.isoformat()
    if hasattr(value, "isoformat"):
        return value.isoformat()
    if isinstance(value, decimal.Decimal):
        if value.is_finite() and value == int(value):
            return int(value)
        is_rounded = value.is_finite() and decimal.Decimal(str(float(value))) != value
        return Digits(value) if is_rounded else plain(float(value))
    if hasattr(value, "tolist") or hasattr(value, "toarray"):
        return plain(value.tolist() if hasattr(value, "tolist") else value.toarray())
    if isinstance(value, (int, str)):
        return value
    if hasattr(value, "to_list"):
        return plain(value.to_list())
    if (convertible := converted(value)) is not value:
        return plain(convertible)
    raise TypeError(f"a {type(value).__name__} cannot be sent; convert it to a number, a text or a date")


def is_mixed_matrix(rows: Any) -> bool:
    """Such as `frame.values` with numbers and texts. No tensor holds both, so it goes as a table."""
    is_of_objects = not is_frame(rows) and getattr(rows, "ndim", 0) == 2 and rows.dtype.kind == "O"
    return is_of_objects and {isinstance(cell, str) for cell in rows.flat if plain(cell) is not None} == {True, False}


def as_table(rows: Any) -> Any:
    if not is_mixed_matrix(rows):
        return rows
    import pandas

    return pandas.DataFrame(rows).infer_objects().rename(columns=str)


def with_list_cells(arrays: dict[str, Any]) -> Any:
    """A DataFrame with a column for each array."""
    import numpy
    import pandas

    return pandas.DataFrame({name: numpy.asarray(values).tolist() for name, values in arrays.items()})


def encoded(rows: Any) -> Any:
    """A table goes by columns, because a matrix of all would turn large integers into floats."""
    if not is_frame(rows):
        return plain(rows)
    columns = [plain(column.tolist()) for _, column in rows.items()]
    return {"columns": [str(label) for label in rows.columns], "data": list(zip(*columns, strict=True))}


def name_of(values: Any) -> str:
    return str(getattr(values, "name", None) or "text")


def for_tables(function: Any, sample: Any) -> tuple[Any, Any]:
    """A node hands a function an array of numbers, or a DataFrame whose labels are texts. For a sample of another form, this
    returns a function that restores that form, and the sample as such a DataFrame. The lambdas are pickled without this
    module, so they use none of its names."""
    import pandas

    if is_frame(sample):
        labels = {str(label): label for label in sample.columns if not isinstance(label, str)}
        restore, table = (lambda rows: rows.rename(columns=labels)) if labels else None, sample.rename(columns=str)
    elif hasattr(sample, "iloc"):
        name = sample.name
        restore, table = lambda rows: rows.iloc[:, 0].rename(name), sample.to_frame(name_of(sample))
    elif getattr(sample, "ndim", 0) == 1:
        restore, table = lambda rows: rows.iloc[:, 0].to_numpy(), pandas.DataFrame({name_of(sample): sample})
    elif is_mixed_matrix(sample):
        restore, table = lambda rows: rows.to_numpy(object), as_table(sample)
    elif isinstance(sample, list) and all(isinstance(row, (str, int, float)) for row in sample):
        restore, table = lambda rows: rows.iloc[:, 0].tolist(), pandas.DataFrame({name_of(sample): sample})
    elif isinstance(sample, list) and all(isinstance(row, dict) for row in sample):
        restore, table = as_records_like(sample), pandas.DataFrame(sample)
    else:
        return function, sample
    called = function if restore is None else lambda rows: function(restore(rows))
    return with_objects_like(table, called), table


def with_objects_like(sample: Any, function: Any) -> Any:
    """A node has no types for decimal numbers and times of day, and hands them on as floats and texts."""
    import pandas

    readers = {decimal.Decimal: lambda cell: decimal.Decimal(str(cell)), datetime.time: datetime.time.fromisoformat}
    columns = {label: without_arrow_parameters(column) for label, column in sample.items()}
    kinds = {label: set(map(type, column.dropna())) for label, column in columns.items() if column.dtype == object}
    held = {label: (kind, read) for kind, read in readers.items() for label in kinds if kinds[label] == {kind}}

    def objects(cells: Any, kind: Any, read: Any) -> Any:
        return [cell if isinstance(cell, kind) else None if pandas.isna(cell) else read(cell) for cell in cells]

    def restoring(rows: Any) -> Any:
        return function(rows.assign(**{label: objects(rows[label], *how) for label, how in held.items()}))

    return restoring if held else function


def without_arrow_parameters(column: Any) -> Any:
    """A column of Arrow's decimals, lists or dictionaries becomes one of objects. pandas cannot read their types' names."""
    import pandas

    if not hasattr(column.dtype, "pyarrow_dtype") or {"(", "<"}.isdisjoint(column.dtype.name):
        return column
    return pandas.Series([None if cell is pandas.NA else cell for cell in column], dtype=object)


def as_records_like(sample: list[dict[Any, Any]]) -> Any:
    """In a DataFrame, every gap is NaN, and turns the integers of its column into floats."""
    import pandas

    # Without sets, the pickle has the same bytes in each process.
    keys = dict.fromkeys(key for row in sample for key in row)
    cells = {key: [row[key] for row in sample if key in row] for key in keys}
    lacked = [key for key, known in cells.items() if len(known) < len(sample)]
    gaps = {key: next((cell for cell in known if plain(cell) is None), None) for key, known in cells.items()}
    whole = {key: {type(cell) for cell in known if plain(cell) is not None} == {int} for key, known in cells.items()}

    def restored(row: dict[Any, Any]) -> Any:
        for key, cell in row.items():
            if pandas.isna(cell) is not True:
                yield key, int(cell) if whole[key] and isinstance(cell, float) and cell.is_integer() else cell
            elif key not in lacked:
                yield key, gaps[key]

    return lambda rows: [dict(restored(row)) for row in rows.to_dict("records")]


def count(rows: Any) -> int:
    return int(rows.shape[0]) if hasattr(rows, "shape") else len(rows)


def taken(rows: Any, places: Sequence[int]) -> Any:
    if hasattr(rows, "iloc"):
        return rows.iloc[list(places)]
    return rows[list(places)] if hasattr(rows, "shape") else [rows[place] for place in places]


def drawn(rows: Any, most: int, with_gaps: bool = False) -> Any:
    return taken(rows, drawn_indexes(rows, most, with_gaps))


def drawn_indexes(rows: Any, most: int, with_gaps: bool = False) -> list[int]:
    """The same rows give the same draw. `with_gaps` adds a gap and a value of each column that has some."""
    places = random.Random(SEED).sample(range(count(rows)), min(most, count(rows)))
    if with_gaps and is_frame(rows):
        kinds = (found for column in rows.isna().to_numpy().T for found in (column, ~column) if found.any())
        needed = [next((place for place in places if found[place]), int(found.argmax())) for found in kinds]
        places = list(dict.fromkeys([*needed, *places]))[:most]
    return sorted(places)


def dtypes(frame: Any) -> dict[str, Any]:
    """What JSON does not show of each column, as `typed_samples.py` of the runner reads it."""

    def of(column: Any) -> dict[str, Any]:
        dtype = column.dtype
        if dtype.name == "category":
            known = dtype.categories.to_series()
            return {**of(known), "categories": plain(known.tolist()), "ordered": bool(dtype.ordered)}
        if dtype.name != "object":
            return {"dtype": str(dtype)}
        kinds = {type(cell) for cell in column.dropna()}
        objects = {"date": datetime.date, "bytes": bytes, "decimal": decimal.Decimal}
        held = next((name for name, kind in objects.items() if kinds == {kind}), None)
        return {"dtype": "object", "holds": held, "has_none": any(cell is None for cell in column)}

    return {str(label): of(without_arrow_parameters(column)) for label, column in frame.items()}


def as_frame(answered: list[dict[str, Any]], classes: dict[str, list[Any]]) -> Any:
    """An output with classes becomes a column for each, as in `starling run`. All columns hold objects."""
    import pandas

    columns: dict[str, list[Any]] = {}
    for name in dict.fromkeys(name for row in answered for name in row):
        values = [row.get(name) for row in answered]
        if name not in classes:
            columns[name] = values
        for place, one in enumerate(classes.get(name, ())):
            spelled = str(one).lower() if isinstance(one, bool) else one
            columns[f"{name}_{spelled}"] = [row and row[place] for row in values]
    return pandas.DataFrame(columns, dtype=object)


def joined(parts: Sequence[Any]) -> Any:
    """Joins the results of `as_frame`, and infers the type of each column from all of its rows."""
    import pandas

    def typed(cells: Any) -> Any:
        given = cells.dropna().tolist()
        if len(given) < len(cells) and set(map(type, given)) == {int}:
            # Integers that fit neither type stay objects.
            fitting = (
                name
                for name, low in (("Int64", -(2**63)), ("UInt64", 0))
                if low <= min(given) <= max(given) < low + 2**64
            )
            return cells.astype(next(fitting, "object")).array
        return cells.tolist()

    frame = pandas.concat(parts)
    return pandas.DataFrame({name: typed(cells) for name, cells in frame.items()}, frame.index)
