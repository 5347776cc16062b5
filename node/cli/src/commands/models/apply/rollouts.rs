//! Starts the rollouts of manifests. If the cluster already has a rollout of that name, it is left alone, and
//! the output explains how to run it again.

use std::time::Duration;

use starling_api::client::connection::{Channel, admin, new_request_id, rollouts};
use starling_api::rollout_wire::{is_plan_of, spec_to_wire};
use starling_proto::admin::rollouts_client::RolloutsClient;
use starling_proto::admin::{
    DryRunRolloutRequest, GetRolloutRequest, ListRequest, Rollout, RolloutEnding, RolloutSpec,
    StartRolloutRequest,
};

use super::manifest::ModelManifest;
use super::rollout::{RolloutManifest, VersionChoice, fit_to_level};
use crate::commands::operations::cluster::feature_level;
use crate::commands::releases::rollout::{dry_run_lines, label_advice, outcome_name, warn_of};
use crate::commands::releases::route::set_fence;
use crate::wait_ready::wait_until_ready;
use crate::{CliError, output};

/// 100% of the traffic, in parts per million.
const TOTAL_PPM: u32 = 1_000_000;

/// Shows what each rollout would do, without starting it. With `again`, a finished rollout would run again.
pub async fn dry_run(server: &str, manifests: &[RolloutManifest], again: bool) -> Result<(), CliError> {
    let mut client = rollouts(server).await?;
    for manifest in manifests {
        let manifest = &for_cluster(server, manifest).await?;
        let name = manifest.name.to_string();
        let request = DryRunRolloutRequest {
            name: name.clone(),
            spec: Some(spec(manifest)),
            again,
            ..DryRunRolloutRequest::default()
        };
        let answer = client.dry_run_rollout(request).await?.into_inner();
        if answer.changes_nothing {
            let existing = find_rollout(&mut client, &name).await?.unwrap_or_default();
            output::print_line(&unchanged_line(&existing, "nothing would change"))?;
            continue;
        }
        let advice = label_advice(server, &answer.spec.clone().unwrap_or_default()).await?;
        output::print_line(&[dry_run_lines(&name, &answer), advice].concat().join("\n"))?;
    }
    Ok(())
}

/// The manifest without gates that the cluster cannot evaluate yet.
async fn for_cluster(server: &str, manifest: &RolloutManifest) -> Result<RolloutManifest, CliError> {
    let mut manifest = manifest.clone();
    if let Some(note) = fit_to_level(&mut manifest.spec, feature_level(server).await?) {
        output::note(&format!("rollout {}: {note}", manifest.name));
    }
    Ok(manifest)
}

/// Returns `None` if the rollout was never started or has been forgotten.
async fn find_rollout(client: &mut RolloutsClient<Channel>, name: &str) -> Result<Option<Rollout>, CliError> {
    let request = GetRolloutRequest { name: name.to_owned(), stale: true };
    match client.get_rollout(request).await {
        Ok(existing) => Ok(Some(existing.into_inner())),
        Err(status) if status.code() == tonic::Code::NotFound => Ok(None),
        Err(status) => Err(status.into()),
    }
}

/// Names a rollout of `manifests` that applying the model's route would undo. For example, the model's manifest still
/// sends 100% to v1, while the rollout is moving, or has moved, the traffic from v1 to v2.
pub async fn superseding(
    server: &str,
    manifests: &[RolloutManifest],
    model: &ModelManifest,
) -> Result<Option<String>, CliError> {
    let Some([(only_version, percent)]) = model.route.as_deref() else { return Ok(None) };
    if percent.ppm() != TOTAL_PPM {
        return Ok(None);
    }
    let mut client = rollouts(server).await?;
    for manifest in manifests.iter().filter(|manifest| manifest.spec.model.as_str() == model.name) {
        let existing = find_rollout(&mut client, manifest.name.as_str()).await?;
        let started_with =
            |existing: &Rollout| existing.before.iter().any(|before| before.version == *only_version);
        let is_running_or_promoted =
            |existing: &Rollout| matches!(existing.ending(), RolloutEnding::None | RolloutEnding::Promoted);
        let supersedes = |existing: &Rollout| {
            is_running_or_promoted(existing) && has_plan(existing, spec(manifest)) && started_with(existing)
        };
        if existing.as_ref().is_some_and(supersedes) {
            return Ok(Some(manifest.name.to_string()));
        }
    }
    Ok(None)
}

/// Whether the rollout was started with this plan. A plan that names no `from` version matches any.
fn has_plan(existing: &Rollout, plan: RolloutSpec) -> bool {
    let Some(spec) = &existing.spec else { return false };
    let from = if plan.from.is_empty() { spec.from.clone() } else { plan.from.clone() };
    is_plan_of(RolloutSpec { from, ..plan }, spec)
}

/// Starts each rollout as soon as its versions are ready.
pub async fn apply(server: &str, manifests: &[RolloutManifest], timeout: Duration) -> Result<(), CliError> {
    for manifest in manifests {
        if find_rollout(&mut rollouts(server).await?, manifest.name.as_str()).await?.is_none() {
            wait_for_versions(server, manifest, timeout).await?;
        }
        start(server, manifest, false).await?;
    }
    Ok(())
}

/// Waits for versions that are still loading. Missing versions are skipped here, because the start refuses
/// them.
async fn wait_for_versions(
    server: &str,
    manifest: &RolloutManifest,
    timeout: Duration,
) -> Result<(), CliError> {
    let model = manifest.spec.model.as_str();
    let mut client = admin(server).await?;
    let request = ListRequest { model: model.to_owned(), ..Default::default() };
    let versions = client.list_versions(request).await?.into_inner().versions;
    for named in named_versions(manifest) {
        if versions.iter().any(|version| version.label == named || version.ordinal.to_string() == named) {
            wait_until_ready(&mut client, model, &named, timeout).await?;
        }
    }
    Ok(())
}

/// Longest wait until every node knows of a route's fence (atomic traffic switch).
const FENCE_TIMEOUT: Duration = Duration::from_secs(120);

pub async fn start(server: &str, manifest: &RolloutManifest, again: bool) -> Result<(), CliError> {
    let manifest = &for_cluster(server, manifest).await?;
    let name = manifest.name.to_string();
    let mut client = rollouts(server).await?;
    if let Some(when_cut_off) = manifest.fence
        && would_start(&mut client, manifest, again).await?
    {
        let model = manifest.spec.model.as_str();
        set_fence(&admin(server).await?, model, when_cut_off, FENCE_TIMEOUT).await?;
    }
    let request = StartRolloutRequest {
        name: name.clone(),
        spec: Some(spec(manifest)),
        again,
        request_id: new_request_id(),
    };
    let answer = client.start_rollout(request).await?.into_inner();
    warn_of(&name, &answer);
    if answer.changed {
        return output::print_done(&format!(
            "rollout {name}: started (log index {}); `starling rollout watch {name}` shows it",
            answer.log_index
        ));
    }
    let request = GetRolloutRequest { name, stale: true };
    let existing = client.get_rollout(request).await?.into_inner();
    output::print_done(&unchanged_line(&existing, "nothing changed"))
}

/// Whether a start would change anything. If the start would be refused, returns the error, so that the caller
/// does not set a fence for a rollout that cannot start.
async fn would_start(
    client: &mut RolloutsClient<Channel>,
    manifest: &RolloutManifest,
    again: bool,
) -> Result<bool, CliError> {
    let name = manifest.name.to_string();
    let request =
        DryRunRolloutRequest { name, spec: Some(spec(manifest)), again, ..DryRunRolloutRequest::default() };
    Ok(!client.dry_run_rollout(request).await?.into_inner().changes_nothing)
}

fn unchanged_line(existing: &Rollout, outcome: &str) -> String {
    let name = &existing.name;
    if existing.ending() == RolloutEnding::None {
        return format!("rollout {name}: {outcome}, it is under way");
    }
    format!(
        "rollout {name}: {outcome}, it has finished ({}); to run it again, rename it or use `starling rollout start -f FILE --again`",
        outcome_name(existing.ending())
    )
}

fn spec(manifest: &RolloutManifest) -> RolloutSpec {
    let name = |version: &VersionChoice| version.as_ref().map(ToString::to_string).unwrap_or_default();
    spec_to_wire(&manifest.spec, name)
}

fn named_versions(manifest: &RolloutManifest) -> Vec<String> {
    let spec = &manifest.spec;
    let arms = spec.arms().iter().map(|arm| &arm.version);
    let named = arms.chain(spec.candidate()).chain([&spec.from]).flatten();
    named.map(ToString::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_that_ran_is_the_same_where_the_stable_version_is_not_named() {
        let plan = |from: &str, model: &str| RolloutSpec {
            from: from.into(),
            model: model.into(),
            ..RolloutSpec::default()
        };
        let ran = Rollout {
            spec: Some(plan("v1", "digits")),
            ending: RolloutEnding::Promoted.into(),
            ..Rollout::default()
        };
        assert!(has_plan(&ran, plan("", "digits")));
        assert!(has_plan(&ran, plan("v1", "digits")));
        assert!(!has_plan(&ran, plan("v2", "digits")));
        assert!(!has_plan(&ran, plan("", "other")));

        let defaults = super::super::rollout::default_gates();
        let mut gates = Vec::from_iter(defaults.iter().map(starling_api::rollout_wire::gate_to_wire));
        assert!(has_plan(&ran, RolloutSpec { gates: gates.clone(), ..plan("", "digits") }));
        gates[0].min_samples += 1;
        assert!(!has_plan(&ran, RolloutSpec { gates, ..plan("", "digits") }));
    }

    #[test]
    fn applying_a_finished_rollout_explains_how_to_run_it_again() {
        let existing =
            |ending: RolloutEnding| Rollout { name: "r".into(), ending: ending.into(), ..Rollout::default() };
        assert_eq!(
            unchanged_line(&existing(RolloutEnding::RolledBack), "nothing changed"),
            "rollout r: nothing changed, it has finished (rolled back); to run it again, rename it or use `starling rollout start -f FILE --again`"
        );
        assert_eq!(
            unchanged_line(&existing(RolloutEnding::None), "nothing would change"),
            "rollout r: nothing would change, it is under way"
        );
    }
}
