//! Decides once, at load, whether a version runs locally (on the thread that received the request) or on dedicated
//! threads, from the times measured then. A moving average of runs would make the decision flip, because the same
//! model takes ten times as long for a large batch as for one row.

use std::time::Duration;

use starling_domain::models::{InstanceMode, VersionSettings};

use crate::scheduling::batch_size::SHORT_RUN;

/// A row that takes longer would block the other requests on its core for too long. The limit is far above
/// the time of a model of a few megabytes, so that such a model stays local even if other machines on the
/// same host evict its weights from the caches.
const ROW_TIME_MAX: Duration = Duration::from_micros(500);
/// Largest size of all sessions together. They share the caches of the serving cores with the weights of
/// other models.
const BYTES_OF_ALL_SESSIONS_MAX: u64 = 256 << 20;

/// Where the requests of a version run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// On the core that received them.
    Local,
    /// On separate threads.
    Dedicated,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct ModeInput {
    /// Time of the best run of one row; `None` if it could not be measured.
    pub one_row: Option<Duration>,
    /// Time of the best run with as many rows as a core would run together.
    pub full_batch: Option<Duration>,
    /// Memory of the model in the native engine, or else the size of its files.
    pub model_bytes: u64,
    /// All cores share one session instead of having one each.
    pub shared: bool,
    /// Number of data-plane cores; 0 if there is no data plane.
    pub cores: usize,
    /// The sessions run on a GPU.
    pub on_gpu: bool,
}

pub(crate) fn choose(settings: &VersionSettings, facts: ModeInput) -> Mode {
    let can_be_local = facts.cores > 0 && !facts.on_gpu;
    let local = match settings.mode {
        InstanceMode::Dedicated => false,
        InstanceMode::Local => can_be_local,
        InstanceMode::Auto => can_be_local && settings_suit_core(settings) && is_small_and_fast(facts),
    };
    if local { Mode::Local } else { Mode::Dedicated }
}

/// Whether the settings suit a core, which runs one batch at a time, without delay and without priority
/// classes. More threads, several instances or batches that wait need dedicated instances.
fn settings_suit_core(settings: &VersionSettings) -> bool {
    settings.threads <= 1
        && settings.instances <= 1
        && settings.max_queue_delay_micros == 0
        && settings.priority_levels <= 1
}

fn is_small_and_fast(facts: ModeInput) -> bool {
    let fast = facts.one_row.is_some_and(|time| time <= ROW_TIME_MAX)
        && facts.full_batch.is_some_and(|time| time <= SHORT_RUN);
    let sessions = if facts.shared { 1 } else { facts.cores as u64 };
    fast && facts.model_bytes.saturating_mul(sessions) <= BYTES_OF_ALL_SESSIONS_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    const TINY: ModeInput = ModeInput {
        one_row: Some(Duration::from_micros(3)),
        full_batch: Some(Duration::from_micros(5)),
        model_bytes: 3_000,
        shared: false,
        cores: 2,
        on_gpu: false,
    };

    fn auto(facts: ModeInput) -> Mode {
        choose(&VersionSettings::default(), facts)
    }

    #[test]
    fn a_small_fast_model_is_local() {
        assert_eq!(auto(TINY), Mode::Local);
        let mlp = ModeInput {
            one_row: Some(Duration::from_micros(84)),
            full_batch: Some(Duration::from_micros(123)),
            model_bytes: 6_400_000,
            ..TINY
        };
        assert_eq!(auto(mlp), Mode::Local);
    }

    #[test]
    fn a_slow_row_or_a_slow_batch_is_dedicated() {
        let slow_row = ModeInput { one_row: Some(Duration::from_micros(501)), ..TINY };
        assert_eq!(auto(slow_row), Mode::Dedicated);
        let slow_batch = ModeInput { full_batch: Some(Duration::from_micros(2_001)), ..TINY };
        assert_eq!(auto(slow_batch), Mode::Dedicated);
    }

    #[test]
    fn what_could_not_be_measured_is_dedicated() {
        assert_eq!(auto(ModeInput { one_row: None, ..TINY }), Mode::Dedicated);
        assert_eq!(auto(ModeInput { full_batch: None, ..TINY }), Mode::Dedicated);
    }

    #[test]
    fn the_size_counts_once_per_session() {
        let hundred_megabytes = ModeInput { model_bytes: 100 << 20, ..TINY };
        assert_eq!(auto(hundred_megabytes), Mode::Local);
        assert_eq!(auto(ModeInput { cores: 64, ..hundred_megabytes }), Mode::Dedicated);
        assert_eq!(auto(ModeInput { cores: 64, shared: true, ..hundred_megabytes }), Mode::Local);
    }

    #[test]
    fn the_setting_has_the_last_word() {
        let slow = ModeInput { one_row: Some(Duration::from_millis(9)), ..TINY };
        let local = VersionSettings { mode: InstanceMode::Local, ..VersionSettings::default() };
        assert_eq!(choose(&local, slow), Mode::Local);
        let dedicated = VersionSettings { mode: InstanceMode::Dedicated, ..VersionSettings::default() };
        assert_eq!(choose(&dedicated, TINY), Mode::Dedicated);
    }

    #[test]
    fn without_cores_or_on_a_graphics_processor_there_is_no_local() {
        let local = VersionSettings { mode: InstanceMode::Local, ..VersionSettings::default() };
        assert_eq!(choose(&local, ModeInput { cores: 0, ..TINY }), Mode::Dedicated);
        assert_eq!(choose(&local, ModeInput { on_gpu: true, ..TINY }), Mode::Dedicated);
    }

    #[test]
    fn settings_that_only_dedicated_instances_honour_make_it_dedicated() {
        let settings = VersionSettings::default();
        for settings in [
            VersionSettings { threads: 2, ..settings },
            VersionSettings { instances: 2, ..settings },
            VersionSettings { max_queue_delay_micros: 100, ..settings },
            VersionSettings { priority_levels: 2, ..settings },
        ] {
            assert_eq!(choose(&settings, TINY), Mode::Dedicated, "{settings:?}");
        }
    }
}
