"""Steps that replace only some named columns, such as `scaler.pkl@age+income`. Neighbouring ones become one step of the
pipeline. This module imports no library until it is used."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from ..errors import NotServable

Column = TypeVar("Column")


@dataclass(frozen=True)
class Part:
    """A saved step. Places count the columns that come in, and then those that each part makes."""

    name: str
    step: Any
    places: Sequence[int]
    # The names under which it gets them; empty if it was trained on a matrix.
    labels: Sequence[str]
    # Number of columns that it makes.
    width: int
    takes_series: bool = False

    def given(self, columns: Sequence[Any]) -> Any:
        return columns[0] if self.takes_series else table_of(columns, self.labels)

    def made(self, columns: Sequence[Any]) -> list[Any]:
        import pandas

        result = self.step.transform(self.given(columns))
        table = pandas.DataFrame(result.toarray() if hasattr(result, "toarray") else result)
        if table.shape[1] != self.width:
            raise NotServable(
                f"the step '{self.name}' gives {table.shape[1]} columns, and has no names for them; combine the steps "
                "in a model.py"
            )
        return columns_of(table)


@dataclass(frozen=True)
class ForColumns:
    feature_names_in_: Sequence[str]
    parts: Sequence[Part]
    # The places of the columns that go on, with their names.
    order: Sequence[int]
    names: Sequence[str]
    # False if the next step was trained on a matrix.
    gives_table: bool
    # Whether the incoming names were observed. A table without them is then never taken by position.
    is_observed: bool = False

    @property
    def n_features_in_(self) -> int:
        return len(self.feature_names_in_)

    def get_feature_names_out(self, _: Any = None) -> Sequence[str]:
        return self.names

    def route(self, columns: Sequence[Column], make: Callable[[Part, list[Column]], Sequence[Column]]) -> list[Column]:
        """Follows columns, or anything that stands for them, through the parts."""
        known = list(columns)
        for part in self.parts:
            known += make(part, [known[place] for place in part.places])
        return [known[place] for place in self.order]

    def transform(self, rows: Any) -> Any:
        return table_of(self.route(self.columns(rows), Part.made), self.names if self.gives_table else ())

    def given_to(self, part: Part, rows: Any) -> Any:
        known = self.columns(rows)
        for earlier in self.parts:
            if len(known) > max(part.places):
                break
            known += earlier.made([known[place] for place in earlier.places])
        return part.given([known[place] for place in part.places])

    def columns(self, rows: Any) -> list[Any]:
        import pandas

        table = pandas.DataFrame(rows.toarray() if hasattr(rows, "toarray") else rows)
        columns = columns_of(table)
        return [columns[index] for index in self.indexes_in(table)]

    def indexes_in(self, rows: Any) -> Sequence[int]:
        """The index of each incoming column. A table that has all their names is taken by name."""
        by_name = {str(label): index for index, label in enumerate(getattr(rows, "columns", ()))}
        missing = [name for name in self.feature_names_in_ if name not in by_name]
        if not missing and len(by_name) == rows.shape[1]:
            return [by_name[name] for name in self.feature_names_in_]
        if missing and self.is_observed:
            raise ValueError(f"an earlier step gives no column '{missing[0]}' for these rows")
        if rows.shape[1] != self.n_features_in_:
            raise ValueError(f"the steps take {self.n_features_in_} columns, and got {rows.shape[1]}")
        return range(self.n_features_in_)


def columns_of(table: Any) -> list[Any]:
    return [column for _, column in table.reset_index(drop=True).items()]


def table_of(columns: Sequence[Any], labels: Sequence[str]) -> Any:
    """A matrix if there are no labels."""
    import numpy
    import pandas

    if labels:
        return pandas.DataFrame(dict(zip(labels, columns, strict=True)))
    return numpy.column_stack([column.to_numpy() for column in columns])
