//! The table that a run writes to: how rows are staged for it, and the SQL that copies them into it.

use std::collections::BTreeMap;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray as _, RecordBatch};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Float64Type, Schema, SchemaRef};
use starling_strings::{sql_identifier, sql_string};

use super::literals::{self, Target};
use super::open::{DbSession, Vendor};
use super::pgvector::VectorColumn;
use super::postgresql::{self, SqlType};
use super::{DatabaseAddress, sqlite};
use crate::RowsError;

/// It is looked up before any transaction, because asking for a table that does not exist would end that.
pub(super) struct Destination {
    address: String,
    vendor: Vendor,
    /// `None` if the table does not exist.
    pub schema: Option<Schema>,
    types: BTreeMap<String, SqlType>,
    pub vectors: Vec<VectorColumn>,
}

impl Destination {
    /// The columns of a staging table for this output. Lists and objects are staged as text.
    pub(super) fn staged_schema(&self, output: &Schema) -> SchemaRef {
        let fields = output.fields().iter().map(|field| match self.vendor {
            _ if field.data_type().is_nested() => Arc::new(Field::new(field.name(), DataType::Utf8, true)),
            Vendor::PostgreSql => postgresql::storable(&without_dictionary(field)),
            Vendor::Sqlite => sqlite::storable(&without_dictionary(field)),
            _ => Arc::clone(field),
        });
        Arc::new(Schema::new(Vec::from_iter(fields)))
    }

    /// Checks the values, and converts them from the `output` schema `to` the [`Self::staged_schema`].
    pub(super) fn staged_rows(
        &self,
        output: &Schema,
        rows: &RecordBatch,
        to: &SchemaRef,
    ) -> Result<RecordBatch, RowsError> {
        let checked = self.vectors.iter().try_for_each(|column| column.check(rows));
        // SQLite needs no check for rounding, because even its integer columns keep fractions.
        let rounding = if self.vendor == Vendor::Sqlite { None } else { self.schema.as_ref() };
        if let Some(problem) = checked.err().or_else(|| rounded_column(rounding?, rows)) {
            return Err(RowsError::file(&self.address, problem));
        }

        let fields = output.fields().iter().zip(to.fields());
        let columns =
            fields.zip(rows.columns()).map(|((from, to), values)| self.staged_column(from, values, to));
        Ok(RecordBatch::try_new(Arc::clone(to), columns.collect::<Result<_, _>>()?)?)
    }

    fn staged_column(&self, from: &FieldRef, values: &ArrayRef, to: &Field) -> Result<ArrayRef, RowsError> {
        if !from.data_type().is_nested() {
            return match self.vendor {
                Vendor::PostgreSql => postgresql::as_storable(values, to),
                Vendor::Sqlite => Ok(cast(values, to.data_type())?),
                _ => Ok(Arc::clone(values)),
            };
        }

        let sql_type = self.types.get(from.name());
        let column = sql_type.and_then(|_| self.schema.as_ref()?.field_with_name(from.name()).ok());
        let delimiter = sql_type.filter(|it| it.category == "A").map(|it| it.delimiter.as_str());
        literals::texts(
            from,
            values,
            Target { data_type: column.map_or(&DataType::Utf8, Field::data_type), delimiter },
        )
    }
}

impl DatabaseAddress {
    pub(super) fn look_up(&self, session: &mut DbSession) -> Result<Destination, RowsError> {
        Ok(Destination {
            address: self.to_string(),
            vendor: session.vendor,
            vectors: self.vector_columns(session)?,
            schema: self.target_schema(session)?,
            types: self.base_types(session, &self.table)?,
        })
    }

    /// The statement that would create the table for the rows of a `staged` table, and the one that inserts them.
    pub(super) fn copy_statements(
        &self,
        session: &mut DbSession,
        destination: &Destination,
        staged: &str,
    ) -> Result<[String; 2], RowsError> {
        let columns = self.schema(session, staged)?;
        let staged_types = self.base_types(session, staged)?;
        let Destination { vectors, types, .. } = destination;
        let value = |name: &String| match vectors.iter().find(|column| column.name == *name) {
            Some(column) => column.value(),
            None => postgresql::value(
                name,
                staged_types.get(name).map_or("", |it| &it.unbounded),
                types.get(name),
            ),
        };
        let (mut names, mut values): (Vec<String>, Vec<String>) =
            columns.fields().iter().map(|field| (sql_identifier(field.name()), value(field.name()))).unzip();
        let named = values.iter().zip(&names).map(|(value, name)| format!("{value} AS {name}"));
        // `selected` defines the columns of a new target table. `names` and `values` are for the INSERT.
        let mut selected = if vectors.is_empty() { vec!["*".to_owned()] } else { named.collect() };

        // Take the partition columns' values from the address, because later runs look the rows up by these.
        for (name, value) in &self.partition.0 {
            let value = sql_string(value.as_deref().unwrap_or_default());
            match columns.index_of(name) {
                Ok(index) => values[index] = value,
                Err(_) => {
                    selected.push(format!("CAST({value} AS TEXT) AS {}", sql_identifier(name)));
                    names.push(sql_identifier(name));
                    values.push(value);
                }
            }
        }

        let table = session.name(&self.table);
        let from = session.name(staged);
        Ok([
            format!("CREATE TABLE {table} AS SELECT {} FROM {from} WHERE 1 = 0", selected.join(", ")),
            format!("INSERT INTO {table} ({}) SELECT {} FROM {from}", names.join(", "), values.join(", ")),
        ])
    }
}

/// The drivers write dictionaries only of strings, but the categories of pandas may also be numbers or dates.
fn without_dictionary(field: &FieldRef) -> FieldRef {
    match field.data_type() {
        DataType::Dictionary(_, values) if !values.is_string() => {
            Arc::new(Field::new(field.name(), values.as_ref().clone(), true))
        }
        _ => Arc::clone(field),
    }
}

/// Returns an error message if `rows` has a fraction for an integer column of `table`, which would round it.
fn rounded_column(table: &Schema, rows: &RecordBatch) -> Option<String> {
    let has_fraction = |column: &&FieldRef| {
        if !column.data_type().is_integer() || postgresql::is_money(column) {
            return false;
        }
        let values = rows
            .column_by_name(column.name())
            .filter(|it| it.data_type().is_numeric() && !it.data_type().is_integer());
        let values = values.and_then(|it| cast(it, &DataType::Float64).ok());
        values.is_some_and(|it| {
            it.as_primitive::<Float64Type>().iter().flatten().any(|number| number.fract().abs() > 0.0)
        })
    };
    let name = table.fields().iter().find(has_fraction)?.name();
    Some(format!(
        "column '{name}' holds integers, and would round the output; change its type, or write elsewhere"
    ))
}
