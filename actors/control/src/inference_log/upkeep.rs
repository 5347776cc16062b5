//! Deletes expired rows and merges small files, in this node's tables and in the copies that no query keeps current.
//! Writes, queries and `forget` continue meanwhile. A copy is one node's replica of another node's inference log
//! tables. Outcomes are feedback and labels.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};
use std::{fs, io};

use starling_domain::{State, WallTime};
use starling_proto::record::entry::Entry;
use starling_raft::test_speedup::shortened;
use tokio_util::sync::CancellationToken;

use super::copies::mark_tables_changed;
use super::journal;
use super::node_log::{InferenceLogError, InferenceLogInner, captures, work};
use super::stores::Cutoffs;
use super::table_choice::TableChoice;
use super::worker_protocol::{ExpiredRows, LogWork, OutcomeRetention, REWARDS, labels_table};
use crate::duration::ManifestDuration;

const TIDY_EVERY: Duration = Duration::from_hours(1);
const RETRY_AFTER: Duration = Duration::from_mins(5);
/// A prediction is in its journal at most this long after its response, also if a stream holds it back.
const LOGGED_WITHIN: Duration = Duration::from_mins(2);
/// After this many writes the tables are compacted, because each write adds a file to each table.
const COMMITS_MAX: u32 = 20;
/// `starling status` shows a failure after this many in a row.
const FAILURES_DISPLAYED: u32 = 3;

#[derive(Default)]
struct Failures {
    /// Failed rounds since the last successful one.
    count: u32,
    last_reason: String,
}

#[derive(Default)]
pub(super) struct Upkeep {
    failures: parking_lot::Mutex<Failures>,
    /// Cancelled when a copy is about to be replaced or deleted.
    copies_cancel_token: parking_lot::Mutex<CancellationToken>,
    /// Held while a process reads or changes copies.
    using_copies: tokio::sync::Mutex<()>,
}

impl Upkeep {
    /// Empty unless maintenance fails repeatedly.
    pub(super) fn problem(&self) -> String {
        let Failures { count, last_reason } = &*self.failures.lock();
        if *count >= FAILURES_DISPLAYED { last_reason.clone() } else { String::new() }
    }

    /// Ends any process that uses copies. No other begins while the caller holds `copying`.
    pub(super) async fn release_copies(&self) {
        self.copies_cancel_token.lock().cancel();
        drop(self.using_copies.lock().await);
    }

    async fn until_copies_change(
        &self,
        cancellation: &CancellationToken,
        task: &LogWork,
    ) -> Result<(), InferenceLogError> {
        let _using = self.using_copies.lock().await;
        tokio::select! {
            biased;
            () = cancellation.cancelled() => {
                Err(InferenceLogError::Failed("`forget` or the transfer of a copy has interrupted the work".to_owned()))
            }
            done = work(task) => done.map(drop),
        }
    }
}

impl InferenceLogInner {
    pub(super) async fn run_upkeep(self: Arc<Self>) {
        let mut ended = None::<Instant>;
        let mut distrusts_clock = false;
        loop {
            tokio::time::sleep(self.config.interval).await;
            let state = self.consensus.applied().state;
            let has_failed = self.upkeep.failures.lock().count > 0;
            if captures(&state).next().is_none() {
                *self.upkeep.failures.lock() = Failures::default();
                continue;
            }
            let pause = shortened(if has_failed { RETRY_AFTER } else { TIDY_EVERY });
            if ended.is_some_and(|at| at.elapsed() < pause) && self.writing.lock().await.commits < COMMITS_MAX
            {
                continue;
            }
            let now = self.peers.trusted_time();
            if now.is_none() && !distrusts_clock {
                tracing::warn!(
                    "a majority of the nodes does not confirm this node's clock, so it deletes no expired rows for now"
                );
            }
            distrusts_clock = now.is_none();
            let Some(now) = now else { continue };
            self.writing.lock().await.commits = 0;
            let outcome = self.tidy(&state, now).await;
            ended = Some(Instant::now());
            let mut failures = self.upkeep.failures.lock();
            *failures = match outcome {
                Ok(()) => Failures::default(),
                Err(error) => {
                    tracing::warn!(%error, "the tables of the inference log were not maintained; trying again");
                    Failures { count: failures.count.saturating_add(1), last_reason: error.to_string() }
                }
            };
        }
    }

    /// Goes on after a failure, and returns the first error.
    async fn tidy(&self, state: &State, now: WallTime) -> Result<(), InferenceLogError> {
        let cutoffs = cutoffs(state, now);
        let tables = self.expire(&cutoffs);
        let own = |tables, outcomes| LogWork::Tidy { place: self.location(), tables, outcomes };
        let mut cancellation = self.watch_copies().await;
        let mut outcomes = self.outcome_retention(&cutoffs, now).await;
        if cancellation.is_cancelled() {
            // Bringing the copies up to date has replaced some.
            cancellation = self.watch_copies().await;
            outcomes = self.outcome_retention(&cutoffs, now).await;
        }
        let mut done = self.delete_leftovers(&cutoffs).await;
        let copies = self.copies()?;
        // Feedback and labels go first, while their predictions still show that they have expired.
        if !outcomes.logs.is_empty() {
            done = done.and(
                self.upkeep.until_copies_change(&cancellation, &own(Vec::new(), outcomes.clone())).await,
            );
            for copy in &copies {
                done = done.and(self.tidy_copy(copy, &cancellation, Vec::new(), outcomes.clone()).await);
            }
        }
        done = done.and(work(&own(tables.clone(), OutcomeRetention::default())).await.map(drop));
        for copy in &copies {
            let cancellation = self.watch_copies().await;
            done = done
                .and(self.tidy_copy(copy, &cancellation, tables.clone(), OutcomeRetention::default()).await);
        }
        let _copying = self.copying.lock().await;
        self.retire_empty_copies()?;
        done
    }

    /// Returns a token that is cancelled before any copy is replaced or deleted.
    async fn watch_copies(&self) -> CancellationToken {
        let _copying = self.copying.lock().await;
        let mut cancellation = self.upkeep.copies_cancel_token.lock();
        if cancellation.is_cancelled() {
            *cancellation = CancellationToken::new();
        }
        cancellation.clone()
    }

    /// Leaves out the tables that queries keep current. The next query would replace them and so interrupt the work, in
    /// every round.
    async fn tidy_copy(
        &self,
        copy: &Path,
        cancellation: &CancellationToken,
        mut tables: Vec<(String, Option<ExpiredRows>)>,
        mut outcomes: OutcomeRetention,
    ) -> Result<(), InferenceLogError> {
        let copying = self.copying.lock().await;
        let stale = self.stale_tables(copy, shortened(TIDY_EVERY))?;
        tables.retain(|(name, _)| stale.contains(name));
        outcomes.tables.retain(|name| stale.contains(name));
        if tables.is_empty() && outcomes.tables.is_empty() {
            return Ok(());
        }
        // From now on, an update replaces each of these tables as a whole.
        mark_tables_changed(copy, &stale)?;
        drop(copying);
        let location = copy.display().to_string();
        self.upkeep
            .until_copies_change(cancellation, &LogWork::Tidy { place: location, tables, outcomes })
            .await
    }

    /// Deletes the files of interrupted transfers, and the expired entries of the journal's files that were
    /// quarantined.
    async fn delete_leftovers(&self, cutoffs: &Cutoffs) -> Result<(), InferenceLogError> {
        if let Ok(_transferring) = self.transferring.try_lock() {
            self.drop_incoming()?;
        }
        for segment in
            self.journal.pending_files()?.into_iter().filter(|segment| journal::is_quarantined(segment))
        {
            let cutoffs = cutoffs.clone();
            let _writing = self.writing.lock().await;
            tokio::task::spawn_blocking(move || expire_in(&segment, &cutoffs))
                .await
                .map_err(io::Error::other)??;
        }
        Ok(())
    }

    /// Finds the predictions of all nodes for the models whose feedback or labels may have expired here.
    async fn outcome_retention(&self, cutoffs: &Cutoffs, now: WallTime) -> OutcomeRetention {
        let folders = self.own_tables().map(|own| [vec![own], self.copies().unwrap_or_default()].concat());
        let may_have_table = |name: &str| {
            folders
                .as_ref()
                .is_none_or(|folders| folders.iter().any(|it| it.join(name).join("_delta_log").exists()))
        };
        let retained = cutoffs.iter().filter_map(|(model, before)| Some((model, (*before)?)));
        let retained: Vec<_> = retained
            .filter(|(model, _)| may_have_table(REWARDS) || may_have_table(&labels_table(model)))
            .collect();
        if retained.is_empty() {
            return OutcomeRetention::default();
        }
        let mut notes = Vec::new();
        let choice = TableChoice::only(retained.iter().map(|(model, _)| *model));
        let copied = self.bring_up_to_date(&choice, &mut notes).await;
        if let Some(note) = notes.first() {
            tracing::warn!(note, "feedback and labels whose predictions cannot be found are kept for now");
        }
        let log = |(model, before): (&String, i64)| (model.clone(), (copied.tables(model), before));
        let settled =
            now.as_unix_micros().saturating_sub(starling_timing::as_micros(shortened(LOGGED_WITHIN)));
        OutcomeRetention {
            tables: retained
                .iter()
                .map(|(model, _)| labels_table(model))
                .chain([REWARDS.to_owned()])
                .collect(),
            logs: retained.into_iter().map(log).collect(),
            complete_until: notes.is_empty().then_some(settled.cast_signed()),
        }
    }
}

/// Erases expired entries from a journal file. Its modification time bounds the time of its entries, and so is
/// preserved.
fn expire_in(segment: &Path, cutoffs: &Cutoffs) -> io::Result<()> {
    let Ok(written) = fs::metadata(segment).and_then(|file| file.modified()) else { return Ok(()) };
    let micros =
        starling_timing::as_micros(written.duration_since(UNIX_EPOCH).unwrap_or_default()).cast_signed();
    let has_expired =
        |model: &String| cutoffs.get(model).copied().flatten().is_some_and(|before| micros < before);
    if !cutoffs.keys().any(has_expired) {
        return Ok(());
    }
    journal::erase(segment, |entry| match &entry.entry {
        Some(Entry::Prediction(logged)) => has_expired(&logged.model),
        Some(Entry::Shadow(logged)) => has_expired(&logged.model),
        Some(Entry::Reward(logged)) => has_expired(&logged.model),
        Some(Entry::Label(logged)) => has_expired(&logged.model),
        Some(Entry::Joined(_)) | None => false,
    })?;
    if segment.exists() { fs::File::open(segment)?.set_modified(written) } else { Ok(()) }
}

fn cutoffs(state: &State, now: WallTime) -> Cutoffs {
    let before = |keep: ManifestDuration| {
        let keep = starling_timing::as_micros(keep.0);
        now.as_unix_micros().saturating_sub(keep).cast_signed()
    };
    captures(state).map(|(model, capture)| (model, capture.keep.map(before))).collect()
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use starling_proto::record::{self, Prediction};

    use super::*;

    #[test]
    fn a_file_that_was_put_aside_keeps_each_entry_for_the_retention_of_its_model() {
        let folder = tempfile::tempdir().unwrap();
        let segment = folder.path().join("0000000001-0000000001.aside");
        let mut content = Vec::new();
        for model in ["brief", "lasting"] {
            let entry = Entry::Prediction(Prediction { model: model.to_owned(), ..Prediction::default() });
            starling_raft::frames::push(&mut content, &record::Entry { entry: Some(entry) }.encode_to_vec());
        }
        fs::write(&segment, content).unwrap();
        fs::File::open(&segment).unwrap().set_modified(UNIX_EPOCH + Duration::from_secs(1)).unwrap();
        let left_after = |lasting| {
            let cutoffs =
                Cutoffs::from([("brief".to_owned(), Some(2_000_000)), ("lasting".to_owned(), lasting)]);
            expire_in(&segment, &cutoffs).unwrap();
            fs::read(&segment).ok().map(|content| journal::read(&content.into()).count())
        };
        assert_eq!([None, Some(500_000), Some(2_000_000)].map(left_after), [Some(1), Some(1), None]);
    }
}
