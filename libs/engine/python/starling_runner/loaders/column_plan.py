"""Works out which columns the steps for named columns take and make, and in which order the next step gets them."""

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy

from ..errors import NotServable
from ..loaded import SAMPLE_NEEDED
from . import encoders, samples, trained
from .column_steps import ForColumns, Part
from .features import listed, same_name
from .sample_names import Names
from .step_links import USE_CODE, has_own_names, names_in


@dataclass(frozen=True)
class Stated:
    name: str
    step: Any
    columns: list[str]
    made: list[str]


def for_columns(
    steps: Sequence[tuple[str, Any, str]], before: Sequence[str], after: tuple[str, Any], is_observed: bool = False
) -> ForColumns:
    """Each step has a name, and its columns as the user wrote them. `before` are the names of the columns that come in,
    if an earlier step reports them or they were observed. `after` is the next step, with its name."""
    taken = names_in(after[1])
    is_named = has_own_names(taken) or is_observed and set(taken) <= set(before)
    wanted = [str(name) for name in taken] if is_named else []
    stated: list[Stated] = []
    for name, step, text in reversed(steps):
        later = [*wanted, *(column for one in stated for column in one.columns)]
        stated.insert(0, read(name, step, text, later))
    inputs = list(before) or (needed_for(wanted, stated, after[0]) if wanted else names_of_sample(stated))
    if is_observed and wanted:
        used = set(map(same_name, [*wanted, *(column for one in stated for column in one.columns)]))
        inputs = [name for name in inputs if same_name(name) in used]
    places, parts, count = dict(zip(inputs, range(len(inputs)), strict=True)), [], len(inputs)
    for one in stated:
        own = [find(column, list(places), f"the step '{one.name}' names") for column in one.columns]
        labels = one.columns if hasattr(one.step, "feature_names_in_") else []
        is_for_texts = encoders.reads_texts(encoders.first_step(one.step))
        parts.append(Part(one.name, one.step, [places[name] for name in own], labels, len(one.made), is_for_texts))
        made = dict(zip(one.made, range(count, count + len(one.made)), strict=True))
        places, count = replaced(places, own, made), count + len(one.made)
    names = [find(name, list(places), f"'{after[0]}' takes") for name in wanted] or list(places)
    if not wanted and any(len(one.made) != len(one.columns) for one in stated) and not trained.is_given():
        raise NotServable(
            f"'{after[0]}' has no feature names, so only the training's predictions can show where the new columns "
            f"belong. {trained.HOW_TO_GIVE}"
        )
    return ForColumns(inputs, parts, [places[name] for name in names], wanted or names, bool(wanted), is_observed)


def read(name: str, step: Any, text: str, later: Sequence[str]) -> Stated:
    """`later` are the names that later steps ask for."""
    known = [str(one) for one in getattr(step, "feature_names_in_", ())]
    columns = known if text == "+".join(known) else text.split("+")
    if known and sorted(map(same_name, columns)) != sorted(map(same_name, known)):
        raise NotServable(f"the step '{name}' was trained on other columns; write @{'+'.join(known)}")
    columns = known or columns
    if type(step).__name__ == "LabelEncoder":
        step = as_encoder_of_rows(step)
    count = 1 if encoders.reads_texts(encoders.first_step(step)) else getattr(step, "n_features_in_", len(columns))
    if len(set(columns)) != count:
        raise NotServable(f"the step '{name}' takes {count} of the columns, and names {len(set(columns))}")
    made = columns
    with contextlib.suppress(AttributeError, TypeError, ValueError):
        made = [str(one) for one in step.get_feature_names_out(columns)]
    is_asked_for = set(map(same_name, made)) <= set(map(same_name, later))
    return Stated(name, step, columns, made if len(made) != len(columns) or is_asked_for else columns)


def as_encoder_of_rows(labels: Any) -> Any:
    """It gives the same numbers as the LabelEncoder, and refuses the same values."""
    from sklearn.preprocessing import OrdinalEncoder

    known = numpy.asarray(labels.classes_)
    known = known.astype(object) if known.dtype.kind in "US" else known
    has_nan = known[-1] != known[-1]
    encoder = OrdinalEncoder(categories=[known], **({"encoded_missing_value": len(known) - 1} if has_nan else {}))
    return encoder.fit(known[:, None])


def needed_for(wanted: Sequence[str], stated: Sequence[Stated], next_name: str) -> list[str]:
    """The columns that must come in, so that the next step gets these."""
    names = list(wanted)
    for one in reversed(stated):
        # The training may have dropped some of the new columns, such as the first of a one-hot encoder.
        by_spelling = {same_name(name): name for name in names}
        own = [by_spelling[made] for made in map(same_name, one.made) if made in by_spelling]
        if not own:
            raise NotServable(
                f"the step '{one.name}' makes {listed(one.made)}, and '{next_name}' takes none of them; {USE_CODE}"
            )
        names = list(replaced(dict.fromkeys(names, 0), own, dict.fromkeys(one.columns, 0)))
    return names


def names_of_sample(stated: Sequence[Stated]) -> list[str]:
    wanted = Names([column for one in stated for column in one.columns])
    names = [str(label) for label in getattr(samples.read(lambda *_: None, wanted), "columns", ())]
    if not names:
        raise NotServable(f"the names and the order of its columns are unknown; {SAMPLE_NEEDED}")
    return names


def find(name: str, names: Sequence[str], subject: str) -> str:
    found = name if name in names else next((one for one in names if same_name(one) == same_name(name)), None)
    if found is None:
        raise NotServable(f"{subject} the column '{name}', which is not among {listed(names)}; {USE_CODE}")
    return found


def replaced(places: dict[str, int], old: Sequence[str], new: dict[str, int]) -> dict[str, int]:
    """The new columns take the places of the old ones if they are as many, and otherwise go to the end."""
    if len(old) != len(new):
        return {name: place for name, place in places.items() if name not in old} | new
    successors = dict(zip(old, new.items(), strict=True))
    return dict(successors.get(name, (name, place)) for name, place in places.items())
