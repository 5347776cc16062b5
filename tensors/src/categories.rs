//! The categories that a model was trained on, and how the cells of a text file are matched with them.

use std::collections::{HashMap, HashSet};

use serde::Deserialize;

use crate::missing::{MISSING_TEXT, is_word_for_missing};

/// Parameter of a BYTES input whose elements are cells of a CSV file or a workbook. The version that answers matches
/// them with its categories.
pub const CELLS_PARAMETER: &str = "starling_cells";

/// The categories of one text input.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "Vec<String>")]
pub struct KnownCategories {
    exact: HashSet<Box<[u8]>>,
    /// By the category without its surrounding spaces. `None` if several categories differ only in those.
    by_trimmed: HashMap<Box<[u8]>, Option<Box<[u8]>>>,
}

impl From<Vec<String>> for KnownCategories {
    fn from(categories: Vec<String>) -> Self {
        categories.iter().map(String::as_bytes).collect()
    }
}

impl<'a> FromIterator<&'a [u8]> for KnownCategories {
    fn from_iter<T: IntoIterator<Item = &'a [u8]>>(categories: T) -> Self {
        let exact: HashSet<Box<[u8]>> = categories.into_iter().map(Box::from).collect();
        let mut by_trimmed = HashMap::new();
        for category in &exact {
            let entry = by_trimmed.entry(category.trim_ascii().into());
            entry.and_modify(|only| *only = None).or_insert_with(|| Some(category.clone()));
        }
        Self { exact, by_trimmed }
    }
}

impl KnownCategories {
    /// Whether an element is neither a category nor a gap. An empty string counts as a gap.
    pub fn is_unknown(&self, element: &[u8]) -> bool {
        !(self.exact.contains(element) || element.is_empty() || element == MISSING_TEXT)
    }

    /// Returns the element that a cell stands for. Readers of text files disagree about the spaces around a cell, and
    /// about words such as `NA`, so only the categories show how the training data was read.
    pub fn resolve<'a>(&'a self, cell: &'a [u8], takes_gaps: bool) -> &'a [u8] {
        if !self.is_unknown(cell) {
            return cell;
        }
        match self.by_trimmed.get(cell.trim_ascii()) {
            Some(Some(category)) => category,
            None if takes_gaps && str::from_utf8(cell).is_ok_and(is_word_for_missing) => MISSING_TEXT,
            _ => cell,
        }
    }

    /// The categories that both models know.
    pub fn shared_with(&self, other: &Self) -> Self {
        self.exact.intersection(&other.exact).map(|category| &**category).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cell_is_its_only_similar_category_or_a_gap_or_stays_as_it_is() {
        let known = KnownCategories::from([" private", "own", "None", " a", "a "].map(String::from).to_vec());
        for (cell, expected) in [
            ("private", " private"),
            ("own\t", "own"),
            (" None", "None"),
            ("a", "a"),
            ("Own", "Own"),
            ("", ""),
        ] {
            assert_eq!(known.resolve(cell.as_bytes(), true), expected.as_bytes(), "{cell}");
        }
        assert_eq!((known.resolve(b"NA", true), known.resolve(b"NA", false)), (MISSING_TEXT, &b"NA"[..]));
        assert!(known.is_unknown(b"private") && !known.is_unknown(MISSING_TEXT));
    }
}
