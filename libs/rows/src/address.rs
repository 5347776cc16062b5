//! Resolves an address into a table and a partition. Reading and writing share these rules.
//! An address is a local path or a bucket URL, which may end in Hive-style segments such as `dt=2026-12-26`.

use std::collections::BTreeSet;
use std::collections::HashMap;
use std::fs;
use std::path::{Component, Path, PathBuf};

use datafusion::arrow::datatypes::{DataType, Schema};
use datafusion::scalar::ScalarValue;
use futures::StreamExt;
use object_store::path::Path as StorePath;
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};
use starling_strings::sql_string;

use crate::RowsError;
use crate::error::is_transient;
use crate::storage::{ObjectBucket, is_in_bucket};

pub(crate) const DELTA_LOG: &str = "_delta_log";
/// Hive writes this into a path for a missing value.
const MISSING_PARTITION: &str = "__HIVE_DEFAULT_PARTITION__";
/// Maximum number of files in a folder that are checked for a table's marker file.
const LISTED_MAX: usize = 1_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TableKind {
    Delta,
    Iceberg,
    Hudi,
}

impl TableKind {
    pub(crate) const ALL: &[Self] = &[Self::Delta, Self::Iceberg, Self::Hudi];

    /// The folder with the table's metadata.
    pub(crate) fn folder(self) -> &'static str {
        match self {
            Self::Delta => DELTA_LOG,
            Self::Iceberg => "metadata",
            Self::Hudi => ".hoodie",
        }
    }

    /// Whether a file with this name in that folder marks a table.
    fn is_marker_file(self, name: &str) -> bool {
        // Only Iceberg's folder has a name that is too common to identify a table.
        self != Self::Iceberg || [".metadata.json", "-m0.avro"].iter().any(|it| name.contains(it))
    }

    fn is_at(self, root: &Path) -> bool {
        let Ok(entries) = fs::read_dir(root.join(self.folder())) else { return false };
        self == Self::Delta
            || entries
                .flatten()
                .take(LISTED_MAX)
                .any(|it| self.is_marker_file(&it.file_name().to_string_lossy()))
    }

    /// Whether the bucket has a table of this kind at `root`. A denied listing counts as no table.
    async fn is_in(self, bucket: &ObjectBucket, root: &[&str]) -> Result<bool, RowsError> {
        let Ok(folder) = StorePath::parse([root, &[self.folder()]].concat().join("/")) else {
            return Ok(false);
        };
        let mut listed = bucket.store.list(Some(&folder)).take(LISTED_MAX);
        while let Some(found) = listed.next().await {
            match found {
                // The marker of an empty folder does not count.
                Ok(found) if found.location != folder && self.is_marker_file(found.location.as_ref()) => {
                    return Ok(true);
                }
                Ok(_) => {}
                Err(error) if is_transient(&error) => {
                    return Err(RowsError::storage(format!("{}{}", bucket.url, root.join("/")), error));
                }
                Err(_) => break,
            }
        }
        Ok(false)
    }
}

/// The nearest table at or above an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EnclosingTable {
    pub kind: TableKind,
    /// Spelled as in the address, unless a link leads into the table.
    pub root: String,
    /// The segments of the address below the root.
    pub inside: Vec<String>,
}

impl EnclosingTable {
    /// Finds the nearest table of one of these kinds. Follows symbolic links, and creates no folders.
    pub(crate) async fn new(address: &str, kinds: &[TableKind]) -> Result<Option<Self>, RowsError> {
        Self::within_levels(address, kinds, usize::MAX).await
    }

    /// Like [`Self::new`]. In a bucket, skips the folders in `checked`, and adds the others to it before returning.
    pub(crate) fn find_skipping_checked<'a>(
        address: &'a str,
        kinds: &'a [TableKind],
        checked: &mut BTreeSet<&'a str>,
    ) -> impl Future<Output = Result<Option<Self>, RowsError>> + use<'a> {
        let above = address.rmatch_indices('/').map(|(end, _)| &address[..end]);
        let levels = [address].into_iter().chain(above).take_while(|folder| checked.insert(folder)).count();
        Self::within_levels(address, kinds, levels)
    }

    /// In a bucket, checks at most `levels` folders, from the address upwards. The checks run concurrently, and the
    /// deepest table wins. A local path has no such limit.
    async fn within_levels(
        address: &str,
        kinds: &[TableKind],
        levels: usize,
    ) -> Result<Option<Self>, RowsError> {
        if !is_in_bucket(address) {
            return Ok(Self::from_path(Path::new(address), kinds));
        }
        let (bucket, path) = ObjectBucket::new(address)?;
        let segments = Vec::from_iter(path.split('/').filter(|segment| !segment.is_empty()));
        let candidates = (0..=segments.len())
            .rev()
            .take(levels)
            .flat_map(|depth| kinds.iter().map(move |kind| (depth, *kind)));
        let checks = candidates.clone().map(|(depth, kind)| kind.is_in(&bucket, &segments[..depth]));
        let found = futures::future::try_join_all(checks).await?;
        Ok(candidates.zip(found).find(|(_, is_table)| *is_table).map(|((depth, kind), _)| Self {
            kind,
            root: format!("{}{}", bucket.url, segments[..depth].join("/")),
            inside: segments[depth..].iter().map(ToString::to_string).collect(),
        }))
    }

    pub(crate) fn from_path(written: &Path, kinds: &[TableKind]) -> Option<Self> {
        let real = real_path(written)?;
        let (root, kind) = real.ancestors().find_map(|folder| {
            let kind = kinds.iter().find(|kind| kind.is_at(folder))?;
            Some((folder, *kind))
        })?;
        let inside = real.strip_prefix(root).ok()?.iter().map(|it| it.to_string_lossy().into_owned());
        let inside = Vec::from_iter(inside);
        // Keep the user's spelling of the root if going up as many levels in `written` leads to the same folder.
        let as_written =
            written.ancestors().nth(inside.len()).filter(|it| real_path(it).as_deref() == Some(root));
        Some(Self { kind, root: as_written.unwrap_or(root).display().to_string(), inside })
    }

    /// Whether the address is in a folder that the table's readers skip, such as `_bad_rows`.
    pub(crate) fn is_hidden(&self) -> bool {
        self.inside.iter().any(|segment| is_hidden(segment))
    }
}

/// Returns the absolute path with links resolved. The end of the path need not exist.
fn real_path(written: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(written).ok()?;
    // Resolve the longest prefix that exists, and then append the remaining components.
    let (mut real, rest) =
        path.ancestors().find_map(|it| Some((fs::canonicalize(it).ok()?, path.strip_prefix(it).ok()?)))?;
    for component in rest.components() {
        match component {
            Component::ParentDir => drop(real.pop()),
            other => real.push(other),
        }
    }
    Some(real)
}

/// Marker files and unfinished files begin with `_` or a dot. As in Spark, `_date=2026-01-01/` is a partition.
pub(crate) fn is_hidden(name: &str) -> bool {
    name.starts_with(['_', '.']) && !name.contains('=')
}

/// A column with its value; `None` for null.
pub(crate) type PartitionValue = (String, Option<String>);

/// Reads the name of a folder such as `year=2026`.
pub(crate) fn partition_value(segment: &str) -> Option<PartitionValue> {
    let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let (name, value) = segment.split_once('=')?;
    Some((decoded(name), (value != MISSING_PARTITION).then(|| decoded(value))))
}

/// Whether readers see the same partition in both values. They ignore the case of a column, and infer integers.
pub(crate) fn is_same_partition_value(
    (column, value): &PartitionValue,
    (other_column, other): &PartitionValue,
) -> bool {
    let number = |value: &Option<String>| value.as_ref()?.parse::<i64>().ok();
    column.eq_ignore_ascii_case(other_column)
        && (value == other || number(value).is_some_and(|it| Some(it) == number(other)))
}

/// Parses a partition value as its column's type, so that `03` equals `3`. An empty text is null.
pub(crate) fn typed(value: Option<&str>, data_type: &DataType) -> Option<ScalarValue> {
    match value.filter(|text| !text.is_empty()) {
        Some(text) => ScalarValue::try_from_string(text.to_owned(), data_type).ok(),
        None => ScalarValue::try_from(data_type).ok(),
    }
}

/// The rows that an address names by `column=value`. Without such segments, all rows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Partition(pub Vec<PartitionValue>);

impl Partition {
    /// Splits off the trailing `column=value` segments whose column `is_wanted`. Also returns the address before them.
    pub(crate) fn at_end_of(address: &str, is_wanted: impl Fn(&str) -> bool) -> (&str, Self) {
        let mut root = address.trim_end_matches('/');
        let mut values = Vec::new();
        loop {
            let (above, last) = root.rsplit_once('/').unwrap_or((".", root));
            match partition_value(last).filter(|(name, _)| is_wanted(name)) {
                Some(value) => values.insert(0, value),
                None => return (root, Self(values)),
            }
            root = above;
        }
    }

    pub(crate) fn is_entire_table(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn columns(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| name.as_str())
    }

    /// Whether a file belongs to the partition, given its partition `values` from the table's transaction log.
    pub(crate) fn holds(&self, table: &Schema, values: &HashMap<String, Option<String>>) -> bool {
        self.0.iter().all(|(name, wanted)| {
            let Some((field, value)) = table.field_with_name(name).ok().zip(values.get(name)) else {
                return false;
            };
            let typed = |value: &Option<String>| typed(value.as_deref(), field.data_type());
            value == wanted || typed(wanted).is_some_and(|wanted| Some(wanted) == typed(value))
        })
    }

    /// An SQL condition; `None` for all rows.
    pub(crate) fn condition(&self, quoted: impl Fn(&str) -> String) -> Option<String> {
        let comparison =
            |(name, value): &PartitionValue| match value.as_deref().filter(|text| !text.is_empty()) {
                Some(text) => format!("{} = {}", quoted(name), sql_string(text)),
                None => format!("{} IS NULL", quoted(name)),
            };
        (!self.is_entire_table()).then(|| Vec::from_iter(self.0.iter().map(comparison)).join(" AND "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_table_is_found_through_links_and_above_missing_folders() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| fs::canonicalize(folder.path()).unwrap().join(name);
        for made in ["t/_delta_log", "t/dt=1", "ice/metadata", "plain/metadata", "hudi/.hoodie"] {
            fs::create_dir_all(at(made)).unwrap();
        }

        for file in
            ["ice/metadata/v1.metadata.json", "plain/metadata/notes.json", "hudi/.hoodie/hoodie.properties"]
        {
            fs::write(at(file), "").unwrap();
        }

        std::os::unix::fs::symlink(at("t/dt=1"), at("today")).unwrap();
        for (address, expected) in [
            ("t/", Some((TableKind::Delta, "t", ""))),
            ("t/dt=2/h=3/", Some((TableKind::Delta, "t", "dt=2/h=3"))),
            ("today/", Some((TableKind::Delta, "t", "dt=1"))),
            ("new/../t/dt=2", Some((TableKind::Delta, "t", "dt=2"))),
            ("ice/data/dt=1/", Some((TableKind::Iceberg, "ice", "data/dt=1"))),
            ("hudi/a.parquet", Some((TableKind::Hudi, "hudi", "a.parquet"))),
            ("plain/dt=1/", None),
        ] {
            let found = EnclosingTable::from_path(&at(address), TableKind::ALL);
            let found =
                found.map(|it| (it.kind, real_path(Path::new(&it.root)).unwrap(), it.inside.join("/")));
            assert_eq!(
                found,
                expected.map(|(kind, root, inside)| (kind, at(root), inside.to_owned())),
                "{address}"
            );
        }

        assert!(!at("t/dt=2").exists());
    }

    #[test]
    fn values_are_compared_in_the_type_of_their_column() {
        use datafusion::arrow::datatypes::Field;
        let table =
            Schema::new(vec![Field::new("m", DataType::Int32, true), Field::new("s", DataType::Utf8, true)]);
        let holds = |address: &str, m: Option<&str>, s: Option<&str>| {
            let values = [("m", m), ("s", s)].map(|(name, it)| (name.to_owned(), it.map(str::to_owned)));
            Partition::at_end_of(address, |_| true).1.holds(&table, &values.into())
        };
        assert!(holds("t/m=03/", Some("3"), None) && !holds("t/s=03/", None, Some("3")));
        assert!(holds("t/m=__HIVE_DEFAULT_PARTITION__/s=/", None, None) && !holds("t/m=x/", None, None));
        assert!(holds("t/s=a%2525/", None, Some("a%25")) && holds("t/", Some("1"), None));
    }
}
