//! Decides whether a line holds column names, units or values, by comparing it with the rows below it.

use std::collections::HashMap;

use std::ops::RangeInclusive;

use super::layout::{Record, is_gap};
use crate::number_format::{DecimalMark, any_number};

/// Numbers in this range may be column names: years.
const YEARS: RangeInclusive<f64> = 1800.0..=2200.0;
/// A line such as `0,1,2` is treated as names if a row would have these values less often than this.
const COINCIDENCE_MAX: f64 = 0.01;
/// With fewer rows to compare it with, a line that mixes words and numbers may be left unclear.
const ROWS_MIN: usize = 3;
/// Units in lower case, besides those that are recognised by their symbols or brackets.
const UNITS: &str = "mg g kg t lb lbs oz nm um mm cm m km in ft mi m2 m3 ha ml l ns ms s sec min h hr d days months \
    years yr hz khz mhz pa hpa kpa mpa bar mbar psi mv v kv ma w kw mw wh kwh mwh j kj kcal n k degc degf deg rad \
    rpm bpm mph mmhg db ppm ppb mol percent pct pcs count eur usd gbp chf jpy";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LineKind {
    /// Column names, because words are above columns of numbers.
    Labels,
    /// Column names that are numbers, such as `0,1,2` or years.
    NumericLabels,
    /// Words above columns of words, which are column names by convention.
    Words,
    Values,
    /// It is ambiguous whether these are names or values.
    Unclear,
}

impl LineKind {
    pub(super) fn is_header(self) -> Option<bool> {
        (self != Self::Unclear).then_some(self != Self::Values)
    }
}

/// One cell of a line, and the values below it.
struct Cell<'a> {
    text: &'a str,
    number: Option<f64>,
    below: Vec<&'a str>,
    /// The numbers below; empty unless they are at least half of the values.
    numbers: Vec<f64>,
}

fn cells<'a>(line: &'a [String], rows: &[&'a Record]) -> Vec<Cell<'a>> {
    let cell = |(index, text): (usize, &'a String)| {
        let below = rows.iter().filter_map(|row| row.get(index)).map(|value| value.trim());
        let below: Vec<&str> = below.filter(|value| !is_gap(value)).collect();
        let mut numbers: Vec<f64> = below.iter().filter_map(|value| any_number(value)).collect();
        if numbers.len() * 2 < below.len() {
            numbers.clear();
        }
        Cell { text: text.trim(), number: any_number(text), below, numbers }
    };
    line.iter().enumerate().map(cell).collect()
}

impl Cell<'_> {
    fn is_above_numbers(&self) -> bool {
        !self.numbers.is_empty()
    }

    fn is_word(&self) -> bool {
        let is_no_value = self.text.is_empty() || (self.is_above_numbers() && is_gap(self.text));
        self.number.is_none() && !is_no_value
    }

    /// Whether an integer is above numbers that all have a fraction.
    fn is_above_fractions(&self) -> bool {
        let numbers = || self.below.iter().filter(|value| any_number(value).is_some());
        is_integer(self.text)
            && self.is_above_numbers()
            && numbers().all(|value| value.contains(['.', ',']))
            && numbers().any(|value| has_fraction(value))
    }

    /// Whether its magnitude is more than ten times that of every number below.
    fn is_outlier(&self) -> bool {
        let size = self.number.unwrap_or_default().abs();
        self.is_above_numbers() && self.numbers.iter().all(|number| number.abs() * 10.0 < size)
    }

    fn is_above_years(&self) -> bool {
        self.numbers.iter().filter(|number| YEARS.contains(number)).count() * 2 > self.numbers.len()
    }

    /// Whether it differs from the values below only in its digits, as dates and identifiers do.
    fn resembles_values(&self) -> bool {
        let shape = |text: &'_ str| {
            let mut shape: Vec<char> =
                text.chars().map(|one| if one.is_ascii_digit() { '0' } else { one }).collect();
            shape.dedup_by(|one, before| *one == '0' && *before == '0');
            shape
        };
        let own = shape(self.text);
        own.contains(&'0') && self.below.len() >= 2 && self.below.iter().all(|value| shape(value) == own)
    }

    /// Estimates the probability that a row has this number in this column. It is 1 if the number begins an evenly
    /// spaced column. Otherwise it is the observed share, but at least that of a uniform draw from the column's range.
    fn frequency(&self) -> f64 {
        let Some(own) = self.number else { return 0.0 };
        if !self.is_above_numbers() {
            return 0.0;
        }
        let series: Vec<f64> = std::iter::once(own).chain(self.numbers.iter().copied()).collect();
        if series.len() > 2 && even_step(&series).is_some() {
            return 1.0;
        }
        let (least, most) =
            series.iter().fold((own, own), |(least, most), one| (one.min(least), one.max(most)));
        // Fractions are assumed to have one decimal place, which makes ten times as many values.
        let possible_values = (most - least + 1.0) * if self.is_above_fractions() { 10.0 } else { 1.0 };
        let equal = self.numbers.iter().filter(|number| **number == own).count();
        (equal as f64 / self.numbers.len() as f64).max(1.0 / possible_values)
    }
}

fn is_integer(text: &str) -> bool {
    text.parse::<i64>().is_ok()
}

/// Whether the number has a fraction however it is read. `1,5` has one, but `1,500` may be an integer.
fn has_fraction(text: &str) -> bool {
    [DecimalMark::Point, DecimalMark::Comma]
        .iter()
        .filter_map(|mark| mark.plain(text))
        .all(|plain| plain.contains('.'))
}

/// Returns the difference between neighbours, if it is always the same and not 0.
fn even_step(numbers: &[f64]) -> Option<f64> {
    let step = numbers.get(1)? - numbers[0];
    let is_even = numbers.windows(2).all(|pair| (pair[1] - pair[0] - step).abs() <= step.abs() * 1e-9);
    (is_even && step != 0.0).then_some(step)
}

fn is_rising(numbers: &[f64]) -> bool {
    numbers.windows(2).all(|pair| pair[0] < pair[1])
}

/// Classifies `line` by the `rows` below it. Words that recur below suggest values, and words above numbers suggest
/// names. Numbers are names only if they form a pattern, such as consecutive years.
pub(super) fn classify(line: &[String], rows: &[&Record]) -> LineKind {
    let cells = cells(line, rows);
    let words: Vec<&Cell<'_>> = cells.iter().filter(|cell| cell.is_word()).collect();

    // Above a numeric column, a word counts as a label, and a number counts as a value.
    let labels = words.iter().filter(|word| word.is_above_numbers()).count();
    let numbers: Vec<f64> = cells.iter().filter_map(|cell| cell.number).collect();
    let values = cells.iter().filter(|cell| cell.number.is_some() && cell.is_above_numbers()).count();

    // Files that were joined by appending repeat the column names between the rows.
    let is_repeated =
        rows.iter().any(|row| row.starts_with(line) || is_repeated(line, row.iter().map(String::as_str)));
    let recurring = words.iter().filter(|word| !is_repeated && word.below.contains(&word.text)).count();
    let is_like_rows = (recurring > 0 && values > 0) || words.iter().any(|word| word.resembles_values());
    if (recurring > 1 && recurring * 2 > words.len()) || (labels == 0 && is_like_rows) {
        return LineKind::Values;
    }
    if labels > 0 {
        let are_years = numbers.iter().all(|number| YEARS.contains(number));
        let is_series = is_rising(&numbers)
            && (numbers.len() > 2 || matches!(numbers[..], [0.0] | [0.0, 1.0] | [1.0, 2.0]));
        return if labels > values || are_years || is_series { LineKind::Labels } else { LineKind::Unclear };
    }

    if numbers.is_empty() {
        // pandas leaves the name of its index empty.
        let index_columns = usize::from(line[0].is_empty());
        if words.is_empty() {
            return LineKind::Values;
        }
        // The line has no labels and no numbers, so any cell above a numeric column is blank or marks a missing value.
        // It could be a header that lacks a name, or a row that lacks a value.
        let has_gap = cells.iter().skip(index_columns).any(Cell::is_above_numbers);
        return if has_gap { LineKind::Unclear } else { LineKind::Words };
    }

    let has_words = !words.is_empty();
    numbers_as_names(&cells, &numbers, rows, has_words).unwrap_or_else(|| {
        let mut own = cells.iter().filter(|cell| cell.number.is_some());
        let is_measurement =
            own.any(|cell| (!is_integer(cell.text) && !cell.is_outlier()) || cell.is_above_years());
        if has_words && values == 0 {
            LineKind::Words
        } else if has_words && (rows.len() < ROWS_MIN || !is_measurement) {
            LineKind::Unclear
        } else {
            LineKind::Values
        }
    })
}

/// Looks for numbers that name columns, in this order: any numbers next to a pandas index, positions (`0,1,2`), years
/// (`2024,2025`), an evenly spaced series (`400,410,420`) and a rising scale (`125,250,500,1000`). A short pattern may
/// occur in a row by chance, so it needs more evidence than a long one. Returns `None` if the line has no pattern.
fn numbers_as_names(
    cells: &[Cell<'_>],
    numbers: &[f64],
    rows: &[&Record],
    has_words: bool,
) -> Option<LineKind> {
    let indexes: Vec<usize> = (0..cells.len()).filter(|index| cells[*index].number.is_some()).collect();
    // These two tests look only at the columns in which the line has a number.
    let all = |test: &dyn Fn(&Cell<'_>) -> bool| indexes.iter().all(|index| test(&cells[*index]));
    let most_rows = |test: &dyn Fn(&[f64]) -> bool| {
        let row_numbers = |row: &Record| {
            indexes.iter().filter_map(|index| any_number(row.get(*index)?)).collect::<Vec<_>>()
        };
        rows.iter().filter(|row| test(&row_numbers(row))).count() * 2 > rows.len()
    };
    let count = numbers.len();
    let step = even_step(numbers);
    let are_integers = all(&|cell| is_integer(cell.text));
    let has_pandas_index = cells[0].text.is_empty() && !cells[0].below.is_empty() && count + 1 == cells.len();
    let is_rare = || indexes.iter().map(|index| cells[*index].frequency()).product::<f64>() < COINCIDENCE_MAX;
    let above_fractions = all(&|cell| cell.is_above_fractions());
    let names_or_unclear =
        |are_names| Some(if are_names { LineKind::NumericLabels } else { LineKind::Unclear });

    // pandas numbers its rows from 0, and also columns that have no names.
    let counts_from_zero =
        |numbers: &[f64]| numbers.iter().enumerate().all(|(index, number)| *number == index as f64);
    if has_pandas_index && cells[0].numbers.len() >= 2 && counts_from_zero(&cells[0].numbers) {
        return names_or_unclear(true);
    }
    if are_integers && counts_from_zero(numbers) {
        let above_texts = all(&|cell| !cell.is_above_numbers() && !cell.below.is_empty());
        if count > 1 || has_pandas_index || above_texts || above_fractions {
            return names_or_unclear(has_pandas_index || above_texts || (count > 1 && is_rare()));
        }
    }
    let is_series = count >= 3 && step.is_some() && !most_rows(&|row| even_step(row).is_some());
    let is_ordered = is_rising(numbers) || numbers.windows(2).all(|pair| pair[0] > pair[1]);
    if are_integers && is_ordered && numbers.iter().all(|number| YEARS.contains(number)) {
        let differs_from_rows =
            all(&|cell| cell.is_above_fractions() || cell.is_outlier() || !cell.is_above_numbers());
        let is_long = count >= 3 || step.is_some_and(|step| step.abs() == 1.0);
        if is_series
            || (all(&|cell| !cell.is_above_years()) && (is_long || has_pandas_index || differs_from_rows))
        {
            return names_or_unclear(count > 1 || has_pandas_index || has_words);
        }
    }
    // Other series name measurements, such as hours or wavelengths.
    let is_clear_series = is_series
        && (count >= 6
            || has_pandas_index
            || (has_words && is_rare())
            || (above_fractions && count * rows.len() >= 10));
    // A scale rises in steps of any size. Its numbers are far larger than those below, or the rows do not rise.
    let is_scale = is_rising(numbers)
        && ((count >= 4 && all(&|cell| cell.is_outlier()) && (has_words || rows.len() >= 2))
            || (count >= 8 && !most_rows(&is_rising)));
    (is_clear_series || is_scale).then_some(LineKind::NumericLabels)
}

/// Whether most words above the columns of numbers are known units, such as `kg`, `°C` or `[m/s]`.
pub(super) fn has_known_units(line: &[String], rows: &[&Record]) -> bool {
    let is_unit = |text: &str| {
        let is_bracketed = text.starts_with(['[', '(']) && text.ends_with([']', ')']);
        let has_symbol = text.contains(['%', '°', '$', '€', '£', '¥', '/', '²', '³', 'µ'])
            && text.chars().count() <= 8
            && !text.trim_start_matches(['$', '€', '£', '¥', '-', '<', '>']).starts_with(char::is_numeric);
        is_bracketed && any_number(&text[1..text.len() - 1]).is_none()
            || !is_bracketed && has_symbol
            || UNITS.split(' ').any(|unit| unit.eq_ignore_ascii_case(text))
    };
    let cells = cells(line, rows);
    let words: Vec<&Cell<'_>> =
        cells.iter().filter(|cell| cell.is_word() && cell.is_above_numbers()).collect();
    let units = words.iter().filter(|word| is_unit(word.text) && !word.below.contains(&word.text)).count();
    cells.iter().all(|cell| cell.number.is_none()) && units * 2 > words.len()
}

/// Whether `line`, which follows the header, has units and is not a row. A column without a unit has a gap, such as `-`.
pub(super) fn is_line_of_units(line: &[String], rows: &[&Record]) -> bool {
    if line.len() < 2 || line.iter().any(|cell| any_number(cell).is_some()) {
        return false;
    }
    let cells = cells(line, rows);
    let (gaps, words): (Vec<&Cell<'_>>, Vec<&Cell<'_>>) = cells.iter().partition(|cell| is_gap(cell.text));
    if words.is_empty() {
        // No column has a unit, unless dashes are how this file writes its missing values.
        return gaps.iter().all(|gap| matches!(gap.text, "" | "-"))
            && gaps.iter().any(|gap| gap.text == "-" && gap.is_above_numbers())
            && !rows.iter().any(|row| row.iter().any(|cell| cell.trim() == "-"));
    }

    // With a word in a column of strings, the line may be a row such as `shirt,M`, so it needs more evidence.
    let is_unlike_row = words.iter().all(|word| word.is_above_numbers())
        || (gaps.iter().any(|gap| gap.is_above_numbers())
            && words.iter().any(|word| word.is_above_numbers() && word.text.len() > 1));
    is_unlike_row && has_known_units(line, rows)
}

/// Whether a line repeats a header of several columns, as in files that were joined. Each may have had a byte-order mark.
pub(super) fn is_repeated<'a>(header: &[String], line: impl Iterator<Item = &'a str>) -> bool {
    let mut line = line.map(|cell| cell.trim_matches(['\u{feff}', '"', ' ']));
    header.len() > 1
        && header.iter().all(|name| line.next() == Some(name.trim()))
        && header.iter().any(|name| !name.is_empty() && any_number(name).is_none())
}

/// Trims the names. An empty name becomes `column_N`, and a repeated one gets a number.
pub(crate) fn distinct(names: &[String]) -> Vec<String> {
    // For each name that is taken, the number from which its repetitions look for a free name.
    let mut next_numbers: HashMap<String, usize> = HashMap::new();
    let mut distinct = Vec::with_capacity(names.len());
    for (index, name) in names.iter().enumerate() {
        let name = match name.trim() {
            "" => format!("column_{}", index + 1),
            name => name.to_owned(),
        };

        let mut free = name.clone();
        let mut number = next_numbers.get(&name).copied().unwrap_or(2);
        while next_numbers.contains_key(&free) {
            free = format!("{name}_{number}");
            number += 1;
        }

        next_numbers.insert(free.clone(), 2);
        next_numbers.insert(name, number);
        distinct.push(free);
    }
    distinct
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(lines: &str) -> Vec<Record> {
        lines.lines().map(|line| line.split(',').map(str::to_owned).collect()).collect()
    }

    #[test]
    fn many_columns_of_one_name_are_numbered_quickly() {
        let mut names = vec!["a".to_owned(); 20_000];
        names[1] = "a_3".to_owned();
        names[4] = "a_2".to_owned();

        let found = distinct(&names);
        assert_eq!(found[..6], ["a", "a_3", "a_2", "a_4", "a_2_2", "a_5"]);
        assert_eq!(found[19_999], "a_19999");
    }

    #[test]
    fn a_first_row_is_not_taken_for_names() {
        let names = Some(true);
        let values = Some(false);
        let unclear = None;
        for (lines, expected) in [
            ("id,fee\n1,2\n", names),
            ("1,2.5\n3,4\n", values),
            ("0,1,2\n5,6,7\n", names),
            ("0,1\n1,0\n0,1\n1,1\n", unclear),
            ("1,2,3\n4,5,6\n", values),
            (",0,1\n0,1,1\n1,0,1\n", names),
            ("2019,2020,2021\n7,2,3\n", names),
            ("2019,2020\n2001,2002\n1998,2015\n", values),
            ("5.1,3.5,setosa\n4.9,3.0,setosa\n6.4,3.2,versicolor\n", values),
            ("x,s,n\nx,s,y\nb,s,w\n", values),
            ("P58,2015,0.5,closed\nP73,2013,1.5,open\n", unclear),
            ("P1,1,2,3,4\nP2,5,6,7,8\nP3,9,10,11,12\n", values),
            ("Ada,1990\nBob,1985\nEve,2001\nZoe,1977\n", values),
            ("A,5,7\nB,6,8\n", unclear),
            ("country,2019,2020,2021\nNorway,1,2,3\n", names),
            ("country,2020\nNorway,1\n", names),
            ("sample,350.5,351.2,351.8,352.9\na,1,2,3,4\n", names),
            ("id,plan\n1,a\nid,plan\n2,b\n", names),
            ("name,plan\nplan,a\nAda,plan\n", names),
        ] {
            let records = parsed(lines);
            let rows: Vec<&Record> = records[1..].iter().collect();
            assert_eq!(classify(&records[0], &rows).is_header(), expected, "{lines}");
        }
    }

    #[test]
    fn a_row_with_invalid_numbers_is_not_taken_for_units() {
        let rows = parsed("Bob,1,2\nEve,3,4");
        for (line, expected) in [
            (",kg,°C", true),
            ("text,[1/s],-", true),
            ("Ada,unknown,broken", false),
            (",error,error", false),
            ("Ada,n/a,-", false),
            ("Ada,$12,(5)", false),
            ("Ada,m,5", false),
        ] {
            assert_eq!(has_known_units(&parsed(line)[0], &[&rows[0], &rows[1]]), expected, "{line}");
        }
    }

    #[test]
    fn each_column_has_a_name_of_its_own() {
        let names = ["", "a", "a", " b "].map(str::to_owned);
        assert_eq!(distinct(&names), ["column_1", "a", "a_2", "b"]);
    }
}
