//! `kind: Team`: the names, contacts and storage locations that a group of users manages without an admin.
//!
//! A team *owns* the names that begin with one of its prefixes, whether of models, jobs, alerts or rollouts. A *member*
//! is a user in one of its groups, or a token that names the team.

use std::collections::BTreeMap;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;
use starling_domain::{LogIndex, ModelName, Resource, ResourceName, State};
use starling_jobs::Job;
use starling_resources::document::spec_of;
use starling_resources::locations::{check_team_location, is_within, locations_overlap};
use starling_resources::signals::{Monitored, Probe, Signal};
use starling_resources::tokens::Role;
use starling_resources::{FieldError, Kind, Subject, all_of};

/// Maximum length of each list.
const ENTRIES_MAX: usize = 64;

/// A team, whose deployers set up logging, quality, alerts and jobs for their own models.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Team {
    /// Set by [`Self::all`].
    #[serde(skip)]
    pub name: String,
    /// Prefixes of the team's models, jobs, alerts and rollouts. Each ends in `*`, such as `fraud-*`.
    pub models: Vec<String>,
    /// Groups of the identity provider, each with its role: viewer, predictor or deployer.
    #[serde(default)]
    pub groups: BTreeMap<String, Role>,
    /// The contacts that the team's alerts and rollouts may notify.
    #[serde(default)]
    pub contacts: Vec<String>,
    /// Folders, buckets, databases (`db://NAME`), brokers and topics that the team may read and write.
    #[serde(default)]
    pub places: Vec<String>,
    /// Whether the deployers in `groups` may push models that run code. This is as powerful as the admin role.
    #[serde(default)]
    pub code: bool,
}

impl Team {
    /// Returns the teams in order of name. Those that this release cannot read are left out, so they grant nothing.
    ///
    /// Two nodes can accept overlapping teams at the same moment. The team that was stored later then loses the
    /// overlapping prefixes, so that no name has two teams.
    pub fn all(state: &State) -> Vec<Arc<Self>> {
        let declared = Self::declared(state);
        let without_overlaps = |(revision, team): &(LogIndex, Self)| {
            let mut team = team.clone();
            team.models.retain(|pattern| Self::earlier_owner(&declared, *revision, pattern).is_none());
            Arc::new(team)
        };
        declared.iter().map(without_overlaps).collect()
    }

    /// Returns the teams as their documents declare them, each with the revision of its document.
    fn declared(state: &State) -> Vec<(LogIndex, Self)> {
        let read = |resource: &Arc<Resource>| {
            Some((resource.revision, Self { name: resource.key.name.to_string(), ..spec_of(resource)? }))
        };
        all_of::<Self>(state).filter(|resource| !resource.is_terminating).filter_map(read).collect()
    }

    /// Returns a team that was stored before `revision` and overlaps this pattern.
    fn earlier_owner<'a>(
        declared: &'a [(LogIndex, Self)],
        revision: LogIndex,
        pattern: &str,
    ) -> Option<&'a Self> {
        let prefix = pattern.trim_end_matches('*');
        declared
            .iter()
            .find(|(stored_at, team)| *stored_at < revision && team.overlaps(prefix))
            .map(|(_, team)| team)
    }

    fn overlaps(&self, prefix: &str) -> bool {
        self.owns(prefix) || self.prefixes().any(|own| own.starts_with(prefix))
    }

    fn prefixes(&self) -> impl Iterator<Item = &str> {
        self.models.iter().filter_map(|pattern| pattern.strip_suffix('*'))
    }

    /// Whether the team owns this name, or all names that this pattern matches.
    pub fn owns(&self, name: &str) -> bool {
        self.prefixes().any(|prefix| name.starts_with(prefix))
    }

    pub fn has_contact(&self, name: &str) -> bool {
        self.contacts.iter().any(|contact| contact == name)
    }

    pub fn has_address(&self, address: &str) -> bool {
        self.places.iter().any(|location| is_within(location, address))
    }

    /// Refuses a job or a rollout whose name belongs to a team, unless that team owns its model too. Alerts select both
    /// by name, so they would send the team the errors of a model that it may not see.
    pub fn check_model_of(name: &str, model: &str, state: &State) -> Result<(), FieldError> {
        match Self::all(state).iter().find(|team| team.owns_only_name(name, model)) {
            Some(team) => {
                let problem = format!(
                    "is '{name}' and belongs to team '{}', which does not own the model '{model}'; rename it so that it begins with none of that team's prefixes, or give the team that model",
                    team.name
                );
                Err(FieldError::new("metadata.name", problem))
            }
            None => Ok(()),
        }
    }

    fn owns_only_name(&self, name: &str, model: &str) -> bool {
        self.owns(name) && !self.owns(model)
    }

    /// The counterpart of [`Self::check_model_of`], for the jobs and active rollouts that exist before the team.
    fn check_existing_names(&self, state: &State) -> Result<(), FieldError> {
        for job in all_of::<Job>(state).filter(|job| !job.is_terminating) {
            if let Some(Job { model, .. }) = spec_of::<Job>(job)
                && self.owns_only_name(job.key.name.as_str(), &model)
            {
                let problem = format!(
                    "would own the job '{}', but not its model '{model}'; rename or delete the job first",
                    job.key.name
                );
                return Err(FieldError::new("spec.models", problem));
            }
        }
        for rollout in state.rollouts.active() {
            if self.owns_only_name(rollout.name.as_str(), rollout.spec.model.as_str()) {
                let problem = format!(
                    "would own the rollout '{}', but not its model '{}'; wait for its end, or abort it and start it under another name",
                    rollout.name, rollout.spec.model
                );
                return Err(FieldError::new("spec.models", problem));
            }
        }
        Ok(())
    }

    /// Refuses a prefix that another team has in part or that covers a job or a rollout of a foreign model, and a place
    /// that overlaps the inference log's `record_place`.
    pub fn check_in_cluster(
        &self,
        name: &str,
        state: &State,
        record_place: Option<&str>,
    ) -> Result<(), FieldError> {
        let teams = Self::declared(state);
        for (index, prefix) in self.prefixes().enumerate() {
            if let Some((_, other)) =
                teams.iter().find(|(_, other)| other.name != name && other.overlaps(prefix))
            {
                let problem = format!(
                    "is '{prefix}*' and overlaps the models of team '{}'; to share models, name a group in both teams",
                    other.name
                );
                return Err(FieldError::new(format!("spec.models[{index}]"), problem));
            }
        }
        self.check_existing_names(state)?;

        let Some(log) = record_place else { return Ok(()) };
        match self.places.iter().position(|location| locations_overlap(location, log)) {
            Some(index) => Err(FieldError::new(
                format!("spec.places[{index}]"),
                "overlaps `record_place`, which holds the inference logs of all teams; choose a folder outside it",
            )),
            None => Ok(()),
        }
    }

    /// Fails if the stored team has lost a prefix, as described at [`Self::all`], or if another node has accepted a job
    /// or a rollout of a foreign model under one of its names.
    pub fn check_stored(name: &str, state: &State) -> Result<(), FieldError> {
        let declared = Self::declared(state);
        let Some((revision, team)) = declared.iter().find(|(_, team)| team.name == name) else {
            return Ok(());
        };
        for (index, pattern) in team.models.iter().enumerate() {
            if let Some(other) = Self::earlier_owner(&declared, *revision, pattern) {
                let problem = format!(
                    "is '{pattern}' and overlaps the models of team '{}', which was applied at the same moment; this team is stored, but the prefix grants nothing, so change it or delete the team",
                    other.name
                );
                return Err(FieldError::new(format!("spec.models[{index}]"), problem));
            }
        }

        team.check_existing_names(state).map_err(|error| {
            let problem =
                format!("{}. Both were applied at the same moment, so this team is stored", error.problem);
            FieldError::new(error.path, problem)
        })
    }

    /// Warns of places that another team can use too. `name` is the name of this team.
    pub fn places_warning(&self, name: &str, state: &State) -> Option<String> {
        let mut overlaps = Vec::new();
        for (_, other) in Self::declared(state).iter().filter(|(_, other)| other.name != name) {
            for own in &self.places {
                let shared = other.places.iter().find(|location| locations_overlap(own, location));
                overlaps.extend(
                    shared.map(|location| format!("{own} overlaps {location} of team '{}'", other.name)),
                );
            }
        }
        (!overlaps.is_empty()).then(|| {
            format!("{}, so the teams can read and replace each other's data there", overlaps.join(", "))
        })
    }

    /// Warns of groups that the node's `jwt_roles` names too. An admin group is left out, since no team overrides it.
    pub fn jwt_roles_warning(&self, jwt_roles: &BTreeMap<String, String>) -> Option<String> {
        let is_in_both =
            |group: &&String| jwt_roles.get(*group).is_some_and(|role| *role != Role::Admin.to_string());
        let groups = Vec::from_iter(self.groups.keys().filter(is_in_both).map(String::as_str));
        (!groups.is_empty()).then(|| {
            format!(
                "`jwt_roles` also names {}, which has all models without this team, or on a node that does not know it yet; remove it there",
                groups.join(", ")
            )
        })
    }
}

impl Monitored for Team {
    const SIGNALS: &'static [(Signal, Probe)] = &[];
}

impl Kind for Team {
    const NAME: &'static str = "Team";
    const PLURAL: &'static str = "teams";

    fn check(&self) -> Result<(), FieldError> {
        let lengths = [
            ("models", self.models.len()),
            ("groups", self.groups.len()),
            ("contacts", self.contacts.len()),
            ("places", self.places.len()),
        ];
        if let Some((field, length)) = lengths.into_iter().find(|(_, length)| *length > ENTRIES_MAX) {
            let problem = format!("has {length} entries, and {ENTRIES_MAX} is the limit");
            return Err(FieldError::new(format!("spec.{field}"), problem));
        }
        if self.models.is_empty() {
            return Err(FieldError::new("spec.models", "is empty and must have a prefix such as fraud-*"));
        }

        for (index, pattern) in self.models.iter().enumerate() {
            if pattern.strip_suffix('*').is_none_or(|prefix| prefix.parse::<ModelName>().is_err()) {
                let problem =
                    format!("is '{pattern}' and must be the start of a name and then *, such as fraud-*");
                return Err(FieldError::new(format!("spec.models[{index}]"), problem));
            }
        }
        if let Some((group, _)) = self.groups.iter().find(|(_, role)| **role == Role::Admin) {
            let problem = "is admin, which changes the whole cluster; use viewer, predictor or deployer";
            return Err(FieldError::new(format!("spec.groups.{group}"), problem));
        }
        for (index, contact) in self.contacts.iter().enumerate() {
            let parsed = contact.parse::<ResourceName>();
            parsed.map_err(|error| FieldError::new(format!("spec.contacts[{index}]"), error.to_string()))?;
        }
        for (index, location) in self.places.iter().enumerate() {
            check_team_location(location)
                .map_err(|error| error.with_path_prefix(&format!("spec.places[{index}]")))?;
        }
        Ok(())
    }

    fn subject(_: &str, spec: Option<Self>, _: &State) -> Subject {
        Subject::Models(spec.map(|team| team.models).unwrap_or_default())
    }

    fn summary(&self) -> String {
        let groups = Vec::from_iter(self.groups.iter().map(|(group, role)| format!("; {group}: {role}")));
        let code = if self.code { "; with code" } else { "" };
        format!("{}{}{code}", self.models.join(", "), groups.concat())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use starling_domain::codec::FEATURE_LEVEL_SUPPORTED;
    use starling_domain::resources::Expected;
    use starling_domain::{Command, ResourceCommand, ResourceKey};

    use super::*;
    use crate::test_states::TestState;

    fn team(mut spec: Value) -> Team {
        spec.as_object_mut().unwrap().entry("models").or_insert_with(|| json!(["fraud-*"]));
        serde_json::from_value(spec).unwrap()
    }

    #[test]
    fn a_team_that_would_reach_too_far_is_refused_by_field() {
        for (spec, field) in [
            (json!({ "models": [] }), "spec.models"),
            (json!({ "models": ["*"] }), "spec.models[0]"),
            (json!({ "models": ["fraud-*", "fraud"] }), "spec.models[1]"),
            (json!({ "models": ["*-fraud"] }), "spec.models[0]"),
            (json!({ "models": ["f*d-*"] }), "spec.models[0]"),
            (json!({ "models": vec!["a*"; 65] }), "spec.models"),
            (json!({ "groups": { "ops": "admin" } }), "spec.groups.ops"),
            (json!({ "contacts": ["on call"] }), "spec.contacts[0]"),
            (json!({ "places": ["lake/fraud"] }), "spec.places[0]"),
            (json!({ "places": ["/lake/../etc"] }), "spec.places[0]"),
            (json!({ "places": ["s3://lake/fraud-*"] }), "spec.places[0]"),
            (json!({ "places": ["s3://lake/{date}"] }), "spec.places[0]"),
            (json!({ "places": ["s3://lake/scores/team=fraud"] }), "spec.places[0]"),
            (json!({ "places": ["db://fraud", "db://warehouse/fraud"] }), "spec.places[1]"),
            (json!({ "places": ["kafka://"] }), "spec.places[0]"),
            (json!({ "places": ["kafka://b:9092/^fraud"] }), "spec.places[0]"),
        ] {
            assert_eq!(team(spec.clone()).check().unwrap_err().path, field, "{spec}");
        }
        let locations =
            ["/lake/fraud/", "s3://fraud", "db://fraud", "kafka://a:9092,b:9092", "kafka://c:9092/payments"];
        assert_eq!(team(json!({ "places": locations })).check(), Ok(()));
    }

    #[test]
    fn the_later_of_two_stored_teams_loses_the_prefixes_that_overlap() {
        for (earlier, later) in [("risk-*", "risk-eu-*"), ("risk-eu-*", "risk-*")] {
            let mut cluster = TestState::default();
            cluster.raise(FEATURE_LEVEL_SUPPORTED.get());
            for (name, models) in [("b", vec![earlier]), ("a", vec!["eta-*", later])] {
                let key = ResourceKey { kind: "Team".parse().unwrap(), name: name.parse().unwrap() };
                let document = json!({
                    "apiVersion": "starling/v1", "kind": "Team", "metadata": { "name": name }, "spec": { "models": models }
                });
                let document = document.to_string().into();
                let put = ResourceCommand::Put {
                    key,
                    document,
                    needs: FEATURE_LEVEL_SUPPORTED,
                    expected: Expected::Anything,
                };
                cluster.apply(Command::Resource(put));
            }

            let models = Vec::from_iter(Team::all(&cluster.state).iter().map(|team| team.models.join(" ")));
            assert_eq!(models, ["eta-*", earlier]);
            assert_eq!(Team::check_stored("a", &cluster.state).unwrap_err().path, "spec.models[1]");
            assert_eq!(Team::check_stored("b", &cluster.state), Ok(()));
            // A new revision of the earlier team would hand the names over to the other.
            assert!(
                team(json!({ "models": [earlier] })).check_in_cluster("b", &cluster.state, None).is_err()
            );
        }
    }

    #[test]
    fn an_address_cannot_leave_the_places_of_its_team() {
        let locations =
            ["/lake/fraud", "s3://lake/fraud/", "db://fraud", "kafka://a:9092", "kafka://b:9092/payments"];
        let fraud = team(json!({ "places": locations }));
        for address in [
            "/lake/fraud",
            "/lake/fraud/in/*.csv",
            "s3://lake/fraud/dt={date}/",
            "db://fraud/scores/at=10:00",
            "kafka://a:9092/^payments-.*",
            "kafka://b:9092/payments",
        ] {
            assert!(fraud.has_address(address), "{address}");
        }

        for address in [
            "/lake/fraud-2/in/",
            "/lake/fraud/.*/search/",
            "/lake/fraud/ ../search/",
            "/lake/fraud/%2e%2e/search/",
            "/lake/fraud/file:/lake/search/",
            "/lake/fraud//lake/search/",
            "/lake/fraud/in\\..\\..\\search/",
            "s3://lake/fraud/.\t./search/",
            "s3://lake/{date}/",
            "db://fraud2/scores",
            "kafka://a:9092,c:9092/payments",
            "kafka://b:9092/payments.dead-letters",
        ] {
            assert!(!fraud.has_address(address), "{address}");
        }
    }

    #[test]
    fn a_team_location_must_not_overlap_the_inference_log() {
        for (location, is_refused) in [
            ("s3://lake", true),
            ("s3://lake/log/", true),
            ("s3://lake/log/fraud", true),
            ("s3a://lake/log", true),
            ("s3://lake/logs", false),
        ] {
            let checked = team(json!({ "places": [location] })).check_in_cluster(
                "fraud",
                &State::default(),
                Some("s3://lake/log"),
            );
            assert_eq!(checked.is_err(), is_refused, "{location}");
        }
    }
}
