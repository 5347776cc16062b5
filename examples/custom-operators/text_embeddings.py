"""Writes sentences.onnx: a model from Hugging Face with its tokenizer before it, so that text goes in
and a normalised embedding comes out."""

import onnx
from huggingface_hub import hf_hub_download

REPOSITORY, FILE = "Xenova/all-MiniLM-L6-v2", "onnx/model_quantized.onnx"

model = onnx.load(hf_hub_download(REPOSITORY, FILE))
with open(hf_hub_download(REPOSITORY, "vocab.txt"), encoding="utf-8") as file:
    vocabulary = file.read()

opsets = f'"": {model.opset_import[0].version}, "ai.onnx.contrib": 1'
head = f"<ir_version: {model.ir_version}, opset_import: [{opsets}]>"
# BertTokenizer takes one text at a time. Longer ones than 256 tokens are cut, as this model was trained.
tokenizer = onnx.parser.parse_model(head + """
before (string[1] text) => (int64[1, n] ids, int64[1, n] types, int64[1, n] mask) {
    i, t, m = ai.onnx.contrib.BertTokenizer <do_lower_case = 1, strip_accents = 1, max_length = 256> (text)
    ids = Flatten <axis = 0> (i)
    types = Flatten <axis = 0> (t)
    mask = Flatten <axis = 0> (m)
}""")
tokenizer.graph.node[0].attribute.append(onnx.helper.make_attribute("vocab_file", vocabulary))
mean = onnx.parser.parse_model(head + """
after (float[1, n, 384] states) => (float[1, 384] embedding) {
    by_feature = Transpose <perm = [0, 2, 1]> (states)
    means = GlobalAveragePool (by_feature)
    flat = Flatten (means)
    embedding = LpNormalization (flat)
}""")

model.opset_import.append(onnx.helper.make_opsetid("ai.onnx.contrib", 1))
inputs = [("ids", "input_ids"), ("types", "token_type_ids"), ("mask", "attention_mask")]
model = onnx.compose.merge_models(tokenizer, model, inputs)
onnx.save(onnx.compose.merge_models(model, mean, [("last_hidden_state", "states")]), "sentences.onnx")
