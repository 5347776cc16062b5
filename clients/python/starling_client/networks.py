"""Saves a neural network as a model's folder: as an ONNX graph if that gives the library's answers, and else as a pickle."""

import contextlib
import copy
import itertools
import pickle
import re
import shutil
import tempfile
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import cloudpickle
import numpy

from . import chains, exporters, frames, network_call, saving
from .binary import Binary
from .errors import InvalidRequest, explained
from .inspection import is_a, is_network
from .network_call import LABEL, Arrays, KerasCall, NetworkCall, Program, nan_rows, row_count, take
from .network_rows import NetworkRows
from .saving import Saved

cloudpickle.register_pickle_by_value(network_call)

TYPE_TRIALS_MAX = 256
# A value of the flag `--classes`.
CLASSES_FLAG = re.compile(r"\w+=.+,.+")
CHECK_SAMPLE = (
    "`sample` must be a batch as the network takes it, or a dict with an array for each argument of `forward`. An "
    "exported program needs a dynamic batch size. For other calls, push a function of the rows that calls the network"
)


def save(
    model: Any,
    sample: Any,
    folder: Path,
    requirements: Any,
    code: Any,
    program: Binary,
    tables: Any,
    options: dict[str, Any],
) -> Saved:
    """`model` is a network, or a list of steps. Removes the keywords from `options` that are not flags here."""
    *steps, net = model if isinstance(model, list) and model else [model]
    save_object = partial(
        saving.save, folder=folder, requirements=requirements, code=code, program=program, tables=tables
    )
    if not is_network(net) or steps and any(chains.is_embedder(step) or chains.is_path(step) for step in model):
        return chains.save(model, sample, folder, save_object)
    if chains.is_embedder(net) and not isinstance(sample, Mapping):
        raise InvalidRequest('to serve a SentenceTransformer alone, call its `save("FOLDER")` and push that path')
    engine = options.pop("engine", None)
    if engine not in (None, "python", "onnxruntime"):
        raise InvalidRequest(f'`engine` is {engine!r}, and must be "onnxruntime" or "python"')
    classes = listed_classes(options.get("classes"))
    if classes:
        del options["classes"]
    saved = save_network(net, steps, sample, folder, engine, classes, save_object)
    if saved.comparison and not steps and (requirements is not None or code is not None):
        saved.notes.append('An ONNX graph does not use `requirements` and `code`; they apply with engine="python".')
    return saved


def save_network(
    net: Any,
    steps: list[Any],
    sample: Any,
    folder: Path,
    engine: str | None,
    classes: list[Any],
    save_object: chains.SaveObject,
) -> Saved:
    needs_tensors = steps or classes or engine == "onnxruntime" or isinstance(sample, Mapping)
    is_keras = is_a(net, "keras", "Model")
    if is_keras and not needs_tensors and not returns_list(net, sample):
        # A node gives strings to an object as a DataFrame, which Keras rejects, and to a function like its sample.
        is_text = isinstance(sample, numpy.ndarray) and sample.ndim == 1 and sample.dtype.kind == "O"
        saved = save_object(net.predict_on_batch if is_text else net, sample)
        if engine is None:
            saved.notes.append('The Keras model runs in Python; for more speed, pass engine="onnxruntime".')
        return saved
    if not is_keras:
        net = evaluation_copy(net)
    try:
        rows = NetworkRows(sample, steps)
        call = (KerasCall if is_keras else NetworkCall)(net, rows.is_keyed)
        outputs = fit(call, rows.inputs)
    except InvalidRequest as error:
        if needs_tensors or not takes_sample(net, sample):
            raise
        saved = save_object(net, sample)
        saved.notes.append(f"The module runs in Python as a function of the rows ({error.__cause__ or error}).")
        return saved
    if has_own_predict_step(net):
        raise InvalidRequest(
            f"the {type(net).__name__} has its own `predict_step`, but a version calls only `forward`; wrap it in a "
            "module whose `forward` returns the predictions, such as `torch.nn.Sequential(net)` if both methods agree"
        )
    notes = rows.drop(nan_rows(outputs))
    rows.widen(call.dtypes)
    if classes:
        call.classes = {class_output(call, classes): classes}
    converted = None
    if engine == "onnxruntime" or engine is None and not is_keras:
        try:
            converted = save_converted(call, rows, folder, save_object)
        except exporters.NotConverted as error:
            if engine:
                raise InvalidRequest(f'the network is not converted, because {error}; pass engine="python"') from error
            notes.append(f"The network runs in Python, and needs {call.library} on the nodes, because {error}.")
    if converted:
        saved = converted
    else:
        if is_a(net, "torch", "GraphModule"):
            call.net = program_of(call, rows.inputs)
        saved = save_object(*rows.as_function(call), first_step=steps[0] if steps else None)
    if classes:
        saving.add_options(folder, {"classes": call.classes})
    saved.notes += notes
    saved.input_name = None if steps else next(iter(rows.inputs))
    return saved


def save_converted(call: NetworkCall, rows: NetworkRows, folder: Path, save_object: chains.SaveObject) -> Saved:
    if not rows.steps:
        return Saved([], comparison=exporters.convert(call, rows, folder))
    if rows.is_keyed or isinstance(rows.sample, dict):
        raise exporters.NotConverted("its transformers take or give a dict")
    if len(rows.transforms) > len(rows.steps) or not chains.can_join(rows.steps, rows.sample):
        raise exporters.NotConverted("its transformers do not work as one pipeline on the types of pandas or numpy")
    with tempfile.TemporaryDirectory() as temporary:
        exported = Path(temporary)
        comparison = exporters.convert(call, rows, exported)
        saved = chains.save_before_file(rows.steps, exported / "model.onnx", rows.sample, folder, save_object)
        if (exported / "golden").exists():
            shutil.copytree(exported / "golden", folder / "golden", dirs_exist_ok=True)
    saved.comparison = comparison
    return saved


def evaluation_copy(net: Any) -> Any:
    """Exporters and `eval()` change a module, so they never get the user's own."""
    with explained(f"copying the {type(net).__name__} failed", "Remove the attributes that cannot be pickled"):
        if is_a(net, "torch", "ExportedProgram"):
            net = net.module()
        # The result of `torch.compile`.
        net = getattr(net, "_orig_mod", net)
        try:
            net = copy.deepcopy(net).cpu()
        except RuntimeError:
            # It holds a computed tensor, such as the last attention weights.
            net = pickle.loads(cloudpickle.dumps(net)).cpu()
    # An exported program keeps the mode of its export.
    with contextlib.suppress(NotImplementedError):
        net.eval()
    return net


def returns_list(net: Any, sample: Any) -> bool:
    """A node would take the outputs of such a Keras model for rows."""
    with contextlib.suppress(Exception):
        return isinstance(net.predict_on_batch(network_call.as_array(sample[:2])), (list, tuple))
    return False


def has_own_predict_step(net: Any) -> bool:
    """The default of Lightning only calls `forward`."""
    is_lightning = any(is_a(net, library, "LightningModule") for library in ("lightning", "pytorch_lightning"))
    return is_lightning and type(net).predict_step.__qualname__ != "LightningModule.predict_step"


def program_of(call: NetworkCall, inputs: Arrays) -> Program:
    """Exports the module of a program again, because the user may have pushed only that module."""
    import torch

    tensors = call.tensors(take(inputs, [0, 1]))
    arguments = ((), dict(zip(inputs, tensors, strict=True))) if call.by_keyword else (tuple(tensors), {})
    with explained("saving the exported program failed", "Push the module from which it was exported"):
        return Program(
            torch.export.export(call.net, *arguments, dynamic_shapes=[{0: torch.export.Dim.AUTO}] * len(tensors))
        )


def takes_sample(net: Any, sample: Any) -> bool:
    """Whether the module converts its rows or its results itself."""
    with contextlib.suppress(Exception):
        result = net(copy.deepcopy(sample[:2]))
        return not hasattr(sample, "detach") or not all(hasattr(one, "detach") for _, one in network_call.named(result))
    return False


def fit(call: NetworkCall, inputs: Arrays) -> Arrays:
    """Finds the types of the inputs and the shapes of the outputs. Returns the outputs."""
    title = f"the {type(call.net).__name__}"
    shapes = ", ".join(f"'{name}' of shape {values.shape}" for name, values in inputs.items())
    with explained(f"calling {title} with {shapes} failed", CHECK_SAMPLE):
        outputs = run_with_accepted_types(call, inputs)
        if not outputs or any(values.shape[:1] != (row_count(inputs),) for values in outputs.values()):
            found = {name: values.shape for name, values in outputs.items()}
            raise ValueError(f"each output needs the rows on its first axis, but their shapes are {found}")
    call.shapes = {name: values.shape[1:] for name, values in outputs.items()}
    with explained(f"calling {title} with a single row failed", CHECK_SAMPLE):
        call.run(take(inputs, [0]))
    return outputs


def run_with_accepted_types(call: NetworkCall, inputs: Arrays) -> Arrays:
    """Integers and booleans keep their type if the network accepts it, because they may be ids or masks."""
    choices = []
    for values in inputs.values():
        exact = {"f": [], "b": ["bool"]}.get(values.dtype.kind, [values.dtype.name, "int64"])
        choices.append(dict.fromkeys([*exact, call.float_type()]))
    errors = []
    for dtypes in itertools.islice(itertools.product(*choices), TYPE_TRIALS_MAX):
        call.dtypes = dict(zip(inputs, dtypes, strict=True))
        try:
            return call.run(inputs)
        except Exception as error:  # noqa: BLE001 - the user's code may raise anything
            errors.append(error)
    raise errors[0]


def listed_classes(option: Any) -> list[Any]:
    """Empty unless the keyword lists the classes themselves."""
    classes = frames.plain(list(option) if isinstance(option, range) else option)
    if not isinstance(classes, list) or all(CLASSES_FLAG.fullmatch(str(one)) for one in classes):
        return []
    return list(numpy.array(classes).tolist())


def class_output(call: NetworkCall, classes: list[Any]) -> str:
    names = [name for name, shape in call.shapes.items() if shape == (len(classes),)]
    if len(names) != 1 or LABEL in call.shapes:
        raise InvalidRequest(
            f"`classes` needs exactly one output with {len(classes)} columns and none called '{LABEL}', but the outputs "
            f"for one row have the shapes {call.shapes}; correct the list, or push a function that computes the label"
        )
    return names[0]
