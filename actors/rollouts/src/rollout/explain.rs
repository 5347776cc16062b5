//! Explains why a request got its version. The choice is computed again from the id of the decision and its route
//! revision (epoch). A bare routing key can be explained too, with the route of any epoch. A bucket is the hash value
//! of a routing key that rules and weights are compared with.
//!
//! Routing has three steps, which a `Decision` records: `rule` is the index of the rule that took the request,
//! `enrolment` the bucket that decided whether it takes part in a rollout, and `arm` the bucket for the weighted split.

use std::sync::Arc;

use starling_domain::bucket::Bucket;
use starling_domain::decision::Decision;
use starling_domain::{Epoch, ModelName, NodeId, Ordinal, PartsPerMillion, RolloutName, RuleName, State};

use starling_serving::routing::routed_rules::RoutedRule;
use starling_serving::routing::routing_table::{RoutedModel, RoutedVersion, RoutingTable};
use starling_serving::routing::rule_matching::Attributes;
use strum::IntoStaticStr;

/// The result of a decision, and the steps that led to it.
#[derive(Debug, Clone, PartialEq)]
pub struct Explanation {
    pub model: ModelName,
    pub epoch: Epoch,
    /// `None` if the request named its version itself.
    pub chosen: Option<ChosenVersion>,
    /// The steps in their order.
    pub steps: Vec<RoutingStep>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ChosenVersion {
    pub ordinal: Ordinal,
    pub label: String,
    /// Probability of this choice for a random key, from 0 to 1.
    pub propensity: f64,
    /// The rollout that assigned the version.
    pub rollout: Option<RolloutName>,
    /// Name of the arm, if the key takes part in the rollout.
    pub arm: Option<String>,
}

#[derive(Debug, Clone, PartialEq, IntoStaticStr)]
#[strum(serialize_all = "camelCase")]
pub enum RoutingStep {
    /// The node made the decision.
    Made {
        node: NodeId,
        /// Counts the starts of the node.
        boot: u32,
        /// Number of the decision since that start.
        sequence: u64,
    },
    /// The route was in force.
    Route {
        /// Index of the Raft log entry that set the route.
        epoch: Epoch,
        /// Weights by the label of the version.
        weights: Vec<(String, PartsPerMillion)>,
    },
    /// The request named its version, so the traffic split was not used.
    Pinned,
    /// The request does not meet the rule's conditions.
    RuleNotMet {
        /// Index of the rule, from 0.
        index: u16,
        name: RuleName,
    },
    /// The rule takes only a portion of the keys, and not this one.
    RuleLeftOut {
        /// Index of the rule, from 0.
        index: u16,
        name: RuleName,
        bucket: Bucket,
        /// The rule takes the buckets below this one.
        portion: PartsPerMillion,
    },
    /// A rule chose the version.
    RuleTaken {
        /// Index of the rule, from 0.
        index: u16,
        name: RuleName,
        /// Bucket of the key; `None` if it was not needed, or if only the decision's id is known and not the key.
        bucket: Option<Bucket>,
        /// The rule takes the buckets below this one.
        portion: PartsPerMillion,
        /// Label of the version that the rule chose.
        version: String,
    },
    /// No rule chose the version.
    NoRule {
        /// Number of rules of the route.
        rules: usize,
    },
    /// A rollout checked whether the key takes part.
    Enrolment {
        rollout: RolloutName,
        /// Bucket of the key; `None` if all keys take part.
        bucket: Option<Bucket>,
        /// Keys in buckets below this one take part.
        enrolment: PartsPerMillion,
        /// Label of the version for keys that do not take part.
        stable: String,
    },
    /// The version was assigned by weight.
    Arm {
        bucket: Bucket,
        /// First bucket of the interval that contains the key's bucket.
        start: u32,
        /// One past the last bucket of the interval.
        end: u32,
        /// Label of the version that owned the interval.
        version: String,
        /// Name of the version's arm in the rollout.
        arm: Option<String>,
        /// Weight of the version over all of its intervals.
        weight: PartsPerMillion,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ExplainError {
    /// The id names a model that did not exist at its epoch.
    #[error(
        "the id names model number {model_id}, which this cluster did not have at revision {epoch}; is it \
         from another cluster?"
    )]
    UnknownModel { model_id: u64, epoch: Epoch },
    /// The log entry of the epoch did not change the model's route.
    #[error(
        "the id names revision {epoch}, at which nothing changed the route of model '{model}'; is it from \
         another cluster?"
    )]
    UnknownEpoch { model: ModelName, epoch: Epoch },
    /// The id does not fit the route: a rule, a rollout or the version that owns a bucket is missing.
    #[error(
        "the id does not fit the route of model '{model}' at revision {epoch}: {what} was not there; is it \
         from another cluster?"
    )]
    DoesNotFit {
        model: ModelName,
        epoch: Epoch,
        /// The part that the id names and the route does not have.
        what: String,
    },
    /// The model has no route by which a key could be explained.
    #[error("model '{0}' had no route: none of its versions was ready")]
    NoRoute(ModelName),
}

/// Returns the model of a decision. `state` must be the state at the decision's epoch.
pub fn model_of(state: &State, decision: &Decision) -> Result<Arc<RoutedModel>, ExplainError> {
    let model = state.models.iter().find(|model| model.id == decision.model_id);
    let routed = model.and_then(|model| routed_model(state, model.name.as_str()));
    routed.ok_or(ExplainError::UnknownModel { model_id: decision.model_id, epoch: decision.epoch })
}

/// Returns a model as the router sees it in a state.
pub fn routed_model(state: &State, name: &str) -> Option<Arc<RoutedModel>> {
    RoutingTable::default().updated(state)?.model(name).map(Arc::clone)
}

/// Returns the version that a decision chose, and the probability of that choice; `None` if the request named
/// its version. `model` must be as it was at the decision's epoch.
pub fn replay<'a>(
    model: &'a RoutedModel,
    decision: &Decision,
) -> Result<Option<(&'a Arc<RoutedVersion>, f64)>, ExplainError> {
    if let Some(index) = decision.rule {
        return Ok(Some((&find_rule(model, decision, index)?.version, 1.0)));
    }
    if decision.enrolment.is_some() && model.rollout.is_none() {
        return Err(does_not_fit(model, decision, "a rollout".to_owned()));
    }
    let mut enrolled_probability = 1.0;
    if let Some(rollout) = &model.rollout {
        if !rollout.enrols(decision.enrolment) {
            return Ok(Some((&rollout.stable, rollout.left_out_probability())));
        }
        enrolled_probability = rollout.enrolled_probability();
    }
    let Some(bucket) = decision.arm else { return Ok(None) };
    let owner = model.route.as_ref().and_then(|route| route.table.owner(bucket));
    let version = owner.and_then(|ordinal| model.version(ordinal));
    let version = version
        .ok_or_else(|| does_not_fit(model, decision, format!("an owner of bucket {}", bucket.get())))?;
    Ok(Some((version, enrolled_probability * version.propensity)))
}

/// Explains a decision. `model` must be as it was at the decision's epoch.
pub fn explain(model: &RoutedModel, decision: &Decision) -> Result<Explanation, ExplainError> {
    let Decision { node, boot, sequence, epoch, .. } = *decision;
    if model.epoch() != epoch.get() {
        return Err(ExplainError::UnknownEpoch { model: model.model.name.clone(), epoch });
    }
    let mut steps = vec![RoutingStep::Made { node, boot, sequence }];
    steps.extend(route_step(model));
    let pinned = decision.rule.is_none() && decision.enrolment.is_none() && decision.arm.is_none();
    if pinned {
        steps.push(RoutingStep::Pinned);
    } else if let Some(index) = decision.rule {
        let rule = find_rule(model, decision, index)?;
        steps.push(rule_taken_step(rule, None));
    } else if !model.rules.is_empty() {
        steps.push(RoutingStep::NoRule { rules: model.rules.len() });
    }
    complete_explanation(model, decision, steps)
}

/// Explains which version a routing key gets by this route, if the request has only these attributes.
pub fn explain_key(
    model: &RoutedModel,
    key: &str,
    attributes: Attributes<'_>,
) -> Result<Explanation, ExplainError> {
    if model.route.is_none() {
        return Err(ExplainError::NoRoute(model.model.name.clone()));
    }

    let key = key.as_bytes();
    let mut decision = Decision {
        node: NodeId::new(0),
        boot: 0,
        sequence: 0,
        model_id: model.model.id,
        epoch: Epoch::new(model.epoch()),
        rule: None,
        enrolment: None,
        arm: None,
        drawn: None,
    };

    let mut steps: Vec<RoutingStep> = route_step(model).into_iter().collect();
    for rule in &model.rules {
        let index = rule.index;
        let name = rule.name.clone();
        let portion = rule.portion();
        if rule.takes(attributes, key) {
            decision.rule = Some(index);
            let bucket = (portion != PartsPerMillion::ALL).then(|| rule.bucket(key));
            steps.push(rule_taken_step(rule, bucket));
            return complete_explanation(model, &decision, steps);
        }
        steps.push(if rule.is_met_by(attributes) {
            RoutingStep::RuleLeftOut { index, name, bucket: rule.bucket(key), portion }
        } else {
            RoutingStep::RuleNotMet { index, name }
        });
    }

    decision.enrolment = model.rollout.as_ref().and_then(|rollout| rollout.enrolment_bucket(key));
    if model.rollout.as_ref().is_none_or(|rollout| rollout.enrols(decision.enrolment)) {
        decision.arm = Some(Bucket::from_key(&model.arm_salt, key));
    }
    complete_explanation(model, &decision, steps)
}

/// Adds the steps that follow the rules (enrolment in a rollout, and assignment by weight), and the chosen version.
fn complete_explanation(
    model: &RoutedModel,
    decision: &Decision,
    mut steps: Vec<RoutingStep>,
) -> Result<Explanation, ExplainError> {
    let replayed = replay(model, decision)?;
    let used_traffic_split =
        decision.rule.is_none() && (decision.enrolment.is_some() || decision.arm.is_some());
    let rollout = if used_traffic_split { model.rollout.as_ref() } else { None };
    if let Some(rollout) = rollout {
        steps.push(RoutingStep::Enrolment {
            rollout: rollout.name.clone(),
            bucket: decision.enrolment,
            enrolment: rollout.enrolment,
            stable: label(&rollout.stable),
        });
    }

    let mut arm = None;
    if used_traffic_split
        && let Some(bucket) = decision.arm
        && let Some((version, _)) = replayed
    {
        arm = rollout.and_then(|rollout| rollout.arm_name(version.id.ordinal)).map(str::to_owned);
        steps.extend(arm_step(model, bucket, version, arm.clone()));
    }

    let chosen = replayed.map(|(version, propensity)| ChosenVersion {
        ordinal: version.id.ordinal,
        label: label(version),
        propensity,
        rollout: rollout.map(|rollout| rollout.name.clone()),
        arm,
    });
    Ok(Explanation { model: model.model.name.clone(), epoch: decision.epoch, chosen, steps })
}

fn route_step(model: &RoutedModel) -> Option<RoutingStep> {
    let route = model.route.as_ref()?;
    let named = |ordinal: Ordinal| model.version(ordinal).map_or_else(|| ordinal.to_string(), label);
    let weights = route.weights.iter().map(|(ordinal, weight)| (named(*ordinal), *weight)).collect();
    Some(RoutingStep::Route { epoch: route.epoch, weights })
}

fn arm_step(
    model: &RoutedModel,
    bucket: Bucket,
    version: &Arc<RoutedVersion>,
    arm: Option<String>,
) -> Option<RoutingStep> {
    let route = model.route.as_ref()?;
    let within = |start: u32, end: u32| (start..end).contains(&bucket.get());
    let interval = route.table.intervals().iter().find(|interval| within(interval.start, interval.end))?;
    let weight = route.weights.iter().find(|(named, _)| *named == version.id.ordinal);
    Some(RoutingStep::Arm {
        bucket,
        start: interval.start,
        end: interval.end,
        version: label(version),
        arm,
        weight: weight.map_or_else(PartsPerMillion::default, |(_, weight)| *weight),
    })
}

fn rule_taken_step(rule: &RoutedRule, bucket: Option<Bucket>) -> RoutingStep {
    let index = rule.index;
    let name = rule.name.clone();
    let portion = rule.portion();
    RoutingStep::RuleTaken { index, name, bucket, portion, version: label(&rule.version) }
}

fn find_rule<'a>(
    model: &'a RoutedModel,
    decision: &Decision,
    index: u16,
) -> Result<&'a RoutedRule, ExplainError> {
    let rule = model.rules.iter().find(|rule| rule.index == index);
    rule.ok_or_else(|| does_not_fit(model, decision, format!("rule {}", u32::from(index) + 1)))
}

fn does_not_fit(model: &RoutedModel, decision: &Decision, what: String) -> ExplainError {
    ExplainError::DoesNotFit { model: model.model.name.clone(), epoch: decision.epoch, what }
}

fn label(version: &Arc<RoutedVersion>) -> String {
    version.version.label.to_string()
}

#[cfg(test)]
mod tests;
