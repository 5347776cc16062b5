//! A Delta table of the inference log. Each segment of the journal is added only once, small files are
//! merged, and old rows are removed.
//! A file is "named" if a commit of the table refers to it.

use std::collections::HashSet;
use std::fs::File;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::{Schema, SchemaRef};
use datafusion::prelude::{DataFrame, ParquetReadOptions};
use deltalake_core::kernel::engine::arrow_conversion::TryIntoArrow;
use deltalake_core::kernel::transaction::{CommitBuilder, CommitProperties, TransactionError};
use deltalake_core::kernel::{Action, Add, LogicalFileView, Transaction};
use deltalake_core::operations::create::CreateBuilder;
use deltalake_core::operations::vacuum::{Clock, VacuumMode};
use deltalake_core::protocol::{DeltaOperation, SaveMode};
use deltalake_core::writer::{DeltaWriter, RecordBatchWriter, WriteMode};
use deltalake_core::{DeltaTable, DeltaTableError};
use futures::{Stream, StreamExt, TryStreamExt};
use jiff::Timestamp;
use starling_rows::RowsError;
use starling_rows::sink::RunKey;
use starling_rows::sink::delta::{columns, has_committed, register_stores};
use starling_rows::storage::Folder;

use super::condition::RowCondition;
use super::missing::parse_condition;
use super::query::files_table;
use super::requests::InferenceLogRows;
use super::search::translated;

/// Maximum number of attempts to commit. An attempt can fail because another node commits at the same time.
const TRIES_MAX: usize = 4;
/// Number of files of similar size that are merged into one.
const FILES_PER_MERGE: usize = 10;
const FILE_BYTES_MAX: i64 = 128 << 20;
/// Longest time that a query takes. It may still read files that were removed from the table after it
/// started.
const READ_TIME_MAX: Duration = Duration::from_hours(1);
/// Longest time that a commit takes, with a wide margin: commits take minutes at most. A younger file that no
/// commit names may still be committed.
const COMMIT_TIME_MAX: Duration = Duration::from_hours(1);
/// How often `forget` waits for commits of other nodes, and how long each time.
const COMMITS_AWAITED: usize = 3;
const COMMIT_WAIT: Duration = Duration::from_secs(5);
/// Commits, and the names of removed files, are kept for one day instead of Delta's default 30 and 7 days.
const HISTORY_KEPT: Duration = Duration::from_hours(24);
/// The table property that makes transaction markers expire. Each run of a node leaves a marker with the last
/// segment that it added, which is needed only to avoid adding a segment twice after a crash.
const MARKERS_KEPT: (&str, &str) = ("delta.setTransactionRetentionDuration", "interval 90 days");
/// A local table has two locks, each on a folder. This one is on the table's own folder, and keeps `forget` and
/// the rewriting of a file from running at the same time.
const REWRITE_LOCK_FOLDER: &str = "";
/// Appends share this lock, so that their files are not mistaken for those of a killed process.
const APPEND_LOCK_FOLDER: &str = "_delta_log";

pub struct InferenceLogTable {
    folder: Folder,
    /// Divides the times for which unused files stay; 1 outside tests.
    speedup: NonZeroU32,
    /// Called regularly while a long operation makes progress.
    pub(super) on_progress: fn(),
}

/// The rows whose retention is over.
pub struct Expired {
    pub condition: RowCondition,
    /// No row after this time matches `condition`. In microseconds since 1970.
    pub before: i64,
}

/// Specifies which nodes write to a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writers {
    ThisNode,
    /// Files that no commit names are deleted by their age, so that needs a trusted clock.
    AllNodes {
        is_clock_trusted: bool,
    },
}

/// Later than the time of any file, whatever the clock of its writer showed.
#[derive(Debug)]
struct EndOfTime;

impl Clock for EndOfTime {
    fn current_timestamp_millis(&self) -> i64 {
        Timestamp::MAX.as_millisecond()
    }
}

impl InferenceLogTable {
    /// Opens the folder of a table, and creates it if it is local. The first rows create the table.
    pub fn at(address: &str) -> Result<Self, RowsError> {
        register_stores();
        Ok(Self { folder: Folder::open(address)?, speedup: NonZeroU32::MIN, on_progress: || () })
    }

    pub fn with_speedup(self, speedup: NonZeroU32) -> Self {
        Self { speedup, ..self }
    }

    pub fn with_progress(self, on_progress: fn()) -> Self {
        Self { on_progress, ..self }
    }

    /// The lock is held until the file is dropped. `None` in a bucket, and if the table does not exist yet.
    async fn lock(
        &self,
        name: &str,
        acquire: fn(&File) -> std::io::Result<()>,
    ) -> Result<Option<File>, RowsError> {
        if self.folder.url.scheme() != "file" {
            return Ok(None);
        }
        let Ok(folder) = self.folder.url.to_file_path() else {
            return Ok(None);
        };
        let file = match File::open(folder.join(name)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        let locked = tokio::task::spawn_blocking(move || acquire(&file).map(|()| file)).await;
        Ok(Some(locked.map_err(std::io::Error::other)??))
    }

    /// Runs `work` under the lock that blocks `forget`. Skips it if the table no longer has all of the `files`.
    pub(super) async fn with_files<T>(
        &self,
        files: &[LogicalFileView],
        work: impl Future<Output = Result<T, RowsError>>,
    ) -> Result<Option<T>, RowsError> {
        let _lock = self.lock(REWRITE_LOCK_FOLDER, File::lock).await?;
        (self.on_progress)();
        if contains_all_files(&self.existing().await?, files).await.map_err(|error| self.error(&error))? {
            work.await.map(Some)
        } else {
            Ok(None)
        }
    }

    /// The properties of a new table. Commits store statistics only for `time`, because values of other columns may
    /// identify a person.
    fn properties(&self) -> [(String, Option<String>); 5] {
        let history = format!("interval {} seconds", (HISTORY_KEPT / self.speedup.get()).as_secs());
        let properties = [
            ("delta.logRetentionDuration", history.as_str()),
            ("delta.deletedFileRetentionDuration", history.as_str()),
            MARKERS_KEPT,
            ("delta.checkpointInterval", "50"),
            ("delta.dataSkippingStatsColumns", "time"),
        ];
        properties.map(|(name, value)| (name.to_owned(), Some(value.to_owned())))
    }

    fn error(&self, error: &DeltaTableError) -> RowsError {
        RowsError::storage(&self.folder.name, error)
    }

    async fn open(&self) -> Result<Option<DeltaTable>, RowsError> {
        if !self.folder.is_table().await? {
            return Ok(None);
        }
        deltalake_core::open_table(self.folder.url.clone())
            .await
            .map(Some)
            .map_err(|error| self.error(&error))
    }

    /// Adds the rows of a segment. If the segment is already in the table, nothing happens. Returns the
    /// number of request parameters that were left out, because the table has too many columns for them.
    pub async fn append(&self, segment: &RunKey, mut rows: InferenceLogRows) -> Result<usize, RowsError> {
        let mut outcome = Ok(());
        let mut left_out = 0;
        for _ in 0..TRIES_MAX {
            // A commit may have succeeded although it returned an error. Each attempt checks that first.
            outcome = self.try_to_append(segment, &mut rows, &mut left_out).await;
            if outcome.is_ok() {
                break;
            }
        }
        outcome.map(|()| left_out)
    }

    async fn try_to_append(
        &self,
        segment: &RunKey,
        rows: &mut InferenceLogRows,
        left_out: &mut usize,
    ) -> Result<(), RowsError> {
        let to_error = |error| self.error(&error);
        let table = self.open().await?;
        if let Some(table) = &table
            && has_committed(table, segment).await.map_err(to_error)?
        {
            return Ok(());
        }

        let known = table.as_ref().map(schema_of).transpose().map_err(to_error)?;
        let known = known.unwrap_or_else(|| Arc::new(Schema::empty()));
        rows.leave_out_stray_bytes(&known);
        *left_out += rows.limit_parameters(&known);

        let rows = rows.batch(&known)?;
        let mut table = match table {
            Some(table) => table,
            None => {
                let columns = columns(&rows.schema()).map_err(to_error)?;
                let made = CreateBuilder::new()
                    .with_location(self.folder.url.as_str())
                    .with_columns(columns)
                    .with_configuration(self.properties())
                    .with_save_mode(SaveMode::ErrorIfExists);
                made.await.map_err(to_error)?
            }
        };

        let _lock = self.lock(APPEND_LOCK_FOLDER, File::lock_shared).await?;
        let now = Some(Timestamp::now().as_millisecond());
        let transaction = Transaction::new_with_last_update(&segment.job, segment.number, now);
        let properties = CommitProperties::default().with_application_transaction(transaction);
        let mut writer =
            RecordBatchWriter::for_table(&table).map_err(to_error)?.with_commit_properties(properties);
        writer.write_with_mode(rows, WriteMode::MergeSchema).await.map_err(to_error)?;
        let Err(error) = writer.flush_and_commit(&mut table).await else { return Ok(()) };

        self.remove_uncommitted(&writer.flush().await.unwrap_or_default(), &error).await?;
        Err(to_error(error))
    }

    /// Deletes the files of a commit that has lost against another writer. Otherwise they would hold up `forget`.
    async fn remove_uncommitted(&self, written: &[Add], error: &DeltaTableError) -> Result<(), RowsError> {
        if !is_conflict(error) {
            return Ok(());
        }
        // If the store's reply to a commit was lost, its retry conflicts with it. Its files must then stay.
        let named = self.named_files().await?;
        let unnamed = written.iter().filter(|file| named.iter().all(|named| named.path() != file.path));
        self.folder.remove(unnamed.map(|file| file.path.clone()).collect()).await
    }

    /// Removes expired rows, and merges small files. Call this only on a node whose clock is trusted. Appends and
    /// queries continue meanwhile. A file that another writer changes is left for the next call.
    pub async fn compact(&self, expired: Option<&Expired>) -> Result<(), RowsError> {
        if let Some(Expired { condition, before }) = expired {
            for file in self.named_files().await?.into_iter().filter(|file| begins_before(file, *before)) {
                let files = [file];
                self.with_files(&files, self.rewrite(&files, Some(condition))).await?;
            }
        }
        let files = self.named_files().await?;
        let mut by_size: std::collections::BTreeMap<u32, Vec<LogicalFileView>> = Default::default();
        for file in files.into_iter().filter(|file| file.size() < FILE_BYTES_MAX) {
            // Each size class spans a factor of 8.
            by_size.entry(file.size().max(1).ilog2() / 3).or_default().push(file);
        }
        for files in by_size.into_values().filter(|files| files.len() >= FILES_PER_MERGE) {
            self.with_files(&files, self.rewrite(&files, None)).await?;
        }
        let _locks = (
            self.lock(REWRITE_LOCK_FOLDER, File::lock).await?,
            self.lock(APPEND_LOCK_FOLDER, File::lock).await?,
        );
        self.limit_markers().await?;
        (self.on_progress)();
        self.sweep(VacuumMode::Full, READ_TIME_MAX.max(COMMIT_TIME_MAX) / self.speedup.get()).await
    }

    /// Sets `MARKERS_KEPT` on a table of an earlier release, which does not have this property.
    async fn limit_markers(&self) -> Result<(), RowsError> {
        let Some(table) = self.open().await? else { return Ok(()) };
        let to_error = |error| self.error(&error);
        if table.state().map_err(to_error)?.metadata().configuration().contains_key(MARKERS_KEPT.0) {
            return Ok(());
        }
        let property = [(MARKERS_KEPT.0.to_owned(), MARKERS_KEPT.1.to_owned())];
        table.set_tbl_properties().with_properties(property.into()).await.map(drop).map_err(to_error)
    }

    pub(super) async fn named_files(&self) -> Result<Vec<LogicalFileView>, RowsError> {
        let Some(table) = self.open().await? else { return Ok(Vec::new()) };
        Ok(table.eager_snapshot().await.map_err(|error| self.error(&error))?.log_data().iter().collect())
    }

    /// Deletes the rows that match the condition from all files, including those that no commit names.
    /// Returns their number.
    pub async fn forget(&self, condition: &RowCondition, writers: Writers) -> Result<u64, RowsError> {
        let mut forgotten = 0;
        let _lock = self.lock(REWRITE_LOCK_FOLDER, File::lock).await?;

        let changed = || RowsError::Storage {
            path: self.folder.name.clone(),
            reason: "another node has changed the table meanwhile; repeat this".to_owned().into(),
        };
        for _ in 0..COMMITS_AWAITED {
            let Some(table) = self.open().await? else {
                if writers == Writers::ThisNode {
                    self.remove_files_without_log()?;
                }
                return Ok(forgotten);
            };

            let all = table.eager_snapshot().await.map_err(|error| self.error(&error))?;
            for file in all.log_data().iter() {
                forgotten += self.rewrite(&[file], Some(condition)).await?.ok_or_else(changed)?;
            }

            // Queries that are reading these files fail now. They succeed when repeated.
            self.sweep(VacuumMode::Lite, Duration::ZERO).await?;
            if self.sweep_unreferenced(condition, writers).await? {
                return Ok(forgotten);
            }

            tokio::time::sleep(COMMIT_WAIT).await;
        }

        let reason = format!(
            "{forgotten} rows are gone, but files of an unfinished commit have more; repeat this in {} minutes, when they can be deleted",
            COMMIT_TIME_MAX.as_secs() / 60
        );
        Err(RowsError::Storage { path: self.folder.name.clone(), reason: reason.into() })
    }

    /// Deletes files that no commit names. In a shared table, recent files stay, because another node may be
    /// committing them. Returns whether the files that are left are free of matching rows.
    async fn sweep_unreferenced(
        &self,
        condition: &RowCondition,
        writers: Writers,
    ) -> Result<bool, RowsError> {
        let min_age = if writers == Writers::ThisNode { Duration::ZERO } else { COMMIT_TIME_MAX };
        if writers != (Writers::AllNodes { is_clock_trusted: false }) {
            self.sweep(VacuumMode::Full, min_age).await?;
            self.remove_torn(min_age)?;
        }
        let remaining_files = self.folder.data_files().await?;
        // The Delta log is read after the listing, so that a file committed in between counts as named.
        let Some(table) = self.open().await? else { return Ok(true) };
        let files = table.eager_snapshot().await.map_err(|error| self.error(&error))?;
        let named: HashSet<String> = files.log_data().iter().map(|file| file.path().into_owned()).collect();
        let is_unnamed = |name: &String| name.ends_with(".parquet") && !named.contains(name);
        for name in remaining_files.into_iter().filter(is_unnamed) {
            let context = super::query::context(&self.folder)?;
            let rows = context.read_parquet(self.folder.address_of(&name)?, ParquetReadOptions::default());
            let rows = rows.await?;
            let predicate = parse_condition(&rows, &condition.for_table(rows.schema().inner())?.sql)?;
            if rows.filter(predicate)?.count().await? > 0 {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Deletes the data files of a local table that has no Delta log. An interrupted first commit or first transfer leaves
    /// them, and no query can read them.
    fn remove_files_without_log(&self) -> Result<(), RowsError> {
        let Ok(folder) = self.folder.url.to_file_path() else { return Ok(()) };
        if self.folder.bucket()?.is_some() || !folder.is_dir() {
            return Ok(());
        }

        for file in std::fs::read_dir(folder)? {
            let file = file?;
            if file.file_name().to_string_lossy().starts_with("part-") {
                std::fs::remove_file(file.path())?;
            }
        }
        Ok(())
    }

    /// Deletes unfinished files of killed processes from a local folder. The store first writes to `NAME#1`,
    /// and its listings omit such files.
    fn remove_torn(&self, min_age: Duration) -> Result<(), RowsError> {
        if self.folder.bucket()?.is_some() {
            return Ok(());
        }
        let Ok(folder) = self.folder.url.to_file_path() else { return Ok(()) };
        for file in std::fs::read_dir(folder)? {
            let file = file?;
            let age = file.metadata()?.modified()?.elapsed().unwrap_or_default();
            if file.file_name().to_string_lossy().contains('#') && age >= min_age {
                std::fs::remove_file(file.path())?;
            }
        }
        Ok(())
    }

    /// Replaces the files by a single one, without the rows in `left_out`. Returns the number of rows left
    /// out; `None` if another writer was faster.
    async fn rewrite(
        &self,
        files: &[LogicalFileView],
        left_out: Option<&RowCondition>,
    ) -> Result<Option<u64>, RowsError> {
        let mut rows = self.read(files).await?;
        let mut gone = 0;
        if let Some(condition) = left_out {
            let predicate = translated(&rows, condition).await?.sql;
            gone = rows.clone().filter(parse_condition(&rows, &predicate)?)?.count().await? as u64;
            if gone == 0 {
                return Ok(Some(0));
            }
            // Rows for which the condition is NULL stay.
            rows = rows.clone().filter(parse_condition(&rows, &format!("({predicate}) IS NOT TRUE"))?)?;
        }
        Ok(self
            .replace(files, rows.execute_stream().await?.err_into(), left_out.is_some())
            .await?
            .then_some(gone))
    }

    async fn existing(&self) -> Result<DeltaTable, RowsError> {
        self.open().await?.ok_or_else(|| RowsError::file(&self.folder.name, "the table is gone"))
    }

    pub(super) async fn read(&self, files: &[LogicalFileView]) -> Result<DataFrame, RowsError> {
        let schema = schema_of(&self.existing().await?).map_err(|error| self.error(&error))?;
        let paths =
            files.iter().map(|file| self.folder.address_of(&file.path())).collect::<Result<_, _>>()?;
        Ok(super::query::context(&self.folder)?.read_table(files_table(paths, schema)?)?)
    }

    /// Replaces the files by a single one with these rows. `drops_rows` means that some of the files' rows are
    /// left out. Returns false if another writer was faster.
    pub(super) async fn replace(
        &self,
        files: &[LogicalFileView],
        mut rows: impl Stream<Item = Result<RecordBatch, RowsError>> + Unpin,
        drops_rows: bool,
    ) -> Result<bool, RowsError> {
        let table = self.existing().await?;
        let to_error = |error| self.error(&error);

        // The commit detects only conflicts that arise after the table was opened, so earlier ones are checked here.
        if !contains_all_files(&table, files).await.map_err(to_error)? {
            return Ok(false);
        }

        let mut writer = RecordBatchWriter::for_table(&table).map_err(to_error)?;
        while let Some(batch) = rows.next().await {
            let batch = batch?;
            (self.on_progress)();
            if batch.num_rows() > 0 {
                writer.write(batch).await.map_err(to_error)?;
            }
        }

        let written = writer.flush().await.map_err(to_error)?;
        let added = written.iter().cloned().map(|mut add| {
            add.data_change = drops_rows;
            Action::Add(add)
        });
        let removed = files.iter().map(|file| Action::Remove(file.remove_action(drops_rows)));

        let operation = if drops_rows {
            // The Delta log must not repeat the condition, which may name the person whose data is erased.
            DeltaOperation::Delete { predicate: None }
        } else {
            DeltaOperation::Optimize { predicate: None, target_size: FILE_BYTES_MAX }
        };

        let snapshot = table.state().map_err(to_error)?.snapshot();
        let commit =
            CommitBuilder::from(CommitProperties::default()).with_actions(removed.chain(added).collect());
        let Err(error) = commit.build(Some(snapshot.as_ref()), table.log_store(), operation).await else {
            return Ok(true);
        };

        self.remove_uncommitted(&written, &error).await?;
        if is_conflict(&error) { Ok(false) } else { Err(to_error(error)) }
    }

    /// Deletes files that the table has not used for this long. Full mode also deletes files that were never
    /// committed.
    async fn sweep(&self, mode: VacuumMode, min_age: Duration) -> Result<(), RowsError> {
        let Some(table) = self.open().await? else { return Ok(()) };
        let seconds = i64::try_from(min_age.as_secs()).unwrap_or(i64::MAX);
        let swept = table
            .vacuum()
            .with_mode(mode)
            .with_retention_period(chrono::Duration::seconds(seconds))
            .with_enforce_retention_duration(false);
        let swept = if min_age.is_zero() { swept.with_clock(Arc::new(EndOfTime)) } else { swept };
        swept.await.map(drop).map_err(|error| self.error(&error))
    }

    /// Files and columns of the table; `None` if nothing is recorded yet.
    pub(super) async fn files(&self) -> Result<Option<(Vec<String>, SchemaRef)>, RowsError> {
        let Some(table) = self.open().await? else { return Ok(None) };
        let schema = schema_of(&table).map_err(|error| self.error(&error))?;
        let files = table.eager_snapshot().await.map_err(|error| self.error(&error))?;
        let files = files
            .log_data()
            .iter()
            .map(|file| self.folder.address_of(&file.path()))
            .collect::<Result<_, _>>()?;
        Ok(Some((files, schema)))
    }

    pub(super) fn folder(&self) -> &Folder {
        &self.folder
    }
}

fn is_conflict(error: &DeltaTableError) -> bool {
    matches!(error, DeltaTableError::Transaction { source: TransactionError::CommitConflict(_) })
}

async fn contains_all_files(table: &DeltaTable, files: &[LogicalFileView]) -> Result<bool, DeltaTableError> {
    let named: HashSet<String> =
        table.eager_snapshot().await?.log_data().iter().map(|file| file.path().into_owned()).collect();
    Ok(files.iter().all(|file| named.contains(&*file.path())))
}

fn schema_of(table: &DeltaTable) -> Result<SchemaRef, DeltaTableError> {
    let schema: Schema = (&table.state()?.metadata().parse_schema()?).try_into_arrow()?;
    Ok(Arc::new(schema))
}

/// Whether the file may have a row from before this time, in microseconds since 1970.
fn begins_before(file: &LogicalFileView, time: i64) -> bool {
    let stats: Option<serde_json::Value> = file.stats().and_then(|stats| serde_json::from_str(&stats).ok());
    let oldest = stats.and_then(|stats| stats["minValues"]["time"].as_str()?.parse::<Timestamp>().ok());
    oldest.is_none_or(|oldest| oldest.as_microsecond() < time)
}

#[cfg(test)]
mod tests {
    use deltalake_core::kernel::{DataType, StructField};

    use super::*;

    #[tokio::test]
    async fn markers_expire_also_in_a_table_of_an_earlier_release() {
        let folder = tempfile::tempdir().unwrap();
        let log = InferenceLogTable::at(folder.path().to_str().unwrap()).unwrap();
        let dated = |name, days_ago: i64| {
            Transaction::new_with_last_update(
                name,
                1,
                Some(Timestamp::now().as_millisecond() - days_ago * 86_400_000),
            )
        };
        let markers = CommitProperties::default()
            .with_application_transactions(vec![dated("old", 91), dated("new", 89)]);
        let columns = [StructField::nullable("time", DataType::LONG)];
        let made = CreateBuilder::new().with_location(log.folder.url.as_str()).with_columns(columns);
        made.with_commit_properties(markers).await.unwrap();
        let has = async |name: &str| {
            has_committed(&log.existing().await.unwrap(), &RunKey { job: name.to_owned(), number: 1 })
                .await
                .unwrap()
        };
        assert!(has("old").await);
        log.compact(None).await.unwrap();
        deltalake_core::checkpoints::create_checkpoint(&log.existing().await.unwrap()).await.unwrap();
        assert_eq!((has("old").await, has("new").await), (false, true));
    }
}
