//! What a load has found out about a model, grouped by where users see it.

use serde::Deserialize;

use crate::error::bounded;

/// Maximum length of each list from a model's process.
const NOTES_MAX: usize = 16;
/// The first words of the runner's fault about a fallback. Nodes of the last release send them too.
const FALLBACK: &str = "This version does not load in the environment that its files describe";

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Notes {
    /// Reasons why the model may predict wrongly, each with its remedy. A push refuses such a model, but a stored
    /// version must still load. `starling status` shows them, and local commands print them as warnings.
    pub faults: Vec<String>,
    /// Advice that completes "for more speed,". A push prints it in one line.
    pub speed: Vec<String>,
    /// Facts that only `starling describe version` shows.
    pub details: Vec<String>,
}

impl Notes {
    pub(crate) const NONE: &Self = &Self { faults: Vec::new(), speed: Vec::new(), details: Vec::new() };

    /// Limits the number and the length of notes that a model's process has written.
    pub(crate) fn bounded(self) -> Self {
        let limit = |texts: Vec<String>| texts.into_iter().take(NOTES_MAX).map(bounded).collect();
        let Self { faults, speed, details } = self;
        Self { faults: limit(faults), speed: limit(speed), details: limit(details) }
    }

    /// Whether the version runs with other packages than its files ask for.
    pub fn has_fallen_back(&self) -> bool {
        self.faults.iter().any(|fault| Self::is_fallback(fault))
    }

    pub fn is_fallback(fault: &str) -> bool {
        fault.starts_with(FALLBACK)
    }

    /// The advice on speed as one sentence.
    pub fn speed_note(&self) -> Option<String> {
        (!self.speed.is_empty()).then(|| format!("for more speed, {}", self.speed.join("; and ")))
    }
}
