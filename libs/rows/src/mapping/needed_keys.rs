//! Recognises the JSON keys and CSV columns that a run would have needed if they had appeared early enough to become columns.

use std::collections::HashMap;

use starling_tensors::names::letters;

use super::{InputColumns, Mapping};
use crate::RowsError;
use crate::model::ColumnSpec;

/// Passed to scans in DataFusion's session.
#[derive(Debug, Default)]
pub(crate) struct NeededKeys {
    /// The names of the inputs without a column, by their [`letters`].
    unfed: HashMap<String, String>,
    /// The names of the other inputs, by their columns.
    fed: HashMap<String, String>,
    kept: Vec<String>,
    keeps_all: bool,
}

impl NeededKeys {
    pub(crate) fn new(mapping: &Mapping, inputs: &[ColumnSpec]) -> Self {
        let mut keys = Self { kept: mapping.kept.clone(), keeps_all: mapping.keeps_all, ..Self::default() };
        for (feed, input) in mapping.feeds.iter().zip(inputs) {
            if *feed == InputColumns::Default && !input.is_ignored {
                keys.unfed.insert(letters(&input.name), input.name.clone());
            }
            keys.fed.extend(feed.columns().iter().map(|column| (column.clone(), input.name.clone())));
        }
        keys
    }

    /// Whether the rows are read in order to be scored.
    pub(crate) fn feed_a_model(&self) -> bool {
        !self.fed.is_empty()
    }

    /// Fails if the predictions would be wrong without the key, or the output incomplete. A nested key has a dotted
    /// path.
    pub(crate) fn check_lost(&self, path: &str) -> Result<(), RowsError> {
        const ADVICE: &str =
            "first appears too late to become a column; start the first file with a row that has it";
        let outer = || path.match_indices('.').map(|(end, _)| &path[..end]);
        if let Some(input) =
            outer().find_map(|key| self.fed.get(key)).or_else(|| self.unfed.get(&letters(path)))
        {
            return Err(RowsError::Refused(format!("a field for the input '{input}' {ADVICE}")));
        }
        if self.keeps_all || outer().any(|key| self.kept.iter().any(|kept| kept == key)) {
            let message = |field: &str| format!("{field} {ADVICE}, or leave it out with `keep` (--keep)");
            return Err(RowsError::quoting(message("a field"), message(&format!("the field '{path}'"))));
        }
        Ok(())
    }
}
