//! Decides whether rows of different callers may share a call of a Python model. Pure.
//!
//! A trial on a few rows can show that code mixes rows, but never that it does not: `predict` may sort, group or fill
//! them. So the model's process reports whether the model may mix rows (`starling_runner/loaders/independence.py`), and
//! only the version's settings can overrule that. The decision is made whenever the model is loaded, and is not stored,
//! so it also applies to versions that earlier releases have registered as batchable.

use starling_domain::models::VersionSettings;

/// Maximum number of rows in one call that the settings allow; `None` if they declare nothing about batches.
pub fn declared_rows(settings: &VersionSettings) -> Option<u32> {
    // 0 means that a setting is not set. A queue delay alone turns batching on without a row limit.
    match (settings.max_batch, settings.max_queue_delay_micros) {
        _ if settings.batching_disabled => None,
        (0, 0) => None,
        (0, _) => Some(u32::MAX),
        (rows, _) => Some(rows),
    }
}

/// Explains why requests are not batched and how to change that. `may_mix_rows` is the reason why rows may affect
/// each other. Returns `None` without such a reason, or if the settings turn batching on or off.
pub fn notice(may_mix_rows: Option<&str>, settings: &VersionSettings) -> Option<String> {
    let reason = may_mix_rows?;
    if settings.batching_disabled || declared_rows(settings).is_some() {
        return None;
    }
    Some(format!(
        "requests are not batched, because {reason}. If a prediction never depends on the other rows or on their order, push the model with --max-batch 64 (maxBatch in a manifest) to turn batching on"
    ))
}

/// The short form of [`notice`] for a push, which completes "for more speed,". `is_code` is set for a `model.py`.
pub(crate) fn advice(is_code: bool, is_stateless: bool) -> &'static str {
    match (is_code, is_stateless) {
        (true, false) => {
            "set `stateless = True` and `independent_rows = True` in model.py, if they are true of your code"
        }
        (true, true) => "set `independent_rows = True` in model.py, if that is true of your code",
        (false, _) => "push it with --max-batch 64, if a prediction never depends on the other rows",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_doubtful_model_is_batched_only_as_far_as_its_settings_declare() {
        let silent = VersionSettings::default();
        let sized = VersionSettings { max_batch: 8, ..silent };
        for (settings, rows, has_notice) in [
            (silent, None, true),
            (sized, Some(8), false),
            (VersionSettings { max_batch: 1, ..silent }, Some(1), false),
            (VersionSettings { max_queue_delay_micros: 500, ..silent }, Some(u32::MAX), false),
            (VersionSettings { batching_disabled: true, ..sized }, None, false),
        ] {
            assert_eq!(declared_rows(&settings), rows, "{settings:?}");
            assert_eq!(notice(Some("it is code"), &settings).is_some(), has_notice, "{settings:?}");
            assert_eq!(notice(None, &settings), None);
        }
    }
}
