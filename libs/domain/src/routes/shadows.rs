//! Shadows: versions that get copies of requests, and whose responses reach no client.

use serde::Serialize;

use super::super::{FeatureLevel, Ordinal, PartsPerMillion};
use super::rules::Condition;
use crate::codec::{Decode, Encode};

/// Feature level from which a comparison can have [`Agreement::Ignore`].
pub const IGNORED_OUTPUTS_SINCE: FeatureLevel = FeatureLevel::new(19);
pub const SHADOWS_MAX: usize = 8;
/// Maximum number of outputs for which a shadow has a comparison of their own.
pub const COMPARED_OUTPUTS_MAX: usize = 64;

/// Comparison of one output of the shadow with the live one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Agreement {
    /// The bytes must be equal.
    Exact,
    /// Each number must be within one of two distances from the live one.
    Tolerance {
        /// Absolute distance, in units of 10⁻⁹.
        absolute_nano: u64,
        /// Distance relative to the live number, in units of 10⁻⁹.
        relative_nano: u64,
    },
    /// The greatest number of each row must be at the same position.
    TopOne,
    /// Rows are compared as distributions, by their total variation distance.
    Distance {
        /// Largest accepted distance.
        max: PartsPerMillion,
    },
    /// The output is not compared, and either version may be without it.
    Ignore,
}

impl Agreement {
    /// The default distances of [`Self::Tolerance`].
    pub const ABSOLUTE_NANO: u64 = 1_000;
    pub const RELATIVE_NANO: u64 = 1_000_000;
}

/// Comparison of two responses. They agree if every output agrees.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct Comparison {
    /// Comparisons by output name, sorted by name.
    pub outputs: Vec<(String, Agreement)>,
    /// Comparison for all other outputs. [`Agreement::TopOne`] here stands for the rule that suits each output.
    pub others: Agreement,
}

impl Comparison {
    pub fn rule_for(&self, output: &str) -> Agreement {
        let own = self.outputs.iter().find(|(name, _)| name == output);
        own.map_or(self.others, |(_, agreement)| *agreement)
    }

    pub fn has_default_rule(&self, output: &str) -> bool {
        self.others == Agreement::TopOne && self.outputs.iter().all(|(name, _)| name != output)
    }

    pub(crate) fn ignores_outputs(&self) -> bool {
        self.others == Agreement::Ignore || self.outputs.iter().any(|(_, rule)| *rule == Agreement::Ignore)
    }
}

/// A version that gets copies of requests.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct Shadow<V = Ordinal> {
    /// Unique among the shadows of a route.
    pub version: V,
    /// Share of the requests matched by `when` that is copied. Each request is sampled independently of its routing
    /// key.
    pub portion: PartsPerMillion,
    /// Conditions that must all hold; if empty, every request matches.
    pub when: Vec<Condition>,
    pub comparison: Comparison,
}

impl<V> Shadow<V> {
    /// Copies the shadow, with another reference to its version.
    pub fn for_version<W>(&self, version: W) -> Shadow<W> {
        Shadow {
            version,
            portion: self.portion,
            when: self.when.clone(),
            comparison: self.comparison.clone(),
        }
    }
}
