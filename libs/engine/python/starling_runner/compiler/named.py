"""Shared by the exporters of libraries whose steps change some named columns of a table, and pass on the others."""

import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from .inputs import Value
from .plan_file import Prevented
from .rows import Rows


class NamedColumns:
    """The columns of one step, by their names. An exporter replaces, adds or removes entries of `values`."""

    def __init__(self, step: Any, rows: Rows, transform: Callable[[Any], Any]) -> None:
        """`transform` is the step's own, and must give a table."""
        self.rows = rows
        self.transform = transform
        names = rows.labels or list(step.feature_names_in_)
        self.names_out = list(transform(rows.example).columns)
        if rows.is_sparse:
            raise Prevented("it gets a sparse matrix")
        if len(set(names)) < len(names) or len(set(self.names_out)) < len(self.names_out):
            raise Prevented("it has several columns of the same name")
        self.indexes = {name: index for index, name in enumerate(names)}
        self.values = dict(zip(names, rows.values, strict=True))

    def observe(self, categories: Mapping[Any, Any], made: Mapping[Any, Sequence[Any]]) -> dict[Any, Value]:
        """Makes a lookup for each column in `made`, and returns the values of the new columns that are listed for it."""
        names = [name for own in made.values() for name in own]
        spans = itertools.pairwise(itertools.accumulate(map(len, made.values()), initial=0))
        read = [(self.indexes[name], categories[name], range(*span)) for name, span in zip(made, spans, strict=True)]
        # The other columns may hold texts.
        observed = self.rows.encoded(read, lambda given: self.transform(given)[names])
        return dict(zip(names, itertools.chain.from_iterable(observed), strict=True))

    def encode(self, categories: Mapping[Any, Any], made: Mapping[Any, Sequence[Any]]) -> None:
        """Replaces the columns in `made` by the observed ones."""
        passed = {name: value for name, value in self.values.items() if name not in made}
        self.values = passed | self.observe(categories, made)

    def result(self) -> list[Value]:
        """The values that the step gives, in its order."""
        kept = set(self.names_out)
        for name, value in self.values.items():
            if name not in kept:
                self.rows.inputs.drop(value)
        return [self.values[name] for name in self.names_out]
