//! Records the decision for each request, with the parameters that the request had before a model saw it. Each node
//! keeps its newest records in memory, where clients can query them.
//!
//! The records are kept in a ring buffer with one list for each thread, so requests rarely wait for a lock. Decisions
//! are numbered in sequence across all threads, which tells each thread when its records are old enough to remove.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_domain::decision::Decision;
use starling_domain::{NodeId, Principal};
use starling_engine::InferError;
use starling_engine::parameters::{self, ParameterMap};
use starling_engine::tensor::written_parameters;
use starling_proto::inference::ModelInferRequest;
use starling_proto::inference::infer_parameter::ParameterChoice;

use crate::context::{RequestContext, RoutingKey};
use crate::lookups::DefaultNames;
use crate::routing::routed_rollout::RoutedRollout;
use crate::routing::router::Routed;
use crate::routing::routing_table::RoutedVersion;
use crate::traffic::request_metrics::code_of;

/// Threads beyond this number share parts of the ring.
const THREADS_MAX: usize = 16;
/// Longest request id that is kept, in bytes. Longer ones are truncated.
const REQUEST_ID_BYTES_MAX: usize = 256;
const OUTCOME_ANSWERED: &str = "OK";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordLimits {
    /// Number of records on this node; 0 to make none.
    pub records: usize,
    /// Maximum number of parameters of one request that are kept.
    pub parameters_max: usize,
    /// Maximum number of bytes of their names and values together. Parameters beyond this limit are left out.
    pub parameter_bytes_max: usize,
}

impl Default for RecordLimits {
    fn default() -> Self {
        Self { records: 4_096, parameters_max: 16, parameter_bytes_max: 1_024 }
    }
}

/// Origin of a request's routing key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyOrigin {
    /// The request had no key.
    Absent,
    /// The header `x-starling-key`.
    Header,
    /// The request parameter `routing_key`.
    Parameter,
}

/// A routed request and its outcome.
#[derive(Debug, Clone)]
pub struct DecisionRecord {
    /// Its id encodes the node, model, epoch and buckets.
    pub decision: Decision,
    pub version: Arc<RoutedVersion>,
    /// Probability of this choice, as in the response.
    pub propensity: f64,
    /// The rollout that assigned the version, if any.
    pub rollout: Option<Arc<RoutedRollout>>,
    /// The client's own id; empty if it gave none.
    pub request_id: String,
    pub principal: Principal,
    /// Only the origin of the key is kept, because the key itself may identify a user.
    pub key: KeyOrigin,
    /// The request's own parameters, sorted by name.
    pub parameters: Vec<(String, ParameterChoice)>,
    pub parameters_left_out: u32,
    /// Microseconds since 1970, by this node's clock.
    pub arrived_unix_micros: u64,
    /// Time from the arrival to the response.
    pub latency: Duration,
    /// `OK` or the status code; `CANCELLED` if the caller went away.
    pub outcome: &'static str,
    /// The node that ran the request; `None` without a response.
    pub answered_by: Option<NodeId>,
    /// The stable version, if it answered because the chosen one had failed.
    pub retried_on: Option<Arc<RoutedVersion>>,
}

impl DecisionRecord {
    /// Name of the version in the rollout; `None` if the request takes no part in one.
    pub fn arm_name(&self) -> Option<&str> {
        self.decision.arm?;
        self.rollout.as_ref()?.arm_name(self.version.id.ordinal)
    }
}

/// Receives records. Called while a request is served, so it must not block.
pub trait DecisionSink: Send + Sync {
    fn take(&self, record: DecisionRecord);
}

/// Makes a record of each routed request.
pub struct RecentDecisions {
    limits: RecordLimits,
    sink: Arc<dyn DecisionSink>,
}

impl RecentDecisions {
    /// Passes the records to `sink`.
    pub fn new(limits: RecordLimits, sink: Arc<dyn DecisionSink>) -> Self {
        Self { limits, sink }
    }

    /// Copies what the record needs from the request; `None` if records are switched off. A record that is
    /// dropped before it is finished gets the outcome `CANCELLED`.
    pub(crate) fn begin<'a>(
        &'a self,
        request: &ModelInferRequest,
        context: &'a RequestContext<'_>,
        routed: &'a Routed,
        arrived: Instant,
        defaults: &DefaultNames,
    ) -> Option<PendingRecord<'a>> {
        if self.limits.records == 0 {
            return None;
        }

        let key = match &context.routing_key {
            Some(RoutingKey::Header(_)) => KeyOrigin::Header,
            Some(RoutingKey::Parameter(_)) => KeyOrigin::Parameter,
            None => KeyOrigin::Absent,
        };
        let (parameters, left_out) = within_bounds(&request.parameters, defaults, &self.limits);
        Some(PendingRecord {
            sink: &*self.sink,
            principal: &context.principal,
            routed,
            arrived,
            request_id: truncate_text(&request.id).to_owned(),
            key,
            parameters,
            left_out,
            outcome: None,
            retried_on: None,
            is_discarded: false,
        })
    }
}

/// Returns the parameters that fit the limits, sorted by name, and the number of those left out.
fn within_bounds(
    parameters: &ParameterMap,
    defaults: &DefaultNames,
    limits: &RecordLimits,
) -> (Vec<(String, ParameterChoice)>, u32) {
    let own = parameters.iter().map(|(name, value)| (name.as_str(), value));
    // `subject` changes only the names of parameters that hold another value's original text. Those are left out.
    let own =
        own.filter(|(name, _)| parameters::is_logged(name) && written_parameters::subject(name) == *name);
    let own = own.chain(defaults.iter().map(|(name, value)| (name.as_str(), value)));
    let mut own =
        Vec::from_iter(own.filter_map(|(name, value)| Some((name, value.parameter_choice.as_ref()?))));
    // The selection must not depend on the order of a hash map.
    own.sort_unstable_by_key(|(name, _)| *name);
    let mut kept = Vec::new();
    let mut bytes = 0;
    let mut left_out = 0;
    for (name, choice) in own {
        let size = name.len() + value_bytes(choice);
        if kept.len() >= limits.parameters_max || bytes + size > limits.parameter_bytes_max {
            left_out += 1;
            continue;
        }
        bytes += size;
        kept.push((name.to_owned(), choice.clone()));
    }
    (kept, left_out)
}

fn value_bytes(choice: &ParameterChoice) -> usize {
    match choice {
        ParameterChoice::StringParam(text) => text.len(),
        _ => size_of::<u64>(),
    }
}

fn truncate_text(text: &str) -> &str {
    &text[..text.floor_char_boundary(REQUEST_ID_BYTES_MAX)]
}

/// Record of a routed request that has not ended yet.
pub(crate) struct PendingRecord<'a> {
    sink: &'a dyn DecisionSink,
    principal: &'a Principal,
    routed: &'a Routed,
    arrived: Instant,
    request_id: String,
    key: KeyOrigin,
    parameters: Vec<(String, ParameterChoice)>,
    left_out: u32,
    /// Latency, status code, and the node that answered.
    outcome: Option<(Duration, &'static str, Option<NodeId>)>,
    retried_on: Option<Arc<RoutedVersion>>,
    is_discarded: bool,
}

impl PendingRecord<'_> {
    pub(crate) fn discard(mut self) {
        self.is_discarded = true;
    }

    /// Sets the outcome of a record, if there is one, and its latency. An answer names its node, and the
    /// stable version if that one answered in place of the chosen version.
    pub(crate) fn finish(
        record: Option<Self>,
        latency: Duration,
        answer: Result<(NodeId, Option<&Arc<RoutedVersion>>), &InferError>,
    ) {
        let Some(mut record) = record else { return };
        record.outcome = Some(match answer {
            Ok((answered_by, retried_on)) => {
                record.retried_on = retried_on.cloned();
                (latency, OUTCOME_ANSWERED, Some(answered_by))
            }
            Err(error) => (latency, code_of(error), None),
        });
    }
}

impl Drop for PendingRecord<'_> {
    fn drop(&mut self) {
        if self.is_discarded {
            return;
        }
        let cancelled = || (self.arrived.elapsed(), code_of(&InferError::Cancelled), None);
        let (latency, outcome, answered_by) = self.outcome.unwrap_or_else(cancelled);
        let arrived_unix = starling_timing::since_epoch().saturating_sub(latency).as_micros();
        self.sink.take(DecisionRecord {
            decision: self.routed.decision,
            version: Arc::clone(&self.routed.version),
            propensity: self.routed.propensity,
            rollout: self.routed.rollout().cloned(),
            request_id: std::mem::take(&mut self.request_id),
            principal: self.principal.clone(),
            key: self.key,
            parameters: std::mem::take(&mut self.parameters),
            parameters_left_out: self.left_out,
            arrived_unix_micros: u64::try_from(arrived_unix).unwrap_or(u64::MAX),
            latency,
            outcome,
            answered_by,
            retried_on: self.retried_on.take(),
        });
    }
}

/// The newest records of this node. Each thread writes to its own list, and removes a record there once all
/// threads together have made enough newer ones. So the ring holds little more than its limit. Only idle
/// threads keep older records, and each at most as many as the whole limit.
pub struct DecisionRing {
    threads: Vec<Mutex<ThreadRecords>>,
    records: usize,
}

/// Records of one thread, in the order in which the requests ended.
#[derive(Default)]
struct ThreadRecords {
    /// Each record with the highest sequence number that this thread had seen by then. A slow request thus
    /// counts as being as new as those that ended with it.
    records: VecDeque<(u64, DecisionRecord)>,
    newest: u64,
}

impl ThreadRecords {
    /// Adds a record and returns those removed for it. At most two are removed, so that the first request after a
    /// long pause does not have to free all old records of its thread.
    fn add(&mut self, record: DecisionRecord, records_max: usize) -> [Option<DecisionRecord>; 2] {
        self.newest = self.newest.max(record.decision.sequence);
        let evicted = [self.forget(records_max), self.forget(records_max)];
        self.records.push_back((self.newest, record));
        evicted
    }

    /// Removes the oldest record if there are enough newer ones, in this list or in all threads together.
    fn forget(&mut self, records_max: usize) -> Option<DecisionRecord> {
        let (number, _) = self.records.front()?;
        let is_old = self.records.len() >= records_max || self.newest - number >= records_max as u64;
        is_old.then(|| self.records.pop_front().map(|(_, record)| record)).flatten()
    }
}

#[derive(Debug, Clone, Default)]
pub struct RecordFilter {
    /// Name of the model; empty for all.
    pub model: String,
    /// Only the record of this decision.
    pub decision: Option<Decision>,
    /// Maximum number of records to return.
    pub limit: usize,
}

impl DecisionRing {
    /// Creates a ring for `records` records in total, written by `threads` threads.
    pub fn new(records: usize, threads: usize) -> Self {
        let threads = threads.clamp(1, THREADS_MAX);
        Self { threads: (0..threads).map(|_| Mutex::default()).collect(), records }
    }

    /// The newest matching records, newest first.
    pub fn newest(&self, filter: &RecordFilter) -> Vec<DecisionRecord> {
        let is_wanted = |record: &&DecisionRecord| {
            (filter.model.is_empty() || record.version.key.model.as_str() == filter.model)
                && filter.decision.is_none_or(|decision| record.decision == decision)
        };
        let mut found = Vec::new();
        for thread in &self.threads {
            let thread = thread.lock();
            let newest_first = thread.records.iter().rev().map(|(_, record)| record);
            found.extend(newest_first.filter(is_wanted).take(filter.limit).cloned());
        }
        found.sort_by_key(|record| std::cmp::Reverse(record.arrived_unix_micros));
        found.truncate(filter.limit.min(self.records));
        found
    }

    /// Returns the decisions of the records that were removed.
    pub(super) fn remove(&self, is_unwanted: impl Fn(&DecisionRecord) -> bool) -> Vec<Decision> {
        let mut removed = Vec::new();
        for thread in &self.threads {
            thread.lock().records.retain(|(_, record)| {
                let is_removed = is_unwanted(record);
                removed.extend(is_removed.then_some(record.decision));
                !is_removed
            });
        }
        removed
    }
}

impl DecisionSink for DecisionRing {
    fn take(&self, record: DecisionRecord) {
        let Some(thread) = self.threads.get(number_of_this_thread() % self.threads.len()) else { return };
        let evicted = thread.lock().add(record, self.records);
        // The records are freed after the lock is released.
        drop(evicted);
    }
}

fn number_of_this_thread() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static NUMBER: Cell<Option<usize>> = const { Cell::new(None) };
    }
    NUMBER.with(|number| {
        number.get().unwrap_or_else(|| {
            let new = NEXT.fetch_add(1, Ordering::Relaxed);
            number.set(Some(new));
            new
        })
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use starling_proto::inference::InferParameter;

    use super::*;
    use crate::routing::decision_ids::DecisionIds;
    use crate::routing::router::{RouteRequest, route};
    use crate::routing::routing_table::RoutingTable;
    use crate::routing::rule_matching::Attributes;
    use crate::routing::test_states::{TestState, canary};

    const ANSWERED_BY: NodeId = NodeId::new(1_004);
    const LATENCY: Duration = Duration::from_millis(3);

    struct Scene {
        table: RoutingTable,
        ids: DecisionIds,
        ring: Arc<DecisionRing>,
        recent: RecentDecisions,
        context: RequestContext<'static>,
    }

    fn input(limits: RecordLimits) -> Scene {
        let mut cluster = TestState::default();
        for model in ["digits", "letters"] {
            let first = cluster.register(model);
            cluster.ready(model, first);
        }
        scene_of(&cluster, limits)
    }

    fn scene_of(cluster: &TestState, limits: RecordLimits) -> Scene {
        let ring = Arc::new(DecisionRing::new(limits.records, 1));
        Scene {
            table: RoutingTable::default().updated(&cluster.state).unwrap(),
            ids: DecisionIds::new(NodeId::new(1_000), 1),
            recent: RecentDecisions::new(limits, Arc::clone(&ring) as Arc<dyn DecisionSink>),
            ring,
            context: RequestContext::new(Principal::named("ada")),
        }
    }

    fn request(model: &str, parameters: &[(&str, ParameterChoice)]) -> ModelInferRequest {
        let parameters = parameters.iter().map(|(name, choice)| {
            ((*name).to_owned(), InferParameter { parameter_choice: Some(choice.clone()) })
        });
        ModelInferRequest {
            model_name: model.to_owned(),
            id: "req-1".to_owned(),
            parameters: parameters.collect(),
            ..ModelInferRequest::default()
        }
    }

    fn text(text: &str) -> ParameterChoice {
        ParameterChoice::StringParam(text.to_owned())
    }

    impl Scene {
        fn routed(&self, model: &str) -> Routed {
            let attributes = Attributes::default();
            let request = RouteRequest { model, version: "", key: None, attributes };
            route(&self.table, request, || self.ids.next()).unwrap()
        }

        fn run(&self, request: &ModelInferRequest, answer: Result<(), InferError>) -> Decision {
            let routed = self.routed(&request.model_name);
            let pending = self.recent.begin(request, &self.context, &routed, Instant::now(), &Vec::new());
            if let Some(pending) = pending {
                PendingRecord::finish(Some(pending), LATENCY, answer.as_ref().map(|()| (ANSWERED_BY, None)));
            }
            routed.decision
        }

        fn newest(&self, limit: usize) -> Vec<DecisionRecord> {
            self.ring.newest(&RecordFilter { limit, ..RecordFilter::default() })
        }
    }

    #[test]
    fn a_record_has_the_request_the_decision_and_the_outcome() {
        let mut input = input(RecordLimits::default());
        input.context.routing_key = Some(RoutingKey::Header("a person".to_owned()));

        let parameters = [
            ("amount", ParameterChoice::DoubleParam(12.5)),
            ("channel", text("web")),
            ("is_new", ParameterChoice::BoolParam(true)),
            ("priority", ParameterChoice::Uint64Param(1)),
            ("routing_key", text("another person")),
            ("timeout", ParameterChoice::Uint64Param(5_000)),
            ("triton_enable_empty_final_response", ParameterChoice::BoolParam(true)),
            ("visits", ParameterChoice::Uint64Param(7)),
        ];

        let decision = input.run(&request("digits", &parameters), Ok(()));
        let records = input.newest(9);
        assert_eq!(records.len(), 1);
        let record = &records[0];
        assert_eq!((record.decision, record.outcome, record.latency), (decision, "OK", LATENCY));
        assert_eq!(record.version.version.label.to_string(), "v1");
        assert_eq!(record.version.key.model.as_str(), "digits");
        assert_eq!((record.request_id.as_str(), record.principal.as_str()), ("req-1", "ada"));
        assert_eq!((record.key, record.answered_by), (KeyOrigin::Header, Some(ANSWERED_BY)));
        assert_eq!((record.propensity, record.rollout.is_some(), record.arm_name()), (1.0, false, None));

        let reported: Vec<(&str, &ParameterChoice)> =
            record.parameters.iter().map(|(name, choice)| (name.as_str(), choice)).collect();
        assert_eq!(
            reported,
            [
                ("amount", &ParameterChoice::DoubleParam(12.5)),
                ("channel", &text("web")),
                ("is_new", &ParameterChoice::BoolParam(true)),
                ("priority", &ParameterChoice::Uint64Param(1)),
                ("timeout", &ParameterChoice::Uint64Param(5_000)),
                ("visits", &ParameterChoice::Uint64Param(7)),
            ]
        );

        assert!(record.arrived_unix_micros > 1_700_000_000_000_000);
    }

    #[test]
    fn a_record_of_a_rollout_names_it_and_the_arm_with_their_probability() {
        let mut cluster = TestState::with_ready_versions("digits", 2);
        cluster.start_rollout("faster", canary("digits", "v1", "v2", 250_000));
        let input = scene_of(&cluster, RecordLimits::default());
        for _ in 0..100 {
            input.run(&request("digits", &[]), Ok(()));
        }
        let reported = |record: &DecisionRecord| {
            assert_eq!(record.rollout.as_ref().map(|rollout| rollout.name.as_str()), Some("faster"));
            (
                record.version.version.label.to_string(),
                record.arm_name().unwrap().to_owned(),
                record.propensity.to_string(),
            )
        };
        let of_both: BTreeSet<_> = input.newest(100).iter().map(reported).collect();
        let expected = [("v1", "stable", "0.75"), ("v2", "candidate", "0.25")];
        assert_eq!(
            of_both,
            expected.map(|(version, arm, of)| (version.into(), arm.into(), of.into())).into()
        );
    }

    #[test]
    fn a_failure_and_a_caller_that_went_away_are_recorded_as_such() {
        let input = input(RecordLimits::default());
        input.run(&request("digits", &[]), Err(InferError::Internal("no".to_owned())));
        let routed = input.routed("digits");
        drop(input.recent.begin(
            &request("digits", &[]),
            &input.context,
            &routed,
            Instant::now(),
            &Vec::new(),
        ));
        let outcomes: Vec<&str> = input.newest(9).iter().map(|record| record.outcome).collect();
        assert!(outcomes.contains(&"INTERNAL") && outcomes.contains(&"CANCELLED"), "{outcomes:?}");
        assert!(input.newest(9).iter().all(|record| record.answered_by.is_none()));
    }

    #[test]
    fn parameters_are_bounded_in_number_and_bytes_and_what_is_left_out_is_counted() {
        let limits = RecordLimits { records: 8, parameters_max: 2, parameter_bytes_max: 20 };
        let input = input(limits);
        let parameters = [("a", text(&"x".repeat(30))), ("b", text("1")), ("c", text("2")), ("d", text("3"))];
        input.run(&request("digits", &parameters), Ok(()));
        let record = input.newest(1).remove(0);
        let names: Vec<&str> = record.parameters.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!((names, record.parameters_left_out), (vec!["b", "c"], 2));

        let mut long = request("digits", &[]);
        long.id = "ß".repeat(300);
        input.run(&long, Ok(()));
        assert!(input.newest(9).iter().any(|record| record.request_id == "ß".repeat(128)));
    }

    #[test]
    fn the_newest_are_kept_and_found_by_model_and_decision() {
        let input = input(RecordLimits { records: 3, ..RecordLimits::default() });
        let oldest = input.run(&request("digits", &[]), Ok(()));
        let second = input.run(&request("letters", &[]), Ok(()));
        input.run(&request("digits", &[]), Ok(()));
        input.run(&request("digits", &[]), Ok(()));
        assert_eq!(input.newest(9).len(), 3);
        assert_eq!(input.newest(2).len(), 2);
        let find = |model: &str, decision| {
            input.ring.newest(&RecordFilter { model: model.to_owned(), decision, limit: 9 })
        };
        assert_eq!(find("digits", None).len(), 2);
        assert_eq!(find("", Some(second)).len(), 1);
        assert_eq!(find("digits", Some(second)).len(), 0);
        assert_eq!(find("", Some(oldest)).len(), 0);
    }

    #[test]
    fn switched_off_nothing_is_made() {
        let input = input(RecordLimits { records: 0, ..RecordLimits::default() });
        input.run(&request("digits", &[]), Ok(()));
        assert_eq!(input.newest(9).len(), 0);
    }

    fn numbered(record: &DecisionRecord, sequence: u64) -> DecisionRecord {
        DecisionRecord { decision: Decision { sequence, ..record.decision }, ..record.clone() }
    }

    #[test]
    fn one_thread_alone_fills_the_entire_ring() {
        let input = input(RecordLimits::default());
        input.run(&request("digits", &[]), Ok(()));
        let record = input.newest(1).remove(0);
        let ring = DecisionRing::new(100, 8);
        (1..=250).for_each(|sequence| ring.take(numbered(&record, sequence)));
        let kept = ring.newest(&RecordFilter { limit: usize::MAX, ..RecordFilter::default() });
        let kept: BTreeSet<u64> = kept.iter().map(|record| record.decision.sequence).collect();
        assert_eq!(kept, (151..=250).collect());
    }

    #[test]
    fn threads_that_share_the_work_share_the_capacity_and_slow_requests_are_kept() {
        const RECORDS: usize = 100;
        let input = input(RecordLimits::default());
        input.run(&request("digits", &[]), Ok(()));
        let record = input.newest(1).remove(0);
        let mut threads = [ThreadRecords::default(), ThreadRecords::default()];
        for sequence in 1..=1_000 {
            threads[sequence as usize % 2].add(numbered(&record, sequence), RECORDS);
        }
        assert_eq!(threads.each_ref().map(|thread| thread.records.len()), [50, 50]);
        let [thread, _] = &mut threads;
        thread.add(numbered(&record, 7), RECORDS);
        thread.add(numbered(&record, 1_002), RECORDS);
        assert!(thread.records.iter().any(|(_, record)| record.decision.sequence == 7));
    }

    #[test]
    fn threads_write_side_by_side_and_nothing_is_lost() {
        let input = input(RecordLimits::default());
        let ring = DecisionRing::new(4_000, 4);
        let record = {
            input.run(&request("digits", &[]), Ok(()));
            input.newest(1).remove(0)
        };
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..100).for_each(|_| ring.take(record.clone())));
            }
        });
        assert_eq!(ring.newest(&RecordFilter { limit: 1_000, ..RecordFilter::default() }).len(), 400);
    }

    /// `cargo test --release -- --nocapture costs` prints the cost of a record.
    #[test]
    fn a_record_costs_little() {
        const RECORDS: u32 = 20_000;
        let input = input(RecordLimits::default());
        let bare = request("digits", &[]);
        let varied =
            request("digits", &[("amount", ParameterChoice::DoubleParam(1.0)), ("channel", text("web"))]);
        let routed = input.routed("digits");
        for (what, request) in [("bare", bare), ("with two parameters", varied)] {
            let started = Instant::now();
            for _ in 0..RECORDS {
                let pending =
                    input.recent.begin(&request, &input.context, &routed, Instant::now(), &Vec::new());
                PendingRecord::finish(pending, LATENCY, Ok((ANSWERED_BY, None)));
            }
            println!("a record, {what}: {:?}", started.elapsed() / RECORDS);
        }
        assert_eq!(input.newest(usize::MAX).len(), RecordLimits::default().records);
    }
}
