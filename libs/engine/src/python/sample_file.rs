//! Reads the sample file of a model with the reader of `starling run`, so that both see the same columns and types.

use std::path::Path;
use std::sync::OnceLock;

use serde_json::json;

use super::run_folder::{MODEL, write_json};

/// Tables that may be the sample, in order of preference. The runner itself reads `sample.json`.
pub const SAMPLE_TABLES: [&str; 6] =
    ["sample.csv", "sample.tsv", "sample.parquet", "sample.ndjson", "sample.jsonl", "sample.xlsx"];
/// File next to the model's folder, which `starling_runner/loaders/samples.py` reads.
const CONVERTED: &str = "sample-columns.json";

/// File stem of the table with the training predictions for the sample. It takes the same file extensions as a
/// sample.
const PREDICTIONS_STEM: &str = "sample-predictions";
const CONVERTED_PREDICTIONS: &str = "sample-predictions.json";

/// The names that the table of training predictions may have, in order of preference.
pub fn prediction_tables() -> impl Iterator<Item = String> {
    SAMPLE_TABLES.into_iter().map(|name| name.replacen("sample", PREDICTIONS_STEM, 1))
}

/// Converts a table to the JSON of `starling_runner/loaders/samples.py`. Blocking.
pub type SampleReader = fn(&Path) -> Result<serde_json::Value, String>;

static READER: OnceLock<SampleReader> = OnceLock::new();

/// Sets the reader for this process. This crate cannot name it, because the crates for tables are optional. Without
/// one, pandas reads `sample.csv`.
pub fn set_sample_reader(reader: SampleReader) {
    let _ = READER.set(reader);
}

/// The name and the columns of the table that is the sample in this folder; `None` if there is none. Blocking.
pub(crate) fn read_table(model: &Path) -> Option<(&'static str, Result<serde_json::Value, String>)> {
    let name = SAMPLE_TABLES.into_iter().find(|name| model.join(name).is_file())?;
    Some((name, READER.get()?(&model.join(name))))
}

/// Writes the columns of the model's sample and of its training predictions for the runner, or the reason why they cannot
/// be read.
pub(super) fn convert(run_folder: &Path) -> Result<(), String> {
    let model = run_folder.join(MODEL);
    let sample = read_table(&model).map(|(name, read)| (name.to_owned(), read));
    let predictions = prediction_tables().find(|name| model.join(name).is_file());
    let predictions = predictions.and_then(|name| Some((name.clone(), READER.get()?(&model.join(name)))));
    for (converted, table) in [(CONVERTED, sample), (CONVERTED_PREDICTIONS, predictions)] {
        let contents = match table {
            None => continue,
            Some((name, Ok(columns))) => json!({ "file": name, "columns": columns }),
            Some((name, Err(reason))) => json!({ "file": name, "error": reason }),
        };
        write_json(&run_folder.join(converted), &contents)?;
    }
    Ok(())
}
