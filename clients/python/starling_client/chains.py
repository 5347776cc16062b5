"""Saves a list of steps that run on several engines: one pickle, and an embedder before it or an ONNX file after it."""

import copy
import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from . import frames, saving
from .errors import InvalidRequest, explained
from .inspection import is_a, is_network, method_of
from .saving import Saved

# A node compares no more rows with the training predictions.
COMPARED_TEXTS = 32
TEXT_INPUT = "text"
# An ONNX file without this key has no external data.
DATA_KEY = b"location"
FORMS = (
    "a list must have transformers and then a network or the path of an ONNX file, a SentenceTransformer and then "
    "estimators, or only paths and sources; join other steps, and models with a method such as `predict`, by "
    "scikit-learn's `make_pipeline`, or push a function of the rows"
)
SaveObject = Callable[..., Saved]


def is_path(value: Any) -> bool:
    return isinstance(value, (str, os.PathLike))


def save(steps: list[Any], sample: Any, folder: Path, save_object: SaveObject) -> Saved:
    """For a list with objects that does not end with a network."""
    if len(steps) > 1:
        if is_a(steps[-1], "sklearn", "LabelEncoder"):
            raise InvalidRequest(
                "a list of objects cannot end with a LabelEncoder; for a network, pass `classes=encoder.classes_`, "
                "and otherwise save each step and push the list of their paths"
            )
        first, *between, last = steps
        if is_embedder(first) and all(map(transforms, between)) and is_estimator(last):
            return save_after_embedder(first, steps[1:], sample, folder, save_object)
        if all(map(transforms, steps[:-1])) and is_path(last) and Path(last).suffix.lower() == ".onnx":
            return save_before_file(steps[:-1], Path(last), sample, folder, save_object)
    raise InvalidRequest(FORMS)


def is_embedder(step: Any) -> bool:
    return is_a(step, "sentence_transformers", "SentenceTransformer")


def is_estimator(step: Any) -> bool:
    return bool(method_of(step)) and not is_network(step)


def transforms(step: Any) -> bool:
    return is_estimator(step) and hasattr(step, "transform")


def join(steps: list[Any]) -> Any:
    if len(steps) == 1:
        return steps[0]
    with explained("joining the steps failed", "Install scikit-learn, or push a function of the rows"):
        from sklearn.pipeline import make_pipeline

        return make_pipeline(*steps)


def can_join(transformers: list[Any], rows: Any) -> bool:
    try:
        join(transformers).transform(copy.deepcopy(rows))
    except Exception:  # noqa: BLE001 - a pipeline makes its own demands on the user's classes
        return False
    return True


def save_after_embedder(embedder: Any, steps: list[Any], sample: Any, folder: Path, save_object: SaveObject) -> Saved:
    rows = frames.drawn(saving.checked(sample), COMPARED_TEXTS)
    texts = [] if frames.is_frame(rows) else list(rows)
    if not texts or not all(isinstance(text, str) for text in texts):
        raise InvalidRequest("`sample` must be a list or a Series of strings, as `encode` takes them")
    with explained("calling `encode` with rows of the sample failed", saving.USE_FUNCTION):
        vectors = embedder.encode(texts, show_progress_bar=False)
    saved = save_object(join(steps), vectors)
    (folder / "sample.json").write_text(json.dumps([{TEXT_INPUT: text} for text in texts]))
    name = reserve("embedder", folder)
    embedder.save(str(folder / name), create_model_card=False)
    set_steps(folder, [name, saved.pickle_name])
    saved.input_name = TEXT_INPUT
    return saved


def save_before_file(steps: list[Any], file: Path, sample: Any, folder: Path, save_object: SaveObject) -> Saved:
    saved = save_object(join(steps), sample, has_predictions=False)
    name = reserve("network.onnx", folder)
    with explained(
        f"copying {file} failed", "It must be a local ONNX file, whose external data needs the package onnx"
    ):
        if DATA_KEY in file.read_bytes():
            import onnx

            data_file = reserve(f"starling-{name}.data", folder)
            onnx.save(onnx.load(file), folder / name, save_as_external_data=True, location=data_file)
        else:
            shutil.copyfile(file, folder / name)
    set_steps(folder, [saved.pickle_name, name])
    return saved


def set_steps(folder: Path, steps: list[str]) -> None:
    """Replaces the option, which may name the pickle alone."""
    (folder / saving.OPTIONS).write_text(json.dumps(saving.read_options(folder) | {"steps": steps}))


def reserve(name: str, folder: Path) -> str:
    """Returns a name that no file of the project has."""
    while (folder / name).exists():
        name = f"pushed-{name}"
    return name
