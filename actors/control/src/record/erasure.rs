//! `starling forget`: deletes rows from every part of the record, on all members of the cluster.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::{fs, io};

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use starling_domain::NodeId;
use uuid::Uuid;

use super::inference_log::{InferenceLog, InferenceLogInner, RecordError, table, work};
use super::peers;
use super::worker_protocol::{MatchedDecisions, REWARDS, RecordRequest, RowFilter, SHADOWS, labels_table};
use crate::feedback::label::{LABELS_SINCE, REQUEST_ID_BYTES_MAX};

/// Most decisions that one condition names.
const DECISIONS_AT_ONCE: usize = 10_000;
/// Subfolder of the record with the decisions that other nodes still have to forget.
const OWED: &str = "owed";

/// Decisions whose rewards, labels and shadow answers a node has to forget. If the node cannot be reached, this is
/// stored: once the predictions are deleted, nothing else tells which ones they were.
#[derive(Debug, Serialize, Deserialize)]
struct PendingErasure {
    node: NodeId,
    decisions: Vec<String>,
    /// `None` if the cluster has no tables of labels yet.
    #[serde(default)]
    model: Option<String>,
    #[serde(default)]
    request_ids: Vec<String>,
}

impl InferenceLog {
    /// Deletes a model's rows for which the condition holds, on all nodes, and everything else that is
    /// recorded of the same decisions. Returns the number of the model's rows. Fails if a node may still have
    /// some; the other nodes then have none.
    pub async fn forget(&self, model: &str, condition: String) -> Result<u64, RecordError> {
        let (record, me) = (&self.record, self.record.consensus.node_id());
        let (heard, mut problems) = record.others();
        let (non_voting, ordinary) = record.non_voting_first([me].into_iter().chain(heard).collect());
        let search = |node: NodeId| {
            let condition = &condition;
            async move { (node, record.find_on(node, model, condition).await) }
        };
        let mut results = join_all(non_voting.into_iter().map(search)).await;
        results.extend(join_all(ordinary.into_iter().map(search)).await);
        let (mut found, mut members) = (MatchedDecisions::default(), Vec::new());
        for (node, searched) in results {
            match searched {
                Ok(of_node) => {
                    found.add(of_node);
                    members.push(node);
                }
                Err(mistake @ RecordError::Mistake(_)) => return Err(mistake),
                Err(error) => drop(problems.insert(node, format!("node {node} cannot be searched: {error}"))),
            }
        }
        // A misspelt name must not look as if the rows were deleted.
        if !found.is_recorded && record.consensus.applied().state.models.get(model).is_none() {
            return Err(RecordError::Mistake(format!("no model '{model}' is known or was recorded")));
        }
        // Another node may have the column.
        if problems.is_empty()
            && let Some(column) = found.missing.first()
        {
            return Err(RecordError::Mistake(format!(
                "no prediction of {model} has '{column}'; `starling query 'DESCRIBE \"{model}\"'` shows the columns"
            )));
        }
        // No label has a longer request id.
        found.request_ids.retain(|id| id.len() <= REQUEST_ID_BYTES_MAX);
        let (decisions, request_ids) = (Vec::from_iter(found.decisions), Vec::from_iter(found.request_ids));
        let has_labels = record.consensus.applied().state.cluster.feature_level >= LABELS_SINCE;
        // There are no more request ids than decisions.
        let mut request_ids = request_ids.chunks(DECISIONS_AT_ONCE);
        let everyone: Vec<NodeId> = members.iter().chain(problems.keys()).copied().collect();
        for decisions in decisions.chunks(DECISIONS_AT_ONCE) {
            let request_ids = request_ids.next().unwrap_or_default();
            for node in &everyone {
                let erasure = PendingErasure {
                    node: *node,
                    decisions: decisions.to_vec(),
                    model: has_labels.then(|| model.to_owned()),
                    request_ids: request_ids.to_vec(),
                };
                if members.contains(node) {
                    match record.forget_decisions(&erasure).await {
                        Ok(()) => continue,
                        Err(error) => drop(problems.insert(*node, still_has_rows(*node, &error))),
                    }
                }
                record.owe(&erasure)?;
            }
        }
        let mut forgotten = 0;
        for node in &members {
            match record.forget_on(*node, model, &condition).await {
                Ok(rows) => forgotten += rows,
                Err(error) => drop(problems.insert(*node, still_has_rows(*node, &error))),
            }
        }
        if let Err(error) = record.forget_in_backgrounds(model, &condition).await {
            problems.entry(me).or_insert_with(|| format!("a background of factors still has rows: {error}"));
        }
        // A query may have run in the meantime, and copied the rows from a node that still had them.
        for node in &members {
            if let Err(error) = record.drop_copies_on(*node).await {
                problems.entry(*node).or_insert_with(|| format!("node {node} still has copies: {error}"));
            }
        }
        if problems.is_empty() {
            return Ok(forgotten);
        }
        let problems: Vec<String> = problems.into_values().collect();
        Err(RecordError::Failed(format!(
            "{forgotten} rows are gone, but there may be more: {}; repeat the command once that is mended, or remove the node",
            problems.join("; ")
        )))
    }
}

/// Returns the SQL condition that a column has one of these values.
fn is_one_of(column: &str, values: &[String]) -> String {
    let quoted: Vec<String> = values.iter().map(|value| format!("'{}'", value.replace('\'', "''"))).collect();
    format!("{column} IN ({})", quoted.join(", "))
}

fn still_has_rows(node: NodeId, error: &RecordError) -> String {
    format!("node {node} still has rows: {error}")
}

impl InferenceLogInner {
    async fn find_on(
        &self,
        node: NodeId,
        model: &str,
        condition: &str,
    ) -> Result<MatchedDecisions, RecordError> {
        if node == self.consensus.node_id() {
            return self.find(model, condition.to_owned()).await;
        }
        peers::find(&self.peers, node, model, condition).await
    }

    async fn forget_on(&self, node: NodeId, name: &str, condition: &str) -> Result<u64, RecordError> {
        if node == self.consensus.node_id() {
            return self.forget(name, condition.to_owned()).await;
        }
        peers::forget(&self.peers, node, name, condition).await.map_err(RecordError::Failed)
    }

    async fn drop_copies_on(&self, node: NodeId) -> Result<(), RecordError> {
        if node == self.consensus.node_id() {
            return self.drop_copies().await;
        }
        peers::drop_copies(&self.peers, node).await.map_err(RecordError::Failed)
    }

    async fn forget_decisions(&self, erasure: &PendingErasure) -> Result<(), RecordError> {
        let PendingErasure { node, decisions, model, request_ids } = erasure;
        let mut condition = is_one_of("decision", decisions);
        for table in [REWARDS, SHADOWS] {
            self.forget_on(*node, table, &condition).await?;
        }
        let Some(model) = model else { return Ok(()) };
        if !request_ids.is_empty() {
            condition = format!("{condition} OR {}", is_one_of("request_id", request_ids));
        }
        self.forget_on(*node, &labels_table(model), &condition).await.map(drop)
    }

    fn owe(&self, erasure: &PendingErasure) -> io::Result<()> {
        let folder = self.folder.join(OWED);
        fs::create_dir_all(&folder)?;
        let owed = serde_json::to_vec(erasure)?;
        let (path, whole) = (folder.join("new"), folder.join(format!("{}.json", Uuid::now_v7())));
        fs::write(&path, owed)?;
        fs::File::open(&path)?.sync_all()?;
        fs::rename(path, whole)
    }

    /// Tells nodes that are back which decisions they still have to forget.
    pub(super) async fn settle(&self) -> Result<(), RecordError> {
        let files = match fs::read_dir(self.folder.join(OWED)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            files => files?.collect::<Result<Vec<_>, _>>()?,
        };
        for path in files.into_iter().map(|file| file.path()) {
            if path.extension().is_none() {
                continue;
            }
            let owed: PendingErasure = serde_json::from_slice(&fs::read(&path)?).map_err(io::Error::from)?;
            let (heard, silent) = self.others();
            if silent.contains_key(&owed.node) {
                continue;
            }
            // A node that was removed is not asked any more, so there is nothing to do.
            if heard.contains(&owed.node) || owed.node == self.consensus.node_id() {
                self.forget_decisions(&owed).await?;
            }
            match fs::remove_file(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
                _ => {}
            }
        }
        Ok(())
    }

    pub(super) fn which(&self, condition: String) -> RowFilter {
        RowFilter { condition, hash_key: self.consensus.cluster_id().uuid().as_bytes().to_vec() }
    }

    /// Searches everything on this node: its tables, its journal, and the copies of nodes that are not heard.
    pub(super) async fn find(&self, model: &str, condition: String) -> Result<MatchedDecisions, RecordError> {
        self.settle().await?;
        // Entries that cannot be written to the tables are searched in the journal.
        let _ = self.write().await;
        let _writing = self.writing.lock().await;
        let _copying = self.copying.lock().await;
        self.drop_copies_of_heard()?;
        let places = self.copies()?.into_iter().map(|copy| copy.display().to_string()).chain([self.place()]);
        let tables = places.map(|place| table(&place, model)).collect();
        let which = self.which(condition);
        let mut found = self.found(model, tables, Vec::new(), &which).await?;
        for piece in self.unwritten()? {
            match self.found(model, Vec::new(), vec![piece], &which).await {
                Ok(of_piece) => found.add(of_piece),
                Err(mistake @ RecordError::Mistake(_)) => return Err(mistake),
                // `forget` meets the same piece, and reports the error.
                Err(error) => tracing::warn!(%error, "a piece of the record's journal cannot be searched"),
            }
        }
        Ok(found)
    }

    async fn found(
        &self,
        model: &str,
        tables: Vec<String>,
        pieces: Vec<PathBuf>,
        which: &RowFilter,
    ) -> Result<MatchedDecisions, RecordError> {
        let folder = tempfile::tempdir()?;
        let out = folder.path().join("found");
        let (name, which) = (model.to_owned(), which.clone());
        work(&RecordRequest::Find { name, tables, pieces, which, out: out.clone() }).await?;
        let found = serde_json::from_slice(&tokio::fs::read(out).await?);
        found.map_err(|error| RecordError::Failed(error.to_string()))
    }

    /// Deletes rows from everything that this node has under a name. Goes on after a failure, and returns the
    /// first error.
    pub(super) async fn forget(&self, name: &str, condition: String) -> Result<u64, RecordError> {
        // Entries that cannot be written to the tables are deleted from the journal.
        let _ = self.write().await;
        let _writing = self.writing.lock().await;
        let _copying = self.copying.lock().await;
        self.drop_copies_of_heard()?;
        let (which, is_shared) = (self.which(condition), self.config.place.is_some());
        let (mut forgotten, mut outcome) = (0, Ok(()));
        for piece in self.unwritten()? {
            let path = piece.display().to_string();
            match work(&RecordRequest::ForgetPiece { piece, name: name.to_owned(), which: which.clone() })
                .await
            {
                Ok(rows) => forgotten += rows,
                Err(error) => {
                    let why = format!("{path} cannot be searched, and is in no table; delete it: {error}");
                    outcome = outcome.and(Err(RecordError::Failed(why)));
                }
            }
        }
        for copy in self.copies()? {
            // The copy may be all that is left of its node, so it is changed instead of deleted.
            peers::mark_changed(&copy)?;
            let table = table(&copy.display().to_string(), name);
            let done = work(&RecordRequest::Forget { table, is_shared: false, which: which.clone() }).await;
            if outcome.is_ok() {
                outcome = done.map(drop);
            }
        }
        let done = work(&RecordRequest::Forget { table: table(&self.place(), name), is_shared, which }).await;
        outcome.and(done).map(|rows| forgotten + rows)
    }

    /// Deletes the copies of other nodes' tables that the next query makes again.
    pub(super) async fn drop_copies(&self) -> Result<(), RecordError> {
        let _copying = self.copying.lock().await;
        Ok(self.drop_copies_of_heard()?)
    }

    fn drop_copies_of_heard(&self) -> io::Result<()> {
        let (heard, _) = self.others();
        let heard: BTreeSet<String> = heard.iter().map(ToString::to_string).collect();
        for copy in self.copies()? {
            if copy.file_name().and_then(|name| name.to_str()).is_some_and(|name| heard.contains(name)) {
                fs::remove_dir_all(copy)?;
            }
        }
        Ok(())
    }
}
