//! Finds the versions that have audited predictions, which are the successful rows of a model with `audit: required`.
//! Such a version stays until their retention ends, because its files are needed to explain them.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use serde::Deserialize;
use starling_domain::{Model, Ordinal, State, Version};
use starling_proto::admin::AnswerFormat;
use starling_resources::all_of;
use starling_resources::document::spec_of;
use starling_resources::duration::ManifestDuration;

use super::Capture;
use super::losses::micros;
use super::node_log::{InferenceLog, InferenceLogError, InferenceLogQuery};
use super::table_choice::TableChoice;

/// A row that is older than its version by more than this belongs to a deleted version with the same label.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(5);

/// The audit of a model that has `audit: required`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AuditRule {
    /// `None` if rows never expire.
    pub retention: Option<Duration>,
}

impl AuditRule {
    pub fn from_state(state: &State, model: &str) -> Option<Self> {
        let resource = all_of::<Capture>(state).find(|resource| resource.key.name.as_str() == model)?;
        let capture = spec_of::<Capture>(resource)?;
        capture.audit.map(|_| Self { retention: capture.retention.map(|retention| retention.0) })
    }

    /// The time at which a row expires; `None` if it never does.
    pub fn expiry(self, logged_at: Timestamp) -> Option<Timestamp> {
        logged_at.checked_add(self.retention?).ok()
    }

    pub fn is_within_retention(self, logged_at: Timestamp) -> bool {
        self.expiry(logged_at).is_none_or(|expiry| expiry > Timestamp::now())
    }

    /// Advice for a model that has too many versions. `count` is the number of audited ones, if it is known.
    pub fn advice(self, count: Option<usize>) -> String {
        let versions = match count {
            Some(1) => "1 version has".to_owned(),
            Some(count) => format!("{count} versions have"),
            None => "versions may have".to_owned(),
        };
        let remedy = match self.retention {
            Some(retention) => {
                format!("shorten `capture.retention`, which is {}", ManifestDuration(retention))
            }
            None => "set `capture.retention`".to_owned(),
        };
        format!(
            "{versions} audited predictions, so {remedy}, or delete old ones with `starling model delete --force`"
        )
    }
}

/// The newest successful row of a version's label, among those of jobs or of requests.
#[derive(Deserialize)]
struct NewestRow {
    version: String,
    is_job: bool,
    unix_micros: i64,
}

impl NewestRow {
    /// A job's row may have an event time, which precedes the push.
    fn belongs_to(&self, version: &Version) -> bool {
        let pushed_at =
            version.provenance.as_ref().map_or(0, |it| it.pushed_at.as_unix_micros().cast_signed());
        self.version == version.label.as_str()
            && (self.is_job || self.unix_micros >= pushed_at - micros(CLOCK_SKEW_MAX))
    }
}

impl InferenceLog {
    /// Returns the time of each version's newest successful row within the retention. Fails if a node's rows cannot be
    /// read now. Rows that are lost for good are no error, or no version could ever be deleted again.
    pub async fn audited_versions(
        &self,
        model: &Model,
        rule: AuditRule,
    ) -> Result<BTreeMap<Ordinal, Timestamp>, InferenceLogError> {
        let name = model.name.as_str();
        // The notes of a query do not distinguish rows that are unreachable from those that are lost.
        let mut problems = Vec::new();
        let copied = self.record.bring_up_to_date(&TableChoice::only([name]), &mut problems).await;
        let rows = if problems.is_empty() { self.last_successes(name).await? } else { Vec::new() };
        problems.extend(self.record.note_on_deleted_copies(&copied));
        if !problems.is_empty() {
            return Err(InferenceLogError::Failed(problems.join("; ")));
        }

        let newest = |version: &Version| {
            let unix_micros =
                rows.iter().filter(|row| row.belongs_to(version)).map(|row| row.unix_micros).max()?;
            Timestamp::from_microsecond(unix_micros).ok().filter(|time| rule.is_within_retention(*time))
        };
        Ok(model.versions.values().filter_map(|version| Some((version.ordinal, newest(version)?))).collect())
    }

    async fn last_successes(&self, model: &str) -> Result<Vec<NewestRow>, InferenceLogError> {
        let folder = tempfile::tempdir()?;
        let out = folder.path().join("rows");
        let query = InferenceLogQuery {
            sql: format!(
                "SELECT version, coalesce(principal LIKE 'job:%', false) AS is_job, CAST(max(time) AS BIGINT) AS unix_micros \
                 FROM \"{model}\" WHERE outcome = 'OK' AND version IS NOT NULL GROUP BY 1, 2"
            ),
            format: AnswerFormat::Json,
            out: out.clone(),
            sees_all: false,
            may_quote: false,
            keeps_nan: false,
            requires_all_rows: false,
            events: None,
        };
        match self.record.query(query, |name| name == model).await {
            Ok(_) => {}
            Err(InferenceLogError::NothingRecorded(_)) => return Ok(Vec::new()),
            Err(error) => return Err(error),
        }
        serde_json::from_slice(&tokio::fs::read(out).await?)
            .map_err(|error| InferenceLogError::Failed(error.to_string()))
    }
}
