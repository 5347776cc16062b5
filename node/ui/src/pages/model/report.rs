//! Parts that the drift page and the quality page share: the heading, and the time range that the URL
//! selects. `?last=7d&every=1d` selects seven days, divided into periods of one day. Each period is one plotted point.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use maud::{Html, html};
use starling_proto::admin::Calendar;
use starling_resources::duration;
use starling_resources::periods::{self, PeriodLength};

use crate::parts::command;
use crate::view::PageContext;

const PRESETS: [(&str, &str); 5] =
    [("1h", "1 hour"), ("1d", "1 day"), ("7d", "7 days"), ("30d", "30 days"), ("90d", "90 days")];
/// Lengths of a period below a day, in seconds.
const PERIODS_S: [u64; 7] = [1, 10, 60, 300, 900, 3_600, 21_600];
/// The default period is the shortest one that divides the time range into at most this many periods.
const PERIODS_MAX: u32 = 31;
const LENGTH_MAX: Duration = Duration::from_hours(10 * 366 * 24);
/// URL parameters that are preserved when the user chooses another time range.
const PRESERVED_PARAMETERS: [&str; 3] = ["against", "metric", "version"];

pub(super) fn lead(model: &str, title: &str, cli_command: Option<&str>, view: &PageContext) -> Html {
    html! {
        div.lead {
            div {
                p.way {
                    a href=(view.link(&["models"])) { "Models" } " / "
                    a.long href=(view.link(&["models", model])) { (model) } " /"
                }
                h1 { (title) }
            }
            @if let Some(cli_command) = cli_command { (command(cli_command)) }
        }
    }
}

/// Reads a parameter such as `last=7d`; `None` if it is absent.
pub(super) fn length(view: &PageContext, parameter: &str) -> Result<Option<Duration>, String> {
    let text = view.parameter(parameter).trim();
    if text.is_empty() {
        return Ok(None);
    }
    let length = Duration::from_millis(duration::millis(text)?);
    if (Duration::from_secs(1)..=LENGTH_MAX).contains(&length) {
        Ok(Some(length))
    } else {
        Err(format!("'{text}' must be between one second and ten years"))
    }
}

/// Reads the parameter `until`, a time in the zone of the page; `None` if it is absent.
pub(super) fn until(view: &PageContext) -> Result<Option<Timestamp>, String> {
    let text = view.parameter("until");
    if text.is_empty() {
        return Ok(None);
    }
    periods::time_in(&view.zone, text)
        .map(Some)
        .ok_or_else(|| format!("'{text}' is not a time such as 2026-12-24T18:00"))
}

/// The nominal length of a period. A month is a twelfth of 365.25 days.
fn length_of(every: PeriodLength) -> Duration {
    match every {
        PeriodLength::Length(length) => length,
        PeriodLength::Calendar(Calendar::Month) => Duration::from_mins(43_830),
        PeriodLength::Calendar(Calendar::Week) => Duration::from_hours(7 * 24),
        PeriodLength::Calendar(_) => Duration::from_hours(24),
    }
}

pub(super) fn default_every(last: Duration) -> PeriodLength {
    let lengths = PERIODS_S.map(|seconds| PeriodLength::Length(Duration::from_secs(seconds)));
    let mut all = lengths.into_iter().chain([Calendar::Day, Calendar::Week].map(PeriodLength::Calendar));
    all.find(|every| last <= length_of(*every) * PERIODS_MAX)
        .unwrap_or(PeriodLength::Calendar(Calendar::Month))
}

/// Reads the parameter `every`, for a time range of this length.
pub(super) fn every(view: &PageContext, last: Duration) -> Result<PeriodLength, String> {
    match PeriodLength::parse(view.parameter("every").trim()) {
        Ok(calendar @ PeriodLength::Calendar(_)) => Ok(calendar),
        _ => Ok(length(view, "every")?.map_or_else(|| default_every(last), PeriodLength::Length)),
    }
}

pub(super) fn zone_name(view: &PageContext) -> &str {
    view.zone.iana_name().unwrap_or("UTC")
}

/// The flags of `starling quality` and `starling drift` for these periods.
pub(super) fn period_flags(until: Option<Timestamp>, every: PeriodLength, zone: &str) -> String {
    let mut flags = format!("--every {}", every.text());
    let is_calendar = matches!(every, PeriodLength::Calendar(_));
    flags.extend(is_calendar.then(|| format!(" --time-zone {zone}")));
    flags.extend(until.map(|until| format!(" --until {until}")));
    flags
}

/// Positions of a report's periods in a plot. Each is drawn at its middle. The points are evenly spaced, even if
/// the time range includes only a part of the first or last period.
pub(super) struct TimeAxis {
    /// The start and the end of each period, in microseconds since 1970.
    pub(super) periods: Vec<(i64, i64)>,
    pub(super) first_point: Timestamp,
    pub(super) step: SignedDuration,
}

impl TimeAxis {
    pub(super) fn new(periods: Vec<(i64, i64)>, every: PeriodLength) -> Self {
        let step = length_of(every).as_micros() as i64;
        let first_point =
            Timestamp::from_microsecond(periods.first().map_or(0, |(_, until)| until - step / 2));
        Self {
            periods,
            first_point: first_point.unwrap_or_default(),
            step: SignedDuration::from_micros(step),
        }
    }

    /// The position of the period that contains this time.
    pub(super) fn index(&self, unix_us: i64) -> Option<usize> {
        let index = self.periods.partition_point(|(_, until)| *until <= unix_us);
        (index < self.periods.len()).then_some(index)
    }
}

/// A duration as the command line takes it, such as `1d12h`.
pub(super) fn flag_value(length: Duration) -> String {
    duration::from_millis(length.as_millis() as u64).replace(' ', "")
}

/// Links to common lengths, and a form for any other.
pub(super) fn range_picker(last: Duration, every: PeriodLength, view: &PageContext) -> Html {
    let last = flag_value(last);
    // The link of a preset drops `every`, because that period length was chosen for the previous range.
    let address = |preset: &str| {
        let address = view.with("last", preset);
        let parameters = address[1..].split('&').filter(|parameter| !parameter.starts_with("every="));
        format!("?{}", parameters.collect::<Vec<_>>().join("&"))
    };
    let typed = Some(view.parameter("last")).filter(|typed| !typed.is_empty()).unwrap_or(&last);
    html! {
        div.range {
            nav.choice aria-label="Time range" {
                @for (preset, label_text) in PRESETS {
                    a href=(address(preset)) aria-current=[(preset == last).then_some("true")] { (label_text) }
                }
            }
            form {
                @for name in PRESERVED_PARAMETERS.into_iter().filter(|name| !view.parameter(name).is_empty()) {
                    input type="hidden" name=(name) value=(view.parameter(name));
                }
                label { "Time range" input name="last" value=(typed) size="6" autocapitalize="off"; }
                label { "Ending at (default: now)" input type="datetime-local" name="until" value=(view.parameter("until")); }
                label {
                    "One point per"
                    input name="every" value=(view.parameter("every")) placeholder=(every.text()) size="6" autocapitalize="off";
                }
                button { "Apply" }
            }
        }
    }
}

/// Links that set a parameter, each with its value and its label.
pub(super) fn choice<'a>(
    title: &str,
    parameter: &str,
    chosen: &str,
    options: impl IntoIterator<Item = (&'a str, &'a str)>,
    view: &PageContext,
) -> Html {
    html! {
        nav.choice aria-label=(title) {
            span.soft { (title) ":" }
            @for (value, label_text) in options {
                a.long href=(view.with(parameter, value)) aria-current=[(value == chosen).then_some("true")] { (label_text) }
            }
        }
    }
}

pub(super) fn notes(notes: &[String]) -> Html {
    html! { @for note in notes { p.more.wait.long { "Note: " (note) } } }
}

/// A number with this many significant digits, and without zeros at the end of its fraction.
pub(super) fn short(number: f64, digits: i32) -> String {
    let magnitude = if number == 0.0 { 0 } else { number.abs().log10().floor() as i32 };
    if !(-5..15).contains(&magnitude) {
        return format!("{number:.1e}");
    }
    let text = format!("{number:.*}", (digits - 1 - magnitude).max(0) as usize);
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.').to_owned() } else { text }
}

pub(super) fn how_to_monitor() -> Html {
    html! {
        "Push the model with " code { "monitor=True" } " in Python or with " code { "--monitor TABLE" } ", or add "
        code { "capture: {}" } " to its settings."
    }
}
