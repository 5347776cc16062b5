//! Finds the features that all rows of a request share, such as those of the user for whom items are ranked.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};

use datafusion::arrow::array::{Array, AsArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Float64Type};
use starling_rows::RowsError;

use super::{ELEMENTS_MAX, for_each_column};

/// Minimum number of adjacent row pairs that must share a value. Fewer pairs may be equal by chance.
const PAIRS_MIN: usize = 100;

/// Returns the features that are constant within each request, and differ between requests. The column
/// `request` identifies the requests, whose rows must be adjacent.
pub async fn repeating(path: String, request: &str) -> Result<BTreeSet<String>, RowsError> {
    let hasher = RandomState::new();
    // For each feature, the rows that have it, with a hash of the value.
    let mut features = BTreeMap::<String, Vec<(usize, u64)>>::new();
    let mut rows_read = BTreeMap::<String, usize>::new();
    for_each_column(&[path], |name, column| {
        let first = rows_read.get(name).copied().unwrap_or_default();
        rows_read.insert(name.to_owned(), first + column.len());

        if let Some(lists) =
            column.as_list_opt::<i32>().filter(|lists| lists.values().data_type().is_numeric())
        {
            for (row, list) in (first..).zip(lists.iter()) {
                let Some(list) = list else { continue };
                let numbers = cast(&list.slice(0, list.len().min(ELEMENTS_MAX)), &DataType::Float64)?;
                for (index, number) in (1..).zip(numbers.as_primitive::<Float64Type>()) {
                    features
                        .entry(format!("{name}[{index}]"))
                        .or_default()
                        .push((row, number.unwrap_or(f64::NAN).to_bits()));
                }
            }
        } else if !column.data_type().is_nested() {
            let texts = cast(column, &DataType::Utf8)?;
            let present = (first..)
                .zip(texts.as_string::<i32>())
                .filter_map(|(row, text)| Some((row, hasher.hash_one(text?))));
            features.entry(name.to_owned()).or_default().extend(present);
        }
        Ok(())
    })
    .await?;

    let requests = BTreeMap::from_iter(features.remove(request).unwrap_or_default());
    Ok(features.into_iter().filter(|(_, values)| repeats(values, &requests)).map(|(name, _)| name).collect())
}

/// Requests of one row do not count, or a rare value in one of them would make a nearly constant feature repeat.
fn repeats(values: &[(usize, u64)], requests: &BTreeMap<usize, u64>) -> bool {
    let mut shared = Vec::new();
    for ((row, value), (next_row, next)) in values.iter().zip(values.iter().skip(1)) {
        if requests.get(row) == requests.get(next_row) {
            if value != next {
                return false;
            }
            shared.push(*value);
        }
    }
    shared.len() >= PAIRS_MIN && shared.iter().any(|value| *value != shared[0])
}
