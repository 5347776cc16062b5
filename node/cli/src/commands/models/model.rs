//! `starling model`: uploads a file or folder as a version, and deletes models and versions.

use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use starling_api::client::connection::{Channel, admin, new_request_id};
use starling_api::version_settings::VersionSpec;
use starling_connectors::sources::ModelSource;
use starling_domain::FeatureLevel;
use starling_domain::models::PROVENANCE_SINCE;
use starling_engine::{CHAIN_NOTE, EQUALS_TRAINING};
use starling_proto::admin::admin_client::AdminClient;
use starling_proto::admin::push_version_request::{self, Part};
use starling_proto::admin::{
    DeleteModelRequest, DeleteVersionRequest, ListRequest, PushVersionRequest, PushVersionResponse, Version,
    VersionSettings,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use super::after_push::{same_version, traffic_hint};
use super::compile;
use super::export_onnx::{self, ExportOnnxArgs};
use super::golden::{self, GoldenArgs};
use super::import_mlserver::{self, ImportMlServerArgs};
use super::import_triton::{self, ImportTritonArgs};
use super::notes::PushNotes;
use super::pull::{self, PullArgs};
use crate::interruption::unless_interrupted;
use crate::output::{OutputFormat, ProgressFormat};
use crate::packing::artifact::LocalArtifact;
use crate::packing::push_from::{self, LocalCopy};
use crate::packing::step_files::StepArguments;
use crate::wait_ready::wait_until_ready;
use crate::{CliError, CompileArgs, duration, monitor, output};

const CHUNK_BYTES: usize = 512 * 1024;
const CHUNKS_IN_FLIGHT: usize = 4;

#[derive(Debug, Subcommand)]
pub enum ModelSubcommand {
    /// Upload a file or folder as a new version of a model
    Push(Box<PushArgs>),
    /// Download a version as it was pushed
    Pull(PullArgs),
    /// Send a request and print it with its response as a golden sample (smoke test) for --golden
    Golden(GoldenArgs),
    /// Compile a pickled model to a file that runs without Python
    Compile(CompileArgs),
    /// Add an ONNX graph to the folder of a text model whose architecture needs one
    ExportOnnx(ExportOnnxArgs),
    /// Push the ONNX models of a Triton model repository
    ImportTriton(ImportTritonArgs),
    /// Push the models of an MLServer repository, so that its callers change only the address
    ImportMlserver(ImportMlServerArgs),
    /// Delete a model with all its versions, or one version of it
    Delete(DeleteModelArgs),
}

/// The file and how it is run.
#[derive(Debug, Args)]
#[command(after_help = "\
A file may be ONNX, XGBoost, LightGBM, CatBoost, joblib, skops or compiled. A
folder may hold model.onnx with its external data, model.py, an MLflow model,
or a text model from Hugging Face. The first version of a model gets all
traffic; a later one gets none until you route traffic to it.

Examples:
  starling model push digits ./digits-v1.onnx --label v1
  starling model push churn ./churn/
  starling model push churn scaler.pkl model.pkl
  starling model push churn churn.onnx --columns age,income,tenure
  starling model push search ./all-MiniLM-L6-v2/
  starling model push fraud model.ubj --sample rows.csv
  starling model push churn --from mlflow:churn@champion
  starling model push search --from hf:Xenova/all-MiniLM-L6-v2@main")]
pub struct PushArgs {
    /// Name of the model. It is created if it does not exist
    model: String,
    /// The model file or folder, or a source as for --from. In a folder, golden/*.json are golden samples. Several
    /// models run in this order, as steps
    #[arg(required_unless_present_any = ["from", "remote"])]
    file: Vec<PathBuf>,
    /// Fetch the model from MLflow, Hugging Face, object storage or a web server: mlflow:MODEL@ALIAS,
    /// hf:OWNER/NAME@REVISION/FILE, s3://…, gs://…, az://… or https://…
    #[arg(long, value_name = "SOURCE", conflicts_with = "file")]
    // Parsed later, because the error of clap would repeat an address with its password.
    from: Option<String>,
    /// Push a version that another service serves. This is the name of the service's `Remote` document
    #[arg(long, value_name = "NAME", conflicts_with_all = ["file", "from"])]
    remote: Option<String>,
    /// Allow a Python model from Hugging Face or a web server to run its code on the nodes
    #[arg(long)]
    trust_code: bool,
    /// Compile a Python model on this machine, as `starling model compile` does, and push the compiled file. That needs no
    /// right to push code
    #[arg(long, conflicts_with = "remote")]
    compile: bool,
    /// Name of the new version [default: v1, v2 and so on; with --from, a name from the source, such as
    /// mlflow-2]
    #[arg(long)]
    label: Option<String>,
    /// Do not wait for the nodes to load the version
    #[arg(long)]
    no_wait: bool,
    /// How long to wait for the version to become ready
    #[arg(long, value_name = "DURATION", default_value = "120s", value_parser = duration::wait)]
    timeout: Duration,
    /// Turn on the inference log, and store a summary of this table, such as the training data, as the version's drift
    /// reference
    #[arg(long, value_name = "TABLE", conflicts_with = "no_wait")]
    monitor: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: ProgressFormat,
    #[command(flatten)]
    version: VersionSpec,
}

impl PushArgs {
    fn notes(&self) -> Result<PushNotes, CliError> {
        PushNotes::new(&self.version, &self.file, Path::new(""))
    }
}

#[derive(Debug, Args)]
pub struct DeleteModelArgs {
    /// Name of the model
    model: String,
    /// Delete only this version, by label or number. It must not be in the route
    #[arg(long)]
    version: Option<String>,
    /// Delete although audited predictions are within their retention. Their factors can no longer be computed
    #[arg(long)]
    force: bool,
}

pub async fn run(server: &str, command: ModelSubcommand) -> Result<(), CliError> {
    match command {
        ModelSubcommand::Push(args) => push(server, &args).await,
        ModelSubcommand::Pull(args) => pull::run(server, args).await,
        ModelSubcommand::Golden(args) => golden::run(server, args).await,
        #[cfg(feature = "tables")]
        ModelSubcommand::Compile(args) => Box::pin(super::compile::run(args)).await,
        #[cfg(not(feature = "tables"))]
        ModelSubcommand::Compile(_) => Err(crate::without_tables::left_out()),
        ModelSubcommand::ExportOnnx(args) => export_onnx::run(&args),
        ModelSubcommand::ImportTriton(args) => import_triton::run(server, args).await,
        ModelSubcommand::ImportMlserver(args) => Box::pin(import_mlserver::run(server, args)).await,
        ModelSubcommand::Delete(args) => delete(server, args).await,
    }
}

async fn push(server: &str, args: &PushArgs) -> Result<(), CliError> {
    args.output.begin();
    // Invalid notes are refused before anything is fetched.
    args.notes()?;
    monitor::check(server, &args.model, args.monitor.as_deref()).await?;
    if args.remote.is_some() {
        let no_local_model = LocalCopy::at(Path::new(""));
        return push_file(server, args, &no_local_model, &args.version).await;
    }
    // An interruption drops the future, which deletes the fetched files.
    let interruption_note = "the version may have been pushed anyway: `starling get versions` shows it";
    if let Some(steps) = StepArguments::parse(&args.file, args.version.all_options().has_steps())? {
        let push = async { push_copy(server, args, steps.gather(args.trust_code).await?).await };
        return unless_interrupted(interruption_note, Box::pin(push)).await;
    }
    let source = match (args.file.first(), &args.from) {
        (Some(file), _) => match push_from::source_in(file)? {
            Some(source) => source,
            None if args.compile => {
                let push = push_copy(server, args, LocalCopy::at(file));
                return unless_interrupted(interruption_note, Box::pin(push)).await;
            }
            None => return push_file(server, args, &LocalCopy::at(file), &args.version).await,
        },
        (None, Some(source)) => ModelSource::parse(source)?,
        (None, None) => return Err(CliError::Local("name a file, or a source with --from".to_owned())),
    };
    unless_interrupted(interruption_note, Box::pin(push_source(server, args, &source))).await
}

/// Fetches nothing if the cluster has the model that the source points to.
async fn push_source(server: &str, args: &PushArgs, source: &ModelSource) -> Result<(), CliError> {
    let resolved = push_from::resolve(source).await?;
    let settings = args.version.checked_settings().map_err(|refused| CliError::Local(refused.to_string()))?;
    let mut client = admin(server).await?;
    let versions = versions(&mut client, &args.model).await?;
    let existing = push_from::existing_version(&versions, &resolved, args.label.as_deref(), &settings);
    if let Some(Version { ordinal, label, .. }) = existing
        && !args.version.adds_files()
        && !args.compile
    {
        let model = &args.model;
        output::print_done(&format!("{model} {label} (ordinal {ordinal}) is {} already", resolved.source))?;
        return wait_and_report(server, &mut client, args, label).await;
    }
    push_copy(server, args, push_from::fetch(source, resolved, args.trust_code).await?).await
}

async fn push_copy(server: &str, args: &PushArgs, copy: LocalCopy) -> Result<(), CliError> {
    let (copy, version) = if args.compile {
        Box::pin(compile::before_push(copy, &args.version)).await?
    } else {
        (copy, args.version.clone())
    };
    push_file(server, args, &copy, &version).await.map_err(|error| copy.name_source(error))
}

/// `version` takes the place of `args.version`.
async fn push_file(
    server: &str,
    args: &PushArgs,
    local: &LocalCopy,
    version: &VersionSpec,
) -> Result<(), CliError> {
    let working_dir = Path::new("");
    let mut file = match &args.remote {
        Some(name) => LocalArtifact::from_remote(name, version, working_dir)?,
        None => LocalArtifact::from_version(&local.path, version, working_dir)?,
    };
    file.origin = local.origin(version.adds_files());
    let settings = version.checked_settings().map_err(|refused| CliError::Local(refused.to_string()))?;
    let mut client = admin(server).await?;
    let model = &args.model;
    let versions = versions(&mut client, model).await?;
    let duplicate_label = same_version(&versions, &file, &settings)
        .filter(|version| version.phase != "failed")
        .map(|version| version.label.clone());

    let label = match (&args.label, &local.source) {
        (None, Some(source)) => {
            let label = push_from::label_for(&versions, source, &file.sha256, &settings);
            if label != source.default_label {
                let taken = &source.default_label;
                output::note(&format!(
                    "{model} {taken} has other files or settings, so this version is {label}"
                ));
            }
            label
        }
        (label, _) => label.clone().unwrap_or_default(),
    };

    let notes = args.notes()?;
    let notes = if local.source.is_some() { notes.with_fetched(&local.path) } else { notes };
    let answer = upload(&mut client, model, &label, settings, &file, &notes).await?;
    let PushVersionResponse { ordinal, label, sha256, changed, .. } = answer;
    if changed {
        let digest: String = sha256.chars().take(12).collect();
        output::print_done(&format!("{model} {label} (ordinal {ordinal}, sha256 {digest}) is registered"))?;
    } else {
        output::print_done(&format!("{model} {label} (ordinal {ordinal}) already holds these bytes"))?;
    }

    if let Some(duplicate_label) = duplicate_label
        && changed
    {
        // The Python requirements of the same files may resolve to other packages.
        let current_versions = self::versions(&mut client, model).await.unwrap_or_default();
        let packages =
            |label: &str| current_versions.iter().find(|it| it.label == label).map(|it| &it.locked_packages);
        if packages(&label) != packages(&duplicate_label) {
            output::note(&format!(
                "{label} has the files of {duplicate_label}, but other packages; `starling describe version {model} {label}` lists them"
            ));
        }
    }

    wait_and_report(server, &mut client, args, &label).await
}

async fn wait_and_report(
    server: &str,
    client: &mut AdminClient<Channel>,
    args: &PushArgs,
    label: &str,
) -> Result<(), CliError> {
    let model = &args.model;
    args.notes()?.report_if_ignored(client, model, label).await?;
    if args.no_wait {
        output::print_done(&format!("see it become ready: starling get versions {model}"))?;
    } else {
        print_ready(&wait_until_ready(client, model, label, args.timeout).await?)?;
        monitor::begin(server, model, label, args.monitor.as_deref()).await?;
        print_traffic_hint(client, model, label).await?;
    }
    print_result(server, args.output, model, Some(label), None).await
}

/// Prints the result document of a push or a release, if one was requested. A dry run has no version.
pub async fn print_result(
    server: &str,
    format: ProgressFormat,
    model: &str,
    label: Option<&str>,
    rollout: Option<&str>,
) -> Result<(), CliError> {
    if format != ProgressFormat::Json {
        return Ok(());
    }
    let versions = versions(&mut admin(server).await?, model).await?;
    let Version { engine, warnings, batching_notice, .. } =
        versions.into_iter().find(|it| Some(&*it.label) == label).unwrap_or_default();
    let result = serde_json::json!({
        "model": model,
        "label": label,
        "engine": engine,
        "warnings": warnings,
        "batching_notice": batching_notice,
        "rollout": rollout,
    });
    output::print_document(OutputFormat::Json, &result)
}

pub fn print_ready(Version { model, label, engine, .. }: &Version) -> Result<(), CliError> {
    // The engine is reported only for a model that Python loads, where it is not obvious and affects the
    // speed.
    let is_python_model =
        engine.starts_with("native") || engine.starts_with("Python") || engine.starts_with(CHAIN_NOTE);
    let engine_note = if is_python_model { format!(": {engine}") } else { String::new() };
    output::print_done(&format!("{model} {label} is ready{engine_note}"))?;
    let was_verified = engine.starts_with("native engine (equal to");
    if was_verified && !engine.contains(EQUALS_TRAINING) {
        output::note("to compare it with your training run too, pass --sample-predictions");
    }
    Ok(())
}

/// Returns no versions if the model does not exist yet.
pub async fn versions(client: &mut AdminClient<Channel>, model: &str) -> Result<Vec<Version>, CliError> {
    let request = ListRequest { model: model.to_owned(), ..Default::default() };
    match client.list_versions(request).await {
        Ok(answer) => Ok(answer.into_inner().versions),
        Err(status) if status.code() == Code::NotFound => Ok(Vec::new()),
        Err(status) => Err(status.into()),
    }
}

/// Called after an upload, because a ready version may still get no traffic.
pub async fn print_traffic_hint(
    client: &mut AdminClient<Channel>,
    model: &str,
    label: &str,
) -> Result<(), CliError> {
    let request = ListRequest { model: model.to_owned(), ..Default::default() };
    let models = client.list_models(request).await?.into_inner().models;
    let message =
        models.iter().find(|known| known.name == model).and_then(|model| traffic_hint(model, label));
    message.map_or(Ok(()), |message| output::print_done(&message))
}

/// Deletes a model with all its versions, for `starling delete model`.
pub async fn delete_model(server: &str, model: String, dry_run: bool, force: bool) -> Result<(), CliError> {
    if !dry_run {
        return delete(server, DeleteModelArgs { model, version: None, force }).await;
    }
    let request = ListRequest { model: model.clone(), ..Default::default() };
    // This call only checks that the model exists.
    admin(server).await?.list_models(request).await?;
    output::print_done(&format!("{model} would be deleted"))
}

async fn delete(server: &str, args: DeleteModelArgs) -> Result<(), CliError> {
    let mut client = admin(server).await?;
    let DeleteModelArgs { model, version, force } = args;
    let request_id = new_request_id();
    let Some(version) = version else {
        client.delete_model(DeleteModelRequest { model: model.clone(), request_id, force }).await?;
        return output::print_done(&format!("{model} is deleted"));
    };
    let request = DeleteVersionRequest { model: model.clone(), version: version.clone(), request_id, force };
    client.delete_version(request).await?;
    output::print_done(&format!("{model} {version} is deleted"))
}

/// Sends the file in chunks, with a progress bar on a terminal, and prints the node's notes. The node
/// reads at its own pace, so at most a few chunks are in memory.
pub async fn upload(
    client: &mut AdminClient<Channel>,
    model: &str,
    label: &str,
    settings: VersionSettings,
    artifact: &LocalArtifact,
    notes: &PushNotes,
) -> Result<PushVersionResponse, CliError> {
    // A node of an earlier release would ignore the notes.
    if notes.explicit.values().any(|text| !text.is_empty()) {
        require_level(client, PROVENANCE_SINCE, "notes", "notes on versions").await?;
    }
    artifact.notes().iter().for_each(|line| output::note(line));
    let header = push_version_request::Header {
        notes: notes.explicit.clone(),
        automatic_notes: notes.automatic().await,
        ..header(model, label, settings, artifact)
    };
    let answer = send_with_header(header, artifact, |parts| client.push_version(parts)).await?;
    if !answer.notice.is_empty() {
        output::note(&format!("note: {model} {}: {}", answer.label, answer.notice));
    }
    if !answer.speed_note.is_empty() {
        output::note(&format!("note: {}", answer.speed_note));
    }
    Ok(answer)
}

/// Streams the artifact to a call that takes the messages of a push.
pub async fn send<Answer, Call: Future<Output = tonic::Result<tonic::Response<Answer>>>>(
    model: &str,
    label: &str,
    settings: VersionSettings,
    artifact: &LocalArtifact,
    call: impl FnOnce(ReceiverStream<PushVersionRequest>) -> Call,
) -> Result<Answer, CliError> {
    send_with_header(header(model, label, settings, artifact), artifact, call).await
}

fn header(
    model: &str,
    label: &str,
    settings: VersionSettings,
    artifact: &LocalArtifact,
) -> push_version_request::Header {
    push_version_request::Header {
        model: model.to_owned(),
        label: label.to_owned(),
        settings: Some(settings),
        sha256: artifact.sha256.clone(),
        size_bytes: artifact.size_bytes,
        request_id: new_request_id(),
        origin: artifact.origin.clone(),
        default_settings: artifact.default_settings,
        ..Default::default()
    }
}

async fn send_with_header<Answer, Call: Future<Output = tonic::Result<tonic::Response<Answer>>>>(
    header: push_version_request::Header,
    artifact: &LocalArtifact,
    call: impl FnOnce(ReceiverStream<PushVersionRequest>) -> Call,
) -> Result<Answer, CliError> {
    artifact.check_parts()?;
    artifact.check_private_files()?;

    let (sender, receiver) = mpsc::channel(CHUNKS_IN_FLIGHT);
    let bar = progress_bar(artifact.size_bytes, &format!("{} {}", header.model, header.label));
    let reader = {
        let artifact = artifact.clone();
        let bar = bar.clone();
        tokio::task::spawn_blocking(move || send_chunks(&artifact, header, &sender, &bar))
    };
    let answer = call(ReceiverStream::new(receiver)).await;
    bar.finish_and_clear();
    let read = reader.await.map_err(|error| CliError::Local(format!("the upload stopped: {error}")))?;

    // A local read error takes precedence, because the node's error would only say that the upload is too short.
    read?;
    Ok(answer?.into_inner())
}

/// Fails if a node runs a release that is too old for `option`.
pub(crate) async fn require_level(
    client: &mut AdminClient<Channel>,
    level: FeatureLevel,
    option: &str,
    feature: &str,
) -> Result<(), CliError> {
    let nodes = client.list_nodes(ListRequest::default()).await?.into_inner().nodes;
    match nodes.iter().find(|node| node.max_feature_level < level.get()) {
        Some(node) => Err(CliError::No(format!(
            "{option}: node {} runs a release without {feature}; upgrade all nodes first",
            node.node_id
        ))),
        None => Ok(()),
    }
}

/// Ends early and without an error if the node has closed the stream, because the node's response has the
/// reason.
fn send_chunks(
    artifact: &LocalArtifact,
    header: push_version_request::Header,
    sender: &mpsc::Sender<PushVersionRequest>,
    bar: &ProgressBar,
) -> Result<(), CliError> {
    if sender.blocking_send(PushVersionRequest { part: Some(Part::Header(header)) }).is_err() {
        return Ok(());
    }
    let mut hung_up = false;
    let chunks = Chunks { sender, bar, hung_up: &mut hung_up };
    let sent = artifact.write_to(BufWriter::with_capacity(CHUNK_BYTES, chunks));
    if hung_up { Ok(()) } else { sent }
}

/// Sends each write as one chunk.
struct Chunks<'a> {
    sender: &'a mpsc::Sender<PushVersionRequest>,
    bar: &'a ProgressBar,
    hung_up: &'a mut bool,
}

impl Write for Chunks<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = &bytes[..bytes.len().min(CHUNK_BYTES)];
        let part = Part::Chunk(Bytes::copy_from_slice(bytes));
        if self.sender.blocking_send(PushVersionRequest { part: Some(part) }).is_err() {
            *self.hung_up = true;
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        self.bar.inc(bytes.len() as u64);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The bar is drawn on stderr, and only if that is a terminal.
pub fn progress_bar(size_bytes: u64, what: &str) -> ProgressBar {
    let bar = ProgressBar::new(size_bytes).with_message(what.to_owned());
    let template = "{msg} [{bar:30}] {bytes} of {total_bytes}, {bytes_per_sec}";
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar
}
