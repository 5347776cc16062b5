//! This node's copies of the inference log tables of other nodes.
//!
//! Before a query runs, the tables that it reads are brought up to date. A running node's tables are fetched from that
//! node. Those of an unreachable or removed node are fetched from the member with the newest copy, so that a query
//! gives the same result on every node. The member from which tables are fetched is called their holder.
//!
//! A stamp says how recent a copy is: it is the boot number and time of the original node's last flush. In a
//! handover, a leaving node has its tables copied one last time. An ordinary node is one that was not started as
//! non-voting. The locks are always taken in the order `transferring`, `writing`, `copying`.

pub(crate) mod copy_space;
pub(crate) mod copy_stamps;
mod disk_mark;
mod divergence;
pub(crate) mod foreign_tables;
pub(crate) mod handover;
pub(crate) mod restored_disk;
pub(crate) mod standing;
pub(crate) mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use futures::future::join_all;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use starling_domain::{CopyStamp, NodeId, WallTime};
use starling_proto::peer::record_files_response::File;
use starling_proto::peer::{RecordFilesResponse, TablesCopy};
use starling_raft::test_speedup::shortened;

use self::copy_space::Spare;
use self::copy_stamps::{
    Stamps, TableStamps, for_absent_nodes, stamp_to_wire, stamps_from_wire, stamps_to_wire,
};
use self::disk_mark::OWNER;
use self::transfer::{CopyError, Existing, fetch_tables, is_data, listed};
use super::node_log::{InferenceLogError, InferenceLogInner, add_models_with_tables, table};
use super::peers::list_copies;
use super::table_choice::{TableChoice, table_of};
use super::worker_protocol::labels_table;

/// Subfolders of the inference log: a copy for each node, and copies that are still being fetched.
const COPIES: &str = "copies";
const INCOMING: &str = "incoming";
/// File that marks a copy as having diverged from the original tables, for example through an erasure. Diverged tables
/// have to be replaced instead of updated. The file lists the exceptions: the tables that have not diverged.
const CHANGED: &str = "_changed";
/// File with a copy's [`TableStamps`].
const STAMP: &str = "_stamp";
/// File that marks a standing copy: one that this node updates at each interval, as the custodian of its node.
const STANDING: &str = "_standing";
/// The files of a copy that the original tables do not have.
const MARKERS: [&str; 4] = [STAMP, CHANGED, OWNER, STANDING];
/// File that marks the copy of a removed node as having no rows. Queries and other nodes no longer get to see it.
const EMPTY: &str = "_empty";
/// An empty copy keeps its stamp for this long. Otherwise it would be fetched again from a node that has not yet
/// deleted the same rows.
const EMPTY_COPY_TTL: Duration = Duration::from_hours(24);
/// A copy that was taken for a handover is kept for this long, until the Raft log says that its node is leaving.
const HANDOVER_COPY_TTL: Duration = Duration::from_mins(10);
const DELETE_TRIES_MAX: usize = 10;

/// The result of bringing the copies up to date.
#[derive(Default)]
pub(super) struct CopyReport {
    /// The folders or URLs under which the tables of each node are found.
    pub locations: Vec<String>,
    /// The number of predictions that the other nodes could not log.
    pub missing: u64,
    /// The models that other nodes have a table for, including tables that were not chosen for copying.
    pub models: BTreeSet<String>,
    /// The value of the counter of deleted copies after the update. If it has grown by the end of the query, the query
    /// may have missed rows.
    pub deleted_before: u64,
}

impl CopyReport {
    /// The paths of a table on all nodes.
    pub(super) fn tables(&self, name: &str) -> Vec<String> {
        self.locations.iter().map(|location| table(location, name)).collect()
    }
}

impl InferenceLogInner {
    /// Brings the chosen tables of all copies up to date. Adds warnings about missing rows to `notes`.
    pub(super) async fn copy_others(&self, choice: &TableChoice, notes: &mut Vec<String>) -> CopyReport {
        let (reachable, unreachable_nodes) = self.others();
        notes.extend(
            unreachable_nodes
                .values()
                .map(|problem| format!("{problem}: some or all of its rows are missing")),
        );
        let copy = |node: NodeId| async move { (node, self.update_copy(node, choice).await) };

        // Non-voting nodes have no files to copy, but the call makes them forward their buffered predictions.
        // This node may be the receiver, so it must hold no lock meanwhile.
        let (non_voting, ordinary) = self.non_voting_first(reachable);
        let mut results = join_all(non_voting.into_iter().map(copy)).await;
        let _transferring = self.transferring.lock().await;
        let copying = self.copying.lock().await;
        results.extend(join_all(ordinary.into_iter().map(copy)).await);
        let mut copied = CopyReport {
            deleted_before: self.deleted_copies.load(Ordering::SeqCst),
            ..CopyReport::default()
        };
        drop(copying);

        // For each node that has responded, the stamps of the copies that it holds of third nodes.
        let mut offers = BTreeMap::new();
        for (node, listing) in results {
            match listing {
                Ok(listing) => {
                    copied.missing += listing.missing;
                    copied.models.extend(listing.models);
                    offers.insert(node, stamps_from_wire(&listing.copies));
                }
                Err(error) => notes.push(format!("some or all rows of node {node} are missing: {error}")),
            }
        }

        // With a configured location, the tables are in shared storage, so there are no copies to read.
        if self.config.location.is_some() {
            return copied;
        }

        // The tables of nodes that did not respond are taken from the copies of other members.
        let mut failures = Vec::new();
        for (holder, node, offered) in for_absent_nodes(&offers) {
            if let Err(error) = self.adopt(holder, node, offered, choice).await {
                failures.push((holder, node, offered, error));
            }
        }

        for (holder, node, offered, error) in failures {
            // Report the failure only if no other member has supplied equally recent tables in the meantime.
            if offered.newer_than(&self.stamps_of(node).unwrap_or_default(), choice).is_some() {
                notes.push(format!("rows of node {node} are missing, because they cannot be copied from node {holder}: {error}"));
            }
        }

        let copies = self.copies().unwrap_or_else(|error| {
            notes.push(format!("the rows of other nodes are missing: {error}"));
            Vec::new()
        });
        CopyReport { locations: copies.iter().map(|copy| copy.display().to_string()).collect(), ..copied }
    }

    /// Updates the chosen tables in the copy of a node from that node. For an ordinary node, the caller must hold
    /// `transferring` and `copying`.
    pub(super) async fn update_copy(
        &self,
        node: NodeId,
        choice: &TableChoice,
    ) -> Result<RecordFilesResponse, CopyError> {
        let copy = self.copy_of(node);
        let stamps = self.stamps_of(node).unwrap_or_default();
        let holder = node;
        let listing = if let Some(unchanged) = read_change_marker(&copy, choice)? {
            // The copy has diverged. Stop any maintenance that uses it, and replace all chosen tables.
            self.upkeep.release_copies().await;
            let (incoming, listing) = self.fetch_to_temp(holder, node, &copy, choice).await?;
            let always_newer = |_: &str| true;
            replace_tables(&copy, &incoming, choice, always_newer)?;
            match choice {
                TableChoice::All => fs::remove_file(copy.join(CHANGED))?,
                TableChoice::Only(tables) => mark_changed_except(&copy, unchanged.union(tables))?,
            }
            listing
        } else {
            // The copy is just an earlier state of the original, so it is updated in its own folder.
            let existing = Existing::Earlier(&stamps);
            fetch_tables(&self.peers, holder, node, &copy, choice, existing, &MARKERS).await?
        };

        self.stamp_from_listing(node, stamps, &listing, choice)?;
        Ok(listing)
    }

    /// Records that the chosen tables in the copy of `node`, which had `stamps`, now are those of `listing`.
    fn stamp_from_listing(
        &self,
        node: NodeId,
        mut stamps: TableStamps,
        listing: &RecordFilesResponse,
        choice: &TableChoice,
    ) -> io::Result<()> {
        let Some(listed) = TableStamps::from_listing(listing) else { return Ok(()) };
        let copy = self.copy_of(node);
        // Drop the stamps of tables that no longer exist, so that those of deleted models do not pile up.
        stamps.retain(|table| copy.join(table).exists());
        stamps.merge(&listed.part(choice));
        self.stamp_copy(node, &stamps)
    }

    /// Fetches the chosen tables of `node` from `holder` that are newer there. The caller must hold `transferring`
    /// and no other lock. The holder may be fetching from this node at the same time, which could otherwise deadlock.
    pub(super) async fn adopt(
        &self,
        holder: NodeId,
        node: NodeId,
        offered: &TableStamps,
        choice: &TableChoice,
    ) -> Result<(), CopyError> {
        let wanted = offered.newer_than(&self.stamps_of(node).unwrap_or_default(), choice);
        let Some(choice) = wanted else { return Ok(()) };
        if node == self.consensus.node_id() {
            return Ok(());
        }
        self.fetch_and_install(holder, node, &choice).await
    }

    /// Fetches the chosen tables of `node` from `holder`, and installs the newer ones in this node's copy. The caller
    /// must hold `transferring` and no other lock.
    pub(super) async fn fetch_and_install(
        &self,
        holder: NodeId,
        node: NodeId,
        choice: &TableChoice,
    ) -> Result<(), CopyError> {
        let (incoming, listing) = self.fetch_to_temp(holder, node, &self.copy_of(node), choice).await?;
        let fetched = TableStamps::from_listing(&listing).unwrap_or_default().part(choice);
        let _writing = self.writing.lock().await;
        let _copying = self.copying.lock().await;
        self.upkeep.release_copies().await;
        Ok(self.install(node, &incoming, choice, &fetched)?)
    }

    /// Moves each chosen table from the folder `incoming` into the copy of `node`, if its stamp in `fetched` is newer
    /// than that of the copy. Then deletes `incoming`.
    pub(super) fn install(
        &self,
        node: NodeId,
        incoming: &Path,
        choice: &TableChoice,
        fetched: &TableStamps,
    ) -> io::Result<()> {
        let copy = self.copy_of(node);
        let mut stamps = self.stamps_of(node).unwrap_or_default();
        fs::create_dir_all(&copy)?;
        // The holder's retention and erasures may have changed these tables.
        mark_changed(&copy)?;
        replace_tables(&copy, incoming, choice, |table| fetched.get(table) > stamps.get(table))?;
        ignore_not_found(fs::remove_file(copy.join(EMPTY)))?;
        stamps.merge(fetched);
        self.stamp_copy(node, &stamps)
    }

    /// Writes a copy's stamps and, if it is missing, the `OWNER` file that says whose tables these are.
    fn stamp_copy(&self, node: NodeId, stamps: &TableStamps) -> io::Result<()> {
        let copy = self.copy_of(node);
        if !copy.join(OWNER).exists() {
            self.mark_of(node, CopyStamp::default()).write(&copy.join(OWNER))?;
        }
        write_stamps(&copy, stamps)
    }

    /// Fetches tables into a temporary folder next to the copies, and syncs it. Data files that are already in
    /// `existing_copy` are hard-linked instead of downloaded.
    pub(super) async fn fetch_to_temp(
        &self,
        holder: NodeId,
        node: NodeId,
        existing_copy: &Path,
        choice: &TableChoice,
    ) -> Result<(PathBuf, RecordFilesResponse), CopyError> {
        let incoming = self.link_into_temp(node, existing_copy, choice)?;
        let listing =
            fetch_tables(&self.peers, holder, node, &incoming, choice, Existing::Diverged, &[]).await?;
        sync_all(incoming.clone()).await?;
        Ok((incoming, listing))
    }

    /// Returns the temporary folder for the tables of `node`, with links to the data files of `existing_copy`.
    fn link_into_temp(
        &self,
        node: NodeId,
        existing_copy: &Path,
        choice: &TableChoice,
    ) -> io::Result<PathBuf> {
        let incoming = self.folder.join(INCOMING).join(node.to_string());
        fs::create_dir_all(&incoming)?;
        for path in listed(existing_copy, choice)?.into_keys().filter(|path| is_data(path)) {
            let link = incoming.join(&path);
            fs::create_dir_all(link.parent().unwrap_or(&incoming))?;
            // A file that cannot be linked is fetched.
            let _ = fs::hard_link(existing_copy.join(path), link);
        }
        Ok(incoming)
    }

    /// Lists this node's chosen tables, with the stamp of its last flush.
    pub(super) async fn list_own_tables(
        &self,
        choice: &TableChoice,
    ) -> Result<RecordFilesResponse, InferenceLogError> {
        let writing = self.writing.lock().await;
        let unflushed =
            || InferenceLogError::Failed("no flush has succeeded since the node started".to_owned());
        let stamp = writing.flushed.ok_or_else(unflushed)?;
        let tables = self.own_tables();
        let mut copies = self.kept_copies()?;
        copies.values_mut().for_each(|stamps| stamps.retain(|table| choice.has(table)));
        // If only some tables are chosen, these folders are searched so that the response can still name all models.
        let locations = tables.iter().cloned().chain(copies.keys().map(|node| self.copy_of(*node)));
        let locations = if *choice == TableChoice::All { Vec::new() } else { locations.collect() };
        Ok(RecordFilesResponse {
            files: tables.as_deref().map(|it| files_of(it, choice)).transpose()?.unwrap_or_default(),
            models: Vec::from_iter(add_models_with_tables(BTreeSet::new(), locations.iter())?),
            missing: self.missing(),
            stamp: (tables.is_some() && !self.forwards_journal()).then(|| stamp_to_wire(stamp)),
            copies: stamps_to_wire(&copies),
            ..RecordFilesResponse::default()
        })
    }

    pub(super) async fn list_copy(
        &self,
        node: NodeId,
        choice: &TableChoice,
    ) -> Result<RecordFilesResponse, InferenceLogError> {
        let _writing = self.writing.lock().await;
        self.upkeep.release_copies().await;
        let gone = || InferenceLogError::Failed(format!("its copy of node {node} is gone"));
        let mut stamps = self.stamps_of(node).ok_or_else(gone)?;
        stamps.retain(|table| choice.has(table));
        let TablesCopy { stamp, newer_tables, .. } = stamps.to_wire(node);
        let files = files_of(&self.copy_of(node), choice)?;
        Ok(RecordFilesResponse { files, stamp, newer_tables, ..RecordFilesResponse::default() })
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

    /// `None` if there is no copy of the node.
    pub(super) fn stamps_of(&self, node: NodeId) -> Option<TableStamps> {
        let copy = self.copy_of(node);
        copy.exists().then(|| read_stamps(&copy))
    }

    /// Returns the copies of other nodes' tables on this node.
    pub(super) fn copies(&self) -> io::Result<Vec<PathBuf>> {
        // An operator may have moved another node's `copies` folder here, which can include a copy of this very node.
        // That one is skipped, so that no row is read twice.
        let is_queryable =
            |copy: &PathBuf| node_of(copy) != Some(self.consensus.node_id()) && !copy.join(EMPTY).exists();
        Ok(self.folders_of_copies()?.into_iter().filter(is_queryable).collect())
    }

    /// Marks the copies of removed nodes whose rows have all expired, and deletes them later. The caller must hold
    /// `copying`.
    pub(super) fn retire_empty_copies(&self) -> io::Result<()> {
        let state = &self.consensus.applied().state;
        let is_removed = |copy: &PathBuf| node_of(copy).is_some_and(|node| state.members.get(node).is_none());
        for copy in self.folders_of_copies()?.into_iter().filter(is_removed) {
            let now = starling_timing::since_epoch().as_secs();
            // The marker holds the time at which the copy was found empty, so a read error means that it is not marked
            // yet. `shortened` only has an effect in tests.
            match fs::read_to_string(copy.join(EMPTY)).map(|since| since.parse::<u64>().unwrap_or_default()) {
                Ok(since) if now.saturating_sub(since) >= shortened(EMPTY_COPY_TTL).as_secs() => {
                    fs::remove_dir_all(copy)?
                }
                Err(_) if !listed(&copy, &TableChoice::All)?.keys().any(|path| is_data(path)) => {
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

    /// Returns the tables of a copy that no query keeps current: all those of a removed node, and otherwise those that
    /// were last updated longer ago than `age`.
    pub(super) fn stale_tables(&self, copy: &Path, age: Duration) -> io::Result<BTreeSet<String>> {
        let mut tables = tables_in(copy, &TableChoice::All)?;
        if node_of(copy).is_some_and(|node| self.consensus.applied().state.members.get(node).is_some()) {
            let stamps = read_stamps(copy);
            let now = starling_timing::unix_micros();
            // The node's own retention reaches a standing copy with each update.
            let age = if self.is_standing(copy) { age.max(self.config.interval * 3) } else { age };
            let age = starling_timing::as_micros(age);
            tables.retain(|table| stamps.get(table).at.as_unix_micros().abs_diff(now) >= age);
        }
        Ok(tables)
    }

    pub(super) fn all_stamps(&self) -> io::Result<Stamps> {
        let nodes = self.copies()?.into_iter().filter_map(|copy| node_of(&copy));
        Ok(nodes.filter_map(|node| Some((node, self.stamps_of(node)?))).collect())
    }

    /// Returns the copies that must not be deleted, because their nodes are unreachable, removed or about to leave, so
    /// that the tables may not be available anywhere else.
    pub(super) fn kept_copies(&self) -> io::Result<Stamps> {
        let state = self.consensus.applied().state;
        let health = self.peers.health().borrow().clone();
        let (reachable, _) = self.others();
        let mut custody = self.custody.lock();
        // `custody` has the time at which `keep_copy_of` was last called for each node.
        custody.retain(|_, since| since.elapsed() < HANDOVER_COPY_TTL);
        let is_kept = |node: &NodeId| {
            !reachable.contains(node)
                || custody.contains_key(node)
                || health.stopping.contains(node)
                || state.members.handovers.stamp(*node).is_some()
                || state.members.get(*node).is_some_and(|member| member.draining)
        };
        let nodes = self.copies()?.into_iter().filter_map(|copy| node_of(&copy)).filter(is_kept);
        Ok(nodes.filter_map(|node| Some((node, self.stamps_of(node)?))).collect())
    }

    /// Protects the copy of a leaving node from deletion for `HANDOVER_COPY_TTL`.
    pub(super) fn keep_copy_of(&self, node: NodeId) {
        self.custody.lock().insert(node, Instant::now());
    }

    /// Deletes the `spare` copies, which can be fetched again from their nodes. The caller must hold `copying`.
    ///
    /// A node that has just failed counts as healthy for some seconds, so a copy is deleted only after its node has
    /// responded to a probe. Returns the nodes that did not respond. Their copies stay, although [`Self::kept_copies`]
    /// does not list them.
    pub(super) async fn drop_replaceable_copies(&self, spare: Spare) -> io::Result<Vec<NodeId>> {
        let kept = self.kept_copies()?;
        let mut nodes: Vec<NodeId> = self.copies()?.into_iter().filter_map(|copy| node_of(&copy)).collect();
        nodes.retain(|node| !kept.contains_key(node) && self.is_spare(*node, spare));
        let probe = |node: NodeId| async move {
            let is_replaceable =
                !has_tables(&self.copy_of(node)) || list_copies(&self.peers, node).await.is_ok();
            (node, is_replaceable)
        };
        let mut probes = join_all(nodes.into_iter().map(probe)).await;
        // A node may have started to leave meanwhile.
        let kept = self.kept_copies()?;
        probes.retain(|(node, _)| !kept.contains_key(node));
        let mut unresponsive = Vec::new();
        for (node, is_replaceable) in probes {
            if is_replaceable {
                let copy = self.copy_of(node);
                self.upkeep.release_copies().await;
                self.deleted_copies.fetch_add(has_tables(&copy).into(), Ordering::SeqCst);
                repeat_while_not_empty(|| fs::remove_dir_all(&copy))?;
            } else {
                unresponsive.push(node);
            }
        }
        Ok(unresponsive)
    }

    /// Deletes the files of interrupted transfers. The caller must hold `transferring`.
    pub(super) fn drop_incoming(&self) -> io::Result<()> {
        ignore_not_found(fs::remove_dir_all(self.folder.join(INCOMING)))
    }

    /// Deletes the partly downloaded files inside copies, which no erasure can search. The caller must hold
    /// `transferring` and `copying`.
    pub(super) fn drop_partial_files(&self) -> io::Result<()> {
        for copy in self.copies()? {
            for path in listed(&copy, &TableChoice::All)?.into_keys().filter(|path| path.ends_with(".part")) {
                ignore_not_found(fs::remove_file(copy.join(path)))?;
            }
        }
        Ok(())
    }
}

/// Marks a copy as changed, so that the Delta Lake logs of its tables are fetched again if its node comes back.
pub(super) fn mark_changed(copy: &Path) -> io::Result<()> {
    fs::write(copy.join(CHANGED), [])
}

/// Marks only these tables, so that a query of the others has nothing to replace.
pub(super) fn mark_tables_changed(copy: &Path, tables: &BTreeSet<String>) -> io::Result<()> {
    let unchanged = match read_change_marker(copy, &TableChoice::All)? {
        Some(unchanged) => unchanged,
        None => tables_in(copy, &TableChoice::All)?,
    };
    mark_changed_except(copy, unchanged.difference(tables))
}

fn mark_changed_except<'a>(copy: &Path, unchanged: impl Iterator<Item = &'a String>) -> io::Result<()> {
    write_atomically(&copy.join(CHANGED), &Vec::from_iter(unchanged.map(String::as_str)).join("\n"))
}

/// Returns `None` if none of the chosen tables has diverged from its original. Otherwise returns the content of the
/// `CHANGED` file: the tables that have not diverged.
fn read_change_marker(copy: &Path, choice: &TableChoice) -> io::Result<Option<BTreeSet<String>>> {
    let marker = copy.join(CHANGED);
    if !marker.exists() {
        return Ok(None);
    }
    let text = fs::read_to_string(marker).unwrap_or_default();
    let unchanged = BTreeSet::from_iter(text.lines().map(str::to_owned));
    // Only tables that the copy already has can have diverged.
    let is_unchanged = *choice != TableChoice::All && tables_in(copy, choice)?.is_subset(&unchanged);
    Ok((!is_unchanged).then_some(unchanged))
}

/// Repeats the deletion of a copy. Running queries and quality reports hold no lock, and create the folder of each
/// table that they open, so one can appear in a copy that was just emptied.
fn repeat_while_not_empty(mut delete: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    for _ in 1..DELETE_TRIES_MAX {
        match delete() {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
            result => return result,
        }
    }
    delete()
}

fn ignore_not_found(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

pub(super) fn has_tables(folder: &Path) -> bool {
    fs::read_dir(folder).is_ok_and(|entries| entries.flatten().any(|entry| entry.path().is_dir()))
}

pub(super) fn tables_in(folder: &Path, choice: &TableChoice) -> io::Result<BTreeSet<String>> {
    Ok(listed(folder, choice)?.keys().filter_map(|path| table_of(path)).map(str::to_owned).collect())
}

fn node_of(copy: &Path) -> Option<NodeId> {
    copy.file_name()?.to_str()?.parse().ok().map(NodeId::new)
}

/// Lists the finished files of the chosen tables. Retention may commit meanwhile, so data files are listed after the
/// commits that refer to them.
fn files_of(tables: &Path, choice: &TableChoice) -> io::Result<Vec<File>> {
    // Files that are still being written have `#` or `.tmp` in their names.
    let is_finished = |path: &str| table_of(path).is_some() && !path.contains('#') && !path.ends_with(".tmp");
    let mut files = listed(tables, choice)?;
    files.retain(|path, _| !is_data(path));
    files.extend(listed(tables, choice)?.into_iter().filter(|(path, _)| is_data(path)));
    let files = files.into_iter().filter(|(path, _)| is_finished(path));
    Ok(files.map(|(path, size_bytes)| File { path, size_bytes }).collect())
}

/// For each chosen table for which `is_newer` is true, replaces the table in `copy` with the one in `incoming`, or
/// deletes it if `incoming` has none. Then deletes `incoming`.
pub(super) fn replace_tables(
    copy: &Path,
    incoming: &Path,
    choice: &TableChoice,
    is_newer: impl Fn(&str) -> bool,
) -> io::Result<()> {
    let fetched = tables_in(incoming, choice)?;
    for table in fetched.union(&tables_in(copy, choice)?).filter(|table| is_newer(table)) {
        if fetched.contains(table) {
            replace(&copy.join(table), &incoming.join(table))?
        } else {
            fs::remove_dir_all(copy.join(table))?
        }
    }
    // The stamps that are written next must not be durable before the tables are.
    let parent_of_label_tables = copy.join(labels_table(""));
    for folder in [parent_of_label_tables, copy.to_owned()] {
        ignore_not_found(fs::File::open(folder).and_then(|folder| folder.sync_all()))?;
    }
    fs::remove_dir_all(incoming)
}

/// Replaces `copy` with `new`. Queries that are running never find the folder missing, unless the file system cannot
/// exchange folders.
fn replace(copy: &Path, new: &Path) -> io::Result<()> {
    if renameat_with(CWD, new, CWD, copy, RenameFlags::EXCHANGE).is_ok() {
        return fs::remove_dir_all(new);
    }
    // Creating the folder first ensures that its parent exists, and that the removal finds something to remove.
    fs::create_dir_all(copy)?;
    fs::remove_dir_all(copy)?;
    fs::rename(new, copy)
}

/// Syncs a folder and everything in it. The two folders above it are synced too, so that its path survives a crash.
pub(super) async fn sync_all(folder: PathBuf) -> io::Result<()> {
    let files = Vec::from_iter(listed(&folder, &TableChoice::All)?.into_keys());
    sync_files(folder, files).await
}

/// Like [`sync_all`], but only for these files below the folder.
async fn sync_files(folder: PathBuf, files: Vec<String>) -> io::Result<()> {
    let sync = move || {
        let below = files.iter().flat_map(|path| Path::new(path).ancestors()).map(|path| folder.join(path));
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

/// Replaces a file atomically, so that readers find either the old text or the new one.
fn write_atomically(file: &Path, text: &str) -> io::Result<()> {
    let temp_path = file.with_extension("part");
    fs::create_dir_all(file.parent().unwrap_or(file))?;
    fs::write(&temp_path, text)?;
    fs::rename(temp_path, file)
}

pub(super) fn write_stamps(copy: &Path, stamps: &TableStamps) -> io::Result<()> {
    write_atomically(&copy.join(STAMP), &stamps.to_text())
}

pub(super) fn read_stamps(copy: &Path) -> TableStamps {
    fs::read_to_string(copy.join(STAMP))
        .ok()
        .and_then(|text| TableStamps::from_text(&text))
        .unwrap_or_else(TableStamps::unstamped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_deleted_although_a_query_creates_a_folder_in_it_meanwhile() {
        let folder = tempfile::tempdir().unwrap();
        let copy = folder.path().join("copy");
        fs::create_dir(&copy).unwrap();
        let mut opened_tables = vec!["churn", "_feedback"];
        let delete = || match opened_tables.pop() {
            // The folder appears before the last step of `remove_dir_all`.
            Some(table) => fs::create_dir(copy.join(table)).and_then(|()| fs::remove_dir(&copy)),
            None => fs::remove_dir_all(&copy),
        };
        repeat_while_not_empty(delete).unwrap();
        assert!(!copy.exists());
        assert!(repeat_while_not_empty(|| Err(io::ErrorKind::DirectoryNotEmpty.into())).is_err());
    }

    #[test]
    fn only_chosen_and_newer_tables_are_replaced_and_each_completely() {
        let folder = tempfile::tempdir().unwrap();
        let copy = folder.path().join("copy");
        let incoming = folder.path().join("incoming");
        for (location, name, tables) in [
            (&copy, "old", &["churn", "gone", "later", "other"][..]),
            (&incoming, "new", &["churn", "_labels/churn", "later", "other"]),
        ] {
            for table in tables {
                write_atomically(&location.join(table).join(name), "").unwrap();
            }
        }
        let choice = TableChoice::only(["churn", "_labels/churn", "gone", "later"]);
        replace_tables(&copy, &incoming, &choice, |table| table != "later").unwrap();
        assert_eq!(
            Vec::from_iter(listed(folder.path(), &TableChoice::All).unwrap().into_keys()),
            ["copy/_labels/churn/new", "copy/churn/new", "copy/later/old", "copy/other/old"]
        );
    }
}
