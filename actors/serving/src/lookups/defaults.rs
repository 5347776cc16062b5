//! Names the defaults that a request has used, for its response and for the inference log.

use std::collections::BTreeSet;

use starling_proto::inference::InferParameter;

use crate::parameters::ParameterMap;

/// The inputs that got their default in some row, separated by commas.
pub const DEFAULTS_PARAMETER: &str = "starling_defaults";
/// In a request with several rows, the indexes of the rows in which some input got its default, such as `0,3-7`.
pub(crate) const ROWS_PARAMETER: &str = "starling_default_rows";
/// The parameters also become headers. A longer list is cut, and ends with `...`.
const LIST_BYTES_MAX: usize = 2_048;

#[derive(Debug, Clone, Default)]
pub(super) struct UsedDefaults {
    /// Each with the rows in which it got its default.
    inputs: Vec<(String, Vec<usize>)>,
    /// Empty if the request has a single row.
    rows: BTreeSet<usize>,
}

impl UsedDefaults {
    pub(super) fn is_empty(&self) -> bool {
        self.inputs.is_empty()
    }

    pub(super) fn add(&mut self, input: &str, rows: &[usize], row_count: usize) {
        if !rows.is_empty() {
            self.inputs.push((input.to_owned(), rows.to_vec()));
            self.rows.extend(rows.iter().filter(|_| row_count > 1));
        }
    }

    /// The value of [`DEFAULTS_PARAMETER`] that a request with only this row would have.
    pub(super) fn of_row(&self, row: usize) -> String {
        let inputs = self.inputs.iter().filter(|(_, rows)| rows.binary_search(&row).is_ok());
        list(inputs.map(|(input, _)| input.clone()))
    }

    /// The same defaults for a response that has only these rows, in this order.
    pub(super) fn in_rows(&self, rows: &[usize]) -> Self {
        Self {
            inputs: self.inputs.clone(),
            rows: (0..rows.len()).filter(|at| self.rows.contains(&rows[*at])).collect(),
        }
    }

    /// Replaces the parameters, so that a caller cannot put its own into the inference log.
    pub(super) fn write(&self, parameters: &mut ParameterMap) {
        let rows: Vec<usize> = self.rows.iter().copied().collect();
        let ranges = rows.chunk_by(|row, next| row + 1 == *next).map(|run| match run {
            [first, .., last] => format!("{first}-{last}"),
            _ => run[0].to_string(),
        });
        let lists = [
            (DEFAULTS_PARAMETER, list(self.inputs.iter().map(|(input, _)| input.clone()))),
            (ROWS_PARAMETER, list(ranges)),
        ];
        for (name, list) in lists {
            if list.is_empty() {
                parameters.remove(name);
            } else {
                parameters.insert(name.to_owned(), InferParameter::text(list));
            }
        }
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
