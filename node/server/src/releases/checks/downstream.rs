//! Describes how a version of an upstream model affects the models whose inputs are bound to it.

use std::collections::BTreeSet;

use starling_control::upstream::{Use, team_of, uses_of};
use starling_domain::rollouts::spec::Strategy;
use starling_domain::{Command, Model, RolloutCommand, State, Version};

/// Says for each binding that follows the route of `model` why the version cannot serve it.
pub(super) fn misfits(state: &State, model: &Model, version: &Version) -> Vec<String> {
    let name = model.name.as_str();
    let describe = |it: Use<'_>| {
        let misfit = it.misfit(state, version)?;
        let downstream = it.downstream.name.as_str();
        let user = if is_in_sight(state, name, downstream) {
            format!("model '{downstream}'")
        } else {
            "another team's model".into()
        };
        Some(format!(
            "input '{}' of {user} is this model's '{}', but {misfit}; keep the output with --map-output, or change the binding first",
            it.input, it.binding.output?
        ))
    };
    uses_of(state, name).into_iter().filter(|it| it.binding.version.is_none()).filter_map(describe).collect()
}

/// Names the models whose inputs a rollout changes.
pub(super) fn rollout_notice(state: &State, model: &Model, command: &Command) -> Option<String> {
    let name = model.name.as_str();
    let following =
        Vec::from_iter(uses_of(state, name).into_iter().filter(|it| it.binding.version.is_none()));
    following.first()?;
    let names =
        names_or_count(downstream_names(&following), |downstream| is_in_sight(state, name, downstream));
    let needs_rewards = matches!(command, Command::Rollout(RolloutCommand::Start { spec, .. })
        if matches!(spec.strategy, Strategy::AbTest(_) | Strategy::Bandit(_)));
    let rewards = if needs_rewards {
        "; their calls need rewards too, for the ids in the header x-starling-upstream"
    } else {
        ""
    };
    Some(format!(
        "this changes an input of the downstream models {}, whose quality no gate checks{rewards}",
        names.join(", ")
    ))
}

pub(crate) fn names_or_count(models: Vec<String>, is_visible: impl Fn(&str) -> bool) -> Vec<String> {
    let (mut names, hidden): (Vec<_>, Vec<_>) =
        BTreeSet::from_iter(models).into_iter().partition(|it| is_visible(it));
    names.extend((!hidden.is_empty()).then(|| format!("{} of other teams", hidden.len())));
    names
}

pub(crate) fn downstream_names(uses: &[Use<'_>]) -> Vec<String> {
    uses.iter().map(|it| it.downstream.name.to_string()).collect()
}

/// Whether everybody who may release `upstream` may see the name of `downstream`.
fn is_in_sight(state: &State, upstream: &str, downstream: &str) -> bool {
    team_of(state, upstream).is_none_or(|team| Some(team) == team_of(state, downstream))
}
