//! Names the defaults that a request has used, for its response and for the inference log. A default replaces a value
//! that a feature store did not provide.

use std::collections::BTreeSet;

use starling_engine::parameters::{DEFAULT_ROWS, DEFAULTS};
use starling_proto::inference::InferParameter;

use crate::traffic::LookupOutcome;

/// The parameters also become headers. A longer list is truncated, and ends with `...`.
const LIST_BYTES_MAX: usize = 2_048;

/// The parameters that name the used defaults and the upstream predictions. Empty if there are none.
pub type DefaultNames = Vec<(String, InferParameter)>;

/// The outcome of a request's lookups, for its counts and the logs.
#[derive(Debug, Default)]
pub(crate) struct LookupRecord {
    pub(crate) outcome: LookupOutcome,
    /// The defaults used for the inputs of all versions.
    pub(crate) defaults: DefaultNames,
}

#[derive(Debug, Clone, Default)]
pub(super) struct UsedDefaults {
    /// Each input with the rows in which it got its default.
    inputs: Vec<(String, Vec<usize>)>,
    /// The rows that got any default. Empty if the request has a single row.
    rows: BTreeSet<usize>,
}

impl UsedDefaults {
    pub(super) fn is_empty(&self) -> bool {
        self.inputs.is_empty()
    }

    pub(super) fn add(&mut self, input: &str, rows: &[usize], row_count: usize) {
        if !rows.is_empty() {
            self.inputs.push((input.to_owned(), rows.to_vec()));
            if row_count > 1 {
                self.rows.extend(rows);
            }
        }
    }

    /// The defaults that a request with only this row would have used.
    pub(super) fn for_row(&self, row: usize) -> Self {
        let inputs = self.inputs.iter().filter(|(_, rows)| rows.binary_search(&row).is_ok());
        Self { inputs: inputs.map(|(input, _)| (input.clone(), vec![0])).collect(), rows: BTreeSet::new() }
    }

    /// The same defaults for a response that has only these rows, in this order.
    pub(super) fn in_rows(&self, rows: &[usize]) -> Self {
        Self {
            inputs: self.inputs.clone(),
            rows: (0..rows.len()).filter(|at| self.rows.contains(&rows[*at])).collect(),
        }
    }

    pub(super) fn input_names(&self) -> String {
        list(self.inputs.iter().map(|(input, _)| input.clone()))
    }

    /// The parameters that list the inputs and the rows with defaults, such as `age,income` and `0-2,7`.
    pub(super) fn names(&self) -> DefaultNames {
        let rows: Vec<usize> = self.rows.iter().copied().collect();
        let ranges = rows.chunk_by(|row, next| row + 1 == *next).map(|run| match run {
            [first, .., last] => format!("{first}-{last}"),
            _ => run[0].to_string(),
        });
        let lists = [(DEFAULTS, self.input_names()), (DEFAULT_ROWS, list(ranges))];
        let lists = lists.into_iter().filter(|(_, list)| !list.is_empty());
        lists.map(|(name, list)| (name.to_owned(), InferParameter::text(list))).collect()
    }
}

fn list(items: impl Iterator<Item = String>) -> String {
    let mut list = String::new();
    for item in items {
        if !list.is_empty() {
            list.push(',');
        }
        if list.len() + item.len() > LIST_BYTES_MAX {
            return list + "...";
        }
        list += &item;
    }
    list
}
