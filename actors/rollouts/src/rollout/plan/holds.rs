//! Holds a rollout for differences that are no errors, because only a user knows whether they are intended: the
//! candidate declines clearly more requests than the stable version, or its outputs are grossly different. Each holds a
//! run once, so a user who resumes it has accepted the difference.

use std::collections::BTreeSet;

use starling_domain::rollouts::RolloutPhase;
use starling_domain::{Ordinal, Rollout, RolloutCommand};
use starling_resources::percent::percent;
use starling_serving::traffic::TrafficCell;
use starling_statistics::Alpha;
use starling_statistics::verdict::{RequiredEvidence, TestSettings, Verdict, rate_difference};

use super::super::gates::{GateEffect, GateResult, tried_versions};
use super::super::measures::weights_in_force;
use super::{PlanInput, StepDecision};

/// The tolerated difference between the shares of declined requests.
const MARGIN: f64 = 0.05;
const TEST_SETTINGS: TestSettings =
    TestSettings { alpha: Alpha::FIVE_PERCENT, samples_min: 10, required_evidence: RequiredEvidence::Proven };
/// The beginnings of the reasons for such holds.
const DECLINES: &str = "declined requests: ";
const OUTPUTS: &str = "outputs differ: ";

/// The reasons for which a run has been held.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct PastHolds(BTreeSet<&'static str>);

impl PastHolds {
    /// Adds the reason for which the rollout is held now.
    pub(super) fn after(mut self, rollout: &Rollout) -> Self {
        self.0.extend([DECLINES, OUTPUTS].into_iter().filter(|prefix| is_held_for(rollout, prefix)));
        self
    }

    pub(super) fn has_accepted_outputs(&self, rollout: &Rollout) -> bool {
        self.0.contains(OUTPUTS) && !is_held_for(rollout, OUTPUTS)
    }
}

fn is_held_for(rollout: &Rollout, prefix: &str) -> bool {
    matches!(&rollout.phase, RolloutPhase::Held { reason } if reason.starts_with(prefix))
}

pub(super) fn hold(input: &PlanInput<'_>, gates: &[GateResult], past: &PastHolds) -> Option<StepDecision> {
    let found = [(DECLINES, declines(input)), (OUTPUTS, different_outputs(input, gates))];
    let mut new = found.into_iter().filter(|(prefix, _)| !past.0.contains(prefix));
    let reason = new.find_map(|(prefix, description)| Some(format!("{prefix}{}", description?)))?;
    let what = format!("the rollout is held: {reason}");
    Some(StepDecision::with_command(RolloutCommand::Hold { step: input.step(reason, Vec::new()) }, what))
}

fn different_outputs(input: &PlanInput<'_>, gates: &[GateResult]) -> Option<String> {
    let gate = gates.iter().find(|gate| gate.effect == GateEffect::Holds)?;
    let difference = gate.notes.first()?;
    let weight = percent(*weights_in_force(input.rollout).get(&gate.version())?);
    let name = &input.rollout.name;
    Some(format!(
        "{difference}; {} keeps {weight} of the traffic until you run `starling rollout abort {name}`, or \
         `starling rollout resume {name}` if that is intended",
        input.label(gate.version())
    ))
}

fn declines(input: &PlanInput<'_>) -> Option<String> {
    let measures = input.measures;
    let stable = input.rollout.stable();

    // Each pair of counts is (declined requests, all requests).
    let counts = |cell: &TrafficCell| (cell.declined, cell.declined + cell.evaluated_requests());
    let stable_counts = if measures.earlier.requests == 0 { measures.requests.get(&stable) } else { None };
    let stable_counts = counts(stable_counts.unwrap_or(&measures.earlier));
    let describe = |version: Ordinal| {
        let live = measures.requests.get(&version).map(|cell| (stable_counts, counts(cell)));
        // A shadow gets only requests that the live version has served, so the baseline has declined none of them.
        let copied =
            measures.copies.get(&version).map(|it| (it.declined, it.declined + it.compared + it.errors));
        let mut pairs =
            live.into_iter().chain(copied.map(|(declined, total)| ((0, total), (declined, total))));
        let ((stable_declined, stable_total), (declined, total)) = pairs.find(|(base, candidate)| {
            rate_difference(base.0, base.1, candidate.0, candidate.1, MARGIN, &TEST_SETTINGS).verdict
                == Verdict::Fail
        })?;
        let label = input.label(version);
        let stable = input.label(stable);
        Some(format!(
            "{label} declined {declined} of {total}, and {stable} {stable_declined} of {stable_total}"
        ))
    };
    let descriptions: Vec<String> = tried_versions(input.rollout).into_iter().filter_map(describe).collect();
    (!descriptions.is_empty()).then(|| descriptions.join("; "))
}
