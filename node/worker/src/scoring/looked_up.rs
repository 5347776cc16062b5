//! Suggests a join for a table that lacks inputs which requests get from lookups.

use starling_control::lookups::LookedUpColumns;
use starling_rows::mapping::MapOptions;
use starling_rows::model::ColumnSpec;

/// Returns an error message if a looked-up input has neither a column of its name nor a mapping.
pub fn advice<'a>(
    looked_up: &LookedUpColumns,
    columns: impl Iterator<Item = &'a String>,
    inputs: &[ColumnSpec],
    options: &'a MapOptions,
) -> Option<String> {
    // Columns match their inputs regardless of case and punctuation.
    let letters = |name: &String| name.to_lowercase().replace(|letter: char| !letter.is_alphanumeric(), "");
    let fed: Vec<String> = columns.chain(options.maps.iter().map(|(_, input)| input)).map(letters).collect();
    let unfed = inputs.iter().filter(|input| !input.optional && !fed.contains(&letters(&input.name)));
    looked_up.advice(&unfed.map(|input| input.name.as_str()).collect::<Vec<_>>())
}
