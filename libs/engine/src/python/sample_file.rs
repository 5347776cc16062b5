//! Reads the sample file of a model with the reader of `starling run`, so that both see the same columns and types.

use std::path::Path;
use std::sync::OnceLock;

use super::run_folder::RunFolder;

/// Tables that may be the sample, in order of preference. The runner itself reads `sample.json`.
pub const SAMPLE_TABLES: [&str; 6] =
    ["sample.csv", "sample.tsv", "sample.parquet", "sample.ndjson", "sample.jsonl", "sample.xlsx"];
/// File beside the model's folder, which `starling_runner/loaders/samples.py` reads.
const CONVERTED: &str = "sample-columns.json";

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

/// Writes the columns of the model's sample for the runner, or the reason why they cannot be read.
pub(super) fn convert(folder: &RunFolder) -> Result<(), String> {
    let converted = match read_table(&folder.model()) {
        None => return Ok(()),
        Some((name, Ok(columns))) => serde_json::json!({ "file": name, "columns": columns }),
        Some((name, Err(reason))) => serde_json::json!({ "file": name, "error": reason }),
    };
    folder.write(CONVERTED, &converted)
}
