//! Finds files in a model's folder that look like parts of the model, and that would not run: a handler of another
//! server, a saved transformer, or the real model next to a transformer. It searches bytes, and loads nothing.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use flate2::read::{GzDecoder, ZlibDecoder};
use regex::bytes::Regex;
use serde_json::{Map, Value};

use super::foreign_format::{HEAD_BYTES, recognise_network};
use super::python_form::{CODE_BYTES_MAX, head, library_of_step};
use super::{
    BundleError, FolderKind, IGNORE_FILE, IgnoreRules, Library, ModelFiles, PythonModelFormat, STEPS_OPTION,
    is_keyword_step, python_files, split_step,
};
use crate::mlserver::{SETTINGS_FILE, SETTINGS_OPTION};

/// A pickle that names no library in this many bytes is data.
const PICKLE_HEAD_BYTES: u64 = 64 << 10;
/// A pipeline's model may follow a large vocabulary, so this much is searched for it.
pub(super) const PICKLE_BYTES_MAX: u64 = 64 << 20;

macro_rules! pattern {
    ($name:ident = $($part:literal)+) => {
        static $name: LazyLock<Regex> =
            LazyLock::new(|| Regex::new(concat!("(?m-u)", $($part),+)).expect("the pattern is valid"));
    };
}

// SageMaker, Azure ML, LitServe, BentoML, KServe, and Flask or FastAPI.
pattern!(HANDLER = r"^def (predict|input|output|transform)_fn\("
    r"|^def init\((?s:.*)^def run\(|^def run\((?s:.*)^def init\("
    r"|^class \w+\(.*LitAPI|^@bentoml\.service|bentoml\.Service\("
    r"|^(from|import) kserve\b(?s:.*)^class \w+\(.*Model"
    r"|^(from|import) (flask|fastapi)\b(?s:.*)^\s*@\w+\.(route|api_route|get|post)\(");
pattern!(MODULE = r"(sklearn|category_encoders|feature_engine|xgboost|lightgbm|catboost|imblearn|statsmodels"
    r"|prophet|torch|keras|tensorflow)\.[a-z_][a-z0-9_.]*");
pattern!(PREPROCESSING = r"^(sklearn\.(preprocessing|impute|feature_extraction|feature_selection|decomposition)"
    r"|category_encoders|feature_engine)");
pattern!(CONTAINER = r"^sklearn\.(pipeline|compose\._column_transformer|utils|base)");
pattern!(TRANSFORMER_NAME = r"(?i)(scaler|encoder|vectori[sz]er)[^/]*$");
pattern!(STATISTIC_NAME = r"(?i)(^|[^a-z])(means?|stds?|scales?)([^a-z/][^/]*)?\.npy$");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    Handler,
    MlServerClass,
    Transformer,
    /// An array with the means or scales of the features.
    Statistic,
    Model,
}

/// `options` are those of the packed version. Blocking.
pub(super) fn check(
    folder: &Path,
    options: &Map<String, Value>,
    has_own_steps: bool,
) -> Result<(), BundleError> {
    let listed = options.get(STEPS_OPTION).and_then(Value::as_array);
    let format = PythonModelFormat::new(folder).ok().flatten();
    let loads_its_own_files = options.contains_key(SETTINGS_OPTION)
        || listed.is_none() && (format == Some(PythonModelFormat::Code) || folder.join("MLmodel").is_file());
    if loads_its_own_files {
        return Ok(());
    }
    // A folder of which only the graph is packed may have files that cannot be listed.
    let Ok(listing) = python_files(folder, FolderKind::Project(&IgnoreRules::new(folder)?)) else {
        return Ok(());
    };
    let mut files = listing.files;

    let steps = match (listed, format) {
        (Some(listed), _) => listed.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
        (None, Some(PythonModelFormat::File(_, file))) => Vec::from_iter(name_of(&file)),
        (None, _) => Vec::from_iter(ModelFiles::at(folder).ok().and_then(|files| name_of(&files.model))),
    };
    let last = remove_served(&mut files, &steps);
    let only_transforms = last.is_some_and(|(name, file)| part_in(&name, &file) == Some(Part::Transformer));
    let waives_handlers = has_own_steps && listed.is_some();

    // Hidden folders hold the copies that tools make.
    files.retain(|name, _| !name.split('/').any(|part| part.starts_with('.')));
    let unused = files.iter().filter_map(|(name, file)| Some((name, part_in(name, file)?)));
    let mut refused = unused.filter(|(_, part)| match part {
        Part::Handler | Part::MlServerClass => !waives_handlers,
        Part::Transformer | Part::Statistic => true,
        Part::Model => only_transforms,
    });
    let Some((first, part)) = refused.next() else { return Ok(()) };
    let others = refused.filter(|(_, other)| *other == part).map(|(name, _)| name.as_str());
    let names = Vec::from_iter([first.as_str()].into_iter().chain(others.take(7)));
    Err(BundleError::NoModel(refusal(part, &names, &steps.join(","))))
}

fn refusal(part: Part, names: &[&str], steps: &str) -> String {
    let listed = names.join(", ");
    let as_steps = names.join(",");
    let (what, remedy) = match part {
        Part::Handler => (
            "a handler of another server",
            "write a model.py that does the same, as docs/guides/deploy/other-servers.md shows".to_owned(),
        ),
        Part::MlServerClass => ("which names a class", "use `starling model import-mlserver`".to_owned()),
        Part::Statistic => ("which may scale the features", "write a model.py that applies it".to_owned()),
        Part::Transformer => (
            "a saved transformer",
            format!("name all steps in their order, as in `--steps {as_steps},{steps}`, or write a model.py"),
        ),
        Part::Model => (
            "a model, although what it would serve only transforms",
            format!("name all steps in their order, as in `--steps {steps},{as_steps}`, or write a model.py"),
        ),
    };
    format!(
        "Starling would not use {listed}, {what}. If predictions need it, {remedy}. Otherwise add the line `{}` to \
         {IGNORE_FILE}",
        names[0]
    )
}

fn name_of(file: &Path) -> Option<String> {
    Some(file.file_name()?.to_str()?.to_owned())
}

/// Removes the files that the steps name, also those in a step's folder, and returns the last step's file.
fn remove_served(files: &mut BTreeMap<String, PathBuf>, steps: &[String]) -> Option<(String, PathBuf)> {
    let all = files.clone();
    let mut last = None;
    for step in steps.iter().filter(|step| !is_keyword_step(step)) {
        let step = step.trim_start_matches("./");
        let name = split_step(step, |name| all.contains_key(name)).map(|(name, _)| name);
        let prefix = format!("{}/", step.split('#').next().unwrap_or(step).trim_end_matches('/'));
        // `#KEY` is an entry of the only pickle at the top.
        let is_served =
            |it: &str| Some(it) == name || it.starts_with(&prefix) || prefix == "/" && !it.contains('/');
        files.retain(|it, file| !is_served(it) || name.is_none() && part_in(it, file) == Some(Part::Handler));
        last = name.and_then(|name| Some((name.to_owned(), all.get(name)?.clone())));
    }
    last
}

/// `None` for data, training scripts and files that cannot be read.
fn part_in(name: &str, file: &Path) -> Option<Part> {
    if name.ends_with(".py") {
        return HANDLER.is_match(&head(file, CODE_BYTES_MAX).ok()?).then_some(Part::Handler);
    }
    if name.rsplit('/').next() == Some(SETTINGS_FILE) {
        let settings: Value = serde_json::from_slice(&head(file, CODE_BYTES_MAX).ok()?).ok()?;
        return (!settings["implementation"].as_str()?.starts_with("mlserver"))
            .then_some(Part::MlServerClass);
    }
    if STATISTIC_NAME.is_match(name.as_bytes()) {
        return Some(Part::Statistic);
    }
    let start = head(file, HEAD_BYTES as u64).ok()?;
    if name.ends_with(".onnx") || recognise_network(file, &start).is_some() {
        return Some(Part::Model);
    }
    if library_of_step(file).ok()?? != Library::Joblib {
        return Some(Part::Model);
    }
    match pickle_head(file, &start, PICKLE_HEAD_BYTES) {
        Some(bytes) if part_by_modules(&bytes)? == Part::Model => Some(Part::Model),
        Some(_) => part_by_modules(&pickle_head(file, &start, PICKLE_BYTES_MAX)?),
        None => TRANSFORMER_NAME.is_match(name.as_bytes()).then_some(Part::Transformer),
    }
}

/// The first bytes of a plain, zlib or gzip pickle. `None` for other forms.
pub(super) fn pickle_head(file: &Path, start: &[u8], bytes_max: u64) -> Option<Vec<u8>> {
    let file = File::open(file).ok()?;
    let reader: Box<dyn Read> = match start {
        [0x80, ..] => Box::new(file),
        [0x78, ..] => Box::new(ZlibDecoder::new(file)),
        [0x1f, 0x8b, ..] => Box::new(GzDecoder::new(file)),
        _ => return None,
    };
    let mut bytes = Vec::new();
    reader.take(bytes_max).read_to_end(&mut bytes).ok()?;
    // Compressed text is no pickle, whatever it mentions.
    Some(if bytes.starts_with(&[0x80]) { bytes } else { Vec::new() })
}

fn part_by_modules(pickle: &[u8]) -> Option<Part> {
    let modules = MODULE.find_iter(pickle).map(|it| it.as_bytes()).filter(|it| !CONTAINER.is_match(it));
    let mut modules = modules.peekable();
    modules.peek()?;
    Some(if modules.all(|it| PREPROCESSING.is_match(it)) { Part::Transformer } else { Part::Model })
}
