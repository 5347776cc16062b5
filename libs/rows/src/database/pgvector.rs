//! Writes embeddings into the `vector` and `halfvec` columns of PostgreSQL's extension pgvector. A list is staged as
//! JSON, which is also pgvector's text format, and is cast when the run is committed.

use datafusion::arrow::array::{Array as _, ArrayRef, AsArray as _, RecordBatch};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Float64Type, Schema};
use datafusion::arrow::util::display::array_value_to_string;
use starling_strings::sql_identifier;

use super::DatabaseAddress;
use super::open::{DbSession, Vendor};
use crate::RowsError;

/// Maximum number of characters of a row's first column that an error shows.
const DISPLAYED_CHARS_MAX: usize = 60;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum VectorType {
    Vector,
    Halfvec,
}

impl VectorType {
    fn named(name: &str) -> Option<Self> {
        [Self::Vector, Self::Halfvec].into_iter().find(|kind| kind.name() == name)
    }

    fn name(self) -> &'static str {
        match self {
            Self::Vector => "vector",
            Self::Halfvec => "halfvec",
        }
    }

    /// Whether the number stays finite in this type.
    fn holds(self, number: f64) -> bool {
        match self {
            Self::Vector => (number as f32).is_finite(),
            Self::Halfvec => half::f16::from_f64(number).is_finite(),
        }
    }
}

/// A column of the target table that has a type of pgvector, or will get one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VectorColumn {
    pub name: String,
    kind: VectorType,
    /// The type in SQL, with its schema if that is not on the search path.
    sql_type: String,
    /// `None` if the column takes any length, or does not exist yet.
    dimensions: Option<usize>,
}

/// Parses the options of an address, such as `vector=embedding` or `vector=title&halfvec=body,summary`.
pub(super) fn parse_options(options: &str) -> Option<Vec<(String, VectorType)>> {
    let mut columns = Vec::new();
    for option in options.split('&') {
        let (kind, names) = option.split_once('=')?;
        let kind = VectorType::named(kind)?;
        for name in names.split(',') {
            columns.push((Some(name).filter(|name| !name.is_empty())?.to_owned(), kind));
        }
    }
    Some(columns)
}

impl DatabaseAddress {
    /// Returns the vector columns of the table or, if it does not exist yet, the ones that the address
    /// requests.
    pub(super) fn vector_columns(&self, session: &mut DbSession) -> Result<Vec<VectorColumn>, RowsError> {
        if session.vendor != Vendor::PostgreSql {
            return match self.vectors.first() {
                Some((_, kind)) => {
                    Err(RowsError::file(self, format!("?{}= needs PostgreSQL with pgvector", kind.name())))
                }
                None => Ok(Vec::new()),
            };
        }
        if !self.has_table(session, &self.table) {
            return self.vectors.iter().map(|(name, kind)| self.new_column(session, name, *kind)).collect();
        }

        let query = format!(
            "SELECT attname::text, typname::text, format_type(atttypid, NULL), atttypmod::text \
             FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid \
             WHERE attrelid = to_regclass('{}') AND typname IN ('vector', 'halfvec')",
            session.name(&self.table)
        );

        let column = |row: Vec<String>| {
            let [name, kind, sql_type, dimensions] = <[String; 4]>::try_from(row).ok()?;
            // `atttypmod` is -1 if the column has no fixed length. That is no `usize`, so `dimensions` becomes `None`.
            Some(VectorColumn {
                name,
                kind: VectorType::named(&kind)?,
                sql_type,
                dimensions: dimensions.parse().ok(),
            })
        };

        let columns: Vec<VectorColumn> =
            self.texts(session, &query)?.into_iter().filter_map(column).collect();
        for (name, kind) in &self.vectors {
            if !columns.iter().any(|column| column.name == *name && column.kind == *kind) {
                let reason = format!(
                    "the table exists, and has no column '{name}' of type {}; change the table, or choose a new one",
                    kind.name()
                );
                return Err(RowsError::file(self, reason));
            }
        }

        Ok(columns)
    }

    fn new_column(
        &self,
        session: &mut DbSession,
        name: &str,
        kind: VectorType,
    ) -> Result<VectorColumn, RowsError> {
        let query = format!(
            "SELECT format_type(pg_type.oid, NULL) FROM pg_type JOIN pg_extension ON extnamespace = typnamespace \
             WHERE extname = 'vector' AND typname = '{}'",
            kind.name()
        );
        let Some(sql_type) = self.texts(session, &query)?.into_iter().flatten().next() else {
            let release = if kind == VectorType::Halfvec { " 0.7 or later" } else { "" };
            let reason = format!(
                "the database has no type {}; install pgvector{release} on the server, and run CREATE EXTENSION vector",
                kind.name()
            );
            return Err(RowsError::file(self, reason));
        };
        Ok(VectorColumn { name: name.to_owned(), kind, sql_type, dimensions: None })
    }

    /// Checks that the output has the columns that the address names, and that vector columns get lists of numbers.
    /// A text is accepted too, because it may be a vector in pgvector's own format.
    pub(super) fn check_vector_types(
        &self,
        columns: &[VectorColumn],
        output: &Schema,
    ) -> Result<(), RowsError> {
        if let Some((name, _)) = self.vectors.iter().find(|(name, _)| output.index_of(name).is_err()) {
            let names: Vec<&str> = output.fields().iter().map(|field| field.name().as_str()).collect();
            let reason = format!("the output has no column '{name}'; it has {}", names.join(", "));
            return Err(RowsError::file(self, reason));
        }
        for column in columns {
            let Ok(field) = output.field_with_name(&column.name) else { continue };
            match field.data_type() {
                DataType::Utf8 | DataType::LargeUtf8 | DataType::Utf8View => {}
                other if is_list_of_numbers(other) => {}
                other => {
                    let name = &column.name;
                    let kind = column.kind.name();
                    let reason =
                        format!("column '{name}' is {other}, and a {kind} needs one list of numbers per row");
                    return Err(RowsError::file(self, reason));
                }
            }
        }
        Ok(())
    }

    /// Gives the columns of a new table the length of the first staged vector, because an index needs a fixed length.
    pub(super) fn set_dimensions(
        &self,
        session: &mut DbSession,
        columns: &mut [VectorColumn],
        staged_tables: &[String],
    ) -> Result<(), RowsError> {
        for column in columns {
            let name = sql_identifier(&column.name);
            for table in staged_tables {
                let query = format!(
                    "SELECT cardinality(string_to_array({name}, ','))::int8 FROM {} WHERE {name} IS NOT NULL LIMIT 1",
                    session.name(table)
                );
                if let Some(length) = self.numbers(session, &query)?.first() {
                    column.dimensions = usize::try_from(*length).ok();
                    break;
                }
            }
        }
        Ok(())
    }
}

fn is_list_of_numbers(data_type: &DataType) -> bool {
    match data_type {
        DataType::List(item) | DataType::LargeList(item) | DataType::FixedSizeList(item, _) => {
            item.data_type().is_numeric()
        }
        _ => false,
    }
}

impl VectorColumn {
    /// SQL that converts the staged text to the type of the column.
    pub(super) fn value(&self) -> String {
        let dimensions = self.dimensions.map(|dimensions| format!("({dimensions})")).unwrap_or_default();
        format!("CAST({} AS {}{dimensions})", sql_identifier(&self.name), self.sql_type)
    }

    /// Finds a vector that PostgreSQL would refuse, so that the run fails early instead of at its commit.
    pub(super) fn check(&self, rows: &RecordBatch) -> Result<(), String> {
        let lists = rows.column_by_name(&self.name).filter(|lists| is_list_of_numbers(lists.data_type()));
        let Some(lists) = lists else { return Ok(()) };

        let lists =
            cast(lists, &DataType::new_list(DataType::Float64, true)).map_err(|error| error.to_string())?;
        let name = &self.name;
        let kind = self.kind.name();
        for (row, vector) in lists.as_list::<i32>().iter().enumerate() {
            let Some(vector) = vector else { continue };
            if let Some(dimensions) = self.dimensions.filter(|dimensions| *dimensions != vector.len()) {
                return Err(format!(
                    "column '{name}' is {kind}({dimensions}), but the model's vectors have {} dimensions",
                    vector.len()
                ));
            }

            let numbers = vector.as_primitive::<Float64Type>();
            let problem =
                match numbers.iter().find(|number| !number.is_some_and(|number| self.kind.holds(number))) {
                    None => continue,
                    Some(Some(number)) if number.is_finite() => "a number that is too large",
                    Some(Some(number)) if number.is_infinite() => "infinity",
                    Some(_) => "NaN",
                };
            return Err(format!(
                "column '{name}' has {problem}{}, which a {kind} cannot store; leave the row out with a filter",
                describe_row(rows, row)
            ));
        }
        Ok(())
    }
}

/// Identifies a row by its first column, which is usually a key.
fn describe_row(rows: &RecordBatch, row: usize) -> String {
    let first = rows.columns().first().filter(|column| !column.data_type().is_nested());
    let formatted = |column: &ArrayRef| array_value_to_string(column, row).ok();
    match (rows.schema().fields().first(), first.and_then(formatted)) {
        (Some(field), Some(value)) => {
            let value: String = value.chars().take(DISPLAYED_CHARS_MAX).collect();
            format!(" in the row with {} = {value}", field.name())
        }
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use datafusion::arrow::array::{Int64Array, ListArray};
    use datafusion::arrow::datatypes::Float32Type;

    use super::*;

    fn check(kind: VectorType, dimensions: Option<usize>, second: [f32; 2]) -> Result<(), String> {
        let vectors = [None, Some(second.map(Some))];
        let vectors: ArrayRef = Arc::new(ListArray::from_iter_primitive::<Float32Type, _, _>(vectors));
        let ids: ArrayRef = Arc::new(Int64Array::from(vec![6, 7]));
        let rows = RecordBatch::try_from_iter([("id", ids), ("embedding", vectors)]).unwrap();
        VectorColumn { name: "embedding".to_owned(), kind, sql_type: String::new(), dimensions }.check(&rows)
    }

    #[test]
    fn vectors_that_postgresql_would_refuse_are_found_before_the_commit() {
        use VectorType::{Halfvec, Vector};
        assert_eq!(check(Vector, Some(2), [0.5, 1e6]), Ok(()));
        assert_eq!(check(Halfvec, None, [0.5, 65_504.0]), Ok(()));
        for (refused, expected) in [
            (check(Vector, Some(3), [0.0, 0.0]), "is vector(3), but the model's vectors have 2 dimensions"),
            (check(Vector, None, [0.0, f32::NAN]), "has NaN in the row with id = 7"),
            (check(Vector, None, [f32::INFINITY, 0.0]), "has infinity in the row with id = 7"),
            (
                check(Halfvec, None, [0.5, 1e6]),
                "too large in the row with id = 7, which a halfvec cannot store",
            ),
        ] {
            assert!(refused.as_ref().unwrap_err().contains(expected), "{refused:?}");
        }
    }

    #[test]
    fn options_name_columns_and_their_types() {
        let columns = [("a", VectorType::Vector), ("b", VectorType::Halfvec), ("c", VectorType::Halfvec)];
        let columns = columns.map(|(name, kind)| (name.to_owned(), kind)).to_vec();
        assert_eq!(parse_options("vector=a&halfvec=b,c"), Some(columns));
        for options in ["", "vector", "vector=", "vectors=a", "vector=a,"] {
            assert_eq!(parse_options(options), None, "{options}");
        }
    }
}
