//! Records which versions have crashed this node's process, and the cooldown before each is loaded again. The
//! first crash has no cooldown, because a version that fails for a single request is better than none. Each
//! further crash lengthens it, so that the node serves its other versions in between.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use starling_domain::Ordinal;
use starling_engine::VersionKey;
use starling_raft::atomic_file;

const CRASH_RETENTION: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum number of crashes that are remembered. Older ones are forgotten.
const CRASHES_MAX: usize = 1_000;
/// Number of crashes that cause no cooldown.
const CRASHES_WITHOUT_COOLDOWN: usize = 1;
/// The first cooldown. Each further crash doubles it, up to `COOLDOWN_MAX`.
const COOLDOWN_MIN: Duration = Duration::from_secs(30);
const COOLDOWN_MAX: Duration = Duration::from_secs(60 * 60);

/// A crash of the process: when it was noticed, the signal, and the version that was running.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Crash {
    /// Time since 1970.
    at: Duration,
    signal: u32,
    version: VersionKey,
}

/// Time until which a version is not loaded, with the reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Cooldown {
    pub(crate) until: Instant,
    pub(crate) reason: String,
}

/// Versions that are in a cooldown, because they crashed earlier processes of this node.
#[derive(Debug, Default)]
pub struct CrashHistory {
    cooldowns: BTreeMap<VersionKey, Cooldown>,
}

impl CrashHistory {
    /// Reads the file, and keeps in it only the crashes that still matter.
    pub(super) fn open(file: &Path) -> Self {
        let now = starling_timing::since_epoch();
        let text = std::fs::read_to_string(file).unwrap_or_default();
        let crashes = remembered(&text, now);
        // Log only the new crashes. Their lines had no time yet, so they were given `now`.
        for crash in crashes.iter().filter(|crash| crash.at == now) {
            tracing::error!(
                model = %crash.version.model, version = %crash.version.ordinal, signal = signal_name(crash.signal),
                "this node's process was ended by a version that it ran"
            );
        }
        if !text.is_empty() {
            let kept: String = crashes.iter().map(Crash::to_line).collect();
            if let Err(error) = atomic_file::replace(file, |mut file| file.write_all(kept.as_bytes())) {
                tracing::warn!(%error, file = %file.display(), "the list of crashes cannot be written");
            }
        }
        Self { cooldowns: cooldowns(&crashes, now, Instant::now()) }
    }

    /// Returns the cooldown of a version that must not be loaded now; else `None`.
    pub(crate) fn cooldown(&self, version: &VersionKey, now: Instant) -> Option<&Cooldown> {
        self.cooldowns.get(version).filter(|cooldown| cooldown.until > now)
    }
}

impl Crash {
    /// Parses a line as the signal handler writes it, `SIGNAL MODEL ORDINAL`, or with the time before it. A
    /// crash without a time has just happened.
    fn parse(line: &str, now: Duration) -> Option<Self> {
        let mut fields: Vec<&str> = line.split(' ').collect();
        let at = match fields.len() {
            3 => now,
            4 => Duration::from_secs(fields.remove(0).parse().ok()?),
            _ => return None,
        };
        let ordinal = Ordinal::new(fields[2].parse().ok()?);
        let version = VersionKey { model: fields[1].parse().ok()?, ordinal };
        Some(Self { at, signal: fields[0].parse().ok()?, version })
    }

    fn to_line(&self) -> String {
        let VersionKey { model, ordinal } = &self.version;
        format!("{} {} {model} {ordinal}\n", self.at.as_secs(), self.signal)
    }
}

/// Returns the crashes that still matter, the oldest first. If the time of a crash is in the future, the
/// clock was set back, and the crash counts as just now.
fn remembered(text: &str, now: Duration) -> Vec<Crash> {
    let mut crashes: Vec<Crash> = text.lines().filter_map(|line| Crash::parse(line, now)).collect();
    crashes.retain(|crash| now.saturating_sub(crash.at) < CRASH_RETENTION);
    let too_many = crashes.len().saturating_sub(CRASHES_MAX);
    crashes.split_off(too_many)
}

fn cooldowns(crashes: &[Crash], now: Duration, instant: Instant) -> BTreeMap<VersionKey, Cooldown> {
    let mut by_version: BTreeMap<&VersionKey, Vec<&Crash>> = BTreeMap::new();
    for crash in crashes {
        by_version.entry(&crash.version).or_default().push(crash);
    }
    let cooldown_of = |(version, crashes): (&VersionKey, Vec<&Crash>)| {
        let last = crashes.last()?;
        let remaining = cooldown_after(crashes.len()).checked_sub(now.saturating_sub(last.at))?;
        let reason = format!(
            "it has ended the process of this node {} times within a day, the last time by {}; it is tried again later",
            crashes.len(),
            signal_name(last.signal)
        );
        Some((version.clone(), Cooldown { until: instant + remaining, reason }))
    };
    by_version.into_iter().filter_map(cooldown_of).collect()
}

fn cooldown_after(crashes: usize) -> Duration {
    let Some(doublings) = crashes.checked_sub(CRASHES_WITHOUT_COOLDOWN + 1) else { return Duration::ZERO };
    COOLDOWN_MIN.saturating_mul(1 << doublings.min(16)).min(COOLDOWN_MAX)
}

fn signal_name(signal: u32) -> &'static str {
    match i32::try_from(signal) {
        Ok(libc::SIGSEGV) => "SIGSEGV",
        Ok(libc::SIGBUS) => "SIGBUS",
        Ok(libc::SIGILL) => "SIGILL",
        Ok(libc::SIGFPE) => "SIGFPE",
        Ok(libc::SIGABRT) => "SIGABRT",
        _ => "a signal",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 60 * 60;
    const NOW: Duration = Duration::from_secs(1_000 * HOUR);

    fn version(model: &str, ordinal: u64) -> VersionKey {
        VersionKey { model: model.parse().unwrap(), ordinal: Ordinal::new(ordinal) }
    }

    /// The cooldown of version 3 of `digits`, in seconds.
    fn rest_seconds(text: &str) -> Option<u64> {
        let instant = Instant::now();
        let cooldowns = cooldowns(&remembered(text, NOW), NOW, instant);
        cooldowns
            .get(&version("digits", 3))
            .map(|cooldown| (cooldown.until - instant).as_secs())
            .filter(|left| *left > 0)
    }

    #[test]
    fn the_second_crash_within_a_day_makes_a_version_rest_and_each_further_one_for_twice_as_long() {
        assert_eq!(rest_seconds(""), None);
        assert_eq!(rest_seconds("11 digits 3\n"), None);
        assert_eq!(rest_seconds("11 digits 3\n11 digits 4\n11 other 3\n"), None);
        assert_eq!(rest_seconds("11 digits 3\n11 digits 3\n"), Some(30));
        assert_eq!(rest_seconds(&"6 digits 3\n".repeat(4)), Some(120));
        assert_eq!(rest_seconds(&"6 digits 3\n".repeat(100)), Some(HOUR));
    }

    #[test]
    fn what_has_passed_of_a_rest_and_what_is_older_than_a_day_does_not_count() {
        let at = |hours: f64| NOW.as_secs() - (hours * HOUR as f64) as u64;
        let line = |hours: f64| format!("{} 11 digits 3\n", at(hours));
        assert_eq!(rest_seconds(&format!("{}11 digits 3\n", line(23.0))), Some(30));
        assert_eq!(rest_seconds(&format!("{}11 digits 3\n", line(25.0))), None);
        assert_eq!(rest_seconds(&line(0.5).repeat(100)), Some(HOUR / 2));
        assert_eq!(rest_seconds(&line(1.5).repeat(100)), None);
        assert_eq!(rest_seconds(&line(-9.0).repeat(2)), Some(30), "the clock was set back");
    }

    #[test]
    fn a_file_is_read_with_what_is_damaged_in_it_and_keeps_when_each_crash_was() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("crashes");
        assert!(CrashHistory::open(&file).cooldowns.is_empty());
        assert!(!file.exists());
        std::fs::write(&file, "8 digits 3\n11 dig\n8 digits 3\n1 11 digits 3\n").unwrap();
        let history = CrashHistory::open(&file);
        let cooldown = history.cooldown(&version("digits", 3), Instant::now()).unwrap();
        assert_eq!(
            cooldown.reason,
            "it has ended the process of this node 2 times within a day, the last time by SIGFPE; it is tried again later"
        );
        assert_eq!(history.cooldown(&version("digits", 3), cooldown.until), None);
        let kept = std::fs::read_to_string(&file).unwrap();
        let lines: Vec<Vec<&str>> = kept.lines().map(|line| line.split(' ').collect()).collect();
        assert_eq!(lines.len(), 2);
        assert!(lines.iter().all(|line| line.len() == 4 && line[1..] == ["8", "digits", "3"]), "{kept}");
    }
}
