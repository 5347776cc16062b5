//! Carries out the plan of `starling apply` for one model step by step, and prints each result.

use std::time::Duration;

use starling_api::client::connection::{Channel, new_request_id};
use starling_api::route_text;
use starling_proto::admin::admin_client::AdminClient;
use starling_proto::admin::{
    ConfigureRouteRequest, ListRequest, RouteRule, RouteRules, RouteShadow, RouteShadows,
    SetPlacementRequest, SetRouteRequest,
};
use starling_resources::duration::from_millis;
use starling_resources::percent::Percent;

use super::super::model;
use super::captured_names::NameCheck;
use super::manifest::ModelManifest;
use super::plan::{ApplyPlan, ApplyStep};
use super::{ApplyArgs, diff};
use crate::commands::releases::route::{print_notice, set_fence, wire_weights};
use crate::wait_ready::wait_until_ready;
use crate::{CliError, fenced_write, output};

/// Stops at the first failure. Applying the manifest again continues from there.
pub async fn execute(
    client: &mut AdminClient<Channel>,
    manifest: &ModelManifest,
    plan: &ApplyPlan,
    names: &NameCheck<'_>,
    args: &ApplyArgs,
) -> Result<(), CliError> {
    let timeout = args.timeout;
    let name = &manifest.name;
    let pushed = plan.steps.iter().rev().find_map(|step| match step {
        ApplyStep::Push { label, .. } => Some(label),
        _ => None,
    });
    for step in &plan.steps {
        match step {
            ApplyStep::Push { position, label } => {
                let Some(desired) = manifest.versions.get(*position) else { continue };
                let response =
                    model::upload(client, name, label, desired.settings, &desired.artifact, &desired.notes)
                        .await?;
                output::print_done(&format!("model {name}: pushed {label} (ordinal {})", response.ordinal))?;
                if pushed == Some(label) {
                    names.after_pushes(client, name, label, timeout).await?;
                }
            }
            ApplyStep::SetPlacement { replicas, idle_millis } => {
                let request = SetPlacementRequest {
                    model: name.clone(),
                    replicas: *replicas,
                    idle_ms: *idle_millis,
                    request_id: new_request_id(),
                };
                client.set_placement(request).await?;
                let nodes = client.list_nodes(ListRequest::default()).await?.into_inner().nodes.len();
                output::print_done(&format!("model {name}: {}", placement(*replicas, nodes)))?;
                if let Some(idle_millis) = idle_millis {
                    output::print_done(&format!("model {name}: {}", idle_time(*idle_millis)))?;
                }
            }
            ApplyStep::SetFence(fence) => {
                // The fence (atomic traffic switch) is part of the route, which exists once the first version is ready.
                if let Some(first) = manifest.versions.first() {
                    wait_until_ready(client, name, &first.label, timeout).await?;
                }
                set_fence(client, name, *fence, timeout).await?;
                output::print_done(&format!("model {name}: has {}", route_text::fence(*fence)))?;
            }
            ApplyStep::SetRoute(weights) => set_route(client, name, weights, args.force, timeout).await?,
            ApplyStep::Configure { rules, shadows } => {
                configure_route(client, name, rules.as_deref(), shadows.as_deref(), timeout).await?
            }
        }
    }

    for version in &manifest.versions {
        version.notes.report_if_ignored(client, name, &version.label).await?;
    }

    if args.wait {
        for version in &manifest.versions {
            wait_until_ready(client, name, &version.label, timeout).await?;
        }
    }

    if let Some(label) = pushed
        && manifest.route.is_none()
    {
        model::print_traffic_hint(client, name, label).await?;
    }

    let kept = diff::kept_line(plan);
    let result = match (plan.steps.is_empty(), manifest.lists_versions) {
        (false, _) => "done",
        (true, true) => "nothing changed",
        (true, false) => "versions and traffic split unchanged",
    };
    output::print_done(&format!("model {name}: {result}{kept}"))
}

async fn set_route(
    client: &mut AdminClient<Channel>,
    name: &str,
    weights: &[(String, Percent)],
    force: bool,
    timeout: Duration,
) -> Result<(), CliError> {
    for (version, percent) in weights {
        if percent.ppm() > 0 {
            wait_until_ready(client, name, version, timeout).await?;
        }
    }

    let request = SetRouteRequest {
        model: name.to_owned(),
        weights: wire_weights(weights),
        request_id: new_request_id(),
        expected_epoch: 0,
        force,
        allow_unavailable: false,
    };
    let response = fenced_write::write(client, name, timeout, |mut client| {
        let request = request.clone();
        async move { client.set_route(request).await }
    });

    let response = response.await?;
    print_notice(name, &response);
    let split: Vec<String> =
        weights.iter().map(|(version, percent)| format!("{version}={percent}")).collect();
    let split = split.join(" ");
    output::print_done(&format!("model {name}: route is {split} (revision {})", response.log_index))
}

async fn configure_route(
    client: &mut AdminClient<Channel>,
    name: &str,
    rules: Option<&[RouteRule]>,
    shadows: Option<&[RouteShadow]>,
    timeout: Duration,
) -> Result<(), CliError> {
    let named = rules.into_iter().flatten().map(|rule| &rule.version);
    for version in named.chain(shadows.into_iter().flatten().map(|shadow| &shadow.version)) {
        wait_until_ready(client, name, version, timeout).await?;
    }

    let request = ConfigureRouteRequest {
        model: name.to_owned(),
        rules: rules.map(|rules| RouteRules { rules: rules.to_vec() }),
        shadows: shadows.map(|shadows| RouteShadows { shadows: shadows.to_vec() }),
        request_id: new_request_id(),
        expected_epoch: 0,
    };
    let response = fenced_write::write(client, name, timeout, |mut client| {
        let request = request.clone();
        async move { client.configure_route(request).await }
    });

    let response = response.await?;
    print_notice(name, &response);
    let count = |what: &str, count: Option<usize>| {
        count.map(|count| format!("{count} {what}{}", if count == 1 { "" } else { "s" }))
    };
    let set: Vec<String> = [count("rule", rules.map(<[_]>::len)), count("shadow", shadows.map(<[_]>::len))]
        .into_iter()
        .flatten()
        .collect();
    let set = set.join(" and ");
    output::print_done(&format!("model {name}: route has {set} (revision {})", response.log_index))
}

fn idle_time(idle_millis: u64) -> String {
    match idle_millis {
        0 => "versions stay loaded".to_owned(),
        _ => format!("a version is unloaded after {} without requests", from_millis(idle_millis)),
    }
}

/// Describes a placement in a cluster of `nodes` nodes.
fn placement(replicas: u32, nodes: usize) -> String {
    match replicas {
        0 => "placed on every node".to_owned(),
        1 => "placed on 1 node".to_owned(),
        wanted if wanted as usize > nodes => format!("wanted on {wanted} nodes; the cluster has {nodes}"),
        wanted => format!("placed on {wanted} nodes"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_placement_promises_no_more_nodes_than_there_are() {
        for (replicas, nodes, expected) in [
            (0, 3, "placed on every node"),
            (1, 3, "placed on 1 node"),
            (3, 3, "placed on 3 nodes"),
            (9, 3, "wanted on 9 nodes; the cluster has 3"),
        ] {
            assert_eq!(placement(replicas, nodes), expected);
        }
    }
}
