//! Bandits send more traffic to the arms that perform better.
//!
//! A controller keeps [`ArmRewards`] for each arm, and regularly requests an [`Allocation`] from a [`Policy`].
//! It writes the new traffic shares to the Raft log if they [differ enough](should_publish) from the last ones,
//! and ends the bandit when its [`StopCriteria`] names a winner. This module draws no random numbers. Requests
//! are assigned by a hash from the published probabilities, so every propensity is exact.
//!
//! - [`bounds`](Bounds): floor and ceiling for each arm.
//! - [`epsilon`], [`ucb`]: the policies that need only means and counts.
//! - [`thompson`]: the probability of being the best arm, by quadrature over [`Belief`]s.
//! - [`prior`](RewardModel): computes beliefs from sums; [`initial_prior`](InitialPrior): the belief that a bandit begins
//!   with.
//! - [`discount`]: weights rewards by their age. Late and retracted rewards lead to the same state in any
//!   order.

mod belief;
mod discount;
pub mod epsilon;
mod error;
mod floor;
mod initial_prior;
pub mod periods;
mod policy;
mod prior;
mod quadrature;
mod stop;
pub mod thompson;
pub mod ucb;

use std::fmt;

pub use belief::Belief;
pub use discount::{ArmRewards, BatchNumber, Discount, Discounted};
pub use error::BanditError;
pub use floor::Bounds;
pub use initial_prior::InitialPrior;
pub use policy::{Allocation, ArmEstimate, Explore, Policy, should_publish};
pub use prior::{NormalInverseGamma, RewardModel};
pub use stop::{StopCriteria, StopVerdict, UnmetCondition};

/// Number of an arm, which is constant while the bandit runs. In a tie, the arm with the lowest number wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ArmId(pub u32);

impl fmt::Display for ArmId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "arm {}", self.0)
    }
}
