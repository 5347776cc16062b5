//! Builds the candidate of `starling release`: the new version, made from the model files, the flags and the
//! settings that it inherits from the live version.
//!
//! The live version is downloaded to read its options and its sample (example rows). These may not fit a retrained
//! model, so the candidate is packed with and without them, and a node inspects each artifact without registering it.

use std::fs::File;
use std::path::{Path, PathBuf};

use starling_api::client::connection::admin;
use starling_api::version_settings::facts::{self, keep_names};
use starling_api::version_settings::model_files::ModelFiles;
use starling_api::version_settings::option_keys::{Inheritance, OptionKey, inheritance_of};
use starling_api::version_settings::{self, LiveOptions, VersionSpec, picked_classes};
use starling_connectors::sources::identity::is_unmodified;
use starling_engine::bundle::{ModelKind, has_saved_model, is_bundle};
use starling_engine::outputs::output_classes;
use starling_engine::{SAMPLE_TABLES, prediction_tables};
use starling_proto::admin::{InspectVersionResponse, Version, VersionSettings};
use tempfile::TempDir;
use tonic::{Code, Status};

use super::{ReleaseArgs, lost_steps};
use crate::commands::models::{compile, model, pull};
use crate::packing::artifact::{DeclaredKind, LocalArtifact, class_with_sample};
use crate::packing::local_archive::LocalArchive;
use crate::packing::push_from::{self, LocalCopy};
use crate::{CliError, output};

pub(super) struct Candidate {
    pub(super) artifact: LocalArtifact,
    pub(super) settings: VersionSettings,
    pub(super) inspected: InspectVersionResponse,
    /// Descriptions of the settings that the candidate inherits from the live version.
    pub(super) inherited: Vec<String>,
    /// Whether the live version's example rows were left out because they do not fit the candidate.
    pub(super) is_sample_dropped: bool,
    pub(super) copy: LocalCopy,
    _folder: TempDir,
}

/// The label to pass when the node should not compare the artifact with a particular version.
const NO_COMPARISON: &str = "";

/// The files that the candidate inherits from the live version: its sample (example rows) and its options.
#[derive(Clone, Default)]
struct InheritedFiles {
    sample: Option<PathBuf>,
    options: Option<LiveOptions>,
}

impl InheritedFiles {
    fn has(&self, key: OptionKey) -> bool {
        self.options.as_ref().is_some_and(|options| options.has(key))
    }

    /// The node cannot distinguish inherited options from flags, so the error gets a hint here.
    fn add_hint(&self, error: CliError) -> CliError {
        let (what, flag) = if self.has(OptionKey::Columns) {
            ("columns", "--columns")
        } else if self.sample.is_some() {
            ("example rows", "--sample")
        } else {
            return error;
        };
        match error {
            CliError::Refused(status) if status.code() == Code::InvalidArgument => {
                Status::invalid_argument(format!(
                    "{}. It has inherited the {what} of the live version; {flag} replaces them",
                    status.message()
                ))
                .into()
            }
            other => other,
        }
    }

    fn without(self, key: OptionKey) -> Self {
        Self { options: self.options.and_then(|options| options.without(key)), ..self }
    }

    fn without_feature_names(self) -> Self {
        Self { sample: None, ..self.without(OptionKey::Columns) }
    }
}

fn comparison_error(error: impl std::fmt::Display) -> CliError {
    CliError::Local(format!("the model cannot be compared with the live version: {error}"))
}

impl Candidate {
    pub(super) async fn new(
        server: &str,
        args: &ReleaseArgs,
        live: Option<&Version>,
    ) -> Result<Self, CliError> {
        let inherited = if args.default_settings { None } else { live.and_then(|live| live.settings) };
        let base = inherited.unwrap_or_default();
        let settings = args.version.settings_over(base);
        let checked =
            version_settings::check(&settings).and_then(|()| version_settings::check_new(&settings));
        checked.map_err(|refused| CliError::Local(refused.to_string()))?;

        let copy =
            push_from::local_model_or_steps(&args.source, &args.version.all_options(), args.trust_code)
                .await?;
        let (copy, version) = if args.compile {
            Box::pin(compile::before_push(copy, &args.version)).await?
        } else {
            (copy, args.version.clone())
        };
        let folder = tempfile::tempdir().map_err(comparison_error)?;
        let builder = CandidateBuilder {
            server,
            args,
            version: &version,
            settings,
            copy: &copy,
            folder: folder.path(),
        };

        let mut inherited_files = InheritedFiles::default();
        let mut live_files = None;
        let mut is_sample_dropped = false;
        if let Some(live) = live {
            let (files, inheritable) = builder.inheritable_files(live).await?;
            inherited_files = Box::pin(builder.keep_applicable(inheritable.clone(), live, &files)).await?;
            live_files = Some(files);
            is_sample_dropped = inheritable.sample != inherited_files.sample;
        }

        let artifact = builder.artifact(&inherited_files)?;
        if let Some(live_files) = &live_files {
            builder.check_steps(live_files, &artifact)?;
        }
        let mut unknown =
            live_files.iter().flat_map(|files| facts::unknown_keys(&files.options)).collect::<Vec<_>>();
        if !unknown.is_empty() && !args.default_settings {
            let own = builder.files_of(&artifact)?.options;
            unknown.retain(|name| !own.contains_key(*name));
            unknown.iter().for_each(|name| {
                output::note(&format!("warning: the unknown option {name} is not inherited"))
            });
        }

        let inspected = builder.inspect(&artifact).await.map_err(|error| inherited_files.add_hint(error))?;
        if !inspected.notice.is_empty() {
            output::note(&format!("warning: {}", inspected.notice));
        }
        let options = inherited_files.options.map(|options| options.values()).unwrap_or_default();
        let mut inherited: Vec<String> = options.keys().map(|key| format!("the option {key}")).collect();
        let order = &inspected.column_order;
        let signature = serde_json::from_str::<starling_domain::Signature>(&inspected.signature);
        if !order.is_empty() && signature.is_ok_and(|signature| signature.matrix.is_some()) {
            inherited.push("the order of the matrix".to_owned());
        } else if !order.is_empty() && live.is_some_and(|live| live.column_order == *order) {
            inherited.push("the order of the inputs".to_owned());
        }
        inherited.extend(inherited_files.sample.map(|_| "the example rows".to_owned()));
        inherited.extend(Some(version_settings::describe(&base)).filter(|words| !words.is_empty()));
        Ok(Self { artifact, settings, inspected, inherited, is_sample_dropped, copy, _folder: folder })
    }

    /// Whether the version would predict the same, and has the same settings.
    pub(super) fn is_same_as(&self, version: &Version) -> bool {
        (version.sha256 == self.artifact.sha256 || self.inspected.same_versions.contains(&version.label))
            && version_settings::are_same(&version.settings.unwrap_or_default(), &self.settings)
            && version.column_order == self.inspected.column_order
            && version.json_outputs == self.inspected.json_outputs
    }
}

/// Packs the candidate with different inherited files, and has a node inspect the result.
struct CandidateBuilder<'a> {
    server: &'a str,
    args: &'a ReleaseArgs,
    /// Takes the place of `args.version`.
    version: &'a VersionSpec,
    settings: VersionSettings,
    copy: &'a LocalCopy,
    folder: &'a Path,
}

impl CandidateBuilder<'_> {
    /// The files of the live version, and what the candidate could inherit from them.
    async fn inheritable_files(&self, live: &Version) -> Result<(ModelFiles, InheritedFiles), CliError> {
        let Self { args, copy, .. } = self;
        let live_file = self.folder.join("live");
        pull::download(
            self.server,
            &args.model,
            &live.label,
            &mut File::create(&live_file).map_err(comparison_error)?,
        )
        .await?;

        let (files, sample) = ModelFiles::read(&live_file, Some(self.folder)).map_err(comparison_error)?;

        // Nothing is inherited with `--default-settings`, or by a tar, which is sent as it is.
        if args.default_settings || copy.path.is_file() && is_bundle(&copy.path).unwrap_or(false) {
            return Ok((files, InheritedFiles::default()));
        }

        let archive = LocalArchive::unpack(&copy.path)?;
        let path = archive.as_ref().map_or(&copy.path, |archive| &archive.folder);
        let has_own_sample = || SAMPLE_TABLES.iter().chain(&["sample.json"]).any(|it| path.join(it).exists());
        let takes_sample = ModelKind::new(path).is_ok_and(ModelKind::needs_python)
            && (copy.steps.is_some() || path.is_file() || has_saved_model(path) && !has_own_sample());
        let sample = if takes_sample && self.version.sample.is_none() {
            sample.map(|name| self.folder.join(name))
        } else {
            None
        };

        // Whether the new model's own options file takes precedence over the live version's options.
        let own_file_wins =
            copy.source.is_none() || live.origin.as_ref().is_some_and(|it| is_unmodified(&it.fingerprint));
        let options = if files.options.is_empty() {
            None
        } else {
            LiveOptions::read(&live_file, own_file_wins).map_err(comparison_error)?
        };
        Ok((files, InheritedFiles { sample, options }))
    }

    fn check_steps(&self, live: &ModelFiles, artifact: &LocalArtifact) -> Result<(), CliError> {
        let live_steps = lost_steps::steps_in(&live.options);
        // A compiled file contains its steps, and code applies its own.
        let has = |name: &str| self.copy.path.join(name).is_file();
        let hides_steps = self.args.compile || has("model.py") || has("MLmodel");
        if live_steps.is_empty() || hides_steps || self.args.default_settings {
            return Ok(());
        }

        let own = self.files_of(artifact)?;
        let is_checked =
            self.version.sample_predictions.is_some() || prediction_tables().any(|name| has(&name));
        let refusal = lost_steps::refusal(&live_steps, &lost_steps::steps_in(&own.options), is_checked);
        refusal.map_or(Ok(()), |reason| Err(Status::failed_precondition(reason).into()))
    }

    /// Removes the inherited options that do not apply to the new file. There are two kinds: "settings" apply to
    /// any file, while "facts", such as column names, describe the live file and must be checked against the new one.
    async fn keep_applicable(
        &self,
        inheritable: InheritedFiles,
        live: &Version,
        live_files: &ModelFiles,
    ) -> Result<InheritedFiles, CliError> {
        if inheritable.sample.is_none() && !inheritable.options.as_ref().is_some_and(facts::has_facts) {
            return Ok(inheritable);
        }

        let is_setting = |name: &str| inheritance_of(name) == Inheritance::Setting;
        let settings = InheritedFiles {
            sample: None,
            options: inheritable.options.clone().and_then(|it| it.only(is_setting)),
        };
        let files = self.files_of(&self.artifact(&settings)?)?;
        if files.has_same_model_as(live_files) {
            return Ok(inheritable);
        }

        let options = inheritable
            .options
            .map(|options| facts::inherit(options, &files.options, &live.label))
            .transpose();
        let options = options.map_err(|error| Status::failed_precondition(error.to_string()))?.flatten();
        let mut inherited_files = InheritedFiles { options, ..inheritable };
        if self.version.all_options().maps_outputs() {
            inherited_files = inherited_files.without(OptionKey::OutputMap);
        }

        if let Some(options) = inherited_files.options.clone().filter(picked_classes::has_positions) {
            inherited_files.options =
                Some(self.with_moved_positions(options, &inherited_files, &live.label).await?);
        }

        self.drop_conflicting_feature_names(inherited_files, live).await
    }

    /// The sample and the `columns` option name the features. They are kept only if the new file has no feature
    /// names, if they preserve its names, or if the live version's file has the same names.
    async fn drop_conflicting_feature_names(
        &self,
        inherited_files: InheritedFiles,
        live: &Version,
    ) -> Result<InheritedFiles, CliError> {
        if inherited_files.sample.is_none() && !inherited_files.has(OptionKey::Columns) {
            return Ok(inherited_files);
        }
        let bare = inherited_files.clone().without_feature_names();
        let artifact = self.artifact(&bare)?;
        let own_names = self.names(&artifact, NO_COMPARISON).await?.feature_names;
        if own_names.is_empty() {
            return Ok(inherited_files);
        }
        let inherited_names =
            self.names(&self.artifact(&inherited_files)?, NO_COMPARISON).await?.feature_names;
        if keep_names(&own_names, &inherited_names, inherited_files.has(OptionKey::Columns)) {
            return Ok(inherited_files);
        }
        let live_names = self.names(&artifact, &live.label).await?.compared_feature_names;
        Ok(if own_names == live_names { inherited_files } else { bare })
    }

    /// Updates inherited options that select a class by position, because the new model may order its classes
    /// differently.
    async fn with_moved_positions(
        &self,
        options: LiveOptions,
        inherited_files: &InheritedFiles,
        live: &str,
    ) -> Result<LiveOptions, CliError> {
        let inspect = async |inherited_files: &InheritedFiles| {
            let artifact = self.artifact(inherited_files)?;
            let mut client = admin(self.server).await?;
            model::send(&self.args.model, live, self.settings, &artifact, |parts| {
                client.inspect_classes(parts)
            })
            .await
        };

        let inspected = match inspect(inherited_files).await {
            // The example rows or the columns may not fit the new file.
            Err(CliError::Refused(status)) if status.code() == Code::InvalidArgument => {
                inspect(&inherited_files.clone().without_feature_names()).await
            }
            other => other,
        };
        let inspected = inspected.map_err(|error| self.copy.name_source(error))?;

        let [old, new] =
            [&inspected.of_live_version, &inspected.own].map(|all| output_classes::from_wire(all));
        let remapped = picked_classes::remap_positions(options, live, &old, &new);
        let remapped = remapped.map_err(|lost| Status::failed_precondition(lost.to_string()))?;
        remapped.notes.iter().for_each(|note| output::note(note));
        Ok(remapped.options)
    }

    /// Asks the node for the artifact's feature names. The response is empty if the node cannot inspect the
    /// artifact.
    async fn names(
        &self,
        artifact: &LocalArtifact,
        compared: &str,
    ) -> Result<InspectVersionResponse, CliError> {
        match self.call(artifact, compared).await {
            Err(CliError::Refused(status)) if status.code() == Code::InvalidArgument => {
                Ok(InspectVersionResponse::default())
            }
            other => other,
        }
    }

    async fn inspect(&self, artifact: &LocalArtifact) -> Result<InspectVersionResponse, CliError> {
        self.call(artifact, NO_COMPARISON).await.map_err(|error| self.copy.name_source(error))
    }

    /// Sends the artifact to a node for inspection. `compared` is the label of a version to compare it with, or
    /// empty.
    async fn call(
        &self,
        artifact: &LocalArtifact,
        compared: &str,
    ) -> Result<InspectVersionResponse, CliError> {
        let mut client = admin(self.server).await?;
        model::send(&self.args.model, compared, self.settings, artifact, |parts| {
            client.inspect_version(parts)
        })
        .await
    }

    fn artifact(&self, inherited_files: &InheritedFiles) -> Result<LocalArtifact, CliError> {
        let version = self.version;
        let copy = self.copy;
        let flags = self.version.all_options();
        let declared = match DeclaredKind::by(&flags) {
            DeclaredKind::Nothing if inherited_files.has(OptionKey::Task) => DeclaredKind::Text,
            DeclaredKind::Nothing if inherited_files.has(OptionKey::MlServerSettings) => DeclaredKind::Steps,
            declared => declared,
        };
        if version.sample.is_some()
            && (flags.is_mlserver_class() || inherited_files.has(OptionKey::MlServerSettings))
        {
            return Err(class_with_sample());
        }

        let sample = version.sample.as_deref().or(inherited_files.sample.as_deref());
        let read =
            LocalArtifact::read_as(&copy.path, &version.golden.clone().unwrap_or_default(), sample, declared);
        let mut artifact = read
            .and_then(|read| read.with_inherited_options(&flags, inherited_files.options.as_ref()))
            .and_then(|read| read.with_sample_predictions(version.sample_predictions.as_deref()))
            .map_err(|error| copy.name_source(error))?;
        let has_additions = version.adds_files() || sample.is_some() || inherited_files.options.is_some();
        artifact.origin = copy.origin(has_additions);
        artifact.default_settings = self.args.default_settings;
        Ok(artifact)
    }

    fn files_of(&self, artifact: &LocalArtifact) -> Result<ModelFiles, CliError> {
        let scratch = self.folder.join("new");
        artifact.write_to(File::create(&scratch).map_err(comparison_error)?)?;
        let (files, _sample) = ModelFiles::read(&scratch, None).map_err(comparison_error)?;
        Ok(files)
    }
}
