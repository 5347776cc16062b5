//! Simulations with fixed seeds: an A/B test finds a winner about as often as the sequential test of GrowthBook's `gbstats`
//! on the same draws, and rarely between equal arms. `STARLING_TEST_ALL_CASES=1` runs all settings.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use starling_statistics::confidence::RunningPValue;
use starling_statistics::experiment::{
    ArmComparison, ArmData, Design, Direction, Recommendation, ValueKind, decide,
};
use starling_statistics::sums::{ArmSums, Fixed, Moments, Stratum};

fn runs_all_cases() -> bool {
    std::env::var_os("STARLING_TEST_ALL_CASES").is_some()
}

/// The sums of `gbstats` for a ratio of clicks to requests, over the users of one arm.
#[derive(Debug, Clone, Copy, Default, serde::Deserialize)]
struct UserSums {
    users: f64,
    clicks: f64,
    requests: f64,
    squared_clicks: f64,
    squared_requests: f64,
    products: f64,
}

impl UserSums {
    fn add(&mut self, clicks: f64, requests: f64) {
        self.users += 1.0;
        self.clicks += clicks;
        self.requests += requests;
        self.squared_clicks += clicks * clicks;
        self.squared_requests += requests * requests;
        self.products += clicks * requests;
    }

    /// The rate and its variance, by the delta method.
    fn rate(&self) -> (f64, f64) {
        let rate = self.clicks / self.requests;
        let squares = self.squared_clicks - 2.0 * rate * self.products + rate * rate * self.squared_requests;
        (rate, squares * self.users / (self.users - 1.0) / self.requests.powi(2))
    }
}

/// The interval of the absolute difference, with the package's default settings.
fn interval_of_gbstats([control, arm]: &[UserSums; 2]) -> [f64; 2] {
    let (low, of_control) = control.rate();
    let (high, of_arm) = arm.rate();
    let level = -2.0 * 0.05_f64.ln();
    let tuned = (control.users + arm.users) * (level + level.ln_1p()) / 5000.0;
    let reach = ((of_control + of_arm) * (1.0 + 1.0 / tuned) * (tuned.ln_1p() + level)).sqrt();
    [high - low - reach, high - low + reach]
}

#[test]
fn the_rival_has_the_intervals_of_its_package() {
    let cases: Vec<([UserSums; 2], [f64; 2])> =
        serde_json::from_str(include_str!("../oracles/gbstats.json")).unwrap();
    assert!(cases.len() >= 10);
    for (sums, expected) in cases {
        let found = interval_of_gbstats(&sums);
        assert!(
            (found[0] - expected[0]).abs() + (found[1] - expected[1]).abs() < 1e-9,
            "{found:?}, {expected:?}"
        );
    }
}

#[derive(Debug, Clone, Copy)]
struct Setting {
    users: usize,
    rate: f64,
    /// The arm's rate as a multiple of the control's.
    lift: f64,
    /// The fewest and the most requests of a user.
    requests: (u64, u64),
    /// The share of users with a hundred times as many requests.
    heavy: f64,
    /// The arm's share of the users.
    share: f64,
    looks: usize,
}

const USUAL: Setting =
    Setting { users: 2_000, rate: 0.05, lift: 2.0, requests: (1, 1), heavy: 0.0, share: 0.5, looks: 10 };

struct Outcome {
    /// The first decision.
    ours: Recommendation,
    rival_finds_winner: bool,
    last: Option<ArmComparison>,
}

impl Setting {
    fn run(&self, seed: u64) -> Outcome {
        let mut random = StdRng::seed_from_u64(seed);
        let plan = Design::new(ValueKind::Conversion { direction: Direction::HigherIsBetter });
        let mut sums = <[ArmSums; 2]>::default();
        let mut by_user = [UserSums::default(); 2];
        let mut outcome =
            Outcome { ours: Recommendation::NoDifferenceYet, rival_finds_winner: false, last: None };
        let mut before = RunningPValue::default();
        for _ in 0..self.looks {
            for _ in 0..self.users / self.looks {
                let arm = usize::from(random.random_bool(self.share));
                let usual = random.random_range(self.requests.0..=self.requests.1);
                let requests = if random.random_bool(self.heavy) { 100 * usual } else { usual };
                // Users differ in how readily they click.
                let rate = self.rate * [1.0, self.lift][arm] * random.random_range(0.55..1.45);
                let mut own = Moments::default();
                (0..requests).for_each(|_| own.observe(Fixed::from_bool(random.random_bool(rate))).unwrap());
                sums[arm].add(Stratum(0), random.random(), &own).unwrap();
                by_user[arm].add(own.sum(), requests as f64);
            }

            outcome.rival_finds_winner |= interval_of_gbstats(&by_user)[0] > 0.0;
            if outcome.ours == Recommendation::NoDifferenceYet {
                let arms = sums.each_ref().map(|primary| ArmData { primary, guardrails: Vec::new(), before });
                let result = decide(&plan, &arms, &[], RunningPValue::default()).unwrap();
                before = result.arms[0].p_value;
                outcome.last = result.arms[0].comparison.clone().ok();
                outcome.ours = result.recommendation;
            }
        }

        outcome
    }
}

fn all_settings() -> Vec<Setting> {
    let mut all = Vec::new();
    for users in [600, 2_000, 10_000] {
        for rate in [0.02, 0.05, 0.15, 0.34] {
            for requests in [(1, 1), (5, 5), (1, 20), (20, 20)] {
                all.extend([1.1, 1.25, 1.5, 2.0].map(|lift| Setting {
                    users,
                    rate,
                    requests,
                    lift,
                    ..USUAL
                }));
            }
        }
    }
    all
}

#[test]
fn a_winner_is_found_as_often_as_by_gbstats() {
    const RUNS: u64 = 400;
    let sample = vec![
        USUAL,
        Setting { users: 600, rate: 0.34, lift: 1.5, ..USUAL },
        Setting { users: 600, rate: 0.02, requests: (1, 20), ..USUAL },
        Setting { users: 10_000, rate: 0.02, lift: 1.5, ..USUAL },
    ];
    let mut ratios = Vec::new();
    for setting in if runs_all_cases() { all_settings() } else { sample } {
        let mut ours = 0;
        let mut rival = 0;
        let mut runs = 0;
        // The ratio is least precise where `gbstats` finds only some of the winners.
        while runs < RUNS || runs < 8 * RUNS && (runs / 5..runs * 4 / 5).contains(&rival) {
            let outcome = setting.run(runs);
            ours += u64::from(outcome.ours == Recommendation::Winner { arm: 1 });
            rival += u64::from(outcome.rival_finds_winner);
            runs += 1;
        }
        if rival >= runs / 4 {
            println!("{ours} against {rival} of {runs}: {setting:?}");
            ratios.push((ours as f64 / rival as f64, setting));
        }
    }
    assert!(ratios.len() >= 4);
    ratios.retain(|(ratio, _)| *ratio < 0.95);
    assert!(ratios.is_empty(), "{ratios:#?}");
}

#[test]
fn equal_arms_rarely_get_a_decision() {
    const RUNS: u64 = 200;
    let looks = if runs_all_cases() { 1_000 } else { 20 };
    let equal = Setting { users: 4_000, lift: 1.0, looks, ..USUAL };
    for setting in [
        Setting { rate: 0.34, ..equal },
        Setting { rate: 0.002, ..equal },
        Setting { rate: 0.01, share: 0.05, ..equal },
        Setting { rate: 0.1, heavy: 0.02, ..equal },
        Setting { rate: 0.005, heavy: 0.02, share: 0.1, ..equal },
        Setting { rate: 0.02, requests: (1, 20), share: 0.2, ..equal },
    ] {
        let decided =
            (0..RUNS).filter(|seed| setting.run(*seed).ours != Recommendation::NoDifferenceYet).count();
        println!("{decided} of {RUNS}: {setting:?}");
        assert!(decided as f64 / RUNS as f64 <= 0.05, "{decided} of {RUNS}: {setting:?}");
    }
}

#[test]
fn the_foreseen_number_of_users_finds_the_observed_difference() {
    let early = Setting { users: 2_000, rate: 0.2, lift: 1.15, looks: 1, ..USUAL };
    for seed in 0..3 {
        let seen = early.run(seed).last.unwrap();
        let Some(growth) = seen.growth_needed.filter(|growth| *growth < 20.0) else { continue };
        let complete =
            Setting { users: (2_000.0 * growth) as usize, lift: 1.0 + seen.advantage / 0.2, ..early };
        let found =
            (100..300).filter(|seed| complete.run(*seed).ours != Recommendation::NoDifferenceYet).count();
        assert!((140..=185).contains(&found), "{found} of 200 after a growth by {growth}");
        return;
    }
    panic!("no draw has a difference of a useful size");
}
