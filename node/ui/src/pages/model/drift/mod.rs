//! `/ui/models/{model}/drift`: the distribution of each input in a time range, compared with that in the training
//! data or in the period before.

mod over_time;

use std::time::Duration;

use axum::extract::Path;
use http::HeaderMap;
use jiff::Timestamp;
use maud::{Html, html};
use starling_monitoring::inference_log::drift::drift_reference::DriftReference;
use starling_proto::admin::{ColumnDrift, DriftRequest, DriftResponse, DriftShare, Model, Resource};
use starling_resources::Kind;
use starling_resources::periods::PeriodLength;
use tonic::{Code, Status};

use super::super::query;
use super::report::{self, flag_value, short};
use super::{find, is_recorded};
use crate::background::CallProgress;
use crate::formatting::{count, count_with_noun, percent};
use crate::frame::{Page, PageRequest};
use crate::layout;
use crate::parts::{Tone, bar, command, excerpt_note, state};
use crate::view::PageContext;

const LAST_DEFAULT: Duration = Duration::from_hours(24);
/// Maximum number of columns that are drawn. The drifted ones come first.
const PLOTS_MAX: usize = 120;
/// Values of the parameter `against`.
const REFERENCE: &str = "reference";
const EARLIER: &str = "earlier";

/// The comparison that the URL selects.
struct DriftSelection<'a> {
    model: &'a str,
    /// The length of the time range, which ends at `until`, or now.
    last: Duration,
    until: Option<Timestamp>,
    /// The length of the periods into which the plot over time divides the range.
    every: PeriodLength,
    /// The name of the page's time zone.
    zone: &'a str,
    /// The versions that have a reference, each with the revision of its resource.
    references: Vec<(&'a str, u64)>,
    /// The version with the most traffic, unless the URL selects another.
    version: &'a str,
    uses_reference: bool,
    /// Explains why the time range in the address cannot be used.
    problem: Option<String>,
}

impl<'a> DriftSelection<'a> {
    fn new(model: &'a Model, stored: &[Resource], view: &'a PageContext) -> Self {
        let reference = |label: &'a str| {
            let name = DriftReference::name_of(&model.name, label);
            Some((label, stored.iter().find(|stored| stored.name == name)?.revision))
        };
        let references: Vec<_> =
            model.versions.iter().filter_map(|version| reference(&version.label)).collect();
        let weight = |label: &str| {
            let mut weights = model.route.iter().flat_map(|route| &route.weights);
            weights.find(|weighted| weighted.version == label).map(|weighted| weighted.weight_ppm)
        };
        let busiest_version =
            model.versions.iter().map(|version| version.label.as_str()).max_by_key(|label| weight(label));
        let version = Some(view.parameter("version"))
            .filter(|named| !named.is_empty())
            .or(busiest_version)
            .unwrap_or_default();

        let uses_reference = match view.parameter("against") {
            "" => references.iter().any(|(label, _)| *label == version),
            against => against == REFERENCE,
        };
        let last = report::length(view, "last");
        let until = report::until(view);
        let length = last.clone().ok().flatten().unwrap_or(LAST_DEFAULT);
        let every = report::every(view, length);
        Self {
            model: &model.name,
            problem: last.err().or_else(|| until.clone().err()).or_else(|| every.clone().err()),
            last: length,
            every: every.unwrap_or_else(|_| report::default_every(length)),
            zone: report::zone_name(view),
            until: until.ok().flatten(),
            references,
            version,
            uses_reference,
        }
    }

    fn request(&self) -> DriftRequest {
        let last_ms = self.last.as_millis() as u64;
        let (every_ms, calendar) = PeriodLength::to_wire(Some(self.every));
        DriftRequest {
            every_ms,
            calendar,
            time_zone: self.zone.to_owned(),
            model: self.model.to_owned(),
            version: if self.uses_reference { self.version.to_owned() } else { String::new() },
            last_ms,
            until_unix_us: self.until.map_or(0, |until| until.as_microsecond()),
            earlier_ms: if self.uses_reference { 0 } else { last_ms },
            ..DriftRequest::default()
        }
    }

    /// The CLI command that prints the same report.
    fn command(&self) -> String {
        let against = if self.uses_reference {
            format!("--version {}", self.version)
        } else {
            format!("--against {}", flag_value(2 * self.last))
        };
        let periods = report::period_flags(self.until, self.every, self.zone);
        format!("starling drift {} {against} --last {} {periods}", self.model, flag_value(self.last))
    }
}

fn show(
    selection: &DriftSelection<'_>,
    is_recorded: bool,
    found: &CallProgress<DriftResponse>,
    view: &PageContext,
) -> Html {
    let DriftSelection { model, version, uses_reference, .. } = *selection;
    let baselines = [(REFERENCE, "training data"), (EARLIER, "the period before")];
    let mut versions: Vec<&str> = selection.references.iter().map(|(label, _)| *label).collect();
    let has_reference = versions.contains(&version);
    if !has_reference {
        versions.push(version);
    }

    let advice = |status: &Status| {
        html! {
            @if !is_recorded {
                p { "Inference logging is off. " (report::how_to_monitor()) }
            } @else if status.code() == Code::FailedPrecondition {
                p { "Choose a time range with more requests above, or wait for more traffic." }
            }
            @if !has_reference && matches!(status.code(), Code::FailedPrecondition | Code::NotFound) {
                p { "A comparison with the training data works from the first day. To store a summary of it, run:" }
                (command(&format!("starling drift {model} --version {version} --reference train.parquet")))
            }
        }
    };

    html! {
        (report::lead(model, "Drift", Some(&selection.command()), view))
        (report::range_picker(selection.last, selection.every, view))
        div.choices {
            (report::choice("Compare with", "against", if uses_reference { REFERENCE } else { EARLIER }, baselines, view))
            @if uses_reference && versions.len() > 1 {
                (report::choice("Version", "version", version, versions.iter().map(|label| (*label, *label)), view))
            }
        }
        @match &selection.problem {
            Some(problem) => { p.notice.after.long { "The time range cannot be used: " (problem) "." } }
            None => (found.show(view, advice, |found| distributions(found, selection, view))),
        }
    }
}

fn distributions(found: &DriftResponse, selection: &DriftSelection<'_>, view: &PageContext) -> Html {
    let drifted = found.columns.iter().filter(|column| column.drifted).count();
    let baseline = if found.version.is_empty() { "before" } else { "training" };

    // A text or a vector is one input with several measurements.
    let inputs = found.alert.as_ref().map_or(0, |alert| alert.columns as usize);
    let noun = if (1..found.columns.len()).contains(&inputs) { "measurement" } else { "column" };
    // Alerts evaluate the last day, so their count says nothing about another range.
    let is_last_day = selection.last == LAST_DEFAULT && selection.until.is_none();
    let rest = html! { code { "starling drift" } " lists all of them." };
    let since = |column: &ColumnDrift| over_time::drifted_since(&found.periods, &column.name, view);
    html! {
        (over_time::show(&found.periods, selection, view))
        section {
            header { h2 {
                @if found.columns.is_empty() { "No column could be compared" }
                @else { (drifted) " of " (count_with_noun(found.columns.len(), noun)) (if drifted == 1 { " has" } else { " have" }) " drifted" }
            } }
            p.soft.long {
                (count(found.rows)) " logged rows "
                @if found.version.is_empty() {
                    "are compared with the " (count(found.baseline_rows)) " rows of the period before."
                } @else {
                    "of version " (found.version) " are compared with " (count(found.baseline_rows)) " rows of " (found.reference) "."
                }
            }
            @if let Some(alert) = found.alert.as_ref().filter(|alert| alert.columns > 0) && is_last_day {
                p.soft.long {
                    "By the stricter threshold of alerts, drift is " (percent(alert.drifted.len() as f64 / f64::from(alert.columns)))
                    ": " (alert.drifted.len()) " of " (alert.columns) " inputs and outputs in the last day. "
                    "The model's page names those that differ from the training data and the rest of the last 30 days."
                }
            }
            (report::notes(&found.notes))
            div.plots.distributions.after {
                @for column in found.columns.iter().take(PLOTS_MAX) { (distribution(column, baseline, since(column))) }
            }
            (excerpt_note(PLOTS_MAX, found.columns.len(), "columns", &rest))
        }
        @if !found.other_columns.is_empty() || !found.other_columns_problem.is_empty() {
            section {
                header { h2 { "Outputs and other columns" } }
                p.soft.long {
                    "The training data lacks these, so the rows of all versions are compared with an earlier period."
                    @if !found.other_columns_problem.is_empty() { " That is not possible now: " (found.other_columns_problem) "." }
                }
                div.plots.distributions.after {
                    @for column in found.other_columns.iter().take(PLOTS_MAX) { (distribution(column, "before", None)) }
                }
                (excerpt_note(PLOTS_MAX, found.other_columns.len(), "columns", &rest))
            }
        }
        @if !found.left_out.is_empty() {
            section {
                header { h2 { "Not compared" } }
                ul { @for (name, reason) in &found.left_out { li.long { b { (name) } ": " (reason) } } }
            }
        }
    }
}

fn distribution(column: &ColumnDrift, baseline: &str, since: Option<Html>) -> Html {
    html! {
        figure.plot {
            figcaption {
                b.long { (column.name) @if !column.source.is_empty() { " (" (column.source) ")" } }
                @if column.drifted { (state(Tone::Waits, "drifted")) }
                @if column.alarming { (state(Tone::Waits, "counts for alerts")) }
                span.score {
                    @if let Some(since) = since { b { (since) } ". " }
                    (column.measure) " " (format!("{:.3}", column.score))
                }
            }
            @if column.bins.is_empty() { (categories(&column.categories, baseline)) } @else { (histogram(column, baseline)) }
            p.more.soft {
                "PSI " (format!("{:.3}", column.psi)) ". Threshold: "
                (if column.measure.ends_with(" p") { "p below " } else { "a distance of " }) (short(column.threshold, 2)) "."
            }
        }
    }
}

fn categories(shares: &[DriftShare], baseline: &str) -> Html {
    html! {
        table.shares {
            thead { tr { th scope="col" { "value" } th.num scope="col" { (baseline) } th.num scope="col" { "current" } } }
            tbody {
                @for share in shares {
                    tr {
                        th.long scope="row" {
                            @match share.category.as_deref() {
                                None => { i.soft { "all others" } }
                                Some("") => { i.soft { "empty" } }
                                Some(category) => (category.chars().take(100).collect::<String>()),
                            }
                        }
                        td.num { (bar(share.baseline)) (percent(share.baseline)) }
                        td.num.current { (bar(share.current)) (percent(share.current)) }
                    }
                }
            }
        }
    }
}

fn histogram(column: &ColumnDrift, baseline: &str) -> Html {
    let ColumnDrift { name, low, high, bins, .. } = column;
    let largest = bins.iter().flat_map(|bin| [bin.baseline, bin.current]).fold(f64::MIN_POSITIVE, f64::max);

    // The top of the plot is left free for the label of its axis.
    let top = (largest * 1.2).min(1.0);

    // The SVG path of the outline of the bars. `side` selects the baseline's or the current share of a bin.
    let steps = |side: fn(&DriftShare) -> f64| {
        let step =
            |(end, bin): (usize, &DriftShare)| format!("V{:.1}H{end}", 100.0 * (1.0 - side(bin) / top));
        format!("M0,100{}V100", (1..).zip(bins).map(step).collect::<String>())
    };

    // Estimates the median as the center of the bin in which the cumulative share reaches one half.
    let median = |side: fn(&DriftShare) -> f64| {
        let sums = bins.iter().scan(0.0, |sum, bin| {
            *sum += side(bin);
            Some(*sum)
        });
        let median_bin = sums.take_while(|sum| *sum < 0.5).count();
        low + (high - low) * (median_bin as f64 + 0.5) / bins.len() as f64
    };

    // The labels must differ even if the range is narrow and far from 0.
    let magnitude = low.abs().max(high.abs());
    let shared_digits = (magnitude / (high - low)).log10().clamp(0.0, 12.0) as i32;
    let digits = 3 + shared_digits;
    let [before, now] =
        [median(|bin| bin.baseline), median(|bin| bin.current)].map(|median| short(median, digits));

    // An integer column has bin edges such as 0.5 and 9.5. Move the outer ticks inward, onto integers.
    let inset = if [low, high].iter().all(|edge| edge.fract().abs() == 0.5) { 0.5 } else { 0.0 };
    let ticks = [low + inset, f64::midpoint(*low, *high), high - inset];
    let before_steps = steps(|bin| bin.baseline);
    let now_steps = steps(|bin| bin.current);
    html! {
        svg.area role="img" aria-label=(format!("Histogram of {name}. The median is about {now}; {baseline}: {before}.")) {
            svg viewBox=(format!("0 0 {} 100", bins.len())) preserveAspectRatio="none" {
                path.band d=(now_steps) {}
                path.old d=(before_steps) {}
                path.new d=(now_steps) {}
            }
            @for y in ["0%", "100%"] { line.grid x2="100%" y1=(y) y2=(y) {} }
            text y="0%" dy="12" { (percent(top)) }
        }
        div.times { @for tick in ticks { span { (short(tick, digits)) } } }
        p.keys {
            @for (class, words) in [("old", baseline), ("new", "current")] {
                span.key { svg aria-hidden="true" { line.(class) x2="100%" y1="50%" y2="50%" {} } (words) }
            }
        }
    }
}

pub(crate) async fn page(page_request: PageRequest, Path(name): Path<String>, headers: HeaderMap) -> Page {
    let PageRequest { api, view } = &page_request;
    let (model, stored, is_recorded) =
        tokio::join!(find(api, &name), api.all_resources(DriftReference::NAME), is_recorded(api, &name));
    let model = model?;
    let selection = DriftSelection::new(&model, &stored?, view);
    // A link from another site must not start a query of the inference log.
    let found = if selection.problem.is_none() && query::is_user_initiated(&headers) {
        let request = selection.request();
        let may_zoom = view.parameter("every").is_empty();
        let key = format!("{request:?} {:?} {may_zoom}", selection.references);
        api.leader.drifts.renew_on_reload(&key, &headers);
        api.leader.drifts.progress(key, over_time::fetch(api.clone(), request, may_zoom)).await
    } else {
        CallProgress::NotStarted
    };
    Ok(layout::page(view, &format!("Drift of {name}"), false, &show(&selection, is_recorded, &found, view)))
}
