//! Validation errors in documents, each with the path of its field.

use std::fmt::Display;

use serde_json::Value;

use crate::suggestions::did_you_mean_if_similar;

/// Pairs of a field's former and current name. A capture's `keep` and a rollout's `enrolment` are still read, and
/// the other former names are refused.
const RENAMED: [(&str, &str); 5] = [
    ("artefact", "artifact"),
    ("enrolment", "enrollment"),
    ("factors", "explanations"),
    ("keep", "passThrough"),
    ("keep", "retention"),
];

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{path}: {problem}")]
pub struct FieldError {
    /// Path of the field, such as `spec.gates[0].errorRate.max`.
    pub path: String,
    /// Describes the problem. The text follows the path in a message.
    pub problem: String,
    pub kind: FieldErrorKind,
}

/// The mistakes that a reader of documents treats specially.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FieldErrorKind {
    Missing,
    Other,
}

impl FieldError {
    pub fn new(path: impl Into<String>, problem: impl Into<String>) -> Self {
        Self { path: path.into(), problem: problem.into(), kind: FieldErrorKind::Other }
    }

    fn missing(path: impl Into<String>) -> Self {
        Self { kind: FieldErrorKind::Missing, ..Self::new(path, "is missing") }
    }

    /// The error for a `name` at `path` that is not among the known names.
    fn unknown(path: String, name: &str, known: &[&str]) -> Self {
        if known.is_empty() {
            return Self::new(path, "is not known here: this object has no fields");
        }
        let current_name =
            |name: &str| RENAMED.into_iter().find(|(former, now)| *former == name && known.contains(now));
        if let Some((former, now)) = current_name(name) {
            return Self::new(path, format!("`{former}` is now `{now}`"));
        }

        let known = Vec::from_iter(known.iter().copied().filter(|field| current_name(field).is_none()));
        let suggestion = did_you_mean_if_similar(name, known.iter().copied()).unwrap_or_default();
        Self::new(path, format!("is not known here; expected one of {}{suggestion}", known.join(", ")))
    }

    /// The error for an object that has a field twice, which only a former name makes possible.
    fn twice(path: &str, name: &str) -> Self {
        let former = RENAMED.into_iter().find(|(_, now)| *now == name).map_or(name, |(former, _)| former);
        Self::new(path, format!("has both `{name}` and `{former}`, two names of one field; remove one"))
    }

    /// Prefixes the error's path with `path`, the value's location in its parent, such as `gates` or `[0]`.
    pub fn with_path_prefix(mut self, path: &str) -> Self {
        let is_field = !self.path.is_empty() && !self.path.starts_with('[') && !path.is_empty();
        self.path = format!("{path}{}{}", if is_field { "." } else { "" }, self.path);
        self
    }
}

/// For deserializers that put the path before the error themselves, with [`FieldError::with_path_prefix`].
impl serde::de::Error for FieldError {
    fn custom<T: Display>(problem: T) -> Self {
        Self::new("", problem.to_string())
    }

    fn missing_field(name: &'static str) -> Self {
        Self::missing(name)
    }

    fn duplicate_field(name: &'static str) -> Self {
        Self::twice("", name)
    }

    fn unknown_field(name: &str, known: &'static [&'static str]) -> Self {
        Self::unknown(String::new(), name, known)
    }
}

/// Describes a value in an error message.
pub fn describe_value(value: &Value) -> String {
    match value {
        Value::Null => "empty".to_owned(),
        Value::String(text) => format!("'{text}'"),
        Value::Array(_) => "a list".to_owned(),
        Value::Object(_) => "an object".to_owned(),
        other => other.to_string(),
    }
}
