//! Recognises the lines at the end of a table that are not rows: a total and footnotes.

use std::io;

use super::super::text::opened::ByteSource;
use super::blocks::Block;
use super::dialect::CsvDialect;
use super::layout::{Record, has_values, is_phrase, records};
use super::record::RecordBuffer;
use crate::number_format::{DecimalMark, any_number};

/// First words of a row that may sum up the rows above it.
const TOTALS: [&str; 6] = ["total", "totals", "grand total", "sum", "summe", "gesamt"];

/// Removes a total and footnotes from the last block of a text, and returns their number. `read_again` gives the text
/// from its beginning, if that is possible.
pub(in crate::source) fn cut_ending(
    block: &mut Block,
    dialect: &CsvDialect,
    read_again: impl FnOnce() -> io::Result<Option<ByteSource>>,
) -> io::Result<usize> {
    let mut buffer = RecordBuffer::default();
    let mut starts = Vec::new();
    let mut next = 0;
    while next < block.text.len() {
        starts.push(next);
        next += buffer.read(&block.text[next..], dialect.delimiter, dialect.style.has_quotes);
        next += usize::from(block.text[next - 1..].starts_with(b"\r\n"));
    }

    let mut end = block.text.len();
    let mut cut = 0;
    let mut footnotes = 0;
    for start in starts.into_iter().rev() {
        buffer.read(&block.text[start..], dialect.delimiter, dialect.style.has_quotes);
        let Some(values) = buffer.values() else { break };
        let record: Record = values.iter().map(str::to_owned).collect();
        if !has_values(&record) {
            // Footnotes are known as such by the empty line above them.
            if footnotes > cut {
                cut = footnotes;
                end = start;
            }
        } else if is_footnote(&record, dialect.columns.len()) {
            footnotes += 1;
        } else {
            if footnotes == cut
                && begins_like_total(&record)
                && let Some(text) = read_again()?
                && is_sum(
                    &record,
                    records(text, dialect.delimiter, dialect.style).skip(dialect.records_before_rows),
                )
            {
                cut += 1;
                end = start;
            }
            break;
        }
    }
    block.text.truncate(end);
    Ok(cut)
}

/// Whether the record is one text that cannot be a row: it is too short, or it is a sentence that a spreadsheet has
/// padded to the width of the table.
pub(super) fn is_footnote(record: &[String], columns: usize) -> bool {
    let is_sentence = record[0].contains(": ") || record[0].split_whitespace().count() > 2;
    let is_one_text = !has_values(&record[1..]) || is_phrase(record);
    columns > 1 && is_one_text && (record.len() < columns || is_sentence)
}

pub(super) fn begins_like_total(record: &[String]) -> bool {
    let first = record.iter().map(|cell| cell.trim()).find(|cell| !cell.is_empty()).unwrap_or_default();
    TOTALS.iter().any(|total| first.trim_end_matches(':').eq_ignore_ascii_case(total))
}

/// Whether `total` has numbers, and each is the sum of at least two of the `rows` above it, as precisely as it is
/// written. Either decimal mark may show this.
pub(super) fn is_sum(total: &Record, rows: impl Iterator<Item = Record>) -> bool {
    const MARKS: [DecimalMark; 2] = [DecimalMark::Point, DecimalMark::Comma];
    let columns: Vec<usize> = (0..total.len()).filter(|index| any_number(&total[*index]).is_some()).collect();
    let mut sums = vec![(0, [0.0; MARKS.len()]); columns.len()];
    for row in rows.take_while(|row| row != total) {
        for (index, (count, sums)) in columns.iter().zip(&mut sums) {
            let Some(cell) = row.get(*index).filter(|cell| any_number(cell).is_some()) else { continue };
            *count += 1;
            for (sum, mark) in sums.iter_mut().zip(MARKS) {
                *sum += mark.plain(cell).and_then(|plain| plain.parse().ok()).unwrap_or(f64::NAN);
            }
        }
    }

    let is_rounded = |sum: f64, written: String| {
        let digits = written.split_once('.').map_or(0, |(_, fraction)| fraction.len());
        let error = written.parse().map_or(f64::NAN, |number: f64| (number - sum).abs());
        error <= 0.5 * 0.1_f64.powi(digits as i32) + sum.abs() * 1e-12
    };
    let adds_up = |(index, (count, sums)): (&usize, (usize, [f64; 2]))| {
        let mut readings = sums.into_iter().zip(MARKS.map(|mark| mark.plain(&total[*index])));
        count >= 2 && readings.any(|(sum, written)| written.is_some_and(|written| is_rounded(sum, written)))
    };
    !columns.is_empty() && columns.iter().zip(sums).all(adds_up)
}

#[cfg(test)]
mod tests {
    use super::super::CsvFormatOptions;
    use super::*;

    /// The last line that is left, and the number of those that are cut.
    fn cut(text: &str) -> (String, usize) {
        let dialect = CsvDialect::new(text, &[], &CsvFormatOptions::default()).unwrap();
        let mut block = Block { text: text.into(), line: 1, is_first: true, is_last: true };
        let again = || Ok(Some(Box::new(io::Cursor::new(text.to_owned())) as ByteSource));
        let count = cut_ending(&mut block, &dialect, again).unwrap();
        (String::from_utf8(block.text).unwrap().trim_end().lines().last().unwrap().to_owned(), count)
    }

    #[test]
    fn only_a_true_total_and_footnotes_are_cut() {
        for (ending, last, count) in [
            ("", "c;3;0,25", 0),
            ("Total;15;2,25\n", "c;3;0,25", 1),
            ("Sum:;;2,3\n", "c;3;0,25", 1),
            ("Total;15;2,24\n", "Total;15;2,24", 0),
            ("Total;4;2,25\n", "Total;4;2,25", 0),
            ("Total;;\n", "Total;;", 0),
            ("Total;15;2,25\n\nSource: CRM\nChecked\n", "c;3;0,25", 3),
            ("Total;15;2,25\n;;\nSource: CRM;;\n", "c;3;0,25", 2),
            ("\nd;;\n", "d;;", 0),
            ("d\n", "d", 0),
            ("d;1;\"one\n\ntwo\"\n", "two\"", 0),
        ] {
            let text = format!("name;count;fee\na;5;1,5\nb;7;0,5\nc;3;0,25\n{ending}");
            for text in [text.replace('\n', "\r\n"), text] {
                assert_eq!(cut(&text), (last.to_owned(), count), "{text}");
            }
        }
        assert_eq!(cut("name,count\na,5\nTotal,5\n").1, 0);
    }
}
