//! Parts that the drift page and the quality page share: the heading, and the time range that the address names.

use std::time::Duration;

use jiff::Timestamp;
use jiff::civil::DateTime;
use maud::{Markup, html};
use starling_control::duration;

use super::super::parts::command;
use super::super::view::PageContext;

const PRESETS: [(&str, &str); 5] =
    [("1h", "1 hour"), ("1d", "1 day"), ("7d", "7 days"), ("30d", "30 days"), ("90d", "90 days")];
const LENGTH_MAX: Duration = Duration::from_hours(10 * 366 * 24);
/// Parameters that a new time range leaves as they are.
const KEPT: [&str; 3] = ["against", "metric", "version"];

pub(super) fn lead(model: &str, title: &str, shows: Option<&str>, view: &PageContext) -> Markup {
    html! {
        div.lead {
            div {
                p.way {
                    a href=(view.link(&["models"])) { "Models" } " / "
                    a.long href=(view.link(&["models", model])) { (model) } " /"
                }
                h1 { (title) }
            }
            @if let Some(shows) = shows { (command(shows)) }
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
    match (Duration::from_secs(1)..=LENGTH_MAX).contains(&length) {
        true => Ok(Some(length)),
        false => Err(format!("'{text}' must be between one second and ten years")),
    }
}

/// Reads the parameter `until`, a time in the zone of the page; `None` if it is absent.
pub(super) fn until(view: &PageContext) -> Result<Option<Timestamp>, String> {
    let text = view.parameter("until");
    if text.is_empty() {
        return Ok(None);
    }
    let time = text.parse::<DateTime>().and_then(|time| time.to_zoned(view.zone.clone()));
    let time = time.ok().map(|time| time.timestamp()).filter(|time| time.as_second() > 0);
    time.map(Some).ok_or_else(|| format!("'{text}' is not a time such as 2026-12-24T18:00"))
}

/// A duration as the command line takes it, such as `1d12h`.
pub(super) fn flag_value(length: Duration) -> String {
    duration::from_millis(length.as_millis() as u64).replace(' ', "")
}

/// Links to common lengths, and a form for any other. `field` is a further field of the form.
pub(super) fn range_picker(last: Duration, field: &Markup, view: &PageContext) -> Markup {
    let last = flag_value(last);
    // The length of a period was chosen for the old range.
    let address = |preset: &str| {
        let address = view.with("last", preset);
        let parameters = address[1..].split('&').filter(|parameter| !parameter.starts_with("every="));
        format!("?{}", parameters.collect::<Vec<_>>().join("&"))
    };
    let typed = Some(view.parameter("last")).filter(|typed| !typed.is_empty()).unwrap_or(&last);
    html! {
        div.range {
            nav.choice aria-label="Time range" {
                @for (preset, words) in PRESETS {
                    a href=(address(preset)) aria-current=[(preset == last).then_some("true")] { (words) }
                }
            }
            form {
                @for name in KEPT.into_iter().filter(|name| !view.parameter(name).is_empty()) {
                    input type="hidden" name=(name) value=(view.parameter(name));
                }
                label { "Time range" input name="last" value=(typed) size="6" autocapitalize="off"; }
                (field)
                button { "Apply" }
            }
        }
    }
}

/// Links that set a parameter, each with its value and its words.
pub(super) fn choice<'a>(
    title: &str,
    parameter: &str,
    chosen: &str,
    options: impl IntoIterator<Item = (&'a str, &'a str)>,
    view: &PageContext,
) -> Markup {
    html! {
        nav.choice aria-label=(title) {
            span.soft { (title) ":" }
            @for (value, words) in options {
                a.long href=(view.with(parameter, value)) aria-current=[(value == chosen).then_some("true")] { (words) }
            }
        }
    }
}

pub(super) fn notes(notes: &[String]) -> Markup {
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
