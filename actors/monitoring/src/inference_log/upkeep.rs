//! Deletes expired rows and merges small files, in this node's tables and in the copies that no query keeps current.
//! Writes, queries and `forget` continue meanwhile.
//!
//! `forget` is the command that erases rows. A model's cutoff is the time before which its rows have expired.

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
use super::node_log::{InferenceLogError, InferenceLogInner, work};
use super::retention::retentions;
use super::stores::Cutoffs;
use super::table_choice::TableChoice;
use super::worker_protocol::{ExpiredRows, LogWork, OutcomeRetention, REWARDS, labels_table};

const TIDY_EVERY: Duration = Duration::from_hours(1);
const RETRY_AFTER: Duration = Duration::from_mins(5);
/// The longest delay between a response and the logging of its prediction, even if a stream job buffers the prediction.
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

    /// Cancels any maintenance that uses copies, and waits for it to end. No new one can begin as long as the caller
    /// holds the inference log's `copying` lock.
    pub(super) async fn release_copies(&self) {
        self.copies_cancel_token.lock().cancel();
        drop(self.using_copies.lock().await);
    }

    async fn run_until_copies_change(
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
            result = work(task) => result.map(drop),
        }
    }
}

impl InferenceLogInner {
    pub(super) async fn run_upkeep(self: Arc<Self>) {
        let mut last_round_end = None::<Instant>;
        let mut distrusts_clock = false;
        loop {
            tokio::time::sleep(self.config.interval).await;
            let state = self.consensus.applied().state;
            let has_failed = self.upkeep.failures.lock().count > 0;
            if retentions(&state).is_empty() {
                *self.upkeep.failures.lock() = Failures::default();
                continue;
            }

            // `shortened` changes a duration only in tests that speed up time.
            let pause = shortened(if has_failed { RETRY_AFTER } else { TIDY_EVERY });

            // A round starts once the pause is over, or earlier if many writes have left small files.
            if last_round_end.is_some_and(|at| at.elapsed() < pause)
                && self.writing.lock().await.commits < COMMITS_MAX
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
            let result = self.tidy(&state, now).await;
            last_round_end = Some(Instant::now());

            let mut failures = self.upkeep.failures.lock();
            *failures = match result {
                Ok(()) => Failures::default(),
                Err(error) => {
                    tracing::warn!(%error, "the tables of the inference log were not maintained; trying again");
                    Failures { count: failures.count.saturating_add(1), last_reason: error.to_string() }
                }
            };
        }
    }

    /// Runs one round of maintenance. Continues after a failed step, and returns the first error.
    async fn tidy(&self, state: &State, now: WallTime) -> Result<(), InferenceLogError> {
        let cutoffs = cutoffs(state, now);
        let tables = self.expire(&cutoffs);
        let tidy_own_tables = |tables, outcomes| LogWork::Tidy { place: self.location(), tables, outcomes };

        let mut cancellation = self.watch_copies().await;
        let mut outcomes = self.outcome_retention(&cutoffs, now).await;
        if cancellation.is_cancelled() {
            // `outcome_retention` updates the copies, which cancels the token if one is replaced. Repeat with a new
            // token.
            cancellation = self.watch_copies().await;
            outcomes = self.outcome_retention(&cutoffs, now).await;
        }

        let mut result = self.delete_leftovers(&cutoffs).await;
        let copies = self.copies()?;

        // The first pass deletes only feedback and labels. They expire with their predictions, so those predictions
        // must still exist to identify them.
        let may_have_expired_outcomes = !outcomes.logs.is_empty();
        if may_have_expired_outcomes {
            let outcomes_only = tidy_own_tables(Vec::new(), outcomes.clone());
            result = result.and(self.upkeep.run_until_copies_change(&cancellation, &outcomes_only).await);
            for copy in &copies {
                result = result.and(self.tidy_copy(copy, &cancellation, Vec::new(), outcomes.clone()).await);
            }
        }

        // The second pass deletes the other expired rows, and merges small files.
        let without_outcomes = tidy_own_tables(tables.clone(), OutcomeRetention::default());
        result = result.and(work(&without_outcomes).await.map(drop));

        for copy in &copies {
            let cancellation = self.watch_copies().await;
            result = result
                .and(self.tidy_copy(copy, &cancellation, tables.clone(), OutcomeRetention::default()).await);
        }

        let _copying = self.copying.lock().await;
        self.retire_empty_copies()?;
        result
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

    /// Maintains the tables of a copy that no query has updated recently. The other tables are skipped: the next query
    /// would replace them, and so would interrupt the maintenance in every round.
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
        // These tables are about to differ from their originals, so the next update must replace them completely.
        mark_tables_changed(copy, &stale)?;
        drop(copying);
        let location = copy.display().to_string();
        self.upkeep
            .run_until_copies_change(cancellation, &LogWork::Tidy { place: location, tables, outcomes })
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

    /// Collects what is needed to find this node's expired feedback and labels. Their predictions may have been served
    /// by any node, so the copies of the affected models' tables are updated first.
    async fn outcome_retention(&self, cutoffs: &Cutoffs, now: WallTime) -> OutcomeRetention {
        // `None` if the tables are in a bucket. Every table is then assumed to exist.
        let folders = self.own_tables().map(|own| [vec![own], self.copies().unwrap_or_default()].concat());
        let may_have_table = |name: &str| {
            folders
                .as_ref()
                .is_none_or(|folders| folders.iter().any(|it| it.join(name).join("_delta_log").exists()))
        };
        let expiring_models = cutoffs.iter().filter_map(|(model, before)| Some((model, (*before)?)));
        let expiring_models: Vec<_> = expiring_models
            .filter(|(model, _)| may_have_table(REWARDS) || may_have_table(&labels_table(model)))
            .collect();
        if expiring_models.is_empty() {
            return OutcomeRetention::default();
        }

        let mut notes = Vec::new();
        let choice = TableChoice::only(expiring_models.iter().map(|(model, _)| *model));
        let copied = self.bring_up_to_date(&choice, &mut notes).await;
        if let Some(note) = notes.first() {
            tracing::warn!(note, "feedback and labels whose predictions cannot be found are kept for now");
        }
        let tables_and_cutoff =
            |(model, before): (&String, i64)| (model.clone(), (copied.tables(model), before));

        // All predictions from before this time have been logged by now.
        let settled =
            now.as_unix_micros().saturating_sub(starling_timing::as_micros(shortened(LOGGED_WITHIN)));
        OutcomeRetention {
            tables: expiring_models
                .iter()
                .map(|(model, _)| labels_table(model))
                .chain([REWARDS.to_owned()])
                .collect(),
            logs: expiring_models.into_iter().map(tables_and_cutoff).collect(),
            complete_until: notes.is_empty().then_some(settled.cast_signed()),
        }
    }
}

/// Erases expired entries from a journal file. No entry is newer than the file's modification time, so that time
/// decides whether they have expired. It is restored afterwards, because later rounds need it too.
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
        // `journal::erase` splits joined entries into single predictions before it calls this closure.
        Some(Entry::Joined(_)) | None => false,
    })?;
    if segment.exists() { fs::File::open(segment)?.set_modified(written) } else { Ok(()) }
}

fn cutoffs(state: &State, now: WallTime) -> Cutoffs {
    let before = |keep: Duration| {
        let keep = starling_timing::as_micros(keep);
        now.as_unix_micros().saturating_sub(keep).cast_signed()
    };
    retentions(state).into_iter().map(|(model, retention)| (model, retention.map(before))).collect()
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use starling_proto::record::{self, Prediction};

    use super::*;

    #[test]
    fn a_quarantined_file_keeps_each_entry_for_the_retention_of_its_model() {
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
