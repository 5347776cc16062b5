"""Describes a complete sample in a version's notes, because the command line sees only the rows that are uploaded."""

import contextlib
import hashlib
from collections.abc import Mapping
from typing import Any

from . import frames


def describe(sample: Any) -> dict[str, str]:
    """An empty note removes the one that the command line would add."""
    notes = {"sample.rows": "", "sample.sha256": ""}
    # No note is worth failing a push.
    with contextlib.suppress(Exception):
        tables = list(map(frames.converted, sample.values() if isinstance(sample, Mapping) else [sample]))
        notes["sample.rows"] = str(frames.count(tables[0]))
        digest = hashlib.sha256()
        for table in tables:
            digest.update(hashed_values(table))
        notes["sample.sha256"] = digest.hexdigest()
    return notes


def hashed_values(table: Any) -> Any:
    """An array in C order whose bytes depend only on the values."""
    import numpy

    if not hasattr(table, "iloc"):
        # An array of a list of strings would pad each to the longest.
        has_strings = isinstance(table, list) and isinstance(table[0], (str, bytes))
        table = numpy.asarray(table, dtype=object if has_strings else None)
        # The bytes of an array of objects are addresses.
        if not table.dtype.hasobject:
            return numpy.ascontiguousarray(table).view(numpy.uint8)
    import pandas

    return pandas.util.hash_pandas_object(table if hasattr(table, "iloc") else pandas.DataFrame(table)).to_numpy()
