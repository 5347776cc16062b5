//! Makes the condition that chooses rows for a replay read a field under all its spellings and in all its number types,
//! as the replay itself does. In plain SQL, `inputs.age` is only the first of them. Pure.

use std::ops::ControlFlow;

use datafusion::arrow::datatypes::{DataType, FieldRef, Schema};
use datafusion::sql::sqlparser::ast::{Expr, Ident, visit_expressions_mut};
use datafusion::sql::sqlparser::dialect::GenericDialect;
use datafusion::sql::sqlparser::parser::Parser;
use datafusion::sql::sqlparser::tokenizer::Token;

use crate::RowsError;
use crate::record::column_names::{Holding, holding};
use crate::record::requests::fields_of;

/// A condition that cannot be parsed stays as it is, and the query describes the mistake.
pub(super) fn over_all_fields(condition: &str, table: &Schema) -> Result<String, RowsError> {
    let Some(mut parsed) = expression(condition) else { return Ok(condition.to_owned()) };
    let mixed = visit_expressions_mut(&mut parsed, |expr| {
        let Expr::CompoundIdentifier(parts) = &*expr else { return ControlFlow::Continue(()) };
        let [.., column, name] = &parts[..] else { return ControlFlow::Continue(()) };
        let Holding { own, respelled } = holding(fields_of(table, &column.value), &name.value);
        let mut fields: Vec<&FieldRef> = [own, respelled].concat();
        let is_plain = |field: &&FieldRef| !field.data_type().is_nested() && !field.data_type().is_binary();
        if fields.iter().any(is_plain) {
            fields.retain(is_plain);
        }
        let path = |field: &FieldRef| format!("{column}.{}", Ident::with_quote('"', field.name()));
        let are = |test: &dyn Fn(&DataType) -> bool| fields.iter().all(|field| test(field.data_type()));
        let paths = match fields.first() {
            None => return ControlFlow::Continue(()),
            Some(first) if are(&|other| other == first.data_type()) || are(&DataType::is_integer) => {
                Vec::from_iter(fields.iter().copied().map(path))
            }
            _ if are(&DataType::is_numeric) => {
                fields.iter().map(|field| format!("CAST({} AS DOUBLE)", path(field))).collect()
            }
            _ if are(&DataType::is_nested) => fields.iter().copied().map(path).collect(),
            _ => {
                return ControlFlow::Break((
                    format!("{column}.{name}"),
                    Vec::from_iter(fields.into_iter().map(path)),
                ));
            }
        };
        let merged =
            if let [only] = &paths[..] { only.clone() } else { format!("coalesce({})", paths.join(", ")) };
        *expr = expression(&merged).unwrap_or_else(|| expr.clone());
        ControlFlow::Continue(())
    });
    match mixed {
        ControlFlow::Continue(()) => Ok(parsed.to_string()),
        ControlFlow::Break((name, paths)) => Err(RowsError::Refused(format!(
            "--where: the inference log has {name} in types that cannot be compared alike, as {}; name one of them as inputs['NAME']",
            paths.join(" and ")
        ))),
    }
}

fn expression(sql: &str) -> Option<Expr> {
    let mut parser = Parser::new(&GenericDialect {}).try_with_sql(sql).ok()?;
    parser.parse_expr().ok().filter(|_| parser.peek_token() == Token::EOF)
}
