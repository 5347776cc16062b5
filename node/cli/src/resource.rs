//! Lists, watches and deletes resources of all kinds. A resource is a document that the cluster stores, such as an
//! alert or a job.

use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use starling_api::client::connection::{Channel, admin, connect, new_request_id};
use starling_connectors::contacts::last_delivery::state_text;
use starling_domain::model_settings::kind_label;
use starling_proto::admin::resources_client::ResourcesClient;
use starling_proto::admin::{
    DeleteResourceRequest, GetResourceRequest, ListResourcesRequest, Resource, ResourceDetail,
    WatchResourcesRequest,
};
use starling_resources::model_env::Env;
use starling_resources::stored_form::to_manifest;
use starling_resources::{Kind, KindInfo};

use super::CliError;
use super::output::{self, OutputFormat};
use crate::arguments::listing::{self, Listing};
use crate::commands::models::model;
use crate::wait_ready::wait_for_env;

const COLUMNS: &[&str] = &["name", "is", "state", "since"];
/// Index of the column with a summary of the document.
const SUMMARY_COLUMN: usize = 1;
/// A page of documents may exceed tonic's default limit.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  starling delete contact ops
  starling delete model/digits")]
pub struct DeleteArgs {
    /// Kind of resource. The singular and KIND/NAME work too. A model is deleted with all its versions
    #[arg(value_parser = listing::deletable())]
    kind: Listing,
    /// Name of the resource
    name: String,
    /// Only check that the resource exists
    #[arg(long)]
    dry_run: bool,
    /// Delete a model although its audited predictions are within their retention
    #[arg(long)]
    force: bool,
}

pub async fn resources(server: &str) -> Result<ResourcesClient<Channel>, CliError> {
    Ok(ResourcesClient::new(connect(server).await?).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

/// How long the nodes may take to load a model without its `env`.
const ENV_WAIT: Duration = Duration::from_mins(10);

pub async fn delete(server: &str, args: DeleteArgs) -> Result<(), CliError> {
    let DeleteArgs { kind, name, dry_run, force } = args;
    let Listing::Resources(kind) = kind else {
        return model::delete_model(server, name, dry_run, force).await;
    };
    let what = format!("{} {name}", kind_label(kind.name));
    let request = DeleteResourceRequest {
        kind: kind.name.to_owned(),
        name: name.clone(),
        dry_run,
        request_id: new_request_id(),
        uid: 0,
    };
    let notice = resources(server).await?.delete_resource(request).await?.into_inner().notice;
    if !notice.is_empty() {
        output::note(&format!("warning: {notice}"));
    }
    output::print_done(&format!("{what}: {}", if dry_run { "would be deleted" } else { "deleted" }))?;
    if kind.name == Env::NAME && !dry_run {
        wait_for_env(&mut admin(server).await?, &name, ENV_WAIT).await?;
    }
    Ok(())
}

/// Lists one resource, or all of a kind.
pub async fn list(
    server: &str,
    kind: &KindInfo,
    name: Option<String>,
    format: OutputFormat,
    stale: bool,
) -> Result<(), CliError> {
    let has_name = name.is_some();
    let found = one_or_all(server, kind, name, stale).await?;
    // JSON is for programs, and has the stored kinds and keys.
    let print = |resource: &Resource| match format {
        OutputFormat::Yaml => output::print_document(format, &to_manifest(document(resource))),
        _ => output::print_document(format, &document(resource)),
    };
    if let (true, [resource], OutputFormat::Json | OutputFormat::Yaml) = (has_name, &found[..], format) {
        return print(resource);
    }

    match format {
        // Prints one document after the other, as `apply` accepts them.
        OutputFormat::Yaml => {
            for resource in &found {
                output::print_line("---")?;
                print(resource)?;
            }
            Ok(())
        }
        OutputFormat::Json => output::print_document(format, &found.iter().map(document).collect::<Vec<_>>()),
        OutputFormat::Table | OutputFormat::Wide => {
            let (mut rows, reasons): (Vec<_>, Vec<_>) = found.iter().map(row).unzip();
            if format == OutputFormat::Table {
                output::shorten_column(COLUMNS, &mut rows, SUMMARY_COLUMN);
            }
            output::print_wrapped(&output::lines_with_reasons(COLUMNS, rows, &reasons))
        }
    }
}

/// Reads the resource of this name, or all of the kind if there is no name.
pub async fn one_or_all(
    server: &str,
    kind: &KindInfo,
    name: Option<String>,
    stale: bool,
) -> Result<Vec<Resource>, CliError> {
    let mut client = resources(server).await?;
    let kind = kind.name.to_owned();
    match name {
        Some(name) => {
            Ok(vec![client.get_resource(GetResourceRequest { kind, name, stale }).await?.into_inner()])
        }
        None => all(&mut client, kind, stale).await,
    }
}

/// Reads all resources of a kind, page by page.
pub async fn all(
    client: &mut ResourcesClient<Channel>,
    kind: String,
    stale: bool,
) -> Result<Vec<Resource>, CliError> {
    let mut found = Vec::new();
    let mut after = String::new();
    loop {
        let request = ListResourcesRequest { kind: kind.clone(), after, limit: 0, stale };
        let page = client.list_resources(request).await?.into_inner();
        found.extend(page.resources);
        if page.next.is_empty() {
            return Ok(found);
        }
        after = page.next;
    }
}

/// Prints changes from now on, indefinitely.
pub async fn watch(server: &str, kind: &KindInfo, name: Option<String>) -> Result<(), CliError> {
    let mut client = resources(server).await?;
    let kind = kind.name.to_owned();
    // This listing only fetches the current index of the Raft log, from which the watch starts.
    let request = ListResourcesRequest { kind: kind.clone(), limit: 1, ..ListResourcesRequest::default() };
    let after_index = client.list_resources(request).await?.into_inner().applied_index;
    let name = name.unwrap_or_default();
    let request = WatchResourcesRequest { kind, name, after_index, ..WatchResourcesRequest::default() };
    let mut changes = client.watch_resources(request).await?.into_inner();
    while let Some(change) = changes.message().await? {
        let happened = match change.happened.as_str() {
            "put" => "applied".to_owned(),
            "status" => state(&parsed(&change.json)),
            "detail" => format!("{}: {}", change.about, state(&parsed(&change.json))),
            "lost" => {
                output::note(&format!("warning: {}", change.about));
                continue;
            }
            other => other.to_owned(),
        };
        let kind = kind_label(&change.kind);
        output::print_line(&format!("{:>8} {kind} {}: {happened}", change.log_index, change.name))?;
    }
    Ok(())
}

/// Returns the document as it was declared, with its status. `apply` accepts it again.
pub fn document(resource: &Resource) -> Value {
    let mut document = parsed(&resource.document);
    let mut status = parsed(&resource.status);
    if !status.is_object() {
        status = json!({});
    }
    if !resource.details.is_empty() {
        let detail = |detail: &ResourceDetail| {
            let mut fields = json!({ "about": detail.about });
            if let (Value::Object(fields), Value::Object(more)) = (&mut fields, parsed(&detail.json)) {
                fields.extend(more);
            }
            fields
        };
        status["details"] = resource.details.iter().map(detail).collect();
    }
    status["uid"] = json!(resource.uid);
    status["revision"] = json!(resource.revision);
    document["status"] = status;
    document
}

/// Returns a text such as `failing: it answered with 404`.
fn state(status: &Value) -> String {
    let text = |name: &str| status[name].as_str().unwrap_or_default();
    let reason = [text("reason"), text("why")].concat();
    match state_text(text("state")) {
        state if reason.is_empty() => state.to_owned(),
        state => format!("{state}: {reason}"),
    }
}

/// Returns the cells of a resource, and the reason for its state.
fn row(resource: &Resource) -> (Vec<String>, String) {
    let status = parsed(&resource.status);
    let text = |name: &str| status[name].as_str().unwrap_or_default().to_owned();
    // `going` means that the resource is being deleted.
    let state = if resource.going { "going".to_owned() } else { text("state") };
    (vec![resource.name.clone(), resource.summary.clone(), state, text("since")], text("reason"))
}

fn parsed(json: &str) -> Value {
    serde_json::from_str(json).unwrap_or_default()
}
