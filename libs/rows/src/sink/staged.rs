//! Output that several processes write in chunks and one process commits. The rows appear exactly once, even
//! if chunks or the commit are repeated or come late.
//! Each chunk (a part of the run) is first staged where readers do not see it. The commit then publishes all chunks:
//! it renames their files, adds them to a Delta log, or lets the database do so. An output folder holds:
//!
//! ```text
//! _starling/JOB-NUMBER/        the staged files of a run
//! _starling/JOB-NUMBER.done    the receipt: an empty file that marks the run as committed to a plain folder
//! _starling/JOB-NUMBER.files   the names of the input files that have been read
//! part-JOB-NUMBER-PART.csv     a published chunk
//! ```

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::SchemaRef;
use futures::StreamExt;
use serde::{Deserialize, Serialize};
use tokio::task::{JoinHandle, block_in_place, spawn_blocking};

use super::delta::{self, DeltaSink};
use super::delta_commit::{self, UncommittedFiles};
use super::earlier_folders::EarlierFolders;
use super::folder::{CurrentFile, DONE, require_empty};
use super::partition::PartitionBinding;
use super::{Destination, IfExists, SinkFormat, SinkTarget, bad_rows};
use crate::address::Partition;
use crate::source::Selection;
use crate::storage::Folder;
use crate::{RowsError, database};

/// Folder for uncommitted files. Readers such as Spark skip names that begin with `_`.
const STAGING: &str = "_starling";
/// Number of batches that wait for the database.
const BATCHES_AHEAD: usize = 4;
/// Number of folders that are listed at the same time.
const LISTED_AT_ONCE: usize = 16;
/// Number of receipts kept for each job. A process that commits again after more runs than this is not
/// recognised.
const RECEIPTS_KEPT: usize = 50;

/// Identifies one run of a job. The runs of a job are committed one after the other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunKey {
    /// Name of the job, unique among all jobs that write to the same target.
    pub job: String,
    /// Number of the run, larger than those of earlier runs.
    pub number: i64,
}

impl fmt::Display for RunKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.job, self.number)
    }
}

/// Job name of runs that no cluster started. Their number is the time when they started, in nanoseconds.
pub(crate) const LOCAL: &str = "run";
/// A local run is assumed to have ended this long after its start.
const LOCAL_RUN_NANOS_MAX: i64 = 7 * 24 * 3600 * 1_000_000_000;

impl RunKey {
    /// Whether the run with this number of the same job is over. The runs of one job come one after the other,
    /// but local runs may overlap.
    pub(crate) fn has_outlived(&self, number: i64) -> bool {
        let newest =
            if self.job == LOCAL { self.number.saturating_sub(LOCAL_RUN_NANOS_MAX) } else { self.number };
        number < newest
    }

    fn staged(&self, name: &str) -> String {
        format!("{STAGING}/{self}/{name}")
    }

    /// File with the names of all input files that this run and earlier ones have read.
    fn files(&self) -> String {
        format!("{STAGING}/{self}.files")
    }

    fn receipt(&self) -> String {
        format!("{STAGING}/{self}.done")
    }
}

/// Receives the rows of one chunk of a run. If two processes write the same chunk, they write the same rows.
pub struct StagedSink {
    folder: Option<Folder>,
    destination: String,
    binding: PartitionBinding,
    run: RunKey,
    part: String,
    kind: Kind,
}

enum Kind {
    /// Channel to the thread that writes the rows to a database, and the mark that all rows were sent.
    Table(SyncSender<RecordBatch>, JoinHandle<Result<(), RowsError>>, Arc<AtomicBool>),
    File(Box<CurrentFile>),
    Delta(Box<DeltaSink>),
}

impl StagedSink {
    /// `part` names the chunk within the run.
    pub async fn open(
        target: &SinkTarget,
        run: &RunKey,
        part: &str,
        schema: SchemaRef,
    ) -> Result<Self, RowsError> {
        let target = &target.clone().resolve(&[]).await?;
        let binding = PartitionBinding::new(target.partition(), Arc::clone(&schema));
        if let Destination::Table(table) = &target.destination {
            let destination = table.to_string();
            let (sender, receiver) = sync_channel(BATCHES_AHEAD);
            let table = table.clone();
            let staged_run = run.clone();
            let name = part.to_owned();
            let is_complete = Arc::new(AtomicBool::new(false));
            let mark = Arc::clone(&is_complete);
            let staging =
                spawn_blocking(move || table.stage(&staged_run, &name, schema, receiver.into_iter(), &mark));
            let run = run.clone();
            let part = part.to_owned();
            let kind = Kind::Table(sender, staging, is_complete);
            return Ok(Self { folder: None, destination, binding, run, part, kind });
        }

        let (folder, format) = target.shared_folder()?;
        let kind = match format {
            SinkFormat::Delta => {
                Kind::Delta(Box::new(DeltaSink::open(folder.clone(), false, target, schema).await?))
            }
            _ => {
                let name = run.staged(&staged_name(target, part, format));
                Kind::File(Box::new(CurrentFile::new(
                    &folder,
                    name,
                    format,
                    &binding.schema_without_columns()?,
                )?))
            }
        };

        let destination = folder.name.clone();
        let run = run.clone();
        let part = part.to_owned();
        Ok(Self { folder: Some(folder), destination, binding, run, part, kind })
    }

    pub async fn write(&mut self, rows: RecordBatch) -> Result<(), RowsError> {
        match &mut self.kind {
            Kind::Table(sender, staging, _) => {
                self.binding.require_same(&self.destination, &rows)?;
                if block_in_place(|| sender.send(rows)).is_ok() {
                    return Ok(());
                }
                // The thread has failed. Its error ends the run now, and not after all rows are scored.
                // Its handle can be awaited only once, so a task that just fails replaces it for later calls.
                let ended =
                    spawn_blocking(|| Err(RowsError::Refused("the database takes no more rows".to_owned())));
                let staging = std::mem::replace(staging, ended);
                staging.await.unwrap_or_else(|error| Err(RowsError::unusable(error)))
            }
            Kind::File(file) => {
                self.binding.require_same(&self.destination, &rows)?;
                block_in_place(|| file.write(&self.binding.without_columns(&rows)?))
            }
            Kind::Delta(sink) => sink.write(rows).await,
        }
    }

    /// Completes the chunk, so that it can be committed.
    pub async fn finish(self) -> Result<(), RowsError> {
        let Self { folder, run, part, kind, .. } = self;
        match (kind, folder) {
            (Kind::Table(sender, staging, is_complete), _) => {
                is_complete.store(true, Ordering::Release);
                drop(sender);
                staging.await.unwrap_or_else(|error| Err(RowsError::unusable(error)))
            }
            (Kind::File(file), Some(folder)) => {
                let (name, temp_file) = block_in_place(|| file.end())?;
                folder.put_file(&name, temp_file).await
            }
            (Kind::Delta(mut sink), Some(folder)) => {
                let file_list =
                    serde_json::to_vec(&sink.close_files().await?).map_err(std::io::Error::other)?;
                folder.put(&run.staged(&format!("{part}.json")), file_list).await
            }
            (_, None) => Ok(()),
        }
    }
}

/// DuckDB reads hidden folders too, so a staged file must not have the extension of the output files.
fn staged_name(target: &SinkTarget, stem: &str, format: SinkFormat) -> String {
    let mark = if target.placement.is_shared_with_older_nodes { "" } else { ".staged" };
    format!("{stem}.{}{mark}", format.file_extension())
}

/// The resolved target, with its folder and format.
async fn resolve_folder(target: &SinkTarget) -> Result<(SinkTarget, Folder, SinkFormat), RowsError> {
    let target = target.clone().resolve(&[]).await?;
    let (folder, format) = target.shared_folder()?;
    Ok((target, folder, format))
}

/// Checks that a new run may write to the target.
pub async fn require_free(target: &SinkTarget) -> Result<(), RowsError> {
    if let Destination::Table(table) = &target.destination {
        return block_in_place(|| table.require_free(target));
    }
    let (target, folder, format) = resolve_folder(target).await?;
    match format {
        SinkFormat::Delta => {
            delta::require_free(&folder, delta::writable(&folder, &target).await?.as_ref(), &target).await
        }
        _ => require_empty(&folder, target.existing, "").await.map(drop),
    }
}

/// Stores the rows of a chunk that could not be scored, in the format of the quarantine.
pub async fn stage_bad_rows(
    target: &SinkTarget,
    run: &RunKey,
    part: &str,
    file: &Path,
) -> Result<(), RowsError> {
    let content = std::fs::read(file)?;
    if let Destination::Table(table) = &target.destination {
        return block_in_place(|| table.stage_bad_rows(run, part, &String::from_utf8_lossy(&content)));
    }
    let (_, folder, _) = resolve_folder(target).await?;
    folder.put(&run.staged(&format!("{part}.bad")), content).await
}

/// Exports the rows of a database to a file next to the output, where all nodes can read it. Returns its
/// address and what it could not copy exactly, or `None` if the output goes to a database too.
pub async fn stage_input(
    target: &SinkTarget,
    run: &RunKey,
    rows: &Selection,
) -> Result<Option<(String, database::ExportLosses)>, RowsError> {
    let Some(from) = rows.from.first().and_then(|from| database::DatabaseAddress::parse(from)) else {
        return Ok(None);
    };
    if matches!(target.destination, Destination::Table(_)) {
        return Ok(None);
    }
    let (_, folder, _) = resolve_folder(target).await?;
    let from = from?;
    let name = run.staged(&staged_name(target, "input", SinkFormat::Parquet));
    let file = folder.temp_file(&name)?;
    let losses = block_in_place(|| from.export(rows.query.as_deref(), file.path()))?;
    folder.put_file(&name, file).await?;
    Ok(Some((format!("{}/{name}", folder.name), losses)))
}

/// The input files that committed runs of a job have read.
#[derive(Debug, Default)]
pub struct FilesRead {
    pub names: BTreeSet<String>,
    /// Whether the folders of other dates may have a newer list, but cannot be listed.
    pub is_incomplete: bool,
}

/// Reads the list of input files that the newest committed run has saved. `template` is the output address with
/// date placeholders, from which the output folders of other dates are found.
pub async fn files_read(target: &SinkTarget, template: &str, run: &RunKey) -> Result<FilesRead, RowsError> {
    let (target, own, format) = resolve_folder(target).await?;
    let is_in_table =
        |column: &str| format == SinkFormat::Delta && target.partition().columns().any(|it| it == column);

    // All partitions of a Delta table keep their lists in the table's folder, so the partition is cut off.
    let (template, _) = Partition::at_end_of(template, is_in_table);
    let mut other_dates = EarlierFolders::from_template(template).unwrap_or_default();
    let mut others = Vec::new();
    while let Some(folder) = other_dates.next().await? {
        others.push(folder);
    }

    let number_of = |name: &str| {
        let name = name.strip_prefix(STAGING)?.strip_prefix('/')?.strip_prefix(&run.job)?;
        name.strip_prefix('-')?.strip_suffix(".files")?.parse::<i64>().ok().filter(|it| *it < run.number)
    };

    // The run number and the folder of each list that an earlier run has saved.
    let mut lists = Vec::from_iter(
        own.list_recursive(STAGING).await?.iter().filter_map(|it| Some((number_of(it)?, &own))),
    );
    let mut is_incomplete = other_dates.is_denied;
    let mut listings = futures::stream::iter(&others).map(|it| it.entries(STAGING)).buffered(LISTED_AT_ONCE);
    for folder in &others {
        let listing = listings.next().await.transpose()?.flatten();
        is_incomplete |= listing.is_none();
        let files = listing.into_iter().flat_map(|it| it.objects);
        lists.extend(files.filter_map(|it| Some((number_of(it.location.as_ref())?, folder))));
    }

    lists.sort_by_key(|(number, _)| *number);
    let mut names = BTreeSet::new();
    while let Some((number, folder)) = lists.pop() {
        let earlier_run = RunKey { job: run.job.clone(), number };
        if is_committed(folder, format, &earlier_run).await? {
            let list = folder.get(&earlier_run.files()).await?.unwrap_or_default();
            names.extend(String::from_utf8_lossy(&list).lines().map(str::to_owned));
            if folder.url == own.url {
                break;
            }
            // A list from an older Starling covers only its own folder, so the target folder's list is read too.
            lists.retain(|(_, it)| it.url == own.url);
        }
    }

    Ok(FilesRead { names, is_incomplete })
}

/// Stores the names of the input files that this run and earlier ones have read. The list is used only if the
/// run is committed.
pub async fn save_files_read<'a>(
    target: &SinkTarget,
    run: &RunKey,
    names: impl Iterator<Item = &'a str>,
) -> Result<(), RowsError> {
    let (_, folder, _) = resolve_folder(target).await?;
    folder.put(&run.files(), names.collect::<Vec<_>>().join("\n").into_bytes()).await
}

async fn is_committed(folder: &Folder, format: SinkFormat, run: &RunKey) -> Result<bool, RowsError> {
    match format {
        SinkFormat::Delta => delta_commit::is_committed(folder, run).await,
        _ => folder.has(&run.receipt()).await,
    }
}

/// Commits all chunks. Does nothing if the run is committed already.
pub async fn commit(target: &SinkTarget, run: &RunKey, parts: &[String]) -> Result<(), RowsError> {
    if let Destination::Table(table) = &target.destination {
        return block_in_place(|| table.commit(target, run, parts));
    }

    let (target, folder, format) = resolve_folder(target).await?;

    // Lists the files of bad rows that this run replaces. The list is saved only once, before the commit, so it
    // never has the files of later runs.
    let replaced = bad_rows::replaced(&folder, &target).await?;
    let list = run.staged("replaced-bad-rows");
    let is_committed = is_committed(&folder, format, run).await?;
    if !is_committed && !replaced.is_empty() {
        folder.put_if_absent(&list, replaced.join("\n").into_bytes()).await?;
    }

    if !is_committed {
        match format {
            SinkFormat::Delta => commit_delta(&folder, &target, run, parts).await?,
            _ => commit_files(&folder, format, &target, run, parts).await?,
        }
    } else if format != SinkFormat::Delta && no_other_run_is_committing(&folder, run).await? {
        // The process may have been killed between writing the receipt and writing the `DONE` marker.
        folder.put(DONE, Vec::new()).await?;
    }

    if !replaced.is_empty()
        && let Some(names) = folder.get(&list).await?
    {
        folder.remove(String::from_utf8_lossy(&names).lines().map(str::to_owned).collect()).await?;
    }

    for part in parts {
        folder.rename(&run.staged(&format!("{part}.bad")), &bad_rows::file_name(&target, run, part)).await?;
    }

    tidy(&folder, run).await
}

/// Whether no other run is in the middle of its commit. Such a run has both staged and published files.
async fn no_other_run_is_committing(folder: &Folder, run: &RunKey) -> Result<bool, RowsError> {
    let staged = folder.list_recursive(STAGING).await?;
    // Takes `JOB-NUMBER` from `_starling/JOB-NUMBER/FILE`.
    let runs =
        staged.iter().filter_map(|name| Some(name.strip_prefix(STAGING)?.get(1..)?.split_once('/')?.0));
    let others = BTreeSet::from_iter(
        runs.filter(|other| *other != run.to_string()).map(|other| format!("part-{other}-")),
    );
    let published = folder.data_files().await?;
    let is_from_other_run = |name: &String| others.iter().any(|prefix| name.starts_with(prefix));
    Ok(!published.iter().any(is_from_other_run))
}

async fn commit_delta(
    folder: &Folder,
    target: &SinkTarget,
    run: &RunKey,
    parts: &[String],
) -> Result<(), RowsError> {
    let mut all: Option<UncommittedFiles> = None;
    for part in parts {
        let name = run.staged(&format!("{part}.json"));
        let Some(content) = folder.get(&name).await? else {
            // Another process may have committed the run and removed its files.
            return if delta_commit::is_committed(folder, run).await? {
                Ok(())
            } else {
                Err(RowsError::file(&folder.name, format!("{name} is gone")))
            };
        };
        let part_files: UncommittedFiles = serde_json::from_slice(&content).map_err(std::io::Error::other)?;
        match &mut all {
            Some(all) => all.add(part_files),
            None => all = Some(part_files),
        }
    }
    match all {
        Some(all) => delta_commit::commit(folder, target, &all, Some(run)).await,
        None => Ok(()),
    }
}

async fn commit_files(
    folder: &Folder,
    format: SinkFormat,
    target: &SinkTarget,
    run: &RunKey,
    parts: &[String],
) -> Result<(), RowsError> {
    let own_prefix = format!("part-{run}-");
    let _locked = folder.lock().await?;
    remove_half_published(folder, run).await?;

    let mut replaced = require_empty(folder, target.existing, &own_prefix).await?;
    if target.existing == Some(IfExists::Replace) {
        // The list is made only once: a repeated commit must not remove the output of later runs.
        let name = run.staged("replaced");
        let data_files = folder.data_files().await?;
        let others: Vec<String> =
            data_files.into_iter().filter(|name| !name.starts_with(&own_prefix)).collect();
        folder.put_if_absent(&name, others.join("\n").into_bytes()).await?;
        let content = folder.get(&name).await?.unwrap_or_default();
        replaced = String::from_utf8_lossy(&content).lines().map(str::to_owned).collect();
    }

    folder.remove(vec![DONE.to_owned()]).await?;
    for part in parts {
        let from = run.staged(&staged_name(target, part, format));
        let to = format!("{own_prefix}{part}.{}", format.file_extension());
        if !folder.rename(&from, &to).await? && !folder.has(&to).await? {
            if folder.has(&run.receipt()).await? {
                // Another process has committed the run. Later runs may even have replaced its output.
                return folder.put(DONE, Vec::new()).await;
            }
            return Err(RowsError::file(&folder.name, format!("{from} is gone")));
        }
    }

    folder.remove(replaced).await?;
    folder.sync_folder()?;
    folder.put(&run.receipt(), Vec::new()).await?;
    folder.put(DONE, Vec::new()).await?;
    folder.sync_folder()
}

/// Removes the output of earlier runs that stopped in the middle of their commit.
async fn remove_half_published(folder: &Folder, run: &RunKey) -> Result<(), RowsError> {
    let prefix = format!("{STAGING}/{}-", run.job);
    // Committed runs have no folder here any more.
    let number = |name: String| name.strip_prefix(&prefix)?.split_once('/')?.0.parse::<i64>().ok();
    let unfinished: BTreeSet<i64> =
        folder.list_recursive(STAGING).await?.into_iter().filter_map(number).collect();
    for number in unfinished.into_iter().filter(|number| *number < run.number) {
        let earlier = RunKey { job: run.job.clone(), number };
        if folder.has(&earlier.receipt()).await? {
            continue;
        }
        let other_prefix = format!("part-{earlier}-");
        let visible = folder.data_files().await?.into_iter().filter(|name| name.starts_with(&other_prefix));
        folder.remove(visible.collect()).await?;
    }
    Ok(())
}

/// Removes the temporary files of this run and earlier ones of the job, and old receipts.
async fn tidy(folder: &Folder, run: &RunKey) -> Result<(), RowsError> {
    let prefix = format!("{STAGING}/{}-", run.job);
    // The folder of this run is empty by now, but on a local disk it still exists.
    let mut staged_runs = BTreeSet::from([run.number]);
    let mut marker_files = Vec::new();
    for name in folder.list_recursive(STAGING).await? {
        let Some(rest) = name.strip_prefix(&prefix) else { continue };
        let number = rest.split(['/', '.']).next().and_then(|number| number.parse::<i64>().ok());
        match number {
            Some(number) if number <= run.number && rest.contains('/') => {
                staged_runs.insert(number);
            }
            Some(number) if number < run.number => marker_files.push((number, name)),
            _ => {}
        }
    }
    for number in staged_runs {
        folder.remove_folder(&format!("{prefix}{number}")).await?;
    }
    marker_files.sort();
    // A run leaves up to two files: its receipt and its list of input files.
    marker_files.truncate(marker_files.len().saturating_sub(2 * RECEIPTS_KEPT));
    folder.remove(marker_files.into_iter().map(|(_, name)| name).collect()).await
}

#[cfg(test)]
mod tests {
    use std::fs;

    use datafusion::arrow::array::{ArrayRef, Int64Array};

    use super::*;

    fn rows(values: &[i64]) -> RecordBatch {
        let values: ArrayRef = Arc::new(Int64Array::from(values.to_vec()));
        RecordBatch::try_from_iter([("id", values)]).unwrap()
    }

    fn run(number: i64) -> RunKey {
        RunKey { job: "c0ffee-7".to_owned(), number }
    }

    async fn stage(target: &SinkTarget, run: &RunKey, part: &str, values: &[i64]) {
        let mut sink = StagedSink::open(target, run, part, rows(&[]).schema()).await.unwrap();
        sink.write(rows(values)).await.unwrap();
        sink.finish().await.unwrap();
    }

    /// Writes rows 1 to 3 of the first run in two chunks, without committing them.
    async fn stage_two(to: &Path) -> (SinkTarget, [String; 2]) {
        let target =
            SinkTarget::parse(&to.join("").display().to_string(), None, Some(IfExists::Append)).unwrap();
        let parts = ["0-0-9", "1-0-9"].map(str::to_owned);
        stage(&target, &run(1), &parts[0], &[1, 2]).await;
        stage(&target, &run(1), &parts[1], &[3]).await;
        (target, parts)
    }

    /// The rows that a reader of the folder sees.
    async fn seen(to: &Path) -> Vec<i64> {
        let selection = crate::source::Selection {
            from: vec![to.display().to_string()],
            ..crate::source::Selection::default()
        };
        let nobody = Arc::new(crate::quarantine::Quarantine::new(None, 0));
        let source = crate::source::Source::open(&selection, nobody).await.unwrap();
        let mut read = source.read(&[], &["id".to_owned()]).await.unwrap();
        let mut values = Vec::new();
        while let Some(batch) = read.next().await {
            let batch = batch.unwrap().kept().unwrap();
            let column = batch.column(0).as_any().downcast_ref::<Int64Array>().unwrap().clone();
            values.extend(column.values().iter().copied());
        }
        values.sort_unstable();
        values
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_replacement_removes_the_bad_rows_of_its_date_and_a_late_commit_removes_none() {
        for partition_by in [vec![], vec!["dt".to_owned()]] {
            let folder = tempfile::tempdir().unwrap();
            let root = folder.path().display();
            let target = |day: &str| {
                let target = SinkTarget::parse(&format!("{root}/dt={day}/"), None, Some(IfExists::Replace));
                target.unwrap().partitioned_by(partition_by.clone()).unwrap()
            };
            let parts = ["0".to_owned()];
            let bad = tempfile::NamedTempFile::new().unwrap();
            for (number, day) in [(1, "a,b"), (2, "a"), (3, "a,b")] {
                stage(&target(day), &run(number), "0", &[number]).await;
                fs::write(bad.path(), number.to_string()).unwrap();
                stage_bad_rows(&target(day), &run(number), "0", bad.path()).await.unwrap();
                commit(&target(day), &run(number), &parts).await.unwrap();
            }
            commit(&target("a,b"), &run(1), &parts).await.unwrap();
            let files = glob::glob(&format!("{root}/**/*.ndjson")).unwrap();
            let contents = BTreeSet::from_iter(files.map(|file| fs::read_to_string(file.unwrap()).unwrap()));
            assert_eq!(Vec::from_iter(contents), ["2", "3"]);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_date_remembers_its_files_although_a_newer_list_lacks_them() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().display();
        let target =
            |day: i64| SinkTarget::parse(&format!("{root}/{day}/"), None, Some(IfExists::Append)).unwrap();
        for (day, name) in [(1, "a.csv"), (2, "b.csv")] {
            stage(&target(day), &run(day), "0", &[day]).await;
            save_files_read(&target(day), &run(day), [name].into_iter()).await.unwrap();
            commit(&target(day), &run(day), &["0".to_owned()]).await.unwrap();
        }
        let read = files_read(&target(1), &format!("{root}/{{day}}/"), &run(3)).await.unwrap();
        assert_eq!(Vec::from_iter(read.names), ["a.csv", "b.csv"]);
    }

    #[test]
    fn local_runs_leave_the_tables_of_each_other_alone() {
        let run = |job: &str, number| RunKey { job: job.to_owned(), number };
        let hour = 3_600_000_000_000;
        let week = 7 * 24 * 3_600_000_000_000;
        let now = 10 * week;
        assert!(!run(LOCAL, now).has_outlived(now - hour));
        assert!(run(LOCAL, now).has_outlived(now - week - hour));
        assert!(run("0a1b2c3d-7", 12).has_outlived(11) && !run("0a1b2c3d-7", 12).has_outlived(12));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_run_that_ended_during_its_commit_leaves_no_files() {
        let folder = tempfile::tempdir().unwrap();
        let to = folder.path().join("scores");
        let (target, parts) = stage_two(&to).await;
        // A folder blocks the name of the second chunk.
        let blocked = to.join("part-c0ffee-7-1-1-0-9.parquet/x");
        fs::create_dir_all(&blocked).unwrap();
        assert!(commit(&target, &run(1), &parts).await.is_err());
        fs::remove_dir_all(blocked.parent().unwrap()).unwrap();
        assert_eq!(seen(&to).await, [1, 2]);
        // The first run was cancelled, and another run scores the same files.
        stage(&target, &run(2), &parts[0], &[1, 2, 3]).await;
        commit(&target, &run(2), &parts[..1]).await.unwrap();
        assert_eq!(seen(&to).await, [1, 2, 3]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn chunks_written_twice_are_published_once_and_not_before_the_commit() {
        let folder = tempfile::tempdir().unwrap();
        let to = folder.path().join("scores");
        let (target, parts) = stage_two(&to).await;
        stage(&target, &run(1), &parts[0], &[1, 2]).await;
        assert!(!to.join(DONE).exists());
        commit(&target, &run(1), &parts).await.unwrap();
        // A slow process writes its chunk again, and another one repeats the commit.
        stage(&target, &run(1), &parts[0], &[1, 2]).await;
        commit(&target, &run(1), &parts).await.unwrap();
        assert_eq!(seen(&to).await, [1, 2, 3]);
        assert!(to.join(DONE).exists());
        let left =
            fs::read_dir(to.join(STAGING)).unwrap().map(|one| one.unwrap().file_name()).collect::<Vec<_>>();
        assert_eq!(left, ["c0ffee-7-1.done"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_commit_that_was_killed_after_its_receipt_marks_the_folder_when_it_is_repeated() {
        let folder = tempfile::tempdir().unwrap();
        let to = folder.path().join("scores");
        let (target, parts) = stage_two(&to).await;
        commit(&target, &run(1), &parts).await.unwrap();
        fs::remove_file(to.join(DONE)).unwrap();
        commit(&target, &run(1), &parts).await.unwrap();
        assert!(to.join(DONE).exists());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn of_two_runs_that_replace_one_new_date_together_only_one_stays() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join("scores").join(name);
        let replace = async |day: u8, job: &str, value: i64| {
            let target = SinkTarget::parse(
                &at(&format!("dt={day}/")).display().to_string(),
                None,
                Some(IfExists::Replace),
            );
            let target = target.unwrap().partitioned_by(vec!["dt".to_owned()]).unwrap();
            let run = RunKey { job: job.to_owned(), number: day.into() };
            let parts = ["0".to_owned()];
            stage(&target, &run, &parts[0], &[value]).await;
            commit(&target, &run, &parts).await.unwrap();
        };
        for day in 1..=5 {
            tokio::join!(replace(day, "one", 1), replace(day, "other", 2));
            assert_eq!(seen(&at(&format!("dt={day}"))).await.len(), 1);
        }
        assert_eq!(seen(&at("")).await.len(), 5);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn what_a_killed_process_was_writing_goes_with_the_next_run() {
        let folder = tempfile::tempdir().unwrap();
        let to = folder.path().join("scores");
        let target = SinkTarget::parse(&to.join("").display().to_string(), None, None).unwrap();
        let mut sink = StagedSink::open(&target, &run(1), "0", rows(&[]).schema()).await.unwrap();
        sink.write(rows(&[1])).await.unwrap();
        // The process is killed before it completes the chunk.
        std::mem::forget(sink);
        stage(&target, &run(2), "0", &[2]).await;
        commit(&target, &run(2), &["0".to_owned()]).await.unwrap();
        let names = |folder: &Path| {
            let names =
                fs::read_dir(folder).unwrap().map(|one| one.unwrap().file_name().into_string().unwrap());
            names.collect::<BTreeSet<String>>().into_iter().collect::<Vec<_>>()
        };
        assert_eq!(names(&to), ["_SUCCESS", "_starling", "part-c0ffee-7-2-0.parquet"]);
        assert_eq!(names(&to.join(STAGING)), ["c0ffee-7-2.done"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_committer_that_comes_too_late_removes_nothing_of_later_runs() {
        let folder = tempfile::tempdir().unwrap();
        let to = folder.path().join("scores");
        let target =
            SinkTarget::parse(&to.join("").display().to_string(), None, Some(IfExists::Replace)).unwrap();
        let parts = ["0".to_owned()];
        for number in [1, 2] {
            stage(&target, &run(number), &parts[0], &[number]).await;
            commit(&target, &run(number), &parts).await.unwrap();
        }
        // The process checked for the receipt before it was suspended.
        let (visible, format) = target.shared_folder().unwrap();
        commit_files(&visible, format, &target, &run(1), &parts).await.unwrap();
        assert_eq!(seen(&to).await, [2]);
        assert!(to.join(DONE).exists());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_table_has_a_run_once_and_records_which_files_it_has_read() {
        let folder = tempfile::tempdir().unwrap();
        let to = folder.path().join("scores/");
        let target =
            SinkTarget::parse(&to.display().to_string(), Some(SinkFormat::Delta), Some(IfExists::Append))
                .unwrap();
        let parts = ["0", "1"].map(str::to_owned);
        for number in [1, 2, 3] {
            stage(&target, &run(number), &parts[0], &[number * 10]).await;
            stage(&target, &run(number), &parts[1], &[number * 10 + 1]).await;
            let name = format!("day-{number}.csv");
            let known = files_read(&target, "", &run(number)).await.unwrap().names;
            let names = known.iter().map(String::as_str).chain([name.as_str()]);
            save_files_read(&target, &run(number), names).await.unwrap();
            // The third run is never committed.
            if number < 3 {
                commit(&target, &run(number), &parts).await.unwrap();
                commit(&target, &run(number), &parts).await.unwrap();
            }
        }
        let (visible, _) = target.shared_folder().unwrap();
        let table = deltalake_core::open_table(visible.url.clone()).await.unwrap();
        assert_eq!((table.version(), table.get_file_uris().await.unwrap().count()), (Some(1), 4));
        assert_eq!(
            Vec::from_iter(files_read(&target, "", &run(4)).await.unwrap().names),
            ["day-1.csv", "day-2.csv"]
        );
    }
}
