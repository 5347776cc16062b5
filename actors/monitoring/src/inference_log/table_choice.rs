//! Selects the inference log tables that a query needs, so that only those are listed and copied from other nodes.

use std::collections::BTreeSet;

use starling_proto::peer::record_files_request::Tables;

use super::worker_protocol::{REWARDS, SHADOWS, labels_table};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum TableChoice {
    All,
    /// Paths below the folder of all tables.
    Only(BTreeSet<String>),
}

impl TableChoice {
    pub(super) fn is_empty(&self) -> bool {
        matches!(self, Self::Only(tables) if tables.is_empty())
    }

    pub(super) fn only(tables: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self::Only(tables.into_iter().map(Into::into).collect())
    }

    /// A model's predictions, and everything that is needed to evaluate them.
    pub(super) fn for_quality_of(model: &str) -> Self {
        Self::only([model, &labels_table(model), REWARDS, SHADOWS])
    }

    pub(super) fn union(self, other: Self) -> Self {
        match (self, other) {
            (Self::Only(tables), Self::Only(others)) => Self::only(tables.into_iter().chain(others)),
            _ => Self::All,
        }
    }

    pub(super) fn has(&self, table: &str) -> bool {
        match self {
            Self::All => true,
            Self::Only(tables) => tables.contains(table),
        }
    }

    /// `path` is below the folder of all tables.
    pub(super) fn has_file(&self, path: &str) -> bool {
        *self == Self::All || table_of(path).is_some_and(|table| self.has(table))
    }

    pub(super) fn to_wire(&self) -> Option<Tables> {
        match self {
            Self::All => None,
            Self::Only(tables) => Some(Tables { names: tables.iter().cloned().collect() }),
        }
    }

    pub(super) fn from_wire(only: Option<Tables>) -> Self {
        only.map_or(Self::All, |only| Self::only(only.names))
    }
}

/// The table that a file belongs to; `None` for a file outside any table.
pub(super) fn table_of(path: &str) -> Option<&str> {
    // A table's name ends at the first slash, not counting the prefix that all tables of labels share.
    let labels_prefix = labels_table("");
    let start = if path.starts_with(&labels_prefix) { labels_prefix.len() } else { 0 };
    Some(&path[..start + path[start..].find('/')?])
}

/// Whether the table holds a model's predictions. The other tables hold rewards, labels and shadow predictions.
pub(super) fn is_model_table(table: &str) -> bool {
    !table.starts_with('_')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_chosen_by_the_full_name_of_its_table() {
        let choice = TableChoice::for_quality_of("churn");
        for (path, is_chosen) in [
            ("churn/_delta_log/0.json", true),
            ("churn-eu/part-0.parquet", false),
            ("_labels/churn/part-0.parquet", true),
            ("_labels/churn-eu/part-0.parquet", false),
            ("_feedback/part-0.parquet", true),
            ("churn", false),
        ] {
            assert_eq!((choice.has_file(path), TableChoice::All.has_file(path)), (is_chosen, true), "{path}");
        }
    }
}
