//! `kind: Automation` automates the steps between training a model and serving it. For example, it pushes and rolls out
//! each new model in a registry, or starts a GitHub workflow when an alert fires. A run is one execution of an
//! automation, and is open until it ends. A source is a location from which models are fetched.
//!
//! ```text
//! registry, alert, webhook, schedule, person ──► run ──► push ──► rollout
//!                                                 └────► call of GitHub or of a webhook
//! ```
//!
//! The Raft log stores the runs ([`run`]). A run's next step ([`next`]) is derived from the run and the existing
//! models and rollouts, so a new leader continues where the last one stopped. The leader executes the steps
//! ([`controller`]).

mod call;
mod controller;
mod deploy;
mod next;
pub(crate) mod notifications;
mod polling;
pub mod run;
mod secrets;
mod source_steps;
mod status;
mod template;
#[cfg(test)]
mod tests;
pub mod webhook;

use std::collections::BTreeMap;
use std::time::Duration;

use schemars::JsonSchema;
use serde::Deserialize;
use starling_connectors::contacts::address::Address;
use starling_connectors::contacts::{Webhook, github};
use starling_connectors::sources::{ModelSource, has_credentials, without_secrets};
use starling_domain::{ModelName, ResourceName, State};
use starling_jobs::schedule::{self, Schedule};
use starling_resources::duration::ManifestDuration;
use starling_resources::suggestions::did_you_mean;
use starling_resources::{FieldError, Kind, Secret, Subject};

pub use self::controller::AutomationController;
pub use self::deploy::{Deploy, NewVersion, PushOutcome, StepError};
use self::secrets::VARIABLES;
pub use self::template::Template;

/// Maximum number of contacts of an automation. Its rollouts notify the same contacts, and have the same
/// limit.
const CONTACTS_MAX: usize = 8;
const SECRETS_MAX: usize = 20;
const SOURCE_CHARACTERS_MAX: usize = 500;
/// Default of the `when.every` field: the polling interval, and the shortest time between two runs.
const DEFAULT_EVERY: Duration = Duration::from_mins(1);
const EVERY_MIN: Duration = Duration::from_secs(1);
/// GitHub's limit on the number of workflow inputs.
const INPUTS_MAX: usize = 25;

/// Pushes and rolls out a model, or calls another service, when an event occurs.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Automation {
    /// The event that starts a run.
    pub when: Trigger,
    /// The steps of a run.
    #[serde(rename = "do")]
    pub action: Action,
    /// Names of contacts. They are notified when a run fails, when the next one works, and how rollouts end.
    #[serde(default)]
    pub notify: Vec<String>,
    /// Addresses and credentials of the source, under the names of variables such as `MLFLOW_TRACKING_TOKEN`. All
    /// others come from the environment of the leader, whose credentials go only to the addresses named there.
    #[serde(default)]
    pub secrets: BTreeMap<String, Secret>,
}

/// One of `mlflow`, `source`, `alert`, `webhook` and `schedule`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "an object such as { mlflow: churn@champion }")]
pub struct Trigger {
    /// A model in the registry of MLflow, such as `churn@champion`: a run starts when the alias moves.
    #[serde(default)]
    pub mlflow: Option<String>,
    /// Another source of models, such as `hf:OWNER/NAME@main/model.onnx`: a run starts when it has something new.
    #[serde(default)]
    pub source: Option<String>,
    /// The name of an alert: a run starts when it fires.
    #[serde(default)]
    pub alert: Option<String>,
    /// A run starts with `POST /v1/automations/NAME`.
    #[serde(default)]
    pub webhook: Option<WebhookTrigger>,
    /// A cron expression, such as `0 3 * * 1`: a run starts at these times.
    #[serde(default)]
    pub schedule: Option<String>,
    /// The time zone of `schedule`, such as `Europe/Berlin`. Default: UTC.
    #[serde(default, rename = "timeZone")]
    pub time_zone: Option<String>,
    /// How often the source is polled, and the shortest time between two runs. Default: `1m`.
    #[serde(default)]
    pub every: Option<ManifestDuration>,
}

/// Who may start a run by a webhook, besides those with a token of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Incoming")]
pub struct WebhookTrigger {
    /// The secret with which GitHub or MLflow signs its webhooks.
    #[serde(default)]
    pub secret: Option<Secret>,
    /// Only these events of GitHub start a run, such as `push` or, with an action, `release.published`.
    #[serde(default)]
    pub events: Vec<String>,
    /// Only events about the workflows with these names start a run.
    #[serde(default)]
    pub workflows: Vec<String>,
    /// Only events about these branches start a run.
    #[serde(default)]
    pub branches: Vec<String>,
}

/// One of `push`, `github` and `webhook`. After a push there may be a rollout.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Action {
    /// Pushes the source's current model as a version.
    #[serde(default)]
    pub push: Option<Push>,
    /// Rolls the version out as soon as it is ready.
    #[serde(default)]
    pub rollout: Option<RolloutAction>,
    /// Starts a workflow of a repository on GitHub.
    #[serde(default)]
    pub github: Option<Workflow>,
    /// Calls any address that takes JSON.
    #[serde(default)]
    pub webhook: Option<Webhook>,
}

/// The version that a run pushes.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "an object such as { model: churn }")]
pub struct Push {
    /// The model. Its new version gets the settings and options of the one that has most of the traffic.
    pub model: String,
    /// The source, where `when` names none.
    #[serde(default)]
    pub from: Option<String>,
    /// Whether the model may contain code, as a Python model does. Anyone who can write to the source then has all
    /// rights of the nodes' user.
    #[serde(default)]
    pub code: bool,
}

/// The rollout of the version.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "an object such as { template: careful }")]
#[schemars(rename = "RolloutLike")]
pub struct RolloutAction {
    /// The name of a Template.
    pub template: String,
}

/// A workflow that has the event `workflow_dispatch`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Workflow {
    /// `OWNER/NAME`
    pub repository: String,
    /// Its file below `.github/workflows/`, such as `train.yml`.
    pub workflow: String,
    /// The branch or tag. Default: `main`.
    #[serde(default, rename = "ref")]
    pub branch: Option<String>,
    /// Inputs of the workflow.
    #[serde(default)]
    pub inputs: BTreeMap<String, String>,
    /// A token that may write the actions of the repository.
    pub token: Secret,
    /// Another host than `https://api.github.com`. GitHub Enterprise Server has its API below `/api/v3`.
    #[serde(default)]
    pub url: Option<Address>,
}

impl Automation {
    /// The source of versions, as `starling model push --from` takes it.
    pub fn source(&self) -> Option<String> {
        let push_source = || self.action.push.as_ref()?.from.clone();
        self.when.source().or_else(push_source)
    }

    /// Returns the source for use in messages. Secrets are removed, because an automation that an earlier release has
    /// stored may contain a signed URL.
    fn format_source(&self) -> String {
        without_secrets(&self.source().unwrap_or_default())
    }

    fn every(&self) -> Duration {
        self.when.every.map_or(DEFAULT_EVERY, |every| every.0)
    }
}

impl Trigger {
    fn source(&self) -> Option<String> {
        let registered = self.mlflow.as_ref().map(|registered| format!("mlflow:{registered}"));
        registered.or_else(|| self.source.clone())
    }

    fn cron(&self) -> Option<Schedule<'_>> {
        Some(Schedule { expression: self.schedule.as_deref()?, zone: self.time_zone.as_deref() })
    }

    fn describe(&self) -> String {
        if let Some(schedule) = self.cron() {
            return format!("schedule {}", schedule.describe());
        }
        let alert = || self.alert.as_ref().map(|alert| format!("alert {alert}"));
        self.source().as_deref().map(without_secrets).or_else(alert).unwrap_or_else(|| "webhook".to_owned())
    }

    fn check(&self) -> Result<(), FieldError> {
        let named = [
            self.mlflow.is_some(),
            self.source.is_some(),
            self.alert.is_some(),
            self.webhook.is_some(),
            self.schedule.is_some(),
        ];

        if named.into_iter().filter(|is_named| *is_named).count() != 1 {
            return Err(invalid(
                "when",
                "must name one of mlflow, source, alert, webhook and schedule, with a value such as `webhook: {}`",
            ));
        }

        let field = if self.mlflow.is_some() { "when.mlflow" } else { "when.source" };
        self.source().map_or(Ok(()), |source| check_source(field, &source))?;
        self.alert.as_ref().map_or(Ok(()), |alert| check_name("when.alert", alert))?;
        if let Some(schedule) = self.cron() {
            schedule.check(jiff::Timestamp::now()).map_err(|problem| invalid("when.schedule", problem))?;
        }

        if let Some(zone) = &self.time_zone {
            self.schedule.as_ref().ok_or_else(|| invalid("when.timeZone", "is only for a schedule"))?;
            schedule::check_zone("spec.when.timeZone", zone)?;
        }

        match self.every {
            Some(_) if self.schedule.is_some() => {
                Err(invalid("when.every", "does not apply to a schedule, which names its own times"))
            }
            Some(every) if every.0 < EVERY_MIN => Err(invalid("when.every", "must be a second or more")),
            _ => Ok(()),
        }
    }
}

impl Action {
    fn describe(&self) -> String {
        match (&self.push, &self.rollout, &self.github) {
            (Some(push), Some(rollout), _) => {
                format!("push {}, rollout like {}", push.model, rollout.template)
            }
            (Some(push), None, _) => format!("push {}", push.model),
            (None, _, Some(workflow)) => format!("start {} of {}", workflow.workflow, workflow.repository),
            (None, _, None) => "call a webhook".to_owned(),
        }
    }

    fn check(&self, when: &Trigger) -> Result<(), FieldError> {
        let named = [self.push.is_some(), self.github.is_some(), self.webhook.is_some()];
        if named.into_iter().filter(|is_named| *is_named).count() != 1 {
            return Err(invalid("do", "must name one of push, github and webhook"));
        }
        if let Some(push) = &self.push {
            push.check(when)?;
        }
        if let Some(rollout) = &self.rollout {
            if self.push.is_none() {
                return Err(invalid("do.rollout", "needs a push, whose version is rolled out"));
            }
            check_name("do.rollout.template", &rollout.template)?;
        }
        self.github.as_ref().map_or(Ok(()), Workflow::check)
    }
}

impl Push {
    fn check(&self, when: &Trigger) -> Result<(), FieldError> {
        let model: Result<ModelName, _> = self.model.parse();
        model.map_err(|error| invalid("do.push.model", error.to_string()))?;
        match (&self.from, when.source()) {
            (Some(_), Some(_)) => Err(invalid("do.push.from", "is already set by `when`; leave it out")),
            (Some(from), None) => check_source("do.push.from", from),
            (None, Some(_)) => Ok(()),
            (None, None) => Err(invalid("do.push.from", "is missing; write `from: mlflow:churn@champion`")),
        }
    }
}

impl Workflow {
    fn check(&self) -> Result<(), FieldError> {
        github::check_repository(&self.repository)
            .map_err(|problem| invalid("do.github.repository", problem))?;
        let is_file_name_character = |letter: char| letter.is_ascii_alphanumeric() || "._-".contains(letter);
        if self.workflow.is_empty() || !self.workflow.chars().all(is_file_name_character) {
            return Err(invalid("do.github.workflow", "must be the name of a file such as train.yml"));
        }
        if self.inputs.len() > INPUTS_MAX {
            return Err(invalid("do.github.inputs", format!("has more than {INPUTS_MAX} entries")));
        }
        Ok(())
    }
}

impl Kind for Automation {
    const NAME: &'static str = "Automation";
    const PLURAL: &'static str = "automations";

    fn check(&self) -> Result<(), FieldError> {
        self.when.check()?;
        self.action.check(&self.when)?;
        if self.notify.len() > CONTACTS_MAX {
            return Err(invalid("notify", format!("names more than {CONTACTS_MAX} contacts")));
        }
        for (index, name) in self.notify.iter().enumerate() {
            check_name(&format!("notify[{index}]"), name)?;
        }
        if self.secrets.len() > SECRETS_MAX {
            return Err(invalid("secrets", format!("has more than {SECRETS_MAX} entries")));
        }
        if let Some(name) = self.secrets.keys().find(|name| !VARIABLES.contains(&name.as_str())) {
            let known = VARIABLES.join(", ");
            let suggestion = did_you_mean(name, VARIABLES);
            return Err(invalid(
                &format!("secrets.{name}"),
                format!("is not known here; expected one of {known}{suggestion}"),
            ));
        }
        Ok(())
    }

    /// Permissions are checked on the model that the automation pushes, if there is one.
    fn subject(_: &str, spec: Option<Self>, _: &State) -> Subject {
        Subject::Models(Vec::from_iter(
            spec.and_then(|automation| automation.action.push).map(|push| push.model),
        ))
    }

    fn summary(&self) -> String {
        format!("{}: {}", self.when.describe(), self.action.describe())
    }
}

fn invalid(field: &str, problem: impl Into<String>) -> FieldError {
    FieldError::new(format!("spec.{field}"), problem)
}

fn check_name(field: &str, name: &str) -> Result<(), FieldError> {
    let name: Result<ResourceName, _> = name.parse();
    name.map(drop).map_err(|error| invalid(field, error.to_string()))
}

/// Checks the syntax and length of a source address. It must not contain credentials, because everybody can read the
/// automation's manifest.
fn check_source(field: &str, source: &str) -> Result<(), FieldError> {
    if !source.starts_with("hf:") && has_credentials(source) {
        return Err(invalid(field, "has credentials in it, and everybody can read this document"));
    }
    if source.chars().count() > SOURCE_CHARACTERS_MAX {
        return Err(invalid(field, format!("has more than {SOURCE_CHARACTERS_MAX} characters")));
    }
    ModelSource::parse(source).map(drop).map_err(|error| invalid(field, error.to_string()))
}
