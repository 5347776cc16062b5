//! Refuses a new name in a capture's `drop` or `hash` that fits no field of its model. A name that the cluster has
//! already stored only gets a warning, so that an unchanged manifest still applies.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use starling_api::client::connection::Channel;
use starling_connectors::lookups::{Inputs, Lookup};
use starling_monitoring::inference_log::{Capture, unmatched_names};
use starling_proto::admin::admin_client::AdminClient;
use starling_resources::document::spec;
use starling_resources::pass_through::PassThrough;
use starling_resources::ranking::Ranking;
use starling_resources::{Document, Kind};
use starling_strings::join_first;

use super::super::captured_names;
use super::early_writes::take_back;
use super::plan::ApplyStep;
use super::quality::after_apply;
use super::{PlannedModel, current_model};
use crate::wait_ready::wait_until_ready;
use crate::{CliError, output};

/// Maximum number of fields that a refusal lists.
const LISTED_FIELDS_MAX: usize = 40;

pub struct NameCheck<'a> {
    server: &'a str,
    declared: &'a [Document],
    /// The cluster's captures before the first write, by model.
    stored: &'a BTreeMap<String, String>,
    /// The declared captures that have a name in `drop` or `hash`, by model.
    captures: BTreeMap<&'a str, Capture>,
}

impl<'a> NameCheck<'a> {
    pub fn new(server: &'a str, declared: &'a [Document], stored: &'a BTreeMap<String, String>) -> Self {
        let documents = declared.iter().filter(|document| document.key.kind.as_str() == Capture::NAME);
        let captures = documents
            .filter_map(|document| Some((document.key.name.as_str(), spec::<Capture>(&document.text)?)))
            .filter(|(_, capture)| !capture.drop.is_empty() || !capture.hash.is_empty())
            .collect();
        Self { server, declared, stored, captures }
    }

    /// Checks the models that get no new version. The fields of the others are known only after the upload.
    pub async fn before_writes(
        &self,
        client: &mut AdminClient<Channel>,
        plans: &[PlannedModel],
    ) -> Result<(), CliError> {
        for model in self.captures.keys() {
            if !pushes_version(plans, model)
                && let Some(refusal) = self.refusal(client, model).await?
            {
                return Err(refusal);
            }
        }
        Ok(())
    }

    /// `label` is the last version that the manifest has pushed.
    pub async fn after_pushes(
        &self,
        client: &mut AdminClient<Channel>,
        model: &str,
        label: &str,
        timeout: Duration,
    ) -> Result<(), CliError> {
        if matches!(self.refusal(client, model).await, Ok(None)) {
            return Ok(());
        }

        // The node's request schema may not have the new version yet.
        wait_until_ready(client, model, label, timeout).await?;
        let Some(refusal) = self.refusal(client, model).await? else { return Ok(()) };

        // The names were added to the stored capture before the upload. They would pass the next check if they stayed.
        if self.stored.contains_key(model) {
            take_back(self.server, self.declared, Capture::NAME, model, self.stored).await?;
        }
        Err(refusal)
    }

    pub async fn warn(&self, client: &mut AdminClient<Channel>) {
        for (model, capture) in &self.captures {
            let Ok(Some(fields)) = self.fields(client, model).await else { continue };
            for problem in unmatched_names::problems(capture, &fields) {
                output::note(&format!("capture {model}: {}", problem.description));
            }
        }
    }

    async fn refusal(
        &self,
        client: &mut AdminClient<Channel>,
        model: &str,
    ) -> Result<Option<CliError>, CliError> {
        let Some(capture) = self.captures.get(model) else { return Ok(None) };
        let Some(fields) = self.fields(client, model).await? else { return Ok(None) };
        let stored = self.stored.get(model).and_then(|document| spec::<Capture>(document));
        let stored_names = stored.map(|stored| [stored.drop, stored.hash].concat()).unwrap_or_default();
        let mut problems = unmatched_names::problems(capture, &fields);
        problems.retain(|problem| problem.is_unmatched && !stored_names.contains(&problem.name));
        if problems.is_empty() {
            return Ok(None);
        }

        let descriptions = Vec::from_iter(problems.into_iter().map(|problem| problem.description));
        Ok(Some(CliError::Local(format!(
            "capture {model} was not applied. The model's fields are {}.\n{}",
            join_first(&fields, LISTED_FIELDS_MAX, ", "),
            descriptions.join("\n")
        ))))
    }

    /// The model's fields, including those that the manifests' other documents add. `None` if it has no version.
    async fn fields(
        &self,
        client: &mut AdminClient<Channel>,
        name: &str,
    ) -> Result<Option<BTreeSet<String>>, CliError> {
        let Some(model) = current_model(client, name).await? else { return Ok(None) };
        let Some(mut fields) = captured_names::fields(client, &model).await? else { return Ok(None) };

        let pass_through = after_apply::<PassThrough>(self.server, self.declared).await?.remove(name);
        fields.extend(pass_through.into_iter().flat_map(|kept| kept.fields));
        let ranking = after_apply::<Ranking>(self.server, self.declared).await?.remove(name);
        fields.extend(ranking.map(|ranking| ranking.items));
        let inputs = after_apply::<Inputs>(self.server, self.declared).await?.remove(name);
        if let Some(Inputs(bindings)) = inputs {
            let lookups = after_apply::<Lookup>(self.server, self.declared).await?;
            let used = bindings.values().filter_map(|binding| lookups.get(&binding.lookup));
            fields.extend(used.flat_map(Lookup::key_fields));
        }
        Ok(Some(fields))
    }
}

fn pushes_version(plans: &[PlannedModel], model: &str) -> bool {
    let own_plans = plans.iter().filter(|(manifest, ..)| manifest.name == model);
    own_plans.flat_map(|(.., plan)| &plan.steps).any(|step| matches!(step, ApplyStep::Push { .. }))
}
