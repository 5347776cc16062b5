"""Exports the encoders of category_encoders whose fitted state lists every value that they treat specially."""

import functools
from collections.abc import Sequence
from typing import Any

from ..loaders.encoders import listed_categories
from .inputs import Value
from .named import NamedColumns
from .plan_file import Prevented
from .rows import Rows

# These keep the name of a column.
REPLACING = ("Ordinal", "Count", "Target", "MEstimate", "JamesStein", "WOE", "CatBoost", "LeaveOneOut")
# These have a table for each column, with the names of the new ones.
EXPANDING = ("OneHot", "Binary", "BaseN")


def encoded(encoder: Any, rows: Rows, expands: bool) -> Sequence[Value]:
    for setting in ("min_group_size", "composite_cols"):
        if getattr(encoder, setting, None) is not None:
            raise Prevented(f"it has `{setting}`")
    for setting in ("handle_unknown", "handle_missing"):
        if not isinstance(getattr(encoder, setting), str):
            raise Prevented(f"it has a `{setting}` that is not a string")
    columns = NamedColumns(encoder, rows, functools.partial(encoder.transform, override_return_df=True))
    if expands:
        made = {entry["col"]: entry["mapping"].columns for entry in encoder.mapping}
    else:
        made = {name: [name] for name in encoder.cols}
    # `drop_invariant` removes some.
    kept = set(columns.names_out)
    columns.encode(
        listed_categories(encoder), {name: [one for one in new if one in kept] for name, new in made.items()}
    )
    return columns.result()


TRANSFORMERS = {
    f"category_encoders.{name}Encoder": functools.partial(encoded, expands=name in EXPANDING)
    for name in (*REPLACING, *EXPANDING)
}
