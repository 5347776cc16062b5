//! Makes SQL compare a literal time with a column by its value. A literal without a zone is a local time of the column.

use std::sync::Arc;

use datafusion::arrow::array::{AsArray as _, StringArray};
use datafusion::arrow::compute;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Schema};
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::{
    ColumnarValue, Expr, ExprSchemable as _, Operator, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF,
    ScalarUDFImpl, Signature, Volatility, cast,
};
use datafusion::prelude::DataFrame;
use jiff::civil::Time;
use jiff::tz::TimeZone;

use super::hidden_columns;
use super::sql_rewrite::rewrite_expressions;
use crate::times::{DATE_BYTES, WrittenTime};

/// Rewrites all comparisons of a query over `table`. Its columns keep their names.
pub(super) fn compare_by_value(rows: DataFrame, table: &Schema) -> Result<DataFrame> {
    let (session, plan) = rows.into_parts();
    let rewritten = plan.transform_up_with_subqueries(|plan| {
        rewrite_expressions(plan, |expr, schema| expr.transform_up(|expr| Ok(rewrite(expr, schema, table))))
    })?;
    Ok(DataFrame::new(session, rewritten.data))
}

fn rewrite(mut expr: Expr, schema: &DFSchema, table: &Schema) -> Transformed<Expr> {
    let mut operands = compared_operands(&mut expr);
    let has_changed = localize(&mut operands, schema) || respell(&mut operands, schema, table);
    Transformed::new_transformed(expr, has_changed)
}

/// Empty unless `expr` is a comparison.
fn compared_operands(expr: &mut Expr) -> Vec<&mut Expr> {
    use Operator::*;
    match expr {
        Expr::BinaryExpr(binary) => match binary.op {
            Eq | NotEq | Lt | LtEq | Gt | GtEq | IsDistinctFrom | IsNotDistinctFrom => {
                vec![&mut *binary.left, &mut *binary.right]
            }
            _ => Vec::new(),
        },
        Expr::Between(between) => vec![&mut *between.expr, &mut *between.low, &mut *between.high],
        Expr::InList(in_list) => in_list.list.iter_mut().chain([&mut *in_list.expr]).collect(),
        _ => Vec::new(),
    }
}

fn literal_time(expr: &Expr) -> Option<WrittenTime> {
    let Expr::Literal(value, _) = expr else { return None };
    WrittenTime::parse(value.try_as_str().flatten()?)
}

/// Gives `TIMESTAMP '2026-07-01 12:00:00'` the zone of the other operand, which a plain string gets too. DataFusion
/// would read it in the zone of the session.
fn localize(operands: &mut [&mut Expr], schema: &DFSchema) -> bool {
    let zone = operands.iter().find_map(|operand| match operand.get_type(schema) {
        Ok(DataType::Timestamp(_, zone)) => zone,
        _ => None,
    });
    if zone.is_none() {
        return false;
    }

    let mut has_changed = false;
    for operand in operands {
        if let Ok(DataType::Timestamp(unit, None)) = operand.get_type(schema)
            && operand.exists(|part| Ok(is_local_time(part))).unwrap_or(false)
        {
            **operand = cast(std::mem::take(&mut **operand), DataType::Timestamp(unit, zone.clone()));
            has_changed = true;
        }
    }
    has_changed
}

fn is_local_time(expr: &Expr) -> bool {
    matches!(expr, Expr::Cast(typed) if literal_time(&typed.expr).is_some_and(|time| time.instant.is_none()))
}

/// Gives strings one spelling of times, if one of them is a literal time.
fn respell(operands: &mut [&mut Expr], schema: &DFSchema, table: &Schema) -> bool {
    let times: Vec<WrittenTime> = operands.iter().filter_map(|operand| literal_time(operand)).collect();
    let are_strings = operands.iter().all(|operand| operand.get_type(schema).is_ok_and(|it| it.is_string()));
    if times.is_empty() || !are_strings {
        return false;
    }

    // A function around a column keeps Parquet files and partitions from being skipped, and most of them are selected by date.
    let needs_spelling = operands.iter().any(|operand| match &**operand {
        Expr::Literal(value, _) => value.try_as_str().flatten().is_some_and(|text| text.len() > DATE_BYTES),
        Expr::Column(column) => table.fields().find(&hidden_columns::written(&column.name)).is_some(),
        _ => false,
    });
    if !needs_spelling {
        return false;
    }

    let is_in_utc = times.iter().any(|time| time.instant.is_some());
    let function =
        ScalarUDF::from(SortableTime { signature: Signature::any(1, Volatility::Immutable), is_in_utc });
    for operand in operands {
        **operand = function.call(vec![std::mem::take(&mut **operand)]);
    }
    true
}

/// Spells times so that their order as strings is their order in time. Other strings stay as they are.
#[derive(Debug, PartialEq, Eq, Hash)]
struct SortableTime {
    signature: Signature,
    /// Whether an offset is applied. Otherwise it is ignored, which leaves the local time.
    is_in_utc: bool,
}

impl SortableTime {
    /// Midnight is spelled as its date, so a date needs no parsing.
    fn spell(&self, text: &str) -> String {
        let parsed = if text.len() > DATE_BYTES { WrittenTime::parse(text) } else { None };
        let time = match parsed {
            Some(WrittenTime { instant: Some(instant), .. }) if self.is_in_utc => {
                TimeZone::UTC.to_datetime(instant)
            }
            Some(time) => time.local,
            None => return text.to_owned(),
        };
        if time.time() == Time::midnight() {
            time.date().to_string()
        } else {
            format!("{} {}", time.date(), time.time())
        }
    }
}

impl ScalarUDFImpl for SortableTime {
    fn name(&self) -> &str {
        if self.is_in_utc { "sortable_utc_time" } else { "sortable_local_time" }
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Utf8)
    }

    /// Keeps the argument's nullability, which the plan's schema has already.
    fn return_field_from_args(&self, arguments: ReturnFieldArgs<'_>) -> Result<FieldRef> {
        Ok(Arc::new(Field::new(self.name(), DataType::Utf8, arguments.arg_fields[0].is_nullable())))
    }

    fn invoke_with_args(&self, arguments: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let column = arguments.args[0].to_array(arguments.number_rows)?;
        let texts = compute::cast(&column, &DataType::Utf8)?;
        let times: StringArray =
            texts.as_string::<i32>().iter().map(|text| text.map(|text| self.spell(text))).collect();
        Ok(ColumnarValue::Array(Arc::new(times)))
    }
}
