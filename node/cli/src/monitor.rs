//! `--monitor`: turns on the inference log of a model, and gives a new version its drift reference. The log is
//! configured by a `Capture` resource.

use serde_json::json;
use starling_api::client::connection::new_request_id;
use starling_monitoring::inference_log::Capture;
use starling_monitoring::inference_log::drift::drift_reference::DriftReference;
use starling_proto::admin::{GetResourceRequest, PutResourceRequest};
use starling_resources::Kind;
use tonic::{Code, Status};

use super::resource::resources;
#[cfg(not(feature = "tables"))]
use super::without_tables::{check_reference, set_reference};
use super::{CliError, output};
#[cfg(feature = "tables")]
use crate::commands::analysis::drift::{check_reference, set_reference};

/// Checks the preconditions before anything is uploaded.
pub async fn check(server: &str, model: &str, table: Option<&str>) -> Result<(), CliError> {
    let Some(table) = table else { return Ok(()) };
    Box::pin(check_reference(table)).await?;
    if exists(server, Capture::NAME, model).await? {
        return Ok(());
    }
    match add_capture(server, model, true).await {
        Err(CliError::Refused(status)) if status.code() == Code::PermissionDenied => {
            let advice = "ask an admin to give the model `capture`, after which a deployer can use --monitor, or to make you a member of a team that owns it";
            Err(Status::permission_denied(format!("{}; {advice}", status.message())).into())
        }
        // Other errors are ignored, because the model may not exist yet.
        _ => Ok(()),
    }
}

/// Called when the version is ready, and before its rollout starts.
pub async fn begin(server: &str, model: &str, label: &str, table: Option<&str>) -> Result<(), CliError> {
    let Some(table) = table else { return Ok(()) };
    let context = format!("{model} {label} is pushed, but not monitored");
    set_up(server, model, label, table).await.map_err(|error| error.with_context(&context))
}

async fn set_up(server: &str, model: &str, label: &str, table: &str) -> Result<(), CliError> {
    Box::pin(set_reference(server, model, label, table)).await?;
    if !exists(server, Capture::NAME, model).await? {
        add_capture(server, model, false).await?;
        output::note(&format!(
            "note: the requests of {model} are now stored in the inference log, until you delete them; the model's setting `capture.retention` limits that"
        ));
    }
    Ok(())
}

/// Warns if the `live` version has a drift reference and the `new` one has none. A version never inherits a
/// reference, because it describes the old training data.
pub async fn warn_of_lost_reference(
    server: &str,
    model: &str,
    live: &str,
    new: &str,
) -> Result<(), CliError> {
    let has_reference =
        async |label| exists(server, DriftReference::NAME, &DriftReference::name_of(model, label)).await;
    if has_reference(live).await? && !has_reference(new).await? {
        output::note(&format!(
            "warning: {model} {live} has a drift reference, and {new} has none; give it one with --monitor TABLE, or `starling drift {model} --version {new} --reference TABLE`"
        ));
    }
    Ok(())
}

/// Whether the resource exists.
pub async fn exists(server: &str, kind: &str, name: &str) -> Result<bool, CliError> {
    let request = GetResourceRequest { kind: kind.to_owned(), name: name.to_owned(), stale: false };
    match resources(server).await?.get_resource(request).await {
        Err(status) if status.code() == Code::NotFound => Ok(false),
        found => Ok(found.map(|_| true)?),
    }
}

async fn add_capture(server: &str, model: &str, dry_run: bool) -> Result<(), CliError> {
    let document = json!({ "apiVersion": "starling/v1", "kind": Capture::NAME, "metadata": { "name": model }, "spec": {} });
    let request = PutResourceRequest {
        document: document.to_string(),
        expected_revision: Some(0),
        dry_run,
        request_id: new_request_id(),
    };
    resources(server).await?.put_resource(request).await?;
    Ok(())
}
