//! Stops SQL from working with rounded integers. One `7.0` among the long ids of a text file makes them all floats, and
//! only the output can fall back on their original text.

use std::sync::Arc;

use datafusion::arrow::array::AsArray as _;
use datafusion::arrow::datatypes::{DataType, FieldRef, Float64Type, Schema};
use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::logical_expr::{
    ColumnarValue, Expr, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};
use datafusion::sql::sqlparser::dialect::GenericDialect;
use datafusion::sql::sqlparser::tokenizer::{Token, Tokenizer};

use super::Selection;
use crate::RowsError;
use crate::column::ColumnTraits;
use crate::error::LONG_INTEGERS;
use crate::typing::may_be_rounded;

/// Makes `expr` fail if it reads a rounded integer from `table`. The values decide, because a column whose long numbers
/// are fractions is fine as floats.
pub(super) fn check_in(expr: Expr, table: &Schema) -> Result<Expr> {
    let checked = expr.transform_up(|expr| {
        let found = expr.try_as_col().and_then(|column| table.fields().find(&column.name));
        Ok(match found {
            Some((_, field))
                if field.data_type() == &DataType::Float64 && ColumnTraits::new(field).has_long_numbers =>
            {
                let signature = Signature::any(1, Volatility::Immutable);
                let function = ScalarUDF::from(RefuseRounded { signature, column: field.name().clone() });
                Transformed::yes(function.call(vec![expr]))
            }
            _ => Transformed::no(expr),
        })
    })?;
    Ok(checked.data)
}

/// Refuses an unquoted integer of more than 64 bits. SQL reads it as a float, which also equals the neighbouring ids.
pub(super) fn check_literals(selection: &Selection) -> Result<(), RowsError> {
    let is_too_long = |token: &Token| matches!(token, Token::Number(text, _) if text.bytes().all(|it| it.is_ascii_digit()) && text.parse::<u64>().is_err());
    // The parser reports other mistakes.
    let tokens = |sql: &String| Tokenizer::new(&GenericDialect, sql).tokenize().unwrap_or_default();
    if selection.query.iter().chain(&selection.filter).flat_map(tokens).any(|token| is_too_long(&token)) {
        return Err(RowsError::Refused(format!("{LONG_INTEGERS}; write a float as in `1e20`")));
    }
    Ok(())
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct RefuseRounded {
    signature: Signature,
    column: String,
}

impl ScalarUDFImpl for RefuseRounded {
    fn name(&self) -> &str {
        "refuse_rounded"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Float64)
    }

    /// Keeps the column's traits.
    fn return_field_from_args(&self, arguments: ReturnFieldArgs<'_>) -> Result<FieldRef> {
        Ok(Arc::clone(&arguments.arg_fields[0]))
    }

    fn invoke_with_args(&self, arguments: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let numbers = arguments.args[0].to_array(arguments.number_rows)?;
        if numbers.as_primitive::<Float64Type>().iter().flatten().any(may_be_rounded) {
            let message = format!(
                "SQL would round the long numbers of column '{}', because some of its values have decimals; read it as strings with --text (`text` in a job), and quote the values that it is compared with",
                self.column
            );
            return Err(RowsError::Refused(message).into());
        }
        Ok(ColumnarValue::Array(numbers))
    }
}
