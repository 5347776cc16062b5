"""Names the saved objects in a model's folder that Starling does not load. One of them may be a step that the model
needs. They are recognised by their first bytes, and none is loaded."""

import contextlib
import os
import re
import zipfile
from collections.abc import Sequence

from .. import versions
from ..environments import writers

SAVED = re.compile(
    # Pickles from protocol 2 on, and estimators in the earlier ones.
    rb"\x80[\x02-\x05]|.{0,64}?c(copy_?reg\n|sklearn\.)"
    # XGBoost, LightGBM and CatBoost.
    rb'|\s*\{\s*"learner"\s*:|\{L\0{7}\x07learner|binf|tree\r?\nversion=|CBM1'
    # An array of numpy, and HDF5.
    rb"|\x93NUMPY|\x89HDF",
    re.DOTALL,
)
# Begins the older format of `torch.save`, and each tensor in an ordinary pickle.
PYTORCH_MARK = b"\x8a\x0al\xfc\x9cF\xf9 j\xa8P\x19"
# Entries of the archives of skops, PyTorch, Keras and numpy.
IN_ARCHIVES = ("schema.json", "data.pkl", "model.weights.h5", ".npy")
# The standard library cannot read these compressions.
OTHERWISE_COMPRESSED = re.compile(r"\.(joblib|pkl|pickle)\.(lz4|zst)$")


def warn(file: str | None, steps: Sequence[str]) -> bool:
    """Called in the model's folder, at whose top `file` lies if it is there at all. Returns whether there are any."""
    used = {os.path.normpath(name) for name in [*steps, os.path.basename(file or "")]}
    names = (os.path.relpath(os.path.join(folder, name)) for folder, _, names in os.walk(".") for name in names)
    unused = [name for name in sorted(names) if name not in used and is_saved(name)]
    if unused:
        versions.warn(
            f"Starling does not load {versions.some_of(unused)}. If the model needs such a file as a step, name all "
            "steps in their order by --steps; otherwise list it in .starlingignore."
        )
    return bool(unused)


def is_saved(path: str) -> bool:
    head = next(writers.pieces(path), b"")
    if head.startswith(b"PK\x03\x04"):
        with contextlib.suppress(OSError, zipfile.BadZipFile), zipfile.ZipFile(path) as archive:
            return any(name.endswith(IN_ARCHIVES) for name in archive.namelist())
    return bool(SAVED.match(head) or OTHERWISE_COMPRESSED.search(path))
