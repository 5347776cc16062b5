//! Writes the journal of one node to its tables, and maintains the tables.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_domain::{NodeId, State, WallTime};
use starling_raft::test_speedup::shortened;

use super::copies::mark_changed;
use super::node_log::{InferenceLogError, InferenceLogInner, captures, table, work};
use super::stores::Cutoffs;
use super::worker_protocol::{OutcomeRetention, REWARDS, RecordRequest, labels_table};
use crate::duration::Lasting;

/// Most pieces for one process. If a process fails, only its own pieces are repeated.
const PIECES_AT_ONCE: usize = 16;
const TIDY_EVERY: Duration = Duration::from_hours(1);
/// A prediction is in its journal at most this long after its response, also if a stream holds it back.
const LOGGED_WITHIN: Duration = Duration::from_mins(2);
/// After this many writes the tables are tidied, because each write adds a file to each table.
const COMMITS_MAX: u32 = 20;
/// A piece is put aside if the process fails this often with that piece alone.
const TRIES_MAX: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct WriterState {
    /// Time at which all tables were last tidied.
    tidied: Option<Instant>,
    /// Number of writes since then.
    commits: u32,
    /// Whether the last try to tidy found no trusted clock.
    distrusts_clock: bool,
    /// A piece of the journal that could not be written to the tables, and the number of tries.
    stuck: Option<(PathBuf, u32)>,
}

impl WriterState {
    /// Counts a try, and tells whether it was the last one for this piece.
    fn is_hopeless(&mut self, piece: &Path) -> bool {
        let tries = self.stuck.take().filter(|(stuck, _)| stuck == piece).map_or(0, |(_, tries)| tries) + 1;
        self.stuck = Some((piece.to_owned(), tries));
        tries >= TRIES_MAX
    }
}

impl InferenceLogInner {
    pub(super) async fn run_writer(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.config.interval).await;
            if let Err(error) = self.bring(Occasion::Timer).await {
                tracing::warn!(%error, "predictions wait in the journal; trying again");
            }
            if let Err(error) = self.send_pending_erasures().await {
                tracing::warn!(%error, "another node still has data that is to be erased; trying again");
            }
            if let Err(error) = self.copy_while_draining().await {
                tracing::warn!(%error, "this draining node has the only copy of some logged rows; trying again");
            }
            if let Err(error) = self.tidy().await {
                tracing::warn!(%error, "tables of the record were not looked after; trying again in an hour");
            }
        }
    }

    /// After this, the tables contain everything that was answered here before the call.
    pub(super) async fn write(&self) -> Result<(), InferenceLogError> {
        self.bring(Occasion::Read).await
    }

    /// Like [`Self::write`], without waiting for an idle core.
    pub(super) async fn write_at_once(&self) -> Result<(), InferenceLogError> {
        self.bring(Occasion::Urgent).await
    }

    async fn bring(&self, occasion: Occasion) -> Result<(), InferenceLogError> {
        let mut writing = self.writing.lock().await;
        self.journal.seal().await;
        let mut at_once = if self.forwards_journal() { 1 } else { PIECES_AT_ONCE };
        let mut batches = self.accepted_batches().await?;
        loop {
            let mut pieces = self.journal.pieces()?;
            pieces.truncate(at_once);
            if pieces.is_empty() {
                if batches.is_empty() {
                    return Ok(());
                }
                // A few files at a time, because a full journal would refuse the predictions of requests.
                self.journal.adopt(batches.split_off(batches.len().saturating_sub(PIECES_AT_ONCE))).await?;
                continue;
            }
            let written = match self.forwards_journal() {
                true => self.forward(&pieces[0]).await,
                false => {
                    self.append(self.consensus.node_id(), pieces.clone(), occasion == Occasion::Urgent).await
                }
            };
            match (written, &pieces[..]) {
                (Ok(()), _) => {
                    for piece in pieces {
                        fs::remove_file(piece)?;
                    }
                    writing.commits += 1;
                }
                // Either one of the pieces or the disk is the cause, so the pieces are tried one by one.
                (Err(_), [_, _, ..]) => at_once = 1,
                (Err(error @ (InferenceLogError::Mistake(_) | InferenceLogError::Died(_))), [piece])
                    if occasion == Occasion::Timer && writing.is_hopeless(piece) =>
                {
                    self.journal.quarantine(piece, &error)?;
                }
                (Err(error), _) => return Err(error),
            }
        }
    }

    /// Writes a file of another node's journal to the tables of this node.
    pub(super) async fn write_for(&self, node: NodeId, piece: PathBuf) -> Result<(), InferenceLogError> {
        let mut writing = self.writing.lock().await;
        self.check_not_sealed()?;
        writing.commits += 1;
        self.append(node, vec![piece], false).await
    }

    /// The tables remember the last file of each node, and skip those that they have.
    async fn append(
        &self,
        node: NodeId,
        pieces: Vec<PathBuf>,
        is_waited_for: bool,
    ) -> Result<(), InferenceLogError> {
        let cluster = self.consensus.cluster_id().uuid().simple().to_string();
        let writer = format!("starling-{}-{node}", &cluster[..8]);
        work(&RecordRequest::Write { pieces, writer, place: self.place(), is_waited_for }).await.map(drop)
    }

    /// Merges small files and deletes expired data, if that is due.
    async fn tidy(&self) -> Result<(), InferenceLogError> {
        let mut writing = self.writing.lock().await;
        let is_due = writing.tidied.is_none_or(|tidied| tidied.elapsed() >= shortened(TIDY_EVERY));
        let state = Arc::clone(&self.consensus.applied().state);
        if !(is_due || writing.commits >= COMMITS_MAX) || captures(&state).next().is_none() {
            return Ok(());
        }
        let now = self.peers.trusted_time();
        if now.is_none() && !writing.distrusts_clock {
            tracing::warn!(
                "a majority of the nodes does not confirm this node's clock, so it deletes no expired rows for now"
            );
        }
        writing.distrusts_clock = now.is_none();
        let Some(now) = now else { return Ok(()) };
        (writing.tidied, writing.commits) = (Some(Instant::now()), 0);
        // Other nodes write their journals when they are asked for their tables, and may be asking this one.
        drop(writing);
        let cutoffs = cutoffs(&state, now);
        let outcomes = self.outcome_retention(&cutoffs, now).await;
        if let Ok(_transferring) = self.transferring.try_lock() {
            self.drop_incoming()?;
        }
        let (_writing, _copying) = (self.writing.lock().await, self.copying.lock().await);
        let tables = self.expire(&cutoffs);
        let tidy =
            |place: String| RecordRequest::Tidy { place, tables: tables.clone(), outcomes: outcomes.clone() };
        work(&tidy(self.place())).await?;
        for copy in self.unused_copies(shortened(TIDY_EVERY))? {
            mark_changed(&copy)?;
            work(&tidy(copy.display().to_string())).await?;
        }
        Ok(())
    }

    /// Finds the predictions of all nodes for the models whose feedback or labels may have expired here.
    async fn outcome_retention(&self, cutoffs: &Cutoffs, now: WallTime) -> OutcomeRetention {
        let folders = self.own_tables().map(|own| [vec![own], self.copies().unwrap_or_default()].concat());
        let has = |name: &str| {
            folders
                .as_ref()
                .is_none_or(|folders| folders.iter().any(|it| it.join(name).join("_delta_log").exists()))
        };
        let retained = cutoffs.iter().filter_map(|(model, before)| Some((model, (*before)?)));
        let retained: Vec<_> =
            retained.filter(|(model, _)| has(REWARDS) || has(&labels_table(model))).collect();
        if retained.is_empty() {
            return OutcomeRetention::default();
        }
        let mut notes = Vec::new();
        let places = self.places(&mut notes).await;
        if let Some(note) = notes.first() {
            tracing::warn!(note, "feedback and labels whose predictions cannot be found are kept for now");
        }
        let log = |(model, before): (&String, i64)| {
            (model.clone(), (places.iter().map(|place| table(place, model)).collect(), before))
        };
        let settled =
            now.as_unix_micros().saturating_sub(starling_timing::as_micros(shortened(LOGGED_WITHIN)));
        OutcomeRetention {
            logs: retained.into_iter().map(log).collect(),
            complete_until: notes.is_empty().then_some(settled.cast_signed()),
        }
    }
}

/// Why the journal is written to the tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Occasion {
    /// Only these failures count as tries of a piece, because queries may repeat within seconds.
    Timer,
    Read,
    /// An erasure or a handover.
    Urgent,
}

fn cutoffs(state: &State, now: WallTime) -> Cutoffs {
    let before = |keep: Lasting| {
        let keep = starling_timing::as_micros(keep.0);
        now.as_unix_micros().saturating_sub(keep).cast_signed()
    };
    captures(state).map(|(model, capture)| (model, capture.keep.map(before))).collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::WriterState;

    #[test]
    fn only_what_fails_again_and_again_is_put_aside() {
        let (mut writing, one, other) = (WriterState::default(), Path::new("1"), Path::new("2"));
        let tries = [one, one, other, one, one, one].map(|piece| writing.is_hopeless(piece));
        assert_eq!(tries, [false, false, false, false, false, true]);
    }
}
