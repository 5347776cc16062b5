//! Flushes a node's journal, the files that buffer its logged predictions, to the Delta tables of the inference log.
//!
//! A journal file is also called a segment. Each write runs in a worker process of its own. A file that keeps failing
//! is quarantined: it is renamed, so that it no longer blocks the later files.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use starling_domain::{CopyStamp, NodeId};
use starling_engine::process::thread_priority::Priority;

use super::node_log::{InferenceLogError, InferenceLogInner, work};
use super::worker_protocol::LogWork;

/// Maximum number of journal files for one worker process. This limits the work to repeat if the process fails.
const SEGMENTS_AT_ONCE: usize = 16;
/// A journal file is quarantined if the process fails this often with that journal file alone.
const TRIES_MAX: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct WriterState {
    /// Number of writes since the tables were last compacted.
    pub(super) commits: u32,
    /// The stamp from before the last complete flush. The tables have everything that was logged by then.
    pub(super) flushed: Option<CopyStamp>,
    /// A journal file that could not be written to the tables, and the number of tries.
    stuck: Option<(PathBuf, u32)>,
}

impl WriterState {
    /// Counts a try, and tells whether it was the last one for this journal file.
    fn count_failed_try(&mut self, segment: &Path) -> bool {
        let tries = match self.stuck.take() {
            Some((stuck, earlier_tries)) if stuck == segment => earlier_tries + 1,
            _ => 1,
        };
        self.stuck = Some((segment.to_owned(), tries));
        tries >= TRIES_MAX
    }
}

impl InferenceLogInner {
    /// At each interval, flushes the journal, has the standing copies updated, and resends erasures that other nodes
    /// have missed. Runs until the node stops.
    pub(super) async fn run_writer(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.config.interval).await;
            if let Err(error) = self.flush_journal(FlushReason::Timer).await {
                tracing::warn!(%error, "predictions wait in the journal; trying again");
            }
            self.standing.is_due.notify_one();
            if let Err(error) = self.send_pending_erasures().await {
                tracing::warn!(%error, "another node still has data that is to be erased; trying again");
            }
        }
    }

    /// After this, the tables contain everything that was served here before the call.
    pub(super) async fn write(&self) -> Result<(), InferenceLogError> {
        self.flush_journal(FlushReason::Read).await
    }

    /// Writes all finished journal files to the tables, or forwards them if this node keeps no tables.
    async fn flush_journal(&self, flush_reason: FlushReason) -> Result<(), InferenceLogError> {
        let mut writing = self.writing.lock().await;
        let stamp = self.next_stamp();
        self.journal.seal().await;
        let mut segments_per_write = if self.forwards_journal() { 1 } else { SEGMENTS_AT_ONCE };
        let mut batch_job_files = self.accepted_batches().await?;

        // Only the files that exist now are due. Under heavy load, new files can appear faster than they are flushed,
        // and this call would then never release the lock.
        let mut due = self.journal.segments()?;
        loop {
            let mut segments = self.journal.segments()?;
            segments.retain(|segment| due.contains(segment));
            segments.truncate(segments_per_write);

            if segments.is_empty() {
                if batch_job_files.is_empty() {
                    writing.flushed = Some(stamp);
                    return Ok(());
                }
                // Continue with the predictions of batch jobs. Their files move into the journal a few at a time,
                // because a full journal would drop the predictions of live requests.
                let next_files =
                    batch_job_files.split_off(batch_job_files.len().saturating_sub(SEGMENTS_AT_ONCE));
                self.journal.adopt(next_files).await?;
                due = self.journal.segments()?;
                continue;
            }

            let written = if self.forwards_journal() {
                self.forward(&segments[0]).await
            } else {
                self.append(self.consensus.node_id(), segments.clone(), flush_reason.priority()).await
            };
            match (written, &segments[..]) {
                (Ok(()), _) => {
                    for segment in segments {
                        fs::remove_file(segment)?;
                    }
                    writing.commits += 1;
                }
                // Several files failed together. Try them one by one, to find out whether one of them is the cause.
                (Err(_), [_, _, ..]) => segments_per_write = 1,
                // A single file was rejected, or crashed the process. It is quarantined after its last try.
                (Err(error @ (InferenceLogError::Mistake(_) | InferenceLogError::Died(_))), [segment])
                    if flush_reason == FlushReason::Timer && writing.count_failed_try(segment) =>
                {
                    self.journal.quarantine(segment, &error)?;
                }
                (Err(error), _) => return Err(error),
            }
        }
    }

    /// Writes a file of another node's journal to the tables of this node.
    pub(super) async fn write_for(&self, node: NodeId, segment: PathBuf) -> Result<(), InferenceLogError> {
        let mut writing = self.writing.lock().await;
        self.check_not_sealed()?;
        writing.commits += 1;
        self.append(node, vec![segment], Priority::Background).await
    }

    /// Writes journal files of `node` to the tables. Safe to repeat: each table remembers the last file that it got
    /// from each node, and skips the files up to that one.
    async fn append(
        &self,
        node: NodeId,
        segments: Vec<PathBuf>,
        priority: Priority,
    ) -> Result<(), InferenceLogError> {
        self.mark_change().await?;
        let cluster = self.consensus.cluster_id().uuid().simple().to_string();
        let writer = format!("starling-{}-{node}", &cluster[..8]);
        work(&LogWork::Write { pieces: segments, writer, place: self.location(), priority }).await.map(drop)
    }
}

/// Why the journal is written to the tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FlushReason {
    /// The periodic flush. Only its failures count towards [`TRIES_MAX`], because repeated queries could otherwise use
    /// up all tries within seconds.
    Timer,
    /// A query, an erasure or a handover needs the rows.
    Read,
}

impl FlushReason {
    fn priority(self) -> Priority {
        match self {
            Self::Timer => Priority::Background,
            Self::Read => Priority::Normal,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::WriterState;

    #[test]
    fn only_a_segment_that_fails_repeatedly_is_quarantined() {
        let mut writing = WriterState::default();
        let one = Path::new("1");
        let other = Path::new("2");
        let tries = [one, one, other, one, one, one].map(|segment| writing.count_failed_try(segment));
        assert_eq!(tries, [false, false, false, false, false, true]);
    }
}
