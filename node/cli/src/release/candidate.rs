//! Makes the version to release from a model, the flags and what it inherits from the live version.

use std::fs::File;
use std::path::Path;

use starling_api::model_sources;
use starling_api::version_settings::{self, LiveOptions};
use starling_control::sources::identity::is_unmodified;
use starling_engine::bundle::{ModelKind, is_bundle};
use starling_proto::admin::{Version, VersionSettings};
use tempfile::TempDir;

use super::super::artefact::LocalArtefact;
use super::super::push_from::{self, LocalCopy};
use super::super::{CliError, pull};
use super::ReleaseArgs;
use super::model_files::ModelFiles;

pub(super) struct Candidate {
    pub(super) artefact: LocalArtefact,
    pub(super) settings: VersionSettings,
    /// Whether it has the model, the options and the settings of the live version.
    pub(super) equals_live: bool,
    /// Descriptions of the settings that it inherits from the live version.
    pub(super) inherited: Vec<String>,
    pub(super) copy: LocalCopy,
    _folder: TempDir,
}

fn local(error: impl std::fmt::Display) -> CliError {
    CliError::Local(format!("the model cannot be compared with the live version: {error}"))
}

impl Candidate {
    pub(super) async fn new(
        server: &str,
        args: &ReleaseArgs,
        live: Option<&Version>,
    ) -> Result<Self, CliError> {
        let base = live.filter(|_| !args.default_settings).and_then(|live| live.settings).unwrap_or_default();
        let settings = args.version.settings_over(base);
        let checked =
            version_settings::check(&settings).and_then(|()| version_settings::check_new(&settings));
        checked.map_err(|refused| CliError::Local(refused.to_string()))?;
        let copy = push_from::local_model(&args.source, args.trust_code).await?;
        let folder = tempfile::tempdir().map_err(local)?;
        let live_file = folder.path().join("live");
        let (mut live_files, mut sample, mut options) = (None, None, None);
        if let Some(live) = live {
            let mut file = File::create(&live_file).map_err(local)?;
            pull::download(server, &args.model, &live.label, &mut file).await?;
            let (files, sample_name) = ModelFiles::read(&live_file, Some(folder.path())).map_err(local)?;
            // A tar is sent as it is.
            let is_packed = copy.path.is_file() && is_bundle(&copy.path).unwrap_or(false);
            if !args.default_settings && !is_packed {
                // Example rows declare the inputs of a pickle, so they are not kept if those change.
                let is_pickle =
                    copy.path.is_file() && matches!(ModelKind::of(&copy.path), Ok(ModelKind::Python));
                let keeps_sample = is_pickle && args.version.sample.is_none() && args.new_inputs.is_empty();
                sample = sample_name.filter(|_| keeps_sample).map(|name| folder.path().join(name));
                let own_file_wins = copy.source.is_none()
                    || live.origin.as_ref().is_some_and(|it| is_unmodified(&it.fingerprint));
                let read = (!files.options.is_empty()).then(|| LiveOptions::read(&live_file, own_file_wins));
                options = read.transpose().map_err(local)?.flatten();
            }
            live_files = Some(files);
        }
        let live_options =
            live_files.iter().filter(|_| options.is_some()).flat_map(|files| files.options.keys());
        let live_options: Vec<&String> = live_options.collect();
        let mut inherited: Vec<String> = live_options.iter().map(|key| format!("the option {key}")).collect();
        let flags = args.version.all_options();
        let is_text = flags.added_to(serde_json::Map::new()).contains_key("task")
            || live_options.iter().any(|key| *key == "task");
        let (golden, own_sample) =
            (args.version.golden.clone().unwrap_or_default(), args.version.sample.as_deref());
        let read = LocalArtefact::read_as(&copy.path, &golden, own_sample.or(sample.as_deref()), is_text);
        let mut artefact = read
            .and_then(|read| read.with_options_over(&flags, options.as_ref()))
            .map_err(|error| copy.name_source(error))?;
        let has_additions = args.version.adds_files() || sample.is_some() || options.is_some();
        artefact.origin = copy.source.as_ref().map(|source| model_sources::origin(source, has_additions));
        inherited.extend(sample.map(|_| "the example rows".to_owned()));
        inherited.extend(Some(version_settings::describe(&base)).filter(|words| !words.is_empty()));
        let has_its_settings = live
            .is_some_and(|live| version_settings::are_same(&live.settings.unwrap_or_default(), &settings));
        let equals_live =
            has_its_settings && live_files == Some(files_of(&artefact, &folder.path().join("new"))?);
        Ok(Self { artefact, settings, equals_live, inherited, copy, _folder: folder })
    }
}

fn files_of(artefact: &LocalArtefact, scratch: &Path) -> Result<ModelFiles, CliError> {
    artefact.write_to(File::create(scratch).map_err(local)?)?;
    Ok(ModelFiles::read(scratch, None).map_err(local)?.0)
}
