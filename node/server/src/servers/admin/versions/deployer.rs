//! Pushes versions and starts rollouts for automations, in the same way as for users. Events name the
//! automation as the principal.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use digest_io::IoWrapper;
use futures::future::{BoxFuture, FutureExt};
use sha2::{Digest, Sha256};
use starling_api::model_sources;
use starling_api::rollout_wire::spec_to_wire;
use starling_api::version_settings::facts::{self, feature_names, keep_names};
use starling_api::version_settings::option_keys::OptionKey;
use starling_api::version_settings::{LiveOptions, from_stored, picked_classes};
use starling_connectors::sources::{Buckets, identity};
use starling_control::automations::{Deploy, NewVersion, PushOutcome, StepError};
use starling_domain::rollouts::RolloutSpec;
use starling_domain::{Model, Ordinal, Phase, Principal, RolloutName, Version};
use starling_engine::bundle::{self, BundleError, Contents, ModelKind, OPTIONS_FILE, private_files};
use starling_proto::admin::push_version_request::{Header, Part};
use starling_proto::admin::rollouts_server::Rollouts;
use starling_proto::admin::{PushVersionRequest, StartRolloutRequest};
use starling_raft::artifacts::ArtifactStore;
use starling_resources::tokens::Role;
use starling_rollouts::manifest::rollout::VersionChoice;
use tokio::sync::mpsc::{self, Sender};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status};

use super::{inspect, push, pushed_kind};
use crate::caller::Caller;
use crate::node::Node;
use crate::servers::admin::AdminService;
use crate::servers::auth::auth_context::AuthContext;
use crate::servers::auth::code_permission::CodeForbidden;

const CHUNK_BYTES: usize = 512 * 1024;
const CHUNKS_WAITING_MAX: usize = 4;

type PushMessage = Result<PushVersionRequest, Status>;

pub struct Deployer {
    /// Weak, because the node holds the automations.
    node: Weak<Node>,
    buckets: Option<Arc<dyn Buckets>>,
}

impl Deployer {
    pub fn new(node: &Arc<Node>, buckets: Option<Arc<dyn Buckets>>) -> Self {
        Self { node: Arc::downgrade(node), buckets }
    }

    fn node(&self) -> Result<Arc<Node>, StepError> {
        self.node.upgrade().ok_or_else(|| StepError::transient("this node is stopping"))
    }
}

/// The files of a new version, as they are uploaded.
struct Package {
    path: PathBuf,
    /// `None` if the path is a file that is sent as it is.
    contents: Option<Contents>,
    /// The model's format. `None` if the path is a tar archive, which is sent without being examined.
    kind: Option<ModelKind>,
    sha256: String,
    /// Whether inherited options have changed the fetched model.
    has_additions: bool,
}

impl Deploy for Deployer {
    fn push<'a>(
        &'a self,
        by: &'a str,
        version: NewVersion<'a>,
    ) -> BoxFuture<'a, Result<PushOutcome, StepError>> {
        let push = async move {
            let node = self.node()?;
            let timeout = node.settings.admin_timeout.max(node.settings.load_timeout);
            let running = node.running().map_err(|starting| step_error(starting.into()))?;
            let state = running.consensus.applied().state;
            let model = state.models.get(version.model.as_str());
            let live = model.and_then(|model| state.stable_version(model));
            // Whether the automation may push a model that runs code, such as a Python model.
            let code = if version.code { Ok(()) } else { Err(CodeForbidden::OfAutomation) };
            let caller = AdminService::new(node.clone()).caller(&request_by(by, ())).map_err(step_error)?;
            let caller = Caller { timeout, code, ..caller };
            // The new version inherits options and settings from the stable one.
            let mut options = None;
            if let Some((model, live)) = model.zip(live.as_ref())
                && let Some(inherited) = read_options(live, &running.artifacts, timeout).await?
            {
                options =
                    Box::pin(applicable_options(&node, &caller, model, live, inherited, &version)).await?;
            }
            let files = version.files.to_owned();
            let scratch = version.scratch.to_owned();
            let package = tokio::task::spawn_blocking(move || pack(&files, &scratch, options.as_ref())).await;
            let package = package.map_err(StepError::permanent)??;

            let state = running.consensus.applied().state;
            let settings = live.as_ref().map(|live| live.settings).unwrap_or_default();
            // Versions that failed to load are left out, because a push replaces or retries them.
            let versions: Vec<&Arc<Version>> = match state.models.get(version.model.as_str()) {
                Some(model) => {
                    model.versions.values().filter(|known| !matches!(known.phase, Phase::Failed(_))).collect()
                }
                None => Vec::new(),
            };
            let is_same =
                |known: &Version| known.digest.to_string() == package.sha256 && known.settings == settings;
            // Each label in use, and whether its version is identical to the new one.
            let taken: Vec<(&str, bool)> =
                versions.iter().map(|known| (known.label.as_str(), is_same(known))).collect();
            let label = version.source.label_for(&package.sha256, &taken);
            if let Some(existing) = versions.iter().find(|known| known.label.as_str() == label) {
                return Ok(PushOutcome { label, ordinal: Some(existing.ordinal) });
            }
            if let Some(kind) = &package.kind {
                pushed_kind::check(kind, &settings, code).map_err(|error| step_error(error.into()))?;
            }
            if version.dry_run {
                return Ok(PushOutcome { label, ordinal: None });
            }

            let header = Header {
                model: version.model.to_string(),
                label,
                settings: Some(from_stored(&settings)),
                sha256: package.sha256.clone(),
                origin: Some(model_sources::origin(version.source, package.has_additions)),
                ..Header::default()
            };
            let (sender, receiver) = mpsc::channel(CHUNKS_WAITING_MAX);
            tokio::task::spawn_blocking(move || send(&package, header, &sender));
            let pushed = push::push(node.clone(), caller, ReceiverStream::new(receiver));
            let timeout_error =
                |_| Status::deadline_exceeded(format!("it was not pushed within {timeout:?}"));
            match tokio::time::timeout(timeout, pushed).await.map_err(timeout_error).flatten() {
                Ok(pushed) => {
                    Ok(PushOutcome { label: pushed.label, ordinal: Some(Ordinal::new(pushed.ordinal)) })
                }
                // Somebody has taken the label meanwhile. The next try chooses another one.
                Err(status) if status.code() == Code::AlreadyExists => {
                    Err(StepError::transient(status.message()))
                }
                Err(status) => Err(step_error(status)),
            }
        };
        push.boxed()
    }

    fn start<'a>(
        &'a self,
        by: &'a str,
        name: &'a RolloutName,
        plan: &'a RolloutSpec<VersionChoice>,
        again: bool,
    ) -> BoxFuture<'a, Result<(), StepError>> {
        let start = async move {
            let version =
                |version: &VersionChoice| version.as_ref().map(ToString::to_string).unwrap_or_default();
            let name = name.to_string();
            let spec = Some(spec_to_wire(plan, version));
            let request = StartRolloutRequest { name, spec, again, request_id: String::new() };
            let service = AdminService::new(self.node()?);
            let started = Rollouts::start_rollout(&service, request_by(by, request)).await;
            started.map(drop).map_err(step_error)
        };
        start.boxed()
    }

    fn buckets(&self) -> Option<Arc<dyn Buckets>> {
        self.buckets.clone()
    }
}

fn request_by<T>(automation: &str, message: T) -> Request<T> {
    let principal = Principal::named(&format!("automation:{automation}"));
    let mut request = Request::new(message);
    request
        .extensions_mut()
        .insert(AuthContext { role: Role::Deployer, ..AuthContext::unrestricted(principal) });
    request
}

/// Reads the options of the live version, which the new one inherits. `None` if it has none.
async fn read_options(
    live: &Version,
    artifacts: &ArtifactStore,
    timeout: Duration,
) -> Result<Option<LiveOptions>, StepError> {
    let unreadable = |error: String| {
        StepError::transient(format!("the options of {} cannot be read: {error}", live.label))
    };
    let file = artifacts.ensure_local(live.digest, live.size_bytes, timeout).await;
    let file = file.map_err(|error| unreadable(error.to_string()))?;
    let is_from_source =
        live.origin.as_ref().is_some_and(|origin| identity::is_unmodified(origin.fingerprint()));
    let read = tokio::task::spawn_blocking(move || {
        if bundle::is_bundle(&file).map_err(io::Error::other)? {
            LiveOptions::read(&file, is_from_source)
        } else {
            Ok(None)
        }
    });
    read.await.map_err(io::Error::other).flatten().map_err(|error| unreadable(error.to_string()))
}

/// Returns the inherited options without those that do not apply to the new file.
async fn applicable_options(
    node: &Node,
    caller: &Caller,
    model: &Model,
    live: &Version,
    options: LiveOptions,
    version: &NewVersion<'_>,
) -> Result<Option<LiveOptions>, StepError> {
    // *Facts* are options that describe one particular file, such as the names of its columns.
    if !facts::has_facts(&options) {
        return Ok(Some(options));
    }

    let scratch = tempfile::tempdir_in(version.scratch).map_err(StepError::permanent)?;
    let fetched = version.files.to_owned();
    let folder = scratch.path().to_owned();

    // Packs the new model without inherited options, to see what it declares itself.
    let bare = tokio::task::spawn_blocking(move || {
        let package = pack(&fetched, &folder, None)?;
        let file = folder.join("bare");
        write(&package, &mut File::create(&file).map_err(StepError::permanent)?)
            .map_err(StepError::permanent)?;
        Ok::<_, StepError>(file)
    });
    let bare = bare.await.map_err(StepError::permanent)??;

    let files = inspect::read_files(bare.clone()).await.map_err(step_error)?;
    if inspect::files_of(node, caller, live).await.map_err(step_error)?.has_same_model_as(&files) {
        return Ok(Some(options));
    }
    let label = live.label.as_str();
    let Some(mut options) = facts::inherit(options, &files.options, label).map_err(StepError::permanent)?
    else {
        return Ok(None);
    };

    // Options may select a class by its position, and the new model may order its classes differently.
    if picked_classes::has_positions(&options) {
        let old = inspect::picks_of(node, caller, model, live).await.map_err(step_error)?;
        let without_columns = options.clone().without(OptionKey::Columns);
        let new = inspect::own_classes(
            node,
            caller,
            model.name.as_str(),
            bare.clone(),
            live.settings,
            without_columns,
        )
        .await
        .map_err(step_error)?;
        let remapped =
            picked_classes::remap_positions(options, label, &old, &new).map_err(StepError::permanent)?;

        remapped.notes.iter().for_each(|note| tracing::warn!(model = %model.name, "{note}"));
        options = remapped.options;
    }

    // The `columns` option is inherited only if the new file's feature names match those of the live version.
    let columns_apply = !options.has(OptionKey::Columns)
        || has_same_columns(node, caller, model.name.as_str(), live, bare).await.map_err(step_error)?;
    Ok(if columns_apply { Some(options) } else { options.without(OptionKey::Columns) })
}

/// Whether the feature names in `file` agree with those that `live` serves, or with those in its model file.
async fn has_same_columns(
    node: &Node,
    caller: &Caller,
    model: &str,
    live: &Version,
    file: PathBuf,
) -> Result<bool, Status> {
    let new_names = inspect::own_names(node, caller, model, file, live.settings).await?;
    if keep_names(&new_names, &feature_names(&live.signature), true) {
        return Ok(true);
    }
    let live_file = inspect::local_file(node, caller, live).await?;
    Ok(inspect::own_names(node, caller, model, live_file, live.settings).await? == new_names)
}

/// Unpacks the fetched files if need be, adds the options, and hashes the result. Blocking.
fn pack(fetched: &Path, scratch: &Path, options: Option<&LiveOptions>) -> Result<Package, StepError> {
    let mut path = model_sources::unpack_compressed(fetched, scratch)?;
    let mut is_tar = path.is_file() && bundle::is_bundle(&path).map_err(StepError::permanent)?;
    if is_tar && options.is_some() {
        bundle::unpack(&path, scratch).map_err(StepError::permanent)?;
        path = scratch.to_owned();
        is_tar = false;
    }

    // The options of a folder decide which of its files are packed.
    let options_folder = if path.is_dir() { path.as_path() } else { scratch };
    let written = options.map(|options| options.write_to(options_folder)).transpose();
    let written = written.map_err(|error| StepError::permanent(format!("{OPTIONS_FILE}: {error}")))?;

    let mut kind = None;
    let mut contents = None;
    if !is_tar {
        kind = Some(ModelKind::running(&path, None).map_err(StepError::permanent)?);
        contents = Some(Contents::new(&path, &[]).map_err(StepError::permanent)?);
    }

    let has_additions = written == Some(true);
    if let Some(contents) = contents.as_mut()
        && has_additions
    {
        contents.add(OPTIONS_FILE, &options_folder.join(OPTIONS_FILE));
    }

    contents.iter().try_for_each(|contents| contents.check_parts(true)).map_err(StepError::permanent)?;

    // A single model file needs no archive around it.
    let contents = contents.filter(|contents| contents.single_file() != Some(path.as_path()));
    let original = Some("the source");
    let checked = match &contents {
        Some(contents) => private_files::check_contents(contents, original),
        None => private_files::check_file(&path, scratch, original),
    };
    checked.map_err(StepError::permanent)?;

    let package = Package { path, contents, kind, sha256: String::new(), has_additions };
    let mut hasher = IoWrapper(Sha256::new());
    write(&package, &mut hasher).map_err(StepError::permanent)?;
    Ok(Package { sha256: hex::encode(hasher.0.finalize()), ..package })
}

fn step_error(status: Status) -> StepError {
    let is_transient = !matches!(
        status.code(),
        Code::InvalidArgument | Code::NotFound | Code::AlreadyExists | Code::PermissionDenied
    );
    StepError { is_transient, ..StepError::permanent(status.message()) }
}

/// Sends a file as it is, and anything else as a tar. Blocks.
fn send(package: &Package, header: Header, sender: &Sender<PushMessage>) {
    if sender.blocking_send(Ok(PushVersionRequest { part: Some(Part::Header(header)) })).is_err() {
        return;
    }
    let mut out = BufWriter::with_capacity(CHUNK_BYTES, Chunks(sender));
    let written = write(package, &mut out);
    if let Err(error) = written.and_then(|()| out.flush().map_err(|error| io_error(&package.path, error))) {
        // If the push has ended early, the receiver is gone.
        let _ = sender.blocking_send(Err(Status::invalid_argument(error.to_string())));
    }
}

fn write(package: &Package, out: &mut impl Write) -> Result<(), BundleError> {
    match &package.contents {
        Some(contents) => contents.write(out),
        None => {
            let copied = File::open(&package.path).and_then(|mut file| io::copy(&mut file, out));
            copied.map(drop).map_err(|error| io_error(&package.path, error))
        }
    }
}

fn io_error(path: &Path, source: io::Error) -> BundleError {
    BundleError::Io { path: path.to_owned(), source }
}

/// Sends each write as one chunk.
struct Chunks<'a>(&'a Sender<PushMessage>);

impl Write for Chunks<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = &bytes[..bytes.len().min(CHUNK_BYTES)];
        let part = Part::Chunk(Bytes::copy_from_slice(bytes));
        let sent = self.0.blocking_send(Ok(PushVersionRequest { part: Some(part) }));
        sent.map(|()| bytes.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
