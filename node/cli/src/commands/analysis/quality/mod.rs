//! `starling quality`: how well a model predicts, measured from its logged predictions and their labels.

mod csv;

use std::time::Duration;

use clap::Args;
use indicatif::HumanCount;
use starling_api::client::connection::admin;
use starling_monitoring::quality::response::label_summary;
use starling_proto::admin::{
    QualityComparison, QualityDifference, QualityGroup, QualityMetric, QualityRequest, QualityResponse,
};
use starling_resources::duration;
use starling_resources::metric_names::{find_metric, named_metrics};
use starling_resources::periods::PeriodLength;
use starling_resources::signals::{Signal, decimals};
use starling_statistics::quality::Metric;

use crate::arguments::report_options::{PeriodArgs, ReportFormat, ReportPeriods};
use crate::{CliError, output};

/// The metrics that the tables of periods and segments show without `--metric` or `-o wide`.
const HEADLINE_METRICS: [&str; 5] = ["auc", "accuracy", "mae", "rmse", "bias"];
/// Segments that are shown without `-o wide`.
const SEGMENTS_MAX: usize = 20;
const UNKNOWN: &str = "unknown";

#[derive(Debug, Args)]
#[command(after_help = "\
Joins the inference log with feedback, or the labels that `quality` names. Every
metric has a 95% confidence interval. With two versions, both are measured on
the same labeled rows, also if one of them has never served a request.

Examples:
  starling quality churn --last 90d --every week
  starling quality churn --until 2026-12-01 --every day -o csv
  starling quality churn v2 v3")]
pub struct QualityArgs {
    /// A model with an inference log
    model: String,
    /// One version, or two to compare [default: all versions that served requests]
    #[arg(num_args = 0..=2)]
    versions: Vec<String>,
    /// Length of the time range. It ends at --until, or with the newest predictions that are older than the model's `after`
    #[arg(long, value_name = "DURATION", default_value = "30d", value_parser = positive_millis)]
    last: u64,
    #[command(flatten)]
    periods: PeriodArgs,
    /// Metrics to show for periods and segments. The first one orders the segments, worst first
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    metric: Vec<String>,
    /// Output format. `wide` shows all metrics, classes and segments
    #[arg(short, long, value_enum, default_value_t)]
    output: ReportFormat,
    /// Time limit, at most 10m
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = duration::wait)]
    timeout: Duration,
}

fn positive_millis(text: &str) -> Result<u64, String> {
    duration::millis(text)
        .and_then(|millis| if millis > 0 { Ok(millis) } else { Err("must be more than 0".into()) })
}

pub async fn run(server: &str, args: QualityArgs) -> Result<(), CliError> {
    let QualityArgs { model, versions, last, periods, metric, output: format, timeout } = args;
    let periods = periods.resolve(server, &model).await?;
    let (every_ms, calendar) = PeriodLength::to_wire(periods.every);
    let mut request = tonic::Request::new(QualityRequest {
        model,
        last_ms: last,
        every_ms,
        calendar,
        time_zone: periods.zone_name(),
        versions,
        from_unix_us: 0,
        until_unix_us: periods.until_us.unwrap_or(0),
        with_segment_periods: format == ReportFormat::Csv,
    });

    request.set_timeout(timeout);
    let response = admin(server).await?.quality(request).await?.into_inner();

    if let Some(unknown) = metric.iter().find(|name| find_metric(&response, name).is_none()) {
        let known = Vec::from_iter(named_metrics(&response).map(|(name, _)| name)).join(", ");
        return Err(CliError::Local(format!(
            "--metric has the invalid value '{unknown}'; possible values: {known}"
        )));
    }

    match format.document() {
        Some(format) => return output::print_document(format, &response),
        None if format == ReportFormat::Csv => csv::print(&response, &metric, &periods)?,
        None => {
            output::print_line(&lines(&response, &metric, format == ReportFormat::Wide, &periods).join("\n"))?
        }
    }

    for note in &response.notes {
        output::note(&format!("note: {note}"));
    }
    Ok(())
}

fn lines(
    response: &QualityResponse,
    chosen: &[String],
    is_wide: bool,
    periods: &ReportPeriods,
) -> Vec<String> {
    let time = |unix_us: i64| periods.time(unix_us);
    let QualityResponse { model, from_unix_us, until_unix_us, positive, .. } = response;
    let positive = if positive.is_empty() { String::new() } else { format!(", positive class {positive}") };
    let from = time(*from_unix_us);
    let until = time(*until_unix_us);
    let mut lines =
        vec![format!("model {model}: predictions from {from} to {until}{positive}; 95% intervals")];
    let summary = label_summary(response, |count| HumanCount(count).to_string());
    lines.extend(summary.map(|summary| format!("labels: {summary}")));

    let names = metric_names(response);
    let visible: Vec<&str> = match chosen {
        [] => names
            .iter()
            .copied()
            .filter(|name| is_wide || HEADLINE_METRICS.contains(name) || Metric::named(name).is_none())
            .collect(),
        chosen => chosen.iter().map(String::as_str).collect(),
    };

    let sections = [
        response.comparison.as_ref().map(comparison).unwrap_or_default(),
        versions(&response.versions, &names),
        classes(&response.versions, is_wide || response.task == "multiclass"),
        groups("period from", Vec::from_iter(&response.periods), &visible, |period| {
            time(period.from_unix_us)
        }),
        segments(response, &visible, is_wide),
    ];

    for section in sections.into_iter().filter(|section| !section.is_empty()) {
        lines.push(String::new());
        lines.extend(section);
    }

    lines
}

/// The metrics that any version has, except coverage (the share of labeled predictions), which is shown separately.
fn metric_names(response: &QualityResponse) -> Vec<&str> {
    let names =
        named_metrics(response).filter(|(_, metric)| *metric != Metric::Coverage).map(|(name, _)| name);
    names.filter(|name| response.versions.iter().any(|version| find(version, name).is_some())).collect()
}

fn find<'a>(group: &'a QualityGroup, name: &str) -> Option<&'a QualityMetric> {
    group.metrics.iter().find(|metric| metric.name == name)
}

/// A column for each version, and a row for each metric.
fn versions(versions: &[QualityGroup], names: &[&str]) -> Vec<String> {
    if versions.is_empty() {
        return Vec::new();
    }
    let row = |name: &str, cell: &dyn Fn(&QualityGroup) -> String| -> Vec<String> {
        [name.to_owned()].into_iter().chain(versions.iter().map(cell)).collect()
    };
    let mut rows = vec![
        row("version", &|version| version.version.clone()),
        row("predictions", &|version| HumanCount(version.rows).to_string()),
        row("labeled", &|version| HumanCount(version.labeled).to_string()),
        row(Signal::LabelCoverage.name(), &coverage),
    ];
    let differs = |version: &QualityGroup| version.measured > 0 && version.measured != version.labeled;
    if versions.iter().any(differs) {
        rows.insert(3, row("measured", &|version| HumanCount(version.measured).to_string()));
    }
    rows.extend(names.iter().map(|name| row(name, &|version| estimate(find(version, name)))));
    // Labels of versions are case-sensitive, so they are printed in a row and not in the upper-case header.
    let mut lines = output::table_lines(&vec![""; versions.len() + 1], rows).split_off(1);
    for version in versions {
        lines.extend(reasons(&version.version, &version.metrics));
    }
    lines
}

/// Returns a table with the one-vs-rest metrics of each class.
fn classes(versions: &[QualityGroup], is_wanted: bool) -> Vec<String> {
    let names = ["precision", "recall", "f1", "auc", "averagePrecision"];
    let mut rows = Vec::new();
    let mut notes = Vec::new();
    if is_wanted {
        for version in versions {
            for class in &version.classes {
                let mut cells = vec![
                    class.name.escape_debug().to_string(),
                    version.version.clone(),
                    HumanCount(class.labeled).to_string(),
                ];
                cells.extend(
                    names.map(|name| estimate(class.metrics.iter().find(|metric| metric.name == name))),
                );
                rows.push(cells);

                // The reasons that hold for the whole version are above the table.
                let own = class
                    .metrics
                    .iter()
                    .filter(|metric| version.metrics.iter().all(|it| it.unknown != metric.unknown));
                notes.extend(reasons(
                    &format!("{}, class {}", version.version, class.name.escape_debug()),
                    own,
                ));
            }
        }
    }
    if rows.is_empty() {
        Vec::new()
    } else {
        [output::table_lines(&[&["class", "version", "labeled"][..], &names].concat(), rows), notes].concat()
    }
}

/// One line for each reason why metrics are unknown.
fn reasons<'a>(subject: &str, metrics: impl IntoIterator<Item = &'a QualityMetric>) -> Vec<String> {
    let mut by_reason: indexmap::IndexMap<&str, Vec<&str>> = indexmap::IndexMap::new();
    for metric in metrics.into_iter().filter(|metric| !metric.unknown.is_empty()) {
        by_reason.entry(&metric.unknown).or_default().push(&metric.name);
    }
    by_reason
        .iter()
        .map(|(reason, names)| format!("{subject}: {} {UNKNOWN}: {reason}", names.join(", ")))
        .collect()
}

fn segments(response: &QualityResponse, visible: &[&str], is_wide: bool) -> Vec<String> {
    let segments = &response.segments;
    let sort_metric = visible.first().copied().unwrap_or_default();
    let badness = |segment: &QualityGroup| {
        let value = find(segment, sort_metric).and_then(|metric| metric.value);
        value
            .zip(find_metric(response, sort_metric))
            .map_or(f64::NEG_INFINITY, |(value, metric)| metric.ideal().loss(value))
    };
    let mut worst_first = Vec::from_iter(segments);
    worst_first.sort_by(|one, other| badness(other).total_cmp(&badness(one)));
    let hidden = if is_wide { 0 } else { segments.len().saturating_sub(SEGMENTS_MAX) };
    worst_first.truncate(segments.len() - hidden);
    let name =
        |segment: &QualityGroup| format!("{}={}", segment.segment, segment.segment_value.escape_debug());
    let mut lines = groups("segment", worst_first, visible, name);
    lines.extend((hidden > 0).then(|| format!("and {hidden} more segments; `-o wide` shows all")));
    lines
}

/// Returns a table with a row for each period or segment, and a column for each of the `visible` metrics.
fn groups(
    heading: &str,
    groups: Vec<&QualityGroup>,
    visible: &[&str],
    name: impl Fn(&QualityGroup) -> String,
) -> Vec<String> {
    if groups.is_empty() {
        return Vec::new();
    }
    let row = |group: &QualityGroup| {
        let labeled = HumanCount(group.labeled).to_string();
        let mut cells = vec![name(group), group.version.clone(), labeled, coverage(group)];
        cells.extend(visible.iter().map(|metric| estimate(find(group, metric))));
        cells
    };
    let columns = [&[heading, "version", "labeled", "coverage"][..], visible].concat();
    output::table_lines(&columns, groups.into_iter().map(row).collect())
}

fn comparison(comparison: &QualityComparison) -> Vec<String> {
    let QualityComparison { baseline, candidate, source, .. } = comparison;
    let [rows, labeled, logged] = [comparison.rows, comparison.labeled, comparison.logged].map(HumanCount);
    let source = if source.is_empty() { String::new() } else { format!(" ({source})") };
    let are_rankers = comparison.metrics.iter().any(|metric| metric.name == Metric::Ndcg.name());
    let heading = if are_rankers {
        format!("{baseline} and {candidate}, each on its own requests; {labeled} of {logged} have a label")
    } else {
        format!(
            "{baseline} and {candidate} on the same {rows} rows{source}; {labeled} of {logged} predictions have a label"
        )
    };
    let mut lines = vec![heading];
    lines.extend(differences(comparison, &comparison.metrics));
    if let Some(counts) =
        comparison.counts.filter(|counts| counts.candidate_failures + counts.live_failures > 0)
    {
        let failures = match counts.live_failures {
            0 => format!("cannot score {} more rows", HumanCount(counts.candidate_failures)),
            live => format!("counts as failed on {} rows", HumanCount(counts.candidate_failures + live)),
        };
        lines.push(String::new());
        lines.push(format!(
            "{candidate} {failures}; with the worst prediction for each, as a quality gate counts them:"
        ));
        lines.extend(differences(comparison, &comparison.metrics_with_failures));
    }
    lines
}

fn differences(comparison: &QualityComparison, metrics: &[QualityDifference]) -> Vec<String> {
    let QualityComparison { baseline, candidate, .. } = comparison;
    let difference = format!("{candidate} - {baseline}");
    let mut rows = vec![vec![
        "version".to_owned(),
        baseline.clone(),
        candidate.clone(),
        difference,
        "better".to_owned(),
    ]];
    rows.extend(metrics.iter().map(|metric| {
        let [one, other, difference] =
            [&metric.baseline, &metric.candidate, &metric.difference].map(|side| estimate(side.as_ref()));
        let better = if metric.better.is_empty() { "-" } else { &metric.better };
        vec![metric.name.clone(), one, other, difference, better.to_owned()]
    }));
    // The first row replaces the header, which would print the version labels in upper case.
    let mut lines = output::table_lines(&[""; 5], rows).split_off(1);
    lines.extend(reasons("difference", metrics.iter().filter_map(|metric| metric.difference.as_ref())));
    lines
}

/// Formats a metric with its confidence interval, such as `0.912 (0.894 to 0.930)`.
fn estimate(metric: Option<&QualityMetric>) -> String {
    match metric {
        Some(QualityMetric { value: Some(value), low: Some(low), high: Some(high), .. }) => {
            let digits_min = if high.abs() < 10.0 { 3 } else { 1 };
            let digits = decimals(low.abs().max(high.abs())).max(digits_min);
            format!("{value:.digits$} ({low:.digits$} to {high:.digits$})")
        }
        Some(_) => UNKNOWN.to_owned(),
        None => "-".to_owned(),
    }
}

fn coverage(group: &QualityGroup) -> String {
    if group.rows == 0 { UNKNOWN.to_owned() } else { percent(group.labeled as f64 / group.rows as f64) }
}

fn percent(share: f64) -> String {
    format!("{:.1}%", share * 100.0)
}

#[cfg(test)]
mod tests {
    use starling_proto::admin::ClassQuality;

    use super::*;

    fn group(segment_value: &str, auc: Option<f64>) -> QualityGroup {
        let unknown = if auc.is_none() { "there are only 3 labels" } else { "" }.to_owned();
        let low = auc.map(|auc| auc - 0.05);
        let high = auc.map(|auc| auc + 0.05);
        QualityGroup {
            version: "v1".to_owned(),
            segment: "country".to_owned(),
            segment_value: segment_value.to_owned(),
            rows: 2_000,
            labeled: 1_500,
            metrics: vec![QualityMetric { name: "auc".to_owned(), value: auc, low, high, unknown }],
            ..QualityGroup::default()
        }
    }

    #[test]
    fn a_class_has_the_reasons_that_its_version_lacks() {
        let mut version = group("", None);
        let mut metrics = version.metrics.clone();
        metrics.push(QualityMetric {
            name: "recall".to_owned(),
            unknown: "too few".to_owned(),
            ..QualityMetric::default()
        });
        version.classes.push(ClassQuality { name: "rare".to_owned(), metrics, ..ClassQuality::default() });
        assert_eq!(classes(&[version], true)[2..], ["v1, class rare: recall unknown: too few"]);
    }

    #[test]
    fn the_worst_segment_comes_first_and_an_unknown_metric_has_its_reason() {
        let response = QualityResponse {
            versions: vec![group("", None)],
            segments: vec![group("AT", None), group("DE", Some(0.9)), group("FR", Some(0.5))],
            ..QualityResponse::default()
        };
        assert_eq!(
            lines(
                &response,
                &[],
                false,
                &ReportPeriods { until_us: None, every: None, zone: jiff::tz::TimeZone::UTC }
            )[2..],
            [
                "version        v1",
                "predictions    2,000",
                "labeled        1,500",
                "labelCoverage  75.0%",
                "auc            unknown",
                "v1: auc unknown: there are only 3 labels",
                "",
                "SEGMENT     VERSION  LABELED  COVERAGE  AUC",
                "country=FR  v1       1,500    75.0%     0.500 (0.450 to 0.550)",
                "country=DE  v1       1,500    75.0%     0.900 (0.850 to 0.950)",
                "country=AT  v1       1,500    75.0%     unknown",
            ]
        );
    }
}
