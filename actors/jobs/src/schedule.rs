//! The cron schedule of a job or an automation, and the record of how far it has been followed. Nothing here reads the
//! clock: callers pass in the time.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use starling_domain::Resource;
use starling_domain::resources::DetailUpdate;
use starling_resources::FieldError;
use starling_resources::signals::{ObjectRef, Reading};
use starling_timing::time_zone;

use super::run::{delete_detail, set_detail};

pub(super) const SCHEDULE: &str = ".schedule";
/// If the last scheduled time is further in the future than this, it was stored by a leader with a wrong clock.
const CLOCK_AHEAD_MAX: SignedDuration = SignedDuration::from_mins(10);
/// If a clock is set back by at most this, the last scheduled time does not run again. Debian's cron has the same limit.
const CLOCK_STEP_MAX: SignedDuration = SignedDuration::from_hours(3);
const HOURS_PER_DAY: usize = 24;
/// Arguments for a search in a schedule: whether the time at which the search starts may itself be the result.
const INCLUSIVE: bool = true;
const EXCLUSIVE: bool = false;

/// A cron expression in a time zone, by default UTC.
#[derive(Debug, Clone, Copy)]
pub struct Schedule<'a> {
    pub expression: &'a str,
    pub zone: Option<&'a str>,
}

/// State of a schedule, kept as the detail `.schedule`.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Scheduled {
    /// The last scheduled time that was considered.
    last: String,
    /// Revision of the document with the schedule.
    revision: u64,
    /// The schedule and its zone. If they change, this state is reset.
    #[serde(default)]
    schedule: String,
}

impl Schedule<'_> {
    /// Such as `0 3 * * * in Europe/Berlin`.
    pub fn describe(self) -> String {
        Vec::from_iter([self.expression].into_iter().chain(self.zone)).join(" in ")
    }

    /// Returns the last scheduled time up to `now`, and the next one.
    pub fn last_and_next(self, now: Timestamp) -> (Option<Timestamp>, Option<Timestamp>) {
        let Ok(cron) = parse(self.expression) else { return (None, None) };
        let now = now.to_zoned_datetime(zone_or_utc(self.zone));
        let latest = cron.find_previous_occurrence(&now, INCLUSIVE).ok();
        let next = cron.find_next_occurrence(&now, EXCLUSIVE).ok();
        (latest.map(|at| at.timestamp()), next.map(|at| at.timestamp()))
    }

    /// Checks a new schedule, which must have one meaning and a run after `now`. The caller puts the field's name in
    /// front of the error text.
    pub fn check(self, now: Timestamp) -> Result<(), String> {
        parse(self.expression)?;
        let problem = match self.last_and_next(now) {
            (None, None) => Some("matches no date"),
            (Some(_), None) => Some("has no run after now; correct its year"),
            _ => ambiguity(self.expression),
        };
        problem.map_or(Ok(()), |problem| Err(format!("is '{}', which {problem}", self.expression)))
    }

    /// Reports a stored schedule that would now be refused.
    pub fn finding(self, resource: &Resource, now: Timestamp) -> Option<Reading> {
        let problem = self.check(now).err()?;
        let effect = if self.last_and_next(now).1.is_some() { "It still runs" } else { "It does not run" };
        Some(Reading::fact(ObjectRef::from(&resource.key), format!("its schedule {problem}. {effect}")))
    }

    /// Returns `None` if the schedule is new or has changed, or the stored time is implausible. It then starts from now.
    pub fn last_handled(self, resource: &Resource, now: Timestamp) -> Option<Timestamp> {
        let stored: Scheduled = serde_json::from_str(&resource.details.get(SCHEDULE)?.text).ok()?;
        if stored.revision != resource.revision.get() && stored.schedule != self.describe() {
            return None;
        }
        let last: Timestamp = stored.last.parse().ok()?;
        let ahead = last.duration_since(now);
        // If no other time comes before it, the stored time holds up nothing but its own second run.
        let is_next = || self.last_and_next(now).1 == Some(last);
        (ahead <= CLOCK_AHEAD_MAX || (ahead <= CLOCK_STEP_MAX && is_next())).then_some(last)
    }

    /// The update has no effect if somebody else has changed the record since it was read.
    pub fn mark_handled(self, resource: &Resource, last: Timestamp) -> DetailUpdate {
        let after = resource.details.get(SCHEDULE).map(|stored| stored.index).unwrap_or_default();
        let state = Scheduled {
            last: last.to_string(),
            revision: resource.revision.get(),
            schedule: self.describe(),
        };
        set_detail(resource, SCHEDULE.to_owned(), after, &state)
    }
}

/// Deletes the record, so that a schedule that applies again does not catch up on the time in between.
pub fn forget(resource: &Resource) -> Option<DetailUpdate> {
    resource.details.get_key_value(SCHEDULE).map(|(about, detail)| delete_detail(resource, about, detail))
}

pub(super) fn zone_or_utc(name: Option<&str>) -> TimeZone {
    name.and_then(|name| time_zone(name).ok()).unwrap_or(TimeZone::UTC)
}

pub fn check_zone(field: &str, name: &str) -> Result<(), FieldError> {
    let problem = || format!("is '{name}' and must be a name such as Europe/Berlin");
    time_zone(name).map(drop).map_err(|_| FieldError::new(field, problem()))
}

/// Parses a schedule. The caller puts the field's name in front of the error text.
///
/// When daylight saving time begins or ends, an hourly schedule still runs in each hour that passes. Any other runs
/// once for each of its times: if clocks show the time twice, at the first one; if they skip it, at the change.
pub(super) fn parse(schedule: &str) -> Result<Cron, String> {
    // croner reads `SUN` at the end of a range as 7, unless it also begins the range.
    let expression =
        fields(schedule).join(" ").to_uppercase().replace("00-SUN", "SUN-SUN").replace("0-SUN", "SUN-SUN");
    let parse = |rule| CronParser::builder().fixed_time_rule(rule).build().parse(&expression);
    let parsed = match parse(FixedTimeRule::default()) {
        Ok(cron) if cron.pattern.hours.values().len() < HOURS_PER_DAY => parse(FixedTimeRule::All),
        parsed => parsed,
    };
    parsed.map_err(|error| {
        format!("is '{schedule}' and must be a cron expression, such as `0 3 * * *`: {error}")
    })
}

/// croner takes `*/1` for a restriction. Either day field could then match, so every day would.
fn fields(schedule: &str) -> Vec<&str> {
    schedule.split_whitespace().map(|field| if field == "*/1" { "*" } else { field }).collect()
}

/// Advises on a schedule whose days differ among schedulers.
fn ambiguity(schedule: &str) -> Option<&'static str> {
    let fields = fields(schedule);
    let ([_, _, day, _, weekday] | [_, _, _, day, _, weekday] | [_, _, _, day, _, weekday, _]) = fields[..]
    else {
        return None;
    };
    let are_both_set = ![day, weekday].iter().any(|field| matches!(*field, "*" | "?"));
    if are_both_set && (day.starts_with('*') || weekday.starts_with('*')) && !weekday.starts_with('+') {
        return Some(
            "sets both fields for the day, one with a step; for either day, write the step as a range such as 1-31/2, and for both, put + before the weekday, as in +MON",
        );
    }
    let mut days = weekday.split(',').filter_map(|entry| entry.split(['#', '/']).next());
    let is_quartz = fields.len() > 5 && fields.contains(&"?");
    (is_quartz && days.any(|day| day.contains(|it: char| it.is_ascii_digit()))).then_some(
        "numbers a weekday, and Quartz counts from Sunday as 1 but cron from 0; use a name, such as MON",
    )
}
