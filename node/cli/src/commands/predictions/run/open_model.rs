//! Opens the model that a command names: a file on this machine, or a version that is downloaded from the cluster.

use std::path::Path;
use std::sync::Arc;

use starling_api::client::connection::admin;
use starling_connectors::lookups::LookedUpColumns;
use starling_connectors::remotes::through_node::RemoteAccess;
use starling_domain::models::InputForms;
use starling_engine::EngineOptions;
use starling_proto::admin::RequestSchemaRequest;
use starling_serving::request_schema::RequestSchema;
use starling_worker::scoring::local_scorer::{LocalScorer, ModelFile};
use starling_worker::scoring::pipeline::threads;

use crate::commands::models::pull;
use crate::packing::artifact::LocalArtifact;
use crate::packing::nested_model;
use crate::{CliError, output};

/// Options for downloading a model from the cluster.
pub struct ClusterModelOptions<'a> {
    pub server: &'a str,
    /// Label or ordinal; empty for the stable version.
    pub version: &'a str,
    /// Whether the model may run here if it contains code.
    pub trusts_code: bool,
    /// Maximum number of rows in one call, instead of the version's setting. It also applies to a file.
    pub max_batch: Option<u32>,
}

/// Opens `model` as a file if it looks like one. Otherwise downloads it from the cluster.
pub async fn open(
    model: &str,
    cluster: ClusterModelOptions<'_>,
    options: EngineOptions,
) -> Result<LocalScorer, CliError> {
    let path = Path::new(model);
    if !(path.exists() || model.contains('/') || path.extension().is_some_and(|ending| ending == "onnx")) {
        return download(model, cluster, options).await;
    }
    let mut file = ModelFile { max_batch: cluster.max_batch, ..ModelFile::at(path) };
    if nested_model::find(path)?.is_some() || starling_engine::bundle::needs_entry(path) {
        let folder = tempfile::tempdir().map_err(disk_error)?;
        file.path = folder.path().join("model.tar");
        file.folder = Some(folder);
        LocalArtifact::read(path, &[])?.save(&file.path)?;
    }
    load(file, options).await
}

fn disk_error(error: std::io::Error) -> CliError {
    CliError::Local(format!("cannot create temporary files for the model: {error}"))
}

/// Loads a model on this machine, and prints its warnings.
pub async fn load(file: ModelFile, options: EngineOptions) -> Result<LocalScorer, CliError> {
    let name = file.name.clone();
    let scorer = LocalScorer::open(file, options, threads()).await?;
    scorer.model().warnings().iter().for_each(|warning| output::note(&format!("warning: {name}: {warning}")));
    Ok(scorer)
}

/// Downloads a version from the cluster and loads it, even if a local file has the same name as the model.
pub async fn download(
    model: &str,
    cluster: ClusterModelOptions<'_>,
    mut options: EngineOptions,
) -> Result<LocalScorer, CliError> {
    let ClusterModelOptions { server, version, trusts_code, max_batch } = cluster;
    let folder = tempfile::tempdir().map_err(disk_error)?;
    let path = folder.path().join("pulled");
    let header =
        pull::download(server, model, version, &mut std::fs::File::create(&path).map_err(disk_error)?)
            .await?;
    output::note(&format!("{model} {} of the cluster", header.label));

    let forms: InputForms = serde_json::from_str(&header.input_forms_json).unwrap_or_default();
    let registered = serde_json::from_str(&header.signature_json).ok();
    options.registered = registered.map(|signature| Arc::new(forms.complete(&signature).into_owned()));

    if let Some(python) = &mut options.python {
        python.max_memory_bytes = Some(header.max_memory_bytes).filter(|bytes| *bytes > 0);
        python.declared_rows = Some(header.declared_rows).filter(|rows| *rows > 0);
        python.packages = header.packages;
        python.output_forms.json = header.json_outputs;
    }

    let remote = Some(RemoteAccess { model: model.to_owned(), server: server.to_owned(), secret_file: None });
    let file = ModelFile {
        remote,
        name: model.to_owned(),
        path,
        folder: Some(folder),
        may_be_code: trusts_code,
        max_batch,
        max_run_time_millis: header.max_run_time_ms,
    };
    load(file, options).await
}

/// The inputs that a deployed model reads from a feature store. Empty if the cluster does not report them.
pub(crate) async fn looked_up_inputs(server: &str, model: &str) -> LookedUpColumns {
    let Ok(mut client) = admin(server).await else { return LookedUpColumns::default() };
    let schema =
        client.request_schema(RequestSchemaRequest { model: model.to_owned(), version: String::new() }).await;
    schema
        .map(|schema| LookedUpColumns::new(&RequestSchema::from_wire(schema.into_inner())))
        .unwrap_or_default()
}
