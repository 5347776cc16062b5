//! Counts each request when it ends, even if its caller goes away. Requests are counted by the way their
//! version was chosen, because only versions assigned by weight can be compared.
//!
//! A Kafka stream scores its records in transactions. The requests of one transaction form a group, which is held back
//! and counted only if the transaction commits.

use std::time::{Duration, Instant};

use starling_domain::bucket::Bucket;
use starling_engine::InferError;
use starling_proto::inference::ModelInferResponse;

use super::draw_counts::AssignmentCounts;
use super::exposure_recorder::ExposureRecorder;
use super::exposures::RouteEpoch;
use super::non_finite::NonFinite;
use super::request_metrics::{RequestMetrics, code_of};
use super::{CellKey, LookupOutcome, RequestOutcome, ResponseCounts, TrafficRecorder};
use crate::deferred_counts::{DeferredCounts, GroupDropped};
use crate::fault::Fault;
use crate::output_samples::OutputSampler;
use crate::routing::router::Routed;

/// Maximum number of requests whose counting may be deferred until their stream transaction commits.
const HELD_MAX: u64 = 400_000;

#[derive(Debug, Default)]
pub struct RequestCounts {
    /// Requests whose version was assigned by the weights of the route.
    pub drawn: TrafficRecorder,
    /// Requests that named their version, matched a rule or took no part in the rollout. They are not
    /// representative of the versions that the rollout compares.
    pub directed: TrafficRecorder,
    /// Counts the units (such as users) that each arm of an A/B test has served.
    pub exposures: ExposureRecorder,
    /// Request counts for A/B tests in which a request without feedback gets a default reward (the `missing` option).
    pub assignment_counts: AssignmentCounts,
    /// Ended requests that are counted once their stream transaction (group) commits.
    held: DeferredCounts<EndedRequest, HELD_MAX>,
}

#[derive(Debug, Clone)]
struct EndedRequest {
    routed: Routed,
    ending: RequestOutcome,
    lookups: LookupOutcome,
    /// Name of the gRPC code of the response.
    code: &'static str,
    contents: Option<Box<ResponseCounts>>,
}

impl RequestCounts {
    pub fn count(&self, routed: &Routed, outcome: RequestOutcome) {
        self.count_with(routed, outcome, LookupOutcome::Complete, None);
    }

    fn count_with(
        &self,
        routed: &Routed,
        outcome: RequestOutcome,
        lookups: LookupOutcome,
        contents: Option<&ResponseCounts>,
    ) {
        let version = routed.version.id;
        let epoch = routed.decision.epoch.get();
        let key = CellKey { version, epoch };
        let Some(unit) = routed.decision.arm else {
            // Rollouts do not compare these latencies, so stream batches need not be told apart.
            return self.directed.record_with(key, outcome, lookups, false, contents);
        };
        self.drawn.record_with(key, outcome, lookups, routed.is_in_stream_batch, contents);
        // A failed request counts too, as a request that earned no reward.
        if routed.model.rollout.as_ref().is_some_and(|rollout| rollout.counts_assignments) {
            self.assignment_counts.record(&routed.decision);
        }
        let counts_units = routed.model.rollout.as_ref().is_some_and(|rollout| rollout.counts_units);
        // Requests with missing features count too. An arm that dropped those users would look better than it
        // is.
        if counts_units
            && (matches!(outcome, RequestOutcome::Answered(_)) || lookups == LookupOutcome::Lacking)
        {
            self.exposures.record(RouteEpoch { model_id: version.model_id, epoch }, unit);
        }
    }

    pub(crate) fn check_held(&self, group: &str) -> Result<(), GroupDropped> {
        self.held.check(group)
    }

    /// Counts the requests held back for this group, and returns their number.
    pub(crate) fn count_held(&self, group: &str, metrics: &RequestMetrics) -> Result<usize, GroupDropped> {
        let held = self.held.take(group)?;
        for EndedRequest { routed, ending, lookups, code, contents } in &held {
            metrics.ended(&routed.version, *ending, code);
            metrics.count_non_finite(&routed.version, contents.as_ref().map(|it| &it.non_finite));
            self.count_with(routed, *ending, *lookups, contents.as_deref());
        }
        Ok(held.len())
    }
}

/// Counts a routed request when it is dropped: as cancelled, unless it has ended.
pub(crate) struct CountGuard<'a> {
    metrics: &'a RequestMetrics,
    counts: &'a RequestCounts,
    routed: &'a Routed,
    started: Instant,
    deadline: Option<Instant>,
    /// The name of the group with which the request is counted; `None` to count it immediately.
    group: Option<&'a str>,
    lookups: LookupOutcome,
    /// The request's outcome and the name of its gRPC code, once it has ended.
    ending: Option<(RequestOutcome, &'static str)>,
    contents: Option<Box<ResponseCounts>>,
    is_discarded: bool,
}

impl<'a> CountGuard<'a> {
    pub(crate) fn new(
        metrics: &'a RequestMetrics,
        counts: &'a RequestCounts,
        routed: &'a Routed,
        started: Instant,
        deadline: Option<Instant>,
    ) -> Self {
        Self {
            metrics,
            counts,
            routed,
            started,
            deadline,
            group: None,
            lookups: LookupOutcome::Complete,
            ending: None,
            contents: None,
            is_discarded: false,
        }
    }

    pub(crate) fn after_lookups(mut self, lookups: LookupOutcome) -> Self {
        self.lookups = lookups;
        self
    }

    /// Leaves the counting to [`RequestCounts::count_held`].
    pub(crate) fn hold_with(mut self, group: Option<&'a str>) -> Self {
        self.group = group;
        self
    }

    /// `error` is the reason if the request was not answered. Only the first call counts, so that a version keeps its
    /// failure if another one serves the retry.
    pub(crate) fn end(&mut self, latency: Duration, error: Option<&InferError>) {
        let answered = (RequestOutcome::Answered(latency), "OK");
        self.ending = self.ending.or_else(|| Some(error.map_or(answered, |error| self.failure(error))));
    }

    /// Looks for NaN and infinity in the response and samples it, unless the version has failed and another one has
    /// given it.
    pub(crate) fn scan(&mut self, response: &ModelInferResponse) {
        if self.ending.is_some() {
            return;
        }
        let version = &self.routed.version;
        let non_finite = NonFinite::find(response, version);
        let outputs =
            self.sampler().and_then(|(sampler, key)| sampler.sample(key, &version.version, response));
        if non_finite.is_some() || outputs.is_some() {
            let counts = ResponseCounts {
                non_finite: non_finite.unwrap_or_default(),
                outputs: outputs.unwrap_or_default(),
            };
            self.contents = Some(Box::new(counts));
        }
    }

    pub(crate) fn has_non_finite_score(&self) -> bool {
        self.contents.as_ref().is_some_and(|contents| contents.non_finite.scores > 0)
    }

    pub(crate) fn wants_sample(&self) -> bool {
        self.sampler().is_some_and(|(sampler, key)| sampler.wants(key))
    }

    fn sampler(&self) -> Option<(&OutputSampler, Bucket)> {
        self.routed.model.rollout.as_ref()?.sampler.as_ref().zip(self.routed.decision.arm)
    }

    pub(crate) fn discard(&mut self) {
        self.is_discarded = true;
    }

    fn failure(&self, error: &InferError) -> (RequestOutcome, &'static str) {
        let fault = match error {
            InferError::Cancelled => Fault::from_disconnect(self.started, self.deadline, Instant::now()),
            _ => Fault::new(error),
        };
        (RequestOutcome::Failed(fault), code_of(error))
    }

    fn ended(&self, outcome: RequestOutcome, code: &'static str) {
        if let Some(group) = &self.group {
            let ended = EndedRequest {
                routed: self.routed.clone(),
                ending: outcome,
                lookups: self.lookups,
                code,
                contents: self.contents.clone(),
            };
            let is_deferred = self.counts.held.hold(group, ended, 1, Instant::now()).is_none();
            if is_deferred {
                return;
            }
        }
        self.metrics.ended(&self.routed.version, outcome, code);
        self.metrics.count_non_finite(&self.routed.version, self.contents.as_ref().map(|it| &it.non_finite));
        self.counts.count_with(self.routed, outcome, self.lookups, self.contents.as_deref());
    }
}

impl Drop for CountGuard<'_> {
    fn drop(&mut self) {
        if !self.is_discarded {
            let (outcome, code) = self.ending.unwrap_or_else(|| self.failure(&InferError::Cancelled));
            self.ended(outcome, code);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use starling_domain::rollouts::spec::Strategy;
    use starling_domain::routes::rules::{Attribute, Condition, Rule, Test};
    use starling_domain::{NodeId, PartsPerMillion};

    use super::*;
    use crate::routing::decision_ids::DecisionIds;
    use crate::routing::router::{RouteRequest, route};
    use crate::routing::routing_table::RoutingTable;
    use crate::routing::rule_matching::Attributes;
    use crate::routing::test_states::{TestState, ab_test};
    use starling_engine::parameters::ParameterMap;

    const ANSWERED: RequestOutcome = RequestOutcome::Answered(Duration::from_millis(1));

    /// A table with an A/B test in which 40 % take part, and a rule that sends staff to `v2`.
    fn table() -> RoutingTable {
        let mut cluster = TestState::with_ready_versions("digits", 2);
        let test = Test::Equals("staff".to_owned());
        let rule = Rule {
            name: "staff".parse().unwrap(),
            when: vec![Condition { attribute: Attribute::Parameter("group".to_owned()), test }],
            portion: PartsPerMillion::ALL,
            version: "v2".parse().unwrap(),
        };
        cluster.configure("digits", vec![rule], Vec::new());
        let mut spec = ab_test("digits", &[("a", "v1", 500_000), ("b", "v2", 500_000)]);
        let Strategy::AbTest(experiment) = &mut spec.strategy else { panic!("an A/B test") };
        experiment.enrolment = PartsPerMillion::new(400_000).unwrap();
        cluster.start_rollout("ab", spec);
        RoutingTable::default().updated(&cluster.state).unwrap()
    }

    fn requests(recorder: &TrafficRecorder) -> u64 {
        recorder.read().cells().map(|(_, cell)| cell.requests).sum()
    }

    #[test]
    fn only_requests_whose_version_was_drawn_are_counted_for_a_comparison() {
        use starling_proto::inference::InferParameter;
        use starling_proto::inference::infer_parameter::ParameterChoice;
        let table = table();
        let ids = DecisionIds::new(NodeId::new(1_000), 1);
        let staff = InferParameter { parameter_choice: Some(ParameterChoice::StringParam("staff".into())) };
        let staff = ParameterMap::from([("group".to_owned(), staff)]);
        let counts = RequestCounts::default();
        let query = |version: &str, parameters: Option<&ParameterMap>, key: &str, ending: RequestOutcome| {
            let attributes = Attributes { parameters, metadata: None };
            let request = RouteRequest { model: "digits", version, key: Some(key), attributes };
            counts.count(&route(&table, request, || ids.next()).unwrap(), ending);
        };
        for number in 0..100 {
            let key = format!("user-{number}");
            query("v2", None, &key, RequestOutcome::Failed(Fault::Version));
            query("", Some(&staff), &key, ANSWERED);
        }
        assert_eq!((requests(&counts.drawn), requests(&counts.directed)), (0, 200));
        for number in 0..1_000 {
            query("", None, &format!("user-{number}"), ANSWERED);
        }
        let drawn = requests(&counts.drawn);
        assert!((350..450).contains(&drawn), "{drawn} of 1000 take part");
        assert_eq!(requests(&counts.directed), 1_200 - drawn);
    }

    #[test]
    fn a_request_that_is_held_counts_once_when_its_group_does_and_not_before() {
        let table = table();
        let ids = DecisionIds::new(NodeId::new(1_000), 1);
        let counts = RequestCounts::default();
        let registry = prometheus::Registry::new();
        let metrics = RequestMetrics::register(&registry).unwrap();

        let request = || RouteRequest {
            model: "digits",
            version: "v2",
            key: None,
            attributes: Attributes { parameters: None, metadata: None },
        };

        let end = |group: Option<&str>, error: Option<&InferError>| {
            let routed = route(&table, request(), || ids.next()).unwrap();
            CountGuard::new(&metrics, &counts, &routed, Instant::now(), None)
                .hold_with(group)
                .end(Duration::ZERO, error);
        };

        // The first transaction fails, and the second repeats its messages.
        for group in ["first", "second"] {
            end(Some(group), None);
            end(Some(group), Some(&InferError::Internal("it broke".into())));
        }

        assert_eq!(requests(&counts.directed), 0);
        assert_eq!(
            (counts.count_held("second", &metrics), counts.count_held("second", &metrics)),
            (Ok(2), Ok(0))
        );
        assert_eq!(requests(&counts.directed), 2);

        end(Some(&"long".repeat(20)), None);
        end(None, None);
        assert_eq!(requests(&counts.directed), 4, "these count at once");

        let formatted = prometheus::TextEncoder::new().encode_to_string(&registry.gather()).unwrap();
        for line in [
            r#"code="OK",model="digits",version="v2"} 3"#,
            r#"code="INTERNAL",model="digits",version="v2"} 1"#,
        ] {
            assert!(formatted.contains(line), "{line} is not in\n{formatted}");
        }
    }
}
