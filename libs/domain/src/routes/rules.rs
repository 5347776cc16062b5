//! Rules: they send requests with certain parameters or metadata to a certain version.

use serde::Serialize;

use super::super::{Ordinal, PartsPerMillion, RuleName};
use crate::codec::{Decode, Encode};

pub const RULES_MAX: usize = 64;
/// Maximum number of conditions of one rule or shadow.
pub const CONDITIONS_MAX: usize = 8;
/// Maximum number of strings in one [`Test::In`].
pub const TEXTS_MAX: usize = 64;
/// Maximum number of bytes in a name, a text or a pattern.
pub const TEXT_BYTES_MAX: usize = 256;

/// The part of a request that a condition examines.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Attribute {
    /// Name of a request parameter.
    Parameter(String),
    /// Name of gRPC metadata or of an HTTP header, in lower case.
    Metadata(String),
}

/// Test for the value of an attribute. A request without the attribute fails every test.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Test {
    Equals(String),
    /// The value must be one of these strings.
    In(Vec<String>),
    /// The value must contain a match for this pattern. The pattern is checked where it is entered, and not
    /// here: binaries may differ in which patterns they compile, and all must fold the same log. A pattern
    /// that does not compile matches nothing.
    Matches(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct Condition {
    pub attribute: Attribute,
    pub test: Test,
}

/// Sends the matching requests, or a share of them, to one version, whatever the weights are. If several
/// rules match, the first one applies.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct Rule<V = Ordinal> {
    /// Unique within a route. The name also salts the hash for `portion`.
    pub name: RuleName,
    /// Conditions that must all hold; if empty, every request matches.
    pub when: Vec<Condition>,
    /// Share of the matching requests to which the rule applies, chosen by hash of the routing key.
    pub portion: PartsPerMillion,
    pub version: V,
}

impl<V> Rule<V> {
    /// Copies the rule, with another reference to its version.
    pub fn for_version<W>(&self, version: W) -> Rule<W> {
        Rule { name: self.name.clone(), when: self.when.clone(), portion: self.portion, version }
    }
}

/// Returns the first limit that the conditions exceed, with its name.
pub(in super::super) fn too_large(conditions: &[Condition]) -> Option<(&'static str, usize)> {
    if conditions.len() > CONDITIONS_MAX {
        return Some(("the number of conditions of a rule or shadow", CONDITIONS_MAX));
    }
    let texts = |condition: &Condition| match &condition.test {
        Test::Equals(text) | Test::Matches(text) => vec![text.len()],
        Test::In(texts) => texts.iter().map(String::len).collect(),
    };
    for condition in conditions {
        let (Attribute::Parameter(name) | Attribute::Metadata(name)) = &condition.attribute;
        let lengths = texts(condition);
        if lengths.len() > TEXTS_MAX {
            return Some(("the number of texts of one condition", TEXTS_MAX));
        }
        if name.len() > TEXT_BYTES_MAX || lengths.iter().any(|length| *length > TEXT_BYTES_MAX) {
            return Some(("the length of a name or text of a condition, in bytes,", TEXT_BYTES_MAX));
        }
    }
    None
}
