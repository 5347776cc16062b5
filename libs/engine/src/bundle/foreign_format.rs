//! Recognises files that are not ONNX by their first bytes (the head), and explains how to push or convert them. A file
//! that might be ONNX is left to the ONNX parser.

use std::path::Path;

use super::zip_names::zip_names;

/// Length of the head that [`recognise`] takes.
pub const HEAD_BYTES: usize = 4_096;
/// Maximum number of characters of a text file that a message shows.
const TEXT_CHARS_DISPLAYED: usize = 60;

/// The advice for a PyTorch file, with the lines that load it.
macro_rules! pytorch {
    ($loading:literal) => {
        concat!(
            "a PyTorch file; load it in Python, and push the network with the client:\n\n",
            $loading,
            "\nstarling_client.connect().push(\"NAME\", net, sample=X)  # X has rows like those of the training\n\n",
            "Or make ONNX of the model with `torch.onnx.export`, or push a folder with the file and this model.py:\n\n",
            "import torch\n",
            $loading,
            "\nsample = torch.zeros(2, 4).numpy()  # rows like real ones\n",
            "def predict(rows):\n    with torch.inference_mode():\n        return net(torch.from_numpy(rows))"
        )
    };
}

const PYTORCH: &str = pytorch!(
    "net = torch.load(\"model.pt\", weights_only=False).eval()  # for a state dict: net = YourClass().eval(); net.load_state_dict(torch.load(\"model.pt\"))"
);
const TORCH_SCRIPT: &str =
    pytorch!("net = torch.jit.load(\"model.pt\").eval()  # in PyTorch 2.16: torch.jit._serialization.load");
const TORCH_EXPORT: &str =
    pytorch!("net = torch.export.load(\"model.pt2\").module()  # exported with a dynamic batch size");
const KERAS: &str = "a Keras file; make ONNX of it with `model.export(\"model.onnx\", format=\"onnx\")`, or push a folder with the file and this model.py:

import keras, numpy
net = keras.saving.load_model(\"model.keras\", compile=False)
sample = numpy.zeros((2, *net.input_shape[1:]), \"float32\")  # rows like real ones
def predict(rows):
    return net.predict_on_batch(rows)";
const CATBOOST_JSON: &str = "a CatBoost model in JSON; push the file that this saves:

from catboost import CatBoost
CatBoost().load_model(\"model.json\", format=\"json\").save_model(\"model.cbm\")";
/// CatBoost sorts its keys, and writes `ctr_data` only for categorical features.
const CATBOOST_FIRST_KEYS: [&str; 2] = ["\"ctr_data\"", "\"features_info\""];
const PICKLE: &str =
    "a Python pickle, as pickle and joblib write it; push that file itself, without ONNX around it";
pub(super) const SAVED_MODEL: &str = "a TensorFlow SavedModel; make ONNX of its folder with \
     `python -m tf2onnx.convert --saved-model FOLDER --output model.onnx`";
/// Beginning of the pointer that Git LFS puts in place of a large file.
pub(super) const LFS_POINTER: &[u8] = b"version https://git-lfs";
const WEB_PAGE: &str = "a web page, perhaps one that asks for a login; download the file itself \
     (on Hugging Face its address has /resolve/ instead of /blob/)";

/// Formats that begin with a magic number. The protobuf of a model cannot begin with any of them.
const MAGIC_NUMBERS: &[(&[u8], &str)] = &[
    (LFS_POINTER, "a pointer of Git LFS to the file; fetch that with `git lfs pull`"),
    (b"\x89HDF\r\n\x1a\n", KERAS),
    (b"\x1f\x8b", "compressed by gzip; unpack it first"),
    (b"BZh", "compressed by bzip2; unpack it first"),
    (b"\xfd7zXZ\0", "compressed by xz; unpack it first"),
    (b"\x28\xb5\x2f\xfd", "compressed by zstd; unpack it first"),
    (b"GGUF", "a GGUF file of llama.cpp; make ONNX of the model from which it was made"),
    // The headers of zlib, with which joblib compresses pickles.
    (b"\x78\x01", PICKLE),
    (b"\x78\x5e", PICKLE),
    (b"\x78\x9c", PICKLE),
    (b"\x78\xda", PICKLE),
];
/// Formats whose magic number is at offset 4.
const MAGIC_NUMBERS_AT_4: &[(&[u8], &str)] = &[
    (b"TFL3", "a TensorFlow Lite model; make ONNX of it with `python -m tf2onnx.convert --tflite FILE`"),
    (b"ORTM", "in ONNX Runtime's own format; push the .onnx file from which it was made"),
];
/// Magic number of pickles that `torch.save` wrote before it wrote ZIP archives.
const PYTORCH_MAGIC: &[u8] = b"\x8a\x0al\xfc\x9cF\xf9 j\xa8P\x19";
/// Longest header that safetensors allows.
pub(super) const SAFETENSORS_HEADER_BYTES_MAX: u64 = 100_000_000;

/// Describes the format and what to do, as a text that follows "is". Returns `None` if the file may be a
/// model. Only a ZIP archive is read beyond its head. Blocking.
pub fn recognise(file: &Path, head: &[u8]) -> Option<String> {
    let known = |what: &str| Some(what.to_owned());
    if head.is_empty() {
        return known("empty; copy or download it again");
    }
    if head.len() > 1 && head.iter().all(|byte| *byte == 0) {
        return known("full of zeros, as after an interrupted download; download it again");
    }
    let mut matches_at_start = MAGIC_NUMBERS.iter().filter(|(magic, _)| head.starts_with(magic));
    let matches_at_4 = |(magic, _): &&(&[u8], _)| head.get(4..).is_some_and(|rest| rest.starts_with(magic));
    if let Some((_, what)) = matches_at_start.next().or_else(|| MAGIC_NUMBERS_AT_4.iter().find(matches_at_4))
    {
        return known(what);
    }
    match head {
        [b'P', b'K', 3, 4, ..] => known(zip_archive(&zip_names(file))),
        // A pickle starts with the opcode 0x80 and its protocol version.
        [0x80, 2..=5, ..] if is_pytorch(head) => known(PYTORCH),
        [0x80, 2..=5, ..] => known(PICKLE),
        _ if is_safetensors(head) => known(
            "a safetensors file, which has the weights of a model and not the model; push the whole folder of \
             a text embedding model, classifier or reranker, and add a model.py that loads any other model",
        ),
        _ if is_saved_model(head) => known(SAVED_MODEL),
        _ => text(head),
    }
}

/// Like [`recognise`], but only for the files of PyTorch and Keras.
pub(super) fn recognise_network(file: &Path, head: &[u8]) -> Option<String> {
    recognise(file, head).filter(|what| [PYTORCH, TORCH_SCRIPT, TORCH_EXPORT, KERAS].contains(&what.as_str()))
}

/// Whether `torch.save` wrote this pickle. From protocol 4 on, the opcode 0x95 and an 8-byte frame length precede the
/// magic number.
pub(super) fn is_pytorch(pickle: &[u8]) -> bool {
    let offset = if pickle.get(2) == Some(&0x95) { 11 } else { 2 };
    pickle.get(offset..).is_some_and(|rest| rest.starts_with(PYTORCH_MAGIC))
}

/// Whether this is the head of an ordinary pickle with a tensor, which PyTorch stores with its magic number.
pub(super) fn is_pickle_with_tensor(head: &[u8]) -> bool {
    matches!(head, [0x80, 2..=5, ..]) && !is_pytorch(head) && contains_bytes(head, PYTORCH_MAGIC)
}

fn zip_archive(names: &[String]) -> &'static str {
    let has = |file: &str| names.iter().any(|name| name.rsplit('/').next() == Some(file));
    if names.is_empty() {
        return "a ZIP archive whose end is missing; copy or download it again";
    }
    if has("archive_format") || has("serialized_exported_program.json") {
        return TORCH_EXPORT;
    }
    if has("data.pkl") && has("version") {
        return if has("constants.pkl") { TORCH_SCRIPT } else { PYTORCH };
    }
    if has("model.weights.h5") || has("model.weights.npz") {
        return KERAS;
    }
    "a ZIP archive; unpack it and push the .onnx file that is in it"
}

/// A safetensors file begins with the length of a JSON object, and the object.
fn is_safetensors(head: &[u8]) -> bool {
    let Some((length, rest)) = head.split_first_chunk() else { return false };
    rest.starts_with(b"{") && u64::from_le_bytes(*length) <= SAFETENSORS_HEADER_BYTES_MAX
}

/// A SavedModel begins with schema version 1 and a graph. At that position, an ONNX model has the name of its
/// producer.
fn is_saved_model(head: &[u8]) -> bool {
    let Some(graph) = head.strip_prefix(b"\x08\x01\x12") else { return false };
    // Skip the graph's length, a varint. The graph then begins with 0x0a, the tag of its field 1.
    let after_length = graph.iter().skip_while(|byte| **byte >= 0x80).nth(1);
    after_length == Some(&0x0a)
}

/// Describes a text file. Returns `None` for a model, which has control characters from its first field on.
fn text(head: &[u8]) -> Option<String> {
    let head = head.strip_prefix(b"\xef\xbb\xbf").unwrap_or(head);
    let text = match std::str::from_utf8(head) {
        Ok(text) => text,
        // The head ends within a character.
        Err(error) if error.error_len().is_none() => {
            std::str::from_utf8(head.get(..error.valid_up_to())?).ok()?
        }
        Err(_) => return None,
    };
    if text.chars().any(|character| character.is_control() && !character.is_whitespace()) {
        return None;
    }
    let text = text.trim();
    if text.starts_with('<') && text.to_lowercase().contains("<html") {
        return Some(WEB_PAGE.to_owned());
    }
    let members = text.strip_prefix('{').unwrap_or_default().trim_start();
    if CATBOOST_FIRST_KEYS.into_iter().any(|key| members.starts_with(key)) {
        return Some(CATBOOST_JSON.to_owned());
    }
    let first_line: String =
        text.lines().next().unwrap_or_default().chars().take(TEXT_CHARS_DISPLAYED).collect();
    Some(format!("a text that begins with '{first_line}'; push the .onnx file, or the folder of a model.py"))
}

fn contains_bytes(head: &[u8], magic: &[u8]) -> bool {
    head.windows(magic.len()).any(|window| window == magic)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_other_kinds_are_named_with_the_way_to_onnx() {
        let cases: &[(&[u8], &str)] = &[
            (b"", "empty"),
            (&[0; 100], "full of zeros"),
            (b"version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 133\n", "`git lfs pull`"),
            (b"\x80\x04\x95\xd2\x01\0\0\0\0\0\0\x8c\x18sklearn.linear_model", "push that file itself"),
            (b"\x78\x9c\x95\x55", "joblib"),
            (b"\x80\x02\x8a\x0al\xfc\x9cF\xf9 j\xa8P\x19.\x80\x02M", "the file and this model.py"),
            (b"\x80\x04\x95\x0d\0\0\0\0\0\0\0\x8a\x0al\xfc\x9cF\xf9 j\xa8P\x19.", "net.load_state_dict"),
            (b"PK\x03\x04\x14\0\0\0\0\0archive/data.pkl", "a ZIP archive whose end is missing"),
            (b"\x89HDF\r\n\x1a\n\0", "a Keras file"),
            (b"\x60\0\0\0\0\0\0\0{\"weight\":{\"dtype\"", "a safetensors file"),
            (b"\x08\x01\x12\xf5\x9c\x04\x0a\x8e\x1c\x12", "a TensorFlow SavedModel"),
            (b"\x1c\0\0\0TFL3\x14", "a TensorFlow Lite model"),
            (b"\x28\0\0\0ORTM\0", "ONNX Runtime's own format"),
            (b"\x1f\x8b\x08\0", "compressed by gzip"),
            (b"GGUF\x03", "llama.cpp"),
            (b"\n<!DOCTYPE html>\n<html lang=\"en\">", "/resolve/"),
            (b"\xef\xbb\xbf<HTML><head>", "a web page"),
            (b"{\n  \"features_info\":\n    {", "save_model(\"model.cbm\")"),
            (b"{\"ctr_data\": {", "a CatBoost model in JSON"),
            (b"Entry not found\n", "a text that begins with 'Entry not found'"),
            (b"{\"error\": \"Unauthorized\"}", "a text that begins with '{\"error\": \"Unauthorized\"}'"),
            // The head ends within the last character.
            (&"modè".as_bytes()[..4], "a text that begins with 'mod'"),
        ];
        for (head, expected) in cases {
            let what = recognise(Path::new(""), head).unwrap_or_default();
            assert!(what.contains(expected), "{head:?}: '{what}' should contain '{expected}'");
        }
    }

    #[test]
    fn what_may_be_a_model_is_left_to_the_runtime() {
        let cases: &[&[u8]] = &[
            // IR version and producer, as written by PyTorch, skl2onnx and the first exporters.
            b"\x08\x08\x12\x07pytorch\x1a\x05",
            b"\x08\x0a\x12\x08skl2onnx\x1a\x06",
            b"\x08\x01\x12\x07CNTK 2.",
            // A model that begins with the graph.
            b"\x3a\x50\x0a\x0f\x0a\x01x\x12\x01y\x22\x04Relu",
            b"\xde\xad\xbe\xef",
        ];
        for head in cases {
            assert_eq!(recognise(Path::new(""), head), None, "{head:?}");
        }
    }
}
