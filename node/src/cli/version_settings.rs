//! Settings of a version, as flags of `starling model push` and in words.

use clap::{Args, ValueEnum};
use starling_domain::models::{PRIORITY_LEVELS_MAX, QUEUE_TIMEOUT_MICROS_MAX};
use starling_proto::admin::{BatchingSettings, DeviceKind, InstanceMode, VersionSettings};

use super::duration;
use starling_node::config::{format_bytes, parse_bytes};
use starling_node::version_limits;

/// The settings that are part of a version's identity.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Version settings (fixed once pushed; different settings need a new label)")]
pub struct SettingsArgs {
    /// Maximum rows per batch, up to 65536. A value above 1 also declares that rows do not affect each other's
    /// predictions, which custom Python code needs to be batched; default: measured when the version is loaded
    #[arg(long, value_name = "ROWS", default_value_t = 0, hide_default_value = true)]
    max_batch: u32,
    /// How long a batch may wait for more rows, such as 500us or 2ms, at most 1s. Like --max-batch, it
    /// declares that rows are independent; default: no waiting
    #[arg(long, value_name = "DURATION", value_parser = duration::micros)]
    max_queue_delay: Option<u64>,
    /// The same in microseconds
    #[arg(long, hide = true, conflicts_with = "max_queue_delay")]
    max_queue_delay_us: Option<u64>,
    /// Turn dynamic batching off
    #[arg(long)]
    no_batching: bool,
    /// Whether a request with more rows than a batch is split or rejected; refuse needs --max-batch
    #[arg(long, value_enum, default_value_t)]
    oversize: OversizeWord,
    /// Which threads run the model
    #[arg(long, value_enum, default_value_t)]
    mode: ModeWord,
    /// Kind of device that runs the model
    #[arg(long, value_enum, default_value_t)]
    device: DeviceWord,
    /// Instances per device, at most 64; default: two where they share one session (on the CPU, with
    /// more than one core), else one
    #[arg(long, value_name = "COUNT", default_value_t = 0, hide_default_value = true)]
    instances: u32,
    /// Intra-op threads per session, at most 256; default: one
    #[arg(long, value_name = "COUNT", default_value_t = 0, hide_default_value = true)]
    threads: u32,
    /// Let intra-op threads spin while they wait: costs cores, saves microseconds
    #[arg(long)]
    spinning: bool,
    /// Maximum number of queued requests; default: the node's max_queue
    #[arg(long, value_name = "COUNT", default_value_t = 0, hide_default_value = true)]
    max_queue: u32,
    /// How long a request without its own timeout may be queued, such as 250ms, at most a day; default: its
    /// deadline
    #[arg(long, value_name = "DURATION", value_parser = duration::micros)]
    queue_timeout: Option<u64>,
    /// Time limit for one model call, such as 10s; default: the node's max_run_time
    #[arg(long, value_name = "DURATION", value_parser = duration::micros)]
    max_run_time: Option<u64>,
    /// Priority classes, 1 the most urgent, at most 64; default: one class
    #[arg(long, value_name = "COUNT", default_value_t = 0, hide_default_value = true)]
    priority_levels: u32,
    /// Priority of requests that do not set one; default: the least urgent
    #[arg(long, value_name = "LEVEL", default_value_t = 0, hide_default_value = true)]
    default_priority_level: u32,
    /// Memory limit for each process of a Python model, such as 2GiB; default: no limit
    #[arg(long, value_name = "SIZE", value_parser = size)]
    max_memory: Option<u64>,
    /// Leave the starling_ parameters out of responses
    #[arg(long)]
    quiet: bool,
}

fn size(text: &str) -> Result<u64, String> {
    parse_bytes(text).ok_or_else(|| format!("'{text}' is not a size such as 512MiB or 2GiB"))
}

/// Where the sessions of a version run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum ModeWord {
    /// Measured when it is loaded
    #[default]
    Auto,
    /// On every core of the data plane
    Local,
    /// On a thread of its own for each instance
    Dedicated,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum DeviceWord {
    /// Every device of the node
    #[default]
    Any,
    /// The processors
    Cpu,
    /// The graphics processors; a node without one cannot load it
    Gpu,
}

/// Treatment of requests with more rows than one run may have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum OversizeWord {
    /// It runs in parts
    #[default]
    Split,
    /// It is refused
    Refuse,
}

impl From<ModeWord> for InstanceMode {
    fn from(word: ModeWord) -> Self {
        match word {
            ModeWord::Auto => Self::Auto,
            ModeWord::Local => Self::Local,
            ModeWord::Dedicated => Self::Dedicated,
        }
    }
}

impl From<DeviceWord> for DeviceKind {
    fn from(word: DeviceWord) -> Self {
        match word {
            DeviceWord::Any => Self::Any,
            DeviceWord::Cpu => Self::Cpu,
            DeviceWord::Gpu => Self::Gpu,
        }
    }
}

impl SettingsArgs {
    /// Converts the flags to the form on the wire. Returns an error if they contradict each other.
    pub fn settings(&self) -> Result<VersionSettings, String> {
        let settings = VersionSettings {
            batching: Some(BatchingSettings {
                max_batch: self.max_batch,
                max_queue_delay_us: self.max_queue_delay.or(self.max_queue_delay_us).unwrap_or_default(),
                disabled: self.no_batching,
                refuse_oversize: self.oversize == OversizeWord::Refuse,
            }),
            instances: self.instances,
            max_queue: self.max_queue,
            max_run_time_ms: self.max_run_time.unwrap_or_default().div_ceil(1_000),
            threads: self.threads,
            spinning: self.spinning,
            mode: InstanceMode::from(self.mode).into(),
            device: DeviceKind::from(self.device).into(),
            priority_levels: self.priority_levels,
            default_priority_level: self.default_priority_level,
            queue_timeout_us: self.queue_timeout.unwrap_or_default(),
            quiet: self.quiet,
            max_memory_bytes: self.max_memory.unwrap_or_default(),
        };
        check_new(&settings).map(|()| settings)
    }
}

/// Checks before an upload what the cluster would refuse for a new version.
pub fn check_new(settings: &VersionSettings) -> Result<(), String> {
    check(settings)?;
    version_limits::check(settings).map_err(|refused| refused.to_string())
}

/// Checks the limits that have always held, even for old versions.
pub fn check(settings: &VersionSettings) -> Result<(), String> {
    let VersionSettings { priority_levels, default_priority_level, queue_timeout_us, .. } = *settings;
    if priority_levels > PRIORITY_LEVELS_MAX {
        return Err(format!("{priority_levels} priority levels are more than {PRIORITY_LEVELS_MAX}"));
    }
    if default_priority_level > priority_levels.max(1) {
        return Err(format!(
            "the default priority level is {default_priority_level}, of {} levels",
            priority_levels.max(1)
        ));
    }
    if queue_timeout_us > QUEUE_TIMEOUT_MICROS_MAX {
        return Err(format!(
            "the queue timeout is {}, at most {} is possible",
            duration::from_micros(queue_timeout_us),
            duration::from_micros(QUEUE_TIMEOUT_MICROS_MAX)
        ));
    }
    Ok(())
}

/// Whether two versions have the same settings. Absent batching settings are equal to empty ones.
pub fn are_same(one: &VersionSettings, other: &VersionSettings) -> bool {
    let whole = |settings: &VersionSettings| VersionSettings {
        batching: Some(settings.batching.unwrap_or_default()),
        ..*settings
    };
    whole(one) == whole(other)
}

/// Describes the settings that differ from the defaults, in the words of a manifest:
/// `maxBatch 32, mode local`. Empty if none differ.
pub fn describe(settings: &VersionSettings) -> String {
    let batching = settings.batching.unwrap_or_default();
    let mut facts: Vec<String> = Vec::new();
    let mut fact = |differs: bool, text: String| {
        if differs {
            facts.push(text);
        }
    };
    let duration = duration::from_micros;
    fact(batching.max_batch > 0, format!("maxBatch {}", batching.max_batch));
    fact(batching.max_queue_delay_us > 0, format!("maxQueueDelay {}", duration(batching.max_queue_delay_us)));
    fact(batching.disabled, "no batching".to_owned());
    fact(batching.refuse_oversize, "oversize refuse".to_owned());
    fact(settings.mode() != InstanceMode::Auto, format!("mode {}", word(settings.mode().as_str_name())));
    fact(settings.device() != DeviceKind::Any, format!("device {}", word(settings.device().as_str_name())));
    fact(settings.instances > 0, format!("instances {}", settings.instances));
    fact(settings.threads > 0, format!("threads {}", settings.threads));
    fact(settings.spinning, "spinning".to_owned());
    fact(settings.max_queue > 0, format!("maxQueue {}", settings.max_queue));
    fact(settings.queue_timeout_us > 0, format!("queueTimeout {}", duration(settings.queue_timeout_us)));
    fact(settings.max_run_time_ms > 0, format!("maxRunTime {}", duration(settings.max_run_time_ms * 1_000)));
    fact(settings.priority_levels > 0, format!("priorities {}", settings.priority_levels));
    fact(
        settings.default_priority_level > 0,
        format!("default priority {}", settings.default_priority_level),
    );
    fact(settings.max_memory_bytes > 0, format!("maxMemory {}", format_bytes(settings.max_memory_bytes)));
    fact(settings.quiet, "quiet".to_owned());
    facts.join(", ")
}

/// Converts `INSTANCE_MODE_LOCAL` to `local`.
fn word(name: &str) -> String {
    name.rsplit('_').next().unwrap_or(name).to_lowercase()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        settings: SettingsArgs,
    }

    fn settings(line: &str) -> Result<VersionSettings, String> {
        let words = std::iter::once("push").chain(line.split_whitespace());
        Line::try_parse_from(words).map_err(|error| error.to_string())?.settings.settings()
    }

    #[test]
    fn every_flag_becomes_its_setting() {
        let line = "--max-batch 32 --max-queue-delay 2ms --oversize refuse --mode local --device cpu \
                    --instances 2 --threads 3 --spinning --max-queue 7 --queue-timeout 250ms \
                    --max-run-time 10s --priority-levels 3 --default-priority-level 2 --max-memory 2GiB --quiet";
        let expected = VersionSettings {
            batching: Some(BatchingSettings {
                max_batch: 32,
                max_queue_delay_us: 2_000,
                disabled: false,
                refuse_oversize: true,
            }),
            instances: 2,
            max_queue: 7,
            max_run_time_ms: 10_000,
            threads: 3,
            spinning: true,
            mode: InstanceMode::Local.into(),
            device: DeviceKind::Cpu.into(),
            priority_levels: 3,
            default_priority_level: 2,
            queue_timeout_us: 250_000,
            quiet: true,
            max_memory_bytes: 2 << 30,
        };
        assert_eq!(settings(line), Ok(expected));
        assert_eq!(
            describe(&expected),
            "maxBatch 32, maxQueueDelay 2ms, oversize refuse, mode local, device cpu, instances 2, \
             threads 3, spinning, maxQueue 7, queueTimeout 250ms, maxRunTime 10s, priorities 3, \
             default priority 2, maxMemory 2GiB, quiet"
        );
        assert!(settings("--no-batching").unwrap().batching.unwrap().disabled);
    }

    #[test]
    fn without_flags_nothing_is_set() {
        let defaults =
            VersionSettings { batching: Some(BatchingSettings::default()), ..VersionSettings::default() };
        assert_eq!(settings(""), Ok(defaults));
        assert_eq!(describe(&defaults), "");
    }

    #[test]
    fn typing_mistakes_are_answered_with_what_was_meant() {
        for (line, expected) in [
            ("--mode locl", "a similar value exists: 'local'"),
            ("--devise gpu", "a similar argument exists: '--device'"),
            ("--max-run-time soon", "'soon' is not a duration"),
            ("--priority-levels 65", "more than 64"),
            ("--max-memory 2G", "'2G' is not a size such as 512MiB or 2GiB"),
            ("--max-memory 2", "(--max-memory) is 2B; at least 64MiB is needed"),
            ("--priority-levels 3 --default-priority-level 4", "is 4, of 3 levels"),
            ("--default-priority-level 2", "is 2, of 1 levels"),
            ("--queue-timeout 25h", "at most 86400s is possible"),
            ("--instances 100000", "(--instances) is 100000; at most 64 is possible"),
            ("--max-queue-delay 20s", "(--max-queue-delay) is 20s; at most 1s is possible"),
            ("--oversize refuse", "(--max-batch)"),
        ] {
            let reason = settings(line).unwrap_err();
            assert!(reason.contains(expected), "{reason} should contain {expected}");
        }
    }
}
