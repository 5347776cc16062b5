//! Evaluates a bandit once: estimates the mean reward of each arm, and decides which weights would be published and
//! whether there is a winner. It changes no state.
//!
//! The statistics library calls a slice a batch. To publish weights means to apply them to the model's route. Shares
//! and decimals are stored in millionths, hence the divisions by 1e6.

use std::collections::BTreeMap;

use starling_domain::rollouts::Weights;
use starling_domain::rollouts::spec::{Bandit, BanditPolicy};
use starling_domain::{LogTime, Ordinal, PartsPerMillion, Rollout};
use starling_resources::reward_scale::{initial_prior, oriented, unoriented};
use starling_statistics::bandits::epsilon::Epsilon;
use starling_statistics::bandits::periods::leads_within_periods;
use starling_statistics::bandits::{
    ArmEstimate, ArmId, ArmRewards, BanditError, BatchNumber, Bounds, Discount, Explore, InitialPrior,
    Policy, StopCriteria, StopVerdict, UnmetCondition, should_publish,
};
use starling_statistics::sums::Moments;

use super::measures::{Measures, weights_in_force};

#[derive(Debug, Clone, PartialEq)]
pub struct BanditAnalysis {
    /// Version and estimate of each arm, in the order of the rollout's spec.
    pub arms: Vec<(Ordinal, ArmEstimate)>,
    /// Weights that follow from the estimates.
    pub weights: Weights,
    /// Whether the weights differ enough from the current ones to be published.
    pub is_material: bool,
    /// The arm that has won, if there is one.
    pub winner: Option<Ordinal>,
    /// Conditions that the stop rule still waits for; empty if there is no rule.
    pub waiting: Vec<UnmetCondition>,
    /// Number of rewards of all arms.
    pub rewards: u64,
}

pub fn analyze(
    rollout: &Rollout,
    bandit: &Bandit,
    measures: &Measures,
    now: LogTime,
) -> Result<BanditAnalysis, BanditError> {
    // Collect the rewards of each arm, and of all arms together. If lower rewards are better, `oriented` flips them so
    // that higher is always better, and `unoriented` below converts the estimates back.
    let no_rewards = ArmRewards::default();
    let mut rewards: BTreeMap<ArmId, ArmRewards> = BTreeMap::new();
    let mut pooled = Moments::default();
    for (id, arm) in arm_ids(bandit) {
        let arm_rewards = oriented(&bandit.reward, measures.slices.get(&arm).unwrap_or(&no_rewards))?;
        for (_, moments) in arm_rewards.batches() {
            pooled.merge(moments)?;
        }
        rewards.insert(id, arm_rewards);
    }
    let policy = policy_of(rollout, bandit, &pooled)?;
    let takes_part = |arm| is_taking_part(rollout, bandit, arm);
    // This only computes the estimates and the new weights.
    let publication = policy.publish(&rewards, takes_part, BatchNumber(rollout.slice_of(now).into()))?;

    let (winner, waiting) = match bandit.stop {
        None => (None, Vec::new()),
        Some(stop) => {
            let probability_min = f64::from(stop.probability_best.get()) / 1e6;
            let loss_max = stop.expected_loss.map_or(f64::MAX, |loss| loss.0 as f64 / 1e6);
            match StopCriteria::new(probability_min, loss_max, stop.min_rewards)?.evaluate_stop(&publication)
            {
                StopVerdict::Winner(winner) => {
                    // The winner must also lead each rival within the same periods, because rewards may change over
                    // time.
                    let mut waiting = Vec::new();
                    let since = first_counted_slice(rollout, bandit, now);
                    for (rival, rival_rewards) in
                        rewards.iter().filter(|(arm, _)| **arm != winner.arm && takes_part(**arm))
                    {
                        if !leads_within_periods(&rewards[&winner.arm], rival_rewards, since)? {
                            waiting
                                .push(UnmetCondition::LeadWithinPeriods { arm: winner.arm, rival: *rival });
                        }
                    }
                    let version = if waiting.is_empty() { version_of(bandit, winner.arm) } else { None };
                    (version, waiting)
                }
                StopVerdict::Wait(waiting) => (None, waiting),
            }
        }
    };
    // Collect the current and the new weights, to decide whether the change is worth publishing.
    let in_force = weights_in_force(rollout);
    let old: Vec<(ArmId, u32)> =
        arm_ids(bandit).map(|(id, version)| (id, in_force.get(&version).copied().unwrap_or(0))).collect();
    let new: Vec<(ArmId, u32)> = publication.probabilities_ppm().collect();
    let estimates = arm_ids(bandit).map(|(_, version)| version).zip(publication.arms);
    let arms: Vec<(Ordinal, ArmEstimate)> = estimates
        .map(|(version, estimate)| {
            let posterior_mean = unoriented(&bandit.reward, estimate.posterior_mean);
            (version, ArmEstimate { posterior_mean, ..estimate })
        })
        .collect();
    Ok(BanditAnalysis {
        weights: weights(&arms),
        is_material: should_publish(&old, &new),
        winner,
        waiting,
        rewards: pooled.count(),
        arms,
    })
}

fn is_taking_part(rollout: &Rollout, bandit: &Bandit, arm: ArmId) -> bool {
    version_of(bandit, arm).is_some_and(|version| !rollout.quarantined.contains(&version))
}

/// The oldest slice whose rewards count. With the `halfLife` option, rewards that are more than four half-lives old are
/// ignored, because they have little weight left. Without it, all slices count.
fn first_counted_slice(rollout: &Rollout, bandit: &Bandit, now: LogTime) -> BatchNumber {
    const HALF_LIVES: u64 = 4;
    let slices = bandit
        .half_life
        .map_or(u64::MAX, |half_life| half_life.0.saturating_mul(HALF_LIVES) / rollout.slice().0.max(1));
    BatchNumber(u64::from(rollout.slice_of(now)).saturating_sub(slices))
}

/// The id and the version of each arm. The id is the arm's index in the rollout's spec.
fn arm_ids(bandit: &Bandit) -> impl Iterator<Item = (ArmId, Ordinal)> {
    (0..).map(ArmId).zip(bandit.arms.iter().map(|arm| arm.version))
}

pub fn version_of(bandit: &Bandit, arm: ArmId) -> Option<Ordinal> {
    bandit.arms.get(arm.0 as usize).map(|arm| arm.version)
}

fn weights(arms: &[(Ordinal, ArmEstimate)]) -> Weights {
    let mut weights: Weights = arms
        .iter()
        .filter(|(_, estimate)| estimate.probability_ppm > 0)
        .filter_map(|(version, estimate)| {
            Some((*version, PartsPerMillion::new(estimate.probability_ppm).ok()?))
        })
        .collect();
    weights.sort();
    weights
}

fn policy_of(rollout: &Rollout, bandit: &Bandit, pooled: &Moments) -> Result<Policy, BanditError> {
    let share = |parts: PartsPerMillion| f64::from(parts.get()) / 1e6;
    // `model` is the prior distribution of the rewards, and `width` scales UCB1's confidence bound to them.
    let InitialPrior { model, width } = initial_prior(&bandit.reward, pooled);
    let explore = match bandit.policy {
        BanditPolicy::EpsilonGreedy { epsilon, half_after: 0 } => {
            Explore::EpsilonGreedy(Epsilon::constant(share(epsilon))?)
        }
        BanditPolicy::EpsilonGreedy { epsilon, half_after } => {
            let epsilon_min = 0.0;
            Explore::EpsilonGreedy(Epsilon::decaying(share(epsilon), epsilon_min, half_after as f64)?)
        }
        BanditPolicy::Ucb1 => Explore::Ucb1 { alpha: width },
        BanditPolicy::Thompson => Explore::Thompson,
        BanditPolicy::TopTwoThompson { leader } => Explore::TopTwoThompson { leader: share(leader) },
    };
    let discount = match bandit.half_life {
        None => Discount::NONE,
        Some(half_life) => Discount::half_life(half_life.0 as f64 / rollout.slice().0.max(1) as f64)?,
    };
    let weight_max = 1.0;
    Policy::new(explore, model, discount, Bounds::new(share(bandit.floor), weight_max)?)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use starling_domain::rollouts::spec::Strategy;
    use starling_domain::{FeatureLevel, RolloutCommand};

    use super::super::testing::{CANDIDATE, STABLE, THIRD, World, bandit, ppm, spec};
    use super::*;

    /// Returns the share of each arm in percent. `rewards` has the numbers of rewards and of successes of
    /// each arm.
    fn shares(policy: BanditPolicy, floor: u32, rewards: [(i64, i64); 3]) -> [f64; 3] {
        let plan = Bandit { policy, floor: ppm(floor), ..bandit(&[400_000, 300_000, 300_000]) };
        let mut world = World::start(spec(Strategy::Bandit(plan), vec![]));
        for (version, (count, successes)) in [STABLE, CANDIDATE, THIRD].into_iter().zip(rewards) {
            world.rewards(version, count, successes);
        }
        let rollout = world.rollout();
        let Strategy::Bandit(plan) = &rollout.spec.strategy else { panic!("it is a bandit") };
        let now = LogTime::from_micros(world.now_micros);
        let look = analyze(&rollout, plan, &world.measures(), now).unwrap();
        [STABLE, CANDIDATE, THIRD].map(|version| {
            let weight = look.weights.iter().find(|(arm, _)| *arm == version);
            weight.map_or(0.0, |(_, weight)| f64::from(weight.get()) / 1e4)
        })
    }

    #[test]
    fn each_policy_spreads_traffic_as_its_paper_specifies() {
        let known = [(100, 20), (100, 30), (100, 25)];
        let third_is_new = [(100, 20), (100, 30), (10, 2)];
        let greedy = |half_after| BanditPolicy::EpsilonGreedy { epsilon: ppm(300_000), half_after };
        let top_two = BanditPolicy::TopTwoThompson { leader: ppm(500_000) };
        let rows = [
            ("a tenth to each, the rest to the highest mean", greedy(0), 10_000, known, [10.0, 80.0, 10.0]),
            ("half as much after 300 rewards", greedy(300), 10_000, known, [5.0, 90.0, 5.0]),
            ("a quarter after 100 and 200 more", greedy(100), 10_000, known, [2.5, 95.0, 2.5]),
            ("never below the floor", greedy(100), 50_000, known, [5.0, 90.0, 5.0]),
            ("to the highest bound", BanditPolicy::Ucb1, 50_000, known, [5.0, 90.0, 5.0]),
            (
                "which is that of an arm that is little known",
                BanditPolicy::Ucb1,
                50_000,
                third_is_new,
                [5.0, 5.0, 90.0],
            ),
            // The chances of being the best are 3.1, 76.2 and 20.6 %: see design/internals/statistics.md.
            ("as likely as it is the best", BanditPolicy::Thompson, 50_000, known, [5.0, 74.8, 20.2]),
            ("half to the best, half to the next", top_two, 10_000, known, [6.9, 49.3, 43.8]),
        ];
        for (case, policy, floor, rewards, expected) in rows {
            let shares = shares(policy, floor, rewards);
            let is_near =
                shares.iter().zip(expected).all(|(share, expected)| (share - expected).abs() < 0.15);
            assert!(is_near, "{case}: {shares:?} instead of {expected:?}");
        }
    }

    /// The winner of a bandit whose candidate converts a fifth better in every round. The rates fall to a third after the first.
    fn winner_after_a_sale(seed: u64) -> Option<Ordinal> {
        let mut random = StdRng::seed_from_u64(seed);
        let mut world = World::start_at(
            FeatureLevel::new(19),
            spec(Strategy::Bandit(bandit(&[500_000, 500_000])), vec![]),
        );
        for round in 0..8 {
            let base_rate = if round == 0 { 0.09 } else { 0.03 };
            for (version, weight) in weights_in_force(&world.rollout()) {
                let count = i64::from(weight / 400);
                let rate = if version == CANDIDATE { 1.2 * base_rate } else { base_rate };
                world.requests(version, 1, 0, Duration::from_millis(1));
                world.rewards(
                    version,
                    count,
                    (0..count).map(|_| i64::from(random.random_bool(rate))).sum::<i64>(),
                );
            }
            world.pass(Duration::from_mins(2));
            match world.look().command {
                Some(RolloutCommand::Conclude { winner, .. }) => return winner.or(Some(STABLE)),
                Some(command) => drop(world.apply(command).unwrap()),
                None => {}
            }
        }
        None
    }

    #[test]
    fn a_falling_base_rate_does_not_make_the_worse_arm_win() {
        let winners = Vec::from_iter((0..200).filter_map(winner_after_a_sale));
        let invalid = winners.iter().filter(|winner| **winner == STABLE).count();
        println!("{} of 200 bandits stop, {invalid} of them wrongly", winners.len());
        assert!(invalid <= 6 && winners.len() >= 40);
    }
}
