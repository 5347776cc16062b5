//! Combines the tables of several nodes, even if a value first arrived with a different type on each node. As
//! in the table of a single node, every type has its own field: `account`, `account_text`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use datafusion::arrow::datatypes::{DataType, FieldRef, Schema};
use datafusion::common::ScalarValue;
use datafusion::functions::expr_fn::{get_field, named_struct};
use datafusion::logical_expr::{Expr, ident, lit};
use indexmap::{IndexMap, IndexSet};
use starling_rows::RowsError;

use super::requests::{fields_of, type_name};

/// Name and type of a value, as callers and models know it.
pub(super) type LogicalColumn<'a> = (&'a str, &'a DataType);
/// The field of a table that holds each value.
pub(super) type PhysicalColumns<'a> = IndexMap<LogicalColumn<'a>, &'a str>;

/// For each table, expressions that produce the columns of all tables, with the same names and types
/// everywhere.
pub(super) fn in_one_layout(tables: &[Schema]) -> Result<Vec<Vec<Expr>>, RowsError> {
    let mut columns: IndexMap<&str, &DataType> = IndexMap::new();
    for column in tables.iter().flat_map(Schema::fields) {
        columns.entry(column.name()).or_insert(column.data_type());
    }
    let mut selected: Vec<Vec<Expr>> = vec![Vec::new(); tables.len()];
    for (name, data_type) in columns {
        let values = match data_type {
            DataType::Struct(_) => objects(tables, name)?,
            _ => values(tables, name, data_type)?,
        };
        for (selected, value) in selected.iter_mut().zip(values) {
            selected.push(value.alias(name));
        }
    }
    Ok(selected)
}

fn values(tables: &[Schema], column: &str, data_type: &DataType) -> Result<Vec<Expr>, RowsError> {
    let value = |table: &Schema| match table.index_of(column) {
        Ok(_) => Ok(ident(column)),
        Err(_) => null_literal(data_type),
    };
    tables.iter().map(value).collect()
}

/// For each table, an expression that builds the struct `column` with the fields of all tables.
fn objects(tables: &[Schema], column: &str) -> Result<Vec<Expr>, RowsError> {
    let tables: Vec<PhysicalColumns<'_>> =
        tables.iter().map(|table| logical_columns(table, column)).collect();
    let names = names(&tables);
    let in_order: IndexSet<LogicalColumn<'_>> =
        tables.iter().flat_map(|table| table.keys().copied()).collect();
    let mut objects = Vec::with_capacity(tables.len());
    for table in &tables {
        let mut fields = Vec::with_capacity(2 * in_order.len());
        for logical in &in_order {
            fields.push(lit(names[logical].as_str()));
            fields.push(match table.get(logical) {
                Some(field) => get_field(ident(column), *field),
                None => null_literal(logical.1)?,
            });
        }
        objects.push(named_struct(fields));
    }
    Ok(objects)
}

fn null_literal(data_type: &DataType) -> Result<Expr, RowsError> {
    Ok(lit(ScalarValue::try_new_null(data_type)?))
}

/// Recovers the original names of the fields: `account_text` next to an `account` of another type holds the
/// strings that were recorded as `account`.
pub(super) fn logical_columns<'a>(table: &'a Schema, column: &str) -> PhysicalColumns<'a> {
    logical_columns_among(&Vec::from_iter(fields_of(table, column)))
}

/// Like [`logical_columns`], for some of the fields.
pub(super) fn logical_columns_among<'a>(fields: &[&'a FieldRef]) -> PhysicalColumns<'a> {
    let by_name: HashMap<String, &'a FieldRef> =
        fields.iter().map(|field| (field.name().to_ascii_lowercase(), *field)).collect();
    let mut logical_columns = PhysicalColumns::with_capacity(fields.len());
    for &field in fields {
        let name = field.name().to_ascii_lowercase();
        let data_type = field.data_type();
        let base_name = name.strip_suffix(&format!("_{}", type_name(data_type)));
        let original = match base_name.and_then(|base_name| by_name.get(base_name).copied()) {
            Some(base) if base.data_type() != data_type => base,
            _ => field,
        };
        logical_columns.insert((original.name().as_str(), data_type), field.name().as_str());
    }
    logical_columns
}

/// Chooses a field name for each value in the combined layout. The type that most tables store under a name
/// keeps it; in a tie, numbers win over strings. The order of the tables does not matter.
fn names<'a>(tables: &[PhysicalColumns<'a>]) -> BTreeMap<LogicalColumn<'a>, String> {
    // For each name and type, the number of tables that store it without a type suffix.
    let mut unchanged: BTreeMap<&'a str, BTreeMap<&'a DataType, usize>> = BTreeMap::new();
    for (&(name, data_type), &field) in tables.iter().flatten() {
        if name == field {
            *unchanged.entry(name).or_default().entry(data_type).or_default() += 1;
        }
    }
    let mut names: BTreeMap<LogicalColumn<'a>, String> = BTreeMap::new();
    for (name, types) in unchanged {
        let most = types.into_iter().max_by_key(|(data_type, tables)| (*tables, Reverse(*data_type)));
        names.extend(most.map(|(data_type, _)| ((name, data_type), name.to_owned())));
    }
    // Every other type gets its suffix, repeated until the name is unique.
    let mut taken: BTreeSet<String> = names.values().cloned().collect();
    let mut others: BTreeSet<LogicalColumn<'a>> =
        tables.iter().flat_map(|table| table.keys().copied()).collect();
    others.retain(|known| !names.contains_key(known));
    for (name, data_type) in others {
        let mut own = format!("{name}_{}", type_name(data_type));
        while !taken.insert(own.clone()) {
            own = format!("{own}_{}", type_name(data_type));
        }
        names.insert((name, data_type), own);
    }
    names
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::datatypes::Field;

    use super::*;

    #[test]
    fn each_type_has_the_same_field_whatever_came_first_to_whom() {
        use DataType::*;
        let table = |fields: &[(&str, DataType)]| {
            let fields = fields.iter().map(|(name, kind)| Field::new(*name, kind.clone(), true)).collect();
            Schema::new(vec![Field::new("inputs", Struct(fields), true)])
        };

        let integer_first = table(&[("age", Int64), ("account", Int64), ("account_text", Utf8)]);
        let text_first = table(&[("account", Utf8), ("account_int64", Int64), ("age", Float64)]);
        let only_text = table(&[("account", Utf8)]);
        let taken = table(&[("account_text", Boolean)]);
        let without = Schema::empty();
        let cases = [
            (
                vec![&integer_first, &text_first, &without],
                vec![
                    ("account", Int64, "account"),
                    ("account", Utf8, "account_text"),
                    ("age", Int64, "age"),
                    ("age", Float64, "age_float64"),
                ],
            ),
            // Most tables store strings under this name.
            (
                vec![&integer_first, &text_first, &only_text],
                vec![
                    ("account", Int64, "account_int64"),
                    ("account", Utf8, "account"),
                    ("age", Int64, "age"),
                    ("age", Float64, "age_float64"),
                ],
            ),
            (vec![&only_text, &only_text], vec![("account", Utf8, "account")]),
            (
                vec![&integer_first, &taken],
                vec![
                    ("account", Int64, "account"),
                    ("account", Utf8, "account_text_text"),
                    ("account_text", Boolean, "account_text"),
                    ("age", Int64, "age"),
                ],
            ),
        ];

        for (tables, expected) in cases {
            let logical_columns: Vec<PhysicalColumns<'_>> =
                tables.iter().map(|table| logical_columns(table, "inputs")).collect();
            let reversed: Vec<PhysicalColumns<'_>> = logical_columns.iter().rev().cloned().collect();
            for tables in [logical_columns, reversed] {
                let names = names(&tables);
                let found: Vec<(&str, DataType, &str)> = names
                    .iter()
                    .map(|((name, kind), field)| (*name, (*kind).clone(), field.as_str()))
                    .collect();
                assert_eq!(found, expected);
            }
        }
    }
}
