//! `starling forget`: deletes rows from every part of the inference log, on all members of the cluster.
//! A spare copy of another node's tables can be deleted and fetched again. A standing copy has to stay, and so has that
//! of a node that is unreachable or leaving, so rows are erased from them instead. The journal buffers entries on disk
//! until they are written to the tables.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::PathBuf;
use std::{fs, io};

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use starling_domain::{ModelName, NodeId};
use starling_raft::atomic_file;
use starling_serving::erasure::{ErasedRow, Erasure};
use starling_serving::request_schema::upstream::LINE_MAX;
use strum::VariantArray;
use uuid::Uuid;

use super::copies::copy_space::Spare;
use super::copies::copy_stamps::Stamps;
use super::copies::mark_changed;
use super::hashing::hash_keys;
use super::node_log::{InferenceLog, InferenceLogError, InferenceLogInner, table, work};
use super::stores::{ErasedCounts, Origin, Store};
use super::worker_protocol::{LogWork, MatchedDecisions, RowFilter};
use super::{erased_rows, peers, upstream_rows};

/// Subfolder of the inference log with the erasures that other nodes still have to carry out.
const PENDING_FOLDER: &str = "owed";
/// Maximum number of repetitions of an erasure because of copies that were made during it.
const ROUNDS_MAX: usize = 2;

/// An erasure for a node that cannot be reached. It is stored, because once the predictions are deleted, nothing else
/// tells what belongs to them.
#[derive(Debug, Serialize, Deserialize)]
struct PendingErasure {
    node: NodeId,
    #[serde(default)]
    erasure: Option<Erasure>,
    /// Earlier releases wrote this field and the next two instead of `erasure`, and erased whole requests.
    #[serde(default)]
    decisions: Vec<String>,
    #[serde(default)]
    model: Option<String>,
    #[serde(default)]
    request_ids: Vec<String>,
}

impl PendingErasure {
    /// Leaves out `ids`, the values (such as user ids) that the condition names. They are the personal data that is to
    /// be erased, so they must not be written to disk.
    fn new(node: NodeId, erasure: &Erasure) -> Self {
        let erasure = Some(Erasure { ids: Vec::new(), ..erasure.clone() });
        Self { node, erasure, decisions: Vec::new(), model: None, request_ids: Vec::new() }
    }

    fn into_erasure(self) -> Erasure {
        let Self { erasure, decisions, model, request_ids, .. } = self;
        let rows =
            decisions.into_iter().map(|decision| ErasedRow { decision, ..ErasedRow::default() }).collect();
        erasure.unwrap_or_else(|| Erasure {
            model: model.unwrap_or_default(),
            rows,
            request_ids,
            ..Erasure::default()
        })
    }
}

/// The nodes that may still have rows, each with the reason.
type Problems = BTreeMap<NodeId, String>;

impl InferenceLog {
    /// Erases a model's rows for which the condition holds, and everything that belongs to them, from every store of
    /// all nodes. If a node may still have some of them, the other nodes are erased anyway and an error is returned.
    ///
    /// Also erases the linked rows of upstream models, and returns their numbers by model.
    pub async fn forget(
        &self,
        model: &ModelName,
        condition: String,
    ) -> Result<(ErasedCounts, BTreeMap<String, u64>), InferenceLogError> {
        let mut upstream = BTreeMap::new();
        let counts = self.forget_in_line(model.as_str(), condition, 1, &mut upstream).await?;
        Ok((counts, upstream))
    }

    /// `depth` is the position of `model` in its line of models.
    async fn forget_upstream(
        &self,
        matched: &MatchedDecisions,
        depth: usize,
        upstream: &mut BTreeMap<String, u64>,
    ) -> Result<(), InferenceLogError> {
        let state = self.record.consensus.applied().state;
        let linked = if depth < LINE_MAX { upstream_rows::conditions(&state, matched) } else { Vec::new() };
        let mut outcome = Ok(());
        for (model, condition) in linked {
            match Box::pin(self.forget_in_line(&model, condition, depth + 1, upstream)).await {
                Ok(counts) => {
                    *upstream.entry(model).or_default() +=
                        counts.get(&Store::Predictions).copied().unwrap_or_default()
                }
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    async fn forget_in_line(
        &self,
        model: &str,
        condition: String,
        depth: usize,
        upstream: &mut BTreeMap<String, u64>,
    ) -> Result<ErasedCounts, InferenceLogError> {
        let inner = &self.record;
        let this_node = self.record.consensus.node_id();

        // Find the matching rows on all reachable members. Non-voting nodes go first, because they pass their journals
        // on to the ordinary ones.
        let (reachable, mut problems) = inner.others();
        let (non_voting, ordinary) =
            inner.non_voting_first([this_node].into_iter().chain(reachable).collect());
        let mut members = [non_voting, ordinary].concat();
        let mut matched = inner.find_everywhere(&mut members, model, &condition, &mut problems).await?;

        // A misspelt name must not look as if the rows were deleted.
        if !matched.is_recorded && inner.consensus.applied().state.models.get(model).is_none() {
            return Err(InferenceLogError::Mistake(format!("no model '{model}' is known or was recorded")));
        }

        let is_only_by_id = matched.requests.is_empty()
            && matched.missing.iter().all(|missing| matched.ids.iter().any(|(column, _)| column == missing));
        // A column is certainly unknown only if every node was searched.
        let unknown_column = if problems.is_empty() { drop_untrusted_matches(&mut matched) } else { None };

        // The matches are the only way to the upstream rows, so they stay for another try. With a missing node, which
        // fails this command anyway, the other nodes are erased all the same.
        if let Err(error) = self.forget_upstream(&matched, depth, upstream).await
            && problems.is_empty()
        {
            return Err(error);
        }

        // Other requests may share a request id with the matches. Their times decide which labels belong to whom.
        let mut with_same_id = MatchedDecisions::default();
        for condition in erased_rows::same_id_conditions(&matched) {
            with_same_id.add(inner.find_everywhere(&mut members, model, &condition, &mut problems).await?);
        }

        let erasures = erased_rows::erasures(model, &matched, &with_same_id);
        let predictions = unknown_column.is_none().then(|| Erasure {
            model: model.to_owned(),
            condition: Some(condition.clone()),
            ..Erasure::default()
        });
        let mut counts = inner.erase_everywhere(&members, &erasures, predictions, &mut problems).await?;

        // With an unknown column, the command succeeds only if it named ids and some stored data had them. Otherwise
        // the column is reported as a mistake.
        if let Some(column) = unknown_column {
            let is_found = counts.iter().any(|(store, erased)| *store != Store::Caches && *erased > 0);
            if is_only_by_id && is_found && problems.is_empty() {
                return Ok(counts);
            }
            return Err(InferenceLogError::Mistake(format!(
                "no prediction of {model} has '{column}'; `starling query 'DESCRIBE \"{model}\"'` shows the columns"
            )));
        }

        // Nodes do not count rows that they erase from copies, because several may hold the same copy. The rows of
        // removed nodes would thus go uncounted, so the number of matched rows serves as a lower bound.
        let matched_rows = matched.requests.values().map(|request| request.count.max(1));
        let erased = counts.entry(Store::Predictions).or_default();
        *erased = matched_rows.sum::<u64>().max(*erased);

        match inner.forget_in_new_backgrounds(model, &condition).await {
            Ok(erased) => *counts.entry(Store::Backgrounds).or_default() += erased,
            Err(error) => drop(problems.insert(this_node, still_has_rows(this_node, &error))),
        }

        if problems.is_empty() {
            let unsearched = lost_key_error(&counts, &matched.with_lost_key)
                .or_else(|| unsearched_jobs_error(&counts, &matched.unsearched_jobs));
            return unsearched.map_or(Ok(counts), Err);
        }

        Err(incomplete_error(&counts, problems))
    }
}

/// Returns a column of the condition that no logged prediction has. With such a column, the matches cannot be trusted,
/// as `typo IS NULL` matches every row, so no prediction is erased. But if the condition compares the column with ids,
/// other stores may hold data under those ids, and that data is still erased.
fn drop_untrusted_matches(matched: &mut MatchedDecisions) -> Option<String> {
    let unknown_column = matched.missing.first()?.clone();
    matched.requests.clear();
    matched.ids.retain(|(column, _)| matched.missing.contains(column));
    Some(unknown_column)
}

fn lost_key_error(counts: &ErasedCounts, unsearched: &[(u64, i64, i64)]) -> Option<InferenceLogError> {
    let (rows, first, last) =
        unsearched.iter().copied().reduce(|all, one| (all.0 + one.0, all.1.min(one.1), all.2.max(one.2)))?;
    let [first, last] =
        [first, last].map(|micros| jiff::Timestamp::from_microsecond(micros).unwrap_or_default());
    Some(InferenceLogError::Unsearched(format!(
        "{} rows are gone, but up to {rows} cannot be searched, because their hashes are from a key that the restored \
         backup lacks; erase all rows of their period with --where \"time BETWEEN '{first}' AND '{last}'\"",
        counts.get(&Store::Predictions).copied().unwrap_or_default(),
    )))
}

fn unsearched_jobs_error(counts: &ErasedCounts, principals: &BTreeSet<String>) -> Option<InferenceLogError> {
    if principals.is_empty() {
        return None;
    }
    let principals = Vec::from_iter(principals.iter().map(|principal| format!("'{principal}'"))).join(", ");
    Some(InferenceLogError::Unsearched(format!(
        "{} rows are gone, but a job has logged rows without a field of the condition; add a field that they have \
         with OR, erase all its rows with --where \"principal IN ({principals})\", or keep them with --where \
         \"(CONDITION) AND principal NOT IN ({principals})\"",
        counts.get(&Store::Predictions).copied().unwrap_or_default(),
    )))
}

/// The error of an erasure after which some nodes may still have rows.
fn incomplete_error(counts: &ErasedCounts, problems: Problems) -> InferenceLogError {
    // `Failed` displays a fixed prefix. Remove it from the nested errors, so that the message has it only once.
    let prefix = InferenceLogError::Failed(String::new()).to_string();
    let problems = Vec::from_iter(problems.into_values().map(|problem| problem.replace(&prefix, "")));
    InferenceLogError::Failed(format!(
        "{} rows are gone, but there may be more: {}; fix that or remove the node, and then repeat the \
         command",
        counts.get(&Store::Predictions).copied().unwrap_or_default(),
        problems.join("; ")
    ))
}

/// The copies on each member; `None` if it has not answered. Spare copies count too, because their node may have been
/// unreachable just when they were to be dropped.
type HeldCopies = BTreeMap<NodeId, Option<Stamps>>;

/// Returns the members that may have copied tables between `before` and `now` from a suspect node: one that may still
/// have had the rows. A member whose copies are unknown is always included.
fn changed_holders(
    before: &HeldCopies,
    now: &HeldCopies,
    is_suspect: impl Fn(&NodeId) -> bool,
) -> Vec<NodeId> {
    let has_changed = |(holder, now): &(&NodeId, &Option<Stamps>)| match (before.get(holder), now) {
        (Some(Some(before)), Some(now)) => {
            now.iter().any(|(source, stamp)| is_suspect(source) && before.get(source) != Some(stamp))
        }
        _ => true,
    };
    now.iter().filter(has_changed).map(|(holder, _)| *holder).collect()
}

fn still_has_rows(node: NodeId, error: &InferenceLogError) -> String {
    format!("node {node} still has rows: {error}")
}

impl InferenceLogInner {
    /// Carries out `erasures` and then `predictions` on all members. A node that fails is added to `problems`.
    async fn erase_everywhere(
        &self,
        members: &[NodeId],
        erasures: &[Erasure],
        predictions: Option<Erasure>,
        problems: &mut Problems,
    ) -> Result<ErasedCounts, InferenceLogError> {
        // The number of erased items for each kind of store, such as predictions or caches.
        let mut counts = ErasedCounts::from_iter(Store::VARIANTS.iter().map(|store| (*store, 0)));
        let everyone: Vec<NodeId> = members.iter().chain(problems.keys()).copied().collect();

        // Dependent data, such as labels, is erased first, because it can only be found through the predictions.
        // If a node is unreachable or fails, its erasure is stored and sent again later.
        for erasure in erasures {
            for node in &everyone {
                if members.contains(node) {
                    match self.erase_on(*node, erasure, &mut counts).await {
                        Ok(()) => continue,
                        Err(error) => drop(problems.insert(*node, still_has_rows(*node, &error))),
                    }
                }
                self.store_pending(&PendingErasure::new(*node, erasure))?;
            }
        }

        // Then the predictions themselves are erased.
        for node in members {
            if let Some(predictions) = &predictions
                && let Err(error) = self.erase_on(*node, predictions, &mut counts).await
            {
                problems.insert(*node, still_has_rows(*node, &error));
            }
        }

        // Meanwhile, tables may have been copied from a node that still had the rows, so spare copies are deleted, and
        // the erasure is repeated on the members that have others.
        let all_erasures = Vec::from_iter(erasures.iter().chain(&predictions));
        self.erase_from_new_copies(members, &all_erasures, &mut counts, problems).await;

        // A node that was missed may hold a copy of these predictions, and their own node may be gone when it returns.
        for by_id in erasures.iter().filter_map(erased_rows::predictions) {
            for node in problems.keys() {
                self.store_pending(&PendingErasure::new(*node, &by_id))?;
            }
        }

        Ok(counts)
    }

    /// Searches all `nodes` for matching rows. A node that cannot be searched moves from `nodes` to `problems`.
    async fn find_everywhere(
        &self,
        nodes: &mut Vec<NodeId>,
        model: &str,
        condition: &str,
        problems: &mut Problems,
    ) -> Result<MatchedDecisions, InferenceLogError> {
        let (non_voting, ordinary) = self.non_voting_first(std::mem::take(nodes));
        let search = |node: NodeId| async move { (node, self.find_on(node, model, condition).await) };
        let mut results = join_all(non_voting.into_iter().map(search)).await;
        results.extend(join_all(ordinary.into_iter().map(search)).await);
        let mut matched = MatchedDecisions::default();
        for (node, searched) in results {
            match searched {
                Ok(node_matches) => {
                    matched.add(node_matches);
                    nodes.push(node);
                }
                Err(mistake @ InferenceLogError::Mistake(_)) => return Err(mistake),
                Err(error) => drop(problems.insert(node, format!("node {node} cannot be searched: {error}"))),
            }
        }
        Ok(matched)
    }

    async fn find_on(
        &self,
        node: NodeId,
        model: &str,
        condition: &str,
    ) -> Result<MatchedDecisions, InferenceLogError> {
        if node == self.consensus.node_id() {
            return self.find(model, condition.to_owned()).await;
        }
        peers::find(&self.peers, node, model, condition).await
    }

    async fn erase_on(
        &self,
        node: NodeId,
        erasure: &Erasure,
        counts: &mut ErasedCounts,
    ) -> Result<(), InferenceLogError> {
        if node == self.consensus.node_id() {
            return self.erase(erasure.clone(), Origin::ThisNode, counts).await;
        }
        for (store, erased) in
            peers::erase(&self.peers, node, erasure).await.map_err(InferenceLogError::Failed)?
        {
            *counts.entry(store).or_default() += erased;
        }
        Ok(())
    }

    /// Deletes spare copies, and repeats the erasures on the members that have other copies. A transfer may have brought
    /// rows back under the same stamp, so only the later rounds compare stamps.
    async fn erase_from_new_copies(
        &self,
        members: &[NodeId],
        erasures: &[&Erasure],
        counts: &mut ErasedCounts,
        problems: &mut Problems,
    ) {
        let mut copies: HeldCopies = members.iter().map(|node| (*node, Some(Stamps::new()))).collect();
        for round in 0..=ROUNDS_MAX {
            for node in members {
                if let Err(error) = self.drop_copies_on(*node).await {
                    problems.entry(*node).or_insert_with(|| format!("node {node} still has copies: {error}"));
                }
            }

            let before = std::mem::replace(&mut copies, self.copies_on(members).await);

            // After the first round, a copy that comes from a searched node is clean.
            let is_suspect = |source: &NodeId| round == 0 || !members.contains(source);
            let changed = changed_holders(&before, &copies, is_suspect);
            if changed.is_empty() || round == ROUNDS_MAX {
                let still_moving =
                    |node| (node, format!("node {node} has copied tables again and again meanwhile"));
                problems.extend(changed.into_iter().map(still_moving));
                break;
            }

            for node in changed {
                for erasure in erasures {
                    if let Err(error) = self.erase_on(node, erasure, counts).await {
                        problems.insert(node, still_has_rows(node, &error));
                    }
                }
            }
        }
    }

    async fn copies_on(&self, nodes: &[NodeId]) -> HeldCopies {
        let list = |node: NodeId| async move {
            if node == self.consensus.node_id() {
                (node, self.all_stamps().ok())
            } else {
                (node, peers::list_copies(&self.peers, node).await.ok())
            }
        };
        join_all(nodes.iter().copied().map(list)).await.into_iter().collect()
    }

    async fn drop_copies_on(&self, node: NodeId) -> Result<(), InferenceLogError> {
        if node == self.consensus.node_id() {
            return self.drop_copies(Spare::FromQueries).await;
        }
        peers::drop_copies(&self.peers, node).await.map_err(InferenceLogError::Failed)
    }

    fn store_pending(&self, erasure: &PendingErasure) -> io::Result<()> {
        let folder = self.folder.join(PENDING_FOLDER);
        fs::create_dir_all(&folder)?;
        let pending = serde_json::to_vec(erasure)?;
        let path = folder.join(format!("{}.json", Uuid::now_v7()));
        atomic_file::replace(&path, |mut file| file.write_all(&pending))
    }

    pub(super) fn pending_erasures(&self) -> io::Result<Vec<PathBuf>> {
        let files = match fs::read_dir(self.folder.join(PENDING_FOLDER)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            files => files?.collect::<Result<Vec<_>, _>>()?,
        };
        Ok(files
            .into_iter()
            .map(|file| file.path())
            .filter(|path| path.extension() == Some("json".as_ref()))
            .collect())
    }

    /// Sends nodes that are back the erasures that they have missed. Goes on after a failure, and returns the first error.
    pub(super) async fn send_pending_erasures(&self) -> Result<(), InferenceLogError> {
        let me = self.consensus.node_id();
        let mut counts = ErasedCounts::new();
        let mut outcome = Ok(());
        let mut delivered = BTreeMap::new();
        for path in self.pending_erasures()? {
            let pending: PendingErasure =
                serde_json::from_slice(&fs::read(&path)?).map_err(io::Error::from)?;
            let node = pending.node;
            let (reachable, unreachable_nodes) = self.others();
            if unreachable_nodes.contains_key(&node) {
                continue;
            }
            let erasure = pending.into_erasure();
            // Another node that is in neither list has been removed from the cluster.
            if (reachable.contains(&node) || node == me)
                && let Err(error) = self.erase_on(node, &erasure, &mut counts).await
            {
                outcome = outcome.and(Err(error));
                continue;
            }
            delivered.insert(path, erasure);
        }
        if delivered.is_empty() {
            return outcome;
        }

        // Since these nodes have returned, other members may have copied the rows from them.
        let (mut members, _) = self.others();
        members.push(me);
        let erasures = Vec::from_iter(delivered.values());
        let mut problems = Problems::new();
        Box::pin(self.erase_from_new_copies(&members, &erasures, &mut counts, &mut problems)).await;
        if let Some((_, problem)) = problems.pop_first() {
            return outcome.and(Err(InferenceLogError::Failed(problem)));
        }

        for path in delivered.keys() {
            match fs::remove_file(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
                _ => {}
            }
        }
        outcome
    }

    /// Builds the row filter for an SQL condition, with the key that is needed to match hashed values.
    pub(super) fn which(&self, condition: String) -> RowFilter {
        RowFilter { condition, hash_keys: hash_keys(&self.consensus) }
    }

    /// Searches everything on this node: its tables, its journal, and the copies that are not spare.
    pub(super) async fn find(
        &self,
        model: &str,
        condition: String,
    ) -> Result<MatchedDecisions, InferenceLogError> {
        // An erasure that still fails must not prevent a new one.
        if let Err(error) = self.send_pending_erasures().await {
            tracing::warn!(%error, "an earlier erasure is still incomplete");
        }

        // Entries that cannot be written to the tables are searched in the journal.
        let _ = self.write().await;
        let _writing = self.writing.lock().await;
        let _copying = self.copying.lock().await;
        self.try_to_drop_spare_copies().await;

        let locations =
            self.copies()?.into_iter().map(|copy| copy.display().to_string()).chain([self.location()]);
        let tables = locations.map(|location| table(&location, model)).collect();
        let which = self.which(condition);
        let mut matched = self.find_matches(model, tables, Vec::new(), &which).await?;
        for segment in self.unwritten()? {
            match self.find_matches(model, Vec::new(), vec![segment], &which).await {
                Ok(in_segment) => matched.add(in_segment),
                Err(mistake @ InferenceLogError::Mistake(_)) => return Err(mistake),
                // A warning is enough, because the erasure that follows reads the same file and reports the error.
                Err(error) => {
                    tracing::warn!(%error, "cannot search a journal file of the inference log")
                }
            }
        }

        Ok(matched)
    }

    async fn find_matches(
        &self,
        model: &str,
        tables: Vec<String>,
        segments: Vec<PathBuf>,
        which: &RowFilter,
    ) -> Result<MatchedDecisions, InferenceLogError> {
        let folder = tempfile::tempdir()?;
        let out = folder.path().join("found");
        let name = model.to_owned();
        let which = which.clone();
        work(&LogWork::Find { name, tables, pieces: segments, which, out: out.clone() }).await?;
        let matched = serde_json::from_slice(&tokio::fs::read(out).await?);
        matched.map_err(|error| InferenceLogError::Failed(error.to_string()))
    }

    /// Deletes the matching rows of the table `name` from this node's journal, its copies and its own tables. Returns
    /// the number of deleted rows, without those in copies. Goes on after a failure, and returns the first error.
    pub(super) async fn forget(&self, name: &str, condition: String) -> Result<u64, InferenceLogError> {
        // Entries that cannot be written to the tables are deleted from the journal.
        let _ = self.write().await;
        let _writing = self.writing.lock().await;
        let _copying = self.copying.lock().await;
        self.try_to_drop_spare_copies().await;
        self.mark_change().await?;
        let which = self.which(condition);
        let is_shared = self.config.location.is_some();
        let is_clock_trusted = self.peers.trusted_time().is_some();

        let mut erased_from_journal = 0;
        let mut outcome = Ok(());
        for segment in self.unwritten()? {
            let path = segment.display().to_string();
            match work(&LogWork::ForgetPiece { piece: segment, name: name.to_owned(), which: which.clone() })
                .await
            {
                Ok(rows) => erased_from_journal += rows,
                Err(InferenceLogError::Mistake(reason)) => {
                    outcome = outcome.and(Err(InferenceLogError::Failed(reason)))
                }
                Err(error) => {
                    let reason = format!("{path} cannot be searched, and is in no table; delete it: {error}");
                    outcome = outcome.and(Err(InferenceLogError::Failed(reason)));
                }
            }
        }

        for copy in self.copies()? {
            // The copy may be all that is left of its node, so it is changed instead of deleted.
            mark_changed(&copy)?;
            let table = table(&copy.display().to_string(), name);
            let done =
                work(&LogWork::Forget { table, is_shared: false, is_clock_trusted, which: which.clone() })
                    .await;
            if outcome.is_ok() {
                outcome = done.map(drop);
            }
        }

        let done = work(&LogWork::Forget {
            table: table(&self.location(), name),
            is_shared,
            is_clock_trusted,
            which,
        })
        .await;
        outcome.and(done).map(|rows| erased_from_journal + rows)
    }

    /// Saves the work of searching spare copies. A failure must not keep this node's rows from being erased, and
    /// [`Self::drop_copies`] reports it if it lasts. The caller must hold `copying`.
    async fn try_to_drop_spare_copies(&self) {
        if let Err(error) = self.drop_replaceable_copies(Spare::FromQueries).await {
            tracing::warn!(%error, "cannot delete a spare copy of the inference log, so it is searched too");
        }
    }

    /// Deletes this node's spare copies and any unfinished transfers. Fails if one has to stay because its
    /// node does not respond, since an erasure may have missed that copy.
    pub(super) async fn drop_copies(&self, spare: Spare) -> Result<(), InferenceLogError> {
        // Wait if a background is being sampled. It may contain rows that are being erased, and can be searched
        // only after it is recorded in the Raft log.
        drop(self.sampling.lock().await);
        // Also wait if this node has just started and is fetching its own tables into the `incoming` folder, which is
        // deleted below.
        drop(self.writing.lock().await);
        let _transferring = self.transferring.lock().await;
        let _copying = self.copying.lock().await;
        self.drop_incoming()?;
        let unresponsive = self.drop_replaceable_copies(spare).await?;
        self.drop_partial_files()?;
        if let Some(node) = unresponsive.first() {
            return Err(InferenceLogError::Failed(format!(
                "node {node} does not respond, so its copy is kept"
            )));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inference_log::copies::copy_stamps::TableStamps;

    #[test]
    fn an_erasure_is_repeated_where_a_copy_has_arrived_or_may_have() {
        let [same, newer, new, unreachable_nodes, removed] = [1, 2, 3, 4, 9].map(NodeId::new);
        let copy = |boot: u32| {
            Some(Stamps::from([(removed, TableStamps::from_text(&format!("{boot} 0")).unwrap())]))
        };
        let before = HeldCopies::from([
            (same, copy(1)),
            (newer, copy(1)),
            (new, Some(Stamps::new())),
            (unreachable_nodes, copy(1)),
        ]);
        let now =
            HeldCopies::from([(same, copy(1)), (newer, copy(2)), (new, copy(1)), (unreachable_nodes, None)]);
        assert_eq!(changed_holders(&before, &now, |_| true), [newer, new, unreachable_nodes]);
        assert_eq!(changed_holders(&before, &now, |source| *source != removed), [unreachable_nodes]);
    }
}
