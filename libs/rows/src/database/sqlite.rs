//! SQLite has types for values, but not for columns. Its driver derives the type of a column from the first
//! rows, and refuses later rows that differ.

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, Field, FieldRef};
use starling_strings::sql_identifier;

/// The temporary view of the user's query.
pub(super) const VIEW: &str = "starling_source";

/// The kinds of values, from the narrowest to the widest. Each is one bit.
const INTEGER: i64 = 1;
/// An integer that a float cannot hold.
const LONG_INTEGER: i64 = 2;
const REAL: i64 = 4;
const TEXT: i64 = 8;
const BLOB: i64 = 16;
const EXACT_INTEGER_MAX: i64 = 1 << 53;

/// A query for the kinds of values in each column of [`VIEW`]. Each of the `columns` is a name and a declared type.
pub(super) fn kinds(columns: &[[String; 2]]) -> String {
    let kind = |[name, declared]: &[String; 2]| {
        let name = sql_identifier(name);
        format!(
            "coalesce(sum(DISTINCT CASE typeof({name}) WHEN 'integer' THEN CASE WHEN {name} BETWEEN -{EXACT_INTEGER_MAX} \
             AND {EXACT_INTEGER_MAX} THEN {INTEGER} ELSE {LONG_INTEGER} END WHEN 'real' THEN {REAL} \
             WHEN 'text' THEN {TEXT} WHEN 'blob' THEN {BLOB} END), {})",
            declared_kind(declared)
        )
    };
    format!("SELECT {} FROM {VIEW}", Vec::from_iter(columns.iter().map(kind)).join(", "))
}

/// The kind that holds all values of these kinds.
pub(super) fn widest_kind(kinds: i64) -> i64 {
    match kinds {
        BLOB.. => BLOB,
        TEXT.. => TEXT,
        REAL.. if kinds & LONG_INTEGER != 0 => TEXT,
        REAL.. => REAL,
        _ => INTEGER,
    }
}

/// The kind of a column without values. `BLOB` is no evidence, because a view reports it for columns without a type.
fn declared_kind(declared: &str) -> i64 {
    let declared = declared.to_ascii_uppercase();
    let has = |words: &[&str]| words.iter().any(|word| declared.contains(*word));
    if has(&["CHAR", "CLOB", "TEXT", "DATE", "TIME"]) {
        TEXT
    } else if has(&["REAL", "FLOA", "DOUB", "NUM", "DEC"]) {
        REAL
    } else {
        INTEGER
    }
}

/// Puts a row before those of [`VIEW`] that has a value of the right kind in each column, and gives them the `names`.
pub(super) fn with_sample(columns: &[[String; 2]], kinds: &[i64], names: &[String]) -> String {
    let sample = |(name, kind): (&String, &i64)| {
        let value = match *kind {
            INTEGER => "0",
            REAL => "0.5",
            TEXT => "''",
            _ => "x'00'",
        };
        format!("{value} AS {}", sql_identifier(name))
    };
    let value = |([name, _], kind): (&[String; 2], &i64)| {
        let name = sql_identifier(name);
        match *kind {
            // Among strings, the driver would print a fraction with only seven digits.
            TEXT => format!("CASE typeof({name}) WHEN 'real' THEN CAST({name} AS TEXT) ELSE {name} END"),
            BLOB => format!("CAST({name} AS BLOB)"),
            _ => name,
        }
    };
    let samples = Vec::from_iter(names.iter().zip(kinds).map(sample));
    let values = Vec::from_iter(columns.iter().zip(kinds).map(value));
    format!("SELECT {} UNION ALL SELECT {} FROM {VIEW}", samples.join(", "), values.join(", "))
}

/// Changes a column to text if the driver cannot write its type. A numeric column of the target converts that text.
pub(super) fn storable(field: &FieldRef) -> FieldRef {
    let data_type = field.data_type();
    if data_type.is_decimal()
        || matches!(data_type, DataType::Time32(_) | DataType::Time64(_) | DataType::Duration(_))
    {
        return Arc::new(Field::new(field.name(), DataType::Utf8, true));
    }
    Arc::clone(field)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_first_row_shows_the_type_of_each_column() {
        let columns = ["id", "id:1", "note"].map(|name| [name.to_owned(), String::new()]);
        let names = ["id", "id", "note"].map(str::to_owned);
        assert_eq!(
            with_sample(&columns, &[INTEGER, REAL, TEXT], &names),
            "SELECT 0 AS \"id\", 0.5 AS \"id\", '' AS \"note\" UNION ALL SELECT \"id\", \"id:1\", \
             CASE typeof(\"note\") WHEN 'real' THEN CAST(\"note\" AS TEXT) ELSE \"note\" END FROM starling_source"
        );
    }

    #[test]
    fn a_column_without_values_has_its_declared_kind() {
        let declared = ["varchar(3)", "DATETIME", "decimal(10,2)", "BIGINT", "BLOB", ""];
        assert_eq!(declared.map(declared_kind), [TEXT, TEXT, REAL, INTEGER, INTEGER, INTEGER]);
    }
}
