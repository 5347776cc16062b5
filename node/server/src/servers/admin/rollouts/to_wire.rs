//! Converts rollouts to protobuf messages, in which versions have their labels instead of their numbers (*ordinals*).

use std::sync::Arc;
use std::time::Duration;

use starling_api::rollout_wire::{
    gate_to_wire, guardrail_to_wire, spec_to_wire, stage_to_wire, without_urls,
};
use starling_api::route_out::label;
use starling_domain::rollouts::{Measure, RolloutOutcome, RolloutPhase, RolloutSpec, Weights};
use starling_domain::{Model, Ordinal, Rollout, State};
use starling_proto::admin as wire;
use starling_rollouts::rollout::{
    CopiesReport, DryRun, GateNumbers, GateReport, GateRequirement, NextStep, RolloutReport, VersionReport,
    verdict_wire,
};

#[derive(Clone, Copy)]
pub(super) struct VersionLabels<'a>(Option<&'a Arc<Model>>);

impl<'a> VersionLabels<'a> {
    pub(super) fn from_state(state: &'a State, rollout: &Rollout) -> Self {
        Self::from_model(state, rollout.spec.model.as_str())
    }

    pub(super) fn from_model(state: &'a State, model: &str) -> Self {
        Self(state.models.get(model))
    }

    pub(super) fn label(self, ordinal: Ordinal) -> String {
        self.0.map_or_else(|| ordinal.to_string(), |model| label(model, ordinal))
    }

    pub(super) fn weights(self, weights: &Weights) -> Vec<wire::WeightedVersion> {
        let weighted = |(ordinal, weight): &(Ordinal, starling_domain::PartsPerMillion)| {
            wire::WeightedVersion { version: self.label(*ordinal), weight_ppm: weight.get() }
        };
        weights.iter().map(weighted).collect()
    }

    pub(super) fn measures(self, measures: &[Measure]) -> Vec<wire::RolloutMeasure> {
        let measure = |measure: &Measure| wire::RolloutMeasure {
            what: measure.what.clone(),
            version: measure.version.map(|version| self.label(version)).unwrap_or_default(),
            value_micro: measure.value.0,
            lower_micro: measure.lower.map(|lower| lower.0),
            upper_micro: measure.upper.map(|upper| upper.0),
            samples: measure.samples,
            threshold_micro: measure.threshold.map(|threshold| threshold.0),
            alpha_ppm: measure.alpha.map(|alpha| alpha.get()),
        };
        measures.iter().map(measure).collect()
    }
}

/// Converts the replicated state of a rollout.
pub(super) fn rollout(state: &State, rollout: &Rollout) -> wire::Rollout {
    let labels = VersionLabels::from_state(state, rollout);
    let controls_route =
        state.rollouts.owner_of(&rollout.spec.model).is_some_and(|owner| owner.name == rollout.name);
    let route = if controls_route { state.routes.get(rollout.spec.model.as_str()) } else { None };

    let (phase, reason) = match &rollout.phase {
        RolloutPhase::Running => (wire::RolloutPhase::Running, String::new()),
        RolloutPhase::Paused { by, .. } => (wire::RolloutPhase::Paused, format!("paused by {}", by.as_str())),
        RolloutPhase::Held { reason } => (wire::RolloutPhase::Held, reason.clone()),
        RolloutPhase::Finished { reason, .. } => (wire::RolloutPhase::Finished, reason.clone()),
    };

    let (ending, finished_unix_us) = match &rollout.phase {
        RolloutPhase::Finished { ending, at, .. } => (outcome_wire(*ending), at.as_unix_micros()),
        _ => (wire::RolloutEnding::None, 0),
    };
    wire::Rollout {
        name: rollout.name.to_string(),
        spec: Some(displayed_spec(labels, &rollout.spec)),
        phase: phase.into(),
        ending: ending.into(),
        why: reason,
        stage: rollout.stage,
        stages: stages(labels, rollout),
        weights: route.map(|route| labels.weights(&route.weights)).unwrap_or_default(),
        before: labels.weights(&rollout.before),
        started_by: rollout.started_by.as_str().to_owned(),
        started_at_index: rollout.started_at.get(),
        started_unix_us: rollout.started_wall.as_unix_micros(),
        finished_unix_us,
        revision: rollout.revision.get(),
        epoch: route.map_or(0, |route| route.epoch.get()),
        approved: rollout.approved,
        evidence: labels.measures(&rollout.evidence),
        ..wire::Rollout::default()
    }
}

fn displayed_spec(labels: VersionLabels<'_>, spec: &RolloutSpec) -> wire::RolloutSpec {
    let webhooks = without_urls(&spec.webhooks);
    wire::RolloutSpec { webhooks, ..spec_to_wire(spec, |ordinal| labels.label(*ordinal)) }
}

fn stages(labels: VersionLabels<'_>, rollout: &Rollout) -> Vec<wire::RolloutStage> {
    rollout.spec.stages().iter().map(|stage| stage_to_wire(stage, |ordinal| labels.label(ordinal))).collect()
}

/// Converts a rollout with the leader's counts and conclusions.
pub(super) fn report(state: &State, report: &RolloutReport) -> wire::Rollout {
    let labels = VersionLabels::from_state(state, &report.rollout);
    wire::Rollout {
        versions: report.versions.iter().map(version).collect(),
        gates: report.gates.iter().map(|one| gate(labels, one)).collect(),
        next: Some(next_step(&report.next)),
        reported_by: report.reported_by.iter().map(|node| node.get()).collect(),
        ..rollout(state, &report.rollout)
    }
}

pub(super) fn dry_run(state: &State, dry_run: &DryRun) -> wire::DryRunRolloutResponse {
    let labels = VersionLabels::from_model(state, dry_run.spec.model.as_str());
    let stages = dry_run.stages.iter();
    wire::DryRunRolloutResponse {
        spec: Some(displayed_spec(labels, &dry_run.spec)),
        stages: stages.map(|stage| stage_to_wire(stage, |ordinal| labels.label(ordinal))).collect(),
        gates: dry_run.gates.iter().map(|one| gate(labels, one)).collect(),
        would: Some(next_step(&dry_run.would)),
        changes_nothing: dry_run.changes_nothing,
        notice: String::new(),
    }
}

pub(super) fn outcome_wire(ending: RolloutOutcome) -> wire::RolloutEnding {
    match ending {
        RolloutOutcome::Promoted => wire::RolloutEnding::Promoted,
        RolloutOutcome::RolledBack => wire::RolloutEnding::RolledBack,
        RolloutOutcome::Aborted => wire::RolloutEnding::Aborted,
        RolloutOutcome::Undone => wire::RolloutEnding::Undone,
        RolloutOutcome::Completed => wire::RolloutEnding::Completed,
    }
}

fn version(version: &VersionReport) -> wire::RolloutVersion {
    let micros = |latency: Duration| latency.as_secs_f64() * 1e6;
    wire::RolloutVersion {
        version: version.label.clone(),
        arm: version.arm.clone().unwrap_or_default(),
        weight_ppm: version.weight.get(),
        requests: version.requests,
        errors: version.errors,
        defaulted: version.defaulted,
        latency_p50_us: version.latency_p50.map(micros),
        latency_p99_us: version.latency_p99.map(micros),
        rewards: version.rewards,
        reward_mean: version.reward_mean,
        reward_lower: version.reward_interval.map(|(lower, _)| lower),
        reward_upper: version.reward_interval.map(|(_, upper)| upper),
        probability_best: version.probability_best,
        copies: version.copies.map(copies),
        quarantined: version.quarantined,
        units: version.units,
        difference: version.difference.map(|difference| difference.value),
        difference_lower: version.difference.and_then(|difference| difference.lower),
        difference_upper: version.difference.and_then(|difference| difference.upper),
        lift: version.difference.and_then(|difference| difference.lift),
        winner: version.is_winner,
    }
}

fn copies(copies: CopiesReport) -> wire::RolloutCopies {
    let CopiesReport { compared, agreed, errors, dropped, latency_p99, live_latency_p99 } = copies;
    let micros = |latency: Option<Duration>| latency.map(|latency| latency.as_secs_f64() * 1e6);
    wire::RolloutCopies {
        compared,
        agreed,
        errors,
        dropped,
        latency_p99_us: micros(latency_p99),
        live_latency_p99_us: micros(live_latency_p99),
    }
}

fn gate(labels: VersionLabels<'_>, report: &GateReport) -> wire::RolloutGateReport {
    let GateNumbers { value, lower, upper, samples, samples_needed } = report.numbers;
    let (gate, guardrail) = match &report.requirement {
        GateRequirement::Gate(gate) => (Some(gate_to_wire(gate)), None),
        GateRequirement::Guardrail(guardrail) => (None, Some(guardrail_to_wire(guardrail))),
    };
    wire::RolloutGateReport {
        gate,
        guardrail,
        version: labels.label(report.version),
        verdict: verdict_wire(report.verdict).into(),
        value,
        lower,
        upper,
        samples,
        samples_needed,
        says: report.description.clone(),
    }
}

fn next_step(next: &NextStep) -> wire::RolloutNextStep {
    wire::RolloutNextStep {
        what: next.what.clone(),
        waits_for: next.waits_for.clone(),
        not_before_ms: next.not_before.map(starling_timing::as_millis),
    }
}
