//! Follows the files that a job with `onlyNew` has scored through the log of a Delta table, which may have moved their
//! rows to other files.

use std::collections::{BTreeSet, HashMap};

use deltalake_core::DeltaTable;
use deltalake_core::kernel::Action;
use deltalake_core::logstore::get_actions;

use crate::RowsError;

pub(super) const ADVICE: &str = "score the whole table with `write: replace`, and without `onlyNew`";

/// A file as the log describes it.
pub(super) struct LoggedFile {
    /// The address of the table, followed by the path in it.
    pub name: String,
    pub size: i64,
    pub partition_values: HashMap<String, Option<String>>,
}

#[derive(Default)]
struct Commit {
    version: u64,
    operation: String,
    changes_data: bool,
    added: Vec<String>,
    removed: Vec<LoggedFile>,
}

/// Adds the files to `scored` that hold scored rows now. Returns the files whose new rows were compacted into one of
/// those, and which are therefore read instead. Only the files that are wanted count. `current` has the names of all
/// files of the table, and `unscored` those of the wanted ones that are not in `scored`.
pub(super) async fn follow(
    table: &DeltaTable,
    root: &str,
    is_wanted: impl Fn(&LoggedFile) -> bool,
    current: &BTreeSet<String>,
    mut unscored: BTreeSet<&String>,
    scored: &mut BTreeSet<String>,
) -> Result<Vec<LoggedFile>, RowsError> {
    let invalid = |error| RowsError::storage(root, error);
    let file =
        |path, size, partition_values| LoggedFile { name: format!("{root}/{path}"), size, partition_values };
    let mut commits = Vec::new();
    for version in (0..=table.version().unwrap_or(0)).rev() {
        let Some(entry) = table.log_store().read_commit_entry(version).await.map_err(invalid)? else {
            // A file that the remaining log does not explain may hold the rows of a scored file that has gone.
            let is_gone = |name: &String| name.starts_with(&format!("{root}/")) && !current.contains(name);
            if !unscored.is_empty() && scored.iter().any(is_gone) {
                let reason = format!("its log no longer says what has become of scored files; {ADVICE}");
                return Err(RowsError::file(root, reason));
            }
            break;
        };
        let mut commit = Commit { version, ..Commit::default() };
        for action in get_actions(version, &entry).map_err(invalid)? {
            match action {
                Action::CommitInfo(info) => commit.operation = info.operation.unwrap_or_default(),
                Action::Add(add) => {
                    commit.changes_data |= add.data_change;
                    let added = Some(file(add.path, add.size, add.partition_values));
                    commit.added.extend(added.filter(&is_wanted).map(|file| file.name));
                }
                Action::Remove(it) => {
                    let removed =
                        file(it.path, it.size.unwrap_or(0), it.partition_values.unwrap_or_default());
                    commit.removed.extend(Some(removed).filter(&is_wanted));
                }
                _ => {}
            }
        }
        for name in &commit.added {
            unscored.remove(name);
        }
        if commit.added.iter().any(|name| scored.contains(name)) {
            break;
        }
        if !commit.added.is_empty() && !commit.removed.is_empty() {
            commits.push(commit);
        }
    }

    replay(commits.into_iter().rev(), scored).map_err(|version| {
        let reason = format!(
            "its version {version} has changed rows that were scored, so the new ones are not known; {ADVICE}"
        );
        RowsError::file(root, reason)
    })
}

/// Fails with the version of a commit that mixes scored rows with new ones.
fn replay(
    commits: impl Iterator<Item = Commit>,
    scored: &mut BTreeSet<String>,
) -> Result<Vec<LoggedFile>, u64> {
    let mut instead = Vec::new();
    for Commit { version, operation, changes_data, added, removed } in commits {
        let (old, new): (Vec<_>, Vec<_>) = removed.into_iter().partition(|file| scored.contains(&file.name));
        let is_overwrite = operation == "WRITE" || operation.contains("REPLACE TABLE");
        if old.is_empty() || (changes_data && is_overwrite) {
            continue;
        }
        if changes_data && (operation != "DELETE" || !new.is_empty()) {
            return Err(version);
        }
        scored.extend(added);
        instead.extend(new);
    }
    Ok(instead)
}
