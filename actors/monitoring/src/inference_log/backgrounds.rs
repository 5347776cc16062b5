//! Stores the background data for SHAP values: one file for each version, on every node. The Raft log refers to the
//! files by digest. A file that it no longer refers to is deleted at once, because it may hold personal data that must
//! be erased. A version's setup is its background data together with the settings of its `Factors` resource.
//!
//! `Factors` configures a model's explanations, and `Capture` configures which of its inputs are logged or redacted. A
//! background is frozen once its digest is in the Raft log. Its file holds `Cases`: the sampled rows, their tensors,
//! and their prediction ids (`decisions`).

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use sha2::{Digest, Sha256};
use starling_domain::resources::{DetailUpdate, STATUSES_MAX};
use starling_domain::{LogIndex, Model, Resource, ResourceCommand, State, Version};
use starling_engine::explanations::Background;
use starling_engine::tensor::input_rules::InputRules;
use starling_proto::inference::ModelInferRequest;
use starling_proto::record::Cases;
use starling_raft::atomic_file;
use starling_raft::consensus::AppliedState;
use starling_resources::all_of;
use starling_resources::controller::propose;
use starling_resources::document::spec_of;
use starling_serving::Inference;
use starling_serving::explanations::ExplanationSetup;
use starling_serving::routing::routing_table::VersionId;

use super::Capture;
use super::cases::{recorded_inputs, redacted_inputs, take};
use super::copies::transfer;
use super::node_log::{InferenceLog, InferenceLogError, InferenceLogInner};
use crate::explanations::Factors;
use crate::explanations::frozen::{self, StoredBackground};

/// The subfolder of the inference log that holds the files. Peers use the same prefix when they request a file. It
/// cannot collide with a model's folder, because it is not a valid model name.
pub(super) const BACKGROUNDS: &str = "_backgrounds";
/// Pause before a file that no peer had is requested again.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Pause of a node that is still catching up with the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Identifies the sources of a setup: the background's digest, and the revisions of `Factors` and `Capture`.
type BackgroundKey = (String, LogIndex, Option<LogIndex>);
type BackgroundCache = HashMap<VersionId, (BackgroundKey, Arc<ExplanationSetup>)>;

/// The background of a version, with its model's settings for explanations.
pub struct VersionBackground {
    pub factors: Factors,
    pub sha256: String,
    /// The inputs of all its rows.
    pub inputs: ModelInferRequest,
}

impl InferenceLog {
    /// Returns the background of a version, or the reason why there is none.
    pub async fn background(
        &self,
        state: &State,
        model: &Model,
        version: &Version,
    ) -> Result<VersionBackground, String> {
        let model_declaration = declared(state).into_iter().find(|(.., candidate)| candidate.id == model.id);
        let Some((declared, factors, _)) = model_declaration else {
            return Err(format!(
                "model '{}' declares no factors; add `explanations` to its manifest",
                model.name
            ));
        };
        let frozen = frozen::from_version(&declared, version);
        let frozen = frozen.ok_or_else(|| not_frozen_reason(&declared, version))?;
        let cases = self.record.read_background(&frozen.sha256).await?;
        let inputs = without_redacted(cases, &redacted_inputs(state, model.name.as_str(), version));
        Ok(VersionBackground { factors, sha256: frozen.sha256, inputs })
    }
}

/// Returns each `Factors` resource whose model exists, with its parsed spec and that model.
pub(super) fn declared(state: &State) -> Vec<(Arc<Resource>, Factors, Arc<Model>)> {
    let with_spec_and_model = |declared: &Arc<Resource>| {
        let model = state.models.get(declared.key.name.as_str())?;
        Some((Arc::clone(declared), spec_of(declared)?, Arc::clone(model)))
    };
    all_of::<Factors>(state).filter_map(with_spec_and_model).collect()
}

pub(super) fn has_changed(before: &State, applied: &AppliedState) -> bool {
    !applied.state.resources.is_same(&before.resources) || applied.state.models != before.models
}

impl InferenceLogInner {
    fn background_path(&self, sha256: &str) -> PathBuf {
        self.folder.join(BACKGROUNDS).join(sha256)
    }

    /// Writes a background file before its digest is recorded in the Raft log. Returns the digest.
    pub(super) fn save_background(&self, cases: &Cases) -> io::Result<String> {
        let content = cases.encode_to_vec();
        let sha256 = digest(&content);
        fs::create_dir_all(self.folder.join(BACKGROUNDS))?;
        atomic_file::replace(&self.background_path(&sha256), |mut file| file.write_all(&content))?;
        Ok(sha256)
    }

    pub(super) fn drop_background(&self, sha256: &str) -> io::Result<()> {
        match fs::remove_file(self.background_path(sha256)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Whether no node has the file with this digest, for example after a backup was restored.
    pub(super) async fn is_lost(&self, sha256: &str) -> bool {
        let (_, unreachable_nodes) = self.others();
        !self.background_path(sha256).is_file()
            && unreachable_nodes.is_empty()
            && self.read_background(sha256).await.is_err()
    }

    /// Returns a background, if need be from another node. The error says why there is none.
    pub(super) async fn read_background(&self, sha256: &str) -> Result<Cases, String> {
        let path = self.background_path(sha256);
        let (reachable, _) = self.others();
        for node in reachable {
            let _fetching = self.fetching.lock().await;
            if path.is_file() {
                break;
            }
            if let Err(error) = transfer::fetch_background(&self.peers, node, sha256, &self.folder).await {
                tracing::debug!(%node, %error, "a background was not fetched");
            }
        }
        let content = match tokio::fs::read(&path).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err("no reachable node has its background data".to_owned());
            }
            content => content.map_err(|error| format!("its background cannot be read: {error}"))?,
        };
        if digest(&content) != sha256 {
            let _ = self.drop_background(sha256);
            return Err("its background data file is corrupt and will be fetched again".to_owned());
        }
        Cases::decode(&*content).map_err(|error| format!("its background cannot be read: {error}"))
    }

    /// Keeps this node's serving layer supplied with the current setups, and deletes files that the Raft log no longer
    /// refers to. Runs until the node stops.
    pub(super) async fn follow_backgrounds(self: Arc<Self>, inference: Inference) {
        // Catch up first. An outdated state does not refer to the newest files, which would then be deleted.
        while !inference.has_caught_up() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        let mut previous_digests = self.digests_on_disk().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot list the background data files");
            BTreeSet::new()
        });
        let mut applied = self.consensus.watch_applied();
        let mut cache = BackgroundCache::default();
        loop {
            let state = Arc::clone(&applied.borrow_and_update().state);
            let referenced: BTreeSet<String> = all_of::<Factors>(&state)
                .flat_map(|declared| frozen::all(declared).into_values().map(|frozen| frozen.sha256))
                .collect();
            for gone in previous_digests.difference(&referenced) {
                if let Err(error) = self.drop_background(gone) {
                    tracing::error!(%error, sha256 = gone, "cannot delete an obsolete background data file");
                }
            }

            previous_digests = referenced;
            let has_all_files = self.publish_setups(&state, &inference, &mut cache).await;
            let changed = applied.wait_for(|applied| has_changed(&state, applied));
            tokio::select! {
                changed = changed => if changed.is_err() { return },
                () = tokio::time::sleep(RETRY_DELAY), if !has_all_files => {}
            }
        }
    }

    fn digests_on_disk(&self) -> io::Result<BTreeSet<String>> {
        match fs::read_dir(self.folder.join(BACKGROUNDS)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
            files => files?.map(|file| Ok(file?.file_name().to_string_lossy().into_owned())).collect(),
        }
    }

    /// Gives the serving layer each version's setup, or the reason why it has none.
    /// Returns false if background data that the Raft log refers to is missing.
    async fn publish_setups(
        &self,
        state: &State,
        inference: &Inference,
        cache: &mut BackgroundCache,
    ) -> bool {
        let captures: BTreeMap<&str, LogIndex> =
            all_of::<Capture>(state).map(|capture| (capture.key.name.as_str(), capture.revision)).collect();
        let mut setups = HashMap::new();
        let mut next_cache = BackgroundCache::default();
        let mut has_all_files = true;
        for (declared, factors, model) in declared(state) {
            let capture = captures.get(model.name.as_str()).copied();
            for version in model.versions.values() {
                let id = VersionId { model_id: model.id, ordinal: version.ordinal };
                let Some(frozen) = frozen::from_version(&declared, version) else {
                    setups.insert(id, Err(not_frozen_reason(&declared, version)));
                    continue;
                };

                let cache_key = (frozen.sha256.clone(), declared.revision, capture);
                let explanation_setup = match cache.remove(&id).filter(|(before, _)| *before == cache_key) {
                    Some((_, explanation_setup)) => Ok(explanation_setup),
                    None => self.explanation_setup(state, &factors, &model, version, &frozen).await,
                };
                match &explanation_setup {
                    Ok(explanation_setup) => {
                        next_cache.insert(id, (cache_key, Arc::clone(explanation_setup)));
                    }
                    Err(_) => has_all_files = false,
                }

                setups.insert(
                    id,
                    explanation_setup.map_err(|reason| format!("version {}: {reason}", version.label)),
                );
            }
        }

        *cache = next_cache;
        inference.explaining().set_setups(setups);
        has_all_files
    }

    async fn explanation_setup(
        &self,
        state: &State,
        factors: &Factors,
        model: &Model,
        version: &Version,
        frozen: &StoredBackground,
    ) -> Result<Arc<ExplanationSetup>, String> {
        let cases = self.read_background(&frozen.sha256).await?;
        let background = without_redacted(cases, &redacted_inputs(state, model.name.as_str(), version));
        // Validate the background against the signature now. Missing values are allowed here, because only the loaded
        // model knows whether it accepts them.
        let allow_missing_values = InputRules { is_table: true, ..InputRules::default() };
        Background::from_request(&version.signature, &allow_missing_values, background.clone())
            .map_err(|error| error.to_string())?;
        Ok(Arc::new(ExplanationSetup::new(
            factors.top as usize,
            factors.options(),
            frozen.sha256.clone(),
            background,
        )))
    }

    /// Records changed backgrounds in the Raft log. If a write fails, deletes the files that it would have referred to,
    /// and returns false.
    pub(super) async fn set_backgrounds(&self, details: &[DetailUpdate]) -> bool {
        for details in details.chunks(STATUSES_MAX) {
            let command = ResourceCommand::SetDetails { details: details.to_vec() };
            if propose(&self.consensus, command).await.is_some() {
                continue;
            }
            // An update with `is_last` is a removal, and has no new file.
            let new = details.iter().filter(|update| !update.is_last);
            for frozen in new.filter_map(|update| serde_json::from_str::<StoredBackground>(&update.text).ok())
            {
                let _ = self.drop_background(&frozen.sha256);
            }
            return false;
        }
        true
    }

    /// Catches up with the Raft log, and erases the matching rows from the backgrounds again. While the rows were being
    /// erased from the inference log, the leader may have sampled them into a new background.
    pub(super) async fn forget_in_new_backgrounds(
        &self,
        model: &str,
        condition: &str,
    ) -> Result<u64, InferenceLogError> {
        if declared(&self.consensus.applied().state).is_empty() {
            return Ok(0);
        }
        self.consensus.linearize(READ_TIMEOUT).await.map_err(|error| {
            InferenceLogError::Failed(format!("the newest background data cannot be looked up: {error}"))
        })?;
        self.forget_in_backgrounds(model, condition).await
    }

    /// Erases the matching rows from all backgrounds of a model. Returns their number.
    pub(super) async fn forget_in_backgrounds(
        &self,
        model: &str,
        condition: &str,
    ) -> Result<u64, InferenceLogError> {
        let state = self.consensus.applied().state;
        let mut erased = 0;
        let model_declarations =
            declared(&state).into_iter().filter(|(.., candidate)| candidate.name.as_str() == model);
        for (declared, _, model) in model_declarations {
            for version in model.versions.values() {
                let Some(frozen) = frozen::from_version(&declared, version) else { continue };

                let before = self.read_background(&frozen.sha256).await.map_err(InferenceLogError::Failed)?;
                let file = tempfile::NamedTempFile::new()?;
                fs::write(file.path(), &before.rows)?;

                // `take` reads the file back without the rows that match the filter.
                let rows_to_erase = Some(self.which(condition.to_owned()));
                let remaining =
                    take(file.path(), rows_to_erase, recorded_inputs(&state, model.name.as_str(), version))
                        .await?;
                if remaining.decisions.len() == before.decisions.len() {
                    continue;
                }

                let update = match remaining.decisions.len() as u64 {
                    0 => frozen::removal(&declared, version),
                    rows => {
                        let sha256 = self.save_background(&remaining)?;
                        StoredBackground { sha256, rows, ..frozen }.update(version, &declared)
                    }
                };

                if !self.set_backgrounds(update.as_slice()).await {
                    let reason = format!("the background of version {} still has rows", version.label);
                    return Err(InferenceLogError::Failed(reason));
                }

                erased += before.decisions.len().saturating_sub(remaining.decisions.len()) as u64;
            }
        }

        Ok(erased)
    }
}

fn digest(content: &[u8]) -> String {
    hex::encode(Sha256::digest(content))
}

/// Returns a background's input tensors, except those named in `redacted`, which may no longer be logged.
fn without_redacted(cases: Cases, redacted: &HashSet<&str>) -> ModelInferRequest {
    let ModelInferRequest { inputs, raw_input_contents, .. } = cases.inputs.unwrap_or_default();
    let inputs_with_contents = inputs.into_iter().zip(raw_input_contents);
    let (inputs, raw_input_contents) =
        inputs_with_contents.filter(|(input, _)| !redacted.contains(input.name.as_str())).unzip();
    ModelInferRequest { inputs, raw_input_contents, ..ModelInferRequest::default() }
}

/// Explains why a version has no background yet, with the reason from the status of its `Factors` resource.
fn not_frozen_reason(declared: &Resource, version: &Version) -> String {
    let status = declared.status.as_ref().and_then(|status| serde_json::from_str(status).ok());
    let status: serde_json::Value = status.unwrap_or_default();
    let reason = status["reason"].as_str().map(|reason| format!(": {reason}")).unwrap_or_default();
    format!("version {} has no background yet{reason}", version.label)
}

#[cfg(test)]
mod tests {
    use starling_proto::inference::model_infer_request::InferInputTensor;

    use super::*;

    #[test]
    fn what_a_newer_capture_keeps_out_is_not_compared_with_any_more() {
        let input = |name: &str| InferInputTensor { name: name.to_owned(), ..InferInputTensor::default() };
        let inputs = ModelInferRequest {
            inputs: vec![input("age"), input("ssn"), input("debt")],
            raw_input_contents: vec!["a".into(), "s".into(), "d".into()],
            ..ModelInferRequest::default()
        };
        let cases = Cases { inputs: Some(inputs), ..Cases::default() };
        let left = without_redacted(cases, &HashSet::from(["ssn"]));
        let names: Vec<&str> = left.inputs.iter().map(|input| input.name.as_str()).collect();
        assert_eq!((names, left.raw_input_contents), (vec!["age", "debt"], vec!["a".into(), "d".into()]));
    }
}
