//! The files of a Delta table. Its log names them; the folder may also hold files that were deleted from the
//! table.

use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;

use datafusion::arrow::datatypes::Schema;
use glob::Pattern;

use super::delta_changes::{self, ADVICE, LoggedFile};
use super::files::{self, InputFile, PATTERN};
use crate::RowsError;
use crate::address::{Partition, partition_value};
use crate::sink::delta::register_stores;
use crate::storage::Folder;

/// The files that the segments of an address select within a table.
#[derive(Default)]
struct FileFilter {
    partition: Partition,
    /// Partition columns whose values match a pattern.
    patterns: Vec<(String, Pattern)>,
    /// The other segments. Each must match one in the file's path.
    names: Vec<Pattern>,
}

impl FileFilter {
    fn new(segments: &[String], columns: &[String]) -> Self {
        let mut filter = Self::default();
        let pattern = |text: &str| Pattern::new(text).or_else(|_| Pattern::new(&Pattern::escape(text)));
        for segment in segments {
            match partition_value(segment).filter(|(name, _)| columns.contains(name)) {
                Some((name, Some(value))) if segment.contains(PATTERN) => {
                    filter.patterns.extend(pattern(&value).ok().map(|pattern| (name, pattern)));
                }
                Some(value) => filter.partition.0.push(value),
                None if segment == "*" || segment == "**" => {}
                None => filter.names.extend(pattern(segment).ok()),
            }
        }
        filter
    }

    /// Whether the file matches the partition and all patterns.
    fn takes(&self, table: &Schema, path: &str, values: &HashMap<String, Option<String>>) -> bool {
        let matches = |(name, pattern): &(String, Pattern)| {
            pattern.matches(values.get(name).and_then(Option::as_deref).unwrap_or_default())
        };
        self.partition.holds(table, values)
            && self.patterns.iter().all(matches)
            && self.names.iter().all(|name| path.split('/').any(|segment| name.matches(segment)))
    }
}

/// The files of the table at `address` that match any entry of `wanted`, sorted by name. An entry has the path
/// segments below the table's root, such as `year=2026` and `month=*`. An empty entry matches all files.
///
/// `scored` has the files that earlier runs have read, and is updated by [`delta_changes::follow`].
pub(super) async fn list(
    address: &str,
    wanted: &BTreeSet<Vec<String>>,
    scored: &mut BTreeSet<String>,
) -> Result<Vec<InputFile>, RowsError> {
    register_stores();
    let folder = Folder::open(address)?;
    let invalid = |error| RowsError::storage(address, error);
    let table =
        deltalake_core::open_table(folder.url.clone()).await.map_err(|error| invalid(error.to_string()))?;
    let snapshot = table.eager_snapshot().await.map_err(|error| invalid(error.to_string()))?;
    let mapping = snapshot.metadata().configuration().get("delta.columnMapping.mode");
    if mapping.is_some_and(|mode| mode == "id" || mode == "name") {
        let reason = "its files call the columns by other names (column mapping), which is not supported; copy it into a table without that first, with CREATE TABLE … AS SELECT";
        return Err(RowsError::file(address, reason));
    }

    let schema = snapshot.arrow_schema();
    let columns = snapshot.metadata().partition_columns();
    let filters = Vec::from_iter(wanted.iter().map(|segments| FileFilter::new(segments, columns)));

    // The partitions in the table's own path. `partitions` expects a file, so a dummy name is added.
    let above = files::partitions(&Path::new(address).join("file"));
    let file = |LoggedFile { name, size, partition_values: mut values }| {
        // Partition values come from the Delta log, because the protocol gives folder names no meaning.
        let own = columns
            .iter()
            .map(|name| (name.clone(), values.remove(name).flatten().filter(|it| !it.is_empty())));
        let partitions =
            above.iter().filter(|(name, _)| !columns.contains(name)).cloned().chain(own).collect();
        Ok(InputFile {
            partitions,
            table: Some(Arc::clone(&schema)),
            ..InputFile::known(&name, size.max(0).cast_unsigned())?
        })
    };

    let root = address.trim_end_matches('/');
    let is_wanted = |file: &LoggedFile| {
        filters
            .iter()
            .any(|filter| filter.takes(&schema, &file.name[root.len() + 1..], &file.partition_values))
    };
    let mut logged = Vec::new();
    let mut current = BTreeSet::new();
    for view in snapshot.log_data().iter() {
        let name = format!("{root}/{}", view.path());
        current.insert(name.clone());
        let file = LoggedFile { name, size: view.size(), partition_values: view.partition_values_map() };
        if !is_wanted(&file) {
            continue;
        }
        if view.deletion_vector_descriptor().is_some() {
            let reason = "rows were deleted from its files without rewriting them (deletion vectors), which is not supported; run OPTIMIZE or REORG … APPLY (PURGE) on it first";
            return Err(RowsError::file(address, reason));
        }
        logged.push(file);
    }

    let unscored =
        BTreeSet::from_iter(logged.iter().map(|file| &file.name).filter(|it| !scored.contains(*it)));
    if !scored.is_empty() && !unscored.is_empty() {
        let instead = delta_changes::follow(&table, root, is_wanted, &current, unscored, scored).await?;
        for file in instead {
            if !folder.has(&file.name[root.len() + 1..]).await? {
                let reason = format!(
                    "its new rows were compacted with scored ones, and their file was vacuumed; {ADVICE}"
                );
                return Err(RowsError::file(address, reason));
            }
            logged.push(file);
        }
    }

    let mut files = logged.into_iter().map(file).collect::<Result<Vec<_>, RowsError>>()?;
    files.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sink::delta::tests::make_table;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_table_whose_files_have_other_column_names_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        make_table(
            folder.path(),
            r#"{"minReaderVersion":2,"minWriterVersion":5}"#,
            r#"{"delta.columnMapping.id":1,"delta.columnMapping.physicalName":"col-a7f4"}"#,
            r#"{"delta.columnMapping.mode":"name","delta.columnMapping.maxColumnId":"1"}"#,
        );
        let refused = list(&folder.path().display().to_string(), &BTreeSet::new(), &mut BTreeSet::new())
            .await
            .unwrap_err()
            .to_string();
        assert!(refused.contains("its files call the columns by other names (column mapping)"), "{refused}");
    }
}
