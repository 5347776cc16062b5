//! Finds out before a rollout starts whether its quality gates will be able to pass or fail. Such a gate
//! compares a metric of the new version (the candidate) with that of the stable one, on the same labelled requests.
//! To replay a version is to run it on logged requests that another version has served.
//! `Capture` holds the model's logging settings, which may drop or hash the fields that a gate needs.

use starling_domain::rollouts::spec::{Gate, GateTest};
use starling_domain::rollouts::{RolloutSpec, Stage};
use starling_domain::{Model, State, Version, VersionLabel};
use starling_statistics::quality::class_names::MAP_DETECTOR_SCORE;
use starling_statistics::quality::{Metric, Task};
use starling_statistics::verdict::COMPARED_SHARE_MIN;

use super::meaning::OutputSemantics;
use super::{Quality, QualityTask, document_of};
use crate::inference_log::quality::not_replayed_reason;
use crate::inference_log::{Capture, names};

impl Quality {
    /// The error says what would keep a gate from deciding.
    pub fn check_gates(&self, state: &State, model: &Model, spec: &RolloutSpec) -> Result<(), String> {
        let Some(stable) = model.versions.get(&spec.from) else { return Ok(()) };
        let Some(candidate) = spec.candidate().and_then(|to| model.versions.get(to)) else { return Ok(()) };
        let capture = document_of::<Capture>(state, model.name.as_str());
        let stages = spec.stages();
        for gate in spec.gates() {
            let GateTest::Quality { metric, .. } = gate.test else { continue };
            if metric.is_custom() && !self.custom_metrics.contains_key(metric.name()) {
                return Err(format!(
                    "the model's `quality.customMetrics` has no {}; declare it first",
                    metric.name()
                ));
            }
            let is_ranker = self.ranking(state, model.name.as_str()).is_some();
            if is_ranker != metric.is_of_rankings() {
                return Err(if is_ranker {
                    format!(
                        "a model with `rank` has no {}; choose ndcg, mrr or hitRate, or set `quality.task`",
                        metric.name()
                    )
                } else {
                    format!("{} needs a model with `rank`, and without `quality.task`", metric.name())
                });
            }
            if is_ranker {
                let first = first_stage_with(gate, spec, &stages);
                let both_have_traffic = first.is_some_and(|stage| {
                    stage.weights.iter().filter(|(_, weight)| weight.get() > 0).count() >= 2
                });
                if !both_have_traffic {
                    return Err(format!(
                        "{} compares rankers only while both share live traffic, because clicks follow what was shown; put the gate on a canary step below 100%",
                        metric.name()
                    ));
                }
                continue;
            }
            // Both versions must have outputs that suit the metric, and those must be logged.
            for version in [stable, candidate] {
                self.check_elements(version)
                    .map_err(|error| format!("version {}: {error}", version.label))?;
            }
            if Metric::named(metric.name()).is_none_or(Metric::needs_positive) {
                self.require_positive(stable)
                    .and_then(|()| self.require_positive(candidate))
                    .map_err(|error| error.to_string())?;
            }
            if let Some(metric) = Metric::named(metric.name()) {
                self.check_metric(metric, stable)?;
                self.check_metric(metric, candidate)?;
            }
            let Some(capture) = &capture else { continue };
            check_logged(capture, stable)?;
            check_logged(capture, candidate)?;

            let Some(stage) = first_stage_with(gate, spec, &stages) else { continue };
            // In a shadow stage, both versions run on the same requests, so the replay check below does not apply.
            if stage.shadow.is_some() {
                continue;
            }
            // Each version is replayed on the requests that the other has served. A version that cannot be replayed
            // must itself serve enough of the traffic for a comparison. Weights are in millionths.
            for (version, other) in [(candidate, stable), (stable, candidate)] {
                let other_weight = stage.weights.iter().find(|(ordinal, _)| *ordinal == other.ordinal);
                let served_share =
                    1.0 - other_weight.map_or(0.0, |(_, weight)| f64::from(weight.get()) / 1e6);
                let reason = not_replayed_reason(&version.signature, &capture.hash, &capture.drop);
                if let Some(reason) = reason
                    && served_share < COMPARED_SHARE_MIN
                {
                    return Err(format!(
                        "version {} cannot be replayed on the requests of {}: {reason}, with `blueGreen.validate`",
                        version.label, other.label
                    ));
                }
            }
        }
        Ok(())
    }

    fn check_metric(&self, metric: Metric, version: &Version) -> Result<(), String> {
        let outputs = &version.signature.outputs;
        let name = metric.name();
        let label = &version.label;
        let semantics = OutputSemantics::from_version(self, version);
        let (task, kind) = match self.task {
            Some(QualityTask::Regression) => (Task::Regression, "predicts numbers"),
            // Neither the settings nor the outputs tell the task. Only the labels will, so nothing can be checked yet.
            None if !semantics.is_classifier || self.score.is_some() => return Ok(()),
            _ => (Task::Binary, "is a classifier"),
        };
        if !task.metrics().contains(&metric) {
            return Err(format!(
                "version {label} {kind}, so it has no {name}; choose another metric, or set `quality.task`"
            ));
        }
        let needs_score =
            matches!(metric, Metric::Auc | Metric::AveragePrecision | Metric::LogLoss | Metric::Brier);
        if needs_score && semantics.scores.is_empty() && !outputs.is_empty() {
            let remedy = if semantics.is_detector {
                MAP_DETECTOR_SCORE
            } else {
                "choose another metric, or set `quality.score`"
            };
            return Err(format!("version {label} has no score, so it has no {name}; {remedy}"));
        }
        Ok(())
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum NeverReplayed {
    #[error(
        "neither version may be replayed on the requests of the other; if a call changes nothing, an admin can declare `sideEffects: false` for one service"
    )]
    Both,
    #[error(
        "version {0} is measured only on the requests that it answers, and has none in the first stage with the gate; put the gate on an earlier step, or declare `sideEffects: false` for its service"
    )]
    WithoutTraffic(VersionLabel),
}

/// Checks that the quality gates can decide without replaying a version whose calls have side effects.
///
/// `with_effects` lists which of the stable and candidate versions have side effects, and so must not be replayed.
pub fn check_side_effects(spec: &RolloutSpec, with_effects: &[&Version]) -> Result<(), NeverReplayed> {
    let stages = spec.stages();
    let replays =
        |gate: &&Gate| matches!(gate.test, GateTest::Quality { metric, .. } if !metric.is_of_rankings());
    for gate in spec.gates().filter(replays) {
        let version = match with_effects {
            [] => break,
            [version] => version,
            _ => return Err(NeverReplayed::Both),
        };
        let has_traffic = |stage: &Stage| {
            stage.shadow.is_some()
                || stage
                    .weights
                    .iter()
                    .any(|(ordinal, weight)| *ordinal == version.ordinal && weight.get() > 0)
        };
        if first_stage_with(gate, spec, &stages).is_some_and(|stage| !has_traffic(stage)) {
            return Err(NeverReplayed::WithoutTraffic(version.label.clone()));
        }
    }
    Ok(())
}

/// The first stage to which the gate applies. The gates in `spec.gates` apply to all stages.
fn first_stage_with<'a>(gate: &Gate, spec: &RolloutSpec, stages: &'a [Stage]) -> Option<&'a Stage> {
    stages.iter().find(|stage| spec.gates.contains(gate) || stage.gates.contains(gate))
}

fn check_logged(capture: &Capture, version: &Version) -> Result<(), String> {
    let outputs = &version.signature.outputs;
    let is_hidden = |name: &str| names::is_match(&capture.drop, name) || names::is_match(&capture.hash, name);
    if capture.sampled().is_ok_and(|share| share.get() == 0) {
        Err("no prediction is logged; raise `capture.sample`".to_owned())
    } else if !outputs.is_empty() && outputs.iter().all(|output| is_hidden(&output.name)) {
        Err(format!("`capture` drops or hashes all outputs of version {}", version.label))
    } else {
        Ok(())
    }
}
