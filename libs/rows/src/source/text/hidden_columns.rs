//! Names of the extra columns that travel with the rows of text files. SQL does not see them, and no file has
//! columns with such names.

const MARK: char = '\u{1}';
const WRITTEN: &str = "\u{1}written ";
const FED: &str = "\u{1}fed ";
const FED_TEXT: &str = "\u{1}text ";

pub(in crate::source) fn is_hidden(name: &str) -> bool {
    name.starts_with(MARK)
}

/// Name of the column that holds the values as the file has them.
pub(in crate::source) fn written(name: &str) -> String {
    format!("{WRITTEN}{name}")
}

/// Name of the column that a model's input reads: numbers with a decimal point, or strings as the file has
/// them.
pub(in crate::source) fn fed(name: &str, is_text: bool) -> String {
    format!("{}{name}", if is_text { FED_TEXT } else { FED })
}

/// Recovers the name that the column has in the file.
pub(in crate::source) fn visible_name(name: &str) -> &str {
    [WRITTEN, FED, FED_TEXT].iter().find_map(|prefix| name.strip_prefix(prefix)).unwrap_or(name)
}

/// Name of a column by its index in the batch, because a batch may contain a column twice.
pub(in crate::source) fn numbered(index: usize) -> String {
    format!("{MARK}{index}")
}
