//! Stops SQL from working with rounded integers. One `7.0` among the long ids of a text file makes them all floats, and
//! only the output can fall back on their original text.

use std::sync::Arc;

use datafusion::arrow::array::AsArray as _;
use datafusion::arrow::datatypes::{DataType, FieldRef, Float64Type, Schema};
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::{
    ColumnarValue, Expr, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};

use crate::RowsError;
use crate::column::ColumnTraits;
use crate::error::LONG_INTEGERS;
use crate::typing::may_be_rounded;

/// Makes `expr` fail if it reads a rounded integer from `table`. The values decide, because a column whose long numbers
/// are fractions is fine as floats.
pub(super) fn check_in(expr: Expr, table: &Schema) -> Result<Expr> {
    let checked = expr.transform_up(|expr| {
        if compares_strings_with_rounded(&expr, table) {
            return Err(RowsError::Refused(LONG_INTEGERS.to_owned()).into());
        }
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

/// SQL reads an integer of more than 64 bits as a float, which would also equal the neighbouring ids.
fn compares_strings_with_rounded(expr: &Expr, table: &Schema) -> bool {
    let operands: Vec<&Expr> = match expr {
        Expr::BinaryExpr(binary) => vec![&*binary.left, &*binary.right],
        Expr::Between(between) => vec![&*between.expr, &*between.low, &*between.high],
        Expr::InList(in_list) => in_list.list.iter().chain([&*in_list.expr]).collect(),
        _ => return false,
    };

    let has_strings = operands.iter().filter_map(|operand| operand.try_as_col()).any(|column| {
        table.field_with_name(&column.name).is_ok_and(|field| field.data_type() == &DataType::Utf8)
    });
    has_strings
        && operands.iter().any(|operand| {
            matches!(operand, Expr::Literal(ScalarValue::Float64(Some(number)), _) if may_be_rounded(*number))
        })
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
