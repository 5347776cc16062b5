//! Counts the rows that could not be scored, and writes them to a file with reason and position.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::io::{BufWriter, ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use datafusion::arrow::json::writer::{JsonArray, WriterBuilder};
use datafusion::arrow::record_batch::RecordBatch;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use starling_reason::Reason;
use tempfile::NamedTempFile;

use crate::RowsError;
use crate::column::holds_images;
use crate::written_numbers::WrittenNumbers;

pub(crate) const ENCODING_ADVICE: &str =
    "name its encoding, as in --csv encoding=windows-1252 (`csv.encoding` in a job), or save it as UTF-8";
const FIRST_ROWS_KEPT: usize = 3;
/// A stored message has only the end of a longer name.
const NAME_BYTES_MAX: usize = 120;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RowOrigin {
    /// Name of the file, if it is known.
    pub file: Option<String>,
    /// Unit of `number`: `line` or `row`.
    pub unit: &'static str,
    /// Number of the line or row, counted from 1.
    pub number: u64,
}

impl std::fmt::Display for RowOrigin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.file {
            Some(file) => write!(f, "{file}, {} {}", self.unit, self.number),
            None => write!(f, "{} {}", self.unit, self.number),
        }
    }
}

/// The kind of problem that a row has. Its text quotes nothing, so it may be stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Cause {
    #[error("the row cannot be read")]
    Unreadable,
    #[error("the row is not UTF-8")]
    Encoding,
    #[error(
        "an empty line in a single column may be a missing value; if so, write \"\" in it or give a run --csv missing='' (`csv.missing` in a job), and otherwise remove it"
    )]
    EmptyLine,
    #[error("the line looks like the units of the columns; remove it, or move it down if it is a row")]
    Units,
    #[error("the value does not have the type of its column")]
    ColumnType,
    #[error("the value does not fit the model's input")]
    Input,
    #[error("the model refuses the row, or fails on it")]
    Model,
    #[error("the model takes longer for the row than the version's maxRunTime")]
    Late,
}

/// A row that could not be scored.
#[derive(Debug, Clone, PartialEq)]
pub struct BadRow {
    pub origin: RowOrigin,
    /// The column at fault, if there is a single one.
    pub column: Option<String>,
    pub cause: Cause,
    /// The problem: what was expected, and what was found.
    pub reason: String,
    /// Values of the row, as far as they could be read.
    pub values: Map<String, Value>,
}

impl BadRow {
    /// Names the place and the problem. Only the quoted form has values.
    fn message(&self) -> Reason {
        let locate = |shorten: fn(&str) -> &str| {
            let file = self.origin.file.as_deref().map(|file| shorten(file).to_owned());
            let column = self.column.as_deref().map(|column| format!(", column '{}'", shorten(column)));
            format!("{}{}", RowOrigin { file, ..self.origin }, column.unwrap_or_default())
        };
        let stored =
            locate(|name| &name[name.ceil_char_boundary(name.len().saturating_sub(NAME_BYTES_MAX))..]);
        Reason::quoting(
            format!("{stored}: {}", self.cause),
            format!("{}: {}", locate(|name| name), self.reason),
        )
    }

    fn advice(&self) -> String {
        match (self.cause, &self.column) {
            (Cause::Encoding, _) => format!("; {ENCODING_ADVICE}"),
            (Cause::ColumnType, Some(name)) => {
                format!("; --text {name} (`text: [{name}]` in a job) reads it as text")
            }
            _ => String::new(),
        }
    }
}

/// Counts oddities that a user should know about, although they make no row bad.
#[derive(Debug, Default)]
pub struct RowWarnings {
    empty_rows: AtomicU64,
    other_lines: AtomicU64,
    short_rows: AtomicU64,
    missing: AtomicU64,
    unknown_categories: Mutex<BTreeMap<String, u64>>,
}

impl RowWarnings {
    pub(crate) fn empty_row(&self) {
        self.empty_rows.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn other_lines(&self, lines: usize) {
        self.other_lines.fetch_add(lines as u64, Ordering::Relaxed);
    }

    pub(crate) fn short_row(&self) {
        self.short_rows.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts values such as `?` that were treated as missing numbers.
    pub(crate) fn missing(&self, values: usize) {
        self.missing.fetch_add(values as u64, Ordering::Relaxed);
    }

    pub(crate) fn count_unknown(&self, input: &str, values: u64) {
        *self.unknown_categories.lock().entry(input.to_owned()).or_default() += values;
    }

    /// For each input that had some, the number of values that are not among its categories.
    pub fn unknown_categories(&self) -> BTreeMap<String, u64> {
        self.unknown_categories.lock().clone()
    }

    /// One sentence for each count that is not 0.
    pub fn notes(&self) -> Vec<String> {
        let counters = [
            (&self.empty_rows, "rows without any value, skipped"),
            (&self.other_lines, "lines with a total, a footnote or a repeated header, skipped"),
            (&self.short_rows, "rows that end early; their last columns are missing"),
            (&self.missing, "values such as '?' or '-', read as missing numbers"),
        ];
        let counted = counters.into_iter().map(|(count, what)| (count.load(Ordering::Relaxed), what));
        let counts = counted.filter(|(count, _)| *count > 0).map(|(count, what)| format!("{what}: {count}"));
        let unknown = self.unknown_categories().into_iter();
        let unknown = unknown.map(|(input, count)| {
            format!("values of '{input}' that are not among the model's categories: {count}")
        });
        counts.chain(unknown).collect()
    }
}

/// Collects bad rows, up to a maximum.
pub struct Quarantine {
    path: Option<PathBuf>,
    max: u64,
    collected: Mutex<Collected>,
    passed: Arc<RowWarnings>,
}

#[derive(Default)]
struct Collected {
    count: u64,
    /// The earliest bad rows in their order, each with its message.
    first: Vec<(RowOrigin, Reason)>,
    file: Option<BufWriter<NamedTempFile>>,
    is_discarded: bool,
}

impl Quarantine {
    /// Creates a quarantine for up to `max` bad rows. They are written to `path` as JSON lines, or only
    /// counted if it is `None`.
    pub fn new(path: Option<PathBuf>, max: u64) -> Self {
        Self { path, max, collected: Mutex::default(), passed: Arc::default() }
    }

    /// The file for bad rows. Completing the quarantine replaces or deletes it.
    pub fn path(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    /// Counts of oddities that make no row bad.
    pub fn passed(&self) -> &Arc<RowWarnings> {
        &self.passed
    }

    /// Number of bad rows.
    pub fn count(&self) -> u64 {
        self.collected.lock().count
    }

    /// Position and reason of the first bad row.
    pub fn first(&self) -> Option<String> {
        self.collected.lock().first.first().map(|(_, message)| message.with_quotation().to_owned())
    }

    /// Position and cause of the earliest bad rows, without their values.
    pub fn first_places(&self) -> Vec<String> {
        self.collected.lock().first.iter().map(|(_, message)| message.to_string()).collect()
    }

    /// Like [`Self::first`], without the position.
    pub fn first_reason(&self) -> Option<String> {
        let (origin, message) = self.collected.lock().first.first().cloned()?;
        Some(
            message
                .with_quotation()
                .strip_prefix(&origin.to_string())?
                .trim_start_matches([':', ',', ' '])
                .to_owned(),
        )
    }

    /// Adds a bad row. Fails if there are more than the maximum, which ends the run.
    pub fn take(&self, row: BadRow) -> Result<(), RowsError> {
        let mut collected = self.collected.lock();
        if collected.is_discarded {
            return Err(RowsError::Refused("the run was aborted".to_owned()));
        }

        collected.count += 1;
        if let Some(path) = &self.path {
            let line = json!({
                "file": row.origin.file,
                row.origin.unit: row.origin.number,
                "column": row.column,
                "reason": row.reason,
                "values": row.values,
            });

            let written = match &mut collected.file {
                Some(file) => writeln!(file, "{line}"),
                None => temp_file_next_to(path).and_then(|file| {
                    let mut file = BufWriter::new(file);
                    writeln!(file, "{line}")?;
                    collected.file = Some(file);
                    Ok(())
                }),
            };
            written.map_err(|error| RowsError::file(path.display(), error))?;
        }

        if collected.count > self.max {
            let message = row.message().map(|message| match self.max {
                0 => format!("{message}{}", row.advice()),
                max => format!(
                    "more than {max} rows could not be scored; the last one: {message}{}",
                    row.advice()
                ),
            });
            return Err(RowsError::TooManyBadRows { message, count: collected.count });
        }

        // Bad rows arrive out of order, because several threads read and score a file.
        let index = collected.first.partition_point(|(origin, _)| *origin <= row.origin);
        if index < FIRST_ROWS_KEPT {
            collected.first.insert(index, (row.origin.clone(), row.message()));
            collected.first.truncate(FIRST_ROWS_KEPT);
        }
        Ok(())
    }

    /// Deletes the collected rows and refuses further ones, because the run was aborted.
    pub fn discard(&self) {
        let mut collected = self.collected.lock();
        collected.file = None;
        collected.is_discarded = true;
    }

    /// Completes the file and returns its path. Without bad rows, deletes an earlier file and returns `None`.
    pub fn finish(&self) -> Result<Option<&Path>, RowsError> {
        let Some(path) = &self.path else { return Ok(None) };
        let Some(file) = self.collected.lock().file.take() else {
            // The file at this path belongs to an earlier run, whose output is replaced.
            return match std::fs::remove_file(path) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    Err(RowsError::file(path.display(), error))
                }
                _ => Ok(None),
            };
        };
        let kept = file.into_inner().map_err(|error| error.into_error()).and_then(|file| {
            file.as_file().sync_all()?;
            file.persist(path).map_err(|error| error.error)
        });
        kept.map_err(|error| RowsError::file(path.display(), error))?;
        Ok(Some(path))
    }
}

/// A temporary file next to `path`, which is deleted on drop unless it is renamed.
pub(crate) fn temp_file_next_to(path: &Path) -> std::io::Result<NamedTempFile> {
    let folder =
        path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."));
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    tempfile::Builder::new()
        .prefix(&format!(".{name}."))
        .suffix(".partial")
        .permissions(Permissions::from_mode(0o666))
        .tempfile_in(folder)
}

/// Values of a row as JSON, by column name. Image files are left out.
pub(crate) fn values_of(batch: &RecordBatch, row: usize) -> Map<String, Value> {
    let mut text = Vec::new();
    let builder = WriterBuilder::new().with_encoder_factory(Arc::new(WrittenNumbers));
    let mut writer = builder.build::<_, JsonArray>(&mut text);
    let fields = batch.schema_ref().fields();
    let listed: Vec<usize> = (0..fields.len()).filter(|index| !holds_images(&fields[*index])).collect();
    let row = batch.slice(row, 1).project(&listed);
    let written = row.and_then(|row| writer.write(&row)).and_then(|()| writer.finish());
    let rows = written.ok().and_then(|()| serde_json::from_slice::<Vec<Map<String, Value>>>(&text).ok());
    rows.and_then(|rows| rows.into_iter().next()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_bad_row_is_the_one_that_stands_first_in_its_file() {
        let quarantine = Quarantine::new(None, 4);
        for (file, number) in [("a.csv", 5), ("a.csv", 3), ("a.csv", 4), ("b.csv", 2)] {
            let origin = RowOrigin { file: Some(file.to_owned()), unit: "line", number };
            let reason = "'foo' is not a number".to_owned();
            quarantine
                .take(BadRow { origin, column: None, cause: Cause::Input, reason, values: Map::new() })
                .unwrap();
        }
        assert_eq!(quarantine.first().unwrap(), "a.csv, line 3: 'foo' is not a number");
        let expected =
            [3, 4, 5].map(|line| format!("a.csv, line {line}: the value does not fit the model's input"));
        assert_eq!(quarantine.first_places(), expected);
    }
}
