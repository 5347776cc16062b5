//! Guardrails of an A/B test: metrics beside the one that decides, which must not get worse. Their verdicts
//! are valid at every look, so one failure is enough.

use starling_domain::Ordinal;
use starling_domain::rollouts::Measure;
use starling_domain::rollouts::spec::{self, MaxDrop};
use starling_statistics::experiment::GuardrailSpec;
use starling_statistics::sums::ArmSums;
use starling_statistics::verdict::{Judgement, Verdict};
use starling_statistics::{Alpha, Probability};

use super::gates::measure_of;
use super::reward_scale::metric_of;

#[derive(Debug, Clone, PartialEq)]
pub struct GuardrailResult {
    pub guardrail: spec::Guardrail,
    /// The arm.
    pub version: Ordinal,
    /// Verdict of this look, with its numbers.
    pub judgement: Judgement,
    /// The guardrail passes only if both arms have this many rewards.
    pub min_rewards: u64,
}

impl GuardrailResult {
    /// Whether the arm is worse than the guardrail allows.
    pub fn fails(&self) -> bool {
        self.judgement.verdict == Verdict::Fail
    }

    /// The numbers of the guardrail, for an event.
    pub fn measure(&self) -> Measure {
        let what = self.guardrail.metric.to_string();
        measure_of(what, self.version, &self.judgement, self.guardrail.alpha)
    }
}

/// Converts a guardrail for the statistics. A share refers to the present mean of the control.
pub fn to_spec(guardrail: &spec::Guardrail, control: &ArmSums) -> GuardrailSpec {
    let margin = match guardrail.max_drop {
        MaxDrop::By(drop) => drop.0 as f64 / 1e6,
        MaxDrop::Share(share) => {
            let mean = control.total().ok().and_then(|total| total.mean()).unwrap_or_default();
            mean.abs() * Probability::from_parts_per_million(share.get()).get()
        }
    };
    let alpha = Alpha::new(f64::from(guardrail.alpha.get()) / 1e6).unwrap_or(Alpha::FIVE_PERCENT);
    GuardrailSpec { metric: metric_of(Some(&guardrail.reward)), margin, alpha }
}
