//! Plots the number of drifted columns in each period, and the population stability index (PSI) of the columns that
//! have changed most.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use maud::{Html, html};
use starling_proto::admin::{DriftPeriod, DriftRequest, DriftResponse};
use starling_resources::periods::PeriodLength;
use tonic::Status;

use super::super::report::{TimeAxis, default_every};
use super::DriftSelection;
use crate::admin_client::AdminApi;
use crate::plot::{COLOURS, Plot, PlotLine, colour};
use crate::view::PageContext;

/// Number of rows from which a period is compared.
const PERIOD_ROWS_MIN: u64 = 50;
/// Maximum number of times that the plotted range is narrowed.
const ZOOMS_MAX: usize = 3;

fn count_compared(periods: &[DriftPeriod]) -> usize {
    periods.iter().filter(|period| !period.columns.is_empty()).count()
}

/// Computes a report. With `may_zoom`, traffic that is too short for a plot is divided into shorter periods.
pub(super) async fn fetch(
    api: AdminApi,
    mut request: DriftRequest,
    may_zoom: bool,
) -> Result<DriftResponse, Status> {
    let mut report = api.drift(request.clone()).await?;
    let mut periods = report.periods.clone();
    for _ in 0..ZOOMS_MAX {
        if !may_zoom || count_compared(&periods) >= 2 {
            break;
        }
        let Some(narrower) = zoomed(&request, &periods) else { break };
        request = narrower;
        periods = api.drift(request.clone()).await.map(|it| it.periods).unwrap_or_default();
        if count_compared(&periods) >= 2 {
            report.periods = periods.iter().skip_while(|period| period.rows == 0).cloned().collect();
        }
    }
    Ok(report)
}

/// A request for only the periods that have rows. `None` if they fill much of the range, or have too few rows.
fn zoomed(request: &DriftRequest, periods: &[DriftPeriod]) -> Option<DriftRequest> {
    let from_unix_us = periods.iter().find(|period| period.rows > 0)?.from_unix_us;
    let until_unix_us = periods.iter().rfind(|period| period.rows > 0)?.until_unix_us;
    let last_ms = (until_unix_us - from_unix_us) as u64 / 1_000;
    let rows: u64 = periods.iter().map(|period| period.rows).sum();
    if rows < 2 * PERIOD_ROWS_MIN || last_ms <= 1_000 || last_ms > request.last_ms / 2 {
        return None;
    }

    let (every_ms, calendar) = PeriodLength::to_wire(Some(default_every(Duration::from_millis(last_ms))));
    // The baseline still begins at the same time. The stretch that it gains has no rows.
    let gained_ms = (from_unix_us - periods.first()?.from_unix_us) as u64 / 1_000;
    let earlier_ms = if request.earlier_ms == 0 { 0 } else { request.earlier_ms + gained_ms };
    Some(DriftRequest { last_ms, until_unix_us, earlier_ms, every_ms, calendar, ..request.clone() })
}

/// The start of the last unbroken run of periods in which a column has drifted; nothing if the run has ended. Periods
/// with too few rows do not break it.
pub(super) fn drifted_since(periods: &[DriftPeriod], name: &str, view: &PageContext) -> Option<Html> {
    let verdict = |period: &DriftPeriod| {
        Some((period.from_unix_us, period.columns.iter().find(|column| column.name == name)?.drifted))
    };
    let verdicts: Vec<(i64, bool)> = periods.iter().filter_map(verdict).collect();
    let first = verdicts.iter().rposition(|(_, has_drifted)| !has_drifted).map_or(0, |before| before + 1);
    let since = Timestamp::from_microsecond(verdicts.get(first)?.0).ok()?;
    Some(html! { "Drifted since " (view.time(since)) @if first == 0 { " or earlier" } })
}

pub(super) fn show(periods: &[DriftPeriod], selection: &DriftSelection<'_>, view: &PageContext) -> Html {
    let compared = count_compared(periods);
    let (Some(first), Some(last), 2..) = (periods.first(), periods.last(), compared) else {
        return html! { p.more.soft { "A plot over time needs two periods with at least " (PERIOD_ROWS_MIN) " rows each." } };
    };

    let since =
        |period: &DriftPeriod| Duration::from_micros((last.until_unix_us - period.from_unix_us) as u64);
    let is_zoomed = since(first) <= selection.last / 2;
    let every = if is_zoomed { PeriodLength::Length(since(last)) } else { selection.every };
    let axis = TimeAxis::new(
        periods.iter().map(|period| (period.from_unix_us, period.until_unix_us)).collect(),
        every,
    );

    // For each column: whether it has ever drifted, and its largest PSI.
    let mut worst = BTreeMap::<&str, (bool, f64)>::new();
    for column in periods.iter().flat_map(|period| &period.columns) {
        let (has_drifted, psi) = worst.entry(&column.name).or_default();
        *has_drifted = *has_drifted || column.drifted;
        *psi = psi.max(column.psi);
    }

    let mut worst = Vec::from_iter(worst);
    worst.sort_by(|(_, (drifted, psi)), (_, (other_drifted, other_psi))| {
        other_drifted.cmp(drifted).then(other_psi.total_cmp(psi))
    });
    let column_count = worst.len();
    worst.truncate(COLOURS.len());
    let psi_by_column: Vec<Vec<Option<f64>>> =
        worst.iter().map(|(name, _)| psi_by_period(periods, name)).collect();
    let lines = worst.iter().zip(&psi_by_column).enumerate();
    let lines: Vec<PlotLine<'_>> = lines
        .map(|(position, ((name, _), values))| PlotLine { name, class: colour(position), values, band: &[] })
        .collect();
    let counts: Vec<Option<f64>> = periods.iter().map(count_drifted).collect();

    let plot = |title: &str, alt_text: &str, lines: &[PlotLine<'_>]| {
        Plot {
            title,
            alt_text,
            from: axis.first_point,
            step: axis.step,
            lines,
            unit: "",
            is_from_zero: true,
            limit: None,
            changes: &[],
        }
        .show(view)
    };

    let with_drift = counts.iter().flatten().filter(|count| **count > 0.0).count();
    let names: Vec<&str> = worst.iter().map(|(name, _)| *name).collect();
    html! {
        section {
            header { h2 { "Over time" } }
            div.plots.large.trends {
                (plot("PSI", &format!("PSI over time of {}", names.join(", ")), &lines))
                (plot("Drifted columns", &format!("Columns have drifted in {with_drift} of {compared} periods"), &[PlotLine { name: "", class: "new", values: &counts, band: &[] }]))
            }
            p.more.soft {
                "The population stability index (PSI) is drawn for "
                @if worst.len() < column_count { "the " (worst.len()) " of " (column_count) " columns that have moved most. " } @else { "each column. " }
                @if is_zoomed { "The plots cover only the time with traffic, with one point per " (every.text()) ". " }
                "The legend shows the last known value. A period with too few rows leaves a gap."
            }
        }
    }
}

fn psi_by_period(periods: &[DriftPeriod], name: &str) -> Vec<Option<f64>> {
    periods.iter().map(|period| Some(period.columns.iter().find(|column| column.name == name)?.psi)).collect()
}

fn count_drifted(period: &DriftPeriod) -> Option<f64> {
    (!period.columns.is_empty()).then(|| period.columns.iter().filter(|column| column.drifted).count() as f64)
}

#[cfg(test)]
mod tests {
    use starling_proto::admin::ColumnDrift;
    use starling_resources::tokens::Role;

    use super::*;

    const HOUR_US: i64 = 3_600_000_000;

    /// Hours from 00:00 on: `d` has drifted, `s` is stable, and `-` has no rows.
    fn periods(verdicts: &str) -> Vec<DriftPeriod> {
        let midnight = "2026-12-22T00:00:00Z".parse::<Timestamp>().unwrap().as_microsecond();
        let period = |(hour, verdict): (i64, char)| {
            let column =
                ColumnDrift { name: "age".to_owned(), drifted: verdict == 'd', ..ColumnDrift::default() };
            DriftPeriod {
                from_unix_us: midnight + hour * HOUR_US,
                until_unix_us: midnight + (hour + 1) * HOUR_US,
                rows: if verdict == '-' { 0 } else { 100 },
                columns: Vec::from_iter((verdict != '-').then_some(column)),
            }
        };
        (0..).zip(verdicts.chars()).map(period).collect()
    }

    #[test]
    fn drift_dates_from_the_start_of_its_last_unbroken_run() {
        let view = PageContext::for_test("/ui/models/eta/drift", Role::Deployer);
        let since = |verdicts: &str| drifted_since(&periods(verdicts), "age", &view).map(Html::into_string);
        assert!(since("sdsd-d-").unwrap().ends_with(">03:00</time>"));
        assert!(since("-dd").unwrap().ends_with(">01:00</time> or earlier"));
        assert_eq!([since("dds"), since("--")], [None, None]);
    }

    #[test]
    fn short_traffic_gets_shorter_periods_and_keeps_its_baseline() {
        let hour_ms = 3_600_000;
        let request =
            DriftRequest { last_ms: 4 * hour_ms, earlier_ms: 4 * hour_ms, ..DriftRequest::default() };
        let narrower = zoomed(&request, &periods("--s-")).unwrap();
        assert_eq!(
            [narrower.last_ms, narrower.earlier_ms, narrower.every_ms],
            [hour_ms, 6 * hour_ms, 300_000]
        );
        assert_eq!([zoomed(&request, &periods("s--s")), zoomed(&request, &periods("----"))], [None, None]);
    }
}
