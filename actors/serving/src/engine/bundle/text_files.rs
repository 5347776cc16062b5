//! Finds the files of a model that reads texts. They lie in a folder as Hugging Face and
//! sentence-transformers save it:
//!
//! ```text
//! config.json            kind of the model
//! model.safetensors      its weights; not needed beside model.onnx or onnx/model.onnx
//! tokenizer.json         how texts become tokens; older folders have vocab.txt
//! modules.json           what follows the graph, with a folder for each step, such as 1_Pooling
//! starling.json          what the other files leave open
//! ```

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{BundleError, MODEL, ModelFiles, check_whole, lies_with};
use crate::{python_json, text_file};

pub(crate) const CONFIG: &str = "config.json";
pub(crate) const WEIGHTS: &str = "model.safetensors";
pub(crate) const TOKENIZER: &str = "tokenizer.json";
pub(crate) const VOCABULARY: &str = "vocab.txt";
pub(crate) const MODULES: &str = "modules.json";
/// Other files that say how texts are read. All of them may be missing.
const SETTINGS: [&str; 5] = [
    "tokenizer_config.json",
    MODULES,
    "sentence_bert_config.json",
    "config_sentence_transformers.json",
    "starling.json",
];
/// Folder in which repositories keep their ONNX files.
const GRAPHS_FOLDER: &str = "onnx";
/// Weights in formats that are not read here.
const OTHER_WEIGHTS: [&str; 2] = ["pytorch_model.bin", "model.safetensors.index.json"];
/// Largest file beside the weights. Tokenizers for many languages take 17 MiB.
const TEXT_BYTES_MAX: u64 = 64 << 20;

/// The files of one model, after all checks.
#[derive(Debug)]
pub(crate) struct TextFiles {
    /// Graph with its external data; `None` if it has to be written from the configuration.
    pub graph: Option<ModelFiles>,
    /// Folder of the golden samples.
    pub folder: PathBuf,
    /// All other files, by their names in the folder.
    pub others: BTreeMap<String, PathBuf>,
}

impl TextFiles {
    /// Blocking.
    ///
    /// # Errors
    /// A file is a link that leads out of the folder, or is not all there, or there are no weights.
    pub(crate) fn at(path: &Path) -> Result<Self, BundleError> {
        let Some(TextFolder { folder, graph }) = TextFolder::of(path) else {
            return Err(BundleError::NoModel("a model that reads texts is a folder".to_owned()));
        };
        let graph = graph.map(|graph| ModelFiles::beside(&graph)).transpose()?;
        let mut names: Vec<String> =
            [CONFIG, TOKENIZER].into_iter().chain(SETTINGS).map(str::to_owned).collect();
        if !folder.join(TOKENIZER).is_file() {
            names.push(VOCABULARY.to_owned());
        }
        if graph.is_none() {
            names.push(WEIGHTS.to_owned());
        }
        names.extend(files_of_steps(&folder)?);
        let mut others = BTreeMap::new();
        for name in names.into_iter().filter(|name| folder.join(name).exists()) {
            let refuse =
                |reason: String| BundleError::NoModel(format!("the folder has the file '{name}', {reason}"));
            let file = lies_with(&folder.join(CONFIG), &folder, Path::new(&name)).map_err(refuse)?;
            check_whole(&file, 0).map_err(refuse)?;
            let path = folder.join(&name);
            others.insert(name, path);
        }
        if graph.is_none() && !others.contains_key(WEIGHTS) {
            return Err(BundleError::NoModel(format!(
                "the folder has no {WEIGHTS} and no {MODEL}; save the model again with `save_pretrained`, or make ONNX \
                 of it with `optimum-cli export onnx --model FOLDER OUTPUT`"
            )));
        }
        Ok(Self { graph, folder, others })
    }

    /// Reads a text file; `None` if the folder does not have it. Blocking. The error names the file.
    pub(crate) fn text(&self, name: &str) -> Result<Option<String>, String> {
        let read = |path: &PathBuf| read(path).map_err(|error| format!("{name} cannot be read: {error}"));
        self.others.get(name).map(read).transpose()
    }

    /// Reads a JSON file like [`Self::text`].
    pub(crate) fn json<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, String> {
        let parse = |text: String| parse(&text).map_err(|error| format!("{name} cannot be read: {error}"));
        self.text(name)?.map(parse).transpose()
    }
}

/// Whether the path is a model that reads texts: its folder, or a graph in the folder `onnx` of it. Blocking.
pub(super) fn is_text_model(path: &Path) -> bool {
    let Some(TextFolder { folder, graph }) = TextFolder::of(path) else { return false };
    let Some(config) = read(&folder.join(CONFIG)).ok().and_then(|text| parse::<Config>(&text).ok()) else {
        return false;
    };
    let has = |names: &[&str]| names.iter().any(|name| folder.join(name).is_file());
    let found = Found {
        graph: graph.is_some(),
        tokenizer: has(&[TOKENIZER, VOCABULARY]),
        weights: has(&[WEIGHTS]) || has(&OTHER_WEIGHTS),
        modules: has(&[MODULES]),
    };
    config.reads_texts(found)
}

/// The folder that a path stands for, and the graph in it.
struct TextFolder {
    folder: PathBuf,
    /// The graph that was named or, if the path is a folder, the one that is not quantised.
    graph: Option<PathBuf>,
}

impl TextFolder {
    /// Returns `None` for a file that is not in a folder `onnx`. It is served as it is, whatever lies beside
    /// it.
    fn of(path: &Path) -> Option<Self> {
        if path.is_dir() {
            let graphs = [path.join(MODEL), path.join(GRAPHS_FOLDER).join(MODEL)];
            let graph = graphs.into_iter().find(|graph| graph.is_file());
            return Some(Self { folder: path.to_owned(), graph });
        }
        let graph = std::path::absolute(path).ok()?;
        let folder = graph.parent().filter(|graphs| graphs.ends_with(GRAPHS_FOLDER))?.parent()?.to_owned();
        Some(Self { folder, graph: Some(graph) })
    }
}

/// Files beside `config.json` that decide how a folder is served.
#[derive(Debug, Clone, Copy)]
struct Found {
    graph: bool,
    tokenizer: bool,
    weights: bool,
    modules: bool,
}

/// Fields of `config.json` that tell models for texts from others.
#[derive(Deserialize)]
struct Config {
    architectures: Option<Vec<String>>,
    vocab_size: Option<u64>,
}

impl Config {
    /// A graph without a tokenizer takes tokens, as its callers expect.
    fn reads_texts(&self, found: Found) -> bool {
        let architecture = self.architectures.as_ref().and_then(|all| all.first());
        let is_one =
            |kinds: &[&str]| architecture.is_some_and(|name| kinds.iter().any(|kind| name.ends_with(kind)));
        // A graph of such a model gives words, unless it was made for sentence-transformers.
        let is_encoder = match is_one(&["ForMaskedLM", "ForPreTraining"]) {
            true => !found.graph || found.modules,
            false if is_one(&["LMHeadModel"]) => false,
            false => architecture.is_none() || is_one(&["Model", "ForSequenceClassification"]),
        };
        let is_complete = if found.graph { found.tokenizer } else { found.weights };
        self.vocab_size.is_some() && is_encoder && is_complete
    }
}

/// Names of the files in folders such as `2_Dense`, in which sentence-transformers keeps the steps after the
/// graph.
fn files_of_steps(folder: &Path) -> Result<Vec<String>, BundleError> {
    let read = |error| BundleError::io(folder, error);
    let mut files = Vec::new();
    for entry in std::fs::read_dir(folder).map_err(read)? {
        let name = entry.map_err(read)?.file_name().to_string_lossy().into_owned();
        if name.starts_with(|first: char| first.is_ascii_digit()) && name.contains('_') {
            files.extend([CONFIG, WEIGHTS].map(|file| format!("{name}/{file}")));
        }
    }
    Ok(files)
}

fn read(path: &Path) -> Result<String, String> {
    text_file::read_file(path, TEXT_BYTES_MAX).map_err(|error| error.to_string())
}

fn parse<T: DeserializeOwned>(json: &str) -> Result<T, String> {
    python_json::from_slice(json.as_bytes()).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn the_configuration_and_what_lies_beside_it_tell_models_for_texts_from_others() {
        let none = Found { graph: false, tokenizer: false, weights: false, modules: false };
        let (weights, graph) =
            (Found { weights: true, ..none }, Found { graph: true, tokenizer: true, ..none });
        let bert = r#"{"architectures": ["BertModel"], "vocab_size": 9}"#;
        let words = r#"{"architectures": ["MPNetForMaskedLM"], "vocab_size": 9}"#;
        let cases = [
            (bert, weights, true),
            (bert, graph, true),
            (words, weights, true),
            (words, Found { modules: true, ..graph }, true),
            (r#"{"architectures": ["BertForSequenceClassification"], "vocab_size": 9}"#, graph, true),
            (r#"{"architectures": null, "vocab_size": 9}"#, weights, true),
            // The callers of these graphs send tokens.
            (bert, Found { graph: true, ..weights }, false),
            (words, graph, false),
            (r#"{"architectures": ["BertForTokenClassification"], "vocab_size": 9}"#, graph, false),
            (r#"{"architectures": ["GPT2LMHeadModel"], "vocab_size": 9}"#, graph, false),
            (r#"{"architectures": ["ViTModel"]}"#, graph, false),
            (bert, Found { tokenizer: true, ..none }, false),
            ("{}", graph, false),
        ];
        for (config, found, expected) in cases {
            let config_read: Config = serde_json::from_str(config).unwrap();
            assert_eq!(config_read.reads_texts(found), expected, "{config} {found:?}");
        }
    }
}
