//! The button "Roll back". The server chooses the version, and this file the weights.

use jiff::SignedDuration;
use maud::{Html, html};
use starling_api::rollback::LOST;
use starling_api::route_text;
use starling_proto::admin::{Finding, Model, Rollback, Version, WeightedVersion};

use super::history::{ModelHistory, RouteChange, labelled};
use super::route::{WEIGHT, change_command, describe_split};
use crate::action::PageAction;
use crate::formatting::{count_with_noun, weight};
use crate::parts::message;
use crate::subject;
use crate::view::{PageContext, encoded};

/// A split between several versions counts as stable once it has lasted this long. A shorter one is treated as a
/// step of a manual canary.
const SPLIT_STABLE_AFTER: SignedDuration = SignedDuration::from_hours(1);

/// Returns the last earlier split that gave `target` traffic, if a rollback should restore all of it. `changes` has
/// the newest first.
fn lasting_split(
    changes: &[RouteChange],
    target: u64,
    is_healthy: impl Fn(u64) -> bool,
) -> Option<&RouteChange> {
    let newest = changes.first()?.weights.iter().map(|(ordinal, _)| *ordinal).max()?;
    let mut pairs = changes.iter().zip(&changes[1..]);
    let (successor, split) =
        pairs.find(|(_, split)| split.weights.iter().any(|(ordinal, _)| *ordinal == target))?;
    let is_restorable = !split.is_rollout_step
        && successor.at.duration_since(split.at) >= SPLIT_STABLE_AFTER
        && split.weights.iter().all(|(ordinal, _)| *ordinal < newest && is_healthy(*ordinal));
    is_restorable.then_some(split)
}

fn target_weights(model: &Model, target: &Rollback, past: &ModelHistory) -> Vec<WeightedVersion> {
    let is_healthy = |ordinal| {
        let version = model.versions.iter().find(|version| version.ordinal == ordinal);
        version.is_some_and(|version| !is_lost(version) && !target.failing.contains(&version.label))
    };
    let version = model.versions.iter().find(|version| version.label == target.version);
    version
        .and_then(|version| lasting_split(&past.changes, version.ordinal, is_healthy))
        .and_then(|split| labelled(&split.weights, model))
        .unwrap_or_else(|| vec![WeightedVersion { version: target.version.clone(), weight_ppm: 1_000_000 }])
}

/// Whether the version can no longer be loaded.
fn is_lost(version: &Version) -> bool {
    let all_have_failed =
        !version.missing_on.is_empty() && version.missing_on.iter().all(|it| !it.reason.is_empty());
    version.phase == "failed" || (version.loaded_on.is_empty() && all_have_failed)
}

/// Offers to roll back, or explains why that is not possible. `None` if the model has only ever had one version, or
/// if a rollout controls the route.
pub(super) fn offer(
    model: &Model,
    past: &ModelHistory,
    findings: &[Finding],
    view: &PageContext,
) -> Option<Html> {
    let route = model.route.as_ref().filter(|route| route.owner.is_empty())?;
    let refusal = |text: &str| html! { span.soft.small.long { (message(text)) } };
    let Some(target) = &model.rollback else {
        let reason = "No rollback: the other versions fail, were withdrawn or deleted, or never had traffic.";
        return (model.versions.len() > 1 || past.changes.len() > 1).then(|| refusal(reason));
    };
    if target.availability == LOST {
        return Some(refusal(&format!("No rollback to {}: {}.", target.version, target.reason)));
    }

    let weights = target_weights(model, target, past);
    let labels = Vec::from_iter(weights.iter().map(|one| one.version.as_str()));
    let fields = weights
        .iter()
        .map(|one| format!("{WEIGHT}{}={}", encoded(&one.version), encoded(&weight(one.weight_ppm))));

    let warning = subject::warning(findings, &model.name, &labels);
    let loses_traffic =
        |label: &str| !labels.contains(&label) && route.weights.iter().any(|it| it.version == label);
    let rules = route_text::remaining_rules(route, loses_traffic)
        .map(|rules| format!("After the rollback, {rules}."));
    let versions = model.versions.iter().filter(|version| labels.contains(&version.label.as_str()));
    let loaded = match versions.map(|version| version.loaded_on.len()).min().unwrap_or_default() {
        0 => "The target has to be loaded first, which may take a while.".to_owned(),
        nodes => format!("The target is still loaded on {}.", count_with_noun(nodes, "node")),
    };
    let timing = "Every node applies the change within a second. Requests in progress are completed.";
    let effect = [warning.as_deref(), rules.as_deref(), Some(loaded.as_str()), Some(timing)];

    let target_split = describe_split(&weights);
    let action = PageAction {
        id: "back".to_owned(),
        call: "SetRoute",
        to: format!("{}?{}", view.link(&["models", &model.name, "route"]), Vec::from_iter(fields).join("&")),
        button: &format!("Roll back to {target_split}"),
        class: if warning.is_some() { "" } else { "main" },
        question: format!("Roll back from {} to {target_split}?", describe_split(&route.weights)),
        effect: &Vec::from_iter(effect.into_iter().flatten()).join(" "),
        command: change_command(&model.name, &weights),
        seen: Some(("epoch", route.epoch)),
    };
    Some(action.offer(view))
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    /// Reads a history from old to new. Each word has the versions of a split, which lasted for a minute. `h`
    /// makes that two hours, and `s` marks the step of a rollout.
    fn restored(history: &str, failing: &[u64]) -> Option<String> {
        let mut at = Timestamp::UNIX_EPOCH;
        let change = |word: &str| {
            let weights = word.chars().filter_map(|digit| Some((digit.to_digit(10)?.into(), 1))).collect();
            let change = RouteChange { at, weights, is_rollout_step: word.contains('s') };
            at += SignedDuration::from_mins(if word.contains('h') { 120 } else { 1 });
            change
        };
        let mut changes: Vec<RouteChange> = history.split(' ').map(change).collect();
        changes.reverse();
        let split = lasting_split(&changes, 1, |ordinal| !failing.contains(&ordinal))?;
        Some(split.weights.iter().map(|(ordinal, _)| ordinal.to_string()).collect())
    }

    #[test]
    fn only_a_lasting_and_healthy_manual_split_is_restored() {
        for (history, failing, expected) in [
            ("1", &[][..], None),
            ("1 12h 3", &[], Some("12")),
            ("1 12h 3", &[2], None),
            ("1 12 3", &[], None),
            ("1 12h 2", &[], None),
            ("1 12h 1 3", &[], None),
            ("1 12h 12 2", &[], None),
            ("1 12hs 3", &[], None),
            ("1 12hs 13s 3", &[], None),
        ] {
            assert_eq!(
                restored(history, failing).as_deref(),
                expected,
                "{history}, of which {failing:?} fail"
            );
        }
    }
}
