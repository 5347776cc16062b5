//! Simulations with fixed seeds: each 95% interval of a quality metric, and of the difference of two versions, covers
//! the truth 93 to 97% of the time, and 92 to 98% with repeated keys or few positives.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use starling_statistics::quality::{ClassSample, Estimate, LabelledSample, Metric, NumberSample, Units};
use starling_statistics::{Alpha, Interval};

const ROUNDS: usize = 2_000;
const ROWS: usize = 600;
/// The truth is measured on this many rows.
const POPULATION: usize = 500_000;

pub fn normal(random: &mut StdRng) -> f64 {
    let radius = (-2.0 * (1.0 - random.random::<f64>()).ln()).sqrt();
    radius * (std::f64::consts::TAU * random.random::<f64>()).cos()
}

fn softmax(logits: &[f64]) -> Vec<f64> {
    let sum: f64 = logits.iter().map(|logit| logit.exp()).sum();
    logits.iter().map(|logit| logit.exp() / sum).collect()
}

/// Two versions that see the true logits through more and through less noise. The later classes are rarer.
fn classifiers(random: &mut StdRng, classes: usize, rows: usize) -> [LabelledSample; 2] {
    classifiers_with_noise(random, classes, [0.7, 0.4], rows)
}

pub fn classifiers_with_noise(
    random: &mut StdRng,
    classes: usize,
    noises: [f64; 2],
    rows: usize,
) -> [LabelledSample; 2] {
    let mut labels = Vec::new();
    let mut predicted = [vec![], vec![]];
    let mut scores = [vec![], vec![]];
    for _ in 0..rows {
        let logits: Vec<f64> = (0..classes).map(|class| 1.2 * normal(random) - 0.7 * class as f64).collect();
        let mut left = random.random::<f64>();
        let is_drawn = |probability: &f64| {
            left -= probability;
            left < 0.0
        };
        labels.push(softmax(&logits).iter().position(is_drawn).unwrap_or(0) as u16);
        for (version, noise) in noises.into_iter().enumerate() {
            let seen =
                softmax(&logits.iter().map(|logit| logit + noise * normal(random)).collect::<Vec<_>>());
            let likeliest = (0..classes).max_by(|one, other| seen[*one].total_cmp(&seen[*other]));
            predicted[version].push(likeliest.unwrap() as u16);
            scores[version].extend_from_slice(&seen[usize::from(classes == 2)..]);
        }
    }

    [0, 1].map(|version| {
        LabelledSample::Classes(ClassSample {
            classes: (0..classes).map(|class| class.to_string()).collect(),
            labels: labels.clone(),
            predicted: Ok(predicted[version].clone()),
            scores: Ok(scores[version].clone()),
            not_probabilities: None,
        })
    })
}

/// Two versions that share most of their error.
fn regressors(random: &mut StdRng, rows: usize) -> [LabelledSample; 2] {
    regressors_with_noise(random, [(0.5, 1.0), (-0.2, 0.5)], rows)
}

/// Each version has a bias and a noise of its own.
pub fn regressors_with_noise(random: &mut StdRng, own: [(f64, f64); 2], rows: usize) -> [LabelledSample; 2] {
    let shared: Vec<f64> = (0..rows).map(|_| 2.0 * normal(random)).collect();
    let labels: Vec<f64> = (0..rows).map(|_| random.random_range(10.0..30.0)).collect();
    own.map(|(bias, noise)| {
        let errors = shared.iter().map(|error| error + bias + noise * normal(random));
        let predictions = labels.iter().zip(errors).map(|(label, error)| label + error).collect();
        LabelledSample::Numbers(NumberSample { labels: labels.clone(), predictions })
    })
}

fn estimates([baseline, candidate]: [LabelledSample; 2], units: &Units) -> Vec<(String, Estimate)> {
    let own = baseline.metrics(units).into_iter().map(|(metric, found)| (metric.name().to_owned(), found));
    let differences = candidate.differences(&baseline, units).into_iter();
    let differences = differences.map(|(metric, found)| (format!("difference in {}", metric.name()), found));
    own.chain(differences).map(|(name, found)| (name, found.unwrap())).collect()
}

/// The sample with these of its rows.
fn taken(sample: &LabelledSample, rows: &[usize]) -> LabelledSample {
    fn select_rows<T: Copy>(all: &[T], rows: &[usize]) -> Vec<T> {
        rows.iter().map(|row| all[*row]).collect()
    }
    match sample {
        LabelledSample::Numbers(NumberSample { labels, predictions }) => {
            LabelledSample::Numbers(NumberSample {
                labels: select_rows(labels, rows),
                predictions: select_rows(predictions, rows),
            })
        }
        LabelledSample::Classes(sample) => LabelledSample::Classes(ClassSample {
            labels: select_rows(&sample.labels, rows),
            predicted: Ok(select_rows(sample.predicted.as_ref().unwrap(), rows)),
            scores: Ok(select_rows(sample.scores.as_ref().unwrap(), rows)),
            ..sample.clone()
        }),
    }
}

/// Each drawn row is a unit, and occurs up to `repeats` times.
fn assert_coverage(seed: u64, repeats: usize, draw: impl Fn(&mut StdRng, usize) -> [LabelledSample; 2]) {
    let mut random = StdRng::seed_from_u64(seed);
    let truths = estimates(draw(&mut random, POPULATION), &Units::default());
    let (rounds, allowed) = if repeats == 1 { (ROUNDS, 0.93..=0.97) } else { (ROUNDS / 2, 0.92..=0.98) };
    let mut covered = vec![0_u32; truths.len()];
    for _ in 0..rounds {
        let mut samples = draw(&mut random, ROWS);
        let mut units = Units::default();
        if repeats > 1 {
            let rows: Vec<usize> =
                (0..ROWS).flat_map(|row| std::iter::repeat_n(row, 1 + row % repeats)).collect();
            samples = samples.map(|sample| taken(&sample, &rows));
            units = Units::new(rows.iter().map(|row| *row as u64));
        }
        for (index, (_, estimate)) in estimates(samples, &units).iter().enumerate() {
            covered[index] +=
                u32::from(estimate.interval(Alpha::FIVE_PERCENT).contains(truths[index].1.value));
        }
    }
    let shares = covered.iter().map(|count| f64::from(*count) / rounds as f64);
    let shares: Vec<(&str, f64)> = truths.iter().map(|(name, _)| name.as_str()).zip(shares).collect();
    println!("{shares:?}");
    assert!(shares.iter().all(|(_, share)| allowed.contains(share)), "{shares:?}");
}

#[test]
fn the_intervals_of_a_binary_classifier_cover_the_truth() {
    assert_coverage(1, 1, |random, rows| classifiers(random, 2, rows));
}

#[test]
fn the_intervals_of_a_multiclass_classifier_cover_the_truth() {
    assert_coverage(2, 1, |random, rows| classifiers(random, 3, rows));
}

#[test]
fn the_intervals_of_a_regression_model_cover_the_truth() {
    assert_coverage(3, 1, regressors);
}

#[test]
fn the_intervals_cover_the_truth_if_keys_repeat() {
    assert_coverage(5, 4, |random, rows| classifiers(random, 2, rows));
    assert_coverage(6, 4, regressors);
}

/// `scores` has one number for each row with two classes, and otherwise one for each row and class.
fn auc(labels: &[u16], scores: Vec<f64>) -> Estimate {
    let sample = LabelledSample::Classes(ClassSample {
        classes: (0..(scores.len() / labels.len()).max(2)).map(|class| class.to_string()).collect(),
        scores: Ok(scores),
        labels: labels.to_vec(),
        predicted: Err(String::new()),
        not_probabilities: Some(String::new()),
    });
    sample.metrics(&Units::default()).remove(&Metric::Auc).unwrap().unwrap()
}

/// The 95% intervals of samples with normal scores, in which a row's own class is higher by `separation`.
fn auc_intervals(labels: &[u16], classes: u16, separation: f64, rounds: usize) -> Vec<Interval> {
    let mut random = StdRng::seed_from_u64(7);
    let scored_classes = u16::from(classes == 2)..classes;
    let interval = |_| {
        let is_own = labels.iter().flat_map(|label| scored_classes.clone().map(move |class| class == *label));
        let scores = is_own.map(|is_own| normal(&mut random) + separation * f64::from(is_own));
        auc(labels, scores.collect()).interval(Alpha::FIVE_PERCENT)
    };
    (0..rounds).map(interval).collect()
}

fn coverage(intervals: &[Interval], truth: f64) -> f64 {
    intervals.iter().filter(|interval| interval.contains(truth)).count() as f64 / intervals.len() as f64
}

fn twenty_positives_and(negatives: usize) -> Vec<u16> {
    (0..20 + negatives).map(|row| u16::from(row < 20)).collect()
}

#[test]
fn the_interval_of_a_high_auc_with_twenty_positives_covers_the_truth() {
    // Normal scores that are this far apart have an AUC of 0.95.
    let share = coverage(&auc_intervals(&twenty_positives_and(300), 2, 2.326_174, ROUNDS), 0.95);
    assert!((0.92..=0.98).contains(&share), "{share}");
}

#[test]
fn the_interval_of_four_small_classes_with_an_auc_near_one_is_narrow_and_covers_the_truth() {
    let labels: Vec<u16> = (0..60).map(|row| row % 4).collect();
    // The AUC is 0.994.
    let intervals = auc_intervals(&labels, 4, 3.552_708, ROUNDS);
    assert!(coverage(&intervals, 0.994) >= 0.92);

    let mut lower_ends: Vec<f64> = intervals.iter().map(|interval| interval.lower()).collect();
    lower_ends.sort_by(f64::total_cmp);
    assert!(lower_ends[0] > 0.6 && lower_ends[ROUNDS / 2] > 0.85, "{lower_ends:?}");
}

#[test]
fn the_interval_of_an_almost_perfect_auc_is_narrow_and_covers_the_truth() {
    // The AUC is 0.9999.
    let intervals = auc_intervals(&twenty_positives_and(2_000), 2, 5.259_484, 400);
    assert!(coverage(&intervals, 0.9999) >= 0.92);
    assert!(intervals.iter().all(|interval| interval.lower() > 0.6));

    let labels = twenty_positives_and(100_000);
    let mut scores: Vec<f64> = (0..labels.len()).map(|row| -(row as f64)).collect();
    scores.swap(19, 20);
    let lower = auc(&labels, scores).interval(Alpha::FIVE_PERCENT).lower();
    assert!((lower - 0.839).abs() < 0.001, "one misordered pair gives {lower}");
}

#[test]
fn the_interval_of_the_label_coverage_covers_the_truth() {
    let mut random = StdRng::seed_from_u64(4);
    let is_covered = |_: &usize| {
        let labelled = (0..ROWS).map(|_| usize::from(random.random_bool(0.3))).sum::<usize>();
        Estimate::share(labelled as u64, ROWS as u64).unwrap().interval(Alpha::FIVE_PERCENT).contains(0.3)
    };
    let share = (0..ROUNDS).filter(is_covered).count() as f64 / ROUNDS as f64;
    assert!((0.93..=0.97).contains(&share), "{share}");
}
