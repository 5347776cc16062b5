"""Writes FOLDER/onnx/model.onnx for a text model, and checks the graph against PyTorch.

`starling model export-onnx` runs this program with the user's Python, so that the transformers that saved the folder
also reads it. Arguments: FOLDER, `embedding` or `auto`, and `trust-code` or `no-code`.
"""

import contextlib
import importlib
import inspect
import json
import sys
import tempfile
import warnings
from pathlib import Path
from typing import Any

PACKAGES = ("torch", "transformers", "onnx", "onnxruntime")
OPERATORS_VERSION = 17
# Largest difference between the graph and PyTorch, relative to the largest number of the output.
TOLERANCE = 1e-3
# The check uses more tokens than the trace and than usual attention windows, to find lengths that became constants.
TRACED_TOKENS = 7
CHECKED_TOKENS = 300


def library(name: str) -> Any:
    try:
        return importlib.import_module(name)
    except ImportError as error:
        sys.exit(f"{sys.executable} cannot import {name} ({error}); run `pip install {' '.join(PACKAGES)}`")


def encoder_folder(folder: Path) -> Path:
    """Early versions of sentence-transformers keep the transformer in a subfolder."""
    modules = folder / "modules.json"
    inner = folder / str(json.loads(modules.read_text())[0]["path"]) if modules.is_file() else folder
    return inner if (inner / "config.json").is_file() else folder


def load(folder: Path, task: str, trust_code: bool) -> tuple[Any, bool]:
    """Returns the model, and whether it is a classifier."""
    transformers = library("transformers")
    if "auto_map" in json.loads((folder / "config.json").read_text()) and not trust_code:
        print("config.json names code of its own (auto_map), which runs only with --trust-code", file=sys.stderr)
    config = transformers.AutoConfig.from_pretrained(folder, trust_remote_code=trust_code)
    architecture = (config.architectures or [""])[0]
    classifies = architecture.endswith("ForSequenceClassification") and task != "embedding"
    loader = transformers.AutoModelForSequenceClassification if classifies else transformers.AutoModel
    if architecture.endswith("EncoderModel"):
        loader = getattr(transformers, architecture, loader)
    model, report = loader.from_pretrained(
        folder, attn_implementation="eager", trust_remote_code=trust_code, output_loading_info=True
    )
    missing = sorted(name for name in report["missing_keys"] if classifies or not name.startswith("pooler."))
    if missing:
        sys.exit(f"the weights lack {missing[0]}, so the graph would contain random numbers")
    if model.config.is_encoder_decoder and not classifies and hasattr(model, "get_encoder"):
        model = model.get_encoder()
    model.config.use_cache = False
    return model.float().eval(), classifies


def make_masks_traceable() -> None:
    """transformers 4.53 to 4.57 build causal masks with vmap, which cannot be traced. Broadcasting gives the same."""
    masking: Any = sys.modules.get("transformers.masking_utils")
    if not library("transformers").__version__.startswith("4.") or not hasattr(masking, "TransformGetItemToIndex"):
        return

    def broadcast(mask: Any) -> Any:
        def on_grid(texts: Any, heads: Any, queries: Any, keys: Any) -> Any:
            grid = mask(texts[:, None, None, None], heads[:, None, None], queries[:, None], keys)
            return grid.expand(texts.shape[0], heads.shape[0], queries.shape[0], keys.shape[0])

        return on_grid

    masking._vmap_for_bhqkv = broadcast
    masking.TransformGetItemToIndex = contextlib.nullcontext


def sample(config: Any, names: list[str], lengths: list[int]) -> dict[str, Any]:
    """Returns the inputs for made-up texts of these lengths, padded on the right as Starling pads them."""
    torch = library("torch")
    positions = torch.arange(max(lengths)).expand(len(lengths), -1)
    ends = torch.tensor(lengths)[:, None]
    ids = torch.randint(min(5, config.vocab_size - 1), config.vocab_size, positions.shape)
    # Some classifiers read the state of the end-of-sequence token, which each text must have once.
    if isinstance(end := getattr(config, "eos_token_id", None), int) and end < config.vocab_size:
        ids = ids.masked_fill(ids == end, end - 1).masked_fill(positions == ends - 1, end)
    mask = positions < ends
    inputs = {
        "input_ids": ids.masked_fill(~mask, getattr(config, "pad_token_id", None) or 0),
        "attention_mask": mask.long(),
        "token_type_ids": ((positions > 2) & mask).long(),
    }
    return {name: inputs[name] for name in names}


def export(folder: Path, task: str, trust_code: bool) -> None:
    torch, _, _, onnxruntime = (library(name) for name in PACKAGES)
    torch.manual_seed(0)
    model, classifies = load(encoder_folder(folder), task, trust_code)
    make_masks_traceable()
    config = model.config
    names = ["input_ids", "attention_mask"]
    if "token_type_ids" in inspect.signature(model.forward).parameters and getattr(config, "type_vocab_size", 0) > 1:
        names.append("token_type_ids")
    output = "logits" if classifies else "last_hidden_state"

    def forward(module: Any, *tensors: Any) -> Any:
        return module.model(**dict(zip(names, tensors, strict=True)), return_dict=True)[output]

    module = type("Exported", (torch.nn.Module,), {"forward": forward})()
    module.model = model
    can_pad = not classifies or getattr(config, "pad_token_id", None) is not None
    traced = sample(config, names, [TRACED_TOKENS, 4] if can_pad else [TRACED_TOKENS])
    longest = min(CHECKED_TOKENS, getattr(config, "max_position_embeddings", CHECKED_TOKENS) - 2)
    axes = {name: {0: "batch", 1: "tokens"} for name in [*names, output]} | {"logits": {0: "batch"}}
    with tempfile.TemporaryDirectory(dir=folder, prefix=".export-") as scratch, torch.no_grad():
        graph = str(Path(scratch) / "model.onnx")
        torch.onnx.export(
            module.eval(),
            tuple(traced.values()),
            graph,
            input_names=names,
            output_names=[output],
            dynamic_axes={name: axes[name] for name in [*names, output]},
            opset_version=OPERATORS_VERSION,
            dynamo=False,
        )
        session = onnxruntime.InferenceSession(graph, providers=["CPUExecutionProvider"])
        for lengths in ([3], [5, longest, longest // 2] if can_pad else [longest]):
            inputs = sample(config, names, lengths)
            expected = module(*inputs.values())
            [given] = session.run([output], {spec.name: inputs[spec.name].numpy() for spec in session.get_inputs()})
            difference = (torch.from_numpy(given) - expected).abs()
            largest = float((difference if classifies else difference[inputs["attention_mask"].bool()]).max())
            if not largest <= TOLERANCE * max(1.0, float(expected.abs().max())):
                sys.exit(f"the graph differs from PyTorch by {largest:.3g}; serve the model with a model.py")
        (folder / "onnx").mkdir(exist_ok=True)
        for file in Path(scratch).iterdir():
            file.replace(folder / "onnx" / file.name)


if __name__ == "__main__":
    # The tracer warns about every length that it reads. The comparison with PyTorch shows whether that matters.
    warnings.simplefilter("ignore")
    export(Path(sys.argv[1]), sys.argv[2], sys.argv[3] == "trust-code")
