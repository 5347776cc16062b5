//! Plots the message rate and the consumer lag of a stream, which is a job that scores a Kafka topic.

use jiff::{SignedDuration, Timestamp};
use maud::{Html, html};
use starling_proto::admin::SeriesResponse;
use starling_proto::admin::series_response::Line;
use tonic::Status;

use crate::formatting::number;
use crate::plot::{self, Plot};
use crate::section::or_error;
use crate::span::TimeRange;
use crate::view::PageContext;

/// Signals of streams, with their titles.
const SIGNALS: [(&str, &str); 2] = [("streamLag", "Consumer lag"), ("streamRate", "Messages per second")];

pub(super) fn section(series: &Result<SeriesResponse, Status>, view: &PageContext) -> Html {
    let span = TimeRange::new(view);
    html! {
        section {
            header { h2 { "Messages" } (span.choice(view)) }
            (or_error(series, |series| plots(series, span.short, view)))
        }
    }
}

fn plots(series: &SeriesResponse, span: &str, view: &PageContext) -> Html {
    let missing: Vec<String> = series.missing.iter().map(u64::to_string).collect();
    html! {
        div.plots {
            @for (signal, title) in SIGNALS {
                @if let Some(line) = series.lines.iter().find(|line| line.signal == signal) {
                    (plot(series, line, title, span, view))
                }
            }
        }
        @if !missing.is_empty() { p.more.soft { "Incomplete: the messages of unreachable node " (missing.join(", ")) " are missing." } }
    }
}

fn plot(series: &SeriesResponse, line: &Line, title: &str, span: &str, view: &PageContext) -> Html {
    let known = |value: &f64| Some(*value).filter(|value| !value.is_nan());
    let values: Vec<Option<f64>> = line.values.iter().map(known).collect();
    let newest = values.last().copied().flatten().map_or_else(|| "unknown".to_owned(), number);
    let most = values.iter().flatten().copied().fold(0.0, f64::max);
    let plot = Plot {
        title,
        alt_text: &format!("{title}, last {span}: now {newest}, most {}", number(most)),
        from: Timestamp::from_second(series.start_unix_s as i64).unwrap_or_default(),
        step: SignedDuration::from_secs(series.step_s as i64),
        lines: &[plot::PlotLine { name: "now", class: "new", values: &values, band: &[] }],
        unit: "",
        is_from_zero: true,
        limit: None,
        changes: &[],
    };
    plot.show(view)
}

#[cfg(test)]
mod tests {
    use starling_resources::tokens::Role;

    use super::*;

    #[test]
    fn a_stream_has_a_plot_for_each_signal_and_names_the_missing_nodes() {
        let line = |signal: &str, values: &[f64]| Line {
            signal: signal.to_owned(),
            values: values.to_vec(),
            ..Line::default()
        };
        let series = SeriesResponse {
            start_unix_s: 1_798_000_000,
            step_s: 60,
            lines: vec![line("streamRate", &[812.0, f64::NAN]), line("streamLag", &[4_900.0, 140.0])],
            missing: vec![1004],
        };
        let view = PageContext::for_test("/ui/jobs/fraud?span=6h", Role::Viewer);
        let html = section(&Ok(series), &view).into_string();
        for part in [
            "aria-label=\"Consumer lag, last 6 h: now 140, most 4900\"",
            "aria-label=\"Messages per second, last 6 h: now unknown, most 812\"",
            "<a href=\"?span=6h\" aria-current=\"true\">6 h</a>",
            "unreachable node 1004",
        ] {
            assert!(html.contains(part), "{part}: {html}");
        }
        let failed = section(&Err(Status::unavailable("<b>gone")), &view).into_string();
        assert!(failed.contains("&lt;b&gt;gone") && failed.contains("3 days"), "{failed}");
    }
}
