//! Parses `kind: Rollout` manifests, and runs all checks that do not need the cluster. A `…Form` type holds the fields
//! as users write them. A fence is an atomic traffic switch: a route change takes effect on all nodes or on none.

mod experiments;
mod gates;
mod rewards;
mod strategies;

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;
use starling_domain::rollouts::RolloutSpec;
use starling_domain::rollouts::spec::{Description, OnFailure, OnInconclusive, Strategy};
use starling_domain::{ModelName, ResourceName, RolloutName, VersionRef};
use starling_proto::admin::WhenCutOff;

use self::experiments::{AbTest, BanditForm};
use self::gates::{GateForm, gates};
use self::strategies::{BlueGreen, Canary, ShadowOnly};
use super::envelope;
use super::fence::Fence;
use super::reader::Parsed;
use super::values::{Keyword, Text, Words, at, each, millis, parse};
use crate::contacts::outbox::CONTACT;
use crate::duration::ManifestDuration;
use crate::resources::FieldError;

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
    /// Conditions that must hold in every stage.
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

/// `document` is known to have the kind `Rollout`. `written` is the same document, with numbers and booleans as
/// the strings in the file.
pub fn read(document: &Value, written: &Value) -> Parsed<RolloutManifest> {
    let (name, form): (String, RolloutForm) = envelope::read(document, written)?;
    let name = at("metadata.name", parse(&name))?;
    let fence = form.fence;
    let spec = at("spec", plan(form))?;
    let fence = at("spec.fence", fence.map(|fence| checked_fence(fence, &spec)).transpose())?;
    Ok(RolloutManifest { name, spec, fence })
}

/// Refuses a fence for strategies that do not move the traffic in steps.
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
    let is_named = to.is_some();
    let strategy = at("strategy", strategy(form.strategy, to))?;
    let plan = RolloutSpec::new(form.model.0, form.from.map(|from| from.0), strategy);
    let plan = RolloutSpec {
        gates: gates(form.gates),
        on_failure: form.on_failure.map_or(plan.on_failure, |word| word.0),
        on_inconclusive: form.on_inconclusive.map_or(plan.on_inconclusive, |word| word.0),
        inconclusive_after: form.inconclusive_after.map_or(plan.inconclusive_after, millis),
        retry_on_stable: form.retry_on_stable.unwrap_or(plan.retry_on_stable),
        interval: form.interval.map_or(plan.interval, millis),
        webhooks: at("notify", each(form.notify, webhook))?,
        description: form.description.map_or(plan.description, |text| text.0),
        new_inputs: form.new_inputs.into_iter().flatten().map(|name| name.0).collect(),
        ..plan
    };
    let name = plan.strategy_name();
    let problem = match plan.candidate() {
        Some(None) => format!("is missing; {name} needs the version that is tried, such as `to: v2`"),
        None if is_named => format!("is not for {name}, whose versions are its arms"),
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

/// Returns the name of a contact, or the address of a webhook.
fn webhook(form: Notify) -> Parsed<String> {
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
            // Anybody who knows the path of a webhook can post there, and the error may end up in a log.
            let host = url.split('/').find(|part| !part.is_empty() && !part.ends_with(':'));
            let problem =
                format!("is '{}' and must begin with http:// or https://", host.unwrap_or_default());
            Err(FieldError::new("webhook", problem))
        }
    }
}

#[cfg(test)]
mod tests;
