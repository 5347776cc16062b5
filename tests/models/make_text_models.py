"""Makes tiny models that read texts, in folders as Hugging Face has them, under testdata/texts/.

    pip install numpy
    python3 tests/models/make_text_models.py

The folders are committed, so the tests need neither Python nor a download. Weights are sines and not random: a
second run changes nothing. The tests compare with what sentence-transformers and transformers answer for these folders.
"""

import json
import struct
from pathlib import Path

import numpy as np

TEXTS = Path(__file__).parent / "testdata/texts"
WORDS = "[PAD] [UNK] [CLS] [SEP] [MASK] where is my parcel ##s ? late it . the cafe".split()
WIDTH, WIDE, HEADS, POSITIONS = 8, 12, 2, 40


def write_json(folder, name, content):
    path = TEXTS / folder / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(content, indent=1) + "\n")


def write_weights(folder, shapes, kind="F32"):
    """A safetensors file: the length of the header, the header, and the numbers of all tensors."""
    header, data = {}, b""
    for place, (name, shape) in enumerate(shapes.items()):
        numbers = np.sin(np.arange(np.prod(shape)) * 0.7 + place).reshape(shape) / 2
        if name.lower().endswith("norm.weight"):
            numbers += 1
        raw = numbers.astype({"F32": "<f4", "F16": "<f2"}[kind]).tobytes()
        header[name] = {"dtype": kind, "shape": shape, "data_offsets": [len(data), len(data) + len(raw)]}
        data += raw
    text = json.dumps({"__metadata__": {"format": "pt"}, **header}, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    path = TEXTS / folder / "model.safetensors"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(struct.pack("<Q", len(text)) + text + data)


def dense(name, given, taken):
    return {f"{name}.weight": [given, taken], f"{name}.bias": [given]}


def norm(name):
    return {f"{name}.weight": [WIDTH], f"{name}.bias": [WIDTH]}


def encoder(layer, query, key, value, attended, attended_norm, up, down, last_norm, prefix="", positions=POSITIONS, types=0):
    """Shapes of an encoder with one layer, by the names that its kind gives to the tensors."""
    shapes = {
        "embeddings.word_embeddings.weight": [len(WORDS), WIDTH],
        "embeddings.position_embeddings.weight": [positions, WIDTH],
        **({"embeddings.token_type_embeddings.weight": [types, WIDTH]} if types else {}),
        **norm("embeddings.LayerNorm"),
    }
    for part in (query, key, value, attended):
        shapes |= dense(f"{layer}.0.{part}", WIDTH, WIDTH)
    shapes |= norm(f"{layer}.0.{attended_norm}")
    shapes |= dense(f"{layer}.0.{up}", WIDE, WIDTH) | dense(f"{layer}.0.{down}", WIDTH, WIDE)
    shapes |= norm(f"{layer}.0.{last_norm}")
    return {prefix + name: shape for name, shape in shapes.items()}


BERT = ["encoder.layer", *(f"attention.self.{part}" for part in ("query", "key", "value")), "attention.output.dense"]
BERT += ["attention.output.LayerNorm", "intermediate.dense", "output.dense", "output.LayerNorm"]
MPNET = ["encoder.layer", *(f"attention.attn.{part}" for part in "qkvo"), "attention.LayerNorm", *BERT[6:]]
DISTILBERT = ["transformer.layer", *(f"attention.{part}_lin" for part in ("q", "k", "v", "out")), "sa_layer_norm"]
DISTILBERT += ["ffn.lin1", "ffn.lin2", "output_layer_norm"]


def config(kind, architecture, **more):
    sizes = dict(hidden_size=WIDTH, num_hidden_layers=1, num_attention_heads=HEADS, intermediate_size=WIDE)
    common = dict(vocab_size=len(WORDS), hidden_act="gelu", layer_norm_eps=1e-5, pad_token_id=0)
    return {"architectures": [architecture], "model_type": kind, **sizes, **common, **more}


def tokenizer(marks):
    """As saved by a script that had cut texts and filled them up, which is to be left alone."""
    fixed = {"direction": "Right", "pad_to_multiple_of": None, "pad_id": 0, "pad_type_id": 0, "pad_token": "[PAD]"}
    special = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": False, "special": True}
    return {
        "version": "1.0",
        "truncation": {"direction": "Right", "max_length": 4, "strategy": "LongestFirst", "stride": 0},
        "padding": {"strategy": {"Fixed": 4}, **fixed},
        "added_tokens": [{"id": place, "content": word, **special} for place, word in enumerate(WORDS[:5])],
        "normalizer": {"type": "BertNormalizer", "clean_text": True, "handle_chinese_chars": True, "strip_accents": None, "lowercase": True},
        "pre_tokenizer": {"type": "BertPreTokenizer"},
        "post_processor": marks,
        "decoder": {"type": "WordPiece", "prefix": "##", "cleanup": True},
        "model": {
            "type": "WordPiece",
            "unk_token": "[UNK]",
            "continuing_subword_prefix": "##",
            "max_input_chars_per_word": 100,
            "vocab": {word: place for place, word in enumerate(WORDS)},
        },
    }


def write_tokenizer(folder):
    marks = {"type": "RobertaProcessing", "sep": ["[SEP]", 3], "cls": ["[CLS]", 2], "trim_offsets": True, "add_prefix_space": False}
    write_json(folder, "tokenizer.json", tokenizer(marks))
    write_json(folder, "tokenizer_config.json", {"tokenizer_class": "PreTrainedTokenizerFast", "pad_token": "[PAD]", "model_max_length": 512})


def vectors():
    """BERT as sentence-transformers saves it: the mean, a dense layer, the length 1; and prompts."""
    write_json("vectors", "config.json", config("bert", "BertModel", max_position_embeddings=POSITIONS, type_vocab_size=2))
    write_weights("vectors", encoder(*BERT, types=2))
    (TEXTS / "vectors/vocab.txt").write_text("\n".join(WORDS) + "\n")
    write_json("vectors", "tokenizer_config.json", {"do_lower_case": True, "model_max_length": 1e30, "tokenizer_class": "BertTokenizer"})
    write_json("vectors", "sentence_bert_config.json", {"max_seq_length": 12, "do_lower_case": False})
    write_json("vectors", "config_sentence_transformers.json", {"prompts": {"query": "where is ", "document": ""}, "default_prompt_name": None})
    steps = ["", "1_Pooling", "2_Dense", "3_Normalize"]
    kinds = ["Transformer", "Pooling", "Dense", "Normalize"]
    modules = [{"idx": place, "name": str(place), "path": path, "type": f"sentence_transformers.models.{kind}"} for place, (path, kind) in enumerate(zip(steps, kinds))]
    write_json("vectors", "modules.json", modules)
    write_json("vectors", "1_Pooling/config.json", {"word_embedding_dimension": WIDTH, "pooling_mode_cls_token": False, "pooling_mode_mean_tokens": True})
    write_json("vectors", "2_Dense/config.json", {"in_features": WIDTH, "out_features": 3, "bias": True, "activation_function": "torch.nn.modules.activation.Tanh"})
    write_weights("vectors/2_Dense", dense("linear", 3, WIDTH))


def labels():
    """A classifier on DistilBERT."""
    sizes = {"dim": WIDTH, "n_layers": 1, "n_heads": HEADS, "hidden_dim": WIDE, "activation": "gelu"}
    common = {"vocab_size": len(WORDS), "max_position_embeddings": POSITIONS, "pad_token_id": 0}
    kind = {"architectures": ["DistilBertForSequenceClassification"], "model_type": "distilbert"}
    names = {"id2label": {"0": "question", "1": "complaint", "2": "praise"}, "label2id": {"question": 0, "complaint": 1, "praise": 2}}
    write_json("labels", "config.json", {**kind, **sizes, **common, **names})
    head = dense("pre_classifier", WIDTH, WIDTH) | dense("classifier", 3, WIDTH)
    write_weights("labels", encoder(*DISTILBERT, prefix="distilbert.") | head)
    (TEXTS / "labels/vocab.txt").write_text("\n".join(WORDS) + "\n")


def relevance():
    """A reranker on RoBERTa, with weights of two bytes."""
    more = {"max_position_embeddings": POSITIONS + 1, "type_vocab_size": 1, "id2label": {"0": "LABEL_0"}, "label2id": {"LABEL_0": 0}}
    write_json("relevance", "config.json", config("roberta", "RobertaForSequenceClassification", **more))
    head = dense("classifier.dense", WIDTH, WIDTH) | dense("classifier.out_proj", 1, WIDTH)
    write_weights("relevance", encoder(*BERT, prefix="roberta.", positions=POSITIONS + 1, types=1) | head, "F16")
    write_tokenizer("relevance")


def distances():
    """MPNet, whose folder leaves the pooling open."""
    more = {"max_position_embeddings": POSITIONS + 2, "relative_attention_num_buckets": 32}
    write_json("distances", "config.json", config("mpnet", "MPNetForMaskedLM", **more))
    bias = {"encoder.relative_attention_bias.weight": [32, HEADS]}
    write_weights("distances", encoder(*MPNET, positions=POSITIONS + 2) | bias)
    write_tokenizer("distances")


if __name__ == "__main__":
    vectors()
    labels()
    relevance()
    distances()
