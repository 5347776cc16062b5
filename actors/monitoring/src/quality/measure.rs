//! Measures the quality of one model from its logged predictions and their labels, for a report or for alerts.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use starling_domain::State;
use starling_domain::models::{OutputClasses, TensorSpec};
use starling_engine::outputs::output_ref::{Element, OutputRef, by_class};
use starling_engine::outputs::score::{Purpose, choose_score};
use starling_proto::admin::{QualityRequest, QualityResponse};
use starling_resources::periods::{self, PeriodError, PeriodLength};
use starling_resources::ranking::Ranking;
use starling_resources::{FieldError, all_of};
use starling_statistics::quality::{Period, QualityQuery, RankingQuery, ScoreClasses};

use super::Quality;
use super::custom::NOT_FOR_RANKERS;
use super::meaning::OutputSemantics;
use super::response::{self, Confidence};
use crate::inference_log::node_log::{InferenceLog, InferenceLogError};
use crate::inference_log::quality::{ComparisonRequest, MEASURING, QualityRequest as WorkerRequest};

const PERIODS_MAX: usize = 1_000;
/// Length of the time range if the request specifies none.
const LAST_DEFAULT: Duration = Duration::from_hours(30 * 24);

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

/// Everything that is needed for one measurement.
pub struct Measurement {
    /// Its versions must be named by their version labels, such as `v2`.
    pub request: QualityRequest,
    pub confidence: Confidence,
    /// The folders and buckets from which this node may read a label table.
    pub locations: Vec<String>,
    /// For each database that may hold a label table, the file with its connection settings.
    pub databases: BTreeMap<String, PathBuf>,
    /// Set if the request has two versions.
    pub comparison: Option<ComparisonRequest>,
    pub versions: Vec<KnownVersion>,
    pub ranking: Option<Ranking>,
}

/// A registered version of the model, with what is needed to interpret its logged outputs.
pub struct KnownVersion {
    pub label: String,
    pub outputs: Vec<TensorSpec>,
    pub is_detector: bool,
    pub classes: Arc<[OutputClasses]>,
    /// See [`Quality::dropped_outputs`].
    pub dropped_outputs: Vec<String>,
    /// See [`starling_domain::models::InputForms::times`].
    pub time_inputs: BTreeMap<String, Option<String>>,
}

impl KnownVersion {
    /// For each output whose class names are known, the classes that its columns stand for.
    fn score_classes(&self) -> Vec<ScoreClasses> {
        let named = self.classes.iter().filter(|it| !it.classes.is_empty() || it.picked_class().is_some());
        let for_query = |it: &OutputClasses| ScoreClasses {
            output: it.output.clone(),
            width: it.width as usize,
            classes: it.classes.clone(),
            picked: it.picked_class().map(str::to_owned),
            is_declared: it.is_declared,
        };
        named.map(for_query).collect()
    }
}

/// Adds the score output and the classes of each version to the query. A score such as `probabilities[fraud]` is split
/// into its output and its class, because each version may have that class in a different column.
fn add_versions(query: &mut QualityQuery, quality: &Quality, versions: &[KnownVersion]) {
    let meanings =
        versions.iter().map(|version| OutputSemantics::new(quality, &version.outputs, &version.classes));
    query.version_scores = meanings.filter_map(|meaning| meaning.score().map(str::to_owned)).collect();
    query.version_classes =
        versions.iter().map(|version| (version.label.clone(), version.score_classes())).collect();
    query.dropped_outputs = versions.iter().flat_map(|version| version.dropped_outputs.clone()).collect();
    let newest = BTreeMap::from_iter(versions.iter().flat_map(|version| version.time_inputs.clone()));
    query.input_zones = newest.into_iter().filter_map(|(name, zone)| Some((name, zone?))).collect();
    let detectors = versions.iter().filter(|version| version.is_detector && quality.task.is_none());
    query.detectors = detectors.map(|version| version.label.clone()).collect();
    let Some(score) = query.score.clone() else { return };
    let is_output =
        |name: &str| versions.iter().flat_map(|version| &version.outputs).any(|it| it.name == name);
    let written = score.strip_prefix("outputs.").unwrap_or(&score);
    if let OutputRef { output, element: Some(Element::Class(class)) } = OutputRef::parse(written, is_output) {
        query.score = Some(output.to_owned());
        query.score_class = Some(class.to_owned());
    }
}

/// The score by which items are ranked if `rank.by` is not set, such as `probabilities[2]`. It is taken from the newest
/// version whose score is one column of an output.
fn default_ranking_score(versions: &[KnownVersion]) -> Option<String> {
    versions.iter().rev().find_map(|version| {
        let score = choose_score(&version.outputs, &version.classes, None, Purpose::Ranking).ok()?;
        let output = &version.outputs[score.output].name;
        let column = score.column?;
        Some(
            score.class.map_or_else(|| format!("{output}[{}]", column + 1), |class| by_class(output, &class)),
        )
    })
}

impl Quality {
    /// The settings of a model whose quality can be measured.
    pub fn measurable_settings(state: &State, model: &str) -> Result<Self, QualityError> {
        let quality =
            Self::from_model(state, model).ok_or_else(|| QualityError::NotDeclared(model.to_owned()))?;
        quality.check_logging(state, model).map_err(QualityError::NotLogged)?;
        Ok(quality)
    }

    /// The settings for a report on a logged model that has no `quality`. Gates and alerts get no default,
    /// because they would then act on a guess about which class is the positive one.
    pub fn default_for_report(state: &State, model: &str) -> Option<Self> {
        let is_declared = all_of::<Self>(state).any(|quality| quality.key.name.as_str() == model);
        let default = Self::default();
        (!is_declared && default.check_logging(state, model).is_ok()).then_some(default)
    }

    /// The settings for the SQL table `ground_truth`, which joins the labels as a report does. The SQL query chooses
    /// the time range.
    pub fn label_settings(&self, versions: &[KnownVersion], ranking: Option<Ranking>) -> QualityQuery {
        let mut query = self.query(Timestamp::now(), Duration::ZERO);
        self.add_model(&mut query, versions, ranking);
        query
    }

    fn add_model(&self, query: &mut QualityQuery, known_versions: &[KnownVersion], ranking: Option<Ranking>) {
        if let Some(Ranking { top, by, .. }) = ranking {
            query.score = by.or_else(|| query.score.take()).or_else(|| default_ranking_score(known_versions));
            query.ranking = Some(RankingQuery { k: self.k.map_or(top, |k| k.min(top)) as usize });
        }

        add_versions(query, self, known_versions);
    }

    pub async fn measure(
        &self,
        log: &InferenceLog,
        measurement: Measurement,
    ) -> Result<QualityResponse, QualityError> {
        let Measurement {
            request,
            confidence,
            locations,
            databases,
            comparison,
            versions: known_versions,
            ranking,
        } = measurement;

        let every = PeriodLength::from_wire(request.every_ms, request.calendar)?;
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

        // In the request, 0 means that a time is not set. An earlier end moves the whole range back.
        if until_unix_us > 0 && until_unix_us < query.until_us {
            let shift_us = query.until_us - until_unix_us;
            query.from_us = (query.from_us - shift_us).max(0);
            query.until_us = until_unix_us;
        }

        if from_unix_us > 0 {
            query.from_us = from_unix_us.min(query.until_us);
        }
        let range = Period { from_us: query.from_us, until_us: query.until_us };
        let zone = periods::time_zone(&time_zone)?;
        query.periods =
            every.map(|every| every.divide(range, &zone, PERIODS_MAX)).transpose()?.unwrap_or_default();
        query.has_segments_by_period = with_segment_periods;

        self.add_model(&mut query, &known_versions, ranking);
        match &versions[..] {
            [] | [_] => query.versions = versions,
            // Two versions are compared, and `comparison` already names them.
            [baseline, candidate] if baseline != candidate && every.is_none() => {}
            _ => return Err(QualityError::Comparison),
        }

        let subject =
            query.versions.first().map_or_else(|| model.clone(), |version| format!("{model} {version}"));
        let ignores_custom = query.ranking.is_some() && !self.custom_metrics.is_empty();

        // A user or a rollout's gate waits for a report, whereas measurements for alerts run in the background.
        let is_waited_for = confidence == Confidence::Report;
        let work = WorkerRequest {
            model: model.clone(),
            query,
            places: locations,
            databases,
            comparison,
            is_waited_for,
        };

        let _permit = MEASURING.acquire().await;
        let report = log.quality(work).await.map_err(QualityError::Record)?;
        let mut response = response::from_report(&model, range, &report, confidence);
        if report.groups.is_empty() && report.comparison.as_ref().is_none_or(|compared| compared.rows == 0) {
            response.notes.insert(0, no_predictions(&subject, self));
        }
        response.notes.extend(ignores_custom.then(|| format!("`customMetrics` {NOT_FOR_RANKERS}.")));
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
