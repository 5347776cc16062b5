//! Weights rewards by their age, so that a bandit adapts to changes. The result does not depend on the order in
//! which rewards arrive. A decision is the choice of an arm for one request, and a batch is a period of time.
//!
//! Discounted Thompson sampling (Raj, Kalyani 2017, arXiv:1707.09727) multiplies its sums by γ once per
//! batch. With such sums, a late reward would have to know how often they were multiplied since its decision.
//! Here, exact sums are kept for each batch and weighted when they are read: `Σ r · γ^(now - batch)`. A late
//! or retracted reward changes its own batch, so the outcome is the same in any order. Weights are
//! fixed-point numbers that are multiplied as integers, so they are equal on every platform.

use std::collections::BTreeMap;

use super::error::BanditError;
use crate::error::InferenceError;
use crate::sums::Moments;

/// Number of fractional bits in a power of γ.
const POWER_BITS: u32 = 62;

/// Number of fractional bits in a weight. A weighted sum of rewards then has at most 119 bits, and fits an `i128`.
const WEIGHT_BITS: u32 = 40;

/// Number of a batch. It must grow with time, such as the number of elapsed evaluation intervals. A Raft log
/// index is unsuitable, because it also grows with unrelated entries, and the discount applies once per batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BatchNumber(pub u64);

/// Weight of a batch by its age.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Discount {
    /// γ^(2^i) in units of 2⁻⁶²; empty without a discount.
    powers: Vec<u64>,
}

impl Discount {
    /// All batches have the full weight.
    pub const NONE: Self = Self { powers: Vec::new() };

    /// Discount of γ for each batch. γ must be above 0 and at most 1.
    pub fn per_batch(gamma: f64) -> Result<Self, BanditError> {
        if !(gamma > 0.0 && gamma <= 1.0) {
            return Err(BanditError::OutOfRange {
                what: "the discount per batch",
                got: gamma,
                expected: "above 0, and 1 at most",
            });
        }
        if gamma == 1.0 {
            return Ok(Self::NONE);
        }
        // Scaling by a power of two is exact.
        let mut power = (gamma * 2f64.powi(POWER_BITS as i32)) as u64;
        let mut powers = Vec::new();
        while power > 0 && powers.len() < u64::BITS as usize {
            powers.push(power);
            power = product(power, power);
        }
        Ok(Self { powers })
    }

    /// Discount with which rewards from `batches` batches ago have half of their weight.
    pub fn half_life(batches: f64) -> Result<Self, BanditError> {
        let batches = super::error::positive("the half-life in batches", batches)?;
        Self::per_batch((-1.0 / batches).exp2())
    }

    /// Weight at an age, in units of 2⁻⁴⁰.
    #[must_use]
    pub fn weight(&self, age: u64) -> u64 {
        let one = 1u64 << POWER_BITS;
        if self.powers.is_empty() {
            return one >> (POWER_BITS - WEIGHT_BITS);
        }
        let mut power = one;
        for bit in 0..u64::BITS {
            if age >> bit & 1 == 1 {
                // Powers that are not in the table are 0.
                power = self.powers.get(bit as usize).map_or(0, |square| product(power, *square));
            }
        }
        let half = 1u64 << (POWER_BITS - WEIGHT_BITS - 1);
        (power + half) >> (POWER_BITS - WEIGHT_BITS)
    }
}

fn product(one: u64, other: u64) -> u64 {
    let half = 1u128 << (POWER_BITS - 1);
    ((u128::from(one) * u128::from(other) + half) >> POWER_BITS) as u64
}

/// Exact rewards of one arm, by the batch of their decisions.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ArmRewards {
    batches: BTreeMap<BatchNumber, Moments>,
}

impl ArmRewards {
    /// Adds rewards for decisions of `batch`, however late they are. Unchanged on error.
    pub fn add(&mut self, batch: BatchNumber, rewards: &Moments) -> Result<(), BanditError> {
        if rewards.count() == 0 {
            return Ok(());
        }
        let mut sums = self.batches.get(&batch).copied().unwrap_or_default();
        sums.merge(rewards)?;
        self.batches.insert(batch, sums);
        Ok(())
    }

    pub fn batches(&self) -> impl Iterator<Item = (BatchNumber, &Moments)> {
        self.batches.iter().map(|(batch, sums)| (*batch, sums))
    }

    /// Number of stored rewards, without the discount.
    #[must_use]
    pub fn samples(&self) -> u64 {
        self.batches.values().map(Moments::count).fold(0, u64::saturating_add)
    }

    /// All rewards, weighted for the batch `now`. Later batches have the full weight.
    pub fn discounted(&self, discount: &Discount, now: BatchNumber) -> Result<Discounted, BanditError> {
        let overflow = || InferenceError::Overflow { what: "discounted rewards" };
        let mut count = 0i128;
        let mut sum = 0i128;
        for (batch, sums) in &self.batches {
            let weight = i128::from(discount.weight(now.0.saturating_sub(batch.0)));
            let weighted = i128::from(sums.count()).checked_mul(weight);
            count = weighted.and_then(|part| count.checked_add(part)).ok_or_else(overflow)?;
            let weighted = sums.sum_units().checked_mul(weight);
            sum = weighted.and_then(|part| sum.checked_add(part)).ok_or_else(overflow)?;
        }
        let mut weighted = Discounted { count, sum, squares_around_mean: 0.0 };
        let mean = weighted.mean().unwrap_or(0.0);
        for (batch, sums) in &self.batches {
            let weight = discount.weight(now.0.saturating_sub(batch.0)) as f64 / units(WEIGHT_BITS);
            let squares_in_batch = sums.variance().unwrap_or(0.0) * (sums.count() as f64 - 1.0);
            let deviation = sums.mean().unwrap_or(mean) - mean;
            weighted.squares_around_mean +=
                weight * (squares_in_batch + sums.count() as f64 * deviation * deviation);
        }
        Ok(weighted)
    }
}

/// Rewards weighted by their age.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Discounted {
    /// In units of 2⁻⁴⁰.
    count: i128,
    /// In units of 2⁻⁶⁴, the product of a reward's unit 2⁻²⁴ and a weight's unit 2⁻⁴⁰.
    sum: i128,
    squares_around_mean: f64,
}

impl Discounted {
    /// Sum of the weights.
    #[must_use]
    pub fn count(&self) -> f64 {
        self.count as f64 / units(WEIGHT_BITS)
    }

    /// Weighted sum of the rewards.
    #[must_use]
    pub fn sum(&self) -> f64 {
        self.sum as f64 / units(WEIGHT_BITS + 24)
    }

    /// Weighted mean; `None` without rewards.
    #[must_use]
    pub fn mean(&self) -> Option<f64> {
        (self.count > 0).then(|| self.sum() / self.count())
    }

    /// `Σ w (r - mean)²`.
    #[must_use]
    pub fn squares_around_mean(&self) -> f64 {
        self.squares_around_mean
    }
}

fn units(bits: u32) -> f64 {
    2f64.powi(bits as i32)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::sums::Fixed;

    fn reward(value: f64) -> Moments {
        let mut sums = Moments::default();
        sums.observe(Fixed::from_f64(value).unwrap()).unwrap();
        sums
    }

    #[test]
    fn weights_are_the_powers_of_gamma() {
        for gamma in [0.5, 0.9, 0.99, 0.999_9] {
            let discount = Discount::per_batch(gamma).unwrap();
            for age in [0, 1, 2, 3, 10, 77, 1_000, 100_000] {
                let got = discount.weight(age) as f64 / 2f64.powi(40);
                assert!((got - gamma.powf(age as f64)).abs() < 1e-11, "{gamma}^{age} is {got}");
            }
        }
        assert_eq!(Discount::NONE.weight(u64::MAX), 1 << 40);
        assert_eq!(Discount::per_batch(0.5).unwrap().weight(3), 1 << 37);
    }

    #[test]
    fn half_is_left_after_the_half_life_and_nothing_after_long() {
        let discount = Discount::half_life(12.0).unwrap();
        assert!(discount.weight(12).abs_diff(1 << 39) <= 1);
        assert!(discount.weight(24).abs_diff(1 << 38) <= 1);
        assert!(discount.weight(480) > 0);
        assert_eq!((discount.weight(12 * 42), discount.weight(u64::MAX)), (0, 0));
        assert!(Discount::half_life(0.0).is_err());
        assert!(Discount::per_batch(0.0).is_err() && Discount::per_batch(1.1).is_err());
    }

    #[test]
    fn a_small_spread_around_a_large_mean_is_not_lost() {
        let mut rewards = ArmRewards::default();
        for (batch, value) in [(0, 1e6 - 0.5), (0, 1e6 + 0.5), (1, 1e6 - 0.5), (2, 1e6 + 0.5)] {
            rewards.add(BatchNumber(batch), &reward(value)).unwrap();
        }
        let all = rewards.discounted(&Discount::NONE, BatchNumber(2)).unwrap();
        assert_eq!((all.count(), all.sum(), all.mean()), (4.0, 4e6, Some(1e6)));
        assert!((all.squares_around_mean() - 1.0).abs() < 1e-9);
    }

    proptest! {
        #[test]
        fn late_and_reordered_rewards_give_the_same_state(
            kept in prop::collection::vec((0u64..30, -1e3f64..1e3), 0..60),
            seed in any::<u64>(),
            gamma in 0.5f64..1.0,
        ) {
            let discount = Discount::per_batch(gamma).unwrap();
            let mut in_order = ArmRewards::default();
            for (batch, value) in &kept {
                in_order.add(BatchNumber(*batch), &reward(*value)).unwrap();
            }

            let mut shuffled: Vec<_> = kept.iter().collect();
            shuffled.sort_by_key(|(batch, value)| {
                (value.to_bits() ^ seed ^ batch).wrapping_mul(0x9e37_79b9_7f4a_7c15)
            });
            let mut late = ArmRewards::default();
            for (batch, value) in shuffled {
                late.add(BatchNumber(*batch), &reward(*value)).unwrap();
            }

            prop_assert_eq!(&late, &in_order);
            let one = late.discounted(&discount, BatchNumber(30)).unwrap();
            let other = in_order.discounted(&discount, BatchNumber(30)).unwrap();
            prop_assert_eq!(one, other);
        }
    }
}
