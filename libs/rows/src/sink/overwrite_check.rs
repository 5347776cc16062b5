//! Refuses outputs that would overwrite their own input files.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::{Destination, IfExists, SinkFormat, SinkTarget, delta};
use crate::source::source_file_names;
use crate::storage::{Folder, ObjectBucket, is_in_bucket};
use crate::{RowsError, database};

impl SinkTarget {
    /// Refuses a target that would replace a file behind these addresses, also through another path or a
    /// link.
    pub async fn require_separate(&self, from: &[String]) -> Result<(), RowsError> {
        let (to, is_folder) = match &self.destination {
            Destination::File(name) => (name, false),
            Destination::Folder(name) if self.existing == Some(IfExists::Replace) => (name, true),
            // These targets delete no files.
            Destination::Folder(_) | Destination::Stdout | Destination::Table(_) => return Ok(()),
        };

        let may_overlap = |address: &&String| {
            *address != "-"
                && database::DatabaseAddress::parse(address).is_none()
                && is_in_bucket(address) == is_in_bucket(to)
        };
        let from: Vec<String> = from.iter().filter(may_overlap).cloned().collect();

        // Missing files are reported when they are read.
        let mut read = source_file_names(&from).await.unwrap_or_default();
        if self.format == Some(SinkFormat::Delta) && !self.partition().is_entire_table() {
            let replaced = self.replaced_file_names(to).await?;
            read.retain(|file| replaced.contains(file_name(file)));
        }

        let is_overwritten = |file: &&String| {
            if is_in_bucket(to) {
                is_same_address(to, file, is_folder)
            } else {
                is_same_file(Path::new(to), Path::new(file), is_folder)
            }
        };

        match read.iter().find(is_overwritten) {
            None => Ok(()),
            Some(file) => Err(RowsError::file(
                to,
                format!("the output would overwrite the input file {file}; write it elsewhere"),
            )),
        }
    }

    /// The names of the Delta table's files that this target replaces. They are unique even without their folders.
    async fn replaced_file_names(&self, table: &str) -> Result<BTreeSet<String>, RowsError> {
        let Some(folder) = Folder::existing(table)? else { return Ok(BTreeSet::new()) };
        let Some(table) = delta::writable(&folder, self).await? else { return Ok(BTreeSet::new()) };
        let files =
            delta::files_in(&table, self).await.map_err(|error| RowsError::storage(&folder.name, error))?;
        Ok(files.iter().map(|file| file_name(&file.path()).to_owned()).collect())
    }
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

fn is_same_address(to: &str, read: &str, is_folder: bool) -> bool {
    let normalize = |address: &str| {
        let (bucket, path) = ObjectBucket::new(address).ok()?;
        Some(format!("{}{}", bucket.url, path.trim_matches('/')))
    };
    match (normalize(to), normalize(read)) {
        (Some(to), Some(read)) if is_folder => read.starts_with(&format!("{}/", to.trim_end_matches('/'))),
        (Some(to), Some(read)) => to == read,
        _ => false,
    }
}

fn is_same_file(to: &Path, read: &Path, is_folder: bool) -> bool {
    let (Ok(real_to), Ok(real_read)) = (fs::canonicalize(to), fs::canonicalize(read)) else { return false };
    if is_folder {
        return real_read.starts_with(real_to);
    }
    // Hard links give one file several names.
    let id = |path: &Path| fs::metadata(path).map(|found| (found.dev(), found.ino())).ok();
    real_to == real_read || (id(to).is_some() && id(to) == id(read))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_is_read_is_not_replaced_by_any_name() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name).display().to_string();
        fs::create_dir(at("lake")).unwrap();
        fs::write(at("lake/a.csv"), "x\n1\n").unwrap();
        std::os::unix::fs::symlink(at("lake/a.csv"), at("link.csv")).unwrap();
        fs::hard_link(at("lake/a.csv"), at("twin.csv")).unwrap();
        let replace = Some(IfExists::Replace);
        for (from, to, existing, is_refused) in [
            ("lake/a.csv", "lake/a.csv", None, true),
            ("lake/a.csv", "lake/../lake/a.csv", None, true),
            ("link.csv", "lake/a.csv", None, true),
            ("lake/a.csv", "link.csv", None, true),
            ("lake/a.csv", "twin.csv", None, true),
            ("lake/", "lake/a.csv", None, true),
            ("lake/", "lake/", replace, true),
            ("lake/a.csv", "./", replace, true),
            ("lake/", "lake/", Some(IfExists::Append), false),
            ("lake/a.csv", "lake/b.csv", None, false),
            ("lake/a.csv", "new/", replace, false),
            ("nowhere.csv", "nowhere.csv", None, false),
        ] {
            let target = SinkTarget::parse(&at(to), None, existing).unwrap();
            let checked = target.require_separate(&[at(from)]).await;
            assert_eq!(checked.is_err(), is_refused, "{from} to {to}: {checked:?}");
        }
    }

    #[test]
    fn addresses_of_buckets_are_compared_by_complete_components() {
        let to = "s3://lake/scores/";
        let read = "s3://lake/scores/day=1/a.parquet";
        assert!(is_same_address(to, read, true) && !is_same_address("s3://lake/score/", read, true));
        assert!(is_same_address(read, read, false) && !is_same_address(read, "s3://sea/a.parquet", false));
    }
}
