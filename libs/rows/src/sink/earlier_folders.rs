//! For a job that writes one folder per date, finds the output folders of the other dates.

use glob::Pattern;
use object_store::ListResult;

use crate::RowsError;
use crate::address::Partition;
use crate::storage::Folder;

/// Maximum number of folders that one search visits. More than the hours of ten years.
const VISITED_MAX: usize = 100_000;

/// Yields the folders that match a pattern, the newest by their names first.
#[derive(Default)]
pub(super) struct EarlierFolders {
    /// One pattern for each level below the fixed part of the address.
    levels: Vec<Pattern>,
    /// The addresses to visit, with their levels. The last one is next.
    pending: Vec<(String, usize)>,
    visited: usize,
    /// Whether a folder was skipped because this process may not list it.
    pub is_denied: bool,
}

impl EarlierFolders {
    /// `None` unless the address has placeholders such as `{date}`.
    pub(super) fn from_template(template: &str) -> Option<Self> {
        let (root, rest) = template.split_at(template[..template.find('{')?].rfind('/')? + 1);
        // Each placeholder becomes a wildcard: `dt={date}` gives `dt=[0-9]*`.
        let pattern = |segment: &str| {
            Vec::from_iter(segment.split(['{', '}']).step_by(2).map(Pattern::escape)).join("[0-9]*")
        };
        Self::new(root.to_owned(), rest.split('/').filter(|it| !it.is_empty()).map(pattern))
    }

    /// `None` unless the address ends with segments such as `dt=2026-12-26`.
    pub(super) fn from_partition(address: &str) -> Option<Self> {
        let (root, partition) = Partition::at_end_of(address, |_| true);
        Self::new(
            format!("{root}/"),
            partition.columns().map(|column| format!("{}=*", Pattern::escape(column))),
        )
    }

    fn new(root: String, levels: impl Iterator<Item = String>) -> Option<Self> {
        let levels: Vec<Pattern> = levels.map(|it| Pattern::new(&it).ok()).collect::<Option<_>>()?;
        (!levels.is_empty()).then(|| Self { levels, pending: vec![(root, 0)], ..Self::default() })
    }

    pub(super) async fn next(&mut self) -> Result<Option<Folder>, RowsError> {
        while let Some((address, level)) = self.pending.pop()
            && self.visited < VISITED_MAX
        {
            self.visited += 1;
            let folder = Folder::existing(&address);
            self.is_denied |= folder.is_err();
            let Ok(Some(folder)) = folder else { continue };
            let Some(pattern) = self.levels.get(level) else { return Ok(Some(folder)) };
            let Some(ListResult { common_prefixes, .. }) = folder.entries("").await? else {
                self.is_denied = true;
                continue;
            };
            let mut names = Vec::from_iter(common_prefixes.iter().filter_map(|it| it.filename()));
            names.retain(|name| pattern.matches(name));
            // `day=10` follows `day=9`.
            names.sort_unstable_by_key(|name| (name.len(), *name));
            self.pending.extend(names.iter().map(|name| (format!("{address}{name}/"), level + 1)));
        }
        Ok(None)
    }
}
