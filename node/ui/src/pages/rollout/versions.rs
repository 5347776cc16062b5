//! The metrics table for the versions or arms of a rollout.

use maud::{Html, html};
use starling_api::rollout_text::number;
use starling_proto::admin::{Model, Rollout, RolloutVersion};

use super::{candidate, experiment, steering, version_name};
use crate::formatting::{count, latency, percent, weight};
use crate::parts::{Tone, command, state};
use crate::table::{ColumnDef, HtmlTable, SortKey};
use crate::view::PageContext;

struct Row<'a> {
    rollout: &'a Rollout,
    version: RolloutVersion,
    name: String,
    /// Whether the leader has reported the version's metrics. Otherwise only the weight is known.
    is_counted: bool,
}

impl Row<'_> {
    fn counted(&self, number: impl FnOnce(&RolloutVersion) -> Option<String>) -> Option<Html> {
        if !self.is_counted {
            return None;
        }
        number(&self.version).map(|number| html! { (number) })
    }
}

/// A column that is not sortable.
fn column<'a>(
    title: &'static str,
    class: &'static str,
    cell: fn(&Row<'a>, &PageContext) -> Option<Html>,
) -> ColumnDef<Row<'a>> {
    ColumnDef { title, class, key: |_| SortKey::Nothing, cell }
}

pub(super) fn show(rollout: &Rollout, model: Option<&Model>, view: &PageContext) -> Html {
    let is_counted = !rollout.versions.is_empty();
    let mut versions = rollout.versions.clone();
    if !is_counted {
        versions.extend(rollout.weights.iter().map(|weighted| RolloutVersion {
            version: weighted.version.clone(),
            weight_ppm: weighted.weight_ppm,
            ..RolloutVersion::default()
        }));
    }

    let rows: Vec<Row<'_>> = versions
        .into_iter()
        .map(|version| Row { rollout, name: version_name(model, &version.version), version, is_counted })
        .collect();

    // On a phone, the rewards and buttons of an experiment, or a shadow's agreement, leave no space for the requests.
    let is_crowded = candidate(rollout).is_empty() || rows.iter().any(|row| row.version.copies.is_some());
    let request_class = if is_crowded { "num wide" } else { "num" };
    let columns = [
        column("Version", "", |row, _| Some(name(row))),
        column("Traffic", "num", |row, _| Some(html! { (weight(row.version.weight_ppm)) })),
        column("Requests", request_class, |row, _| row.counted(|version| Some(count(version.requests)))),
        column("Error rate", request_class, |row, _| {
            row.counted(|version| share(version.errors, version.requests))
        }),
        column("p50", "num wide", |row, _| row.counted(|version| version.latency_p50_us.map(latency))),
        column("p99", "num wide", |row, _| row.counted(|version| version.latency_p99_us.map(latency))),
        column("Units", "num wide", |row, _| row.counted(|version| version.units.map(count))),
        column("Rewards", "num wide", |row, _| {
            row.counted(|version| (version.rewards > 0).then(|| count(version.rewards)))
        }),
        column("Mean", "num", |row, _| row.counted(|version| version.reward_mean.map(number))),
        column("Interval", "num wide", |row, _| row.counted(interval)),
        column("Lift", "num wide", |row, _| row.counted(|version| version.lift.map(experiment::lift))),
        column("P(best)", "num", |row, _| row.counted(|version| version.probability_best.map(percent))),
        column("Compared", "num wide", |row, _| {
            row.counted(|version| version.copies.map(|copies| count(copies.compared)))
        }),
        column("Agreement", "num", |row, _| {
            let copies = row.version.copies?;
            Some(html! { (count(copies.agreed)) " (" (share(copies.agreed, copies.compared)?) ")" })
        }),
        column("Failed copies", "num wide", |row, _| {
            row.counted(|version| version.copies.map(|copies| count(copies.errors)))
        }),
        column("Dropped copies", "num wide", |row, _| {
            row.counted(|version| version.copies.map(|copies| count(copies.dropped)))
        }),
        column("", "num", |row, view| steering::winner(row.rollout, &row.version, view)),
    ];

    let table: HtmlTable<'_, Row<'_>> =
        HtmlTable { kind: "version", columns: &columns, name: |row| &row.version.version };

    html! {
        @if !rows.is_empty() {
            section {
                header { h2 { "Versions" } }
                (table.excerpt(&rows, view))
                @for Row { version, .. } in &rows {
                    @if let Some((spec, copies)) = rollout.spec.as_ref().zip(version.copies) && copies.agreed < copies.compared {
                        p.more.soft { "To see the requests on which " (version.version) " disagreed:" }
                        (command(&format!("starling rollout examples {} --version {}", spec.model, version.version)))
                    }
                }
            }
        }
    }
}

fn name(Row { version, name, .. }: &Row<'_>) -> Html {
    html! {
        @if *name == version.version { (name) } @else { span.long { (name) } }
        @if !version.arm.is_empty() && version.arm != version.version { " " span.soft { (version.arm) } }
        @if version.quarantined { " " (state(Tone::Error, "quarantined")) }
        @if version.winner { br; (state(Tone::Passes, "winner")) }
    }
}

fn share(part: u64, total: u64) -> Option<String> {
    (total > 0).then(|| percent(part as f64 / total as f64))
}

fn interval(version: &RolloutVersion) -> Option<String> {
    let (lower, upper) = version.reward_lower.zip(version.reward_upper)?;
    Some(format!("{} to {}", number(lower), number(upper)))
}
