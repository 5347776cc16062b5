//! Simulations of A/B tests with fixed seeds, in which units send many requests. Some have a difference
//! between the arms, and others have none.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use starling_statistics::confidence::RunningPValue;
use starling_statistics::experiment::{ArmData, Design, Direction, Recommendation, ValueKind, decide};
use starling_statistics::sums::{ArmSums, Fixed, Stratum};

const LOOKS: usize = 100;

/// Rates at which units convert.
#[derive(Clone, Copy)]
enum Habit {
    /// This share of the units always converts, and the others never do.
    AlwaysOrNever(f64),
    /// Each unit has a rate of its own, between 0 and twice this.
    Differing(f64),
    /// All units have the same rate.
    Equal(f64),
}

/// Units of a simulation, and the number of requests between two evaluations.
struct World {
    units: usize,
    requests_per_look: usize,
    habit: Habit,
    /// Whether some units send a hundred times as many requests as most.
    has_heavy_users: bool,
    /// Whether units arrive over time while the weights change.
    is_ramp: bool,
    lift: f64,
}

struct Unit {
    arm: usize,
    cluster: u8,
    rate: f64,
}

impl World {
    /// Number of rewards after which a difference is declared; `None` if it never is.
    fn decided_after(&self, seed: u64) -> Option<usize> {
        let mut random = StdRng::seed_from_u64(seed);
        let mut units = Vec::with_capacity(self.units);

        // The unit of each request is drawn with these cumulative numbers.
        let mut requests_up_to: Vec<f64> = Vec::with_capacity(self.units);
        for number in 0..self.units {
            let arm = if self.is_ramp { usize::from(random.random_bool(0.3)) } else { number % 2 };
            let rate = match self.habit {
                Habit::AlwaysOrNever(always) => f64::from(u8::from(random.random_bool(always))),
                Habit::Differing(mean) => 2.0 * mean * random.random::<f64>(),
                Habit::Equal(rate) => rate,
            };
            units.push(Unit { arm, cluster: random.random(), rate: rate + self.lift * arm as f64 });
            let requests = if self.has_heavy_users && random.random_bool(0.05) { 100.0 } else { 1.0 };
            requests_up_to.push(requests_up_to.last().unwrap_or(&0.0) + requests);
        }

        let plan = Design::new(ValueKind::Conversion { direction: Direction::HigherIsBetter });
        let mut sums = [ArmSums::default(), ArmSums::default()];
        let mut before = RunningPValue::default();
        for look in 1..=LOOKS {
            let (known, stratum) =
                if self.is_ramp { ((self.units * look).div_ceil(LOOKS), look / 34) } else { (self.units, 0) };
            for _ in 0..self.requests_per_look {
                let drawn = random.random::<f64>() * requests_up_to[known - 1];
                let unit = &units[requests_up_to.partition_point(|up_to| *up_to < drawn)];
                let converts = Fixed::from_bool(random.random_bool(unit.rate));
                sums[unit.arm].observe(Stratum(stratum as u64), unit.cluster, converts).unwrap();
            }
            let arms: Vec<ArmData<'_>> =
                sums.iter().map(|primary| ArmData { primary, guardrails: Vec::new(), before }).collect();
            let outcome = decide(&plan, &arms, &[], RunningPValue::default()).unwrap();
            before = outcome.arms[0].p_value;
            if outcome.recommendation != Recommendation::NoDifferenceYet {
                return Some(look * self.requests_per_look);
            }
        }
        None
    }
}

const TWENTY_KEYS: World = World {
    units: 20,
    requests_per_look: 20,
    habit: Habit::AlwaysOrNever(0.05),
    has_heavy_users: false,
    is_ramp: false,
    lift: 0.0,
};

#[test]
fn units_that_repeat_themselves_make_no_winner() {
    use Habit::{AlwaysOrNever, Differing};
    const RUNS: u64 = 100;

    let rows = [
        ("ten keys per arm, of which few convert", TWENTY_KEYS),
        ("three keys per arm", World { units: 6, habit: AlwaysOrNever(0.5), ..TWENTY_KEYS }),
        (
            "sixty keys per arm",
            World { units: 120, requests_per_look: 120, habit: AlwaysOrNever(0.2), ..TWENTY_KEYS },
        ),
        (
            "five accounts per arm that differ",
            World { units: 10, requests_per_look: 200, habit: Differing(0.1), ..TWENTY_KEYS },
        ),
        (
            "heavy users",
            World {
                units: 400,
                requests_per_look: 200,
                habit: AlwaysOrNever(0.2),
                has_heavy_users: true,
                ..TWENTY_KEYS
            },
        ),
        (
            "a ramp during which units arrive",
            World {
                units: 300,
                requests_per_look: 100,
                habit: AlwaysOrNever(0.1),
                is_ramp: true,
                ..TWENTY_KEYS
            },
        ),
    ];

    for (name, world) in rows {
        let alarms = (0..RUNS).filter(|run| world.decided_after(*run).is_some()).count();
        assert!(alarms as f64 / RUNS as f64 <= 0.05, "{name}: {alarms} false alarms in {RUNS}");
    }
}

#[test]
fn a_difference_between_units_that_come_once_or_twice_is_found_soon() {
    const RUNS: u64 = 100;
    let once =
        World { units: 200_000, requests_per_look: 100, habit: Habit::Equal(0.1), lift: 0.1, ..TWENTY_KEYS };
    let twice = World { units: 2_000, habit: Habit::Differing(0.1), ..once };
    for (name, world, within) in [("once", once, 1_900), ("twice", twice, 1_900)] {
        let mut after: Vec<usize> =
            (0..RUNS).map(|run| world.decided_after(run).unwrap_or(usize::MAX)).collect();
        after.sort_unstable();
        let median = after[after.len() / 2];
        assert!(median <= within, "{name}: half of all tests take more than {median} rewards");
    }
}
