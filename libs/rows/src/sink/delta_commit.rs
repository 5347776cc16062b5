//! Commits files to a Delta table. A commit applies to exactly the version that it has read, because the library's
//! check for conflicts overlooks files that others add to a replaced partition.

use std::time::Duration;

use deltalake_core::kernel::transaction::{CommitBuilder, CommitProperties};
use deltalake_core::kernel::{Action, Add, StructField, StructType, Transaction};
use deltalake_core::operations::create::CreateBuilder;
use deltalake_core::protocol::{DeltaOperation, SaveMode};
use deltalake_core::{DeltaTable, DeltaTableError};
use serde::{Deserialize, Serialize};

use super::delta_features::WritableSnapshot;
use super::staged::RunKey;
use super::{IfExists, SinkTarget, delta};
use crate::RowsError;
use crate::storage::Folder;

/// Maximum number of attempts that lose to another writer's commit.
const RACES_MAX: u32 = 20;
/// Maximum number of attempts that fail while the table stays as it is.
const FAILURES_MAX: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Files in the table's folder that are not committed yet.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct UncommittedFiles {
    /// The columns that the files were written for.
    pub columns: Vec<StructField>,
    /// `None` from a node of an earlier release, whose `columns` are those of the rows.
    #[serde(default)]
    pub partition_by: Option<Vec<String>>,
    pub added: Vec<Add>,
}

impl UncommittedFiles {
    /// Adds the files of another writer. A writer without files does not decide the columns.
    pub(super) fn add(&mut self, other: Self) {
        if self.added.is_empty() && !other.added.is_empty() {
            self.columns = other.columns;
        }
        self.added.extend(other.added);
    }

    fn has_columns_of(&self, table: &StructType) -> bool {
        let is_there =
            |own: &StructField| table.field(own.name()).is_some_and(|it| it.data_type() == own.data_type());
        self.columns.len() == table.fields().len() && self.columns.iter().all(is_there)
    }

    /// Whether the files still match the table's partition columns and schema.
    fn fit(&self, table: &DeltaTable, target: &SinkTarget) -> bool {
        let Ok(snapshot) = table.state() else { return false };
        let columns = snapshot.metadata().partition_columns();
        let has_partitions = |file: &Add| {
            file.partition_values.len() == columns.len()
                && columns.iter().all(|it| file.partition_values.contains_key(it))
        };
        // Older nodes send no `partition_by`, and their `columns` are not the table's, so those are not compared.
        self.added.iter().all(has_partitions)
            && (!delta::keeps_columns(table, target)
                || self.partition_by.is_none()
                || self.has_columns_of(&snapshot.schema()))
    }

    /// Whether a commit has succeeded although it returned an error.
    async fn are_committed(&self, table: &DeltaTable, run: Option<&RunKey>) -> Result<bool, DeltaTableError> {
        if let Some(run) = run {
            return delta::has_committed(table, run).await;
        }
        let Some(name) = self.added.first().and_then(|file| file.path.rsplit('/').next()) else {
            return Ok(false);
        };
        Ok(table.eager_snapshot().await?.log_data().iter().any(|file| file.path().ends_with(name)))
    }
}

/// Whether the table contains the rows of this run.
pub(super) async fn is_committed(folder: &Folder, run: &RunKey) -> Result<bool, RowsError> {
    let Some(table) = delta::open(folder).await? else { return Ok(false) };
    delta::has_committed(&table, run).await.map_err(|error| RowsError::storage(&folder.name, error))
}

/// With a run key, the rows are added only once, however often the commit is repeated.
pub(super) async fn commit(
    folder: &Folder,
    target: &SinkTarget,
    written: &UncommittedFiles,
    run: Option<&RunKey>,
) -> Result<(), RowsError> {
    let storage_error = |error| RowsError::storage(&folder.name, error);
    let mut races = 0;
    let mut failures = 0;
    let mut last_failure = None;
    loop {
        let table = delta::writable(folder, target).await?;
        if let Some(table) = &table
            && written.are_committed(table, run).await.map_err(storage_error)?
        {
            return Ok(());
        }

        let version = table.as_ref().and_then(DeltaTable::version);
        if let Some((tried_version, error)) = last_failure.take() {
            if tried_version == version {
                failures += 1;
            } else {
                races += 1;
            }
            // A failed commit may still reach the store later. Without a run key, a retry could add the rows twice.
            let failures_max = if run.is_some() { FAILURES_MAX } else { 1 };
            if races >= RACES_MAX || failures >= failures_max {
                return Err(storage_error(error));
            }
        }

        delta::require_free(folder, table.as_ref(), target).await?;
        if table.as_ref().is_some_and(|table| !written.fit(table, target)) {
            let reason =
                "the table's columns or partitions have changed since the rows were written; start a new run";
            return Err(RowsError::file(&folder.name, reason));
        }

        match try_to_commit(folder, table.as_ref(), target, written, run).await {
            Ok(()) => return Ok(()),
            Err(error) => last_failure = Some((version, error)),
        }

        // Backs off with jitter from the clock's microseconds, so that two writers do not collide again.
        let share = f64::from(starling_timing::since_epoch().subsec_micros() % 1_000) / 1_000.0;
        tokio::time::sleep(PAUSE_MAX.min(Duration::from_millis(20 << races)).mul_f64(share)).await;
    }
}

async fn try_to_commit(
    folder: &Folder,
    table: Option<&DeltaTable>,
    target: &SinkTarget,
    written: &UncommittedFiles,
    run: Option<&RunKey>,
) -> Result<(), DeltaTableError> {
    let transaction = run.map(|run| Transaction::new(&run.job, run.number));
    let properties = CommitProperties::default()
        .with_application_transactions(transaction.into_iter().collect())
        .with_max_retries(0);
    let mut actions = Vec::from_iter(written.added.iter().cloned().map(Action::Add));
    let Some(table) = table else {
        // The table is created by the same commit that adds the rows, so no reader sees it empty.
        let created = CreateBuilder::new()
            .with_location(folder.url.as_str())
            .with_columns(written.columns.iter().cloned())
            .with_partition_columns(written.partition_by.iter().flatten())
            .with_save_mode(SaveMode::ErrorIfExists)
            .with_actions(actions)
            .with_commit_properties(properties);
        return created.await.map(drop);
    };

    let snapshot = table.state()?;
    let replaces = target.existing == Some(IfExists::Replace);
    if replaces {
        actions.extend(
            delta::files_in(table, target).await?.iter().map(|file| Action::Remove(file.remove_action(true))),
        );
    }

    let may_change_columns = !written.added.is_empty() && !delta::keeps_columns(table, target);
    if may_change_columns && !written.has_columns_of(&snapshot.schema()) {
        let columns = StructType::try_new(written.columns.clone())?;
        actions.push(Action::Metadata(snapshot.metadata().clone().with_schema(columns.into())?));
    }

    let operation = DeltaOperation::Write {
        mode: if replaces { SaveMode::Overwrite } else { SaveMode::Append },
        partition_by: written.partition_by.clone().filter(|columns| !columns.is_empty()),
        predicate: if replaces { target.partition().condition(str::to_owned) } else { None },
    };
    let commit = CommitBuilder::from(properties).with_actions(actions);
    let writable = WritableSnapshot::new(snapshot.snapshot());
    commit.build(Some(&writable), table.log_store(), operation).await.map(drop)
}
