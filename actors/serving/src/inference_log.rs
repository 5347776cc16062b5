//! Copies requests and responses for the inference log. The copies go to the sink once the outcome is known. A group is
//! the predictions of one transaction of a stream, which are held back until it commits.

mod message_copy;

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwap;
use starling_domain::bucket::Bucket;
use starling_domain::decision::Decision;
use starling_domain::{NodeId, PartsPerMillion, Principal};
use starling_engine::InferError;
use starling_proto::inference::{ModelInferRequest, ModelInferResponse};
use starling_proto::peer::RunNotes;
use starling_reason::Reason;
use tokio::sync::{Semaphore, oneshot};

pub use self::message_copy::{Column, MessageCopy};
use super::deferred_counts::DeferredCounts;
use super::routing::decision_ids::DecisionSerial;
use super::routing::router::Routed;
use super::routing::routing_table::RoutedVersion;
use super::traffic::request_metrics::code_of;
use crate::context::{Downstream, RequestContext, RoutingKey};
use crate::lookups::DefaultNames;
use crate::request_schema::ranking::ServedList;
use crate::versions::node_response::NodeResponse;

const SALT: &[u8] = b"capture";
/// Approximate size of a request and a response without their tensors.
const ENVELOPE_BYTES: u64 = 1_024;
/// Maximum time that a response waits until it is recorded.
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of bytes of predictions that are held back for streams, which may still discard them.
const HELD_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of groups of such predictions that the sink has at the same time.
const GROUPS_AT_ONCE: usize = 4;

/// Rules for recording the predictions of a model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CaptureRules {
    /// Share of the decisions that are recorded.
    pub sample: PartsPerMillion,
    /// If a prediction cannot be recorded, its caller gets an error instead of the response.
    pub is_required: bool,
    /// Inputs, outputs and parameters that are never recorded.
    pub drop: Vec<String>,
    /// Inputs, outputs and parameters of which only a hash is recorded.
    pub hash: Vec<String>,
    /// Form in which routing keys are recorded.
    pub key: KeyCapture,
}

impl CaptureRules {
    /// Whether a text that quotes values, such as an error message, may be logged. It must not reveal a dropped or
    /// hashed value. It is also stored in every row of the request, so erasing one of several rows would leave that
    /// row's values in the others.
    pub fn allows_quotation(&self, rows: u32) -> bool {
        !self.hides_values() && rows <= 1
    }

    pub fn hides_values(&self) -> bool {
        !self.drop.is_empty() || !self.hash.is_empty()
    }

    /// Whether the decision is in the sample. The result is the same on every node.
    pub fn is_sampled(&self, decision: &Decision) -> bool {
        let Decision { node, boot, sequence, .. } = *decision;
        let drawn = || Bucket::from_key(SALT, &DecisionSerial { node, boot, sequence }.as_key()).get();
        self.sample == PartsPerMillion::ALL || drawn() < self.sample.get()
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum KeyCapture {
    /// Keys are left out, because they may identify users.
    #[default]
    Nothing,
    /// Equal keys have equal hashes.
    Hash,
    Plain,
}

/// A routed request with its outcome.
#[derive(Debug)]
pub struct Captured {
    pub rules: Arc<CaptureRules>,
    /// The request as it arrived.
    pub request: MessageCopy,
    /// The response, if there is one.
    pub response: Option<MessageCopy>,
    pub notes: Option<Arc<RunNotes>>,
    /// The items that were returned, if the model ranked the request's rows.
    pub list: Option<Arc<ServedList>>,
    /// Names the inputs and rows that got a default in place of a feature store's value.
    pub defaults: DefaultNames,
    /// The names of the message fields from which a stream computed each input, as JSON (see
    /// [`starling_engine::parameters::MAPPED`]). If the log redacts a field, it also redacts that input.
    pub mapped: Option<Arc<str>>,
    pub decision: Decision,
    /// The version that answered, or should have.
    pub version: Arc<RoutedVersion>,
    /// Name of the rollout that assigned the version, and of the version's arm in it.
    pub rollout: Option<(String, Option<String>)>,
    /// The probability with which routing chose the version.
    pub propensity: f64,
    pub principal: Principal,
    /// The routing key; `None` if the request had none or the rules exclude it.
    pub key: Option<String>,
    /// By this node's clock.
    pub arrived: SystemTime,
    /// Time from the arrival to the response.
    pub latency: Duration,
    /// `OK` or the status code.
    pub outcome: &'static str,
    /// The error that the caller got instead of a response.
    pub error: Option<Reason>,
    /// The node that ran the request.
    pub answered_by: Option<NodeId>,
}

/// A shadow's response to the copy of a recorded request.
#[derive(Debug)]
pub struct CapturedShadow {
    pub rules: Arc<CaptureRules>,
    pub decision: Decision,
    /// The version that gave this response.
    pub shadow: Arc<RoutedVersion>,
    /// The version that answered the caller.
    pub live: Arc<RoutedVersion>,
    pub response: ModelInferResponse,
    /// Description of the difference; empty if the responses agree.
    pub difference: Reason,
    pub latency: Duration,
}

#[derive(Debug)]
pub enum CaptureEntry {
    /// A request with its response.
    Prediction(Box<Captured>),
    /// A shadow's response to such a request.
    Shadow(Box<CapturedShadow>),
}

impl CaptureEntry {
    /// Approximate size in memory.
    pub fn bytes(&self) -> u64 {
        ENVELOPE_BYTES
            + match self {
                Self::Prediction(entry) => {
                    entry.request.bytes() + entry.response.as_ref().map_or(0, MessageCopy::bytes)
                }
                Self::Shadow(entry) => {
                    entry.response.raw_output_contents.iter().map(|raw| raw.len() as u64).sum()
                }
            }
    }
}

/// Stores the inference log. Called while requests are served, so it must not block.
pub trait CaptureSink: Send + Sync {
    /// Stores an entry, or drops it and counts that.
    fn take(&self, entry: CaptureEntry);

    /// Stores an entry and reports when it is on disk, or the reason why it is not.
    fn take_durably(&self, entry: CaptureEntry) -> oneshot::Receiver<Result<(), String>>;

    /// Stores entries regardless of the queue's limit. Reports when they, and all earlier ones, would survive the
    /// end of the process or are counted as missing.
    fn take_group(&self, group: Vec<CaptureEntry>) -> oneshot::Receiver<Result<(), String>>;
}

pub struct InferenceLogger {
    /// Keyed by model id.
    rules: ArcSwap<HashMap<u64, Arc<CaptureRules>>>,
    sink: OnceLock<Arc<dyn CaptureSink>>,
    /// Entries that wait for their stream transaction to commit, keyed by group.
    held: DeferredCounts<CaptureEntry, HELD_BYTES_MAX>,
    /// Limits the groups that are being written to `GROUPS_AT_ONCE`.
    group_permits: Arc<Semaphore>,
    /// The rules that upstream calls have got. The sink caches its work by the address of the rules.
    narrowed: parking_lot::Mutex<Vec<Arc<CaptureRules>>>,
}

impl Default for InferenceLogger {
    fn default() -> Self {
        let group_permits = Arc::new(Semaphore::new(GROUPS_AT_ONCE));
        Self {
            rules: ArcSwap::default(),
            sink: OnceLock::new(),
            held: DeferredCounts::default(),
            group_permits,
            narrowed: parking_lot::Mutex::default(),
        }
    }
}

impl InferenceLogger {
    /// Replaces the rules. The keys are model ids.
    pub fn set_rules(&self, rules: HashMap<u64, Arc<CaptureRules>>) {
        self.rules.store(Arc::new(rules));
        self.narrowed.lock().clear();
    }

    /// Sets the destination. Only the first call has an effect.
    pub fn set_sink(&self, sink: Arc<dyn CaptureSink>) {
        let _ = self.sink.set(sink);
    }

    /// Copies what the inference log needs from a request. `None` if it is not recorded. If the result is dropped
    /// before the request has ended, the request is recorded as cancelled.
    pub(super) fn begin<'a>(
        &'a self,
        request: &ModelInferRequest,
        context: &'a RequestContext<'_>,
        routed: &'a Routed,
        arrived: Instant,
        defaults: DefaultNames,
    ) -> Option<Box<PendingLogEntry<'a>>> {
        let mut rules = self.rules_for(&routed.decision)?;
        if let Some(downstream) = &context.downstream {
            rules = self.narrowed_by(downstream, rules, routed);
        }
        let sink = &**self.sink.get()?;
        let request = Some(MessageCopy::from_request(request));
        Some(Box::new(PendingLogEntry {
            sink,
            held: &self.held,
            rules,
            request,
            defaults,
            renamed_inputs: None,
            context,
            routed,
            arrived,
        }))
    }

    /// Also drops the fields that a downstream model's log hides, unless both logs hash them.
    fn narrowed_by(
        &self,
        downstream: &Downstream,
        rules: Arc<CaptureRules>,
        routed: &Routed,
    ) -> Arc<CaptureRules> {
        let schema = &routed.version.schema;
        let is_only_an_output =
            |name: &String| !schema.knows(name) && schema.outputs.iter().any(|it| it.name == *name);
        let hidden = downstream
            .dropped
            .iter()
            .chain(downstream.hashed.iter().filter(|name| !rules.hash.contains(name)));
        let added = Vec::from_iter(
            hidden.filter(|name| !rules.drop.contains(name) && !is_only_an_output(name)).cloned(),
        );
        if added.is_empty() {
            return rules;
        }
        let wanted = CaptureRules { drop: [&rules.drop[..], &added].concat(), ..CaptureRules::clone(&rules) };
        let mut known = self.narrowed.lock();
        let index = known.iter().position(|known| **known == wanted).unwrap_or_else(|| {
            known.push(Arc::new(wanted));
            known.len() - 1
        });
        Arc::clone(&known[index])
    }

    /// Rules for recording this decision; `None` if it is not recorded. The result is the same on every node.
    pub fn rules_for(&self, decision: &Decision) -> Option<Arc<CaptureRules>> {
        let rules = self.rules.load();
        let rules = rules.get(&decision.model_id)?;
        rules.is_sampled(decision).then(|| Arc::clone(rules))
    }

    pub fn rules_of(&self, model_id: u64) -> Option<Arc<CaptureRules>> {
        self.rules.load().get(&model_id).cloned()
    }

    /// Whether the model with this id has an inference log.
    pub fn is_logged(&self, model_id: u64) -> bool {
        self.rules.load().contains_key(&model_id)
    }

    /// Records the predictions that were held back for this group, and returns once they are written.
    pub(super) async fn record_held(&self, group: &str) -> Result<(), InferError> {
        let Some(sink) = self.sink.get() else { return Ok(()) };
        let written = async {
            let permit = Arc::clone(&self.group_permits).acquire_owned().await;
            let held = self.held.take(group)?;
            // Predictions that did not fit into `self.held` went straight to the sink's queue. So even an empty group
            // is sent to wait for them, unless no model is logged.
            if !held.is_empty() || !self.rules.load().is_empty() {
                let written = sink.take_group(held);
                // The task holds the permit until the write ends, even if the caller is cancelled. The result is
                // ignored, because the sink counts what it cannot write.
                let _ = tokio::spawn(async move { (written.await, drop(permit)) }).await;
            }
            Ok(())
        };
        tokio::time::timeout(RECORD_TIMEOUT, written).await.map_err(|_| {
            InferError::Unavailable(format!(
                "the inference log has not written the predictions within {RECORD_TIMEOUT:?}"
            ))
        })?
    }

    /// A shadow's row waits for the stream's transaction, as the live prediction does. Without that prediction, `forget`
    /// could not find it.
    pub(crate) fn record_shadow(&self, shadow: CapturedShadow, transaction: Option<&str>) {
        let entry = CaptureEntry::Shadow(Box::new(shadow));
        let bytes = entry.bytes();
        let undeferred = match transaction {
            Some(group) => self.held.follow(group, entry, bytes),
            None => Some(entry),
        };
        if let Some(entry) = undeferred {
            self.record(entry);
        }
    }

    pub fn record(&self, entry: CaptureEntry) {
        if let Some(sink) = self.sink.get() {
            sink.take(entry);
        }
    }
}

/// A recorded request that has not ended yet.
pub(super) struct PendingLogEntry<'a> {
    sink: &'a dyn CaptureSink,
    held: &'a DeferredCounts<CaptureEntry, HELD_BYTES_MAX>,
    rules: Arc<CaptureRules>,
    /// Like [`RequestContext::input_sources`], for the inputs that the node has renamed.
    pub(super) renamed_inputs: Option<Arc<str>>,
    /// `None` once the request has ended.
    request: Option<MessageCopy>,
    context: &'a RequestContext<'a>,
    routed: &'a Routed,
    arrived: Instant,
    defaults: DefaultNames,
}

impl PendingLogEntry<'_> {
    pub(super) fn discard(mut self) {
        self.request = None;
    }

    /// Records the outcome, if the request is recorded. An error means that the caller must not get the
    /// response, because it could not be recorded.
    pub(super) async fn end(
        pending: Option<Box<Self>>,
        latency: Duration,
        answer: Result<&NodeResponse, &InferError>,
    ) -> Result<(), InferError> {
        let Some(mut pending) = pending else { return Ok(()) };

        let is_answered = answer.is_ok();
        let Some(captured) = pending.captured(latency, answer) else { return Ok(()) };
        if !pending.rules.is_required {
            pending.record(captured);
            return Ok(());
        }

        // Recording is required, so the response waits for the write, and a stream's prediction is not held back.
        // The future is boxed so that it does not enlarge the future of every request.
        let recorded = tokio::time::timeout(
            RECORD_TIMEOUT,
            pending.sink.take_durably(CaptureEntry::Prediction(captured)),
        );
        let recorded = Box::pin(recorded).await;
        let reason = match recorded {
            Ok(Ok(Ok(()))) => return Ok(()),
            Ok(Ok(Err(reason))) => reason,
            Ok(Err(_)) => "the inference log is closed".to_owned(),
            Err(_) => format!("the disk has not taken it within {RECORD_TIMEOUT:?}"),
        };

        // If the request has already failed, the caller gets that error, which is more informative.
        if !is_answered {
            return Ok(());
        }

        Err(InferError::Unavailable(format!(
            "the response is withheld, because this model's predictions must be recorded and this one cannot be: {reason}"
        )))
    }

    fn record(&self, captured: Box<Captured>) {
        let entry = CaptureEntry::Prediction(captured);
        let undeferred = match &self.context.transaction {
            Some(group) => {
                let bytes = entry.bytes();
                self.held.hold(group, entry, bytes, Instant::now())
            }
            None => Some(entry),
        };
        if let Some(entry) = undeferred {
            self.sink.take(entry);
        }
    }

    /// Builds the log entry. Only the first call returns one.
    fn captured(
        &mut self,
        latency: Duration,
        answer: Result<&NodeResponse, &InferError>,
    ) -> Option<Box<Captured>> {
        let context = self.context;
        let routed = self.routed;
        let answered = answer.ok();
        let version = answered.and_then(|answered| answered.retried_on.as_ref()).unwrap_or(&routed.version);
        let rollout = routed.rollout();
        let key = if self.rules.key == KeyCapture::Nothing { None } else { context.routing_key.as_ref() };
        Some(Box::new(Captured {
            rules: Arc::clone(&self.rules),
            request: self.request.take()?,
            response: answered.map(|it| MessageCopy::from_response(&it.response)),
            notes: answered.and_then(|answered| answered.notes.clone()),
            list: answered.and_then(|answered| answered.list.clone()),
            defaults: std::mem::take(&mut self.defaults),
            mapped: self.renamed_inputs.take().or_else(|| context.input_sources.clone()),
            decision: routed.decision,
            version: Arc::clone(version),
            rollout: rollout.map(|rollout| (rollout.name.to_string(), routed.arm_name().map(str::to_owned))),
            propensity: routed.propensity,
            principal: context.principal.clone(),
            key: key.map(RoutingKey::as_str).map(str::to_owned),
            arrived: SystemTime::now().checked_sub(latency).unwrap_or(UNIX_EPOCH),
            latency,
            outcome: answer.err().map_or("OK", code_of),
            error: answer.err().map(InferError::reason),
            answered_by: answered.map(|answered| answered.serving_node),
        }))
    }
}

impl Drop for PendingLogEntry<'_> {
    fn drop(&mut self) {
        let latency = self.arrived.elapsed();
        if let Some(captured) = self.captured(latency, Err(&InferError::Cancelled)) {
            self.record(captured);
        }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;
    use crate::routing::decision_ids::DecisionIds;
    use crate::routing::router::{RouteRequest, route};
    use crate::routing::routing_table::RoutingTable;
    use crate::routing::rule_matching::Attributes;
    use crate::routing::test_states::TestState;

    /// Stores the ids of recorded requests.
    #[derive(Default)]
    struct Sink(Mutex<Vec<String>>);

    impl CaptureSink for Sink {
        fn take(&self, entry: CaptureEntry) {
            if let CaptureEntry::Prediction(one) = entry {
                self.0.lock().push(one.request.id);
            }
        }

        fn take_durably(&self, entry: CaptureEntry) -> oneshot::Receiver<Result<(), String>> {
            self.take(entry);
            oneshot::channel().1
        }

        fn take_group(&self, group: Vec<CaptureEntry>) -> oneshot::Receiver<Result<(), String>> {
            group.into_iter().for_each(|entry| self.take(entry));
            oneshot::channel().1
        }
    }

    #[tokio::test]
    async fn requests_of_a_stream_are_recorded_once_their_responses_are_kept() {
        let mut cluster = TestState::default();
        let version = cluster.register("digits");
        cluster.ready("digits", version);
        let table = RoutingTable::default().updated(&cluster.state).unwrap();
        let ids = DecisionIds::new(NodeId::new(1_000), 1);
        let requested =
            RouteRequest { model: "digits", version: "", key: None, attributes: Attributes::default() };
        let routed = route(&table, requested, || ids.next()).unwrap();
        let inference_logger = InferenceLogger::default();
        let sink = Arc::new(Sink::default());

        let rules = CaptureRules {
            sample: PartsPerMillion::ALL,
            is_required: false,
            drop: Vec::new(),
            hash: Vec::new(),
            key: KeyCapture::Nothing,
        };
        inference_logger.set_rules([(routed.decision.model_id, Arc::new(rules))].into());

        inference_logger.set_sink(Arc::clone(&sink) as _);
        let query = |id: &str, group: Option<&str>| {
            let request = ModelInferRequest { id: id.to_owned(), ..ModelInferRequest::default() };
            let context = RequestContext {
                transaction: group.map(Arc::from),
                ..RequestContext::new(Principal::named("ada"))
            };
            drop(inference_logger.begin(&request, &context, &routed, context.arrived, Vec::new()));
        };

        // The first transaction fails, and the second repeats its message.
        query("in vain", Some("first"));
        query("again", Some("second"));
        assert!(sink.0.lock().is_empty());

        inference_logger.record_held("second").await.unwrap();
        query("by itself", None);
        assert_eq!(*sink.0.lock(), ["again", "by itself"]);
    }
}
