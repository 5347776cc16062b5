//! `starling get`: lists models, nodes, routes and everything else in the cluster.

use clap::{Args, ValueEnum};
use itertools::Itertools;
use starling_api::client::connection::{admin, rollouts};
pub(crate) use starling_api::route_text::weights;
use starling_api::{rollout_text, route_text, version_settings};
use starling_domain::model_settings::kind_label;
use starling_proto::admin::{ListRequest, ListRolloutsRequest, Model, Node, Route, Version, VersionTraffic};
pub(crate) use starling_resources::percent::percent;
use starling_resources::signals::Signal;
use starling_resources::signals::usage::{ESTIMATE_NOTE, TotalUsage};

use super::decisions;
use crate::arguments::listing::{self, Listing};
use crate::output::{self, OutputFormat};
use crate::{CliError, resource};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  starling get models
  starling get versions digits -o json
  starling get alerts -o name")]
pub struct GetArgs {
    /// Kind of resource to list. The singular and KIND/NAME work too
    #[arg(value_parser = listing::any())]
    what: Listing,
    /// Only this resource. For versions, routes, rollouts and decisions, the name of their model
    #[arg(value_name = "NAME")]
    name: Option<String>,
    /// For decisions: only the one with this prediction id
    #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
    decision: String,
    /// For decisions: how many of the newest to list
    #[arg(long, value_name = "COUNT", default_value_t = 100)]
    limit: u32,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: ListFormat,
    /// Read the node's local state without a quorum. It may be out of date
    #[arg(long)]
    stale: bool,
    /// Keep printing changes. For contacts and the kinds listed after them
    #[arg(short, long)]
    watch: bool,
}

#[derive(Debug, Clone, Copy, Default, ValueEnum)]
enum ListFormat {
    /// A table
    #[default]
    Table,
    /// A table with more columns
    Wide,
    /// One JSON document
    Json,
    /// One YAML document
    Yaml,
    /// KIND/NAME on each line, as `describe` takes it
    Name,
}

pub async fn run(server: &str, args: GetArgs) -> Result<(), CliError> {
    if matches!(args.what, Listing::Nodes) && args.name.is_some() {
        return Err(CliError::Local("nodes do not belong to a model; try `starling get nodes`".into()));
    }

    let format = match args.output {
        ListFormat::Table => OutputFormat::Table,
        ListFormat::Wide => OutputFormat::Wide,
        ListFormat::Json => OutputFormat::Json,
        ListFormat::Yaml => OutputFormat::Yaml,
        ListFormat::Name => {
            return names(server, args).await?.iter().try_for_each(|it| output::print_line(it));
        }
    };

    if let Listing::Resources(kind) = args.what {
        resource::list(server, kind, args.name.clone(), format, args.stale).await?;
        return if args.watch { resource::watch(server, kind, args.name).await } else { Ok(()) };
    }
    if args.watch {
        return Err(CliError::Local(
            "--watch is for resources such as alerts and jobs; `starling events --follow` shows all changes"
                .into(),
        ));
    }

    let mut client = admin(server).await?;
    let request = ListRequest { model: args.name.unwrap_or_default(), stale: args.stale, with_usage: false };
    match args.what {
        Listing::Models => {
            let response = client.list_models(request).await?.into_inner();
            output::print(format, &response.models, MODEL_COLUMNS, |models| {
                models.iter().map(model_row).collect()
            })
        }
        Listing::Versions => {
            let response =
                client.list_versions(ListRequest { with_usage: !args.stale, ..request }).await?.into_inner();
            let wide = format == OutputFormat::Wide;
            let columns = if wide { VERSION_COLUMNS_WIDE } else { VERSION_COLUMNS };
            if matches!(format, OutputFormat::Json | OutputFormat::Yaml) {
                return output::print_document(format, &response.versions);
            }

            let rows = response.versions.iter().map(|version| version_row(version, wide)).collect();
            let has_estimates =
                response.versions.iter().any(|version| TotalUsage::from_nodes(&version.usage).is_estimate);
            let reasons: Vec<String> = response.versions.into_iter().map(|version| version.reason).collect();
            output::print_wrapped(&output::lines_with_reasons(columns, rows, &reasons))?;
            if has_estimates {
                output::note(ESTIMATE_NOTE);
            }
            Ok(())
        }
        Listing::Nodes => {
            let response = client.list_nodes(request).await?.into_inner();
            let wide = format == OutputFormat::Wide;
            let columns = if wide { NODE_COLUMNS_WIDE } else { NODE_COLUMNS };
            output::print(format, &response.nodes, columns, |nodes| {
                nodes.iter().map(|node| node_row(node, wide)).collect()
            })
        }
        Listing::Routes => {
            let response = client.list_routes(request).await?.into_inner();
            let wide = format == OutputFormat::Wide;
            let columns = if wide { ROUTE_COLUMNS_WIDE } else { ROUTE_COLUMNS };
            let rows = if wide { route_rows_wide } else { route_rows };
            output::print(format, &response.routes, columns, |routes| {
                routes.iter().flat_map(rows).collect()
            })?;
            if matches!(format, OutputFormat::Table | OutputFormat::Wide) {
                print_route_extras(&response.routes)?;
            }
            Ok(())
        }
        Listing::Rollouts => {
            crate::commands::releases::rollout::list(server, format, request.model, args.stale).await
        }
        Listing::Decisions => decisions::run(server, format, request.model, args.decision, args.limit).await,
        // Resources were listed above.
        Listing::Resources(_) => Ok(()),
    }
}

/// Returns the lines of `-o name`.
async fn names(server: &str, args: GetArgs) -> Result<Vec<String>, CliError> {
    let GetArgs { what, name, stale, watch, .. } = args;
    if watch {
        return Err(CliError::Local("-o name cannot be used with --watch".into()));
    }

    let request = ListRequest { model: name.clone().unwrap_or_default(), stale, with_usage: false };
    Ok(match what {
        Listing::Models => {
            let models = admin(server).await?.list_models(request).await?.into_inner().models;
            models.iter().map(|model| format!("model/{}", model.name)).collect()
        }
        Listing::Versions => {
            let versions = admin(server).await?.list_versions(request).await?.into_inner().versions;
            versions.iter().map(|version| format!("version/{}/{}", version.model, version.label)).collect()
        }
        Listing::Nodes => {
            let nodes = admin(server).await?.list_nodes(request).await?.into_inner().nodes;
            nodes.iter().map(|node| format!("node/{}", node.node_id)).collect()
        }
        Listing::Routes => {
            let routes = admin(server).await?.list_routes(request).await?.into_inner().routes;
            routes.iter().map(|route| format!("route/{}", route.model)).collect()
        }
        Listing::Rollouts => {
            let request = ListRolloutsRequest { model: request.model, stale };
            let found = rollouts(server).await?.list_rollouts(request).await?.into_inner().rollouts;
            found.iter().map(|rollout| format!("rollout/{}", rollout.name)).collect()
        }
        Listing::Resources(kind) => {
            let found = resource::one_or_all(server, kind, name, stale).await?;
            found.iter().map(|entry| format!("{}/{}", kind_label(kind.name), entry.name)).collect()
        }
        Listing::Decisions => {
            return Err(CliError::Local(
                "decisions have no names; -o json shows their prediction ids".into(),
            ));
        }
    })
}

const MODEL_COLUMNS: &[&str] = &["model", "versions", "route", "replicas"];

fn model_row(model: &Model) -> Vec<String> {
    let versions: Vec<&str> = model.versions.iter().map(|version| version.label.as_str()).collect();
    let route = model.route.as_ref().map_or_else(|| "none".to_owned(), |route| weights(&route.weights));
    vec![model.name.clone(), versions.join(", "), route, placement(model)]
}

/// The number of replicas, and the idle time after which the model scales to zero, if it does.
pub fn placement(model: &Model) -> String {
    let replicas = if model.replicas == 0 { "every node".to_owned() } else { model.replicas.to_string() };
    match model.idle_ms {
        0 => replicas,
        millis => {
            format!("{replicas}, 0 when idle for {}", starling_resources::duration::from_millis(millis))
        }
    }
}

const VERSION_COLUMNS: &[&str] = &["model", "version", "phase", "loaded on", "size", "cpu", "memory"];

const VERSION_COLUMNS_WIDE: &[&str] =
    &["model", "version", "ordinal", "phase", "loaded on", "size", "sha256", "settings", "cpu", "memory"];

fn version_row(version: &Version, wide: bool) -> Vec<String> {
    let mut row = vec![version.model.clone(), version.label.clone()];
    if wide {
        row.push(version.ordinal.to_string());
    }
    row.extend([
        version.phase.clone(),
        if version.idle { "idle".to_owned() } else { version.loaded_on.iter().join(",") },
        indicatif::HumanBytes(version.size_bytes).to_string(),
    ]);
    if wide {
        row.push(version.sha256.chars().take(12).collect());
        let settings = version_settings::describe(&version.settings.unwrap_or_default());
        row.push(if settings.is_empty() { "defaults".to_owned() } else { settings });
    }
    let usage = TotalUsage::from_nodes(&version.usage);
    row.extend([usage.cell(Signal::VersionCpu), usage.cell(Signal::VersionMemory)]);
    row
}

/// Also used by `cluster status`.
pub const NODE_COLUMNS: &[&str] = &["node", "role", "state", "applied", "version", "grpc"];

const NODE_COLUMNS_WIDE: &[&str] = &[
    "node",
    "role",
    "state",
    "applied",
    "version",
    "grpc",
    "rest",
    "peer",
    "metrics",
    "cpu",
    "memory",
    "disk free",
    "gpu",
    "gpu memory",
    "requests/s",
];

/// Returns the rows for [`NODE_COLUMNS`].
pub fn node_rows(nodes: &[Node]) -> Vec<Vec<String>> {
    nodes.iter().map(|node| node_row(node, false)).collect()
}

/// The role that tables show. It is more specific than the field `role`.
pub fn node_role(node: &Node) -> &str {
    match (node.leader, node.non_voting) {
        (true, _) => "leader",
        (false, true) => "non-voting",
        (false, false) => &node.role,
    }
}

fn node_row(node: &Node, wide: bool) -> Vec<String> {
    let role = node_role(node);
    let state = match (node.alive, node.draining) {
        (false, _) => "unreachable",
        (true, _) if !node.problem.is_empty() => "unhealthy",
        (true, true) => "draining",
        (true, false) => "alive",
    };
    let mut row = vec![
        node.node_id.to_string(),
        role.to_owned(),
        state.to_owned(),
        node.applied_index.to_string(),
        node.starling_version.clone(),
        // The address comes last, because it is long in Kubernetes.
        node.grpc_address.clone(),
    ];
    if wide {
        row.extend([&node.rest_address, &node.peer_address, &node.metrics_address].map(String::clone));
        let load = node.load.unwrap_or_default();
        let ratios = [load.cpu, load.memory, load.disk_free, load.gpu_utilization, load.gpu_memory];
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
        row.extend(ratios.map(|ratio| or_dash(ratio.map(|ratio| format!("{:.0}%", ratio * 100.0)))));
        row.push(or_dash(load.requests_per_second.map(|rate| format!("{rate:.1}"))));
    }
    row
}

const ROUTE_COLUMNS: &[&str] =
    &["model", "version", "weight", "requests", "errors", "wrong input", "rejected", "p99"];

const ROUTE_COLUMNS_WIDE: &[&str] = &[
    "model",
    "revision",
    "version",
    "weight",
    "requests",
    "errors",
    "wrong input",
    "rejected",
    "p50",
    "p99",
    "at revision",
    "owner",
];

/// Returns a row for each version that has a weight now or has served before.
fn route_rows(route: &Route) -> Vec<Vec<String>> {
    let with_traffic = route.traffic.iter().map(|traffic| traffic.version.as_str());
    let versions =
        with_traffic.chain(route.weights.iter().map(|weighted| weighted.version.as_str())).unique();
    let row = |version: &str| {
        let version_traffic = || route.traffic.iter().filter(move |traffic| traffic.version == version);
        let sum = |count: fn(&VersionTraffic) -> u64| version_traffic().map(count).sum::<u64>().to_string();
        // Latency percentiles of several route revisions cannot be added, so the newest is shown.
        let newest = version_traffic().rfind(|traffic| traffic.latency_p99_us > 0.0);
        vec![
            route.model.clone(),
            version.to_owned(),
            weight_of(route, version),
            sum(|traffic| traffic.requests),
            sum(|traffic| traffic.errors),
            sum(|traffic| traffic.wrong_input),
            sum(|traffic| traffic.turned_away),
            latency(newest.map_or(0.0, |traffic| traffic.latency_p99_us)),
        ]
    };
    versions.map(row).collect()
}

fn weight_of(route: &Route, version: &str) -> String {
    let weighted = route.weights.iter().find(|weighted| weighted.version == version);
    weighted.map_or_else(|| "0%".to_owned(), |weighted| percent(weighted.weight_ppm))
}

/// A version that has served no request has no latency.
fn latency(us: f64) -> String {
    if us > 0.0 { micros(us) } else { "-".to_owned() }
}

/// Returns a row for each version and route revision.
fn route_rows_wide(route: &Route) -> Vec<Vec<String>> {
    let leading_cells = |version: &str| {
        vec![route.model.clone(), route.epoch.to_string(), version.to_owned(), weight_of(route, version)]
    };
    let mut rows = Vec::new();
    for traffic in &route.traffic {
        let mut row = leading_cells(&traffic.version);
        row.extend([
            traffic.requests.to_string(),
            traffic.errors.to_string(),
            traffic.wrong_input.to_string(),
            traffic.turned_away.to_string(),
            latency(traffic.latency_p50_us),
            latency(traffic.latency_p99_us),
            traffic.epoch.to_string(),
            owner(route),
        ]);
        rows.push(row);
    }

    // Versions with a weight but no traffic yet get zero counts, and no latency or revision.
    for weighted in &route.weights {
        if route.traffic.iter().all(|traffic| traffic.version != weighted.version) {
            let mut row = leading_cells(&weighted.version);
            row.extend(["0", "0", "0", "0", "-", "-", "-"].map(String::from));
            row.push(owner(route));
            rows.push(row);
        }
    }

    rows
}

/// Prints owners, rules and shadows below the table.
fn print_route_extras(routes: &[Route]) -> Result<(), CliError> {
    for route in routes {
        if !route.owner.is_empty() {
            output::print_line(&format!("{}: rollout {} owns the weights", route.model, route.owner))?;
        }
        for line in route_text::lines(route) {
            output::print_line(&format!("{}: {line}", route.model))?;
        }
        for line in agreement_lines(route) {
            output::print_line(&format!("{}: {line}", route.model))?;
        }
        if route.traffic.iter().any(|traffic| traffic.errors > 0) {
            let model = &route.model;
            output::print_line(&format!(
                "{model}: `starling describe model {model}` shows why requests failed"
            ))?;
        }
    }
    Ok(())
}

/// Describes for each shadow how often its response was the same as the live one.
fn agreement_lines(route: &Route) -> Vec<String> {
    let line = |version: &str| {
        let version_traffic = route.shadow_traffic.iter().filter(|traffic| traffic.version == version);
        let (agreed, compared, errors) =
            version_traffic.fold((0, 0, 0), |(agreed, compared, errors), traffic| {
                (agreed + traffic.agreed, compared + traffic.compared, errors + traffic.errors)
            });
        let failed = if errors > 0 { format!("; {errors} failed") } else { String::new() };
        if compared == 0 {
            return format!("shadow {version} has no compared responses yet{failed}");
        }
        let share = rollout_text::rate(agreed as f64 / compared as f64);
        format!("shadow {version} agrees with the live version on {share} of {compared} requests{failed}")
    };
    route.shadows.iter().map(|shadow| line(&shadow.version)).collect()
}

/// Names the rollout that owns the weights.
fn owner(route: &Route) -> String {
    if route.owner.is_empty() { "-".to_owned() } else { format!("rollout {}", route.owner) }
}

/// Formats a time in µs or ms.
pub(crate) fn micros(micros: f64) -> String {
    if micros >= 1_000.0 { format!("{:.2} ms", micros / 1_000.0) } else { format!("{micros:.0} µs") }
}

#[cfg(test)]
mod tests {
    use starling_proto::admin::{NodeLoad, RouteShadow, ShadowTraffic, WeightedVersion};

    use super::*;
    use crate::output::table_lines;

    #[test]
    fn a_wide_row_has_the_load_of_the_node() {
        let load = NodeLoad {
            cpu: Some(0.254),
            disk_free: Some(0.04),
            requests_per_second: Some(12.34),
            ..NodeLoad::default()
        };
        let row = |load| node_row(&Node { load, ..Node::default() }, true)[9..].join(" ");
        assert_eq!(NODE_COLUMNS_WIDE[9..].join(" "), "cpu memory disk free gpu gpu memory requests/s");
        assert_eq!(row(Some(load)), "25% - 4% - - 12.3");
        assert_eq!(row(None), "- - - - - -");
    }

    #[test]
    fn a_shadow_is_listed_with_its_agreement() {
        let shadow = |version: &str| RouteShadow { version: version.into(), ..RouteShadow::default() };
        let copies = |agreed, errors| ShadowTraffic {
            version: "v2".into(),
            compared: 100,
            agreed,
            errors,
            ..ShadowTraffic::default()
        };
        let route = Route {
            shadows: vec![shadow("v2"), shadow("v3")],
            shadow_traffic: vec![copies(90, 0), copies(93, 2)],
            ..Route::default()
        };
        assert_eq!(
            agreement_lines(&route),
            [
                "shadow v2 agrees with the live version on 91.5% of 200 requests; 2 failed",
                "shadow v3 has no compared responses yet",
            ]
        );
    }

    #[test]
    fn a_version_has_one_row_whatever_epochs_it_served_in() {
        let traffic = |epoch, requests, latency_p99_us| VersionTraffic {
            version: "v1".into(),
            epoch,
            requests,
            errors: 1,
            wrong_input: 2,
            latency_p99_us,
            ..VersionTraffic::default()
        };
        let weight = |version: &str, weight_ppm| WeightedVersion { version: version.into(), weight_ppm };
        let route = Route {
            model: "digits".into(),
            weights: vec![weight("v1", 900_000), weight("v2", 100_000)],
            traffic: vec![traffic(7, 100, 900.0), traffic(12, 50, 0.0)],
            ..Route::default()
        };
        assert_eq!(
            table_lines(ROUTE_COLUMNS, route_rows(&route)),
            [
                "MODEL   VERSION  WEIGHT  REQUESTS  ERRORS  WRONG INPUT  REJECTED  P99",
                "digits  v1       90%     150       2       4            0         900 µs",
                "digits  v2       10%     0         0       0            0         -",
            ]
        );
    }
}
