//! Rewrites a PostgreSQL query, so that a value which the driver cannot decode travels in its *text form*: as the
//! server prints it, and reads it back.

use std::sync::Arc;

use adbc_core::Statement as _;
use datafusion::arrow::array::{AsArray as _, RecordBatch};
use datafusion::arrow::compute::nullif;
use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion::arrow::error::ArrowError;
use starling_strings::sql_identifier;

use super::open::{DbSession, Vendor};
use super::{DatabaseAddress, ExportLosses, postgresql};
use crate::column::as_text_form;

/// The query that is run instead of the user's.
#[derive(Default)]
pub(super) struct Reading {
    pub query: String,
    /// The columns that are read as text, by index, as the driver would have returned them.
    as_text: Vec<(usize, Arc<Field>)>,
    /// The columns for which the query ends with a flag, by index: whether an array has several dimensions, or
    /// whether a composite is null.
    flagged: Vec<usize>,
    pub losses: ExportLosses,
}

impl Reading {
    /// The columns of the user's query, given the [`postgresql::plain_schema`] of the result.
    pub(super) fn schema(&self, plain: &Schema) -> SchemaRef {
        let mut fields = plain.fields()[..plain.fields().len() - self.flagged.len()].to_vec();
        for (index, original) in &self.as_text {
            let field = fields[*index].as_ref().clone();
            // Drivers before 1.13 do not decode UUIDs.
            let is_uuid = postgresql::undecoded_type(original) == Some("uuid");
            fields[*index] = Arc::new(if is_uuid { postgresql::as_uuid(field) } else { as_text_form(field) });
        }
        Arc::new(Schema::new(fields))
    }

    /// Restores the null composites, and notes the arrays that the driver has flattened.
    pub(super) fn apply_flags(&mut self, rows: &RecordBatch) -> Result<RecordBatch, ArrowError> {
        let mut columns = rows.columns().to_vec();
        for (index, flags) in self.flagged.iter().rev().zip(rows.columns().iter().rev()) {
            let name = rows.schema_ref().field(*index).name();
            let Some(flags) = flags.as_boolean_opt().filter(|flags| flags.true_count() > 0) else { continue };
            if columns[*index].as_struct_opt().is_some() {
                columns[*index] = nullif(&columns[*index], flags)?;
            } else if !self.losses.flattened.contains(name) {
                self.losses.flattened.push(name.clone());
            }
        }
        RecordBatch::try_new(rows.schema(), columns)
    }
}

impl DatabaseAddress {
    pub(super) fn reading(&self, session: &mut DbSession, query: String) -> Reading {
        let mut plain = Reading { query, ..Reading::default() };
        let schema = if session.vendor == Vendor::PostgreSql {
            self.result_schema(session, &plain.query)
        } else {
            None
        };
        let Some(schema) = schema else { return plain };

        let aliases = Vec::from_iter((0..schema.fields().len()).map(|index| format!("c{index}")));
        let from = format!("({}) AS q({})", plain.query, aliases.join(", "));
        let with_money = self.columns_with_money(session, &schema, &from);
        let has_no_type =
            |field: &Field| field.data_type() == &DataType::Int64 && postgresql::type_of(field).is_empty();
        plain.losses.may_have_cents =
            with_money.is_none() && schema.fields().iter().any(|it| contains(it, &has_no_type));
        let wrapped = wrap(&schema, &from, &with_money.unwrap_or_default());
        match wrapped {
            Some(wrapped) if self.result_schema(session, &wrapped.query).is_some() => wrapped,
            // A statement such as `DELETE … RETURNING` cannot be nested.
            _ => {
                let raw = schema.fields().iter().filter(|field| needs_text(field) || is_composite(field));
                plain.losses.raw = raw.map(|field| field.name().clone()).collect();
                plain
            }
        }
    }

    /// Does not run the query. `None` if the server cannot prepare it.
    fn result_schema(&self, session: &mut DbSession, query: &str) -> Option<Schema> {
        self.statement(session, query).ok()?.execute_schema().ok()
    }

    /// The indexes of the columns that contain MONEY, which the driver returns as an integer of cents. Drivers before
    /// 1.13 do not name the type, and none does in an array of a domain. `None` if the server cannot be asked.
    fn columns_with_money(&self, session: &mut DbSession, schema: &Schema, from: &str) -> Option<Vec<usize>> {
        let may_be_money =
            |field: &Field| field.data_type() == &DataType::Int64 && postgresql::type_of(field) != "int8";
        let indexes =
            (0..schema.fields().len()).filter(|index| contains(schema.field(*index), &may_be_money));
        let types = Vec::from_iter(indexes.map(|index| format!("({index}, pg_typeof(c{index})::oid)")));
        if types.is_empty() {
            return Some(Vec::new());
        }

        let query = format!(
            "WITH RECURSIVE parts(n, type_id) AS (\
             SELECT own.* FROM (SELECT) AS one LEFT JOIN (SELECT * FROM {from} LIMIT 0) AS none_ ON true, \
             LATERAL (VALUES {}) AS own \
             UNION SELECT n, child FROM parts JOIN pg_type ON pg_type.oid = type_id, LATERAL (\
             SELECT typbasetype UNION SELECT typelem \
             UNION SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid) AS children(child)) \
             SELECT n::text FROM parts WHERE type_id = 'money'::regtype",
            types.join(", ")
        );
        Some(
            self.texts(session, &query)
                .ok()?
                .concat()
                .iter()
                .filter_map(|index| index.parse().ok())
                .collect(),
        )
    }
}

/// Returns `None` if the query needs no change. `from` is the user's query, with the columns `c0`, `c1` and so on.
fn wrap(schema: &Schema, from: &str, with_money: &[usize]) -> Option<Reading> {
    let mut reading = Reading::default();
    let mut columns = Vec::new();
    let mut flags = Vec::new();
    let mut has_changed = false;
    for (index, field) in schema.fields().iter().enumerate() {
        let column = format!("c{index}");
        let is_array = matches!(field.data_type(), DataType::List(_));
        let has_money = with_money.contains(&index);
        let item = if let DataType::List(item) = field.data_type() { item } else { field };
        let value = if needs_text(field) || has_money && item.data_type().is_nested() {
            reading.as_text.push((index, Arc::clone(field)));
            if is_array { texts(&column) } else { text(&column) }
        } else if has_money && !postgresql::is_money(item) {
            let brackets = if is_array { "[]" } else { "" };
            format!("{column}::numeric{brackets}::float8{brackets}")
        } else if is_composite(field) {
            // The driver returns null for every composite after the first null one, so it gets one of nulls instead.
            reading.flagged.push(index);
            flags.push(format!("num_nulls({column}) = 1"));
            format!("coalesce({column}, jsonb_populate_record({column}, '{{}}'))")
        } else {
            column.clone()
        };

        has_changed |= is_array || value != column;
        columns.push(format!("{value} AS {}", sql_identifier(field.name())));
        if is_array {
            reading.flagged.push(index);
            flags.push(format!("array_ndims({column}) > 1"));
        }
    }

    reading.query = format!("SELECT {} FROM {from}", [columns, flags].concat().join(", "));
    has_changed.then_some(reading)
}

/// A cast to text would add a mask to an `inet`, and `IS NULL` is true for a composite whose fields are all null.
fn text(value: &str) -> String {
    format!("CASE WHEN num_nulls({value}) = 0 THEN format('%s', {value}) END")
}

fn texts(array: &str) -> String {
    format!(
        "CASE WHEN {array} IS NOT NULL THEN ARRAY(SELECT {} FROM (SELECT unnest({array}) AS e) AS u) END",
        text("e")
    )
}

/// Whether the driver returns a part of the value in PostgreSQL's wire format, or as a type that files do not have.
/// So does a composite inside another value, whose nulls the driver misplaces.
pub(super) fn needs_text(field: &Field) -> bool {
    // The bytes of PostGIS's types are EWKB, which other programs read.
    let is_raw = |field: &Field| {
        postgresql::undecoded_type(field).is_some_and(|it| !matches!(it, "geometry" | "geography"))
    };
    // A `"char"` is one byte, which may not be text.
    let is_unreadable = |field: &Field| matches!(postgresql::type_of(field), "record" | "char");
    contains(field, &|part| {
        let is_inner_composite = is_composite(part) && !std::ptr::eq(part, field);
        is_raw(part)
            || is_unreadable(part)
            || is_inner_composite
            || matches!(part.data_type(), DataType::Interval(_))
    })
}

fn is_composite(field: &Field) -> bool {
    matches!(field.data_type(), DataType::Struct(_))
}

fn contains(field: &Field, matches: &dyn Fn(&Field) -> bool) -> bool {
    matches(field)
        || match field.data_type() {
            DataType::List(item) => contains(item, matches),
            DataType::Struct(fields) => fields.iter().any(|field| contains(field, matches)),
            _ => false,
        }
}
