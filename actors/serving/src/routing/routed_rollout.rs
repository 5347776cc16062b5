//! A rollout that owns a route, prepared for requests: the enrollment, the salts for assigning arms, and the names of
//! the arms.

use std::collections::BTreeMap;
use std::sync::Arc;

use starling_domain::bucket::Bucket;
use starling_domain::rollouts::Rollout;
use starling_domain::rollouts::spec::{GateTest, Strategy};
use starling_domain::{LogIndex, Model, Ordinal, PartsPerMillion, RolloutName};

use super::routing_table::{HashPurpose, RoutedVersion};
use crate::output_samples::OutputSampler;

/// The properties of a rollout that routing needs.
#[derive(Debug)]
pub struct RoutedRollout {
    pub name: RolloutName,
    /// Index of the log entry that started the rollout. Distinguishes rollouts with the same name.
    pub started_at: LogIndex,
    /// Whether the stable version answers when another one fails.
    pub retries_on_stable: bool,
    /// Whether the stable version takes over a candidate's requests while a feature store that only the candidate needs
    /// is down, and those that the candidate refuses. A/B tests and bandits allow this only with `retries_on_stable`, as
    /// the candidate would get the rewards.
    pub stands_in: bool,
    /// Whether a gate compares the latencies of versions that share the traffic now.
    pub compares_latency: bool,
    /// The version for requests that are not enrolled.
    pub stable: Arc<RoutedVersion>,
    /// Share of the traffic that takes part, not counting requests decided by a rule or a pinned version.
    pub enrolment: PartsPerMillion,
    /// Whether the distinct units of each arm are recorded.
    pub counts_units: bool,
    /// Whether each request is counted with its unit and time, so that it can get a default reward if none arrives.
    pub counts_assignments: bool,
    /// Set while a gate compares the outputs of two versions that share the traffic.
    pub(crate) sampler: Option<OutputSampler>,
    stage: u32,
    revision: LogIndex,
    enrolment_salt: Vec<u8>,
    arm_salt: Vec<u8>,
    arm_names: BTreeMap<Ordinal, String>,
}

/// Salt for the hashes of one run of a rollout for one purpose.
fn salt(purpose: HashPurpose, rollout: &Rollout) -> Vec<u8> {
    [&[purpose.salt_prefix()][..], rollout.salt().as_bytes()].concat()
}

impl RoutedRollout {
    pub(crate) fn new(
        rollout: &Rollout,
        stable: &Arc<RoutedVersion>,
        model: &Model,
        previous: Option<&Self>,
    ) -> Self {
        let stage = rollout.current_stage().filter(|stage| stage.weights.len() > 1);
        let compares = |is_wanted: fn(&GateTest) -> bool| {
            stage.as_ref().is_some_and(|stage| {
                rollout.spec.gates.iter().chain(&stage.gates).any(|gate| is_wanted(&gate.test))
            })
        };
        let candidate = rollout.spec.candidate().and_then(|candidate| model.versions.get(candidate));
        let same_stage =
            previous.filter(|it| it.started_at == rollout.started_at && it.stage == rollout.stage);
        let sampler = match candidate {
            Some(candidate) if compares(|test| *test == GateTest::SimilarOutputs) => Some(
                OutputSampler::new(&stable.version, candidate, same_stage.and_then(|it| it.sampler.as_ref())),
            ),
            _ => None,
        };
        let named = |version: Ordinal| Some((version, rollout.arm_name(version)?.to_owned()));
        Self {
            name: rollout.name.clone(),
            started_at: rollout.started_at,
            retries_on_stable: rollout.retries_on_stable(),
            stands_in: rollout.retries_on_stable() || rollout.spec.arms().is_empty(),
            compares_latency: compares(|test| matches!(test, GateTest::LatencyRatio { .. })),
            stable: Arc::clone(stable),
            enrolment: rollout.enrolment(),
            counts_units: matches!(rollout.spec.strategy, Strategy::AbTest(_)),
            counts_assignments: rollout.missing_by_unit().is_some(),
            sampler,
            stage: rollout.stage,
            revision: rollout.revision,
            enrolment_salt: salt(HashPurpose::Enrolment, rollout),
            arm_salt: salt(HashPurpose::Arm, rollout),
            arm_names: rollout.versions().into_iter().filter_map(named).collect(),
        }
    }

    /// Whether this was made from the same state of the rollout. Rewards are ignored: they change a rollout
    /// often, but nothing that is used here.
    pub(crate) fn is_made_from(&self, rollout: &Rollout) -> bool {
        self.started_at == rollout.started_at && self.revision == rollout.revision
    }

    pub(crate) fn arm_salt(&self) -> &[u8] {
        &self.arm_salt
    }

    /// The bucket that decides whether a key takes part; `None` if all keys do.
    pub fn enrolment_bucket(&self, key: &[u8]) -> Option<Bucket> {
        (self.enrolment != PartsPerMillion::ALL).then(|| Bucket::from_key(&self.enrolment_salt, key))
    }

    /// Whether a key in that bucket takes part.
    pub fn enrols(&self, bucket: Option<Bucket>) -> bool {
        bucket.is_none_or(|bucket| bucket.get() < self.enrolment.get())
    }

    /// Probability that a random key takes part.
    pub fn enrolled_probability(&self) -> f64 {
        f64::from(self.enrolment.get()) / 1_000_000.0
    }

    /// Probability that a random key takes no part.
    pub fn left_out_probability(&self) -> f64 {
        f64::from(self.enrolment.rest().get()) / 1_000_000.0
    }

    pub fn arm_name(&self, version: Ordinal) -> Option<&str> {
        self.arm_names.get(&version).map(String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use starling_domain::decision::VersionAssignment;
    use starling_domain::{LogTime, NodeId};

    use super::super::router::{RouteRequest, Routed, route};
    use super::super::routing_table::RoutingTable;
    use super::super::rule_matching::Attributes;
    use super::*;
    use crate::routing::decision_ids::DecisionIds;
    use crate::routing::test_states::{TestState, ab_test, canary};

    fn cluster() -> TestState {
        TestState::with_ready_versions("digits", 2)
    }

    fn table_of(cluster: &TestState) -> RoutingTable {
        RoutingTable::default().updated(&cluster.state).unwrap()
    }

    fn send_request(table: &RoutingTable, version: &str, key: &str) -> Routed {
        let ids = DecisionIds::new(NodeId::new(1_000), 1);
        let attributes = Attributes::default();
        let request = RouteRequest { model: "digits", version, key: Some(key), attributes };
        route(table, request, || ids.next()).unwrap()
    }

    #[test]
    fn an_id_has_the_assigned_version_and_time_only_if_a_rollout_assigned_it() {
        let mut cluster = cluster();
        let noted = |cluster: &TestState, version: &str| {
            let mut routed = send_request(&table_of(cluster), version, "user-7");
            routed.record_assignment(|| LogTime::from_micros(5_000_999));
            (routed.version.id.ordinal, routed.decision.drawn)
        };
        assert_eq!(noted(&cluster, "").1, None);
        cluster.start_rollout("ab", ab_test("digits", &[("a", "v1", 500_000), ("b", "v2", 500_000)]));
        let (version, drawn) = noted(&cluster, "");
        assert_eq!(drawn, Some(VersionAssignment { version, at_millis: 5_000 }));
        assert_eq!(noted(&cluster, "v2").1, None, "the request named its version");
    }

    fn reported(routed: &Routed) -> (Option<String>, Option<String>) {
        (routed.rollout().map(|rollout| rollout.name.to_string()), routed.arm_name().map(str::to_owned))
    }

    #[test]
    fn who_takes_no_part_gets_the_stable_version_and_the_rest_are_split_by_arm() {
        let mut cluster = cluster();
        let mut spec = ab_test("digits", &[("control", "v1", 500_000), ("treatment", "v2", 500_000)]);
        let Strategy::AbTest(experiment) = &mut spec.strategy else { panic!("an A/B test") };
        experiment.enrolment = PartsPerMillion::new(400_000).unwrap();
        cluster.start_rollout("ab", spec);
        let table = table_of(&cluster);
        let mut counts: HashMap<(bool, u64), u32> = HashMap::new();
        for number in 0..20_000 {
            let routed = send_request(&table, "", &format!("user-{number}"));
            let enrolled = routed.decision.arm.is_some();
            let ordinal = routed.version.id.ordinal.get();
            *counts.entry((enrolled, ordinal)).or_default() += 1;
            assert_eq!(enrolled, routed.decision.enrolment.unwrap().get() < 400_000);
            assert_eq!(routed.propensity, if enrolled { 0.2 } else { 0.6 });
            let arm = enrolled.then_some(if ordinal == 1 { "control" } else { "treatment" });
            assert_eq!(reported(&routed), (Some("ab".into()), arm.map(str::to_owned)));
        }
        assert_eq!(counts.get(&(false, 2)), None, "who takes no part gets the stable version");
        for (group, expected) in [((false, 1), 12_000_i64), ((true, 1), 4_000), ((true, 2), 4_000)] {
            let count = i64::from(counts[&group]);
            assert!((count - expected).abs() < 300, "{count} of about {expected} are {group:?}");
        }
    }

    #[test]
    fn pins_and_other_models_are_no_part_of_a_rollout() {
        let mut cluster = cluster();
        cluster.start_rollout("canary", canary("digits", "v1", "v2", 100_000));
        let pinned = send_request(&table_of(&cluster), "v2", "ada");
        assert_eq!((pinned.propensity, reported(&pinned)), (1.0, (None, None)));
    }

    #[test]
    fn a_candidate_and_the_stable_version_are_named_where_there_are_no_arms() {
        let mut cluster = cluster();
        cluster.start_rollout("canary", canary("digits", "v1", "v2", 500_000));
        let table = table_of(&cluster);
        for number in 0..100 {
            let routed = send_request(&table, "", &format!("user-{number}"));
            let arm = if routed.version.id.ordinal == Ordinal::new(1) { "stable" } else { "candidate" };
            assert_eq!(reported(&routed), (Some("canary".into()), Some(arm.into())));
            assert_eq!((routed.decision.enrolment, routed.propensity), (None, 0.5));
        }
    }

    #[test]
    fn runs_with_the_same_name_assign_keys_independently() {
        let mut cluster = cluster();
        cluster.start_rollout("canary", canary("digits", "v1", "v2", 500_000));
        let first = table_of(&cluster);
        cluster.abort_rollout("canary");
        cluster.start_rollout("canary", canary("digits", "v1", "v2", 500_000));
        let second = table_of(&cluster);
        let same = (0..10_000)
            .filter(|number| {
                let key = format!("user-{number}");
                send_request(&first, "", &key).version.id == send_request(&second, "", &key).version.id
            })
            .count();
        assert!((4_800..=5_200).contains(&same), "{same} of 10000");
    }

    #[test]
    fn a_table_is_rebuilt_when_a_rollout_begins_and_ends() {
        let mut cluster = cluster();
        let before = table_of(&cluster);
        cluster.start_rollout("canary", canary("digits", "v1", "v2", 100_000));
        let within = before.updated(&cluster.state).unwrap();
        assert_eq!(within.model("digits").unwrap().rollout.as_ref().unwrap().name.as_str(), "canary");
        assert!(within.updated(&cluster.state).is_none());
        cluster.abort_rollout("canary");
        let after = within.updated(&cluster.state).unwrap();
        assert!(after.model("digits").unwrap().rollout.is_none());
        assert_eq!(reported(&send_request(&after, "", "ada")), (None, None));
    }
}
