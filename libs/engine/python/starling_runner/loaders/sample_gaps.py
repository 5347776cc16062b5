"""Warns if a model.py depends on the form of the missing texts in its sample. People write None there, although their
training data had NaN, and the imputers of scikit-learn let None pass."""

from dataclasses import replace
from typing import Any

from ..loaded import Loaded
from ..serving.forms import is_of_pandas

ROWS_MAX = 64


def with_warning(loaded: Loaded) -> Loaded:
    sample = loaded.samples[0]
    if not is_of_pandas(sample) or not hasattr(sample, "columns"):
        return loaded
    from ..serving.columns import Table
    from .features import listed

    names = [f"'{one.label}'" for one in Table.of(sample).columns if one.keeps_none and matters(loaded, one.label)]
    if not names:
        return loaded
    warning = (
        f"the sample has None in {listed(names)}, so `predict` gets None for a missing value there, and it answers "
        'otherwise for NaN; if the model was trained on NaN, as from `read_csv`, write float("nan") in the sample'
    )
    return replace(loaded, warnings=[*loaded.warnings, warning])


def matters(loaded: Loaded, label: Any) -> bool:
    import numpy

    from .trials import answer_of, are_equal

    sample = loaded.samples[0]
    rows = sample[sample[label].isna()].head(ROWS_MAX).reset_index(drop=True)
    with_nan = rows.copy()
    with_nan[label] = numpy.full(len(rows), numpy.nan, object)
    first, other, again = (answer_of([loaded.predict], one) for one in (rows, with_nan, rows))
    # A model whose answers change by themselves shows nothing.
    return other is not None and are_equal(first, again) and not are_equal(first, other)
