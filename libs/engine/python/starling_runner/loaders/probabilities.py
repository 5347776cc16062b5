"""Checks the probabilities that a library's classifier gives for the sample. A pickle of another version of the library
may load without an error, and still hold numbers that now mean something else."""

from typing import Any

from .. import versions
from ..loaded import Version
from ..serving import answers

# Sums of 32-bit numbers may pass the bounds by this much.
ROUNDING = 1e-4


def check(runs: Any) -> None:
    """The outputs of a user's own code have no classes, and mean what the user wants."""
    classes = runs.loaded.classes
    names = [spec["name"] for spec in runs.outputs if spec["datatype"].startswith("FP")]
    names = [name for name in names if name in classes or name.rpartition("_")[0] in classes]
    if not names:
        return
    answer = answer_to_sample(runs)
    for name in names:
        if ((answer[name] < -ROUNDING) | (answer[name] > 1 + ROUNDING)).any():
            refuse(f"output '{name}' has probabilities outside 0 to 1 for the sample")


def answer_to_sample(runs: Any) -> Any:
    parts = runs.sample
    absent = [place for place, name in enumerate(parts) if name in runs.form.optional and not len(parts[name])]
    _, request = runs.read(runs.place(runs.inputs, parts), {"absent": absent} if absent else {})
    return runs.named(answers.fields_of(runs.predict(request), runs.sparse))


def refuse(fault: str) -> None:
    cures = [versions.cure(library, *both) for library, both in versions.differing.items()]
    cure = ". ".join(cures) or "If these are scores and not probabilities, return them from a model.py"
    Version.read().refuse_or_warn(f"its {fault}{versions.writers()}. {cure}", f"The model's {fault}. {cure}.")
