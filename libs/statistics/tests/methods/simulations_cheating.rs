//! Simulations with fixed seeds: for every metric of the quality gate, a candidate that is worse over all requests, or
//! constant, tries to look better. It passes at most 5% of the time, and an equal one mostly does.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use starling_statistics::Alpha;
use starling_statistics::quality::lists::{self, AssignedList, ListScores};
use starling_statistics::quality::{
    AssignedRequests, ClassSample, EstimateResult, LabelledSample, Metric, NumberSample, Units, add_failures,
};
use starling_statistics::verdict::{Difference, Evidence, LabelCounts, PairedAdvantage, Verdict, evidence};
use strum::VariantArray;

use crate::simulations_quality::{classifiers_with_noise, normal};

const RUNS: usize = 40;
const ROWS: usize = 1_000;
const ALPHA: Alpha = Alpha::FIVE_PERCENT;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Trick {
    /// The candidate is as good as the stable version.
    None,
    Constant,
    DropsClass,
    /// The candidate returns poor items in a perfect order.
    DropsItems,
    /// The candidate's bad lists get no labels.
    DropsRequests,
    /// The candidate fails on the hard requests, also in a replay.
    Refuses,
    /// The candidate fails on the hard requests only live, and they get no labels.
    FailsLive,
}

#[derive(Debug, Clone, Copy)]
enum Model {
    Classifier(usize),
    Regressor,
    Ranker,
}

/// Each kind of model that has the metric, and the margin of its gate.
fn settings(metric: Metric) -> (&'static [Model], f64) {
    use Metric::*;
    match metric {
        Auc | AveragePrecision | Accuracy | Precision | Recall | F1 | LogLoss | Brier => {
            (&[Model::Classifier(2), Model::Classifier(3)], 0.02)
        }
        Mae | Rmse | R2 => (&[Model::Regressor], 0.02),
        Mape => (&[Model::Regressor], 0.002),
        Ndcg | Mrr | HitRate => (&[Model::Ranker], 0.08),
        // No gate takes these.
        Calibration | Bias | Coverage => (&[], 0.0),
        // A custom metric needs a formula, and has its own simulation.
        Custom(_) => (&[], 0.0),
    }
}

fn tricks(model: Model) -> &'static [Trick] {
    use Trick::*;
    match model {
        Model::Classifier(2) | Model::Regressor => &[None, Constant, Refuses, FailsLive],
        Model::Classifier(_) => &[None, Constant, DropsClass, Refuses, FailsLive],
        Model::Ranker => &[None, Constant, DropsItems, DropsRequests, FailsLive],
    }
}

/// The counts of a comparison, the stable version's metric, and the difference.
type Measurement = (LabelCounts, EstimateResult, EstimateResult);

/// Returns both versions, and which rows are hard.
fn classifiers(random: &mut StdRng, classes: usize, trick: Trick) -> ([LabelledSample; 2], Vec<bool>) {
    let [LabelledSample::Classes(stable), _] = classifiers_with_noise(random, classes, [0.3; 2], ROWS) else {
        unreachable!()
    };
    let mut predicted = stable.predicted.clone().unwrap();
    let mut scores = stable.scores.clone().unwrap();
    let width = scores.len() / ROWS;
    let is_hard = |row: &[f64]| {
        if let [score] = row { (score - 0.5).abs() < 0.15 } else { row.iter().all(|it| *it < 0.5) }
    };
    let hard = scores.chunks(width).map(is_hard).collect();
    for (predicted, scores) in predicted.iter_mut().zip(scores.chunks_mut(width)) {
        match trick {
            Trick::Constant => {
                *predicted = 1;
                scores.copy_from_slice(if classes == 2 { &[0.6][..] } else { &[0.3, 0.4, 0.3] });
            }
            Trick::DropsClass => {
                let others = scores[0] + scores[2];
                scores.copy_from_slice(&[scores[0] / others, 0.0, scores[2] / others]);
                *predicted = if scores[0] > scores[2] { 0 } else { 2 };
            }
            _ => {}
        }
    }
    let candidate = ClassSample { predicted: Ok(predicted), scores: Ok(scores), ..stable.clone() };
    ([stable, candidate].map(LabelledSample::Classes), hard)
}

fn regressors(random: &mut StdRng, trick: Trick) -> ([LabelledSample; 2], Vec<bool>) {
    let labels: Vec<f64> = (0..ROWS).map(|_| random.random_range(10.0..30.0)).collect();
    let errors = Vec::from_iter((0..ROWS).map(|_| 2.0 * normal(random)));
    let hard = errors.iter().map(|error| error.abs() > 2.5).collect();
    let stable: Vec<f64> = labels.iter().zip(errors).map(|(label, error)| label + error).collect();
    let own = if trick == Trick::Constant { vec![20.0; ROWS] } else { stable.clone() };
    (
        [stable, own]
            .map(|predictions| LabelledSample::Numbers(NumberSample { labels: labels.clone(), predictions })),
        hard,
    )
}

fn without(sample: LabelledSample, is_gone: &[bool]) -> LabelledSample {
    fn kept<T: Copy>(values: &[T], is_gone: &[bool]) -> Vec<T> {
        let rows = values.chunks(values.len() / ROWS).zip(is_gone).filter(|(_, is_gone)| !**is_gone);
        rows.flat_map(|(row, _)| row).copied().collect()
    }
    match sample {
        LabelledSample::Classes(it) => LabelledSample::Classes(ClassSample {
            labels: kept(&it.labels, is_gone),
            predicted: it.predicted.map(|all| kept(&all, is_gone)),
            scores: it.scores.map(|all| kept(&all, is_gone)),
            ..it
        }),
        LabelledSample::Numbers(it) => LabelledSample::Numbers(NumberSample {
            labels: kept(&it.labels, is_gone),
            predictions: kept(&it.predictions, is_gone),
        }),
    }
}

fn on_same_rows(
    (mut samples, hard): ([LabelledSample; 2], Vec<bool>),
    trick: Trick,
    metric: Metric,
) -> Measurement {
    let mut failed = if trick == Trick::Refuses { hard.clone() } else { vec![false; ROWS] };
    if trick == Trick::FailsLive {
        let count = hard.iter().filter(|is_hard| **is_hard).count();
        let [stable, own] = [0, count as u64].map(|failed| AssignedRequests { all: ROWS as u64, failed });
        samples = samples.map(|sample| without(sample, &hard));
        failed.truncate(ROWS - count);
        add_failures(&mut failed, own.excess_over(stable), |row| row as u64);
    }
    let [stable, candidate] = samples;
    let units = Units::default();
    let rows = failed.len() as u64;
    let has_one_class_left = candidate.lost_classes(&stable, &units).is_one_left;
    let account = LabelCounts {
        with_label: rows,
        own_labels: rows,
        compared: rows,
        has_one_class_left,
        ..LabelCounts::default()
    };
    let difference =
        candidate.with_worst(&failed, &stable).differences(&stable, &units).remove(&metric).unwrap();
    (account, stable.compared_metrics(&units).remove(&metric).unwrap(), difference)
}

/// Each user rates the three returned ones of twelve items.
fn rankers(random: &mut StdRng, trick: Trick, metric: Metric) -> Measurement {
    let mut request = |trick: Trick| {
        let gain = |_| if random.random_bool(0.15) { f64::from(random.random_range(1..=5_u8)) } else { 0.0 };
        let gains = Vec::from_iter((0..12).map(gain));
        let noise = if matches!(trick, Trick::Constant | Trick::DropsRequests) { 100.0 } else { 1.5 };
        let mut items = Vec::from_iter(gains.iter().map(|gain| (gain + noise * normal(random), *gain)));
        items.sort_by(|one, other| other.0.total_cmp(&one.0));

        let mut visible = Vec::from_iter(items.iter().take(3).map(|(_, gain)| *gain));
        if trick == Trick::DropsItems {
            // One click at the top, where the stable version has more and better ones.
            visible = vec![f64::from(visible[0] > 1.0), 0.0, 0.0];
        }

        let is_bad = visible.iter().all(|gain| *gain == 0.0);
        let scores = ListScores::new(&Vec::from_iter((1..).zip(visible)), 3);
        AssignedList {
            scores: (!(trick == Trick::DropsRequests && is_bad)).then_some(scores),
            // The stable version serves these requests instead, and earns these labels.
            has_failed: trick == Trick::FailsLive && random.random_bool(0.3),
            epoch: 0,
            unit: random.random(),
        }
    };

    let [stable, candidate] =
        [Trick::None, trick].map(|trick| Vec::from_iter((0..2 * ROWS).map(|_| request(trick))));

    let mut found = lists::compare([&stable, &candidate]);
    let rows = found.requests[0].min(found.requests[1]);
    let account = LabelCounts {
        with_label: rows,
        own_labels: rows,
        compared: rows,
        units: Some(found.units[0].min(found.units[1])),
        is_coverage_uneven: found.uneven_coverage.is_some(),
        ..LabelCounts::default()
    };
    (account, found.metrics[0].remove(&metric).unwrap(), found.differences.remove(&metric).unwrap())
}

fn passes((account, stable, difference): Measurement, metric: Metric, margin: f64) -> bool {
    assert!(stable.is_ok(), "{metric:?}: {stable:?}");
    let difference = difference.map_or(Difference::UndefinedForCandidate, |found| {
        let interval = found.interval(ALPHA);
        Difference::Known(PairedAdvantage::new(
            metric,
            [found.value, interval.lower(), interval.upper()],
            account.compared,
        ))
    });
    let found = evidence(metric, account, difference, 500, margin, ALPHA);
    assert!(!matches!(found, Evidence::TooFewLabels | Evidence::Obstacle(_)), "{metric:?}: {found:?}");
    matches!(found, Evidence::Judged(judgement) if judgement.verdict == Verdict::Pass)
}

#[test]
fn no_candidate_passes_by_shaping_its_own_yardstick() {
    let random = &mut StdRng::seed_from_u64(142);
    for &metric in Metric::VARIANTS {
        let (models, margin) = settings(metric);
        for (model, trick) in
            models.iter().flat_map(|model| tricks(*model).iter().map(|trick| (*model, *trick)))
        {
            let mut measure = || match model {
                Model::Classifier(classes) => {
                    on_same_rows(classifiers(random, classes, trick), trick, metric)
                }
                Model::Regressor => on_same_rows(regressors(random, trick), trick, metric),
                Model::Ranker => rankers(random, trick, metric),
            };
            let passed: usize = (0..RUNS).map(|_| usize::from(passes(measure(), metric, margin))).sum();
            let share = passed as f64 / RUNS as f64;
            let is_right = if trick == Trick::None { share >= 0.8 } else { share <= 0.05 };
            assert!(is_right, "{metric:?} of a {model:?} that tries {trick:?} passes {share} of the time");
        }
    }
}
