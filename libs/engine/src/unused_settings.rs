//! Finds settings of a version that have no effect, because of its model or of another setting. The user who
//! pushes the version gets a note. Pure.

use starling_domain::models::{DeviceKind, InstanceMode, VersionSettings};

/// Names the settings without effect, and the reason. `batchable` says whether the axes of the model let
/// requests share runs.
pub(crate) fn notice(settings: &VersionSettings, batchable: bool) -> Option<String> {
    let waits = ("max_queue_delay", settings.max_queue_delay_micros > 0);
    let batch_settings = [("max_batch", settings.max_batch > 1), waits];
    if settings.batching_disabled {
        return without_effect(&batch_settings, "batching is disabled");
    }
    if !batchable {
        return without_effect(&batch_settings, "the axes of the model let no requests share runs");
    }
    // Local mode runs a model on the serving cores, so it does not apply to a version that requires a GPU.
    if settings.mode != InstanceMode::Local || settings.device == DeviceKind::Gpu {
        return None;
    }
    let instance_settings = [waits, ("threads", settings.threads > 1), ("instances", settings.instances > 1)];
    without_effect(&instance_settings, "with mode local a core runs what it has at once, on one thread")
}

fn without_effect(settings: &[(&str, bool)], because: &str) -> Option<String> {
    let set: Vec<&str> = settings.iter().filter(|(_, is_set)| *is_set).map(|(name, _)| *name).collect();
    (!set.is_empty()).then(|| format!("without effect: {}, because {because}", set.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_change_nothing_are_named_with_the_reason() {
        let silent = VersionSettings::default();
        let batches = VersionSettings { max_batch: 16, max_queue_delay_micros: 100_000, ..silent };
        let local = VersionSettings { mode: InstanceMode::Local, ..silent };
        for (settings, batchable, expected) in [
            (silent, false, None),
            (VersionSettings { max_batch: 1, ..silent }, false, None),
            (batches, true, None),
            (
                batches,
                false,
                Some("max_batch, max_queue_delay, because the axes of the model let no requests share runs"),
            ),
            (
                VersionSettings { batching_disabled: true, ..batches },
                true,
                Some("max_batch, max_queue_delay, because batching is disabled"),
            ),
            (VersionSettings { max_batch: 16, ..local }, true, None),
            (
                VersionSettings { max_queue_delay_micros: 50_000, threads: 4, ..local },
                true,
                Some("max_queue_delay, threads, because with mode local"),
            ),
            (VersionSettings { threads: 4, device: DeviceKind::Gpu, ..local }, true, None),
        ] {
            let message = notice(&settings, batchable);
            assert_eq!(message.is_some(), expected.is_some(), "{settings:?}: {message:?}");
            assert!(message.unwrap_or_default().contains(expected.unwrap_or_default()), "{settings:?}");
        }
    }
}
