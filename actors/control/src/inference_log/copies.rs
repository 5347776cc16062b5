//! This node's copies of other nodes' tables. A query updates the copy of each running node from that node, and takes
//! the newest copy of every other node from whichever member has it. So all nodes give the same answer.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use futures::future::join_all;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use starling_domain::{CopyStamp, NodeId, WallTime};
use starling_proto::peer::record_files_response::File;
use starling_proto::peer::{self, RecordFilesResponse, TablesCopy};
use starling_raft::test_speedup::shortened;

use super::node_log::{InferenceLogError, InferenceLogInner};
use super::transfer::{CopyError, Existing, fetch_tables, is_data, listed};

/// Subfolders of the record: a copy for each node, and copies that are still being fetched.
const COPIES: &str = "copies";
const INCOMING: &str = "incoming";
/// File that marks a copy as different from the tables of its node.
const CHANGED: &str = "_changed";
/// File with the boot and the time of a copy's stamp, as two numbers.
const STAMP: &str = "_stamp";
/// File that marks the copy of a removed node as having no rows. Queries and other nodes no longer get to see it.
const EMPTY: &str = "_empty";
/// An empty copy keeps its stamp for this long. Otherwise it would be fetched again from a node that has not yet deleted
/// the same rows.
const EMPTY_KEPT: Duration = Duration::from_hours(24);
/// A copy that was taken for a handover is kept for this long, until the Raft log says that its node is leaving.
const CUSTODY: Duration = Duration::from_mins(10);

pub(super) type Stamps = BTreeMap<NodeId, CopyStamp>;

impl InferenceLogInner {
    /// Brings all copies up to date. Returns their paths, and the number of predictions that the other nodes could not
    /// log.
    pub(super) async fn copy_others(&self, notes: &mut Vec<String>) -> (Vec<String>, u64) {
        let (heard, silent) = self.others();
        notes.extend(silent.values().map(|problem| format!("{problem}: what is new there is missing")));
        let copy = |node: NodeId| async move { (node, self.update_copy(node).await) };
        // Non-voting nodes have no files to copy, but the call makes them pass on their journals. This node
        // may be the receiver, so it must hold no lock meanwhile.
        let (non_voting, ordinary) = self.non_voting_first(heard);
        let mut results = join_all(non_voting.into_iter().map(copy)).await;
        let _transferring = self.transferring.lock().await;
        let copying = self.copying.lock().await;
        results.extend(join_all(ordinary.into_iter().map(copy)).await);
        drop(copying);
        let (mut missing, mut offers) = (0, BTreeMap::new());
        for (node, copied) in results {
            match copied {
                Ok(listing) => {
                    missing += listing.missing;
                    offers.insert(node, stamps_from_wire(&listing.copies));
                }
                Err(error) => notes.push(format!("what is new on node {node} is missing: {error}")),
            }
        }
        if self.config.place.is_some() {
            return (Vec::new(), missing);
        }
        for (node, (stamp, holder)) in newest(&offers) {
            if let Err(error) = self.adopt(holder, node, stamp).await {
                notes.push(format!("rows of node {node} are missing, because they cannot be copied from node {holder}: {error}"));
            }
        }
        let copies = self.copies().unwrap_or_else(|error| {
            notes.push(format!("the rows of other nodes are missing: {error}"));
            Vec::new()
        });
        (copies.iter().map(|copy| copy.display().to_string()).collect(), missing)
    }

    /// Updates the copy of a node from that node. For an ordinary node, the caller must hold `transferring` and
    /// `copying`.
    pub(super) async fn update_copy(&self, node: NodeId) -> Result<RecordFilesResponse, CopyError> {
        let copy = self.copy_of(node);
        if copy.join(CHANGED).exists() {
            self.upkeep.release_copies().await;
            let (incoming, listing) = self.fetch_aside(node, node).await?;
            replace(&copy, &incoming)?;
            return Ok(listing);
        }
        let listing = fetch_tables(&self.peers, (node, node), &copy, Existing::Earlier, STAMP).await?;
        write_stamp(&copy, &listing)?;
        Ok(listing)
    }

    /// Replaces the copy of `node` by that of `holder`, if that is newer. The caller must hold `transferring` alone:
    /// the holder may be doing the same in the other direction.
    pub(super) async fn adopt(
        &self,
        holder: NodeId,
        node: NodeId,
        offered: CopyStamp,
    ) -> Result<(), CopyError> {
        if node == self.consensus.node_id() || self.stamp_of(node) >= Some(offered) {
            return Ok(());
        }
        let (incoming, listing) = self.fetch_aside(holder, node).await?;
        if self.stamp_of(node) < listing.stamp.map(stamp_from_wire) {
            let (_writing, _copying) = (self.writing.lock().await, self.copying.lock().await);
            self.upkeep.release_copies().await;
            return Ok(replace(&self.copy_of(node), &incoming)?);
        }
        Ok(fs::remove_dir_all(incoming)?)
    }

    /// Fetches tables into a folder beside the copies, and syncs it. Data files that the present copy has are linked.
    async fn fetch_aside(
        &self,
        holder: NodeId,
        node: NodeId,
    ) -> Result<(PathBuf, RecordFilesResponse), CopyError> {
        let (copy, incoming) = (self.copy_of(node), self.folder.join(INCOMING).join(node.to_string()));
        fs::create_dir_all(&incoming)?;
        for path in listed(&copy)?.into_keys().filter(|path| is_data(path)) {
            let link = incoming.join(&path);
            fs::create_dir_all(link.parent().unwrap_or(&incoming))?;
            // A file that cannot be linked is fetched.
            let _ = fs::hard_link(copy.join(path), link);
        }
        let listing = fetch_tables(&self.peers, (holder, node), &incoming, Existing::Diverged, "").await?;
        write_stamp(&incoming, &listing)?;
        sync_all(incoming.clone()).await?;
        Ok((incoming, listing))
    }

    /// Lists this node's tables, with everything that it has answered until now.
    pub(super) async fn list_own_tables(&self) -> Result<RecordFilesResponse, InferenceLogError> {
        let stamp = self.next_stamp();
        self.write().await?;
        let _writing = self.writing.lock().await;
        let tables = self.own_tables();
        Ok(RecordFilesResponse {
            files: tables.as_deref().map(files_of).transpose()?.unwrap_or_default(),
            missing: self.missing(),
            stamp: tables.filter(|_| !self.forwards_journal()).map(|_| stamp_to_wire(stamp)),
            copies: stamps_to_wire(&self.kept_copies()?),
        })
    }

    pub(super) async fn list_copy(&self, node: NodeId) -> Result<RecordFilesResponse, InferenceLogError> {
        let _writing = self.writing.lock().await;
        self.upkeep.release_copies().await;
        let gone = || InferenceLogError::Failed(format!("its copy of node {node} is gone"));
        let stamp = Some(stamp_to_wire(self.stamp_of(node).ok_or_else(gone)?));
        Ok(RecordFilesResponse {
            files: files_of(&self.copy_of(node))?,
            stamp,
            ..RecordFilesResponse::default()
        })
    }

    /// Returns a stamp for this moment. It is later than all earlier ones, even if the clock goes back.
    pub(super) fn next_stamp(&self) -> CopyStamp {
        let now =
            starling_timing::as_micros(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default());
        self.stamped_micros.fetch_max(now, Ordering::SeqCst);
        let at = WallTime::from_unix_micros(self.stamped_micros.fetch_add(1, Ordering::SeqCst));
        CopyStamp { boot: self.consensus.boot(), at }
    }

    pub(super) fn copy_of(&self, node: NodeId) -> PathBuf {
        self.folder.join(COPIES).join(node.to_string())
    }

    /// `None` if there is no copy of the node. A copy without a stamp is the oldest.
    pub(super) fn stamp_of(&self, node: NodeId) -> Option<CopyStamp> {
        let copy = self.copy_of(node);
        copy.exists().then(|| read_stamp(&copy).unwrap_or_default())
    }

    /// Returns the copies of other nodes' tables on this node.
    pub(super) fn copies(&self) -> io::Result<Vec<PathBuf>> {
        Ok(self.folders_of_copies()?.into_iter().filter(|copy| !copy.join(EMPTY).exists()).collect())
    }

    /// Marks the copies of removed nodes whose rows have all expired, and deletes them later. The caller must hold
    /// `copying`.
    pub(super) fn retire_empty_copies(&self) -> io::Result<()> {
        let state = &self.consensus.applied().state;
        let is_removed = |copy: &PathBuf| node_of(copy).is_some_and(|node| state.members.get(node).is_none());
        for copy in self.folders_of_copies()?.into_iter().filter(is_removed) {
            let now = starling_timing::since_epoch().as_secs();
            match fs::read_to_string(copy.join(EMPTY)).map(|since| since.parse::<u64>().unwrap_or_default()) {
                Ok(since) if now.saturating_sub(since) >= shortened(EMPTY_KEPT).as_secs() => {
                    fs::remove_dir_all(copy)?
                }
                Err(_) if !listed(&copy)?.keys().any(|path| is_data(path)) => {
                    fs::write(copy.join(EMPTY), now.to_string())?
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn folders_of_copies(&self) -> io::Result<Vec<PathBuf>> {
        match fs::read_dir(self.folder.join(COPIES)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            copies => copies?.map(|copy| Ok(copy?.path())).collect(),
        }
    }

    /// Returns the copies that no query keeps current: those of removed nodes, and those that were last updated
    /// longer ago than `age`.
    pub(super) fn unused_copies(&self, age: Duration) -> io::Result<Vec<PathBuf>> {
        let state = &self.consensus.applied().state;
        let is_member = |copy: &Path| node_of(copy).is_some_and(|node| state.members.get(node).is_some());
        let (now, age) = (starling_timing::unix_micros(), starling_timing::as_micros(age));
        let is_recent =
            |copy: &Path| read_stamp(copy).is_some_and(|stamp| stamp.at.as_unix_micros().abs_diff(now) < age);
        Ok(self.copies()?.into_iter().filter(|copy| !(is_member(copy) && is_recent(copy))).collect())
    }

    /// Returns the copies that may be, or may soon be, all that is left of their nodes.
    pub(super) fn kept_copies(&self) -> io::Result<Stamps> {
        let (state, health) = (self.consensus.applied().state, self.peers.health().borrow().clone());
        let (heard, _) = self.others();
        let mut custody = self.custody.lock();
        custody.retain(|_, since| since.elapsed() < CUSTODY);
        let is_kept = |node: &NodeId| {
            !heard.contains(node)
                || custody.contains_key(node)
                || health.stopping.contains(node)
                || state.members.handovers.stamp(*node).is_some()
                || state.members.get(*node).is_some_and(|member| member.draining)
        };
        let nodes = self.copies()?.into_iter().filter_map(|copy| node_of(&copy)).filter(is_kept);
        Ok(nodes.filter_map(|node| Some((node, self.stamp_of(node)?))).collect())
    }

    pub(super) fn keep_copy_of(&self, node: NodeId) {
        self.custody.lock().insert(node, Instant::now());
    }

    /// Deletes the copies that the next query makes again. The caller must hold `copying`.
    pub(super) async fn drop_replaceable_copies(&self) -> io::Result<()> {
        let kept = self.kept_copies()?;
        for copy in self.copies()? {
            if node_of(&copy).is_some_and(|node| !kept.contains_key(&node)) {
                self.upkeep.release_copies().await;
                fs::remove_dir_all(copy)?;
            }
        }
        Ok(())
    }

    /// Deletes the files of interrupted transfers. The caller must hold `transferring`.
    pub(super) fn drop_incoming(&self) -> io::Result<()> {
        match fs::remove_dir_all(self.folder.join(INCOMING)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}

/// Marks a copy as changed, so that its Delta log is fetched again if its node comes back.
pub(super) fn mark_changed(copy: &Path) -> io::Result<()> {
    fs::write(copy.join(CHANGED), [])
}

/// For each node that has not answered itself: the newest stamp that is offered, and its holder.
fn newest(offers: &BTreeMap<NodeId, Stamps>) -> BTreeMap<NodeId, (CopyStamp, NodeId)> {
    let mut newest = BTreeMap::new();
    for (holder, stamps) in offers {
        for (node, stamp) in stamps.iter().filter(|(node, _)| !offers.contains_key(node)) {
            let best = newest.entry(*node).or_insert((*stamp, *holder));
            if *stamp > best.0 {
                *best = (*stamp, *holder);
            }
        }
    }
    newest
}

fn node_of(copy: &Path) -> Option<NodeId> {
    copy.file_name()?.to_str()?.parse().ok().map(NodeId::new)
}

/// Retention may commit meanwhile. So data files are listed after the commits that name them, and unfinished files not
/// at all.
fn files_of(tables: &Path) -> io::Result<Vec<File>> {
    let is_whole = |path: &str| path != STAMP && !path.contains('#') && !path.ends_with(".tmp");
    let mut files = listed(tables)?;
    files.retain(|path, _| !is_data(path));
    files.extend(listed(tables)?.into_iter().filter(|(path, _)| is_data(path)));
    let files = files.into_iter().filter(|(path, _)| is_whole(path));
    Ok(files.map(|(path, size_bytes)| File { path, size_bytes }).collect())
}

/// Puts `new` in the place of `copy`. Queries that are running never find the folder missing, unless the file system
/// cannot exchange folders.
fn replace(copy: &Path, new: &Path) -> io::Result<()> {
    if renameat_with(CWD, new, CWD, copy, RenameFlags::EXCHANGE).is_ok() {
        return fs::remove_dir_all(new);
    }
    fs::create_dir_all(copy)?;
    fs::remove_dir_all(copy)?;
    fs::rename(new, copy)
}

/// Makes a folder durable, with all that is below it and with its own name.
pub(super) async fn sync_all(folder: PathBuf) -> io::Result<()> {
    let sync = move || {
        let files = listed(&folder)?;
        let below = files.keys().flat_map(|path| Path::new(path).ancestors()).map(|path| folder.join(path));
        let above = folder.ancestors().skip(1).take(2).map(Path::to_owned);
        let paths = std::collections::BTreeSet::from_iter(below.chain(above));
        paths.into_iter().try_for_each(|path| match fs::File::open(path) {
            // Retention has deleted it meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            opened => opened?.sync_all(),
        })
    };
    tokio::task::spawn_blocking(sync).await.map_err(io::Error::other)?
}

fn write_stamp(copy: &Path, listing: &RecordFilesResponse) -> io::Result<()> {
    let Some(peer::CopyStamp { boot, unix_us }) = listing.stamp else { return Ok(()) };
    let aside = copy.join(STAMP).with_extension("part");
    fs::create_dir_all(copy)?;
    fs::write(&aside, format!("{boot} {unix_us}"))?;
    fs::rename(aside, copy.join(STAMP))
}

fn read_stamp(copy: &Path) -> Option<CopyStamp> {
    let text = fs::read_to_string(copy.join(STAMP)).ok()?;
    let (boot, unix_us) = text.split_once(' ')?;
    Some(stamp_from_wire(peer::CopyStamp { boot: boot.parse().ok()?, unix_us: unix_us.parse().ok()? }))
}

fn stamp_to_wire(stamp: CopyStamp) -> peer::CopyStamp {
    peer::CopyStamp { boot: stamp.boot, unix_us: stamp.at.as_unix_micros() }
}

fn stamp_from_wire(stamp: peer::CopyStamp) -> CopyStamp {
    CopyStamp { boot: stamp.boot, at: WallTime::from_unix_micros(stamp.unix_us) }
}

pub(super) fn stamps_to_wire(stamps: &Stamps) -> Vec<TablesCopy> {
    stamps
        .iter()
        .map(|(node, stamp)| TablesCopy { node_id: node.get(), stamp: Some(stamp_to_wire(*stamp)) })
        .collect()
}

pub(super) fn stamps_from_wire(copies: &[TablesCopy]) -> Stamps {
    let read =
        |copy: &TablesCopy| (NodeId::new(copy.node_id), stamp_from_wire(copy.stamp.unwrap_or_default()));
    copies.iter().map(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_boot_is_newer_than_a_later_time_and_running_nodes_are_not_taken_from_others() {
        let stamp = |boot, at| CopyStamp { boot, at: WallTime::from_unix_micros(at) };
        let [a, b, gone, old] = [1, 2, 8, 9].map(NodeId::new);
        let offers = BTreeMap::from([
            (a, Stamps::from([(gone, stamp(1, 900)), (old, CopyStamp::default()), (b, stamp(7, 7))])),
            (b, Stamps::from([(gone, stamp(2, 100))])),
        ]);
        assert_eq!(
            newest(&offers),
            BTreeMap::from([(gone, (stamp(2, 100), b)), (old, (CopyStamp::default(), a))])
        );
    }

    #[test]
    fn a_copy_is_replaced_as_a_whole() {
        let folder = tempfile::tempdir().unwrap();
        let (copy, new) = (folder.path().join("copies/7"), folder.path().join("new"));
        for name in ["first", "second"] {
            fs::create_dir(&new).unwrap();
            fs::write(new.join(name), []).unwrap();
            replace(&copy, &new).unwrap();
            assert_eq!(
                Vec::from_iter(listed(folder.path()).unwrap().into_keys()),
                [format!("copies/7/{name}")]
            );
        }
    }
}
