//! Converts the quality report of the inference log's worker process to the admin API's response, and adds confidence
//! intervals.
//!
//! A group holds the metrics of one version. It may be limited to a period of time, to a segment (the rows with one
//! value of a field), or to both.

use std::cmp::Ordering;

use starling_proto::admin::{
    CalibrationBin, ClassCoverage, ClassQuality, ComparisonCounts, ConfusionCell, CurvePoint,
    CustomQualityMetric, LabelCounts, QualityComparison, QualityDifference, QualityGroup, QualityMetric,
    QualityResponse, RecentPredictions,
};
use starling_statistics::Alpha;
use starling_statistics::quality::{
    ConfusionMatrix, EstimateResult, Group, Metric, MetricValues, PairedComparison, Period, QualityReport,
    UnusableCause,
};

/// Shown as the segment's value for the rows in which the segment's field is missing.
const NO_VALUE: &str = "(none)";

/// The purpose of the confidence intervals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Confidence {
    /// 95% intervals, for users to read.
    Report,
    /// 99.9% for all versions and segments together (Bonferroni), so that many segments cause no more false alerts
    /// than one.
    Alerts,
}

pub fn from_report(
    model: &str,
    range: Period,
    report: &QualityReport,
    confidence: Confidence,
) -> QualityResponse {
    let alpha = match confidence {
        Confidence::Report => Alpha::FIVE_PERCENT,
        Confidence::Alerts => Alpha::ONE_IN_A_THOUSAND.share(1.0 / report.groups.len().max(1) as f64),
    };
    let mut versions = Vec::new();
    let mut segments = Vec::new();
    let mut periods = Vec::new();
    let mut segment_periods = Vec::new();
    for reported in &report.groups {
        let converted = group(report, reported, range, alpha);
        match (&reported.period, &reported.segment) {
            (None, None) => versions.push(converted),
            (None, Some(_)) => segments.push(converted),
            (Some(_), None) => periods.push(converted),
            (Some(_), Some(_)) => segment_periods.push(converted),
        }
    }

    periods.sort_by_key(|period| period.from_unix_us);
    segment_periods.sort_by_key(|period| period.from_unix_us);

    let recent = report.recent.iter().map(|(version, recent)| RecentPredictions {
        version: version.clone(),
        rows: recent.rows,
        non_finite: recent.non_finite_rows,
    });
    let custom_metrics = report.custom_names.iter().map(|(metric, name)| CustomQualityMetric {
        name: name.clone(),
        higher_is_better: metric.is_better_if_larger() == Some(true),
        reads_prediction: metric.uses_predicted_classes(),
    });
    QualityResponse {
        custom_metrics: custom_metrics.collect(),
        model: model.to_owned(),
        task: report.task.map(|task| task.name().to_owned()).unwrap_or_default(),
        positive: report.positive.clone().unwrap_or_default(),
        from_unix_us: range.from_us,
        until_unix_us: range.until_us,
        versions,
        periods,
        segment_periods,
        segments,
        comparison: report.comparison.as_ref().map(|one| comparison(report, one, alpha)),
        notes: report.notes.clone(),
        labels: report.labels.map(|counts| LabelCounts {
            read: counts.read,
            matched: counts.matched,
            unknown_key: counts.unknown_key,
            too_early: counts.too_early,
            too_late: counts.too_late,
            outside_range: counts.outside_range,
            duplicates: counts.duplicates,
            incomplete: counts.incomplete,
            not_served: counts.not_served,
        }),
        unusable: report.unusable_rows,
        incomplete: report.is_incomplete,
        uneven_coverage: report.is_coverage_uneven,
        recent: recent.collect(),
    }
}

/// Summarizes how the labels were used, such as `1200 read, 1200 matched, …`. `number` formats a count.
pub fn label_summary(response: &QualityResponse, number: impl Fn(u64) -> String) -> Option<String> {
    let labels = response.labels?;
    let always = [
        (labels.read, "read"),
        (labels.matched, "matched"),
        (labels.unknown_key, "with an unknown key"),
        (labels.too_early, "too early"),
        (labels.too_late, "too late"),
    ];
    let rare = [
        (labels.outside_range, "outside the time range"),
        (labels.duplicates, "duplicates"),
        (labels.incomplete, "without key or time"),
        (labels.not_served, "for items that were not served"),
    ];
    let counts = always.into_iter().chain(rare.into_iter().filter(|(count, _)| *count > 0));
    let counts: Vec<String> = counts.map(|(count, what)| format!("{} {what}", number(count))).collect();
    Some(format!("{}; {} predictions unusable", counts.join(", "), number(response.unusable)))
}

fn group(report: &QualityReport, group: &Group, range: Period, alpha: Alpha) -> QualityGroup {
    let period = group.period.unwrap_or(range);
    let segment = group.segment.as_ref();

    let calibration = group.calibration.iter().map(|bin| CalibrationBin {
        from: bin.from,
        until: bin.until,
        rows: bin.rows,
        mean_score: bin.predicted,
        positive_rate: bin.observed.value,
    });

    let coverage_by_class = group.coverage_by_class.iter().map(|class| ClassCoverage {
        predicted: class.predicted.clone(),
        rows: class.rows,
        labeled: class.labelled_rows,
    });

    let metrics = |all: &MetricValues| {
        all.iter().map(|(name, measured)| metric(report.name_of(*name), measured, alpha)).collect()
    };
    let classes = group.classes.iter().map(|class| {
        let curve = class.curve.iter().map(|point| CurvePoint {
            threshold: point.threshold,
            false_positive_rate: point.false_positive_rate,
            recall: point.recall,
            precision: point.precision,
        });
        ClassQuality {
            name: class.class.clone(),
            labeled: class.labelled_rows,
            metrics: metrics(&class.metrics),
            curve: curve.collect(),
        }
    });

    QualityGroup {
        version: group.version.clone(),
        from_unix_us: period.from_us,
        until_unix_us: period.until_us,
        segment: segment.map(|segment| segment.field.clone()).unwrap_or_default(),
        segment_value: segment.map_or("", |segment| segment.value.as_deref().unwrap_or(NO_VALUE)).to_owned(),
        rows: group.rows,
        labeled: group.labelled_rows,
        measured: group.measured_rows,
        metrics: metrics(&group.metrics),
        classes: classes.collect(),
        confusion: group.confusion.as_ref().map(cells).unwrap_or_default(),
        calibration: calibration.collect(),
        coverage_by_class: coverage_by_class.collect(),
    }
}

fn cells(matrix: &ConfusionMatrix) -> Vec<ConfusionCell> {
    let rows = matrix.classes.iter().zip(&matrix.counts).flat_map(|(label, counts)| {
        let cells = matrix.classes.iter().zip(counts);
        cells.map(move |(predicted, rows)| ConfusionCell {
            label: label.clone(),
            predicted: predicted.clone(),
            rows: *rows,
        })
    });
    rows.collect()
}

fn metric(name: &str, measured: &EstimateResult, alpha: Alpha) -> QualityMetric {
    let name = name.to_owned();
    match measured {
        Ok(estimate) => {
            let interval = estimate.interval(alpha);
            let low = Some(interval.lower());
            let high = Some(interval.upper());
            QualityMetric { name, value: Some(estimate.value), low, high, unknown: String::new() }
        }
        Err(reason) => QualityMetric { name, unknown: reason.clone(), ..QualityMetric::default() },
    }
}

fn comparison(report: &QualityReport, comparison: &PairedComparison, alpha: Alpha) -> QualityComparison {
    let PairedComparison { baseline, candidate, .. } = comparison;
    let compare_all = |[baseline_metrics, candidate_metrics, differences]: [&MetricValues; 3]| {
        let compare_metric = |(name, measured): (&Metric, &EstimateResult)| {
            let metric_in = |metrics: &MetricValues| {
                metrics.get(name).map(|measured| metric(report.name_of(*name), measured, alpha))
            };
            let difference = metric(report.name_of(*name), measured, alpha);

            // The difference is the candidate's value minus the baseline's. `better` stays empty if the difference is
            // not significant, or if the metric has no better direction.
            let better = match (sign(&difference), name.is_better_if_larger()) {
                (Ordering::Equal, _) | (_, None) => "",
                (Ordering::Greater, Some(true)) | (Ordering::Less, Some(false)) => candidate.version.as_str(),
                _ => baseline.version.as_str(),
            };
            QualityDifference {
                name: report.name_of(*name).to_owned(),
                baseline: metric_in(baseline_metrics),
                candidate: metric_in(candidate_metrics),
                difference: Some(difference),
                better: better.to_owned(),
            }
        };
        differences.iter().map(compare_metric).collect::<Vec<_>>()
    };

    let with_failures = comparison.with_failures.as_ref();
    let with_failures =
        with_failures.map(|all| compare_all([&all.baseline, &all.candidate, &all.differences]));
    let origins = [
        ("served", baseline.served_rows + candidate.served_rows),
        ("shadow", baseline.shadow_rows + candidate.shadow_rows),
        ("replay", baseline.replayed_rows + candidate.replayed_rows),
    ];
    let origins: Vec<&str> = origins.iter().filter(|(_, rows)| *rows > 0).map(|(name, _)| *name).collect();
    QualityComparison {
        baseline: baseline.version.clone(),
        candidate: candidate.version.clone(),
        source: origins.join(", "),
        rows: comparison.measured_rows,
        logged: comparison.rows,
        labeled: comparison.labelled_rows,
        metrics: compare_all([&baseline.metrics, &candidate.metrics, &comparison.differences]),
        counts: Some(ComparisonCounts {
            with_label: comparison.rows_with_label,
            candidate_failures: comparison.candidate_failures,
            left_out: comparison.left_out_rows,
            live_failures: comparison.live_failures,
            units: comparison.units,
            events: comparison.events,
            one_class_left: comparison.lost_classes.is_one_left,
            unusable_labels: comparison.unusable.count,
            usable_labels: comparison.unusable.usable,
        }),
        unusable_reason: comparison.unusable.cause.map(remedy).unwrap_or_default().to_owned(),
        metrics_with_failures: with_failures.unwrap_or_default(),
    }
}

fn remedy(cause: UnusableCause) -> &'static str {
    match cause {
        UnusableCause::PartOfList => {
            "other items of their lists have no label; if only clicks are reported, set `missing: 0`"
        }
        UnusableCause::NotServed => "their items were not served; spell each id as the request did",
        UnusableCause::WrongType => {
            "they do not fit the model's classes or numbers; check the labels and `classes`"
        }
        UnusableCause::Conflict => "the table has different labels for one key; set `labels.time`",
        UnusableCause::TooLate => "they follow their predictions by more than `after`; raise it",
        UnusableCause::NearMiss => {
            "their keys are spelled differently than in the log; `starling quality` shows how"
        }
    }
}

/// The side of zero on which the whole interval lies; `Equal` if it contains zero or is unknown.
fn sign(difference: &QualityMetric) -> Ordering {
    match difference.low.zip(difference.high) {
        Some((low, _)) if low > 0.0 => Ordering::Greater,
        Some((_, high)) if high < 0.0 => Ordering::Less,
        _ => Ordering::Equal,
    }
}

#[cfg(test)]
mod tests {
    use starling_statistics::quality::{ComparedVersion, Estimate};
    use strum::VariantArray;

    use super::*;

    const RANGE: Period = Period { from_us: 0, until_us: 1 };

    #[test]
    fn alerts_and_gates_know_the_metrics_by_the_same_names() {
        let is_signal = |name: &str| {
            starling_resources::signals::Signal::VARIANTS.iter().any(|signal| signal.name() == name)
        };
        assert_eq!(Metric::VARIANTS.iter().copied().find(|metric| !is_signal(metric.name())), None);
        for (number, (name, _)) in (0..).zip(starling_domain::rollouts::quality::GateMetric::ALL) {
            assert!(Metric::named(name).and_then(Metric::is_better_if_larger).is_some(), "{name}");
            let on_wire = starling_proto::admin::GateMetric::try_from(number).unwrap();
            assert!(format!("{on_wire:?}").eq_ignore_ascii_case(name), "{name}");
        }
    }

    #[test]
    fn intervals_for_alerts_widen_with_the_number_of_groups() {
        let upper_end = |groups: usize, confidence| {
            let metrics = [(Metric::Accuracy, Ok(Estimate::share(70, 100).unwrap()))].into();
            let groups = vec![Group { metrics, ..Group::default() }; groups];
            let report = QualityReport { groups, ..QualityReport::default() };
            from_report("churn", RANGE, &report, confidence).versions[0].metrics[0].high.unwrap()
        };
        assert!((upper_end(50, Confidence::Report) - 0.781).abs() < 1e-3);
        assert!(upper_end(1, Confidence::Alerts) > 0.82);
        assert!(upper_end(50, Confidence::Alerts) > upper_end(1, Confidence::Alerts) + 0.02);
    }

    #[test]
    fn a_version_is_better_only_if_the_interval_excludes_zero() {
        let version =
            |label: &str| ComparedVersion { version: label.to_owned(), ..ComparedVersion::default() };
        let change = |value| Ok(Estimate::normal(value, 0.01, -1.0, 1.0));
        let differences = [
            (Metric::Auc, change(0.05)),
            (Metric::Accuracy, change(0.01)),
            (Metric::LogLoss, change(0.05)),
            (Metric::Calibration, change(0.05)),
        ];
        let baseline = version("v2");
        let candidate = version("v3");
        let compared = PairedComparison {
            baseline,
            candidate,
            differences: differences.into(),
            ..PairedComparison::default()
        };
        let metrics = comparison(&QualityReport::default(), &compared, Alpha::FIVE_PERCENT).metrics;
        assert_eq!(Vec::from_iter(metrics.iter().map(|metric| metric.better.as_str())), ["v3", "", "v2", ""]);
    }
}
