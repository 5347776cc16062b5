//! Makes SQL compare a literal time with a column by its value. A literal without a zone is a local time of the column.

use datafusion::arrow::datatypes::DataType;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::{Expr, ExprSchemable as _, Operator, cast};
use datafusion::prelude::DataFrame;

use super::sql_rewrite::rewrite_expressions;
use crate::times::WrittenTime;

/// Rewrites all comparisons of a query. Its columns keep their names.
pub(super) fn compare_by_value(rows: DataFrame) -> Result<DataFrame> {
    let (session, plan) = rows.into_parts();
    let rewritten = plan.transform_up_with_subqueries(|plan| {
        rewrite_expressions(plan, |expr, schema| expr.transform_up(|expr| Ok(rewrite(expr, schema))))
    })?;
    Ok(DataFrame::new(session, rewritten.data))
}

fn rewrite(mut expr: Expr, schema: &DFSchema) -> Transformed<Expr> {
    let mut operands = compared_operands(&mut expr);
    let has_changed = localize(&mut operands, schema);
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
