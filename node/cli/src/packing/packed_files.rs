//! Tells the user what a push packs.

use std::collections::BTreeMap;
use std::path::PathBuf;

use indicatif::HumanBytes;
use starling_engine::bundle::{ExcludedFolder, IGNORE_FILE};

/// Maximum number of lines about top-level folders, and also about excluded files.
const LINES_MAX: usize = 12;

/// Returns the lines to print. `files` maps each name in the bundle to a path on disk. Blocks on file I/O.
pub(super) fn notes(
    files: &BTreeMap<String, PathBuf>,
    left_out: &BTreeMap<String, ExcludedFolder>,
) -> Vec<String> {
    let mut lines = packed(files);
    lines.extend(
        left_out.iter().take(LINES_MAX).map(|(name, what)| format!("left out {name}, which is {what}")),
    );
    if left_out.len() > LINES_MAX {
        lines.push(format!("left out {} more such folders", left_out.len() - LINES_MAX));
    }

    if files.contains_key("pyvenv.cfg") || files.contains_key("conda-meta/history") {
        lines.push(format!(
            "warning: ./ is a virtual environment, which nodes do not use; list such files in {IGNORE_FILE} to leave them out"
        ));
    }
    lines
}

#[derive(Default, Clone, Copy)]
struct Amount {
    files: usize,
    bytes: u64,
}

impl Amount {
    fn plus(self, other: Self) -> Self {
        Self { files: self.files + other.files, bytes: self.bytes + other.bytes }
    }
}

impl std::fmt::Display for Amount {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let plural = if self.files == 1 { "" } else { "s" };
        write!(out, "{} file{plural} ({})", self.files, HumanBytes(self.bytes))
    }
}

/// Returns a line with the total size, followed by a line for each top-level folder, largest first.
fn packed(files: &BTreeMap<String, PathBuf>) -> Vec<String> {
    let mut by_folder: BTreeMap<&str, Amount> = BTreeMap::new();
    for (name, file) in files {
        let amount = by_folder.entry(name.split_once('/').map_or(".", |(top, _)| top)).or_default();
        *amount = amount.plus(Amount { files: 1, bytes: file.metadata().map_or(0, |file| file.len()) });
    }
    let sum =
        |folders: &[(&str, Amount)]| folders.iter().fold(Amount::default(), |sum, (_, one)| sum.plus(*one));
    let mut folders = Vec::from_iter(by_folder);
    folders.sort_by_key(|(_, amount)| std::cmp::Reverse(amount.bytes));
    let mut lines = vec![format!("packed {}", sum(&folders))];
    if folders.iter().any(|(name, _)| *name != ".") {
        let (visible, others) =
            folders.split_at(if folders.len() > LINES_MAX { LINES_MAX - 1 } else { folders.len() });
        lines.extend(visible.iter().map(|(name, amount)| format!("  {name}/: {amount}")));
        lines.extend(
            (!others.is_empty()).then(|| format!("  {} other folders: {}", others.len(), sum(others))),
        );
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excluded_folders_are_named_and_files_are_counted_by_folder() {
        let folder = tempfile::tempdir().unwrap();
        let files = [("model.py", "pass"), ("empty", ""), ("conf/a.txt", "a"), ("conf/b.txt", "bb")];
        let written = files.into_iter().enumerate().map(|(number, (name, text))| {
            let file = folder.path().join(number.to_string());
            std::fs::write(&file, text).unwrap();
            (name.to_owned(), file)
        });
        let lines = notes(&written.collect(), &[("venv/".to_owned(), ExcludedFolder::Environment)].into());
        let listed = [
            "packed 4 files (7 B)",
            "  ./: 2 files (4 B)",
            "  conf/: 2 files (3 B)",
            "left out venv/, which is a virtual environment",
        ];
        assert_eq!(lines, listed);
    }

    #[test]
    fn the_smallest_of_many_folders_share_a_line() {
        let lines = packed(&(0..30).map(|number| (format!("{number}/a"), PathBuf::new())).collect());
        assert_eq!(
            (lines.len(), &lines[LINES_MAX][..]),
            (1 + LINES_MAX, "  19 other folders: 19 files (0 B)")
        );
    }
}
