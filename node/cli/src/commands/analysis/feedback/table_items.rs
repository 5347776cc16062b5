//! Reads feedback from a table, such as CSV or Parquet. Its columns have the names of the fields in JSON.

use std::io::{self, Read};
use std::sync::Arc;

use jiff::tz::TimeZone;
use serde_json::{Map, Value};
use starling_api::feedback_json::ItemDefaults;
use starling_rows::mapping::plan::has_numbers;
use starling_rows::quarantine::Quarantine;
use starling_rows::source::{CsvFormatOptions, JsonRows, Selection, Source};
use starling_tensors::names::NameIndex;
use starling_tensors::ranks::number_text;
use tempfile::NamedTempFile;

use super::CliError;
use super::items::LocatedItem;
use crate::output;

/// Fields that are strings, even if they look like numbers. `decision` is the prediction id.
const STRING_FIELDS: [&str; 8] =
    ["decision", "request_id", "item", "model", "label", "metric", "unit", "observed_at"];
const OTHER_FIELDS: [&str; 5] = ["row", "value", "flag", "retract", "label_only"];
/// An item has one of these fields.
const OUTCOME_FIELDS: [&str; 3] = ["value", "label", "flag"];

pub(super) struct TableItems {
    rows: JsonRows,
    /// Each column that is read, with its field.
    fields: Vec<(String, &'static str)>,
    defaults: ItemDefaults,
    /// Counts the rows that cannot be read.
    quarantine: Arc<Quarantine>,
    /// Whether the column for `value` has numbers, so that its other values are not classes.
    has_numbers: bool,
    /// Copy of the data from a pipe.
    _spooled: Option<NamedTempFile>,
}

impl TableItems {
    /// `piped` has the content if `file` cannot be opened again.
    pub(super) async fn open(
        file: &str,
        piped: Option<Box<dyn Read>>,
        map: &[(String, String)],
        defaults: ItemDefaults,
    ) -> Result<Self, CliError> {
        let spool = |mut piped: Box<dyn Read>| {
            let mut copy = NamedTempFile::new()?;
            io::copy(&mut piped, &mut copy).map(|_| copy)
        };
        let unreadable = |error: &dyn std::fmt::Display| CliError::Local(format!("{file}: {error}"));
        let spooled = piped.map(spool).transpose().map_err(|error| unreadable(&error))?;
        let from = spooled.as_ref().map_or_else(|| file.to_owned(), |copy| copy.path().display().to_string());
        let mapped = map.iter().filter(|(_, field)| STRING_FIELDS.contains(&field.as_str()));
        let texts =
            mapped.map(|(column, _)| column.to_lowercase()).chain(STRING_FIELDS.map(str::to_owned)).collect();

        // The first line of a CSV file is always its header.
        let csv = CsvFormatOptions::new([("names", "yes")]).map_err(CliError::Local)?;
        let mut selection = Selection { from: vec![from], texts, csv, ..Selection::default() };
        let quarantine = Arc::new(Quarantine::new(None, u64::MAX));
        let mut source = Source::open(&selection, Arc::clone(&quarantine)).await.map_err(local_error)?;
        let columns: Vec<String> = source.columns().iter().map(|column| column.name().clone()).collect();
        let fields = fields_of(&columns, map).map_err(|reason| unreadable(&reason))?;

        // A column such as `Request Id` is known to hold strings only now.
        let strings = fields.iter().filter(|(_, field)| STRING_FIELDS.contains(field));
        let texts: Vec<String> = strings.map(|(column, _)| column.to_lowercase()).collect();
        if texts.iter().any(|column| !selection.texts.contains(column)) {
            selection.texts = texts;
            source = Source::open(&selection, Arc::clone(&quarantine)).await.map_err(local_error)?;
        }

        let (read, ignored): (Vec<String>, Vec<String>) =
            columns.into_iter().partition(|column| fields.iter().any(|(name, _)| name == column));
        if !ignored.is_empty() {
            output::note(&format!("ignoring these columns: {}", ignored.join(", ")));
        }
        let is_value = |column: &str| fields.iter().any(|(name, field)| name == column && *field == "value");
        let has_numbers =
            source.columns().iter().any(|column| is_value(column.name()) && has_numbers(column));
        let rows = JsonRows::new(source, &read).await.map_err(local_error)?;
        Ok(Self { rows, fields, defaults, quarantine, has_numbers, _spooled: spooled })
    }

    /// Returns `None` at the end.
    pub(super) async fn read(&mut self) -> Result<Option<LocatedItem>, CliError> {
        let Some((origin, row)) = self.rows.next().await.map_err(local_error)? else { return Ok(None) };
        let location = format!("{} {}", origin.unit, origin.number);
        let mut cells = Vec::new();
        for (column, own_field) in &self.fields {
            let Some(value) = row.get(column).filter(|value| !value.is_null() && *value != "") else {
                continue;
            };
            let (field, value) = as_in_json(own_field, value.clone());
            if (*own_field, field) == ("value", "label")
                && (self.has_numbers || value.as_str().is_some_and(is_formatted_number))
            {
                let reason = format!(
                    "{value} is not a number; write plain numbers, or declare classes with --map {column}=label"
                );
                return Ok(Some(LocatedItem { location, item: Err(reason) }));
            }
            cells.push((field.to_owned(), value));
        }

        let item = match cells.iter().filter(|(field, _)| OUTCOME_FIELDS.contains(&field.as_str())).count() {
            0 | 1 => self.defaults.item_of_value(Value::Object(Map::from_iter(cells))).map_err(String::from),
            _ => {
                Err("only one of 'value', 'label' and 'flag' may be set; --map COLUMN=value picks one"
                    .to_owned())
            }
        };
        Ok(Some(LocatedItem { location, item }))
    }

    /// Returns the number of rows that could not be read and a description of the first, if there are any.
    pub(super) fn unreadable(&self) -> Option<(u64, String)> {
        Some((self.quarantine.count(), self.quarantine.first()?))
    }
}

/// Such as `$29.99` or `12%`.
fn is_formatted_number(text: &str) -> bool {
    text.contains(|sign: char| sign.is_ascii_digit()) && !text.contains(char::is_alphabetic)
}

fn local_error(error: starling_rows::RowsError) -> CliError {
    CliError::Local(error.to_string())
}

/// Finds the column of each field: the one in `map`, or else the one with the field's name.
fn fields_of(columns: &[String], map: &[(String, String)]) -> Result<Vec<(String, &'static str)>, String> {
    let all = || STRING_FIELDS.into_iter().chain(OTHER_FIELDS);
    let names: NameIndex = columns.iter().map(String::as_str).collect();
    let find = |name: &str| {
        let column = &columns[names.find(name)?];
        // `Observed At` is `observed_at`, but a spreadsheet's `Row #` is not `row`.
        (name.contains('_') || column.eq_ignore_ascii_case(name)).then(|| column.clone())
    };
    let listed = columns.join(", ");
    let mut fields: Vec<(String, &'static str)> = Vec::new();
    for (column, field) in map {
        let known = all().find(|known| known == field);
        let field = known.ok_or_else(|| {
            format!("--map: feedback has no field '{field}'; it has {}", Vec::from_iter(all()).join(", "))
        })?;
        if fields.iter().any(|(_, earlier)| *earlier == field) {
            return Err(format!("--map names two columns for '{field}'"));
        }
        let found = find(column)
            .ok_or_else(|| format!("--map: there is no column '{column}'; there are {listed}"))?;
        fields.push((found, field));
    }

    // Match the remaining fields by name. If `--map` sets one outcome field, the other two are not looked for.
    let (mapped_columns, mapped_fields): (Vec<String>, Vec<&'static str>) = fields.iter().cloned().unzip();
    let is_outcome_mapped = mapped_fields.iter().any(|field| OUTCOME_FIELDS.contains(field));
    for field in all() {
        if mapped_fields.contains(&field) || (is_outcome_mapped && OUTCOME_FIELDS.contains(&field)) {
            continue;
        }
        if let Some(column) = find(field)
            && !mapped_columns.contains(&column)
        {
            fields.push((column, field));
        }
    }

    // The table needs a column that identifies the prediction, and one with the feedback itself.
    for needed in [&["decision", "request_id"][..], &["value", "label", "flag", "retract"][..]] {
        if !fields.iter().any(|(_, field)| needed.contains(field)) {
            let names = needed.join(" or ");
            let first = needed[0];
            return Err(format!(
                "no column is called {names}; there are {listed}. --map COLUMN={first} names one"
            ));
        }
    }

    Ok(fields)
}

/// Returns the field and the value that a cell would have in JSON. Tables are less strict about types: a flag may be 1,
/// a row index may be 2.0, and a time without a zone is in UTC. The field may change too: a `value` that is plain
/// text becomes a `label`, and a boolean `label` becomes a `flag`.
fn as_in_json(field: &'static str, value: Value) -> (&'static str, Value) {
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let number = text.trim().parse::<f64>().ok().filter(|number| number.is_finite());
    let flag = text.trim().to_ascii_lowercase().parse::<bool>().ok();
    let converted = match field {
        "value" => match (number, flag) {
            (Some(number), _) => Some(number.into()),
            (None, Some(flag)) => Some(flag.into()),
            (None, None) if value.is_string() => return ("label", value),
            (None, None) => None,
        },
        "label" if value.is_boolean() => return ("flag", value),
        "flag" | "retract" | "label_only" => match number {
            Some(0.0) => Some(Value::Bool(false)),
            Some(1.0) => Some(Value::Bool(true)),
            _ => flag.map(Value::Bool),
        },
        "row" => number.filter(|number| number.fract() == 0.0).map(|number| Value::from(number as i64)),
        "observed_at" => in_utc(&text).map(Value::from),
        // The other fields are strings. Integer ids may arrive as floats, if their column has missing values.
        _ if value.is_number() => number_text(&text).map(Value::from),
        _ => None,
    };
    (field, converted.unwrap_or(value))
}

/// Converts a date, or a time without a zone, to a UTC timestamp. Returns `None` for any other text.
fn in_utc(text: &str) -> Option<String> {
    if text.parse::<jiff::Timestamp>().is_ok() {
        return None;
    }
    Some(TimeZone::UTC.to_timestamp(text.parse().ok()?).ok()?.to_string())
}
