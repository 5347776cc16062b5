//! Finds the files behind an address: a file, a pattern, or a folder with partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Component, Path, PathBuf};

use datafusion::arrow::datatypes::SchemaRef;
use glob::{MatchOptions, Pattern};
use object_store::path::Path as StorePath;

use super::{delta_files, images, other_tables};
use crate::RowsError;
use crate::address::{self, DELTA_LOG, EnclosingTable, PartitionValue, TableKind};
use crate::storage::{self, FileHandle, Folder, ObjectBucket, is_in_bucket};

/// Deeper than any usual layout. The limit ends the recursion if a link points to a folder above it.
const FOLDERS_MAX: usize = 16;
pub(super) const PATTERN: [char; 3] = ['*', '?', '['];

/// Maps the root of each Delta table to the paths requested within it, split into segments such as `year=2026`.
/// An empty path requests the entire table.
type Tables = BTreeMap<String, BTreeSet<Vec<String>>>;

#[derive(Debug, Clone)]
pub(super) struct InputFile {
    /// Path, or address in a bucket, as users write it.
    pub name: String,
    pub file: FileHandle,
    /// Column values from the names of the folders, such as `year=2026/`. They hold for all rows of the file.
    pub partitions: Vec<PartitionValue>,
    /// The columns of the Delta table that the file belongs to.
    pub table: Option<SchemaRef>,
}

impl InputFile {
    fn new(name: String, file: FileHandle) -> Self {
        Self { partitions: partitions(Path::new(&name)), name, file, table: None }
    }

    pub(super) fn local(path: PathBuf) -> Result<Self, RowsError> {
        Ok(Self::new(path.display().to_string(), FileHandle::local(path)?))
    }

    /// An export from a database, under the name of the database.
    pub(super) fn exported(name: String, path: PathBuf) -> Self {
        Self { name, file: FileHandle::Local(path), partitions: Vec::new(), table: None }
    }

    /// Extension after the first dot, such as `csv` or `csv.gz`.
    pub(super) fn file_extension(&self) -> Option<&str> {
        self.name.rsplit('/').next()?.split_once('.').map(|(_, file_extension)| file_extension)
    }

    /// A file that was found earlier with this size, so its bucket need not be queried again.
    pub(super) fn known(name: &str, size: u64) -> Result<Self, RowsError> {
        if !is_in_bucket(name) {
            return Self::local(PathBuf::from(name));
        }
        let (bucket, path) = ObjectBucket::new(name)?;
        let path = StorePath::parse(path).map_err(|error| RowsError::file(name, error.to_string()))?;
        Ok(Self::new(name.to_owned(), FileHandle::Remote { bucket, path, size }))
    }
}

/// The files behind all addresses, each once, sorted by name within each address. For `scored`, see
/// [`delta_files::list`].
pub(super) async fn find(
    addresses: &[String],
    scored: &mut BTreeSet<String>,
) -> Result<Vec<InputFile>, RowsError> {
    let mut found = Vec::new();
    for address in addresses {
        match find_at(address, scored).await {
            Err(error @ (RowsError::NoFile { .. } | RowsError::File { .. })) => {
                let others = other_spellings(address).await;
                if others.is_empty() {
                    return Err(error);
                }
                for other in others {
                    found.extend(find_at(&other, scored).await?);
                }
            }
            files => found.extend(files?),
        }
    }
    remove_repeated(&mut found);
    Ok(found)
}

/// Only folders are resolved: links to one file, such as equal photos in a cache, each have their own rows.
fn remove_repeated(files: &mut Vec<InputFile>) {
    let mut real_folders = BTreeMap::new();
    let mut seen = BTreeSet::new();
    files.retain(|file| {
        let mut path = Path::new(".").join(&file.name);
        if !file.file.is_remote()
            && let Some(folder) = path.parent()
            && let Some(name) = path.file_name()
            && let Some(real) =
                real_folders.entry(folder.to_owned()).or_insert_with(|| fs::canonicalize(folder).ok())
        {
            path = real.join(name);
        }
        seen.insert((path, file.partitions.clone()))
    });
}

/// If the partition in an address has no folder, returns the addresses of those with the same values, such as `month=3/`
/// for `month=03/`. Delta tables compare the values in their own types.
async fn other_spellings(address: &str) -> Vec<String> {
    let address = address.strip_prefix("file://").unwrap_or(address);
    if !address.contains('=') || !matches!(enclosing_table(address).await, Ok(None)) {
        return Vec::new();
    }

    // The addresses grow by one segment at a time. A partition segment branches into all folders with an equal value.
    let mut spellings = vec![String::new()];
    for segment in address.split_inclusive('/') {
        let wanted = if segment.contains(PATTERN) {
            None
        } else {
            address::partition_value(segment.trim_end_matches('/'))
        };
        let end = if segment.ends_with('/') { "/" } else { "" };
        for parent in std::mem::take(&mut spellings) {
            if let Some(wanted) = &wanted
                && let Ok(Some(folder)) = Folder::existing(if parent.is_empty() { "." } else { &parent })
                && let Ok(mut names) = folder.partition_folders().await
            {
                names.retain(|name| {
                    address::partition_value(name)
                        .is_some_and(|it| address::is_same_partition_value(&it, wanted))
                });
                spellings.extend(names.iter().map(|name| format!("{parent}{name}{end}")));
            } else {
                spellings.push(parent + segment);
            }
        }
    }

    if spellings.iter().any(|it| it == address) { Vec::new() } else { spellings }
}

async fn find_at(address: &str, scored: &mut BTreeSet<String>) -> Result<Vec<InputFile>, RowsError> {
    let mut found = Vec::new();
    let mut tables = Tables::new();
    if let Some(table) = enclosing_table(address).await? {
        tables.entry(table.root).or_default().insert(table.inside);
    } else if is_in_bucket(address) {
        find_in_bucket(address, &mut found, &mut tables).await?;
    } else {
        let mut walked = Vec::new();
        for path in paths(address)? {
            match EnclosingTable::from_path(&path, &[TableKind::Delta]).filter(|it| is_in_log(it, &path)) {
                Some(table) => drop(tables.entry(table.root).or_default().insert(table.inside)),
                None => walk(&path, FOLDERS_MAX, &mut walked, &mut tables)
                    .map_err(|error| RowsError::file(path.display(), error))?,
            }
        }
        for path in walked {
            found.push(InputFile::local(path)?);
        }
    }
    other_tables::refuse_among(address, &found).await?;
    for (table, wanted) in tables {
        found.extend(delta_files::list(&table, &wanted, scored).await?);
    }
    if found.is_empty() {
        return Err(RowsError::NoFile { path: address.to_owned() });
    }
    Ok(found)
}

/// Finds the Delta table that contains the address, judging by the folders before the first pattern character.
/// The files of such a table are taken from its transaction log, not from a listing of its folders.
async fn enclosing_table(address: &str) -> Result<Option<EnclosingTable>, RowsError> {
    let address = address.strip_prefix("file://").unwrap_or(address);
    if address.contains("://") && !is_in_bucket(address) {
        return Ok(None);
    }
    let (folder, pattern) = match address.find(PATTERN) {
        Some(begin) if !Path::new(address).exists() => {
            address.split_at(address[..begin].rfind('/').map_or(0, |end| end + 1))
        }
        _ => (address, ""),
    };
    let table =
        EnclosingTable::new(if folder.is_empty() { "." } else { folder }, &[TableKind::Delta]).await?;
    let with_pattern = |mut table: EnclosingTable| {
        table.inside.extend(pattern.split('/').filter(|it| !it.is_empty()).map(str::to_owned));
        table
    };
    Ok(table.map(with_pattern).filter(|table| is_in_log(table, Path::new(address))))
}

/// Whether `path` is looked up in the table's log. Hidden paths within the table, and files with an extension other
/// than `.parquet`, are not. `table.inside` has the segments of the path below the table's root.
fn is_in_log(table: &EnclosingTable, path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_other = |file_extension: &str| {
        file_extension != "parquet" && file_extension.chars().all(char::is_alphanumeric)
    };
    let is_other_file = !name.contains('=')
        && name.rsplit_once('.').is_some_and(|(_, file_extension)| is_other(file_extension));
    table.inside.is_empty() || !table.is_hidden() && !is_other_file
}

/// Lists the folder before the first pattern character, and filters the result.
async fn find_in_bucket(
    address: &str,
    found: &mut Vec<InputFile>,
    tables: &mut Tables,
) -> Result<(), RowsError> {
    let invalid = |error: &dyn ToString| RowsError::file(address, error.to_string());
    let (bucket, path) = ObjectBucket::new(address)?;
    let path = path.trim_end_matches('/');
    let pattern =
        path.contains(PATTERN).then(|| Pattern::new(path)).transpose().map_err(|error| invalid(&error))?;
    let folder = match path.find(PATTERN) {
        Some(begin) => path[..begin].rsplit_once('/').map_or("", |(folder, _)| folder),
        None => path,
    };
    let prefix = StorePath::parse(folder).map_err(|error| invalid(&error))?;

    let options = MatchOptions { require_literal_separator: true, ..MatchOptions::default() };
    let listed = storage::list(&bucket, &prefix, usize::MAX).await;
    let listed = listed.map_err(|error| RowsError::storage(address, error))?;
    let table = |name: &str| Some(name.split_once(&format!("/{DELTA_LOG}/"))?.0.to_owned());
    let table_roots: BTreeSet<String> =
        listed.iter().filter_map(|object| table(object.location.as_ref())).collect();
    for object in listed {
        let name = object.location.to_string();
        // A pattern may match a folder, and then all files below it are read. `matching` is the length of the shortest
        // prefix that matches: for `logs/2026-*` and `logs/2026-12/a.csv`, that of `logs/2026-12`.
        let ends = name.match_indices('/').map(|(end, _)| end).chain([name.len()]);
        let matching = match &pattern {
            Some(pattern) => ends.into_iter().find(|end| pattern.matches_with(&name[..*end], options)),
            None => Some(folder.len()),
        };
        let Some(matching) = matching else { continue };

        let table =
            name.match_indices('/').map(|(end, _)| &name[..end]).find(|name| table_roots.contains(*name));
        if let Some(table) = table {
            let inside = name.get(table.len()..matching).unwrap_or_default().split('/').skip(1);
            tables
                .entry(format!("{}{table}", bucket.url))
                .or_default()
                .insert(inside.map(str::to_owned).collect());
            continue;
        }

        // The matched prefix if it is a folder (`+ 1` includes its slash), otherwise the folder of the matched file.
        let matched_folder =
            name[..name.len().min(matching + 1)].rsplit_once('/').map_or("", |(folder, _)| folder);
        let is_hidden =
            name[matching..].split('/').any(is_hidden) || has_matched_hidden(path, matched_folder);
        if object.size > 0 && !is_hidden {
            let full = format!("{}{name}", bucket.url);
            let file =
                FileHandle::Remote { bucket: bucket.clone(), path: object.location, size: object.size };
            found.push(InputFile::new(full, file));
        }
    }
    Ok(())
}

fn paths(address: &str) -> Result<Vec<PathBuf>, RowsError> {
    let path = match address.split_once("://") {
        Some(("file", path)) => path,
        Some(_) => {
            return Err(RowsError::file(
                address,
                "files must be on this machine, or in s3://, gs:// or az://",
            ));
        }
        None => address,
    };
    // A file name may contain pattern characters.
    if Path::new(path).exists() || !path.contains(PATTERN) {
        return Ok(vec![PathBuf::from(path)]);
    }
    let matching = glob::glob(path).map_err(|error| RowsError::file(address, error.to_string()))?;
    let mut paths: Vec<PathBuf> =
        matching.collect::<Result<_, _>>().map_err(|error| RowsError::file(address, error.to_string()))?;
    let folder_of =
        |found: &Path| if found.is_dir() { found } else { found.parent().unwrap_or(found) }.to_owned();
    paths.retain(|found| !has_matched_hidden(path, &folder_of(found).to_string_lossy()));
    Ok(paths)
}

/// Whether a wildcard has matched a hidden folder, such as `_temporary`. A segment of the pattern that itself begins
/// with `_` or `.` selects such a folder on purpose, and does not count.
fn has_matched_hidden(pattern: &str, folder: &str) -> bool {
    let is_named = |name: &str| {
        let mut parts = pattern.split('/').filter(|part| part.starts_with(['_', '.']));
        parts.any(|part| Pattern::new(part).is_ok_and(|part| part.matches(name)))
    };
    folder.split('/').any(|name| is_hidden(name) && !is_named(name))
}

/// Walks through the folders and skips hidden names. A Delta table is added to `tables`, because only its log
/// records which files belong to it.
fn walk(
    path: &Path,
    folders_max: usize,
    found: &mut Vec<PathBuf>,
    tables: &mut Tables,
) -> std::io::Result<()> {
    if !fs::metadata(path)?.is_dir() {
        found.push(path.to_owned());
        return Ok(());
    }
    if path.join(DELTA_LOG).is_dir() {
        tables.entry(path.display().to_string()).or_default().insert(Vec::new());
        return Ok(());
    }
    if folders_max == 0 {
        return Err(std::io::Error::other(format!("folders are nested more than {FOLDERS_MAX} levels deep")));
    }
    let mut entries =
        fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<std::io::Result<Vec<_>>>()?;
    entries.sort();
    for entry in entries {
        let name = entry.file_name().unwrap_or_default().to_string_lossy();
        if !is_hidden(&name) {
            walk(&entry, folders_max - 1, found, tables)?;
        }
    }
    Ok(())
}

/// Whether to skip a file or folder. Photos such as `_DSC0001.JPG` are read despite their underscore, and Hadoop's
/// unfinished copies are skipped.
fn is_hidden(name: &str) -> bool {
    address::is_hidden(name) && !images::is_camera_name(name) || name.ends_with("._COPYING_")
}

pub(super) fn partitions(file: &Path) -> Vec<PartitionValue> {
    let folders = file.parent().into_iter().flat_map(Path::components);
    let value = |component: Component<'_>| address::partition_value(component.as_os_str().to_str()?);
    folders.filter_map(value).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folder(files: &[&str]) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        for file in files {
            let path = folder.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        folder
    }

    #[tokio::test]
    async fn a_folder_gives_its_files_with_their_partitions_and_skips_marker_files() {
        let folder = folder(&[
            "year=2026/plan=a%20b/1.csv",
            "year=2025/plan=__HIVE_DEFAULT_PARTITION__/2.csv",
            "_SUCCESS",
            ".hidden.csv",
            "_log/year=2026/plan=b/3.csv",
        ]);
        let found = find(&[folder.path().display().to_string()], &mut BTreeSet::new()).await.unwrap();
        let partition = |name: &str, value: Option<&str>| (name.to_owned(), value.map(str::to_owned));
        let partitions: Vec<_> = found.into_iter().map(|file| file.partitions).collect();
        assert_eq!(
            partitions,
            [
                vec![partition("year", Some("2025")), partition("plan", None)],
                vec![partition("year", Some("2026")), partition("plan", Some("a b"))],
            ]
        );
    }

    #[tokio::test]
    async fn a_partition_without_a_folder_is_found_in_another_spelling() {
        let folder = folder(&["Month=3/day=5/a.csv", "month=03/day=06/b.csv", "month=03/day=6/c.csv"]);
        let at = async |path: &str| {
            find(&[folder.path().join(path).display().to_string()], &mut BTreeSet::new()).await
        };
        for (path, expected) in
            [("month=03/day=05/*.csv", "a.csv"), ("month=03/day=05", "a.csv"), ("month=03/day=06/", "b.csv")]
        {
            let found = at(path).await.unwrap();
            assert_eq!(Vec::from_iter(found.iter().filter_map(|it| it.name.rsplit('/').next())), [expected]);
        }
        assert!(at("month=03/day=07/").await.unwrap_err().to_string().contains("month=03/day=07"));
    }

    #[tokio::test]
    async fn patterns_match_unless_a_file_has_that_very_name() {
        let folder = folder(&["a1.csv", "a2.csv", "b.csv", "a[1].csv"]);
        let names = async |pattern: &str| {
            let found = find(&[folder.path().join(pattern).display().to_string()], &mut BTreeSet::new())
                .await
                .unwrap();
            let name = |file: InputFile| file.name.rsplit('/').next().unwrap().to_owned();
            found.into_iter().map(name).collect::<Vec<_>>()
        };
        assert_eq!(names("a?.csv").await, ["a1.csv", "a2.csv"]);
        assert_eq!(names("a[1].csv").await, ["a[1].csv"]);
    }

    #[tokio::test]
    async fn unfinished_files_are_read_only_if_a_pattern_names_their_folder() {
        let folder = folder(&["dt=1/a.csv", "dt=1/a.csv._COPYING_", "_temporary/0/b.csv", ".staging/c.csv"]);
        for (pattern, expected) in [("**/*.csv", "a.csv"), ("*", "a.csv"), ("_temp*/*/*.csv", "b.csv")] {
            let found = find(&[folder.path().join(pattern).display().to_string()], &mut BTreeSet::new())
                .await
                .unwrap();
            assert_eq!(Vec::from_iter(found.iter().filter_map(|it| it.name.rsplit('/').next())), [expected]);
        }
    }

    #[tokio::test]
    async fn a_file_that_is_named_twice_is_found_once() {
        let folder = folder(&["in/a.csv", "in/b.csv"]);
        for paths in [&["in", "in/a.csv"][..], &["in/*.csv", "in/../in/a.csv"], &["**/*"]] {
            let addresses =
                Vec::from_iter(paths.iter().map(|path| folder.path().join(path).display().to_string()));
            let found = find(&addresses, &mut BTreeSet::new()).await.unwrap();
            assert_eq!(
                Vec::from_iter(found.iter().filter_map(|it| it.name.rsplit('/').next())),
                ["a.csv", "b.csv"]
            );
        }
    }

    #[tokio::test]
    async fn what_leads_nowhere_is_named() {
        let refused = async |address: &str| {
            find(&[address.to_owned()], &mut BTreeSet::new()).await.unwrap_err().to_string()
        };
        assert_eq!(refused("/nowhere/*.csv").await, "/nowhere/*.csv: no file matches");
        assert_eq!(refused("/nowhere/a.csv").await, "/nowhere/a.csv: No such file or directory (os error 2)");
        assert_eq!(
            refused("ftp://lake/a.csv").await,
            "ftp://lake/a.csv: files must be on this machine, or in s3://, gs:// or az://"
        );
    }
}
