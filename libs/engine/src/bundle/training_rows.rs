//! Finds the training rows that statsmodels keeps in its fitted results. It searches bytes, and loads nothing.

use std::path::Path;

use regex::bytes::Regex;

use super::foreign_format::HEAD_BYTES;
use super::python_form::head;
use super::unused_parts::{PICKLE_BYTES_MAX, pickle_head};

const MODEL: &str = r"statsmodels\.[a-z_]+\.";
/// A forecast continues its series, so it needs the rows.
const FORECASTER: &str = r"statsmodels\.tsa\.";
/// An attribute with rows, its memo, perhaps a new frame, and any opcode but that of `None`. `remove_data` leaves the
/// first in a formula's model, and the second in GEE.
const ROWS: &str =
    r"(?s-u)(\x0a|\x00)orig_endog(\x94|q.|r.{4})(\x95.{8})?[^N\x95]|(\x07|\x00)exog_li(\x94|q.|r.{4})\]";

/// Whether the file is a pickle with results of statsmodels and their training rows. False for a pickle that cannot be
/// searched, as in xz. Blocking.
pub fn holds_training_rows(file: &Path) -> bool {
    let start = head(file, 2).unwrap_or_default();
    // The first bytes show whether a compressed file is a pickle.
    if pickle_head(file, &start, HEAD_BYTES as u64).is_none_or(|bytes| bytes.is_empty()) {
        return false;
    }

    let bytes = pickle_head(file, &start, PICKLE_BYTES_MAX).unwrap_or_default();
    let has = |pattern: &str| Regex::new(pattern).is_ok_and(|pattern| pattern.is_match(&bytes));
    // The rows of a large table push the attribute's name beyond the searched bytes.
    let is_truncated = bytes.len() as u64 == PICKLE_BYTES_MAX;
    has(MODEL) && !has(FORECASTER) && (is_truncated || has(ROWS))
}
