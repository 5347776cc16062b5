//! Mistakes in documents, each with the path of its field.

use std::fmt::Display;

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::aliases::alias_of;
use crate::suggestions::did_you_mean;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{path}: {problem}")]
pub struct FieldError {
    /// Path of the field, such as `spec.gates[0].errorRate.max`.
    pub path: String,
    /// The mistake, in words that follow the path.
    pub problem: String,
    pub kind: FieldErrorKind,
}

/// The mistakes that a reader of documents treats specially.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FieldErrorKind {
    Missing,
    /// The field needs a string, and has a value of another type.
    ExpectedString,
    Other,
}

impl FieldError {
    pub fn new(path: impl Into<String>, problem: impl Into<String>) -> Self {
        Self { path: path.into(), problem: problem.into(), kind: FieldErrorKind::Other }
    }

    fn missing(path: impl Into<String>) -> Self {
        Self { kind: FieldErrorKind::Missing, ..Self::new(path, "is missing") }
    }

    /// Says that `name`, which stands at `path`, is not among the known names.
    fn unknown(path: String, name: &str, known: &[&str]) -> Self {
        if known.is_empty() {
            return Self::new(path, "is not known here: nothing is to be said here");
        }
        let meant = did_you_mean(name, known.iter().copied());
        Self::new(path, format!("is not known here; known are {}{meant}", known.join(", ")))
    }

    /// Says that an object has a field twice, which only an alias makes possible.
    fn twice(path: &str, released: &str) -> Self {
        let alias = alias_of(released).unwrap_or(released);
        Self::new(path, format!("has both `{alias}` and `{released}`, two names of one field; remove one"))
    }

    /// Returns the error as the object or list sees it that has the value at `place`, such as `gates` or `[0]`.
    pub fn below(mut self, place: &str) -> Self {
        let is_field = !self.path.is_empty() && !self.path.starts_with('[') && !place.is_empty();
        self.path = format!("{place}{}{}", if is_field { "." } else { "" }, self.path);
        self
    }
}

/// For deserializers that put the path before the error themselves, with [`FieldError::below`].
impl serde::de::Error for FieldError {
    fn custom<T: Display>(problem: T) -> Self {
        Self::new("", problem.to_string())
    }

    fn missing_field(name: &'static str) -> Self {
        Self::missing(alias_of(name).unwrap_or(name))
    }

    fn duplicate_field(name: &'static str) -> Self {
        Self::twice("", name)
    }

    fn unknown_field(name: &str, known: &'static [&'static str]) -> Self {
        Self::unknown(String::new(), name, known)
    }
}

/// Describes a value in an error message.
pub fn shown(value: &Value) -> String {
    match value {
        Value::Null => "empty".to_owned(),
        Value::String(text) => format!("'{text}'"),
        Value::Array(_) => "a list".to_owned(),
        Value::Object(_) => "an object".to_owned(),
        other => other.to_string(),
    }
}

/// Reads a document as `T`, which must refuse unknown fields.
pub(super) fn read<T: DeserializeOwned>(document: Value) -> Result<T, FieldError> {
    serde_path_to_error::deserialize(document).map_err(|error| {
        let path = error.path().to_string();
        from_serde(&path, &error.into_inner().to_string())
    })
}

/// Rewrites an error of serde. The names that serde expects stand only in its text, in backticks.
fn from_serde(path: &str, text: &str) -> FieldError {
    if text.ends_with("expected map with a single key") {
        return FieldError::new(path, "must name one thing, and names none or several");
    }
    // The only untagged type is a string or a list of strings.
    if text.ends_with("expected a string") || text.contains("untagged enum") {
        return FieldError { kind: FieldErrorKind::ExpectedString, ..FieldError::new(path, text) };
    }
    let mut words = text.split('`').skip(1).step_by(2);
    let below = |word: &str| match path {
        "." => word.to_owned(),
        _ if path.ends_with(&format!(".{word}")) || path == word => path.to_owned(),
        _ => format!("{path}.{word}"),
    };
    let Some(word) = words.next() else { return FieldError::new(path, text) };
    if text.starts_with("missing field") {
        return FieldError::missing(below(word));
    }
    if text.starts_with("duplicate field") {
        return FieldError::twice(path, word);
    }
    if !text.starts_with("unknown field") && !text.starts_with("unknown variant") {
        return FieldError::new(path, text);
    }
    let known: Vec<&str> = words.collect();
    FieldError::unknown(below(word), word, &known)
}
