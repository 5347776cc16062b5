//! `--pooling` and `--prompt` of `starling model push`: what a folder with a model for texts leaves open. It
//! goes to the node as the file `starling.json` in the folder.

use std::io::Write;
use std::path::Path;

use clap::Args;
use clap::builder::PossibleValuesParser;
use serde_json::{Map, Value};
use tempfile::NamedTempFile;

use super::{CliError, text_input};

/// Name of the file in the folder of a model.
pub const FILE: &str = "starling.json";
/// Prompt of requests that name none.
const DEFAULT: &str = "default";

#[derive(Debug, Default, Args)]
pub struct TextSettingsArgs {
    /// For a text model: how token embeddings are pooled, if its folder does not specify it
    #[arg(long, value_parser = PossibleValuesParser::new(["mean", "cls", "max", "lasttoken"]))]
    pub pooling: Option<String>,
    /// For a text model: a prefix for requests with this prompt_name, such as query='query: '. The name
    /// `default` applies to all other requests. May be repeated
    #[arg(long, value_name = "NAME=TEXT", value_parser = prompt)]
    pub prompt: Vec<(String, String)>,
}

fn prompt(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, prompt)) if !name.is_empty() => Ok((name.to_owned(), prompt.to_owned())),
        _ => Err("must be NAME=TEXT, such as query='query: '".to_owned()),
    }
}

impl TextSettingsArgs {
    pub fn are_absent(&self) -> bool {
        self.pooling.is_none() && self.prompt.is_empty()
    }

    /// Writes a file with these settings and the others of `known`, the file that the folder has.
    pub fn write(&self, known: Option<&Path>) -> Result<NamedTempFile, CliError> {
        let known = match known {
            Some(path) => serde_json::from_str(&text_input::read(path)?)
                .map_err(|error| CliError::Local(format!("{}: {error}", path.display())))?,
            None => Map::new(),
        };
        let settings = Value::Object(self.added_to(known)).to_string();
        let written = NamedTempFile::new().and_then(|mut file| {
            file.write_all(settings.as_bytes())?;
            Ok(file)
        });
        written.map_err(|error| CliError::Local(format!("no temporary file can be written: {error}")))
    }

    /// The flags have the last word.
    fn added_to(&self, mut settings: Map<String, Value>) -> Map<String, Value> {
        if let Some(pooling) = &self.pooling {
            settings.insert("pooling".to_owned(), Value::from(pooling.as_str()));
        }
        if self.prompt.is_empty() {
            return settings;
        }
        let mut prompts = match settings.remove("prompts") {
            Some(Value::Object(prompts)) => prompts,
            _ => Map::new(),
        };
        for (name, prompt) in &self.prompt {
            prompts.insert(name.clone(), Value::from(prompt.as_str()));
            if name == DEFAULT {
                settings.insert("default_prompt_name".to_owned(), Value::from(DEFAULT));
            }
        }
        settings.insert("prompts".to_owned(), Value::Object(prompts));
        settings
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use serde_json::json;

    use super::*;

    #[test]
    fn flags_are_added_to_what_the_folder_says() {
        let prompts = ["query=query: ", "default=a=b"].map(|text| prompt(text).unwrap()).to_vec();
        let flags = TextSettingsArgs { pooling: Some("cls".to_owned()), prompt: prompts };
        let known = tempfile::NamedTempFile::new().unwrap();
        let text = r#"{"pooling": "mean", "normalize": false, "prompts": {"query": "", "passage": "p: "}}"#;
        std::fs::write(known.path(), text).unwrap();
        let written = flags.write(Some(known.path())).unwrap();
        let settings: Value =
            serde_json::from_str(&std::fs::read_to_string(written.path()).unwrap()).unwrap();
        assert_eq!(
            settings,
            json!({
                "pooling": "cls",
                "normalize": false,
                "prompts": {"query": "query: ", "passage": "p: ", "default": "a=b"},
                "default_prompt_name": "default",
            })
        );
        assert!(prompt("=a").is_err() && prompt("query: ").is_err());
    }
}
