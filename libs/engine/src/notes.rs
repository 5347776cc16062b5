//! What a load has found out about a model, grouped by where users see it.

use serde::Deserialize;

use crate::error::bounded;

/// Maximum length of each list from a model's process.
const NOTES_MAX: usize = 16;

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Notes {
    /// Reasons why the model may predict wrongly, each with its remedy. A push refuses such a model, but a stored
    /// version must still load. `starling status` shows them.
    pub faults: Vec<String>,
    /// Advice that completes "for more speed,". A push prints it in one line.
    pub speed: Vec<String>,
    /// Facts that only `starling describe version` shows.
    pub details: Vec<String>,
    /// Doubts that a push prints.
    pub warnings: Vec<String>,
}

impl Notes {
    pub(crate) const NONE: &Self =
        &Self { faults: Vec::new(), speed: Vec::new(), details: Vec::new(), warnings: Vec::new() };

    /// Limits the number and the length of notes that a model's process has written.
    pub(crate) fn bounded(self) -> Self {
        let limit = |texts: Vec<String>| texts.into_iter().take(NOTES_MAX).map(bounded).collect();
        let Self { faults, speed, details, warnings } = self;
        Self {
            faults: limit(faults),
            speed: limit(speed),
            details: limit(details),
            warnings: limit(warnings),
        }
    }

    /// The notes that a command prints as warnings.
    pub fn warnings(&self) -> impl Iterator<Item = &String> {
        self.faults.iter().chain(&self.warnings)
    }

    /// The advice on speed as one sentence.
    pub fn speed_note(&self) -> Option<String> {
        (!self.speed.is_empty()).then(|| format!("for more speed, {}", self.speed.join("; and ")))
    }
}
