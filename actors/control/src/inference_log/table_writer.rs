//! Flushes a node's journal, the files that buffer its logged predictions, to the Delta tables of the inference log.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use starling_domain::NodeId;
use starling_engine::thread_priority::Priority;

use super::node_log::{InferenceLogError, InferenceLogInner, work};
use super::worker_protocol::LogWork;

/// Maximum number of journal files for one process. If a process fails, only its own journal files are
/// repeated.
const SEGMENTS_AT_ONCE: usize = 16;
/// A journal file is quarantined if the process fails this often with that journal file alone.
const TRIES_MAX: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct WriterState {
    /// Number of writes since the tables were last compacted.
    pub(super) commits: u32,
    /// A journal file that could not be written to the tables, and the number of tries.
    stuck: Option<(PathBuf, u32)>,
}

impl WriterState {
    /// Counts a try, and tells whether it was the last one for this journal file.
    fn count_failed_try(&mut self, segment: &Path) -> bool {
        let tries = self.stuck.take().filter(|(stuck, _)| stuck == segment).map_or(0, |(_, tries)| tries) + 1;
        self.stuck = Some((segment.to_owned(), tries));
        tries >= TRIES_MAX
    }
}

impl InferenceLogInner {
    pub(super) async fn run_writer(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.config.interval).await;
            if let Err(error) = self.flush_journal(FlushReason::Timer).await {
                tracing::warn!(%error, "predictions wait in the journal; trying again");
            }
            if let Err(error) = self.send_pending_erasures().await {
                tracing::warn!(%error, "another node still has data that is to be erased; trying again");
            }
            if let Err(error) = self.copy_while_draining().await {
                tracing::warn!(%error, "this draining node has the only copy of some logged rows; trying again");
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
        self.journal.seal().await;
        let mut batch_size = if self.forwards_journal() { 1 } else { SEGMENTS_AT_ONCE };
        let mut batches = self.accepted_batches().await?;
        // In a spike, the journal can grow faster than it is written. Later files wait, so that others get the lock.
        let mut due = self.journal.segments()?;
        loop {
            let mut segments = self.journal.segments()?;
            segments.retain(|segment| due.contains(segment));
            segments.truncate(batch_size);
            if segments.is_empty() {
                if batches.is_empty() {
                    return Ok(());
                }
                // A few files at a time, because a full journal would refuse the predictions of requests.
                self.journal.adopt(batches.split_off(batches.len().saturating_sub(SEGMENTS_AT_ONCE))).await?;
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
                // Either one of the journal files or the disk is the cause, so the journal files are tried
                // one by one.
                (Err(_), [_, _, ..]) => batch_size = 1,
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

    /// The tables remember the last file of each node, and skip those that they have.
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
    /// Only these failures count as tries of a journal file, because queries may repeat within seconds.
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
    fn only_what_fails_again_and_again_is_put_aside() {
        let mut writing = WriterState::default();
        let one = Path::new("1");
        let other = Path::new("2");
        let tries = [one, one, other, one, one, one].map(|segment| writing.count_failed_try(segment));
        assert_eq!(tries, [false, false, false, false, false, true]);
    }
}
