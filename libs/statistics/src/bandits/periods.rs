//! Compares two arms within periods of time. A bandit moves traffic while the base rate moves too, so pooled means can favour
//! the arm that is worse in every period (Simpson's paradox).

use std::collections::BTreeMap;

use super::{ArmRewards, BatchNumber};
use crate::InferenceError;
use crate::distribution::normal_upper_quantile;
use crate::sums::{ArmSums, Moments, Stratum, stratified_difference};

const REWARDS_MIN: u64 = 5;
/// This check only has to prevent the paradox. The stop rule enforces the required confidence.
const LEAD_PROBABILITY_MIN: f64 = 0.8;

/// Returns the reward sums of both arms, with one stratum for each period. A period merges consecutive batches from
/// `since` on until both arms have `REWARDS_MIN` rewards. An unfinished last period is left out.
pub fn by_period(arms: [&ArmRewards; 2], since: BatchNumber) -> Result<[ArmSums; 2], InferenceError> {
    let mut batches = BTreeMap::<BatchNumber, Vec<(usize, &Moments)>>::new();
    for (side, arm) in arms.into_iter().enumerate() {
        for (batch, rewards) in arm.batches().filter(|(batch, _)| *batch >= since) {
            batches.entry(batch).or_default().push((side, rewards));
        }
    }
    let mut sums = <[ArmSums; 2]>::default();
    let mut period = <[Moments; 2]>::default();
    for (batch, sides) in batches {
        for (side, rewards) in sides {
            period[side].merge(rewards)?;
        }
        if period.iter().all(|rewards| rewards.count() >= REWARDS_MIN) {
            for (sums, rewards) in sums.iter_mut().zip(std::mem::take(&mut period)) {
                sums.add(Stratum(batch.0), 0, &rewards)?;
            }
        }
    }
    Ok(sums)
}

/// Whether `winner` is probably better than `rival` within periods too. Larger rewards must be better. With
/// fewer than two periods, returns true.
pub fn leads_within_periods(
    winner: &ArmRewards,
    rival: &ArmRewards,
    since: BatchNumber,
) -> Result<bool, InferenceError> {
    let [rival, winner] = by_period([rival, winner], since)?;
    if winner.cells().count() < 2 {
        return Ok(true);
    }
    let lead = stratified_difference(&rival, &winner)?;
    Ok(lead.estimate > normal_upper_quantile(1.0 - LEAD_PROBABILITY_MIN) * lead.variance.sqrt())
}
