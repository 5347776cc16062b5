//! Finds unknown names in SQL. DataFusion's own messages recommend settings that users do not have.

use datafusion::common::{Column, SchemaError};
use datafusion::error::DataFusionError;
use datafusion::prelude::SessionContext;

/// The first table in a query that does not exist.
pub fn table(context: &SessionContext, sql: &str) -> Option<String> {
    let state = context.state();
    let statement = state.sql_to_statement(sql, &state.config().options().sql_parser.dialect).ok()?;
    let mut missing = state.resolve_table_references(&statement).ok()?.into_iter().filter(|table| {
        !context.table_exist(table.clone()).unwrap_or(true)
            && !state.table_functions().contains_key(table.table())
    });
    missing.next().map(|table| table.table().to_owned())
}

/// The column that does not exist, if that caused the error.
pub fn column(error: &DataFusionError) -> Option<&str> {
    match error {
        DataFusionError::SchemaError(error, _) => match &**error {
            SchemaError::FieldNotFound { field, .. } => Some(field.name()),
            _ => None,
        },
        DataFusionError::Context(_, inner) | DataFusionError::Diagnostic(_, inner) => column(inner),
        _ => None,
    }
}

pub(crate) fn describe(error: &SchemaError) -> String {
    match error {
        SchemaError::FieldNotFound { field, valid_fields } => {
            // Internal columns begin with a control character.
            let names = valid_fields.iter().map(Column::name);
            let known: Vec<&str> = names.filter(|name| !name.starts_with(char::is_control)).collect();
            format!("there is no column '{}'; there are {}", field.name(), known.join(", "))
        }
        other => other.to_string(),
    }
}
