//! Chooses the version for a request: a pure function of the table, the key and the number of the decision. No clock,
//! no random number, no I/O.

use std::sync::Arc;

use starling_domain::bucket::Bucket;
use starling_domain::decision::{Decision, VersionAssignment};
use starling_domain::{Epoch, LogTime, Phase};
use starling_engine::InferError;

use super::routed_rollout::RoutedRollout;
use super::routing_table::{RoutedModel, RoutedVersion, RoutingTable};
use super::rule_matching::Attributes;
use crate::routing::decision_ids::DecisionSerial;

/// The properties of a request that routing uses.
#[derive(Debug, Clone, Copy)]
pub struct RouteRequest<'a> {
    /// Name of the model as the client gave it.
    pub model: &'a str,
    /// An ordinal or a label pins the version; if empty, the route decides.
    pub version: &'a str,
    /// Requests with equal keys get the same version at one epoch.
    pub key: Option<&'a str>,
    /// Attributes for the conditions of rules.
    pub attributes: Attributes<'a>,
}

/// The chosen version and the reasons.
#[derive(Debug, Clone)]
pub struct Routed {
    pub model: Arc<RoutedModel>,
    /// The version that answers.
    pub version: Arc<RoutedVersion>,
    /// Explains the choice.
    pub decision: Decision,
    /// Probability of this choice for a random key, given the attributes of the request. It is 1 if the
    /// version was pinned or chosen by a rule. In a rollout it includes the probability of the enrollment.
    pub propensity: f64,
    /// Whether the routing key chose the version, so that the same key gets the same version again.
    pub sticky: bool,
    /// The model's route must switch on all nodes at once (it has a fence), but this node is partitioned from the
    /// cluster and may have missed a switch.
    pub cut_off: bool,
    /// The request is one of several stream rows that are scored together, so a rollout's latency checks ignore it.
    pub is_in_stream_batch: bool,
}

/// Chooses a version. Calls `serial` for the serial number of the decision, once a version or a route is found.
pub fn route(
    table: &RoutingTable,
    request: RouteRequest<'_>,
    serial: impl FnOnce() -> DecisionSerial,
) -> Result<Routed, InferError> {
    let model = find_model(table, request.model)?;
    if !request.version.is_empty() {
        let version = find_ready_version(model, request.version)?;
        return Ok(Routed {
            model: Arc::clone(model),
            version: Arc::clone(version),
            decision: decision_of(model, serial()),
            propensity: 1.0,
            sticky: false,
            cut_off: false,
            is_in_stream_batch: false,
        });
    }

    let Some(route) = &model.route else { return Err(no_route(model)) };

    let serial = serial();
    let fallback_key = serial.as_key();
    let key = request.key.map_or(&fallback_key[..], str::as_bytes);
    let mut decision = decision_of(model, serial);
    let chosen = |version: &Arc<RoutedVersion>, decision, propensity| Routed {
        model: Arc::clone(model),
        version: Arc::clone(version),
        decision,
        propensity,
        sticky: request.key.is_some(),
        cut_off: false,
        is_in_stream_batch: false,
    };

    if let Some(rule) = model.rules.iter().find(|rule| rule.takes(request.attributes, key)) {
        decision.rule = Some(rule.index);
        return Ok(chosen(&rule.version, decision, 1.0));
    }

    let mut enrolled_probability = 1.0;
    if let Some(rollout) = &model.rollout {
        decision.enrolment = rollout.enrolment_bucket(key);
        if !rollout.enrols(decision.enrolment) {
            return Ok(chosen(&rollout.stable, decision, rollout.left_out_probability()));
        }
        enrolled_probability = rollout.enrolled_probability();
    }

    let bucket = Bucket::from_key(&model.arm_salt, key);
    decision.arm = Some(bucket);

    let owner = route.table.owner(bucket).and_then(|ordinal| model.version(ordinal));
    let Some(version) = owner else {
        return Err(InferError::Internal(format!(
            "the route of model '{}' at epoch {} leaves bucket {} without an owner",
            model.model.name,
            route.epoch,
            bucket.get()
        )));
    };
    Ok(chosen(version, decision, enrolled_probability * version.propensity))
}

impl Routed {
    /// The rollout that assigned the version; `None` if a pinned version or a rule decided.
    pub fn rollout(&self) -> Option<&Arc<RoutedRollout>> {
        let was_assigned_by_hash = self.decision.arm.is_some() || self.decision.enrolment.is_some();
        if was_assigned_by_hash { self.model.rollout.as_ref() } else { None }
    }

    /// If a rollout assigned the version, adds the version and the time to the decision's id.
    pub fn record_assignment(&mut self, at: impl FnOnce() -> LogTime) {
        if self.decision.arm.is_some() && self.model.rollout.is_some() {
            self.decision.drawn = Some(VersionAssignment::new(self.version.id.ordinal, at()));
        }
    }

    /// Redirects the request to `version`, because this node cannot reach the cluster or a store. The decision then
    /// contains no random assignment.
    pub fn redirected_to(self, version: Arc<RoutedVersion>) -> Self {
        let decision = Decision { rule: None, enrolment: None, arm: None, drawn: None, ..self.decision };
        Self { version, decision, propensity: 1.0, sticky: false, cut_off: true, ..self }
    }

    /// Name of the arm; `None` if the request takes no part in a rollout.
    pub fn arm_name(&self) -> Option<&str> {
        self.decision.arm?;
        self.rollout()?.arm_name(self.version.id.ordinal)
    }

    /// The version that answers if the chosen one fails.
    pub fn retry_version(&self) -> Option<&Arc<RoutedVersion>> {
        let rollout = self.rollout().filter(|rollout| rollout.retries_on_stable)?;
        (rollout.stable.id != self.version.id).then_some(&rollout.stable)
    }

    /// The version that gets a request which the rollout's candidate refuses as wrong. A remote candidate has none,
    /// because it may have been called before it refuses.
    pub fn version_for_refusals(&self) -> Option<&Arc<RoutedVersion>> {
        let rollout = self.rollout().filter(|rollout| rollout.stands_in)?;
        let is_candidate = self.decision.arm.is_some() && rollout.stable.id != self.version.id;
        (is_candidate && !self.model.schema.is_remote(&self.version.version)).then_some(&rollout.stable)
    }
}

/// Finds the model. The error has the wording that clients of the protocol expect.
pub fn find_model<'a>(table: &'a RoutingTable, name: &str) -> Result<&'a Arc<RoutedModel>, InferError> {
    table.model(name).ok_or_else(|| {
        InferError::NotFound(format!("Request for unknown model: '{}' is not found", shortened(name)))
    })
}

/// Finds the version, whether it is ready or not.
pub fn find_version<'a>(model: &'a RoutedModel, wanted: &str) -> Result<&'a Arc<RoutedVersion>, InferError> {
    model.version_named(wanted).ok_or_else(|| {
        InferError::NotFound(format!(
            "Request for unknown model: '{}' version {} is not found",
            model.model.name,
            shortened(wanted)
        ))
    })
}

fn find_ready_version<'a>(
    model: &'a RoutedModel,
    wanted: &str,
) -> Result<&'a Arc<RoutedVersion>, InferError> {
    let version = find_version(model, wanted)?;
    let name = &model.model.name;
    let label = &version.version.label;
    match &version.version.phase {
        Phase::Ready => Ok(version),
        Phase::Registered => Err(InferError::Unavailable(format!(
            "version '{label}' of model '{name}' is not ready: it is being loaded; try again, or watch `starling get versions {name}`"
        ))),
        // The reason may contain the model's output.
        Phase::Failed(_) => Err(InferError::Unavailable(format!(
            "version '{label}' of model '{name}' is not ready: it could not be loaded; `starling get versions {name}` shows the reason"
        ))),
        Phase::Retired => Err(InferError::Unavailable(format!(
            "version '{label}' of model '{name}' is not loaded any more: another has replaced it; a route that names it loads it again"
        ))),
    }
}

fn no_route(model: &RoutedModel) -> InferError {
    let name = &model.model.name;
    InferError::Unavailable(format!(
        "model '{name}' has no route: none of its versions is ready; see `starling get versions {name}`"
    ))
}

/// The decision for a request before any random assignment.
fn decision_of(model: &RoutedModel, serial: DecisionSerial) -> Decision {
    Decision {
        node: serial.node,
        boot: serial.boot,
        sequence: serial.sequence,
        model_id: model.model.id,
        epoch: Epoch::new(model.epoch()),
        rule: None,
        enrolment: None,
        arm: None,
        drawn: None,
    }
}

/// Shortens a name from a request, so that an error does not repeat a megabyte.
fn shortened(text: &str) -> String {
    const CHARACTERS_MAX: usize = 128;
    text.chars().take(CHARACTERS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;
    use starling_domain::{NodeId, Ordinal};

    use super::*;
    use crate::routing::decision_ids::DecisionIds;
    use crate::routing::routing_table::{HashPurpose, salt};
    use crate::routing::test_states::TestState;

    fn two_versions(v2_ppm: u32) -> TestState {
        let mut cluster = TestState::default();
        let first = cluster.register("digits");
        cluster.ready("digits", first);
        let second = cluster.register("digits");
        cluster.ready("digits", second);
        cluster.route("digits", &[("v1", 1_000_000 - v2_ppm), ("v2", v2_ppm)]);
        cluster
    }

    fn table_of(cluster: &TestState) -> RoutingTable {
        RoutingTable::default().updated(&cluster.state).unwrap()
    }

    fn route_request<'a>(version: &'a str, key: Option<&'a str>) -> RouteRequest<'a> {
        RouteRequest { model: "digits", version, key, attributes: Attributes::default() }
    }

    fn ids() -> DecisionIds {
        DecisionIds::new(NodeId::new(1_000), 1)
    }

    fn refusal(table: &RoutingTable, request: RouteRequest<'_>) -> InferError {
        route(table, request, || ids().next()).unwrap_err()
    }

    #[test]
    fn an_unknown_model_is_refused_in_the_words_clients_know() {
        let request = RouteRequest { model: "nope", ..route_request("", None) };
        let error = refusal(&table_of(&two_versions(0)), request);
        assert!(
            matches!(&error, InferError::NotFound(text) if text == "Request for unknown model: 'nope' is not found")
        );
    }

    #[test]
    fn an_unknown_version_is_refused_in_the_words_clients_know() {
        let error = refusal(&table_of(&two_versions(0)), route_request("9", None));
        assert!(
            matches!(&error, InferError::NotFound(text) if text == "Request for unknown model: 'digits' version 9 is not found")
        );
        let error = refusal(&table_of(&two_versions(0)), route_request("no such/label", None));
        assert!(matches!(error, InferError::NotFound(_)));
    }

    #[test]
    fn a_version_is_pinned_by_ordinal_or_label_with_probability_one() {
        let table = table_of(&two_versions(0));
        for name in ["2", "v2"] {
            let routed = route(&table, route_request(name, Some("key")), || ids().next()).unwrap();
            assert_eq!(routed.version.id.ordinal, Ordinal::new(2));
            assert_eq!(routed.propensity, 1.0);
            assert!(!routed.sticky);
            assert_eq!(routed.decision.arm, None);
        }
    }

    #[test]
    fn a_pinned_version_that_is_being_loaded_is_unavailable() {
        let mut cluster = two_versions(0);
        cluster.register("digits");
        let error = refusal(&table_of(&cluster), route_request("v3", None));
        assert!(matches!(&error, InferError::Unavailable(text) if text.contains("it is being loaded")));
    }

    #[test]
    fn the_error_for_a_pinned_version_that_failed_points_to_the_reason() {
        let mut cluster = two_versions(0);
        let third = cluster.register("digits");
        cluster.failed("digits", third, "operator Foo is unknown");
        let error = refusal(&table_of(&cluster), route_request("3", None));
        assert!(
            matches!(&error, InferError::Unavailable(text) if text.ends_with("`starling get versions digits` shows the reason"))
        );
    }

    #[test]
    fn a_model_without_a_ready_version_is_unavailable() {
        let mut cluster = TestState::default();
        cluster.register("digits");
        let error = refusal(&table_of(&cluster), route_request("", None));
        assert!(matches!(&error, InferError::Unavailable(text) if text.contains("has no route")));
    }

    #[test]
    fn the_decision_names_node_boot_number_model_epoch_and_bucket() {
        let cluster = two_versions(250_000);
        let routed = route(&table_of(&cluster), route_request("", Some("ada")), || ids().next()).unwrap();
        let decision = routed.decision;
        assert_eq!((decision.node.get(), decision.boot, decision.sequence), (1_000, 1, 1));
        assert_eq!(decision.model_id, 2);
        assert_eq!(decision.epoch.get(), cluster.index);
        assert_eq!(decision.rule, None);
        assert_eq!(decision.enrolment, None);
        assert_eq!(decision.arm, Some(Bucket::from_key(&salt(HashPurpose::Arm, 2), b"ada")));
        assert!(routed.sticky);
    }

    #[test]
    fn the_propensity_is_the_weight_of_the_version_that_answers() {
        let table = table_of(&two_versions(100_000));
        for number in 0..100 {
            let key = format!("key-{number}");
            let routed = route(&table, route_request("", Some(&key)), || ids().next()).unwrap();
            let expected = if routed.version.id.ordinal == Ordinal::new(2) { 0.1 } else { 0.9 };
            assert_eq!(routed.propensity, expected);
        }
    }

    #[test]
    fn requests_without_a_key_follow_the_weights_and_are_not_sticky() {
        let table = table_of(&two_versions(250_000));
        let ids = ids();
        let mut counts: HashMap<Ordinal, u32> = HashMap::new();
        for _ in 0..10_000 {
            let routed = route(&table, route_request("", None), || ids.next()).unwrap();
            assert!(!routed.sticky);
            *counts.entry(routed.version.id.ordinal).or_default() += 1;
        }
        let second = counts[&Ordinal::new(2)];
        assert!((2_300..=2_700).contains(&second), "{second} of 10000 instead of about 2500");
    }

    #[test]
    fn enrollment_and_arm_have_different_salts() {
        assert_ne!(salt(HashPurpose::Arm, 1), salt(HashPurpose::Enrolment, 1));
        assert_ne!(salt(HashPurpose::Arm, 1), salt(HashPurpose::Arm, 2));
    }

    #[test]
    fn a_table_is_rebuilt_only_where_something_changed() {
        let mut cluster = two_versions(0);
        let other = cluster.register("other");
        cluster.ready("other", other);
        let table = table_of(&cluster);
        assert!(table.updated(&cluster.state).is_none());
        cluster.route("digits", &[("v2", 1_000_000)]);
        let newer = table.updated(&cluster.state).unwrap();
        assert!(Arc::ptr_eq(table.model("other").unwrap(), newer.model("other").unwrap()));
        assert!(!Arc::ptr_eq(table.model("digits").unwrap(), newer.model("digits").unwrap()));
        cluster.delete("other");
        assert!(newer.updated(&cluster.state).unwrap().model("other").is_none());
    }

    #[test]
    fn the_representative_is_the_heaviest_version() {
        let table = table_of(&two_versions(600_000));
        assert_eq!(table.model("digits").unwrap().representative().unwrap().ordinal_text, "2");
        let table = table_of(&two_versions(400_000));
        assert_eq!(table.model("digits").unwrap().representative().unwrap().ordinal_text, "1");
    }

    proptest! {
        #[test]
        fn equal_keys_get_equal_versions_from_tables_built_separately(
            key in ".{0,40}",
            v2_ppm in 0..=1_000_000_u32,
        ) {
            let cluster = two_versions(v2_ppm);
            let here = table_of(&cluster);
            // The other node has also applied every earlier state.
            let there = table_of(&two_versions(0)).updated(&cluster.state).unwrap();
            let elsewhere = DecisionIds::new(NodeId::new(1_009), 7);
            let ours = route(&here, route_request("", Some(&key)), || ids().next()).unwrap();
            let theirs = route(&there, route_request("", Some(&key)), || elsewhere.next()).unwrap();
            prop_assert_eq!(ours.version.id, theirs.version.id);
            prop_assert_eq!(ours.decision.arm, theirs.decision.arm);
            prop_assert_eq!(ours.decision.epoch, theirs.decision.epoch);
        }

        #[test]
        fn a_growing_ramp_keeps_the_keys_that_were_in_it(key in ".{1,40}", small in 1..500_000_u32, more in 0..500_000_u32) {
            let mut cluster = two_versions(small);
            let before = route(&table_of(&cluster), route_request("", Some(&key)), || ids().next()).unwrap();
            if more > 0 {
                cluster.route("digits", &[("v1", 1_000_000 - small - more), ("v2", small + more)]);
            }
            let after = route(&table_of(&cluster), route_request("", Some(&key)), || ids().next()).unwrap();
            if before.version.id.ordinal == Ordinal::new(2) {
                prop_assert_eq!(after.version.id.ordinal, Ordinal::new(2));
            }
        }
    }
}
