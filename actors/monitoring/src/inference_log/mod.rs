//! The inference log, which stores predictions for SQL queries. A `Capture` resource declares which predictions of a
//! model are logged. They are first buffered in files on the node's disk, the journal. A separate process,
//! `starling record-work`, then writes these files to tables.
//!
//! ```text
//! request ──► logger ──► journal ──► files ──► starling record-work ──► Delta tables ──► SQL
//! ```

pub mod audited;
mod background_sampler;
mod backgrounds;
pub mod batch_entries;
pub mod batch_logs;
mod cases;
mod copies;
pub mod drift;
mod entry;
mod erased_rows;
mod erasure;
mod forwarding;
mod hashing;
pub mod input_gaps;
mod joined_rows;
pub mod journal;
mod labels;
mod list_rows;
mod losses;
mod named_tables;
pub mod names;
mod newest_rows;
pub mod node_log;
mod omissions;
mod peers;
pub mod quality;
pub mod replay;
mod resolved_rules;
pub mod retention;
pub mod stores;
mod table_choice;
mod table_writer;
pub mod unmatched_names;
mod upkeep;
pub mod upstream_rows;
pub mod worker_protocol;

pub use backgrounds::VersionBackground;
pub use cases::{LoggedCases, recorded_inputs, redacted_names};
pub use hashing::{HashKeys, Hasher, ensure_key, hash_keys};
pub use labels::FeedbackEntries;
pub use newest_rows::NewestRows;
pub use node_log::{InferenceLog, InferenceLogConfig};
pub use peers::PeerRecordService;
use schemars::JsonSchema;
use serde::Deserialize;
use starling_domain::handover::LOGGING_KIND;
use starling_domain::{PartsPerMillion, State};
use starling_resources::duration::ManifestDuration;
use starling_resources::signals::Unit;
use starling_resources::{FieldError, Kind, Subject};
use starling_serving::inference_log::{CaptureRules, KeyCapture};

pub use self::copies::handover::{HandoverError, LogHoldings};

/// If a measurement of drift or quality fails, or misses the predictions of a node, it is repeated after this many
/// journal flush intervals.
pub(crate) const INTERVALS_AFTER_FAILURE: u32 = 5;

/// Inference logging: which predictions of a model are logged. The resource has the name of its model.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Capture {
    /// Share of the predictions to log, such as `1%`. They are sampled by prediction id, so feedback can be
    /// joined to them.
    #[serde(default = "everything")]
    pub sample: String,
    /// Inputs, outputs and parameters that are never logged. Names are not case-sensitive.
    #[serde(default)]
    pub drop: Vec<String>,
    /// Inputs, outputs and parameters that are stored as keyed hashes. You can join on them, but not read
    /// them.
    #[serde(default)]
    pub hash: Vec<String>,
    /// Log the routing key too.
    #[serde(default)]
    pub key: Option<Key>,
    /// How long rows are kept, such as `90d`. Default: until they are deleted.
    #[serde(default, alias = "keep")]
    pub retention: Option<ManifestDuration>,
    /// Fail a request if its prediction cannot be logged.
    #[serde(default)]
    pub audit: Option<Audit>,
}

/// In which form routing keys are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Key {
    /// As the client sent them.
    Plain,
    /// As keyed hashes.
    Hash,
}

/// Whether a response waits until its log entry is on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Audit {
    /// The response waits.
    Required,
}

fn everything() -> String {
    "100%".to_owned()
}

impl Capture {
    /// Parses `sample`. The error is the rest of a sentence that starts with the field's name.
    pub(crate) fn sampled(&self) -> Result<PartsPerMillion, String> {
        let fraction = Unit::Ratio.read(&self.sample)?;
        let parts = PartsPerMillion::new((fraction * 1e6).round() as u32);
        parts.map_err(|_| format!("is '{}' and must be a percentage from 0% to 100%", self.sample))
    }

    /// The rules for the nodes that answer requests.
    pub fn rules(&self) -> CaptureRules {
        CaptureRules {
            sample: self.sampled().unwrap_or(PartsPerMillion::ALL),
            is_required: self.audit.is_some(),
            drop: self.drop.clone(),
            hash: self.hash.clone(),
            key: match self.key {
                None => KeyCapture::Nothing,
                Some(Key::Plain) => KeyCapture::Plain,
                Some(Key::Hash) => KeyCapture::Hash,
            },
        }
    }
}

impl Kind for Capture {
    const NAME: &'static str = LOGGING_KIND;
    const PLURAL: &'static str = "captures";

    fn check(&self) -> Result<(), FieldError> {
        let sampled = self.sampled().map_err(|problem| FieldError::new("spec.sample", problem))?;
        if self.audit.is_some() && sampled != PartsPerMillion::ALL {
            let problem = "is less than 100%, and `audit: required` needs every prediction to be logged";
            return Err(FieldError::new("spec.sample", problem.to_owned()));
        }
        if let Some(in_both) = self.drop.iter().find(|name| self.hash.contains(name)) {
            let problem = format!("has '{in_both}', which `drop` leaves out");
            return Err(FieldError::new("spec.hash", problem));
        }
        Ok(())
    }

    fn subject(name: &str, _: Option<Self>, _: &State) -> Subject {
        Subject::model(name)
    }

    /// For example `1% for 90d`. With `audit`, the summary adds that a request gets no answer unless it is logged.
    fn summary(&self) -> String {
        let keep = self.retention.map(|keep| format!(" for {keep}")).unwrap_or_default();
        let audit = if self.audit.is_some() { ", or no answer" } else { "" };
        format!("{}{keep}{audit}", self.sample)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_empty_spec_captures_everything_and_a_contradictory_one_is_refused() {
        let read = |spec: serde_json::Value| serde_json::from_value::<Capture>(spec).unwrap();
        let all = read(json!({}));
        assert_eq!((all.check(), all.rules().sample), (Ok(()), PartsPerMillion::ALL));
        assert_eq!(read(json!({ "sample": "2.5%", "keep": "90d" })).summary(), "2.5% for 90d");
        for (spec, refusal) in [
            (json!({ "sample": "half" }), "spec.sample: is 'half' and must be written as 1%"),
            (json!({ "sample": "120%" }), "spec.sample: is '120%' and must be a percentage from 0% to 100%"),
            (
                json!({ "sample": "5%", "audit": "required" }),
                "spec.sample: is less than 100%, and `audit: required` needs every prediction to be logged",
            ),
            (json!({ "drop": ["ssn"], "hash": ["ssn"] }), "spec.hash: has 'ssn', which `drop` leaves out"),
        ] {
            assert_eq!(read(spec).check().unwrap_err().to_string(), refusal);
        }
    }
}
