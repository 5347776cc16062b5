//! Decides the decimal mark of each column. A number such as `1.234` fits both marks, so the column's other
//! values decide, then the other columns, and then the delimiter.

use std::collections::BTreeSet;

use crate::number_format::DecimalMark::{self, Comma, Point};
use crate::number_format::{NumberFormat, any_number};

/// The number of values after which the evidence of a column is enough.
const VALUES_MAX: usize = 50;
/// The length of the longest number that fits both marks, such as `−123.456`.
const AMBIGUOUS_BYTES_MAX: usize = 10;

/// The evidence that the values of one column give.
#[derive(Debug, Default)]
pub(super) struct MarkEvidence {
    /// The numbers of values that fit only a decimal point, and only a decimal comma.
    points: usize,
    commas: usize,
    /// The first value that is valid with either mark, but means a different number with each.
    pub ambiguous: Option<String>,
    /// Some numbers have neither a point nor a comma. Next to `12.500`, that suggests a thousands separator.
    has_bare_numbers: bool,
    is_numeric: bool,
}

impl MarkEvidence {
    /// `values` must not include missing values.
    pub(super) fn new(values: &[&str]) -> Self {
        let first = &values[..values.len().min(VALUES_MAX)];
        let numbers = first.iter().filter(|value| any_number(value).is_some()).count();
        let mut evidence = Self { is_numeric: numbers * 2 > first.len(), ..Self::default() };
        for value in values.iter().map(|value| value.trim()) {
            if !value.contains(['.', ',']) {
                evidence.has_bare_numbers = evidence.has_bare_numbers || any_number(value).is_some();
                continue;
            }
            match (Point.plain(value), Comma.plain(value)) {
                (Some(_), None) => evidence.points += 1,
                (None, Some(_)) => evidence.commas += 1,
                (Some(_), Some(_)) if value.len() <= AMBIGUOUS_BYTES_MAX => {
                    evidence.ambiguous.get_or_insert_with(|| value.to_owned());
                }
                _ => {}
            }
            if evidence.points + evidence.commas >= VALUES_MAX {
                break;
            }
        }
        evidence
    }

    /// The mark that most values prove.
    fn proven(&self) -> Option<DecimalMark> {
        (self.points + self.commas > 0).then_some(if self.commas > self.points { Comma } else { Point })
    }

    /// Decides the column's decimal mark. `Assumed(None)` means that no guess is safe.
    /// `stated` is the user's choice. It is overridden only if the column has nothing but the other mark.
    /// `file_marks` are those of all columns. `delimiter` is `None` if the file has none.
    pub(super) fn format(
        &self,
        stated: Option<DecimalMark>,
        file_marks: &BTreeSet<DecimalMark>,
        delimiter: Option<u8>,
    ) -> NumberFormat {
        let proves_one_mark = (self.points > 0) != (self.commas > 0);
        let stated = if proves_one_mark { None } else { stated };
        if let Some(mark) = stated.or_else(|| self.proven()) {
            return NumberFormat::Known(mark);
        }

        let ambiguous_mark =
            self.ambiguous.as_ref().map(|value| if value.contains('.') { Point } else { Comma });
        let is_plain_csv = matches!((delimiter, ambiguous_mark), (Some(b','), _) | (None, Some(Point)));
        let assumed = if !file_marks.is_empty() {
            only(file_marks)
        } else if is_plain_csv {
            Some(Point)
        } else {
            None
        };

        // Next to `800`, the value `12,500` may have a thousands separator, so it is not assumed to be 12.5.
        // Only the decimal point of a plain CSV file is trusted in that case.
        let is_doubtful =
            assumed == ambiguous_mark && self.has_bare_numbers && !(is_plain_csv && assumed == Some(Point));
        NumberFormat::Assumed(if is_doubtful { None } else { assumed })
    }
}

/// Returns the marks that the columns of numbers prove.
pub(super) fn file_marks(columns: &[MarkEvidence]) -> BTreeSet<DecimalMark> {
    columns.iter().filter(|column| column.is_numeric).filter_map(MarkEvidence::proven).collect()
}

/// Returns the mark if the set has exactly one.
pub(in crate::source) fn only(marks: &BTreeSet<DecimalMark>) -> Option<DecimalMark> {
    if marks.len() == 1 { marks.first().copied() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_column_decides_before_the_other_columns_and_the_delimiter() {
        for (column, others, delimiter, expected) in [
            (&["1,234", "0.125"][..], &["1,5"][..], b'\t', Some(Point)),
            (&["1,234", "a"], &[], b'\t', None),
            (&["1,5"], &["0.5"], b'\t', Some(Comma)),
            (&["1,234"], &[], b';', None),
            (&["1,234"], &["0,5"], b';', Some(Comma)),
            (&["1,234", "950"], &[], b';', None),
            (&["1.234"], &[], b';', None),
            (&["1.234", "950"], &["0,5"], b';', Some(Comma)),
            (&["1.234", "950"], &["0.5"], b';', None),
            (&["1.234,5"], &[], b';', Some(Comma)),
            (&["1,234.5"], &[], b',', Some(Point)),
            (&["12,500", "950"], &[], b',', Some(Point)),
            (&["4,5", "12"], &[], b',', Some(Comma)),
            (&["1.234"], &["192.168.100.200", "2026.12.23", "a.b"], b';', None),
        ] {
            let evidence = [MarkEvidence::new(column), MarkEvidence::new(others)];
            let format = evidence[0].format(None, &file_marks(&evidence), Some(delimiter));
            assert_eq!(format.mark(), expected, "{column:?} beside {others:?}");
        }
        let is_ambiguous = |value| MarkEvidence::new(&[value]).ambiguous.is_some();
        assert!(is_ambiguous("12.500") && !is_ambiguous("0.125") && !is_ambiguous("950"));
    }
}
