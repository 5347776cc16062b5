//! Creates a new cluster of one node from a backup. The members in the backup's state are gone, so they are
//! removed and this node replaces them. This is done by entries that no quorum has voted for, but that are in
//! the history like all others.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;

use bytes::Bytes;
use openraft::{BasicNode, Membership};
use starling_domain::{
    ArtifactDigest, ClusterEvent, ClusterId, Command, EntryContext, Event, LogIndex, MemberCommand, NodeId,
    Principal, Rejection, RequestId, ResourceCommand, ResourceKey, State, WallTime, predecessors,
};
use starling_proto::peer;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use uuid::Uuid;

use super::backup::{END_NAME, SNAPSHOT_NAME};
use super::{ClusterNodeConfig, StartError, data_dir};
use crate::artifacts::ArtifactStore;
use crate::atomic_file;
use crate::consensus::wire::{SnapshotMeta, StoredMembership, log_id_from_wire};
use crate::log::history::{History, HistoryGap, HistoryOptions, HistoryRecord, read_gaps};
use crate::log::log_store::{self, LogStoreOptions};
use crate::log::snapshots::{Snapshot, SnapshotDir};
use crate::membership::identity::{IDENTITY_FILE, IdentityStore};
use crate::membership::{LoggedRows, removal};

/// File in the data directory with the index of the last entry that webhooks were notified about.
pub const NOTIFIED_FILE: &str = "webhooks-told";
/// Folder in the data directory that exists while a restore is unfinished.
const UNFINISHED: &str = "restoring";
/// Folders that are recreated after an interrupted restore. Model files are checked and may stay.
const RECREATED_FOLDERS: [&str; 3] = ["log", "history", "snapshots"];
const CHUNK_BYTES: usize = 1 << 20;
const JOB_KIND: &str = "Job";
/// Kinds of the resources that a copy deletes, because they act on the systems of the original cluster.
const KINDS_OF_ORIGINAL: [&str; 3] = [JOB_KIND, "Automation", "Contact"];

/// Whether the cluster that made a backup still runs. Only the operator can know that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreAs {
    /// The original cluster is gone, and its jobs continue here.
    Replacement,
    /// The original cluster still runs, and keeps its jobs, automations and contacts for itself.
    Copy,
}

/// Refuses to start a node on a data directory whose restore was interrupted.
pub(super) fn check_finished(data_dir: &Path) -> Result<(), StartError> {
    if !data_dir.join(UNFINISHED).exists() {
        return Ok(());
    }
    let reason =
        "a restore was interrupted here; start again with the same --restore, or with an empty directory";
    Err(StartError::Refused(format!("data directory {}: {reason}", data_dir.display())))
}

/// Fills an empty data directory from `backup`, so that the node starts as if it were a restarted member.
/// A directory that already belongs to a member is left as it is, because a restarted node gets the same flags again.
pub(super) async fn restore(
    backup: &Path,
    config: &ClusterNodeConfig,
    log: LogStoreOptions,
) -> Result<(), StartError> {
    let dir = &config.data_dir;
    let _lock = data_dir::lock(dir)?;
    let refused = |reason: String| StartError::Refused(format!("--restore {}: {reason}", backup.display()));
    let unusable = |error: io::Error| refused(error.to_string());
    let unfinished = dir.join(UNFINISHED);
    if unfinished.exists() {
        clear(dir).map_err(unusable)?;
    } else if dir.join(IDENTITY_FILE).exists() && IdentityStore::open(dir)?.current().cluster_id.is_some() {
        tracing::info!("this node is a member already; --restore is ignored");
        return Ok(());
    } else if dir.join("log").exists() {
        return Err(refused(format!("{} is not empty", dir.display())));
    }
    if !config.join.is_empty() || config.bootstrap_expect.is_some() {
        tracing::warn!(
            "--restore founds a new cluster although `join` or `bootstrap_expect` is set; restore on only one machine, and start the others empty, without --restore"
        );
    }
    fs::create_dir_all(&unfinished).map_err(unusable)?;
    let artifacts =
        ArtifactStore::open(dir, config.max_artefact_bytes).map_err(|error| refused(error.to_string()))?;
    let file = backup.to_owned();
    let runtime = Handle::current();
    let restore_as = config.restore_as;
    let unpacked = spawn_blocking(move || unpack(&file, &unfinished, restore_as, &artifacts, &runtime)).await;
    unpacked.map_err(|panic| refused(panic.to_string()))?.map_err(unusable)?;

    let identity = IdentityStore::open(dir)?;
    let cluster_id = ClusterId::new(Uuid::new_v4());
    let joining = MemberCommand::Join {
        node_uuid: identity.current().node_uuid,
        addresses: config.addresses.clone(),
        labels: config.labels.clone(),
        max_feature_level: config.max_feature_level,
        starling_version: config.starling_version.clone(),
    };
    let folder = dir.clone();
    let address = config.addresses.peer.clone();
    let founded =
        spawn_blocking(move || found_new_cluster(&folder, cluster_id, joining, address, restore_as)).await;
    let founded = founded.map_err(|panic| refused(panic.to_string()))?.map_err(unusable)?;

    let log = log_store::open(&dir.join("log"), log).map_err(|error| refused(error.to_string()))?;
    log.store.set_marker(cluster_id).await.map_err(unusable)?;
    log.store.close().await.map_err(unusable)?;
    // The old cluster has already notified webhooks about its events.
    let write_index = |mut file: &File| write!(file, "{}", founded.log_index.get());
    atomic_file::replace(&dir.join(NOTIFIED_FILE), write_index).map_err(unusable)?;
    identity.enter(cluster_id, founded.node_id)?;
    fs::remove_dir_all(dir.join(UNFINISHED)).map_err(unusable)?;
    tracing::warn!(
        cluster = %cluster_id,
        node = %founded.node_id,
        log_index = %founded.log_index,
        "founded a new cluster from a backup; whatever is left of the old one is no part of it"
    );
    Ok(())
}

fn clear(dir: &Path) -> io::Result<()> {
    for folder in RECREATED_FOLDERS.map(|name| dir.join(name)).into_iter().filter(|folder| folder.exists()) {
        fs::remove_dir_all(folder)?;
    }
    // The unpacked files may be from another backup. Their folder stays, because it marks the restore as unfinished.
    for file in fs::read_dir(dir.join(UNFINISHED))? {
        fs::remove_file(file?.path())?;
    }
    match fs::remove_file(dir.join(IDENTITY_FILE)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Moves model files to the artifact store and all other files to `folder`. Blocks.
fn unpack(
    backup: &Path,
    folder: &Path,
    restore_as: Option<RestoreAs>,
    artifacts: &ArtifactStore,
    runtime: &Handle,
) -> io::Result<()> {
    let mut archive = tar::Archive::new(File::open(backup)?);
    let mut has_end_marker = false;
    for entry in archive.entries()? {
        let mut entry = entry.map_err(|error| {
            io::Error::other(format!("it is truncated, or not a backup: take another backup ({error})"))
        })?;
        let name = entry.path()?.to_string_lossy().into_owned();
        // All names in a backup have this form. Another path could lead out of the folder.
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
        if !is_plain || name.starts_with('.') {
            return Err(io::Error::other(format!("'{name}' is in no backup of Starling")));
        }
        match name.parse::<ArtifactDigest>() {
            Ok(digest) => {
                let kept = store_model_file(&mut entry, digest, artifacts, runtime);
                kept.map_err(|error| {
                    io::Error::other(format!(
                        "model file {digest} is incomplete or corrupt: take another backup ({error})"
                    ))
                })?;
            }
            Err(_) => drop(io::copy(&mut entry, &mut File::create(folder.join(&name))?)?),
        }
        // The state is the first file of a backup, so a refusal leaves no model file behind.
        if name == SNAPSHOT_NAME && restore_as.is_none() {
            require_nothing_of_original(folder)?;
        }
        has_end_marker |= name == END_NAME;
    }
    if has_end_marker { Ok(()) } else { Err(io::Error::other("it is truncated: take another backup")) }
}

/// If the state in `folder` has a resource that acts for the original cluster, deletes the folder and fails. Blocks.
fn require_nothing_of_original(folder: &Path) -> io::Result<()> {
    // An unreadable state is reported later, when it is known whether the backup is truncated.
    let Ok(snapshot) = Snapshot::read(&folder.join(SNAPSHOT_NAME)) else { return Ok(()) };
    let counted = |kind: &str| match keys_of_kind(&snapshot.state, kind).len() {
        0 => None,
        1 => Some(format!("1 {}", kind.to_lowercase())),
        count => Some(format!("{count} {}s", kind.to_lowercase())),
    };
    let found = Vec::from_iter(KINDS_OF_ORIGINAL.into_iter().filter_map(counted)).join(", ");
    if found.is_empty() {
        return Ok(());
    }

    fs::remove_dir_all(folder)?;
    Err(io::Error::other(format!(
        "nothing was restored: the backup has {found}, which would run or send in the name of the original cluster.\n\
         If that cluster is gone, add --restore-as replacement. If it still runs, add --restore-as copy."
    )))
}

fn keys_of_kind(state: &State, kind: &str) -> Vec<ResourceKey> {
    let keys = state.resources.iter().map(|resource| &resource.key);
    keys.filter(|key| key.kind.as_str() == kind).cloned().collect()
}

/// Returns the commands that separate a copy from the original cluster. They delete at once, because a controller
/// would clean up the files and consumer groups that the original still uses.
fn deletions_for_copy(state: &State) -> Vec<Command> {
    let [jobs, automations, contacts] = KINDS_OF_ORIGINAL.map(|kind| keys_of_kind(state, kind));
    tracing::warn!(
        jobs = jobs.len(),
        automations = automations.len(),
        contacts = contacts.len(),
        "this cluster is a copy, so the jobs, automations and contacts of the backup are deleted"
    );
    let keys = jobs.into_iter().chain(automations).chain(contacts);
    keys.map(|key| Command::Resource(ResourceCommand::Delete { key, uid: None, at_once: true })).collect()
}

fn store_model_file(
    file: &mut impl Read,
    digest: ArtifactDigest,
    artifacts: &ArtifactStore,
    runtime: &Handle,
) -> Result<(), Box<dyn std::error::Error>> {
    let mut upload = runtime.block_on(artifacts.upload(0))?;
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let length = file.read(&mut chunk)?;
        if length == 0 {
            break;
        }
        runtime.block_on(upload.write(Bytes::copy_from_slice(&chunk[..length])))?;
    }
    runtime.block_on(upload.keep(Some(digest)))?;
    Ok(())
}

/// The state of the new cluster, with the events that led to it.
struct FoundedCluster {
    state: State,
    events: Vec<HistoryRecord>,
    node_id: NodeId,
    log_index: LogIndex,
}

/// Writes the history and the snapshot. Blocks.
fn found_new_cluster(
    dir: &Path,
    cluster_id: ClusterId,
    joining: MemberCommand,
    address: String,
    restore_as: Option<RestoreAs>,
) -> io::Result<FoundedCluster> {
    let unfinished = dir.join(UNFINISHED);
    let Snapshot { meta, state, segments } = Snapshot::read(&unfinished.join(SNAPSHOT_NAME))?;
    let snapshots = SnapshotDir::open(&dir.join("snapshots"))?;

    let mut history = History::open(dir.join("history"), HistoryOptions::default())?;
    for segment in &segments {
        let file = unfinished.join(&segment.name);
        history.import_segment(segment, &file)?;
        // The disk need not hold the history twice.
        fs::remove_file(file)?;
    }

    let last = LogIndex::new(meta.last_log_id.map_or(0, |log_id| log_id.index));

    // A segment may hold events from after the snapshot, which the restored state does not include.
    history.truncate_after(last)?;

    let gaps = read_gaps(&unfinished)?;
    if !gaps.is_empty() {
        tracing::warn!("the backup is missing {gaps}; they are lost");
        history.add_gaps(&gaps.iter().map(|gap| HistoryGap { is_lost: true, ..gap.clone() }).collect())?;
    }

    let last = index_after_lost_entries(last, state.cluster.wall_time, now());
    let founded = refound(state, last, cluster_id, joining, restore_as, now()).map_err(io::Error::other)?;
    history.append(&founded.events)?;
    history.seal()?;

    // The entry has term 0, so that all entries of a later leader come after it.
    let log_id = log_id_from_wire(&peer::LogId { term: 0, node_id: 0, index: founded.log_index.get() });
    let nodes = BTreeMap::from([(founded.node_id.get(), BasicNode { addr: address })]);
    let membership =
        Membership::new(vec![nodes.keys().copied().collect()], nodes).map_err(io::Error::other)?;
    let last_membership = StoredMembership::new(Some(log_id), membership);
    let meta = SnapshotMeta { last_log_id: Some(log_id), last_membership };
    let file = snapshots.write(&Snapshot { meta, state: founded.state.clone(), segments: Vec::new() })?;
    snapshots.checkpoints.keep(founded.log_index, &file.path);
    Ok(founded)
}

/// Returns the index after which the restored log continues. It skips the indexes that the old cluster, or an earlier
/// restore, may have used since the backup. The id of a model, node or resource is the index of the entry that created
/// it, and clients may still hold such ids, so they must not be reused.
fn index_after_lost_entries(last: LogIndex, last_written: WallTime, now: WallTime) -> LogIndex {
    const SKIPPED_MIN: u64 = 1_000_000;
    /// Far above the mean rate of a busy cluster.
    const ENTRIES_PER_SECOND: u64 = 20;
    /// Keeps node ids within 32 bits, which the streams of releases below feature level 18 need.
    const SKIPPED_MAX: u64 = 300_000_000;
    let seconds = now.as_unix_micros().saturating_sub(last_written.as_unix_micros()) / 1_000_000;
    LogIndex::new(last.get() + (SKIPPED_MIN + seconds * ENTRIES_PER_SECOND).min(SKIPPED_MAX))
}

fn now() -> WallTime {
    WallTime::from_unix_micros(starling_timing::unix_micros())
}

/// Applies the entries that turn a state into that of a new cluster with one node.
fn refound(
    mut state: State,
    last: LogIndex,
    cluster_id: ClusterId,
    joining: MemberCommand,
    restore_as: Option<RestoreAs>,
    wall_time: WallTime,
) -> Result<FoundedCluster, Rejection> {
    // The old cluster may have written rows to the inference log after the backup. Those rows are lost.
    let rows = LoggedRows::LostUntil(wall_time);
    let removals = Vec::from_iter(state.members.iter().map(|member| removal(&state, member.node_id, rows)));
    let deletions = if restore_as == Some(RestoreAs::Copy) { deletions_for_copy(&state) } else { Vec::new() };

    let mut context = EntryContext {
        log_index: LogIndex::new(last.get() + 1),
        log_time: state.cluster.log_time,
        wall_time,
        principal: Principal::named("restore"),
        request_id: RequestId::new(Uuid::now_v7()),
    };

    // Records the id of the old cluster, so that its events can still be attributed to it.
    let predecessor_record = predecessors::remember(&state);

    // This event is applied directly. The command would be refused, because the state already has a cluster.
    let founding = Event::Cluster(ClusterEvent::ClusterFounded { cluster_id });
    state.evolve(&context, &founding);

    let mut events = vec![HistoryRecord::new(&context, founding)];
    let mut node_id = None;
    for command in
        [Command::Member(joining)].into_iter().chain(removals).chain(predecessor_record).chain(deletions)
    {
        context.log_index = LogIndex::new(context.log_index.get() + 1);
        context.request_id = RequestId::new(Uuid::now_v7());
        let (new_events, outcome) = state.apply(&context, &command);
        // The first command, the join, creates the id of this node.
        node_id = node_id.or(outcome?.created);
        events.extend(new_events.into_iter().map(|event| HistoryRecord::new(&context, event)));
    }

    let node_id = NodeId::new(node_id.unwrap_or_default());
    Ok(FoundedCluster { state, events, node_id, log_index: context.log_index })
}

#[cfg(test)]
mod tests {
    use starling_domain::{Addresses, ClusterCommand, FeatureLevel, NodeUuid};

    use super::*;

    fn join(number: u128) -> MemberCommand {
        MemberCommand::Join {
            node_uuid: NodeUuid::new(Uuid::from_u128(number)),
            addresses: Addresses::default(),
            labels: BTreeMap::new(),
            max_feature_level: FeatureLevel::new(8),
            starling_version: String::new(),
        }
    }

    #[test]
    fn a_later_restore_of_the_same_backup_continues_further_on() {
        let day = |days: u64| WallTime::from_unix_micros(days * 86_400_000_000);
        let after = |days| index_after_lost_entries(LogIndex::new(40), day(5), day(days)).get();
        assert_eq!(
            [after(0), after(5), after(6), after(9_999)],
            [1_000_040, 1_000_040, 2_728_040, 300_000_040]
        );
    }

    #[test]
    fn one_new_member_replaces_all_others_and_the_history_records_it() {
        let old = ClusterId::new(Uuid::from_u128(1));
        let new = ClusterId::new(Uuid::from_u128(2));
        let mut state = State::default();
        let found = Command::Cluster(ClusterCommand::Found { cluster_id: old });
        let commands = [found, Command::Member(join(1)), Command::Member(join(2))];
        for (index, command) in commands.iter().enumerate() {
            let context = EntryContext {
                log_index: LogIndex::new(index as u64 + 1),
                log_time: state.cluster.log_time,
                wall_time: WallTime::from_unix_micros(1),
                principal: Principal::local(),
                request_id: RequestId::new(Uuid::from_u128(index as u128)),
            };
            state.apply(&context, command).1.unwrap();
        }
        let before = state.clone();
        let founded =
            refound(state, LogIndex::new(40), new, join(3), None, WallTime::from_unix_micros(2)).unwrap();
        assert_eq!((founded.node_id, founded.log_index), (NodeId::new(1_042), LogIndex::new(44)));
        assert_eq!(founded.state.cluster.id, Some(new));
        let members: Vec<NodeId> = founded.state.members.iter().map(|member| member.node_id).collect();
        assert_eq!(members, [founded.node_id]);
        assert!(founded.state.members.was_removed(NodeId::new(1_000)), "its id is never used again");
        let kinds: Vec<&str> = founded.events.iter().map(|record| record.event.kind()).collect();
        assert_eq!(kinds, ["ClusterFounded", "NodeJoined", "NodeRemoved", "NodeRemoved"]);
        assert_eq!(before.cluster.feature_level, founded.state.cluster.feature_level);
    }
}
