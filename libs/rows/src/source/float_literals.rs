//! Rounds a literal that SQL compares with a `float32`. Otherwise `x > 0.3` would hold for an `x` that was sent as 0.3,
//! because the nearest `float32` is slightly larger than the `float64` literal.

use datafusion::arrow::datatypes::DataType;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::logical_expr::{Expr, ExprSchemable};
use datafusion::prelude::DataFrame;

use super::sql_rewrite::rewrite_expressions;

/// Rounds the literals in all comparisons of a query. Its columns keep their names.
pub(super) fn round_in_plan(rows: DataFrame) -> Result<DataFrame> {
    let (session, plan) = rows.into_parts();
    let rounded = plan.transform_up_with_subqueries(|plan| {
        rewrite_expressions(plan, |expr, schema| expr.transform_up(|expr| Ok(round_operands(expr, schema))))
    })?;
    Ok(DataFrame::new(session, rounded.data))
}

/// Changes only the direct operands of `expr`.
pub fn round_operands(mut expr: Expr, schema: &DFSchema) -> Transformed<Expr> {
    let mut has_changed = false;
    let mut round = |literal: &mut Expr, other: &Expr| {
        if let Expr::Literal(ScalarValue::Float64(Some(number)), _) = literal
            && (*number as f32).is_normal()
            && matches!(other.get_type(schema), Ok(DataType::Float32))
        {
            *number = f64::from(*number as f32);
            has_changed = true;
        }
    };

    match &mut expr {
        // These operators are the comparisons.
        Expr::BinaryExpr(binary) if binary.op.supports_propagation() => {
            round(&mut binary.left, &binary.right);
            round(&mut binary.right, &binary.left);
        }
        Expr::Between(between) => {
            round(&mut between.low, &between.expr);
            round(&mut between.high, &between.expr);
        }
        Expr::InList(in_list) => {
            for item in &mut in_list.list {
                round(item, &in_list.expr);
            }
        }
        Expr::Case(case) => {
            for (value, _) in &mut case.when_then_expr {
                if let Some(operand) = &case.expr {
                    round(value, operand);
                }
            }
        }
        _ => {}
    }

    Transformed::new_transformed(expr, has_changed)
}
