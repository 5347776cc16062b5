//! Simulates healthy traffic and incidents from fixed seeds.

use std::f64::consts::{PI, TAU};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const HOUR_S: u32 = 60 * MINUTE_S;

/// Draws the value of a request at a time.
type Source = fn(&mut StdRng, f64) -> Value;

fn uniform(rng: &mut StdRng) -> f64 {
    1.0 - rng.random::<f64>()
}

fn normal(rng: &mut StdRng) -> f64 {
    (-2.0 * uniform(rng).ln()).sqrt() * (TAU * uniform(rng)).cos()
}

fn lognormal(rng: &mut StdRng, sigma: f64) -> f64 {
    (3.4 + sigma * normal(rng)).exp()
}

fn amount(rng: &mut StdRng, _: f64) -> Value {
    Value::Number(lognormal(rng, 1.2))
}

fn cents(rng: &mut StdRng, _: f64) -> Value {
    Value::Number(100.0 * lognormal(rng, 1.2))
}

fn null_in(share: f64, rng: &mut StdRng) -> Value {
    if uniform(rng) < share { Value::Null } else { amount(rng, 0.0) }
}

fn text(number: f64) -> Value {
    let mut hasher = DefaultHasher::new();
    (number as u64).hash(&mut hasher);
    Value::Text(hasher.finish() as u32)
}

fn category(number: f64) -> Value {
    let Value::Text(hash) = text(number) else { unreachable!() };
    Value::Category(hash)
}

/// The rank of a category, with a probability near 1 / rank.
fn zipf(rng: &mut StdRng, categories: f64) -> f64 {
    (categories + 1.0).powf(rng.random()).floor()
}

/// Goes from 0 at midnight to 1 at noon, and back.
fn daylight(at_s: f64) -> f64 {
    (1.0 - (TAU * at_s / f64::from(DAY_S)).cos()) / 2.0
}

fn hour(at_s: f64) -> f64 {
    (at_s / 3_600.0).floor() % 24.0
}

const HEALTHY: [(&str, Source); 31] = [
    ("lognormal 0.3", |rng, _| Value::Number(lognormal(rng, 0.3))),
    ("lognormal 1.2", amount),
    ("lognormal 2", |rng, _| Value::Number(lognormal(rng, 2.0))),
    ("lognormal 3", |rng, _| Value::Number(lognormal(rng, 3.0))),
    ("Pareto", |rng, _| Value::Number(1.0 / uniform(rng))),
    ("Cauchy", |rng, _| Value::Number((PI * (uniform(rng) - 0.5)).tan())),
    ("uniform", |rng, _| Value::Number(uniform(rng))),
    ("zeros", |rng, at| if uniform(rng) < 0.95 { Value::Number(0.0) } else { amount(rng, at) }),
    ("sentinels", |rng, at| if uniform(rng) < 0.03 { Value::Number(-99_999.0) } else { amount(rng, at) }),
    ("rare flag", |rng, _| Value::Number(f64::from(uniform(rng) < 0.02))),
    ("even flag", |rng, _| Value::Number(f64::from(uniform(rng) < 0.5))),
    ("few nulls", |rng, _| null_in(0.02, rng)),
    ("many nulls", |rng, _| null_in(0.3, rng)),
    ("nulls by day", |rng, at| null_in(0.02 + 0.38 * daylight(at), rng)),
    ("tenfold by day", |rng, at| Value::Number(lognormal(rng, 0.5) * 10_f64.powf(daylight(at)))),
    ("temperature", |rng, at| Value::Number(12.0 * daylight(at) - 4.0 + 2.0 * normal(rng))),
    ("id", |_, at| Value::Number(5e6 + (at * 2.0).floor())),
    ("timestamp", |_, at| Value::Number(1.8e9 + at)),
    ("hour", |_, at| Value::Number(hour(at))),
    ("minute", |_, at| Value::Number((at / 60.0).floor() % 60.0)),
    ("weekday", |_, at| Value::Number((at / 86_400.0 + 6.5).floor() % 7.0)),
    ("sine of the hour", |_, at| Value::Number((TAU * hour(at) / 24.0).sin())),
    ("dates in two zones", |rng, at| text(at / 86_400.0 + if uniform(rng) < 0.5 { 0.25 } else { 0.5 })),
    ("5 categories", |rng, _| text(zipf(rng, 5.0))),
    ("50 categories", |rng, _| text(zipf(rng, 50.0))),
    ("1,000 categories", |rng, _| text(zipf(rng, 1_000.0))),
    ("50,000 categories", |rng, _| text(zipf(rng, 50_000.0))),
    ("UUIDs", |rng, _| Value::Text(rng.random())),
    ("shops that open at eight", |rng, at| {
        category((uniform(rng) * if hour(at) < 8.0 { 3.0 } else { 8.0 }).ceil())
    }),
    ("a tail that the model lacks", |rng, _| match zipf(rng, 1_000.0) {
        rank @ ..100.0 => category(rank),
        rank => text(rank),
    }),
    ("frost at night", |rng, at| Value::Number(14.0 * daylight(at + 25_200.0) - 3.0 + 0.5 * normal(rng))),
];

struct Simulation {
    watch: CallerWatch,
    rng: StdRng,
    per_minute: u32,
}

impl Simulation {
    fn new(inputs: usize, per_minute: u32, seed: u64) -> Self {
        let inputs = (0..inputs).map(|_| InputWatch::default()).collect();
        let watch = CallerWatch { inputs, ..CallerWatch::default() };
        Self { watch, rng: StdRng::seed_from_u64(seed), per_minute }
    }

    /// Sends requests at even intervals. Returns each finding that was visible, with its input.
    fn run(&mut self, time_s: Range<u32>, sources: &[Source]) -> Vec<(usize, Mark, u32)> {
        let mut visible = Vec::new();
        for number in 0..time_s.len() as u32 * self.per_minute / MINUTE_S {
            let at_s = f64::from(time_s.start) + f64::from(number * MINUTE_S) / f64::from(self.per_minute);
            self.advance(at_s as u32, &mut visible);
            let row = Vec::from_iter(sources.iter().map(|source| source(&mut self.rng, at_s)));
            self.watch.add(at_s as u32, &row);
        }
        self.advance(time_s.end, &mut visible);
        visible
    }

    fn advance(&mut self, now_s: u32, visible: &mut Vec<(usize, Mark, u32)>) {
        if !self.watch.advance(now_s) {
            return;
        }
        for (index, input) in self.watch.inputs.iter().enumerate() {
            if let Some(finding) = input.finding().filter(|it| it.withheld_until_s <= now_s)
                && !visible.contains(&(index, finding.mark, finding.since_s))
            {
                visible.push((index, finding.mark, finding.since_s));
            }
        }
    }

    fn finding(&self) -> Option<Mark> {
        self.watch.inputs[0].finding().map(|finding| finding.mark)
    }
}

#[test]
fn a_day_of_healthy_traffic_has_no_finding() {
    for (seed, (name, source)) in (0..).zip(HEALTHY) {
        for per_minute in [4, 20, 100] {
            let start_s = 5 * HOUR_S;
            let found = Simulation::new(1, per_minute, seed).run(start_s..start_s + DAY_S, &[source]);
            assert_eq!(found, [], "{name} at {per_minute} a minute");
        }
    }
}

#[test]
fn incidents_are_found_within_four_windows() {
    let renamed: Source = |rng, _| text(Some(zipf(rng, 5.0)).filter(|rank| *rank > 1.0).unwrap_or(6.0));
    let cents_in_a_fifth: Source =
        |rng, at| if uniform(rng) < 0.2 { cents(rng, at) } else { amount(rng, at) };
    let age: Source = |rng, _| Value::Number(lognormal(rng, 0.2));
    let negative: Source = |rng, _| Value::Number(-lognormal(rng, 0.2));
    let sentinels: Source =
        |rng, _| Value::Number(if uniform(rng) < 0.5 { -99.0 } else { lognormal(rng, 0.2) });
    let mostly_one: Source = |rng, _| category(f64::from(uniform(rng) < 0.04));
    let early_rows: Source = |rng, _| if uniform(rng) < 0.01 { text(9.0) } else { category(zipf(rng, 3.0)) };
    let rating: Source = |rng, _| Value::Number(3.0 + uniform(rng));
    let incidents: [(Source, Source, Mark, u32); 17] = [
        (
            rating,
            |rng, _| Value::Number(if uniform(rng) < 0.5 { -1.0 } else { 3.0 + uniform(rng) }),
            Mark::Low,
            98,
        ),
        (
            amount,
            |rng, at| if uniform(rng) < 0.5 { Value::Number(0.0) } else { amount(rng, at) },
            Mark::Low,
            98,
        ),
        (age, negative, Mark::Low, 98),
        (negative, age, Mark::High, 98),
        (age, sentinels, Mark::Low, 98),
        (mostly_one, |rng, _| text(8.0 + f64::from(uniform(rng) < 0.04)), Mark::New, 98),
        (
            early_rows,
            |rng, _| if uniform(rng) < 0.6 { text(9.0) } else { category(zipf(rng, 3.0)) },
            Mark::New,
            90,
        ),
        (amount, cents, Mark::High, 98),
        (HEALTHY[2].1, |rng, _| Value::Number(100.0 * lognormal(rng, 2.0)), Mark::High, 98),
        (HEALTHY[17].1, |_, at| Value::Number(1_000.0 * (1.8e9 + at)), Mark::High, 98),
        (cents, amount, Mark::Low, 98),
        (HEALTHY[11].1, |_, _| Value::Null, Mark::Null, 100),
        (HEALTHY[12].1, |_, _| Value::Null, Mark::Null, 66),
        (amount, |_, _| Value::Number(30.0), Mark::Stuck, 93),
        (HEALTHY[23].1, |_, _| text(1.0), Mark::Stuck, 93),
        (HEALTHY[23].1, renamed, Mark::New, 99),
        (amount, cents_in_a_fifth, Mark::High, 36),
    ];
    for (number, (healthy, broken, mark, percent_at_20)) in incidents.into_iter().enumerate() {
        for (per_minute, percent) in [(20, percent_at_20), (100, 100)] {
            let is_found = |seed: &u64| {
                let start_s = [10, 120][*seed as usize % 2] * MINUTE_S;
                let mut simulation = Simulation::new(1, per_minute, *seed);
                assert_eq!(simulation.run(0..start_s, &[healthy]), []);
                simulation.run(start_s..start_s + 4 * MINUTE_S, &[broken]);
                simulation.finding() == Some(mark)
            };
            let found = (0..100).filter(is_found).count() as u32;
            assert!(found + 10 >= percent, "incident {number} at {per_minute} a minute: {found}%");
        }
    }
}

#[test]
fn a_sign_that_flips_in_the_last_row_of_a_window_is_found() {
    let age: Source = |rng, _| Value::Number(lognormal(rng, 0.2));
    let mut simulation = Simulation::new(1, 20, 1);
    simulation.run(0..HOUR_S - 3, &[age]);
    simulation.run(HOUR_S - 3..HOUR_S + 5 * MINUTE_S, &[|rng, _| Value::Number(-lognormal(rng, 0.2))]);
    assert_eq!(simulation.finding(), Some(Mark::Low));
}

#[test]
fn a_nightly_burst_shows_on_the_first_night_and_when_it_lasts_longer() {
    let burst: Source = |rng, at| null_in(if hour(at) == 3.0 { 0.9 } else { 0.02 }, rng);
    let mut simulation = Simulation::new(1, 20, 1);
    assert_eq!(simulation.run(0..3 * DAY_S + 3 * HOUR_S, &[burst]), [(0, Mark::Null, 3 * HOUR_S)]);
    let start_s = 3 * DAY_S + 3 * HOUR_S;
    assert_eq!(simulation.run(start_s..start_s + 90 * MINUTE_S, &[|_, _| Value::Null]), []);
    let later = simulation.run(start_s + 90 * MINUTE_S..start_s + 2 * HOUR_S, &[|_, _| Value::Null]);
    assert_eq!(later, [(0, Mark::Null, start_s)]);
}

#[test]
fn an_incident_that_comes_back_within_minutes_is_no_routine() {
    let mut simulation = Simulation::new(1, 20, 1);
    for start_s in [0, 15 * MINUTE_S] {
        simulation.run(start_s..start_s + 600, &[amount]);
        assert_eq!(simulation.finding(), None);
        assert_eq!(simulation.run(start_s + 600..start_s + 900, &[cents]), [(0, Mark::High, start_s + 600)]);
    }
}

#[test]
fn spells_of_a_shared_number_show_twice_and_when_they_last_longer() {
    let pressure: Source = |rng, _| Value::Number(1_010.0 + (3.0 * uniform(rng)).ceil());
    let null: Source = |_, _| Value::Null;
    for (healthy, expected) in [(pressure, [1, 1, 0, 1]), (amount as Source, [1, 1, 1, 1])] {
        let mut simulation = Simulation::new(1, 20, 1);
        let mut counts = Vec::new();
        for (number, minutes) in (0..).zip([20, 20, 40, 90]) {
            let start_s = (3 * number + 1) * HOUR_S;
            let end_s = start_s + minutes * MINUTE_S;
            simulation.run(start_s - HOUR_S..start_s, &[healthy]);
            counts.push(simulation.run(start_s..end_s, &[null]).len());
            simulation.run(end_s..start_s + 2 * HOUR_S, &[healthy]);
        }
        assert_eq!(counts, expected);
    }
}

#[test]
fn a_lasting_change_is_learned_after_a_day_and_its_repair_is_a_change_too() {
    let mut simulation = Simulation::new(1, 20, 1);
    simulation.run(0..HOUR_S, &[amount]);
    assert_eq!(simulation.run(HOUR_S..DAY_S, &[cents]).len(), 1);
    assert_eq!(simulation.finding(), Some(Mark::High));
    simulation.run(DAY_S..DAY_S + 2 * HOUR_S, &[cents]);
    assert_eq!(simulation.finding(), None);
    simulation.run(DAY_S + 2 * HOUR_S..DAY_S + 3 * HOUR_S, &[amount]);
    assert_eq!(simulation.finding(), Some(Mark::Low));
}

#[test]
fn a_change_during_the_first_five_windows_is_learned() {
    let mut simulation = Simulation::new(1, 20, 1);
    simulation.run(0..2 * MINUTE_S, &[amount]);
    assert_eq!(simulation.run(2 * MINUTE_S..HOUR_S, &[cents]), []);
}

#[test]
fn a_respelled_category_is_found_from_the_start_and_until_its_repair() {
    let half: Source = |rng, _| if uniform(rng) < 0.5 { Value::Respelled(1) } else { category(2.0) };
    let stray: Source =
        |rng, _| if uniform(rng) < 0.01 { Value::Respelled(1) } else { category(zipf(rng, 2.0)) };
    let mut simulation = Simulation::new(1, 20, 1);
    assert_eq!(simulation.run(0..5 * MINUTE_S, &[half]), [(0, Mark::Respelled, 0)]);
    assert_eq!(simulation.run(5 * MINUTE_S..DAY_S, &[half]), [(0, Mark::Respelled, 0)]);
    assert_eq!(simulation.run(DAY_S..DAY_S + HOUR_S, &[half]), [(0, Mark::Respelled, 0)]);
    simulation.run(DAY_S + HOUR_S..DAY_S + 2 * HOUR_S, &[stray]);
    assert_eq!(simulation.run(DAY_S + 2 * HOUR_S..2 * DAY_S, &[stray]), []);
}

#[test]
fn the_finding_of_a_silent_caller_ends_and_its_baseline_stays() {
    let mut simulation = Simulation::new(1, 20, 1);
    simulation.run(0..HOUR_S, &[amount]);
    assert_eq!(simulation.run(HOUR_S..2 * HOUR_S, &[cents]).len(), 1);
    assert!(simulation.watch.advance(2 * HOUR_S + WINDOW_MAX_S + 1));
    assert_eq!(simulation.finding(), None);
    assert_eq!(simulation.run(5 * HOUR_S..6 * HOUR_S, &[cents]).len(), 1);
}

#[test]
fn a_repeated_request_is_no_finding_but_inputs_that_fall_to_defaults_are() {
    let zero: Source = |_, _| Value::Number(0.0);
    let eight: Source = |_, _| Value::Number(8.0);
    let large: Source = |_, _| Value::Number(7e5);
    let null: Source = |_, _| Value::Null;
    let timestamp = HEALTHY[17].1;
    let cases: [([Source; 5], usize); 4] = [
        ([large, eight, zero, null, timestamp], 0),
        ([zero, zero, amount, amount, timestamp], 2),
        ([large, eight, null, amount, timestamp], 3),
        ([eight, eight, eight, eight, timestamp], 4),
    ];
    for (broken, count) in cases {
        let mut simulation = Simulation::new(5, 20, 1);
        simulation.run(0..HOUR_S, &[amount, amount, amount, amount, timestamp]);
        assert_eq!(simulation.run(HOUR_S..2 * HOUR_S, &broken).len(), count);
    }
}

#[test]
fn two_swapped_inputs_of_similar_size_are_found_until_their_repair() {
    let width: Source = |rng, _| Value::Number(lognormal(rng, 0.2));
    let height: Source = |rng, _| Value::Number(1.7 * lognormal(rng, 0.2));
    for per_minute in [20, 100] {
        let mut simulation = Simulation::new(3, per_minute, 1);
        assert_eq!(simulation.run(0..HOUR_S, &[width, amount, height]), []);
        let found = simulation.run(HOUR_S..HOUR_S + 5 * MINUTE_S, &[height, amount, width]);
        assert_eq!(found, [(0, Mark::Swapped, HOUR_S), (2, Mark::Swapped, HOUR_S)]);
        simulation.run(HOUR_S + 5 * MINUTE_S..2 * HOUR_S, &[width, amount, height]);
        assert_eq!(simulation.finding(), None);

        // Only one of them moves.
        assert_eq!(simulation.run(2 * HOUR_S..3 * HOUR_S, &[height, amount, height]), []);
    }
}

#[test]
fn inputs_that_trade_places_during_the_day_are_not_swapped() {
    let bikes: Source = |rng, at| Value::Number(12.0 + 16.0 * daylight(at) + normal(rng));
    let free_docks: Source = |rng, at| Value::Number(28.0 - 16.0 * daylight(at) + normal(rng));
    for per_minute in [20, 100] {
        assert_eq!(Simulation::new(2, per_minute, 1).run(0..DAY_S, &[bikes, free_docks]), []);
    }
}

#[test]
fn a_hundred_thousand_inputs_fit_into_64_mib() {
    assert!(100_000 * (size_of::<InputWatch>() + size_of::<input::Categories>()) <= 64 << 20);
}
