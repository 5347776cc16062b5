//! Simulations of bandits with fixed seeds. They compare the regret with that of MABWiser
//! (`oracles/regret.py`), and test the effect of discounting.

use std::collections::BTreeMap;
use std::path::Path;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::Deserialize;
use starling_statistics::bandits::epsilon::Epsilon;
use starling_statistics::bandits::{
    ArmId, ArmRewards, BatchNumber, Bounds, Discount, Explore, InitialPrior, NormalInverseGamma, Policy,
    RewardModel,
};
use starling_statistics::sums::{Fixed, Moments};

/// Largest accepted ratio of the regret to the reference's.
const REGRET_RATIO_MAX: f64 = 1.15;

#[derive(Deserialize)]
struct Oracle {
    cases: Vec<Case>,
}

#[derive(Deserialize)]
struct Case {
    name: String,
    input: World,
    expected: Expected,
}

#[derive(Deserialize)]
struct World {
    policy: String,
    kind: String,
    means: Vec<f64>,
    batch: usize,
    batches: u64,
    seeds: u64,
}

#[derive(Deserialize)]
struct Expected {
    mean_regret: f64,
    standard_error: f64,
}

/// Simulates a batch with the published parts per million, and returns the rewards of each arm.
fn play(
    random: &mut StdRng,
    parts: &[u32],
    pulls: usize,
    mut reward: impl FnMut(&mut StdRng, usize) -> f64,
) -> Vec<Moments> {
    let mut earned = vec![Moments::default(); parts.len()];
    for _ in 0..pulls {
        let mut bucket = random.random_range(0..1_000_000u32);
        let arm = parts
            .iter()
            .position(|part| {
                let inside = bucket < *part;
                bucket = bucket.saturating_sub(*part);
                inside
            })
            .unwrap();
        let reward = reward(random, arm);
        earned[arm].observe(Fixed::from_f64(reward).unwrap()).unwrap();
    }
    earned
}

fn bernoulli(random: &mut StdRng, mean: f64) -> f64 {
    if random.random::<f64>() < mean { 1.0 } else { 0.0 }
}

/// Normal variable with this mean and a deviation of 1, by Box and Muller.
fn gaussian(random: &mut StdRng, mean: f64) -> f64 {
    let radius: f64 = 1.0 - random.random::<f64>();
    let angle: f64 = random.random();
    mean + (-2.0 * radius.ln()).sqrt() * (std::f64::consts::TAU * angle).cos()
}

/// Regret of each batch in one run. The means of the arms may change, and the policy is computed from the
/// rewards of all arms so far.
fn regrets(
    policy_after: impl Fn(&Moments) -> Policy,
    seed: u64,
    batches: u64,
    pulls: usize,
    means: impl Fn(u64) -> Vec<f64>,
    draw: fn(&mut StdRng, f64) -> f64,
) -> Vec<f64> {
    let mut random = StdRng::seed_from_u64(seed);
    let arms = means(0).len() as u32;
    let mut rewards: BTreeMap<ArmId, ArmRewards> =
        (0..arms).map(|arm| (ArmId(arm), ArmRewards::default())).collect();
    let mut pooled = Moments::default();
    let mut regrets = Vec::new();
    for batch in (0..batches).map(BatchNumber) {
        let publication = policy_after(&pooled).publish(&rewards, |_| true, batch).unwrap();
        let parts: Vec<u32> = publication.probabilities_ppm().map(|(_, parts)| parts).collect();
        let means = means(batch.0);
        let best = means.iter().copied().fold(f64::MIN, f64::max);
        let earned = play(&mut random, &parts, pulls, |random, arm| draw(random, means[arm]));
        let mut regret = 0.0;
        for ((sums, arm), mean) in earned.iter().zip(rewards.values_mut()).zip(&means) {
            arm.add(batch, sums).unwrap();
            pooled.merge(sums).unwrap();
            regret += sums.count() as f64 * (best - mean);
        }
        regrets.push(regret);
    }

    regrets
}

/// Knowledge about the rewards before the first one.
#[derive(Clone, Copy)]
enum Known {
    /// The knowledge of the reference: the noise, and the width of its bound.
    AsTheReference,
    /// The knowledge of rollouts: only that the rewards are numbers.
    AsRollouts,
}

fn policy_of(world: &World, known: Known, pooled: &Moments) -> Policy {
    let InitialPrior { model, width } = match (world.kind.as_str(), known) {
        ("bernoulli", _) => InitialPrior::CONVERSIONS,
        ("gaussian", Known::AsRollouts) => InitialPrior::from_all_arms(pooled),
        ("gaussian", Known::AsTheReference) => {
            // With the weight of so many observations, the noise of 1 is as good as known.
            let known = NormalInverseGamma { mean: 0.0, strength: 1.0, shape: 1e12, scale: 1e12 };
            InitialPrior { model: RewardModel::GaussianUnknownNoise(known), width: 1.0 }
        }
        (other, _) => panic!("no model for {other}"),
    };
    let explore = match world.policy.as_str() {
        "epsilon-greedy 0.1" => Explore::EpsilonGreedy(Epsilon::constant(0.1).unwrap()),
        "ucb1 alpha 1" => Explore::Ucb1 { alpha: width },
        "thompson" => Explore::Thompson,
        other => panic!("no policy for {other}"),
    };
    Policy::new(explore, model, Discount::NONE, Bounds::new(0.0, 1.0).unwrap()).unwrap()
}

fn mean_regret(world: &World, known: Known) -> f64 {
    let draw = if world.kind == "bernoulli" { bernoulli } else { gaussian };
    let policy = |pooled: &Moments| policy_of(world, known, pooled);
    let all: f64 = (0..world.seeds)
        .flat_map(|seed| regrets(policy, seed, world.batches, world.batch, |_| world.means.clone(), draw))
        .sum();
    all / world.seeds as f64
}

#[test]
fn regret_is_no_more_than_115_per_cent_of_mabwisers() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/oracles/regret.json");
    let oracle: Oracle = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    assert_eq!(oracle.cases.len(), 12, "regret.json has lost or gained cases");

    let informed = oracle.cases.iter().map(|case| (case, Known::AsTheReference));
    let finding_out = oracle.cases.iter().filter(|case| case.input.kind == "gaussian");
    let runs: Vec<(&Case, Known)> =
        informed.chain(finding_out.map(|case| (case, Known::AsRollouts))).collect();
    let measured: Vec<f64> = std::thread::scope(|scope| {
        let running: Vec<_> =
            runs.iter().map(|(case, known)| scope.spawn(|| mean_regret(&case.input, *known))).collect();
        running.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    let mut over = Vec::new();
    for ((case, known), regret) in runs.iter().zip(measured) {
        let Expected { mean_regret, standard_error } = case.expected;
        let extra = match known {
            Known::AsTheReference => "",
            Known::AsRollouts => ", of which nothing is known before",
        };
        let line = format!(
            "{}{extra}: {regret:.1}, reference {mean_regret:.1} ± {standard_error:.1}, ratio {:.3}",
            case.name,
            regret / mean_regret
        );
        println!("{line}");
        if regret > REGRET_RATIO_MAX * mean_regret {
            over.push(line);
        }
    }

    assert!(over.is_empty(), "{over:#?}");
}

/// Number of batches before and after the best arm changes.
const BEFORE: u64 = 40;
const AFTER: u64 = 40;
const PULLS: usize = 100;
const SEEDS: u64 = 50;

/// Regret per decision for each batch after the best arm has become the worst, averaged over all seeds. Equal
/// probabilities would lead to 0.17, and the floor alone costs 0.01.
fn regret_since_the_change(discount: Discount) -> Vec<f64> {
    let bounds = Bounds::new(0.02, 1.0).unwrap();
    let policy = Policy::new(Explore::Thompson, RewardModel::Bernoulli, discount, bounds).unwrap();
    let means = |batch| if batch < BEFORE { vec![0.7, 0.4, 0.4] } else { vec![0.3, 0.4, 0.6] };
    let mut since = vec![0.0; AFTER as usize];
    for seed in 0..SEEDS {
        let regrets = regrets(|_| policy.clone(), seed, BEFORE + AFTER, PULLS, means, bernoulli);
        for (mean, regret) in since.iter_mut().zip(&regrets[BEFORE as usize..]) {
            *mean += regret / (PULLS as u64 * SEEDS) as f64;
        }
    }
    since
}

#[test]
fn a_discounted_bandit_recovers_after_a_change_of_the_best_arm_and_others_do_not() {
    let forgetting = regret_since_the_change(Discount::half_life(5.0).unwrap());
    let remembering = regret_since_the_change(Discount::NONE);
    println!("forgetting {forgetting:.3?}\nremembering {remembering:.3?}");
    let recovered = |regrets: &[f64]| regrets.iter().position(|regret| *regret < 0.05);
    let after = recovered(&forgetting).expect("a discounted bandit recovers");
    assert!(after <= 15, "only after {after} batches");
    assert!(recovered(&remembering).is_none_or(|control| control >= 2 * after));
    assert!(remembering.iter().sum::<f64>() > 2.0 * forgetting.iter().sum::<f64>());
}
