//! Rewrites the SQL condition that chooses the rows of a replay. The inference log may store one input in several
//! fields, one for each spelling and type. In plain SQL, `inputs.age` reads only the first of these fields. After the
//! rewrite it reads all of them, as the replay itself does.

use std::ops::ControlFlow;

use datafusion::arrow::datatypes::{DataType, FieldRef, Schema};
use datafusion::sql::sqlparser::ast::{Expr, Ident, Value, visit_expressions_mut};
use datafusion::sql::sqlparser::dialect::GenericDialect;
use datafusion::sql::sqlparser::parser::Parser;
use datafusion::sql::sqlparser::tokenizer::Token;

use crate::tables::column_names::{ValueColumns, value_columns};
use crate::tables::requests::fields_of;

/// A field that has both strings and numbers counts as a number where it is compared with one, and else as a string.
/// A condition that cannot be parsed stays as it is, and the query describes the mistake.
pub(super) fn over_all_fields(condition: &str, table: &Schema) -> String {
    let Some(mut parsed) = expression(condition) else { return condition.to_owned() };
    // The expression of each such field as a string, and as a number.
    let mut mixed = Vec::<(Expr, Expr)>::new();
    let _ = visit_expressions_mut(&mut parsed, |expr| {
        match expr {
            Expr::CompoundIdentifier(parts) => {
                if let Some((merged, as_number)) = merged(parts, table) {
                    mixed.extend(as_number.map(|number| (merged.clone(), number)));
                    *expr = merged;
                }
            }
            _ => {
                if let Some(side) = compared_with_number(expr)
                    && let Some((_, number)) = mixed.iter().find(|(text, _)| text == side)
                {
                    side.clone_from(number);
                }
            }
        }
        ControlFlow::<()>::Continue(())
    });
    parsed.to_string()
}

/// Builds an expression for the first non-null value among the fields that store a path such as `inputs.age`. If the
/// fields mix kinds, such as strings and numbers, it yields a string, and a second expression yields a number.
fn merged(parts: &[Ident], table: &Schema) -> Option<(Expr, Option<Expr>)> {
    let [.., column, name] = parts else { return None };
    let ValueColumns { own, respelled } = value_columns(fields_of(table, &column.value), &name.value);
    let mut fields: Vec<&FieldRef> = [own, respelled].concat();
    let is_plain = |field: &&FieldRef| !field.data_type().is_nested() && !field.data_type().is_binary();
    if fields.iter().any(is_plain) {
        fields.retain(is_plain);
    }
    let first = fields.first()?.data_type();
    let all_are = |test: &dyn Fn(&DataType) -> bool| fields.iter().all(|field| test(field.data_type()));
    let first_value = |cast: Option<&str>| {
        let values = Vec::from_iter(fields.iter().map(|field| {
            let path = format!("{column}.{}", Ident::with_quote('"', field.name()));
            cast.map_or_else(|| path.clone(), |to| format!("TRY_CAST({path} AS {to})"))
        }));
        expression(&if let [only] = &values[..] {
            only.clone()
        } else {
            format!("coalesce({})", values.join(", "))
        })
    };
    if all_are(&|other| other == first) || all_are(&DataType::is_integer) || all_are(&DataType::is_nested) {
        return Some((first_value(None)?, None));
    }
    if all_are(&DataType::is_numeric) {
        return Some((first_value(Some("DOUBLE"))?, None));
    }
    Some((first_value(Some("VARCHAR"))?, first_value(Some("DECIMAL(38, 15)"))))
}

fn compared_with_number(expr: &mut Expr) -> Option<&mut Expr> {
    match expr {
        Expr::BinaryOp { left, right, .. } => match (is_number(left), is_number(right)) {
            (_, true) => Some(left),
            (true, _) => Some(right),
            _ => None,
        },
        Expr::Between { expr, low, .. } => is_number(low).then_some(expr),
        Expr::InList { expr, list, .. } => list.iter().all(is_number).then_some(expr),
        _ => None,
    }
}

fn is_number(expr: &Expr) -> bool {
    match expr {
        Expr::Value(value) => matches!(value.value, Value::Number(..)),
        Expr::UnaryOp { expr, .. } | Expr::Nested(expr) => is_number(expr),
        _ => false,
    }
}

fn expression(sql: &str) -> Option<Expr> {
    let mut parser = Parser::new(&GenericDialect {}).try_with_sql(sql).ok()?;
    let expr = parser.parse_expr().ok()?;
    (parser.peek_token() == Token::EOF).then_some(expr)
}
