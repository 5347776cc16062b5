//! Decides when scheduled runs start, and fills the time of a run into a job's input and output addresses, as in
//! `s3://bucket/{date}/`. Nothing here reads the clock: callers pass in the time.

use std::time::Duration;

use jiff::civil::Date;
use jiff::{Span, Timestamp, ToSpan, Unit, ZonedDateTime};

use super::{IfMissed, Job};

/// If a run cannot start within this time after its scheduled time, it was missed.
const MISSED_AFTER: Duration = Duration::from_mins(10);
/// Ten years.
const OFFSET_DAYS_MAX: f64 = 3_653.0;

/// Returns the run that is due now. `last` is the time of the run before it, or the time at which the
/// schedule was declared.
pub(super) fn due(job: &Job, last: Timestamp, now: Timestamp) -> DueRuns {
    let schedule = if job.is_stream() { None } else { job.cron() };
    let Some(schedule) = schedule else { return DueRuns::default() };
    let (latest, next) = schedule.last_and_next(now);
    let latest = latest.filter(|latest| *latest > last);
    let is_missed = |at: &Timestamp| now.duration_since(*at).unsigned_abs() > MISSED_AFTER;
    let run = latest.filter(|at| job.if_missed == IfMissed::Run || !is_missed(at));
    DueRuns { latest, run, next }
}

/// Reads the time that a caller wants a run for. A date means the job's first scheduled time on that day, or else the
/// start of the day, in the job's zone.
pub(super) fn time_for(job: &Job, text: &str) -> Option<Timestamp> {
    let on_day = |day: Date| {
        let start = day.to_zoned_datetime(job.zone()).ok()?.timestamp();
        let before = start.checked_sub(1.second()).ok()?;
        let scheduled =
            due(job, before, before).next.filter(|at| at.to_zoned_datetime(job.zone()).date() == day);
        Some(scheduled.unwrap_or(start))
    };
    let at = match Date::strptime("%Y-%m-%d", text) {
        Ok(day) => on_day(day)?,
        Err(_) => text.parse().ok()?,
    };
    // Fractions of a second are cut off, because rounding up could lead into the next day.
    let second = Timestamp::from_second(at.as_second()).ok()?;
    (1970..=9998).contains(&at.to_zoned_datetime(job.zone()).year()).then_some(second)
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct DueRuns {
    /// The last scheduled time, whether or not its run is to start.
    pub latest: Option<Timestamp>,
    /// The time of the run that is to start now.
    pub run: Option<Timestamp>,
    /// The next scheduled time.
    pub next: Option<Timestamp>,
}

/// Placeholders for the time of the run in addresses, each with its format.
const PLACEHOLDERS: [(&str, &str); 6] = [
    ("{date}", "%Y-%m-%d"),
    ("{yesterday}", "%Y-%m-%d"),
    ("{year}", "%Y"),
    ("{month}", "%m"),
    ("{day}", "%d"),
    ("{hour}", "%H"),
];

/// Fills the time of the run into the placeholders of an address.
pub(super) fn expand_placeholders(address: &str, at: &ZonedDateTime) -> String {
    let yesterday = at.checked_sub(1.day()).unwrap_or_else(|_| at.clone());
    PLACEHOLDERS.iter().filter(|(placeholder, _)| address.contains(placeholder)).fold(
        address.to_owned(),
        |address, (placeholder, time_format)| {
            let at = if *placeholder == "{yesterday}" { &yesterday } else { at };
            address.replace(placeholder, &at.strftime(time_format).to_string())
        },
    )
}

/// Parses `timeOffset`: whole hours, days or months, up to ten years.
pub(super) fn parse_offset(text: &str) -> Option<Span> {
    let is_valid = |span: &Span| {
        let below_hours = span.years(0).months(0).weeks(0).days(0).hours(0);
        let days = span.total((Unit::Day, Date::constant(2000, 1, 1)));
        below_hours.is_zero() && days.is_ok_and(|days| days.abs() <= OFFSET_DAYS_MAX)
    };
    text.parse().ok().filter(is_valid)
}

/// Whether the name of a placeholder is followed by a sign, as in `{date-1}`.
pub(super) fn has_arithmetic(text: &str) -> bool {
    let names = PLACEHOLDERS.iter().map(|(placeholder, _)| placeholder.trim_end_matches('}'));
    names.flat_map(|name| text.split(name).skip(1)).any(|rest| rest.trim_start().starts_with(['-', '+']))
}

/// Refuses unknown placeholders. The caller puts the field's name in front of the error text. Only braces around
/// letters count as a placeholder; others, as in `{1}`, are taken as part of a file name.
pub(super) fn check_placeholders(address: &str) -> Result<(), String> {
    let mut placeholders = address.match_indices('{').filter_map(|(begin, _)| {
        let end = begin + address[begin..].find('}')?;
        let name = &address[begin + 1..end];
        name.chars().all(char::is_alphabetic).then_some(&address[begin..=end])
    });
    match placeholders.find(|placeholder| !PLACEHOLDERS.iter().any(|(known, _)| known == placeholder)) {
        Some(placeholder) => {
            let known = PLACEHOLDERS.map(|(placeholder, _)| placeholder).join(", ");
            Err(format!("has {placeholder} in it, which is not a placeholder; the placeholders are {known}"))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::schedule::{Schedule, parse};
    use super::super::tests::job;
    use super::*;

    fn problem(expression: &str) -> Option<String> {
        Schedule { expression, zone: None }.check(at("2027-01-04T12:00:00Z")).err()
    }

    fn at(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    fn nightly(schedule: &str, zone: &str, if_missed: &str) -> Job {
        job(&format!(
            r#"{{"model": "churn", "from": "/in", "to": "/out/", "write": "append", "schedule": "{schedule}",
                "timeZone": "{zone}", "ifMissed": "{if_missed}"}}"#
        ))
    }

    #[test]
    fn a_time_comes_once_and_every_hour_has_its_own_whatever_the_clocks_do() {
        // Clocks go forward from two to three on 29 March 2026, and back from three to two on 25 October.
        for (schedule, begin, expected) in [
            (
                "30 2 * * *",
                "2026-03-28T00:00:00Z",
                &["2026-03-28T01:30:00Z", "2026-03-29T01:00:00Z", "2026-03-30T00:30:00Z"][..],
            ),
            (
                "30 2 * * *",
                "2026-10-24T00:00:00Z",
                &["2026-10-24T00:30:00Z", "2026-10-25T00:30:00Z", "2026-10-26T01:30:00Z"],
            ),
            (
                "30 2,14 * * *",
                "2026-03-28T14:00:00Z",
                &["2026-03-29T01:00:00Z", "2026-03-29T12:30:00Z", "2026-03-30T00:30:00Z"],
            ),
            (
                "30 2,14 * * *",
                "2026-10-24T14:00:00Z",
                &["2026-10-25T00:30:00Z", "2026-10-25T13:30:00Z", "2026-10-26T01:30:00Z"],
            ),
            (
                "*/20 2 * * *",
                "2026-10-25T00:00:00Z",
                &["2026-10-25T00:20:00Z", "2026-10-25T00:40:00Z", "2026-10-26T01:00:00Z"],
            ),
            (
                "30 * * * *",
                "2026-03-29T00:00:00Z",
                &["2026-03-29T00:30:00Z", "2026-03-29T01:30:00Z", "2026-03-29T02:30:00Z"],
            ),
            (
                "30 * * * *",
                "2026-10-25T00:00:00Z",
                &["2026-10-25T00:30:00Z", "2026-10-25T01:30:00Z", "2026-10-25T02:30:00Z"],
            ),
        ] {
            let job = nightly(schedule, "Europe/Berlin", "run");
            let mut last = at(begin);
            let mut next = None;
            let mut runs = Vec::new();
            // The leader checks every ten minutes.
            for minutes in (0..72 * 60).step_by(10) {
                let due = due(&job, last, at(begin) + minutes.minutes());
                if let Some(run) = due.run {
                    assert!(next.is_none_or(|next| next == run), "{schedule}: {next:?} was said");
                    runs.push(run.to_string());
                    last = run;
                }
                next = due.next;
            }
            assert_eq!(runs[..3], *expected, "{schedule}");
        }
    }

    #[test]
    fn of_several_that_were_missed_the_last_one_starts_or_none() {
        let last = at("2026-12-01T03:00:00Z");
        let now = at("2026-12-04T09:00:00Z");
        let missed = due(&nightly("0 3 * * *", "UTC", "run"), last, now);
        assert_eq!(missed.run, Some(at("2026-12-04T03:00:00Z")));
        assert_eq!(missed.next, Some(at("2026-12-05T03:00:00Z")));
        let skipped = due(&nightly("0 3 * * *", "UTC", "skip"), last, now);
        assert_eq!((skipped.run, skipped.latest), (None, missed.run));
        let in_time = due(&nightly("0 3 * * *", "UTC", "skip"), last, at("2026-12-04T03:00:02Z"));
        assert_eq!(in_time.run, missed.run);
    }

    #[test]
    fn the_time_of_a_run_stands_in_its_addresses() {
        let night =
            at("2026-03-01T02:00:00Z").to_zoned_datetime(jiff::tz::TimeZone::get("Europe/Berlin").unwrap());
        assert_eq!(
            expand_placeholders("s3://lake/{date}/{hour}/*.parquet", &night),
            "s3://lake/2026-03-01/03/*.parquet"
        );
        assert_eq!(
            expand_placeholders("/in/{year}/{month}/{day}/{yesterday}", &night),
            "/in/2026/03/01/2026-02-28"
        );
        assert_eq!(expand_placeholders("/in/{other}", &night), "/in/{other}");
    }

    #[test]
    fn a_word_that_names_no_time_is_refused() {
        let refused = check_placeholders("s3://lake/{date}/{dat}/").unwrap_err();
        assert_eq!(
            refused,
            "has {dat} in it, which is not a placeholder; the placeholders are {date}, {yesterday}, {year}, {month}, {day}, {hour}"
        );
        for address in ["/in/{date}/{hour}", "/in/{a1b2-c3}.csv", "/in/{", "/in/}{"] {
            assert_eq!(check_placeholders(address), Ok(()), "{address}");
        }
    }

    #[test]
    fn what_cron_does_not_know_is_refused_with_an_example() {
        let refused = parse("every night").unwrap_err();
        assert!(refused.starts_with("is 'every night' and must be a cron expression, such as `0 3 * * *`: "));
        assert_eq!(problem("0 0 30 2 *").unwrap(), "is '0 0 30 2 *', which matches no date");
        for schedule in ["@daily", "*/5 * * * MON-FRI", "0 0 29 2 *"] {
            assert_eq!(problem(schedule), None);
        }
    }

    #[test]
    fn a_schedule_that_misleads_is_refused_with_advice() {
        for (schedule, advice) in [
            ("0 0 3 * * * 2026", "correct its year"),
            ("0 3 */2 * MON", "such as 1-31/2"),
            ("0 3 5 * */2", "as in +MON"),
            ("0 0 3 ? * 2", "such as MON"),
            ("0 0 3 ? * 2-6 *", "such as MON"),
            ("0 3 * JANFEB *", "must be a cron expression"),
            ("0 3 * FRI *", "must be a cron expression"),
            ("0 3 * * SUN6", "must be a cron expression"),
        ] {
            assert!(problem(schedule).unwrap().contains(advice), "{schedule}");
        }
        for schedule in ["0 10 1-7 * MON", "0 0 3 * * ?", "0 0 3 * * 2", "0 3 */2 * *", "0 0 3 * * * 2030"] {
            assert_eq!(problem(schedule), None);
        }
        let friday = at("2027-02-26T12:00:00Z");
        let (_, next) = Schedule { expression: "0 3 L,LW * *", zone: None }.last_and_next(friday);
        assert_eq!(next, Some(at("2027-02-28T03:00:00Z")));
    }

    #[test]
    fn spellings_of_the_same_days_are_due_at_the_same_time() {
        let monday = at("2027-01-04T12:00:00Z");
        let next = |schedule: &str| due(&nightly(schedule, "UTC", "run"), monday, monday).next;
        for (schedule, expected) in [
            ("0 3 * * SUN-SUN", "2027-01-10T03:00:00Z"),
            ("0 3 * * MON-SUN", "2027-01-05T03:00:00Z"),
            ("0 3 */1 * FRI", "2027-01-08T03:00:00Z"),
            ("0 3 20 * */1", "2027-01-20T03:00:00Z"),
            ("0 3 L,LW 2 *", "2027-02-26T03:00:00Z"),
            ("0 0 3 ? * MON#2", "2027-01-11T03:00:00Z"),
            ("0 3 */2 * +MON", "2027-01-11T03:00:00Z"),
            ("0 3 1-31/2 * MON", "2027-01-05T03:00:00Z"),
            ("@monthly", "2027-02-01T00:00:00Z"),
        ] {
            assert_eq!(problem(schedule), None);
            assert_eq!(next(schedule), Some(at(expected)), "{schedule}");
        }
    }

    #[test]
    fn an_offset_moves_all_placeholders_in_the_jobs_zone() {
        for (at, offset, expected) in [
            ("2027-01-01T02:00:00Z", "-1d", "2026/12/31/03 2026-12-30"),
            ("2027-01-01T02:00:00Z", "-1mo", "2026/12/01/03 2026-11-30"),
            ("2027-03-31T01:00:00Z", "-1mo", "2027/02/28/03 2027-02-27"),
            // The clocks change on 28 March, which has 23 hours.
            ("2027-03-28T22:00:00Z", "-1d", "2027/03/28/00 2027-03-27"),
            ("2027-03-28T22:00:00Z", "-24h", "2027/03/27/23 2027-03-26"),
            ("2027-01-01T02:00:00Z", "+2h", "2027/01/01/05 2026-12-31"),
        ] {
            let fields = format!(r#""timeZone": "Europe/Berlin", "timeOffset": "{offset}""#);
            let job = super::super::tests::job(&format!(
                r#"{{"model": "m", "from": "/a/", "to": "/b/", {fields}}}"#
            ));
            let run = super::super::run::Run { at: at.to_owned(), ..Default::default() };
            assert_eq!(job.fill("{year}/{month}/{day}/{hour} {yesterday}", &run), expected, "{at} {offset}");
        }
        for offset in ["", "-1", "-1m", "-1.5h", "-1d 30s", "-11y", "121mo", "yesterday"] {
            assert!(parse_offset(offset).is_none(), "{offset}");
        }
    }
}
