//! Turns the arguments `scaler.pkl model.pkl` or `all.pkl#scaler all.pkl#model` into a folder with the option `steps`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_json::json;
use starling_engine::bundle::{OPTIONS_FILE, STEPS_OPTION, is_word_step, split_step};
use tempfile::TempDir;

use super::CliError;

pub struct StepFiles {
    /// It has links to the files.
    pub folder: TempDir,
    /// The file of each step, as the user has named it.
    #[cfg_attr(not(feature = "tables"), expect(dead_code, reason = "only `starling run` reads it"))]
    pub files: Vec<String>,
    /// The arguments.
    pub name: String,
}

impl StepFiles {
    /// `None` if the only argument is no entry of a file. `has_option` says whether `--steps` is given too.
    pub fn of(arguments: &[PathBuf], has_option: bool) -> Result<Option<Self>, CliError> {
        let texts: Vec<_> = arguments.iter().map(|argument| argument.to_string_lossy()).collect();
        let split: Vec<_> =
            texts.iter().map(|text| split_step(text, |file| Path::new(file).is_file())).collect();
        if matches!(split[..], [] | [None | Some((_, ""))]) || matches!(arguments, [only] if only.exists()) {
            return Ok(None);
        }
        if has_option {
            return Err(CliError::Local(
                "the arguments name the steps already; leave --steps out".to_owned(),
            ));
        }
        let cannot =
            |error: std::io::Error| CliError::Local(format!("the steps cannot be put together: {error}"));
        let (mut by_name, mut steps, mut files) = (BTreeMap::new(), Vec::new(), Vec::new());
        for (text, split) in texts.iter().zip(split) {
            if split.is_none() && is_word_step(text) {
                steps.push(text.to_string());
                continue;
            }
            let (file, rest) = split.ok_or_else(|| {
                CliError::Local(format!(
                    "{text} is no file; several arguments are the pickles of a pipeline's steps"
                ))
            })?;
            let own = Path::new(file).file_name().unwrap_or_default().to_string_lossy();
            let path = Path::new(file).canonicalize().map_err(cannot)?;
            // Files of one name get numbered folders.
            let (mut name, mut number) = (own.to_string(), 1);
            while name == OPTIONS_FILE || *by_name.entry(name.clone()).or_insert_with(|| path.clone()) != path
            {
                number += 1;
                name = format!("{number}/{own}");
            }
            steps.push(format!("{name}{rest}"));
            files.push(file.to_owned());
        }
        let folder = tempfile::tempdir().map_err(cannot)?;
        for (name, path) in by_name {
            let link = folder.path().join(name);
            link.parent().map(std::fs::create_dir_all).transpose().map_err(cannot)?;
            std::os::unix::fs::symlink(path, link).map_err(cannot)?;
        }
        let options = json!({ STEPS_OPTION: steps }).to_string();
        std::fs::write(folder.path().join(OPTIONS_FILE), options).map_err(cannot)?;
        Ok(Some(Self { folder, files, name: texts.join(" ") }))
    }
}
