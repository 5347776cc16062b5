//! Restores the `Remote`, `Envelope`, `Env` and `MlServer` of a model if its pushes fail. `apply` writes these documents
//! before the pushes, and they affect the responses that callers get.

use std::collections::BTreeMap;
use std::time::Duration;

use starling_api::client::connection::{admin, new_request_id};
use starling_connectors::remotes::Remote;
use starling_control::catalog::KINDS;
use starling_domain::model_settings::kind_label;
use starling_domain::resources::name_for_version;
use starling_proto::admin::{DeleteResourceRequest, Model};
use starling_resources::envelope::Envelope;
use starling_resources::mlserver::MlServer;
use starling_resources::model_env::Env;
use starling_resources::{Document, Kind};

use super::{PlannedModel, current_model, documents};
use crate::resource::resources;
use crate::wait_ready::wait_for_env;
use crate::{CliError, output};

/// The cluster's documents before the first write, by name.
pub(super) struct EarlierDocuments {
    remotes: BTreeMap<String, String>,
    envelopes: BTreeMap<String, String>,
    envs: BTreeMap<String, String>,
    mlservers: BTreeMap<String, String>,
}

impl EarlierDocuments {
    pub(super) async fn read(server: &str, declared: &[Document]) -> Result<Self, CliError> {
        let remotes = documents::stored(server, declared, Remote::NAME).await?;
        let envelopes = documents::stored(server, declared, Envelope::NAME).await?;
        let envs = documents::stored(server, declared, Env::NAME).await?;
        let mlservers = documents::stored(server, declared, MlServer::NAME).await?;
        Ok(Self { remotes, envelopes, envs, mlservers })
    }

    /// `unfinished` are the model whose step has failed, and those after it.
    pub(super) async fn restore(&self, server: &str, declared: &[Document], unfinished: &[&PlannedModel]) {
        for planned in unfinished {
            if let Err(error) = self.restore_model(server, declared, planned).await {
                let (manifest, ..) = planned;
                let name = &manifest.name;
                output::note(&format!(
                    "warning: {name} may keep its new `remote`, `envelope`, `env` and `mlserver`: {error}"
                ));
            }
        }
    }

    async fn restore_model(
        &self,
        server: &str,
        declared: &[Document],
        (manifest, before, _): &PlannedModel,
    ) -> Result<(), CliError> {
        let now = current_model(&mut admin(server).await?, &manifest.name).await?;
        let weights = |model: &Option<Model>| Some(model.as_ref()?.route.as_ref()?.weights.clone());

        // If the traffic split has already changed, the versions that now serve need the new documents.
        if weights(&now) != weights(before) {
            return Ok(());
        }

        let has_version = |model: &Option<Model>, label: &str| {
            model.iter().flat_map(|it| &it.versions).any(|it| it.label == label)
        };
        let not_pushed = manifest
            .versions
            .iter()
            .filter(|it| has_version(before, &it.label) || !has_version(&now, &it.label));
        let remotes =
            not_pushed.map(|it| (Remote::NAME, name_for_version(&manifest.name, &it.label), &self.remotes));
        let of_model =
            [(Envelope::NAME, &self.envelopes), (Env::NAME, &self.envs), (MlServer::NAME, &self.mlservers)]
                .map(|(kind, earlier)| (kind, manifest.name.clone(), earlier));
        for (kind, name, earlier) in remotes.chain(of_model) {
            take_back(server, declared, kind, &name, earlier).await?;
        }
        Ok(())
    }

    /// Waits until the versions have each `env` that was written. One that they cannot load is taken back, because the
    /// model would not survive a restart.
    pub(super) async fn wait_for_envs(
        &self,
        server: &str,
        declared: &[Document],
        plans: &[PlannedModel],
        timeout: Duration,
    ) -> Result<(), CliError> {
        let mut client = admin(server).await?;
        for name in
            declared.iter().filter(|it| it.key.kind.as_str() == Env::NAME).map(|it| it.key.name.as_str())
        {
            let waited = wait_for_env(&mut client, name, timeout).await;
            if let Err(CliError::No(_)) = waited {
                match plans.iter().find(|(manifest, ..)| manifest.name == name) {
                    Some(planned) => self.restore_model(server, declared, planned).await?,
                    None => take_back(server, declared, Env::NAME, name, &self.envs).await?,
                }
            }
            waited?;
        }
        Ok(())
    }
}

/// Restores the `earlier` document, if the manifests have changed it.
pub(super) async fn take_back(
    server: &str,
    declared: &[Document],
    kind: &str,
    name: &str,
    earlier: &BTreeMap<String, String>,
) -> Result<(), CliError> {
    let written = declared.iter().find(|it| it.key.kind.as_str() == kind && it.key.name.as_str() == name);
    match (written, earlier.get(name)) {
        (Some(written), Some(text)) if *written.text != **text => {
            let value = serde_json::from_str(text).map_err(|error| CliError::Local(error.to_string()))?;
            let document =
                Document::read(value, KINDS).map_err(|error| CliError::Local(error.to_string()))?;
            documents::apply_quietly(server, &[document]).await?;
        }
        (Some(_), None) => {
            let kind = kind.to_owned();
            let name = name.to_owned();
            let request_id = new_request_id();
            let request = DeleteResourceRequest { kind, name, request_id, ..Default::default() };
            resources(server).await?.delete_resource(request).await?;
        }
        _ => return Ok(()),
    }

    output::print_done(&format!("{} {name}: taken back", kind_label(kind)))
}
