//! Turns a comparison of two versions into the verdict of a gate on quality, and a stored verdict into a judgement. Pure.

use starling_domain::Rollout;
use starling_domain::rollouts::QUALITY_LABELS_MAX;
use starling_domain::rollouts::quality::{GateMetric, QualityOutcome, QualityVerdict};
use starling_domain::rollouts::spec::{Gate, GateTest, Micro};
use starling_proto::admin::QualityResponse;
use starling_statistics::Interval;
use starling_statistics::quality::Metric;
use starling_statistics::verdict::{Judgement, PairedAdvantage, Reason, Verdict, quality, standard_error_of};

use super::gates::{bar_of, gates_of, micro, number};

/// The share of the labelled rows that both versions must have scored. A candidate that fails on the hard rows would
/// otherwise be measured on the easy ones.
const SCORED_SHARE_MIN: f64 = 0.9;

/// What the leader's last measurement found for a gate that has no verdict yet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QualityProgress {
    pub labels: u64,
    /// The reason why there is no verdict, other than too few labels.
    pub problem: Option<String>,
    /// No number of labels will help.
    pub is_hopeless: bool,
}

/// The gates on quality that the present stage waits for.
pub(super) fn undecided(rollout: &Rollout) -> Vec<Gate> {
    let Some(stage) = rollout.current_stage() else { return Vec::new() };
    let is_open =
        |gate: &&Gate| matches!(gate.test, GateTest::Quality { .. }) && rollout.verdict_of(gate).is_none();
    gates_of(rollout, &stage).filter(is_open).cloned().collect()
}

/// `response` compares the candidate with the stable version, with 95% intervals. `index` is that of the gate.
pub(super) fn conclude(
    index: u32,
    gate: &Gate,
    response: &QualityResponse,
) -> Result<QualityVerdict, QualityProgress> {
    let (GateTest::Quality { metric, margin }, Some(compared)) = (gate.test, &response.comparison) else {
        return Err(QualityProgress::default());
    };
    let labels = compared.rows;
    let waits = |problem| QualityProgress { labels, problem, is_hopeless: false };
    if response.incomplete {
        return Err(waits(Some("the predictions of a node cannot be read".to_owned())));
    }
    let found = compared.metrics.iter().find(|known| known.name == metric.name());
    let Some(difference) = found.and_then(|found| found.difference.as_ref()) else {
        let problem = (labels > 0).then(|| format!("a {} model has no {}", response.task, metric.name()));
        return Err(QualityProgress { is_hopeless: labels >= gate.min_samples, ..waits(problem) });
    };
    if (labels as f64) < SCORED_SHARE_MIN * compared.labeled.min(QUALITY_LABELS_MAX) as f64 {
        let labeled = compared.labeled;
        return Err(waits(Some(format!(
            "both versions have scored only {labels} of {labeled} labeled rows"
        ))));
    }
    if labels < gate.min_samples {
        return Err(waits(None));
    }
    let (Some(value), Some(low), Some(high)) = (difference.value, difference.low, difference.high) else {
        return Err(waits(Some(difference.unknown.clone())));
    };
    let is_larger_better = Metric::named(metric.name()).and_then(Metric::is_better_if_larger) == Some(true);
    let advantage = PairedAdvantage {
        value: if is_larger_better { value } else { -value },
        standard_error: standard_error_of(low, high),
        labels,
        is_share: is_larger_better && metric != GateMetric::R2,
    };
    let Judgement { verdict, interval, .. } = quality(advantage, whole(margin), bar_of(gate).alpha);
    let outcome = match verdict {
        Verdict::Pass => QualityOutcome::Passed,
        Verdict::Fail => QualityOutcome::Failed,
        Verdict::Inconclusive(_) => QualityOutcome::Inconclusive,
    };
    let [advantage, lower, upper] = [advantage.value, interval.lower(), interval.upper()].map(micro);
    Ok(QualityVerdict { gate: index, outcome, labels, advantage, lower, upper })
}

pub(super) fn judgement(
    gate: &Gate,
    margin: Micro,
    verdict: Option<QualityVerdict>,
    labels: u64,
) -> Judgement {
    let Some(QualityVerdict { outcome, labels, advantage, lower, upper, .. }) = verdict else {
        return Judgement::open(
            -whole(margin),
            labels,
            Reason::TooFew { have: labels, need: gate.min_samples },
        );
    };
    Judgement {
        verdict: match outcome {
            QualityOutcome::Passed => Verdict::Pass,
            QualityOutcome::Failed => Verdict::Fail,
            QualityOutcome::Inconclusive => Verdict::Inconclusive(Reason::StillOpen),
        },
        estimate: Some(whole(advantage)),
        interval: Interval::new(whole(lower), whole(upper)).unwrap_or(Interval::UNKNOWN),
        threshold: -whole(margin),
        samples: labels,
    }
}

/// For the history of a rollout.
pub fn verdict_text(verdict: &QualityVerdict) -> String {
    let outcome = match verdict.outcome {
        QualityOutcome::Passed => "has passed",
        QualityOutcome::Failed => "has failed",
        QualityOutcome::Inconclusive => "is inconclusive",
    };
    let [advantage, lower, upper] =
        [verdict.advantage, verdict.lower, verdict.upper].map(|it| number(whole(it)));
    format!(
        "the quality gate {outcome}; the candidate's advantage is {advantage} ({lower} to {upper}) on {} labels",
        verdict.labels
    )
}

fn whole(millionths: Micro) -> f64 {
    millionths.0 as f64 / 1e6
}

#[cfg(test)]
mod tests {
    use starling_domain::PartsPerMillion;
    use starling_domain::rollouts::spec::GATE_WINDOW;
    use starling_proto::admin::{QualityComparison, QualityDifference, QualityMetric};

    use super::*;

    fn compared(name: &str, difference: f64, rows: u64, labeled: u64) -> QualityResponse {
        let [value, low, high] = [0.0, -0.005, 0.005].map(|offset| Some(difference + offset));
        let difference = Some(QualityMetric { value, low, high, ..QualityMetric::default() });
        let metrics =
            vec![QualityDifference { name: name.to_owned(), difference, ..QualityDifference::default() }];
        let comparison = Some(QualityComparison { rows, labeled, metrics, ..QualityComparison::default() });
        QualityResponse { comparison, ..QualityResponse::default() }
    }

    fn outcome(metric: GateMetric, response: &QualityResponse) -> Result<QualityOutcome, QualityProgress> {
        let (test, alpha) =
            (GateTest::Quality { metric, margin: Micro(10_000) }, PartsPerMillion::new(50_000).unwrap());
        conclude(0, &Gate { test, min_samples: 1_000, alpha, window: GATE_WINDOW }, response)
            .map(|it| it.outcome)
    }

    #[test]
    fn the_direction_of_the_metric_decides_what_is_worse() {
        for (metric, difference, expected) in [
            (GateMetric::Auc, 0.03, QualityOutcome::Passed),
            (GateMetric::Auc, -0.01, QualityOutcome::Inconclusive),
            (GateMetric::Auc, -0.03, QualityOutcome::Failed),
            (GateMetric::Rmse, 0.03, QualityOutcome::Failed),
            (GateMetric::Rmse, -0.03, QualityOutcome::Passed),
        ] {
            assert_eq!(outcome(metric, &compared(metric.name(), difference, 1_000, 1_000)), Ok(expected));
        }
    }

    #[test]
    fn a_measurement_that_lacks_something_decides_nothing() {
        let of = |response| outcome(GateMetric::Auc, &response).unwrap_err();
        assert_eq!(
            of(compared("auc", -0.5, 999, 999)),
            QualityProgress { labels: 999, ..QualityProgress::default() }
        );
        assert!(of(compared("auc", 0.5, 1_000, 2_000)).problem.unwrap().contains("1000 of 2000"));
        assert!(
            of(QualityResponse { incomplete: true, ..compared("auc", 0.5, 1_000, 1_000) }).problem.is_some()
        );
        assert!(of(compared("rmse", 0.5, 1_000, 1_000)).is_hopeless);
    }
}
