//! The categories that a model was trained on, and how the cells of a text file are matched with them.

use foldhash::{HashMap, HashSet};
use serde::Deserialize;

use crate::missing::{MISSING_TEXT, is_missing_marker};

/// Parameter of a BYTES input whose elements are cells of a CSV file or a workbook. The serving version
/// matches them with its categories. Its value is true, or [`OF_WORKBOOK`].
pub const CELLS_PARAMETER: &str = "starling_cells";
pub const OF_WORKBOOK: &str = "workbook";

/// Where the cells of a column come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cells {
    OfText,
    /// A spreadsheet stores booleans and numbers by value, so the category `01` arrives as `1`.
    OfWorkbook,
}

/// The value into which a spreadsheet converts a text such as `TRUE` or `01`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum CellValue {
    Boolean(bool),
    /// The bits of a finite number.
    Number(u64),
}

impl CellValue {
    fn new(text: &[u8]) -> Option<Self> {
        let text = str::from_utf8(text).ok()?.trim();
        let number = || text.parse::<f64>().ok().filter(|number| number.is_finite());
        let boolean = text.to_ascii_lowercase().parse().ok().map(Self::Boolean);
        // Adding 0 turns -0 into 0.
        boolean.or_else(|| Some(Self::Number((number()? + 0.0).to_bits())))
    }

    /// Whether `cell` is how the workbook reader formats this value. If not, the workbook stored the cell as a string.
    fn is_written_as(self, cell: &[u8]) -> bool {
        match self {
            Self::Boolean(flag) => flag.to_string().as_bytes() == cell,
            Self::Number(bits) => {
                let number = f64::from_bits(bits);
                [number.to_string(), format!("{number:e}")].iter().any(|text| text.as_bytes() == cell)
            }
        }
    }
}

/// The categories of one text input.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "Vec<String>")]
pub struct KnownCategories {
    exact: HashSet<Box<[u8]>>,
    /// By the category without its surrounding spaces. `None` if several categories differ only in those.
    by_trimmed: HashMap<Box<[u8]>, Option<Box<[u8]>>>,
    /// The categories that spell a boolean or a number. `None` if several spell the same one.
    by_value: HashMap<CellValue, Option<Box<[u8]>>>,
    /// The categories without case and spaces. Empty if these tell any two of them apart, as in short codes.
    folded: HashSet<String>,
}

/// `None` for a text that is too long to be a respelled category.
fn without_case_and_spaces(text: &[u8]) -> Option<String> {
    const BYTES_MAX: usize = 256;
    if text.len() > BYTES_MAX {
        return None;
    }
    let letters = str::from_utf8(text).ok()?.chars().filter(|letter| !letter.is_whitespace());
    Some(letters.flat_map(char::to_lowercase).collect())
}

impl From<Vec<String>> for KnownCategories {
    fn from(categories: Vec<String>) -> Self {
        categories.iter().map(String::as_bytes).collect()
    }
}

impl<'a> FromIterator<&'a [u8]> for KnownCategories {
    fn from_iter<T: IntoIterator<Item = &'a [u8]>>(categories: T) -> Self {
        let exact: HashSet<Box<[u8]>> = categories.into_iter().map(Box::from).collect();
        let mut by_trimmed = HashMap::default();
        let mut by_value = HashMap::default();
        for category in &exact {
            let entry = by_trimmed.entry(category.trim_ascii().into());
            entry.and_modify(|only| *only = None).or_insert_with(|| Some(category.clone()));
            if let Some(value) = CellValue::new(category) {
                by_value
                    .entry(value)
                    .and_modify(|only| *only = None)
                    .or_insert_with(|| Some(category.clone()));
            }
        }

        let mut folded = HashSet::default();
        let are_distinct =
            exact.iter().filter_map(|category| without_case_and_spaces(category)).all(|it| folded.insert(it));
        if !are_distinct {
            folded = HashSet::default();
        }
        Self { exact, by_trimmed, by_value, folded }
    }
}

impl KnownCategories {
    /// Whether an element is neither a category nor a missing value. An empty string counts as a missing
    /// value.
    pub fn is_unknown(&self, element: &[u8]) -> bool {
        !(self.exact.contains(element) || element.is_empty() || element == MISSING_TEXT)
    }

    /// Whether an element is unknown only because of its case or its spaces.
    pub fn is_respelled(&self, element: &[u8]) -> bool {
        self.is_unknown(element)
            && without_case_and_spaces(element).is_some_and(|it| self.folded.contains(&it))
    }

    /// Returns the category or missing value that a cell stands for, or else the cell itself.
    ///
    /// Readers of text files disagree about the spaces around a
    /// cell, and about words such as `NA`, so only the categories show how the training data was read.
    pub fn resolve<'a>(&'a self, cell: &'a [u8], cells: Cells, accepts_missing: bool) -> &'a [u8] {
        if !self.is_unknown(cell) {
            return cell;
        }
        let by_value = || {
            let value =
                CellValue::new(cell).filter(|value| cells == Cells::OfWorkbook && value.is_written_as(cell));
            self.by_value.get(&value?)
        };
        match self.by_trimmed.get(cell.trim_ascii()).or_else(by_value) {
            Some(Some(category)) => category,
            None if accepts_missing && str::from_utf8(cell).is_ok_and(is_missing_marker) => MISSING_TEXT,
            // No category matches, or several do.
            _ => cell,
        }
    }

    /// In no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.exact.iter().map(|category| &**category)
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
            assert_eq!(known.resolve(cell.as_bytes(), Cells::OfText, true), expected.as_bytes(), "{cell}");
        }
        let of_word =
            [true, false].map(|accepts_missing| known.resolve(b"NA", Cells::OfText, accepts_missing));
        assert_eq!(of_word, [MISSING_TEXT, b"NA"]);
        assert!(known.is_unknown(b"private") && !known.is_unknown(MISSING_TEXT));
    }

    #[test]
    fn a_category_is_respelled_unless_case_or_spaces_tell_categories_apart() {
        let known = KnownCategories::from(["paid", "New York", "été"].map(String::from).to_vec());
        assert!(["Paid", "paid ", "newyork", "ÉTÉ"].iter().all(|text| known.is_respelled(text.as_bytes())));
        assert!(!["paid", "Boston", ""].iter().any(|text| known.is_respelled(text.as_bytes())));
        let codes = KnownCategories::from(["aB", "Ab", "cd"].map(String::from).to_vec());
        assert!(!codes.is_respelled(b"CD"));
    }

    #[test]
    fn a_boolean_or_number_of_a_workbook_is_the_only_category_that_spells_it() {
        let known = KnownCategories::from(
            ["True", "2.0", "01067", "1.5", "1.50", "3.0", "3.00"].map(String::from).to_vec(),
        );
        for (cell, expected) in [
            ("true", "True"),
            ("2", "2.0"),
            ("1067", "01067"),
            ("1.5", "1.5"),
            ("3", "3"),
            ("02", "02"),
            ("TRUE", "TRUE"),
        ] {
            assert_eq!(
                known.resolve(cell.as_bytes(), Cells::OfWorkbook, true),
                expected.as_bytes(),
                "{cell}"
            );
            assert_eq!(known.resolve(cell.as_bytes(), Cells::OfText, true), cell.as_bytes());
        }
    }
}
