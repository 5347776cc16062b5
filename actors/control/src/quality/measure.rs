//! Measures one model on this node, for a report or for alerts.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use jiff::Timestamp;
use starling_domain::State;
use starling_proto::admin::{QualityRequest, QualityResponse};
use starling_statistics::quality::{Period, RankingQuery};
use tokio::sync::Semaphore;

use super::Quality;
use super::meaning::Meaning;
use super::response::{self, Confidence};
use crate::inference_log::node_log::{InferenceLog, InferenceLogError};
use crate::inference_log::quality::{ComparisonRequest, QualityRequest as WorkerRequest};
use crate::periods::{self, Every, PeriodError};
use crate::ranking::Ranking;
use crate::resources::FieldError;

const PERIODS_MAX: usize = 1_000;
const LAST_DEFAULT: Duration = Duration::from_hours(30 * 24);
/// Each measurement has a process of its own, so further requests wait.
static MEASURING: Semaphore = Semaphore::const_new(2);

#[derive(Debug, thiserror::Error)]
pub enum QualityError {
    #[error(
        "model '{0}' has no `quality` in its manifest; add one that says where its labels are, such as `quality: {{ labels: feedback }}`"
    )]
    NotDeclared(String),
    #[error(transparent)]
    NotLogged(FieldError),
    #[error("a comparison takes two different versions, and has no periods (`--every`)")]
    Comparison,
    #[error(transparent)]
    Periods(#[from] PeriodError),
    #[error(transparent)]
    Record(InferenceLogError),
}

/// A request whose versions are given by their labels, with what this node may read and run for it.
pub struct Measurement {
    pub request: QualityRequest,
    pub confidence: Confidence,
    pub places: Vec<String>,
    pub databases: BTreeMap<String, PathBuf>,
    /// Set if the request has two versions.
    pub comparison: Option<ComparisonRequest>,
    /// By the label of the version.
    pub meanings: BTreeMap<String, Meaning>,
    /// Set for a ranker, with the ordinal of each version by its label.
    pub ranking: Option<(Ranking, BTreeMap<String, u64>)>,
}

impl Quality {
    /// The settings of a model whose quality can be measured.
    pub fn to_measure(state: &State, model: &str) -> Result<Self, QualityError> {
        let quality =
            Self::of_model(state, model).ok_or_else(|| QualityError::NotDeclared(model.to_owned()))?;
        quality.check_logging(state, model).map_err(QualityError::NotLogged)?;
        Ok(quality)
    }

    pub async fn measure(
        &self,
        log: &InferenceLog,
        measurement: Measurement,
    ) -> Result<QualityResponse, QualityError> {
        let Measurement { request, confidence, places, databases, comparison, meanings, ranking } =
            measurement;
        let every = Every::from_wire(request.every_ms, request.calendar)?;
        let QualityRequest {
            model,
            last_ms,
            versions,
            from_unix_us,
            until_unix_us,
            time_zone,
            with_segment_periods,
            ..
        } = request;
        let last = if last_ms == 0 { LAST_DEFAULT } else { Duration::from_millis(last_ms) };
        let mut query = self.query(Timestamp::now(), last);
        if until_unix_us > 0 && until_unix_us < query.until_us {
            query.from_us = (query.from_us - (query.until_us - until_unix_us)).max(0);
            query.until_us = until_unix_us;
        }
        if from_unix_us > 0 {
            query.from_us = from_unix_us.min(query.until_us);
        }
        query.version_scores = meanings.values().filter_map(Meaning::score).map(str::to_owned).collect();
        query.version_classes =
            meanings.into_iter().map(|(version, meaning)| (version, meaning.classes)).collect();
        let (range, zone) =
            (Period { from_us: query.from_us, until_us: query.until_us }, periods::time_zone(&time_zone)?);
        query.periods =
            every.map(|every| every.divide(range, &zone, PERIODS_MAX)).transpose()?.unwrap_or_default();
        query.has_segments_by_period = with_segment_periods;
        if let Some((Ranking { top, by, .. }, ordinals)) = ranking {
            query.score = by.or(query.score);
            query.ranking = Some(RankingQuery { k: self.k.map_or(top, |k| k.min(top)) as usize, ordinals });
        }
        match &versions[..] {
            [] | [_] => query.versions = versions,
            [baseline, candidate] if baseline != candidate && every.is_none() => {}
            _ => return Err(QualityError::Comparison),
        }
        let subject =
            query.versions.first().map_or_else(|| model.clone(), |version| format!("{model} {version}"));
        let is_waited_for = confidence == Confidence::Report;
        let work =
            WorkerRequest { model: model.clone(), query, places, databases, comparison, is_waited_for };
        let _permit = MEASURING.acquire().await;
        let report = log.quality(work).await.map_err(QualityError::Record)?;
        let mut response = response::from_report(&model, range, &report, confidence);
        if report.groups.is_empty() && report.comparison.as_ref().is_none_or(|compared| compared.rows == 0) {
            response.notes.insert(0, no_predictions(&subject, self));
        }
        Ok(response)
    }
}

fn no_predictions(subject: &str, quality: &Quality) -> String {
    let after = quality.after.map(|after| format!(" A prediction counts once it is {after} old (`after`)."));
    format!(
        "The inference log has no predictions of {subject} in this time range.{}",
        after.unwrap_or_default()
    )
}
