//! Simulations with fixed seeds: the quality gate passes a model that is worse by its margin at most 5% of the time,
//! and an equal one at least 80% of the time with the recommended number of labels.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use starling_statistics::Alpha;
use starling_statistics::quality::{
    ClassSample, Coverage, CustomMetric, Estimate, LabelledSample, Metric, RatioSample, RatioTerm, Units,
};
use starling_statistics::verdict::{
    Difference, Evidence, LabelCounts, PairedAdvantage, Verdict, evidence, labels_needed, quality,
    standard_error_of,
};

use crate::simulations_quality::{classifiers_with_noise, normal, regressors_with_noise};

const ROUNDS: usize = 600;
const ALPHA: Alpha = Alpha::FIVE_PERCENT;

fn error_of(estimate: &Estimate) -> f64 {
    let interval = estimate.interval(ALPHA);
    standard_error_of(interval.lower(), interval.upper())
}

fn difference(
    candidate: &LabelledSample,
    stable: &LabelledSample,
    metric: Metric,
    labels: usize,
) -> Option<PairedAdvantage> {
    let difference = candidate.differences(stable, &Units::default()).remove(&metric)?.ok()?;
    let interval = difference.interval(ALPHA);
    Some(PairedAdvantage::new(metric, [difference.value, interval.lower(), interval.upper()], labels as u64))
}

fn advantage([stable, candidate]: &[LabelledSample; 2], metric: Metric, labels: usize) -> PairedAdvantage {
    difference(candidate, stable, metric, labels).unwrap()
}

fn passes(metric: Metric, margin: f64, labels: usize, mut draw: impl FnMut() -> [LabelledSample; 2]) -> f64 {
    let mut is_passed =
        || quality(advantage(&draw(), metric, labels), margin, ALPHA).verdict == Verdict::Pass;
    (0..ROUNDS).map(|_| usize::from(is_passed())).sum::<usize>() as f64 / ROUNDS as f64
}

#[test]
fn a_worse_model_rarely_passes_and_an_equal_one_mostly_does() {
    let random = &mut StdRng::seed_from_u64(100);
    for metric in [Metric::Auc, Metric::Accuracy, Metric::LogLoss, Metric::Rmse] {
        let mut draw = |noises: [f64; 2], rows: usize| match metric {
            Metric::Rmse => regressors_with_noise(random, noises.map(|noise| (0.0, noise)), rows),
            _ => classifiers_with_noise(random, 2, noises, rows),
        };
        let margin = -advantage(&draw([0.5, 1.6], 300_000), metric, 0).value;
        let [live, _] = draw([0.5, 0.5], 2_000);
        let error = error_of(live.metrics(&Units::default())[&metric].as_ref().unwrap());
        let labels = labels_needed(error, 2_000, margin, ALPHA).max(200) as usize;
        let worse = passes(metric, margin, labels, || draw([0.5, 1.6], labels));
        let equal = passes(metric, margin, labels, || draw([0.5, 0.5], labels));
        assert!(worse <= 0.05 && equal >= 0.8, "{metric:?}, {labels} labels: {worse} and {equal}");
    }
}

#[test]
fn a_model_that_differs_only_by_a_few_mistakes_rarely_passes() {
    let random = &mut StdRng::seed_from_u64(101);
    let rows = 1_000;
    let labels: Vec<u16> = (0..rows).map(|row| (row % 2) as u16).collect();
    let mut version = |mistakes: f64| {
        LabelledSample::Classes(ClassSample {
            classes: ["0", "1"].map(str::to_owned).into(),
            labels: labels.clone(),
            predicted: Ok(labels
                .iter()
                .map(|label| label ^ u16::from(random.random_bool(mistakes)))
                .collect()),
            scores: Err(String::new()),
            not_probabilities: None,
        })
    };
    assert!(passes(Metric::Accuracy, 0.01, rows, || [version(0.0), version(0.01)]) <= 0.05);
}

/// A prediction of the stable version and of the candidate, which may have none.
struct Row {
    truth: bool,
    scores: (f64, Option<f64>),
    has_label: bool,
}

fn logistic(logit: f64) -> f64 {
    1.0 / (1.0 + (-logit).exp())
}

/// Measures as a comparison does. With `missing`, a row without a label counts as negative.
fn judge(rows: &[Row], has_missing: bool, metric: Metric) -> Evidence {
    let mut coverage = Coverage::default();
    if !has_missing {
        for row in rows {
            if row.has_label { &mut coverage.labelled } else { &mut coverage.unlabelled }.add(row.scores.0);
        }
    }

    let own_labels = rows.iter().filter(|row| row.has_label).count() as u64;
    let rows = Vec::from_iter(rows.iter().filter(|row| row.has_label || has_missing));
    let sample = |score: fn(&Row) -> f64| {
        LabelledSample::Classes(ClassSample {
            classes: ["0", "1"].map(str::to_owned).into(),
            labels: rows.iter().map(|row| u16::from(row.truth && row.has_label)).collect(),
            predicted: Ok(rows.iter().map(|row| u16::from(score(row) >= 0.5)).collect()),
            scores: Ok(rows.iter().map(|row| score(row)).collect()),
            not_probabilities: None,
        })
    };

    let stable = sample(|row| row.scores.0);
    let failed = Vec::from_iter(rows.iter().map(|row| row.scores.1.is_none()));
    let candidate = sample(|row| row.scores.1.unwrap_or(f64::NAN)).with_worst(&failed, &stable);
    let difference = match difference(&candidate, &stable, metric, rows.len()) {
        Some(advantage) => Difference::Known(advantage),
        None if stable.metrics(&Units::default())[&metric].is_ok() => Difference::UndefinedForCandidate,
        None => Difference::UndefinedForStable,
    };

    let compared = rows.len() as u64;
    let is_coverage_uneven = coverage.unevenness(1.0).is_some();
    let account = LabelCounts {
        with_label: compared,
        own_labels,
        compared,
        is_coverage_uneven,
        ..LabelCounts::default()
    };
    evidence(metric, account, difference, 1_000, 0.02, ALPHA)
}

#[test]
fn a_worse_model_does_not_pass_by_what_the_measurement_lacks_and_no_gate_waits_with_its_labels() {
    let random = &mut StdRng::seed_from_u64(102);
    let kinds = ["equal", "fails", "abstains", "collapses", "stale table", "approved only"];
    for metric in [Metric::Auc, Metric::Accuracy, Metric::Precision, Metric::LogLoss] {
        for kind in kinds {
            let mut is_passed = || {
                let row = |index: usize| {
                    let strong = 1.5 * normal(random);
                    let weak = normal(random);
                    let truth = random.random_bool(logistic(strong + weak));
                    let stable = logistic(strong);
                    let (candidate, has_label) = match kind {
                        "equal" => (Some(logistic(strong + 0.02 * normal(random))), random.random_bool(0.6)),
                        "fails" => (random.random_bool(0.9).then_some(stable), true),
                        "abstains" => ((strong.abs() > 0.2).then_some(stable), true),
                        "collapses" => (Some(0.01), true),
                        "stale table" => (Some(0.01), index < 15),
                        _ => (Some(logistic(weak - 0.8)), stable < 0.5),
                    };
                    Row { truth, scores: (stable, candidate), has_label }
                };
                let found = judge(&Vec::from_iter((0..3_000).map(row)), kind == "stale table", metric);

                assert_ne!(found, Evidence::TooFewLabels, "{metric:?}, {kind}");
                matches!(found, Evidence::Judged(judgement) if judgement.verdict == Verdict::Pass)
            };
            let passed = (0..100).map(|_| usize::from(is_passed())).sum::<usize>();

            assert!(
                if kind == "equal" { passed >= 80 } else { passed <= 5 },
                "{metric:?}, {kind}: {passed} of 100"
            );
        }
    }
}

/// The share of runs that pass. The gate first evaluates at `frauds` frauds, and again at each tenth more
/// while it waits.
fn recall_passes(frauds: usize, margin: f64, lost: f64, gained: f64) -> f64 {
    const ROWS_PER_FRAUD: usize = 200;
    let mut random = StdRng::seed_from_u64(frauds as u64);
    let mut passes = || {
        let mut draws: Vec<f64> = Vec::new();
        loop {
            draws.resize_with(frauds.max(draws.len() * 11 / 10), || random.random());
            // Recall reads only the frauds, so the other rows are just counted.
            let sample = |caught: std::ops::Range<f64>| {
                LabelledSample::Classes(ClassSample {
                    classes: ["legit", "fraud"].map(str::to_owned).into(),
                    labels: vec![1; draws.len()],
                    predicted: Ok(draws.iter().map(|draw| u16::from(caught.contains(draw))).collect()),
                    scores: Err(String::new()),
                    not_probabilities: None,
                })
            };

            let rows = draws.len() * ROWS_PER_FRAUD;
            let known = Difference::Known(advantage(
                &[sample(0.0..0.7), sample(lost..0.7 + gained)],
                Metric::Recall,
                rows,
            ));

            let account = LabelCounts {
                with_label: rows as u64,
                own_labels: rows as u64,
                compared: rows as u64,
                events: Some(draws.len() as u64),
                ..LabelCounts::default()
            };

            match evidence(Metric::Recall, account, known, 1_000, margin, ALPHA) {
                Evidence::TooFewEvents => {}
                other => {
                    return matches!(other, Evidence::Judged(judgement) if judgement.verdict == Verdict::Pass);
                }
            }
        }
    };
    (0..ROUNDS).map(|_| usize::from(passes())).sum::<usize>() as f64 / ROUNDS as f64
}

#[test]
fn a_few_frauds_do_not_let_a_worse_recall_pass() {
    for frauds in [25, 100] {
        for (margin, swapped) in [(0.02, 0.0), (0.05, 0.0), (0.02, 0.02), (0.05, 0.05)] {
            let passed = recall_passes(frauds, margin, margin + swapped, swapped);
            println!("{frauds} frauds, margin {margin}, {swapped} swapped: {passed:.3} pass");
            assert!(passed <= 0.08, "{passed}");
        }
        assert!(recall_passes(frauds, 0.05, 0.0, 0.15) >= 0.8, "{frauds}");
    }
}

/// The share of runs that pass a gate on money caught, with log-normal amounts, a recall of 0.7 and a margin of 0.05.
fn money_passes(frauds: u64, sigma: f64, caught_by_candidate: f64) -> f64 {
    let metric = Metric::Custom(CustomMetric { index: 0, is_better_if_larger: true, reads_prediction: true });
    let mut random = StdRng::seed_from_u64(frauds);
    let mut passes = || {
        let draws = Vec::from_iter(
            (0..frauds).map(|_| (random.random::<f64>(), (sigma * normal(&mut random)).exp())),
        );
        let sample = |recall: f64| {
            let term = |&(draw, amount): &(f64, f64)| RatioTerm {
                numerator: Some(f64::from(draw < recall) * amount),
                denominator: amount,
            };
            RatioSample::new(draws.iter().map(term).collect())
        };
        let difference =
            sample(caught_by_candidate).difference(&sample(0.7), &Units::default(), Some(frauds)).unwrap();
        let interval = difference.interval(ALPHA);
        let advantage = PairedAdvantage::new(
            metric,
            [difference.value, interval.lower(), interval.upper()],
            200 * frauds,
        );
        quality(advantage, 0.05, ALPHA).verdict == Verdict::Pass
    };
    let passed = (0..ROUNDS).map(|_| usize::from(passes())).sum::<usize>() as f64 / ROUNDS as f64;
    println!("{frauds} frauds, sigma {sigma}, recall {caught_by_candidate}: {passed:.3} pass");
    passed
}

#[test]
fn a_custom_gate_on_money_caught_keeps_its_level_and_has_power() {
    for (frauds, sigma) in [(100, 1.0), (500, 1.0), (500, 1.5)] {
        assert!(money_passes(frauds, sigma, 0.65) <= 0.05);
    }
    assert!(money_passes(500, 1.5, 0.85) >= 0.8);
}
