//! A field of a manifest that takes a string or a list of strings.

use schemars::JsonSchema;
use serde::Deserialize;

// The manifest deserializer in `reader.rs` recognises this type by its name.
/// A string, or a list of strings.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub struct OneOrMany(Strings);

#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "must be a string or a list of strings")]
#[schemars(inline)]
enum Strings {
    One(String),
    Many(Vec<String>),
}

impl OneOrMany {
    pub fn as_slice(&self) -> &[String] {
        match &self.0 {
            Strings::One(one) => std::slice::from_ref(one),
            Strings::Many(many) => many,
        }
    }

    pub fn all(&self) -> Vec<String> {
        self.as_slice().to_vec()
    }
}
