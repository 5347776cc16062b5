//! Tracks which webhook notifications were sent: all up to a log entry, except a few that are still being
//! retried. The leader knows this, the other nodes learn it from the answers to their reports, and every node
//! stores it in files.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use starling_proto::peer::{NodeReportResponse, OwedWebhook};
use starling_raft::atomic_file;
use tokio::sync::watch;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnsentNotification {
    /// Index of the log entry.
    pub index: u64,
    /// Position among the notifications of the entry.
    pub place: u32,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NotifyProgress {
    /// The newest entry whose notifications are all sent or listed in `owed`.
    pub through: u64,
    /// Sorted by log entry.
    pub owed: Vec<UnsentNotification>,
}

/// The progress that this node knows of. It never goes back.
#[derive(Debug)]
pub struct NotifiedMark {
    told: watch::Sender<NotifyProgress>,
    file: PathBuf,
}

impl NotifiedMark {
    /// Reads the progress from this file and the one beside it. If they cannot be read, starts from the first
    /// entry: sending a notification twice is better than never.
    pub fn open(file: &Path) -> Self {
        let read = |file: &Path| std::fs::read_to_string(file).unwrap_or_default();
        let through = read(file).trim().parse().unwrap_or(0);
        let owed = read(&owed_file(file));
        let owed = owed.lines().filter_map(|line| {
            let (index, place) = line.split_once(' ')?;
            Some(UnsentNotification { index: index.parse().ok()?, place: place.parse().ok()? })
        });
        // Later notifications are found in the log.
        let owed = owed.filter(|owed| owed.index <= through).collect();
        Self { told: watch::Sender::new(NotifyProgress { through, owed }), file: file.to_owned() }
    }

    pub fn get(&self) -> NotifyProgress {
        self.told.borrow().clone()
    }

    /// Takes over the new progress, unless it is older than the known one.
    pub fn advance(&self, told: NotifyProgress) {
        self.told.send_if_modified(|known| {
            let is_news = told.through >= known.through && *known != told;
            if is_news {
                *known = told;
            }
            is_news
        });
    }

    /// The part of the answer to a report that tells the progress.
    pub(crate) fn answer(&self) -> NodeReportResponse {
        let NotifyProgress { through: webhooks_told_through, owed } = self.get();
        let owed = owed.into_iter().map(|UnsentNotification { index, place }| OwedWebhook { index, place });
        NodeReportResponse { webhooks_told_through, webhooks_owed: owed.collect(), ..Default::default() }
    }

    /// Takes over the progress from the answer to a report.
    pub(crate) fn learn(&self, answer: &NodeReportResponse) {
        let owed = answer
            .webhooks_owed
            .iter()
            .map(|owed| UnsentNotification { index: owed.index, place: owed.place });
        self.advance(NotifyProgress { through: answer.webhooks_told_through, owed: owed.collect() });
    }

    /// Writes each change to disk, for ever. Notifications that were not written before a crash are sent
    /// again.
    pub async fn persist(self: Arc<Self>) {
        let mut news = self.told.subscribe();
        news.mark_changed();
        while news.changed().await.is_ok() {
            let told = news.borrow_and_update().clone();
            let file = self.file.clone();
            let written = tokio::task::spawn_blocking(move || write(&file, &told)).await;
            if let Err(error) = written.unwrap_or_else(|panic| Err(io::Error::other(panic))) {
                let file = self.file.display();
                tracing::warn!(%error, %file, "how far webhooks were told is not on disk");
            }
        }
    }
}

/// Writes the list first. In the other order, a crash could leave an entry that neither file names, and it
/// would never be sent.
fn write(file: &Path, told: &NotifyProgress) -> io::Result<()> {
    atomic_file::replace(&owed_file(file), |mut file| {
        told.owed.iter().try_for_each(|UnsentNotification { index, place }| writeln!(file, "{index} {place}"))
    })?;
    atomic_file::replace(file, |mut file| write!(file, "{}", told.through))
}

fn owed_file(file: &Path) -> PathBuf {
    file.with_extension("owed")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(through: u64, owed: &[u64]) -> NotifyProgress {
        NotifyProgress {
            through,
            owed: owed.iter().map(|index| UnsentNotification { index: *index, place: 1 }).collect(),
        }
    }

    #[test]
    fn the_mark_only_grows_and_survives_a_restart_with_what_is_owed() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("mark");
        let mark = NotifiedMark::open(&file);
        assert_eq!(mark.get(), NotifyProgress::default());
        mark.advance(told(7, &[3, 7]));
        mark.advance(told(6, &[]));
        assert_eq!(mark.get(), told(7, &[3, 7]));
        write(&file, &mark.get()).unwrap();
        assert_eq!(NotifiedMark::open(&file).get(), told(7, &[3, 7]));
        mark.advance(told(7, &[7]));
        write(&file, &mark.get()).unwrap();
        assert_eq!(NotifiedMark::open(&file).get(), told(7, &[7]));
        std::fs::write(&file, "no number").unwrap();
        assert_eq!(NotifiedMark::open(&file).get(), NotifyProgress::default());
    }

    #[tokio::test]
    async fn what_is_new_reaches_the_disk_by_itself() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("mark");
        let mark = Arc::new(NotifiedMark::open(&file));
        let keeps = tokio::spawn(Arc::clone(&mark).persist());
        mark.advance(told(9, &[4]));
        let written = async {
            while NotifiedMark::open(&file).get() != told(9, &[4]) {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(20), written).await.expect("it must be written");
        keeps.abort();
    }

    #[test]
    fn a_file_of_an_earlier_release_is_read() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("mark");
        std::fs::write(&file, "42").unwrap();
        assert_eq!(NotifiedMark::open(&file).get(), told(42, &[]));
    }
}
