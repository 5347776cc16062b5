//! Reads single options from the `starling.json` in a model's folder.

use std::path::Path;

use serde_json::Value;

use super::OPTIONS_FILE;

/// `None` if the option is not set, or the folder has no valid options file. Blocking.
pub(crate) fn read_option(folder: &Path, key: &str) -> Option<Value> {
    let text = std::fs::read_to_string(folder.join(OPTIONS_FILE)).ok()?;
    // Editors on Windows start a file with a byte order mark.
    let mut options: Value = serde_json::from_str(text.trim_start_matches('\u{feff}')).ok()?;
    options.get_mut(key).map(Value::take)
}
