"""Names the saved objects in a model's folder that Starling does not load. One of them may be a step that the model
needs. They are recognised by their first bytes, and none is loaded."""

import contextlib
import os
import re
import zipfile
from collections.abc import Sequence
from typing import Literal

from .. import versions
from ..environments import writers
from ..loaded import Call, Version

SAVED = re.compile(
    # Pickles from protocol 2 on, and estimators in the earlier ones.
    rb"\x80[\x02-\x05]|.{0,64}?c(copy_?reg\n|sklearn\.)"
    # XGBoost, LightGBM and CatBoost.
    rb'|\s*\{\s*"learner"\s*:|\{L\0{7}\x07learner|binf|tree\r?\nversion=|CBM1'
    # An array of numpy.
    rb"|\x93NUMPY",
    re.DOTALL,
)
# Begins the older format of `torch.save`, and each tensor in an ordinary pickle.
PYTORCH_MARK = b"\x8a\x0al\xfc\x9cF\xf9 j\xa8P\x19"
# The older format of PyTorch, HDF5, safetensors and TensorFlow Lite.
NETWORK = re.compile(rb'\x80.(\x95.{8})?%b|\x89HDF|.{4}\0{4}\{"|.{4}TFL3' % re.escape(PYTORCH_MARK), re.DOTALL)
# Protobuf has no mark.
NETWORK_NAMES = (".onnx", "saved_model.pb")
# Entries of the archives of PyTorch and Keras, and of those of skops and numpy.
IN_NETWORKS = ("data.pkl", "archive_format", "serialized_exported_program.json", "model.weights.h5")
IN_ARCHIVES = ("schema.json", ".npy")
# The standard library cannot read these compressions.
OTHERWISE_COMPRESSED = re.compile(r"\.(joblib|pkl|pickle)\.(lz4|zst)$")


def warn(file: str | None, read_files: Sequence[str], call: Call | None) -> bool:
    """Called in the model's folder, at whose top `file` lies if it is there at all. Returns whether there are any."""
    used = {os.path.realpath(name) for name in [*read_files, os.path.basename(file or "")]}
    names = (os.path.relpath(os.path.join(folder, name)) for folder, _, names in os.walk(".") for name in names)
    kinds = {name: kind_of(name) for name in sorted(names) if os.path.realpath(name) not in used}
    unused = [name for name, kind in kinds.items() if kind]
    if not unused:
        return False
    warning = f"Starling does not load {versions.some_of(unused)}. "
    is_last = not Version.read().precedes_a_model
    if is_last and call and hasattr(call.model, "transform") and not hasattr(call.model, "predict"):
        warning += f"The {type(call.model).__name__} only transforms, so callers get features, not predictions. "
    if any(kind == "network" and not name.endswith(".onnx") for name, kind in kinds.items()):
        warning += "To serve a neural network with the other files, add a model.py that loads and calls them"
    else:
        warning += "If the model needs such a file as a step, name all steps in their order by --steps"
    versions.warn(f"{warning}; otherwise list it in .starlingignore.")
    return True


def kind_of(path: str) -> Literal["network", "object"] | None:
    head = next(writers.pieces(path), b"")
    entries = []
    if head.startswith(b"PK\x03\x04"):
        with contextlib.suppress(OSError, zipfile.BadZipFile), zipfile.ZipFile(path) as archive:
            entries = archive.namelist()
    if NETWORK.match(head) or path.endswith(NETWORK_NAMES) or any(name.endswith(IN_NETWORKS) for name in entries):
        return "network"
    if SAVED.match(head) or OTHERWISE_COMPRESSED.search(path) or any(name.endswith(IN_ARCHIVES) for name in entries):
        return "object"
    return None
