//! The crash-safe journal in which a node stores the rewards for its decisions (routed prediction requests). That node
//! is their *home*. "The log" always means the Raft log. A boot lasts from one start of the node to the next.
//!
//! The journal is a series of files, called segments. It has a record for each accepted feedback item, with the cell
//! that it was credited to, and `Sealed` records, each of which closes a delta. A delta consists of all credits since
//! the previous `Sealed` record, so replaying the journal always rebuilds the same deltas. The replay starts at the
//! latest checkpoint. Records do not contain the label, value or user id that the client has sent.
//!
//! Some rollouts give a default reward to requests without feedback. For these, the node also records every few seconds
//! how many requests each arm has served. That is called a count, and its mark names the last decision included in it.
//!
//! Nothing may be acknowledged before [`RewardJournal::sync`] has returned, and no delta may be proposed
//! before [`RewardJournal::seal`] has. After an error, only [`RewardJournal::reopen`] may be called.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use starling_domain::decision::{Decision, DecisionNumber};
use starling_domain::rollouts::credits::CountedUntil;
use starling_domain::rollouts::learning::DECISIONS;
use starling_domain::{LogIndex, LogTime, NodeId, Ordinal};
use starling_raft::frames::encode_file;

use super::boots::{Age, Boots};
use super::checked_file::{corrupt_file_error, read_checked};
use super::deltas::{DeltaCell, cluster_of};
use super::disk::FileStore;
use super::item::{Disposition, Feedback, Receipt};
use super::journal_state::{JournalState, SealedDelta};
use super::ledger::{ArmLookup, CountedArm, Credit};
use super::records::{
    ArmCounts, Checkpoint, Content, CreditedCell, JournalEntry, PredictionCount, Roll, StoredBoots,
    StoredFeedback,
};
use super::reward_index::{RewardKey, RewardState};
use super::segments::{Position, SegmentError, Segments};
use super::verdict::{FeedbackVerdict, evaluate_feedback};

/// What was credited for each reward that is to be retracted. A value is `None` if no reward was found, and
/// `Some(None)` if the reward was found but had gone to no arm.
type OriginalCredits = HashMap<RewardKey, Option<Option<CreditedCell>>>;

const JOURNAL: &str = "journal";
const QUARANTINE: &str = "aside";
const CHECKPOINT: &str = "checkpoint";
const BOOTS: &str = "boots";
/// A roll closes the current segments because of their age, so that they can expire even if they never fill up. This is
/// the number of rolls within [`JournalLimits::horizon`].
const ROLLS_PER_HORIZON: u32 = 8;
/// Maximum number of cells in one record of request counts. It is high enough that a count and its mark usually fit
/// into a single record, which is written atomically.
const CELLS_PER_RECORD_MAX: usize = super::deltas::CELLS_MAX / 2;
/// Maximum number of closed deltas that may wait for the log. Beyond this, feedback is refused.
pub const DELTAS_WAITING_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournalLimits {
    /// Decisions older than this are not rewarded any more.
    pub horizon: Duration,
    /// Size of a segment of the journal. One or two segments are read back at a start.
    pub segment_bytes: u64,
    /// Size of the journal. Beyond this, its oldest segments are removed, and the rewards in them cannot be
    /// retracted any more.
    pub journal_bytes: u64,
    /// Size of the feedback that was kept without being credited. Beyond this, the oldest is removed.
    pub parked_bytes: u64,
}

#[derive(Clone, Copy)]
pub struct JournalContext<'a> {
    /// Finds the arm for a reward in the newest replicated state.
    pub ledger: &'a dyn ArmLookup,
    pub log_time: LogTime,
    /// Last log entry in the state.
    pub applied: LogIndex,
    /// Wall time, for display only.
    pub unix_micros: u64,
    /// Number of decisions that this node has made since its start.
    pub decided: u64,
    /// Whether the ranking that this node returned for a decision contained the item with this fingerprint. Returns
    /// `None` if the node does not remember that ranking.
    pub has_served: &'a (dyn Fn(&Decision, u32) -> Option<bool> + Send + Sync),
}

/// A receipt, and the delta that has to be committed before the reward counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingReceipt {
    /// May be sent only after [`RewardJournal::sync`].
    pub receipt: Receipt,
    /// `None` if nothing was credited.
    pub delta: Option<u64>,
}

pub struct RewardJournal<D> {
    disk: D,
    limits: JournalLimits,
    journal: Segments,
    /// Feedback that is kept (parked) without being credited.
    quarantined: Segments,
    pub(super) journal_state: JournalState,
    boots: Boots,
    /// Number of this start of the node.
    boot: u32,
    /// Number of predictions of each counted arm since the start, as far as they are in the journal.
    /// The key is the rollout, the log entry of its start, and the arm.
    prediction_counts: HashMap<(Arc<str>, LogIndex, Ordinal), u64>,
    /// Log time of the last count.
    counted_at: Option<LogTime>,
    /// The counts since the last sync, each with the position after its record, once it has been appended. No client
    /// would send them again after an error.
    unsynced_counts: Vec<(ArmCounts, Option<Position>)>,
    /// The open delta has a reward whose request has not been counted yet.
    awaits_count: bool,
    /// There are no files although this is not the node's first start, so the number of the next delta is unknown.
    has_lost_position: bool,
    /// The number of the next delta according to the files at startup. If the log already has a delta with that
    /// number, the files are out of date. `None` once the log has confirmed a number.
    next_delta_at_start: Option<u64>,
    /// Number of the delta that was open at startup, if it had any credits.
    closed_at_start: Option<u64>,
    /// Number of the open delta at the last sync.
    synced_delta: u64,
    /// The last segment of the journal is full.
    checkpoint_due: bool,
    /// The times at which segments were closed for their age, the oldest first.
    rolls: Vec<Roll>,
    /// Log time of the last roll, or else of the first maintenance, in microseconds.
    open_since: Option<u64>,
    /// Segments from before this start. Earlier releases wrote labels, values and user ids into them.
    unscrubbed_journal: RangeInclusive<u64>,
    unscrubbed_quarantine: RangeInclusive<u64>,
}

impl<D: FileStore> RewardJournal<D> {
    /// Reads the files. `boot` is the number of this node's starts.
    pub fn open(disk: D, node: NodeId, boot: u32, limits: JournalLimits) -> Result<Self, SegmentError> {
        let mut opened = Self::read(disk, node, boot, limits)?;
        // If the disk was restored from a backup, the log may already have the delta that is open here. Rewards added
        // to it would be lost, so it is closed.
        if !opened.journal_state.open.is_empty() {
            opened.closed_at_start = Some(opened.journal_state.next_delta);
            opened.close_delta()?;
        }
        Ok(opened)
    }

    /// Reads the files again after an error, in the same boot, and repeats the counts that they lack. New records stay
    /// in memory until the next sync, so a call that fails can be repeated.
    pub fn reopen(&self, disk: D, node: NodeId) -> Result<Self, SegmentError> {
        // Without its earlier records, this boot would credit decisions twice and use the numbers of deltas again.
        let records_lost =
            || SegmentError::Io(io::Error::other("its files have lost records; restart the node"));
        if !disk.list()?.iter().any(|name| name == BOOTS) {
            return Err(records_lost());
        }
        let mut opened = Self::read(disk, node, self.boot, self.limits)?;
        if opened.journal_state.next_delta < self.synced_delta {
            return Err(records_lost());
        }
        opened.journal.rewrite_last(&mut opened.disk)?;
        opened.quarantined.rewrite_last(&mut opened.disk)?;
        let stored_end = opened.journal.end();

        opened.prediction_counts.clone_from(&self.prediction_counts);
        opened.counted_at = self.counted_at;
        opened.awaits_count = self.awaits_count;
        opened.next_delta_at_start = self.next_delta_at_start;
        opened.closed_at_start = self.closed_at_start;
        if self.closed_at_start == Some(opened.journal_state.next_delta) {
            opened.close_delta()?;
        }

        let lost = self.unsynced_counts.iter().filter(|(_, end)| end.is_none_or(|end| end > stored_end));
        opened.write_counts(lost.map(|(counts, _)| counts.clone()).collect())?;
        Ok(opened)
    }

    fn read(mut disk: D, node: NodeId, boot: u32, limits: JournalLimits) -> Result<Self, SegmentError> {
        let mut journal = Segments::open(&mut disk, JOURNAL, limits.segment_bytes)?;
        let quarantined = Segments::open(&mut disk, QUARANTINE, limits.segment_bytes)?;
        let boots = Boots::open(boot, limits.horizon, read_checked::<StoredBoots>(&disk, BOOTS)?);
        let checkpoint = read_checked::<Checkpoint>(&disk, CHECKPOINT)?;
        let has_lost_position = checkpoint.is_none() && journal.is_empty() && boot > 1;
        let checkpoint = checkpoint.unwrap_or_default();

        // Segments that the checkpoint includes must not be appended to.
        while journal.last_segment() < checkpoint.from_segment {
            journal.begin_segment();
        }

        let journal_state =
            JournalState::from_checkpoint(&checkpoint, &disk, node, boots.last_unlisted_decision())?;
        let mut journal_state = journal_state.ok_or_else(|| corrupt_file_error(CHECKPOINT))?;

        // Replay all records after the checkpoint, and stop at the first error.
        let from = Position { segment: checkpoint.from_segment, byte: 0 };
        let mut replay_error = None;
        journal.scan(&disk, from, u64::MAX, |record, next| {
            let folded = match JournalEntry::decode(record) {
                Ok(JournalEntry { content: Some(content) }) => {
                    journal_state.apply_record(&disk, next.segment, &content).map_err(SegmentError::Io)
                }
                _ => Err(corrupt_file_error(JOURNAL)),
            };
            replay_error = folded.err();
            replay_error.is_none()
        })?;

        if let Some(error) = replay_error {
            return Err(error);
        }

        disk.replace(BOOTS, &encode_file(&boots.stored()))?;
        let all = |segments: &Segments| segments.first_segment()..=segments.last_segment();
        Ok(Self {
            next_delta_at_start: Some(journal_state.next_delta),
            closed_at_start: None,
            synced_delta: journal_state.next_delta,
            unsynced_counts: Vec::new(),
            rolls: checkpoint.rolls,
            open_since: None,
            unscrubbed_journal: all(&journal),
            unscrubbed_quarantine: all(&quarantined),
            disk,
            limits,
            journal,
            quarantined,
            journal_state,
            boots,
            boot,
            prediction_counts: HashMap::new(),
            counted_at: None,
            awaits_count: false,
            has_lost_position,
            checkpoint_due: false,
        })
    }

    /// If true, `take` must not be called before [`RewardJournal::resume_after`] has set the number of the next delta.
    pub fn has_lost_position(&self) -> bool {
        self.has_lost_position
    }

    /// Records that the log has this node's deltas up to `number`. Returns true if that shows that the files were lost
    /// or are out of date. The node then numbers its deltas from there on. It also refuses rewards for decisions of
    /// earlier boots, because it cannot tell which of them were already rewarded. Until
    /// [`RewardJournal::committed`] is called, the call may be repeated with the same result.
    pub fn resume_after(&mut self, number: u64) -> Result<bool, SegmentError> {
        let is_behind = self.next_delta_at_start.is_some_and(|next_delta| next_delta <= number);
        if is_behind {
            self.boots.give_up_earlier_boots();
            self.disk.replace(BOOTS, &encode_file(&self.boots.stored()))?;
        }
        if is_behind || self.has_lost_position {
            self.write(Content::Committed(number))?;
            self.has_lost_position = false;
        }
        Ok(is_behind)
    }

    /// Whether feedback must be refused until the log has confirmed some deltas.
    pub fn is_full(&self) -> bool {
        self.journal_state.sealed.len() >= DELTAS_WAITING_MAX
    }

    /// Evaluates feedback about decisions that this node is responsible for, in order, and appends it to the journal.
    pub fn take(
        &mut self,
        items: &[Feedback],
        context: JournalContext<'_>,
    ) -> Result<Vec<PendingReceipt>, SegmentError> {
        let mut original_credits = self.credits_to_retract(items, context)?;
        let mut taken = Vec::with_capacity(items.len());
        for feedback in items {
            taken.push(self.take_one(feedback, context, &mut original_credits)?);
        }
        Ok(taken)
    }

    /// Keeps feedback without crediting it, such as feedback about decisions that no node can evaluate.
    pub fn park(&mut self, feedback: &Feedback, verdict: Disposition, unix_micros: u64) {
        self.quarantined
            .append(&StoredFeedback::new(feedback, verdict, unix_micros).without_values().encode_to_vec());
    }

    /// Makes everything that was taken durable.
    pub fn sync(&mut self) -> Result<(), SegmentError> {
        if self.journal.has_unsynced() {
            self.checkpoint_due = self.journal.sync(&mut self.disk)?;
            self.unsynced_counts.clear();
            self.synced_delta = self.journal_state.next_delta;
        }
        // `Segments::sync` returns whether the segment is full.
        if self.quarantined.has_unsynced() && self.quarantined.sync(&mut self.disk)? {
            self.quarantined.begin_segment();
            self.quarantined.trim_to(&mut self.disk, self.limits.parked_bytes, u64::MAX)?;
        }
        Ok(())
    }

    /// Makes everything durable, and returns the first delta that the log has not confirmed. If none waits,
    /// closes the open one, provided that it has any credits. After a crash the same delta is made again.
    pub fn seal(&mut self) -> Result<Option<&SealedDelta>, SegmentError> {
        if self.journal_state.sealed.is_empty() && !self.journal_state.open.is_empty() {
            self.close_delta()?;
        }
        self.sync()?;
        Ok(self.journal_state.sealed.front())
    }

    /// Records that the log has confirmed all deltas up to this one.
    pub fn committed(&mut self, number: u64) -> Result<(), SegmentError> {
        self.next_delta_at_start = None;
        if self.journal_state.sealed.front().is_some_and(|first| first.number <= number) {
            // The next sync makes this durable. If the node crashes before that, it only handles the delta again.
            self.write(Content::Committed(number))?;
        }
        Ok(())
    }

    /// Log time of the last request count. Decisions made since then are dated to this time, both by the next count and
    /// by rewards that arrive before it. That puts a request and its reward into the same time bucket.
    pub fn counted_at(&self) -> Option<LogTime> {
        self.counted_at
    }

    /// Whether [`RewardJournal::count_requests`] has to be called before the next [`RewardJournal::seal`].
    pub fn awaits_count(&self) -> bool {
        self.awaits_count
    }

    /// If false, requests have to be counted later.
    pub fn can_count(&self) -> bool {
        !self.has_lost_position && !self.is_full()
    }

    /// Records a request count, from which rollouts derive how many requests got no reward. `arms` has each arm's total
    /// of predictions since this node started. `draws` has the requests that A/B tests have assigned since the last
    /// call. `decided` is the number of decisions in this boot.
    ///
    /// Called every few seconds. After a crash, the requests since the last call and their rewards are left out.
    pub fn count_requests(
        &mut self,
        arms: Vec<(CountedArm, u64)>,
        draws: impl IntoIterator<Item = (DeltaCell, u64)>,
        log_time: LogTime,
        decided: u64,
    ) -> Result<(), SegmentError> {
        self.awaits_count = false;
        let since = self.counted_at.replace(log_time).unwrap_or(log_time);
        let mut totals = HashMap::with_capacity(arms.len());
        let mut new_counts = BTreeMap::<DeltaCell, u64>::new();
        draws.into_iter().for_each(|(cell, count)| *new_counts.entry(cell).or_default() += count);

        for (arm, total) in arms {
            let key = (Arc::clone(&arm.rollout), arm.started_at, arm.arm);
            let count = total.saturating_sub(self.prediction_counts.get(&key).copied().unwrap_or(0));
            totals.insert(key, total);
            if count > 0 {
                new_counts.insert(counted_cell(arm), count);
            }
        }

        self.prediction_counts = totals;

        // Write the new counts. Their cells carry no reward, hence the 0. Only the last record gets the mark.
        let mark = CountedUntil { until: DecisionNumber { boot: self.boot, sequence: decided }, since };
        let counted = |(cell, count)| PredictionCount { cell: Some(CreditedCell::new(&cell, 0)), count };
        let new_counts = Vec::from_iter(new_counts.into_iter().map(counted));
        let record = |arms: &[PredictionCount]| ArmCounts { mark: None, arms: arms.to_vec() };
        let mut records = Vec::from_iter(new_counts.chunks(CELLS_PER_RECORD_MAX).map(record));
        if let Some(last) = records.last_mut() {
            last.mark = Some((&mark).into());
        }
        self.write_counts(records)
    }

    fn write_counts(&mut self, records: Vec<ArmCounts>) -> Result<(), SegmentError> {
        // All are remembered before the first step that can fail.
        let first = self.unsynced_counts.len();
        self.unsynced_counts.extend(records.iter().map(|counts| (counts.clone(), None)));

        for (index, counts) in (first..).zip(records) {
            if self.journal_state.open.cells().count() + counts.arms.len() >= super::deltas::CELLS_MAX {
                self.close_delta()?;
            }
            self.write(Content::Counted(counts))?;
            self.unsynced_counts[index].1 = Some(self.journal.end());
            self.close_if_full()?;
        }
        Ok(())
    }

    /// Lets rewards count for as long as an experiment waits for them, if that is beyond the configured horizon.
    pub fn extend_horizon(&mut self, longest_wait: Duration) {
        self.boots.horizon = self.limits.horizon.max(longest_wait);
    }

    /// Records that this boot has made `decided` decisions by `log_time`, from which their age is later derived. Also
    /// writes a checkpoint if one is due, and drops what is too old. Called every few seconds.
    pub fn maintain(&mut self, log_time: LogTime, decided: u64) -> Result<(), SegmentError> {
        self.sync()?;
        if self.boots.mark(log_time, decided) {
            self.disk.replace(BOOTS, &encode_file(&self.boots.stored()))?;
        }
        self.roll_if_due(log_time);
        self.checkpoint_if_due()?;
        self.remove_expired(log_time)?;
        self.scrub_next_segment()?;
        for (boot, last) in self.boots.forget(log_time) {
            self.journal_state.own.rewarded.forget_within_boot(&mut self.disk, boot, last)?;
        }
        let horizon = self.boots.horizon;
        for inheritance in self.journal_state.inherited.values_mut() {
            inheritance.forget_old(&mut self.disk, log_time, horizon)?;
        }
        Ok(())
    }

    /// Drops what is known about the rewards of a removed node for which no member is responsible any more. This is not
    /// journaled, so a replay may bring the data back, and the caller then drops it again.
    pub fn forget_node(&mut self, node: NodeId) -> Result<(), SegmentError> {
        if let Some(mut inheritance) = self.journal_state.inherited.remove(&node) {
            inheritance.account.rewarded.forget_until(&mut self.disk, DecisionNumber::ALL)?;
        }
        Ok(())
    }

    /// Removes the labels, values and user ids that earlier releases have stored. Returns the number of records.
    pub fn scrub(&mut self) -> Result<u64, SegmentError> {
        self.sync()?;
        let mut total = 0;
        while let Some(records) = self.scrub_next_segment()? {
            total += records;
        }
        Ok(total)
    }

    /// Returns the number of changed records, or `None` if no segment is left to scrub.
    fn scrub_next_segment(&mut self) -> Result<Option<u64>, SegmentError> {
        let scrubbed = |stored: StoredFeedback| {
            let clean = stored.clone().without_values();
            if clean == stored { None } else { Some(clean) }
        };
        if let Some(segment) = self.unscrubbed_journal.next() {
            let change = |record: &[u8]| {
                let Content::Kept(stored) = JournalEntry::decode(record).ok()?.content? else { return None };
                Some(JournalEntry { content: Some(Content::Kept(scrubbed(stored)?)) }.encode_to_vec())
            };
            return self.journal.rewrite(&mut self.disk, segment, change).map(Some);
        }
        let change = |record: &[u8]| Some(scrubbed(StoredFeedback::decode(record).ok()?)?.encode_to_vec());
        let Some(segment) = self.unscrubbed_quarantine.next() else { return Ok(None) };
        self.quarantined.rewrite(&mut self.disk, segment, change).map(Some)
    }

    /// Makes the next checkpoint close the last segments, if they have been open for long.
    fn roll_if_due(&mut self, log_time: LogTime) {
        let now = log_time.as_micros();
        let roll_interval_micros = (self.boots.horizon / ROLLS_PER_HORIZON).as_micros() as u64;
        let since = *self.open_since.get_or_insert_with(|| self.rolls.last().map_or(now, |roll| roll.at));
        let is_empty = self.journal.end().byte + self.quarantined.end().byte == 0;
        // Lost files are detected by the absence of a checkpoint, so none may be written until the position is known.
        if now.saturating_sub(since) < roll_interval_micros || is_empty || self.has_lost_position {
            return;
        }
        if self.quarantined.end().byte > 0 {
            self.quarantined.begin_segment();
        }
        let journal_segment = self.journal.last_segment() + 1;
        let quarantine_segment = self.quarantined.last_segment();
        self.rolls.push(Roll { at: now, journal_segment, quarantine_segment });
        self.open_since = Some(now);
        self.checkpoint_due = true;
    }

    /// Removes the segments whose decisions are too old to be rewarded or retracted.
    fn remove_expired(&mut self, log_time: LogTime) -> Result<(), SegmentError> {
        let oldest = log_time.as_micros().saturating_sub(self.boots.horizon.as_micros() as u64);
        let expired = self.rolls.partition_point(|roll| roll.at < oldest);
        if let Some(roll) = self.rolls.drain(..expired).next_back() {
            self.journal.remove_before(&mut self.disk, roll.journal_segment)?;
            self.quarantined.remove_before(&mut self.disk, roll.quarantine_segment)?;
            self.journal_state.forget_segments_before(self.journal.first_segment());
        }
        Ok(())
    }

    /// Called when the node makes no more decisions.
    pub fn end(&mut self, log_time: LogTime, decided: u64) -> Result<(), SegmentError> {
        self.boots.end(log_time, decided);
        self.sync()?;
        Ok(self.disk.replace(BOOTS, &encode_file(&self.boots.stored()))?)
    }

    /// Size of the journal and of the feedback that was kept without being credited.
    pub fn bytes(&self) -> u64 {
        self.journal.bytes() + self.quarantined.bytes()
    }

    /// `original_credits` is the result of [`Self::credits_to_retract`], and is kept current for the later items.
    fn take_one(
        &mut self,
        feedback: &Feedback,
        context: JournalContext<'_>,
        original_credits: &mut OriginalCredits,
    ) -> Result<PendingReceipt, SegmentError> {
        let key = key_of(feedback);
        let (age, counted, reward_state) = self.decision_facts(feedback, &key, context)?;
        let record_with =
            |verdict| StoredFeedback::new(feedback, verdict, context.unix_micros).without_values();
        let without_delta = |receipt| Ok(PendingReceipt { receipt, delta: None });
        let was_served = feedback.item.and_then(|item| (context.has_served)(&feedback.decision, item));
        let verdict = evaluate_feedback(feedback, age, counted, reward_state, context.ledger)
            .quarantine_if_not_served(was_served);
        let (stored, receipt) = match verdict
            .quarantine_if_late(context.log_time)
            .quarantine_if_request_lost(self.has_lost_request(&key))
        {
            FeedbackVerdict::Refuse(receipt) => return without_delta(receipt),
            FeedbackVerdict::Duplicate => {
                // The original may still be uncommitted, in any delta up to the last one.
                let receipt = Receipt::plain(Disposition::Duplicate);
                return Ok(PendingReceipt { receipt, delta: Some(self.last_delta()) });
            }
            FeedbackVerdict::Quarantine(receipt) => {
                self.park(feedback, receipt.verdict, context.unix_micros);
                return without_delta(receipt);
            }
            FeedbackVerdict::Credit(credit, reward) => {
                self.awaits_count |=
                    credit.needs_request && !self.journal_state.own.times.covers(key.decision);
                let credit = Some(CreditedCell::new(&cell_of(credit, feedback), reward.units()));
                (
                    StoredFeedback { credit, ..record_with(Disposition::Recorded) },
                    Receipt::plain(Disposition::Recorded),
                )
            }
            FeedbackVerdict::Uncredited(receipt) => (record_with(receipt.verdict), receipt),
            FeedbackVerdict::NeverCredit => {
                (record_with(Disposition::Retracted), Receipt::plain(Disposition::Retracted))
            }
            FeedbackVerdict::TakeBack => match original_credits.get(&key).cloned().flatten() {
                Some(credit) => (
                    StoredFeedback { credit, ..record_with(Disposition::Retracted) },
                    Receipt::plain(Disposition::Retracted),
                ),
                None => {
                    self.park(feedback, Disposition::Late, context.unix_micros);
                    let reason = "the record of the arm that got this reward has expired";
                    return without_delta(Receipt::with_reason(Disposition::Late, reason));
                }
            },
        };

        // A later item of the same batch may retract this reward, and has to know what was credited.
        if !feedback.retract
            && let Some(original_credit) = original_credits.get_mut(&key)
        {
            *original_credit = Some(stored.credit.clone());
        }

        let delta = stored.credit.as_ref().map(|_| self.journal_state.next_delta);
        self.write(Content::Kept(stored))?;
        self.close_if_full()?;
        Ok(PendingReceipt { receipt, delta })
    }

    /// Whether the boot of a decision has ended without counting its request.
    fn has_lost_request(&self, RewardKey { home, decision, .. }: &RewardKey) -> bool {
        match self.journal_state.inherited.get(home).map(|inheritance| &inheritance.account.times) {
            Some(times) => times.has_marks_up_to_boot_of(*decision) && !times.covers(*decision),
            None => {
                self.boots.has_all_marks_for(*decision) && !self.journal_state.own.times.covers(*decision)
            }
        }
    }

    /// Returns the age of a decision, the time of the last request count before it, and the state of its reward.
    fn decision_facts(
        &mut self,
        feedback: &Feedback,
        key: &RewardKey,
        context: JournalContext<'_>,
    ) -> Result<(Age, Option<LogTime>, RewardState), SegmentError> {
        let epoch = feedback.decision.epoch;
        if epoch.get() > context.applied.get() {
            let reason = format!("its revision {epoch} has not come yet");
            return Ok((Age::Never(reason), None, RewardState::default()));
        }

        let is_metric_used = is_metric_used(feedback, context.ledger);

        // The decision may belong to a removed node from which this one has taken over.
        if let Some(inheritance) = self.journal_state.inherited.get_mut(&key.home) {
            let reward_state = if is_metric_used {
                inheritance.account.rewarded.state(&self.disk, key)?
            } else {
                RewardState::default()
            };
            let times = &inheritance.account.times;
            let counted = times.get(key.decision).or_else(|| times.newest());
            let age = inheritance.reward_eligibility(context.log_time, self.boots.horizon, key, reward_state);
            return Ok((age, counted, reward_state));
        }

        let own = &mut self.journal_state.own;
        let age = self.boots.age(context.log_time, context.decided, key.decision);
        let reward_state = match age {
            Age::Young if is_metric_used => own.rewarded.state(&self.disk, key)?,
            _ => RewardState::default(),
        };
        Ok((age, own.times.get(key.decision).or(self.counted_at), reward_state))
    }

    pub(super) fn write(&mut self, content: Content) -> Result<(), SegmentError> {
        let segment = self.journal.last_segment();
        self.journal_state.apply_record(&self.disk, segment, &content)?;
        self.journal.append(&JournalEntry { content: Some(content) }.encode_to_vec());
        Ok(())
    }

    fn close_if_full(&mut self) -> Result<(), SegmentError> {
        if self.journal_state.open.is_full() { self.close_delta() } else { Ok(()) }
    }

    fn close_delta(&mut self) -> Result<(), SegmentError> {
        self.write(Content::Sealed(self.journal_state.next_delta))
    }

    /// Number of the delta with which all rewards so far are committed; 0 if they already are.
    fn last_delta(&self) -> u64 {
        if self.journal_state.open.is_empty() {
            self.journal_state.sealed.back().map_or(0, |sealed| sealed.number)
        } else {
            self.journal_state.next_delta
        }
    }

    /// Finds the credits of the decisions that are to be retracted, so that exactly the credited value is
    /// retracted. The journal is read once for all items.
    fn credits_to_retract(
        &mut self,
        items: &[Feedback],
        context: JournalContext<'_>,
    ) -> Result<OriginalCredits, SegmentError> {
        let retractions = items.iter().filter(|feedback| feedback.retract);
        let retractions = retractions.filter(|feedback| is_metric_used(feedback, context.ledger));
        let mut found: OriginalCredits = retractions.map(|feedback| (key_of(feedback), None)).collect();
        if found.is_empty() {
            return Ok(found);
        }

        let mut missing = 0;
        let mut rewarded: Vec<DecisionNumber> = Vec::new();
        for key in found.keys() {
            if self.journal_state.account(&self.disk, key.home)?.rewarded.state(&self.disk, key)?.rewarded {
                rewarded.push(key.decision);
                missing += 1;
            }
        }

        self.journal.flush(&mut self.disk)?;

        // A scan continues while its callback returns true, so it stops once every reward has been found.
        for segment in self.journal_state.segments_with(&rewarded) {
            self.journal.scan(&self.disk, Position { segment, byte: 0 }, segment, |record, _| {
                let Ok(JournalEntry { content: Some(Content::Kept(stored)) }) = JournalEntry::decode(record)
                else {
                    return true;
                };
                if !stored.retract
                    && let Some(original_credit) = found.get_mut(&stored.key())
                {
                    *original_credit = Some(stored.credit);
                    missing -= 1;
                }
                missing > 0
            })?;

            if missing == 0 {
                break;
            }
        }

        Ok(found)
    }

    pub(super) fn checkpoint_if_due(&mut self) -> Result<(), SegmentError> {
        if self.checkpoint_due { self.checkpoint() } else { Ok(()) }
    }

    /// Called when the last segment is full or old. Sums up everything until now and begins a new segment.
    fn checkpoint(&mut self) -> Result<(), SegmentError> {
        self.journal_state.save(&mut self.disk)?;
        let from_segment = self.journal.last_segment() + 1;
        let checkpoint =
            Checkpoint { rolls: self.rolls.clone(), ..self.journal_state.checkpoint(from_segment) };
        self.disk.replace(CHECKPOINT, &encode_file(&checkpoint))?;
        self.journal.begin_segment();
        self.journal.trim_to(&mut self.disk, self.limits.journal_bytes, from_segment)?;
        self.journal_state.forget_segments_before(self.journal.first_segment());
        self.checkpoint_due = false;
        Ok(())
    }
}

fn cell_of(credit: Credit, feedback: &Feedback) -> DeltaCell {
    DeltaCell {
        rollout: credit.rollout,
        started_at: credit.started_at,
        arm: credit.arm,
        epoch: credit.epoch,
        slice: credit.slice,
        // A cluster is a hash bucket of users. An A/B test with a reward deadline (`closes_at`) counts each request by
        // its routing bucket, so the reward must go to that cluster too.
        cluster: match feedback.decision.arm {
            Some(bucket) if credit.closes_at.is_some() => bucket.cluster(),
            _ if credit.clustered => cluster_of(feedback),
            _ => 0,
        },
        metric: credit.metric,
    }
}

fn key_of(feedback: &Feedback) -> RewardKey {
    let decision = &feedback.decision;
    RewardKey { home: decision.node, decision: decision.number(), metric: feedback.metric.clone() }
}

/// Whether a rollout uses the metric. For other metrics nothing is read from disk or kept in memory.
fn is_metric_used(feedback: &Feedback, ledger: &dyn ArmLookup) -> bool {
    let metric = feedback.metric.as_ref();
    metric.is_none() || ledger.credit_to(&feedback.decision, metric, None).is_ok()
}

fn counted_cell(arm: CountedArm) -> DeltaCell {
    let CountedArm { rollout, started_at, model_id: _, arm, epoch, slice } = arm;
    DeltaCell { rollout, started_at, arm, epoch, slice, cluster: 0, metric: DECISIONS }
}
