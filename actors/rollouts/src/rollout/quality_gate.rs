//! Turns a comparison of two versions into the verdict of a quality gate, and a stored verdict into a test result.
//! An obstacle is anything other than too few labels that prevents a verdict.

use starling_domain::rollouts::quality::{QualityOutcome, QualityVerdict, VerdictReason};
use starling_domain::rollouts::spec::{Gate, GateTest, Micro};
use starling_domain::{LogTime, Rollout};
use starling_proto::admin::{ComparisonCounts, QualityComparison, QualityResponse};
use starling_resources::metric_names::find_metric;
use starling_statistics::quality::Metric;
use starling_statistics::verdict::{
    COMPARED_SHARE_MIN, Difference, Evidence, LabelCounts, OWN_LABELS_MIN, Obstacle, PairedAdvantage, Reason,
    TestResult, Verdict, evidence,
};
use starling_statistics::{Interval, UNITS_MIN};
use starling_strings::shorten;

use super::gates::{gate_requirements, gates_of, micro, number};

const OBSTACLE_CHARACTERS_MAX: usize = 300;

/// The result of the leader's last measurement for a gate that has no verdict yet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QualityProgress {
    pub labels: u64,
    /// The reason why there is no verdict, other than too few labels.
    pub obstacle: Option<String>,
    /// The time since which every measurement has found an obstacle.
    pub obstacle_since: Option<LogTime>,
    /// Number of labels that are unusable or match no prediction. It is 0 unless they outnumber `labels`.
    pub unmatched: u64,
    /// The number of events so far. Set only if the gate has enough labels but too few events.
    pub too_few_events: Option<u64>,
    /// With too few events, names a version whose metric cannot be computed, and the reason. More events may not help.
    pub unknown: Option<String>,
    pub measured_at: Option<LogTime>,
}

impl QualityProgress {
    pub(super) fn blocked(labels: u64, obstacle: &str) -> Self {
        Self {
            labels,
            obstacle: Some(shorten(obstacle, OBSTACLE_CHARACTERS_MAX).into_owned()),
            ..Self::default()
        }
    }

    /// Sets `obstacle_since`. It keeps its value if the previous measurement, `before`, also found an obstacle.
    pub(super) fn after(self, before: Option<&Self>, now: LogTime) -> Self {
        let since = before.and_then(|before| before.obstacle_since).unwrap_or(now);
        Self { obstacle_since: self.obstacle.is_some().then_some(since), ..self }
    }
}

/// The quality gates that the present stage waits for.
pub(super) fn undecided(rollout: &Rollout) -> Vec<Gate> {
    let Some(stage) = rollout.current_stage() else { return Vec::new() };
    let is_open =
        |gate: &&Gate| matches!(gate.test, GateTest::Quality { .. }) && rollout.verdict_of(gate).is_none();
    gates_of(rollout, &stage).filter(is_open).cloned().collect()
}

/// Returns the gate's verdict, or its progress as `Err` if there is no verdict yet.
/// `response` compares the candidate with the stable version, with 95% intervals. `index` is that of the gate.
pub(super) fn conclude(
    index: u32,
    gate: &Gate,
    response: &QualityResponse,
) -> Result<QualityVerdict, QualityProgress> {
    if response.incomplete {
        let labels = response.comparison.as_ref().map_or(0, |compared| compared.rows);
        return Err(QualityProgress::blocked(labels, "the predictions of a node cannot be read"));
    }
    let (GateTest::Quality { metric, margin }, Some(compared)) = (gate.test, &response.comparison) else {
        return Err(QualityProgress::default());
    };
    let Some(measured) = find_metric(response, metric.name()) else {
        return Err(QualityProgress::blocked(
            compared.rows,
            "the model's `quality.customMetrics` no longer has this metric",
        ));
    };

    // Older releases send no `counts`, or no number of `units`, which ranking metrics need.
    let counts = compared.counts.filter(|counts| counts.units.is_some() || !metric.is_of_rankings());
    let Some(counts) = counts else {
        return Err(QualityProgress::blocked(
            compared.rows,
            "the node that measures runs an older release; upgrade it",
        ));
    };

    let failures = counts.candidate_failures + counts.live_failures;
    let labels = compared.rows + counts.candidate_failures;
    let (difference, unknown) = difference(compared, metric.name(), measured, labels);
    let unscored = (failures > 0).then_some(VerdictReason::UnscoredRows(failures));

    // A row on which the candidate fails is scored as the worst of the compared predictions. That can be too mild
    // to fail a gate with a wide margin, so the share of failures has its own limit.
    let has_many_failures = !metric.is_of_rankings()
        && (labels.saturating_sub(failures) as f64) < COMPARED_SHARE_MIN * labels as f64;
    let (outcome, judgement, reason) = match evidence(
        measured,
        label_counts(response, compared, &counts, labels),
        difference,
        gate.min_samples,
        from_millionths(margin),
        gate_requirements(gate).alpha,
    ) {
        Evidence::TooFewLabels => {
            let unmatched = counts.unusable_labels + response.labels.map_or(0, |labels| labels.unknown_key);
            let unmatched = if unmatched > labels { unmatched } else { 0 };
            return Err(QualityProgress { labels, unmatched, ..QualityProgress::default() });
        }
        Evidence::TooFewEvents => {
            let version = if matches!(difference, Difference::UndefinedForCandidate) {
                &compared.candidate
            } else {
                &compared.baseline
            };
            return Err(QualityProgress {
                labels,
                too_few_events: counts.events,
                unknown: unknown.map(|reason| {
                    shorten(&format!("{version}: {reason}"), OBSTACLE_CHARACTERS_MAX).into_owned()
                }),
                ..QualityProgress::default()
            });
        }
        Evidence::Obstacle(obstacle) => {
            let cause =
                describe_obstacle(obstacle, unknown, metric.name(), response, compared, &counts, labels);
            return Err(QualityProgress::blocked(labels, &cause));
        }
        Evidence::Undefined => (QualityOutcome::Failed, None, Some(VerdictReason::UndefinedMetric)),
        Evidence::Uneven(judgement) => {
            (QualityOutcome::Inconclusive, Some(judgement), Some(VerdictReason::UnevenCoverage))
        }
        Evidence::Judged(judgement) if has_many_failures && judgement.verdict == Verdict::Pass => {
            let cause = format!(
                "the candidate fails or predicts NaN for {failures} of {labels} labeled rows; fix it, or promote it if that is intended"
            );
            return Err(QualityProgress::blocked(labels, &cause));
        }
        Evidence::Judged(judgement) => {
            let outcome = match judgement.verdict {
                Verdict::Pass => QualityOutcome::Passed,
                Verdict::Fail => QualityOutcome::Failed,
                Verdict::Inconclusive(_) => QualityOutcome::Inconclusive,
            };
            (outcome, Some(judgement), unscored)
        }
    };

    let numbers =
        judgement.map(|it| [it.estimate.unwrap_or_default(), it.interval.lower(), it.interval.upper()]);
    let [advantage, lower, upper] = numbers.unwrap_or_default().map(micro);
    Ok(QualityVerdict { gate: index, outcome, labels, advantage, lower, upper, reason })
}

fn label_counts(
    response: &QualityResponse,
    compared: &QualityComparison,
    counts: &ComparisonCounts,
    labels: u64,
) -> LabelCounts {
    LabelCounts {
        with_label: counts.with_label,
        own_labels: compared.labeled,
        compared: labels,
        left_out: counts.left_out,
        is_coverage_uneven: response.uneven_coverage,
        unusable: counts.unusable_labels,
        usable: counts.usable_labels,
        units: counts.units,
        events: counts.events,
        has_one_class_left: counts.one_class_left,
    }
}

/// `unknown` is the reason why the difference cannot be computed.
fn describe_obstacle(
    obstacle: Obstacle,
    unknown: Option<&str>,
    metric_name: &str,
    response: &QualityResponse,
    compared: &QualityComparison,
    counts: &ComparisonCounts,
    labels: u64,
) -> String {
    let QualityComparison { baseline, candidate, labeled, .. } = compared;
    match (obstacle, unknown) {
        (Obstacle::UnusableLabels, _) => {
            format!("{} labels cannot be used: {}", counts.unusable_labels, compared.unusable_reason)
        }
        (Obstacle::FewUnits, _) => format!(
            "the requests of one version come from only {} users, and {UNITS_MIN} are needed; if the routing key is not the user, set `quality.unit`",
            counts.units()
        ),
        (Obstacle::FewEvents, _) if counts.events() == 0 => {
            format!("all {labels} labels are of one class; check that both classes are reported")
        }
        (Obstacle::FewEvents, _) => format!(
            "only {} of {labels} labels are of the rarer class, which is too few for this metric and `notWorseThan`",
            counts.events()
        ),
        (Obstacle::UnknownDifference, unknown) => unknown.unwrap_or_default().to_owned(),
        (Obstacle::FewOwnLabels, _) => format!(
            "only {labeled} predictions have a label of their own, and {OWN_LABELS_MIN} are needed; `missing` stands in for the others"
        ),
        (Obstacle::FewCompared, _) => format!(
            "only {labels} of {} labeled rows can be compared; `starling quality {} {baseline} {candidate}` says why",
            labels + counts.left_out,
            response.model
        ),
        (_, Some(unknown)) => format!("it is unknown for {baseline}: {unknown}"),
        (_, None) => format!("a {} model has no {metric_name}", response.task),
    }
}

/// Returns the difference between the versions in a metric, including the rows on which the candidate failed. If it
/// cannot be computed, the second value is the reason.
fn difference<'a>(
    compared: &'a QualityComparison,
    name: &str,
    metric: Metric,
    labels: u64,
) -> (Difference, Option<&'a str>) {
    // The value that includes the failed rows comes first, so it is used if there is one.
    let mut all = compared.metrics_with_failures.iter().chain(&compared.metrics);
    let Some(found) = all.find(|known| known.name == name) else {
        return (Difference::UndefinedForStable, None);
    };
    let candidate_has_value = found.candidate.as_ref().is_some_and(|it| it.value.is_some());
    let numbers = found.difference.as_ref().and_then(|it| Some([it.value?, it.low?, it.high?]));
    match (numbers, &found.baseline) {
        (Some(numbers), _) => (Difference::Known(PairedAdvantage::new(metric, numbers, labels)), None),
        (None, Some(stable)) if stable.value.is_some() && candidate_has_value => {
            (Difference::Unknown, found.difference.as_ref().map(|it| it.unknown.as_str()))
        }
        (None, Some(stable)) if stable.value.is_some() => {
            (Difference::UndefinedForCandidate, found.candidate.as_ref().map(|it| it.unknown.as_str()))
        }
        (None, stable) => (Difference::UndefinedForStable, stable.as_ref().map(|it| it.unknown.as_str())),
    }
}

/// Converts a stored verdict to a test result. Without a verdict, the gate is inconclusive with `labels` samples.
pub(super) fn judgement(
    gate: &Gate,
    margin: Micro,
    verdict: Option<QualityVerdict>,
    labels: u64,
) -> TestResult {
    let Some(QualityVerdict { outcome, labels, advantage, lower, upper, reason, .. }) = verdict else {
        return TestResult::open(
            -from_millionths(margin),
            labels,
            Reason::TooFew { have: labels, need: gate.min_samples },
        );
    };
    if reason == Some(VerdictReason::UndefinedMetric) {
        return TestResult {
            verdict: Verdict::Fail,
            ..TestResult::open(-from_millionths(margin), labels, Reason::StillOpen)
        };
    }

    TestResult {
        verdict: match outcome {
            QualityOutcome::Passed => Verdict::Pass,
            QualityOutcome::Failed => Verdict::Fail,
            QualityOutcome::Inconclusive => Verdict::Inconclusive(Reason::StillOpen),
        },
        estimate: Some(from_millionths(advantage)),
        interval: Interval::new(from_millionths(lower), from_millionths(upper)).unwrap_or(Interval::UNKNOWN),
        threshold: -from_millionths(margin),
        samples: labels,
    }
}

/// Describes a verdict for the history of a rollout.
pub fn verdict_text(verdict: &QualityVerdict) -> String {
    let outcome = match verdict.outcome {
        QualityOutcome::Passed => "has passed",
        QualityOutcome::Failed => "has failed",
        QualityOutcome::Inconclusive => "is inconclusive",
    };
    let [advantage, lower, upper] =
        [verdict.advantage, verdict.lower, verdict.upper].map(|it| number(from_millionths(it)));
    let numbers = match verdict.reason {
        Some(VerdictReason::UndefinedMetric) => String::new(),
        _ => format!("; the candidate's advantage is {advantage} ({lower} to {upper})"),
    };
    let reason = verdict.reason.map(|reason| format!("; {}", reason_text(reason))).unwrap_or_default();
    format!("the quality gate {outcome}{numbers} on {} labels{reason}", verdict.labels)
}

pub(super) fn reason_text(reason: VerdictReason) -> String {
    match reason {
        VerdictReason::UndefinedMetric => {
            "the candidate predicts only one class, or the metric is undefined for the candidate alone; `starling quality` has the reason"
                .to_owned()
        }
        VerdictReason::UnevenCoverage => {
            "label coverage differs with the served answer, so the metric may be biased".to_owned()
        }
        VerdictReason::UnscoredRows(rows) => {
            format!("the candidate could not score {rows} of the rows, which count with the worst prediction")
        }
    }
}

fn from_millionths(millionths: Micro) -> f64 {
    millionths.0 as f64 / 1e6
}

#[cfg(test)]
mod tests {
    use starling_domain::PartsPerMillion;
    use starling_domain::rollouts::quality::GateMetric;
    use starling_domain::rollouts::spec::GATE_WINDOW;
    use starling_proto::admin::{ComparisonCounts, QualityDifference, QualityMetric};

    use super::*;

    fn compared(name: &str, difference: f64, rows: u64, labeled: u64) -> QualityResponse {
        let [value, low, high] = [0.0, -0.005, 0.005].map(|offset| Some(difference + offset));
        let difference = Some(QualityMetric { value, low, high, ..QualityMetric::default() });
        let metrics =
            vec![QualityDifference { name: name.to_owned(), difference, ..QualityDifference::default() }];
        let counts = Some(ComparisonCounts {
            with_label: labeled,
            left_out: labeled - rows,
            ..ComparisonCounts::default()
        });
        let comparison =
            Some(QualityComparison { rows, labeled, metrics, counts, ..QualityComparison::default() });
        QualityResponse { comparison, ..QualityResponse::default() }
    }

    fn outcome(metric: GateMetric, response: &QualityResponse) -> Result<QualityOutcome, QualityProgress> {
        let test = GateTest::Quality { metric, margin: Micro(10_000) };
        let alpha = PartsPerMillion::new(50_000).unwrap();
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
        let changed = |change: fn(&mut QualityComparison)| {
            let mut response = compared("auc", 0.5, 1_000, 1_000);
            change(response.comparison.as_mut().unwrap());
            response
        };
        for (response, expected) in [
            (compared("auc", 0.5, 1_000, 2_000), "1000 of 2000"),
            (compared("rmse", 0.5, 1_000, 1_000), "has no auc"),
            (QualityResponse { incomplete: true, ..QualityResponse::default() }, "cannot be read"),
            (changed(|it| it.labeled = 19), "only 19 predictions have a label of their own"),
            (changed(|it| it.counts = None), "older release"),
        ] {
            let obstacle = of(response).obstacle.unwrap();
            assert!(obstacle.contains(expected), "{obstacle}");
        }
    }

    #[test]
    fn few_users_and_unusable_labels_are_obstacles_and_a_constant_answer_fails() {
        let of = |metric: GateMetric, rows, change: fn(&mut ComparisonCounts)| {
            let mut response = compared(metric.name(), 0.1, rows, rows);
            let comparison = response.comparison.as_mut().unwrap();
            comparison.unusable_reason = "set `missing: 0`".to_owned();
            change(comparison.counts.as_mut().unwrap());
            outcome(metric, &response).map_err(|progress| progress.obstacle.unwrap_or_default())
        };
        assert!(of(GateMetric::Ndcg, 1_000, |_| ()).unwrap_err().contains("older release"));
        assert!(of(GateMetric::Ndcg, 1_000, |it| it.units = Some(19)).unwrap_err().contains("only 19 users"));
        assert_eq!(of(GateMetric::Ndcg, 1_000, |it| it.units = Some(20)), Ok(QualityOutcome::Passed));
        let unusable = |counts: &mut ComparisonCounts| {
            counts.unusable_labels = 20;
            counts.usable_labels = 19;
        };
        assert_eq!(
            of(GateMetric::Auc, 19, unusable).unwrap_err(),
            "20 labels cannot be used: set `missing: 0`"
        );
        assert!(of(GateMetric::Auc, 1_000, |it| it.events = Some(0)).unwrap_err().contains("of one class"));
        assert!(of(GateMetric::Auc, 100_000, |it| it.events = Some(25)).unwrap_err().contains("only 25 of"));
        assert_eq!(of(GateMetric::Accuracy, 1_000, |it| it.events = Some(25)), Ok(QualityOutcome::Passed));
        assert_eq!(of(GateMetric::Auc, 1_000, unusable), Ok(QualityOutcome::Passed));
        assert_eq!(of(GateMetric::Recall, 1_000, |it| it.one_class_left = true), Ok(QualityOutcome::Failed));
        assert_eq!(of(GateMetric::Auc, 1_000, |it| it.one_class_left = true), Ok(QualityOutcome::Passed));
    }

    #[test]
    fn a_candidate_that_fails_over_a_tenth_of_the_rows_does_not_pass() {
        let of = |difference, failures: u64| {
            let mut response = compared("rmse", difference, 1_000, 1_000);
            let comparison = response.comparison.as_mut().unwrap();
            comparison.rows -= failures;
            comparison.counts.as_mut().unwrap().candidate_failures = failures;
            outcome(GateMetric::Rmse, &response)
        };
        assert_eq!(of(0.0, 100), Ok(QualityOutcome::Passed));
        assert!(of(0.0, 101).unwrap_err().obstacle.unwrap().contains("NaN for 101 of 1000"));
        assert_eq!(of(0.5, 101), Ok(QualityOutcome::Failed));
    }

    #[test]
    fn a_gate_that_waits_for_events_has_the_reason_of_the_candidate() {
        let mut response = compared("auc", 0.0, 1_000, 1_000);
        let comparison = response.comparison.as_mut().unwrap();
        comparison.candidate = "v2".to_owned();
        comparison.counts.as_mut().unwrap().events = Some(19);
        let metric = &mut comparison.metrics[0];
        metric.difference = None;
        metric.baseline = Some(QualityMetric { value: Some(0.8), ..QualityMetric::default() });
        metric.candidate = Some(QualityMetric { unknown: "no score".to_owned(), ..QualityMetric::default() });
        assert_eq!(outcome(GateMetric::Auc, &response).unwrap_err().unknown.unwrap(), "v2: no score");
    }

    #[test]
    fn a_candidate_does_not_pass_by_its_failures_or_by_biased_labels() {
        let better = || compared("auc", 0.1, 1_000, 1_000);
        let uneven = QualityResponse { uneven_coverage: true, ..better() };
        assert_eq!(outcome(GateMetric::Auc, &uneven), Ok(QualityOutcome::Inconclusive));
        let baseline = Some(QualityMetric { value: Some(0.8), ..QualityMetric::default() });
        let undefined =
            QualityDifference { name: "auc".to_owned(), baseline, ..QualityDifference::default() };
        for with_failures in [compared("auc", -0.3, 0, 0).comparison.unwrap().metrics, vec![undefined]] {
            let mut response = better();
            response.comparison.as_mut().unwrap().metrics_with_failures = with_failures;
            assert_eq!(outcome(GateMetric::Auc, &response), Ok(QualityOutcome::Failed));
        }
    }
}
