//! The thread that owns the feedback files: the journal of rewards, and the outbox of feedback that waits for delivery.
//! It handles all queued requests together, syncs the files once, and only then replies (group commit).
//! After an error, it fails all requests until it has opened the files again.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_disk::check_space;
use starling_domain::decision::{Decision, DecisionNumber};
use starling_domain::rollouts::Credits;
use starling_domain::{LogIndex, LogTime, NodeId};
use starling_serving::erasure::{ErasedRequests, Erasure, Extent};
use starling_serving::routing::routing_table::VersionId;
use starling_serving::traffic::draw_counts::AssignmentCell;
use starling_serving::traffic::stage_traffic::Traffic;
use starling_timing::unix_micros;
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::{Semaphore, TryAcquireError, mpsc, oneshot};

use super::FeedbackError;
use super::disk::FolderStore;
use super::following::FollowedNodes;
use super::item::{Disposition, Feedback};
use super::journal_state::SealedDelta;
use super::ledger::CountedArm;
use super::outbox::{FeedbackOutbox, OutboxBatch, OutboxFull};
use super::replicated::ReplicatedLog;
use super::reward_journal::{JournalContext, JournalLimits, PendingReceipt, RewardJournal};
use super::segments::{Position, SegmentError};

/// Maximum number of items that may wait for the thread. Beyond this, feedback is refused.
const ITEMS_WAITING_MAX: usize = 100_000;
const QUEUED_REQUESTS_MAX: usize = 4_096;
/// Maximum number of items that are written with one flush.
const ITEMS_PER_FLUSH_MAX: usize = 50_000;
/// Time between two calls of [`RewardJournal::maintain`].
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(10);
/// Time between two counts of the predictions of each arm, which rollouts need if they give a default reward to
/// requests without feedback.
const COUNTING_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// The retry delay that clients are given if the disk or the outbox is full.
const RETRY_AFTER_FULL: Duration = Duration::from_secs(5);
/// Bounds of the pause before the files are opened again. It doubles while errors follow each other.
const REOPEN_DELAY_MIN: Duration = Duration::from_secs(1);
const REOPEN_DELAY_MAX: Duration = Duration::from_secs(10);
/// Time between two checks for requests during that pause.
const REFUSAL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Clone)]
pub(super) struct StoreConfig {
    pub(super) folder: std::path::PathBuf,
    pub(super) is_durable: bool,
    pub(super) node: NodeId,
    pub(super) boot: u32,
    /// Limits of the journal, which holds the rewards that this node handles as their home.
    pub(super) home: JournalLimits,
    pub(super) outbox_bytes_max: u64,
}

/// Counters of this node since its start.
#[derive(Clone)]
pub struct NodeCounts {
    /// Number of decisions.
    pub decided: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Responses to requests that were routed by weight, by version and route revision.
    pub answered: Arc<dyn Fn() -> Traffic + Send + Sync>,
    /// Takes the request counts since the last call, for A/B tests that have a default reward (`missing`).
    pub take_assignment_counts: Arc<dyn Fn() -> BTreeMap<AssignmentCell, u64> + Send + Sync>,
    pub has_served: HasServed,
}

/// Determines whether the ranking that this node returned for a decision contained the item with this fingerprint.
/// Returns `None` if the node does not remember that ranking.
pub type HasServed = Arc<dyn Fn(&Decision, u32) -> Option<bool> + Send + Sync>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Sizes {
    pub(super) store_bytes: u64,
    pub(super) outbox_bytes: u64,
}

enum StoreRequest {
    Take { items: Vec<Feedback>, reply: oneshot::Sender<Result<Vec<PendingReceipt>, FeedbackError>> },
    Quarantine { items: Vec<(Feedback, Disposition)>, reply: oneshot::Sender<()> },
    Put { home: NodeId, items: Vec<Feedback>, reply: oneshot::Sender<Result<(), OutboxFull>> },
    Waiting { reply: oneshot::Sender<Vec<NodeId>> },
    First { home: NodeId, items_max: usize, reply: oneshot::Sender<Option<OutboxBatch>> },
    Delivered { home: NodeId, until: Position },
    ResumeAfter { number: u64, reply: oneshot::Sender<bool> },
    Seal { reply: oneshot::Sender<Option<SealedDelta>> },
    Committed { number: u64 },
    Following { reply: oneshot::Sender<FollowedNodes> },
    ApplyCredits { node: NodeId, credits: Vec<(LogTime, Credits)>, reply: oneshot::Sender<()> },
    MarkGap { node: NodeId },
    Forget { node: NodeId },
    MarkRead { until: LogIndex },
    TakeOver { node: NodeId, newest: DecisionNumber, reply: oneshot::Sender<()> },
    Erase { erasure: Erasure, model_id: Option<u64>, reply: oneshot::Sender<u64> },
    Sizes { reply: oneshot::Sender<Sizes> },
    Close { reply: oneshot::Sender<()> },
    End { reply: oneshot::Sender<()> },
}

/// Sends requests to the thread. Cheap to clone; the thread ends with the last clone.
#[derive(Clone)]
pub(super) struct RewardStore {
    request_sender: mpsc::Sender<StoreRequest>,
    folder: Arc<Path>,
    /// One permit for each feedback item that may wait for the thread.
    permits: Arc<Semaphore>,
    /// The message of the last error, until the files are in use again.
    pub(super) failure: Arc<Mutex<Option<String>>>,
}

impl RewardStore {
    /// Opens the files, and starts the thread.
    pub(super) fn start(
        config: StoreConfig,
        replicated: Arc<dyn ReplicatedLog>,
        counts: NodeCounts,
    ) -> Result<Self, SegmentError> {
        let journal = RewardJournal::open(config.journal_disk()?, config.node, config.boot, config.home)?;
        let outbox = FeedbackOutbox::open(config.outbox_disk()?, config.outbox_bytes_max)?;
        let (request_sender, receiver) = mpsc::channel(QUEUED_REQUESTS_MAX);
        let failure = Arc::new(Mutex::new(None));
        let folder = Arc::from(config.folder.as_path());
        let writer = Writer {
            config,
            journal,
            outbox,
            failure: Arc::clone(&failure),
            unsynced: Vec::new(),
            replicated,
            counts,
            is_closed: false,
            is_ending: false,
        };
        std::thread::Builder::new().name("feedback".to_owned()).spawn(move || writer.run(receiver))?;
        let permits = Arc::new(Semaphore::new(ITEMS_WAITING_MAX));
        Ok(Self { request_sender, folder, permits, failure })
    }

    /// Evaluates feedback about decisions that this node is responsible for. The results are returned after
    /// the feedback is on disk. Returns [`FeedbackError::Behind`] if this node is not responsible for all of
    /// the decisions yet.
    pub(super) async fn take(&self, items: Vec<Feedback>) -> Result<Vec<PendingReceipt>, FeedbackError> {
        let _permit = self.reserve(items.len())?;
        self.send_request(|reply| StoreRequest::Take { items, reply }).await?
    }

    /// Keeps feedback that no home can evaluate.
    pub(super) async fn park(&self, items: Vec<(Feedback, Disposition)>) -> Result<(), FeedbackError> {
        let _permit = self.reserve(items.len())?;
        self.send_request(|reply| StoreRequest::Quarantine { items, reply }).await
    }

    /// Puts the items into the outbox for later delivery to their home. Either all of them are stored or none.
    pub(super) async fn put(&self, home: NodeId, items: Vec<Feedback>) -> Result<(), FeedbackError> {
        let _permit = self.reserve(items.len())?;
        let put = self.send_request(|reply| StoreRequest::Put { home, items, reply }).await?;
        put.map_err(|full| FeedbackError::Overloaded {
            text: full.to_string(),
            retry_after: RETRY_AFTER_FULL,
        })
    }

    /// Homes with feedback in the outbox.
    pub(super) async fn waiting(&self) -> Result<Vec<NodeId>, FeedbackError> {
        self.send_request(|reply| StoreRequest::Waiting { reply }).await
    }

    /// Returns the oldest feedback for a home.
    pub(super) async fn first(
        &self,
        home: NodeId,
        items_max: usize,
    ) -> Result<Option<OutboxBatch>, FeedbackError> {
        self.send_request(|reply| StoreRequest::First { home, items_max, reply }).await
    }

    /// Records that the home has received everything before `until`.
    pub(super) async fn delivered(&self, home: NodeId, until: Position) -> Result<(), FeedbackError> {
        self.send(StoreRequest::Delivered { home, until }).await
    }

    /// See [`RewardJournal::resume_after`].
    pub(super) async fn resume_after(&self, number: u64) -> Result<bool, FeedbackError> {
        self.send_request(|reply| StoreRequest::ResumeAfter { number, reply }).await
    }

    /// See [`RewardJournal::seal`].
    pub(super) async fn seal(&self) -> Result<Option<SealedDelta>, FeedbackError> {
        self.send_request(|reply| StoreRequest::Seal { reply }).await
    }

    /// See [`RewardJournal::committed`].
    pub(super) async fn committed(&self, number: u64) -> Result<(), FeedbackError> {
        self.send(StoreRequest::Committed { number }).await
    }

    /// See [`RewardJournal::following`].
    pub(super) async fn following(&self) -> Result<FollowedNodes, FeedbackError> {
        self.send_request(|reply| StoreRequest::Following { reply }).await
    }

    /// Records which decisions of another node the Raft log lists as rewarded.
    pub(super) async fn apply_credits(
        &self,
        node: NodeId,
        credits: Vec<(LogTime, Credits)>,
    ) -> Result<(), FeedbackError> {
        self.send_request(|reply| StoreRequest::ApplyCredits { node, credits, reply }).await
    }

    /// Records that some rewards of another node's decisions may have been missed.
    pub(super) async fn mark_gap(&self, node: NodeId) -> Result<(), FeedbackError> {
        self.send(StoreRequest::MarkGap { node }).await
    }

    pub(super) async fn forget_node(&self, node: NodeId) -> Result<(), FeedbackError> {
        self.send(StoreRequest::Forget { node }).await
    }

    /// Records that the rewards of other nodes have been read from all Raft log entries before `until`.
    pub(super) async fn mark_read(&self, until: LogIndex) -> Result<(), FeedbackError> {
        self.send(StoreRequest::MarkRead { until }).await
    }

    /// Makes this node responsible for feedback about the decisions of the removed `node`.
    pub(super) async fn take_over(&self, node: NodeId, newest: DecisionNumber) -> Result<(), FeedbackError> {
        self.send_request(|reply| StoreRequest::TakeOver { node, newest, reply }).await
    }

    pub(super) async fn erase(&self, erasure: Erasure, model_id: Option<u64>) -> Result<u64, FeedbackError> {
        self.send_request(|reply| StoreRequest::Erase { erasure, model_id, reply }).await
    }

    pub(super) async fn sizes(&self) -> Result<Sizes, FeedbackError> {
        self.send_request(|reply| StoreRequest::Sizes { reply }).await
    }

    /// Counts the last decisions, and refuses all later calls of [`RewardStore::take`]. Once the remaining deltas
    /// are confirmed, the log has every reward that this node has acknowledged.
    pub(super) async fn close(&self) -> Result<(), FeedbackError> {
        self.send_request(|reply| StoreRequest::Close { reply }).await
    }

    /// Called when this node makes no more decisions. Marks the end on disk and ends the thread.
    pub(super) async fn end(&self) -> Result<(), FeedbackError> {
        self.send_request(|reply| StoreRequest::End { reply }).await
    }

    /// Reserves capacity in the queue for this many items. Also fails if the disk is nearly full, because the last of
    /// its space is reserved for the Raft log.
    fn reserve(&self, items: usize) -> Result<tokio::sync::OwnedSemaphorePermit, FeedbackError> {
        // A failure to measure the free space is ignored. If the disk is full, the write will report it.
        if let Ok(Err(full)) = check_space(&self.folder, 0) {
            return Err(FeedbackError::Overloaded { text: full.to_string(), retry_after: RETRY_AFTER_FULL });
        }
        let items = u32::try_from(items).unwrap_or(u32::MAX);
        match Arc::clone(&self.permits).try_acquire_many_owned(items) {
            Ok(permits) => Ok(permits),
            Err(TryAcquireError::NoPermits | TryAcquireError::Closed) => Err(FeedbackError::Overloaded {
                text: format!("{ITEMS_WAITING_MAX} feedback items wait for the disk of this node"),
                retry_after: RETRY_AFTER,
            }),
        }
    }

    async fn send(&self, request: StoreRequest) -> Result<(), FeedbackError> {
        self.request_sender.send(request).await.map_err(|_| self.stop_reason())
    }

    async fn send_request<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> StoreRequest,
    ) -> Result<T, FeedbackError> {
        let (reply, answer) = oneshot::channel();
        self.send(request(reply)).await?;
        answer.await.map_err(|_| self.stop_reason())
    }

    /// Whether the thread has ended, because the node is stopping. Otherwise a failed request may be repeated.
    pub(super) fn has_ended(&self) -> bool {
        self.request_sender.is_closed()
    }

    pub(super) fn is_failing(&self) -> bool {
        self.failure.lock().is_some()
    }

    fn stop_reason(&self) -> FeedbackError {
        let failure = self.failure.lock().clone();
        // The reply is dropped a moment before the error is published.
        let fallback = if self.has_ended() { "this node is stopping" } else { "a write has failed" };
        let reason = failure.as_deref().unwrap_or(fallback);
        FeedbackError::Unavailable(format!("feedback cannot be kept on this node: {reason}"))
    }
}

impl StoreConfig {
    fn journal_disk(&self) -> io::Result<FolderStore> {
        FolderStore::open(&self.folder.join("home"), self.is_durable)
    }

    fn outbox_disk(&self) -> io::Result<FolderStore> {
        FolderStore::open(&self.folder.join("outbox"), self.is_durable)
    }
}

struct Writer {
    config: StoreConfig,
    journal: RewardJournal<FolderStore>,
    outbox: FeedbackOutbox<FolderStore>,
    failure: Arc<Mutex<Option<String>>>,
    /// Requests without a reply that are not durable yet, in order. Their senders would not notice a loss.
    unsynced: Vec<StoreRequest>,
    replicated: Arc<dyn ReplicatedLog>,
    counts: NodeCounts,
    /// Whether the node is stopping, and evaluates no more feedback.
    is_closed: bool,
    /// Whether [`StoreRequest::End`] has arrived.
    is_ending: bool,
}

/// Sends a reply after the flush.
type DeferredReply = Box<dyn FnOnce() + Send>;

impl Writer {
    fn run(mut self, mut receiver: mpsc::Receiver<StoreRequest>) {
        let mut delay = REOPEN_DELAY_MIN;
        let mut outcome = self.serve(&mut receiver);
        while let Err(error) = outcome {
            tracing::error!(%error, "feedback cannot be kept; it is refused until its files can be opened again");
            *self.failure.lock() = Some(error.to_string());
            self.refuse_requests(&mut receiver, delay);
            if self.is_ending {
                return;
            }

            let started = Instant::now();
            outcome = self.reopen().and_then(|()| self.serve(&mut receiver));
            let has_worked = started.elapsed() > REOPEN_DELAY_MAX;
            delay = if has_worked { REOPEN_DELAY_MIN } else { REOPEN_DELAY_MAX.min(delay * 2) };
        }
    }

    /// A request fails when it is dropped with its reply channel.
    fn refuse_requests(&mut self, receiver: &mut mpsc::Receiver<StoreRequest>, duration: Duration) {
        let started = Instant::now();
        while !self.is_ending && started.elapsed() < duration {
            match receiver.try_recv() {
                Ok(request) => self.remember(&request),
                Err(TryRecvError::Empty) => std::thread::sleep(REFUSAL_INTERVAL),
                Err(TryRecvError::Disconnected) => self.is_ending = true,
            }
        }
    }

    /// Keeps the part of a request that must outlast an error.
    fn remember(&mut self, request: &StoreRequest) {
        self.is_closed |= matches!(request, StoreRequest::Close { .. });
        self.is_ending |= matches!(request, StoreRequest::End { .. });
        self.unsynced.extend(request.copy_for_retry());
    }

    fn reopen(&mut self) -> Result<(), SegmentError> {
        self.journal = self.journal.reopen(self.config.journal_disk()?, self.config.node)?;
        self.outbox = FeedbackOutbox::reopen(self.config.outbox_disk()?, self.config.outbox_bytes_max)?;
        let repeated = Vec::from_iter(self.unsynced.iter().filter_map(StoreRequest::copy_for_retry));
        for request in repeated {
            self.handle_request(request)?;
        }
        self.journal.sync()?;
        self.unsynced.clear();

        *self.failure.lock() = None;
        tracing::info!("feedback is accepted again");
        Ok(())
    }

    /// Runs until the end, or until an error, after which the state of the files is unknown.
    fn serve(&mut self, receiver: &mut mpsc::Receiver<StoreRequest>) -> Result<(), SegmentError> {
        let mut last_housekeeping = Instant::now();
        let mut last_counting = Instant::now();
        self.run_housekeeping()?;

        while let Some(request) = receiver.blocking_recv() {
            // Handle this request and those queued behind it as one batch.
            let mut replies: Vec<DeferredReply> = Vec::new();
            let mut end_reply = None;
            let mut items = 0;
            let mut next = Some(request);
            while let Some(request) = next.take() {
                items += request.items();
                self.remember(&request);
                match request {
                    StoreRequest::End { reply } => end_reply = Some(reply),
                    request => replies.extend(self.handle_request(request)?),
                }
                if items < ITEMS_PER_FLUSH_MAX && end_reply.is_none() {
                    next = receiver.try_recv().ok();
                }
            }

            // Nothing is acknowledged before it is durable.
            self.journal.sync()?;
            self.unsynced.clear();
            self.outbox.sync()?;
            replies.into_iter().for_each(|send_reply| send_reply());

            if end_reply.is_some() || last_counting.elapsed() >= COUNTING_INTERVAL {
                self.count_requests()?;
                last_counting = Instant::now();
            }

            if let Some(reply) = end_reply {
                let view = self.replicated.view();
                self.journal.end(view.log_time, (self.counts.decided)())?;
                let _ = reply.send(());
                return Ok(());
            }

            if last_housekeeping.elapsed() >= HOUSEKEEPING_INTERVAL {
                self.run_housekeeping()?;
                last_housekeeping = Instant::now();
            }
        }
        Ok(())
    }

    fn count_requests(&mut self) -> Result<(), SegmentError> {
        if !self.journal.can_count() {
            return Ok(());
        }
        let view = self.replicated.view();
        let draws = (self.counts.take_assignment_counts)().into_iter();
        let draws = draws.filter_map(|(draw, count)| Some((view.ledger.cell_of_assignment(&draw)?, count)));
        let arms = view.ledger.counted_arms(self.journal.counted_at().unwrap_or(view.log_time));
        // The prediction counts are read before the number of decisions, so that they include no later
        // decision.
        let answered = if arms.is_empty() { Traffic::default() } else { (self.counts.answered)() };
        let decided = (self.counts.decided)();
        let prediction_count = |arm: &CountedArm| {
            let version = VersionId { model_id: arm.model_id, ordinal: arm.arm };
            let requests = answered.requests_at(version, arm.started_at.get()..u64::MAX);
            // `latency` has one sample for each successful request. `lacking` counts the requests that failed because
            // a feature lookup found no value for an input.
            requests.latency.count() + requests.lacking
        };
        let arms = arms.into_iter().map(|arm| {
            let count = prediction_count(&arm);
            (arm, count)
        });
        self.journal.count_requests(arms.collect(), draws, view.log_time, decided)
    }

    fn run_housekeeping(&mut self) -> Result<(), SegmentError> {
        let view = self.replicated.view();
        self.journal.extend_horizon(view.ledger.longest_wait());
        self.journal.maintain(view.log_time, (self.counts.decided)())
    }

    /// If the caller has gone, its reply is dropped; that is no error.
    fn handle_request(&mut self, request: StoreRequest) -> Result<Option<DeferredReply>, SegmentError> {
        fn defer_reply<T: Send + 'static>(reply: oneshot::Sender<T>, answer: T) -> Option<DeferredReply> {
            Some(Box::new(move || drop(reply.send(answer))))
        }

        Ok(match request {
            StoreRequest::Take { items, reply } => defer_reply(reply, self.take(&items)?),
            StoreRequest::Quarantine { items, reply } => {
                let now = unix_micros();
                items.iter().for_each(|(feedback, verdict)| self.journal.park(feedback, *verdict, now));
                defer_reply(reply, ())
            }
            StoreRequest::Put { home, items, reply } => {
                let put = self.outbox.put(home, &items, unix_micros())?;
                defer_reply(reply, put)
            }
            StoreRequest::Waiting { reply } => defer_reply(reply, self.outbox.homes()),
            StoreRequest::First { home, items_max, reply } => {
                self.outbox.sync()?;
                defer_reply(reply, self.outbox.first(home, items_max)?)
            }
            StoreRequest::Delivered { home, until } => {
                self.outbox.delivered(home, until)?;
                None
            }
            StoreRequest::ResumeAfter { number, reply } => {
                defer_reply(reply, self.journal.resume_after(number)?)
            }
            StoreRequest::Seal { reply } => {
                if self.journal.awaits_count() {
                    self.count_requests()?;
                }
                defer_reply(reply, self.journal.seal()?.cloned())
            }
            StoreRequest::Committed { number } => {
                self.journal.committed(number)?;
                None
            }
            StoreRequest::Following { reply } => defer_reply(reply, self.journal.following()),
            StoreRequest::ApplyCredits { node, credits, reply } => {
                self.journal.apply_credits(node, &credits)?;
                defer_reply(reply, ())
            }
            StoreRequest::MarkGap { node } => {
                self.journal.mark_gap(node)?;
                None
            }
            StoreRequest::Forget { node } => {
                self.journal.forget_node(node)?;
                None
            }
            StoreRequest::MarkRead { until } => {
                self.journal.mark_read(until)?;
                None
            }
            StoreRequest::TakeOver { node, newest, reply } => {
                self.journal.take_over(node, newest, self.replicated.view().log_time)?;
                defer_reply(reply, ())
            }
            StoreRequest::Erase { erasure, model_id, reply } => {
                let erased = erasure.requests();
                let is_unwanted = |feedback: &Feedback| is_erased(feedback, &erased, model_id);
                defer_reply(reply, self.journal.scrub()? + self.outbox.erase(is_unwanted)?)
            }
            StoreRequest::Sizes { reply } => {
                let sizes = Sizes { store_bytes: self.journal.bytes(), outbox_bytes: self.outbox.bytes() };
                defer_reply(reply, sizes)
            }
            StoreRequest::Close { reply } => {
                self.count_requests()?;
                defer_reply(reply, ())
            }
            // `serve` handles this request itself.
            StoreRequest::End { .. } => None,
        })
    }

    /// The outer error is a storage failure, after which the files are opened again. The inner one only refuses this request.
    fn take(
        &mut self,
        items: &[Feedback],
    ) -> Result<Result<Vec<PendingReceipt>, FeedbackError>, SegmentError> {
        if self.is_closed {
            return Ok(Err(FeedbackError::Unavailable("this node is stopping".to_owned())));
        }
        if self.journal.has_lost_position() {
            return Ok(Err(FeedbackError::Unavailable(
                "this node has no reward journal and is recovering its position from the cluster; try again"
                    .to_owned(),
            )));
        }
        if !items.iter().all(|item| self.journal.answers_for(item.decision.node)) {
            return Ok(Err(FeedbackError::Behind));
        }
        if self.journal.is_full() {
            return Ok(Err(FeedbackError::Overloaded {
                text: "rewards cannot be committed to the Raft log (is there a quorum?)".to_owned(),
                retry_after: Duration::from_secs(1),
            }));
        }

        let view = self.replicated.view();
        let context = JournalContext {
            ledger: &*view.ledger,
            log_time: view.log_time,
            applied: view.applied,
            unix_micros: unix_micros(),
            decided: (self.counts.decided)(),
            has_served: &*self.counts.has_served,
        };
        self.journal.take(items, context).map(Ok)
    }
}

fn is_erased(feedback: &Feedback, erased: &ErasedRequests<'_>, model_id: Option<u64>) -> bool {
    let Feedback { decision, unit, .. } = feedback;
    let is_unit_erased = || erased.ids().any(|id| unit.as_deref() == Some(id));
    let is_fully_erased = erased.extent(decision, "") == Some(Extent::Complete);
    // `model_id` is `None` if the model was deleted. Items are then matched by their decision alone,
    // because the same unit (such as a user id) may also occur in feedback for other models.
    model_id.map_or(is_fully_erased, |id| id == decision.model_id && (is_fully_erased || is_unit_erased()))
}

impl StoreRequest {
    /// Copies a request that has no reply. `Delivered` is left out: a reopened outbox delivers its items again.
    fn copy_for_retry(&self) -> Option<Self> {
        match *self {
            Self::Committed { number } => Some(Self::Committed { number }),
            Self::MarkGap { node } => Some(Self::MarkGap { node }),
            Self::Forget { node } => Some(Self::Forget { node }),
            Self::MarkRead { until } => Some(Self::MarkRead { until }),
            _ => None,
        }
    }

    fn items(&self) -> usize {
        match self {
            Self::Take { items, .. } | Self::Put { items, .. } => items.len(),
            Self::Quarantine { items, .. } => items.len(),
            _ => 0,
        }
    }
}
