"""Gives the columns of a sample the names that a model has for them, by the rule of libs/tensors/src/names.rs."""

import functools
import unicodedata
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from ..errors import NotServable
from ..loaded import Version
from .features import are_positions, listed, same_name


@functools.cache
def forms(name: str) -> list[str]:
    """The forms in which names are compared, the strictest first. Vowel signs count as letters."""
    folded = "".join(letter.lower() for letter in name.upper())
    is_sign = {one: unicodedata.category(one)[0] == "M" and not unicodedata.combining(one) for one in folded}
    return [name, folded, "".join(one for one in folded if one.isalnum() or is_sign[one]) or folded]


@dataclass(frozen=True)
class Names:
    """The names that are wanted. A stored version wants its registered inputs instead."""

    features: Sequence[str] = ()
    # Whether LightGBM may have replaced their spaces, so that the model needs those of the columns.
    keeps_spaces: bool = False

    def labels(self, columns: list[str]) -> list[str]:
        registered = [spec["name"] for spec in Version.read().inputs]
        wanted = list(dict.fromkeys(registered or self.features))
        return columns if are_positions(columns) else renamed(columns, wanted, self.keeps_spaces and not registered)


def renamed(columns: list[str], wanted: Sequence[str], keeps_spaces: bool = False) -> list[str]:
    # pandas calls a column without a name `Unnamed: 0`, and the node `column_1`.
    unnamed = {f"Unnamed: {index}": index for index, one in enumerate(columns) if one == f"column_{index + 1}"}
    found: dict[int, str] = {}
    for level in range(3):
        free, taken = defaultdict(list), set(found.values())
        for index in set(range(len(columns))) - found.keys():
            free[forms(columns[index])[level]].append(index)
        for name in (name for name in wanted if name not in taken):
            indexes = free.pop(forms(name)[level], [unnamed[name]] if name in unnamed else [])
            if len(indexes) > 1:
                similar = listed([f"'{columns[index]}'" for index in sorted(indexes)])
                raise NotServable(f"the columns {similar} of the sample all match '{name}'; give one of them that name")
            found |= dict.fromkeys(indexes, name)
    is_kept = {index: keeps_spaces and same_name(columns[index]) == name for index, name in found.items()}
    return [column if is_kept.get(index, True) else found[index] for index, column in enumerate(columns)]
