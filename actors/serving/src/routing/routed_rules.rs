//! The rules and shadows of a route, prepared for requests: conditions compiled, versions looked up, portions sampled
//! by hash. A portion is the share of the matching requests that a rule or a shadow takes.

use std::sync::Arc;

use starling_domain::bucket::Bucket;
use starling_domain::decision::Decision;
use starling_domain::routes::rules::{Condition, Rule};
use starling_domain::routes::shadows::{Comparison, Shadow};
use starling_domain::{ModelName, PartsPerMillion, RuleName};

use super::routing_table::RoutedVersion;
use super::rule_matching::{Attributes, Conditions};
use crate::routing::decision_ids::DecisionSerial;

/// A share of the requests that match the conditions, sampled by hash.
#[derive(Debug)]
struct Portion {
    salt: Vec<u8>,
    share_ppm: PartsPerMillion,
}

impl Portion {
    fn bucket(&self, key: &[u8]) -> Bucket {
        Bucket::from_key(&self.salt, key)
    }

    /// Whether the routing key falls within the sampled share of requests.
    fn takes(&self, key: &[u8]) -> bool {
        self.share_ppm == PartsPerMillion::ALL || self.bucket(key).get() < self.share_ppm.get()
    }
}

/// Salt for sampling the portion of a rule. It depends on the rule's name and not on its position, so moving
/// a rule changes no assignments.
pub fn rule_salt(model_id: u64, rule: &RuleName) -> Vec<u8> {
    salt(b'r', model_id, rule.as_str().as_bytes())
}

fn salt(purpose: u8, model_id: u64, name: &[u8]) -> Vec<u8> {
    [&[purpose][..], &model_id.to_le_bytes(), name].concat()
}

#[derive(Debug)]
pub struct RoutedRule {
    /// Position among the rules of its route, from 0.
    pub index: u16,
    /// Shown to users.
    pub name: RuleName,
    /// The version that answers.
    pub version: Arc<RoutedVersion>,
    conditions: Arc<Conditions>,
    portion: Portion,
}

impl RoutedRule {
    pub(crate) fn new(
        index: u16,
        rule: &Rule,
        version: &Arc<RoutedVersion>,
        conditions: Arc<Conditions>,
    ) -> Self {
        let portion = Portion { salt: rule_salt(version.id.model_id, &rule.name), share_ppm: rule.portion };
        Self { index, name: rule.name.clone(), version: Arc::clone(version), conditions, portion }
    }

    /// Whether the rule applies to a request. The key matters only if the rule covers a portion.
    pub fn takes(&self, attributes: Attributes<'_>, key: &[u8]) -> bool {
        self.is_met_by(attributes) && self.portion.takes(key)
    }

    /// Whether a request matches the conditions, that is, belongs to the rule's segment.
    pub fn is_met_by(&self, attributes: Attributes<'_>) -> bool {
        self.conditions.hold(attributes)
    }

    /// Share of the segment that the rule covers.
    pub fn portion(&self) -> PartsPerMillion {
        self.portion.share_ppm
    }

    /// Bucket of a key within the segment. The rule applies to buckets below its portion.
    pub fn bucket(&self, key: &[u8]) -> Bucket {
        self.portion.bucket(key)
    }
}

/// A version that gets copies of selected requests.
#[derive(Debug)]
pub struct RoutedShadow {
    /// The version that gets the copies.
    pub version: Arc<RoutedVersion>,
    /// Share of the requests that match the conditions.
    pub portion: PartsPerMillion,
    /// Definition of agreement between two responses.
    pub comparison: Comparison,
    /// Whether a rollout has added this shadow to evaluate its candidate.
    pub(crate) is_for_rollout: bool,
    conditions: Arc<Conditions>,
    draw: Portion,
}

impl RoutedShadow {
    pub(crate) fn new(
        shadow: &Shadow,
        version: &Arc<RoutedVersion>,
        conditions: Arc<Conditions>,
        is_for_rollout: bool,
    ) -> Self {
        let ordinal = version.id.ordinal.get().to_le_bytes();
        let draw = Portion { salt: salt(b's', version.id.model_id, &ordinal), share_ppm: shadow.portion };
        Self {
            version: Arc::clone(version),
            portion: shadow.portion,
            comparison: shadow.comparison.clone(),
            is_for_rollout,
            conditions,
            draw,
        }
    }

    /// Whether the shadow gets a copy of a request. Sampling hashes the request's serial number and not its routing
    /// key, so the portion is a share of the requests. The candidate of a rollout is compared only with
    /// versions chosen by weight, not with versions that a client asked for.
    pub fn picks(&self, attributes: Attributes<'_>, decision: &Decision) -> bool {
        let Decision { node, boot, sequence, .. } = *decision;
        (!self.is_for_rollout || decision.arm.is_some())
            && self.conditions.hold(attributes)
            && self.draw.takes(&DecisionSerial { node, boot, sequence }.as_key())
    }
}

/// The conditions of an older table, reused where they are equal: weights change often, and patterns take
/// long to compile.
#[derive(Default)]
pub(crate) struct KnownConditions<'a> {
    rules: &'a [RoutedRule],
    shadows: &'a [Arc<RoutedShadow>],
}

impl<'a> KnownConditions<'a> {
    pub(crate) fn new(rules: &'a [RoutedRule], shadows: &'a [Arc<RoutedShadow>]) -> Self {
        Self { rules, shadows }
    }

    /// Reuses the compiled conditions for `source`, or compiles them. `whose` names the rule or shadow for the log.
    pub(crate) fn take(&self, source: &[Condition], model: &ModelName, whose: &str) -> Arc<Conditions> {
        let rule_conditions = self.rules.iter().map(|rule| &rule.conditions);
        let shadow_conditions = self.shadows.iter().map(|shadow| &shadow.conditions);
        match rule_conditions.chain(shadow_conditions).find(|known| known.source() == source) {
            Some(known) => Arc::clone(known),
            None => Arc::new(Conditions::new(source, &format!("{whose} of the route of model '{model}'"))),
        }
    }
}

#[cfg(test)]
mod tests;
