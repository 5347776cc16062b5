//! Draws a history over time as SVG: faults, violations, deploys, a row for each node, and the traffic.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::ops::Range;

use maud::{Html, html};

use crate::checks::CheckReport;
use crate::checks::healing::healed_ns;
use crate::duration::{SECOND_NS, seconds};
use crate::event::{LeaderView, StatusEvent};
use crate::fault::node_name;
use crate::history::RunHistory;
use crate::operation::{Call, CallResult};

const WIDTH: f64 = 1_120.0;
/// The labels of the rows are left of this.
const LEFT: f64 = 146.0;
const PLOT_WIDTH: f64 = WIDTH - LEFT - 16.0;
const ROW_HEIGHT: f64 = 22.0;
const CHART_HEIGHT: f64 = 64.0;
const CHARACTER_WIDTH: f64 = 6.0;
/// Maximum number of points of a chart.
const BUCKETS_MAX: u64 = 150;
/// Maximum number of violations that are drawn for one check.
const MARKS_MAX: usize = 500;
/// Label of the only chart with a logarithmic scale.
const LATENCY: &str = "Latency (ms, log)";

/// A line of a chart. It has one value for each bucket (time interval), or `None` if the bucket has no data.
struct Series {
    name: &'static str,
    colour: &'static str,
    values: Vec<Option<f64>>,
}

struct Timeline<'a> {
    history: &'a RunHistory,
    end_ns: u64,
    bucket_ns: u64,
}

pub(super) fn render(history: &RunHistory, check_report: &CheckReport) -> Html {
    let calls = history.operations.iter().map(|operation| operation.called_ns);
    let calls = calls.chain(history.predictions.iter().map(|prediction| prediction.returned_ns));
    let end_ns = calls.max().unwrap_or(0).max(SECOND_NS);
    // A bucket spans whole seconds: at least two, and enough to stay within `BUCKETS_MAX` buckets.
    let bucket_ns = end_ns.div_ceil(BUCKETS_MAX * SECOND_NS).max(2) * SECOND_NS;
    let timeline = Timeline { history, end_ns, bucket_ns };

    // Each row is (label, height, content).
    let mut rows = vec![
        ("Faults".to_owned(), ROW_HEIGHT, timeline.faults()),
        ("Violations".to_owned(), ROW_HEIGHT, timeline.violations(check_report)),
        ("Deploys".to_owned(), ROW_HEIGHT, timeline.deploys()),
    ];
    let nodes: BTreeSet<usize> = history.views.iter().map(|view| view.node).collect();
    rows.extend(nodes.into_iter().map(|node| (node_name(node), ROW_HEIGHT, timeline.node(node))));
    for (label, series) in timeline.traffic() {
        rows.push((label.to_owned(), CHART_HEIGHT + 12.0, timeline.chart(&series, label == LATENCY)));
    }
    let height: f64 = rows.iter().map(|(_, height, _)| height).sum();
    let tops = rows.iter().scan(0.0_f64, |top, (_, height, _)| {
        let row_top = *top;
        *top += height;
        Some(row_top)
    });
    html! {
        svg viewBox=(format!("0 0 {WIDTH} {}", height + 18.0)) role="img" aria-label="Timeline of the run" {
            (timeline.background(height))
            @for ((label, _, content), top) in rows.iter().zip(tops) {
                g transform=(format!("translate(0 {top})")) { text.strong y="14" { (label) } (content) }
            }
        }
        p.legend.muted {
            "Upper bar of a node: " span { b.blue { "■" } " leader" } span { b.plain { "■" } " voter" }
            span { b.bad { "■" } " hit by the fault" }
            "Lower bar, its status: " span { b.good { "■" } " nothing is wrong" }
            span { b.warn { "■" } " a problem" } span { b.muted { "■" } " no answer" }
        }
    }
}

impl Timeline<'_> {
    fn x(&self, at_ns: u64) -> f64 {
        (LEFT + PLOT_WIDTH * at_ns.min(self.end_ns) as f64 / self.end_ns as f64).round()
    }

    /// A rectangle from one time to another, with a tooltip.
    fn bar(&self, class: &str, span_ns: Range<u64>, y: f64, height: f64, tip: &str) -> Html {
        let x = self.x(span_ns.start);
        let width = (self.x(span_ns.end) - x).max(2.0);
        html! { rect class=(class) x=(x) y=(y) width=(width) height=(height) { title { (tip) } } }
    }

    /// The time axis, and a shaded column for each fault.
    fn background(&self, height: f64) -> Html {
        // A multiple of 10 seconds that divides the axis into at most 15 steps.
        let step_s = self.end_ns.div_ceil(SECOND_NS * 150) * 10;
        html! {
            @for second in (0..=self.end_ns / SECOND_NS).step_by(step_s as usize) {
                @let x = self.x(second * SECOND_NS);
                line.plain x1=(x) x2=(x) y1="0" y2=(height) {}
                text x=(x) y=(height + 13.0) text-anchor="middle" { (second) " s" }
            }
            @for fault in &self.history.faults {
                @let span_ns = fault.started_ns..fault.ended_ns.unwrap_or(self.end_ns);
                (self.bar("warn faint", span_ns, 0.0, height, &fault.description))
            }
        }
    }

    fn faults(&self) -> Html {
        let faults = &self.history.faults;
        html! {
            @for (index, fault) in faults.iter().enumerate() {
                @let ended_ns = fault.ended_ns.unwrap_or(self.end_ns);
                (self.bar("warn light", fault.started_ns..ended_ns, 2.0, 17.0, &fault.description))
                @if let Some(healed_ns) = healed_ns(self.history, fault) {
                    (self.bar("good light", ended_ns..healed_ns, 2.0, 17.0, "healing"))
                }
                @let label_width = faults.get(index + 1).map_or(WIDTH, |next| self.x(next.started_ns)) - self.x(fault.started_ns);
                @if label_width > fault.kind.len() as f64 * CHARACTER_WIDTH {
                    text.strong x=(self.x(fault.started_ns) + 3.0) y="14" pointer-events="none" { (fault.kind) }
                }
            }
        }
    }

    fn violations(&self, check_report: &CheckReport) -> Html {
        html! {
            @for verdict in check_report.verdicts() {
                @for violation in verdict.violations.iter().take(MARKS_MAX) {
                    (self.bar("bad", violation.at_ns..violation.at_ns, 2.0, 17.0, &violation.what))
                }
            }
        }
    }

    fn deploys(&self) -> Html {
        let deploys = &self.history.deploys;
        html! {
            @for (index, deploy) in deploys.iter().enumerate() {
                @let next_ns = deploys.get(index + 1).map_or(self.end_ns, |next| next.started_ns);
                @let class = if deploy.promoted_ns.is_some() { "good" } else { "muted light" };
                @let span_ns = deploy.started_ns..deploy.promoted_ns.unwrap_or(next_ns);
                (self.bar(class, span_ns, 7.0, 8.0, &format!("{}: {}", deploy.version, deploy.state)))
            }
        }
    }

    /// Draws the row of a node: its Raft role, the faults that hit it, and below them the status that it reported.
    fn node(&self, node: usize) -> Html {
        let history = self.history;
        let views: Vec<&LeaderView> = history.views.iter().filter(|view| view.node == node).collect();
        let statuses: Vec<&StatusEvent> =
            history.statuses.iter().filter(|status| status.node == node).collect();
        let removal = history.faults.iter().find(|fault| fault.removed.contains(&node));
        let gone_ns = removal.map_or(self.end_ns, |fault| fault.applied_ns.unwrap_or(fault.started_ns));
        let colour = |status: &StatusEvent| match (status.is_clean(), status.error.is_empty()) {
            (true, _) => "good",
            (false, true) => "warn",
            (false, false) => "muted",
        };

        // Consecutive statuses of the same colour are drawn as one bar.
        let runs: Vec<&[&StatusEvent]> =
            statuses.chunk_by(|left, right| colour(left) == colour(right)).collect();
        html! {
            @for (index, view) in views.iter().enumerate() {
                @let span_ns = view.at_ns..views.get(index + 1).map_or(gone_ns, |next| next.at_ns);
                @let tip = format!("id {}, term {}, voters {:?}", view.node_id, view.term, view.voter_ids);
                @if view.leader_id == view.node_id && view.has_quorum {
                    (self.bar("blue", span_ns, 3.0, 11.0, &tip))
                } @else if view.voter_ids.contains(&view.node_id) {
                    (self.bar("plain", span_ns, 3.0, 11.0, &tip))
                }
            }
            @for fault in history.faults.iter().filter(|fault| fault.touched.contains(&node)) {
                @if !fault.added.contains(&node) {
                    @let span_ns = fault.started_ns..fault.ended_ns.unwrap_or(self.end_ns).min(gone_ns);
                    // A stopped node reports no change, so the fault's bar must hide its outdated role.
                    @let height = if fault.is_running(node) { 4.0 } else { 11.0 };
                    (self.bar("bad", span_ns, 3.0, height, &fault.description))
                }
            }
            @for (index, run) in runs.iter().enumerate() {
                @let until_ns = runs.get(index + 1).map_or(gone_ns, |next| next[0].returned_ns);
                (self.bar(colour(run[0]), run[0].returned_ns..until_ns, 15.0, 4.0, &run[0].summary()))
            }
        }
    }

    /// Sorts values into the buckets of their times. The last bucket is left out, because it is not full.
    fn buckets(&self, points: impl Iterator<Item = (u64, f64)>) -> Vec<Vec<f64>> {
        let mut buckets = vec![Vec::new(); (self.end_ns / self.bucket_ns) as usize];
        for (at_ns, value) in points {
            if let Some(bucket) = buckets.get_mut((at_ns / self.bucket_ns) as usize) {
                bucket.push(value);
            }
        }
        buckets
    }

    fn rate(&self, name: &'static str, colour: &'static str, times: impl Iterator<Item = u64>) -> Series {
        let buckets = self.buckets(times.map(|at_ns| (at_ns, 1.0)));
        let values =
            buckets.iter().map(|bucket| Some(bucket.len() as f64 / seconds(self.bucket_ns))).collect();
        Series { name, colour, values }
    }

    fn traffic(&self) -> [(&'static str, [Series; 2]); 3] {
        let RunHistory { predictions, operations, .. } = self.history;
        let predicted =
            |is_served| predictions.iter().filter(move |prediction| prediction.served.is_some() == is_served);
        let writes = || operations.iter().filter(|operation| operation.call != Call::Read);
        let decided = writes().filter(|write| write.is_decided_write());
        let failed =
            writes().filter(|write| matches!(write.answer, CallResult::Unknown | CallResult::Refused));
        let milliseconds = |from_ns: u64, until_ns: u64| seconds(until_ns.saturating_sub(from_ns)) * 1e3;
        let mut latencies = self.buckets(predicted(true).map(|prediction| {
            (prediction.called_ns, milliseconds(prediction.called_ns, prediction.returned_ns))
        }));
        latencies.iter_mut().for_each(|bucket| bucket.sort_by(f64::total_cmp));
        let median = latencies.iter().map(|bucket| bucket.get(bucket.len() / 2).copied()).collect();
        let slowest = latencies.iter().map(|bucket| bucket.last().copied()).collect();
        let throughput = [
            self.rate("predictions", "blue", predicted(true).map(|prediction| prediction.returned_ns)),
            self.rate("writes", "good", decided.filter_map(|write| write.returned_ns)),
        ];
        let errors = [
            self.rate("predictions", "bad", predicted(false).map(|prediction| prediction.called_ns)),
            self.rate("writes", "warn", failed.map(|write| write.called_ns)),
        ];
        let latency = [
            Series { name: "median", colour: "blue", values: median },
            Series { name: "slowest", colour: "warn", values: slowest },
        ];
        [("Throughput (/s)", throughput), ("Errors (/s)", errors), (LATENCY, latency)]
    }

    fn chart(&self, lines: &[Series; 2], is_logarithmic: bool) -> Html {
        let largest =
            lines.iter().flat_map(|line| line.values.iter().flatten()).fold(1.0, |a: f64, b| a.max(*b));
        let scale = |value: f64| if is_logarithmic { value.ln_1p() } else { value };
        let path = |line: &Series| {
            let mut path = String::new();
            // In an SVG path, `M` starts a line and `L` continues it. A missing value leaves a gap.
            let mut command = 'M';
            for (index, value) in (0_u64..).zip(&line.values) {
                if let Some(value) = value {
                    let x = self.x(index * self.bucket_ns + self.bucket_ns / 2);
                    let y = 6.0 + CHART_HEIGHT * (1.0 - scale(*value) / scale(largest));
                    // Writing to a string cannot fail.
                    let _ = write!(path, "{command}{x} {y:.1}");
                }
                command = if value.is_some() { 'L' } else { 'M' };
            }
            path
        };

        html! {
            line.plain x1=(LEFT) x2=(LEFT + PLOT_WIDTH) y1=(CHART_HEIGHT + 6.0) y2=(CHART_HEIGHT + 6.0) {}
            text x=(LEFT - 5.0) y="14" text-anchor="end" { (format!("{largest:.0}")) }
            text x=(LEFT - 5.0) y=(CHART_HEIGHT + 6.0) text-anchor="end" { "0" }
            @for (line, y) in lines.iter().zip([30.0, 45.0]) {
                rect class=(line.colour) y=(y - 5.0) width="10" height="3" {}
                text x="14" y=(y) { (line.name) }
                path class=(line.colour) d=(path(line)) {}
            }
        }
    }
}
