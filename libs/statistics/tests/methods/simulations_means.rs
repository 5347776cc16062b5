//! Simulations with fixed seeds for skewed values, in arms of unequal size and in experiments with several
//! arms. They measure how often a difference is found that does not exist.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use starling_statistics::Alpha;
use starling_statistics::confidence::{AsymptoticSequence, RunningPValue};
use starling_statistics::experiment::{
    ArmData, Design, Direction, GuardrailSpec, Recommendation, ValueKind, decide,
};
use starling_statistics::sums::{ArmSums, Fixed, Stratum};
use starling_statistics::verdict::Verdict;

const UNBOUNDED: ValueKind = ValueKind::Unbounded { direction: Direction::HigherIsBetter };

fn exponential(random: &mut StdRng) -> f64 {
    -(1.0 - random.random::<f64>()).ln()
}

fn amounts(random: &mut StdRng) -> f64 {
    let radius = (2.0 * exponential(random)).sqrt();
    (1.5 * radius * (std::f64::consts::TAU * random.random::<f64>()).cos()).exp()
}

fn baskets(random: &mut StdRng) -> f64 {
    if random.random_bool(0.02) { 5.0 * exponential(random) } else { 0.0 }
}

fn clicks(random: &mut StdRng) -> f64 {
    f64::from(u8::from(random.random_bool(0.02)))
}

fn observe(sums: &mut ArmSums, random: &mut StdRng, value: f64) {
    sums.observe(Stratum(0), random.random(), Fixed::from_f64(value).unwrap()).unwrap();
}

/// Whether an arm that equals the control, and gets one of `of` requests, is ever found to differ.
fn is_blamed(value: fn(&mut StdRng) -> f64, of: usize, seed: u64) -> bool {
    const OBSERVATIONS: usize = 1_000;
    let guardrail = GuardrailSpec { metric: UNBOUNDED, margin: 0.0, alpha: Alpha::FIVE_PERCENT };
    let mut random = StdRng::seed_from_u64(seed);
    let mut control = ArmSums::default();
    let mut arm = ArmSums::default();
    let mut next_look = 100;
    for seen in 1..=OBSERVATIONS {
        let drawn = value(&mut random);
        observe(&mut arm, &mut random, drawn);
        for _ in 1..of {
            let drawn = value(&mut random);
            observe(&mut control, &mut random, drawn);
        }
        if seen == next_look {
            next_look += seen.div_ceil(8);
            let judged = guardrail.judge(&control, &arm, 100, &AsymptoticSequence::DEFAULT).unwrap();
            if judged.verdict == Verdict::Fail {
                return true;
            }
        }
    }
    false
}

#[test]
fn a_small_arm_that_is_like_the_others_is_not_blamed_for_the_tails_that_it_has_not_seen() {
    const RUNS: u64 = 200;
    type Value = fn(&mut StdRng) -> f64;
    let rows: [(&str, Value); 4] =
        [("amounts", amounts), ("baskets", baskets), ("clicks", clicks), ("seconds", exponential)];
    for (name, value) in rows {
        for of in [2, 10, 20] {
            let blamed = (0..RUNS).filter(|seed| is_blamed(value, of, *seed)).count();
            assert!(blamed as f64 / RUNS as f64 <= 0.05, "{name}, one in {of}: {blamed} of {RUNS}");
        }
    }
}

#[test]
fn four_equal_arms_have_no_winner() {
    const RUNS: u64 = 500;
    const LOOKS: usize = 100;
    let plan = Design::new(ValueKind::Conversion { direction: Direction::HigherIsBetter });
    let finds_something = |seed: &u64| {
        let mut random = StdRng::seed_from_u64(*seed);
        let mut sums: [ArmSums; 4] = Default::default();
        let mut before = [RunningPValue::default(); 4];
        (0..LOOKS).any(|_| {
            for _ in 0..20 {
                for sums in &mut sums {
                    let converts = f64::from(u8::from(random.random_bool(0.2)));
                    observe(sums, &mut random, converts);
                }
            }
            let arms = sums.iter().zip(before);
            let arms: Vec<ArmData<'_>> =
                arms.map(|(primary, before)| ArmData { primary, guardrails: Vec::new(), before }).collect();
            let outcome = decide(&plan, &arms, &[], RunningPValue::default()).unwrap();
            for result in &outcome.arms {
                before[result.arm] = result.p_value;
            }
            outcome.recommendation != Recommendation::NoDifferenceYet
        })
    };
    let found = (0..RUNS).filter(finds_something).count();
    assert!(found as f64 / RUNS as f64 <= 0.05, "{found} of {RUNS}");
}
