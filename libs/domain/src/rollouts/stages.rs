//! Turns every strategy into a list of stages, so that one controller can drive them all.

use serde::Serialize;

use super::super::routes::shadows::Shadow;
use super::super::{Ordinal, PartsPerMillion};
use super::spec::{Arm, CanaryStep, Gate, Millis, Pause, RolloutSpec, Strategy, Validation};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum StageKind {
    /// The candidate gets copies, and its responses reach no client.
    Validate,
    /// The candidate gets a part of the traffic.
    Shift,
    /// The candidate gets all traffic, and the stable version stays loaded.
    KeepWarm,
    /// Arms are compared until one wins or the time is up.
    Experiment,
}

/// One stage of a rollout. It ends when all its conditions hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stage {
    pub kind: StageKind,
    /// Weights sorted by ordinal, without zeroes. They sum to 100%.
    pub weights: Vec<(Ordinal, PartsPerMillion)>,
    /// Sends copies of requests to the candidate, in addition to any shadows that the route has.
    pub shadow: Option<Shadow>,
    /// Shortest duration of the stage.
    pub hold: Millis,
    /// Smallest number of requests that the candidate must serve, or that must be compared.
    pub min_requests: u64,
    /// If true, a user must approve the end of the stage.
    pub until_approved: bool,
    /// Gates (conditions on metrics) of this stage, in addition to the rollout's own.
    pub gates: Vec<Gate>,
}

impl RolloutSpec {
    /// All stages, in order; never empty.
    pub fn stages(&self) -> Vec<Stage> {
        match &self.strategy {
            Strategy::BlueGreen { to, validate, steps, every, keep_warm } => {
                let shift = |weight: &PartsPerMillion| Stage {
                    weights: split(self.from, *to, *weight),
                    hold: *every,
                    ..Stage::new(StageKind::Shift)
                };
                let mut stages: Vec<Stage> =
                    validate.iter().map(|validation| validation.stage(self.from, *to)).collect();
                let (last, before) = steps.split_last().unwrap_or((&PartsPerMillion::ALL, &[][..]));
                stages.extend(before.iter().map(shift));
                stages.push(Stage { kind: StageKind::KeepWarm, hold: *keep_warm, ..shift(last) });
                stages
            }
            Strategy::Canary { to, steps } => steps.iter().map(|step| step.stage(self.from, *to)).collect(),
            Strategy::Shadow { to, validation } => vec![validation.stage(self.from, *to)],
            Strategy::AbTest(experiment) => vec![experiment_stage(&experiment.arms)],
            Strategy::Bandit(bandit) => vec![experiment_stage(&bandit.arms)],
        }
    }
}

impl Stage {
    fn new(kind: StageKind) -> Self {
        Self {
            kind,
            weights: Vec::new(),
            shadow: None,
            hold: Millis(0),
            min_requests: 0,
            until_approved: false,
            gates: Vec::new(),
        }
    }
}

impl Validation {
    fn stage(&self, from: Ordinal, to: Ordinal) -> Stage {
        let shadow = Shadow {
            version: to,
            portion: self.portion,
            when: self.when.clone(),
            comparison: self.comparison.clone(),
        };
        Stage {
            weights: vec![(from, PartsPerMillion::ALL)],
            shadow: Some(shadow),
            hold: self.hold,
            min_requests: self.min_requests,
            ..Stage::new(StageKind::Validate)
        }
    }
}

impl CanaryStep {
    fn stage(&self, from: Ordinal, to: Ordinal) -> Stage {
        let (hold, until_approved) = match self.pause {
            Pause::For(hold) => (hold, false),
            Pause::UntilApproved => (Millis(0), true),
        };
        Stage {
            weights: split(from, to, self.weight),
            hold,
            until_approved,
            gates: self.gates.clone(),
            ..Stage::new(StageKind::Shift)
        }
    }
}

fn experiment_stage(arms: &[Arm]) -> Stage {
    Stage { weights: weights_of(arms), ..Stage::new(StageKind::Experiment) }
}

/// Weights sorted by ordinal, without zeroes.
pub(super) fn weights_of(arms: &[Arm]) -> Vec<(Ordinal, PartsPerMillion)> {
    let mut weights: Vec<_> =
        arms.iter().filter(|arm| arm.weight.get() > 0).map(|arm| (arm.version, arm.weight)).collect();
    weights.sort();
    weights
}

/// Gives the weight `candidate` to version `to`, and the rest to the stable version `from`.
fn split(from: Ordinal, to: Ordinal, candidate: PartsPerMillion) -> Vec<(Ordinal, PartsPerMillion)> {
    let mut weights = vec![(from, candidate.rest()), (to, candidate)];
    weights.retain(|(_, weight)| weight.get() > 0);
    weights.sort();
    weights
}
