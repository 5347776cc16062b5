//! Turns the arguments `scaler.pkl model.pkl` or `all.pkl#scaler all.pkl#model` into a folder with the option
//! `steps`. Steps are the models and transformers of a pipeline, in the order in which they run.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use serde_json::json;
use starling_connectors::sources::ModelSource;
use starling_engine::bundle::private_files::NAMED_STEPS_RULES;
use starling_engine::bundle::{
    BundleError, Contents, IGNORE_FILE, ModelFiles, ModelKind, OPTIONS_FILE, STEPS_OPTION, is_keyword_step,
    split_step, step_kind,
};
use tempfile::TempDir;

use super::push_from::{self, LocalCopy};
use crate::CliError;

/// Arguments that are steps, before anything is fetched.
pub struct StepArguments(Vec<Argument>);

struct Argument {
    /// The file, folder or source, as the user has named it. Empty for a built-in step such as `dense`, whose
    /// keyword is in `suffix`.
    location: String,
    /// The text after the location, such as `#scaler`.
    suffix: String,
    /// Where the step is downloaded from. `None` for a local or built-in step.
    source: Option<ModelSource>,
}

pub struct StepFiles {
    /// A temporary folder with links to the files.
    pub folder: TempDir,
    /// The file of each step, as the user has named it.
    #[cfg_attr(
        not(feature = "tables"),
        expect(dead_code, reason = "only `starling model compile` reads it")
    )]
    pub files: Vec<String>,
    /// The arguments, for messages.
    pub name: String,
    /// Keeps the downloaded files that the links point to.
    _fetched: Vec<LocalCopy>,
}

impl Argument {
    fn parse(text: &str) -> Result<Self, CliError> {
        let word = || is_keyword_step(text).then_some(("", text));
        let folder = || split_step(text, |name| Path::new(name).is_dir());
        if let Some((location, suffix)) = split_file(text).or_else(word).or_else(folder) {
            return Ok(Self { location: location.to_owned(), suffix: suffix.to_owned(), source: None });
        }
        let (location, suffix) = text.split_at(text.find('#').unwrap_or(text.len()));
        let source = push_from::source_in(Path::new(location))?.ok_or_else(|| {
            CliError::Local(format!("{text} is not a file; several arguments are the steps of a pipeline"))
        })?;
        Ok(Self { location: location.to_owned(), suffix: suffix.to_owned(), source: Some(source) })
    }

    /// Returns the step's name in the gathered folder. It comes from the argument and not from a temporary download
    /// path, so that equal pushes have equal digests.
    fn file_name(&self) -> String {
        let mut location = self.location.as_str();
        if self.source.is_some() {
            // Keeps the last segment of the address, without `?query` and `@revision`.
            let path = location.split('?').next().unwrap_or_default().trim_end_matches('/');
            location =
                path.rsplit(['/', ':']).next().and_then(|last| last.split('@').next()).unwrap_or_default();
        }
        Path::new(location)
            .file_name()
            .map_or_else(|| "model".to_owned(), |name| name.to_string_lossy().into_owned())
    }
}

fn split_file(text: &str) -> Option<(&str, &str)> {
    split_step(text, |file| Path::new(file).is_file())
}

impl StepArguments {
    /// Returns `None` for a single argument, unless it selects an entry of a file, as `all.pkl#model` does.
    /// `has_steps_flag` indicates whether `--steps` is given too.
    pub fn parse(arguments: &[PathBuf], has_steps_flag: bool) -> Result<Option<Self>, CliError> {
        match arguments {
            [] => Ok(None),
            [only] if only.exists() || split_file(&only.to_string_lossy()).is_none() => Ok(None),
            _ if has_steps_flag => {
                Err(CliError::Local("the arguments name the steps already; leave --steps out".to_owned()))
            }
            _ => {
                let parsed = arguments.iter().map(|argument| Argument::parse(&argument.to_string_lossy()));
                Ok(Some(Self(parsed.collect::<Result<_, _>>()?)))
            }
        }
    }

    /// The file, folder or source of each step that has one.
    pub fn locations(&self) -> Vec<String> {
        self.0
            .iter()
            .map(|argument| argument.location.clone())
            .filter(|location| !location.is_empty())
            .collect()
    }

    /// Fetches the sources, and links all files into one folder.
    pub async fn gather(&self, trust_code: bool) -> Result<LocalCopy, CliError> {
        let mut links = BTreeMap::new();
        let mut steps = Vec::new();
        let mut names = Vec::new();
        let mut fetched = Vec::new();
        for argument in &self.0 {
            let Argument { location, suffix, source } = argument;
            if location.is_empty() {
                steps.push(suffix.clone());
                names.push(suffix.clone());
                continue;
            }

            let copy = match source {
                Some(source) => Box::pin(push_from::fetch_step(source, trust_code)).await?,
                None => LocalCopy::at(Path::new(location)),
            };
            let name = argument.file_name();
            let files =
                files_of(&copy.path, &name).map_err(|error| CliError::Local(format!("{copy}: {error}")))?;
            let prefix = add_links(&mut links, &files).map_err(cannot_gather)?;
            steps.push(format!("{}{suffix}", prefix.join(name).display()));
            names.push(format!("{copy}{suffix}"));
            fetched.push(copy);
        }

        let folder = write_folder(&links, &steps).map_err(cannot_gather)?;
        Ok(LocalCopy::from_steps(StepFiles {
            folder,
            files: self.locations(),
            name: names.join(" "),
            _fetched: fetched,
        }))
    }
}

fn cannot_gather(error: impl std::fmt::Display) -> CliError {
    CliError::Local(format!("the steps cannot be put together: {error}"))
}

/// The files of the step at `path`, as pairs of the link's name in the folder and its target.
fn files_of(path: &Path, name: &str) -> Result<Vec<(PathBuf, PathBuf)>, BundleError> {
    Ok(match step_kind(path)? {
        Some(ModelKind::Text) => Contents::text_step_files(path)?
            .into_iter()
            .map(|(inner, file)| (Path::new(name).join(inner), file))
            .collect(),
        Some(ModelKind::Onnx) => {
            let files = ModelFiles::next_to(path)?;
            // `paths` lists the external weight files first, and the model last.
            files.external.iter().cloned().chain([name.into()]).zip(files.paths()).collect()
        }
        _ if path.is_dir() => {
            return Err(BundleError::NoModel(
                "it is not a file, and only a text model's folder can be a step".to_owned(),
            ));
        }
        _ => vec![(name.into(), path.to_owned())],
    })
}

/// Adds the files of one step to `links`, and returns the subfolder that they go into. That path is empty, unless
/// one of their names is taken; then it is `2`, `3` and so on.
fn add_links(links: &mut BTreeMap<PathBuf, PathBuf>, files: &[(PathBuf, PathBuf)]) -> io::Result<PathBuf> {
    let resolve = |(name, file): &(PathBuf, PathBuf)| Ok((name.clone(), file.canonicalize()?));
    let files = files.iter().map(resolve).collect::<io::Result<Vec<_>>>()?;
    let is_free = |prefix: &Path| {
        files.iter().all(|(name, file)| {
            let link = prefix.join(name);
            link != Path::new(OPTIONS_FILE) && links.get(&link).is_none_or(|known| known == file)
        })
    };
    let mut prefix = PathBuf::new();
    let mut number = 1;
    while !is_free(&prefix) {
        number += 1;
        prefix = number.to_string().into();
    }
    links.extend(files.into_iter().map(|(name, file)| (prefix.join(name), file)));
    Ok(prefix)
}

fn write_folder(links: &BTreeMap<PathBuf, PathBuf>, steps: &[String]) -> io::Result<TempDir> {
    let folder = tempfile::tempdir()?;
    std::fs::write(folder.path().join(OPTIONS_FILE), json!({ STEPS_OPTION: steps }).to_string())?;
    std::fs::write(folder.path().join(IGNORE_FILE), NAMED_STEPS_RULES)?;
    for (name, file) in links {
        let link = folder.path().join(name);
        link.parent().map(std::fs::create_dir_all).transpose()?;
        std::os::unix::fs::symlink(file, link)?;
    }
    Ok(folder)
}
