//! Parses `kind: Rollout` manifests, and runs all checks that do not need the cluster. A `…Form` type holds the fields
//! as users write them. A fence's setting, `WhenCutOff`, says what a node does while it has no contact with the
//! cluster.
//!
//! In an enum, the variant `Object` is chosen for a YAML mapping, and `Otherwise` for any other value.
//! `at(field, result)` adds the field's name to the path of an error, so an error with an empty path is about that
//! field itself.

mod experiments;
mod gates;
mod rewards;
mod strategies;

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;
use starling_connectors::contacts::outbox::CONTACT;
use starling_domain::rollouts::RolloutSpec;
use starling_domain::rollouts::spec::{Description, OnFailure, OnInconclusive, Strategy};
use starling_domain::{ModelName, ResourceName, RolloutName, VersionRef};
use starling_proto::admin::WhenCutOff;
use starling_resources::FieldError;
use starling_resources::duration::ManifestDuration;

use self::experiments::{AbTest, BanditForm};
use self::gates::{GateForm, gates};
pub use self::gates::{default_gates, fit_to_level};
use self::strategies::{BlueGreen, Canary, ShadowOnly};
use super::envelope;
use super::fence::Fence;
use super::reader::Parsed;
use super::values::{Keyword, Text, Words, at, each, millis, parse};

/// A version as a manifest names it; `None` stands for the version that has all the traffic.
pub type VersionChoice = Option<VersionRef>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RolloutManifest {
    pub name: RolloutName,
    pub spec: RolloutSpec<VersionChoice>,
    /// Fence that the model's route gets before the rollout begins; `None` leaves the fence as it is.
    pub fence: Option<WhenCutOff>,
}

/// How the traffic of a model moves from one version to another.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct RolloutForm {
    /// The model whose traffic is shifted.
    model: Text<ModelName>,
    /// The stable version, as a label or an ordinal. Default: the one that has the whole route.
    from: Option<Text<VersionRef>>,
    /// The candidate of blueGreen, canary and shadow, as a label or an ordinal.
    to: Option<Text<VersionRef>>,
    strategy: StrategyForm,
    /// Conditions that must hold in every stage. An error gate is added, unless the list is empty or has one.
    /// Default: that gate, and similarOutputs for canary and blueGreen.
    gates: Option<Vec<GateForm>>,
    /// What to do when a gate fails. Default: rollback.
    on_failure: Option<Keyword<OnFailure>>,
    /// What to do when gates stay inconclusive. Default: hold.
    on_inconclusive: Option<Keyword<OnInconclusive>>,
    /// How long gates may stay inconclusive. Default: 1h.
    inconclusive_after: Option<ManifestDuration>,
    /// A request that the candidate fails is answered by the stable version.
    retry_on_stable: Option<bool>,
    /// How often the gates are evaluated. Default: 5s.
    interval: Option<ManifestDuration>,
    /// Contacts to notify of a promotion, a rollback, a hold or a removed arm.
    #[schemars(extend("maxItems" = 8))]
    notify: Option<Vec<Notify>>,
    fence: Option<Fence>,
    /// The purpose of the rollout.
    #[schemars(extend("maxLength" = 1000))]
    description: Option<Text<Description>>,
    /// Inputs that a new version requires and the stable one does not. The rollout does not start while recent
    /// requests lack them.
    new_inputs: Option<Vec<Text>>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
enum StrategyForm {
    BlueGreen(Option<BlueGreen>),
    Canary(Canary),
    Shadow(Option<ShadowOnly>),
    AbTest(AbTest),
    Bandit(BanditForm),
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
#[schemars(untagged)]
enum Notify {
    Object {
        #[schemars(extend("pattern" = "^https?://"))]
        webhook: Text,
    },
    /// The name of a contact.
    Otherwise(Text),
}

impl Words for OnFailure {
    const WORDS: &'static [(&'static str, Self)] = &[("rollback", Self::Rollback), ("hold", Self::Hold)];
}

impl Words for OnInconclusive {
    const WORDS: &'static [(&'static str, Self)] =
        &[("hold", Self::Hold), ("rollback", Self::Rollback), ("promote", Self::Promote)];
}

/// Parses a document of the kind `Rollout`. `written` is the same document, but with numbers and booleans kept as their
/// original text, so that a version label such as `1.10` is not read as `1.1`.
pub fn read(document: &Value, written: &Value) -> Parsed<RolloutManifest> {
    let (name, form): (String, RolloutForm) = envelope::read(document, written)?;
    let name = at("metadata.name", parse(&name))?;
    let fence = form.fence;
    let spec = at("spec", plan(form))?;
    let fence = at("spec.fence", fence.map(|fence| checked_fence(fence, &spec)).transpose())?;
    Ok(RolloutManifest { name, spec, fence })
}

/// Refuses a fence for strategies that do not move the traffic in steps, and refuses `fence: false` for all others.
fn checked_fence(fence: Fence, plan: &RolloutSpec<VersionChoice>) -> Parsed<WhenCutOff> {
    let problem = match (&plan.strategy, WhenCutOff::from(fence)) {
        (Strategy::Shadow { .. }, _) => "is not for shadow, which changes no weights".to_owned(),
        (Strategy::AbTest(_) | Strategy::Bandit(_), _) => {
            format!("is not for {}, whose arms serve requests at the same time anyway", plan.strategy_name())
        }
        (_, WhenCutOff::NoFence) => {
            "is false: a rollout takes no fence away; `fence: false` in the model's manifest does".to_owned()
        }
        (_, when_cut_off) => return Ok(when_cut_off),
    };
    Err(FieldError::new("", problem))
}

/// Converts the `spec` of a rollout.
pub fn plan(form: RolloutForm) -> Parsed<RolloutSpec<VersionChoice>> {
    let to = form.to.map(|to| to.0);
    let has_to = to.is_some();
    let has_empty_gates = form.gates.as_ref().is_some_and(Vec::is_empty);
    let strategy = at("strategy", strategy(form.strategy, to))?;
    let plan = RolloutSpec::new(form.model.0, form.from.map(|from| from.0), strategy);
    // The fields that the manifest leaves out keep the defaults from `RolloutSpec::new`.
    let mut plan = RolloutSpec {
        gates: gates(form.gates),
        on_failure: form.on_failure.map_or(plan.on_failure, |word| word.0),
        on_inconclusive: form.on_inconclusive.map_or(plan.on_inconclusive, |word| word.0),
        inconclusive_after: form.inconclusive_after.map_or(plan.inconclusive_after, millis),
        retry_on_stable: form.retry_on_stable.unwrap_or(plan.retry_on_stable),
        interval: form.interval.map_or(plan.interval, millis),
        webhooks: at("notify", each(form.notify, notification_target))?,
        description: form.description.map_or(plan.description, |text| text.0),
        new_inputs: form.new_inputs.into_iter().flatten().map(|name| name.0).collect(),
        ..plan
    };
    if !has_empty_gates {
        gates::add_defaults(&mut plan);
    }

    let name = plan.strategy_name();
    let problem = match plan.candidate() {
        // The strategy needs a candidate, but the manifest names none.
        Some(None) => format!("is missing; {name} needs the version that is tried, such as `to: v2`"),
        // The strategy has arms instead of a candidate.
        None if has_to => format!("is not for {name}, whose versions are its arms"),
        _ => return Ok(plan),
    };
    Err(FieldError::new("to", problem))
}

fn strategy(form: StrategyForm, to: VersionChoice) -> Parsed<Strategy<VersionChoice>> {
    match form {
        StrategyForm::BlueGreen(form) => at("blueGreen", form.unwrap_or_default().strategy(to)),
        StrategyForm::Canary(form) => Ok(form.strategy(to)),
        StrategyForm::Shadow(form) => at("shadow", form.unwrap_or_default().strategy(to)),
        StrategyForm::AbTest(form) => at("abTest", form.strategy()),
        StrategyForm::Bandit(form) => at("bandit", form.strategy()),
    }
}

/// Returns the name of a contact with the prefix `CONTACT`, or the address of a webhook.
fn notification_target(form: Notify) -> Parsed<String> {
    match form {
        Notify::Otherwise(Text(name)) => {
            // The text may be the address of a webhook, which is secret, so the error does not repeat it.
            let name: Result<ResourceName, _> = name.parse();
            let invalid = |_| FieldError::new("", "must be the name of a contact, or { webhook: URL }");
            name.map(|name| format!("{CONTACT}{name}")).map_err(invalid)
        }
        Notify::Object { webhook: Text(url) } => {
            if url.starts_with("http://") || url.starts_with("https://") {
                return Ok(url);
            }
            // The error shows only the host. It may end up in a log, and anybody who knows the path can post there.
            let host = url.split('/').find(|part| !part.is_empty() && !part.ends_with(':'));
            let problem =
                format!("is '{}' and must begin with http:// or https://", host.unwrap_or_default());
            Err(FieldError::new("webhook", problem))
        }
    }
}

#[cfg(test)]
mod tests;
