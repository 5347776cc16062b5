//! Detects a release that would leave out the live version's steps, such as its scaler or its threshold. Steps are
//! never inherited, because they were fitted together with the old model.

use serde_json::{Map, Value};
use starling_engine::bundle::{STEPS_OPTION, THRESHOLD_STEP, is_keyword_step};

/// The steps in the options of a version.
pub(super) fn steps_in(options: &Map<String, Value>) -> Vec<&str> {
    let steps = options.get(STEPS_OPTION).and_then(Value::as_array);
    steps.into_iter().flatten().filter_map(Value::as_str).collect()
}

/// Returns the reason to refuse the candidate. `is_complete` means that it is known to need no preprocessing.
pub(super) fn refusal(live: &[&str], candidate: &[&str], is_complete: bool) -> Option<String> {
    let is_threshold = |step: &&&str| step.starts_with(THRESHOLD_STEP);
    let files = |steps: &[&str]| steps.iter().filter(|step| !is_keyword_step(step)).count();
    if files(live) > 1 && files(candidate) <= 1 && !is_complete {
        return Some(format!(
            "the live version has the steps {}, and the new model is only one. Name all of its steps in their order. \
             If it needs no others, add `--sample-predictions FILE` to show that, or `--default-settings`",
            live.join(", ")
        ));
    }
    if candidate.iter().any(|step| is_threshold(&step)) {
        return None;
    }
    let threshold = live.iter().find(is_threshold)?;
    Some(format!(
        "the live version has the step `{threshold}`, which a release does not inherit. Add it or another threshold \
         after the model, also in Python. For none, add `--default-settings`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_candidate_that_loses_a_kind_of_step_is_refused() {
        let scaled = ["scaler.pkl", "imputer.pkl", "old.pkl"];
        assert!(refusal(&scaled, &[], false).is_some());
        assert!(refusal(&scaled, &["dense", "new.pkl"], false).is_some());
        assert_eq!(refusal(&scaled, &["scaler.pkl", "new.pkl"], false), None);
        assert_eq!(refusal(&scaled, &[], true), None);
        assert_eq!(refusal(&["all.pkl#model"], &[], false), None);

        let with_threshold = ["old.pkl", "threshold=0.3"];
        assert!(refusal(&with_threshold, &[], true).is_some_and(|it| it.contains("`threshold=0.3`")));
        assert_eq!(refusal(&with_threshold, &["new.pkl", "threshold=0.5"], false), None);
    }
}
