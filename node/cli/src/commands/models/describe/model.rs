//! Describes a model: its inputs and outputs, an example request, its recent metrics, and which nodes have or
//! lack its versions.

use serde::Serialize;
use starling_api::client::connection::admin;
use starling_api::client::credentials::UserAuth;
use starling_api::example_request::{Example, SnippetTarget, Snippets, offered_fields, tensor};
use starling_api::{rollback, route_text, version_settings};
use starling_engine::outputs::output_classes;
use starling_monitoring::inference_log::{Capture, unmatched_names};
use starling_proto::admin::series_request::About;
use starling_proto::admin::{
    GetResourceRequest, ListErrorsRequest, ListRequest, Model, Node, Origin, Provenance, RequestError,
    RequestSchemaRequest, SeriesResponse, Tensor, Version,
};
use starling_resources::Kind;
use starling_resources::document::spec;
use starling_serving::request_schema::{Presence, RequestField, RequestSchema};

use super::super::get::{percent, placement};
use super::super::{captured_names, output_meaning};
use super::example_request::{self, ExampleSource};
use super::{plots, signals};
use crate::CliError;
use crate::output::{self, OutputFormat};
use crate::resource::resources;

/// The output of `-o json`.
#[derive(Serialize)]
struct Described<'a> {
    model: &'a Model,
    /// The label of the version that is described.
    version: &'a str,
    series: SeriesResponse,
}

const ERRORS_DISPLAYED_MAX: usize = 5;

/// Describes the version `wanted`, or the one that gets the most requests.
pub async fn describe(
    server: &str,
    name: &str,
    wanted: Option<&str>,
    only_example: bool,
    format: Option<OutputFormat>,
) -> Result<(), CliError> {
    let mut client = admin(server).await?;
    let request = ListRequest { model: name.to_owned(), ..Default::default() };
    let models = client.list_models(request).await?.into_inner().models;
    let model =
        models.into_iter().next().ok_or_else(|| CliError::No(format!("there is no model '{name}'")))?;
    let version = match wanted {
        None => main_version(&model),
        Some(wanted) => Some(find_version(&model, name, wanted)?),
    };
    let Some(version) = version else {
        return output::print_line(&format!("model {name} has no versions; `starling model push` adds one"));
    };
    if only_example {
        let ExampleSource { schema, sample, .. } =
            example_request::fetch(server, version, wanted.is_some()).await?;
        return output::print_line(&Example::from_response(&schema, sample).for_commands().to_string());
    }
    let series = plots::fetch(server, About::Model(name.to_owned())).await;
    if let Some(format @ (OutputFormat::Json | OutputFormat::Yaml)) = format {
        let described = Described { model: &model, version: &version.label, series };
        return output::print_document(format, &described);
    }

    let nodes = client.list_nodes(ListRequest::default()).await?.into_inner().nodes;
    let version_prefix = if wanted.is_some() { "version" } else { "as served by version" };
    let mut lines = vec![format!("model {name}, {version_prefix} {}", version.label)];
    lines.extend(usage_sections(server, name, version, wanted.is_some(), &nodes).await?);

    match wanted {
        None => {
            lines.extend(section("versions", version_table(&model).into_iter()));
            if model.replicas > 0 || model.idle_ms > 0 {
                lines.extend(section("replicas", std::iter::once(placement(&model))));
            }
            if let Some(route) = &model.route {
                let route_lines = route_text::lines(route);
                lines.extend(section("route", route_lines.into_iter()));
            }
            let rollback_lines =
                model.rollback.iter().flat_map(|it| [rollback::summary(it), rollback::command(name, it)]);
            lines.extend(section("rollback", rollback_lines));
            lines.extend(section("capture", unknown_field_warnings(server, &model).await.into_iter()));
        }
        Some(_) => lines.extend(section("version", facts(&model, version).into_iter())),
    }

    let visible = if wanted.is_some() { std::slice::from_ref(version) } else { &model.versions[..] };
    let only_version = wanted.is_some().then_some(version);
    lines.extend(section("quality", output_meaning::lines(server, name, visible).await.into_iter()));
    lines.extend(section("engine", engine_lines(&model, only_version).into_iter()));
    lines.extend(section("batching", batching_lines(&model, only_version).into_iter()));
    let warnings =
        visible.iter().flat_map(|it| it.warnings.iter().map(|text| format!("{}: {text}", it.label)));
    lines.extend(section("warnings", warnings));
    lines.extend(section("details", only_version.iter().flat_map(|it| it.details.iter().cloned())));
    lines.extend(section("declined", declined_lines(server, name, visible).await.into_iter()));
    lines.extend(plots::section(&series, wanted.map_or("", |_| version.label.as_str())));
    let signal_lines = match wanted {
        None => signals::lines(&mut client, "model", name).await,
        Some(_) => signals::lines(&mut client, "version", &format!("{name} {}", version.label)).await,
    };
    lines.extend(section("now", signal_lines.into_iter()));
    lines.extend(section("missing", missing_lines(&model, only_version).into_iter()));

    if let Ok(answer) = client.list_errors(ListErrorsRequest { model: name.to_owned(), limit: 0 }).await {
        let mut errors = answer.into_inner().errors;
        errors.retain(|error| wanted.is_none() || error.version == version.label);
        lines.extend(section("why requests fail", error_lines(&errors).into_iter()));
    }

    output::print_line(&lines.join("\n"))
}

fn find_version<'a>(model: &'a Model, name: &str, wanted: &str) -> Result<&'a Version, CliError> {
    let is_wanted = |version: &&Version| version.label == wanted || version.ordinal.to_string() == wanted;
    model.versions.iter().find(is_wanted).ok_or_else(|| {
        let status =
            format!("model '{name}' has no version '{wanted}'; `starling get versions {name}` lists them");
        CliError::from(tonic::Status::not_found(status))
    })
}

/// Lists the inputs and outputs, and an example request. The request names the version if the user has chosen it.
async fn usage_sections(
    server: &str,
    name: &str,
    version: &Version,
    is_chosen: bool,
    nodes: &[Node],
) -> Result<Vec<String>, CliError> {
    let ExampleSource { schema, sample } = example_request::fetch(server, version, is_chosen).await?;
    let mut lines = section("inputs", input_lines(&schema).into_iter());
    lines.extend(section("looks up", looked_up_lines(&schema)));
    let request = RequestSchemaRequest { model: version.model.clone(), version: String::new() };
    if let Ok(response) = admin(server).await?.request_schema(request).await {
        lines.extend(section("used by", response.into_inner().downstream_models.into_iter()));
    }
    lines.extend(section("outputs", version.outputs.iter().map(|output| output_line(version, output))));

    let target = SnippetTarget {
        origin: &origin(server, version, nodes),
        model: name,
        version: is_chosen.then_some(version.label.as_str()),
        needs_token: server.starts_with("https://")
            || UserAuth::new(server).is_ok_and(|auth| auth.token.is_some() && !auth.is_for_any_server),
    };
    let Snippets { commands, python, notes, .. } =
        Snippets::new(&Example::from_response(&schema, sample), &target);

    // A class of MLServer may declare no inputs.
    if !version.inputs.is_empty() {
        lines.extend(section("example request", notes.into_iter().chain(commands)));
        // Python refuses pasted lines that are indented.
        lines.extend(python.map(|code| format!("\n# or from Python\n{code}")));
    }

    Ok(lines)
}

/// Counts the requests that each version's own code has declined. Empty if there are none, or the call fails.
async fn declined_lines(server: &str, model: &str, versions: &[Version]) -> Vec<String> {
    let Ok(mut client) = admin(server).await else { return Vec::new() };
    let routes = client.list_routes(ListRequest { model: model.to_owned(), ..Default::default() }).await;
    let routes = routes.map(|routes| routes.into_inner().routes).unwrap_or_default();
    let line = |Version { label, .. }: &Version| {
        let traffic = routes.iter().flat_map(|route| &route.traffic).filter(|it| it.version == *label);
        let (declined, all) =
            traffic.fold((0, 0), |(declined, all), it| (declined + it.declined, all + it.requests));
        (declined > 0).then(|| format!("{label}: {declined} of {all} requests"))
    };
    versions.iter().filter_map(line).collect()
}

/// Warns of unknown field names in the model's inference logging configuration, if the user may read it.
async fn unknown_field_warnings(server: &str, model: &Model) -> Vec<String> {
    let request =
        GetResourceRequest { kind: Capture::NAME.to_owned(), name: model.name.clone(), stale: false };
    let Ok(mut client) = resources(server).await else { return Vec::new() };
    let Ok(stored) = client.get_resource(request).await else { return Vec::new() };
    let Some(capture) = spec::<Capture>(&stored.into_inner().document) else { return Vec::new() };
    let Ok(mut client) = admin(server).await else { return Vec::new() };
    let Ok(Some(fields)) = captured_names::fields(&mut client, model).await else { return Vec::new() };
    unmatched_names::problems(&capture, &fields).into_iter().map(|problem| problem.description).collect()
}

/// Returns the version that gets the most requests, or the newest if none gets any.
fn main_version(model: &Model) -> Option<&Version> {
    let weights = model.route.iter().flat_map(|route| &route.weights);
    let largest = weights.max_by_key(|weighted| weighted.weight_ppm);
    let by_label = |label: &str| model.versions.iter().find(|version| version.label == label);
    largest.and_then(|weighted| by_label(&weighted.version)).or_else(|| model.versions.last())
}

pub(super) fn section(title: &str, lines: impl Iterator<Item = String>) -> Vec<String> {
    let lines: Vec<String> = lines.map(|line| format!("  {line}")).collect();
    if lines.is_empty() { lines } else { [vec![String::new(), title.to_owned()], lines].concat() }
}

fn tensor_line(tensor: &Tensor) -> String {
    let axis = |length: &i64| if *length < 0 { "any".to_owned() } else { length.to_string() };
    let shape: Vec<String> = tensor.shape.iter().map(axis).collect();
    format!("{}  {} [{}]", tensor.name, tensor.datatype, shape.join(", "))
}

fn output_line(version: &Version, output: &Tensor) -> String {
    let note = if version.json_outputs.contains(&output.name) { "  (JSON values)" } else { "" };
    tensor_line(output) + note
}

fn input_lines(schema: &RequestSchema) -> Vec<String> {
    let line = |field: &RequestField| {
        let notes = [
            (field.is_lookup_key, "lookup key"),
            (field.is_for_upstream, "for an upstream model"),
            (field.is_kept, "returned with the prediction"),
            (field.is_item_id, "id of a candidate"),
            (field.presence == Presence::Optional && !field.is_item_id, "optional"),
            (field.presence == Presence::Expected, "only some versions need it"),
        ];
        let notes: Vec<&str> =
            notes.into_iter().filter_map(|(applies, text)| applies.then_some(text)).collect();
        let typed = if field.is_input() { tensor_line(&tensor(field)) } else { field.name.clone() };
        if notes.is_empty() { typed } else { format!("{typed}  ({})", notes.join(", ")) }
    };

    let pass_through = schema.fields.iter().filter(|field| {
        field.is_kept
            && field.is_in_examples()
            && !offered_fields(schema).any(|offered| offered.name == field.name)
    });
    let mut lines: Vec<String> = offered_fields(schema).chain(pass_through).map(line).collect();

    // Some models also accept their named inputs as the columns of a single tensor.
    if let Some(matrix) = schema.matrices.first()
        && !schema.has_lookups()
    {
        let name = matrix.input.name.clone();
        let datatype = matrix.input.data_type.name().to_owned();
        let tensor = tensor_line(&Tensor { name, datatype, shape: matrix.input.shape.clone() });
        let is_in_order = offered_fields(schema).map(|field| &field.name).eq(&matrix.columns);
        let columns = if is_in_order { "these".to_owned() } else { matrix.columns.join(", ") };
        lines.push(format!("or one matrix of {columns}: {tensor}"));
    }

    lines
}

/// Lists the inputs whose values the server looks up, each with its source.
fn looked_up_lines(schema: &RequestSchema) -> impl Iterator<Item = String> {
    schema.fields.iter().filter_map(|field| {
        let source = field.looked_up.as_ref()?;
        let unless = if source.is_overridable { ", unless the request has it" } else { "" };
        let output = source.output.as_ref().map(|output| format!("{output} of model ")).unwrap_or_default();
        Some(format!("{}  from {output}{}{unless}", tensor_line(&tensor(field)), source.lookup))
    })
}

/// Returns the REST address of a live node, preferably one that has the version.
fn origin(server: &str, version: &Version, nodes: &[Node]) -> String {
    let live = nodes.iter().filter(|node| node.alive);
    let node = live.min_by_key(|node| !version.loaded_on.contains(&node.node_id));
    let scheme = if server.starts_with("https://") { "https" } else { "http" };
    format!("{scheme}://{}", node.map_or("HOST:8000", |node| &node.rest_address))
}

fn version_table(model: &Model) -> Vec<String> {
    let share = |version: &Version| {
        let weights = model.route.iter().flat_map(|route| &route.weights);
        let weighted = weights.into_iter().find(|weighted| weighted.version == version.label);
        weighted.map_or_else(|| "0%".to_owned(), |weighted| percent(weighted.weight_ppm))
    };
    let nodes = |version: &Version| {
        let ids: Vec<String> = version.loaded_on.iter().map(u64::to_string).collect();
        let none = if version.idle { "none (idle)" } else { "none" };
        if ids.is_empty() { none.to_owned() } else { ids.join(",") }
    };
    let row = |version: &Version| {
        vec![version.label.clone(), version.phase.clone(), share(version), nodes(version)]
    };
    let columns = &["version", "phase", "traffic", "loaded on"];
    output::table_lines(columns, model.versions.iter().map(row).collect())
}

fn facts(model: &Model, version: &Version) -> Vec<String> {
    let settings = version_settings::describe(&version.settings.unwrap_or_default());
    let ids: Vec<String> = version.loaded_on.iter().map(u64::to_string).collect();
    let weights = model.route.iter().flat_map(|route| &route.weights);
    let ppm =
        weights.filter(|weighted| weighted.version == version.label).map(|weighted| weighted.weight_ppm);
    let reason = if version.reason.is_empty() { String::new() } else { format!(": {}", version.reason) };
    let none = if version.idle { "no node (idle; the next request loads it)" } else { "no node" };
    let mut facts = vec![
        format!("ordinal    {}", version.ordinal),
        format!("phase      {}{reason}", version.phase),
        format!("traffic    {}", percent(ppm.sum())),
        format!("loaded on  {}", if ids.is_empty() { none.to_owned() } else { ids.join(", ") }),
        format!("settings   {}", if settings.is_empty() { "defaults".to_owned() } else { settings }),
        format!("size       {}", indicatif::HumanBytes(version.size_bytes)),
        format!("sha256     {}", version.sha256),
    ];

    if !version.standing.is_empty() {
        facts.push(format!("history    {}", version.standing));
    }
    if version.memory_bytes > 0 {
        facts.push(format!("memory     {}", indicatif::HumanBytes(version.memory_bytes)));
    }

    if let Some(Origin { source, run, .. }) = &version.origin {
        let run = if run.is_empty() { String::new() } else { format!(", run {run}") };
        facts.push(format!("from       {source}{run}"));
    }
    if let Some(Provenance { pushed_by, pushed_at, notes }) = &version.provenance {
        facts.push(format!("pushed     by {} at {pushed_at}", pushed_by.replace(char::is_control, " ")));
        facts.extend(notes.iter().map(|(name, text)| format!("note       {name} {text}")));
    }

    facts.extend(
        output_classes::from_wire(&version.classes)
            .iter()
            .map(|one| format!("classes    {}", output_classes::describe(one))),
    );
    for input in &version.time_inputs {
        let zone = input.zone.as_deref().unwrap_or("no zone; offsets are converted to UTC");
        facts.push(format!("time input {} ({zone})", input.name));
    }
    facts.extend(version.packages.iter().map(|packages| format!("packages   {packages}")));
    if !version.locked_packages.is_empty() {
        facts.push(format!("locked     {}", version.locked_packages.join(", ")));
    }
    facts
}

/// Names the engine of each version that reports one. `only` selects a single version.
fn engine_lines(model: &Model, only: Option<&Version>) -> Vec<String> {
    let versions = only.map_or(&model.versions[..], std::slice::from_ref);
    let with_engine = versions.iter().filter(|version| !version.engine.is_empty());
    with_engine.map(|version| format!("{}: {}", version.label, version.engine)).collect()
}

/// Describes why versions are not batched, and how to change that. `only` selects a single version.
fn batching_lines(model: &Model, only: Option<&Version>) -> Vec<String> {
    let versions = only.map_or(&model.versions[..], std::slice::from_ref);
    let unbatched = versions.iter().filter(|version| !version.batching_notice.is_empty());
    unbatched.map(|version| format!("{}: {}", version.label, version.batching_notice)).collect()
}

/// Lists the nodes on which versions are not loaded. `only` selects a single version.
fn missing_lines(model: &Model, only: Option<&Version>) -> Vec<String> {
    let versions =
        model.versions.iter().filter(|version| only.is_none_or(|only| only.label == version.label));
    let absence = |version: &Version| {
        let label = version.label.clone();
        let line = move |absence: &starling_proto::admin::VersionAbsence| {
            let reason = if absence.reason.is_empty() { "on its way there" } else { &absence.reason };
            format!("{label} on node {}: {reason}", absence.node_id)
        };
        version.missing_on.iter().map(line).collect::<Vec<_>>()
    };
    versions.flat_map(absence).collect()
}

/// Lists the newest errors, each with its text below.
fn error_lines(errors: &[RequestError]) -> Vec<String> {
    let newest = &errors[..errors.len().min(ERRORS_DISPLAYED_MAX)];
    if newest.is_empty() {
        return Vec::new();
    }
    let time = |error: &RequestError| {
        let micros = i64::try_from(error.newest_unix_us).unwrap_or(i64::MAX);
        jiff::Timestamp::from_microsecond(micros).map_or_else(|_| "-".to_owned(), |time| format!("{time:.0}"))
    };
    let row = |error: &RequestError| vec![error.version.clone(), error.requests.to_string(), time(error)];
    let texts: Vec<String> = newest.iter().map(|error| error.text.clone()).collect();
    output::lines_with_reasons(&["version", "requests", "newest"], newest.iter().map(row).collect(), &texts)
}

#[cfg(test)]
mod tests {
    use starling_proto::admin::{Route, VersionAbsence, WeightedVersion};

    use super::*;

    fn model() -> Model {
        let version = |label: &str, ordinal| Version {
            label: label.into(),
            ordinal,
            phase: "ready".into(),
            inputs: vec![Tensor { name: "x".into(), datatype: "FP32".into(), shape: vec![-1, 2] }],
            loaded_on: vec![1_000],
            missing_on: vec![VersionAbsence { node_id: 1_003, reason: "no room".into() }],
            ..Version::default()
        };
        let weight = |label: &str, weight_ppm| WeightedVersion { version: label.into(), weight_ppm };
        let weights = vec![weight("v1", 900_000), weight("v2", 100_000)];
        Model {
            name: "digits".into(),
            versions: vec![version("v1", 1), version("v2", 2)],
            route: Some(Route { weights, ..Route::default() }),
            ..Model::default()
        }
    }

    #[test]
    fn a_newcomer_reads_what_to_send_and_where() {
        let model = model();
        let nodes =
            [Node { node_id: 1_000, alive: true, rest_address: "10.0.0.1:8000".into(), ..Node::default() }];
        let version = main_version(&model).unwrap();
        assert_eq!(version.label, "v1");
        assert_eq!(tensor_line(&version.inputs[0]), "x  FP32 [any, 2]");
        assert_eq!(origin("localhost:8001", version, &nodes), "http://10.0.0.1:8000");
        assert_eq!(missing_lines(&model, Some(version)), ["v1 on node 1003: no room"]);
        assert_eq!(
            version_table(&model),
            [
                "VERSION  PHASE  TRAFFIC  LOADED ON",
                "v1       ready  90%      1000",
                "v2       ready  10%      1000"
            ]
        );
    }

    #[test]
    fn the_newest_errors_are_listed_with_their_texts() {
        let error = |version: &str, text: &str| RequestError {
            version: version.into(),
            text: text.into(),
            requests: 1_997,
            newest_unix_us: 1_766_413_926_000_000,
            ..RequestError::default()
        };
        assert_eq!(error_lines(&[]), Vec::<String>::new());
        let errors = [vec![error("v5", "idx=7 is\ntoo large")], vec![error("v4", "no"); 7]].concat();
        let lines = error_lines(&errors);
        assert_eq!(lines.len(), 1 + 2 * ERRORS_DISPLAYED_MAX);
        assert_eq!(
            lines[..3],
            ["VERSION  REQUESTS  NEWEST", "v5       1997      2025-12-22T14:32:06Z", "  idx=7 is too large"]
        );
    }
}
